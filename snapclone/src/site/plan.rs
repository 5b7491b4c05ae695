//! Compares the chosen backups with the target cluster, and lists what is left to do. Planning
//! changes nothing, so a resumed restore simply plans again.
//!
//! Invariant: the planned parents form no cycle, whatever the repository claims.

use super::choice::{Choice, Chosen, folders_of};
use super::deleted::DeletedVolumes;
use super::inventory::Inventory;
use super::note::{SiteNote, SiteObstacle};
use super::settings::{SnapshotSettings, TenantSettings, VolumeSettings};
use super::space::{Estimate, changed_bytes, room_bytes};
use super::survey::Survey;
use crate::error::Result;
use crate::index::{BackupId, Index};
use crate::layout::BackupKey;
use ogee_common::name::{is_staging, staged_for, staging_path};
use ogee_common::owner::DiskId;
use ogee_proto::access::top_folder;
use ogee_proto::mds as m;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// The cluster into which a site is restored.
#[derive(Debug, Default)]
pub(super) struct Target {
    pub has: Inventory,
    pub pools: Vec<m::Pool>,
    pub chunkservers: Vec<m::Chunkserver>,
    /// The pool for the volumes whose own pool does not exist.
    pub spare_pool: Option<String>,
    pub deleted: DeletedVolumes,
    /// See [`super::SiteRestore::again`].
    pub again: Option<BTreeSet<String>>,
}

impl Target {
    fn wants_again(&self, path: &str) -> bool {
        self.again.as_ref().is_some_and(|paths| paths.is_empty() || paths.contains(path))
    }
}

/// A plan, as the user sees it.
#[derive(Debug, Clone, Default, Serialize)]
pub struct SiteOutline {
    /// The time of the site record, in milliseconds since 1970.
    pub record_unix_ms: Option<u64>,
    /// Whether the site is restored into the cluster that made the backups.
    pub same_cluster: bool,
    /// The volumes to restore, by path.
    pub volumes: Vec<PlannedVolume>,
    /// Volumes that are in the cluster already.
    pub present: usize,
    /// The number of volumes that an earlier attempt has partly restored. [`PoolDemand`] does not
    /// count the backups that it had started to copy.
    pub begun: usize,
    /// Volumes that were not deleted, but cannot be restored. Each has a note.
    pub missing: usize,
    /// Deleted volumes that have backups, and are not restored.
    pub deleted: usize,
    /// Volumes that were restored before and then deleted, and are not restored again. Each has a
    /// note.
    pub deleted_since: usize,
    /// The site's tenants.
    pub tenants: usize,
    /// The site's policies.
    pub policies: usize,
    /// The space that the restore needs and the space that is available, by pool name.
    pub pools: BTreeMap<String, PoolDemand>,
    /// Warnings for the user, the most serious first.
    pub notes: BTreeSet<SiteNote>,
    /// The plan must not be carried out while there are any obstacles.
    pub obstacles: BTreeSet<SiteObstacle>,
}

/// A volume that a plan restores.
#[derive(Debug, Clone, Serialize)]
pub struct PlannedVolume {
    /// Its name.
    pub path: String,
    /// The volume that was backed up.
    pub disk: DiskId,
    /// Its content.
    pub backup: BackupId,
    /// When it had that content, in milliseconds since 1970.
    pub snapshot_unix_ms: u64,
    /// For a clone, the backup of its parent.
    pub parent: Option<BackupId>,
    /// Its share of [`PoolDemand::needed_bytes`].
    pub needed_bytes: u64,
}

/// How much space a site restore needs in one pool, and how much is available, in bytes before
/// replication.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct PoolDemand {
    /// How much the restore will write. The estimate errs on the high side.
    pub needed_bytes: u64,
    /// How much the pool has room for.
    pub room_bytes: u64,
}

/// What is left to do to restore a site.
#[derive(Debug, Default)]
pub struct SitePlan {
    /// What the user sees of it.
    pub outline: SiteOutline,
    /// The volumes to build, by the ids that they had in the lost cluster.
    pub(super) work: BTreeMap<u64, VolumeWork>,
    /// The old and the new ids of the volumes that have already been restored.
    pub(super) present: BTreeMap<u64, u64>,
    /// The snapshots that earlier runs have restored.
    pub(super) snapshots: HashMap<BackupId, m::Snapshot>,
    pub(super) tenants: BTreeMap<String, TenantSettings>,
    /// Staging volumes of backups that are no longer wanted.
    pub(super) litter: Vec<String>,
}

/// One volume to build: first its snapshots, each on the one before, and then its head.
#[derive(Debug)]
pub(super) struct VolumeWork {
    pub path: String,
    pub settings: VolumeSettings,
    /// The backup of the snapshot from which the volume's first content is cloned.
    pub parent: Option<Arc<Index>>,
    /// Oldest first.
    pub snapshots: Vec<PlannedSnapshot>,
    /// `None` if the volume exists only to hold its snapshots, and is deleted at the end.
    pub head: Option<Arc<Index>>,
}

#[derive(Debug)]
pub(super) struct PlannedSnapshot {
    pub backup: Arc<Index>,
    /// `None` if the snapshot is deleted once its clones have been created.
    pub visible: Option<SnapshotSettings>,
}

impl VolumeWork {
    /// The backups of the snapshots and then the head, oldest first. There is at least one.
    pub(super) fn contents(&self) -> impl Iterator<Item = &Arc<Index>> {
        self.snapshots.iter().map(|snapshot| &snapshot.backup).chain(&self.head)
    }

    pub(super) fn first(&self) -> &Arc<Index> {
        self.contents().next().expect("work has a content")
    }

    /// The backup on top of which the content at `position` of [`Self::contents`] is restored, as a
    /// clone. That is usually the previous content. But each clone adds a layer, and a chain of
    /// layers has a limited depth, so every 8th content builds on the one 8 positions earlier,
    /// every 64th on the one 64 positions earlier, and so on.
    pub(super) fn below(&self, position: usize) -> Option<&Index> {
        if position == 0 {
            return self.parent.as_deref();
        }
        let stride = 1 << (position.trailing_zeros() / 3 * 3);
        Some(&self.snapshots[position - stride].backup)
    }

    /// The name under which a volume with snapshots is built.
    pub(super) fn template_path(&self) -> String {
        staging_path(&self.path, Some(&template_tag(self.first().disk)))
    }
}

/// The tag in a template's staging name. It is longer than a backup id, which is the tag of all
/// other staging volumes, so the two cannot be confused.
pub(super) fn template_tag(disk: DiskId) -> String {
    format!("{:016x}{:x}", disk.cluster, disk.volume.0)
}

/// The tag in the name of a staging volume.
pub(super) fn tag_of(path: &str) -> Option<&str> {
    path.rsplit('-').next().filter(|_| is_staging(path))
}

/// The id that `volume` had in the lost site. The nearest origin is used, because a copy that the
/// site had itself restored is a separate volume from its original.
fn former_id(volume: &m::Volume, cluster: u64, choice: &Choice) -> Option<u64> {
    let origins = volume.origin.iter().flat_map(m::Origin::disks);
    let disks = std::iter::once(volume.native_disk()).chain(origins);
    let mut ids = disks.filter(|disk| disk.cluster == cluster).map(|disk| disk.volume.0);
    ids.find(|id| choice.volumes.contains_key(id) || choice.missing.contains_key(id))
}

impl SitePlan {
    pub(super) async fn make(survey: &Survey, mut choice: Choice, target: &Target) -> Result<Self> {
        let present = present(survey, &target.has, &choice);
        let mut deleted = target.deleted.among(&choice, &target.has);
        deleted.retain(|id| {
            !present.contains_key(id) && !target.wants_again(&choice.volumes[id].path)
        });
        let left_out = deleted.iter().filter_map(|id| choice.volumes.remove(id));
        choice.notes.extend(left_out.map(|Chosen { path, .. }| SiteNote::DeletedSince { path }));
        let backup = |volume: &m::Volume| BackupId(volume.origin.as_ref().map_or(0, |o| o.backup));
        let restored = present.iter().map(|(id, volume)| (*id, backup(volume))).collect();
        choice.align(survey, &restored).await?;
        let mut planner =
            Planner { survey, target, choice, present, deleted, plan: Self::default() };
        planner.find_snapshots();
        planner.find_work().await?;
        planner.find_tenants();
        planner.note_returning_settings();
        planner.check_names();
        let begun = planner.find_begun();
        let mut obstacles = planner.check_space(&begun, Estimate::UpperBound).await?;
        if obstacles.iter().any(|why| matches!(why, SiteObstacle::NoRoom { .. })) {
            obstacles = planner.check_space(&begun, Estimate::Sampled).await?;
        }
        planner.plan.outline.obstacles.extend(obstacles);
        planner.sum_up();
        Ok(planner.plan)
    }

    /// The sizes of all contents to restore, which is what progress counts.
    pub(super) fn total_bytes(&self) -> u64 {
        self.work.values().flat_map(VolumeWork::contents).map(|backup| backup.size_bytes).sum()
    }
}

/// The site's volumes that the cluster has, by their old ids.
fn present<'a>(
    survey: &Survey,
    has: &'a Inventory,
    choice: &Choice,
) -> BTreeMap<u64, &'a m::Volume> {
    let mut present = BTreeMap::new();
    for volume in has.named().filter(|volume| !is_staging(&volume.path)) {
        if let Some(id) = former_id(volume, survey.cluster, choice) {
            let has_its_name = choice.volumes.get(&id).is_some_and(|was| was.path == volume.path);
            if has_its_name || !present.contains_key(&id) {
                present.insert(id, volume);
            }
        }
    }
    present
}

struct Planner<'a> {
    survey: &'a Survey,
    target: &'a Target,
    choice: Choice,
    present: BTreeMap<u64, &'a m::Volume>,
    /// The old ids of the volumes that were restored before, and stay deleted.
    deleted: BTreeSet<u64>,
    plan: SitePlan,
}

/// Backups of one volume's snapshots, oldest first.
type SnapshotBackups = BTreeMap<BackupKey, Arc<Index>>;

impl<'a> Planner<'a> {
    fn note(&mut self, note: SiteNote) {
        self.plan.outline.notes.insert(note);
    }

    fn find_snapshots(&mut self) {
        for snapshot in self.target.has.snapshots.values().flatten() {
            if let Some(origin) = &snapshot.origin {
                self.plan.snapshots.insert(BackupId(origin.backup), snapshot.clone());
            }
        }
    }

    async fn find_work(&mut self) -> Result<()> {
        let mut parents = BTreeMap::<u64, SnapshotBackups>::new();
        // Plan the newest volumes first, so that a parent, which is usually older, is planned after
        // the clones that need it. A parent that a pool move has copied is newer than its clones,
        // so it is planned again when a clone turns out to need it.
        let mut unplanned = BTreeSet::from_iter(self.survey.backups.keys().copied());
        while let Some(id) = unplanned.pop_last() {
            let needed = parents.get(&id).cloned().unwrap_or_default();
            let Some(mut work) = self.work_for(id, needed).await? else { continue };
            work.settings.pool = self.pool_for(&work.settings.pool).to_owned();
            let parent = self.parent_of(work.first()).await?;
            // A clone must be in its parent's pool, so drop the parent if either has moved to
            // another pool.
            work.parent = parent.filter(|parent| {
                self.pool_of(parent) == work.settings.pool && !self.descends_from(parent, id)
            });
            if let Some(parent) = &work.parent {
                let needed = parents.entry(parent.disk.volume.0).or_default();
                if needed.insert(parent.key(), parent.clone()).is_none() {
                    unplanned.insert(parent.disk.volume.0);
                }
            } else if work.first().parent.is_some() {
                self.note(SiteNote::FullCopy { path: work.path.clone() });
            }
            self.plan.work.insert(id, work);
        }
        Ok(())
    }

    /// Whether a backup is of the volume `id`, or of a planned clone of it.
    fn descends_from(&self, backup: &Index, id: u64) -> bool {
        let parent_of = |id: &u64| Some(self.plan.work.get(id)?.parent.as_ref()?.disk.volume.0);
        std::iter::successors(Some(backup.disk.volume.0), parent_of).any(|ancestor| ancestor == id)
    }

    /// The pool that replaces the lost site's pool `former`.
    fn pool_for<'b>(&'b self, former: &'b str) -> &'b str {
        let exists = self.target.pools.iter().any(|pool| pool.name == former);
        self.target.spare_pool.as_deref().filter(|_| !exists).unwrap_or(former)
    }

    /// The pool into which a backup's volume is restored.
    fn pool_of<'b>(&'b self, backup: &'b Index) -> &'b str {
        let id = backup.disk.volume.0;
        let chosen = self.choice.volumes.get(&id).map(|chosen| &chosen.settings);
        let recorded = self.survey.recorded.get(&id).map(|volume| &volume.settings);
        self.pool_for(&chosen.or(recorded).unwrap_or(&backup.settings).pool)
    }

    /// The best backup of a clone's parent snapshot. All its clones get the same one.
    async fn parent_of(&self, clone: &Index) -> Result<Option<Arc<Index>>> {
        let named = clone.parent.and_then(|id| self.survey.keys.get(&id));
        let Some(named) = named.filter(|key| key.disk.cluster == clone.disk.cluster) else {
            return Ok(None);
        };
        let is_same = |key: &BackupKey| key.snapshot_unix_ms == named.snapshot_unix_ms;
        self.survey.good(named.disk.volume.0, is_same).await
    }

    async fn work_for(
        &mut self,
        id: u64,
        mut needed: SnapshotBackups,
    ) -> Result<Option<VolumeWork>> {
        let was_restored = self.present.contains_key(&id) || self.deleted.contains(&id);
        let chosen = self.choice.volumes.get(&id).filter(|_| !was_restored).cloned();
        if !was_restored {
            self.add_templates(id, chosen.as_ref(), &mut needed).await?;
        }
        let (path, settings, head) = match chosen {
            Some(Chosen { path, settings, backup, .. }) => (path, settings, Some(backup)),
            None => {
                if needed.keys().all(|key| self.plan.snapshots.contains_key(&key.id)) {
                    needed.clear();
                }
                let Some(last) = needed.values().next_back() else { return Ok(None) };
                let recorded = self.survey.recorded.get(&id);
                let settings = recorded.map_or(&last.settings, |volume| &volume.settings).clone();
                let folder = settings.tenant.as_ref().map(|tenant| format!("{}/", tenant.name));
                (format!("{}parent-{}", folder.unwrap_or_default(), last.disk), settings, None)
            }
        };
        let mut names = BTreeSet::new();
        let mut snapshots = vec![];
        for backup in needed.into_values().rev() {
            let visible =
                self.visible(&backup).filter(|s| !was_restored && names.insert(s.name.clone()));
            snapshots.insert(0, PlannedSnapshot { backup, visible });
        }
        let mut work = VolumeWork { path, settings, parent: None, snapshots, head };
        self.add_snapshots_without_backup(&mut work);
        Ok(Some(work))
    }

    /// Adds the snapshots that have backups of their own. Those of policies and of deleted volumes
    /// count only if they are shared.
    async fn add_templates(
        &self,
        id: u64,
        chosen: Option<&Chosen>,
        needed: &mut SnapshotBackups,
    ) -> Result<()> {
        let recorded =
            self.survey.recorded.get(&id).into_iter().flat_map(|v| &v.settings.snapshots);
        let of_head = chosen.into_iter().flat_map(|chosen| self.known_snapshots(&chosen.backup));
        for snapshot in recorded.chain(of_head) {
            let is_wanted = |key: &BackupKey| key.snapshot_unix_ms == snapshot.unix_ms;
            if (snapshot.is_shared || chosen.is_some() && !snapshot.is_of_policy())
                && let Some(backup) = self.survey.good(id, is_wanted).await?
                && self.visible(&backup).is_some()
            {
                needed.insert(backup.key(), backup);
            }
        }
        Ok(())
    }

    /// Handles the volume's snapshots that have no backup of their own. One that has the same
    /// content as the volume is restored from the volume's backup. For the others, the user gets a
    /// warning.
    fn add_snapshots_without_backup(&mut self, work: &mut VolumeWork) {
        let Some(head) = &work.head else { return };
        let same = head.settings.unchanged_since.as_ref().map(|same| same.id);
        for snapshot in self.known_snapshots(head) {
            let mut planned = work.snapshots.iter().flat_map(|planned| &planned.visible);
            if snapshot.is_of_policy() || planned.any(|planned| planned.name == snapshot.name) {
                continue;
            }
            // One backup can restore at most one snapshot.
            if same == Some(snapshot.id) && work.snapshots.iter().all(|it| it.backup.id != head.id)
            {
                let visible = Some(snapshot.clone());
                work.snapshots.push(PlannedSnapshot { backup: head.clone(), visible });
            } else {
                let snapshot = snapshot.name.clone();
                self.note(SiteNote::NoSnapshotBackup { path: work.path.clone(), snapshot });
            }
        }
    }

    /// The visible snapshots of a backup's volume, according to the site record or the backup,
    /// whichever is newer.
    fn known_snapshots<'b>(&self, backup: &'b Index) -> Vec<&'b SnapshotSettings>
    where
        'a: 'b,
    {
        if backup.snapshot_unix_ms < self.survey.record.taken_unix_ms {
            let recorded = self.survey.recorded.get(&backup.disk.volume.0);
            return recorded.into_iter().flat_map(|volume| &volume.settings.snapshots).collect();
        }
        backup.settings.snapshots.iter().chain(&backup.settings.unchanged_since).collect()
    }

    /// The settings of a backup's snapshot, unless that snapshot was hidden or deleted.
    fn visible(&self, backup: &Index) -> Option<SnapshotSettings> {
        let is_it = |snapshot: &&SnapshotSettings| match snapshot.layer == backup.layer {
            true => snapshot.seq == backup.seq,
            // A pool move gives the snapshot a new layer, so compare the times instead.
            false => snapshot.unix_ms == backup.snapshot_unix_ms,
        };
        self.known_snapshots(backup).into_iter().find(is_it).cloned()
    }

    /// Collects the tenants to restore. The site record takes precedence, because whoever made a
    /// backup may not have been allowed to see the quota.
    fn find_tenants(&mut self) {
        let mut volumes: Vec<_> = self.choice.volumes.values().collect();
        volumes.sort_by_key(|volume| Reverse(volume.seen_unix_ms));
        let settings = volumes.into_iter().map(|volume| &volume.settings);
        let settings = settings.chain(self.plan.work.values().map(|work| &work.settings));
        for tenant in self.survey.record.tenants.iter().chain(settings.flat_map(|s| &s.tenant)) {
            self.plan.tenants.entry(tenant.name.clone()).or_insert_with(|| tenant.clone());
        }
    }

    /// If the site is already partly here, names the settings that this run creates. The cluster
    /// does not remember whether an admin has removed them, or an earlier run did not get that far.
    fn note_returning_settings(&mut self) {
        if self.present.is_empty() && self.deleted.is_empty() {
            return;
        }
        let (has, record) = (&self.target.has, &self.survey.record);
        let notes = &mut self.plan.outline.notes;
        for tenant in self.plan.tenants.keys() {
            if has.tenants.iter().all(|it| it.name != *tenant) {
                notes.insert(SiteNote::TenantComesBack { tenant: tenant.clone() });
            }
        }
        for group in record.host_groups.keys() {
            if has.host_groups.iter().all(|it| it.name != *group) {
                notes.insert(SiteNote::GroupComesBack { group: group.clone() });
            }
        }
        let specs = has.policies.iter().flat_map(|policy| &policy.spec);
        let known: BTreeSet<_> = specs.map(|spec| &spec.name).collect();
        for policy in record.policies.iter().map(|policy| &policy.spec.name) {
            if !known.contains(policy) {
                notes.insert(SiteNote::PolicyComesBack { policy: policy.clone() });
            }
        }
    }

    fn check_names(&mut self) {
        let SitePlan { work, tenants, outline, .. } = &mut self.plan;
        let has = &self.target.has;
        let volumes: BTreeSet<&str> = has.named().map(|volume| volume.path.as_str()).collect();
        for VolumeWork { path, .. } in work.values().filter(|work| work.head.is_some()) {
            let volume = folders_of(path).chain([path.as_str()]).find(|at| volumes.contains(at));
            let taken = volume.map(str::to_owned).or_else(|| has.folders.get(path).cloned());
            outline.obstacles.extend(taken.map(|path| SiteObstacle::NameTaken { path }));
        }
        for volume in has.named().filter(|volume| volume.tenant.is_empty()) {
            let was_there = |folder: &str| {
                let id = former_id(volume, self.survey.cluster, &self.choice);
                let was = id.and_then(|id| self.choice.volumes.get(&id));
                was.is_some_and(|was| top_folder(&was.path) == Some(folder))
            };
            if let Some(tenant) = top_folder(&volume.path)
                && tenants.contains_key(tenant)
                && !was_there(tenant)
            {
                let path = volume.path.clone();
                let tenant = tenant.to_owned();
                outline.obstacles.insert(SiteObstacle::InTenantFolder { path, tenant });
            }
        }
    }

    /// The backups that an earlier attempt has begun to restore. Staging volumes that are no longer
    /// wanted are added to `litter`, to be deleted.
    fn find_begun(&mut self) -> BTreeSet<BackupId> {
        let SitePlan { work, snapshots, litter, outline, .. } = &mut self.plan;
        let staged = |volume: &m::Volume| tag_of(&volume.path)?.parse::<BackupId>().ok();
        let wanted: BTreeSet<_> =
            work.values().flat_map(VolumeWork::contents).map(|b| b.id).collect();
        // Also recognise a leftover staging volume by the path that it was meant for. If the
        // earlier attempt used another `--as-of` time, its backup may be unknown to us.
        let paths: BTreeSet<_> = work.values().map(|work| work.path.as_str()).collect();
        let is_planned = |path| staged_for(path).is_some_and(|path| paths.contains(path));
        let mut begun: BTreeSet<BackupId> = snapshots.keys().copied().collect();
        for volume in self.target.has.named() {
            match staged(volume) {
                Some(id) if wanted.contains(&id) => drop(begun.insert(id)),
                Some(id) if self.survey.keys.contains_key(&id) || is_planned(&volume.path) => {
                    litter.push(volume.path.clone());
                }
                _ => {}
            }
        }
        let is_begun =
            |work: &&VolumeWork| work.contents().any(|backup| begun.contains(&backup.id));
        outline.begun = work.values().filter(is_begun).count();
        begun
    }

    /// Checks that the pools have room. Backups in `begun` count as done, so that a restore which
    /// fitted at first can be resumed.
    async fn check_space(
        &mut self,
        begun: &BTreeSet<BackupId>,
        estimate: Estimate,
    ) -> Result<Vec<SiteObstacle>> {
        let SitePlan { work, outline, .. } = &mut self.plan;
        outline.pools.clear();
        outline.volumes.clear();
        for work in work.values() {
            let needed_bytes = needed_bytes(self.survey, work, begun, estimate).await?;
            let pool = outline.pools.entry(work.settings.pool.clone()).or_default();
            pool.needed_bytes += needed_bytes;
            outline.volumes.extend(work.head.as_ref().map(|head| PlannedVolume {
                path: work.path.clone(),
                disk: head.disk,
                backup: head.id,
                snapshot_unix_ms: head.snapshot_unix_ms,
                parent: work.parent.as_ref().map(|parent| parent.id),
                needed_bytes,
            }));
        }
        let mut obstacles = vec![];
        for (name, demand) in &mut outline.pools {
            let pool = name.clone();
            let Some(found) = self.target.pools.iter().find(|found| found.name == pool) else {
                obstacles.push(SiteObstacle::NoPool { pool });
                continue;
            };
            demand.room_bytes = room_bytes(found, &self.target.chunkservers);
            let PoolDemand { needed_bytes, room_bytes } = *demand;
            if needed_bytes > room_bytes {
                obstacles.push(SiteObstacle::NoRoom { pool, needed_bytes, room_bytes });
            }
        }
        Ok(obstacles)
    }

    fn sum_up(&mut self) {
        let Survey { record, damaged_records, .. } = self.survey;
        let outline = &mut self.plan.outline;
        outline.volumes.sort_by(|a, b| a.path.cmp(&b.path));
        outline.record_unix_ms = Some(record.taken_unix_ms).filter(|ms| *ms != 0);
        outline.same_cluster = self.survey.cluster == self.target.has.cluster;
        outline.deleted = self.choice.deleted;
        outline.deleted_since = self.deleted.len();
        outline.tenants = self.plan.tenants.len();
        outline.policies = record.policies.len();
        let notes = &mut outline.notes;
        notes.extend(self.choice.notes.drain(..));
        notes.extend(outline.record_unix_ms.is_none().then_some(SiteNote::NoRecord));
        notes.extend((*damaged_records > 0).then_some(SiteNote::RecordDamaged));
        let paused = record.policies.iter().filter(|policy| policy.spec.paused);
        notes.extend(paused.map(|policy| SiteNote::WasPaused { policy: policy.spec.name.clone() }));
        let missing = self.choice.missing.iter().filter(|(id, _)| !self.present.contains_key(id));
        outline.missing = missing.clone().count();
        notes.extend(missing.map(|(_, note)| note.clone()));
        for (id, Chosen { path: was, backup, .. }) in &self.choice.volumes {
            let Some(m::Volume { path, origin, .. }) = self.present.get(id) else { continue };
            outline.present += 1;
            let is_later = origin.as_ref().and_then(m::Origin::parsed).is_some_and(|origin| {
                origin.disk == backup.disk
                    && !self.survey.keys.contains_key(&BackupId(origin.backup))
            });
            if is_later && self.survey.repo.as_of_unix_ms().is_some() {
                notes.insert(SiteNote::PresentFromLater { path: path.clone() });
            }
            if path != was {
                notes.insert(SiteNote::PresentAs { was: was.clone(), path: path.clone() });
            }
        }
        self.plan.present = self.present.iter().map(|(old, volume)| (*old, volume.id)).collect();
    }
}

async fn needed_bytes(
    survey: &Survey,
    work: &VolumeWork,
    begun: &BTreeSet<BackupId>,
    estimate: Estimate,
) -> Result<u64> {
    let mut bytes = 0;
    for (position, backup) in work.contents().enumerate() {
        let more = match work.below(position).filter(|below| below.size_bytes <= backup.size_bytes)
        {
            _ if begun.contains(&backup.id) => 0,
            None => backup.page_bytes,
            Some(below) if below.disk != backup.disk => backup.own_bytes,
            Some(below) => changed_bytes(&survey.repo, below, backup, estimate).await?,
        };
        // Cap the estimate at the volume's size, because the counts in an index may be forged.
        bytes += more.min(backup.size_bytes);
    }
    Ok(bytes)
}
