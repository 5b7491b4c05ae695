//! [`FrameReader`]: cuts a byte stream into frames.
//!
//! Many small frames come with one read and share its buffer. A large one is read into memory of
//! its own, right where it stays: otherwise the part that came with the frame before it would have
//! to be copied out of that one's buffer, half of it on average. So behind a large frame little is
//! asked for, a header and what small frames may follow. Invariants: a header is believed, and its
//! length allocated, only after its CRC; the head's CRC is checked before the frame is handed on;
//! the payload is **not** checked here.

use super::buffers::Buffer;
use super::codec::DecodeError;
use super::frame::{Frame, HEADER_BYTES, Header};
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::checksum::crc32c;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Asked from the socket at once: many small frames.
const READ_BYTES: usize = 128 << 10;
/// The same behind a large frame: of the next one, if it is large too, no more than this is copied.
const READ_BYTES_BEHIND_LARGE: usize = 4 << 10;
/// Bodies from this length on have memory of their own.
const LARGE_BYTES: usize = 32 << 10;

/// A large frame that is being received.
#[derive(Debug)]
struct Large {
    header: Header,
    body: Buffer,
    filled: usize,
}

/// What lies in the buffer.
enum Next {
    Frame(Frame),
    /// The beginning of a large one, which has left the buffer.
    Large(Large),
    /// At least so many bytes are missing.
    Missing(usize),
}

/// See the module's documentation.
#[derive(Debug)]
pub struct FrameReader<R> {
    stream: R,
    /// Received, and not yet part of a frame.
    buffer: BytesMut,
    large: Option<Large>,
    /// What the next read into the buffer asks for.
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

    /// The next frame, or `None` when the peer closed between two frames. A call that is dropped
    /// loses nothing.
    ///
    /// # Errors
    /// Errors of the socket; `InvalidData` with a [`DecodeError`] inside for bytes that are no
    /// frame. The connection is of no use afterwards.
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
                return checked(Frame { header, body: Bytes::from_owner(body) })
                    .map(Some)
                    .map_err(invalid);
            }
            match self.cut().map_err(invalid)? {
                Next::Frame(frame) => {
                    self.read_bytes = READ_BYTES;
                    return Ok(Some(frame));
                }
                Next::Large(large) => self.large = Some(large),
                Next::Missing(missing) => {
                    let wanted = self.read_bytes.max(missing);
                    // A buffer that is nearly used up serves one more read; a new one costs a copy
                    // of what is left in it.
                    self.buffer.reserve(missing.max(wanted / 4));
                    if self.stream.read_buf(&mut (&mut self.buffer).limit(wanted)).await? == 0 {
                        return if self.buffer.is_empty() {
                            Ok(None)
                        } else {
                            Err(io::ErrorKind::UnexpectedEof.into())
                        };
                    }
                }
            }
        }
    }

    fn cut(&mut self) -> Result<Next, DecodeError> {
        let Some(head) = self.buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(Next::Missing(HEADER_BYTES - self.buffer.len()));
        };
        let header = Header::decode(head)?;
        let total = HEADER_BYTES + header.body_len();
        if self.buffer.len() >= total {
            let body = self.buffer.split_to(total).freeze().slice(HEADER_BYTES..);
            return checked(Frame { header, body }).map(Next::Frame);
        }
        if header.body_len() < LARGE_BYTES {
            return Ok(Next::Missing(total - self.buffer.len()));
        }
        let begun = &self.buffer[HEADER_BYTES..];
        let filled = begun.len();
        let mut body = Buffer::take(header.body_len());
        body[..filled].copy_from_slice(begun);
        self.buffer.clear();
        Ok(Next::Large(Large { header, body, filled }))
    }
}

fn checked(frame: Frame) -> Result<Frame, DecodeError> {
    if crc32c(frame.head()) == frame.header.head_crc {
        Ok(frame)
    } else {
        Err(DecodeError::Checksum("head"))
    }
}
