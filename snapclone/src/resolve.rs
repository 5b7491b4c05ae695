//! Resolves what a user has entered to backups, and lists backups. Commands, tasks and the REST API
//! all use this module.
//!
//! A user gives a backup's id or its first digits, a disk id, or a volume's name. A name stands for
//! the volume that has it now in the user's cluster, and for every volume backed up under it.
//!
//! Invariants: a name that could mean two volumes resolves to no backup. An older backup is never
//! substituted for one that cannot be read or is marked as damaged. No answer to a tenant names or
//! counts the backups of others.

use crate::catalog::{Linked, PAGE_KEYS, Scope, Start};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::{BackupId, BackupReason, Index};
use crate::layout::{BackupKey, INDEXES, parse_index_key};
use crate::limits::BACKUP_BLOCKS_PARALLEL;
use crate::repository::Repository;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::id::VolumeId;
use ogee_common::name::{id_text, parse_id};
use ogee_common::owner::{DiskId, cluster_prefix};
use ogee_proto::access::top_folder;
use ogee_proto::{MdsErrorKind, mds as m};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

/// The fewest digits that are taken as the start of an id.
const ID_DIGITS_MIN: usize = 4;
/// The most backup ids that are examined when a user gives only the first digits of one.
const IDS_MAX: usize = 64;
/// The most volumes that are looked up when several have been backed up under the same name.
const NAMESAKES_MAX: usize = 64;
/// The most volumes that the error for an ambiguous name lists.
const NAMESAKES_SHOWN: usize = 8;

/// The context in which a name is resolved. The default has only the repository, and no cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct Asker<'a> {
    /// The cluster in which to look up the current names of volumes.
    pub mds: Option<&'a MdsClient>,
    /// Confines the answers to this tenant of that cluster.
    pub tenant: Option<&'a str>,
}

/// A backup in a listing.
#[derive(Debug, Clone)]
pub struct ListedBackup {
    /// What the catalog says.
    pub key: BackupKey,
    /// The backup's index, or `None` if the index is damaged.
    pub index: Option<Index>,
    /// Whether the index is damaged, or somebody has found damage in the blocks.
    pub is_damaged: bool,
}

/// A part of a listing, newest first.
#[derive(Debug, Clone, Default)]
pub struct BackupPage {
    /// The backups.
    pub backups: Vec<ListedBackup>,
    /// If older backups follow, the key to pass to [`Start::After`] for the next page.
    pub next: Option<BackupKey>,
}

impl Repository {
    /// [`Repository::resolve`] without a cluster.
    pub fn find<'a>(&'a self, text: &'a str) -> BoxFuture<'a, Result<Index>> {
        self.resolve(text, &Asker { mds: None, tenant: None })
    }

    /// Finds a backup by its id or the first digits of that, or the newest one of `VOLUME` or
    /// `VOLUME@SNAPSHOT`. `VOLUME` is a name or a disk id.
    ///
    /// # Errors
    /// [`RepoErrorKind::NotFound`]. [`RepoErrorKind::Unusable`] if the text has two meanings.
    /// [`RepoErrorKind::Corrupt`] if an unreadable index may be the one.
    /// [`RepoErrorKind::Unavailable`] also if the MDS fails; see [`RepoError::is_of_cluster`].
    pub fn resolve<'a>(
        &'a self,
        text: &'a str,
        asker: &'a Asker<'a>,
    ) -> BoxFuture<'a, Result<Index>> {
        Box::pin(
            async move { Resolver::new(self, asker).await?.resolve(text, IfMarked::Accept).await },
        )
    }

    /// Like [`Repository::resolve`], for a caller that needs all of the backup's data.
    ///
    /// # Errors
    /// Also [`RepoErrorKind::Corrupt`] if `text` names a volume whose newest backup is marked as
    /// damaged. The error gives the ids among which the user can choose. An id is never refused,
    /// because the mark may be forged or outdated.
    pub fn resolve_to_restore<'a>(
        &'a self,
        text: &'a str,
        asker: &'a Asker<'a>,
    ) -> BoxFuture<'a, Result<Index>> {
        Box::pin(
            async move { Resolver::new(self, asker).await?.resolve(text, IfMarked::Refuse).await },
        )
    }

    /// Like [`Repository::resolve`], but a whole id also finds a backup with a damaged index.
    pub async fn resolve_id(&self, text: &str, asker: &Asker<'_>) -> Result<BackupId> {
        match (self.resolve(text, asker).await, text.parse()) {
            (Err(e), Ok(id)) if e.kind == RepoErrorKind::Corrupt => Ok(id),
            (found, _) => Ok(found?.id),
        }
    }

    /// Returns a backup as a listing shows it. Takes one request.
    pub async fn listed(&self, index: Index) -> Result<ListedBackup> {
        let key = index.key();
        Ok(ListedBackup { key, index: Some(index), is_damaged: self.is_damaged(&key).await? })
    }

    /// Lists up to `limit` backups, at one read each: all that `asker` may see, or those of every
    /// volume that the name or disk id `volume` can mean.
    ///
    /// # Errors
    /// [`RepoErrorKind::Unusable`] if dozens of volumes had that name. The MDS or storage fails.
    pub fn list<'a>(
        &'a self,
        volume: Option<&'a str>,
        start: Start,
        limit: usize,
        asker: &'a Asker<'a>,
    ) -> BoxFuture<'a, Result<BackupPage>> {
        Box::pin(async move { Resolver::new(self, asker).await?.list(volume, start, limit).await })
    }

    /// The last readable backup of the state volume of each VM, of all tenants and clusters. The
    /// catalog does not know VMs, so this lists all of it, and reads one index for each volume that
    /// was backed up in a group.
    pub fn last_of_vm_states(&self) -> BoxFuture<'_, Result<Vec<Index>>> {
        Box::pin(async move {
            let entries = self.entries(&Scope::All, Start::Newest, usize::MAX).await?;
            let mut by_disk = BTreeMap::<DiskId, Vec<BackupKey>>::new();
            for entry in entries {
                if entry.key.point != 0 {
                    by_disk.entry(entry.key.disk).or_default().push(entry.key);
                }
            }
            let reads = stream::iter(by_disk.into_values()).map(|keys| self.first_readable(keys));
            let mut reads = reads.buffered(BACKUP_BLOCKS_PARALLEL);
            let mut states = Vec::new();
            while let Some(index) = reads.try_next().await? {
                states.extend(index.filter(|index| index.settings.is_vm_state()));
            }
            Ok(states)
        })
    }

    async fn first_readable(&self, keys: Vec<BackupKey>) -> Result<Option<Index>> {
        for key in keys {
            if let Linked::Index(index) = self.follow(&key).await? {
                return Ok(Some(*index));
            }
        }
        Ok(None)
    }
}

impl RepoError {
    /// Whether the error came from the cluster's lookup of a name, rather than from the repository.
    pub fn is_of_cluster(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.is::<MdsCallError>())
    }
}

/// A tenant of a particular cluster. Another cluster may have an unrelated tenant of the same name.
#[derive(Debug, Clone, Copy)]
struct Tenant<'a> {
    cluster: u64,
    name: &'a str,
    /// When an earlier tenant of this name was removed from that cluster.
    former_removed_unix_ms: Option<u64>,
}

impl<'a> Tenant<'a> {
    async fn ask(mds: Option<&MdsClient>, name: &'a str) -> Result<Self> {
        let cluster = cluster_of(mds, name).await?;
        let list = mds.expect("the cluster has answered").list_tenants().await;
        let all = list.map_err(|e| cluster_failed(name, e))?.tenants;
        let missing = || RepoError::new(RepoErrorKind::NotFound, "find", name, "no such tenant");
        let found = all.iter().find(|tenant| tenant.name == name).ok_or_else(missing)?;
        Ok(Self { cluster, name, former_removed_unix_ms: found.former_removed_unix_ms })
    }

    /// Whether a backup was made for an earlier tenant that had the same name.
    fn came_after(self, key: &BackupKey) -> bool {
        key.disk.cluster == self.cluster
            && self.former_removed_unix_ms.is_some_and(|then| key.snapshot_unix_ms <= then)
    }

    fn scope(self) -> Scope {
        Scope::Tenant { cluster: self.cluster, name: self.name.to_owned() }
    }
}

/// The volume that currently has the name being resolved.
#[derive(Debug)]
struct PresentVolume {
    disk: DiskId,
    created_unix_ms: u64,
    /// The volumes that it was restored from, directly or not.
    origins: Vec<DiskId>,
    /// The disk id of one of its `origins`, if the volume has adopted that id as its own.
    adopted: Option<DiskId>,
    path: String,
}

impl PresentVolume {
    /// A volume that is only known by its ids.
    fn unknown(disk: DiskId, adopted: Option<DiskId>) -> Self {
        let origins = Vec::from_iter(adopted);
        Self { disk, created_unix_ms: u64::MAX, origins, adopted, path: String::new() }
    }
}

/// The volumes that a name or disk id entered by a user can refer to.
#[derive(Debug, Default)]
struct Namesakes {
    /// The one that has the name now, or that the text gives by id.
    present: Option<PresentVolume>,
    /// For every other volume that was backed up under this name, its last such backup. Newest
    /// first.
    others: Vec<BackupKey>,
    /// Whether the lookup stopped at its limit, so that `others` may be incomplete.
    is_cut_off: bool,
}

impl Namesakes {
    fn only(disk: DiskId) -> Self {
        let present = PresentVolume::unknown(disk, None);
        Self { present: Some(present), ..Self::default() }
    }

    fn disks(&self) -> Vec<DiskId> {
        let present = self.present.iter().map(|volume| volume.disk);
        present.chain(self.others.iter().map(|key| key.disk)).collect()
    }

    /// Whether all these volumes are really one disk, so that the name is not ambiguous. A restored
    /// volume counts as the same disk as its original, unless the original was backed up again
    /// after the restore.
    fn are_one(&self) -> bool {
        let is_one = match &self.present {
            None => self.others.len() <= 1,
            Some(present) => self.others.iter().all(|key| {
                present.origins.contains(&key.disk)
                    && key.snapshot_unix_ms <= present.created_unix_ms
            }),
        };
        is_one && !self.is_cut_off
    }

    fn refusal(self, name: &str) -> RepoError {
        let why = "several volumes have had this name; give a disk id or a backup's id instead";
        RepoError::new(RepoErrorKind::Unusable, "find", name, why).because(self)
    }
}

impl fmt::Display for Namesakes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let present = self.present.as_ref().map(|volume| volume.disk);
        let mut parts = Vec::from_iter(present.map(|disk| format!("{disk} (has the name now)")));
        for BackupKey { disk, snapshot_unix_ms, id, .. } in self.others.iter().take(NAMESAKES_SHOWN)
        {
            let is_foreign = present.is_some_and(|present| present.cluster != disk.cluster);
            let place = if is_foreign { "in another cluster, " } else { "" };
            let time = timestamp(*snapshot_unix_ms);
            parts.push(format!("{disk} ({place}backup {id} of {time})"));
        }
        if self.is_cut_off || self.others.len() > NAMESAKES_SHOWN {
            parts.push("and more: ogee backup ls --all".to_owned());
        }
        f.write_str(&parts.join(", "))
    }
}

impl std::error::Error for Namesakes {}

fn timestamp(unix_ms: u64) -> jiff::Timestamp {
    jiff::Timestamp::from_second((unix_ms / 1000).cast_signed()).unwrap_or(jiff::Timestamp::MAX)
}

/// What to do if a volume's newest backup is marked as damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IfMarked {
    Accept,
    Refuse,
}

/// The backups that a user can name instead of a volume whose newest backup is marked as damaged.
#[derive(Debug)]
struct Alternatives {
    marked: BackupKey,
    /// The newest backup without a mark.
    older: Option<BackupKey>,
}

impl fmt::Display for Alternatives {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.older {
            Some(BackupKey { id, snapshot_unix_ms, .. }) => {
                let time = timestamp(snapshot_unix_ms);
                write!(f, "to get the older data of {time}, name the backup {id} instead")?;
            }
            None => f.write_str("there is no older backup without a mark")?,
        }
        let (id, time) = (self.marked.id, timestamp(self.marked.snapshot_unix_ms));
        write!(f, "; to try the damaged backup of {time} anyway, name {id}")
    }
}

impl std::error::Error for Alternatives {}

/// The state for resolving one name or making one listing, on behalf of one caller.
struct Resolver<'a> {
    repo: &'a Repository,
    mds: Option<&'a MdsClient>,
    tenant: Option<Tenant<'a>>,
}

impl<'a> Resolver<'a> {
    async fn new(repo: &'a Repository, asker: &Asker<'a>) -> Result<Self> {
        let tenant = match asker.tenant {
            Some(name) => Some(Tenant::ask(asker.mds, name).await?),
            None => None,
        };
        Ok(Self { repo, mds: asker.mds, tenant })
    }

    async fn resolve(&self, text: &str, if_marked: IfMarked) -> Result<Index> {
        let unclear = |why| RepoError::new(RepoErrorKind::Unusable, "find", text, why);
        let mut by_id = self.by_id(text).await?;
        if text.parse::<BackupId>().is_ok() {
            // Text that is a complete backup id is never tried as a volume name, even if no such
            // backup exists any more.
            return by_id.pop().unwrap_or_else(|| Err(self.missing(text)));
        }
        let (name, snapshot) = text.split_once('@').map_or((text, None), |(n, s)| (n, Some(s)));
        let volumes = self.namesakes(name).await?;
        let disks = volumes.disks();
        match by_id.pop() {
            // A volume name such as db01 is also a valid start of a hexadecimal id.
            Some(_) if !disks.is_empty() => Err(unclear(
                "it is both a volume and the start of a backup's id; use the whole id or the \
                 disk id; see: ogee backup ls",
            )),
            Some(_) if !by_id.is_empty() => Err(unclear("ambiguous backup id; use more digits")),
            Some(found) => found,
            None if !volumes.are_one() => Err(volumes.refusal(name)),
            None => self.newest(text, &disks, snapshot, if_marked).await,
        }
    }

    fn missing(&self, text: &str) -> RepoError {
        let why = match self.tenant {
            Some(_) => "the tenant has no backup of this name",
            None => "no such backup; see: ogee backup ls",
        };
        RepoError::new(RepoErrorKind::NotFound, "find", text, why)
    }

    /// The backups whose ids start with `text`, with an error for each damaged index.
    async fn by_id(&self, text: &str) -> Result<Vec<Result<Index>>> {
        let mut found = Vec::new();
        for id in self.ids(text).await? {
            match self.repo.index(id).await {
                Ok(Some(index)) if self.may_see(&index).await? => found.push(Ok(index)),
                Err(e) if e.kind != RepoErrorKind::Corrupt => return Err(e),
                Err(e) if self.tenant.is_none() => found.push(Err(e)),
                _ => {}
            }
        }
        Ok(found)
    }

    async fn ids(&self, text: &str) -> Result<Vec<BackupId>> {
        if let Ok(id) = text.parse() {
            return Ok(vec![id]);
        }
        let is_hexadecimal = text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hexadecimal || !(ID_DIGITS_MIN..16).contains(&text.len()) {
            return Ok(Vec::new());
        }
        let start = format!("{INDEXES}{text}");
        let page = self.repo.backend.page(INDEXES, Some(&start), IDS_MAX).await?;
        let matching = page.iter().filter(|object| object.key.starts_with(&start));
        Ok(matching.filter_map(|object| parse_index_key(&object.key)).collect())
    }

    async fn namesakes(&self, name: &str) -> Result<Namesakes> {
        if let Some(disk) = name.parse().ok().or_else(|| DiskId::from_path(name)) {
            return self.bearers(disk).await;
        }
        if let Some(id) = parse_id(name) {
            let cluster = cluster_of(self.mds, name).await?;
            return Ok(Namesakes::only(DiskId { cluster, volume: VolumeId(id), snapshot: None }));
        }
        let name = name.strip_prefix('/').unwrap_or(name);
        if self.tenant.is_some_and(|tenant| top_folder(name) != Some(tenant.name)) {
            return Ok(Namesakes::default());
        }
        let present = self.present(name).await?;
        let mut others = self.repo.named(name, NAMESAKES_MAX).await?;
        let is_cut_off = others.len() == NAMESAKES_MAX;
        others.retain(|key| present.as_ref().is_none_or(|volume| volume.disk != key.disk));
        if let Some(tenant) = self.tenant {
            let origins = present.as_ref().map_or(&[][..], |volume| &volume.origins);
            others.retain(|key| key.disk.cluster == tenant.cluster || origins.contains(&key.disk));
            others.retain(|key| !tenant.came_after(key));
        }
        if let Some(present) = &present {
            let predecessors = self.predecessors(present).await?;
            others.retain(|key| predecessors.iter().all(|known| known.disk != key.disk));
            others.extend(predecessors);
        }
        others.sort_by_key(|key| Reverse(*key));
        Ok(Namesakes { present, others, is_cut_off })
    }

    /// The volumes that have had a disk id. A restored volume can adopt that of its origin.
    async fn bearers(&self, disk: DiskId) -> Result<Namesakes> {
        let Some(native) = self.adopter(disk).await? else { return Ok(Namesakes::only(disk)) };
        let deleted = PresentVolume::unknown(native, Some(disk));
        let present = self.present(&id_text(native.volume.0)).await?.unwrap_or(deleted);
        let others = self.predecessors(&present).await?;
        Ok(Namesakes { present: Some(present), others, is_cut_off: false })
    }

    /// If `present` has adopted the disk id of a volume that it was restored from, returns the last
    /// backup of each earlier volume in that chain of restores, whatever its name was.
    async fn predecessors(&self, present: &PresentVolume) -> Result<Vec<BackupKey>> {
        let Some(disk) = present.adopted else { return Ok(Vec::new()) };
        let mut earlier = present.origins.clone();
        earlier.truncate(earlier.iter().take_while(|origin| **origin != disk).count() + 1);
        let mut others = Vec::new();
        for origin in earlier {
            if let Some(key) = self.repo.last_of_volume(origin, u64::MAX).await?
                && !matches!(self.follow(&key).await?, Linked::Nothing)
            {
                others.push(key);
            }
        }
        Ok(others)
    }

    async fn adopter(&self, disk: DiskId) -> Result<Option<DiskId>> {
        let Some(mds) = self.mds else { return Ok(None) };
        let text = disk.to_string();
        let answer = mds.get_native_disk(m::GetNativeDiskRequest { disk: text.clone() }).await;
        let native = if_known(&text, answer)?.and_then(|native| native.parsed());
        Ok(native.filter(|native| *native != disk))
    }

    async fn present(&self, name: &str) -> Result<Option<PresentVolume>> {
        let Some(mds) = self.mds else { return Ok(None) };
        let answer = mds.stat_volume(m::StatVolumeRequest { path: name.to_owned() }).await;
        Ok(if_known(name, answer)?.map(|volume| PresentVolume {
            disk: volume.native_disk(),
            created_unix_ms: volume.created_unix_ms,
            origins: volume.origin.as_ref().map(m::Origin::disks).unwrap_or_default(),
            adopted: volume.adopted_disk.parse().ok(),
            path: volume.path,
        }))
    }

    /// The newest matching backup of the first of `disks` that has one.
    async fn newest(
        &self,
        text: &str,
        disks: &[DiskId],
        snapshot: Option<&str>,
        if_marked: IfMarked,
    ) -> Result<Index> {
        let refusal = |alternatives: Alternatives| {
            let why = "its newest backup is marked as damaged";
            RepoError::new(RepoErrorKind::Corrupt, "find", text, why).because(alternatives)
        };
        // Once this is set, the search continues only to find an alternative for the error.
        let mut marked = None;
        let limit = if snapshot.is_some() { usize::MAX } else { PAGE_KEYS };
        for disk in disks {
            let mut entries =
                self.repo.entries(&Scope::Volume(*disk), Start::Newest, limit).await?;
            entries.retain(|entry| entry.key.disk == *disk);
            // Rank backups that were made only as a clone's parent last. Nobody asked for them, and
            // they do not match the VM's other disks.
            entries.sort_by_key(|entry| {
                (entry.key.reason == BackupReason::Parent, Reverse(entry.credible_unix_ms()))
            });
            for entry in entries {
                match self.follow(&entry.key).await? {
                    Linked::Index(index) if snapshot.is_none_or(|name| name == index.snapshot) => {
                        let key = entry.key;
                        if if_marked == IfMarked::Refuse && self.repo.is_damaged(&key).await? {
                            marked.get_or_insert(key);
                        } else if let Some(marked) = marked {
                            return Err(refusal(Alternatives { marked, older: Some(key) }));
                        } else {
                            return Ok(*index);
                        }
                    }
                    Linked::Unreadable(e) if marked.is_none() => {
                        let why = "a backup that may be the newest is damaged; to use another, \
                            specify its id from ogee backup ls";
                        return Err(RepoError::new(e.kind, "find", text, why).because(e));
                    }
                    Linked::Index(_) | Linked::Unreadable(_) | Linked::Nothing => {}
                }
            }
        }
        Err(match marked {
            Some(marked) => refusal(Alternatives { marked, older: None }),
            None => self.missing(text),
        })
    }

    /// Follows a link. For a tenant, other tenants' backups appear not to exist.
    async fn follow(&self, key: &BackupKey) -> Result<Linked> {
        let linked = self.repo.follow(key).await?;
        let is_visible = match (&linked, self.tenant) {
            (Linked::Index(index), _) => self.may_see(index).await?,
            (Linked::Unreadable(_), Some(tenant)) if tenant.came_after(key) => false,
            (Linked::Unreadable(_), Some(tenant)) => {
                let scope = Tenant { cluster: key.disk.cluster, ..tenant }.scope();
                self.repo.backend.exists(&self.repo.link_in(&scope, key)).await?
            }
            _ => true,
        };
        Ok(if is_visible { linked } else { Linked::Nothing })
    }

    /// A tenant may see the backups made in its folder. Backups of another cluster are visible only
    /// if their volume was restored into this one, under the same name or with the same disk id.
    async fn may_see(&self, index: &Index) -> Result<bool> {
        let Some(tenant) = self.tenant else { return Ok(true) };
        if index.tenant() != Some(tenant.name) || tenant.came_after(&index.key()) {
            return Ok(false);
        }
        if index.disk.cluster == tenant.cluster {
            return Ok(true);
        }
        let is_heir = |volume: PresentVolume| {
            volume.origins.contains(&index.disk) && top_folder(&volume.path) == Some(tenant.name)
        };
        let known_as = index.settings.history.adopted.unwrap_or(index.disk).selector().to_string();
        Ok(self.present(&index.volume).await?.is_some_and(is_heir)
            || self.present(&known_as).await?.is_some_and(is_heir))
    }

    async fn list(&self, volume: Option<&str>, start: Start, limit: usize) -> Result<BackupPage> {
        let scopes = self.scopes(volume).await?;
        // Read one backup more than `limit`, to find out whether another page follows.
        let mut backups = self.read(&scopes, start, limit.saturating_add(1)).await?;
        let has_more = backups.len() > limit;
        backups.truncate(limit);
        let keys = backups.iter().map(|backup| backup.key).collect();
        let marks = self.repo.are_damaged(keys).await?;
        for (backup, is_marked) in backups.iter_mut().zip(marks) {
            backup.is_damaged |= is_marked;
        }
        let next = backups.last().filter(|_| has_more).map(|backup| backup.key);
        Ok(BackupPage { backups, next })
    }

    async fn scopes(&self, volume: Option<&str>) -> Result<Vec<Scope>> {
        let Some(name) = volume else {
            return Ok(vec![self.tenant.map_or(Scope::All, Tenant::scope)]);
        };
        let volumes = self.namesakes(name).await?;
        if volumes.is_cut_off {
            return Err(volumes.refusal(name));
        }
        Ok(volumes.disks().into_iter().map(Scope::Volume).collect())
    }

    /// Reads the first `count` backups of all `scopes` together, or some more.
    async fn read(
        &self,
        scopes: &[Scope],
        mut start: Start,
        count: usize,
    ) -> Result<Vec<ListedBackup>> {
        let mut backups = Vec::new();
        while backups.len() < count {
            let mut keys = Vec::new();
            for scope in scopes {
                let entries = self.repo.entries(scope, start, count).await?;
                keys.extend(entries.iter().map(|entry| entry.key));
            }
            // Hide the backups of a former tenant that had the same name. They are older than all
            // of this tenant's, so the listing can end where they begin.
            keys.retain(|key| self.tenant.is_none_or(|tenant| !tenant.came_after(key)));
            keys.sort_by_cached_key(BackupKey::to_string);
            keys.truncate(count);
            let last = keys.last().copied().filter(|_| keys.len() == count);
            let reads = stream::iter(keys).map(|key| self.listed(key));
            let read: Vec<_> = reads.buffered(BACKUP_BLOCKS_PARALLEL).try_collect().await?;
            backups.extend(read.into_iter().flatten());
            let Some(last) = last else { break };
            start = Start::After(last);
        }
        Ok(backups)
    }

    async fn listed(&self, key: BackupKey) -> Result<Option<ListedBackup>> {
        let index = match self.follow(&key).await? {
            Linked::Index(index) => Some(*index),
            Linked::Unreadable(_) => None,
            Linked::Nothing => return Ok(None),
        };
        Ok(Some(ListedBackup { key, is_damaged: index.is_none(), index }))
    }
}

/// Asks the MDS for its cluster's id, shortened as in a disk id. Fails if there is no MDS; `name`
/// is only for the error message.
pub(crate) async fn cluster_of(mds: Option<&MdsClient>, name: &str) -> Result<u64> {
    let why = "this name has a meaning only in a cluster; use a disk id from ogee backup ls";
    let unknown = || RepoError::new(RepoErrorKind::Unusable, "find", name, why);
    let status = mds.ok_or_else(unknown)?.cluster_status().await;
    let identity = status.map_err(|e| cluster_failed(name, e))?.cluster;
    Ok(cluster_prefix(*identity.first_chunk().ok_or_else(unknown)?))
}

/// `None` if the cluster has no such volume, or none that the caller may see.
fn if_known<T>(name: &str, answer: Result<T, MdsCallError>) -> Result<Option<T>> {
    use MdsErrorKind::{Denied, InvalidArgument, NotFound};
    match answer {
        Err(e) if matches!(e.kind, NotFound | InvalidArgument | Denied) => Ok(None),
        answer => answer.map(Some).map_err(|e| cluster_failed(name, e)),
    }
}

fn cluster_failed(name: &str, error: MdsCallError) -> RepoError {
    let why = "the cluster does not say which volume has this name";
    RepoError::new(RepoErrorKind::Unavailable, "find", name, why).because(error)
}
