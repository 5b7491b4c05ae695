//! Human-readable timestamps, such as `2026-03-01 12:00:05Z`. JSON uses Unix milliseconds.

use ogee_common::clock::{Instant, now};
use std::time::{Duration, UNIX_EPOCH};

/// A Unix time in milliseconds as a date in UTC; `-` for 0.
pub(crate) fn date(unix_ms: u64) -> String {
    if unix_ms == 0 {
        return "-".to_owned();
    }
    // RFC 3339 has no later date, and formatting one would panic.
    const END_OF_9999: u64 = 253_402_300_799;
    let time = UNIX_EPOCH + Duration::from_secs((unix_ms / 1000).min(END_OF_9999));
    humantime::format_rfc3339_seconds(time).to_string().replace('T', " ")
}

/// `45s`, `2h 7m 5s`.
pub(crate) fn span(ms: u64) -> String {
    humantime::format_duration(Duration::from_secs(ms / 1000)).to_string()
}

/// Milliseconds since `start`, with microsecond resolution.
pub(crate) fn elapsed_ms(start: Instant) -> f64 {
    milliseconds(now().duration_since(start))
}

pub(crate) fn milliseconds(time: Duration) -> f64 {
    time.as_micros() as f64 / 1000.0
}

/// Returns 0 if no time has passed.
#[must_use]
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)] // a rate, shown rounded
pub(crate) fn bytes_per_second(bytes: u64, seconds: f64) -> u64 {
    if seconds > 0.0 { (bytes as f64 / seconds) as u64 } else { 0 }
}

pub(crate) fn elapsed_seconds(start: Instant) -> f64 {
    elapsed_ms(start) / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_right_at_leap_days_and_turns_of_the_year() {
        assert_eq!(date(0), "-");
        assert_eq!(date(1), "1970-01-01 00:00:00Z");
        assert_eq!(date(951_782_400_000), "2000-02-29 00:00:00Z");
        assert_eq!(date(1_709_251_199_000), "2024-02-29 23:59:59Z");
        assert_eq!(date(1_767_225_599_999), "2025-12-31 23:59:59Z");
        assert_eq!(date(u64::MAX), "9999-12-31 23:59:59Z");
    }

    #[test]
    fn rates_do_not_divide_by_zero() {
        assert_eq!(bytes_per_second(10, 0.0), 0);
        assert_eq!(bytes_per_second(3000, 1.5), 2000);
    }

    #[test]
    fn a_day_is_measured_to_the_microsecond() {
        assert_eq!(milliseconds(Duration::from_micros(86_400_000_001)).to_string(), "86400000.001");
    }
}
