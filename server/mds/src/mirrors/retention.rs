//! Decides which past syncs a secondary keeps as snapshots. This module does no IO.
//!
//! Invariant: a sync expires only as time passes on the secondary's clock. The source cannot push
//! out older content by sending many syncs, because the last sync of each retained period stays.

use jiff::tz::TimeZone;
use ogee_mds_machine::mirrors::rows::{KeptSyncRow, SecondarySettingsRow};
use ogee_proto::mds::Keep;
use ogee_proto::policy::periods;
use std::collections::BTreeSet;

/// Returns the indexes of the syncs to keep. `syncs` must be sorted with the oldest first.
pub(super) fn kept(
    syncs: &[KeptSyncRow],
    SecondarySettingsRow { keep, time_zone, .. }: &SecondarySettingsRow,
    now_unix_ms: u64,
) -> BTreeSet<usize> {
    // Keep everything if this build does not know the time zone, as backup retention does.
    let Ok(zone) = TimeZone::get(time_zone) else { return (0..syncs.len()).collect() };
    let last = keep.last.max(1);
    let mut kept: BTreeSet<usize> = (0..syncs.len()).rev().take(last as usize).collect();
    kept.extend((0..syncs.len()).filter(|at| now_unix_ms < syncs[*at].until_unix_ms));
    let pairs = || syncs.iter().zip(syncs.iter().skip(1)).enumerate();
    for (at, (sync, next)) in pairs() {
        let lasts_ms = u64::from(last - 1) * u64::from(sync.interval_seconds) * 1000;
        kept.extend((now_unix_ms.saturating_sub(next.unix_ms) < lasts_ms).then_some(at));
    }
    let periods = Vec::from_iter(syncs.iter().map(|sync| periods(0, sync.unix_ms, &zone)));
    for (rule, (_, count)) in keep.rules().into_iter().enumerate().skip(1) {
        let period = |at: usize| periods[at].map(|periods| periods[rule]);
        let ends = pairs().filter(|(at, _)| period(*at) != period(at + 1));
        // If the mirror has fewer completed periods than the rule asks for, also keep its oldest
        // sync.
        kept.extend(ends.map(|(at, _)| at).rev().chain([0]).take(count as usize));
    }
    kept
}

/// How far the rules reach back, in milliseconds, if syncs are `interval_seconds` apart.
pub(super) fn reach_ms(keep: &Keep, interval_seconds: u32) -> u64 {
    const DAY: u64 = 86_400;
    let periods = [interval_seconds.into(), 3600, DAY, 7 * DAY, 31 * DAY, 366 * DAY];
    let rules = keep.rules().into_iter().zip(periods);
    rules.map(|((_, count), seconds)| u64::from(count) * seconds * 1000).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Commits syncs at these seconds, and returns those that are left.
    fn after(keep: Keep, syncs: impl Iterator<Item = (u64, u32)>) -> Vec<u64> {
        after_in("UTC", keep, syncs)
    }

    fn after_in(zone: &str, keep: Keep, syncs: impl Iterator<Item = (u64, u32)>) -> Vec<u64> {
        let settings = SecondarySettingsRow {
            keep,
            time_zone: zone.to_owned(),
            ..SecondarySettingsRow::default()
        };
        let mut left = vec![];
        for (second, interval_seconds) in syncs {
            let unix_ms = second * 1000;
            left.push(KeptSyncRow {
                point: 1,
                unix_ms,
                interval_seconds,
                until_unix_ms: 0,
                is_held: false,
            });
            left = kept(&left, &settings, unix_ms).into_iter().map(|at| left[at]).collect();
        }
        left.iter().map(|sync| sync.unix_ms / 1000).collect()
    }

    #[test]
    fn steady_syncs_leave_the_last_ones_and_the_end_of_each_hour() {
        let keep = Keep { last: 3, hourly: 2, ..Keep::default() };
        let left = after(keep, (0..=21).map(|n| (n * 600, 600)));
        assert_eq!(left, [6600, 10_200, 11_400, 12_000, 12_600]);
    }

    #[test]
    fn a_day_ends_at_midnight_in_the_time_zone() {
        let daily = Keep { daily: 1, ..Keep::default() };
        let hours = || (0..30).map(|hour| (hour * 3600, 3600));
        assert_eq!(after_in("UTC", daily, hours()), [23 * 3600, 29 * 3600]);
        assert_eq!(after_in("Asia/Tokyo", daily, hours()), [14 * 3600, 29 * 3600]);
    }

    #[test]
    fn a_flood_of_syncs_pushes_nothing_out() {
        let syncs = || (0..3).map(|n| (n * 3600, 3600)).chain((7201..7500).map(|n| (n, 10)));
        assert_eq!(after(Keep { last: 3, ..Keep::default() }, syncs())[..3], [0, 3600, 7200]);
        assert_eq!(after(Keep { hourly: 1, ..Keep::default() }, syncs()), [3600, 7499]);
        assert_eq!(after(Keep { daily: 1, ..Keep::default() }, syncs()), [0, 7499]);
    }
}
