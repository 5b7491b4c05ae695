//! A read-only client of a deleted snapshot or layer gets a refusal, never zeros. The random
//! histories of `model.rs` and `install.rs` ask for every seq of every layer as well.

use crate::support;
use futures_util::FutureExt;
use ogee_chunkserver::store::{LayerRefusal, ReadError, ReadOutcome};
use ogee_common::id::{AttachEpoch, LayerId, VolumeSeq};
use ogee_common::limits::CHUNK_BYTES;
use ogee_proto::data::{
    Command, DropVersionHeader, LIVE_READ_SEQ, LayerHeader, PageMapHeader, ReadHeader,
    SEALED_PERMANENTLY, SealHeader, Status,
};
use support::ops::{LAYER, merge_chunk, open, write};
use support::replica::{Replica, reader, tiny};
use support::run;

/// Deletes the snapshot at seq 1.
fn delete() -> Command {
    let [after, seq, next] = [0, 1, 2].map(VolumeSeq);
    merge_chunk(DropVersionHeader { layer: LAYER, after, seq, next })
}

fn read_header(at: LayerHeader) -> ReadHeader {
    ReadHeader { at, thin: None, chain: vec![] }
}

/// The byte that the first page is full of, or the refusal.
async fn first_page(replica: &Replica, at: LayerHeader) -> Result<u8, LayerRefusal> {
    match replica.store().read(&read_header(at)).await {
        Ok(answer) => match answer.outcome {
            ReadOutcome::AllZero => Ok(0),
            ReadOutcome::Data { bytes, .. } => Ok(bytes[0]),
        },
        Err(ReadError::Refused(refusal)) => Err(refusal),
        Err(error) => panic!("{error:?}"),
    }
}

/// Page 0 is written with seq 1 and, after a snapshot, with seq 2.
async fn with_snapshot() -> Replica {
    let mut replica = Replica::new(tiny()).await;
    replica.apply(&open()).await;
    replica.apply(&write(1, 0, vec![1; 4096])).await;
    replica.apply(&write(2, 0, vec![2; 4096])).await;
    replica
}

#[test]
fn a_deleted_snapshot_is_refused_also_after_a_restart() {
    run(async {
        let mut replica = with_snapshot().await;
        let layer = LAYER.0;
        assert_eq!(first_page(&replica, reader(layer, 1)).await, Ok(1));
        replica.apply(&delete()).await;
        let gone = LayerRefusal::SeqGone(VolumeSeq(1));
        assert_eq!(
            gone.status(),
            Status::LayerGone,
            "clients of every build know that it is final"
        );
        for what in ["at once", "after a restart"] {
            assert_eq!(first_page(&replica, reader(layer, 1)).await, Err(gone), "{what}");
            let map = PageMapHeader { at: reader(layer, 1), since: None, chain: vec![] };
            let map = replica.store().page_map(&map, &[support::ops::Other(None)]).await;
            assert!(
                matches!(map, Err(ReadError::Refused(refusal)) if refusal == gone),
                "{what}: {map:?}"
            );
            // The hydrator reads the base version, which outlives every snapshot.
            let base = LayerHeader { len: CHUNK_BYTES, ..reader(layer, 0) };
            let base = PageMapHeader { at: base, since: None, chain: vec![] };
            assert_eq!(PageMapHeader::decode(&base.encode()).as_ref(), Ok(&base));
            replica
                .store()
                .page_map(&base, &[support::ops::Other(None)])
                .await
                .expect("the base version is never merged away");
            for seq in [2, 3, LIVE_READ_SEQ.0] {
                assert_eq!(
                    first_page(&replica, reader(layer, seq)).await,
                    Ok(2),
                    "{what}: seq {seq}"
                );
            }
            replica.checkpoint().await;
            replica.kill().await;
        }
    });
}

/// Nothing was written since the snapshot, so there is nothing to merge; what is written later must
/// not bring it back.
#[test]
fn a_deleted_snapshot_is_refused_where_nothing_was_merged() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&delete()).await;
        assert_eq!(
            first_page(&replica, reader(LAYER.0, 1)).await,
            Err(LayerRefusal::SeqGone(VolumeSeq(1)))
        );
        replica.apply(&open()).await;
        replica.apply(&write(2, 0, vec![2; 4096])).await;
        assert_eq!(first_page(&replica, reader(LAYER.0, 2)).await, Ok(2));
    });
}

/// The read has begun and waits for the disk when the snapshot or the whole layer goes.
#[test]
fn a_read_that_is_overtaken_by_a_deletion_is_refused() {
    run(async {
        for (deletion, refusal) in [
            (delete(), LayerRefusal::SeqGone(VolumeSeq(1))),
            (Command::DropLayers(LAYER..=LAYER), LayerRefusal::LayerGone),
        ] {
            let read = loop {
                let mut replica = with_snapshot().await;
                replica.checkpoint().await;
                replica.kill().await;
                let store = replica.store();
                let header = read_header(reader(LAYER.0, 1));
                let mut reading = Box::pin(store.read(&header));
                // No row is in memory after a restart, but a thread may fetch it in no time.
                if reading.as_mut().now_or_never().is_none() {
                    replica.apply(&deletion).await;
                    break reading.await;
                }
            };
            assert!(
                matches!(read, Err(ReadError::Refused(found)) if found == refusal),
                "{deletion:?}: {read:?}"
            );
        }
    });
}

/// A guest's read that was sent before a snapshot, and arrives when that is deleted again.
#[test]
fn an_attached_client_sees_the_newest_content_whichever_seq_it_names() {
    run(async {
        let mut replica = with_snapshot().await;
        replica.apply(&delete()).await;
        let late = LayerHeader { epoch: AttachEpoch(1), ..reader(LAYER.0, 1) };
        assert_eq!(first_page(&replica, late).await, Ok(2));
    });
}

#[test]
fn the_live_content_of_a_layer_that_was_left_behind_is_refused_and_its_snapshots_are_read() {
    run(async {
        let mut replica = with_snapshot().await;
        assert_eq!(first_page(&replica, reader(LAYER.0, LIVE_READ_SEQ.0)).await, Ok(2));
        replica.apply(&Command::Seal(SealHeader { layer: LAYER, seq: SEALED_PERMANENTLY })).await;
        assert_eq!(
            first_page(&replica, reader(LAYER.0, LIVE_READ_SEQ.0)).await,
            Err(LayerRefusal::LeftBehind)
        );
        assert_eq!(first_page(&replica, reader(LAYER.0, 1)).await, Ok(1));
        assert_eq!(
            first_page(&replica, reader(LayerId(9).0, LIVE_READ_SEQ.0)).await,
            Ok(0),
            "another layer"
        );
    });
}
