//! Checkpoints make all applied entries durable. The module docs of `store` explain the order.
//!
//! ```text
//!  between two entries          while entries are applied
//!  gather: what is dirty ──> flush files ──> write rows, position ──> what was not changed since is clean ──> unlink
//! ```
//! A checkpoint writes the state that it gathered at position P. The files may hold newer pages by
//! then. That is safe: a later crash would leave the same, and replay repeats everything above P.
//!
//! Invariants: only one checkpoint runs at a time. It never starts in the middle of an entry or a
//! repair. After a failed or abandoned checkpoint no other may succeed, because the kernel reports
//! a failed flush only once (INV) and the gathered state is lost.

use super::copyset_store::{CopysetStore, WriteGuard};
use super::error::{ChunkStoreError, Result, blocking};
use super::key::{
    KIND_APPLIED, KIND_RECOVERY, RowKey, TABLE_COPYSET, TABLE_LAYER, TABLE_ROW, TABLE_VERSION,
    VersionKey, copyset_key, directory, layer_key,
};
use super::layers::LayerInfo;
use super::process::count;
use super::record::{RecoveryRecord, VersionRecord, encode_applied};
use super::row::Row;
use super::state::{CopysetState, rows_of};
use super::writeback::Writeback;
use ogee_common::id::LayerId;
use ogee_common::sim::{self, InjectedBug};
use ogee_disk::{Batch, DataFile, DiskError};
use ogee_raft::api::Applied;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::OwnedMutexGuard;

/// Files unlinked per acquisition of the write lock. Bounds how long an entry waits.
const UNLINK_TOGETHER: usize = 16;

struct CheckpointWork {
    applied: Applied,
    /// Each file with the stamp of the last write that the flush is sure to cover.
    files: Vec<(VersionKey, u64, Arc<DataFile>)>,
    created: bool,
    writeback: Writeback,
    rows: Vec<(RowKey, Arc<Row>)>,
    versions: Vec<(VersionKey, VersionRecord)>,
    /// `None` for a record that a tombstone has replaced.
    layers: Vec<(LayerId, Option<LayerInfo>)>,
    removed: Vec<(VersionKey, u16)>,
}

/// A checkpoint whose content is fixed. [`PendingCheckpoint::finish`] makes it durable. Dropping it
/// unfinished fails the copyset.
pub(crate) struct PendingCheckpoint {
    store: Arc<CopysetStore>,
    applied: Applied,
    /// `None` when nothing is left to write.
    work: Option<Arc<CheckpointWork>>,
    _exclusive: OwnedMutexGuard<()>,
}

impl PendingCheckpoint {
    /// Makes the checkpoint durable and returns its position. Waits if the disk is full.
    pub(crate) async fn finish(mut self) -> Result<Applied> {
        if let Some(work) = &self.work {
            self.store.execute(work).await?;
        }
        self.work = None;
        Ok(self.applied.clone())
    }
}

impl Drop for PendingCheckpoint {
    fn drop(&mut self) {
        if self.work.is_some() {
            self.store.checkpoint_failed.store(true, Ordering::SeqCst);
        }
    }
}

impl CopysetStore {
    /// Makes all applied entries durable and returns the position. Waits if the disk is full. The
    /// caller must not apply entries meanwhile.
    pub(crate) async fn checkpoint(self: &Arc<Self>) -> Result<Applied> {
        let _urgent = self.process.writeback.make_urgent();
        let exclusive = Arc::clone(&self.checkpointing).lock_owned().await;
        let guard = self.write_lock.lock().await;
        let begun = self.gather(&guard, exclusive);
        drop(guard);
        begun.finish().await
    }

    /// Starts a checkpoint. The caller must not apply entries during this call, but may while the
    /// checkpoint finishes. Returns `None` if another checkpoint or a repair is in progress.
    pub(crate) fn begin_checkpoint(self: &Arc<Self>) -> Option<PendingCheckpoint> {
        let exclusive = Arc::clone(&self.checkpointing).try_lock_owned().ok()?;
        let guard = self.write_lock.try_lock().ok()?;
        Some(self.gather(&guard, exclusive))
    }

    fn gather(
        self: &Arc<Self>,
        _guard: &WriteGuard<'_>,
        exclusive: OwnedMutexGuard<()>,
    ) -> PendingCheckpoint {
        let writeback = self.take_writeback();
        let mut state = self.state();
        let work = state.is_dirty().then(|| Arc::new(CheckpointWork::take(&mut state, writeback)));
        let applied = state.applied.clone();
        PendingCheckpoint { store: Arc::clone(self), applied, work, _exclusive: exclusive }
    }

    async fn execute(self: &Arc<Self>, work: &Arc<CheckpointWork>) -> Result<()> {
        let store = Arc::clone(self);
        let flush = Arc::clone(work);
        blocking(move || store.flush(&flush)).await?;
        let store = Arc::clone(self);
        let write = Arc::clone(work);
        let mut batch = blocking(move || Ok(store.checkpoint_batch(&write))).await?;
        {
            let _alone = self.recovering.lock().await;
            let recovery = self.next_recovery(&work.applied);
            self.put_position(&mut batch, &work.applied, recovery);
            self.write_batch(batch).await?;
            self.state().recovery = recovery;
        }
        count(&self.process.counters.checkpoints);
        {
            // The holder of the write lock may rely on a dirty row staying dirty.
            let guard = self.write_lock.lock().await;
            self.clean(&guard, &mut self.state(), work);
        }
        for some in work.removed.chunks(UNLINK_TOGETHER) {
            // The version may have been recreated since, reusing the file.
            let guard = self.write_lock.lock().await;
            let keys = some.iter().map(|(key, _)| *key);
            let gone = keys.filter(|key| self.state().version(*key).is_none()).collect();
            self.unlink(&guard, gone).await?;
        }
        Ok(())
    }

    /// Builds the recovery record for a position. The horizon stays ahead of it and of anything an
    /// earlier process may have applied. An install is over once the log has overtaken it.
    fn next_recovery(&self, applied: &Applied) -> RecoveryRecord {
        let state = self.state();
        let index = applied.pos.map_or(0, |p| p.index);
        let ahead = index.saturating_add(self.process.tuning.horizon_entries);
        let over = index >= state.recovery.install_high;
        RecoveryRecord {
            horizon: ahead.max(state.lenient_until).max(state.recovery.horizon),
            install_high: if over { 0 } else { state.recovery.install_high },
            installing: state.recovery.installing && !over,
        }
    }

    fn flush(&self, work: &CheckpointWork) -> Result<()> {
        if self.checkpoint_failed.load(Ordering::SeqCst) {
            return Err(ChunkStoreError::CheckpointFailed);
        }
        work.writeback.run()?;
        self.flush_files(work.files.iter().map(|(_, _, file)| file), work.created)
    }

    /// Flushes data files, and their names if one was `created`. Blocks.
    pub(crate) fn flush_files<'a>(
        &self,
        mut files: impl Iterator<Item = &'a Arc<DataFile>>,
        created: bool,
    ) -> Result<()> {
        files.try_for_each(|file| file.sync_data())?;
        // Another flush, such as a shadow write's, may have taken the write-back error of a file.
        if self.checkpoint_failed.load(Ordering::SeqCst) {
            return Err(ChunkStoreError::CheckpointFailed);
        }
        if created {
            self.flush_names()?;
        }
        Ok(())
    }

    fn checkpoint_batch(&self, work: &CheckpointWork) -> Batch {
        let mut batch = self.removal_batch(&work.removed);
        let forgotten = usize::from(sim::injected(InjectedBug::ForgetRow));
        let rows = work.rows.iter().skip(forgotten).map(|(key, row)| (key, &**row));
        self.put_records(&mut batch, rows, &work.versions);
        for (layer, info) in &work.layers {
            match info {
                Some(info) => self.put_layer(&mut batch, *layer, info),
                None => batch.delete(TABLE_LAYER, &layer_key(self.id, *layer)),
            }
        }
        batch
    }

    /// A batch that deletes versions and the rows that they had.
    pub(crate) fn removal_batch(&self, removed: &[(VersionKey, u16)]) -> Batch {
        let mut batch = Batch::new();
        for (key, rows) in removed {
            batch.delete(TABLE_VERSION, &key.encode(self.id));
            rows_of(*rows).for_each(|row| batch.delete(TABLE_ROW, &key.row(row).encode(self.id)));
        }
        batch
    }

    pub(crate) fn put_records<'a>(
        &self,
        batch: &mut Batch,
        rows: impl Iterator<Item = (&'a RowKey, &'a Row)>,
        versions: &[(VersionKey, VersionRecord)],
    ) {
        for (key, row) in rows {
            let key = key.encode(self.id);
            batch.put(TABLE_ROW, &key, &row.encode(&key));
        }
        for (key, record) in versions {
            let key = key.encode(self.id);
            batch.put(TABLE_VERSION, &key, &record.encode(&key));
        }
    }

    pub(crate) fn put_layer(&self, batch: &mut Batch, layer: LayerId, info: &LayerInfo) {
        let key = layer_key(self.id, layer);
        batch.put(TABLE_LAYER, &key, &info.encode(&key));
    }

    /// Adds position and recovery record to a batch.
    pub(crate) fn put_position(
        &self,
        batch: &mut Batch,
        applied: &Applied,
        recovery: RecoveryRecord,
    ) {
        let key = copyset_key(self.id, KIND_APPLIED);
        batch.put(TABLE_COPYSET, &key, &encode_applied(&key, applied));
        let key = copyset_key(self.id, KIND_RECOVERY);
        batch.put(TABLE_COPYSET, &key, &recovery.encode(&key));
    }

    /// Marks checkpointed rows and files as clean, unless they have changed since.
    fn clean(&self, _guard: &WriteGuard<'_>, state: &mut CopysetState, work: &CheckpointWork) {
        state.checkpointed = work.applied.clone();
        state.cleaned += 1;
        let mut cache = self.process.rows.lock();
        for (key, row) in &work.rows {
            let Some(now) = state.dirty_rows.get_mut(key) else { continue };
            // Rows are copy-on-write, so a changed row has a new pointer.
            let is_same = Arc::ptr_eq(now, row);
            if !row.flipped().is_empty() {
                *now = Arc::new(now.settled(row));
            }
            if is_same && let Some(clean) = state.dirty_rows.remove(key) {
                cache.insert((self.id, *key), clean);
            }
        }
        drop(cache);
        // These files now have records and durable names, so they are no longer orphans. A file
        // whose version was removed meanwhile must still be unlinked.
        let mut orphans = std::mem::take(&mut state.orphans);
        orphans.retain(|orphan| {
            state.version(*orphan).is_none() || !work.files.iter().any(|(key, ..)| key == orphan)
        });
        state.orphans = orphans;
        let mut cache = self.process.files.lock();
        for (key, written, file) in &work.files {
            let dirty = state.dirty_files.get_mut(key);
            let Some(dirty) = dirty.filter(|d| Arc::ptr_eq(&d.file, file)) else { continue };
            dirty.created = false;
            if dirty.written == *written {
                state.dirty_files.remove(key);
                cache.insert((self.id, *key), Arc::clone(file));
            }
        }
        drop(cache);
        self.recount(state);
    }

    /// Makes the names of this copyset's data files durable. Blocks.
    pub(crate) fn flush_names(&self) -> Result<(), DiskError> {
        self.process.dir.sync_dir_of(&format!("{}/x", directory(self.id)))
    }

    /// Unlinks the files of removed versions. Files that the log still refers to become orphans and
    /// are unlinked later. After a crash, the next load removes leftovers.
    pub(crate) async fn unlink(
        self: &Arc<Self>,
        _guard: &WriteGuard<'_>,
        mut versions: Vec<VersionKey>,
    ) -> Result<()> {
        {
            let mut state = self.state();
            let reserved =
                versions.extract_if(.., |version| state.is_reserved(*version)).collect::<Vec<_>>();
            state.orphans.extend(reserved);
        }
        if versions.is_empty() {
            return Ok(());
        }
        let store = Arc::clone(self);
        blocking(move || {
            for key in versions {
                store.process.dir.unlink(&key.file_name(store.id))?;
            }
            Ok(())
        })
        .await
    }
}

impl CheckpointWork {
    /// Collects everything dirty. Sets that could not be told apart from later changes are drained.
    fn take(state: &mut CopysetState, writeback: Writeback) -> Self {
        let versions = std::mem::take(&mut state.dirty_versions).into_iter();
        let layers = state.layers.take_dirty().into_iter();
        let files = state.dirty_files.iter();
        state.flipped_since = None;
        Self {
            applied: state.applied.clone(),
            files: files.map(|(key, d)| (*key, d.written, Arc::clone(&d.file))).collect(),
            created: state.dirty_files.values().any(|d| d.created),
            writeback,
            rows: state.dirty_rows.iter().map(|(key, row)| (*key, Arc::clone(row))).collect(),
            versions: versions.filter_map(|key| Some((key, state.record_to_store(key)?))).collect(),
            layers: layers.map(|id| (id, state.layers.get(id).cloned())).collect(),
            removed: std::mem::take(&mut state.removed).into_iter().collect(),
        }
    }
}
