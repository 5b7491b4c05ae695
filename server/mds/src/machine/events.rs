//! The history of the cluster's health, for `ogee events`.
//!
//! The leader proposes the whole list of problems, and the state machine records what differs from
//! the last list. Invariants: a repeated proposal or a new leader duplicates no event. Events are
//! numbered without gaps, and only the newest [`EVENTS_KEPT`] stay.

use super::Step;
use super::command::CommandOutcome;
use super::tx::Tx;
use crate::health::Severity;
use serde::{Deserialize, Serialize};

pub(crate) const EVENTS_KEPT: u64 = 10_000;

/// A [`crate::health::Problem`] as it is stored. Its kind is text, so new kinds need no new format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedProblem {
    pub(crate) kind: String,
    pub(crate) subject: String,
    pub(crate) severity: Severity,
    pub(crate) text: String,
}

impl RecordedProblem {
    pub(crate) fn is_among(&self, others: &[Self]) -> bool {
        others.iter().any(|other| other.kind == self.kind && other.subject == self.subject)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EventRow {
    pub(crate) unix_ms: u64,
    /// Otherwise the problem began.
    pub(crate) ended: bool,
    pub(crate) problem: RecordedProblem,
    /// The cluster's health after all events of this moment.
    pub(crate) health: Severity,
}

/// The problems that have begun and not ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenProblemsRow {
    pub(crate) last_event: u64,
    pub(crate) problems: Vec<RecordedProblem>,
}

impl OpenProblemsRow {
    /// The events that lead from this row to `now`.
    pub(crate) fn changes(&self, now: &[RecordedProblem], unix_ms: u64) -> Vec<EventRow> {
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
