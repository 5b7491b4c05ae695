//! Sends a leader's entries to one follower, and counts its replies.
//!
//! openraft's replication task reads new entries from the log's cache and feeds them to this
//! stream. `RAFT_PIPELINE_FRAMES_MAX` and `RAFT_PIPELINE_BYTES_MAX` bound what is in flight.
//!
//! Invariants: frames are sent in request order, and the follower passes them to its Raft in that
//! order ([`crate::inbound`]). Replies are yielded in frame order. The first error ends the stream.
//! A slow follower does not end the stream, unless it still needs entries that the leader wants to
//! purge.
//!
//! A large request is split into several frames, each with its own reply. openraft allows this
//! because a reply only says how far the logs match. Entries stored by reference first go through
//! [`crate::transport::read_back`]. Each reply costs openraft's core a loop iteration. So a reply
//! that the core does not need for a commit is held back, in case the next one supersedes it. A
//! follower whose reply comes after the commit gets its entries lazily ([`crate::steady::lazy`]).

use crate::codec::{self, AppendFrame};
use crate::steady::lazy::{BATCH_INTERVAL, fills_batch};
use crate::transport::peer::{ANSWER_TIMEOUT, GroupNetwork, PeerClient, PeerRefused, unreachable};
use crate::transport::read_back;
use crate::types::{AppendRequest, AppendResponse, RpcError, TypeConfig};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, StreamExt};
use ogee_common::clock::{self, Instant};
use ogee_common::id::Term;
use ogee_network::link::{Link, LinkError};
use ogee_proto::data::{Frame, Opcode, Status};
use openraft::errors::Timeout;
use openraft::raft::StreamAppendResult;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// The most AppendEntries frames in flight to one follower of one group. Further entries wait in
/// the log.
const RAFT_PIPELINE_FRAMES_MAX: usize = 16;
/// Entry payload bytes in flight to one follower of one group. One frame may exceed the limit.
const RAFT_PIPELINE_BYTES_MAX: usize = 16 << 20;
/// Replaces `RAFT_PIPELINE_BYTES_MAX` for a learner that is catching up with a sole voter. It is
/// lower because other groups share the connection, and may already need that peer for their
/// commits.
const LEARNER_PIPELINE_BYTES_MAX: usize = 1 << 20;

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
    link: Link,
    /// The requests from openraft. `None` once that stream has ended.
    requests: Option<S>,
    /// A request that is waiting for the data of its large entries, which bypassed the log, to be
    /// read back from the store.
    reading_back: Option<BoxFuture<'a, AppendRequest>>,
    /// Frames of the last request that wait for room.
    waiting: SmallVec<[AppendFrame; 1]>,
    /// Whether this follower's last acknowledgement arrived after the entries were already
    /// committed. If so, its next entries may be delayed and batched.
    is_lazy: bool,
    /// While the frames in `waiting` are delayed for batching: the number of the batch interval,
    /// and a timer for its end. Meanwhile openraft collects further entries into its next request.
    interval: Option<(u64, Timer)>,
    /// A frame that only updates the commit index, and is held back in case new entries can carry
    /// the update instead. The first frame of a stream is never held, so heartbeats are not
    /// delayed.
    held: Option<AppendFrame>,
    hold_timer: Option<Timer>,
    in_flight: VecDeque<InFlightFrame>,
    in_flight_bytes: usize,
    timer: Option<Timer>,
    /// The follower's last reply, if it is being held back from openraft's core because no commit
    /// depends on it. The next reply may replace it.
    coalesced: Option<Item>,
    /// The frames and bytes that `coalesced` stands for.
    coalesced_frames: usize,
    coalesced_bytes: usize,
    /// The batch interval in which `coalesced` was held back. If that interval ends early, the
    /// reply is released at once.
    coalesced_interval: u64,
    coalesced_timer: Option<Timer>,
    /// A reply that followed `coalesced` but does not supersede it.
    next: Option<Item>,
    failed: bool,
}

impl<'a, S> AppendStream<'a, S>
where
    S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
{
    /// Sends entries that openraft's replication task has read from the log.
    fn send(&mut self, mut frame: AppendFrame) {
        assert!(self.in_flight.len() < RAFT_PIPELINE_FRAMES_MAX, "the pipeline is bounded");
        assert!(!self.failed, "the first error ends the stream");
        let payload = frame.payload.clone();
        let head = self.peer.head(std::mem::take(&mut frame.message));
        let sent = clock::now();
        let is_needed = self.peer.net.full_followers.needs(|id| id == self.peer.target);
        let opcode = if is_needed { Opcode::RaftAppendToReserve } else { Opcode::RaftAppend };
        let answer = Box::pin(self.link.call(opcode, &head, payload));
        self.in_flight_bytes += frame.payload_bytes;
        self.in_flight.push_back(InFlightFrame { answer, sent, frame });
    }

    pub(crate) fn new(peer: &'a PeerClient, link: Link, first: AppendRequest, requests: S) -> Self {
        let (reading_back, waiting) = if read_back::has_references(&first) {
            (Some(read_back::whole(peer, first).boxed()), SmallVec::new())
        } else {
            (None, read_back::frames_of(peer, first))
        };
        Self {
            peer,
            link,
            requests: Some(requests),
            reading_back,
            waiting,
            is_lazy: false,
            interval: None,
            held: None,
            hold_timer: None,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            timer: None,
            coalesced: None,
            coalesced_frames: 0,
            coalesced_bytes: 0,
            coalesced_interval: 0,
            coalesced_timer: None,
            next: None,
            failed: false,
        }
    }

    fn has_room(&self) -> bool {
        let bytes_max = match self.peer.net.catch_up.pace.is_on() {
            true => LEARNER_PIPELINE_BYTES_MAX,
            false => RAFT_PIPELINE_BYTES_MAX,
        };
        self.in_flight.is_empty()
            || (self.in_flight.len() < RAFT_PIPELINE_FRAMES_MAX
                && self.in_flight_bytes < bytes_max
                && !self.peer.is_refusing.load(Ordering::Relaxed))
    }

    fn queue(&mut self, request: AppendRequest) {
        let entries = request.entries.len();
        self.waiting = read_back::frames_of(self.peer, request);
        let bytes = self.waiting.iter().map(|frame| frame.payload_bytes).sum();
        let is_small = entries > 0 && !fills_batch(entries, bytes);
        if self.is_lazy && is_small && self.peer.net.lazy.may_delay() {
            let end = tokio::time::sleep_until(self.peer.net.links.next_multiple(BATCH_INTERVAL));
            self.interval = Some((self.peer.net.lazy.join(), Box::pin(end)));
        }
        // This request supersedes any held frame. openraft does not need a reply to each request.
        let has_entries = self.waiting.iter().any(|frame| frame.has_entries);
        self.held =
            if has_entries || !self.peer.net.lazy_replication { None } else { self.waiting.pop() };
    }

    /// Sends openraft's pending requests while the pipeline has room.
    fn pump(&mut self, cx: &mut Context<'_>) {
        while self.has_room() {
            if let Some((number, end)) = &mut self.interval {
                let ended = self.peer.net.lazy.poll_ended(*number, cx);
                if ended.is_pending() && end.as_mut().poll(cx).is_pending() {
                    return;
                }
                self.interval = None;
                self.is_lazy = false;
            }
            if !self.waiting.is_empty() {
                let frame = self.waiting.remove(0);
                self.send(frame);
                continue;
            }
            if let Some(reading_back) = &mut self.reading_back {
                let Poll::Ready(request) = reading_back.as_mut().poll(cx) else { return };
                self.reading_back = None;
                self.queue(request);
                continue;
            }
            let Some(requests) = &mut self.requests else { return };
            let polled = requests.poll_next_unpin(cx);
            match polled.map(|next| next.map(|request| self.peer.without_installed(request))) {
                Poll::Ready(Some(request)) if read_back::has_references(&request) => {
                    self.reading_back = Some(read_back::whole(self.peer, request).boxed())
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
        if self.peer.net.lazy.poll_in_step(cx).is_ready() {
            return Poll::Ready(());
        }
        poll_after(&mut self.hold_timer, COMMIT_HOLD, cx)
    }

    fn finish(&self, done: &InFlightFrame, result: Result<Frame, LinkError>) -> Item {
        if result.as_ref().is_ok_and(|reply| reply.header.status == Status::PayloadChecksum.code())
            && let (Some(bypass), Some(last)) = (&self.peer.net.bypass, done.frame.last)
        {
            done.frame.payload.iter().for_each(|command| bypass.refused(last.index, command));
        }
        if let (Ok(reply), true) = (&result, done.frame.has_entries) {
            self.peer
                .is_refusing
                .store(reply.header.status != Status::Ok.code(), Ordering::Relaxed);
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

    /// Ready when a frame has gone unanswered for too long and the leader wants to purge its
    /// entries. The stream must then fail, because openraft does not purge entries that an open
    /// stream may still need.
    fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let Some(first) = self.in_flight.front() else { return Poll::Pending };
            ready!(poll_after(&mut self.timer, ANSWER_TIMEOUT / 3, cx));
            let prev = first.frame.prev.map_or(0, |prev| prev.index);
            if first.sent.elapsed() >= ANSWER_TIMEOUT && prev < self.peer.net.catch_up.purge_goal()
            {
                return Poll::Ready(());
            }
        }
    }

    /// Handles a follower's reply, and decides whether its next entries may be delayed. Returns
    /// whether the reply may be held back from openraft's core, because no commit depends on it.
    fn take_reply(&mut self, frame: &AppendFrame, item: &Item) -> bool {
        let Ok(Ok(Some(matching))) = item else { return false };
        let GroupNetwork { proposals, lazy, lazy_replication, .. } = &self.peer.net;
        let mut may_coalesce = self.peer.is_committed(matching);
        if frame.has_entries {
            self.peer.net.catch_up.pace.note_entries(frame.payload_bytes, matching.index);
            let is_committed = may_coalesce
                || proposals.as_ref().is_some_and(|p| p.commit_index() >= matching.index);
            self.is_lazy = *lazy_replication && is_committed;
            // If this reply was needed for the commit, the next one probably is too, so stop
            // delaying this follower's entries.
            self.interval.take_if(|_| !self.is_lazy);
            if let Some(proposals) = proposals {
                let term = Term(frame.term);
                let first = frame.prev.map_or(0, |prev| prev.index + 1);
                proposals.update_match_index(self.peer.target, term, matching.index);
                may_coalesce |=
                    proposals.commits_alone(term, &(first..=matching.index)) && !lazy.is_in_step();
            }
        }
        if !lazy_replication {
            return false;
        }
        if self.coalesced.is_none() {
            self.coalesced_frames = 0;
            self.coalesced_bytes = 0;
            self.coalesced_interval = lazy.current();
        }
        self.coalesced_frames += 1;
        self.coalesced_bytes += frame.payload_bytes;
        // Never hold back the last reply of a stream.
        let goes_on =
            self.requests.is_some() || !self.in_flight.is_empty() || !self.waiting.is_empty();
        may_coalesce && goes_on && !fills_batch(self.coalesced_frames, self.coalesced_bytes)
    }

    /// Ready when `coalesced` is due. The timer is armed at most once per [`ANSWER_HOLD`].
    fn poll_coalesced(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        if self.coalesced.is_none() {
            return Poll::Pending;
        }
        if self.peer.net.lazy.poll_ended(self.coalesced_interval, cx).is_pending() {
            ready!(poll_after(&mut self.coalesced_timer, ANSWER_HOLD, cx));
        }
        Poll::Ready(self.coalesced.take())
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
            let Some(first) = self.in_flight.front_mut() else {
                return if self.requests.is_none() {
                    Poll::Ready(self.coalesced.take())
                } else {
                    self.poll_coalesced(cx)
                };
            };
            let Poll::Ready(result) = first.answer.as_mut().poll(cx) else { break };
            let done = self.in_flight.pop_front().expect("it has just been polled");
            self.in_flight_bytes -= done.frame.payload_bytes;
            let item = self.finish(&done, result);
            self.failed = item.is_err();
            if self.take_reply(&done.frame, &item) {
                self.coalesced = Some(item);
                continue;
            }
            let coalesced = self.coalesced.take();
            if coalesced.is_some() && !matches!(item, Ok(Ok(_))) {
                self.next = Some(item);
                return Poll::Ready(coalesced);
            }
            return Poll::Ready(Some(item));
        }
        if let Poll::Ready(coalesced) = self.poll_coalesced(cx) {
            return Poll::Ready(coalesced);
        }
        ready!(self.poll_timeout(cx));
        self.failed = true;
        let timeout = Timeout {
            action: openraft::RPCTypes::AppendEntries,
            id: self.peer.net.replica,
            target: self.peer.target,
            timeout: ANSWER_TIMEOUT,
        };
        self.next = Some(Err(RpcError::Timeout(timeout)));
        Poll::Ready(self.coalesced.take().or_else(|| self.next.take()))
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
