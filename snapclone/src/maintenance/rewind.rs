//! Restores a versioned bucket after an attack, so that ordinary reads see its earlier state.
//!
//! Invariant: a rewind deletes no content. It only removes and adds delete markers, and stores old
//! content again. It therefore works under Object Lock, and a rewind to the wrong time can be
//! corrected by another rewind.

use super::Maintenance;
use super::history::History;
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::BackupId;
use crate::layout::{
    BLOCKS, CATALOG, DAMAGED, INDEXES, PINS, PROFILES, REPOSITORY, parse_index_key,
};
use crate::object::ObjectVersion;
use crate::pin::BackupPin;
use crate::site::SITES;
use crate::view::{PastView, is_timeless};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::HashMap;

/// No object that Ogee writes is larger.
const OBJECT_BYTES_MAX: usize = 1 << 30;

/// The result of [`Maintenance::rewind`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RewindReport {
    /// Objects that were overwritten or marked as deleted, and are back.
    pub objects_restored: u64,
    /// Backups that did not exist at the time, and are now removed.
    pub removed: Vec<BackupId>,
}

struct Rewind<'a> {
    maintenance: &'a Maintenance<'a>,
    unix_ms: u64,
    is_dry_run: bool,
    link_dates: HashMap<BackupId, u64>,
    report: Mutex<RewindReport>,
}

impl Maintenance<'_> {
    /// Puts the repository back as it was at `unix_ms`, by the server's clock. It can be repeated.
    /// No collection may run meanwhile. A dry run changes nothing.
    ///
    /// # Errors
    /// [`RepoErrorKind::Unusable`] if the storage has no versions, or had no backup then.
    pub fn rewind(&self, unix_ms: u64, is_dry_run: bool) -> BoxFuture<'_, Result<RewindReport>> {
        Box::pin(async move {
            let backend = &self.repo.backend;
            let refused =
                |why| RepoError::new(RepoErrorKind::Unusable, "rewind", backend.url(), why);
            if !backend.is_versioned().await? {
                return Err(refused("only a bucket with versioning keeps its past"));
            }
            // This call is made only because it fails if `unix_ms` is in the future.
            backend.as_of(unix_ms).await?;
            let link_dates = self.link_dates().await?;
            let report = Mutex::default();
            let rewind = Rewind { maintenance: self, unix_ms, is_dry_run, link_dates, report };
            if !rewind.had_backups().await? {
                return Err(refused("it had no backup then; check: ogee backup ls --as-of TIME"));
            }
            if !is_dry_run {
                self.check_may_purge().await?;
            }
            // Restore each kind of object before the kinds that refer to it, so that an interrupted
            // rewind leaves no visible index without its blocks.
            for prefix in [BLOCKS, PINS, PROFILES, DAMAGED, INDEXES, CATALOG, SITES, REPOSITORY] {
                self.walk(prefix, |history| rewind.put_back(history)).await?;
            }
            Ok(rewind.report.into_inner())
        })
    }
}

impl Rewind<'_> {
    /// Corrects the date of an object's oldest version, which some servers reset when its lock is
    /// renewed. Blocks and the repository's description never change, so they count as having
    /// always existed. An index gets the date of its catalog link.
    fn with_true_dates(&self, mut history: History) -> History {
        if is_timeless(history.key()) {
            history.backdate(0);
        } else if let Some(date) = history.id_below(INDEXES).and_then(|id| self.link_dates.get(&id))
        {
            history.backdate(*date);
        }
        history
    }

    async fn had_backups(&self) -> Result<bool> {
        let view = PastView::AsOf(self.unix_ms);
        let mut indexes = self.maintenance.histories(INDEXES).await?.into_iter();
        Ok(indexes.any(|index| !view.of(&self.with_true_dates(index).0).is_empty()))
    }

    async fn put_back(&self, history: History) -> Result<()> {
        let history = self.with_true_dates(history);
        let later = history.0.iter().take_while(|v| v.stored_unix_ms > self.unix_ms).count();
        let (later, earlier) = history.0.split_at(later);
        match earlier.first().filter(|then| !then.is_delete_marker) {
            _ if later.is_empty() => Ok(()),
            Some(then) => self.restore(then, later).await,
            None => self.hide(&history).await,
        }
    }

    async fn restore(&self, then: &ObjectVersion, later: &[ObjectVersion]) -> Result<()> {
        let backend = &self.maintenance.repo.backend;
        let read = |version| backend.get_version(version, OBJECT_BYTES_MAX);
        let newest = &later[0];
        if !newest.is_delete_marker
            && newest.bytes == then.bytes
            && read(newest).await.ok() == Some(read(then).await?)
        {
            return Ok(());
        }
        self.report.lock().objects_restored += 1;
        if self.is_dry_run {
            return Ok(());
        }
        if later.iter().all(|version| version.is_delete_marker) {
            return self.maintenance.purge(&History(later.to_vec())).await.map(drop);
        }
        backend.replace(&then.key, read(then).await?).await
    }

    /// Hides an object that did not exist at the rewind time.
    async fn hide(&self, history: &History) -> Result<()> {
        let key = history.key();
        if let Some(id) = parse_index_key(key) {
            return self.remove(id, history).await;
        }
        // Keep blocks and pins, which lazily restored volumes may need. A collection deletes the
        // blocks that nothing needs.
        let stays = is_timeless(key) || BackupPin::parse(key).is_some();
        if stays || self.is_dry_run || history.newest().is_delete_marker {
            return Ok(());
        }
        self.maintenance.repo.backend.delete(key).await
    }

    async fn remove(&self, id: BackupId, history: &History) -> Result<()> {
        let repo = self.maintenance.repo;
        for version in history.contents() {
            match self.maintenance.read_index(id, version).await {
                Ok(Some(index)) if !self.is_dry_run => {
                    // This backup appeared after the rewind time, so an attacker may have forged
                    // it. Mark it as damaged, so that retention never deletes a good backup in its
                    // favour.
                    repo.backend.create(&index.key().damage_mark(), Vec::new()).await?;
                }
                Err(e) if e.kind != RepoErrorKind::Corrupt => return Err(e),
                _ => {}
            }
        }
        // Nothing to do if the backup is already removed, or its key holds a tombstone.
        let shown = repo.index(id).await;
        if matches!(shown, Ok(None)) {
            return Ok(());
        }
        // Report the backup as removed by this rewind, with one exception: its key existed before
        // the rewind time and now holds corrupt data. That is garbage written over a backup that
        // was already removed, and not a new backup.
        let is_rubbish = shown.is_err_and(|e| e.kind == RepoErrorKind::Corrupt);
        if !is_rubbish || history.0.iter().all(|version| version.stored_unix_ms > self.unix_ms) {
            self.report.lock().removed.push(id);
        }
        if self.is_dry_run { Ok(()) } else { repo.remove(id).await.map(drop) }
    }
}
