//! The leader's in-memory view of the other nodes: when each last answered, and with which roster.
//!
//! Invariant: losing this state is safe. A new leader starts empty and counts a node as
//! up until it has had time to answer.

use crate::memory::liveness::clock_skew_ms;
use ogee_common::clock::{self, Instant};
use ogee_common::id::Term;
use ogee_mds_machine::cluster::nodes::Roster;
use ogee_mds_planners::health::{DaemonFacts, Presence};
use ogee_proto::mds::{
    BrokenLink, DaemonVersion, FailingJob, LogMark, LossyLink, MdsDisk, MeetMdsReply,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// A node that is silent for this long is down.
const DOWN_AFTER: Duration = Duration::from_secs(4);
/// A node that is silent for this long may lose its vote to a learner: longer than a restart.
const LOST_AFTER: Duration = Duration::from_secs(60);

/// The result of a node's last probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SeenNode {
    /// Time since its last answer, or since this node became leader.
    pub(crate) silent: Duration,
    /// The durable roster in its last answer.
    pub(crate) knows: Option<Roster>,
}

impl SeenNode {
    pub(crate) fn is_up(&self) -> bool {
        self.silent < DOWN_AFTER
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.silent >= LOST_AFTER
    }
}

#[derive(Debug)]
struct ProbeAnswer {
    at: Instant,
    /// Its durable roster.
    knows: Roster,
    build: DaemonVersion,
    /// The start of its unbroken run of answers.
    up_since: Instant,
    broken_links: Vec<BrokenLink>,
    lossy_links: Vec<LossyLink>,
    clock_skew_ms: i64,
    failing_jobs: Vec<FailingJob>,
    encrypted: Option<bool>,
    log: Option<LogMark>,
    disk: Option<MdsDisk>,
}

#[derive(Debug, Default)]
struct WatchState {
    term: Term,
    since: Option<Instant>,
    /// The last answer of each node.
    answers: BTreeMap<u32, ProbeAnswer>,
    /// The term in which a majority was checked for older copies.
    checked: Option<Term>,
}

#[derive(Debug, Default)]
pub(crate) struct NodeWatch(Mutex<WatchState>);

impl NodeWatch {
    /// Notes that this node leads in `term`. Discards state from earlier terms.
    pub(crate) fn enter(&self, term: Term) {
        let mut state = self.0.lock();
        if state.since.is_none() || term > state.term {
            *state = WatchState { term, since: Some(clock::now()), ..WatchState::default() };
        }
    }

    pub(crate) fn answered(&self, node: u32, knows: Roster, build: DaemonVersion) {
        let answers = &mut self.0.lock().answers;
        let at = clock::now();
        let before = answers.get(&node).filter(|before| before.at.elapsed() < DOWN_AFTER);
        let up_since = before.map_or(at, |before| before.up_since);
        let encrypted = before.and_then(|before| before.encrypted);
        let answer = ProbeAnswer {
            at,
            knows,
            build,
            up_since,
            broken_links: vec![],
            lossy_links: vec![],
            clock_skew_ms: 0,
            failing_jobs: vec![],
            encrypted,
            log: None,
            disk: None,
        };
        answers.insert(node, answer);
    }

    /// Adds to the last answer what the node said about its links, jobs, clock and data folder.
    pub(crate) fn note_health(&self, node: u32, reply: &MeetMdsReply) {
        if let Some(answer) = self.0.lock().answers.get_mut(&node) {
            answer.broken_links.clone_from(&reply.broken_links);
            answer.lossy_links.clone_from(&reply.lossy_links);
            answer.failing_jobs.clone_from(&reply.failing_jobs);
            answer.clock_skew_ms = clock_skew_ms(reply.unix_ms);
            answer.encrypted = Some(reply.encrypted);
            answer.log = reply.log;
            answer.disk.clone_from(&reply.disk);
        }
    }

    /// What the health model needs to know about a node, apart from its address.
    pub(crate) fn facts(&self, node: u32) -> DaemonFacts {
        let seen = self.seen(node);
        match self.0.lock().answers.get(&node) {
            _ if !seen.is_up() => DaemonFacts { presence: Presence::Silent, ..Default::default() },
            None => DaemonFacts::default(),
            Some(answer) => DaemonFacts {
                addr: String::new(),
                in_maintenance: false,
                presence: Presence::Reporting,
                silent: seen.silent,
                is_steady: answer.up_since.elapsed() >= DOWN_AFTER,
                clock_skew_ms: answer.clock_skew_ms,
                failing_jobs: answer.failing_jobs.clone(),
                broken_links: answer.broken_links.clone(),
                lossy_links: answer.lossy_links.clone(),
                // Not reported for followers, because clients need only the leader.
                limited_identities: vec![],
            },
        }
    }

    /// Whether its data folder lies on dm-crypt; `None` before its first answer.
    pub(crate) fn encrypted(&self, node: u32) -> Option<bool> {
        self.0.lock().answers.get(&node).and_then(|answer| answer.encrypted)
    }

    pub(crate) fn log(&self, node: u32) -> Option<LogMark> {
        self.0.lock().answers.get(&node).and_then(|answer| answer.log)
    }

    pub(crate) fn disk(&self, node: u32) -> Option<MdsDisk> {
        self.0.lock().answers.get(&node).and_then(|answer| answer.disk.clone())
    }

    pub(crate) fn note_checked(&self, term: Term) {
        self.0.lock().checked = Some(term);
    }

    /// Whether a majority was checked for older copies in this term.
    pub(crate) fn is_checked(&self, term: Term) -> bool {
        self.0.lock().checked == Some(term)
    }

    pub(crate) fn build(&self, node: u32) -> Option<DaemonVersion> {
        self.0.lock().answers.get(&node).map(|answer| answer.build.clone())
    }

    pub(crate) fn seen(&self, node: u32) -> SeenNode {
        let state = self.0.lock();
        let answer = state.answers.get(&node);
        let last = answer.map(|answer| answer.at).or(state.since);
        let knows = answer.map(|answer| answer.knows.clone());
        SeenNode { silent: last.map_or(Duration::ZERO, |at| at.elapsed()), knows }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nodes_are_up_while_they_answer() {
        let watch = NodeWatch::default();
        watch.enter(Term(1));
        assert!(watch.seen(2).is_up(), "it had no time to answer");
        tokio::time::advance(DOWN_AFTER).await;
        assert!(!watch.seen(2).is_up() && !watch.seen(2).is_lost());
        tokio::time::advance(LOST_AFTER - DOWN_AFTER).await;
        assert!(watch.seen(2).is_lost() && watch.seen(3).is_lost());
        let build = DaemonVersion { level: 1, ..DaemonVersion::default() };
        watch.answered(3, Roster::new(), build.clone());
        assert_eq!(watch.build(3), Some(build));
        assert!(watch.seen(3).is_up());
        watch.enter(Term(1));
        assert!(watch.seen(3).knows.is_some());
        watch.enter(Term(2));
        assert_eq!((watch.seen(3).knows, watch.seen(2).is_up()), (None, true));
    }
}
