//! Bounds-checked reading of the pieces that several messages share. Pure.

use crate::types::{LogId, Membership, StoredMembership, Vote};
use bytes::{BufMut, Bytes, BytesMut};
use openraft::vote::RaftLeaderId as _;

/// Exclusive limit for terms and indexes, so that `+ 1` cannot overflow. At a million entries per
/// second it lasts 36,000 years.
pub(crate) const COUNTER_MAX: u64 = 1 << 60;

/// Why a Raft message cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CodecError {
    /// Fewer bytes than the fields need.
    #[error("raft message cut short while reading {0}")]
    Short(&'static str),
    /// More bytes than the fields need.
    #[error("{0} bytes too many at the end of the raft message")]
    Trailing(usize),
    /// A field has a value that no peer sends.
    #[error("raft message field {0} is out of range")]
    OutOfRange(&'static str),
    /// The payload was corrupted in transit.
    #[error("raft message payload does not match its checksum")]
    Checksum,
}

pub(super) type Result<T, E = CodecError> = std::result::Result<T, E>;

/// Decodes a message with `read`, which must use all of its bytes.
pub(super) fn whole<T>(bytes: &[u8], read: impl FnOnce(&mut Reader<'_>) -> Result<T>) -> Result<T> {
    let mut reader = Reader(bytes);
    let value = read(&mut reader)?;
    reader.finish().map(|()| value)
}

/// A cursor over a received message.
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl Reader<'_> {
    fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N]> {
        let (now, rest) = self.0.split_first_chunk().ok_or(CodecError::Short(field))?;
        self.0 = rest;
        Ok(*now)
    }

    pub(crate) fn u8(&mut self, field: &'static str) -> Result<u8> {
        Ok(self.array::<1>(field)?[0])
    }

    pub(crate) fn flag(&mut self, field: &'static str) -> Result<bool> {
        match self.u8(field)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(CodecError::OutOfRange(field)),
        }
    }

    pub(crate) fn u32(&mut self, field: &'static str) -> Result<u32> {
        Ok(u32::from_le_bytes(self.array(field)?))
    }

    pub(crate) fn u64(&mut self, field: &'static str) -> Result<u64> {
        Ok(u64::from_le_bytes(self.array(field)?))
    }

    /// A term or an index.
    pub(crate) fn counter(&mut self, field: &'static str) -> Result<u64> {
        let value = self.u64(field)?;
        if value < COUNTER_MAX { Ok(value) } else { Err(CodecError::OutOfRange(field)) }
    }

    /// `term u64 | replica u64 | committed u8`.
    pub(crate) fn vote(&mut self) -> Result<Vote> {
        let term = self.counter("vote term")?;
        let replica = self.u64("vote replica")?;
        let leader_id = openraft::impls::leader_id_std::LeaderId::new(term, replica);
        Ok(Vote { leader_id, committed: self.flag("vote committed")? })
    }

    /// `term u64 | index u64`.
    pub(crate) fn log_id(&mut self) -> Result<LogId> {
        let term = self.counter("log id term")?;
        let index = self.counter("log id index")?;
        Ok(LogId::new(term.into(), index))
    }

    /// `present u8 | log id or nothing`.
    pub(crate) fn option_log_id(&mut self) -> Result<Option<LogId>> {
        if self.flag("log id present")? { self.log_id().map(Some) } else { Ok(None) }
    }

    pub(crate) fn finish(self) -> Result<()> {
        if self.0.is_empty() { Ok(()) } else { Err(CodecError::Trailing(self.0.len())) }
    }
}

pub(crate) fn put_vote(out: &mut BytesMut, vote: &Vote) {
    out.put_u64_le(vote.leader_id.term);
    out.put_u64_le(vote.leader_id.voted_for);
    out.put_u8(u8::from(vote.committed));
}

pub(crate) fn put_log_id(out: &mut BytesMut, id: &LogId) {
    out.put_u64_le(id.leader_id.term);
    out.put_u64_le(id.index);
}

pub(crate) fn put_option_log_id(out: &mut BytesMut, id: Option<&LogId>) {
    out.put_u8(u8::from(id.is_some()));
    if let Some(id) = id {
        put_log_id(out, id);
    }
}

pub(crate) fn put_len(out: &mut BytesMut, len: usize) {
    let len = u32::try_from(len).expect("parts of a frame are bounded by FRAME_BODY_BYTES_MAX");
    out.put_u32_le(len);
}

/// Encodes a membership for a log entry.
pub(crate) fn encode_membership(membership: &Membership) -> Bytes {
    postcard::to_allocvec(membership)
        .expect("a membership has no type that postcard refuses")
        .into()
}

/// The inverse of [`encode_membership`]. openraft looks members up without checking, so each voter
/// must have a node.
pub(crate) fn decode_membership(bytes: &[u8]) -> Result<Membership> {
    let membership: Membership =
        postcard::from_bytes(bytes).map_err(|_| CodecError::OutOfRange("membership encoding"))?;
    check_membership(&membership)?;
    Ok(membership)
}

fn check_membership(membership: &Membership) -> Result<()> {
    let known = membership.voter_ids().all(|id| membership.get_node(&id).is_some());
    let populated = membership.get_joint_config().iter().all(|config| !config.is_empty());
    if known && populated { Ok(()) } else { Err(CodecError::OutOfRange("membership voters")) }
}

/// Encodes a membership with its log id, for [`crate::Applied::membership`].
pub(crate) fn encode_stored_membership(stored: &StoredMembership) -> Bytes {
    postcard::to_allocvec(stored).expect("a membership has no type that postcard refuses").into()
}

/// The inverse of [`encode_stored_membership`]. Empty input means no membership.
pub(crate) fn decode_stored_membership(bytes: &[u8]) -> Result<StoredMembership> {
    if bytes.is_empty() {
        return Ok(StoredMembership::default());
    }
    let stored: StoredMembership =
        postcard::from_bytes(bytes).map_err(|_| CodecError::OutOfRange("membership encoding"))?;
    check_membership(stored.membership())?;
    match stored.log_id() {
        Some(id) if id.index >= COUNTER_MAX || id.leader_id.term >= COUNTER_MAX => {
            Err(CodecError::OutOfRange("membership log id"))
        }
        _ => Ok(stored),
    }
}
