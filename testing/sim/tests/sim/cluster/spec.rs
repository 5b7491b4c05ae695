//! The description from which a [`SimCluster`](super::SimCluster) is built.
//!
//! Every process runs on a simulated host of its own, so that a fault can hit exactly one process.
//! Host numbers must be unique across all sites.

use super::net::Host;
use ogee_disk::SimulatedDevice;
use std::sync::Arc;

/// The name of the pool that volumes use unless they name another one.
pub(crate) const DEFAULT_POOL: &str = "default";

/// One or more sites on a common network.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterSpec {
    pub(crate) sites: Vec<SiteSpec>,
    /// Whether each client regards one of the hosts 11 to 13 as local, and prefers to read from it.
    pub(crate) has_local_reads: bool,
    /// Whether the clocks of the daemons run up to 2 % fast or slow.
    pub(crate) has_clock_drift: bool,
    /// Whether logs and thresholds have their production sizes. By default they are scaled down, so
    /// that a little data reaches every code path.
    pub(crate) has_real_sizes: bool,
    /// Whether links have bounded buffers from the start, and how long a full link delays each
    /// byte, in milliseconds.
    pub(crate) link_queue_ms: Option<u64>,
}

impl ClusterSpec {
    /// A cluster with one site, in which clients read locally.
    pub(crate) fn of(site: SiteSpec) -> Self {
        Self { sites: vec![site], has_local_reads: true, ..Self::default() }
    }
}

/// One Ogee cluster, with its own metadata.
#[derive(Debug, Clone)]
pub(crate) struct SiteSpec {
    pub(crate) mds: Vec<Host>,
    pub(crate) pools: Vec<PoolSpec>,
    /// Instances of the snapclone service, which run backups, restores, pool moves and mirrors.
    pub(crate) workers: Vec<Host>,
    /// NVMe/TCP gateways.
    pub(crate) gateways: Vec<Host>,
    /// How long a client must be silent before another one may take over its volume.
    pub(crate) takeover_seconds: u32,
    /// How long deleted volumes and snapshots can be recovered. 0 turns the trash off.
    pub(crate) trash_hours: u32,
    /// Whether replicas stay where they were placed, for scripts that must know their hosts.
    pub(crate) is_rebalance_paused: bool,
}

impl SiteSpec {
    /// A site without workers and gateways.
    pub(crate) fn new(mds: &[Host], pools: Vec<PoolSpec>) -> Self {
        Self {
            mds: mds.to_vec(),
            pools,
            workers: vec![],
            gateways: vec![],
            takeover_seconds: 60,
            trash_hours: 0,
            is_rebalance_paused: false,
        }
    }

    /// The chunkservers of all pools.
    pub(crate) fn chunkservers(&self) -> Vec<Host> {
        self.pools.iter().flat_map(PoolSpec::chunkservers).collect()
    }
}

#[derive(Debug, Clone)]
pub(crate) struct PoolSpec {
    pub(crate) name: &'static str,
    pub(crate) replicas: u32,
    pub(crate) copysets: u32,
    pub(crate) disks: Vec<DiskSpec>,
}

impl PoolSpec {
    /// A pool with one ordinary disk on each of the `chunkservers`.
    pub(crate) fn new(
        name: &'static str,
        replicas: u32,
        copysets: u32,
        chunkservers: &[Host],
    ) -> Self {
        let disks = chunkservers.iter().copied().map(DiskSpec::new).collect();
        Self { name, replicas, copysets, disks }
    }

    /// A pool in which every chunkserver has a replica of every copyset.
    pub(crate) fn replicated_on(name: &'static str, copysets: u32, chunkservers: &[Host]) -> Self {
        let replicas = u32::try_from(chunkservers.len()).expect("there are at most 255 hosts");
        Self::new(name, replicas, copysets, chunkservers)
    }

    pub(crate) fn chunkservers(&self) -> Vec<Host> {
        self.disks.iter().map(|disk| disk.host).collect()
    }
}

/// One chunkserver and its disk.
#[derive(Debug, Clone)]
pub(crate) struct DiskSpec {
    pub(crate) host: Host,
    /// The failure domain that the chunkserver reports. Replicas are placed in different ones.
    pub(crate) machine: u8,
    /// A model of the disk's size, speed and bad sectors. Without one, the disk is ideal.
    pub(crate) device: Option<Arc<SimulatedDevice>>,
    /// The capacity that the chunkserver is configured with. With `None` it asks the device.
    pub(crate) capacity_bytes: Option<u64>,
}

impl DiskSpec {
    /// An ideal disk of 1 TiB in a machine of its own.
    pub(crate) const fn new(host: Host) -> Self {
        Self { host, machine: host, device: None, capacity_bytes: Some(1 << 40) }
    }
}
