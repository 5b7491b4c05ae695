//! What a tenant can use up or do to others, and what is left of an admin who is revoked.

use super::access_tests::{
    change, from, is_denied, service, storage_network, three_tenants, trash,
};
use super::rpc::MdsService;
use super::tests::service_on;
use ogee_common::id::{ChunkserverId, ServiceTaskId, VolumeId};
use ogee_mds_machine::access;
use ogee_mds_machine::access::commands::AccessCommand;
use ogee_mds_machine::access::invitations::ShownInvitation;
use ogee_mds_machine::access::rows::{InvitationRow, TenantRow, TrashUsage};
use ogee_mds_machine::access::{host_groups, invitations, quotas, withdrawals};
use ogee_mds_machine::command::{Answer, Command, Envelope};
use ogee_mds_machine::limits::SERVICE_TASKS_KEPT_MAX;
use ogee_mds_machine::refusal::SNAPSHOTS_PER_VOLUME_MAX;
use ogee_mds_machine::service_tasks::commands::ServiceTaskCommand;
use ogee_mds_machine::service_tasks::rows::ServiceTaskRow;
use ogee_mds_machine::snapshots::clones::RollbackPart;
use ogee_mds_machine::snapshots::rows::Consistency::Detached;
use ogee_mds_machine::test_machine::{GIB, TestMachine, backup_of, set_tenant};
use ogee_mds_machine::volumes::replacement::Replacement;
use ogee_mds_machine::volumes::trash::TrashCommand;
use ogee_proto::access::Invitation;
use ogee_proto::grpc::services::*;
use ogee_proto::{MdsErrorKind, mds as m};
use std::collections::BTreeSet;
use std::time::Duration;

const BOB: &str = "operator:bob@own";

fn run_as(b: &mut TestMachine, who: &str, command: Command) -> Answer {
    b.apply(&Envelope {
        now_unix_ms: 5000,
        request: None,
        caller: Some(who.parse().unwrap()),
        command,
    })
}

fn rollback() -> Command {
    let part = RollbackPart {
        path: "own/v".into(),
        snapshot: "s".into(),
        ends: None,
        keep_ms: Some(1000),
    };
    Command::RollbackVolumes { parts: vec![part] }
}

fn trash_snapshot(name: &str) -> Command {
    Command::Trash(TrashCommand::TrashSnapshot {
        path: "own/v".into(),
        name: name.into(),
        keep_ms: 1000,
    })
}

fn recover_deleted() -> Command {
    Command::Trash(TrashCommand::RecoverVolume { volume: VolumeId(2), path: String::new() })
}

#[test]
fn what_a_tenant_has_deleted_does_not_count_against_its_quota() {
    let mut b = three_tenants();
    change(&mut b, set_tenant("own", [Some(2 * GIB), Some(2), Some(2)]));
    for _ in 0..4 {
        b.create("own/claim", GIB).unwrap();
        b.snapshot("own/claim", Some("policy-1-1"), Detached).unwrap();
        run_as(&mut b, BOB, rollback()).expect("at the quota of snapshots");
        assert_eq!(b.run(recover_deleted()).unwrap_err().kind(), MdsErrorKind::Limit);
        b.run(trash("own/claim")).unwrap();
        b.snapshot("own/v", Some("passing"), Detached).unwrap();
        let hidden = b.snapshot("own/v", None, Detached).unwrap();
        b.clone_of(&hidden, "own/deep/clone").unwrap();
        b.run(trash("own/deep/clone")).unwrap();
        b.run(trash_snapshot("passing")).unwrap();
    }
    b.read(|tx| {
        let mut counted = tx.before();
        quotas::recount(&mut counted)?;
        assert_eq!(counted.all::<TenantRow>()?, tx.all::<TenantRow>()?);
        Ok(())
    });
    b.run(trash_snapshot("s")).unwrap();
    b.run(trash("own/v")).unwrap();
    let removal = Command::Access(AccessCommand::RemoveTenant { name: "own".into() });
    assert_eq!(b.run(removal).unwrap_err().kind(), MdsErrorKind::InUse, "its trash is left");
}

#[test]
fn a_policys_snapshot_that_has_outlived_its_volume_counts() {
    let mut b = three_tenants();
    let used = |b: &TestMachine| b.read(|tx| Ok(tx.expect::<TenantRow>(&"own".to_owned())?.used));
    let volume = b.create("own/w", GIB).unwrap().id;
    b.snapshot("own/w", Some("policy-1-1"), Detached).unwrap();
    let before = used(&b);
    let share = |shared| AccessCommand::Share {
        path: format!("id:{}", volume.0),
        name: "policy-1-1".into(),
        shared,
    };
    change(&mut b, share(true));
    b.run(trash("own/w")).unwrap();
    b.run(Command::Trash(TrashCommand::PurgeVolume { volume })).unwrap();
    change(&mut b, share(false));
    assert_eq!(used(&b), before);
}

/// Creates `source`, and returns the command that gives its content to `own/v`.
fn replacement_by(b: &mut TestMachine, source: &str) -> Command {
    Command::ReplaceContent(Replacement {
        volume: b.row("own/v").0,
        source: b.create(source, GIB).unwrap().id,
        name: "backup".into(),
        size_bytes: GIB,
        keep_ms: Some(1000),
    })
}

#[test]
fn an_operator_cannot_purge_a_volume_by_making_it_the_content_of_another() {
    let mut b = three_tenants();
    let purge = replacement_by(&mut b, "own/retained");
    for who in [BOB, "operator:ann"] {
        let refusal = run_as(&mut b, who, purge.clone()).unwrap_err();
        assert!(refusal.to_string().contains("is not from a restore"), "{refusal}");
    }
    let restore = replacement_by(&mut b, "own/v.restoring");
    run_as(&mut b, BOB, restore).unwrap();
}

#[test]
fn a_tenants_restore_task_does_not_bypass_the_trash_at_the_limit_of_snapshots() {
    let mut b = TestMachine::with_pool(1);
    b.create("own/v", GIB).unwrap();
    for n in 0..SNAPSHOTS_PER_VOLUME_MAX {
        b.snapshot("own/v", Some(&format!("s{n}")), Detached).unwrap();
    }
    change(&mut b, set_tenant("own", [None; 3]));
    let restore = replacement_by(&mut b, "own/v.restoring");
    assert_eq!(run_as(&mut b, "service:s", restore).unwrap_err().kind(), MdsErrorKind::Limit);
}

#[tokio::test(start_paused = true)]
async fn no_volume_is_recovered_under_a_name_that_a_restore_would_delete() {
    let s = service();
    for (name, is_taken) in [("own/x.restoring-4", false), ("own/x", true)] {
        let r = m::RecoverTrashRequest { volume: 2, name: name.into(), ..Default::default() };
        assert_eq!(s.recover_trash(from(BOB, r)).await.is_ok(), is_taken);
    }
}

#[test]
fn a_full_trash_stops_growth_but_neither_deletions_nor_recoveries() {
    for usage in [TrashUsage { bytes: 10 * GIB, items: 1 }, TrashUsage { bytes: 0, items: 10_010 }]
    {
        let mut b = three_tenants();
        change(&mut b, set_tenant("own", [Some(9 * GIB), Some(9), None]));
        change(&mut b, AccessCommand::NoteTrash([("own".into(), usage)].into()));
        for refusal in [
            b.create("own/new", GIB).unwrap_err(),
            b.snapshot("own/v", Some("new"), Detached).unwrap_err(),
            run_as(&mut b, BOB, rollback()).unwrap_err(),
        ] {
            assert!(refusal.to_string().contains("in the trash, and may have"), "{refusal}");
        }
        b.create("foreign/new", GIB).unwrap();
        run_as(&mut b, "admin:ann", rollback()).unwrap();
        run_as(&mut b, BOB, recover_deleted()).unwrap();
        run_as(&mut b, BOB, trash("own/v")).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_live_snapshot_does_not_hide_the_bytes_of_one_in_the_trash() {
    let mut b = three_tenants();
    b.snapshot("own/v", Some("second"), Detached).unwrap();
    b.run(trash_snapshot("second")).unwrap();
    let layer = b.row("own/v").1.layer.0;
    let (subjects, _) = service_on(b, storage_network());
    subjects.trash.measure_if_due().await.unwrap();
    let question = m::SpaceQuestion { layer, first: 2, seq: 2, next: u64::MAX - 1 };
    assert_eq!(subjects.usage.spaces.questions(), None, "no disk has reported yet");
    let report = m::SpaceReport {
        layers: vec![m::LayerSpace { layer, newest_bytes: 100, older_bytes: 70, unread_bytes: 0 }],
        readers: vec![m::ReaderSpace { question: Some(question), bytes: 50 }],
        ..Default::default()
    };
    for disk in [1, 2, 3, 1] {
        subjects.usage.spaces.note(ChunkserverId(disk), &report);
    }
    tokio::time::advance(Duration::from_secs(10)).await;
    subjects.trash.measure_if_due().await.unwrap();
    assert_eq!(subjects.usage.spaces.questions().unwrap().list, [question]);
    let row: TenantRow = subjects.core.row(&"own".to_owned()).unwrap().unwrap();
    assert_eq!(row.trash, TrashUsage { bytes: 50, items: 2 });
    let space = subjects.usage.get_space(Default::default()).await.unwrap();
    assert_eq!([space.volume_bytes, space.snapshot_bytes, space.trash_bytes], [300, 60, 150]);
}

#[test]
fn a_tenants_tasks_are_limited_and_displace_no_others() {
    let mut b = three_tenants();
    let create = || {
        let work = backup_of("own/v");
        Command::ServiceTask(ServiceTaskCommand::Create { work, repository: "r".into(), key: None })
    };
    let cancel = |id| Command::ServiceTask(ServiceTaskCommand::Cancel { task: ServiceTaskId(id) });
    let quota = Box::new(m::Quota { tasks: Some(1), ..Default::default() });
    change(&mut b, AccessCommand::SetTenant { name: "own".into(), quota });
    b.run(cancel(2)).unwrap();
    for id in 4..=4 + SERVICE_TASKS_KEPT_MAX {
        run_as(&mut b, BOB, create()).unwrap();
        assert_eq!(run_as(&mut b, BOB, create()).unwrap_err().kind(), MdsErrorKind::Limit);
        b.run(cancel(id)).unwrap();
    }
    let is_kept = |id| b.read(|tx| Ok(tx.has::<ServiceTaskRow>(&ServiceTaskId(id))?));
    assert_eq!([2, 4, 5].map(is_kept), [true, false, true]);
}

#[test]
fn a_tenant_leaves_flattens_for_others() {
    let mut b = three_tenants();
    b.attach("own/v", 1);
    b.allocate("own/v", 0, 1).unwrap();
    let (volume, row) = b.row("own/v");
    b.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).unwrap();
    let image = b.snapshot("own/v", Some("image"), Detached).unwrap();
    let flatten = |n| Command::FlattenVolume { path: format!("own/c{n}"), cancels: false };
    for n in 1..=5 {
        b.clone_of(&image, &format!("own/c{n}")).unwrap();
        assert_eq!(run_as(&mut b, BOB, flatten(n)).is_ok(), n <= 4);
    }
    run_as(&mut b, BOB, flatten(4)).expect("it is running already");
    run_as(&mut b, "admin:ann", flatten(5)).unwrap();
}

#[test]
fn a_tenant_cannot_make_folders_without_end() {
    let mut b = three_tenants();
    change(&mut b, set_tenant("own", [None, Some(1), None]));
    let rename = |n| Command::RenameVolume {
        path: "id:1".into(),
        new_path: format!("own/{n}/{}v", "d/".repeat(9)),
        create_parents: true,
    };
    let refusal = (0..1001).find_map(|n| b.run(rename(n)).err()).unwrap();
    assert!(refusal.to_string().contains("10001 folders"), "{refusal}");
}

#[test]
fn a_tenant_withdraws_only_tickets_that_name_it() {
    let mut b = three_tenants();
    let withdrawn = |b: &mut TestMachine, command| {
        let known = b.read(withdrawals::revision);
        b.run(command).unwrap();
        let news = b.read(|tx| withdrawals::all(tx, known)).unwrap_or_default();
        Vec::from_iter(news.list.into_iter().map(|one| one.name))
    };
    let unassign =
        AccessCommand::Assign { path: "own/v".into(), add: vec![], remove: vec!["x".into()] };
    assert_eq!(withdrawn(&mut b, Command::Access(unassign)), ["x/own"]);
    // So older tickets end when their volume enters a tenant.
    let rename = Command::RenameVolume {
        path: "a/v".into(),
        new_path: "own/w".into(),
        create_parents: true,
    };
    for (path, enter) in [("a/v", rename), ("b/v", Command::Access(set_tenant("b", [None; 3])))] {
        b.create(path, GIB).unwrap();
        change(
            &mut b,
            AccessCommand::Assign { path: path.into(), add: vec!["x".into()], remove: vec![] },
        );
        assert_eq!(withdrawn(&mut b, enter), ["x"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_tenant_does_not_make_a_shared_host_use_the_key_of_another() {
    let s = service();
    for name in ["own", "common", "foreign"] {
        let wrapped = "0".repeat(144);
        let key = Some(m::WrappedKey { name: name.into(), fingerprint: 1, data_key: 1, wrapped });
        let path = format!("own/{name}");
        let new = m::CreateVolumeRequest {
            path,
            size_bytes: GIB,
            key: key.clone(),
            ..Default::default()
        };
        let is_refused = |answer: Result<_, tonic::Status>| {
            answer.is_err_and(|status| status.message().contains("the key of tenant"))
        };
        assert_eq!(is_refused(s.create_volume(from(BOB, new)).await), name == "foreign");
        let rekey = m::RekeyVolumeRequest { volume: 1, key };
        assert_eq!(is_refused(s.rekey_volume(from(BOB, rekey)).await), name == "foreign");
    }
}

#[tokio::test(start_paused = true)]
async fn a_tenant_assigns_to_no_invented_host() {
    let r = m::AssignVolumeRequest {
        path: "own/v".into(),
        add: vec!["invented".into()],
        remove: vec![],
        even_if_unknown: true,
    };
    assert!(is_denied(&service().assign_volume(from(BOB, r)).await));
}

#[tokio::test(start_paused = true)]
async fn a_shared_snapshot_is_read_under_the_ceiling_of_the_reader() {
    let s = service();
    let iops = |rate| {
        let iops = Some(m::RateLimit { rate, ..Default::default() });
        Some(m::VolumeLimits { iops, ..Default::default() })
    };
    for (name, rate) in [("own", 500), ("shared", 2)] {
        let quota = Some(m::Quota { ceiling: iops(rate), ..Default::default() });
        s.set_tenant(from("admin:ann", m::SetTenantRequest { name: name.into(), quota }))
            .await
            .unwrap();
    }
    let slow = m::SetVolumeLimitsRequest { path: "shared/v".into(), limits: iops(1) };
    s.set_volume_limits(from("operator:eve@shared", slow)).await.unwrap();
    let [path, snapshot] = ["shared/v", "s"].map(String::from);
    let read = m::AttachVolumeRequest { path, snapshot, read_only: true, ..Default::default() };
    let volume = s.attach_volume(from(BOB, read)).await.unwrap().into_inner().volume.unwrap();
    assert_eq!((volume.limits, volume.ceiling), (None, iops(500)));
}

async fn problem_kinds(s: &MdsService, who: &str) -> BTreeSet<m::ProblemKind> {
    let status = s.cluster_status(from(who, m::Empty {})).await.unwrap().into_inner();
    status.problems.iter().map(m::Problem::kind).collect()
}

#[tokio::test(start_paused = true)]
async fn neither_lies_nor_silence_of_a_tenants_host_change_the_verdicts_of_others() {
    let s = service();
    let health = &s.subjects.as_ref().unwrap().health;
    let objections = || health.health_facts().unwrap().objections(&[].into(), &[].into());
    problem_kinds(&s, "admin:ann").await;
    tokio::time::advance(Duration::from_mins(1)).await;
    let before = problem_kinds(&s, "viewer:x@foreign").await;
    let mut noted = problem_kinds(&s, "admin:ann").await;
    noted.insert(m::ProblemKind::TenantClientTrouble);

    let attach = m::AttachVolumeRequest { path: "own/v".into(), client: 7, ..Default::default() };
    s.attach_volume(from("host:h@own", attach)).await.unwrap();
    let addr = ogee_mds_machine::test_machine::registration(1).addr;
    let lies = m::ClientReport {
        client: 7,
        waiting: vec![m::WaitingIo { volume: 1, seconds: 99, is_moving: false }],
        broken_links: vec![m::BrokenLink { addr, ..Default::default() }],
        refused: vec![1],
        certificate: Some(m::CertificateLife { issued_unix_s: 1, expires_unix_s: 100 }),
        ..Default::default()
    };
    s.report_client(from("host:h@own", lies.clone())).await.unwrap();
    for own in [m::ProblemKind::IoWaits, m::ProblemKind::ClientSilent] {
        assert_eq!(problem_kinds(&s, "admin:ann").await, noted);
        assert_eq!(problem_kinds(&s, "viewer:x@foreign").await, before);
        assert!(problem_kinds(&s, BOB).await.contains(&own));
        assert_eq!(objections(), []);
        tokio::time::advance(Duration::from_mins(1)).await;
    }
    s.report_client(from("host:x", m::ClientReport { client: 8, ..lies })).await.unwrap();
    let all_is_well = m::ClientReport { client: 8, ..Default::default() };
    s.report_client(from("host:h@own", all_is_well)).await.unwrap();
    assert_eq!(objections().len(), 1, "the cluster's own hypervisors are trusted");
}

#[tokio::test(start_paused = true)]
async fn a_tenant_does_not_hide_the_silence_of_another_client() {
    let s = service();
    let attach = m::AttachVolumeRequest { path: "own/v".into(), client: 7, ..Default::default() };
    s.attach_volume(from("admin:ann", attach)).await.unwrap();
    tokio::time::advance(Duration::from_mins(1)).await;
    assert!(problem_kinds(&s, "admin:ann").await.contains(&m::ProblemKind::ClientSilent));
    let report = m::ClientReport { client: 7, ..Default::default() };
    s.report_client(from("host:h@foreign", report)).await.unwrap();
    assert!(problem_kinds(&s, "admin:ann").await.contains(&m::ProblemKind::ClientSilent));
}

#[tokio::test(start_paused = true)]
async fn a_sample_with_impossible_numbers_is_refused() {
    for (ios, is_taken) in [(5_000_000, true), (u64::MAX, false)] {
        let sample = m::ClientSample { ios, ..Default::default() };
        assert_eq!(service().report_io(from(BOB, sample)).await.is_ok(), is_taken);
    }
}

/// The invitation's id is the principal.
fn invite(b: &mut TestMachine, by: &str, who: &str) -> Answer {
    let groups = Vec::from_iter(who.starts_with("host").then(|| "kvm".to_owned()));
    let row = InvitationRow {
        principal: who.parse().unwrap(),
        by: by.into(),
        groups,
        expires_unix_ms: 9000,
    };
    b.run(Command::Access(AccessCommand::Invite { id: who.into(), row }))
}

fn joins(b: &mut TestMachine, who: &str, key: u8) -> bool {
    let principal = who.parse().unwrap();
    let shown =
        ShownInvitation { id: who.into(), principal, expires_unix_ms: 9000, public_key: vec![key] };
    b.run(Command::Access(AccessCommand::UseInvitation(shown))).is_ok()
}

#[test]
fn an_invitation_gives_one_key_a_certificate() {
    let mut b = TestMachine::with_pool(1);
    assert!(!joins(&mut b, "storage:new", 1), "the metadata does not know it");
    invite(&mut b, "ann", "storage:new").unwrap();
    for who in ["storage:new", &Invitation::of_setup().to_string()] {
        assert_eq!([1, 1, 2].map(|key| joins(&mut b, who, key)), [true, true, false]);
    }
}

#[test]
fn an_invitation_ends_with_a_cancellation_with_its_admin_and_with_its_tenant() {
    let mut b = TestMachine::with_pool(1);
    change(&mut b, set_tenant("own", [None; 3]));
    invite(&mut b, "other", "viewer:bystander").unwrap();
    for (who, end) in [
        ("host:a", AccessCommand::CancelInvitations { id: Some("host:a".into()) }),
        (BOB, AccessCommand::RemoveTenant { name: "own".into() }),
        ("admin:b", AccessCommand::Revoke { name: "ann".into() }),
    ] {
        invite(&mut b, "ann", who).unwrap();
        change(&mut b, end);
        assert!(!joins(&mut b, who, 1), "{who}");
    }
    assert!(!b.read(host_groups::all).contains_key("kvm"));
    invite(&mut b, "ann", "admin:late").expect_err("it has raced with the revocation");
    assert!(joins(&mut b, "viewer:bystander", 1));
    change(&mut b, AccessCommand::CancelInvitations { id: None });
    assert!(!joins(&mut b, &Invitation::of_setup().to_string(), 1));
}

#[test]
fn a_cancelled_invitation_leaves_a_host_the_groups_that_it_had_before() {
    let mut b = TestMachine::with_pool(1);
    let add = vec!["a".into()];
    change(&mut b, AccessCommand::ChangeGroup { group: "kvm".into(), add, remove: vec![] });
    invite(&mut b, "eve", "host:a").unwrap();
    change(&mut b, AccessCommand::Revoke { name: "eve".into() });
    assert_eq!(b.read(host_groups::all)["kvm"], ["a"]);
}

#[test]
fn a_revocation_can_follow_invitations_but_not_through_the_admin_who_revokes() {
    let mut b = TestMachine::with_pool(1);
    for (by, who) in [
        ("eve", "admin:a"),
        ("a", "admin:b"),
        ("b", "admin:eve"),
        ("eve", "admin:me"),
        ("me", "host:hv"),
    ] {
        invite(&mut b, by, who).unwrap();
        assert!(joins(&mut b, who, 1));
    }
    invite(&mut b, "b", "admin:c").unwrap();
    let spared = BTreeSet::from(["me".to_owned()]);
    assert_eq!(b.read(|tx| invitations::invited_by(tx, "eve", &spared)).len(), 4);
    change(&mut b, AccessCommand::RevokeWithInvited { name: "eve".into(), spared });
    let is_revoked = |name| b.read(|tx| access::is_revoked(tx, name));
    assert_eq!(["eve", "a", "b", "me", "hv"].map(is_revoked), [true, true, true, false, false]);
    assert!(!joins(&mut b, "admin:c", 1));
}
