//! What a replica reports of the pages that it could not repair, and for how long.

use crate::support::ops::{
    LAYER, Other, is_corrupt, merge_chunk, must_wait, read_with_repair, version, with_pages, write,
    zero,
};
use crate::support::replica::Replica;
use crate::support::run;
use ogee_chunkserver::store::bad_pages::report;
use ogee_common::id::VolumeSeq;
use ogee_proto::data::{Command, DropVersionHeader};

/// The seq of each reported row, and its first eight pages as bits: lost, waiting and covered.
async fn reported(replica: &Replica) -> Vec<(u64, [u8; 3])> {
    let mut found = vec![];
    for row in report(&[replica.store()]).await {
        let covered = row.covers.iter().fold(0, |all, cover| all | cover.pages[0]);
        found.push((row.seq, [row.lost[0], row.waiting[0], covered]));
    }
    found
}

#[test]
fn a_lost_page_is_reported_through_restarts_and_merges_until_it_is_replaced() {
    run(async {
        let mut own = with_pages().await;
        for page in 0..4 {
            own.corruption(1, page * 4096).await;
        }
        assert!(is_corrupt(&read_with_repair(&own, &[], 1, 0, 4096).await, 0));
        own.checkpoint().await;
        own.kill().await;
        assert_eq!(reported(&own).await, [(1, [0b1111, 0, 0])]);
        assert!(must_wait(&read_with_repair(&own, &[Other(None)], 1, 0, 4096).await));
        own.apply(&zero(1, 0, 4096)).await;
        own.apply(&write(1, 4096, vec![9; 512])).await;
        own.apply(&write(2, 2 * 4096, vec![9; 4096])).await;
        assert_eq!(reported(&own).await, [(1, [0b1110, 0, 0b0100])]);
        let [after, seq, next] = [0, 1, 2].map(VolumeSeq);
        own.apply(&merge_chunk(DropVersionHeader { layer: LAYER, after, seq, next })).await;
        assert_eq!(reported(&own).await, [(2, [0b1010, 0, 0])]);
        own.apply(&Command::DropLayers(LAYER..=LAYER)).await;
        assert_eq!(reported(&own).await, []);
    });
}

#[test]
fn a_page_that_waits_for_another_replica_is_reported_until_it_is_repaired() {
    run(async {
        let mut own = with_pages().await;
        let other = with_pages().await;
        own.corruption(1, 4096).await;
        own.store().scrub_row(version(1).row(0), &[Other(None)]).await.expect("no fault");
        own.checkpoint().await;
        own.kill().await;
        assert_eq!(reported(&own).await, [(1, [0, 0b10, 0])]);
        own.store().repair_queued(&[Other(Some(other.store()))]).await.expect("no fault");
        assert_eq!(reported(&own).await, []);
    });
}
