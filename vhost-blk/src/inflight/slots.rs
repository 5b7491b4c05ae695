//! Which entry of an in-flight record notes which chain, for a ring that has more entries than the
//! record.
//!
//! Used by [`super::QueueRecord`] alone; it keeps no shared memory, which says the same.
//! Invariants: an entry is free or notes one chain; a chain has at most one entry; heads that the
//! ring does not have get none.

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Slots {
    /// The entry of each head of the ring.
    of_head: Vec<Option<u16>>,
    free: Vec<u16>,
}

impl Slots {
    /// For a ring of `ring_size` entries; no entry of the record is known yet.
    pub(super) fn new(ring_size: u16) -> Self {
        Self { of_head: vec![None; usize::from(ring_size)], free: Vec::new() }
    }

    /// `entry`, which was not known, notes nothing.
    pub(super) fn free(&mut self, entry: u16) {
        self.free.push(entry);
    }

    /// `entry`, which was not known, notes the chain with this head; false if the ring has none or
    /// another entry notes it.
    pub(super) fn occupy(&mut self, entry: u16, head: u16) -> bool {
        let place = self.of_head.get_mut(usize::from(head)).filter(|place| place.is_none());
        place.is_some_and(|place| place.replace(entry).is_none())
    }

    /// The entry for a chain that is taken: its own if the guest has published it twice, or a free
    /// one.
    pub(super) fn claim(&mut self, head: u16) -> Option<u16> {
        let place = self.of_head.get_mut(usize::from(head))?;
        if place.is_none() {
            *place = self.free.pop();
        }
        *place
    }

    /// The entry of a chain.
    pub(super) fn of(&self, head: u16) -> Option<u16> {
        self.of_head.get(usize::from(head)).copied().flatten()
    }

    /// The chain is answered: its entry is free.
    pub(super) fn release(&mut self, head: u16) {
        self.free.extend(self.of_head.get_mut(usize::from(head)).and_then(Option::take));
    }
}
