//! The coalesced heartbeat: one frame per peer and interval for all groups that this process leads.
//!
//! For each group and follower, openraft's own heartbeat costs a frame, a task wake-up and work in
//! both Raft cores. Here an idle group sends a line of 32 bytes instead. The follower checks it
//! against its core's metrics, resets its election timer and grants a lease
//! ([`crate::election::grants`]), all without waking the core. If the follower refuses, or is
//! behind the commit index, a real openraft heartbeat follows at once.
//!
//! Invariants:
//! - A follower grants a lease only if its core follows that term.
//! - The leader's lease starts when the frame was **sent**, which precedes any follower's lease
//!   grant.
//! - A leader sends no heartbeats if its core has stopped, lost its majority or is handing over.
//!
//! The leader's core still needs heartbeat replies, though less often.
//! `transport/core_heartbeat.rs` produces them locally for followers that have answered recently.
//! openraft's lease clock may then be ahead of ours. It only decides whether the leader accepts
//! proposals and keeps sending heartbeats, never whether it serves reads.

use crate::codec::{self, HEARTBEATS_MAX, Heartbeat};
use crate::poll_once;
use crate::replica::{HeartbeatAnswer, Replica, Replicas};
use crate::transport::links::{Lane, Links};
use ogee_common::clock;
use ogee_network::link::Responder;
use ogee_proto::data::{Opcode, Status};
use smallvec::SmallVec;
use std::collections::HashMap;
use std::sync::Arc;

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
    // If the peer is unreachable, skip this round. Its groups then fall back to openraft's own
    // heartbeats.
    let Ok(link) = links.acquire(peer, Lane::Control).await else { return };
    let heartbeats: Vec<Heartbeat> = lines.iter().map(|(_, heartbeat)| *heartbeat).collect();
    let message = codec::encode_heartbeats(&heartbeats);
    let sent = clock::now();
    let frame = match link.call(Opcode::RaftHeartbeat, &message, SmallVec::new()).await {
        Ok(frame) if Status::parse(frame.header.status) == Status::Ok => frame,
        _ => return,
    };
    let decode = |bytes: &[u8]| codec::decode_heartbeats_reply(bytes, lines.len());
    // The payload lists the followers that are behind the commit index. It needs no checksum,
    // because a wrong list only causes or delays an ordinary openraft heartbeat.
    let behind = decode(&frame.payload()).unwrap_or_default();
    let refused = match decode(frame.op_header()) {
        Ok(refused) => refused,
        Err(error) => {
            tracing::warn!(target: "datapath", peer, %error, "malformed answer to a heartbeat");
            return;
        }
    };
    if !refused.is_empty() {
        tracing::debug!(target: "controlpath", peer, lines = lines.len(), refused = refused.len(), "heartbeat refused");
    }
    for (position, (replica, heartbeat)) in (0..).zip(&lines) {
        if refused.binary_search(&position).is_err() {
            let Heartbeat { term, target, committed, .. } = *heartbeat;
            replica.full_followers.note_reply(target, frame.header.backpressure);
            if behind.binary_search(&position).is_err() {
                replica.lease.heartbeat_accepted(term, target, sent, committed);
                continue;
            }
            replica.lease.answered(term, target, sent);
        }
        replica.lease.refused(heartbeat.target);
        // Ignore a failure because the core's queue is full. The next coalesced heartbeat triggers
        // another attempt.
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
    let mut behind: Vec<u32> = Vec::new();
    // The reply has a single "disk is full" flag, because all replicas of this process share one
    // disk.
    let mut is_full = false;
    for (position, heartbeat) in (0..).zip(&heartbeats) {
        let replica = replicas.get(heartbeat.group).filter(|replica| !replica.ignores(from));
        is_full = is_full || replica.as_ref().is_some_and(|replica| replica.machine.room.is_full());
        match replica.map(|replica| replica.accept_heartbeat(heartbeat, now)) {
            Some(HeartbeatAnswer::Accepted) => {}
            Some(HeartbeatAnswer::Behind) => behind.push(position),
            Some(HeartbeatAnswer::Refused) | None => refused.push(position),
        }
    }
    let behind = codec::encode_heartbeats_reply(&behind);
    let refused = codec::encode_heartbeats_reply(&refused);
    responder.with_backpressure(is_full).send(Status::Ok, &refused, behind);
}
