//! The messages of a read from a follower (ADR 0034). All indexes are those of a copyset's log.

use super::codec::{Reader, Result, reject_if, whole};
use super::headers::ReadHeader;
use super::reply::ReadReply;
use bytes::Bytes;
use ogee_common::id::Term;
use std::time::Duration;

/// How long a read of `len` bytes waits for recent writes to reach a follower. A small read does
/// not wait, because the leader answers it sooner.
pub const fn read_timeout(len: u32) -> Duration {
    if len < 32 << 10 { Duration::ZERO } else { Duration::from_millis(100) }
}

/// A read that a follower may serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FollowerReadHeader {
    /// The follower must have applied this entry, and follow the leader of the read's term.
    pub min_applied: u64,
    /// What to read. It cannot ask for missing pages.
    pub read: ReadHeader,
}

impl FollowerReadHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        [&self.min_applied.to_le_bytes()[..], &self.read.encode()].concat().into()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        let min_applied = r.u64("min_applied")?;
        let read = ReadHeader::decode(r.0)?;
        reject_if(read.thin.is_some(), "modifier")?;
        Ok(Self { min_applied, read })
    }
}

/// Answer to a [`FollowerReadHeader`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FollowerReadReply {
    /// The data contains no write from an entry after this index.
    pub visible: u64,
    /// The part of the service time that was spent waiting for the leader, not for the disk.
    pub waited_micros: u64,
    /// As in a leader's reply.
    pub read: ReadReply,
}

impl FollowerReadReply {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        [&self.visible.to_le_bytes()[..], &self.waited_micros.to_le_bytes(), &self.read.encode()]
            .concat()
            .into()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        Ok(Self {
            visible: r.u64("visible")?,
            waited_micros: r.u64("waited")?,
            read: ReadReply::decode(r.0)?,
        })
    }
}

/// A leader's log position after its read barrier. The request is a [`super::StatusHeader`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadIndexReply {
    /// The leader's term.
    pub term: Term,
    /// Every later read reflects all entries up to this index.
    pub applied: u64,
    /// No earlier read has reflected an entry after this index.
    pub visible: u64,
}

impl ReadIndexReply {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        [self.term.0, self.applied, self.visible].map(u64::to_le_bytes).concat().into()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        whole(header, |r| {
            let term = Term(r.u64("term")?);
            Ok(Self { term, applied: r.u64("applied")?, visible: r.u64("visible")? })
        })
    }
}
