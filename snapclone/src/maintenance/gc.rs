//! Garbage collection: deletes the blocks and objects that removed backups and interrupted backup
//! runs have left behind.
//!
//! It may run concurrently with backups and other collections, and may crash or pause at any point;
//! `docs/internals/formats/backup.md` explains why that is safe. Invariants:
//! - A backup keeps its blocks while any version of its index exists.
//! - No block is deleted unless all backups were readable.
//! - The steps in [`Maintenance::collect`] must keep their order.
//! - If a listed object disappears and no other object explains why, the collection distrusts the
//!   storage and stops.

use super::history::History;
use super::survey::{LeafRef, LiveBlocks, SlotContent, Survey, SurveyedBackup, leaves_of};
use super::verdict::{GRACE_SECONDS, MaintenanceRules, is_older};
use super::{Maintenance, PARALLEL};
use crate::error::{RepoError, RepoErrorKind, Result, if_found};
use crate::index::{BackupId, encode_index};
use crate::layout::{
    BLOCKS, BackupKey, BlockRef, CATALOG, DAMAGED, DELETION_PROBE, HEARTBEATS, INDEXES, PINS,
    PROFILES, RECEIPTS, REMOVED, RUNS, index_key, parse_heartbeat,
};
use crate::repository::Repository;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_common::rng;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

/// The result of [`Maintenance::collect`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct GcReport {
    /// The number of unfinished backup runs that were abandoned, so that they can never publish.
    pub runs_given_up: u64,
    /// The number of removed backups whose last trace in the repository was deleted.
    #[serde(rename = "backups_deleted")]
    pub backups: u64,
    /// Removed backups whose data stays for now, because of an Object Lock, the grace period, or a
    /// run or volume that uses them.
    pub backups_waiting: u64,
    /// Removed backups whose data is kept, because no retention rule explains their removal, so an
    /// intruder could have removed them.
    pub distrusted: Vec<BackupId>,
    /// Backups that are now marked as damaged, because the storage has lost some of their blocks.
    pub damaged: Vec<BackupId>,
    /// Blocks deleted.
    #[serde(rename = "blocks_deleted")]
    pub blocks: u64,
    /// The bytes that the deleted blocks took in the storage.
    pub freed_bytes: u64,
    /// The number of blocks that were kept, because a backup or an unfinished run may need them.
    #[serde(rename = "blocks_kept")]
    pub kept_blocks: u64,
    /// Unneeded blocks that could not be deleted because of an Object Lock.
    pub blocks_locked: u64,
    /// Temporary files deleted.
    #[serde(rename = "temporary_deleted")]
    pub temporary: u64,
}

/// [`Maintenance::collect`] with the default rules.
pub async fn collect(repo: &Repository, abandon_after: Duration) -> Result<GcReport> {
    let rules = MaintenanceRules::new(Duration::from_secs(GRACE_SECONDS));
    Maintenance::new(repo, rules).collect(abandon_after).await
}

/// The state of one collection.
struct Collection<'a> {
    maintenance: &'a Maintenance<'a>,
    survey: Survey,
    /// The index copies under `removed/`, which a removal writes before it deletes an index.
    copies: HashMap<BackupId, History>,
    /// Removed backups whose data may be deleted once their index is gone.
    released: BTreeSet<BackupId>,
    /// Removed backups that no longer protect their blocks: their index was gone before step 4 of
    /// [`Maintenance::collect`], and no backup run or volume is known to use them.
    dead: HashSet<BackupId>,
    /// The backup runs whose unreferenced blocks may be deleted. These runs already had blocks in
    /// step 3 of [`Maintenance::collect`], and no unfinished run is known to need their blocks.
    closed: HashSet<u64>,
    /// How many of the blocks that backups need were seen while the blocks were listed for
    /// deletion. If fewer are seen than needed, the storage may have lost blocks.
    live_found: Mutex<usize>,
    report: Mutex<GcReport>,
}

impl Maintenance<'_> {
    /// Collects garbage. Backup runs that have sent no heartbeat for `abandon_after` are abandoned.
    /// If such a run is in fact still alive, it fails when it tries to publish its backup.
    ///
    /// # Errors
    /// Fails if the storage fails, the credentials lack the permission to delete, a backup is
    /// damaged, or a concurrent collection overtakes this one. Existing backups are untouched, and
    /// a retry is safe.
    pub fn collect(&self, abandon_after: Duration) -> BoxFuture<'_, Result<GcReport>> {
        Box::pin(async move {
            self.repo.backend.is_fit().await?;
            self.check_may_purge().await?;
            let receipts = self.receipts().await?;
            // 1. Find the backups whose index is gone. This must come before step 4: a backup run
            //    or a lazy restore writes its record or pin before it reads an index, so step 4
            //    will see everybody who still uses one of these backups.
            let copies = self.copies().await?;
            let mut collection = Collection {
                maintenance: self,
                survey: self.survey().await?,
                released: BTreeSet::new(),
                dead: copies.keys().copied().collect(),
                copies,
                closed: HashSet::new(),
                live_found: Mutex::default(),
                report: Mutex::default(),
            };
            collection.purge_released_indexes().await?;
            // 2. Abandon the backup runs that have stopped sending heartbeats, so that none of them
            //    can later publish a backup whose blocks we have deleted.
            collection.give_up(abandon_after).await?;
            // 3. Note which runs have stored blocks; only their blocks may be deleted. This must
            //    come before step 4, so that a run which starts too late to be seen there loses no
            //    blocks.
            collection.closed = self.runs_with_blocks().await?;
            // 4. Protect the blocks that unfinished runs and lazily restored volumes use. The
            //    listings here and in step 5 are made twice, because anything that they miss would
            //    be deleted as garbage.
            for _ in 0..2 {
                collection.spare_what_is_used().await?;
            }
            // 5. List the indexes, and then their copies under `removed/`. A backup is first a run,
            //    then an index, and finally a copy. Listing in that same order cannot miss a backup
            //    that changes its state meanwhile.
            for _ in 0..2 {
                self.add_new_slots(&mut collection.survey).await?;
                collection.copies.extend(self.copies().await?);
            }
            self.check_listable(&[INDEXES, RUNS, PINS, REMOVED, RECEIPTS]).await?;
            if !self.receipts().await?.is_subset(&receipts) {
                let why = "another collection overtook this one, which deleted no block; try again";
                let url = self.repo.backend.url();
                return Err(RepoError::new(RepoErrorKind::Unavailable, "collect", url, why));
            }
            let live = collection.live_blocks().await?;
            // 6. Delete the blocks and other objects that nothing needs.
            self.walk(BLOCKS, |block| collection.sweep_block(block, &live)).await?;
            collection.repair_catalog().await?;
            Box::pin(collection.sweep_small_objects()).await?;
            collection.delete_dead_copies().await?;
            let temporary = self.repo.backend.sweep(abandon_after).await?;
            self.repo.backend.restore_reserve().await;
            if *collection.live_found.get_mut() != live.len() {
                let marked = Box::pin(self.mark_incomplete(&collection.survey, live)).await?;
                collection.report.get_mut().damaged = marked;
            }
            Ok(GcReport { temporary, ..collection.report.into_inner() })
        })
    }

    /// Fails with [`RepoErrorKind::Denied`] unless the credentials may delete objects permanently.
    pub(crate) async fn check_may_purge(&self) -> Result<()> {
        self.repo.backend.delete(DELETION_PROBE).await?;
        self.sweep(DELETION_PROBE, &|_| true).await
    }

    async fn receipts(&self) -> Result<HashSet<String>> {
        Ok(self.histories(RECEIPTS).await?.iter().map(|receipt| receipt.key().to_owned()).collect())
    }

    async fn copies(&self) -> Result<HashMap<BackupId, History>> {
        let by_id = |copy: History| Some((copy.id_below(REMOVED)?, copy));
        Ok(self.histories(REMOVED).await?.into_iter().filter_map(by_id).collect())
    }

    async fn runs_with_blocks(&self) -> Result<HashSet<u64>> {
        let runs = Mutex::new(HashSet::new());
        let visit = |block: History| {
            runs.lock().extend(BlockRef::parse(block.key()).map(|block| block.run));
            async { Ok(()) }
        };
        self.walk(BLOCKS, visit).await?;
        Ok(runs.into_inner())
    }
}

impl Collection<'_> {
    /// In a versioned bucket, removing a backup only hides its index. This permanently deletes
    /// those hidden indexes whose removal a retention rule explains or the operator has confirmed,
    /// unless an Object Lock prevents it.
    async fn purge_released_indexes(&mut self) -> Result<()> {
        let verdict = self.maintenance.verdict(&self.survey, &[]).await?;
        let report = self.report.get_mut();
        report.distrusted.extend(verdict.distrusted);
        self.released = verdict.released;
        for (id, slot) in &self.survey.slots {
            let newest = slot.history.newest();
            if matches!(slot.content, SlotContent::Unreadable(_)) && newest.is_delete_marker {
                if self.maintenance.rules.trusts(
                    *id,
                    newest.stored_unix_ms,
                    self.survey.now_unix_ms,
                ) {
                    self.released.insert(*id);
                } else {
                    report.distrusted.push(*id);
                }
            }
        }
        let purges = stream::iter(self.released.clone()).map(|id| self.purge_index(id));
        let purged: Vec<_> = purges.buffer_unordered(PARALLEL).try_collect().await?;
        for id in purged.into_iter().flatten() {
            self.survey.slots.remove(&id);
            self.dead.insert(id);
        }
        self.dead.retain(|id| !self.survey.has_index(*id));
        let waiting =
            verdict.waiting.union(&self.released).filter_map(|id| self.survey.backup(*id));
        self.report.get_mut().backups_waiting =
            waiting.filter(|backup| backup.facts.is_removed()).count() as u64;
        Ok(())
    }

    /// Deletes all versions of a backup's index. Returns `id` if the index is gone, and `None` if a
    /// lock kept a version.
    async fn purge_index(&self, id: BackupId) -> Result<Option<BackupId>> {
        let maintenance = self.maintenance;
        (maintenance.progress)();
        let mut index = None;
        if let Some(backup) = self.survey.backup(id) {
            index = if_found(maintenance.read_index(id, &backup.version).await)?.flatten();
            maintenance.sweep(&backup.facts.key.record(), &|_| true).await?;
        }
        maintenance.repo.copy_index(id, index.as_ref()).await?;
        Ok(maintenance.purge(&self.survey.slots[&id].history).await?.then_some(id))
    }

    /// Abandons the runs that have no recent heartbeat or a damaged record. A tombstone under the
    /// run's index key prevents it from ever publishing.
    async fn give_up(&mut self, abandon_after: Duration) -> Result<()> {
        let Repository { backend, codec, .. } = self.maintenance.repo;
        let now_unix_ms = self.survey.now_unix_ms;
        let is_recent = |unix_ms| !is_older(unix_ms, abandon_after, now_unix_ms);
        let mut alive = HashSet::new();
        for heartbeat in self.maintenance.histories(HEARTBEATS).await? {
            if is_recent(heartbeat.newest().stored_unix_ms) {
                alive.extend(parse_heartbeat(heartbeat.key()));
            }
        }
        let mut has_ended_any = false;
        for run in self.maintenance.open_runs(&mut self.survey).await? {
            if run.record.is_some() && (is_recent(run.began_unix_ms) || alive.contains(&run.id)) {
                continue;
            }
            let key = index_key(run.id);
            // Write a tombstone under the run's index key. If that key already exists, the run has
            // just published its backup or was already abandoned.
            let is_given_up =
                backend.create_from_reserve(&key, encode_index(codec, &key, None)).await?;
            self.report.get_mut().runs_given_up += u64::from(is_given_up);
            has_ended_any = true;
        }
        backend.settle().await?;
        if has_ended_any {
            self.maintenance.add_new_slots(&mut self.survey).await?;
        }
        Ok(())
    }

    async fn spare_what_is_used(&mut self) -> Result<()> {
        let mut used = self.maintenance.pinned(&self.survey).await?;
        for run in self.maintenance.open_runs(&mut self.survey).await? {
            let record = run.record.ok_or_else(|| lost(run.id))?;
            for protected in record.adopted.iter().chain([&run.id.0]) {
                self.closed.remove(protected);
            }
            used.extend(record.bases);
        }
        for id in used {
            self.report.get_mut().backups_waiting += u64::from(self.dead.remove(&id));
        }
        Ok(())
    }

    /// Returns the blocks that must be kept: those of every backup that has an index, and those of
    /// the removed backups that may still be in use.
    async fn live_blocks(&mut self) -> Result<HashSet<BlockRef>> {
        self.dead.retain(|id| !self.survey.has_index(*id));
        for id in &self.survey.vanished {
            if !self.survey.slots.contains_key(id) && !self.copies.contains_key(id) {
                return Err(lost(*id));
            }
        }
        self.refuse_unreadable_indexes()?;
        let of_copies = self.leaves_of_copies().await?;
        let of_indexes = self.survey.backups().flat_map(|backup| &backup.leaves);
        let leaves = of_copies.keys().chain(of_indexes).copied().collect();
        let LiveBlocks { blocks, mut unreadable } = self.maintenance.live_blocks(leaves).await?;
        let mut failures = unreadable.extract_if(|_, e| e.kind != RepoErrorKind::Corrupt);
        if let Some((_, failure)) = failures.next() {
            return Err(failure);
        }
        self.refuse_damaged_backups(&mut unreadable).await?;
        // Stop if a removed backup that may still be in use has an unreadable leaf (a list of its
        // blocks), because we then cannot tell which blocks to keep. This can happen without any
        // damage: another collection may have deleted the leaf after the backup's last user ended.
        if let Some(id) = unreadable.keys().find_map(|leaf| of_copies.get(leaf)) {
            let why = "it is removed and incomplete, but may be in use, so no block was deleted; \
                try again when other collections, backups and its lazy restores have ended";
            return Err(RepoError::new(
                RepoErrorKind::Failure,
                "read",
                format!("backup {id}"),
                why,
            ));
        }
        Ok(blocks)
    }

    /// Marks every backup that has one of the unreadable leaves in `bad` as damaged, and then
    /// fails, because we cannot tell which blocks such a backup needs. Backups in `self.released`
    /// are exempt, because their data may be deleted anyway.
    async fn refuse_damaged_backups(&self, bad: &mut HashMap<LeafRef, RepoError>) -> Result<()> {
        let repo = self.maintenance.repo;
        let mut first = None;
        for SurveyedBackup { facts, leaves, .. } in self.survey.backups() {
            let Some(leaf) = leaves.iter().find(|leaf| bad.contains_key(leaf)) else { continue };
            // Check that the index still exists. Otherwise another collection may have deleted the
            // leaf, and the backup is not damaged.
            if !repo.backend.originals().exists(&index_key(facts.key.id)).await? {
                return Err(lost(facts.key.id));
            }
            if !self.released.contains(&facts.key.id) {
                repo.mark_damaged(&facts.key).await;
                first = first.or(Some((facts, leaf)));
            }
        }
        let Some((facts, leaf)) = first else { return Ok(()) };
        let cause = bad.remove(leaf).expect("it was found there");
        Err(unreadable(facts.key.id, facts.is_removed(), cause))
    }

    /// Fails if an index is unreadable, because its blocks are unknown. A corrupt index that is
    /// also removed is exempt, because anybody with write access could create one to block
    /// collection.
    fn refuse_unreadable_indexes(&mut self) -> Result<()> {
        let found = self.survey.slots.extract_if(.., |id, slot| {
            let SlotContent::Unreadable(error) = &slot.content else { return false };
            let is_removed = slot.history.newest().is_delete_marker;
            !(self.released.contains(id) || is_removed && error.kind == RepoErrorKind::Corrupt)
        });
        for (id, slot) in found {
            if let SlotContent::Unreadable(cause) = slot.content {
                return Err(unreadable(id, false, cause));
            }
        }
        Ok(())
    }

    async fn leaves_of_copies(&self) -> Result<HashMap<LeafRef, BackupId>> {
        let mut leaves = HashMap::new();
        for (id, copy) in &self.copies {
            if self.dead.contains(id) || self.survey.backup(*id).is_some() {
                continue;
            }
            for version in copy.contents() {
                match self.maintenance.read_index(*id, version).await {
                    Err(e) if e.kind == RepoErrorKind::Corrupt => {}
                    Err(e) if e.kind == RepoErrorKind::NotFound => return Err(lost(*id)),
                    index => leaves.extend(index?.iter().flat_map(leaves_of).map(|l| (l, *id))),
                }
            }
        }
        Ok(leaves)
    }

    async fn sweep_block(&self, history: History, live: &HashSet<BlockRef>) -> Result<()> {
        let Some(block) = BlockRef::parse(history.key()) else { return Ok(()) };
        let is_live = live.contains(&block);
        *self.live_found.lock() += usize::from(is_live && !history.newest().is_delete_marker);
        if is_live || !self.closed.contains(&block.run) {
            self.report.lock().kept_blocks += 1;
        } else if self.maintenance.purge(&history).await? {
            let mut report = self.report.lock();
            report.blocks += 1;
            report.freed_bytes += history.0.iter().map(|version| version.bytes).sum::<u64>();
        } else {
            self.report.lock().blocks_locked += 1;
        }
        Ok(())
    }

    /// Deletes the catalog links whose backup is gone, and recreates missing links of existing
    /// backups.
    async fn repair_catalog(&self) -> Result<()> {
        let listed =
            self.survey.backups().filter(|b| !b.facts.is_removed() && !b.facts.is_contested);
        let missing: HashSet<&String> = listed.flat_map(|backup| &backup.links).collect();
        let missing = &Mutex::new(missing);
        let visit = |link: History| async move {
            if !link.newest().is_delete_marker {
                missing.lock().remove(&link.newest().key);
            }
            if self.is_dangling(link.key()).await? {
                self.maintenance.purge(&link).await?;
            }
            Ok(())
        };
        self.maintenance.walk(CATALOG, visit).await?;
        let backend = &self.maintenance.repo.backend;
        let missing = std::mem::take(&mut *missing.lock());
        for link in missing {
            (self.maintenance.progress)();
            // Check the index again, so that we do not recreate the link of a backup that was
            // removed after the indexes were listed.
            if let Some(key) = BackupKey::parse(link)
                && backend.exists(&index_key(key.id)).await?
            {
                backend.create_from_reserve(link, Vec::new()).await?;
            }
        }
        backend.settle().await
    }

    async fn is_dangling(&self, link: &str) -> Result<bool> {
        let Some(BackupKey { id, .. }) = BackupKey::parse(link) else { return Ok(false) };
        if let Some(backup) = self.survey.backup(id) {
            return Ok(!backup.links.iter().any(|own| own == link));
        }
        if self.dead.contains(&id) || self.survey.slots.contains_key(&id) {
            return Ok(!self.survey.has_index(id));
        }
        // The backup may have been published after we listed the indexes, so look for its index now
        // before treating the link as dangling.
        Ok(!self.maintenance.repo.backend.originals().exists(&index_key(id)).await?)
    }

    async fn sweep_small_objects(&self) -> Result<()> {
        let Self { maintenance, survey, dead, .. } = self;
        let has_ended = |id| survey.slots.contains_key(&id) || dead.contains(&id);
        let is_over = |id: Option<BackupId>, object: &History| {
            id.is_some_and(|id| has_ended(id) || object.original().is_none())
        };
        let run_of = |record: &History| BackupKey::parse(record.key()).map(|key| key.id);
        maintenance.sweep(RUNS, &|record| is_over(run_of(record), record)).await?;
        maintenance.sweep(HEARTBEATS, &|beat| is_over(parse_heartbeat(beat.key()), beat)).await?;
        let is_dead =
            |prefix, object: &History| object.id_below(prefix).is_some_and(|id| dead.contains(&id));
        maintenance.sweep(PROFILES, &|profile| is_dead(PROFILES, profile)).await?;
        // Delete the delete markers that an interrupted purge has left.
        maintenance
            .sweep(INDEXES, &|index| is_dead(INDEXES, index) && index.original().is_none())
            .await?;
        // Keep a damage mark while its volume has any backup, because later backups may share the
        // damaged blocks.
        let disks: HashSet<_> = survey.backups().map(|backup| backup.facts.key.disk).collect();
        let is_useless = |mark: &History| {
            maintenance.rules.is_settled(mark.newest().stored_unix_ms, survey.now_unix_ms)
                && BackupKey::parse(mark.key()).is_some_and(|key| !disks.contains(&key.disk))
        };
        maintenance.sweep(DAMAGED, &is_useless).await?;
        for (pin, backup) in maintenance.pins(survey).await? {
            if backup.is_none() {
                maintenance.purge(&pin).await?;
            }
        }
        for record in maintenance.site_records(survey, &BTreeSet::new()).await?.superseded {
            maintenance.purge(&record).await?;
        }
        Ok(())
    }

    /// Deletes the index copies of dead backups, after writing a receipt.
    ///
    /// The copy under `removed/` is the last trace of a backup. Once it is gone, a concurrent
    /// collection could see neither this backup nor a newer one that shares its blocks, and delete
    /// those blocks. The receipt prevents that, because a collection that finds a new receipt stops
    /// before it deletes any block.
    async fn delete_dead_copies(&self) -> Result<()> {
        let Self { maintenance, dead, .. } = self;
        if dead.is_empty() {
            return Ok(());
        }
        let receipt = format!("{RECEIPTS}{:016x}", rng::nonzero_u64());
        maintenance.repo.backend.create_from_reserve(&receipt, Vec::new()).await?;
        let forget = |copy: History| async move {
            let is_dead = copy.id_below(REMOVED).is_some_and(|id| dead.contains(&id));
            if is_dead && maintenance.purge(&copy).await? {
                self.report.lock().backups += 1;
            }
            Ok(())
        };
        maintenance.walk(REMOVED, forget).await
    }
}

/// The error for a backup that cannot be read, so that we cannot tell which blocks it needs.
fn unreadable(id: BackupId, is_removed: bool, cause: RepoError) -> RepoError {
    let why = match cause.kind {
        RepoErrorKind::Corrupt if is_removed => {
            "it is removed and damaged, so no block was deleted (to give it up, add --trust ID)"
        }
        RepoErrorKind::Corrupt => {
            "it is damaged, so no block was deleted (to give it up: ogee backup rm ID)"
        }
        _ => return cause,
    };
    RepoError::new(cause.kind, "read", format!("backup {id}"), why).because(cause)
}

/// The error for a listed object that disappeared without an explanation.
fn lost(id: BackupId) -> RepoError {
    let why = "it disappeared during the collection; no block was deleted. If another collection \
        ran, try again; otherwise check the storage: ogee backup verify";
    RepoError::new(RepoErrorKind::Unavailable, "collect", format!("backup {id}"), why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_told_to_remove_a_damaged_backup_that_is_removed_already() {
        let advice = |is_removed| {
            let cause = RepoError::new(RepoErrorKind::Corrupt, "read", "a leaf", "bad checksum");
            unreadable(BackupId(1), is_removed, cause).why
        };
        assert!(advice(false).contains("ogee backup rm") && advice(true).contains("--trust"));
    }
}
