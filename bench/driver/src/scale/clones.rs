//! The cost of the first random writes to a clone, and of a snapshot during writes.
//!
//! A run on a clone has no ramp, so that it includes the first write. The run that it is compared
//! with has none either. The parent is fully written, so every write covers a page that the parent
//! has.

use super::experiment::Experiment;
use crate::generator::Settings;
use crate::load::{RANDWRITE_D1, RANDWRITE_D32};
use crate::row::Run;
use crate::system::Point;
use crate::test_cluster::TestCluster;
use anyhow::{Context, Result};
use std::time::Duration;

pub(super) const PLAIN: &str = "scale-clones-plain";
/// A clone that nobody has written to.
pub(super) const CLONE: &str = "scale-clones-clone";
/// A volume of which a snapshot is taken half-way through the load.
pub(super) const SNAPSHOT: &str = "scale-clones-snapshot";
/// The longest write, seconds.
pub(super) const LONGEST_S: &str = "longest_s";

const VOLUME: &str = "origin";

/// A new name for a snapshot of the volume.
fn new_snapshot(cluster: &mut TestCluster) -> String {
    cluster.named += 1;
    format!("{VOLUME}@s{}", cluster.named)
}

/// Loads the volume and takes a snapshot in the middle.
fn interrupted(
    cluster: &mut TestCluster,
    settings: &Settings,
    point: &Point,
    seed: u64,
) -> Result<Run> {
    let name = new_snapshot(cluster);
    let half = Duration::from_secs(settings.ramp.into())
        + Duration::from_secs(settings.runtime.into()) / 2;
    let cluster = &*cluster;
    std::thread::scope(|scope| {
        let taken = scope.spawn(|| {
            std::thread::sleep(half);
            cluster.running()?.ok(&["snapshot", "create", &name])
        });
        let run = cluster.bench(settings, &point.load, seed, &[VOLUME.to_owned()]);
        let panicked = |_| anyhow::anyhow!("the thread that takes the snapshot panicked");
        taken.join().map_err(panicked)?.context("take the snapshot")?;
        run
    })
}

pub(super) fn experiment() -> Experiment {
    let of = |system, load| Point { system, load };
    let all = vec![
        of(PLAIN, RANDWRITE_D1),
        of(CLONE, RANDWRITE_D1),
        of(PLAIN, RANDWRITE_D32),
        of(SNAPSHOT, RANDWRITE_D32),
    ];
    Experiment::new("clones and snapshots", all, start, run)
}

fn start(cluster: &mut TestCluster, settings: &Settings) -> Result<()> {
    cluster.start(3, &[])?;
    cluster.fill(&[VOLUME.to_owned()], settings.size, settings.size)?;
    cluster.settle(settings)
}

fn run(cluster: &mut TestCluster, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
    let at_once = Settings { ramp: 0, ..settings.clone() };
    let origin = [VOLUME.to_owned()];
    let mut run = match (point.system, point.load) {
        (CLONE, load) => {
            let snapshot = new_snapshot(cluster);
            let clone = format!("clone-{}", cluster.named);
            cluster.running()?.ok(&["snapshot", "create", &snapshot])?;
            cluster.running()?.ok(&["clone", &snapshot, &clone])?;
            cluster.bench(&at_once, &load, seed, &[clone])?
        }
        (SNAPSHOT, _) => interrupted(cluster, settings, point, seed)?,
        (_, RANDWRITE_D1) => cluster.bench(&at_once, &point.load, seed, &origin)?,
        (_, load) => cluster.bench(settings, &load, seed, &origin)?,
    };
    run.figures.insert(LONGEST_S.to_owned(), run.max_us / 1e6);
    Ok(run)
}
