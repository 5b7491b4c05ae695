//! [`Tx`]: typed access to the rows, with one command's changes on top of the store. Readers use it
//! too.
//!
//! Invariants: reads see the command's own changes. Nothing reaches the store before
//! [`Tx::into_batch`], so a refused command leaves no trace. Scans are in key order. An undecodable
//! row is an error and is never skipped. `Tx` takes no locks; [`crate::SharedRows`] isolates
//! readers from commands.

use crate::codec::DecodeError;
use crate::key::KeyPart;
use crate::row::{Counter, CounterRow, Row};
use ogee_disk::meta::{Batch, KeyValue, MetaStore, StoreError, Table, prefix_end};
use ogee_proto::feature_level;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Why rows could not be read. Fatal for this replica.
#[derive(Debug, thiserror::Error)]
pub enum RowError {
    #[error("access metadata rows")]
    Store(#[from] StoreError),
    /// A log entry refers to data that is stored outside the log. The MDS never writes such
    /// entries, so the log is not an MDS log.
    #[error("the log refers to data of a chunkserver")]
    Placed,
    /// A value does not match its table's row type.
    #[error("decode row of table {table:?}")]
    Decode {
        table: &'static str,
        #[source]
        source: postcard::Error,
    },
    #[error("row of table {table:?} has version {found}, this build knows {known}")]
    Version { table: &'static str, found: u8, known: u8 },
    /// A key or an empty value that no build writes.
    #[error("malformed row of table {table:?}")]
    Malformed { table: &'static str },
    #[error("row of table {table:?} is missing though it is referred to")]
    Missing { table: &'static str },
    /// The operator has finalised an upgrade to a newer build.
    #[error(
        "the cluster was upgraded to level {level}, and this build knows {}: start a newer ogee",
        feature_level()
    )]
    TooOld { level: u32 },
    #[error("decode command of the log")]
    Command(#[from] DecodeError),
}

/// Rows with their keys, in key order.
type Scan<R> = Result<Vec<(<R as Row>::Key, R)>, RowError>;

/// The rows as one command sees and changes them.
pub struct Tx<'a> {
    store: &'a dyn MetaStore,
    /// The in-memory copy of frequently read tables. Only readers use it, not commands.
    resident: Option<&'a EncodedTables>,
    changes: BTreeMap<(Table, Vec<u8>), Option<Vec<u8>>>,
}

pub(crate) fn encode_row<R: Row>(row: &R) -> Vec<u8> {
    let value = vec![R::VERSION];
    postcard::to_extend(row, value).expect("rows are plain data, which always encodes")
}

thread_local! {
    /// Lets tests count work instead of timing it.
    pub static ROWS_DECODED: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

pub(crate) fn decode_row<R: Row>(value: &[u8]) -> Result<R, RowError> {
    ROWS_DECODED.set(ROWS_DECODED.get() + 1);
    let table = R::TABLE.name;
    let (version, body) = value.split_first().ok_or(RowError::Malformed { table })?;
    if *version != R::VERSION {
        return Err(RowError::Version { table, found: *version, known: R::VERSION });
    }
    let (row, rest) =
        postcard::take_from_bytes(body).map_err(|source| RowError::Decode { table, source })?;
    if rest.is_empty() { Ok(row) } else { Err(RowError::Malformed { table }) }
}

fn decode_rows<R: Row>(rows: Vec<KeyValue>) -> Scan<R> {
    let decode = |(key, value): KeyValue| {
        let key = R::Key::from_key(&key).ok_or(RowError::Malformed { table: R::TABLE.name })?;
        Ok((key, decode_row(&value)?))
    };
    rows.into_iter().map(decode).collect()
}

impl<'a> Tx<'a> {
    pub fn new(store: &'a dyn MetaStore) -> Self {
        Self { store, resident: None, changes: BTreeMap::new() }
    }

    pub(crate) fn for_reader(store: &'a dyn MetaStore, resident: &'a EncodedTables) -> Self {
        Self { resident: Some(resident), ..Self::new(store) }
    }

    fn in_memory(&self, table: Table) -> Option<&EncodedRows> {
        self.resident?.get(&table.number)
    }

    pub fn get<R: Row>(&self, key: &R::Key) -> Result<Option<R>, RowError> {
        let row = (R::TABLE, key.to_key());
        let stored;
        let value = match (self.changes.get(&row), self.in_memory(R::TABLE)) {
            (Some(change), _) => change.as_deref(),
            (None, Some(rows)) => rows.get(&row.1).map(Vec::as_slice),
            (None, None) => {
                stored = self.store.get(R::TABLE, &row.1)?;
                stored.as_deref()
            }
        };
        value.map(decode_row).transpose()
    }

    pub fn has<R: Row>(&self, key: &R::Key) -> Result<bool, RowError> {
        Ok(self.get::<R>(key)?.is_some())
    }

    /// Whether the key of any row begins with `prefix`.
    pub fn has_under<R: Row>(&self, prefix: &impl KeyPart) -> Result<bool, RowError> {
        Ok(!self.scan::<R>(prefix, None, 1)?.is_empty())
    }

    /// Gets a row that must exist because another row refers to it.
    pub fn expect<R: Row>(&self, key: &R::Key) -> Result<R, RowError> {
        self.get(key)?.ok_or(RowError::Missing { table: R::TABLE.name })
    }

    pub fn put<R: Row>(&mut self, key: &R::Key, row: &R) {
        self.put_bytes(R::TABLE, key.to_key(), encode_row(row));
    }

    pub fn delete<R: Row>(&mut self, key: &R::Key) {
        self.changes.insert((R::TABLE, key.to_key()), None);
    }

    /// Removes a row only if it exists. Use this for tables that are scanned: every delete leaves a
    /// tombstone, which slows scans until the store compacts.
    pub fn clear<R: Row>(&mut self, key: &R::Key) -> Result<(), RowError> {
        if self.get::<R>(key)?.is_some() {
            self.delete::<R>(key);
        }
        Ok(())
    }

    /// Sets an already encoded row.
    pub(crate) fn put_bytes(&mut self, table: Table, key: Vec<u8>, value: Vec<u8>) {
        self.changes.insert((table, key), Some(value));
    }

    pub(crate) fn clear_table(&mut self, table: Table) -> Result<(), RowError> {
        for (key, _) in self.scan_bytes(table, Bound::Included(&[]), None, usize::MAX)? {
            self.changes.insert((table, key), None);
        }
        Ok(())
    }

    /// Every row of a table, in key order.
    pub fn all<R: Row>(&self) -> Scan<R> {
        self.under(&())
    }

    /// Every row whose key begins with `prefix`, in key order.
    pub fn under<R: Row>(&self, prefix: &impl KeyPart) -> Scan<R> {
        self.scan(prefix, None, usize::MAX)
    }

    /// Up to `limit` rows whose key begins with `prefix`, in key order, starting after `after`.
    pub fn scan<R: Row>(
        &self,
        prefix: &impl KeyPart,
        after: Option<&R::Key>,
        limit: usize,
    ) -> Scan<R> {
        let prefix = prefix.to_key();
        let after = after.map(KeyPart::to_key);
        let from = match &after {
            Some(key) => Bound::Excluded(&key[..]),
            None => Bound::Included(&prefix[..]),
        };
        decode_rows(self.scan_bytes(R::TABLE, from, prefix_end(&prefix).as_deref(), limit)?)
    }

    /// Up to `limit` rows with keys in `[from, to)`, in key order.
    pub(crate) fn scan_range<R: Row>(&self, from: &R::Key, to: &R::Key, limit: usize) -> Scan<R> {
        let from = from.to_key();
        let to = to.to_key();
        decode_rows(self.scan_bytes(R::TABLE, Bound::Included(&from), Some(&to), limit)?)
    }

    fn scan_bytes(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<KeyValue>, RowError> {
        let start = match from {
            Bound::Unbounded => Bound::Included((table, vec![])),
            bounded => bounded.map(|key| (table, key.to_vec())),
        };
        let inside = |key: &(Table, Vec<u8>)| key.0 == table && to.is_none_or(|to| key.1[..] < *to);
        let changes: Vec<_> = self
            .changes
            .range((start, Bound::Unbounded))
            .take_while(|(key, _)| inside(key))
            .collect();
        // Each uncommitted change hides at most one stored row, so reading this many stored rows is
        // always enough to return `limit`.
        let enough = limit.saturating_add(changes.len());
        let stored = match self.in_memory(table) {
            Some(rows) => rows
                .range::<[u8], _>((from, Bound::Unbounded))
                .take_while(|(key, _)| to.is_none_or(|to| key[..] < *to))
                .take(enough)
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
            None => self.store.scan(table, from, to, enough)?,
        };
        if changes.is_empty() {
            return Ok(stored);
        }
        let mut rows: BTreeMap<Vec<u8>, Vec<u8>> = stored.into_iter().collect();
        for ((_, key), change) in changes {
            match change {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
        Ok(rows.into_iter().take(limit).collect())
    }

    /// The last id of a kind that was given out; 0 if none.
    pub fn last_id(&self, counter: Counter) -> Result<u64, RowError> {
        Ok(self.get::<CounterRow>(&(counter as u8))?.map_or(0, |row| row.last))
    }

    /// The next id of a kind; the first is 1.
    pub fn next_id(&mut self, counter: Counter) -> Result<u64, RowError> {
        let last = self.last_id(counter)? + 1;
        self.put(&(counter as u8), &CounterRow { last });
        Ok(last)
    }

    pub fn next_id32(&mut self, counter: Counter) -> Result<u32, RowError> {
        let id = self.next_id(counter)?;
        Ok(u32::try_from(id)
            .expect("fewer than 2^32 chunkservers, pools and copysets are ever made"))
    }

    /// The rows as they were before this command.
    pub fn before(&self) -> Self {
        Self::new(self.store)
    }

    /// The keys of a table that this command has written or deleted.
    pub(crate) fn changed_keys<R: Row>(&self) -> impl Iterator<Item = R::Key> {
        let of_table = self.changes.keys().filter(|(table, _)| *table == R::TABLE);
        of_table.filter_map(|(_, key)| R::Key::from_key(key))
    }

    /// The table, key and new value of each changed row.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (Table, &[u8], Option<&[u8]>)> {
        self.changes.iter().map(|((table, key), value)| (*table, &key[..], value.as_deref()))
    }

    /// Rows changed so far.
    pub fn changed(&self) -> usize {
        self.changes.len()
    }

    /// The changes, to be written together.
    pub fn into_batch(self) -> Batch {
        let mut batch = Batch::new();
        for (table, key, change) in self.changes() {
            match change {
                Some(value) => batch.put(table, key, value),
                None => batch.delete(table, key),
            }
        }
        batch
    }
}

pub(crate) type EncodedRows = BTreeMap<Vec<u8>, Vec<u8>>;
/// The rows of the tables that are kept in memory, by table number.
pub(crate) type EncodedTables = BTreeMap<u8, EncodedRows>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::rows::PoolNameRow;
    use ogee_common::id::PoolId;
    use ogee_disk::meta::{Durability, MemStore};
    use proptest::prelude::*;

    fn names(tx: &Tx<'_>, prefix: &str, after: Option<&str>, limit: usize) -> Vec<(String, u32)> {
        let rows = tx
            .scan::<PoolNameRow>(&prefix.to_owned(), after.map(str::to_owned).as_ref(), limit)
            .expect("scan");
        rows.into_iter().map(|(k, r)| (k, r.0.0)).collect()
    }

    proptest! {
        #[test]
        fn a_scan_sees_the_commands_own_changes(
            stored in prop::collection::btree_map("[ab]{1,3}", 0u32..9, 0..12),
            changes in prop::collection::vec(("[ab]{1,3}", prop::option::of(0u32..9)), 0..12),
            prefix in "[ab]{0,2}",
            limit in 1usize..6,
            skip in 0usize..3,
        ) {
            let store = MemStore::new();
            let mut seed = Tx::new(&store);
            for (k, v) in &stored {
                seed.put(k, &PoolNameRow(PoolId(*v)));
            }
            store.write(seed.into_batch(), Durability::Deferred).expect("write");
            let mut model = stored;
            let mut tx = Tx::new(&store);
            for (k, v) in changes {
                match v {
                    Some(v) => { tx.put(&k, &PoolNameRow(PoolId(v))); model.insert(k, v); }
                    None => { tx.delete::<PoolNameRow>(&k); model.remove(&k); }
                }
            }
            let expected: Vec<_> = model.into_iter().filter(|(k, _)| k.starts_with(&prefix)).collect();
            prop_assert_eq!(names(&tx, &prefix, None, limit), expected.iter().take(limit).cloned().collect::<Vec<_>>());
            if let Some((after, _)) = expected.get(skip) {
                let rest: Vec<_> = expected[skip + 1..].iter().take(limit).cloned().collect();
                prop_assert_eq!(names(&tx, &prefix, Some(after), limit), rest.clone());
                let after = after.clone();
                let batch = tx.into_batch();
                store.write(batch, Durability::Deferred).expect("write");
                prop_assert_eq!(names(&Tx::new(&store), &prefix, Some(&after), limit), rest);
            }
        }
    }

    #[test]
    fn damaged_rows_are_errors() {
        for bad in [&[][..], &[9, 1], &[1], &[1, 1, 1]] {
            assert!(decode_row::<PoolNameRow>(bad).is_err(), "{bad:?}");
        }
        assert!(decode_row::<PoolNameRow>(&encode_row(&PoolNameRow(PoolId(7)))).is_ok());
    }

    #[test]
    fn ids_count_up_from_one() {
        let store = MemStore::new();
        let mut tx = Tx::new(&store);
        assert_eq!(
            [tx.next_id(Counter::Layer).expect("id"), tx.next_id(Counter::Layer).expect("id")],
            [1, 2]
        );
        assert_eq!(tx.next_id32(Counter::Pool).expect("id"), 1);
        assert_eq!(tx.changed(), 2);
    }
}
