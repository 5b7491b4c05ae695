//! Decides when each copyset is checkpointed. Pure; driven by [`super::upkeep`].
//!
//! The schedule bounds two things:
//! - Replay after a crash. No uncheckpointed entry is more than [`UNCHECKPOINTED_BYTES_MAX`] back
//!   in the log. Under load, copysets become due at half of that, one per turn, which spreads the
//!   flushes evenly.
//! - Log size. The newest [`LOG_BYTES_MAX`] are kept for lagging followers, and the rest is purged.
//!   A copyset whose last checkpoint is older than that gets a new one.
//!
//! Invariant: age alone never triggers a checkpoint of a copyset without new entries.

use crate::store::SpaceState;
use ogee_common::clock::Instant;
use ogee_common::id::CopysetId;
use ogee_common::limits::WAL_SEGMENT_BYTES;
use ogee_common::sim;
use ogee_raft::WalPressure;
use std::collections::HashMap;
use std::time::Duration;

/// A checkpoint is due after this many applied entries.
const CHECKPOINT_ENTRIES: u64 = 16_384;
/// A copyset with anything applied is checkpointed after this time.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);
/// The interval in simulations, which last only seconds.
const CHECKPOINT_INTERVAL_SIMULATED: Duration = Duration::from_secs(1);
/// A checkpoint is due immediately once the log has grown this much since the last one.
const UNCHECKPOINTED_BYTES_MAX: u64 = 512 << 20;
/// After this much log growth, a copyset is checkpointed when its turn comes.
const UNCHECKPOINTED_BYTES: u64 = UNCHECKPOINTED_BYTES_MAX / 2;
/// Maximum size of the retained log.
const LOG_BYTES_MAX: u64 = 1 << 30;
/// The same in a simulation.
const LOG_BYTES_MAX_SIMULATED: u64 = 4 << 20;

/// The log may always have this size.
const LOG_BYTES_MIN: u64 = 4 * WAL_SEGMENT_BYTES;

/// How much log is kept; what is older is purged.
#[derive(Debug)]
pub(super) struct LogBudget {
    bytes_max: u64,
    /// The size of the log's files when the disk became full.
    bytes_when_full: Option<u64>,
}

impl LogBudget {
    pub(super) fn new(disk_bytes: u64) -> Self {
        let bytes_max = if sim::running() {
            LOG_BYTES_MAX_SIMULATED
        } else {
            (disk_bytes / 16).clamp(LOG_BYTES_MIN, LOG_BYTES_MAX)
        };
        Self { bytes_max, bytes_when_full: None }
    }

    /// Whether trimming in large steps still leaves a follower enough log to catch up from.
    pub(super) const fn is_large(&self) -> bool {
        self.bytes_max == LOG_BYTES_MAX
    }

    /// The bytes to keep now, as [`ogee_raft::Wal::outside`] counts them. On a full disk the log
    /// stops growing, because it would eat the reserve that checkpoints need.
    pub(super) fn keep_bytes(&mut self, log: &WalPressure, space: SpaceState) -> u64 {
        self.bytes_when_full =
            (space == SpaceState::Full).then(|| self.bytes_when_full.unwrap_or(log.bytes));
        let file_bytes = match self.bytes_when_full {
            // Free the oldest segment, however short the log is.
            _ if log.no_space => log.bytes.saturating_sub(1),
            Some(bytes) => bytes.max(LOG_BYTES_MIN),
            None => self.bytes_max,
        };
        self.bytes_max.min(file_bytes + log.excess_bytes)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct CheckpointCandidate {
    pub(super) copyset: CopysetId,
    pub(super) applied: u64,
    /// Its store asks for a checkpoint: memory for dirty metadata runs short, or large writes wait
    /// to be settled.
    pub(super) asks: bool,
    /// Its last checkpoint prevents an oversized log from being purged.
    pub(super) holds: bool,
}

struct LastCheckpoint {
    applied: u64,
    /// Bytes that the process had written to its log.
    log_bytes: u64,
    at: Instant,
}

#[derive(Default)]
pub(super) struct Schedule {
    last: HashMap<CopysetId, LastCheckpoint>,
}

impl Schedule {
    /// Returns the copysets that are due, and records them as checkpointed. `log_bytes` is the
    /// total written to the log since the process started.
    pub(super) fn turn(
        &mut self,
        now: Instant,
        log_bytes: u64,
        copysets: &[CheckpointCandidate],
    ) -> Vec<CopysetId> {
        let mut due = vec![];
        let mut oldest: Option<(u64, CheckpointCandidate)> = None;
        for c in copysets {
            let fresh = LastCheckpoint { applied: c.applied, log_bytes, at: now };
            let last = self.last.entry(c.copyset).or_insert(fresh);
            let entries = c.applied.saturating_sub(last.applied);
            let behind = log_bytes - last.log_bytes;
            let interval =
                if sim::running() { CHECKPOINT_INTERVAL_SIMULATED } else { CHECKPOINT_INTERVAL };
            let aged = now.saturating_duration_since(last.at) >= interval
                || behind >= UNCHECKPOINTED_BYTES_MAX;
            if c.asks || c.holds || entries >= CHECKPOINT_ENTRIES || (entries > 0 && aged) {
                due.push(c.copyset);
                *last = LastCheckpoint { applied: c.applied, log_bytes, at: now };
                continue;
            }
            if entries > 0
                && behind >= UNCHECKPOINTED_BYTES
                && oldest.is_none_or(|(most, _)| behind > most)
            {
                oldest = Some((behind, *c));
            }
        }
        if let Some((_, c)) = oldest {
            due.push(c.copyset);
            self.last.insert(c.copyset, LastCheckpoint { applied: c.applied, log_bytes, at: now });
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::clock;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_log_stops_growing_while_the_disk_is_full() {
        let log = |mib, excess_mib| WalPressure {
            segments: 1,
            bytes: mib * MIB,
            excess_bytes: excess_mib * MIB,
            room_bytes: 0,
            queued_bytes: 0,
            cached_bytes: 0,
            no_space: false,
        };
        let mut budget = LogBudget::new(1 << 40);
        assert!(budget.is_large() && !LogBudget::new(4 << 30).is_large());
        assert_eq!(budget.keep_bytes(&log(160, 672), SpaceState::Roomy), 1024 * MIB);
        assert_eq!(budget.keep_bytes(&log(160, 672), SpaceState::Full), 832 * MIB);
        assert_eq!(budget.keep_bytes(&log(192, 0), SpaceState::Full), 160 * MIB);
        assert_eq!(budget.keep_bytes(&log(32, 0), SpaceState::Roomy), 1024 * MIB);
        assert_eq!(budget.keep_bytes(&log(32, 0), SpaceState::Full), 128 * MIB);
        let stuck = WalPressure { no_space: true, ..log(64, 224) };
        assert_eq!(budget.keep_bytes(&stuck, SpaceState::Full), 288 * MIB - 1);
    }

    fn copyset(id: u32, applied: u64) -> CheckpointCandidate {
        CheckpointCandidate { copyset: CopysetId(id), applied, asks: false, holds: false }
    }

    #[test]
    fn idle_copysets_rest_and_busy_ones_come_due_by_age_and_count() {
        let (mut schedule, start) = (Schedule::default(), clock::now());
        let mut turn = |seconds: u64, a, b| {
            schedule.turn(start + Duration::from_secs(seconds), 0, &[copyset(1, a), copyset(2, b)])
        };
        assert_eq!(turn(0, 100, 100), []);
        assert_eq!(turn(59, 101, 100), []);
        assert_eq!(turn(60, 101, 100), [CopysetId(1)]);
        assert_eq!(turn(1000, 101, 100), []);
        assert_eq!(turn(1001, 101, 100 + CHECKPOINT_ENTRIES), [CopysetId(2)]);
        assert_eq!(turn(1002, 101, 100 + CHECKPOINT_ENTRIES), []);
    }

    /// 24 evenly loaded copysets write 10 MiB of log per turn. At most one is checkpointed per
    /// turn, and none falls far behind.
    #[test]
    fn under_load_checkpoints_are_spread_evenly() {
        let (mut schedule, start) = (Schedule::default(), clock::now());
        let mut checkpointed = HashMap::from([(0, 0); 0]);
        let mut most = 0;
        for turn in 0..1000u64 {
            let all: Vec<CheckpointCandidate> = (0..24).map(|id| copyset(id, turn * 10)).collect();
            let due =
                schedule.turn(start + Duration::from_millis(250 * turn), turn * 10 * MIB, &all);
            most = most.max(due.len());
            for c in due {
                let behind = turn - checkpointed.insert(c.0, turn).unwrap_or(0);
                assert!(behind * 10 * MIB <= UNCHECKPOINTED_BYTES_MAX, "{c} after {behind} turns");
            }
        }
        assert_eq!(most, 1);
        assert_eq!(checkpointed.len(), 24);
        assert!(checkpointed.values().all(|turn| *turn > 900));
    }

    #[test]
    fn a_fast_load_is_not_held_to_one_per_turn() {
        let (mut schedule, start) = (Schedule::default(), clock::now());
        schedule.turn(start, 0, &[copyset(1, 0), copyset(2, 0)]);
        let due = schedule.turn(start, 600 * MIB, &[copyset(1, 9), copyset(2, 9)]);
        assert_eq!(due, [CopysetId(1), CopysetId(2)]);
    }

    #[test]
    fn what_holds_a_long_log_is_checkpointed() {
        let (mut schedule, now) = (Schedule::default(), clock::now());
        let holding = CheckpointCandidate { holds: true, ..copyset(1, 5) };
        assert_eq!(schedule.turn(now, 0, &[holding, copyset(2, 5)]), [CopysetId(1)]);
        assert_eq!(schedule.turn(now, 0, &[copyset(1, 5)]), []);
    }
}
