//! Checks that the requests on one sector of one layer are linearizable.
//!
//! Used by `check.rs` and `snapshots.rs`; `mod.rs` describes the algorithm. A search state has:
//!
//! ```text
//!   value   the register's value
//!   fence   the highest attach epoch that has taken effect
//!   done    pending requests that have taken effect (a bit per slot)
//!   zeros   zeroings with an unknown outcome that were applied
//! ```
//!
//! Invariant: after each event, the state set covers every valid order, so an empty set means that
//! there is none. Two shortcuts lose no solution. A pending read that matches the value takes
//! effect at once, unless it would raise the fence. A zeroing with an unknown outcome is applied
//! only right before a read that needs it.

use std::collections::HashSet;

/// Limit per sector on pending requests, and on unknown zeroings. Beyond it the result is
/// undecided.
const SLOTS_MAX: usize = 64;
/// Limit on search states per event. Beyond it the result is undecided.
const STATES_MAX: usize = 1 << 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum RegisterValue {
    Zero,
    /// The layer's non-zero initial content.
    Base,
    /// The data written by this operation.
    Op(u64),
}

/// What a request does to the register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Effect {
    /// Stores its own value or zeros.
    Store(RegisterValue),
    /// A zeroing that may or may not take effect.
    MaybeZero,
    /// Reads this value.
    Find(RegisterValue),
}

/// One request on the register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct RegisterAccess {
    /// The operation.
    pub op: u64,
    /// What it does.
    pub effect: Effect,
    /// The earliest time at which it may take effect.
    pub from: u64,
    /// The latest time; `u64::MAX` if unbounded.
    pub to: u64,
    /// Its attach epoch; 0 never raises the fence.
    pub epoch: u64,
}

/// Why no valid order was found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SearchFailure {
    /// `entry` cannot take effect in its interval, where the register can only hold `held`.
    At { entry: usize, held: Vec<RegisterValue> },
    /// There are too many concurrent requests or possible orders to decide.
    Undecided,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct SearchState {
    value: RegisterValue,
    fence: u64,
    done: u64,
    zeros: u64,
}

struct Search<'a> {
    entries: &'a [RegisterAccess],
    /// Entries that are pending, by slot.
    slots: Vec<Option<usize>>,
    /// Unknown zeroings that were invoked.
    zeros: Vec<usize>,
    states: HashSet<SearchState>,
}

/// Searches for a valid order in which the register starts with `initial`.
pub(super) fn explain(
    initial: RegisterValue,
    entries: &[RegisterAccess],
) -> Result<(), SearchFailure> {
    // On equal times, invocations sort before completions, so those requests are concurrent.
    let mut events: Vec<(u64, bool, usize)> = vec![];
    for (i, entry) in entries.iter().enumerate() {
        events.push((entry.from, false, i));
        if entry.effect != Effect::MaybeZero {
            events.push((entry.to, true, i));
        }
    }
    events.sort_unstable();
    let state = SearchState { value: initial, fence: 0, done: 0, zeros: 0 };
    let mut search =
        Search { entries, slots: vec![], zeros: vec![], states: HashSet::from([state]) };
    for (_, is_end, entry) in events {
        if is_end { search.end(entry)? } else { search.begin(entry)? }
    }
    Ok(())
}

impl Search<'_> {
    fn begin(&mut self, entry: usize) -> Result<(), SearchFailure> {
        if self.entries[entry].effect == Effect::MaybeZero {
            self.zeros.push(entry);
            return if self.zeros.len() > SLOTS_MAX {
                Err(SearchFailure::Undecided)
            } else {
                Ok(())
            };
        }
        match self.slots.iter().position(Option::is_none) {
            Some(slot) => self.slots[slot] = Some(entry),
            None if self.slots.len() < SLOTS_MAX => self.slots.push(Some(entry)),
            None => return Err(SearchFailure::Undecided),
        }
        if matches!(self.entries[entry].effect, Effect::Find(_)) {
            self.states = self.states.iter().map(|state| self.settle(*state)).collect();
        }
        Ok(())
    }

    /// `entry` must have taken effect by now.
    fn end(&mut self, entry: usize) -> Result<(), SearchFailure> {
        let slot = self
            .slots
            .iter()
            .position(|s| *s == Some(entry))
            .expect("every entry begins before it ends");
        let mut after = HashSet::new();
        let mut visited = HashSet::new();
        let mut open: Vec<SearchState> = self.states.iter().copied().collect();
        while let Some(state) = open.pop() {
            if state.done & (1 << slot) != 0 {
                after.insert(SearchState { done: state.done & !(1 << slot), ..state });
                continue;
            }
            if !visited.insert(state) {
                continue;
            }
            if visited.len() + after.len() > STATES_MAX {
                return Err(SearchFailure::Undecided);
            }
            let pending = (0..self.slots.len()).filter(|s| state.done & (1 << s) == 0);
            open.extend(pending.filter_map(|s| self.take_effect(state, s)));
        }
        if after.is_empty() {
            let mut held: Vec<RegisterValue> = visited.iter().map(|state| state.value).collect();
            held.sort_unstable();
            held.dedup();
            return Err(SearchFailure::At { entry, held });
        }
        self.slots[slot] = None;
        self.states = after;
        Ok(())
    }

    /// The state after the request in `slot` has taken effect, if it can.
    fn take_effect(&self, mut state: SearchState, slot: usize) -> Option<SearchState> {
        let entry = &self.entries[self.slots[slot]?];
        match entry.effect {
            Effect::Store(_) if entry.epoch < state.fence => return None,
            Effect::Store(value) => state.value = value,
            Effect::Find(value) if value == state.value => {}
            Effect::Find(RegisterValue::Zero) => state = self.draw_zero(state)?,
            Effect::Find(_) | Effect::MaybeZero => return None,
        }
        state.done |= 1 << slot;
        state.fence = state.fence.max(entry.epoch);
        Some(self.settle(state))
    }

    /// Applies the unknown zeroing with the lowest epoch that is not yet fenced.
    fn draw_zero(&self, state: SearchState) -> Option<SearchState> {
        let free = self.zeros.iter().enumerate().filter(|(i, _)| state.zeros & (1 << i) == 0);
        let epochs = free.map(|(i, zero)| (self.entries[*zero].epoch, i));
        let (epoch, i) = epochs.filter(|(epoch, _)| *epoch >= state.fence).min()?;
        Some(SearchState {
            value: RegisterValue::Zero,
            fence: epoch,
            zeros: state.zeros | 1 << i,
            ..state
        })
    }

    /// Applies the pending reads that match the value and do not raise the fence.
    fn settle(&self, mut state: SearchState) -> SearchState {
        for (slot, entry) in self.slots.iter().enumerate() {
            let Some(entry) = entry.map(|e| &self.entries[e]) else { continue };
            if entry.effect == Effect::Find(state.value) && entry.epoch <= state.fence {
                state.done |= 1 << slot;
            }
        }
        state
    }
}
