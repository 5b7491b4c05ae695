//! What a leader knows about followers whose disks are full (`docs/internals/full-disks.md`).
//!
//! A replica that has no room for new data says so in each reply to an append, a vote or a
//! heartbeat. A new leader therefore knows it before it accepts its first proposal. If the group
//! cannot commit without such a follower, the leader's owner stops proposing new data, and the
//! leader asks the follower to store the entries that are already in the log in its reserve.
//!
//! Invariant: both decisions come from [`FullFollowers::needs`], so a follower is only asked to use
//! its reserve by a leader that has stopped accepting new data. A report stays in force while its
//! follower is silent, because otherwise each restart of the follower would cost another part of
//! the reserve.

use crate::election::lease::LeaseClock;
use crate::types::{CoreMetrics, TypeConfig, matching};
use ogee_common::clock::{self, Instant};
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A follower that has not answered for this long, or whose log lags by this much time, does not
/// count towards a majority that would do without a full follower.
const LAG_MAX: Duration = Duration::from_secs(2);

/// How well a follower keeps up with the leader's log.
struct Progress {
    /// The log index that the follower must reach next: the end of the leader's log at
    /// `reached_at`, when the follower reached its previous goal. The age of `reached_at` measures
    /// its lag.
    goal: u64,
    reached_at: Option<Instant>,
}

#[derive(Default)]
struct Followers {
    /// The replicas whose last reply reported a full disk.
    full: BTreeSet<u64>,
    /// The term that `progress` is about.
    term: u64,
    progress: BTreeMap<u64, Progress>,
}

impl Followers {
    fn sample(&mut self, metrics: &RaftMetrics<TypeConfig>) {
        if std::mem::replace(&mut self.term, metrics.current_term) != self.term {
            self.progress.clear();
        }
        let members = &metrics.membership_config;
        self.full.retain(|id| members.get_node(id).is_some());
        self.progress.retain(|id, _| members.get_node(id).is_some());
        let goal = metrics.last_log_index.unwrap_or(0);
        for (id, _) in members.nodes() {
            let progress = self.progress.entry(*id).or_insert(Progress { goal, reached_at: None });
            if matching(metrics, *id).is_some_and(|at| at.index >= progress.goal) {
                *progress = Progress { goal, reached_at: Some(clock::now()) };
            }
        }
    }
}

/// A leader's record of which of its followers have full disks, and of how well the others keep up.
pub(crate) struct FullFollowers {
    published: CoreMetrics,
    lease: Arc<LeaseClock>,
    followers: Mutex<Followers>,
}

impl FullFollowers {
    pub(crate) fn new(published: CoreMetrics, lease: Arc<LeaseClock>) -> Self {
        Self { published, lease, followers: Mutex::default() }
    }

    /// Records what a reply of `replica` said about its disk.
    pub(crate) fn note_reply(&self, replica: u64, is_full: bool) {
        let full = &mut self.followers.lock().full;
        if is_full {
            full.insert(replica);
        } else {
            full.remove(&replica);
        }
    }

    /// Records how far each follower is. A leader calls this with each heartbeat, so that it
    /// already knows which followers lag when a disk fills up.
    pub(crate) fn sample(&self, metrics: &RaftMetrics<TypeConfig>) {
        self.followers.lock().sample(metrics);
    }

    /// Whether this replica leads, and cannot commit without one of its followers whose disk is
    /// full. Only followers for which `is_chosen` returns true are considered.
    pub(crate) fn needs(&self, is_chosen: impl Fn(u64) -> bool) -> bool {
        if self.followers.lock().full.is_empty() {
            return false;
        }
        let Some(core) = self.published.get() else { return false };
        let metrics = core.borrow_watched();
        if !metrics.state.is_leader() {
            return false;
        }
        let mut followers = self.followers.lock();
        followers.sample(&metrics);
        let Followers { full, term, progress } = &*followers;
        let is_current = |id: u64| {
            let lag = progress.get(&id).and_then(|it| it.reached_at).map(|at| at.elapsed());
            [lag, self.lease.silence(*term, id)].iter().all(|it| it.is_some_and(|it| it < LAG_MAX))
        };
        let is_needed = |follower: u64, voters: &BTreeSet<u64>| {
            // Count the replicas that could form a majority without `follower`. Another full
            // follower counts only if it is up to date and `follower` is not, because the one that
            // is up to date needs less of its reserve.
            let stands_in = |id: u64| {
                id == metrics.id
                    || (is_current(id) && !(full.contains(&id) && is_current(follower)))
            };
            let others = voters.iter().filter(|id| **id != follower && stands_in(**id));
            voters.contains(&follower) && 2 * others.count() <= voters.len()
        };
        let voter_sets = metrics.membership_config.get_joint_config();
        full.iter().any(|id| is_chosen(*id) && voter_sets.iter().any(|set| is_needed(*id, set)))
    }
}
