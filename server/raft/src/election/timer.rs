//! The election timer of one replica. [`crate::ticker`] checks it.
//!
//! Invariant: this module only *requests* elections and cannot shorten a lease. During a lease,
//! openraft refuses to campaign and its peers refuse to vote. [`crate::election::grants`] enforces
//! the leases that openraft does not know. A follower's timer:
//!
//! ```text
//!   heard -----------------> lease runs -> delay runs -> ask for votes -> not before: a new delay later -> ...
//!     ^  leader's process     (election_max)  random election_min..max
//!     |  lost: delay = rank * election_step
//!     +---- any AppendEntries of the current term or a later one, or an accepted heartbeat
//! ```
//! An election takes two flushes and must not be disturbed. So both an incoming vote request and
//! the replica's own attempt postpone `not before`. Only a refused pre-vote, which means that the
//! peer's lease lasts slightly longer, moves it earlier.

use crate::tuning::RaftTuning;
use ogee_common::clock::{self, Instant};
use ogee_common::rng;
use parking_lot::Mutex;
use std::time::Duration;

struct TimerState {
    /// Time of the last contact with a leader.
    heard: Instant,
    /// Delay between the end of the lease and an election.
    delay: Duration,
    not_before: Instant,
    /// Whether the leader's process has disconnected. If so, this replica campaigns as soon as the
    /// lease allows, and retries quickly.
    suspect: bool,
    attempts: u32,
    /// A peer granted a pre-vote, so the real election may be in progress.
    favoured: bool,
}

pub(crate) struct ElectionTimer {
    inner: Mutex<TimerState>,
    lease: Duration,
    min: Duration,
    spread: Duration,
    step: Duration,
}

impl ElectionTimer {
    /// Creates the timer of a starting replica. A [`ReplicaStart::Fresh`] one waits for no lease.
    pub(crate) fn new(tuning: &RaftTuning, started: ReplicaStart) -> Self {
        let lease = tuning.lease();
        let min = tuning.election_min;
        let step = tuning.election_step;
        let spread = tuning.election_max.saturating_sub(min);
        let now = clock::now();
        let heard = match started {
            ReplicaStart::Fresh => now.checked_sub(lease).unwrap_or(now),
            ReplicaStart::Again => now,
        };
        // The replicas of a group often start together. Half a timeout of jitter separates them.
        let delay = rng::jitter(min);
        let inner = TimerState {
            heard,
            delay,
            not_before: now,
            suspect: false,
            attempts: 0,
            favoured: false,
        };
        Self { inner: Mutex::new(inner), lease, min, spread, step }
    }

    fn random(&self) -> Duration {
        // `jitter(2 * spread)` lies in `spread..2 * spread`, so the difference covers `0..spread`.
        self.min + (rng::jitter(self.spread * 2).saturating_sub(self.spread))
    }

    /// Resets the timer after contact with a leader, or while this replica leads.
    pub(crate) fn heard(&self) {
        let mut inner = self.inner.lock();
        inner.heard = clock::now();
        if inner.suspect || inner.attempts > 0 {
            inner.suspect = false;
            inner.attempts = 0;
            inner.delay = self.random();
        }
    }

    /// Records that openraft's core has restarted its own lease timer, as it does whenever it
    /// receives deferred entries. The core would silently ignore an election request before that
    /// lease ends, so our timer restarts too.
    pub(crate) fn core_renewed(&self) {
        self.inner.lock().heard = clock::now();
    }

    /// Postpones this replica's election, so that a candidate that asked for its vote can win.
    pub(crate) fn asked(&self) {
        let mut inner = self.inner.lock();
        inner.not_before = inner.not_before.max(clock::now() + self.random());
    }

    /// Records a reply to this replica's pre-vote.
    pub(crate) fn probed(&self, granted: bool) {
        let mut inner = self.inner.lock();
        if granted {
            inner.favoured = true;
            inner.not_before = inner.not_before.max(clock::now() + self.min);
        } else if inner.suspect && !inner.favoured {
            let soon = rng::jitter(self.step * (1 << inner.attempts.min(5)) / 2);
            inner.not_before = inner.not_before.min(clock::now() + soon);
        }
    }

    /// Records that the leader disconnected. `rank` orders this replica among the remaining voters.
    pub(crate) fn suspect(&self, rank: u32) {
        let mut inner = self.inner.lock();
        if !inner.suspect {
            inner.suspect = true;
            inner.delay = self.step * rank + rng::jitter(self.step / 4);
        }
    }

    /// [`ElectionTimer::due`] is false before this time, unless [`ElectionTimer::suspect`] is
    /// called.
    pub(crate) fn quiet_until(&self) -> Instant {
        let inner = self.inner.lock();
        // Once an election has been attempted, a reply can bring the next attempt forward at any
        // time. So return a time in the past, which makes the ticker check this timer on every
        // tick.
        if inner.attempts > 0 { inner.heard } else { inner.heard + self.lease + inner.delay }
    }

    /// Whether to start an election at `now`. If so, also schedules the next attempt.
    pub(crate) fn due(&self, now: Instant) -> bool {
        let mut inner = self.inner.lock();
        if now < inner.heard + self.lease + inner.delay || now < inner.not_before {
            return false;
        }
        inner.attempts = inner.attempts.saturating_add(1);
        inner.favoured = false;
        inner.not_before = now + self.random();
        true
    }
}

/// Whether a starting replica has taken part in its group before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaStart {
    /// The replica has neither a vote nor a log, so it cannot have granted a lease.
    Fresh,
    /// The replica has run before, and may have granted a lease just before the restart.
    Again,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Tick {
    pub(crate) now: Instant,
    /// Leaders send heartbeats in this tick.
    pub(crate) heartbeat: bool,
    /// Whether this process has just been paused for longer than a heartbeat interval. No election
    /// starts in such a tick, because heartbeats may be waiting unread.
    pub(crate) has_stalled: bool,
    /// Ticks have lately been late, so the next one may be too.
    pub(crate) is_starved: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timer() -> ElectionTimer {
        ElectionTimer::new(&RaftTuning::default(), ReplicaStart::Again)
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_is_never_cut_short() {
        let timer = timer();
        let now = clock::now();
        timer.heard();
        timer.suspect(0);
        assert!(!timer.due(now + Duration::from_millis(890)));
        assert!(timer.due(now + Duration::from_millis(950)));
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_is_due_while_it_is_quiet() {
        let timer = timer();
        timer.heard();
        let quiet = timer.quiet_until();
        assert!(quiet > clock::now() + Duration::from_millis(900 + 200), "lease and delay");
        assert!(!timer.due(quiet - Duration::from_millis(1)) && timer.due(quiet));
        assert!(timer.quiet_until() <= clock::now(), "an attempt is watched closely");
        let timer = ElectionTimer::new(&RaftTuning::default(), ReplicaStart::Again);
        timer.suspect(0);
        assert!(timer.quiet_until() < clock::now() + Duration::from_millis(950), "the lease alone");
        assert!(timer.due(timer.quiet_until()));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unsuspected_silence_waits_for_the_timeout_too() {
        let timer = timer();
        timer.heard();
        let now = clock::now();
        assert!(!timer.due(now + Duration::from_millis(900 + 240)));
        assert!(timer.due(now + Duration::from_millis(1810)));
        assert!(!timer.due(now + Duration::from_millis(1810 + 490)), "one attempt per timeout");
        assert!(timer.due(now + Duration::from_millis(1810 + 910)));
    }

    #[tokio::test(start_paused = true)]
    async fn hearing_ends_the_suspicion_and_voting_puts_off() {
        let timer = timer();
        timer.suspect(0);
        timer.heard();
        let now = clock::now();
        assert!(!timer.due(now + Duration::from_millis(1300)), "delay is long again");
        timer.suspect(0);
        timer.asked();
        assert!(!timer.due(now + Duration::from_millis(480)), "the lease alone");
        let timer = ElectionTimer::new(&RaftTuning::default(), ReplicaStart::Fresh);
        timer.asked();
        assert!(
            !timer.due(clock::now() + Duration::from_millis(490)),
            "somebody else stands for election"
        );
        assert!(timer.due(clock::now() + Duration::from_millis(910)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_probe_is_repeated_soon_and_a_granted_one_is_left_alone() {
        let timer = timer();
        timer.heard();
        timer.suspect(0);
        let then = clock::now() + Duration::from_millis(950);
        assert!(timer.due(then));
        timer.probed(false);
        assert!(timer.due(then), "`then` is later than soon");
        timer.probed(true);
        timer.probed(false);
        assert!(
            !timer.due(clock::now() + Duration::from_millis(490)),
            "the election proper takes its time"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_fresh_replica_waits_for_no_lease() {
        let timer = ElectionTimer::new(&RaftTuning::default(), ReplicaStart::Fresh);
        assert!(timer.due(clock::now() + Duration::from_millis(510)));
    }
}
