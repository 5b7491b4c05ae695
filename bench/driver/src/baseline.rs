//! Compares this build with a baseline build, in pairs of runs.
//!
//! A machine's speed drifts by more than two builds differ. So both clusters are up together, and
//! each load runs on one directly after the other. Invariants: each build goes first equally often;
//! both clusters get the same loads and nothing else; a run starts only when both are quiet.

use crate::generator::Settings;
use crate::load::{DISK_LOADS, Load, SUSTAINED};
use crate::quiet::wait_quiet;
use crate::row::Run;
use crate::system::{Group, Point};
use crate::test_cluster::{REPLICAS, TestCluster};
use anyhow::Result;
use ogee_testkit::cluster::Cluster;
use std::path::PathBuf;

/// The earlier build, through its own SDK.
pub(crate) const BASELINE: &str = "baseline";
/// This build. The name contains "baseline", so that `--only baseline` selects both.
pub(crate) const CURRENT: &str = "vs-baseline";
/// Pairs of each load in one repetition: one in each order.
pub(crate) const PAIRS_PER_TURN: usize = 2;
const VOLUME: &str = "bench";
/// The ramp and the minimum runtime of [`SUSTAINED`]. Checkpoints start after 256 MiB of log. At
/// 6,000 IOPS or more, the ramp writes that much.
const SUSTAINED_SECONDS: u32 = 12;

/// The loads of a repetition. The long one runs last, so that its write-back cannot slow the
/// others.
pub(crate) const STAGES: [&[Load]; 2] = [&DISK_LOADS, &[SUSTAINED]];

/// A cluster of each build.
#[derive(Debug)]
pub(crate) struct TwoBuilds {
    baseline_program: PathBuf,
    current: TestCluster,
    baseline: TestCluster,
}

impl TwoBuilds {
    /// `baseline_program` is the `ogee` command of the earlier build.
    pub(crate) fn new(baseline_program: PathBuf) -> Self {
        Self { baseline_program, current: TestCluster::default(), baseline: TestCluster::default() }
    }
}

/// Each load on both systems, in this order.
fn round(loads: &[Load], systems: [&'static str; 2]) -> Vec<Point> {
    let pair = |load: Load| systems.map(|system| Point { system, load });
    loads.iter().copied().flat_map(pair).collect()
}

impl Group for TwoBuilds {
    fn what(&self) -> &'static str {
        "Ogee beside its earlier build"
    }

    fn points(&self) -> Vec<Point> {
        STAGES.map(|loads| round(loads, [CURRENT, BASELINE])).concat()
    }

    fn turn(&self, repetition: u32) -> Vec<Point> {
        let mut rounds: [_; PAIRS_PER_TURN] = [[CURRENT, BASELINE], [BASELINE, CURRENT]];
        // The first load after a restart meets cold daemons.
        rounds.rotate_left(usize::from(repetition.is_multiple_of(2)));
        STAGES.map(|loads| rounds.map(|systems| round(loads, systems)).concat()).concat()
    }

    fn repeats_disturbed_runs(&self) -> bool {
        false
    }

    fn caches_reads(&self) -> bool {
        true
    }

    fn start(&mut self, settings: &Settings) -> Result<()> {
        for (cluster, program, name) in [
            (&mut self.current, &settings.ogee, "bench-current"),
            (&mut self.baseline, &self.baseline_program, "bench-baseline"),
        ] {
            if let Some(cluster) = &mut cluster.running {
                cluster.revive()?;
            } else {
                cluster.running = Some(Cluster::start_of(program, name, 3, 1)?);
                cluster.fill(&[VOLUME.to_owned()], settings.size, settings.size)?;
                cluster.grow_logs(VOLUME)?;
            }
            cluster.settle(settings)?;
        }
        Ok(())
    }

    fn run(&mut self, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
        wait_quiet(&[self.current.processes()?, self.baseline.processes()?].concat());
        let cluster = if point.system == BASELINE { &self.baseline } else { &self.current };
        let mut settings =
            Settings { ogee: cluster.running()?.program().to_owned(), ..settings.clone() };
        if point.load == SUSTAINED {
            settings.ramp = SUSTAINED_SECONDS;
            settings.runtime = settings.runtime.max(SUSTAINED_SECONDS);
        }
        let written = || {
            // The baseline does not defragment.
            let moved_pages = match point.system {
                BASELINE => 0,
                _ => cluster.metric("ogee_store_defragmented_pages_total")?,
            };
            anyhow::Ok(cluster.metric("ogee_data_written_bytes_total")? - moved_pages * 4096)
        };
        let before = written()?;
        let mut run = cluster.bench(&settings, &point.load, seed, &[VOLUME.to_owned()])?;
        let counted =
            written()?.saturating_sub(before) as f64 / f64::from(point.load.block_bytes * REPLICAS);
        if point.load.pattern.writes() && counted > 0.0 {
            // Write-back starts late, so the ramp is faster than the rest. Count its writes.
            let factor = settings.assumed_ios(&run) / counted;
            run.cpu_us_per_io.values_mut().for_each(|us| *us *= factor);
            run.write_amplification = run.write_amplification.map(|bytes| bytes * factor);
            run.disk = None;
        }
        Ok(run)
    }

    fn stop(&mut self) -> Result<()> {
        let down =
            |cluster: &TestCluster| if cluster.running.is_some() { cluster.down() } else { Ok(()) };
        down(&self.current).and(down(&self.baseline))
    }
}

impl Drop for TwoBuilds {
    fn drop(&mut self) {
        for error in [self.current.end(), self.baseline.end()].into_iter().filter_map(Result::err) {
            eprintln!("{error:#}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_build_goes_first_in_each_position() {
        let builds = TwoBuilds::new(PathBuf::new());
        let odd = builds.turn(1);
        let even = builds.turn(2);
        assert_eq!(odd.len(), PAIRS_PER_TURN * builds.points().len());
        assert!(odd.iter().zip(&even).all(|(a, b)| a.load == b.load && a.system != b.system));
        for pair in odd.chunks(2) {
            assert!(pair[0].load == pair[1].load && pair[0].system != pair[1].system);
        }
    }
}
