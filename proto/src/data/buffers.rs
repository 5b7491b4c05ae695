//! Buffers for large frames. The largest come from the process's [`FrameArena`], if it has one with
//! room. The others come from a pool, which by default keeps up to `FRAME_MEMORY_KEPT_BYTES`.
//!
//! The allocator would return buffers this large to the kernel and fault them in again, zeroed,
//! page by page. The pool is LIFO, because a recently used buffer is still in the CPU cache. It is
//! process-wide, because one thread often frees a frame that another allocated.
//!
//! A large buffer ends at a page boundary. The data of a write is last in its frame, so whole
//! pages of data are aligned for direct IO.

use super::arena::FrameArena;
use bytes::{Bytes, BytesMut};
use ogee_common::checksum::PAGE;
use ogee_common::limits::WAL_CACHE_BYTES;
use parking_lot::Mutex;
use std::ops::{Deref, DerefMut, Range};

/// Size of a process's buffer pool for large frames: enough for a few deep queues of 128 KiB
/// requests.
const FRAME_MEMORY_KEPT_BYTES: usize = 16 << 20;
/// Size of that pool in a chunkserver, which frees what it has not used for two seconds. Its log
/// holds up to `WAL_CACHE_BYTES` of frames for a slow follower, and releases them in bursts.
const FRAME_MEMORY_TENDED_BYTES: usize = WAL_CACHE_BYTES;

/// Shorter buffers come from the allocator.
const POOLED_BYTES_MIN: usize = 32 << 10;
/// Lengths are rounded up to this, so that frames of similar length can reuse a buffer.
const UNIT_BYTES: usize = 64 << 10;
/// A pooled buffer is skipped if it is more than this many times larger than needed.
const EXCESS_MAX: usize = 4;
/// Frames shorter than this are not allocated from the arena. The Raft log caches small frames for
/// a long time, and each could keep a whole huge page allocated. By default they are not written
/// with direct IO, so they would gain nothing.
const ARENA_BYTES_MIN: usize = 256 << 10;

static KEPT: Mutex<BufferPool> = Mutex::new(BufferPool::EMPTY);

struct BufferPool {
    arena: Option<FrameArena>,
    bytes: usize,
    /// Oldest first.
    memory: Vec<BytesMut>,
    /// The number of buffers at the start of `memory` that have not been used since the last
    /// [`release_idle_frames`].
    idle: usize,
}

impl BufferPool {
    const EMPTY: Self = Self { arena: None, bytes: 0, memory: Vec::new(), idle: 0 };

    /// Memory that can hold `len` bytes before a page boundary.
    fn take(&mut self, len: usize) -> Option<BytesMut> {
        let arena = self.arena.as_mut().filter(|_| len >= ARENA_BYTES_MIN);
        arena.and_then(|arena| arena.take(len.next_multiple_of(PAGE))).or_else(|| {
            let fits = pooled_size(len)..=pooled_size(len) * EXCESS_MAX;
            let at = self.memory.iter().rposition(|memory| fits.contains(&memory.len()))?;
            self.idle -= usize::from(at < self.idle);
            self.bytes -= self.memory[at].len();
            Some(self.memory.remove(at))
        })
    }

    /// Keeps `memory`, or returns it to be freed outside the lock.
    fn put(&mut self, memory: BytesMut) -> Option<BytesMut> {
        let limit =
            if self.arena.is_some() { FRAME_MEMORY_TENDED_BYTES } else { FRAME_MEMORY_KEPT_BYTES };
        match &mut self.arena {
            Some(arena) if arena.owns(&memory) => arena.put(memory),
            _ if self.bytes + memory.len() > limit => return Some(memory),
            _ => {
                self.bytes += memory.len();
                self.memory.push(memory);
            }
        }
        None
    }

    /// Removes the pooled buffers that were not used since the last call.
    fn take_idle(&mut self) -> Vec<BytesMut> {
        let taken: Vec<_> = self.memory.drain(..self.idle).collect();
        self.bytes -= taken.iter().map(BytesMut::len).sum::<usize>();
        self.idle = self.memory.len();
        taken
    }
}

const fn pooled_size(len: usize) -> usize {
    (len + PAGE).next_multiple_of(UNIT_BYTES)
}

/// Gives this process an arena for large frames, unless it has one. `memory` must return whole,
/// aligned huge pages. The pool then grows up to `FRAME_MEMORY_TENDED_BYTES`, so call
/// [`release_idle_frames`] periodically.
pub fn use_frame_arena(memory: impl FnOnce() -> BytesMut) {
    KEPT.lock().arena.get_or_insert_with(|| FrameArena::new(memory()));
}

/// Calls `release` for the memory of arena and pool that was not used since the last call.
pub fn release_idle_frames(mut release: impl FnMut(&mut [u8])) {
    let idle = KEPT.lock().take_idle();
    idle.into_iter().for_each(|mut memory| release(&mut memory));
    if let Some(arena) = &mut KEPT.lock().arena {
        arena.release_idle(release);
    }
}

/// A fixed-length buffer with arbitrary initial content. That may be another tenant's data, so
/// overwrite all of it. Its memory is reused after the drop.
#[derive(Debug)]
pub struct Buffer {
    memory: BytesMut,
    used: Range<usize>,
}

impl Buffer {
    /// A buffer of `len` bytes. From 32 KiB on, it ends at a page boundary.
    pub fn take(len: usize) -> Self {
        if len < POOLED_BYTES_MIN {
            return Self { memory: BytesMut::zeroed(len), used: 0..len };
        }
        let found = KEPT.lock().take(len);
        Self::within(found.unwrap_or_else(|| BytesMut::zeroed(pooled_size(len))), len)
    }

    fn within(memory: BytesMut, len: usize) -> Self {
        let start = (memory.as_ptr().addr() + len).wrapping_neg() % PAGE;
        Self { memory, used: start..start + len }
    }

    /// Copies a short buffer if necessary, so that it also ends at a page boundary.
    pub fn align(&mut self) {
        if !self.as_ptr_range().end.addr().is_multiple_of(PAGE) {
            let mut moved = Self::within(BytesMut::zeroed(self.len() + PAGE), self.len());
            moved.copy_from_slice(self);
            *self = moved;
        }
    }

    /// Makes it immutable and shared, without a copy.
    pub fn freeze(mut self) -> Bytes {
        if self.is_pooled() {
            Bytes::from_owner(self)
        } else {
            std::mem::take(&mut self.memory).freeze().slice(self.used.clone())
        }
    }

    fn is_pooled(&self) -> bool {
        self.used.len() >= POOLED_BYTES_MIN
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.is_pooled() {
            let _surplus = KEPT.lock().put(std::mem::take(&mut self.memory));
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

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::limits::HUGE_PAGE_BYTES;

    #[test]
    fn a_buffer_of_any_length_can_be_aligned_and_keeps_its_bytes() {
        for len in [1, PAGE, POOLED_BYTES_MIN - PAGE, POOLED_BYTES_MIN, ARENA_BYTES_MIN] {
            let mut buffer = Buffer::take(len);
            buffer.fill(7);
            buffer.align();
            assert!(buffer.as_ptr_range().end.addr().is_multiple_of(PAGE));
            assert!(buffer.freeze() == vec![7; len]);
        }
    }

    #[test]
    fn the_pool_stands_in_while_the_arena_is_full() {
        let arena = Some(FrameArena::new(BytesMut::zeroed(HUGE_PAGE_BYTES)));
        let mut pool = BufferPool { arena, ..BufferPool::EMPTY };
        let len = HUGE_PAGE_BYTES / 2 + 1;
        assert!(pool.put(BytesMut::zeroed(pooled_size(len))).is_none());
        for _ in 0..2 {
            let taken: Vec<_> = std::iter::from_fn(|| pool.take(len)).collect();
            let sizes: Vec<_> = taken.iter().map(BytesMut::len).collect();
            assert_eq!(sizes, [len.next_multiple_of(PAGE), pooled_size(len)]);
            assert!(taken.into_iter().all(|memory| pool.put(memory).is_none()));
        }
        assert!(pool.put(BytesMut::zeroed(FRAME_MEMORY_TENDED_BYTES)).is_some(), "too much");
        assert_eq!([pool.take_idle().len(), pool.take_idle().len(), pool.bytes], [0, 1, 0]);
        assert!(pool.take(ARENA_BYTES_MIN - 1).is_none(), "too short for the arena");
    }
}
