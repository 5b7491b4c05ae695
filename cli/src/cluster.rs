//! `ogee status` and `ogee cluster`: the cluster's members and health.

mod lost;
mod moves;
mod ok_to_stop;
mod orphans;
mod outage;
mod rebalance;
mod upgrade;

use crate::mds::{MdsNodeView, margin};
use crate::output::{fields, joined, or_dash, table};
use crate::space::SpaceView;
use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::ErrorContext;
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::clock::now;
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use ogee_common::size::{ByteLen, parse_bytes};
use ogee_proto::mds as m;
use serde::Serialize;
use serde_json::json;
use std::time::Duration;

/// Poll interval while a new MDS leader waits for chunkserver heartbeats.
const UNHEARD_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ClusterCommand {
    /// The cluster at a glance (the same as: ogee status)
    Status(StatusArgs),
    /// Chunkservers: state, location, space
    #[command(after_help = "Example:\n  ogee cluster chunkservers --json")]
    Chunkservers,
    /// Copysets: replicas and leaders, as last reported
    Copysets,
    /// Pools (the same as: ogee pool ls)
    Pools,
    /// Mark a chunkserver out: its replicas are rebuilt on others, and it gets no new ones
    #[command(
        after_help = "Examples:\n  ogee cluster out 4          # its disk is dead: rebuild now, do not wait\n  \
        ogee cluster out 4          # it is healthy: drain it before it is removed\n\n\
        The replicas are copied from the others of their copysets. See: ogee cluster moves --watch"
    )]
    Out(ChunkserverArg),
    /// Return a chunkserver that was marked out to service
    In(ChunkserverArg),
    /// Remove a chunkserver that is out and has no replicas left
    #[command(after_help = "Example:\n  ogee cluster rm 4")]
    Rm(ChunkserverArg),
    /// Give up chunkservers that never come back; copysets without a majority go on and may lose data
    #[command(
        after_help = "Examples:\n  ogee cluster declare-lost 2 3 --dry-run   # which volumes would lose data\n  \
        ogee cluster declare-lost 2 3\n\n\
        This cannot be undone. Power the lost hosts off first. If one of the disks can be brought\n\
        back, do that instead: then nothing is lost."
    )]
    DeclareLost(lost::DeclareLostArgs),
    /// Replicas on disk that are unknown to the metadata; they are kept until you delete them
    #[command(
        after_help = "Examples:\n  ogee cluster orphans\n  ogee cluster orphans --delete 5:17   # replica 17 on chunkserver 5"
    )]
    Orphans {
        /// Delete this orphan, identified as in the list
        #[arg(long, value_name = "CHUNKSERVER:REPLICA", value_parser = orphans::parse)]
        delete: Option<(u32, u64)>,
    },
    /// Replicas that are being rebuilt, moved, added or removed
    #[command(
        after_help = "Examples:\n  ogee cluster moves\n  ogee cluster moves --watch   # until all is done, with ETA"
    )]
    Moves {
        /// Wait until nothing is left to move
        #[arg(long)]
        watch: bool,
    },
    /// Volumes that an outage hits: their IO waits, or the next failure would stop it
    #[command(after_help = "Example:\n  ogee cluster outage")]
    Outage,
    /// Check whether daemons can be stopped temporarily; exits with 4 if guests would stall
    #[command(
        after_help = "Examples:\n  ogee cluster ok-to-stop 4             # chunkserver 4\n  \
        ogee cluster ok-to-stop --host node2  # all its disks, and its node of the MDS\n  \
        until ogee cluster ok-to-stop 4; do sleep 5; done; systemctl restart ogee-chunkserver@disk1"
    )]
    OkToStop(OkToStopArgs),
    /// Show how replicas are spread over the disks; the cluster balances them automatically
    #[command(
        after_help = "Examples:\n  ogee cluster rebalance            # shares, and what is still to move\n  \
        ogee cluster rebalance --pause    # move nothing but what is lost\n  \
        ogee cluster rebalance --resume --limit 50MiB --watch"
    )]
    Rebalance(RebalanceArgs),
    /// Show each daemon's version, or finalize an upgrade, after which no daemon can be downgraded
    #[command(
        after_help = "Examples:\n  ogee cluster upgrade              # versions, and what to do next\n  \
        ogee cluster upgrade --finalize   # everything works: keep the new version, and use what it adds"
    )]
    Upgrade(UpgradeArgs),
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct StatusArgs {
    /// Exit with code 8 if guests are at risk, and 9 if IO is stalled
    #[arg(long)]
    exit_code: bool,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct ChunkserverArg {
    /// Chunkserver id; see: ogee cluster chunkservers
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    id: u32,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct OkToStopArgs {
    /// Chunkservers to stop together; see: ogee cluster chunkservers
    #[arg(value_name = "CHUNKSERVER", required_unless_present_any = ["mds_node", "host"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    chunkservers: Vec<u32>,
    /// MDS nodes to stop; see: ogee mds ls
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    mds_node: Vec<u32>,
    /// Hosts to stop, by name or IP address: their chunkservers, and MDS nodes at their addresses
    #[arg(long)]
    host: Vec<String>,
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
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    limit: Option<u64>,
    /// List each planned move. To see the plan before it runs, pause before you add disks
    #[arg(long)]
    plan: bool,
    /// Wait until the cluster is balanced, with a progress bar
    #[arg(long, conflicts_with = "pause")]
    watch: bool,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct UpgradeArgs {
    /// Enable the new version's features. Refused while any daemon is older
    #[arg(long)]
    finalize: bool,
    /// Ignore silent daemons; they must be gone for good or restart with the new version
    #[arg(long, requires = "finalize")]
    without_silent: bool,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct StatusView {
    cluster: String,
    mds: Vec<MdsNodeView>,
    #[serde(flatten, with = "StatusCounts")]
    counts: m::ClusterStatusReply,
    /// `served`, `at-risk` or `stalled`.
    health: String,
    /// The reasons for `health`, worst first.
    problems: Vec<ProblemView>,
    /// Disk usage; `None` until it has been counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    space: Option<SpaceView>,
}

#[derive(Debug, Clone, Serialize)]
struct ProblemView {
    kind: String,
    severity: String,
    text: String,
}

/// The fields of the reply that JSON shows unchanged.
#[derive(Serialize)]
#[serde(remote = "m::ClusterStatusReply")]
struct StatusCounts {
    mds_may_fail: u32,
    term: u64,
    applied: u64,
    volumes: u32,
    copysets: u32,
    copysets_with_leader: u32,
    chunkservers: u32,
    chunkservers_up: u32,
    tasks: u32,
    copysets_degraded: u32,
    moves: u32,
    moves_waiting: u32,
    chunkservers_full: u32,
    /// A chunkserver that has seen newer metadata than the MDS has; 0 if none.
    outdated_by: u32,
    /// Replicas on disks that the metadata does not know.
    orphans: u32,
    /// Copysets without a working majority. Their IO is stalled.
    copysets_stopped: u32,
    /// Copysets that stop if they lose one more replica.
    copysets_at_risk: u32,
    /// Replicas that do not catch up with their group.
    replicas_stuck: u32,
    /// Schedules whose last backup failed or never started.
    schedules_failing: u32,
    /// An upgrade is not finalised.
    upgrading: bool,
    /// Daemons that run an older version than the MDS leader.
    daemons_older: u32,
    capacity_bytes: u64,
    free_bytes: u64,
    /// What all volumes would take if they were full, replicas included.
    provisioned_bytes: u64,
}

impl StatusView {
    /// Queries the MDS. If its leader is new, waits until all have reported or are overdue.
    pub(crate) async fn ask(mds: &MdsClient) -> Result<Self, MdsCallError> {
        let mut status = mds.cluster_status().await?;
        let asked = now();
        while status.reports_awaited > 0 && asked.elapsed() < 2 * HEARTBEAT_DOWN_AFTER {
            tokio::time::sleep(UNHEARD_PAUSE).await;
            status = mds.cluster_status().await?;
        }
        let space = SpaceView::ask(mds, "").await;
        let health = status.health.clone();
        let view = |m::Problem { kind, severity, text, .. }| ProblemView { kind, severity, text };
        let problems = status.problems.iter().cloned().map(view).collect();
        let mds = status.mds.iter().cloned().map(MdsNodeView::from).collect();
        Ok(Self {
            cluster: hex::encode(&status.cluster),
            mds,
            counts: status,
            health,
            problems,
            space,
        })
    }

    /// The verdict with the worst problem, and then a line for each other one.
    fn headline(&self) -> String {
        let verdict = match &self.health[..] {
            "served" if self.problems.is_empty() => "OK: all guests are served",
            "served" => "OK: all guests are served; ",
            "at-risk" => "AT RISK: ",
            _ => "STALLED: ",
        };
        format!("{verdict}{}", joined(self.problems.iter().map(|p| &p.text), "\n  - "))
    }

    fn up(&self) -> String {
        let up = format!("{} of {} up", self.counts.chunkservers_up, self.counts.chunkservers);
        let problem = "FULL: no new data on their copysets (ogee cluster chunkservers)";
        match self.counts.chunkservers_full {
            0 => up,
            n => format!("{up}, {n} {problem}"),
        }
    }

    fn mds(&self) -> String {
        let nodes = joined(self.mds.iter().map(MdsNodeView::brief), ", ");
        let tells = self.mds.len() > 1 && self.mds.iter().all(|n| !n.role.is_empty());
        if tells { format!("{nodes}; {}", margin(self.counts.mds_may_fail)) } else { nodes }
    }

    fn capacity(&self) -> String {
        let m::ClusterStatusReply { capacity_bytes, free_bytes, provisioned_bytes, .. } =
            self.counts;
        let used = ByteLen(capacity_bytes.saturating_sub(free_bytes));
        let [all, free, provisioned] = [capacity_bytes, free_bytes, provisioned_bytes].map(ByteLen);
        format!("{used} of {all} used, {free} free; {provisioned} provisioned to volumes")
    }

    fn degraded(&self) -> String {
        let s = &self.counts;
        if s.copysets_degraded == 0 && s.moves + s.moves_waiting == 0 {
            return "none".to_owned();
        }
        format!(
            "{} of {} copysets; {} moves running, {} waiting (ogee cluster moves)",
            s.copysets_degraded, s.copysets, s.moves, s.moves_waiting
        )
    }

    pub(crate) fn text(&self) -> String {
        let led = self.counts.copysets_with_leader;
        let copysets = self.counts.copysets;
        let lines = [
            ("cluster", self.cluster.clone()),
            ("mds", self.mds()),
            ("chunkservers", self.up()),
            ("copysets", format!("{led} of {copysets} with a leader")),
            ("degraded", self.degraded()),
            ("volumes", self.counts.volumes.to_string()),
            ("capacity", self.capacity()),
            ("space", SpaceView::describe(self.space.as_ref())),
            ("tasks", self.counts.tasks.to_string()),
        ];
        format!("{}\n{}", self.headline(), fields(&lines))
    }
}

#[derive(Debug, Serialize)]
struct ChunkserverView {
    #[serde(flatten, with = "ChunkserverFields")]
    server: m::Chunkserver,
    /// What clients sent it in the last few seconds.
    read_iops: u64,
    write_iops: u64,
    read_bytes_per_second: u64,
    write_bytes_per_second: u64,
    flush_micros: u64,
}

/// The fields of a chunkserver that JSON shows unchanged.
#[derive(Serialize)]
#[serde(remote = "m::Chunkserver")]
struct ChunkserverFields {
    id: u32,
    addr: String,
    state: String,
    pool: String,
    zone: String,
    host: String,
    capacity_bytes: u64,
    free_bytes: u64,
    copysets: u32,
    leaders: u32,
    silent_ms: u64,
    disk_error: String,
    /// `silent` or `asked` if the chunkserver is out, otherwise empty.
    out: String,
    /// The disk accepts no new data.
    full: bool,
    /// How it is slower than its peers; empty if it is not.
    slow: String,
}

/// The state, followed by `full` and `out` where they apply.
fn standing(c: &m::Chunkserver) -> String {
    let full = if c.full { ", full" } else { "" };
    let out = if c.out.is_empty() { String::new() } else { format!(", out ({})", c.out) };
    let slow = if c.slow.is_empty() { "" } else { ", slow" };
    format!("{}{full}{slow}{out}", c.state)
}

impl From<m::Chunkserver> for ChunkserverView {
    fn from(server: m::Chunkserver) -> Self {
        let load = server.load.unwrap_or_default();
        Self {
            server,
            read_iops: load.per_second(load.reads),
            write_iops: load.per_second(load.writes),
            read_bytes_per_second: load.per_second(load.read_bytes),
            write_bytes_per_second: load.per_second(load.write_bytes),
            flush_micros: load.flush_micros / load.flushes.max(1),
        }
    }
}

#[derive(Debug, Serialize)]
struct ReplicaView {
    replica: u64,
    chunkserver: u32,
    addr: String,
    /// `current`, `silent`, `missing` or `stuck`.
    state: String,
}

impl ReplicaView {
    fn brief(&self) -> String {
        match &self.state[..] {
            "current" => self.chunkserver.to_string(),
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
    state: String,
}

impl From<m::Copyset> for CopysetView {
    fn from(c: m::Copyset) -> Self {
        let replica = |(m::Replica { replica, chunkserver, addr }, state)| ReplicaView {
            replica,
            chunkserver,
            addr,
            state,
        };
        let replicas = c.replicas.into_iter().zip(c.replica_states).map(replica).collect();
        Self { id: c.id, pool: c.pool, leader: c.leader, term: c.term, replicas, state: c.state }
    }
}

pub(crate) async fn run(context: &Context, command: ClusterCommand) -> Result<()> {
    match command {
        ClusterCommand::Status(args) => status(context, args).await,
        ClusterCommand::Chunkservers => chunkservers(context).await,
        ClusterCommand::Copysets => copysets(context).await,
        ClusterCommand::Pools => crate::pool::list(context).await,
        ClusterCommand::Out(ChunkserverArg { id }) => set_out(context, id, true).await,
        ClusterCommand::In(ChunkserverArg { id }) => set_out(context, id, false).await,
        ClusterCommand::Rm(ChunkserverArg { id }) => remove(context, id).await,
        ClusterCommand::DeclareLost(args) => lost::run(context, args).await,
        ClusterCommand::Orphans { delete } => orphans::run(context, delete).await,
        ClusterCommand::Moves { watch } => moves::run(context, watch).await,
        ClusterCommand::Outage => outage::run(context).await,
        ClusterCommand::OkToStop(args) => ok_to_stop::run(context, args).await,
        ClusterCommand::Rebalance(args) => rebalance::run(context, args).await,
        ClusterCommand::Upgrade(args) => upgrade::run(context, args).await,
    }
}

pub(crate) async fn status(context: &Context, args: StatusArgs) -> Result<()> {
    let view = StatusView::ask(&*context.mds()?).await.context("cluster status")?;
    context.out.result(&view, StatusView::text)?;
    if args.exit_code && view.health != "served" {
        std::process::exit(if view.health == "at-risk" { 8 } else { 9 });
    }
    Ok(())
}

async fn chunkservers(context: &Context) -> Result<()> {
    let reply = context.mds()?.list_chunkservers().await.context("list chunkservers")?;
    let list: Vec<_> = reply.chunkservers.iter().cloned().map(ChunkserverView::from).collect();
    context.out.result(&list, |_| {
        table(&reply.chunkservers)
            .column("ID", |c| c.id)
            .column("ADDRESS", |c| &c.addr)
            .column("STATE", standing)
            .column("POOL", |c| &c.pool)
            .column("ZONE", |c| &c.zone)
            .column("HOST", |c| &c.host)
            .column("FREE", |c| ByteLen(c.free_bytes))
            .column("CAPACITY", |c| ByteLen(c.capacity_bytes))
            .column("COPYSETS", |c| c.copysets)
            .column("LEADS", |c| c.leaders)
            .column("ERROR", |c| if c.disk_error.is_empty() { &c.slow } else { &c.disk_error })
            .counted("chunkserver")
    })
}

async fn set_out(context: &Context, id: u32, out: bool) -> Result<()> {
    let mds = context.mds()?;
    let request = m::SetOutRequest { chunkserver: id, out };
    mds.set_out(request).await.context(format!("chunkserver {id}"))?;
    if out && let Ok(list) = mds.list_moves().await {
        moves::warn_of_stranded(context, list.stranded);
    }
    let now = match out {
        true => "out; its replicas move elsewhere: ogee cluster moves --watch",
        false => "in use again",
    };
    let view = json!({"chunkserver": id, "out": out});
    context.out.result(&view, |_| format!("chunkserver {id} is {now}"))
}

async fn remove(context: &Context, id: u32) -> Result<()> {
    let removed =
        context.mds()?.remove_chunkserver(m::RemoveChunkserverRequest { chunkserver: id }).await;
    removed.context(format!("remove chunkserver {id}"))?;
    context.out.result(&json!({"removed": id}), |_| format!("removed chunkserver {id}"))
}

async fn copysets(context: &Context) -> Result<()> {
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
