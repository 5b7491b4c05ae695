//! Compressed pages: what they take, what an overwrite needs, and what a bad sector or a full disk
//! does to them. `model.rs` and `install.rs` check their content under random histories.

use crate::support::ops::{Other, at, is_corrupt, open, read_with_repair, version, write, zero};
use crate::support::replica::{Replica, tiny};
use crate::support::{Rng, run};
use ogee_chunkserver::store::{ChunkView, PageAddress, StoreTuning};
use ogee_proto::data::{ColdMark, Command};
use std::sync::atomic::Ordering;

const MIB: u32 = 1 << 20;

/// Pages that are random up to this many bytes, and zeros behind.
fn pages(count: usize, random_bytes: usize, rng: &mut Rng) -> Vec<u8> {
    let byte =
        |at: usize| if at % 4096 < random_bytes { rng.below(256).to_le_bytes()[0] } else { 0 };
    (0..count * 4096).map(byte).collect()
}

/// A replica with the daemon's rules for cleaning, whose first MiB has this content.
async fn with(data: &[u8]) -> Replica {
    let mut replica = Replica::new(StoreTuning { cleans_eagerly: false, ..tiny() }).await;
    replica.apply(&open()).await;
    replica.apply(&write(1, 0, data.to_vec())).await;
    replica
}

async fn mark_all_cold(replica: &mut Replica) {
    let cold_index = replica.next_index() as u64 - 1;
    replica.apply(&Command::MarkCold(ColdMark { cold_index, ..ColdMark::default() })).await;
}

/// Returns the blocks that are in use afterwards.
async fn compress(replica: &mut Replica) -> u64 {
    mark_all_cold(replica).await;
    replica.clean().await;
    replica.checkpoint().await;
    replica.checked_blocks()
}

async fn address_of(replica: &Replica, page: u32) -> PageAddress {
    let sources = replica.store().sources_of(&ChunkView::Version(version(1)), page..page + 1).await;
    sources.expect("rows")[0].address().expect("data")
}

#[test]
fn only_cold_pages_are_compressed_and_a_block_is_freed_with_its_last_page() {
    run(async {
        let data = pages(256, 1500, &mut Rng::new(1));
        let mut replica = with(&data).await;
        mark_all_cold(&mut replica).await;
        replica.apply(&write(1, MIB, data.clone())).await;
        replica.clean().await;
        replica.checkpoint().await;
        let blocks = replica.checked_blocks() - 256;
        assert!((94..=98).contains(&blocks), "{blocks}");
        assert_eq!(replica.store().saved_bytes().await, (256 - blocks) * 4096);
        assert_eq!(replica.check_offline().compressed_pages, 256);
        replica.kill().await;
        assert_eq!(replica.read_at(1, 0, MIB).await.expect("read"), data);
        assert_eq!(replica.read_at(1, 8704, 512).await.expect("read"), data[8704..9216]);

        // Each block keeps a part of some page, so nothing is freed until the row is packed again.
        for page in (0..256).step_by(2) {
            replica.apply(&zero(1, page * 4096, 4096)).await;
        }
        replica.apply(&zero(1, MIB, MIB)).await;
        replica.checkpoint().await;
        assert_eq!(replica.checked_blocks(), blocks);
        assert!(compress(&mut replica).await <= blocks / 2 + 1);
        replica.apply(&zero(1, 0, MIB)).await;
        replica.check_no_leaks().await;
        assert_eq!(replica.store().saved_bytes().await, 0);
    });
}

#[test]
fn incompressible_pages_are_tried_once() {
    run(async {
        let mut rng = Rng::new(1);
        let mut replica = with(&pages(256, 4096, &mut rng)).await;
        let tried = |replica: &Replica| {
            replica.store().process().counters.incompressible_pages.load(Ordering::Relaxed)
        };
        assert_eq!((compress(&mut replica).await, tried(&replica)), (256, 256));
        replica.kill().await;
        replica.apply(&write(1, 0, pages(100, 4096, &mut rng))).await;
        assert_eq!((compress(&mut replica).await, tried(&replica)), (256, 100));
    });
}

#[test]
fn an_overwrite_of_a_cold_page_needs_space_whether_or_not_this_replica_has_compressed_it() {
    run(async {
        let mut replica = with(&[7; 16 * 4096]).await;
        let needs_space = |replica: &Replica| replica.store().needs_space(&at(1, 0, 4096));
        let zero_needs_space =
            |replica: &Replica, len| replica.store().zero_needs_space(&at(1, 0, len));
        assert!(!needs_space(&replica) && !zero_needs_space(&replica, 4608));
        mark_all_cold(&mut replica).await;
        assert!(needs_space(&replica) && zero_needs_space(&replica, 4608));
        assert!(!zero_needs_space(&replica, 8192), "whole pages need no block");
        assert_eq!(compress(&mut replica).await, 1);
        replica.apply(&Command::MarkCold(ColdMark::default())).await;
        replica.checkpoint().await;
        replica.kill().await;
        assert!(needs_space(&replica), "the mark neither falls nor is forgotten");
        replica.apply(&write(1, 0, vec![8; 4096])).await;
        assert!(!needs_space(&replica));
    });
}

#[test]
fn a_full_disk_compresses_and_deletes() {
    run(async {
        let mut replica = with(&[7; 4096]).await;
        replica.fill_pool().await;
        let full = replica.allocated();
        compress(&mut replica).await;
        assert!(replica.allocated() < full / 10, "{} of {full}", replica.allocated());
        replica.apply(&zero(1, 0, 16 * MIB)).await;
        replica.checkpoint().await;
        assert_eq!(replica.checked_blocks(), 0);
    });
}

#[test]
fn the_pages_of_a_ruined_block_are_repaired_from_a_replica_that_has_not_compressed_them() {
    run(async {
        let data = pages(64, 1500, &mut Rng::new(1));
        let (mut own, mut other) = (with(&data).await, with(&data).await);
        compress(&mut own).await;
        mark_all_cold(&mut other).await;
        // The first block has two pages and a part of the third.
        let block = address_of(&own, 0).await.blocks().start;
        [0, 2000, 4095].into_iter().for_each(|offset| own.corrupt_block(block, offset));
        assert_eq!(own.check_offline().bad_pages, 3);
        for page in 0..4 {
            assert_eq!(is_corrupt(&own.read_at(1, page * 4096, 4096).await, page), page < 3);
        }
        let others = [Other(Some(other.store()))];
        assert_eq!(read_with_repair(&own, &others, 1, 0, 64 * 4096).await.expect("read"), data);
        assert_eq!(own.read_at(1, 0, 64 * 4096).await.expect("read"), data);
        own.check_no_leaks().await;
    });
}

#[test]
fn a_rebuild_needs_no_more_room_than_its_source() {
    run(async {
        let data = pages(256, 1500, &mut Rng::new(1));
        let mut source = with(&data).await;
        let blocks = compress(&mut source).await;
        let mut rebuilt = Replica::new(StoreTuning { fetch_pages: 7, ..tiny() }).await;
        let snapshot = source.snapshot().await;
        rebuilt.install(snapshot, &Other(Some(source.store()))).await.expect("install");
        assert_eq!(rebuilt.checked_blocks(), blocks);
        assert_eq!(rebuilt.store().cold_mark(), source.store().cold_mark());
        assert_eq!(rebuilt.read_at(1, 0, MIB).await.expect("read"), data);
    });
}
