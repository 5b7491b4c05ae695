//! [`OwnNode`]: how this node introduces itself to the others.

use ogee_common::rng;
use ogee_proto::mds;
use ogee_raft::Wal;
use std::fmt;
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

/// The high-water mark of this process's log, from which the leader can detect a data directory
/// that was restored from an older copy.
pub(crate) struct OwnLog {
    incarnation: u64,
    at_start: u64,
    wal: Wal,
}

impl OwnLog {
    /// Call this before the node votes or appends.
    pub(crate) fn new(wal: &Wal) -> Self {
        Self { incarnation: rng::nonzero_u64(), at_start: wal.durable_batches(), wal: wal.clone() }
    }

    pub(crate) fn mark(&self) -> mds::LogMark {
        let Self { incarnation, at_start, .. } = *self;
        mds::LogMark { incarnation, at_start, now: self.wal.durable_batches() }
    }
}

impl fmt::Debug for OwnLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.mark().fmt(f)
    }
}
