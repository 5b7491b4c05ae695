//! The trash: what is deleted comes back as it was, keeps nothing for ever, and is in nobody's way.

use crate::command::Command;
use crate::layers::rows::{LayerRow, TaskRow};
use crate::layers::tasks;
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::snapshots::clones::RollbackPart;
use crate::snapshots::rows::{Consistency, SnapshotRow};
use crate::test_machine::{GIB, TestMachine};
use crate::volumes;
use crate::volumes::namespace;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::{DeletedSnapshotRow, DeletedVolumeRow, VolumeRow};
use crate::volumes::trash::TrashCommand;
use ogee_common::id::{CopysetId, VolumeId, VolumeSnapshotId};

const KEEP_MS: u64 = 5000;

fn run(b: &mut TestMachine, command: TrashCommand) -> Result<CommandOutcome, CommandRefusal> {
    b.run(Command::Trash(command))
}

fn trash_volume(
    b: &mut TestMachine,
    path: &str,
    takes: bool,
) -> Result<CommandOutcome, CommandRefusal> {
    run(b, TrashCommand::TrashVolume { path: path.into(), takes, keep_ms: KEEP_MS })
}

fn trash_snapshot(
    b: &mut TestMachine,
    path: &str,
    name: &str,
) -> Result<CommandOutcome, CommandRefusal> {
    run(b, TrashCommand::TrashSnapshot { path: path.into(), name: name.into(), keep_ms: KEEP_MS })
}

fn deleted_volumes(b: &TestMachine) -> Vec<VolumeId> {
    b.read(|tx| Ok(tx.scan::<DeletedVolumeRow>(&(), None, 100)?))
        .into_iter()
        .map(|(id, _)| id)
        .collect()
}

fn deleted_snapshots(b: &TestMachine) -> Vec<(VolumeSnapshotId, String)> {
    b.read(|tx| Ok(tx.scan::<DeletedSnapshotRow>(&(), None, 100)?))
        .into_iter()
        .map(|(id, row)| (id, row.name))
        .collect()
}

fn exists(b: &TestMachine, path: &str) -> bool {
    b.shared.read(|tx| namespace::volume(tx, path)).is_ok()
}

fn do_all_tasks(b: &mut TestMachine) {
    loop {
        let offered = b.read(|tx| tasks::of_copyset(tx, CopysetId(1)));
        if offered.is_empty() {
            return;
        }
        b.run(Command::TasksDone {
            done: offered.into_iter().map(|(id, _)| (id, CopysetId(1))).collect(),
        })
        .expect("done");
    }
}

/// Empties the trash in any order, as the leader does in the end; nothing at all is left.
fn empty(b: &mut TestMachine) {
    for _ in 0..5 {
        for volume in deleted_volumes(b) {
            // One that something else in the trash depends on waits for that.
            let _ = run(b, TrashCommand::PurgeVolume { volume });
        }
        for (snapshot, _) in deleted_snapshots(b) {
            run(b, TrashCommand::PurgeSnapshot { snapshot }).expect("purged");
        }
    }
    do_all_tasks(b);
    b.read(|tx| {
        assert_eq!(tx.scan::<VolumeRow>(&(), None, 10)?, []);
        assert_eq!(tx.scan::<SnapshotRow>(&(), None, 10)?, []);
        assert_eq!(tx.scan::<LayerRow>(&(), None, 10)?, []);
        assert_eq!(tx.scan::<TaskRow>(&(), None, 10)?, []);
        Ok(())
    });
}

/// A volume "f/a" with a segment, that nobody has attached.
fn written_volume() -> TestMachine {
    let mut b = TestMachine::with_pool(1);
    b.create("f/a", GIB).expect("create");
    b.attach("f/a", 1);
    b.allocate("f/a", 0, 1).expect("placed");
    let (volume, row) = b.row("f/a");
    b.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).expect("detach");
    b
}

#[test]
fn a_deleted_volume_comes_back_as_it_was() {
    let mut b = written_volume();
    let (volume, before) = b.row("f/a");
    trash_volume(&mut b, "f/a", false).expect("deleted");
    assert!(
        !exists(&b, "f/a")
            && matches!(
                trash_volume(&mut b, "f/a", false),
                Err(CommandRefusal::NoSuchVolume { .. })
            )
    );
    b.delete("f").expect("its folder is empty");
    // Nobody attaches it by its number either: a daemon that knows it must not serve it on.
    let attach = crate::test_machine::open(VolumeSelector::Number(volume), 1, None);
    assert_eq!(b.run(attach).err(), Some(CommandRefusal::VolumeGone));
    b.create("f/a", 2 * GIB).expect("another one of the name");
    let recover = |path: &str| TrashCommand::RecoverVolume { volume, path: path.into() };
    assert!(matches!(run(&mut b, recover("")), Err(CommandRefusal::PathTaken { .. })));
    run(&mut b, recover("g/b")).expect("back");
    let (again, after) = b.row("g/b");
    assert_eq!((again, after.layer, after.size_bytes), (volume, before.layer, GIB));
    assert_eq!(run(&mut b, recover("")).err(), Some(CommandRefusal::NotInTrash));
    b.attach("g/b", 2);
    assert!(matches!(trash_volume(&mut b, "g/b", false), Err(CommandRefusal::Attached { .. })));
    trash_volume(&mut b, "g/b", true).expect("whoever has it");
    trash_volume(&mut b, "f/a", false).expect("deleted");
    empty(&mut b);
}

#[test]
fn what_a_deleted_clone_depends_on_can_be_deleted_and_goes_after_it() {
    let mut b = written_volume();
    let info = b.snapshot("f/a", Some("s"), Consistency::Detached).expect("snapshot");
    b.clone_of(&info, "c").expect("clone");
    let (clone, _) = b.row("c");
    trash_volume(&mut b, "c", false).expect("deleted");
    trash_snapshot(&mut b, "f/a", "s").expect("its clone is in the trash");
    let (volume, _) = b.row("f/a");
    trash_volume(&mut b, "f/a", false).expect("deleted");
    run(&mut b, TrashCommand::PurgeVolume { volume }).expect("the clone keeps what it reads");
    run(&mut b, TrashCommand::RecoverVolume { volume: clone, path: String::new() }).expect("back");
    b.attach("c", 3);
    trash_volume(&mut b, "c", true).expect("deleted again");
    empty(&mut b);
}

#[test]
fn a_deleted_snapshot_comes_back_and_goes_in_the_end() {
    let mut b = written_volume();
    let info = b.snapshot("f/a", Some("s"), Consistency::Detached).expect("snapshot");
    trash_snapshot(&mut b, "f/a", "s").expect("deleted");
    b.run(Command::ReapSnapshot { snapshot: info.id }).expect("nothing is reaped");
    assert_eq!(deleted_snapshots(&b), [(info.id, "s".to_owned())]);
    assert!(b.rollback("f/a", "s").is_err());
    b.snapshot("f/a", Some("s"), Consistency::Detached).expect("another one of the name");
    let recover =
        |name: &str| TrashCommand::RecoverSnapshot { snapshot: info.id, name: name.into() };
    assert!(matches!(run(&mut b, recover("")), Err(CommandRefusal::SnapshotTaken { .. })));
    run(&mut b, recover("t")).expect("back");
    b.rollback("f/a", "t").expect("it is as it was");
    for name in ["s", "t"] {
        trash_snapshot(&mut b, "f/a", name).expect("deleted");
    }
    trash_volume(&mut b, "f/a", false).expect("deleted with its snapshots");
    empty(&mut b);
}

#[test]
fn a_rollback_can_be_taken_back() {
    let mut b = written_volume();
    b.snapshot("f/a", Some("good"), Consistency::Detached).expect("snapshot");
    let (_, before) = b.row("f/a");
    let rollback = |ends| {
        let part = RollbackPart {
            path: "f/a".into(),
            snapshot: "good".into(),
            ends,
            keep_ms: Some(KEEP_MS),
        };
        Command::RollbackVolumes { parts: vec![part] }
    };
    b.run(rollback(None)).expect("rolled back");
    assert!(
        b.row("f/a").1.epoch > before.epoch,
        "a daemon that served it before sees that it changed"
    );
    let [(kept, name)] = &deleted_snapshots(&b)[..] else { panic!("what the volume held is kept") };
    assert!(name.starts_with("before-good-"), "{name}");
    let row: SnapshotRow = b.read(|tx| Ok(tx.expect(kept)?));
    assert_eq!(row.layer, before.layer);
    do_all_tasks(&mut b);
    run(&mut b, TrashCommand::RecoverSnapshot { snapshot: *kept, name: "wanted".into() })
        .expect("back");
    b.rollback("f/a", "wanted").expect("as before");
    // A refused one keeps nothing.
    b.attach("f/a", 1);
    assert!(matches!(b.run(rollback(None)), Err(CommandRefusal::Attached { .. })));
    assert_eq!(deleted_snapshots(&b), []);
    let ends = Some(b.row("f/a").1.epoch);
    b.run(rollback(ends)).expect("taken");
    do_all_tasks(&mut b);
    for name in ["good", "wanted"] {
        trash_snapshot(&mut b, "f/a", name).expect("deleted");
    }
    trash_volume(&mut b, "f/a", false).expect("deleted");
    empty(&mut b);
}

#[test]
fn no_time_counts_twice_and_none_from_before_the_deletion() {
    let mut b = written_volume();
    trash_volume(&mut b, "f/a", false).expect("deleted");
    let retention = b.read(|tx| Ok(tx.all::<DeletedVolumeRow>()?))[0].1.retention;
    for _ in 0..2 {
        run(&mut b, TrashCommand::Tick { from_ms: 0, by_ms: u64::MAX }).expect("ticked");
    }
    let now_ms = b.read(volumes::trash_clock_ms);
    assert!(!retention.has_expired(now_ms + KEEP_MS - 1));
    assert!(retention.has_expired(now_ms + KEEP_MS));
}
