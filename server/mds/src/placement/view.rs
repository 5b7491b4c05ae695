//! Collects the planners' input from the rows and from what the chunkservers report.

use super::space::Spaces;
use crate::call::error::Result;
use crate::core::Core;
use crate::memory::liveness::{Liveness, STEADY_FOR};
use ogee_common::id::ReplicaId;
use ogee_mds_machine::chunkservers::rows::{ChunkserverRow, DiskRow, MaintenanceRow};
use ogee_mds_machine::placement;
use ogee_mds_machine::placement::rows::{
    CopysetRow, FallbackRow, MoveRow, OutReason, OutRow, PoolNameRow, PoolRow, RebalancePausedRow,
};
use ogee_mds_planners::drives::SharedDrives;
use ogee_mds_planners::rebuild::{CandidateDisk, ClusterView};
use ogee_mds_planners::room::DiskRoom;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Describes the cluster for the planners.
pub(crate) struct Views {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) spaces: Arc<Spaces>,
    /// Copysets that one chunkserver may hold.
    pub(crate) copysets_max: u32,
}

impl Views {
    /// Collects the planners' input.
    pub(crate) fn view(&self) -> Result<ClusterView> {
        self.core.read(|tx| {
            let mut view = ClusterView {
                pools: tx.all::<PoolRow>()?.into_iter().collect(),
                copysets: tx.all::<CopysetRow>()?,
                moves: tx.all::<MoveRow>()?.into_iter().collect(),
                copysets_max: self.copysets_max,
                ..ClusterView::default()
            };
            for ((copyset, _), FallbackRow(kept)) in tx.all::<FallbackRow>()? {
                view.fallbacks.insert((copyset, kept.chunkserver));
            }
            for (id, row) in &view.copysets {
                if let Some(sole) = placement::sole(tx, *id)? {
                    let members = row.replicas.iter().map(|member| member.replica);
                    view.stale.extend(members.filter(|member| *member != sole));
                }
            }
            let steady = self.live.steady(STEADY_FOR);
            view.rebalance_paused = tx.has::<RebalancePausedRow>(&())?;
            let leaders =
                view.copysets.iter().map(|(id, _)| (*id, self.live.leader(*id).chunkserver));
            view.leaders = leaders.collect();
            let rows = tx.all::<ChunkserverRow>()?;
            view.drives = SharedDrives::new(rows.iter().map(|(id, row)| (*id, row.shared_drive())));
            for (id, row) in rows {
                let pool = tx.get::<PoolNameRow>(&row.pool)?.map(|PoolNameRow(pool)| pool);
                let up = self.live.is_up(id);
                let vitals = self.live.vitals(id).0;
                let room = vitals.as_ref().filter(|v| v.capacity_bytes > 0).map(|v| {
                    let used_bytes = v.capacity_bytes.saturating_sub(v.free_bytes);
                    DiskRoom {
                        capacity_bytes: v.capacity_bytes,
                        free_bytes: if v.full { 0 } else { v.free_bytes },
                        data_bytes: self.spaces.data_bytes(id).unwrap_or(used_bytes),
                    }
                });
                view.failed.extend(vitals.filter(|_| up).into_iter().flat_map(|v| v.failed));
                let in_maintenance = tx.has::<MaintenanceRow>(&row.host)?;
                let steady = steady.contains(&id) && !in_maintenance;
                let reason = tx.get::<OutRow>(&id)?.map(|out| out.reason);
                let disk = tx.get::<DiskRow>(&id)?.unwrap_or_default();
                if disk.is_failing() {
                    view.failing.extend(view.drives.of(id));
                } else if matches!(reason, Some(OutReason::Failing | OutReason::Flapping))
                    || disk.hangs()
                {
                    view.failing.insert(id);
                }
                let out = reason.is_some();
                let candidate =
                    CandidateDisk { zone: row.zone, pool, up, steady, out, in_maintenance, room };
                view.chunkservers.insert(id, candidate);
            }
            view.replica_bytes =
                self.spaces.replica_bytes(|id| view.chunkservers.get(&id).is_some_and(|c| c.up));
            Ok(view)
        })
    }

    /// Replicas that chunkservers report as damaged or missing.
    pub(crate) fn failed_replicas(&self) -> Result<BTreeSet<ReplicaId>> {
        let up =
            self.core.rows::<ChunkserverRow>()?.into_iter().filter(|(id, _)| self.live.is_up(*id));
        Ok(up.filter_map(|(id, _)| self.live.vitals(id).0).flat_map(|v| v.failed).collect())
    }
}
