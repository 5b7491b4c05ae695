//! The transmission phase of a connection. One task reads requests, runs them and sends replies.
//!
//! ```text
//!             DISC, end of input, stop                 nothing in flight, nothing to send
//!   Open ──────────────────────────────> Closing ─────────────────────────────────────────> done
//!    └── broken protocol, socket error ────^ (with the error; replies that cannot be sent are dropped)
//! ```
//!
//! Invariants:
//! - Requests run concurrently and are answered in any order.
//! - A request is accepted once it has its slot in the SDK's `WriteOrder` while the client is
//!   still connected. If the client hangs up without DISC, its requests are cancelled, and the
//!   device orders them before later IO. Otherwise they would pile up while the device waits: the
//!   kernel repeats its requests on a new connection after every timeout.
//! - A client that hangs up may retry elsewhere at once, so requests it left in the socket or
//!   buffer must never run. We check for a hang-up after entering the write order and before
//!   starting them. A UNIX socket shows a hang-up immediately.
//! - Reading starts when older connections have settled (`succession.rs`), and pauses at the limits
//!   of `flow.rs`. A payload is a slice of the receive buffer.
//! - A write that was left unread while other connections used its range waits until its client is
//!   known to have been alive since (`backlog.rs`).
//! - Shutdown accepts no more requests and closes the connection. Unless the drain timeout expires,
//!   a request that it leaves unanswered never ran.

use crate::backlog::{Backlog, Backlogs};
use crate::connection::{ConnectionError, io_error};
use crate::execute::{OpenExport, RequestWork, execute, failed};
use crate::flow::{FlowControl, Load, TICK};
use crate::freeze::{FreezeReceiver, FreezeRequest, FrozenClient};
use crate::handshake::Agreement;
use crate::limits::NBD_READ_BYTES;
use crate::reply::{Replies, ReplyTo, RequestOutcome};
use crate::request::{Command, RequestHeader, check};
use crate::stats::{Counters, RequestStart};
use crate::stream::Stream;
use crate::wire::{EXTENDED_REQUEST_BYTES, Errno};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt};
use ogee_client::BlockDevice;
use ogee_common::clock;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Maximum size of a read from an NBD socket, used during large writes so that few payloads span
/// two buffers and need a copy. A buffer lives as long as any payload in it, so this and
/// `NBD_CONNECTION_REQUESTS_MAX` bound a connection's memory.
const NBD_READ_BYTES_MAX: usize = 512 << 10;

/// With less free space than this, a read allocates a new buffer.
const SPARE_BYTES_MIN: usize = 4096;
/// A new buffer holds this many writes of the most recent size.
const WRITES_IN_BUFFER: usize = 8;

/// What the connection keeps of a request until it answers it.
struct RequestReceipt {
    to: ReplyTo,
    taken: RequestStart,
    /// The request's payload bytes, which count towards `Transmission::held` until it is answered.
    held: usize,
    /// Its key in `Transmission::unanswered`.
    number: u64,
}

/// A request as it was received.
struct RawRequest {
    head: [u8; EXTENDED_REQUEST_BYTES],
    payload: Bytes,
}

/// The initial state of a transmission, from a handshake or from a frozen connection.
#[derive(Debug)]
pub(crate) struct TransmissionStart {
    pub(crate) agreed: Agreement,
    pub(crate) input: BytesMut,
    pub(crate) output: Vec<u8>,
    /// The generation of the frozen connection's device; `None` after a handshake.
    pub(crate) generation: Option<u64>,
}

/// A request that has its slot in the write order but has not started.
type PendingRequest = (RequestReceipt, RequestWork);

enum NextRequest {
    /// A valid request to execute.
    Work(RequestReceipt, RequestWork),
    /// The request was refused or closes the connection.
    Handled,
    /// This many more bytes are needed.
    Incomplete(usize),
}

pub(crate) struct Transmission<'a> {
    stream: &'a mut Stream,
    agreed: Agreement,
    input: BytesMut,
    /// Size of the next receive buffer.
    buffer_bytes: usize,
    replies: Replies,
    /// Whether the TLS stream may still buffer written data.
    unflushed: bool,
    /// Whether a send has failed, perhaps in the middle of a reply. Nothing more may be sent,
    /// because the client would misread it as the rest of that reply.
    is_mute: bool,
    /// Payload bytes of requests in flight.
    held: usize,
    flow: FlowControl<'a>,
    backlog: Backlog<'a>,
    /// Whether this connection must not read requests yet, because an older connection may still
    /// hold unread writes of a dead client (`succession.rs`).
    awaits_older: bool,
    /// Once set, no more requests are read.
    closing: Option<Result<(), ConnectionError>>,
    counters: &'a Counters,
    /// The client sent DISC.
    disconnected: bool,
    /// The requests in flight, oldest first.
    unanswered: BTreeMap<u64, RawRequest>,
    freezes: FreezeReceiver<FrozenClient>,
    /// Set while the connection is frozen.
    thaw: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl<'a> Transmission<'a> {
    pub(crate) fn new(
        stream: &'a mut Stream,
        start: TransmissionStart,
        freezes: FreezeReceiver<FrozenClient>,
        counters: &'a Counters,
        spare_shares: &'a Semaphore,
        backlogs: &'a Backlogs,
    ) -> Self {
        let TransmissionStart { agreed, input, output, .. } = start;
        Self {
            flow: FlowControl::new(spare_shares, stream.is_tcp()),
            backlog: Backlog::new(backlogs, stream.is_tcp()),
            awaits_older: true,
            stream,
            agreed,
            input,
            buffer_bytes: NBD_READ_BYTES,
            replies: Replies::after(agreed.framing, &output),
            unflushed: false,
            is_mute: false,
            held: 0,
            closing: None,
            counters,
            disconnected: false,
            unanswered: BTreeMap::new(),
            freezes,
            thaw: None,
        }
    }

    /// Serves until the client disconnects, an error occurs, or `stop` ends.
    pub(crate) async fn run(
        mut self,
        export: &OpenExport,
        stop: impl Future<Output = ()>,
    ) -> Result<(), ConnectionError> {
        let gone = CancellationToken::new();
        let at_device = Arc::new(());
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        let (mut successors, older_settled) = export.succession.join(!self.agreed.read_only);
        let mut older_settled = pin!(older_settled);
        let mut stopped = pin!(stop);
        let mut in_flight = FuturesUnordered::new();
        let mut fresh: Vec<PendingRequest> = vec![];
        poll_fn(|cx| {
            loop {
                while let Poll::Ready(Some((RequestReceipt { to, taken, held, number }, outcome))) =
                    in_flight.poll_next_unpin(cx)
                {
                    self.held -= held;
                    self.unanswered.remove(&number);
                    self.finish(to, taken, outcome);
                }
                std::task::ready!(self.poll_thawed(cx, export));
                if self.closing.is_none() && stopped.as_mut().poll(cx).is_ready() {
                    self.closing = Some(Ok(()));
                }
                self.poll_older(cx, older_settled.as_mut());
                let is_awaited = successors.poll_any(cx, self.flow.traffic()) && !self.awaits_older;
                let mut progress = self.poll_send(cx);
                while self.takes_requests(in_flight.len() + fresh.len()) {
                    match self.next(export) {
                        NextRequest::Work(receipt, work) => {
                            self.held += receipt.held;
                            fresh.push((receipt, work));
                            progress = true;
                        }
                        NextRequest::Handled => progress = true,
                        NextRequest::Incomplete(missing) => {
                            let is_idle = in_flight.is_empty() && fresh.is_empty();
                            if !self.poll_receive(cx, missing, is_idle) {
                                break;
                            }
                            progress = true;
                        }
                    }
                }
                self.drop_if_cut(&mut fresh);
                for (receipt, work) in fresh.drain(..) {
                    let gone = &gone;
                    let at_device = &at_device;
                    in_flight.push(async move {
                        let outcome =
                            gone.run_until_cancelled(execute(export, work, at_device)).await;
                        let cancelled = Some(failed(Errno::Shutdown, "the connection ended"));
                        (receipt, outcome.unwrap_or(cancelled))
                    });
                }
                let requests = in_flight.len();
                self.note_pause(requests);
                let is_tick = ticks.poll_tick(cx).is_ready();
                if (is_tick || is_awaited) && self.is_abandoned(requests) {
                    self.close(Err(ConnectionError::Cut { requests }));
                    gone.cancel();
                }
                if is_tick {
                    self.tick(requests, Arc::strong_count(&at_device) - 1, is_awaited);
                    progress = true;
                }
                if is_awaited && let Some(traffic) = self.settled_traffic(requests) {
                    successors.release(traffic);
                }
                if !progress {
                    let is_sent = self.replies.bytes() == 0 && !self.unflushed;
                    let is_over = self.closing.is_some() && in_flight.is_empty() && is_sent;
                    return if is_over { Poll::Ready(()) } else { Poll::Pending };
                }
            }
        })
        .await;
        drop(in_flight);
        self.closing.take().unwrap_or(Ok(()))
    }

    /// Handles freeze requests, and is pending while the connection is frozen. A closing connection
    /// does not freeze, so the freeze waits until it has ended.
    fn poll_thawed(&mut self, cx: &mut Context<'_>, export: &OpenExport) -> Poll<()> {
        while self.closing.is_none() {
            if let Some(thaw) = &mut self.thaw {
                std::task::ready!(thaw.as_mut().poll(cx));
                self.thaw = None;
            }
            let Poll::Ready(Some(FreezeRequest { reply, thaw })) = self.freezes.poll_recv(cx)
            else {
                break;
            };
            drop(reply.send(self.frozen(export.device.generation())));
            self.thaw = Some(Box::pin(thaw.cancelled_owned()));
        }
        Poll::Ready(())
    }

    fn frozen(&self, generation: u64) -> io::Result<FrozenClient> {
        let socket = self.stream.duplicate()?;
        let mut input = vec![];
        for RawRequest { head, payload } in self.unanswered.values() {
            input.extend_from_slice(&head[..RequestHeader::bytes(self.agreed.framing)]);
            input.extend_from_slice(payload);
        }
        input.extend_from_slice(&self.input);
        Ok(FrozenClient {
            socket,
            agreed: self.agreed,
            generation,
            input,
            output: self.replies.unsent(),
        })
    }

    fn poll_older(&mut self, cx: &mut Context<'_>, settled: Pin<&mut impl Future<Output = ()>>) {
        if self.awaits_older && settled.poll(cx).is_ready() {
            self.awaits_older = false;
            self.backlog.resumed();
            // Treat the wait as a pause in reading. The client may have filled its TCP window
            // meanwhile, so a hang-up could be stuck behind its unread requests.
            if self.stream.has_tcp_input() {
                self.flow.paused();
            }
        }
    }

    fn note_pause(&mut self, in_flight: usize) {
        if !self.flow.has_room(self.load(in_flight)) {
            self.flow.paused();
        }
        if self.closing.is_some() {
            self.backlog.close();
        } else if !self.takes_requests(in_flight) {
            self.backlog.paused();
        }
    }

    fn load(&self, requests: usize) -> Load {
        Load { requests, bytes: self.held + self.replies.bytes() }
    }

    fn takes_requests(&self, in_flight: usize) -> bool {
        self.closing.is_none() && !self.awaits_older && self.flow.has_room(self.load(in_flight))
    }

    /// Whether the client has hung up without DISC, while the connection waits and does not read.
    fn is_abandoned(&self, in_flight: usize) -> bool {
        (in_flight > 0 || self.awaits_older)
            && !self.takes_requests(in_flight)
            && !self.disconnected
            && self.stream.is_cut()
    }

    fn tick(&mut self, in_flight: usize, at_device: usize, is_awaited: bool) {
        let has_unsent = self.replies.bytes() > 0;
        let may_borrow = self.closing.is_none() && !has_unsent;
        self.flow.tick(self.load(in_flight), !self.takes_requests(in_flight), may_borrow);
        if !self.stream.is_cut() {
            self.backlog.tick(!self.flow.has_backlog(self.stream.has_tcp_input()));
        }
        // Close the connection to break a deadlock. Some writes wait for proof that the client is
        // alive, which needs either a reply or more reading. But no request is running that could
        // produce a reply, and there is no room to read more.
        if self.backlog.holds_writes() && at_device == 0 && self.flow.is_long_stalled() {
            self.cannot_send(io::ErrorKind::TimedOut.into());
        }
        // Disconnect a client that does not read its replies, because it would block all newer
        // connections.
        if is_awaited && has_unsent && self.flow.is_long_stalled() {
            self.cannot_send(io::ErrorKind::TimedOut.into());
        }
    }

    /// Returns the value of the traffic counter up to which this connection has *settled*, meaning
    /// that no unread write of a dead client can still run. Newer connections that arrived at or
    /// before that value may start.
    fn settled_traffic(&self, in_flight: usize) -> Option<u64> {
        let is_cut = self.stream.is_cut();
        if self.closing.is_some() {
            // After DISC, blocked writes are not cancelled. They are already in the write order, so
            // they need not block a new client, which may be the one that frees space for them.
            let waits_on = self.disconnected && self.flow.is_long_stalled();
            (in_flight == 0 || !is_cut || waits_on).then_some(u64::MAX)
        } else {
            self.flow.settled_traffic(self.stream.has_tcp_input()).filter(|_| !is_cut)
        }
    }

    fn finish(&mut self, to: ReplyTo, taken: RequestStart, outcome: Option<RequestOutcome>) {
        match outcome {
            Some(outcome) => self.answer(to, taken, outcome),
            None => self.counters.end(taken, false, clock::now()),
        }
    }

    fn answer(&mut self, to: ReplyTo, taken: RequestStart, outcome: RequestOutcome) {
        self.counters.end(taken, !matches!(outcome, RequestOutcome::Failed(_)), clock::now());
        if !self.is_mute {
            self.replies.push(to, outcome);
        }
    }

    /// Drops the unstarted requests if any is a write and the client has hung up without DISC.
    fn drop_if_cut(&mut self, fresh: &mut Vec<PendingRequest>) {
        if fresh.iter().any(|(_, work)| work.is_change())
            && !self.disconnected
            && self.stream.is_cut()
        {
            self.closing = Some(Err(ConnectionError::Cut { requests: fresh.len() }));
            for (RequestReceipt { taken, held, number, .. }, _) in fresh.drain(..) {
                self.unanswered.remove(&number);
                self.held -= held;
                self.counters.end(taken, false, clock::now());
            }
        }
    }

    fn close(&mut self, how: Result<(), ConnectionError>) {
        self.closing.get_or_insert(how);
    }

    /// Takes one request from the input.
    fn next(&mut self, export: &OpenExport) -> NextRequest {
        let head_bytes = RequestHeader::bytes(self.agreed.framing);
        let head = match RequestHeader::decode(self.agreed.framing, &self.input) {
            Ok(Some(head)) => head,
            Ok(None) => {
                return NextRequest::Incomplete(head_bytes.saturating_sub(self.input.len()).max(1));
            }
            Err(error) => {
                self.close(Err(error.into()));
                return NextRequest::Handled;
            }
        };
        if head.payload_len > 0 {
            self.buffer_bytes =
                (WRITES_IN_BUFFER * head.payload_len).clamp(NBD_READ_BYTES, NBD_READ_BYTES_MAX);
        }
        let total = head_bytes + head.payload_len;
        if self.input.len() < total {
            return NextRequest::Incomplete(total - self.input.len());
        }
        let mut raw_head = [0; EXTENDED_REQUEST_BYTES];
        self.input.copy_to_slice(&mut raw_head[..head_bytes]);
        let payload = self.input.split_to(head.payload_len).freeze();
        let to = ReplyTo { cookie: head.cookie, offset: head.offset };
        if head.offset.saturating_add(head.len) > self.agreed.size_bytes {
            // Refresh the size, because the kernel's device can grow without a new handshake.
            self.agreed.size_bytes = export.device.info().size_bytes;
        }
        let take = || self.counters.take(head.kind, head.len, clock::now());
        match check(&head, &self.agreed) {
            Ok(Command::Disconnect) => {
                self.disconnected = true;
                self.backlog.drained();
                self.close(Ok(()));
            }
            Ok(command) => {
                let number = self.unanswered.last_key_value().map_or(0, |(last, _)| last + 1);
                self.unanswered
                    .insert(number, RawRequest { head: raw_head, payload: payload.clone() });
                let work =
                    RequestWork::new(command, payload, export, &self.backlog, self.stream.is_tcp());
                let receipt = RequestReceipt { to, taken: take(), held: work.bytes(), number };
                return NextRequest::Work(receipt, work);
            }
            Err(refusal) => {
                tracing::debug!(target: "datapath", ?head, reason = refusal.reason, "request refused");
                let taken = take();
                self.answer(to, taken, RequestOutcome::Failed(refusal));
            }
        }
        NextRequest::Handled
    }

    /// Reads from the socket. Returns whether it made progress. `is_idle`: no request is running.
    fn poll_receive(&mut self, cx: &mut Context<'_>, missing: usize, is_idle: bool) -> bool {
        let spare = self.input.capacity() - self.input.len();
        if spare < missing || spare < SPARE_BYTES_MIN {
            self.input.reserve(missing.max(self.buffer_bytes));
        }
        let received = pin!(self.stream.read_buf(&mut self.input)).poll(cx);
        match received {
            Poll::Pending => return false,
            Poll::Ready(Ok(0)) if self.input.is_empty() => self.close(Ok(())),
            Poll::Ready(Ok(0)) => self.close(Err(ConnectionError::Truncated)),
            Poll::Ready(Ok(bytes)) => self.flow.received(bytes),
            // A close arrives as a reset if the client left data unread, or from some proxies.
            // Between requests, that is just a client that has left.
            Poll::Ready(Err(error))
                if error.kind() == io::ErrorKind::ConnectionReset
                    && is_idle
                    && self.input.is_empty() =>
            {
                self.close(Ok(()))
            }
            Poll::Ready(Err(source)) => self.close(Err(io_error("receive requests")(source))),
        }
        true
    }

    /// Sends queued replies. Returns whether it made progress.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> bool {
        let mut progress = false;
        while self.replies.bytes() > 0 {
            let sent = Pin::new(&mut *self.stream).poll_write_vectored(cx, &self.replies.slices());
            match sent {
                Poll::Pending => return progress,
                Poll::Ready(Ok(bytes)) if bytes > 0 => {
                    self.replies.sent(bytes);
                    self.flow.sent(bytes);
                    self.backlog.replied();
                    self.unflushed = true;
                }
                Poll::Ready(other) => {
                    self.cannot_send(other.err().unwrap_or_else(|| io::ErrorKind::WriteZero.into()))
                }
            }
            progress = true;
        }
        if self.unflushed {
            match Pin::new(&mut *self.stream).poll_flush(cx) {
                Poll::Pending => return progress,
                Poll::Ready(Ok(())) => self.unflushed = false,
                Poll::Ready(Err(error)) => self.cannot_send(error),
            }
            progress = true;
        }
        progress
    }

    /// Discards the queued replies and closes, after a failed send.
    fn cannot_send(&mut self, source: io::Error) {
        self.is_mute = true;
        self.replies.clear();
        self.unflushed = false;
        self.close(Err(io_error("send replies")(source)));
    }
}
