//! A pool of buffers for large frames, by default up to [`FRAME_MEMORY_KEPT_BYTES`].
//!
//! The allocator would return buffers this large to the kernel and fault them in again, zeroed,
//! page by page. The pool is LIFO, because a recently used buffer is still in the CPU cache. It is
//! process-wide, because one thread often frees a frame that another allocated.
//!
//! A buffer ends at a page boundary. The data of a write is last in its frame, so whole pages of
//! data are aligned for direct IO.

use ogee_common::checksum::PAGE;
use ogee_common::limits::{FRAME_MEMORY_KEPT_BYTES, FRAME_MEMORY_TENDED_BYTES};
use parking_lot::Mutex;
use std::ops::{Deref, DerefMut, Range};

/// Lengths are rounded up to this, so that frames of similar length can reuse a buffer.
const UNIT_BYTES: usize = 64 << 10;
/// A pooled buffer is skipped if it is more than this many times larger than needed.
const EXCESS_MAX: usize = 4;

static KEPT: Mutex<BufferPool> =
    Mutex::new(BufferPool { bytes: 0, memory: Vec::new(), idle: 0, is_tended: false });

#[derive(Debug)]
struct BufferPool {
    bytes: usize,
    /// Oldest first.
    memory: Vec<Box<[u8]>>,
    /// So many of the oldest were not used since the last [`take_idle_buffers`].
    idle: usize,
    /// Somebody calls that function.
    is_tended: bool,
}

/// Removes the pooled buffers of large frames that were not used since the last call. Once a
/// process calls this, its pool grows up to [`FRAME_MEMORY_TENDED_BYTES`].
pub fn take_idle_buffers() -> Vec<Box<[u8]>> {
    let mut kept = KEPT.lock();
    let BufferPool { bytes, memory, idle, is_tended } = &mut *kept;
    let taken: Vec<_> = memory.drain(..*idle).collect();
    *bytes -= taken.iter().map(|memory| memory.len()).sum::<usize>();
    (*idle, *is_tended) = (memory.len(), true);
    taken
}

/// A fixed-length buffer with arbitrary initial content. Returns to the pool on drop.
#[derive(Debug)]
pub(super) struct Buffer {
    memory: Box<[u8]>,
    used: Range<usize>,
}

impl Buffer {
    pub(super) fn take(len: usize) -> Self {
        let size = (len + PAGE).next_multiple_of(UNIT_BYTES);
        let fits = size..=size * EXCESS_MAX;
        let mut kept = KEPT.lock();
        let found = kept.memory.iter().rposition(|memory| fits.contains(&memory.len()));
        kept.idle -= usize::from(found.is_some_and(|at| at < kept.idle));
        let found = found.map(|at| kept.memory.remove(at));
        kept.bytes -= found.as_ref().map_or(0, |memory| memory.len());
        drop(kept);
        let memory = found.unwrap_or_else(|| vec![0; size].into_boxed_slice());
        let start = (memory.as_ptr().addr() + len).wrapping_neg() % PAGE;
        Self { memory, used: start..start + len }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let memory = std::mem::take(&mut self.memory);
        let mut kept = KEPT.lock();
        let limit =
            if kept.is_tended { FRAME_MEMORY_TENDED_BYTES } else { FRAME_MEMORY_KEPT_BYTES };
        if kept.bytes + memory.len() <= limit {
            kept.bytes += memory.len();
            kept.memory.push(memory);
        }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.used.clone()]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.used.clone()]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}
