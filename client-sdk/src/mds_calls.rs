//! One method per MDS rpc, using the messages of `proto/protos`.
//!
//! Invariant: a mutation in a list marked `Once` runs once, however often it is retried. Its
//! attempts share a request number, and the MDS returns the reply of the attempt that ran.

use crate::mds_client::{Attempts, MdsCallError, MdsClient, MdsResult};
use ogee_common::owner::DiskId;
use ogee_proto::MdsErrorKind;
use ogee_proto::grpc::methods;
use ogee_proto::mds as m;

/// Takes a kind of [`Attempts`] and its methods. The second form is for requests that are `Empty`.
macro_rules! rpcs {
    ($attempts:ident: $($(#[$doc:meta])* $vis:vis $name:ident ( $request:ty ) -> $reply:ty ;)+) => {
        impl MdsClient {$(
            $(#[$doc])*
            $vis async fn $name(&self, request: $request) -> MdsResult<$reply> {
                self.call(methods::$name, Attempts::$attempts, move || request.clone()).await
            }
        )+}
    };
    ($attempts:ident: $($(#[$doc:meta])* $vis:vis $name:ident () -> $reply:ty ;)+) => {
        impl MdsClient {$(
            $(#[$doc])*
            $vis async fn $name(&self) -> MdsResult<$reply> {
                self.call(methods::$name, Attempts::$attempts, m::Empty::default).await
            }
        )+}
    };
}

rpcs! {
    Once:
    /// Creates or replaces a policy that mirrors volumes to a peer.
    pub set_mirror_policy(m::SetMirrorPolicyRequest) -> m::MirrorPolicy;
    /// Deletes a mirror policy. The peer keeps what it has.
    pub delete_mirror_policy(m::DeletePolicyRequest) -> m::Empty;
    /// Promotes, demotes, rehearses and so on. Repeat it while the reply waits for something.
    pub change_mirrors(m::ChangeMirrorsRequest) -> m::ChangeMirrorsReply;
    /// Prepares the standbys for an offer, and fences earlier workers.
    pub begin_mirror_round(m::BeginMirrorRoundRequest) -> m::MirrorRound;
    /// Makes all copies of a round visible at once. Errors: `fenced`.
    pub commit_mirror_round(m::CommitMirrorRoundRequest) -> m::Empty;
}

rpcs! {
    Once:
    /// Adds a webhook or mail target. Errors: `already-exists`, `invalid-argument`, `limit`.
    pub add_notify_target(m::AddNotifyTargetRequest) -> m::Empty;
    /// Removes a notification target. Errors: `not-found`.
    pub remove_notify_target(m::NotifyTargetRequest) -> m::Empty;
    /// Sends a test message, which takes up to six seconds. A retry of the call sends another.
    pub test_notify_target(m::NotifyTargetRequest) -> m::TestNotifyTargetReply;
}

rpcs! {
    Idempotent:
    /// All notification targets, by name, without their secrets.
    pub list_notify_targets() -> m::NotifyTargetList;
    /// All mirror policies, by name.
    pub list_mirror_policies() -> m::MirrorPolicyList;
    /// What this site does with the volumes of each peer.
    pub list_standby_settings() -> m::StandbySettingsList;
}

rpcs! {
    Idempotent:
    /// Changes what this site does with the volumes of a peer.
    pub set_standby_settings(m::SetStandbySettingsRequest) -> m::StandbySettings;
    /// One page of the mirrored volumes.
    pub list_mirrors(m::ListMirrorsRequest) -> m::MirrorList;
    /// Takes or renews the right to pull from a peer.
    pub claim_mirror_peer(m::ClaimMirrorPeerRequest) -> m::MirrorClaim;
    /// The rounds that are due, given the peer's catalog. Errors: `fenced` without the claim.
    pub plan_mirror_rounds(m::PlanMirrorRoundsRequest) -> m::MirrorPlan;
    /// Records where a round may resume. Errors: `fenced`.
    pub note_mirror_round(m::NoteMirrorRoundRequest) -> m::Empty;
    /// Takes a peer's catalog, and returns ours.
    pub exchange_mirror_catalogs(m::ExchangeMirrorCatalogsRequest) -> m::MirrorCatalog;
    /// Takes or finds the snapshots of a round for a peer.
    pub offer_mirror_round(m::OfferMirrorRoundRequest) -> m::OfferMirrorRoundReply;
    /// The snapshots that a peer wants to read. Errors: `denied`.
    pub open_mirror_read(m::OpenMirrorReadRequest) -> m::MirrorSource;
}

rpcs! {
    Idempotent:
    /// Tells the MDS which background jobs of a service keep failing.
    pub report_jobs(m::JobsReport) -> m::Empty;
    /// A volume by its path.
    pub stat_volume(m::StatVolumeRequest) -> m::Volume;
    /// A volume by its id, even after a rename.
    /// Errors: `not-found`, `unavailable`.
    pub find_volume(m::FindVolumeRequest) -> m::Volume;
    /// One page of a folder's volumes and folders, or of the whole tree.
    pub list_volumes(m::ListVolumesRequest) -> m::ListVolumesReply;
    /// One page of all volumes, also deleted ones, in the order of their ids.
    pub list_all_volumes(m::ListAllVolumesRequest) -> m::VolumePage;
    /// Grows a volume; an equal size is no error.
    pub extend_volume(m::ExtendVolumeRequest) -> m::Volume;
    /// Sets some of a volume's limits and notifies its client immediately. Idempotent.
    pub set_volume_limits(m::SetVolumeLimitsRequest) -> m::Volume;
    /// Stores another wrapping of a volume's data key. The former one stays for the trash time.
    pub rekey_volume(m::RekeyVolumeRequest) -> m::Volume;
    /// The same, but the MDS forgets all former wrappings.
    pub rekey_volume_for_good(m::RekeyVolumeRequest) -> m::Volume;
    /// Starts or stops copying the ancestors' data into a volume in the background. Idempotent.
    pub flatten_volume(m::FlattenVolumeRequest) -> m::Volume;
    /// The snapshots of a volume, oldest first.
    pub list_snapshots(m::ListSnapshotsRequest) -> m::ListSnapshotsReply;
    /// One page of the snapshots of all volumes, oldest first.
    pub list_all_snapshots(m::ListAllSnapshotsRequest) -> m::SnapshotPage;
    /// The snapshots of other volumes that a snapshot reads through, nearest first.
    pub list_clone_parents(m::SnapshotRequest) -> m::ListSnapshotsReply;
    /// Keeps temporary snapshots for another minute.
    pub renew_snapshots(m::RenewSnapshotsRequest) -> m::Empty;
    /// Takes, renews or releases the claim to back up a clone's parent.
    pub claim_parent(m::ClaimParentRequest) -> m::ClaimParentReply;
    /// Records what a volume or snapshot was restored from.
    pub set_origin(m::SetOriginRequest) -> m::Empty;
    /// Gives a restored volume a disk id of its origin. Idempotent.
    pub adopt_disk(m::AdoptDiskRequest) -> m::Volume;
    /// What a disk id means in this cluster. See also [`MdsClient::native_disk`].
    pub get_native_disk(m::GetNativeDiskRequest) -> m::NativeDisk;
    /// Attaches a volume or snapshot. [`crate::Volume::open`] calls this and sets up the IO path.
    pub attach_volume(m::AttachVolumeRequest) -> m::AttachGrant;
    /// Releases an attach. [`crate::Volume::detach`] calls this when all IO is done.
    pub detach_volume(m::DetachVolumeRequest) -> m::Empty;
    /// Ends the attach or the migration of a tenure, if it has one. Idempotent.
    pub release_volume(m::TenureRequest) -> m::Empty;
    /// See [`crate::Volume::begin_migration`].
    pub(crate) begin_migration(m::BeginMigrationRequest) -> m::Volume;
    /// How the migration to a tenure stands. A destination that stops asking counts as gone.
    pub check_migration(m::TenureRequest) -> m::CheckMigrationReply;
    /// See [`crate::Volume::mark_filled`].
    pub(crate) mark_filled(m::MarkFilledRequest) -> m::Empty;
    /// Reports that all writes are paused and drained.
    pub(crate) ack_quiesce(m::AckQuiesceRequest) -> m::Empty;
    /// Says whether writes are held for a pool move.
    pub(crate) answer_hold(m::AnswerHoldRequest) -> m::Empty;
    /// Vouches for a hold, and learns whether the volume has switched to its new pool.
    pub(crate) finish_hold(m::FinishHoldRequest) -> m::HoldOutcome;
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
    /// One page of the history of the cluster's health.
    pub list_events(m::ListEventsRequest) -> m::EventList;
    /// Adds something that a task deletes by itself to that history.
    pub record_deletion(m::Deletion) -> m::Empty;
    /// Reports each daemon's build, or finalises an upgrade. Idempotent.
    pub upgrade_cluster(m::UpgradeClusterRequest) -> m::ClusterVersions;
    /// Pauses or resumes rebalancing; rebuilds continue. Idempotent.
    pub pause_rebalance(m::PauseRebalanceRequest) -> m::Empty;
    /// Limits how fast replicas move for balance or a drain. Idempotent.
    pub limit_rebalance(m::LimitRebalanceRequest) -> m::Empty;
    pub(crate) report_io(m::ClientSample) -> m::Empty;
    /// Drains a host, or returns it to service. Idempotent. Errors: `not-found`.
    pub set_host_out(m::SetHostOutRequest) -> m::StorageHost;
    /// Ends a host's maintenance. Idempotent. Errors: `not-found`.
    pub end_maintenance(m::EndMaintenanceRequest) -> m::StorageHost;
    /// Switches the metrics of all MDS nodes and chunkservers on or off. Idempotent.
    pub set_metrics(m::SetMetricsRequest) -> m::MetricsTargets;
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
    /// A policy by its name or `id:N`. Errors: `not-found`.
    pub stat_policy(m::PolicyRequest) -> m::Policy;
    /// One page of the policies, in the order of their names.
    pub list_policies(m::ListPoliciesRequest) -> m::PolicyList;
    /// One page of the volumes, each with its policies and its last good backup.
    pub list_protection(m::ListProtectionRequest) -> m::ProtectionList;
    /// Records a volume's good backup, or that one is lost. A volume that is gone is no error.
    pub note_backup(m::NoteBackupRequest) -> m::Empty;
    /// One page of the layers that need a backup, ordered by id.
    pub list_backup_parents(m::ListBackupParentsRequest) -> m::BackupParentList;
    /// Permanently deletes one item in the trash.
    pub purge_trash(m::PurgeTrashRequest) -> m::Empty;
    /// Sets how long the trash keeps one volume and its snapshots.
    pub set_trash_time(m::SetTrashTimeRequest) -> m::Volume;
    /// Disk usage of a volume, or of the whole cluster if the path is empty.
    pub get_space(m::GetSpaceRequest) -> m::Space;
    /// One page of the volumes that have had IO in the last few seconds.
    pub list_volume_loads(m::UsagePageRequest) -> m::VolumeLoadPage;
    /// One page of what volumes take on the disks.
    pub list_volume_space(m::UsagePageRequest) -> m::VolumeSpacePage;
    /// What moving a volume to another pool would do. Errors: `not-found`.
    pub plan_pool_move(m::PoolMoveRequest) -> m::PoolMovePlan;
    /// Slows the guest of a moving volume. Errors: `no-space` if the rest does not fit.
    pub pace_pool_move(m::PacePoolMoveRequest) -> m::Empty;
    /// Replicas of copysets, with addresses.
    pub get_copysets(m::GetCopysetsRequest) -> m::CopysetList;
}

rpcs! {
    Idempotent:
    /// The contents of the trash.
    pub list_trash() -> m::TrashList;
    /// Every chunkserver that ever registered.
    pub list_chunkservers() -> m::ChunkserverList;
    /// The hosts that have chunkservers, by name.
    pub list_hosts() -> m::HostList;
    /// Every pool.
    pub list_pools() -> m::PoolList;
    /// Every copyset, with its replicas and its last reported leader.
    pub list_copysets() -> m::CopysetList;
    /// Replicas that are moving to other chunkservers.
    pub list_moves() -> m::MoveList;
    /// How replicas are spread over the disks, and the moves still needed to balance them.
    pub show_rebalance() -> m::Rebalance;
    /// Replicas that exist on a disk but not in the metadata.
    pub list_orphans() -> m::OrphanList;
    /// The scrub progress of each chunkserver.
    pub list_scrubs() -> m::ScrubList;
    /// A summary of the cluster's state.
    pub cluster_status() -> m::ClusterStatusReply;
    /// Every current and former MDS node.
    pub list_mds_nodes() -> m::MdsNodeList;
}

rpcs! {
    Once:
    /// Gives chunkservers up for good, and lists one page of the volumes that lose data.
    pub declare_lost(m::DeclareLostRequest) -> m::DeclareLostReply;
    /// Reports that a layer no longer needs its backup. Idempotent.
    pub complete_backup_parent(m::CompleteBackupParentRequest) -> m::Empty;
    /// Creates an empty volume.
    /// Errors: `already-exists`, `not-found` (parent folder or pool), `invalid-argument`, `limit`,
    /// `unavailable`.
    pub create_volume(m::CreateVolumeRequest) -> m::Volume;
    /// Moves a volume to another path.
    /// Errors: `not-found`, `already-exists`, `invalid-argument`, `unavailable`.
    pub rename_volume(m::RenameVolumeRequest) -> m::Volume;
    /// Creates a volume that is lazily restored from a backup.
    /// Errors: `already-exists`, `not-found` (pool), `invalid-argument`,
    /// `no-space`, `unavailable`.
    pub create_lazy_volume(m::CreateLazyVolumeRequest) -> m::Volume;
    /// Takes an exact snapshot; may pause the writes of an attached client for some milliseconds.
    /// Errors: `not-found`, `already-exists`, `invalid-argument`, `unavailable`.
    pub create_snapshot(m::CreateSnapshotRequest) -> m::Snapshot;
    /// Snapshots several volumes atomically, at one consistency point. May pause the writes of all
    /// their clients until the slowest has drained. If the group contains a write, it also contains
    /// every write acknowledged before that one began. Errors: `not-found`, `already-exists`,
    /// `invalid-argument` (a volume named twice), `limit`, `in-use` (two or more clients do not
    /// answer), `unavailable`.
    pub create_snapshot_group(m::CreateSnapshotGroupRequest) -> m::SnapshotGroup;
    /// Makes a lazy clone of a snapshot, or of the live volume when no snapshot is named.
    /// Errors: `not-found`, `already-exists`, `limit`, `unavailable`.
    pub clone_volume(m::CloneVolumeRequest) -> m::Volume;
    /// Rolls a volume back to one of its snapshots.
    /// Errors: `not-found`, `attached` (without `detach`), `limit`, `unavailable`.
    pub rollback_volume(m::RollbackVolumeRequest) -> m::Volume;
    /// Rolls several volumes back: all of them or none. Fails like [`MdsClient::rollback_volume`].
    pub rollback_volumes(m::RollbackVolumesRequest) -> m::RollbackVolumesReply;
    /// Gives a volume the content of another, which is used up. Fails like a rollback.
    pub replace_content(m::ReplaceContentRequest) -> m::RolledBack;
    /// Makes the source for [`Self::replace_content`].
    pub stage_content(m::StageContentRequest) -> m::Volume;
    /// Starts to move a volume to another pool, or returns the task that moves it there.
    /// Errors: `not-found`, `already-exists` (it is there), `in-use`, `no-space`, `limit`.
    pub start_pool_move(m::PoolMoveRequest) -> m::ServiceTask;
    /// Records what a move's worker has copied, and says what to copy next.
    pub advance_pool_move(m::AdvancePoolMoveRequest) -> m::PoolMoveStep;
    /// Has the writer of a moving volume hold its writes. Errors: `in-use` if it does not.
    pub hold_pool_move(m::HoldPoolMoveRequest) -> m::PoolMoveHold;
    /// Ends a move under that hold. Errors: `in-use` if the hold broke or the volume has changed.
    pub finish_pool_move(m::FinishPoolMoveRequest) -> m::Empty;
    /// Sets and removes labels of a volume or snapshot.
    /// Errors: `not-found`, `invalid-argument`, `limit`, `unavailable`.
    pub set_labels(m::SetLabelsRequest) -> m::Empty;
    /// Deletes a volume, which can be brought back for a time if the cluster has a trash.
    /// Errors: `not-found`, `attached`, `in-use`, `denied`, `unavailable`.
    pub trash_volume(m::TrashVolumeRequest) -> m::Trashed;
    /// Like [`MdsClient::delete_volume`], even if a client has the volume attached. If the MDS
    /// refuses, that client keeps the volume.
    /// Errors: `not-found`, `in-use`, `denied`, `unavailable`.
    pub take_and_delete_volume(m::DeleteVolumeRequest) -> m::Trashed;
    /// Gives a volume another owner, or none. Errors: `not-found`, `attached`, `in-use`.
    pub hand_over_volume(m::HandOverVolumeRequest) -> m::Volume;
    /// Takes a volume from its client and fences that client. Succeeds if nobody has it.
    /// Errors: `not-found`, `attached` (the client is not gone, and no `force`), `unavailable`.
    pub take_volume(m::TakeVolumeRequest) -> m::TakeVolumeReply;
    /// Deletes a snapshot, which can be brought back for a time if the cluster has a trash.
    /// Errors: `not-found`, `unavailable`.
    pub trash_snapshot(m::DeleteSnapshotRequest) -> m::Trashed;
    /// Recovers a volume or snapshot from the trash.
    /// Errors: `not-found`, `already-exists`, `limit`, `unavailable`.
    pub recover_trash(m::RecoverTrashRequest) -> m::RecoverTrashReply;
    /// Creates a policy.
    /// Errors: `already-exists`, `not-found` (tenant or volume), `invalid-argument`, `limit`.
    pub create_policy(m::PolicySpec) -> m::Policy;
    /// Like [`MdsClient::create_policy`], but the policy is paused and its repository may be unknown.
    pub restore_policy(m::PolicySpec) -> m::Policy;
    /// Changes a policy. Fails like [`MdsClient::create_policy`], or with `in-use` if somebody else
    /// has changed it meanwhile.
    pub update_policy(m::UpdatePolicyRequest) -> m::Policy;
    /// Deletes a policy and cancels its tasks. Its snapshots and backups stay. Errors: `not-found`.
    pub delete_policy(m::DeletePolicyRequest) -> m::Empty;
    /// Begins a round of a policy now. Errors: `not-found`.
    pub run_policy(m::PolicyRequest) -> m::Policy;
    /// Makes a pool and its copysets.
    /// Errors: `already-exists`, `no-space` (too few zones or chunkservers), `invalid-argument`,
    /// `unavailable`.
    pub create_pool(m::CreatePoolRequest) -> m::Pool;
    /// Changes the number of replicas or copysets that a pool should have.
    /// Errors: `not-found`, `no-space`, `limit`, `invalid-argument`, `unavailable`.
    pub set_pool(m::SetPoolRequest) -> m::Pool;
    /// Deletes a pool without volumes.
    /// Errors: `not-found`, `in-use`, `unavailable`.
    pub remove_pool(m::RemovePoolRequest) -> m::Empty;
    /// Says whether the cluster still needs the data of a chunkserver. Errors: `not-found`.
    pub check_erase(m::CheckEraseRequest) -> m::CheckEraseReply;
    /// Forgets a chunkserver that is out, empty and stopped. Errors: `not-found`, `in-use`.
    pub remove_chunkserver(m::RemoveChunkserverRequest) -> m::Empty;
    /// Puts a host into maintenance, which takes six seconds, or sets a new end.
    /// Errors: `not-found`, `invalid-argument`, `in-use` if guests need the host.
    pub begin_maintenance(m::BeginMaintenanceRequest) -> m::StorageHost;
    /// Prepares all hosts for a shutdown, and lists them. Errors: `invalid-argument`, and `in-use`
    /// if volumes are attached or a pool of two replicas has only one current copy.
    pub begin_shutdown(m::BeginShutdownRequest) -> m::HostList;
    /// Whether guests and the MDS would go on without some daemons. A yes takes six seconds.
    pub check_stop(m::CheckStopRequest) -> m::CheckStopReply;
    /// Watches the IO of a volume at its client and at the chunkservers for a few seconds.
    pub sample_io(m::SampleIoRequest) -> m::IoSample;
    /// Replaces the metadata with the recovered version, or previews the result.
    /// Errors: `invalid-argument` when the metadata is current or the recovery is gone,
    /// `unavailable`.
    pub finish_recovery(m::FinishRecoveryRequest) -> m::RecoveryResult;
}

impl MdsClient {
    /// All policies that the caller may see, in the order of their names.
    pub async fn policies(&self) -> MdsResult<Vec<m::Policy>> {
        let mut all: Vec<m::Policy> = vec![];
        loop {
            let last = all.last().and_then(|policy| policy.spec.as_ref());
            let start_after = last.map(|spec| spec.name.clone()).unwrap_or_default();
            let page = self.list_policies(m::ListPoliciesRequest { start_after }).await?;
            all.extend(page.policies);
            if !page.more {
                return Ok(all);
            }
        }
    }

    /// Deletes a volume that is detached. Its snapshots and clones stay.
    /// Errors: `not-found`, `attached`, `in-use`, `denied`, `unavailable`.
    pub async fn delete_volume(&self, request: m::DeleteVolumeRequest) -> MdsResult<()> {
        self.call(methods::delete_volume, Attempts::Once, move || request.clone()).await.map(drop)
    }

    /// Deletes a snapshot. Its clones keep their data.
    /// Errors: `not-found`, `unavailable`.
    pub async fn delete_snapshot(&self, request: m::DeleteSnapshotRequest) -> MdsResult<()> {
        self.call(methods::delete_snapshot, Attempts::Once, move || request.clone()).await.map(drop)
    }
}

rpcs! {
    Idempotent:
    /// A one-time token with which a principal can join.
    pub invite(m::InviteRequest) -> m::InviteReply;
    /// Exchanges an invitation for a certificate. Errors: `denied` if it is used or has expired.
    pub join(m::JoinRequest) -> m::Issued;
    /// A certificate for a node of this CSI controller. Errors: `denied` if the node is revoked.
    pub enroll_node(m::EnrollNodeRequest) -> m::Issued;
    /// A ticket in the place of a withdrawn one. Errors: `denied`, `not-found`.
    pub get_ticket(m::GetTicketRequest) -> m::SealedTicket;
    /// Shares a snapshot with all tenants, or ends that. Errors: `in-use` before it is hydrated.
    pub share_snapshot(m::ShareSnapshotRequest) -> m::Snapshot;
}

rpcs! {
    Idempotent:
    /// This client's certificate with a new life.
    pub renew_certificate() -> m::Issued;
    /// Who has a certificate, and who is revoked.
    pub list_members() -> m::MemberList;
    /// The invitations that can still be used.
    pub list_invitations() -> m::InvitationList;
    /// The groups of hosts.
    pub list_host_groups() -> m::HostGroupList;
    /// The tenants that the caller may see.
    pub list_tenants() -> m::TenantList;
}

rpcs! {
    Once:
    /// Removes a tenant without volumes. Errors: `in-use`.
    pub remove_tenant(m::RemoveTenantRequest) -> m::Empty;
    /// Makes a tenant, or replaces its quota.
    pub set_tenant(m::SetTenantRequest) -> m::Tenant;
    /// Locks a name out for good. Waits up to two seconds for the chunkservers.
    pub revoke(m::RevokeRequest) -> m::Revoked;
    /// Makes one invitation void, or all. Errors: `not-found` if it was used.
    pub cancel_invitations(m::CancelInvitationsRequest) -> m::Empty;
    /// Changes a volume's hosts. Errors: `attached` if one that is removed writes to it.
    pub assign_volume(m::AssignVolumeRequest) -> m::Withdrawn;
    /// Changes a group's hosts. Errors: `attached` if one would lose a volume that it uses.
    pub change_host_group(m::ChangeHostGroupRequest) -> m::Withdrawn;
}

rpcs! {
    Once:
    /// Gives a repository a name in the cluster. Errors: `already-exists`, `limit`.
    pub add_repository(m::RepositoryAccess) -> m::Empty;
    /// Replaces a repository's settings and secrets. Errors: `not-found`, `needs-confirmation`,
    /// `in-use` after a concurrent change, `invalid-argument` for a different repository.
    pub set_repository(m::SetRepositoryRequest) -> m::Empty;
    /// Forgets a repository. Errors: `not-found`, `needs-confirmation`, `in-use` during a lazy
    /// restore or while an active policy uses it.
    pub remove_repository(m::RemoveRepositoryRequest) -> m::Empty;
}

rpcs! {
    Idempotent:
    /// A repository's settings and secrets. Errors: `not-found`, `denied`, `needs-key` if a
    /// recovery of the metadata has lost the secrets.
    pub get_repository_access(m::RepositoryRequest) -> m::RepositoryAccess;
    /// Says which repositories a snapclone can open, and fetches all of them with their secrets.
    pub report_repositories(m::RepositoriesReport) -> m::RepositoryAccessList;
}

rpcs! {
    Idempotent:
    /// All repositories by name, without secrets.
    pub list_repositories() -> m::RepositoryList;
}

rpcs! {
    Once:
    /// Makes the token with which another cluster pairs with this one.
    pub invite_peer(m::InvitePeerRequest) -> m::PeerInvitation;
    /// Records another cluster's token. A snapclone then completes the pairing.
    pub add_peer(m::AddPeerRequest) -> m::MirrorPeer;
    /// Changes a peer's addresses, or cancels its token.
    pub set_peer(m::SetPeerRequest) -> m::MirrorPeer;
    /// Deletes a peer's keys, and keeps its mirrors.
    pub revoke_peer(m::PeerRequest) -> m::MirrorPeer;
    /// Forgets a peer. Errors: `in-use`.
    pub remove_peer(m::PeerRequest) -> m::Empty;
}

rpcs! {
    Idempotent:
    /// Says where a snapclone listens, and fetches the keys of all peers.
    pub report_peers(m::PeersReport) -> m::PeerKeyring;
    /// Has the MDS judge the other end of a connection. Errors: `denied`.
    pub greet_peer(m::GreetPeerRequest) -> m::Empty;
}

rpcs! {
    Idempotent:
    /// All peers by name, and the snapclones that serve them.
    pub list_peers() -> m::PeerList;
}

rpcs! {
    Once:
    /// Exports a volume or snapshot over NVMe/TCP. Errors: `not-found`, `already-exists`,
    /// `attached`, `invalid-argument`, `limit`.
    pub create_nvme_export(m::CreateNvmeExportRequest) -> m::NvmeExport;
    /// Changes an export's hosts or gateways. After `unavailable`, a removed host may still write.
    pub change_nvme_export(m::ChangeNvmeExportRequest) -> m::NvmeExport;
    /// Ends an export, and fences its owner. Errors: `not-found`, `in-use` with connected hosts.
    pub delete_nvme_export(m::DeleteNvmeExportRequest) -> m::Empty;
    /// Takes a gateway out of all exports. Errors: `not-found`, `in-use` while it runs.
    pub forget_nvme_gateway(m::ForgetNvmeGatewayRequest) -> m::Empty;
}

rpcs! {
    Idempotent:
    /// An export with its paths and hosts. Errors: `not-found`.
    pub stat_nvme_export(m::NvmeExportName) -> m::NvmeExport;
    /// One page of the exports, in the order of their ids.
    pub list_nvme_exports(m::ListNvmeExportsRequest) -> m::NvmeExportPage;
    /// The secrets of an allowed host. Errors: `not-found`.
    pub get_nvme_secrets(m::GetNvmeSecretsRequest) -> m::NvmeSecrets;
    /// Sends a gateway's report, and waits up to a second for changes of its exports.
    pub poll_nvme_exports(m::NvmeGatewayReport) -> m::NvmeExportChanges;
    /// The size that a standby may tell a host. It is 0 until the owner has it too.
    pub get_nvme_size(m::NvmeExportName) -> m::NvmeSize;
}

rpcs! {
    Idempotent:
    /// The gateways that the caller may use, by name.
    pub list_nvme_gateways() -> m::NvmeGatewayList;
}

impl MdsClient {
    /// The id with this cluster's numbers for `disk`, which may be deleted. Fails with `not-found`
    /// for an id of another cluster that nothing here has adopted.
    pub async fn native_disk(&self, disk: DiskId) -> MdsResult<DiskId> {
        let found = self.get_native_disk(m::GetNativeDiskRequest { disk: disk.into() }).await?;
        found.parsed().ok_or_else(|| {
            let text = format!(
                "disk {disk} belongs to another cluster than {:016x}; check --mds, or if it was \
                 restored here, see: ogee volume adopt --help; if it is mirrored here: \
                 ogee mirror promote --help",
                found.cluster
            );
            MdsCallError::new(MdsErrorKind::NotFound, "get_native_disk", text)
        })
    }
}
