//! Backups as what volumes stand on: [`Repositories`] and its sources, by which the SDK reads
//! missing pages (ADR 0016).
//!
//! Invariants: a source gives only blocks of the very backup that the MDS names: the index must
//! have its root and size, and the leaves' places that were pinned when the volume was made; a leaf
//! is proved by its place, a block by its leaf. Nothing is asked of the repository before something
//! is wanted of the backup. Volumes on one backup share its index and leaves. What cannot be opened
//! or found is taken for *unavailable*: a folder that is not mounted and a bucket that is misspelt
//! look like a backup that is gone, and IO that waits can go on when somebody has looked. Only what
//! is there and is not what it should be is damage. Content is not kept here, leaves are, at most
//! `LAZY_LEAVES_MAX`.

use crate::error::{RepoError, RepoErrorKind};
use crate::index::{BackupId, Index, IndexKey, Merkle};
use crate::layout::{BlockRef, INDEXES, REPOSITORY, unhex};
use crate::place::Place;
use crate::repository::Repository;
use crate::seal::Sealer;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryStreamExt};
use ogee_client::{
    BackupError, BackupErrorKind, BackupOpener, BackupParent, BackupSource, BlockDigest,
    UnknownRepository,
};
use ogee_common::id::LayerId;
use ogee_common::limits::{BACKUP_LEAF_BLOCKS, BACKUP_RECORD_BYTES_MAX, LAZY_LEAVES_MAX};
use ogee_proto::mds;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::OnceCell;

/// The repositories that a process has access to, by name.
#[derive(Debug, Clone, Default)]
pub struct Repositories {
    places: BTreeMap<String, Place>,
    /// Backups that volumes stand on now.
    opened: Arc<Mutex<Vec<Weak<RepositoryBackup>>>>,
}

impl Repositories {
    /// Places by name.
    pub fn new(places: impl IntoIterator<Item = (String, Place)>) -> Self {
        Self { places: places.into_iter().collect(), opened: Arc::default() }
    }

    /// The place of a name.
    #[must_use]
    pub fn place(&self, name: &str) -> Option<&Place> {
        self.places.get(name)
    }

    /// The names.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.places.keys().map(String::as_str)
    }
}

impl BackupOpener for Repositories {
    fn open(&self, parent: &BackupParent) -> Result<Arc<dyn BackupSource>, UnknownRepository> {
        let place = self
            .place(&parent.repository)
            .ok_or_else(|| UnknownRepository(parent.repository.clone()))?;
        // To the repository the volume's layer is nothing.
        let parent = BackupParent { layer: LayerId(0), ..parent.clone() };
        let mut opened = self.opened.lock().unwrap_or_else(PoisonError::into_inner);
        opened.retain(|backup| backup.strong_count() > 0);
        if let Some(backup) =
            opened.iter().filter_map(Weak::upgrade).find(|backup| backup.parent == parent)
        {
            return Ok(backup);
        }
        let backup = Arc::new(RepositoryBackup::new(place.clone(), parent));
        opened.push(Arc::downgrade(&backup));
        Ok(backup)
    }
}

/// What pins the leaves of a backup: their places, with the sizes by which they are read. Not
/// keyed: the cluster keeps it, and it tells who sees it nothing but whether two volumes stand on
/// the same backup.
fn pin(index: &Index) -> [u8; 32] {
    let head =
        [index.size_bytes.to_le_bytes().as_slice(), index.block_bytes.to_le_bytes().as_slice()]
            .concat();
    let leaves: Vec<u8> =
        index.leaves.iter().flat_map(|leaf| [leaf.as_bytes(), b"\n"].concat()).collect();
    Sealer::default().address(&[&head, &leaves])
}

/// A backup as the MDS keeps it for a volume that is to stand on it.
///
/// # Errors
/// [`RepoErrorKind::Corrupt`] for an index without a root, which none is.
pub fn parent_of(index: &Index, repository: &str) -> Result<mds::BackupParent, RepoError> {
    let root: [u8; 32] =
        unhex(&index.root).ok_or_else(|| RepoError::corrupt(&index.id, "its root is no digest"))?;
    Ok(mds::BackupParent {
        layer: 0,
        repository: repository.to_owned(),
        backup: index.backup_id().0,
        root: root.to_vec().into(),
        leaves: pin(index).to_vec().into(),
        size_bytes: index.size_bytes,
        block_bytes: index.block_bytes,
        volume: String::new(),
    })
}

/// Whether an index is that of the backup that a volume stands on.
fn is_of(index: &Index, parent: &BackupParent) -> bool {
    index.backup_id() == BackupId(parent.backup)
        && unhex::<32>(&index.root) == Some(parent.root)
        && index.size_bytes == parent.size_bytes
        && index.block_bytes == parent.block_bytes
        && pin(index) == parent.leaves
}

#[derive(Debug, Default)]
struct Leaves {
    by_number: HashMap<usize, Arc<[BlockRef]>>,
    /// In the order in which they came.
    order: VecDeque<usize>,
}

/// A backup below a volume. Opened when the first block is asked for.
#[derive(Debug)]
pub struct RepositoryBackup {
    place: Place,
    parent: BackupParent,
    opened: OnceCell<(Repository, Index)>,
    leaves: Mutex<Leaves>,
    /// Locked by who reads a leaf: at a boot's start many want the same.
    reading: tokio::sync::Mutex<()>,
}

impl RepositoryBackup {
    /// The backup of a parent, in a repository at this place.
    #[must_use]
    pub fn new(place: Place, parent: BackupParent) -> Self {
        Self {
            place,
            parent,
            opened: OnceCell::new(),
            leaves: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
        }
    }

    /// The repository and the index, which are opened if need be.
    ///
    /// # Errors
    /// [`BackupError`].
    pub(crate) async fn open(&self) -> Result<&(Repository, Index), BackupError> {
        // Large, and awaited once in the life of the volume.
        let open = Box::pin(async {
            let repo = self.place.open().await.map_err(unavailable)?;
            let index = find(&repo, self.parent.backup).await.map_err(judge)?;
            if is_of(&index, &self.parent) {
                return Ok((repo, index));
            }
            Err(damaged(RepoError::corrupt(
                &index.id,
                "it is not the backup that the volume was made of",
            )))
        });
        self.opened.get_or_try_init(|| open).await
    }

    async fn place_of(&self, block: u64) -> Result<BlockRef, BackupError> {
        let (repo, index) = self.open().await?;
        if let Some(place) = self.known_place(block) {
            return Ok(place);
        }
        let _one_at_a_time = self.reading.lock().await;
        let outside = || damaged(RepoError::corrupt(&index.id, "the backup has no such block"));
        let (number, within) = leaf_of(block);
        if self.known_leaf(number).is_none() {
            let place = index.leaf_refs().nth(number).flatten().ok_or_else(outside)?;
            let read = repo.leaf(index, number, place).await;
            self.keep_leaf(number, &self.judged(repo, read).await?.into());
        }
        self.known_leaf(number).and_then(|leaf| leaf.get(within).copied()).ok_or_else(outside)
    }

    /// Where a block is, if its leaf is in memory and has it.
    fn known_place(&self, block: u64) -> Option<BlockRef> {
        let (number, within) = leaf_of(block);
        self.known_leaf(number)?.get(within).copied()
    }

    fn known_leaf(&self, number: usize) -> Option<Arc<[BlockRef]>> {
        self.leaves.lock().unwrap_or_else(PoisonError::into_inner).by_number.get(&number).cloned()
    }

    fn keep_leaf(&self, number: usize, leaf: &Arc<[BlockRef]>) {
        let mut leaves = self.leaves.lock().unwrap_or_else(PoisonError::into_inner);
        if leaves.by_number.insert(number, leaf.clone()).is_none() {
            leaves.order.push_back(number);
        }
        if leaves.order.len() > LAZY_LEAVES_MAX
            && let Some(oldest) = leaves.order.pop_front()
        {
            leaves.by_number.remove(&oldest);
        }
    }

    async fn read(&self, block: u64) -> Result<Option<Bytes>, BackupError> {
        let place = self.place_of(block).await?;
        if place.is_zeros() {
            return Ok(None);
        }
        let (repo, _) = self.open().await?;
        let read = repo.block(place, self.parent.block_len(block)).await;
        Ok(Some(Bytes::from(self.judged(repo, read).await?)))
    }

    /// Reads all leaves in order and gives each of them on, then proves the Merkle root over them.
    ///
    /// # Errors
    /// [`BackupError`].
    pub(crate) async fn prove(
        &self,
        mut each: impl FnMut(usize, &[BlockRef]),
    ) -> Result<(), BackupError> {
        let (repo, index) = self.open().await?;
        let mut merkle = Merkle::new(&repo.sealer);
        let mut leaves = std::pin::pin!(repo.leaves(index));
        loop {
            let next = leaves.try_next().await;
            let Some((number, blocks)) = self.judged(repo, next).await? else { break };
            merkle.leaf(&blocks);
            each(number, &blocks);
        }
        if merkle.root(index.size_bytes) == index.root {
            return Ok(());
        }
        Err(damaged(RepoError::corrupt(&index.id, "the Merkle root is not that of its blocks")))
    }

    /// An object that is missing is damage only if the repository is there.
    async fn judged<T>(
        &self,
        repo: &Repository,
        read: Result<T, RepoError>,
    ) -> Result<T, BackupError> {
        let error = match read {
            Ok(content) => return Ok(content),
            Err(error) => error,
        };
        if error.kind == RepoErrorKind::Corrupt
            && repo.backend.get(REPOSITORY, BACKUP_RECORD_BYTES_MAX).await.is_err()
        {
            return Err(unavailable(error));
        }
        Err(judge(error))
    }
}

/// The leaf that lists a block, and where in it.
fn leaf_of(block: u64) -> (usize, usize) {
    let block = usize::try_from(block).unwrap_or(usize::MAX);
    (block / BACKUP_LEAF_BLOCKS, block % BACKUP_LEAF_BLOCKS)
}

fn digest_of(place: BlockRef) -> BlockDigest {
    (!place.is_zeros()).then_some(place.address)
}

/// The index of a run, also of a backup that is marked as removed: its blocks are there until they
/// are collected.
async fn find(repo: &Repository, run: u64) -> Result<Index, RepoError> {
    let missing = || {
        RepoError::new(
            RepoErrorKind::NotFound,
            "find",
            BackupId(run).to_string(),
            "the backup below the volume is not there",
        )
    };
    let keys = repo.backend.list(INDEXES, |key| IndexKey::parse(INDEXES, key)).await?;
    let key = keys.into_iter().find(|key| key.run == run).ok_or_else(missing)?;
    repo.index(&key).await?.ok_or_else(missing)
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
        self.known_place(block).map(digest_of)
    }

    fn digest(&self, block: u64) -> BoxFuture<'_, Result<BlockDigest, BackupError>> {
        async move { self.place_of(block).await.map(digest_of) }.boxed()
    }

    fn block(&self, block: u64) -> BoxFuture<'_, Result<Option<Bytes>, BackupError>> {
        self.read(block).boxed()
    }

    fn profile(&self) -> BoxFuture<'_, Result<Vec<u64>, BackupError>> {
        async move {
            let (repo, index) = self.open().await?;
            let profile = repo.profile(index.backup_id()).await.map_err(judge)?;
            Ok(profile
                .map_or_else(Vec::new, |profile| profile.blocks(index.block_bytes, index.blocks())))
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_on_one_backup_share_what_is_known_of_it() {
        let place = Place { url: "file:///nowhere".to_owned(), ..Place::default() };
        let all = Repositories::new([("main".to_owned(), place)]);
        let parent = |layer, backup, repository: &str| BackupParent {
            layer: LayerId(layer),
            repository: repository.to_owned(),
            backup,
            root: [1; 32],
            leaves: [2; 32],
            size_bytes: 1 << 30,
            block_bytes: 256 << 10,
        };
        let open = |layer, backup| all.clone().open(&parent(layer, backup, "main")).expect("known");
        let (first, second, other) = (open(1, 7), open(2, 7), open(1, 8));
        let address = |backup: &Arc<dyn BackupSource>| Arc::as_ptr(backup).cast::<()>();
        assert_eq!(address(&first), address(&second));
        assert_ne!(address(&first), address(&other));
        drop((first, second));
        drop(open(3, 8));
        assert_eq!(all.opened.lock().expect("lock").len(), 1, "what nobody has open is forgotten");
        assert!(all.open(&parent(1, 7, "other")).is_err());
    }
}
