//! A session: one thread's connections to chunkservers, and each handle's limits on its requests.
//!
//! `Volume::for_thread` creates it; `path/attempt.rs` and `path/resolve.rs` use it. Connections are
//! opened on demand, on the runtime that needs them. Handles of many volumes may share them (ADR
//! 0028), but never their limits: a stalled volume must hold nothing that another one waits for.
//!
//! # Why a retried write is never applied after a later write
//!
//! See `docs/internals/invariants.md`. Let A be an attempt of a write W with an unknown outcome,
//! and B the attempt of W that succeeded. A later write starts only after B was applied, so it is
//! enough that **A is applied before B or never**. A and B belong to the same session, because a
//! write stays on its handle.
//!
//! 1. Every attempt names a Raft term. Both the leader and the state machine refuse it in any other
//!    term. So A can only become a log entry of term(A), and B is an entry of term(B).
//! 2. The term of a copyset's target never decreases (`cluster/routing.rs`), so term(A) <= term(B).
//!    Terms in a Raft log never decrease either. If term(A) < term(B), then A's entry either
//!    precedes B's, or is missing from the log of B's leader and will never be committed.
//! 3. If term(A) = term(B), only one chunkserver can propose them: the leader of that term.
//!    - *On the same connection*: requests are queued at the call and sent in that order
//!      (`ogee_network::link`). The chunkserver proposes them in order of arrival. So A was
//!      proposed before B, or it was refused.
//!    - *On different connections*: the session connects to a chunkserver one attempt at a time,
//!      with an increasing generation. B's connection is newer than A's: a request is queued on the
//!      newest one, with no await between [`ClientSession::link`] and the call. Once the
//!      chunkserver has answered the newer hello, it drops all unproposed requests of older
//!      generations. B was sent after that answer.
//!
//! This holds however the old connection ended, and also if A was withdrawn from its queue. A
//! refused attempt matters only if the leader lost leadership after proposing it. Then the reply is
//! `NotLeader`, the entry has term(A), and (2) applies.
//!
//! An abandoned write (IO timeout, dropped future) has no attempt B; see `attachment/abandoned.rs`.

use crate::cluster::config::Workload;
use crate::cluster::routing::{LeaderTarget, ReplicaAddr};
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkserverId, ConnectionGeneration, CopysetId, SessionId};
use ogee_common::limits::{INFLIGHT_BYTES_MAX, INFLIGHT_REQUESTS_MAX};
use ogee_common::rng;
use ogee_network::link::{Link, LinkError};
use ogee_network::net::Network;
use ogee_proto::data::{HelloHeader, PROTOCOL_MAX, PROTOCOL_MIN, Role, Status};
use parking_lot::Mutex;
use std::cell::RefCell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;

/// Unit of the semaphore that counts payload bytes.
const PERMIT_BYTES: usize = 1024;
/// Longest time for which connection attempts fail fast after a failure. See [`ConnectAttempt`].
const QUIET_MAX: Duration = Duration::from_millis(100);

thread_local! {
    /// The sessions that new handles join. `None` on a thread that does not share connections.
    static THREAD_SESSIONS: RefCell<Option<HashMap<SessionKey, Weak<SessionState>>>> =
        const { RefCell::new(None) };
}

/// From now on, all handles that this thread makes with [`crate::BlockDevice::for_thread`] share
/// their connections, whatever their volume. The thread must drive these handles on one runtime,
/// and keep polling every IO that it has begun. The connections close with the last handle.
pub fn share_connections_on_this_thread() {
    THREAD_SESSIONS.set(Some(HashMap::new()));
}

/// What handles must agree on to share a session.
#[derive(Debug, PartialEq, Eq, Hash)]
struct SessionKey {
    cluster: [u8; 16],
    client: u64,
    workload: Workload,
}

/// The session's connection to one chunkserver.
#[derive(Debug, Default)]
struct ConnectionSlot {
    link: Mutex<Option<Connection>>,
    /// The generation of the newest hello. Connections of older generations are not used.
    generation: AtomicU64,
    /// Held while connecting.
    attempts: tokio::sync::Mutex<ConnectHistory>,
}

#[derive(Debug, Default)]
struct ConnectHistory {
    /// After a failed connection attempt: the address, and the time until which further attempts to
    /// it fail at once.
    quiet: Option<(SocketAddr, Instant)>,
}

/// A connection attempt in progress. If it fails or is cancelled, further attempts fail fast for as
/// long as it took, up to [`QUIET_MAX`]. So all waiters share one timeout on a hung chunkserver,
/// while an immediate refusal causes almost no delay.
struct ConnectAttempt<'a> {
    attempts: tokio::sync::MutexGuard<'a, ConnectHistory>,
    addr: SocketAddr,
    begun: Instant,
}

impl Drop for ConnectAttempt<'_> {
    fn drop(&mut self) {
        self.attempts.quiet = Some((self.addr, clock::now() + self.begun.elapsed().min(QUIET_MAX)));
    }
}

/// Triggers a probe of a link if connecting fails or is cancelled.
struct SuspectOnDrop<'a> {
    network: &'a Network,
    addr: Option<String>,
}

impl Drop for SuspectOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(addr) = &self.addr {
            self.network.suspect(addr);
        }
    }
}

/// The state of a session's latest search for one copyset's leader (`path/resolve.rs`). It is
/// locked during a search.
#[derive(Debug, Default)]
pub(crate) struct LastRound {
    pub(crate) ended: Option<Instant>,
    /// When a late request last queried the replicas for their leader.
    pub(crate) checked: Option<Instant>,
    /// When the MDS was asked for the replicas.
    pub(crate) refreshed: Option<Instant>,
    /// The last status query to each replica. The task returns whether the replica answered.
    pub(crate) questions: Vec<(ReplicaAddr, JoinHandle<bool>)>,
}

pub(crate) type Round = Arc<tokio::sync::Mutex<LastRound>>;

/// What the handles of a session share.
#[derive(Debug)]
struct SessionState {
    id: SessionId,
    slots: Mutex<HashMap<ChunkserverId, Arc<ConnectionSlot>>>,
    rounds: Mutex<HashMap<CopysetId, Round>>,
}

impl SessionState {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            id: SessionId(rng::nonzero_u64()),
            slots: Mutex::default(),
            rounds: Mutex::default(),
        })
    }

    /// This thread's session if it shares connections, or else a new one.
    fn for_thread(key: SessionKey) -> Arc<Self> {
        THREAD_SESSIONS.with_borrow_mut(|sessions| {
            let Some(sessions) = sessions else { return Self::new() };
            sessions.retain(|_, session| session.strong_count() > 0);
            let session = sessions.get(&key).and_then(Weak::upgrade).unwrap_or_else(Self::new);
            sessions.insert(key, Arc::downgrade(&session));
            session
        })
    }
}

/// A session as one handle uses it.
#[derive(Debug)]
pub(crate) struct ClientSession {
    shared: Arc<SessionState>,
    cluster: [u8; 16],
    network: Network,
    /// For each chunkserver, the last connection on which this handle sent its ticket proactively.
    introduced: Mutex<HashMap<ChunkserverId, ConnectionGeneration>>,
    resend_turns: Mutex<HashMap<CopysetId, Arc<tokio::sync::Mutex<()>>>>,
    pub(crate) workload: Workload,
    requests: Semaphore,
    bytes: Semaphore,
}

#[derive(Debug, Clone)]
pub(crate) struct Connection {
    pub(crate) link: Link,
    generation: ConnectionGeneration,
}

/// A permit for one request in flight.
#[derive(Debug)]
pub(crate) struct InFlight<'a> {
    _request: SemaphorePermit<'a>,
    _bytes: SemaphorePermit<'a>,
}

impl ClientSession {
    /// A session with a new identity and no connection.
    pub(crate) fn new(cluster: [u8; 16], network: Network, workload: Workload) -> Arc<Self> {
        Self::join(SessionState::new(), cluster, network, workload)
    }

    fn join(
        shared: Arc<SessionState>,
        cluster: [u8; 16],
        network: Network,
        workload: Workload,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared,
            cluster,
            network,
            introduced: Mutex::default(),
            resend_turns: Mutex::default(),
            workload,
            requests: Semaphore::new(INFLIGHT_REQUESTS_MAX),
            bytes: Semaphore::new(INFLIGHT_BYTES_MAX / PERMIT_BYTES),
        })
    }

    pub(crate) fn id(&self) -> SessionId {
        self.shared.id
    }

    /// The session for a new handle of `client`; see [`share_connections_on_this_thread`].
    pub(crate) fn for_thread(&self, client: u64) -> Arc<Self> {
        let Self { cluster, workload, .. } = *self;
        let shared = SessionState::for_thread(SessionKey { cluster, client, workload });
        Self::join(shared, cluster, self.network.clone(), workload)
    }

    /// A new session of the same kind.
    pub(crate) fn sibling(&self) -> Arc<Self> {
        Self::new(self.cluster, self.network.clone(), self.workload)
    }

    /// A new session for work that no guest waits for.
    pub(crate) fn for_bulk_work(&self) -> Arc<Self> {
        Self::new(self.cluster, self.network.clone(), Workload::Bulk)
    }

    /// Waits for room for one request with `bytes` of payload. Permits are always taken in the same
    /// order, so this cannot deadlock.
    pub(crate) async fn admit(&self, bytes: u32) -> InFlight<'_> {
        let units = bytes.div_ceil(1024).max(1);
        InFlight {
            _request: self.requests.acquire().await.expect("the semaphore is never closed"),
            _bytes: self.bytes.acquire_many(units).await.expect("the semaphore is never closed"),
        }
    }

    /// The lock for a copyset's leader discovery.
    pub(crate) fn round(&self, copyset: CopysetId) -> Round {
        self.shared.rounds.lock().entry(copyset).or_default().clone()
    }

    fn slot(&self, chunkserver: ChunkserverId) -> Arc<ConnectionSlot> {
        self.shared.slots.lock().entry(chunkserver).or_default().clone()
    }

    /// The open connection to a target, if there is one. The caller must queue its request without
    /// awaiting anything first. Otherwise the request could go to a connection that has since been
    /// replaced, which breaks the order of retries.
    pub(crate) fn link(&self, target: &LeaderTarget) -> Option<Connection> {
        self.slot(target.chunkserver).usable(target.addr)
    }

    /// Connects to a replica if necessary. Concurrent callers share one attempt, even if it fails.
    pub(crate) async fn connect(&self, to: ReplicaAddr) -> Result<Connection, LinkError> {
        let slot = self.slot(to.chunkserver);
        if let Some(connection) = slot.usable(to.addr) {
            return Ok(connection);
        }
        let attempts = slot.attempts.lock().await;
        if let Some(connection) = slot.usable(to.addr) {
            return Ok(connection);
        }
        if attempts.quiet.is_some_and(|(addr, until)| addr == to.addr && clock::now() < until) {
            let source = std::io::ErrorKind::TimedOut.into();
            return Err(LinkError::Connect { addr: to.addr, source });
        }
        let mut attempt = ConnectAttempt { attempts, addr: to.addr, begun: clock::now() };
        let connection = self.connect_next_generation(to).await?;
        *slot.link.lock() = Some(connection.clone());
        // Reset the start time, because dropping `attempt` blocks new connection attempts for as
        // long as this one took. That is wanted only after a failure.
        attempt.begun = clock::now();
        Ok(connection)
    }

    /// Makes a chunkserver drop this session's requests that it has not proposed yet. Any thread
    /// may call this: it needs nothing from the session's runtime, which reconnects on demand.
    pub(crate) async fn revoke(&self, at: ReplicaAddr) -> Result<(), LinkError> {
        match self.connect_next_generation(at).await {
            // `OldGeneration` means that an even newer hello came first, with the same effect.
            Ok(_) | Err(LinkError::Refused { status: Status::OldGeneration, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn connect_next_generation(&self, to: ReplicaAddr) -> Result<Connection, LinkError> {
        let previous = self.slot(to.chunkserver).generation.fetch_add(1, Ordering::SeqCst);
        let generation = ConnectionGeneration(previous + 1);
        let hello = HelloHeader {
            version_min: PROTOCOL_MIN,
            version_max: PROTOCOL_MAX,
            role: match self.workload {
                Workload::Guest => Role::Client,
                Workload::Bulk => Role::BulkClient,
            },
            process: 0,
            target: to.chunkserver.0,
            session: self.id(),
            generation,
            cluster: self.cluster,
        };
        let mut doubt = SuspectOnDrop { network: &self.network, addr: Some(to.addr.to_string()) };
        let link = Link::connect(&self.network, to.addr, &hello).await?;
        doubt.addr.take();
        if link.process() != to.chunkserver.0 {
            return Err(LinkError::Refused { addr: to.addr, status: Status::WrongTarget });
        }
        Ok(Connection { link, generation })
    }

    /// Returns true on this handle's first call for `connection`, when the ticket should be sent.
    pub(crate) fn introduce(&self, connection: &Connection) -> bool {
        let chunkserver = ChunkserverId(connection.link.process());
        let last = self.introduced.lock().insert(chunkserver, connection.generation);
        last != Some(connection.generation)
    }

    /// The lock under which this handle resends a large payload that `copyset` has refused.
    pub(crate) fn resend_turn(&self, copyset: CopysetId) -> Arc<tokio::sync::Mutex<()>> {
        self.resend_turns.lock().entry(copyset).or_default().clone()
    }
}

impl ConnectionSlot {
    fn usable(&self, addr: SocketAddr) -> Option<Connection> {
        let link = self.link.lock();
        let newest =
            link.as_ref().filter(|c| c.generation.0 == self.generation.load(Ordering::SeqCst));
        newest.filter(|c| c.link.addr() == addr && !c.link.is_closed()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn callers_share_one_timeout_on_a_hung_chunkserver() {
        // The connection opens, but nobody answers the hello.
        ogee_test_network::use_memory_network();
        let hung =
            ogee_network::net::listen(ogee_test_network::new_address()).await.expect("a port");
        let to = ReplicaAddr {
            chunkserver: ChunkserverId(1),
            addr: hung.local_addr().expect("an address"),
        };
        let session = ClientSession::new([0; 16], Network::default(), Default::default());
        let start = clock::now();
        let all: futures_util::stream::FuturesUnordered<_> =
            (0..16).map(|_| session.connect(to)).collect();
        let results: Vec<_> = futures_util::StreamExt::collect(all).await;
        assert!(results.iter().all(Result::is_err));
        let took = start.elapsed();
        assert_eq!(took, Duration::from_secs(1), "all share one attempt and its timeout");
        tokio::time::advance(took).await;
        let again = clock::now();
        assert!(session.connect(to).await.is_err());
        assert_eq!(again.elapsed(), took, "a later call makes a new attempt");
    }

    #[test]
    fn requests_and_bytes_in_flight_are_bounded() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        let _inside = runtime.enter();
        let session = ClientSession::new([0; 16], Network::default(), Default::default());
        let bytes = u32::try_from(INFLIGHT_BYTES_MAX / 2).expect("the limit fits");
        let first = session.admit(bytes).now_or_never().expect("there is room");
        let _second = session.admit(bytes).now_or_never().expect("there is room");
        assert!(session.admit(1).now_or_never().is_none());
        drop(first);
        let many: Vec<_> =
            (0..INFLIGHT_REQUESTS_MAX - 1).map(|_| session.admit(0).now_or_never()).collect();
        assert!(many.iter().all(Option::is_some));
        assert!(session.admit(0).now_or_never().is_none());
    }
}
