//! `ogee dev`: runs a whole cluster on this machine with one command, for experiments and tests.

use crate::confirm::Confirm;
use crate::output::{counted, elapsed_ms, joined, or_dash, table};
use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::duration;
use ogee_cli_support::fail::ErrorContext;
use ogee_common::clock;
use ogee_dev::{DaemonSpec, DevCluster, Member, StopOutcome, StoppedDaemon, UpRequest};
use ogee_reports::status::StatusView;
use serde::Serialize;
use std::path::Path;
use std::time::Duration;

/// Timeout of the cluster status query. The daemons are listed even if it expires.
const ANSWER_LIMIT: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum DevCommand {
    /// Start the cluster in --dir, or restart its stopped daemons, and wait until it is ready
    #[command(
        after_help = "Examples:\n  ogee dev up\n  ogee dev up --dir /var/tmp/try --chunkservers 5 --mds-nodes 3\n\n\
        The first run creates the folder and chooses ports. Later runs keep the data and ports,\n\
        and start only the daemons that are not running. You can add chunkservers and gateways\n\
        later, but you cannot remove them or change the number of MDS nodes."
    )]
    Up(UpArgs),
    /// Show the daemons and whether the cluster serves
    #[command(after_help = "Example:\n  ogee dev status --dir /var/tmp/try --json")]
    Status,
    /// Stop the cluster and keep its data
    #[command(after_help = "Example:\n  ogee dev down --dir /var/tmp/try")]
    Down,
    /// Stop the cluster and delete its data
    #[command(after_help = "Example:\n  ogee dev destroy --dir /var/tmp/try --yes")]
    Destroy(Confirm),
}

pub(crate) async fn run(context: &Context, command: DevCommand) -> Result<()> {
    match command {
        DevCommand::Up(args) => {
            let dir = context.dev_dir();
            up(context, &dir, args).await.context(format!("start the cluster in {}", dir.display()))
        }
        DevCommand::Status => status(context).await,
        DevCommand::Down => down(context).await,
        DevCommand::Destroy(confirm) => {
            let dir = context.dev_dir();
            confirm.ask(&format!("this deletes all volumes in {} permanently", dir.display()))?;
            destroy(context).await
        }
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct UpArgs {
    /// Number of chunkservers; a new cluster has 3 by default
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    chunkservers: Option<u16>,
    /// Number of MDS nodes: 1, 3 or 5; a new cluster has 1 by default
    #[arg(long, value_name = "N", value_parser = mds_count)]
    mds_nodes: Option<usize>,
    /// Copysets of a new cluster; by default the MDS chooses
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    copysets: Option<u32>,
    /// Number of NVMe/TCP gateways, on 127.0.0.1; none by default
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=16))]
    nvme_gateways: Option<u16>,
    /// Encrypt all connections, with certificates made for this cluster; for a new cluster only
    #[arg(long)]
    tls: bool,
    /// Start a new chunkserver in place of one whose data folder is now empty
    #[arg(long)]
    new_disks: bool,
    /// Wait this long for the cluster to serve
    #[arg(long, value_name = "DURATION", default_value_t = 60)]
    #[arg(value_parser = duration::timeout_seconds)]
    timeout: u64,
}

fn mds_count(text: &str) -> Result<usize, &'static str> {
    text.parse()
        .ok()
        .filter(|count| [1, 3, 5].contains(count))
        .ok_or("expected 1, 3 or 5 MDS nodes")
}

#[derive(Debug, Serialize)]
struct DaemonView {
    name: String,
    /// From the last start. It is stale if the daemon is not alive.
    pid: Option<u32>,
    addr: String,
    log: String,
    #[serde(flatten)]
    state: DaemonState,
}

/// In JSON, `up` has the field `started` and `status` has `alive`.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum DaemonState {
    Started(bool),
    Alive(bool),
}

impl DaemonView {
    fn new(spec: &DaemonSpec, pid: Option<u32>, state: DaemonState) -> Self {
        let addr = spec.addr.to_string();
        let log = spec.log().display().to_string();
        Self { name: spec.name.clone(), pid, addr, log, state }
    }

    fn is_dead(&self) -> bool {
        self.state == DaemonState::Alive(false)
    }
}

fn listing(daemons: &[DaemonView]) -> String {
    table(daemons)
        .column("NAME", |d| &d.name)
        .column("PID", |d| or_dash(d.pid.filter(|_| !d.is_dead())))
        .column("ADDRESS", |d| &d.addr)
        .column("STATE", |d| match d.state {
            DaemonState::Started(true) => "started",
            DaemonState::Started(false) => "was running",
            DaemonState::Alive(true) => "running",
            DaemonState::Alive(false) => "dead",
        })
        .column("LOG", |d| &d.log)
        .to_string()
}

#[derive(Debug, Serialize)]
struct UpView {
    mds: Vec<String>,
    daemons: Vec<DaemonView>,
    dir: String,
    elapsed_ms: f64,
}

async fn up(context: &Context, dir: &Path, args: UpArgs) -> Result<()> {
    let start = clock::now();
    let request = UpRequest {
        chunkservers: args.chunkservers.map(usize::from),
        mds: args.mds_nodes,
        copysets: args.copysets,
        nvme_gateways: args.nvme_gateways.map(usize::from),
        tls: args.tls,
        new_disks: args.new_disks,
        timeout: Duration::from_secs(args.timeout),
    };
    let (dev, members) = ogee_dev::up(dir, &request, &|line| context.out.warn(line)).await?;
    let view = |m: &Member| {
        DaemonView::new(&m.spec, Some(m.pid()), DaemonState::Started(m.started().is_some()))
    };
    let daemons = members.iter().map(view).collect();
    let dir = dev.root.display().to_string();
    let up = UpView { mds: dev.mds_addrs(), daemons, dir, elapsed_ms: elapsed_ms(start) };
    context.out.result(&up, |up| {
        let table = listing(&up.daemons);
        let mds = up.mds.join(",");
        let seconds = up.elapsed_ms / 1000.0;
        format!("{table}ready in {seconds:.1} s; for other commands: export OGEE_MDS={mds}")
    })
}

#[derive(Debug, Serialize)]
struct DownView {
    dir: String,
    daemons: Vec<StoppedDaemon>,
}

async fn down(context: &Context) -> Result<()> {
    let dev = DevCluster::open(&context.dev_dir())?;
    let daemons = ogee_dev::down(&dev).await?;
    let view = DownView { dir: dev.root.display().to_string(), daemons };
    context.out.result(&view, |v| {
        let stopped = v.daemons.iter().filter(|d| d.outcome != StopOutcome::NotRunning).count();
        let killed = v.daemons.iter().filter(|d| d.outcome == StopOutcome::Killed);
        let killed = joined(killed.map(|d| &d.name), ", ");
        let note = if killed.is_empty() { killed } else { format!(" (killed: {killed})") };
        format!("stopped {}{note}; the data stays in {}", counted(stopped, "daemon"), v.dir)
    })
}

async fn destroy(context: &Context) -> Result<()> {
    let dev = DevCluster::open(&context.dev_dir())?;
    ogee_dev::destroy(&dev).await?;
    let dir = dev.root.display().to_string();
    context.out.result(&serde_json::json!({"destroyed": dir}), |_| {
        format!("destroyed the cluster in {dir}")
    })
}

#[derive(Debug, Serialize)]
struct DevStatusView {
    mds: Vec<String>,
    daemons: Vec<DaemonView>,
    dir: String,
    /// Absent when the MDS does not answer.
    cluster: Option<StatusView>,
}

/// Dead daemons are reported, but are not an error.
async fn status(context: &Context) -> Result<()> {
    let dev = DevCluster::open(&context.dev_dir())?;
    let daemons: Vec<DaemonView> = dev.daemons().iter().map(view).collect();
    let mds = dev.mds_addrs();
    let any_mds = daemons.iter().any(|d| !d.is_dead() && mds.contains(&d.addr));
    let cluster = if any_mds { ask(&dev).await } else { None };
    let dir = dev.root.display().to_string();
    let silent =
        format!("the MDS does not answer; restart the stopped daemons: ogee dev up --dir {dir}");
    context.out.result(&DevStatusView { mds, daemons, dir, cluster }, |s| {
        let cluster = s.cluster.as_ref().map_or(silent, crate::cluster::text);
        format!("{}\n{cluster}", listing(&s.daemons))
    })
}

fn view(spec: &DaemonSpec) -> DaemonView {
    let running = ogee_dev::find(spec).map(|r| r.pid);
    let pid = running.or_else(|| ogee_dev::recorded_pid(spec));
    DaemonView::new(spec, pid, DaemonState::Alive(running.is_some()))
}

async fn ask(dev: &DevCluster) -> Option<StatusView> {
    let cluster = dev.connect("ogee dev status").ok()?;
    tokio::time::timeout(ANSWER_LIMIT, StatusView::ask(cluster.mds())).await.ok()?.ok()
}
