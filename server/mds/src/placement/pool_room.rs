//! Estimates whether a volume fits into another pool. Byte counts are for one replica.
//!
//! Invariant: a wrong estimate cannot harm guests, because chunkservers refuse a pool move's writes
//! before their disks are full.

use super::segments::Segments;
use super::space::Spaces;
use crate::call::convert::count_of;
use crate::call::error::Result;
use crate::core::Core;
use crate::memory::liveness::Liveness;
use ogee_common::id::{LayerId, VolumeId};
use ogee_mds_machine::Step;
use ogee_mds_machine::layers::rows::LayerRow;
use ogee_mds_machine::placement::rows::{OutRow, PoolRow};
use ogee_mds_machine::placement::topology;
use ogee_mds_machine::pool_moves::refusal::PoolMoveRefusal;
use ogee_mds_machine::pool_moves::rows::PoolMoveRow;
use ogee_mds_machine::pool_moves::templates::{self, Foundation};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::namespace::VolumeSelector;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::volumes::{info, namespace};
use ogee_mds_machine::{layers, pool_moves, snapshots};
use ogee_proto::mds;
use std::collections::BTreeSet;
use std::sync::Arc;

pub(crate) struct PoolRoom {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) spaces: Arc<Spaces>,
    pub(crate) segments: Arc<Segments>,
}

impl PoolRoom {
    fn room_bytes(&self, tx: &Tx<'_>, pool: &PoolRow) -> Step<u64> {
        let mut disks = vec![];
        for (id, row) in topology::chunkservers_of(tx, &pool.name)? {
            // A disk that has not reported yet counts as empty, so that a new leader does not fail
            // moves for lack of reports.
            let vitals = self.live.vitals(id).0.filter(|v| v.capacity_bytes > 0);
            let file_system_id = vitals.as_ref().map_or(0, |v| v.file_system.id);
            let (free_bytes, reserve_bytes) =
                vitals.map_or((row.capacity_bytes, 0), |v| (v.free_bytes, v.reserve_bytes));
            if !tx.has::<OutRow>(&id)? {
                disks.push(mds::Chunkserver {
                    pool: row.pool,
                    zone: row.zone,
                    free_bytes: Some(free_bytes),
                    reserve_bytes,
                    file_system_id,
                    ..Default::default()
                });
            }
        }
        let pool =
            mds::Pool { name: pool.name.clone(), replicas: pool.replicas, ..Default::default() };
        Ok(pool.bulk_room_bytes(&disks))
    }

    /// Fails with `NotFound`, or with `NoSpace` unless the pool can take so much.
    pub(crate) fn require(&self, pool: &str, needed_bytes: u64) -> Result<()> {
        self.core.read(|tx| {
            let room_bytes = self.room_bytes(tx, &tx.expect(&namespace::pool(tx, pool)?)?)?;
            if needed_bytes <= room_bytes {
                return Ok(());
            }
            Err(PoolMoveRefusal::NoRoom { pool: pool.to_owned(), room_bytes, needed_bytes }.into())
        })
    }

    /// Like [`Self::require`], for a clone of a volume or of one of its snapshots.
    pub(crate) fn require_for_clone(
        &self,
        pool: &str,
        path: &str,
        snapshot: Option<&str>,
    ) -> Result<()> {
        let needed_bytes = self.core.read(|tx| {
            let pool = namespace::pool(tx, pool)?;
            let (id, size_bytes) = match snapshot {
                Some(name) => {
                    let (_, it) = snapshots::find(tx, path, name)?;
                    let start = templates::foundation(tx, it.as_parent(), it.size_bytes, pool)?;
                    if start.parent.is_some() {
                        return self.bytes_to_copy(tx, it.layer, &start);
                    }
                    (it.layer, it.size_bytes)
                }
                None => namespace::volume(tx, path).map(|(_, v)| (v.layer, v.size_bytes))?,
            };
            let stays = tx.expect::<LayerRow>(&id)?.pool == pool;
            Ok(if stays { 0 } else { self.visible_bytes(tx, id)?.min(size_bytes) })
        })?;
        self.require(pool, needed_bytes)
    }

    /// Estimates the data that a reader of the layer sees, for one replica: the bytes visible at
    /// the newest seq of the layer and of each of its ancestors.
    fn visible_bytes(&self, tx: &Tx<'_>, id: LayerId) -> Step<u64> {
        let layer: LayerRow = tx.expect(&id)?;
        let chain = layers::ancestry(tx, &layer)?.into_iter().map(|parent| parent.layer);
        let stored_bytes: u64 = chain.chain([id]).map(|id| self.spaces.layer_bytes(id)[0]).sum();
        Ok(stored_bytes / u64::from(tx.expect::<PoolRow>(&layer.pool)?.replicas))
    }

    /// The bytes of a template's layer and its ancestors that the new pool does not have yet.
    fn bytes_to_copy(&self, tx: &Tx<'_>, layer: LayerId, start: &Foundation) -> Step<u64> {
        Ok(match (&start.parent, start.template) {
            (None, _) => self.visible_bytes(tx, layer)?,
            (Some(_), None) => 0,
            (Some(there), Some(_)) => {
                self.visible_bytes(tx, layer)?.saturating_sub(self.visible_bytes(tx, there.layer)?)
            }
        })
    }

    /// Fails with `NotFound`.
    pub(crate) fn plan(&self, id: VolumeId, pool: &str) -> Result<mds::PoolMovePlan> {
        self.core.read(|tx| {
            let (_, volume) = VolumeSelector::Number(id).find(tx)?;
            let from: PoolRow = tx.expect(&volume.pool)?;
            let to_id = namespace::pool(tx, pool)?;
            let to: PoolRow = tx.expect(&to_id)?;
            let own = pool_moves::layers_of(tx, id)?;
            let mut stored_bytes = 0;
            let mut shared_bytes = 0;
            let mut stays_clone = false;
            let mut clones = BTreeSet::new();
            for layer in &own {
                let [newest_bytes, older_bytes, _] = self.spaces.layer_bytes(*layer);
                stored_bytes += newest_bytes + older_bytes;
                let parent = tx.expect::<LayerRow>(layer)?.parent;
                if let Some(parent) = parent.filter(|parent| !own.contains(&parent.layer)) {
                    let start = templates::foundation(tx, parent, volume.size_bytes, to_id)?;
                    stays_clone |= start != Foundation::default();
                    shared_bytes +=
                        self.bytes_to_copy(tx, parent.layer, &start)?.min(volume.size_bytes);
                }
                clones.append(&mut templates::clones_of(tx, *layer)?);
            }
            let shown = info::volume(tx, id, &volume)?;
            let parent_name = shown.parent_ids.map(|(_, parent)| templates::last_name(tx, parent));
            Ok(mds::PoolMovePlan {
                volume: id.0,
                snapshots: volume.snapshots,
                copy_bytes: stored_bytes / u64::from(from.replicas) + shared_bytes,
                room_bytes: self.room_bytes(tx, &to)?,
                parent: shown.parent,
                parent_name: parent_name.transpose()?.unwrap_or_default(),
                shared_bytes,
                stays_clone,
                descendants: vec![],
                clones: count_of(clones.len()),
                from_replicas: from.replicas,
                to_replicas: to.replicas,
                from_pool: from.name,
                to_pool: to.name,
            })
        })
    }

    /// Fails with `InUse` unless all copysets of a move's target could serve the guest now.
    pub(crate) fn require_fit_target(&self, volume: VolumeId) -> Result<()> {
        let (pool, name, mut unfit) = self.core.read(|tx| {
            let row: PoolMoveRow = tx.get(&volume)?.ok_or(CommandRefusal::PlanOutdated)?;
            let VolumeRow { pool, layer, .. } = tx.expect(&row.target)?;
            let copysets = layers::copysets(tx, layer, &tx.expect(&layer)?)?;
            Ok((pool, tx.expect::<PoolRow>(&pool)?.name, copysets))
        })?;
        let candidates = self.segments.candidates(pool).unwrap_or_default();
        for fit in candidates.iter().filter(|copyset| copyset.weight > 0) {
            unfit.remove(&fit.id);
        }
        if unfit.is_empty() && !candidates.is_empty() {
            return Ok(());
        }
        Err(CommandRefusal::PoolMove(PoolMoveRefusal::PoolUnfit { pool: name }).into())
    }
}
