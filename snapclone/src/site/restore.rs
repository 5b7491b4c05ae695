//! Runs the plan for a site, in this order:
//!
//! 1. tenants without quotas, and groups of hosts;
//! 2. the snapshots that clones need, parents first;
//! 3. the volumes; those of one consistency point get their names only when all are complete;
//! 4. the removal of scaffolding, empty folders, paused policies, and quotas.
//!
//! If a backup turns out to be damaged, it plans again without that one. A volume that fails
//! holds up only its group, its clones, the quota of its tenant and the policies that name it.

use super::builder::{Builder, scaffold_name};
use super::choice::Choice;
use super::deleted::DeletedVolumes;
use super::inventory::Inventory;
use super::note::{SiteNote, SiteObstacle};
use super::plan::{SitePlan, Target, VolumeWork, tag_of, template_tag};
use super::record::RecordedPolicy;
use super::settings::TenantSettings;
use super::survey::Survey;
use crate::index::{BackupId, Index};
use crate::restore::{CallContext, RestoreError, RestoreMode, stat};
use futures_util::{StreamExt, stream};
use ogee_client::{Cluster, MdsClient};
use ogee_common::failpoint;
use ogee_common::limits::VOLUME_BYTES_MIN;
use ogee_common::name::{id_text, staging_path};
use ogee_proto::access::top_folder;
use ogee_proto::{MdsErrorKind, mds as m};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

type Result<T> = std::result::Result<T, RestoreError>;

/// After this many failures in one pool, the pool itself is the likely cause, so no further volume
/// is started there.
const FAILURES_MAX: usize = 16;
/// How many hosts are sent to the MDS in one call; well below its limit.
const HOSTS_PER_CALL: usize = 256;

/// Receives the progress of a site restore, measured in volume sizes rather than in stored data.
pub trait SiteProgress: Debug + Sync {
    /// Sets the bytes that are left. Called for each plan.
    fn set_left(&self, bytes: u64);
    /// Called when `bytes` more bytes are done.
    fn advance(&self, bytes: u64);
}

/// The restore of a whole site. It needs an admin's rights.
#[derive(Debug)]
pub struct SiteRestore<'a> {
    /// A connection that ignores the IO limits of volumes.
    pub cluster: &'a Cluster,
    /// The site.
    pub survey: &'a Survey,
    /// When the data is copied.
    pub mode: RestoreMode<'a>,
    /// The pool for volumes whose own pool does not exist.
    pub spare_pool: Option<&'a str>,
    /// The volumes that come back even if they were restored before and then deleted, by the paths
    /// that they get. An empty list means all.
    pub again: Option<&'a [String]>,
    /// Restore even if the pools seem to lack space.
    pub ignores_space: bool,
    /// How many volumes to restore concurrently, at least 1.
    pub parallel: usize,
    /// Receives the progress.
    pub progress: &'a dyn SiteProgress,
}

/// What a run has done. Without failures and obstacles, the site is complete.
#[derive(Debug, Default)]
pub struct SiteReport {
    /// The number of volumes that were completed and got their final names.
    pub restored: usize,
    /// The notes of the last plan and of the run.
    pub notes: BTreeSet<SiteNote>,
    /// The obstacles that kept the last plan from running.
    pub obstacles: BTreeSet<SiteObstacle>,
    /// What failed. Volumes that depend on these were not started.
    pub failures: Vec<SiteFailure>,
}

/// Something that was not restored. The next run continues with it.
#[derive(Debug)]
pub struct SiteFailure {
    /// The volume or folder, or the name of the tenant or policy.
    pub path: String,
    /// The cause of the failure.
    pub error: RestoreError,
}

impl SiteRestore<'_> {
    fn mds(&self) -> &MdsClient {
        self.cluster.mds()
    }

    async fn inventory(&self) -> Result<Inventory> {
        Inventory::take(self.mds()).await.context("list what the cluster has")
    }

    /// Finds out what is left to do. Changes nothing.
    pub async fn plan(&self) -> Result<SitePlan> {
        let choice = Box::pin(Choice::make(self.survey)).await?;
        let disks = self.mds().list_chunkservers().await.context("list the chunkservers")?;
        let target = Target {
            has: self.inventory().await?,
            pools: self.mds().list_pools().await.context("list the pools")?.pools,
            chunkservers: disks.chunkservers,
            spare_pool: self.spare_pool.map(str::to_owned),
            deleted: DeletedVolumes::ask(self.mds(), &choice)
                .await
                .context("find deleted volumes")?,
            again: self.again.map(|paths| paths.iter().cloned().collect()),
        };
        let mut plan = Box::pin(SitePlan::make(self.survey, choice, &target)).await?;
        if self.ignores_space {
            plan.outline.obstacles.retain(|why| !matches!(why, SiteObstacle::NoRoom { .. }));
        }
        Ok(plan)
    }

    /// Runs a plan, unless it has obstacles. It may be dropped at any time, and then planned again.
    pub async fn run(&self, mut plan: SitePlan) -> Result<SiteReport> {
        let mut report = SiteReport::default();
        let is_refused = !plan.outline.obstacles.is_empty();
        // Only the first plan knows which settings were missing before this run. A later plan takes
        // the volumes that this run has restored for those of an earlier run.
        report
            .notes
            .extend(plan.outline.notes.iter().filter(|n| n.is_returning_setting()).cloned());
        while plan.outline.obstacles.is_empty() {
            self.progress.set_left(plan.total_bytes());
            self.prepare(&plan).await?;
            let pass = Pass::new(self, &plan);
            Box::pin(pass.run()).await;
            let Pass { builder, named, failures, .. } = pass;
            report.notes.extend(builder.warning.into_inner().map(|why| SiteNote::Unpinned { why }));
            report.failures = failures.into_inner();
            report.restored += named.lock().len();
            plan.present.extend(named.into_inner());

            if !report.failures.iter().any(|failure| failure.error.is_damage()) {
                break;
            }
            plan = self.plan().await?;
            plan.outline.notes.retain(|note| !note.is_returning_setting());
        }
        if !is_refused {
            let finished = Box::pin(self.finish(&plan, &mut report.failures)).await;
            // Report this error only if nothing failed earlier, because the first failure is more
            // informative.
            if report.failures.is_empty() {
                finished?;
            }
        }
        report.notes.extend(plan.outline.notes);
        report.obstacles = plan.outline.obstacles;
        Ok(report)
    }

    /// Creates missing tenants and host groups, and deletes leftover staging volumes. Quotas are
    /// set only at the end, because a tenant may have been above its quota.
    async fn prepare(&self, plan: &SitePlan) -> Result<()> {
        let tenants = self.mds().list_tenants().await.context("list the tenants")?.tenants;
        for name in plan.tenants.keys().filter(|name| tenants.iter().all(|t| t.name != **name)) {
            self.set_tenant(name, m::Quota::default()).await?;
        }
        let groups = self.mds().list_host_groups().await.context("list the groups")?.groups;
        let recorded = self.survey.record.host_groups.iter();
        for (group, hosts) in recorded.filter(|(name, _)| groups.iter().all(|g| g.name != **name)) {
            for some in hosts.chunks(HOSTS_PER_CALL) {
                let request = m::ChangeHostGroupRequest {
                    group: group.clone(),
                    add: some.to_vec(),
                    remove: vec![],
                    even_if_unknown: true,
                };
                self.mds()
                    .change_host_group(request)
                    .await
                    .context(format!("create group {group}"))?;
            }
        }
        for path in &plan.litter {
            self.delete(path).await?;
        }
        Ok(())
    }

    /// Removes temporary objects, and restores folders, policies and quotas. Anything that the
    /// cluster already has under the same name is left unchanged.
    async fn finish(&self, plan: &SitePlan, failures: &mut Vec<SiteFailure>) -> Result<()> {
        let has = self.inventory().await?;
        let is_complete = failures.is_empty();
        if is_complete {
            self.remove_scaffolding(&has).await?;
        }
        let is_left =
            |id: &u64| !is_complete && plan.work.contains_key(id) && !plan.present.contains_key(id);
        // Record each failure and continue. Only an MDS outage ends this early.
        let mut note = |path: &str, done: Result<()>| match &done {
            Err(RestoreError::Call { error, .. }) if error.kind.passes() => done,
            _ => {
                failures.extend(done.err().map(|error| SiteFailure { path: path.into(), error }));
                Ok(())
            }
        };
        for folder in self.survey.record.folders.difference(&has.folders) {
            note(folder, self.create_folder(folder).await)?;
        }
        for RecordedPolicy { spec, .. } in &self.survey.record.policies {
            if !spec.volumes.iter().any(is_left) {
                note(&spec.name, self.create_policy(plan, spec).await)?;
            }
        }
        let left = plan.work.iter().filter(|(id, _)| is_left(id));
        let waiting: BTreeSet<_> = left.filter_map(|(_, work)| top_folder(&work.path)).collect();
        for m::Tenant { name, quota, .. } in &has.tenants {
            if quota.unwrap_or_default() == m::Quota::default()
                && !waiting.contains(name.as_str())
                && let Some(&TenantSettings { quota, .. }) = plan.tenants.get(name)
            {
                note(name, self.set_tenant(name, quota).await)?;
            }
        }
        Ok(())
    }

    async fn create_policy(&self, plan: &SitePlan, old: &m::PolicySpec) -> Result<()> {
        let volumes = old.volumes.iter().filter_map(|id| plan.present.get(id)).copied().collect();
        match self.mds().restore_policy(m::PolicySpec { volumes, ..old.clone() }).await {
            Err(e) if e.kind == MdsErrorKind::AlreadyExists => Ok(()),
            made => made.context("create the policy").map(drop),
        }
    }

    /// Deletes the snapshots and volumes that only clones needed. The clones keep their data.
    async fn remove_scaffolding(&self, has: &Inventory) -> Result<()> {
        let of_site =
            |origin: &Option<m::Origin>| self.survey.keys.get(&BackupId(origin.as_ref()?.backup));
        for snapshot in has.snapshots.values().flatten() {
            if of_site(&snapshot.origin).is_some_and(|key| snapshot.name == scaffold_name(key.id)) {
                let request = m::DeleteSnapshotRequest {
                    path: id_text(snapshot.volume),
                    name: id_text(snapshot.id),
                };
                self.mds().delete_snapshot(request).await.context("delete a temporary snapshot")?;
            }
        }
        for volume in has.named() {
            let own = of_site(&volume.origin).map(|key| template_tag(key.disk));
            let Some(tag) = tag_of(&volume.path) else { continue };
            if own.as_deref() == Some(tag) || tag == self.folder_tag() {
                self.delete(&volume.path).await?;
            }
        }
        Ok(())
    }

    fn folder_tag(&self) -> String {
        format!("{:016x}", self.survey.cluster)
    }

    /// Creates a folder by creating and deleting a volume in it, because there is no call for that.
    /// Skips the folder if a volume has a conflicting name.
    async fn create_folder(&self, folder: &str) -> Result<()> {
        let pools = self.mds().list_pools().await.context("list the pools")?.pools;
        let request = m::CreateVolumeRequest {
            path: staging_path(&format!("{folder}/folder"), Some(&self.folder_tag())),
            size_bytes: VOLUME_BYTES_MIN,
            create_parents: true,
            pool: pools.into_iter().next().unwrap_or_default().name,
            ..Default::default()
        };
        match self.mds().create_volume(request).await {
            Err(e) if e.kind == MdsErrorKind::InvalidArgument => Ok(()),
            made => self.delete(&made.context(format!("create folder {folder}"))?.path).await,
        }
    }

    async fn set_tenant(&self, name: &str, quota: m::Quota) -> Result<()> {
        let request = m::SetTenantRequest { name: name.to_owned(), quota: Some(quota) };
        self.mds().set_tenant(request).await.context(format!("set up tenant {name}")).map(drop)
    }

    /// Deletes a staging volume, unless somebody has given it to a guest. A killed copy may still
    /// have it attached.
    async fn delete(&self, path: &str) -> Result<()> {
        if stat(self.mds(), path).await?.is_none_or(|v| v.attached && v.owner.is_some()) {
            return Ok(());
        }
        let request = m::DeleteVolumeRequest { path: path.to_owned() };
        self.mds().take_and_delete_volume(request).await.context(format!("delete {path}")).map(drop)
    }
}

/// One attempt at all volumes of a plan. A failure stops only what depends on it.
struct Pass<'a> {
    plan: &'a SitePlan,
    parallel: usize,
    builder: Builder<'a>,
    /// The old and the new ids of the finished volumes.
    named: Mutex<BTreeMap<u64, u64>>,
    failures: Mutex<Vec<SiteFailure>>,
    /// The number of failures in each pool, not counting damaged backups.
    failed_in: Mutex<BTreeMap<String, usize>>,
}

/// A volume of a consistency group that the restore keeps under its final name, and the backup with
/// its content.
struct Member<'a> {
    work: &'a VolumeWork,
    head: &'a Index,
}

impl<'a> Pass<'a> {
    fn new(site: &'a SiteRestore<'a>, plan: &'a SitePlan) -> Self {
        Self {
            plan,
            parallel: site.parallel.max(1),
            builder: Builder::new(site, plan),
            named: Mutex::default(),
            failures: Mutex::default(),
            failed_in: Mutex::default(),
        }
    }

    async fn run(&self) {
        let mut waiting: Vec<_> =
            self.plan.work.values().filter(|w| !w.snapshots.is_empty()).collect();
        loop {
            let ready: Vec<_> =
                waiting.extract_if(.., |work| self.builder.has_parent(work)).collect();
            if ready.is_empty() {
                break;
            }
            let build = |work| async move {
                self.attempt(work, self.builder.build_snapshots(work)).await;
            };
            stream::iter(ready).for_each_concurrent(self.parallel, build).await;
        }
        let build = |group| async move {
            self.build_group(group).await;
        };
        stream::iter(self.groups()).for_each_concurrent(self.parallel, build).await;
    }

    /// The volumes by consistency point, the oldest volumes first.
    fn groups(&self) -> Vec<Vec<Member<'a>>> {
        let mut first_ids = BTreeMap::new();
        let mut groups = BTreeMap::<u64, Vec<_>>::new();
        for (id, work) in &self.plan.work {
            let Some(head) = &work.head else { continue };
            let first =
                head.group.as_ref().map_or(*id, |g| *first_ids.entry(g.point).or_insert(*id));
            groups.entry(first).or_default().push(Member { work, head });
        }
        groups.into_values().collect()
    }

    async fn build_group(&self, group: Vec<Member<'_>>) -> Option<()> {
        if !group.iter().all(|member| self.builder.is_ready_for_head(member.work)) {
            return None;
        }
        let mut staged = vec![];
        for Member { work, head } in &group {
            staged.push(self.attempt(work, self.builder.build_head(work, head)).await?);
        }
        for (Member { work, head }, volume) in group.iter().zip(staged) {
            self.attempt(work, self.builder.rename(&volume, &work.path)).await?;
            self.named.lock().insert(head.disk.volume.0, volume.id);
            failpoint::hit("site-named");
        }
        Some(())
    }

    async fn attempt<T>(
        &self,
        work: &VolumeWork,
        step: impl Future<Output = Result<T>>,
    ) -> Option<T> {
        let pool = &work.settings.pool;
        if self.failed_in.lock().get(pool) >= Some(&FAILURES_MAX) {
            return None;
        }
        let note = |error: RestoreError| {
            *self.failed_in.lock().entry(pool.clone()).or_default() +=
                usize::from(!error.is_damage());
            self.failures.lock().push(SiteFailure { path: work.path.clone(), error });
        };
        Box::pin(step).await.map_err(note).ok()
    }
}
