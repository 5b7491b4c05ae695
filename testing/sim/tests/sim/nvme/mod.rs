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

use crate::cluster::{ClusterSpec, Control, DEFAULT_POOL, Host, Net, Order, PoolSpec, Scenario};
use crate::cluster::{Setup, SimCluster, SiteSpec};
use anyhow::Result;
use host::Session;
use ogee_history::Recorder;
use ogee_test_initiator::Timeouts;
use rand::RngExt;
use rand::rngs::StdRng;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The only chunkserver of the pool to which the volume may move.
const OTHER_DISK: Host = 14;
const HOSTS: [Host; 2] = [31, 32];
const WORKER: Host = 51;
const OPERATOR: Host = 41;
const POOLS: [&str; 2] = [DEFAULT_POOL, "other"];
const POLL: Duration = Duration::from_millis(50);
const TIMEOUT_MS: u64 = 300_000;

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
}

/// What the script and the hosts share.
#[derive(Debug)]
struct Board {
    control: Control,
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
    fn draw(control: Control, rng: &mut StdRng) -> Self {
        let mut some = |first: Host, few, many| {
            (first..).take(if rng.random_bool(0.35) { many } else { few }).collect()
        };
        Self {
            net: control.net.clone(),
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
            recorder: control.histories.recorder(),
            control,
            state: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BoardState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, kind: &'static str, details: impl std::fmt::Debug) {
        self.control.note(kind, details);
    }

    fn order(&self, whom: &[Host], order: Order) {
        self.control.order(whom, order);
    }

    fn next_epoch(&self) -> u64 {
        let mut state = self.lock();
        state.epoch += 1;
        state.epoch
    }
}

/// Runs one seed of the profile.
pub(crate) fn run(mut setup: Setup) -> Result<()> {
    let board = Board::draw(setup.control.clone(), &mut setup.rng);
    run_script(setup, board, script::run)
}

/// Runs one scripted sequence: a gateway takes over from a failing owner, and then fails itself.
pub(crate) fn run_failing_successor(mut setup: Setup) -> Result<()> {
    let drawn = Board::draw(setup.control.clone(), &mut setup.rng);
    let board = Board {
        gateways: drawn.gateways[..2].to_vec(),
        hosts: HOSTS.into(),
        // Only keep-alives tell an owner that a host has left.
        keep_alive: Duration::from_secs(2),
        timeouts: Timeouts { io: Duration::from_secs(1), ..drawn.timeouts },
        ..drawn
    };
    let seed = setup.seed;
    run_script(setup, board, move |board| script::failing_successor(board, seed))
}

fn run_script<F>(setup: Setup, board: Board, script: impl FnOnce(Arc<Board>) -> F) -> Result<()>
where
    F: Future<Output = Result<()>> + 'static,
{
    let board = Arc::new(board);
    let pools = vec![
        PoolSpec::replicated_on(POOLS[0], 2, &board.disks),
        PoolSpec::replicated_on(POOLS[1], 2, &[OTHER_DISK]),
    ];
    let site = SiteSpec {
        workers: vec![WORKER],
        gateways: board.gateways.clone(),
        ..SiteSpec::new(&board.mds, pools)
    };
    let spec = ClusterSpec { has_clock_drift: true, ..ClusterSpec::of(site) };
    let mut cluster = SimCluster::boot(setup, &spec)?;
    let Board { mds, disks, gateways, hosts, keep_alive, timeouts, .. } = &*board;
    let machines = [mds, disks, gateways, hosts];
    cluster.control.log(format_args!("{machines:?} keep-alive {keep_alive:?} {timeouts:?}"));
    for &host in hosts {
        let board = board.clone();
        cluster.spawn(host, move || host::run(board.clone(), host))?;
    }
    cluster.spawn_once(OPERATOR, script(board))?;
    cluster.join("the end of the script", TIMEOUT_MS, &[OPERATOR])
}
