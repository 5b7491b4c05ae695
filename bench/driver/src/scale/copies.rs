//! The first random writes on a clone beside writes on a plain volume, and writes while
//! a snapshot is taken.
//!
//! A run on a clone begins with the clone's first write: it has no ramp, and neither has the run
//! that it is compared with. The clone depends on a volume that was written in full, so that each
//! page written is one that its parent has.

use super::experiment::Experiment;
use crate::bed::Bed;
use crate::generator::Settings;
use crate::load::{RANDWRITE_D1, RANDWRITE_D32};
use crate::row::Run;
use crate::system::Point;
use anyhow::{Context, Result};
use std::time::Duration;

pub(super) const PLAIN: &str = "scale-copies-plain";
/// A clone that nobody has written to.
pub(super) const CLONE: &str = "scale-copies-clone";
/// A volume of which a snapshot is taken half-way through the load.
pub(super) const SNAPSHOT: &str = "scale-copies-snapshot";
/// The longest write, seconds.
pub(super) const LONGEST_S: &str = "longest_s";

const VOLUME: &str = "origin";

/// A new name for a snapshot of the volume.
fn new_snapshot(bed: &mut Bed) -> String {
    bed.named += 1;
    format!("{VOLUME}@s{}", bed.named)
}

/// Loads the volume and takes a snapshot in the middle.
fn interrupted(bed: &mut Bed, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
    let name = new_snapshot(bed);
    let half = Duration::from_secs(settings.ramp.into())
        + Duration::from_secs(settings.runtime.into()) / 2;
    let bed = &*bed;
    std::thread::scope(|scope| {
        let taken = scope.spawn(|| {
            std::thread::sleep(half);
            bed.cluster()?.ok(&["snapshot", "create", &name])
        });
        let run = bed.bench(settings, &point.load, seed, &[VOLUME.to_owned()]);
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

fn start(bed: &mut Bed, settings: &Settings) -> Result<()> {
    bed.start(3, &[])?;
    bed.fill(&[VOLUME.to_owned()], settings.size, settings.size)?;
    bed.settle(settings)
}

fn run(bed: &mut Bed, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
    let at_once = Settings { ramp: 0, ..settings.clone() };
    let origin = [VOLUME.to_owned()];
    let mut run = match (point.system, point.load) {
        (CLONE, load) => {
            let snapshot = new_snapshot(bed);
            let clone = format!("clone-{}", bed.named);
            bed.cluster()?.ok(&["snapshot", "create", &snapshot])?;
            bed.cluster()?.ok(&["clone", &snapshot, &clone])?;
            bed.bench(&at_once, &load, seed, &[clone])?
        }
        (SNAPSHOT, _) => interrupted(bed, settings, point, seed)?,
        (_, RANDWRITE_D1) => bed.bench(&at_once, &point.load, seed, &origin)?,
        (_, load) => bed.bench(settings, &load, seed, &origin)?,
    };
    run.figures.insert(LONGEST_S.to_owned(), run.max_us / 1e6);
    Ok(run)
}
