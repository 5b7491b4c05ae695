//! Recovered metadata: put together from an old copy and what chunkservers report, then put in the
//! place of all rows.

use crate::recovery::metadata::{
    ChunkserverFacts, Layer, MAY_READ_ZEROS, RecoveryFindings, Replica, reconcile,
};
use ogee_common::id::{
    AttachEpoch, ChunkIndex, ChunkserverId, CopysetId, LayerId, ReplicaId, SegmentIndex, VolumeSeq,
};
use ogee_common::limits::RECOVERY_IDS_SKIPPED;
use ogee_disk::meta::{Durability, MetaStore as _};
use ogee_mds_machine::cluster::rows::MetadataVersion;
use ogee_mds_machine::cluster::version::{current, knows};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::{LayerRow, SegmentRow, TaskKind, TaskRow};
use ogee_mds_machine::nvme::commands::{NewNvmeExport, NvmeCommand};
use ogee_mds_machine::nvme::rows::NvmeGatewayRow;
use ogee_mds_machine::placement::pools::PoolCommand;
use ogee_mds_machine::placement::rows::{CopysetRow, LostCopysetRow, PoolRow, SalvageRow};
use ogee_mds_machine::placement::topology::Registration;
use ogee_mds_machine::pool_moves::switch::WORKER_EPOCH_MAX;
use ogee_mds_machine::recovery::{RecoveryCommand, dump, is_taken};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::{CounterRow, Row as _};
use ogee_mds_machine::service_tasks::commands::ServiceTaskCommand;
use ogee_mds_machine::snapshots::rows::Consistency;
use ogee_mds_machine::tables::TABLES;
use ogee_mds_machine::test_machine::{GIB, MoveWorker, TestMachine};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::info;
use ogee_mds_machine::volumes::rows::{DeletedVolumeRow, VolumeRow};
use ogee_mds_machine::volumes::trash::TrashCommand;
use ogee_mds_machine::{layers, service_tasks};
use std::collections::BTreeMap;

fn host(id: u32) -> Registration {
    let uuid = [u8::try_from(id).expect("few"); 16];
    let addr = format!("127.0.0.1:{}", 9000 + id);
    let zone = format!("z{id}");
    Registration {
        cluster: None,
        id: ChunkserverId(id),
        uuid,
        addr,
        pool: "p".into(),
        zone,
        host: "h".into(),
        drive: String::new(),
        capacity_bytes: GIB,
    }
}

/// What three chunkservers say that have one copyset with these members, and these layers.
fn reports(members: &[(u64, u32)], layers: &[Layer]) -> Vec<ChunkserverFacts> {
    let voters: BTreeMap<ReplicaId, ChunkserverId> =
        members.iter().map(|(replica, host)| (ReplicaId(*replica), ChunkserverId(*host))).collect();
    let facts = |(replica, id): &(u64, u32)| ChunkserverFacts {
        host: host(*id),
        replicas: vec![Replica {
            copyset: CopysetId(1),
            replica: ReplicaId(*replica),
            rank: (*id == members[0].1, 5, 100),
            is_behind: false,
            is_salvaging: false,
            voters: voters.clone(),
        }],
        layers: layers.to_vec(),
    };
    members.iter().map(facts).collect()
}

fn corrected(bench: &TestMachine, facts: &[ChunkserverFacts]) -> RecoveryFindings {
    let mut tx = Tx::new(&*bench.store);
    let found = reconcile(&mut tx, facts, 1, false, 5000).expect("the copy is whole");
    bench.store.write(tx.into_batch(), Durability::Deferred).expect("write");
    bench.shared.load_resident().expect("load");
    found
}

const MEMBERS: [(u64, u32); 3] = [(1, 1), (2, 2), (3, 3)];

#[test]
fn a_copy_that_is_still_true_changes_only_in_numbers() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("a volume");
    let epoch = bench.attach("a", 7);
    bench.allocate("a", 0, 1).expect("placed");
    let layer = bench.row("a").1.layer;
    let chunks = vec![ChunkIndex(3)];
    let known = Layer {
        copyset: CopysetId(1),
        layer,
        fence: epoch,
        min_seq: VolumeSeq(1),
        newest_seq: VolumeSeq(1),
        chunks,
        ..Layer::default()
    };
    let found = corrected(&bench, &reports(&MEMBERS, &[known]));
    assert_eq!(found, RecoveryFindings::default());
    let row = bench.row("a").1;
    assert_eq!(row.attached.expect("the guest runs on").epoch, epoch);
    assert!(
        row.epoch > AttachEpoch(epoch.0 + 1000),
        "nobody gets an epoch that somebody may have seen"
    );
    assert!(bench.create("b", GIB).expect("a volume").layer > LayerId(layer.0 + 1000));
}

#[test]
fn an_nvme_export_that_may_have_ended_after_the_copy_returns_only_with_a_witness() {
    let cases = [(0, false, 1), (1, false, 1), (0, true, 0), (1, true, 0)];
    for (newer_epochs, is_deleted, kept) in cases {
        let mut bench = TestMachine::with_pool(1);
        let volume = bench.create("a", GIB).expect("a volume").id;
        let [name, addr, nqn] = ["g", "10.0.0.1:4420", "nqn.s"].map(String::from);
        let row = NvmeGatewayRow { name, addr, incarnation: 1, client: 1, principal: None };
        let preferred = vec![ogee_common::id::NvmeGatewayId(1)];
        let new = NewNvmeExport {
            volume,
            snapshot: None,
            nqn,
            uuid: [1; 16],
            preferred,
            exist_ok: false,
        };
        bench.run(Command::Nvme(NvmeCommand::Register { row, instead_of: 0 }.into())).unwrap();
        bench.run(Command::Nvme(NvmeCommand::Create(new, Default::default()).into())).unwrap();
        let VolumeRow { layer, epoch, .. } = bench.row("a").1;
        let known = Layer {
            copyset: CopysetId(1),
            layer,
            fence: AttachEpoch(epoch.0 + newer_epochs),
            deleted_through: is_deleted.then_some(layer),
            ..Layer::default()
        };
        corrected(&bench, &reports(&MEMBERS, &[known]));
        let rows = bench.shared.nvme();
        assert_eq!(rows.exports.len(), kept);
        assert!(rows.exports.values().all(|export| export.is_in_doubt));
        for (id, export) in &rows.exports {
            assert_eq!(export.is_unclaimed, newer_epochs > 0);
            let attached = bench.row("a").1.attached;
            bench.run(Command::Nvme(NvmeCommand::Confirm(*id, [].into()).into())).unwrap();
            assert_eq!(bench.shared.nvme().exports.is_empty(), export.is_unclaimed);
            assert_eq!(bench.row("a").1.attached, attached, "that client may be a VM");
        }
    }
}

#[test]
fn replicas_that_a_pool_gained_after_the_copy_are_kept() {
    let bench = TestMachine::with_pool(1);
    corrected(&bench, &reports(&[(1, 1), (2, 2), (3, 3), (4, 4), (5, 5)], &[]));
    assert_eq!(bench.read(|tx| Ok(tx.all::<PoolRow>()?))[0].1.replicas, 5);
}

#[test]
fn retired_replicas_do_not_bring_a_removed_pool_back() {
    let mut bench = TestMachine::with_pool(1);
    bench.run(Command::Pool(PoolCommand::Remove { name: "p".into() })).expect("removed");
    assert_eq!(corrected(&bench, &reports(&MEMBERS, &[])), RecoveryFindings::default());
}

#[test]
fn what_happened_after_the_copy_is_found_on_the_chunkservers() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", 2 * GIB).expect("a volume");
    bench.create("gone", GIB).expect("a volume");
    bench.attach("a", 7);
    bench.allocate("a", 0, 1).expect("placed");
    let layer = bench.row("a").1.layer;
    let gone = bench.row("gone").1.layer;
    // Since then: a snapshot, a newer client, the second GiB, a replica elsewhere, a deleted
    // volume, a new one.
    let one = Layer { copyset: CopysetId(1), ..Layer::default() };
    let known = [
        Layer {
            layer,
            fence: AttachEpoch(4),
            min_seq: VolumeSeq(2),
            newest_seq: VolumeSeq(2),
            chunks: vec![ChunkIndex(0), ChunkIndex(70)],
            ..one.clone()
        },
        Layer { layer: gone, deleted_through: Some(gone), ..one.clone() },
        Layer { layer: LayerId(50), parent: Some(layer), chunks: vec![ChunkIndex(0)], ..one },
    ];
    let found = corrected(&bench, &reports(&[(1, 1), (2, 2), (9, 4)], &known));
    let changes = found.changes.join("\n");
    let unknown = found.unknown.join("\n");
    for part in [
        "cs-4 at 127.0.0.1:9004",
        "copyset-1: its replicas had moved",
        "a: 1 snapshots",
        "a: 1 GiB were first written",
    ] {
        assert!(changes.contains(part), "{part:?} in\n{changes}");
    }
    assert!(
        unknown.contains("gone: it was deleted") && unknown.contains("layer-50: 1 chunks"),
        "{unknown}"
    );
    let copyset: CopysetRow = bench.read(|tx| Ok(tx.expect(&CopysetId(1))?));
    assert_eq!(
        copyset.replicas.iter().map(|r| (r.replica.0, r.chunkserver.0)).collect::<Vec<_>>(),
        [(1, 1), (2, 2), (9, 4)]
    );
    let placed =
        bench.read(|tx| layers::placement(tx, layer, &tx.expect(&layer)?, SegmentIndex(1), 1));
    assert_eq!(placed[&SegmentIndex(1)].copysets[6], CopysetId(1));
    let row: LayerRow = bench.read(|tx| Ok(tx.expect(&layer)?));
    assert_eq!((row.seq, row.snapshots), (VolumeSeq(2), 1));
    assert!(row.unclean, "its client has not detached");
    assert_eq!(
        bench.row("a").1.attached,
        None,
        "its client knows placements that nobody else does"
    );
}

/// The copy knows a snapshot that was deleted since; and of two that were made since, one was
/// deleted again.
#[test]
fn snapshots_that_were_deleted_after_the_copy_do_not_come_back() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("a volume");
    bench.attach("a", 7);
    bench.allocate("a", 0, 1).expect("placed");
    bench.snapshot("a", Some("old"), Consistency::Quiesced).expect("snapshot");
    bench.snapshot("a", Some("kept"), Consistency::Quiesced).expect("snapshot");
    let layer = bench.row("a").1.layer;
    let merged = vec![(VolumeSeq(1), VolumeSeq(1)), (VolumeSeq(3), VolumeSeq(3))];
    let known = Layer {
        copyset: CopysetId(1),
        layer,
        fence: AttachEpoch(1),
        newest_seq: VolumeSeq(5),
        merged,
        ..Layer::default()
    };
    let found = corrected(&bench, &reports(&MEMBERS, &[known]));
    assert!(
        found
            .changes
            .iter()
            .any(|change| change == "a@old: it was deleted after the copy was made"),
        "{found:?}"
    );
    let names: Vec<String> =
        bench.read(|tx| info::snapshots(tx, "a")).into_iter().map(|s| s.name).collect();
    assert_eq!(names, ["kept".to_owned(), format!("recovered-{}-4", layer.0)]);
}

/// What a head held behind its last snapshot is freed after a rollback: nobody may read it as if it
/// were still there.
#[test]
fn a_volume_that_was_rolled_back_after_the_copy_depends_on_its_newest_snapshot() {
    let mut bench = TestMachine::with_pool(1);
    for path in ["a", "b"] {
        bench.create(path, GIB).expect("a volume");
        bench.attach(path, 7);
        bench.allocate(path, 0, 1).expect("placed");
    }
    let (volume, row) = bench.row("a");
    bench.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).expect("detach");
    for name in ["old", "new"] {
        bench.snapshot("a", Some(name), Consistency::Detached).expect("snapshot");
    }
    let [a, b] = ["a", "b"].map(|path| bench.row(path).1.layer);
    let left = |layer| Layer {
        copyset: CopysetId(1),
        layer,
        fence: AttachEpoch(u64::MAX),
        ..Layer::default()
    };
    let found = corrected(&bench, &reports(&MEMBERS, &[left(a), left(b)]));
    let unknown = found.unknown.join("\n");
    assert!(
        unknown.contains("a: it was rolled back")
            && unknown.contains("(new)")
            && unknown.contains("b: it was rolled back"),
        "{unknown}"
    );
    let head = bench.row("a").1.layer;
    assert!(head.0 > b.0 + 1000, "the next ids belong to the heads that the copy lacks");
    let row: LayerRow = bench.read(|tx| Ok(tx.expect(&head)?));
    assert_eq!(row.parent.map(|parent| (parent.layer, parent.seq)), Some((a, VolumeSeq(2))));
    bench.attach("a", 8);
}

#[test]
fn a_restore_in_place_that_ended_after_the_copy_is_not_taken_for_litter() {
    let mut bench = TestMachine::with_pool(1);
    let [layer, ..] = ["a", "a.restoring", "b", "b.restoring", "c.restoring-1f"]
        .map(|path| bench.create(path, GIB).expect("a volume").layer);
    let fence = AttachEpoch(u64::MAX);
    let left = Layer { copyset: CopysetId(1), layer, fence, ..Layer::default() };
    let work = ogee_proto::Work::Restore(Default::default());
    let task = ServiceTaskCommand::Create { work, repository: "main".into(), key: None };
    bench.run(Command::ServiceTask(task)).expect("a task");
    let found = corrected(&bench, &reports(&MEMBERS, &[left]));
    let unknown = found.unknown.join("\n");
    assert!(unknown.contains("a.recovered: do not delete"), "{unknown}");
    assert!(unknown.contains("c.recovered-1f: do not delete"), "{unknown}");
    assert!(!unknown.contains("b.re"), "{unknown}");
    assert!(found.changes.contains(&"task 1: this restore does not continue".to_owned()));
}

/// The copy has them in the trash, and their time is over since. One was brought back and runs a
/// guest.
#[test]
fn a_volume_that_came_back_from_the_trash_after_the_copy_is_not_deleted() {
    // Another volume has its name, or a folder.
    ["a", "a/inside"].into_iter().for_each(came_back_beside);
}

fn came_back_beside(other: &str) {
    let mut bench = TestMachine::with_pool(1);
    let to_trash =
        |path: &str| TrashCommand::TrashVolume { path: path.into(), takes: true, keep_ms: 1100 };
    let layers = ["a", "b", "c"].map(|path| {
        bench.create(path, GIB).expect("a volume");
        bench.attach(path, 7);
        bench.allocate(path, 0, 1).expect("placed");
        let layer = bench.row(path).1.layer;
        bench.run(Command::Trash(to_trash(path))).expect("deleted");
        layer
    });
    bench.run(Command::Trash(TrashCommand::Tick { from_ms: 0, by_ms: 500 })).expect("ticked");
    bench.create(other, GIB).expect("another one of the name");
    let known = |layer: LayerId, epoch, gone: bool| Layer {
        copyset: CopysetId(1),
        layer,
        fence: AttachEpoch(epoch),
        deleted_through: gone.then_some(layer),
        ..Layer::default()
    };
    let reported =
        [known(layers[0], 3, false), known(layers[1], 2, false), known(layers[2], 1, true)];
    let found = corrected(&bench, &reports(&MEMBERS, &reported));
    assert_eq!((found.unknown, found.changes.len()), (vec![], 2), "{:?}", found.changes);
    let (volume, back) = bench.row("a-vol-1");
    assert_eq!(
        (volume.0, back.layer, back.attached.expect("the guest runs on").epoch),
        (1, layers[0], AttachEpoch(3))
    );
    let left: Vec<(u64, bool)> = bench
        .read(|tx| Ok(tx.scan::<DeletedVolumeRow>(&(), None, 10)?))
        .into_iter()
        .map(|(id, row)| (id.0, row.retention.since_ms == 500))
        .collect();
    assert_eq!(left, [(2, true), (3, false)]);
}

#[test]
fn a_volume_comes_back_from_the_trash_although_another_has_the_name_of_its_folder() {
    came_back_as("db-vol-1", &[]);
    came_back_as("recovered-vol-1-2", &["db-vol-1", "recovered-vol-1-1"]);
}

fn came_back_as(name: &str, taken: &[&str]) {
    let mut bench = TestMachine::with_pool(1);
    let path = "team/dev/db";
    bench.create(path, GIB).expect("a volume");
    taken.iter().for_each(|name| drop(bench.create(name, GIB).expect("another volume")));
    bench.attach(path, 7);
    let layer = bench.row(path).1.layer;
    let path = path.into();
    let to_trash = TrashCommand::TrashVolume { path, takes: true, keep_ms: 1100 };
    bench.run(Command::Trash(to_trash)).expect("deleted");
    bench.delete("team/dev").expect("an empty folder");
    let other = bench.create("team/dev", GIB).expect("a volume in its place");
    let known = Layer { copyset: CopysetId(1), layer, fence: AttachEpoch(3), ..Layer::default() };
    let found = corrected(&bench, &reports(&MEMBERS, &[known]));
    assert_eq!((found.unknown, found.changes.len()), (vec![], 2), "{:?}", found.changes);
    let (_, back) = bench.row(name);
    let epoch = back.attached.expect("the guest runs on").epoch;
    assert_eq!((back.layer, epoch), (layer, AttachEpoch(3)));
    assert_eq!(bench.row("team/dev").0, other.id);
    assert!(bench.read(|tx| Ok(tx.all::<DeletedVolumeRow>()?)).is_empty());
}

/// The rows of another bench, as a recovery stages them.
fn stage(bench: &mut TestMachine, from: &TestMachine, recovery: u64) -> u32 {
    let is_staged =
        |t: &&ogee_disk::meta::Table| is_taken(t.number) || t.number == CounterRow::TABLE.number;
    let tables: Vec<_> = TABLES.iter().filter(is_staged).copied().collect();
    let pages = dump::pages(&*from.store, &tables, &mut |_, _| {}).expect("pages");
    for (part, page) in (0..).zip(&pages) {
        bench
            .run(Command::Recovery(RecoveryCommand::Stage { recovery, part, page: page.to_vec() }))
            .expect("staged");
    }
    u32::try_from(pages.len()).expect("few")
}

#[test]
fn recovered_rows_take_the_place_of_all_at_once() {
    let mut newer = TestMachine::with_pool(2);
    newer.run(Command::BeginLead { tag: [1; 16] }).expect("begins");
    newer.create("a", GIB).expect("a volume");
    newer.create("secret", GIB).expect("a volume");
    let issued = newer.read(current);
    // An MDS that began anew: nothing is left but its own log.
    let mut bench = TestMachine::empty();
    bench.run(Command::FormCluster { cluster: [5; 16] }).expect("form");
    bench.run(Command::BeginLead { tag: [2; 16] }).expect("begins");
    let chunkserver = ChunkserverId(1);
    bench.run(Command::NoteOutdated { chunkserver, seen: issued }).expect("noted");
    let parts = stage(&mut bench, &newer, 77);
    let before = bench.rows().len();
    let install = |recovery, parts| {
        Command::Recovery(RecoveryCommand::Install {
            recovery,
            parts,
            lead: 1001,
            tag: [3; 16],
            revision: issued.revision + 1000,
        })
    };
    assert_eq!(
        bench.run(install(77, parts + 1)).expect_err("a page is missing"),
        CommandRefusal::RecoveryGone
    );
    assert_eq!(bench.rows().len(), before, "a refused command changes nothing");
    bench.run(install(77, parts)).expect("installed");
    assert_eq!(bench.read(|tx| Ok(tx.scan::<VolumeRow>(&(), None, 9)?)).len(), 2);
    assert!(bench.read(|tx| knows(tx, &issued)), "what chunkservers have seen is of its past now");
    assert!(!bench.read(|tx| knows(tx, &MetadataVersion { lead: 1002, ..issued })));
    bench.create("b", GIB).expect("it works again");
    let layers = ["a", "secret", "b"].map(|path| bench.row(path).1.layer);
    assert!(layers[0] < layers[1] && layers[1] < layers[2], "{layers:?}");
    assert_eq!(
        bench.run(install(77, parts)).expect_err("done already"),
        CommandRefusal::RecoveryGone
    );
}

#[test]
fn snapshots_that_are_too_many_to_restore_are_reported() {
    let mut bench = TestMachine::with_pool(1);
    let layer = bench.create("a", GIB).expect("a volume").layer;
    let newest_seq = VolumeSeq(71);
    let known = Layer { copyset: CopysetId(1), layer, newest_seq, ..Layer::default() };
    let found = corrected(&bench, &reports(&MEMBERS, &[known]));
    assert!(found.unknown.concat().contains("a: up to 6 snapshots"), "{found:?}");
}

#[test]
fn a_tombstone_counts_for_all_its_ids_and_unknown_layers_never_count_as_deleted() {
    let mut bench = TestMachine::with_pool(1);
    let [kept, first, _] =
        ["kept", "a", "b"].map(|path| bench.create(path, GIB).expect("a volume").layer);
    // More ids than a recovery skips.
    let last = LayerId(5_000_000);
    let one = Layer { copyset: CopysetId(1), ..Layer::default() };
    let known = [
        Layer { layer: first, deleted_through: Some(LayerId(49)), ..one.clone() },
        // A replica that has yet to delete it.
        Layer { layer: LayerId(40), chunks: vec![ChunkIndex(0)], ..one.clone() },
        Layer { layer: LayerId(50), chunks: vec![ChunkIndex(0)], ..one.clone() },
        Layer { layer: LayerId(51), deleted_through: Some(last), ..one },
    ];
    let found = corrected(&bench, &reports(&MEMBERS, &known));
    let named: Vec<_> = found.unknown.iter().filter_map(|line| line.split(':').next()).collect();
    assert_eq!(named, ["a", "b", "layer-50"]);
    let new = bench.create("new", GIB).expect("a volume").layer;
    assert!(new > last);
    for path in ["kept", "a", "b", "new"] {
        bench.delete(path).expect("deleted");
    }
    assert_eq!(bench.read(|tx| layers::deleted(tx, LayerId(0), 9)), [kept..=LayerId(3), new..=new]);
}

#[test]
fn chunks_that_may_lie_in_a_silent_copyset_never_read_as_zeros() {
    for copysets in [2, 3] {
        let mut bench = TestMachine::with_pool(copysets);
        let layer = bench.create("a", GIB).expect("a volume").layer;
        let known = Layer {
            copyset: CopysetId(1),
            layer,
            min_seq: VolumeSeq(2),
            chunks: vec![ChunkIndex(0)],
            ..Layer::default()
        };
        let found = corrected(&bench, &reports(&MEMBERS, &[known]));
        assert!(found.unknown[0].contains("copyset-2: no replica"), "{found:?}");
        let row: SegmentRow = bench.read(|tx| Ok(tx.expect(&(layer, SegmentIndex(0)))?));
        assert_eq!((row.copysets[0], row.sealing), (CopysetId(1), None));
        for id in &row.copysets[1..] {
            let is_lost = bench.read(|tx| Ok(tx.has::<LostCopysetRow>(id)?));
            assert!(if copysets == 2 { *id == CopysetId(2) } else { is_lost }, "{id}");
        }
    }
}

#[test]
fn thin_volumes_are_named_if_a_majority_that_may_know_more_segments_is_silent() {
    for reporting in 0..=3 {
        let mut bench = TestMachine::with_pool(1);
        for (path, size) in [("full", GIB), ("thin", 2 * GIB)] {
            bench.create(path, size).expect("a volume");
            bench.attach(path, 7);
            bench.allocate(path, 0, 1).expect("placed");
        }
        let found = corrected(&bench, &reports(&MEMBERS, &[])[..reporting]);
        let named = found.unknown.iter().filter_map(|l| l.strip_suffix(MAY_READ_ZEROS));
        assert_eq!(named.collect::<String>(), if reporting < 2 { "thin" } else { "" });
    }
}

#[test]
fn a_thin_volume_in_the_trash_is_told_from_the_one_that_has_its_name_now() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("a volume");
    let to_trash = TrashCommand::TrashVolume { path: "a".into(), takes: true, keep_ms: 1100 };
    bench.run(Command::Trash(to_trash)).expect("deleted");
    bench.create("a", GIB).expect("a volume");
    let found = corrected(&bench, &reports(&MEMBERS, &[])[..1]);
    let named = found.unknown.iter().filter_map(|l| l.strip_suffix(MAY_READ_ZEROS));
    assert_eq!(named.collect::<Vec<_>>(), ["a (in the trash)", "a"]);
}

#[test]
fn replicas_that_could_not_apply_their_logs_count_as_silent() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("a volume");
    let mut facts = reports(&MEMBERS, &[]);
    facts.iter_mut().for_each(|facts| facts.replicas[0].is_behind = true);
    let silent = "copyset-1: it has no majority, so its last writes are unknown".to_owned();
    assert_eq!(corrected(&bench, &facts).unknown, [silent, format!("a{MAY_READ_ZEROS}")]);
}

#[test]
fn no_backup_builds_on_a_snapshot_from_before_a_recovery() {
    let mut bench = TestMachine::with_pool(1);
    let layer = bench.create("a", GIB).expect("a volume").layer;
    let known = Layer { copyset: CopysetId(1), layer, min_seq: VolumeSeq(3), ..Layer::default() };
    corrected(&bench, &reports(&MEMBERS, &[known]));
    assert_eq!(head(&bench).salvaged_at, VolumeSeq(3 + RECOVERY_IDS_SKIPPED));
}

fn head(bench: &TestMachine) -> LayerRow {
    let layer = bench.row("a").1.layer;
    bench.read(|tx| Ok(tx.expect(&layer)?))
}

/// Snapshots from seq 2 on may have left no trace. A backup or the client may know them.
#[test]
fn neither_a_snapshot_nor_an_attach_gets_a_seq_that_the_copy_may_lack() {
    for attaches in [false, true] {
        let mut bench = TestMachine::with_pool(1);
        bench.create("a", GIB).expect("a volume");
        let epoch = bench.attach("a", 7);
        bench.allocate("a", 0, 1).expect("placed");
        bench.snapshot("a", Some("kept"), Consistency::Quiesced).expect("snapshot");
        corrected(&bench, &reports(&MEMBERS, &[]));
        let next = VolumeSeq(2 + RECOVERY_IDS_SKIPPED);
        if attaches {
            let volume = bench.row("a").0;
            bench.run(Command::DetachVolume { volume, epoch, unclean: false }).expect("detach");
            bench.attach("a", 8);
            assert_eq!(head(&bench).seq, next);
        }
        let new = bench.snapshot("a", Some("new"), Consistency::Quiesced).expect("snapshot");
        assert_eq!((new.seq, head(&bench).salvaged_at), (next, next));
        let tasks = bench.read(|tx| Ok(tx.all::<TaskRow>()?));
        let kinds: Vec<_> = tasks.into_iter().map(|(_, task)| task.kind).collect();
        let seq = VolumeSeq(next.0 - 1);
        assert_eq!(kinds, [TaskKind::DropVersion { after: VolumeSeq(1), seq, next }]);
    }
}

#[test]
fn a_second_recovery_skips_further_and_takes_no_skipped_seq_for_a_snapshot() {
    for newest_seq in [1, 1 + RECOVERY_IDS_SKIPPED].map(VolumeSeq) {
        let mut bench = TestMachine::with_pool(1);
        let layer = bench.create("a", GIB).expect("a volume").layer;
        corrected(&bench, &reports(&MEMBERS, &[]));
        let known = Layer { copyset: CopysetId(1), layer, newest_seq, ..Layer::default() };
        assert_eq!(corrected(&bench, &reports(&MEMBERS, &[known])), RecoveryFindings::default());
        bench.attach("a", 7);
        assert_eq!(head(&bench).seq, VolumeSeq(1 + 2 * RECOVERY_IDS_SKIPPED));
    }
}

#[test]
fn a_snapshot_that_outlived_its_volume_but_is_gone_by_now_cannot_be_cloned() {
    let mut bench = TestMachine::with_pool(1);
    let layer = bench.create("a", GIB).expect("a volume").layer;
    bench.snapshot("a", Some("s"), Consistency::Detached).expect("snapshot");
    bench.delete("a").expect("deleted");
    let gone =
        Layer { copyset: CopysetId(1), layer, deleted_through: Some(layer), ..Layer::default() };
    corrected(&bench, &reports(&MEMBERS, &[gone]));
    assert_eq!(bench.read(|tx| info::snapshots(tx, "id:1")), []);
}

#[test]
fn a_chunk_that_a_client_sent_to_a_second_copyset_is_not_read_from_there() {
    let mut bench = TestMachine::with_pool(2);
    let layer = bench.create("a", GIB).expect("a volume").layer;
    let chunks = vec![ChunkIndex(0)];
    let held =
        |id| Layer { copyset: CopysetId(id), layer, chunks: chunks.clone(), ..Layer::default() };
    corrected(&bench, &reports(&MEMBERS, &[held(1), held(2)]));
    let row: SegmentRow = bench.read(|tx| Ok(tx.expect(&(layer, SegmentIndex(0)))?));
    assert!(bench.read(|tx| Ok(tx.has::<LostCopysetRow>(&row.copysets[0])?)));
}

#[test]
fn a_salvage_that_the_copy_does_not_know_begins_again() {
    // A follower may just not have heard of its end.
    for (reporter, begins) in [(0, true), (1, false)] {
        let bench = TestMachine::with_pool(1);
        let mut facts = reports(&MEMBERS, &[]);
        facts[reporter].replicas[0].is_salvaging = true;
        corrected(&bench, &facts);
        assert_eq!(bench.read(|tx| Ok(tx.has::<SalvageRow>(&CopysetId(1))?)), begins);
    }
}

#[test]
fn segments_in_doubt_can_give_errors_and_older_snapshots_stay_whole() {
    let mut bench = TestMachine::with_pool(3);
    let layer = bench.create("a", GIB).expect("a volume").layer;
    let older = bench.snapshot("a", Some("s"), Consistency::Detached).expect("snapshot");
    let mut tx = Tx::new(&*bench.store);
    let found = reconcile(&mut tx, &reports(&MEMBERS, &[]), 1, true, 5000).expect("recovered");
    assert!(!found.unknown.concat().contains(MAY_READ_ZEROS), "{found:?}");
    let row: SegmentRow = tx.expect(&(layer, SegmentIndex(0))).expect("placed");
    assert!(row.copysets.iter().all(|id| tx.has::<LostCopysetRow>(id).expect("read")));
    assert!(row.seq > older.seq);
}

#[test]
fn a_copy_from_before_an_earlier_recovery_finds_the_snapshots_on_both_sides_of_it() {
    const GAP: u64 = RECOVERY_IDS_SKIPPED;
    // No copyset has heard of the gap if the volume was still empty.
    let gap = vec![(VolumeSeq(3), VolumeSeq(2 + GAP))];
    for (merged, seqs) in [(gap, [1, 2, 3 + GAP]), (vec![], [1 + GAP, 2 + GAP, 3 + GAP])] {
        let mut bench = TestMachine::with_pool(1);
        let layer = bench.create("a", GIB).expect("a volume").layer;
        let newest_seq = VolumeSeq(4 + GAP);
        let known = Layer { copyset: CopysetId(1), layer, newest_seq, merged, ..Layer::default() };
        assert_eq!(corrected(&bench, &reports(&MEMBERS, &[known])).unknown, [""; 0]);
        let found = bench.read(|tx| info::snapshots(tx, "a"));
        assert_eq!(found.iter().map(|it| it.seq.0).collect::<Vec<_>>(), seqs);
    }
}

#[test]
fn a_removed_pool_comes_back_only_in_doubt_and_never_costs_its_successor() {
    for (reporting, has_volume, is_made_anew, expected) in [
        (3, false, false, &[][..]),
        (2, false, false, &["p 1"]),
        (3, true, false, &["p 1"]),
        (3, false, true, &["p 1"]),
        (2, false, true, &["p 2"]),
        (3, true, true, &["removed-1 1", "p 1"]),
    ] {
        let mut bench = TestMachine::with_pool(1);
        let members = [(4, 1), (5, 2), (6, 3)];
        corrected(&bench, &reports(&members, &[]));
        if has_volume {
            bench.create("a", GIB).expect("a volume");
        }
        let mut facts = reports(&[(7, 1), (8, 2), (9, 3)], &[]);
        for facts in &mut facts {
            facts.replicas[0].copyset = CopysetId(50);
            facts.replicas.retain(|_| is_made_anew);
        }
        let found = corrected(&bench, &facts[..reporting]);
        let pools = bench.read(|tx| Ok(tx.all::<PoolRow>()?));
        let pools: Vec<_> =
            pools.iter().map(|(_, p)| format!("{} {}", p.name, p.copysets)).collect();
        assert_eq!(pools, expected);
        let may_go = has_volume || (reporting < 3 && !is_made_anew);
        assert_eq!(found.unknown.concat().contains("pool rm"), may_go);
    }
}

#[test]
fn a_pool_whose_data_is_in_newer_copysets_has_grown_and_was_not_removed() {
    let mut bench = TestMachine::with_pool(1);
    corrected(&bench, &reports(&[(4, 1), (5, 2), (6, 3)], &[]));
    let layer = bench.create("a", GIB).expect("a volume").layer;
    let copyset = CopysetId(50);
    let known = Layer { copyset, layer, chunks: vec![ChunkIndex(0)], ..Layer::default() };
    let mut facts = reports(&[(7, 1), (8, 2), (9, 3)], &[known]);
    facts.iter_mut().for_each(|facts| facts.replicas[0].copyset = copyset);
    assert!(!corrected(&bench, &facts).unknown.concat().contains("pool rm"));
    let row: SegmentRow = bench.read(|tx| Ok(tx.expect(&(layer, SegmentIndex(0)))?));
    assert_eq!(row.copysets[0], copyset);
}

#[test]
fn a_second_recovery_does_not_take_an_attach_of_the_partial_copy_for_the_switch() {
    let mut bench = TestMachine::with_pool(1);
    let a = bench.create("a", GIB).expect("a volume");
    bench.add_second_pool(1);
    bench.ready_snapshot("a", Some("s"));
    let step = MoveWorker::start(&mut bench, "a", "q").reach_head(&mut bench);
    let VolumeRow { layer, epoch, .. } = MoveWorker::target(&bench, &step);
    let fence = AttachEpoch(epoch.0 + RECOVERY_IDS_SKIPPED + 1);
    let known = [Layer { copyset: CopysetId(2), layer, fence, ..Layer::default() }];
    let mut tx = Tx::new(&*bench.store);
    reconcile(&mut tx, &reports(&MEMBERS, &known), 2, false, 5000).expect("the copy is whole");
    assert_eq!(tx.expect::<VolumeRow>(&a.id).expect("a row").layer, a.layer);
    assert_eq!(info::snapshots(&tx, "a.unfinished-move").expect("kept")[0].name, "s");
}

#[test]
fn a_move_is_finished_only_if_the_fence_of_its_target_shows_the_switch() {
    for has_switched in [true, false] {
        let mut bench = TestMachine::with_pool(1);
        let a = bench.create("a", GIB).expect("a volume");
        bench.add_second_pool(1);
        let snapshot = bench.ready_snapshot("a", Some("s"));
        let step = MoveWorker::start(&mut bench, "a", "q").reach_head(&mut bench);
        let VolumeRow { layer, epoch, .. } = MoveWorker::target(&bench, &step);
        let fence = if has_switched { a.epoch.continued_above(WORKER_EPOCH_MAX) } else { epoch };
        let deleted_through = has_switched.then_some(a.layer);
        let known = [
            Layer { copyset: CopysetId(1), layer: a.layer, deleted_through, ..Layer::default() },
            Layer { copyset: CopysetId(2), layer, fence, ..Layer::default() },
        ];
        corrected(&bench, &reports(&MEMBERS, &known));
        let head = if has_switched { layer } else { a.layer };
        let found = &bench.read(|tx| info::snapshots(tx, "a"))[0];
        assert_eq!((bench.row("a").1.layer, found.layer, found.id), (head, head, snapshot));
        assert!(bench.row("a").1.attached.is_none(), "a switch is no client");
        assert_ne!(bench.row("a").1.boot, VolumeRow::UNKNOWN_BOOT, "a saved guest may return");
        assert!(has_switched || bench.row("a.unfinished-move").1.layer == layer);
        assert_eq!(bench.read(service_tasks::open), []);
    }
}
