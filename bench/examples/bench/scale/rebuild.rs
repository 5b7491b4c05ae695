//! [`Rebuild`]: random writes while the replicas of one of four chunkservers are rebuilt on the
//! others.
//!
//! The chunkserver is well and given up (`ogee cluster out`), so that nothing else differs. What is
//! copied is more than the pace of rebuilds (128 MiB a second and target) lets through during the
//! load; if it was over before, the run says so by failing.

use super::tail::LONGER;
use crate::bed::Bed;
use crate::generator::Settings;
use crate::load::RANDWRITE_D32;
use crate::row::Run;
use crate::system::{Group, Point};
use anyhow::{Context, Result, ensure};
use ogee_vm_tests::deadline::wait_for;
use ogee_vm_tests::flips::{id_of, wait_whole};
use std::time::Duration;

/// Nothing beside the writes.
pub(super) const PLAIN: &str = "scale-rebuild-plain";
/// A rebuild.
pub(super) const REBUILD: &str = "scale-rebuild-running";
/// Replicas that were still to be rebuilt when the load was over.
pub(super) const MOVES_LEFT: &str = "moves_left";

const VOLUME: &str = "rebuild";
/// What is copied beside it: bytes.
const BULK: u64 = 3 << 30;
const VICTIM: u64 = 4;
/// For the first replica to be on its way.
const BEGIN_LIMIT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Rebuild {
    bed: Bed,
}

impl Rebuild {
    /// Replicas that are being rebuilt or wait for it, and whether any is on its way.
    fn moves(&self) -> Result<(u64, bool)> {
        let status = self.bed.cluster()?.json(&["status", "--json"])?;
        let moving = status["moves"].as_u64().context("moves")?;
        Ok((moving + status["moves_waiting"].as_u64().context("waiting")?, moving > 0))
    }
}

impl Group for Rebuild {
    fn what(&self) -> &'static str {
        "rebuild"
    }

    fn points(&self) -> Vec<Point> {
        [PLAIN, REBUILD].map(|system| Point { system, load: RANDWRITE_D32 }).into()
    }

    fn start(&mut self, settings: &Settings) -> Result<()> {
        self.bed.start(4, &[])?;
        self.bed.fill(&[VOLUME.to_owned()], settings.size, settings.size)?;
        self.bed.fill(&["bulk".to_owned()], BULK, BULK)?;
        // Everything is checkpointed, so the logs have lost their beginnings: replicas are copied,
        // not replayed.
        self.bed.restart(&[])?;
        self.bed.settle(settings)
    }

    fn run(&mut self, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
        let settings = Settings { runtime: settings.runtime * LONGER, ..settings.clone() };
        let volumes = [VOLUME.to_owned()];
        if point.system != REBUILD {
            return self.bed.bench(&settings, &point.load, seed, &volumes);
        }
        let cluster = self.bed.cluster()?;
        let victim = id_of(cluster, VICTIM)?.to_string();
        cluster.ok(&["cluster", "out", &victim])?;
        wait_for("the rebuild to begin", BEGIN_LIMIT, || Ok(self.moves()?.1.then_some(())))?;
        let mut run = self.bed.bench(&settings, &point.load, seed, &volumes)?;
        let (left, _) = self.moves()?;
        ensure!(left > 0, "the rebuild was over before the load");
        run.figures.insert(MOVES_LEFT.to_owned(), left as f64);
        // For another try.
        cluster.ok(&["cluster", "in", &victim])?;
        wait_whole(cluster)?;
        Ok(run)
    }

    fn stop(&mut self) -> Result<()> {
        self.bed.end()
    }
}
