//! [`ChunkStore`]: the state shared by all copysets of a process. It has the data directory, the
//! metadata store, the caches of clean rows and open files, dirty counts and the free space check.
//!
//! Invariants: the caches hold only what can be reloaded from disk, and never exceed their limits.
//! A copyset's rows and files are accessed only through its [`CopysetStore`].

use super::cache::ClockCache;
use super::copyset_store::CopysetStore;
use super::error::{ChunkStoreError, Result, with_causes};
use super::key::{
    RowKey, TABLE_COPYSET, TABLE_LAYER, TABLE_ROW, TABLE_VERSION, VersionKey, directory,
};
use super::row::Row;
use super::throttle::{GuestActivity, Throttle};
use super::unread::UnreadBytes;
use super::writeback::WritebackScheduler;
use ogee_common::id::CopysetId;
use ogee_common::{limits, sim};
use ogee_disk::{Batch, ColdReads, DataDir, DataFile, Durability, MetaStore};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Replaces [`limits::SPARE_SLOT_RETENTION`] in simulations, which last only seconds.
const SPARE_SLOT_RETENTION_SIMULATED: Duration = Duration::from_secs(1);

const BYPASS_BYTES_MIN_SIMULATED: u32 = 8 << 10;

/// Tunable limits. The defaults come from [`ogee_common::limits`]; tests use small values.
#[derive(Debug, Clone)]
pub struct StoreTuning {
    /// Clean metadata rows kept in memory.
    pub row_cache_rows: usize,
    /// Clean data files kept open.
    pub open_files: usize,
    /// Process-wide number of dirty metadata rows that triggers a checkpoint.
    pub dirty_rows: usize,
    /// Process-wide number of dirty data files that triggers a checkpoint.
    pub dirty_files: usize,
    /// A copyset starts write-back after writing this many bytes.
    pub writeback_bytes: u64,
    /// Free bytes below which nothing new is allocated.
    pub space_reserve_bytes: u64,
    /// Entries by which the recovery horizon runs ahead.
    pub horizon_entries: u64,
    /// Delay before retrying a committed entry on a full disk.
    pub no_space_pause: Duration,
    /// Minimum size of a write that bypasses the log; `None` disables the bypass.
    pub bypass_bytes_min: Option<u32>,
    /// How long an inactive slot keeps its blocks after the last shadow write.
    pub spare_slot_retention: Duration,
    /// A version with at most this many needed pages is merged into the next one.
    pub fold_pages: usize,
    /// Chunk versions in one part of the listing for an install; at least 1.
    pub listed_versions: usize,
    /// Bytes per second that all installs together fetch from other replicas; 0: no limit.
    pub install_bytes_per_second: u64,
}

impl Default for StoreTuning {
    fn default() -> Self {
        Self {
            row_cache_rows: limits::ROW_CACHE_ROWS,
            open_files: limits::OPEN_DATA_FILES_MAX,
            dirty_rows: limits::DIRTY_ROWS_MAX,
            dirty_files: limits::DIRTY_FILES_MAX,
            writeback_bytes: limits::WRITEBACK_BYTES,
            space_reserve_bytes: limits::SPACE_RESERVE_BYTES,
            horizon_entries: limits::HORIZON_ENTRIES,
            no_space_pause: limits::NO_SPACE_PAUSE,
            bypass_bytes_min: sim::running().then_some(BYPASS_BYTES_MIN_SIMULATED),
            spare_slot_retention: if sim::running() {
                SPARE_SLOT_RETENTION_SIMULATED
            } else {
                limits::SPARE_SLOT_RETENTION
            },
            fold_pages: limits::FOLD_PAGES,
            // Each takes at most 32 bytes.
            listed_versions: limits::FETCH_BYTES_MAX / 32,
            install_bytes_per_second: limits::INSTALL_BYTES_PER_SECOND,
        }
    }
}

/// Event counts since the process started.
#[derive(Debug, Default)]
pub struct StoreCounters {
    /// Reads for clients.
    pub reads: AtomicU64,
    /// Microseconds that they took.
    pub read_micros: AtomicU64,
    /// Bytes that they asked for.
    pub read_bytes: AtomicU64,
    /// Writes that clients sent.
    pub writes: AtomicU64,
    /// Bytes of those writes.
    pub write_bytes: AtomicU64,
    /// Bytes fetched for Raft snapshots.
    pub copied_in_bytes: AtomicU64,
    /// Bytes sent for Raft snapshots.
    pub copied_out_bytes: AtomicU64,
    /// Pages that failed their checksum when read.
    pub corrupt_pages: AtomicU64,
    /// Damaged pages repaired from another replica.
    pub repaired_pages: AtomicU64,
    /// Pages that a replayed partial write left unverified, until a repair compares them.
    pub unverified_pages: AtomicU64,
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
    /// What is left is kept for guests. Imports, restores and flattens may not allocate.
    Low,
    /// Only operations that allocate nothing are allowed: overwrites, zeros, reads, deletes.
    Full,
}

impl SpaceState {
    /// The next state of a disk. To leave a state takes a quarter of the reserve more than its
    /// threshold, so that it does not flap.
    #[must_use]
    pub fn next(self, free_bytes: u64, reserve_bytes: u64) -> Self {
        let is_below = |state: Self, threshold: u64| {
            free_bytes < threshold.saturating_add(if self >= state { reserve_bytes / 4 } else { 0 })
        };
        if is_below(Self::Full, reserve_bytes) {
            Self::Full
        } else if is_below(Self::Low, reserve_bytes.saturating_mul(limits::BULK_RESERVE_FACTOR)) {
            Self::Low
        } else {
            Self::Available
        }
    }
}

/// The chunk store of a process.
pub struct ChunkStore {
    pub(crate) dir: DataDir,
    pub(crate) meta: Arc<dyn MetaStore>,
    pub(crate) cold_reads: ColdReads,
    pub(crate) tuning: StoreTuning,
    pub(crate) rows: Mutex<ClockCache<(CopysetId, RowKey), Arc<Row>>>,
    pub(crate) files: Mutex<ClockCache<(CopysetId, VersionKey), Arc<DataFile>>>,
    pub(crate) dirty_rows: AtomicUsize,
    pub(crate) dirty_files: AtomicUsize,
    /// Copysets that are open.
    pub(crate) copysets: AtomicUsize,
    space: Mutex<SpaceState>,
    /// Throttles fetches for our installs.
    pub(crate) throttle: Throttle,
    /// Throttles replies to other replicas' installs.
    pub(crate) serving: Throttle,
    /// The guest activity that both throttles yield to.
    pub(crate) guests: GuestActivity,
    pub(crate) unread: UnreadBytes,
    pub(crate) writeback: Arc<WritebackScheduler>,
    /// Set once the metadata store itself was found damaged.
    damage: watch::Sender<Option<Arc<str>>>,
    /// Set on the first fatal disk error.
    failure: watch::Sender<Option<Arc<str>>>,
    /// Event counts, for metrics.
    pub counters: StoreCounters,
}

impl std::fmt::Debug for ChunkStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChunkStore").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl ChunkStore {
    /// A store in a directory. Reads nothing yet; each copyset is read by [`CopysetStore::load`].
    pub fn new(dir: DataDir, meta: Arc<dyn MetaStore>, tuning: StoreTuning) -> Arc<Self> {
        let rows = Mutex::new(ClockCache::new(tuning.row_cache_rows));
        let files = Mutex::new(ClockCache::new(tuning.open_files));
        let throttle = Throttle::new(tuning.install_bytes_per_second);
        Arc::new(Self {
            dir,
            meta,
            cold_reads: ColdReads::default(),
            unread: UnreadBytes::default(),
            writeback: Arc::default(),
            tuning,
            rows,
            files,
            dirty_rows: AtomicUsize::new(0),
            dirty_files: AtomicUsize::new(0),
            copysets: AtomicUsize::new(0),
            space: Mutex::new(SpaceState::Available),
            throttle,
            serving: Throttle::new(0),
            guests: GuestActivity::default(),
            damage: watch::Sender::new(None),
            failure: watch::Sender::new(None),
            counters: StoreCounters::default(),
        })
    }

    /// The copyset's part of the store. At most one may live at a time per copyset.
    #[must_use]
    pub fn copyset(self: &Arc<Self>, copyset: CopysetId) -> Arc<CopysetStore> {
        CopysetStore::new(Arc::clone(self), copyset)
    }

    /// Deletes a removed replica: first its rows, durably, then its files. Blocks for several
    /// flushes. Safe to repeat after a crash.
    pub fn remove_copyset(&self, copyset: CopysetId) -> Result<()> {
        let prefix = copyset.0.to_be_bytes();
        let mut batch = Batch::new();
        for table in [TABLE_COPYSET, TABLE_LAYER, TABLE_VERSION, TABLE_ROW] {
            batch.delete_prefix(table, &prefix);
        }
        self.meta.write(batch, Durability::Synced)?;
        let directory = directory(copyset);
        if !self.dir.path(&directory).is_dir() {
            return Ok(());
        }
        for name in self.dir.list(&directory)? {
            self.dir.unlink(&format!("{directory}/{name}"))?;
        }
        Ok(())
    }

    /// Receives the error if the metadata store is damaged. The owner must then retire the disk.
    pub fn damage(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.damage.subscribe()
    }

    /// Receives the error if the disk fails. The owner must then stop the process.
    pub fn failure(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.failure.subscribe()
    }

    /// Reports a damaged metadata store. Only the first error is kept.
    pub(crate) fn note_damage(&self, error: &ChunkStoreError) {
        note_first(&self.damage, error);
    }

    /// Reports a failed disk. Only the first error is kept.
    pub(crate) fn note_failure(&self, error: &ChunkStoreError) {
        note_first(&self.failure, error);
    }

    /// Checks free space and decides whether new data may be allocated. Call it at least once a
    /// second; it costs one system call.
    pub fn refresh_space(&self) -> Result<SpaceState> {
        let free = self.dir.usage()?.free_bytes;
        let mut space = self.space.lock();
        *space = space.next(free, self.tuning.space_reserve_bytes);
        Ok(*space)
    }

    /// What [`ChunkStore::refresh_space`] last found.
    pub fn space_state(&self) -> SpaceState {
        *self.space.lock()
    }

    /// Clean rows in memory.
    pub fn cached_rows(&self) -> usize {
        self.rows.lock().len()
    }

    /// Clean files open.
    pub fn cached_files(&self) -> usize {
        self.files.lock().len()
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
