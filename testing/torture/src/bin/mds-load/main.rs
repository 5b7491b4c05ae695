//! `make bench ONLY=mds-load`: three real MDS nodes under the calls of a large cluster that is not
//! there.
//!
//! It prints the CPU, memory and latencies of each phase (`docs/guide/sizing.md`). It fails when
//! the MDS gives way: a call fails, the leader changes by itself, a living chunkserver counts as
//! down, or the cluster does not become healthy again.

mod chunkserver;
mod clients;
mod console;
mod link;
mod nodes;

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use futures_util::future::try_join_all;
use link::{Link, call};
use nodes::{MdsNodes, NodeUsage};
use ogee_common::clock::{self, Instant, Micros};
use ogee_common::limits::{MDS_ATTEMPT_TIMEOUT, MDS_CALL_TIMEOUT};
use ogee_proto::mds::{self, ClusterStatusReply, Empty};
use ogee_test_support::wait::Watchdog;
use ogee_testkit::ports::Port;
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::mpsc;

/// Calls in flight while volumes are created, and during the overload.
const CALLERS: u32 = 64;
const REBUILD_AFTER_SECONDS: u32 = 10;
const STATUS_INTERVAL: Duration = Duration::from_secs(2);

/// Loads a real MDS with simulated chunkservers and clients. OGEE_BIN names the program to test.
#[derive(Clone, Copy, Parser)]
struct Args {
    /// Each has a disk of 8 TB
    #[arg(long, default_value_t = 1000)]
    chunkservers: u32,
    /// Each host is a zone, and runs one client
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=100))]
    disks_per_host: u32,
    /// One in ten stays attached. The disks have room for 100 for each chunkserver
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    volumes: u32,
    /// The length of the idle phase; that of the history is twice as long, the overload a third
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Accept elections and late answers, which a busy machine causes too
    #[arg(long)]
    outcomes_only: bool,
}

/// What all simulated processes share.
struct World {
    args: Args,
    began: Instant,
    /// Of the MDS nodes.
    ports: [Port; 3],
    groups: Mutex<chunkserver::Groups>,
    /// The chunkservers of the hosts below this number are dead.
    dead_hosts: AtomicU32,
    /// Created so far.
    volumes: AtomicU32,
    /// The volumes that each client has attached.
    attached: Mutex<BTreeMap<u64, Vec<u64>>>,
    /// Whether the clients report IO on all of those volumes.
    are_guests_busy: AtomicBool,
    /// Attached volumes that have no event stream now.
    unwatched: AtomicU32,
    /// Copies of the metadata that chunkservers have fetched in this phase.
    copies: AtomicU32,
    /// Of this phase, by call, with retries.
    latencies: Mutex<BTreeMap<&'static str, Vec<Duration>>>,
    failure: mpsc::Sender<anyhow::Error>,
}

impl World {
    /// Starts a task whose failure ends the run.
    fn spawn(&self, task: impl Future<Output = Result<()>> + Send + 'static) {
        let failure = self.failure.clone();
        tokio::spawn(async move { task.await.map_err(|error| failure.try_send(error)) });
    }

    fn living(&self) -> u32 {
        self.args.chunkservers - self.dead_hosts.load(Relaxed) * self.args.disks_per_host
    }
}

/// Leads through the phases, and watches the status meanwhile.
struct Operator {
    world: Arc<World>,
    link: Arc<Link>,
    nodes: MdsNodes,
    /// The leader's term; `None` while an election is expected.
    term: Option<u64>,
    phase_began: Instant,
}

impl Operator {
    /// Makes the calls of `ogee status`. Fails if the MDS has given way.
    async fn status(&self) -> Result<ClusterStatusReply> {
        let link = &self.link;
        let status = call!(link.cluster_status(Empty {})).await?;
        call!(link.get_space(mds::GetSpaceRequest::default())).await?;
        if !self.world.args.outcomes_only {
            ensure!(self.term.is_none_or(|term| term == status.term), "the leader was deposed");
            // A chunkserver that has just registered is down until its first heartbeat.
            let living = if status.copysets == 0 { 0 } else { self.world.living() };
            let up = status.chunkservers_up;
            ensure!(up >= living, "only {up} of {living} living chunkservers count as up");
        }
        Ok(status)
    }

    async fn watch_during<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let watch = async {
            loop {
                self.status().await?;
                tokio::time::sleep(STATUS_INTERVAL).await;
            }
        };
        tokio::select! { done = work => done, failed = watch => failed }
    }

    /// Waits until all have reported and every copyset is whole. Returns the leading node.
    async fn settle(&mut self) -> Result<u32> {
        let watchdog = Watchdog::new("a healthy cluster");
        loop {
            tokio::time::sleep(STATUS_INTERVAL).await;
            let status = self.status().await?;
            self.term = Some(status.term);
            if status.chunkservers_up == self.world.living()
                && status.copysets_with_leader == status.copysets
                && status.copysets_degraded + status.tasks + status.reports_awaited == 0
                && status.mds.iter().all(|node| node.up)
                && self.world.unwatched.load(Relaxed) == 0
            {
                let created = self.world.volumes.load(Relaxed);
                ensure!(status.volumes == created, "{} of {created} volumes", status.volumes);
                return Ok(status.mds.iter().find(|node| node.leader).context("no leader")?.id);
            }
            watchdog.check().with_context(|| format!("{status:?}"))?;
        }
    }

    fn end_phase(&mut self, name: &str) -> Result<()> {
        let seconds =
            std::mem::replace(&mut self.phase_began, clock::now()).elapsed().as_secs_f64();
        let NodeUsage { cpu_seconds, resident_mib } = self.nodes.measure()?;
        println!(
            "\n{name}: {seconds:.0} s; busiest node: {cpu_seconds:.1} CPU s, {:.0} % of a core, \
             {resident_mib} MiB; {} metadata copies",
            100.0 * cpu_seconds / seconds,
            self.world.copies.swap(0, Relaxed)
        );
        println!("  {:22}{:>8}{:>11}{:>11}{:>11}", "call", "count", "median", "p99", "longest");
        for (call, mut times) in std::mem::take(&mut *self.world.latencies.lock()) {
            times.sort_unstable();
            let [median, p99, longest] = [50, 99, 100]
                .map(|percent| times[(times.len() * percent).div_ceil(100) - 1])
                .map(|time| Micros(clock::micros(time)).to_string());
            println!("  {call:22}{:8}{median:>11}{p99:>11}{longest:>11}", times.len());
        }
        Ok(())
    }

    async fn run(&mut self) -> Result<()> {
        let world = self.world.clone();
        let link = self.link.clone();
        let args = world.args;
        self.status().await?;
        (0..args.chunkservers).for_each(|n| world.spawn(chunkserver::run(world.clone(), n)));
        self.settle().await?;
        let pool = mds::CreatePoolRequest { name: "default".into(), replicas: 3, copysets: 0 };
        call!(link.create_pool(pool)).await?;
        self.settle().await?;
        self.end_phase("joining")?;

        let hosts = 0..args.chunkservers.div_ceil(args.disks_per_host);
        let hosts: Vec<_> = hosts.map(|_| Link::new(&world, MDS_ATTEMPT_TIMEOUT)).collect();
        (1..).zip(&hosts).for_each(|(n, host)| world.spawn(clients::report(host.clone(), n)));
        let next = AtomicU32::new(0);
        let create = |_| async {
            while let Some(n) = Some(next.fetch_add(1, Relaxed)).filter(|n| *n < args.volumes) {
                clients::provision(&hosts, n).await?;
            }
            anyhow::Ok(())
        };
        self.watch_during(try_join_all((0..CALLERS).map(create))).await?;
        self.settle().await?;
        self.end_phase("creating")?;

        let idle = Duration::from_secs(args.seconds);
        self.watch_during(async {
            tokio::time::sleep(idle).await;
            Ok(())
        })
        .await?;
        self.end_phase("idle")?;

        world.are_guests_busy.store(true, Relaxed);
        self.watch_during(console::measure_history(&world, 2 * idle)).await?;
        world.are_guests_busy.store(false, Relaxed);
        self.end_phase("all guests are busy")?;

        self.watch_during(make_large_calls(&link)).await?;
        self.end_phase("large calls")?;

        let ask = |_| async {
            while self.phase_began.elapsed() < idle / 3 {
                self.status().await?;
            }
            anyhow::Ok(())
        };
        try_join_all((0..CALLERS).map(ask)).await?;
        let leader = self.settle().await?;
        self.end_phase("overload")?;

        // Three hosts have no zone to rebuild in.
        if hosts.len() > 3 {
            world.dead_hosts.store(1, Relaxed);
            self.settle().await?;
            self.end_phase("a host dies")?;
        }

        for (name, killed) in [("the leader restarts", &[leader][..]), ("all restart", &[1, 2, 3])]
        {
            self.term = None;
            self.nodes.restart(killed)?;
            self.settle().await?;
            self.end_phase(name)?;
        }
        Ok(())
    }
}

/// The rare calls whose work grows with the cluster.
async fn make_large_calls(link: &Link) -> Result<()> {
    call!(link.list_chunkservers(Empty {})).await?;
    call!(link.list_moves(Empty {})).await?;
    call!(link.list_trash(Empty {})).await?;
    call!(link.list_volumes(mds::ListVolumesRequest { recursive: true, ..Default::default() }))
        .await?;
    call!(link.set_tenant(mds::SetTenantRequest { name: "team-1".into(), quota: None })).await?;
    let copysets = call!(link.list_copysets(Empty {})).await?.copysets.len();
    let space = call!(link.get_space(mds::GetSpaceRequest { path: clients::path(0) })).await?;
    println!("\n{copysets} copysets; the leader holds {} space reports", space.counted);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    let least = 3 * args.disks_per_host;
    ensure!(args.chunkservers >= least, "a pool needs three hosts; give --chunkservers {least}");
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let (failure, mut failures) = mpsc::channel(1);
    let world = Arc::new(World {
        args,
        began: clock::now(),
        ports: [Port::reserve()?, Port::reserve()?, Port::reserve()?],
        groups: Mutex::default(),
        dead_hosts: 0.into(),
        volumes: 0.into(),
        attached: Mutex::default(),
        are_guests_busy: false.into(),
        unwatched: 0.into(),
        copies: 0.into(),
        latencies: Mutex::default(),
        failure,
    });
    let nodes = MdsNodes::start(&world.ports, REBUILD_AFTER_SECONDS)?;
    let link = Link::new(&world, MDS_CALL_TIMEOUT);
    let mut operator = Operator { world, link, nodes, term: None, phase_began: clock::now() };
    let outcome = tokio::select! {
        outcome = Box::pin(operator.run()) => outcome,
        Some(error) = failures.recv() => Err(error),
    };
    if let Err(error) = outcome {
        let error = operator.end_phase("the failed phase").err().unwrap_or(error);
        let logs = ogee_testkit::paths::logs()?;
        anyhow::bail!("the MDS gave way: {error:#}; see {}/mds-load-*.log", logs.display());
    }
    println!("\nthe MDS held");
    Ok(())
}
