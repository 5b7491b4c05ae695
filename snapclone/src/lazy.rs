//! Backups as volume parents: the SDK reads missing pages through [`Repositories`] (ADR 0016).
//!
//! Invariants:
//! - A source serves only the exact backup that the MDS names. The index must match the root, size
//!   and leaf references pinned at volume creation. A leaf is verified against its reference, a
//!   block against its leaf.
//! - The repository is opened on first use. Volumes on the same backup share its index and up to
//!   `LAZY_LEAVES_MAX` cached leaves. Block content is not cached.
//! - A backup that cannot be opened or found is *unavailable*, so IO waits for the operator: an
//!   unmounted directory or a misspelt bucket looks just like a deleted backup. Only wrong content
//!   in a reachable repository counts as damage.

use crate::backend::RepoLocation;
use crate::codec::ObjectCodec;
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::{BackupId, Index, Merkle};
use crate::layout::{BlockRef, REPOSITORY, unhex};
use crate::limits::{BACKUP_LEAF_BLOCKS, BACKUP_RECORD_BYTES_MAX};
use crate::repository::{Repository, StoredBlock};
use crate::service::{ConfigError, SnapcloneConfig};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryStreamExt};
use ogee_client::{
    BackupError, BackupErrorKind, BackupOpener, BackupParent, BackupSource, BlockDigest,
    MdsCallError, MdsClient, UnknownRepository, Urgency,
};
use ogee_common::id::LayerId;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::path::Path;
use std::sync::{Arc, Weak};
use tokio::sync::OnceCell;

/// The most leaves (lists of block references) of a backup that are cached in memory. Each takes 40
/// KiB, and describes at least 256 MiB of the volume.
const LAZY_LEAVES_MAX: usize = 256;

/// The repositories that a process has access to, by name: those of its own configuration, and
/// those that it has fetched from the cluster. Its own take precedence. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Repositories {
    local: Arc<BTreeMap<String, RepoLocation>>,
    of_cluster: Arc<Mutex<BTreeMap<String, RepoLocation>>>,
    /// Backups that volumes are currently using.
    opened: Arc<Mutex<Vec<Weak<RepositoryBackup>>>>,
}

impl Repositories {
    /// Takes pairs of name and location.
    pub fn new(locations: impl IntoIterator<Item = (String, RepoLocation)>) -> Self {
        Self { local: Arc::new(locations.into_iter().collect()), ..Self::default() }
    }

    /// Reads the repositories of snapclone's configuration file. Fails if that is invalid.
    pub fn load(file: &Path) -> Result<Self, ConfigError> {
        let all = SnapcloneConfig::load_repositories(file)?;
        Ok(Self::new(all.into_iter().map(|named| (named.name, named.location))))
    }

    /// Looks up a repository's location, without asking the cluster.
    #[must_use]
    pub fn location(&self, name: &str) -> Option<RepoLocation> {
        let of_cluster = self.of_cluster.lock().get(name).cloned();
        let Some(local) = self.local.get(name) else { return of_cluster };
        // A host may configure its own way to reach a repository, but the repository's id must
        // match the one that the cluster knows.
        Some(RepoLocation { id: of_cluster.and_then(|known| known.id), ..local.clone() })
    }

    /// Looks up a repository's location, and asks the cluster for it unless it is local.
    /// Fails as [`MdsClient::get_repository_access`] does.
    pub async fn find(&self, mds: &MdsClient, name: &str) -> Result<RepoLocation, MdsCallError> {
        if let Some(local) = self.location(name).filter(|_| self.is_local(name)) {
            return Ok(local);
        }
        let access = mds.get_repository_access(mds::RepositoryRequest { name: name.to_owned() });
        let location = RepoLocation::of_cluster(&access.await?, Some(mds));
        self.of_cluster.lock().insert(name.to_owned(), location.clone());
        Ok(location)
    }

    /// Whether the configuration of this process defines the name.
    pub fn is_local(&self, name: &str) -> bool {
        self.local.contains_key(name)
    }

    /// The repositories that the configuration of this process defines.
    pub fn local(&self) -> &BTreeMap<String, RepoLocation> {
        &self.local
    }

    /// The names of the repositories that are known without asking the cluster.
    pub(crate) fn names(&self) -> BTreeSet<String> {
        self.local.keys().chain(self.of_cluster.lock().keys()).cloned().collect()
    }

    pub(crate) fn replace_those_of_cluster(&self, locations: BTreeMap<String, RepoLocation>) {
        *self.of_cluster.lock() = locations;
    }

    /// Returns the reader through which a lazily restored volume fetches its backup's blocks. Does
    /// no IO.
    pub(crate) fn source(
        &self,
        parent: &BackupParent,
    ) -> Result<Arc<RepositoryBackup>, UnknownRepository> {
        let unknown = || UnknownRepository(parent.repository.clone());
        let location = self.location(&parent.repository).ok_or_else(unknown)?;
        // Ignore the layer, so that volumes on the same backup share a source.
        let parent = BackupParent { layer: LayerId(0), ..parent.clone() };
        let mut opened = self.opened.lock();
        opened.retain(|backup| backup.strong_count() > 0);
        let mut repository = Arc::default();
        for other in opened.iter().filter_map(Weak::upgrade) {
            if other.location != location {
                continue;
            }
            if other.parent == parent {
                return Ok(other);
            }
            if other.parent.repository == parent.repository
                && other.parent.as_of_unix_ms == parent.as_of_unix_ms
            {
                repository = other.repository.clone();
            }
        }
        let backup = Arc::new(RepositoryBackup {
            location,
            known: self.clone(),
            parent,
            repository,
            opened: OnceCell::new(),
            leaves: Mutex::default(),
            reading: Default::default(),
        });
        opened.push(Arc::downgrade(&backup));
        Ok(backup)
    }
}

impl BackupOpener for Repositories {
    fn open(&self, parent: &BackupParent) -> Result<Arc<dyn BackupSource>, UnknownRepository> {
        Ok(self.source(parent)?)
    }

    fn is_configured(&self) -> bool {
        !self.local.is_empty()
    }

    fn fetch<'a>(
        &'a self,
        mds: &'a MdsClient,
        repository: &'a str,
    ) -> BoxFuture<'a, Result<(), MdsCallError>> {
        Box::pin(async move { self.find(mds, repository).await.map(drop) })
    }
}

/// Hashes a backup's leaf references, size and block size. The cluster stores this unkeyed digest,
/// which reveals only whether two volumes use the same backup.
fn pin(index: &Index) -> [u8; 32] {
    let size = index.size_bytes.to_le_bytes();
    let block = index.block_bytes.to_le_bytes();
    let leaves: Vec<u8> =
        index.leaves.iter().flat_map(|leaf| [leaf.as_bytes(), b"\n"].concat()).collect();
    ObjectCodec::default().address(&[&size, &block, &leaves])
}

/// Builds the record that the MDS keeps for a volume whose parent is this backup. Its readers will
/// see the repository as of `as_of_unix_ms`. Fails with [`RepoErrorKind::Corrupt`] if the root is
/// malformed, which a validated index rules out.
pub fn parent_of(
    index: &Index,
    repository: &str,
    as_of_unix_ms: Option<u64>,
) -> Result<mds::BackupParent> {
    let root: [u8; 32] = unhex(&index.root)
        .ok_or_else(|| RepoError::corrupt(&index.id.to_string(), "invalid root digest"))?;
    Ok(mds::BackupParent {
        repository: repository.to_owned(),
        backup: index.id.0,
        root: root.to_vec().into(),
        leaves: pin(index).to_vec().into(),
        size_bytes: index.size_bytes,
        block_bytes: index.block_bytes,
        as_of_unix_ms,
        data_key: index.data_key(),
        ..Default::default()
    })
}

/// Whether `index` is exactly the backup that `parent` pins.
pub(crate) fn is_of(index: &Index, parent: &BackupParent) -> bool {
    index.id == BackupId(parent.backup)
        && unhex::<32>(&index.root) == Some(parent.root)
        && index.size_bytes == parent.size_bytes
        && index.block_bytes == parent.block_bytes
        && pin(index) == parent.leaves
}

#[derive(Debug, Default)]
struct LeafCache {
    by_number: HashMap<usize, Vec<BlockRef>>,
    /// Insertion order, for eviction.
    order: VecDeque<usize>,
}

/// A backup that is a volume's parent. It is opened on first use.
#[derive(Debug)]
pub(crate) struct RepositoryBackup {
    /// The repository's location when the volume was opened.
    location: RepoLocation,
    /// Used to look up the repository's current location, in case its settings were corrected after
    /// the volume was opened.
    known: Repositories,
    parent: BackupParent,
    /// Shared with other open backups of this repository, along with its connections and
    /// credentials.
    repository: Arc<OnceCell<Repository>>,
    opened: OnceCell<(Repository, Index)>,
    leaves: Mutex<LeafCache>,
    /// Serializes leaf reads, because many requests need the same leaf early in a boot.
    reading: tokio::sync::Mutex<()>,
}

impl RepositoryBackup {
    pub(crate) fn id(&self) -> BackupId {
        BackupId(self.parent.backup)
    }

    /// Returns the repository and the index, opening them on first use.
    pub(crate) async fn open(&self) -> Result<&(Repository, Index), BackupError> {
        // Boxed because the future is large and runs only once per volume.
        let open = Box::pin(async {
            let current = self.known.location(&self.parent.repository);
            let location = current.as_ref().unwrap_or(&self.location);
            let open = || location.open_as_of(self.parent.as_of_unix_ms);
            let mut repo =
                self.repository.get_or_try_init(open).await.map_err(unavailable)?.clone();
            repo.backend = repo.backend.for_task();
            let index = repo.backing_index(self.id()).await.map_err(judge)?;
            if is_of(&index, &self.parent) {
                return Ok((repo, index));
            }
            let why = "it is not the backup that the volume was restored from";
            Err(damaged(RepoError::corrupt(&index.id.to_string(), why)))
        });
        self.opened.get_or_try_init(|| open).await
    }

    async fn ref_of(&self, block: u64) -> Result<BlockRef, BackupError> {
        let (repo, index) = self.open().await?;
        if let Some(block_ref) = self.known_ref(block) {
            return Ok(block_ref);
        }
        let _one_at_a_time = self.reading.lock().await;
        let outside =
            || damaged(RepoError::corrupt(&index.id.to_string(), "the backup has no such block"));
        let (number, _) = leaf_of(block);
        let is_cached = self.leaves.lock().by_number.contains_key(&number);
        if !is_cached {
            let block_ref = index.leaf_refs().nth(number).flatten().ok_or_else(outside)?;
            let read = repo.leaf(index, number, block_ref).await;
            self.keep_leaf(number, self.judged(repo, read).await?);
        }
        self.known_ref(block).ok_or_else(outside)
    }

    /// Returns a block's reference if its leaf is cached.
    fn known_ref(&self, block: u64) -> Option<BlockRef> {
        let (number, within) = leaf_of(block);
        self.leaves.lock().by_number.get(&number)?.get(within).copied()
    }

    fn keep_leaf(&self, number: usize, leaf: Vec<BlockRef>) {
        let mut leaves = self.leaves.lock();
        if leaves.by_number.insert(number, leaf).is_none() {
            leaves.order.push_back(number);
        }
        if leaves.order.len() > LAZY_LEAVES_MAX
            && let Some(oldest) = leaves.order.pop_front()
        {
            leaves.by_number.remove(&oldest);
        }
    }

    /// Reads a block; `None` means all zeros.
    pub(crate) async fn read(
        &self,
        block: u64,
        urgency: Urgency,
    ) -> Result<Option<StoredBlock>, BackupError> {
        let block_ref = self.ref_of(block).await?;
        if block_ref.is_zeros() {
            return Ok(None);
        }
        let mut repo = self.open().await?.0.clone();
        repo.backend.set_urgency(urgency);
        let read = repo.stored_block(block_ref, self.parent.block_len(block)).await;
        self.judged(&repo, read).await.map(Some)
    }

    /// Passes all leaves to `each` in order, then verifies the Merkle root.
    pub(crate) async fn prove(
        &self,
        mut each: impl FnMut(usize, &[BlockRef]),
    ) -> Result<(), BackupError> {
        let (repo, index) = self.open().await?;
        let mut merkle = Merkle::new(&repo.codec);
        let mut leaves = std::pin::pin!(repo.leaves(index));
        loop {
            let next = leaves.try_next().await;
            let Some((number, blocks)) = self.judged(repo, next).await? else { break };
            merkle.leaf(&blocks);
            each(number, &blocks);
            if !blocks.iter().all(BlockRef::is_zeros) {
                self.keep_leaf(number, blocks);
            }
        }
        merkle.check(index).map_err(damaged)
    }

    /// Checks that the backup opens, and that its repository answers now.
    pub(crate) async fn probe(&self) -> Result<(), BackupError> {
        let backend = &self.open().await?.0.backend;
        backend.get(REPOSITORY, BACKUP_RECORD_BYTES_MAX).await.map(drop).map_err(unavailable)
    }

    /// Marks the backup as damaged, if it could be opened and our credentials may write. Also
    /// reports it to the cluster, which knows the repository as `name`.
    pub(crate) async fn mark_damaged(&self, mds: &MdsClient, name: &str) {
        if let Some((repo, index)) = self.opened.get() {
            repo.mark_damaged(&index.key()).await;
            repo.report_loss(&index.key(), mds, name).await;
        }
    }

    /// Classifies a failed read. A missing object is damage only if the repository is reachable.
    async fn judged<T>(&self, repo: &Repository, read: Result<T>) -> Result<T, BackupError> {
        let is_corrupt = read.as_ref().is_err_and(|e| e.kind == RepoErrorKind::Corrupt);
        if is_corrupt && repo.backend.get(REPOSITORY, BACKUP_RECORD_BYTES_MAX).await.is_err() {
            return read.map_err(unavailable);
        }
        read.map_err(judge)
    }
}

/// Returns the number of a block's leaf and the block's position in it.
fn leaf_of(block: u64) -> (usize, usize) {
    let block = usize::try_from(block).unwrap_or(usize::MAX);
    (block / BACKUP_LEAF_BLOCKS, block % BACKUP_LEAF_BLOCKS)
}

fn digest_of(block_ref: BlockRef) -> BlockDigest {
    (!block_ref.is_zeros()).then_some(block_ref.address)
}

fn unavailable(error: RepoError) -> BackupError {
    BackupError { kind: BackupErrorKind::Unavailable, source: Box::new(error) }
}

fn damaged(error: RepoError) -> BackupError {
    BackupError { kind: BackupErrorKind::Damaged, source: Box::new(error) }
}

fn judge(error: RepoError) -> BackupError {
    if error.kind == RepoErrorKind::Corrupt { damaged(error) } else { unavailable(error) }
}

impl BackupSource for RepositoryBackup {
    fn known_digest(&self, block: u64) -> Option<BlockDigest> {
        self.known_ref(block).map(digest_of)
    }

    fn digest(&self, block: u64) -> BoxFuture<'_, Result<BlockDigest, BackupError>> {
        async move { self.ref_of(block).await.map(digest_of) }.boxed()
    }

    fn digest_of(&self, content: &[u8]) -> Option<[u8; 32]> {
        self.opened.get().map(|(repo, _)| repo.codec.address(&[content]))
    }

    fn block(
        &self,
        block: u64,
        urgency: Urgency,
    ) -> BoxFuture<'_, Result<Option<Bytes>, BackupError>> {
        async move { Ok(self.read(block, urgency).await?.map(|read| read.content.into())) }.boxed()
    }

    fn received_bytes(&self) -> u64 {
        self.opened.get().map_or(0, |(repo, _)| repo.backend.received_bytes())
    }

    fn profile(&self) -> BoxFuture<'_, Result<Vec<u64>, BackupError>> {
        async move {
            let (repo, index) = self.open().await?;
            let profile = repo.profile(index.id).await.map_err(judge)?;
            Ok(profile.map_or_else(Vec::new, |p| p.blocks(index.block_bytes, index.blocks())))
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_on_one_backup_share_what_is_known_of_it() {
        let location =
            RepoLocation { url: "file:///nowhere".to_owned(), ..RepoLocation::default() };
        let all = Repositories::new([("main".to_owned(), location)]);
        let parent = |layer, backup, repository: &str| BackupParent {
            layer: LayerId(layer),
            repository: repository.to_owned(),
            backup,
            root: [1; 32],
            leaves: [2; 32],
            size_bytes: 1 << 30,
            block_bytes: 256 << 10,
            as_of_unix_ms: None,
        };
        let open = |layer, backup| all.clone().open(&parent(layer, backup, "main")).expect("known");
        let first = open(1, 7);
        let second = open(2, 7);
        let other = open(1, 8);
        let address = |backup: &Arc<dyn BackupSource>| Arc::as_ptr(backup).cast::<()>();
        assert_eq!(address(&first), address(&second));
        assert_ne!(address(&first), address(&other));
        drop((first, second));
        drop(open(3, 8));
        assert_eq!(all.opened.lock().len(), 1, "what nobody has open is forgotten");
        let repository = |backup, as_of_unix_ms| {
            let parent = BackupParent { as_of_unix_ms, ..parent(1, backup, "main") };
            all.source(&parent).expect("known").repository.clone()
        };
        assert!(Arc::ptr_eq(&repository(8, None), &repository(9, None)));
        assert!(!Arc::ptr_eq(&repository(8, None), &repository(8, Some(1000))));
        assert!(all.open(&parent(1, 7, "other")).is_err());
    }
}
