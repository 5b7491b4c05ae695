//! The coalesced heartbeat: one frame per peer and interval for all groups that this process leads.
//!
//! For each group and follower, openraft's own heartbeat costs a frame, a task wake-up and work in
//! both Raft cores. Here an idle group sends a line of 32 bytes instead. The follower checks it
//! against its core's metrics, resets its election timer and grants a lease
//! ([`crate::election::grants`]), all without waking the core. A refused heartbeat triggers a real
//! openraft heartbeat at once.
//!
//! Invariants:
//! - A follower accepts a heartbeat only if its core follows that term and has reached its commit
//!   index.
//! - The leader's lease starts when the frame was **sent**, which precedes any follower's lease
//!   grant.
//! - A leader sends no heartbeats if its core has stopped, lost its majority or is handing over.
//!
//! The leader's core still needs heartbeat replies, though less often.
//! [`crate::transport::network`] produces them locally for followers that accepted a heartbeat
//! recently. openraft's lease clock may then be ahead of ours by the age of that line. It only
//! decides whether the leader accepts proposals and keeps sending heartbeats, never whether it
//! serves reads.

use crate::codec::{self, HEARTBEATS_MAX, Heartbeat};
use crate::poll_once;
use crate::replica::{Replica, Replicas};
use crate::transport::links::Links;
use ogee_common::clock;
use ogee_proto::data::{Opcode, Status};
use ogee_proto::link::Responder;
use smallvec::SmallVec;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// A slower reply makes the connection suspect. This also bounds the frames in flight.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

type OutgoingHeartbeat = (Arc<Replica>, Heartbeat);

/// Sends the heartbeats of all leaders in this process.
pub(crate) fn send(replicas: &Replicas, links: &Arc<Links>) {
    let mut lines: HashMap<u32, Vec<OutgoingHeartbeat>> = HashMap::new();
    replicas.for_each(|replica| {
        replica.heartbeats(|peer, heartbeat| {
            lines.entry(peer).or_default().push((replica.clone(), heartbeat))
        });
    });
    for (peer, mut rest) in lines {
        while !rest.is_empty() {
            let more = rest.split_off(rest.len().min(HEARTBEATS_MAX));
            tokio::spawn(exchange(links.clone(), peer, rest));
            rest = more;
        }
    }
}

async fn exchange(links: Arc<Links>, peer: u32, lines: Vec<OutgoingHeartbeat>) {
    // If the peer is down, openraft falls back to its own heartbeats.
    let Ok(live) = links.acquire(peer).await else { return };
    let heartbeats: Vec<Heartbeat> = lines.iter().map(|(_, heartbeat)| *heartbeat).collect();
    let message = codec::encode_heartbeats(&heartbeats);
    let sent = clock::now();
    let call = live.call(Opcode::RaftHeartbeat, &message, SmallVec::new());
    let frame = match tokio::time::timeout(ANSWER_TIMEOUT, call).await {
        Ok(Ok(frame)) if Status::parse(frame.header.status) == Status::Ok => frame,
        Ok(_) => return,
        Err(_) => return links.suspect(&live),
    };
    let refused = match codec::decode_heartbeats_reply(frame.op_header(), lines.len()) {
        Ok(refused) => refused,
        Err(error) => {
            tracing::warn!(target: "datapath", peer, %error, "malformed answer to a heartbeat");
            return;
        }
    };
    if !refused.is_empty() {
        tracing::debug!(target: "controlpath", peer, lines = lines.len(), refused = refused.len(), "heartbeat refused");
    }
    let mut refused = refused.into_iter().peekable();
    for (position, (replica, heartbeat)) in lines.iter().enumerate() {
        if refused.next_if(|at| *at as usize == position).is_none() {
            replica.lease.heartbeat_accepted(
                heartbeat.term,
                heartbeat.target,
                sent,
                heartbeat.committed,
            );
            continue;
        }
        replica.lease.refused(heartbeat.target);
        // If the core is busy, the next heartbeat retries.
        let _ = poll_once::ready(replica.raft.trigger().heartbeat());
    }
}

/// Answers the heartbeat frame of another process.
pub(crate) fn receive(replicas: &Replicas, from: u32, message: &[u8], responder: Responder) {
    let heartbeats = match codec::decode_heartbeats(message) {
        Ok(heartbeats) => heartbeats,
        Err(error) => {
            tracing::warn!(target: "datapath", %error, "malformed heartbeat");
            return responder.bad_request(&error);
        }
    };
    let now = clock::now();
    let mut refused: Vec<u32> = Vec::new();
    for (position, heartbeat) in (0..).zip(&heartbeats) {
        if !replicas.get(heartbeat.group).is_some_and(|replica| {
            !replica.ignores(from) && replica.accept_heartbeat(heartbeat, now)
        }) {
            refused.push(position);
        }
    }
    responder.send(Status::Ok, &codec::encode_heartbeats_reply(&refused), bytes::Bytes::new());
}
