//! The CPU and memory of an idle chunkserver with 1,000 copysets.
//!
//! Each of three chunkservers has a replica of every copyset, and leads about a third. The result
//! is that of the busiest one. It includes heartbeats to the MDS and maintenance.

use super::experiment::Experiment;
use crate::generator::Settings;
use crate::load::IDLE;
use crate::row::Run;
use crate::system::{Point, points};
use crate::test_cluster::TestCluster;
use crate::usage::{UsageDelta, UsageSample, rss_bytes};
use anyhow::{Context, Result, ensure};
use ogee_common::clock;
use std::time::Duration;

pub(super) const IDLE_COPYSETS: &str = "scale-idle";
/// CPU of the busiest chunkserver, per cent of a core.
pub(super) const CORE_PERCENT: &str = "core_percent";
/// CPU of the MDS, per cent of a core.
pub(super) const MDS_PERCENT: &str = "mds_core_percent";
/// Memory of the largest chunkserver, MiB.
pub(super) const RSS_MIB: &str = "rss_mib";

const COPYSETS: &str = "1000";
/// Creating 1,000 replicas on each chunkserver takes minutes.
const START_LIMIT_SECONDS: &str = "240";
/// A cluster is idle when no log has grown for this long. The MDS waits half a minute before it
/// balances leaders. It then moves two at a time, which takes minutes.
const QUIET: Duration = Duration::from_secs(45);
/// The run fails if the cluster is not idle by then.
const QUIET_LIMIT: Duration = Duration::from_secs(600);
/// This run is longer than others by this factor, because the kernel counts CPU time in ticks of
/// 10 ms.
const RUNTIME_FACTOR: u32 = 5;

fn wait_until_quiet(cluster: &TestCluster) -> Result<()> {
    let deadline = clock::now() + QUIET_LIMIT;
    let mut before = None;
    loop {
        let records = Some(cluster.metric("ogee_wal_records_total")?);
        if records == before {
            return Ok(());
        }
        let limit = QUIET_LIMIT.as_secs();
        ensure!(clock::now() < deadline, "the logs of idle copysets still grow after {limit} s");
        before = records;
        std::thread::sleep(QUIET);
    }
}

pub(super) fn experiment() -> Experiment {
    Experiment::new("1,000 idle copysets", points(IDLE_COPYSETS, &[IDLE]), start, run).once()
}

fn start(cluster: &mut TestCluster, settings: &Settings) -> Result<()> {
    cluster.start(3, &["--copysets", COPYSETS, "--timeout", START_LIMIT_SECONDS])?;
    wait_until_quiet(cluster)?;
    settings.raise(&cluster.processes()?)
}

fn run(cluster: &mut TestCluster, settings: &Settings, _: &Point, _: u64) -> Result<Run> {
    let processes = cluster.processes()?;
    let before = UsageSample::now(&processes, &settings.folder)?;
    let start = clock::now();
    std::thread::sleep(Duration::from_secs((settings.runtime * RUNTIME_FACTOR).into()));
    let after = UsageSample::now(&processes, &settings.folder)?;
    let seconds = start.elapsed().as_secs_f64();
    let used = UsageDelta::between(&before, &after);
    let percent = |us: u64| us as f64 / 1e4 / seconds;
    let of = |kind: &str| {
        let named = used.processes_us.iter().filter(|(name, _)| name.starts_with(kind));
        named.map(|(_, us)| *us).max()
    };
    let chunkservers = processes.iter().filter(|p| p.name.starts_with("cs"));
    let rss = chunkservers.filter_map(|p| rss_bytes(std::slice::from_ref(p))).max();
    let figures = [
        (CORE_PERCENT, percent(of("cs").context("a chunkserver")?)),
        (MDS_PERCENT, percent(of("mds").context("an MDS")?)),
        (RSS_MIB, rss.context("a chunkserver")? as f64 / f64::from(1 << 20)),
    ];
    let figures = figures.map(|(name, value)| (name.to_owned(), value)).into();
    let foreign_cpu = used.foreign;
    let rss_bytes = rss_bytes(&processes);
    Ok(Run { seconds, foreign_cpu, rss_bytes, figures, ..Run::default() })
}
