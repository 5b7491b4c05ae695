//! A replayed write to part of a page cannot tell rot from a file that is newer than its checksum.
//! No client gets such a page before another replica has confirmed or corrected it.

use crate::support::ops::{
    LAYER, Other, is_corrupt, merge_chunk, must_wait, open, read_with_repair, write, zero,
};
use crate::support::replica::{Replica, tiny};
use crate::support::run;
use ogee_chunkserver::store::ReadError;
use ogee_common::id::VolumeSeq;
use ogee_proto::data::{Command, DropVersionHeader};
use std::sync::atomic::Ordering;

fn partial_write() -> Command {
    write(1, 1024, vec![9; 512])
}

fn right_page() -> Vec<u8> {
    let mut page = vec![7; 4096];
    page[1024..1536].fill(9);
    page
}

/// A replica with a partial write after its last checkpoint.
async fn healthy() -> Replica {
    let mut replica = Replica::new(tiny()).await;
    replica.apply(&open()).await;
    replica.apply(&write(1, 0, vec![7; 4096])).await;
    replica.checkpoint().await;
    replica.apply(&partial_write()).await;
    replica
}

/// The same after a crash and the replay. The byte at `rot` changed while it was down.
async fn replayed(rot: Option<u64>) -> Replica {
    let mut replica = healthy().await;
    replica.kill().await;
    if let Some(offset) = rot {
        replica.rot(1, offset);
    }
    replica.apply(&partial_write()).await;
    replica.store().caught_up();
    replica
}

async fn rebuilt_from(source: &mut Replica) -> Replica {
    let mut replica = Replica::new(tiny()).await;
    let snapshot = source.snapshot().await;
    replica.install(snapshot, &Other(Some(source.store()))).await.expect("install");
    replica.store().caught_up();
    replica
}

/// Reads the page. A peer that is `None` is down.
async fn read(own: &Replica, peers: [Option<&Replica>; 2]) -> Result<Vec<u8>, ReadError> {
    read_with_repair(own, &peers.map(|peer| Other(peer.map(Replica::store))), 1, 0, 4096).await
}

fn corrupt_pages(replica: &Replica) -> u64 {
    replica.store().process().counters.corrupt_pages.load(Ordering::Relaxed)
}

#[test]
fn rot_under_a_replayed_write_is_corrected_by_a_healthy_replica() {
    run(async {
        let own = replayed(Some(100)).await;
        assert!(must_wait(&read(&own, [None, None]).await));
        assert_eq!(read(&own, [None, Some(&healthy().await)]).await.unwrap(), right_page());
        assert_eq!(corrupt_pages(&own), 1);
    });
}

#[test]
fn two_replicas_that_both_crashed_confirm_each_other_and_raise_no_alarm() {
    run(async {
        let own = replayed(None).await;
        let other = replayed(None).await;
        assert_eq!(read(&own, [None, Some(&other)]).await.unwrap(), right_page());
        assert_eq!(corrupt_pages(&own) + corrupt_pages(&other), 0);
    });
}

#[test]
fn after_a_crash_of_all_replicas_the_majority_decides() {
    run(async {
        let own = replayed(Some(100)).await;
        let good = replayed(None).await;
        assert!(must_wait(&read(&own, [Some(&good), None]).await), "one against one");
        let bad = replayed(Some(200)).await;
        assert!(is_corrupt(&read(&own, [Some(&good), Some(&bad)]).await, 0), "three versions");
        let third = replayed(None).await;
        assert_eq!(read(&own, [Some(&good), Some(&third)]).await.unwrap(), right_page());
    });
}

#[test]
fn a_replica_that_still_replays_confirms_nothing() {
    run(async {
        let own = replayed(None).await;
        let mut other = healthy().await;
        other.kill().await;
        other.apply(&partial_write()).await;
        assert!(must_wait(&read(&own, [Some(&other), None]).await));
    });
}

#[test]
fn a_copy_of_an_unverified_page_does_not_confirm_its_original() {
    run(async {
        let mut own = replayed(Some(100)).await;
        let copy = rebuilt_from(&mut own).await;
        assert!(must_wait(&read(&own, [Some(&copy), None]).await));
        assert!(must_wait(&read(&copy, [Some(&own), None]).await));
        assert_eq!(read(&copy, [Some(&own), Some(&healthy().await)]).await.unwrap(), right_page());
    });
}

#[test]
fn the_last_copy_of_an_unverified_page_survives_rebuilds() {
    run(async {
        let mut first = rebuilt_from(&mut replayed(None).await).await;
        let second = rebuilt_from(&mut first).await;
        let third = rebuilt_from(&mut first).await;
        assert_eq!(read(&first, [Some(&second), Some(&third)]).await.unwrap(), right_page());
    });
}

#[test]
fn a_page_stays_unverified_through_writes_snapshots_merges_and_restarts() {
    let [after, seq, next] = [0, 2, 3].map(VolumeSeq);
    let later = [
        zero(1, 2048, 512),
        write(2, 3072, vec![5; 512]),
        write(3, 8192, vec![6; 4096]),
        merge_chunk(DropVersionHeader { layer: LAYER, after, seq, next }),
    ];
    run(async {
        let mut own = replayed(Some(100)).await;
        let mut other = healthy().await;
        for command in &later {
            own.apply(command).await;
            other.apply(command).await;
            own.checkpoint().await;
            own.kill().await;
            assert!(own.store().rows_awaiting_repair() > 0, "forgotten after {command:?}");
            assert!(is_corrupt(&own.read_at(3, 0, 4096).await, 0), "read after {command:?}");
        }
        own.store().caught_up();
        own.store().repair_queued(&[Other(Some(other.store()))]).await.unwrap();
        assert_eq!(
            own.read_at(3, 0, 4096).await.unwrap(),
            other.read_at(3, 0, 4096).await.unwrap()
        );
        own.checkpoint().await;
        own.kill().await;
        assert_eq!(own.store().rows_awaiting_repair(), 0);
    });
}
