//! [`Client`]: the life cycle of volumes and snapshots. The MDS decides what is allowed; this file
//! only builds requests, follows pages and recognises repeated creations.
//!
//! An `async fn` is compiled in every crate that awaits it. So the large calls keep their bodies in
//! a `*_boxed` function, which is compiled once, here.

use crate::error::Context;
use crate::info::has_all;
use crate::{
    Access, CloneOptions, Config, CreateOptions, DeleteOptions, Deleted, Error, ErrorKind, Labels,
    Limits, ListOptions, Result, RollbackOptions, RolledBack, Selector, SnapshotInfo, TrashItem,
    TrashKind, Volume, VolumeInfo, VolumePage,
};
use futures_util::future::BoxFuture;
use ogee_client::discovery::host_name;
use ogee_client::encryption::Keyring;
use ogee_client::{Cluster, ClusterConfig, MdsClient, RuntimeThread};
use ogee_common::limits::SECTOR_BYTES;
use ogee_common::name::{id_text, parse_id};
use ogee_proto::{MdsErrorKind, mds as m};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::Arc;
use tokio::runtime::Handle;

#[derive(Debug)]
pub(crate) struct Shared {
    /// Started by the first `open`.
    io: Mutex<Option<RuntimeThread>>,
    pub(crate) cluster: Cluster,
    /// The volumes that are open for writing. We track them because the MDS would let a client
    /// fence its own attach.
    pub(crate) writing: Mutex<HashSet<u64>>,
    process: u32,
}

/// A connection to a cluster. Clones share it, and any thread may use it.
///
/// It has one thread for metadata, and one for the IO of all its volumes. To spread IO over more
/// cores, connect several times.
#[derive(Debug, Clone)]
pub struct Client(pub(crate) Arc<Shared>, pub(crate) Arc<Keyring>);

impl Drop for Client {
    fn drop(&mut self) {
        // After a fork, leak the state: the threads do not exist in the child, and the sockets
        // belong to the parent.
        if self.check_process().is_err() {
            std::mem::forget(Arc::clone(&self.0));
        }
    }
}

#[ogee_sdk_macros::calls("volumes")]
impl Client {
    /// Locates the cluster and waits until its metadata service (MDS) responds.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidArgument`] if nothing names a cluster, or the certificates are unusable.
    pub async fn connect(config: &Config) -> Result<Self> {
        let invalid = |error| Error::caused(ErrorKind::InvalidArgument, &error);
        let program = std::fs::read_to_string("/proc/self/comm").unwrap_or_default();
        let program = program.replace(char::is_control, "");
        let keys = config.discovery.keyring(config.key_dir.clone(), config.key_command.clone());
        let config = ClusterConfig {
            mds: config.discovery.mds_addrs().map_err(invalid)?,
            network: config.discovery.network().map_err(invalid)?,
            zone: config.discovery.zone().map_err(invalid)?,
            description: format!("{} ({program}, process {})", host_name(), std::process::id()),
            io_timeout: config.io_timeout,
            backups: config.repositories.clone(),
            keys: keys.map_err(invalid)?,
            ..ClusterConfig::default()
        };
        Ok(Self::from_engine(Cluster::connect(config).await.context("connect")?))
    }

    /// For Ogee's own programs, which also use the engine directly.
    #[doc(hidden)]
    pub fn from_engine(cluster: Cluster) -> Self {
        let process = std::process::id();
        let keys = Arc::new(cluster.keys().clone());
        let shared = Shared { io: Mutex::default(), cluster, writing: Mutex::default(), process };
        Self(Arc::new(shared), keys)
    }

    pub(crate) fn check_process(&self) -> Result<()> {
        if self.0.process == std::process::id() {
            return Ok(());
        }
        let text = "this handle was created before a fork; connect again in the child process";
        Err(Error::new(ErrorKind::Forked, text))
    }

    pub(crate) fn mds(&self) -> Result<&MdsClient> {
        self.check_process().map(|()| self.0.cluster.mds())
    }

    pub(crate) fn io_thread(&self) -> Result<Handle> {
        self.check_process()?;
        let mut io = self.0.io.lock();
        let thread = io.take().map_or_else(|| RuntimeThread::start("ogee-io"), Ok);
        Ok(io.insert(thread.map_err(|e| Error::caused(ErrorKind::Internal, &e))?).handle.clone())
    }

    /// Opens a volume or a snapshot for IO. If you cancel this, the SDK closes the volume again.
    ///
    /// # Errors
    /// [`ErrorKind::Attached`] if it has a writer, even in this client. [`ErrorKind::ReadOnly`] for
    /// writing to a snapshot. [`ErrorKind::InvalidArgument`] while it reads from a backup that is
    /// not in [`Config::repositories`]. [`ErrorKind::NeedsKey`] if it is encrypted.
    pub async fn open(&self, what: impl Into<Selector>, access: Access) -> Result<Volume> {
        Volume::open(self, what.into().either()?, access).await
    }

    /// Creates a volume that reads as zeros, and any missing folders in its path. It is thinly
    /// provisioned, so it takes space only as it is written. The size must be a multiple of the
    /// sector size, up to 64 TiB.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`]; [`ErrorKind::NeedsKey`].
    #[call]
    pub async fn create_volume(
        &self,
        path: &str,
        size_bytes: u64,
        #[call(flatten)] options: &CreateOptions,
    ) -> Result<VolumeInfo> {
        self.create_volume_boxed(path, size_bytes, options).await
    }

    fn create_volume_boxed<'a>(
        &'a self,
        path: &'a str,
        size_bytes: u64,
        options: &'a CreateOptions,
    ) -> BoxFuture<'a, Result<VolumeInfo>> {
        Box::pin(async move {
            let pool = if options.pool.is_empty() { "default" } else { &options.pool };
            let sector_bytes = options.sector_bytes.unwrap_or(SECTOR_BYTES);
            let request = m::CreateVolumeRequest {
                path: path.to_owned(),
                size_bytes,
                create_parents: true,
                pool: pool.to_owned(),
                limits: Some(options.limits.message()),
                sector_bytes,
                key: self.new_data_key(options.key.as_deref()).await?,
                labels: options.labels.clone(),
            };
            match self.mds()?.create_volume(request).await.context(format!("create volume {path}"))
            {
                Err(taken) if options.exist_ok && taken.kind() == ErrorKind::AlreadyExists => {
                    let found = self.volume(path).await?;
                    let same = [
                        ("source", found.parent_volume_id.is_none()),
                        ("size", found.size_bytes == size_bytes),
                        ("limit", found.limits == options.limits.message().into()),
                        ("pool", found.pool == pool),
                        ("key", found.key == options.key),
                        ("sector size", found.sector_bytes == sector_bytes),
                        ("label", has_all(&found.labels, &options.labels)),
                    ];
                    if_same(found, &same, &taken)
                }
                made => made.map(VolumeInfo::of),
            }
        })
    }

    /// Creates a volume with the content of a snapshot, or with the current content of a volume. No
    /// data is copied unless the clone is in [another pool](CloneOptions::pool). The source may be
    /// deleted later.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`]; [`ErrorKind::Limit`] for a very long chain of clones.
    #[call]
    pub async fn clone_volume(
        &self,
        source: impl Into<Selector>,
        path: &str,
        #[call(flatten)] options: &CloneOptions,
    ) -> Result<VolumeInfo> {
        self.clone_volume_boxed(source.into(), path, options).await
    }

    fn clone_volume_boxed<'a>(
        &'a self,
        source: Selector,
        path: &'a str,
        options: &'a CloneOptions,
    ) -> BoxFuture<'a, Result<VolumeInfo>> {
        Box::pin(async move {
            let parsed = source.either()?;
            // Record the source in a label, because a clone that has moved to another pool has no
            // parent by which a repeated call could recognise it.
            let mut origin = Labels::new();
            if options.exist_ok && !options.pool.is_empty() {
                let disk_id = match parsed.snapshot {
                    Some(_) => self.snapshot(source.clone()).await?.disk_id,
                    None => self.volume(source.clone()).await?.disk_id,
                };
                origin.insert("ogee-clone-of".to_owned(), disk_id);
            }
            let request = m::CloneVolumeRequest {
                path: parsed.path.to_string(),
                source_snapshot: parsed.snapshot.clone().unwrap_or_default(),
                new_path: path.to_owned(),
                create_parents: true,
                size_bytes: options.size_bytes,
                pool: options.pool.clone(),
                labels: options.labels.clone().into_iter().chain(origin.clone()).collect(),
            };
            let clone = match self
                .mds()?
                .clone_volume(request)
                .await
                .context(format!("clone {source} to {path}"))
            {
                Err(taken) if options.exist_ok && taken.kind() == ErrorKind::AlreadyExists => {
                    let found = self.volume(path).await?;
                    let has_moved = found.pool == options.pool && found.parent.is_empty();
                    let pool = found.moving_to.as_ref().unwrap_or(&found.pool);
                    let has_source = if has_moved {
                        has_all(&found.labels, &origin)
                    } else if parsed.snapshot.is_some() {
                        found.parent_snapshot_id == Some(self.snapshot(source).await?.id)
                    } else {
                        found.parent == self.volume(source).await?.path
                    };
                    let same = [
                        ("source", has_source),
                        ("pool", options.pool.is_empty() || *pool == options.pool),
                        ("size", options.size_bytes.is_none_or(|size| size == found.size_bytes)),
                        ("label", has_all(&found.labels, &options.labels)),
                    ];
                    if_same(found, &same, &taken)
                }
                made => made.map(VolumeInfo::of),
            }?;
            match clone.move_task.filter(|_| !options.no_wait && !options.pool.is_empty()) {
                Some(task) => self.wait_for_move(task).await,
                None => Ok(clone),
            }
        })
    }

    /// Looks up a volume.
    #[call(get = "/v1/volumes/{volume}")]
    pub async fn volume(&self, volume: impl Into<Selector>) -> Result<VolumeInfo> {
        let path = volume.into().volume()?;
        let action = format!("volume {path}");
        self.mds()?
            .stat_volume(m::StatVolumeRequest { path })
            .await
            .context(action)
            .map(VolumeInfo::of)
    }

    /// Resolves a disk id to a volume or snapshot of this cluster, which may have been deleted.
    /// Returns `None` if the id is from another cluster and no volume here has adopted it.
    #[call]
    pub async fn resolve_disk(&self, disk_id: &str) -> Result<Option<Selector>> {
        let request = m::GetNativeDiskRequest { disk: disk_id.to_owned() };
        let found =
            self.mds()?.get_native_disk(request).await.context(format!("disk {disk_id}"))?;
        Ok(found.parsed().map(|disk| disk.numbers().to_string().into()))
    }

    /// Lists volumes. A long listing is not atomic: a volume that is renamed meanwhile may appear
    /// twice or not at all. Filtering by labels still scans every volume in the folder.
    #[call]
    pub async fn list_volumes(&self, #[call(flatten)] options: &ListOptions) -> Result<VolumePage> {
        self.list_volumes_boxed(options).await
    }

    fn list_volumes_boxed<'a>(
        &'a self,
        options: &'a ListOptions,
    ) -> BoxFuture<'a, Result<VolumePage>> {
        Box::pin(async move {
            let mut page = VolumePage { volumes: vec![], folders: vec![], next: None };
            let limit = options.limit.unwrap_or(usize::MAX).max(1);
            let mut request = m::ListVolumesRequest {
                directory: options.folder.clone(),
                recursive: !options.shallow,
                start_after: options.after.clone(),
                limit: u32::try_from(limit).unwrap_or(u32::MAX).max(LISTED_MIN),
            };
            loop {
                let reply = match self.mds()?.list_volumes(request.clone()).await {
                    Err(error) if error.kind == MdsErrorKind::NotFound => return Ok(page),
                    reply => reply.context(format!("list folder /{}", options.folder))?,
                };
                for entry in reply.volumes {
                    let previous = std::mem::replace(&mut request.start_after, entry.path.clone());
                    if entry.directory {
                        page.folders.push(entry.path);
                    } else if has_all(&entry.labels, &options.labels) {
                        if page.volumes.len() == limit {
                            return Ok(VolumePage { next: Some(previous), ..page });
                        }
                        page.volumes.push(VolumeInfo::of(entry));
                    }
                }
                if !reply.more {
                    return Ok(page);
                }
            }
        })
    }

    /// Grows a volume to `size_bytes`, a multiple of its sector size. Passing the current size is
    /// allowed, but a smaller one is an [`ErrorKind::InvalidArgument`]. The volume's writer learns
    /// the new size a moment later; [`Volume::resize`] waits for that. Readers keep the size that
    /// the volume had when they opened it.
    #[call(post = "/v1/volumes/{volume}/resize")]
    pub async fn resize_volume(
        &self,
        volume: impl Into<Selector>,
        size_bytes: u64,
    ) -> Result<VolumeInfo> {
        let path = volume.into().volume()?;
        let action = format!("resize volume {path}");
        let request = m::ExtendVolumeRequest { path, size_bytes };
        self.mds()?.extend_volume(request).await.context(action).map(VolumeInfo::of)
    }

    /// Renames a volume. Open handles, tasks and policies are not affected.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`].
    #[call(post = "/v1/volumes/{volume}/rename")]
    pub async fn rename_volume(
        &self,
        volume: impl Into<Selector>,
        path: &str,
    ) -> Result<VolumeInfo> {
        let old = volume.into().volume()?;
        let action = format!("rename volume {old}");
        let request =
            m::RenameVolumeRequest { path: old, new_path: path.to_owned(), create_parents: true };
        self.mds()?.rename_volume(request).await.context(action).map(VolumeInfo::of)
    }

    /// Changes a volume's IO rate limits. They apply to its current writer at once.
    #[call(patch = "/v1/volumes/{volume}/limits")]
    pub async fn set_limits(
        &self,
        volume: impl Into<Selector>,
        #[call(flatten)] limits: Limits,
    ) -> Result<VolumeInfo> {
        let path = volume.into().volume()?;
        let action = format!("set volume {path}");
        let request = m::SetVolumeLimitsRequest { path, limits: Some(limits.message()) };
        self.mds()?.set_volume_limits(request).await.context(action).map(VolumeInfo::of)
    }

    /// Removes the labels in `remove` from a volume or snapshot, and then sets those in `set`.
    /// Other labels are unchanged.
    ///
    /// # Errors
    /// [`ErrorKind::Limit`].
    #[call]
    pub async fn set_labels(
        &self,
        what: impl Into<Selector>,
        #[call(default)] set: &Labels,
        #[call(default)] remove: &[String],
    ) -> Result<()> {
        let what = what.into().either()?;
        let action = format!("label {what}");
        let request = m::SetLabelsRequest {
            path: what.path.to_string(),
            snapshot: what.snapshot.unwrap_or_default(),
            set: set.clone(),
            remove: remove.to_vec(),
        };
        self.mds()?.set_labels(request).await.context(action).map(drop)
    }

    /// Starts copying the data that a clone and its snapshots share with their source, so that they
    /// no longer depend on it. IO continues meanwhile. The flatten has ended when
    /// [`VolumeInfo::flatten_total`] is 0.
    ///
    /// # Errors
    /// [`ErrorKind::Limit`] while many run; [`ErrorKind::InUse`] while it reads from a backup.
    #[call(post = "/v1/volumes/{volume}/flatten", status = 202)]
    pub async fn flatten(&self, volume: impl Into<Selector>) -> Result<VolumeInfo> {
        self.flatten_or_cancel(volume.into().volume()?, false).await
    }

    /// Stops a running flatten, if any. A later flatten does not copy the same data again.
    #[call(delete = "/v1/volumes/{volume}/flatten", status = 202)]
    pub async fn cancel_flatten(&self, volume: impl Into<Selector>) -> Result<VolumeInfo> {
        self.flatten_or_cancel(volume.into().volume()?, true).await
    }

    async fn flatten_or_cancel(&self, path: String, cancel: bool) -> Result<VolumeInfo> {
        let action = format!("flatten volume {path}");
        let request = m::FlattenVolumeRequest { path, cancel };
        self.mds()?.flatten_volume(request).await.context(action).map(VolumeInfo::of)
    }

    /// Detaches a volume from a writer that has stopped responding, or with `force` from any
    /// writer. That writer can never write again. Returns the writer's description, or `None` if
    /// the volume was not attached.
    ///
    /// # Errors
    /// [`ErrorKind::Attached`] without `force`. [`ErrorKind::Unavailable`] also if some replicas
    /// are down and do not refuse that writer yet: repeat the call.
    #[call(post = "/v1/volumes/{volume}/detach", status = 204)]
    pub async fn detach_volume(
        &self,
        volume: impl Into<Selector>,
        #[call(default)] force: bool,
    ) -> Result<Option<String>> {
        let path = volume.into().volume()?;
        let request = m::TakeVolumeRequest { path: path.clone(), force, ..Default::default() };
        let taken = self.mds()?.take_volume(request).await;
        let taken = taken.context(format!("detach volume {path}"))?;
        if taken.unfenced {
            let text = format!(
                "{path} is detached, but some copysets do not refuse its old client yet; they will \
                 when they are back (see: ogee status); to check again: ogee volume detach {path}"
            );
            return Err(Error::new(ErrorKind::Unavailable, text));
        }
        Ok(taken.client)
    }

    /// Moves a volume to the trash, or deletes an empty folder. Its clones keep their data, and its
    /// snapshots stay until you delete them too.
    ///
    /// # Errors
    /// [`ErrorKind::Attached`], [`ErrorKind::Denied`]; [`ErrorKind::InUse`] for a folder.
    #[call(delete = "/v1/volumes/{volume}")]
    pub async fn delete_volume(
        &self,
        volume: impl Into<Selector>,
        #[call(flatten)] options: &DeleteOptions,
    ) -> Result<Deleted> {
        self.delete_volume_boxed(volume.into(), options).await
    }

    fn delete_volume_boxed<'a>(
        &'a self,
        volume: Selector,
        options: &'a DeleteOptions,
    ) -> BoxFuture<'a, Result<Deleted>> {
        Box::pin(async move {
            let path = volume.volume()?;
            let action = format!("delete volume {path}");
            if !options.with_snapshots {
                return self.delete_only_volume(path, options, action).await;
            }
            let snapshots = self.snapshots(&path).await?;
            snapshots.iter().try_for_each(SnapshotInfo::check_not_exported)?;
            // Delete the volume first, because that is the only step that can still be refused.
            let path = snapshots.first().map_or(path, |snapshot| id_text(snapshot.volume_id));
            let mut deleted = Deleted { until_unix_ms: 0, unfenced: false };
            if snapshots.iter().all(|snapshot| snapshot.deleted_volume.is_none()) {
                deleted = self.delete_only_volume(path, options, action).await?;
            } else if options.permanently {
                self.purge_from_trash(TrashKind::Volume, snapshots[0].volume_id).await?;
            }
            for snapshot in &snapshots {
                match self.delete_snapshot(snapshot, options).await {
                    Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
            Ok(deleted)
        })
    }

    async fn delete_only_volume(
        &self,
        path: String,
        options: &DeleteOptions,
        action: String,
    ) -> Result<Deleted> {
        let mds = self.mds()?;
        let done = match (options.permanently, options.force) {
            (false, take) => mds.trash_volume(m::TrashVolumeRequest { path, take }).await,
            (true, true) => mds.take_and_delete_volume(m::DeleteVolumeRequest { path }).await,
            (true, false) => mds
                .delete_volume(m::DeleteVolumeRequest { path })
                .await
                .map(|_| m::Trashed::default()),
        };
        let m::Trashed { until_unix_ms, unfenced } = done.context(action)?;
        Ok(Deleted { until_unix_ms, unfenced })
    }

    /// Takes a snapshot. It contains every write that completed before this call, and none that
    /// begins after the call returns. The volume's writer may pause for a few milliseconds.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`]; [`ErrorKind::Limit`] at 4,096 snapshots, or for a tenant's
    /// members at 4,000, including those in the trash.
    #[call]
    pub async fn create_snapshot(
        &self,
        volume: impl Into<Selector>,
        name: &str,
    ) -> Result<SnapshotInfo> {
        let path = volume.into().volume()?;
        let action = format!("create snapshot {path}@{name}");
        let request = m::CreateSnapshotRequest { path, name: name.to_owned() };
        self.mds()?.create_snapshot(request).await.context(action).map(SnapshotInfo::of)
    }

    /// Like [`Client::create_snapshot`], but returns the volume's existing snapshot of this name.
    #[call]
    pub async fn ensure_snapshot(
        &self,
        volume: impl Into<Selector>,
        name: &str,
    ) -> Result<SnapshotInfo> {
        let volume = volume.into();
        match self.create_snapshot(&volume, name).await {
            Err(e) if e.kind() == ErrorKind::AlreadyExists => {
                self.snapshot(format!("{volume}@{name}")).await
            }
            made => made,
        }
    }

    /// Takes snapshots of up to 64 volumes at one consistency point, atomically. Name each snapshot
    /// as `volume@name`.
    ///
    /// # Errors
    /// As for one snapshot, and [`ErrorKind::InUse`] if the writers of two or more volumes do
    /// not answer.
    #[call(post = "/v1/snapshot-groups", status = 201)]
    pub async fn create_snapshot_group(&self, snapshots: &[Selector]) -> Result<Vec<SnapshotInfo>> {
        let mut members = vec![];
        for snapshot in snapshots {
            let (path, name) = snapshot.snapshot()?;
            members.push(m::CreateSnapshotRequest { path, name });
        }
        let made =
            self.mds()?.create_snapshot_group(m::CreateSnapshotGroupRequest { members }).await;
        let made = made.context(format!("create snapshots {}", first_names(snapshots)))?;
        Ok(made.snapshots.into_iter().map(SnapshotInfo::of).collect())
    }

    /// Looks up a snapshot.
    #[call(get = "/v1/volumes/{volume}/snapshots/{snapshot}")]
    pub async fn snapshot(&self, snapshot: impl Into<Selector>) -> Result<SnapshotInfo> {
        let (path, name) = snapshot.into().snapshot()?;
        let all = self.snapshots(&path).await?;
        let found = all.into_iter().find(|s| s.name == name || Some(s.id) == parse_id(&name));
        found.ok_or_else(|| {
            Error::new(
                ErrorKind::NotFound,
                format!("there is no snapshot {name:?} of volume {path:?}"),
            )
        })
    }

    /// The snapshots of a volume, oldest first.
    #[call]
    pub async fn snapshots(&self, volume: impl Into<Selector>) -> Result<Vec<SnapshotInfo>> {
        let path = volume.into().volume()?;
        let action = format!("list snapshots of {path}");
        let reply = self.mds()?.list_snapshots(m::ListSnapshotsRequest { path }).await;
        Ok(reply.context(action)?.snapshots.into_iter().map(SnapshotInfo::of).collect())
    }

    /// Lists the first `limit` snapshots that have all these labels and an id above `after_id`.
    /// This covers all volumes, including deleted ones.
    #[call]
    pub async fn list_snapshots(
        &self,
        #[call(default)] labels: &Labels,
        #[call(default)] after_id: u64,
        #[call(default = usize::MAX)] limit: usize,
    ) -> Result<Vec<SnapshotInfo>> {
        let mut found = vec![];
        let mut next = Some(after_id);
        while let Some(after) = next.filter(|_| found.len() < limit) {
            let page = self.mds()?.list_all_snapshots(m::ListAllSnapshotsRequest { after }).await;
            let page = page.context("list snapshots")?;
            next = page.next_after;
            found.extend(page.snapshots.into_iter().filter(|s| has_all(&s.labels, labels)));
        }
        Ok(found.into_iter().take(limit).map(SnapshotInfo::of).collect())
    }

    /// Moves a snapshot to the trash. Data that its clones read stays until the last one is deleted
    /// or flattened.
    #[call(delete = "/v1/volumes/{volume}/snapshots/{snapshot}", status = 204)]
    pub async fn delete_snapshot(
        &self,
        snapshot: impl Into<Selector>,
        #[call(flatten)] options: &DeleteOptions,
    ) -> Result<Deleted> {
        let (path, name) = snapshot.into().snapshot()?;
        let action = format!("delete snapshot {path}@{name}");
        let request = m::DeleteSnapshotRequest { path, name };
        let until = if options.permanently {
            self.mds()?.delete_snapshot(request).await.map(|_| 0)
        } else {
            self.mds()?.trash_snapshot(request).await.map(|done| done.until_unix_ms)
        };
        Ok(Deleted { until_unix_ms: until.context(action)?, unfenced: false })
    }

    /// Atomically returns up to 64 volumes to the content and size of these snapshots. Newer
    /// snapshots are kept, and the former content goes to the trash, unless the trash is turned off
    /// or the volume has 4,096 snapshots. Repeating the call also undoes any writes since the first
    /// call.
    ///
    /// # Errors
    /// [`ErrorKind::Attached`]; [`ErrorKind::NotFound`] also if a part of a whole group is deleted.
    #[call]
    pub async fn rollback(
        &self,
        snapshots: &[Selector],
        #[call(flatten)] options: &RollbackOptions,
    ) -> Result<Vec<RolledBack>> {
        self.rollback_boxed(snapshots, options).await
    }

    fn rollback_boxed<'a>(
        &'a self,
        snapshots: &'a [Selector],
        options: &'a RollbackOptions,
    ) -> BoxFuture<'a, Result<Vec<RolledBack>>> {
        Box::pin(async move {
            let action = format!("roll back to {}", first_names(snapshots));
            let all =
                if options.whole_group { &self.with_groups(snapshots).await? } else { snapshots };
            let mut members = vec![];
            for snapshot in all {
                let (path, snapshot) = snapshot.snapshot()?;
                members.push(m::RollbackVolumeRequest { path, snapshot, detach: options.force });
            }
            let done = self.mds()?.rollback_volumes(m::RollbackVolumesRequest { members }).await;
            let of = |m::RolledBack { volume, undo }| RolledBack {
                volume: VolumeInfo::of(volume.unwrap_or_default()),
                undo,
            };
            Ok(done.context(action)?.members.into_iter().map(of).collect())
        })
    }

    /// These snapshots and all others of their groups, each once.
    async fn with_groups(&self, snapshots: &[Selector]) -> Result<Vec<Selector>> {
        let mut all = vec![];
        for selector in snapshots {
            let one = self.snapshot(selector).await?;
            let size = one.group_size as usize;
            // The members of a group have consecutive ids.
            let after = one.id.saturating_sub(size as u64);
            let mut group = self.list_snapshots(&Labels::new(), after, 2 * size).await?;
            group.retain(|member| member.group == one.group);
            if group.len() < size {
                let text = format!(
                    "only {} of the {size} snapshots in the group of {selector} are left; see: ogee trash ls",
                    group.len()
                );
                return Err(Error::new(ErrorKind::NotFound, text));
            }
            for member in std::iter::once(&one).chain(&group).map(Selector::from) {
                if !all.contains(&member) {
                    all.push(member);
                }
            }
        }
        Ok(all)
    }

    /// Lists the items in the trash, oldest first.
    #[call(get = "/v1/trash")]
    pub async fn trash(&self) -> Result<Vec<TrashItem>> {
        let reply = self.mds()?.list_trash().await.context("list the trash")?;
        Ok(reply.items.into_iter().map(TrashItem::of).collect())
    }

    /// Brings an item back from the trash, and returns its name. `name` is a path for a volume,
    /// and the part after the `@` for a snapshot.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`], [`ErrorKind::Limit`].
    #[call(post = "/v1/trash/{kind}/{id}/restore", field = "restored")]
    pub async fn restore_from_trash(
        &self,
        kind: TrashKind,
        id: u64,
        name: Option<&str>,
    ) -> Result<String> {
        let m::PurgeTrashRequest { volume, snapshot } = trash_ids(kind, id)?;
        let request =
            m::RecoverTrashRequest { volume, snapshot, name: name.unwrap_or_default().to_owned() };
        let m::RecoverTrashReply { path, name } =
            self.mds()?.recover_trash(request).await.context("restore from the trash")?;
        Ok(if name.is_empty() { path } else { format!("{path}@{name}") })
    }

    /// Deletes an item in the trash permanently. Does nothing if it is not there.
    #[call(delete = "/v1/trash/{kind}/{id}")]
    pub async fn purge_from_trash(&self, kind: TrashKind, id: u64) -> Result<()> {
        self.mds()?
            .purge_trash(trash_ids(kind, id)?)
            .await
            .context("delete from the trash")
            .map(drop)
    }
}

/// The minimum number of entries that a listing requests from the MDS, even for a smaller page,
/// because the filters may drop many of them.
const LISTED_MIN: u32 = 300;

fn trash_ids(kind: TrashKind, id: u64) -> Result<m::PurgeTrashRequest> {
    match kind {
        // Reject id 0, which the MDS would interpret as the whole trash.
        _ if id == 0 => Err(Error::new(ErrorKind::InvalidArgument, "no item has the id 0")),
        TrashKind::Volume => Ok(m::PurgeTrashRequest { volume: id, snapshot: 0 }),
        _ => Ok(m::PurgeTrashRequest { volume: 0, snapshot: id }),
    }
}

fn if_same(found: VolumeInfo, same: &[(&str, bool)], taken: &Error) -> Result<VolumeInfo> {
    match same.iter().find(|(_, is_same)| !is_same) {
        None => Ok(found),
        Some((what, _)) => Err(Error::new(taken.kind(), format!("{taken}, with another {what}"))),
    }
}

fn first_names(all: &[Selector]) -> String {
    const SHOWN: usize = 4;
    let names: Vec<&str> = all.iter().take(SHOWN).map(AsRef::as_ref).collect();
    names.join(", ") + if all.len() > SHOWN { ", ..." } else { "" }
}
