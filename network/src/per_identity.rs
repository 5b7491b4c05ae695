//! [`PerIdentity`] holds state that all connections or calls of one identity share (ADR 0047).

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// A value for each identity, which lives as long as it has holders. With `()`, it only counts the
/// holders.
#[derive(Debug, Default)]
pub struct PerIdentity<V = ()>(Mutex<Table<V>>);

#[derive(Debug, Default)]
struct Table<V> {
    values: BTreeMap<String, Weak<V>>,
    /// At this length, the entries that nobody holds are removed.
    sweep_at: usize,
}

impl<V: Default> PerIdentity<V> {
    /// The value of `identity`.
    pub fn hold(&self, identity: &str) -> Arc<V> {
        self.0.lock().hold(identity)
    }

    /// Like `hold`, but returns `None` if the value already has `holders_max` holders. Each clone
    /// counts as a holder.
    pub fn hold_within(&self, identity: &str, holders_max: usize) -> Option<Arc<V>> {
        let mut table = self.0.lock();
        let holders = table.values.get(identity).map_or(0, Weak::strong_count);
        (holders < holders_max).then(|| table.hold(identity))
    }
}

impl<V: Default> Table<V> {
    fn hold(&mut self, identity: &str) -> Arc<V> {
        if let Some(value) = self.values.get(identity).and_then(Weak::upgrade) {
            return value;
        }
        if self.values.len() >= self.sweep_at {
            self.values.retain(|_, value| value.strong_count() > 0);
            self.sweep_at = 2 * self.values.len();
        }
        let value = Arc::default();
        self.values.insert(identity.to_owned(), Arc::downgrade(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identities_count_apart_and_leave_nothing_behind() {
        let table = PerIdentity::<()>::default();
        let held = table.hold("ann");
        assert!((0..1000).all(|n| table.hold_within(&n.to_string(), 1).is_some()));
        assert!(table.0.lock().values.len() <= 2);
        assert!(table.hold_within("ann", 1).is_none());
        drop(held);
        assert!(table.hold_within("ann", 1).is_some());
    }
}
