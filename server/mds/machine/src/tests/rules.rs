//! One test per rule of the state machine.

use crate::Step;
use crate::command::{Command, Envelope};
use crate::layers::rows::{LayerRow, SegmentRow, TaskEffect, TaskKind, TaskRow};
use crate::layers::{flatten, tasks};
use crate::limits::FLATTEN_DEPTH;
use crate::outcome::CommandOutcome;
use crate::placement::rows::CopysetRow;
use crate::placement::topology;
use crate::placement::topology::Registration;
use crate::refusal::CommandRefusal;
use crate::row::Row as _;
use crate::snapshots::clones::RollbackPart;
use crate::snapshots::rows::{Consistency, SnapshotState};
use crate::test_machine::{CLUSTER, GIB, TestMachine, register, registration};
use crate::volumes::info;
use crate::volumes::info::{Listing, ListingEntry};
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::VolumeRow;
use crate::{attach, layers, snapshots};
use ogee_common::id::{
    AttachEpoch, ChunkserverId, CopysetId, LayerId, ReplicaId, SegmentIndex, VolumeSeq,
};
use ogee_common::limits::ANCESTRY_DEPTH_MAX;
use ogee_proto::data::{NOBODY_READS, SEALED_PERMANENTLY};

fn all_tasks(bench: &TestMachine) -> Vec<TaskRow> {
    bench.read(|tx| Ok(tx.scan::<TaskRow>(&(), None, 1000)?.into_iter().map(|(_, t)| t).collect()))
}

fn do_all_tasks(bench: &mut TestMachine, copysets: u32) {
    loop {
        let mut done = vec![];
        for copyset in (1..=copysets).map(CopysetId) {
            done.extend(
                bench
                    .read(|tx| tasks::of_copyset(tx, copyset))
                    .into_iter()
                    .map(|(id, _)| (id, copyset)),
            );
        }
        if done.is_empty() {
            return;
        }
        bench.run(Command::TasksDone { done }).expect("done");
    }
}

fn layer(bench: &TestMachine, id: LayerId) -> LayerRow {
    bench.read(|tx| Ok(tx.expect(&id)?))
}

fn segment(bench: &TestMachine, id: LayerId, index: u32) -> Option<SegmentRow> {
    let row = layer(bench, id);
    bench
        .read(|tx| layers::placement(tx, id, &row, SegmentIndex(index), 1))
        .remove(&SegmentIndex(index))
}

#[test]
fn names_are_checked_where_they_matter() {
    let mut b = TestMachine::with_pool(2);
    b.create("f/a", GIB).expect("create");
    assert!(matches!(b.create("f/a", GIB), Err(CommandRefusal::PathTaken { .. })));
    assert!(matches!(b.create("f", GIB), Err(CommandRefusal::PathTaken { .. })));
    assert!(matches!(b.create("f/a/x", GIB), Err(CommandRefusal::NotAFolder { .. })));
    let create = |path: &str, size_bytes, pool: &str| Command::CreateVolume {
        path: path.into(),
        size_bytes,
        create_parents: false,
        pool: pool.into(),
        options: Default::default(),
        labels: Default::default(),
    };
    assert!(matches!(b.run(create("no/x", GIB, "")), Err(CommandRefusal::NoSuchFolder { .. })));
    assert!(matches!(b.run(create("x", GIB + 1, "")), Err(CommandRefusal::BadSize { .. })));
    assert!(matches!(b.run(create("x", 0, "")), Err(CommandRefusal::BadSize { .. })));
    assert!(matches!(b.run(create("x", GIB, "none")), Err(CommandRefusal::NoSuchPool { .. })));
    b.run(create("x", GIB, "p")).expect("create");
    assert!(matches!(b.delete("f"), Err(CommandRefusal::FolderNotEmpty { .. })));
    assert!(matches!(b.delete("nothing"), Err(CommandRefusal::NoSuchVolume { .. })));
    b.run(Command::DeleteVolume { path: "x".into(), takes: false }).expect("delete");
    b.delete("f/a").expect("delete");
    b.delete("f").expect("an empty folder");
    assert_eq!(TestMachine::empty().create("a", GIB), Err(CommandRefusal::NoPool));
}

#[test]
fn volumes_only_grow() {
    let mut b = TestMachine::with_pool(1);
    b.create("a", 2 * GIB).expect("create");
    let extend = |size_bytes| Command::ExtendVolume { path: "a".into(), size_bytes };
    b.run(extend(3 * GIB)).expect("grow");
    b.run(extend(3 * GIB)).expect("the same again");
    assert!(matches!(b.run(extend(GIB)), Err(CommandRefusal::Shrink { .. })));
    assert!(matches!(b.run(extend(3 * GIB + 511)), Err(CommandRefusal::BadSize { .. })));
    assert_eq!(b.row("a").1.size_bytes, 3 * GIB);
}

#[test]
fn listings_page_in_path_order() {
    let mut b = TestMachine::with_pool(1);
    for path in ["b", "f/a", "f/g/x", "f/g/y", "f/z", "h"] {
        b.create(path, GIB).expect("create");
    }
    let list = |directory: &str, recursive: bool, start_after: &str, limit: usize| {
        let listing = Listing { directory, recursive, start_after, limit };
        let (found, more) = b.read(|tx| info::list(tx, &listing));
        let name = |l: ListingEntry| match l {
            ListingEntry::Folder(path) => path + "/",
            ListingEntry::Volume(info, _) => info.path,
        };
        (found.into_iter().map(name).collect::<Vec<_>>(), more)
    };
    let all = ["b", "f/", "f/a", "f/g/", "f/g/x", "f/g/y", "f/z", "h"];
    assert_eq!(list("", true, "", 100), (all.map(String::from).to_vec(), false));
    for (at, after) in all.iter().enumerate() {
        for limit in 1..4 {
            let rest = &all[at + 1..];
            let expected: Vec<String> = rest.iter().take(limit).map(ToString::to_string).collect();
            let after = after.trim_end_matches('/');
            assert_eq!(
                list("", true, after, limit),
                (expected, rest.len() > limit),
                "after {after}"
            );
        }
    }
    assert_eq!(list("", false, "", 10).0, ["b", "f/", "h"]);
    assert_eq!(list("f", false, "f/a", 10).0, ["f/g/", "f/z"]);
    assert_eq!(list("f/g", true, "", 1), (vec!["f/g/x".to_owned()], true));
}

#[test]
fn a_quiesced_snapshot_is_ready_when_confirmed_and_stops_placement_until_then() {
    let mut b = TestMachine::with_pool(4);
    b.create("a", 4 * GIB).expect("create");
    b.attach("a", 1);
    b.allocate("a", 0, 1).expect("placed");
    let info = b.snapshot("a", Some("s"), Consistency::Quiesced).expect("snapshot");
    assert!(info.confirming && !info.ready);
    assert!(matches!(b.allocate("a", 1, 2), Err(CommandRefusal::SnapshotInProgress)));
    b.allocate("a", 0, 3).expect("what is placed stays known");
    let confirm = Command::ConfirmSnapshot { snapshot: info.id };
    let again = crate::test_machine::snapshot(b.run(confirm.clone())).expect("confirmed");
    assert!(again.ready && again.consistency == Consistency::Quiesced);
    assert_eq!(crate::test_machine::snapshot(b.run(confirm)), Ok(again));
    b.allocate("a", 1, 2).expect("placed");
    assert!(all_tasks(&b).is_empty());
}

#[test]
fn a_snapshot_needs_the_state_that_the_leader_saw() {
    let mut b = TestMachine::with_pool(1);
    b.create("a", GIB).expect("create");
    let (volume, row) = b.row("a");
    let expected = b.read(|tx| attach::expected(tx, &row));
    b.attach("a", 1);
    let command = |consistency| Command::CreateSnapshot {
        volume,
        name: Some("s".into()),
        expected,
        consistency,
    };
    assert!(matches!(b.run(command(Consistency::Detached)), Err(CommandRefusal::Moved { .. })));
    assert!(matches!(b.run(command(Consistency::Quiesced)), Err(CommandRefusal::Moved { .. })));
    let before = b.rows().len();
    assert!(b.run(command(Consistency::Bypassed)).is_err());
    assert_eq!(b.rows().len(), before, "a refusal changes nothing");
}

#[test]
fn a_bypassed_snapshot_waits_for_every_copyset_and_new_segments_are_sealed_first() {
    let mut b = TestMachine::with_pool(5);
    b.create("a", 4 * GIB).expect("create");
    b.attach("a", 1);
    b.allocate("a", 0, 1).expect("placed");
    b.allocate("a", 1, 2).expect("placed");
    let info = b.snapshot("a", Some("s"), Consistency::Bypassed).expect("snapshot");
    assert!(!info.ready && !info.confirming);
    assert!(matches!(b.clone_of(&info, "c"), Err(CommandRefusal::NotReady { .. })));
    assert!(matches!(b.rollback("a", "s"), Err(CommandRefusal::NotReady { .. })));
    let (volume, row) = b.row("a");
    let Ok(CommandOutcome::Segment { sealing: Some(task), .. }) = b.allocate("a", 2, 3) else {
        panic!("not sealed")
    };
    let expected = TaskRow {
        layer: row.layer,
        kind: TaskKind::Seal(VolumeSeq(2)),
        effect: TaskEffect::SegmentOpen(SegmentIndex(2)),
        remaining: 1,
    };
    assert_eq!(b.read(|tx| Ok(tx.expect::<TaskRow>(&task)?)), expected);
    let done = |b: &mut TestMachine, copyset| {
        let tasks = b.read(|tx| tasks::of_copyset(tx, CopysetId(copyset)));
        let done = tasks.into_iter().map(|(id, _)| (id, CopysetId(copyset))).collect();
        b.run(Command::TasksDone { done }).expect("done");
        b.read(|tx| Ok(snapshots::named(tx, volume, "a", "s")?.1.state))
    };
    assert!(matches!(done(&mut b, 1), SnapshotState::Sealing(_)));
    assert!(matches!(done(&mut b, 1), SnapshotState::Sealing(_)), "a repeated report counts once");
    assert_eq!(done(&mut b, 2), SnapshotState::Ready);
    assert_eq!(segment(&b, row.layer, 2).and_then(|s| s.sealing), Some(task));
    done(&mut b, 3);
    assert_eq!(segment(&b, row.layer, 2).and_then(|s| s.sealing), None);
    assert!(all_tasks(&b).is_empty());
}

#[test]
fn an_attach_that_did_not_end_makes_snapshots_seal() {
    let mut b = TestMachine::with_pool(2);
    b.create("a", GIB).expect("create");
    let first = b.attach("a", 1);
    b.allocate("a", 0, 1).expect("placed");
    let second = b.attach("a", 2);
    assert!(second > first);
    let (volume, row) = b.row("a");
    let refused = b.allocate_as(volume, first, row.layer, 0, 1);
    assert_eq!(refused, Err(CommandRefusal::Fenced { given: first, current: second }));
    assert!(matches!(
        b.run(Command::DetachVolume { volume, epoch: first, unclean: false }),
        Err(CommandRefusal::Fenced { .. })
    ));
    b.run(Command::DetachVolume { volume, epoch: second, unclean: false }).expect("detach");
    let info = b.snapshot("a", Some("s"), Consistency::Quiesced).expect("snapshot");
    assert!(!info.ready, "the first client may still write");
    do_all_tasks(&mut b, 2);
    assert_eq!(
        b.read(|tx| Ok(snapshots::named(tx, volume, "a", "s")?.1.state)),
        SnapshotState::Ready
    );
}

#[test]
fn a_detach_that_gave_writes_up_makes_snapshots_seal() {
    let mut b = TestMachine::with_pool(2);
    b.create("a", GIB).expect("create");
    let epoch = b.attach("a", 1);
    b.allocate("a", 0, 1).expect("placed");
    let (volume, _) = b.row("a");
    b.run(Command::DetachVolume { volume, epoch, unclean: true }).expect("detach");
    // The answer was lost and the client says it again; a clean one cannot take it back.
    b.run(Command::DetachVolume { volume, epoch, unclean: false }).expect("repeated");
    let info = b.snapshot("a", Some("s"), Consistency::Quiesced).expect("snapshot");
    assert!(!info.ready, "a write that was given up may still land");
    do_all_tasks(&mut b, 2);
    assert_eq!(
        b.read(|tx| Ok(snapshots::named(tx, volume, "a", "s")?.1.state)),
        SnapshotState::Ready
    );
}

#[test]
fn attaches_exclude_each_other() {
    let mut b = TestMachine::with_pool(1);
    b.create("a", GIB).expect("create");
    let epoch = b.attach("a", 1);
    let attach =
        |takes_over| crate::test_machine::open(VolumeSelector::Path("a".into()), 2, takes_over);
    assert!(
        matches!(b.run(attach(None)), Err(CommandRefusal::Attached { by, .. }) if by == "client 1")
    );
    assert!(matches!(
        b.run(attach(Some(AttachEpoch(epoch.0 + 9)))),
        Err(CommandRefusal::Attached { .. })
    ));
    assert!(matches!(b.delete("a"), Err(CommandRefusal::Attached { .. })));
    b.run(attach(Some(epoch))).expect("taken over");
    let (volume, row) = b.row("a");
    b.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).expect("detach");
    assert!(b.attach("a", 1) > row.epoch, "an epoch is never given out again");
}

#[test]
fn a_clone_refers_to_placements_and_writes_few_rows_whatever_its_size() {
    let mut b = TestMachine::with_pool(8);
    let size = 64 * GIB;
    b.create("golden", size).expect("create");
    b.attach("golden", 1);
    for index in 0..64 {
        b.allocate("golden", index, index % 8 + 1).expect("placed");
    }
    let (volume, row) = b.row("golden");
    b.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).expect("detach");
    let snapshot = b.snapshot("golden", Some("v1"), Consistency::Quiesced).expect("snapshot");
    let segments = SegmentRow::TABLE.number;
    let before = (b.rows().len(), b.count(segments));
    let clone = b.clone_of(&snapshot, "vm/disk0").expect("clone");
    assert_eq!(b.count(segments), before.1);
    assert!(b.rows().len() <= before.0 + 8, "a clone writes a fixed number of rows");
    assert_eq!((clone.allocated_segments, clone.size_bytes, clone.depth), (64, size, 1));
    assert_eq!(clone.parent, "golden@v1");
    for index in 0..64 {
        assert_eq!(segment(&b, clone.layer, index), segment(&b, row.layer, index));
    }
    let mine = b.snapshot("vm/disk0", Some("s"), Consistency::Quiesced).expect("snapshot");
    let before = b.rows().len();
    let back = b.rollback("vm/disk0", "s").expect("rollback");
    // Beside them two tasks, which every copyset does once: one refuses those who read the old
    // head, one frees it.
    let tasks = 2 * (1 + 8);
    assert!(b.rows().len() <= before + 8 + tasks, "a rollback writes a fixed number of rows");
    assert_eq!((back.allocated_segments, back.depth, mine.clones), (64, 2, 0));
}

#[test]
fn what_an_ancestor_places_later_is_not_seen_below() {
    let mut b = TestMachine::with_pool(8);
    b.create("a", 4 * GIB).expect("create");
    b.attach("a", 1);
    b.allocate("a", 0, 1).expect("placed");
    let info = b.snapshot("a", Some("s"), Consistency::Quiesced).expect("snapshot");
    b.run(Command::ConfirmSnapshot { snapshot: info.id }).expect("ready");
    let clone = b.clone_of(&info, "c").expect("clone");
    b.attach("c", 2);
    b.allocate("a", 1, 5).expect("placed by the parent after the clone");
    assert_eq!(segment(&b, clone.layer, 1), None);
    let Ok(CommandOutcome::Segment { copysets, .. }) = b.allocate("c", 0, 7) else {
        panic!("refused")
    };
    assert_eq!(copysets[0], CopysetId(1), "the clone's chunk lies where the parent's does");
    let Ok(CommandOutcome::Segment { copysets, .. }) = b.allocate("c", 1, 7) else {
        panic!("refused")
    };
    assert_eq!(copysets[0], CopysetId(7), "the parent had nothing there");
}

/// A volume "a" with a segment, that nobody has attached.
fn written_volume() -> TestMachine {
    let mut b = TestMachine::with_pool(2);
    b.create("a", GIB).expect("create");
    b.attach("a", 1);
    b.allocate("a", 0, 1).expect("placed");
    let (volume, row) = b.row("a");
    b.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).expect("detach");
    b
}

#[test]
fn deleting_a_snapshot_merges_into_the_next_seq_that_is_needed() {
    let mut b = written_volume();
    for name in ["s1", "s2", "s3"] {
        b.snapshot("a", Some(name), Consistency::Quiesced).expect("snapshot");
    }
    let delete = |name: &str| Command::DeleteSnapshot { path: "a".into(), name: name.into() };
    for name in ["s2", "s3", "s1"] {
        b.run(delete(name)).expect("delete");
    }
    assert!(matches!(b.run(delete("s1")), Err(CommandRefusal::NoSuchSnapshot { .. })));
    let drop_version = |after, seq, next| TaskKind::DropVersion {
        after: VolumeSeq(after),
        seq: VolumeSeq(seq),
        next: VolumeSeq(next),
    };
    let kinds: Vec<_> = all_tasks(&b).into_iter().map(|t| t.kind).collect();
    assert_eq!(kinds, [drop_version(1, 2, 3), drop_version(1, 3, 4), drop_version(0, 1, 4)]);
    let offered = b.read(|tx| tasks::of_copyset(tx, CopysetId(1)));
    assert_eq!(offered.len(), 1, "one after the other in one copyset");
    assert_eq!(offered[0].1.kind, drop_version(1, 2, 3));
    do_all_tasks(&mut b, 2);
    assert!(all_tasks(&b).is_empty());
}

/// Who still reads a deleted clone must be refused, not find zeros where the parent was.
#[test]
fn a_layer_goes_before_what_it_reads_through() {
    let mut b = written_volume();
    let hidden = b.snapshot("a", None, Consistency::Detached).expect("snapshot");
    b.clone_of(&hidden, "c").expect("clone");
    b.delete("c").expect("delete the clone, and with it the hidden snapshot");
    let offered = |b: &TestMachine| -> Vec<(u64, TaskKind)> {
        b.read(|tx| tasks::of_copyset(tx, CopysetId(1)))
            .into_iter()
            .map(|(id, t)| (id, t.kind))
            .collect()
    };
    let merge =
        TaskKind::DropVersion { after: VolumeSeq(0), seq: VolumeSeq(1), next: VolumeSeq(2) };
    assert_eq!(all_tasks(&b).len(), 2);
    let first = offered(&b);
    assert_eq!(first.iter().map(|(_, kind)| *kind).collect::<Vec<_>>(), [TaskKind::DropLayer]);
    b.delete("a").expect("delete the source");
    assert_eq!(offered(&b), first, "that waits as well");
    b.create("z", GIB).expect("create");
    b.attach("z", 1);
    b.allocate("z", 0, 1).expect("placed");
    let (volume, row) = b.row("z");
    b.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).expect("detach");
    b.delete("z").expect("delete");
    assert_eq!(offered(&b).len(), 2, "a younger volume reads through none of them");
    b.run(Command::TasksDone { done: vec![(first[0].0, CopysetId(1))] }).expect("done");
    assert!(
        offered(&b).iter().any(|(_, kind)| *kind == merge),
        "here the clone is gone, wherever else it is"
    );
    do_all_tasks(&mut b, 2);
    assert!(all_tasks(&b).is_empty());
}

#[test]
fn a_rollback_has_the_readers_of_the_old_head_refused_and_holds_up_no_attach() {
    let mut b = written_volume();
    b.snapshot("a", Some("s"), Consistency::Detached).expect("snapshot");
    let (volume, before) = b.row("a");
    b.rollback("a", "s").expect("rollback");
    let seal =
        |t: &TaskRow| (t.layer, t.kind) == (before.layer, TaskKind::Seal(SEALED_PERMANENTLY));
    assert_eq!(all_tasks(&b).iter().filter(|t| seal(t)).count(), 1);
    assert!(b.read(|tx| layers::is_fenced(tx, volume)), "nobody was attached");
    b.try_attach("a", 1).expect("attach");
    let once = all_tasks(&b).len();
    b.snapshot("a", Some("t"), Consistency::Quiesced).expect("snapshot");
    b.rollback("a", "s").expect("rollback");
    assert!(
        all_tasks(&b).len() > once && !b.read(|tx| layers::is_fenced(tx, volume)),
        "now somebody was"
    );
    do_all_tasks(&mut b, 2);
    assert!(all_tasks(&b).is_empty() && b.read(|tx| layers::is_fenced(tx, volume)));
}

/// What was written after the newest snapshot of a layer that the volume has left is read by
/// nobody.
#[test]
fn what_a_rollback_leaves_behind_is_freed() {
    let mut b = written_volume();
    for name in ["s", "t"] {
        b.snapshot("a", Some(name), Consistency::Detached).expect("snapshot");
    }
    let (_, before) = b.row("a");
    b.rollback("a", "s").expect("rollback");
    let behind = |after| TaskKind::DropVersion {
        after: VolumeSeq(after),
        seq: VolumeSeq(3),
        next: NOBODY_READS,
    };
    let of_old = |b: &TestMachine| -> Vec<_> {
        all_tasks(b).into_iter().filter(|t| t.layer == before.layer).map(|t| t.kind).collect()
    };
    assert_eq!(
        of_old(&b),
        [TaskKind::Seal(SEALED_PERMANENTLY), behind(2)],
        "its last writer is refused first"
    );
    let offered = b.read(|tx| tasks::of_copyset(tx, CopysetId(1)));
    assert!(offered.iter().all(|(_, t)| t.kind != behind(2)), "not while somebody may write there");
    do_all_tasks(&mut b, 2);
    b.run(Command::DeleteSnapshot { path: "a".into(), name: "t".into() }).expect("delete");
    assert_eq!(
        of_old(&b),
        [TaskKind::Seal(SEALED_PERMANENTLY), behind(1)],
        "now also what was written before t"
    );
    do_all_tasks(&mut b, 2);
}

/// A merge may take an hour: nothing that a guest or a deletion waits for stands behind it.
#[test]
fn seals_and_deletions_do_not_wait_for_merges() {
    let mut b = written_volume();
    for name in ["s1", "s2"] {
        b.snapshot("a", Some(name), Consistency::Detached).expect("snapshot");
    }
    for name in ["s1", "s2"] {
        b.run(Command::DeleteSnapshot { path: "a".into(), name: name.into() }).expect("delete");
    }
    let offered = |b: &TestMachine| -> Vec<TaskKind> {
        b.read(|tx| tasks::of_copyset(tx, CopysetId(1))).into_iter().map(|(_, t)| t.kind).collect()
    };
    let merge =
        TaskKind::DropVersion { after: VolumeSeq(0), seq: VolumeSeq(1), next: VolumeSeq(2) };
    assert_eq!(offered(&b), [merge], "the other one waits for it");
    b.attach("a", 1);
    b.snapshot("a", Some("s3"), Consistency::Bypassed).expect("snapshot");
    assert_eq!(offered(&b), [merge, TaskKind::Seal(VolumeSeq(4))]);
    let (volume, row) = b.row("a");
    b.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).expect("detach");
    b.run(Command::DeleteSnapshot { path: "a".into(), name: "s3".into() }).expect("delete");
    b.delete("a").expect("delete");
    assert_eq!(
        offered(&b),
        [merge, TaskKind::Seal(VolumeSeq(4))],
        "what is deleted was sealed before"
    );
    let seals = |copyset| {
        b.read(|tx| tasks::of_copyset(tx, copyset))
            .into_iter()
            .filter(|(_, t)| matches!(t.kind, TaskKind::Seal(_)))
    };
    let done = [1, 2]
        .map(CopysetId)
        .into_iter()
        .flat_map(|copyset| seals(copyset).map(move |(id, _)| (id, copyset)))
        .collect();
    b.run(Command::TasksDone { done }).expect("done");
    assert_eq!(offered(&b), [merge, TaskKind::DropLayer]);
    do_all_tasks(&mut b, 2);
    assert!(all_tasks(&b).is_empty());
}

#[test]
fn a_clone_of_a_live_volume_keeps_its_hidden_snapshot_as_long_as_it_lives() {
    let mut b = TestMachine::with_pool(1);
    b.create("a", GIB).expect("create");
    let hidden = b.snapshot("a", None, Consistency::Quiesced).expect("snapshot");
    assert_eq!(hidden.name, format!(".clone-{}", hidden.id.0));
    b.clone_of(&hidden, "c").expect("clone");
    assert_eq!(b.row("a").1.snapshots, 0);
    assert!(b.read(|tx| info::snapshots(tx, "a")).is_empty());
    b.delete("c").expect("delete");
    assert_eq!(b.snapshot("a", None, Consistency::Quiesced).expect("a second").name, ".clone-2");
    b.delete("a").expect("hidden snapshots without clones go along");
    assert_eq!(b.read(|tx| Ok(tx.scan::<VolumeRow>(&(), None, 9)?.len())), 0);
    assert_eq!(b.read(|tx| Ok(tx.scan::<LayerRow>(&(), None, 9)?.len())), 0);
}

#[test]
fn a_volume_that_was_rolled_back_can_lose_its_snapshot_and_itself() {
    let mut b = TestMachine::with_pool(2);
    b.create("a", GIB).expect("create");
    b.attach("a", 1);
    b.allocate("a", 0, 2).expect("placed");
    let (volume, row) = b.row("a");
    b.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).expect("detach");
    b.snapshot("a", Some("s"), Consistency::Quiesced).expect("snapshot");
    b.run(Command::ExtendVolume { path: "a".into(), size_bytes: 2 * GIB }).expect("grow");
    let back = b.rollback("a", "s").expect("rollback");
    assert_eq!(back.size_bytes, GIB, "the size goes back too");
    assert_eq!(b.read(|tx| info::snapshots(tx, "a")).len(), 1, "the snapshot stays listed");
    b.run(Command::DeleteSnapshot { path: "a".into(), name: "s".into() }).expect("delete");
    assert!(b.read(|tx| info::snapshots(tx, "a")).is_empty());
    b.snapshot("a", Some("s"), Consistency::Quiesced).expect("the name is free");
    b.run(Command::DeleteSnapshot { path: "a".into(), name: "s".into() }).expect("delete");
    b.delete("a").expect("delete");
    do_all_tasks(&mut b, 2);
    assert_eq!(b.read(|tx| Ok(tx.scan::<LayerRow>(&(), None, 9)?.len())), 0);
}

#[test]
fn rollback_with_a_client_needs_its_consent_and_fences_it() {
    let mut b = TestMachine::with_pool(1);
    b.create("a", GIB).expect("create");
    b.snapshot("a", Some("s"), Consistency::Quiesced).expect("snapshot");
    let epoch = b.attach("a", 1);
    let refused = b.run(Command::RollbackVolumes {
        parts: vec![RollbackPart {
            path: "a".into(),
            snapshot: "s".into(),
            ends: None,
            keep_ms: None,
        }],
    });
    assert!(matches!(refused, Err(CommandRefusal::Attached { .. })));
    let back = b.rollback("a", "s").expect("rollback");
    assert!(back.epoch > epoch && back.attached_by.is_none());
    // The client wrote nowhere yet, so there is no copyset to fence it in.
    let volume = b.row("a").0;
    assert!(b.read(|tx| layers::is_fenced(tx, volume)));
}

#[test]
fn rollback_from_a_client_fences_it_in_every_copyset_of_the_old_head() {
    let mut b = TestMachine::with_pool(2);
    b.create("a", GIB).expect("create");
    b.snapshot("a", Some("s"), Consistency::Quiesced).expect("snapshot");
    b.attach("a", 1);
    b.allocate("a", 0, 1).expect("a segment");
    let volume = b.row("a").0;
    b.rollback("a", "s").expect("rollback");
    assert!(!b.read(|tx| layers::is_fenced(tx, volume)));
    // Nobody else writes meanwhile, whatever became of the leader that took the volume.
    assert!(matches!(b.try_attach("a", 2), Err(CommandRefusal::MaybeAttached { .. })));
    do_all_tasks(&mut b, 2);
    assert!(b.read(|tx| layers::is_fenced(tx, volume)));
    b.attach("a", 2);
    let epoch = b.row("a").1.epoch;
    b.run(Command::DetachVolume { volume, epoch, unclean: false }).expect("detach");
    // Without a client nothing is fenced.
    b.rollback("a", "s").expect("rollback");
    assert!(b.read(|tx| layers::is_fenced(tx, volume)));
}

#[test]
fn ancestry_has_an_end() {
    let mut b = TestMachine::with_pool(1);
    b.create("a", GIB).expect("create");
    let mut refused = None;
    for n in 0..=ANCESTRY_DEPTH_MAX {
        let name = format!("s{n}");
        b.snapshot("a", Some(&name), Consistency::Quiesced).expect("snapshot");
        refused = b.rollback("a", &name).err();
    }
    assert_eq!(refused, Some(CommandRefusal::TooDeep { depth: 65 }));
    assert_eq!(layer(&b, b.row("a").1.layer).depth, 64);
}

/// Before, whoever had rolled back 64 times could use neither the volume's snapshots nor roll back
/// any more.
#[test]
fn the_cluster_shortens_a_long_chain_and_every_snapshot_can_be_used_again() {
    let mut b = TestMachine::with_pool(2);
    b.create("a", GIB).expect("create");
    b.attach("a", 1);
    b.allocate("a", 0, 1).expect("placed");
    let (volume, row) = b.row("a");
    b.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).expect("detach");
    let names: Vec<_> = (0..ANCESTRY_DEPTH_MAX).map(|n| format!("s{n}")).collect();
    for name in &names {
        b.snapshot("a", Some(name), Consistency::Detached).expect("snapshot");
        b.rollback("a", name).expect("rollback");
    }
    b.snapshot("a", Some("last"), Consistency::Detached).expect("snapshot");
    assert!(matches!(b.rollback("a", "last"), Err(CommandRefusal::TooDeep { .. })));
    let due = |b: &TestMachine| {
        b.read(|tx| {
            let layers = tx.scan::<LayerRow>(&(), None, 1000)?;
            layers
                .into_iter()
                .filter_map(|(id, _)| {
                    flatten::is_due(tx, id).map(|due| due.then_some(id)).transpose()
                })
                .collect::<Step<Vec<_>>>()
        })
    };
    let layers = due(&b);
    assert_eq!(layers.len(), 1, "one place is enough");
    for _ in 0..2 {
        b.run(Command::FlattenLayer { layer: layers[0] }).expect("flatten");
    }
    assert_eq!(due(&b), [], "it is in progress");
    do_all_tasks(&mut b, 2);
    let deepest = b.read(|tx| {
        let layers = tx.scan::<LayerRow>(&(), None, 1000)?;
        layers.iter().map(|(_, row)| layers::depth(tx, row)).collect::<Step<Vec<_>>>()
    });
    assert_eq!(deepest.into_iter().max(), Some(FLATTEN_DEPTH), "the newest layer");
    b.rollback("a", "last").expect("rollback");
    // It goes together with the volume, also while it is being flattened.
    let layers = due(&b);
    b.run(Command::FlattenLayer { layer: layers[0] }).expect("flatten");
    for name in names.iter().map(String::as_str).chain(["last"]) {
        b.run(Command::DeleteSnapshot { path: "a".into(), name: name.into() }).expect("delete");
    }
    b.delete("a").expect("delete");
    do_all_tasks(&mut b, 2);
    assert!(
        all_tasks(&b).is_empty() && b.read(|tx| Ok(tx.scan::<LayerRow>(&(), None, 10)?)).is_empty()
    );
}

#[test]
fn a_list_tells_how_deep_each_volume_stands() {
    let mut b = TestMachine::with_pool(1);
    b.create("t/0", GIB).expect("create");
    // They are listed in another order than they depend on each other.
    for (path, source) in
        [("t/9", "t/0"), ("t/5", "t/9"), ("s/1", "t/5"), ("t/1", "t/0"), ("t/7", "t/1")]
    {
        let snapshot = b.snapshot(source, None, Consistency::Quiesced).expect("snapshot");
        b.clone_of(&snapshot, path).expect("clone");
    }
    let listing = Listing { directory: "", recursive: true, start_after: "", limit: 100 };
    let (found, _) = b.read(|tx| info::list(tx, &listing));
    let depth = |entry: &ListingEntry| match entry {
        ListingEntry::Volume(volume, _) => Some((volume.path.clone(), volume.depth)),
        ListingEntry::Folder(_) => None,
    };
    let depths: Vec<_> = found.iter().filter_map(depth).collect();
    assert_eq!(
        depths,
        [("s/1", 3), ("t/0", 0), ("t/1", 1), ("t/5", 2), ("t/7", 2), ("t/9", 1)]
            .map(|(p, d)| (p.to_owned(), d))
    );
}

#[test]
fn a_repeated_request_gets_the_first_answer() {
    let mut b = TestMachine::with_pool(1);
    let create = |request: u8| Envelope {
        now_unix_ms: 5,
        request: Some([request; 16]),
        command: Command::CreateVolume {
            path: "a".into(),
            size_bytes: GIB,
            create_parents: false,
            pool: String::new(),
            options: Default::default(),
            labels: Default::default(),
        },
        caller: None,
    };
    let first = b.apply(&create(1)).expect("create");
    assert_eq!(b.apply(&create(1)), Ok(first));
    assert!(matches!(b.apply(&create(2)), Err(CommandRefusal::PathTaken { .. })));
    b.delete("a").expect("delete");
    assert!(b.apply(&create(2)).is_ok(), "a refusal is not kept");
}

#[test]
fn disks_keep_their_identity() {
    let mut b = TestMachine::with_pool(1);
    let known = Registration { id: ChunkserverId(1), cluster: Some(CLUSTER), ..registration(1) };
    let same = CommandOutcome::Claimed { id: ChunkserverId(1), cluster: CLUSTER, older_than: 0 };
    assert_eq!(b.run(register(known.clone())), Ok(same.clone()));
    assert_eq!(
        b.run(register(registration(1))),
        Ok(same),
        "it crashed before it wrote its superblock"
    );
    let wrong = Registration { id: ChunkserverId(2), ..known.clone() };
    assert!(matches!(b.run(register(wrong)), Err(CommandRefusal::WrongIdentity(_))));
    let foreign = Registration { uuid: [9; 16], ..known.clone() };
    assert!(matches!(b.run(register(foreign)), Err(CommandRefusal::WrongIdentity(_))));
    let other = Registration { cluster: Some([0; 16]), ..known.clone() };
    assert_eq!(b.run(register(other)), Err(CommandRefusal::WrongCluster));
    let moved = Registration { pool: "other".into(), ..known };
    assert!(matches!(b.run(register(moved)), Err(CommandRefusal::PoolFixed { .. })));
    let new = b.run(register(registration(4))).expect("a new disk");
    assert_eq!(
        new,
        CommandOutcome::Claimed { id: ChunkserverId(4), cluster: CLUSTER, older_than: 0 }
    );
    assert!(b.shared.read(|tx| topology::identified(tx, ChunkserverId(1), [2; 16])).is_err());
    assert_eq!(TestMachine::empty().run(register(registration(1))), Err(CommandRefusal::NotFormed));
}

#[test]
fn pools_are_planned_on_what_is_there() {
    let mut b = TestMachine::with_pool(2);
    let hosts = |ids: [u32; 3]| ids.map(ChunkserverId).to_vec();
    let create = crate::test_machine::create_pool;
    assert!(matches!(b.run(create("p", vec![])), Err(CommandRefusal::PoolTaken { .. })));
    assert_eq!(
        b.run(create("q", vec![hosts([1, 2, 3])])),
        Err(CommandRefusal::PlanOutdated),
        "they are in another pool"
    );
    let copysets = b.read(|tx| Ok(tx.scan::<CopysetRow>(&(), None, 9)?));
    let replicas: Vec<u64> =
        copysets.iter().flat_map(|(_, c)| &c.replicas).map(|r| r.replica.0).collect();
    assert_eq!(replicas, [1, 2, 3, 4, 5, 6], "replica ids are never given out twice");
    b.run(Command::ReplicasCreated {
        replicas: vec![(CopysetId(1), ReplicaId(2)), (CopysetId(1), ReplicaId(9))],
    })
    .expect("created");
    let created: Vec<bool> = b
        .read(|tx| Ok(tx.expect::<CopysetRow>(&CopysetId(1))?))
        .replicas
        .iter()
        .map(|r| r.created)
        .collect();
    assert_eq!(created, [false, true, false]);
    assert!(matches!(
        b.create("a", GIB).and_then(|_| {
            b.attach("a", 1);
            b.allocate("a", 0, 77).map(|_| ())
        }),
        Err(CommandRefusal::ForeignCopyset(CopysetId(77)))
    ));
    assert!(matches!(b.allocate("a", 1, 1), Err(CommandRefusal::BehindEnd(_))));
}
