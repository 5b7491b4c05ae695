//! `ogee backup rm`, `prune`, `gc`, `lock` and `rewind`. None of them needs a cluster.

use super::repo_args::{RepoArgs, past_time, repo_failed};
use crate::confirm::Confirm;
use crate::error::CliError;
use crate::output::{Progress, counted, date, joined, table};
use crate::policy::{keep_text, parse_keep};
use crate::{Context, Result, task};
use clap::{ArgGroup, Args};
use ogee_cli_support::duration::SECONDS;
use ogee_cli_support::fail;
use ogee_client::MdsClient;
use ogee_proto::Work;
use ogee_proto::mds::{GcTask, Keep, LockTask, PruneTask, RemoveTask};
use ogee_snapclone::service::ABANDON_AFTER_SECONDS;
use ogee_snapclone::{
    Asker, BackupId, BackupIdError, GRACE_SECONDS, GcReport, Maintenance, MaintenanceRules,
    PolicyRef, PruneReport, RepoError, Repository,
};
use std::time::Duration;

/// The maximum number of backup ids in one message. The output of `--json` has all of them.
const IDS_SHOWN: usize = 5;

#[derive(Debug, Clone, Args)]
pub(crate) struct RmArgs {
    /// A backup's id, or VOLUME or VOLUME@SNAPSHOT for its newest backup
    backup: String,
    /// Run in the background as a snapclone task; --repo must be a name (ogee repo ls)
    #[arg(long = "background")]
    detach: bool,
    /// Skip the check for lazily restored volumes that depend on the backup; they lose all data
    /// that is not hydrated yet
    #[arg(long, conflicts_with = "detach")]
    force: bool,
    #[command(flatten)]
    pub(super) repo: RepoArgs,
}

/// What decides that a backup may go.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("instead").multiple(true)))]
struct RuleArgs {
    /// Grace period for noticing an attack: backups newer than this do not cause older ones to
    /// expire [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = seconds_with_unit)]
    grace: Option<u64>,
    /// Use these rules instead of those that the backups have recorded, such as last=3,daily=7
    #[arg(long, value_name = "RULES", value_parser = parse_keep, group = "instead")]
    keep: Option<Keep>,
    /// Expire all of a policy's backups of a volume if the newest of them is this much older than
    /// the repository's newest backup by any policy, not counting those within the grace period
    #[arg(long, value_name = "DURATION", value_parser = seconds_with_unit, group = "instead")]
    retire_after: Option<u64>,
    /// Confine --keep and --retire-after to one policy, as prune --dry-run lists it
    #[arg(long = "policy-id", value_name = "CLUSTER-ID", requires = "instead")]
    policy: Option<PolicyRef>,
    /// In a versioned bucket: confirm that this backup was removed on purpose; `all` confirms every
    /// removal before the grace period
    #[arg(long, value_name = "ID|all", value_delimiter = ',', value_parser = trusted)]
    trust: Vec<Trusted>,
    /// Run in the background as a snapclone task; --repo must be a name (ogee repo ls)
    #[arg(long = "background", conflicts_with_all = ["instead", "trust"])]
    detach: bool,
}

#[derive(Debug, Clone, Copy)]
enum Trusted {
    All,
    One(BackupId),
}

fn trusted(text: &str) -> std::result::Result<Trusted, BackupIdError> {
    if text == "all" { Ok(Trusted::All) } else { text.parse().map(Trusted::One) }
}

/// Parses a duration, which must have a unit. A number of days that was taken for seconds would
/// delete backups.
fn seconds_with_unit(text: &str) -> std::result::Result<u64, &'static str> {
    let has_unit = text == "0" || text.ends_with(char::is_alphabetic);
    let seconds = SECONDS.parser::<u64>(0..=u32::MAX)(text).ok().filter(|_| has_unit);
    seconds.ok_or("expected a duration with its unit, such as 30d")
}

impl RuleArgs {
    fn rules(&self) -> MaintenanceRules {
        let mut rules = MaintenanceRules {
            keep: self.keep,
            retire_after: self.retire_after.map(Duration::from_secs),
            policy: self.policy,
            ..MaintenanceRules::new(Duration::from_secs(self.grace.unwrap_or(GRACE_SECONDS)))
        };
        for trusted in &self.trust {
            match trusted {
                Trusted::All => rules.trusts_all = true,
                Trusted::One(id) => rules.trusted.extend([id]),
            }
        }
        rules
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct PruneArgs {
    #[command(flatten)]
    rules: RuleArgs,
    /// Only show what would be removed
    #[arg(long, conflicts_with = "detach")]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    pub(super) repo: RepoArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct GcArgs {
    /// Abandon unfinished backups without a heartbeat for this long; one that is still running then
    /// fails safely
    #[arg(long, default_value_t = ABANDON_AFTER_SECONDS, value_name = "DURATION")]
    #[arg(value_parser = SECONDS.parser::<u64>(0..=u32::MAX))]
    abandon_after: u64,
    #[command(flatten)]
    rules: RuleArgs,
    #[command(flatten)]
    pub(super) repo: RepoArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct LockArgs {
    /// Lock for this long from now; in compliance mode nobody can undo that [default: the bucket's
    /// default retention and two days]
    #[arg(long = "for", value_name = "DURATION", value_parser = seconds_with_unit)]
    period: Option<u64>,
    #[command(flatten)]
    rules: RuleArgs,
    #[command(flatten)]
    pub(super) repo: RepoArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RewindArgs {
    /// A time before the attack, by the server's clock: 2026-03-01T12:00Z, or "2d ago"
    #[arg(value_parser = past_time)]
    time: u64,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    pub(super) repo: RepoArgs,
}

/// Runs `backup rm`. A damaged backup must be named by its full id. Asks the cluster whether a
/// volume depends on the backup. If no cluster is configured, as on a host that only holds the
/// repository, relies on the pins in the repository and warns.
pub(crate) async fn rm(context: &Context, args: &RmArgs) -> Result<()> {
    if args.detach {
        let work = Work::Remove(RemoveTask { backup: args.backup.clone() });
        return task::leave(context, &work, args.repo.name(context)?).await;
    }
    let repo = args.repo.open(context).await?;
    // With an id, --force must work while the cluster is down.
    let needs_no_cluster = args.force && args.backup.parse::<BackupId>().is_ok();
    let mds = (context.names_cluster() && !needs_no_cluster).then(|| context.mds()).transpose()?;
    let mds = mds.as_deref();
    let id = repo.resolve_id(&args.backup, &Asker { mds, tenant: None }).await;
    let id = id.map_err(not_checked)?;
    if args.force {
        repo.break_pins(id).await.map_err(repo_failed)?;
    } else if let Some(why) = repo.why_needed(id, mds).await.map_err(not_checked)? {
        return Err(fail::conflict(why));
    }
    let is_parent = repo.is_parent(id).await.map_err(repo_failed)?;
    let removed = repo.remove(id).await;
    let key = removed.map_err(|e| repo_failed(e).within(format!("remove backup {id}")))?;
    if let Some(mds) = mds {
        match key {
            Some(key) => repo.report_loss(&key, mds, &args.repo.repo).await,
            None => repo.report_unreadable(id, mds, &args.repo.repo).await,
        }
    }
    if is_parent {
        context.out.warn("backups of its clones stay whole, but now come back as full copies");
    }
    if mds.is_none() && !args.force {
        context.out.warn(
            "no cluster is named, so none was asked whether a volume depends on the backup (--mds)",
        );
    }
    context.out.result(&serde_json::json!({"removed": id}), |_| format!("removed {id}"))
}

fn not_checked(error: RepoError) -> CliError {
    if !error.is_of_cluster() {
        return repo_failed(error);
    }
    repo_failed(error)
        .with_advice("nothing was removed; to skip the check: ogee backup rm --force ID")
}

/// Runs `work` with a progress display. If the command's cluster does not answer, it may be lost,
/// so only the pins in the repository protect the backups of lazily restored volumes.
async fn with_maintenance<T>(
    context: &Context,
    repo: &Repository,
    rules: MaintenanceRules,
    work: impl AsyncFn(&Maintenance<'_>) -> std::result::Result<T, RepoError>,
) -> Result<T> {
    let attempt = async |mds: Option<&MdsClient>| {
        let progress = Progress::counter("objects", context.out.json);
        work(&Maintenance { repo, rules: rules.clone(), mds, progress: &|| progress.advance(1) })
            .await
    };
    if context.names_cluster() {
        if let Ok(mds) = context.mds() {
            match attempt(Some(&mds)).await {
                Err(e) if e.is_of_cluster() => {}
                done => return done.map_err(repo_failed),
            }
        }
        context.out.warn("cannot ask the cluster, so only pins protect its lazy volumes");
    }
    attempt(None).await.map_err(repo_failed)
}

pub(crate) async fn prune(context: &Context, args: &PruneArgs) -> Result<()> {
    if args.rules.detach {
        let work = Work::Prune(PruneTask { grace_seconds: args.rules.grace, policy: None });
        return task::leave(context, &work, args.repo.name(context)?).await;
    }
    let repo = args.repo.open_for_maintenance(context).await?;
    let overrules = args.rules.keep.is_some() || args.rules.retire_after.is_some();
    // Ask even if nothing would be removed yet, so that a script without `--yes` fails on its first
    // run and not months later.
    if overrules && !args.dry_run && !args.confirm.yes {
        let plan = async |maintenance: &Maintenance<'_>| maintenance.prune(true).await;
        let plan = with_maintenance(context, &repo, args.rules.rules(), plan).await?;
        let backups = counted(plan.removed.len(), "backup");
        args.confirm.ask(&format!("this overrules the policies, and removes {backups}"))?;
    }
    let prune = async |maintenance: &Maintenance<'_>| maintenance.prune(args.dry_run).await;
    let report = with_maintenance(context, &repo, args.rules.rules(), prune).await?;
    context.out.result(&report, |report| prune_text(report, args.dry_run))
}

fn prune_text(report: &PruneReport, is_dry_run: bool) -> String {
    let mut text = String::new();
    if !report.policies.is_empty() {
        let policies = table(&report.policies)
            .column("POLICY", |policy| &policy.policy)
            .column("KEEP", |policy| {
                joined(policy.keep.iter().map(|&keep| keep_text(keep)), " and ")
            })
            .column("EXPIRED", |policy| policy.removed)
            .column("KEPT", |policy| policy.kept);
        text = format!("{policies}\n");
    }
    let backups = counted(report.removed.len() as u64, "backup");
    let verb = if is_dry_run { "would be removed" } else { "removed" };
    text += &format!("{backups} {verb}, {} kept", report.kept);
    if report.waiting > 0 {
        text += &format!(", {} of them only for the grace period or while in use", report.waiting);
    }
    text
}

pub(crate) async fn gc(context: &Context, args: &GcArgs) -> Result<()> {
    if args.rules.detach {
        let work = Work::Gc(GcTask {
            abandon_after_seconds: args.abandon_after,
            grace_seconds: args.rules.grace,
            is_daily: false,
        });
        return task::leave(context, &work, args.repo.name(context)?).await;
    }
    let repo = args.repo.open_for_maintenance(context).await?;
    let abandon_after = Duration::from_secs(args.abandon_after);
    let collect = async |maintenance: &Maintenance<'_>| maintenance.collect(abandon_after).await;
    let report = with_maintenance(context, &repo, args.rules.rules(), collect).await;
    let report = report.map_err(|e| e.within("collect garbage"))?;
    warn_of_distrusted(context, &report.distrusted);
    if let Some(first) = report.damaged.first() {
        let backups = counted(report.damaged.len() as u64, "backup");
        context.out.warn(&format!(
            "the storage has lost blocks of {backups}, such as {first}; check that nothing expires \
             its objects, and back up again; see: ogee backup ls{}",
            args.repo.words(context)
        ));
    }
    context.out.result(&report, gc_text)
}

fn gc_text(report: &GcReport) -> String {
    let blocks = counted(report.blocks, "block");
    let runs = counted(report.runs_given_up, "interrupted backup");
    let mut text = format!("{blocks} deleted, {} kept; {runs} abandoned", report.kept_blocks);
    if report.backups_waiting + report.blocks_locked > 0 {
        let backups = counted(report.backups_waiting, "removed backup");
        let blocks = counted(report.blocks_locked, "block");
        text += &format!("\n{backups} and {blocks} wait: locked, in use or in the grace period");
    }
    text
}

pub(crate) async fn lock(context: &Context, args: &LockArgs) -> Result<()> {
    if args.period == Some(0) {
        return Err(fail::usage("--for 0 locks nothing; give a duration such as 30d"));
    }
    if args.rules.detach {
        let task =
            LockTask { seconds: args.period, grace_seconds: args.rules.grace, is_daily: false };
        return task::leave(context, &Work::Lock(task), args.repo.name(context)?).await;
    }
    let repo = args.repo.open_for_maintenance(context).await?;
    let lock = async |maintenance: &Maintenance<'_>| {
        maintenance.lock(args.period.map(Duration::from_secs)).await
    };
    let report = with_maintenance(context, &repo, args.rules.rules(), lock).await?;
    warn_of_distrusted(context, &report.distrusted);
    if !report.unreadable.is_empty() {
        let backups = some_of(&report.unreadable, "damaged backup");
        context
            .out
            .warn(&format!("could lock only parts of {backups}; see: ogee backup verify ID"));
    }
    if report.skipped > 0 {
        context.out.warn(
            "links and site records keep their first lock: a renewal would change their dates on \
             this server",
        );
    }
    context.out.result(&report, |report| {
        let backups = counted(report.backups, "backup");
        let locks = counted(report.extended, "lock");
        let until = date(report.until_unix_ms);
        format!(
            "{backups} locked until {until}: {locks} extended, {} long enough",
            report.unchanged
        )
    })
}

pub(crate) async fn rewind(context: &Context, args: &RewindArgs) -> Result<()> {
    let repo = args.repo.open_for_maintenance(context).await?;
    let rules = MaintenanceRules::new(Duration::from_secs(GRACE_SECONDS));
    let rewind =
        async |maintenance: &Maintenance<'_>| maintenance.rewind(args.time, args.dry_run).await;
    let report = with_maintenance(context, &repo, rules, rewind).await?;
    context.out.result(&report, |report| {
        let verb = if args.dry_run { "would rewind" } else { "rewound" };
        let objects = counted(report.objects_restored, "object");
        let later = counted(report.removed.len() as u64, "later backup");
        format!("{verb} to {}: {objects} put back, {later} removed", date(args.time))
    })
}

fn warn_of_distrusted(context: &Context, ids: &[BackupId]) {
    if !ids.is_empty() {
        context.out.warn(&format!(
            "keeping the data of {} that did not expire under a retention rule. If you removed \
             them yourself, add --trust ID; if not, see: ogee backup rewind --help",
            some_of(ids, "removed backup")
        ));
    }
}

fn some_of(ids: &[BackupId], noun: &str) -> String {
    let more = if ids.len() > IDS_SHOWN { ", ..." } else { "" };
    let shown = joined(ids.iter().take(IDS_SHOWN), ", ");
    format!("{} ({shown}{more})", counted(ids.len() as u64, noun))
}
