//! Builds one volume of a site under a staging name. Every step can be repeated.
//!
//! A *template* is a volume that is restored with its snapshots. Its oldest content is an ordinary
//! restore. Each later content is restored as a clone of an earlier snapshot, and then replaces the
//! template's head. Invariants: a snapshot gets its origin only if it has exactly that backup's
//! content. Calls that change content use the staging name, so they cannot affect a finished
//! volume.

use super::plan::{PlannedSnapshot, SitePlan, VolumeWork};
use super::restore::{SiteProgress, SiteRestore};
use crate::index::{BackupId, Index};
use crate::restore::{
    CallContext, NewVolume, Restore, RestoreDriver, RestoreError, RestoreTarget, RestoredParent,
    stat,
};
use ogee_client::MdsClient;
use ogee_common::failpoint;
use ogee_common::name::{VolumePath, id_text};
use ogee_proto::mds as m;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

type Result<T> = std::result::Result<T, RestoreError>;

/// The name of a temporary snapshot, which is deleted once its clones have been created.
pub(super) fn scaffold_name(backup: BackupId) -> String {
    format!("parent-{backup}")
}

/// Builds the volumes of one plan.
pub(super) struct Builder<'a> {
    site: &'a SiteRestore<'a>,
    /// The restored snapshots.
    snapshots: Mutex<HashMap<BackupId, m::Snapshot>>,
    /// The first warning of a lazy restore. The others are alike.
    pub warning: Mutex<Option<String>>,
}

#[derive(Debug)]
struct Driver<'a> {
    backup: BackupId,
    progress: &'a dyn SiteProgress,
    done_bytes: AtomicU64,
}

impl RestoreDriver for Driver<'_> {
    fn tag(&self) -> Option<String> {
        Some(self.backup.to_string())
    }

    fn advance(&self, bytes: u64) {
        self.done_bytes.fetch_add(bytes, Relaxed);
        self.progress.advance(bytes);
    }
}

impl<'a> Builder<'a> {
    pub(super) fn new(site: &'a SiteRestore<'a>, plan: &SitePlan) -> Self {
        let mut snapshots = plan.snapshots.clone();
        // Do not yet count the snapshots that this plan builds as restored, even if an earlier
        // attempt left them. Each counts only once it has been found on the right volume.
        for planned in plan.work.values().flat_map(|work| &work.snapshots) {
            snapshots.remove(&planned.backup.id);
        }
        Self { site, snapshots: Mutex::new(snapshots), warning: Mutex::default() }
    }

    fn mds(&self) -> &MdsClient {
        self.site.cluster.mds()
    }

    /// Whether the snapshot that a volume is cloned from is there.
    pub(super) fn has_parent(&self, work: &VolumeWork) -> bool {
        work.parent.as_ref().is_none_or(|parent| self.snapshots.lock().contains_key(&parent.id))
    }

    /// Whether the snapshots that [`Self::build_head`] needs are there.
    pub(super) fn is_ready_for_head(&self, work: &VolumeWork) -> bool {
        let is_there = |own: &PlannedSnapshot| self.snapshots.lock().contains_key(&own.backup.id);
        self.has_parent(work) && work.snapshots.iter().all(is_there)
    }

    /// Creates a template and its snapshots.
    pub(super) async fn build_snapshots(&self, work: &VolumeWork) -> Result<()> {
        let path = work.template_path();
        let mut fresh = None;
        if stat(self.mds(), &path).await?.is_none() {
            let staged = self.stage(work, work.first(), work.parent.as_deref()).await?;
            fresh = Some(self.rename(&staged, &path).await?);
        }
        let request = m::ListSnapshotsRequest { path: path.clone() };
        let left =
            self.mds().list_snapshots(request).await.context("list its snapshots")?.snapshots;
        for (position, PlannedSnapshot { backup, visible }) in work.snapshots.iter().enumerate() {
            let name =
                visible.as_ref().map_or_else(|| scaffold_name(backup.id), |s| s.name.clone());
            let namesake = left.iter().find(|snapshot| snapshot.name == name);
            let is_done =
                |s: &&m::Snapshot| s.origin.as_ref().is_some_and(|o| o.backup == backup.id.0);
            let snapshot = if let Some(done) = namesake.filter(is_done) {
                self.site.progress.advance(backup.size_bytes);
                done.clone()
            } else {
                if let Some(stale) = namesake {
                    let request =
                        m::DeleteSnapshotRequest { path: path.clone(), name: id_text(stale.id) };
                    self.mds().delete_snapshot(request).await.context("delete a stale snapshot")?;
                }
                let template = match fresh.take() {
                    Some(template) => template,
                    None => self.move_head(work, position, backup).await?,
                };
                self.take_snapshot(&template, name, &work.snapshots[position]).await?
            };
            self.snapshots.lock().insert(backup.id, snapshot);
        }
        Ok(())
    }

    async fn take_snapshot(
        &self,
        template: &m::Volume,
        name: String,
        planned: &PlannedSnapshot,
    ) -> Result<m::Snapshot> {
        let path = &template.path;
        let request = m::CreateSnapshotRequest { path: path.clone(), name };
        let snapshot = self.mds().create_snapshot(request).await.context("take a snapshot")?;
        failpoint::hit("site-snapshot");
        if snapshot.layer != template.layer {
            return Err(RestoreError::StagingGone { path: path.clone() });
        }
        if let Some(visible) = &planned.visible {
            let name = id_text(snapshot.id);
            let set = visible.labels.clone();
            let request = m::SetLabelsRequest {
                path: path.clone(),
                snapshot: name.clone(),
                set,
                remove: vec![],
            };
            self.mds().set_labels(request).await.context("label a snapshot")?;
            let request =
                m::ShareSnapshotRequest { path: path.clone(), name, shared: visible.is_shared };
            self.mds().share_snapshot(request).await.context("share a snapshot")?;
        }
        let old_id = planned.visible.as_ref().map_or(planned.backup.settings.snapshot_id, |s| s.id);
        let origin = planned.backup.snapshot_origin(old_id);
        self.set_origin(template.id, snapshot.id, origin).await?;
        Ok(snapshot)
    }

    /// Gives a template the content of `backup`, which follows its first `position` snapshots.
    async fn move_head(
        &self,
        work: &VolumeWork,
        position: usize,
        backup: &Index,
    ) -> Result<m::Volume> {
        let path = work.template_path();
        let gone = || RestoreError::StagingGone { path: path.clone() };
        let template = stat(self.mds(), &path).await?.ok_or_else(gone)?;
        let earlier = &work.snapshots[..position];
        let is_head = |other: &PlannedSnapshot| {
            let snapshots = self.snapshots.lock();
            snapshots.get(&other.backup.id).is_some_and(|known| known.layer == template.layer)
        };
        // If the template's head already equals an earlier snapshot with the same Merkle root as
        // `backup`, there is nothing to copy. Nothing writes to the head after that snapshot.
        if earlier.iter().any(|other| other.backup.root == backup.root && is_head(other)) {
            self.site.progress.advance(backup.size_bytes);
            return Ok(template);
        }
        let staged = self.stage(work, backup, work.below(position)).await?;
        let request = m::ReplaceContentRequest {
            path,
            source: staged.path,
            name: scaffold_name(backup.id),
            size_bytes: staged.size_bytes,
        };
        let replaced = self.mds().replace_content(request).await.context("replace its content")?;
        self.purge_former_heads(&template.path).await?;
        // Check the layer, because a concurrent restore may have put an unfinished copy under the
        // same staging name.
        let template = replaced.volume.filter(|volume| volume.layer == staged.layer);
        template.ok_or_else(|| RestoreError::StagingGone { path: work.template_path() })
    }

    /// Completes a volume, except for its name. A template must have its snapshots.
    pub(super) async fn build_head(&self, work: &VolumeWork, head: &Index) -> Result<m::Volume> {
        let settings = &work.settings;
        let is_template = !work.snapshots.is_empty();
        let volume = if is_template {
            let template = self.move_head(work, work.snapshots.len(), head).await?;
            self.set_origin(template.id, 0, head.origin()).await?;
            template
        } else {
            self.stage(work, head, work.parent.as_deref()).await?
        };
        let path = &volume.path;
        if let hours @ Some(_) = settings.trash_hours {
            let request = m::SetTrashTimeRequest { path: path.clone(), hours };
            self.mds().set_trash_time(request).await.context("set its time in the trash")?;
        }
        if let Some(owner) = settings.owner.clone() {
            let to = Some(owner.into());
            let request = m::HandOverVolumeRequest { path: path.clone(), to, only_if_free: false };
            self.mds().hand_over_volume(request).await.context("set its owner")?;
        }
        if !settings.lasting_hosts().is_empty() {
            let request = m::AssignVolumeRequest {
                path: path.clone(),
                add: settings.lasting_hosts().to_vec(),
                remove: vec![],
                even_if_unknown: true,
            };
            self.mds().assign_volume(request).await.context("assign its hosts")?;
        }
        Ok(volume)
    }

    /// Renames a staging volume to `new_path`. Fails if another process has put a different volume
    /// under the staging name.
    pub(super) async fn rename(&self, staged: &m::Volume, new_path: &str) -> Result<m::Volume> {
        let path = staged.path.clone();
        if stat(self.mds(), &path).await?.is_none_or(|found| found.layer != staged.layer) {
            return Err(RestoreError::StagingGone { path });
        }
        let request =
            m::RenameVolumeRequest { path, new_path: new_path.to_owned(), create_parents: false };
        self.mds().rename_volume(request).await.context("give it its name")
    }

    /// Restores a backup into a staging volume, as a clone of the snapshot that was restored from
    /// `below`.
    async fn stage(
        &self,
        work: &VolumeWork,
        index: &Index,
        below: Option<&Index>,
    ) -> Result<m::Volume> {
        let SiteRestore { cluster, survey, mode, progress, .. } = *self.site;
        let parent = below.and_then(|index| {
            let snapshots = self.snapshots.lock();
            let snapshot = snapshots.get(&index.id)?;
            Some(RestoredParent { volume: snapshot.volume, snapshot: snapshot.id, index })
        });
        let target = RestoreTarget::New(NewVolume {
            path: VolumePath::parse(&work.path)?,
            pool: work.settings.pool.clone(),
            sector_bytes: None,
            labels: work.settings.labels.clone(),
            limits: work.settings.limits.map(Into::into),
            parent,
        });
        let driver = &Driver { backup: index.id, progress, done_bytes: AtomicU64::new(0) };
        let restore = Restore { cluster, repo: &survey.repo, index, target, mode, driver };
        let staged = restore.stage().await;
        if staged.as_ref().is_err_and(RestoreError::is_damage) {
            survey.found_damaged(index.key());
        }
        let staged = staged.map_err(|error| match error {
            // The name was free when the plan was made, so a concurrent restore has taken it.
            RestoreError::Exists { path } => RestoreError::Appeared { path },
            other => other,
        })?;
        progress.advance(index.size_bytes.saturating_sub(driver.done_bytes.load(Relaxed)));
        if let Some(warning) = staged.result.warning {
            self.warning.lock().get_or_insert(warning);
        }
        // A clone inherits its parent's wrapped key, but the site record may have a newer one.
        if staged.volume.key != work.settings.key {
            let key = work.settings.key.clone();
            let request = m::RekeyVolumeRequest { volume: staged.volume.id, key };
            self.mds().rekey_volume(request).await.context("set its key")?;
        }
        Ok(staged.volume)
    }

    async fn set_origin(&self, volume: u64, snapshot: u64, origin: m::Origin) -> Result<()> {
        let request = m::SetOriginRequest { volume, snapshot, origin: Some(origin) };
        self.mds().set_origin(request).await.context("record its origin").map(drop)
    }

    /// Purges a template's former heads from the trash. They are not needed, because its snapshots
    /// have the same content.
    async fn purge_former_heads(&self, path: &str) -> Result<()> {
        let trash = self.mds().list_trash().await.context("list the trash")?.items;
        for item in trash.iter().filter(|it| it.path == path && !it.rolled_back_to.is_empty()) {
            let request = m::PurgeTrashRequest { volume: 0, snapshot: item.snapshot };
            self.mds().purge_trash(request).await.context("delete its former head")?;
        }
        Ok(())
    }
}
