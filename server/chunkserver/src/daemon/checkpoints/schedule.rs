//! Decides when each copyset is checkpointed. Pure; driven by [`super::maintenance`].
//!
//! A checkpoint competes with the guests for the disk, so it waits for a calm moment if it can
//! (ADR 0024). The schedule limits two things:
//! - Replay after a crash. A copyset's *lag* is how far the log has grown since its oldest
//!   uncheckpointed entry. From [`LAG_DUE`] on, one copyset per tick is due, and from [`LAG_LATE`]
//!   on, all are.
//! - Log size. The newest entries, up to the [`LogBudget`], are kept for lagging followers, and the
//!   rest is purged. A copyset whose last checkpoint is older than that gets a new one.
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
/// Once the log has grown by this many bytes since a copyset's oldest uncheckpointed entry (its
/// lag), the copyset is checkpointed when little is being written.
const LAG_WORTHWHILE: u64 = 32 << 20;
/// Copysets with at least this many bytes of lag are checkpointed even under load, one copyset per
/// tick.
const LAG_DUE: u64 = 256 << 20;
/// A copyset with at least this many bytes of lag is checkpointed without waiting for its turn, to
/// bound the replay after a crash.
const LAG_LATE: u64 = 384 << 20;
/// Write load counts as low (calm) if the log grows by fewer bytes than this in a tick.
const CALM_BYTES: u64 = 128 << 10;
/// Maximum size of the retained log. A disk below 16 GiB keeps a sixteenth of its size, but at
/// least `LOG_BYTES_MIN`.
const LOG_BYTES_MAX: u64 = 1 << 30;
/// Replaces `LOG_BYTES_MAX` in a simulation, which writes little data.
const LOG_BYTES_MAX_SIMULATED: u64 = 4 << 20;

/// The log is allowed at least this many bytes, even on a small or full disk.
const LOG_BYTES_MIN: u64 = 4 * WAL_SEGMENT_BYTES;

/// How much log is kept; what is older is purged.
#[derive(Debug)]
pub(super) struct LogBudget {
    bytes_max: u64,
    /// While the disk is full, the size that the log's files had when it became full. The log is
    /// trimmed to this size.
    bytes_when_full: Option<u64>,
}

impl LogBudget {
    pub(super) fn new(disk_bytes: u64) -> Self {
        let bytes_max = if sim::is_scaled_down() {
            LOG_BYTES_MAX_SIMULATED
        } else {
            (disk_bytes / 16).clamp(LOG_BYTES_MIN, LOG_BYTES_MAX)
        };
        Self { bytes_max, bytes_when_full: None }
    }

    /// Whether the disk is large enough for the maximum log size. Only then may the log be trimmed
    /// in large steps, because enough of it remains for a follower to catch up from.
    pub(super) const fn is_large(&self) -> bool {
        self.bytes_max == LOG_BYTES_MAX
    }

    /// The bytes to keep now, as [`ogee_raft::Wal::outside`] counts them. On a full disk the log
    /// stops growing, because it would eat the reserve that checkpoints need.
    pub(super) fn keep_bytes(&mut self, log: &WalPressure, space: SpaceState) -> u64 {
        self.bytes_when_full =
            (space == SpaceState::Full).then(|| self.bytes_when_full.unwrap_or(log.bytes));
        let file_bytes = match self.bytes_when_full {
            // The log cannot grow, so ask for one byte less than its size. That makes trimming free
            // the oldest segment, however short the log is.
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
    /// Whether the copyset's store needs a checkpoint now, because it has too many dirty rows or
    /// too many blocks waiting to be freed.
    pub(super) asks: bool,
    /// Whether the log is over its size limit and cannot be purged until this copyset takes a new
    /// checkpoint.
    pub(super) holds: bool,
}

/// Why a checkpoint is due, the most urgent reason first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CheckpointReason {
    /// Memory or log space must be freed, or the lag has reached `LAG_LATE`.
    Needed,
    /// The lag has reached `LAG_DUE`, so a replay after a crash would take long.
    Lag,
    /// Little is being written, so a checkpoint now disturbs no guest.
    Calm,
}

/// A checkpoint for [`Schedule::begin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DueCheckpoint {
    reason: CheckpointReason,
    /// The log's total written bytes when the copyset's lag began.
    since_bytes: u64,
    pub(super) copyset: CopysetId,
}

impl DueCheckpoint {
    /// Whether this checkpoint can be left to a later tick. If so, the same holds for all that sort
    /// after it.
    pub(super) fn can_wait(&self) -> bool {
        self.reason != CheckpointReason::Needed
    }
}

struct LastCheckpoint {
    applied: u64,
    /// The total bytes written to the log at the time when this copyset last had nothing to
    /// checkpoint. Its lag is measured from here.
    log_bytes: u64,
    at: Instant,
}

/// The state of the checkpoint scheduler. Throughout, `log_bytes` is the total written to the log
/// since the process started.
#[derive(Default)]
pub(super) struct Schedule {
    last: HashMap<CopysetId, LastCheckpoint>,
    /// `log_bytes` at the last tick.
    tick_bytes: u64,
}

impl Schedule {
    /// Returns the checkpoints that are due, in the order in which to make them.
    pub(super) fn tick(
        &mut self,
        now: Instant,
        log_bytes: u64,
        copysets: &[CheckpointCandidate],
    ) -> Vec<DueCheckpoint> {
        let is_calm = log_bytes - self.tick_bytes < CALM_BYTES;
        self.tick_bytes = log_bytes;
        let interval =
            if sim::running() { CHECKPOINT_INTERVAL_SIMULATED } else { CHECKPOINT_INTERVAL };
        let mut due = vec![];
        let mut in_line = vec![];
        for c in copysets {
            let fresh = LastCheckpoint { applied: c.applied, log_bytes, at: now };
            let last = self.last.entry(c.copyset).or_insert(fresh);
            let entries = c.applied.saturating_sub(last.applied);
            if entries == 0 {
                last.log_bytes = log_bytes;
            }
            let since_bytes = last.log_bytes;
            let lag = log_bytes - last.log_bytes;
            let is_old = entries >= CHECKPOINT_ENTRIES
                || (entries > 0 && now.saturating_duration_since(last.at) >= interval);
            let because = |reason| DueCheckpoint { reason, since_bytes, copyset: c.copyset };
            if c.asks || c.holds || lag >= LAG_LATE {
                due.push(because(CheckpointReason::Needed));
            } else if is_calm && (is_old || lag >= LAG_WORTHWHILE) {
                due.push(because(CheckpointReason::Calm));
            } else if is_old {
                due.push(because(CheckpointReason::Lag));
            } else if lag >= LAG_DUE {
                in_line.push(because(CheckpointReason::Lag));
            }
        }
        due.extend(in_line.into_iter().min());
        due.sort_unstable();
        due
    }

    /// Records that a checkpoint at index `applied` begins. Returns `false` instead if it was
    /// scheduled for a calm moment and writes have resumed since.
    pub(super) fn begin(
        &mut self,
        due: &DueCheckpoint,
        now: Instant,
        log_bytes: u64,
        applied: u64,
    ) -> bool {
        if due.reason == CheckpointReason::Calm && log_bytes - self.tick_bytes >= CALM_BYTES {
            return false;
        }
        self.last.insert(due.copyset, LastCheckpoint { applied, log_bytes, at: now });
        true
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
        assert_eq!(budget.keep_bytes(&log(160, 672), SpaceState::Available), 1024 * MIB);
        assert_eq!(budget.keep_bytes(&log(160, 672), SpaceState::Full), 832 * MIB);
        assert_eq!(budget.keep_bytes(&log(192, 0), SpaceState::Full), 160 * MIB);
        assert_eq!(budget.keep_bytes(&log(32, 0), SpaceState::Available), 1024 * MIB);
        assert_eq!(budget.keep_bytes(&log(32, 0), SpaceState::Full), 128 * MIB);
        let stuck = WalPressure { no_space: true, ..log(64, 224) };
        assert_eq!(budget.keep_bytes(&stuck, SpaceState::Full), 288 * MIB - 1);
    }

    fn copyset(id: u32, applied: u64) -> CheckpointCandidate {
        CheckpointCandidate { copyset: CopysetId(id), applied, asks: false, holds: false }
    }

    impl Schedule {
        /// A tick whose checkpoints take no time.
        fn make_all(
            &mut self,
            now: Instant,
            bytes: u64,
            all: &[CheckpointCandidate],
        ) -> Vec<CopysetId> {
            let applied = |id| all.iter().find(|c| c.copyset == id).expect("a candidate").applied;
            let mut due = self.tick(now, bytes, all);
            due.retain(|due| self.begin(due, now, bytes, applied(due.copyset)));
            due.iter().map(|due| due.copyset).collect()
        }
    }

    #[test]
    fn a_burst_is_checkpointed_when_it_is_over_until_the_next_begins() {
        let mut schedule = Schedule::default();
        let now = clock::now();
        let idle = [copyset(1, 0), copyset(2, 0)];
        let busy = [copyset(1, 9), copyset(2, 9)];
        assert_eq!(schedule.tick(now, 0, &idle), []);
        for mib in [31, 31, 100, 200] {
            assert_eq!(schedule.tick(now, mib * MIB, &busy), [], "{mib} MiB");
        }
        let due = schedule.tick(now, 200 * MIB, &busy);
        assert!(schedule.begin(&due[0], now, 200 * MIB, 9));
        assert!(!schedule.begin(&due[1], now, 201 * MIB, 9));
        assert_eq!(schedule.make_all(now, 202 * MIB, &busy), []);
        assert_eq!(schedule.make_all(now, 202 * MIB, &busy), [CopysetId(2)], "not forgotten");
    }

    #[test]
    fn a_copyset_does_not_lag_while_it_is_idle() {
        let mut schedule = Schedule::default();
        let now = clock::now();
        for (mib, applied, due) in [(0, 0, 0), (1000, 0, 0), (1255, 1, 0), (1256, 1, 1)] {
            assert_eq!(schedule.tick(now, mib * MIB, &[copyset(1, applied)]).len(), due, "{mib}");
        }
    }

    #[test]
    fn a_needed_checkpoint_goes_first() {
        let mut schedule = Schedule::default();
        let now = clock::now();
        schedule.tick(now, 0, &[copyset(1, 0), copyset(2, 0)]);
        let asking = CheckpointCandidate { asks: true, ..copyset(2, 9) };
        let due = schedule.tick(now, LAG_DUE, &[copyset(1, 9), asking]);
        assert_eq!([due[0].copyset, due[1].copyset], [CopysetId(2), CopysetId(1)]);
    }

    #[test]
    fn idle_copysets_rest_and_busy_ones_come_due_by_age_and_count() {
        let mut schedule = Schedule::default();
        let start = clock::now();
        let mut tick = |seconds: u64, a, b| {
            schedule.make_all(
                start + Duration::from_secs(seconds),
                0,
                &[copyset(1, a), copyset(2, b)],
            )
        };
        assert_eq!(tick(0, 100, 100), []);
        assert_eq!(tick(59, 101, 100), []);
        assert_eq!(tick(60, 101, 100), [CopysetId(1)]);
        assert_eq!(tick(1000, 101, 100), []);
        assert_eq!(tick(1001, 101, 100 + CHECKPOINT_ENTRIES), [CopysetId(2)]);
        assert_eq!(tick(1002, 101, 100 + CHECKPOINT_ENTRIES), []);
    }

    /// 12 evenly loaded copysets write 10 MiB of log per tick. At most one is checkpointed per
    /// tick, and none falls far behind.
    #[test]
    fn under_load_checkpoints_are_spread_evenly() {
        let mut schedule = Schedule::default();
        let start = clock::now();
        let mut checkpointed = HashMap::from([(0, 0); 0]);
        let mut most = 0;
        for tick in 0..1000u64 {
            let all: Vec<CheckpointCandidate> = (0..12).map(|id| copyset(id, tick * 10)).collect();
            let due =
                schedule.make_all(start + Duration::from_millis(250 * tick), tick * 10 * MIB, &all);
            most = most.max(due.len());
            for c in due {
                let behind = tick - checkpointed.insert(c.0, tick).unwrap_or(0);
                assert!(behind * 10 * MIB <= LAG_LATE, "{c} after {behind} ticks");
            }
        }
        assert_eq!(most, 1);
        assert_eq!(checkpointed.len(), 12);
        assert!(checkpointed.values().all(|tick| *tick > 900));
    }

    #[test]
    fn a_fast_load_gets_several_checkpoints_per_tick() {
        let mut schedule = Schedule::default();
        let start = clock::now();
        schedule.make_all(start, 0, &[copyset(1, 0), copyset(2, 0)]);
        let due = schedule.make_all(start, 600 * MIB, &[copyset(1, 9), copyset(2, 9)]);
        assert_eq!(due, [CopysetId(1), CopysetId(2)]);
    }

    #[test]
    fn a_copyset_that_pins_a_long_log_is_checkpointed() {
        let mut schedule = Schedule::default();
        let now = clock::now();
        let holding = CheckpointCandidate { holds: true, ..copyset(1, 5) };
        assert_eq!(schedule.make_all(now, 0, &[holding, copyset(2, 5)]), [CopysetId(1)]);
        assert_eq!(schedule.make_all(now, 0, &[copyset(1, 5)]), []);
    }
}
