//! `ogee backup schedule`: periodic backups.

use crate::connect::{Context, Mds};
use crate::output::{counted, date, joined, table};
use crate::{Result, names};
use clap::{ArgGroup, Args, Subcommand};
use ogee_cli_support::duration;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::stat;
use ogee_common::name::{VolumePath, id_text};
use ogee_common::size::parse_bytes;
use ogee_proto::Work;
use ogee_proto::mds::{self as m, BackupTask, GroupTask, Keep};
use ogee_snapclone::service::ScheduleView;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Create or change the schedule of a volume, or of a group captured at the same instant
    #[command(
        after_help = "Examples:\n  ogee backup schedule set vm1 --repo main --every 6h --keep-last 4 --keep-daily 7 --keep-weekly 4\n  \
        ogee backup schedule set db/data db/log --group db --repo main --every 1h --keep-hourly 24\n\n\
        Backups are due at the multiples of the interval (6h: 0, 6, 12 and 18 o'clock UTC), one for each; none while the last one\n\
        runs. Those that are not to be kept are removed after each backup; ogee backup gc frees their space. Backups that were not\n\
        made by the schedule stay.\n\n\
        The volumes of a group are backed up from one consistency point, and its backups stay or go together."
    )]
    Set(SetArgs),
    /// List the schedules
    #[command(after_help = "Example:\n  ogee backup schedule ls")]
    Ls,
    /// Remove a schedule; its backups and tasks are kept
    #[command(after_help = "Example:\n  ogee backup schedule rm vm1")]
    Rm {
        /// The volume, or the group
        #[arg(value_name = "VOLUME|GROUP", value_parser = VolumePath::parse)]
        name: VolumePath,
    },
}

#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("keep").args(["keep_last", "keep_hourly", "keep_daily", "keep_weekly"]).multiple(true).required(true))]
pub(crate) struct SetArgs {
    /// The volume, or the volumes of a group
    #[arg(value_name = "VOLUME", value_parser = VolumePath::parse, required = true)]
    volumes: Vec<VolumePath>,
    /// The group's name, which identifies its schedule and backups
    #[arg(long, value_name = "NAME", value_parser = group_name)]
    group: Option<String>,
    /// Time between two backups: 30m, 1h30m, 1d, 1w
    #[arg(long, value_parser = duration::interval_seconds, value_name = "DURATION")]
    every: u64,
    /// Keep the N newest backups
    #[arg(long, default_value_t = 0, value_name = "N", hide_default_value = true)]
    keep_last: u32,
    /// Keep the newest backup of each of N hours
    #[arg(long, default_value_t = 0, value_name = "N", hide_default_value = true)]
    keep_hourly: u32,
    /// Keep the newest backup of each of N days
    #[arg(long, default_value_t = 0, value_name = "N", hide_default_value = true)]
    keep_daily: u32,
    /// Keep the newest backup of each of N weeks
    #[arg(long, default_value_t = 0, value_name = "N", hide_default_value = true)]
    keep_weekly: u32,
    /// Maximum bytes per second sent to the repository, e.g. 50MiB
    #[arg(long, value_parser = parse_bytes, value_name = "BYTES")]
    throttle: Option<u64>,
    /// The repository's name in snapclone's configuration, or its URL there
    #[arg(long, value_name = "URL|NAME")]
    repo: String,
}

/// Explains a failing schedule.
fn trouble(view: &ScheduleView) -> Option<String> {
    let why = match view.last_result.as_str() {
        Some(why) if !why.is_empty() => why,
        _ => "an earlier task failed (ogee task ls), or no snapclone with this repository runs",
    };
    let ScheduleView { volume, last_task, last_state, .. } = view;
    view.failing.then(|| format!("{volume}: task {last_task} {last_state}: {why}\n"))
}

/// Parses a group name. The length limit leaves room to derive snapshot names from it.
fn group_name(text: &str) -> Result<String, String> {
    const BYTES_MAX: usize = 200;
    let name = names::plain(text).map_err(|e| e.to_string())?;
    if name.len() <= BYTES_MAX {
        Ok(name)
    } else {
        Err(format!("name too long: {} bytes, the maximum is {BYTES_MAX}", name.len()))
    }
}

/// Uses the largest unit that fits exactly. humantime would split `90d` into months and seconds.
fn interval(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "m")];
    let fits = units.into_iter().find(|(unit, _)| seconds > 0 && seconds.is_multiple_of(*unit));
    fits.map_or_else(|| format!("{seconds}s"), |(unit, name)| format!("{}{name}", seconds / unit))
}

pub(crate) async fn run(context: &Context, command: ScheduleCommand) -> Result<()> {
    let mds = context.mds()?;
    match command {
        ScheduleCommand::Set(args) => set(context, &mds, args).await,
        ScheduleCommand::Ls => ls(context, &mds).await,
        ScheduleCommand::Rm { name } => {
            let gone =
                mds.delete_schedule(m::DeleteScheduleRequest { name: name.to_string() }).await;
            gone.context(format!("remove the schedule of {name}"))?;
            context.out.result(&serde_json::json!({"removed": name.to_string()}), |_| {
                format!("removed the backup schedule of {name}")
            })
        }
    }
}

async fn set(context: &Context, mds: &Mds, args: SetArgs) -> Result<()> {
    let action = format!("schedule backups of {}", joined(&args.volumes, ", "));
    let mut found: Vec<m::Volume> = vec![];
    for path in &args.volumes {
        let volume = stat(mds, path).await.context(&action)?;
        if found.iter().any(|other| other.id == volume.id) {
            return Err(fail::usage(format!("{action}: {path} is named twice")));
        }
        found.push(volume);
    }
    let keep = Keep {
        last: args.keep_last,
        hourly: args.keep_hourly,
        daily: args.keep_daily,
        weekly: args.keep_weekly,
    };
    if !keep.keeps_any() {
        return Err(fail::usage(format!(
            "{action}: at least one backup must be kept: --keep-last 1"
        )));
    }
    let throttle = args.throttle.unwrap_or(0);
    let full = false;
    let keep = Some(keep);
    let (name, work) = match (args.group, found.as_slice()) {
        (Some(group), _) => {
            let volumes = found.iter().map(|volume| id_text(volume.id)).collect();
            (group.clone(), Work::Group(GroupTask { volumes, group, throttle, full, keep }))
        }
        (None, [one]) => {
            let task = BackupTask {
                volume: id_text(one.id),
                snapshot: None,
                reserved_snapshot: false,
                throttle,
                full,
                keep,
            };
            (one.path.clone(), Work::Backup(task))
        }
        (None, _) => {
            let why = "a schedule of several volumes requires --group NAME";
            return Err(fail::usage(format!("{action}: {why}")));
        }
    };
    let request = m::SetScheduleRequest {
        name,
        work: Some(work.into()),
        repository: super::repo_args::name_of(
            context,
            &ogee_snapclone::RepoLocation { url: args.repo, ..Default::default() },
        )?,
        every_ms: args.every * 1000,
    };
    let schedule = mds.set_schedule(request).await.context(&action)?;
    let waits = match schedule.waits_for.as_str() {
        "" => String::new(),
        what => format!("\nits backups will wait for {what}"),
    };
    let view = ScheduleView::from(schedule);
    context.out.result(&view, |v| {
        let what = v.volumes.join(", ");
        let every = interval(v.every_seconds);
        let next = date(v.next_due_unix_ms);
        format!(
            "{}: {what} backed up every {every} to {}, next {next}{waits}",
            v.volume, v.repository
        )
    })
}

async fn ls(context: &Context, mds: &Mds) -> Result<()> {
    let mut list: Vec<ScheduleView> = vec![];
    loop {
        let start_after = list.last().map_or_else(String::new, |s| s.volume.clone());
        let page = mds.list_schedules(m::ListSchedulesRequest { start_after }).await;
        let page = page.context("list schedules")?;
        let more = page.more && !page.schedules.is_empty();
        list.extend(page.schedules.into_iter().map(ScheduleView::from));
        if !more {
            break;
        }
    }
    context.out.result(&list, |list| {
        let last = |s: &ScheduleView| format!("{} {}", s.last_task, s.last_state);
        let table = table(list)
            .column("NAME", |s| &s.volume)
            .column("VOLUMES", |s| s.volumes.join(", "))
            .column("REPOSITORY", |s| &s.repository)
            .column("EVERY", |s| interval(s.every_seconds))
            .column("LAST", |s| s.keep_last)
            .column("HOURLY", |s| s.keep_hourly)
            .column("DAILY", |s| s.keep_daily)
            .column("WEEKLY", |s| s.keep_weekly)
            .column("NEXT", |s| date(s.next_due_unix_ms))
            .column("TASK", |s| if s.last_task == 0 { String::new() } else { last(s) });
        let troubles: String = list.iter().filter_map(trouble).collect();
        format!("{table}{troubles}{}", counted(list.len(), "schedule"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_shown_as_they_were_typed() {
        for text in ["10s", "90s", "30m", "6h", "1d", "36h"] {
            assert_eq!(interval(duration::interval_seconds(text).expect(text)), text);
        }
    }
}
