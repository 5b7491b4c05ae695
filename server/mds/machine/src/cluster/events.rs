//! The history of the cluster's health and of automatic deletions, for `ogee events`.
//!
//! The leader proposes the whole list of problems, and the state machine records what differs from
//! the last list. Invariants: a repeated proposal or a new leader duplicates no event. Events are
//! numbered without gaps, and only the newest [`EVENTS_KEPT`] stay.

use crate::Step;
use crate::outcome::CommandOutcome;
use crate::placement::rows::RetiredRow;
use crate::tx::Tx;
use ogee_proto::mds;
use serde::{Deserialize, Serialize};

pub(crate) const EVENTS_KEPT: u64 = 10_000;
/// A reported deletion is a retry if it is among this many of the newest events.
const RETRY_WINDOW: u64 = 64;
/// After this many consecutive reported deletions of one kind, further ones are merged into shared
/// events.
const FLOOD_EVENTS: usize = 16;
/// Separates the deletions of one event.
const ALSO: &str = "; also ";
/// Further deletions are appended to an event for this long, and until its text has reached
/// `BATCH_TEXT_BYTES`.
const BATCH_MS: u64 = 600_000;
const BATCH_TEXT_BYTES: usize = 4000;

/// What a problem means for guests. The cluster's health is the worst of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Severity {
    /// All guests are served, and still would be after one more failure.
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

/// Something that Ogee has deleted by itself. The text names it by id, and says why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedDeletion {
    pub kind: String,
    pub text: String,
}

impl RecordedDeletion {
    pub fn new(kind: mds::DeletionKind, text: String) -> Self {
        Self { kind: kind.as_str().into(), text }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventChange {
    Began(RecordedProblem),
    Ended(RecordedProblem),
    Deleted(RecordedDeletion),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRow {
    pub unix_ms: u64,
    pub change: EventChange,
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
    /// The events that describe the change from this row's problems to `now`.
    pub fn changes(&self, now: &[RecordedProblem], unix_ms: u64) -> Vec<EventRow> {
        let health = health_with(now);
        let ended = self.problems.iter().filter(|old| !old.is_among(now)).cloned();
        let begun = now.iter().filter(|new| !new.is_among(&self.problems)).cloned();
        let changes = ended.map(EventChange::Ended).chain(begun.map(EventChange::Began));
        changes.map(|change| EventRow { unix_ms, change, health }).collect()
    }

    fn append(&mut self, tx: &mut Tx<'_>, event: &EventRow) -> Step<()> {
        self.last_event += 1;
        tx.put(&self.last_event, event);
        if let Some(old) = self.last_event.checked_sub(EVENTS_KEPT) {
            tx.clear::<EventRow>(&old)?;
        }
        Ok(())
    }
}

fn health_with(problems: &[RecordedProblem]) -> Severity {
    problems.iter().map(|problem| problem.severity).max().unwrap_or(Severity::Served)
}

pub(crate) fn record(tx: &mut Tx<'_>, problems: &[RecordedProblem], now_unix_ms: u64) -> Step {
    let mut open: OpenProblemsRow = tx.get(&())?.unwrap_or_default();
    for event in open.changes(problems, now_unix_ms) {
        open.append(tx, &event)?;
    }
    tx.put(&(), &OpenProblemsRow { problems: problems.to_vec(), ..open });
    Ok(CommandOutcome::Done)
}

/// Records a deletion. Call this in the command that deletes, so that the two are atomic.
pub(crate) fn record_deletion(tx: &mut Tx<'_>, deletion: RecordedDeletion, unix_ms: u64) -> Step {
    let mut open: OpenProblemsRow = tx.get(&())?.unwrap_or_default();
    let health = health_with(&open.problems);
    open.append(tx, &EventRow { unix_ms, change: EventChange::Deleted(deletion), health })?;
    tx.put(&(), &open);
    Ok(CommandOutcome::Done)
}

/// Records a deletion that a task reports, unless that is a retry.
pub(crate) fn record_reported(tx: &mut Tx<'_>, deletion: &RecordedDeletion, unix_ms: u64) -> Step {
    let last = tx.get::<OpenProblemsRow>(&())?.map_or(0, |open| open.last_event);
    let recent = tx.scan::<EventRow>(&(), Some(&last.saturating_sub(RETRY_WINDOW)), usize::MAX)?;
    let texts = recent.iter().rev().map(|(_, event)| match &event.change {
        EventChange::Deleted(known) if known.kind == deletion.kind => Some(&known.text),
        _ => None,
    });
    let is_flood = texts.clone().take_while(Option::is_some).count() >= FLOOD_EVENTS;
    let is_retry = texts.flatten().flat_map(|text| text.split(ALSO)).any(|it| it == deletion.text);
    if is_retry || (is_flood && add_to_last(tx, &deletion.kind, &deletion.text, unix_ms)?) {
        return Ok(CommandOutcome::Done);
    }
    record_deletion(tx, deletion.clone(), unix_ms)
}

/// Records the replicas that this command has retired.
pub(crate) fn record_retired(tx: &mut Tx<'_>, unix_ms: u64) -> Step {
    let changed: Vec<_> = tx.changed_keys::<RetiredRow>().collect();
    for (copyset, replica) in changed {
        let Some(RetiredRow { chunkserver }) = tx.get(&(copyset, replica))? else { continue };
        let name = format!(
            "replica {} of copyset {} on chunkserver {}",
            replica.0, copyset.0, chunkserver.0
        );
        add_retired(tx, &name, unix_ms)?;
    }
    Ok(CommandOutcome::Done)
}

fn add_retired(tx: &mut Tx<'_>, name: &str, unix_ms: u64) -> Step {
    let kind = mds::DeletionKind::ReplicaRetired;
    if add_to_last(tx, kind.as_str(), name, unix_ms)? {
        return Ok(CommandOutcome::Done);
    }
    let text = format!("{name}: other replicas hold its data");
    record_deletion(tx, RecordedDeletion::new(kind, text), unix_ms)
}

/// Appends a deletion to the newest event, if it fits there. Otherwise a rebalance, or the pruning
/// of many volumes' snapshots, would push all other events out of the history.
fn add_to_last(tx: &mut Tx<'_>, kind: &str, text: &str, unix_ms: u64) -> Step<bool> {
    let last = tx.get::<OpenProblemsRow>(&())?.map_or(0, |open| open.last_event);
    if let Some(mut event) = tx.get::<EventRow>(&last)?
        && event.unix_ms.abs_diff(unix_ms) < BATCH_MS
        && let EventChange::Deleted(deletion) = &mut event.change
        && deletion.kind == kind
        && deletion.text.len() < BATCH_TEXT_BYTES
    {
        deletion.text.extend([ALSO, text]);
        tx.put(&last, &event);
        return Ok(true);
    }
    Ok(false)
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
        let ended = |event: &EventRow| matches!(event.change, EventChange::Ended(_));
        let seen: Vec<_> = events.iter().map(|(id, e)| (*id, ended(e), e.health)).collect();
        assert_eq!(seen, [(1, false, Severity::Stalled), (2, true, Severity::Served)]);
    }

    #[test]
    fn a_deletion_that_is_reported_twice_is_recorded_once() {
        let store = MemStore::new();
        let mut tx = Tx::new(&store);
        for text in ["backup 1", "backup 2", "backup 1"] {
            let deletion = RecordedDeletion::new(mds::DeletionKind::BackupRemoved, text.into());
            record_reported(&mut tx, &deletion, 7).unwrap();
        }
        assert_eq!(tx.all::<EventRow>().unwrap().len(), 2);
    }

    #[test]
    fn the_retention_of_a_fleet_takes_few_events_and_names_every_backup_once() {
        let store = MemStore::new();
        let mut tx = Tx::new(&store);
        for report in 0..600 {
            let text = format!("expired {:>92}", report / 2);
            let deletion = RecordedDeletion::new(mds::DeletionKind::BackupRemoved, text);
            record_reported(&mut tx, &deletion, 7).unwrap();
        }
        let events = tx.all::<EventRow>().unwrap();
        assert!(events.len() < 30);
        assert_eq!(format!("{events:?}").matches("expired").count(), 300);
    }

    #[test]
    fn a_rebalance_takes_few_events_and_names_every_replica() {
        let store = MemStore::new();
        let mut tx = Tx::new(&store);
        for second in 0..1000 {
            add_retired(&mut tx, "replica 1000 of copyset 100 on chunkserver 10", second * 1000)
                .unwrap();
        }
        let events = tx.all::<EventRow>().unwrap();
        assert!(events.len() < 20);
        assert_eq!(format!("{events:?}").matches("of copyset").count(), 1000);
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
