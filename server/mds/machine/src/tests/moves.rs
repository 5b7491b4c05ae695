//! Moves and chunkservers that are given up, by rule.

use crate::command::Command;
use crate::outcome::CommandOutcome;
use crate::placement::rows::{CopysetRow, HostedRow, MoveRow, MoveState, OutReason, OutRow};
use crate::placement::topology::Registration;
use crate::refusal::CommandRefusal;
use crate::test_machine::{TestMachine, register, registration};
use ogee_common::id::{ChunkserverId, CopysetId, ReplicaId};

const COPYSET: CopysetId = CopysetId(1);
const NEW: ChunkserverId = ChunkserverId(4);

fn bench() -> TestMachine {
    let mut b = TestMachine::with_pool(2);
    b.run(register(registration(4))).expect("a fourth");
    b
}

fn row(b: &TestMachine) -> CopysetRow {
    b.read(|tx| Ok(tx.expect(&COPYSET)?))
}

fn moving(b: &TestMachine) -> Option<MoveRow> {
    b.read(|tx| Ok(tx.get(&COPYSET)?))
}

fn hosted(b: &TestMachine, id: ChunkserverId) -> bool {
    b.read(|tx| Ok(tx.get::<HostedRow>(&(id, COPYSET))?.is_some()))
}

fn start(
    b: &mut TestMachine,
    removed: ReplicaId,
    to: ChunkserverId,
) -> Result<CommandOutcome, CommandRefusal> {
    let conf_epoch = row(b).conf_epoch;
    b.run(Command::StartMove { copyset: COPYSET, conf_epoch, removed: Some(removed), to })
}

#[test]
fn a_move_replaces_one_replica_by_one_with_a_new_id() {
    let mut b = bench();
    let before = row(&b);
    let lost = before.replicas[1];
    start(&mut b, lost.replica, NEW).expect("started");
    assert!(
        matches!(start(&mut b, before.replicas[0].replica, NEW), Err(CommandRefusal::PlanOutdated)),
        "one at a time"
    );
    let added = moving(&b).and_then(|m| m.added).expect("a move");
    assert_eq!((added.chunkserver, added.created), (NEW, false));
    assert!(
        added.replica > before.replicas.iter().map(|r| r.replica).max().expect("three"),
        "never used before"
    );
    assert_eq!(row(&b), before, "the members are the old ones until the group says otherwise");
    assert!(hosted(&b, NEW) && hosted(&b, lost.chunkserver));
    b.run(Command::ReplicasCreated { replicas: vec![(COPYSET, added.replica)] }).expect("created");
    assert!(moving(&b).and_then(|m| m.added).expect("a move").created);
    let other = ReplicaId(added.replica.0 + 1);
    b.run(Command::FinishMove { copyset: COPYSET, added: other })
        .expect("of another move: nothing");
    assert_eq!(row(&b), before);
    for _ in 0..2 {
        b.run(Command::FinishMove { copyset: COPYSET, added: added.replica })
            .expect("finished, or nothing");
        let after = row(&b);
        assert_eq!(after.conf_epoch, before.conf_epoch + 1);
        let ids = |row: &CopysetRow| row.replicas.iter().map(|r| r.replica).collect::<Vec<_>>();
        assert_eq!(
            ids(&after),
            vec![before.replicas[0].replica, added.replica, before.replicas[2].replica]
        );
        assert_eq!(moving(&b), None);
        assert!(hosted(&b, NEW) && !hosted(&b, lost.chunkserver));
    }
}

#[test]
fn a_replica_rebuilt_in_its_place_gets_a_new_id_and_its_chunkserver_keeps_the_copyset() {
    for through in [true, false] {
        let mut b = bench();
        let before = row(&b);
        let failed = before.replicas[1];
        start(&mut b, failed.replica, failed.chunkserver).expect("started");
        let added = moving(&b).and_then(|m| m.added).expect("a move");
        assert!(
            added.replica > before.replicas.iter().map(|r| r.replica).max().expect("three"),
            "never used before"
        );
        if through {
            b.run(Command::FinishMove { copyset: COPYSET, added: added.replica })
                .expect("finished");
            assert_eq!(row(&b).replicas[1].replica, added.replica);
        } else {
            b.run(Command::CancelMove { copyset: COPYSET, added: added.replica })
                .expect("cancelled");
            b.run(Command::EndMove { copyset: COPYSET, added: added.replica }).expect("ended");
            assert_eq!(row(&b), before);
        }
        assert_eq!(moving(&b), None);
        assert!(hosted(&b, failed.chunkserver), "it has the copyset as before");
    }
}

#[test]
fn a_cancelled_move_ends_as_the_group_decides() {
    for through in [false, true] {
        let mut b = bench();
        let before = row(&b);
        start(&mut b, before.replicas[1].replica, NEW).expect("started");
        let added = moving(&b).and_then(|m| m.added).expect("a move").replica;
        b.run(Command::EndMove { copyset: COPYSET, added }).expect("nothing: it was not cancelled");
        assert!(moving(&b).is_some());
        b.run(Command::CancelMove { copyset: COPYSET, added }).expect("cancelled");
        assert_eq!(moving(&b).expect("a move").state, MoveState::Cancelling);
        let end = if through {
            Command::FinishMove { copyset: COPYSET, added }
        } else {
            Command::EndMove { copyset: COPYSET, added }
        };
        b.run(end).expect("ended");
        assert_eq!(moving(&b), None);
        assert_eq!((row(&b) == before, hosted(&b, NEW)), (!through, through));
    }
}

#[test]
fn a_move_that_does_not_fit_is_refused() {
    let mut b = bench();
    let replicas = row(&b).replicas;
    let lost = replicas[1].replica;
    let outdated =
        |result| assert!(matches!(result, Err(CommandRefusal::PlanOutdated)), "{result:?}");
    outdated(start(&mut b, ReplicaId(999), NEW));
    outdated(start(&mut b, lost, replicas[0].chunkserver));
    outdated(b.run(Command::StartMove {
        copyset: COPYSET,
        conf_epoch: 9,
        removed: Some(lost),
        to: NEW,
    }));
    outdated(b.run(Command::StartMove {
        copyset: CopysetId(77),
        conf_epoch: 1,
        removed: Some(lost),
        to: NEW,
    }));
    assert!(matches!(
        start(&mut b, lost, ChunkserverId(9)),
        Err(CommandRefusal::NoSuchChunkserver(_))
    ));
    let same_zone = Registration { zone: registration(1).zone, ..registration(5) };
    b.run(register(same_zone)).expect("a fifth");
    outdated(start(&mut b, lost, ChunkserverId(5)));
    start(&mut b, replicas[0].replica, ChunkserverId(5))
        .expect("instead of the one in its zone it may");
    b.run(Command::SetOut { chunkserver: NEW, reason: Some(OutReason::Asked) }).expect("out");
    let other = b.run(Command::StartMove {
        copyset: CopysetId(2),
        conf_epoch: 1,
        removed: Some(ReplicaId(5)),
        to: NEW,
    });
    outdated(other);
}

#[test]
fn what_a_person_gave_up_stays_so_and_what_is_empty_can_be_forgotten() {
    let mut b = bench();
    let out = |b: &TestMachine, id| b.read(|tx| Ok(tx.get::<OutRow>(&id)?.map(|o| o.reason)));
    let set =
        |b: &mut TestMachine, chunkserver, reason| b.run(Command::SetOut { chunkserver, reason });
    set(&mut b, NEW, Some(OutReason::Asked)).expect("out");
    set(&mut b, NEW, Some(OutReason::Silent)).expect("out");
    assert_eq!(out(&b, NEW), Some(OutReason::Asked));
    set(&mut b, NEW, None).expect("in");
    assert_eq!(out(&b, NEW), None);
    assert!(matches!(
        set(&mut b, ChunkserverId(9), None),
        Err(CommandRefusal::NoSuchChunkserver(_))
    ));
    let remove =
        |b: &mut TestMachine, chunkserver| b.run(Command::RemoveChunkserver { chunkserver });
    assert!(
        matches!(remove(&mut b, NEW), Err(CommandRefusal::ChunkserverInUse { copysets: 0, .. })),
        "it is in"
    );
    set(&mut b, ChunkserverId(1), Some(OutReason::Silent)).expect("out");
    assert!(matches!(
        remove(&mut b, ChunkserverId(1)),
        Err(CommandRefusal::ChunkserverInUse { copysets: 2, .. })
    ));
    set(&mut b, NEW, Some(OutReason::Silent)).expect("out");
    remove(&mut b, NEW).expect("forgotten");
    remove(&mut b, NEW).expect("it is gone already");
    assert!(matches!(remove(&mut b, ChunkserverId(9)), Err(CommandRefusal::NoSuchChunkserver(_))));
    // The same disk is the same chunkserver.
    let again = Registration { id: NEW, ..registration(4) };
    assert!(matches!(b.run(register(again)), Ok(CommandOutcome::Claimed { id: NEW, .. })));
    assert_eq!(out(&b, NEW), Some(OutReason::Asked), "it was retired");
}

#[test]
fn the_chunkservers_of_a_drive_share_their_zone_and_fail_together() {
    use crate::chunkservers::disks::DiskCommand;
    use crate::chunkservers::rows::ChunkserverRow;

    let mut b = bench();
    for (n, host) in [(5, "h"), (6, "h"), (7, "cloned")] {
        let new = Registration { drive: "d".into(), host: host.into(), ..registration(n) };
        b.run(register(new)).expect("registered");
    }
    let ids = [4, 5, 6, 7].map(ChunkserverId);
    let zones = ids.map(|id| b.read(|tx| Ok(tx.expect::<ChunkserverRow>(&id)?)).zone);
    assert_eq!(zones, ["z4", "z6", "z6", "z7"]);

    let mut take_out = |reason| {
        let take_out = DiskCommand::TakeOut { id: ids[1], reason, judged: Box::default() };
        b.run(Command::Disk(take_out)).expect("taken out");
        let out = ids.map(|id| b.read(|tx| Ok(tx.has::<OutRow>(&id)?)));
        b.run(Command::SetOut { chunkserver: ids[1], reason: None }).expect("taken back");
        out
    };
    assert_eq!(take_out(OutReason::Flapping), [false, true, false, false]);
    assert_eq!(take_out(OutReason::Failing), [false, true, true, false]);
}
