//! The timing settings of the Raft layer and their constraints.
//!
//! Invariants: a follower's lease outlasts several heartbeats ([`RaftTuning::validate`]). A
//! leader's lease never outlasts its followers'. openraft uses the upper election timeout for both;
//! the leader counts from sending and the follower from receipt.

use ogee_common::sim;
use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use std::time::Duration;

/// Raft settings. The defaults suit a busy two-core machine with a p99 flush time of up to 50 ms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftTuning {
    /// Interval between heartbeats to idle followers. Default 200 ms, or four per lease.
    pub heartbeat: Duration,
    /// Minimum delay between the end of the lease and an election. Default 500 ms: ten times the
    /// p99 flush and, together with the lease, more than six heartbeats.
    pub election_min: Duration,
    /// Upper bound of that delay, and also the lease. A follower grants no vote for this long after
    /// it hears from a leader, so a leader that reached a majority can serve reads alone. Default
    /// 900 ms. A killed leader, detected by its closed connections, is replaced when the lease
    /// expires; a hung leader within two leases.
    pub election_max: Duration,
    /// Interval between timer checks. Default 25 ms. All groups share the tick, so that one system
    /// call sends their heartbeats.
    pub tick: Duration,
    /// When the leader's process disconnects, its followers start their elections this far apart to
    /// avoid a split vote. Default 60 ms, enough for a vote and its flush.
    pub election_step: Duration,
    /// Entries that may stay in the log after a checkpoint, so that a briefly offline follower
    /// needs no snapshot. This bounds memory (100 bytes each); [`crate::RaftProcess::trim_log`]
    /// bounds disk space. Default 65,536, or 64 in a simulation to provoke snapshots.
    pub tail_entries: u64,
    /// Which shortcuts around openraft are used. Default: all.
    pub fast_path: FastPath,
}

/// The switches of the fast path (`docs/internals/fast-path.md`). Any combination works, and the
/// replicas of a group need not agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FastPath {
    /// A leader reserves log slots, and commits and applies their commands itself (ADR 0022).
    pub reserved_slots: bool,
    /// A follower logs and acknowledges entries before openraft sees them (ADR 0021).
    pub deferred_appends: bool,
    /// A leader batches the messages that no commit waits for (ADR 0021).
    pub lazy_replication: bool,
}

impl FastPath {
    /// For groups with many small commands.
    pub const ON: Self =
        Self { reserved_slots: true, deferred_appends: true, lazy_replication: true };
    /// Plain openraft appends, commits and applies every entry.
    pub const OFF: Self =
        Self { reserved_slots: false, deferred_appends: false, lazy_replication: false };
}

impl Default for RaftTuning {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(200),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(900),
            tick: Duration::from_millis(25),
            election_step: Duration::from_millis(60),
            tail_entries: if sim::is_scaled_down() { 64 } else { 65_536 },
            fast_path: FastPath::ON,
        }
    }
}

/// Why the timing settings are inconsistent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TuningError {
    /// `election_min` must be below `election_max`.
    #[error("the lower election timeout must be below the upper one")]
    ElectionOrder,
    /// `election_min` must exceed twice the heartbeat and a tick.
    #[error("the lower election timeout must exceed two heartbeats and a tick")]
    HeartbeatTooLong,
    /// `tick` must be at least 1 ms and at most half the heartbeat.
    #[error("the tick must be at least 1 ms and at most half a heartbeat")]
    Tick,
}

impl RaftTuning {
    /// Checks the timing settings and returns the first violated rule.
    pub fn validate(&self) -> Result<(), TuningError> {
        if self.election_min >= self.election_max {
            return Err(TuningError::ElectionOrder);
        }
        if self.tick < Duration::from_millis(1) || self.tick * 2 > self.heartbeat {
            return Err(TuningError::Tick);
        }
        // openraft skips a heartbeat shortly after other traffic, so the gap between two contacts
        // can reach 1.5 heartbeat intervals. The election timeout must be safely above that.
        if self.election_min <= self.heartbeat * 2 + self.tick {
            return Err(TuningError::HeartbeatTooLong);
        }
        Ok(())
    }

    /// How long no other leader can be elected after a majority heard from the current one.
    pub(crate) fn lease(&self) -> Duration {
        self.election_max
    }

    /// The part of the lease that a leader uses for reads. The rest is a margin for clock drift.
    pub(crate) fn read_lease(&self) -> Duration {
        self.election_max * 9 / 10
    }

    /// The openraft configuration. Ticks are off because [`crate::ticker`] drives all groups.
    /// Leader restore is off because a restarted leader may have forgotten what it committed and
    /// acknowledged. Automatic snapshots and purges are off because the owner calls
    /// [`crate::RaftGroup::checkpoint`].
    pub(crate) fn openraft(&self) -> Config {
        let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        Config {
            cluster_name: "ogee".into(),
            heartbeat_interval: ms(self.heartbeat),
            // openraft skips a heartbeat if it heard from the follower within this time. Use half
            // the interval, so that the reply to one heartbeat does not suppress the next.
            heartbeat_min_interval: Some(ms(self.heartbeat / 2)),
            // Our own timer starts the elections, so openraft uses this value only as the timeout
            // of a vote or transfer request. Use the highest value that it allows.
            election_timeout_min: ms(self.election_max) - 1,
            election_timeout_max: ms(self.election_max),
            // A leader that has lost its majority alternates between sending heartbeats and staying
            // silent, each for two lease periods. The silence gives the other replicas time to
            // elect a new leader.
            quorum_loss_probe_interval: Some(2 * ms(self.election_max)),
            enable_tick: false,
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            allow_log_reversion: Some(false),
            removed_leader_step_down: StepDownPolicy::Never,
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            max_payload_entries: 1024,
            // Reconnecting resets the backoff, so its maximum can be long.
            backoff: "30ms 60ms 120ms ...1000ms".into(),
            ..Config::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_for_us_and_for_openraft() {
        let tuning = RaftTuning::default();
        assert_eq!(tuning.validate(), Ok(()));
        tuning.openraft().validate().expect("openraft accepts the defaults");
    }

    #[test]
    fn each_rule_is_checked() {
        let good = RaftTuning::default();
        let order = RaftTuning { election_min: good.election_max, ..good.clone() };
        assert_eq!(order.validate(), Err(TuningError::ElectionOrder));
        let heartbeat = RaftTuning { heartbeat: Duration::from_millis(300), ..good.clone() };
        assert_eq!(heartbeat.validate(), Err(TuningError::HeartbeatTooLong));
        let tick = RaftTuning { tick: Duration::ZERO, ..good };
        assert_eq!(tick.validate(), Err(TuningError::Tick));
    }
}
