//! Volume backups: the repository, backup, restore and garbage collection.
//!
//! The command line uses this crate, and so does the [`service`] that runs tasks stored in the MDS.
//! `docs/internals/formats/backup.md` describes the format and why garbage collection is safe.
//!
//! | file | contents |
//! | --- | --- |
//! | `backend.rs`, `dir.rs`, `s3.rs` | a repository's location and storage: a local directory, S3 |
//! | `codec.rs`, `compress.rs` | object encoding: compression, encryption, content addresses |
//! | `secret_file.rs` | refuses keys that other users can read |
//! | `layout.rs`, `index.rs` | object keys; a backup's index, leaves and Merkle root |
//! | `repository.rs` | creating, opening, listing and reading |
//! | `removal.rs`, `pin.rs` | removing backups without racing lazy restores |
//! | `run.rs` | a backup in progress: its record, deduplication, publishing |
//! | `succession.rs` | publishing at most once when a backup changes owners |
//! | `service/` | the daemon that runs tasks from the MDS |
//! | `lazy.rs` | backups as volume parents |
//! | `profile.rs` | boot profiles |
//! | `export.rs`, `restore.rs`, `verify.rs`, `gc.rs` | the top-level operations |
//!
//! Invariants: a read returns only content that matches its address; an index is written last,
//! once, under a unique key; an object that an index or an open run refers to is never deleted.
//! Placement is left to the MDS and policy to the caller. Only the service resolves volume names.

mod backend;
mod codec;
mod compress;
mod dir;
mod error;
mod export;
#[doc(hidden)]
pub mod fuzzing;
mod gc;
mod index;
mod layout;
mod lazy;
mod limits;
mod pin;
mod profile;
mod removal;
mod repository;
mod restore;
mod run;
mod s3;
mod secret_file;
pub mod service;
mod succession;
mod throttle;
mod verify;

pub use backend::{Backend, RepoLocation};
pub use codec::KeyFile;
pub use error::{RepoError, RepoErrorKind, TransferError};
pub use export::{ExportReport, Source, export, export_guarded};
pub use gc::{GcReport, collect};
pub use index::{BackupId, Index};
pub use lazy::{Repositories, RepositoryBackup, parent_of};
pub use pin::BackupDependents;
pub use profile::BootProfile;
pub use removal::Removal;
pub use repository::{NewRepository, Repository};
pub use restore::{RestoreReport, restore};
pub use s3::S3Options;
pub use succession::{NoRunName, RunGuard, RunName, Unguarded, bury, forget, published};
pub use throttle::Throttle;
pub use verify::{CompareReport, VerifyReport, compare, verify};
