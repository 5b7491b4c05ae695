//! [`ChunkStore`]: the state shared by all copysets of a process. It has the data blocks, the
//! metadata store, the cache of clean rows and the free space check.
//!
//! Invariants: no block is handed out before the log's references are reserved. Batches that change
//! the allocation bitmap are written one at a time. A copyset's rows are accessed only through its
//! [`CopysetStore`].

use super::block_pool::{BlockPool, BlockUsage};
use super::cache::ClockCache;
use super::cleaner::{Cleaner, SequentialReads};
use super::copyset_store::CopysetStore;
use super::error::{ChunkStoreError, ChunkStoreErrorKind, Result, blocking, with_causes};
use super::extent::BlockSet;
use super::index;
use super::key::RowKey;
use super::reservations::Reservations;
use super::row::Row;
use super::short_reads::ShortReads;
use super::throttle::{GuestActivity, Throttle};
use super::tuning::StoreTuning;
use super::unread::UnreadBytes;
use super::wal_bypass::ShadowQueue;
use bytes::Bytes;
use ogee_common::id::CopysetId;
use ogee_disk::{Batch, ColdReads, DataDir, DiskUsage, Durability, MetaStore};
use ogee_proto::neighbours::Neighbours;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::watch;

/// Log one line per this many pauses for space.
const NO_SPACE_LOG_EVERY: u64 = 60;

/// Event counts since the process started.
#[derive(Debug, Default)]
pub struct StoreCounters {
    /// Reads for clients.
    pub reads: AtomicU64,
    /// Total duration of the client reads, in microseconds.
    pub read_micros: AtomicU64,
    /// Total bytes that the client reads requested.
    pub read_bytes: AtomicU64,
    /// Writes that clients sent.
    pub writes: AtomicU64,
    /// Bytes of those writes.
    pub write_bytes: AtomicU64,
    /// Clients' reads and writes by their latency; see [`ogee_proto::load::latency_bucket`].
    pub latencies: [AtomicU64; ogee_proto::load::LATENCY_BUCKETS],
    /// Bytes fetched for Raft snapshots.
    pub copied_in_bytes: AtomicU64,
    /// Bytes sent for Raft snapshots.
    pub copied_out_bytes: AtomicU64,
    /// Pages that failed their checksum when read.
    pub corrupt_pages: AtomicU64,
    /// Damaged pages repaired from another replica.
    pub repaired_pages: AtomicU64,
    /// Pages that the cleaner moved in order to empty their slabs.
    pub evacuated_pages: AtomicU64,
    /// Pages that the cleaner moved to make sequentially read data contiguous.
    pub ordered_pages: AtomicU64,
    /// Pages that the cleaner compressed, or repacked after they had been compressed.
    pub compressed_pages: AtomicU64,
    /// Pages that the cleaner tried to compress but left uncompressed.
    pub incompressible_pages: AtomicU64,
    /// The bytes of all pages at the last count, as if none were compressed.
    pub logical_bytes: AtomicU64,
    /// The bytes that compression saved at the last measurement of disk usage.
    pub saved_bytes: AtomicU64,
    /// Rows that the cleaner searched for pages to move.
    pub searched_rows: AtomicU64,
    /// The current number of chunks that are waiting for the cleaner to make them contiguous.
    pub unordered_chunks: AtomicU64,
    /// Pauses because a committed entry hit a full disk.
    pub no_space_pauses: AtomicU64,
    /// Checkpoints that wrote something.
    pub checkpoints: AtomicU64,
    /// Rows read from the metadata store.
    pub row_loads: AtomicU64,
    /// Pages that were copied from ancestors into their own layer.
    pub flattened_pages: AtomicU64,
    /// Pages that were copied up from backups.
    pub copied_up_pages: AtomicU64,
    /// Pages that bypassed the log.
    pub wal_bypass_pages: AtomicU64,
    /// Pages that a scrub has read and verified.
    pub scrubbed_pages: AtomicU64,
    /// Bad pages that a scrub found.
    pub scrub_bad_pages: AtomicU64,
    /// Bad pages that a scrub repaired.
    pub scrub_repaired_pages: AtomicU64,
}

/// Whether new data may be allocated. Ordered from most free space to least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceState {
    /// There is enough free space.
    Available,
    /// Space is low, and the rest is kept for guests. Imports, restores and flattens may not
    /// allocate.
    Low,
    /// Only operations that allocate nothing are allowed: overwrites, zeros, reads, deletes.
    Full,
}

impl SpaceState {
    /// Returns the disk's new state for this much free space. To leave `Low` or `Full`, the free
    /// space must exceed that state's threshold by a quarter of the reserve, so that the state does
    /// not flap.
    #[must_use]
    pub fn next(self, free_bytes: u64, reserve_bytes: u64) -> Self {
        let is_below = |state: Self, threshold: u64| {
            free_bytes < threshold.saturating_add(if self >= state { reserve_bytes / 4 } else { 0 })
        };
        if is_below(Self::Full, reserve_bytes) {
            Self::Full
        } else if is_below(
            Self::Low,
            reserve_bytes.saturating_mul(ogee_common::limits::BULK_RESERVE_FACTOR),
        ) {
            Self::Low
        } else {
            Self::Available
        }
    }
}

/// The chunk store of a process.
pub struct ChunkStore {
    pub(crate) pool: Arc<BlockPool>,
    /// The allocation bitmap in the metadata store; `None` if a failed batch has left it unknown.
    stored: tokio::sync::Mutex<Option<BlockSet>>,
    /// For each copyset, the data blocks that entries in its log refer to. They are kept here
    /// because the log, and so the need for these blocks, outlives a closed [`CopysetStore`].
    reservations: Mutex<BTreeMap<CopysetId, Arc<Mutex<Reservations>>>>,
    pub(crate) meta: Arc<dyn MetaStore>,
    pub(crate) cold_reads: ColdReads<ogee_proto::data::Buffer>,
    pub(crate) tuning: StoreTuning,
    pub(crate) rows: Mutex<ClockCache<(CopysetId, RowKey), Arc<Row>>>,
    pub(super) row_reads: Arc<ShortReads>,
    /// The bytes of memory that the dirty rows of all copysets use.
    pub(crate) dirty_bytes: AtomicU64,
    pub(crate) copysets: Mutex<BTreeMap<CopysetId, Weak<CopysetStore>>>,
    space: Mutex<SpaceState>,
    /// Throttles fetches for our installs.
    pub(crate) throttle: Throttle,
    /// Throttles replies to other replicas' installs.
    pub(crate) serving: Throttle,
    /// Held during each step of the removal of a replica.
    pub(super) removing: tokio::sync::Mutex<Throttle>,
    /// The guest activity that the throttles yield to.
    pub(crate) guests: GuestActivity,
    /// Inserts pauses between the fetches of our installs, to leave network bandwidth to active
    /// guests.
    pub(crate) link_share: Throttle,
    /// Tracks which volumes are using this chunkserver, so that replies can tell a client whether
    /// it shares the chunkserver with others.
    pub(crate) neighbours: Neighbours,
    pub(crate) unread: UnreadBytes,
    pub(super) cleaner: tokio::sync::Mutex<Cleaner>,
    pub(super) sequential_reads: Mutex<SequentialReads>,
    pub(crate) shadows: ShadowQueue,
    /// A write-back runs in the background.
    pub(crate) is_writing_back: AtomicBool,
    is_closing: AtomicBool,
    /// Set once the metadata store itself was found damaged.
    damage: watch::Sender<Option<Arc<str>>>,
    /// Set on the first fatal disk error.
    failure: watch::Sender<Option<Arc<str>>>,
    /// Event counts, for metrics.
    pub counters: StoreCounters,
}

impl std::fmt::Debug for ChunkStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChunkStore").finish_non_exhaustive()
    }
}

impl ChunkStore {
    /// Opens the store and recovers its data blocks. Each copyset is loaded later, by
    /// [`CopysetStore::load`]. `references` must include all references to data blocks in each
    /// copyset's log above its [`index::checkpoint_index`], so that those blocks are not reused.
    /// Older references are ignored.
    ///
    /// Does blocking IO. Fails with [`ChunkStoreError::BlockFileLost`] if data is missing.
    pub fn open(
        dir: DataDir,
        meta: Arc<dyn MetaStore>,
        tuning: StoreTuning,
        references: &BTreeMap<CopysetId, Vec<Bytes>>,
    ) -> Result<Arc<Self>> {
        let stored = match index::read_bitmap(&*meta)? {
            Some(stored) => stored,
            None => index::rebuild_bitmap(&*meta)?,
        };
        let pool = BlockPool::open(dir, Arc::clone(&meta), &tuning, &stored)?;
        let mut reservations = BTreeMap::new();
        for (copyset, references) in references {
            let checkpoint = index::checkpoint_index(&*meta, *copyset)?;
            let claimed = Reservations::claim(&mut pool.allocator(), references, checkpoint);
            reservations.insert(*copyset, Arc::new(Mutex::new(claimed)));
        }
        pool.recover()?;
        Ok(Arc::new(Self {
            cleaner: Cleaner::load(&*meta, &pool)?.into(),
            sequential_reads: Mutex::default(),
            pool: Arc::new(pool),
            stored: Some(stored).into(),
            reservations: Mutex::new(reservations),
            meta,
            cold_reads: ColdReads::default(),
            unread: UnreadBytes::default(),
            shadows: ShadowQueue::default(),
            is_writing_back: false.into(),
            is_closing: false.into(),
            rows: Mutex::new(ClockCache::new(tuning.row_cache_bytes)),
            row_reads: Arc::default(),
            dirty_bytes: 0.into(),
            copysets: Mutex::default(),
            space: Mutex::new(SpaceState::Available),
            throttle: Throttle::new(tuning.install_bytes_per_second),
            tuning,
            serving: Throttle::new(0),
            removing: Throttle::new(0).into(),
            guests: GuestActivity::default(),
            link_share: Throttle::new(0),
            neighbours: Neighbours::default(),
            damage: watch::Sender::new(None),
            failure: watch::Sender::new(None),
            counters: StoreCounters::default(),
        }))
    }

    /// The copyset's part of the store. At most one may live at a time per copyset.
    #[must_use]
    pub fn copyset(self: &Arc<Self>, copyset: CopysetId) -> Arc<CopysetStore> {
        let reservations = Arc::clone(self.reservations.lock().entry(copyset).or_default());
        reservations.lock().forget_applied();
        let store = CopysetStore::new(Arc::clone(self), copyset, reservations);
        self.copysets.lock().insert(copyset, Arc::downgrade(&store));
        store
    }

    pub(crate) fn open_copysets(&self) -> Vec<Arc<CopysetStore>> {
        self.copysets.lock().values().filter_map(Weak::upgrade).collect()
    }

    /// Deletes a closed replica whose log is gone, durably, and frees its blocks. Safe to repeat
    /// after a crash. Only the end of the process may cancel it.
    pub async fn remove_copyset(self: &Arc<Self>, copyset: CopysetId) -> Result<()> {
        self.delete_records(copyset).await?;
        self.copysets.lock().remove(&copyset);
        let reservations = self.reservations.lock().remove(&copyset).unwrap_or_default();
        reservations.lock().forget_applied();
        let unused = reservations.lock().end(u64::MAX);
        self.pool.allocator().free(&unused);
        Ok(())
    }

    /// Durably writes a batch of rows, together with the matching change to the allocation bitmap:
    /// the blocks in `taken` are marked as used, and then those in `released` as free. Waits if the
    /// disk is full. Returns `released`, which the caller may now free in the pool.
    pub(crate) async fn commit(
        &self,
        mut batch: Batch,
        taken: BlockSet,
        released: BlockSet,
    ) -> Result<BlockSet> {
        let mut slot = self.stored.lock().await;
        let mut stored = slot.take().ok_or(ChunkStoreError::CheckpointFailed)?;
        let (stored, changed) = blocking(move || {
            let changed = index::change_bitmap(&mut stored, &mut batch, &taken, &released);
            Ok((stored, changed.map(|()| (Arc::new(batch), released))))
        })
        .await?;
        let (batch, released) = match changed {
            Ok(changed) => changed,
            Err(error) => {
                *slot = Some(stored);
                return Err(error);
            }
        };
        loop {
            let meta = Arc::clone(&self.meta);
            let batch = Arc::clone(&batch);
            let write = move || Ok(meta.write(Batch::clone(&batch), Durability::Synced)?);
            let Err(error) = blocking(write).await else { break };
            let is_full = error.kind() == ChunkStoreErrorKind::NoSpace;
            if !is_full || self.is_closing.load(Ordering::Relaxed) {
                self.note(&error);
                return Err(error);
            }
            self.pause_for_space(&error).await;
        }
        *slot = Some(stored);
        Ok(released)
    }

    /// Runs blocking work on the block pool, and reports a failed disk.
    pub(crate) async fn on_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Arc<BlockPool>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let pool = Arc::clone(&self.pool);
        blocking(move || work(&pool)).await.inspect_err(|error| self.note(error))
    }

    pub(crate) async fn pause_for_space(&self, full: &ChunkStoreError) {
        let pauses = self.counters.no_space_pauses.fetch_add(1, Ordering::Relaxed);
        if pauses.is_multiple_of(NO_SPACE_LOG_EVERY) {
            let error = full as &dyn std::error::Error;
            tracing::error!(error, pauses, "disk full: a committed entry waits for space");
        }
        tokio::time::sleep(self.tuning.no_space_pause).await;
    }

    /// Makes every current and future wait for disk space fail, so that the process can exit even
    /// if the disk is full.
    pub fn stop_waiting(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
        self.open_copysets().iter().for_each(|copyset| copyset.stop_waiting());
    }

    /// Receives the error if the metadata store is damaged. The owner must then mark the disk as
    /// damaged and exit, so that the next start rescues the store.
    pub fn damage(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.damage.subscribe()
    }

    /// Receives the error if the disk fails. The owner must then stop the process.
    pub fn failure(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.failure.subscribe()
    }

    /// Reports an error if it means a failed disk or a damaged metadata store. The first is kept.
    pub(crate) fn note(&self, error: &ChunkStoreError) {
        match error.kind() {
            ChunkStoreErrorKind::Disk => note_first(&self.failure, error),
            ChunkStoreErrorKind::MetaCorrupt => note_first(&self.damage, error),
            _ => {}
        }
    }

    /// How many data blocks have had read errors or wrong checksums since the process started.
    pub fn bad_sectors(&self) -> u64 {
        self.pool.files.bad_sectors.lock().count()
    }

    /// The size of the file system, and the space for new data in it and in the block files.
    pub fn disk_usage(&self) -> Result<DiskUsage> {
        self.pool.disk_usage()
    }

    /// Checks free space and decides whether new data may be allocated. Call it at least once a
    /// second; it costs one system call.
    pub fn refresh_space(&self) -> Result<SpaceState> {
        let free = self.disk_usage()?.free_bytes;
        let mut space = self.space.lock();
        *space = space.next(free, self.tuning.space_reserve_bytes);
        Ok(*space)
    }

    /// Updates the free-space state after data was written, because a fast writer could use up the
    /// reserve between two periodic checks. An error is ignored here, since the periodic check
    /// reports it.
    pub(super) fn note_written(&self) {
        let _ = self.refresh_space();
    }

    /// How many more bytes a full disk with `free_bytes` must free before it stops counting as
    /// full.
    pub(crate) fn lacking_bytes(&self, free_bytes: u64) -> u64 {
        let reserve = self.tuning.space_reserve_bytes;
        reserve.saturating_add(reserve / 4).saturating_sub(free_bytes)
    }

    /// What [`ChunkStore::refresh_space`] last found.
    pub fn space_state(&self) -> SpaceState {
        *self.space.lock()
    }

    /// Clean rows in memory.
    pub fn cached_rows(&self) -> usize {
        self.rows.lock().len()
    }

    /// What the block files hold now.
    pub fn block_usage(&self) -> BlockUsage {
        self.pool.usage()
    }
}

fn note_first(sender: &watch::Sender<Option<Arc<str>>>, error: &ChunkStoreError) {
    sender.send_if_modified(|known| {
        let first = known.is_none();
        if first {
            *known = Some(with_causes(error).into());
        }
        first
    });
}

pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}
