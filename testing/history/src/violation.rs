//! Readable counterexamples: the location, the observed and expected values, and nearby requests on
//! the same sector.
//!
//! Times are milliseconds since the first request of the history.

use super::{Action, HistoryOp, Target};
use std::fmt;
use std::fmt::Write;

/// Requests that are listed on each side of the one in question.
const AROUND: usize = 12;

/// Which guarantee was violated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ViolationKind {
    /// A sector held parts of several writes, or garbage.
    Torn,
    /// A sector held what was written to another sector.
    Misplaced,
    /// A sector held data from a layer outside its ancestry.
    Foreign,
    /// A sector held something that no recorded request had written there by then.
    NeverWritten,
    /// No valid order exists: a read was stale, or a write was lost, reappeared, or landed after
    /// its fence.
    NotLinearizable,
    /// Two reads of the same sector of a snapshot, or of a fork's initial content, differ.
    SnapshotChanged,
    /// There is no instant at which all sectors held what the snapshot shows.
    SnapshotNotExact,
    /// A write succeeded although a later attach of the volume had fenced its client.
    FencedSuccess,
    /// There was too much concurrency to decide. This does not prove a violation.
    Undecided,
}

/// A violation of the consistency model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The violated guarantee.
    pub kind: ViolationKind,
    /// The layer.
    pub layer: u64,
    /// The sector.
    pub sector: u32,
    /// What was expected, and the requests concerned, in several lines.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: layer {}, sector {}: {}", self.kind, self.layer, self.sector, self.text)
    }
}

/// Milliseconds since `start`.
pub(super) fn at(start: u64, time: u64) -> String {
    if time == u64::MAX {
        "?".to_owned()
    } else {
        format!("{:.3}", time.saturating_sub(start) as f64 / 1e6)
    }
}

/// Describes a request in one line.
pub(super) fn describe(op: &HistoryOp, start: u64) -> String {
    let action = match op.action {
        Action::Write => "write",
        Action::Zero => "zero",
        Action::Read => "read",
        Action::Snapshot => "snapshot",
    };
    let target = match op.target {
        Target::Layer(layer) => format!("layer {layer}"),
        Target::Snapshot(snapshot) => format!("snapshot #{snapshot}"),
    };
    let end = op
        .completed
        .map_or_else(|| "unknown outcome".to_owned(), |time| format!("{} ms", at(start, time)));
    let client = op.client;
    let epoch = op.epoch;
    let first = op.first;
    let last = u64::from(op.first) + u64::from(op.count);
    format!(
        "#{} {action} of {target}, sectors {first}..{last}, client {client}, epoch {epoch}: {} .. {end}",
        op.id,
        at(start, op.invoked)
    )
}

/// Lists the requests near `centre` with their remarks. `ops` must be in time order.
pub(super) fn list<'a>(
    ops: impl IntoIterator<Item = (&'a HistoryOp, String)>,
    centre: u64,
    start: u64,
) -> String {
    let ops: Vec<_> = ops.into_iter().collect();
    let middle = ops.iter().position(|(op, _)| op.id == centre).unwrap_or(ops.len());
    let from = middle.saturating_sub(AROUND);
    let to = (middle + AROUND + 1).min(ops.len());
    let mut text = String::new();
    for (op, remark) in &ops[from..to] {
        let mark = if op.id == centre { ">" } else { " " };
        // Writing to a string cannot fail.
        let _ = write!(text, "\n {mark} {}{remark}", describe(op, start));
    }
    if to - from < ops.len() {
        let _ = write!(text, "\n   ({} requests on this sector in all)", ops.len());
    }
    text
}
