//! [`CopysetStore`]: the chunks of one copyset. One task (the state machine) changes it while
//! connections read it.
//!
//! `state` is a short, uncontended lock that is never held across an await or disk IO. `write_lock`
//! is an async lock around every change to data files and the rows that describe them. A reader
//! takes the write lock only to tell whether a checksum mismatch was a race or real damage. So a
//! normal read never waits for a write, and a race is never reported as damage.

use super::error::{ChunkStoreError, ChunkStoreErrorKind, Result, blocking};
use super::key::{
    KIND_APPLIED, KIND_RECOVERY, RowKey, TABLE_COPYSET, TABLE_LAYER, TABLE_ROW, TABLE_VERSION,
    VersionKey, copyset_key, directory,
};
use super::layers::{LayerInfo, LayerRefusal};
use super::process::{ChunkStore, SpaceState, count};
use super::record::{RecoveryRecord, VersionRecord, decode_applied};
use super::row::Row;
use super::state::{CopysetState, RowStamp, rows_of};
use super::throttle::Throttle;
use ogee_common::id::{CopysetId, LayerId};
use ogee_common::limits::{CHUNK_BYTES, COPYSETS_PER_CHUNKSERVER_MAX};
use ogee_disk::meta::KeyValue;
use ogee_disk::{Batch, Durability, Table};
use ogee_proto::data::{DropVersionHeader, LayerHeader};
use ogee_raft::api::Applied;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeSet, HashMap};
use std::error::Error;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Metadata store rows per scan or batch while loading.
const SCAN_ROWS: usize = 4096;

/// The chunks of one copyset.
#[derive(Debug)]
pub struct CopysetStore {
    pub(crate) process: Arc<ChunkStore>,
    pub(crate) id: CopysetId,
    state: Mutex<CopysetState>,
    pub(crate) write_lock: tokio::sync::Mutex<WriteLock>,
    /// Notified when a shadow write completes or is abandoned.
    pub(crate) shadow_done: tokio::sync::Notify,
    /// Held while a page is repaired from another replica.
    pub(crate) repairing: tokio::sync::Mutex<()>,
    /// Held by the running checkpoint.
    pub(crate) checkpointing: Arc<tokio::sync::Mutex<()>>,
    /// Held from reading the recovery record until the updated record is durable.
    pub(crate) recovering: tokio::sync::Mutex<()>,
    /// A checkpoint failed or was abandoned, so no later one may succeed.
    pub(crate) checkpoint_failed: AtomicBool,
    /// The first [`ReplicaFault`] that was noted.
    fault: OnceLock<ReplicaFault>,
    /// What the MDS last said of the fullest disk with a replica.
    fullest_replica: Mutex<SpaceState>,
    /// The operator's limit, while this replica is the target of a move that is not urgent.
    pub(crate) move_throttle: Throttle,
    /// Bytes fetched from other replicas since this one was opened.
    pub(crate) copied_bytes: AtomicU64,
}

/// The right to change a copyset's data files and rows. Only [`CopysetStore::new`] makes one.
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

/// Rows pinned by an operation, with their stamps, so that cache eviction cannot starve it.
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
    /// The row; `None` if the version lacks it, or if it must be loaded for another attempt.
    pub(crate) fn get(&mut self, key: RowKey) -> Option<Arc<Row>> {
        let known = self.store.known_row(self.state, self.loaded, key);
        if matches!(known, RowLookup::Unknown) {
            self.missing.push(key);
        }
        known.loaded()
    }
}

/// Purges the copyset from the process-wide counters and caches. The next replica of this copyset
/// may be a different one whose rows and files have the same names.
impl Drop for CopysetStore {
    fn drop(&mut self) {
        let (rows, files) = self.state.get_mut().counted;
        self.process.dirty_rows.fetch_sub(rows, Ordering::Relaxed);
        self.process.dirty_files.fetch_sub(files, Ordering::Relaxed);
        self.process.copysets.fetch_sub(1, Ordering::Relaxed);
        let own = self.id;
        self.process.rows.lock().retain(|(copyset, _)| *copyset != own);
        self.process.files.lock().retain(|(copyset, _)| *copyset != own);
    }
}

impl CopysetStore {
    pub(crate) fn new(process: Arc<ChunkStore>, id: CopysetId) -> Arc<Self> {
        process.copysets.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self {
            process,
            id,
            state: Mutex::default(),
            write_lock: tokio::sync::Mutex::new(WriteLock(())),
            shadow_done: tokio::sync::Notify::new(),
            repairing: tokio::sync::Mutex::default(),
            checkpointing: Arc::default(),
            recovering: tokio::sync::Mutex::default(),
            checkpoint_failed: AtomicBool::new(false),
            fault: OnceLock::new(),
            fullest_replica: Mutex::new(SpaceState::Available),
            move_throttle: Throttle::new(0),
            copied_bytes: AtomicU64::new(0),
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

    /// Whether new data may be proposed. A committed entry needs room on every replica's disk.
    pub fn space_state(&self) -> SpaceState {
        self.process.space_state().max(*self.fullest_replica.lock())
    }

    /// Records the state of the fullest disk with a replica. Returns whether it changed.
    pub fn note_fullest_replica(&self, space: SpaceState) -> bool {
        std::mem::replace(&mut *self.fullest_replica.lock(), space) != space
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
        let cause = error as &dyn Error;
        let fault = match error.kind() {
            ChunkStoreErrorKind::Corrupt => ReplicaFault::Damaged,
            ChunkStoreErrorKind::Disk => {
                self.process.note_failure(error);
                ReplicaFault::Disk
            }
            ChunkStoreErrorKind::MetaCorrupt => {
                self.process.note_damage(error);
                ReplicaFault::Disk
            }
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

    /// The last applied position and membership.
    pub fn applied(&self) -> Applied {
        self.state().applied.clone()
    }

    /// Whether the replica can serve reads. The caller still needs a read barrier. False until
    /// loaded, and after an interrupted install until the log catches up with the fetched data.
    pub fn servable(&self) -> bool {
        self.state().servable()
    }

    /// Checks a read against the layer's fence and tombstone.
    pub fn admit_read(&self, at: &LayerHeader) -> Result<(), LayerRefusal> {
        self.state().layers.admit_read(at)
    }

    /// Whether reads at the seqs that `order` merges away are refused. True for a deleted layer.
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

    /// Every chunk version, in order of layer, chunk, seq; for reports and tests.
    pub fn versions(&self) -> Vec<VersionKey> {
        self.state().all_versions().map(|(key, _)| key).collect()
    }

    /// Loads the last checkpoint, removes files unknown to it, and returns its position. Call once.
    pub async fn load(self: &Arc<Self>) -> Result<Applied> {
        let store = Arc::clone(self);
        let (mut state, lost) = blocking(move || {
            let mut state = store.read_checkpoint()?;
            let files = store.list_files()?;
            let lost = store.find_lost_files(&mut state, &files)?;
            state.orphans = store.sweep(&state, &files)?;
            Ok((state, lost))
        })
        .await?;
        // Store the marks before a write or a repair can make one of the files again.
        for records in lost.chunks(SCAN_ROWS) {
            let mut batch = Batch::new();
            self.put_records(&mut batch, std::iter::empty(), records);
            self.write_batch(batch).await?;
        }
        let applied = state.applied.clone();
        let mut now = self.state();
        state.log_end = now.log_end;
        *now = state;
        Ok(applied)
    }

    fn read_checkpoint(&self) -> Result<CopysetState> {
        let meta = &self.process.meta;
        let mut state = CopysetState::default();
        let key = copyset_key(self.id, KIND_APPLIED);
        if let Some(record) = meta.get(TABLE_COPYSET, &key)? {
            state.applied = decode_applied(&key, &record)?;
        }
        state.checkpointed = state.applied.clone();
        let key = copyset_key(self.id, KIND_RECOVERY);
        if let Some(record) = meta.get(TABLE_COPYSET, &key)? {
            state.recovery = RecoveryRecord::decode(&key, &record)?;
        }
        state.lenient_until = state.recovery.horizon.max(state.recovery.install_high);
        self.scan(TABLE_LAYER, |(key, record)| {
            let id = key.last_chunk().ok_or(ChunkStoreError::Record { what: "layer key" })?;
            let info = LayerInfo::decode(&key, &record)?;
            state.layers.restore(LayerId(u64::from_be_bytes(*id)), info);
            Ok(())
        })?;
        self.scan(TABLE_VERSION, |(key, record)| {
            let version =
                VersionKey::decode(&key).ok_or(ChunkStoreError::Record { what: "version key" })?;
            let record = VersionRecord::decode(&key, &record)?;
            state.ensure_version(version, record);
            if record.needs_repair {
                rows_of(record.rows).for_each(|row| state.find(version.row(row)));
            }
            Ok(())
        })?;
        state.loaded = true;
        Ok(state)
    }

    fn scan(&self, table: Table, mut row: impl FnMut(KeyValue) -> Result<()>) -> Result<()> {
        let start = self.id.0.to_be_bytes().to_vec();
        let end = ogee_disk::meta::prefix_end(&start);
        let mut from = Bound::Included(start);
        loop {
            let start = from.as_ref().map(Vec::as_slice);
            let rows = self.process.meta.scan(table, start, end.as_deref(), SCAN_ROWS)?;
            let Some((last, _)) = rows.last() else { return Ok(()) };
            from = Bound::Excluded(last.clone());
            rows.into_iter().try_for_each(&mut row)?;
        }
    }

    /// The versions that have a data file. A folder that cannot be read is an error of the disk,
    /// and never counts as empty.
    fn list_files(&self) -> Result<BTreeSet<VersionKey>> {
        let directory = directory(self.id);
        self.process.dir.create_dir(&directory)?;
        let parse = |name: String| {
            let key = VersionKey::parse_name(&name);
            if key.is_none() {
                tracing::warn!(copyset = self.id.0, name, "foreign file in a copyset's directory");
            }
            key
        };
        Ok(self.process.dir.list(&directory)?.into_iter().filter_map(parse).collect())
    }

    /// Whether data files were found missing, and are not all repaired yet.
    pub fn lacks_files(&self) -> bool {
        self.state().lacks_files()
    }

    /// Queues the rows of lost data files, and returns the records whose mark is not stored yet.
    /// The replica opens however many they are, because it may have the last copy of the others.
    fn find_lost_files(
        &self,
        state: &mut CopysetState,
        files: &BTreeSet<VersionKey>,
    ) -> Result<Vec<(VersionKey, VersionRecord)>> {
        let records = state.all_versions().map(|(key, version)| (key, version.record));
        let suspects: Vec<_> =
            records.filter(|(key, record)| record.file_lost || !files.contains(key)).collect();
        let mut marked = vec![];
        for (key, record) in suspects {
            for row in rows_of(record.rows).map(|row| key.row(row)) {
                if self.read_row(row)?.is_some_and(|row| !row.data().is_empty()) {
                    state.note_lost(row);
                }
            }
            if state.is_file_lost(key) && !record.file_lost {
                marked.push((key, VersionRecord { file_lost: true, ..record }));
            }
        }
        if state.lacks_files() {
            let copyset = self.id.0;
            tracing::warn!(copyset, "data files are missing; they are fetched from other replicas");
        }
        Ok(marked)
    }

    /// Marks the file of a version as lost if it had to be created although the version has data.
    pub(crate) fn note_file_created(&self, _guard: &WriteGuard<'_>, key: VersionKey) {
        let rows = self.state().version(key).map_or(0, |version| version.record.rows);
        for row in rows_of(rows).map(|row| key.row(row)) {
            if !self.pages_with_data(row).is_empty() {
                let mut state = self.state();
                state.note_lost(row);
                state.note_record_changed(key);
            }
        }
    }

    /// Removes files of versions that are not in the checkpoint. Either the process died before
    /// unlinking them, or they are newer and replay recreates them. Keeps and returns files with
    /// shadow data, because the log may refer to them.
    fn sweep(&self, state: &CopysetState, files: &BTreeSet<VersionKey>) -> Result<Vec<VersionKey>> {
        let mut orphans = vec![];
        let dir = &self.process.dir;
        for key in files.iter().filter(|key| state.version(**key).is_none()) {
            let path = key.file_name(self.id);
            if dir.open_data(&path)?.size()? > u64::from(CHUNK_BYTES) {
                orphans.push(*key);
            } else {
                dir.unlink(&path)?;
            }
        }
        Ok(orphans)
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

    /// Runs `inspect` on the locked state. If it asked for rows that are not in memory, drops its
    /// answer, loads them and tries again.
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
        let store = Arc::clone(self);
        let read = move |(key, stamp)| Ok((key, stamp, store.read_row(key)?));
        let rows = blocking(move || stamps.into_iter().map(read).collect::<Result<Vec<_>>>());
        let rows = rows.await.inspect_err(|e| self.note(e))?;
        let state = self.state();
        for (key, stamp, row) in rows {
            if state.stamp(key.version) != Some(stamp) || state.dirty_rows.contains_key(&key) {
                continue;
            }
            let missing = || ChunkStoreError::Record { what: "metadata row" };
            let row = Arc::new(row.ok_or_else(missing).inspect_err(|e| self.note(e))?);
            self.process.rows.lock().insert((self.id, key), Arc::clone(&row));
            loaded.insert(key, (stamp, row));
        }
        Ok(())
    }

    pub(crate) fn read_row(&self, key: RowKey) -> Result<Option<Row>> {
        count(&self.process.counters.row_loads);
        let bytes = key.encode(self.id);
        let record = self.process.meta.get(TABLE_ROW, &bytes)?;
        record.map(|record| Row::decode(&bytes, &record)).transpose()
    }

    /// Removes a version from memory. The next checkpoint deletes its rows and file.
    pub(crate) fn forget_version(
        &self,
        _guard: &WriteGuard<'_>,
        state: &mut CopysetState,
        key: VersionKey,
    ) {
        let rows = state.version(key).map_or(0, |v| v.record.rows);
        state.remove_version(key);
        self.evict_rows(rows_of(rows).map(|row| key.row(row)));
        self.process.files.lock().remove(&(self.id, key));
    }

    /// Removes rows from the cache of clean rows.
    pub(crate) fn evict_rows(&self, keys: impl Iterator<Item = RowKey>) {
        let mut cache = self.process.rows.lock();
        keys.for_each(|key| cache.remove(&(self.id, key)));
    }

    /// Updates the process-wide counts of dirty rows and files.
    pub(crate) fn recount(&self, state: &mut CopysetState) {
        let now = (state.dirty_rows.len(), state.dirty_files.len());
        let before = std::mem::replace(&mut state.counted, now);
        for (counter, now, before) in [
            (&self.process.dirty_rows, now.0, before.0),
            (&self.process.dirty_files, now.1, before.1),
        ] {
            if now >= before {
                counter.fetch_add(now - before, Ordering::Relaxed);
            } else {
                counter.fetch_sub(before - now, Ordering::Relaxed);
            }
        }
    }

    /// Whether the process has too much dirty state and this copyset holds more than its share.
    /// When the process is over the limit, at least the dirtiest copyset qualifies.
    pub fn checkpoint_due(&self) -> bool {
        let (rows, files) = self.state().counted;
        let tuning = &self.process.tuning;
        let copysets = self.process.copysets.load(Ordering::Relaxed);
        let share = copysets.max(COPYSETS_PER_CHUNKSERVER_MAX as usize);
        let over = |all: usize, own: usize, max: usize| all > max && own > max / share;
        over(self.process.dirty_rows.load(Ordering::Relaxed), rows, tuning.dirty_rows)
            || over(self.process.dirty_files.load(Ordering::Relaxed), files, tuning.dirty_files)
    }

    /// Whether the disk is low on space and a checkpoint would delete files.
    pub fn should_unlink(&self) -> bool {
        self.process.space_state() >= SpaceState::Low && !self.state().removed.is_empty()
    }

    /// Changes the recovery record, durably.
    pub(crate) async fn change_recovery(
        self: &Arc<Self>,
        change: impl FnOnce(RecoveryRecord) -> RecoveryRecord,
    ) -> Result<()> {
        let _alone = self.recovering.lock().await;
        let recovery = change(self.state().recovery);
        let mut batch = Batch::new();
        let key = copyset_key(self.id, KIND_RECOVERY);
        batch.put(TABLE_COPYSET, &key, &recovery.encode(&key));
        self.write_batch(batch).await?;
        self.state().recovery = recovery;
        Ok(())
    }

    /// Writes a batch durably on the blocking pool, waiting for space if need be.
    pub(crate) async fn write_batch(self: &Arc<Self>, batch: Batch) -> Result<()> {
        self.retry_when_full(|| {
            let store = Arc::clone(self);
            let batch = batch.clone();
            blocking(move || Ok(store.process.meta.write(batch, Durability::Synced)?))
        })
        .await
    }
}
