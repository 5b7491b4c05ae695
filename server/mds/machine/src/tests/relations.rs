//! Controls for [`crate::relations`]: each relation must notice the faults planted for it.

use crate::access::rows::{PeerRow, TenantRow};
use crate::chunkservers::rows::{ChunkserverRow, ChunkserverUuidRow};
use crate::command::Command;
use crate::layers;
use crate::layers::rows::{
    ChildRow, CounterpartRow, DeletedLayersRow, FlattenRow, FormerAncestryRow, LayerRow, ParentRef,
    SegmentRow, TaskRow, TaskTodoRow,
};
use crate::mirrors::commands::MirrorCommand;
use crate::mirrors::rows::{
    MirrorGroupRow, MirrorRole, MirrorRow, MirroredDiskRow, SecondaryHead, TemplateIdRow,
};
use crate::nvme::commands::{NewNvmeExport, NvmeChange, NvmeCommand};
use crate::nvme::rows::{ExportedRow, NvmeExportRow, NvmeGatewayRow};
use crate::placement::rows::{
    CopysetRow, HostedRow, LostCopysetRow, PoolNameRow, PoolRow, RetiredRow,
};
use crate::policies::rows::{
    PolicyNameRow, PolicyProgressRow, RunPageRow, RunTask, SiteTasksRow, Track,
};
use crate::pool_moves::rows::{MovePinRow, MoveTargetRow, PoolMoveRow, SnapshotCopyRow};
use crate::relations::{RELATIONS, check};
use crate::row::Row;
use crate::row::{Counter, CounterRow};
use crate::service_tasks::rows::{
    EndedServiceTaskRow, LaneRow, OpenServiceTaskRow, QueuedTaskRow, ServiceTaskKeyRow,
    TenantTasksRow,
};
use crate::snapshots::rows::{
    Consistency, LayerSnapshotRow, SnapshotNameRow, SnapshotRow, SnapshotState, TemporaryRow,
    UnsettledRow,
};
use crate::test_machine::{GIB, MoveWorker, TestMachine, create_policy, policy, set_tenant};
use crate::tx::Tx;
use crate::volumes::deletion::DELETED;
use crate::volumes::rows::{
    DeletedSnapshotRow, DeletedVolumeRow, DeletedWhy, DirectoryRow, EntryRow, PurgedVolumeRow,
    VolumeOptionsRow, VolumeRow,
};
use crate::volumes::trash::TrashCommand;
use ogee_common::id::*;
use ogee_disk::meta::{Durability, MetaStore};
use std::collections::BTreeSet;

/// `t/a` is attached, has a segment and the snapshot [`PARENT`], and is moving to pool `q`.
const MOVING: VolumeId = VolumeId(1);
/// `t/b` is a clone of [`PARENT`], and has the snapshot [`SEALING`].
const CLONE: VolumeId = VolumeId(2);
const MIRRORED: VolumeId = VolumeId(3);
const EXPORTED: VolumeId = VolumeId(4);
const TRASHED: VolumeId = VolumeId(5);
const TARGET: VolumeId = VolumeId(6);
const PARENT: VolumeSnapshotId = VolumeSnapshotId(1);
const SEALING: VolumeSnapshotId = VolumeSnapshotId(2);
const POINT: VolumeSnapshotId = VolumeSnapshotId(3);
const PEER: PeerId = PeerId(7);
const EXPORT: NvmeExportId = NvmeExportId(1);
const MOVE_TASK: ServiceTaskId = ServiceTaskId(1);

/// Each volume still has its first layer, which has the same number.
const fn head(volume: VolumeId) -> LayerId {
    LayerId(volume.0)
}

fn write(b: &TestMachine, change: impl FnOnce(&mut Tx<'_>)) {
    let mut tx = Tx::new(&*b.store);
    change(&mut tx);
    b.store.write(tx.into_batch(), Durability::Deferred).unwrap();
}

fn edit<R: Row>(tx: &mut Tx<'_>, key: &R::Key, change: impl FnOnce(&mut R)) {
    let mut row = tx.expect(key).unwrap();
    change(&mut row);
    tx.put(key, &row);
}

fn remove_first<R: Row>(tx: &mut Tx<'_>) {
    let (key, _) = tx.all::<R>().unwrap().remove(0);
    tx.delete::<R>(&key);
}

fn cluster_with_every_feature() -> TestMachine {
    let mut b = TestMachine::with_pool(1);
    b.run(Command::Access(set_tenant("t", [None; 3]))).unwrap();
    b.create("t/a", GIB).unwrap();
    b.attach("t/a", 1);
    b.allocate("t/a", 0, 1).unwrap();
    let parent = b.snapshot("t/a", Some("s"), Consistency::Bypassed).unwrap();
    b.finish_tasks();
    b.clone_of(&parent, "t/b").unwrap();
    b.attach("t/b", 2);
    b.snapshot("t/b", Some("s"), Consistency::Bypassed).unwrap();
    for path in ["mirrored", "exported", "trashed"] {
        b.create(path, GIB).unwrap();
    }
    let trash = TrashCommand::TrashVolume { path: "trashed".into(), takes: false, keep_ms: 1 };
    b.run(Command::Trash(trash)).unwrap();

    write(&b, |tx| tx.put(&PEER, &PeerRow::default()));
    b.run(crate::test_machine::create_policy(crate::test_machine::mirror_policy(
        "m",
        "",
        &[MIRRORED],
    )))
    .unwrap();
    let point = MirrorCommand::AddPoint { point: 1, unix_ms: 1, snapshots: vec![POINT] };
    b.snapshot("mirrored", None, Consistency::Detached).unwrap();
    for command in [MirrorCommand::Sweep, point] {
        b.run(Command::Mirror(command.into())).unwrap();
    }

    let [name, addr] = ["g", "10.0.0.1:4420"].map(String::from);
    let row = NvmeGatewayRow { name, addr, incarnation: 1, client: 1, principal: None };
    let export = NewNvmeExport {
        volume: EXPORTED,
        snapshot: None,
        nqn: "nqn.s".into(),
        uuid: [7; 16],
        preferred: vec![NvmeGatewayId(1)],
        exist_ok: false,
    };
    let register = NvmeCommand::Register { row, instead_of: 0 };
    for command in [register, NvmeCommand::Create(export, NvmeChange::default())] {
        b.run(Command::Nvme(command.into())).unwrap();
    }

    b.run(create_policy(policy("t/nightly"))).unwrap();
    b.add_second_pool(1);
    MoveWorker::start(&mut b, "t/a", "q").advance(&mut b, 0, None);
    b
}

type Fault = fn(&mut Tx<'_>);

/// Faults by a part of the name of the relation that they break.
#[rustfmt::skip]
const FAULTS: &[(&str, &[Fault])] = &[
    ("has one name", &[
        remove_first::<EntryRow>,
        |tx| tx.put(&(DirectoryId(1), "x".into()), &EntryRow::Volume(TRASHED)),
        |tx| edit(tx, &CLONE, |row: &mut VolumeRow| row.name = "a".into()),
        |tx| edit(tx, &DirectoryId(2), |row: &mut DirectoryRow| row.parent = DirectoryId(2)),
    ]),
    ("has one head", &[
        |tx| edit(tx, &head(CLONE), |row: &mut LayerRow| row.head = false),
        |tx| tx.put(&LayerId(9), &layers::first(CLONE, PoolId(1))),
    ]),
    ("an attach", &[
        |tx| edit(tx, &CLONE, |row: &mut VolumeRow| row.epoch = AttachEpoch(0)),
        |tx| edit(tx, &CLONE, |row: &mut VolumeRow| row.directory = DELETED),
    ]),
    ("snapshot is indexed", &[
        remove_first::<SnapshotNameRow>,
        remove_first::<LayerSnapshotRow>,
        |tx| edit(tx, &CLONE, |row: &mut VolumeRow| row.snapshots += 1),
        |tx| edit(tx, &head(CLONE), |row: &mut LayerRow| row.snapshots -= 1),
        |tx| edit(tx, &head(CLONE), |row: &mut LayerRow| row.confirming += 1),
        |tx| edit(tx, &head(CLONE), |row: &mut LayerRow| row.seq = VolumeSeq(1)),
        |tx| edit(tx, &head(CLONE), |row: &mut LayerRow| row.volume = MOVING),
    ]),
    ("its children", &[
        remove_first::<ChildRow>,
        |tx| edit(tx, &PARENT, |row: &mut SnapshotRow| row.clones = 0),
        |tx| edit(tx, &PARENT, |row: &mut SnapshotRow| row.rollbacks = 1),
        |tx| edit(tx, &PARENT, |row: &mut SnapshotRow| row.state = SnapshotState::Confirming),
        |tx| edit(tx, &head(CLONE), |row: &mut LayerRow| row.pool = PoolId(2)),
    ]),
    ("unused snapshot", &[
        |tx| tx.put(&PARENT, &UnsettledRow),
        |tx| edit(tx, &MIRRORED, |row: &mut MirrorRow| row.points.clear()),
    ]),
    ("accounted for", &[
        remove_first::<DeletedVolumeRow>,
        |tx| tx.put(&TRASHED, &MoveTargetRow(CLONE)),
        |tx| {
            remove_first::<DeletedVolumeRow>(tx);
            tx.put(&TRASHED, &PurgedVolumeRow);
        },
        |tx| {
            let retention = tx.expect::<DeletedVolumeRow>(&TRASHED).unwrap().retention;
            let why = DeletedWhy::Deleted;
            tx.put(&PARENT, &DeletedSnapshotRow { name: "s".into(), why, retention });
        },
    ]),
    ("outlives", &[
        |tx| tx.put(&VolumeId(9), &VolumeOptionsRow::default()),
        |tx| tx.put(&VolumeSnapshotId(9), &TemporaryRow { task: None }),
        |tx| tx.put(&LayerId(9), &FormerAncestryRow(vec![])),
        |tx| {
            let at = ParentRef { layer: LayerId(9), seq: VolumeSeq(1) };
            tx.put(&(at.layer, PoolId(2), at.seq), &CounterpartRow(at));
        },
    ]),
    ("either used", &[
        |tx| edit(tx, &head(TRASHED), |row: &mut LayerRow| row.head = false),
        |tx| edit(tx, &head(TRASHED), |row: &mut LayerRow| row.dropping = true),
        |tx| edit(tx, &head(TRASHED), |row: &mut LayerRow| row.pool = PoolId(2)),
        |tx| tx.put(&head(TRASHED), &DeletedLayersRow { first: head(TRASHED) }),
        |tx| [8, 9].map(LayerId).iter().for_each(|id| tx.put(id, &DeletedLayersRow { first: *id })),
    ]),
    ("every segment", &[
        remove_first::<SegmentRow>,
        |tx| edit(tx, &(head(MOVING), SegmentIndex(0)), |row: &mut SegmentRow| {
            row.copysets[9] = CopysetId(2);
        }),
    ]),
    ("task counts", &[
        remove_first::<TaskTodoRow>,
        remove_first::<TaskRow>,
        remove_first::<CopysetRow>,
    ]),
    ("whatever waits", &[
        |tx| edit(tx, &SEALING, |row: &mut SnapshotRow| row.state = SnapshotState::Sealing(9)),
        |tx| edit(tx, &(head(MOVING), SegmentIndex(0)), |row: &mut SegmentRow| {
            row.sealing = Some(9);
        }),
        |tx| tx.put(&head(CLONE), &FlattenRow { task: 9, total: 1, started_unix_ms: 0 }),
        |tx| edit(tx, &head(CLONE), |row: &mut LayerRow| row.seals = 0),
        |tx| edit(tx, &head(CLONE), |row: &mut LayerRow| row.dropping = true),
    ]),
    ("every pool", &[
        remove_first::<PoolNameRow>,
        |tx| edit(tx, &PoolId(1), |row: &mut PoolRow| row.copysets += 1),
        |tx| tx.put(&CopysetId(1), &LostCopysetRow),
    ]),
    ("every replica", &[
        remove_first::<HostedRow>,
        remove_first::<ChunkserverRow>,
        remove_first::<ChunkserverUuidRow>,
        |tx| tx.put(&(CopysetId(1), ReplicaId(1)), &RetiredRow { chunkserver: ChunkserverId(1) }),
        |tx| edit(tx, &CopysetId(2), |row: &mut CopysetRow| row.replicas[0].replica = ReplicaId(1)),
    ]),
    ("its counter", &[
        |tx| edit(tx, &(Counter::Layer as u8), |row: &mut CounterRow| row.last -= 1),
    ]),
    ("tenant's usage", &[
        |tx| edit(tx, &CLONE, |row: &mut VolumeRow| row.size_bytes *= 2),
        |tx| edit(tx, &"t".into(), |row: &mut TenantRow| row.used.snapshots -= 1),
        |tx| edit(tx, &"t".into(), |row: &mut TenantRow| row.used.folders += 1),
    ]),
    ("every service task", &[
        remove_first::<OpenServiceTaskRow>,
        remove_first::<QueuedTaskRow>,
        remove_first::<LaneRow>,
        |tx| tx.put(&[1; 16], &ServiceTaskKeyRow(MOVE_TASK)),
        |tx| tx.put(&(0, 0), &EndedServiceTaskRow(MOVE_TASK)),
        |tx| tx.put(&"t".into(), &TenantTasksRow { open: 1, ..Default::default() }),
    ]),
    ("a policy", &[
        remove_first::<PolicyNameRow>,
        remove_first::<PolicyProgressRow>,
        remove_first::<TenantRow>,
        |tx| tx.put(&(Track::both(PolicyId(1))[1], 0), &RunPageRow(vec![])),
        |tx| edit(tx, &Track::both(PolicyId(1))[1], |row: &mut PolicyProgressRow| {
            row.tasks.insert(MOVE_TASK, RunTask { run: 1, volumes: vec![] });
        }),
        |tx| {
            let open = Some(ServiceTaskId(9));
            tx.put(&"main".into(), &SiteTasksRow { open, ..Default::default() });
        },
    ]),
    ("a mirror", &[
        remove_first::<MirroredDiskRow>,
        remove_first::<MirrorGroupRow>,
        remove_first::<PeerRow>,
        |tx| tx.delete::<SnapshotRow>(&POINT),
        |tx| tx.put(&(PEER, "x".into()), &TemplateIdRow(PARENT)),
        |tx| edit(tx, &MIRRORED, |row: &mut MirrorRow| row.head = SecondaryHead::Dirty),
        |tx| {
            let attached = tx.expect::<VolumeRow>(&CLONE).unwrap().attached;
            edit(tx, &MIRRORED, |row: &mut VolumeRow| row.attached = attached);
            edit(tx, &MIRRORED, |row: &mut MirrorRow| row.role = MirrorRole::Demoted);
        },
    ]),
    ("a pool move", &[
        remove_first::<MoveTargetRow>,
        remove_first::<MovePinRow>,
        remove_first::<OpenServiceTaskRow>,
        |tx| tx.put(&SEALING, &MovePinRow),
        |tx| tx.put(&PARENT, &SnapshotCopyRow(PARENT)),
        |tx| edit(tx, &TARGET, |row: &mut VolumeRow| row.pool = PoolId(1)),
        |tx| {
            remove_first::<PoolMoveRow>(tx);
            remove_first::<MoveTargetRow>(tx);
            remove_first::<MovePinRow>(tx);
        },
    ]),
    ("the chunkservers of a drive", &[|tx| {
        for number in [1, 2] {
            edit(tx, &ChunkserverId(number), |row: &mut ChunkserverRow| {
                (row.host, row.drive) = ("host".to_owned(), "drive".to_owned());
                row.zone = format!("zone-{number}");
            });
        }
    }]),
    ("an NVMe export", &[
        remove_first::<ExportedRow>,
        remove_first::<NvmeGatewayRow>,
        |tx| edit(tx, &EXPORTED, |row: &mut VolumeRow| row.attached = None),
        |tx| edit(tx, &EXPORT, |row: &mut NvmeExportRow| row.size_bytes *= 2),
    ]),
];

#[test]
fn each_relation_notices_its_planted_faults() {
    let b = cluster_with_every_feature();
    assert!(check(&Tx::new(&*b.store)).is_empty());
    let mut tested = BTreeSet::new();
    for (name, faults) in FAULTS {
        for (n, plant) in faults.iter().enumerate() {
            let mut tx = Tx::new(&*b.store);
            plant(&mut tx);
            let found = check(&tx);
            let meant = found.iter().find(|violation| violation.relation.contains(name));
            tested.insert(meant.unwrap_or_else(|| panic!("{name}, fault {n}: {found:?}")).relation);
        }
    }
    assert_eq!(tested, RELATIONS.iter().map(|(name, _)| *name).collect());
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "the machine checks only with debug assertions")]
#[should_panic(expected = "counts 1 visible snapshots, but has 0; the last command was Extend")]
fn the_machine_panics_at_the_first_command_that_touches_a_broken_relation() {
    let mut b = TestMachine::with_pool(1);
    let id = b.create("a", GIB).unwrap().id;
    write(&b, |tx| edit(tx, &id, |row: &mut VolumeRow| row.snapshots += 1));
    b.run(Command::SetMetrics { on: true }).unwrap();
    let _ = b.run(Command::ExtendVolume { path: "a".into(), size_bytes: 2 * GIB });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "the machine checks only with debug assertions")]
#[should_panic(expected = "visible snapshots")]
fn a_large_state_is_still_checked_now_and_then() {
    let mut b = TestMachine::with_pool(1);
    let id = b.create("a", GIB).unwrap().id;
    for n in 0..200 {
        b.create(&n.to_string(), GIB).unwrap();
    }
    write(&b, |tx| edit(tx, &id, |row: &mut VolumeRow| row.snapshots += 1));
    for n in 2..9 {
        b.run(Command::ExtendVolume { path: "a".into(), size_bytes: n * GIB }).unwrap();
    }
}
