//! The metadata service (MDS): names, layers, snapshots, placement and topology of one cluster.
//!
//! The MDS is a Raft group of 1, 3 or 5 nodes over a metadata store. The `ogee-mds` daemon and the
//! development cluster start a node by calling [`run()`] with a [`MdsConfig`].
//!
//! - `machine`: the replicated state machine, pure over rows. `log`: the interface to Raft.
//! - `placement`, `segments`: planners. `service`: gRPC. `nodes`: MDS membership.
//! - `health`: the pure model behind status, `ok-to-stop` and the choice of leaders.
//! - `client_registry`, `liveness`, `claims`: the leader's in-memory state. `leader_tasks`: its
//!   background work.
//!
//! Invariants: every acknowledged change survives the loss of any minority of nodes. Reads run
//! under the leader's lease, so they are never stale. Safety never depends on the leader's memory
//! alone. This crate stores no volume data and never imports the chunkserver.

mod acceptor;
mod audit;
mod claims;
mod client_registry;
mod config;
mod error;
mod identity;
mod leader_tasks;
mod liveness;
mod log;
mod metrics;
mod nodes;
mod run;
mod service;

pub use config::{ConfigError, ConfigProblem, MdsConfig, PeerConfig};
pub use error::{MdsError, MdsErrorStage};
pub use ogee_mds_planners::recovery::metadata::MAY_READ_ZEROS;
pub use run::run;
