//! [`check`] verifies a whole history layer by layer, forks before their parents.
//!
//! Invariants: reads of a snapshot and of a fork's initial content yield one demand per snapshot
//! and sector. A layer is checked only when all demands on its snapshots are known. Adjacent
//! registers with identical requests are checked once.

use super::demands::Demands;
use super::register::{Effect, RegisterAccess, RegisterValue, SearchFailure};
use super::snapshots::{Register, SnapshotFailure, Window, instants};
use super::violation::{Violation, ViolationKind as Kind, at, list};
use super::{Action, History, HistoryOp, Layer, Run, Target, Value};
use std::collections::{HashMap, HashSet};

/// Violations that are reported of one history.
const REPORTED_MAX: usize = 8;

/// How much was checked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Checked {
    /// Requests.
    pub operations: usize,
    /// Requests with an unknown outcome.
    pub unknown: usize,
    /// Sectors, across all layers, that a request or a demand covers.
    pub registers: usize,
    /// Snapshots whose content was observed.
    pub snapshots: usize,
    /// Snapshots whose instant was constrained by concurrent requests.
    pub snapshots_under_load: usize,
}

/// Checks the history against the consistency model. On failure, returns the first few violations.
pub fn check(history: &History) -> Result<Checked, Vec<Violation>> {
    let mut checker = Checker::new(history);
    checker.check_reads();
    for id in checker.layers_children_first() {
        checker.check_layer(id);
    }
    checker.check_fences();
    if checker.violations.is_empty() { Ok(checker.checked) } else { Err(checker.violations) }
}

/// A request's index and the value it read from a sector; `None` for a write or zeroing.
type Touch = (usize, Option<Value>);

pub(super) struct Checker<'a> {
    pub(super) history: &'a History,
    pub(super) by_id: HashMap<u64, &'a HistoryOp>,
    /// Start time of the history.
    pub(super) start: u64,
    /// When each snapshot was first observed. It must have been taken by then.
    pub(super) snapshot_seen: HashMap<u64, u64>,
    /// Layer of each snapshot.
    pub(super) snapshot_layer: HashMap<u64, u64>,
    /// The values that each snapshot must contain, each with a witness request.
    pub(super) demands: Demands,
    /// (request, sector) pairs already reported as violations. The search skips them.
    pub(super) reported: HashSet<(u64, u32)>,
    checked: Checked,
    violations: Vec<Violation>,
}

impl<'a> Checker<'a> {
    fn new(history: &'a History) -> Self {
        let by_id: HashMap<u64, &HistoryOp> = history.ops.iter().map(|op| (op.id, op)).collect();
        let snapshot_layer = history.ops.iter().filter(|op| op.action == Action::Snapshot);
        let snapshot_layer = snapshot_layer
            .filter_map(|op| {
                if let Target::Layer(layer) = op.target { Some((op.id, layer)) } else { None }
            })
            .collect();
        let unknown = history.ops.iter().filter(|op| op.completed.is_none()).count();
        Self {
            history,
            by_id,
            start: history.ops.first().map_or(0, |op| op.invoked),
            snapshot_seen: HashMap::new(),
            snapshot_layer,
            demands: Demands::default(),
            reported: HashSet::new(),
            checked: Checked { operations: history.ops.len(), unknown, ..Checked::default() },
            violations: vec![],
        }
    }

    pub(super) fn report(&mut self, kind: Kind, layer: u64, sector: u32, text: String) {
        if self.violations.len() < REPORTED_MAX {
            self.violations.push(Violation { kind, layer, sector, text });
        }
    }

    /// The layer that a target belongs to.
    pub(super) fn layer_of(&self, target: Target) -> Option<u64> {
        match target {
            Target::Layer(layer) => Some(layer),
            Target::Snapshot(snapshot) => self.snapshot_layer.get(&snapshot).copied(),
        }
    }

    pub(super) fn parent_of(&self, layer: u64) -> Option<u64> {
        self.history.layers.get(&layer).and_then(|l| l.parent)
    }

    /// The layer and its ancestors. The length is bounded in case the layers form a cycle.
    pub(super) fn lineage(&self, layer: u64) -> Vec<u64> {
        let below = |layer: &u64| self.snapshot_layer.get(&self.parent_of(*layer)?).copied();
        std::iter::successors(Some(layer), below).take(self.history.layers.len() + 1).collect()
    }

    fn layers_children_first(&self) -> Vec<u64> {
        let mut layers: Vec<u64> = self.history.layers.keys().copied().collect();
        layers.sort_by_key(|layer| std::cmp::Reverse(self.lineage(*layer).len()));
        layers
    }

    pub(super) fn name(&self, value: Value) -> String {
        match value {
            Value::Zero => "zeros".to_owned(),
            Value::Write { layer, op } => format!("write #{op} of layer {layer}"),
            other => format!("{other:?}"),
        }
    }

    pub(super) fn lines<'b>(
        &self,
        ops: impl Iterator<Item = (&'b HistoryOp, String)>,
        centre: u64,
    ) -> String {
        list(ops, centre, self.start)
    }

    fn windows(&self, layer: u64) -> Vec<Window> {
        let snapshots = self
            .history
            .ops
            .iter()
            .filter(|op| op.action == Action::Snapshot && op.target == Target::Layer(layer));
        let seen = snapshots.filter_map(|op| {
            let seen = *self.snapshot_seen.get(&op.id)?;
            Some(Window {
                snapshot: op.id,
                from: op.invoked,
                to: op.completed.map_or(seen, |done| done.min(seen)),
            })
        });
        seen.collect()
    }

    fn check_layer(&mut self, id: u64) {
        let layer = self.history.layers[&id];
        let windows = self.windows(id);
        if let Some(window) = windows.iter().find(|w| w.to < w.from) {
            let text = format!("snapshot #{} was seen before it was taken", window.snapshot);
            return self.report(Kind::NeverWritten, id, 0, text);
        }
        self.checked.snapshots += windows.len();
        let touches = self.touches(id, layer);
        let mut different: Vec<Register> = vec![];
        for (sector, touched) in (0u32..).zip(&touches) {
            let shown = windows.iter().any(|w| self.demands.get(w.snapshot, sector).is_some());
            if touched.is_empty() && !shown {
                continue;
            }
            self.checked.registers += 1;
            let Some(register) = self.register(id, layer, sector, touched, &windows) else {
                continue;
            };
            match different.last_mut() {
                Some(before) if before.same(&register) => before.also.push(sector),
                _ => different.push(register),
            }
        }
        let mut tight = vec![];
        for register in different {
            let touched = usize::try_from(register.sector)
                .ok()
                .and_then(|s| touches.get(s))
                .map_or(&[][..], Vec::as_slice);
            let Some(initial) = self.solve(id, touched, &register, &windows) else { continue };
            if register.is_tight(&windows) {
                tight.push(register);
            } else {
                self.demand_zeros(layer, &register, initial);
            }
        }
        self.check_snapshots(id, &windows, &tight, &touches);
    }

    /// If a register's unknown initial value had to be zeros, demands zeros of the parent snapshot.
    fn demand_zeros(&mut self, layer: Layer, register: &Register, initial: RegisterValue) {
        let Some(parent) = layer.parent.filter(|_| register.open && initial == RegisterValue::Zero)
        else {
            return;
        };
        let witness = register.entries.first().map_or(0, |entry| entry.op);
        for sector in register.also.iter().copied().chain([register.sector]) {
            self.demand(parent, sector, Value::Zero, witness);
        }
    }

    /// The requests on each sector of the layer, in order of their invocation.
    fn touches(&self, id: u64, layer: Layer) -> Vec<Vec<Touch>> {
        let mut touches: Vec<Vec<Touch>> =
            vec![vec![]; usize::try_from(layer.sectors).unwrap_or(0)];
        let mut touch = |sector: u32, touch: Touch| {
            if let Some(list) = usize::try_from(sector).ok().and_then(|s| touches.get_mut(s)) {
                list.push(touch);
            }
        };
        for (i, op) in
            self.history.ops.iter().enumerate().filter(|(_, op)| op.target == Target::Layer(id))
        {
            match op.action {
                Action::Snapshot => {}
                Action::Read => {
                    let sound = sectors(op)
                        .filter(|(sector, _)| !self.reported.contains(&(op.id, *sector)));
                    sound.for_each(|(sector, value)| touch(sector, (i, Some(value))));
                }
                Action::Write | Action::Zero => (op.first..op.first.saturating_add(op.count))
                    .for_each(|sector| touch(sector, (i, None))),
            }
        }
        touches
    }

    /// Builds a register. Returns `None` after reporting contradictory initial values.
    fn register(
        &mut self,
        id: u64,
        layer: Layer,
        sector: u32,
        touched: &[Touch],
        windows: &[Window],
    ) -> Option<Register> {
        let seen = |value: Value| match value {
            Value::Write { layer, op } if layer == id => RegisterValue::Op(op),
            Value::Zero => RegisterValue::Zero,
            _ => RegisterValue::Base,
        };
        let shown = |(i, w): (usize, &Window)| Some((i, self.demands.get(w.snapshot, sector)?));
        let shown: Vec<(usize, (Value, u64))> =
            windows.iter().enumerate().filter_map(shown).collect();
        let reported = self.violations.len();
        if let Some(parent) = layer.parent {
            let read =
                touched.iter().filter_map(|(i, value)| Some(((*value)?, self.history.ops[*i].id)));
            let inherited: Vec<_> = read
                .chain(shown.iter().map(|(_, d)| *d))
                .filter(|(v, _)| seen(*v) == RegisterValue::Base)
                .collect();
            inherited
                .into_iter()
                .for_each(|(value, witness)| self.demand(parent, sector, value, witness));
        }
        let base =
            layer.parent.map(|parent| self.demands.get(parent, sector).map(|(value, _)| value));
        let initial = match base {
            None | Some(Some(Value::Zero)) => RegisterValue::Zero,
            Some(_) => RegisterValue::Base,
        };
        // When each write was first observed. One with an unknown outcome took effect by then.
        let mut first_seen: HashMap<u64, u64> = HashMap::new();
        let reads = touched
            .iter()
            .filter_map(|(i, value)| Some((seen((*value)?), self.history.ops[*i].completed?)));
        for (value, time) in
            reads.chain(shown.iter().map(|(i, (value, _))| (seen(*value), windows[*i].to)))
        {
            if let RegisterValue::Op(op) = value {
                first_seen.entry(op).and_modify(|t| *t = time.min(*t)).or_insert(time);
            }
        }
        let entries = touched
            .iter()
            .filter_map(|(i, value)| entry(&self.history.ops[*i], value.map(seen), &first_seen))
            .collect();
        let shown = shown.into_iter().map(|(i, (value, _))| (i, seen(value))).collect();
        let register =
            Register { sector, also: vec![], initial, open: base == Some(None), entries, shown };
        (self.violations.len() == reported).then_some(register)
    }

    /// Checks a register in isolation and returns its initial value.
    fn solve(
        &mut self,
        id: u64,
        touched: &[Touch],
        register: &Register,
        windows: &[Window],
    ) -> Option<RegisterValue> {
        let entries = register.with_snapshots(windows, &[]);
        if let Some(early) = entries.iter().find(|entry| entry.to < entry.from) {
            let text = format!(
                "write #{} was seen before it was made{}",
                early.op,
                self.requests(touched, register, windows, early.op)
            );
            self.report(Kind::NeverWritten, id, register.sector, text);
            return None;
        }
        match register.explain(windows, &[]) {
            Ok(initial) => Some(initial),
            Err(SearchFailure::Undecided) => {
                self.report(
                    Kind::Undecided,
                    id,
                    register.sector,
                    "too many requests at once".to_owned(),
                );
                None
            }
            Err(SearchFailure::At { entry, held }) => {
                let entry = &entries[entry];
                let held: Vec<String> = held.iter().map(|value| seen_name(*value)).collect();
                let what = match entry.effect {
                    Effect::Find(value) => format!("found {}", seen_name(value)),
                    _ => "took effect in none of the possible orders".to_owned(),
                };
                let by = at(self.start, entry.to);
                let held = held.join(", ");
                let text = format!(
                    "request #{} {what}; by {by} ms the register could only hold: {held}{}",
                    entry.op,
                    self.requests(touched, register, windows, entry.op)
                );
                self.report(Kind::NotLinearizable, id, register.sector, text);
                None
            }
        }
    }

    /// Formats the requests and snapshots on a sector for a report.
    fn requests(
        &self,
        touched: &[Touch],
        register: &Register,
        windows: &[Window],
        centre: u64,
    ) -> String {
        let remark = |value: &Option<Value>| {
            value.map_or_else(String::new, |value| format!(", found {}", self.name(value)))
        };
        let mut ops: Vec<(&HistoryOp, String)> =
            touched.iter().map(|(i, value)| (&self.history.ops[*i], remark(value))).collect();
        let snapshots = register.shown.iter().filter_map(|(i, seen)| {
            Some((*self.by_id.get(&windows[*i].snapshot)?, format!(", shows {}", seen_name(*seen))))
        });
        ops.extend(snapshots);
        ops.sort_by_key(|(op, _)| op.invoked);
        self.lines(ops.into_iter(), centre)
    }

    fn check_snapshots(
        &mut self,
        id: u64,
        windows: &[Window],
        tight: &[Register],
        touches: &[Vec<Touch>],
    ) {
        let loaded: HashSet<usize> =
            tight.iter().flat_map(|r| r.shown.iter().map(|(i, _)| *i)).collect();
        self.checked.snapshots_under_load += loaded.len();
        let requests = |sector: u32, snapshot: u64| {
            let touched = usize::try_from(sector)
                .ok()
                .and_then(|s| touches.get(s))
                .map_or(&[][..], Vec::as_slice);
            let register = tight.iter().find(|r| r.sector == sector);
            register.map_or_else(String::new, |r| {
                format!("\n  sector {sector}:{}", self.requests(touched, r, windows, snapshot))
            })
        };
        let (kind, sector, text) = match instants(windows, tight) {
            Ok(chosen) => {
                let chosen: Vec<Option<u64>> = chosen.into_iter().map(Some).collect();
                for register in tight {
                    // The chosen instants are valid for all registers.
                    let initial = register.explain(windows, &chosen).unwrap_or(register.initial);
                    self.demand_zeros(self.history.layers[&id], register, initial);
                }
                return;
            }
            Err(SnapshotFailure::Undecided { sector }) => (
                Kind::Undecided,
                sector,
                "no instants of all snapshots were found that agree".to_owned(),
            ),
            Err(SnapshotFailure::Snapshot { snapshot, sector, against }) => {
                let snapshot = windows[snapshot].snapshot;
                let others =
                    against.map_or_else(|| "others together".to_owned(), |s| format!("sector {s}"));
                let more = against.map_or_else(String::new, |s| requests(s, snapshot));
                let text = format!(
                    "snapshot #{snapshot} shows no single instant: what it shows of this sector and of {others} was never there at once{}{more}",
                    requests(sector, snapshot)
                );
                (Kind::SnapshotNotExact, sector, text)
            }
        };
        self.report(kind, id, sector, text);
    }
}

impl Register {
    fn same(&self, other: &Self) -> bool {
        self.open == other.open
            && self.initial == other.initial
            && self.entries == other.entries
            && self.shown == other.shown
    }

    /// Whether a request starts or ends within the window of a snapshot that shows this register.
    fn is_tight(&self, windows: &[Window]) -> bool {
        let mut shown = self.shown.iter().map(|(i, _)| windows[*i]);
        shown.any(|w| {
            self.entries
                .iter()
                .any(|e| (w.from..=w.to).contains(&e.from) || (w.from..=w.to).contains(&e.to))
        })
    }
}

/// The values that a read returned, by sector.
pub(super) fn sectors(op: &HistoryOp) -> impl Iterator<Item = (u32, Value)> + '_ {
    let values = op.found.iter().flat_map(|&Run { count, value }| {
        std::iter::repeat_n(value, usize::try_from(count).unwrap_or(0))
    });
    (op.first..op.first.saturating_add(op.count)).zip(values)
}

/// Converts a request for the search. Returns `None` if it cannot affect the result.
fn entry(
    op: &HistoryOp,
    found: Option<RegisterValue>,
    first_seen: &HashMap<u64, u64>,
) -> Option<RegisterAccess> {
    let (effect, to) = match (op.action, found, op.completed) {
        (Action::Read, Some(found), Some(done)) => (Effect::Find(found), done),
        (Action::Write, _, Some(done)) => (Effect::Store(RegisterValue::Op(op.id)), done),
        (Action::Write, _, None) => {
            (Effect::Store(RegisterValue::Op(op.id)), *first_seen.get(&op.id)?)
        }
        (Action::Zero, _, Some(done)) => (Effect::Store(RegisterValue::Zero), done),
        (Action::Zero, _, None) => (Effect::MaybeZero, u64::MAX),
        _ => return None,
    };
    Some(RegisterAccess { op: op.id, effect, from: op.invoked, to, epoch: op.epoch })
}

fn seen_name(value: RegisterValue) -> String {
    match value {
        RegisterValue::Zero => "zeros".to_owned(),
        RegisterValue::Base => "what the layer began with".to_owned(),
        RegisterValue::Op(op) => format!("#{op}"),
    }
}
