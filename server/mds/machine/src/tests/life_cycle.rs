//! Ids, parents and group rollbacks. `oracle` checks the data of what outlives its source.

use crate::attach;
use crate::command::Command;
use crate::layers::rows::LayerRow;
use crate::layers::tasks;
use crate::outcome::VolumeInfo;
use crate::refusal::CommandRefusal;
use crate::row::Row;
use crate::snapshots::clones::RollbackPart;
use crate::snapshots::rows::{Consistency, SnapshotRow};
use crate::test_machine::{GIB, TestMachine};
use crate::volumes::info;
use crate::volumes::rows::{PurgedVolumeRow, VolumeRow};
use ogee_common::id::CopysetId;

/// Volume 1 is `tpl`, snapshot 1 is `tpl@v1`, and `k` is its clone.
fn cloned() -> TestMachine {
    let mut b = TestMachine::with_pool(1);
    let volume = b.create("tpl", GIB).expect("create").id;
    let epoch = b.attach("tpl", 1);
    b.allocate("tpl", 0, 1).expect("placed");
    b.run(Command::DetachVolume { volume, epoch, unclean: false }).expect("detached");
    let snapshot = b.snapshot("tpl", Some("v1"), Consistency::Detached).expect("snapshot");
    b.clone_of(&snapshot, "k").expect("clone");
    b
}

fn describe(b: &TestMachine, path: &str) -> VolumeInfo {
    let (id, row) = b.row(path);
    b.read(|tx| info::volume(tx, id, &row))
}

fn finish_tasks(b: &mut TestMachine) {
    while let Some((task, _)) = b.read(|tx| tasks::of_copyset(tx, CopysetId(1))).pop() {
        b.run(Command::TasksDone { done: vec![(task, CopysetId(1))] }).expect("done");
    }
}

#[test]
fn a_parent_follows_its_source_and_never_names_an_outsider() {
    let mut b = cloned();
    let rename = Command::RenameVolume {
        path: "id:1".into(),
        new_path: "old".into(),
        create_parents: false,
    };
    b.run(rename.clone()).expect("renamed");
    b.run(rename).expect("repeated");
    assert_eq!(describe(&b, "k").parent, "old@v1");
    b.delete("old").expect("deleted");
    b.create("old", GIB).expect("the name is free");
    assert_eq!(describe(&b, "k").parent, "id:1@v1");
    b.read(|tx| attach::commands::read_only(tx, "id:1", Some("id:1")));
    assert!(b.shared.read(|tx| attach::commands::read_only(tx, "old", Some("id:1"))).is_err());
    assert!(b.shared.read(|tx| attach::commands::read_only(tx, "id:1", None)).is_err());
    assert_eq!(b.create("id:9", GIB), Err(CommandRefusal::IdAsName));
}

#[test]
fn a_flatten_after_a_rollback_frees_the_deleted_template() {
    let mut b = cloned();
    b.snapshot("k", Some("s"), Consistency::Detached).expect("snapshot");
    b.rollback("k", "s").expect("rolled back");
    assert_eq!(b.read(|tx| info::snapshots(tx, "k"))[0].clones, 0);
    b.run(Command::DeleteSnapshot { path: "tpl".into(), name: "v1".into() }).expect("hidden");
    b.delete("tpl").expect("hidden");
    b.run(Command::FlattenVolume { path: "k".into(), cancels: false }).expect("begun");
    finish_tasks(&mut b);
    assert_eq!(describe(&b, "k").parent_ids, None);
    let tables = [VolumeRow::TABLE, SnapshotRow::TABLE, LayerRow::TABLE, PurgedVolumeRow::TABLE];
    assert_eq!(tables.map(|table| b.count(table.number)), [1, 1, 2, 0]);
}

#[test]
fn one_attached_volume_stops_the_rollback_of_all() {
    let mut b = cloned();
    b.snapshot("k", Some("v1"), Consistency::Detached).expect("snapshot");
    b.attach("k", 1);
    let part = |path: &str| RollbackPart {
        path: path.into(),
        snapshot: "v1".into(),
        ends: None,
        keep_ms: Some(1),
    };
    let before = b.row("tpl");
    let refused = b.run(Command::RollbackVolumes { parts: vec![part("tpl"), part("k")] });
    assert!(matches!(refused, Err(CommandRefusal::Attached { .. })));
    assert_eq!(b.row("tpl"), before);
}
