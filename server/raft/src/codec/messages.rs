//! Votes, leader transfer, snapshot manifest and fetch. Each is small and self-contained.
//!
//! ```text
//! vote, pre-vote     vote 17 | last log option(16) | transfer u8
//! their reply        vote 17 | granted u8 | last log option(16)
//! transfer           vote 17 | to u64 | last log option(16)
//! its reply          0 | 1 expected vote 17, actual vote 17 | 2 expected option(16), actual option(16)
//! snapshot           vote 17 | sender process u32 | sender replica u64 | position 16
//!                    | manifest crc32c u32 | manifest length u64 | offset u64 | membership
//! its reply          vote 17
//! fetch              the state machine's own request; its reply's head is the payload's crc32c u32
//! ```

use super::reader::{
    CodecError, Reader, Result, decode_stored_membership, put_log_id, put_option_log_id, put_vote,
    whole,
};
use crate::api::{Applied, RaftSnapshot};
use crate::types::{
    LogId, TransferRequest, TransferResponse, Vote, VoteRequest, VoteResponse, log_id_at, pos_of,
};
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::checksum::crc32c;
use openraft::raft::TransferLeaderError;

/// The most bytes of a manifest in one frame. Frames are kept small because other groups share the
/// connection and must wait for each frame.
const MANIFEST_PART_BYTES: usize = 1 << 20;

pub(crate) fn encode_vote(request: &VoteRequest) -> Bytes {
    let mut out = BytesMut::with_capacity(35);
    put_vote(&mut out, &request.vote);
    put_option_log_id(&mut out, request.last_log_id.as_ref());
    out.put_u8(u8::from(request.leadership_transfer));
    out.freeze()
}

/// Decodes a vote request. It rejects a vote that is marked as committed, because that would make
/// the receiver follow a candidate that has not been elected.
pub(crate) fn decode_vote(bytes: &[u8]) -> Result<VoteRequest> {
    let mut r = Reader(bytes);
    let mut request = VoteRequest::new(r.vote()?, r.option_log_id()?);
    request.leadership_transfer = r.flag("transfer")?;
    r.finish()?;
    if request.vote.committed {
        Err(CodecError::OutOfRange("vote of a candidate"))
    } else {
        Ok(request)
    }
}

pub(crate) fn encode_vote_reply(reply: &VoteResponse) -> Bytes {
    let mut out = BytesMut::with_capacity(35);
    put_vote(&mut out, &reply.vote);
    out.put_u8(u8::from(reply.vote_granted));
    put_option_log_id(&mut out, reply.last_log_id.as_ref());
    out.freeze()
}

pub(crate) fn decode_vote_reply(bytes: &[u8]) -> Result<VoteResponse> {
    whole(bytes, |r| {
        let vote = r.vote()?;
        let granted = r.flag("granted")?;
        Ok(VoteResponse::new(vote, r.option_log_id()?, granted))
    })
}

pub(crate) fn encode_transfer(request: &TransferRequest) -> Bytes {
    let mut out = BytesMut::with_capacity(42);
    put_vote(&mut out, request.from_leader());
    out.put_u64_le(*request.to_node_id());
    put_option_log_id(&mut out, request.last_log_id());
    out.freeze()
}

pub(crate) fn decode_transfer(bytes: &[u8]) -> Result<TransferRequest> {
    let mut r = Reader(bytes);
    let vote = r.vote()?;
    let to = r.u64("target replica")?;
    let request = TransferRequest::new(vote, to, r.option_log_id()?);
    r.finish()?;
    if vote.committed { Ok(request) } else { Err(CodecError::OutOfRange("vote of a leader")) }
}

pub(crate) fn encode_transfer_reply(reply: &TransferResponse) -> Bytes {
    let mut out = BytesMut::with_capacity(35);
    match reply {
        Ok(()) => out.put_u8(0),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            out.put_u8(1);
            put_vote(&mut out, expected);
            put_vote(&mut out, actual);
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            out.put_u8(2);
            put_option_log_id(&mut out, expected.as_ref());
            put_option_log_id(&mut out, actual.as_ref());
        }
    }
    out.freeze()
}

pub(crate) fn decode_transfer_reply(bytes: &[u8]) -> Result<TransferResponse> {
    whole(bytes, |r| match r.u8("transfer reply")? {
        0 => Ok(Ok(())),
        1 => Ok(Err(TransferLeaderError::VoteChanged { expected: r.vote()?, actual: r.vote()? })),
        2 => Ok(Err(TransferLeaderError::LogNotFlushed {
            expected: r.option_log_id()?,
            actual: r.option_log_id()?,
        })),
        _ => Err(CodecError::OutOfRange("transfer reply")),
    })
}

/// The sender of a snapshot and the vote that makes it leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotHeader {
    pub(crate) vote: Vote,
    pub(crate) sender_process: u32,
    pub(crate) sender_replica: u64,
}

impl SnapshotHeader {
    /// The frames of a snapshot, at least one: each has a message and a part of the manifest.
    /// Returns `None` if the snapshot has no position and there is nothing to send.
    pub(crate) fn encode(&self, snapshot: &RaftSnapshot) -> Option<Vec<(Bytes, Bytes)>> {
        let RaftSnapshot { applied, manifest } = snapshot;
        let pos = applied.pos?;
        let crc = crc32c(manifest);
        let frame = |offset: usize| {
            let mut out = BytesMut::with_capacity(65 + applied.membership.len());
            put_vote(&mut out, &self.vote);
            out.put_u32_le(self.sender_process);
            out.put_u64_le(self.sender_replica);
            put_log_id(&mut out, &log_id_at(pos));
            out.put_u32_le(crc);
            out.put_u64_le(manifest.len() as u64);
            out.put_u64_le(offset as u64);
            out.put_slice(&applied.membership);
            let end = manifest.len().min(offset + MANIFEST_PART_BYTES);
            (out.freeze(), manifest.slice(offset..end))
        };
        Some((0..manifest.len().max(1)).step_by(MANIFEST_PART_BYTES).map(frame).collect())
    }
}

/// What all frames of one snapshot have in common.
#[derive(Debug, PartialEq, Eq)]
struct SnapshotIdentity {
    head: SnapshotHeader,
    applied: Applied,
    manifest_crc: u32,
    manifest_bytes: u64,
}

/// One frame of a snapshot.
#[derive(Debug)]
pub(crate) struct SnapshotPart {
    of: SnapshotIdentity,
    offset: u64,
    bytes: Bytes,
}

impl SnapshotPart {
    pub(crate) const fn head(&self) -> &SnapshotHeader {
        &self.of.head
    }

    pub(crate) fn decode(message: &[u8], bytes: Bytes) -> Result<Self> {
        let mut r = Reader(message);
        let head = SnapshotHeader {
            vote: r.vote()?,
            sender_process: r.u32("sender process")?,
            sender_replica: r.u64("sender replica")?,
        };
        let id: LogId = r.log_id()?;
        let manifest_crc = r.u32("manifest crc")?;
        let manifest_bytes = r.u64("manifest length")?;
        let offset = r.u64("manifest offset")?;
        if !head.vote.committed || id.leader_id.term > head.vote.leader_id.term {
            return Err(CodecError::OutOfRange("term beyond the vote"));
        }
        if offset.checked_add(bytes.len() as u64).is_none_or(|end| end > manifest_bytes) {
            return Err(CodecError::OutOfRange("manifest length"));
        }
        let stored = decode_stored_membership(r.0)?;
        if stored.log_id().is_some_and(|at| at > id) {
            return Err(CodecError::OutOfRange("membership log id"));
        }
        let applied = Applied { pos: Some(pos_of(&id)), membership: Bytes::copy_from_slice(r.0) };
        let of = SnapshotIdentity { head, applied, manifest_crc, manifest_bytes };
        Ok(Self { of, offset, bytes })
    }
}

/// The parts of a manifest that have arrived so far. Memory grows only with the bytes received.
#[derive(Debug, Default)]
pub(crate) struct ManifestBuffer(Option<(SnapshotIdentity, Vec<u8>)>);

impl ManifestBuffer {
    /// Adds a part of a manifest, and returns the snapshot once the last part has arrived. A part
    /// at offset 0 discards whatever an earlier attempt left. Any other part must continue the same
    /// snapshot without a gap.
    pub(crate) fn add(&mut self, part: SnapshotPart) -> Result<Option<RaftSnapshot>> {
        let SnapshotPart { of, offset, bytes } = part;
        let earlier =
            self.0.take_if(|(known, so_far)| *known == of && so_far.len() as u64 == offset);
        let mut manifest = match earlier {
            Some((_, so_far)) => so_far,
            None if offset == 0 => vec![],
            None => return Err(CodecError::OutOfRange("manifest offset")),
        };
        manifest.extend_from_slice(&bytes);
        if of.manifest_bytes > manifest.len() as u64 {
            self.0 = Some((of, manifest));
            return Ok(None);
        }
        self.0 = None;
        if crc32c(&manifest) != of.manifest_crc {
            return Err(CodecError::Checksum);
        }
        Ok(Some(RaftSnapshot { applied: of.applied, manifest: manifest.into() }))
    }
}

/// The answer to a snapshot: the receiver's vote.
pub(crate) fn encode_vote_only(vote: &Vote) -> Bytes {
    let mut out = BytesMut::with_capacity(17);
    put_vote(&mut out, vote);
    out.freeze()
}

pub(crate) fn decode_vote_only(bytes: &[u8]) -> Result<Vote> {
    whole(bytes, |r| r.vote())
}

pub(crate) fn encode_fetch_reply(payload: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&crc32c(payload).to_le_bytes())
}

pub(crate) fn decode_fetch_reply(head: &[u8], payload: &[u8]) -> Result<()> {
    let crc = whole(head, |r| r.u32("payload crc"))?;
    if crc32c(payload) == crc { Ok(()) } else { Err(CodecError::Checksum) }
}
