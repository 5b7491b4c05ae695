//! The metadata service (MDS): names, layers, snapshots, placement and topology of one cluster.
//!
//! The MDS is a Raft group of 1, 3 or 5 nodes over a metadata store. The `ogee-mds` daemon and the
//! development cluster start a node by calling [`run()`] with a [`MdsConfig`].
//!
//! The rows and the commands that change them are in [`ogee_mds_machine`]. The leader's decisions
//! are pure functions in [`ogee_mds_planners`]. This crate is the service around both.
//!
//! The service is made of components called *subjects*, such as the trash or the pools. A subject
//! is a struct with all its methods in one file. Its fields are the other subjects that it uses,
//! and only that file can access its `memory`. No module uses a module from a higher row of this
//! table:
//!
//! | module | what |
//! | --- | --- |
//! | `run`, `acceptor`, `metrics` | the process |
//! | `service` | creates the subjects; the table of calls; the leader's background work |
//! | `chunkservers` | registration and heartbeats |
//! | `recovery` | lost or outdated metadata; lost majorities |
//! | `notify` | notifications by webhook and mail |
//! | `health` | status, events, listings, scrubs |
//! | `nvme` | NVMe/TCP exports, their gateways and owners |
//! | `vms` | restarts of VMs on other hosts; freezes of guests for backups |
//! | `attach`, `mirrors` | clients; mirroring to and from peers |
//! | `access`, `tasks` | members and tickets; service tasks |
//! | `policies` | periodic snapshots and backups |
//! | `repositories` | the names and secrets of backup repositories |
//! | `snapshots`, `volumes` | snapshots, clones and rollback; names and the trash |
//! | `placement`, `cluster` | pools, segments, moves and space; MDS nodes and upgrades |
//! | `core` | checks the lead, reads rows, proposes commands |
//! | `reserve` | what keeps a node running on a full file system |
//! | `nodes`, `memory` | how nodes find each other; what the leader remembers outside the rows |
//! | `call` | callers, validation, errors, the audit log |
//! | `identity`, `error`, `config` | what a node needs to start |
//!
//! Invariants: every acknowledged change survives the loss of any minority of nodes. Reads run
//! under the leader's lease, so they are never stale. Safety never depends on the leader's memory
//! alone. This crate stores no volume data and never imports the chunkserver.

mod acceptor;
mod access;
mod attach;
mod call;
mod chunkservers;
mod cluster;
mod config;
mod core;
mod error;
mod health;
mod holds;
mod identity;
pub mod limits;
mod memory;
mod metrics;
mod mirrors;
mod nodes;
mod notify;
mod nvme;
mod placement;
mod policies;
mod pool_moves;
mod recovery;
mod repositories;
mod reserve;
mod run;
mod service;
mod snapshots;
mod tasks;
mod vms;
mod volumes;

pub use config::{ConfigError, ConfigProblem, MdsConfig, PeerConfig};
pub use error::{MdsError, MdsErrorStage};
pub use ogee_mds_planners::recovery::metadata::MAY_READ_ZEROS;
pub use recovery::probe::first_alive;
pub use run::run;

/// The name that `ogee dev up` gives a cluster. Status then advises the `ogee dev` commands.
pub const DEV_CLUSTER_NAME: &str = "dev";
