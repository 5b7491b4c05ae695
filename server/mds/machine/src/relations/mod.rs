//! Checks the relations between rows: indexes, reference counts and references.
//!
//! Each module of this crate states the invariants that its commands keep. [`check`] derives the
//! same facts again from whole tables, without using the code that maintains them. The machine
//! checks after every command in the simulation and in builds with debug assertions, which
//! includes all unit and component tests. Other builds never check.
//!
//! A relation must be a pure function of the rows that it reads through [`Rows`], because it is
//! only checked again when one of those tables has changed. When you add a table, add its
//! relations here and a planted fault for each to `tests/relations.rs`.

mod features;
mod storage;
mod volumes;

use crate::row::Row;
use crate::tx::{ROWS_DECODED, Tx};
use ogee_common::sim;
use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Debug;

/// Says which rows contradict each other, if any do.
type Checked<T = ()> = Result<T, String>;

/// A statement about the rows, and the function that checks it.
type Relation = (&'static str, fn(&Rows<'_>) -> Checked);

pub(crate) const RELATIONS: &[Relation] = &[
    ("every folder and volume has one name", volumes::names),
    ("every volume has one head", volumes::heads),
    ("an attach has an issued epoch and a live volume", volumes::attaches),
    ("every snapshot is indexed and counted", volumes::snapshots),
    ("every parent knows its children", volumes::ancestry),
    ("every unused snapshot awaits its deletion", volumes::unsettled),
    ("every deleted volume and snapshot is accounted for", volumes::trash),
    ("no row outlives its volume, snapshot or layer", volumes::dependents),
    ("a layer is either used or being deleted", storage::layers),
    ("every segment is counted and in its layer's pool", storage::segments),
    ("a layer task counts its copysets", storage::tasks),
    ("whatever waits for a layer task has one", storage::waiters),
    ("every pool is indexed and counts its copysets", storage::pools),
    ("every replica is indexed and none is retired", storage::replicas),
    ("no id is above its counter", storage::ids),
    ("a tenant's usage is the sum over its folder", features::tenants),
    ("every service task is indexed and counted", features::service_tasks),
    ("a policy is indexed and knows its open tasks", features::policies),
    ("a mirror is indexed and has its snapshots", features::mirrors),
    ("a pool move has its task, target and pins", features::pool_moves),
    ("an NVMe export holds its disk and has its gateways", features::nvme_exports),
];

/// A check that reads fewer rows than this is repeated after the next command.
const CHEAP_ROWS: usize = 512;

/// One flag for each table number.
type TableSet = [bool; 256];

/// A relation that does not hold.
#[derive(Debug, thiserror::Error)]
#[error("the metadata breaks the rule that {relation}: {detail}")]
pub struct Violation {
    pub relation: &'static str,
    detail: String,
}

/// Checks all relations, and returns those that do not hold. This reads almost every row.
pub fn check(tx: &Tx<'_>) -> Vec<Violation> {
    let rows = Rows::new(tx);
    RELATIONS.iter().filter_map(|relation| rows.check(relation).0).collect()
}

/// Runs [`check`] incrementally after each command of one machine.
pub(crate) struct Checker {
    /// For each relation, the tables that it read when it last held.
    inputs: Vec<TableSet>,
    /// How many of the next commands are not checked, because the last check was expensive.
    skips: usize,
}

impl Checker {
    /// Returns `None` where the checks are off.
    pub(crate) fn if_enabled() -> Option<Self> {
        let inputs = || vec![[true; 256]; RELATIONS.len()];
        (cfg!(debug_assertions) || sim::running()).then(|| Self { inputs: inputs(), skips: 0 })
    }

    /// Panics if the changes in `tx` break a relation.
    ///
    /// Tests with thousands of rows would take quadratic time, so the checks thin out as the
    /// tables grow: a check of ten times [`CHEAP_ROWS`] skips the next hundred commands.
    pub(crate) fn after_command(&mut self, tx: &Tx<'_>, command: &impl Debug) {
        if self.skips > 0 {
            self.skips -= 1;
            self.inputs.fill([true; 256]);
            return;
        }
        let mut changed = Vec::from_iter(tx.changes().map(|(table, ..)| usize::from(table.number)));
        changed.dedup();
        let rows = Rows::new(tx);
        for (relation, inputs) in RELATIONS.iter().zip(&mut self.inputs) {
            if changed.iter().any(|table| inputs[*table]) {
                let (violation, read) = rows.check(relation);
                if let Some(violation) = violation {
                    panic!("{violation}; the last command was {}", crate::audit::brief(command));
                }
                *inputs = read;
            }
        }
        self.skips = (rows.count.get() / CHEAP_ROWS).pow(2);
    }
}

/// Whole tables, each decoded when a relation first asks for it.
pub(crate) struct Rows<'a> {
    tx: &'a Tx<'a>,
    /// By table number. `None` if the table could not be read.
    tables: [OnceCell<Option<Box<dyn Any>>>; 256],
    /// The tables that the current relation has asked for.
    read: RefCell<TableSet>,
    count: Cell<usize>,
}

impl<'a> Rows<'a> {
    fn new(tx: &'a Tx<'a>) -> Self {
        let tables = [const { OnceCell::new() }; 256];
        Self { tx, tables, read: RefCell::new([false; 256]), count: Cell::new(0) }
    }

    /// Also returns the tables on which the result depends.
    fn check(&self, &(relation, check): &Relation) -> (Option<Violation>, TableSet) {
        let result = check(self);
        let read = self.read.replace([false; 256]);
        // Tests damage the store on purpose, and a check must not change how the machine reacts.
        let is_unreadable =
            |table: usize| read[table] && matches!(self.tables[table].get(), Some(None));
        let detail = result.err().filter(|_| !(0..256).any(is_unreadable));
        (detail.map(|detail| Violation { relation, detail }), read)
    }

    fn all<R: Row<Key: Ord> + 'static>(&self) -> Checked<&BTreeMap<R::Key, R>> {
        let number = usize::from(R::TABLE.number);
        self.read.borrow_mut()[number] = true;
        let table = self.tables[number].get_or_init(|| {
            // Tests measure the work of a command by this counter.
            let decoded = ROWS_DECODED.get();
            let rows = self.tx.all::<R>();
            ROWS_DECODED.set(decoded);
            let rows = BTreeMap::from_iter(rows.ok()?);
            self.count.set(self.count.get() + rows.len());
            Some(Box::new(rows))
        });
        table.as_ref().and_then(|table| table.downcast_ref()).ok_or_else(String::new)
    }

    fn has<R: Row<Key: Ord> + 'static>(&self, key: &R::Key) -> Checked<bool> {
        Ok(self.all::<R>()?.contains_key(key))
    }

    /// The row that `from` refers to.
    fn get<R>(&self, key: &R::Key, from: impl Debug) -> Checked<&R>
    where
        R: Row<Key: Ord + Debug> + 'static,
    {
        let missing = || format!("{from:?} refers to {key:?}, which is not in {:?}", R::TABLE.name);
        self.all::<R>()?.get(key).ok_or_else(missing)
    }

    /// Checks that each row of `R` has a row of `Owner` under the same key.
    fn belong_to<R, Owner>(&self) -> Checked
    where
        R: Row<Key: Ord + Debug> + 'static,
        Owner: Row<Key = R::Key> + 'static,
    {
        self.all::<R>()?.keys().try_for_each(|key| self.get::<Owner>(key, R::TABLE.name).map(drop))
    }

    /// Checks that a table has exactly the `expected` rows, and that no two of them share a key.
    fn index<R>(&self, expected: impl IntoIterator<Item = (R::Key, R)>) -> Checked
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
struct Counts<K>(BTreeMap<K, u64>);

impl<K: Ord + Debug> Counts<K> {
    fn of(keys: impl IntoIterator<Item = K>) -> Self {
        let mut counts = BTreeMap::new();
        keys.into_iter().for_each(|key| *counts.entry(key).or_default() += 1);
        Self(counts)
    }

    /// Checks the number of `what` that the row of `key` has stored.
    fn equal(&self, key: &K, stored: impl Into<u64>, what: &str) -> Checked {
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
use require;
