//! [`ThinReply`]: the reply to a Read that asked which pages are missing.
//!
//! Requires protocol version 3. A missing page is zeros in the payload, if there is a payload. The
//! client must fill it in from the backup.

use super::codec::{DecodeError, Reader};
use super::reply::ReadReply;
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::limits::{PAGE_BYTES, REQUEST_BYTES_MAX};

/// A normal read reply head, plus the missing pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ThinReply {
    /// As in a plain reply.
    pub read: ReadReply,
    /// For each page that the range touches, in order, whether it is missing from every version.
    pub missing: Vec<bool>,
}

impl ThinReply {
    /// Encodes the head.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let read = self.read.encode();
        let mut b = BytesMut::with_capacity(read.len() + self.missing.len() / 8 + 3);
        b.put_u16_le(u16::try_from(self.missing.len()).expect("a request touches few pages"));
        for eight in self.missing.chunks(8) {
            b.put_u8(
                eight
                    .iter()
                    .enumerate()
                    .fold(0, |byte, (bit, is_missing)| byte | u8::from(*is_missing) << bit),
            );
        }
        b.put_slice(&read);
        b.freeze()
    }

    /// Decodes the head.
    pub fn decode(head: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader(head);
        let count = usize::from(r.u16("pages")?);
        if count > (REQUEST_BYTES_MAX / PAGE_BYTES) as usize + 1 {
            return Err(DecodeError::OutOfRange("pages"));
        }
        let bits = r.take(count.div_ceil(8), "missing pages")?;
        let missing: Vec<bool> =
            (0..count).map(|page| bits[page / 8] >> (page % 8) & 1 == 1).collect();
        if !count.is_multiple_of(8) && bits.last().is_some_and(|last| last >> (count % 8) != 0) {
            return Err(DecodeError::OutOfRange("missing pages"));
        }
        Ok(Self { read: ReadReply::decode(r.0)?, missing })
    }
}
