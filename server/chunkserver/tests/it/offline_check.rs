//! An index that disagrees with the allocation bitmap: what the offline check finds, and how the
//! bitmap is rebuilt.

use crate::support::neighbour::Neighbour;
use crate::support::ops::{LAYER, version, with_pages};
use crate::support::replica::Replica;
use crate::support::run;
use crate::support::world::COPYSET;
use ogee_chunkserver::store::check::{CheckReport, check, rebuild_bitmap};
use ogee_chunkserver::store::key::{TABLE_BITMAP, TABLE_ROW};
use ogee_chunkserver::store::row::PageState;
use ogee_common::checksum::{ZERO_PAGE_CRC, crc32c};
use ogee_disk::DiskOp;
use ogee_proto::data::Command;

const FREE_BLOCK: PageState = PageState::plain(ZERO_PAGE_CRC, 99);

/// A stopped store with the replica's pages in blocks 0 to 3, and a neighbour's in block 4.
async fn stopped() -> Replica {
    let mut replica = with_pages().await;
    replica.checkpoint().await;
    Neighbour::of(&replica).await.write_durably(vec![9; 4096]).await;
    replica.stop().await;
    replica
}

fn neighbours_block() -> PageState {
    PageState::plain(crc32c(&[9; 4096]), 4)
}

fn clean(used_blocks: u64) -> CheckReport {
    CheckReport { used_blocks, ..CheckReport::default() }
}

fn set_page(replica: &Replica, page: u32, state: PageState) {
    replica.edit_first_row(|row| {
        row.set(page, state);
    });
}

fn damage_row(replica: &Replica) {
    replica.edit_record(TABLE_ROW, &version(1).row(0).encode(COPYSET), |record| record[8] ^= 1);
}

#[test]
fn the_check_finds_leaked_doubly_used_and_unallocated_blocks() {
    for (page, state, found) in [
        (0, PageState::Zero, CheckReport { leaked_blocks: 1, ..clean(4) }),
        (9, neighbours_block(), CheckReport { doubly_used_blocks: 1, ..clean(5) }),
        (9, FREE_BLOCK, CheckReport { unallocated_blocks: 1, ..clean(6) }),
    ] {
        run(async {
            let replica = stopped().await;
            set_page(&replica, page, state);
            assert_eq!(replica.check_offline(), found);
            assert!(!found.is_consistent());
            rebuild_bitmap(&*replica.meta()).expect("rebuild");
            let left = CheckReport { leaked_blocks: 0, unallocated_blocks: 0, ..found };
            assert_eq!(replica.check_offline(), left);
        });
    }
}

#[test]
fn a_read_error_counts_only_the_pages_that_fail_by_themselves() {
    run(async {
        let mut replica = with_pages().await;
        replica.checkpoint().await;
        // The run of four pages fails, and then the first of them.
        replica.fail(DiskOp::Read, libc::EIO, 2);
        let meta = replica.meta();
        let found = check(&*meta, Some(&replica.parts().dir), |_, _| {}).expect("check");
        assert_eq!(found, CheckReport { bad_pages: 1, ..clean(4) });
    });
}

#[test]
fn the_check_finds_corruption_in_pages_and_records() {
    run(async {
        let replica = stopped().await;
        replica.corrupt_block(2, 100);
        assert_eq!(replica.check_offline(), CheckReport { bad_pages: 1, ..clean(5) });
        assert_eq!(check(&*replica.meta(), None, |_, _| {}).expect("without data"), clean(5));
        damage_row(&replica);
        let found = CheckReport { damaged_records: 1, leaked_blocks: 4, ..clean(1) };
        assert_eq!(replica.check_offline(), found);
    });
}

#[test]
fn a_start_rebuilds_a_damaged_bitmap() {
    run(async {
        let mut replica = stopped().await;
        replica.edit_record(TABLE_BITMAP, &[0; 8], |record| record[1] ^= 1);
        assert!(replica.check_offline().bitmap_is_stale);
        replica.start().await;
        assert_eq!((replica.checked_blocks(), replica.allocated()), (5, 5 * 4096));
    });
}

/// Checks that no block was freed on a guess, and that a start frees all but the neighbour's.
async fn check_freed_by_next_start(replica: &mut Replica) {
    assert_eq!(replica.allocated(), 5 * 4096);
    assert_eq!(replica.check_offline(), CheckReport { bitmap_is_stale: true, ..clean(1) });
    assert!(replica.parts().process.failure().borrow().is_none());
    replica.kill().await;
    assert_eq!((replica.checked_blocks(), replica.allocated()), (1, 4096));
    assert_eq!(Neighbour::of(replica).await.read(4096).await, [9; 4096]);
}

#[test]
fn a_replica_with_a_damaged_row_can_be_removed() {
    run(async {
        let mut replica = stopped().await;
        damage_row(&replica);
        replica.start().await;
        replica.remove().await;
        check_freed_by_next_start(&mut replica).await;
    });
}

#[test]
fn removing_a_replica_with_wrong_addresses_frees_no_block_of_another() {
    run(async {
        let mut replica = stopped().await;
        set_page(&replica, 0, FREE_BLOCK);
        set_page(&replica, 1, neighbours_block());
        replica.start().await;
        replica.remove().await;
        check_freed_by_next_start(&mut replica).await;
    });
}

#[test]
fn a_layer_with_a_damaged_row_can_be_deleted() {
    run(async {
        let mut replica = stopped().await;
        damage_row(&replica);
        replica.start().await;
        replica.apply(&Command::DropLayers(LAYER..=LAYER)).await;
        replica.checkpoint().await;
        check_freed_by_next_start(&mut replica).await;
    });
}
