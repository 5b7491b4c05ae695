//! A pool of buffers for large frames, limited to [`FRAME_MEMORY_KEPT_BYTES`].
//!
//! The allocator would return buffers this large to the kernel and fault them in again, zeroed,
//! page by page. The pool is LIFO, because a recently used buffer is still in the CPU cache. It is
//! process-wide, because one thread often frees a frame that another allocated.

use ogee_common::limits::FRAME_MEMORY_KEPT_BYTES;
use parking_lot::Mutex;
use std::ops::{Deref, DerefMut};

/// Lengths are rounded up to this, so that frames of similar length can reuse a buffer.
const UNIT_BYTES: usize = 64 << 10;
/// A pooled buffer is skipped if it is more than this many times larger than needed.
const EXCESS_MAX: usize = 4;

static KEPT: Mutex<BufferPool> = Mutex::new(BufferPool { bytes: 0, memory: Vec::new() });

#[derive(Debug)]
struct BufferPool {
    bytes: usize,
    memory: Vec<Box<[u8]>>,
}

/// A fixed-length buffer with arbitrary initial content. Returns to the pool on drop.
#[derive(Debug)]
pub(super) struct Buffer {
    memory: Box<[u8]>,
    len: usize,
}

impl Buffer {
    pub(super) fn take(len: usize) -> Self {
        let fits = len..=len.next_multiple_of(UNIT_BYTES) * EXCESS_MAX;
        let mut kept = KEPT.lock();
        let found = kept.memory.iter().rposition(|memory| fits.contains(&memory.len()));
        let found = found.map(|at| kept.memory.remove(at));
        kept.bytes -= found.as_ref().map_or(0, |memory| memory.len());
        drop(kept);
        let memory =
            found.unwrap_or_else(|| vec![0; len.next_multiple_of(UNIT_BYTES)].into_boxed_slice());
        Self { memory, len }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let memory = std::mem::take(&mut self.memory);
        let mut kept = KEPT.lock();
        if kept.bytes + memory.len() <= FRAME_MEMORY_KEPT_BYTES {
            kept.bytes += memory.len();
            kept.memory.push(memory);
        }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.len]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}
