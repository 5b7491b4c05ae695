//! Answers the heartbeats of openraft's core.
//!
//! openraft gives a heartbeat only one interval, and a follower answers it only after its flushes.
//! On a slow link or disk the core would lose its majority, refuse writes and provoke an election.
//! So a late heartbeat continues in the background, and we answer for a follower that is in
//! contact.
//!
//! Invariant: our answers never reach the clock that reads depend on ([`crate::election::lease`]).

use crate::transport::append_stream::AppendStream;
use crate::transport::links::Lane;
use crate::transport::peer::{PeerClient, PeerRefused, unreachable};
use crate::types::{AppendRequest, RpcError, TypeConfig};
use futures_util::{StreamExt, stream};
use ogee_common::clock;
use openraft::raft::{StreamAppendError, StreamAppendResult};
use std::time::Duration;

/// How long openraft's core is left waiting for the follower's real reply to a heartbeat, before we
/// may answer on the follower's behalf.
const LATE_AFTER: Duration = Duration::from_millis(50);
/// Upper limit of the extra time that a follower on a slow network path gets to answer. It bounds
/// how long a leader that can send but not receive keeps its group from electing another.
const SLACK_MAX: Duration = Duration::from_secs(2);

type Answer = Result<StreamAppendResult<TypeConfig>, RpcError>;

pub(super) async fn answer(peer: &mut PeerClient, request: AppendRequest) -> Answer {
    let PeerClient { net, target, process, late_heartbeat, .. } = peer;
    let term = request.vote.leader_id.term;
    let accepted = Ok(Ok(request.prev_log_id));
    // If the reply to an earlier heartbeat has arrived late, pass it on only if it reports a higher
    // vote, which deposes this leader. Any other late reply describes an outdated log position.
    if let Some(Ok(deposed @ Ok(Err(StreamAppendError::HigherVote(_))))) =
        late_heartbeat.try_join_next()
    {
        return deposed;
    }
    // Answer locally if the follower has recently accepted a coalesced heartbeat with this commit
    // index.
    let committed = request.leader_commit.map_or(0, |id| id.index);
    let since = clock::now().checked_sub(net.fresh);
    if since.is_some_and(|since| net.lease.knows(term, *target, since, committed)) {
        return accepted;
    }
    let is_in_contact = || {
        let silence = net.lease.silence(term, *target);
        silence.is_some_and(|time| time < net.fresh + net.links.slack(*process).min(SLACK_MAX))
    };
    if late_heartbeat.is_empty() {
        late_heartbeat.spawn(send(PeerClient::new(net, *target, *process, Lane::Control), request));
        loop {
            match tokio::time::timeout(LATE_AFTER, late_heartbeat.join_next()).await {
                Ok(Some(Ok(answer))) => return answer,
                Err(_) if !is_in_contact() => {}
                _ => break,
            }
        }
    }
    if is_in_contact() { accepted } else { Err(unreachable(&PeerRefused::NoAnswer(*target))) }
}

async fn send(peer: PeerClient, request: AppendRequest) -> Answer {
    let link = peer.acquire(Lane::Control).await?;
    let answer = AppendStream::new(&peer, link, request, stream::empty()).next().await;
    answer.ok_or_else(|| unreachable(&PeerRefused::NoAnswer(peer.target)))?
}
