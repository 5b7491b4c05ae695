//! Finds a copyset's leader by asking its replicas, whose addresses come from the MDS.
//!
//! `attempt.rs` calls this, and retries, when `cluster/routing.rs` knows no leader. Invariants:
//! each session runs one round per copyset at a time, at least [`ROUND_INTERVAL`] apart, however
//! many IOs wait. Once a majority has replied, a hung replica does not stall the round. An
//! unresponsive MDS does not delay a round if the replicas are already known.

use crate::attachment::Attachment;
use crate::cluster::replicas::refresh;
use crate::cluster::routing::{HintSource, LeaderTarget, ReplicaAddr};
use crate::cluster::state::ClusterState;
use crate::limits::ATTEMPT_TIMEOUT;
use crate::session::{ClientSession, Connection};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ogee_common::clock;
use ogee_common::id::{ChunkserverId, CopysetId};
use ogee_proto::data::{Opcode, Status, StatusHeader, StatusReply};
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for asking a chunkserver who leads a copyset.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// Rounds of one copyset and session are at least this far apart.
const ROUND_INTERVAL: Duration = Duration::from_millis(10);
/// When most replicas have answered without naming a leader, the others get this much longer.
const STRAGGLER_GRACE: Duration = Duration::from_millis(50);
/// Each round that fails adds this. A distant leader, or one behind a relay, needs it to connect.
const STRAGGLER_GRACE_STEP: Duration = Duration::from_millis(10);
/// The MDS is asked again for the replicas of a copyset without leader after this time.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The leader of `copyset`, or `None` if no replica currently names one.
pub(crate) async fn resolve(
    cluster: &Arc<ClusterState>,
    session: &ClientSession,
    copyset: CopysetId,
) -> Option<LeaderTarget> {
    let round = session.round(copyset);
    let mut last = round.lock().await;
    let routes = &cluster.routes;
    if let Some(target) = routes.target(copyset) {
        return Some(target);
    }
    if routes.is_lost(copyset) || last.ended.is_some_and(|at| at.elapsed() < ROUND_INTERVAL) {
        return None;
    }
    if routes.replicas(copyset).is_empty() {
        refresh(cluster, vec![copyset.0]).await;
    } else if last.refreshed.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL) {
        // The replicas may have moved. Refresh them in the background; the task has its own
        // timeout.
        last.refreshed = Some(clock::now());
        let cluster = cluster.clone();
        cluster.clone().control().spawn(async move { refresh(&cluster, vec![copyset.0]).await });
    }
    ask_replicas(cluster, session, copyset, STRAGGLER_GRACE + last.extra_grace).await;
    last.ended = Some(clock::now());
    let target = routes.target(copyset);
    last.extra_grace = match target {
        Some(_) => Duration::ZERO,
        None => (last.extra_grace + STRAGGLER_GRACE_STEP).min(STATUS_TIMEOUT),
    };
    target
}

/// Returns when a request should stop waiting for `target`: its term is over, its replica is gone,
/// the link to it has changed, or the attach has ended. Slowness is no reason.
pub(crate) async fn route_changed(
    at: &Attachment,
    session: &ClientSession,
    copyset: CopysetId,
    target: LeaderTarget,
    connection: &Connection,
) {
    let link = session.probe_link(target.addr);
    loop {
        tokio::time::sleep(ATTEMPT_TIMEOUT).await;
        let replicas = at.cluster.routes.replicas(copyset);
        if at.admission.check().is_err()
            || !replicas.contains(&target.replica())
            || session.probe_link(target.addr) != link
        {
            return;
        }
        // A host that has rebooted resets the connection only when something arrives on it.
        let header = StatusHeader { copyset }.encode();
        drop(connection.link.call(Opcode::Status, &header, SmallVec::new()));
        let mut answers = FuturesUnordered::new();
        for replica in replicas {
            if replica != target.replica() {
                answers.push(ask(session, copyset, replica));
            }
        }
        while let Some(answer) = answers.next().await {
            if answer.is_some_and(|(_, reply)| reply.at.term > target.term) {
                return;
            }
        }
    }
}

/// Asks all replicas in parallel, until one names a credible leader.
async fn ask_replicas(
    cluster: &ClusterState,
    session: &ClientSession,
    copyset: CopysetId,
    grace: Duration,
) {
    let replicas = cluster.routes.replicas(copyset);
    let mut answers: FuturesUnordered<_> =
        replicas.iter().map(|replica| ask(session, copyset, *replica)).collect();
    let mut answered = 0;
    loop {
        let limit = if 2 * answered > replicas.len() { grace } else { Duration::MAX };
        let Ok(Some(answer)) = tokio::time::timeout(limit, answers.next()).await else { return };
        let Some((from, reply)) = answer else { continue };
        answered += 1;
        let leader = ChunkserverId(reply.at.leader);
        let witness = if leader == from { HintSource::Leader } else { HintSource::Other };
        cluster.routes.learn(copyset, leader, reply.at.term, witness);
        if cluster.routes.target(copyset).is_some() {
            return;
        }
    }
}

async fn ask(
    session: &ClientSession,
    copyset: CopysetId,
    replica: ReplicaAddr,
) -> Option<(ChunkserverId, StatusReply)> {
    let connection = match tokio::time::timeout(STATUS_TIMEOUT, session.connect(replica))
        .await
        .ok()?
    {
        Ok(connection) => connection,
        Err(error) => {
            tracing::debug!(target: "datapath", chunkserver = %replica.chunkserver, %error, "connect");
            return None;
        }
    };
    let header = StatusHeader { copyset }.encode();
    let reply = connection.link.call(Opcode::Status, &header, SmallVec::new());
    match tokio::time::timeout(STATUS_TIMEOUT, reply).await {
        Ok(Ok(frame)) if Status::parse(frame.header.status) == Status::Ok => {
            StatusReply::decode(frame.op_header()).ok().map(|reply| (replica.chunkserver, reply))
        }
        Ok(_) => None,
        Err(_) => {
            // Status is answered from memory, so the process or the network hangs.
            session.retire(replica.chunkserver, &connection);
            None
        }
    }
}
