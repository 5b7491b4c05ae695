//! Checks the relations between rows: indexes, reference counts and references.
//!
//! Each module of this crate states the invariants that its commands keep. [`check`] derives the
//! same facts again from whole tables, without using the code that maintains them. The machine
//! checks after every command in the simulation and in builds with debug assertions, which includes
//! all unit and component tests. It skips some commands once the tables are large. Other builds
//! never check.
//!
//! A relation must be a pure function of the rows that it reads through [`Rows`], because it is
//! only checked again when one of those tables has changed. When you add a table, add its
//! relations here and a planted fault for each to `tests/relations.rs`.

mod features;
mod reader;
mod storage;
mod volumes;

use crate::audit;
use crate::relations::reader::{Relation, Rows, TableSet, Violation};
use crate::tx::Tx;
use ogee_common::sim;
use std::fmt::Debug;

pub(crate) const RELATIONS: &[Relation] = &[
    ("every folder and volume has one name", volumes::names),
    ("every volume has one head", volumes::heads),
    ("an attach has an issued epoch and a live volume", volumes::attaches),
    ("every snapshot is indexed and counted", volumes::snapshots),
    ("every parent knows its children", volumes::ancestry),
    ("every unused snapshot awaits its deletion", volumes::unsettled),
    ("every deleted volume and snapshot is accounted for", volumes::trash),
    ("no row outlives its volume, snapshot or layer", volumes::dependents),
    ("the chunkservers of a drive are in one zone", storage::drives),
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
                    panic!("{violation}; the last command was {}", audit::brief(command));
                }
                *inputs = read;
            }
        }
        self.skips = (rows.count.get() / CHEAP_ROWS).pow(2);
    }
}
