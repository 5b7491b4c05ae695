//! The bytes that a network front end has yet to send, as buffers for vectored writes.
//!
//! Invariants: data is queued, never copied. Consecutive headers share a buffer.

use crate::block_device::ReadPiece;
use bytes::{Buf, Bytes, BytesMut};
use std::collections::VecDeque;
use std::io::IoSlice;

/// Fills holes that must be sent as data.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
/// Headers are carved from buffers of this size: about one allocation per hundred replies.
const HEADS_BYTES: usize = 4096;
/// Free space to ensure before encoding a header.
const HEAD_BYTES_MAX: usize = 64;
/// Buffers given to one vectored write.
const SLICES_MAX: usize = 64;

/// The unsent bytes of one connection.
#[derive(Debug, Default)]
pub struct SendQueue {
    /// Headers not yet in the queue.
    heads: BytesMut,
    queue: VecDeque<Bytes>,
    bytes: usize,
}

impl SendQueue {
    /// Bytes not yet sent.
    pub fn bytes(&self) -> usize {
        self.bytes + self.heads.len()
    }

    /// A copy of the bytes not yet sent.
    pub fn unsent(&self) -> Vec<u8> {
        let parts = self.queue.iter().map(|part| &part[..]).chain([&self.heads[..]]);
        parts.collect::<Vec<_>>().concat()
    }

    /// The end of the queue, to append a header to.
    #[inline]
    pub fn heads(&mut self) -> &mut BytesMut {
        if self.heads.capacity() - self.heads.len() < HEAD_BYTES_MAX {
            self.heads.reserve(HEADS_BYTES);
        }
        &mut self.heads
    }

    /// Appends data. `inspect` sees all its bytes in order, for example to compute a checksum.
    pub fn push(&mut self, piece: ReadPiece, mut inspect: impl FnMut(&[u8])) {
        self.finish_piece();
        match piece {
            ReadPiece::Data(bytes) => {
                inspect(&bytes);
                self.enqueue(bytes);
            }
            ReadPiece::Zeros(len) => {
                let mut left = len as usize;
                while left > 0 {
                    let zeros = &ZEROS[..left.min(ZEROS.len())];
                    inspect(zeros);
                    self.enqueue(Bytes::from_static(zeros));
                    left -= zeros.len();
                }
            }
        }
    }

    fn enqueue(&mut self, bytes: Bytes) {
        if !bytes.is_empty() {
            self.bytes += bytes.len();
            self.queue.push_back(bytes);
        }
    }

    fn finish_piece(&mut self) {
        if !self.heads.is_empty() {
            let heads = self.heads.split().freeze();
            self.enqueue(heads);
        }
    }

    /// The first buffers, for a vectored write.
    pub fn slices(&mut self) -> smallvec::SmallVec<[IoSlice<'_>; SLICES_MAX]> {
        self.finish_piece();
        self.queue.iter().take(SLICES_MAX).map(|bytes| IoSlice::new(bytes)).collect()
    }

    /// Removes `bytes` sent bytes from the front of the queue.
    pub fn sent(&mut self, bytes: usize) {
        let mut left = bytes;
        while let Some(first) = self.queue.front_mut().filter(|_| left > 0) {
            let part = left.min(first.len());
            first.advance(part);
            left -= part;
            self.bytes -= part;
            if first.is_empty() {
                self.queue.pop_front();
            }
        }
    }

    /// Discards unsent replies, once the client is gone.
    pub fn clear(&mut self) {
        self.heads.clear();
        self.queue.clear();
        self.bytes = 0;
    }
}
