//! An export holds its volume, or it has ended.

use crate::access::commands::AccessCommand;
use crate::attach::{Applicant, AttachWay};
use crate::cluster::events::EventRow;
use crate::command::Command;
use crate::layers::rows::TaskRow;
use crate::limits::{NVME_HOSTS_MAX, NVME_PATHS_MAX};
use crate::nvme::commands::{Appointment, NewNvmeExport, NvmeChange, NvmeCommand};
use crate::nvme::hooks::after_recovery;
use crate::nvme::refusal::NvmeRefusal;
use crate::nvme::rows::{ExportedRow, NvmeExportRow, NvmeGatewayRow, NvmeOwner};
use crate::placement::salvage::SalvageCommand;
use crate::refusal::CommandRefusal;
use crate::row::Row as _;
use crate::snapshots::rows::Consistency;
use crate::test_machine::{GIB, TestMachine, tool};
use crate::tx::Tx;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::trash::TrashCommand;
use ogee_common::id::{CopysetId, NvmeExportId, NvmeGatewayId, VolumeId, VolumeSnapshotId};
use ogee_common::nvme::ChapSecrets;
use ogee_disk::meta::{Durability, MetaStore};
use ogee_proto::MdsErrorKind;

const EXPORT: NvmeExportId = NvmeExportId(1);
const GATEWAY: NvmeGatewayId = NvmeGatewayId(1);
const VOLUME: VolumeId = VolumeId(1);

fn run(b: &mut TestMachine, command: NvmeCommand) -> Result<(), CommandRefusal> {
    b.run(Command::Nvme(command.into())).map(drop)
}

fn gateway(name: &str, principal: &str) -> NvmeGatewayRow {
    let addr = "10.0.0.1:4420".into();
    let principal = principal.parse().ok();
    NvmeGatewayRow { name: name.into(), addr, incarnation: 5, client: 6, principal }
}

fn register(name: &str, principal: &str) -> NvmeCommand {
    NvmeCommand::Register { row: gateway(name, principal), instead_of: 0 }
}

fn allow(host: &str) -> NvmeChange {
    NvmeChange { allow: [(host.parse().unwrap(), None)].into(), ..Default::default() }
}

fn create(snapshot: Option<VolumeSnapshotId>) -> NvmeCommand {
    let new = NewNvmeExport {
        volume: VOLUME,
        snapshot,
        nqn: "nqn.s".into(),
        uuid: [7; 16],
        preferred: vec![GATEWAY],
        exist_ok: false,
    };
    NvmeCommand::Create(new, allow("nqn.a"))
}

fn appoint(revision: u64, holder: u64) -> NvmeCommand {
    let to = Some(NvmeOwner { gateway: GATEWAY, incarnation: 5, holder });
    NvmeCommand::Appoint(vec![Appointment { export: EXPORT, revision, to }])
}

fn resume(b: &mut TestMachine, holder: u64) -> Result<(), CommandRefusal> {
    let way = AttachWay::Resume { last: Default::default(), boot: None };
    let applicant = Applicant { holder, ..tool(6) };
    b.run(Command::AttachVolume { volume: VolumeSelector::Number(VOLUME), applicant, way })
        .map(drop)
}

fn export(b: &TestMachine) -> NvmeExportRow {
    b.read(|tx| crate::nvme::find(tx, EXPORT))
}

/// `v` has data and a snapshot `s`. Its owner has ownership period 70.
fn exported() -> TestMachine {
    let mut b = TestMachine::with_pool(1);
    b.create("v", GIB).unwrap();
    let epoch = b.attach("v", 1);
    b.allocate("v", 0, 1).unwrap();
    b.run(Command::DetachVolume { volume: VOLUME, epoch, unclean: false }).unwrap();
    b.snapshot("v", Some("s"), Consistency::Detached).unwrap();
    run(&mut b, register("g", "host:g@*")).unwrap();
    run(&mut b, create(None)).unwrap();
    let first = appoint(export(&b).revision, 70);
    run(&mut b, first).unwrap();
    resume(&mut b, 70).unwrap();
    b
}

fn salvage() -> Command {
    Command::Salvage(SalvageCommand::AcceptOlder { copysets: [CopysetId(1)].into() })
}

fn trash(takes: bool) -> Command {
    Command::Trash(TrashCommand::TrashVolume { path: "v".into(), takes, keep_ms: 1 })
}

#[test]
fn whatever_takes_the_volume_ends_its_export_with_or_without_an_owner() {
    let ways: [fn(&mut TestMachine) -> bool; 6] = [
        |b| b.try_attach("v", 9).is_ok(),
        |b| b.rollback("v", "s").is_ok(),
        |b| b.run(trash(true)).is_ok(),
        |b| b.run(Command::DeleteVolume { path: "v".into(), takes: true }).is_ok(),
        |b| b.run(salvage()).is_ok(),
        |b| {
            let ends = Some(b.row("v").1.epoch);
            b.run(Command::TakeVolume { volume: VOLUME, ends, cancels: None }).is_ok()
        },
    ];
    for (n, way) in ways.into_iter().enumerate() {
        for has_owner in [true, false] {
            let mut b = exported();
            if !has_owner {
                b.run(Command::ReleaseVolume { volume: VOLUME, holder: 70 }).unwrap();
            }
            assert_eq!(export(&b).owner.is_some(), has_owner);
            assert_eq!(b.run(trash(false)).unwrap_err().kind(), MdsErrorKind::Attached);
            assert!(way(&mut b), "{n}");
            let tables = [NvmeExportRow::TABLE, ExportedRow::TABLE, EventRow::TABLE];
            assert_eq!(tables.map(|table| b.count(table.number)), [0, 0, 1], "{n}");
            assert!(resume(&mut b, 70).is_err(), "{n}");
        }
    }
}

#[test]
fn a_new_holder_fences_the_old_one_and_late_commands_do_nothing() {
    let mut b = exported();
    let epoch = b.row("v").1.epoch;
    let revision = export(&b).revision;
    let tasks = |b: &TestMachine| b.count(TaskRow::TABLE.number);
    let tasks_before = tasks(&b);
    run(&mut b, appoint(revision, 71)).unwrap();
    assert_eq!(tasks(&b), tasks_before + 1);
    run(&mut b, appoint(revision, 72)).unwrap();
    assert!(resume(&mut b, 70).is_err() && resume(&mut b, 72).is_err());
    assert!(b.run(Command::DetachVolume { volume: VOLUME, epoch, unclean: false }).is_err());
    resume(&mut b, 71).unwrap();
    assert!(b.row("v").1.epoch > epoch);
}

#[test]
fn an_export_follows_growth_and_renames_and_is_no_source_of_a_migration() {
    let mut b = exported();
    let before = export(&b);
    let to = tool(9);
    let migration = Command::BeginMigration { volume: VOLUME, to, boot: None, replaces: None };
    assert!(b.run(migration).is_err());
    b.snapshot("v", Some("t"), Consistency::Quiesced).unwrap();
    b.run(Command::RenameVolume { path: "v".into(), new_path: "w".into(), create_parents: false })
        .unwrap();
    assert_eq!(export(&b), before);
    b.run(Command::ExtendVolume { path: "w".into(), size_bytes: 2 * GIB }).unwrap();
    let revision = before.revision + 1;
    assert_eq!(export(&b), NvmeExportRow { size_bytes: 2 * GIB, revision, ..before });
}

#[test]
fn an_exported_snapshot_outlives_its_volume_but_not_a_salvage() {
    let mut b = exported();
    run(&mut b, create(Some(VolumeSnapshotId(1)))).unwrap();
    let to_trash = TrashCommand::TrashSnapshot { path: "v".into(), name: "s".into(), keep_ms: 1 };
    let permanently = Command::DeleteSnapshot { path: "v".into(), name: "s".into() };
    for command in [Command::Trash(to_trash), permanently] {
        assert!(b.run(command).unwrap_err().to_string().ends_with("ogee nvme rm v@s"));
    }
    b.run(Command::DeleteVolume { path: "v".into(), takes: true }).unwrap();
    assert_eq!(b.shared.nvme().exports.len(), 1);
    b.run(salvage()).unwrap();
    assert_eq!(b.shared.nvme().exports.len(), 0);
}

#[test]
fn only_a_shared_export_has_two_hosts_and_no_host_changes_its_secret() {
    let mut b = exported();
    let mut change = |wanted| run(&mut b, NvmeCommand::Change(EXPORT, wanted)).is_ok();
    assert!(!change(allow("nqn.b")));
    assert!(change(NvmeChange { shared: Some(true), ..allow("nqn.b") }));
    assert!(!change(NvmeChange { shared: Some(false), ..Default::default() }));
    let with_secret = |host: &str| NvmeChange {
        allow: [(host.parse().unwrap(), Some(secrets()))].into(),
        ..Default::default()
    };
    assert!(!change(with_secret("nqn.a")));
    assert!(change(with_secret("nqn.c")) && change(allow("nqn.c")));
    assert_eq!(export(&b).hosts.pop_last().unwrap().1.secrets, Some(secrets()));
}

#[test]
fn a_removal_can_be_repeated_but_a_mistyped_host_is_refused() {
    let mut b = exported();
    let removal = |hosts: &[&str]| {
        let disallow = hosts.iter().map(|host| host.parse().unwrap()).collect();
        NvmeCommand::Change(EXPORT, NvmeChange { disallow, ..Default::default() })
    };
    let before = export(&b);
    let refusal = NvmeRefusal::UnknownHost { name: "v".into(), host: "nqn.typo".into() };
    assert_eq!(run(&mut b, removal(&["nqn.a", "nqn.typo"])), Err(CommandRefusal::Nvme(refusal)));
    assert_eq!(export(&b), before);
    for _ in 0..2 {
        run(&mut b, removal(&["nqn.a"])).unwrap();
    }
}

#[test]
fn a_host_that_returns_after_another_finds_a_new_name() {
    let mut b = exported();
    for (from, to, nqn) in [("a", "a", "nqn.s"), ("a", "b", "nqn.s"), ("b", "a", "nqn.new")] {
        let disallow = [format!("nqn.{from}").parse().unwrap()].into();
        let removal = NvmeChange { disallow, ..Default::default() };
        run(&mut b, NvmeCommand::Change(EXPORT, removal)).unwrap();
        let next = NvmeChange { spare_nqn: "nqn.new".into(), ..allow(&format!("nqn.{to}")) };
        run(&mut b, NvmeCommand::Change(EXPORT, next)).unwrap();
        assert_eq!(export(&b).nqn, nqn);
    }
    assert!(resume(&mut b, 70).is_err());
}

#[test]
fn a_repeated_swap_of_hosts_changes_nothing() {
    let mut b = exported();
    for (from, to, nqn) in [("nqn.a", "nqn.b", "nqn.s"), ("nqn.b", "nqn.a", "nqn.new")] {
        let [first, second] = ["nqn.new", "nqn.newer"].map(|spare| {
            let disallow = [from.parse().unwrap()].into();
            let swap = NvmeChange { disallow, spare_nqn: spare.into(), ..allow(to) };
            run(&mut b, NvmeCommand::Change(EXPORT, swap)).unwrap();
            export(&b)
        });
        assert_eq!(first.nqn, nqn);
        assert_eq!(second, first);
    }
}

#[test]
fn a_host_that_returns_to_a_shared_export_finds_a_new_namespace_id() {
    let mut b = exported();
    let second = NvmeChange { shared: Some(true), ..allow("nqn.b") };
    run(&mut b, NvmeCommand::Change(EXPORT, second)).unwrap();
    for id in [2, 3] {
        let again = NvmeChange { disallow: ["nqn.a".parse().unwrap()].into(), ..allow("nqn.a") };
        run(&mut b, NvmeCommand::Change(EXPORT, again)).unwrap();
        let row = export(&b);
        assert_eq!(Vec::from_iter(row.hosts.values().map(|host| host.namespace_id)), [id, 1]);
        assert_eq!(row.nqn, "nqn.s");
    }
}

#[test]
fn the_gateways_of_a_tenant_go_with_it() {
    let mut b = exported();
    let tenant = AccessCommand::SetTenant { name: "t".into(), quota: Default::default() };
    b.run(Command::Access(tenant)).unwrap();
    run(&mut b, register("h", "host:h@t")).unwrap();
    b.run(Command::Access(AccessCommand::RemoveTenant { name: "t".into() })).unwrap();
    assert_eq!(Vec::from_iter(b.shared.nvme().gateways.keys().copied()), [GATEWAY]);
}

#[test]
fn paths_follow_the_rights_of_gateways() {
    let mut b = exported();
    let paths = |b: &TestMachine| Vec::from_iter(export(b).paths.keys().map(|id| id.0));
    for (name, who) in [("h", "host:h"), ("t", "host:t@tenant"), ("a", "admin:a")] {
        run(&mut b, register(name, who)).unwrap();
    }
    assert_eq!(paths(&b), [1, 4]);
    let assign =
        |add, remove| Command::Access(AccessCommand::Assign { path: "v".into(), add, remove });
    b.run(assign(vec!["h".into()], vec![])).unwrap();
    assert_eq!(paths(&b), [1, 2, 4]);
    let ids = [1, 4, 2].map(|id| export(&b).controller_ids(NvmeGatewayId(id)));
    assert!(ids.windows(2).all(|pair| pair[0].end() < pair[1].start()));
    b.run(assign(vec![], vec!["h".into()])).unwrap();
    b.run(Command::Access(AccessCommand::Revoke { name: "g".into() })).unwrap();
    assert_eq!((paths(&b), export(&b).owner), (vec![4], None));
    assert!(resume(&mut b, 70).is_err());
}

#[test]
fn a_gateway_that_returns_with_fewer_rights_loses_its_paths() {
    let mut b = exported();
    let row = gateway("g", "host:g");
    run(&mut b, NvmeCommand::Register { instead_of: row.incarnation, row }).unwrap();
    assert_eq!((export(&b).paths.len(), export(&b).owner), (0, None));
}

fn pin(gateways: impl IntoIterator<Item = u64>) -> NvmeCommand {
    let gateways = gateways.into_iter().map(NvmeGatewayId).collect();
    NvmeCommand::Change(EXPORT, NvmeChange { gateways, ..Default::default() })
}

#[test]
fn the_advice_to_assign_a_volume_is_given_only_where_it_helps() {
    let mut b = exported();
    run(&mut b, register("h", "host:h")).unwrap();
    let advice = |b: &mut TestMachine| run(b, pin([2])).unwrap_err().to_string();
    assert!(advice(&mut b).ends_with("ogee volume assign v h"));
    b.run(Command::Access(AccessCommand::Revoke { name: "h".into() })).unwrap();
    assert!(advice(&mut b).ends_with("ogee nvme gateway ls"));
}

#[test]
fn an_export_takes_exactly_its_limits_of_gateways_and_hosts() {
    let mut b = exported();
    for n in 0..NVME_PATHS_MAX {
        run(&mut b, register(&n.to_string(), "admin:a")).unwrap();
    }
    run(&mut b, pin(1..=NVME_PATHS_MAX as u64)).unwrap();
    assert_eq!(
        run(&mut b, pin(1..=NVME_PATHS_MAX as u64 + 1)),
        Err(CommandRefusal::Nvme(NvmeRefusal::TooManyPaths))
    );
    let mut add = |n| {
        let change = NvmeChange { shared: Some(true), ..allow(&format!("nqn.{n}")) };
        run(&mut b, NvmeCommand::Change(EXPORT, change))
    };
    (1..NVME_HOSTS_MAX).try_for_each(&mut add).unwrap();
    assert_eq!(add(NVME_HOSTS_MAX), Err(CommandRefusal::Nvme(NvmeRefusal::TooManyHosts)));
}

#[test]
fn a_salvage_spares_the_export_of_a_snapshot_without_data_in_its_copysets() {
    let mut b = exported();
    let volume = b.create("empty", GIB).unwrap().id;
    let snapshot = b.ready_snapshot("empty", Some("s"));
    let NvmeCommand::Create(new, hosts) = create(Some(snapshot)) else { unreachable!() };
    run(&mut b, NvmeCommand::Create(NewNvmeExport { volume, ..new }, hosts)).unwrap();
    b.run(salvage()).unwrap();
    assert_eq!(Vec::from_iter(b.shared.nvme().exports.values().map(|row| row.volume)), [volume]);
}

#[test]
fn after_a_recovery_an_export_changes_only_if_all_its_hosts_are_named_again() {
    let mut b = exported();
    let mut tx = Tx::new(&*b.store);
    after_recovery(&mut tx, |_| false).unwrap();
    b.store.write(tx.into_batch(), Durability::Deferred).unwrap();
    assert_eq!(run(&mut b, pin([1])), Err(CommandRefusal::Nvme(NvmeRefusal::InDoubt("v".into()))));
    run(&mut b, NvmeCommand::Change(EXPORT, allow("nqn.b"))).unwrap();
    assert_eq!(Vec::from_iter(export(&b).hosts.keys().map(ToString::to_string)), ["nqn.b"]);
}

fn secrets() -> ChapSecrets {
    ChapSecrets {
        host: "DHHC-1:00:BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwfLJNij:".parse().unwrap(),
        controller: None,
    }
}

pub(super) fn golden_rows() -> (NvmeExportRow, NvmeGatewayRow) {
    let mut row = export(&exported());
    row.hosts.values_mut().for_each(|host| host.secrets = Some(secrets()));
    (row, gateway("g", "host:g"))
}

pub(super) fn golden_commands() -> [NvmeCommand; 7] {
    let disallow = ["nqn.b".parse().unwrap()].into();
    let gateways = [GATEWAY].into();
    let change = NvmeChange { disallow, gateways, shared: Some(true), ..allow("nqn.a") };
    [
        create(Some(VolumeSnapshotId(3))),
        NvmeCommand::Change(EXPORT, change),
        NvmeCommand::Delete(EXPORT),
        appoint(4, 70),
        register("g", "host:g"),
        NvmeCommand::Forget(GATEWAY),
        NvmeCommand::Confirm(EXPORT, [2].into()),
    ]
}
