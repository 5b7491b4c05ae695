//! One timer that drives the heartbeats and elections of all groups in a process.
//!
//! openraft's own tick wakes each group's core forty times a second; here an idle follower costs
//! one comparison. All heartbeats start in the same tick, as one frame per peer.

use crate::election::timer::Tick;
use crate::heartbeat;
use crate::replica::Replicas;
use crate::transport::links::Links;
use crate::tuning::RaftTuning;
use ogee_common::clock::{self, Instant};
use std::sync::Arc;
use std::time::Duration;

/// After the last entry has arrived, every tick runs the replicas' periodic work for this long.
/// That is long enough for all deferred entries to be delivered, and an idle process then skips the
/// work.
const MAINTAIN_FOR: Duration = Duration::from_millis(200);
/// After one tick has been delayed by half a heartbeat interval, the process counts as short of CPU
/// for this long, and its leaders renew their leases early.
const STARVED_FOR: Duration = Duration::from_secs(10);

pub(crate) struct Ticker {
    tuning: RaftTuning,
    last: Instant,
    heartbeat_at: Instant,
    /// No replica's election timer can expire before this time, so ticks skip checking them. Each
    /// check would cost a cache miss.
    quiet_until: Instant,
    activity: u64,
    active_at: Instant,
    starved_until: Instant,
}

impl Ticker {
    pub(crate) fn new(tuning: RaftTuning) -> Self {
        let now = clock::now();
        Self {
            tuning,
            last: now,
            heartbeat_at: now,
            quiet_until: now,
            activity: 0,
            active_at: now,
            starved_until: now,
        }
    }

    /// Runs one tick. `activity` grows whenever a replica gets entries or learns of a commit.
    pub(crate) fn tick(
        &mut self,
        replicas: &Replicas,
        links: &Arc<Links>,
        activity: u64,
        has_lost_peer: bool,
    ) {
        let now = clock::now();
        // Start no elections right after this process has stalled, because the leader's heartbeats
        // may still be unread in the sockets.
        let has_stalled = now.saturating_duration_since(self.last) > self.tuning.heartbeat;
        if now > self.last + self.tuning.heartbeat / 2 {
            self.starved_until = now + STARVED_FOR;
        }
        let is_starved = now < self.starved_until;
        if self.activity != activity {
            self.activity = activity;
            self.active_at = now;
        }
        // Use the time of the previous tick instead of the current time, so that the periodic work
        // still runs once after a pause longer than `MAINTAIN_FOR`.
        if self.last < self.active_at + MAINTAIN_FOR {
            replicas.for_each(|replica| replica.maintain(now));
        }
        self.last = now;
        let heartbeat = now >= self.heartbeat_at;
        if heartbeat {
            // Count from the scheduled time, so that a late tick does not slow the heartbeat.
            self.heartbeat_at = (self.heartbeat_at + self.tuning.heartbeat).max(now);
        }
        if !has_lost_peer && !heartbeat && now < self.quiet_until {
            return;
        }
        self.quiet_until = now + self.tuning.lease();
        replicas.for_each(|replica| {
            replica.tick(Tick { now, heartbeat, has_stalled, is_starved });
            self.quiet_until = self.quiet_until.min(replica.timer.quiet_until());
        });
        if heartbeat {
            heartbeat::send(replicas, links);
        }
    }
}
