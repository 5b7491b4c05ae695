//! [`Testbed`]: a cluster that runs loads through a bottleneck, one run after the other.
//!
//! Each run has new client processes. Between runs nothing is limited. Wrong data ends the world at
//! once. A missed bound is only noted, so that a scenario prints all its figures.

use super::clients::{self, Board, Completion, Load};
use crate::hosts::{Hosts, STEP_NS, address};
use crate::invariants::{self, Invariants};
use crate::links::Links;
use crate::net::Host;
use crate::operator::host_of;
use crate::world::{RunSummary, chunkserver_config, mds_config};
use anyhow::{Context, Result, ensure};
use ogee_chunkserver::{ChunkserverConfig, LARGE_WRITE_KIB};
use ogee_client::{Cluster, ClusterConfig, Workload};
use ogee_common::sim::{self, SimEvent};
use ogee_disk::SimulatedDevice;
use ogee_proto::mds as m;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::sleep;

const NODES: [Host; 3] = [1, 2, 3];
/// The last one is a spare, for rebuilds.
pub(super) const DISKS: [Host; 4] = [11, 12, 13, 14];
pub(super) const GUESTS: [Host; 4] = [21, 22, 23, 24];
const OPERATOR: Host = 31;
const OBSERVER: Host = 32;

pub(super) const POLL: Duration = Duration::from_millis(100);
/// For work that no bottleneck hinders.
const TIMEOUT_MS: u64 = 60_000;
/// Bytes on the network for each byte that had to cross it. Headers count too.
pub(super) const SENT_RATIO_MAX: f64 = 1.1;
/// Replication has ended when the chunkservers exchange less in a second, beyond their probes.
const QUIET_BYTES: u64 = 128 << 10;

/// What is slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bottleneck {
    /// All clients share one link.
    ClientLink,
    /// Each chunkserver has a link.
    ServerLinks,
    /// The clients' link. One follower of the first copyset has a third of its bandwidth.
    ThinFollower,
    /// Three machines, each with a chunkserver, an MDS node and a client.
    ThreeHosts,
    /// Each disk. Nothing stays in the page cache.
    Disks,
}

/// The requests of one run.
#[derive(Debug)]
pub(super) struct Completions(Vec<Completion>);

impl Completions {
    /// From the first request's beginning to the last one's end, in milliseconds.
    pub(super) fn span(&self) -> Range<u64> {
        let began = self.0.iter().map(|done| done.began_ms).min().unwrap_or(0);
        began..self.0.last().map_or(0, |done| done.ended_ms) + 1
    }

    pub(super) fn of(&self, load: usize) -> impl Iterator<Item = &Completion> {
        self.0.iter().filter(move |done| done.load == load)
    }

    /// Bytes per second of a load's requests that ended in a window.
    pub(super) fn rate(&self, load: usize, window: &Range<u64>) -> f64 {
        let ended = self.of(load).filter(|done| window.contains(&done.ended_ms));
        let bytes: u64 = ended.map(|done| done.bytes).sum();
        bytes as f64 * 1000.0 / (window.end - window.start) as f64
    }
}

/// The counters that a run is judged by.
#[derive(Debug, Default, Clone, Copy)]
struct Counters {
    at_ms: u64,
    client_bytes: u64,
    replica_bytes: u64,
    elections: usize,
}

pub(super) struct Testbed {
    pub(super) hosts: Hosts,
    pub(super) queue_ms: u64,
    /// The hosts of the first copyset when the run began, the leader first.
    pub(super) members: Vec<Host>,
    root: PathBuf,
    invariants: Invariants,
    board: Board,
    nodes: &'static [Host],
    devices: BTreeMap<Host, Arc<SimulatedDevice>>,
    has_slow_disks: bool,
    /// Each group and term that had a leader.
    terms: BTreeSet<(u64, u64)>,
    /// Bytes per second of probes and heartbeats between three idle chunkservers.
    idle_rate: u64,
    loads: Vec<Load>,
    before_run: Counters,
    missed: Vec<String>,
    summary: RunSummary,
}

impl Testbed {
    pub(super) fn new(hosts: Hosts, root: &Path, queue_ms: u64) -> Self {
        hosts.net.set_links(Links::new(queue_ms));
        Self {
            hosts,
            queue_ms,
            members: vec![],
            root: root.to_owned(),
            invariants: Invariants::default(),
            board: Board::default(),
            nodes: &[],
            devices: BTreeMap::new(),
            has_slow_disks: false,
            terms: BTreeSet::new(),
            idle_rate: 0,
            loads: vec![],
            before_run: Counters::default(),
            missed: vec![],
            summary: RunSummary::default(),
        }
    }

    /// Starts a cluster with up to three copysets, and waits until no host leads two.
    pub(super) fn boot(&mut self, bottleneck: Bottleneck, copysets: u32) -> Result<()> {
        self.nodes = if bottleneck == Bottleneck::ThreeHosts { &NODES } else { &NODES[..1] };
        for &host in self.nodes {
            let config = mds_config(&self.root, self.nodes, host, 0);
            let run = async |config| Ok(ogee_mds::run(config, pending()).await?);
            self.hosts.add(host, 1.0, Box::new(move |_| Box::pin(run(config.clone()))))?;
        }
        DISKS[..3].iter().try_for_each(|host| self.add_disk(*host))?;
        self.operate("make the pool", move |cluster, _| create_pool(cluster, copysets))?;
        self.pass(1_000)?;
        let before = self.counters().replica_bytes;
        self.pass(2_000)?;
        self.idle_rate = (self.counters().replica_bytes - before) / 2;
        self.spawn(OBSERVER, Workload::Guest, clients::observe)
    }

    pub(super) fn add_disk(&mut self, host: Host) -> Result<()> {
        let usual = chunkserver_config(&self.root, self.nodes, host);
        let config = ChunkserverConfig { large_write_kib: LARGE_WRITE_KIB, ..usual };
        let run = async |config| Ok(ogee_chunkserver::run(config, pending()).await?);
        self.hosts.add_stopped(host, 1.0, Box::new(move |_| Box::pin(run(config.clone()))));
        let device = Arc::new(SimulatedDevice::new(1 << 40));
        self.hosts.use_device(host, device.clone())?;
        self.devices.insert(host, device);
        self.hosts.start(host)
    }

    /// Starts a client process.
    pub(super) fn spawn<F: Future<Output = Result<()>> + Send + 'static>(
        &mut self,
        host: Host,
        workload: Workload,
        main: impl FnOnce(Cluster, Board) -> F + Send + 'static,
    ) -> Result<()> {
        let mds = self.nodes.iter().map(|node| address(*node)).collect();
        let description = format!("host-{host}");
        let config = ClusterConfig { mds, description, workload, ..ClusterConfig::default() };
        let board = self.board.clone();
        let process = async move { main(Cluster::connect_lazy(config)?, board).await };
        let process = Cell::new(Some(Box::pin(process)));
        self.hosts.add(host, 1.0, Box::new(move |_| process.take().expect("it starts once")))
    }

    /// Runs a client process to its end.
    fn operate<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &mut self,
        what: &'static str,
        main: impl FnOnce(Cluster, Board) -> F + Send + 'static,
    ) -> Result<T> {
        let (sender, mut result) = oneshot::channel();
        self.spawn(OPERATOR, Workload::Guest, move |cluster, board| async move {
            drop(sender.send(main(cluster, board).await.context(what)?));
            Ok(())
        })?;
        self.within(TIMEOUT_MS, |bed| !bed.hosts.is_up(OPERATOR))?;
        result.try_recv().with_context(|| format!("{what}: not within {TIMEOUT_MS} ms"))
    }

    pub(super) const fn now(&self) -> u64 {
        self.hosts.now / STEP_NS
    }

    /// Lets time pass, and returns that time.
    pub(super) fn pass(&mut self, ms: u64) -> Result<Range<u64>> {
        for _ in 0..ms {
            if self.has_slow_disks {
                self.devices.values().for_each(|device| device.drop_caches());
            }
            self.hosts.step()?;
            for event in sim::take_events() {
                self.hosts.net.note(invariants::parts(&event));
                self.invariants.record(event)?;
                if let SimEvent::Leads { group, term, .. } = event {
                    self.terms.insert((group, term));
                }
            }
        }
        self.summary.steps += ms;
        Ok(self.now() - ms..self.now())
    }

    /// Lets time pass until something is true; false if that takes too long.
    pub(super) fn within(&mut self, ms: u64, done: impl Fn(&Self) -> bool) -> Result<bool> {
        let end = self.now() + ms;
        while !done(self) && self.now() < end {
            self.pass(10)?;
        }
        Ok(done(self))
    }

    /// Limits each link or disk of the bottleneck to `rate` bytes per second.
    pub(super) fn limit(&mut self, bottleneck: Bottleneck, rate: u64) {
        let mut links = Links::new(self.queue_ms);
        match bottleneck {
            Bottleneck::ClientLink => links.add(&GUESTS, rate),
            Bottleneck::ServerLinks => DISKS.iter().for_each(|host| links.add(&[*host], rate)),
            Bottleneck::ThinFollower => {
                links.add(&GUESTS, rate);
                links.add(&[self.members[1]], rate / 3);
            }
            Bottleneck::ThreeHosts => {
                (0..3).for_each(|n| links.add(&[NODES[n], DISKS[n], GUESTS[n]], rate));
            }
            Bottleneck::Disks => {
                self.has_slow_disks = true;
                self.devices.values().for_each(|device| device.set_bandwidth(rate));
            }
        }
        self.hosts.net.set_links(links);
    }

    /// Lifts all limits, and ends the guests.
    fn relax(&mut self) -> Result<()> {
        self.hosts.net.set_links(Links::new(self.queue_ms));
        self.has_slow_disks = false;
        self.devices.values().for_each(|device| device.set_bandwidth(0));
        self.board.lock().stops = true;
        ensure!(self.within(TIMEOUT_MS, Self::is_drained)?, "requests hang without a bottleneck");
        self.summary.operations += std::mem::take(&mut self.board.lock().completions).len();
        Ok(())
    }

    fn is_drained(&self) -> bool {
        !GUESTS.iter().any(|host| self.hosts.is_up(*host))
    }

    /// Ends the last run, and writes what these loads would read.
    pub(super) fn prepare(&mut self, loads: &[Load]) -> Result<()> {
        self.relax()?;
        let loads = loads.to_vec();
        self.operate("prepare", move |cluster, board| clients::prepare(cluster, board, loads))?;
        self.members = self.operate("find the leader", |cluster, _| members(cluster))?;
        self.pass(50).map(drop)
    }

    /// Begins a run.
    pub(super) fn begin(
        &mut self,
        bottleneck: Bottleneck,
        rate: u64,
        loads: &[Load],
    ) -> Result<()> {
        self.prepare(loads)?;
        self.limit(bottleneck, rate);
        self.loads = loads.to_vec();
        self.before_run = self.counters();
        self.board.lock().stops = false;
        self.board.lock().outages.clear();
        let names: Vec<String> = loads.iter().map(|l| format!("{l} on {}", l.host)).collect();
        print!("  {bottleneck:?} {} KiB/s, {}\n    ", rate >> 10, names.join(" + "));
        for &Load { host, workload, .. } in loads {
            if !self.hosts.is_up(host) {
                let loads = loads.to_vec();
                let main = move |cluster, board| clients::guests(cluster, board, host, loads);
                self.spawn(host, workload, main)?;
            }
        }
        Ok(())
    }

    /// The requests of this run so far.
    pub(super) fn completions(&self) -> Completions {
        Completions(self.board.lock().completions.clone())
    }

    /// Lets the requests in flight end. Gives up, and returns false, if they take twice as long as
    /// they should at `capacity` bytes per second.
    pub(super) fn drain(&mut self, capacity: u64) -> Result<bool> {
        self.board.lock().stops = true;
        let in_flight: u64 = self.loads.iter().map(|l| u64::from(l.bytes * l.depth)).sum();
        self.within(1000 + 2000 * in_flight / capacity, Self::is_drained)
    }

    fn counters(&self) -> Counters {
        let net = &self.hosts.net;
        Counters {
            at_ms: self.now(),
            client_bytes: net.sent(&GUESTS, &DISKS) + net.sent(&DISKS, &GUESTS),
            replica_bytes: net.sent(&DISKS, &DISKS),
            elections: self.terms.len(),
        }
    }

    /// What three idle chunkservers would have exchanged since the run began.
    pub(super) const fn idle_bytes(&self) -> u64 {
        self.idle_rate * (self.now() - self.before_run.at_ms) / 1000
    }

    /// After [`Testbed::drain`]: hardly any bytes were sent twice, also to followers that lag.
    pub(super) fn judge_traffic(&mut self) -> Result<()> {
        let Completions(all) = self.completions();
        let useful: u64 = all.iter().map(|done| done.bytes).sum();
        let writes = all.iter().filter(|done| self.loads[done.load].is_write);
        let copies = 2 * writes.map(|done| done.bytes).sum::<u64>();
        let sent = self.counters().client_bytes - self.before_run.client_bytes;
        self.at_most("client bytes per byte", sent as f64 / useful as f64, SENT_RATIO_MAX);
        if copies == 0 {
            return Ok(());
        }
        let mut sent = 0;
        loop {
            let before = sent;
            sent = self.counters().replica_bytes - self.before_run.replica_bytes;
            sent = sent.saturating_sub(self.idle_bytes());
            if sent < before + QUIET_BYTES || sent > copies * 3 / 2 || !self.is_drained() {
                break;
            }
            self.pass(1_000)?;
        }
        self.at_most("replica bytes per byte", sent as f64 / copies as f64, SENT_RATIO_MAX);
        Ok(())
    }

    /// The last oracle of a run without faults: no leader has changed, and nothing seemed down.
    pub(super) fn judge_stability(&mut self) {
        self.at_most("elections", (self.terms.len() - self.before_run.elections) as f64, 0.0);
        println!();
        let outages = std::mem::take(&mut self.board.lock().outages);
        for (kind, text) in outages {
            println!("    MISSED: status said {text:?}");
            self.missed.push(format!("{kind:?}"));
        }
    }

    pub(super) fn at_most(&mut self, what: &str, value: f64, max: f64) {
        self.report(what, value, value <= max, max);
    }

    pub(super) fn at_least(&mut self, what: &str, value: f64, min: f64) {
        self.report(what, value, value >= min, min);
    }

    fn report(&mut self, what: &str, value: f64, holds: bool, bound: f64) {
        let [value, bound] = [value, bound].map(|number| (number * 100.0).round() / 100.0);
        if holds {
            print!("{what} {value}; ");
        } else {
            print!("{what} {value} (MISSED {bound}); ");
            self.missed.push(format!("{what} {value}"));
        }
    }

    /// Checks all data, and then fails if a bound was missed.
    pub(super) fn finish(mut self) -> Result<RunSummary> {
        self.relax()?;
        self.operate("verify", clients::verify)?;
        // That runs the offline check.
        self.devices.keys().try_for_each(|host| self.hosts.kill(*host))?;
        ensure!(self.missed.is_empty(), "overload: {}", self.missed.join(", "));
        Ok(RunSummary { trace: self.hosts.net.trace(), ..self.summary })
    }
}

async fn create_pool(cluster: Cluster, copysets: u32) -> Result<()> {
    let mds = cluster.mds();
    mds.pause_rebalance(m::PauseRebalanceRequest { paused: true }).await?;
    let request = m::CreatePoolRequest { name: "default".to_owned(), replicas: 3, copysets };
    while mds.create_pool(request.clone()).await.is_err() {
        sleep(POLL).await;
    }
    loop {
        let disks = mds.list_chunkservers().await?.chunkservers;
        if disks.iter().filter(|disk| disk.leaders == 1).count() == copysets as usize {
            return Ok(());
        }
        sleep(POLL).await;
    }
}

/// The hosts of the first copyset, the leader first.
async fn members(cluster: Cluster) -> Result<Vec<Host>> {
    let copysets = cluster.mds().list_copysets().await?.copysets;
    let mut first = copysets.into_iter().find(|copyset| copyset.id == 1).context("no copyset")?;
    first.replicas.sort_by_key(|replica| replica.chunkserver != first.leader);
    first.replicas.iter().map(|replica| host_of(&replica.addr).context("an address")).collect()
}
