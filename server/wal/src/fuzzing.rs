//! The entry point of a fuzz target in `testing/fuzz/src`; not a public API. It feeds hostile bytes
//! to the decoder and panics if that breaks its contract.

use crate::format::{
    BatchEncoder, BatchId, EntryKind, LogPoint, SavedVote, WalRecord, decode_batch, entry_payload,
};
use ogee_disk::AlignedBuf;

const ID: BatchId = BatchId { log: 7, segment: 3, sequence: 11 };

/// Decodes `data` as a log batch. Then builds a batch from `data`, corrupts some bytes, and checks
/// that it decodes to the original records or not at all.
pub fn log_batch(data: &[u8]) {
    let _ = decode_batch(data, ID.log, ID.segment);
    let Some((changes, rest)) = data.split_first() else { return };
    let (changes, rest) = rest.split_at(rest.len().min(usize::from(changes % 4) * 3));
    let mut buf = AlignedBuf::with_capacity(rest.len() * 48 + 8192);
    let mut encoder = BatchEncoder::new(&mut buf, ID);
    let mut wanted = vec![];
    for piece in rest.chunks(9) {
        let number = |i: usize| u64::from(piece.get(i).copied().unwrap_or(0));
        let point = LogPoint { term: number(1), index: number(2) };
        let payload = piece.get(3..).unwrap_or_default();
        let (record, payload) = match piece[0] % 6 {
            0 => (WalRecord::Entry { kind: EntryKind::Command, point }, payload),
            1 => (WalRecord::Entry { kind: EntryKind::Membership, point }, payload),
            2 => (
                WalRecord::Vote(SavedVote {
                    term: number(1),
                    replica: number(2),
                    committed: number(3) % 2 == 1,
                }),
                &[][..],
            ),
            3 => (WalRecord::TruncateFrom(number(2)), &[][..]),
            4 => (WalRecord::Purge(point), &[][..]),
            _ => (WalRecord::Remove, &[][..]),
        };
        let at = encoder.push(number(4), &record, payload);
        wanted.push((number(4), record, at, payload));
    }
    encoder.finish();
    for change in changes.chunks_exact(3) {
        let at = usize::from(change[0]) << 8 | usize::from(change[1]);
        if let Some(byte) = buf.get_mut(at) {
            *byte ^= change[2];
        }
    }
    match decode_batch(&buf, ID.log, ID.segment) {
        Ok(batch) => {
            assert_eq!(batch.records.len(), wanted.len());
            for (found, (group, record, at, payload)) in batch.records.iter().zip(&wanted) {
                assert_eq!(
                    (found.group, found.record, found.at, found.payload),
                    (*group, *record, *at, payload.len())
                );
                if let WalRecord::Entry { kind, point } = *record {
                    assert_eq!(entry_payload(&buf, *at, *group, kind, point), Some(*payload));
                }
            }
        }
        Err(_) => assert!(!changes.is_empty(), "a batch as it was written must decode"),
    }
}
