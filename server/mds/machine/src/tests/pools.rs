//! Pools that change and go, by rule.

use crate::command::Command;
use crate::layers::rows::{LayerRow, TaskRow};
use crate::placement::moves::{ReplicaStatus, replica_status};
use crate::placement::pools::PoolCommand;
use crate::placement::rows::{CopysetRow, HostedRow, MoveRow, PoolRow};
use crate::refusal::CommandRefusal::{FewerCopysets, PlanOutdated, PoolInUse};
use crate::test_machine::{GIB, TestMachine, create_pool, register, registration};
use ogee_common::id::{ChunkserverId, CopysetId, PoolId, ReplicaId};

const COPYSET: CopysetId = CopysetId(1);

fn set(replicas: u32, copysets_wanted: Option<u32>) -> Command {
    Command::Pool(PoolCommand::Set { name: "p".into(), replicas: Some(replicas), copysets_wanted })
}

fn members(b: &TestMachine) -> Vec<u64> {
    let row: CopysetRow = b.read(|tx| Ok(tx.expect(&COPYSET)?));
    row.replicas.iter().map(|r| r.replica.0).collect()
}

fn is_retired(b: &TestMachine, replica: u64) -> bool {
    b.read(|tx| replica_status(tx, COPYSET, ReplicaId(replica))) == ReplicaStatus::Retired
}

#[test]
fn a_copyset_loses_and_gains_replicas_only_as_its_pool_wants() {
    let mut b = TestMachine::with_pool(1);
    let copyset = COPYSET;
    let start =
        |conf_epoch, n| Command::StartRemoval { copyset, conf_epoch, removed: ReplicaId(n) };
    let finish = |n| Command::FinishRemoval { copyset, conf_epoch: 1, removed: ReplicaId(n) };
    assert_eq!(b.run(start(1, 3)), Err(PlanOutdated));
    b.run(set(2, None)).expect("set");
    b.run(start(1, 3)).expect("started");
    b.run(start(1, 2)).expect("another one instead");
    b.run(finish(3)).expect("the group had the first order");
    b.run(finish(2)).expect("nothing");
    assert_eq!((members(&b), is_retired(&b, 3)), (vec![1, 2], true));
    assert_eq!(b.run(start(2, 2)), Err(PlanOutdated));

    let add = Command::StartMove { copyset, conf_epoch: 2, removed: None, to: ChunkserverId(3) };
    assert_eq!(b.run(add.clone()), Err(PlanOutdated));
    b.run(set(3, None)).expect("set");
    b.run(add).expect("started");
    b.run(Command::FinishMove { copyset, added: ReplicaId(4) }).expect("finished");
    assert_eq!(members(&b), [1, 2, 4]);
}

#[test]
fn a_pool_gains_planned_copysets_once_and_never_loses_any() {
    let mut b = TestMachine::with_pool(1);
    let copysets = vec![(1..=3).map(ChunkserverId).collect()];
    let grow = Command::Pool(PoolCommand::Grow { pool: PoolId(1), present: 1, copysets });
    b.run(grow.clone()).expect("grown");
    assert_eq!(b.run(grow), Err(PlanOutdated));
    assert_eq!(b.run(set(3, Some(1))), Err(FewerCopysets { present: 2 }));
}

#[test]
fn an_empty_pool_goes_without_the_help_of_its_chunkservers() {
    let mut b = TestMachine::with_pool(1);
    b.create("a", GIB).expect("a volume");
    b.attach("a", 1);
    b.allocate("a", 0, 1).expect("placed");
    b.run(register(registration(4))).expect("a fourth");
    let removed = Some(ReplicaId(1));
    b.run(Command::StartMove { copyset: COPYSET, conf_epoch: 1, removed, to: ChunkserverId(4) })
        .expect("started");
    let remove = Command::Pool(PoolCommand::Remove { name: "p".into() });
    assert_eq!(b.run(remove.clone()), Err(PoolInUse { volumes: vec!["a".into()], more: false }));
    b.run(Command::DeleteVolume { takes: true, path: "a".into() }).expect("deleted");
    b.run(remove).expect("removed");
    assert!((1..=4).all(|replica| is_retired(&b, replica)));
    let left = b.read(|tx| {
        Ok([
            tx.all::<PoolRow>()?.len(),
            tx.all::<CopysetRow>()?.len(),
            tx.all::<HostedRow>()?.len(),
            tx.all::<MoveRow>()?.len(),
            tx.all::<LayerRow>()?.len(),
            tx.all::<TaskRow>()?.len(),
        ])
    });
    assert_eq!(left, [0; 6]);
    b.run(create_pool("p", vec![])).expect("the name is free");
}
