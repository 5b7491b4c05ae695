//! Checkpoints make all applied entries of a copyset durable, and free the blocks they replaced.
//!
//! ```text
//!  between two entries   while entries are applied
//!  gather what is dirty ──> flush the blocks ──> one batch: rows, bitmap, position ──> free blocks
//! ```
//! Invariants: a copyset runs one checkpoint at a time. After a checkpoint has failed or been
//! abandoned, no later one may succeed, because it would lack the changes that the failed one had
//! gathered.

use super::bad_pages::BadPages;
use super::copyset_store::{CopysetStore, WriteGuard};
use super::deletion::{self, DeletionStep, VersionRows};
use super::error::{ChunkStoreError, Result, blocking};
use super::extent::Extent;
use super::index;
use super::key::{
    KIND_APPLIED, KIND_BAD_PAGES, KIND_RECOVERY, RowKey, TABLE_COPYSET, TABLE_LAYER, TABLE_VERSION,
    VersionKey, copyset_key, layer_key,
};
use super::layers::LayerInfo;
use super::process::count;
use super::record::{RecoveryRecord, VersionRecord, encode_applied};
use super::row::{Row, RowForm};
use super::state::CopysetState;
use ogee_common::id::LayerId;
use ogee_common::sim::{self, InjectedBug};
use ogee_raft::api::Applied;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::OwnedMutexGuard;

struct CheckpointWork {
    applied: Applied,
    recovery: RecoveryRecord,
    /// The list of bad pages to store; `None` if it is unchanged.
    bad_pages: Option<BadPages>,
    rows: Vec<(RowKey, Arc<Row>, RowForm)>,
    versions: Vec<(VersionKey, VersionRecord)>,
    /// The changed layer records. `None` deletes a record that a tombstone has replaced.
    layers: Vec<(LayerId, Option<LayerInfo>)>,
    removed: Vec<VersionRows>,
    /// Versions of deleted layers. The checkpoint deletes the first few.
    deleted: Vec<VersionRows>,
    /// The blocks that rows have gained through the write buffer. `shadowed` has those gained by
    /// writes that bypassed the log, and `released` the blocks that rows have lost.
    taken: Vec<Extent>,
    shadowed: Vec<Extent>,
    released: Vec<Extent>,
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
    /// Makes the checkpoint durable and returns its log position. Waits if the disk is full. The
    /// work continues if the caller is cancelled, because it changes the bitmap that all copysets
    /// share.
    pub(crate) async fn finish(self) -> Result<Applied> {
        tokio::spawn(self.run()).await.map_err(|_| ChunkStoreError::Stopped)?
    }

    async fn run(mut self) -> Result<Applied> {
        if self.store.checkpoint_failed.load(Ordering::SeqCst) {
            return Err(ChunkStoreError::Stopped);
        }
        if let Some(work) = &self.work {
            self.store.execute(work).await.inspect_err(|error| self.store.note(error))?;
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
    /// Makes all applied entries durable and returns the position. Waits if the disk is full. Any
    /// task may call it, also while entries are applied. If it returns an error, the replica has
    /// stopped.
    pub async fn checkpoint(self: &Arc<Self>) -> Result<Applied> {
        let exclusive = Arc::clone(&self.checkpointing).lock_owned().await;
        let begun = self.gather(&self.write_lock.lock().await, exclusive);
        begun.finish().await
    }

    /// Starts a checkpoint, unless that means waiting for another one or for the write lock.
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
        let shadowed = self.reservations.lock().applied_extents();
        let mut state = self.state();
        state.checkpoint_wanted_since = None;
        let work = state.is_dirty().then(|| Arc::new(CheckpointWork::take(&mut state, shadowed)));
        let applied = state.applied.clone();
        PendingCheckpoint { store: Arc::clone(self), applied, work, _exclusive: exclusive }
    }

    async fn execute(self: &Arc<Self>, work: &Arc<CheckpointWork>) -> Result<()> {
        let process = &self.process;
        if !work.taken.is_empty() {
            let flush = || process.on_pool(|pool| pool.write_back().and(pool.files.flush()));
            self.retry_when_full(flush).await?;
        }
        let store = Arc::clone(self);
        let gathered = Arc::clone(work);
        let (DeletionStep { batch, versions, blocks }, taken) = blocking(move || {
            let taken = gathered.taken.iter().chain(&gathered.shadowed).cloned().collect();
            Ok((store.prepare(&gathered)?, taken))
        })
        .await?;
        let released = process.commit(batch, taken, blocks).await?;
        count(&process.counters.checkpoints);
        // Take the write lock, because its holder assumes that dirty rows stay dirty and that the
        // blocks it sees stay allocated.
        let guard = self.write_lock.lock().await;
        self.clean(&guard, work, &work.deleted[..versions]);
        let unused = self.reservations.lock().end(work.applied.pos.map_or(0, |pos| pos.index));
        drop(guard);
        self.reads.void(&released);
        let released = self.transfers.lock().withhold(released);
        if !sim::injected(InjectedBug::EarlyBlockReuse) {
            process.pool.free(&released).await;
        }
        process.pool.free(&unused).await;
        Ok(())
    }

    /// Builds the checkpoint's batch: the next deletion step, plus all other changes and the
    /// released blocks. Does blocking IO.
    fn prepare(&self, work: &CheckpointWork) -> Result<DeletionStep> {
        // Sort the rows for the binary search below. RocksDB also inserts sorted keys faster.
        let mut rows: Vec<_> = work.rows.iter().collect();
        rows.sort_unstable_by_key(|(key, ..)| *key);
        let dirty = |key| Some(&*rows[rows.binary_search_by_key(&key, |row| row.0).ok()?].1);
        let mut step = self.process.deletion_step(self.id, &work.deleted, dirty)?;
        step.blocks.extend(work.released.iter().cloned());
        let deleted = &work.deleted[..step.versions];
        let stays = |key: &VersionKey| deleted.binary_search_by_key(key, |(key, _)| *key).is_err();
        let batch = &mut step.batch;
        for (key, rows) in &work.removed {
            index::delete_version(batch, self.id, *key, *rows);
        }
        if self.state().has_lost_rows {
            index::request_bitmap_rebuild(batch);
        }
        rows.retain(|(key, ..)| stays(&key.version));
        let forgotten = usize::from(sim::injected(InjectedBug::ForgetRow));
        for (key, row, form) in rows.into_iter().skip(forgotten) {
            index::put_row(batch, self.id, *key, row, *form);
        }
        for (key, record) in work.versions.iter().filter(|(key, _)| stays(key)) {
            let key = key.encode(self.id);
            batch.put(TABLE_VERSION, &key, &record.encode(&key));
        }
        for (layer, info) in &work.layers {
            let key = layer_key(self.id, *layer);
            match info {
                Some(info) => batch.put(TABLE_LAYER, &key, &info.encode(&key)),
                None => batch.delete(TABLE_LAYER, &key),
            }
        }
        if let Some(list) = &work.bad_pages {
            let key = copyset_key(self.id, KIND_BAD_PAGES);
            batch.put(TABLE_COPYSET, &key, &list.encode(&key));
        }
        let key = copyset_key(self.id, KIND_APPLIED);
        batch.put(TABLE_COPYSET, &key, &encode_applied(&key, &work.applied));
        let key = copyset_key(self.id, KIND_RECOVERY);
        batch.put(TABLE_COPYSET, &key, &work.recovery.encode(&key));
        Ok(step)
    }

    /// Marks checkpointed rows as clean, unless they have changed since, and forgets `deleted`.
    fn clean(&self, _guard: &WriteGuard<'_>, work: &CheckpointWork, deleted: &[VersionRows]) {
        let mut state = self.state();
        for (key, rows) in deleted {
            self.uncache(*key, *rows);
            state.note_deleted(*key);
        }
        state.checkpointed = work.applied.clone();
        state.taken.drain(..work.taken.len());
        state.note_freed(&work.released);
        let mut cache = self.process.rows.lock();
        for (key, row, _) in &work.rows {
            // Rows are copy-on-write, so a changed row has a new pointer.
            if state.dirty_rows.get(key).is_some_and(|now| Arc::ptr_eq(now, row)) {
                state.note_stored(*key);
                cache.insert((self.id, *key), Arc::clone(row), row.memory_bytes());
            }
        }
        drop(cache);
        self.recount(&mut state);
    }
}

impl CheckpointWork {
    /// Collects the dirty state that this checkpoint will store. Most dirty sets are emptied now,
    /// so that changes made while the checkpoint runs are left for the next one. Dirty rows stay in
    /// memory until the checkpoint is durable.
    fn take(state: &mut CopysetState, shadowed: Vec<Extent>) -> Self {
        let versions = std::mem::take(&mut state.dirty_versions).into_iter();
        let layers = state.layers.take_dirty().into_iter();
        let rows = state.dirty_rows.iter_mut().map(|(key, row)| {
            let form = Arc::make_mut(row).begin_store();
            (*key, Arc::clone(row), form)
        });
        Self {
            rows: rows.collect(),
            applied: state.applied.clone(),
            recovery: state.recovery.clone(),
            bad_pages: std::mem::take(&mut state.bad_pages.is_dirty)
                .then(|| state.bad_pages.clone()),
            versions: versions.filter_map(|key| Some((key, state.record_to_store(key)?))).collect(),
            layers: layers.map(|id| (id, state.layers.get(id).cloned())).collect(),
            removed: std::mem::take(&mut state.removed).into_iter().collect(),
            deleted: deletion::next_versions(state),
            taken: state.taken.clone(),
            shadowed,
            released: std::mem::take(&mut state.released),
        }
    }
}
