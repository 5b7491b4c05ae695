//! Damaged pages are repaired from other replicas, and only with what the other replica can prove
//! to be the page.

use crate::support;
use bytes::Bytes;
use ogee_chunkserver::store::{ReadError, block_location};
use ogee_common::checksum::crc32c;
use ogee_common::id::VolumeSeq;
use ogee_disk::{DiskOp, FaultPlan, SimulatedDevice};
use ogee_proto::data::{Command, DropVersionHeader, ReadHeader};
use ogee_raft::api::{SnapshotSource, StateMachineError};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use support::ops::{
    LAYER, Other, at, block_of, is_corrupt, merge_chunk, must_wait, read_with_repair, with_pages,
    write, zero,
};
use support::replica::Replica;
use support::run;

/// Two replicas with the same four pages.
async fn pair() -> (Replica, Replica) {
    (with_pages().await, with_pages().await)
}

async fn both(own: &mut Replica, other: &mut Replica, command: &Command) {
    own.apply(command).await;
    other.apply(command).await;
}

fn repaired(replica: &mut Replica) -> u64 {
    replica.parts().process.counters.repaired_pages.load(Ordering::Relaxed)
}

#[test]
fn a_flipped_bit_is_answered_and_repaired_from_another_replica() {
    run(async {
        let (mut own, other) = pair().await;
        own.corruption(1, 4096 + 100).await;
        own.corruption(1, 3 * 4096).await;
        assert!(is_corrupt(&read_with_repair(&own, &[], 1, 0, 4 * 4096).await, 1), "nobody to ask");
        let others = [Other(None), Other(Some(other.store()))];
        assert_eq!(
            read_with_repair(&own, &others, 1, 4096 + 512, 512).await.expect("repaired"),
            [7; 512]
        );
        assert_eq!(repaired(&mut own), 2, "the whole row at once");
        assert_eq!(own.store().process().bad_sectors(), 2, "they count against the disk");
        assert_eq!(own.read_at(1, 0, 4 * 4096).await.expect("an ordinary read"), [7; 4 * 4096]);
        own.checkpoint().await;
        own.kill().await;
        assert_eq!(own.read_at(1, 0, 4 * 4096).await.expect("and durably"), [7; 4 * 4096]);
        assert_eq!(own.store().rows_awaiting_repair(), 0, "a start does not queue it again");
    });
}

#[test]
fn a_page_that_a_partial_write_found_corrupt_is_repaired() {
    run(async {
        let (mut own, mut other) = pair().await;
        own.corruption(1, 100).await;
        both(&mut own, &mut other, &write(1, 512, vec![9; 512])).await;
        let others = [Other(Some(other.store()))];
        let mut expected = vec![7; 4096];
        expected[512..1024].fill(9);
        assert_eq!(read_with_repair(&own, &others, 1, 0, 4096).await.expect("repaired"), expected);
        both(&mut own, &mut other, &write(1, 1024, vec![5; 512])).await;
        expected[1024..1536].fill(5);
        assert_eq!(own.read_at(1, 0, 4096).await.expect("an ordinary page again"), expected);
        own.checkpoint().await;
        own.kill().await;
        assert_eq!(own.read_at(1, 0, 4096).await.expect("durably"), expected);
    });
}

/// A page that cannot be read for a partial write is marked damaged, in its version and in the one
/// that is written; both are repaired without anybody reading them.
#[test]
fn what_entries_found_unreadable_is_repaired_in_the_background() {
    run(async {
        let (mut own, mut other) = pair().await;
        assert_eq!(own.store().rows_awaiting_repair(), 0);
        own.fail(DiskOp::Read, libc::EIO, u64::MAX);
        both(&mut own, &mut other, &write(1, 512, vec![9; 512])).await;
        both(&mut own, &mut other, &write(2, 4096 + 512, vec![8; 512])).await;
        own.faults.clear();
        assert!(own.store().rows_awaiting_repair() > 0);
        own.store().repair_queued(&[Other(None)]).await.expect("nobody to ask");
        assert!(own.store().rows_awaiting_repair() > 0, "it stays to be repaired");
        own.store().repair_queued(&[Other(Some(other.store()))]).await.expect("repaired");
        assert_eq!(own.store().rows_awaiting_repair(), 0, "nothing is left");
        let mut expected = vec![7; 8192];
        expected[512..1024].fill(9);
        expected[4096 + 512..4096 + 1024].fill(8);
        assert_eq!(own.read_at(2, 0, 8192).await.expect("an ordinary read"), expected);
        own.checkpoint().await;
        own.kill().await;
        assert_eq!(own.read_at(2, 0, 8192).await.expect("durably"), expected);
    });
}

/// The other replica's row is at another log index: its page may be older or newer
/// than ours.
#[test]
fn a_replica_that_lags_or_is_ahead_proves_nothing() {
    run(async {
        let (mut own, mut other) = pair().await;
        own.corruption(1, 100).await;
        let others = [Other(Some(other.store()))];
        let first = write(1, 512, vec![9; 512]);
        own.apply(&first).await;
        assert!(must_wait(&read_with_repair(&own, &others, 1, 0, 4096).await), "it lags");
        assert!(!own.store().is_quiesced(&at(1, 1 << 20, 512)), "other rows take writes");
        other.apply(&first).await;
        let second = write(1, 2048, vec![3; 512]);
        other.apply(&second).await;
        assert!(must_wait(&read_with_repair(&own, &others, 1, 0, 4096).await), "it is ahead");
        own.apply(&second).await;
        let mut expected = vec![7; 4096];
        expected[512..1024].fill(9);
        expected[2048..2560].fill(3);
        assert_eq!(read_with_repair(&own, &others, 1, 0, 4096).await.expect("repaired"), expected);
    });
}

/// Another replica that applies a write just before it answers, which ours applies a little later.
struct Ahead {
    replica: tokio::sync::Mutex<Replica>,
    written: tokio::sync::mpsc::Sender<Command>,
}

impl SnapshotSource for Ahead {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let mut replica = self.replica.lock().await;
        let next = write(1, 3 * 4096, vec![5; 4096]);
        replica.apply(&next).await;
        self.written.send(next).await.expect("ours listens");
        let answer = replica.store().serve_fetch(&request).await;
        answer.map_err(|e| StateMachineError { verb: "serve", source: Box::new(e) })
    }
}

/// Under constant writes to its row the others are always ahead of a follower.
#[test]
fn a_damaged_page_is_repaired_while_its_row_is_written() {
    run(async {
        let (mut own, mut other) = pair().await;
        own.corruption(1, 100).await;
        both(&mut own, &mut other, &write(1, 512, vec![9; 512])).await;
        let (written, mut log) = tokio::sync::mpsc::channel(1);
        let store = own.store();
        let follow = async {
            while let Some(next) = log.recv().await {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
                own.apply(&next).await;
            }
        };
        let repair = async {
            let others = [Ahead { replica: tokio::sync::Mutex::new(other), written }];
            store.repair_queued(&others).await.expect("no fault");
        };
        tokio::join!(follow, repair);
        assert_eq!(store.rows_awaiting_repair(), 0, "repaired");
        let mut expected = vec![7; 4096];
        expected[512..1024].fill(9);
        assert_eq!(own.read_at(1, 0, 4096).await.expect("an ordinary page"), expected);
    });
}

#[test]
fn a_page_with_another_checksum_is_not_taken() {
    run(async {
        let (mut own, mut other) = pair().await;
        let newer = write(1, 4096, vec![8; 4096]);
        own.apply(&newer).await;
        own.corruption(1, 4096 + 7).await;
        let others = [Other(Some(other.store()))];
        assert!(
            must_wait(&read_with_repair(&own, &others, 1, 4096, 4096).await),
            "the old page is not ours"
        );
        other.apply(&newer).await;
        assert_eq!(
            read_with_repair(&own, &others, 1, 4096, 4096).await.expect("repaired"),
            [8; 4096]
        );
    });
}

#[test]
fn an_old_page_with_the_same_checksum_is_not_taken() {
    let ending_in_its_crc =
        |byte| [&[byte; 4092][..], &crc32c(&[byte; 4092]).to_le_bytes()].concat();
    let [old, new] = [1, 2].map(ending_in_its_crc);
    assert_eq!(crc32c(&old), crc32c(&new));
    run(async {
        let (mut own, mut other) = pair().await;
        both(&mut own, &mut other, &write(1, 0, old)).await;
        own.apply(&write(1, 0, new.clone())).await;
        own.corruption(1, 7).await;
        let others = [Other(Some(other.store()))];
        assert!(must_wait(&read_with_repair(&own, &others, 1, 0, 4096).await), "it lags");
        other.apply(&write(1, 0, new.clone())).await;
        assert_eq!(read_with_repair(&own, &others, 1, 0, 4096).await.expect("repaired"), new);
    });
}

#[test]
fn a_restarted_replica_helps_with_the_good_pages_of_a_row_that_has_a_bad_one() {
    run(async {
        let (own, mut other) = pair().await;
        other.checkpoint().await;
        other.kill().await;
        own.corruption(1, 100).await;
        own.corruption(1, 4096 + 100).await;
        other.corruption(1, 4096 + 200).await;
        let others = [Other(Some(other.store()))];
        assert_eq!(read_with_repair(&own, &others, 1, 0, 4096).await.expect("repaired"), [7; 4096]);
        assert!(
            is_corrupt(&read_with_repair(&own, &others, 1, 4096, 4096).await, 1),
            "bad on both"
        );
    });
}

#[test]
fn two_replicas_with_bad_sectors_in_one_folio_repair_each_other() {
    run(async {
        let mut replicas = [with_pages().await, with_pages().await];
        for (replica, page) in replicas.iter_mut().zip([0, 3]) {
            let block = block_of(&replica.store(), 1, page).await.expect("data");
            replica.checkpoint().await;
            let device = Arc::new(SimulatedDevice::new(64 << 20));
            let (file, offset) = block_location(block);
            device.break_sector(&replica.root().join(file), offset);
            replica.faults = FaultPlan::on_device(device);
            replica.kill().await;
            assert_eq!(replica.check_offline().bad_pages, 1);
        }
        for (own, other) in [(0, 1), (1, 0)] {
            let others = [Other(Some(replicas[other].store()))];
            let read = read_with_repair(&replicas[own], &others, 1, 0, 4 * 4096).await;
            assert!(read.expect("repaired") == [7; 4 * 4096]);
            assert_eq!(repaired(&mut replicas[own]), 1);
            assert_eq!(replicas[own].store().process().bad_sectors(), 1);
        }
    });
}

#[test]
fn two_bad_copies_need_a_third() {
    run(async {
        let (own, other) = pair().await;
        let (third, _) = pair().await;
        own.corruption(1, 0).await;
        other.corruption(1, 1).await;
        let others = [Other(Some(other.store()))];
        assert!(is_corrupt(&read_with_repair(&own, &others, 1, 0, 4096).await, 0));
        let others = [Other(Some(other.store())), Other(Some(third.store()))];
        assert_eq!(
            read_with_repair(&own, &others, 1, 0, 4096).await.expect("from the third"),
            [7; 4096]
        );
    });
}

#[test]
fn a_parent_version_and_a_merged_one_are_repaired() {
    run(async {
        let (mut own, mut other) = pair().await;
        own.corruption(1, 4096).await;
        both(&mut own, &mut other, &write(2, 0, vec![6; 4096])).await;
        let others = [Other(Some(other.store()))];
        assert_eq!(
            read_with_repair(&own, &others, 2, 0, 8192).await.expect("older version"),
            [[6; 4096], [7; 4096]].concat()
        );
        own.corruption(1, 8192).await;
        let order = DropVersionHeader {
            layer: LAYER,
            after: VolumeSeq(0),
            seq: VolumeSeq(1),
            next: VolumeSeq(2),
        };
        both(&mut own, &mut other, &merge_chunk(order)).await;
        assert!(is_corrupt(&own.read_at(2, 8192, 4096).await, 2), "a merge passes damage on");
        assert_eq!(
            read_with_repair(&own, &others, 2, 8192, 4096).await.expect("merged version"),
            [7; 4096]
        );
    });
}

#[test]
fn a_page_stays_damaged_through_writes_snapshots_merges_and_restarts() {
    run(async {
        let (mut own, mut other) = pair().await;
        own.corruption(1, 100).await;
        let [after, seq, next] = [0, 2, 3].map(VolumeSeq);
        for command in [
            zero(1, 2048, 512),
            write(2, 3072, vec![5; 512]),
            write(3, 8192, vec![6; 4096]),
            merge_chunk(DropVersionHeader { layer: LAYER, after, seq, next }),
        ] {
            both(&mut own, &mut other, &command).await;
            own.checkpoint().await;
            own.kill().await;
            assert!(own.store().rows_awaiting_repair() > 0, "forgotten after {command:?}");
            assert!(is_corrupt(&own.read_at(3, 0, 4096).await, 0), "read after {command:?}");
        }
        own.store().repair_queued(&[Other(Some(other.store()))]).await.expect("no fault");
        let expected = other.read_at(3, 0, 4096).await.expect("undamaged");
        assert_eq!(own.read_at(3, 0, 4096).await.expect("repaired"), expected);
        own.check_no_leaks().await;
        own.kill().await;
        assert_eq!(own.store().rows_awaiting_repair(), 0);
    });
}

#[test]
fn a_disk_that_cannot_be_written_keeps_the_page_bad() {
    run(async {
        let (mut own, other) = pair().await;
        own.checkpoint().await;
        own.corruption(1, 0).await;
        own.fail(DiskOp::Write, libc::EIO, 1);
        let others = [Other(Some(other.store()))];
        let error = read_with_repair(&own, &others, 1, 0, 4096).await.expect_err("the write fails");
        assert!(matches!(error, ReadError::Store(_)), "{error:?}");
        assert!(own.parts().process.failure().borrow().is_some(), "the process must stop");
        own.kill().await;
        assert!(is_corrupt(&own.read_at(1, 0, 4096).await, 0));
        assert_eq!(
            read_with_repair(&own, &others, 1, 0, 4096).await.expect("the disk works again"),
            [7; 4096]
        );
    });
}

/// On a full disk a repair gives up at once: the copyset continues with what needs no space.
#[test]
fn a_full_disk_does_not_hold_up_the_copyset() {
    run(async {
        let (mut own, mut other) = pair().await;
        own.corruption(1, 0).await;
        both(&mut own, &mut other, &write(1, 512, vec![7; 512])).await;
        own.fill_pool().await;
        let others = [Other(Some(other.store()))];
        let read = read_with_repair(&own, &others, 1, 0, 4096);
        assert!(must_wait(&ogee_test_support::wait::watched("the read to give up", read).await));
        own.apply(&zero(1, 1 << 20, 4096)).await;
        own.checkpoint().await;
        let read = read_with_repair(&own, &others, 1, 0, 4096).await;
        assert_eq!(read.expect("there is space again"), [7; 4096]);
    });
}

/// Repairs run beside the task that applies, checkpoints and merges; afterwards the replica is
/// equal to the undamaged one.
#[test]
fn repairs_race_with_entries_and_checkpoints() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("runtime");
    runtime.block_on(async {
        let (mut own, mut other) = pair().await;
        let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let store = own.store();
        let peer = other.store();
        let reader = tokio::spawn(async move {
            let others = [Other(Some(peer))];
            while !stopped.load(Ordering::Relaxed) {
                for page in 0..4 {
                    let header =
                        ReadHeader { at: at(1, page * 4096, 4096), thin: None, chain: vec![] };
                    match store.read_or_repair(&header, &others).await {
                        Ok(_) | Err(ReadError::NotReady | ReadError::Refused(_)) => {}
                        Err(other) => panic!("{other:?}"),
                    }
                }
                tokio::task::yield_now().await;
            }
        });
        for i in 0..1500u32 {
            let byte = u8::try_from(i % 250).expect("small");
            let page = i % 4;
            let command = match i % 7 {
                0 => zero(1, page * 4096, 4096),
                1 | 2 => write(1, page * 4096, vec![byte; 4096]),
                _ => write(1, page * 4096 + 512 * (i % 8), vec![byte; 512]),
            };
            if i % 3 == 0
                && let Some(block) = block_of(&own.store(), 1, page).await
            {
                own.corrupt_block(block, i % 4096);
            }
            both(&mut own, &mut other, &command).await;
            if i % 50 == 49 {
                own.checkpoint().await;
            }
            tokio::task::yield_now().await;
        }
        stop.store(true, Ordering::Relaxed);
        reader.await.expect("reader");
        let others = [Other(Some(other.store()))];
        let expected = other.read_at(1, 0, 4 * 4096).await.expect("undamaged");
        assert!(
            read_with_repair(&own, &others, 1, 0, 4 * 4096).await.expect("repaired") == expected
        );
        own.check_no_leaks().await;
        own.kill().await;
        assert!(own.read_at(1, 0, 4 * 4096).await.expect("durably") == expected);
    });
}
