//! Decodes and validates request headers.
//!
//! `transmission.rs` and the fuzz target call [`RequestHeader::decode`], then [`check`] once the
//! payload has arrived. Invariants: no IO and no panics. `decode` bounds a length before it is used
//! for an allocation. A request that passes `check` lies inside the export and does not modify a
//! read-only one, but may be unaligned. Errors follow proto.md ("Error values").

use crate::context::Contexts;
use crate::handshake::{Agreement, Framing};
use crate::limits::NBD_PAYLOAD_BYTES_MAX;
use crate::wire::{
    EXTENDED_REQUEST_BYTES, EXTENDED_REQUEST_MAGIC, Errno, Fields, REQUEST_BYTES, REQUEST_MAGIC,
    command, command_flag as flag,
};

/// A request header, not yet validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestHeader {
    /// The command flags.
    pub flags: u16,
    /// The command type.
    pub kind: u16,
    /// An opaque value that the reply echoes.
    pub cookie: u64,
    /// Byte offset in the export.
    pub offset: u64,
    /// Length in bytes of the payload if there is one, else of the range.
    pub len: u64,
    /// Bytes that follow the header; at most `NBD_PAYLOAD_BYTES_MAX`.
    pub payload_len: usize,
}

/// A framing error or oversized payload, which closes the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The stream is out of sync.
    #[error("a request begins with {magic:#010x}, not with {expected:#010x}")]
    Magic {
        /// The value received.
        magic: u32,
        /// The magic of the negotiated framing.
        expected: u32,
    },
    /// Longer than `NBD_PAYLOAD_BYTES_MAX`.
    #[error("a request has {len} bytes of payload, at most {NBD_PAYLOAD_BYTES_MAX} are allowed")]
    PayloadTooLong {
        /// The length received.
        len: u64,
    },
}

impl RequestHeader {
    /// The header size in bytes.
    pub const fn bytes(framing: Framing) -> usize {
        match framing {
            Framing::Extended => EXTENDED_REQUEST_BYTES,
            Framing::Simple | Framing::Structured => REQUEST_BYTES,
        }
    }

    /// Decodes the header at the front of `input`. Returns `None` if it is incomplete.
    pub fn decode(framing: Framing, input: &[u8]) -> Result<Option<Self>, RequestError> {
        let mut fields = Fields(input);
        let Some(magic) = fields.u32() else { return Ok(None) };
        let extended = framing == Framing::Extended;
        let expected = if extended { EXTENDED_REQUEST_MAGIC } else { REQUEST_MAGIC };
        if magic != expected {
            return Err(RequestError::Magic { magic, expected });
        }
        let mut read = || {
            let flags = fields.u16()?;
            let kind = fields.u16()?;
            let cookie = fields.u64()?;
            let offset = fields.u64()?;
            let len = if extended { fields.u64()? } else { u64::from(fields.u32()?) };
            Some((flags, kind, cookie, offset, len))
        };
        let Some((flags, kind, cookie, offset, len)) = read() else { return Ok(None) };
        // A write always has a payload: QEMU 10.0 omits the flag that extended headers require.
        let has_payload = kind == command::WRITE || (extended && flags & flag::PAYLOAD_LEN != 0);
        let payload_len = if has_payload { len } else { 0 };
        if payload_len > u64::from(NBD_PAYLOAD_BYTES_MAX) {
            return Err(RequestError::PayloadTooLong { len });
        }
        let payload_len = usize::try_from(payload_len).expect("it was bounded");
        Ok(Some(Self { flags, kind, cookie, offset, len, payload_len }))
    }
}

/// A validated request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    /// Read.
    Read {
        /// Byte offset in the export.
        offset: u64,
        /// Bytes; at most `NBD_PAYLOAD_BYTES_MAX`.
        len: u32,
        /// Whether the data must come in one chunk.
        one_chunk: bool,
    },
    /// Write the payload.
    Write {
        /// Byte offset in the export.
        offset: u64,
    },
    /// Flush. Answered writes are already durable.
    Flush,
    /// Discard.
    Trim {
        /// Byte offset in the export.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Make the range read as zeros.
    WriteZeroes {
        /// Byte offset in the export.
        offset: u64,
        /// Length in bytes.
        len: u64,
        /// Whether the zeros must be allocated (NO_HOLE).
        allocate: bool,
    },
    /// Read ahead.
    Cache {
        /// Byte offset in the export.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Report allocated or changed ranges.
    BlockStatus {
        /// Byte offset in the export.
        offset: u64,
        /// Length in bytes.
        len: u64,
        /// Return a single extent, no longer than the request (REQ_ONE).
        one: bool,
        /// The contexts to report; at least one.
        contexts: Contexts,
    },
    /// Answer the requests in flight and close.
    Disconnect,
}

/// Why a request is refused. The connection stays open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestRefusal {
    /// The NBD error code.
    pub errno: Errno,
    /// A human-readable message, sent with structured and extended replies.
    pub reason: &'static str,
}

const fn refuse<T>(errno: Errno, reason: &'static str) -> Result<T, RequestRefusal> {
    Err(RequestRefusal { errno, reason })
}

/// Validates a request against what the connection negotiated.
pub fn check(header: &RequestHeader, agreed: &Agreement) -> Result<Command, RequestRefusal> {
    if header.kind == command::DISC {
        return Ok(Command::Disconnect);
    }
    check_flags(header, agreed)?;
    let RequestHeader { offset, len, .. } = *header;
    let has = |bit| header.flags & bit != 0;
    if header.kind == command::FLUSH {
        if (offset, len) != (0, 0) {
            return refuse(Errno::Inval, "a flush must not have a range");
        }
        return Ok(Command::Flush);
    }
    let writes = matches!(header.kind, command::WRITE | command::TRIM | command::WRITE_ZEROES);
    if writes && agreed.read_only {
        return refuse(Errno::Perm, "the export is read-only");
    }
    check_range(header, agreed)?;
    match header.kind {
        command::READ => match u32::try_from(len) {
            Ok(len) if len <= NBD_PAYLOAD_BYTES_MAX => {
                Ok(Command::Read { offset, len, one_chunk: has(flag::DF) })
            }
            _ => refuse(Errno::Overflow, "longer than the maximum payload"),
        },
        command::WRITE => Ok(Command::Write { offset }),
        command::TRIM => Ok(Command::Trim { offset, len }),
        command::CACHE => Ok(Command::Cache { offset, len }),
        command::WRITE_ZEROES if has(flag::NO_HOLE) && has(flag::FAST_ZERO) => {
            refuse(Errno::NotSup, "zeros without a hole are written like data")
        }
        command::WRITE_ZEROES => {
            Ok(Command::WriteZeroes { offset, len, allocate: has(flag::NO_HOLE) })
        }
        command::BLOCK_STATUS => Ok(Command::BlockStatus {
            offset,
            len,
            one: has(flag::REQ_ONE),
            contexts: agreed.contexts,
        }),
        _ => refuse(Errno::Inval, "unknown command"),
    }
}

/// Checks the flags, and that the command's prerequisites were negotiated.
fn check_flags(header: &RequestHeader, agreed: &Agreement) -> Result<(), RequestRefusal> {
    let own = match header.kind {
        command::READ if agreed.framing != Framing::Simple => flag::DF,
        command::WRITE if agreed.framing == Framing::Extended => flag::PAYLOAD_LEN,
        command::WRITE_ZEROES => flag::NO_HOLE | flag::FAST_ZERO,
        command::BLOCK_STATUS => flag::REQ_ONE,
        command::READ | command::WRITE | command::FLUSH | command::TRIM | command::CACHE => 0,
        _ => return refuse(Errno::Inval, "unknown command"),
    };
    if header.flags & !(own | flag::FUA) != 0 {
        return refuse(Errno::Inval, "invalid flag for this command");
    }
    if header.kind == command::BLOCK_STATUS && agreed.contexts.is_empty() {
        return refuse(Errno::Inval, "no metadata context was negotiated");
    }
    Ok(())
}

/// Checks that the range is non-empty and inside the export.
fn check_range(header: &RequestHeader, agreed: &Agreement) -> Result<(), RequestRefusal> {
    if header.len == 0 {
        return refuse(Errno::Inval, "an empty range");
    }
    let is_inside =
        header.offset.checked_add(header.len).is_some_and(|end| end <= agreed.size_bytes);
    if !is_inside {
        let grows = matches!(header.kind, command::WRITE | command::WRITE_ZEROES);
        let errno = if grows { Errno::NoSpc } else { Errno::Inval };
        return refuse(errno, "beyond the end of the export");
    }
    Ok(())
}
