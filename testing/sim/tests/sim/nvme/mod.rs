//! Hosts use a volume through NVMe/TCP gateways (`docs/internals/nvme-ownership.md`).
//!
//! The real target and gateway run. The hosts (`host.rs`) behave as Linux does. They must see no
//! error, keep all paths and their disk's size, and the history checker must explain every read.
//! The script (`script.rs`) crosses faults (`strikes.rs`) with commands (`operator.rs`).

mod areas;
mod host;
mod operator;
mod script;
mod strikes;

use crate::faults::Faults;
use crate::hosts::{Hosts, ProcessMain, STEP_NS, address};
use crate::invariants::{self, Invariants};
use crate::net::{Host, Net, addr};
use crate::world::{RunSummary, chunkserver_config, mds_config};
use anyhow::{Result, anyhow, ensure};
use host::Session;
use ogee_chunkserver::ChunkserverConfig;
use ogee_client::{Cluster, ClusterConfig};
use ogee_common::sim;
use ogee_history::{History, Recorder};
use ogee_nvme::{NvmeGateway, NvmeGatewayConfig, TargetConfig};
use ogee_test_initiator::Timeouts;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::future::pending;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::sleep;

/// The only chunkserver of the pool to which the volume may move.
const OTHER_DISK: Host = 14;
const HOSTS: [Host; 2] = [31, 32];
const OPERATOR: Host = 41;
const POOLS: [&str; 2] = ["default", "other"];
const POLL: Duration = Duration::from_millis(50);
const TIMEOUT_MS: u64 = 300_000;

/// What the script asks the driver to do with a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    Kill,
    Freeze,
    PowerOff,
    /// Thaws or starts it, and starts it again whenever it ends by itself.
    Run,
    /// SIGTERM, for a gateway.
    Stop,
}

#[derive(Debug, Default)]
struct BoardState {
    sessions: Vec<Session>,
    /// The area that most IO goes to.
    area: u32,
    /// Hosts that begin no writes for now.
    only_reading: Vec<Host>,
    /// Lanes that begin no IO for now, on all hosts.
    idle_lanes: Vec<usize>,
    /// The last epoch of the history. Each boot of a host, and each removal, takes a new one.
    epoch: u64,
    orders: Vec<(Host, Order)>,
    /// Gateways with an [`Order::Stop`].
    stopping: BTreeSet<Host>,
    /// Gateways that have begun to obey it, and have not started again. Healing does not undo that.
    leaving: BTreeSet<Host>,
    notes: Vec<(&'static str, String)>,
}

/// What the driver and the processes share.
#[derive(Debug)]
struct Board {
    net: Net,
    mds: Vec<Host>,
    /// The first pool. Each has a replica of every copyset.
    disks: Vec<Host>,
    gateways: Vec<Host>,
    /// Two of them share the disk.
    hosts: Vec<Host>,
    keep_alive: Duration,
    timeouts: Timeouts,
    recorder: Recorder,
    state: Mutex<BoardState>,
}

impl Board {
    fn draw(net: Net, rng: &mut StdRng) -> Self {
        let mut some = |first: Host, few, many| {
            (first..).take(if rng.random_bool(0.35) { many } else { few }).collect()
        };
        Self {
            net,
            mds: some(1, 1, 3),
            disks: some(11, 1, 3),
            gateways: some(21, 2, 3),
            hosts: some(HOSTS[0], 1, 2),
            // Without keep-alives, no timer of a gateway hides a missing rule.
            keep_alive: Duration::from_secs([0, 0, 2, 2, 5][rng.random_range(0..5)]),
            timeouts: Timeouts {
                reconnect_delay: Duration::from_millis(rng.random_range(100..800)),
                io: Duration::from_secs([1, 1, 1, 2, 2, 3, 5, 30][rng.random_range(0..8)]),
                admin: Duration::from_secs(5),
            },
            recorder: Recorder::in_memory(1),
            state: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BoardState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn client(&self) -> ClusterConfig {
        ClusterConfig { mds: self.mds.iter().copied().map(address).collect(), ..Default::default() }
    }

    fn note(&self, kind: &'static str, details: impl std::fmt::Debug) {
        self.lock().notes.push((kind, format!("{details:?}")));
    }

    fn order(&self, whom: &[Host], order: Order) {
        self.lock().orders.extend(whom.iter().map(|host| (*host, order)));
    }

    fn next_epoch(&self) -> u64 {
        let mut state = self.lock();
        state.epoch += 1;
        state.epoch
    }
}

fn gateway_name(host: Host) -> String {
    format!("gateway-{host}")
}

async fn run_gateway(board: Arc<Board>, host: Host) -> Result<()> {
    let target = TargetConfig { io_queues: 2, connections_max: 1000 };
    let config = NvmeGatewayConfig { name: gateway_name(host), addr: addr(host), target };
    let gateway = NvmeGateway::new(Cluster::connect_lazy(board.client())?, config);
    let listener = ogee_proto::net::listen(addr(host)).await?;
    board.lock().leaving.remove(&host);
    let stop = async move {
        while !board.lock().stopping.contains(&host) {
            sleep(POLL).await;
        }
        board.lock().leaving.insert(host);
    };
    gateway.run(&listener, None, Box::pin(stop)).await;
    Ok(())
}

/// Adds all machines, and starts none.
fn add_machines(hosts: &mut Hosts, root: &Path, board: &Arc<Board>, rng: &mut StdRng) {
    for &host in &board.mds {
        let configs = [0, 1].map(|begun| mds_config(root, &board.mds, host, begun));
        let run = async |config| Ok(ogee_mds::run(config, pending()).await?);
        let config = move |begun: u32| configs[usize::from(begun > 0)].clone();
        hosts.add_stopped(host, 1.0, Box::new(move |begun| Box::pin(run(config(begun)))));
    }
    for &host in board.disks.iter().chain(&[OTHER_DISK]) {
        let pool = POOLS[usize::from(host == OTHER_DISK)].to_owned();
        let config = ChunkserverConfig { pool, ..chunkserver_config(root, &board.mds, host) };
        let run = async |config| Ok(ogee_chunkserver::run(config, pending()).await?);
        hosts.add_stopped(host, 1.0, Box::new(move |_| Box::pin(run(config.clone()))));
    }
    let mut add = |whom: &[Host], main: fn(Arc<Board>, Host) -> ProcessMain| {
        for &host in whom {
            let board = board.clone();
            let clock_rate = rng.random_range(0.98..1.02);
            hosts.add_stopped(host, clock_rate, Box::new(move |_| main(board.clone(), host)));
        }
    };
    add(&board.gateways, |board, host| Box::pin(run_gateway(board, host)));
    add(&board.hosts, |board, host| Box::pin(host::run(board, host)));
    add(&[OPERATOR], |board, _| Box::pin(script::run(board)));
}

/// Carries out the new orders. `running` has the processes whose last one was [`Order::Run`].
fn obey(
    hosts: &mut Hosts,
    board: &Board,
    running: &mut BTreeSet<Host>,
    rng: &mut StdRng,
) -> Result<()> {
    let orders = std::mem::take(&mut board.lock().orders);
    for (host, order) in orders {
        running.remove(&host);
        match order {
            Order::Kill => hosts.kill(host)?,
            Order::Freeze => hosts.machine(host)?.frozen = true,
            Order::PowerOff => hosts.power_off(host, &mut |n| rng.random_range(0..=n))?,
            Order::Stop => board.lock().stopping.extend([host]),
            Order::Run => {
                board.lock().stopping.remove(&host);
                hosts.machine(host)?.frozen = false;
                running.insert(host);
            }
        }
    }
    running.iter().try_for_each(|host| if hosts.is_up(*host) { Ok(()) } else { hosts.start(*host) })
}

/// Runs one world to its end.
///
/// # Errors
/// A violation.
pub(crate) fn run(root: &Path, faults: &mut Faults, mut rng: StdRng) -> Result<RunSummary> {
    let mut hosts = Hosts::new(Net::new(rng.random()).with_local_clients(), root.to_owned());
    sim::set_ns(hosts.now);
    let board = Arc::new(Board::draw(hosts.net.clone(), &mut rng));
    add_machines(&mut hosts, root, &board, &mut rng);
    let machines = [&board.mds, &board.disks, &board.gateways, &board.hosts];
    faults.log.push(format!("{machines:?} keep-alive {:?} {:?}", board.keep_alive, board.timeouts));
    let mut running = machines.into_iter().flatten().copied().collect();
    hosts.start(OPERATOR)?;
    let mut invariants = Invariants::default();
    let mut steps = 0;
    while hosts.is_up(OPERATOR) {
        steps += 1;
        ensure!(steps < TIMEOUT_MS, "the script does not end");
        obey(&mut hosts, &board, &mut running, &mut rng)?;
        let stepped = hosts.step();
        for (kind, details) in board.lock().notes.drain(..) {
            faults.note(hosts.now / STEP_NS, kind, &format_args!("{details}"));
        }
        stepped?;
        for event in sim::take_events() {
            hosts.net.note(invariants::parts(&event));
            invariants.record(event)?;
        }
    }
    let history = History::new(board.recorder.events())?;
    let checked = invariants::history::explained(|| {
        ogee_history::check(&history).map_err(|violations| anyhow!("{}", violations[0]))
    })?;
    Ok(RunSummary {
        trace: hosts.net.trace(),
        operations: checked.operations,
        snapshots: checked.snapshots,
        steps,
        faults: std::mem::take(&mut faults.counts),
    })
}
