//! Random writes while the replicas of one of four chunkservers are rebuilt on the
//! others.
//!
//! The chunkserver is well and given up (`ogee cluster out`), so that nothing else differs. What is
//! copied is more than the pace of rebuilds (128 MiB a second and target) lets through during the
//! load; if it was over before, the run says so by failing.

use super::experiment::Experiment;
use super::tail::LONGER;
use crate::bed::Bed;
use crate::generator::Settings;
use crate::load::RANDWRITE_D32;
use crate::row::Run;
use crate::system::Point;
use anyhow::{Context, Result, ensure};
use ogee_testkit::corrupt::{id_of, wait_rebuilt};
use ogee_testkit::wait;

/// Nothing beside the writes.
pub(super) const PLAIN: &str = "scale-rebuild-plain";
pub(super) const REBUILD: &str = "scale-rebuild-running";
/// Replicas that were still to be rebuilt when the load was over.
pub(super) const MOVES_LEFT: &str = "moves_left";

const VOLUME: &str = "rebuild";
/// What is copied beside it: bytes.
const BULK: u64 = 3 << 30;
const VICTIM: u64 = 4;

/// Replicas that are being rebuilt or wait for it, and whether any is on its way.
fn moves(bed: &Bed) -> Result<(u64, bool)> {
    let status = bed.cluster()?.json(&["status", "--json"])?;
    let moving = status["moves"].as_u64().context("moves")?;
    Ok((moving + status["moves_waiting"].as_u64().context("waiting")?, moving > 0))
}

pub(super) fn experiment() -> Experiment {
    let all = [PLAIN, REBUILD].map(|system| Point { system, load: RANDWRITE_D32 }).into();
    Experiment::new("rebuild", all, start, run)
}

fn start(bed: &mut Bed, settings: &Settings) -> Result<()> {
    bed.start(4, &[])?;
    bed.fill(&[VOLUME.to_owned()], settings.size, settings.size)?;
    bed.fill(&["bulk".to_owned()], BULK, BULK)?;
    // Everything is checkpointed, so the logs have lost their beginnings: replicas are copied,
    // not replayed.
    bed.restart(&[])?;
    bed.settle(settings)
}

fn run(bed: &mut Bed, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
    let settings = Settings { runtime: settings.runtime * LONGER, ..settings.clone() };
    let volumes = [VOLUME.to_owned()];
    if point.system != REBUILD {
        return bed.bench(&settings, &point.load, seed, &volumes);
    }
    let cluster = bed.cluster()?;
    let victim = id_of(cluster, VICTIM)?.to_string();
    cluster.ok(&["cluster", "out", &victim])?;
    wait::for_value("the rebuild to begin", || Ok(moves(bed)?.1.then_some(())))?;
    let mut run = bed.bench(&settings, &point.load, seed, &volumes)?;
    let (left, _) = moves(bed)?;
    ensure!(left > 0, "the rebuild was over before the load");
    run.figures.insert(MOVES_LEFT.to_owned(), left as f64);
    // For another try.
    cluster.ok(&["cluster", "in", &victim])?;
    wait_rebuilt(cluster)?;
    Ok(run)
}
