//! How the MDS nodes find and recognise each other. This works without a leader and without rows;
//! [`crate::cluster`] changes the membership.
//!
//! | file | subject |
//! | --- | --- |
//! | `bootstrap` | bootstrapping an empty data directory |
//! | `roster_store` | the durable roster and node addresses |
//! | `published` | the list of addresses for this host's programs |
//! | `own` | this node's number, instance and address |
//! | `callers` | calls between nodes |
//! | `watch` | the leader's view of node liveness |

pub(crate) mod bootstrap;
pub(crate) mod callers;
pub(crate) mod own;
pub(crate) mod published;
pub(crate) mod roster_store;
pub(crate) mod watch;

use ogee_common::id::ReplicaId;

/// A node's id in the Raft group.
pub(crate) fn replica(node: u32) -> ReplicaId {
    ReplicaId(node.into())
}
