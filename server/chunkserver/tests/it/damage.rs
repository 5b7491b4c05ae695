//! Bit corruption and failing disks. A corrupt page is never returned and never gets a valid
//! checksum. A failed disk stops the replica.

use crate::support;
use ogee_chunkserver::store::key::{
    KIND_APPLIED, TABLE_COPYSET, TABLE_ROW, TABLE_VERSION, copyset_key,
};
use ogee_common::id::{ChunkIndex, VolumeSeq};
use ogee_disk::DiskOp;
use ogee_proto::data::{Command, DropVersionHeader, Status};
use ogee_raft::api::StateMachine;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use support::ops::{LAYER, Other, is_corrupt, merge_chunk, version, with_pages, write, zero};
use support::replica::{Replica, tiny};
use support::run;
use support::world::COPYSET;

fn corrupt_pages(replica: &mut Replica) -> u64 {
    replica.parts().process.counters.corrupt_pages.load(Ordering::Relaxed)
}

#[test]
fn a_flipped_bit_is_never_data() {
    run(async {
        let mut replica = with_pages().await;
        replica.corruption(1, 4096 + 100).await;
        let result = replica.read_at(1, 0, 4 * 4096).await;
        assert!(is_corrupt(&result, 1), "{result:?}");
        assert_eq!(result.expect_err("corrupt").status(), Status::Corrupt);
        assert!(
            is_corrupt(&replica.read_at(1, 4096 + 512, 512).await, 1),
            "also when the flipped byte is not asked for"
        );
        assert_eq!(replica.read_at(1, 0, 4096).await.expect("page 0"), [7; 4096]);
        assert_eq!(replica.read_at(1, 8192, 8192).await.expect("pages 2, 3"), [7; 8192]);
        assert_eq!(corrupt_pages(&mut replica), 2);
        replica.apply(&write(1, 4096, vec![8; 4096])).await;
        assert_eq!(replica.read_at(1, 4096, 4096).await.expect("written whole"), [8; 4096]);
    });
}

#[test]
fn a_partial_write_does_not_launder_corruption() {
    run(async {
        let mut replica = with_pages().await;
        replica.corruption(1, 100).await;
        replica.apply(&write(1, 512, vec![9; 512])).await;
        assert!(
            is_corrupt(&replica.read_at(1, 512, 512).await, 0),
            "no checksum can confirm the page"
        );
        replica.apply(&write(1, 1024, vec![9; 512])).await;
        replica.apply(&zero(1, 0, 512)).await;
        assert!(
            is_corrupt(&replica.read_at(1, 0, 4096).await, 0),
            "further partial writes do not either"
        );
        replica.checkpoint().await;
        replica.kill().await;
        assert!(is_corrupt(&replica.read_at(1, 0, 4096).await, 0), "it is remembered");
        replica.apply(&zero(1, 0, 4096)).await;
        assert_eq!(replica.read_at(1, 0, 4096).await.expect("zeroed whole"), [0; 4096]);
        replica.apply(&write(1, 512, vec![9; 512])).await;
        assert_eq!(replica.read_at(1, 512, 512).await.expect("a good page again"), [9; 512]);
    });
}

#[test]
fn corruption_in_an_older_version_is_not_laundered_into_a_newer_one() {
    run(async {
        let mut replica = with_pages().await;
        replica.corruption(1, 4096).await;
        replica.apply(&write(2, 4096 + 512, vec![9; 512])).await;
        assert!(is_corrupt(&replica.read_at(2, 4096, 4096).await, 1));
        replica.corruption(1, 8192).await;
        let order = DropVersionHeader {
            layer: LAYER,
            after: VolumeSeq(0),
            seq: VolumeSeq(1),
            next: VolumeSeq(2),
        };
        replica.apply(&merge_chunk(order)).await;
        assert_eq!(replica.store().versions().len(), 1);
        assert!(is_corrupt(&replica.read_at(2, 8192, 4096).await, 2), "a merge passes damage on");
        assert_eq!(replica.read_at(2, 12288, 4096).await.expect("merged"), [7; 4096]);
    });
}

#[test]
fn replay_verifies_the_page_under_a_partial_write() {
    run(async {
        let mut replica = with_pages().await;
        replica.checkpoint().await;
        let log = [write(1, 1024, vec![9; 512]), write(1, 4096 + 1024, vec![9; 512])];
        for command in &log {
            replica.apply(command).await;
        }
        replica.kill().await;
        replica.corruption(1, 4096 + 100).await;
        for command in &log {
            replica.apply(command).await;
        }
        assert_eq!(corrupt_pages(&mut replica), 1, "the crash alone raises no alarm");
        let mut expected = vec![7; 4096];
        expected[1024..1536].fill(9);
        assert_eq!(replica.read_at(1, 0, 4096).await.expect("replayed"), expected);
        assert!(is_corrupt(&replica.read_at(1, 4096, 4096).await, 1));
        replica.checkpoint().await;
        assert_eq!(replica.check_offline().marked_pages, 1);
    });
}

#[test]
fn a_page_that_replay_cannot_read_is_damaged() {
    run(async {
        let mut replica = with_pages().await;
        // The zeros that a failed read leaves in the buffer match this page's checksum.
        replica.apply(&write(1, 0, vec![0; 4096])).await;
        replica.checkpoint().await;
        replica.apply(&write(1, 1024, vec![9; 512])).await;
        replica.kill().await;
        // Two attempts, each through the page cache and past it.
        replica.fail(DiskOp::Read, libc::EIO, 4);
        for offset in [1024, 2048] {
            replica.apply(&write(1, offset, vec![9; 512])).await;
            assert!(is_corrupt(&replica.read_at(1, 0, 4096).await, 0), "it has no checksum");
        }
        replica.apply(&write(1, 0, vec![8; 4096])).await;
        assert_eq!(replica.read_at(1, 0, 4096).await.expect("written whole"), [8; 4096]);
    });
}

#[test]
fn one_failed_read_under_a_partial_write_does_not_lose_the_page() {
    run(async {
        let mut replica = with_pages().await;
        replica.checkpoint().await;
        replica.fail(DiskOp::Read, libc::EIO, 1);
        replica.apply(&write(1, 0, vec![9; 512])).await;
        assert_eq!(replica.faults.fired(), 1);
        assert_eq!(replica.read_at(1, 0, 1024).await.expect("read"), [[9; 512], [7; 512]].concat());
    });
}

#[test]
fn damaged_metadata_is_found() {
    run(async {
        let mut replica = with_pages().await;
        replica.checkpoint().await;
        replica.kill().await;
        let version = version(1);
        let flip = |table, key: &[u8]| replica.edit_record(table, key, |record| record[8] ^= 1);
        flip(TABLE_ROW, &version.row(0).encode(COPYSET));
        assert!(is_corrupt(&replica.read_at(1, 0, 4096).await, 0));
        for (table, key) in [
            (TABLE_VERSION, version.encode(COPYSET)),
            (TABLE_COPYSET, copyset_key(COPYSET, KIND_APPLIED)),
        ] {
            flip(table, &key);
            let store = replica.store().process().copyset(COPYSET);
            let mut machine = ogee_chunkserver::copyset::CopysetMachine::new(store);
            machine.load().await.expect_err("a damaged record is not trusted");
            flip(table, &key);
        }
    });
}

#[test]
fn a_failed_disk_ends_the_replica() {
    for op in [DiskOp::Write, DiskOp::Sync] {
        run(async {
            let mut replica = with_pages().await;
            replica.fail(op, libc::EIO, 1);
            let written = replica.try_apply(&write(1, 0, vec![8; 4096])).await;
            let flushed = replica.parts().machine.checkpoint().await;
            assert!(written.is_err() || flushed.is_err());
            assert_eq!(replica.faults.fired(), 1);
            // The disk works again, the replica does not.
            replica.try_apply(&write(1, 0, vec![8; 4096])).await.expect_err("stopped");
            replica.parts().machine.checkpoint().await.expect_err("stopped");
        });
    }
}

/// The kernel reports a failed flush only once. If a background checkpoint gets that error, no
/// later checkpoint may succeed.
#[test]
fn a_checkpoint_that_fails_or_is_given_up_is_the_last() {
    for gives_up in [false, true] {
        run(async {
            let mut replica = with_pages().await;
            replica.apply(&write(1, 0, vec![8; 4096])).await;
            if !gives_up {
                replica.fail(DiskOp::Sync, libc::EIO, 1);
            }
            let begun =
                replica.parts().machine.background_checkpoint().expect("nothing is in its way");
            let next = replica.parts().machine.background_checkpoint().expect("it waits its turn");
            let next = tokio::spawn(next);
            replica.apply(&write(1, 0, vec![9; 4096])).await;
            if gives_up {
                drop(begun);
            } else {
                begun.await.expect_err("the flush fails");
            }
            next.await.expect("no panic").expect_err("it does not overtake the first");
            replica
                .parts()
                .machine
                .checkpoint()
                .await
                .expect_err("what was lost is not called durable");
            replica.try_apply(&write(1, 0, vec![8; 4096])).await.expect_err("stopped");
        });
    }
}

#[test]
fn an_entry_that_does_not_match_its_checksums_ends_the_replica() {
    run(async {
        let mut replica = with_pages().await;
        let Command::Write(mut header, data) = write(1, 0, vec![8; 4096]) else {
            unreachable!("a write")
        };
        header.crcs[0] ^= 1;
        replica.try_apply(&Command::Write(header, data)).await.expect_err("damaged entry");
        assert_eq!(replica.read_at(1, 0, 4096).await.expect("old data"), [7; 4096]);
    });
}

#[test]
fn an_install_passes_damage_on_and_nothing_else() {
    run(async {
        let mut sender = with_pages().await;
        sender.corruption(1, 4096).await;
        let snapshot = sender.snapshot().await;
        let mut receiver = Replica::new(tiny()).await;
        receiver.install(snapshot, &Other(Some(sender.store()))).await.expect("install");
        assert!(
            receiver.store().rows_awaiting_repair() > 0,
            "it is repaired before anybody reads it"
        );
        assert!(is_corrupt(&receiver.read_at(1, 4096, 4096).await, 1));
        assert_eq!(receiver.read_at(1, 0, 4096).await.expect("page 0"), [7; 4096]);
        assert_eq!(receiver.read_at(1, 8192, 8192).await.expect("pages 2, 3"), [7; 8192]);
    });
}

/// Reads race with writes to the same pages on other threads: every page is old or new, and never
/// "corrupt".
#[test]
fn reads_race_with_writes() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("runtime");
    runtime.block_on(async {
        let mut replica = with_pages().await;
        let store = replica.store();
        let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let reader = tokio::spawn(async move {
            let mut reads = 0u64;
            let at = ogee_chunkserver::store::ChunkKey { layer: LAYER, chunk: ChunkIndex(0) };
            let chain = ogee_chunkserver::store::ReadChain::Known;
            let range = ogee_chunkserver::store::ReadRange {
                at,
                seq: VolumeSeq(9),
                chain,
                offset: 0,
                len: 4 * 4096,
            };
            while !stopped.load(Ordering::Relaxed) {
                match store.read_range(&range).await.expect("never corrupt") {
                    ogee_chunkserver::store::ReadOutcome::AllZero => {}
                    ogee_chunkserver::store::ReadOutcome::Data { bytes, .. } => {
                        bytes.chunks_exact(4096).for_each(|page| assert!(page == [page[0]; 4096]));
                    }
                }
                reads += 1;
                tokio::task::yield_now().await;
            }
            reads
        });
        for i in 0..3000u64 {
            let seq = 1 + i / 1000;
            let byte = u8::try_from(i % 250).expect("small") + 1;
            match i % 10 {
                9 => replica.apply(&zero(seq, 0, 4 * 4096)).await,
                _ => replica.apply(&write(seq, 0, vec![byte; 4 * 4096])).await,
            }
            if i % 25 == 24 {
                replica.checkpoint().await;
            }
            tokio::task::yield_now().await;
        }
        stop.store(true, Ordering::Relaxed);
        assert!(reader.await.expect("reader") > 0);
        assert_eq!(corrupt_pages(&mut replica), 0);
    });
}
