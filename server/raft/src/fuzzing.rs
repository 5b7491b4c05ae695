//! Entry points for the fuzz targets in `testing/fuzz/src`; not a public API. Each function feeds
//! hostile bytes to decoders and panics if one breaks its contract.

use crate::codec;
use bytes::Bytes;

/// Decodes `data` as messages between replicas.
pub fn raft_messages(data: &[u8]) {
    let half = data.len() / 2;
    let (message, payload) = data.split_at(half);
    let _ = codec::decode_append(message, &Bytes::copy_from_slice(payload), None);
    let _ = codec::decode_append_reply(data, None);
    let _ = codec::decode_transfer(data);
    let _ = codec::ReadLeaseRequest::decode(data);
    let _ = codec::ReadLease::decode(data);
    let _ = codec::decode_stored_membership(data);
    let _ = codec::SnapshotPart::decode(message, Bytes::copy_from_slice(payload));
    let _ = codec::decode_fetch_reply(message, payload);
    let _ = codec::decode_heartbeats_reply(data, half);
    if let Ok(vote) = codec::decode_vote(data) {
        assert_eq!(&codec::encode_vote(&vote)[..], data);
    }
    if let Ok(heartbeats) = codec::decode_heartbeats(data) {
        assert_eq!(&codec::encode_heartbeats(&heartbeats)[..], data);
    }
}
