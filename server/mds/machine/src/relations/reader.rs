//! Reads whole tables for the checks, each at most once, and notes which tables a check has read.

use crate::row::Row;
use crate::tx::ROWS_DECODED;
use crate::tx::Tx;
use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Debug;

/// Says which rows contradict each other, if any do.
pub(crate) type Checked<T = ()> = Result<T, String>;

/// A statement about the rows, and the function that checks it.
pub(crate) type Relation = (&'static str, fn(&Rows<'_>) -> Checked);

/// One flag for each table number.
pub(crate) type TableSet = [bool; 256];

/// A relation that does not hold.
#[derive(Debug, thiserror::Error)]
#[error("the metadata breaks the rule that {relation}: {detail}")]
pub struct Violation {
    pub relation: &'static str,
    detail: String,
}

/// Whole tables, each decoded when a relation first asks for it.
pub(crate) struct Rows<'a> {
    tx: &'a Tx<'a>,
    /// By table number. `None` if the table could not be read.
    tables: [OnceCell<Option<Box<dyn Any>>>; 256],
    /// The tables that the current relation has asked for.
    read: RefCell<TableSet>,
    pub(super) count: Cell<usize>,
}

impl<'a> Rows<'a> {
    pub(super) fn new(tx: &'a Tx<'a>) -> Self {
        let tables = [const { OnceCell::new() }; 256];
        Self { tx, tables, read: RefCell::new([false; 256]), count: Cell::new(0) }
    }

    /// Also returns the tables on which the result depends.
    pub(super) fn check(&self, &(relation, holds): &Relation) -> (Option<Violation>, TableSet) {
        let result = holds(self);
        let read = self.read.replace([false; 256]);
        // Tests damage the store on purpose, and a check must not change how the machine reacts.
        let is_unreadable =
            |table: usize| read[table] && matches!(self.tables[table].get(), Some(None));
        let detail = result.err().filter(|_| !(0..256).any(is_unreadable));
        (detail.map(|detail| Violation { relation, detail }), read)
    }

    pub(super) fn all<R: Row<Key: Ord> + 'static>(&self) -> Checked<&BTreeMap<R::Key, R>> {
        let number = usize::from(R::TABLE.number);
        self.read.borrow_mut()[number] = true;
        let table = self.tables[number].get_or_init(|| {
            // Restore this counter afterwards, because tests use it to measure the work of a
            // command.
            let decoded = ROWS_DECODED.get();
            let rows = self.tx.all::<R>();
            ROWS_DECODED.set(decoded);
            let rows = BTreeMap::from_iter(rows.ok()?);
            self.count.set(self.count.get() + rows.len());
            Some(Box::new(rows))
        });
        table.as_ref().and_then(|table| table.downcast_ref()).ok_or_else(String::new)
    }

    pub(super) fn has<R: Row<Key: Ord> + 'static>(&self, key: &R::Key) -> Checked<bool> {
        Ok(self.all::<R>()?.contains_key(key))
    }

    /// The row that `from` refers to.
    pub(super) fn get<R>(&self, key: &R::Key, from: impl Debug) -> Checked<&R>
    where
        R: Row<Key: Ord + Debug> + 'static,
    {
        let missing = || format!("{from:?} refers to {key:?}, which is not in {:?}", R::TABLE.name);
        self.all::<R>()?.get(key).ok_or_else(missing)
    }

    /// Checks that each row of `R` has a row of `Owner` under the same key.
    pub(super) fn belong_to<R, Owner>(&self) -> Checked
    where
        R: Row<Key: Ord + Debug> + 'static,
        Owner: Row<Key = R::Key> + 'static,
    {
        self.all::<R>()?.keys().try_for_each(|key| self.get::<Owner>(key, R::TABLE.name).map(drop))
    }

    /// Checks that a table has exactly the `expected` rows, and that no two of them share a key.
    pub(super) fn index<R>(&self, expected: impl IntoIterator<Item = (R::Key, R)>) -> Checked
    where
        R: Row<Key: Ord + Debug> + PartialEq + Debug + 'static,
    {
        let table = R::TABLE.name;
        let found = self.all::<R>()?;
        let mut keys = std::collections::BTreeSet::new();
        for (key, row) in expected {
            let found = found.get(&key);
            require!(found == Some(&row), "{table:?} has {found:?} at {key:?} instead of {row:?}");
            require!(!keys.contains(&key), "two rows need the key {key:?} of {table:?}");
            keys.insert(key);
        }
        let extra = found.keys().find(|key| !keys.contains(key));
        extra.map_or(Ok(()), |key| Err(format!("{table:?} has a stray row at {key:?}")))
    }
}

/// How often each key occurs.
pub(crate) struct Counts<K>(pub(super) BTreeMap<K, u64>);

impl<K: Ord + Debug> Counts<K> {
    pub(super) fn of(keys: impl IntoIterator<Item = K>) -> Self {
        let mut counts = BTreeMap::new();
        keys.into_iter().for_each(|key| *counts.entry(key).or_default() += 1);
        Self(counts)
    }

    /// Checks the number of `what` that the row of `key` has stored.
    pub(super) fn equal(&self, key: &K, stored: impl Into<u64>, what: &str) -> Checked {
        let stored = stored.into();
        let real = self.0.get(key).copied().unwrap_or(0);
        require!(stored == real, "{key:?} counts {stored} {what}, but has {real}");
        Ok(())
    }
}

/// Returns the message as an error unless the condition holds.
macro_rules! require {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err(format!($($message)+));
        }
    };
}
pub(super) use require;
