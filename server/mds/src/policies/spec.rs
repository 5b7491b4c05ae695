//! Validates a policy, and computes when it is due. This does no IO, because the time zone database
//! is compiled into the program.

use crate::call::error::{CallError, Result};
use crate::call::names;
use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use ogee_common::limits::{NAME_BYTES_MAX, SNAPSHOT_GROUP_VOLUMES_MAX};
use ogee_mds_machine::mirrors::inheritance::FOLDERS_MAX;
use ogee_mds_machine::policies::rows::PolicyTimer;
use ogee_proto::access::top_folder;
use ogee_proto::mds::{PolicySpec, VolumeFilter};

const PARALLEL_DEFAULT: u32 = 4;
const INTERVAL_SECONDS_DEFAULT: u32 = 60;
const PARALLEL_MAX: u32 = 256;
/// The maximum number of volumes that a policy lists individually, because each task reads the
/// policy's whole row. Folders and labels can select any number of volumes.
const NAMED_VOLUMES_MAX: usize = 256;
/// The maximum number of snapshots that a policy keeps. It is a quarter of a volume's limit,
/// because several policies may cover one volume.
pub(crate) const SNAPSHOTS_KEPT_MAX: u64 = 1024;
/// The lowest bandwidth limit, in bytes per second. A lower value probably lacks its unit.
pub(crate) const BANDWIDTH_MIN: u64 = 1 << 10;

/// Validates a policy and fills in its defaults. Fails with `InvalidArgument` or `Limit`.
pub(super) fn checked(mut spec: PolicySpec) -> Result<PolicySpec> {
    spec.name = names::path("policy name", &spec.name)?;
    let is_name = !spec.name.contains(':') && spec.name.matches('/').count() <= 1;
    names::require(is_name, "policy name", "NAME, or TENANT/NAME for a tenant's own policy")?;
    let owner = top_folder(&spec.name);
    spec.filter = spec.filter.map(|filter| checked_filter(filter, owner)).transpose()?;
    spec.volumes.sort_unstable();
    spec.volumes.dedup();
    let most = if spec.together { SNAPSHOT_GROUP_VOLUMES_MAX } else { NAMED_VOLUMES_MAX };
    names::at_most(most, "volumes", spec.volumes.len())?;
    check_retention(&spec)?;
    if let Some(mirror) = &mut spec.mirror {
        // Operators of a tenant can change its policies, but only admins may send data to a peer.
        let wanted = "a tenant's own policy cannot mirror; select its volumes with --tenant";
        names::require(owner.is_none(), "policy name", wanted)?;
        if mirror.interval_seconds == 0 {
            mirror.interval_seconds = INTERVAL_SECONDS_DEFAULT;
        }
    }
    if !spec.has_schedule() {
        let wanted = "one that only mirrors is paused at its peer: ogee peer set NAME --pause";
        names::require(!spec.paused, "policy", wanted)?;
        spec.cron.clear();
    }
    if spec.zone.is_empty() {
        "UTC".clone_into(&mut spec.zone);
    }
    if spec.parallel == 0 {
        spec.parallel = PARALLEL_DEFAULT;
    }
    names::require(spec.parallel <= PARALLEL_MAX, "number of parallel tasks", "1 to 256")?;
    let is_usable = !(1..BANDWIDTH_MIN).contains(&spec.bandwidth);
    names::require(is_usable, "bandwidth", "at least 1 KiB per second, or 0 for no limit")?;
    Ok(spec)
}

pub(crate) fn checked_filter(filter: VolumeFilter, owner: Option<&str>) -> Result<VolumeFilter> {
    names::at_most(FOLDERS_MAX, "folders", filter.folders.len())?;
    let folder = |text: &String| names::path("folder", text.trim_end_matches('/'));
    let folders = filter.folders.iter().map(folder).collect::<Result<Vec<_>>>()?;
    let tenant = Some(filter.tenant.as_str()).filter(|tenant| !tenant.is_empty());
    tenant.map(|tenant| names::name("tenant", tenant)).transpose()?;
    if let Some(own) = owner.or(tenant) {
        let is_inside = |path: &str| path.split('/').next() == Some(own);
        let all_inside = folders.iter().map(String::as_str).chain(tenant).all(is_inside);
        names::require(all_inside, "selection", "it must be within the tenant: TENANT/FOLDER")?;
    }
    Ok(VolumeFilter {
        folders,
        labels: names::labels(filter.labels)?,
        except_labels: names::labels(filter.except_labels)?,
        tenant: filter.tenant,
    })
}

fn check_retention(spec: &PolicySpec) -> Result<()> {
    let keeps = Vec::from_iter(spec.keep_backups.iter().chain(&spec.keep_snapshots));
    let does_anything = spec.has_schedule() || spec.mirror.is_some();
    names::require(does_anything, "policy", "it must keep backups or snapshots, or mirror")?;
    let keeps_any = keeps.iter().all(|keep| keep.keeps_any());
    names::require(keeps_any, "retention", "keep at least one, as with last=1")?;
    let rules = spec.keep_snapshots.unwrap_or_default().rules();
    let snapshots: u64 = rules.iter().map(|(_, count)| u64::from(*count)).sum();
    names::require(snapshots <= SNAPSHOTS_KEPT_MAX, "retention", "at most 1,024 snapshots")?;
    let has_repository = !spec.repository.is_empty();
    let wanted = "backups need both a repository and a retention";
    names::require(has_repository == spec.keep_backups.is_some(), "policy", wanted)?;
    if has_repository { names::name("repository", &spec.repository).map(drop) } else { Ok(()) }
}

/// The zone with this IANA name. Fails with `InvalidArgument`.
pub(crate) fn time_zone(name: &str) -> Result<TimeZone> {
    let wanted = "a name such as Europe/Berlin; see: timedatectl list-timezones";
    let zone = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
    zone.ok_or(CallError::Argument { what: "time zone", wanted })
}

/// When a new or changed policy is first due. One without a schedule ignores its timer.
pub(super) fn first_timer(spec: &PolicySpec, now_unix_ms: u64) -> Result<PolicyTimer> {
    if spec.has_schedule() {
        Timetable::of(spec)?.timer(now_unix_ms)
    } else {
        time_zone(&spec.zone).map(|_| PolicyTimer::default())
    }
}

/// A policy's schedule: a cron pattern in a time zone.
pub(super) struct Timetable {
    cron: Cron,
    zone: TimeZone,
}

impl Timetable {
    /// Fails with `InvalidArgument`.
    pub(super) fn of(spec: &PolicySpec) -> Result<Self> {
        let zone = time_zone(&spec.zone)?;
        // With the parser's default rule, "30 2,14 * * *" would skip a run when daylight saving
        // time begins.
        let rule = FixedTimeRule::NoWildcard;
        let parser = CronParser::builder().year(Year::Disallowed).fixed_time_rule(rule).build();
        let is_plain = spec.cron.len() <= NAME_BYTES_MAX
            && spec.cron.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
        let cron = is_plain.then(|| parser.parse(&spec.cron).ok()).flatten();
        let wanted = "minute, hour, day, month and weekday, as in \"30 2 * * MON-FRI\"";
        Ok(Self { cron: cron.ok_or(CallError::Argument { what: "cron pattern", wanted })?, zone })
    }

    /// The first due time after `unix_ms`. Fails with `InvalidArgument` if there is none.
    pub(super) fn after(&self, unix_ms: u64) -> Result<u64> {
        let next = || {
            let start = Timestamp::from_second((unix_ms / 1000).cast_signed()).ok()?;
            let next =
                self.cron.find_next_occurrence(&start.to_zoned_datetime(self.zone.clone()), false);
            u64::try_from(next.ok()?.timestamp().as_millisecond()).ok()
        };
        next().ok_or(CallError::Argument {
            what: "cron pattern",
            wanted: "the schedule matches no date",
        })
    }

    pub(super) fn timer(&self, now_unix_ms: u64) -> Result<PolicyTimer> {
        Ok(PolicyTimer { set_unix_ms: now_unix_ms, due_unix_ms: self.after(now_unix_ms)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_mds_machine::test_machine::policy;
    use ogee_proto::mds::Keep;

    /// The next three times in Berlin, as UTC days and times.
    fn times(cron: &str, from: &str) -> [String; 3] {
        let spec = PolicySpec { cron: cron.into(), zone: "Europe/Berlin".into(), ..policy("p") };
        let timetable = Timetable::of(&spec).expect(cron);
        let mut at = from.parse::<Timestamp>().expect(from).as_millisecond().cast_unsigned();
        [(); 3].map(|()| {
            at = timetable.after(at + 300).expect("a time");
            let time = Timestamp::from_millisecond(at.cast_signed()).expect("a time");
            time.strftime("%d %H:%M").to_string()
        })
    }

    #[test]
    fn a_time_of_day_is_due_once_on_the_days_when_the_clocks_change() {
        let spring = "2027-03-27T00:00Z";
        assert_eq!(times("30 2 * * *", spring), ["27 01:30", "28 01:00", "29 00:30"]);
        assert_eq!(times("30 2,14 * * *", spring), ["27 01:30", "27 13:30", "28 01:00"]);
        assert_eq!(times("30 2 * * *", "2027-10-30T00:00Z"), ["30 00:30", "31 00:30", "01 01:30"]);
        assert_eq!(times("@hourly", "2027-10-30T23:30Z"), ["31 00:00", "31 01:00", "31 02:00"]);
    }

    #[test]
    fn a_policy_that_cannot_work_is_refused() {
        let is_valid = |change: fn(&mut PolicySpec)| {
            let mut spec = policy("a/p");
            change(&mut spec);
            checked(spec).and_then(|spec| Timetable::of(&spec)?.after(0)).is_ok()
        };
        assert!(is_valid(|spec| spec.cron = "*/5 * * * * *".into()));
        let changes: &[fn(&mut PolicySpec)] = &[
            |spec| spec.name = "id:3".into(),
            |spec| spec.name = "a/b/c".into(),
            |spec| spec.cron = "0 2 30 2 *".into(),
            |spec| spec.cron = "0 0 2 * * * 2030".into(),
            |spec| spec.cron = "0 25 * * *".into(),
            |spec| spec.zone = "Berlin".into(),
            |spec| spec.repository.clear(),
            |spec| spec.keep_backups = None,
            |spec| spec.keep_backups = Some(Keep::default()),
            |spec| spec.keep_snapshots = Some(Keep { last: u32::MAX, daily: 1, ..Keep::default() }),
            |spec| spec.mirror = Some(Default::default()),
            |spec| spec.parallel = 257,
            |spec| spec.bandwidth = 100,
            |spec| spec.filter.get_or_insert_default().folders = vec!["ab".into()],
            |spec| spec.filter.get_or_insert_default().tenant = "b".into(),
        ];
        for (n, change) in changes.iter().enumerate() {
            assert!(!is_valid(*change), "change {n}");
        }
    }
}
