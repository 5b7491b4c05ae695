//! The connections to each peer process, one for each [`Lane`]. All groups share them.
//!
//! Used by [`crate::transport::network`] and by snapshot installs. The states of a lane:
//!
//! ```text
//!   Down(retry at, failures) --acquire, after retry at--> Connecting --hello answered--> Up
//!            ^                                              |                            |
//!            +-------------- failed: failures + 1 ----------+     closed or silent ------+
//! ```
//! Invariants: each lane has at most one connection attempt at a time, which continues even if its
//! caller gives up. While a lane is down, calls fail immediately. Each disconnect is reported once
//! to [`LinkEvents`]. This module does not retry requests.

use crate::api::AddressBook;
use crate::limits::RAFT_RECONNECT_MAX;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ConnectionGeneration, SessionId};
use ogee_common::rng;
use ogee_network::link::Link;
use ogee_network::net::Network;
use ogee_proto::data::{HelloHeader, Role};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Initial pause before reopening a lost Raft connection.
const RAFT_RECONNECT_MIN: Duration = Duration::from_millis(20);
/// After this many consecutive failures to connect [`Lane::Log`], we close [`Lane::Control`] too.
/// Otherwise the heartbeats of a leader that cannot replicate would keep its followers from
/// electing a new leader.
const LOG_FAILURES_MAX: u32 = 3;

/// What a connection carries. Requests keep their order only within a lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Heartbeats and votes, which must never wait behind data.
    Control,
    /// Entries, and whatever must not overtake them.
    Log,
    /// Fetches of data for installs and repairs. They have their own connection because their large
    /// replies would delay the acknowledgements of entries.
    Fetch,
}

/// Why there is no connection to a peer now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PeerDown {
    /// The address book does not know the process.
    #[error("the address of process {0} is unknown")]
    NoAddress(u32),
    /// The current or a very recent connection attempt failed.
    #[error("process {0} cannot be reached")]
    Unreachable(u32),
}

/// Receives connection events.
pub(crate) trait LinkEvents: Send + Sync {
    /// A connection to `process` was made.
    fn peer_up(&self, process: u32);
    /// The connection to `process` ended.
    fn peer_down(&self, process: u32);
}

fn since_ms(epoch: Instant) -> u64 {
    u64::try_from(clock::now().saturating_duration_since(epoch).as_millis()).unwrap_or(u64::MAX)
}

enum PeerState {
    Down { retry_at: Option<Instant>, failures: u32 },
    Connecting { failures: u32 },
    Up(Link),
}

struct Peer {
    process: u32,
    state: Mutex<PeerState>,
    changed: Notify,
}

/// How this process identifies itself in a hello, and how it connects.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The chunkserver id or the number of the MDS node.
    pub process: u32,
    /// The role of this process.
    pub role: Role,
    /// The cluster id. Peers of another cluster refuse the hello. [`AddressBook::identity`] can
    /// override it per peer.
    pub cluster: [u8; 16],
    /// The transport to peers.
    pub network: Network,
}

/// All connections of this process to its peers.
pub(crate) struct Links {
    identity: Identity,
    book: Arc<dyn AddressBook>,
    events: std::sync::Weak<dyn LinkEvents>,
    peers: Mutex<HashMap<(u32, Lane), Arc<Peer>>>,
    /// The processes whose probes fail.
    pub(crate) unreachable: Mutex<BTreeSet<u32>>,
    epoch: Instant,
}

impl Links {
    pub(crate) fn new(
        identity: Identity,
        book: Arc<dyn AddressBook>,
        events: std::sync::Weak<dyn LinkEvents>,
    ) -> Arc<Self> {
        let peers = Mutex::default();
        Arc::new(Self {
            identity,
            book,
            events,
            peers,
            unreachable: Mutex::default(),
            epoch: clock::now(),
        })
    }

    pub(crate) fn process(&self) -> u32 {
        self.identity.process
    }

    /// Asks the network layer to probe the links to these processes, and updates `unreachable` from
    /// the probes so far.
    pub(crate) fn monitor(&self, processes: BTreeSet<u32>) {
        let others = processes.into_iter().filter(|process| *process != self.identity.process);
        let addrs: Vec<(u32, String)> = others
            .filter_map(|process| Some((process, self.book.addr(process)?.to_string())))
            .collect();
        let network = &self.identity.network;
        network.monitor(&addrs.iter().map(|(_, addr)| addr.clone()).collect());
        let broken = network.broken_links();
        let unreachable = addrs.iter().filter(|(_, addr)| broken.iter().any(|l| l.addr == *addr));
        *self.unreachable.lock() = unreachable.map(|(process, _)| *process).collect();
    }

    /// The next multiple of `period` on a clock that all groups of this process share.
    pub(crate) fn next_multiple(&self, period: Duration) -> Instant {
        let period = u64::try_from(period.as_millis()).unwrap_or(u64::MAX).max(1);
        self.epoch + Duration::from_millis((since_ms(self.epoch) / period + 1) * period)
    }

    /// See [`Network::slack`].
    pub(crate) fn slack(&self, process: u32) -> Duration {
        let peer = self.peer(process, Lane::Control);
        match &*peer.state.lock() {
            PeerState::Up(link) => self.identity.network.slack(&link.addr().to_string()),
            _ => Duration::ZERO,
        }
    }

    fn peer(&self, process: u32, lane: Lane) -> Arc<Peer> {
        let mut peers = self.peers.lock();
        let new = || {
            let state = Mutex::new(PeerState::Down { retry_at: None, failures: 0 });
            Arc::new(Peer { process, state, changed: Notify::new() })
        };
        peers.entry((process, lane)).or_insert_with(new).clone()
    }

    /// Returns the connection to `process`, connecting if needed. Fails immediately during backoff.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        process: u32,
        lane: Lane,
    ) -> Result<Link, PeerDown> {
        let peer = self.peer(process, lane);
        let mut waited = false;
        loop {
            let changed = peer.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let mut state = peer.state.lock();
                match &*state {
                    PeerState::Up(link) if !link.is_closed() => return Ok(link.clone()),
                    // The link has closed, and the task that watches it is about to mark the lane
                    // as down.
                    PeerState::Up(_) => return Err(PeerDown::Unreachable(process)),
                    PeerState::Down { .. } if waited => return Err(PeerDown::Unreachable(process)),
                    PeerState::Down { retry_at: Some(at), .. } if clock::now() < *at => {
                        return Err(PeerDown::Unreachable(process));
                    }
                    PeerState::Down { failures, .. } => {
                        if self.book.addr(process).is_none() {
                            return Err(PeerDown::NoAddress(process));
                        }
                        *state = PeerState::Connecting { failures: *failures };
                        tokio::spawn(self.clone().connect(peer.clone(), lane));
                    }
                    PeerState::Connecting { .. } => {}
                }
            }
            waited = true;
            changed.await;
        }
    }

    /// Makes a connection and then watches it until it ends.
    async fn connect(self: Arc<Self>, peer: Arc<Peer>, lane: Lane) {
        let link = match self.attempt(peer.process).await {
            Ok(link) => link,
            Err(error) => {
                let mut state = peer.state.lock();
                if let PeerState::Connecting { failures } = *state {
                    let failures = failures.saturating_add(1);
                    let retry_at = Some(clock::now() + backoff(failures));
                    *state = PeerState::Down { retry_at, failures };
                    if failures == 1 {
                        let error = &*error as &dyn std::error::Error;
                        tracing::info!(process = peer.process, error, "cannot connect to peer");
                    }
                }
                let is_broken =
                    matches!(*state, PeerState::Down { failures: LOG_FAILURES_MAX.., .. });
                drop(state);
                if is_broken && lane == Lane::Log {
                    let control = self.peer(peer.process, Lane::Control);
                    if let PeerState::Up(link) = &*control.state.lock() {
                        link.close();
                    }
                }
                peer.changed.notify_waiters();
                return;
            }
        };
        let process = peer.process;
        let closed = link.closed();
        *peer.state.lock() = PeerState::Up(link);
        peer.changed.notify_waiters();
        tracing::debug!(process, "connected to peer");
        let events = self.events.clone();
        if let Some(events) = events.upgrade() {
            events.peer_up(process);
        }
        // Do not keep the peer table alive while waiting.
        drop(self);
        closed.await;
        *peer.state.lock() = PeerState::Down { retry_at: None, failures: 0 };
        tracing::debug!(process, "connection to peer ended");
        if let Some(events) = events.upgrade() {
            events.peer_down(process);
        }
    }

    async fn attempt(
        &self,
        process: u32,
    ) -> Result<Link, Box<dyn std::error::Error + Send + Sync>> {
        let addr = self.book.addr(process).ok_or(PeerDown::NoAddress(process))?;
        let hello = HelloHeader {
            version_min: 1,
            version_max: 1,
            role: self.identity.role,
            process: self.identity.process,
            target: process,
            session: SessionId(0),
            generation: ConnectionGeneration(0),
            cluster: self.book.identity(process).unwrap_or(self.identity.cluster),
        };
        let link = Link::connect(&self.identity.network, addr, &hello).await?;
        // Check who answered, because another process of the cluster may have taken over the
        // address.
        if link.process() == process {
            Ok(link)
        } else {
            Err(PeerDown::Unreachable(process).into())
        }
    }

    /// Closes all connections, for shutdown.
    pub(crate) fn close(&self) {
        let mut peers = self.peers.lock();
        for (_, peer) in peers.drain() {
            let down = PeerState::Down { retry_at: None, failures: 0 };
            if let PeerState::Up(link) = std::mem::replace(&mut *peer.state.lock(), down) {
                link.close();
            }
        }
    }
}

fn backoff(failures: u32) -> Duration {
    let doubled = RAFT_RECONNECT_MIN.saturating_mul(1 << failures.min(10));
    rng::jitter(doubled.min(RAFT_RECONNECT_MAX))
}
