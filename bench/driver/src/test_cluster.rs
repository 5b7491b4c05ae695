//! [`TestCluster`]: starts, fills and loads a cluster that has the default settings.

use crate::generator::{Settings, Subject};
use crate::load::Load;
use crate::quiet::wait_quiet;
use crate::row::Run;
use crate::usage::Process;
use anyhow::{Context, Result, ensure};
use ogee_client::{Cluster as Sdk, ClusterConfig, OpenMode, Volume};
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::metrics;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// Replicas of every cluster here.
pub(crate) const REPLICAS: u32 = 3;
/// Volumes that are filled concurrently. Each has 16 MiB in flight.
const FILL_TOGETHER: usize = 16;
/// After this many bytes, a log recycles its files. It is 1.5 times what a log retains.
const GROWN_LOG_BYTES: u64 = 3 << 29;
const GROWTH_LIMIT: Duration = Duration::from_secs(10 * 60);

/// The cluster of one group of systems. It is empty until it is started.
#[derive(Debug, Default)]
pub(crate) struct TestCluster {
    pub(crate) running: Option<Cluster>,
    /// Counts the volumes and snapshots that need a new name in each run.
    pub(crate) named: u32,
    /// Sets of volumes that runs have filled in this cluster, by their number of volumes.
    pub(crate) filled: Vec<usize>,
}

impl TestCluster {
    /// Starts a new cluster, with more arguments for `ogee dev up`.
    pub(crate) fn start(&mut self, chunkservers: u32, options: &[&str]) -> Result<()> {
        self.end()?;
        self.filled.clear();
        self.running = Some(Cluster::start_with("bench-scale", chunkservers, 1, options)?);
        Ok(())
    }

    /// Stops the cluster and deletes its data.
    pub(crate) fn end(&mut self) -> Result<()> {
        self.running.take().map_or(Ok(()), Cluster::shut_down)
    }

    pub(crate) fn running(&self) -> Result<&Cluster> {
        self.running.as_ref().context("the cluster was not started")
    }

    pub(crate) fn running_mut(&mut self) -> Result<&mut Cluster> {
        self.running.as_mut().context("the cluster was not started")
    }

    /// The folder of `ogee dev up`.
    pub(crate) fn folder(&self) -> Result<String> {
        Ok(self.running()?.folder().join("cluster").display().to_string())
    }

    pub(crate) fn processes(&self) -> Result<Vec<Process>> {
        let daemons = self.running()?.daemons().iter();
        Ok(daemons.map(|d| Process { name: d.name.clone(), pid: d.pid }).collect())
    }

    /// Stops the daemons cleanly, which checkpoints everything. The data stays.
    pub(crate) fn down(&self) -> Result<()> {
        self.running()?.ok(&["dev", "down", "--dir", &self.folder()?]).map(drop)
    }

    /// Restarts the daemons with these environment variables.
    pub(crate) fn restart(&mut self, environment: &[(&str, &str)]) -> Result<()> {
        self.down()?;
        self.running_mut()?.revive_with(environment)
    }

    /// Creates volumes of `size` bytes and writes the first `filled` bytes of each.
    pub(crate) fn fill(&self, volumes: &[String], size: u64, filled: u64) -> Result<()> {
        let cluster = self.running()?;
        let size = size.to_string();
        let filled = filled.to_string();
        for volume in volumes {
            cluster.ok(&["volume", "create", volume, "--size", &size])?;
        }
        for some in volumes.chunks(FILL_TOGETHER) {
            let mut arguments = vec!["bench"];
            arguments.extend(some.iter().map(String::as_str));
            // Only the prefill matters, but `ogee bench` always runs a load.
            arguments.extend(["--prefill", "--size", &filled, "--rw", "randread"]);
            arguments.extend(["--runtime", "1", "--ramp", "0", "--json"]);
            cluster.ok(&arguments)?;
        }
        Ok(())
    }

    /// Writes to a volume until the logs have reached their full size. A growing log fills each new
    /// segment with zeros first, which a cluster in use seldom does.
    pub(crate) fn grow_logs(&self, volume: &str) -> Result<()> {
        let cluster = self.running()?;
        let deadline = clock::now() + GROWTH_LIMIT;
        while self.metric("ogee_wal_written_bytes_total")? < GROWN_LOG_BYTES * u64::from(REPLICAS) {
            ensure!(
                clock::now() < deadline,
                "the logs did not reach their size in {GROWTH_LIMIT:?}"
            );
            let load = ["--rw", "write", "--bs", "32KiB", "--iodepth", "32", "--runtime", "2"];
            cluster.ok(&[&["bench", volume, "--ramp", "0", "--json"][..], &load].concat())?;
        }
        Ok(())
    }

    /// Waits until the daemons have finished their background work, then raises their priority.
    pub(crate) fn settle(&self, settings: &Settings) -> Result<()> {
        let processes = self.processes()?;
        wait_quiet(&processes);
        settings.raise(&processes)
    }

    /// Loads volumes through the SDK.
    pub(crate) fn bench(
        &self,
        settings: &Settings,
        load: &Load,
        seed: u64,
        volumes: &[String],
    ) -> Result<Run> {
        let mut target = volumes.to_vec();
        // With `--dir`, `ogee bench` finds the daemons and reads their metrics.
        target.extend(["--dir".to_owned(), self.folder()?]);
        let subject = Subject { processes: &self.processes()?, replicas: REPLICAS };
        settings.ogee_bench(load, seed, &target, &subject)
    }

    /// Sums a metric over all chunkservers.
    pub(crate) fn metric(&self, name: &str) -> Result<u64> {
        let record = std::fs::read_to_string(self.running()?.folder().join("cluster/dev.toml"))
            .context("read dev.toml")?;
        let record: toml::Table = record.parse().context("read dev.toml")?;
        let addresses = record
            .get("chunkserver_metrics")
            .and_then(toml::Value::as_array)
            .context("no metrics in dev.toml")?;
        let of = |address: &toml::Value| {
            let page = metrics::scrape(address.as_str().context("invalid metrics address")?)?;
            metrics::value(&page, name).with_context(|| format!("missing metric {name}"))
        };
        addresses.iter().map(of).sum()
    }
}

/// A runtime for loads that run in this process.
pub(crate) fn runtime() -> Result<Runtime> {
    Ok(Builder::new_multi_thread().worker_threads(2).enable_all().build()?)
}

/// Attaches a volume for writing. The SDK must live as long as the volume is used.
pub(crate) async fn attach(cluster: &Cluster, volume: &str) -> Result<(Sdk, Volume)> {
    let mds = cluster.mds();
    let description = "make bench-scale".to_owned();
    let sdk = Sdk::connect(ClusterConfig { mds, description, ..ClusterConfig::default() }).await?;
    let mode = OpenMode::ReadWrite { steal: false };
    let volume = Volume::open(&sdk, &VolumeRef::parse(volume)?, mode).await?;
    Ok((sdk, volume))
}
