//! Random writes while one of the three disks is slow, and while copysets are
//! checkpointed.
//!
//! The disk is made slow by the fault plan of its chunkserver (`server/disk/src/fault_file.rs`):
//! each flush, of the log, of data files and of metadata, takes 100 ms longer. All three follow a
//! plan, so that this costs them the same; the plan names one. The daemons are started anew after
//! the filling, which leaves nothing to checkpoint; then none comes due before 256 MiB are in the
//! log.

use super::experiment::Experiment;
use crate::bed::Bed;
use crate::generator::Settings;
use crate::load::{RANDWRITE_D32, SEQWRITE};
use crate::row::Run;
use crate::system::Point;
use anyhow::{Context, Result, ensure};
use ogee_disk::fault_file::FAULTS_VARIABLE;
use std::path::PathBuf;
use std::time::Duration;

/// Nothing beside the writes.
pub(super) const PLAIN: &str = "scale-tail-plain";
pub(super) const SLOW_DISK: &str = "scale-tail-slow-disk";
pub(super) const CHECKPOINTS: &str = "scale-tail-checkpoints";
/// Checkpoints of all chunkservers during the load and its ramp.
pub(super) const CHECKPOINT_COUNT: &str = "checkpoints";

/// Percentiles far out need many writes: runs are so many times as long as others.
pub(super) const LONGER: u32 = 2;

const VOLUME: &str = "tail";
const VICTIM: &str = "cs-2";
const LATE_MS: u32 = 100;
/// A daemon looks at its plan every 20 ms.
const PLAN_SEEN: Duration = Duration::from_millis(200);
/// Bytes in the log after which copysets come due one by one:
/// `server/chunkserver/src/daemon/schedule.rs`.
const UNTIL_DUE: u64 = 256 << 20;
const CHECKPOINTS_TOTAL: &str = "ogee_store_checkpoints_total";

fn plan(bed: &Bed) -> Result<PathBuf> {
    Ok(bed.cluster()?.folder().join("faults"))
}

fn write_plan(bed: &Bed, text: &str) -> Result<()> {
    let path = plan(bed)?;
    let new = path.with_extension("new");
    std::fs::write(&new, text)
        .and_then(|()| std::fs::rename(&new, &path))
        .with_context(|| format!("write {}", path.display()))?;
    std::thread::sleep(PLAN_SEEN);
    Ok(())
}

pub(super) fn experiment() -> Experiment {
    let all =
        [PLAIN, SLOW_DISK, CHECKPOINTS].map(|system| Point { system, load: RANDWRITE_D32 }).into();
    Experiment::new("slow disk and checkpoints", all, start, run)
}

fn start(bed: &mut Bed, settings: &Settings) -> Result<()> {
    bed.start(3, &[])?;
    bed.fill(&[VOLUME.to_owned()], settings.size, settings.size)?;
    let plan = plan(bed)?.display().to_string();
    bed.restart(&[(FAULTS_VARIABLE, &plan)])?;
    bed.settle(settings)
}

fn run(bed: &mut Bed, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
    let volumes = [VOLUME.to_owned()];
    let settings = Settings { runtime: settings.runtime * LONGER, ..settings.clone() };
    match point.system {
        // A part of the path is enough, and no other chunkserver has it.
        SLOW_DISK => write_plan(bed, &format!("sync {VICTIM}/data/ 0 always delay:{LATE_MS}\n"))?,
        CHECKPOINTS => {
            let size = UNTIL_DUE.min(settings.size);
            let before = bed.metric("ogee_wal_written_bytes_total")?;
            let prepare = Settings { size, ramp: 0, runtime: 1, ..settings.clone() };
            while (bed.metric("ogee_wal_written_bytes_total")? - before) / 3 < UNTIL_DUE {
                bed.bench(&prepare, &SEQWRITE, seed, &volumes)?;
            }
        }
        _ => {}
    }
    let before = bed.metric(CHECKPOINTS_TOTAL)?;
    let run = bed.bench(&settings, &point.load, seed, &volumes);
    if point.system == SLOW_DISK {
        write_plan(bed, "")?;
    }
    let mut run = run?;
    let checkpoints = bed.metric(CHECKPOINTS_TOTAL)? - before;
    ensure!(
        point.system != CHECKPOINTS || checkpoints > 0,
        "no copyset was checkpointed during the load"
    );
    run.figures.insert(CHECKPOINT_COUNT.to_owned(), checkpoints as f64);
    Ok(run)
}
