//! [`CopysetState`]: a copyset's in-memory state. Its rows and versions change only under the write
//! lock. Many tasks read it.
//!
//! Invariants:
//! - The versions of a chunk are unique and sorted by seq.
//! - A row that differs from the stored one is in `dirty_rows`, and its version in
//!   `dirty_versions`.
//! - A block that a row loses is in `released`, unless another row has gained it.
//! - A checkpoint drains `dirty_versions`, `removed` and the changed layers when it starts.
//! - A row that is clean at two moments with the same [`RowStamp`] did not change in between.
//! - The versions of a deleted layer never change, and only [`super::deletion`] sees them.
//!
//! A copyset may have millions of versions. So the event loop goes through them only in steps, with
//! [`super::CopysetStore::walk_chunks`] or [`CopysetState::window`].

use super::bad_pages::BadPages;
use super::extent::{Extent, block_count, push_extent};
use super::key::{ALL_LAYERS, ChunkKey, RowKey, VersionKey};
use super::layers::LayerTable;
use super::lookup::ChunkView;
use super::positions::{ColumnPositions, Columns};
use super::record::{RecoveryRecord, VersionRecord};
use super::row::Row;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::ROWS_PER_CHUNK;
use ogee_proto::data::ColdMark;
use ogee_raft::api::{Applied, LogPos};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Bound, RangeInclusive};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The most rows that a copyset queues for repair. Further damage is found again by reads and by
/// the daily comparison of replicas.
const REPAIR_QUEUE_ROWS_MAX: usize = 65_536;
/// When the repair queue is longer than this, rows that no replica can repair are dropped from it.
const LOST_ROWS_MAX: usize = 256;
/// Queued rows to try before moving on to the next copyset. A hung replica costs seconds per row.
const REPAIR_BATCH_ROWS: usize = 4;
/// The most columns (chunk indexes) that one step of an install examines, so that a step does not
/// stall the event loop.
const WINDOW_COLUMNS: usize = 4096;

/// A chunk version in memory.
#[derive(Debug, Clone)]
pub(crate) struct Version {
    pub(crate) seq: VolumeSeq,
    pub(crate) record: VersionRecord,
    stamp: RowStamp,
    /// Logical time of the last change to the set of pages that hold data or zeros. An overwrite
    /// does not change it.
    pub(crate) reshaped: u64,
    /// Logical time of the last change to a row, even if only to an address.
    pub(crate) changed_at: u64,
    /// For each row, an upper bound on its last index, so that an install need not load unchanged
    /// rows. It is allocated when a version with more than two rows is first changed in this
    /// process.
    row_indexes: Option<Box<[u64; ROWS_PER_CHUNK as usize]>>,
}

impl Version {
    /// An upper bound on the index of the last entry that changed a row.
    pub(crate) fn row_index(&self, row: u8) -> u64 {
        self.row_indexes.as_ref().map_or(self.record.last_index, |all| all[usize::from(row)])
    }

    /// The rows that an entry at or above `index` may have changed.
    pub(crate) fn rows_changed_from(&self, index: u64) -> impl Iterator<Item = u8> {
        rows_of(self.record.rows).filter(move |row| self.row_index(*row) >= index)
    }
}

/// The log indexes of the last changes to a column (all versions with one chunk index). An install
/// uses them to skip unchanged columns.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ColumnMarks {
    /// Index of the last change to a row.
    pub(crate) last_change: u64,
    /// Index of the last removal of a version, if above [`CopysetState::removals_known_after`].
    last_removal: u64,
}

/// Detects whether a clean row may have changed since it was read. It is the logical time at which
/// the version was created, or one of its rows last became clean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RowStamp(u64);

/// For some rows, their [`Row::digest`] after each entry that changed them, by the entry's index.
pub(crate) type DigestHistory = BTreeMap<RowKey, BTreeMap<u64, Option<u32>>>;

#[derive(Debug, Default)]
pub(crate) struct CopysetState {
    pub(crate) loaded: bool,
    /// A Raft snapshot is being installed: nothing is repaired meanwhile.
    pub(crate) installing: bool,
    /// Rows with bad pages that await repair.
    repair_queue: BTreeSet<RowKey>,
    /// Round-robin cursor into `repair_queue`, so that unrepairable rows do not starve the others.
    repair_cursor: Option<RowKey>,
    /// For each queued row whose repair has failed: when to try again, and the pause to use if that
    /// attempt fails too.
    repair_pauses: BTreeMap<RowKey, (Instant, Duration)>,
    /// Whether a row was found unreadable. Its blocks are then unknown, so the allocation bitmap
    /// may keep blocks that nothing refers to.
    pub(crate) has_lost_rows: bool,
    pub(crate) applied: Applied,
    /// The applied position as of the last durable checkpoint.
    pub(crate) checkpointed: Applied,
    pub(crate) recovery: RecoveryRecord,
    /// The leader proposes no writes to this row until the given time, so that a repair can find
    /// the replicas in the same state.
    pub(crate) quiesced: Option<(RowKey, Instant)>,
    /// One digest history for each running comparison of replicas. Every change to a row that is
    /// being compared is recorded there.
    pub(crate) histories: Vec<Weak<Mutex<DigestHistory>>>,
    pub(crate) layers: LayerTable,
    pub(super) bad_pages: BadPages,
    chunks: BTreeMap<ChunkKey, SmallVec<[Version; 1]>>,
    /// The deleted layers that still have `chunks`, each with the index of its deletion.
    deleted: BTreeMap<LayerId, u64>,
    /// For each layer in `chunks`, the seq of its newest version or a higher one.
    newest_seqs: BTreeMap<LayerId, VolumeSeq>,
    /// The keys of `chunks`, by column.
    by_column: BTreeSet<(ChunkIndex, LayerId)>,
    /// The last changes to each column that has had a version since this process started.
    marks: BTreeMap<ChunkIndex, ColumnMarks>,
    /// Removals of versions are tracked only above this log index, because a restart or an install
    /// loses the earlier history.
    pub(crate) removals_known_after: u64,
    pub(crate) dirty_rows: HashMap<RowKey, Arc<Row>>,
    pub(crate) dirty_versions: BTreeSet<VersionKey>,
    /// The bytes of memory that `dirty_rows` uses.
    pub(crate) dirty_bytes: u64,
    /// Versions for the next checkpoint to delete, each with the mask of its rows.
    pub(crate) removed: BTreeMap<VersionKey, u16>,
    /// Blocks that rows have gained since the last durable checkpoint, except by shadow writes.
    pub(crate) taken: Vec<Extent>,
    /// Blocks that rows have lost since the last checkpoint started.
    pub(crate) released: Vec<Extent>,
    /// The number of blocks in `released`, plus those that the running checkpoint will free.
    released_blocks: u64,
    /// When a checkpoint was first requested, to free space or to make a repair or move durable.
    /// `None` if no request is pending.
    pub(crate) checkpoint_wanted_since: Option<Instant>,
    /// Chunks in which a version may hold pages that nobody can read ([`super::compaction`]).
    pub(crate) unswept: BTreeSet<ChunkKey>,
    /// Layers all of whose chunks must be checked for pages that nobody can read.
    pub(crate) unswept_layers: BTreeSet<LayerId>,
    clock: u64,
    /// This copyset's share of the process-wide counts of dirty bytes and released blocks.
    pub(crate) counted: [u64; 2],
}

impl CopysetState {
    pub(crate) fn versions(&self, at: ChunkKey) -> &[Version] {
        if self.deleted.contains_key(&at.layer) {
            return &[];
        }
        self.chunks.get(&at).map_or(&[], |v| v.as_slice())
    }

    pub(crate) fn version(&self, key: VersionKey) -> Option<&Version> {
        let versions = self.versions(key.at);
        versions.binary_search_by_key(&key.seq, |v| v.seq).ok().map(|i| &versions[i])
    }

    /// The seqs of a chunk's versions up to this one, without the base version.
    pub(crate) fn seqs_up_to(&self, key: VersionKey) -> Vec<VolumeSeq> {
        let seqs = self.versions(key.at).iter().map(|version| version.seq);
        seqs.filter(|seq| (1..=key.seq.0).contains(&seq.0)).collect()
    }

    fn version_mut(&mut self, key: VersionKey) -> Option<&mut Version> {
        let versions = self.chunks.get_mut(&key.at)?;
        let i = versions.binary_search_by_key(&key.seq, |v| v.seq).ok()?;
        Some(&mut versions[i])
    }

    /// The stamp of a version's rows; `None` when there is no such version.
    pub(crate) fn stamp(&self, key: VersionKey) -> Option<RowStamp> {
        Some(self.version(key)?.stamp)
    }

    pub(crate) fn ensure_version(&mut self, key: VersionKey, record: VersionRecord) {
        assert!(!self.deleted.contains_key(&key.at.layer), "a deleted layer never changes");
        self.clock += 1;
        let created_at = self.clock;
        let versions = self.chunks.entry(key.at).or_default();
        if let Err(i) = versions.binary_search_by_key(&key.seq, |v| v.seq) {
            let version = Version {
                seq: key.seq,
                record,
                stamp: RowStamp(created_at),
                reshaped: created_at,
                changed_at: created_at,
                row_indexes: None,
            };
            versions.insert(i, version);
            let newest = self.newest_seqs.entry(key.at.layer).or_insert(key.seq);
            *newest = key.seq.max(*newest);
            self.by_column.insert((key.at.chunk, key.at.layer));
            let marks = self.marks.entry(key.at.chunk).or_default();
            marks.last_change = marks.last_change.max(record.last_index);
        }
        if versions.len() > 1 {
            self.unswept.insert(key.at);
        }
    }

    /// Queues all chunks of a layer to be checked for pages that nobody can read any more. Call it
    /// after some of the layer's seqs have become unreadable.
    pub(crate) fn sweep_layer(&mut self, layer: LayerId) {
        if self.has_chunks(layer) {
            self.unswept_layers.insert(layer);
        }
    }

    /// Whether a layer may have a version with this seq or a higher one. This avoids walking
    /// through a large layer that has not been written recently.
    pub(crate) fn may_reach(&self, layer: LayerId, seq: VolumeSeq) -> bool {
        self.newest_seqs.get(&layer).is_some_and(|newest| *newest >= seq)
    }

    fn has_chunks(&self, layer: LayerId) -> bool {
        self.chunks.range(ChunkKey::all_of(&(layer..=layer))).next().is_some()
    }

    /// For each deleted layer among `ids`, hides its versions from all lookups, as of the entry at
    /// `index`. Later checkpoints delete them from the disk.
    pub(crate) fn hide_deleted(&mut self, ids: &RangeInclusive<LayerId>, index: u64) {
        for layer in self.layers_with_data(ids) {
            if self.layers.is_gone(layer) {
                self.deleted.insert(layer, index);
                self.want_checkpoint();
            }
        }
    }

    /// The deleted layers that still have versions, in order.
    pub(crate) fn deleted_layers(&self) -> impl Iterator<Item = LayerId> {
        self.deleted.keys().copied()
    }

    /// The versions of a deleted layer from this one on, in order.
    pub(super) fn deleted_versions(
        &self,
        from: VersionKey,
    ) -> impl Iterator<Item = (VersionKey, VersionRecord)> {
        let chunks =
            self.chunks.range(from.at..=ChunkKey { chunk: ChunkIndex(u32::MAX), ..from.at });
        let all = chunks.flat_map(|(at, all)| {
            all.iter().map(|v| (VersionKey { at: *at, seq: v.seq }, v.record))
        });
        all.skip_while(move |(key, _)| *key < from)
    }

    /// Forgets a version of a deleted layer, which a checkpoint has deleted.
    pub(super) fn note_deleted(&mut self, key: VersionKey) {
        self.forget_version(key, self.deleted[&key.at.layer]);
    }

    /// Removes a version from memory, and has the next checkpoint delete its records. The caller
    /// must release or reassign its blocks.
    pub(crate) fn remove_version(&mut self, key: VersionKey) {
        // The removal belongs to the entry that is being applied, which is the one after the
        // applied index.
        let Some(rows) = self.forget_version(key, self.applied_index() + 1) else { return };
        *self.removed.entry(key).or_default() |= rows;
        self.want_checkpoint();
    }

    /// Removes a version from memory as of the entry at `index`, and returns the mask of its rows.
    fn forget_version(&mut self, key: VersionKey, index: u64) -> Option<u16> {
        let versions = self.chunks.get_mut(&key.at)?;
        let i = versions.binary_search_by_key(&key.seq, |v| v.seq).ok()?;
        let version = versions.remove(i);
        if versions.is_empty() {
            self.chunks.remove(&key.at);
            self.by_column.remove(&(key.at.chunk, key.at.layer));
            // The chunk is gone, so take it out of `unswept`. Only a leader processes that set, so
            // on a follower the chunk would otherwise stay in it forever.
            self.unswept.remove(&key.at);
        }
        for row in rows_of(version.record.rows) {
            self.take_dirty_row(key.row(row));
        }
        self.dirty_versions.remove(&key);
        if !self.has_chunks(key.at.layer) {
            self.deleted.remove(&key.at.layer);
            self.newest_seqs.remove(&key.at.layer);
            self.unswept_layers.remove(&key.at.layer);
        }
        let marks = self.marks.entry(key.at.chunk).or_default();
        marks.last_removal = marks.last_removal.max(index);
        Some(version.record.rows)
    }

    /// The index at which a column last lost a version, if above [`Self::removals_known_after`].
    pub(crate) fn last_removal(&self, chunk: ChunkIndex, marks: ColumnMarks) -> u64 {
        let Some(first) = self.deleted_layers().next() else { return marks.last_removal };
        let layers = self.by_column.range((chunk, first)..=(chunk, LayerId(u64::MAX)));
        let deletions = layers.filter_map(|(_, layer)| self.deleted.get(layer).copied());
        deletions.fold(marks.last_removal, u64::max)
    }

    /// Marks a dirty row as clean. It also changes the version's stamp, because a load that began
    /// earlier may have read the old record.
    pub(super) fn note_stored(&mut self, key: RowKey) {
        let stored = self.take_dirty_row(key);
        assert!(stored.is_some(), "only a dirty row becomes clean");
        assert!(
            !self.dirty_rows.is_empty() || self.dirty_bytes == 0,
            "only dirty rows count as dirty bytes"
        );
        self.clock += 1;
        let stamp = RowStamp(self.clock);
        self.version_mut(key.version).expect("a dirty row has a version").stamp = stamp;
    }

    fn take_dirty_row(&mut self, key: RowKey) -> Option<Arc<Row>> {
        self.dirty_rows.remove(&key).inspect(|row| self.dirty_bytes -= row.memory_bytes() as u64)
    }

    /// Applies a change to a row and marks the row as dirty. If the row is not dirty yet, the
    /// change starts from the row that `clean` returns. Creates the row's version if needed.
    pub(crate) fn change_row(
        &mut self,
        key: RowKey,
        clean: impl FnOnce() -> Arc<Row>,
        change: impl FnOnce(&mut Row),
    ) {
        self.ensure_version(key.version, VersionRecord::default());
        let mut row = self.take_dirty_row(key).unwrap_or_else(clean);
        let mapped = row.mapped();
        let held = row.held();
        let saved_blocks = row.saved_blocks();
        let with_bad_pages = self.bad_pages.has(key).then(|| Arc::clone(&row));
        change(Arc::make_mut(&mut row));
        if let Some(before) = with_bad_pages {
            self.bad_pages.follow_change(key, &before, &row);
        }
        let marks = self.marks.entry(key.version.at.chunk).or_default();
        marks.last_change = marks.last_change.max(row.last_index);
        let now = self.clock;
        let version = self.version_mut(key.version).expect("created above");
        let record = &mut version.record;
        record.rows |= 1 << key.row;
        version.changed_at = now;
        if record.rows.count_ones() > 2 {
            let unknown = || Box::new([record.last_index; ROWS_PER_CHUNK as usize]);
            version.row_indexes.get_or_insert_with(unknown)[usize::from(key.row)] = row.last_index;
        }
        record.last_index = record.last_index.max(row.last_index);
        let blocks = (usize::from(record.blocks) + row.mapped().len()).saturating_sub(mapped.len());
        // Saturate instead of asserting that the count fits, because it still includes the former
        // blocks of unreadable rows until the bitmap is rebuilt.
        record.blocks = u16::try_from(blocks).unwrap_or(u16::MAX);
        record.saved_blocks = record.saved_blocks.saturating_add(row.saved_blocks() - saved_blocks);
        if row.mapped() != mapped || row.held() != held {
            version.reshaped = now;
        }
        // Retry a postponed repair now, because the change may have replaced the row's bad pages.
        if let Some((until, _)) = self.repair_pauses.get_mut(&key) {
            *until = clock::now();
        }
        if row.needs_repair() {
            self.find(key);
        }
        self.dirty_bytes += row.memory_bytes() as u64;
        self.dirty_rows.insert(key, row);
        self.dirty_versions.insert(key.version);
    }

    /// Marks blocks that no row refers to any more, so that the next checkpoint frees them.
    pub(crate) fn release(&mut self, extent: Extent) {
        self.released_blocks += block_count(&extent);
        push_extent(&mut self.released, extent);
    }

    pub(crate) fn note_freed(&mut self, released: &[Extent]) {
        self.released_blocks -= released.iter().map(block_count).sum::<u64>();
    }

    pub(crate) const fn released_blocks(&self) -> u64 {
        self.released_blocks
    }

    /// Whether a checkpoint may free blocks.
    pub(crate) fn frees_blocks(&self) -> bool {
        self.released_blocks > 0 || !self.deleted.is_empty()
    }

    /// Requests a checkpoint soon, even if no further entries arrive.
    pub(crate) fn want_checkpoint(&mut self) {
        self.checkpoint_wanted_since.get_or_insert_with(clock::now);
    }

    /// The chunks in this range that have versions, with those versions, in order.
    pub(crate) fn chunks(
        &self,
        keys: RangeInclusive<ChunkKey>,
    ) -> impl Iterator<Item = (ChunkKey, &[Version])> {
        let (first, last) = keys.into_inner();
        let mut rest = self.chunks.range(first..);
        std::iter::from_fn(move || {
            loop {
                let (at, versions) = rest.next().filter(|(at, _)| **at <= last)?;
                if !self.deleted.contains_key(&at.layer) {
                    return Some((*at, versions.as_slice()));
                }
                let end = ChunkKey { chunk: ChunkIndex(u32::MAX), ..*at };
                rest = self.chunks.range((Bound::Excluded(end), Bound::Unbounded));
            }
        })
    }

    /// The layers in this range that have versions, in order.
    pub(crate) fn layers_with_data(&self, ids: &RangeInclusive<LayerId>) -> Vec<LayerId> {
        let from = |id| Some(self.chunks(ChunkKey::all_of(&(id..=*ids.end()))).next()?.0.layer);
        let next = |layer: &LayerId| from(LayerId(layer.0.checked_add(1)?));
        std::iter::successors(from(*ids.start()), next).collect()
    }

    /// Every version, in order of layer, chunk and seq. There may be millions, so do not iterate
    /// over them on the event loop.
    pub(crate) fn all_versions(&self) -> impl Iterator<Item = (VersionKey, &Version)> {
        self.chunks(ChunkKey::all_of(&ALL_LAYERS)).flat_map(|(at, versions)| {
            versions.iter().map(move |v| (VersionKey { at, seq: v.seq }, v))
        })
    }

    /// Roughly the number of entries in the state's largest map, as an estimate of the cost of
    /// dropping it.
    pub(super) fn size(&self) -> usize {
        self.chunks.len().max(self.marks.len())
    }

    /// The longest prefix of `columns` that one step of an install may process.
    pub(crate) fn window(&self, columns: &Columns) -> Columns {
        let beyond = self.columns(columns.clone()).nth(WINDOW_COLUMNS);
        columns.start..beyond.map_or(columns.end, |(chunk, _)| chunk.0.into())
    }

    /// The columns in this range that have or had a version, in order.
    pub(crate) fn columns(
        &self,
        columns: Columns,
    ) -> impl Iterator<Item = (ChunkIndex, ColumnMarks)> {
        let first = ChunkIndex(u32::try_from(columns.start).unwrap_or(u32::MAX));
        let all = self.marks.range(first..).map(|(chunk, marks)| (*chunk, *marks));
        all.take_while(move |(chunk, _)| columns.contains(&chunk.0.into()))
    }

    /// The versions of a column after `cursor`, in order of layer and seq.
    pub(crate) fn column_after(
        &self,
        chunk: ChunkIndex,
        cursor: Option<VersionKey>,
    ) -> impl Iterator<Item = (VersionKey, &Version)> {
        let first = cursor.map_or(LayerId(0), |key| key.at.layer);
        let layers = self.by_column.range((chunk, first)..=(chunk, LayerId(u64::MAX)));
        let all = layers.flat_map(move |(_, layer)| {
            let at = ChunkKey { layer: *layer, chunk };
            self.versions(at).iter().map(move |v| (VersionKey { at, seq: v.seq }, v))
        });
        all.filter(move |(key, _)| Some(*key) > cursor)
    }

    /// The last log entry whose effects a column holds. After an install, it can be later than the
    /// applied position.
    pub(crate) fn position_of(&self, chunk: ChunkIndex) -> Option<LogPos> {
        self.applied.pos.max(self.recovery.ahead.of(chunk))
    }

    /// Records that an install has brought these columns to `pos`.
    pub(crate) fn note_installed(&mut self, columns: &Columns, pos: LogPos) {
        self.recovery.ahead.raise(columns, pos);
        self.removals_known_after = self.removals_known_after.max(pos.index);
    }

    /// Adopts a new cold mark. The cold index never decreases, because pages below it may already
    /// be compressed.
    pub(crate) fn note_cold_mark(&mut self, mark: ColdMark) {
        let cold_index = mark.cold_index.max(self.recovery.cold.cold_index);
        self.recovery.cold = ColdMark { cold_index, ..mark };
    }

    /// Moves the applied position.
    pub(crate) fn note_applied(&mut self, pos: LogPos) {
        self.applied.pos = Some(pos);
        self.recovery.terms.note(pos);
        if self.recovery.ahead.highest().is_some_and(|highest| highest <= pos) {
            self.recovery.ahead = ColumnPositions::default();
        }
    }

    /// The first `limit` rows after `after`, in order of layer, chunk, seq, row.
    pub(crate) fn rows_after(&self, after: Option<RowKey>, limit: usize) -> Vec<RowKey> {
        let (first, last) = ChunkKey::all_of(&ALL_LAYERS).into_inner();
        let chunks = self.chunks(after.map_or(first, |key| key.version.at)..=last);
        let versions = chunks.flat_map(|(at, all)| all.iter().map(move |v| (at, v)));
        let rows = versions.flat_map(|(at, v)| {
            let version = VersionKey { at, seq: v.seq };
            rows_of(v.record.rows).map(move |row| version.row(row))
        });
        rows.filter(|key| after.is_none_or(|after| *key > after)).take(limit).collect()
    }

    /// The versions in which a read through `view` looks for a page, in lookup order: newest first,
    /// and then those of the ancestors.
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

    /// Takes a row off the repair queue. Returns whether it was there.
    pub(crate) fn note_repaired(&mut self, key: RowKey) -> bool {
        self.repair_pauses.remove(&key);
        let was_queued = self.repair_queue.remove(&key);
        // Store the version's record again to clear its `needs_repair` flag. Otherwise every
        // restart would verify all its rows again.
        if was_queued && self.version(key.version).is_some() {
            self.dirty_versions.insert(key.version);
        }
        self.bad_pages.forget(key);
        was_queued
    }

    /// Postpones the next background repair of a row, with exponential backoff that starts at zero.
    pub(crate) fn put_off_repair(&mut self, key: RowKey, pause_max: Duration) {
        if !self.repair_queue.contains(&key) {
            return;
        }
        let pause = self.repair_pauses.get(&key).map_or(Duration::ZERO, |(_, next)| *next);
        let pause = pause.min(pause_max);
        self.repair_pauses.insert(key, (clock::now() + pause, 2 * pause + Duration::from_secs(1)));
    }

    /// Like [`CopysetState::put_off_repair`], for a row that no peer can repair. If the queue is
    /// long, the row is removed from it so that repairable rows are not crowded out, unless the row
    /// is on the list of bad pages. A read or scrub will queue a removed row again.
    pub(crate) fn note_lost(&mut self, key: RowKey, pause_max: Duration) {
        if self.repair_queue.len() > LOST_ROWS_MAX && !self.bad_pages.has(key) {
            self.repair_queue.remove(&key);
            self.repair_pauses.remove(&key);
        } else {
            self.put_off_repair(key, pause_max);
        }
    }

    /// Whether a queued row has not had a failed repair yet.
    pub(crate) fn has_untried_repairs(&self) -> bool {
        self.may_rewrite() && self.repair_queue.len() > self.repair_pauses.len()
    }

    fn awaits_repair(&self, key: VersionKey) -> bool {
        self.repair_queue.range(key.row(0)..=key.row(u8::MAX)).next().is_some()
    }

    /// The first `limit` rows after `after` that await repair.
    pub(crate) fn queued_after(&self, after: Option<RowKey>, limit: usize) -> Vec<RowKey> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.repair_queue.range((from, Bound::Unbounded)).take(limit).copied().collect()
    }

    /// The number of rows that await repair.
    pub(crate) fn repair_queue_len(&self) -> usize {
        self.repair_queue.len()
    }

    /// A version's record, with up-to-date flags. This also works for a deleted layer, whose
    /// records must stay correct until they are removed.
    pub(crate) fn record_to_store(&mut self, key: VersionKey) -> Option<VersionRecord> {
        let needs_repair = self.awaits_repair(key);
        Some(VersionRecord { needs_repair, ..self.version_mut(key)?.record })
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

    /// Up to `REPAIR_BATCH_ROWS` rows that await repair, round-robin. They stay queued.
    pub(crate) fn next_to_repair(&mut self) -> Vec<RowKey> {
        let behind = self.repair_cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let now = clock::now();
        let is_due = |key: &RowKey| {
            self.repair_pauses.get(key).is_none_or(|(until, _)| *until <= now)
                || self.version(key.version).is_none()
        };
        let due = |from| -> Vec<RowKey> {
            let queued = self.repair_queue.range((from, Bound::Unbounded));
            queued.copied().filter(is_due).take(REPAIR_BATCH_ROWS).collect()
        };
        let rows = Some(due(behind)).filter(|rows| !rows.is_empty());
        let rows = rows.unwrap_or_else(|| due(Bound::Unbounded));
        self.repair_cursor = rows.last().copied();
        rows
    }

    /// Index of the last entry applied; 0 for none.
    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.pos.map_or(0, |p| p.index)
    }

    /// Whether the replica may serve reads: it is loaded, and it holds no installed data that is
    /// newer than its applied position.
    pub(crate) fn servable(&self) -> bool {
        self.loaded && self.recovery.ahead.highest().is_none()
    }

    /// Whether a repair or the cleaner may give pages new blocks.
    pub(crate) fn may_rewrite(&self) -> bool {
        self.servable() && !self.installing
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.applied != self.checkpointed
            || !self.removed.is_empty()
            || !self.deleted.is_empty()
            || !self.dirty_versions.is_empty()
            || self.layers.is_dirty()
            || self.bad_pages.is_dirty
    }
}

/// The row numbers in a bitmask, in which bit r stands for row r.
pub(crate) fn rows_of(mask: u16) -> impl Iterator<Item = u8> {
    (0..16u8).filter(move |r| mask >> r & 1 == 1)
}
