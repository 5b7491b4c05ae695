//! Encodings of the chunk store's metadata records, except rows ([`super::row`]). Pure.
//!
//! Invariant: a record starts with a format version and ends with a CRC32C over its *key* and body,
//! so damaged or misplaced records are rejected. Decoders never panic. Byte tables:
//! `docs/internals/formats/chunkserver.md`.

use super::error::{ChunkStoreError, Result};
use bytes::Bytes;
use ogee_common::checksum::{crc32c, crc32c_append};
use ogee_common::id::Term;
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

/// What recovery must know beyond the checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecoveryRecord {
    /// Installed chunk data may be as new as this index. A checkpoint that reaches it resets it.
    pub install_high: u64,
    /// Whether an install has begun and not ended.
    pub installing: bool,
}

impl RecoveryRecord {
    /// Encodes the record of [`super::key::KIND_RECOVERY`].
    #[must_use]
    pub fn encode(&self, key: &[u8]) -> Vec<u8> {
        let mut body = vec![FORMAT, u8::from(self.installing), 0, 0];
        body.extend_from_slice(&self.install_high.to_le_bytes());
        seal(key, body)
    }

    /// Decodes the record of [`super::key::KIND_RECOVERY`].
    pub fn decode(key: &[u8], record: &[u8]) -> Result<Self> {
        unseal("recovery record", key, record, |fields| {
            let [installing, _, _] = fields.array::<3>()?;
            let install_high = fields.u64()?;
            Ok(Self { install_high, installing: installing == 1 })
        })
    }
}

/// Summary of a chunk version. Its rows are stored separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VersionRecord {
    /// Bit r: row r exists.
    pub rows: u16,
    /// Largest `last_index` of its rows.
    pub last_index: u64,
    /// A row awaited repair when the record was stored. The next process queues the rows again.
    pub needs_repair: bool,
    /// Pages with a data block.
    pub blocks: u16,
}

impl VersionRecord {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self, key: &[u8]) -> Vec<u8> {
        let mut body = vec![FORMAT, u8::from(self.needs_repair)];
        body.extend_from_slice(&self.rows.to_le_bytes());
        body.extend_from_slice(&self.blocks.to_le_bytes());
        body.extend_from_slice(&self.last_index.to_le_bytes());
        seal(key, body)
    }

    /// Decodes the record.
    pub fn decode(key: &[u8], record: &[u8]) -> Result<Self> {
        unseal("version record", key, record, |fields| {
            let needs_repair = fields.u8()? == 1;
            let rows = fields.u16()?;
            let blocks = fields.u16()?;
            Ok(Self { rows, last_index: fields.u64()?, needs_repair, blocks })
        })
    }
}
