//! Volumes that have backing backups: what inherits it, what is refused meanwhile, and where their
//! segments lie.

use crate::access::withdrawals;
use crate::command::Command;
use crate::layers::filled;
use crate::outcome::{CommandOutcome, Grant};
use crate::placement::rows::SalvageRow;
use crate::placement::salvage::SalvageCommand;
use crate::refusal::CommandRefusal;
use crate::service_tasks::commands::ServiceTaskCommand;
use crate::service_tasks::rows::ServiceTaskState;
use crate::snapshots::rows::Consistency;
use crate::test_machine::{GIB, MoveWorker, TestMachine, volume};
use crate::volumes::backups;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::{BackupRow, VolumeOptionsRow};
use crate::{attach, layers, service_tasks, volumes};
use ogee_common::id::{CopysetId, LayerId, SegmentIndex, VolumeSnapshotId};
use ogee_proto::Work;

const BACKUPS_TABLE: u8 = 37;
const SEGMENTS_TABLE: u8 = 8;

fn backup(size_bytes: u64) -> BackupRow {
    BackupRow {
        repository: "main".into(),
        backup: 7,
        root: [1; 32],
        leaves: [2; 32],
        size_bytes,
        block_bytes: 256 << 10,
        as_of_unix_ms: None,
    }
}

fn lazy_with(
    b: &mut TestMachine,
    path: &str,
    backup: BackupRow,
    placements: Vec<Vec<CopysetId>>,
) -> Result<CommandOutcome, CommandRefusal> {
    b.run(creation(path, backup, placements, None))
}

fn creation(
    path: &str,
    backup: BackupRow,
    placements: Vec<Vec<CopysetId>>,
    parent: Option<VolumeSnapshotId>,
) -> Command {
    Command::CreateLazyVolume {
        parent,
        path: path.into(),
        size_bytes: 4 * GIB,
        create_parents: true,
        pool: String::new(),
        options: VolumeOptionsRow::default(),
        backup,
        placements,
        labels: Default::default(),
    }
}

/// A lazy clone of a new snapshot of `source`. Its own segments lie in copyset 3.
fn lazy_clone(
    b: &mut TestMachine,
    source: &str,
    path: &str,
    backup_bytes: u64,
) -> Result<LayerId, CommandRefusal> {
    let parent = b.snapshot(source, Some(path), Consistency::Detached).expect("snapshot").id;
    let create = creation(path, backup(backup_bytes), vec![vec![CopysetId(3); 64]], Some(parent));
    volume(b.run(create)).map(|made| made.layer)
}

/// A volume of 4 GiB on a backup of a bit more than 2.
fn lazy(b: &mut TestMachine, path: &str) -> LayerId {
    let placements = vec![vec![CopysetId(1); 64], vec![CopysetId(2); 64]];
    volume(lazy_with(b, path, backup(2 * GIB + 4096), placements)).expect("create").layer
}

fn below(b: &TestMachine, path: &str) -> Option<LayerId> {
    let layer = b.row(path).1.layer;
    b.read(|tx| volumes::backup_below(tx, layer)).map(|(layer, _)| layer)
}

fn placed(b: &TestMachine, path: &str) -> Vec<(u32, CopysetId)> {
    let layer = b.row(path).1.layer;
    let rows = b.read(|tx| layers::placement(tx, layer, &tx.expect(&layer)?, SegmentIndex(0), 64));
    rows.into_iter().map(|(index, row)| (index.0, row.copysets[0])).collect()
}

fn flatten(b: &mut TestMachine, path: &str) -> Result<CommandOutcome, CommandRefusal> {
    b.run(Command::FlattenVolume { path: path.into(), cancels: false })
}

#[test]
fn every_segment_of_the_backup_is_placed_for_all_that_will_depend_on_it() {
    let mut b = TestMachine::with_pool(3);
    let layer = lazy(&mut b, "a");
    let all = [(0, CopysetId(1)), (1, CopysetId(2)), (2, CopysetId(1))];
    assert_eq!(placed(&b, "a"), all);
    let snapshot = b.snapshot("a", None, Consistency::Detached).expect("snapshot");
    b.clone_of(&snapshot, "c").expect("clone");
    assert_eq!(placed(&b, "c"), all);
    // The client of a child is told the same copysets, also for what nobody has written.
    b.attach("c", 5);
    let CommandOutcome::Segment { copysets, sealing } =
        b.allocate("c", 2, 3).expect("placed already")
    else {
        panic!("a segment")
    };
    assert_eq!((copysets[0], sealing), (CopysetId(1), None));
    // Behind the backup a segment is placed as usual.
    let CommandOutcome::Segment { copysets, .. } = b.allocate("c", 3, 3).expect("placed") else {
        panic!("a segment")
    };
    assert_eq!(copysets[0], CopysetId(3));
    assert_eq!(b.row("a").1.layer, layer);
}

#[test]
fn what_depends_on_the_layer_depends_on_the_backup_until_it_is_complete() {
    let mut b = TestMachine::with_pool(2);
    let layer = lazy(&mut b, "a");
    let first = b.snapshot("a", Some("s"), Consistency::Detached).expect("snapshot");
    b.clone_of(&first, "c").expect("clone");
    b.rollback("a", "s").expect("rollback");
    b.create("plain", GIB).expect("create");
    for path in ["a", "c"] {
        assert_eq!(below(&b, path), Some(layer), "{path}");
        assert!(
            matches!(flatten(&mut b, path), Err(CommandRefusal::Hydrating { backup: 7, .. })),
            "{path}"
        );
    }
    assert_eq!(below(&b, "plain"), None);
    let listed = b.read(|tx| backups::list(tx, LayerId(0), 9));
    assert_eq!(listed, [(layer, backup(2 * GIB + 4096), Some("a".to_owned()))]);
    assert!(b.read(|tx| backups::list(tx, layer, 9)).is_empty());
    for _ in 0..2 {
        assert_eq!(
            b.run(Command::CompleteBackup { layer, salvages: 0 }),
            Ok(CommandOutcome::Done),
            "also twice"
        );
    }
    assert_eq!((below(&b, "a"), below(&b, "c"), b.count(BACKUPS_TABLE)), (None, None, 0));
    flatten(&mut b, "c").expect("nothing is missing any more");
    assert_eq!(
        b.run(Command::CompleteBackup { layer: LayerId(999), salvages: 0 }),
        Ok(CommandOutcome::Done),
        "a layer that is gone"
    );
}

#[test]
fn the_row_goes_with_the_layer() {
    let mut b = TestMachine::with_pool(1);
    let placements = vec![vec![CopysetId(1); 64]];
    volume(lazy_with(&mut b, "a", backup(GIB), placements)).expect("create");
    let snapshot = b.snapshot("a", None, Consistency::Detached).expect("snapshot");
    b.clone_of(&snapshot, "c").expect("clone");
    b.run(Command::RenameVolume { path: "a".into(), new_path: "z".into(), create_parents: false })
        .expect("rename");
    assert_eq!(b.read(|tx| backups::list(tx, LayerId(0), 9))[0].2.as_deref(), Some("z"));
    b.delete("c").expect("delete");
    assert_eq!(b.count(BACKUPS_TABLE), 1, "its own volume needs it");
    b.delete("z").expect("delete");
    assert_eq!(b.count(BACKUPS_TABLE), 0);
}

#[test]
fn nonsense_is_refused_and_leaves_nothing() {
    let mut b = TestMachine::with_pool(1);
    let one = vec![vec![CopysetId(1); 64]];
    assert!(matches!(
        lazy_with(&mut b, "a", backup(5 * GIB), one.clone()),
        Err(CommandRefusal::BadSize { .. })
    ));
    assert!(matches!(
        lazy_with(&mut b, "a", backup(GIB), vec![]),
        Err(CommandRefusal::PlanOutdated)
    ));
    assert!(matches!(
        lazy_with(&mut b, "a", backup(GIB), vec![vec![CopysetId(1); 63]]),
        Err(CommandRefusal::PlanOutdated)
    ));
    assert!(matches!(
        lazy_with(&mut b, "a", backup(GIB), vec![vec![CopysetId(9); 64]]),
        Err(CommandRefusal::ForeignCopyset(_))
    ));
    assert_eq!((b.count(BACKUPS_TABLE), b.count(SEGMENTS_TABLE)), (0, 0));
    volume(lazy_with(&mut b, "a", backup(GIB), one.clone())).expect("create");
    assert!(matches!(
        lazy_with(&mut b, "a", backup(GIB), one),
        Err(CommandRefusal::PathTaken { .. })
    ));
}

/// What an attach of a volume would be told about its backup, by the very command.
fn granted(b: &mut TestMachine, path: &str) -> Grant {
    let takes_over = b.row(path).1.attached.map(|a| a.epoch);
    let attach = crate::test_machine::open(VolumeSelector::Path(path.into()), 5, takes_over);
    match b.run(attach) {
        Ok(CommandOutcome::Attached(grant)) => *grant,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_grant_has_ancestry_and_backup_of_one_state() {
    let mut b = TestMachine::with_pool(2);
    let layer = lazy(&mut b, "a");
    let first = b.snapshot("a", Some("s"), Consistency::Detached).expect("snapshot");
    b.clone_of(&first, "c").expect("clone");
    b.create("plain", GIB).expect("create");
    let on = Some((layer, backup(2 * GIB + 4096)));
    let grants = [
        granted(&mut b, "a"),
        granted(&mut b, "c"),
        b.read(|tx| attach::commands::read_only(tx, "a", Some("s"))),
    ];
    for grant in &grants {
        assert_eq!(grant.backup, on);
        assert_eq!(grant.ancestry.last().map_or(grant.layer, |(layer, _)| *layer), layer);
    }
    assert_eq!(granted(&mut b, "plain").backup, None);
    // What was granted before another state is what the state was: ancestry and backup, also when
    // the client hears of it later.
    let before = granted(&mut b, "a");
    b.run(Command::DetachVolume { volume: before.volume.id, epoch: before.epoch, unclean: false })
        .expect("detach");
    b.rollback("a", "s").expect("rollback");
    b.run(Command::CompleteBackup { layer, salvages: 0 }).expect("complete");
    assert_eq!((before.layer, before.backup), (layer, on));
    assert_eq!(granted(&mut b, "a").backup, None);
}

#[test]
fn a_whole_salvage_after_the_last_pass_keeps_a_restore_open() {
    let mut b = TestMachine::with_pool(2);
    let layer = lazy(&mut b, "a");
    let copyset = CopysetId(1);
    b.run(Command::Salvage(SalvageCommand::AcceptOlder { copysets: [copyset].into() }))
        .expect("begun");
    let task = b.read(|tx| Ok(tx.expect::<SalvageRow>(&copyset)?.task));
    b.run(Command::Salvage(SalvageCommand::Finish { copyset, task })).expect("ended");
    for salvages in [0, 1] {
        assert_eq!(
            b.run(Command::CompleteBackup { layer, salvages }),
            Err(CommandRefusal::PlanOutdated)
        );
    }
    b.run(Command::CompleteBackup { layer, salvages: 2 }).expect("after another pass");
}

#[test]
fn a_volume_that_gets_a_lazy_restore_needs_the_backup_and_its_older_snapshots_do_not() {
    let mut b = TestMachine::with_pool(3);
    b.create("a", GIB).expect("create");
    b.snapshot("a", Some("s"), Consistency::Detached).expect("snapshot");
    let layer = lazy(&mut b, "new");
    super::replacement::replace(&mut b, "a", "new").expect("replace");
    assert_eq!(below(&b, "a"), Some(layer));
    assert_eq!(b.read(|tx| backups::list(tx, LayerId(0), 9))[0].2.as_deref(), Some("a"));
    b.rollback("a", "s").expect("rollback");
    assert_eq!((below(&b, "a"), b.count(BACKUPS_TABLE)), (None, 0));
}

#[test]
fn a_lazy_clone_places_only_the_segments_that_it_does_not_inherit() {
    let mut b = TestMachine::with_pool(3);
    lazy(&mut b, "template");
    lazy_clone(&mut b, "template", "vm", 4 * GIB).expect("create");
    let copysets: Vec<u32> = placed(&b, "vm").iter().map(|(_, copyset)| copyset.0).collect();
    assert_eq!((copysets, b.count(SEGMENTS_TABLE)), (vec![1, 2, 1, 3], 4));
    let smaller = lazy_clone(&mut b, "template", "small", 3 * GIB);
    assert!(matches!(smaller, Err(CommandRefusal::Shrink { .. })), "the parent would show");
}

#[test]
fn a_lazy_clone_reads_only_its_own_backup_and_is_complete_after_its_ancestors() {
    let mut b = TestMachine::with_pool(3);
    let template = lazy(&mut b, "template");
    let snapshot = b.snapshot("template", None, Consistency::Detached).expect("snapshot");
    b.clone_of(&snapshot, "between").expect("clone");
    let vm = lazy_clone(&mut b, "between", "vm", 4 * GIB).expect("create");
    b.snapshot("vm", Some("s"), Consistency::Detached).expect("snapshot");
    b.rollback("vm", "s").expect("rollback");
    assert_eq!(granted(&mut b, "vm").backup, Some((vm, backup(4 * GIB))));
    let complete = |layer| Command::CompleteBackup { layer, salvages: 0 };
    assert!(matches!(b.run(complete(vm)), Err(CommandRefusal::Hydrating { .. })));
    b.run(complete(template)).expect("it has no parent");
    assert!(matches!(flatten(&mut b, "vm"), Err(CommandRefusal::Hydrating { .. })));
    b.run(complete(vm)).expect("its ancestors are complete");
    assert_eq!(granted(&mut b, "vm").backup, None);
    let head = b.row("vm").1.layer;
    assert_eq!(b.read(|tx| filled::nearest(tx, head)).map(|row| row.origin), Some(vm));
    let withdrawals = b.read(|tx| withdrawals::all(tx, 0));
    assert_eq!(withdrawals, None, "the guests of a site would each need a ticket per completion");
}

#[test]
fn a_move_has_an_old_lazy_snapshot_hydrated_or_fails() {
    let mut b = TestMachine::with_pool(3);
    let layer = lazy(&mut b, "a");
    b.snapshot("a", Some("old"), Consistency::Detached).expect("snapshot");
    super::replacement::stage(&mut b, "a", None, 4 * GIB).expect("staged");
    super::replacement::replace(&mut b, "a", "a.new").expect("restored in place");
    b.finish_tasks();
    b.add_second_pool(1);
    let start = |b: &mut TestMachine| {
        let mut worker = MoveWorker::start(b, "a", "q");
        for _ in 0..2 {
            assert!(worker.advance(b, 0, None).waits_for.contains("hydrate"));
        }
        let open = b.read(service_tasks::open);
        let [_, (task, row)] = &open[..] else { panic!("{open:?}") };
        assert!(matches!(&row.work, Work::Hydrate(it) if it.layer == layer.0));
        assert_eq!(row.repository, "main");
        (worker, *task)
    };

    let (worker, task) = start(&mut b);
    b.run(Command::ServiceTask(ServiceTaskCommand::Cancel { task })).expect("cancelled");
    worker.report(&mut b, 0, None);
    let ended = b.read(|tx| service_tasks::find(tx, worker.holder.task));
    assert_eq!(ended.state, ServiceTaskState::Failed);

    let task = start(&mut b).0.holder.task;
    b.run(Command::ServiceTask(ServiceTaskCommand::Cancel { task })).expect("cancelled");
    assert!(b.read(service_tasks::open).is_empty(), "the hydrate task ends with its move");

    let (mut worker, _) = start(&mut b);
    b.run(Command::CompleteBackup { layer, salvages: 0 }).expect("complete");
    b.finish_tasks();
    assert_eq!(worker.advance(&mut b, 0, None).waits_for, "");
}
