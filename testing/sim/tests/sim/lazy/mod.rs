//! Lazy restores, also as clones of lazy snapshots, against a model (ADR 0040).
//!
//! One host plays the guests and the operator (`script.rs`), and another one hydrates
//! (`repository.rs`). The chunkservers and the hydrator suffer the usual faults, a replica is
//! rebuilt, and the guests sometimes miss what the MDS tells them.

mod image;
mod repository;
mod script;

use crate::faults::Faults;
use crate::hosts::{Hosts, STEP_NS};
use crate::invariants::Invariants;
use crate::net::{Host, Net};
use crate::races::RaceKind;
use crate::world::{Plan, RunSummary, chunkserver_config, mds_config};
use anyhow::{Result, ensure};
use image::Image;
use ogee_common::id::LayerId;
use ogee_common::sim;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const MDS: Host = 1;
const DISKS: [Host; 4] = [11, 12, 13, 14];
const HYDRATOR: Host = 21;
const GUESTS: Host = 31;
/// For so long the guests hear nothing of the MDS.
const CUT_OFF_MS: u64 = 4_000;
/// In each period, faults come only at first. Otherwise no layer would ever be complete.
const PERIOD_MS: u64 = 12_000;
const FAULTS_MS: u64 = 3_000;
const TIMEOUT_MS: u64 = 600_000;

/// What the driver and the hosts share.
#[derive(Debug, Default)]
struct BoardState {
    /// The repository. A backup is removed as soon as its layer is complete.
    backups: BTreeMap<u64, Image>,
    to_hydrate: VecDeque<LayerId>,
    wants_faults: bool,
    /// Counts down while the guests are cut off from the MDS.
    cut_off_ms: u64,
    steps: Vec<String>,
    checks: usize,
}

#[derive(Debug, Clone, Default)]
struct Board(Arc<Mutex<BoardState>>);

impl Board {
    fn lock(&self) -> MutexGuard<'_, BoardState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn start(hosts: &mut Hosts, root: &Path, board: &Board, seed: u64) -> Result<()> {
    let config = mds_config(root, &[MDS], MDS, 0);
    let run = async |config| Ok(ogee_mds::run(config, pending()).await?);
    hosts.add(MDS, 1.0, Box::new(move |_| Box::pin(run(config.clone()))))?;
    for host in DISKS {
        let config = chunkserver_config(root, &[MDS], host);
        let run = async |config| Ok(ogee_chunkserver::run(config, pending()).await?);
        hosts.add(host, 1.0, Box::new(move |_| Box::pin(run(config.clone()))))?;
    }
    let shared = board.clone();
    hosts.add(HYDRATOR, 1.0, Box::new(move |_| Box::pin(repository::hydrate(shared.clone()))))?;
    let shared = board.clone();
    hosts.add(GUESTS, 1.0, Box::new(move |_| Box::pin(script::run(shared.clone(), seed))))
}

/// Runs one world to its end.
///
/// # Errors
/// A violation.
pub(crate) fn run(root: &Path, faults: &mut Faults, mut rng: StdRng) -> Result<RunSummary> {
    let mut hosts = Hosts::new(Net::new(rng.random()).with_local_clients(), root.to_owned());
    sim::set_ns(hosts.now);
    let board = Board::default();
    start(&mut hosts, root, &board, rng.random())?;
    let victims = Plan {
        mds: vec![],
        chunkservers: DISKS.into(),
        clients: vec![HYDRATOR],
        admin: GUESTS,
        race_kind: RaceKind::Plain,
        actors: None,
        operator_and_guest: None,
        copysets: 1,
    };
    let mut invariants = Invariants::default();
    let mut steps = 0;
    while hosts.is_up(GUESTS) {
        steps += 1;
        ensure!(steps < TIMEOUT_MS, "the script does not end");
        if board.lock().wants_faults && steps % PERIOD_MS < FAULTS_MS {
            faults.step(&mut hosts, &victims, &mut rng)?;
        } else if faults.is_open() {
            faults.heal(&mut hosts, &victims)?;
        }
        let stepped = hosts.step();
        let mut board = board.lock();
        let now = hosts.now / STEP_NS;
        faults.log.extend(board.steps.drain(..).map(|step| format!("{now}   {step}")));
        stepped?;
        match board.cut_off_ms {
            CUT_OFF_MS => hosts.net.hold(MDS, GUESTS),
            1 => hosts.net.release(MDS, GUESTS),
            _ => {}
        }
        board.cut_off_ms = board.cut_off_ms.saturating_sub(1);
        for event in sim::take_events() {
            hosts.net.note(crate::invariants::parts(&event));
            invariants.record(event)?;
        }
    }
    let operations = board.lock().checks;
    let faults = std::mem::take(&mut faults.counts);
    Ok(RunSummary { trace: hosts.net.trace(), operations, snapshots: 0, steps, faults })
}
