//! Reads what a repository holds: indexes, open runs, pins, and the blocks that backups need.
//!
//! Invariant: a later version or a delete marker cannot hide an object from a survey.

use super::history::History;
use super::verdict::{BackupFacts, Verdict};
use super::{Maintenance, PARALLEL};
use crate::catalog::Scope;
use crate::error::{RepoError, RepoErrorKind, Result, if_found};
use crate::index::{BackupId, Index, REF_BYTES, decode_index, parse_leaf};
use crate::layout::{
    BackupKey, BlockRef, DAMAGED, INDEXES, PINS, RELEASED, REPOSITORY, RUNS, index_key,
    parse_index_key,
};
use crate::limits::{BACKUP_OBJECT_OVERHEAD, BACKUP_RECORD_BYTES_MAX};
use crate::object::ObjectVersion;
use crate::pin::{BackupDependents, BackupPin};
use crate::removal::INDEX_OBJECT_MAX;
use crate::repository::{BACKUP_INDEX_BYTES_MAX, Repository, twice};
use crate::run::RunRecord;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};

/// A reference to a leaf, which is a block that lists the data blocks of one part of a volume.
/// Leaves of parts that are all zeros are not stored, and have no reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LeafRef {
    block: BlockRef,
    /// The number of data blocks that the leaf lists.
    len: usize,
}

pub(super) fn leaves_of(index: &Index) -> Vec<LeafRef> {
    let leaf = |(i, block): (usize, Option<BlockRef>)| {
        Some(LeafRef { block: block.filter(|block| !block.is_zeros())?, len: index.leaf_len(i) })
    };
    index.leaf_refs().enumerate().filter_map(leaf).collect()
}

/// What maintenance remembers of an index.
#[derive(Debug)]
pub(super) struct SurveyedBackup {
    pub facts: BackupFacts,
    pub version: ObjectVersion,
    pub leaves: Vec<LeafRef>,
    pub links: Vec<String>,
}

#[derive(Debug)]
pub(super) enum SlotContent {
    Backup(Box<SurveyedBackup>),
    Tombstone,
    Unreadable(RepoError),
}

/// All versions under a backup run's index key, and what they hold. If the key exists, the run has
/// ended: it has either published an index or been abandoned with a tombstone.
#[derive(Debug)]
pub(super) struct Slot {
    pub history: History,
    pub content: SlotContent,
}

/// The indexes of a repository.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The storage's time before the first listing.
    pub now_unix_ms: u64,
    pub slots: BTreeMap<BackupId, Slot>,
    /// Runs whose index or record was listed, but was gone when it was read.
    pub vanished: HashSet<BackupId>,
    /// See [`Maintenance::link_dates`].
    link_dates: HashMap<BackupId, u64>,
}

impl Survey {
    pub(super) fn backups(&self) -> impl Iterator<Item = &SurveyedBackup> {
        self.slots.keys().filter_map(|id| self.backup(*id))
    }

    pub(super) fn backup(&self, id: BackupId) -> Option<&SurveyedBackup> {
        match &self.slots.get(&id)?.content {
            SlotContent::Backup(backup) => Some(backup),
            SlotContent::Tombstone | SlotContent::Unreadable(_) => None,
        }
    }

    /// Whether some version of the index is left, readable or not.
    pub(super) fn has_index(&self, id: BackupId) -> bool {
        self.slots.get(&id).is_some_and(|slot| !matches!(slot.content, SlotContent::Tombstone))
    }
}

/// A backup run that has begun, and has neither published its backup nor been abandoned.
#[derive(Debug)]
pub(super) struct OpenRun {
    pub id: BackupId,
    pub began_unix_ms: u64,
    /// The run's record, which names the backups and runs whose blocks it uses; `None` if the
    /// record is damaged.
    pub record: Option<RunRecord>,
}

/// The blocks that some backups need.
#[derive(Debug, Default)]
pub(super) struct LiveBlocks {
    pub blocks: HashSet<BlockRef>,
    /// The leaves that could not be read, so that their blocks are unknown.
    pub unreadable: HashMap<LeafRef, RepoError>,
}

impl Maintenance<'_> {
    pub(super) async fn survey(&self) -> Result<Survey> {
        let now_unix_ms = self.repo.backend.server_unix_ms().await?;
        let link_dates = self.link_dates().await?;
        let mut survey = Survey { now_unix_ms, link_dates, ..Survey::default() };
        self.add_new_slots(&mut survey).await?;
        Ok(survey)
    }

    /// Returns when each backup was stored, on a server that resets an object's date whenever its
    /// lock is set. The dates come from catalog links, whose locks are not renewed on such a
    /// server. Empty for other servers.
    pub(super) async fn link_dates(&self) -> Result<HashMap<BackupId, u64>> {
        let folder = self.repo.folder(&Scope::All);
        let backend = &self.repo.backend;
        if !backend.is_versioned().await? || !backend.lock_moves_date(&folder).await? {
            return Ok(HashMap::new());
        }
        let mut dates = HashMap::new();
        for link in self.histories(&folder).await? {
            if let Some((key, original)) = BackupKey::parse(link.key()).zip(link.original()) {
                let date = dates.entry(key.id).or_insert(u64::MAX);
                *date = original.stored_unix_ms.min(*date);
            }
        }
        Ok(dates)
    }

    /// Fails if an object has the same name as one of `folders`. Some servers then list nothing in
    /// that folder, so that backups would be overlooked and could lose their blocks.
    pub(super) async fn check_listable(&self, folders: &[&str]) -> Result<()> {
        for name in folders.iter().map(|folder| folder.trim_end_matches('/')) {
            if self.repo.backend.has_any_version(name).await? {
                let why =
                    "an object has this name and may hide the folder; delete all its versions";
                return Err(RepoError::new(RepoErrorKind::Failure, "list", name, why));
            }
        }
        Ok(())
    }

    /// Lists the indexes, and reads those that `survey` lacks.
    pub(super) async fn add_new_slots(&self, survey: &mut Survey) -> Result<()> {
        let survey = &Mutex::new(survey);
        let visit = |mut history: History| async move {
            let Some(id) = parse_index_key(history.key()) else { return Ok(()) };
            if history.original().is_none() || survey.lock().slots.contains_key(&id) {
                return Ok(());
            }
            if let Some(unix_ms) = survey.lock().link_dates.get(&id) {
                history.backdate(*unix_ms);
            }
            let content = match self.read_slot(id, &history).await {
                Err(e) if e.kind == RepoErrorKind::NotFound => {
                    survey.lock().vanished.insert(id);
                    return Ok(());
                }
                Err(e) if is_outage(&e) => return Err(e),
                read => read.unwrap_or_else(SlotContent::Unreadable),
            };
            survey.lock().slots.insert(id, Slot { history, content });
            Ok(())
        };
        self.walk(INDEXES, visit).await
    }

    /// Reads all versions of an index key. The oldest version that is a valid index describes the
    /// backup.
    async fn read_slot(&self, id: BackupId, history: &History) -> Result<SlotContent> {
        let mut other = None;
        let mut found: Option<(Index, SurveyedBackup)> = None;
        for version in history.contents() {
            match self.read_index(id, version).await {
                Ok(Some(index)) => {
                    let (first, backup) = found
                        .get_or_insert_with(|| (index.clone(), self.describe(&index, version)));
                    if *first != index {
                        backup.facts.is_contested = true;
                        backup.leaves.extend(leaves_of(&index));
                        backup.links.extend(self.repo.links(&index));
                    }
                }
                // A tombstone precedes any index, so the run was abandoned. This server also stores
                // conditional puts that lost the race for a key, so later versions do not count.
                Ok(None) if found.is_none() && self.first_version_wins(history).await? => {
                    return Ok(SlotContent::Tombstone);
                }
                Ok(None) => other = other.or(Some(SlotContent::Tombstone)),
                Err(e) if is_outage(&e) => return Err(e),
                Err(e) if e.kind != RepoErrorKind::Corrupt && found.is_none() => return Err(e),
                Err(e) => other = other.or(Some(SlotContent::Unreadable(e))),
            }
        }
        let Some((index, mut backup)) = found else {
            return Ok(other.expect("the key has content"));
        };
        let newest = history.newest();
        if newest.is_delete_marker || *newest != backup.version && !self.is_shown(&index).await? {
            backup.facts.removed_unix_ms = Some(newest.stored_unix_ms);
        }
        Ok(SlotContent::Backup(Box::new(backup)))
    }

    /// Whether an ordinary read, which names no version, returns exactly this index.
    async fn is_shown(&self, index: &Index) -> Result<bool> {
        match self.repo.index(index.id).await {
            Err(e) if is_outage(&e) => Err(e),
            read => Ok(read.ok().flatten().as_ref() == Some(index)),
        }
    }

    /// Whether only the first version of this key counts. That is the case on a server that also
    /// stores a failed create-if-absent as a new version.
    async fn first_version_wins(&self, history: &History) -> Result<bool> {
        let has_marker = history.0.iter().any(|version| version.is_delete_marker);
        Ok(history.0.len() > 1 && !has_marker && self.repo.backend.stores_lost_creates().await?)
    }

    fn describe(&self, index: &Index, version: &ObjectVersion) -> SurveyedBackup {
        let facts = BackupFacts {
            key: index.key(),
            parent: index.parent,
            templates: index.settings.templates.clone(),
            members: index.group.iter().flat_map(|group| group.members.clone()).collect(),
            retention: index.retention.clone(),
            stored_unix_ms: version.stored_unix_ms,
            removed_unix_ms: None,
            is_contested: false,
        };
        let links = self.repo.links(index);
        SurveyedBackup { facts, version: version.clone(), leaves: leaves_of(index), links }
    }

    /// Reads a version of an index or of its copy; `None` for a tombstone.
    pub(super) async fn read_index(
        &self,
        id: BackupId,
        version: &ObjectVersion,
    ) -> Result<Option<Index>> {
        let read = || async {
            let object = self.repo.backend.get_version(version, INDEX_OBJECT_MAX).await?;
            decode_index(&self.repo.codec, &index_key(id), &object, BACKUP_INDEX_BYTES_MAX)
        };
        twice(read).await
    }

    /// Reads the records of the runs that `survey` does not know to have ended.
    pub(super) async fn open_runs(&self, survey: &mut Survey) -> Result<Vec<OpenRun>> {
        let mut open = Vec::new();
        for history in self.histories(RUNS).await? {
            let Some(key) = BackupKey::parse(history.key()) else { continue };
            let Some(version) = history.original() else { continue };
            if survey.slots.contains_key(&key.id) {
                continue;
            }
            (self.progress)();
            let record = match if_found(twice(|| self.read_record(key, version)).await) {
                Ok(None) => {
                    survey.vanished.insert(key.id);
                    continue;
                }
                Err(e) if e.kind == RepoErrorKind::Corrupt => None,
                read => read?,
            };
            open.push(OpenRun { id: key.id, began_unix_ms: version.stored_unix_ms, record });
        }
        Ok(open)
    }

    async fn read_record(&self, key: BackupKey, version: &ObjectVersion) -> Result<RunRecord> {
        let json = self.repo.backend.get_version(version, BACKUP_RECORD_BYTES_MAX).await?;
        let record = serde_json::from_slice::<RunRecord>(&json).ok();
        let record = record.filter(|record| record.target == key);
        record.ok_or_else(|| RepoError::corrupt(&version.key, "invalid run record"))
    }

    /// Lists the pins, which protect the backups that lazily restored volumes read from, and the
    /// `.released` objects that cancel pins. Each comes with the backup that it still protects, if
    /// any.
    pub(super) async fn pins(&self, survey: &Survey) -> Result<Vec<(History, Option<BackupId>)>> {
        let all = self.histories(PINS).await?;
        let mut holding = HashMap::new();
        for history in &all {
            let newest = history.newest();
            let is_settled = self.rules.is_settled(newest.stored_unix_ms, survey.now_unix_ms);
            // A `.released` object sorts after the pin that it cancels, so that pin is already in
            // `holding`. It counts only after the grace period, because an intruder may have
            // written it.
            if let Some(pin) = history.key().strip_suffix(RELEASED) {
                if is_settled && !newest.is_delete_marker {
                    holding.remove(pin);
                }
            } else if let Some(pin) = BackupPin::parse(history.key())
                && !(is_settled && newest.is_delete_marker)
            {
                holding.insert(history.key().to_owned(), pin.backup);
            } else if let Some(backup) = history.id_below(PINS) {
                // An object with the name of a backup's pin folder may hide the pins in it, so
                // treat it as a pin.
                holding.insert(history.key().to_owned(), backup);
            }
        }
        let with_backup = |history: History| {
            let backup = holding.get(history.key().trim_end_matches(RELEASED)).copied();
            (history, backup)
        };
        Ok(all.into_iter().map(with_backup).collect())
    }

    /// The backups from which lazily restored volumes may still read, according to the pins and, if
    /// we have a cluster, its MDS.
    pub(super) async fn pinned(&self, survey: &Survey) -> Result<HashSet<BackupId>> {
        let own = BackupDependents::ask(self.mds).await?;
        let pins = self.pins(survey).await?;
        Ok(pins.into_iter().filter_map(|(_, backup)| backup).chain(own.first.into_keys()).collect())
    }

    /// Whether the repository's description is overwritten or marked as deleted.
    async fn is_defaced(&self) -> Result<bool> {
        let backend = &self.repo.backend;
        let original = backend.originals().get(REPOSITORY, BACKUP_RECORD_BYTES_MAX).await?;
        match backend.get(REPOSITORY, BACKUP_RECORD_BYTES_MAX).await {
            Err(e) if is_outage(&e) => Err(e),
            present => Ok(present.ok() != Some(original)),
        }
    }

    /// Decides which backups may be deleted. Those that are `in_use` or pinned stay.
    pub(super) async fn verdict(&self, survey: &Survey, in_use: &[BackupId]) -> Result<Verdict> {
        let mut needed = self.pinned(survey).await?;
        needed.extend(in_use);
        // Keep every backup while the repository shows signs of an attack, because recovery may
        // take longer than the grace period.
        if self.is_defaced().await? {
            needed.extend(survey.slots.keys());
        }
        let mut marks = self.histories(DAMAGED).await?;
        let is_withdrawn = |mark: &ObjectVersion| {
            mark.is_delete_marker && self.rules.is_settled(mark.stored_unix_ms, survey.now_unix_ms)
        };
        marks.retain(|mark| !is_withdrawn(mark.newest()));
        let damaged = marks.iter().filter_map(|mark| Some(BackupKey::parse(mark.key())?.id));
        let backups: Vec<_> = survey.backups().map(|backup| &backup.facts).collect();
        Ok(self.rules.judge(&backups, &damaged.collect(), &needed, survey.now_unix_ms))
    }

    /// Reads each of `leaves` once, however many backups share it.
    pub(super) async fn live_blocks(&self, leaves: HashSet<LeafRef>) -> Result<LiveBlocks> {
        let mut live = LiveBlocks::default();
        let read = |leaf| async move { (leaf, self.read_leaf(leaf).await) };
        let mut leaves = stream::iter(leaves).map(read).buffer_unordered(PARALLEL);
        while let Some((leaf, blocks)) = leaves.next().await {
            (self.progress)();
            live.blocks.insert(leaf.block);
            match blocks {
                Ok(blocks) => live.blocks.extend(blocks.iter().filter(|block| !block.is_zeros())),
                Err(e) if is_outage(&e) => return Err(e),
                Err(e) => drop(live.unreadable.insert(leaf, e)),
            }
        }
        Ok(live)
    }

    /// Reads a leaf, from an older version if necessary. The leaf's address is a hash of its
    /// content, so any version that matches is genuine.
    async fn read_leaf(&self, LeafRef { block, len }: LeafRef) -> Result<Vec<BlockRef>> {
        let content = match self.repo.block(block, len * REF_BYTES).await {
            Err(e) if !is_outage(&e) => {
                self.hidden_block(block, len * REF_BYTES).await?.ok_or(e)?
            }
            read => read?,
        };
        parse_leaf(&content, len).ok_or_else(|| RepoError::corrupt(&block.key(), "invalid leaf"))
    }

    async fn hidden_block(&self, block: BlockRef, len: usize) -> Result<Option<Vec<u8>>> {
        let Repository { backend, codec, .. } = self.repo;
        let key = block.key();
        let Some(history) = self.histories(&key).await?.into_iter().next() else { return Ok(None) };
        for version in history.contents() {
            let object = backend.get_version(version, len + BACKUP_OBJECT_OVERHEAD).await;
            match object.and_then(|object| codec.decode(&key, &object, len)) {
                Ok(content) if codec.address(&[&content]) == block.address => {
                    return Ok(Some(content));
                }
                Err(e) if is_outage(&e) => return Err(e),
                _ => {}
            }
        }
        Ok(None)
    }
}

/// Whether the storage as a whole has failed. Other errors may concern only a single object, and an
/// intruder can cause those.
pub(super) fn is_outage(error: &RepoError) -> bool {
    matches!(error.kind, RepoErrorKind::Unavailable | RepoErrorKind::NoStorage)
}
