//! The seven clone and rollback actions. Curve stores a row per task; we derive the task from the
//! clone itself and store nothing.
//!
//! ```text
//!   Clone ──> 7 metaInstalled ── Flatten ──> 1 cloning ──> 0 done      (a clone whose volume is deleted is no task any more)
//!        Lazy=false: begins the flatten by itself
//! ```
//! Invariants: a clone is usable as soon as the request returns, regardless of `Lazy`. A retried
//! request gets the same UUID. A finished clone can be found only by its UUID, because the MDS
//! forgets the parent of a flattened volume.

use super::find::{check_user, is_of};
use super::ids::CurveId;
use super::params::{Code, Params, Result, file_of, path_of};
use super::{Curve, Reply, snapshots};
use ogee_common::name::{check_name, id_text};
use ogee_proto::{MdsErrorKind, mds as m};
use serde_json::{Value, json};

/// Curve's `TaskStatus`.
const DONE: u32 = 0;
const CLONING: u32 = 1;
const RECOVERING: u32 = 2;
const META_INSTALLED: u32 = 7;
/// Curve's `TaskType`.
const TYPE_CLONE: u32 = 0;
const TYPE_RECOVER: u32 = 1;
/// Curve's `FileType` of a source.
const FROM_FILE: u32 = 0;
const FROM_SNAPSHOT: u32 = 1;
/// Curve's `NextStep`: copy the data, or nothing left to do.
const STEP_DATA: u32 = 4;
const STEP_END: u32 = 8;
/// Curve's progress before any data is copied.
const PROGRESS_META: u32 = 5;
const PROGRESS_DATA: u32 = 90;
/// Curve's `RefStatus`.
const NO_REF: u32 = 0;
const HAS_REF: u32 = 1;
const NEED_CHECK: u32 = 2;

/// A clone or rollback as a task.
struct CloneTask {
    id: CurveId,
    kind: u32,
    status: u32,
    progress: u32,
    volume: m::Volume,
}

impl CloneTask {
    /// Derives status and progress from the volume.
    fn new(id: CurveId, volume: m::Volume) -> Self {
        let is_clone = matches!(id, CurveId::Clone { .. });
        let (kind, copying) =
            if is_clone { (TYPE_CLONE, CLONING) } else { (TYPE_RECOVER, RECOVERING) };
        // A non-lazy caller polls for completion, and the rollback is already done.
        let is_done = volume.depth == 0 || matches!(id, CurveId::Recover { lazy: false, .. });
        let (status, progress) = if is_done {
            (DONE, 100)
        } else if volume.flatten_total > 0 {
            let done = volume.flatten_done.min(volume.flatten_total);
            let share =
                u64::from(PROGRESS_DATA) * u64::from(done) / u64::from(volume.flatten_total);
            (copying, PROGRESS_META + u32::try_from(share).unwrap_or(PROGRESS_DATA))
        } else {
            (META_INSTALLED, PROGRESS_META)
        };
        Self { id, kind, status, progress, volume }
    }

    /// Returns `None` if the volume is not a clone.
    fn of_clone(volume: m::Volume) -> Option<Self> {
        let id = CurveId::Clone { volume: volume.id };
        (!volume.parent.is_empty()).then(|| Self::new(id, volume))
    }
}

impl Curve {
    /// The volume that `Source` names, and its snapshot if it names one.
    async fn source(&self, params: &Params) -> Result<(m::Volume, Option<m::Snapshot>)> {
        let source = params.wanted("Source")?;
        if let Some(CurveId::Snapshot { volume, snapshot }) = CurveId::parse(source) {
            let (volume, snapshot) = self.snapshot(volume, snapshot).await?.ok_or(Code::NoFile)?;
            return Ok((volume, Some(snapshot)));
        }
        Ok((self.volume_of(source).await?.ok_or(Code::NoFile)?, None))
    }

    /// `Clone`.
    pub(super) async fn clone_file(&self, params: &Params) -> Reply {
        let user = params.wanted("User")?;
        let destination = params.wanted("Destination")?;
        let lazy = params.flag("Lazy")?;
        params.wanted("Source")?;
        check_name(user).map_err(|_| Code::BadRequest)?;
        let new_path = path_of(destination).ok_or(Code::BadRequest)?;
        if params.get("Poolset").is_some_and(str::is_empty) {
            return Err(Code::BadRequest);
        }
        let (source, snapshot) = self.source(params).await?;
        if !snapshot.as_ref().is_some_and(|snapshot| snapshot.shared) {
            check_user(&source, user)?;
        }
        if snapshot.as_ref().is_some_and(|snapshot| !snapshot.ready) {
            return Err(Code::InvalidSnapshot);
        }
        let tenants =
            self.mds.list_tenants().await.map_err(|e| Code::of("list tenants", &e))?.tenants;
        let tenant = |name| tenants.iter().find(|tenant| Some(&tenant.name[..]) == name);
        // A tenant may clone only into its own folder, where its quota applies, and nobody else may
        // clone into that folder.
        if tenant(ogee_proto::access::top_folder(&new_path)) != tenant(Some(user)) {
            return Err(Code::InvalidUser);
        }
        if let Some(pool) = params.given("Poolset") {
            self.refuse_other_pool(&source, pool).await?;
        }
        // The `parent` that the MDS records for a clone of this source.
        let parent = match &snapshot {
            Some(snapshot) => format!("{}@{}", source.path, snapshot.name),
            None => source.path.clone(),
        };
        let request = m::CloneVolumeRequest {
            path: id_text(source.id),
            source_snapshot: snapshot.map(|snapshot| id_text(snapshot.id)).unwrap_or_default(),
            new_path: new_path.clone(),
            create_parents: true,
            ..Default::default()
        };
        let volume = match self.mds.clone_volume(request).await {
            Ok(volume) => volume,
            Err(e) if e.kind == MdsErrorKind::AlreadyExists => {
                // The path exists. If it holds a clone of the same source, treat this request as a
                // retry and succeed.
                let there = self.volume_at(&new_path).await?;
                there.filter(|v| v.parent == parent).ok_or(Code::FileExists)?
            }
            Err(e) => return Err(Code::of("clone", &e)),
        };
        if !lazy && volume.depth > 0 {
            self.flatten_volume(&volume).await?;
        }
        Ok(json!({"UUID": CurveId::Clone { volume: volume.id }.to_string()}))
    }

    /// Fails unless `pool` is the source's pool, because this API cannot clone into another pool.
    async fn refuse_other_pool(&self, source: &m::Volume, pool: &str) -> Result<()> {
        let pools = self.mds.list_pools().await.map_err(|e| Code::of("list pools", &e))?.pools;
        match pools.iter().find(|p| p.name == pool) {
            Some(found) if found.id == source.pool => Ok(()),
            Some(_) => Err(Code::NotSupported),
            None => Err(Code::NoFile),
        }
    }

    async fn flatten_volume(&self, volume: &m::Volume) -> Result<()> {
        let request = m::FlattenVolumeRequest { path: id_text(volume.id), cancel: false };
        self.mds.flatten_volume(request).await.map(drop).map_err(|e| Code::of("flatten", &e))
    }

    /// `Recover`: a synchronous rollback.
    pub(super) async fn recover(&self, params: &Params) -> Reply {
        let user = params.wanted("User")?;
        let destination = params.wanted("Destination")?;
        let lazy = params.flag("Lazy")?;
        let path = path_of(destination).ok_or(Code::NoFile)?;
        let (volume, snapshot) = self.source(params).await?;
        let snapshot = snapshot.ok_or(Code::InvalidSnapshot)?;
        let there = self.volume_at(&path).await?.ok_or(Code::NoFile)?;
        check_user(&there, user)?;
        if there.id != volume.id || !snapshot.ready {
            return Err(Code::InvalidSnapshot);
        }
        let request = m::RollbackVolumeRequest {
            path: id_text(volume.id),
            snapshot: id_text(snapshot.id),
            detach: false,
        };
        self.mds.rollback_volume(request).await.map_err(|e| Code::of("roll back", &e))?;
        let id = CurveId::Recover { volume: volume.id, snapshot: snapshot.id, lazy };
        Ok(json!({"UUID": id.to_string()}))
    }

    async fn task(&self, uuid: &str) -> Result<Option<CloneTask>> {
        match CurveId::parse(uuid) {
            // A flattened clone looks like any other volume. Report it anyway: only its creator has
            // the UUID, and it polls for completion.
            Some(id @ (CurveId::Clone { volume } | CurveId::Recover { volume, .. })) => {
                Ok(self.volume(volume).await?.map(|volume| CloneTask::new(id, volume)))
            }
            Some(CurveId::Snapshot { .. }) | None => Ok(None),
        }
    }

    /// `Flatten`. Succeeds if a flatten is running or done. Like Curve, it does not check the user.
    pub(super) async fn flatten(&self, params: &Params) -> Reply {
        let _ = params.wanted("User")?;
        let uuid = params.wanted("UUID")?;
        let task = self.task(uuid).await?.ok_or(Code::NoFile)?;
        if task.status == META_INSTALLED {
            self.flatten_volume(&task.volume).await?;
        }
        Ok(json!({}))
    }

    /// `CleanCloneTask`. There is nothing to clean, so this only mimics Curve's responses.
    pub(super) async fn clean(&self, params: &Params) -> Reply {
        let user = params.wanted("User")?;
        let uuid = params.wanted("UUID")?;
        let Some(task) = self.task(uuid).await? else { return Ok(json!({})) };
        check_user(&task.volume, user)?;
        if task.status == DONE { Ok(json!({})) } else { Err(Code::CleanUnfinished) }
    }

    /// `GetCloneTasks`.
    pub(super) async fn tasks(&self, params: &Params) -> Reply {
        let user = params.wanted("User")?;
        params.page()?;
        let found = match (params.get("UUID"), params.get("File")) {
            (Some(uuid), _) => self.task(uuid).await?,
            (None, Some(file)) => self.volume_of(file).await?.and_then(CloneTask::of_clone),
            (None, None) => {
                return self.listed(self.clones(|v| is_of(v, user)).await?, params).await;
            }
        };
        let task = found.ok_or(Code::NoFile)?;
        check_user(&task.volume, user)?;
        self.listed(vec![task], params).await
    }

    /// `GetCloneTaskList`: every parameter is a filter.
    pub(super) async fn task_list(&self, params: &Params) -> Reply {
        params.page()?;
        let destination = params.given("Destination").map(path_of);
        let suits = |v: &m::Volume| {
            params.given("User").is_none_or(|user| is_of(v, user))
                && destination.as_ref().is_none_or(|d| d.as_deref() == Some(v.path.as_str()))
        };
        let mut tasks: Vec<CloneTask> = match params.given("UUID") {
            Some(uuid) => self.task(uuid).await?.into_iter().filter(|t| suits(&t.volume)).collect(),
            None => self.clones(suits).await?,
        };
        tasks.retain(|t| {
            params.allows("Status", &t.status.to_string())
                && params.allows("Type", &t.kind.to_string())
        });
        if let Some(source) = params.given("Source") {
            let mut of_source = vec![];
            for task in tasks {
                if self.src(&task).await?.0 == source {
                    of_source.push(task);
                }
            }
            tasks = of_source;
        }
        self.listed(tasks, params).await
    }

    async fn clones(&self, suits: impl Fn(&m::Volume) -> bool) -> Result<Vec<CloneTask>> {
        let volumes = self.volumes(|v| !v.parent.is_empty() && suits(v)).await?;
        Ok(self.in_full(volumes).await?.into_iter().filter_map(CloneTask::of_clone).collect())
    }

    async fn listed(&self, tasks: Vec<CloneTask>, params: &Params) -> Reply {
        let total = tasks.len();
        let mut items = vec![];
        for task in params.page()?.of(tasks) {
            items.push(self.shown(&task).await?);
        }
        Ok(json!({"TotalCount": total, "TaskInfos": items}))
    }

    /// Returns `Src` and `FileType`. `Src` is the snapshot's UUID or the volume's path, the old
    /// name if the snapshot is gone, or empty for a flattened clone.
    async fn src(&self, task: &CloneTask) -> Result<(String, u32)> {
        if let CurveId::Recover { volume, snapshot, .. } = task.id {
            return Ok((CurveId::Snapshot { volume, snapshot }.to_string(), FROM_SNAPSHOT));
        }
        if task.volume.parent.is_empty() {
            return Ok((String::new(), FROM_FILE));
        }
        let Some((path, name)) = task.volume.parent.split_once('@') else {
            return Ok((file_of(&task.volume.parent), FROM_FILE));
        };
        let found = self.snapshots_of(path).await?.into_iter().find(|s| s.name == name);
        let uuid = found.map(|snapshot| snapshots::uuid(&snapshot).to_string());
        Ok((uuid.unwrap_or_else(|| file_of(&task.volume.parent)), FROM_SNAPSHOT))
    }

    async fn shown(&self, task: &CloneTask) -> Reply {
        let (src, file_type) = self.src(task).await?;
        Ok(json!({
            "UUID": task.id.to_string(),
            "User": task.volume.tenant,
            "File": file_of(&task.volume.path),
            "Src": src,
            "TaskType": task.kind,
            "TaskStatus": task.status,
            "IsLazy": !matches!(task.id, CurveId::Recover { lazy: false, .. }),
            "NextStep": if task.status == DONE { STEP_END } else { STEP_DATA },
            "Time": task.volume.created_unix_ms.saturating_mul(1000),
            "FileType": file_type,
            "Progress": task.progress,
        }))
    }

    /// `GetCloneRefStatus`: lists the volumes that depend on a snapshot or volume.
    pub(super) async fn ref_status(&self, params: &Params) -> Reply {
        let _ = params.wanted("User")?;
        let source = params.wanted("Source")?;
        let (path, snapshot) = match CurveId::parse(source) {
            Some(CurveId::Snapshot { volume, snapshot }) => {
                match self.snapshot(volume, snapshot).await? {
                    Some((volume, snapshot)) => (volume.path, Some(snapshot)),
                    None => return Ok(json!({"RefStatus": NO_REF, "TotalCount": 0})),
                }
            }
            _ => (path_of(source).ok_or(Code::NoFile)?, None),
        };
        let is_child = |v: &m::Volume| match (&snapshot, v.parent.split_once('@')) {
            (Some(s), Some((of, name))) => of == path && name == s.name,
            (Some(_), None) => false,
            (None, Some((of, _))) => of == path,
            (None, None) => v.parent == path,
        };
        let children = self.volumes(|v| v.depth > 0 && is_child(v)).await?;
        let hidden = match &snapshot {
            Some(snapshot) => snapshot.clones > 0,
            None => self.snapshots_of(&path).await?.iter().any(|s| s.clones > 0),
        };
        if children.is_empty() {
            // Clones may exist that we cannot list, if the source was renamed or rolled back.
            let status = if hidden { HAS_REF } else { NO_REF };
            return Ok(json!({"RefStatus": status, "TotalCount": 0}));
        }
        let file =
            |v: &m::Volume| json!({"User": v.tenant, "File": file_of(&v.path), "Inode": v.id});
        let files: Vec<Value> = children.iter().map(file).collect();
        Ok(json!({"RefStatus": NEED_CHECK, "TotalCount": files.len(), "CloneFileInfo": files}))
    }
}
