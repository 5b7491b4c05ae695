//! The history of the cluster's health, for `ogee events`.
//!
//! The leader proposes the whole list of problems, and the state machine records what differs from
//! the last list. Invariants: a repeated proposal or a new leader duplicates no event. Events are
//! numbered without gaps, and only the newest [`EVENTS_KEPT`] stay.

use super::Step;
use super::command::CommandOutcome;
use super::tx::Tx;
use ogee_proto::mds;
use serde::{Deserialize, Serialize};

pub(crate) const EVENTS_KEPT: u64 = 10_000;

/// What a problem means for guests. The cluster's health is the worst of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Severity {
    /// All guests are served, also after one more failure.
    Served,
    /// One more failure may stall guests, their state is unknown, or an operator must act.
    AtRisk,
    /// The IO of some guests waits.
    Stalled,
}

impl Severity {
    pub const fn to_wire(self) -> mds::Severity {
        match self {
            Self::Served => mds::Severity::Served,
            Self::AtRisk => mds::Severity::AtRisk,
            Self::Stalled => mds::Severity::Stalled,
        }
    }
}

/// A health problem as it is stored. Its kind is text, so new kinds need no new format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedProblem {
    pub kind: String,
    pub subject: String,
    pub severity: Severity,
    pub text: String,
}

impl RecordedProblem {
    pub fn is_among(&self, others: &[Self]) -> bool {
        others.iter().any(|other| other.kind == self.kind && other.subject == self.subject)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRow {
    pub unix_ms: u64,
    /// Otherwise the problem began.
    pub ended: bool,
    pub problem: RecordedProblem,
    /// The cluster's health after all events of this moment.
    pub health: Severity,
}

/// The problems that have begun and not ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenProblemsRow {
    pub last_event: u64,
    pub problems: Vec<RecordedProblem>,
}

impl OpenProblemsRow {
    /// The events that lead from this row to `now`.
    pub fn changes(&self, now: &[RecordedProblem], unix_ms: u64) -> Vec<EventRow> {
        let health = now.iter().map(|problem| problem.severity).max().unwrap_or(Severity::Served);
        let event = |ended| move |problem| EventRow { unix_ms, ended, problem, health };
        let ended = self.problems.iter().filter(|old| !old.is_among(now)).cloned();
        let begun = now.iter().filter(|new| !new.is_among(&self.problems)).cloned();
        ended.map(event(true)).chain(begun.map(event(false))).collect()
    }
}

pub(crate) fn record(tx: &mut Tx<'_>, problems: &[RecordedProblem], now_unix_ms: u64) -> Step {
    let open: OpenProblemsRow = tx.get(&())?.unwrap_or_default();
    let mut last_event = open.last_event;
    for event in open.changes(problems, now_unix_ms) {
        last_event += 1;
        tx.put(&last_event, &event);
        if let Some(old) = last_event.checked_sub(EVENTS_KEPT) {
            tx.clear::<EventRow>(&old)?;
        }
    }
    tx.put(&(), &OpenProblemsRow { last_event, problems: problems.to_vec() });
    Ok(CommandOutcome::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_disk::MemStore;

    fn problem(subject: u64, text: &str) -> RecordedProblem {
        let subject = subject.to_string();
        let kind = "io-waits".to_owned();
        RecordedProblem { kind, subject, severity: Severity::Stalled, text: text.into() }
    }

    #[test]
    fn a_problem_begins_once_and_ends_once() {
        let store = MemStore::new();
        let mut tx = Tx::new(&store);
        for now in [vec![problem(1, "5 s")], vec![problem(1, "6 s")], vec![], vec![]] {
            record(&mut tx, &now, 7).unwrap();
        }
        let events = tx.all::<EventRow>().unwrap();
        let seen: Vec<_> = events.iter().map(|(id, e)| (*id, e.ended, e.health)).collect();
        assert_eq!(seen, [(1, false, Severity::Stalled), (2, true, Severity::Served)]);
    }

    #[test]
    fn the_history_is_bounded() {
        let store = MemStore::new();
        let mut tx = Tx::new(&store);
        for subject in 0..EVENTS_KEPT {
            record(&mut tx, &[problem(subject, "")], 7).unwrap();
        }
        assert_eq!(tx.all::<EventRow>().unwrap().len() as u64, EVENTS_KEPT);
    }
}
