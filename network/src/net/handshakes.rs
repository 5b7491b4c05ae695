//! Limits the number of connections that have not yet authenticated (ADR 0047).
//!
//! Invariant: a new connection is never refused. At the limit, it evicts the oldest handshake of
//! the source that has the most. A flooding source therefore evicts only its own handshakes, and
//! gains nothing by keeping connections open without sending.

use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The origin of a connection, which is all that is known of a peer before its handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HandshakeSource {
    /// Over TCP.
    Address(IpAddr),
    /// The user id at the other end of a UNIX socket.
    User(u32),
}

#[derive(Debug, Default)]
struct Running {
    /// Each source's handshakes, by order of arrival. Dropping a sender aborts that handshake.
    by_source: BTreeMap<HandshakeSource, BTreeMap<u64, oneshot::Sender<()>>>,
    count: usize,
    arrivals: u64,
}

impl Running {
    fn remove(&mut self, source: HandshakeSource, arrival: u64) {
        let Some(of_source) = self.by_source.get_mut(&source) else { return };
        self.count -= usize::from(of_source.remove(&arrival).is_some());
        if of_source.is_empty() {
            self.by_source.remove(&source);
        }
    }

    fn oldest_of_largest_source(&self) -> Option<(HandshakeSource, u64)> {
        let sources = self.by_source.iter();
        let (source, all) =
            sources.max_by_key(|(_, all)| (all.len(), Reverse(all.keys().next())))?;
        Some((*source, *all.keys().next()?))
    }
}

/// The handshakes of one server. Clones share them.
#[derive(Debug, Clone)]
pub struct Handshakes {
    running: Arc<Mutex<Running>>,
    max: usize,
}

impl Handshakes {
    /// Allows `max` concurrent handshakes.
    pub fn new(max: usize) -> Self {
        Self { running: Arc::default(), max }
    }

    /// Counts a new connection until the result is dropped.
    pub fn begin(&self, source: HandshakeSource) -> HandshakeSlot {
        let mut running = self.running.lock();
        let (sender, replaced) = oneshot::channel();
        running.arrivals += 1;
        running.count += 1;
        let arrival = running.arrivals;
        running.by_source.entry(source).or_default().insert(arrival, sender);
        if running.count > self.max
            && let Some((source, arrival)) = running.oldest_of_largest_source()
        {
            running.remove(source, arrival);
        }
        HandshakeSlot { running: self.running.clone(), source, arrival, replaced }
    }
}

/// One connection's part of [`Handshakes`].
#[derive(Debug)]
pub struct HandshakeSlot {
    running: Arc<Mutex<Running>>,
    source: HandshakeSource,
    arrival: u64,
    replaced: oneshot::Receiver<()>,
}

impl HandshakeSlot {
    /// Runs `handshake`. Returns `None` if a newer connection replaces this one first.
    pub async fn run<T>(mut self, handshake: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = handshake => Some(done),
            _ = &mut self.replaced => None,
        }
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        self.running.lock().remove(self.source, self.arrival);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_flood_ends_only_its_own_oldest_handshakes() {
        let handshakes = Handshakes::new(4);
        let honest = handshakes.begin(HandshakeSource::User(1));
        let flood: Vec<_> = (0..100).map(|_| handshakes.begin(HandshakeSource::User(2))).collect();
        assert_eq!(honest.run(tokio::task::yield_now()).await, Some(()));
        for (nth, slot) in flood.into_iter().enumerate() {
            assert_eq!(slot.run(tokio::task::yield_now()).await.is_some(), nth >= 97, "{nth}");
        }
        assert_eq!(handshakes.running.lock().count, 0);
    }
}
