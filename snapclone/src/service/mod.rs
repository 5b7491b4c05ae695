//! The service: a stateless daemon that runs tasks from the MDS. Any number of instances may run.
//! The crate `ogee-rest-api` adds the REST API and Curve's API to it.
//!
//! | file | contents |
//! | --- | --- |
//! | `config.rs`, `listen_addr.rs` | `snapclone.toml` |
//! | `task.rs` | the note for the next owner |
//! | `daemon.rs` | takes, runs and ends tasks |
//! | `lease.rs` | an owner's lease on a task |
//! | `failure.rs` | failure classes: lease lost, transient, permanent |
//! | `backup.rs`, `restore.rs`, `hydrate.rs`, `maintenance.rs` | the tasks and their undo |
//! | `congestion.rs` | a hydrator's congestion control |
//! | `metrics.rs` | metrics |
//! | `repositories.rs` | follows the cluster's repositories, and checks them |
//!
//! Invariants: an owner checks its lease with the MDS before each externally visible step, and
//! stops at once if it is lost. Everything a step creates is named after the task or first noted in
//! the MDS, so the next owner can resume or undo it. A create-if-absent or an attach epoch decides
//! every race between two owners, so the result is the same whichever wins. The MDS, not this
//! service, makes the tasks of policies and creates lazily restored volumes.

mod backup;
mod config;
mod congestion;
mod daemon;
mod failure;
mod hydrate;
mod index_patrol;
mod lease;
mod listen_addr;
mod maintenance;
mod metrics;
mod repositories;
mod restore;
mod site;
mod slots;
mod task;
mod views;

pub use config::{
    ApiConfig, ConfigError, ConfigProblem, CurveConfig, RepositoryConfig, SnapcloneConfig,
};
pub use daemon::{Service, ServiceError};
pub use failure::{chain, not_opened};
pub use listen_addr::ListenAddr;
pub use metrics::ServiceMetrics;
pub use task::ABANDON_AFTER_SECONDS;
pub use views::{BackupView, TaskView};
