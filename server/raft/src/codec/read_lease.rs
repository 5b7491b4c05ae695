//! The messages of followers' read leases.
//!
//! ```text
//! RaftReadLease   holder replica u64 | is urgent u8
//! its reply       term u64 | floor u64 | duration in microseconds u32
//! RaftReadFloor   term u64 | floor u64
//! ```

use super::reader::{CodecError, Reader, whole};
use bytes::Bytes;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadLeaseRequest {
    pub(crate) holder: u64,
    /// Whether a read on the follower is waiting for entries or a commit index that the leader may
    /// be delaying in order to batch them.
    pub(crate) is_urgent: bool,
}

/// The *floor* of a read lease: a follower with a lease from the leader of `term` may serve reads
/// only after it has applied `index`. Floors are ordered by term and then index, and the highest
/// one that the follower has received applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReadFloor {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadLease {
    pub(crate) floor: ReadFloor,
    /// How long the lease lasts, counted from when the follower sent its request.
    pub(crate) duration: Duration,
}

impl ReadLeaseRequest {
    pub(crate) fn encode(self) -> Bytes {
        [&self.holder.to_le_bytes()[..], &[self.is_urgent.into()]].concat().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        whole(bytes, |r| Ok(Self { holder: r.u64("holder")?, is_urgent: r.flag("urgent")? }))
    }
}

impl ReadFloor {
    /// An index that is never reached. As a floor, it revokes all leases of its term.
    pub(crate) const NEVER: u64 = u64::MAX;

    pub(crate) fn encode(self) -> Bytes {
        [self.term, self.index].map(u64::to_le_bytes).concat().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        whole(bytes, Self::take)
    }

    fn take(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self { term: r.counter("term")?, index: r.u64("floor")? })
    }
}

impl ReadLease {
    pub(crate) fn encode(self) -> Bytes {
        let micros = u32::try_from(self.duration.as_micros()).unwrap_or(u32::MAX);
        [&self.floor.encode()[..], &micros.to_le_bytes()].concat().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        whole(bytes, |r| {
            let floor = ReadFloor::take(r)?;
            Ok(Self { floor, duration: Duration::from_micros(r.u32("duration")?.into()) })
        })
    }
}
