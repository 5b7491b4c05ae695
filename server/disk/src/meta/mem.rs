//! [`MemStore`]: an in-memory metadata store for tests and simulation, and for a full disk.
//!
//! Invariant: after [`MemStore::power_cut`] it holds every synced batch and a prefix of the
//! deferred ones, and no partial batch.

use super::{
    Batch, Change, Durability, KeyValue, MetaStore, Result, RowSink, StoreError, StoreErrorKind,
    Table,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug, Default)]
struct MemStoreState {
    current: Map,
    durable: Map,
    deferred: Vec<Batch>,
    /// Reads of these keys fail until they are written or deleted.
    unreadable: BTreeSet<Vec<u8>>,
    batches: u64,
}

fn require_readable(unreadable: &BTreeSet<Vec<u8>>, key: &[u8]) -> Result<()> {
    if unreadable.contains(key) {
        return Err(StoreError::new(StoreErrorKind::Corrupt, "read", "injected damage".into()));
    }
    Ok(())
}

/// An ordered map in memory with the durability rules of [`MetaStore`].
#[derive(Debug, Default)]
pub struct MemStore {
    state: Mutex<MemStoreState>,
}

impl MemStore {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Copies the current rows into a new store, all durable. Simulates a copy of the disk.
    #[must_use]
    pub fn copy(&self) -> Self {
        let current = self.state.lock().current.clone();
        let state = MemStoreState { durable: current.clone(), current, ..Default::default() };
        Self { state: Mutex::new(state) }
    }

    /// Batches written so far.
    pub fn batches(&self) -> u64 {
        self.state.lock().batches
    }

    /// All keys of a table, also those of unreadable records.
    pub fn keys(&self, table: Table) -> Vec<Vec<u8>> {
        let state = self.state.lock();
        state.current.keys().filter(|k| k[0] == table.number).map(|k| k[1..].to_vec()).collect()
    }

    /// Damages one byte of a stored value. The store does not notice.
    pub fn garble(&self, table: Table, key: &[u8]) {
        let state = &mut *self.state.lock();
        sync(state);
        for map in [&mut state.current, &mut state.durable] {
            if let Some(value) = map.get_mut(&table.key(key)).filter(|value| !value.is_empty()) {
                let middle = value.len() / 2;
                value[middle] = value[middle].wrapping_add(1);
            }
        }
    }

    /// Every read that meets this record fails with `Corrupt`, until it is written or deleted.
    pub fn make_unreadable(&self, table: Table, key: &[u8]) {
        self.state.lock().unreadable.insert(table.key(key));
    }

    /// Batches that a power cut could lose now.
    pub fn deferred(&self) -> usize {
        self.state.lock().deferred.len()
    }

    /// Discards all deferred batches except the first `keep`.
    pub fn power_cut(&self, keep: usize) {
        let mut state = self.state.lock();
        let kept: Vec<Batch> = state.deferred.drain(..).take(keep).collect();
        for batch in &kept {
            apply(&mut state.durable, batch);
        }
        state.current = state.durable.clone();
    }
}

fn apply(map: &mut Map, batch: &Batch) {
    for change in &batch.changes {
        match change {
            Change::Put(key, value) => {
                map.insert(key.clone(), value.clone());
            }
            Change::Delete(key) => {
                map.remove(key);
            }
            Change::DeleteRange(from, to) => {
                let inside = |k: &Vec<u8>| k >= from && to.as_ref().is_none_or(|to| k < to);
                map.retain(|k, _| !inside(k));
            }
        }
    }
}

fn sync(state: &mut MemStoreState) {
    for batch in std::mem::take(&mut state.deferred) {
        apply(&mut state.durable, &batch);
    }
}

impl MetaStore for MemStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let state = self.state.lock();
        let key = table.key(key);
        require_readable(&state.unreadable, &key)?;
        Ok(state.current.get(&key).cloned())
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<KeyValue>> {
        let from = match from {
            Bound::Included(k) => Bound::Included(table.key(k)),
            Bound::Excluded(k) => Bound::Excluded(table.key(k)),
            Bound::Unbounded => Bound::Included(table.key(&[])),
        };
        let to = table.end(to);
        let state = self.state.lock();
        let rows = state.current.range((from, Bound::Unbounded));
        let rows = rows.take_while(|(k, _)| to.as_ref().is_none_or(|to| *k < to)).take(limit);
        rows.map(|(k, v)| {
            require_readable(&state.unreadable, k).map(|()| (k[1..].to_vec(), v.clone()))
        })
        .collect()
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<()> {
        let mut state = self.state.lock();
        apply(&mut state.current, &batch);
        let MemStoreState { current, unreadable, .. } = &mut *state;
        let is_put = |key: &Vec<u8>| {
            batch.changes.iter().any(|c| matches!(c, Change::Put(k, _) if k == key))
        };
        unreadable.retain(|key| current.contains_key(key) && !is_put(key));
        state.batches += 1;
        state.deferred.push(batch);
        if durability == Durability::Synced {
            sync(&mut state);
        }
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        sync(&mut self.state.lock());
        Ok(())
    }

    fn dump(&self, tables: &[Table], row: &mut RowSink<'_>) -> Result<()> {
        let moment = self.state.lock().current.clone();
        let mut tables = tables.to_vec();
        tables.sort_unstable();
        for table in tables {
            for (key, value) in
                moment.range(table.key(&[])..).take_while(|(k, _)| k[0] == table.number)
            {
                require_readable(&self.state.lock().unreadable, key)?;
                if !row(table.number, &key[1..], value) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
