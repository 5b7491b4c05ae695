//! [`FrameReader`]: splits a byte stream into frames.
//!
//! Small frames arrive many per read and share a buffer. A large frame is read directly into its
//! own buffer. Any part of it that arrived with the previous frame must be copied, and with full
//! reads that would be half on average. So the read after a large frame is short.
//!
//! Invariants: a header's CRC is checked before its length is used to allocate. The operation
//! header's CRC is checked before the frame is returned. The payload is **not** checked here.

use super::buffers::Buffer;
use super::codec::DecodeError;
use super::frame::{Frame, FrameHeader, HEADER_BYTES};
use bytes::{BufMut, BytesMut};
use ogee_common::checksum::crc32c;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Normal read size, and the size of a buffer: enough for many small frames.
const READ_BYTES: usize = 64 << 10;
/// A buffer is used until less than this is free.
const ROOM_BYTES_MIN: usize = 8 << 10;
/// Read size after a large frame. If the next frame is large too, at most this much is copied.
const READ_BYTES_BEHIND_LARGE: usize = 4 << 10;
/// Bodies of at least this length get their own buffer.
const LARGE_BYTES: usize = 32 << 10;

const _: () = assert!(HEADER_BYTES + LARGE_BYTES + ROOM_BYTES_MIN <= READ_BYTES);

/// A large frame that is being received.
#[derive(Debug)]
struct Large {
    header: FrameHeader,
    body: Buffer,
    filled: usize,
}

enum ParseStep {
    Frame(Frame),
    /// The start of a large frame, now moved out of the buffer.
    Large(Large),
    /// At least this many more bytes are needed.
    Missing(usize),
}

/// Reads frames from a byte stream.
#[derive(Debug)]
pub struct FrameReader<R> {
    stream: R,
    /// Received, and not yet part of a frame.
    buffer: BytesMut,
    large: Option<Large>,
    /// Size of the next read into the buffer.
    read_bytes: usize,
}

fn invalid(error: DecodeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Reads frames from `stream`.
    pub fn new(stream: R) -> Self {
        Self { stream, buffer: BytesMut::new(), large: None, read_bytes: READ_BYTES }
    }

    /// The next frame, or `None` if the peer closed between two frames. Cancellation-safe.
    ///
    /// # Errors
    /// Socket errors, or `InvalidData` wrapping a [`DecodeError`] for a malformed frame. The
    /// connection is unusable afterwards.
    pub async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            if let Some(large) = &mut self.large {
                while large.filled < large.body.len() {
                    match self.stream.read(&mut large.body[large.filled..]).await? {
                        0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                        received => large.filled += received,
                    }
                }
            }
            if let Some(Large { header, body, .. }) = self.large.take() {
                self.read_bytes = READ_BYTES_BEHIND_LARGE;
                let frame = Frame { header, body: body.freeze() };
                return checked(frame).map(Some).map_err(invalid);
            }
            match self.cut().map_err(invalid)? {
                ParseStep::Frame(frame) => {
                    self.read_bytes = READ_BYTES;
                    return Ok(Some(frame));
                }
                ParseStep::Large(large) => self.large = Some(large),
                ParseStep::Missing(missing) => {
                    if !self.receive(missing).await? {
                        return Ok(None);
                    }
                }
            }
        }
    }

    /// The body bytes of the next frame, before any memory is taken for them; 0 if the peer has
    /// closed. Call it between two frames. Fails as [`FrameReader::next`] does.
    pub async fn next_body_len(&mut self) -> io::Result<usize> {
        loop {
            if let Some(bytes) = self.buffer.first_chunk::<HEADER_BYTES>() {
                return Ok(FrameHeader::decode(bytes).map_err(invalid)?.body_len());
            }
            if !self.receive(HEADER_BYTES - self.buffer.len()).await? {
                return Ok(0);
            }
        }
    }

    /// Reads into the buffer once. Returns `false` if the peer closed between two frames.
    async fn receive(&mut self, missing: usize) -> io::Result<bool> {
        let wanted = self.read_bytes.max(missing);
        self.make_room(missing);
        match self.stream.read_buf(&mut (&mut self.buffer).limit(wanted)).await? {
            0 if !self.buffer.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
            received => Ok(received > 0),
        }
    }

    /// Makes room for at least `missing` bytes. A small frame keeps its whole buffer allocated, and
    /// the Raft log keeps frames for a long time. To avoid wasting memory, later frames fill up the
    /// same buffer, even if each arrives in a separate read.
    fn make_room(&mut self, missing: usize) {
        let begun = self.buffer.len();
        // If no frame refers to the buffer any more, reuse it from its start, which is in the CPU
        // cache. Otherwise use what is left of it, or allocate a new one.
        if !(self.buffer.try_reclaim(READ_BYTES - begun)
            || self.buffer.capacity() - begun >= missing.max(ROOM_BYTES_MIN))
        {
            let full = std::mem::replace(&mut self.buffer, BytesMut::with_capacity(READ_BYTES));
            self.buffer.extend_from_slice(&full);
        }
    }

    fn cut(&mut self) -> Result<ParseStep, DecodeError> {
        let Some(bytes) = self.buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(ParseStep::Missing(HEADER_BYTES - self.buffer.len()));
        };
        let header = FrameHeader::decode(bytes)?;
        let total = HEADER_BYTES + header.body_len();
        if self.buffer.len() >= total {
            let body = self.buffer.split_to(total).freeze().slice(HEADER_BYTES..);
            return checked(Frame { header, body }).map(ParseStep::Frame);
        }
        if header.body_len() < LARGE_BYTES {
            return Ok(ParseStep::Missing(total - self.buffer.len()));
        }
        let begun = &self.buffer[HEADER_BYTES..];
        let filled = begun.len();
        let mut body = Buffer::take(header.body_len());
        body[..filled].copy_from_slice(begun);
        self.buffer.clear();
        Ok(ParseStep::Large(Large { header, body, filled }))
    }
}

fn checked(frame: Frame) -> Result<Frame, DecodeError> {
    if crc32c(frame.op_header()) == frame.header.op_header_crc {
        Ok(frame)
    } else {
        Err(DecodeError::Checksum("operation header"))
    }
}
