//! `ogee backup restore --all` brings a lost site back, and `ogee backup site` writes a site
//! record. [`SiteRestore`] is the procedure; this file adds arguments, signals and the report.

use super::repo_args::{RepoArgs, repo_failed};
use super::restore::{RestoreArgs, restore_failed};
use crate::output::{
    Progress, counted, date, elapsed_seconds, fields, joined, or_dash, print_line, table,
};
use crate::{Context, Result};
use clap::{Args, value_parser};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::work::unless_stopped;
use ogee_common::clock;
use ogee_common::size::ByteLen;
use ogee_os::signals::StopSignals;
use ogee_snapclone::service::chain;
use ogee_snapclone::site::{
    SiteNote, SiteObstacle, SiteOutline, SiteProgress, SiteRecord, SiteReport, SiteRestore,
    SiteSummary, Sites,
};
use ogee_snapclone::{RestoreMode, Throttle};
use serde::Serialize;
use std::collections::BTreeSet;

const PARALLEL: u8 = 8;
/// Warnings of one kind that a real run prints.
const WARNINGS_SHOWN: usize = 10;

#[derive(Debug, Clone, Args)]
pub(crate) struct SiteArgs {
    /// Restore a lost cluster: its volumes, clones, tenants and policies (paused). Repeat the
    /// command to resume it; volumes that are back are never touched
    #[arg(long)]
    pub(super) all: bool,
    /// With --all: a prefix of the lost cluster's id, if several clusters use the repository
    #[arg(long = "from-cluster", value_name = "CLUSTER", conflicts_with = "backup")]
    from: Option<String>,
    /// With --all: list the volumes, say whether they fit, and change nothing
    #[arg(long, conflicts_with = "backup")]
    dry_run: bool,
    /// With --all: also restore these volumes, which were restored before and then deleted; without
    /// names, all such volumes
    #[arg(long, value_name = "VOLUME", num_args = 0.., conflicts_with = "backup")]
    again: Option<Vec<String>>,
    /// With --all: how many volumes to restore in parallel [default: 8]
    #[arg(long, value_name = "N", conflicts_with = "backup")]
    #[arg(value_parser = value_parser!(u8).range(1..=64))]
    parallel: Option<u8>,
    /// With --all: begin even if the data may not fit
    #[arg(long, conflicts_with = "backup")]
    ignore_space: bool,
}

#[derive(Debug, Serialize)]
struct SiteView {
    cluster: String,
    #[serde(flatten)]
    plan: SiteOutline,
    restored: usize,
    failed: Vec<FailedVolume>,
    seconds: f64,
}

#[derive(Debug, Serialize)]
struct FailedVolume {
    path: String,
    error: String,
}

#[derive(Debug)]
struct Bar(Progress);

impl SiteProgress for Bar {
    fn set_left(&self, bytes: u64) {
        self.0.set_left(bytes);
    }

    fn advance(&self, bytes: u64) {
        self.0.advance(bytes);
    }
}

/// `ogee backup site`.
pub(super) async fn record(context: &Context, args: &RepoArgs) -> Result<()> {
    let repo = args.open(context).await?;
    let record = SiteRecord::take(context.cluster()?.mds(), &args.repo).await;
    let record = record.context("list what the cluster has")?;
    let cluster = format!("{:016x}", record.cluster);
    let volumes = record.volume_count();
    repo.store_site_record(record).await.map_err(repo_failed)?;
    context.out.result(&serde_json::json!({"cluster": cluster, "volumes": volumes}), |_| {
        format!("recorded the settings of cluster {cluster} and of {}", counted(volumes, "volume"))
    })
}

/// `ogee backup restore --all`.
pub(super) async fn run(context: &Context, args: &RestoreArgs) -> Result<()> {
    let name = args.lazy.then(|| args.repo.name(context)).transpose()?;
    let cluster = context.copying_cluster()?;
    let sites = Sites::list(&args.repo.open(context).await?).await.map_err(repo_failed)?;
    let lost = choose(&sites.summaries(), args.site.from.as_deref())?;
    let rate = args.throttle.unwrap_or(0);
    let throttle = Throttle::new(rate);
    let mut restore = SiteRestore {
        cluster: &cluster,
        survey: &sites.survey(lost).await.map_err(repo_failed)?,
        mode: name.as_deref().map_or(RestoreMode::Eager(&throttle), |repository| {
            RestoreMode::Lazy { repository, hydrate: (!args.no_hydrate).then_some(rate) }
        }),
        spare_pool: args.pool.as_deref(),
        again: args.site.again.as_deref(),
        ignores_space: args.site.ignore_space,
        parallel: args.site.parallel.unwrap_or(PARALLEL).into(),
        progress: &Bar(Progress::new("restore", 0, true)),
    };
    let start = clock::now();
    let plan = restore.plan().await.map_err(restore_failed)?;
    let mut view = SiteView {
        cluster: format!("{lost:016x}"),
        plan: plan.outline.clone(),
        restored: 0,
        failed: vec![],
        seconds: 0.0,
    };
    if args.site.dry_run {
        context.out.result(&view, |view| format!("{}\n{}", view.volumes(), view.summary()))?;
        view.plan.notes.iter().for_each(|note| context.out.warn(&note.to_string()));
        return refuse(context, &view.plan.obstacles);
    }
    if !context.out.json {
        print_line(&view.summary())?;
    }
    warn(context, view.plan.notes.iter());
    refuse(context, &view.plan.obstacles)?;

    let bar = Bar(Progress::new("restore", 0, context.out.json));
    restore.progress = &bar;
    let work = async { Box::pin(restore.run(plan)).await.map_err(restore_failed) };
    let report = unless_stopped(&mut StopSignals::listen()?, work).await;
    bar.0.finish();
    view.seconds = elapsed_seconds(start);
    conclude(context, args, view, report.map_err(|error| error.with_advice(RESUME))?)
}

const RESUME: &str = "repeat the command to continue";

/// Prints the result. Fails unless every volume that had a backup is back.
fn conclude(
    context: &Context,
    args: &RestoreArgs,
    mut view: SiteView,
    report: SiteReport,
) -> Result<()> {
    let SiteReport { restored, notes, obstacles, failures } = report;
    warn(context, notes.difference(&view.plan.notes));
    let lost = notes.iter().filter(|note| note.is_loss()).count();
    view.restored = restored;
    let bare = notes.iter().filter(|note| matches!(note, SiteNote::NoBackup { .. })).count();
    view.plan = SiteOutline { missing: lost + bare, notes, obstacles, ..view.plan };
    for failure in &failures {
        view.failed.push(FailedVolume { path: failure.path.clone(), error: chain(&failure.error) });
    }
    for FailedVolume { path, error } in view.failed.iter().skip(1) {
        context.out.warn(&format!("restore {path}: {error}"));
    }
    context.out.result(&view, |view| view.outcome(args))?;
    refuse(context, &view.plan.obstacles)?;
    if let Some(first) = failures.into_iter().next() {
        let error = restore_failed(first.error).with_advice(RESUME);
        return Err(error).context(format!("restore {}", first.path));
    }
    if lost > 0 {
        let lost = counted(lost, "volume");
        return Err(fail::failure(format!(
            "all backups of {lost} are damaged or removed; after an attack, repeat with --as-of"
        )));
    }
    Ok(())
}

/// Chooses the site to restore. It never guesses among several, because the other one may be a test
/// cluster with the same volume names.
fn choose(sites: &[SiteSummary], from: Option<&str>) -> Result<u64> {
    let id = |site: &SiteSummary| format!("{:016x}", site.cluster);
    let meant: Vec<_> = sites.iter().filter(|s| id(s).starts_with(from.unwrap_or(""))).collect();
    let described = sites.iter().map(|site| {
        let volumes = counted(site.volumes, "volume");
        format!("{} ({volumes}, last backup {})", id(site), date(site.newest_unix_ms))
    });
    let list = joined(described, ", ");
    match meant[..] {
        [site] => Ok(site.cluster),
        [] if sites.is_empty() => Err(fail::not_found(
            "the repository has no backups; after an attack, use --as-of with a time before it",
        )),
        [] => Err(fail::not_found(format!("no such cluster; the repository has: {list}"))),
        _ => Err(fail::usage(format!("name the lost cluster with --from-cluster: {list}"))),
    }
}

fn warn<'a>(context: &Context, notes: impl Iterator<Item = &'a SiteNote>) {
    let notes: Vec<_> = notes.collect();
    for alike in notes.chunk_by(|a, b| std::mem::discriminant(*a) == std::mem::discriminant(*b)) {
        alike.iter().take(WARNINGS_SHOWN).for_each(|note| context.out.warn(&note.to_string()));
        if let more @ 1.. = alike.len().saturating_sub(WARNINGS_SHOWN) {
            context.out.warn(&format!("and {more} more of this kind; --dry-run lists them"));
        }
    }
}

fn refuse(context: &Context, obstacles: &BTreeSet<SiteObstacle>) -> Result<()> {
    obstacles.iter().skip(1).for_each(|other| context.out.warn(&other.to_string()));
    obstacles.first().map_or(Ok(()), |first| Err(fail::conflict(first.to_string())))
}

impl SiteView {
    fn volumes(&self) -> String {
        table(&self.plan.volumes)
            .column("VOLUME", |volume| &volume.path)
            .column("BACKUP", |volume| volume.backup)
            .column("AS OF", |volume| date(volume.snapshot_unix_ms))
            .column("PARENT", |volume| or_dash(volume.parent))
            .column("NEEDS", |volume| ByteLen(volume.needed_bytes))
            .to_string()
    }

    fn summary(&self) -> String {
        let SiteOutline { record_unix_ms, volumes, present, deleted, pools, .. } = &self.plan;
        let clones = counted(volumes.iter().filter(|v| v.parent.is_some()).count(), "clone");
        let mut lines = vec![
            ("cluster", self.cluster.clone()),
            ("site record", date(record_unix_ms.unwrap_or(0))),
            ("to restore", format!("{} ({clones})", counted(volumes.len(), "volume"))),
        ];
        let times = || volumes.iter().map(|volume| volume.snapshot_unix_ms);
        if let Some((oldest, newest)) = times().min().zip(times().max()) {
            lines.push(("backups", format!("{} to {}", date(oldest), date(newest))));
        }
        if *present > 0 {
            lines.push(("here already", format!("{}, not touched", counted(present, "volume"))));
        }
        if let begun @ 1.. = self.plan.begun {
            lines.push((
                "begun",
                format!("{}, not counted in the need below", counted(begun, "volume")),
            ));
        }
        if let missing @ 1.. = self.plan.missing {
            lines
                .push(("missing", format!("{} without a good backup", counted(missing, "volume"))));
        }
        if *deleted > 0 {
            lines.push(("left out", counted(deleted, "deleted volume")));
        }
        if let since @ 1.. = self.plan.deleted_since {
            let volumes = counted(since, "volume");
            lines.push(("deleted here", format!("{volumes}, left out unless you add --again")));
        }
        lines.push(("tenants", self.plan.tenants.to_string()));
        lines.push(("policies", self.plan.policies.to_string()));
        for (name, pool) in pools {
            let [needed, room] = [pool.needed_bytes, pool.room_bytes].map(ByteLen);
            let verdict = if needed.0 <= room.0 { "fits" } else { "does not fit" };
            lines.push(("pool", format!("{name} needs up to {needed} of {room}: it {verdict}")));
        }
        fields(&lines)
    }

    fn outcome(&self, args: &RestoreArgs) -> String {
        let mut text =
            format!("restored {} in {:.1} s", counted(self.restored, "volume"), self.seconds);
        if let missing @ 1.. = self.plan.missing {
            text = format!("{text}; {} had no good backup", counted(missing, "volume"));
        }
        if self.restored == 0 || !self.failed.is_empty() || !self.plan.obstacles.is_empty() {
            return text;
        }
        if args.no_hydrate {
            text += "\nto copy a volume's data: ogee volume hydrate VOLUME";
        } else if args.lazy {
            text += "\nsnapclone copies their data; see: ogee task ls";
        }
        text += "\nto give them their old disk ids, before guests start: ";
        text += "ogee volume adopt --all";
        if self.plan.same_cluster {
            return format!("{text} --from-cluster {}", self.cluster);
        }
        if self.plan.policies > 0 {
            text += "\nwhen you have checked the guests: ogee policy resume --all";
        }
        text
    }
}
