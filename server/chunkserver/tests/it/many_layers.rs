//! Very many layers, alive or deleted, on real files and a real RocksDB.
//! `OGEE_CLONE_CYCLES` sets the number of clones that come and go
//! (`make test-all ONLY=clone-cycles`).

use crate::support::ops::{Other, at, merge_chunk};
use crate::support::replica::{Replica, end_process, reader, status_of, tiny};
use crate::support::run;
use crate::support::world::COPYSET;
use bytes::Bytes;
use ogee_chunkserver::copyset::CopysetMachine;
use ogee_chunkserver::copyset::fetch::FetchRequest;
use ogee_chunkserver::store::pages::PageSet;
use ogee_chunkserver::store::{ChunkStore, CopysetStore, ReadOutcome, StoreTuning, VersionKey};
use ogee_common::checksum::fragment_crcs;
use ogee_common::id::{AttachEpoch, ChunkIndex, LayerId, Term, VolumeSeq};
use ogee_disk::{DataDir, RocksStore};
use ogee_proto::data::{
    Ancestor, Command, DropVersionHeader, FlattenHeader, LayerHeader, OpenLayerHeader, ReadHeader,
    ReclaimHeader, ReclaimPages, Status, WriteHeader,
};
use ogee_proto::limits::FRAME_BODY_BYTES_MAX;
use ogee_raft::api::{
    ApplyEntry, EntryKind, LogPos, SnapshotSource, StateMachine, StateMachineError,
};
use std::ops::RangeInclusive;
use std::sync::Arc;
use tempfile::TempDir;

const GOLDEN: u64 = 1;

struct Disk {
    machine: CopysetMachine,
    store: Arc<CopysetStore>,
    dir: DataDir,
    temp: TempDir,
}

fn open(layer: u64, parents: impl IntoIterator<Item = u64>) -> Command {
    let seq = VolumeSeq(1);
    Command::OpenLayer(OpenLayerHeader {
        copyset: COPYSET,
        layer: LayerId(layer),
        epoch: AttachEpoch(1),
        seq,
        term: Term(1),
        chain: parents.into_iter().map(|id| Ancestor { layer: LayerId(id), seq }).collect(),
    })
}

fn page(layer: u64) -> Bytes {
    layer.to_le_bytes().repeat(512).into()
}

fn write(layer: u64) -> Command {
    let data = page(layer);
    let at = LayerHeader { layer: LayerId(layer), ..at(1, 0, 4096) };
    Command::Write(WriteHeader { at, crcs: fragment_crcs(0, &data).collect() }, data)
}

fn delete(layer: u64) -> Command {
    Command::DropLayers(LayerId(layer)..=LayerId(layer))
}

impl Disk {
    async fn new() -> Self {
        Self::start(tempfile::tempdir().expect("temp dir")).await
    }

    async fn start(temp: TempDir) -> Self {
        let dir = DataDir::open(temp.path()).expect("data dir");
        let meta = Arc::new(RocksStore::open(&temp.path().join("meta")).expect("metadata store"));
        let tuning = StoreTuning { fetch_pages: 1, ..StoreTuning::default() };
        let process = ChunkStore::open(dir.clone(), meta, tuning, &[].into()).expect("open");
        let store = process.copyset(COPYSET);
        let mut machine = CopysetMachine::new(Arc::clone(&store));
        machine.load().await.expect("load");
        Self { machine, store, dir, temp }
    }

    async fn restart(self) -> Self {
        let Self { machine, store, dir, temp } = self;
        let process = Arc::clone(store.process());
        drop((machine, store, dir));
        end_process(process).await;
        Self::start(temp).await
    }

    async fn status(&mut self, command: &Command) -> Status {
        let index = self.store.applied().pos.map_or(0, |pos| pos.index + 1);
        let pos = LogPos { term: Term(1), index };
        let entry = ApplyEntry { pos, kind: EntryKind::Command(command.encode()) };
        status_of(&self.machine.apply(vec![entry]).await.expect("apply")[0])
    }

    async fn apply(&mut self, commands: &[Command]) {
        for command in commands {
            assert_eq!(self.status(command).await, Status::Ok);
        }
    }

    /// Does what a leader does with a span from the MDS. Returns the number of entries.
    async fn merge(&mut self, deleted: RangeInclusive<u64>) -> usize {
        let (first, last) = deleted.into_inner();
        let entries = self.store.tombstone_merges(&(LayerId(first)..=LayerId(last)));
        self.apply(&entries).await;
        entries.len()
    }

    async fn read(&self, layer: u64) -> Result<Bytes, Status> {
        let header = ReadHeader { at: reader(layer, 1), thin: None, chain: vec![] };
        match self.store.read(&header).await.map_err(|e| e.status())?.outcome {
            ReadOutcome::AllZero => Ok(Bytes::new()),
            ReadOutcome::Data { bytes, .. } => Ok(bytes),
        }
    }

    async fn check_refuses(&mut self, layer: u64) {
        assert_eq!(self.status(&open(layer, [GOLDEN])).await, Status::LayerGone);
        assert_eq!(self.status(&write(layer)).await, Status::LayerGone);
        assert_eq!(self.read(layer).await, Err(Status::LayerGone));
    }

    /// Makes a new replica. Also returns the bytes of the manifest.
    async fn rebuild(&mut self) -> (Self, usize) {
        let snapshot = self.machine.snapshot().await.expect("snapshot");
        let bytes = snapshot.manifest.len();
        let mut new = Self::new().await;
        let source = Other(Some(Arc::clone(&self.store)));
        new.machine.install(snapshot, &source).await.expect("install");
        (new, bytes)
    }

    /// Data blocks that are not free.
    fn blocks(&self) -> u64 {
        let usage = self.store.process().block_usage();
        (usage.used_bytes + usage.released_bytes) / 4096
    }
}

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("status");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("a line");
    line.trim_end_matches("kB").trim().parse().expect("a number")
}

/// The golden image and one early clone stay. This copyset sees only every other layer, so its
/// tombstones never touch by themselves.
#[test]
fn clone_cycles_leave_memory_disk_and_rebuilds_as_they_were() {
    const KEPT: u64 = 101;
    /// Cycles between two merges and checkpoints.
    const BATCH: u64 = 200;
    let asked: Option<u64> =
        std::env::var("OGEE_CLONE_CYCLES").ok().map(|n| n.parse().expect("a number"));
    let batches = asked.unwrap_or(1000) / BATCH;
    run(async {
        let mut disk = Disk::new().await;
        disk.apply(&[open(GOLDEN, []), write(GOLDEN), open(KEPT, [GOLDEN]), write(KEPT)]).await;
        let mut layer = 0;
        let mut first = None;
        for batch in 1..=batches {
            for _ in 0..BATCH {
                layer += 2;
                disk.apply(&[open(layer, [GOLDEN]), write(layer), delete(layer)]).await;
            }
            disk.merge(2..=KEPT - 1).await;
            disk.merge(KEPT + 1..=layer).await;
            disk.machine.checkpoint().await.expect("checkpoint");
            assert_eq!((disk.store.layer_records(), disk.blocks()), (4, 2));
            if batch != 1 && !batch.is_multiple_of(batches.div_ceil(10)) {
                continue;
            }
            let (mut new, manifest) = disk.rebuild().await;
            new.check_refuses(layer - 2).await;
            assert_eq!((new.read(KEPT).await, new.blocks()), (Ok(page(KEPT)), 2));
            let memory = resident_kib();
            let taken = disk.dir.taken_bytes("").expect("stat") >> 10;
            let cycles = batch * BATCH;
            println!(
                "{cycles} cycles: memory {memory} KiB, disk {taken} KiB, manifest {manifest} B"
            );
            let before = *first.get_or_insert((manifest, memory, taken));
            assert_eq!(manifest, before.0);
            // RocksDB's write buffers and logs fill and empty. Other tests may share the process.
            assert!(asked.is_none() || memory < before.1 + (48 << 10));
            assert!(taken < before.2 + (64 << 10));
        }
        let mut disk = disk.restart().await;
        assert_eq!(disk.store.layer_records(), 4);
        for stale in [2, 3, KEPT - 1, KEPT + 1, layer / 2, layer] {
            disk.check_refuses(stale).await;
        }
        assert_eq!(disk.read(GOLDEN).await, Ok(page(GOLDEN)));
        disk.apply(&[write(KEPT), open(layer + 1, [GOLDEN]), write(layer + 1)]).await;
    });
}

#[test]
fn merging_tombstones_removes_ancestors_without_data_and_never_data() {
    run(async {
        let mut disk = Disk::new().await;
        // Layer 2 has no segment here, so the MDS never orders its deletion here.
        disk.apply(&[open(4, [2]), delete(4), open(6, []), write(6), delete(8), delete(10)]).await;
        assert_eq!(disk.merge(1..=10).await, 2);
        assert_eq!(disk.store.layer_records(), 3);
        assert_eq!(disk.read(6).await, Ok(page(6)));
        disk.check_refuses(2).await;
        assert_eq!(disk.merge(1..=99).await, 0, "deletions elsewhere cost no entry here");
    });
}

#[test]
fn a_follower_forgets_that_it_should_sweep_a_deleted_layer() {
    run(async {
        let mut disk = Disk::new().await;
        let newer = crate::support::ops::write(2, 0, vec![1; 4096]);
        disk.apply(&[open(1, []), write(1), newer, delete(1)]).await;
        disk.machine.checkpoint().await.expect("checkpoint");
        assert!(disk.store.take_unswept().await.is_empty());
    });
}

#[test]
fn a_replica_with_more_layers_than_fit_a_frame_is_copied() {
    run(async {
        let mut disk = Disk::new().await;
        for layer in 100..8200 {
            disk.apply(&[open(layer, (1..=64).rev())]).await;
        }
        let (new, manifest) = disk.rebuild().await;
        assert!(manifest > FRAME_BODY_BYTES_MAX as usize);
        assert_eq!(disk.store.fault(), None);
        assert_eq!(new.store.layer_records(), disk.store.layer_records());
    });
}

/// A sender that deletes its oldest clone at every 20th request.
struct Farm {
    /// The disk, and the requests so far.
    state: tokio::sync::Mutex<(Disk, u64)>,
    /// These clones write at every deletion.
    running: Vec<u64>,
}

impl SnapshotSource for Farm {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let mut state = self.state.lock().await;
        let (disk, requests) = &mut *state;
        *requests += 1;
        if requests.is_multiple_of(20) {
            disk.apply(&[delete(*requests / 20)]).await;
            for layer in &self.running {
                disk.apply(&[write(*layer)]).await;
            }
        }
        Other(Some(Arc::clone(&disk.store))).fetch(request).await
    }
}

#[test]
fn a_rebuild_ends_while_clones_keep_being_deleted() {
    run(async {
        let mut disk = Disk::new().await;
        for layer in 1..=100 {
            disk.apply(&[open(layer, []), write(layer)]).await;
        }
        let snapshot = disk.machine.snapshot().await.expect("snapshot");
        let mut new = Disk::new().await;
        let farm = Farm { state: (disk, 0).into(), running: vec![] };
        new.machine.install(snapshot, &farm).await.expect("install");
        assert_eq!(farm.state.into_inner().1 / 20, 5, "each version is fetched once");
        new.apply(&[1, 2, 3, 4, 5].map(delete)).await;
        new.machine.checkpoint().await.expect("checkpoint");
        assert_eq!(new.blocks(), 95);
        for layer in 6..=100 {
            assert_eq!(new.read(layer).await, Ok(page(layer)));
        }
    });
}

#[test]
fn a_rebuild_ends_while_some_clones_are_deleted_and_others_keep_writing() {
    run(async {
        let mut disk = Disk::new().await;
        for layer in 1..=50 {
            disk.apply(&[open(layer, []), write(layer)]).await;
        }
        let snapshot = disk.machine.snapshot().await.expect("snapshot");
        let mut new = Disk::new().await;
        let farm = Farm { state: (disk, 0).into(), running: (26..=50).collect() };
        new.machine.install(snapshot, &farm).await.expect("install");
        let (disk, requests) = farm.state.into_inner();
        assert_eq!(requests, 50 + 3, "each page once, and the delta");
        for deleted in 1..=requests / 20 {
            new.apply(&[delete(deleted)]).await;
            new.apply(&Vec::from_iter((26..=50).map(write))).await;
        }
        for layer in 1..=50 {
            assert_eq!(new.read(layer).await, disk.read(layer).await);
        }
    });
}

/// A sender that applies `script(n)` before it answers request `n`.
struct Scripted<F> {
    /// The replica, and the requests so far.
    state: tokio::sync::Mutex<(Replica, u64)>,
    script: F,
}

impl<F: Fn(u64) -> Vec<Command> + Send + Sync + 'static> SnapshotSource for Scripted<F> {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let mut state = self.state.lock().await;
        let (replica, requests) = &mut *state;
        apply_all(replica, &(self.script)(*requests)).await;
        *requests += 1;
        let other = Other(Some(replica.store()));
        other.fetch(request).await
    }
}

async fn apply_all(replica: &mut Replica, commands: &[Command]) {
    for command in commands {
        replica.apply(command).await;
    }
}

/// Every version, with the first page that a reader sees in it.
async fn content(replica: &Replica) -> Vec<(VersionKey, Bytes)> {
    let mut found = vec![];
    for version in replica.store().versions().into_iter().filter(|v| v.at.chunk.0 == 0) {
        let at = reader(version.at.layer.0, version.seq.0.max(1));
        let header = ReadHeader { at, thin: None, chain: vec![] };
        let bytes = match replica.store().read(&header).await.map(|answer| answer.outcome) {
            Ok(ReadOutcome::AllZero) => Bytes::new(),
            Ok(ReadOutcome::Data { bytes, .. }) => bytes,
            Err(e) => panic!("{version:?}: {e:?}"),
        };
        found.push((version, bytes));
    }
    found
}

/// Installs a Raft snapshot taken after `before` on a replica that has `known` of these entries.
/// Replays the script and compares the replicas. Returns the number of requests.
async fn race(
    before: &[Command],
    known: usize,
    pages: usize,
    script: impl Fn(u64) -> Vec<Command> + Send + Sync + 'static,
) -> Result<u64, StateMachineError> {
    let tuning = StoreTuning { delta_pages: pages, fetch_pages: pages, ..tiny() };
    let mut sender = Replica::new(tuning.clone()).await;
    let mut receiver = Replica::new(tuning).await;
    apply_all(&mut sender, before).await;
    apply_all(&mut receiver, &before[..known]).await;
    let snapshot = sender.snapshot().await;
    let source = Scripted { state: (sender, 0).into(), script };
    receiver.install(snapshot, &source).await?;
    let (sender, requests) = source.state.into_inner();
    apply_all(&mut receiver, &Vec::from_iter((0..requests).flat_map(source.script))).await;
    let is_equal = content(&receiver).await == content(&sender).await;
    assert!(is_equal, "the replicas differ: {known} entries known, parts of {pages}");
    assert_eq!(receiver.outlines().await, sender.outlines().await);
    Ok(requests)
}

/// Applies `during` before each request in turn, for every lag of the receiver, with large
/// answers and with the smallest.
fn check_races(before: &[Command], during: &[Command]) {
    run(async {
        for (known, pages) in (0..before.len()).flat_map(|known| [(known, 1), (known, 99)]) {
            for turn in 0..99 {
                let during = during.to_vec();
                let script = move |n| if n == turn { during.clone() } else { vec![] };
                if race(before, known, pages, script).await.expect("install") <= turn + 1 {
                    break;
                }
            }
        }
    });
}

/// Writes one sector, so that the rest of its page comes from below.
fn patch(layer: u64, seq: u64, offset: u32) -> Command {
    let at = LayerHeader { layer: LayerId(layer), ..at(seq, offset, 512) };
    let data = Bytes::from(vec![0xee; 512]);
    Command::Write(WriteHeader { at, crcs: fragment_crcs(offset, &data).collect() }, data)
}

fn flatten(layer: u64, parent: u64) -> Command {
    Command::Flatten(FlattenHeader {
        layer: LayerId(layer),
        chunk: ChunkIndex(0),
        row: 0,
        pages: PageSet::range(0..1).encode(),
        chain: vec![Ancestor { layer: LayerId(parent), seq: VolumeSeq(1) }],
    })
}

/// Merges a version of the golden image into the next.
fn fold(seq: u64) -> Command {
    let [after, seq, next] = [seq - 1, seq, seq + 1].map(VolumeSeq);
    merge_chunk(DropVersionHeader { layer: LayerId(GOLDEN), after, seq, next })
}

/// Frees a page of the golden image's first version.
fn reclaim(page: u32) -> Command {
    Command::Reclaim(ReclaimHeader {
        layer: LayerId(GOLDEN),
        chunk: ChunkIndex(0),
        seq: VolumeSeq(1),
        pages: ReclaimPages::Rows(vec![(0, PageSet::range(page..page + 1).encode())]),
    })
}

#[test]
fn a_rebuild_finds_pages_that_a_merge_moves() {
    let before = [open(1, []), write(1), patch(1, 2, 4096), patch(1, 3, 8192)];
    check_races(&before, &[fold(1), fold(2)]);
    // The target is newer than the listing.
    check_races(&before[..2], &[patch(1, 2, 4096), fold(1)]);
}

#[test]
fn a_rebuild_finds_pages_of_a_source_that_is_deleted_after_a_flatten() {
    let before = [open(1, []), write(1), open(2, [1]), patch(2, 1, 4096), open(9, [])];
    check_races(&before, &[flatten(2, 1), open(2, []), delete(1)]);
    // The clone has written the page, so the flatten has nothing to copy.
    check_races(&before, &[patch(2, 1, 0), open(2, []), delete(1)]);
}

#[test]
fn a_rebuild_finds_pages_that_move_to_layers_newer_than_its_manifest() {
    let before = [open(1, []), write(1)];
    check_races(&before, &[open(2, [1]), patch(2, 1, 0), open(2, []), delete(1)]);
    // Nobody opens these clones, so the copyset has no record of their ancestry.
    check_races(&before, &[flatten(2, 1), delete(1)]);
    // The page moves on each time that the receiver asks for it.
    let script = |n| match n {
        1 | 3 | 5 => vec![flatten(n + 2, n), delete(n)],
        _ => vec![],
    };
    run(async { assert_eq!(race(&before, 0, 99, script).await.expect("install"), 4) });
}

#[test]
fn a_rebuild_finds_pages_whose_original_is_reclaimed() {
    let before = [open(1, []), write(1), patch(1, 2, 4096)];
    check_races(&before[..2], &[patch(1, 2, 0), reclaim(0)]);
    check_races(&before, &[flatten(2, 1), patch(1, 2, 0), reclaim(0)]);
    // The receiver may have the newer version, which the listing calls unchanged.
    let before = [&before[..], &[reclaim(1)]].concat();
    check_races(&before, &[patch(1, 2, 0), reclaim(0)]);
}

#[test]
fn a_rebuild_ends_while_clones_are_replaced_before_their_turn() {
    let before = Vec::from_iter((1..=40).flat_map(|layer| [open(layer, []), write(layer)]));
    let script = |n: u64| {
        if n % 4 != 1 {
            return vec![];
        }
        let new = 100 + n;
        let mut commands = vec![open(new, []), write(new), write(36), write(40)];
        commands.extend((n < 36).then(|| delete(n + 2)));
        commands
    };
    run(async { assert_eq!(race(&before, 0, 1, script).await.expect("install"), 40 + 3) });
}

#[test]
fn a_rebuild_ends_although_a_new_clone_appears_with_every_request() {
    let script = |n| vec![flatten(n + 2, n + 1), delete(n + 1)];
    run(race(&[open(1, []), write(1)], 0, 99, script)).expect("install");
}

/// A sender whose link may break after the first column.
struct Link {
    sender: Other,
    breaks: bool,
}

impl SnapshotSource for Link {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        match FetchRequest::decode(&request).expect("request") {
            FetchRequest::Close { .. } if self.breaks => Other(None).fetch(request).await,
            _ => self.sender.fetch(request).await,
        }
    }
}

async fn replica_after(commands: &[Command]) -> Replica {
    let mut replica = Replica::new(StoreTuning { delta_pages: 1, ..tiny() }).await;
    apply_all(&mut replica, commands).await;
    replica
}

/// Installs data from after a page was copied and lost, replays a little, and then installs from a
/// sender that has not made the copy yet. Returns for each history whether the bytes end up right.
async fn installs_from_an_older_sender() -> Vec<bool> {
    let at = LayerHeader { layer: LayerId(GOLDEN), chunk: ChunkIndex(1), ..at(1, 0, 4096) };
    let crcs = fragment_crcs(0, &page(1)).collect();
    let start = [open(1, []), write(1), Command::Write(WriteHeader { at, crcs }, page(1))];
    let mut results = vec![];
    for (replayed, end) in [
        (0, [open(8, []), open(9, []), flatten(2, 1), reclaim(0)]),
        (0, [patch(1, 2, 4096), open(9, []), patch(1, 2, 0), reclaim(0)]),
        // Replay must not recreate the deleted source.
        (4, [patch(1, 1, 4096), open(9, []), flatten(2, 1), delete(1)]),
    ] {
        let log = [&start[..], &end[..]].concat();
        for (breaks, is_relayed) in [(true, false), (false, false), (false, true)] {
            let mut newest = replica_after(&log[..3]).await;
            let snapshot = newest.snapshot().await;
            apply_all(&mut newest, &log[3..]).await;
            let mut sender = Other(Some(newest.store()));
            let mut relay = Replica::new(tiny()).await;
            if is_relayed {
                relay.install(snapshot.clone(), &sender).await.expect("install");
                sender = Other(Some(relay.store()));
            }
            let mut receiver = replica_after(&log[..2]).await;
            let first = receiver.install(snapshot, &Link { sender, breaks }).await;
            assert_eq!(first.is_err(), breaks);
            receiver.checkpoint().await;
            receiver.kill().await;
            let next = receiver.next_index();
            apply_all(&mut receiver, &log[next..next.max(replayed)]).await;

            let mut older = replica_after(&log[..5]).await;
            let link = Link { sender: Other(Some(older.store())), breaks: false };
            receiver.install(older.snapshot().await, &link).await.expect("install");
            apply_all(&mut receiver, &log[5..]).await;
            results.push(content(&receiver).await == content(&newest).await);
        }
    }
    results
}

#[test]
fn a_rebuild_from_an_older_sender_keeps_the_newer_columns_of_an_earlier_install() {
    run(async { assert_eq!(installs_from_an_older_sender().await, [true; 9]) });
}

/// A sender that goes back to its checkpoint when it is first asked for pages.
struct Restarting(tokio::sync::Mutex<Replica>);

impl SnapshotSource for Restarting {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let mut replica = self.0.lock().await;
        let asked = FetchRequest::decode(&request).expect("request");
        if matches!(asked, FetchRequest::Pages { .. }) && replica.next_index() > 2 {
            replica.kill().await;
        }
        let other = Other(Some(replica.store()));
        other.fetch(request).await
    }
}

#[test]
fn a_rebuild_starts_over_if_its_sender_goes_back() {
    run(async {
        let mut sender = replica_after(&[open(1, []), write(1)]).await;
        let snapshot = sender.snapshot().await;
        let rest = [flatten(2, 1), reclaim(0)];
        apply_all(&mut sender, &rest).await;
        let expected = content(&sender).await;
        let source = Restarting(sender.into());
        let mut receiver = Replica::new(tiny()).await;
        receiver.install(snapshot.clone(), &source).await.expect_err("the sender went back");
        receiver.install(snapshot, &source).await.expect("install");
        apply_all(&mut receiver, &rest).await;
        assert_eq!(content(&receiver).await, expected);
    });
}
