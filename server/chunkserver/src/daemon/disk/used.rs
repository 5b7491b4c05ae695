//! [`UsedDisk`]: what `ogee setup` needs to know about a data directory that is not empty.

use super::superblock::Superblock;
use crate::daemon::config::ChunkserverConfig;
use crate::daemon::mds_channel::peek_addresses;
use ogee_common::name::check_name;
use ogee_disk::DataDir;
use ogee_network::net::Address;
use std::path::Path;

/// One line: host, zone and pool, separated by spaces. Only `ogee setup` reads it.
const PLACEMENT_FILE: &str = "placement";
const PLACEMENT_BYTES_MAX: u64 = 1024;

/// Where a disk has last served. It is kept on the disk, because reinstalling the host loses the
/// configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskPlacement {
    /// The name of its host.
    pub host: String,
    /// Its failure domain.
    pub zone: String,
    /// The name of its pool.
    pub pool: String,
}

impl DiskPlacement {
    /// Writes the file if it differs. A chunkserver does not need it, so a failure is only logged.
    pub(crate) fn save(dir: &DataDir, config: &ChunkserverConfig) {
        let line = format!("{} {} {}\n", config.host, config.zone, config.pool);
        let present = dir.read_small(PLACEMENT_FILE, PLACEMENT_BYTES_MAX).ok().flatten();
        if present.as_deref() != Some(line.as_bytes())
            && let Err(error) = dir.write_small(PLACEMENT_FILE, line.as_bytes())
        {
            tracing::warn!(%error, "note the zone and pool on the disk");
        }
    }

    fn peek(data_dir: &Path) -> Option<Self> {
        let line = std::fs::read_to_string(data_dir.join(PLACEMENT_FILE)).ok()?;
        let mut words = line.strip_suffix('\n')?.split(' ');
        let mut next = || words.next().filter(|name| check_name(name).is_ok()).map(str::to_owned);
        Some(Self { host: next()?, zone: next()?, pool: next()? })
    }
}

/// The cluster and chunkserver that a data directory belongs to. A field is empty if the file that
/// holds it cannot be read.
#[derive(Debug)]
pub struct UsedDisk {
    /// The id of its cluster.
    pub cluster: Option<[u8; 16]>,
    /// The addresses of the MDS nodes that its chunkserver last knew.
    pub mds: Vec<Address>,
    /// The id of its chunkserver.
    pub id: Option<u32>,
    /// The host, zone and pool in which the disk last served.
    pub placement: Option<DiskPlacement>,
}

impl UsedDisk {
    /// Reads what a data directory records about its owner, without locking or changing it. Returns
    /// `None` if the directory is empty or missing.
    pub fn peek(data_dir: &Path) -> Option<Self> {
        if DataDir::is_vacant(data_dir) {
            return None;
        }
        let registered = Superblock::peek(data_dir).ok().flatten().filter(|own| own.id.0 != 0);
        Some(Self {
            cluster: registered.map(|own| own.cluster),
            mds: peek_addresses(data_dir),
            id: registered.map(|own| own.id.0),
            placement: DiskPlacement::peek(data_dir),
        })
    }
}
