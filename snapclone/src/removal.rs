//! Removes a backup without racing a lazy restore of it.
//!
//! ```text
//!   begun (a record) ──> asked: nothing depends on it ──> decided: "go" ──> marked as removed ──> over (no record)
//!     │                    └── something does: taken back (no record)
//!     └── the remover died: a collection decides "given up" ──> no record
//! ```
//! Both sides write first and check afterwards, so at least one sees the other. The remover writes
//! its record, then asks the cluster whether a volume depends on the backup. The restorer creates
//! its volume, then checks records, marks and the index ([`Repository::refuse_removed`]).
//! Invariants:
//! - A record is deleted only once the backup is marked as removed, or its remover can no longer
//!   mark it. Each removal has its own record, so cancelling one does not hide another.
//! - A single create-if-absent decides whether a removal proceeds or is abandoned, so a remover
//!   that stalled for a week marks nothing.
//! - The record is deleted after the mark is written, and the mark after the index is deleted. A
//!   reader that checks record, mark and index in this order cannot miss a removal.
//!
//! The remover cannot ask other clusters. It reads their pins instead (`pin.rs`).

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::{BackupId, IndexKey};
use crate::layout::{REMOVALS, RemovalKey};
use crate::limits::BACKUP_RECORD_BYTES_MAX;
use crate::repository::Repository;
use futures_util::future::BoxFuture;
use ogee_common::{clock, rng};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::time::Duration;

/// How long a lazy restore waits for a pending removal of its backup: somewhat longer than the
/// remover waits for its MDS.
const REMOVAL_WAIT: Duration = Duration::from_secs(20);
/// Polling interval during that wait.
const REMOVAL_ASK_EVERY: Duration = Duration::from_millis(500);

/// The decision of a remover.
const GO: &[u8] = b"go";
/// The decision of a collection.
const GIVEN_UP: &[u8] = b"given up";

/// The record of a removal, as it is stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct RemovalRecord {
    /// When it began, milliseconds since 1970.
    began_unix_ms: u64,
}

/// A removal in progress. Dropping it acts like a crash: lazy restores of the backup are refused
/// until a collection abandons the removal.
#[derive(Debug)]
#[must_use = "commit or cancel the removal"]
pub struct Removal {
    repo: Repository,
    index: IndexKey,
    key: RemovalKey,
}

impl Removal {
    /// Marks the backup as removed, which hides it. The next collection frees its space.
    ///
    /// # Errors
    /// [`RepoErrorKind::Abandoned`] if a collection abandoned the removal. If writing the mark
    /// fails, the next collection may still complete the removal.
    pub fn carry_out(self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let backend = &self.repo.backend;
            let decision = self.key.decision();
            // Only the remover writes `GO`, so an existing one is from our attempt whose reply was
            // lost.
            if !backend.create(&decision, GO.to_vec()).await?
                && decided(&self.repo, &self.key).await?.as_deref() != Some(GO)
            {
                backend.delete(&self.key.record()).await?;
                let why = "the removal took so long that a collection abandoned it; remove the \
                    backup again";
                let id = BackupId(self.index.run).to_string();
                return Err(RepoError::new(RepoErrorKind::Abandoned, "remove", id, why));
            }
            finish(&self.repo, &self.index, &self.key).await
        })
    }

    /// Cancels the removal and keeps the backup. If the storage fails, lazy restores are refused
    /// until a collection abandons the removal.
    pub async fn take_back(self) -> Result<()> {
        self.repo.backend.delete(&self.key.record()).await
    }
}

/// Writes the mark, then cleans up. The record goes first, since a decision alone is harmless.
async fn finish(repo: &Repository, index: &IndexKey, key: &RemovalKey) -> Result<()> {
    // An existing mark is fine.
    repo.backend.create(&index.removed_key(), b"removed".to_vec()).await?;
    repo.backend.settle().await?;
    repo.backend.delete(&key.record()).await?;
    repo.backend.delete(&key.decision()).await
}

impl Repository {
    /// Starts removing a backup, intact or damaged, and blocks new lazy restores of it. The caller
    /// must then check that no volume depends on it.
    ///
    /// # Errors
    /// [`RepoErrorKind::NotFound`], or the record cannot be written.
    pub fn begin_removal(&self, id: BackupId) -> BoxFuture<'_, Result<Removal>> {
        Box::pin(async move {
            let keys = self.index_keys().await?;
            let why = "no such backup";
            let missing = || RepoError::new(RepoErrorKind::NotFound, "remove", id.to_string(), why);
            let index = keys.into_iter().find(|key| key.run == id.0).ok_or_else(missing)?;
            // An abandoned run's tombstone stays forever, or the run could still publish.
            if let Ok(None) = self.index(&index).await {
                return Err(missing());
            }
            let key = RemovalKey { run: id.0, number: rng::nonzero_u64() };
            let record = serde_json::to_vec(&RemovalRecord { began_unix_ms: clock::unix_ms() })
                .expect("a record is a number");
            self.backend.create(&key.record(), record).await?;
            self.backend.settle().await?;
            Ok(Removal { repo: self.clone(), index, key })
        })
    }

    /// Whether the backup is marked as removed or does not exist.
    pub(crate) async fn is_removed(&self, id: BackupId) -> Result<bool> {
        Ok(!self.index_keys().await?.iter().any(|key| key.run == id.0))
    }

    /// Removes a backup. The caller must know that no volume depends on it. Fails like
    /// [`Repository::begin_removal`] and [`Removal::carry_out`].
    pub async fn remove(&self, id: BackupId) -> Result<()> {
        self.begin_removal(id).await?.carry_out().await
    }

    /// Fails if the backup is removed or being removed. Call this after creating a volume on the
    /// backup, so that every later removal finds the volume. Waits briefly for pending removals.
    ///
    /// # Errors
    /// [`RepoErrorKind::NotFound`] if it is removed, [`RepoErrorKind::Abandoned`] while it is being
    /// removed.
    pub fn refuse_removed(&self, id: BackupId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let refused = |kind, why| RepoError::new(kind, "depend on", id.to_string(), why);
            let until = clock::now() + REMOVAL_WAIT;
            loop {
                let begun =
                    self.backend.list(&RemovalKey::of(id.0), RemovalKey::parse_record).await?;
                if self.removed_keys().await?.iter().any(|key| key.run == id.0) {
                    return Err(refused(
                        RepoErrorKind::NotFound,
                        "the backup was removed meanwhile",
                    ));
                }
                if !self.all_keys().await?.iter().any(|key| key.run == id.0) {
                    let why = "the backup was removed and collected meanwhile";
                    return Err(refused(RepoErrorKind::NotFound, why));
                }
                if begun.is_empty() {
                    return Ok(());
                }
                if clock::now() >= until {
                    let why = "the backup is being removed; if the removal was interrupted, ogee \
                        backup gc cancels it after an hour (--abandon-after)";
                    return Err(refused(RepoErrorKind::Abandoned, why));
                }
                tokio::time::sleep(REMOVAL_ASK_EVERY).await;
            }
        })
    }
}

/// Resolves removals older than `abandon_after`: completes the decided ones and abandons the rest.
/// Returns how many it abandoned.
pub(crate) async fn give_up(repo: &Repository, abandon_after: Duration) -> Result<u64> {
    let backend = &repo.backend;
    let keys = backend.list(REMOVALS, RemovalKey::parse).await?;
    if keys.is_empty() {
        return Ok(0);
    }
    let indexes = indexes(repo).await?;
    let limit = u64::try_from(abandon_after.as_millis()).unwrap_or(u64::MAX);
    let mut given_up = 0;
    for (key, is_record) in keys {
        let Some(index) = indexes.get(&key.run).filter(|_| is_record) else { continue };
        if !began_before(repo, &key, limit).await? {
            continue;
        }
        if backend.create(&key.decision(), GIVEN_UP.to_vec()).await? {
            backend.settle().await?;
            given_up += 1;
            backend.delete(&key.record()).await?;
            continue;
        }
        match decided(repo, &key).await?.as_deref() {
            Some(GO) => finish(repo, index, &key).await?,
            Some(GIVEN_UP) => backend.delete(&key.record()).await?,
            // The remover has just finished, or the decision is unknown.
            _ => {}
        }
    }
    Ok(given_up)
}

/// Deletes leftover removal records and decisions of backups that no longer exist.
pub(crate) async fn forget(repo: &Repository) -> Result<()> {
    let keys = repo.backend.list(REMOVALS, RemovalKey::parse).await?;
    if keys.is_empty() {
        return Ok(());
    }
    let indexes = indexes(repo).await?;
    for (key, is_record) in keys.into_iter().filter(|(key, _)| !indexes.contains_key(&key.run)) {
        repo.backend.delete(&if is_record { key.record() } else { key.decision() }).await?;
    }
    Ok(())
}

/// Lists the indexes by run. An index that is gone after its removal began never returns. Lists
/// twice: if a missed index lost its removal record, a lazy restore would not see the removal.
async fn indexes(repo: &Repository) -> Result<HashMap<u64, IndexKey>> {
    let mut indexes = repo.all_keys().await?;
    indexes.extend(repo.all_keys().await?);
    Ok(indexes.into_iter().map(|key| (key.run, key)).collect())
}

/// Reads a removal's decision, if there is one.
async fn decided(repo: &Repository, key: &RemovalKey) -> Result<Option<Vec<u8>>> {
    repo.backend.find(&key.decision(), BACKUP_RECORD_BYTES_MAX).await
}

/// Whether a removal began at least `limit` ms ago and is still pending.
async fn began_before(repo: &Repository, key: &RemovalKey, limit: u64) -> Result<bool> {
    let name = key.record();
    let Some(json) = repo.backend.find(&name, BACKUP_RECORD_BYTES_MAX).await? else {
        return Ok(false);
    };
    let why = "invalid removal record; if no backup is being removed, delete it";
    let record: RemovalRecord =
        serde_json::from_slice(&json).map_err(|e| RepoError::corrupt(&name, why).because(e))?;
    Ok(record.began_unix_ms.saturating_add(limit) <= clock::unix_ms())
}
