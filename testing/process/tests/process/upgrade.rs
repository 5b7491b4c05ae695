//! A rolling upgrade, daemon by daemon and in random order, under a verified load. Each daemon also
//! goes back once. `OGEE_SEED` chooses the order.
//!
//! The program under test plays the old build too, which needs the feature `test-hooks`. As such it
//! reports level 1, and its MDS stops at any command or row of level 2.

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::load::{Load, Running};
use ogee_testkit::process::is_alive;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::collections::BTreeMap;

const SIZE: u64 = 32 << 20;
const CHUNKSERVERS: u32 = 4;
const NODES: u32 = 3;
const OLD_BUILD: &[(&str, &str)] = &[("OGEE_TEST_LEVEL", "1")];
/// Needs level 2.
const NEW_COMMAND: &[&str] = &["cluster", "rebalance", "--bandwidth", "1GiB"];
const FINALIZE: &[&str] = &["cluster", "upgrade", "--finalize"];

/// The cluster, and what its volumes must hold.
struct Upgrade {
    cluster: Cluster,
    /// Checksums of volumes and snapshots that nobody writes any more.
    contents: BTreeMap<String, String>,
}

impl Upgrade {
    /// Restarts a daemon with one of the builds.
    fn restart(&mut self, daemon: &str, new: bool) -> Result<()> {
        self.cluster.stop(daemon)?;
        self.cluster.revive_with(if new { &[] } else { OLD_BUILD }).with_context(|| {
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
            c.ok(&["volume", "bench", name, "--rw", "randwrite", "--bs", "4k", "--runtime", "1"])
        };
        write(&volume)?;
        c.ok(&["snapshot", "create", &format!("{volume}@gone")])?;
        write(&volume)?;
        c.ok(&["snapshot", "create", &format!("{volume}@kept")])?;
        write(&volume)?;
        c.ok(&["snapshot", "rm", &format!("{volume}@gone"), "--now"])?;
        c.ok(&["volume", "clone", &format!("{volume}@kept"), &clone])?;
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
            self.refuses_new_command()?;
            load.goes_on(running, 50).await?;
            if round % 7 == 3 {
                self.work(round)?;
            }
        }
        ensure!(is_new.values().all(|new| *new));
        Ok(())
    }

    /// Whichever build leads, and also when all daemons are new.
    fn refuses_new_command(&self) -> Result<()> {
        let refused = self.cluster.refused(NEW_COMMAND)?;
        ensure!(refused.contains("ogee cluster upgrade"), "{refused}");
        Ok(())
    }

    /// The upgrade is refused while anybody is old, and done once nobody is. Then new commands
    /// work.
    fn finalise(&mut self) -> Result<()> {
        self.restart("cs-1", false)?;
        wait::for_value("the old chunkserver to be named", || {
            let refused = self.cluster.refused(FINALIZE)?;
            Ok((refused.contains("chunkserver") && refused.contains("older version")).then_some(()))
        })?;
        self.restart("cs-1", true)?;
        self.refuses_new_command()?;
        wait::for_value("the upgrade to be finalised", || {
            Ok(self.cluster.ok(FINALIZE).is_ok().then_some(()))
        })?;
        let versions = self.cluster.json(&["cluster", "upgrade", "--json"])?;
        ensure!(versions["finalised"] == true, "{versions}");
        self.cluster.ok(NEW_COMMAND).map(drop)
    }

    /// What is finalised stays so: the old build refuses to run, and says why.
    fn cannot_go_back(&mut self) -> Result<()> {
        for (daemon, why) in [("mds-2", "start a newer ogee"), ("cs-2", "of an older version")] {
            self.cluster.stop(daemon)?;
            // Two nodes of the MDS are enough, so the command may well succeed.
            drop(self.cluster.revive_with(OLD_BUILD));
            let pid = self.cluster.daemon(daemon)?.pid;
            wait::for_value(&format!("the old {daemon} to refuse"), || {
                Ok((!is_alive(pid)).then_some(()))
            })?;
            let log = std::fs::read_to_string(&self.cluster.daemon(daemon)?.log)?;
            ensure!(log.contains(why), "{log}");
            self.cluster.revive()?;
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_cluster_is_upgraded_in_any_order_and_goes_back_until_that_is_finalised() -> Result<()> {
    let seed = std::env::var("OGEE_SEED")
        .ok()
        .map_or(Ok(1), |text| text.parse())
        .context("invalid OGEE_SEED")?;
    eprintln!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let cluster = Cluster::start_with_env("upgrade", CHUNKSERVERS, NODES, OLD_BUILD)?;
    let versions = cluster.json(&["cluster", "upgrade", "--json"])?;
    ensure!(versions["level"] == 1, "this ogee lacks the feature test-hooks: {versions}");
    let mut upgrade = Upgrade { cluster, contents: BTreeMap::new() };
    upgrade.cluster.ok(&["volume", "create", "guest", "--size", "32M"])?;
    let device = upgrade.cluster.attach("guest").await?;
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
    running.finish().await?;
    load.verify(&device).await?;
    device.detach().await?;
    upgrade.cluster.shut_down()
}
