//! A chunkserver's memory per TiB of data, extrapolated from two fill levels.
//!
//! A TiB does not fit on the test machine. But memory depends only on the number of chunks (16 MiB)
//! and of metadata rows (1 MiB), so we write one page per MiB. The metadata cache has its minimum
//! size and is full at both levels. At each level the daemons restart and read everything once, so
//! that write buffers do not count.

use super::experiment::Experiment;
use crate::generator::Settings;
use crate::load::IDLE;
use crate::row::Run;
use crate::system::{Point, points};
use crate::test_cluster::{TestCluster, attach, runtime};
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
pub(super) const LEVELS_GIB: [u64; 2] = [24, 88];

const VOLUME: &str = "memory";
const MIB: u64 = 1 << 20;
const PAGE: u32 = 4096;
/// Writes or reads in flight.
const DEPTH: u64 = 64;
/// The setting that `ogee dev up` writes, and the minimum. 21 GiB of such rows fill the minimum.
const CACHE: [&str; 2] = ["metadata_cache_mib = 64", "metadata_cache_mib = 8"];

/// What is done with one page of each MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Touch {
    Write,
    Read,
}

fn make_caches_small(cluster: &TestCluster) -> Result<()> {
    for daemon in cluster.running()?.daemons().iter().filter(|d| d.name.starts_with("cs")) {
        let config = daemon.log.with_file_name("chunkserver.toml");
        let text = std::fs::read_to_string(&config)
            .with_context(|| format!("read {}", config.display()))?;
        anyhow::ensure!(text.contains(CACHE[0]), "{} has no {:?}", config.display(), CACHE[0]);
        std::fs::write(&config, text.replace(CACHE[0], CACHE[1]))
            .with_context(|| format!("write {}", config.display()))?;
    }
    Ok(())
}

/// Reads or writes one page in each MiB of `from..to`.
fn touch_pages(cluster: &TestCluster, (from, to): (u64, u64), touch: Touch) -> Result<()> {
    runtime()?.block_on(async {
        let (_sdk, volume) = attach(cluster.running()?, VOLUME).await?;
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
fn level(cluster: &mut TestCluster, settings: &Settings, gib: u64) -> Result<f64> {
    cluster.restart(&[])?;
    touch_pages(cluster, (0, gib * 1024), Touch::Read)?;
    cluster.settle(settings)?;
    let processes: Vec<_> =
        cluster.processes()?.into_iter().filter(|p| p.name.starts_with("cs")).collect();
    let bytes = rss_bytes(&processes).context("a chunkserver is gone")?;
    Ok(bytes as f64 / f64::from(1 << 20) / processes.len() as f64)
}

pub(super) fn experiment() -> Experiment {
    Experiment::new("memory for each TiB", points(MEMORY, &[IDLE]), start, run).once()
}

fn start(cluster: &mut TestCluster, _: &Settings) -> Result<()> {
    cluster.start(3, &[])?;
    make_caches_small(cluster)?;
    cluster.restart(&[])?;
    let size = format!("{}G", LEVELS_GIB[1]);
    cluster.running()?.ok(&["volume", "create", VOLUME, "--size", &size]).map(drop)
}

fn run(cluster: &mut TestCluster, settings: &Settings, _: &Point, _: u64) -> Result<Run> {
    let [low, high] = LEVELS_GIB;
    touch_pages(cluster, (0, low * 1024), Touch::Write)?;
    let base = level(cluster, settings, low)?;
    touch_pages(cluster, (low * 1024, high * 1024), Touch::Write)?;
    let more = level(cluster, settings, high)? - base;
    let figures = [(BASE_MIB, base), (MIB_PER_TIB, more * 1024.0 / (high - low) as f64)];
    let figures = figures.map(|(name, value)| (name.to_owned(), value)).into();
    Ok(Run { figures, ..Run::default() })
}
