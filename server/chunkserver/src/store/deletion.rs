//! Deletes layers and replicas of any size, in steps (`docs/internals/chunk-store.md`).
//!
//! The entry that deletes a layer only hides its versions. Each checkpoint then deletes the next
//! few. Progress need not be recorded, because a restart again hides all remaining versions of
//! layers that have a tombstone.
//!
//! Invariants: a step is one batch of bounded size, which deletes whole versions together with
//! their bits in the bitmap. No step of a layer is durable before its tombstone.

use super::copyset_store::{CopysetStore, WALK_VERSIONS};
use super::error::{Result, blocking};
use super::extent::BlockSet;
use super::index;
use super::key::{RowKey, TABLE_COPYSET, TABLE_LAYER, TABLE_ROW, TABLE_VERSION, VersionKey};
use super::process::ChunkStore;
use super::row::Row;
use super::state::{CopysetState, rows_of};
use ogee_common::failpoint;
use ogee_common::id::{ChunkIndex, CopysetId, LayerId, VolumeSeq};
use ogee_disk::Batch;
use ogee_disk::meta::prefix_end;
use std::ops::Bound;
use std::sync::Arc;

/// The most chunk versions that one step deletes.
const STEP_VERSIONS: usize = 1024;
/// A step ends once its blocks touch this many slabs. Each slab adds about 150 bytes to the batch.
const STEP_SLABS: usize = 8192;
/// For at least this many rows, one RocksDB range deletion replaces the deletions of single keys.
/// Many small ranges would slow down RocksDB's reads.
const RANGE_ROWS_MIN: u32 = 1024;

/// A version, and the mask of its rows.
pub(super) type VersionRows = (VersionKey, u16);

/// One step of a deletion.
#[derive(Default)]
pub(super) struct DeletionStep {
    pub(super) batch: Batch,
    /// How many versions it deletes.
    pub(super) versions: usize,
    /// The data blocks of the deleted versions, which become free once the batch is durable.
    pub(super) blocks: BlockSet,
}

const fn first_version(layer: LayerId) -> VersionKey {
    VersionKey::new(layer, ChunkIndex(0), VolumeSeq(0))
}

/// The versions that a checkpoint may delete next, in order.
pub(super) fn next_versions(state: &CopysetState) -> Vec<VersionRows> {
    let all = state.deleted_layers().flat_map(|layer| state.deleted_versions(first_version(layer)));
    all.map(|(key, record)| (key, record.rows)).take(STEP_VERSIONS).collect()
}

impl ChunkStore {
    /// Whether a layer or a replica is being deleted.
    pub(super) fn is_deleting(&self) -> bool {
        let deletes =
            |copyset: &Arc<CopysetStore>| copyset.fault().is_none() && copyset.is_deleting();
        self.removing.try_lock().is_err() || self.open_copysets().iter().any(deletes)
    }

    /// Builds the step that deletes the first few of `versions`. They must be sorted, and belong to
    /// layers that are being deleted entirely. `dirty` returns the rows that differ from their
    /// stored form. Does blocking IO.
    pub(super) fn deletion_step<'a>(
        &self,
        copyset: CopysetId,
        versions: &[VersionRows],
        dirty: impl Fn(RowKey) -> Option<&'a Row>,
    ) -> Result<DeletionStep> {
        let mut step = DeletionStep::default();
        let mut rows = 0;
        for &(version, mask) in versions {
            let mut clean = 0;
            for number in rows_of(mask) {
                match dirty(version.row(number)) {
                    Some(row) => step.blocks.extend(row.extents()),
                    None => clean |= 1 << number,
                }
            }
            for (_, row) in index::read_version(&*self.meta, copyset, version, clean)? {
                match row {
                    Some(row) => step.blocks.extend(row.extents()),
                    None => index::request_bitmap_rebuild(&mut step.batch),
                }
            }
            step.versions += 1;
            rows += mask.count_ones();
            if rows >= self.tuning.deletion_rows || step.blocks.slabs().len() >= STEP_SLABS {
                break;
            }
        }
        for run in versions[..step.versions].chunk_by(|a, b| a.0.at.layer == b.0.at.layer) {
            let is_long =
                run.iter().map(|(_, mask)| mask.count_ones()).sum::<u32>() >= RANGE_ROWS_MIN;
            if is_long {
                let end = prefix_end(&run[run.len() - 1].0.encode(copyset));
                step.batch.delete_range(TABLE_ROW, &run[0].0.encode(copyset), end.as_deref());
            }
            for &(key, mask) in run {
                index::delete_version(
                    &mut step.batch,
                    copyset,
                    key,
                    if is_long { 0 } else { mask },
                );
            }
        }
        Ok(step)
    }

    /// Deletes all records of a closed replica, and frees its stored blocks.
    pub(super) async fn delete_records(self: &Arc<Self>, copyset: CopysetId) -> Result<()> {
        let prefix = copyset.0.to_be_bytes();
        let none = BlockSet::default;
        let mut last_batch = Batch::new();
        let mut after = prefix.to_vec();
        loop {
            let throttle = self.removing.lock().await;
            throttle.pass(0).await;
            let _work = throttle.work(&self.guests);
            let store = Arc::clone(self);
            let next = blocking(move || store.replica_step(copyset, &after)).await;
            let Some((step, end)) = next.inspect_err(|error| self.note(error))? else { break };
            after = end;
            match index::unless_damaged(self.commit(step.batch, none(), step.blocks).await)? {
                Some(blocks) => self.pool.free(&blocks).await,
                // The replica's block addresses are corrupt, so some may belong to other replicas.
                // Free nothing more, and rebuild the bitmap at the next start.
                None => {
                    index::request_bitmap_rebuild(&mut last_batch);
                    break;
                }
            }
        }
        failpoint::hit_async("replica-deletion").await;
        for table in [TABLE_COPYSET, TABLE_LAYER, TABLE_VERSION, TABLE_ROW] {
            last_batch.delete_prefix(table, &prefix);
        }
        self.commit(last_batch, none(), none()).await.map(drop)
    }

    /// Builds the deletion step for the versions after the key `after`, and returns it with its
    /// last key. Returns `None` if no versions remain. Does blocking IO.
    fn replica_step(
        &self,
        copyset: CopysetId,
        after: &[u8],
    ) -> Result<Option<(DeletionStep, Vec<u8>)>> {
        let end = prefix_end(&copyset.0.to_be_bytes());
        let records =
            self.meta.scan(TABLE_VERSION, Bound::Excluded(after), end.as_deref(), STEP_VERSIONS)?;
        let Some((first, _)) = records.first() else { return Ok(None) };
        let sound = records.iter().map_while(|(key, record)| index::decode_version(key, record));
        let versions: Vec<_> = sound.map(|(_, key, record)| (key, record.rows)).collect();
        let mut step = self.deletion_step(copyset, &versions, |_| None)?;
        if versions.is_empty() {
            step.batch.delete(TABLE_VERSION, first);
            index::request_bitmap_rebuild(&mut step.batch);
        }
        let last = records[step.versions.saturating_sub(1)].0.clone();
        Ok(Some((step, last)))
    }
}

impl CopysetStore {
    /// Whether deleted layers still have data here. Each checkpoint frees some of it.
    pub fn is_deleting(&self) -> bool {
        self.state().deleted_layers().next().is_some()
    }

    /// The data blocks that a deleted layer still has.
    pub(super) async fn deleted_blocks(&self, layer: LayerId) -> u64 {
        let mut blocks = 0;
        let mut next = Some(first_version(layer));
        while let Some(from) = next {
            tokio::task::yield_now().await;
            let state = self.state();
            let mut rest = state.deleted_versions(from);
            let some = rest.by_ref().take(WALK_VERSIONS);
            blocks += some.map(|(_, record)| u64::from(record.blocks)).sum::<u64>();
            next = rest.next().map(|(key, _)| key);
        }
        blocks
    }
}
