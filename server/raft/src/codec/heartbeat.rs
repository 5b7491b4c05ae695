//! The heartbeat frame that all groups between two processes share.
//!
//! ```text
//! request     count u32 | per line: group u64, target replica u64, term u64, committed index u64
//! its reply   count u32 | per refused line: its position u32
//! ```

use super::reader::{CodecError, Reader};
use bytes::{BufMut, Bytes, BytesMut};

/// Maximum heartbeats per frame (2 MiB).
pub(crate) const HEARTBEATS_MAX: usize = 1 << 16;
const LINE_BYTES: usize = 32;

/// The heartbeat from one leader to one follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Heartbeat {
    pub(crate) group: u64,
    /// The follower's replica.
    pub(crate) target: u64,
    /// The leader's term.
    pub(crate) term: u64,
    /// An index known to be committed, or 0.
    pub(crate) committed: u64,
}

/// Encodes at most [`HEARTBEATS_MAX`] of `heartbeats`.
pub(crate) fn encode_heartbeats(heartbeats: &[Heartbeat]) -> Bytes {
    let heartbeats = &heartbeats[..heartbeats.len().min(HEARTBEATS_MAX)];
    let mut out = BytesMut::with_capacity(4 + heartbeats.len() * LINE_BYTES);
    out.put_u32_le(u32::try_from(heartbeats.len()).unwrap_or(u32::MAX));
    for heartbeat in heartbeats {
        out.put_u64_le(heartbeat.group);
        out.put_u64_le(heartbeat.target);
        out.put_u64_le(heartbeat.term);
        out.put_u64_le(heartbeat.committed);
    }
    out.freeze()
}

pub(crate) fn decode_heartbeats(bytes: &[u8]) -> Result<Vec<Heartbeat>, CodecError> {
    let mut r = Reader(bytes);
    let count = r.u32("heartbeats")? as usize;
    if count > HEARTBEATS_MAX {
        return Err(CodecError::OutOfRange("heartbeats"));
    }
    if count * LINE_BYTES > r.0.len() {
        return Err(CodecError::Short("heartbeats"));
    }
    let mut heartbeats = Vec::with_capacity(count);
    for _ in 0..count {
        let group = r.u64("group")?;
        let target = r.u64("target replica")?;
        let term = r.counter("term")?;
        let committed = r.counter("committed")?;
        heartbeats.push(Heartbeat { group, target, term, committed });
    }
    r.finish()?;
    Ok(heartbeats)
}

pub(crate) fn encode_heartbeats_reply(refused: &[u32]) -> Bytes {
    let mut out = BytesMut::with_capacity(4 + refused.len() * 4);
    out.put_u32_le(u32::try_from(refused.len()).unwrap_or(u32::MAX));
    refused.iter().for_each(|position| out.put_u32_le(*position));
    out.freeze()
}

/// Decodes the ascending positions of the refused heartbeats. `asked` is the number of heartbeats
/// sent.
pub(crate) fn decode_heartbeats_reply(bytes: &[u8], asked: usize) -> Result<Vec<u32>, CodecError> {
    let mut r = Reader(bytes);
    let count = r.u32("refused")? as usize;
    if count > asked {
        return Err(CodecError::OutOfRange("refused"));
    }
    let mut refused: Vec<u32> = Vec::with_capacity(count);
    for _ in 0..count {
        let position = r.u32("refused line")?;
        if position as usize >= asked || refused.last().is_some_and(|last| *last >= position) {
            return Err(CodecError::OutOfRange("refused line"));
        }
        refused.push(position);
    }
    r.finish()?;
    Ok(refused)
}
