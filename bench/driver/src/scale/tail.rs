//! Random writes while one of the three disks is slow, and while copysets are
//! checkpointed.
//!
//! A fault plan delays every flush of one chunkserver by 100 ms, so this part needs a build with
//! test hooks. All three chunkservers poll the plan, so that all have the same overhead. The
//! daemons restart after the fill, which checkpoints everything. The next checkpoint is then due
//! after 256 MiB of log.

use super::experiment::Experiment;
use crate::builds;
use crate::generator::Settings;
use crate::load::{Load, RANDWRITE_D32, SEQWRITE};
use crate::row::Run;
use crate::system::Point;
use crate::test_cluster::TestCluster;
use anyhow::{Context, Result, ensure};
use ogee_disk::fault_file::FAULTS_VARIABLE;
use ogee_testkit::cluster::Cluster;
use std::path::PathBuf;
use std::time::Duration;

/// The writes alone, for comparison.
pub(super) const PLAIN: &str = "scale-tail-plain";
pub(super) const SLOW_DISK: &str = "scale-tail-slow-disk";
pub(super) const CHECKPOINTS: &str = "scale-tail-checkpoints";
/// Checkpoints of all chunkservers during the load and its ramp.
pub(super) const CHECKPOINT_COUNT: &str = "checkpoints";

/// High percentiles need many samples, so these runs are longer by this factor.
pub(super) const RUNTIME_FACTOR: u32 = 2;

const VOLUME: &str = "tail";
const VICTIM: &str = "cs-2";
const FLUSH_DELAY_MS: u32 = 100;
/// A daemon polls its plan every 20 ms.
const PLAN_RELOAD_WAIT: Duration = Duration::from_millis(200);
/// Bytes in the log after which copysets come due one by one:
/// `server/chunkserver/src/daemon/schedule.rs`.
const UNTIL_DUE: u64 = 256 << 20;
/// Fills the log quickly. Larger writes would bypass it.
const LOGGED_WRITES: Load = Load { block_bytes: 32 << 10, ..SEQWRITE };
const CHECKPOINTS_TOTAL: &str = "ogee_store_checkpoints_total";

fn plan(cluster: &TestCluster) -> Result<PathBuf> {
    Ok(cluster.running()?.folder().join("faults"))
}

fn write_plan(cluster: &TestCluster, text: &str) -> Result<()> {
    let path = plan(cluster)?;
    let new = path.with_extension("new");
    std::fs::write(&new, text)
        .and_then(|()| std::fs::rename(&new, &path))
        .with_context(|| format!("write {}", path.display()))?;
    std::thread::sleep(PLAN_RELOAD_WAIT);
    Ok(())
}

pub(super) fn experiment() -> Experiment {
    let all =
        [PLAIN, SLOW_DISK, CHECKPOINTS].map(|system| Point { system, load: RANDWRITE_D32 }).into();
    Experiment::new("slow disk and checkpoints", all, start, run)
}

fn start(cluster: &mut TestCluster, settings: &Settings) -> Result<()> {
    cluster.running = Some(Cluster::start_of(&builds::with_hooks()?, "bench-scale", 3, 1)?);
    cluster.fill(&[VOLUME.to_owned()], settings.size, settings.size)?;
    let plan = plan(cluster)?.display().to_string();
    cluster.restart(&[(FAULTS_VARIABLE, &plan)])?;
    cluster.settle(settings)
}

fn run(cluster: &mut TestCluster, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
    let volumes = [VOLUME.to_owned()];
    let settings = Settings { runtime: settings.runtime * RUNTIME_FACTOR, ..settings.clone() };
    match point.system {
        // A rule matches a substring of the path. Only the victim's paths contain this one.
        SLOW_DISK => {
            write_plan(cluster, &format!("sync {VICTIM}/data/ 0 always delay:{FLUSH_DELAY_MS}\n"))?
        }
        CHECKPOINTS => {
            let size = UNTIL_DUE.min(settings.size);
            let before = cluster.metric("ogee_wal_written_bytes_total")?;
            let prepare = Settings { size, ramp: 0, runtime: 1, ..settings.clone() };
            while (cluster.metric("ogee_wal_written_bytes_total")? - before) / 3 < UNTIL_DUE {
                cluster.bench(&prepare, &LOGGED_WRITES, seed, &volumes)?;
            }
        }
        _ => {}
    }
    let before = cluster.metric(CHECKPOINTS_TOTAL)?;
    let run = cluster.bench(&settings, &point.load, seed, &volumes);
    if point.system == SLOW_DISK {
        write_plan(cluster, "")?;
    }
    let mut run = run?;
    let checkpoints = cluster.metric(CHECKPOINTS_TOTAL)? - before;
    ensure!(
        point.system != CHECKPOINTS || checkpoints > 0,
        "no copyset was checkpointed during the load"
    );
    run.figures.insert(CHECKPOINT_COUNT.to_owned(), checkpoints as f64);
    Ok(run)
}
