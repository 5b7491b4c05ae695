//! Where a failover meets moves, lost disks and recovered metadata.

use crate::recovery::metadata::{ChunkserverFacts, MAY_READ_ZEROS, Replica, reconcile};
use crate::recovery::salvage::{ReplicaReports, plan_loss};
use ogee_common::id::{ChunkserverId, CopysetId, ReplicaId};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement::failover::{FailoverChange, FailoverStep};
use ogee_mds_machine::placement::pools::PoolCommand;
use ogee_mds_machine::placement::rows::{CopysetRow, FailoverRow, MoveRow, MoveState};
use ogee_mds_machine::placement::salvage::SalvageCommand;
use ogee_mds_machine::placement::topology::Registration;
use ogee_mds_machine::test_machine::{CLUSTER, GIB, TestMachine, register, registration};
use ogee_mds_machine::tx::Tx;
use ogee_proto::mds;

const COPYSET: CopysetId = CopysetId(1);

/// Replicas 1 and 2 on the chunkservers with those numbers, and a spare chunkserver.
fn pair() -> TestMachine {
    let mut b = TestMachine::empty();
    b.run(Command::FormCluster { cluster: CLUSTER }).unwrap();
    for n in 1..=3 {
        b.run(register(registration(n))).unwrap();
    }
    let copysets = vec![vec![ChunkserverId(1), ChunkserverId(2)]];
    let pool = PoolCommand::Create { name: "p".into(), replicas: 2, copysets_wanted: 0, copysets };
    b.run(Command::Pool(pool)).unwrap();
    b
}

fn grant(b: &mut TestMachine, replica: u64) {
    let step = FailoverStep::Grant { replica: ReplicaId(replica), term: 2048 };
    b.run(Command::Failover(vec![FailoverChange { copyset: COPYSET, conf_epoch: 1, step }]))
        .unwrap();
}

fn failover(b: &TestMachine) -> Option<FailoverRow> {
    b.read(|tx| Ok(tx.get(&COPYSET)?))
}

#[test]
fn of_two_grants_from_the_same_state_only_the_first_counts() {
    let mut b = pair();
    grant(&mut b, 2);
    grant(&mut b, 1);
    assert_eq!(failover(&b).unwrap().sole, Some(ReplicaId(2)));
}

#[test]
fn the_sole_replica_does_not_move() {
    let mut b = pair();
    let start = |conf_epoch, removed| Command::StartMove {
        copyset: COPYSET,
        conf_epoch,
        removed: Some(ReplicaId(removed)),
        to: ChunkserverId(3),
    };
    b.run(start(1, 1)).unwrap();
    grant(&mut b, 1);
    assert_eq!(b.read(|tx| Ok(tx.expect::<MoveRow>(&COPYSET)?)).state, MoveState::Cancelling);
    b.run(Command::EndMove { copyset: COPYSET, added: ReplicaId(3) }).unwrap();
    b.run(start(2, 1)).unwrap_err();
    b.run(start(2, 2)).unwrap();
}

#[test]
fn a_stale_survivor_loses_writes_although_its_log_names_two_voters() {
    let mut b = pair();
    let voters = vec![mds::VoterSet { replicas: vec![1, 2] }];
    let log = mds::ReplicaLog { replica: 2, term: 1, index: 9, voters, whole: true };
    let logs = [(ChunkserverId(2), vec![log])].into();
    let reports = ReplicaReports { logs, ..Default::default() };
    let lost = [ChunkserverId(1)];
    let dead = |b: &TestMachine| b.read(|tx| plan_loss(tx, &lost.into(), &reports)).dead;
    assert!(!dead(&b)[0].may_lose_writes);
    grant(&mut b, 1);
    let dead = dead(&b);
    assert!(dead[0].may_lose_writes);
    b.run(Command::Salvage(SalvageCommand::DeclareLost { chunkservers: lost.into(), dead }))
        .unwrap();
    assert_eq!(failover(&b), None);
}

#[test]
fn recovered_metadata_trusts_neither_replica_and_keeps_both() {
    for (voters, is_in_doubt) in [(&[1, 2][..], true), (&[2], false)] {
        let mut b = pair();
        b.create("a", GIB).unwrap();
        grant(&mut b, 2);
        let replica = Replica {
            copyset: COPYSET,
            replica: ReplicaId(2),
            rank: (true, 5000, 100),
            is_behind: false,
            is_salvaging: false,
            voters: voters.iter().map(|&n: &u32| (ReplicaId(n.into()), ChunkserverId(n))).collect(),
        };
        let host = Registration { id: ChunkserverId(2), ..registration(2) };
        let facts = [ChunkserverFacts { host, replicas: vec![replica], layers: vec![] }];
        let mut tx = Tx::new(&*b.store);
        let found = reconcile(&mut tx, &facts, 1, false, 5000).unwrap();
        assert_eq!(tx.expect::<FailoverRow>(&COPYSET).unwrap().sole, None);
        assert_eq!(tx.expect::<CopysetRow>(&COPYSET).unwrap().replicas.len(), 2);
        assert_eq!(found.unknown.iter().any(|it| it.ends_with(MAY_READ_ZEROS)), is_in_doubt);
    }
}
