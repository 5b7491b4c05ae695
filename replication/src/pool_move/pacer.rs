//! [`Pacer`] decides when a pool move attempts its switch, and how much it limits the guest's write
//! rate. It does no IO.
//!
//! Each *pass* copies what the guest wrote during the previous pass. Invariants: the guest is not
//! slowed while the passes shrink by themselves. The write hold gets longer only when slowing the
//! guest did not help.

use ogee_client::limits::SLOWDOWN_GENTLE_MIN;
use ogee_common::limits::HOLD_MAX;
use std::time::Duration;

/// The normal time limit of a write hold, during which the guest's writes are paused for the final
/// copy. It does not include the switch itself.
const HOLD: Duration = Duration::from_millis(600);
/// The part of the hold that the final copy should take.
const LAST_COPY: Duration = Duration::from_millis(200);
/// The target for the final copy if the guest is already slowed, to avoid slowing it further.
const LAST_COPY_IF_SLOWED: Duration = Duration::from_millis(400);
/// With at most this many bytes left to copy, a switch is always attempted.
const LITTLE_BYTES: u64 = 128 << 10;
/// The lowest write rate, in bytes per second, to which lagging passes slow the guest.
const GUEST_RATE_MIN: u64 = SLOWDOWN_GENTLE_MIN;
/// How many holds may expire at `GUEST_RATE_MIN` before holds get longer and the rate lower.
const MISSES_MAX: u32 = 5;
/// Once [`MISSES_MAX`] holds have expired, each further one halves the guest's write rate, at most
/// this many times.
const LAST_HALVINGS: u32 = 4;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Pass {
    pub(super) bytes: u64,
    /// The duration of the pass, including waits for snapshots and the comparison of the copy.
    pub(super) took: Duration,
    pub(super) copying_took: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Pacer {
    last: Option<Pass>,
    guest_rate: Option<u64>,
    /// Whether the guest's rate limit has just changed. The current pass then copies data that was
    /// written under the old limit, so it says nothing about the effect of the new one.
    is_rate_new: bool,
    /// Whether the copy passes fail to get shorter although the guest is limited to the lowest
    /// write rate.
    is_stuck: bool,
    misses: u32,
}

/// `bytes` in `time`, scaled to the time `per`.
fn scaled(bytes: u64, time: Duration, per: Duration) -> u64 {
    let scaled = u128::from(bytes) * per.as_micros() / time.as_micros().max(1);
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

impl Pacer {
    /// The limit on the guest's write rate in bytes per second; 0 means no limit.
    pub(super) fn guest_rate(&self) -> u64 {
        self.guest_rate.unwrap_or(0) >> self.misses.saturating_sub(MISSES_MAX).min(LAST_HALVINGS)
    }

    /// Removes the rate limit after a long wait, during which the guest wrote freely. A limit that
    /// was meant for the final seconds must not apply to the long passes that follow.
    pub(super) fn start_over(&mut self) {
        *self = Self { last: self.last, ..Self::default() };
    }

    pub(super) const fn last_pass(&self) -> Option<Pass> {
        self.last
    }

    pub(super) fn end_pass(&mut self, pass: Pass) {
        let Some(before) = self.last.replace(pass) else { return };
        let lags = !std::mem::take(&mut self.is_rate_new)
            && pass.bytes > LITTLE_BYTES.max(before.bytes / 4 * 3);
        self.is_stuck = lags && self.guest_rate == Some(GUEST_RATE_MIN);
        if lags && !self.should_switch(pass.bytes) {
            self.halve(pass.bytes, before.took);
        }
    }

    /// Limits the guest to half of its recent write rate, but not below `GUEST_RATE_MIN`.
    fn halve(&mut self, bytes: u64, time: Duration) {
        let seen = scaled(bytes, time, Duration::from_secs(1));
        let rate = GUEST_RATE_MIN.max(self.guest_rate.map_or(seen, |rate| rate.min(seen)) / 2);
        self.is_rate_new = self.guest_rate.replace(rate) != Some(rate);
    }

    /// Whether `left_bytes` can probably be copied during a write hold. Only a short pass gives a
    /// usable estimate, because scattered pages copy much more slowly than the long runs of the
    /// first pass.
    pub(super) fn should_switch(&self, left_bytes: u64) -> bool {
        let time = if self.guest_rate.is_some() { LAST_COPY_IF_SLOWED } else { LAST_COPY };
        let fits = |pass: Pass| {
            pass.copying_took <= HOLD && left_bytes <= scaled(pass.bytes, pass.copying_took, time)
        };
        left_bytes <= LITTLE_BYTES || self.is_stuck || self.last.is_some_and(fits)
    }

    pub(super) fn hold(&self) -> Duration {
        HOLD_MAX.min(HOLD + HOLD / 2 * self.misses.saturating_sub(MISSES_MAX))
    }

    /// Records that a write hold expired before the switch, and slows the guest further.
    pub(super) fn missed(&mut self) {
        self.misses += u32::from(self.guest_rate == Some(GUEST_RATE_MIN));
        let pass = self.last.unwrap_or_default();
        self.halve(pass.bytes, pass.took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const SECOND: Duration = Duration::from_secs(1);

    /// Moves 10 GiB at 100 MiB/s. Each copy also costs `overhead`, and each snapshot a second.
    fn run(guest_wants: u64, overhead: Duration) -> Pacer {
        let size_bytes = 10_240 * MIB;
        let time_for = |bytes: u64| overhead + Duration::from_micros(bytes * 10_000 / MIB);
        let mut pacer = Pacer::default();
        let mut bytes = size_bytes;
        for _ in 0..100 {
            let copying_took = time_for(bytes);
            let took = copying_took + SECOND;
            let rate = pacer.guest_rate.map_or(guest_wants, |rate| rate.min(guest_wants));
            pacer.end_pass(Pass { bytes, took, copying_took });
            bytes = scaled(rate, SECOND, took).min(size_bytes);
            if pacer.should_switch(bytes) {
                if time_for(bytes) <= pacer.hold() {
                    return pacer;
                }
                pacer.missed();
            }
        }
        panic!("no end at {guest_wants} bytes a second: {pacer:?}");
    }

    #[test]
    fn a_modest_guest_is_never_slowed() {
        for guest_wants in [0, MIB / 100, MIB, 10 * MIB] {
            assert_eq!(run(guest_wants, SECOND / 50).guest_rate(), 0, "{guest_wants}");
        }
    }

    #[test]
    fn a_guest_that_outruns_the_copy_is_slowed_no_more_than_needed() {
        for guest_wants in [50, 99, 100, 5000].map(|mib| mib * MIB) {
            let pacer = run(guest_wants, SECOND / 50);
            assert!((10 * MIB..40 * MIB).contains(&pacer.guest_rate()), "{pacer:?}");
            assert_eq!(pacer.hold(), HOLD);
        }
    }

    #[test]
    fn slow_answers_alone_do_not_choke_the_guest() {
        assert!(run(100 * MIB, SECOND / 4).guest_rate() > 2 * MIB);
    }

    #[test]
    fn the_last_resorts_do_not_outlast_a_long_wait() {
        let mut pacer = run(100 * MIB, 2 * SECOND);
        assert!((1..GUEST_RATE_MIN).contains(&pacer.guest_rate()));
        pacer.start_over();
        assert_eq!((pacer.guest_rate(), pacer.hold()), (0, HOLD));
    }

    #[test]
    fn the_pause_grows_only_if_even_the_smallest_copy_takes_longer() {
        assert_eq!(run(100 * MIB, SECOND / 2).hold(), HOLD);
        for guest_wants in [0, 100 * MIB] {
            assert!(run(guest_wants, 2 * SECOND).hold() < 3 * SECOND);
        }
    }
}
