//! Replicas compare their page records. Rows at the same log index are equal, and other rows are
//! skipped. An injected difference is found, and two replicas outvote the third.

use crate::support;
use bytes::Bytes;
use ogee_chunkserver::copyset::compare::Comparison;
use ogee_chunkserver::store::VersionKey;
use ogee_chunkserver::store::key::TABLE_ROW;
use ogee_chunkserver::store::row::{PageState, Row};
use ogee_common::id::{ChunkIndex, VolumeSeq};
use ogee_disk::{Batch, Durability, MetaStore as _};
use ogee_proto::data::Command;
use ogee_raft::api::{SnapshotSource, StateMachineError};
use support::ops::{LAYER, Other, open, write, zero};
use support::replica::{Replica, tiny};
use support::run;
use support::world::COPYSET;
use tokio::sync::Mutex;

async fn all(replicas: &mut [Replica], command: &Command) {
    for replica in replicas {
        replica.apply(command).await;
    }
}

/// Three replicas of the same history: two versions, several rows, zeroes.
async fn three() -> Vec<Replica> {
    let mut replicas = vec![];
    for _ in 0..3 {
        replicas.push(Replica::new(tiny()).await);
    }
    let history = [
        open(),
        write(1, 0, vec![7; 4 * 4096]),
        write(1, 3 << 20, vec![1; 8192]),
        zero(2, 4096, 4096),
        write(2, 5 << 20, vec![9; 512]),
    ];
    for command in &history {
        all(&mut replicas, command).await;
    }
    replicas
}

async fn compare(replicas: &[Replica], own: usize) -> Comparison {
    let others: Vec<Other> = (0..replicas.len())
        .filter(|i| *i != own)
        .map(|i| Other(Some(replicas[i].store())))
        .collect();
    replicas[own].store().compare(None, None, &others).await.expect("compare")
}

/// Changes the stored checksum of page 1 of the first version. The record's own checksum stays
/// valid.
async fn falsify(replica: &mut Replica) {
    replica.checkpoint().await;
    replica.edit_first_row(|row| {
        let block = row.page(1).plain_block().expect("it has data");
        row.set(1, PageState::plain(0xDEAD_BEEF, block));
    });
    replica.kill().await;
}

#[test]
fn equal_replicas_do_not_differ() {
    run(async {
        let replicas = three().await;
        for own in 0..3 {
            let found = compare(&replicas, own).await;
            assert_eq!((found.different, found.outvoted), (vec![], vec![]));
            assert_eq!(found.compared_pairs, 8, "four rows, two others");
            assert_eq!(found.uncompared, []);
        }
    });
}

#[test]
fn a_replica_that_lags_or_is_ahead_is_not_judged() {
    run(async {
        let mut replicas = three().await;
        replicas[0].apply(&write(2, 0, vec![3; 4096])).await;
        for own in 0..3 {
            assert_eq!(compare(&replicas, own).await.different, vec![], "replica {own}");
        }
        let found = compare(&replicas, 0).await;
        assert_eq!(
            found.compared_pairs, 6,
            "the row that was changed is not judged, the others are"
        );
        assert_eq!(found.uncompared, [VersionKey::new(LAYER, ChunkIndex(0), VolumeSeq(2)).row(0)]);
    });
}

#[test]
fn a_false_record_is_found_and_outvoted() {
    run(async {
        let mut replicas = three().await;
        falsify(&mut replicas[1]).await;
        let row = VersionKey::new(LAYER, ChunkIndex(0), VolumeSeq(1)).row(0);
        let found = compare(&replicas, 1).await;
        assert_eq!(
            (found.different, found.outvoted),
            (vec![row], vec![row]),
            "two others agree with each other"
        );
        let found = compare(&replicas, 0).await;
        assert_eq!(
            (found.different, found.outvoted),
            (vec![row], vec![]),
            "one of two agrees with us"
        );
        let found = compare(&replicas[..2], 0).await;
        assert_eq!(
            (found.different, found.outvoted),
            (vec![row], vec![]),
            "nobody can say who is right"
        );
        assert!(replicas[1].store().fault().is_none());
        replicas[1].store().give_up_outvoted();
        assert_eq!(
            replicas[1].store().fault(),
            Some(ogee_chunkserver::store::ReplicaFault::Damaged)
        );
    });
}

#[test]
fn a_row_that_another_lacks_is_a_difference() {
    run(async {
        let mut replicas = three().await;
        replicas[2].checkpoint().await;
        let key = VersionKey::new(LAYER, ChunkIndex(0), VolumeSeq(2)).row(5).encode(COPYSET);
        let mut row = Row::default();
        row.changed_by(1);
        let mut batch = Batch::new();
        batch.put(TABLE_ROW, &key, &row.encode(&key));
        replicas[2].meta().write(batch, Durability::Synced).expect("write");
        replicas[2].kill().await;
        let found = compare(&replicas, 0).await;
        assert_eq!(found.different.len(), 1);
        assert_eq!(found.outvoted, vec![], "the other one has it");
    });
}

#[test]
fn rows_are_reported_as_not_compared_if_a_peer_gives_no_answer() {
    run(async {
        let replicas = three().await;
        let others = [Other(Some(replicas[1].store())), Other(None)];
        let found = replicas[0].store().compare(None, None, &others).await.expect("compare");
        assert_eq!(found.uncompared.len(), 4);
        assert_eq!(found.peer_error.as_deref(), Some("link down"));
    });
}

/// A leader and its follower. The follower answers, and the leader is always one write ahead.
struct Trailing(Mutex<Vec<Replica>>);

impl SnapshotSource for Trailing {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let mut replicas = self.0.lock().await;
        all(&mut replicas, &write(2, 0, vec![4; 4096])).await;
        replicas[0].apply(&write(2, 0, vec![5; 4096])).await;
        Other(Some(replicas[1].store())).fetch(request).await
    }
}

#[test]
fn a_row_under_constant_writes_is_compared() {
    for differences in [0, 1] {
        run(async {
            let mut replicas = three().await;
            replicas.truncate(2);
            replicas[0].apply(&write(2, 8192, vec![1; 4096])).await;
            replicas[1].apply(&write(2, 8192, vec![1 + differences; 4096])).await;
            let leader = replicas[0].store();
            let others = [Trailing(Mutex::new(replicas))];
            let found = leader.compare(None, None, &others).await.expect("compare");
            assert_eq!(found.uncompared, []);
            assert_eq!(found.different.len(), usize::from(differences));
        });
    }
}
