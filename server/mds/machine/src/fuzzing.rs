//! Feeds hostile bytes to this crate's decoders, for the fuzz targets in `testing/fuzz/src`. Each
//! function panics if a decoder breaks its contract. Not a public API.

use crate::chunkservers::rows::ChunkserverRow;
use crate::cluster::rows::MdsNodeRow;
use crate::command::{Envelope, decode_answer, encode_answer};
use crate::layers::rows::{LayerRow, SegmentRow};
use crate::placement::rows::{CopysetRow, MoveRow, PoolRow};
use crate::policies::rows::{PolicyProgressRow, PolicyRow};
use crate::row::Row;
use crate::service_tasks::rows::ServiceTaskRow;
use crate::snapshots::rows::SnapshotRow;
use crate::tx::{decode_row, encode_row};
use crate::volumes::rows::{BackupRow, DirectoryRow, EntryRow, VolumeOptionsRow, VolumeRow};

fn row<R: Row>(value: &[u8]) {
    if let Ok(row) = decode_row::<R>(value) {
        let again = encode_row(&row);
        assert_eq!(decode_row::<R>(&again).ok().map(|r| encode_row(&r)), Some(again));
    }
}

/// Decodes `data` as a log entry, an answer and a row. Anything that decodes must round-trip.
pub fn mds_records(data: &[u8]) {
    if let Ok(envelope) = Envelope::decode(data) {
        let again = envelope.encode();
        assert_eq!(Envelope::decode(&again).ok().map(|e| e.encode()), Some(again));
    }
    if let Ok(answer) = decode_answer(data) {
        let again = encode_answer(&answer);
        assert_eq!(decode_answer(&again).ok().map(|a| encode_answer(&a)), Some(again));
    }
    row::<VolumeRow>(data);
    row::<LayerRow>(data);
    row::<SegmentRow>(data);
    row::<SnapshotRow>(data);
    row::<EntryRow>(data);
    row::<DirectoryRow>(data);
    row::<PoolRow>(data);
    row::<ChunkserverRow>(data);
    row::<CopysetRow>(data);
    row::<MoveRow>(data);
    row::<VolumeOptionsRow>(data);
    row::<ServiceTaskRow>(data);
    row::<PolicyRow>(data);
    row::<PolicyProgressRow>(data);
    row::<BackupRow>(data);
    row::<MdsNodeRow>(data);
}
