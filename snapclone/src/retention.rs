//! Retention rules: which of a volume's backups or snapshots stay, judged by their times. No IO.
//!
//! Invariants: removing expired copies does not change the set of kept ones, so an interrupted pass
//! can be repeated. The newest copy always stays. Neither raising a count nor a copy that stops
//! counting (for example, because it is damaged) ever makes another copy expire.

use jiff::tz::TimeZone;
use ogee_proto::mds::Keep;
use ogee_proto::policy::{Periods, periods};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What a policy keeps.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Retention {
    /// How many copies each rule (last, hourly, daily and so on) keeps. If all counts are 0,
    /// nothing expires.
    pub keep: Keep,
    /// The IANA time zone in which periods begin. If this build does not know the zone, nothing
    /// expires.
    pub zone: String,
}

/// A backup or snapshot, as the rules see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Candidate {
    /// Milliseconds since 1970.
    pub unix_ms: u64,
    /// Whether this copy counts towards the rules, and so can make older copies expire. A copy that
    /// does not count, such as a damaged one, can still expire itself.
    pub counts: bool,
    /// Whether all backups of its group count; `None` if one of them is missing.
    pub group_counts: Option<bool>,
}

impl Retention {
    /// The rules of a policy. An empty `zone` is UTC.
    #[must_use]
    pub fn new(keep: &Keep, zone: &str) -> Self {
        Self { keep: *keep, zone: if zone.is_empty() { "UTC" } else { zone }.to_owned() }
    }

    /// Returns for each backup or snapshot whether it has expired, given their times in
    /// milliseconds since 1970, newest first.
    #[must_use]
    pub fn expired(&self, times_unix_ms: &[u64]) -> Vec<bool> {
        let candidate = |&unix_ms| Candidate { unix_ms, counts: true, group_counts: None };
        self.judge(&times_unix_ms.iter().map(candidate).collect::<Vec<_>>())
    }

    /// Tells which of `candidates`, newest first, have expired. The rules are applied twice: to all
    /// candidates, and to those whose group is complete. A candidate stays if either pass keeps it,
    /// so a group's volumes keep common points in time however often one volume's backup fails.
    pub(crate) fn judge(&self, candidates: &[Candidate]) -> Vec<bool> {
        let Some(zone) = TimeZone::get(&self.zone).ok().filter(|_| self.keep.keeps_any()) else {
            return vec![false; candidates.len()];
        };
        let mut alone = Tally::default();
        let mut together = Tally::default();
        let has_expired = |(place, candidate): (i64, &Candidate)| {
            let Some(periods) = periods(place, candidate.unix_ms, &zone) else { return false };
            let stays = alone.admit(&self.keep, periods, candidate.counts);
            let in_group = |counts| together.admit(&self.keep, periods, counts);
            !candidate.group_counts.is_some_and(in_group) && !stays
        };
        (0..).zip(candidates).map(has_expired).collect()
    }
}

/// For each retention rule, the periods (hours, days and so on) for which it already keeps a copy.
#[derive(Default)]
struct Tally([BTreeSet<i64>; 6]);

impl Tally {
    /// Whether any rule keeps a candidate. Call this from the newest candidate to the oldest. If
    /// the candidate `counts`, it uses up its period in each rule that keeps it, so that older
    /// candidates of that period are not kept.
    fn admit(&mut self, keep: &Keep, periods: Periods, counts: bool) -> bool {
        let mut stays = false;
        for ((filled, (_, count)), period) in self.0.iter_mut().zip(keep.rules()).zip(periods) {
            if filled.len() < count as usize && !filled.contains(&period) {
                stays = true;
                filled.extend(counts.then_some(period));
            }
        }
        stays
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Timestamp;
    use proptest::prelude::*;

    fn rules([last, hourly, daily, weekly, monthly, yearly]: [u32; 6], zone: &str) -> Retention {
        Retention::new(&Keep { last, hourly, daily, weekly, monthly, yearly }, zone)
    }

    /// The places of those `times` that stay.
    fn kept(counts: [u32; 6], zone: &str, times: &[&str]) -> Vec<usize> {
        let unix_ms = |text: &&str| text.parse::<Timestamp>().unwrap().as_millisecond();
        let times: Vec<u64> = times.iter().map(unix_ms).map(i64::unsigned_abs).collect();
        let expired = rules(counts, zone).expired(&times);
        (0..times.len()).filter(|place| !expired[*place]).collect()
    }

    #[test]
    fn periods_begin_in_the_zone_of_the_policy() {
        // 2024 began on a Monday; in Tokyo at 15:00 UTC.
        let times = ["2024-01-01T00:00Z", "2023-12-31T15:00Z", "2023-12-31T14:59Z"];
        for rule in 2..6 {
            let mut counts = [0; 6];
            counts[rule] = 2;
            assert_eq!(kept(counts, "", &times), [0, 1]);
            assert_eq!(kept(counts, "Asia/Tokyo", &times), [0, 2]);
            assert_eq!(kept(counts, "America/Lima", &times), [0]);
            assert_eq!(kept(counts, "Nowhere/Known", &times), [0, 1, 2]);
        }
        assert_eq!(kept([0; 6], "", &times), [0, 1, 2]);
    }

    #[test]
    fn each_rule_keeps_the_newest_of_its_periods() {
        let times = [
            "2026-03-11T10:30Z",
            "2026-03-11T10:00Z",
            "2026-03-11T09:00Z",
            "2026-03-09T00:00Z",
            "2026-03-08T23:00Z",
            "2026-01-31T12:00Z",
            "2025-03-11T10:30Z",
        ];
        for rule in 0..6 {
            let mut counts = [0; 6];
            counts[rule] = 2;
            assert_eq!(kept(counts, "", &times), [0, rule + 1]);
        }
    }

    #[test]
    fn the_hour_that_comes_twice_is_two_hours() {
        let times = ["2026-10-25T02:30+01", "2026-10-25T02:30+02", "2026-10-25T02:10+02"];
        assert_eq!(kept([0, 9, 0, 0, 0, 0], "Europe/Berlin", &times), [0, 1]);
    }

    #[test]
    fn incomplete_groups_neither_displace_a_whole_one_nor_pile_up() {
        let groups = [None, None, Some(false), Some(true), Some(true)];
        let all = groups.map(|group_counts| Candidate { unix_ms: 0, counts: true, group_counts });
        assert_eq!(rules([1, 0, 0, 0, 0, 0], "").judge(&all), [false, true, false, false, true]);
    }

    proptest! {
        #[test]
        fn the_invariants_hold(
            hours in proptest::collection::btree_set(0u64..20_000, 1..60),
            counts in proptest::array::uniform6(0u32..4),
            pick in 0usize..60,
        ) {
            let retention = rules(counts, "Australia/Lord_Howe");
            let candidate =
                |hour| Candidate { unix_ms: hour * 3_600_000, counts: true, group_counts: None };
            let mut all: Vec<_> = hours.into_iter().rev().map(candidate).collect();
            let mut expired = retention.judge(&all);
            prop_assert!(!expired[0]);
            let is_milder = |other: &[bool]| other.iter().zip(&expired).all(|(o, e)| o <= e);
            let mut more = counts;
            more[pick % 6] *= 2;
            prop_assert!(is_milder(&rules(more, &retention.zone).judge(&all)));
            let place = pick % all.len();
            all[place].counts = false;
            prop_assert!(is_milder(&retention.judge(&all)));
            if expired.remove(place) {
                all.remove(place);
                prop_assert_eq!(retention.judge(&all), expired);
            }
        }
    }
}
