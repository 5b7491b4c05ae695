//! Memory of large frames, used again and again.
//!
//! An allocator gives so much memory back to the system and then gets it anew, page by page and
//! zeroed; and what was in use a moment ago is still in the CPU's cache, so the one that was given
//! back last is taken first. One store for the process, as frames often end on another thread than
//! they began on. Invariant: it keeps at most [`FRAME_MEMORY_KEPT_BYTES`].

use ogee_common::limits::FRAME_MEMORY_KEPT_BYTES;
use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Lengths are rounded up to this, so that frames of nearly the same length can follow each other.
const UNIT_BYTES: usize = 64 << 10;
/// Memory of more than so many times the length that is needed stays for others.
const EXCESS_MAX: usize = 4;

static KEPT: Mutex<Kept> = Mutex::new(Kept { bytes: 0, memory: Vec::new() });

#[derive(Debug)]
struct Kept {
    bytes: usize,
    memory: Vec<Box<[u8]>>,
}

fn kept() -> MutexGuard<'static, Kept> {
    KEPT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A buffer of a fixed length that holds anything at first. It goes back when it is dropped.
#[derive(Debug)]
pub(super) struct Buffer {
    memory: Box<[u8]>,
    len: usize,
}

impl Buffer {
    /// A buffer of `len` bytes.
    pub(super) fn take(len: usize) -> Self {
        let fits = len..=len.next_multiple_of(UNIT_BYTES) * EXCESS_MAX;
        let mut kept = kept();
        let found = kept
            .memory
            .iter()
            .rposition(|memory| fits.contains(&memory.len()))
            .map(|at| kept.memory.remove(at));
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
        let mut kept = kept();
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
