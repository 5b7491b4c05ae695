//! Decides which payloads stay in memory: the most recent of the whole log, up to a byte limit.
//! [`super::core::WalCore`] owns the cache; the payloads themselves are in the groups' slots.
//!
//! Invariants: a payload is evicted only once it is durable, so it is always readable. `bytes`
//! equals what the slots hold. Stale items in `order` are swept once they are the majority.

use super::group::GroupLog;
use crate::is_large_entry;
use bytes::Bytes;
use std::collections::{HashMap, VecDeque};

/// `order` is cleaned of stale items only when its length exceeds twice the number of live entries
/// plus this number, so that a small log is not swept constantly.
const SWEEP_MIN: usize = 1024;
/// Entries that are already applied and replicated may fill only `1 / CONSUMED_SHARE` of the cache,
/// because only a change of leader needs them. The rest is for lagging followers.
const CONSUMED_SHARE: usize = 32;

/// Payloads shorter than this are copied into the cache. A write of one page is longer.
const COPIED_BELOW_BYTES: usize = 4096;

/// What to cache for a payload.
///
/// A payload is usually a slice of a connection's receive buffer, and keeps that whole buffer
/// allocated. The cache counts only payload bytes, so if a guest mostly reads, thousands of small
/// writes would each hold a buffer that is otherwise full of read requests.
pub(super) fn to_cached(payload: &Bytes) -> Bytes {
    if payload.len() < COPIED_BELOW_BYTES {
        Bytes::copy_from_slice(payload)
    } else {
        payload.clone()
    }
}

#[derive(Default)]
pub(super) struct PayloadCache {
    limit: usize,
    bytes: usize,
    /// The cached entries as `(group, index, stamp)`, oldest first, which is the order of eviction.
    order: VecDeque<(u64, u64, u64)>,
}

impl PayloadCache {
    /// A cache of `limit` bytes of payload.
    pub(super) const fn new(limit: usize) -> Self {
        Self { limit, bytes: 0, order: VecDeque::new() }
    }

    /// Payload bytes held.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Accounts for the payload of an appended entry.
    pub(super) fn added(&mut self, group: u64, index: u64, stamp: u64, bytes: usize) {
        self.bytes += bytes;
        self.order.push_back((group, index, stamp));
    }

    /// Adds a payload to the eviction order again under its new stamp. An entry gets a new stamp
    /// when its record is released after waiting for a bypass write.
    pub(super) fn moved(&mut self, group: u64, index: u64, stamp: u64) {
        self.order.push_back((group, index, stamp));
    }

    /// Accounts for removed slots that held `bytes` of payload.
    pub(super) fn removed(&mut self, bytes: usize) {
        self.bytes -= bytes;
    }

    /// Records that a group's entries up to `index` have been applied and replicated, and evicts
    /// the large ones among them from the cache at once.
    pub(super) fn consumed(&mut self, log: &mut GroupLog, index: u64, durable_stamp: u64) {
        let first = log.consumed.replace(index).map_or(0, |last| last + 1);
        for index in first.max(log.base.unwrap_or(u64::MAX))..=index {
            let Some(slot) = log.slot_mut(index) else { break };
            if is_large_entry(slot.len) && slot.location.is_some() && slot.stamp <= durable_stamp {
                self.bytes -= slot.cached.take().map_or(0, |b| b.len());
            }
        }
    }

    /// Drops the oldest durable payloads until the limit holds.
    pub(super) fn trim(&mut self, groups: &mut HashMap<u64, GroupLog>, durable_stamp: u64) {
        while let Some(&(group, index, stamp)) = self.order.front() {
            let log = groups.get_mut(&group);
            let is_consumed = log.as_ref().is_some_and(|log| log.consumed >= Some(index));
            let limit = if is_consumed { self.limit / CONSUMED_SHARE } else { self.limit };
            let slot = log.and_then(|log| log.slot_mut(index)).filter(|s| s.stamp == stamp);
            if let Some(slot) = slot {
                if self.bytes <= limit || stamp > durable_stamp {
                    break;
                }
                // An entry without a location is still waiting for its bypass write and is not on
                // disk, so it must stay cached. It rejoins `order` when it is released.
                if slot.location.is_some() {
                    self.bytes -= slot.cached.take().map_or(0, |b| b.len());
                }
            }
            self.order.pop_front();
        }
        // Remove the items of entries that no longer exist. Otherwise one group's old entry at the
        // front would block their removal, and `order` would grow with everything that other groups
        // append and purge.
        let live: usize = groups.values().map(|g| g.slots.len()).sum();
        if self.order.len() > 2 * live + SWEEP_MIN {
            let is_live = |(g, i, s): &(u64, u64, u64)| {
                groups.get(g).and_then(|g| g.slot(*i)).is_some_and(|slot| slot.stamp == *s)
            };
            self.order.retain(is_live);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::format::{EntryKind, LogPoint};
    use super::super::group::{Location, Slot};
    use super::*;

    fn push(
        cache: &mut PayloadCache,
        groups: &mut HashMap<u64, GroupLog>,
        group: u64,
        index: u64,
        stamp: u64,
    ) {
        let cached = Some(Bytes::from_static(&[1; 100]));
        let slot = Slot {
            term: 1,
            kind: EntryKind::Command,
            len: 100,
            stored: 100,
            stamp,
            location: Some(Location { segment: 1, offset: 0 }),
            cached,
        };
        groups.entry(group).or_default().push(index, slot);
        cache.added(group, index, stamp, 100);
    }

    #[test]
    fn only_durable_payloads_are_dropped_oldest_first() {
        let mut cache = PayloadCache::new(250);
        let mut groups = HashMap::new();
        for i in 0..5 {
            push(&mut cache, &mut groups, 1, i, i + 1);
        }
        cache.trim(&mut groups, 0);
        assert_eq!(cache.bytes(), 500, "nothing is durable");
        cache.trim(&mut groups, 2);
        assert_eq!(cache.bytes(), 300);
        cache.trim(&mut groups, 5);
        assert_eq!(cache.bytes(), 200);
        let held: Vec<bool> = groups[&1].slots.iter().map(|s| s.cached.is_some()).collect();
        assert_eq!(held, [false, false, false, true, true]);
    }

    #[test]
    fn consumed_payloads_leave_early_until_one_is_still_needed() {
        let mut cache = PayloadCache::new(200 * CONSUMED_SHARE);
        let mut groups = HashMap::new();
        for i in 0..6 {
            push(&mut cache, &mut groups, 1, i, i + 1);
        }
        for (consumed, bytes) in [(None, 600), (Some(1), 400), (Some(5), 200)] {
            groups.get_mut(&1).expect("group").consumed = consumed;
            cache.trim(&mut groups, 6);
            assert_eq!(cache.bytes(), bytes, "{consumed:?}");
        }
    }

    #[test]
    fn large_payloads_leave_as_soon_as_they_are_consumed_and_durable() {
        let mut cache = PayloadCache::new(1 << 30);
        let mut groups = HashMap::new();
        for i in 0..5 {
            push(&mut cache, &mut groups, 1, i, i + 1);
        }
        let log = groups.get_mut(&1).expect("group");
        log.slots.iter_mut().skip(1).for_each(|slot| slot.len = 1 << 20);
        cache.consumed(log, 1, 3);
        assert_eq!(cache.bytes(), 400);
        cache.consumed(log, 3, 3);
        let held: Vec<bool> = log.slots.iter().map(|s| s.cached.is_some()).collect();
        assert_eq!(held, [true, false, false, true, true], "small, ..., not durable, needed");
    }

    #[test]
    fn the_order_does_not_grow_behind_an_old_entry() {
        let mut cache = PayloadCache::new(1 << 20);
        let mut groups = HashMap::new();
        push(&mut cache, &mut groups, 1, 0, 1);
        for i in 0..10_000 {
            push(&mut cache, &mut groups, 2, i, i + 2);
            let gone = groups.get_mut(&2).expect("group").purge(LogPoint { term: 1, index: i });
            cache.removed(gone.cached);
            cache.trim(&mut groups, i + 2);
        }
        assert!(cache.order.len() <= SWEEP_MIN + 3, "{}", cache.order.len());
        assert_eq!(cache.bytes(), 100);
    }
}
