//! [`SteadyLeader`] against a plain Raft leader that sees every entry and every acknowledgement.

use super::*;
use proptest::prelude::*;

/// A cycle of memberships, with joint ones in between. Replicas that are not named are learners.
const MEMBERSHIPS: [&[&[u64]]; 6] = [
    &[&[1, 2, 3]],
    &[&[1, 2, 3], &[1, 3, 4, 5]],
    &[&[1, 3, 4, 5]],
    &[&[1, 3, 4, 5], &[1]],
    &[&[1]],
    &[&[1], &[1, 2, 3]],
];

#[derive(Debug, Clone)]
enum Op {
    Propose {
        is_large: bool,
        is_stale: bool,
    },
    Reserve(u64),
    Close,
    ChangeMembers,
    Flush {
        replica: u64,
        lag: u64,
    },
    /// An acknowledgement from the previous term, when the log was longer.
    StaleFlush(u64),
    ApplyFast,
    ApplyByCore(u64),
    /// Another leader removes some uncommitted entries, and then this replica leads again.
    Reelect {
        lost: u64,
    },
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        8 => (0..12).prop_map(|n| Op::Propose { is_large: n == 0, is_stale: n == 1 }),
        4 => (1..5u64).prop_map(Op::Reserve),
        1 => Just(Op::Close),
        2 => Just(Op::ChangeMembers),
        16 => (1..=5u64, 0..3u64).prop_map(|(replica, lag)| Op::Flush { replica, lag }),
        1 => (1..=5u64).prop_map(Op::StaleFlush),
        3 => Just(Op::ApplyFast),
        4 => (1..9u64).prop_map(Op::ApplyByCore),
        1 => (0..4u64).prop_map(|lost| Op::Reelect { lost }),
    ]
}

struct ModelEntry {
    term: u64,
    /// The number of membership changes up to and including this entry.
    changes: usize,
    command: Bytes,
    /// Whether it is a slot whose data is in the log.
    is_fast: bool,
}

struct Model {
    fast: SteadyLeader<Bytes>,
    term: u64,
    log: BTreeMap<u64, ModelEntry>,
    match_index: BTreeMap<u64, u64>,
    commit_index: u64,
    applied: u64,
    /// Commands sort in the order of their proposals.
    unanswered: BTreeSet<Bytes>,
    logged: BTreeSet<Bytes>,
}

impl Model {
    fn new() -> Self {
        let first = ModelEntry { term: 1, changes: 0, command: Bytes::new(), is_fast: false };
        let mut model = Self {
            fast: SteadyLeader::new(1),
            term: 1,
            log: BTreeMap::from([(0, first)]),
            match_index: BTreeMap::new(),
            commit_index: 0,
            applied: 0,
            unanswered: BTreeSet::new(),
            logged: BTreeSet::new(),
        };
        model.apply(0);
        model
    }

    fn last(&self) -> u64 {
        self.log.len() as u64 - 1
    }

    fn voters(&self, index: u64) -> Vec<BTreeSet<u64>> {
        let sets = MEMBERSHIPS[self.log[&index].changes % MEMBERSHIPS.len()];
        sets.iter().map(|set| set.iter().copied().collect()).collect()
    }

    fn push(&mut self, command: Bytes, is_fast: bool, is_membership: bool) {
        let changes = self.log[&self.last()].changes + usize::from(is_membership);
        self.log.insert(self.last() + 1, ModelEntry { term: self.term, changes, command, is_fast });
    }

    /// Raft's rule (Ongaro 2014, figure 3.1 and section 4.3), by the median of the match indexes.
    fn commit(&mut self) {
        let median = |set: &BTreeSet<u64>| {
            let mut all: Vec<_> = set.iter().map(|id| self.match_index.get(id).copied()).collect();
            all.sort_unstable();
            all[(all.len() - 1) / 2]
        };
        let committed = (self.commit_index..=self.last()).rfind(|index| {
            self.log[index].term == self.term
                && self.voters(*index).iter().all(|set| median(set) >= Some(*index))
        });
        self.commit_index = committed.unwrap_or(self.commit_index);
    }

    fn step(&mut self, event: LeaderEvent<'_, Bytes>) {
        self.fast.step(event).expect("the model keeps to openraft's order");
        while let Some(action) = self.fast.next_action() {
            match action {
                LeaderAction::Append { entries, .. } => self.append(entries),
                LeaderAction::Reply(command, outcome) => {
                    assert!(self.unanswered.remove(&command), "a second reply");
                    match outcome {
                        Ok(done) => assert_eq!(done.reply, command),
                        Err(RaftError::Unknown) => {}
                        Err(_) => assert!(!self.logged.contains(&command), "refused, but logged"),
                    }
                }
                LeaderAction::Reserve | LeaderAction::Apply => {}
            }
        }
    }

    fn append(&mut self, entries: Vec<LogEntry>) {
        let first = self.last() + 1;
        let is_bypassed = entries.iter().any(|entry| entry.payload.ends_with(b"large"));
        for entry in entries {
            assert_eq!((entry.term, entry.index), (self.term, self.last() + 1));
            if entry.kind == EntryKind::Command {
                assert!(self.logged.last() < Some(&entry.payload), "out of order");
                assert!(!entry.payload.ends_with(b"stale"), "it was meant for another term");
                self.logged.insert(entry.payload.clone());
            }
            self.push(entry.payload, !is_bypassed, false);
        }
        if is_bypassed {
            self.step(LeaderEvent::Bypassed(first..self.last() + 1));
        }
    }

    fn apply(&mut self, index: u64) {
        let echo = |index| {
            let entry: &ModelEntry = &self.log[&index];
            Proposed { pos: LogPos { term: Term(entry.term), index }, reply: entry.command.clone() }
        };
        let replies: Vec<Proposed> = (self.applied + 1..=index).map(echo).collect();
        self.applied = index;
        self.step(LeaderEvent::Applied { index, voters: &self.voters(index), replies: &replies });
        assert!(replies.iter().all(|done| !self.unanswered.contains(&done.reply)));
    }

    fn run(&mut self, number: usize, op: &Op) {
        let term = Term(self.term);
        match *op {
            Op::Propose { is_large, is_stale } => {
                let kind = if is_large {
                    "large"
                } else if is_stale {
                    "stale"
                } else {
                    "small"
                };
                let command = Bytes::from(format!("{number:04} {kind}"));
                self.unanswered.insert(command.clone());
                let expected_term = is_stale.then_some(Term(0));
                self.step(LeaderEvent::Propose(Proposal {
                    client: command.clone(),
                    command,
                    expected_term,
                }));
            }
            Op::Reserve(count) => {
                self.step(LeaderEvent::Close);
                let first = self.last() + 1;
                self.step(LeaderEvent::Reserved { term, slots: first..first + count });
            }
            Op::Close => self.step(LeaderEvent::SyncCore),
            Op::ChangeMembers => {
                if self.log[&self.commit_index].changes == self.log[&self.last()].changes {
                    self.step(LeaderEvent::Close);
                    self.push(Bytes::new(), false, true);
                }
            }
            Op::Flush { replica, lag } => {
                let index = self.last().saturating_sub(lag);
                let known = self.match_index.entry(replica).or_default();
                *known = index.max(*known);
                self.commit();
                self.step(LeaderEvent::Flushed { replica, term, index });
            }
            Op::StaleFlush(replica) => self.step(LeaderEvent::Flushed {
                replica,
                term: Term(self.term - 1),
                index: self.last(),
            }),
            Op::ApplyFast => self.apply(self.fast.commit_index()),
            Op::ApplyByCore(count) => self.apply(self.commit_index.min(self.applied + count)),
            Op::Reelect { lost } => {
                self.step(LeaderEvent::Close);
                let truncate_from = self.last().saturating_sub(lost).max(self.commit_index) + 1;
                self.step(LeaderEvent::StepDown { truncate_from });
                self.log.retain(|index, _| *index < truncate_from);
                self.match_index.clear();
                self.term += 1;
                self.push(Bytes::new(), false, false);
            }
        }
    }

    fn compare(&self) {
        let committed = self.fast.commit_index();
        assert!(committed <= self.commit_index, "plain Raft has not committed {committed}");
        let entries = self.fast.committed_entries().expect("it runs");
        assert_eq!(entries.len() as u64, committed - self.applied);
        for (index, entry) in (self.applied + 1..).zip(entries) {
            let expected = &self.log[&index];
            assert!(expected.is_fast, "only the core may commit {index}");
            assert_eq!(entry.log_id, log_id_at(LogPos { term: Term(expected.term), index }));
            match entry.payload {
                EntryPayload::Normal(command) => assert_eq!(command.bytes, expected.command),
                _ => assert!(expected.command.is_empty()),
            }
        }
        if self.log.range(self.applied + 1..).all(|(_, entry)| entry.is_fast) {
            assert_eq!(committed, self.commit_index, "in the steady state both rules agree");
        }
    }
}

proptest! {
    #[test]
    fn it_commits_only_what_plain_raft_would(ops in prop::collection::vec(op(), 0..200)) {
        let mut model = Model::new();
        for (number, op) in ops.iter().enumerate() {
            model.run(number, op);
            model.compare();
        }
        model.step(LeaderEvent::Stop);
        prop_assert!(model.unanswered.is_empty());
    }
}

#[test]
fn an_event_that_breaks_an_assumption_stops_the_leader() {
    let foreign = [Proposed { pos: LogPos { term: Term(2), index: 1 }, reply: Bytes::new() }];
    for (is_open, event) in [
        (true, LeaderEvent::Reserved { term: Term(1), slots: 4..5 }),
        (true, LeaderEvent::Flushed { replica: 2, term: Term(1), index: 1 }),
        (true, LeaderEvent::StepDown { truncate_from: u64::MAX }),
        (false, LeaderEvent::Reserved { term: Term(1), slots: 3..5 }),
        (false, LeaderEvent::Reserved { term: Term(2), slots: 4..5 }),
        (false, LeaderEvent::Applied { index: 1, voters: &[], replies: &foreign }),
    ] {
        let mut model = Model::new();
        model.run(0, &Op::Reserve(3));
        if !is_open {
            model.step(LeaderEvent::Close);
        }
        assert!(model.fast.step(event).is_err());
        assert!(model.fast.committed_entries().is_none());
    }
}
