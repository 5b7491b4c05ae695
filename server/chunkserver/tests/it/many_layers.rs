//! Very many layers, alive or deleted, on real files and a real RocksDB.
//! `OGEE_CLONE_CYCLES` sets the number of clones that come and go (`make clone-cycles`).

use crate::support::ops::{Other, at};
use crate::support::replica::{reader, status_of};
use crate::support::run;
use crate::support::world::COPYSET;
use bytes::Bytes;
use ogee_chunkserver::copyset::CopysetMachine;
use ogee_chunkserver::store::{ChunkStore, CopysetStore, ReadOutcome, StoreTuning};
use ogee_common::checksum::fragment_crcs;
use ogee_common::id::{AttachEpoch, LayerId, Term, VolumeSeq};
use ogee_common::limits::FRAME_BODY_BYTES_MAX;
use ogee_disk::{DataDir, RocksStore};
use ogee_proto::data::{
    Ancestor, Command, LayerHeader, OpenLayerHeader, ReadHeader, Status, WriteHeader,
};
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
        let tuning = StoreTuning { open_files: 8, listed_versions: 32, ..StoreTuning::default() };
        let store = ChunkStore::new(dir.clone(), meta, tuning).copyset(COPYSET);
        let mut machine = CopysetMachine::new(Arc::clone(&store));
        machine.load().await.expect("load");
        Self { machine, store, dir, temp }
    }

    async fn restart(self) -> Self {
        let Self { machine, store, dir, temp } = self;
        drop((machine, store, dir));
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
        let header = ReadHeader { at: reader(layer, 1), reports_missing: false, chain: vec![] };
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

    fn files(&self) -> usize {
        self.dir.list("chunks/00000007").expect("list").len()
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
            assert_eq!((disk.store.layer_records(), disk.files()), (4, 2));
            if batch != 1 && !batch.is_multiple_of(batches.div_ceil(10)) {
                continue;
            }
            let (mut new, manifest) = disk.rebuild().await;
            new.check_refuses(layer - 2).await;
            assert_eq!((new.read(KEPT).await, new.files()), (Ok(page(KEPT)), 2));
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
        assert!(disk.store.take_unswept().is_empty());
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
    receiver: std::path::PathBuf,
    /// These clones write at every deletion.
    running: Vec<u64>,
}

impl SnapshotSource for Farm {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let descriptors = std::fs::read_dir("/proc/self/fd").expect("descriptors").flatten();
        let files = descriptors.filter_map(|entry| entry.path().read_link().ok());
        assert!(files.filter(|path| path.starts_with(&self.receiver)).count() <= 16, "open files");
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
fn a_rebuild_ends_while_clones_keep_being_deleted_and_holds_few_files_open() {
    run(async {
        let mut disk = Disk::new().await;
        for layer in 1..=100 {
            disk.apply(&[open(layer, []), write(layer)]).await;
        }
        let snapshot = disk.machine.snapshot().await.expect("snapshot");
        let mut new = Disk::new().await;
        let farm = Farm {
            state: (disk, 0).into(),
            receiver: new.temp.path().join("chunks"),
            running: vec![],
        };
        new.machine.install(snapshot, &farm).await.expect("install");
        assert_eq!(farm.state.into_inner().1 / 20, 5, "each version is fetched once");
        new.apply(&[1, 2, 3, 4, 5].map(delete)).await;
        assert_eq!(new.files(), 95);
        for layer in 6..=100 {
            assert_eq!(new.read(layer).await, Ok(page(layer)));
        }
    });
}

/// A known gap (`docs/NEXT.md`): the first install should succeed.
#[test]
fn a_rebuild_that_running_clones_outpace_gives_up_and_can_be_repeated() {
    run(async {
        let mut disk = Disk::new().await;
        for layer in 1..=50 {
            disk.apply(&[open(layer, []), write(layer)]).await;
        }
        let snapshot = disk.machine.snapshot().await.expect("snapshot");
        let mut new = Disk::new().await;
        let receiver = new.temp.path().join("chunks");
        let farm = Farm { state: (disk, 0).into(), receiver, running: (26..=50).collect() };
        let error = new.machine.install(snapshot, &farm).await.expect_err("outpaced");
        assert!(format!("{error:?}").contains("keep changing"), "{error:?}");
        let (mut disk, _) = farm.state.into_inner();
        let snapshot = disk.machine.snapshot().await.expect("snapshot");
        new.machine
            .install(snapshot, &Other(Some(Arc::clone(&disk.store))))
            .await
            .expect("install");
        for layer in 1..=50 {
            assert_eq!(new.read(layer).await, disk.read(layer).await);
        }
    });
}
