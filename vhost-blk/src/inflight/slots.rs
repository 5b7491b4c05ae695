//! Maps chain heads to entries of an in-flight record, for rings larger than the record.
//!
//! This is [`super::QueueRecord`]'s private index of the shared memory. Invariants: an entry is
//! free or records one chain; a chain has at most one entry; out-of-range heads get none.

#[derive(Debug)]
pub(super) struct Slots {
    /// The entry of each head of the ring.
    of_head: Vec<Option<u16>>,
    free: Vec<u16>,
}

impl Slots {
    /// Starts with no entries. Recovery adds each one through `free` or `occupy`.
    pub(super) fn new(ring_size: u16) -> Self {
        Self { of_head: vec![None; usize::from(ring_size)], free: Vec::new() }
    }

    /// Adds an unused entry.
    pub(super) fn free(&mut self, entry: u16) {
        self.free.push(entry);
    }

    /// Adds an entry that records `head`. Returns false if `head` is out of range or already has an
    /// entry.
    pub(super) fn occupy(&mut self, entry: u16, head: u16) -> bool {
        let slot = self.of_head.get_mut(usize::from(head)).filter(|slot| slot.is_none());
        slot.is_some_and(|slot| slot.replace(entry).is_none())
    }

    /// Assigns a free entry to `head`. If the guest published the head twice, it keeps its entry.
    pub(super) fn allocate(&mut self, head: u16) -> Option<u16> {
        let slot = self.of_head.get_mut(usize::from(head))?;
        if slot.is_none() {
            *slot = self.free.pop();
        }
        *slot
    }

    pub(super) fn of(&self, head: u16) -> Option<u16> {
        self.of_head.get(usize::from(head)).copied().flatten()
    }

    /// Frees the entry of an answered chain.
    pub(super) fn release(&mut self, head: u16) {
        self.free.extend(self.of_head.get_mut(usize::from(head)).and_then(Option::take));
    }
}
