//! [`UsedDisk`]: what `ogee setup` needs to know about a data directory that is not empty.

use super::superblock::Superblock;
use crate::daemon::mds_channel::peek_addresses;
use ogee_disk::DataDir;
use ogee_proto::net::Address;
use std::path::Path;

/// To whom a data directory belongs, as far as its files can be read.
#[derive(Debug)]
pub struct UsedDisk {
    /// The id of its cluster.
    pub cluster: Option<[u8; 16]>,
    /// The MDS nodes that it has last heard of.
    pub mds: Vec<Address>,
}

impl UsedDisk {
    /// `None` if the directory is empty or missing. Does not lock or change it.
    pub fn peek(data_dir: &Path) -> Option<Self> {
        if DataDir::is_vacant(data_dir) {
            return None;
        }
        let registered = Superblock::peek(data_dir).ok().flatten().filter(|own| own.id.0 != 0);
        Some(Self { cluster: registered.map(|own| own.cluster), mds: peek_addresses(data_dir) })
    }
}
