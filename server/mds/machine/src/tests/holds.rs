//! A switch to another pool needs its hold, and keeps the guest's rights.

use crate::Halt;
use crate::attach::{AttachWay, holds};
use crate::command::Command;
use crate::layers::rows::LayerRow;
use crate::refusal::{CommandRefusal, HoldFailure};
use crate::snapshots::rows::Consistency;
use crate::test_machine::{GIB, MoveWorker, TestMachine, tool};
use crate::tx::Tx;
use crate::{attach, layers};
use ogee_common::id::AttachEpoch;

const TOKEN: u64 = 7;
const WORKER: AttachEpoch = AttachEpoch(3 << 20);

fn held(is_attached: bool) -> TestMachine {
    let mut b = TestMachine::with_pool(1);
    let volume = b.create("a", GIB).expect("create").id;
    b.create("copy", GIB).expect("create");
    if is_attached {
        b.attach("a", 1);
    }
    b.run(Command::BeginHold { volume, token: TOKEN }).expect("hold");
    b
}

/// Why a switch would be refused now.
fn failure(b: &TestMachine) -> CommandRefusal {
    let head = b.row("copy").1.layer;
    let mut row = b.row("a").1;
    match holds::switch(&mut Tx::new(&*b.store), &mut row, TOKEN, head, WORKER) {
        Err(Halt::Refused(why)) => *why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_late_switch_is_refused_after_whatever_lets_somebody_write() {
    let (volume, row) = held(true).row("a");
    let migration = Command::BeginMigration { volume, to: tool(2), boot: None, replaces: None };
    for (command, why) in [
        (Command::EndHold { volume, token: TOKEN }, HoldFailure::Expired),
        (Command::BeginHold { volume, token: TOKEN + 1 }, HoldFailure::Expired),
        (Command::DetachVolume { volume, epoch: row.epoch, unclean: false }, HoldFailure::Changed),
        (migration, HoldFailure::Migrating),
    ] {
        let mut b = held(true);
        b.run(command).expect("a hold forbids nothing");
        assert_eq!(failure(&b), CommandRefusal::NotHeld(why));
    }
    let mut b = held(false);
    let epoch = b.attach("a", 1);
    b.run(Command::DetachVolume { volume, epoch, unclean: false }).expect("detach");
    assert_eq!(failure(&b), CommandRefusal::NotHeld(HoldFailure::Changed));
    let mut b = held(false);
    b.snapshot("a", Some("s"), Consistency::Detached).expect("snapshot");
    b.rollback("a", "s").expect("rollback");
    assert_eq!(failure(&b), CommandRefusal::NotHeld(HoldFailure::Expired));
}

#[test]
fn a_switch_fences_the_worker_but_continues_the_attach() {
    let b = held(true);
    let (id, before) = b.row("a");
    let head = b.row("copy").1.layer;
    let tx = &mut Tx::new(&*b.store);
    let mut row = before.clone();
    holds::switch(tx, &mut row, TOKEN, head, WORKER).expect("it is held");
    assert!(row.epoch > WORKER && row.epoch.continues(before.epoch));
    assert_eq!(row.boot, before.boot, "a saved guest may be restored");
    assert_eq!(tx.expect::<LayerRow>(&head).expect("a row").lineage, Some(before.layer));
    tx.put(&id, &row);
    attach::commands::detach(tx, id, before.epoch, false)
        .expect("its client knows no other epoch yet");
}

#[test]
fn a_client_that_a_recovery_forgot_cannot_detach_its_successor() {
    let b = held(false);
    let (id, mut row) = b.row("a");
    let forgotten = AttachEpoch(row.epoch.0 + 1);
    row.epoch = row.epoch.continued_above(row.epoch);
    let tx = &mut Tx::new(&*b.store);
    let way = AttachWay::Open { ends: None, cancels: None, boot: None };
    attach::commands::attach(tx, (id, row), &tool(2), way).expect("it is free");
    attach::commands::detach(tx, id, forgotten, false).expect_err("fenced");
}

#[test]
fn the_old_head_counts_as_read_until_its_copysets_have_sealed_it() {
    let mut b = TestMachine::with_pool(1);
    b.create("a", GIB).expect("create");
    b.add_second_pool(1);
    b.attach("a", 1);
    b.allocate("a", 0, 1).expect("placed");
    for pool in ["q", "p"] {
        let mut worker = MoveWorker::start(&mut b, "a", pool);
        let step = worker.reach_head(&mut b);
        worker.finish(&mut b, &step).expect("the switch");
        let head = b.row("a").1.layer;
        assert!(b.read(|tx| layers::is_read_in_former_pool(tx, head)));
        b.finish_tasks();
        assert!(!b.read(|tx| layers::is_read_in_former_pool(tx, head)));
    }
}
