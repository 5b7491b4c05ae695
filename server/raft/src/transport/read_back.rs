//! Sends entries that the log stores only by reference ([`crate::api::WalBypass`]).
//!
//! This happens only if the follower was offline or a new leader does not know its progress. The
//! data may be gigabytes, so the leader reads it back only if the follower lacks the last such
//! entry. Invariant: an entry whose data was overwritten is never sent. The first frame names it as
//! `prev` instead, which succeeds only if the follower has it
//! ([`crate::transport::append_stream`]).

use crate::codec::{self, AppendFrame};
use crate::transport::matching::has;
use crate::transport::peer::PeerClient;
use crate::types::{AppendRequest, Command, CommandForm, Entry, form_of};
use openraft::EntryPayload;
use smallvec::SmallVec;

fn is_reference(entry: &Entry) -> bool {
    form_of(entry) == Some(CommandForm::Reference)
}

/// Whether a request must go through [`whole`].
pub(crate) fn has_references(request: &AppendRequest) -> bool {
    request.entries.iter().any(is_reference)
}

/// Replaces references with whole commands, unless the follower has them or their data is gone.
pub(crate) async fn whole(peer: &PeerClient, mut request: AppendRequest) -> AppendRequest {
    let last = request.entries.iter().rfind(|entry| is_reference(entry));
    let Some(last) = last.map(|entry| entry.log_id) else { return request };
    if has(peer, request.vote, last).await == Some(true) {
        return request;
    }
    for entry in &mut request.entries {
        let (EntryPayload::Normal(command), Some(bypass)) = (&mut entry.payload, &peer.net.bypass)
        else {
            continue;
        };
        if command.form == CommandForm::Reference
            && let Some(found) = bypass.read_back(command.bytes.clone()).await
        {
            *command = Command::from(found);
        }
    }
    request
}

/// Encodes a request, omitting all entries up to and including the last reference.
pub(crate) fn frames_of(
    peer: &PeerClient,
    mut request: AppendRequest,
) -> SmallVec<[AppendFrame; 1]> {
    let bypass = peer.net.bypass.as_deref();
    let Some(last) = request.entries.iter().rposition(is_reference) else {
        return codec::encode_append(request, bypass);
    };
    let known = request.entries.drain(..=last).next_back().map(|entry| entry.log_id);
    request.prev_log_id = known;
    let mut frames = codec::encode_append(request, bypass);
    frames[0].asks_for = known.map(|id| id.index);
    frames[0].has_entries = true;
    frames
}
