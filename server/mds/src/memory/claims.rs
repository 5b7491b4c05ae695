//! The leader's in-memory record of which process holds each chunkserver identity: when the holder
//! last reported, which other processes claim the identity, and the disk's high-water mark.
//!
//! ```text
//!   a newcomer claims ── same address, disk as it should be ─────────────> it has the identity at once
//!                     └─ else: wait ── the holder falls silent ──────────> it has the identity
//!                                  └── the holder is heard of again ─────> refused
//! ```
//! Two processes cannot listen on one address, so a claim from the same address is a restart. Any
//! other claim comes from a host whose address changed, or from a copy of the disk. Only the
//! holder's silence tells the two apart.
//!
//! Invariants: the leader refuses a newcomer only if the holder was provably alive after the
//! newcomer first called. It accepts one only after it has itself heard nothing from the holder for
//! [`HEARTBEAT_DOWN_AFTER`]. It saves high-water marks to the rows every [`SAVE_EVERY`], and as
//! soon as a process falls silent.

use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkserverId, Term};
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;

/// Upper bound on the time a heartbeat is in flight. Longer than the call timeout.
const LATE: Duration = Duration::from_millis(2500);
/// How often the disks' high-water marks are written to the log.
const SAVE_EVERY: Duration = Duration::from_secs(60);
/// Maximum newcomers remembered per chunkserver. Each process start counts as one.
const NEWCOMERS_MAX: usize = 64;

#[derive(Debug, Default)]
struct ChunkserverClaims {
    /// When the holder last reported in this term.
    heard: Option<Instant>,
    high_water_mark: u64,
    /// The value of `high_water_mark` in the rows.
    saved: u64,
    /// Incarnations that called without holding the identity, and when each first called.
    newcomers: Vec<(u64, Instant)>,
    /// The incarnation that held the identity before the current holder.
    replaced: u64,
}

#[derive(Debug, Default)]
struct ClaimsState {
    term: Term,
    since: Option<Instant>,
    saved: Option<Instant>,
    known: HashMap<ChunkserverId, ChunkserverClaims>,
}

#[derive(Debug, Default)]
pub(crate) struct Claims(Mutex<ClaimsState>);

fn passed(since: Option<Instant>, limit: Duration) -> bool {
    since.is_some_and(|at| at.elapsed() >= limit)
}

impl Claims {
    /// Notes that this node leads in `term`. Discards state from earlier terms.
    pub(crate) fn enter(&self, term: Term) {
        let mut state = self.0.lock();
        if term > state.term {
            let now = Some(clock::now());
            *state = ClaimsState { term, since: now, saved: now, ..ClaimsState::default() };
        }
    }

    /// Records a report from the holder. Its disk is at `high_water_mark`; the rows say `saved`.
    pub(crate) fn heard(&self, id: ChunkserverId, high_water_mark: u64, saved: u64) {
        let mut state = self.0.lock();
        let known = state.known.entry(id).or_default();
        known.heard = Some(clock::now());
        known.high_water_mark = known.high_water_mark.max(high_water_mark);
        known.saved = known.saved.max(saved);
    }

    /// Records that `incarnation` has taken the identity from the incarnation `before`.
    pub(crate) fn taken(&self, id: ChunkserverId, incarnation: u64, before: u64) {
        let mut state = self.0.lock();
        let known = state.known.entry(id).or_default();
        known.heard = Some(clock::now());
        known.newcomers.retain(|(other, _)| *other != incarnation);
        if before != incarnation {
            known.replaced = before;
        }
    }

    /// The highest `high_water_mark` value that the holder has reported.
    pub(crate) fn high_water_mark(&self, id: ChunkserverId) -> u64 {
        self.0.lock().known.get(&id).map_or(0, |known| known.high_water_mark)
    }

    /// Whether this incarnation lost the identity to the current holder.
    pub(crate) fn was_replaced(&self, id: ChunkserverId, incarnation: u64) -> bool {
        incarnation != 0 && self.0.lock().known.get(&id).is_some_and(|k| k.replaced == incarnation)
    }

    /// Whether this node has led long enough to know which chunkservers are silent.
    pub(crate) fn is_informed(&self) -> bool {
        passed(self.0.lock().since, HEARTBEAT_DOWN_AFTER)
    }

    /// Whether the holder is silent, as far as this leader can tell.
    pub(crate) fn is_silent(&self, id: ChunkserverId) -> bool {
        let state = self.0.lock();
        let heard = state.known.get(&id).and_then(|known| known.heard);
        passed(heard.or(state.since), HEARTBEAT_DOWN_AFTER)
    }

    /// Records a call from `incarnation`, which does not hold the identity. Returns whether the
    /// holder was provably alive at the same time.
    pub(crate) fn lives_beside(&self, id: ChunkserverId, incarnation: u64) -> bool {
        let mut state = self.0.lock();
        let known = state.known.entry(id).or_default();
        let first = match known.newcomers.iter().find(|(other, _)| *other == incarnation) {
            Some((_, first)) => *first,
            None => {
                if known.newcomers.len() >= NEWCOMERS_MAX {
                    known.newcomers.remove(0);
                }
                let now = clock::now();
                known.newcomers.push((incarnation, now));
                now
            }
        };
        known.heard.is_some_and(|at| at >= first + LATE)
    }

    /// The high-water marks to write to the log. Empty unless a save is due or a holder has fallen
    /// silent.
    pub(crate) fn unsaved(&self) -> Vec<(ChunkserverId, u64)> {
        let state = self.0.lock();
        let news = || state.known.iter().filter(|(_, known)| known.high_water_mark > known.saved);
        let is_due = passed(state.saved, SAVE_EVERY)
            || news().any(|(_, known)| passed(known.heard, HEARTBEAT_DOWN_AFTER));
        let mut due: Vec<_> =
            news().filter(|_| is_due).map(|(id, known)| (*id, known.high_water_mark)).collect();
        due.sort_unstable();
        due
    }

    /// Notes that these high-water marks are in the log.
    pub(crate) fn saved(&self, marks: &[(ChunkserverId, u64)]) {
        let mut state = self.0.lock();
        state.saved = Some(clock::now());
        for (id, high_water_mark) in marks {
            let known = state.known.entry(*id).or_default();
            known.saved = known.saved.max(*high_water_mark);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const ID: ChunkserverId = ChunkserverId(1);

    #[tokio::test(start_paused = true)]
    async fn silence_counts_only_under_a_leader_that_had_the_time_to_hear() {
        let claims = Claims::default();
        claims.enter(Term(1));
        assert!(!claims.is_silent(ID) && !claims.is_informed());
        advance(HEARTBEAT_DOWN_AFTER).await;
        assert!(claims.is_silent(ID) && claims.is_informed());
        claims.heard(ID, 5, 0);
        assert!(!claims.is_silent(ID));
        advance(HEARTBEAT_DOWN_AFTER).await;
        assert!(claims.is_silent(ID));
        claims.enter(Term(2));
        assert!(
            !claims.is_silent(ID) && claims.high_water_mark(ID) == 0,
            "a new leader knows nothing"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_newcomer_is_refused_when_the_holder_was_alive_after_it() {
        let claims = Claims::default();
        claims.enter(Term(1));
        claims.heard(ID, 5, 0);
        assert!(!claims.lives_beside(ID, 7), "the holder may have died a moment ago");
        advance(LATE - Duration::from_millis(1)).await;
        claims.heard(ID, 5, 0);
        assert!(!claims.lives_beside(ID, 7), "its last heartbeat may have been on its way");
        advance(Duration::from_millis(1)).await;
        claims.heard(ID, 5, 0);
        assert!(
            claims.lives_beside(ID, 7) && !claims.lives_beside(ID, 8),
            "each newcomer has a time of its own"
        );
        claims.taken(ID, 8, 3);
        assert!(claims.was_replaced(ID, 3) && !claims.was_replaced(ID, 8));
    }

    #[tokio::test(start_paused = true)]
    async fn high_water_marks_are_saved_once_a_minute_and_when_their_disk_falls_silent() {
        let claims = Claims::default();
        claims.enter(Term(1));
        claims.heard(ID, 5, 5);
        claims.heard(ChunkserverId(2), 9, 8);
        assert_eq!(claims.unsaved(), []);
        advance(HEARTBEAT_DOWN_AFTER).await;
        claims.heard(ChunkserverId(2), 10, 8);
        assert_eq!(claims.unsaved(), [], "the silent one has nothing new");
        advance(HEARTBEAT_DOWN_AFTER).await;
        assert_eq!(claims.unsaved(), [(ChunkserverId(2), 10)]);
        claims.saved(&[(ChunkserverId(2), 10)]);
        assert_eq!(claims.unsaved(), []);
        claims.heard(ChunkserverId(2), 11, 8);
        for _ in 0..11 {
            advance(HEARTBEAT_DOWN_AFTER).await;
            claims.heard(ChunkserverId(2), 12, 8);
            assert_eq!(claims.unsaved(), []);
        }
        advance(HEARTBEAT_DOWN_AFTER - Duration::from_millis(1)).await;
        assert_eq!(claims.unsaved(), []);
        advance(Duration::from_millis(1)).await;
        claims.heard(ChunkserverId(2), 12, 8);
        assert_eq!(claims.unsaved(), [(ChunkserverId(2), 12)]);
    }
}
