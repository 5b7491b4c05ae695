//! What a chunkserver keeps in memory for the data that it has, from the difference
//! between two fill levels.
//!
//! A TiB does not fit on the disks that this runs on, but what a chunkserver remembers of one does:
//! it depends on chunks (16 MiB) and on rows of page metadata (1 MiB), not on how many pages of
//! them were written. So one page is written in each MiB. Caches whose size is configured are made
//! as small as they may be and are full at both levels; the daemons are started anew at each, and
//! everything is read once, so that buffers of the filling do not count.

use super::experiment::Experiment;
use crate::bed::{Bed, attach, runtime};
use crate::generator::Settings;
use crate::load::IDLE;
use crate::row::Run;
use crate::system::{Point, points};
use crate::usage::rss_bytes;
use anyhow::{Context, Result};
use bytes::Bytes;
use ogee_client::BlockDevice;
use tokio::task::JoinSet;

pub(super) const MEMORY: &str = "scale-memory";
/// Memory of a chunkserver for each TiB that it has, MiB.
pub(super) const MIB_PER_TIB: &str = "mib_per_tib";
/// Memory of a chunkserver at the first level, MiB.
pub(super) const BASE_MIB: &str = "base_mib";
/// The levels, GiB.
pub(super) const LEVELS_GIB: [u64; 2] = [12, 76];

const VOLUME: &str = "memory";
const MIB: u64 = 1 << 20;
const PAGE: u32 = 4096;
/// Writes or reads in flight.
const DEPTH: u64 = 64;
/// What `ogee dev up` writes, and the least that a chunkserver takes: 8 GiB of data fill it.
const CACHE: [&str; 2] = ["metadata_cache_mib = 64", "metadata_cache_mib = 8"];

/// What is done with one page of each MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Touch {
    Write,
    Read,
}

fn make_caches_small(bed: &Bed) -> Result<()> {
    for daemon in bed.cluster()?.daemons().iter().filter(|d| d.name.starts_with("cs")) {
        let config = daemon.log.with_file_name("chunkserver.toml");
        let text = std::fs::read_to_string(&config)
            .with_context(|| format!("read {}", config.display()))?;
        anyhow::ensure!(text.contains(CACHE[0]), "{} has no {:?}", config.display(), CACHE[0]);
        std::fs::write(&config, text.replace(CACHE[0], CACHE[1]))
            .with_context(|| format!("write {}", config.display()))?;
    }
    Ok(())
}

/// Touches one page of each MiB from the first to before the last.
fn touch_pages(bed: &Bed, (from, to): (u64, u64), touch: Touch) -> Result<()> {
    runtime()?.block_on(async {
        let (_sdk, volume) = attach(bed.cluster()?, VOLUME).await?;
        let mut workers = JoinSet::new();
        for worker in 0..DEPTH {
            let volume = volume.clone();
            let own = (from + worker..to).step_by(usize::try_from(DEPTH)?);
            workers.spawn(async move {
                for at in own {
                    match touch {
                        Touch::Write => {
                            volume.write(at * MIB, Bytes::from(vec![1; PAGE as usize])).await?
                        }
                        Touch::Read => drop(volume.read(at * MIB, PAGE).await?),
                    }
                }
                anyhow::Ok(())
            });
        }
        while let Some(done) = workers.join_next().await {
            done.context("a worker panicked")??;
        }
        volume.detach().await?;
        anyhow::Ok(())
    })
}

/// Memory of one chunkserver on average, MiB.
fn level(bed: &mut Bed, settings: &Settings, gib: u64) -> Result<f64> {
    bed.restart(&[])?;
    touch_pages(bed, (0, gib * 1024), Touch::Read)?;
    bed.settle(settings)?;
    let processes: Vec<_> =
        bed.processes()?.into_iter().filter(|p| p.name.starts_with("cs")).collect();
    let bytes = rss_bytes(&processes).context("a chunkserver is gone")?;
    Ok(bytes as f64 / f64::from(1 << 20) / processes.len() as f64)
}

pub(super) fn experiment() -> Experiment {
    Experiment::new("memory for each TiB", points(MEMORY, &[IDLE]), start, run).once()
}

fn start(bed: &mut Bed, _: &Settings) -> Result<()> {
    bed.start(3, &[])?;
    make_caches_small(bed)?;
    bed.restart(&[])?;
    let size = format!("{}G", LEVELS_GIB[1]);
    bed.cluster()?.ok(&["volume", "create", VOLUME, "--size", &size]).map(drop)
}

fn run(bed: &mut Bed, settings: &Settings, _: &Point, _: u64) -> Result<Run> {
    let [low, high] = LEVELS_GIB;
    touch_pages(bed, (0, low * 1024), Touch::Write)?;
    let base = level(bed, settings, low)?;
    touch_pages(bed, (low * 1024, high * 1024), Touch::Write)?;
    let more = level(bed, settings, high)? - base;
    let figures = [(BASE_MIB, base), (MIB_PER_TIB, more * 1024.0 / (high - low) as f64)];
    let figures = figures.map(|(name, value)| (name.to_owned(), value)).into();
    Ok(Run { figures, ..Run::default() })
}
