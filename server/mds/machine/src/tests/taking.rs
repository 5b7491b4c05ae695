//! Commands that take a volume from its client: refused, they leave it where it is.

use crate::attach::AttachWay;
use crate::command::Command;
use crate::layers::rows::TaskKind;
use crate::layers::tasks;
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::snapshots::rows::Consistency;
use crate::test_machine::{GIB, TestMachine};
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::trash::TrashCommand;
use ogee_common::id::{AttachEpoch, CopysetId, VolumeId};

fn take_and_delete(bench: &mut TestMachine, path: &str) -> Result<CommandOutcome, CommandRefusal> {
    bench.run(Command::DeleteVolume { takes: true, path: path.into() })
}

#[test]
fn a_refused_deletion_leaves_the_volume_to_its_client() {
    let mut b = TestMachine::with_pool(1);
    let path = "a".into();
    let pool = String::new();
    b.run(Command::CreateVolume {
        path,
        size_bytes: GIB,
        create_parents: true,
        pool,
        options: Default::default(),
        labels: Default::default(),
    })
    .expect("create");
    b.snapshot("a", Some("s"), Consistency::Quiesced).expect("snapshot");
    b.attach("a", 1);
    let before = b.row("a");
    assert!(matches!(b.delete("a"), Err(CommandRefusal::Attached { .. })));
    assert_eq!(b.row("a"), before, "its client has it still");
    b.run(Command::DeleteSnapshot { path: "a".into(), name: "s".into() }).expect("delete");
    let Ok(CommandOutcome::Volume(taken)) = take_and_delete(&mut b, "a") else {
        panic!("nothing is in the way")
    };
    assert_eq!(
        (taken.id, taken.epoch),
        (before.0, before.1.epoch),
        "the leader has to tell that client"
    );
    assert!(matches!(take_and_delete(&mut b, "a"), Err(CommandRefusal::NoSuchVolume { .. })));
    // What nobody has, and folders, are deleted as ever.
    b.create("f/b", GIB).expect("create");
    assert!(matches!(take_and_delete(&mut b, "f"), Err(CommandRefusal::FolderNotEmpty { .. })));
    take_and_delete(&mut b, "f/b").expect("deleted");
    assert_eq!(take_and_delete(&mut b, "f"), Ok(CommandOutcome::Done));
}

#[test]
fn a_volume_is_attached_by_its_number_whatever_has_its_name() {
    let mut b = TestMachine::with_pool(1);
    b.create("a", GIB).expect("create");
    let epoch = b.attach("a", 1);
    let number = b.row("a").0;
    b.run(Command::RenameVolume {
        path: "a".into(),
        new_path: "old".into(),
        create_parents: false,
    })
    .expect("rename");
    b.create("a", GIB).expect("another one");
    b.attach("a", 2);
    let other = b.row("a");
    let attach = |volume, takes_over| {
        crate::test_machine::open(VolumeSelector::Number(volume), 1, takes_over)
    };
    let again = b.run(attach(number, Some(epoch)));
    let Ok(CommandOutcome::Attached(grant)) = again else { panic!("{again:?}") };
    assert_eq!(
        (grant.volume.id, &grant.volume.path[..], grant.epoch.0),
        (number, "old", epoch.0 + 1)
    );
    assert_eq!(b.row("a"), other, "the one with the old name was not touched");
    let late = crate::test_machine::open(VolumeSelector::Number(number), 3, Some(epoch));
    assert!(matches!(b.run(late), Err(CommandRefusal::Attached { .. })));
    assert!(matches!(b.run(attach(VolumeId(99), None)), Err(CommandRefusal::VolumeGone)));
}

/// A volume `a` with a segment and the client 1, whose epoch is 1.
fn attached() -> TestMachine {
    let mut b = TestMachine::with_pool(1);
    b.create("a", GIB).expect("create");
    b.attach("a", 1);
    b.allocate("a", 0, 1).expect("placed");
    b
}

fn steal(boot: u64) -> Command {
    let way = AttachWay::Open {
        ends: Some(AttachEpoch(1)),
        cancels: None,
        boot: Some(AttachEpoch(boot)),
    };
    Command::AttachVolume {
        volume: VolumeSelector::Path("a".into()),
        applicant: crate::test_machine::tool(2),
        way,
    }
}

const TAKE: Command =
    Command::TakeVolume { volume: VolumeId(1), ends: Some(AttachEpoch(1)), cancels: None };

#[test]
fn every_way_to_take_a_volume_fences_its_client() {
    let delete = Command::DeleteVolume { takes: true, path: "a".into() };
    let trash = TrashCommand::TrashVolume { path: "a".into(), takes: true, keep_ms: 1 };
    for command in [TAKE, steal(1), delete, Command::Trash(trash)] {
        let mut b = attached();
        b.run(command.clone()).expect("taken");
        let due = b.read(|tx| tasks::of_copyset(tx, CopysetId(1)));
        let kinds: Vec<_> = due.iter().map(|(_, task)| task.kind).collect();
        assert_eq!(kinds, [TaskKind::Fence(AttachEpoch(2))], "{command:?}");
    }
}

#[test]
fn a_command_that_expects_another_epoch_changes_nothing() {
    let mut b = attached();
    let before = b.row("a");
    assert!(matches!(b.run(steal(0)), Err(CommandRefusal::StaleGuest)));
    assert_eq!(b.row("a"), before);
    b.run(steal(1)).expect("as expected");
    assert!(matches!(b.run(TAKE), Err(CommandRefusal::Attached { .. })));
}

#[test]
fn after_a_rollback_nobody_attaches_while_an_earlier_client_can_write() {
    let mut b = attached();
    let info = b.snapshot("a", Some("s"), Consistency::Quiesced).expect("snapshot");
    b.run(Command::ConfirmSnapshot { snapshot: info.id }).expect("confirmed");
    b.run(TAKE).expect("taken");
    b.rollback("a", "s").expect("rolled back");
    assert!(matches!(b.try_attach("a", 2), Err(CommandRefusal::MaybeAttached { .. })));
}
