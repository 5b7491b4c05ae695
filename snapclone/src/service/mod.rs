//! The service: a stateless daemon that runs tasks from the MDS. Any number of instances may run.
//!
//! | file | contents |
//! | --- | --- |
//! | `config.rs` | `snapclone.toml` |
//! | `task.rs` | task kinds, arguments, and the note for the next owner |
//! | `daemon.rs` | opens the listeners; takes, runs and ends tasks |
//! | `lease.rs` | an owner's lease on a task |
//! | `failure.rs` | failure classes: lease lost, transient, permanent |
//! | `backup.rs`, `group.rs`, `restore.rs`, `hydrate.rs`, `maintenance.rs` | the tasks and their undo |
//! | `congestion.rs` | a hydrator's congestion control |
//! | `retention.rs` | which scheduled backups to keep |
//! | `listen.rs` | the HTTP server |
//! | `api/`, `curve/` | the REST API; Curve's API |
//! | `metrics.rs` | metrics; repository health checks |
//!
//! Invariants: an owner checks its lease with the MDS before each externally visible step, and
//! stops at once if it is lost. Everything a step creates is named after the task or first noted in
//! the MDS, so the next owner can resume or undo it. A create-if-absent or an attach epoch decides
//! every race between two owners, so the result is the same whichever wins. The MDS, not this
//! service, decides when scheduled tasks are due and creates lazily restored volumes.

mod api;
mod backup;
mod config;
mod congestion;
mod curve;
mod daemon;
mod failure;
mod group;
mod hydrate;
mod lease;
mod listen;
mod maintenance;
mod metrics;
mod restore;
mod retention;
mod task;
mod views;

pub use api::{Tokens, TokensError, openapi_json, rest_api};
pub use config::{
    ApiConfig, ConfigError, ConfigProblem, CurveConfig, RepositoryConfig, SnapcloneConfig,
};
pub use daemon::{ApiStartError, ServiceError, run};
pub use listen::{HttpListener, ListenAddr, ListenError};
pub use retention::Keep;
pub use task::{
    BackupTask, GcTask, GroupTask, HydrateTask, InitTask, KINDS, OneTask, RestoreTask, TaskError,
    VerifyTask, Work,
};
pub use views::{BackupView, ScheduleView, TaskView};
