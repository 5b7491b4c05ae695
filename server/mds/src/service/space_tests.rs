//! What the leader does about full disks: to the trash, to new segments and to replicas.

use super::subjects::Subjects;
use super::tests::service_on;
use crate::memory::liveness::Vitals;
use crate::placement::full_disks::add_orders;
use crate::volumes::trash::Trash;
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, PoolId};
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use ogee_mds_machine::cluster::events::{EventChange, EventRow};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::LayerRow;
use ogee_mds_machine::placement::rows::OutReason;
use ogee_mds_machine::snapshots::rows::Consistency;
use ogee_mds_machine::test_machine::{GIB, TestMachine};
use ogee_mds_machine::volumes::trash::{TrashCommand, TrashEntry};
use ogee_network::net::Network;
use ogee_proto::mds;
use std::sync::Arc;
use std::time::Duration;

const HOUR_MS: u64 = 3_600_000;

/// Three disks with one copyset. Disk 1 leads, is full, and lacks 100 bytes.
struct ThreeDisks {
    subjects: Arc<Subjects>,
    trash: Trash,
    first: Vitals,
    layers: Vec<mds::LayerSpace>,
    /// If disk 1 is behind: the size of the other replicas. Its own has 1,000 bytes.
    others_bytes: Option<u64>,
    leader: u32,
    seconds: u64,
}

impl ThreeDisks {
    fn new(bench: TestMachine, layers: Vec<mds::LayerSpace>) -> Self {
        let (subjects, _) = service_on(bench, Network::default());
        let usual = &subjects.trash;
        let trash = Trash {
            core: usual.core.clone(),
            live: usual.live.clone(),
            ops: usual.ops.clone(),
            usage: usual.usage.clone(),
            takeovers: usual.takeovers.clone(),
            volumes: usual.volumes.clone(),
            trash_keep: Duration::from_millis(HOUR_MS),
            memory: Default::default(),
        };
        let first =
            Vitals { full: true, lacking_bytes: 100, capacity_bytes: GIB, ..Vitals::default() };
        Self { subjects, trash, first, layers, others_bytes: None, leader: 1, seconds: 0 }
    }

    fn report(&self, n: u32) {
        let id = ChunkserverId(n);
        let roomy = Vitals { free_bytes: GIB, ..Vitals::default() };
        self.trash.live.heard(id, if n == 1 { self.first.clone() } else { roomy });
        let ahead = self.others_bytes.filter(|_| n != 1);
        let replica = mds::CopysetReport {
            copyset: 1,
            replica: n.into(),
            leader: self.leader,
            applied: if ahead.is_some() { 9 } else { 5 },
            has_quorum: true,
            followers: vec![1, 2, 3],
            ..Default::default()
        };
        self.trash.live.note_replicas(id, &[replica], Duration::ZERO);
        let space = mds::SpaceReport {
            counted_unix_ms: self.seconds / 10,
            layers: self.layers.clone(),
            copyset_bytes: [(1, ahead.unwrap_or(1000))].into(),
            ..Default::default()
        };
        self.trash.usage.spaces.note(id, &space);
    }

    /// Lets time pass, and returns all deletions in the events.
    async fn deleted_after(&mut self, minutes: u64) -> Vec<String> {
        for _ in 0..60 * minutes {
            tokio::time::advance(Duration::from_secs(1)).await;
            self.seconds += 1;
            let row = |id| self.trash.core.row::<LayerRow>(&LayerId(id)).expect("read");
            self.layers.retain(|space| row(space.layer).is_some_and(|row| !row.dropping));
            (1..=3).rev().for_each(|n| self.report(n));
            self.trash.empty_trash().await.expect("looked");
        }
        let text = |(_, event): (u64, EventRow)| match event.change {
            EventChange::Deleted(deletion) => Some(deletion.text),
            _ => None,
        };
        self.trash.core.rows::<EventRow>().expect("rows").into_iter().filter_map(text).collect()
    }

    async fn left(&self) -> Vec<String> {
        let items = self.trash.list_trash().await.expect("listed").items;
        items.into_iter().map(|i| if i.name.is_empty() { i.path } else { i.name }).collect()
    }

    fn orders(&self, to: u32) -> mds::HeartbeatReply {
        let Trash { core, live, usage, .. } = &self.trash;
        let row = core.row(&CopysetId(1)).expect("read").expect("a copyset");
        let mut reply = mds::HeartbeatReply::default();
        add_orders(live, &usage.spaces, ChunkserverId(to), &(CopysetId(1), row), None, &mut reply);
        reply
    }
}

/// Creates a volume that has so many bytes on each disk.
fn create(bench: &mut TestMachine, path: &str, newest_bytes: u64) -> mds::LayerSpace {
    bench.create(path, GIB).expect("create");
    mds::LayerSpace { layer: bench.row(path).1.layer.0, newest_bytes, ..Default::default() }
}

fn run(bench: &mut TestMachine, command: TrashCommand) {
    bench.run(Command::Trash(command)).expect("done");
}

fn delete(bench: &mut TestMachine, paths: &[&str]) {
    for path in paths.iter().map(|path| (*path).to_owned()) {
        run(bench, TrashCommand::TrashVolume { path, takes: false, keep_ms: HOUR_MS });
    }
}

fn trash_a_snapshot(bench: &mut TestMachine, path: &str, keep_ms: u64) {
    bench.snapshot(path, Some("s"), Consistency::Detached).expect("snapshot");
    run(bench, TrashCommand::TrashSnapshot { path: path.into(), name: "s".into(), keep_ms });
}

fn clone(bench: &mut TestMachine, path: &str, new_path: &str) {
    let hidden = bench.snapshot(path, None, Consistency::Detached).expect("snapshot");
    bench.clone_of(&hidden, new_path).expect("clone");
}

#[tokio::test(start_paused = true)]
async fn the_pages_of_space_and_of_load_have_each_volume_once() {
    let mut bench = TestMachine::with_pool(1);
    let layers = (1..=2001).map(|n| create(&mut bench, &format!("v{n}"), n)).collect();
    let disks = ThreeDisks::new(bench, layers);
    (1..=3).for_each(|n| disks.report(n));
    let mut stored: Vec<(u64, u64)> = vec![];
    let mut next = Some(0);
    while let Some(after) = next {
        let request = mds::UsagePageRequest { after };
        let page = disks.trash.usage.list_volume_space(request).await.expect("a page");
        stored.extend(page.stored_bytes);
        next = page.next_after;
    }
    stored.sort_unstable();
    assert!(stored.into_iter().eq((1..=2001).map(|n| (n, 3 * n))));

    let loads = &disks.subjects.loads;
    let load = |volume| mds::VolumeLoad { volume, reads: volume, ..Default::default() };
    for (client, volumes) in [(1, 900..2002), (2, 1..900), (3, 1..1500), (4, 1500..2002)] {
        loads.note(client, &volumes.map(load).collect::<Vec<_>>());
    }
    let mut reads: Vec<u64> = vec![];
    let mut next = Some(0);
    while let Some(after) = next {
        let page = loads.list_volume_loads(mds::UsagePageRequest { after }).await.expect("a page");
        reads.extend(page.loads.iter().map(|load| load.reads));
        next = page.next_after;
    }
    assert!(reads.into_iter().eq((1..=2001).map(|n| 2 * n)));
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_takes_only_the_trash_that_relieves_it() {
    let mut bench = TestMachine::with_pool(1);
    let names = ["elsewhere", "kept", "cloned", "snapped", "tiny", "large", "newer"];
    let sizes = names.into_iter().zip([0, 500, 500, 500, 1, 500, 500]);
    let layers = sizes.map(|(path, bytes)| create(&mut bench, path, bytes)).collect();
    run(&mut bench, TrashCommand::SetTime { path: "kept".into(), hours: Some(1) });
    clone(&mut bench, "cloned", "child");
    bench.snapshot("snapped", Some("s"), Consistency::Detached).expect("snapshot");
    delete(&mut bench, &names);
    let mut disks = ThreeDisks::new(bench, layers);
    let deleted = disks.deleted_after(1).await;
    assert_eq!(disks.left().await, ["elsewhere", "kept", "cloned", "snapped", "tiny", "newer"]);
    assert_eq!(deleted, ["volume large (id 6): purged from the trash: chunkserver 1 is full"]);
    assert_eq!(disks.deleted_after(10).await, deleted, "other files have taken the room");
}

#[tokio::test(start_paused = true)]
async fn items_that_hold_a_layer_together_go_together() {
    let mut bench = TestMachine::with_pool(1);
    let base = create(&mut bench, "base", 60);
    let live = mds::LayerSpace { older_bytes: 40, ..create(&mut bench, "live", 500) };
    trash_a_snapshot(&mut bench, "live", HOUR_MS);
    clone(&mut bench, "base", "child");
    delete(&mut bench, &["base", "child"]);
    let mut disks = ThreeDisks::new(bench, vec![base, live]);
    assert_eq!(disks.deleted_after(1).await.len(), 3);
    assert!(disks.left().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_trash_stays_if_a_purge_would_not_help() {
    for case in ["too small", "out", "failed", "far behind", "room is coming"] {
        let mut bench = TestMachine::with_pool(1);
        let layer = create(&mut bench, "a", 500);
        delete(&mut bench, &["a"]);
        let reason = (case == "out").then_some(OutReason::Asked);
        bench.run(Command::SetOut { chunkserver: ChunkserverId(1), reason }).expect("set");
        let mut disks = ThreeDisks::new(bench, vec![layer]);
        match case {
            "too small" => disks.first.lacking_bytes = 501,
            "failed" => disks.first.disk_error = "EIO".into(),
            "far behind" => disks.others_bytes = Some(1401),
            "room is coming" => disks.layers[0].unread_bytes = 100,
            _ => {}
        }
        disks.deleted_after(5).await;
        assert_eq!(disks.left().await, ["a"], "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_expiry_is_recorded_and_takes_no_snapshot_before_its_time() {
    let mut bench = TestMachine::with_pool(1);
    let layer = create(&mut bench, "a", 500);
    trash_a_snapshot(&mut bench, "a", 2 * HOUR_MS);
    delete(&mut bench, &["a"]);
    let mut disks = ThreeDisks::new(bench, vec![layer]);
    let deleted = disks.deleted_after(65).await;
    assert_eq!(disks.left().await, ["s"]);
    assert_eq!(deleted, ["volume a (id 1): its time in the trash is over"]);
    assert!(disks.deleted_after(60).await[1].starts_with("snapshot a@s"));
}

#[test]
fn a_late_purge_spares_a_volume_that_was_restored_and_deleted_again() {
    let mut bench = TestMachine::with_pool(1);
    let volume = bench.create("a", GIB).expect("create").id;
    let entry = TrashEntry::Volume(volume);
    delete(&mut bench, &["a"]);
    let (retention, _) = bench.read(|tx| entry.find(tx)).expect("in the trash");
    run(&mut bench, TrashCommand::RecoverVolume { volume, path: String::new() });
    delete(&mut bench, &["a"]);
    let items = [(retention.order, entry)].into();
    run(&mut bench, TrashCommand::Evict { items, full_disk: Some(ChunkserverId(1)) });
    assert!(bench.read(|tx| entry.find(tx)).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_blocks_no_new_segment_dead_or_alive() {
    let disks = ThreeDisks::new(TestMachine::with_pool(1), vec![]);
    for first_alive in [1, 2] {
        (first_alive..=3).for_each(|n| disks.report(n));
        let copyset = disks.subjects.segments.candidates(PoolId(1)).expect("one")[0];
        assert_eq!((copyset.weight, copyset.has_full_disk), (GIB, first_alive == 1));
        tokio::time::advance(HEARTBEAT_DOWN_AFTER).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_leader_hands_over_and_catches_up_once_the_data_fits() {
    let mut disks = ThreeDisks::new(TestMachine::with_pool(1), vec![]);
    disks.deleted_after(1).await;
    assert_eq!(disks.orders(1).hand_over, [mds::HandOver { copyset: 1, replica: 2 }]);
    disks.leader = 2;
    for (bytes, orders) in [(1001, 0), (1000, 1)] {
        disks.others_bytes = Some(bytes);
        disks.deleted_after(1).await;
        assert_eq!(disks.orders(1).fitting.len(), orders);
        assert_eq!(disks.orders(2).purge_logs.len(), orders);
    }
}

#[tokio::test(start_paused = true)]
async fn the_plan_of_a_move_names_a_deleted_parent_as_it_was_called() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("vms/golden", GIB).unwrap();
    let template = bench.snapshot("vms/golden", Some("v1"), Consistency::Detached).unwrap();
    bench.clone_of(&template, "web").unwrap();
    bench.delete("vms/golden").unwrap();
    let (subjects, _) = service_on(bench, Network::default());
    let request =
        mds::PoolMoveRequest { path: "web".into(), pool: "p".into(), ..Default::default() };
    let plan = subjects.pool_moves.plan_pool_move(request).await.unwrap();
    assert_eq!((&plan.parent[..], &plan.parent_name[..]), ("id:1@v1", "vms/golden@v1"));
}
