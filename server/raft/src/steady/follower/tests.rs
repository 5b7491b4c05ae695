//! [`SteadyFollower`] in front of a slow core, against a plain Raft follower that handles each
//! request at once. Both must give the same answers and end with the same log.

use super::*;
use crate::types::Vote;
use ogee_common::clock;
use openraft::EntryPayload;
use proptest::prelude::*;
use std::collections::VecDeque;

/// The entry at `index` in the log of the leader of `term`. All leaders fork from the first.
fn log_id(term: u64, index: u64) -> LogId {
    LogId::new((if index < term { 1 } else { term }).into(), index)
}

fn request(term: u64, prev: u64, count: u64) -> AppendRequest {
    let entry = |index| Entry { log_id: log_id(term, index), payload: EntryPayload::Blank };
    AppendRequest {
        vote: Vote::new_committed(term, term),
        prev_log_id: Some(log_id(term, prev)),
        entries: (prev + 1..=prev + count).map(entry).collect(),
        leader_commit: Some(log_id(1, prev.min(1))),
    }
}

/// The receiver's rules of Ongaro 2014, figure 3.1.
#[derive(Debug, Clone, PartialEq)]
struct PlainFollower {
    term: u64,
    log: Vec<LogId>,
    committed: Option<LogId>,
}

impl PlainFollower {
    fn append(&mut self, request: &AppendRequest) -> bool {
        self.term = self.term.max(request.vote.leader_id.term);
        let has_prev = request.prev_log_id.is_none_or(|prev| self.log.contains(&prev));
        if request.vote.leader_id.term < self.term || !has_prev {
            return false;
        }
        for entry in &request.entries {
            if !self.log.contains(&entry.log_id) {
                self.log.retain(|known| known.index < entry.log_id.index);
                self.log.push(entry.log_id);
            }
        }
        self.committed = self.committed.max(request.leader_commit);
        true
    }

    fn vote(&mut self, term: u64, last: LogId) -> bool {
        let is_granted = term > self.term && Some(&last) >= self.log.last();
        if is_granted {
            self.term = term;
        }
        is_granted
    }
}

#[derive(Debug, Clone)]
enum Op {
    /// The newest leader or the one before sends entries, starting `back` before its last ones.
    Send {
        is_stale: bool,
        back: u64,
        count: u64,
    },
    NewLeader,
    /// A candidate asks that lacks the follower's last entries.
    Vote {
        lacks: usize,
    },
    RunCore,
    Tick(u64),
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        10 => (0..3u64).prop_map(|count| Op::Send { is_stale: false, back: 0, count }),
        4 => (any::<bool>(), 0..3u64, 0..3u64).prop_map(|(is_stale, back, count)| Op::Send { is_stale, back, count }),
        1 => Just(Op::NewLeader),
        1 => (0..4usize).prop_map(|lacks| Op::Vote { lacks }),
        16 => Just(Op::RunCore),
        3 => (0..70u64).prop_map(Op::Tick),
    ]
}

/// A request in the core's queue, with the plain follower's answer.
enum Queued {
    Delivery(AppendRequest),
    Append(AppendRequest, bool),
    Vote(u64, LogId, bool),
}

struct Model {
    plain: PlainFollower,
    fast: SteadyFollower,
    core: PlainFollower,
    queue: VecDeque<Queued>,
    disk: Vec<LogId>,
    /// The term that the core certainly follows.
    follows: Option<u64>,
}

impl Model {
    fn append(&mut self, request: AppendRequest, now: Instant) {
        let expected = self.plain.append(&request);
        let may_defer = self.follows == Some(request.vote.leader_id.term)
            && self.disk.last() == request.prev_log_id.as_ref();
        let actions = self.fast.on_append(request, now, |_| may_defer).expect("a valid request");
        self.queue.extend(actions.deliver.map(Queued::Delivery));
        match actions.route {
            AppendRoute::Core(request) => self.queue.push_back(Queued::Append(request, expected)),
            AppendRoute::Log(entries) => {
                assert!(expected, "plain Raft refuses this request");
                self.disk.extend(entries.iter().map(|entry| entry.log_id));
                assert_eq!(self.disk, self.plain.log);
            }
        }
    }

    fn sync(&mut self) {
        self.queue.extend(self.fast.on_sync().map(Queued::Delivery));
    }

    fn run_core(&mut self) {
        match self.queue.pop_front() {
            Some(Queued::Delivery(batch)) => assert!(self.core.append(&batch)),
            Some(Queued::Append(request, expected)) => {
                let before = self.core.log.clone();
                assert_eq!(self.core.append(&request), expected);
                if self.core.log != before {
                    assert_eq!(self.disk, before, "the core changes a log that it does not know");
                    self.disk.clone_from(&self.core.log);
                }
                if expected && !self.queue.iter().any(|next| matches!(next, Queued::Vote(..))) {
                    self.follows = Some(self.core.term);
                }
            }
            Some(Queued::Vote(term, last, expected)) => {
                assert_eq!(self.core.log, self.disk, "the core votes without the whole log");
                assert_eq!(self.core.vote(term, last), expected);
            }
            None => {}
        }
    }
}

fn compare(ops: Vec<Op>) {
    let plain = PlainFollower { term: 1, log: vec![log_id(1, 0)], committed: None };
    let mut model = Model {
        fast: SteadyFollower::default(),
        core: plain.clone(),
        queue: VecDeque::new(),
        disk: plain.log.clone(),
        follows: None,
        plain,
    };
    let mut now = clock::now();
    let mut term = 2;
    // The last index that the newest leader has sent, and that of the one before.
    let mut sent = [0_u64; 2];
    for op in ops {
        match op {
            Op::Send { is_stale, back, count } => {
                let prev = sent[usize::from(is_stale)].saturating_sub(back);
                sent[usize::from(is_stale)] = prev + count;
                model.append(request(term - u64::from(is_stale), prev, count), now);
            }
            Op::NewLeader => {
                term += 1;
                sent = [0, sent[0]];
            }
            Op::Vote { lacks } => {
                let last = model.plain.log[model.plain.log.len().saturating_sub(lacks + 1)];
                model.follows = None;
                model.sync();
                model.queue.push_back(Queued::Vote(
                    term + 1,
                    last,
                    model.plain.vote(term + 1, last),
                ));
            }
            Op::RunCore => model.run_core(),
            Op::Tick(ms) => {
                now += Duration::from_millis(ms);
                model.queue.extend(model.fast.on_tick(now).map(Queued::Delivery));
            }
        }
    }
    model.sync();
    while !model.queue.is_empty() {
        model.run_core();
    }
    assert_eq!(model.core, model.plain);
    assert_eq!(model.disk, model.plain.log);
}

proptest! {
    #[test]
    fn it_acknowledges_and_votes_as_plain_raft_would(ops in prop::collection::vec(op(), 0..150)) {
        compare(ops);
    }
}

#[test]
fn a_second_leader_of_one_term_breaks_an_invariant() {
    let mut follower = SteadyFollower::default();
    let mut append = |request| follower.on_append(request, clock::now(), |_| true).map(|a| a.route);
    assert!(matches!(append(request(1, 0, 1)), Ok(AppendRoute::Core(_))));
    assert!(matches!(append(request(1, 1, 1)), Ok(AppendRoute::Log(_))));
    assert!(append(AppendRequest { vote: Vote::new_committed(1, 9), ..request(1, 2, 1) }).is_err());
}
