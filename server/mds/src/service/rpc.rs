//! Implements the gRPC services, one line per call. A line begins with the subject and the method
//! that handle the call.
//!
//! Each line names who may call, and how the request is checked against the caller's scope. So a
//! call without a rule is not served. `docs/internals/access-table.md` shows the outcome.

use super::subjects::Subjects;
use crate::access::scope::ScopeCheck;
use crate::call::admission::Priority;
use crate::call::audit::AuditLine;
use crate::call::caller::Caller;
use crate::call::error::Result;
use crate::call::in_flight::CallClass;
use crate::call::names;
use crate::cluster::mds_nodes;
use crate::nodes::roster_store::RosterStore;
use futures_util::{StreamExt, TryFutureExt};
use ogee_common::name::id_text;
use ogee_mds_machine::access;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_proto::MdsErrorKind;
use ogee_proto::access::Role::{self, Admin, Host, Operator, Service, Storage, Viewer};
use ogee_proto::grpc::services::*;
use ogee_proto::grpc::{Call, ReplyStream};
#[allow(clippy::wildcard_imports, reason = "the table names every message")]
use ogee_proto::mds::*;
use std::fmt::Debug;
use std::sync::Arc;
use tonic::{Request, Response, Status};

#[derive(Clone)]
pub(crate) struct MdsService {
    /// `None` until the node is a member. Until then it only answers identity probes.
    pub(crate) subjects: Option<Arc<Subjects>>,
    pub(crate) nodes: Arc<RosterStore>,
}

impl MdsService {
    fn subjects(&self) -> Result<&Arc<Subjects>, Status> {
        self.subjects
            .as_ref()
            .ok_or_else(|| Status::unavailable("this MDS node is not part of a cluster yet"))
    }
}

/// Who may make a call.
#[derive(Clone, Copy)]
struct Rule {
    /// The roles that may call. If empty, the call is for the holder of an invitation.
    roles: &'static [Role],
    /// The call cannot be made by a service on behalf of a token.
    in_person: bool,
    /// The call is written to the audit log even if it is allowed. Calls of storage daemons never
    /// are.
    is_audited: bool,
    priority: Priority,
}

const LOOK: Rule = Rule {
    roles: &[Admin, Service, Operator, Host, Viewer],
    in_person: false,
    is_audited: false,
    priority: Priority::Ordinary,
};
const MANAGE: Rule = Rule { roles: &[Admin, Service, Operator], is_audited: true, ..LOOK };
const BACK_UP: Rule = Rule { is_audited: false, ..MANAGE };
const ADMIN: Rule = Rule { roles: &[Admin, Service], ..MANAGE };
const ADMIN_LOOK: Rule = Rule { is_audited: false, ..ADMIN };
/// A service may make these calls only on behalf of an admin, as the console does.
const ADMIN_ONLY: Rule = Rule { roles: &[Admin], ..ADMIN };
const USE: Rule = Rule { roles: &[Admin, Service, Operator, Host], in_person: true, ..LOOK };
const ATTACH: Rule = Rule { is_audited: true, ..USE };
const ADMIN_IN_PERSON: Rule = Rule { roles: &[Admin], ..ATTACH };
const CONTROLLER: Rule = Rule { roles: &[Operator], ..ATTACH };
const INVITED: Rule = Rule { roles: &[], ..ATTACH };
const MEMBER: Rule = Rule { roles: &Role::ALL, ..ATTACH };
const METADATA: Rule = Rule { roles: &[Admin, Storage], ..ATTACH };
const WORKER: Rule = Rule { roles: &[Admin, Service], ..USE };
const REPORT: Rule = Rule { priority: Priority::KeepAlive, ..USE };
const HYPERVISOR: Rule = Rule { roles: &[Admin, Host], ..REPORT };
const STORAGE: Rule = Rule { roles: &[Storage], ..REPORT };

/// The calls that a client needs in time to keep its attach, tickets or certificate. The client's
/// other calls must not crowd them out.
const RENEWALS: &[&str] = &[
    "watch_attach",
    "ack_quiesce",
    "answer_hold",
    "finish_hold",
    "get_ticket",
    "renew_certificate",
    "renew_service_task",
    "renew_snapshots",
    "report_vms",
];

/// Checks a request against the caller's scope, and may narrow the request. `None` means that the
/// request names nothing that has an owner, or that only roles without a scope may call.
type Check<R> = Option<fn(&ScopeCheck<'_>, &mut R) -> Result<()>>;

/// Marks a call that needs no check here, because its handler omits everything outside the caller's
/// scope.
const fn filtered<R>() -> Check<R> {
    None
}

struct CheckedRequest<'a, R> {
    message: &'a mut R,
    check: Check<R>,
}

/// A [`CheckedRequest`] of any type, so that [`MdsService::admit`] is compiled once.
trait AnyRequest: Send {
    fn message(&self) -> &dyn Debug;
    fn has_check(&self) -> bool;
    fn check(&mut self, scope: &ScopeCheck<'_>) -> Result<()>;
}

impl<R: Debug + Send> AnyRequest for CheckedRequest<'_, R> {
    fn message(&self) -> &dyn Debug {
        &self.message
    }

    fn has_check(&self) -> bool {
        self.check.is_some()
    }

    fn check(&mut self, scope: &ScopeCheck<'_>) -> Result<()> {
        self.check.map_or(Ok(()), |check| check(scope, self.message))
    }
}

impl MdsService {
    fn check_role(&self, caller: &Caller, rule: Rule) -> Result<()> {
        let own = caller.peer.member().map(|member| member.role);
        let is_open = self.nodes.callers.network.tls_dir().is_none();
        let allows = match (&caller.on_behalf_of, own) {
            (Some(who), _) => {
                (is_open || matches!(own, Some(Admin | Service)))
                    && !rule.in_person
                    && rule.roles.contains(&who.role)
            }
            (None, Some(own)) => rule.roles.contains(&own),
            (None, None) => is_open || rule.roles.is_empty(),
        };
        if !allows {
            let roles: Vec<_> = rule
                .roles
                .iter()
                .filter(|role| **role != Service)
                .map(|role| role.as_str())
                .collect();
            let why = format!("may not do this; it needs the role {}", roles.join(" or "));
            return Err(CommandRefusal::denied(caller, &why).into());
        }
        // Check for revocation on each call. The connections of a revoked name are closed only a
        // moment later, and a token has no connection of its own.
        let holder = caller.peer.certificate.as_ref().and_then(|own| own.holder.name());
        for name in holder.into_iter().chain(caller.on_behalf_of.as_ref().map(|who| &who.name[..]))
        {
            let by_row = self
                .subjects
                .as_ref()
                .map(|subjects| subjects.core.read(|tx| access::is_revoked(tx, name)));
            if by_row.transpose()? == Some(true) {
                return Err(CommandRefusal::denied(&name, "is revoked").into());
            }
        }
        Ok(())
    }

    /// Checks the role. Returns what checks the scope, if there is anything to check.
    async fn scope_of<'a>(
        &'a self,
        caller: &'a Caller,
        rule: Rule,
        has_check: bool,
    ) -> Result<Option<ScopeCheck<'a>>> {
        self.check_role(caller, rule)?;
        let who = caller.principal().filter(|who| has_check && !who.role.is_trusted());
        // Without subjects, the call fails anyway.
        let (Some(who), Some(subjects)) = (who, &self.subjects) else { return Ok(None) };
        // Wait for current metadata, because outdated or empty metadata could wrongly deny a guest
        // its own disk.
        subjects.core.lead_for_guest().await?;
        Ok(Some(ScopeCheck { core: &subjects.core, who }))
    }

    /// Applies a rule. Returns the call's line in the audit log, if it gets one.
    async fn admit(
        &self,
        name: &'static str,
        rule: Rule,
        caller: &Arc<Caller>,
        request: &mut dyn AnyRequest,
    ) -> Result<Option<AuditLine>> {
        if let Some(subjects) = &self.subjects {
            subjects.core.admission.turn_of(caller.principal(), rule.priority).await;
        }
        let is_daemon = rule.roles.contains(&Storage)
            && caller.principal().is_none_or(|who| who.role == Storage);
        let line = (rule.is_audited && !is_daemon)
            .then(|| AuditLine::begin(caller, name, &request.message()));
        let scope = self.scope_of(caller, rule, request.has_check()).await;
        let checked = scope.and_then(|scope| scope.map_or(Ok(()), |scope| request.check(&scope)));
        let Err(error) = checked else { return Ok(line) };
        let refusal = || AuditLine::begin(caller, name, &request.message());
        if let Some(line) = line.or_else(|| (error.kind() == MdsErrorKind::Denied).then(refusal)) {
            line.end(Some(&error));
        }
        Err(error)
    }
}

/// The future of a handler. With `once`, a retry with the same request id gets the first answer.
macro_rules! handler {
    (once $service:ident $subject:ident $name:ident $call:ident) => {
        $service.subjects()?.$subject.$name(names::request(&$call)?, $call.into_inner())
    };
    (plain $service:ident $subject:ident $name:ident $call:ident) => {
        $service.subjects()?.$subject.$name($call.into_inner())
    };
    (stream $service:ident $subject:ident $name:ident $call:ident) => {
        $service.subjects()?.$subject.$name($call.into_inner()).map_ok(StreamExt::boxed)
    };
    (bare $service:ident $subject:ident $name:ident $call:ident) => {
        $service.subjects()?.$subject.$name()
    };
    (meet $service:ident $subject:ident $name:ident $call:ident) => {
        async { mds_nodes::meet(&$service.nodes, $call.get_ref()) }
    };
}

#[cfg(test)]
macro_rules! reply_text {
    (stream $reply:ident) => {
        format!("{:?}", $reply.metadata())
    };
    ($kind:ident $reply:ident) => {
        format!("{:?}", $reply.into_inner())
    };
}

macro_rules! calls {
    ($($service:ident {$(
        $kind:ident $subject:ident.$name:ident($request:ty) -> $reply:ty: $rule:ident, $check:expr;
    )+})+) => {
        $(impl $service for MdsService {$(
            fn $name(&self, mut call: Request<$request>) -> Call<'_, $reply> {
                Box::pin(async move {
                    let check: Check<$request> = $check;
                    let caller = Caller::of(&call, $rule.is_audited)?;
                    let mut request = CheckedRequest { message: call.get_mut(), check };
                    let line = self.admit(stringify!($name), $rule, &caller, &mut request).await?;
                    let reply = caller.runs(handler!($kind self $subject $name call)).await;
                    if let Some(line) = line {
                        line.end(reply.as_ref().err());
                    }
                    Ok(Response::new(reply?))
                })
            }
        )+})+

        /// How the method at this path counts against its caller's limits.
        pub(crate) fn class_of_path(path: &str) -> CallClass {
            match ogee_proto::grpc::methods::name_at(path) {
                $($(Some(stringify!($name)) => CallClass {
                    priority: $rule.priority,
                    is_stream: stringify!($kind) == "stream",
                    is_renewal: RENEWALS.contains(&stringify!($name)),
                },)+)+
                _ => CallClass { priority: Priority::Ordinary, is_stream: false, is_renewal: false },
            }
        }

        /// Every call, for the table of who may make it.
        #[cfg(test)]
        pub(super) const CALLS: &[(&str, super::access_tests::Attempt)] = &[$($(
            (stringify!($name), |service, sample| Box::pin(async move {
                let reply = service.$name(sample.request::<$request>()).await?;
                Ok(reply_text!($kind reply))
            })),
        )+)+];
    };
}

calls! {
    VolumeService {
        once volumes.create_volume(CreateVolumeRequest) -> Volume: MANAGE,
            Some(|c, r| c.path(&r.path).and_then(|()| c.key(r.key.as_ref())));
        once volumes.delete_volume(DeleteVolumeRequest) -> Empty: ADMIN, None;
        once volumes.take_and_delete_volume(DeleteVolumeRequest) -> Trashed: ADMIN, None;
        once volumes.rename_volume(RenameVolumeRequest) -> Volume: MANAGE,
            Some(|c, r| c.paths([&r.path, &r.new_path]));
        plain volumes.stat_volume(StatVolumeRequest) -> Volume: LOOK,
            Some(|c, r| c.sharing(&r.path));
        plain volumes.find_volume(FindVolumeRequest) -> Volume: LOOK,
            Some(|c, r| c.sharing(&id_text(r.volume)));
        plain volumes.list_volumes(ListVolumesRequest) -> ListVolumesReply: LOOK,
            Some(|c, r| c.folder(&mut r.directory));
        plain volumes.list_all_volumes(ListAllVolumesRequest) -> VolumePage: LOOK,
            Some(|c, _| c.all_volumes());
        once volumes.extend_volume(ExtendVolumeRequest) -> Volume: MANAGE,
            Some(|c, r| c.path(&r.path));
        once volumes.set_volume_limits(SetVolumeLimitsRequest) -> Volume: MANAGE,
            Some(|c, r| c.path(&r.path));
        once volumes.set_labels(SetLabelsRequest) -> Empty: MANAGE, Some(|c, r| c.path(&r.path));
        plain usage.get_space(GetSpaceRequest) -> Space: LOOK,
            Some(|c, r| c.paths(Some(&r.path).filter(|path| !path.is_empty())));
        once snapshots.create_snapshot(CreateSnapshotRequest) -> Snapshot: MANAGE,
            Some(|c, r| c.new_snapshot(r));
        once groups.create_snapshot_group(CreateSnapshotGroupRequest) -> SnapshotGroup: MANAGE,
            Some(|c, r| r.members.iter().try_for_each(|member| c.new_snapshot(member)));
        plain snapshots.list_snapshots(ListSnapshotsRequest) -> ListSnapshotsReply: LOOK,
            Some(|c, r| c.sharing(&r.path));
        plain snapshots.list_all_snapshots(ListAllSnapshotsRequest) -> SnapshotPage: LOOK,
            filtered();
        once trash.delete_snapshot(DeleteSnapshotRequest) -> Empty: ADMIN, None;
        once snapshots.clone_volume(CloneVolumeRequest) -> Volume: MANAGE,
            Some(|c, r| c.path(&r.new_path).and(c.source(&mut r.path, &mut r.source_snapshot)));
        once snapshots.rollback_volume(RollbackVolumeRequest) -> Volume: MANAGE,
            Some(|c, r| c.path(&r.path));
        once snapshots.rollback_volumes(RollbackVolumesRequest) -> RollbackVolumesReply: MANAGE,
            Some(|c, r| c.paths(r.members.iter().map(|member| &member.path)));
        once snapshots.stage_content(StageContentRequest) -> Volume: MANAGE,
            Some(|c, r| c.staged_content(r));
        once snapshots.replace_content(ReplaceContentRequest) -> RolledBack: MANAGE,
            Some(|c, r| c.replacement(r));
        plain volumes.flatten_volume(FlattenVolumeRequest) -> Volume: MANAGE,
            Some(|c, r| c.path(&r.path));
        once trash.trash_volume(TrashVolumeRequest) -> Trashed: MANAGE,
            Some(|c, r| c.path(&r.path));
        once trash.trash_snapshot(DeleteSnapshotRequest) -> Trashed: MANAGE,
            Some(|c, r| c.path(&r.path));
        once trash.rekey_volume(RekeyVolumeRequest) -> Volume: MANAGE,
            Some(|c, r| c.path(&id_text(r.volume)).and_then(|()| c.key(r.key.as_ref())));
        once trash.rekey_volume_permanently(RekeyVolumeRequest) -> Volume: ADMIN, None;
        bare trash.list_trash(Empty) -> TrashList: LOOK, filtered();
        once trash.recover_trash(RecoverTrashRequest) -> RecoverTrashReply: MANAGE,
            Some(|c, r| c.trash_item(r));
        plain trash.purge_trash(PurgeTrashRequest) -> Empty: ADMIN, None;
        plain trash.set_trash_time(SetTrashTimeRequest) -> Volume: ADMIN, None;
        once lazy_volumes.create_lazy_volume(CreateLazyVolumeRequest) -> Volume: MANAGE,
            Some(|c, _| c.all_volumes());
        plain lazy_volumes.complete_backup_parent(CompleteBackupParentRequest) -> Empty: ADMIN,
            None;
        plain lazy_volumes.list_backup_parents(ListBackupParentsRequest) -> BackupParentList: LOOK,
            filtered();
        plain backup_snapshots.list_clone_parents(SnapshotRequest) -> ListSnapshotsReply: BACK_UP,
            Some(|c, r| c.snapshot(r.snapshot));
        plain backup_snapshots.renew_snapshots(RenewSnapshotsRequest) -> Empty: BACK_UP, filtered();
        plain backup_snapshots.claim_parent(ClaimParentRequest) -> ClaimParentReply: BACK_UP,
            Some(|c, _| c.all_volumes());
        // An origin gives access to that disk's backups, so a tenant must not choose it.
        plain origins.set_origin(SetOriginRequest) -> Empty: MANAGE, Some(|c, _| c.all_volumes());
        plain origins.adopt_disk(AdoptDiskRequest) -> Volume: ADMIN, None;
        plain origins.get_native_disk(GetNativeDiskRequest) -> NativeDisk: LOOK, None;
    }

    AccessService {
        plain members.invite(InviteRequest) -> InviteReply: ADMIN_ONLY, None;
        bare members.list_invitations(Empty) -> InvitationList: ADMIN_LOOK, None;
        once members.cancel_invitations(CancelInvitationsRequest) -> Empty: ADMIN, None;
        plain members.join(JoinRequest) -> Issued: INVITED, None;
        plain members.enroll_node(EnrollNodeRequest) -> Issued: CONTROLLER,
            Some(|c, _| c.controller());
        bare members.renew_certificate(Empty) -> Issued: MEMBER, None;
        plain members.revoke(RevokeRequest) -> Revoked: ADMIN_IN_PERSON, None;
        bare members.list_members(Empty) -> MemberList: LOOK, Some(|c, _| c.all_volumes());
        // The handler checks the volume of the old ticket.
        plain tickets.get_ticket(GetTicketRequest) -> SealedTicket: ATTACH, None;
        once members.assign_volume(AssignVolumeRequest) -> Withdrawn: MANAGE,
            Some(|c, r| c.assignment(r));
        once members.change_host_group(ChangeHostGroupRequest) -> Withdrawn: ADMIN_IN_PERSON, None;
        bare members.list_host_groups(Empty) -> HostGroupList: LOOK, Some(|c, _| c.all_volumes());
        plain members.share_snapshot(ShareSnapshotRequest) -> Snapshot: MANAGE,
            Some(|c, r| c.path(&r.path));
        plain members.set_tenant(SetTenantRequest) -> Tenant: ADMIN, None;
        once members.remove_tenant(RemoveTenantRequest) -> Empty: ADMIN, None;
        bare members.list_tenants(Empty) -> TenantList: LOOK, filtered();
    }

    PeerService {
        once peers.invite_peer(InvitePeerRequest) -> PeerInvitation: ADMIN, None;
        once peers.add_peer(AddPeerRequest) -> MirrorPeer: ADMIN, None;
        once peers.set_peer(SetPeerRequest) -> MirrorPeer: ADMIN, None;
        once peers.revoke_peer(PeerRequest) -> MirrorPeer: ADMIN, None;
        once peers.remove_peer(PeerRequest) -> Empty: ADMIN, None;
        bare peers.list_peers(Empty) -> PeerList: LOOK, Some(|c, _| c.all_volumes());
        plain peers.report_peers(PeersReport) -> PeerKeyring: WORKER, None;
        plain peers.greet_peer(GreetPeerRequest) -> Empty: WORKER, None;
    }

    RepositoryService {
        once repositories.add_repository(RepositoryAccess) -> Empty: ADMIN_ONLY, None;
        once repositories.set_repository(SetRepositoryRequest) -> Empty: ADMIN_IN_PERSON, None;
        once repositories.remove_repository(RemoveRepositoryRequest) -> Empty: ADMIN_IN_PERSON,
            None;
        bare repositories.list_repositories(Empty) -> RepositoryList: LOOK, filtered();
        plain repositories.get_repository_access(RepositoryRequest) -> RepositoryAccess: ATTACH,
            Some(|c, r| c.repository_secrets(&r.name));
        plain repositories.report_repositories(RepositoriesReport) -> RepositoryAccessList: WORKER,
            None;
    }

    TopologyService {
        bare topology.list_chunkservers(Empty) -> ChunkserverList: LOOK, None;
        plain moves.set_out(SetOutRequest) -> Empty: ADMIN, None;
        plain hosts.set_host_out(SetHostOutRequest) -> StorageHost: ADMIN, None;
        bare hosts.list_hosts(Empty) -> HostList: LOOK, Some(|c, _| c.all_volumes());
        plain hosts.begin_maintenance(BeginMaintenanceRequest) -> StorageHost: ADMIN, None;
        plain hosts.begin_shutdown(BeginShutdownRequest) -> HostList: ADMIN, None;
        plain hosts.end_maintenance(EndMaintenanceRequest) -> StorageHost: ADMIN, None;
        plain hosts.set_metrics(SetMetricsRequest) -> MetricsTargets: ADMIN_IN_PERSON, None;
        plain hosts.check_erase(CheckEraseRequest) -> CheckEraseReply: ADMIN, None;
        plain hosts.remove_chunkserver(RemoveChunkserverRequest) -> Empty: ADMIN_IN_PERSON, None;
        plain salvages.declare_lost(DeclareLostRequest) -> DeclareLostReply: ADMIN_IN_PERSON, None;
        once pools.create_pool(CreatePoolRequest) -> Pool: ADMIN, None;
        once pools.set_pool(SetPoolRequest) -> Pool: ADMIN, None;
        once pools.remove_pool(RemovePoolRequest) -> Empty: ADMIN, None;
        bare pools.list_pools(Empty) -> PoolList: LOOK, None;
        bare topology.list_copysets(Empty) -> CopysetList: LOOK, None;
        bare moves.list_moves(Empty) -> MoveList: LOOK, None;
        plain moves.pause_rebalance(PauseRebalanceRequest) -> Empty: ADMIN, None;
        plain moves.limit_rebalance(LimitRebalanceRequest) -> Empty: ADMIN, None;
        bare moves.show_rebalance(Empty) -> Rebalance: LOOK, None;
        plain scrubs.order_scrub(OrderScrubRequest) -> OrderScrubReply: ADMIN, None;
        bare scrubs.list_scrubs(Empty) -> ScrubList: LOOK, Some(|c, _| c.all_volumes());
        plain upgrades.upgrade_cluster(UpgradeClusterRequest) -> ClusterVersions: LOOK,
            Some(|c, r| c.admin_if(r.finalize));
    }

    AttachService {
        once attaches.attach_volume(AttachVolumeRequest) -> AttachGrant: ATTACH,
            Some(|c, r| c.attach(r));
        plain attaches.detach_volume(DetachVolumeRequest) -> Empty: ATTACH,
            Some(|c, r| c.id(r.volume));
        plain attaches.release_volume(HolderRequest) -> Empty: ATTACH, Some(|c, r| c.id(r.volume));
        plain attaches.begin_migration(BeginMigrationRequest) -> Volume: ATTACH,
            Some(|c, r| c.id(r.volume));
        plain attaches.check_migration(HolderRequest) -> CheckMigrationReply: REPORT,
            Some(|c, r| c.id(r.volume));
        once attaches.hand_over_volume(HandOverVolumeRequest) -> Volume: MANAGE,
            Some(|c, r| c.path(&r.path));
        once takeovers.take_volume(TakeVolumeRequest) -> TakeVolumeReply: MANAGE,
            Some(|c, r| c.path(&r.path));
        stream attaches.watch_attach(WatchAttachRequest) -> ReplyStream<AttachEvent>: USE,
            Some(|c, r| c.id(r.volume));
        plain lazy_volumes.mark_filled(MarkFilledRequest) -> Empty: ATTACH,
            Some(|c, r| c.id(r.volume));
        plain holds.answer_hold(AnswerHoldRequest) -> Empty: USE, Some(|c, r| c.id(r.volume));
        plain holds.finish_hold(FinishHoldRequest) -> HoldOutcome: USE, Some(|c, r| c.id(r.volume));
        plain attaches.ack_quiesce(AckQuiesceRequest) -> Empty: USE, Some(|c, r| c.id(r.volume));
        plain segments.get_layout(GetLayoutRequest) -> Layout: LOOK, Some(|c, r| c.layout(r));
        plain segments.allocate_segment(AllocateSegmentRequest) -> Layout: USE,
            Some(|c, r| c.id(r.volume));
        plain topology.get_copysets(GetCopysetsRequest) -> CopysetList: LOOK, None;
    }

    NodeService {
        meet mds_nodes.meet_mds(MeetMdsRequest) -> MeetMdsReply: STORAGE, None;
        plain mds_nodes.join_mds(JoinMdsRequest) -> JoinMdsReply: STORAGE, None;
        bare mds_nodes.list_mds_nodes(Empty) -> MdsNodeList: LOOK, None;
        plain mds_nodes.remove_mds_node(RemoveMdsNodeRequest) -> Empty: ADMIN_IN_PERSON, None;
    }

    HealthService {
        bare health.cluster_status(Empty) -> ClusterStatusReply: LOOK, filtered();
        plain health.list_events(ListEventsRequest) -> EventList: LOOK, filtered();
        plain health.record_deletion(Deletion) -> Empty: ADMIN, None;
        plain health.check_stop(CheckStopRequest) -> CheckStopReply: LOOK,
            Some(|c, _| c.all_volumes());
        plain health.report_client(ClientReport) -> ClientReportReply: REPORT, None;
        plain health.report_jobs(JobsReport) -> Empty: WORKER, None;
        plain samples.sample_io(SampleIoRequest) -> IoSample: LOOK, Some(|c, r| c.path(&r.path));
        plain loads.list_volume_loads(UsagePageRequest) -> VolumeLoadPage: LOOK, filtered();
        plain usage.list_volume_space(UsagePageRequest) -> VolumeSpacePage: LOOK, filtered();
        plain samples.report_io(ClientSample) -> Empty: USE, None;
    }

    NotifyService {
        once notifier.add_notify_target(AddNotifyTargetRequest) -> Empty: ADMIN_ONLY, None;
        once notifier.remove_notify_target(NotifyTargetRequest) -> Empty: ADMIN_ONLY, None;
        bare notifier.list_notify_targets(Empty) -> NotifyTargetList: ADMIN_LOOK, None;
        plain notifier.test_notify_target(NotifyTargetRequest)
            -> TestNotifyTargetReply: ADMIN_ONLY, None;
    }

    ChunkserverService {
        plain registrar.register_chunkserver(RegisterChunkserverRequest)
            -> RegisterChunkserverReply: STORAGE, None;
        plain heartbeats.heartbeat(HeartbeatRequest) -> HeartbeatReply: STORAGE, None;
        plain disks.report_disk(DiskReport) -> DiskReportReply: STORAGE, None;
        plain salvages.list_salvage_tasks(SalvageTasksRequest) -> SalvageTasks: STORAGE, None;
    }

    RecoveryService {
        bare moves.list_orphans(Empty) -> OrphanList: LOOK, Some(|c, _| c.all_volumes());
        plain moves.delete_orphan(Orphan) -> Empty: ADMIN_IN_PERSON, None;
        plain copies.copy_metadata(CopyMetadataRequest) -> CopyMetadataReply: METADATA, None;
        plain recovery.gather_recovery(GatherRecoveryRequest) -> RecoveryState: ADMIN_IN_PERSON,
            None;
        plain recovery.report_to_recovery(RecoveryFacts) -> Empty: STORAGE, None;
        plain recovery.offer_copy(CopyPiece) -> OfferCopyReply: METADATA, None;
        plain recovery.finish_recovery(FinishRecoveryRequest) -> RecoveryResult: ADMIN_IN_PERSON,
            None;
    }

    TaskService {
        plain service_tasks.create_service_task(CreateServiceTaskRequest) -> ServiceTask: MANAGE,
            Some(|c, r| c.new_task(r));
        plain service_tasks.stat_service_task(ServiceTaskRequest) -> ServiceTask: LOOK,
            Some(|c, r| c.task(r.id));
        plain service_tasks.list_service_tasks(ListServiceTasksRequest) -> ServiceTaskList: LOOK,
            filtered();
        plain service_tasks.cancel_service_task(ServiceTaskRequest) -> ServiceTask: MANAGE,
            Some(|c, r| c.own_task(r.id));
        plain service_tasks.take_service_task(TakeServiceTaskRequest) -> TakeServiceTaskReply:
            WORKER, None;
        plain service_tasks.renew_service_task(RenewServiceTaskRequest) -> ServiceTask: WORKER,
            None;
        plain service_tasks.note_service_task(NoteServiceTaskRequest) -> ServiceTask: WORKER, None;
        plain service_tasks.end_service_task(EndServiceTaskRequest) -> ServiceTask: WORKER, None;
    }

    PoolMoveService {
        plain pool_moves.plan_pool_move(PoolMoveRequest) -> PoolMovePlan: LOOK,
            Some(|c, r| c.path(&r.path));
        once pool_moves.start_pool_move(PoolMoveRequest) -> ServiceTask: MANAGE,
            Some(|c, r| c.path(&r.path).and_then(|()| c.rate(r.throttle)));
        plain pool_moves.advance_pool_move(AdvancePoolMoveRequest) -> PoolMoveStep: WORKER, None;
        plain pool_moves.pace_pool_move(PacePoolMoveRequest) -> Empty: WORKER, None;
        plain pool_moves.hold_pool_move(HoldPoolMoveRequest) -> PoolMoveHold: WORKER, None;
        plain pool_moves.finish_pool_move(FinishPoolMoveRequest) -> Empty: WORKER, None;
    }

    NvmeService {
        once nvme_exports.create_nvme_export(CreateNvmeExportRequest) -> NvmeExport: MANAGE,
            Some(|c, r| c.path(&r.path));
        once nvme_exports.change_nvme_export(ChangeNvmeExportRequest) -> NvmeExport: MANAGE,
            Some(|c, r| c.nvme_export(r.export.get_or_insert_default()));
        once nvme_exports.delete_nvme_export(DeleteNvmeExportRequest) -> Empty: MANAGE,
            Some(|c, r| c.nvme_export(r.export.get_or_insert_default()));
        plain nvme_exports.stat_nvme_export(NvmeExportName) -> NvmeExport: LOOK,
            Some(|c, r| c.nvme_export(r));
        plain nvme_exports.list_nvme_exports(ListNvmeExportsRequest) -> NvmeExportPage: LOOK,
            filtered();
        plain nvme_exports.get_nvme_secrets(GetNvmeSecretsRequest) -> NvmeSecrets: MANAGE,
            Some(|c, r| c.nvme_export(r.export.get_or_insert_default()));
        bare nvme_gateways.list_nvme_gateways(Empty) -> NvmeGatewayList: LOOK, filtered();
        once nvme_gateways.forget_nvme_gateway(ForgetNvmeGatewayRequest) -> Empty: ADMIN, None;
        plain nvme_gateways.poll_nvme_exports(NvmeGatewayReport) -> NvmeExportChanges: REPORT,
            filtered();
        plain nvme_gateways.get_nvme_size(NvmeExportName) -> NvmeSize: USE,
            Some(|c, r| c.nvme_export(r));
    }

    VmService {
        // Automatic restarts need access to all volumes, because they can run a VM on hosts that
        // were not chosen for its tenant.
        plain restarts.set_vm_restart(SetVmRestartRequest) -> Empty: MANAGE,
            Some(|c, r| if r.is_on { c.all_volumes() } else { c.id(r.volume) });
        bare restarts.list_vm_restarts(Empty) -> VmRestartList: LOOK, filtered();
        plain restarts.report_vms(VmHostReport) -> VmHostOrders: HYPERVISOR, filtered();
        plain freezes.freeze_vm(FreezeVmRequest) -> FreezeStatus: BACK_UP,
            Some(|c, r| c.id(r.volume));
    }

    PolicyService {
        once policies.create_policy(PolicySpec) -> Policy: MANAGE, Some(|c, r| c.new_policy(r));
        once policies.restore_policy(PolicySpec) -> Policy: MANAGE,
            Some(|c, r| c.all_volumes().and_then(|()| c.new_policy(r)));
        once policies.update_policy(UpdatePolicyRequest) -> Policy: MANAGE,
            Some(|c, r| c.policy_update(r));
        once policies.delete_policy(DeletePolicyRequest) -> Empty: MANAGE,
            Some(|c, r| c.own_policy(&mut r.name));
        plain policies.stat_policy(PolicyRequest) -> Policy: LOOK,
            Some(|c, r| c.policy(&mut r.name).map(drop));
        plain policies.list_policies(ListPoliciesRequest) -> PolicyList: LOOK, filtered();
        once policies.run_policy(PolicyRequest) -> Policy: MANAGE,
            Some(|c, r| c.own_policy(&mut r.name));
        plain protection.list_protection(ListProtectionRequest) -> ProtectionList: LOOK,
            Some(|c, r| c.protection(r));
        plain protection.note_backup(NoteBackupRequest) -> Empty: MANAGE,
            Some(|c, r| c.id(r.volume));
    }

    MirrorService {
        plain mirror_settings.set_secondary_settings(SetSecondarySettingsRequest) -> SecondarySettings:
            ADMIN, None;
        bare mirror_settings.list_secondary_settings(Empty) -> SecondarySettingsList: LOOK,
            Some(|c, _| c.all_volumes());
        plain mirror_views.list_mirrors(ListMirrorsRequest) -> MirrorList: LOOK, filtered();
        once mirror_changes.change_mirrors(ChangeMirrorsRequest) -> ChangeMirrorsReply: ADMIN, None;
        plain secondaries.claim_mirror_peer(ClaimMirrorPeerRequest) -> MirrorClaim: WORKER, None;
        plain secondaries.plan_mirror_syncs(PlanMirrorSyncsRequest) -> MirrorPlan: WORKER, None;
        once secondaries.begin_mirror_sync(BeginMirrorSyncRequest) -> MirrorSync: WORKER, None;
        plain secondaries.note_mirror_sync(NoteMirrorSyncRequest) -> Empty: WORKER, None;
        once secondaries.commit_mirror_sync(CommitMirrorSyncRequest) -> Empty: WORKER, None;
        plain mirror_sources.exchange_mirror_catalogs(ExchangeMirrorCatalogsRequest)
            -> MirrorCatalog: WORKER, None;
        plain mirror_sources.offer_mirror_sync(OfferMirrorSyncRequest) -> OfferMirrorSyncReply:
            WORKER, None;
        plain mirror_sources.open_mirror_read(OpenMirrorReadRequest) -> MirrorSource: WORKER, None;
    }
}
