//! [`MemStore`]: an in-memory metadata store for tests and simulation.
//!
//! Invariant: after [`MemStore::power_cut`] it holds every synced batch and a prefix of the
//! deferred ones, and no partial batch.

use super::{Batch, Change, Durability, KeyValue, MetaStore, Result, RowSink, Table};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Bound;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug, Default)]
struct MemStoreState {
    current: Map,
    durable: Map,
    deferred: Vec<Batch>,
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
        let state = MemStoreState { durable: current.clone(), current, deferred: vec![] };
        Self { state: Mutex::new(state) }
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
        Ok(self.state.lock().current.get(&table.key(key)).cloned())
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
        Ok(rows.map(|(k, v)| (k[1..].to_vec(), v.clone())).collect())
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<()> {
        let mut state = self.state.lock();
        apply(&mut state.current, &batch);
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
                if !row(table.number, &key[1..], value) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
