//! [`ClockCache`]: a bounded map with CLOCK (second chance) eviction. It holds clean metadata rows.
//! Dirty ones are kept elsewhere and never evicted.
//!
//! Invariant: the weights of the entries add up to at most `capacity`, unless there is only one. An
//! entry stays until it is evicted, replaced or removed.

use std::collections::HashMap;
use std::hash::Hash;

#[derive(Debug)]
struct CacheEntry<K, V> {
    key: K,
    value: V,
    weight: usize,
    used: bool,
}

/// A map of entries that weigh at most `capacity` together.
#[derive(Debug)]
pub(crate) struct ClockCache<K, V> {
    capacity: usize,
    weight: usize,
    indexes: HashMap<K, usize>,
    entries: Vec<Option<CacheEntry<K, V>>>,
    free: Vec<usize>,
    hand: usize,
}

impl<K: Hash + Eq + Copy, V: Clone> ClockCache<K, V> {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            weight: 0,
            indexes: HashMap::new(),
            entries: vec![],
            free: vec![],
            hand: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.indexes.len()
    }

    pub(crate) fn get(&mut self, key: &K) -> Option<V> {
        let entry = self.entries[*self.indexes.get(key)?].as_mut()?;
        entry.used = true;
        Some(entry.value.clone())
    }

    pub(crate) fn insert(&mut self, key: K, value: V, weight: usize) {
        self.remove(&key);
        while self.weight > 0 && self.weight + weight > self.capacity {
            self.evict();
        }
        let index = self.free.pop().unwrap_or_else(|| {
            self.entries.push(None);
            self.entries.len() - 1
        });
        self.entries[index] = Some(CacheEntry { key, value, weight, used: true });
        self.indexes.insert(key, index);
        self.weight += weight;
    }

    pub(crate) fn remove(&mut self, key: &K) {
        if let Some(index) = self.indexes.remove(key) {
            self.weight -= self.entries[index].take().map_or(0, |entry| entry.weight);
            self.free.push(index);
        }
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&K) -> bool) {
        let gone: Vec<K> = self.indexes.keys().filter(|key| !keep(key)).copied().collect();
        for key in gone {
            self.remove(&key);
        }
    }

    /// Evicts the first entry that has not been used since the clock hand last passed it. This
    /// takes at most two sweeps.
    fn evict(&mut self) {
        loop {
            let index = self.hand;
            self.hand = (self.hand + 1) % self.entries.len();
            if let Some(entry) = self.entries[index].as_mut()
                && !std::mem::take(&mut entry.used)
            {
                let key = entry.key;
                return self.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::HashMap;

    proptest! {
        #[test]
        fn is_bounded_and_never_stale(capacity in 1usize..8, ops in prop::collection::vec((0u8..3, 0u32..16, 0u32..100), 0..200)) {
            let mut cache = ClockCache::new(capacity);
            let mut model = HashMap::new();
            for (op, key, value) in ops {
                match op {
                    0 => { cache.insert(key, value, value as usize % capacity + 1); model.insert(key, value); prop_assert_eq!(cache.get(&key), Some(value)); }
                    1 => { cache.remove(&key); model.remove(&key); prop_assert_eq!(cache.get(&key), None); }
                    _ => if let Some(v) = cache.get(&key) { prop_assert_eq!(Some(&v), model.get(&key)); },
                }
                prop_assert!(cache.entries.iter().flatten().map(|e| e.weight).sum::<usize>() <= capacity && cache.entries.len() <= capacity);
            }
        }
    }

    #[test]
    fn used_entries_are_not_evicted() {
        let mut cache = ClockCache::new(3);
        for k in 0..3 {
            cache.insert(k, k, 1);
        }
        cache.insert(3, 3, 1); // clears every mark and evicts 0
        assert_eq!(cache.get(&1), Some(1));
        cache.insert(4, 4, 1);
        assert_eq!(cache.get(&1), Some(1), "used since the hand passed");
        assert_eq!(cache.get(&2), None);
    }
}
