//! One method per MDS rpc, using the messages of `mds.proto`.
//!
//! Invariant: a mutation in `slow_rpcs!` runs once, however often it is retried. All attempts share
//! a request number, and the MDS returns the reply of the attempt that ran. Snapshot creation is
//! the exception: a retry that finds the name taken returns the existing snapshot.

use crate::mds_client::{MdsCallError, MdsClient};
use ogee_common::id::VolumeId;
use ogee_common::limits::{MDS_SLOW_ATTEMPT_TIMEOUT, SECTOR_BYTES};
use ogee_common::name::VolumePath;
use ogee_common::rng;
use ogee_proto::mds as m;
use ogee_proto::{MdsErrorKind, REQUEST_METADATA, volume_limits};
use tonic::metadata::{Ascii, MetadataValue};

macro_rules! rpcs {
    ($($(#[$doc:meta])* $vis:vis $name:ident ( $request:ty ) -> $reply:ty ;)+) => {
        impl MdsClient {
            $(
                $(#[$doc])*
                $vis async fn $name(&self, request: $request) -> Result<$reply, MdsCallError> {
                    self.call(stringify!($name), move |mut client| {
                        let request = request.clone();
                        async move { client.$name(request).await }
                    })
                    .await
                }
            )+
        }
    };
}

macro_rules! slow_rpcs {
    ($($name:ident $rpc:ident ( $request:ty ) -> $reply:ty ;)+) => {
        impl MdsClient {
            $(
                async fn $name(&self, request: $request) -> Result<$reply, MdsCallError> {
                    let number = request_number();
                    self.call_within(stringify!($rpc), MDS_SLOW_ATTEMPT_TIMEOUT, move |mut client| {
                        let mut request = tonic::Request::new(request.clone());
                        request.metadata_mut().insert(REQUEST_METADATA, number.clone());
                        async move { client.$rpc(request).await }
                    })
                    .await
                }
            )+
        }
    };
}

rpcs! {
    /// A volume by its path.
    pub stat_volume(m::StatVolumeRequest) -> m::Volume;
    /// One page of a folder's volumes and folders, or of the whole tree.
    pub list_volumes(m::ListVolumesRequest) -> m::ListVolumesReply;
    /// Grows a volume; an equal size is no error.
    pub extend_volume(m::ExtendVolumeRequest) -> m::Volume;
    /// Sets some of a volume's limits and notifies its client immediately. Idempotent.
    pub set_volume_limits(m::SetVolumeLimitsRequest) -> m::Volume;
    /// Starts or stops copying the ancestors' data into a volume in the background. Idempotent.
    pub flatten_volume(m::FlattenVolumeRequest) -> m::Volume;
    /// The snapshots of a volume, oldest first.
    pub list_snapshots(m::ListSnapshotsRequest) -> m::ListSnapshotsReply;
    /// Attaches a volume or snapshot. [`crate::Volume::open`] calls this and sets up the IO path.
    pub attach_volume(m::AttachVolumeRequest) -> m::AttachGrant;
    /// Releases an attach. [`crate::Volume::detach`] calls this when all IO is done.
    pub detach_volume(m::DetachVolumeRequest) -> m::Empty;
    /// The event stream of an attach.
    pub(crate) watch_attach(m::WatchAttachRequest) -> tonic::Streaming<m::AttachEvent>;
    /// Reports that all writes are held and drained.
    pub(crate) ack_hold(m::AckHoldRequest) -> m::Empty;
    /// The placement of a range of segments.
    pub get_layout(m::GetLayoutRequest) -> m::Layout;
    /// Gives a segment its placement, if it has none.
    pub allocate_segment(m::AllocateSegmentRequest) -> m::Layout;
    /// Tells a chunkserver to delete a replica that the metadata does not know.
    pub delete_orphan(m::Orphan) -> m::Empty;
    /// A page of a copy of the whole metadata.
    pub copy_metadata(m::CopyMetadataRequest) -> m::CopyMetadataReply;
    /// Asks chunkservers to report their state for a metadata recovery. Call again for progress.
    pub gather_recovery(m::GatherRecoveryRequest) -> m::RecoveryState;
    /// Uploads one piece of a metadata copy for a recovery.
    pub offer_copy(m::CopyPiece) -> m::OfferCopyReply;
    /// Marks a chunkserver as out, or as back in.
    pub set_out(m::SetOutRequest) -> m::Empty;
    /// Whether every copyset would keep a majority without some chunkservers.
    pub check_stop(m::CheckStopRequest) -> m::CheckStopReply;
    /// Reports each daemon's build, or finalises an upgrade. Idempotent.
    pub upgrade_cluster(m::UpgradeClusterRequest) -> m::ClusterVersions;
    /// Pauses or resumes rebalancing; rebuilds continue. Idempotent.
    pub pause_rebalance(m::PauseRebalanceRequest) -> m::Empty;
    /// Limits how fast replicas move for balance or a drain. Idempotent.
    pub limit_rebalance(m::LimitRebalanceRequest) -> m::Empty;
    pub(crate) report_io(m::ClientSample) -> m::Empty;
    /// Forgets a chunkserver that is out and has no replicas.
    pub remove_chunkserver(m::RemoveChunkserverRequest) -> m::Empty;
    /// Removes an MDS node permanently. Idempotent.
    pub remove_mds_node(m::RemoveMdsNodeRequest) -> m::Empty;
    /// Starts or stops a scrub on chunkservers.
    pub order_scrub(m::OrderScrubRequest) -> m::OrderScrubReply;
    /// Creates a service task, or returns the existing one with the same key.
    pub create_service_task(m::CreateServiceTaskRequest) -> m::ServiceTask;
    /// A service task.
    pub stat_service_task(m::ServiceTaskRequest) -> m::ServiceTask;
    /// One page of the service tasks, in the order of their ids.
    pub list_service_tasks(m::ListServiceTasksRequest) -> m::ServiceTaskList;
    /// Requests cancellation of a service task. Succeeds if the task has already ended.
    pub cancel_service_task(m::ServiceTaskRequest) -> m::ServiceTask;
    /// Claims an unowned service task. If the reply is lost, the task is free again after its
    /// lease.
    pub take_service_task(m::TakeServiceTaskRequest) -> m::TakeServiceTaskReply;
    /// Renews the lease on a service task. Fails with `fenced` if the caller no longer owns it.
    pub renew_service_task(m::RenewServiceTaskRequest) -> m::ServiceTask;
    /// Saves state for the next owner of a service task.
    pub note_service_task(m::NoteServiceTaskRequest) -> m::ServiceTask;
    /// Ends or releases a service task. Idempotent.
    pub end_service_task(m::EndServiceTaskRequest) -> m::ServiceTask;
    /// Creates or updates a schedule that creates service tasks periodically.
    pub set_schedule(m::SetScheduleRequest) -> m::Schedule;
    /// Deletes a schedule but keeps its tasks.
    pub delete_schedule(m::DeleteScheduleRequest) -> m::Empty;
    /// One page of the schedules, in the order of their names.
    pub list_schedules(m::ListSchedulesRequest) -> m::ScheduleList;
    /// Reports that a layer no longer needs its backup. Idempotent.
    pub complete_backup_parent(m::CompleteBackupParentRequest) -> m::Empty;
    /// One page of the layers that need a backup, ordered by id.
    pub list_backup_parents(m::ListBackupParentsRequest) -> m::BackupParentList;
    /// Permanently deletes one item in the trash, or all of them.
    pub purge_trash(m::PurgeTrashRequest) -> m::PurgeTrashReply;
    /// Sets how long the trash keeps one volume and its snapshots.
    pub set_trash_time(m::SetTrashTimeRequest) -> m::Volume;
    /// Disk usage of a volume, or of the whole cluster if the path is empty.
    pub get_space(m::GetSpaceRequest) -> m::Space;
    /// Replicas of copysets, with addresses.
    pub get_copysets(m::GetCopysetsRequest) -> m::CopysetList;
}

slow_rpcs! {
    sample_io_once sample_io(m::SampleIoRequest) -> m::IoSample;
    finish_recovery_raw finish_recovery(m::FinishRecoveryRequest) -> m::RecoveryResult;
    create_volume_raw create_volume(m::CreateVolumeRequest) -> m::Volume;
    delete_volume_raw delete_volume(m::DeleteVolumeRequest) -> m::Empty;
    take_and_delete_volume_raw take_and_delete_volume(m::DeleteVolumeRequest) -> m::Empty;
    rename_volume_raw rename_volume(m::RenameVolumeRequest) -> m::Volume;
    create_snapshot_group_raw create_snapshot_group(m::CreateSnapshotGroupRequest) -> m::SnapshotGroup;
    create_snapshot_raw create_snapshot(m::CreateSnapshotRequest) -> m::Snapshot;
    delete_snapshot_raw delete_snapshot(m::DeleteSnapshotRequest) -> m::Empty;
    clone_volume_raw clone_volume(m::CloneVolumeRequest) -> m::Volume;
    rollback_volume_raw rollback_volume(m::RollbackVolumeRequest) -> m::Volume;
    create_lazy_volume_raw create_lazy_volume(m::CreateLazyVolumeRequest) -> m::Volume;
    discard_volume_raw discard_volume(m::DiscardVolumeRequest) -> m::Discarded;
    discard_snapshot_raw discard_snapshot(m::DeleteSnapshotRequest) -> m::Discarded;
    recover_trash_raw recover_trash(m::RecoverTrashRequest) -> m::RecoverTrashReply;
    create_pool_raw create_pool(m::CreatePoolRequest) -> m::Pool;
}

/// Lets the MDS recognise a retry and return the reply of the first attempt.
fn request_number() -> MetadataValue<Ascii> {
    let digits = format!("{:016x}{:016x}", rng::nonzero_u64(), rng::nonzero_u64());
    MetadataValue::try_from(digits).expect("hex digits are ASCII")
}

/// Whether a refusal suggests that an earlier attempt of this call succeeded. Only needed for
/// snapshots, where each attempt holds the client's writes again.
fn already_done(error: &MdsCallError, kind: MdsErrorKind) -> bool {
    error.outcome_unknown && error.kind == kind
}

impl MdsClient {
    /// Creates an empty volume.
    ///
    /// # Errors
    /// `already-exists`, `not-found` (parent folder or pool), `invalid-argument` (also if an older
    /// MDS created the volume but ignored some options), `limit`, `unavailable`.
    pub async fn create_volume(
        &self,
        request: m::CreateVolumeRequest,
    ) -> Result<m::Volume, MdsCallError> {
        let asked =
            (request.sector_bytes.max(SECTOR_BYTES), volume_limits(request.limits.as_ref()));
        let volume = self.create_volume_once(request).await?;
        if asked == (volume.sector_bytes.max(SECTOR_BYTES), volume_limits(volume.limits.as_ref())) {
            return Ok(volume);
        }
        let message =
            "the volume was made without its sector size or limits: the MDS is of an older build"
                .to_owned();
        let kind = MdsErrorKind::InvalidArgument;
        Err(MdsCallError { kind, rpc: "create_volume", message, outcome_unknown: false })
    }

    async fn create_volume_once(
        &self,
        request: m::CreateVolumeRequest,
    ) -> Result<m::Volume, MdsCallError> {
        self.create_volume_raw(request).await
    }

    /// Deletes a volume that is detached and has neither snapshots nor clones.
    ///
    /// # Errors
    /// `not-found`, `attached`, `in-use`, `wrong-owner`, `unavailable`.
    pub async fn delete_volume(&self, request: m::DeleteVolumeRequest) -> Result<(), MdsCallError> {
        self.delete_volume_raw(request).await.map(drop)
    }

    /// Like [`MdsClient::delete_volume`], even if a client has the volume attached. If the MDS
    /// refuses, that client keeps the volume.
    ///
    /// # Errors
    /// `not-found`, `in-use`, `wrong-owner`, `unavailable`; `invalid-argument` from an older MDS.
    pub async fn take_and_delete_volume(
        &self,
        request: m::DeleteVolumeRequest,
    ) -> Result<(), MdsCallError> {
        self.take_and_delete_volume_raw(request).await.map(drop)
    }

    /// Finds a volume by id, even after a rename. An older MDS can only search by name, so there
    /// `last_name` must still be current.
    ///
    /// # Errors
    /// `not-found`, `unavailable`.
    pub async fn find_volume(
        &self,
        volume: VolumeId,
        last_name: &VolumePath,
    ) -> Result<m::Volume, MdsCallError> {
        let request = m::FindVolumeRequest { volume: volume.0 };
        let found = self
            .call("find_volume", move |mut c| async move { c.find_volume(request).await })
            .await;
        // For this rpc, `InvalidArgument` can only mean that the MDS does not support it.
        let is_older = found.as_ref().is_err_and(|e| e.kind == MdsErrorKind::InvalidArgument);
        if !is_older {
            return found;
        }
        let found = self.stat_volume(m::StatVolumeRequest { path: last_name.to_string() }).await?;
        if found.id == volume.0 {
            return Ok(found);
        }
        // Not `NotFound`: the volume may only be renamed, and an upgraded MDS would find it.
        let message = format!(
            "{last_name} is {} now, and an MDS of an older build cannot find {volume} by its number",
            VolumeId(found.id)
        );
        Err(MdsCallError {
            kind: MdsErrorKind::Unavailable,
            rpc: "find_volume",
            message,
            outcome_unknown: false,
        })
    }

    /// Moves a volume to another path.
    ///
    /// # Errors
    /// `not-found`, `already-exists`, `invalid-argument`, `unavailable`.
    pub async fn rename_volume(
        &self,
        request: m::RenameVolumeRequest,
    ) -> Result<m::Volume, MdsCallError> {
        self.rename_volume_raw(request).await
    }

    /// Takes an exact snapshot; may hold the writes of an attached client for some milliseconds.
    ///
    /// # Errors
    /// `not-found`, `already-exists`, `invalid-argument`, `unavailable`.
    pub async fn create_snapshot(
        &self,
        request: m::CreateSnapshotRequest,
    ) -> Result<m::Snapshot, MdsCallError> {
        let (path, name) = (request.path.clone(), request.name.clone());
        match self.create_snapshot_raw(request).await {
            Err(e) if already_done(&e, MdsErrorKind::AlreadyExists) => {
                let list = self.list_snapshots(m::ListSnapshotsRequest { path }).await?;
                list.snapshots.into_iter().find(|s| s.name == name).ok_or(e)
            }
            other => other,
        }
    }

    /// Snapshots several volumes atomically, as one cut. May hold the writes of all their clients
    /// until the slowest has drained. If the cut contains a write, it also contains every write
    /// acknowledged before that one began.
    ///
    /// # Errors
    /// `not-found`, `already-exists`, `invalid-argument` (a volume named twice), `limit`, `in-use`
    /// (two or more clients do not answer), `unavailable`.
    pub async fn create_snapshot_group(
        &self,
        request: m::CreateSnapshotGroupRequest,
    ) -> Result<m::SnapshotGroup, MdsCallError> {
        let members = request.members.clone();
        match self.create_snapshot_group_raw(request).await {
            Err(e) if already_done(&e, MdsErrorKind::AlreadyExists) => {
                self.find_group(&members).await?.ok_or(e)
            }
            other => other,
        }
    }

    /// The group that contains all these snapshots, if there is one.
    async fn find_group(
        &self,
        members: &[m::CreateSnapshotRequest],
    ) -> Result<Option<m::SnapshotGroup>, MdsCallError> {
        let mut snapshots: Vec<m::Snapshot> = vec![];
        for member in members {
            let list =
                self.list_snapshots(m::ListSnapshotsRequest { path: member.path.clone() }).await?;
            match list.snapshots.into_iter().find(|s| s.name == member.name) {
                Some(snapshot) if snapshot.group != 0 => snapshots.push(snapshot),
                _ => return Ok(None),
            }
        }
        let group = snapshots.first().map_or(0, |s| s.group);
        let whole = snapshots.iter().all(|s| s.group == group);
        Ok(whole.then_some(m::SnapshotGroup { group, snapshots }))
    }

    /// Creates a volume that is lazily restored from a backup.
    ///
    /// # Errors
    /// `already-exists`, `not-found` (pool), `invalid-argument` (also from an older MDS),
    /// `no-space`, `unavailable`.
    pub async fn create_lazy_volume(
        &self,
        request: m::CreateLazyVolumeRequest,
    ) -> Result<m::Volume, MdsCallError> {
        self.create_lazy_volume_raw(request).await
    }

    /// Deletes a snapshot that has no children.
    ///
    /// # Errors
    /// `not-found`, `in-use`, `unavailable`.
    pub async fn delete_snapshot(
        &self,
        request: m::DeleteSnapshotRequest,
    ) -> Result<(), MdsCallError> {
        self.delete_snapshot_raw(request).await.map(drop)
    }

    /// Makes a lazy clone of a snapshot, or of the live volume when no snapshot is named.
    ///
    /// # Errors
    /// `not-found`, `already-exists`, `limit`, `unavailable`.
    pub async fn clone_volume(
        &self,
        request: m::CloneVolumeRequest,
    ) -> Result<m::Volume, MdsCallError> {
        self.clone_volume_raw(request).await
    }

    /// Rolls a volume back to one of its snapshots.
    ///
    /// # Errors
    /// `not-found`, `attached` (without `detach`), `limit`, `unavailable`.
    pub async fn rollback_volume(
        &self,
        request: m::RollbackVolumeRequest,
    ) -> Result<m::Volume, MdsCallError> {
        self.rollback_volume_raw(request).await
    }

    /// Deletes a volume, which can be brought back for a time if the cluster has a trash.
    ///
    /// # Errors
    /// `not-found`, `attached`, `in-use`, `wrong-owner`, `unavailable`; `invalid-argument` from an
    /// MDS of an older build.
    pub async fn discard_volume(
        &self,
        request: m::DiscardVolumeRequest,
    ) -> Result<m::Discarded, MdsCallError> {
        self.discard_volume_raw(request).await
    }

    /// Deletes a snapshot, which can be brought back for a time if the cluster has a trash.
    ///
    /// # Errors
    /// `not-found`, `in-use`, `unavailable`; `invalid-argument` from an MDS of an older build.
    pub async fn discard_snapshot(
        &self,
        request: m::DeleteSnapshotRequest,
    ) -> Result<m::Discarded, MdsCallError> {
        self.discard_snapshot_raw(request).await
    }

    /// Recovers a volume or snapshot from the trash.
    ///
    /// # Errors
    /// `not-found`, `already-exists`, `limit`, `unavailable`.
    pub async fn recover_trash(
        &self,
        request: m::RecoverTrashRequest,
    ) -> Result<m::RecoverTrashReply, MdsCallError> {
        self.recover_trash_raw(request).await
    }

    /// The contents of the trash.
    pub async fn list_trash(&self) -> Result<m::TrashList, MdsCallError> {
        self.call("list_trash", |mut c| async move { c.list_trash(m::Empty {}).await }).await
    }

    /// Makes a pool and its copysets.
    ///
    /// # Errors
    /// `already-exists`, `no-space` (too few zones or chunkservers), `invalid-argument`,
    /// `unavailable`.
    pub async fn create_pool(
        &self,
        request: m::CreatePoolRequest,
    ) -> Result<m::Pool, MdsCallError> {
        self.create_pool_raw(request).await
    }

    /// Every chunkserver that ever registered.
    pub async fn list_chunkservers(&self) -> Result<m::ChunkserverList, MdsCallError> {
        self.call(
            "list_chunkservers",
            |mut c| async move { c.list_chunkservers(m::Empty {}).await },
        )
        .await
    }

    /// Every pool.
    pub async fn list_pools(&self) -> Result<m::PoolList, MdsCallError> {
        self.call("list_pools", |mut c| async move { c.list_pools(m::Empty {}).await }).await
    }

    /// Every copyset, with its replicas and its last reported leader.
    pub async fn list_copysets(&self) -> Result<m::CopysetList, MdsCallError> {
        self.call("list_copysets", |mut c| async move { c.list_copysets(m::Empty {}).await }).await
    }

    /// Replicas that are moving to other chunkservers.
    pub async fn list_moves(&self) -> Result<m::MoveList, MdsCallError> {
        self.call("list_moves", |mut c| async move { c.list_moves(m::Empty {}).await }).await
    }

    /// Watches the IO of a volume at its client and at the chunkservers for a few seconds.
    pub async fn sample_io(
        &self,
        request: m::SampleIoRequest,
    ) -> Result<m::IoSample, MdsCallError> {
        self.sample_io_once(request).await
    }

    /// How replicas are spread over the disks, and the moves still needed to balance them.
    pub async fn show_rebalance(&self) -> Result<m::Rebalance, MdsCallError> {
        self.call("show_rebalance", |mut c| async move { c.show_rebalance(m::Empty {}).await })
            .await
    }

    /// Replicas that exist on a disk but not in the metadata.
    pub async fn list_orphans(&self) -> Result<m::OrphanList, MdsCallError> {
        self.call("list_orphans", |mut c| async move { c.list_orphans(m::Empty {}).await }).await
    }

    /// Replaces the metadata with the recovered version, or previews the result.
    ///
    /// # Errors
    /// `invalid-argument` when the metadata is current or the recovery is gone, `unavailable`.
    pub async fn finish_recovery(
        &self,
        request: m::FinishRecoveryRequest,
    ) -> Result<m::RecoveryResult, MdsCallError> {
        self.finish_recovery_raw(request).await
    }

    /// The scrub progress of each chunkserver.
    pub async fn list_scrubs(&self) -> Result<m::ScrubList, MdsCallError> {
        self.call("list_scrubs", |mut c| async move { c.list_scrubs(m::Empty {}).await }).await
    }

    /// A summary of the cluster's state.
    pub async fn cluster_status(&self) -> Result<m::ClusterStatusReply, MdsCallError> {
        self.call("cluster_status", |mut c| async move { c.cluster_status(m::Empty {}).await })
            .await
    }

    /// Every current and former MDS node.
    pub async fn list_mds_nodes(&self) -> Result<m::MdsNodeList, MdsCallError> {
        self.call("list_mds_nodes", |mut c| async move { c.list_mds_nodes(m::Empty {}).await })
            .await
    }
}
