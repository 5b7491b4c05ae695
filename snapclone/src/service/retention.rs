//! Retention: decides from their timestamps which scheduled backups to keep. No IO.
//!
//! Invariants: removing expired backups does not change the kept set, so an interrupted pass can be
//! repeated. If any backup is kept, the newest is. Raising a count never drops a backup. The
//! backups of a group's consistency point are kept or removed together.

use ogee_proto::mds::Keep;
use std::collections::{BTreeMap, BTreeSet};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// A backup that is part of a group's consistency point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PointPart {
    /// The consistency point's number. Later consistency points have higher numbers, regardless of
    /// the clock.
    pub(super) point: u64,
    /// Number of volumes in the consistency point.
    pub(super) volumes: usize,
    /// This backup's volume id.
    pub(super) volume: u64,
    /// Milliseconds since 1970.
    pub(super) taken_unix_ms: u64,
}

/// Applies a policy to backups.
pub(super) trait Retention {
    /// Returns the indices of the expired `backups`, given as (generation, milliseconds since
    /// 1970). Orders by generation, so that a clock that once ran ahead cannot make later backups
    /// look old.
    fn goes(&self, backups: &[(u64, u64)]) -> Vec<usize>;

    /// Returns the indices of the expired `parts`. An incomplete consistency point (a part failed,
    /// was removed, or is unreadable) never displaces another. It expires when it would if it were
    /// complete, which finishes an interrupted removal.
    fn expired_parts(&self, parts: &[PointPart]) -> Vec<usize>;

    /// Returns whether to keep each backup, given times in milliseconds since 1970, newest first.
    fn stays(&self, times_unix_ms: &[u64]) -> Vec<bool>;
}

impl Retention for Keep {
    fn goes(&self, backups: &[(u64, u64)]) -> Vec<usize> {
        let mut order: Vec<usize> = (0..backups.len()).collect();
        order.sort_by_key(|i| std::cmp::Reverse(backups[*i]));
        let times: Vec<u64> = order.iter().map(|i| backups[*i].1).collect();
        let judged = order.into_iter().zip(self.stays(&times));
        judged.filter(|(_, stays)| !stays).map(|(i, _)| i).collect()
    }

    fn expired_parts(&self, parts: &[PointPart]) -> Vec<usize> {
        let mut points: BTreeMap<u64, (BTreeSet<u64>, PointPart)> = BTreeMap::new();
        for part in parts {
            points
                .entry(part.point)
                .or_insert_with(|| (BTreeSet::new(), *part))
                .0
                .insert(part.volume);
        }
        let moment = |part: &PointPart| (part.point, part.taken_unix_ms);
        let (whole, broken): (Vec<_>, Vec<_>) =
            points.values().partition(|(volumes, part)| volumes.len() >= part.volumes);
        let whole: Vec<(u64, u64)> = whole.into_iter().map(|(_, part)| moment(part)).collect();
        let mut gone: BTreeSet<u64> = self.goes(&whole).into_iter().map(|i| whole[i].0).collect();
        for (_, part) in broken {
            let beside = [&whole[..], &[moment(part)]].concat();
            gone.extend(self.goes(&beside).contains(&whole.len()).then_some(part.point));
        }
        (0..parts.len()).filter(|i| gone.contains(&parts[*i].point)).collect()
    }

    fn stays(&self, times_unix_ms: &[u64]) -> Vec<bool> {
        let mut stays: Vec<bool> =
            (0..times_unix_ms.len()).map(|i| i < self.last as usize).collect();
        keep_newest(&mut stays, times_unix_ms, (self.hourly, |t| t / HOUR_MS));
        keep_newest(&mut stays, times_unix_ms, (self.daily, |t| t / DAY_MS));
        // 1970-01-01 was a Thursday: three days later than a Monday.
        keep_newest(&mut stays, times_unix_ms, (self.weekly, |t| (t / DAY_MS + 3) / 7));
        stays
    }
}

/// Marks the newest of each of the first `count` periods. A period counts once, even if hosts with
/// different clocks took turns.
fn keep_newest(stays: &mut [bool], times_unix_ms: &[u64], (count, period): (u32, fn(u64) -> u64)) {
    let mut seen = BTreeSet::new();
    for (stays, time) in stays.iter_mut().zip(times_unix_ms) {
        *stays |= seen.len() < count as usize && seen.insert(period(*time));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn keep(last: u32, hourly: u32, daily: u32, weekly: u32) -> Keep {
        Keep { last, hourly, daily, weekly }
    }

    #[test]
    fn a_clock_that_was_ahead_does_not_make_later_backups_old() {
        // The clock was a year ahead for generations 1 and 2, and correct for the hourly 3 to 5.
        let backups = [
            (1, 365 * DAY_MS),
            (2, 365 * DAY_MS + HOUR_MS),
            (3, 0),
            (4, HOUR_MS),
            (5, 2 * HOUR_MS),
        ];
        assert_eq!(keep(2, 0, 0, 0).goes(&backups), [2, 1, 0], "the two made last stay");
        for kinds in [keep(1, 0, 0, 0), keep(0, 1, 0, 0), keep(0, 0, 1, 0), keep(0, 0, 0, 1)] {
            assert!(!kinds.goes(&backups).contains(&4), "the newest stays: {kinds:?}");
        }
    }

    #[test]
    fn clocks_that_take_turns_do_not_use_up_the_days() {
        let times = [9, 400, 9, 400, 9, 8].map(|day| day * DAY_MS);
        assert_eq!(keep(0, 0, 3, 0).stays(&times), [true, true, false, false, false, true]);
    }

    #[test]
    fn days_and_weeks_keep_their_newest() {
        // Every 6 hours for ten days from Monday 2026-03-02, newest first.
        let first = 1_772_409_600_000;
        let times: Vec<u64> = (0..40).rev().map(|n| first + n * 6 * HOUR_MS).collect();
        let kept = |keep: Keep| {
            let stays = keep.stays(&times);
            times
                .iter()
                .zip(stays)
                .filter(|(_, s)| *s)
                .map(|(t, _)| (t - first) / HOUR_MS)
                .collect::<Vec<u64>>()
        };
        assert_eq!(kept(keep(2, 0, 0, 0)), [234, 228]);
        assert_eq!(kept(keep(0, 0, 3, 0)), [234, 210, 186]);
        assert_eq!(kept(keep(1, 0, 0, 2)), [234, 162], "Sunday's last is the week's");
        assert_eq!(kept(keep(3, 1, 2, 5)), [234, 228, 222, 210, 162]);
        assert!(kept(Keep::default()).is_empty() && !Keep::default().keeps_any());
    }

    /// Builds parts from (consistency point, volume) pairs. The points are an hour apart and have
    /// two volumes.
    fn parts(list: &[(u64, u64)]) -> Vec<PointPart> {
        list.iter()
            .map(|(point, volume)| PointPart {
                point: *point,
                volumes: 2,
                volume: *volume,
                taken_unix_ms: point * HOUR_MS,
            })
            .collect()
    }

    #[test]
    fn consistency_points_stay_or_go_as_a_whole() {
        let gone = |keep: Keep, list: &[(u64, u64)]| {
            keep.expired_parts(&parts(list)).into_iter().map(|i| list[i]).collect::<Vec<_>>()
        };
        let three = [(1, 7), (1, 8), (2, 7), (2, 8), (3, 7), (3, 8)];
        assert_eq!(gone(keep(2, 0, 0, 0), &three), [(1, 7), (1, 8)]);
        // The second consistency point is incomplete, so the first is kept too.
        let broken = [(1, 7), (1, 8), (2, 7), (3, 7), (3, 8)];
        assert_eq!(gone(keep(2, 0, 0, 0), &broken), []);
        // Two backups of the same volume do not complete a consistency point.
        let twice = [(1, 7), (1, 8), (2, 7), (2, 7)];
        assert_eq!(gone(keep(1, 0, 0, 0), &twice), []);
        // An interrupted removal is finished.
        assert_eq!(gone(keep(1, 0, 0, 0), &broken), [(1, 7), (1, 8), (2, 7)]);
        assert_eq!(gone(keep(1, 0, 0, 0), &[(1, 8), (3, 7), (3, 8)]), [(1, 8)]);
    }

    fn times() -> impl Strategy<Value = Vec<u64>> {
        prop::collection::vec(0u64..40 * DAY_MS, 0..60).prop_map(|mut times| {
            times.sort_unstable_by(|a, b| b.cmp(a));
            times
        })
    }

    proptest! {
        #[test]
        fn what_stays_stays(times in times(), k in (0u32..4, 0u32..4, 0u32..4, 0u32..4), more in 0usize..4) {
            let keep = keep(k.0, k.1, k.2, k.3);
            let stays = keep.stays(&times);
            let kept: Vec<u64> = times.iter().zip(&stays).filter(|(_, s)| **s).map(|(t, _)| *t).collect();
            prop_assert!(keep.stays(&kept).into_iter().all(|s| s), "a second time changes nothing");
            prop_assert!(kept.len() <= (k.0 + k.1 + k.2 + k.3) as usize);
            prop_assert_eq!(stays.first().copied().unwrap_or(false), keep.keeps_any() && !times.is_empty());
            // Removing only some of the expired backups does not change the kept set.
            let dropped = times.iter().zip(&stays).enumerate().filter(|(i, (_, s))| **s || i % 2 == 0).map(|(_, (t, _))| *t);
            let half: Vec<u64> = dropped.collect();
            let again: Vec<u64> = half.iter().zip(keep.stays(&half)).filter(|(_, s)| *s).map(|(t, _)| *t).collect();
            prop_assert_eq!(&again, &kept);
            // The same holds for partly removed consistency points of two volumes.
            let moments = times.iter().enumerate().rev();
            let both = moments.flat_map(|(i, t)| [1, 2].map(|volume| (i, PointPart { point: (times.len() - i) as u64, volumes: 2, volume, taken_unix_ms: *t })));
            let left: Vec<(usize, PointPart)> = both.filter(|(i, part)| stays[*i] || (i + more) % 3 != usize::from(part.volume == 1)).collect();
            let gone: Vec<usize> = keep.expired_parts(&left.iter().map(|(_, part)| *part).collect::<Vec<_>>());
            for (at, (i, part)) in left.iter().enumerate() {
                prop_assert_eq!(gone.contains(&at), !stays[*i], "{:?} of {:?}", part, left);
            }
            let mut larger = keep;
            match more {
                0 => larger.last += 1,
                1 => larger.hourly += 1,
                2 => larger.daily += 1,
                _ => larger.weekly += 1,
            }
            prop_assert!(larger.stays(&times).iter().zip(&stays).all(|(l, s)| *l || !*s), "more never keeps less");
        }
    }
}
