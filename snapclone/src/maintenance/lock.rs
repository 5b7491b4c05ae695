//! Extends the Object Locks of everything that the backups need.
//!
//! A bucket locks an object only once, when it is written, but later backups share old blocks.
//! Invariants: no lock is ever shortened. A failure on one object, whatever an intruder has done to
//! it, does not prevent the others from being locked.

use super::history::History;
use super::survey::{SlotContent, is_outage};
use super::{Maintenance, millis};
use crate::error::{RepoError, RepoErrorKind, Result, if_found};
use crate::index::BackupId;
use crate::layout::{BLOCKS, BlockRef, CATALOG, INDEXES, REPOSITORY};
use crate::object::{LockMode, ObjectLock, ObjectVersion};
use crate::site::SITES;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::HashSet;
use std::time::Duration;

/// The time that a renewal adds to the bucket's default retention period. For a backup made within
/// this time, the old blocks that it shares are locked at least as long as its new blocks.
const LOCK_MARGIN: Duration = Duration::from_secs(2 * 86_400);

/// The result of [`Maintenance::lock`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct LockReport {
    /// The number of backups that are now locked.
    pub backups: u64,
    /// Those backups are locked at least until this time, in milliseconds since 1970.
    pub until_unix_ms: u64,
    /// Objects whose lock was extended.
    pub extended: u64,
    /// Objects whose lock was long enough.
    pub unchanged: u64,
    /// The number of objects whose lock was not extended, because this server would also reset
    /// their date, which retention and rewinding rely on.
    pub skipped: u64,
    /// Removed backups that were locked, because an intruder could have removed them.
    pub distrusted: Vec<BackupId>,
    /// Backups of which only the readable parts are locked.
    pub unreadable: Vec<BackupId>,
}

struct Renewal<'a> {
    maintenance: &'a Maintenance<'a>,
    lock: ObjectLock,
    report: Mutex<LockReport>,
    first_error: Mutex<Option<RepoError>>,
}

impl Maintenance<'_> {
    /// Locks all backups for `period` from now, except those whose removal is trusted. The default
    /// is the bucket's retention period plus two days. Takes two requests per object.
    ///
    /// # Errors
    /// [`RepoErrorKind::Unusable`] if the storage has no Object Lock, or no period is known;
    /// [`RepoErrorKind::Denied`] if the keys may not lock.
    pub fn lock(&self, period: Option<Duration>) -> BoxFuture<'_, Result<LockReport>> {
        Box::pin(async move {
            let lock = self.wanted_lock(period).await?;
            let renewal = Renewal {
                maintenance: self,
                lock,
                report: Mutex::default(),
                first_error: Mutex::default(),
            };
            // Lock one object first, so that credentials without the permission fail before the
            // whole repository is read.
            for description in self.histories(REPOSITORY).await?.into_iter().take(1) {
                if let Some(original) = description.original() {
                    renewal.extend(original).await?;
                }
            }
            *renewal.report.lock() = LockReport::default();
            renewal.lock_backups().await?;
            self.check_listable(&[INDEXES]).await?;
            let report = renewal.report.into_inner();
            let report = LockReport { until_unix_ms: lock.until_unix_ms, ..report };
            renewal.first_error.into_inner().map_or(Ok(report), Err)
        })
    }

    async fn wanted_lock(&self, period: Option<Duration>) -> Result<ObjectLock> {
        let backend = &self.repo.backend;
        let refused = |why| RepoError::new(RepoErrorKind::Unusable, "lock", backend.url(), why);
        let locking = backend.locking().await?;
        let default =
            locking.ok_or_else(|| refused("it is not a bucket with Object Lock"))?.default;
        let period = period
            .or(default.map(|(_, period)| period + LOCK_MARGIN))
            .ok_or_else(|| refused("the bucket has no default retention; set one, or add --for"))?;
        let until_unix_ms = backend.server_unix_ms().await?.saturating_add(millis(period));
        // Round down to a whole second, because some servers drop fractions of a second.
        let until_unix_ms = until_unix_ms / 1000 * 1000;
        Ok(ObjectLock {
            mode: default.map_or(LockMode::Governance, |(mode, _)| mode),
            until_unix_ms,
        })
    }
}

impl Renewal<'_> {
    async fn lock_backups(&self) -> Result<()> {
        let maintenance = self.maintenance;
        let survey = maintenance.survey().await?;
        let verdict = maintenance.verdict(&survey, &[]).await?;
        let is_kept = |id| survey.backup(id).is_some() && !verdict.released.contains(&id);
        let kept: Vec<_> = survey.backups().filter(|backup| is_kept(backup.facts.key.id)).collect();
        let leaves = kept.iter().flat_map(|backup| &backup.leaves).copied().collect();
        let live = maintenance.live_blocks(leaves).await?;
        let unlisted = Mutex::new(live.blocks);
        let is_live = |block| unlisted.lock().remove(&block);
        self.renew(BLOCKS, &|block| BlockRef::parse(block.key()).is_some_and(is_live)).await?;
        self.renew(INDEXES, &|index| index.id_below(INDEXES).is_some_and(is_kept)).await?;
        let records = maintenance.site_records(&survey, &verdict.released).await?.needed;
        let mut keys: HashSet<&str> = records.iter().map(History::key).collect();
        keys.extend(kept.iter().flat_map(|backup| &backup.links).map(String::as_str));
        keys.insert(REPOSITORY);
        for prefix in [REPOSITORY, SITES, CATALOG] {
            self.renew(prefix, &|object| keys.contains(object.key())).await?;
        }
        if let Some(block) = unlisted.into_inner().iter().next() {
            let why = "a backup needs it, but it is not listed; all other objects are locked";
            let error = RepoError::new(RepoErrorKind::Corrupt, "lock", block.key(), why);
            self.first_error.lock().get_or_insert(error);
        }
        let mut report = self.report.lock();
        report.backups = kept.len() as u64;
        report.distrusted.extend(&verdict.distrusted);
        for (id, slot) in &survey.slots {
            let is_unreadable = match &slot.content {
                SlotContent::Backup(backup) => {
                    is_kept(*id) && backup.leaves.iter().any(|l| live.unreadable.contains_key(l))
                }
                SlotContent::Unreadable(_) => !slot.history.newest().is_delete_marker,
                SlotContent::Tombstone => false,
            };
            report.unreadable.extend(is_unreadable.then_some(id));
        }
        Ok(())
    }

    async fn renew(
        &self,
        prefix: &str,
        is_needed: &(dyn Fn(&History) -> bool + Sync),
    ) -> Result<()> {
        let visit = |history: History| async move {
            if !is_needed(&history) {
                return Ok(());
            }
            if self.maintenance.repo.backend.lock_moves_date(history.key()).await? {
                self.report.lock().skipped += 1;
                return Ok(());
            }
            // Lock every version of the object. An intruder may have added some, and we could tell
            // the genuine version only by reading them all.
            for version in history.contents() {
                // Ignore a missing version, because garbage collection may have deleted it since it
                // was listed.
                match if_found(self.extend(version).await) {
                    Ok(_) => {}
                    Err(e) if is_outage(&e) => return Err(e),
                    Err(e) => _ = self.first_error.lock().get_or_insert(e),
                }
            }
            Ok(())
        };
        self.maintenance.walk(prefix, visit).await
    }

    async fn extend(&self, version: &ObjectVersion) -> Result<()> {
        let backend = &self.maintenance.repo.backend;
        let present = backend.lock_of(version).await?;
        if present.is_some_and(|lock| lock.until_unix_ms >= self.lock.until_unix_ms) {
            self.report.lock().unchanged += 1;
            return Ok(());
        }
        // Keep an existing lock's mode, because changing it needs the permission to remove locks.
        let mode = present.map_or(self.lock.mode, |lock| lock.mode);
        backend.set_lock(version, ObjectLock { mode, ..self.lock }).await?;
        self.report.lock().extended += 1;
        Ok(())
    }
}
