//! [`FrameArena`]: one block of memory that is cut into buffers for large frames (ADR 0025).
//!
//! A buffer comes from the lowest free address that fits. So buffers share huge pages, and the
//! upper ones fall idle. Invariant: each byte belongs to one buffer or to one free extent, and only
//! free bytes are released. `BytesMut` enforces both.

use bytes::BytesMut;
use ogee_common::limits::HUGE_PAGE_BYTES;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HugePageUse {
    /// The huge page has been returned to the kernel, or was never used, so it takes no memory.
    Released,
    /// No buffer in this huge page has been freed since the last [`FrameArena::release_idle`].
    Idle,
    Recent,
}

pub(super) struct FrameArena {
    /// The address of the first huge page.
    start: usize,
    pages: Vec<HugePageUse>,
    /// The free extents, sorted by address. None is empty or adjacent to the next.
    free: Vec<BytesMut>,
}

fn address(extent: &[u8]) -> usize {
    extent.as_ptr().addr()
}

impl FrameArena {
    /// `memory` must consist of whole huge pages.
    pub(super) fn new(memory: BytesMut) -> Self {
        let pages = vec![HugePageUse::Released; memory.len() / HUGE_PAGE_BYTES];
        Self { start: address(&memory), pages, free: vec![memory] }
    }

    /// A buffer of `len` bytes (not 0) with arbitrary content, if there is room.
    pub(super) fn take(&mut self, len: usize) -> Option<BytesMut> {
        let at = self.free.iter().position(|extent| extent.len() >= len)?;
        let is_all = self.free[at].len() == len;
        Some(if is_all { self.free.remove(at) } else { self.free[at].split_to(len) })
    }

    /// Whether `buffer` came from [`Self::take`].
    pub(super) fn owns(&self, buffer: &[u8]) -> bool {
        (self.start..self.start + self.pages.len() * HUGE_PAGE_BYTES).contains(&address(buffer))
    }

    /// Takes back a buffer that it [owns](Self::owns).
    pub(super) fn put(&mut self, mut buffer: BytesMut) {
        let offset = address(&buffer) - self.start;
        let pages = offset / HUGE_PAGE_BYTES..(offset + buffer.len()).div_ceil(HUGE_PAGE_BYTES);
        self.pages[pages].fill(HugePageUse::Recent);
        // `unsplit` joins neighbours without a copy.
        let touches = |low: &[u8], high: &[u8]| address(low) + low.len() == address(high);
        let at = self.free.partition_point(|extent| address(extent) < address(&buffer));
        if self.free.get(at).is_some_and(|next| touches(&buffer, next)) {
            buffer.unsplit(self.free.remove(at));
        }
        match self.free[..at].last_mut() {
            Some(before) if touches(before, &buffer) => before.unsplit(buffer),
            _ => self.free.insert(at, buffer),
        }
    }

    /// Calls `release` once for each huge page that has been free since the last call.
    pub(super) fn release_idle(&mut self, mut release: impl FnMut(&mut [u8])) {
        for extent in &mut self.free {
            let offset = address(extent) - self.start;
            let first = offset.div_ceil(HUGE_PAGE_BYTES);
            let whole = extent.get_mut(first * HUGE_PAGE_BYTES - offset..).unwrap_or_default();
            let pages = whole.chunks_exact_mut(HUGE_PAGE_BYTES);
            for (page, state) in pages.zip(&mut self.pages[first..]) {
                match state {
                    HugePageUse::Recent => *state = HugePageUse::Idle,
                    HugePageUse::Idle => {
                        release(page);
                        *state = HugePageUse::Released;
                    }
                    HugePageUse::Released => {}
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;

    const BYTES: usize = 4 * HUGE_PAGE_BYTES;

    /// The numbers of the pages that one call releases.
    fn released(arena: &mut FrameArena) -> Vec<usize> {
        let start = arena.start;
        let mut pages = vec![];
        arena.release_idle(|page| pages.push((address(page) - start) / HUGE_PAGE_BYTES));
        pages
    }

    #[test]
    fn a_page_is_released_once_after_all_of_it_was_free_for_a_whole_round() {
        let mut arena = FrameArena::new(BytesMut::zeroed(BYTES));
        let sizes = [HUGE_PAGE_BYTES + 1, 1, HUGE_PAGE_BYTES];
        let [low, held, high] = sizes.map(|len| arena.take(len).expect("room"));
        arena.put(low);
        arena.put(high);
        assert_eq!(released(&mut arena), [0; 0]);
        let brief = arena.take(1).expect("room");
        arena.put(brief);
        assert_eq!(released(&mut arena), [2]);
        assert_eq!(released(&mut arena), [0]);
        arena.put(held);
        assert_eq!([(); 3].map(|()| released(&mut arena)), [vec![], vec![1], vec![]]);
    }

    proptest::proptest! {
        #[test]
        fn buffers_that_return_in_any_order_make_the_arena_whole(
            steps in vec((0..12_usize, 1..20_usize), 0..200),
        ) {
            let mut arena = FrameArena::new(BytesMut::zeroed(BYTES));
            let mut slots = vec![None; 12];
            for (slot, units) in steps {
                match slots[slot].take() {
                    Some(buffer) => arena.put(buffer),
                    None => slots[slot] = arena.take(units << 17),
                }
                assert!(slots[slot].iter().all(|new| arena.owns(new) && new.len() == units << 17));
                released(&mut arena);
            }
            slots.into_iter().flatten().for_each(|buffer| arena.put(buffer));
            assert_eq!(arena.take(BYTES).map(|all| address(&all)), Some(arena.start));
            assert!(arena.take(1).is_none() && !arena.owns(&[0]));
        }
    }
}
