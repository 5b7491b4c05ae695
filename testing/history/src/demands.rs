//! The value that each snapshot must show in each sector. A long run has hundreds of snapshots with
//! a hundred thousand sectors each, so a demand is packed into eight bytes.
//!
//! Used by `check.rs` and `reads.rs`. Invariant: the first demand on a sector of a snapshot wins.

use super::Value;
use std::collections::HashMap;

/// No demand.
const NONE: u32 = u32::MAX;

/// Interns values as `u32` indices.
#[derive(Debug)]
struct Interner<T> {
    items: Vec<T>,
    numbers: HashMap<T, u32>,
}

impl<T: Copy + Eq + std::hash::Hash> Interner<T> {
    fn of(&mut self, thing: T) -> u32 {
        *self.numbers.entry(thing).or_insert_with(|| {
            self.items.push(thing);
            u32::try_from(self.items.len() - 1)
                .expect("a history has fewer than four billion requests")
        })
    }
}

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self { items: vec![], numbers: HashMap::new() }
    }
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Demands {
    values: Interner<Value>,
    witnesses: Interner<u64>,
    /// Per snapshot and sector, the indices of the value and of the witness.
    snapshots: HashMap<u64, Vec<(u32, u32)>>,
}

impl Demands {
    /// The value that `snapshot` must show in `sector`, and the request that observed it.
    pub(super) fn get(&self, snapshot: u64, sector: u32) -> Option<(Value, u64)> {
        let (value, witness) =
            *self.snapshots.get(&snapshot)?.get(usize::try_from(sector).ok()?)?;
        Some((
            *self.values.items.get(value as usize)?,
            *self.witnesses.items.get(witness as usize)?,
        ))
    }

    /// Adds the demand unless one exists. Returns the demand now in effect.
    pub(super) fn put(
        &mut self,
        snapshot: u64,
        sector: u32,
        (value, witness): (Value, u64),
    ) -> (Value, u64) {
        if let Some(before) = self.get(snapshot, sector) {
            return before;
        }
        let numbers = (self.values.of(value), self.witnesses.of(witness));
        let list = self.snapshots.entry(snapshot).or_default();
        let index = sector as usize;
        if list.len() <= index {
            list.resize(index + 1, (NONE, NONE));
        }
        list[index] = numbers;
        (value, witness)
    }
}
