//! Creates and opens a repository, and reads its indexes and blocks. `catalog.rs` lists them.
//!
//! Invariant: a read returns only content that matches the requested address.

use crate::backend::Backend;
use crate::codec::{KeyFile, ObjectCodec};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::{BackupId, FORMAT, Index, REF_BYTES, decode_index, is_block_size, parse_leaf};
use crate::layout::{BlockRef, REPOSITORY, index_key};
use crate::limits::{BACKUP_BLOCKS_PARALLEL, BACKUP_OBJECT_OVERHEAD, BACKUP_RECORD_BYTES_MAX};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_common::rng;
use serde::{Deserialize, Serialize};

/// The maximum size of an index in bytes. A volume of 64 TiB has up to 262,144 leaves, each of
/// which takes 90 bytes of text.
pub(crate) const BACKUP_INDEX_BYTES_MAX: usize = 32 << 20;

/// Default block size; see `docs/internals/formats/backup.md`.
const BLOCK_BYTES: u32 = 1 << 20;

/// Options for a new repository.
#[derive(Debug, Clone, Default)]
pub struct NewRepository {
    /// The key, if it is to be encrypted.
    pub key: Option<KeyFile>,
    /// Bytes of a block, a power of two from 256 KiB to 1 MiB; 1 MiB unless given.
    pub block_bytes: Option<u32>,
}

/// The description of a repository, as it is stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct RepoDescription {
    format: u32,
    id: String,
    block_bytes: u32,
    encryption: Option<Encryption>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Encryption {
    cipher: String,
    key_check: String,
}

/// An open repository. Clones share it.
#[derive(Debug, Clone)]
pub struct Repository {
    pub(crate) backend: Backend,
    pub(crate) codec: ObjectCodec,
    pub(crate) block_bytes: u32,
    id: String,
}

impl Repository {
    /// Creates a repository. No other operation does so implicitly, because a missing repository
    /// may just be an unmounted disk.
    ///
    /// # Errors
    /// [`RepoErrorKind::RepositoryExists`]; [`RepoErrorKind::NoCreateIfAbsent`] if the storage is
    /// unsuitable.
    pub fn create(backend: Backend, new: NewRepository) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let exists = || {
                let why = "a repository already exists; nothing was changed";
                let url = backend.url();
                RepoError::new(RepoErrorKind::RepositoryExists, "create a repository at", url, why)
            };
            let description = describe(&new)?;
            if backend.find(REPOSITORY, BACKUP_RECORD_BYTES_MAX).await?.is_some() {
                return Err(exists());
            }
            backend.is_fit().await?;
            // Refuse a location where a versioned bucket still holds a deleted repository, because
            // maintenance trusts only the oldest version of the description. Errors are ignored,
            // because not all credentials may list versions.
            if backend.originals().exists(REPOSITORY).await.unwrap_or(false)
                && !backend.exists(REPOSITORY).await?
            {
                let why = "the bucket keeps a deleted repository there; use another prefix, or \
                    bring it back: ogee backup rewind --help";
                return Err(RepoError { kind: RepoErrorKind::Unusable, why, ..exists() });
            }
            let is_made = backend.create(REPOSITORY, description.clone()).await?;
            backend.settle().await?;
            // If the description already exists and equals ours, an earlier attempt of our own put
            // stored it, and only the reply was lost.
            if !is_made && backend.get(REPOSITORY, BACKUP_RECORD_BYTES_MAX).await? != description {
                return Err(exists());
            }
            backend.restore_reserve().await;
            Self::open(backend, new.key).await
        })
    }

    /// Opens a repository.
    ///
    /// # Errors
    /// [`RepoErrorKind::NoRepository`], a newer format, or a missing, unneeded or wrong key.
    pub fn open(backend: Backend, key: Option<KeyFile>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let found = backend.find(REPOSITORY, BACKUP_RECORD_BYTES_MAX).await?;
            let found = found.ok_or_else(|| backend.no_repository())?;
            let bad = |kind, why| RepoError::new(kind, "open", REPOSITORY, why);
            let RepoDescription { format, id, block_bytes, encryption } =
                serde_json::from_slice(&found).map_err(|e| {
                    let why = "invalid repository description; in a versioned bucket, \
                        --as-of TIME reads an earlier one";
                    bad(RepoErrorKind::Corrupt, why).because(e)
                })?;
            if format != FORMAT {
                let why = if format < FORMAT {
                    "the repository has an old format; read it with the ogee that wrote it"
                } else {
                    "unsupported repository format; use a newer ogee"
                };
                return Err(bad(RepoErrorKind::Unusable, why));
            }
            if !is_block_size(block_bytes) {
                return Err(bad(RepoErrorKind::Corrupt, "invalid block size"));
            }
            let why = match (&encryption, &key) {
                (None, Some(_)) => "the repository is not encrypted; omit the key file",
                (Some(_), None) => "the repository is encrypted; specify its key file",
                (Some(e), Some(key)) if e.key_check != key.check() => {
                    "wrong key for this repository"
                }
                (None, None) | (Some(_), Some(_)) => {
                    return Ok(Self { backend, codec: ObjectCodec { key }, block_bytes, id });
                }
            };
            Err(bad(RepoErrorKind::WrongKey, why))
        })
    }

    /// The time as of which it was opened, in milliseconds since 1970. `None` for the present.
    pub fn as_of_unix_ms(&self) -> Option<u64> {
        self.backend.as_of_unix_ms()
    }

    /// Checks that the storage accepts backups with these credentials. On S3 this writes a probe.
    /// Fails with [`RepoErrorKind::Denied`] if the credentials may only read.
    pub async fn check_writable(&self) -> Result<()> {
        self.backend.is_fit().await
    }

    /// The repository's identity.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Reads the index of a backup, in one request.
    ///
    /// # Errors
    /// [`RepoErrorKind::NotFound`], or [`RepoErrorKind::Corrupt`] if the index is damaged.
    pub async fn backup(&self, id: BackupId) -> Result<Index> {
        let why = "no such backup; see: ogee backup ls";
        let missing = || RepoError::new(RepoErrorKind::NotFound, "find", id.to_string(), why);
        self.index(id).await?.ok_or_else(missing)
    }

    /// Like [`Repository::backup`]; `None` if the run has not published, or the index is gone.
    pub fn index(&self, id: BackupId) -> BoxFuture<'_, Result<Option<Index>>> {
        Box::pin(async move {
            match self.published(id).await? {
                IndexSlot::Index(index) => Ok(Some(*index)),
                IndexSlot::GivenUp | IndexSlot::Gone => Ok(None),
            }
        })
    }

    /// Reads the object under a run's index key.
    pub(crate) async fn published(&self, id: BackupId) -> Result<IndexSlot> {
        let name = index_key(id);
        let read = || async {
            let found = self.backend.find(&name, BACKUP_INDEX_BYTES_MAX + BACKUP_OBJECT_OVERHEAD);
            let Some(object) = found.await? else { return Ok(IndexSlot::Gone) };
            let index = decode_index(&self.codec, &name, &object, BACKUP_INDEX_BYTES_MAX)?;
            Ok(index.map_or(IndexSlot::GivenUp, |index| IndexSlot::Index(Box::new(index))))
        };
        twice(read).await
    }

    /// Reads a block and verifies its length and address.
    pub(crate) fn block(&self, block: BlockRef, len: usize) -> BoxFuture<'_, Result<Vec<u8>>> {
        Box::pin(async move { Ok(self.stored_block(block, len).await?.content) })
    }

    /// Like [`Repository::block`], with the size of its object.
    pub(crate) async fn stored_block(&self, block: BlockRef, len: usize) -> Result<StoredBlock> {
        match twice(|| self.block_once(block, len)).await {
            // An attacker may have overwritten the block before the time as of which we read, while
            // later backups kept referring to it. So try the block's oldest version.
            Err(e) if e.kind == RepoErrorKind::Corrupt && self.as_of_unix_ms().is_some() => {
                let originals =
                    Box::new(Self { backend: self.backend.originals(), ..self.clone() });
                originals.block_once(block, len).await
            }
            read => read,
        }
    }

    /// Checks that the storage has a block intact. Bypasses the page cache, which keeps data that
    /// the disk failed to write.
    pub(crate) fn check_block(&self, block: BlockRef, len: usize) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.backend.evict(block.key()).await?;
            self.block(block, len).await.map(drop)
        })
    }

    async fn block_once(&self, block: BlockRef, len: usize) -> Result<StoredBlock> {
        let name = block.key();
        let object = match self.backend.get(&name, len + BACKUP_OBJECT_OVERHEAD).await {
            Err(e) if e.kind == RepoErrorKind::NotFound => {
                let why = "a block of the backup is missing";
                return Err(RepoError::corrupt(&name, why).because(e));
            }
            object => object?,
        };
        let codec = self.codec.clone();
        let opened = ogee_common::sim::spawn_blocking(move || {
            let content = codec.decode(&name, &object, len)?;
            if content.len() != len || codec.address(&[&content]) != block.address {
                return Err(RepoError::corrupt(&name, "its content does not match its hash"));
            }
            Ok(StoredBlock { content, stored_bytes: object.len() })
        });
        opened.await.map_err(|e| RepoError::thread("read", &block.key(), e))?
    }

    /// Reads the block references of leaf `i`.
    pub(crate) fn leaf<'a>(
        &'a self,
        index: &'a Index,
        i: usize,
        leaf_ref: BlockRef,
    ) -> BoxFuture<'a, Result<Vec<BlockRef>>> {
        Box::pin(async move {
            let len = index.leaf_len(i);
            if leaf_ref.is_zeros() {
                return Ok(vec![BlockRef::ZEROS; len]);
            }
            let content = self.block(leaf_ref, len * REF_BYTES).await?;
            parse_leaf(&content, len)
                .ok_or_else(|| RepoError::corrupt(&leaf_ref.key(), "invalid leaf"))
        })
    }

    /// Streams all leaves of an index in order, with read-ahead.
    pub(crate) fn leaves<'a>(
        &'a self,
        index: &'a Index,
    ) -> impl futures_util::Stream<Item = Result<(usize, Vec<BlockRef>)>> + 'a {
        let read = move |(i, leaf_ref): (usize, Option<BlockRef>)| async move {
            let leaf_ref = leaf_ref.ok_or_else(|| {
                RepoError::corrupt(&index_key(index.id), "invalid leaf reference")
            })?;
            Ok((i, self.leaf(index, i, leaf_ref).await?))
        };
        stream::iter(index.leaf_refs().enumerate()).map(read).buffered(BACKUP_BLOCKS_PARALLEL)
    }

    /// Calls `each` with the data blocks of every leaf, excluding the leaf's own block.
    pub(crate) async fn each_leaf(
        &self,
        index: &Index,
        mut each: impl FnMut(&[BlockRef]),
    ) -> Result<()> {
        let mut leaves = std::pin::pin!(self.leaves(index));
        while let Some((_, blocks)) = leaves.try_next().await? {
            each(&blocks);
        }
        Ok(())
    }
}

/// A verified block.
#[derive(Debug)]
pub(crate) struct StoredBlock {
    pub content: Vec<u8>,
    pub stored_bytes: usize,
}

/// The object under a run's index key.
#[derive(Debug)]
pub(crate) enum IndexSlot {
    Index(Box<Index>),
    /// A tombstone: the run can never publish.
    GivenUp,
    /// The key does not exist.
    Gone,
}

/// Retries a corrupt read once, to tell damage in transit from damage at rest.
pub(crate) async fn twice<T, F: Future<Output = Result<T>>>(read: impl Fn() -> F) -> Result<T> {
    match read().await {
        Err(e) if e.kind == RepoErrorKind::Corrupt => read().await,
        done => done,
    }
}

/// Encodes the description of a new repository, with a fresh id.
fn describe(new: &NewRepository) -> Result<Vec<u8>> {
    let block_bytes = new.block_bytes.unwrap_or(BLOCK_BYTES);
    if !is_block_size(block_bytes) {
        let why = "the block size must be 256 KiB, 512 KiB or 1 MiB";
        return Err(RepoError::new(RepoErrorKind::Unusable, "create", REPOSITORY, why));
    }
    let id =
        hex::encode([rng::nonzero_u64().to_be_bytes(), rng::nonzero_u64().to_be_bytes()].concat());
    let encryption =
        |key: &KeyFile| Encryption { cipher: "aes-256-gcm".to_owned(), key_check: key.check() };
    let encryption = new.key.as_ref().map(encryption);
    let description = RepoDescription { format: FORMAT, id, block_bytes, encryption };
    Ok(serde_json::to_vec(&description).expect("a description is text and numbers"))
}
