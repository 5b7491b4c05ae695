//! The metadata store: an ordered map of bytes with atomic write batches, used by the MDS and for
//! chunk checkpoints. It has no read-write transactions. A property test checks that [`RocksStore`]
//! agrees with [`MemStore`], which can simulate a power cut.
//!
//! Invariants:
//! - A [`Batch`] is atomic, even across a crash.
//! - Batches become durable in write order, so a crash keeps a prefix of them.
//! - A batch survives if it was written with [`Durability::Synced`] or before [`MetaStore::sync`].
//! - A key whose value is damaged gives `Corrupt`, never an older value.

mod mem;
mod overflow;
mod parity;
mod rocks;
#[cfg(test)]
mod tests;

pub use mem::MemStore;
pub use overflow::OverflowStore;
pub use rocks::{MetaCounters, RocksStore};

use std::error::Error;
use std::ops::Bound;

/// A separate key space. Its number prefixes every key on disk and must never be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Table {
    /// First byte of every key.
    pub number: u8,
    /// Human-readable name.
    pub name: &'static str,
}

impl Table {
    /// A table; meant for constants.
    pub const fn new(number: u8, name: &'static str) -> Self {
        Self { number, name }
    }

    fn key(self, key: &[u8]) -> Vec<u8> {
        let mut full = Vec::with_capacity(key.len() + 1);
        full.push(self.number);
        full.extend_from_slice(key);
        full
    }

    /// The full key for the exclusive bound `to`, where `None` is the end of the table. Returns
    /// `None` for the end of table 255.
    fn end(self, to: Option<&[u8]>) -> Option<Vec<u8>> {
        to.map_or_else(|| self.number.checked_add(1).map(|n| vec![n]), |to| Some(self.key(to)))
    }
}

/// One row of a dump.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// [`Table::number`].
    pub table: u8,
    /// The key, without the table.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
}

#[derive(Debug, Clone)]
enum Change {
    Put(Vec<u8>, Vec<u8>),
    Delete(Vec<u8>),
    /// From inclusive, to exclusive; `None` is the end of the key space.
    DeleteRange(Vec<u8>, Option<Vec<u8>>),
}

/// Changes that are applied together, in order.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    changes: Vec<Change>,
}

impl Batch {
    /// An empty batch.
    pub const fn new() -> Self {
        Self { changes: vec![] }
    }

    /// Sets a key.
    pub fn put(&mut self, table: Table, key: &[u8], value: &[u8]) {
        self.changes.push(Change::Put(table.key(key), value.to_vec()));
    }

    /// Removes a key if it exists.
    pub fn delete(&mut self, table: Table, key: &[u8]) {
        self.changes.push(Change::Delete(table.key(key)));
    }

    /// Removes every key from `from` up to, not including, `to`; `None` is the end of the table.
    pub fn delete_range(&mut self, table: Table, from: &[u8], to: Option<&[u8]>) {
        self.changes.push(Change::DeleteRange(table.key(from), table.end(to)));
    }

    /// Removes every key that starts with `prefix`.
    pub fn delete_prefix(&mut self, table: Table, prefix: &[u8]) {
        self.delete_range(table, prefix, prefix_end(prefix).as_deref());
    }

    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Number of changes.
    pub fn len(&self) -> usize {
        self.changes.len()
    }
}

/// The first key that is greater than all that start with `prefix`; `None` when there is none.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            return Some(end);
        }
    }
    None
}

/// When a batch must be durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Before the call returns. Costs a flush.
    Synced,
    /// Some time later, at the latest with the next synced batch or [`MetaStore::sync`].
    Deferred,
}

/// The category of a [`StoreError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StoreErrorKind {
    /// The disk is full. The batch is not durable; writing it again is safe.
    NoSpace,
    /// The store found damage in its files.
    Corrupt,
    /// Another process has it open.
    Locked,
    /// The device or the store failed. Durability is unknown, so the owner must stop.
    Io,
}

type Result<T, E = StoreError> = std::result::Result<T, E>;

/// A failed metadata store operation. `Display` shows the operation; the source is the cause.
#[derive(Debug, thiserror::Error)]
#[error("{op} in metadata store: {kind:?}")]
pub struct StoreError {
    kind: StoreErrorKind,
    op: &'static str,
    #[source]
    source: Box<dyn Error + Send + Sync>,
}

impl StoreError {
    /// Wraps an error of the implementation.
    pub fn new(
        kind: StoreErrorKind,
        op: &'static str,
        source: Box<dyn Error + Send + Sync>,
    ) -> Self {
        Self { kind, op, source }
    }

    /// The category of the error.
    pub const fn kind(&self) -> StoreErrorKind {
        self.kind
    }
}

/// Takes a row of a dump: table number, key, value; `false` stops the dump.
pub type RowSink<'a> = dyn FnMut(u8, &[u8], &[u8]) -> bool + 'a;

/// One key and its value.
pub type KeyValue = (Vec<u8>, Vec<u8>);

/// An ordered map of bytes, by table. Every function blocks its thread: reads for a cache miss,
/// writes for the log of the store, [`Durability::Synced`] for a flush.
pub trait MetaStore: Send + Sync + 'static {
    /// The value of a key. Fails with `Corrupt` or `Io`.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Returns up to `limit` rows in order, starting at `from` and ending before `to`. To continue,
    /// call again with `Bound::Excluded` of the last key. Fails with `Corrupt` or `Io`.
    ///
    /// RocksDB must step over every key that was deleted since it last compacted the range, so a
    /// scan can be slow even if it returns few rows.
    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<KeyValue>>;

    /// Up to `limit` rows whose key starts with `prefix`, in order. Fails with `Corrupt` or `Io`.
    fn scan_prefix(&self, table: Table, prefix: &[u8], limit: usize) -> Result<Vec<KeyValue>> {
        self.scan(table, Bound::Included(prefix), prefix_end(prefix).as_deref(), limit)
    }

    /// Applies a batch. Fails with `NoSpace`, `Io` or `Corrupt`.
    fn write(&self, batch: Batch, durability: Durability) -> Result<()>;

    /// The store's counters for metrics, if it has any.
    fn counters(&self) -> Option<&MetaCounters> {
        None
    }

    /// Makes every earlier batch durable. Fails with `NoSpace` or `Io`.
    fn sync(&self) -> Result<()>;

    /// Calls `row` for every row of `tables`, ordered by table and key, until it returns `false`.
    /// Reads a consistent view that excludes concurrent batches. Fails with `Corrupt` or `Io`.
    fn dump(&self, tables: &[Table], row: &mut RowSink<'_>) -> Result<()>;

    /// Replaces the content of `tables` with `rows` in one durable batch. Panics if a row belongs
    /// to another table. Fails with `NoSpace` or `Io`. The old content then remains.
    fn replace_all(&self, tables: &[Table], rows: Vec<Row>) -> Result<()> {
        let mut batch = Batch::new();
        for table in tables {
            batch.delete_range(*table, &[], None);
        }
        for row in rows {
            let table = tables.iter().find(|t| t.number == row.table);
            batch.put(*table.expect("rows belong to the replaced tables"), &row.key, &row.value);
        }
        self.write(batch, Durability::Synced)
    }
}
