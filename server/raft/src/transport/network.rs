//! openraft's network for one group. Each task and target has a [`PeerClient`]; all share
//! the connections.
//!
//! Invariants: each frame carries the target's id, so a request reaches the intended replica or
//! fails. Calls to a peer that is down fail immediately with `Unreachable`, and openraft retries
//! with backoff. openraft also applies the timeouts for votes.

use crate::codec::{self, CodecError, SnapshotHeader};
use crate::storage::machine::{MarkerSnapshot, SnapshotMarker};
use crate::transport::append_stream::AppendStream;
use crate::transport::core_heartbeat;
use crate::transport::links::Lane;
use crate::transport::matching;
use crate::transport::peer::{GroupNetwork, PeerClient, PeerRefused, unreachable};
use crate::types::{
    AppendRequest, AppendResponse, PeerNode, RpcError, TransferRequest, TransferResponse,
    TypeConfig, Vote, VoteRequest, VoteResponse,
};
use futures_util::{FutureExt, Stream, StreamExt, stream};
use ogee_common::clock;
use ogee_proto::data::{Opcode, Status};
use openraft::async_runtime::WatchReceiver as _;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::network::RPCOption;
use openraft::raft::{SnapshotResponse, StreamAppendResult};
use openraft::{
    ErrorSubject, ErrorVerb, OptionalSend, RaftNetworkFactory, RaftNetworkV2, StorageError,
};
use smallvec::SmallVec;
use std::future::ready;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Before sending a snapshot, the leader waits at most this long for its current log to be applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Replicas that are silent this long are not expected to help commit entries.
const SILENT: Duration = Duration::from_secs(1);
/// The pause before sending another snapshot to a follower that refused the last one because its
/// disk is full. It is long because each attempt costs the leader a checkpoint.
const NO_ROOM_PAUSE: Duration = Duration::from_secs(5);

type Result<T, E = RpcError> = std::result::Result<T, E>;
/// The replies to a stream of AppendEntries.
type Answers<'a> = BoxStream<'a, Result<StreamAppendResult<TypeConfig>>>;

impl RaftNetworkFactory<TypeConfig> for GroupNetwork {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &PeerNode) -> PeerClient {
        PeerClient::new(self, target, node.process, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &PeerNode) -> PeerClient {
        PeerClient::new(self, target, node.process, Lane::Control)
    }
}

fn decoded<T>(result: Result<T, CodecError>) -> Result<T> {
    result.map_err(|e| unreachable(&e))
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotMarker;

    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        option: RPCOption,
    ) -> Result<AppendResponse> {
        let requests = Box::pin(stream::once(ready(rpc)));
        let target = self.target;
        let mut answers = self.stream_append(requests, option).await?;
        match answers.next().await {
            Some(result) => Ok(AppendResponse::from(result?)),
            None => Err(unreachable(&PeerRefused::NoAnswer(target))),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<Answers<'s>>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            // Take the first request before connecting, because openraft applies its retry backoff
            // while it produces that request. Failing before this point would cause a busy loop
            // while the peer is down.
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed());
            };
            if self.lane == Lane::Control {
                return Ok(stream::once(core_heartbeat::answer(self, first)).boxed());
            }
            if self.is_refusing.load(Ordering::Relaxed) {
                // The follower refused the last entries. Pause, so that resending them in vain does
                // not saturate a slow link.
                tokio::time::sleep(self.net.links.slack(self.process).min(NO_ROOM_PAUSE)).await;
            }
            let link = self.acquire(Lane::Log).await?;
            let mut first = self.without_installed(first);
            if !matching::skip_known(self, &mut first).await {
                // The follower lacks `prev`. Send the request without entries to get the conflict
                // reply, which ends the stream.
                first.entries.clear();
                return Ok(AppendStream::new(self, link, first, stream::empty()).boxed());
            }
            Ok(AppendStream::new(self, link, first, input).boxed())
        })
    }

    async fn vote(&mut self, rpc: VoteRequest, _option: RPCOption) -> Result<VoteResponse> {
        // Start connecting the log lane now, because the winner of the election needs it at once.
        let _ = self.acquire(Lane::Log).now_or_never();
        let frame = self.ask(Lane::Control, Opcode::RaftVote, codec::encode_vote(&rpc)).await?;
        decoded(codec::decode_vote_reply(frame.op_header()))
    }

    async fn pre_vote(&mut self, rpc: VoteRequest, _option: RPCOption) -> Result<VoteResponse> {
        let frame = self.ask(Lane::Control, Opcode::RaftPreVote, codec::encode_vote(&rpc)).await?;
        let reply = decoded(codec::decode_vote_reply(frame.op_header()))?;
        self.net.timer.probed(reply.vote_granted);
        Ok(reply)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        _snapshot: MarkerSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            result = self.catch_up(vote) => result,
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferRequest,
        _option: RPCOption,
    ) -> Result<TransferResponse> {
        let frame = self.ask(Lane::Log, Opcode::RaftTransfer, codec::encode_transfer(&req)).await?;
        decoded(codec::decode_transfer_reply(frame.op_header()))
    }
}

impl PeerClient {
    /// Waits until the leader has applied its current log, so that the snapshot covers those
    /// entries. Large commands from before the catch-up are stored only as references, and may
    /// become impossible to send. Gives up if there is no majority without the receiver, because
    /// nothing can be applied then. The receiver may then need a second snapshot.
    async fn wait_until_applied(&self) {
        let Some(mut core) = self.net.published.get().cloned() else { return };
        match &self.net.proposals {
            Some(proposals) => _ = proposals.sync_core(),
            None => self.net.lazy.end(),
        }
        let last = core.borrow_watched().last_log_index;
        let begun = clock::now();
        loop {
            let now = clock::now();
            let until = {
                let metrics = core.borrow_watched();
                if metrics.last_applied.map(|id| id.index) >= last {
                    return;
                }
                let configs = metrics.membership_config.get_joint_config();
                let me = (metrics.current_term, self.net.replica);
                let held = self.net.lease.held_without(Some(self.target), me, configs, now);
                (held.map_or(begun, |at| at.max(begun)) + SILENT).min(begun + APPLY_TIMEOUT)
            };
            // After a timeout, check again: new replies may have extended the deadline.
            let changed =
                tokio::time::timeout(until.saturating_duration_since(now), core.changed());
            if now >= until || matches!(changed.await, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Sends snapshots until the follower can continue from the log. If installs are incremental,
    /// the log keeps nothing extra during the first one, which may take hours. The follower tracks
    /// new writes during that install, so the second one is short.
    async fn catch_up(
        &self,
        vote: Vote,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.acquire(Lane::Log).await?;
        let applied = || self.net.machine.applied_prefix().index();
        let before = applied();
        let first = match self.net.machine.installs_changes_only {
            true => Some(self.send_snapshot(vote).await?),
            false => None,
        };
        let _sending = self.net.catch_up.begin();
        if let Some(reply) = first.filter(|reply| reply.vote > vote || applied() == before) {
            return Ok(reply);
        }
        self.wait_until_applied().await;
        self.send_snapshot(vote).await
    }

    /// Sends a fresh manifest and waits, maybe for hours, until it is installed. openraft's
    /// snapshot is only a marker: by the time it is sent the state machine may have a later one.
    async fn send_snapshot(
        &self,
        vote: Vote,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let link = self.acquire(Lane::Log).await?;
        let snapshot = self.net.machine.snapshot().await.map_err(|e| {
            StorageError::from_io_error(ErrorSubject::StateMachine, ErrorVerb::Read, e)
        })?;
        let sender_process = self.net.links.process();
        let sender_replica = self.net.replica;
        let head = SnapshotHeader { vote, sender_process, sender_replica };
        let Some(frames) = head.encode(&snapshot) else {
            return Err(ReplicationClosed::new("the state machine has nothing to send").into());
        };
        let bytes = snapshot.manifest.len();
        tracing::info!(
            target: "controlpath",
            group = self.net.group,
            to = self.target,
            manifest_bytes = bytes,
            "sending raft snapshot"
        );
        let mut theirs = vote;
        for (message, part) in frames {
            let payload = SmallVec::from_iter([part]);
            let result = link.call(Opcode::RaftSnapshot, &self.head(message), payload).await;
            if result.as_ref().is_ok_and(|reply| reply.header.status == Status::NoSpace.code()) {
                tokio::time::sleep(NO_ROOM_PAUSE).await;
            }
            theirs = decoded(codec::decode_vote_only(self.answer(result)?.op_header()))?;
            if theirs > vote {
                break;
            }
        }
        if let Some(pos) = snapshot.applied.pos.filter(|_| theirs == vote) {
            self.net.catch_up.note_installed(self.target, vote.leader_id.term, pos.index);
        }
        Ok(SnapshotResponse::new(theirs))
    }
}
