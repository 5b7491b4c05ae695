//! Every call, by every kind of caller, about an own, a foreign and a shared volume. Then the rules
//! that depend on more than that: quotas, tasks, invitations, withdrawals.

use super::rpc::{CALLS, MdsService};
use super::tests::{rpc, service_on};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::id::{AttachEpoch, VolumeSeq};
use ogee_common::name::id_text;
use ogee_mds_machine::access;
use ogee_mds_machine::access::commands::AccessCommand;
use ogee_mds_machine::access::rows::{InvitationRow, MemberRow, TenantRow};
use ogee_mds_machine::access::{quotas, withdrawals};
use ogee_mds_machine::cluster::rows::ClusterRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::service_tasks::commands::ServiceTaskCommand;
use ogee_mds_machine::snapshots::rows::Consistency;
use ogee_mds_machine::test_machine::{
    GIB, TestMachine, backup_of, create_policy, policy, set_tenant,
};
use ogee_mds_machine::volumes::trash::TrashCommand;
use ogee_network::net::{Network, Peer, TlsConfig};
use ogee_proto::access::{
    Authority, CERTIFICATE_LIFE, Certificate, CopyUpRight, Holder, Invitation, Ticket,
};
use ogee_proto::grpc::services::*;
use ogee_proto::mds::{self as m, CertificateLife};
use ogee_proto::{PRINCIPAL_METADATA, Work};
use std::sync::{Arc, LazyLock};
use tonic::{Code, Request, Status};

/// Tenants. Each has a volume `v` with a snapshot `s`, and only that of the last is shared.
const FOLDERS: [&str; 3] = ["own", "foreign", "shared"];
/// `A for B` is a service that calls on behalf of a token.
const CALLERS: [&str; 13] = [
    "admin:x",
    "service:x",
    "storage:x",
    "operator:x",
    "operator:x@own",
    "host:x@*",
    "host:x@own",
    "host:x",
    "viewer:x",
    "viewer:x@own",
    "service:y for admin:x",
    "service:y for operator:x@own",
    "invited:admin:x",
];
const TABLE_HEAD: &str = "\
# Who may make which call

A test makes every call of the MDS as each of these callers, and writes this page. It names a volume
of the caller's **o**wn, a **f**oreign one, and one with a **s**hared snapshot. A cell has the letters
for which the call was not denied, or `yes` for all three. [access.md](access.md) explains the rules.

";

pub(super) type Attempt = fn(MdsService, Sample) -> BoxFuture<'static, Result<String, Status>>;

/// What one attempt is about.
#[derive(Clone)]
pub(super) struct Sample {
    caller: &'static str,
    folder: &'static str,
    /// The volume's path, or its id.
    path: String,
    volume: u64,
    layer: u64,
    /// Also the id of the tenant's policy.
    task: u64,
    /// As if the caller had once been allowed to read the snapshot.
    ticket: Bytes,
}

impl Sample {
    pub(super) fn request<R: About>(&self) -> Request<R> {
        from(self.caller, R::about(self))
    }

    fn new_path(&self) -> String {
        format!("{}/new", self.folder)
    }

    fn is_shared(&self) -> bool {
        self.folder == "shared"
    }
}

pub(super) trait About {
    fn about(sample: &Sample) -> Self;
}

macro_rules! samples {
    ($s:ident; $($request:ident { $($field:ident: $value:expr),* })+) => {$(
        impl About for m::$request {
            #[allow(unused_variables, clippy::needless_update)]
            fn about($s: &Sample) -> Self {
                Self { $($field: $value,)* ..Self::default() }
            }
        }
    )+};
}

samples! { s;
    AnswerHoldRequest { volume: s.volume }
    FinishHoldRequest { volume: s.volume, epoch: 1 }
    AckQuiesceRequest { volume: s.volume, epoch: 1 }
    AllocateSegmentRequest { volume: s.volume, epoch: 1 }
    AssignVolumeRequest { path: s.path.clone() }
    AttachVolumeRequest { path: s.path.clone(), client: 1, read_only: s.is_shared(), snapshot: if
        s.is_shared() { "s".into() } else { String::new() } }
    BeginMigrationRequest { volume: s.volume, client: 1 }
    CloneVolumeRequest { path: s.path.clone(), source_snapshot: "s".into(), new_path:
        "own/new".into() }
    CreateLazyVolumeRequest { volume: Some(About::about(s)) }
    CreateServiceTaskRequest { repository: "main".into(), work:
        Some(backup_of(&format!("{}/v", s.folder)).into()) }
    CreateSnapshotGroupRequest { members: vec![About::about(s)] }
    CreateSnapshotRequest { path: s.path.clone(), name: "new".into() }
    CreateVolumeRequest { path: s.new_path() }
    DeleteSnapshotRequest { path: s.path.clone(), name: "s".into() }
    DeleteVolumeRequest { path: s.path.clone() }
    DetachVolumeRequest { volume: s.volume, epoch: 1 }
    ExtendVolumeRequest { path: s.path.clone() }
    FindVolumeRequest { volume: s.volume }
    FlattenVolumeRequest { path: s.path.clone() }
    GetLayoutRequest { layer: s.layer, seq: Some(1) }
    GetSpaceRequest { path: s.path.clone() }
    GetTicketRequest { old: s.ticket.clone() }
    HandOverVolumeRequest { path: s.path.clone() }
    EnrollNodeRequest { node: "n".into(), public_key: vec![4; 65].into() }
    JoinRequest { public_key: vec![4; 65].into() }
    ListSnapshotsRequest { path: s.path.clone() }
    ListVolumesRequest { directory: s.folder.into() }
    MarkFilledRequest { volume: s.volume, epoch: 1 }
    NoteBackupRequest { volume: s.volume }
    CreateNvmeExportRequest { path: s.path.clone() }
    ChangeNvmeExportRequest { export: Some(About::about(s)) }
    DeleteNvmeExportRequest { export: Some(About::about(s)) }
    GetNvmeSecretsRequest { export: Some(About::about(s)) }
    NvmeExportName { path: s.path.clone() }
    PolicyRequest { name: format!("{}/v", s.folder) }
    DeletePolicyRequest { name: format!("{}/v", s.folder) }
    PolicySpec { name: s.new_path() }
    PoolMoveRequest { path: s.path.clone(), pool: "default".into() }
    PurgeTrashRequest { volume: s.volume }
    RecoverTrashRequest { volume: s.volume }
    RekeyVolumeRequest { volume: s.volume }
    RenameVolumeRequest { path: s.path.clone(), new_path: s.new_path() }
    ReplaceContentRequest { path: s.path.clone(), source: "own/new".into() }
    StageContentRequest { path: s.path.clone(), new_path: "own/new".into() }
    RollbackVolumeRequest { path: s.path.clone(), snapshot: "s".into() }
    RollbackVolumesRequest { members: vec![About::about(s)] }
    SampleIoRequest { path: s.path.clone() }
    ServiceTaskRequest { id: s.task }
    SetLabelsRequest { path: s.path.clone() }
    SetTrashTimeRequest { path: s.path.clone() }
    SetVolumeLimitsRequest { path: s.path.clone() }
    ShareSnapshotRequest { path: s.path.clone(), name: "s".into() }
    StatVolumeRequest { path: s.path.clone() }
    TakeVolumeRequest { path: s.path.clone() }
    HolderRequest { volume: s.volume, holder: 1 }
    TrashVolumeRequest { path: s.path.clone() }
    UpdatePolicyRequest { id: s.task, spec: Some(policy("own/new")) }
    UpgradeClusterRequest { finalize: true }
    WatchAttachRequest { volume: s.volume, epoch: 1 }
    // Each folder has one snapshot and one task, so their ids are equal.
    SnapshotRequest { snapshot: s.task }
    // These name no volume.
    AdoptDiskRequest {} ClaimParentRequest {} GetNativeDiskRequest {} RenewSnapshotsRequest {}
    CancelInvitationsRequest {} SetOriginRequest {}
    ChangeHostGroupRequest {} ListAllVolumesRequest {}
    AdvancePoolMoveRequest {} FinishPoolMoveRequest {} HoldPoolMoveRequest {} PacePoolMoveRequest {}
    UsagePageRequest {} ForgetNvmeGatewayRequest {} ListNvmeExportsRequest {} NvmeGatewayReport {}
    BeginMirrorSyncRequest {} ChangeMirrorsRequest {} ClaimMirrorPeerRequest {}
    CommitMirrorSyncRequest {} ExchangeMirrorCatalogsRequest {} ListMirrorsRequest {}
    NoteMirrorSyncRequest {} OfferMirrorSyncRequest {} OpenMirrorReadRequest {}
    PlanMirrorSyncsRequest {} SetSecondarySettingsRequest {}
    CheckStopRequest {} ClientReport {} ClientSample {} CompleteBackupParentRequest {}
    CopyMetadataRequest {} CopyPiece {} CreatePoolRequest {} DeclareLostRequest {}
    Deletion {} Empty {} EndServiceTaskRequest {} FinishRecoveryRequest {}
    DiskReport {} CheckEraseRequest {}
    AddNotifyTargetRequest {} NotifyTargetRequest {}
    SetVmRestartRequest { volume: s.volume, is_on: true } VmHostReport {}
    FreezeVmRequest { volume: s.volume, token: 1 }
    AddPeerRequest {} GreetPeerRequest {} InvitePeerRequest {} PeerRequest {} PeersReport {}
    SetPeerRequest {}
    RemoveRepositoryRequest {} RepositoriesReport {} RepositoryAccess {} SetRepositoryRequest {}
    RepositoryRequest { name: "main".into() }
    GatherRecoveryRequest {} GetCopysetsRequest {} HeartbeatRequest {} InviteRequest {}
    JobsReport {} JoinMdsRequest {} LimitRebalanceRequest {} ListAllSnapshotsRequest {}
    ListBackupParentsRequest {} ListEventsRequest {} ListPoliciesRequest {} ListProtectionRequest {}
    ListServiceTasksRequest {} MeetMdsRequest {} NoteServiceTaskRequest {} OrderScrubRequest {}
    Orphan {} PauseRebalanceRequest {} RecoveryFacts {} RegisterChunkserverRequest {}
    BeginShutdownRequest {}
    BeginMaintenanceRequest {} EndMaintenanceRequest {} SetHostOutRequest {} SetMetricsRequest {}
    RemoveChunkserverRequest {} RemoveMdsNodeRequest {} RemovePoolRequest {} RemoveTenantRequest {}
    RenewServiceTaskRequest {} RevokeRequest {} SalvageTasksRequest {} SetOutRequest {}
    SetPoolRequest {} SetTenantRequest {} TakeServiceTaskRequest {}
}

pub(super) fn from<R>(caller: &str, message: R) -> Request<R> {
    let mut request = Request::new(message);
    let (own, other) = caller.split_once(" for ").unwrap_or((caller, ""));
    let holder = match own.strip_prefix("invited:") {
        Some(who) => Holder::Invited(who.parse().unwrap()),
        None => Holder::Member(own.parse().unwrap()),
    };
    let certificate = Some(Arc::new(Certificate::new(holder, &[4; 65], CERTIFICATE_LIFE)));
    request.extensions_mut().insert(Peer { addr: None, certificate });
    if !other.is_empty() {
        request.metadata_mut().insert(PRINCIPAL_METADATA, other.parse().unwrap());
    }
    request
}

pub(super) fn is_denied<T>(answer: &Result<T, Status>) -> bool {
    answer.as_ref().is_err_and(|status| status.code() == Code::PermissionDenied)
}

pub(super) fn storage_network() -> Network {
    let dir = tempfile::tempdir().unwrap();
    let holder = Holder::Member("storage:node".parse().unwrap());
    let own = Authority::generate().unwrap().issue(
        holder,
        &[],
        CertificateLife::from_now(CERTIFICATE_LIFE),
    );
    own.unwrap().store(dir.path()).unwrap();
    Network::new(Some(&TlsConfig { dir: dir.path().to_owned() })).unwrap()
}

pub(super) fn change(bench: &mut TestMachine, command: AccessCommand) {
    bench.run(Command::Access(command)).unwrap();
}

pub(super) fn trash(path: &str) -> Command {
    Command::Trash(TrashCommand::TrashVolume { path: path.into(), takes: false, keep_ms: 1000 })
}

pub(super) fn three_tenants() -> TestMachine {
    // The test of the access table needs thousands of them.
    static ORIGINAL: LazyLock<TestMachine> = LazyLock::new(create_three_tenants);
    ORIGINAL.copy()
}

fn create_three_tenants() -> TestMachine {
    let mut b = TestMachine::with_pool(1);
    for folder in FOLDERS {
        change(&mut b, set_tenant(folder, [None; 3]));
        let [name, deleted] = ["v", "deleted"].map(|name| format!("{folder}/{name}"));
        b.create(&name, GIB).unwrap();
        b.snapshot(&name, Some("s"), Consistency::Detached).unwrap();
        b.create(&deleted, GIB).unwrap();
        b.run(trash(&deleted)).unwrap();
        let work = backup_of(&name);
        b.run(Command::ServiceTask(ServiceTaskCommand::Create {
            work,
            repository: "main".into(),
            key: None,
        }))
        .unwrap();
        b.run(create_policy(policy(&name))).unwrap();
    }
    b.snapshot("shared/v", Some("as-good-as-foreign"), Consistency::Detached).unwrap();
    change(
        &mut b,
        AccessCommand::Share { path: "shared/v".into(), name: "s".into(), shared: true },
    );
    // No answer to another tenant may contain that word.
    let set = [("customer".to_owned(), "as-good-as-foreign".to_owned())].into();
    b.run(Command::SetLabels { path: "shared/v".into(), snapshot: None, set, remove: vec![] })
        .unwrap();
    let add = vec!["foreign-host".into()];
    change(&mut b, AccessCommand::Assign { path: "shared/v".into(), add, remove: vec![] });
    let row = MemberRow { issued_unix_s: 1, expires_unix_s: 2 };
    change(&mut b, AccessCommand::NoteMember { principal: "host:x".into(), row });
    change(
        &mut b,
        AccessCommand::Assign { path: "own/v".into(), add: vec!["x".into()], remove: vec![] },
    );
    b
}

pub(super) fn service() -> MdsService {
    rpc(&service_on(three_tenants(), storage_network()).0)
}

fn samples_of(bench: &TestMachine, network: &Network, caller: &'static str) -> Vec<Sample> {
    let sample = |(task, folder)| {
        let path = format!("{folder}/v");
        let (volume, row) = bench.row(&path);
        let ticket = caller.parse().map(|holder| Ticket {
            cluster: bench.read(|tx| Ok(tx.expect::<ClusterRow>(&())?.cluster)),
            holder: Some(holder),
            revision: 0,
            tenant: None,
            volume,
            layer: row.layer,
            epoch: AttachEpoch(0),
            seqs: VolumeSeq(1)..=VolumeSeq(1),
            size_bytes: row.size_bytes,
            ancestry: vec![],
            copy_up: CopyUpRight::None,
        });
        let ticket = ticket.map(|ticket| network.authority().unwrap().tickets().seal(&ticket));
        Sample {
            caller,
            folder,
            path,
            volume: volume.0,
            layer: row.layer.0,
            task,
            ticket: ticket.unwrap_or_default(),
        }
    };
    (1..).zip(FOLDERS).map(sample).collect()
}

/// The letters of the folders for which a call is not denied.
async fn cell(
    network: &Network,
    (call, attempt): (&str, Attempt),
    caller: &'static str,
    by_id: bool,
) -> String {
    let mut bench = three_tenants();
    bench.run(super::repository_tests::add("main")).unwrap();
    if let Some(principal) = caller.strip_prefix("invited:") {
        let peer = from(caller, ()).extensions().get::<Peer>().unwrap().clone();
        let id = Invitation::id_of(&peer.certificate.unwrap());
        let principal = principal.parse().unwrap();
        let row = InvitationRow { principal, by: "ann".into(), groups: vec![], expires_unix_ms: 0 };
        change(&mut bench, AccessCommand::Invite { id, row });
    }
    let samples = samples_of(&bench, network, caller);
    let (subjects, _) = service_on(bench, network.clone());
    let is_limited = caller.ends_with("@own") || caller == "host:x";
    let mut letters = String::new();
    for mut sample in samples {
        if by_id {
            sample.path = id_text(sample.volume);
        }
        let applied = subjects.core.log.applied();
        let answer = attempt(rpc(&subjects), sample.clone()).await;
        if is_denied(&answer) {
            assert_eq!(
                subjects.core.log.applied(),
                applied,
                "{caller}: a denied {call} has proposed"
            );
        } else {
            letters += &sample.folder[..1];
        }
        // A refusal's advice may repeat the path from the request.
        let told = format!("{answer:?}").replace(&format!("volume assign {} ", sample.path), "");
        assert!(!is_limited || !told.contains("foreign"), "{caller}: {call}: {answer:?}");
    }
    letters.replace("ofs", "yes")
}

#[test]
fn every_call_of_the_protocol_is_served() {
    for name in ogee_proto::grpc::methods::NAMES {
        assert!(CALLS.iter().any(|(served, _)| served == name), "rpc.rs has no line for {name}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_call_is_allowed_as_the_table_says() {
    let network = storage_network();
    let mut table = format!(
        "{TABLE_HEAD}| call | {} |\n|{}\n",
        CALLERS.join(" | "),
        " --- |".repeat(CALLERS.len() + 1)
    );
    for &call in CALLS {
        let mut cells = vec![];
        for caller in CALLERS {
            let by_path = cell(&network, call, caller, false).await;
            if !matches!(&by_path[..], "" | "yes") {
                assert_eq!(
                    cell(&network, call, caller, true).await,
                    by_path,
                    "{caller}: {} by id",
                    call.0
                );
            }
            cells.push(by_path);
        }
        table += &format!("| {} | {} |\n", call.0, cells.join(" | "));
        for pretender in ["operator:y for admin:x", "host:y@* for admin:x"] {
            assert_eq!(cell(&network, call, pretender, false).await, "", "{pretender}: {}", call.0);
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/internals/access-table.md");
    if std::env::var_os("OGEE_BLESS").is_some() {
        std::fs::write(path, &table).unwrap();
    }
    assert_eq!(std::fs::read_to_string(path).unwrap(), table, "review what OGEE_BLESS=1 writes");
}

#[tokio::test(start_paused = true)]
async fn an_operator_cannot_forge_the_snapshots_of_tasks_and_a_host_reads_no_hidden_one() {
    let s = service();
    for (name, is_forged) in [("policy-1-9", true), (".backup-task-9", true), (".backup-9", false)]
    {
        let request = m::CreateSnapshotRequest { path: "own/v".into(), name: name.into() };
        assert_eq!(is_denied(&s.create_snapshot(from("operator:x", request)).await), is_forged);
    }
    let renamed = m::RecoverTrashRequest { volume: 0, snapshot: 1, name: "policy-1-9".into() };
    assert!(is_denied(&s.recover_trash(from("operator:x", renamed)).await));
    let [path, snapshot] = ["own/v", ".deleted-1"].map(String::from);
    let read = m::AttachVolumeRequest { path, snapshot, read_only: true, ..Default::default() };
    assert!(is_denied(&s.attach_volume(from("host:x@own", read)).await));
}

#[tokio::test(start_paused = true)]
async fn both_ends_of_a_request_must_be_within_reach() {
    let s = service();
    let who = "operator:x@own";
    for (path, source_snapshot, new_path) in [
        ("own/v", "s", "foreign/new"),
        ("own/v", "s", "own"),
        ("shared/v", "", "own/new"),
        ("shared/v", "as-good-as-foreign", "own/new"),
    ] {
        let [path, source_snapshot, new_path] = [path, source_snapshot, new_path].map(String::from);
        let clone = m::CloneVolumeRequest { path, source_snapshot, new_path, ..Default::default() };
        assert!(is_denied(&s.clone_volume(from(who, clone.clone())).await), "{clone:?}");
    }
    let members = ["own/v", "foreign/v"]
        .map(|path| m::CreateSnapshotRequest { path: path.into(), name: "g".into() })
        .into();
    assert!(is_denied(
        &s.create_snapshot_group(from(who, m::CreateSnapshotGroupRequest { members })).await
    ));
    for (path, volume) in [("shared/v", 0), ("own/v", 3)] {
        let attach =
            m::AttachVolumeRequest { path: path.into(), volume, client: 1, ..Default::default() };
        assert!(is_denied(&s.attach_volume(from(who, attach)).await));
    }
    let theft = m::ReplaceContentRequest {
        path: "own/v".into(),
        source: "foreign/v".into(),
        name: "x".into(),
        size_bytes: GIB,
    };
    assert!(is_denied(&s.replace_content(from(who, theft)).await));
    let on_any_backup = m::StageContentRequest {
        path: "own/v".into(),
        new_path: "own/new".into(),
        backup: Some(m::BackupParent::default()),
        ..Default::default()
    };
    assert!(is_denied(&s.stage_content(from(who, on_any_backup)).await));
    let recover =
        m::RecoverTrashRequest { volume: 2, name: "foreign/new".into(), ..Default::default() };
    assert!(is_denied(&s.recover_trash(from(who, recover)).await));
}

#[tokio::test(start_paused = true)]
async fn a_tenant_has_no_task_that_reaches_further_than_itself() {
    let s = service();
    let create = async |work: Option<Work>| {
        let task = m::CreateServiceTaskRequest {
            work: Some(m::TaskWork { work, work_bytes: 0 }),
            repository: "main".into(),
            key: Bytes::new(),
        };
        s.create_service_task(from("operator:x@own", task)).await
    };
    let run = || Some(m::TaskPolicy { id: 1, ..Default::default() });
    let backup = || m::BackupTask { volume: "own/v".into(), ..Default::default() };
    let group = || m::GroupTask { volumes: vec!["own/v".into()], ..Default::default() };
    let restore = |volume: &str, tenant: &str| {
        Work::Restore(m::RestoreTask {
            backup: "own/v".into(),
            volume: volume.into(),
            tenant: Some(tenant.into()),
            ..Default::default()
        })
    };
    let verify = |tenant: Option<&str>| {
        Work::Verify(m::VerifyTask { tenant: tenant.map(Into::into), ..Default::default() })
    };
    for work in [
        Work::Remove(m::RemoveTask { backup: "own/v".into() }),
        Work::Gc(m::GcTask::default()),
        Work::Prune(m::PruneTask::default()),
        Work::Lock(m::LockTask::default()),
        Work::Init(m::InitTask::default()),
        Work::Site(m::SiteTask::default()),
        Work::Hydrate(m::HydrateTask { volume: "own/v".into(), layer: 3, throttle: 0 }),
        backup_of("id:3"),
        backup_of("foreign/v"),
        Work::Backup(m::BackupTask { policy: run(), ..backup() }),
        Work::Group(m::GroupTask { policy: run(), ..group() }),
        Work::Group(m::GroupTask { volumes: vec!["own/v".into(), "foreign/v".into()], ..group() }),
        Work::Group(m::GroupTask::default()),
        Work::Backup(m::BackupTask { throttle: 1, ..backup() }),
        restore("foreign/new", "own"),
    ] {
        assert!(is_denied(&create(Some(work.clone())).await), "{work:?}");
    }
    assert!(is_denied(&create(None).await), "an unknown kind");
    for (asked, stored) in [
        (restore("own/new", "foreign"), restore("own/new", "own")),
        (verify(None), verify(Some("own"))),
        (Work::Group(group()), Work::Group(group())),
    ] {
        assert_eq!(create(Some(asked)).await.unwrap().into_inner().work, Some(stored.into()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_request_makes_one_task_and_a_tenant_takes_no_key_of_others() {
    let s = service();
    let create = async |who, r| s.create_service_task(from(who, r)).await.unwrap().into_inner().id;
    let backup = backup_of("own/v").request("main".into(), vec![]);
    let first = create("operator:x@own", backup.clone()).await;
    assert_eq!(create("operator:x@own", backup.clone()).await, first);
    let daily = Work::Lock(m::LockTask::default()).request("main".into(), backup.key.to_vec());
    assert_eq!(create("service:a", daily.clone()).await, first + 1);
    assert_eq!(create("service:b", daily).await, first + 1);
}

#[tokio::test(start_paused = true)]
async fn a_tenant_does_not_get_the_tasks_of_an_earlier_one_of_its_name() {
    let mut b = TestMachine::with_pool(1);
    let move_in = |b: &mut TestMachine| {
        change(b, set_tenant("own", [None; 3]));
        let work = backup_of("own/v");
        let task = ServiceTaskCommand::Create { work, repository: "main".into(), key: None };
        b.run(Command::ServiceTask(task)).unwrap();
    };
    move_in(&mut b);
    change(&mut b, AccessCommand::RemoveTenant { name: "own".into() });
    move_in(&mut b);
    let s = rpc(&service_on(b, storage_network()).0);
    let who = "operator:x@own";
    assert!(is_denied(&s.stat_service_task(from(who, m::ServiceTaskRequest { id: 1 })).await));
    let listed = s.list_service_tasks(from(who, Default::default())).await.unwrap().into_inner();
    assert_eq!(Vec::from_iter(listed.tasks.iter().map(|task| task.id)), [2]);
}

#[tokio::test(start_paused = true)]
async fn a_host_is_told_to_assign_the_volume_that_it_named_whether_or_not_that_exists() {
    let s = service();
    let id = id_text(three_tenants().row("foreign/v").0.0);
    for path in ["foreign/v", "foreign/missing", "missing/v", id.as_str()] {
        let stat = m::StatVolumeRequest { path: path.into() };
        let space = m::GetSpaceRequest { path: path.into() };
        let attach = m::AttachVolumeRequest { path: path.into(), client: 1, ..Default::default() };
        let wanted = format!("host:x reaches only assigned volumes: ogee volume assign {path} x");
        for refusal in [
            s.stat_volume(from("host:x", stat)).await.unwrap_err(),
            s.get_space(from("host:x", space)).await.unwrap_err(),
            s.attach_volume(from("host:x", attach)).await.unwrap_err(),
        ] {
            assert_eq!(refusal.code(), Code::PermissionDenied);
            assert_eq!(refusal.message(), wanted);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_tenants_policies_reach_no_further_than_itself() {
    let s = service();
    let who = "operator:x@own";
    let create = async |who, spec| s.create_policy(from(who, spec)).await;
    let theirs = create("admin:x", policy("all")).await.unwrap().into_inner();
    assert!(is_denied(&create("operator:x", policy("more")).await));
    let by_id = m::PolicyRequest { name: id_text(theirs.id) };
    assert!(is_denied(&s.run_policy(from(who, by_id)).await));
    let mirror = Some(m::MirrorSpec { peer: "west".into(), ..Default::default() });
    let refusal = create(who, m::PolicySpec { mirror, ..policy("p") }).await.unwrap_err();
    assert!(refusal.message().contains("cannot mirror"), "{refusal}");
    let foreign = m::PolicySpec { volumes: vec![3], ..policy("own/p") };
    assert!(create("admin:x", foreign.clone()).await.is_err());
    let eager = m::PolicySpec { cron: "* * * * * *".into(), ..policy("p") };
    let slow = m::PolicySpec { bandwidth: 1024, ..policy("p") };
    for spec in [foreign, eager, slow, m::PolicySpec { parallel: 9, ..policy("p") }] {
        assert!(is_denied(&create(who, spec).await));
    }
    let moved = m::UpdatePolicyRequest {
        id: 1,
        revision: 1,
        spec: Some(policy("foreign/p")),
        confirm: true,
    };
    assert!(s.update_policy(from("admin:x", moved)).await.is_err());
    for n in 2..=17 {
        assert_eq!(create(who, policy(&format!("p{n}"))).await.is_ok(), n <= 16);
    }
    let start_after = "a".to_owned();
    let listed = s.list_policies(from(who, m::ListPoliciesRequest { start_after })).await.unwrap();
    assert_eq!((listed.get_ref().policies.len(), listed.get_ref().more), (16, false));
    s.subjects.as_ref().unwrap().protection.take_inventory().await.unwrap();
    let status = s.cluster_status(from(who, m::Empty {})).await.unwrap().into_inner();
    assert_eq!(status.protection.unwrap().volumes_by_state.values().sum::<u32>(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_tenant_that_repeats_a_replacement_gets_the_first_answer() {
    let mut b = three_tenants();
    let source = id_text(b.create("own/v.restoring", GIB).unwrap().id.0);
    let s = rpc(&service_on(b, storage_network()).0);
    let r = m::ReplaceContentRequest {
        path: "own/v".into(),
        source,
        name: "x".into(),
        size_bytes: GIB,
    };
    let replace = async || {
        let mut call = from("operator:x@own", r.clone());
        call.metadata_mut().insert(ogee_proto::REQUEST_METADATA, "1".repeat(32).parse().unwrap());
        s.replace_content(call).await.unwrap().into_inner()
    };
    assert_eq!(replace().await, replace().await);
}

#[tokio::test(start_paused = true)]
async fn a_tenant_may_use_a_group_that_an_invitation_has_made_but_not_all_hosts() {
    let s = service();
    let assign = async |name: &str| {
        let r = m::AssignVolumeRequest {
            path: "own/v".into(),
            add: vec![name.into()],
            ..Default::default()
        };
        s.assign_volume(from("operator:x@own", r)).await.map(drop).map_err(|e| e.code())
    };
    let invite = async |principal: &str, group: &str| {
        let r = m::InviteRequest { principal: principal.into(), groups: vec![group.into()] };
        s.invite(from("admin:ann", r)).await.is_ok()
    };
    assert!(!invite("host:y@foreign", "g").await && !invite("host:y", "all").await);
    assert_eq!(assign("group:all").await, Err(Code::PermissionDenied));
    assert_eq!(assign("group:g").await, Err(Code::NotFound));
    assert!(invite("host:y", "g").await);
    assert_eq!(assign("group:g").await, Ok(()));
    s.stat_volume(from("host:y", m::StatVolumeRequest { path: "own/v".into() })).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_revoked_name_is_refused_in_every_role_and_permanently() {
    let s = service();
    let revoke = async |name: &str| {
        s.revoke(from("admin:ann", m::RevokeRequest { name: name.into(), ..Default::default() }))
            .await
    };
    for refused in ["typo", "ann", "node"] {
        revoke(refused).await.expect_err(refused);
    }
    assert_eq!(revoke("x").await.unwrap().get_ref().unconfirmed, [1, 2, 3]);
    let unassign = m::AssignVolumeRequest {
        path: "own/v".into(),
        remove: vec!["x".into()],
        ..Default::default()
    };
    s.assign_volume(from("admin:ann", unassign)).await.unwrap();
    for caller in ["host:x", "admin:x", "service:y for viewer:x"] {
        assert!(is_denied(&s.list_pools(from(caller, m::Empty {})).await), "{caller}");
    }
    assert!(is_denied(
        &s.invite(from(
            "admin:ann",
            m::InviteRequest { principal: "host:x".into(), groups: vec![] }
        ))
        .await
    ));
}

#[tokio::test(start_paused = true)]
async fn a_tenant_neither_sees_nor_forges_the_load_of_others() {
    let s = service();
    let report = async |who, client, volumes: u64, reads| {
        let load = |volume| m::VolumeLoad { volume, reads, mean_micros: 9, ..Default::default() };
        let loads = (1..=volumes).map(load).collect();
        s.report_client(from(who, m::ClientReport { client, loads, ..Default::default() })).await
    };
    let reads = async |who| -> Vec<u64> {
        let page = s.list_volume_loads(from(who, m::UsagePageRequest::default())).await.unwrap();
        assert_eq!(page.get_ref().next_after, None, "invented volumes fill no pages");
        page.get_ref().loads.iter().map(|load| load.reads).collect()
    };
    // Volumes 1 and 2 are of the tenant `own`, and 3 is of `foreign`.
    report("host:y@*", 1, 3, 5).await.unwrap();
    report("host:x@own", 2, 5000, u64::MAX).await.unwrap();
    // Refused or not, this must not erase the other host's report.
    let _ = report("host:x@own", 1, 0, 0).await;
    assert_eq!(reads("admin:x").await, [u64::MAX, u64::MAX, 5]);
    assert_eq!(reads("viewer:x@foreign").await, [5]);
    tokio::time::advance(std::time::Duration::from_secs(5)).await;
    assert!(reads("admin:x").await.is_empty(), "silent clients have no load");
}

#[tokio::test(start_paused = true)]
async fn a_host_lists_its_volumes_and_reports_a_bounded_number_of_clients() {
    let s = service();
    let listed = s.list_volumes(from("host:x", m::ListVolumesRequest::default())).await.unwrap();
    assert_eq!(listed.get_ref().volumes.iter().map(|v| &v.path).collect::<Vec<_>>(), ["own/v"]);
    let report = async |who, client| {
        s.report_client(from(who, m::ClientReport { client, ..Default::default() })).await.is_ok()
    };
    for client in 1..=520 {
        assert_eq!(report("host:x", client).await, client <= 512);
    }
    assert!(report("host:x", 1).await && report("host:y", 999).await);
}

#[tokio::test(start_paused = true)]
async fn a_tenant_learns_its_own_unreadable_ranges_among_a_million_lost_pages() {
    let mut bench = three_tenants();
    let image = bench.snapshot("foreign/v", Some("image"), Consistency::Detached).unwrap();
    for path in (0..20).map(|n| format!("foreign/c{n}")).chain(["own/clone".into()]) {
        bench.clone_of(&image, &path).unwrap();
    }
    let (foreign, golden) = bench.row("foreign/v");
    let (own, clone) = bench.row("own/clone");
    let (subjects, _) = service_on(bench, storage_network());
    subjects.core.lead().await.unwrap();
    let row = |n: u64| m::BadRow {
        layer: golden.layer.0,
        offset: n << 20,
        lost: vec![0xff; 32].into(),
        covers: vec![m::PageCover {
            layer: clone.layer.0,
            seq: 1,
            pages: [&[1][..], &[0; 31]].concat().into(),
        }],
        ..Default::default()
    };
    let disk = ogee_common::id::ChunkserverId(1);
    subjects.live.heard(disk, Default::default());
    subjects.live.note_bad_rows(disk, (0..4096).map(row).collect());
    let s = rpc(&subjects);
    let ranges = vec![m::VolumeRange { offset: 512, length: 512 }];
    let failed = [(own, ""), (own, ""), (own, "made-up"), (foreign, "")].map(|(id, name)| {
        m::FailedReads { volume: id.0, ranges: ranges.clone(), snapshot: name.to_owned() }
    });
    let report = m::ClientReport { client: 1, failed_reads: failed.into(), ..Default::default() };
    s.report_client(from("operator:x@own", report)).await.unwrap();
    assert_eq!(subjects.live.failed_reads(|_| true).len(), 1);
    let status = async |who| s.cluster_status(from(who, m::Empty {})).await.unwrap().into_inner();

    let all = status("admin:x").await.problems;
    assert!(all.len() < 20);
    // 22 volumes and two snapshots. The failed read is only the tenant's word.
    assert_eq!(all.iter().flat_map(|p| &p.unreadable).count(), 24);
    let shown = format!("{:?}", status("viewer:x@own").await.problems);
    assert!(shown.contains("own/clone, bytes 4096-1048575, 1052672-2097151"), "{shown}");
    assert!(shown.contains("own/clone, bytes 512-1023") && !shown.contains("foreign"), "{shown}");
}

#[tokio::test(start_paused = true)]
async fn a_revocation_that_the_metadata_has_lost_comes_back() {
    let network = storage_network();
    let (subjects, _) = service_on(three_tenants(), network.clone());
    network.revoke(vec!["x".to_owned()]).await.unwrap();
    subjects.members.restore_revocations().await.unwrap();
    assert!(subjects.core.read(|tx| access::is_revoked(tx, "x")).unwrap());
    std::fs::remove_dir_all(network.tls_dir().unwrap()).unwrap();
}

#[test]
fn a_chunkserver_gets_the_withdrawals_that_it_lacks() {
    let mut b = three_tenants();
    let ticket_revision = b.read(withdrawals::revision);
    change(
        &mut b,
        AccessCommand::Assign { path: "own/v".into(), add: vec![], remove: vec!["x".into()] },
    );
    let news = b.read(|tx| withdrawals::all(tx, 0)).unwrap();
    assert!(ticket_revision < news.list[0].revision && !news.list[0].revoked);
    assert_eq!(news.list[0].revision, b.read(withdrawals::revision), "the next ticket is good");
    assert_eq!(b.read(|tx| withdrawals::all(tx, news.through)), None);
}

#[test]
fn no_way_of_growing_gets_past_a_quota() {
    let mut b = three_tenants();
    let rename = |path: &str, new_path: &str| Command::RenameVolume {
        path: path.into(),
        new_path: new_path.into(),
        create_parents: true,
    };
    let is_over = |refusal| matches!(refusal, Some(CommandRefusal::OverQuota { .. }));
    b.create("outside", GIB).unwrap();
    let source = b.snapshot("outside", Some("s"), Consistency::Detached).unwrap();
    // The second volume is in the trash.
    for quota in [[None, Some(1), None], [Some(GIB), None, Some(1)]] {
        change(&mut b, set_tenant("own", quota));
        assert!(is_over(b.create("own/deep/new", GIB).err()));
        assert!(is_over(b.clone_of(&source, "own/new").err()));
        assert!(is_over(b.run(rename("outside", "own/new")).err()));
    }
    assert!(is_over(
        b.run(Command::ExtendVolume { path: "own/v".into(), size_bytes: 2 * GIB }).err()
    ));
    assert!(is_over(b.snapshot("own/v", Some("more"), Consistency::Detached).err()));
    for away in ["v", "foreign/w"] {
        assert!(matches!(b.run(rename("own/v", away)), Err(CommandRefusal::LeavesTenant(_))));
    }

    // Above its quota, a tenant can still use, rename and delete what it has.
    change(&mut b, set_tenant("own", [Some(0); 3]));
    b.run(rename("own/v", "own/w")).unwrap();
    let id = id_text(b.row("own/w").0.0);
    b.attach("own/w", 1);
    b.run(Command::DeleteVolume { path: id.clone(), takes: true }).unwrap();
    let used = |b: &TestMachine| {
        let used = b.read(|tx| Ok(tx.expect::<TenantRow>(&"own".to_owned())?.used));
        [used.bytes, used.volumes, used.snapshots]
    };
    assert_eq!(used(&b), [GIB, 1, 1], "its snapshot has outlived it");
    b.run(Command::DeleteSnapshot { path: id, name: "s".into() }).unwrap();
    assert_eq!(used(&b), [0; 3]);
    b.read(|tx| {
        let mut counted = tx.before();
        quotas::recount(&mut counted)?;
        assert_eq!(counted.all::<TenantRow>()?, tx.all::<TenantRow>()?);
        Ok(())
    });
}
