//! Work on a whole repository: retention, garbage collection, lock renewal and rewinding.
//!
//! Maintenance needs no cluster, and may run with more powerful access keys than the backups use.
//! It therefore assumes that an intruder has the backup keys and the encryption key, and trusts
//! only the storage's clock and the first version of each object. Invariant: nothing that was
//! written within the grace period (the time that the operator has to notice an attack) can make
//! maintenance delete a backup, or stop locking one. ADR 0038 has the reasons.
//!
//! | file | contents |
//! | --- | --- |
//! | `history.rs` | the versions of one key |
//! | `survey.rs` | reads all indexes, open runs and pins, and finds the blocks of backups |
//! | `verdict.rs` | decides which backups have expired, and which removals to trust; no IO |
//! | `sites.rs` | decides which site records are needed |
//! | `missing.rs` | marks the backups whose blocks the storage has lost |
//! | `prune.rs`, `gc.rs`, `lock.rs`, `rewind.rs` | the operations |

mod gc;
mod history;
mod lock;
#[cfg(test)]
mod minio_tests;
mod missing;
mod prune;
mod rewind;
mod sites;
mod survey;
mod verdict;

pub use gc::{GcReport, collect};
pub use lock::LockReport;
pub use prune::{PolicySummary, PruneReport};
pub use rewind::RewindReport;
pub use verdict::{GRACE_SECONDS, MaintenanceRules, PolicyRef, PolicyRefError};

use crate::backend::RepoLocation;
use crate::error::Result;
use crate::repository::Repository;
use ogee_client::MdsClient;
use std::time::Duration;

/// The number of concurrent requests to the storage.
const PARALLEL: usize = 16;

/// A repository and the settings for maintaining it.
pub struct Maintenance<'a> {
    /// The repository, preferably opened with [`RepoLocation::open_for_maintenance`].
    pub repo: &'a Repository,
    /// The grace period, the operator's retention overrides, and the removals that the operator has
    /// confirmed.
    pub rules: MaintenanceRules,
    /// A cluster to ask which backups its lazily restored volumes need, in addition to the pins.
    pub mds: Option<&'a MdsClient>,
    /// Called for each object that is processed.
    pub progress: &'a (dyn Fn() + Sync),
}

impl<'a> Maintenance<'a> {
    /// Creates a maintenance without a cluster or a progress callback.
    #[must_use]
    pub fn new(repo: &'a Repository, rules: MaintenanceRules) -> Self {
        Self { repo, rules, mds: None, progress: &|| () }
    }
}

impl RepoLocation {
    /// Like [`RepoLocation::open`], but works even if the repository's description was overwritten
    /// or marked as deleted, because it reads the original version.
    pub async fn open_for_maintenance(&self) -> Result<Repository> {
        let backend = self.backend()?;
        let mut repo = self.open_on(backend.originals()).await?;
        repo.backend = backend;
        Ok(repo)
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
