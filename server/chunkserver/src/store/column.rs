//! The store's part of installing a Raft snapshot: it marks the install, writes fetched data and
//! replaces columns atomically. `crate::copyset::install` explains correctness and crash safety.

use super::copyset_store::{CopysetStore, GateGuard};
use super::error::{ChunkStoreError, blocking};
use super::key::{
    RowKey, TABLE_LAYER, TABLE_ROW, TABLE_VERSION, VersionKey, first_page, pages_of_row,
};
use super::layers::LayerTable;
use super::pages::PageSet;
use super::record::{RecoveryRecord, VersionRecord};
use super::row::Row;
use super::state::rows_of;
use crate::copyset::fetch::{FetchedRow, pages_sent};
use ogee_common::checksum::PAGE;
use ogee_common::id::ChunkIndex;
use ogee_common::limits::PAGES_PER_ROW;
use ogee_disk::{Batch, DataFile};
use ogee_raft::api::Applied;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A fetched column, before it replaces ours.
#[derive(Debug, Clone)]
pub(crate) struct ColumnDraft {
    chunk: ChunkIndex,
    /// Every version that the column has afterwards.
    versions: BTreeSet<VersionKey>,
    /// Versions with fetched rows. `true` means that the version has no other rows.
    fetched: BTreeMap<VersionKey, bool>,
    rows: Vec<(RowKey, Row)>,
    /// Rows with pages that are damaged, or ahead and perhaps damaged.
    doubtful: Vec<RowKey>,
}

/// The changes that commit a column, computed before anything is written.
struct ColumnChange {
    records: Vec<(VersionKey, VersionRecord)>,
    removed: Vec<(VersionKey, u16)>,
    /// Rows to delete from versions that remain.
    dropped_rows: Vec<RowKey>,
    files: Vec<Arc<DataFile>>,
    created: bool,
}

impl ColumnDraft {
    pub(crate) fn new(chunk: ChunkIndex, versions: BTreeSet<VersionKey>) -> Self {
        Self { chunk, versions, fetched: BTreeMap::new(), rows: vec![], doubtful: vec![] }
    }

    /// Starts a version. `whole` means that all its rows will be added.
    pub(crate) fn begin(&mut self, version: VersionKey, whole: bool) {
        self.fetched.insert(version, whole);
    }

    /// Adds a row whose pages were written. `second` comes from [`CopysetStore::write_fetched`].
    pub(crate) fn add(&mut self, key: RowKey, row: FetchedRow, second: PageSet) {
        if !row.meta.damaged().is_empty() || !row.ahead.is_empty() {
            self.doubtful.push(key);
        }
        self.rows.push((key, row.meta.untouched().in_planes(second)));
    }
}

impl CopysetStore {
    /// Chunks of any layer in a range.
    pub(crate) fn chunks_between(
        &self,
        first: ChunkIndex,
        last: ChunkIndex,
    ) -> BTreeSet<ChunkIndex> {
        let state = self.state();
        state
            .all_versions()
            .map(|(key, _)| key.at.chunk)
            .filter(|c| (first..=last).contains(c))
            .collect()
    }

    /// Our versions of a chunk index, of all layers, in order.
    pub(crate) fn column_versions(&self, chunk: ChunkIndex) -> Vec<VersionKey> {
        self.state()
            .all_versions()
            .map(|(key, _)| key)
            .filter(|key| key.at.chunk == chunk)
            .collect()
    }

    /// Marks the copyset as being installed, durably. Nothing may be dirty.
    pub(crate) async fn begin_install(self: &Arc<Self>) -> Result<(), ChunkStoreError> {
        self.change_recovery(|now| RecoveryRecord { installing: true, ..now }).await?;
        // Files may now get ahead of rows. Evict the cached rows to clear their `touched` bits.
        let mut state = self.state();
        assert!(!state.is_dirty(), "an install begins from a checkpoint");
        let keys: Vec<_> = state.all_versions().map(|(key, v)| (key, v.record.rows)).collect();
        state.cleaned += 1;
        self.process.with_rows(|cache| {
            for (key, rows) in keys {
                rows_of(rows).for_each(|row| cache.remove(&(self.id, key.row(row))));
            }
        });
        Ok(())
    }

    /// Records durably that the files may hold the sender's data up to `index`.
    pub(crate) async fn raise_install_high(
        self: &Arc<Self>,
        index: u64,
    ) -> Result<(), ChunkStoreError> {
        if index <= self.state().recovery.install_high {
            return Ok(());
        }
        self.change_recovery(|now| RecoveryRecord {
            install_high: index,
            horizon: now.horizon.max(index),
            ..now
        })
        .await?;
        let mut state = self.state();
        state.lenient_until = state.lenient_until.max(index);
        Ok(())
    }

    /// Records durably that fetched pages may be ahead of their rows, by entries up to `index`.
    pub(crate) async fn raise_horizon(self: &Arc<Self>, index: u64) -> Result<(), ChunkStoreError> {
        let known = {
            let state = self.state();
            state.recovery.horizon.min(state.lenient_until)
        };
        if index <= known {
            return Ok(());
        }
        self.change_recovery(|now| RecoveryRecord { horizon: now.horizon.max(index), ..now })
            .await?;
        let mut state = self.state();
        state.lenient_until = state.lenient_until.max(index);
        Ok(())
    }

    /// Writes the pages of a fetched row to the version's file. The row itself is written with the
    /// column. Returns the pages that live in the second plane on this replica.
    pub(crate) async fn write_fetched(
        self: &Arc<Self>,
        version: VersionKey,
        row: &FetchedRow,
    ) -> Result<PageSet, ChunkStoreError> {
        let gate = self.gate.lock().await;
        let first = first_page(row.row);
        let loaded = self.rows_to_change(version, pages_of_row(row.row)).await?;
        let second = self.second_plane(&self.state(), &loaded, version, row.row);
        let mut data = row.data.as_ref();
        let mut pieces: Vec<(u32, &[u8])> = vec![];
        for run in pages_sent(&row.meta).runs() {
            let (now, rest) = data.split_at(run.len() * PAGE);
            pieces.push((first + run.start, now));
            data = rest;
        }
        if !pieces.is_empty() {
            self.write_file(&gate, version, &loaded, &pieces).await?;
        }
        Ok(second)
    }

    /// Replaces a column with a fetched one: flushes its files, writes its rows in one batch, then
    /// frees obsolete files and blocks.
    pub(crate) async fn commit_column(
        self: &Arc<Self>,
        draft: ColumnDraft,
    ) -> Result<(), ChunkStoreError> {
        let gate = self.gate.lock().await;
        let work = Arc::new((self.column_change(&gate, &draft), draft));
        let (store, flush) = (Arc::clone(self), Arc::clone(&work));
        blocking(move || store.flush_column(&flush.0)).await?;
        let (change, draft) = &*work;
        self.write_batch(self.column_batch(change, draft)).await?;
        self.replace_column(&gate, change, draft);
        self.unlink(&gate, change.removed.iter().map(|(key, _)| *key).collect()).await?;
        self.punch_unused(&gate, draft).await
    }

    fn column_change(&self, _gate: &GateGuard<'_>, draft: &ColumnDraft) -> ColumnChange {
        let ours = self.column_versions(draft.chunk);
        let state = self.state();
        let record = |key: &VersionKey| state.version(*key).map(|v| v.record);
        let gone = ours.iter().filter(|key| !draft.versions.contains(key));
        let removed = gone.map(|key| (*key, record(key).map_or(0, |r| r.rows))).collect();
        let mut dropped_rows = vec![];
        let mut records: BTreeMap<VersionKey, VersionRecord> = BTreeMap::new();
        for (key, whole) in &draft.fetched {
            let old = record(key).unwrap_or_default();
            if *whole {
                dropped_rows.extend(rows_of(old.rows).map(|row| key.row(row)));
            }
            records.insert(*key, if *whole { VersionRecord::default() } else { old });
        }
        for (key, row) in &draft.rows {
            let record = records.entry(key.version).or_default();
            record.rows |= 1 << key.row;
            record.last_index = record.last_index.max(row.last_index);
        }
        let dirty: Vec<_> =
            draft.fetched.keys().filter_map(|key| state.dirty_files.get(key)).collect();
        ColumnChange {
            records: records.into_iter().collect(),
            removed,
            dropped_rows,
            files: dirty.iter().map(|d| Arc::clone(&d.file)).collect(),
            created: dirty.iter().any(|d| d.created),
        }
    }

    fn flush_column(&self, change: &ColumnChange) -> Result<(), ChunkStoreError> {
        for file in &change.files {
            file.sync_data()?;
        }
        // An earlier or concurrent flush may have taken the write-back error of one of these files.
        if self.checkpoint_failed.load(Ordering::SeqCst) {
            return Err(ChunkStoreError::CheckpointFailed);
        }
        if change.created {
            self.flush_names()?;
        }
        Ok(())
    }

    fn column_batch(&self, change: &ColumnChange, draft: &ColumnDraft) -> Batch {
        let mut batch = Batch::new();
        for (key, rows) in &change.removed {
            batch.delete(TABLE_VERSION, &key.encode(self.id));
            rows_of(*rows).for_each(|row| batch.delete(TABLE_ROW, &key.row(row).encode(self.id)));
        }
        change.dropped_rows.iter().for_each(|key| batch.delete(TABLE_ROW, &key.encode(self.id)));
        for (key, row) in &draft.rows {
            let key = key.encode(self.id);
            batch.put(TABLE_ROW, &key, &row.encode(&key));
        }
        for (key, record) in &change.records {
            let key = key.encode(self.id);
            batch.put(TABLE_VERSION, &key, &record.encode(&key));
        }
        batch
    }

    /// Updates the in-memory state to match the written batch.
    fn replace_column(&self, gate: &GateGuard<'_>, change: &ColumnChange, draft: &ColumnDraft) {
        let mut state = self.state();
        for (key, _) in &change.removed {
            self.forget_version(gate, &mut state, *key);
            state.removed.remove(key);
        }
        // Queue damaged pages for repair now: the sender may lose its disk before the next read.
        draft.doubtful.iter().for_each(|key| state.find(*key));
        for (key, record) in &change.records {
            state.set_record(*key, *record);
            let file = state.dirty_files.remove(key);
            self.process.with_files(|files| {
                if let Some(dirty) = file {
                    files.insert((self.id, *key), dirty.file);
                }
            });
        }
        state.cleaned += 1;
        self.process.with_rows(|cache| {
            change.dropped_rows.iter().chain(draft.rows.iter().map(|(key, _)| key)).for_each(
                |key| {
                    cache.remove(&(self.id, *key));
                },
            );
        });
        self.recount(&mut state);
    }

    /// Frees the blocks of pages without data in the fetched rows. A crash before this step leaks
    /// the blocks until they are overwritten.
    async fn punch_unused(
        self: &Arc<Self>,
        gate: &GateGuard<'_>,
        draft: &ColumnDraft,
    ) -> Result<(), ChunkStoreError> {
        for (key, row) in &draft.rows {
            if row.data().is_empty() {
                continue;
            }
            // Punch only the active plane: the log may refer to data in the other one.
            let unused = PageSet::range(0..PAGES_PER_ROW).minus(row.data());
            for (plane, second) in
                [(unused.minus(row.second()), false), (unused.intersection(row.second()), true)]
            {
                for run in plane.runs() {
                    let first = first_page(key.row);
                    self.punch(gate, key.version, first + run.start..first + run.end, second)
                        .await?;
                }
            }
        }
        // The holes need not be durable: nothing reads there.
        let mut state = self.state();
        for key in draft.fetched.keys() {
            if let Some(dirty) = state.dirty_files.remove(key) {
                self.process.with_files(|files| files.insert((self.id, *key), dirty.file));
            }
        }
        self.recount(&mut state);
        Ok(())
    }

    /// Finishes an install by writing the Raft snapshot's position and layers in one synced batch.
    pub(crate) async fn finish_install(
        self: &Arc<Self>,
        applied: &Applied,
        mut layers: LayerTable,
    ) -> Result<(), ChunkStoreError> {
        let index = applied.pos.map_or(0, |p| p.index);
        // Older builds do not send merged seqs.
        layers.learn_merged(&self.state().layers);
        let recovery = {
            let state = self.state();
            let ahead = index.saturating_add(self.process.tuning.horizon_entries);
            RecoveryRecord {
                horizon: ahead.max(state.lenient_until),
                install_high: 0,
                installing: false,
            }
        };
        let mut batch = Batch::new();
        batch.delete_prefix(TABLE_LAYER, &self.id.0.to_be_bytes());
        for (layer, info) in layers.iter() {
            let key = self.layer_key(layer);
            batch.put(TABLE_LAYER, &key, &self.process.encode_layer(&key, info));
        }
        self.put_position(&mut batch, applied, recovery);
        self.write_batch(batch).await?;
        let mut state = self.state();
        state.layers = layers;
        state.applied = applied.clone();
        state.checkpointed = applied.clone();
        state.recovery = recovery;
        Ok(())
    }
}
