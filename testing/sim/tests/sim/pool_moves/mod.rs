//! A volume moves between two pools under its guest (`docs/internals/cutover.md`).
//!
//! The real worker copies. The operator (`script.rs`) starts moves and crosses them with snapshots,
//! clones and rollbacks. The guest (`guest.rs`) must see no error, and the history checker must
//! explain every read. Faults (`strikes.rs`) aim at the few milliseconds of holds and switches.

mod guest;
mod script;
mod strikes;

use crate::faults::Faults;
use crate::hosts::{Hosts, ProcessMain, STEP_NS, address};
use crate::invariants::{self, Invariants};
use crate::net::{Host, Net};
use crate::world::{RunSummary, chunkserver_config, mds_config};
use anyhow::{Result, anyhow, ensure};
use ogee_chunkserver::ChunkserverConfig;
use ogee_client::{Cluster, ClusterConfig, Workload};
use ogee_common::id::AttachEpoch;
use ogee_common::owner::DiskId;
use ogee_common::sim::{self, SimEvent};
use ogee_history::{History, Recorder};
use rand::RngExt;
use rand::rngs::StdRng;
use std::future::pending;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use strikes::Strikes;

const GUEST_HOSTS: [Host; 2] = [21, 22];
const WORKERS: [Host; 2] = [31, 32];
const OPERATOR: Host = 41;
const POOLS: [&str; 2] = ["default", "other"];
const VOLUME: &str = "db";
/// The sectors in use. They lie in two chunks.
const FIRST_SECTOR: u32 = (16 << 20) / 512 - SECTORS / 2;
const SECTORS: u32 = 256;
const TIMEOUT_MS: u64 = 150_000;

/// A guest on one host. It outlives the host's process, which plays its daemon.
#[derive(Debug, Clone, Copy)]
struct Tenure {
    id: u64,
    host: Host,
    disk: DiskId,
    /// Of its last open or resume; 0 before.
    epoch: AttachEpoch,
}

#[derive(Debug, Default)]
struct BoardState {
    tenure: Option<Tenure>,
    /// IOs of the present tenures.
    ios: u64,
    longest_io: Duration,
    /// Counts down.
    strikes_wanted: u32,
    is_broken: bool,
    recorders: Vec<Recorder>,
    steps: Vec<String>,
}

/// What the driver and the hosts share.
#[derive(Debug)]
struct Board {
    mds: Vec<Host>,
    /// By pool. Each has a replica of every copyset.
    disks: [Vec<Host>; 2],
    state: Mutex<BoardState>,
}

impl Board {
    fn lock(&self) -> MutexGuard<'_, BoardState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn client(&self) -> ClusterConfig {
        ClusterConfig { mds: self.mds.iter().copied().map(address).collect(), ..Default::default() }
    }

    fn recorder(&self) -> Result<Recorder> {
        let recorders = &mut self.lock().recorders;
        let new = Recorder::in_memory(u32::try_from(recorders.len())? + 1);
        recorders.push(new.clone());
        Ok(new)
    }
}

/// The worker of pool moves.
pub(crate) async fn work(client: ClusterConfig) -> Result<()> {
    let io_timeout = Some(Duration::from_secs(30));
    let config = ClusterConfig { workload: Workload::Bulk, io_timeout, ..client };
    let (_running, stop) = tokio::sync::watch::channel(false);
    ogee_replication::pool_move::serve(Cluster::connect_lazy(config)?, stop).await;
    Ok(())
}

fn start(hosts: &mut Hosts, root: &Path, board: &Arc<Board>) -> Result<()> {
    for &host in &board.mds {
        let configs = [0, 1].map(|begun| mds_config(root, &board.mds, host, begun));
        let run = async |config| Ok(ogee_mds::run(config, pending()).await?);
        let config = move |begun: u32| configs[usize::from(begun > 0)].clone();
        hosts.add(host, 1.0, Box::new(move |begun| Box::pin(run(config(begun)))))?;
    }
    for (pool, disks) in POOLS.into_iter().zip(&board.disks) {
        for &host in disks {
            let config = chunkserver_config(root, &board.mds, host);
            let config = ChunkserverConfig { pool: pool.to_owned(), ..config };
            let run = async |config| Ok(ogee_chunkserver::run(config, pending()).await?);
            hosts.add(host, 1.0, Box::new(move |_| Box::pin(run(config.clone()))))?;
        }
    }
    let mut add = |host, main: fn(Arc<Board>, Host) -> ProcessMain| {
        let board = board.clone();
        hosts.add_stopped(host, 1.0, Box::new(move |_| main(board.clone(), host)));
    };
    for (guest, worker) in GUEST_HOSTS.into_iter().zip(WORKERS) {
        add(guest, |board, host| Box::pin(guest::run(board, host)));
        add(worker, |board, _| Box::pin(work(board.client())));
    }
    add(OPERATOR, |board, _| Box::pin(script::run(board)));
    [GUEST_HOSTS[0], WORKERS[0], OPERATOR].into_iter().try_for_each(|host| hosts.start(host))
}

/// Runs one world to its end.
///
/// # Errors
/// A violation.
pub(crate) fn run(root: &Path, faults: &mut Faults, mut rng: StdRng) -> Result<RunSummary> {
    let mut hosts = Hosts::new(Net::new(rng.random()).with_local_clients(), root.to_owned());
    sim::set_ns(hosts.now);
    let mut one_or_three =
        |first: Host| (first..).take(if rng.random_bool(0.3) { 3 } else { 1 }).collect();
    let board = Arc::new(Board {
        mds: one_or_three(1),
        disks: [one_or_three(11), vec![14]],
        state: Mutex::default(),
    });
    start(&mut hosts, root, &board)?;
    let mut strikes = Strikes::new(board.clone(), rng);
    let mut invariants = Invariants::default();
    let mut steps = 0;
    while hosts.is_up(OPERATOR) {
        steps += 1;
        ensure!(steps < TIMEOUT_MS, "the script does not end");
        strikes.step(&mut hosts, faults)?;
        let stepped = hosts.step();
        let now = hosts.now / STEP_NS;
        faults.log.extend(board.lock().steps.drain(..).map(|step| format!("{now}   {step}")));
        stepped?;
        for event in sim::take_events() {
            if let SimEvent::Hold { is_vouched } = event {
                faults.note(now, if is_vouched { "(switch)" } else { "(hold)" }, &());
                strikes.aim(now, is_vouched);
            }
            hosts.net.note(invariants::parts(&event));
            invariants.record(event)?;
        }
    }
    let history = History::new(board.lock().recorders.iter().flat_map(Recorder::events))?;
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
