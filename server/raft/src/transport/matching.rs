//! Finds out which entries a follower already has, without sending it any data.
//!
//! openraft searches for the end of a follower's log by sending whole requests, which costs
//! megabytes at each step. After a lost connection it also resends entries that have already
//! arrived. So if a stream's first request is large, we probe the follower first and leave out the
//! entries that it has.
//!
//! Invariant: a probe is an ordinary AppendEntries without entries.

use crate::codec;
use crate::transport::links::Lane;
use crate::transport::peer::{ANSWER_TIMEOUT, PeerClient};
use crate::types::{AppendRequest, AppendResponse, CommandForm, Entry, LogId, Vote};
use futures_util::future::join_all;
use ogee_proto::data::Opcode;
use openraft::EntryPayload;
use smallvec::SmallVec;

/// The distance between two probes, in bytes of entries. It bounds how much data is resent to a
/// follower that already has it.
const STEP_BYTES: usize = 128 << 10;

/// Asks the follower whether it has an entry. `None` after an error or a timeout.
pub(super) async fn has(peer: &PeerClient, vote: Vote, entry: LogId) -> Option<bool> {
    let question =
        AppendRequest { vote, prev_log_id: Some(entry), entries: vec![], leader_commit: None };
    let message = codec::encode_append(question, None).remove(0).message;
    let link = peer.acquire(Lane::Log).await.ok()?;
    let reply = tokio::select! {
        biased;
        reply = link.call(Opcode::RaftAppend, &peer.head(message), SmallVec::new()) => reply,
        () = link.overdue(ANSWER_TIMEOUT) => return None,
    };
    match codec::decode_append_reply(peer.answer(reply).ok()?.op_header(), Some(&entry)).ok()? {
        AppendResponse::Success => Some(true),
        AppendResponse::Conflict => Some(false),
        _ => None,
    }
}

fn sent_bytes(peer: &PeerClient, entry: &Entry) -> usize {
    let EntryPayload::Normal(command) = &entry.payload else { return 0 };
    match &peer.net.bypass {
        Some(bypass) if command.form == CommandForm::Reference => {
            bypass.command_bytes(&command.bytes)
        }
        _ => command.bytes.len(),
    }
}

/// Probes the follower, and removes from `request` the entries that it already has. Returns `false`
/// if the follower lacks even the entry before the request, and so would refuse it.
pub(super) async fn skip_known(peer: &PeerClient, request: &mut AppendRequest) -> bool {
    let mut marks = vec![];
    let mut bytes = 0;
    for entry in &request.entries {
        bytes += sent_bytes(peer, entry);
        if bytes >= STEP_BYTES {
            marks.push(entry.log_id);
            bytes = 0;
        }
    }
    if marks.is_empty() {
        return true;
    }
    marks.splice(..0, request.prev_log_id);
    let answers = join_all(marks.iter().map(|mark| has(peer, request.vote, *mark))).await;
    let Some(last) = answers.iter().rposition(|has| *has == Some(true)) else {
        return request.prev_log_id.is_none() || answers[0].is_none();
    };
    request.entries.retain(|entry| entry.log_id.index > marks[last].index);
    request.prev_log_id = Some(marks[last]);
    true
}
