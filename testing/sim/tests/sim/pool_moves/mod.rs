//! A volume moves between two pools under its guest (`docs/internals/cutover.md`).
//!
//! The real worker copies. The operator (`script.rs`) starts moves and crosses them with snapshots,
//! clones and rollbacks. The guest (`guest.rs`) must see no error, and the history checker must
//! explain every read. Faults (`strikes.rs`) aim at the few milliseconds of holds and switches.

mod guest;
mod script;
mod strikes;

use crate::cluster::{ClusterSpec, Control, DEFAULT_POOL, Host, PoolSpec, Scenario, Setup};
use crate::cluster::{SimCluster, SiteSpec};
use anyhow::Result;
use ogee_common::id::AttachEpoch;
use ogee_common::owner::DiskId;
use rand::RngExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use strikes::Strikes;

const GUEST_HOSTS: [Host; 2] = [21, 22];
const WORKERS: [Host; 2] = [31, 32];
const OPERATOR: Host = 41;
const POOLS: [&str; 2] = [DEFAULT_POOL, "other"];
const VOLUME: &str = "db";
/// The sectors in use. They lie in two chunks.
const FIRST_SECTOR: u32 = (16 << 20) / 512 - SECTORS / 2;
const SECTORS: u32 = 256;
const TIMEOUT_MS: u64 = 150_000;

/// A guest on one host. It outlives the host's process, which plays its daemon.
#[derive(Debug, Clone, Copy)]
struct Holder {
    id: u64,
    host: Host,
    disk: DiskId,
    /// Of its last open or resume; 0 before.
    epoch: AttachEpoch,
}

#[derive(Debug, Default)]
struct BoardState {
    holder: Option<Holder>,
    /// IOs of the present holders.
    ios: u64,
    longest_io: Duration,
    /// Counts down.
    strikes_wanted: u32,
    is_broken: bool,
}

/// What the faults, the operator and the guest share.
#[derive(Debug)]
struct Board {
    control: Control,
    state: Mutex<BoardState>,
}

impl Board {
    fn lock(&self) -> MutexGuard<'_, BoardState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs one seed of the profile.
pub(crate) fn run(mut setup: Setup) -> Result<()> {
    let mut one_or_three = |first: Host| {
        Vec::from_iter((first..).take(if setup.rng.random_bool(0.3) { 3 } else { 1 }))
    };
    let pools = vec![
        PoolSpec::replicated_on(POOLS[0], 2, &one_or_three(11)),
        PoolSpec::replicated_on(POOLS[1], 2, &[14]),
    ];
    let site = SiteSpec { workers: vec![WORKERS[0]], ..SiteSpec::new(&one_or_three(1), pools) };
    let mut cluster = SimCluster::boot(setup, &ClusterSpec::of(site))?;
    let board = Arc::new(Board { control: cluster.control.clone(), state: Mutex::default() });
    // The second worker and the second guest host start only when a fault replaces the first.
    cluster.install_worker(0, WORKERS[1]);
    for host in GUEST_HOSTS {
        let board = board.clone();
        cluster.install(host, move || guest::run(board.clone(), host));
    }
    cluster.hosts.start(GUEST_HOSTS[0])?;
    cluster.spawn_once(OPERATOR, script::run(board.clone()))?;
    Strikes::new(cluster, board).join("the end of the script", TIMEOUT_MS, &[OPERATOR])
}
