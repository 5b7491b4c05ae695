//! Encodings of the chunk store's metadata records, except rows ([`super::row`]). Pure.
//!
//! Invariant: a record starts with a format version and ends with a CRC32C over its *key* and body,
//! so damaged or misplaced records are rejected. Decoders never panic. Byte tables:
//! `docs/internals/formats/chunkserver.md`.

use super::error::{ChunkStoreError, Result};
use super::positions::{ColumnPositions, TermEnds};
use bytes::Bytes;
use ogee_common::checksum::{crc32c, crc32c_append};
use ogee_common::id::Term;
use ogee_proto::data::ColdMark;
use ogee_raft::api::{Applied, LogPos};

/// Format version of every record of this build.
pub const FORMAT: u8 = 1;

/// Appends the checksum of key and body.
pub(crate) fn seal(key: &[u8], mut body: Vec<u8>) -> Vec<u8> {
    let crc = crc32c_append(crc32c(key), &body);
    body.extend_from_slice(&crc.to_le_bytes());
    body
}

/// Checks a record's checksum and version, and reads it with `take`. No bytes may be left over.
pub(crate) fn unseal<T>(
    what: &'static str,
    key: &[u8],
    record: &[u8],
    take: impl FnOnce(&mut FieldReader<'_>) -> Result<T>,
) -> Result<T> {
    let (body, crc) = record.split_last_chunk::<4>().ok_or(ChunkStoreError::Record { what })?;
    let mut fields = FieldReader::bare(what, body);
    if crc32c_append(crc32c(key), body) != u32::from_le_bytes(*crc) || fields.u8()? != FORMAT {
        return Err(fields.error());
    }
    let value = take(&mut fields)?;
    if fields.rest.is_empty() { Ok(value) } else { Err(fields.error()) }
}

/// Appends a number as unsigned LEB128: seven bits in each byte, the lowest first.
pub(crate) fn put_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

/// A cursor over a record whose checksum and version were checked.
#[derive(Debug)]
pub(crate) struct FieldReader<'a> {
    what: &'static str,
    rest: &'a [u8],
}

impl<'a> FieldReader<'a> {
    /// Reads bytes that carry no checksum of their own.
    pub(crate) const fn bare(what: &'static str, rest: &'a [u8]) -> Self {
        Self { what, rest }
    }

    pub(crate) fn error(&self) -> ChunkStoreError {
        ChunkStoreError::Record { what: self.what }
    }

    pub(crate) fn take(&mut self, n: usize) -> Result<&'a [u8]> {
        let (now, rest) = self.rest.split_at_checked(n).ok_or_else(|| self.error())?;
        self.rest = rest;
        Ok(now)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], ChunkStoreError> {
        let (now, rest) = self.rest.split_first_chunk::<N>().ok_or_else(|| self.error())?;
        self.rest = rest;
        Ok(*now)
    }

    pub(crate) fn u8(&mut self) -> Result<u8> {
        Ok(self.array::<1>()?[0])
    }

    pub(crate) fn u16(&mut self) -> Result<u16> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    pub(crate) fn u32(&mut self) -> Result<u32> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub(crate) fn u64(&mut self) -> Result<u64> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads what [`put_varint`] wrote.
    pub(crate) fn varint(&mut self) -> Result<u64> {
        let (number, rest) = postcard::take_from_bytes(self.rest).map_err(|_| self.error())?;
        self.rest = rest;
        Ok(number)
    }

    pub(crate) fn varint_below<T: TryFrom<u64>>(&mut self, limit: u64) -> Result<T> {
        let number = Some(self.varint()?).filter(|number| *number < limit);
        number.and_then(|number| number.try_into().ok()).ok_or_else(|| self.error())
    }

    /// Reads a count as a varint, and then that many items. Each item must take at least one byte.
    pub(crate) fn list<T, C: FromIterator<T>>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<C> {
        (0..self.varint()?).map(|_| item(self)).collect()
    }

    /// Reads a list length and checks that this many `item`-byte elements fit in the remaining
    /// input. This bounds allocations.
    pub(crate) fn count(&mut self, item: usize) -> Result<usize> {
        let n = self.u32()? as usize;
        if n.checked_mul(item).is_none_or(|bytes| bytes > self.rest.len()) {
            return Err(self.error());
        }
        Ok(n)
    }

    /// The unread bytes.
    pub(crate) const fn rest(&self) -> &'a [u8] {
        self.rest
    }
}

/// Encodes the record of [`super::key::KIND_APPLIED`].
#[must_use]
pub fn encode_applied(key: &[u8], applied: &Applied) -> Vec<u8> {
    let pos = applied.pos.unwrap_or(LogPos { term: Term(0), index: 0 });
    let mut body = vec![FORMAT, u8::from(applied.pos.is_some()), 0, 0];
    body.extend_from_slice(&pos.term.0.to_le_bytes());
    body.extend_from_slice(&pos.index.to_le_bytes());
    let len = u32::try_from(applied.membership.len()).expect("a membership is small");
    body.extend_from_slice(&len.to_le_bytes());
    body.extend_from_slice(&applied.membership);
    seal(key, body)
}

/// Decodes the record of [`super::key::KIND_APPLIED`].
pub fn decode_applied(key: &[u8], record: &[u8]) -> Result<Applied> {
    unseal("applied position", key, record, |fields| {
        let [has_pos, _, _] = fields.array::<3>()?;
        let pos = LogPos { term: Term(fields.u64()?), index: fields.u64()? };
        let len = fields.count(1)?;
        let membership = Bytes::copy_from_slice(fields.take(len)?);
        match has_pos {
            0 => Ok(Applied { pos: None, membership }),
            1 => Ok(Applied { pos: Some(pos), membership }),
            _ => Err(fields.error()),
        }
    })
}

/// Per-copyset state that a checkpoint stores beside the applied position: the progress of an
/// install, recent Raft terms, and the progress of compression.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveryRecord {
    /// The log positions of the columns that an install has fetched ahead of the applied position.
    /// Empty once the replica has applied its log up to all of them.
    pub ahead: ColumnPositions,
    /// Where the recent terms of the applied log end.
    pub terms: TermEnds,
    /// Which pages may be compressed.
    pub cold: ColdMark,
    /// The cold index of the last compression pass that this replica completed.
    pub compressed_index: u64,
}

impl RecoveryRecord {
    /// Encodes the record of [`super::key::KIND_RECOVERY`].
    #[must_use]
    pub fn encode(&self, key: &[u8]) -> Vec<u8> {
        let mut body = vec![FORMAT];
        self.ahead.put(&mut body);
        self.terms.put(&mut body);
        if self.cold != ColdMark::default() || self.compressed_index > 0 {
            put_cold_mark(self.cold, &mut body);
            put_varint(self.compressed_index, &mut body);
        }
        seal(key, body)
    }

    /// Decodes the record of [`super::key::KIND_RECOVERY`].
    pub fn decode(key: &[u8], record: &[u8]) -> Result<Self> {
        unseal("recovery record", key, record, |fields| {
            let (ahead, terms) = (ColumnPositions::take(fields)?, TermEnds::take(fields)?);
            let cold = take_cold_mark(fields)?;
            let compressed_index = if fields.rest().is_empty() { 0 } else { fields.varint()? };
            Ok(Self { ahead, terms, cold, compressed_index })
        })
    }
}

pub(crate) fn put_cold_mark(mark: ColdMark, out: &mut Vec<u8>) {
    mark.fields().into_iter().for_each(|field| put_varint(field, out));
}

/// Decodes the optional cold mark. It is omitted if the copyset has never had one.
pub(crate) fn take_cold_mark(fields: &mut FieldReader<'_>) -> Result<ColdMark> {
    if fields.rest().is_empty() {
        return Ok(ColdMark::default());
    }
    Ok(ColdMark {
        cold_index: fields.varint()?,
        next_index: fields.varint()?,
        unix_ms: fields.varint()?,
        pass: fields.varint()?,
    })
}

/// Summary of a chunk version. Its rows are stored separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VersionRecord {
    /// Bit r: row r exists.
    pub rows: u16,
    /// Largest `last_index` of its rows.
    pub last_index: u64,
    /// Whether one of the version's rows was waiting for repair when the record was stored. If so,
    /// its rows are queued for repair again after a restart.
    pub needs_repair: bool,
    /// Pages with stored data, whether plain or compressed.
    pub blocks: u16,
    /// The number of blocks that compression saves. It can be negative.
    pub saved_blocks: i16,
}

impl VersionRecord {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self, key: &[u8]) -> Vec<u8> {
        let mut body = vec![FORMAT, u8::from(self.needs_repair)];
        body.extend_from_slice(&self.rows.to_le_bytes());
        body.extend_from_slice(&self.blocks.to_le_bytes());
        body.extend_from_slice(&self.last_index.to_le_bytes());
        if self.saved_blocks != 0 {
            body.extend_from_slice(&self.saved_blocks.to_le_bytes());
        }
        seal(key, body)
    }

    /// Decodes the record.
    pub fn decode(key: &[u8], record: &[u8]) -> Result<Self> {
        unseal("version record", key, record, |fields| {
            let needs_repair = fields.u8()? == 1;
            let rows = fields.u16()?;
            let blocks = fields.u16()?;
            let last_index = fields.u64()?;
            let saved_blocks =
                if fields.rest().is_empty() { 0 } else { fields.u16()?.cast_signed() };
            Ok(Self { rows, last_index, needs_repair, blocks, saved_blocks })
        })
    }
}
