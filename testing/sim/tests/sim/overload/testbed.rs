//! [`Testbed`]: a cluster that runs loads through a bottleneck, one run after the other.
//!
//! Each run has new client processes. Between runs nothing is limited. Wrong data ends the world at
//! once. A missed bound is only noted, so that a scenario prints all its figures.

use super::clients::{self, Board, Completion, Load};
use crate::cluster::links::Links;
use crate::cluster::{ClusterSpec, DEFAULT_POOL, DiskSpec, Host, PoolSpec, Scenario, SimCluster};
use crate::cluster::{Setup, SiteSpec};
use crate::operator::host_of;
use anyhow::{Context, Result, ensure};
use ogee_client::{Cluster, ClusterConfig, Workload};
use ogee_common::sim::SimEvent;
use ogee_disk::SimulatedDevice;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const NODES: [Host; 3] = [1, 2, 3];
/// The last one is a spare, for rebuilds.
pub(super) const DISKS: [Host; 4] = [11, 12, 13, 14];
pub(super) const GUESTS: [Host; 4] = [21, 22, 23, 24];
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
    pub(super) cluster: SimCluster,
    pub(super) queue_ms: u64,
    /// The hosts of the first copyset when the run began, the leader first.
    pub(super) members: Vec<Host>,
    board: Board,
    devices: BTreeMap<Host, Arc<SimulatedDevice>>,
    has_slow_disks: bool,
    /// Each group and term that had a leader.
    terms: BTreeSet<(u64, u64)>,
    /// Bytes per second of probes and heartbeats between three idle chunkservers.
    idle_rate: u64,
    loads: Vec<Load>,
    before_run: Counters,
    missed: Vec<String>,
}

impl Scenario for Testbed {
    fn cluster(&mut self) -> &mut SimCluster {
        &mut self.cluster
    }

    fn after_step(&mut self, events: &[SimEvent]) -> Result<()> {
        if self.has_slow_disks {
            self.devices.values().for_each(|device| device.drop_caches());
        }
        for event in events {
            if let SimEvent::Leads { group, term, .. } = *event {
                self.terms.insert((group, term));
            }
        }
        Ok(())
    }
}

impl Testbed {
    /// A cluster without any site yet, because that depends on the scenario.
    pub(super) fn new(setup: Setup, queue_ms: u64) -> Result<Self> {
        let spec = ClusterSpec {
            has_real_sizes: true,
            link_queue_ms: Some(queue_ms),
            ..ClusterSpec::default()
        };
        Ok(Self {
            cluster: SimCluster::start(setup, &spec)?,
            queue_ms,
            members: vec![],
            board: Board::default(),
            devices: BTreeMap::new(),
            has_slow_disks: false,
            terms: BTreeSet::new(),
            idle_rate: 0,
            loads: vec![],
            before_run: Counters::default(),
            missed: vec![],
        })
    }

    /// Starts a site with up to three copysets, and waits until no host leads two.
    pub(super) fn boot(&mut self, bottleneck: Bottleneck, copysets: u32) -> Result<()> {
        let nodes = if bottleneck == Bottleneck::ThreeHosts { &NODES } else { &NODES[..1] };
        let disks = DISKS[..3].iter().map(|host| self.new_disk(*host)).collect();
        let pool = PoolSpec { name: DEFAULT_POOL, replicas: 3, copysets, disks };
        let site = SiteSpec { is_rebalance_paused: true, ..SiteSpec::new(nodes, vec![pool]) };
        self.cluster.add_site(&site)?;
        self.create_pools()?;
        self.operate(0, "even leadership", move |client| spread_leaders(client, copysets))?;
        self.pass(1_000)?;
        let before = self.counters().replica_bytes;
        self.pass(2_000)?;
        self.idle_rate = (self.counters().replica_bytes - before) / 2;
        self.spawn(OBSERVER, Workload::Guest, clients::observe)
    }

    fn new_disk(&mut self, host: Host) -> DiskSpec {
        let device = Arc::new(SimulatedDevice::new(1 << 40));
        self.devices.insert(host, device.clone());
        DiskSpec { device: Some(device), ..DiskSpec::new(host) }
    }

    pub(super) fn add_disk(&mut self, host: Host) -> Result<()> {
        let disk = self.new_disk(host);
        self.cluster.add_disk(0, 0, disk)
    }

    /// Starts a client process.
    pub(super) fn spawn<F: Future<Output = Result<()>> + 'static>(
        &mut self,
        host: Host,
        workload: Workload,
        main: impl FnOnce(Cluster, Board) -> F + 'static,
    ) -> Result<()> {
        let usual = self.cluster.control.client_config(0, &format!("host-{host}"));
        let config = ClusterConfig { workload, ..usual };
        let board = self.board.clone();
        self.cluster.spawn_once(host, async { main(Cluster::connect_lazy(config)?, board).await })
    }

    pub(super) const fn now(&self) -> u64 {
        self.cluster.now()
    }

    /// Lets time pass, and returns that time.
    pub(super) fn window(&mut self, ms: u64) -> Result<Range<u64>> {
        self.pass(ms)?;
        Ok(self.now() - ms..self.now())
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
        self.cluster.hosts.net.set_links(links);
    }

    /// Lifts all limits, and ends the guests.
    fn relax(&mut self) -> Result<()> {
        self.cluster.hosts.net.set_links(Links::new(self.queue_ms));
        self.has_slow_disks = false;
        self.devices.values().for_each(|device| device.set_bandwidth(0));
        self.board.lock().stops = true;
        ensure!(
            self.within(TIMEOUT_MS, |testbed| testbed.is_drained())?,
            "requests hang without a bottleneck"
        );
        let completions = std::mem::take(&mut self.board.lock().completions);
        self.cluster.control.histories.count(completions.len(), 0);
        Ok(())
    }

    fn is_drained(&self) -> bool {
        !GUESTS.iter().any(|host| self.cluster.hosts.is_up(*host))
    }

    /// Ends the last run, and writes what these loads would read.
    pub(super) fn prepare(&mut self, loads: &[Load]) -> Result<()> {
        self.relax()?;
        let loads = loads.to_vec();
        let board = self.board.clone();
        self.operate(0, "prepare", move |cluster| clients::prepare(cluster, board, loads))?;
        self.members = self.operate(0, "find the leader", members)?;
        self.pass(50)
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
            if !self.cluster.hosts.is_up(host) {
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
        self.within(1000 + 2000 * in_flight / capacity, |testbed| testbed.is_drained())
    }

    fn counters(&self) -> Counters {
        let net = &self.cluster.hosts.net;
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
    pub(super) fn finish(mut self) -> Result<()> {
        self.relax()?;
        let board = self.board.clone();
        self.operate(0, "verify", move |cluster| clients::verify(cluster, board))?;
        self.cluster.shut_down()?;
        ensure!(self.missed.is_empty(), "overload: {}", self.missed.join(", "));
        Ok(())
    }
}

async fn spread_leaders(cluster: Cluster, copysets: u32) -> Result<()> {
    let mds = cluster.mds();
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
