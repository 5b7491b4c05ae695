//! Repositories: which names are accepted, who gets their secrets, and which changes are refused.

use super::access_tests::{change, from, is_denied, storage_network, three_tenants};
use super::rpc::MdsService;
use super::tests::{rpc, service_on};
use ogee_common::id::CopysetId;
use ogee_mds_machine::access::commands::AccessCommand;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::policies::rows::PolicyRow;
use ogee_mds_machine::recovery::is_taken;
use ogee_mds_machine::repositories::RepositoryCommand;
use ogee_mds_machine::repositories::rows::{RepositoryRow, RepositorySecretsRow};
use ogee_mds_machine::row::Row as _;
use ogee_mds_machine::test_machine::{GIB, TestMachine, backup_of, policy};
use ogee_mds_machine::volumes::rows::{BackupRow, VolumeOptionsRow};
use ogee_proto::grpc::services::*;
use ogee_proto::mds::{self as m, RepositorySecrets, RepositorySpec};
use ogee_proto::{ERROR_METADATA, MdsErrorKind, REQUEST_METADATA};
use tonic::{Request, Status};

fn spec(name: &str) -> RepositorySpec {
    let [name, id, url] = [name, "1", "s3://bucket"].map(String::from);
    RepositorySpec { name, id, url, stores_key: true, ..Default::default() }
}

/// No answer to a tenant or a hypervisor in the access table may contain the word `foreign`.
fn secrets() -> RepositorySecrets {
    RepositorySecrets { key: "foreign-key".into(), ..Default::default() }
}

pub(super) fn add(name: &str) -> Command {
    Command::Repository(RepositoryCommand::Add { spec: spec(name), secrets: secrets() }.into())
}

fn restore_lazily(bench: &mut TestMachine, path: &str, host: &str) {
    let backup = BackupRow {
        repository: "main".into(),
        backup: 7,
        root: [1; 32],
        leaves: [2; 32],
        size_bytes: GIB,
        block_bytes: 256 << 10,
        as_of_unix_ms: None,
    };
    let create = Command::CreateLazyVolume {
        parent: None,
        path: path.into(),
        size_bytes: GIB,
        create_parents: true,
        pool: String::new(),
        options: VolumeOptionsRow::default(),
        backup,
        placements: vec![vec![CopysetId(1); 64]],
        labels: Default::default(),
    };
    bench.run(create).unwrap();
    let add = vec![host.into()];
    change(bench, AccessCommand::Assign { path: path.into(), add, remove: vec![] });
}

fn service(prepare: impl FnOnce(&mut TestMachine)) -> MdsService {
    let mut bench = three_tenants();
    bench.run(add("main")).unwrap();
    prepare(&mut bench);
    rpc(&service_on(bench, storage_network()).0)
}

fn admin<R>(message: R) -> Request<R> {
    let mut request = from("admin:x", message);
    let id = hex::encode(ogee_proto::access::random_secret());
    request.metadata_mut().insert(REQUEST_METADATA, id.parse().unwrap());
    request
}

#[track_caller]
fn refusal<T: std::fmt::Debug>(answer: Result<T, Status>, kind: MdsErrorKind) -> String {
    let status = answer.unwrap_err();
    assert_eq!(status.metadata().get(ERROR_METADATA).unwrap(), kind.as_str(), "{status:?}");
    status.message().to_owned()
}

async fn report(s: &MdsService, owner: u64, name: &str, error: &str) {
    let [name, error] = [name, error].map(String::from);
    let check =
        m::RepositoryCheck { name, error, is_done: true, is_local: true, ..Default::default() };
    let certificate =
        Some(m::CertificateLife { issued_unix_s: 1, expires_unix_s: u32::MAX.into() });
    let report =
        m::RepositoriesReport { owner, host: "h".into(), checks: vec![check], certificate };
    s.report_repositories(from("service:x", report)).await.unwrap();
}

async fn set(
    s: &MdsService,
    confirm: bool,
    edit: impl FnOnce(&mut RepositorySpec, &mut RepositorySecrets),
) -> Result<(), Status> {
    let request = m::RepositoryRequest { name: "main".into() };
    let mut access = s.get_repository_access(admin(request)).await.unwrap().into_inner();
    edit(access.spec.as_mut().unwrap(), access.secrets.as_mut().unwrap());
    let request = m::SetRepositoryRequest { access: Some(access), confirm };
    s.set_repository(admin(request)).await.map(drop)
}

#[test]
fn metadata_copies_have_the_settings_but_not_the_secrets() {
    assert!(is_taken(RepositoryRow::TABLE.number) && !is_taken(RepositorySecretsRow::TABLE.number));
    assert!(!format!("{:?}", add("main")).contains("foreign-key"), "commands are logged");
}

#[tokio::test(start_paused = true)]
async fn a_snapclone_without_open_volumes_is_listed_as_running() {
    let s = service(|_| ());
    let is_running = async || {
        let members = s.list_members(admin(m::Empty {})).await.unwrap().into_inner().members;
        members.iter().any(|member| member.principal == "service:x" && member.running)
    };
    assert!(!is_running().await);
    report(&s, 1, "local", "").await;
    assert!(is_running().await);
}

#[tokio::test(start_paused = true)]
async fn a_mistyped_name_is_refused_for_tasks_and_policies() {
    let s = service(|_| ());
    report(&s, 1, "local", "").await;
    let named = |name: &str, repository: &str| m::PolicySpec {
        repository: repository.into(),
        ..policy(name)
    };
    let task = |repository: &str| admin(backup_of("own/v").request(repository.into(), vec![]));
    for known in ["main", "local"] {
        s.create_service_task(task(known)).await.unwrap();
        s.create_policy(admin(named(known, known))).await.unwrap();
    }
    let why = refusal(s.create_service_task(task("mian")).await, MdsErrorKind::NotFound);
    assert!(why.contains("\"mian\"") && why.contains("local, main"), "{why}");
    refusal(s.create_policy(admin(named("p", "mian"))).await, MdsErrorKind::NotFound);

    // A site restore may bring a policy back before its repository, but it stays paused.
    let restored = s.restore_policy(admin(named("p", "later"))).await.unwrap().into_inner();
    assert!(restored.spec.unwrap().paused);
    let update = |repository| {
        let spec = Some(named("p", repository));
        admin(m::UpdatePolicyRequest { id: restored.id, revision: 1, spec, confirm: true })
    };
    for unknown in ["later", "mian"] {
        refusal(s.update_policy(update(unknown)).await, MdsErrorKind::NotFound);
    }
    s.update_policy(update("main")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_host_gets_the_secrets_only_for_a_lazy_restore_that_no_tenant_can_arrange() {
    let s = service(|bench| {
        restore_lazily(bench, "vm", "hv1");
        restore_lazily(bench, "own/lazy", "hv2");
    });
    let gets = async |who| {
        let request = from(who, m::RepositoryRequest { name: "main".into() });
        let answer = s.get_repository_access(request).await;
        assert!(answer.is_ok() || is_denied(&answer), "{answer:?}");
        answer.is_ok_and(|access| access.into_inner().secrets == Some(secrets()))
    };
    for who in ["host:hv1", "host:node@*", "service:x", "admin:x"] {
        assert!(gets(who).await, "{who}");
    }
    let never = ["host:hv3", "host:hv2@own", "operator:x", "viewer:x", "service:x for admin:y"];
    for who in never.into_iter().chain(["host:hv2"]) {
        assert!(!gets(who).await, "{who}");
    }
    set(&s, false, |spec, _| spec.for_tenant_volumes = true).await.unwrap();
    assert!(gets("host:hv2").await);
    for who in never {
        assert!(!gets(who).await, "{who}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_or_a_removal_that_costs_protection_is_refused_or_needs_confirmation() {
    use MdsErrorKind::{InUse, InvalidArgument, NeedsConfirmation};
    let remove = |confirm| admin(m::RemoveRepositoryRequest { name: "main".into(), confirm });
    let s = service(|bench| restore_lazily(bench, "vm", "hv1"));
    refusal(s.remove_repository(remove(true)).await, InUse);
    refusal(set(&s, true, |spec, _| spec.id = "2".into()).await, InvalidArgument);
    let why = refusal(set(&s, false, |spec, _| spec.url += "2").await, NeedsConfirmation);
    assert!(why.contains("lazy restores"), "{why}");

    let s = service(|_| ());
    set(&s, false, |spec, _| spec.url += "2").await.unwrap();
    let why = refusal(set(&s, false, |_, secrets| secrets.key.clear()).await, NeedsConfirmation);
    assert!(why.contains("encryption key"), "{why}");
    assert!(refusal(s.remove_repository(remove(true)).await, InUse).contains("policy pause"));
    let core = &s.subjects.as_ref().unwrap().core;
    for (id, row) in core.rows::<PolicyRow>().unwrap() {
        let spec = Some(m::PolicySpec { paused: true, ..row.spec });
        let pause =
            m::UpdatePolicyRequest { id: id.0, revision: row.revision, spec, confirm: true };
        s.update_policy(admin(pause)).await.unwrap();
    }
    let why = refusal(s.remove_repository(remove(false)).await, NeedsConfirmation);
    for cost in ["own/v", "unfinished tasks", "encryption key"] {
        assert!(why.contains(cost), "{why}");
    }
    s.remove_repository(remove(true)).await.unwrap();
    assert!(core.rows::<RepositorySecretsRow>().unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_snapclone_with_the_wrong_key_gets_a_task_only_if_no_other_has_the_right_one() {
    let s = service(|_| ());
    let takes = async |owner| {
        let request = m::TakeServiceTaskRequest {
            owner,
            kinds: vec![m::TaskKind::Backup.into()],
            repositories: vec!["main".into()],
            ..Default::default()
        };
        s.take_service_task(from("service:x", request)).await.unwrap().into_inner().task.is_some()
    };
    report(&s, 1, "main", "wrong key").await;
    report(&s, 2, "main", "").await;
    assert!(!takes(1).await && takes(2).await);
    report(&s, 2, "main", "wrong key").await;
    assert!(takes(1).await);
}

#[tokio::test(start_paused = true)]
async fn an_idle_snapclone_gets_time_to_hear_of_a_new_repository() {
    let s = service(|_| ());
    let waits_for = async |name: &str| {
        let shown = s.stat_policy(admin(m::PolicyRequest { name: name.into() })).await;
        shown.unwrap().into_inner().waits_for
    };
    let add_with_policy = async |name: &str| {
        let access =
            m::RepositoryAccess { spec: Some(spec(name)), secrets: Some(secrets()), revision: 0 };
        s.add_repository(admin(access)).await.unwrap();
        let spec = m::PolicySpec { repository: name.into(), ..policy(name) };
        s.create_policy(admin(spec)).await.unwrap();
    };
    let ask_for_a_task = async || {
        let request = m::TakeServiceTaskRequest { owner: 1, ..Default::default() };
        s.take_service_task(from("service:x", request)).await.unwrap();
    };
    add_with_policy("early").await;
    assert!(waits_for("early").await.contains("none runs"));
    ask_for_a_task().await;
    add_with_policy("new").await;
    assert_eq!(waits_for("new").await, "");
    tokio::time::sleep(crate::limits::SERVICE_TASK_LEASE).await;
    ask_for_a_task().await;
    assert!(waits_for("new").await.contains("a snapclone with repository"));
}
