//! The shared heartbeat: one frame per peer and interval for all groups that this process leads.
//!
//! For each group and follower, openraft's own heartbeat costs a frame, a task wake-up and work in
//! both Raft cores. Here an idle group sends a 32-byte *beat* instead. The follower checks it
//! against its core's metrics, resets its election timer and promises a lease ([`crate::promise`]),
//! all without waking the core. A refused beat triggers a real openraft heartbeat at once.
//!
//! Invariants:
//! - A follower accepts a beat only if its core follows that term and has reached its commit index.
//! - The leader's lease starts when the frame was **sent**, which precedes any follower's promise.
//! - A leader sends no beats if its core has stopped, lost its majority or is handing over.
//!
//! The leader's core still needs heartbeat replies, though less often. [`crate::network`] produces
//! them locally for followers that accepted a beat recently. openraft's lease clock may then be
//! ahead of ours by the age of that beat. It only decides whether the leader accepts proposals and
//! keeps sending heartbeats, never whether it serves reads.

use crate::codec::{self, BEATS_MAX, Beat};
use crate::links::Links;
use crate::poll_once;
use crate::process::RaftProcess;
use crate::replica::Replica;
use ogee_common::clock;
use ogee_proto::data::{Opcode, Status};
use ogee_proto::link::Responder;
use smallvec::SmallVec;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// A slower reply makes the connection suspect. This also bounds the frames in flight.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

type OutgoingBeat = (Arc<Replica>, Beat);

/// Sends the beats of all leaders in this process.
pub(crate) fn send(process: &RaftProcess) {
    let mut lines: HashMap<u32, Vec<OutgoingBeat>> = HashMap::new();
    process.for_each(|replica| {
        replica.beats(|peer, beat| lines.entry(peer).or_default().push((replica.clone(), beat)));
    });
    for (peer, mut rest) in lines {
        while !rest.is_empty() {
            let more = rest.split_off(rest.len().min(BEATS_MAX));
            tokio::spawn(exchange(process.links().clone(), peer, rest));
            rest = more;
        }
    }
}

async fn exchange(links: Arc<Links>, peer: u32, lines: Vec<OutgoingBeat>) {
    // If the peer is down, openraft falls back to its own heartbeats.
    let Ok(live) = links.acquire(peer).await else { return };
    let beats: Vec<Beat> = lines.iter().map(|(_, beat)| *beat).collect();
    let message = codec::encode_beats(&beats);
    let sent = clock::now();
    let call = live.call(Opcode::RaftHeartbeat, &message, SmallVec::new());
    let frame = match tokio::time::timeout(ANSWER_TIMEOUT, call).await {
        Ok(Ok(frame)) if Status::parse(frame.header.status) == Status::Ok => frame,
        Ok(_) => return,
        Err(_) => return links.suspect(&live),
    };
    let refused = match codec::decode_beats_reply(frame.op_header(), lines.len()) {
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
    for (place, (replica, beat)) in lines.iter().enumerate() {
        if refused.next_if(|at| *at as usize == place).is_none() {
            replica.lease.beaten(beat.term, beat.target, sent, beat.committed);
            continue;
        }
        replica.lease.refused(beat.target);
        // If the core is busy, the next beat retries.
        let _ = poll_once::ready(replica.raft.trigger().heartbeat());
    }
}

/// Answers the heartbeat frame of another process.
pub(crate) fn receive(process: &RaftProcess, message: &[u8], responder: Responder) {
    let beats = match codec::decode_beats(message) {
        Ok(beats) => beats,
        Err(error) => {
            tracing::warn!(target: "datapath", %error, "malformed heartbeat");
            return responder.bad_request(&error);
        }
    };
    let now = clock::now();
    let mut refused: Vec<u32> = Vec::new();
    for (place, beat) in (0..).zip(&beats) {
        if !process.replica(beat.group).is_some_and(|replica| replica.beaten(beat, now)) {
            refused.push(place);
        }
    }
    responder.send(Status::Ok, &codec::encode_beats_reply(&refused), bytes::Bytes::new());
}
