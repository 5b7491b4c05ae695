//! The options of `ogee policy create` and `ogee policy set`. An option that is not given leaves
//! its part of the policy as it is. The MDS validates the result.

use crate::backup::repo_args::name_of;
use crate::connect::{Context, Mds};
use crate::{Result, names};
use clap::Args;
use ogee_cli_support::fail;
use ogee_cli_support::lookup::stat;
use ogee_common::name::VolumePath;
use ogee_common::size::parse_rate;
use ogee_proto::mds::{Keep, PolicySpec, VolumeFilter};
use ogee_snapclone::RepoLocation;

// The options that select volumes. Mirror policies have them too.
#[derive(Debug, Clone, Args)]
pub(crate) struct VolumeChoice {
    /// Select all volumes, also those that are made later
    #[arg(long, conflicts_with_all = ["folder", "label", "tenant"])]
    all: bool,
    /// Select the volumes in or below this folder; may be repeated
    #[arg(long)]
    folder: Vec<String>,
    /// Select only volumes with this label; if repeated, they need all
    #[arg(long, value_name = "KEY=VALUE", value_parser = names::label)]
    label: Vec<(String, String)>,
    /// Select only this tenant's volumes
    #[arg(long, value_parser = names::plain)]
    tenant: Option<String>,
    /// Leave out the volumes with this label; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = names::label)]
    except_label: Vec<(String, String)>,
    /// Also select this volume, whatever it is called later; may be repeated
    #[arg(long, value_parser = VolumePath::parse)]
    volume: Vec<VolumePath>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Settings {
    #[command(flatten)]
    pub(super) choice: VolumeChoice,
    /// Take all volumes at one instant; the disks of one VM always are
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    together: Option<bool>,
    /// Run every day at this time
    #[arg(long, value_name = "HH:MM", value_parser = daily_at, conflicts_with = "cron")]
    at: Option<String>,
    /// Run at these times: minute, hour, day, month and weekday, or @hourly
    #[arg(long, value_name = "PATTERN")]
    cron: Option<String>,
    /// Time zone of the times and of retention, such as Europe/Berlin [default: UTC]
    #[arg(long)]
    zone: Option<String>,
    /// The repository's name in snapclone's configuration, or its URL there
    #[arg(long, value_name = "URL|NAME")]
    repo: Option<String>,
    /// Make backups, and keep these: last=N,hourly=N,daily=N,weekly=N,monthly=N,yearly=N; or off
    #[arg(long, value_name = "RULES", value_parser = rules)]
    keep: Option<Keep>,
    /// Take snapshots, and keep these; rules as for --keep
    #[arg(long, value_name = "RULES", value_parser = rules)]
    keep_snapshots: Option<Keep>,
    /// How many backups may run at once, and how many tasks for snapshots [default: 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    parallel: Option<u32>,
    /// Bytes per second for all its backups together, such as 100M; 0 means no limit
    #[arg(long, value_name = "BYTES", value_parser = parse_rate)]
    bandwidth: Option<u64>,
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

/// `off` is the only way to get rules that keep nothing.
pub(crate) fn rules(text: &str) -> Result<Keep, &'static str> {
    const WANTED: &str = "write for example last=3,daily=7; the rules are last, hourly, daily, \
        weekly, monthly and yearly, each once and at least 1";
    let mut keep = Keep::default();
    if text == "off" {
        return Ok(keep);
    }
    for rule in text.split(',') {
        let (word, count) = rule.trim().split_once('=').ok_or(WANTED)?;
        let field = match word {
            "last" => &mut keep.last,
            "hourly" => &mut keep.hourly,
            "daily" => &mut keep.daily,
            "weekly" => &mut keep.weekly,
            "monthly" => &mut keep.monthly,
            "yearly" => &mut keep.yearly,
            _ => return Err(WANTED),
        };
        *field = count.parse().ok().filter(|count| *count > 0 && *field == 0).ok_or(WANTED)?;
    }
    Ok(keep)
}

impl Settings {
    /// Changes `spec`. Fails if the result lacks something, and names the option for it.
    pub(super) async fn apply(
        self,
        context: &Context,
        mds: &Mds,
        spec: &mut PolicySpec,
    ) -> Result<()> {
        self.choice.select(mds, &mut spec.filter, &mut spec.volumes).await?;
        if let Some(keep) = self.keep {
            spec.keep_backups = Some(keep).filter(Keep::keeps_any);
        }
        if let Some(keep) = self.keep_snapshots {
            spec.keep_snapshots = Some(keep).filter(Keep::keeps_any);
        }
        if let Some(url) = self.repo {
            spec.repository = name_of(context, &RepoLocation { url, ..Default::default() })?;
        } else if spec.keep_backups.is_none() {
            spec.repository.clear();
        }
        if let Some(cron) = self.at.or(self.cron) {
            spec.cron = cron;
        }
        if let Some(zone) = self.zone {
            spec.zone = zone;
        }
        spec.together = self.together.unwrap_or(spec.together);
        spec.parallel = self.parallel.unwrap_or(spec.parallel);
        spec.bandwidth = self.bandwidth.unwrap_or(spec.bandwidth);
        lacks(spec).map_or(Ok(()), |what| Err(fail::usage(format!("policy {}: {what}", spec.name))))
    }
}

impl VolumeChoice {
    const fn has_filter(&self) -> bool {
        self.all || !self.folder.is_empty() || !self.label.is_empty() || self.tenant.is_some()
    }

    const fn has_selection(&self) -> bool {
        self.has_filter() || !self.volume.is_empty()
    }

    /// A new policy must select something.
    pub(crate) fn require(&self, action: &str) -> Result<()> {
        if self.has_selection() {
            return Ok(());
        }
        let how = "select its volumes: --all, --folder, --label, --tenant or --volume";
        Err(fail::usage(format!("{action}: {how}")))
    }

    /// Replaces what the options name.
    pub(crate) async fn select(
        &self,
        mds: &Mds,
        filter: &mut Option<VolumeFilter>,
        volumes: &mut Vec<u64>,
    ) -> Result<()> {
        if self.has_selection() {
            let new = VolumeFilter {
                folders: self.folder.clone(),
                labels: unique(&self.label)?,
                tenant: self.tenant.clone().unwrap_or_default(),
                ..VolumeFilter::default()
            };
            *filter = self.has_filter().then_some(new);
            volumes.clear();
            for path in &self.volume {
                volumes.push(stat(mds, path).await?.id);
            }
        }
        if !self.except_label.is_empty() {
            let alone = || fail::usage("--except-label needs --all, --folder, --label or --tenant");
            filter.as_mut().ok_or_else(alone)?.except_labels = unique(&self.except_label)?;
        }
        Ok(())
    }
}

/// A second value for a key must not silently replace the first.
fn unique(pairs: &[(String, String)]) -> Result<ogee_sdk::Labels> {
    let mut labels = ogee_sdk::Labels::new();
    for (key, value) in pairs {
        if labels.insert(key.clone(), value.clone()).is_some() {
            return Err(fail::usage(format!(
                "label {key} is given twice; a policy takes one value"
            )));
        }
    }
    Ok(labels)
}

const fn lacks(spec: &PolicySpec) -> Option<&'static str> {
    if spec.cron.is_empty() {
        Some("say when it runs: --at 02:00, or --cron PATTERN")
    } else if spec.keep_backups.is_some() == spec.repository.is_empty() {
        Some("backups need a repository and a retention: --repo NAME --keep daily=7")
    } else if spec.keep_backups.is_none() && spec.keep_snapshots.is_none() {
        Some(
            "say what it keeps: --repo NAME --keep daily=7, or --keep-snapshots hourly=24, or both",
        )
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_and_times_are_read_strictly() {
        assert_eq!(rules("last=3,yearly=2"), Ok(Keep { last: 3, yearly: 2, ..Keep::default() }));
        for bad in ["", "7", "last=0", "last=-1", "daily=1,daily=2", "days=7", "last=3,"] {
            assert!(rules(bad).is_err(), "{bad}");
        }
        assert_eq!(daily_at("02:05").as_deref(), Ok("5 2 * * *"));
        for bad in ["2", "24:00", "02:60", "02:00:00"] {
            assert!(daily_at(bad).is_err(), "{bad}");
        }
    }
}
