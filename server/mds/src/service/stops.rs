//! Whether chunkservers may be stopped for a while: would every copyset keep a majority?
//!
//! Stricter than `ogee status`: a replica counts only if its chunkserver has been up for a while
//! and it has caught up. Right after a restart the answer is therefore no, and a script that
//! restarts one daemon after the other waits long enough.

use super::moves::STEADY_FOR;
use super::status::CallError;
use super::{Core, names};
use crate::balance::BEHIND_MAX;
use crate::refusal::CommandRefusal;
use ogee_common::id::{ChunkserverId, CopysetId};
use ogee_proto::mds;
use std::collections::HashSet;

impl Core {
    pub(crate) async fn check_stop(
        &self,
        r: mds::CheckStopRequest,
    ) -> Result<mds::CheckStopReply, CallError> {
        // Outdated metadata lists the wrong replicas and could wrongly answer yes.
        self.lead().await?;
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
            let steady = scene.chunkservers.get(&id).is_some_and(|c| c.up && c.steady);
            // Without a leader there is no way to tell which replicas have caught up.
            leader.0 != 0
                && steady
                && self.live.applied(copyset, id) + BEHIND_MAX >= self.live.applied(copyset, leader)
        };
        let mut reply = mds::CheckStopReply {
            steady_seconds: STEADY_FOR.as_secs(),
            ..mds::CheckStopReply::default()
        };
        for (copyset, row) in &scene.copysets {
            let good = row.replicas.iter().filter(|r| !scene.failed.contains(&r.replica));
            let good: Vec<ChunkserverId> =
                good.map(|r| r.chunkserver).filter(|id| is_current(*copyset, *id)).collect();
            let left = good.iter().filter(|id| !stopped.contains(id)).count();
            let (now, then) = (2 * good.len() > row.replicas.len(), 2 * left > row.replicas.len());
            reply.copysets += 1;
            reply.stopped_now += u32::from(!now);
            // A replica that is up may be serving guests, even if this leader cannot vouch for it yet.
            let is_hit = |id| stopped.contains(&id) && scene.chunkservers[&id].up;
            reply.stopped_then +=
                u32::from(!then && row.replicas.iter().any(|r| is_hit(r.chunkserver)));
        }
        Ok(reply)
    }
}
