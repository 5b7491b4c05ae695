//! The in-memory index of one group's live entries. Owned by [`super::core::WalCore`]; does no IO.
//!
//! ```text
//!   purged      base                     next
//!     |          | live entries           |
//!  ...p | p+1 .. b, b+1, ..., b+n-1       | b+n
//! ```
//! Invariants: live entries are contiguous. After a purge, `base == purged + 1`. A slot has a
//! location once its batch is encoded. During recovery, freed segments can leave a hole before
//! `base`. A later purge or truncation must cover it, or recovery fails.

use super::format::{EntryKind, LogPoint, SavedVote};
use bytes::Bytes;
use std::collections::VecDeque;

/// The on-disk position of an entry's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) segment: u64,
    /// Byte offset of the record header in the segment.
    pub(super) offset: u64,
}

/// A live entry.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) term: u64,
    pub(super) kind: EntryKind,
    /// Payload bytes.
    pub(super) len: usize,
    /// Payload bytes of its record: fewer when its data bypassed the log.
    pub(super) stored: usize,
    /// The entry's number in the order of all appends to the log. It distinguishes this entry from
    /// a truncated one that had the same index.
    pub(super) stamp: u64,
    pub(super) location: Option<Location>,
    /// The payload while it is cached.
    pub(super) cached: Option<Bytes>,
}

/// For each segment, the number of its entries that were purged or truncated, as `(segment, count)`
/// in segment order.
pub(super) type Releases = Vec<(u64, u64)>;

#[derive(Debug, Default)]
pub(super) struct GroupLog {
    pub(super) vote: Option<SavedVote>,
    pub(super) purged: Option<LogPoint>,
    pub(super) base: Option<u64>,
    pub(super) slots: VecDeque<Slot>,
    /// Recovery only: entries from here up to `base` are missing and not yet known to be purged or
    /// truncated.
    pub(super) hole: Option<u64>,
    /// An entry failed verification when it was read back.
    pub(super) damaged: bool,
    /// The group's entries up to this index have been applied and replicated, so they may leave the
    /// cache early.
    pub(super) consumed: Option<u64>,
}

impl GroupLog {
    /// The index the next entry must have; `None` when any will do.
    pub(super) fn next(&self) -> Option<u64> {
        self.base.map(|b| b + self.slots.len() as u64)
    }

    /// The last live entry, or else the last purged one.
    pub(super) fn last(&self) -> Option<LogPoint> {
        match (self.slots.back(), self.next()) {
            (Some(slot), Some(next)) => Some(LogPoint { term: slot.term, index: next - 1 }),
            _ => self.purged,
        }
    }

    /// Whether `point` conflicts with this log. For purged indexes, this relies on terms never
    /// decreasing.
    pub(super) fn differs(&self, point: LogPoint) -> bool {
        match (self.slot(point.index), self.purged) {
            (Some(slot), _) => slot.term != point.term,
            (None, Some(purged)) if point.index == purged.index => point.term != purged.term,
            (None, Some(purged)) => point.index < purged.index && point.term > purged.term,
            (None, None) => false,
        }
    }

    pub(super) fn slot(&self, index: u64) -> Option<&Slot> {
        let at = index.checked_sub(self.base?)?;
        self.slots.get(usize::try_from(at).ok()?)
    }

    pub(super) fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        let at = index.checked_sub(self.base?)?;
        self.slots.get_mut(usize::try_from(at).ok()?)
    }

    /// The last live entry in a segment before `segment`.
    pub(super) fn last_before(&self, segment: u64) -> Option<u64> {
        let older =
            self.slots.partition_point(|slot| slot.location.is_some_and(|at| at.segment < segment));
        Some(self.base? + older.checked_sub(1)? as u64)
    }

    /// Appends an entry at [`GroupLog::next`].
    pub(super) fn push(&mut self, index: u64, slot: Slot) {
        assert!(self.next().is_none_or(|next| next == index), "logs have no holes");
        self.base.get_or_insert(index);
        self.slots.push_back(slot);
    }

    /// Removes the entries from `from` on.
    pub(super) fn truncate_from(&mut self, from: u64) -> RemovedEntries {
        let Some(base) = self.base else { return RemovedEntries::default() };
        let keep =
            usize::try_from(from.saturating_sub(base)).unwrap_or(usize::MAX).min(self.slots.len());
        let removed = RemovedEntries::of(self.slots.drain(keep..));
        if let Some(missing) = self.hole
            && from < base
        {
            self.base = Some(from.max(missing));
            self.hole = (from > missing).then_some(missing);
        }
        if self.purged.is_none() && self.hole.is_none() && from <= self.base.unwrap_or(0) {
            self.base = None;
        }
        removed
    }

    /// Removes the entries up to `point`, inclusive; an older point changes nothing.
    pub(super) fn purge(&mut self, point: LogPoint) -> RemovedEntries {
        if self.purged.is_some_and(|p| p.index >= point.index) {
            return RemovedEntries::default();
        }
        let first = point.index + 1;
        let base = self.base.unwrap_or(first);
        let count =
            usize::try_from(first.saturating_sub(base)).unwrap_or(usize::MAX).min(self.slots.len());
        let removed = RemovedEntries::of(self.slots.drain(..count));
        if first >= base {
            self.hole = None;
            self.base = Some(first);
        } else if let Some(missing) = self.hole {
            self.hole = Some(missing.max(first));
        }
        self.purged = Some(point);
        removed
    }

    /// Adds an entry found by recovery, replacing all entries at or after its index.
    pub(super) fn replay(&mut self, index: u64, slot: Slot) {
        self.truncate_from(index);
        if self.purged.is_some_and(|p| index <= p.index) {
            return;
        }
        if let Some(next) = self.next().filter(|next| *next != index) {
            let missing = self.hole.or(self.base).unwrap_or(next);
            self.slots.clear();
            self.base = Some(index);
            self.hole = Some(missing);
        }
        self.push(index, slot);
    }
}

/// The effect of a truncation or purge.
#[derive(Debug, Default)]
pub(super) struct RemovedEntries {
    pub(super) releases: Releases,
    /// Bytes dropped from the cache.
    pub(super) cached: usize,
}

impl RemovedEntries {
    pub(super) fn of(slots: impl Iterator<Item = Slot>) -> Self {
        let mut out = Self::default();
        for slot in slots {
            out.cached += slot.cached.as_ref().map_or(0, Bytes::len);
            let Some(location) = slot.location else { continue };
            match out.releases.last_mut() {
                Some((segment, count)) if *segment == location.segment => *count += 1,
                _ => out.releases.push((location.segment, 1)),
            }
        }
        out
    }
}
