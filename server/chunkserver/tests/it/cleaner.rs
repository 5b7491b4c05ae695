//! The cleaner: when it works, what that gains and costs, and what may happen during a move.

use crate::support::Rng;
use crate::support::neighbour::Neighbour;
use crate::support::ops::{
    LAYER, Other, at, block_of, is_corrupt, merge_chunk, open, twin_of_sevens, version, write, zero,
};
use crate::support::replica::{Replica, tiny};
use crate::support::run;
use crate::support::world::COPYSET;
use futures_util::FutureExt as _;
use ogee_chunkserver::store::extent::SLAB_BLOCKS;
use ogee_chunkserver::store::key::TABLE_ROW;
use ogee_chunkserver::store::{
    ChunkKey, ChunkView, PageSource, ReadChain, ReadRange, StoreTuning, VersionKey, block_location,
};
use ogee_common::checksum::fragment_crcs;
use ogee_common::id::{ChunkIndex, VolumeSeq};
use ogee_disk::{DiskOp, FaultPlan, SimulatedDevice};
use ogee_proto::data::{Command, DropVersionHeader, LayerHeader, WriteHeader, ZeroHeader};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const ROW: u32 = 256;
const CHUNK: u32 = 16 * ROW;
const ROOMY_MIB: u64 = 10_000;

/// A volume with the daemon's rules for cleaning, on a device of its own. It counts in pages.
struct Volume {
    replica: Replica,
    device: Arc<SimulatedDevice>,
    /// The byte that fills each page.
    model: Vec<u8>,
    rng: Rng,
}

fn place(first: u32, pages: u32) -> LayerHeader {
    LayerHeader { chunk: ChunkIndex(first / CHUNK), ..at(1, first % CHUNK * 4096, pages * 4096) }
}

impl Volume {
    async fn new(rows: u32, device_mib: u64) -> Self {
        let tuning = StoreTuning {
            cleans_eagerly: false,
            row_cache_bytes: 1 << 20,
            writeback_bytes: 1 << 20,
            bypass_bytes_min: Some(256 << 10),
            ..tiny()
        };
        let device = Arc::new(SimulatedDevice::new(device_mib << 20));
        let faults = FaultPlan::on_device(Arc::clone(&device));
        let mut replica = Replica::with_faults(tuning, faults).await;
        replica.apply(&open()).await;
        Self { replica, device, model: vec![0; (rows * ROW) as usize], rng: Rng::new(1) }
    }

    fn pages(&self) -> u32 {
        u32::try_from(self.model.len()).expect("small")
    }

    fn bytes(&self, first: u32, pages: u32) -> Vec<u8> {
        let fills = self.model[first as usize..][..pages as usize].iter();
        fills.map(|fill| [*fill; 4096]).collect::<Vec<_>>().into_flattened()
    }

    async fn write(&mut self, first: u32, pages: u32) {
        let fill = || self.rng.below(256).to_le_bytes()[0];
        self.model[first as usize..][..pages as usize].fill_with(fill);
        let data = self.bytes(first, pages);
        let header =
            WriteHeader { at: place(first, pages), crcs: fragment_crcs(0, &data).collect() };
        self.replica.append_and_apply(&Command::Write(header, data.into())).await;
    }

    /// Writes all of it in pieces, which are `stride` pieces apart. That alone causes no cleaning.
    async fn fill(&mut self, piece: u32, stride: u32) {
        for n in 0..self.pages() / piece {
            self.write(n * stride * piece % self.pages(), piece).await;
        }
        self.replica.checkpoint().await;
        assert_eq!(self.replica.clean().await, 0);
    }

    /// Discards the first `pages` of every `period`.
    async fn discard(&mut self, pages: u32, period: usize) {
        for first in (0..self.pages()).step_by(period) {
            self.model[first as usize..][..pages as usize].fill(0);
            let header = ZeroHeader { at: place(first, pages), masks: false };
            self.replica.apply(&Command::Zero(header)).await;
        }
        self.replica.checkpoint().await;
    }

    async fn read(&self, pages: Range<u32>, piece: u32) {
        for first in pages.step_by(piece as usize) {
            let LayerHeader { chunk, offset, len, seq, .. } = place(first, piece);
            let at = ChunkKey { layer: LAYER, chunk };
            let range = ReadRange { at, seq, chain: ReadChain::Known, offset, len };
            let read = self.replica.read(&range).await.expect("read");
            assert!(read == self.bytes(first, piece), "from page {first}");
        }
    }

    async fn blocks(&self, row: u32) -> Vec<u64> {
        let view = ChunkView::Version(VersionKey::new(LAYER, ChunkIndex(row / 16), VolumeSeq(1)));
        let first = row % 16 * ROW;
        let sources = self.replica.store().sources_of(&view, first..first + ROW).await;
        sources.expect("rows").iter().filter_map(PageSource::plain_block).collect()
    }

    /// The device requests that reading these rows takes.
    async fn requests(&self, rows: Range<u32>) -> usize {
        let mut requests = 0;
        for row in rows {
            requests += self.blocks(row).await.chunk_by(|a, b| a + 1 == *b).count();
        }
        requests
    }

    async fn used_slabs(&self) -> usize {
        let mut slabs = BTreeSet::new();
        for row in 0..self.pages() / ROW {
            slabs.extend(self.blocks(row).await.iter().map(|block| block / SLAB_BLOCKS));
        }
        slabs.len()
    }

    async fn step(&self, steps: u32) {
        for _ in 0..steps {
            self.replica.store().process().clean().await.expect("clean");
        }
    }

    async fn check(mut self) {
        self.read(0..self.pages(), ROW).await;
        self.replica.check_no_leaks().await;
    }
}

#[test]
fn small_random_io_and_scrubs_with_room_cause_no_rewriting_even_after_a_restart() {
    run(async {
        let mut volume = Volume::new(16, ROOMY_MIB).await;
        volume.fill(ROW, 1).await;
        for _ in 0..4 {
            for _ in 0..400 {
                let first = volume.rng.below32(CHUNK / 4) * 4;
                volume.write(first, 4).await;
                volume.read(first..first + 1, 1).await;
            }
            volume.replica.checkpoint().await;
            let alone: [Other; 0] = [];
            volume.replica.store().scrub_row(version(1).row(0), &alone).await.expect("scrub");
            assert_eq!(volume.replica.clean().await, 0);
            volume.replica.kill().await;
        }
        assert!(volume.used_slabs().await >= 7, "there are gaps to gain");
        assert_eq!(volume.replica.clean().await, 0);
    });
}

#[test]
fn a_deletion_empties_slabs_with_one_search_and_keeps_long_runs_whole() {
    for (discarded, period) in [(24, 32), (192, 256)] {
        run(async {
            let mut volume = Volume::new(32, ROOMY_MIB).await;
            volume.fill(ROW, 1).await;
            volume.discard(discarded, period).await;
            let requests = volume.requests(0..32).await;
            assert_eq!(volume.replica.clean().await, 5 * 256);
            assert_eq!(volume.used_slabs().await, 3, "of 8");
            assert!(volume.requests(0..32).await <= requests);
            let searched = &volume.replica.parts().process.counters.searched_rows;
            assert_eq!(searched.load(Ordering::Relaxed), 32);
            volume.check().await;
        });
    }
}

#[test]
fn emptying_resumes_after_a_restart() {
    run(async {
        let mut volume = Volume::new(24, ROOMY_MIB).await;
        volume.fill(ROW, 1).await;
        volume.discard(24, 32).await;
        volume.step(3).await;
        volume.replica.kill().await;
        assert_eq!(volume.used_slabs().await, 6);
        volume.replica.clean().await;
        assert_eq!(volume.used_slabs().await, 2);
        volume.check().await;
    });
}

#[test]
fn at_89_percent_without_a_free_slab_large_writes_get_contiguous_room() {
    // In the second case it has to split long runs.
    for (discarded, period) in [(3, 32), (12, 128)] {
        run(async {
            let mut volume = Volume::new(59, 61).await;
            volume.fill(ROW, 1).await;
            volume.discard(discarded, period).await;
            volume.replica.fail(DiskOp::Create, libc::ENOSPC, u64::MAX);
            assert!(volume.replica.clean().await < SLAB_BLOCKS, "less than it gains");
            for row in 0..4 {
                volume.write(row * ROW, ROW).await;
            }
            assert_eq!(volume.requests(0..4).await, 4);
            volume.check().await;
        });
    }
}

#[test]
fn a_large_write_takes_a_new_slab_rather_than_many_gaps() {
    run(async {
        let mut volume = Volume::new(12, ROOMY_MIB).await;
        volume.fill(ROW, 1).await;
        volume.discard(24, 32).await;
        // Less than plenty.
        volume.device.leave_free(100 << 20);
        for row in 0..12 {
            volume.write(row * ROW, ROW).await;
        }
        assert_eq!(volume.requests(0..12).await, 12);
    });
}

#[test]
fn what_is_read_in_sequence_is_ordered_when_there_is_room_even_after_a_restart() {
    run(async {
        let mut volume = Volume::new(31, 33).await;
        volume.fill(8, 37).await;
        volume.read(0..16 * ROW, 16).await;
        assert_eq!(volume.replica.clean().await, 0, "the disk is full");
        volume.replica.kill().await;
        volume.discard(ROW, 2 * ROW as usize).await;
        let moved = volume.replica.clean().await;
        assert!(moved <= u64::from(2 * 15 * ROW), "{moved} pages");
        assert_eq!(volume.requests(0..16).await, 8);
        assert!(volume.requests(16..31).await > 100, "nobody has read these");
        volume.read(0..16 * ROW, ROW).await;
        assert_eq!(volume.replica.clean().await, 0);
        volume.check().await;
    });
}

#[test]
fn it_rests_if_moving_gains_nothing() {
    run(async {
        // No run fits into a gap, and a new slab holds no more runs than an old one.
        let mut volume = Volume::new(48, ROOMY_MIB).await;
        volume.fill(ROW, 1).await;
        volume.discard(48, 256).await;
        volume.device.leave_free(100 << 20);
        assert!((1..=4 * SLAB_BLOCKS).contains(&volume.replica.clean().await));
    });
}

#[test]
fn corruption_bad_sectors_and_lost_rows_stay_where_they_are_and_the_rest_moves() {
    run(async {
        let mut volume = Volume::new(24, ROOMY_MIB).await;
        volume.fill(ROW, 1).await;
        volume.discard(24, 32).await;
        let before = volume.blocks(0).await;
        volume.replica.corrupt_block(before[0], 0);
        let (file, offset) = block_location(before[1]);
        volume.device.break_sector(&volume.replica.root().join(file), offset);
        volume.replica.edit_record(TABLE_ROW, &version(1).row(1).encode(COPYSET), Vec::clear);
        volume.replica.reopen().await;
        volume.replica.clean().await;
        let mut stayed = volume.blocks(0).await;
        stayed.retain(|block| before.contains(block));
        assert_eq!(stayed, before[..2]);
        assert_eq!(volume.replica.store().rows_awaiting_repair(), 1);
        assert_eq!(volume.used_slabs().await, 3);
        assert!(is_corrupt(&volume.replica.read_at(1, 24 * 4096, 4096).await, 24));
        volume.read(2 * ROW..24 * ROW, ROW).await;
    });
}

/// Four pages of sevens, and eights in page 1 of a second version. A client has read them.
async fn scattered() -> Replica {
    let mut replica = Replica::new(StoreTuning { row_cache_bytes: 1 << 20, ..tiny() }).await;
    for command in [open(), write(1, 0, vec![7; 4 * 4096]), write(2, 4096, vec![8; 4096])] {
        replica.apply(&command).await;
    }
    replica.checkpoint().await;
    expect_pages(&replica, 2, [7, 8, 7, 7]).await;
    replica
}

async fn expect_pages(replica: &Replica, seq: u64, fills: [u8; 4]) {
    let read = replica.read_at(seq, 0, 4 * 4096).await.expect("read");
    assert!(read == fills.map(|fill| [fill; 4096]).concat(), "not {fills:?}");
}

#[test]
fn the_newest_content_is_ordered_whichever_version_holds_it() {
    run(async {
        let replica = scattered().await;
        let store = replica.store();
        store.process().clean().await.expect("clean");
        let first = block_of(&store, 1, 0).await.expect("a block");
        for (seq, page) in [(2, 1), (1, 2), (1, 3)] {
            assert_eq!(block_of(&store, seq, page).await, Some(first + u64::from(page)));
        }
        expect_pages(&replica, 1, [7; 4]).await;
        expect_pages(&replica, 2, [7, 8, 7, 7]).await;
    });
}

/// Like [`run`], with one thread for blocking work, which [`suspended`] can hold up.
fn run_stepwise(test: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().start_paused(true).max_blocking_threads(1);
    builder.build().expect("runtime").block_on(test);
}

/// Starts the cleaner, and suspends it at its `waits`th wait. Returns the rest of its work.
async fn suspended(replica: &Replica, waits: u64) -> impl Future<Output = ()> + use<> {
    let process = Arc::clone(replica.store().process());
    let work = async move {
        for _ in 0..5 {
            process.clean().await.expect("clean");
        }
    };
    let mut work = Box::pin(futures_util::future::maybe_done(work));
    for _ in 0..waits {
        // Quick work could end before the cleaner waits for it.
        let (release, released) = tokio::sync::oneshot::channel::<()>();
        tokio::task::spawn_blocking(move || released.blocking_recv());
        work.as_mut().now_or_never();
        drop(release);
        // The paused clock waits for the disk.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    work
}

/// Enough to get through a move and its checkpoint.
const WAITS: u64 = 16;

#[test]
fn a_page_that_returns_to_its_block_with_the_same_checksum_keeps_its_new_content() {
    for waits in 0..WAITS {
        run_stepwise(async {
            let mut replica = scattered().await;
            replica.apply(&write(2, 0, vec![7; 4096])).await;
            let rest = suspended(&replica, waits).await;
            replica.apply(&zero(2, 0, 4096)).await;
            replica.checkpoint().await;
            replica.apply(&write(2, 0, twin_of_sevens())).await;
            rest.await;
            assert!(replica.read_at(2, 0, 4096).await.expect("read") == twin_of_sevens());
            replica.check_no_leaks().await;
        });
    }
}

#[test]
fn a_merge_a_failed_write_or_a_crash_may_come_at_any_point_of_a_move() {
    let [after, seq, next] = [0, 1, 2].map(VolumeSeq);
    let merge = merge_chunk(DropVersionHeader { layer: LAYER, after, seq, next });
    for (waits, event) in (0..WAITS).flat_map(|waits| (0..3).map(move |event| (waits, event))) {
        run_stepwise(async {
            let mut replica = scattered().await;
            let rest = suspended(&replica, waits).await;
            match event {
                0 => {
                    replica.apply(&merge).await;
                    rest.await;
                }
                1 => {
                    replica.fail(DiskOp::Write, libc::ENOSPC, 1);
                    rest.await;
                    replica.faults.clear();
                }
                _ => {
                    drop(rest);
                    replica.checkpoint().await;
                    replica.crash(&mut Rng::new(waits)).await;
                }
            }
            expect_pages(&replica, 2, [7, 8, 7, 7]).await;
            replica.check_no_leaks().await;
        });
    }
}

#[test]
fn a_deletion_may_come_at_any_point_of_a_move() {
    for (waits, is_freed) in (0..WAITS).flat_map(|waits| [(waits, false), (waits, true)]) {
        run_stepwise(async {
            let mut replica = scattered().await;
            let rest = suspended(&replica, waits).await;
            replica.apply(&Command::DropLayers(LAYER..=LAYER)).await;
            if is_freed {
                replica.checkpoint().await;
            }
            let mut neighbour = Neighbour::of(&replica).await;
            let data = twin_of_sevens().repeat(12);
            neighbour.write_durably(data.clone()).await;
            rest.await;
            assert!(neighbour.read(12 * 4096).await == data);
            neighbour.store.checkpoint().await.expect("checkpoint");
            drop(neighbour);
            replica.check_no_leaks().await;
            assert_eq!(replica.checked_blocks(), 12);
        });
    }
}

#[test]
fn an_install_may_come_at_any_point_of_a_move() {
    for waits in 0..WAITS {
        run_stepwise(async {
            let mut sender = scattered().await;
            sender.apply(&write(2, 4096, vec![9; 2 * 4096])).await;
            let snapshot = sender.snapshot().await;
            let source = Other(Some(sender.store()));
            let mut replica = scattered().await;
            let rest = suspended(&replica, waits).await;
            tokio::join!(replica.install(snapshot, &source), rest).0.expect("install");
            expect_pages(&replica, 1, [7; 4]).await;
            expect_pages(&replica, 2, [7, 9, 9, 7]).await;
            replica.check_no_leaks().await;
        });
    }
}
