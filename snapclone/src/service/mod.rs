//! The service: a daemon that takes tasks from the MDS and does them. Any number of instances; they
//! keep nothing.
//!
//! | file | what |
//! | --- | --- |
//! | `config.rs` | `snapclone.toml` |
//! | `task.rs` | what a task says: kinds, arguments, the note for the next owner |
//! | `daemon.rs` | takes tasks, has them done, ends them |
//! | `lease.rs` | an owner's hold of a task |
//! | `failure.rs` | why work ended: the task is lost, it failed for a while, it failed |
//! | `backup.rs`, `group.rs`, `restore.rs`, `hydrate.rs`, `upkeep.rs` | the work itself, and undoing it |
//! | `pace.rs` | how much a hydrator does at once |
//! | `retention.rs` | which backups of a schedule stay |
//! | `doors.rs`, `listen.rs` | what an instance listens on; serving HTTP there |
//! | `api/`, `curve/` | the REST API; Curve's API |
//! | `metrics.rs`, `watch.rs` | figures; can backups go to the repositories? |
//! | `step.rs` | where tests end or hold the work |
//!
//! Invariants: an owner that lost its task stops at once, and asks the MDS whether it still owns it
//! before each step that others see; what a step makes has a name that follows from the task, or is
//! noted in the MDS first, so that the next owner finds it, goes on with it or undoes it; steps
//! that two owners could do at the same time are decided by one create-if-absent or by an attach
//! epoch, so the end is the same whoever does them. Absent: when scheduled tasks are due (the
//! MDS's); making volumes that stand on backups, which is one call to the MDS.

mod api;
mod backup;
mod config;
mod curve;
mod daemon;
mod doors;
mod failure;
mod group;
mod hydrate;
mod lease;
mod listen;
mod metrics;
mod pace;
mod restore;
mod retention;
mod step;
mod task;
mod upkeep;
mod watch;

pub use api::{TokensError, openapi_json};
pub use config::{
    ApiConfig, ConfigError, ConfigProblem, CurveConfig, RepositoryConfig, SnapcloneConfig,
};
pub use daemon::{ServiceError, run};
pub use doors::DoorError;
pub use listen::{ListenAddr, ListenError};
pub use retention::Keep;
pub use task::{
    BackupTask, GcTask, GroupTask, HydrateTask, InitTask, KINDS, OneTask, RestoreTask, TaskError,
    VerifyTask, Work,
};

use step::step;
