//! `ogee policy`: periodic snapshots, backups and mirrors, and how well each volume is protected.

pub(crate) mod coverage;
mod selection;
mod settings;
mod text;

pub(crate) use settings::{KeepChange, rules as parse_keep};
pub(crate) use text::{rules as keep_text, summary};

use self::selection::Removals;
use self::settings::Settings;
use crate::Result;
use crate::confirm::Confirm;
use crate::connect::{Context, Mds};
use crate::output::Progress;
use clap::{Args, Subcommand};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::work::Poller;
use ogee_common::name::id_text;
use ogee_proto::mds::{self as m, ProtectionState};
use ogee_reports::policies::ProtectionView;
use ogee_sdk::{PolicyInfo, PolicyRun};

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Create a policy; several may cover one volume
    #[command(after_help = "Examples:
  ogee policy create nightly --all --at 02:00 --time-zone Europe/Berlin --repo main --keep daily=7
  ogee policy create hourly --label tier=gold --cron @hourly --keep-snapshots hourly=24
  ogee policy create dr --folder prod --mirror-to west --mirror-every 30s

One policy can do all three. To mirror clones, select their parents too, or use --flatten-clones.
A policy named TENANT/NAME belongs to that tenant, whose operators can change it.")]
    Create {
        /// The new policy's name
        name: String,
        #[command(flatten)]
        settings: Settings,
        /// Create the policy paused, so that it takes no snapshots or backups until you resume it
        #[arg(long)]
        paused: bool,
    },
    /// Change a policy; settings that you omit are unchanged
    #[command(after_help = "Examples:
  ogee policy set nightly --at 03:30 --bandwidth 200M
  ogee policy set nightly --keep daily=14,yearly=0        # the other rules stay; 0 removes one
  ogee policy set nightly --volume wiki --remove-folder test

--folder, --volume and the labels add to what the policy has. The command asks before a change that
deletes backups or snapshots, that leaves volumes without them, or that ends mirrors.")]
    Set {
        /// The policy
        name: String,
        #[command(flatten)]
        settings: Settings,
        #[command(flatten)]
        removals: Removals,
        /// Give it another name
        #[arg(long, value_name = "NAME")]
        rename: Option<String>,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// List the policies
    #[command(after_help = "Example:\n  ogee policy ls")]
    Ls,
    /// Show a policy and its runs
    #[command(after_help = "Example:\n  ogee policy show nightly")]
    Show {
        /// The policy
        name: String,
    },
    /// List the volumes, each with its policies and its last good backup
    #[command(after_help = "Examples:\n  ogee policy volumes\n  ogee policy volumes --uncovered")]
    Volumes(VolumesArgs),
    /// Run a policy now, even if it is paused, and wait for it; fails if any volume fails
    #[command(after_help = "Example:\n  ogee policy run nightly")]
    Run {
        /// The policy
        name: String,
        /// Do not wait
        #[arg(long = "no-wait")]
        detach: bool,
    },
    /// Start no more snapshots and backups; running ones and mirrors continue
    #[command(after_help = "Example:\n  ogee policy pause nightly")]
    Pause(NamesArgs),
    /// Resume paused policies, starting at their next scheduled time
    #[command(after_help = "Example:\n  ogee policy resume --all")]
    Resume(NamesArgs),
    /// Remove a policy and end its mirrors; its snapshots and backups stay
    #[command(after_help = "Example:\n  ogee policy rm nightly")]
    Rm {
        /// The policy
        name: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct NamesArgs {
    /// The policies
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// All policies
    #[arg(long)]
    all: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct VolumesArgs {
    /// Only this volume
    volume: Option<String>,
    /// Only the volumes that this policy covers
    #[arg(long, value_name = "NAME")]
    policy: Option<String>,
    /// Only the volumes of which no active policy takes snapshots or backups
    #[arg(long)]
    uncovered: bool,
    /// Only the volumes whose last task failed, or that are late
    #[arg(long)]
    failing: bool,
}

pub(crate) async fn run(context: &Context, command: PolicyCommand) -> Result<()> {
    let mds = &context.mds()?;
    let out = context.out;
    match command {
        PolicyCommand::Create { name, settings, paused } => {
            let action = format!("create policy {name}");
            settings.choice.require(&action)?;
            let mut spec = m::PolicySpec { name, paused, ..m::PolicySpec::default() };
            settings.apply(context, mds, &Removals::default(), &mut spec).await?;
            show_changed(context, mds, mds.create_policy(spec).await.context(action)?.into()).await
        }
        PolicyCommand::Set { name, settings, removals, rename, confirm } => {
            let policy = stat(mds, &name).await?;
            let mut spec = policy.spec.clone();
            settings.apply(context, mds, &removals, &mut spec).await?;
            spec.name = rename.unwrap_or(spec.name);
            let change = |confirmed| update(mds, &policy, spec.clone(), confirmed);
            show_changed(context, mds, confirm.ask_if_needed(change).await?).await
        }
        PolicyCommand::Ls => out.result(&list(mds).await?, |list| text::policies(list)),
        PolicyCommand::Show { name } => out.result(&stat(mds, &name).await?, text::policy),
        PolicyCommand::Volumes(args) => volumes(context, mds, args).await,
        PolicyCommand::Run { name, detach } => run_run(context, mds, &name, detach).await,
        PolicyCommand::Pause(args) => set_paused(context, mds, args, true).await,
        PolicyCommand::Resume(args) => set_paused(context, mds, args, false).await,
        PolicyCommand::Rm { name, confirm } => {
            let name = &name;
            let remove = |confirm| async move {
                let request = m::DeletePolicyRequest { name: name.clone(), confirm };
                mds.delete_policy(request).await.context(format!("remove policy {name}"))
            };
            confirm.ask_if_needed(remove).await?;
            out.result(&serde_json::json!({"removed": name}), |_| {
                format!("removed policy {name}; its snapshots and backups stay")
            })
        }
    }
}

async fn stat(mds: &Mds, name: &str) -> Result<PolicyInfo> {
    let found = mds.stat_policy(m::PolicyRequest { name: name.to_owned() }).await;
    Ok(found.context(format!("policy {name}"))?.into())
}

async fn list(mds: &Mds) -> Result<Vec<PolicyInfo>> {
    Ok(mds.policies().await.context("list policies")?.into_iter().map(Into::into).collect())
}

async fn update(
    mds: &Mds,
    old: &PolicyInfo,
    spec: m::PolicySpec,
    confirm: bool,
) -> Result<PolicyInfo> {
    let request =
        m::UpdatePolicyRequest { id: old.id, revision: old.revision, spec: Some(spec), confirm };
    Ok(mds.update_policy(request).await.context(format!("change policy {}", old.spec.name))?.into())
}

/// Also warns if the policy covers nothing or has an unknown repository. Both are most often typing
/// errors.
async fn show_changed(context: &Context, mds: &Mds, policy: PolicyInfo) -> Result<()> {
    context.out.result(&policy, text::policy)?;
    crate::repo::warn_if_unknown(context, mds, &policy.spec.repository).await;
    if context.out.json || policy.spec.filter.is_none() {
        return Ok(());
    }
    let request = m::ListProtectionRequest { policy: id_text(policy.id), ..Default::default() };
    if protection(mds, request, 1).await.is_ok_and(|found| found.is_empty()) {
        context.out.warn("it covers no volume yet; is that what you meant?");
    }
    Ok(())
}

/// Reads pages until it has `enough` volumes, or all.
async fn protection(
    mds: &Mds,
    mut request: m::ListProtectionRequest,
    enough: usize,
) -> Result<Vec<ProtectionView>> {
    let mut found = vec![];
    loop {
        let page = mds.list_protection(request.clone()).await.context("list volumes")?;
        found.extend(page.volumes.into_iter().map(ProtectionView::from));
        match page.next_after {
            Some(after) if found.len() < enough => request.after = after,
            _ => return Ok(found),
        }
    }
}

async fn volumes(context: &Context, mds: &Mds, args: VolumesArgs) -> Result<()> {
    let without_copies =
        [ProtectionState::Uncovered, ProtectionState::Paused, ProtectionState::MirrorOnly];
    let uncovered = args.uncovered.then_some(&without_copies[..]);
    let failing = args.failing.then_some(&[ProtectionState::Failed, ProtectionState::Late][..]);
    let request = m::ListProtectionRequest {
        path: args.volume.unwrap_or_default(),
        policy: args.policy.unwrap_or_default(),
        states: uncovered.into_iter().chain(failing).flatten().map(|it| (*it).into()).collect(),
        ..Default::default()
    };
    let mut list = protection(mds, request, usize::MAX).await?;
    list.sort_by(|a, b| a.volume.cmp(&b.volume));
    context.out.result(&list, |list| text::volumes(list))
}

async fn set_paused(context: &Context, mds: &Mds, args: NamesArgs, paused: bool) -> Result<()> {
    let mut policies = if args.all { list(mds).await? } else { vec![] };
    policies.retain(|policy| policy.spec.has_schedule());
    for name in &args.names {
        policies.push(stat(mds, name).await?);
    }
    policies.sort_by_key(|policy| policy.id);
    policies.dedup_by_key(|policy| policy.id);
    for policy in policies.iter_mut().filter(|policy| policy.spec.paused != paused) {
        let spec = m::PolicySpec { paused, ..policy.spec.clone() };
        *policy = update(mds, policy, spec, false).await?;
    }
    let verb = if paused { "paused" } else { "resumed" };
    context.out.result(&policies, |all| format!("{verb} {}", text::policies_counted(all.len())))
}

async fn run_run(context: &Context, mds: &Mds, name: &str, detach: bool) -> Result<()> {
    let begun = mds.run_policy(m::PolicyRequest { name: name.to_owned() }).await;
    let mut policy = PolicyInfo::from(begun.context(format!("run policy {name}"))?);
    if detach {
        let text = format!("a run has begun; see: ogee policy show {name}");
        return context.out.result(&policy, |_| text);
    }
    let run = wait_for_run(context, mds, &mut policy).await?;
    let outcome = format!("policy {name}: {}", text::progress(&run));
    if run.done + run.failed < run.total {
        return Err(fail::conflict(format!("{outcome}; then somebody paused it")));
    }
    if run.failed > 0 || !policy.failure.is_empty() {
        return Err(fail::failure(format!("{outcome}; {}", policy.failure)));
    }
    context.out.result(&policy, |_| outcome)
}

/// Waits until the policy's latest run, or a later one that replaces it, has ended. Also waits for
/// that run's snapshots, and for the task that writes the site record.
async fn wait_for_run(context: &Context, mds: &Mds, policy: &mut PolicyInfo) -> Result<PolicyRun> {
    let id = id_text(policy.id);
    let repository = policy.spec.repository.clone();
    let (number, total) = policy.latest_run().map_or((0, 0), |run| (run.number, run.total));
    let bar = Progress::items("volumes", total.into(), context.out.json);
    let mut ended = None;
    let mut has_warned = false;
    let mut poller = Poller::default();
    loop {
        ended = ended.or(policy.ended_run.filter(|run| {
            let is_complete = run.done + run.failed == run.total;
            run.number >= number && (is_complete || policy.open_runs.is_empty())
        }));
        let awaits_site = |run: &PolicyRun| {
            let has_news = run.done > 0 || (run.total == 0 && policy.site_unix_ms > 0);
            let has_site_task = !repository.is_empty() && has_news;
            let is_pending = policy.site_unix_ms < run.ended_unix_ms;
            has_site_task && is_pending && policy.spec.repository == repository
        };
        let awaits_snapshots = |run: &PolicyRun| {
            policy.snapshot_run.is_some_and(|open| open.began_unix_ms <= run.began_unix_ms)
        };
        if let Some(run) = ended.filter(|run| !awaits_site(run) && !awaits_snapshots(run)) {
            return Ok(run);
        }
        if !policy.waits_for.is_empty() && !std::mem::replace(&mut has_warned, true) {
            context.out.warn(&format!("it waits for {}", policy.waits_for));
        }
        bar.reach(policy.latest_run().map_or(0, |run| run.done + run.failed).into());
        *policy = poller.again(|| stat(mds, &id)).await?;
    }
}
