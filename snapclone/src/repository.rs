//! Creates and opens a repository, and lists and reads its backups. `removal.rs` removes them.
//!
//! Invariant: a read returns only content that matches the requested address.

use crate::backend::Backend;
use crate::codec::{KeyFile, ObjectCodec};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::{
    BackupId, FORMAT, Index, IndexKey, REF_BYTES, decode_index, is_block_size, parse_leaf,
};
use crate::layout::{BlockRef, INDEXES, REMOVED, REPOSITORY};
use crate::limits::{BACKUP_BLOCKS_PARALLEL, BACKUP_OBJECT_OVERHEAD, BACKUP_RECORD_BYTES_MAX};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_common::rng;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;

/// Bytes of an index's content: a volume of 64 TiB has 262,144 leaves of 90 bytes of text.
const BACKUP_INDEX_BYTES_MAX: usize = 32 << 20;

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
            let is_made = backend.create(REPOSITORY, description.clone()).await?;
            backend.settle().await?;
            // The existing object may be from our own put whose reply was lost.
            if !is_made && backend.get(REPOSITORY, BACKUP_RECORD_BYTES_MAX).await? != description {
                return Err(exists());
            }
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
                    bad(RepoErrorKind::Corrupt, "invalid repository description").because(e)
                })?;
            if format != FORMAT {
                let why = "unsupported repository format; use a newer ogee";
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

    /// The repository's identity.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Lists all complete backups that are not removed, oldest first. Each unreadable backup yields
    /// an inner error.
    pub fn backups(&self) -> BoxFuture<'_, Result<Vec<Result<Index>>>> {
        Box::pin(async move {
            let read = self.read_indexes().await?;
            let mut found: Vec<_> = read.into_iter().map(|(_, index)| index).collect();
            found.sort_by_key(|index| index.as_ref().map_or((0, 0), age));
            Ok(found)
        })
    }

    /// Reads all visible indexes in key order, with an error for each unreadable one.
    async fn read_indexes(&self) -> Result<Vec<(IndexKey, Result<Index>)>> {
        let read = |key: IndexKey| async move {
            let index = self.index(&key).await;
            index.transpose().map(|index| (key, index))
        };
        let all = stream::iter(self.index_keys().await?).map(read).buffered(BACKUP_BLOCKS_PARALLEL);
        Ok(all.filter_map(std::future::ready).collect().await)
    }

    /// Finds a backup by id prefix, or the newest one of `volume` or `volume@snapshot`.
    ///
    /// # Errors
    /// [`RepoErrorKind::NotFound`]; [`RepoErrorKind::Unusable`] if the prefix is ambiguous. If an
    /// unreadable index may be the newest match, returns its error instead of an older backup.
    pub fn find<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Index>> {
        Box::pin(async move {
            let keys = self.index_keys().await?;
            let fits =
                |k: &&IndexKey| name.len() >= 4 && BackupId(k.run).to_string().starts_with(name);
            let by_id: Vec<_> = keys.iter().filter(fits).collect();
            // A volume's name, such as db01, can be the start of an id. A whole id is always an id.
            if by_id.iter().any(|key| BackupId(key.run).to_string() != name)
                && self.backups().await?.iter().flatten().any(|index| index.volume == name)
            {
                let why = "it is both a volume and the start of a backup's id; \
                    use the full id or VOLUME@SNAPSHOT; see: ogee backup ls";
                return Err(RepoError::new(RepoErrorKind::Unusable, "find", name, why));
            }
            if let [key] = by_id[..]
                && let Some(index) = self.index(key).await?
            {
                return Ok(index);
            }
            if by_id.len() > 1 {
                let why = "ambiguous backup id; use more digits";
                return Err(RepoError::new(RepoErrorKind::Unusable, "find", name, why));
            }
            newest(self.read_indexes().await?, name)
        })
    }

    /// Keys of the indexes not marked as removed, sorted by volume and generation.
    pub(crate) async fn index_keys(&self) -> Result<Vec<IndexKey>> {
        let removed: HashSet<_> = self.removed_keys().await?.into_iter().collect();
        let mut keys = self.all_keys().await?;
        keys.retain(|key| !removed.contains(key));
        keys.sort();
        Ok(keys)
    }

    /// Keys of all indexes and tombstones, removed or not, in any order.
    pub(crate) async fn all_keys(&self) -> Result<Vec<IndexKey>> {
        self.backend.list(INDEXES, |key| IndexKey::parse(INDEXES, key)).await
    }

    /// Indexes that are marked as removed.
    pub(crate) async fn removed_keys(&self) -> Result<Vec<IndexKey>> {
        self.backend.list(REMOVED, |key| IndexKey::parse(REMOVED, key)).await
    }

    /// Reads an index; `None` if its run was abandoned or the index is gone.
    pub(crate) async fn index(&self, key: &IndexKey) -> Result<Option<Index>> {
        match self.published(key).await? {
            IndexSlot::Index(index) => Ok(Some(*index)),
            IndexSlot::GivenUp | IndexSlot::Gone => Ok(None),
        }
    }

    /// Reads the object under a run's index key.
    pub(crate) async fn published(&self, key: &IndexKey) -> Result<IndexSlot> {
        let name = key.key();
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
        twice(|| self.block_once(block, len)).await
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
        let opened = tokio::task::spawn_blocking(move || {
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
            let leaf_ref =
                leaf_ref.ok_or_else(|| RepoError::corrupt(&index.id, "invalid leaf reference"))?;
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

/// The sort key that orders backups from oldest to newest.
fn age(index: &Index) -> (u64, u64) {
    (index.made_unix_ms, index.generation)
}

/// Returns the newest backup that matches `name`. Fails if an unreadable one may be newer.
fn newest(read: Vec<(IndexKey, Result<Index>)>, name: &str) -> Result<Index> {
    let is_named = |i: &Index| i.volume == name || format!("{}@{}", i.volume, i.snapshot) == name;
    let is_of_volume = |i: &Index| {
        name.strip_prefix(&i.volume).is_some_and(|rest| rest.is_empty() || rest.starts_with('@'))
    };
    let mut whole = Vec::new();
    let mut damaged = Vec::new();
    for (key, index) in read {
        match index {
            Ok(index) => whole.push((key, index)),
            Err(error) => damaged.push((key, error)),
        }
    }
    let found = whole.iter().filter(|(_, i)| is_named(i)).max_by_key(|(_, i)| age(i));
    // An unreadable index has no name. Infer the name from other indexes of the same volume, if
    // any, and the age from the generation.
    let may_be_newer = |key: &IndexKey| {
        let mut same = whole.iter().filter(|(other, _)| other.volume == key.volume).peekable();
        let is_other = same.peek().is_some() && !same.any(|(_, i)| is_of_volume(i));
        let is_older = found.is_some_and(|(found, _)| {
            found.volume == key.volume && key.generation < found.generation
        });
        !is_other && !is_older
    };
    if let Some((_, error)) = damaged.into_iter().rfind(|(key, _)| may_be_newer(key)) {
        let why = "a backup that may be the newest cannot be read; to use another, specify its id from ogee backup ls";
        return Err(RepoError::new(error.kind, "find", name, why).because(error));
    }
    let why = "no such backup; see: ogee backup ls";
    let missing = || RepoError::new(RepoErrorKind::NotFound, "find", name, why);
    found.map(|(_, index)| index.clone()).ok_or_else(missing)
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
