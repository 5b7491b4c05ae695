//! The health of the cluster as its MDS leader sees it, for `ogee status` and the metrics.

use super::convert::count_of;
use super::{Core, Result};
use crate::machine::Step;
use crate::machine::row::{
    ClusterRow, CopysetRow, DeletedVolumeRow, OutdatedRow, PoolRow, TaskRow, VolumeRow,
};
use crate::machine::tx::Tx;
use crate::rebuild::ClusterScene;
use crate::refusal::CommandRefusal;
use ogee_common::id::CopysetId;
use ogee_proto::{feature_level, mds};
use std::collections::HashMap;

#[derive(Debug, Clone, Copy)]
pub(super) struct CopysetHealth {
    /// It has a leader that can commit.
    led: bool,
    /// It has no leader or no majority, so its IO waits.
    stopped: bool,
    /// A replica is on a full disk, so it takes no new data.
    full: bool,
    /// It lacks a replica, and losing one more stops it.
    at_risk: bool,
    /// A replica is down, damaged or being drained.
    degraded: bool,
    /// Replicas that are up but do not catch up.
    stuck: usize,
}

impl CopysetHealth {
    pub(super) fn word(self) -> &'static str {
        let worst_first = [
            (self.stopped, "stopped"),
            (self.full, "full"),
            (self.at_risk, "at-risk"),
            (self.degraded, "degraded"),
        ];
        worst_first.iter().find(|(applies, _)| *applies).map_or("ok", |(_, word)| word)
    }
}

/// The part of the status that is in the tables.
fn recorded(tx: &Tx<'_>) -> Step<mds::ClusterStatusReply> {
    let cluster: ClusterRow = tx.get(&())?.ok_or(CommandRefusal::NotFormed)?;
    let deleted: HashMap<_, _> = tx.all::<DeletedVolumeRow>()?.into_iter().collect();
    let pools: HashMap<_, _> = tx.all::<PoolRow>()?.into_iter().collect();
    let mut volumes = tx.all::<VolumeRow>()?;
    volumes.retain(|(id, _)| !deleted.contains_key(id));
    let provisioned = volumes.iter().map(|(_, volume)| {
        volume.size_bytes * u64::from(pools.get(&volume.pool).map_or(1, |pool| pool.replicas))
    });
    Ok(mds::ClusterStatusReply {
        cluster: cluster.cluster.to_vec().into(),
        volumes: count_of(volumes.len()),
        provisioned_bytes: provisioned.fold(0, u64::saturating_add),
        tasks: count_of(tx.all::<TaskRow>()?.len()),
        outdated_by: tx.get::<OutdatedRow>(&())?.map_or(0, |row| row.chunkserver.0),
        ..mds::ClusterStatusReply::default()
    })
}

impl Core {
    /// In the order of `scene.copysets`.
    pub(super) fn copyset_health(&self, scene: &ClusterScene) -> Vec<CopysetHealth> {
        let is_up = |id| self.live.is_up(id);
        let full = self.live.full();
        let judge = |(id, row): &(CopysetId, CopysetRow)| {
            let hosts = || row.replicas.iter().map(|r| r.chunkserver);
            let stuck = hosts().filter(|on| self.live.is_stuck(*id, *on)).count();
            let working = scene.working(row).saturating_sub(stuck);
            let all = row.replicas.len();
            let has_majority = 2 * working > all;
            let leader = self.live.leader(*id).chunkserver;
            let led = has_majority && leader.0 != 0 && is_up(leader);
            // A copyset counts as leaderless only after all its live replicas have reported.
            let all_reported = hosts().all(|on| self.live.heard_of(on) || !is_up(on));
            CopysetHealth {
                led,
                stopped: !has_majority || !led && all_reported,
                full: hosts().any(|on| full.contains(&on)),
                at_risk: working < all && has_majority && 2 * (working - 1) <= all,
                degraded: scene.to_replace(row).next().is_some() || !hosts().all(is_up),
                stuck,
            }
        };
        scene.copysets.iter().map(judge).collect()
    }

    pub(crate) async fn cluster_status(&self) -> Result<mds::ClusterStatusReply> {
        self.lead_even_if_outdated().await?;
        self.known_status(&self.scene()?)
    }

    /// The status as this node knows it, without a check that it still leads.
    pub(crate) fn known_status(&self, scene: &ClusterScene) -> Result<mds::ClusterStatusReply> {
        let term = self.log.lead().borrow().term;
        let (mut nodes, mds_may_fail) = self.mds_nodes()?;
        nodes.retain(|node| node.role != "removed");
        let health = self.copyset_health(scene);
        let copysets =
            |test: fn(&CopysetHealth) -> bool| count_of(health.iter().filter(|h| test(h)).count());
        let up = || scene.chunkservers.iter().filter(|(_, c)| c.up).map(|(id, _)| *id);
        let in_use = || scene.chunkservers.iter().filter(|(_, c)| !c.out);
        let rooms = || in_use().filter_map(|(id, c)| Some((id.0, c.room?)));
        let nearly_full = rooms().filter(|(_, room)| room.is_nearly_full());
        let daemons = self.daemon_versions()?;
        let older = daemons.iter().filter(|d| d.up && d.level < feature_level());
        Ok(mds::ClusterStatusReply {
            mds: nodes,
            mds_may_fail,
            applied: self.log.applied(),
            term: term.0,
            copysets: count_of(health.len()),
            copysets_with_leader: copysets(|h| h.led),
            copysets_degraded: copysets(|h| h.degraded),
            copysets_stopped: copysets(|h| h.stopped),
            copysets_at_risk: copysets(|h| h.at_risk),
            replicas_stuck: count_of(health.iter().map(|h| h.stuck).sum()),
            chunkservers: count_of(scene.chunkservers.len()),
            chunkservers_up: count_of(up().count()),
            chunkservers_unheard: count_of(up().filter(|id| !self.live.heard_of(*id)).count()),
            chunkservers_full: count_of(self.live.full().len()),
            slow: up().filter(|id| self.live.slow(*id).is_some()).map(|id| id.0).collect(),
            nearly_full: nearly_full.map(|(id, _)| id).collect(),
            capacity_bytes: rooms().map(|(_, room)| room.capacity_bytes).sum(),
            free_bytes: rooms().map(|(_, room)| room.free_bytes).sum(),
            moves: count_of(scene.moves.len()),
            moves_waiting: count_of(scene.waiting()),
            orphans: count_of(self.live.orphans().len()),
            schedules_failing: count_of(self.schedules_failing()?),
            upgrading: self.level()? < feature_level(),
            daemons_older: count_of(older.count()),
            ..self.read(recorded)?
        })
    }
}
