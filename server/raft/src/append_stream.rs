//! Sends a leader's entries to one follower, and counts its replies.
//!
//! openraft's replication task reads new entries from the log's cache and feeds them to this
//! stream. [`RAFT_PIPELINE_FRAMES_MAX`] and [`RAFT_PIPELINE_BYTES_MAX`] bound what is in flight.
//!
//! Invariants: frames are sent in request order, and the follower passes them to its Raft in that
//! order ([`crate::inbound`]). Replies are yielded in frame order. The first error ends the stream.
//!
//! A large request is split into several frames, each with its own reply. openraft allows this
//! because a reply only says how far the logs match. Entries stored by reference first go through
//! [`crate::recall`]. Each reply costs openraft's core a loop iteration. So a reply that the core
//! does not need for a commit is held back, in case the next one supersedes it. A follower whose
//! reply comes after the commit trails ([`crate::trailing`]).

use crate::codec::{self, AppendFrame};
use crate::links::LiveLink;
use crate::network::{GroupNetwork, PeerClient, PeerRefused, unreachable};
use crate::recall;
use crate::trailing::{ROUND, fills_round};
use crate::types::{AppendRequest, AppendResponse, RpcError, TypeConfig};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, StreamExt};
use ogee_common::clock::{self, Instant};
use ogee_common::id::Term;
use ogee_common::limits::{RAFT_PIPELINE_BYTES_MAX, RAFT_PIPELINE_FRAMES_MAX};
use ogee_proto::data::{Frame, Opcode, Status};
use ogee_proto::link::LinkError;
use openraft::errors::Timeout;
use openraft::raft::StreamAppendResult;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// A slower reply makes the connection suspect. Followers flush before they reply, so this is far
/// longer than a slow flush.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a commit update waits for entries to piggyback on. Under light load this saves one
/// round trip per write and follower. The only cost is that followers apply slightly later.
const COMMIT_HOLD: Duration = Duration::from_millis(20);

/// How long to hold back a reply that no commit is waiting for.
const ANSWER_HOLD: Duration = Duration::from_millis(100);

type Answer = BoxFuture<'static, Result<Frame, LinkError>>;
type Item = Result<StreamAppendResult<TypeConfig>, RpcError>;
type Timer = Pin<Box<tokio::time::Sleep>>;

/// Arms `timer` unless it is running. Ready when it fires, which also disarms it.
fn poll_after(timer: &mut Option<Timer>, after: Duration, cx: &mut Context<'_>) -> Poll<()> {
    ready!(timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(after))).as_mut().poll(cx));
    *timer = None;
    Poll::Ready(())
}

struct InFlightFrame {
    answer: Answer,
    sent: Instant,
    frame: AppendFrame,
}

/// The stream of answers.
pub(crate) struct AppendStream<'a, S> {
    peer: &'a PeerClient,
    live: LiveLink,
    /// `None` once it has ended.
    requests: Option<S>,
    /// A request whose entries are being read back.
    recalled: Option<BoxFuture<'a, AppendRequest>>,
    /// Frames of the last request that wait for room.
    waiting: SmallVec<[AppendFrame; 1]>,
    /// The last reply to entries came after their commit.
    is_trailing: bool,
    /// The round that `waiting` waits for, and its latest end. Meanwhile openraft collects further
    /// entries into its next request.
    round: Option<(u64, Timer)>,
    /// A frame that only updates the commit index. The first frame of a stream is never held, so
    /// heartbeats are not delayed.
    held: Option<AppendFrame>,
    hold_timer: Option<Timer>,
    under_way: VecDeque<InFlightFrame>,
    under_way_bytes: usize,
    timer: Option<Timer>,
    /// The last answer, if no commit waits for it.
    spare: Option<Item>,
    /// The frames and bytes that `spare` stands for.
    spare_frames: usize,
    spare_bytes: usize,
    /// `spare` is released when this round ends early.
    spare_round: u64,
    spare_timer: Option<Timer>,
    /// A reply that followed `spare` but does not supersede it.
    next: Option<Item>,
    failed: bool,
}

impl<'a, S> AppendStream<'a, S>
where
    S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
{
    /// Sends entries that openraft's replication task has read from the log. `receive` in
    /// `deferred.rs` takes them on the follower. `take_reply` passes its reply to `count_copy`.
    fn send(&mut self, mut frame: AppendFrame) {
        let payload = frame.payload.clone();
        let head = self.peer.head(std::mem::take(&mut frame.message));
        let sent = clock::now();
        let answer = Box::pin(self.live.call(Opcode::RaftAppend, &head, payload));
        self.under_way_bytes += frame.payload_bytes;
        self.under_way.push_back(InFlightFrame { answer, sent, frame });
    }

    pub(crate) fn new(
        peer: &'a PeerClient,
        live: LiveLink,
        first: AppendRequest,
        requests: S,
    ) -> Self {
        let (recalled, waiting) = if recall::has_references(&first) {
            (Some(recall::whole(peer, first).boxed()), SmallVec::new())
        } else {
            (None, recall::frames_of(peer, first))
        };
        Self {
            peer,
            live,
            requests: Some(requests),
            recalled,
            waiting,
            is_trailing: false,
            round: None,
            held: None,
            hold_timer: None,
            under_way: VecDeque::new(),
            under_way_bytes: 0,
            timer: None,
            spare: None,
            spare_frames: 0,
            spare_bytes: 0,
            spare_round: 0,
            spare_timer: None,
            next: None,
            failed: false,
        }
    }

    fn has_room(&self) -> bool {
        self.under_way.len() < RAFT_PIPELINE_FRAMES_MAX
            && (self.under_way.is_empty() || self.under_way_bytes < RAFT_PIPELINE_BYTES_MAX)
    }

    fn queue(&mut self, request: AppendRequest) {
        let entries = request.entries.len();
        self.waiting = recall::frames_of(self.peer, request);
        let bytes = self.waiting.iter().map(|frame| frame.payload_bytes).sum();
        let is_small = entries > 0 && !fills_round(entries, bytes);
        if self.is_trailing && is_small && self.peer.net.trailing.may_trail() {
            let end = tokio::time::sleep_until(self.peer.net.links.next_multiple(ROUND));
            self.round = Some((self.peer.net.trailing.join(), Box::pin(end)));
        }
        // This request supersedes any held frame. openraft does not need a reply to each request.
        self.held = if self.waiting.iter().any(|frame| frame.has_entries) {
            None
        } else {
            self.waiting.pop()
        };
    }

    /// Sends openraft's pending requests while the pipeline has room.
    fn pump(&mut self, cx: &mut Context<'_>) {
        while self.has_room() {
            if let Some((number, end)) = &mut self.round {
                let ended = self.peer.net.trailing.poll_ended(*number, cx);
                if ended.is_pending() && end.as_mut().poll(cx).is_pending() {
                    return;
                }
                self.round = None;
                self.is_trailing = false;
            }
            if !self.waiting.is_empty() {
                let frame = self.waiting.remove(0);
                self.send(frame);
                continue;
            }
            if let Some(recalled) = &mut self.recalled {
                let Poll::Ready(request) = recalled.as_mut().poll(cx) else { return };
                self.recalled = None;
                self.queue(request);
                continue;
            }
            let Some(requests) = &mut self.requests else { return };
            match requests.poll_next_unpin(cx) {
                Poll::Ready(Some(request)) if recall::has_references(&request) => {
                    self.recalled = Some(recall::whole(self.peer, request).boxed())
                }
                Poll::Ready(Some(request)) => self.queue(request),
                Poll::Ready(None) => {
                    self.requests = None;
                    self.waiting.extend(self.held.take());
                }
                Poll::Pending => {
                    if self.poll_hold(cx).is_pending() {
                        return;
                    }
                    self.waiting.extend(self.held.take());
                }
            }
        }
    }

    /// Ready when the held frame is due. The timer keeps running if the frame is superseded, so it
    /// is armed at most once per [`COMMIT_HOLD`].
    fn poll_hold(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.held.is_none() {
            return Poll::Pending;
        }
        poll_after(&mut self.hold_timer, COMMIT_HOLD, cx)
    }

    fn finish(&self, done: &InFlightFrame, result: Result<Frame, LinkError>) -> Item {
        if result.as_ref().is_ok_and(|reply| reply.header.status == Status::PayloadChecksum.code())
            && let (Some(placer), Some(last)) = (&self.peer.net.placer, done.frame.last)
        {
            done.frame.payload.iter().for_each(|command| placer.refused(last.index, command));
        }
        let frame = self.peer.answer(result)?;
        let reply = codec::decode_append_reply(frame.op_header(), done.frame.prev.as_ref())
            .map_err(|e| unreachable(&e))?;
        if !matches!(reply, AppendResponse::HigherVote(_)) {
            self.peer.net.lease.answered(done.frame.term, self.peer.target, done.sent);
        }
        if let (AppendResponse::Conflict, Some(index)) = (&reply, done.frame.asks_for) {
            self.peer.net.gone.fetch_max(index, Ordering::Relaxed);
            return Err(unreachable(&PeerRefused::Gone { target: self.peer.target, index }));
        }
        if let (AppendResponse::Conflict, Some(prev)) = (&reply, &done.frame.prev) {
            self.peer.refused(done.frame.term, prev, done.sent);
        }
        Ok(reply.into_stream_result(done.frame.prev, done.frame.last))
    }

    /// Ready when the oldest frame in flight times out. The timer is rearmed only when it fires.
    fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let Some(first) = self.under_way.front() else { return Poll::Pending };
            let deadline = first.sent + ANSWER_TIMEOUT;
            let timer =
                self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
            ready!(timer.as_mut().poll(cx));
            if clock::now() >= deadline {
                return Poll::Ready(());
            }
            self.timer = None;
        }
    }

    /// Handles a reply, and decides whether the follower trails. Returns whether the reply is
    /// spare: the core can do without it for now.
    fn take_reply(&mut self, frame: &AppendFrame, item: &Item) -> bool {
        let Ok(Ok(Some(matching))) = item else { return false };
        let GroupNetwork { proposals, trailing, .. } = &self.peer.net;
        let mut is_spare = self.peer.is_committed(matching);
        if frame.has_entries {
            self.is_trailing = is_spare || proposals.committed() >= matching.index;
            // The next commit may need this follower too.
            self.round.take_if(|_| !self.is_trailing);
            let term = Term(frame.term);
            let first = frame.prev.map_or(0, |prev| prev.index + 1);
            proposals.count_copy(self.peer.target, term, matching.index);
            is_spare |=
                proposals.commits_alone(term, &(first..=matching.index)) && !trailing.is_in_step();
        }
        if self.spare.is_none() {
            self.spare_frames = 0;
            self.spare_bytes = 0;
            self.spare_round = trailing.current();
        }
        self.spare_frames += 1;
        self.spare_bytes += frame.payload_bytes;
        // Never hold back the last reply of a stream.
        let goes_on =
            self.requests.is_some() || !self.under_way.is_empty() || !self.waiting.is_empty();
        is_spare && goes_on && !fills_round(self.spare_frames, self.spare_bytes)
    }

    /// Ready when `spare` is due. The timer is armed at most once per [`ANSWER_HOLD`].
    fn poll_spare(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        if self.spare.is_none() {
            return Poll::Pending;
        }
        if self.peer.net.trailing.poll_ended(self.spare_round, cx).is_pending() {
            ready!(poll_after(&mut self.spare_timer, ANSWER_HOLD, cx));
        }
        Poll::Ready(self.spare.take())
    }

    fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        if let Some(next) = self.next.take() {
            return Poll::Ready(Some(next));
        }
        if self.failed {
            return Poll::Ready(None);
        }
        loop {
            self.pump(cx);
            let Some(first) = self.under_way.front_mut() else {
                return if self.requests.is_none() {
                    Poll::Ready(self.spare.take())
                } else {
                    self.poll_spare(cx)
                };
            };
            let Poll::Ready(result) = first.answer.as_mut().poll(cx) else { break };
            let done = self.under_way.pop_front().expect("it has just been polled");
            self.under_way_bytes -= done.frame.payload_bytes;
            let item = self.finish(&done, result);
            self.failed = item.is_err();
            if self.take_reply(&done.frame, &item) {
                self.spare = Some(item);
                continue;
            }
            let spare = self.spare.take();
            if spare.is_some() && !matches!(item, Ok(Ok(_))) {
                self.next = Some(item);
                return Poll::Ready(spare);
            }
            return Poll::Ready(Some(item));
        }
        if let Poll::Ready(spare) = self.poll_spare(cx) {
            return Poll::Ready(spare);
        }
        ready!(self.poll_timeout(cx));
        self.failed = true;
        self.peer.net.links.suspect(&self.live);
        let timeout = Timeout {
            action: openraft::RPCTypes::AppendEntries,
            id: self.peer.net.replica,
            target: self.peer.target,
            timeout: ANSWER_TIMEOUT,
        };
        self.next = Some(Err(RpcError::Timeout(timeout)));
        Poll::Ready(self.spare.take().or_else(|| self.next.take()))
    }
}

impl<S> Stream for AppendStream<'_, S>
where
    S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
{
    type Item = Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        self.get_mut().poll_item(cx)
    }
}
