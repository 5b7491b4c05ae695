//! Prevents the unread writes of a dead client from overwriting the IO of other connections that
//! were already open. `succession.rs` covers connections that open later.
//!
//! While the server does not read from a TCP connection, the client's hang-up may be stuck behind
//! unread requests, and another connection may have taken over. A paused connection therefore
//! records the ranges that all other connections read or write (*touch*). Invariant: its write to
//! such a range runs only once its client is known to have been alive after that touch. The other
//! connections never have to wait before they touch a range.

use crate::flow::TICK;
use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// Pauses in reading that are shorter than this are treated like network delay, which no server can
/// detect. Busy connections pause all the time, so otherwise those with overlapping IO would delay
/// each other.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Number of touched ranges kept per connection. A further range is merged with the nearest one.
const TOUCHES_MAX: usize = 1024;

#[derive(Debug, Default)]
struct Touches {
    /// Since when the connection may have had unread requests without sending a reply.
    silent_since: Option<Instant>,
    /// The ranges that other connections touched, with the time of each touch, oldest first.
    ranges: Vec<(Instant, Range<u64>)>,
}

impl Touches {
    /// Removes and returns the touched range that is nearest to `to`, so that the caller can merge
    /// the two. Only ranges from the current pause qualify. The merged range is forgotten if this
    /// pause turns out to be short, which must not happen to a range from an earlier, long pause.
    fn take_nearest(&mut self, to: &Range<u64>) -> Option<Range<u64>> {
        let gap = |r: &Range<u64>| r.start.max(to.start).saturating_sub(r.end.min(to.end));
        let all = self.ranges.iter().enumerate();
        let recent = all.filter(|(_, (at, _))| Some(*at) >= self.silent_since);
        let (index, _) = recent.min_by_key(|(_, (_, range))| gap(range))?;
        Some(self.ranges.remove(index).1)
    }
}

/// The TCP connections of one export.
#[derive(Debug, Default)]
pub(crate) struct Backlogs(Mutex<Vec<Weak<Mutex<Touches>>>>);

/// One connection's entry in the export's `Backlogs`.
pub(crate) struct Backlog<'a> {
    all: &'a Backlogs,
    own: Arc<Mutex<Touches>>,
    /// When the oldest reply was sent that has not yet served as proof that the client is alive. It
    /// becomes proof once a round trip has passed without a TCP reset.
    replied_at: Option<Instant>,
    /// The latest time at which the client is known to have been alive; `None` once the connection
    /// closes.
    alive_at: Option<watch::Sender<Instant>>,
}

/// A write that must wait until its client is known to have been alive at `touched_at`.
#[derive(Debug)]
pub(crate) struct HeldWrite {
    touched_at: Instant,
    alive_at: watch::Receiver<Instant>,
}

impl HeldWrite {
    /// Waits for proof that the client was alive. Returns `false` if the connection closes first.
    pub(crate) async fn may_run(mut self) -> bool {
        self.alive_at.wait_for(|alive_at| *alive_at >= self.touched_at).await.is_ok()
    }
}

impl<'a> Backlog<'a> {
    pub(crate) fn new(all: &'a Backlogs, is_tcp: bool) -> Self {
        let own = Arc::default();
        let mut list = all.0.lock();
        list.retain(|touches| touches.strong_count() > 0);
        list.extend(is_tcp.then(|| Arc::downgrade(&own)));
        Self { all, own, replied_at: None, alive_at: Some(watch::Sender::new(clock::now())) }
    }

    /// Records a request's range in all other paused connections. Call this before the request
    /// enters the write order.
    pub(crate) fn touch(&self, range: &Range<u64>) {
        let list = self.all.0.lock();
        for other in list.iter().filter_map(Weak::upgrade).filter(|o| !Arc::ptr_eq(o, &self.own)) {
            let mut other = other.lock();
            if other.silent_since.is_none() {
                continue;
            }
            let mut range = range.clone();
            if other.ranges.len() >= TOUCHES_MAX
                && let Some(near) = other.take_nearest(&range)
            {
                range = range.start.min(near.start)..range.end.max(near.end);
            }
            other.ranges.push((clock::now(), range));
        }
    }

    /// Checks whether another connection has read or written this write's range while this
    /// connection was not reading its socket. If so, the write must wait on the returned value
    /// until its client is known to be alive. Call this after the write has entered the write
    /// order.
    pub(crate) fn hold(&self, write: &Range<u64>) -> Option<HeldWrite> {
        let own = self.own.lock();
        let overlaps = |range: &Range<u64>| range.start < write.end && write.start < range.end;
        let (touched_at, _) = own.ranges.iter().rfind(|(_, range)| overlaps(range))?;
        Some(HeldWrite { touched_at: *touched_at, alive_at: self.alive_at.as_ref()?.subscribe() })
    }

    pub(crate) fn holds_writes(&self) -> bool {
        self.alive_at.as_ref().is_some_and(|alive_at| alive_at.receiver_count() > 0)
    }

    /// Records that the connection has stopped reading requests.
    pub(crate) fn paused(&self) {
        self.own.lock().silent_since.get_or_insert_with(clock::now);
    }

    /// Records that the connection reads again, and forgets a short pause. A long pause stays in
    /// effect, because requests from it may remain unread for a while.
    pub(crate) fn resumed(&self) {
        let mut own = self.own.lock();
        if let Some(since) = own.silent_since.take_if(|since| since.elapsed() < PAUSE_MIN) {
            own.ranges.retain(|(at, _)| *at < since);
        }
    }

    /// Records that a reply was sent. The host of a dead client answers it with a TCP reset, so the
    /// absence of a reset one round trip later proves that the client was alive.
    pub(crate) fn replied(&mut self) {
        self.resumed();
        self.own.lock().silent_since = None;
        self.replied_at.get_or_insert_with(clock::now);
    }

    /// Updates the time at which the client was alive. Call this only if no hang-up has arrived.
    /// `is_drained` means that no input is unread, so no hang-up can be stuck behind it either.
    pub(crate) fn tick(&mut self, is_drained: bool) {
        let replied_at = self.replied_at.take_if(|at| at.elapsed() >= TICK);
        if is_drained {
            self.drained();
        } else if let Some(at) = replied_at {
            self.was_alive(at);
        }
    }

    /// Records that everything the client sent has been read, with no sign that it has died.
    pub(crate) fn drained(&self) {
        self.own.lock().silent_since = None;
        self.was_alive(clock::now());
    }

    fn was_alive(&self, at: Instant) {
        self.own.lock().ranges.retain(|(touched_at, _)| *touched_at > at);
        if let Some(alive_at) = &self.alive_at {
            alive_at.send_modify(|known| *known = at.max(*known));
        }
    }

    /// Makes the writes that are still held fail, so that they never run.
    pub(crate) fn close(&mut self) {
        self.alive_at = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_at_both_ends_hold_no_write_in_the_middle() {
        let all = Backlogs::default();
        let paused = Backlog::new(&all, true);
        let other = Backlog::new(&all, true);
        paused.paused();
        let starts = (0..TOUCHES_MAX as u64).flat_map(|n| [n << 12, (1 << 40) + (n << 12)]);
        let reads: Vec<_> = starts.map(|start| start..start + 512).collect();
        for read in &reads {
            other.touch(read);
        }
        assert!(reads.iter().all(|read| paused.hold(read).is_some()));
        assert!(paused.hold(&(1 << 30..1 << 31)).is_none());
    }
}
