//! The options of `ogee policy create` and `ogee policy set`. An option that is not given leaves
//! its part of the policy as it is. The MDS validates the result.

use super::selection::{Removals, VolumeChoice};
use crate::Result;
use crate::backup::repo_args::name_of;
use crate::connect::{Context, Mds};
use clap::Args;
use ogee_cli_support::duration::SECONDS;
use ogee_cli_support::fail;
use ogee_common::size::parse_rate;
use ogee_proto::mds::{Keep, PolicySpec};
use ogee_snapclone::RepoLocation;

#[derive(Debug, Clone, Args)]
pub(crate) struct Settings {
    #[command(flatten)]
    pub(super) choice: VolumeChoice,
    /// Snapshot all selected volumes at the same instant, as is always done for the disks of one VM
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    together: Option<bool>,
    /// Run every day at this time
    #[arg(long, value_name = "HH:MM", value_parser = daily_at, conflicts_with = "cron")]
    at: Option<String>,
    /// Run at these times: minute, hour, day, month and weekday, or @hourly
    #[arg(long, value_name = "PATTERN")]
    cron: Option<String>,
    /// Time zone of the times and of retention, such as Europe/Berlin [default: UTC]
    #[arg(long = "time-zone", value_name = "ZONE")]
    zone: Option<String>,
    /// The repository's name; see: ogee repo ls
    #[arg(long, value_name = "URL|NAME")]
    repo: Option<String>,
    /// Make backups, and keep these: last=N,hourly=N,daily=N,weekly=N,monthly=N,yearly=N; or off
    #[arg(long, value_name = "RULES", value_parser = KeepChange::parse)]
    keep: Option<KeepChange>,
    /// Take snapshots, and keep these; rules as for --keep
    #[arg(long, value_name = "RULES", value_parser = KeepChange::parse)]
    keep_snapshots: Option<KeepChange>,
    /// How many backups may run at once, and how many tasks for snapshots [default: 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    parallel: Option<u32>,
    /// Bytes per second for all its backups together, such as 100M; 0 means no limit
    #[arg(long, value_name = "BYTES", value_parser = parse_rate)]
    bandwidth: Option<u64>,
    /// Mirror the volumes to this peer, or off; see: ogee peer ls
    #[arg(long, value_name = "PEER", value_parser = crate::names::plain)]
    mirror_to: Option<String>,
    /// The time between syncs, from 10s to 1d [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = SECONDS.parser::<u32>(10..=86_400))]
    mirror_every: Option<u32>,
    /// Mirror all clones as full copies, even if their parents are selected or shared
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    flatten_clones: Option<bool>,
}

/// The cron pattern for a time of day.
fn daily_at(text: &str) -> Result<String, &'static str> {
    let below = |part: &str, limit| part.parse::<u8>().ok().filter(|number| *number < limit);
    let pattern = || {
        let (hour, minute) = text.split_once(':')?;
        Some(format!("{} {} * * *", below(minute, 60)?, below(hour, 24)?))
    };
    pattern().ok_or("write a time from 00:00 to 23:59")
}

/// The argument of `--keep`: a new count for each rule that it names, in the order of
/// [`Keep::rules`]. A count of 0 removes its rule, and `off` removes all rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeepChange([Option<u32>; 6]);

impl KeepChange {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        const WANTED: &str = "write for example last=3,daily=7; the rules are last, hourly, daily, \
            weekly, monthly and yearly, each once";
        if text == "off" {
            return Ok(Self([Some(0); 6]));
        }
        let mut counts = [None; 6];
        for rule in text.split(',') {
            let (word, count) = rule.trim().split_once('=').ok_or(WANTED)?;
            let place = Keep::default().rules().iter().position(|(known, _)| *known == word);
            let count = count.parse().map_err(|_| WANTED)?;
            if counts[place.ok_or(WANTED)?].replace(count).is_some() {
                return Err(WANTED);
            }
        }
        Ok(Self(counts))
    }

    /// The rules that it does not name keep their old counts.
    pub(crate) fn applied_to(self, old: Keep) -> Keep {
        let [last, hourly, daily, weekly, monthly, yearly] =
            std::array::from_fn(|place| self.0[place].unwrap_or(old.rules()[place].1));
        Keep { last, hourly, daily, weekly, monthly, yearly }
    }
}

/// Parses a complete set of rules.
pub(crate) fn rules(text: &str) -> Result<Keep, &'static str> {
    KeepChange::parse(text).map(|change| change.applied_to(Keep::default()))
}

impl Settings {
    /// Changes `spec`. Fails if the result lacks something, and names the option for it.
    pub(super) async fn apply(
        self,
        context: &Context,
        mds: &Mds,
        removals: &Removals,
        spec: &mut PolicySpec,
    ) -> Result<()> {
        self.choice.apply(removals, mds, &mut spec.filter, &mut spec.volumes).await?;
        for (change, keep) in
            [(self.keep, &mut spec.keep_backups), (self.keep_snapshots, &mut spec.keep_snapshots)]
        {
            if let Some(change) = change {
                *keep = Some(change.applied_to(keep.unwrap_or_default())).filter(Keep::keeps_any);
            }
        }
        if let Some(url) = self.repo {
            spec.repository = name_of(context, &RepoLocation { url, ..Default::default() })?;
        } else if spec.keep_backups.is_none() {
            spec.repository.clear();
        }
        match self.at.or(self.cron) {
            Some(cron) => spec.cron = cron,
            None if !spec.has_schedule() => spec.cron.clear(),
            None => {}
        }
        if let Some(zone) = self.zone {
            spec.zone = zone;
        }
        match self.mirror_to {
            Some(off) if off == "off" => spec.mirror = None,
            Some(peer) => spec.mirror.get_or_insert_default().peer = peer,
            None => {}
        }
        if let Some(mirror) = &mut spec.mirror {
            mirror.interval_seconds = self.mirror_every.unwrap_or(mirror.interval_seconds);
            mirror.flatten_clones = self.flatten_clones.unwrap_or(mirror.flatten_clones);
        } else if self.mirror_every.is_some() || self.flatten_clones.is_some() {
            return Err(fail::usage(format!("policy {}: add --mirror-to PEER", spec.name)));
        }
        spec.together = self.together.unwrap_or(spec.together);
        spec.parallel = self.parallel.unwrap_or(spec.parallel);
        spec.bandwidth = self.bandwidth.unwrap_or(spec.bandwidth);
        lacks(spec).map_or(Ok(()), |what| Err(fail::usage(format!("policy {}: {what}", spec.name))))
    }
}

const fn lacks(spec: &PolicySpec) -> Option<&'static str> {
    if spec.keep_backups.is_some() == spec.repository.is_empty() {
        Some("backups need a repository and a retention: --repo NAME --keep daily=7")
    } else if spec.has_schedule() && spec.cron.is_empty() {
        Some("say when it runs: --at 02:00, or --cron PATTERN")
    } else if spec.has_schedule() {
        None
    } else if !spec.cron.is_empty() {
        Some("say what it keeps: --repo NAME --keep daily=7, or --keep-snapshots hourly=24")
    } else if spec.mirror.is_none() {
        Some(
            "it would do nothing; give it --repo NAME --keep daily=7, --keep-snapshots hourly=24 or \
             --mirror-to PEER, or remove it: ogee policy rm NAME",
        )
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_retention_keeps_the_rules_that_it_does_not_name() {
        let old = Keep { daily: 2, monthly: 12, ..Keep::default() };
        let after = |text| KeepChange::parse(text).unwrap().applied_to(old);
        assert_eq!(after("daily=3"), Keep { daily: 3, ..old });
        assert_eq!(after("monthly=0,last=1"), Keep { last: 1, monthly: 0, ..old });
        assert_eq!(after("off"), Keep::default());
    }

    #[test]
    fn rules_and_times_are_read_strictly() {
        assert_eq!(rules("last=3,yearly=2"), Ok(Keep { last: 3, yearly: 2, ..Keep::default() }));
        for bad in ["", "7", "last=-1", "daily=1,daily=2", "days=7", "last=3,"] {
            assert!(rules(bad).is_err(), "{bad}");
        }
        assert_eq!(daily_at("02:05").as_deref(), Ok("5 2 * * *"));
        for bad in ["2", "24:00", "02:60", "02:00:00"] {
            assert!(daily_at(bad).is_err(), "{bad}");
        }
    }
}
