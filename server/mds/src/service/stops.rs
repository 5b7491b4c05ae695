//! Whether chunkservers may be stopped for a while: would every copyset keep a majority?
//!
//! Stricter than `ogee status`: a replica counts only if its chunkserver has been up for a while,
//! has caught up, and reports after the question was asked. Right after a stop or a restart the
//! answer is therefore no, and a script that restarts one daemon after the other waits long enough.

use super::moves::STEADY_FOR;
use super::{Core, Result, names};
use crate::balance::BEHIND_MAX;
use crate::machine::row::ReplicaRow;
use crate::rebuild::ClusterScene;
use crate::refusal::CommandRefusal;
use ogee_common::clock;
use ogee_common::id::{ChunkserverId, CopysetId};
use ogee_common::limits::HEARTBEAT_INTERVAL;
use ogee_proto::mds;
use std::collections::HashSet;

/// How many heartbeats a chunkserver may miss. Their time fits into one attempt of a client.
const HEARTBEATS_AWAITED: u32 = 3;

impl Core {
    pub(crate) async fn check_stop(&self, r: mds::CheckStopRequest) -> Result<mds::CheckStopReply> {
        // Outdated metadata lists the wrong replicas and could wrongly answer yes.
        self.lead().await?;
        let asked = clock::now();
        let steady = self.live.steady(STEADY_FOR);
        while !steady.iter().all(|id| self.live.heard_after(*id, asked))
            && asked.elapsed() < HEARTBEAT_INTERVAL * HEARTBEATS_AWAITED
        {
            tokio::time::sleep(HEARTBEAT_INTERVAL / 10).await;
        }
        let scene = self.scene()?;
        let mut stopped = HashSet::new();
        for id in r.chunkservers {
            let id = ChunkserverId(names::id("chunkserver", id)?);
            if !scene.chunkservers.contains_key(&id) {
                return Err(CommandRefusal::NoSuchChunkserver(id).into());
            }
            stopped.insert(id);
        }
        let is_current = |copyset: CopysetId, id: ChunkserverId| {
            let leader = self.live.leader(copyset).chunkserver;
            // Without a leader there is no way to tell which replicas have caught up.
            leader.0 != 0
                && scene.chunkservers.get(&id).is_some_and(|c| c.up && c.steady)
                && self.live.heard_after(id, asked)
                && self.live.applied(copyset, id) + BEHIND_MAX >= self.live.applied(copyset, leader)
        };
        Ok(effect_of_stop(&scene, &stopped, is_current))
    }
}

/// Counts the copysets without a majority of current replicas, now and after the stop.
fn effect_of_stop(
    scene: &ClusterScene,
    stopped: &HashSet<ChunkserverId>,
    is_current: impl Fn(CopysetId, ChunkserverId) -> bool,
) -> mds::CheckStopReply {
    let mut reply =
        mds::CheckStopReply { steady_seconds: STEADY_FOR.as_secs(), ..Default::default() };
    for (copyset, row) in &scene.copysets {
        let lacks_majority = |members: &[ReplicaRow], without: &HashSet<ChunkserverId>| {
            let works = |r: &&ReplicaRow| {
                !scene.failed.contains(&r.replica)
                    && !without.contains(&r.chunkserver)
                    && is_current(*copyset, r.chunkserver)
            };
            2 * members.iter().filter(works).count() <= members.len()
        };
        // A replica that is up may be serving guests, even if this leader cannot vouch for it yet.
        let is_hit = |r: &ReplicaRow| {
            stopped.contains(&r.chunkserver) && scene.chunkservers[&r.chunkserver].up
        };
        let stops =
            |members: &[ReplicaRow]| members.iter().any(is_hit) && lacks_majority(members, stopped);
        // During a move, the group may already have its new voters.
        let moving = scene.moves.get(copyset);
        let after = moving.map_or_else(Vec::new, |moving| moving.members_after(row));
        reply.copysets += 1;
        reply.stopped_now += u32::from(lacks_majority(&row.replicas, &HashSet::new()));
        reply.stopped_then += u32::from(stops(&row.replicas) || stops(&after));
    }
    reply
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rebuild::tests::{moving, scene};

    #[test]
    fn the_target_of_a_move_may_be_a_voter_already() {
        let mut scene = scene(&[0, 1, 2, 2], &[&[1, 2, 3]]);
        let target = HashSet::from([ChunkserverId(4)]);
        let all_but_the_first = |_: CopysetId, id: ChunkserverId| id.0 != 1;
        assert_eq!(effect_of_stop(&scene, &target, all_but_the_first).stopped_then, 0);
        scene.moves.insert(CopysetId(1), moving(1, 3, 4));
        assert_eq!(effect_of_stop(&scene, &target, all_but_the_first).stopped_then, 1);
        assert_eq!(effect_of_stop(&scene, &target, |_, _| true).stopped_then, 0);
    }
}
