//! Runs this crate's decoders on hostile input, for the fuzz targets in `testing/fuzz/src`. Each
//! function panics if a decoder breaks its contract. Not a public API.

use crate::copyset::fetch::{DeltaPart, FetchRequest, Manifest, PagesAnswer, RowAnswer};
use crate::daemon::superblock_fuzz;
use crate::store::delta::{Delta, DeltaRequest};
use crate::store::positions::ALL_COLUMNS;
use crate::store::record::{RecoveryRecord, VersionRecord, decode_applied, encode_applied, seal};
use crate::store::row::Row;
use crate::store::{LayerInfo, VersionKey};
use bytes::Bytes;

/// Checks that a decoded superblock round-trips.
pub fn superblock(data: &[u8]) {
    superblock_fuzz(data);
}

/// Decodes metadata keys and records, both raw and with a valid checksum appended.
pub fn checkpoint_rows(data: &[u8]) {
    if let Some(version) = VersionKey::decode(data) {
        assert_eq!(version.encode(ogee_common::id::CopysetId(0))[4..], data[4..]);
    }
    let (key, body) = data.split_at(data.len().min(8));
    for record in [body.to_vec(), seal(key, body.to_vec())] {
        if let Ok(row) = Row::decode(key, &record) {
            assert_eq!(Row::decode(key, &row.encode(key)).ok(), Some(row));
        }
        if let Ok(record) = VersionRecord::decode(key, &record) {
            assert_eq!(VersionRecord::decode(key, &record.encode(key)).ok(), Some(record));
        }
        if let Ok(recovery) = RecoveryRecord::decode(key, &record) {
            assert_eq!(RecoveryRecord::decode(key, &recovery.encode(key)).ok(), Some(recovery));
        }
        if let Ok(applied) = decode_applied(key, &record) {
            assert_eq!(decode_applied(key, &encode_applied(key, &applied)).ok(), Some(applied));
        }
        if let Ok(layer) = LayerInfo::decode(key, &record) {
            assert_eq!(LayerInfo::decode(key, &layer.encode(key)).ok(), Some(layer));
        }
    }
}

/// Decodes Raft manifests and fetch messages, both raw and with a valid checksum appended.
pub fn manifests(data: &[u8]) {
    for message in [data.to_vec(), seal(&[], data.to_vec())] {
        if let Ok(manifest) = Manifest::decode(&message) {
            let again = Manifest::encode(&manifest.layers, &manifest.terms, manifest.cold);
            assert_eq!(Manifest::decode(&again).ok(), Some(manifest));
        }
        if let Ok(request) = FetchRequest::decode(&message) {
            assert_eq!(FetchRequest::decode(&request.encode()).ok(), Some(request));
        }
        let message = Bytes::from(message);
        let _ = DeltaPart::decode(&message);
        let _ = PagesAnswer::decode(&message);
        let _ = RowAnswer::decode(&message);
    }
    let request = DeltaRequest { columns: ALL_COLUMNS, from_indexes: [].into() };
    if let Ok(delta) = Delta::decode(&request, &seal(&request.as_key(), data.to_vec())) {
        assert_eq!(Delta::decode(&request, &delta.encode(&request)).ok(), Some(delta));
    }
}
