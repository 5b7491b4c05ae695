//! What the copy engine and its callers ask the state machine.

use crate::command::Command;
use crate::layers;
use crate::layers::rows::{LayerRow, TaskKind};
use crate::layers::tasks;
use crate::placement::rows::CopysetRow;
use crate::placement::salvage::{DeadCopyset, SalvageCommand};
use crate::snapshots::rows::Consistency;
use crate::test_machine::TestMachine;
use ogee_common::id::CopysetId;

#[test]
fn every_copyset_of_a_large_layer_is_found_and_a_lost_one_only_if_it_was_used() {
    let mut b = TestMachine::with_pool(4);
    b.create("a", 100 << 30).expect("create");
    b.attach("a", 1);
    for (index, copyset) in (0..98).map(|index| (index, 1)).chain([(98, 2), (99, 3)]) {
        b.allocate("a", index, copyset).expect("allocate");
    }
    let dead = [3, 4].map(CopysetId).map(|copyset| DeadCopyset {
        copyset,
        conf_epoch: b.read(|tx| Ok(tx.expect::<CopysetRow>(&copyset)?)).conf_epoch,
        survivor: None,
        may_lose_writes: true,
    });
    let loss = SalvageCommand::DeclareLost { chunkservers: vec![], dead: dead.into() };
    b.run(Command::Salvage(loss)).expect("declare");
    let id = b.row("a").1.layer;
    let layer: LayerRow = b.read(|tx| Ok(tx.expect(&id)?));
    assert_eq!(b.read(|tx| layers::copysets(tx, id, &layer)), [1, 2].map(CopysetId).into());
    assert_eq!(b.read(|tx| layers::lost_copysets(tx, id, &layer)), [CopysetId(3)].into());
}

#[test]
fn a_volume_is_behind_while_more_than_three_of_its_merges_wait() {
    let mut b = TestMachine::with_pool(1);
    b.create("a", 1 << 30).expect("create");
    b.attach("a", 1);
    b.allocate("a", 0, 1).expect("allocate");
    for _ in 0..4 {
        assert!(b.read(tasks::behind_with_merges).is_empty());
        b.snapshot("a", Some("s"), Consistency::Bypassed).expect("snapshot");
        b.run(Command::DeleteSnapshot { path: "a".into(), name: "s".into() }).expect("delete");
    }
    // First the seals, then one merge.
    for _ in 0..2 {
        assert_eq!(b.read(tasks::behind_with_merges), [b.row("a").0].into());
        let due = b.read(|tx| tasks::of_copyset(tx, CopysetId(1)));
        let done = due.iter().map(|(task, _)| (*task, CopysetId(1))).collect();
        b.run(Command::TasksDone { done }).expect("done");
    }
    assert!(b.read(tasks::behind_with_merges).is_empty());
}

#[test]
fn a_seal_does_not_wait_behind_a_long_queue_of_merges() {
    let mut b = TestMachine::with_pool(2);
    for (path, copyset) in [("a", 1), ("elsewhere", 2)] {
        b.create(path, 1 << 30).expect("create");
        b.attach(path, 1);
        b.allocate(path, 0, copyset).expect("allocate");
    }
    for _ in 0..600 {
        b.snapshot("a", Some("s"), Consistency::Bypassed).expect("snapshot");
        b.run(Command::DeleteSnapshot { path: "a".into(), name: "s".into() }).expect("delete");
    }
    b.snapshot("elsewhere", Some("s"), Consistency::Bypassed).expect("snapshot");
    let due = b.read(|tx| tasks::of_copyset(tx, CopysetId(1)));
    assert!(due.iter().all(|(_, task)| matches!(task.kind, TaskKind::Seal(_))));
    assert_eq!(due.len(), 600);
}
