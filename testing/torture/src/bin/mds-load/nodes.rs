//! The real `ogee daemon mds` processes, and what they cost.

use anyhow::{Context as _, Result};
use ogee_testkit::ports::Port;
use ogee_testkit::process::{Process, tied};
use ogee_testkit::reaper::Reaper;
use ogee_testkit::{cluster, paths};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The nodes of one MDS, numbered from 1.
pub(crate) struct MdsNodes {
    /// Each process, and its CPU ticks at the last measurement.
    running: BTreeMap<u32, (Process, u64)>,
    folder: Reaper,
}

/// The most that one node has used.
#[derive(Default)]
pub(crate) struct NodeUsage {
    /// Since the last measurement.
    pub(crate) cpu_seconds: f64,
    pub(crate) resident_mib: u64,
}

impl MdsNodes {
    pub(crate) fn start(ports: &[Port], rebuild_after_seconds: u32) -> Result<Self> {
        let mut nodes = Self { running: BTreeMap::new(), folder: paths::scratch()? };
        let peer = |(id, port): (u32, &Port)| format!("{{ id = {id}, addr = '{}' }}", port.addr);
        let peers = (1..).zip(ports).map(peer).collect::<Vec<_>>().join(", ");
        for (node, Port { addr, .. }) in (1..).zip(ports) {
            let config = format!(
                "node = {node}\ncluster = 'load'\ndata_dir = {:?}\nlisten = '{addr}'\n\
                 bootstrap = true\nrebuild_after_seconds = {rebuild_after_seconds}\n\
                 peers = [{peers}]\n",
                nodes.path(node, "data")
            );
            std::fs::write(nodes.path(node, "toml"), config)?;
            nodes.restart(&[node])?;
        }
        Ok(nodes)
    }

    fn path(&self, node: u32, extension: &str) -> PathBuf {
        self.folder.path().join(format!("mds-{node}.{extension}"))
    }

    /// Kills these nodes, and then starts them.
    pub(crate) fn restart(&mut self, nodes: &[u32]) -> Result<()> {
        self.running.retain(|node, _| !nodes.contains(node));
        for &node in nodes {
            let mut command = tied(cluster::binary()?);
            command.args(["daemon", "mds", "--config"]).arg(self.path(node, "toml"));
            let log = paths::logs()?.join(format!("mds-load-{node}.log"));
            self.running.insert(node, (Process::spawn(&mut command, &log)?, 0));
        }
        Ok(())
    }

    /// Fails if a node has ended.
    pub(crate) fn measure(&mut self) -> Result<NodeUsage> {
        let mut most = NodeUsage::default();
        for (node, (process, before)) in &mut self.running {
            let process = procfs::process::Process::new(process.id().cast_signed())?;
            let kib = process.status()?.vmrss.with_context(|| format!("node {node} has ended"))?;
            let stat = process.stat()?;
            let ticks = stat.utime + stat.stime - *before;
            *before += ticks;
            most.cpu_seconds =
                most.cpu_seconds.max(ticks as f64 / procfs::ticks_per_second() as f64);
            most.resident_mib = most.resident_mib.max(kib >> 10);
        }
        Ok(most)
    }
}
