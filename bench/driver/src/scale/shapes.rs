//! 4 KiB random writes and reads against queue depth, number of volumes, number of copysets and
//! number of chunkservers.
//!
//! The other parameters have their defaults: one volume, depth 32, 16 copysets, three chunkservers.
//! Several volumes share the working set and the depth, so that only their number differs.

use super::experiment::Experiment;
use crate::generator::Settings;
use crate::load::{Load, RANDREAD_D32, RANDWRITE_D32, READS_BY_DEPTH, WRITES_BY_DEPTH};
use crate::row::Run;
use crate::system::{Point, points};
use crate::test_cluster::TestCluster;
use anyhow::{Context, Result};

/// Against queue depth.
pub(super) const DEPTH: &str = "scale-depth";
/// Against volumes: the system, the number of volumes, and the index in [`WRITES_BY_DEPTH`] that
/// gives 64 IOs in flight in total.
pub(super) const VOLUMES: [(&str, usize, usize); 4] = [
    ("scale-volumes-1", 1, 4),
    ("scale-volumes-4", 4, 2),
    ("scale-volumes-16", 16, 1),
    ("scale-volumes-64", 64, 0),
];
/// Against copysets, on three chunkservers.
pub(super) const COPYSETS: [(&str, u32); 4] = [
    ("scale-copysets-3", 3),
    ("scale-copysets-24", 24),
    ("scale-copysets-100", 100),
    ("scale-copysets-300", 300),
];
/// Against chunkservers, with as many copysets as the MDS makes for them.
pub(super) const CHUNKSERVERS: [(&str, u32); 3] =
    [("scale-chunkservers-3", 3), ("scale-chunkservers-6", 6), ("scale-chunkservers-9", 9)];

/// The size of a volume, which also limits the working set: 64 chunks.
const VOLUME_BYTES: u64 = 1 << 30;

fn shape(what: &'static str, servers: u32, copysets: Option<u32>, all: Vec<Point>) -> Experiment {
    let start = move |cluster: &mut TestCluster, settings: &Settings| -> Result<()> {
        match copysets {
            Some(count) => cluster.start(servers, &["--copysets", &count.to_string()])?,
            None => cluster.start(servers, &[])?,
        }
        cluster.settle(settings)
    };
    Experiment::new(what, all, start, run)
}

pub(super) fn all() -> Vec<Experiment> {
    let both = |system| points(system, &[RANDWRITE_D32, RANDREAD_D32]);
    let mut plain = points(DEPTH, &WRITES_BY_DEPTH);
    plain.extend(points(DEPTH, &READS_BY_DEPTH));
    plain.extend(VOLUMES.into_iter().flat_map(|(system, _, at)| points(system, &volume_loads(at))));
    let mut all = vec![shape("queue depth and volumes", 3, None, plain)];
    all.extend(COPYSETS.map(|(system, copysets)| shape(system, 3, Some(copysets), both(system))));
    all.extend(CHUNKSERVERS.map(|(system, count)| shape(system, count, None, both(system))));
    all
}

/// Names of the volumes that are used when there are `count` of them.
fn names(count: usize) -> Vec<String> {
    (1..=count).map(|n| format!("v{count}-{n}")).collect()
}

fn run(cluster: &mut TestCluster, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
    let volumes = VOLUMES.into_iter().find(|(system, ..)| *system == point.system);
    let count = volumes.map_or(1, |(_, count, _)| count);
    let share = settings.size.min(VOLUME_BYTES) / u64::try_from(count).context("volumes")?;
    if !cluster.filled.contains(&count) {
        cluster.fill(&names(count), VOLUME_BYTES, share)?;
        cluster.filled.push(count);
        cluster.settle(settings)?;
    }
    cluster.bench(&Settings { size: share, ..settings.clone() }, &point.load, seed, &names(count))
}

/// The load with 64 in flight on all volumes together, in [`VOLUMES`].
pub(super) fn volume_loads(at: usize) -> [Load; 2] {
    [WRITES_BY_DEPTH[at], READS_BY_DEPTH[at]]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_volumes_has_as_much_in_flight() {
        for (system, count, at) in VOLUMES {
            for load in volume_loads(at) {
                assert_eq!(usize::from(load.depth) * count, 64, "{system}");
            }
            assert_eq!(names(count).len(), count);
        }
    }
}
