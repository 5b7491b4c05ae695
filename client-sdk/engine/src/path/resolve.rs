//! Finds a copyset's leader by asking its replicas, whose addresses come from the MDS.
//!
//! `attempt.rs` calls this, and retries, when `cluster/routing.rs` knows no leader. Invariants:
//! each session runs one round per copyset at a time, at least [`ROUND_INTERVAL`] apart, however
//! many IOs wait. Once a majority has replied, a hung replica does not stall the round. An
//! unresponsive MDS does not delay a round if the replicas are already known.
//!
//! A status query may be queued behind data for a long time. It therefore outlives its round, a
//! late answer is still used, and a replica is not asked again before it has answered.

use crate::attachment::Attachment;
use crate::cluster::replicas::refresh;
use crate::cluster::routing::{HintSource, LeaderTarget, ReplicaAddr};
use crate::cluster::state::ClusterState;
use crate::limits::ATTEMPT_TIMEOUT;
use crate::session::{ClientSession, LastRound};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ogee_common::clock;
use ogee_common::id::{ChunkserverId, CopysetId};
use ogee_proto::data::{Opcode, Status, StatusHeader, StatusReply};
use smallvec::SmallVec;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long one round of leader discovery waits for the next replica to answer.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// Minimum interval between two rounds of leader discovery by one session for one copyset.
const ROUND_INTERVAL: Duration = Duration::from_millis(10);
/// When most replicas have answered without naming a leader, the others get this much longer.
const STRAGGLER_GRACE: Duration = Duration::from_millis(50);
/// The MDS is asked again for the replicas of a copyset without leader after this time.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// A request without a reply counts as *late* after this time. It then starts to check the route
/// table, where another request may have recorded a new leader.
const LATE_AFTER: Duration = Duration::from_millis(500);
/// A late request checks the route table this often. Its session queries the replicas and the MDS
/// at the longer intervals below.
const LATE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const LATE_ROUND_INTERVAL: Duration = Duration::from_millis(300);
const LATE_REFRESH_INTERVAL: Duration = Duration::from_secs(3);
/// A hung leader is usually replaced within this time. Until a request has waited this long, it
/// asks the replicas for a new leader every `LATE_POLL_INTERVAL`, and afterwards less often.
const ELECTED_AFTER: Duration = Duration::from_secs(2);

/// The leader of `copyset`, or `None` if no replica currently names one.
pub(crate) async fn resolve(
    cluster: &Arc<ClusterState>,
    session: &Arc<ClientSession>,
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
    } else {
        refresh_after(REFRESH_INTERVAL, cluster, copyset, &mut last);
    }
    ask_replicas(cluster, session, copyset, &mut last);
    let asked = last.questions.len();
    let mut answers: FuturesUnordered<_> =
        last.questions.iter_mut().map(|(_, task)| task).collect();
    let mut answered = 0;
    while routes.target(copyset).is_none() {
        let limit = if 2 * answered > asked { STRAGGLER_GRACE } else { STATUS_TIMEOUT };
        let Ok(Some(answer)) = tokio::time::timeout(limit, answers.next()).await else { break };
        answered += usize::from(answer.unwrap_or(false));
    }
    drop(answers);
    last.ended = Some(clock::now());
    routes.target(copyset)
}

/// Waits for `work`, which depends on the leader `target`. Returns `None` if the leader's term is
/// over, its replica is gone, or the attach has ended. There is no timeout.
///
/// `work` is borrowed to keep an IO's future small.
pub(crate) async fn while_leader<T>(
    at: &Attachment,
    session: &Arc<ClientSession>,
    copyset: CopysetId,
    target: &LeaderTarget,
    mut work: Pin<&mut impl Future<Output = T>>,
) -> Option<T> {
    let mut waited = Duration::ZERO;
    loop {
        let pause = if waited.is_zero() { LATE_AFTER } else { LATE_POLL_INTERVAL };
        if let Ok(output) = tokio::time::timeout(pause, &mut work).await {
            return Some(output);
        }
        if at.admission.check().is_err() || at.cluster.routes.is_outdated(copyset, target) {
            return None;
        }
        waited += pause;
        let interval =
            if waited < ELECTED_AFTER { LATE_POLL_INTERVAL } else { LATE_ROUND_INTERVAL };
        if waited >= ATTEMPT_TIMEOUT
            && let Ok(mut last) = session.round(copyset).try_lock()
            && last.checked.is_none_or(|at| at.elapsed() >= interval)
        {
            refresh_after(LATE_REFRESH_INTERVAL, &at.cluster, copyset, &mut last);
            ask_replicas(&at.cluster, session, copyset, &mut last);
            last.checked = Some(clock::now());
        }
    }
}

/// Refreshes the copyset's replicas from the MDS in case they have moved, at most once per
/// `interval`. This runs in a background task that has its own timeout.
fn refresh_after(
    interval: Duration,
    cluster: &Arc<ClusterState>,
    copyset: CopysetId,
    last: &mut LastRound,
) {
    if last.refreshed.is_none_or(|at| at.elapsed() >= interval + cluster.mds.slack()) {
        last.refreshed = Some(clock::now());
        let cluster = cluster.clone();
        cluster.clone().control().spawn(async move { refresh(&cluster, vec![copyset.0]).await });
    }
}

/// Asks each replica who leads, unless an earlier query to it is still pending. The answers go to
/// the route table.
fn ask_replicas(
    cluster: &Arc<ClusterState>,
    session: &Arc<ClientSession>,
    copyset: CopysetId,
    last: &mut LastRound,
) {
    let replicas = cluster.routes.replicas(copyset);
    last.questions.retain(|(to, task)| replicas.contains(to) && !task.is_finished());
    for replica in replicas {
        if last.questions.iter().all(|(to, _)| *to != replica) {
            let question = ask(Arc::downgrade(cluster), session.clone(), copyset, replica);
            last.questions.push((replica, tokio::spawn(async { question.await.is_some() })));
        }
    }
}

/// Asks one replica who leads, and updates the route table. Returns `None` if it gives no valid
/// answer.
pub(super) async fn ask(
    cluster: Weak<ClusterState>,
    session: Arc<ClientSession>,
    copyset: CopysetId,
    replica: ReplicaAddr,
) -> Option<()> {
    let chunkserver = replica.chunkserver;
    let connected = session.connect(replica).await;
    let connection = connected
        .inspect_err(|error| tracing::debug!(target: "datapath", %chunkserver, %error, "connect"))
        .ok()?;
    let header = StatusHeader { copyset }.encode();
    let frame = connection.link.call(Opcode::Status, &header, SmallVec::new()).await.ok()?;
    if Status::parse(frame.header.status) != Status::Ok {
        return None;
    }
    let hint = StatusReply::decode(frame.op_header()).ok()?.at;
    let leader = ChunkserverId(hint.leader);
    let witness = if leader == chunkserver { HintSource::Leader } else { HintSource::Other };
    let routes = &cluster.upgrade()?.routes;
    // Ignore a replica that was declared lost meanwhile, because its terms are no longer valid.
    if routes.replicas(copyset).contains(&replica) {
        routes.learn(copyset, leader, hint.term, witness);
    }
    Some(())
}
