//! [`OverflowStore`]: a metadata store that continues in memory while its disk is full.
//!
//! It is for an owner that can replay unsynced batches from a log, and whose rows fit into memory.
//! When the disk refuses a deferred batch, the store copies all rows into memory, serves reads from
//! that copy, and queues the batches. Each sync tries to write the queue to the disk.
//!
//! Invariants: the disk receives the batches in order, so a crash still keeps a prefix of them. A
//! sync succeeds only when the disk has every earlier batch.

use super::{
    Batch, Durability, KeyValue, MemStore, MetaCounters, MetaStore, Result, RowSink,
    StoreErrorKind, Table,
};
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

/// Wraps a store so that a [`Durability::Deferred`] write never fails with `NoSpace`.
///
/// The queue has no limit of its own. The owner's log bounds it, because the owner cannot purge
/// that log while syncs fail.
pub struct OverflowStore {
    disk: Arc<dyn MetaStore>,
    tables: &'static [Table],
    /// The batches that the disk lacks, oldest first. Writers hold this lock.
    queue: Mutex<VecDeque<Batch>>,
    /// An in-memory copy of all rows. It exists only while `queue` is not empty.
    memory: RwLock<Option<Arc<MemStore>>>,
}

impl OverflowStore {
    /// `tables` must list every table that the owner uses.
    pub fn new(disk: Arc<dyn MetaStore>, tables: &'static [Table]) -> Self {
        Self { disk, tables, queue: Mutex::default(), memory: RwLock::default() }
    }

    /// Whether some batches are only in memory.
    pub fn is_overflowing(&self) -> bool {
        self.memory.read().is_some()
    }

    /// The store that has the newest rows.
    fn newest(&self) -> Arc<dyn MetaStore> {
        match self.memory.read().clone() {
            Some(memory) => memory,
            None => self.disk.clone(),
        }
    }

    fn copy_rows(&self) -> Result<MemStore> {
        let mut rows = Batch::new();
        self.disk.dump(self.tables, &mut |number, key, value| {
            rows.put(Table::new(number, ""), key, value);
            true
        })?;
        let copy = MemStore::new();
        copy.write(rows, Durability::Synced)?;
        Ok(copy)
    }

    /// Writes the queue to the disk, and returns it empty and locked.
    fn drain(&self) -> Result<MutexGuard<'_, VecDeque<Batch>>> {
        loop {
            // The lock is released after each batch, so that a long queue does not block writers.
            let mut queue = self.queue.lock();
            let Some(batch) = queue.front() else { return Ok(queue) };
            self.disk.write(batch.clone(), Durability::Deferred)?;
            queue.pop_front();
            if queue.is_empty() {
                *self.memory.write() = None;
                tracing::info!("the disk has room again: the metadata store writes to it");
            }
        }
    }
}

impl MetaStore for OverflowStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.newest().get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<KeyValue>> {
        self.newest().scan(table, from, to, limit)
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<()> {
        if durability == Durability::Synced {
            let _empty_queue = self.drain()?;
            return self.disk.write(batch, durability);
        }
        let mut queue = self.queue.lock();
        if queue.is_empty() {
            match self.disk.write(batch.clone(), durability) {
                Err(error) if error.kind() == StoreErrorKind::NoSpace => {
                    tracing::warn!("the disk is full: the metadata store continues in memory");
                    let copy = self.copy_rows()?;
                    *self.memory.write() = Some(Arc::new(copy));
                }
                written => return written,
            }
        }
        queue.push_back(batch.clone());
        // Apply the batch to the in-memory copy. `Synced` does no IO there, and only keeps the copy
        // from also retaining the batch in its list of deferred batches.
        self.newest().write(batch, Durability::Synced)
    }

    fn counters(&self) -> Option<&MetaCounters> {
        self.disk.counters()
    }

    fn sync(&self) -> Result<()> {
        drop(self.drain()?);
        self.disk.sync()
    }

    fn dump(&self, tables: &[Table], row: &mut RowSink<'_>) -> Result<()> {
        self.newest().dump(tables, row)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::StoreError;
    use proptest::prelude::*;

    const TABLES: &[Table] = &[Table::new(1, "a"), Table::new(2, "b")];

    /// A store that takes only `room` more batches.
    #[derive(Default)]
    struct SmallDisk {
        rows: MemStore,
        room: Mutex<u8>,
    }

    impl MetaStore for SmallDisk {
        fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>> {
            self.rows.get(table, key)
        }

        fn scan(
            &self,
            table: Table,
            from: Bound<&[u8]>,
            to: Option<&[u8]>,
            limit: usize,
        ) -> Result<Vec<KeyValue>> {
            self.rows.scan(table, from, to, limit)
        }

        fn write(&self, batch: Batch, durability: Durability) -> Result<()> {
            let full = || StoreError::new(StoreErrorKind::NoSpace, "write", "full".into());
            let mut room = self.room.lock();
            *room = room.checked_sub(1).ok_or_else(full)?;
            self.rows.write(batch, durability)
        }

        fn sync(&self) -> Result<()> {
            self.rows.sync()
        }

        fn dump(&self, tables: &[Table], row: &mut RowSink<'_>) -> Result<()> {
            self.rows.dump(tables, row)
        }
    }

    fn rows_of(store: &dyn MetaStore) -> Vec<Vec<KeyValue>> {
        TABLES.iter().map(|table| store.scan_prefix(*table, &[], usize::MAX).unwrap()).collect()
    }

    proptest! {
        #[test]
        fn readers_see_every_batch_and_the_disk_has_a_prefix(
            steps in prop::collection::vec((0u8..8, 0usize..2, 0u8..4, any::<u8>()), 0..60)
        ) {
            let disk = Arc::new(SmallDisk::default());
            let store = OverflowStore::new(disk.clone(), TABLES);
            let model = MemStore::new();
            let mut history = vec![rows_of(&model)];
            for (action, table, key, value) in steps {
                let mut batch = Batch::new();
                match value % 4 {
                    0 => batch.delete(TABLES[table], &[key]),
                    _ => batch.put(TABLES[table], &[key], &[value]),
                }
                let mut is_durable = false;
                match action {
                    0 => *disk.room.lock() = key * key,
                    1 => is_durable = store.sync().is_ok(),
                    2 if store.write(batch.clone(), Durability::Synced).is_err() => {}
                    _ => {
                        is_durable = action == 2;
                        if !is_durable {
                            store.write(batch.clone(), Durability::Deferred).unwrap();
                        }
                        model.write(batch, Durability::Synced).unwrap();
                        history.push(rows_of(&model));
                    }
                }
                prop_assert_eq!(rows_of(&store), rows_of(&model));
                let written = usize::try_from(disk.rows.batches()).unwrap();
                prop_assert_eq!(&rows_of(&*disk), &history[written]);
                prop_assert_eq!(store.is_overflowing(), written + 1 < history.len());
                prop_assert!(!is_durable || (!store.is_overflowing() && disk.rows.deferred() == 0));
            }
        }
    }
}
