//! Notices when the leader's wall clock has stepped back. Pure.
//!
//! [`ogee_mds_machine::mirrors::clock`] explains what mirrors do about such a step.

use ogee_common::clock::Instant;
use ogee_mds_machine::mirrors::clock::MirrorClockRow;

/// Smaller steps are ignored, because a thread may be preempted between reading the two clocks.
const TOLERANCE_MS: u64 = 100;
/// Allows for clock drift: the monotonic clock may gain 1/`DRIFT_SHARE` of the elapsed time on the
/// wall clock before that counts as a step.
const DRIFT_SHARE: u64 = 20;

/// What one leader has seen of its clocks.
#[derive(Default)]
pub(super) struct StepDetector {
    /// May be ahead of the stored row, until the leader has proposed it.
    clock: MirrorClockRow,
    /// The monotonic time and the mirror time of the last observation.
    last: Option<(Instant, u64)>,
}

impl StepDetector {
    /// Returns the clock to use now. `now` must have been read before `unix_ms`.
    pub(super) fn observe(
        &mut self,
        stored: &MirrorClockRow,
        now: Instant,
        unix_ms: u64,
    ) -> MirrorClockRow {
        let clock = &mut self.clock;
        *clock = clock.merged(stored);
        if let Some((then, then_ms)) = self.last {
            let elapsed_ms = u64::try_from((now - then).as_millis()).unwrap_or(u64::MAX);
            let lost_ms =
                then_ms.saturating_add(elapsed_ms).saturating_sub(clock.mirror_ms(unix_ms));
            if lost_ms > TOLERANCE_MS + elapsed_ms / DRIFT_SHARE {
                clock.ahead_ms += lost_ms;
            }
        }
        // A point in the future means that the clock went back during a restart or a change of
        // leader. The step was at least `behind_ms`, but its true size is unknown.
        let behind_ms = clock.latest_ms.saturating_sub(clock.mirror_ms(unix_ms));
        if behind_ms > TOLERANCE_MS {
            clock.ahead_ms += behind_ms + 1;
            clock.unknown_until_ms = clock.latest_ms;
        }
        self.last = Some((now, clock.mirror_ms(unix_ms)));
        *clock
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_a_step_backwards_is_compensated() {
        let start = ogee_common::clock::now();
        let mut detector = StepDetector::default();
        for (seconds, unix_ms, ahead_ms) in [
            (0, 900_000, 0),
            (100, 998_000, 0), // Drift.
            (101, 499_000, 500_000),
            (102, 500_000, 500_000),
            (103, 800_000, 500_000), // A step forwards.
        ] {
            let now = start + Duration::from_secs(seconds);
            let clock = detector.observe(&MirrorClockRow::default(), now, unix_ms);
            assert_eq!((clock.ahead_ms, clock.unknown_until_ms), (ahead_ms, 0), "at {seconds} s");
        }
    }
}
