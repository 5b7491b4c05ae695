//! Implements the gRPC trait, one line per call. The handlers are in the sibling modules; `status`
//! maps their errors.

use super::{Core, names, nodes};
use crate::client_registry::EventStream;
use crate::nodes::roster_store::RosterStore;
use ogee_proto::mds::mds_server::Mds;
use ogee_proto::mds::{self as m};
use ogee_proto::net::Peer;
use std::sync::Arc;
use tonic::{Request, Response, Status};

#[derive(Clone)]
pub(crate) struct MdsService {
    /// `None` until the node is a member. Until then it only answers identity probes.
    pub(crate) core: Option<Arc<Core>>,
    pub(crate) nodes: Arc<RosterStore>,
}

impl MdsService {
    fn core(&self) -> Result<&Arc<Core>, Status> {
        self.core
            .as_ref()
            .ok_or_else(|| Status::unavailable("this MDS node is not part of a cluster yet"))
    }
}

type Reply<T> = Result<Response<T>, Status>;

/// Under TLS, daemon-only calls require a daemon certificate.
fn refuse_clients<T>(call: &Request<T>) -> Result<(), Status> {
    match call.extensions().get::<Peer>() {
        Some(Peer::Client) => Err(Status::permission_denied(
            "this call needs the certificate of a daemon, not of a client",
        )),
        _ => Ok(()),
    }
}

macro_rules! calls {
    (
        named { $($named:ident($named_request:ident) -> $named_reply:ident;)+ }
        plain { $($plain:ident($plain_request:ident) -> $plain_reply:ident;)+ }
        daemons { $($daemons:ident($daemons_request:ident) -> $daemons_reply:ident;)+ }
        bare { $($bare:ident -> $bare_reply:ident;)+ }
    ) => {
        #[tonic::async_trait]
        impl Mds for MdsService {
            type WatchAttachStream = EventStream;

            $(async fn $named(&self, call: Request<m::$named_request>) -> Reply<m::$named_reply> {
                let id = names::request(&call)?;
                Ok(Response::new(self.core()?.$named(id, call.into_inner()).await?))
            })+

            $(async fn $plain(&self, call: Request<m::$plain_request>) -> Reply<m::$plain_reply> {
                Ok(Response::new(self.core()?.$plain(call.into_inner()).await?))
            })+

            $(async fn $daemons(&self, call: Request<m::$daemons_request>) -> Reply<m::$daemons_reply> {
                refuse_clients(&call)?;
                Ok(Response::new(self.core()?.$daemons(call.into_inner()).await?))
            })+

            $(async fn $bare(&self, _call: Request<m::Empty>) -> Reply<m::$bare_reply> {
                Ok(Response::new(self.core()?.$bare().await?))
            })+

            async fn meet_mds(&self, call: Request<m::MeetMdsRequest>) -> Reply<m::MeetMdsReply> {
                refuse_clients(&call)?;
                Ok(Response::new(nodes::meet(&self.nodes, &call.into_inner())?))
            }

            async fn watch_attach(&self, call: Request<m::WatchAttachRequest>) -> Reply<EventStream> {
                Ok(Response::new(self.core()?.watch_attach(call.into_inner()).await?))
            }
        }
    };
}

calls! {
    // A retry with the same request id gets the original answer.
    named {
        create_volume(CreateVolumeRequest) -> Volume;
        delete_volume(DeleteVolumeRequest) -> Empty;
        rename_volume(RenameVolumeRequest) -> Volume;
        extend_volume(ExtendVolumeRequest) -> Volume;
        set_volume_limits(SetVolumeLimitsRequest) -> Volume;
        create_snapshot(CreateSnapshotRequest) -> Snapshot;
        create_snapshot_group(CreateSnapshotGroupRequest) -> SnapshotGroup;
        rollback_volume(RollbackVolumeRequest) -> Volume;
        rollback_volumes(RollbackVolumesRequest) -> RollbackVolumesReply;
        set_labels(SetLabelsRequest) -> Empty;
        delete_snapshot(DeleteSnapshotRequest) -> Empty;
        clone_volume(CloneVolumeRequest) -> Volume;
        create_pool(CreatePoolRequest) -> Pool;
        set_pool(SetPoolRequest) -> Pool;
        remove_pool(RemovePoolRequest) -> Empty;
        create_lazy_volume(CreateLazyVolumeRequest) -> Volume;
        take_and_delete_volume(DeleteVolumeRequest) -> Trashed;
        take_volume(TakeVolumeRequest) -> TakeVolumeReply;
        trash_volume(TrashVolumeRequest) -> Trashed;
        trash_snapshot(DeleteSnapshotRequest) -> Trashed;
        recover_trash(RecoverTrashRequest) -> RecoverTrashReply;
    }
    plain {
        stat_volume(StatVolumeRequest) -> Volume;
        find_volume(FindVolumeRequest) -> Volume;
        list_volumes(ListVolumesRequest) -> ListVolumesReply;
        list_snapshots(ListSnapshotsRequest) -> ListSnapshotsReply;
        list_all_snapshots(ListAllSnapshotsRequest) -> SnapshotPage;
        flatten_volume(FlattenVolumeRequest) -> Volume;
        attach_volume(AttachVolumeRequest) -> AttachGrant;
        detach_volume(DetachVolumeRequest) -> Empty;
        ack_quiesce(AckQuiesceRequest) -> Empty;
        get_layout(GetLayoutRequest) -> Layout;
        allocate_segment(AllocateSegmentRequest) -> Layout;
        get_copysets(GetCopysetsRequest) -> CopysetList;
        set_out(SetOutRequest) -> Empty;
        remove_chunkserver(RemoveChunkserverRequest) -> Empty;
        declare_lost(DeclareLostRequest) -> DeclareLostReply;
        list_events(ListEventsRequest) -> EventList;
        report_client(ClientReport) -> ClientReportReply;
        check_stop(CheckStopRequest) -> CheckStopReply;
        upgrade_cluster(UpgradeClusterRequest) -> ClusterVersions;
        pause_rebalance(PauseRebalanceRequest) -> Empty;
        remove_mds_node(RemoveMdsNodeRequest) -> Empty;
        order_scrub(OrderScrubRequest) -> OrderScrubReply;
        create_service_task(CreateServiceTaskRequest) -> ServiceTask;
        stat_service_task(ServiceTaskRequest) -> ServiceTask;
        list_service_tasks(ListServiceTasksRequest) -> ServiceTaskList;
        cancel_service_task(ServiceTaskRequest) -> ServiceTask;
        take_service_task(TakeServiceTaskRequest) -> TakeServiceTaskReply;
        renew_service_task(RenewServiceTaskRequest) -> ServiceTask;
        note_service_task(NoteServiceTaskRequest) -> ServiceTask;
        end_service_task(EndServiceTaskRequest) -> ServiceTask;
        set_schedule(SetScheduleRequest) -> Schedule;
        delete_schedule(DeleteScheduleRequest) -> Empty;
        list_schedules(ListSchedulesRequest) -> ScheduleList;
        complete_backup_parent(CompleteBackupParentRequest) -> Empty;
        list_backup_parents(ListBackupParentsRequest) -> BackupParentList;
        delete_orphan(Orphan) -> Empty;
        copy_metadata(CopyMetadataRequest) -> CopyMetadataReply;
        gather_recovery(GatherRecoveryRequest) -> RecoveryState;
        offer_copy(CopyPiece) -> OfferCopyReply;
        finish_recovery(FinishRecoveryRequest) -> RecoveryResult;
        purge_trash(PurgeTrashRequest) -> PurgeTrashReply;
        set_trash_time(SetTrashTimeRequest) -> Volume;
        get_space(GetSpaceRequest) -> Space;
        limit_rebalance(LimitRebalanceRequest) -> Empty;
        sample_io(SampleIoRequest) -> IoSample;
        report_io(ClientSample) -> Empty;
    }
    // These refuse callers with a client certificate.
    daemons {
        register_chunkserver(RegisterChunkserverRequest) -> RegisterChunkserverReply;
        heartbeat(HeartbeatRequest) -> HeartbeatReply;
        report_to_recovery(RecoveryFacts) -> Empty;
        list_salvage_tasks(SalvageTasksRequest) -> SalvageTasks;
        join_mds(JoinMdsRequest) -> JoinMdsReply;
    }
    bare {
        list_chunkservers -> ChunkserverList;
        list_pools -> PoolList;
        list_trash -> TrashList;
        list_copysets -> CopysetList;
        list_moves -> MoveList;
        show_rebalance -> Rebalance;
        list_orphans -> OrphanList;
        list_scrubs -> ScrubList;
        cluster_status -> ClusterStatusReply;
        list_mds_nodes -> MdsNodeList;
    }
}
