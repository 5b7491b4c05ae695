//! Random writes while the replicas of one of four chunkservers are rebuilt on the
//! others.
//!
//! A healthy chunkserver is marked out, so that the rebuild is the only difference. Rebuilds are
//! throttled to 128 MiB/s per target, and there is enough data to outlast the load. The run fails
//! if the rebuild ends first.

use super::experiment::Experiment;
use super::tail::RUNTIME_FACTOR;
use crate::generator::Settings;
use crate::load::RANDWRITE_D32;
use crate::row::Run;
use crate::system::Point;
use crate::test_cluster::TestCluster;
use anyhow::{Context, Result, ensure};
use ogee_testkit::corrupt::{id_of, wait_rebuilt};
use ogee_testkit::wait;

/// The writes alone, for comparison.
pub(super) const PLAIN: &str = "scale-rebuild-plain";
pub(super) const REBUILD: &str = "scale-rebuild-running";
/// Replicas that were still to be rebuilt when the load was over.
pub(super) const MOVES_LEFT: &str = "moves_left";

const VOLUME: &str = "rebuild";
/// Bytes of a second volume, which makes the rebuild last long enough.
const BULK: u64 = 3 << 30;
const VICTIM: u64 = 4;

/// Returns the number of running and queued moves, and whether any is running.
fn moves(cluster: &TestCluster) -> Result<(u64, bool)> {
    let status = cluster.running()?.json(&["status", "--json"])?;
    let moving = status["moves"].as_u64().context("moves")?;
    Ok((moving + status["moves_waiting"].as_u64().context("waiting")?, moving > 0))
}

pub(super) fn experiment() -> Experiment {
    let all = [PLAIN, REBUILD].map(|system| Point { system, load: RANDWRITE_D32 }).into();
    Experiment::new("rebuild", all, start, run)
}

fn start(cluster: &mut TestCluster, settings: &Settings) -> Result<()> {
    cluster.start(4, &[])?;
    cluster.fill(&[VOLUME.to_owned()], settings.size, settings.size)?;
    cluster.fill(&["bulk".to_owned()], BULK, BULK)?;
    // The restart checkpoints and trims the logs, so the rebuild must send Raft snapshots.
    cluster.restart(&[])?;
    cluster.settle(settings)
}

fn run(cluster: &mut TestCluster, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
    let settings = Settings { runtime: settings.runtime * RUNTIME_FACTOR, ..settings.clone() };
    let volumes = [VOLUME.to_owned()];
    if point.system != REBUILD {
        return cluster.bench(&settings, &point.load, seed, &volumes);
    }
    let running = cluster.running()?;
    let victim = id_of(running, VICTIM)?.to_string();
    running.ok(&["cluster", "out", &victim])?;
    wait::for_value("the rebuild to begin", || Ok(moves(cluster)?.1.then_some(())))?;
    let mut run = cluster.bench(&settings, &point.load, seed, &volumes)?;
    let (left, _) = moves(cluster)?;
    ensure!(left > 0, "the rebuild was over before the load");
    run.figures.insert(MOVES_LEFT.to_owned(), left as f64);
    // Restore the cluster in case this run is repeated.
    running.ok(&["cluster", "in", &victim])?;
    wait_rebuilt(running)?;
    Ok(run)
}
