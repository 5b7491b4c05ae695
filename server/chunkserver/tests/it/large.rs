//! Layers of many GiB: no step of their deletion, and no step on the event loop, grows with them.
//! Only their index is written, and the block file is a hole.

use crate::support::ops::{LAYER, Other, at, entry, merge_chunk, open, write};
use crate::support::replica::{end_process, tiny};
use crate::support::run;
use crate::support::world::COPYSET;
use bytes::Bytes;
use futures_util::FutureExt as _;
use ogee_chunkserver::copyset::CopysetMachine;
use ogee_chunkserver::copyset::fetch::{FetchRequest, decode_weight};
use ogee_chunkserver::store::delta::DeltaRequest;
use ogee_chunkserver::store::extent::SLAB_BLOCKS;
use ogee_chunkserver::store::key::{ALL_LAYERS, TABLE_ROW, TABLE_VERSION};
use ogee_chunkserver::store::positions::ALL_COLUMNS;
use ogee_chunkserver::store::record::VersionRecord;
use ogee_chunkserver::store::row::{PageState, Row};
use ogee_chunkserver::store::{
    BLOCKS_FOLDER, ChunkStore, CopysetStore, FlattenOrder, LayerSpace, SpaceCache, StoreTuning,
    Throttle, VersionKey, block_location, check,
};
use ogee_common::checksum::ZERO_PAGE_CRC;
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_disk::{Batch, DataDir, Durability, MetaStore, RocksStore};
use ogee_proto::data::{Ancestor, Command, DropVersionHeader, ReadHeader};
use ogee_raft::api::{SnapshotSource, StateMachine, StateMachineError};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tempfile::TempDir;

const MIB: u64 = 1 << 20;
const DELETE: Command = Command::DropLayers(LAYER..=LAYER);

struct Disk {
    machine: CopysetMachine,
    store: Arc<CopysetStore>,
    meta: Arc<RocksStore>,
    temp: TempDir,
}

fn chunks(layer: LayerId, count: u32) -> impl Iterator<Item = VersionKey> {
    (0..count).map(move |chunk| VersionKey::new(layer, ChunkIndex(chunk), VolumeSeq(1)))
}

fn usual_tuning() -> StoreTuning {
    StoreTuning { deletion_rows: 1024, ..tiny() }
}

fn in_one_run(number: u64) -> Row {
    Row::filled(1, number * 256, &[ZERO_PAGE_CRC; 256])
}

/// Writes a page of a chunk's last row.
fn write_to(chunk: u32) -> Command {
    let mut command = write(1, 15 << 20, vec![7; 4096]);
    if let Command::Write(header, _) = &mut command {
        header.at.chunk = ChunkIndex(chunk);
    }
    command
}

impl Disk {
    /// Each version gets `rows` full rows, which `make` builds from a running number.
    async fn with(
        versions: impl Iterator<Item = VersionKey>,
        rows: u8,
        make: fn(u64) -> Row,
    ) -> Self {
        let temp = tempfile::tempdir().expect("temp dir");
        let meta = Arc::new(RocksStore::open(&temp.path().join("meta")).expect("open"));
        let mut batch = Batch::new();
        let mut numbers = 0..;
        for version in versions {
            // The rebuild counts the blocks.
            let record = VersionRecord {
                saved_blocks: 0,
                rows: u16::MAX >> (16 - rows),
                last_index: 1,
                ..Default::default()
            };
            let key = version.encode(COPYSET);
            batch.put(TABLE_VERSION, &key, &record.encode(&key));
            for (row, number) in (0..rows).zip(&mut numbers) {
                let key = version.row(row).encode(COPYSET);
                batch.put(TABLE_ROW, &key, &make(number).encode(&key));
            }
        }
        meta.write(batch, Durability::Deferred).expect("write");
        check::rebuild_bitmap(&*meta).expect("rebuild");
        std::fs::create_dir(temp.path().join(BLOCKS_FOLDER)).expect("folder");
        let file = std::fs::File::create(temp.path().join(block_location(0).0)).expect("file");
        file.set_len(128 << 30).expect("a hole");
        let mut disk = Self::start(temp, meta, usual_tuning()).await;
        disk.apply(&open()).await;
        disk
    }

    async fn start(temp: TempDir, meta: Arc<RocksStore>, tuning: StoreTuning) -> Self {
        let dir = DataDir::open(temp.path()).expect("data dir");
        let process = ChunkStore::open(dir, meta.clone(), tuning, &[].into()).expect("open");
        let store = process.copyset(COPYSET);
        let mut machine = CopysetMachine::new(Arc::clone(&store));
        machine.load().await.expect("load");
        Self { machine, store, meta, temp }
    }

    async fn kill(self) -> Self {
        self.kill_and_tune(usual_tuning()).await
    }

    async fn kill_and_tune(self, tuning: StoreTuning) -> Self {
        let process = Arc::clone(self.store.process());
        drop((self.machine, self.store));
        end_process(process).await;
        Self::start(self.temp, self.meta, tuning).await
    }

    async fn apply(&mut self, command: &Command) {
        let index = self.store.applied().pos.map_or(1, |pos| pos.index + 1);
        let entry = entry(index.try_into().expect("small"), command);
        self.machine.apply(vec![entry]).await.expect("apply");
    }

    /// Returns the bytes of its batch.
    async fn checkpoint(&self) -> u64 {
        let written = &self.meta.counters().expect("counters").batch_bytes;
        let before = written.load(Relaxed);
        self.store.checkpoint().await.expect("checkpoint");
        written.load(Relaxed) - before
    }

    fn used_mib(&self) -> u64 {
        self.store.process().block_usage().used_bytes / MIB
    }

    fn row_loads(&self) -> u64 {
        self.store.process().counters.row_loads.load(Relaxed)
    }

    async fn space(&self) -> LayerSpace {
        let counted = self.store.space(&mut SpaceCache::default(), &Throttle::new(0)).await;
        counted.expect("count")[&LAYER]
    }
}

/// The stored rows and patches, which must agree with the bitmap.
fn checked_rows(meta: &RocksStore) -> usize {
    let report = check::check(meta, None, |_, _| {}).expect("check");
    assert!(report.is_consistent() && !report.bitmap_is_stale, "{report:?}");
    meta.scan_prefix(TABLE_ROW, &[], usize::MAX).expect("scan").len()
}

#[test]
fn a_deleted_layer_is_freed_in_even_steps_that_outlast_crashes() {
    run(async {
        let versions = chunks(LAYER, 192).chain(chunks(LayerId(2), 1));
        let mut disk = Disk::with(versions, 16, in_one_run).await;
        // The first step meets a dirty row, and the last one a patch.
        for chunk in [0, 191] {
            disk.apply(&write_to(chunk)).await;
        }
        disk.apply(&DELETE).await;
        for gib in [3, 2, 1] {
            assert_eq!(disk.store.rows_after(None, usize::MAX).len(), 16, "the other layer's");
            assert_eq!(
                disk.space().await,
                LayerSpace { unread_bytes: gib << 30, ..Default::default() }
            );
            assert!(disk.store.is_deleting());
            let bytes = disk.checkpoint().await;
            assert!(bytes < 8 << 10, "{bytes} bytes");
            assert_eq!(disk.used_mib(), (gib - 1) * 1024 + 16);
            disk = disk.kill().await;
        }
        assert!(!disk.store.is_deleting());
        assert_eq!(checked_rows(&disk.meta), 16);
    });
}

#[test]
fn a_step_ends_early_if_its_pages_lie_in_many_slabs() {
    let scattered = |number| {
        let mut row = Row::default();
        for page in 0..256 {
            let block = (number * 256 + u64::from(page)) * SLAB_BLOCKS;
            row.write(page, PageState::plain(ZERO_PAGE_CRC, block), 0);
        }
        row
    };
    run(async {
        let mut disk = Disk::with(chunks(LAYER, 3), 16, scattered).await;
        disk.apply(&DELETE).await;
        disk.checkpoint().await;
        assert_eq!((disk.used_mib(), checked_rows(&disk.meta)), (16, 16));
    });
}

#[test]
fn a_replica_is_removed_in_steps() {
    run(async {
        let Disk { machine, store, meta, temp: _temp } =
            Disk::with(chunks(LAYER, 200), 16, in_one_run).await;
        let process = Arc::clone(store.process());
        drop((machine, store));
        let batches = || meta.counters().expect("counters").batches.load(Relaxed);
        let before = batches();
        process.remove_copyset(COPYSET).await.expect("remove");
        assert_eq!(batches() - before, 5, "four steps, and the other records");
        assert_eq!((process.block_usage().used_bytes, checked_rows(&meta)), (0, 0));
    });
}

#[test]
fn a_replica_that_is_removed_while_it_deletes_a_layer_comes_back_empty() {
    run(async {
        let mut disk = Disk::with(chunks(LAYER, 130), 16, in_one_run).await;
        disk.apply(&write_to(129)).await;
        disk.apply(&DELETE).await;
        disk.checkpoint().await;
        let Disk { machine, store, meta, temp } = disk;
        let process = Arc::clone(store.process());
        drop((machine, store));
        process.remove_copyset(COPYSET).await.expect("remove");
        assert_eq!((process.block_usage().used_bytes, checked_rows(&meta)), (0, 0));
        end_process(process).await;

        // Its new rows have the keys of deleted ones.
        let mut disk = Disk::start(temp, meta, usual_tuning()).await;
        for command in [open(), write_to(0), write_to(129)] {
            disk.apply(&command).await;
        }
        disk.checkpoint().await;
        let disk = disk.kill().await;
        assert_eq!((disk.space().await.newest_bytes, checked_rows(&disk.meta)), (2 * 4096, 2));
    });
}

/// Notes the receiver's rows at each request.
struct WatchedSender {
    sender: Other,
    receiver: Arc<CopysetStore>,
    rows: Mutex<Vec<u64>>,
}

impl SnapshotSource for WatchedSender {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let rows = self.receiver.row_count(ALL_LAYERS).await;
        self.rows.lock().push(rows);
        self.sender.fetch(request).await
    }
}

#[test]
fn a_replica_that_missed_a_deletion_follows_in_steps_while_the_sender_still_deletes() {
    for restarts in [false, true] {
        run(async {
            let mut sender = Disk::with(chunks(LAYER, 130), 16, in_one_run).await;
            let mut receiver = Disk::with(chunks(LAYER, 130), 16, in_one_run).await;
            sender.apply(&DELETE).await;
            let snapshot = sender.machine.snapshot().await.expect("snapshot");
            if restarts {
                sender = sender.kill().await;
            }
            let source = WatchedSender {
                sender: Other(Some(Arc::clone(&sender.store))),
                receiver: Arc::clone(&receiver.store),
                rows: Mutex::default(),
            };
            receiver.machine.install(snapshot, &source).await.expect("install");
            let mut rows = source.rows.into_inner();
            rows.dedup();
            assert_eq!(rows, [2080, 1056, 32, 0]);
            assert_eq!((receiver.used_mib(), checked_rows(&receiver.meta)), (0, 0));
        });
    }
}

/// Runs work that needs no IO, and must let other tasks run all the same.
async fn in_steps<T>(work: impl Future<Output = T>) -> T {
    let mut work = Box::pin(tokio::task::unconstrained(work));
    assert!((&mut work).now_or_never().is_none(), "it has held the event loop to its end");
    work.await
}

#[test]
fn whatever_goes_through_all_chunks_lets_other_tasks_run() {
    run(async {
        let mut disk = Disk::with(chunks(LAYER, 5000), 1, in_one_run).await;
        let store = Arc::clone(&disk.store);
        let [after, seq, next] = [0, 1, 2].map(VolumeSeq);
        let order = DropVersionHeader { layer: LAYER, after, seq, next };
        let flatten = FlattenOrder {
            layer: LayerId(2),
            needed: seq,
            chain: [Ancestor { layer: LAYER, seq }].into(),
        };
        assert_eq!(in_steps(store.merges(&order)).await, []);
        assert_eq!(in_steps(store.unread_behind(&order)).await.len(), 5000);
        assert_eq!(in_steps(store.flatten_rows(&flatten)).await.len(), 5000);
        assert_eq!(in_steps(store.inventory()).await[&LAYER].chunks.len(), 5000);
        assert_eq!(in_steps(store.row_count(ALL_LAYERS)).await, 5000);
        assert_eq!(in_steps(disk.space()).await.newest_bytes, 5000 * MIB);
        let request =
            FetchRequest::Weight(DeltaRequest { columns: ALL_COLUMNS, from_indexes: [].into() });
        let weight = in_steps(store.serve_fetch(&request.encode())).await.expect("weight");
        assert_eq!(decode_weight(&weight).expect("weight"), 5000 * 256);
        disk.apply(&merge_chunk(order)).await;
        assert!(in_steps(store.take_unswept()).await.is_empty());
        disk.apply(&DELETE).await;
        assert_eq!(in_steps(disk.space()).await.unread_bytes, 5000 * MIB);
    });
}

#[test]
fn a_catch_up_finds_changes_on_both_sides_of_a_window() {
    run(async {
        let mut sender = Disk::with(chunks(LAYER, 4100), 1, in_one_run).await;
        let mut receiver = Disk::with(chunks(LAYER, 4100), 1, in_one_run).await;
        for chunk in [4095, 4096, 9000] {
            sender.apply(&write_to(chunk)).await;
        }
        let snapshot = sender.machine.snapshot().await.expect("snapshot");
        let source = Other(Some(Arc::clone(&sender.store)));
        receiver.machine.install(snapshot, &source).await.expect("install");
        assert_eq!(receiver.space().await.newest_bytes, 4100 * MIB + 3 * 4096);
    });
}

#[test]
fn rows_that_cannot_matter_are_not_loaded() {
    run(async {
        let versions = (1..=8).map(|seq| VersionKey::new(LAYER, ChunkIndex(0), VolumeSeq(seq)));
        let disk = Disk::with(versions, 16, in_one_run).await;
        let header = ReadHeader { at: at(8, 0, 4096), thin: None, chain: vec![] };
        disk.store.read(&header).await.expect("read");
        assert_eq!(disk.row_loads(), 1, "the newest version hides seven snapshots");

        let mut disk = Disk::with(chunks(LAYER, 1), 16, in_one_run).await;
        disk.apply(&write(2, 0, vec![7; 4096])).await;
        let space = LayerSpace { newest_bytes: 16 * MIB, older_bytes: 4096, unread_bytes: 0 };
        assert_eq!((disk.space().await, disk.row_loads()), (space, 1));
    });
}

#[test]
fn a_batch_of_writes_loads_its_rows_before_the_first_is_applied() {
    run(async {
        let disk = Disk::with(chunks(LAYER, 8), 16, in_one_run).await;
        disk.checkpoint().await;
        let tuning = StoreTuning { row_cache_bytes: 1 << 20, ..usual_tuning() };
        let Disk { mut machine, store, temp: _temp, .. } = disk.kill_and_tune(tuning).await;
        let row_loads = || store.process().counters.row_loads.load(Relaxed);
        let before = store.applied().pos;
        // Two writes for each row.
        let batch = (0..16).map(|n| entry((2 + n).try_into().expect("small"), &write_to(n / 2)));
        let loads_at_first_write = async {
            while store.applied().pos == before {
                tokio::task::yield_now().await;
            }
            row_loads()
        };
        let (replies, early) = tokio::join!(machine.apply(batch.collect()), loads_at_first_write);
        assert_eq!((replies.expect("apply").len(), early, row_loads()), (16, 8, 8));
    });
}
