//! The rpcs of the MDS, one method each, with the messages of `mds.proto`.
//!
//! Used by the command line and by the volume. Invariant: a mutation is carried out once, however
//! often it has to be asked for, and its answer is that of the attempt which did it: each call has
//! a number that its repetitions share. Making a snapshot is the exception. If its repetition finds
//! the name taken, it gives the snapshot that is there.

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
                ///
                /// # Errors
                /// [`MdsCallError`]; its kind says what to do.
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
    /// Sets some of the limits of a volume; an attached client hears of it at once. Repeating it is
    /// no error.
    pub set_volume_limits(m::SetVolumeLimitsRequest) -> m::Volume;
    /// Has a volume copy what it reads from its ancestors, in the background, or stops that;
    /// repeating either is no error.
    pub flatten_volume(m::FlattenVolumeRequest) -> m::Volume;
    /// The snapshots of a volume, oldest first.
    pub list_snapshots(m::ListSnapshotsRequest) -> m::ListSnapshotsReply;
    /// Attaches a volume or snapshot. [`crate::Volume::open`] does this and everything that belongs
    /// to it.
    pub attach_volume(m::AttachVolumeRequest) -> m::AttachGrant;
    /// Gives up an attach. [`crate::Volume::detach`] does this when all IO is done.
    pub detach_volume(m::DetachVolumeRequest) -> m::Empty;
    /// The event stream of an attach.
    pub(crate) watch_attach(m::WatchAttachRequest) -> tonic::Streaming<m::AttachEvent>;
    /// Says that all writes are held and drained.
    pub(crate) ack_hold(m::AckHoldRequest) -> m::Empty;
    /// The placement of a range of segments.
    pub get_layout(m::GetLayoutRequest) -> m::Layout;
    /// Gives a segment its placement, if it has none.
    pub allocate_segment(m::AllocateSegmentRequest) -> m::Layout;
    /// Says that nobody needs a replica that the metadata does not know: its chunkserver deletes
    /// it.
    pub delete_orphan(m::Orphan) -> m::Empty;
    /// A page of a copy of the whole metadata.
    pub copy_metadata(m::CopyMetadataRequest) -> m::CopyMetadataReply;
    /// Has chunkservers report what they know to a recovery of the metadata; repeated, it says how
    /// far that is.
    pub gather_recovery(m::GatherRecoveryRequest) -> m::RecoveryState;
    /// Gives a recovery a piece of a copy of the metadata.
    pub offer_copy(m::CopyPiece) -> m::OfferCopyReply;
    /// Gives a chunkserver up, or takes it back.
    pub set_out(m::SetOutRequest) -> m::Empty;
    /// Whether every copyset would keep a majority without some chunkservers.
    pub check_stop(m::CheckStopRequest) -> m::CheckStopReply;
    /// Which build each daemon is of; or finalises an upgrade. Repeating it is no error.
    pub upgrade_cluster(m::UpgradeClusterRequest) -> m::ClusterVersions;
    /// Has replicas move only for rebuilds, or for balance again; repeating it is no error.
    pub pause_rebalance(m::PauseRebalanceRequest) -> m::Empty;
    /// Forgets a chunkserver that is out and has no replicas.
    pub remove_chunkserver(m::RemoveChunkserverRequest) -> m::Empty;
    /// Takes a node of the MDS out for good; repeating it is no error.
    pub remove_mds_node(m::RemoveMdsNodeRequest) -> m::Empty;
    /// Has chunkservers scrub their data, or stop.
    pub order_scrub(m::OrderScrubRequest) -> m::OrderScrubReply;
    /// Makes a service task; with a key that is known already, the one that it made.
    pub create_service_task(m::CreateServiceTaskRequest) -> m::ServiceTask;
    /// A service task.
    pub stat_service_task(m::ServiceTaskRequest) -> m::ServiceTask;
    /// One page of the service tasks, in the order of their ids.
    pub list_service_tasks(m::ListServiceTasksRequest) -> m::ServiceTaskList;
    /// Wishes that a service task be given up; no error if it has ended.
    pub cancel_service_task(m::ServiceTaskRequest) -> m::ServiceTask;
    /// Takes a service task that nobody is at. If the answer is lost the task is free again after
    /// its lease.
    pub take_service_task(m::TakeServiceTaskRequest) -> m::TakeServiceTaskReply;
    /// Says that an owner is at a service task; refused as `fenced` if it is not its any more.
    pub renew_service_task(m::RenewServiceTaskRequest) -> m::ServiceTask;
    /// Notes what the next owner of a service task must know.
    pub note_service_task(m::NoteServiceTaskRequest) -> m::ServiceTask;
    /// Ends a service task, or gives it back; repeating it is no error.
    pub end_service_task(m::EndServiceTaskRequest) -> m::ServiceTask;
    /// Has service tasks made every so often, or changes that.
    pub set_schedule(m::SetScheduleRequest) -> m::Schedule;
    /// Ends that; the tasks stay.
    pub delete_schedule(m::DeleteScheduleRequest) -> m::Empty;
    /// One page of the schedules, in the order of their names.
    pub list_schedules(m::ListSchedulesRequest) -> m::ScheduleList;
    /// Says that a layer needs the backup that it stands on no more; repeating it is no error.
    pub complete_backup_parent(m::CompleteBackupParentRequest) -> m::Empty;
    /// One page of the layers that stand on backups, in the order of their numbers.
    pub list_backup_parents(m::ListBackupParentsRequest) -> m::BackupParentList;
    /// Deletes something for good that is in the trash, or all of it.
    pub purge_trash(m::PurgeTrashRequest) -> m::PurgeTrashReply;
    /// Sets how long the trash keeps one volume and its snapshots.
    pub set_trash_time(m::SetTrashTimeRequest) -> m::Volume;
    /// What a volume takes on the disks, or the whole cluster if the path is empty.
    pub get_space(m::GetSpaceRequest) -> m::Space;
    /// Replicas of copysets, with addresses.
    pub get_copysets(m::GetCopysetsRequest) -> m::CopysetList;
}

slow_rpcs! {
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

/// By this the MDS knows a repetition, and answers as to the first attempt.
fn request_number() -> MetadataValue<Ascii> {
    let digits = format!("{:016x}{:016x}", rng::nonzero_u64(), rng::nonzero_u64());
    MetadataValue::try_from(digits).expect("hex digits are ASCII")
}

/// Whether a refusal says that an earlier attempt of the same call was carried out. Only of
/// snapshots, which hold a client's writes anew in each attempt.
fn already_done(error: &MdsCallError, kind: MdsErrorKind) -> bool {
    error.outcome_unknown && error.kind == kind
}

impl MdsClient {
    /// Makes an empty volume.
    ///
    /// # Errors
    /// `already-exists`, `not-found` (parent folder or pool), `invalid-argument` (also when the MDS
    /// is of an older build and left options out that it does not know; the volume is there then),
    /// `limit`, `unavailable`.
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

    /// As [`MdsClient::delete_volume`], whoever has the volume attached. If it is refused, that
    /// client keeps the volume.
    ///
    /// # Errors
    /// `not-found`, `in-use`, `wrong-owner`, `unavailable`; `invalid-argument` from an MDS of an
    /// older build.
    pub async fn take_and_delete_volume(
        &self,
        request: m::DeleteVolumeRequest,
    ) -> Result<(), MdsCallError> {
        self.take_and_delete_volume_raw(request).await.map(drop)
    }

    /// The volume with this number, whatever it is called now. An MDS of an older build finds
    /// volumes by name alone: there `last_name` must still mean it.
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
        // The only refusal of this kind: it does not know the call.
        let is_older = found.as_ref().is_err_and(|e| e.kind == MdsErrorKind::InvalidArgument);
        if !is_older {
            return found;
        }
        let found = self.stat_volume(m::StatVolumeRequest { path: last_name.to_string() }).await?;
        if found.id == volume.0 {
            return Ok(found);
        }
        // Not gone, only renamed: once the MDS is upgraded it is found.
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

    /// Takes snapshots of several volumes as one cut, all or none; may hold the writes of all their
    /// clients while the slowest of them drains. A cut that has a write has every write that was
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

    /// The group of which all these snapshots are, if they are of one.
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

    /// Makes a volume that stands on a backup.
    ///
    /// # Errors
    /// `already-exists`, `not-found` (pool), `invalid-argument`, `no-space`, `unavailable`; the
    /// call is unknown to an MDS of an older build.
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

    /// Takes a volume back to a snapshot of it.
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

    /// Brings back what was deleted.
    ///
    /// # Errors
    /// `not-found`, `already-exists`, `limit`, `unavailable`.
    pub async fn recover_trash(
        &self,
        request: m::RecoverTrashRequest,
    ) -> Result<m::RecoverTrashReply, MdsCallError> {
        self.recover_trash_raw(request).await
    }

    /// What was deleted and can be brought back.
    ///
    /// # Errors
    /// `unavailable`.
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
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn list_chunkservers(&self) -> Result<m::ChunkserverList, MdsCallError> {
        self.call(
            "list_chunkservers",
            |mut c| async move { c.list_chunkservers(m::Empty {}).await },
        )
        .await
    }

    /// Every pool.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn list_pools(&self) -> Result<m::PoolList, MdsCallError> {
        self.call("list_pools", |mut c| async move { c.list_pools(m::Empty {}).await }).await
    }

    /// Every copyset with replicas and the leader as last reported.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn list_copysets(&self) -> Result<m::CopysetList, MdsCallError> {
        self.call("list_copysets", |mut c| async move { c.list_copysets(m::Empty {}).await }).await
    }

    /// Replicas that move to other chunkservers.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn list_moves(&self) -> Result<m::MoveList, MdsCallError> {
        self.call("list_moves", |mut c| async move { c.list_moves(m::Empty {}).await }).await
    }

    /// How replicas are spread over the disks, and what is still to move for balance.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn show_rebalance(&self) -> Result<m::Rebalance, MdsCallError> {
        self.call("show_rebalance", |mut c| async move { c.show_rebalance(m::Empty {}).await })
            .await
    }

    /// Replicas on disks that the metadata does not know.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn list_orphans(&self) -> Result<m::OrphanList, MdsCallError> {
        self.call("list_orphans", |mut c| async move { c.list_orphans(m::Empty {}).await }).await
    }

    /// Puts recovered metadata in the place of the old, or says what that would be.
    ///
    /// # Errors
    /// `invalid-argument` when the metadata is current or the recovery is gone, `unavailable`.
    pub async fn finish_recovery(
        &self,
        request: m::FinishRecoveryRequest,
    ) -> Result<m::RecoveryResult, MdsCallError> {
        self.finish_recovery_raw(request).await
    }

    /// How far the scrub of each chunkserver is.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn list_scrubs(&self) -> Result<m::ScrubList, MdsCallError> {
        self.call("list_scrubs", |mut c| async move { c.list_scrubs(m::Empty {}).await }).await
    }

    /// The cluster at a glance.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn cluster_status(&self) -> Result<m::ClusterStatusReply, MdsCallError> {
        self.call("cluster_status", |mut c| async move { c.cluster_status(m::Empty {}).await })
            .await
    }

    /// Every node of the MDS that there ever was.
    ///
    /// # Errors
    /// [`MdsCallError`].
    pub async fn list_mds_nodes(&self) -> Result<m::MdsNodeList, MdsCallError> {
        self.call("list_mds_nodes", |mut c| async move { c.list_mds_nodes(m::Empty {}).await })
            .await
    }
}
