//! Checkpoints: making everything applied durable. Order and reasons are in the module docs of
//! `store`.
//!
//! ```text
//!  between two entries          while entries are applied
//!  gather: what is dirty ──> flush files ──> write rows, position ──> what was not changed since is clean ──> unlink
//! ```
//! What is written is the copyset as it was when it was gathered, at position P. Files may hold
//! newer pages by then: that is what a crash a little later would have left as well, and the log
//! repeats everything above P. Invariants: one checkpoint at a time; it begins with nothing half
//! applied and no repair half done; a checkpoint that fails or is given up is the last one, because
//! the kernel tells of a failed flush only once (INV), and what was gathered is gone.

use super::copyset_store::CopysetStore;
use super::error::{ChunkStoreError, blocking};
use super::key::{
    KIND_APPLIED, KIND_RECOVERY, RowKey, TABLE_COPYSET, TABLE_LAYER, TABLE_ROW, TABLE_VERSION,
    VersionKey, copyset_key, directory,
};
use super::layers::LayerInfo;
use super::process::count;
use super::record::{Recovery, VersionRecord, encode_applied};
use super::row::Row;
use super::state::{State, rows_of};
use ogee_common::id::LayerId;
use ogee_common::sim::{self, Canary};
use ogee_disk::{Batch, DataFile, DiskError};
use ogee_raft::api::Applied;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::OwnedMutexGuard;

/// Files that are unlinked while an entry may wait for it.
const UNLINK_TOGETHER: usize = 16;

/// What one checkpoint writes.
struct Work {
    applied: Applied,
    /// With the moment of the last write that it covers for certain.
    files: Vec<(VersionKey, u64, Arc<DataFile>)>,
    created: bool,
    rows: Vec<(RowKey, Arc<Row>)>,
    versions: Vec<(VersionKey, VersionRecord)>,
    layers: Vec<(LayerId, LayerInfo)>,
    removed: Vec<(VersionKey, u16)>,
}

/// A checkpoint whose content is settled. It becomes durable by [`Begun::finish`]; dropped before,
/// it fails the copyset.
pub(crate) struct Begun {
    store: Arc<CopysetStore>,
    applied: Applied,
    /// `None` when there is nothing to write (any more).
    work: Option<Arc<Work>>,
    _turn: OwnedMutexGuard<()>,
}

impl Begun {
    /// Makes it durable and returns its position.
    ///
    /// # Errors
    /// When the disk failed. A full disk is waited for.
    pub(crate) async fn finish(mut self) -> Result<Applied, ChunkStoreError> {
        if let Some(work) = &self.work {
            self.store.carry_out(work).await?;
        }
        self.work = None;
        Ok(self.applied.clone())
    }
}

impl Drop for Begun {
    fn drop(&mut self) {
        if self.work.is_some() {
            self.store.checkpoint_failed.store(true, Ordering::SeqCst);
        }
    }
}

impl CopysetStore {
    /// Makes everything applied durable and returns its position. The caller applies nothing
    /// meanwhile.
    ///
    /// # Errors
    /// When the disk failed. A full disk is waited for.
    pub(crate) async fn checkpoint(self: &Arc<Self>) -> Result<Applied, ChunkStoreError> {
        let turn = Arc::clone(&self.checkpointing).lock_owned().await;
        let gate = self.gate.lock().await;
        let begun = self.gather(turn);
        drop(gate);
        begun.finish().await
    }

    /// Begins a checkpoint; entries may be applied while it is finished. The caller applies none
    /// during this call. `None` when another one is under way, or a repair.
    pub(crate) fn begin_checkpoint(self: &Arc<Self>) -> Option<Begun> {
        let turn = Arc::clone(&self.checkpointing).try_lock_owned().ok()?;
        let _gate = self.gate.try_lock().ok()?;
        Some(self.gather(turn))
    }

    fn gather(self: &Arc<Self>, turn: OwnedMutexGuard<()>) -> Begun {
        let mut state = self.state();
        let work = state.is_dirty().then(|| Arc::new(Work::take(&mut state)));
        Begun { store: Arc::clone(self), applied: state.applied.clone(), work, _turn: turn }
    }

    async fn carry_out(self: &Arc<Self>, work: &Arc<Work>) -> Result<(), ChunkStoreError> {
        let (store, flush) = (Arc::clone(self), Arc::clone(work));
        blocking(move || store.flush(&flush)).await?;
        let (store, write) = (Arc::clone(self), Arc::clone(work));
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
            // Who holds the gate may have seen that a row is dirty and count on it.
            let _gate = self.gate.lock().await;
            self.clean(&mut self.state(), work);
        }
        for some in work.removed.chunks(UNLINK_TOGETHER) {
            // A version of the same name may have come since, with the same file.
            let _gate = self.gate.lock().await;
            let gone = some
                .iter()
                .map(|(key, _)| *key)
                .filter(|key| self.state().version(*key).is_none())
                .collect();
            self.unlink(gone).await?;
        }
        Ok(())
    }

    /// The recovery record that goes with a position: the horizon ahead of it, never below what
    /// this or an earlier process may have applied; an install that the log has overtaken is over.
    fn next_recovery(&self, applied: &Applied) -> Recovery {
        let state = self.state();
        let index = applied.pos.map_or(0, |p| p.index);
        let ahead = index.saturating_add(self.process.tuning.horizon_entries);
        let over = index >= state.recovery.install_high;
        Recovery {
            horizon: ahead.max(state.lenient_until).max(state.recovery.horizon),
            install_high: if over { 0 } else { state.recovery.install_high },
            installing: state.recovery.installing && !over,
        }
    }

    fn flush(&self, work: &Work) -> Result<(), ChunkStoreError> {
        if self.checkpoint_failed.load(Ordering::SeqCst) {
            return Err(ChunkStoreError::CheckpointFailed);
        }
        for (_, _, file) in &work.files {
            file.sync_data()?;
        }
        // Whoever placed data in one of these files meanwhile may have met a failed write-back.
        if self.checkpoint_failed.load(Ordering::SeqCst) {
            return Err(ChunkStoreError::CheckpointFailed);
        }
        if work.created {
            self.flush_names()?;
        }
        Ok(())
    }

    fn checkpoint_batch(&self, work: &Work) -> Batch {
        let mut batch = Batch::new();
        for (key, rows) in &work.removed {
            batch.delete(TABLE_VERSION, &key.encode(self.id));
            rows_of(*rows).for_each(|row| batch.delete(TABLE_ROW, &key.row(row).encode(self.id)));
        }
        let forgotten = usize::from(sim::planted(Canary::ForgetRow));
        for (key, row) in work.rows.iter().skip(forgotten) {
            let key = key.encode(self.id);
            batch.put(TABLE_ROW, &key, &row.encode(&key));
        }
        for (key, record) in &work.versions {
            let key = key.encode(self.id);
            batch.put(TABLE_VERSION, &key, &record.encode(&key));
        }
        for (layer, info) in &work.layers {
            let key = self.layer_key(*layer);
            batch.put(TABLE_LAYER, &key, &self.process.encode_layer(&key, info));
        }
        batch
    }

    /// Adds position and recovery record to a batch.
    pub(crate) fn put_position(&self, batch: &mut Batch, applied: &Applied, recovery: Recovery) {
        let key = copyset_key(self.id, KIND_APPLIED);
        batch.put(TABLE_COPYSET, &key, &encode_applied(&key, applied));
        let key = copyset_key(self.id, KIND_RECOVERY);
        batch.put(TABLE_COPYSET, &key, &recovery.encode(&key));
    }

    /// What was written and not changed since is clean now.
    fn clean(&self, state: &mut State, work: &Work) {
        state.checkpointed = work.applied.clone();
        state.cleaned += 1;
        self.process.with_rows(|cache| {
            for (key, row) in &work.rows {
                let Some(now) = state.dirty_rows.get_mut(key) else { continue };
                // Whoever changes a row that is held here changes a copy.
                let is_same = Arc::ptr_eq(now, row);
                if !row.turned().is_empty() {
                    *now = Arc::new(now.settled(row));
                }
                if is_same && let Some(clean) = state.dirty_rows.remove(key) {
                    cache.insert((self.id, *key), clean);
                }
            }
        });
        // Records name these files now, and their own names are durable. One whose version went
        // meanwhile is still to be removed.
        let mut orphans = std::mem::take(&mut state.orphans);
        orphans.retain(|orphan| {
            state.version(*orphan).is_none() || !work.files.iter().any(|(key, ..)| key == orphan)
        });
        state.orphans = orphans;
        self.process.with_files(|cache| {
            for (key, written, file) in &work.files {
                let Some(dirty) =
                    state.dirty_files.get_mut(key).filter(|dirty| Arc::ptr_eq(&dirty.file, file))
                else {
                    continue;
                };
                dirty.created = false;
                if dirty.written == *written {
                    state.dirty_files.remove(key);
                    cache.insert((self.id, *key), Arc::clone(file));
                }
            }
        });
        self.recount(state);
    }

    /// Makes the names of this copyset's data files durable. Blocks.
    pub(crate) fn flush_names(&self) -> Result<(), DiskError> {
        self.process.dir.sync_dir_of(&format!("{}/x", directory(self.id)))
    }

    /// Unlinks the files of removed versions. What a crash leaves behind goes at the next load, and
    /// what the log may be asked for when it no more is.
    pub(crate) async fn unlink(
        self: &Arc<Self>,
        mut versions: Vec<VersionKey>,
    ) -> Result<(), ChunkStoreError> {
        {
            let mut state = self.state();
            let claimed =
                versions.extract_if(.., |version| state.is_claimed(*version)).collect::<Vec<_>>();
            state.orphans.extend(claimed);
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

impl Work {
    /// What is dirty now. What of it cannot be told from later changes is taken out of the state.
    fn take(state: &mut State) -> Self {
        let (versions, layers) =
            (std::mem::take(&mut state.dirty_versions), state.layers.take_dirty());
        (state.unsubmitted, state.turned_since) = (0, None);
        Self {
            applied: state.applied.clone(),
            files: state
                .dirty_files
                .iter()
                .map(|(key, d)| (*key, d.written, Arc::clone(&d.file)))
                .collect(),
            created: state.dirty_files.values().any(|d| d.created),
            rows: state.dirty_rows.iter().map(|(key, row)| (*key, Arc::clone(row))).collect(),
            versions: versions
                .into_iter()
                .filter_map(|key| Some((key, state.version(key)?.record)))
                .collect(),
            layers: layers
                .into_iter()
                .filter_map(|id| Some((id, state.layers.get(id)?.clone())))
                .collect(),
            removed: std::mem::take(&mut state.removed).into_iter().collect(),
        }
    }
}
