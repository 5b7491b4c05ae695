//! Lost chunkservers and salvaged copysets, by rule.

use crate::recovery::salvage as calls;
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, ReplicaId, VolumeId};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::{FlattenRow, LayerRow, TaskRow, TaskTodoRow};
use ogee_mds_machine::layers::tasks;
use ogee_mds_machine::placement;
use ogee_mds_machine::placement::moves::{ReplicaStatus, replica_status};
use ogee_mds_machine::placement::rows::{CopysetRow, SalvageRow};
use ogee_mds_machine::placement::salvage::{DeadCopyset, SalvageCommand};
use ogee_mds_machine::placement::{salvage, topology};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::Row as _;
use ogee_mds_machine::snapshots::rows::Consistency;
use ogee_mds_machine::test_machine::{GIB, TestMachine, register, registration};
use ogee_proto::mds::{self, layer_task::Kind};
use std::collections::BTreeSet;

const COPYSET: CopysetId = CopysetId(1);
const LOST: [ChunkserverId; 2] = [ChunkserverId(2), ChunkserverId(3)];

/// Two attached volumes: `hit` in [`COPYSET`], and `spared` in another one.
fn bench() -> TestMachine {
    let mut b = TestMachine::with_pool(2);
    for (path, copyset) in [("hit", 1), ("spared", 2)] {
        b.create(path, GIB).expect("create");
        b.attach(path, 1);
        b.allocate(path, 0, copyset).expect("place");
    }
    b
}

fn declare(survivor: Option<ReplicaId>) -> Command {
    let dead =
        vec![DeadCopyset { copyset: COPYSET, conf_epoch: 1, survivor, may_lose_writes: true }];
    Command::Salvage(SalvageCommand::DeclareLost { chunkservers: LOST.into(), dead })
}

/// What a repeated call lists: path, salvaged bytes and lost bytes.
fn listed(b: &TestMachine) -> Vec<(String, u64, u64)> {
    let reply = b.read(|tx| calls::report(tx, &LOST.into(), &[], VolumeId(0)));
    reply.volumes.into_iter().map(|v| (v.path, v.salvaged_bytes, v.lost_bytes)).collect()
}

fn finish_tasks(b: &mut TestMachine) {
    while let Some(((copyset, task), _)) = b.read(|tx| Ok(tx.all::<TaskTodoRow>()?.pop())) {
        b.run(Command::TasksDone { done: vec![(task, copyset)] }).expect("done");
    }
}

#[test]
fn a_survivor_replaces_members_and_moves_and_its_guests_are_fenced() {
    let mut b = bench();
    b.run(register(registration(4))).expect("a fourth");
    let target = ChunkserverId(4);
    let removed = Some(ReplicaId(2));
    b.run(Command::StartMove { copyset: COPYSET, conf_epoch: 1, removed, to: target })
        .expect("a move");
    b.snapshot("hit", Some("s"), Consistency::Bypassed).expect("a seal that waits");
    let old = b.read(|tx| placement::replicas(tx, COPYSET));
    let epoch = b.row("hit").1.epoch;
    b.run(declare(Some(ReplicaId(1)))).expect("declared");
    assert_eq!(b.run(declare(Some(ReplicaId(1)))), Err(CommandRefusal::PlanOutdated));
    assert!(b.row("hit").1.attached.is_none() && b.row("hit").1.epoch > epoch);
    assert!(b.row("spared").1.attached.is_some());
    assert_eq!(b.read(|tx| topology::hosted(tx, target)), []);

    let task = b.read(|tx| Ok(tx.expect::<SalvageRow>(&COPYSET)?.task));
    for (task, is_over) in [(task - 1, false), (task, true), (task, true)] {
        b.run(Command::Salvage(SalvageCommand::Finish { copyset: COPYSET, task })).expect("run");
        assert_eq!(b.read(|tx| tasks::of_copyset(tx, COPYSET)).is_empty(), !is_over);
        for old in &old {
            let status = b.read(|tx| replica_status(tx, COPYSET, old.replica));
            assert_eq!(status == ReplicaStatus::Retired, is_over);
            assert!(b.read(|tx| salvage::is_given_up(tx, COPYSET, old.replica)));
        }
    }
    assert_eq!(b.read(|tx| placement::replicas(tx, COPYSET)).len(), 1);
    assert_eq!(listed(&b), [("hit".to_owned(), GIB, 0)]);
    let back = b.run(Command::SetOut { chunkserver: LOST[0], reason: None });
    assert_eq!(back, Err(CommandRefusal::DeclaredLost(LOST[0])));
}

#[test]
fn nothing_waits_for_a_lost_copyset_and_its_ranges_stay_lost_in_clones() {
    let mut b = bench();
    let snapshot = b.snapshot("hit", Some("s"), Consistency::Bypassed).expect("snapshot");
    b.run(declare(None)).expect("declared");
    assert_eq!(b.read(|tx| replica_status(tx, COPYSET, ReplicaId(1))), ReplicaStatus::Unknown);
    b.clone_of(&snapshot, "clone").expect("the snapshot is ready");
    b.run(Command::FlattenVolume { path: "clone".into(), cancels: false }).expect("flatten");
    b.run(Command::DeleteSnapshot { path: "hit".into(), name: "s".into() }).expect("unused");
    assert_eq!(listed(&b), [("hit".to_owned(), 0, GIB), ("clone".to_owned(), 0, GIB)]);
    b.delete("clone").expect("delete");
    assert_eq!((b.count(TaskRow::TABLE.number), b.count(LayerRow::TABLE.number)), (0, 2));
}

#[test]
fn a_salvage_repeats_fences_merges_deletions_and_flattens_through_deleted_layers() {
    let mut b = bench();
    for (parent, child) in [("hit", "child"), ("child", "grandchild")] {
        let snapshot = b.snapshot(parent, Some("s"), Consistency::Bypassed).expect("snapshot");
        finish_tasks(&mut b);
        b.clone_of(&snapshot, child).expect("clone");
        b.run(Command::FlattenVolume { path: child.into(), cancels: false }).expect("flatten");
        finish_tasks(&mut b);
        b.run(Command::DeleteSnapshot { path: parent.into(), name: "s".into() }).expect("unused");
    }
    b.delete("child").expect("delete");
    finish_tasks(&mut b);
    b.run(Command::Salvage(SalvageCommand::AcceptOlder { copysets: [COPYSET].into() }))
        .expect("run");

    let page = b.read(|tx| calls::tasks(tx, COPYSET, LayerId(0)));
    let work: Vec<_> = page.tasks.into_iter().map(|t| (t.layer, t.kind.expect("kind"))).collect();
    let chain = [3, 1].map(|layer| mds::Ancestor { layer, seq: 1 }).into();
    let expected = [
        (1, Kind::Fence(2)),
        (1, Kind::Seal(2)),
        (1, Kind::DropVersion(mds::DropVersion { after: 0, seq: 1, next: 2 })),
        (4, Kind::Fence(1)),
        (4, Kind::Flatten(mds::Flatten { needed: 1, chain })),
    ];
    assert_eq!(work, expected);
    assert_eq!(page.deleted, [mds::LayerSpan { first: 3, last: 3 }]);
}

fn members(b: &TestMachine) -> Vec<u64> {
    let row: CopysetRow = b.read(|tx| Ok(tx.expect(&COPYSET)?));
    row.replicas.iter().map(|r| r.replica.0).collect()
}

/// Declares `lost` while only the replica on `running` reports a log, with these voters. Returns
/// what became of [`COPYSET`].
fn lose(b: &mut TestMachine, lost: &[u32], running: u32, voters: &[u64]) -> Option<DeadCopyset> {
    let running = ChunkserverId(running);
    let all = b.read(|tx| placement::replicas(tx, COPYSET));
    let replica = all.iter().find(|r| r.chunkserver == running).expect("a replica").replica.0;
    let voters = vec![mds::VoterSet { replicas: voters.into() }];
    let log = mds::ReplicaLog { replica, term: 1, index: 9, voters, whole: true };
    let reports =
        calls::ReplicaReports { logs: [(running, vec![log])].into(), ..Default::default() };
    let named: BTreeSet<_> = lost.iter().copied().map(ChunkserverId).collect();
    let plan = b.read(|tx| calls::plan_loss(tx, &named, &reports));
    let dead = plan.dead.into_iter().find(|dead| dead.copyset == COPYSET)?;
    let chunkservers = named.into_iter().collect();
    let command = SalvageCommand::DeclareLost { chunkservers, dead: vec![dead] };
    b.run(Command::Salvage(command)).expect("declared");
    Some(dead)
}

/// Adds a replica to the survivor, on a fourth chunkserver.
fn grow(b: &mut TestMachine) {
    b.run(register(registration(4))).expect("a fourth");
    let to = ChunkserverId(4);
    b.run(Command::StartMove { copyset: COPYSET, conf_epoch: 2, removed: None, to }).expect("move");
    let added = b.read(|tx| placement::replicas(tx, COPYSET))[1].replica;
    b.run(Command::FinishMove { copyset: COPYSET, added }).expect("joined");
}

fn salvaged_at(b: &TestMachine, path: &str) -> u64 {
    let layer = b.row(path).1.layer;
    b.read(|tx| Ok(tx.expect::<LayerRow>(&layer)?.salvaged_at.0))
}

#[test]
fn going_back_marks_the_snapshots_that_may_have_changed() {
    let older = Command::Salvage(SalvageCommand::AcceptOlder { copysets: [COPYSET].into() });
    for command in [declare(Some(ReplicaId(1))), older] {
        let mut b = bench();
        b.snapshot("hit", Some("s"), Consistency::Bypassed).expect("snapshot");
        b.run(command).expect("gone back");
        assert_eq!((salvaged_at(&b, "hit"), salvaged_at(&b, "spared")), (2, 0));
    }
}

#[test]
fn a_survivor_goes_on_alone_again_if_its_new_partner_dies_during_the_salvage() {
    let mut b = bench();
    b.run(declare(Some(ReplicaId(1)))).expect("declared");
    let renaming =
        calls::ReplicaReports { logs: [(ChunkserverId(1), vec![])].into(), ..Default::default() };
    let plan = b.read(|tx| calls::plan_loss(tx, &LOST.into(), &renaming));
    assert!(plan.dead.iter().all(|dead| dead.copyset != COPYSET));
    let alone = members(&b);
    assert_eq!(lose(&mut b, &[2, 3], 1, &alone), None);
    grow(&mut b);
    let pair = members(&b);
    let dead = lose(&mut b, &[4], 1, &pair).expect("cut down");
    assert_eq!((dead.survivor, members(&b).len()), (Some(ReplicaId(alone[0])), 1));
}

#[test]
fn a_living_former_replica_is_a_fallback_until_the_survivor_has_a_partner() {
    let fallback = ReplicaId(2);
    let is_retired = |b: &TestMachine| {
        b.read(|tx| replica_status(tx, COPYSET, fallback)) == ReplicaStatus::Retired
    };
    let salvaged = || {
        let mut b = bench();
        b.run(Command::ReplicasCreated { replicas: vec![(COPYSET, fallback)] }).expect("created");
        let survivor = Some(ReplicaId(1));
        let dead =
            vec![DeadCopyset { copyset: COPYSET, conf_epoch: 1, survivor, may_lose_writes: true }];
        let command = SalvageCommand::DeclareLost { chunkservers: vec![LOST[1]], dead };
        b.run(Command::Salvage(command)).expect("declared");
        let task = b.read(|tx| Ok(tx.expect::<SalvageRow>(&COPYSET)?.task));
        b.run(Command::Salvage(SalvageCommand::Finish { copyset: COPYSET, task })).expect("run");
        assert!(!is_retired(&b));
        b
    };
    let dead = lose(&mut salvaged(), &[1], 2, &[1, 2]).expect("cut down");
    assert_eq!((dead.survivor, dead.may_lose_writes), (Some(fallback), true));

    let mut b = salvaged();
    grow(&mut b);
    assert!(is_retired(&b));

    let mut b = salvaged();
    let to = ChunkserverId(2);
    b.run(Command::StartMove { copyset: COPYSET, conf_epoch: 2, removed: None, to }).expect("move");
    assert!(is_retired(&b), "its disk is needed");
}

#[test]
fn the_loss_of_one_of_two_voters_fences_nobody() {
    let mut b = bench();
    lose(&mut b, &[2, 3], 1, &[1, 2]).expect("cut down");
    assert!(b.row("hit").1.attached.is_some() && listed(&b).is_empty());
    assert_eq!((members(&b).len(), salvaged_at(&b, "hit")), (1, 0));
}

#[test]
fn no_relay_leads_to_a_lost_chunkserver() {
    let peers = |b: &TestMachine| -> Vec<u32> {
        b.shared.addresses().expect("rows").by_pool["p"].list.iter().map(|(id, _)| id.0).collect()
    };
    let mut b = bench();
    let mut left = peers(&b);
    left.retain(|id| ![2, 3].contains(id));
    b.run(declare(Some(ReplicaId(1)))).expect("declared");
    assert_eq!(peers(&b), left);
}

#[test]
fn a_salvage_checks_a_restore_also_in_a_flattened_clone_that_outlived_it() {
    let mut b = bench();
    let (volume, row) = b.row("hit");
    let mark = Command::Salvage(SalvageCommand::MarkFilled { volume, epoch: row.epoch });
    b.run(mark).expect("marked");
    let snapshot = b.snapshot("hit", Some("s"), Consistency::Bypassed).expect("snapshot");
    finish_tasks(&mut b);
    b.clone_of(&snapshot, "clone").expect("clone");
    b.run(Command::FlattenVolume { path: "clone".into(), cancels: false }).expect("flatten");
    finish_tasks(&mut b);
    b.run(Command::DeleteSnapshot { path: "hit".into(), name: "s".into() }).expect("unused");
    b.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).expect("detach");
    b.delete("hit").expect("delete");
    finish_tasks(&mut b);
    let filled = |b: &TestMachine| b.read(|tx| calls::tasks(tx, COPYSET, LayerId(0))).filled;
    assert_eq!(filled(&b), [], "a salvage that loses nothing checks nothing");
    b.run(declare(Some(ReplicaId(1)))).expect("declared");
    let chunks = (0..64).collect();
    assert_eq!(
        filled(&b),
        [mds::FilledLayer { layer: 3, origin: 1, size_bytes: GIB, needed: 1, chunks }]
    );
}

#[test]
fn a_salvage_checks_a_restore_in_a_clone_that_only_this_copyset_has_flattened() {
    for (done, expected) in [(COPYSET, vec![(1, 1), (2, 1)]), (CopysetId(2), vec![(1, 1)])] {
        let mut b = TestMachine::with_pool(2);
        b.create("a", 2 * GIB).expect("create");
        let epoch = b.attach("a", 1);
        b.allocate("a", 0, 1).expect("place");
        b.allocate("a", 1, 2).expect("place");
        let volume = b.row("a").0;
        b.run(Command::Salvage(SalvageCommand::MarkFilled { volume, epoch })).expect("marked");
        let snapshot = b.snapshot("a", Some("s"), Consistency::Bypassed).expect("snapshot");
        finish_tasks(&mut b);
        b.clone_of(&snapshot, "clone").expect("clone");
        b.run(Command::FlattenVolume { path: "clone".into(), cancels: false }).expect("flatten");
        let task = b.read(|tx| Ok(tx.expect::<FlattenRow>(&LayerId(2))?.task));
        b.run(Command::TasksDone { done: vec![(task, done)] }).expect("done");
        b.run(declare(Some(ReplicaId(1)))).expect("declared");
        let filled = b.read(|tx| calls::tasks(tx, COPYSET, LayerId(0))).filled;
        assert_eq!(filled.iter().map(|f| (f.layer, f.origin)).collect::<Vec<_>>(), expected);
    }
}
