//! Sends keep-alives to chunkservers while this client cannot reach the MDS.
//!
//! The chunkservers forward them in their heartbeats, so the client keeps its volumes even if its
//! guests are idle (`docs/internals/ownership.md`). The cost does not depend on the number of
//! volumes.

use crate::cluster::config::Workload;
use crate::cluster::routing::ReplicaAddr;
use crate::cluster::state::ClusterState;
use crate::session::ClientSession;
use futures_util::future::join_all;
use ogee_common::clock::{self, Instant};
use ogee_common::id::ChunkserverId;
use ogee_common::limits::CLIENT_REPORT_INTERVAL;
use ogee_common::rng;
use ogee_proto::data::{KeepAliveHeader, Opcode};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Keep-alives begin when the MDS has not answered for this long. The MDS waits at least 5 s before
/// it considers a client gone.
const CUT_OFF_AFTER: Duration = Duration::from_secs(2);
/// Number of chunkservers that get each keep-alive. One that does not answer is replaced.
const LISTENERS_MAX: usize = 8;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What this client has last heard from the MDS.
#[derive(Debug, Default)]
pub(crate) struct MdsContact(Mutex<ContactState>);

#[derive(Debug, Default)]
struct ContactState {
    answered: Option<Instant>,
    /// For each attach that has no watch stream to the MDS, the time when it began to wait for one.
    unwatched: Vec<Weak<Instant>>,
    cluster: [u8; 16],
    /// Chunkservers named in attach grants. They are needed because an empty volume has no copysets
    /// from which the client could learn any.
    chunkservers: BTreeMap<ChunkserverId, SocketAddr>,
}

impl MdsContact {
    pub(crate) fn answered(&self) {
        self.0.lock().answered = Some(clock::now());
    }

    pub(crate) fn granted(&self, cluster: [u8; 16], chunkservers: &[ReplicaAddr]) {
        let mut state = self.0.lock();
        state.answered = Some(clock::now());
        state.cluster = cluster;
        state.chunkservers.extend(chunkservers.iter().map(|one| (one.chunkserver, one.addr)));
    }

    /// Records that an attach has no watch stream, until the result is dropped. A busy or newly
    /// started MDS may still answer reports, but only a stream or a keep-alive stops it from
    /// considering the client gone.
    pub(crate) fn await_stream(&self) -> Arc<Instant> {
        let since = Arc::new(clock::now());
        self.0.lock().unwatched.push(Arc::downgrade(&since));
        since
    }

    fn is_lost(&self) -> bool {
        let mut state = self.0.lock();
        state.unwatched.retain(|since| since.strong_count() > 0);
        let waits = state.unwatched.iter().filter_map(|since| Some(*since.upgrade()?));
        waits.chain(state.answered).any(|at| at.elapsed() >= CUT_OFF_AFTER)
    }
}

/// Runs until the client is dropped.
pub(crate) async fn keep_alive(weak: Weak<ClusterState>) {
    let mut session = None;
    let mut listeners = vec![];
    let mut next = clock::now();
    loop {
        tokio::time::sleep_until(next).await;
        next = clock::now() + CLIENT_REPORT_INTERVAL;
        let Some(cluster) = weak.upgrade() else { return };
        if !cluster.contact.is_lost() || cluster.volumes.all().is_empty() {
            session = None;
            continue;
        }
        let session = &*session.get_or_insert_with(|| {
            let identity = cluster.contact.0.lock().cluster;
            ClientSession::new(identity, cluster.config.network.clone(), Workload::Guest)
        });
        if listeners.len() < LISTENERS_MAX {
            add_listeners(&cluster, &mut listeners);
        }
        let client = cluster.client;
        drop(cluster);
        let sent = listeners.into_iter().map(|to| send(session, client, to));
        listeners = join_all(sent).await.into_iter().flatten().collect();
    }
}

fn add_listeners(cluster: &ClusterState, listeners: &mut Vec<ReplicaAddr>) {
    let mut known = cluster.contact.0.lock().chunkservers.clone();
    known.extend(cluster.routes.chunkservers());
    let all = known.into_iter().map(|(chunkserver, addr)| ReplicaAddr { chunkserver, addr });
    let mut others: Vec<_> = all.filter(|one| !listeners.contains(one)).collect();
    others.sort_by_cached_key(|_| rng::nonzero_u64());
    listeners.extend(others);
    listeners.truncate(LISTENERS_MAX);
}

/// Sends one keep-alive to the chunkserver `to`, and returns `to` if it answers in time. The send
/// continues after the timeout, so on a slow link the keep-alive still arrives.
async fn send(session: &Arc<ClientSession>, client: u64, to: ReplicaAddr) -> Option<ReplicaAddr> {
    let session = session.clone();
    let sending = tokio::spawn(async move {
        let connection = session.connect(to).await?;
        let header = KeepAliveHeader { client }.encode();
        connection.link.call(Opcode::KeepAlive, &header, Default::default()).await
    });
    matches!(tokio::time::timeout(ANSWER_TIMEOUT, sending).await, Ok(Ok(Ok(_)))).then_some(to)
}
