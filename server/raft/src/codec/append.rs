//! AppendEntries. The message holds positions and lengths, the frame's payload the entries' bytes
//! back to back, so that neither side copies them.
//!
//! ```text
//! version u8 = 1 | vote 17 | prev option(16) | committed option(16) | payload crc32c u32 | count u32
//! then count times: term u64 | kind u8 (0 blank, 1 command, 2 membership) | length u32
//! ```
//! Indexes are not sent: they follow `prev` without gaps. The reply is one byte: 0 success, 1
//! conflict at `prev`, 2 higher vote (vote 17), 3 partial success (option(16)).

use super::reader::{
    CodecError, Reader, Result, decode_membership, encode_membership, put_len, put_option_log_id,
    put_vote, whole,
};
use crate::api::WalBypass;
use crate::limits::RAFT_APPEND_BYTES_MAX;
use crate::types::{
    AppendRequest, AppendResponse, Command, CommandForm, Entry, LogId, PeerNode, form_of,
};
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::checksum::{crc32c, crc32c_append};
use ogee_wal::is_large_entry;
use openraft::EntryPayload;
use smallvec::SmallVec;

/// The most entries in one AppendEntries frame, so that their headers (13 bytes each) stay below
/// 128 KiB.
const RAFT_APPEND_ENTRIES_MAX: usize = 8192;
const _: () = assert!(RAFT_APPEND_ENTRIES_MAX * 16 <= 128 << 10);

const VERSION: u8 = 1;
/// Bytes of one entry's header.
const ENTRY_BYTES: usize = 13;
const FIXED_BYTES: usize = 1 + 17 + 17 + 17 + 4 + 4;

pub(crate) struct AppendFrame {
    pub(crate) message: Bytes,
    pub(crate) payload: SmallVec<[Bytes; 2]>,
    pub(crate) payload_bytes: usize,
    /// The leader's term.
    pub(crate) term: u64,
    /// False if the frame only updates the commit index.
    pub(crate) has_entries: bool,
    /// The bounds of the frame's entries, needed to interpret the reply.
    pub(crate) prev: Option<LogId>,
    pub(crate) last: Option<LogId>,
    /// The index of an entry that the leader cannot send, because its data was stored outside the
    /// log and has been overwritten. If the follower rejects this frame, it lacks that entry and
    /// needs a snapshot.
    pub(crate) asks_for: Option<u64>,
}

/// Encodes a request as one frame, or as several in log order if its entries are many or large.
/// `bypass` may know the checksums of large commands.
pub(crate) fn encode_append(
    request: AppendRequest,
    bypass: Option<&dyn WalBypass>,
) -> SmallVec<[AppendFrame; 1]> {
    let mut frames = SmallVec::new();
    let mut prev = request.prev_log_id;
    let mut rest = request.entries.into_iter().peekable();
    loop {
        let mut part = FrameEntries::default();
        while let Some(entry) = rest.peek() {
            let (kind, bytes) = entry_bytes(entry);
            if !part.admits(bytes.len()) {
                break;
            }
            let next = part.last.or(prev).map_or(0, |id| id.index + 1);
            assert_eq!(entry.log_id.index, next, "a frame's entries follow `prev` without gaps");
            let is_whole = form_of(entry).is_none_or(|form| form == CommandForm::Whole);
            assert!(is_whole, "neither a reference nor a reserved slot is sent");
            let is_large = is_large_entry(bytes.len());
            part.crc = continue_crc(part.crc, entry, bypass);
            part.push(entry.log_id, kind, bytes);
            rest.next();
            if is_large {
                break;
            }
        }
        let last = part.last.or(prev);
        let mut message = BytesMut::with_capacity(FIXED_BYTES + part.headers.len());
        message.put_u8(VERSION);
        put_vote(&mut message, &request.vote);
        put_option_log_id(&mut message, prev.as_ref());
        put_option_log_id(&mut message, request.leader_commit.as_ref());
        message.put_u32_le(part.crc);
        put_len(&mut message, part.headers.len() / ENTRY_BYTES);
        message.put_slice(&part.headers);
        frames.push(AppendFrame {
            message: message.freeze(),
            payload: part.payload,
            payload_bytes: part.bytes,
            term: request.vote.leader_id.term,
            has_entries: !part.headers.is_empty(),
            prev,
            last,
            asks_for: None,
        });
        if rest.peek().is_none() {
            return frames;
        }
        prev = last;
    }
}

#[derive(Default)]
struct FrameEntries {
    headers: BytesMut,
    payload: SmallVec<[Bytes; 2]>,
    bytes: usize,
    crc: u32,
    last: Option<LogId>,
}

impl FrameEntries {
    /// Whether an entry of `bytes` fits into this frame. An empty frame accepts any entry, because
    /// commands are limited to `RAFT_COMMAND_BYTES_MAX` when they are proposed.
    fn admits(&self, bytes: usize) -> bool {
        self.headers.is_empty()
            || (!is_large_entry(bytes)
                && self.bytes + bytes <= RAFT_APPEND_BYTES_MAX
                && self.headers.len() < RAFT_APPEND_ENTRIES_MAX * ENTRY_BYTES)
    }

    fn push(&mut self, id: LogId, kind: u8, bytes: Bytes) {
        self.headers.put_u64_le(id.leader_id.term);
        self.headers.put_u8(kind);
        put_len(&mut self.headers, bytes.len());
        self.last = Some(id);
        if !bytes.is_empty() {
            self.bytes += bytes.len();
            self.payload.push(bytes);
        }
    }
}

fn entry_bytes(entry: &Entry) -> (u8, Bytes) {
    match &entry.payload {
        EntryPayload::Blank => (0, Bytes::new()),
        EntryPayload::Normal(command) => (1, command.bytes.clone()),
        EntryPayload::Membership(membership) => (2, encode_membership(membership)),
    }
}

/// Extends the CRC `before` to cover an entry, using the checksums inside its command
/// ([`WalBypass::checksum`]). Returns `None` if the entry has none.
fn carried_crc(before: u32, entry: &Entry, bypass: Option<&dyn WalBypass>) -> Option<u32> {
    let EntryPayload::Normal(command) = &entry.payload else { return None };
    bypass?.checksum(before, &command.bytes)
}

/// Continues a frame's checksum with an entry. Reads its data only if it carries no checksums.
fn continue_crc(before: u32, entry: &Entry, bypass: Option<&dyn WalBypass>) -> u32 {
    carried_crc(before, entry, bypass)
        .unwrap_or_else(|| crc32c_append(before, &entry_bytes(entry).1))
}

/// Decodes a frame; commands are slices of `payload`. The payload must match the frame's checksum,
/// and each command must match its own checksums, if `bypass` knows them.
pub(crate) fn decode_append(
    message: &[u8],
    payload: &Bytes,
    bypass: Option<&dyn WalBypass>,
) -> Result<AppendRequest> {
    let mut r = Reader(message);
    if r.u8("version")? != VERSION {
        return Err(CodecError::OutOfRange("version"));
    }
    let vote = r.vote()?;
    if !vote.committed {
        return Err(CodecError::OutOfRange("vote of a leader"));
    }
    let prev_log_id = r.option_log_id()?;
    let leader_commit = r.option_log_id()?;
    let crc = r.u32("payload crc")?;
    let count = r.u32("entry count")? as usize;
    if count > RAFT_APPEND_ENTRIES_MAX || r.0.len() != count * ENTRY_BYTES {
        return Err(CodecError::OutOfRange("entry count"));
    }
    if crc32c(payload) != crc {
        return Err(CodecError::Checksum);
    }
    let newest = vote.leader_id.term;
    if [&prev_log_id, &leader_commit].into_iter().flatten().any(|id| id.leader_id.term > newest) {
        return Err(CodecError::OutOfRange("term beyond the vote"));
    }
    let first = prev_log_id.as_ref().map_or(0, |id| id.index + 1);
    let mut oldest = prev_log_id.as_ref().map_or(0, |id| id.leader_id.term);
    let mut offset = 0;
    let mut entries = Vec::with_capacity(count);
    for index in (first..).take(count) {
        let term = r.counter("entry term")?;
        let kind = r.u8("entry kind")?;
        let end = offset + r.u32("entry length")? as usize;
        if term < oldest || term > newest {
            return Err(CodecError::OutOfRange("entry term"));
        }
        if end > payload.len() {
            return Err(CodecError::Short("entry payload"));
        }
        let bytes = payload.slice(offset..end);
        let log_id = LogId::new(term.into(), index);
        entries.push(Entry { log_id, payload: decode_payload(kind, bytes)? });
        oldest = term;
        offset = end;
    }
    r.finish()?;
    if offset != payload.len() {
        return Err(CodecError::Trailing(payload.len() - offset));
    }
    // Also verify the commands' own checksums. A leader of an older version computes the frame's
    // checksum from the data, so it matches even if that data is corrupt.
    if entries.iter().any(|entry| carried_crc(0, entry, bypass).is_some())
        && entries.iter().fold(0, |before, entry| continue_crc(before, entry, bypass)) != crc
    {
        return Err(CodecError::Checksum);
    }
    Ok(AppendRequest { vote, prev_log_id, entries, leader_commit })
}

fn decode_payload(kind: u8, bytes: Bytes) -> Result<EntryPayload<Command, u64, PeerNode>> {
    match kind {
        0 if bytes.is_empty() => Ok(EntryPayload::Blank),
        1 => Ok(EntryPayload::Normal(Command::from(bytes))),
        2 => Ok(EntryPayload::Membership(decode_membership(&bytes)?)),
        _ => Err(CodecError::OutOfRange("entry kind")),
    }
}

pub(crate) fn encode_append_reply(reply: &AppendResponse) -> Bytes {
    let mut out = BytesMut::new();
    match reply {
        AppendResponse::Success => return Bytes::from_static(&[0]),
        AppendResponse::Conflict => out.put_u8(1),
        AppendResponse::HigherVote(vote) => {
            out.put_u8(2);
            put_vote(&mut out, vote);
        }
        AppendResponse::PartialSuccess(upto) => {
            out.put_u8(3);
            put_option_log_id(&mut out, upto.as_ref());
        }
    }
    out.freeze()
}

/// Decodes the reply to a frame that started at `prev`. A conflict is invalid if `prev` is `None`.
pub(crate) fn decode_append_reply(bytes: &[u8], prev: Option<&LogId>) -> Result<AppendResponse> {
    whole(bytes, |r| match r.u8("append reply")? {
        0 => Ok(AppendResponse::Success),
        1 if prev.is_some() => Ok(AppendResponse::Conflict),
        2 => Ok(AppendResponse::HigherVote(r.vote()?)),
        3 => Ok(AppendResponse::PartialSuccess(r.option_log_id()?)),
        _ => Err(CodecError::OutOfRange("append reply")),
    })
}
