//! [`CopysetState`]: a copyset's in-memory state. Only the apply task changes it, apart from
//! page repairs under the write lock. Many tasks read it.
//!
//! Invariants:
//! - The versions of a chunk are unique and sorted by seq.
//! - A row that differs from the stored one is in `dirty_rows`, and its version in
//!   `dirty_versions`.
//! - `dirty_files` keeps each file written since the last checkpoint open, so that no write-back
//!   error is missed.
//! - A checkpoint drains `dirty_versions`, `removed` and the changed layers when it starts.
//! - A row that is clean at two moments with the same [`RowStamp`] did not change in between.

use super::key::{ChunkKey, RowKey, VersionKey};
use super::layers::LayerTable;
use super::lookup::ChunkView;
use super::record::{RecoveryRecord, VersionRecord};
use super::row::Row;
use super::wal_bypass::ShadowReservation;
use ogee_common::clock::Instant;
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::{REPAIR_BATCH_ROWS, REPAIR_QUEUE_ROWS_MAX};
use ogee_disk::DataFile;
use ogee_raft::api::Applied;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Bound, RangeInclusive};
use std::sync::{Arc, Weak};

/// A chunk version in memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Version {
    pub(crate) seq: VolumeSeq,
    pub(crate) record: VersionRecord,
    /// Logical creation time. Distinguishes this version from a later one with the same key.
    pub(crate) created_at: u64,
    /// Logical time of the last change to which pages hold data or zeros. Overwrites leave it.
    pub(crate) reshaped: u64,
}

/// Detects whether a clean row may have changed since it was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RowStamp {
    created_at: u64,
    cleaned: u64,
}

/// A data file with writes that are not flushed.
#[derive(Debug)]
pub(crate) struct DirtyFile {
    pub(crate) file: Arc<DataFile>,
    /// Its name is not durable yet.
    pub(crate) created: bool,
    /// Bytes written since write-back was last started.
    pub(crate) unsubmitted: u64,
    /// Logical time of the last access for writing, unique across all files.
    pub(crate) written: u64,
}

/// For some rows, their [`Row::digest`] after each entry that changed them, by the entry's index.
pub(crate) type DigestHistory = BTreeMap<RowKey, BTreeMap<u64, Option<u32>>>;

#[derive(Debug, Default)]
pub(crate) struct CopysetState {
    pub(crate) loaded: bool,
    /// A Raft snapshot is being installed: nothing is repaired meanwhile.
    pub(crate) installing: bool,
    /// Rows with bad pages that await repair. Only `lost_files` exceed [`REPAIR_QUEUE_ROWS_MAX`].
    repair_queue: BTreeSet<RowKey>,
    /// Versions whose file was found missing, and that still have rows in `repair_queue`.
    lost_files: BTreeSet<VersionKey>,
    /// Round-robin cursor into `repair_queue`, so that unrepairable rows do not starve the others.
    repair_cursor: Option<RowKey>,
    pub(crate) applied: Applied,
    /// The position in the metadata store.
    pub(crate) checkpointed: Applied,
    pub(crate) recovery: RecoveryRecord,
    /// Entries up to this index may have been applied by an earlier process.
    pub(crate) lenient_until: u64,
    /// The leader proposes no writes to this row until then, so that a repair finds the replicas in
    /// step.
    pub(crate) quiesced: Option<(RowKey, Instant)>,
    /// One for each running comparison of replicas.
    pub(crate) histories: Vec<Weak<Mutex<DigestHistory>>>,
    pub(crate) layers: LayerTable,
    chunks: BTreeMap<ChunkKey, SmallVec<[Version; 1]>>,
    pub(crate) dirty_rows: HashMap<RowKey, Arc<Row>>,
    pub(crate) dirty_versions: BTreeSet<VersionKey>,
    pub(crate) dirty_files: HashMap<VersionKey, DirtyFile>,
    /// Versions to delete at the next checkpoint, with the rows they had.
    pub(crate) removed: BTreeMap<VersionKey, u16>,
    /// Bytes written since write-back was last started.
    pub(crate) unsubmitted: u64,
    /// Pending and completed shadow writes, by index and term, until the applied index passes them.
    pub(crate) reservations: BTreeMap<(u64, u64), ShadowReservation>,
    /// The latest shadow write uses direct IO.
    pub(crate) shadow_is_direct: bool,
    /// Where the log ended when the replica was opened; `None` before.
    pub(crate) log_end: Option<u64>,
    /// When the first page was flipped since the last checkpoint started.
    pub(crate) flipped_since: Option<Instant>,
    /// Versions whose inactive slots may hold blocks, with the time of the last shadow write.
    pub(crate) spare_slots: BTreeMap<VersionKey, Instant>,
    /// The scan for spare slots left by earlier processes has run.
    pub(crate) spare_slots_found: bool,
    /// Chunks in which a version may hold pages that nobody can read ([`super::compaction`]).
    pub(crate) unswept: BTreeSet<ChunkKey>,
    /// Files that the last checkpoint does not know but the log may refer to.
    pub(crate) orphans: Vec<VersionKey>,
    clock: u64,
    /// Raised whenever dirty rows become clean or clean rows are replaced.
    pub(crate) cleaned: u64,
    /// This copyset's share of the process-wide dirty counts: (rows, files).
    pub(crate) counted: (usize, usize),
}

impl CopysetState {
    pub(crate) fn versions(&self, at: ChunkKey) -> &[Version] {
        self.chunks.get(&at).map_or(&[], |v| v.as_slice())
    }

    pub(crate) fn version(&self, key: VersionKey) -> Option<&Version> {
        let versions = self.versions(key.at);
        versions.binary_search_by_key(&key.seq, |v| v.seq).ok().map(|i| &versions[i])
    }

    fn version_mut(&mut self, key: VersionKey) -> Option<&mut Version> {
        let versions = self.chunks.get_mut(&key.at)?;
        let i = versions.binary_search_by_key(&key.seq, |v| v.seq).ok()?;
        Some(&mut versions[i])
    }

    /// The stamp of a version's rows; `None` when there is no such version.
    pub(crate) fn stamp(&self, key: VersionKey) -> Option<RowStamp> {
        Some(RowStamp { created_at: self.version(key)?.created_at, cleaned: self.cleaned })
    }

    pub(crate) fn ensure_version(&mut self, key: VersionKey, record: VersionRecord) {
        self.clock += 1;
        let created_at = self.clock;
        let versions = self.chunks.entry(key.at).or_default();
        if let Err(i) = versions.binary_search_by_key(&key.seq, |v| v.seq) {
            versions.insert(i, Version { seq: key.seq, record, created_at, reshaped: created_at });
        }
        if versions.len() > 1 {
            self.unswept.insert(key.at);
        }
    }

    /// Queues a layer's chunks for a sweep after some of its seqs became unreadable.
    pub(crate) fn sweep_layer(&mut self, layer: LayerId) {
        let mut chunks = self.chunks_of(layer);
        chunks.retain(|at| self.versions(*at).len() > 1);
        self.unswept.extend(chunks);
    }

    /// Forgets a version; the next checkpoint deletes it.
    pub(crate) fn remove_version(&mut self, key: VersionKey) {
        let Some(versions) = self.chunks.get_mut(&key.at) else { return };
        let Ok(i) = versions.binary_search_by_key(&key.seq, |v| v.seq) else { return };
        let version = versions.remove(i);
        if versions.is_empty() {
            self.chunks.remove(&key.at);
            // Only a leader sweeps, so a follower would keep this for ever.
            self.unswept.remove(&key.at);
        }
        for row in rows_of(version.record.rows) {
            self.dirty_rows.remove(&key.row(row));
        }
        self.dirty_versions.remove(&key);
        self.dirty_files.remove(&key);
        *self.removed.entry(key).or_default() |= version.record.rows;
    }

    /// Replaces the record of a fetched version without marking it dirty.
    pub(crate) fn set_record(&mut self, key: VersionKey, record: VersionRecord) {
        self.ensure_version(key, record);
        if let Some(version) = self.version_mut(key) {
            version.record = record;
        }
        self.note_reshaped(key);
    }

    /// Advances [`Version::reshaped`].
    pub(crate) fn note_reshaped(&mut self, key: VersionKey) {
        self.clock += 1;
        let now = self.clock;
        if let Some(version) = self.version_mut(key) {
            version.reshaped = now;
        }
    }

    /// The file of a version that is about to be written, if it is dirty already.
    pub(crate) fn dirty_file_to_write(&mut self, key: VersionKey) -> Option<Arc<DataFile>> {
        self.clock += 1;
        let dirty = self.dirty_files.get_mut(&key)?;
        dirty.written = self.clock;
        Some(Arc::clone(&dirty.file))
    }

    /// Notes a file that is about to be written and was not dirty.
    pub(crate) fn add_dirty_file(&mut self, key: VersionKey, file: Arc<DataFile>, created: bool) {
        self.clock += 1;
        self.dirty_files
            .insert(key, DirtyFile { file, created, unsubmitted: 0, written: self.clock });
    }

    /// Returns the dirty row for the entry at `index` to change, starting from `clean` if needed.
    pub(crate) fn row_mut(
        &mut self,
        key: RowKey,
        index: u64,
        clean: impl FnOnce() -> Arc<Row>,
    ) -> &mut Row {
        self.dirty_versions.insert(key.version);
        if let Some(version) = self.version_mut(key.version) {
            version.record.rows |= 1 << key.row;
            version.record.last_index = version.record.last_index.max(index);
        }
        let row = Arc::make_mut(self.dirty_rows.entry(key).or_insert_with(clean));
        row.changed_by(index);
        row
    }

    /// Chunks of a layer, in order.
    pub(crate) fn chunks_of(&self, layer: LayerId) -> Vec<ChunkKey> {
        self.chunks_in(&(layer..=layer))
    }

    /// Chunks of a span of layers, in order.
    pub(crate) fn chunks_in(&self, ids: &RangeInclusive<LayerId>) -> Vec<ChunkKey> {
        let from = ChunkKey { layer: *ids.start(), chunk: ChunkIndex(0) };
        let chunks = self.chunks.range(from..).map(|(at, _)| *at);
        chunks.take_while(|at| at.layer <= *ids.end()).collect()
    }

    /// Every version, in order of layer, chunk, seq.
    pub(crate) fn all_versions(&self) -> impl Iterator<Item = (VersionKey, &Version)> {
        self.chunks.iter().flat_map(|(at, versions)| {
            versions.iter().map(|v| (VersionKey { at: *at, seq: v.seq }, v))
        })
    }

    /// The first `limit` rows after `after`, in order of layer, chunk, seq, row.
    pub(crate) fn rows_after(&self, after: Option<RowKey>, limit: usize) -> Vec<RowKey> {
        let from = after
            .map_or(ChunkKey { layer: LayerId(0), chunk: ChunkIndex(0) }, |key| key.version.at);
        let versions = self.chunks.range(from..).flat_map(|(at, all)| all.iter().map(|v| (*at, v)));
        let rows = versions.flat_map(|(at, v)| {
            let version = VersionKey { at, seq: v.seq };
            rows_of(v.record.rows).map(move |row| version.row(row))
        });
        rows.filter(|key| after.is_none_or(|after| *key > after)).take(limit).collect()
    }

    /// Versions to look through for a view, in order.
    pub(crate) fn sources(&self, view: &ChunkView) -> SmallVec<[VersionKey; 8]> {
        if let ChunkView::Version(key) = view {
            return SmallVec::from_slice(&[*key]);
        }
        let (chunk, levels) = view.levels();
        let mut out = SmallVec::new();
        for (layer, seq) in levels {
            let at = ChunkKey { layer, chunk };
            let versions = self.versions(at);
            let visible = versions.partition_point(|v| v.seq <= seq);
            out.extend(versions[..visible].iter().rev().map(|v| VersionKey { at, seq: v.seq }));
        }
        out
    }

    /// Queues a row with a damaged page for repair.
    pub(crate) fn find(&mut self, key: RowKey) {
        if self.repair_queue.len() < REPAIR_QUEUE_ROWS_MAX {
            self.repair_queue.insert(key);
        }
    }

    /// Queues a row whose data file is missing.
    pub(crate) fn note_lost(&mut self, key: RowKey) {
        self.repair_queue.insert(key);
        self.lost_files.insert(key.version);
    }

    pub(crate) fn is_file_lost(&self, key: VersionKey) -> bool {
        self.lost_files.contains(&key)
    }

    /// Has the next checkpoint store a version's record. An install needs a clean state, and
    /// itself stores the records of the files that it writes.
    pub(crate) fn note_record_changed(&mut self, key: VersionKey) {
        if !self.installing {
            self.dirty_versions.insert(key);
        }
    }

    pub(crate) fn lacks_files(&self) -> bool {
        !self.lost_files.is_empty()
    }

    /// Takes a row off the repair queue.
    pub(crate) fn note_repaired(&mut self, key: RowKey) {
        self.repair_queue.remove(&key);
        if !self.awaits_repair(key.version) && self.lost_files.remove(&key.version) {
            self.note_record_changed(key.version);
        }
    }

    fn awaits_repair(&self, key: VersionKey) -> bool {
        self.repair_queue.range(key.row(0)..=key.row(u8::MAX)).next().is_some()
    }

    /// The number of rows that await repair.
    pub(crate) fn repair_queue_len(&self) -> usize {
        self.repair_queue.len()
    }

    /// A version's record, with up-to-date flags.
    pub(crate) fn record_to_store(&self, key: VersionKey) -> Option<VersionRecord> {
        let needs_repair = self.awaits_repair(key);
        Some(VersionRecord {
            needs_repair,
            file_lost: self.is_file_lost(key),
            ..self.version(key)?.record
        })
    }

    /// Tells running comparisons that the entry at `index` has changed a row.
    pub(crate) fn record_digest(&mut self, key: RowKey, index: u64) {
        self.histories.retain(|history| {
            let Some(history) = history.upgrade() else { return false };
            if let Some(digests) = history.lock().get_mut(&key)
                && let Some(row) = self.dirty_rows.get(&key).filter(|row| row.last_index == index)
            {
                digests.insert(index, row.digest());
            }
            true
        });
    }

    /// Up to [`REPAIR_BATCH_ROWS`] rows that await repair, round-robin. They stay queued.
    pub(crate) fn next_to_repair(&mut self) -> Vec<RowKey> {
        let behind = self.repair_cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let mut rows: Vec<RowKey> = self
            .repair_queue
            .range((behind, Bound::Unbounded))
            .take(REPAIR_BATCH_ROWS)
            .copied()
            .collect();
        if rows.is_empty() {
            rows = self.repair_queue.iter().take(REPAIR_BATCH_ROWS).copied().collect();
        }
        self.repair_cursor = rows.last().copied();
        rows
    }

    /// Index of the last entry applied; 0 for none.
    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.pos.map_or(0, |p| p.index)
    }

    /// Whether reads may be answered: loaded, and no half-fetched state ahead of the log.
    pub(crate) fn servable(&self) -> bool {
        self.loaded
            && (!self.recovery.installing || self.applied_index() >= self.recovery.install_high)
    }

    /// Whether the files match the rows, so that a page that fails its checksum is really bad.
    pub(crate) fn may_verify(&self) -> bool {
        self.servable() && !self.installing && self.applied_index() >= self.lenient_until
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.applied != self.checkpointed
            || !self.removed.is_empty()
            || !self.dirty_files.is_empty()
            || !self.dirty_versions.is_empty()
            || self.layers.is_dirty()
    }
}

/// Numbers of the rows in a mask.
pub(crate) fn rows_of(mask: u16) -> impl Iterator<Item = u8> {
    (0..16u8).filter(move |r| mask >> r & 1 == 1)
}
