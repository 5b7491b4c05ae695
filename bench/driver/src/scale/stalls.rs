//! The longest operation when a follower or the leader is killed, and when the leader
//! hangs.
//!
//! The cluster has one copyset, so one known chunkserver leads all IO.

use super::experiment::Experiment;
use crate::generator::Settings;
use crate::load::VERIFIED;
use crate::row::Run;
use crate::system::Point;
use crate::test_cluster::{TestCluster, attach, runtime};
use anyhow::{Context, Result};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::id_of;
use ogee_testkit::load::Load;
use ogee_testkit::stall::{Fault, longest};
use std::time::Duration;

pub(super) const FOLLOWER: &str = "scale-stalls-follower-killed";
pub(super) const LEADER: &str = "scale-stalls-leader-killed";
pub(super) const HANG: &str = "scale-stalls-leader-hangs";
/// The longest operation, seconds.
pub(super) const LONGEST_S: &str = "longest_s";

const VOLUME: &str = "stall";
const VOLUME_BYTES: u64 = 64 << 20;
const WORKERS: usize = 4;
/// Longer than the target, so a client that waits for the hung leader misses it.
const HANG_FOR: Duration = Duration::from_secs(10);

/// The chunkserver that leads the only copyset, or one that follows.
fn victim(cluster: &Cluster, leads: bool) -> Result<String> {
    let copysets = cluster.json(&["cluster", "copysets", "--json"])?;
    let leader = copysets[0]["leader"].as_u64().context("a leader")?;
    for number in 1..=3 {
        if (id_of(cluster, number)? == leader) == leads {
            return Ok(format!("cs-{number}"));
        }
    }
    anyhow::bail!("nobody leads {copysets}")
}

async fn fault(cluster: &mut Cluster, volume: &str, system: &str, seed: u64) -> Result<Duration> {
    let (_sdk, volume) = attach(cluster, volume).await?;
    let load = Load::new(VOLUME_BYTES, WORKERS, seed);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 500).await?;
    let victim = victim(cluster, system != FOLLOWER)?;
    let fault = if system == HANG { Fault::Stopped(HANG_FOR) } else { Fault::Killed };
    let longest = longest(cluster, &victim, fault, (&load, &running)).await?;
    running.finish().await?;
    load.verify(&volume).await?;
    volume.detach().await?;
    Ok(longest)
}

pub(super) fn experiment() -> Experiment {
    let all = [FOLLOWER, LEADER, HANG].map(|system| Point { system, load: VERIFIED }).into();
    Experiment::new("chunkservers killed and stopped", all, start, run)
}

fn start(cluster: &mut TestCluster, settings: &Settings) -> Result<()> {
    cluster.start(3, &["--copysets", "1"])?;
    cluster.settle(settings)
}

fn run(cluster: &mut TestCluster, _: &Settings, point: &Point, seed: u64) -> Result<Run> {
    cluster.named += 1;
    let volume = format!("{VOLUME}-{}", cluster.named);
    let cluster = cluster.running_mut()?;
    cluster.ok(&["volume", "create", &volume, "--size", &VOLUME_BYTES.to_string()])?;
    let longest = runtime()?.block_on(fault(cluster, &volume, point.system, seed))?.as_secs_f64();
    let figures = [(LONGEST_S.to_owned(), longest)].into();
    Ok(Run { max_us: longest * 1e6, figures, ..Run::default() })
}
