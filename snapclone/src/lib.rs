//! Volume backups: the repository, backup, restore and garbage collection.
//!
//! The command line uses this crate, and so does the [`service`] that runs tasks stored in the MDS.
//! `docs/internals/formats/backup.md` describes the format and why garbage collection is safe.
//!
//! | file | contents |
//! | --- | --- |
//! | `backend.rs`, `dir.rs`, `s3.rs` | a repository's location and storage: a local directory, S3 |
//! | `access.rs` | a location as the cluster and a recovery file hold it |
//! | `object.rs`, `view.rs` | versions and locks of objects; the repository as it was |
//! | `codec.rs`, `compress.rs` | object encoding: compression, encryption, content addresses |
//! | `secret_file.rs` | refuses keys that other users can read |
//! | `layout.rs`, `index.rs` | object keys; a backup's index, leaves and Merkle root |
//! | `repository.rs` | creating, opening and reading |
//! | `catalog.rs`, `resolve.rs` | listing backups; finding the one that a user means |
//! | `damage.rs` | marks on backups that were found damaged |
//! | `removal.rs`, `pin.rs` | removing backups without racing lazy restores |
//! | `retention.rs` | which backups and snapshots a policy keeps |
//! | `maintenance/` | pruning, garbage collection, lock renewal and rewinding |
//! | `run.rs` | a backup in progress: its record, deduplication, publishing |
//! | `succession.rs` | publishing at most once when a backup changes owners |
//! | `backup/` | backing up a cluster's volumes, and the parents of clones |
//! | `origin.rs` | the disk ids that a restored volume has had |
//! | `service/` | the daemon that runs tasks from the MDS |
//! | `site/` | a cluster's settings in the repository; restoring all its volumes |
//! | `lazy.rs` | backups as volume parents |
//! | `device.rs` | a backup as a read-only disk |
//! | `profile.rs` | boot profiles |
//! | `export.rs`, `restore/`, `verify.rs` | the top-level operations |
//!
//! Invariants: a read returns only content that matches its address; an index is written last,
//! once, under a unique key; an object that an index or an open run refers to is never deleted.
//! Placement is left to the MDS and policy to the caller.

mod access;
mod backend;
mod backup;
mod catalog;
mod codec;
mod compress;
mod damage;
mod device;
mod dir;
mod error;
mod export;
#[doc(hidden)]
pub mod fuzzing;
mod index;
mod layout;
mod lazy;
mod limits;
mod maintenance;
mod object;
mod origin;
mod pin;
mod profile;
mod removal;
mod repository;
mod reserve;
mod resolve;
mod restore;
mod retention;
mod run;
mod s3;
mod secret_file;
pub mod service;
pub mod site;
mod succession;
mod verify;
mod view;

pub use access::{KeyRenewal, S3Keys, Secret};
pub use backend::{Backend, RepoLocation};
pub use backup::{
    Backup, BackupError, BackupProgress, delete_snapshot, find_snapshot, renew_snapshots,
    take_frozen_snapshots, take_snapshots,
};
pub use catalog::{CatalogEntry, Scope, Start};
pub use codec::KeyFile;
pub use device::BackupDevice;
pub use error::{RepoError, RepoErrorKind, TransferError};
pub use export::{ExportReport, Source, export, export_guarded};
pub use index::{BackupGroup, BackupId, BackupIdError, BackupReason, Index};
pub use layout::{BackupKey, BackupKeyError};
pub use lazy::{Repositories, parent_of};
pub use maintenance::{
    GRACE_SECONDS, GcReport, LockReport, Maintenance, MaintenanceRules, PolicyRef, PolicyRefError,
    PolicySummary, PruneReport, RewindReport, collect,
};
pub use object::Traffic;
pub use ogee_replication::Throttle;
pub use profile::BootProfile;
pub use repository::{NewRepository, Repository};
pub use resolve::{Asker, BackupPage, ListedBackup};
pub use restore::{
    NewVolume, Restore, RestoreDriver, RestoreError, RestoreMode, RestoreReport, RestoreTarget,
    Restored, RestoredParent, Staged, replaceable, restore,
};
pub use retention::Retention;
pub use s3::S3Options;
pub use succession::{RunGuard, Unguarded, bury, forget, published};
pub use verify::{CompareReport, VerifyReport, compare, verify};
