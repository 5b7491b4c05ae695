//! What an install keeps and what it costs. `install.rs` shows that it ends with the right bytes.

use crate::support::ops::{
    LAYER, Other, at, entry, merge_chunk, open, read_with_repair, version, with_pages, write,
};
use crate::support::replica::{Replica, tiny};
use crate::support::run;
use bytes::Bytes;
use ogee_chunkserver::copyset::repair::RepairOutcome;
use ogee_chunkserver::copyset::retirement::RetirementRequest;
use ogee_chunkserver::store::pages::PageSet;
use ogee_chunkserver::store::{ChunkView, StoreTuning, VersionKey};
use ogee_common::checksum::{crc32c, fragment_crcs};
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkIndex, LayerId, ReplicaId, Term, VolumeSeq};
use ogee_disk::DiskOp;
use ogee_proto::data::{
    Ancestor, ChunkPages, Command, DropVersionHeader, FlattenHeader, LayerHeader, MarkLostHeader,
    WriteHeader, ZeroHeader,
};
use ogee_raft::api::{EntryKind, SnapshotSource, StateMachine, StateMachineError, WalBypass};
use ogee_test_support::wait;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Mutex;

const PAGE: usize = 4096;

/// A sender that counts its answers. Its guest may write at a steady rate.
struct Metered(Mutex<Sender>);

struct Sender {
    replica: Replica,
    /// When the guest writes next, and its pause.
    guest: Option<(Instant, Duration)>,
    writes: u32,
    requests: usize,
    bytes: usize,
}

impl SnapshotSource for Metered {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let sender = &mut *self.0.lock().await;
        while let Some((due, pause)) = sender.guest.filter(|(due, _)| *due <= clock::now()) {
            sender.guest = Some((due + pause, pause));
            sender.writes += 1;
            let n = sender.writes;
            sender.replica.apply(&write_pages(n % 8, n * 37 % 1021, 1, 9)).await;
        }
        let other = Other(Some(sender.replica.store()));
        let answer = other.fetch(request).await?;
        sender.requests += 1;
        sender.bytes += answer.len();
        Ok(answer)
    }
}

impl Metered {
    fn new(replica: Replica) -> Self {
        Self(Mutex::new(Sender { replica, guest: None, writes: 0, requests: 0, bytes: 0 }))
    }

    /// Returns the requests and the bytes that this install took.
    async fn install_on(&self, receiver: &mut Replica) -> (usize, usize) {
        let snapshot = self.0.lock().await.replica.snapshot().await;
        receiver.install(snapshot, self).await.expect("install");
        let sender = &mut *self.0.lock().await;
        (std::mem::take(&mut sender.requests), std::mem::take(&mut sender.bytes))
    }
}

fn pages(chunk: u32, first: u32, count: u32) -> LayerHeader {
    LayerHeader { chunk: ChunkIndex(chunk), ..at(1, first * 4096, count * 4096) }
}

fn write_pages(chunk: u32, first: u32, count: u32, byte: u8) -> Command {
    let at = pages(chunk, first, count);
    let data = vec![byte; at.len as usize];
    Command::Write(WriteHeader { at, crcs: fragment_crcs(at.offset, &data).collect() }, data.into())
}

fn delete_snapshot() -> Command {
    let [after, seq, next] = [0, 1, 2].map(VolumeSeq);
    merge_chunk(DropVersionHeader { layer: LAYER, after, seq, next })
}

async fn after(commands: impl IntoIterator<Item = Command>) -> Replica {
    let mut replica = Replica::new(StoreTuning { writeback_bytes: 1 << 20, ..tiny() }).await;
    for command in std::iter::once(open()).chain(commands) {
        replica.apply(&command).await;
    }
    replica
}

async fn install(sender: &mut Replica, receiver: &mut Replica) -> Result<(), StateMachineError> {
    receiver.install(sender.snapshot().await, &Other(Some(sender.store()))).await
}

/// A link that takes a millisecond for four pages. It records how long each answer took.
struct ThinLink {
    sender: Metered,
    answers: Mutex<Vec<Duration>>,
}

impl SnapshotSource for ThinLink {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let answer = self.sender.fetch(request).await?;
        let time = Duration::from_millis((answer.len() / (4 * PAGE)) as u64);
        tokio::time::sleep(time).await;
        self.answers.lock().await.push(time);
        Ok(answer)
    }
}

#[test]
fn beside_guests_an_install_takes_a_part_of_the_link_in_short_answers() {
    run(async {
        let mut replica = after((0..6).map(|row| write_pages(0, row * 256, 256, 1))).await;
        let snapshot = replica.snapshot().await;
        let link = ThinLink { sender: Metered::new(replica), answers: Mutex::default() };
        let began = clock::now();
        link.sender.0.lock().await.guest = Some((began, Duration::from_millis(100)));
        after([]).await.install(snapshot, &link).await.expect("install");
        let answers = link.answers.into_inner();
        let busy: Duration = answers.iter().sum();
        assert!((2 * busy..4 * busy).contains(&began.elapsed()), "{:?}", began.elapsed());
        let long = answers.iter().filter(|time| time.as_millis() > 5);
        assert_eq!(long.count(), 1, "only the first, which measures the link");
    });
}

#[test]
fn a_returning_replica_keeps_the_last_good_copy_and_repairs_the_sender() {
    let clone = LayerId(2);
    let flatten = Command::Flatten(FlattenHeader {
        layer: clone,
        chunk: ChunkIndex(0),
        row: 0,
        pages: PageSet::ALL.encode(),
        chain: vec![Ancestor { layer: LAYER, seq: VolumeSeq(1) }],
    });
    let base = VersionKey::new(clone, ChunkIndex(0), VolumeSeq(0));
    for (missed, holder) in [
        (vec![write(1, 0, vec![8; PAGE])], version(1)),
        (vec![write(2, 0, vec![8; PAGE]), delete_snapshot()], version(2)),
        (vec![flatten, Command::DropLayers(LAYER..=LAYER)], base),
    ] {
        run(async {
            let mut sender = with_pages().await;
            let mut receiver = with_pages().await;
            for command in &missed {
                sender.apply(command).await;
            }
            let found = sender.store().sources_of(&ChunkView::Version(holder), 2..3).await;
            sender.corrupt_block(found.expect("rows")[0].plain_block().expect("data"), 0);
            install(&mut sender, &mut receiver).await.expect("install");
            receiver.check_no_leaks().await;
            receiver.kill().await;
            let peers = [Other(None), Other(Some(receiver.store()))];
            let outcome = sender.store().repair(holder, 2, &peers).await.expect("repair");
            assert_eq!(outcome, RepairOutcome::Good, "{holder:?}");
        });
    }
}

#[test]
fn a_lagging_replica_repairs_the_pages_that_it_has_not_missed() {
    run(async {
        let mut own = with_pages().await;
        let other = with_pages().await;
        own.apply(&write(1, 0, vec![8; PAGE])).await;
        own.corruption(1, 8192).await;
        let read = read_with_repair(&own, &[Other(Some(other.store()))], 1, 8192, 4096).await;
        assert_eq!(read.expect("repaired"), [7; PAGE]);
    });
}

#[test]
fn a_replica_that_has_missed_a_merge_supplies_its_pages_also_when_it_leaves() {
    for leaves in [false, true] {
        run(async {
            let mut own = with_pages().await;
            let behind = with_pages().await;
            let peers = [Other(Some(behind.store()))];
            own.apply(&write(2, 0, vec![8; PAGE])).await;
            own.apply(&delete_snapshot()).await;
            own.corruption(2, 4096).await;
            own.corruption(2, 8192).await;
            if leaves {
                let request = RetirementRequest {
                    replica: ReplicaId(9),
                    process: 9,
                    applied: 0,
                    known_damage_only: false,
                    after: None,
                };
                own.store().serve_retirement(&request, &peers[0]).await.expect("it may leave");
            } else {
                read_with_repair(&own, &peers, 2, 4096, 512).await.expect("repaired");
            }
            assert!(own.read_at(2, 4096, 8192).await.expect("both pages") == [7; 2 * PAGE]);
        });
    }
}

#[test]
fn pages_that_a_salvage_has_marked_are_not_fetched_and_crowd_out_no_repair() {
    run(async {
        let mark =
            |n| MarkLostHeader { layer: LAYER, chunk: ChunkIndex(n), pages: ChunkPages::all() };
        let sender = Metered::new(after((0..17).map(|n| Command::MarkLost(mark(n)))).await);
        let mut receiver = Replica::new(tiny()).await;
        let (_, bytes) = sender.install_on(&mut receiver).await;
        assert!(bytes < 17 * 16 * 100, "{bytes} bytes");
        receiver.read_at(1, 0, 512).await.expect_err("it is lost");
        for _ in 0..20 {
            receiver.store().repair_queued(&[] as &[Other]).await.expect("no fault");
        }
        assert_eq!(receiver.store().rows_awaiting_repair(), 256);
    });
}

#[test]
fn an_old_page_with_the_same_checksum_is_neither_kept_nor_sent() {
    let ending_in_its_crc =
        |byte| [&[byte; 4092][..], &crc32c(&[byte; 4092]).to_le_bytes()].concat();
    let [old, new] = [1, 2].map(ending_in_its_crc);
    run(async {
        let mut receiver = after([write(1, 0, old.clone())]).await;
        let mut sender = after([]).await;
        let reference = sender.append_and_apply(&write(1, 0, old)).await.expect("it bypasses");
        sender.apply(&write(1, 0, new.clone())).await;
        install(&mut sender, &mut receiver).await.expect("install");
        assert!(receiver.read_at(1, 0, 4096).await.expect("read") == new);
        assert!(sender.parts().placer.read_back(reference).await.is_none());
    });
}

#[test]
fn a_catch_up_sends_only_the_missed_pages_also_after_a_merge() {
    for seq in [1, 2] {
        run(async {
            let fill = || (0..8).map(|row| write_pages(0, row * 256, 256, 7));
            let missed = (0..8).map(|row| write(seq, row << 20, vec![8; PAGE]));
            let merge = (seq == 2).then(delete_snapshot);
            let mut receiver = after(fill()).await;
            let sender = Metered::new(after(fill().chain(missed).chain(merge)).await);
            let (_, bytes) = sender.install_on(&mut receiver).await;
            assert!(bytes < 9 * PAGE, "{bytes} bytes for 8 pages");
            let read = receiver.read_at(seq, 7 << 20, 8192).await.expect("read");
            assert!(read == [[8; PAGE], [7; PAGE]].concat());
            receiver.check_no_leaks().await;
        });
    }
}

#[test]
fn the_requests_of_an_install_follow_its_pages_and_not_its_chunks() {
    run(async {
        let sender = Metered::new(after((0..1000).map(|n| write_pages(n * 99, 0, 1, 7))).await);
        let mut receiver = Replica::new(tiny()).await;
        let (requests, _) = sender.install_on(&mut receiver).await;
        assert!(requests < 10, "{requests} requests for a rebuild");
        sender.0.lock().await.replica.apply(&write_pages(99, 1, 1, 8)).await;
        let (requests, bytes) = sender.install_on(&mut receiver).await;
        assert!(requests < 5 && bytes < PAGE + 200, "{requests} requests, {bytes} bytes");
    });
}

/// The guest writes half as much as the rate limit lets the copy fetch.
#[test]
fn a_slow_copy_follows_new_writes_and_fetches_nothing_twice() {
    const DATA_PAGES: usize = 8 * 1024;
    run(async {
        let fill = (0..32).map(|n| write_pages(n / 4, n % 4 * 256, 256, 7));
        let sender = Metered::new(after(fill).await);
        sender.0.lock().await.guest = Some((clock::now(), Duration::from_millis(8)));
        let slow = StoreTuning { install_bytes_per_second: 1 << 20, ..tiny() };
        let mut receiver = Replica::new(slow).await;
        let began = clock::now();
        let (_, first) = sender.install_on(&mut receiver).await;
        let (_, second) = sender.install_on(&mut receiver).await;
        let writes = sender.0.lock().await.writes as usize;
        assert!(second < 125 * PAGE, "{second} bytes were left of {writes} writes");
        assert!(first < (DATA_PAGES + writes) * PAGE, "{first} bytes");
        assert!(began.elapsed() <= Duration::from_secs(32), "{:?}", began.elapsed());
    });
}

/// A sender that overwrites its pages and frees their blocks before each answer.
struct Overwriting(Mutex<Replica>);

impl SnapshotSource for Overwriting {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let mut replica = self.0.lock().await;
        // Twice the pool, so that every free block is used again.
        for _ in 0..8 {
            let byte = u8::try_from(replica.next_index()).expect("few entries");
            replica.apply(&write_pages(0, 0, 256, byte)).await;
            replica.checkpoint().await;
        }
        let other = Other(Some(replica.store()));
        other.fetch(request).await
    }
}

#[test]
fn a_sender_keeps_overwritten_pages_until_the_receiver_has_them() {
    run(async {
        let mut sender = with_pages().await;
        sender.fail(DiskOp::Create, libc::ENOSPC, u64::MAX);
        let snapshot = sender.snapshot().await;
        let source = Overwriting(sender.into());
        let mut receiver = Replica::new(tiny()).await;
        receiver.install(snapshot, &source).await.expect("install");
        assert_eq!(receiver.checked_blocks(), 256);
        source.0.into_inner().check_no_leaks().await;
    });
}

#[test]
fn a_full_replica_first_frees_what_was_deleted_further_on() {
    run(async {
        let fill = |chunk| (0..4).map(move |row| write_pages(chunk, row * 256, 256, 7));
        let discard = Command::Zero(ZeroHeader { at: pages(1, 0, 1024), masks: false });
        let mut sender = after(fill(1).chain([discard]).chain(fill(0))).await;
        let mut receiver = after(fill(1)).await;
        receiver.checkpoint().await;
        receiver.fail(DiskOp::Create, libc::ENOSPC, u64::MAX);
        assert!(receiver.store().process().block_usage().free_bytes <= 4 << 20);
        wait::watched("the install", install(&mut sender, &mut receiver)).await.expect("install");
        assert_eq!(receiver.checked_blocks(), 1024);
    });
}

/// The group has gone back to older copies of its disks, and uses the lost indexes again.
#[test]
fn a_replica_with_data_from_a_lost_history_takes_neither_the_log_nor_a_snapshot() {
    for by_snapshot in [false, true] {
        run(async {
            let mut lost = with_pages().await;
            let snapshot = lost.snapshot().await;
            lost.apply(&write(1, 0, vec![8; PAGE])).await;
            let mut receiver = Replica::new(tiny()).await;
            receiver.install(snapshot, &Other(Some(lost.store()))).await.expect("install");

            let mut blank = entry(2, &open());
            blank.kind = EntryKind::Blank;
            blank.pos.term = Term(2);
            if by_snapshot {
                let mut older = with_pages().await;
                older.parts().machine.apply(vec![blank]).await.expect("apply");
                install(&mut older, &mut receiver).await.expect_err("another history");
            } else {
                receiver.parts().machine.apply(vec![blank]).await.expect_err("another history");
            }
            assert!(receiver.store().fault().is_some());
        });
    }
}

#[test]
fn a_page_that_is_lost_everywhere_is_tried_ever_more_rarely() {
    run(async {
        let own = with_pages().await;
        let other = with_pages().await;
        own.corruption(1, 0).await;
        other.corruption(1, 0).await;
        own.read_at(1, 0, 4096).await.expect_err("it is bad");
        let peers = [Other(Some(other.store()))];
        for _ in 0..600 {
            own.store().repair_queued(&peers).await.expect("no fault");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let reads = other.store().process().counters.corrupt_pages.load(Ordering::Relaxed);
        assert!(reads <= 50, "the peer read its bad page {reads} times");
        // The same flip again.
        other.corruption(1, 0).await;
        tokio::time::sleep(Duration::from_secs(300)).await;
        assert_eq!(own.store().repair_queued(&peers).await.expect("no fault"), 1);
    });
}
