//! Lazy restores, also as clones of lazy snapshots, against a model (ADR 0040).
//!
//! One host plays the guests and the operator (`script.rs`), and another one hydrates
//! (`repository.rs`). The chunkservers and the hydrator suffer the usual faults, a replica is
//! rebuilt, and the guests sometimes miss what the MDS tells them.

mod image;
mod repository;
mod script;

use crate::cluster::{ClusterSpec, Control, DEFAULT_POOL, FaultSchedule, FaultTargets, Host};
use crate::cluster::{PoolSpec, Scenario, Setup, SimCluster, SiteSpec};
use anyhow::Result;
use image::Image;
use ogee_common::id::LayerId;
use rand::RngExt;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const MDS: Host = 1;
const DISKS: [Host; 4] = [11, 12, 13, 14];
const HYDRATOR: Host = 21;
const GUESTS: Host = 31;
const FAULTS: FaultSchedule = FaultSchedule::Bursts { period_ms: 12_000, burst_ms: 3_000 };
const TIMEOUT_MS: u64 = 600_000;

/// What the script and the hydrator share.
#[derive(Debug, Default)]
struct BoardState {
    /// The repository. A backup is removed as soon as its layer is complete.
    backups: BTreeMap<u64, Image>,
    to_hydrate: VecDeque<LayerId>,
}

#[derive(Debug, Clone)]
struct Board {
    control: Control,
    state: Arc<Mutex<BoardState>>,
}

impl Board {
    fn lock(&self) -> MutexGuard<'_, BoardState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs one seed of the profile.
pub(crate) fn run(setup: Setup) -> Result<()> {
    let site = SiteSpec::new(&[MDS], vec![PoolSpec::new(DEFAULT_POOL, 3, 1, &DISKS)]);
    let mut cluster = SimCluster::boot(setup, &ClusterSpec::of(site))?;
    cluster.control.pause_faults(true);
    cluster.faults.schedule = FAULTS;
    cluster.faults.targets = FaultTargets {
        spares_mds: true,
        clients: vec![HYDRATOR],
        operators: vec![GUESTS],
        ..Default::default()
    };
    let board = Board { control: cluster.control.clone(), state: Arc::default() };
    let seed = cluster.rng.random();
    cluster.spawn_once(GUESTS, script::run(board.clone(), seed))?;
    cluster.spawn(HYDRATOR, move || repository::hydrate(board.clone()))?;
    cluster.join("the end of the script", TIMEOUT_MS, &[GUESTS])
}
