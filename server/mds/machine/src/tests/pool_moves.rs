//! The rules of moves between pools. `oracle` checks what they do to the data.

use crate::access::rows::{PeerRow, TenantRow};
use crate::attach::{Applicant, AttachWay};
use crate::command::{Command, Envelope};
use crate::layers::filled;
use crate::layers::rows::{FilledRow, LayerRow};
use crate::mirrors::commands::MirrorCommand;
use crate::placement::pools::PoolCommand;
use crate::placement::salvage::SalvageCommand;
use crate::pool_moves::commands::PoolMoveCommand;
use crate::pool_moves::refusal::PoolMoveRefusal;
use crate::pool_moves::steps::Advance;
use crate::pool_moves::switch::Finish;
use crate::pool_moves::templates;
use crate::refusal::CommandRefusal;
use crate::service_tasks::ServiceTaskHolder;
use crate::service_tasks::rows::ServiceTaskState;
use crate::snapshots::commands::NewSnapshot;
use crate::snapshots::rows::Consistency;
use crate::test_machine::{GIB, MoveWorker, TestMachine, open, set_tenant, tool};
use crate::tx::Tx;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::{VolumeOptionsRow, VolumeRow};
use crate::volumes::trash::TrashCommand;
use crate::volumes::{info, options};
use crate::{attach, pool_moves, service_tasks, snapshots};
use ogee_common::id::{AttachEpoch, CopysetId, PeerId, ServiceTaskId, VolumeId, VolumeSnapshotId};
use ogee_common::name::id_text;
use ogee_disk::meta::{Durability, MetaStore};
use ogee_proto::MdsErrorKind;

pub(super) fn golden_commands() -> [PoolMoveCommand; 4] {
    let holder = ServiceTaskHolder { task: ServiceTaskId(3), owner: 4, fence: 5 };
    let epoch = AttachEpoch(6);
    let base = VolumeSnapshotId(7);
    [
        PoolMoveCommand::Start { volume: VolumeId(2), pool: "q".into(), throttle: 1000 },
        clone_into(base, "q"),
        PoolMoveCommand::Advance(Advance {
            holder,
            epoch,
            copied: Some(base),
            catch_up: None,
            mark_filled: true,
        }),
        PoolMoveCommand::Finish(Finish { holder, token: 8, epoch, base, copied_bytes: 1000 }),
    ]
}

fn clone_into(snapshot: VolumeSnapshotId, pool: &str) -> PoolMoveCommand {
    PoolMoveCommand::Clone {
        snapshot,
        new_path: format!("t/in-{pool}"),
        create_parents: true,
        size_bytes: None,
        labels: [].into(),
        pool: pool.into(),
    }
}

/// Pool `p` has copyset 1 and `t/a`, which is attached and has the snapshot `s`. `q` has copyset 2.
fn two_pools() -> (TestMachine, VolumeSnapshotId) {
    let mut b = TestMachine::with_pool(1);
    b.create("t/a", GIB).expect("a volume");
    b.add_second_pool(1);
    b.attach("t/a", 7);
    b.allocate("t/a", 0, 1).expect("placed");
    let snapshot = b.ready_snapshot("t/a", Some("s"));
    (b, snapshot)
}

fn state(b: &TestMachine, worker: &MoveWorker) -> ServiceTaskState {
    b.read(|tx| service_tasks::find(tx, worker.holder.task)).state
}

fn volume_rows(b: &TestMachine) -> usize {
    b.read(|tx| Ok(tx.all::<VolumeRow>()?)).len()
}

fn remove_pool(b: &mut TestMachine, name: &str) -> Result<(), String> {
    let removed = b.run(Command::Pool(PoolCommand::Remove { name: name.into() }));
    removed.map(drop).map_err(|refusal| refusal.to_string())
}

#[test]
fn a_tenant_at_its_quota_moves_a_volume_with_its_trash_and_leaves_nothing() {
    let (mut b, snapshot) = two_pools();
    b.run(Command::Access(set_tenant("t", [Some(GIB), Some(1), Some(1)]))).expect("a tenant");
    let used = |b: &TestMachine| b.read(|tx| Ok(tx.expect::<TenantRow>(&"t".to_owned())?.used));
    let before = (used(&b), b.row("t/a").1.boot);
    let trash = TrashCommand::TrashSnapshot { path: "t/a".into(), name: "s".into(), keep_ms: 1 };
    b.run(Command::Trash(trash)).expect("trashed");
    let mut worker = MoveWorker::start(&mut b, "t/a", "q");
    assert!(remove_pool(&mut b, "q").expect_err("in use").contains("t/a (moving here)"));
    let step = worker.reach_head(&mut b);
    worker.finish(&mut b, &step).expect("the switch");
    b.run(Command::Trash(TrashCommand::RecoverSnapshot { snapshot, name: String::new() }))
        .expect("recovered");
    let (_, row) = b.row("t/a");
    assert_eq!((used(&b), row.boot), before);
    assert_eq!(b.read(|tx| info::snapshots(tx, "t/a"))[0].layer, row.layer);
    assert!(b.read(|tx| Ok(tx.has::<FilledRow>(&row.layer)?)));
    assert_eq!((state(&b, &worker), volume_rows(&b)), (ServiceTaskState::Done, 1));
    remove_pool(&mut b, "p").expect("nothing is left there");
}

#[test]
fn the_source_is_released_only_after_the_new_copysets_know_that_their_copy_is_complete() {
    let (mut b, _) = two_pools();
    let mut worker = MoveWorker::start(&mut b, "t/a", "q");
    let step = worker.copy_snapshots(&mut b);
    let too_early = Err(CommandRefusal::PoolMove(PoolMoveRefusal::Changed));
    assert_eq!(worker.finish(&mut b, &step), too_early, "without a mark");
    worker.mark_filled(&mut b);
    assert_eq!(worker.finish(&mut b, &step), too_early, "the mark is not recorded yet");
    b.finish_tasks();
    worker.finish(&mut b, &step).expect("the switch");
    let (id, row) = b.row("t/a");
    assert!(b.read(|tx| Ok(tx.has::<FilledRow>(&row.layer)? && filled::is_recorded(tx, id)?)));
}

#[test]
fn whatever_changes_after_the_last_step_prevents_the_switch() {
    let changes: [fn(&mut TestMachine); 4] = [
        |b| drop(b.snapshot("t/a", Some("new"), Consistency::Quiesced).expect("a snapshot")),
        |b| drop(b.rollback("t/a", "s").expect("rolled back")),
        |b| drop(b.run(Command::ExtendVolume { path: "t/a".into(), size_bytes: 2 * GIB })),
        // A worker that was replaced wakes up, and attaches the target.
        |b| drop(b.run(open(VolumeSelector::Number(VolumeId(2)), 1, None)).expect("attached")),
    ];
    for change in changes {
        let (mut b, _) = two_pools();
        let mut worker = MoveWorker::start(&mut b, "t/a", "q");
        let step = worker.reach_head(&mut b);
        change(&mut b);
        let refusal = CommandRefusal::PoolMove(PoolMoveRefusal::Changed);
        assert_eq!(worker.finish(&mut b, &step), Err(refusal));
    }
}

#[test]
fn a_successor_waits_until_every_copyset_refuses_the_first_worker() {
    let (mut b, snapshot) = two_pools();
    let mut first = MoveWorker::start(&mut b, "t/a", "q");
    let step = first.advance(&mut b, 0, None);
    first.place(&mut b, &step);
    let mut second = MoveWorker::start(&mut b, "t/a", "q");
    assert!(second.advance(&mut b, 0, None).waits_for.contains("copysets"));
    b.finish_tasks();
    let next = second.advance(&mut b, 0, None);
    assert_eq!((next.snapshot, &next.waits_for[..]), (snapshot.0, ""));
    assert_eq!(first.finish(&mut b, &step).expect_err("fenced").kind(), MdsErrorKind::Fenced);
}

#[test]
fn a_snapshot_that_is_being_copied_outlives_its_deletion_but_not_the_move() {
    let (mut b, snapshot) = two_pools();
    let mut worker = MoveWorker::start(&mut b, "t/a", "q");
    worker.advance(&mut b, 0, None);
    b.run(Command::DeleteSnapshot { path: "t/a".into(), name: "s".into() }).expect("deleted");
    let name = id_text(snapshot.0);
    let is_readable = |b: &TestMachine| {
        b.shared.read(|tx| attach::commands::read_only(tx, "t/a", Some(&name))).is_ok()
    };
    assert!(is_readable(&b));
    worker.cancel(&mut b);
    assert!(!is_readable(&b));
    assert_eq!((state(&b, &worker), volume_rows(&b)), (ServiceTaskState::Cancelled, 1));
}

fn salvage(copyset: u32) -> Command {
    Command::Salvage(SalvageCommand::AcceptOlder { copysets: [CopysetId(copyset)].into() })
}

#[test]
fn a_salvage_in_either_pool_or_a_deletion_ends_the_move() {
    let trash = TrashCommand::TrashVolume { path: "t/a".into(), takes: true, keep_ms: 1 };
    for command in [salvage(1), salvage(2), Command::Trash(trash)] {
        let (mut b, _) = two_pools();
        let mut worker = MoveWorker::start(&mut b, "t/a", "q");
        worker.reach_head(&mut b);
        b.run(command).expect("done");
        assert_eq!((state(&b, &worker), volume_rows(&b)), (ServiceTaskState::Failed, 1));
    }
}

#[test]
fn only_snapshots_from_before_a_salvage_are_distrusted_after_a_move() {
    let (mut b, _) = two_pools();
    b.run(salvage(1)).expect("salvaged");
    b.ready_snapshot("t/a", Some("later"));
    let mut worker = MoveWorker::start(&mut b, "t/a", "q");
    let step = worker.reach_head(&mut b);
    worker.finish(&mut b, &step).expect("the switch");
    let head = b.row("t/a").1.layer;
    let salvaged_at = b.read(|tx| Ok(tx.expect::<LayerRow>(&head)?.salvaged_at));
    let snapshots = b.read(|tx| info::snapshots(tx, "t/a"));
    assert_eq!(Vec::from_iter(snapshots.iter().map(|it| it.seq < salvaged_at)), [true, false]);
}

#[test]
fn snapshots_that_alternate_between_layers_are_not_copied_in_full() {
    let (mut b, first) = two_pools();
    // What a snapshot of a secondary does.
    let mut tx = Tx::new(&*b.store);
    let (volume, row) = b.row("t/a");
    let expected = attach::expected(&tx, &row).expect("a head");
    let consistency = Consistency::Detached;
    let new = NewSnapshot { volume, name: Some("aside"), expected, consistency, now_unix_ms: 1 };
    let content = tx.expect(&first).expect("a snapshot");
    let aside = snapshots::commands::begin_on(&mut tx, &new, Some(&content)).expect("a snapshot");
    tx.put(&aside.row.layer, &aside.layer);
    tx.put(&aside.id, &aside.row);
    b.store.write(tx.into_batch(), Durability::Deferred).expect("written");
    let last = b.ready_snapshot("t/a", Some("last"));

    let mut worker = MoveWorker::start(&mut b, "t/a", "q");
    let steps = [0, first.0, aside.id.0].map(|copied| worker.advance(&mut b, copied, None));
    let steps = steps.map(|step| (step.snapshot, step.base));
    assert_eq!(steps, [(first.0, 0), (aside.id.0, first.0), (last.0, first.0)]);
}

#[test]
fn a_smaller_snapshot_is_not_copied_over_a_larger_one_of_the_same_layer() {
    let (mut b, large) = two_pools();
    // This is what a mirror does to a secondary whose primary was rolled back to a smaller size.
    let mut tx = Tx::new(&*b.store);
    let (volume, row) = b.row("t/a");
    tx.put(&volume, &VolumeRow { size_bytes: GIB / 2, ..row });
    b.store.write(tx.into_batch(), Durability::Deferred).expect("written");
    let small = b.ready_snapshot("t/a", Some("small"));
    b.run(Command::ExtendVolume { path: "t/a".into(), size_bytes: GIB }).expect("grown");
    let grown = b.ready_snapshot("t/a", Some("grown"));

    let mut worker = MoveWorker::start(&mut b, "t/a", "q");
    let steps = [0, large.0, small.0].map(|copied| {
        let step = worker.advance(&mut b, copied, None);
        ((step.snapshot, step.base), MoveWorker::target(&b, &step).layer)
    });
    assert_eq!(steps.map(|(copy, _)| copy), [(large.0, 0), (small.0, 0), (grown.0, small.0)]);
    let [large_layer, small_layer, grown_layer] = steps.map(|(_, layer)| layer);
    assert!(large_layer != small_layer && small_layer == grown_layer);
}

#[test]
fn the_head_is_not_copied_while_a_hidden_snapshot_is_newer_than_the_base() {
    let (mut b, _) = two_pools();
    let mut worker = MoveWorker::start(&mut b, "t/a", "q");
    let before = worker.reach_head(&mut b);
    assert_eq!((before.snapshot, &before.waits_for[..]), (0, ""));
    // Nothing needs this snapshot yet, but a mirror may be about to pin it.
    b.ready_snapshot("t/a", None);
    let epoch = MoveWorker::target(&b, &before).epoch;
    let step = b.read(|tx| pool_moves::progress::next(tx, worker.holder, epoch));
    assert!(step.is_attached && !step.waits_for.is_empty(), "{step:?}");
    let after = worker.reach_head(&mut b);
    worker.finish(&mut b, &after).expect("a newer base lets the move finish");
}

#[test]
fn a_move_fails_if_a_mirror_pins_a_snapshot_that_the_move_has_skipped() {
    for is_skipped in [false, true] {
        let (mut b, _) = two_pools();
        super::peers::invite(&mut b);
        let peer = b.read(|tx| Ok(tx.expect::<PeerRow>(&PeerId(1))?)).name;
        let policy = crate::test_machine::mirror_policy("dr", &peer, &[b.row("t/a").0]);
        b.run(crate::test_machine::create_policy(policy)).expect("a policy");
        let mut worker = MoveWorker::start(&mut b, "t/a", "q");
        let snapshots = vec![b.ready_snapshot("t/a", None)];
        if is_skipped {
            worker.reach_head(&mut b);
        }
        let pin = MirrorCommand::AddPoint { point: 1, unix_ms: 1, snapshots };
        b.run(Command::Mirror(Box::new(pin))).expect("pinned");
        assert_eq!(state(&b, &worker) == ServiceTaskState::Failed, is_skipped);
    }
}

#[test]
fn the_target_inherits_nothing_of_a_migrating_guest() {
    let (mut b, _) = two_pools();
    let volume = VolumeId(1);
    let applicant = Applicant { migrations: 3, ..tool(7) };
    let way = AttachWay::TakeOver;
    b.run(Command::AttachVolume { volume: VolumeSelector::Number(volume), applicant, way })
        .expect("attached");
    b.run(Command::BeginMigration { volume, to: tool(8), boot: None, replaces: None })
        .expect("begun");
    MoveWorker::start(&mut b, "t/a", "q");
    let target: VolumeRow = b.read(|tx| Ok(tx.expect(&VolumeId(2))?));
    assert_eq!((target.attached, target.migration, target.migrations), (None, None, 0));
}

#[test]
fn the_target_has_the_sector_size_and_the_current_key_of_its_volume() {
    let mut b = TestMachine::with_pool(1);
    let with_key = |fingerprint| VolumeOptionsRow {
        sector_bytes: 4096,
        key: Some(super::encryption::wrapped(1, fingerprint)),
        ..Default::default()
    };
    super::options::create_with(&mut b, "a", with_key(1));
    b.add_second_pool(1);
    MoveWorker::start(&mut b, "a", "q");
    let of_target = |b: &TestMachine| b.read(|tx| options::of(tx, VolumeId(2)));
    assert_eq!(of_target(&b), with_key(1));
    let key = with_key(2).key.expect("a key");
    b.run(Command::Rekey { volume: VolumeId(1), key, keep_ms: None }).expect("rekeyed");
    assert_eq!(of_target(&b), with_key(2));
}

#[test]
fn only_a_worker_attaches_the_target() {
    let (mut b, _) = two_pools();
    MoveWorker::start(&mut b, "t/a", "q");
    for (who, is_allowed) in [("operator:x", false), ("host:x@*", false), ("service:x", true)] {
        let command = open(VolumeSelector::Number(VolumeId(2)), 9, None);
        let caller = Some(who.parse().expect("a principal"));
        let answer = b.apply(&Envelope { now_unix_ms: 1, request: None, caller, command });
        assert_eq!(answer.is_ok(), is_allowed, "{who}");
    }
}

#[test]
fn a_clone_moves_only_to_another_pool_and_is_not_made_for_an_unknown_one() {
    let (mut b, snapshot) = two_pools();
    assert!(b.run(Command::PoolMove(clone_into(snapshot, "nosuch"))).is_err());
    assert_eq!(volume_rows(&b), 1);
    for (pool, moves) in [("p", false), ("q", true)] {
        b.run(Command::PoolMove(clone_into(snapshot, pool))).expect("cloned");
        let (id, _) = b.row(&format!("t/in-{pool}"));
        assert_eq!(b.read(|tx| pool_moves::of(tx, id)).is_some(), moves);
    }
}

fn add_clone(b: &mut TestMachine, snapshot: VolumeSnapshotId, path: &str) {
    let PoolMoveCommand::Clone { size_bytes, labels, pool, .. } = clone_into(snapshot, "p") else {
        unreachable!()
    };
    let new_path = path.into();
    let clone = PoolMoveCommand::Clone {
        snapshot,
        new_path,
        create_parents: true,
        size_bytes,
        labels,
        pool,
    };
    b.run(Command::PoolMove(clone)).expect("cloned");
}

fn parent_of(b: &TestMachine, path: &str) -> Option<(VolumeId, VolumeSnapshotId)> {
    let (id, row) = b.row(path);
    b.read(|tx| info::volume(tx, id, &row)).parent_ids
}

#[test]
fn clones_that_follow_their_template_are_its_clones_again() {
    let (mut b, snapshot) = two_pools();
    let (template, _) = b.row("t/a");
    add_clone(&mut b, snapshot, "c1");
    add_clone(&mut b, snapshot, "c2");
    let clones = ["c1", "c2"].map(|path| b.row(path).0);
    for path in ["t/a", "c1", "c2"] {
        MoveWorker::complete(&mut b, path, "q");
        assert_eq!(b.read(|tx| templates::descendants(tx, template)), clones);
    }
    assert_eq!(["c1", "c2"].map(|path| parent_of(&b, path)), [Some((template, snapshot)); 2]);
    assert_eq!(volume_rows(&b), 3);
    remove_pool(&mut b, "p").expect("nothing is left there");
}

#[test]
fn the_first_clone_to_move_takes_along_a_copy_of_its_template_for_its_siblings() {
    let (mut b, snapshot) = two_pools();
    add_clone(&mut b, snapshot, "c1");
    add_clone(&mut b, snapshot, "c2");
    b.run(Command::DeleteSnapshot { path: "t/a".into(), name: "s".into() }).expect("hidden");
    let is_readable = |b: &TestMachine| {
        let name = id_text(snapshot.0);
        b.shared.read(|tx| attach::commands::read_only(tx, "t/a", Some(&name))).is_ok()
    };
    assert!(!is_readable(&b));
    let catch_up = Some(b.ready_snapshot("c1", None));
    let step = MoveWorker::start(&mut b, "c1", "q").advance(&mut b, 0, catch_up);
    assert_eq!((step.template_volume, step.snapshot), (b.row("t/a").0.0, snapshot.0));
    assert!(is_readable(&b));
    MoveWorker::complete(&mut b, "c1", "q");

    let catch_up = Some(b.ready_snapshot("c2", None));
    let step = MoveWorker::start(&mut b, "c2", "q").advance(&mut b, 0, catch_up);
    assert!(step.is_prefilled && step.template_volume == 0, "{step:?}");
    MoveWorker::complete(&mut b, "c2", "q");
    assert!(parent_of(&b, "c1").is_some() && parent_of(&b, "c1") == parent_of(&b, "c2"));
}

#[test]
fn the_copy_of_a_template_is_deleted_with_a_cancelled_move() {
    let (mut b, snapshot) = two_pools();
    add_clone(&mut b, snapshot, "c1");
    add_clone(&mut b, snapshot, "c2");
    let mut worker = MoveWorker::start(&mut b, "c1", "q");
    worker.copy_snapshots(&mut b);
    assert_eq!(volume_rows(&b), 5, "three volumes, the target and the copy");
    worker.cancel(&mut b);
    remove_pool(&mut b, "q").expect("nothing is left there");
}

#[test]
fn a_clone_without_siblings_becomes_independent() {
    let (mut b, snapshot) = two_pools();
    add_clone(&mut b, snapshot, "c1");
    MoveWorker::complete(&mut b, "c1", "q");
    assert_eq!(parent_of(&b, "c1"), None);
}

#[test]
fn a_move_continues_if_the_template_is_released_while_it_is_copied() {
    let (mut b, snapshot) = two_pools();
    for path in ["c1", "c2"] {
        add_clone(&mut b, snapshot, path);
    }
    let own = b.ready_snapshot("c1", Some("own"));
    let mut worker = MoveWorker::start(&mut b, "c1", "q");
    assert_eq!(worker.advance(&mut b, 0, None).snapshot, snapshot.0);
    b.run(Command::DeleteSnapshot { path: "t/a".into(), name: "s".into() }).expect("hidden");
    for path in ["c1", "c2"] {
        b.run(Command::FlattenVolume { path: path.into(), cancels: false }).expect("started");
    }
    b.finish_tasks();
    let step = worker.advance(&mut b, snapshot.0, None);
    assert_eq!((step.snapshot, step.template_volume, step.is_prefilled), (own.0, 0, false));
    MoveWorker::complete(&mut b, "c1", "q");
    assert_eq!(parent_of(&b, "c1"), None);
}

#[test]
fn a_move_does_not_undo_a_flatten() {
    let (mut b, snapshot) = two_pools();
    for path in ["c1", "c2"] {
        add_clone(&mut b, snapshot, path);
    }
    MoveWorker::start(&mut b, "c1", "q").copy_snapshots(&mut b);
    b.run(Command::FlattenVolume { path: "c1".into(), cancels: false }).expect("started");
    MoveWorker::complete(&mut b, "c1", "q");
    assert_eq!(parent_of(&b, "c1"), None);
}
