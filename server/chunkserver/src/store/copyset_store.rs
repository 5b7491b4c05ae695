//! [`CopysetStore`]: the chunks of one copyset. One task (the state machine) changes it while
//! connections read it.
//!
//! `state` is a short, uncontended lock that is never held across an await or disk IO. `write_lock`
//! is an async lock around each entry and every other change to the rows. While a task holds
//! `write_lock`, no block that it can see is freed. A reader takes that lock only for its last
//! attempt, so a normal read never waits.

use super::bad_pages::BadPages;
use super::error::{ChunkStoreError, ChunkStoreErrorKind, Result, blocking, drop_large};
use super::index;
use super::key::{
    ALL_LAYERS, ChunkKey, KIND_BAD_PAGES, RowKey, TABLE_COPYSET, TABLE_LAYER, TABLE_VERSION,
    VersionKey, copyset_key,
};
use super::layers::{LayerInfo, LayerRefusal};
use super::process::{ChunkStore, SpaceState, count};
use super::progress::CopyProgress;
use super::record::VersionRecord;
use super::reservations::Reservations;
use super::room::FollowerRoom;
use super::row::Row;
use super::running_reads::RunningReads;
use super::state::{CopysetState, RowStamp, Version, rows_of};
use super::throttle::Throttle;
use super::transfers::Transfers;
use ogee_common::id::{CopysetId, LayerId, Term};
use ogee_common::limits::{COPYSETS_PER_CHUNKSERVER_MAX, PAGES_PER_ROW};
use ogee_proto::data::{DropVersionHeader, LayerHeader};
use ogee_raft::api::{Applied, LogPos};
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::error::Error;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long a requested checkpoint is delayed, so that it also covers the requests that follow.
const WANTED_CHECKPOINT_DELAY: Duration = Duration::from_secs(1);
/// With more released extents than this, entries wait for a checkpoint. Each extent may add a
/// bitmap record to the checkpoint's batch, which must still fit when the disk is full.
const RELEASED_EXTENTS_MAX: usize = 1 << 17;
/// When the size of a checkpoint's batch is estimated, each removed version counts as this many
/// released extents.
const EXTENTS_PER_VERSION: usize = 8;
/// Loads of up to this many rows use the shared queue for short reads. A larger load gets its own
/// thread.
const SHORT_LOAD_ROWS_MAX: usize = 2;
/// A walk over the chunks lets other tasks run after visiting this many versions, so that it does
/// not stall the event loop.
pub(super) const WALK_VERSIONS: usize = 1024;

/// The chunks of one copyset.
#[derive(Debug)]
pub struct CopysetStore {
    pub(crate) process: Arc<ChunkStore>,
    pub(crate) id: CopysetId,
    state: Mutex<CopysetState>,
    pub(crate) write_lock: tokio::sync::Mutex<WriteLock>,
    pub(crate) reservations: Arc<Mutex<Reservations>>,
    /// Notified when a shadow write completes or is abandoned.
    pub(crate) shadow_done: tokio::sync::Notify,
    /// Held while a page is repaired from another replica.
    pub(crate) repairing: tokio::sync::Mutex<()>,
    /// Held by the running checkpoint.
    pub(crate) checkpointing: Arc<tokio::sync::Mutex<()>>,
    /// The number of tasks that are waiting for disk space.
    pub(super) stalled: AtomicUsize,
    pub(super) is_closing: AtomicBool,
    /// A checkpoint failed or was abandoned, so no later one may succeed.
    pub(crate) checkpoint_failed: AtomicBool,
    /// The first [`ReplicaFault`] that was noted.
    fault: OnceLock<ReplicaFault>,
    /// The free-space state of the whole copyset, as last reported by the MDS.
    copyset_space: Mutex<SpaceState>,
    pub(super) room: Mutex<FollowerRoom>,
    /// The operator's rate limit for copying data to this replica. It applies only during a move
    /// that is not urgent.
    pub(crate) move_throttle: Throttle,
    pub(crate) progress: Mutex<CopyProgress>,
    pub(super) transfers: Mutex<Transfers>,
    pub(super) reads: RunningReads,
}

/// The right to change a copyset's rows. Only [`CopysetStore::new`] makes one.
#[derive(Debug)]
pub(crate) struct WriteLock(());

/// Proof that the write lock is held. Every method that needs the write lock takes this as its
/// first argument.
pub(crate) type WriteGuard<'a> = tokio::sync::MutexGuard<'a, WriteLock>;

/// Why a replica must stop. The state machine, a read, a repair or a scrub can raise it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaFault {
    /// The disk failed.
    Disk,
    /// The disk works, but the replica's records are damaged. It must be rebuilt from the others.
    Damaged,
}

/// The rows that an operation has loaded, each with a stamp that shows whether it is still current.
/// The operation keeps them here because the cache might otherwise evict them before they are used,
/// again and again.
pub(crate) type LoadedRows = HashMap<RowKey, (RowStamp, Arc<Row>)>;

/// The result of looking up a row in memory.
pub(crate) enum RowLookup {
    /// The version has no such row.
    Absent,
    Row(Arc<Row>),
    /// The row must be read from the metadata store.
    Unknown,
}

impl RowLookup {
    /// The row, if the version has it. The caller must have loaded it.
    pub(crate) fn loaded(self) -> Option<Arc<Row>> {
        match self {
            Self::Row(row) => Some(row),
            Self::Absent | Self::Unknown => None,
        }
    }
}

/// Reads rows from memory for [`CopysetStore::with_loaded_rows`], and notes those to load.
pub(crate) struct RowReader<'a> {
    store: &'a CopysetStore,
    pub(crate) state: &'a CopysetState,
    loaded: &'a LoadedRows,
    missing: Vec<RowKey>,
}

impl RowReader<'_> {
    /// Returns the row, or `None` if the version does not have it. It also returns `None` for a row
    /// that is not in memory. That row is then loaded, and the caller's function is run again.
    pub(crate) fn get(&mut self, key: RowKey) -> Option<Arc<Row>> {
        let known = self.store.known_row(self.state, self.loaded, key);
        if matches!(known, RowLookup::Unknown) {
            self.missing.push(key);
        }
        known.loaded()
    }

    /// Whether a lookup should stop at `key` for now, instead of also loading the rows of older
    /// versions. This is true on the first attempt if the row is not in memory and its version is
    /// at least half full, because the row then probably holds the wanted pages.
    pub(crate) fn awaits_dense_row(&self, key: RowKey) -> bool {
        let is_dense = |VersionRecord { rows, blocks, .. }| {
            2 * u32::from(blocks) >= rows.count_ones() * PAGES_PER_ROW
        };
        self.missing.last() == Some(&key)
            && self.loaded.is_empty()
            && self.state.version(key.version).is_some_and(|version| is_dense(version.record))
    }
}

/// Purges the copyset from the process-wide counters and caches. The next replica of this copyset
/// may be a different one whose rows have the same keys.
impl Drop for CopysetStore {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        let [dirty_bytes, released_blocks] = state.counted;
        self.process.dirty_bytes.fetch_sub(dirty_bytes, Ordering::Relaxed);
        self.process.pool.released_blocks.fetch_sub(released_blocks, Ordering::Relaxed);
        // Do not free the new blocks after a failed checkpoint, because it may have become durable
        // anyway and refer to them. The next start finds out.
        if !*self.checkpoint_failed.get_mut() {
            self.process.pool.buffer().abandon(std::mem::take(&mut state.taken));
        }
        self.process.pool.allocator().free(&self.transfers.get_mut().withheld);
        let own = self.id;
        self.process.rows.lock().retain(|(copyset, _)| *copyset != own);
        let size = state.size();
        drop_large(std::mem::take(state), size);
    }
}

impl CopysetStore {
    pub(crate) fn new(
        process: Arc<ChunkStore>,
        id: CopysetId,
        reservations: Arc<Mutex<Reservations>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            process,
            id,
            state: Mutex::default(),
            write_lock: tokio::sync::Mutex::new(WriteLock(())),
            shadow_done: tokio::sync::Notify::new(),
            repairing: tokio::sync::Mutex::default(),
            checkpointing: Arc::default(),
            reservations,
            stalled: 0.into(),
            is_closing: false.into(),
            checkpoint_failed: AtomicBool::new(false),
            fault: OnceLock::new(),
            copyset_space: Mutex::new(SpaceState::Available),
            room: Mutex::default(),
            move_throttle: Throttle::new(0),
            progress: Mutex::default(),
            transfers: Mutex::default(),
            reads: RunningReads::default(),
        })
    }

    /// The copyset.
    pub const fn id(&self) -> CopysetId {
        self.id
    }

    /// The process-wide store.
    pub const fn process(&self) -> &Arc<ChunkStore> {
        &self.process
    }

    /// The free-space state for writes to this copyset: the worse of this disk's state and the
    /// state that the MDS reports for the copyset's other disks.
    pub fn space_state(&self) -> SpaceState {
        self.process.space_state().max(*self.copyset_space.lock())
    }

    /// Records the free-space state that the MDS reports for the whole copyset. Returns whether it
    /// changed.
    pub fn note_copyset_space(&self, space: SpaceState) -> bool {
        std::mem::replace(&mut *self.copyset_space.lock(), space) != space
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, CopysetState> {
        self.state.lock()
    }

    /// Why the replica must stop, if it must. The owner polls this and shuts the replica down.
    pub fn fault(&self) -> Option<ReplicaFault> {
        self.fault.get().copied()
    }

    /// Records an error if it is fatal for the replica. A failed disk or metadata store also stops
    /// the process.
    pub(crate) fn note(&self, error: &ChunkStoreError) {
        self.process.note(error);
        let cause = error as &dyn Error;
        let fault = match error.kind() {
            ChunkStoreErrorKind::Corrupt => ReplicaFault::Damaged,
            ChunkStoreErrorKind::Disk | ChunkStoreErrorKind::MetaCorrupt => ReplicaFault::Disk,
            // Data and disk are fine, so no rebuild is needed. The heartbeat reports the stop.
            ChunkStoreErrorKind::UnknownEntry => {
                tracing::error!(copyset = self.id.0, error = cause, "a replica stops");
                return;
            }
            ChunkStoreErrorKind::NoSpace
            | ChunkStoreErrorKind::Busy
            | ChunkStoreErrorKind::Fetch
            | ChunkStoreErrorKind::Stopped => return,
        };
        if self.fault.set(fault).is_ok() {
            tracing::error!(copyset = self.id.0, ?fault, error = cause, "a replica has failed");
        }
    }

    /// Stops serving reads and returns `Diverged`. The group's log has been rolled back, so this
    /// replica's write indexes may now identify different data on the other replicas.
    pub(crate) fn diverged(&self) -> ChunkStoreError {
        self.state().loaded = false;
        ChunkStoreError::Diverged
    }

    /// The last applied position and membership.
    pub fn applied(&self) -> Applied {
        self.state().applied.clone()
    }

    /// Whether the replica can serve reads. The caller still needs a read barrier. False until
    /// loaded, and after an install until the log catches up with the fetched data.
    pub fn servable(&self) -> bool {
        self.state().servable()
    }

    /// The progress of copying this replica's data from another replica, or `None` if no such copy
    /// has run.
    pub fn copy_progress(&self) -> Option<ogee_proto::mds::CopyProgress> {
        self.progress.lock().report()
    }

    /// Checks a read against the layer's fence and tombstone.
    pub fn admit_read(&self, at: &LayerHeader) -> Result<(), LayerRefusal> {
        self.state().layers.admit_read(at)
    }

    /// Whether this copyset already refuses reads at the seqs that `order` merges away. Also true
    /// if the layer is deleted.
    #[must_use]
    pub fn is_merged(&self, order: &DropVersionHeader) -> bool {
        match self.state().layers.live(order.layer) {
            Ok(known) => known.is_some_and(|info| info.merged.covers(order)),
            Err(_) => true,
        }
    }

    /// The number of layer records, tombstones included.
    pub fn layer_records(&self) -> usize {
        self.state().layers.iter().len()
    }

    /// This copyset's record of a layer.
    #[must_use]
    pub fn layer(&self, layer: LayerId) -> Option<LayerInfo> {
        self.state().layers.get(layer).cloned()
    }

    /// Every chunk version, in order of layer, chunk, seq; for tests.
    pub fn versions(&self) -> Vec<VersionKey> {
        self.state().all_versions().map(|(key, _)| key).collect()
    }

    /// Visits the chunks of these layers in order, and lets other tasks run in between.
    pub(crate) async fn walk_chunks(
        &self,
        layers: RangeInclusive<LayerId>,
        mut visit: impl FnMut(&CopysetState, ChunkKey, &[Version]),
    ) {
        let visit_all = |state: &CopysetState, at, versions: &[Version]| {
            visit(state, at, versions);
            true
        };
        self.walk_chunks_while(ChunkKey::all_of(&layers), visit_all).await;
    }

    /// Like [`Self::walk_chunks`], but stops when `visit` returns false.
    pub(crate) async fn walk_chunks_while(
        &self,
        chunks: RangeInclusive<ChunkKey>,
        mut visit: impl FnMut(&CopysetState, ChunkKey, &[Version]) -> bool,
    ) {
        let (mut from, last) = chunks.into_inner();
        let mut step = |from| {
            let state = self.state();
            let mut visited = 0;
            for (at, versions) in state.chunks(from..=last) {
                if visited >= WALK_VERSIONS {
                    return Some(at);
                }
                if !visit(&state, at, versions) {
                    break;
                }
                visited += versions.len();
            }
            None
        };
        while let Some(next) = step(from) {
            from = next;
            tokio::task::yield_now().await;
        }
        // A short walk never yields above. Give other tasks a chance here, because the caller may
        // walk many small layers in a row.
        tokio::task::consume_budget().await;
    }

    /// Loads the last checkpoint and returns its position. Call once.
    pub async fn load(self: &Arc<Self>) -> Result<Applied> {
        let store = Arc::clone(self);
        let state = blocking(move || store.read_checkpoint()).await?;
        *self.state() = state;
        Ok(self.applied())
    }

    /// Loads the rows of a replica that cannot run, only so that others can repair pages from it.
    pub async fn load_remains(self: &Arc<Self>) -> Result<()> {
        let _ = self.fault.set(ReplicaFault::Damaged);
        let store = Arc::clone(self);
        let state = blocking(move || {
            let meta = &*store.process.meta;
            let mut state = store.read_versions()?;
            let recovery = index::unless_damaged(index::read_recovery(meta, store.id))?;
            let stored = index::unless_damaged(index::read_applied(meta, store.id))?;
            // Estimate the applied position in case its record is damaged. The entry that last
            // changed a version, and all before it, were applied, unless a Raft snapshot install
            // fetched that change ahead of the log.
            let changes = state.all_versions().map(|(_, version)| version.record.last_index);
            let is_level = recovery.as_ref().is_some_and(|known| known.ahead.highest().is_none());
            let index = changes.max().filter(|_| is_level);
            let pos = index.map(|index| LogPos { term: Term(0), index });
            state.applied = stored.unwrap_or(Applied { pos, ..Applied::default() });
            state.checkpointed = state.applied.clone();
            state.recovery = recovery.unwrap_or_default();
            Ok(state)
        });
        let state = state.await?;
        *self.state() = state;
        Ok(())
    }

    fn read_checkpoint(&self) -> Result<CopysetState> {
        let meta = &*self.process.meta;
        let mut state = self.read_versions()?;
        state.applied = index::read_applied(meta, self.id)?;
        state.checkpointed = state.applied.clone();
        state.recovery = index::read_recovery(meta, self.id)?;
        let prefix = self.id.0.to_be_bytes();
        index::scan(meta, TABLE_LAYER, &prefix, |(key, record)| {
            let id = key.last_chunk().ok_or(ChunkStoreError::Record { what: "layer key" })?;
            let info = LayerInfo::decode(&key, &record)?;
            state.layers.restore(LayerId(u64::from_be_bytes(*id)), info);
            Ok(())
        })?;
        state.hide_deleted(&ALL_LAYERS, 0);
        // Ignore errors, because the list of bad pages is needed only for `ogee status` and its
        // loss must not stop the replica.
        let key = copyset_key(self.id, KIND_BAD_PAGES);
        if let Ok(Some(record)) = meta.get(TABLE_COPYSET, &key) {
            state.bad_pages = BadPages::decode(&key, &record).unwrap_or_default();
            state.bad_pages.rows().into_iter().for_each(|row| state.find(row));
        }
        let newest = state.applied.pos.max(state.recovery.ahead.highest());
        state.removals_known_after = newest.map_or(0, |pos| pos.index);
        Ok(state)
    }

    fn read_versions(&self) -> Result<CopysetState> {
        let mut state = CopysetState::default();
        index::scan(
            &*self.process.meta,
            TABLE_VERSION,
            &self.id.0.to_be_bytes(),
            |(key, record)| {
                let version = VersionKey::decode(&key)
                    .ok_or(ChunkStoreError::Record { what: "version key" })?;
                let record = VersionRecord::decode(&key, &record)?;
                state.ensure_version(version, record);
                if record.needs_repair {
                    rows_of(record.rows).for_each(|row| state.find(version.row(row)));
                }
                Ok(())
            },
        )?;
        state.loaded = true;
        Ok(state)
    }

    /// Looks up a row in memory, without IO.
    pub(crate) fn known_row(
        &self,
        state: &CopysetState,
        loaded: &LoadedRows,
        key: RowKey,
    ) -> RowLookup {
        let Some(version) = state.version(key.version) else { return RowLookup::Absent };
        if version.record.rows >> key.row & 1 == 0 {
            return RowLookup::Absent;
        }
        if let Some(row) = state.dirty_rows.get(&key) {
            return RowLookup::Row(Arc::clone(row));
        }
        if let Some((stamp, row)) = loaded.get(&key)
            && Some(*stamp) == state.stamp(key.version)
        {
            return RowLookup::Row(Arc::clone(row));
        }
        let cached = self.process.rows.lock().get(&(self.id, key));
        cached.map_or(RowLookup::Unknown, RowLookup::Row)
    }

    /// The row, if the version has it. The caller must have loaded it.
    pub(crate) fn loaded_row(&self, loaded: &LoadedRows, key: RowKey) -> Option<Arc<Row>> {
        self.known_row(&self.state(), loaded, key).loaded()
    }

    /// Runs `inspect` with the state locked. If `inspect` asked for rows that are not in memory,
    /// its result is discarded, the rows are loaded, and it runs again.
    pub(crate) async fn with_loaded_rows<T>(
        self: &Arc<Self>,
        inspect: impl Fn(&mut RowReader<'_>) -> T,
    ) -> Result<T> {
        let mut loaded = LoadedRows::new();
        loop {
            let missing = {
                let state = &self.state();
                let mut rows = RowReader { store: self, state, loaded: &loaded, missing: vec![] };
                let answer = inspect(&mut rows);
                if rows.missing.is_empty() {
                    return Ok(answer);
                }
                rows.missing
            };
            self.load_rows(missing, &mut loaded).await?;
        }
    }

    /// Reads rows into the cache and into `loaded`. Skips rows that may have changed meanwhile,
    /// because the stored copy may be stale.
    pub(crate) async fn load_rows(
        self: &Arc<Self>,
        wanted: Vec<RowKey>,
        loaded: &mut LoadedRows,
    ) -> Result<()> {
        let stamps: Vec<(RowKey, RowStamp)> = {
            let state = self.state();
            wanted.into_iter().filter_map(|key| Some((key, state.stamp(key.version)?))).collect()
        };
        // Use a weak reference, because the process owns the read queue and a queued read may
        // outlive the runtime.
        let store = Arc::downgrade(self);
        let is_short = stamps.len() <= SHORT_LOAD_ROWS_MAX;
        let load = move || {
            let store = store.upgrade().ok_or(ChunkStoreError::Stopped)?;
            let running = &store.process.pool.dir.data_counters().running_reads;
            let _running = is_short.then(|| running.begin());
            let read = |(key, stamp)| Ok((key, stamp, store.read_row(key)?));
            stamps.into_iter().map(read).collect::<Result<Vec<_>>>()
        };
        let rows =
            if is_short { self.process.row_reads.run(load).await } else { blocking(load).await };
        let rows = rows.inspect_err(|e| self.note(e))?;
        let mut state = self.state();
        for (key, stamp, row) in rows {
            if state.stamp(key.version) != Some(stamp) || state.dirty_rows.contains_key(&key) {
                continue;
            }
            let row = Arc::new(row.unwrap_or_else(|| self.lose_row(&mut state, key)));
            self.process.rows.lock().insert((self.id, key), Arc::clone(&row), row.memory_bytes());
            loaded.insert(key, (stamp, row));
        }
        Ok(())
    }

    /// Queues an unreadable row for repair, and returns a placeholder whose pages count as damaged.
    /// The stored record is kept until the row is next changed.
    fn lose_row(&self, state: &mut CopysetState, key: RowKey) -> Row {
        tracing::error!(copyset = self.id.0, ?key, "a row of the metadata cannot be read");
        state.has_lost_rows = true;
        state.find(key);
        Row::lost(state.version(key.version).expect("it has a stamp").row_index(key.row))
    }

    /// `None` if the row is missing, or if it or its patch cannot be read.
    pub(crate) fn read_row(&self, key: RowKey) -> Result<Option<Row>> {
        count(&self.process.counters.row_loads);
        Ok(index::unless_unreadable(index::read_row(&*self.process.meta, self.id, key))?.flatten())
    }

    /// Removes a version whose rows are all loaded. The next checkpoint frees its blocks.
    pub(crate) fn delete_version(
        &self,
        guard: &WriteGuard<'_>,
        state: &mut CopysetState,
        key: VersionKey,
        loaded: &LoadedRows,
    ) {
        for (_, row) in self.detach_version(guard, state, key, loaded) {
            row.extents().into_iter().for_each(|extent| state.release(extent));
        }
        self.recount(state);
    }

    /// Removes a version whose rows are all loaded, and returns them. The caller must release each
    /// of their blocks, or give it to another row.
    pub(crate) fn detach_version(
        &self,
        _guard: &WriteGuard<'_>,
        state: &mut CopysetState,
        key: VersionKey,
        loaded: &LoadedRows,
    ) -> Vec<(u8, Arc<Row>)> {
        let get = |row| self.known_row(state, loaded, key.row(row)).loaded().expect("it is loaded");
        let mask = state.version(key).map_or(0, |v| v.record.rows);
        let rows = rows_of(mask).map(|row| (row, get(row))).collect();
        self.uncache(key, mask);
        state.remove_version(key);
        self.recount(state);
        rows
    }

    /// Removes a version's rows from the row cache. Bit r of `rows` selects row r.
    pub(super) fn uncache(&self, key: VersionKey, rows: u16) {
        let mut cache = self.process.rows.lock();
        rows_of(rows).for_each(|row| cache.remove(&(self.id, key.row(row))));
    }

    /// Updates the process-wide counts of dirty bytes and released blocks.
    pub(crate) fn recount(&self, state: &mut CopysetState) {
        let now = [state.dirty_bytes, state.released_blocks()];
        let before = std::mem::replace(&mut state.counted, now);
        let counters = [&self.process.dirty_bytes, &self.process.pool.released_blocks];
        for (i, counter) in counters.into_iter().enumerate() {
            counter.fetch_add(now[i].wrapping_sub(before[i]), Ordering::Relaxed);
        }
    }

    /// Whether entries must wait for a checkpoint. That is so if the process has too many dirty
    /// rows and this copyset holds more than its share, or if the next checkpoint already has too
    /// much to free. When the process is over its limit, at least the dirtiest copyset qualifies.
    pub fn checkpoint_due(&self) -> bool {
        self.is_dirtier_than(self.process.tuning.dirty_row_bytes)
            || self.frees_more_than(RELEASED_EXTENTS_MAX)
    }

    fn frees_more_than(&self, extents: usize) -> bool {
        let state = self.state();
        state.released.len() + EXTENTS_PER_VERSION * state.removed.len() > extents
    }

    fn is_dirtier_than(&self, limit: u64) -> bool {
        if self.process.dirty_bytes.load(Ordering::Relaxed) <= limit {
            return false;
        }
        let copysets = self.process.copysets.lock().len() as u64;
        self.state().dirty_bytes > limit / copysets.max(COPYSETS_PER_CHUNKSERVER_MAX.into())
    }

    /// Whether a background checkpoint is due, because deleted or moved data is waiting to be
    /// freed, or because entries would soon have to wait for one.
    pub fn wants_checkpoint(&self) -> bool {
        let since = self.state().checkpoint_wanted_since;
        since.is_some_and(|since| since.elapsed() >= WANTED_CHECKPOINT_DELAY)
            || self.is_dirtier_than(self.process.tuning.dirty_row_bytes / 4 * 3)
            || self.frees_more_than(RELEASED_EXTENTS_MAX / 2)
    }
}
