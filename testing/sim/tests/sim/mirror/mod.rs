//! Two sites that mirror a VM with two disks, fail over and fail back.
//!
//! Each site is one MDS, one chunkserver and one or two workers. All suffer the usual faults, and
//! the link between the sites breaks often. One host plays the guests (`guest.rs`) and both admins
//! (`script.rs`). `timeline.rs` tells the history checker what a secondary may show.

mod guest;
mod script;
mod site;
mod timeline;

pub(crate) use site::{PEER, pair};

use crate::cluster::{ClusterSpec, Control, DEFAULT_POOL, FaultSchedule, FaultTargets, Host};
use crate::cluster::{Order, PoolSpec, Scenario, Setup, SimCluster, SiteSpec};
use anyhow::Result;
use rand::RngExt;

/// By site.
const MDS: [Host; 2] = [1, 2];
const CHUNKSERVERS: [Host; 2] = [11, 12];
const WORKERS: [&[Host]; 2] = [&[21], &[22, 23]];
const SCRIPT: Host = 31;
const FAULTS: FaultSchedule = FaultSchedule::Bursts { period_ms: 15_000, burst_ms: 2_000 };
const TIMEOUT_MS: u64 = 900_000;

/// What a script can do to the workers of two sites.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Sabotage {
    /// The connections between the sites break.
    Cut,
    /// The workers of a site are killed, and start again.
    Kill(usize),
    /// Nothing passes between the sites until `Rejoin`.
    Part,
    Rejoin,
    /// The first worker of the second site no longer reaches this host.
    Strand(Host),
}

impl Sabotage {
    pub(crate) fn apply(self, control: &Control) {
        control.note("sabotage", self);
        let workers = [0, 1].map(|site| control.site(site).workers);
        let pairs = workers[0].iter().flat_map(|&a| workers[1].iter().map(move |&b| (a, b)));
        let links = pairs.flat_map(|(a, b)| [(a, b), (b, a)]);
        match self {
            Self::Cut => links.for_each(|(from, to)| control.net.cut(from, to)),
            Self::Part => links.for_each(|(from, to)| control.net.hold(from, to)),
            Self::Rejoin => links.for_each(|(from, to)| control.net.release(from, to)),
            Self::Strand(host) => control.net.hold(workers[1][0], host),
            Self::Kill(site) => {
                control.order(&workers[site], Order::Kill);
                control.order(&workers[site], Order::Start);
            }
        }
    }
}

/// Runs one seed of the profile.
pub(crate) fn run(setup: Setup) -> Result<()> {
    let site = |site: usize| {
        let pool = PoolSpec::replicated_on(DEFAULT_POOL, 2, &[CHUNKSERVERS[site]]);
        SiteSpec { workers: WORKERS[site].into(), ..SiteSpec::new(&[MDS[site]], vec![pool]) }
    };
    let spec = ClusterSpec { sites: vec![site(0), site(1)], ..ClusterSpec::default() };
    let mut cluster = SimCluster::boot(setup, &spec)?;
    cluster.control.pause_faults(true);
    cluster.faults.schedule = FAULTS;
    cluster.faults.targets =
        FaultTargets { clients: WORKERS.concat(), operators: vec![SCRIPT], ..Default::default() };
    let seed = cluster.rng.random();
    cluster.spawn_once(SCRIPT, script::run(cluster.control.clone(), seed))?;
    cluster.join("the end of the script", TIMEOUT_MS, &[SCRIPT])
}
