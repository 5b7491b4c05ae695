//! Two sites that mirror a VM with two disks, fail over and fail back.
//!
//! Each site is one MDS, one chunkserver and one or two workers. All suffer the usual faults, and the
//! link between the sites breaks often. One host plays the guests (`guest.rs`) and both admins
//! (`script.rs`). `timeline.rs` tells the history checker what a standby may show.

mod guest;
mod script;
mod site;
mod timeline;

use crate::faults::Faults;
use crate::hosts::{Hosts, STEP_NS, address};
use crate::invariants::history::explained;
use crate::net::{Host, Net, addr};
use crate::races::RaceKind;
use crate::world::{Plan, RunSummary, chunkserver_config, mds_config};
use anyhow::{Result, anyhow, ensure};
use ogee_client::{Cluster, ClusterConfig, Workload};
use ogee_common::sim;
use ogee_history::{Checked, Event, History, Recorder};
use ogee_replication::peers::{Listen, Peers};
use rand::RngExt;
use rand::rngs::StdRng;
use std::future::pending;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// By site.
const MDS: [Host; 2] = [1, 2];
const CHUNKSERVERS: [Host; 2] = [11, 12];
const WORKERS: [&[Host]; 2] = [&[21], &[22, 23]];
const SCRIPT: Host = 31;
/// In each period, faults come only at first. Otherwise no round would end.
const PERIOD_MS: u64 = 15_000;
const FAULTS_MS: u64 = 2_000;
const TIMEOUT_MS: u64 = 900_000;

/// What the script does to the workers.
#[derive(Debug, Clone, Copy)]
enum Sabotage {
    /// Their connections break.
    Cut,
    /// Those of a site are killed, and start again.
    Kill(usize),
    /// Nothing passes between the sites until `Rejoin`.
    Part,
    Rejoin,
    /// One of the second site's two workers no longer reaches this host.
    Strand(Host),
}

/// What the driver and the script share.
#[derive(Debug, Default)]
struct BoardState {
    wants_faults: bool,
    sabotage: Vec<Sabotage>,
    steps: Vec<(&'static str, String)>,
    /// Events that began in the past, which a [`Recorder`] cannot record.
    backdated: Vec<Event>,
}

#[derive(Debug, Clone, Default)]
struct Board(Arc<Mutex<BoardState>>);

impl Board {
    fn lock(&self) -> MutexGuard<'_, BoardState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn worker(mds: Host, host: Host) -> Result<()> {
    let cluster = Cluster::connect_lazy(ClusterConfig {
        mds: vec![address(mds)],
        workload: Workload::Bulk,
        io_timeout: Some(Duration::from_secs(60)),
        ..ClusterConfig::default()
    })?;
    let peers = Peers::new(cluster.mds().clone());
    let worker = ogee_common::rng::nonzero_u64();
    tokio::select! {
        never = peers.run(Listen::At(addr(host).into())) => match never {},
        never = ogee_replication::mirror::run(cluster, peers.clone(), worker) => match never {},
    }
}

fn start_site(hosts: &mut Hosts, root: &Path, site: usize) -> Result<()> {
    let mds = MDS[site];
    let folder = root.to_owned();
    let config = move |begun| mds_config(&folder, &[mds], mds, begun);
    let run = async |config| Ok(ogee_mds::run(config, pending()).await?);
    hosts.add(mds, 1.0, Box::new(move |begun| Box::pin(run(config(begun)))))?;
    let config = chunkserver_config(root, &[mds], CHUNKSERVERS[site]);
    let run = async |config| Ok(ogee_chunkserver::run(config, pending()).await?);
    hosts.add(CHUNKSERVERS[site], 1.0, Box::new(move |_| Box::pin(run(config.clone()))))?;
    for &host in WORKERS[site] {
        hosts.add(host, 1.0, Box::new(move |_| Box::pin(worker(mds, host))))?;
    }
    Ok(())
}

fn sabotage(hosts: &mut Hosts, what: Sabotage) -> Result<()> {
    let pairs = WORKERS[0].iter().flat_map(|&a| WORKERS[1].iter().map(move |&b| (a, b)));
    let links = pairs.flat_map(|(a, b)| [(a, b), (b, a)]);
    match what {
        Sabotage::Cut => links.for_each(|(from, to)| hosts.net.cut(from, to)),
        Sabotage::Part => links.for_each(|(from, to)| hosts.net.hold(from, to)),
        Sabotage::Rejoin => links.for_each(|(from, to)| hosts.net.release(from, to)),
        Sabotage::Strand(host) => hosts.net.hold(WORKERS[1][0], host),
        Sabotage::Kill(site) => {
            for &host in WORKERS[site] {
                hosts.kill(host)?;
                hosts.start(host)?;
            }
        }
    }
    Ok(())
}

/// Lets time pass until the script has ended. Returns the milliseconds.
fn drive(hosts: &mut Hosts, board: &Board, faults: &mut Faults, mut rng: StdRng) -> Result<u64> {
    let victims = Plan {
        mds: MDS.into(),
        chunkservers: CHUNKSERVERS.into(),
        clients: WORKERS.concat(),
        admin: SCRIPT,
        race_kind: RaceKind::Plain,
        actors: None,
        operator_and_guest: None,
        copysets: site::COPYSETS,
    };
    let phase = rng.random_range(0..PERIOD_MS);
    let mut steps = 0;
    while hosts.is_up(SCRIPT) {
        steps += 1;
        ensure!(steps < TIMEOUT_MS, "the script does not end");
        if board.lock().wants_faults && (steps + phase) % PERIOD_MS < FAULTS_MS {
            faults.step(hosts, &victims, &mut rng)?;
        } else if faults.is_open() {
            faults.heal(hosts, &victims)?;
        }
        let stepped = hosts.step();
        let mut board = board.lock();
        for (kind, detail) in board.steps.drain(..) {
            faults.note(hosts.now / STEP_NS, kind, &format_args!("{detail}"));
        }
        stepped?;
        for what in board.sabotage.drain(..) {
            faults.note(hosts.now / STEP_NS, "sabotage", &what);
            sabotage(hosts, what)?;
        }
        // Raft's invariants are not checked: each group has one replica, and both sites its number.
        for event in sim::take_events() {
            hosts.net.note(crate::invariants::parts(&event));
        }
    }
    Ok(steps)
}

fn check(recorder: &Recorder, board: &Board) -> Result<Checked> {
    let history =
        History::new(recorder.events().into_iter().chain(board.lock().backdated.clone()))?;
    ogee_history::check(&history).map_err(|violations| anyhow!("{}", violations[0]))
}

/// Runs one world to its end.
///
/// # Errors
/// A violation.
pub(crate) fn run(root: &Path, faults: &mut Faults, mut rng: StdRng) -> Result<RunSummary> {
    let mut hosts = Hosts::new(Net::new(rng.random()), root.to_owned());
    sim::set_ns(hosts.now);
    start_site(&mut hosts, root, 0)?;
    start_site(&mut hosts, root, 1)?;
    let board = Board::default();
    let recorder = Recorder::in_memory(1);
    let script = {
        let (board, recorder, seed) = (board.clone(), recorder.clone(), rng.random());
        move || script::run(board.clone(), recorder.clone(), seed)
    };
    hosts.add(SCRIPT, 1.0, Box::new(move |_| Box::pin(script())))?;
    let driven = drive(&mut hosts, &board, faults, rng);
    // Wrong data often makes the script fail later. The history tells more.
    let Checked { operations, snapshots, .. } = explained(|| check(&recorder, &board))?;
    let steps = driven?;
    let faults = std::mem::take(&mut faults.counts);
    Ok(RunSummary { trace: hosts.net.trace(), operations, snapshots, steps, faults })
}
