//! Decides which backups have expired, and which removals to trust. No IO.
//!
//! A *series* is the backups that one policy made of one volume. A backup expires only if every
//! rule recorded in its series says so, both by the cluster's clock and by the storage's. A forged
//! rule can therefore only keep more backups, and a backup with a forged date cannot displace the
//! genuine backup of a past period.

use super::millis;
use crate::catalog::CatalogEntry;
use crate::index::{BackupId, BackupReason};
use crate::layout::BackupKey;
use crate::retention::{Candidate, Retention};
use ogee_common::owner::DiskId;
use ogee_proto::mds::Keep;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

/// The default of [`MaintenanceRules::grace`]: seven days.
pub const GRACE_SECONDS: u64 = 7 * 86_400;
/// Nothing expires in a series with more distinct rules than this, because each rule costs a pass
/// over the series.
const SERIES_RULES_MAX: usize = 64;

/// A policy of some cluster, as text `CLUSTER-ID`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyRef {
    cluster: u64,
    id: u64,
}

impl PolicyRef {
    /// The policy with this id in that cluster.
    #[must_use]
    pub const fn new(cluster: u64, id: u64) -> Self {
        Self { cluster, id }
    }
}

/// A text is not a [`PolicyRef`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected CLUSTER-ID; see: ogee backup prune --dry-run")]
pub struct PolicyRefError;

impl std::fmt::Display for PolicyRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}-{}", self.cluster, self.id)
    }
}

impl std::str::FromStr for PolicyRef {
    type Err = PolicyRefError;

    fn from_str(text: &str) -> Result<Self, PolicyRefError> {
        let (cluster, id) = text.split_once('-').ok_or(PolicyRefError)?;
        let cluster = u64::from_str_radix(cluster, 16).map_err(|_| PolicyRefError)?;
        Ok(Self { cluster, id: id.parse().map_err(|_| PolicyRefError)? })
    }
}

/// The operator's settings. Unlike the repository's content, they are trusted.
#[derive(Debug, Clone)]
pub struct MaintenanceRules {
    /// The time that the operator has to notice an attack. Objects stored more recently than this
    /// make no backup expire.
    pub grace: Duration,
    /// If set, these retention counts apply instead of those recorded in the backups.
    pub keep: Option<Keep>,
    /// If set, all backups that a policy made of a volume expire once the newest of them is this
    /// much older than the repository's newest backup of any policy that counts towards retention.
    pub retire_after: Option<Duration>,
    /// Confines `keep` and `retire_after` to one policy.
    pub policy: Option<PolicyRef>,
    /// Backups whose removal the operator has confirmed.
    pub trusted: HashSet<BackupId>,
    /// Whether the operator confirms all removals that happened before the grace period.
    pub trusts_all: bool,
}

/// The facts about a backup on which a verdict is based. Times are by the storage's clock.
#[derive(Debug, Clone)]
pub(super) struct BackupFacts {
    pub key: BackupKey,
    pub parent: Option<BackupId>,
    /// The backups of the volume's shared snapshots. Like the parent backup, they must be kept for
    /// as long as this backup is.
    pub templates: Vec<BackupId>,
    /// The volumes that were backed up together with this one, at the same instant.
    pub members: Vec<DiskId>,
    pub retention: Option<Retention>,
    pub stored_unix_ms: u64,
    /// When a delete marker or another version hid the backup, if it is removed.
    pub removed_unix_ms: Option<u64>,
    /// Whether the index has several valid versions that differ. Such a backup never expires by a
    /// rule.
    pub is_contested: bool,
}

impl BackupFacts {
    pub(super) fn policy(&self) -> Option<PolicyRef> {
        let BackupReason::Policy(id) = self.key.reason else { return None };
        Some(PolicyRef { cluster: self.key.disk.cluster, id })
    }

    pub(super) fn is_removed(&self) -> bool {
        self.removed_unix_ms.is_some()
    }

    fn taken_unix_ms(&self) -> u64 {
        CatalogEntry { key: self.key, stored_unix_ms: self.stored_unix_ms }.credible_unix_ms()
    }
}

/// What is to become of the backups. Those in none of the sets stay.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    /// Backups that are not removed yet but have expired, so that a prune removes them.
    pub expired: BTreeSet<BackupId>,
    /// Removed backups whose data garbage collection may now delete.
    pub released: BTreeSet<BackupId>,
    /// Backups that would be expired or released, were it not for the grace period or because they
    /// are in use.
    pub waiting: BTreeSet<BackupId>,
    /// Removed backups that had not expired under any rule, so an intruder may have removed them.
    pub distrusted: BTreeSet<BackupId>,
}

impl MaintenanceRules {
    /// Trusts only the rules that the backups have recorded.
    #[must_use]
    pub fn new(grace: Duration) -> Self {
        let trusted = HashSet::new();
        Self { grace, keep: None, retire_after: None, policy: None, trusted, trusts_all: false }
    }

    /// Whether an object is older than the grace period, so that the operator has had time to
    /// notice if an intruder wrote it.
    pub(super) fn is_settled(&self, stored_unix_ms: u64, now_unix_ms: u64) -> bool {
        is_older(stored_unix_ms, self.grace, now_unix_ms)
    }

    /// Whether the operator has confirmed that this backup was removed on purpose, so that its data
    /// may be deleted.
    pub(super) fn trusts(&self, id: BackupId, removed_unix_ms: u64, now_unix_ms: u64) -> bool {
        self.trusted.contains(&id)
            || self.trusts_all && self.is_settled(removed_unix_ms, now_unix_ms)
    }

    fn covers(&self, backup: &BackupFacts) -> bool {
        self.policy.is_none() || self.policy == backup.policy()
    }

    /// The retention rule recorded in a backup, with its counts replaced by `self.keep` if the
    /// operator has set that for the backup's policy.
    pub(super) fn retention_of(&self, backup: &BackupFacts) -> Retention {
        let mut rule = backup.retention.clone().unwrap_or(Retention::new(&Keep::default(), ""));
        rule.keep = self.keep.filter(|_| self.covers(backup)).unwrap_or(rule.keep);
        rule
    }

    /// Decides the fate of each backup. A backup in `damaged` never makes an older one expire, and
    /// a backup in `needed` is always kept.
    pub(super) fn judge(
        &self,
        backups: &[&BackupFacts],
        damaged: &HashSet<BackupId>,
        needed: &HashSet<BackupId>,
        now_unix_ms: u64,
    ) -> Verdict {
        let judge = Judge { rules: self, removal_grace: self.grace, backups, damaged, now_unix_ms };
        let now = judge.dispensable(needed);
        let without_grace = Self { grace: Duration::ZERO, ..self.clone() };
        let later = Judge { rules: &without_grace, ..judge }.dispensable(&HashSet::new());
        let mut verdict = Verdict::default();
        for backup in backups {
            let id = backup.key.id;
            match (now.contains(&id), backup.is_removed()) {
                (true, false) => verdict.expired.insert(id),
                (true, true) => verdict.released.insert(id),
                (false, _) if later.contains(&id) => verdict.waiting.insert(id),
                (false, true) => verdict.distrusted.insert(id),
                (false, false) => continue,
            };
        }
        verdict
    }
}

/// Whether an object is at least `age` old. A server reports its time in whole seconds, so an
/// object may appear to be from the future; its age then counts as 0.
pub(super) fn is_older(stored_unix_ms: u64, age: Duration, now_unix_ms: u64) -> bool {
    now_unix_ms.saturating_sub(stored_unix_ms) >= millis(age)
}

#[derive(Clone, Copy)]
struct Judge<'a> {
    rules: &'a MaintenanceRules,
    /// For this long after its removal, a backup expires only under the same conditions as one that
    /// was not removed.
    removal_grace: Duration,
    backups: &'a [&'a BackupFacts],
    damaged: &'a HashSet<BackupId>,
    now_unix_ms: u64,
}

impl Judge<'_> {
    /// The backups that may be deleted.
    fn dispensable(&self, needed: &HashSet<BackupId>) -> HashSet<BackupId> {
        // Evaluate retention twice: without and with the removed backups. The second result applies
        // only to backups that were removed before the grace period. Otherwise an existing backup
        // could expire in favour of a newer one that is itself removed.
        let if_listed = self.expired(&|backup| self.counts(backup) && !backup.is_removed());
        let if_removed = self.expired(&|backup| self.counts(backup));
        let mut going = HashMap::new();
        let mut staying = Vec::new();
        for &backup in self.backups {
            let id = backup.key.id;
            let is_old = |removed| is_older(removed, self.removal_grace, self.now_unix_ms);
            let is_long_removed = backup.removed_unix_ms.is_some_and(is_old);
            let expired = if is_long_removed { &if_removed } else { &if_listed };
            let is_over = expired.contains(&id) || backup.key.reason == BackupReason::Parent;
            let is_credible = self.is_settled(backup) && !backup.is_contested;
            let goes = is_over && is_credible || self.is_confirmed(backup);
            if goes && !needed.contains(&id) {
                going.insert(id, backup);
            } else {
                staying.push(backup);
            }
        }
        while let Some(child) = staying.pop() {
            for id in child.parent.iter().chain(&child.templates) {
                if going.get(id).is_some_and(|parent| !self.is_confirmed(parent)) {
                    staying.extend(going.remove(id));
                }
            }
        }
        going.into_keys().collect()
    }

    fn is_settled(&self, backup: &BackupFacts) -> bool {
        self.rules.is_settled(backup.stored_unix_ms, self.now_unix_ms)
    }

    fn is_confirmed(&self, backup: &BackupFacts) -> bool {
        let is_trusted = |removed| self.rules.trusts(backup.key.id, removed, self.now_unix_ms);
        backup.removed_unix_ms.is_some_and(is_trusted)
    }

    /// Whether a backup counts towards the retention rules, and so can make older backups expire.
    /// It must be older than the grace period, plausibly dated, undamaged, and not confirmed as
    /// removed.
    fn counts(&self, backup: &BackupFacts) -> bool {
        self.is_settled(backup)
            && backup.taken_unix_ms() == backup.key.snapshot_unix_ms
            && !self.damaged.contains(&backup.key.id)
            && !self.is_confirmed(backup)
    }

    fn expired(&self, counts: &dyn Fn(&BackupFacts) -> bool) -> HashSet<BackupId> {
        let mut all_series: HashMap<_, Vec<&BackupFacts>> = HashMap::new();
        let mut points: HashMap<(DiskId, u64), bool> = HashMap::new();
        let mut latest_unix_ms = 0;
        for &backup in self.backups {
            let Some(policy) = backup.policy() else { continue };
            all_series.entry((backup.key.disk, policy)).or_default().push(backup);
            *points.entry((backup.key.disk, backup.key.point)).or_default() |= counts(backup);
            if counts(backup) {
                latest_unix_ms = latest_unix_ms.max(backup.stored_unix_ms);
            }
        }
        let candidate = |backup: &BackupFacts, unix_ms| Candidate {
            unix_ms,
            counts: counts(backup),
            group_counts: backup.members.iter().try_fold(counts(backup), |all, member| {
                Some(*points.get(&(*member, backup.key.point))? && all)
            }),
        };
        let mut expired = HashSet::new();
        for mut series in all_series.into_values() {
            if !self.is_retired(&series, latest_unix_ms) {
                let kept = self.kept(&mut series, &candidate);
                series.retain(|backup| !kept.contains(&backup.key.id));
            }
            expired.extend(series.iter().map(|backup| backup.key.id));
        }
        expired
    }

    fn is_retired(&self, series: &[&BackupFacts], latest_unix_ms: u64) -> bool {
        let Some(age) = self.rules.retire_after else { return false };
        let is_old = |backup: &&BackupFacts| is_older(backup.stored_unix_ms, age, latest_unix_ms);
        self.rules.covers(series[0]) && series.iter().all(is_old)
    }

    fn kept(
        &self,
        series: &mut [&BackupFacts],
        candidate: &dyn Fn(&BackupFacts, u64) -> Candidate,
    ) -> HashSet<BackupId> {
        let rules: HashSet<_> = series.iter().map(|b| self.rules.retention_of(b)).collect();
        if rules.len() > SERIES_RULES_MAX {
            return series.iter().map(|backup| backup.key.id).collect();
        }
        let clocks: [fn(&BackupFacts) -> u64; 2] =
            [BackupFacts::taken_unix_ms, |backup| backup.stored_unix_ms];
        let mut kept = HashSet::new();
        for clock in clocks {
            series.sort_by_key(|backup| Reverse((clock(backup), backup.key)));
            let candidates: Vec<_> = series.iter().map(|b| candidate(b, clock(b))).collect();
            for rule in &rules {
                let judged = series.iter().zip(rule.judge(&candidates));
                kept.extend(judged.filter(|(_, expired)| !expired).map(|(b, _)| b.key.id));
            }
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const DAY_MS: u64 = 86_400_000;
    const TODAY: u64 = 30;

    fn daily(days: u32) -> Keep {
        Keep { daily: days, ..Keep::default() }
    }

    fn disk(volume: u64) -> DiskId {
        format!("abababababababab-{volume}").parse().unwrap()
    }

    /// A backup of volume 1, by a policy that keeps three days.
    fn backup(id: u64, day: u64) -> BackupFacts {
        let key = BackupKey {
            snapshot_unix_ms: day * DAY_MS,
            generation: id,
            disk: disk(1),
            reason: BackupReason::Policy(1),
            point: day,
            id: BackupId(id),
        };
        BackupFacts {
            key,
            parent: None,
            templates: Vec::new(),
            members: Vec::new(),
            retention: Some(Retention::new(&daily(3), "")),
            stored_unix_ms: day * DAY_MS,
            removed_unix_ms: None,
            is_contested: false,
        }
    }

    /// One backup a day, whose id is the day.
    fn days(days: std::ops::RangeInclusive<u64>) -> Vec<BackupFacts> {
        days.map(|day| backup(day, day)).collect()
    }

    fn week() -> MaintenanceRules {
        MaintenanceRules::new(Duration::from_secs(GRACE_SECONDS))
    }

    fn ids<T: FromIterator<BackupId>>(ids: impl IntoIterator<Item = u64>) -> T {
        ids.into_iter().map(BackupId).collect()
    }

    fn judge(rules: &MaintenanceRules, backups: &[BackupFacts]) -> Verdict {
        rules.judge(&Vec::from_iter(backups), &ids([]), &ids([]), TODAY * DAY_MS)
    }

    #[test]
    fn retention_lags_by_the_grace_period() {
        let verdict = judge(&week(), &days(1..=30));
        assert_eq!((verdict.expired, verdict.waiting), (ids(1..=20), ids(21..=27)));
    }

    #[test]
    fn a_removal_is_trusted_only_if_the_rules_or_the_operator_say_so() {
        let mut all = days(1..=5);
        all.iter_mut().for_each(|backup| backup.removed_unix_ms = Some(6 * DAY_MS));
        all[0].key.reason = BackupReason::Manual;
        all[4].removed_unix_ms = Some(29 * DAY_MS);
        let verdict = judge(&week(), &all);
        assert_eq!((verdict.released, verdict.distrusted), (ids([2]), ids([1, 3, 4, 5])));
        assert_eq!(
            judge(&MaintenanceRules { trusted: ids([5]), ..week() }, &all).released,
            ids([5])
        );
        assert_eq!(
            judge(&MaintenanceRules { trusts_all: true, ..week() }, &all).released,
            ids(1..=4)
        );
    }

    #[test]
    fn backups_that_the_operator_removed_do_not_make_a_new_removal_credible() {
        let mut all = days(1..=6);
        all[3..].iter_mut().for_each(|backup| backup.removed_unix_ms = Some(7 * DAY_MS));
        all[..3].iter_mut().for_each(|backup| backup.removed_unix_ms = Some(TODAY * DAY_MS));
        assert_eq!(judge(&week(), &all).distrusted, ids(1..=6));
    }

    #[test]
    fn what_a_policy_removed_itself_is_released_after_the_grace_period() {
        let mut all = days(1..=30);
        for backup in &mut all[..27] {
            backup.removed_unix_ms = Some(backup.stored_unix_ms + 3 * DAY_MS);
        }
        let verdict = judge(&week(), &all);
        assert_eq!((verdict.released, verdict.waiting), (ids(1..=20), ids(21..=27)));
    }

    #[test]
    fn a_series_with_a_flood_of_rules_is_not_judged() {
        let mut all = days(1..=5);
        for yearly in (1..).take(SERIES_RULES_MAX) {
            let retention = Some(Retention::new(&Keep { yearly, ..Keep::default() }, ""));
            all.push(BackupFacts { retention, ..backup(100 + u64::from(yearly), TODAY) });
        }
        assert_eq!(judge(&week(), &all), Verdict::default());
        assert_eq!(judge(&week(), &all[..all.len() - 1]).expired, ids([1, 2]));
    }

    #[test]
    fn a_flood_that_nobody_noticed_takes_the_place_of_one_day() {
        let mut all = days(1..=3);
        for day in 1..400 {
            let retention = Some(Retention::new(&daily(1), "Asia/Tokyo"));
            let forged = backup(100 + day, day);
            all.push(BackupFacts { stored_unix_ms: 10 * DAY_MS, retention, ..forged });
        }
        let expired = judge(&week(), &all).expired;
        assert_eq!(&expired & &ids(1..=3), ids([1]));
    }

    #[test]
    fn a_repository_that_was_copied_keeps_its_past() {
        let mut all = days(1..=4);
        all.iter_mut().for_each(|backup| backup.stored_unix_ms = 10 * DAY_MS);
        assert_eq!(judge(&week(), &all).expired, ids([1]));
    }

    #[test]
    fn damaged_removed_and_foreign_backups_displace_none() {
        let mut all = days(1..=9);
        all[6].removed_unix_ms = Some(0);
        all[7].key.reason = BackupReason::Policy(2);
        all[8].key.disk.cluster = 7;
        let verdict = week().judge(&Vec::from_iter(&all), &ids([6]), &ids([1]), TODAY * DAY_MS);
        assert_eq!((verdict.expired, verdict.waiting), (ids([2]), ids([1])));
    }

    #[test]
    fn parents_stay_while_a_backup_that_stays_names_them() {
        let mut all = days(1..=7);
        all[0].key.reason = BackupReason::Parent;
        all[1].key.reason = BackupReason::Parent;
        for (child, parent) in [(7, 3), (3, 1), (4, 2)] {
            all[child - 1].parent = Some(BackupId(parent));
        }
        assert_eq!(judge(&week(), &all).expired, ids([2, 4]));
        all[6].templates = ids([2]);
        assert_eq!(judge(&week(), &all).expired, ids([4]));
    }

    #[test]
    fn a_group_keeps_its_last_whole_point() {
        let mut all = days(1..=6);
        all.push(backup(101, 2));
        all[6].key.disk = disk(2);
        all.iter_mut().for_each(|backup| backup.members = vec![disk(1), disk(2)]);
        assert_eq!(judge(&week(), &all).expired, ids([1, 3]));
    }

    #[test]
    fn only_the_operator_shortens_retention_or_retires_a_series() {
        let mut all = days(1..=3);
        let shorter = MaintenanceRules { keep: Some(daily(1)), ..week() };
        assert_eq!(judge(&shorter, &all).expired, ids([1, 2]));
        let policy = Some("abababababababab-2".parse().unwrap());
        assert_eq!(judge(&MaintenanceRules { policy, ..shorter }, &all), Verdict::default());
        let retire = MaintenanceRules { retire_after: Some(week().grace), ..week() };
        assert_eq!(judge(&retire, &all), Verdict::default(), "the whole site may be lost");
        all.push(backup(20, 20));
        all[3].key.disk = disk(2);
        assert_eq!(judge(&week(), &all), Verdict::default());
        assert_eq!(judge(&retire, &all).expired, ids(1..=3));
    }

    proptest! {
        #[test]
        fn nothing_that_is_written_within_the_grace_period_costs_a_backup(
            forged in proptest::collection::vec((0u64..60, 24u64..=30, 0u32..3), 0..40),
            hidden in proptest::collection::vec(0usize..23, 0..30),
            damaged in proptest::collection::vec(1u64..24, 0..5),
            trusts_all: bool,
        ) {
            let mut all = days(1..=23);
            for place in hidden {
                all[place].removed_unix_ms = Some(24 * DAY_MS);
            }
            for (id, (claimed, stored, keep)) in (100..).zip(forged) {
                let retention = Some(Retention::new(&daily(keep), ""));
                let stored_unix_ms = stored * DAY_MS;
                all.push(BackupFacts { stored_unix_ms, retention, ..backup(id, claimed) });
            }
            let rules = MaintenanceRules { trusts_all, ..week() };
            let after = rules.judge(&Vec::from_iter(&all), &ids(damaged), &ids([]), TODAY * DAY_MS);
            prop_assert!((&after.expired | &after.released).is_subset(&ids(1..=20)));
        }
    }
}
