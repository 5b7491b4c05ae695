//! Reclaiming unreachable pages. The random histories of `model.rs` check that no other page is
//! lost.

use crate::support;
use ogee_chunkserver::store::{BASE_SEQ, ChunkView, VersionKey};
use ogee_common::id::{ChunkIndex, VolumeSeq};
use ogee_proto::data::{Command, CopyUpHeader, CopyUpPages, DropVersionHeader, NOBODY_READS};
use support::ops::{LAYER, merge_chunk, open, write};
use support::replica::{Replica, tiny};
use support::run;
use support::world::COPYSET;

const MIB: usize = 1 << 20;

/// The MDS deletes the snapshot at `seq`.
async fn delete(replica: &mut Replica, (after, seq, next): (u64, u64, u64)) {
    let [after, seq, next] = [after, seq, next].map(VolumeSeq);
    replica.apply(&merge_chunk(DropVersionHeader { layer: LAYER, after, seq, next })).await;
}

/// The leader's periodic sweep.
async fn sweep(replica: &mut Replica) {
    let store = replica.store();
    for at in store.take_unswept().await {
        for entry in store.hidden(at).await.expect("rows") {
            replica.apply(&entry).await;
        }
    }
    replica.checkpoint().await;
}

/// A backup every night, and the guest writes the same again before the next one.
#[test]
fn nights_of_backups_leave_nothing_behind() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.apply(&write(1, 0, vec![1; MIB])).await;
        for night in 1..=7u8 {
            let seq = u64::from(night);
            // Nothing is written between the snapshot and its deletion.
            delete(&mut replica, (0, seq, seq + 1)).await;
            replica.apply(&write(seq + 1, 0, vec![night; MIB])).await;
        }
        assert!(replica.allocated() > 7 * MIB as u64, "every version is still there");
        sweep(&mut replica).await;
        assert_eq!(replica.allocated(), MIB as u64);
        assert_eq!(replica.read_at(8, 0, 4096).await.expect("read"), vec![7; 4096]);
        replica.kill().await;
        assert_eq!(replica.read_at(8, 0, 4096).await.expect("read"), vec![7; 4096]);
    });
}

/// Half of the old version is still what the guest reads.
#[test]
fn a_part_of_a_version_is_given_back() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.apply(&write(1, 0, vec![1; MIB])).await;
        delete(&mut replica, (0, 1, 2)).await;
        replica.apply(&write(2, 0, vec![2; MIB / 2])).await;
        replica.checkpoint().await;
        let before = replica.allocated();
        sweep(&mut replica).await;
        assert_eq!(replica.allocated(), before - MIB as u64 / 2);
        let half = u32::try_from(MIB / 2).expect("small");
        for (offset, byte) in [(0, 2), (half - 4096, 2), (half, 1)] {
            assert_eq!(
                replica.read_at(2, offset, 4096).await.expect("read"),
                vec![byte; 4096],
                "at {offset}"
            );
        }
    });
}

/// A merge that comes later must not write where data lay that a replay still reads.
#[test]
fn a_replay_reads_what_was_not_hidden_yet() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.apply(&write(1, 0, vec![1; 4096])).await;
        replica.apply(&write(2, 0, vec![2; 4 * 4096])).await;
        delete(&mut replica, (1, 2, 3)).await;
        replica.checkpoint().await;
        let mut log = vec![write(3, 512, vec![3; 512])];
        replica.apply(&log[0]).await;
        for at in replica.store().take_unswept().await {
            log.extend(replica.store().hidden(at).await.expect("rows"));
        }
        assert!(log.len() > 1, "page 0 of seq 2 is hidden, the others are needed");
        let [after, seq, next] = [0, 1, 3].map(VolumeSeq);
        log.push(merge_chunk(DropVersionHeader { layer: LAYER, after, seq, next }));
        for entry in &log[1..] {
            replica.apply(entry).await;
        }
        let expected: Vec<u8> = [vec![2; 512], vec![3; 512], vec![2; 3072]].concat();
        assert_eq!(replica.read_at(3, 0, 4096).await.expect("read"), expected);
        replica.kill().await;
        for entry in &log {
            replica.apply(entry).await;
        }
        assert_eq!(replica.read_at(3, 0, 4096).await.expect("read"), expected, "after a replay");
    });
}

/// The hydrator reads only the base version.
#[test]
fn a_page_that_was_copied_up_stays_present() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        let (pages, data) = CopyUpPages::of(0, 0, &vec![7; 6 * 4096], |_| true);
        let header = CopyUpHeader { copyset: COPYSET, layer: LAYER, chunk: ChunkIndex(0), pages };
        replica.apply(&Command::CopyUp(header.clone(), data.clone())).await;
        replica.apply(&write(1, 0, vec![1; 4096])).await;
        sweep(&mut replica).await;
        let base = VersionKey::new(LAYER, ChunkIndex(0), BASE_SEQ);
        let map =
            replica.store().page_map_of(&ChunkView::Version(base), None).await.expect("a map");
        assert!(
            map.zero.contains(0) && map.data.contains(1),
            "its data are freed, and it is there"
        );
        replica.apply(&Command::CopyUp(header, data)).await;
        let again =
            replica.store().page_map_of(&ChunkView::Version(base), None).await.expect("a map");
        assert!(again.zero.contains(0), "nothing fills it again");
    });
}

/// The volume was rolled back to the snapshot at 1 and has left this layer.
#[test]
fn what_lies_behind_the_last_snapshot_of_an_old_head_is_given_back() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.apply(&write(1, 0, vec![1; MIB])).await;
        replica.apply(&write(2, 0, vec![2; MIB])).await;
        let order = DropVersionHeader {
            layer: LAYER,
            after: VolumeSeq(1),
            seq: VolumeSeq(2),
            next: NOBODY_READS,
        };
        replica.apply(&merge_chunk(order)).await;
        for header in replica.store().unread_behind(&order).await {
            replica.apply(&Command::Reclaim(header)).await;
        }
        replica.checkpoint().await;
        assert_eq!(replica.allocated(), MIB as u64);
        assert_eq!(replica.read_at(1, 0, 4096).await.expect("read"), vec![1; 4096]);
    });
}
