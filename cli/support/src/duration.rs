//! Parses the durations that users type, such as `90s`, `1h30m` or `1w`.
//!
//! Each option counts in one unit, and a bare number has that unit. Nothing is rounded: a duration
//! that is not a whole number of units is refused.

use std::ops::RangeInclusive;

/// The maximum length of the text. No useful duration is longer, and the parser of humantime 2.4.0
/// can panic on long input.
const TEXT_BYTES_MAX: usize = 24;

/// Why the value of an option is not a usable duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid duration {text:?}: {problem}")]
pub struct DurationError {
    text: String,
    problem: Problem,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("expected a value such as 90s, 1h30m or 1w")]
    Syntax,
    #[error("M is ambiguous; use m for minutes, or d for days")]
    CapitalM,
    #[error("expected a whole number of {unit}, such as {near}{unit:.1}")]
    Fraction { unit: &'static str, near: u64 },
    #[error("expected {min} to {max} {unit}")]
    Range { min: u32, max: u32, unit: &'static str },
}

/// The unit in which an option counts.
#[derive(Debug, Clone, Copy)]
pub struct Unit {
    seconds: u64,
    name: &'static str,
}

/// Counts seconds.
pub const SECONDS: Unit = Unit { seconds: 1, name: "seconds" };
/// Counts hours.
pub const HOURS: Unit = Unit { seconds: 3600, name: "hours" };
/// Counts days.
pub const DAYS: Unit = Unit { seconds: 86_400, name: "days" };

impl Unit {
    /// A value parser for clap that returns a number of this unit within `range`.
    pub fn parser<T: From<u32>>(
        self,
        range: RangeInclusive<u32>,
    ) -> impl Fn(&str) -> Result<T, DurationError> + Clone {
        move |text| match self.count(text, &range) {
            Ok(count) => Ok(count.into()),
            Err(problem) => Err(DurationError { text: text.to_owned(), problem }),
        }
    }

    fn count(self, text: &str, range: &RangeInclusive<u32>) -> Result<u32, Problem> {
        let count = text.parse().or_else(|_| self.convert(text))?;
        let count = u32::try_from(count).ok().filter(|count| range.contains(count));
        count.ok_or(Problem::Range { min: *range.start(), max: *range.end(), unit: self.name })
    }

    fn convert(self, text: &str) -> Result<u64, Problem> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(Problem::Syntax);
        }
        let duration = humantime::parse_duration(text).map_err(|_| Problem::Syntax)?;
        // humantime reads `5M` as five months. Refuse it, because a user who meant minutes would
        // get no backups.
        if text.contains('M') {
            return Err(Problem::CapitalM);
        }
        if duration.subsec_nanos() != 0 || !duration.as_secs().is_multiple_of(self.seconds) {
            let near = (duration.as_secs() / self.seconds).max(1);
            return Err(Problem::Fraction { unit: self.name, near });
        }
        Ok(duration.as_secs() / self.seconds)
    }
}

/// Parses a timeout of at least one second into seconds.
pub fn timeout_seconds(text: &str) -> Result<u64, DurationError> {
    SECONDS.parser(1..=u32::MAX)(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_bare_numbers_are_counted_in_the_unit_of_the_option() {
        assert_eq!(timeout_seconds("90"), Ok(90));
        assert_eq!(timeout_seconds("1h30m"), Ok(5400));
        assert_eq!(timeout_seconds("1w"), Ok(604_800));
        assert_eq!(SECONDS.count("0", &(0..=5)), Ok(0));
        assert_eq!(HOURS.count("1w", &(1..=168)), Ok(168));
        assert_eq!(DAYS.count("7", &(1..=7)), Ok(7));
    }

    #[test]
    fn ambiguous_fractional_and_extreme_durations_are_refused() {
        let long = "1s".repeat(TEXT_BYTES_MAX);
        let problem = |text| timeout_seconds(text).expect_err(text).problem;
        for text in ["", "h", "-1h", "é", "99999999999999999999d"] {
            assert_eq!(problem(text), Problem::Syntax, "{text}");
        }
        for text in ["0", "0s", "4294967296", "1000years"] {
            assert!(matches!(problem(text), Problem::Range { .. }), "{text}");
        }
        assert_eq!(problem("5M"), Problem::CapitalM);
        assert_eq!(problem("1500ms"), Problem::Fraction { unit: "seconds", near: 1 });
        // A year has 365.25 days.
        let year = DAYS.count("1y", &(1..=999)).unwrap_err();
        assert_eq!(year.to_string(), "expected a whole number of days, such as 365d");
        assert_eq!(problem(&long), Problem::Syntax);
    }
}
