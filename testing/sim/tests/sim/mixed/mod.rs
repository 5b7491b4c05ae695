//! The profile `mixed`, in which every feature meets every other.
//!
//! The seed chooses a cluster, a subset of the features, and a weight for each of their actions
//! (Groce et al., "Swarm Testing", 2012). Leaving features out matters as much as including them,
//! because a bug often needs a long sequence of a few actions, which other actions would interrupt.
//! The operator then takes random actions while guests write and random faults strike. It does not
//! wait for moves, backups and mirror syncs, so these overlap with the following actions.
//!
//! The oracle knows every state that each VM has had. The live disks must equal the newest state.
//! Every snapshot at either site and every backup must equal one of the states on all of the VM's
//! disks together, and must never change afterwards.
//!
//! | file | contents |
//! | --- | --- |
//! | `features.rs` | what a seed includes, and the cluster for it |
//! | `operator.rs` | the VMs, the open tasks, and the choice of the next action |
//! | `actions/` | one file of actions for each feature; **a new feature adds its actions here** |
//! | `guest.rs` | the guests, which use the SDK or NVMe/TCP |
//! | `hypervisors.rs` | the hosts of a VM that is restarted automatically, and its oracle |
//! | `content.rs`, `timeline.rs`, `audit.rs` | the oracle |

mod actions;
mod audit;
mod content;
mod features;
mod guest;
mod hypervisors;
mod operator;
mod timeline;

use crate::cluster::{FaultSchedule, FaultTargets, Host, Scenario, Setup, SimCluster};
use anyhow::Result;
use features::{Feature, Mix};
use guest::Guest;
use hypervisors::{Fleet, HYPERVISORS};
use operator::Operator;
use rand::RngExt;
use std::rc::Rc;

pub(crate) use actions::names as action_names;
pub(crate) use timeline::test_the_oracle;

const OPERATOR: Host = 41;
/// Each VM that is ever created gets one of these hosts.
const GUEST_HOSTS: [Host; 6] = [31, 32, 33, 34, 35, 36];
const TIMEOUT_MS: u64 = 2_400_000;

/// Runs one seed of the profile.
pub(crate) fn run(mut setup: Setup) -> Result<()> {
    let mix = Mix::draw(&mut setup.rng)?;
    run_mix(setup, mix)
}

/// Like [`run`], but always with the features and settings that the injected bugs of this profile need, and
/// without those that would only make the search for them slower.
pub(crate) fn run_mirrors_and_moves(mut setup: Setup) -> Result<()> {
    use Feature::{Backups, Delays, Faults, Hardware, Mirrors, Nvme, PoolMoves};
    let mut mix = Mix::draw(&mut setup.rng)?;
    mix.adjust(&[Mirrors, PoolMoves, Delays], &[Backups, Nvme, Hardware, Faults]);
    (mix.keeps_moving, mix.syncs_often, mix.stall_share) = (true, true, 0.4);
    run_mix(setup, mix)
}

/// Like [`run`], but always with automatic restarts, and with few other features.
pub(crate) fn run_restarts(mut setup: Setup) -> Result<()> {
    use Feature::{Backups, Hardware, Mirrors, Nvme, PoolMoves, Restarts};
    let mut mix = Mix::draw(&mut setup.rng)?;
    mix.adjust(&[Restarts], &[Backups, Nvme, Hardware, Mirrors, PoolMoves]);
    run_mix(setup, mix)
}

/// Compression, with corrupt pages, bad sectors, full disks and rebuilds.
pub(crate) fn run_compression(mut setup: Setup) -> Result<()> {
    use Feature::{Compression, Encryption, FullDisks, Hardware, Mirrors, Nvme, Restarts};
    let mut mix = Mix::draw(&mut setup.rng)?;
    mix.adjust(&[Compression, FullDisks, Hardware], &[Encryption, Mirrors, Nvme, Restarts]);
    run_mix(setup, mix)
}

fn run_mix(mut setup: Setup, mix: Mix) -> Result<()> {
    let spec = mix.cluster(&mut setup.rng);
    let mut cluster = SimCluster::boot(setup, &spec)?;
    cluster.control.log(format_args!("{mix:?}"));
    let mut clients = GUEST_HOSTS.to_vec();
    for site in &spec.sites {
        let pools = site.pools.iter().map(|it| (it.name, it.replicas, it.chunkservers()));
        cluster.control.log(format_args!("MDS {:?} pools {:?}", site.mds, Vec::from_iter(pools)));
        clients.extend(site.workers.iter().chain(&site.gateways));
    }
    cluster.control.pause_faults(true);
    if mix.has(Feature::Faults) {
        let period_ms = cluster.rng.random_range(8_000..20_000);
        cluster.faults.schedule = FaultSchedule::Bursts { period_ms, burst_ms: 2_500 };
        cluster.faults.targets =
            FaultTargets { clients, operators: vec![OPERATOR], ..FaultTargets::default() };
    }
    let guests = GUEST_HOSTS.map(|host| Rc::new(Guest::new(host, &cluster.control, mix.layout)));
    for guest in guests.clone() {
        cluster.install(guest.host, move || guest.clone().run());
    }
    let fleet = Fleet::new(&cluster.control);
    for host in HYPERVISORS {
        let (for_monitor, for_daemon) = (fleet.clone(), fleet.clone());
        cluster.install(host, move || for_monitor.clone().run_monitor(host));
        cluster.install(hypervisors::daemon_of(host), move || for_daemon.clone().run_daemon(host));
    }
    let (control, seed) = (cluster.control.clone(), cluster.rng.random());
    cluster.spawn_once(OPERATOR, async move {
        Operator::new(control, mix, guests.into(), fleet, seed)?.run().await
    })?;
    cluster.join("the operator to finish", TIMEOUT_MS, &[OPERATOR])?;
    cluster.shut_down()
}
