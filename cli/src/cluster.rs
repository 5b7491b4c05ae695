//! `ogee status` and `ogee cluster`: the cluster's members and health.

pub(crate) mod disks;
pub(crate) mod drain;
pub(crate) mod hosts;
pub(crate) mod lost;
mod maintenance;
mod metrics;
mod moves;
mod ok_to_stop;
pub(crate) mod orphans;
mod outage;
mod rebalance;
mod upgrade;

use crate::mds::{brief, margin};
use crate::output::{fields, joined, or_dash, table};
use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::ErrorContext;
use ogee_common::size::{ByteLen, parse_rate};
use ogee_proto::mds as m;
use ogee_reports::status::{ChunkserverView, StatusView};
use serde::Serialize;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Switch the Prometheus metrics of all MDS nodes and chunkservers on or off
    #[command(after_help = metrics::EXAMPLES)]
    Metrics(metrics::MetricsArgs),
    /// Replicas that are being rebuilt, moved, added or removed
    #[command(
        after_help = "Examples:\n  ogee cluster moves\n  ogee cluster moves --wait   # until all is done, with ETA"
    )]
    Moves {
        /// Wait until nothing is left to move
        #[arg(long = "wait")]
        watch: bool,
    },
    /// List the volumes whose IO is stalled, or would stall after one more failure
    #[command(after_help = "Example:\n  ogee cluster outage")]
    Outage,
    /// Check whether daemons can be stopped temporarily; exits with 4 if guests would stall
    #[command(
        after_help = "Examples:\n  ogee cluster ok-to-stop 4             # chunkserver 4\n  \
        ogee cluster ok-to-stop --host node2  # all its disks, and its node of the MDS\n  \
        ogee cluster ok-to-stop 4 --timeout 1h && systemctl restart ogee-chunkserver@disk1"
    )]
    OkToStop(ok_to_stop::OkToStopArgs),
    /// Show how replicas are spread over the disks; the cluster balances them automatically
    #[command(
        after_help = "Examples:\n  ogee cluster rebalance            # shares, and what is still to move\n  \
        ogee cluster rebalance --pause    # only rebuild lost replicas\n  \
        ogee cluster rebalance --resume --bandwidth 50MiB --wait"
    )]
    Rebalance(RebalanceArgs),
    /// Show each daemon's version, or finalize an upgrade, after which no daemon can be downgraded
    #[command(
        after_help = "Examples:\n  ogee cluster upgrade              # versions, and what to do next\n  \
        ogee cluster upgrade --finalize   # everything works: keep the new version, and use what it adds"
    )]
    Upgrade(UpgradeArgs),
    /// Manage webhook and email notifications about problems and failed backups
    #[command(subcommand)]
    Notify(crate::notify::NotifyCommand),
    /// Pack status, events, versions and this host's logs into a file, without secrets
    #[command(after_help = crate::bundle::HELP)]
    SupportBundle(crate::bundle::BundleArgs),
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct StatusArgs {
    /// Exit with code 8 if guests are at risk, and 9 if IO is stalled
    #[arg(long)]
    exit_code: bool,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct RebalanceArgs {
    /// Start no new balancing moves; running ones finish, and lost replicas are still rebuilt
    #[arg(long, conflicts_with = "resume")]
    pause: bool,
    /// Resume balancing
    #[arg(long)]
    resume: bool,
    /// Bytes per second for balancing and draining, or 0 for no limit. Rebuilds are not limited
    #[arg(long = "bandwidth", value_name = "BYTES", value_parser = parse_rate)]
    limit: Option<u64>,
    /// List each planned move. To see the plan before it runs, pause before you add disks
    #[arg(long)]
    plan: bool,
    /// Wait until the cluster is balanced, with a progress bar
    #[arg(long = "wait", conflicts_with = "pause")]
    watch: bool,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct UpgradeArgs {
    /// Enable the new version's features. Refused while any daemon is older
    #[arg(long)]
    finalize: bool,
    /// Finalize even if some daemons are unreachable; upgrade them before they start again
    #[arg(long, requires = "finalize")]
    without_silent: bool,
}

/// The cluster's health with its worst problem, followed by a line for each other problem.
fn headline(view: &StatusView) -> String {
    let verdict = match view.health {
        m::Severity::Served if view.problems.is_empty() => "OK: all guests are served",
        m::Severity::Served => "OK: all guests are served; ",
        m::Severity::AtRisk => "AT RISK: ",
        m::Severity::Stalled | m::Severity::Unspecified => "STALLED: ",
    };
    format!("{verdict}{}", joined(view.problems.iter().map(|p| &p.text), "\n  - "))
}

fn up(view: &StatusView) -> String {
    let up = format!("{} of {} up", view.counts.chunkservers_up, view.counts.chunkservers);
    let problem = "FULL (ogee disk ls)";
    match view.counts.chunkservers_full {
        0 => up,
        n => format!("{up}, {n} {problem}"),
    }
}

fn mds(view: &StatusView) -> String {
    let nodes = joined(view.mds.iter().map(brief), ", ");
    let tells = view.mds.len() > 1 && view.mds.iter().all(|n| n.role != m::MdsRole::Unspecified);
    if tells { format!("{nodes}; {}", margin(view.counts.mds_may_fail)) } else { nodes }
}

fn usable_capacity(view: &StatusView) -> String {
    let free = ByteLen(view.counts.available_bytes);
    let all = ByteLen(view.counts.usable_capacity_bytes);
    format!("{free} free for volumes, of {all} usable")
}

fn raw_capacity(view: &StatusView) -> String {
    let counts = &view.counts;
    let used = ByteLen(counts.raw_capacity_bytes.saturating_sub(counts.raw_free_bytes));
    let [all, provisioned] = [counts.raw_capacity_bytes, counts.provisioned_bytes].map(ByteLen);
    format!("{used} of {all} used; full volumes would take {provisioned}, replicas included")
}

fn degraded(view: &StatusView) -> String {
    let s = &view.counts;
    let copysets = match s.copysets_degraded {
        0 if s.moves + s.moves_waiting == 0 => return "none".to_owned(),
        0 => "no copyset".to_owned(),
        count => format!("{count} of {} copysets", s.copysets),
    };
    format!(
        "{copysets}; {} moves running, {} waiting (ogee cluster moves)",
        s.moves, s.moves_waiting
    )
}

fn encrypted_at_rest(view: &StatusView) -> String {
    let m::ClusterStatusReply { chunkservers, chunkservers_encrypted, .. } = view.counts;
    let nodes = view.mds.iter().filter(|node| node.encrypted == Some(true)).count();
    format!(
        "{chunkservers_encrypted} of {chunkservers} chunkservers and {nodes} of {} MDS nodes \
         encrypted",
        view.mds.len()
    )
}

/// A table cell that says whether a data folder is encrypted.
pub(crate) const fn encrypted_cell(encrypted: Option<bool>) -> &'static str {
    match encrypted {
        Some(true) => "yes",
        Some(false) => "no",
        None => "-",
    }
}

pub(crate) fn text(view: &StatusView) -> String {
    let led = view.counts.copysets_with_leader;
    let copysets = view.counts.copysets;
    let mut lines = vec![
        ("cluster", view.cluster.clone()),
        ("mds", mds(view)),
        ("chunkservers", up(view)),
        ("copysets", format!("{led} of {copysets} with a leader")),
        ("degraded", degraded(view)),
        ("volumes", view.counts.volumes.to_string()),
        ("backups", crate::policy::summary(&view.protection)),
        ("capacity", usable_capacity(view)),
        ("raw", raw_capacity(view)),
        ("space", crate::space::describe(view.space.as_ref())),
        ("at rest", encrypted_at_rest(view)),
        ("access", crate::access::describe(view.counts.certificate_seconds_left)),
        ("tasks", view.counts.tasks.to_string()),
    ];
    lines.extend(view.mirrors.iter().map(|peer| ("mirrors", crate::mirror::summary(peer))));
    format!("{}\n{}{}", headline(view), fields(&lines), remedies(view))
}

/// What to do about the worst kinds of problems, a sentence on each line.
fn remedies(view: &StatusView) -> String {
    const KINDS_MAX: usize = 4;
    let kinds = view.problems.chunk_by(|a, b| a.kind == b.kind).map(|same| &same[0]);
    let paragraphs = kinds.filter(|p| !p.remedy.is_empty()).take(KINDS_MAX).map(|problem| {
        let remedy = problem.remedy.replace(". ", ".\n  ");
        format!("\n\nWhat to do (guide: {}):\n  {remedy}", problem.guide)
    });
    joined(paragraphs, "")
}

/// The state, followed by `full` and `out` where they apply.
fn standing(c: &m::Chunkserver) -> String {
    let full = if c.full { ", full" } else { "" };
    let out = if c.out.is_none() { String::new() } else { format!(", out ({})", c.out()) };
    let slow = if c.slow.is_empty() { "" } else { ", slow" };
    format!("{}{full}{slow}{out}", c.state())
}

#[derive(Debug, Serialize)]
struct ReplicaView {
    replica: u64,
    chunkserver: u32,
    addr: String,
    state: m::ReplicaState,
}

impl ReplicaView {
    fn brief(&self) -> String {
        match self.state {
            m::ReplicaState::Current => self.chunkserver.to_string(),
            state => format!("{} ({state})", self.chunkserver),
        }
    }
}

#[derive(Debug, Serialize)]
struct CopysetView {
    id: u32,
    pool: u32,
    /// Chunkserver that leads, as last reported; 0 when unknown.
    leader: u32,
    term: u64,
    replicas: Vec<ReplicaView>,
    state: m::CopysetState,
}

impl From<m::Copyset> for CopysetView {
    fn from(c: m::Copyset) -> Self {
        let replica = |(m::Replica { replica, chunkserver, addr }, state)| ReplicaView {
            replica,
            chunkserver,
            addr,
            state: m::ReplicaState::from_wire(state),
        };
        let state = c.state();
        let replicas = c.replicas.into_iter().zip(c.replica_states).map(replica).collect();
        Self { id: c.id, pool: c.pool, leader: c.leader, term: c.term, replicas, state }
    }
}

pub(crate) async fn run(context: &Context, command: ClusterCommand) -> Result<()> {
    match command {
        ClusterCommand::Metrics(args) => metrics::run(context, args).await,
        ClusterCommand::Moves { watch } => moves::run(context, watch).await,
        ClusterCommand::Notify(command) => crate::notify::run(context, command).await,
        ClusterCommand::SupportBundle(args) => Box::pin(crate::bundle::run(context, args)).await,
        ClusterCommand::Outage => outage::run(context).await,
        ClusterCommand::OkToStop(args) => ok_to_stop::run(context, args).await,
        ClusterCommand::Rebalance(args) => rebalance::run(context, args).await,
        ClusterCommand::Upgrade(args) => upgrade::run(context, args).await,
    }
}

pub(crate) async fn status(context: &Context, args: StatusArgs) -> Result<()> {
    let mds = context.mds()?;
    let view = StatusView::ask(&mds).await.context("cluster status")?;
    if let Some(zone) = context.discovery().zone()?
        && let Some(warning) = ogee_client::unknown_zone_warning(&mds, &zone).await
    {
        context.out.warn(&warning);
    }
    context.out.result(&view, text)?;
    if args.exit_code && view.health != m::Severity::Served {
        std::process::exit(if view.health == m::Severity::AtRisk { 8 } else { 9 });
    }
    Ok(())
}

pub(crate) async fn chunkservers(context: &Context) -> Result<()> {
    let reply = context.mds()?.list_chunkservers().await.context("list chunkservers")?;
    let list: Vec<_> = reply.chunkservers.iter().cloned().map(ChunkserverView::from).collect();
    context.out.result(&list, |_| {
        table(&disks::Disk::all(&reply.chunkservers))
            .column("ID", |d| d.each(|c| c.id))
            .column("ADDRESS", |d| &d.first().addr)
            .column("STATE", |d| d.each(standing))
            .column("POOL", |d| d.each(|c| &c.pool))
            .column("ZONE", |d| &d.first().zone)
            .column("HOST", |d| &d.first().host)
            .column("DISK", |d| d.each(|c| disks::cell(c.path())))
            .column("FREE", |d| or_dash(d.free_bytes().map(ByteLen)))
            .column("CAPACITY", |d| ByteLen(d.sum(|c| c.capacity_bytes)))
            .column("COPYSETS", |d| d.sum(|c| c.copysets))
            .column("LEADS", |d| d.sum(|c| c.leaders))
            .column("ENCRYPTED", |d| d.each(|c| encrypted_cell(c.encrypted)))
            .column("ERROR", |d| {
                d.each(|c| if c.fault.is_some() { c.fault().as_str() } else { "" })
            })
            .counted("disk")
            + &disks::causes(&reply.chunkservers)
    })
}

pub(crate) async fn copysets(context: &Context) -> Result<()> {
    let reply = context.mds()?.list_copysets().await.context("list copysets")?;
    let list: Vec<CopysetView> = reply.copysets.into_iter().map(CopysetView::from).collect();
    context.out.result(&list, |list| {
        table(list)
            .column("ID", |c| c.id)
            .column("LEADER", |c| or_dash((c.leader != 0).then_some(c.leader)))
            .column("TERM", |c| c.term)
            .column("CHUNKSERVERS", |c| joined(c.replicas.iter().map(ReplicaView::brief), " "))
            .column("STATE", |c| &c.state)
            .counted("copyset")
    })
}
