//! Removes a backup, and finds the older backups that expire because a policy has made a new one.
//!
//! A backup is removed when its index is deleted, so access keys that may not delete cannot remove
//! one.
//!
//! Invariant: the index is copied to `removed/` before it is deleted, because a backup run or a
//! lazy restore may have started to use the backup a moment earlier. Both announce themselves (by a
//! run record or a pin) before they look for the backup. A collection therefore sees them, and
//! learns from the copy which blocks they need. While the index exists, the copy is ignored.

use crate::catalog::{Linked, PAGE_KEYS, Scope, Start, children_folder};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::{BackupId, Index, decode_index, encode_index};
use crate::layout::{BackupKey, DAMAGED, index_key, removed_key};
use crate::limits::{BACKUP_OBJECT_OVERHEAD, BACKUP_RECORD_BYTES_MAX};
use crate::repository::{BACKUP_INDEX_BYTES_MAX, IndexSlot, Repository};
use crate::resolve::cluster_of;
use crate::retention::Candidate;
use futures_util::future::BoxFuture;
use ogee_client::MdsClient;
use ogee_common::clock;
use ogee_common::id::VolumeId;
use ogee_common::owner::DiskId;
use ogee_proto::mds::{LastBackup, ListProtectionRequest, NoteBackupRequest, Protection};
use std::collections::{HashMap, HashSet};
use std::error::Error;

/// The maximum size in bytes of an index as it is stored, with its header and encryption overhead.
pub(crate) const INDEX_OBJECT_MAX: usize = BACKUP_INDEX_BYTES_MAX + BACKUP_OBJECT_OVERHEAD;
/// Maximum number of a volume's backups that one new backup removes. Later backups, or a prune,
/// remove the rest.
const DISPLACED_MAX: usize = 8;
/// For this many of a volume's newest backups, we read the index to check that the backup exists
/// before relying on it, for example to let older backups expire.
const CONFIRMED_MAX: usize = 8;

/// A backup whose index has been copied to `removed/`, and may now be deleted.
pub(crate) struct BegunRemoval {
    id: BackupId,
    /// `None` if the index is damaged.
    index: Option<Box<Index>>,
}

impl Repository {
    /// Removes a backup, intact or damaged. Ask [`Repository::why_needed`] first. Returns its key,
    /// unless its index was damaged.
    ///
    /// # Errors
    /// [`RepoErrorKind::NotFound`]; [`RepoErrorKind::Denied`] if the keys may not delete.
    pub fn remove(&self, id: BackupId) -> BoxFuture<'_, Result<Option<BackupKey>>> {
        Box::pin(async move { self.finish_removal(self.begin_removal(id).await?).await })
    }

    /// The first half of [`Repository::remove`], after which the backup is still intact. It deletes
    /// one object and writes another, so append-only or read-only credentials fail here, before
    /// anything is lost.
    pub(crate) async fn begin_removal(&self, id: BackupId) -> Result<BegunRemoval> {
        let index = match self.published(id).await {
            Ok(IndexSlot::Index(index)) => Some(index),
            // Never delete a tombstone, because its abandoned run could then still publish.
            Ok(IndexSlot::GivenUp | IndexSlot::Gone) => return Err(no_such("remove", id)),
            Err(e) if e.kind == RepoErrorKind::Corrupt => None,
            Err(e) => return Err(e),
        };
        if let Some(index) = &index {
            // Delete the record of the run that made this backup, in case it still exists. Once the
            // index is gone, that record would look like a backup in progress.
            self.backend.delete(&index.key().record()).await?;
        }
        self.copy_index(id, index.as_deref()).await?;
        Ok(BegunRemoval { id, index })
    }

    /// Deletes the index, which removes the backup. Returns what [`Repository::remove`] returns.
    pub(crate) async fn finish_removal(&self, begun: BegunRemoval) -> Result<Option<BackupKey>> {
        self.backend.delete(&index_key(begun.id)).await?;
        self.backend.settle().await?;
        let Some(index) = begun.index else { return Ok(None) };
        self.unlink(&index).await?;
        Ok(Some(index.key()))
    }

    /// Tells the cluster that a backup is removed or damaged, and which is now its volume's last
    /// good one. `name` is the cluster's name for this repository. A failure is only logged.
    pub fn report_loss<'a>(
        &'a self,
        lost: &'a BackupKey,
        mds: &'a MdsClient,
        name: &'a str,
    ) -> BoxFuture<'a, ()> {
        Box::pin(log_failure(lost.id, async move {
            if cluster_of(Some(mds), name).await? == lost.disk.cluster {
                self.replace_last_good(lost.disk, lost.id, mds, name).await?;
            }
            Ok(())
        }))
    }

    /// Like [`Repository::report_loss`], for a backup whose index is unreadable. Searches all
    /// volumes of the cluster for it.
    pub fn report_unreadable<'a>(
        &'a self,
        lost: BackupId,
        mds: &'a MdsClient,
        name: &'a str,
    ) -> BoxFuture<'a, ()> {
        let has_it = move |volume: &&Protection| {
            volume.last_backup.as_ref().is_some_and(|last| last.backup == lost.0)
        };
        Box::pin(log_failure(lost, async move {
            let cluster = cluster_of(Some(mds), name).await?;
            let mut next = Some(0);
            while let Some(after) = next {
                let request = ListProtectionRequest { after, ..ListProtectionRequest::default() };
                let page = mds.list_protection(request).await?;
                if let Some(found) = page.volumes.iter().find(has_it) {
                    let disk = DiskId { cluster, volume: VolumeId(found.volume), snapshot: None };
                    return self.replace_last_good(disk, lost, mds, name).await;
                }
                next = page.next_after;
            }
            Ok(())
        }))
    }

    async fn replace_last_good(
        &self,
        disk: DiskId,
        lost: BackupId,
        mds: &MdsClient,
        name: &str,
    ) -> Reported {
        let note = |id: BackupId, snapshot_unix_ms, is_lost| {
            let backup = LastBackup { repository: name.to_owned(), backup: id.0, snapshot_unix_ms };
            let volume = disk.volume.0;
            mds.note_backup(NoteBackupRequest { volume, backup: Some(backup), is_lost })
        };
        note(lost, 0, true).await?;
        let scope = Scope::Volume(disk);
        for entry in self.entries(&scope, Start::At(clock::unix_ms()), CONFIRMED_MAX).await? {
            let exists = matches!(self.follow(&entry.key).await?, Linked::Index(_));
            if exists && entry.key.id != lost && !self.is_damaged(&entry.key).await? {
                note(entry.key.id, entry.key.snapshot_unix_ms, false).await?;
                break;
            }
        }
        Ok(())
    }

    /// Durably stores the copy of an index that is about to be deleted; `None` for a damaged one.
    pub(crate) async fn copy_index(&self, id: BackupId, index: Option<&Index>) -> Result<()> {
        let object = encode_index(&self.codec, &index_key(id), index);
        let key = removed_key(id);
        if !self.backend.create_from_reserve(&key, object.clone()).await?
            && index.is_some()
            && self.removed_index(id).await.ok().flatten().as_ref() != index
        {
            self.backend.replace(&key, object).await?;
        }
        self.backend.settle().await
    }

    async fn removed_index(&self, id: BackupId) -> Result<Option<Index>> {
        let copy = self.backend.present().find(&removed_key(id), INDEX_OBJECT_MAX).await?;
        let Some(copy) = copy else { return Ok(None) };
        decode_index(&self.codec, &index_key(id), &copy, BACKUP_INDEX_BYTES_MAX)
    }

    /// Like [`Repository::backup`], for a backup that a volume depends on. Falls back to the
    /// index's copy, because the backup may have been removed while the volume was being created.
    pub async fn backing_index(&self, id: BackupId) -> Result<Index> {
        match self.index(id).await? {
            Some(index) => Ok(index),
            None => self.removed_index(id).await?.ok_or_else(|| no_such("find", id)),
        }
    }

    /// Fails with [`RepoErrorKind::NotFound`] if the backup is removed. Call this after creating a
    /// volume on the backup and after [`Repository::pin`]. If it succeeds, the backup's blocks stay
    /// as long as the pin does.
    pub async fn refuse_removed(&self, id: BackupId) -> Result<()> {
        let why = "the backup was removed meanwhile";
        let removed = || RepoError::new(RepoErrorKind::NotFound, "depend on", id.to_string(), why);
        self.index(id).await?.map(drop).ok_or_else(removed)
    }

    /// Whether the backup of a clone names this one as its parent. Takes one request.
    pub async fn is_parent(&self, id: BackupId) -> Result<bool> {
        Ok(!self.entries_in(&children_folder(id), "", 1).await?.is_empty())
    }

    /// Finds backups that have expired by the rules of `new`, the backups that a policy has just
    /// made of one volume or one group. The number of requests per volume is bounded.
    ///
    /// This trusts the catalog, so it is meant to run with the same credentials that wrote the
    /// catalog. A run deletes its own record when it publishes. If the record of a new backup still
    /// exists, the credentials evidently cannot delete, so this returns nothing.
    pub fn displaced_by<'a>(&'a self, new: &'a [Index]) -> BoxFuture<'a, Result<Vec<BackupKey>>> {
        Box::pin(async move {
            let mut group = Vec::new();
            for newest in new {
                let record = newest.key().record();
                if self.backend.find(&record, BACKUP_RECORD_BYTES_MAX).await?.is_some() {
                    return Ok(Vec::new());
                }
                group.push(Series::list(self, newest).await?);
            }
            if group.iter().all(|series| series.expired(&group).is_empty()) {
                return Ok(Vec::new());
            }
            for series in &mut group {
                series.find_unfit(self).await?;
            }
            let mut displaced = Vec::new();
            for series in &group {
                for key in series.expired(&group).into_iter().take(DISPLACED_MAX) {
                    // Check the link against the index, because a link may misdescribe its backup.
                    let is_true = !matches!(self.follow(&key).await?, Linked::Nothing);
                    if is_true && !self.is_parent(key.id).await? {
                        displaced.push(key);
                    }
                }
            }
            Ok(displaced)
        })
    }
}

/// The result of telling the MDS that a backup is removed or damaged.
type Reported = std::result::Result<(), Box<dyn Error + Send + Sync>>;

async fn log_failure(backup: BackupId, report: impl Future<Output = Reported>) {
    if let Err(error) = report.await {
        tracing::warn!(target: "controlpath", %backup, %error, "cannot tell the MDS");
    }
}

fn no_such(verb: &'static str, id: BackupId) -> RepoError {
    RepoError::new(RepoErrorKind::NotFound, verb, id.to_string(), "no such backup")
}

/// The most recent backups that one policy has made of one volume, as input for its retention
/// rules.
struct Series<'a> {
    newest: &'a Index,
    /// The backups, newest first. Those dated after `newest` are left out, because a clock must
    /// have been wrong.
    keys: Vec<BackupKey>,
    /// The backups that belong to a group, by their consistency point.
    points: HashMap<u64, BackupId>,
    /// The backups that are damaged or gone, and so must not make older backups expire.
    unfit: HashSet<BackupId>,
}

impl<'a> Series<'a> {
    async fn list(repo: &Repository, newest: &'a Index) -> Result<Self> {
        let scope = Scope::Volume(newest.disk);
        let older = repo.entries(&scope, Start::After(newest.key()), PAGE_KEYS).await?;
        let mut keys = vec![newest.key()];
        keys.extend(older.iter().map(|entry| entry.key));
        keys.retain(|key| key.reason == newest.reason && key.disk == newest.disk);
        let points = keys.iter().filter(|key| key.point != 0).map(|k| (k.point, k.id)).collect();
        Ok(Self { newest, keys, points, unfit: HashSet::new() })
    }

    async fn find_unfit(&mut self, repo: &Repository) -> Result<()> {
        let folder = format!("{DAMAGED}{}/", self.newest.disk);
        let marks = repo.entries_in(&folder, "", PAGE_KEYS).await?;
        self.unfit.extend(marks.iter().map(|mark| mark.key.id));
        for key in self.keys.iter().take(CONFIRMED_MAX).skip(1) {
            if !matches!(repo.follow(key).await?, Linked::Index(_)) {
                self.unfit.insert(key.id);
            }
        }
        Ok(())
    }

    /// Whether this series' backup of a consistency point counts towards retention; `None` if it
    /// has no such backup.
    fn counts_at(&self, point: u64) -> Option<bool> {
        self.points.get(&point).map(|id| !self.unfit.contains(id))
    }

    fn expired(&self, group: &[Self]) -> Vec<BackupKey> {
        let Some(retention) = &self.newest.retention else { return Vec::new() };
        let candidate = |key: &BackupKey| Candidate {
            unix_ms: key.snapshot_unix_ms,
            counts: !self.unfit.contains(&key.id),
            group_counts: group
                .iter()
                .try_fold(true, |all, member| Some(member.counts_at(key.point)? && all)),
        };
        let expired = retention.judge(&self.keys.iter().map(candidate).collect::<Vec<_>>());
        self.keys.iter().zip(expired).filter_map(|(key, expired)| expired.then_some(*key)).collect()
    }
}
