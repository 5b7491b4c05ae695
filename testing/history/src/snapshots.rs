//! Checks that each snapshot of a layer shows all sectors at a single instant.
//!
//! `check.rs` calls this after each register has passed in isolation, with the snapshots anywhere
//! in their windows. It passes only registers with an event inside a snapshot's window; the others
//! allow every instant. Invariants: an instant is rejected only if some register rules it out for
//! all instants of the other snapshots. The accepted instants are checked together against every
//! register.

use super::register::{Effect, RegisterAccess, RegisterValue, SearchFailure, explain};

/// Combinations of instants to try before the result is "undecided".
const CHOICES_MAX: usize = 300;

/// The interval in which one snapshot of the layer was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Window {
    /// Id of the snapshot operation.
    pub snapshot: u64,
    /// Invocation time.
    pub from: u64,
    /// Time of its completion or first observation, whichever is earlier.
    pub to: u64,
}

/// The observations of one register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Register {
    /// Its sector.
    pub sector: u32,
    /// Other sectors with identical observations.
    pub also: Vec<u32>,
    /// Its initial value.
    pub initial: RegisterValue,
    /// Whether the initial value is unknown. It may then be zeros, if the parent also shows zeros.
    pub open: bool,
    /// Its requests without snapshots.
    pub entries: Vec<RegisterAccess>,
    /// The snapshots (by index) that show this register, and the value that each shows.
    pub shown: Vec<(usize, RegisterValue)>,
}

/// Why no valid instants were found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SnapshotFailure {
    /// No instant fits `snapshot`. `sector` contradicts `against`, or all other registers combined.
    Snapshot { snapshot: usize, sector: u32, against: Option<u32> },
    /// The search gave up without a proof.
    Undecided { sector: u32 },
}

/// Closed time ranges, disjoint and sorted.
type Times = Vec<(u64, u64)>;

impl Register {
    /// Its requests with the snapshots; `instants[i]` is when snapshot `i` was taken, if that is
    /// fixed.
    pub(super) fn with_snapshots(
        &self,
        windows: &[Window],
        instants: &[Option<u64>],
    ) -> Vec<RegisterAccess> {
        let snapshot = |&(i, seen): &(usize, RegisterValue)| {
            let window: &Window = &windows[i];
            let (from, to) =
                instants.get(i).copied().flatten().map_or((window.from, window.to), |t| (t, t));
            RegisterAccess { op: window.snapshot, effect: Effect::Find(seen), from, to, epoch: 0 }
        };
        self.entries.iter().copied().chain(self.shown.iter().map(snapshot)).collect()
    }

    /// Checks the register with its snapshots and returns its initial value. If that value is
    /// unknown, an error describes the attempt with a non-zero one.
    pub(super) fn explain(
        &self,
        windows: &[Window],
        instants: &[Option<u64>],
    ) -> Result<RegisterValue, SearchFailure> {
        let entries = self.with_snapshots(windows, instants);
        match explain(self.initial, &entries) {
            Ok(()) => Ok(self.initial),
            Err(SearchFailure::At { .. })
                if self.open && explain(RegisterValue::Zero, &entries).is_ok() =>
            {
                Ok(RegisterValue::Zero)
            }
            Err(stuck) => Err(stuck),
        }
    }

    fn shows(&self, snapshot: usize) -> bool {
        self.shown.iter().any(|(i, _)| *i == snapshot)
    }

    /// Which of `times` are possible for `snapshot`.
    fn possible(
        &self,
        snapshot: usize,
        windows: &[Window],
        times: &Times,
    ) -> Result<Times, SearchFailure> {
        let mut result = Times::new();
        for &(from, to) in times {
            let mut marks: Vec<u64> = self
                .entries
                .iter()
                .flat_map(|e| [e.from, e.to])
                .filter(|t| (from..=to).contains(t))
                .collect();
            marks.extend([from, to]);
            marks.sort_unstable();
            marks.dedup();
            for (i, &mark) in marks.iter().enumerate() {
                if self.allows(snapshot, mark, windows)? {
                    add(&mut result, mark, mark);
                }
                // No event lies between two marks, so one instant represents the gap. If it is
                // possible, so are both marks, where more requests are pending.
                let next = marks.get(i + 1).copied().unwrap_or(mark);
                if next - mark > 1 && self.allows(snapshot, mark + 1, windows)? {
                    add(&mut result, mark, next);
                }
            }
        }
        Ok(result)
    }

    fn allows(
        &self,
        snapshot: usize,
        instant: u64,
        windows: &[Window],
    ) -> Result<bool, SearchFailure> {
        let mut instants = vec![None; windows.len()];
        instants[snapshot] = Some(instant);
        match self.explain(windows, &instants) {
            Ok(_) => Ok(true),
            Err(SearchFailure::At { .. }) => Ok(false),
            Err(SearchFailure::Undecided) => Err(SearchFailure::Undecided),
        }
    }
}

/// Adds a range that starts no earlier than the last one.
fn add(times: &mut Times, from: u64, to: u64) {
    match times.last_mut() {
        Some(last) if from <= last.1 => last.1 = last.1.max(to),
        _ => times.push((from, to)),
    }
}

/// Finds instants for all snapshots at which all registers agree.
pub(super) fn instants(
    windows: &[Window],
    registers: &[Register],
) -> Result<Vec<u64>, SnapshotFailure> {
    let mut possible = vec![];
    for (snapshot, window) in windows.iter().enumerate() {
        let mut times = vec![(window.from, window.to)];
        for register in registers.iter().filter(|r| r.shows(snapshot)) {
            let sector = register.sector;
            times = register
                .possible(snapshot, windows, &times)
                .map_err(|_| SnapshotFailure::Undecided { sector })?;
            if times.is_empty() {
                return Err(opponents(snapshot, windows, registers, register));
            }
        }
        possible.push(times);
    }
    choose(windows, registers, &possible)
}

/// Finds a register that excludes what `register` allows.
fn opponents(
    snapshot: usize,
    windows: &[Window],
    registers: &[Register],
    register: &Register,
) -> SnapshotFailure {
    let window = windows[snapshot];
    let alone =
        register.possible(snapshot, windows, &vec![(window.from, window.to)]).unwrap_or_default();
    let excludes = |other: &&Register| {
        other.shows(snapshot)
            && other.possible(snapshot, windows, &alone).is_ok_and(|left| left.is_empty())
    };
    let against = registers.iter().find(excludes).map(|r| r.sector);
    SnapshotFailure::Snapshot { snapshot, sector: register.sector, against }
}

/// Tries combinations of the possible instants.
fn choose(
    windows: &[Window],
    registers: &[Register],
    possible: &[Times],
) -> Result<Vec<u64>, SnapshotFailure> {
    let candidates: Vec<Vec<u64>> = possible
        .iter()
        .map(|times| times.iter().flat_map(|(from, to)| [from.midpoint(*to), *from, *to]).collect())
        .collect();
    let mut sector = 0;
    for choice in 0..CHOICES_MAX {
        // First use the same candidate index for all snapshots, then count through the
        // combinations.
        let mut rest = choice.saturating_sub(3);
        let pick = |list: &Vec<u64>| {
            let i = if choice < 3 { choice.min(list.len() - 1) } else { rest % list.len() };
            rest /= list.len();
            list[i]
        };
        let chosen: Vec<u64> = candidates.iter().map(pick).collect();
        let fixed: Vec<Option<u64>> = chosen.iter().copied().map(Some).collect();
        match registers.iter().find(|r| r.explain(windows, &fixed).is_err()) {
            None => return Ok(chosen),
            Some(register) => sector = register.sector,
        }
    }
    Err(SnapshotFailure::Undecided { sector })
}
