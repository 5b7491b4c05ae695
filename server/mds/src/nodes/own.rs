//! [`OwnNode`]: how this node introduces itself to the others.

use ogee_proto::mds;
use std::net::SocketAddr;

/// This node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnNode {
    /// Its number; 0: not a member yet.
    pub(crate) number: u32,
    /// The number in its configuration, under which it may form a cluster.
    pub(crate) configured: u32,
    /// Random id of its data directory.
    pub(crate) instance: [u8; 16],
    /// Where others reach it.
    pub(crate) addr: SocketAddr,
    pub(crate) cluster: String,
}

impl OwnNode {
    /// Describes this node to its peers.
    pub(crate) fn message(&self) -> mds::MdsNode {
        let id = if self.number == 0 { self.configured } else { self.number };
        let instance = bytes::Bytes::copy_from_slice(&self.instance);
        mds::MdsNode { id, addr: self.addr.to_string(), instance, removed: false }
    }
}
