//! Merging of versions, case by case; the random histories of `model.rs` cover the rest.

use crate::support;
use ogee_chunkserver::store::{ChunkKey, ReadChain, ReadRange};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_disk::DiskOp;
use ogee_proto::data::{Ancestor, Command, DropVersionHeader, FlattenHeader};
use support::ops::{LAYER, block_of, merge_chunk, open, write, zero};
use support::replica::{Replica, tiny};
use support::run;

fn order(after: u64, seq: u64, next: u64) -> Command {
    let [after, seq, next] = [after, seq, next].map(VolumeSeq);
    merge_chunk(DropVersionHeader { layer: LAYER, after, seq, next })
}

fn seqs(replica: &Replica) -> Vec<u64> {
    replica.store().versions().iter().map(|v| v.seq.0).collect()
}

async fn page(replica: &Replica, seq: u64, page: u32) -> u8 {
    let bytes = replica.read_at(seq, page * 4096, 4096).await.expect("read");
    assert!(bytes.iter().all(|b| *b == bytes[0]));
    bytes[0]
}

/// Pages 0 to 3: seq 1 writes all, seq 2 page 1, seq 3 zeroes page 2, seq 4 page 3.
async fn four_versions() -> Replica {
    let mut replica = Replica::new(tiny()).await;
    replica.apply(&open()).await;
    replica.apply(&write(1, 0, vec![1; 4 * 4096])).await;
    replica.apply(&write(2, 4096, vec![2; 4096])).await;
    replica.apply(&zero(3, 8192, 4096)).await;
    replica.apply(&write(4, 12288, vec![4; 4096])).await;
    replica
}

#[test]
fn the_newest_source_wins() {
    run(async {
        let mut replica = four_versions().await;
        replica.apply(&order(0, 3, 4)).await;
        assert_eq!(seqs(&replica), [4]);
        for (p, byte) in [(0, 1), (1, 2), (2, 0), (3, 4)] {
            assert_eq!(page(&replica, 4, p).await, byte, "page {p}");
        }
    });
}

#[test]
fn the_oldest_target_gets_the_pages() {
    run(async {
        let mut replica = four_versions().await;
        // Seqs 1 to 3 are not needed below 4, but 1 is merged into 2 first, and 2 then passes those
        // pages on.
        replica.apply(&order(0, 1, 4)).await;
        assert_eq!(seqs(&replica), [2, 3, 4]);
        for (p, byte) in [(0, 1), (1, 2), (2, 1), (3, 1)] {
            assert_eq!(page(&replica, 2, p).await, byte, "page {p}");
        }
        assert_eq!(page(&replica, 3, 2).await, 0);
        replica.apply(&order(0, 1, 4)).await;
        assert_eq!(seqs(&replica), [2, 3, 4], "an order that was carried out does nothing");
    });
}

#[test]
fn without_a_target_everything_stays() {
    run(async {
        let mut replica = four_versions().await;
        replica.apply(&order(3, 4, 9)).await;
        assert_eq!(seqs(&replica), [1, 2, 3, 4]);
        assert_eq!(page(&replica, 9, 3).await, 4);
        replica.apply(&write(9, 0, vec![9; 4096])).await;
        replica.apply(&order(3, 4, 9)).await;
        assert_eq!(seqs(&replica), [1, 2, 3, 9]);
        assert_eq!((page(&replica, 9, 3).await, page(&replica, 3, 3).await), (4, 1));
    });
}

#[test]
fn a_senseless_order_is_refused() {
    run(async {
        let mut replica = four_versions().await;
        for (after, seq, next) in [(2, 2, 3), (0, 3, 3), (3, 1, 9)] {
            let reply = replica.try_apply(&order(after, seq, next)).await.expect("a reply");
            assert_eq!(support::replica::status_of(&reply), ogee_proto::data::Status::BadRequest);
        }
        assert_eq!(seqs(&replica), [1, 2, 3, 4]);
    });
}

/// A flatten also copies the parent's zero pages. A later merge may uncover older data in the
/// parent. A reader with the old ancestry must still get zeros.
#[test]
fn a_flattened_layer_does_not_show_what_a_merge_lays_bare_in_its_parent() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.apply(&write(1, 0, vec![7; 4096])).await;
        replica.apply(&zero(2, 0, 4096)).await;
        let chain = vec![Ancestor { layer: LAYER, seq: VolumeSeq(2) }];
        let header = FlattenHeader {
            layer: LayerId(2),
            chunk: ChunkIndex(0),
            row: 0,
            pages: [0xFF; 32],
            chain: chain.clone(),
        };
        replica.apply(&Command::Flatten(header)).await;
        replica.apply(&write(3, 4096, vec![8; 4096])).await;
        let order = DropVersionHeader {
            layer: LAYER,
            after: VolumeSeq(1),
            seq: VolumeSeq(2),
            next: VolumeSeq(3),
        };
        replica.apply(&merge_chunk(order)).await;
        assert_eq!(
            replica.read_at(2, 0, 4096).await.expect("read"),
            vec![7; 4096],
            "the mark is gone from the parent"
        );
        let at = ChunkKey { layer: LayerId(2), chunk: ChunkIndex(0) };
        let range = ReadRange {
            at,
            seq: VolumeSeq(1),
            chain: ReadChain::Given(chain.into()),
            offset: 0,
            len: 4096,
        };
        assert_eq!(replica.read(&range).await.expect("read"), vec![0; 4096]);
    });
}

#[test]
fn a_merge_reads_and_writes_no_data() {
    run(async {
        let mut replica = four_versions().await;
        replica.checkpoint().await;
        let store = replica.store();
        let blocks = [block_of(&store, 1, 0).await, block_of(&store, 2, 1).await];
        replica.fail(DiskOp::Read, libc::EIO, u64::MAX);
        replica.fail(DiskOp::Write, libc::EIO, u64::MAX);
        let [after, seq, next] = [0, 3, 4].map(VolumeSeq);
        let order = DropVersionHeader { layer: LAYER, after, seq, next };
        let [step] = store.merges(&order).await[..] else { panic!("one entry for the chunk") };
        replica.apply(&Command::Merge(step)).await;
        assert_eq!(store.merges(&order).await, [], "nothing is left");
        assert_eq!(replica.allocated(), 6 * 4096, "the checkpoint still has the hidden pages");
        replica.checkpoint().await;
        assert_eq!(replica.allocated(), 3 * 4096);
        assert_eq!(replica.faults.fired(), 0);
        assert_eq!([block_of(&store, 4, 0).await, block_of(&store, 4, 1).await], blocks);
        replica.faults.clear();
        assert_eq!(replica.checked_blocks(), 3);
    });
}
