//! A second pool for a test's cluster, and a worker that moves volumes between the two.

use crate::cluster::Cluster;
use crate::process::Process;
use anyhow::{Context, Result};
use ogee_test_support::wait;

/// The daemons of the pool. They die when this is dropped.
#[derive(Debug)]
pub struct SecondPool {
    /// Their configurations are `POOL-NUMBER.toml` in the cluster's folder, from 1.
    pub disks: Vec<Process>,
    /// Its configuration is `worker.toml`.
    pub worker: Process,
}

impl SecondPool {
    /// Creates a pool that has a replica on each of its disks. The cluster must have TLS.
    pub fn start(cluster: &mut Cluster, pool: &str, disks: u32) -> Result<Self> {
        let replicas = disks.to_string();
        let disks = (1..=disks).map(|n| start_disk(cluster, pool, n)).collect::<Result<_>>()?;
        cluster.ok(&["pool", "create", pool, "--replicas", &replicas, "--copysets", "2"])?;
        Ok(Self { disks, worker: crate::sites::start_worker(cluster, &[])? })
    }
}

fn start_disk(cluster: &mut Cluster, pool: &str, number: u32) -> Result<Process> {
    let name = format!("{pool}-{number}");
    let listen = cluster.reserve_addr()?;
    let config = format!(
        "data_dir = '{}'\nlisten = '{listen}'\nmds = {:?}\npool = '{pool}'\n\
         zone = '{name}'\nhost = '{name}'\n[tls]\ndir = '{}'\n",
        cluster.path(&name).display(),
        cluster.mds(),
        cluster.path("cluster/tls/storage").display(),
    );
    let file = format!("{name}.toml");
    std::fs::create_dir(cluster.path(&name)).context("make a disk's folder")?;
    std::fs::write(cluster.path(&file), config).context("configure a disk")?;
    let disk = cluster.spawn(&["daemon", "chunkserver", "--config", &file])?;
    wait::for_value("a disk of the second pool", || {
        Ok(cluster.ok(&["disk", "ls", "--json"])?.contains(&listen).then_some(()))
    })?;
    Ok(disk)
}
