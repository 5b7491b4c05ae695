//! The data blocks: reuse by another copyset, and block files that get lost.

use crate::support::neighbour::Neighbour;
use crate::support::ops::{block_of, twin_of_sevens, version, with_pages, write};
use crate::support::replica::Replica;
use crate::support::run;
use futures_util::FutureExt as _;
use ogee_chunkserver::store::{
    BLOCKS_FOLDER, ChunkStoreError, CopysetBypass, ReadChain, ReadOutcome, ReadRange,
    block_location,
};
use ogee_common::id::VolumeSeq;
use ogee_disk::DiskOp;
use ogee_raft::api::WalBypass as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Overwrites page 0, which is full of sevens, with eights. Another copyset then fills its old
/// block with other bytes that have the same checksum.
async fn reuse_first_block(replica: &mut Replica) {
    let old = block_of(&replica.store(), 1, 0).await;
    replica.apply(&write(1, 0, vec![8; 4096])).await;
    replica.checkpoint().await;
    let mut neighbour = Neighbour::of(replica).await;
    let mut taken = vec![];
    for page in 0..2 {
        neighbour.apply(write(1, page * 4096, twin_of_sevens())).await;
        taken.push(block_of(&neighbour.store, 1, page).await);
    }
    assert!(taken.contains(&old), "{old:?} is not among {taken:?}");
}

/// Lets `read` look up page 0, and holds back its disk IO until the block has been reused.
async fn overtaken<T>(replica: &mut Replica, read: impl Future<Output = T>) -> T {
    held_back(replica, read, reuse_first_block).await
}

/// Starts `read`, and holds back its disk IO until `meanwhile` has ended.
async fn held_back<T>(
    replica: &mut Replica,
    read: impl Future<Output = T>,
    meanwhile: impl AsyncFnOnce(&mut Replica),
) -> T {
    let slow = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
    let slow = slow.expect("runtime");
    let (release, released) = tokio::sync::oneshot::channel::<()>();
    slow.spawn_blocking(move || released.blocking_recv());
    // Only an empty file is sure to miss the page cache.
    let path = replica.root().join(block_location(0).0);
    let content = std::fs::read(&path).expect("read");
    replica.block_file().set_len(0).expect("truncate");
    let mut read = Box::pin(read);
    {
        let _context = slow.enter();
        assert!(read.as_mut().now_or_never().is_none(), "it waits for the only thread");
    }
    std::fs::write(path, content).expect("restore");
    meanwhile(replica).await;
    drop(release);
    let result = read.await;
    slow.shutdown_background();
    result
}

fn first_page() -> ReadRange {
    ReadRange {
        at: version(1).at,
        seq: VolumeSeq(1),
        chain: ReadChain::Known,
        offset: 0,
        len: 4096,
    }
}

#[test]
fn a_checkpoint_that_frees_other_blocks_repeats_no_read() {
    run(async {
        let mut replica = with_pages().await;
        let store = replica.store();
        let range = first_page();
        let meanwhile = async |replica: &mut Replica| {
            replica.apply(&write(1, 4096, vec![8; 4096])).await;
            replica.checkpoint().await;
            // A second attempt would see this.
            replica.apply(&write(1, 0, vec![8; 4096])).await;
        };
        let read = held_back(&mut replica, store.read_range(&range), meanwhile).await;
        assert!(matches!(read, Ok(ReadOutcome::Data { bytes, .. }) if bytes[..] == [7; 4096]));
    });
}

#[test]
fn a_checkpoint_voids_the_load_of_a_row_only_if_it_stores_that_version() {
    for (seq, fill, loads) in [(2, 7, 1), (1, 8, 2)] {
        run(async {
            let mut replica = with_pages().await;
            replica.checkpoint().await;
            replica.kill().await;
            let store = replica.store();
            let range = first_page();
            let mut read = Box::pin(store.read_range(&range));
            assert!(read.as_mut().now_or_never().is_none(), "it loads the row");
            // The paused clock waits for that.
            tokio::time::sleep(Duration::from_millis(1)).await;
            replica.apply(&write(seq, 0, vec![8; 4096])).await;
            replica.checkpoint().await;
            let read = read.await.expect("read");
            assert!(matches!(read, ReadOutcome::Data { bytes, .. } if bytes[..] == [fill; 4096]));
            assert_eq!(store.process().counters.row_loads.load(Ordering::Relaxed), loads);
        });
    }
}

#[test]
fn a_read_that_is_overtaken_by_the_reuse_of_its_block_reads_again() {
    run(async {
        let mut replica = with_pages().await;
        let store = replica.store();
        let range = first_page();
        let read = overtaken(&mut replica, store.read_range(&range)).await.expect("read");
        assert!(matches!(read, ReadOutcome::Data { bytes, .. } if bytes[..] == [8; 4096]));
    });
}

#[test]
fn holes_never_show_what_an_earlier_read_has_left_in_its_buffer() {
    run(async {
        const LEN: u32 = 256 << 10;
        let mut replica = with_pages().await;
        replica.apply(&write(1, LEN, vec![9; LEN as usize + 4096])).await;
        replica.read_at(1, LEN, LEN).await.expect("read");
        let sparse = replica.read_at(1, 2 * LEN, LEN).await.expect("read");
        assert!(sparse[..4096] == [9; 4096] && sparse[4096..].iter().all(|byte| *byte == 0));
    });
}

#[test]
fn a_reference_never_gives_the_bytes_of_its_blocks_next_owner() {
    run(async {
        let mut replica = with_pages().await;
        let reference = replica.append_and_apply(&write(1, 0, vec![7; 4096])).await;
        let reference = reference.expect("bypasses the log");
        let bypass = CopysetBypass::new(replica.store());
        assert_eq!(overtaken(&mut replica, bypass.read_back(reference.clone())).await, None);
        assert_eq!(bypass.read_back(reference).await, None, "nor in a later read");
    });
}

/// Ways to lose data blocks.
const LOSSES: [fn(&Replica); 3] = [
    |replica| replica.block_file().set_len(4096).expect("truncate"),
    |replica| std::fs::remove_file(replica.root().join(block_location(0).0)).expect("remove"),
    |replica| std::fs::remove_dir_all(replica.root().join(BLOCKS_FOLDER)).expect("remove"),
];

#[test]
fn a_store_with_a_lost_or_short_block_file_does_not_open() {
    for (lose, is_checkpointed) in LOSSES.iter().flat_map(|lose| [(lose, true), (lose, false)]) {
        run(async {
            let mut replica = with_pages().await;
            if is_checkpointed {
                replica.checkpoint().await;
            } else {
                replica.append_next(&write(1, 0, vec![8; 4096])).await.expect("bypasses the log");
            }
            replica.stop().await;
            lose(&replica);
            // The first attempt must not hide the loss from the second.
            for _ in 0..2 {
                let error = replica.try_start().await.expect_err("data is missing");
                assert!(matches!(error, ChunkStoreError::BlockFileLost { number: 0 }), "{error:?}");
            }
            assert_eq!(replica.check_offline().bad_pages > 0, is_checkpointed);
        });
    }
}

/// A power cut may take a new file before its first checkpoint.
#[test]
fn a_block_file_without_needed_data_is_made_again() {
    for lose in LOSSES {
        run(async {
            let mut replica = with_pages().await;
            replica.stop().await;
            lose(&replica);
            replica.start().await;
            replica.check_no_leaks().await;
        });
    }
}

#[test]
fn a_pool_does_not_grow_over_the_loss_of_its_file() {
    for lose in LOSSES {
        run(async {
            let mut replica = with_pages().await;
            replica.fill_pool().await;
            replica.faults.clear();
            lose(&replica);
            replica.try_apply(&write(2, 0, vec![8; 4096])).await.expect_err("it needs a new slab");
            let failure = replica.parts().process.failure().borrow().clone();
            assert!(failure.expect("the process must stop").contains("blocks/0000"));
        });
    }
}

#[test]
fn a_folder_that_cannot_be_read_is_no_loss() {
    run(async {
        let mut replica = with_pages().await;
        replica.checkpoint().await;
        replica.stop().await;
        let folder = replica.root().join(BLOCKS_FOLDER);
        std::fs::rename(&folder, replica.root().join("away")).expect("rename");
        // Unlike a lack of permission, a loop stops root too.
        std::os::unix::fs::symlink(BLOCKS_FOLDER, &folder).expect("link");
        let error = replica.try_start().await.expect_err("unreadable");
        assert!(matches!(error, ChunkStoreError::Disk(_)), "{error:?}");
    });
}

#[test]
fn the_name_of_a_file_that_a_killed_process_made_is_flushed() {
    run(async {
        let mut replica = with_pages().await;
        replica.stop().await;
        replica.fail(DiskOp::Sync, libc::EIO, 1);
        let error = replica.try_start().await.expect_err("the flush fails");
        assert!(format!("{error:?}").contains("flush directory"), "{error:?}");
    });
}
