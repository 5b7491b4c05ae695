//! A cluster of the build of 2026-12-23 is upgraded to this one, daemon by daemon and in random
//! order, under a verified load that goes through a client of the old build. Each daemon also goes
//! back once.
//!
//! The old program is `OGEE_OLD_BIN`. Without it the test says that it was left out. `OGEE_SEED`
//! chooses the order.

use anyhow::{Context, Result, ensure};
use ogee_testkit::cluster::{Cluster, binary};
use ogee_testkit::load::{Load, Running};
use ogee_testkit::nbd_device::NbdDevice;
use ogee_testkit::process::is_alive;
use ogee_testkit::vhost::{Readiness, VhostBackend};
use ogee_testkit::wait;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;

const SIZE: u64 = 32 << 20;
const CHUNKSERVERS: u32 = 4;
const NODES: u32 = 3;

/// `None`: there is none, and everybody is told.
fn old_build() -> Option<PathBuf> {
    let path = std::env::var_os("OGEE_OLD_BIN").map(PathBuf::from);
    if path.is_none() {
        let text = "---- LEFT OUT: the test of upgrades needs OGEE_OLD_BIN, the ogee of 2026-12-23";
        // Unlike eprintln! this is shown by tests that pass, too.
        writeln!(std::io::stderr(), "{text}").expect("standard error works");
    }
    path
}

/// The cluster, and what its volumes must hold.
struct Upgrade {
    cluster: Cluster,
    builds: [PathBuf; 2],
    /// Whether the program that is installed is the new one.
    is_new: bool,
    /// Checksums of volumes and snapshots that nobody writes any more.
    contents: BTreeMap<String, String>,
}

impl Upgrade {
    fn install(&mut self, new: bool) -> Result<()> {
        self.is_new = new;
        self.cluster.install(&self.builds[usize::from(new)])
    }

    /// Restarts a daemon with one of the builds.
    fn restart(&mut self, daemon: &str, new: bool) -> Result<()> {
        self.cluster.stop(daemon)?;
        self.install(new)?;
        self.cluster.revive().with_context(|| {
            format!("{daemon} starts with the {} build", if new { "new" } else { "old" })
        })
    }

    fn remember(&mut self, volume: &str) -> Result<()> {
        let sum = self.cluster.checksum(volume)?;
        self.contents.insert(volume.to_owned(), sum);
        Ok(())
    }

    /// What people do meanwhile: a volume with data, a snapshot of it that goes, one that stays,
    /// and a clone.
    fn work(&mut self, round: usize) -> Result<()> {
        let c = &self.cluster;
        let volume = format!("v{round}");
        let clone = format!("c{round}");
        c.ok(&["volume", "create", &volume, "--size", "16M"])?;
        let write = |name: &str| {
            c.ok(&["bench", name, "--rw", "randwrite", "--bs", "4k", "--runtime", "1"])
        };
        write(&volume)?;
        c.ok(&["snapshot", "create", &format!("{volume}@gone")])?;
        write(&volume)?;
        c.ok(&["snapshot", "create", &format!("{volume}@kept")])?;
        write(&volume)?;
        let rm = ["snapshot", "rm", &format!("{volume}@gone"), "--now"];
        c.ok(&rm[..if self.is_new { 4 } else { 3 }])?;
        c.ok(&["clone", &format!("{volume}@kept"), &clone])?;
        write(&clone)?;
        for name in [format!("{volume}@kept"), volume, clone] {
            self.remember(&name)?;
        }
        Ok(())
    }

    /// Compares everything that nobody writes any more.
    fn check(&self) -> Result<()> {
        for (name, sum) in &self.contents {
            ensure!(self.cluster.checksum(name)? == *sum, "{name} has changed");
        }
        let list = self.cluster.json(&["volume", "ls", "--json"])?;
        let volumes = self.contents.keys().filter(|name| !name.contains('@')).count();
        ensure!(list.as_array().is_some_and(|all| all.len() == volumes + 1), "{list}");
        Ok(())
    }

    /// Every daemon becomes new, and most go back and become new again, all in random order.
    async fn roll(&mut self, rng: &mut StdRng, (load, running): (&Load, &Running)) -> Result<()> {
        let names: Vec<String> = self.cluster.daemons().iter().map(|d| d.name.clone()).collect();
        let mut steps: Vec<&String> = names.iter().flat_map(|name| [name; 3]).collect();
        steps.shuffle(rng);
        let mut is_new: BTreeMap<&String, bool> = names.iter().map(|name| (name, false)).collect();
        for (round, name) in steps.into_iter().enumerate() {
            let new = !is_new[name];
            eprintln!("{name} gets the {} build", if new { "new" } else { "old" });
            self.restart(name, new)?;
            is_new.insert(name, new);
            load.goes_on(running, 50).await?;
            if rng.random_range(0..3) == 0 {
                self.work(round)?;
            }
        }
        ensure!(is_new.values().all(|new| *new));
        Ok(())
    }

    /// The upgrade is refused while anybody is old, and done once nobody is. Then new commands
    /// work.
    fn finalise(&mut self) -> Result<()> {
        self.restart("cs-1", false)?;
        self.install(true)?;
        wait::for_value("the old chunkserver to be named", || {
            let refused = self.cluster.refused(&["cluster", "upgrade", "--finalize"])?;
            Ok(refused.contains("older version").then_some(()))
        })?;
        let refused = self.cluster.refused(&["volume", "rm", "v-last"])?;
        ensure!(refused.contains("ogee cluster upgrade"), "{refused}");
        self.restart("cs-1", true)?;
        wait::for_value("the upgrade to be finalised", || {
            Ok(self.cluster.ok(&["cluster", "upgrade", "--finalize"]).is_ok().then_some(()))
        })?;
        let versions = self.cluster.json(&["cluster", "upgrade", "--json"])?;
        ensure!(versions["finalised"] == true, "{versions}");
        Ok(())
    }

    /// What is finalised stays so: the old build refuses, and changes nothing.
    fn cannot_go_back(&mut self) -> Result<()> {
        for daemon in ["mds-2", "cs-2"] {
            self.cluster.stop(daemon)?;
            self.install(false)?;
            // Two nodes of the MDS are enough, so the command may well succeed.
            drop(self.cluster.revive());
            let pid = self.cluster.daemon(daemon)?.pid;
            wait::for_value(&format!("the old {daemon} to refuse"), || {
                Ok((!is_alive(pid)).then_some(()))
            })?;
            self.install(true)?;
            self.cluster.revive()?;
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_upgraded_in_any_order_and_goes_back_until_that_is_finalised() -> Result<()> {
    let Some(old) = old_build() else { return Ok(()) };
    let seed = std::env::var("OGEE_SEED")
        .ok()
        .map_or(Ok(1), |text| text.parse())
        .context("OGEE_SEED is no number")?;
    eprintln!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let cluster = Cluster::start_of(&old, "upgrade", CHUNKSERVERS, NODES)?;
    let mut upgrade = Upgrade {
        cluster,
        builds: [old.clone(), binary()?],
        is_new: false,
        contents: BTreeMap::new(),
    };
    upgrade.cluster.ok(&["volume", "create", "guest", "--size", "32M"])?;
    let socket = upgrade.cluster.folder().join("guest.nbd");
    let mds = upgrade.cluster.mds().join(",");
    // The client keeps the old program until the end.
    let server =
        VhostBackend::start("upgrade-nbd", &old, &socket, Readiness::ReadyLine, |command| {
            command.env("OGEE_MDS", &mds).args(["nbd", "serve", "guest", "--socket"]).arg(&socket);
        })?;
    let device = NbdDevice::connect(&socket, "guest").await?;
    let load = Load::new(SIZE, 2, seed);
    let running = load.start(&device, 0);
    load.goes_on(&running, 100).await?;

    upgrade.work(100)?;
    upgrade.roll(&mut rng, (&load, &running)).await?;
    upgrade.check()?;
    upgrade.finalise()?;
    load.goes_on(&running, 100).await?;
    upgrade.cannot_go_back()?;
    upgrade.work(101)?;
    upgrade.check()?;
    let c = &upgrade.cluster;
    c.ok(&["volume", "rm", "c101"])?;
    c.ok(&["trash", "restore", "c101"])?;
    upgrade.check()?;
    running.finish().await?;
    load.verify(&device).await?;
    drop(device);
    server.stop()?;
    upgrade.cluster.shut_down()
}
