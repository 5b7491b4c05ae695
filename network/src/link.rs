//! Data protocol connections: many concurrent requests on one stream, with replies in any order.
//!
//! [`Link`] is the client side, used by the SDK and the Raft transport; [`serve`] is the server
//! side. Invariants: frames are sent in queue order, and the handler sees requests in arrival
//! order. When a connection ends, every pending call fails with [`LinkError::Closed`] and an
//! unknown outcome. The writer batches all queued frames into vectored writes. Callers handle
//! retries and routing. A request counts against the server's limits until its reply is written.
//!
//! Calls need no timeout: every request gets a reply, and a connection that makes no progress
//! closes itself (`link/progress.rs`).

mod progress;

use crate::busy_poll;
use crate::identity_budget::{ClientActivity, IdentityBudget, Resource};
use crate::net::{Network, Plane, Stream, WriteHalf};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::clock::{self, Instant};
use ogee_proto::data::{
    DecodeError, Frame, FrameReader, HelloHeader, HelloReply, Opcode, OutFrame, PROTOCOL_MAX,
    PROTOCOL_MIN, ReplyFields, Role, ServiceTime, Status,
};
use ogee_proto::limits::{CONNECTION_REPLY_BYTES_MAX, CONNECTION_REQUESTS_MAX};
use parking_lot::Mutex;
use progress::{ObservedRead, REPORT_INTERVAL, TICK, Watchdog};
use smallvec::SmallVec;
use std::collections::{HashMap, VecDeque};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWriteExt};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::task::JoinSet;

/// A request larger than this counts against its identity's budget while it is being received.
const UNCOUNTED_BYTES_MAX: u32 = 64 << 10;
/// Buffers given to one `writev`; the kernel takes at most 1,024.
const IOV_MAX: usize = 256;
/// The writer takes frames from its queue until it has this many bytes.
const BATCH_BYTES: usize = 512 << 10;
/// A cancelled request with at least this much payload is dropped if it is still in the send queue.
const WITHDRAWN_BYTES_MIN: usize = 4096;
/// Timeout for connecting, including the hello. [`Network::slack`] is added to this and to
/// `SILENCE_MAX`.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);
/// A client closes its connection if calls are pending and no byte arrives for this long. Between
/// daemons the limit is twice as long, which does not delay failover, because Raft elections do not
/// depend on it.
pub const SILENCE_MAX: Duration = Duration::from_millis(1500);

/// Why a call got no reply.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The connection could not be made.
    #[error("connect to {addr}")]
    Connect {
        /// The peer.
        addr: SocketAddr,
        /// The socket error.
        source: io::Error,
    },
    /// The peer answered the hello with a refusal.
    #[error("{addr} refused the connection: {status:?}")]
    Refused {
        /// The peer.
        addr: SocketAddr,
        /// Its reason.
        status: Status,
    },
    /// The peer sent a malformed message.
    #[error("malformed message")]
    Decode(#[from] DecodeError),
    /// The connection ended before the reply; the outcome is unknown.
    #[error("connection closed")]
    Closed,
}

type Result<T, E = LinkError> = std::result::Result<T, E>;

/// The remaining budget for a served connection's unsent replies.
#[derive(Debug)]
struct ReplyBudget {
    requests: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
}

impl Default for ReplyBudget {
    fn default() -> Self {
        Self {
            requests: Arc::new(Semaphore::new(CONNECTION_REQUESTS_MAX)),
            bytes: Arc::new(Semaphore::new(CONNECTION_REPLY_BYTES_MAX)),
        }
    }
}

/// A share of a connection's budget, together with the same share of its identity's budget.
#[derive(Debug)]
struct Permit {
    _own: Option<OwnedSemaphorePermit>,
    _shared: Option<OwnedSemaphorePermit>,
}

/// A frame that waits to be written. A reply keeps its part of the [`ReplyBudget`] until then.
#[derive(Debug)]
struct QueuedFrame {
    frame: OutFrame,
    /// The request's number, if it is large enough to be worth dropping when its caller cancels.
    withdrawable: Option<u64>,
    _permits: [Option<Permit>; 2],
}

impl From<OutFrame> for QueuedFrame {
    fn from(frame: OutFrame) -> Self {
        Self { frame, withdrawable: None, _permits: [None, None] }
    }
}

/// The outgoing side of a connection.
#[derive(Debug, Default)]
struct SendQueue {
    frames: Mutex<VecDeque<QueuedFrame>>,
    budget: ReplyBudget,
    /// The identity's budget, if this is the server side and the client has a certificate.
    shared: Option<IdentityBudget>,
    client: ClientActivity,
    wake: Notify,
    closed: watch::Sender<bool>,
    /// A reply was queued since bytes last arrived.
    has_replied: AtomicBool,
}

impl SendQueue {
    fn push(&self, frame: QueuedFrame) {
        if !*self.closed.borrow() {
            self.frames.lock().push_back(frame);
            self.wake.notify_one();
        }
    }

    fn close(&self) {
        self.closed.send_replace(true);
        // Close the semaphores so that their waiters fail. They would otherwise wait forever,
        // because the queued replies that hold the permits will never be written.
        self.budget.requests.close();
        self.budget.bytes.close();
        self.wake.notify_one();
    }

    fn own_budget(&self, what: Resource) -> Option<Arc<Semaphore>> {
        match what {
            Resource::ArrivingBytes => None,
            Resource::Requests => Some(self.budget.requests.clone()),
            Resource::ReplyBytes => Some(self.budget.bytes.clone()),
        }
    }

    fn try_take(&self, what: Resource, amount: u32) -> Option<Permit> {
        let own = self.own_budget(what).map(|own| own.try_acquire_many_owned(amount));
        let own = own.transpose().ok()?;
        let shared = match &self.shared {
            Some(shared) => Some(shared.try_take(what, amount)?),
            None => None,
        };
        Some(Permit { _own: own, _shared: shared })
    }

    /// Waits for a permit. Returns `None` if the connection ends first. Boxed, because it is rare.
    fn wait_for(&self, what: Resource, amount: u32) -> BoxFuture<'_, Option<Permit>> {
        Box::pin(async move {
            let own = match self.own_budget(what) {
                Some(own) => Some(own.acquire_many_owned(amount).await.ok()?),
                None => None,
            };
            let Some(shared) = &self.shared else {
                return Some(Permit { _own: own, _shared: None });
            };
            let mut closed = self.closed.subscribe();
            tokio::select! {
                shared = shared.take(what, amount) => Some(Permit { _own: own, _shared: Some(shared) }),
                _ = closed.wait_for(|closed| *closed) => None,
            }
        })
    }

    /// Takes a permit for the task that reads requests. That task cannot answer pings while it
    /// waits, so this sends unsolicited ping replies meanwhile.
    async fn take_for_reader(&self, what: Resource, amount: u32) -> Option<Permit> {
        if let Some(permit) = self.try_take(what, amount) {
            return Some(permit);
        }
        let mut waiting = self.wait_for(what, amount);
        loop {
            match tokio::time::timeout(REPORT_INTERVAL, &mut waiting).await {
                Ok(permit) => return permit,
                Err(_) => self.report_progress(),
            }
        }
    }

    /// Sends an unsolicited ping reply to show that the server is alive, unless other replies are
    /// already queued.
    fn report_progress(&self) {
        if self.frames.lock().is_empty() {
            self.push(OutFrame::reply(Opcode::Ping, Status::Ok, 0, &[], Bytes::new()).into());
        }
    }

    fn take_batch(&self, batch: &mut VecDeque<QueuedFrame>) {
        let mut frames = self.frames.lock();
        let mut bytes = 0;
        while bytes < BATCH_BYTES {
            let Some(queued) = frames.pop_front() else { return frames.shrink_to(IOV_MAX) };
            bytes += queued.frame.len();
            batch.push_back(queued);
        }
    }

    /// Writes until the queue is closed. `is_wanted` says whether a request's caller still waits.
    async fn run(&self, mut stream: WriteHalf, is_wanted: impl Fn(u64) -> bool) -> io::Result<()> {
        let mut batch = VecDeque::new();
        loop {
            self.wake.notified().await;
            let mut has_waited = false;
            loop {
                self.take_batch(&mut batch);
                if batch.is_empty() {
                    break;
                }
                if std::mem::replace(&mut has_waited, true) {
                    batch.retain(|queued| queued.withdrawable.is_none_or(&is_wanted));
                }
                self.client.is_writing.store(true, Ordering::Relaxed);
                write_all_vectored(&mut stream, &batch, &self.client.has_moved).await?;
                self.client.is_writing.store(false, Ordering::Relaxed);
                busy_poll::note_traffic();
                batch.clear();
                batch.shrink_to(IOV_MAX);
            }
            if *self.closed.borrow() {
                return Ok(());
            }
        }
    }
}

async fn write_one(stream: &mut WriteHalf, frame: OutFrame) -> io::Result<()> {
    write_all_vectored(stream, &VecDeque::from([frame.into()]), &AtomicBool::default()).await
}

async fn write_all_vectored(
    stream: &mut WriteHalf,
    batch: &VecDeque<QueuedFrame>,
    has_moved: &AtomicBool,
) -> io::Result<()> {
    let frames = batch.iter().map(|queued| &queued.frame);
    let buffers = frames.flat_map(|f| std::iter::once(&f.prefix).chain(&f.payload));
    let mut slices: SmallVec<[_; 16]> =
        buffers.filter(|b| !b.is_empty()).map(|b| IoSlice::new(b)).collect();
    let mut left = &mut slices[..];
    while !left.is_empty() {
        match stream.write_vectored(&left[..left.len().min(IOV_MAX)]).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => IoSlice::advance_slices(&mut left, written),
        }
        has_moved.store(true, Ordering::Relaxed);
    }
    // TLS may still buffer the last bytes.
    stream.flush().await.inspect(|()| has_moved.store(true, Ordering::Relaxed))
}

#[derive(Debug, Default)]
struct PendingCalls {
    replies: HashMap<u64, oneshot::Sender<Frame>>,
    last_request: u64,
    is_watched: bool,
    is_closed: bool,
}

/// What a [`Link`], its tasks and its calls share.
#[derive(Debug, Default)]
struct Calls {
    queue: SendQueue,
    pending: Mutex<PendingCalls>,
    wake_watchdog: Notify,
}

impl Calls {
    fn close(&self) {
        self.queue.close();
        self.queue.frames.lock().clear();
        let mut pending = self.pending.lock();
        pending.is_closed = true;
        pending.replies.clear();
    }

    fn call(
        self: &Arc<Self>,
        opcode: Opcode,
        op_header: &[u8],
        payload: SmallVec<[Bytes; 2]>,
    ) -> impl Future<Output = Result<Frame>> + Send + 'static + use<> {
        let (tx, rx) = oneshot::channel();
        let request = {
            let mut pending = self.pending.lock();
            let request = pending.last_request + 1;
            pending.last_request = request;
            if !pending.is_closed {
                pending.replies.insert(request, tx);
            }
            if !std::mem::replace(&mut pending.is_watched, true) {
                self.wake_watchdog.notify_one();
            }
            request
        };
        let is_large = payload.iter().map(Bytes::len).sum::<usize>() >= WITHDRAWN_BYTES_MIN;
        let frame = OutFrame::build(opcode, None, request, op_header, payload);
        self.queue.push(QueuedFrame { withdrawable: is_large.then_some(request), ..frame.into() });
        let guard = PendingGuard { calls: self.clone(), request };
        async move {
            let reply = rx.await.map_err(|_| LinkError::Closed);
            drop(guard);
            reply
        }
    }

    fn ping(self: &Arc<Self>) -> impl Future<Output = Result<Frame>> + Send + use<> {
        self.call(Opcode::Ping, &[], SmallVec::new())
    }

    /// Pings the server while calls are pending, and returns if the connection falls silent. An
    /// idle connection has no timer and no pings.
    async fn watch(self: &Arc<Self>, mut watchdog: Watchdog) {
        let mut seen = 0;
        loop {
            self.wake_watchdog.notified().await;
            loop {
                tokio::time::sleep(TICK).await;
                let has_calls = {
                    let mut pending = self.pending.lock();
                    if pending.replies.is_empty() && pending.last_request == seen {
                        pending.is_watched = false;
                        break;
                    }
                    seen = pending.last_request;
                    !pending.replies.is_empty()
                };
                if has_calls && !watchdog.hears(self.ping()).await {
                    return;
                }
            }
        }
    }
}

/// Ends the connection and fails its calls when it is dropped.
#[derive(Debug)]
struct CloseOnDrop(Arc<Calls>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

#[derive(Debug)]
struct LinkInner {
    addr: SocketAddr,
    process: u32,
    version: u16,
    /// Closes the connection when the last link is dropped, even if futures of calls still exist.
    calls: CloseOnDrop,
}

/// The client side of a connection. Clones share it; it closes when the last one is dropped. Its
/// tasks run on the runtime that connected.
#[derive(Debug, Clone)]
pub struct Link(Arc<LinkInner>);

impl Link {
    /// Connects, says hello and waits for the answer, at most a second plus [`Network::slack`].
    pub fn connect<'a>(
        network: &'a Network,
        addr: SocketAddr,
        hello: &'a HelloHeader,
    ) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            let connect = |source| LinkError::Connect { addr, source };
            let is_client = matches!(hello.role, Role::Client | Role::BulkClient);
            let silence_max = if is_client { SILENCE_MAX } else { SILENCE_MAX * 2 };
            let watchdog = Watchdog::new(network, addr.to_string(), silence_max);
            let limit = CONNECT_TIMEOUT + network.slack(&addr.to_string());
            let attempt = async {
                let stream = network.connect(addr, Plane::Data).await.map_err(connect)?;
                Self::handshake(addr, stream, hello, watchdog).await
            };
            match tokio::time::timeout(limit, attempt).await {
                Ok(result) => result,
                Err(_) => Err(connect(io::ErrorKind::TimedOut.into())),
            }
        })
    }

    async fn handshake(
        addr: SocketAddr,
        stream: Stream,
        hello: &HelloHeader,
        watchdog: Watchdog,
    ) -> Result<Self> {
        let connect = |source| LinkError::Connect { addr, source };
        let (read, mut write) = stream.into_split();
        let frame = OutFrame::request(Opcode::Hello, 0, &hello.encode(), Bytes::new());
        write_one(&mut write, frame).await.map_err(connect)?;
        let has_heard = watchdog.has_heard.clone();
        let on_bytes = move || has_heard.store(true, Ordering::Relaxed);
        let mut frames = FrameReader::new(ObservedRead { stream: read, on_bytes });
        let reply = frames.next().await.map_err(connect)?.ok_or(LinkError::Closed)?;
        match Status::parse(reply.header.status) {
            Status::Ok if reply.header.opcode == Opcode::Hello => {}
            status => return Err(LinkError::Refused { addr, status }),
        }
        let HelloReply { version, process } = HelloReply::decode(reply.op_header())?;
        if !(hello.version_min..=hello.version_max).contains(&version) {
            return Err(LinkError::Refused { addr, status: Status::Version });
        }
        let calls = Arc::<Calls>::default();
        let guard = || CloseOnDrop(calls.clone());
        let link = Self(Arc::new(LinkInner { addr, process, version, calls: guard() }));
        let mut tasks = JoinSet::new();
        tasks.spawn(write_requests(addr, write, guard()));
        tasks.spawn(read_replies(addr, frames, guard()));
        let closed = link.closed();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = closed => {}
                () = calls.watch(watchdog) => {}
            }
            drop(tasks);
        });
        Ok(link)
    }

    fn calls(&self) -> &Arc<Calls> {
        &self.0.calls.0
    }

    /// Ends the connection for all clones.
    pub fn close(&self) {
        self.calls().close();
    }

    /// A timeout for the requests sent so far that excludes their time in network queues. It
    /// completes once the server has had those requests for `limit`, and any reply that it sent in
    /// that time has arrived. It also completes after the connection has ended.
    pub async fn overdue(&self, limit: Duration) {
        // Wait one tick before the first ping, because most calls finish sooner.
        for pause in [TICK, limit] {
            tokio::time::sleep(pause).await;
            let _ = self.calls().ping().await;
        }
    }

    /// The peer's address.
    pub fn addr(&self) -> SocketAddr {
        self.0.addr
    }

    /// The id that the server reported for itself in its answer to the hello, such as a chunkserver
    /// id.
    pub fn process(&self) -> u32 {
        self.0.process
    }

    /// The version of the protocol that both agreed on.
    pub fn version(&self) -> u16 {
        self.0.version
    }

    /// Whether the connection has ended.
    pub fn is_closed(&self) -> bool {
        *self.calls().queue.closed.borrow()
    }

    /// Waits until the connection has ended.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut watch = self.calls().queue.closed.subscribe();
        async move {
            // An error means that the link itself is gone, which is closed as well.
            let _ = watch.wait_for(|closed| *closed).await;
        }
    }

    /// Queues a request at once, in the order of calls, and returns the future of its reply.
    /// Dropping the future abandons the reply; the request may or may not be carried out.
    pub fn call(
        &self,
        opcode: Opcode,
        op_header: &[u8],
        payload: SmallVec<[Bytes; 2]>,
    ) -> impl Future<Output = Result<Frame>> + Send + 'static + use<> {
        self.calls().call(opcode, op_header, payload)
    }
}

/// Forgets an abandoned call, so that the table does not grow.
struct PendingGuard {
    calls: Arc<Calls>,
    request: u64,
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        self.calls.pending.lock().replies.remove(&self.request);
    }
}

async fn write_requests(addr: SocketAddr, stream: WriteHalf, calls: CloseOnDrop) {
    let is_wanted = |request| calls.0.pending.lock().replies.contains_key(&request);
    if let Err(error) = calls.0.queue.run(stream, is_wanted).await {
        tracing::debug!(target: "datapath", %addr, %error, "sending ended");
    }
}

async fn read_replies(
    addr: SocketAddr,
    mut frames: FrameReader<impl AsyncRead + Unpin>,
    calls: CloseOnDrop,
) {
    loop {
        match frames.next().await {
            Ok(Some(frame)) if frame.header.is_reply => {
                let waiter = calls.0.pending.lock().replies.remove(&frame.header.request);
                if let Some(waiter) = waiter {
                    // An error means that the caller no longer wants the reply.
                    let _ = waiter.send(frame);
                }
            }
            Ok(Some(_)) => {
                tracing::warn!(target: "datapath", %addr, "received a request on the client side of a connection");
                break;
            }
            Ok(None) => break,
            Err(error) => {
                tracing::debug!(target: "datapath", %addr, %error, "receiving ended");
                break;
            }
        }
    }
}

/// Answers one request. Dropping it without a reply answers [`Status::NotReady`], which tells the
/// client that the outcome is unknown.
#[derive(Debug)]
pub struct Responder {
    queue: Arc<SendQueue>,
    opcode: Opcode,
    request: u64,
    received: Instant,
    backpressure: bool,
    /// `None` after the reply.
    permit: Option<Permit>,
    reserved: Option<Permit>,
}

impl Drop for Responder {
    fn drop(&mut self) {
        if self.permit.is_some() {
            self.reply(Status::NotReady, &[], Bytes::new());
        }
    }
}

impl Responder {
    /// Waits until the connection has room for a reply of `bytes`, at most a frame's size. Call it
    /// before allocating a large reply, but after any wait for a quorum: other requests may need
    /// the room. Fails if the connection has ended.
    pub async fn reserve(&mut self, bytes: u32) -> Result<()> {
        // Release any earlier reservation first. Requests that each held one while waiting for more
        // could deadlock.
        self.reserved = None;
        self.reserved = self.queue.try_take(Resource::ReplyBytes, bytes);
        if self.reserved.is_none() {
            let reserved = self.queue.wait_for(Resource::ReplyBytes, bytes).await;
            self.reserved = Some(reserved.ok_or(LinkError::Closed)?);
        }
        Ok(())
    }

    /// Sets [`ogee_proto::data::FrameHeader::backpressure`] of the reply.
    #[must_use]
    pub fn with_backpressure(mut self, backpressure: bool) -> Self {
        self.backpressure = backpressure;
        self
    }

    /// Sends the reply.
    pub fn send(mut self, status: Status, op_header: &[u8], payload: Bytes) {
        self.reply(status, op_header, payload);
    }

    fn reply(&mut self, status: Status, op_header: &[u8], payload: Bytes) {
        let took = ServiceTime::from_micros(clock::micros(self.received.elapsed()));
        let reply = Some(ReplyFields { status, service: took, backpressure: self.backpressure });
        let payload = smallvec::smallvec![payload];
        let frame = OutFrame::build(self.opcode, reply, self.request, op_header, payload);
        let permits = [self.permit.take(), self.reserved.take()];
        self.queue.has_replied.store(true, Ordering::Relaxed);
        self.queue.push(QueuedFrame { frame, withdrawable: None, _permits: permits });
    }

    /// Sends a reply that is only a status.
    pub fn status(self, status: Status) {
        self.send(status, &[], Bytes::new());
    }

    /// Refuses a malformed request with a human-readable message.
    pub fn bad_request(self, why: &dyn std::fmt::Display) {
        self.send(Status::BadRequest, &[], Bytes::from(why.to_string()));
    }
}

/// Handles the requests of one connection.
pub trait Handler: Send + Sync + 'static {
    /// Called for each request in arrival order, on the connection's task. It must not block: spawn
    /// slow work and pass it the responder.
    fn handle(&self, frame: Frame, responder: Responder);

    /// Called once when the connection has ended.
    fn closed(&self) {}
}

/// The status with which a server refuses a connection.
pub type HelloRefusal = Status;

/// Serves one admitted connection until it ends. `accept` inspects the hello and returns a handler
/// or a refusal. A peer with a client certificate cannot claim a daemon's role.
///
/// # Errors
/// Socket errors and malformed frames. Both close the connection.
pub async fn serve<H: Handler>(
    stream: Stream,
    process: u32,
    accept: impl FnOnce(&HelloHeader) -> Result<H, HelloRefusal> + Send,
) -> io::Result<()> {
    let peer = stream.peer();
    let is_storage = peer.member().is_some_and(|who| who.role == ogee_proto::access::Role::Storage);
    let may_be_daemon = is_storage || peer.certificate.is_none();
    let shared = stream.permit.as_ref().map(|permit| permit.budget());
    let (read, mut write) = stream.into_split();
    let queue = Arc::new(SendQueue { shared, ..SendQueue::default() });
    let mut quiet_since = None;
    let on_bytes = || {
        let now = clock::now();
        queue.client.has_moved.store(true, Ordering::Relaxed);
        if queue.has_replied.swap(false, Ordering::Relaxed) {
            quiet_since = None;
        }
        if now >= *quiet_since.get_or_insert(now) + REPORT_INTERVAL {
            quiet_since = Some(now);
            queue.report_progress();
        }
    };
    let mut frames = FrameReader::new(ObservedRead { stream: read, on_bytes });
    if frames.next_body_len().await? > UNCOUNTED_BYTES_MAX as usize {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let Some(first) = frames.next().await? else { return Ok(()) };
    let hello = (first.header.opcode == Opcode::Hello)
        .then(|| HelloHeader::decode(first.op_header()))
        .ok_or(io::ErrorKind::InvalidData)?
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    // The highest version that both sides support.
    let version = hello.version_max.min(PROTOCOL_MAX);
    let outcome = if version < hello.version_min.max(PROTOCOL_MIN) {
        Err(Status::Version)
    } else if !may_be_daemon && !matches!(hello.role, Role::Client | Role::BulkClient) {
        tracing::warn!(target: "audit", who = %peer, role = ?hello.role, "refused a daemon's role");
        Err(Status::Forbidden)
    } else {
        accept(&hello)
    };
    let status = outcome.as_ref().map_or_else(|s| *s, |_| Status::Ok);
    let op_header = HelloReply { version, process }.encode();
    let reply =
        OutFrame::reply(Opcode::Hello, status, first.header.request, &op_header, Bytes::new());
    write_one(&mut write, reply).await?;
    let Ok(handler) = outcome else { return Ok(()) };
    queue.has_replied.store(true, Ordering::Relaxed);
    let _ending = ConnectionGuard::new(queue.clone(), write, &handler);
    serve_requests(&mut frames, &queue, &handler).await
}

/// Closes both directions of a served connection, even if the serving task is aborted.
struct ConnectionGuard<'a, H: Handler> {
    _tasks: JoinSet<()>,
    queue: Arc<SendQueue>,
    handler: &'a H,
}

impl<'a, H: Handler> ConnectionGuard<'a, H> {
    fn new(queue: Arc<SendQueue>, write: WriteHalf, handler: &'a H) -> Self {
        let mut tasks = JoinSet::new();
        let writer = queue.clone();
        tasks.spawn(async move {
            // Ignore the result: the connection is closed whether or not writing failed.
            let _ = writer.run(write, |_| true).await;
            writer.close();
        });
        if let Some(shared) = queue.shared.clone() {
            let queue = queue.clone();
            tasks.spawn(async move {
                shared.held_up_by(&queue.client).await;
                tracing::info!(target: "datapath", "closing a connection that holds up others");
                queue.close();
            });
        }
        Self { _tasks: tasks, queue, handler }
    }
}

impl<H: Handler> Drop for ConnectionGuard<'_, H> {
    fn drop(&mut self) {
        self.handler.closed();
        self.queue.close();
        // Free the frames now, because a stalled request may keep the queue alive for a long time.
        self.queue.frames.lock().clear();
    }
}

async fn serve_requests<H: Handler>(
    frames: &mut FrameReader<impl AsyncRead + Unpin>,
    queue: &Arc<SendQueue>,
    handler: &H,
) -> io::Result<()> {
    let mut closed = queue.closed.subscribe();
    loop {
        let frame = tokio::select! {
            frame = next_request(frames, queue) => frame?,
            _ = closed.wait_for(|c| *c) => return Ok(()),
        };
        let Some((frame, _arriving)) = frame else { return Ok(()) };
        if frame.header.is_reply {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let permit = queue.take_for_reader(Resource::Requests, 1).await;
        if permit.is_none() {
            return Ok(());
        }
        // Yield to other tasks now and then, because one read may return many frames.
        tokio::task::coop::consume_budget().await;
        let opcode = frame.header.opcode;
        let request = frame.header.request;
        let queue = queue.clone();
        let received = clock::now();
        let responder = Responder {
            queue,
            opcode,
            request,
            received,
            backpressure: false,
            permit,
            reserved: None,
        };
        match opcode {
            Opcode::Ping => responder.status(Status::Ok),
            _ => handler.handle(frame, responder),
        }
    }
}

/// Reads the next request. A large request comes with a permit for its bytes. Returns `None` if the
/// connection ends.
async fn next_request(
    frames: &mut FrameReader<impl AsyncRead + Unpin>,
    queue: &SendQueue,
) -> io::Result<Option<(Frame, Option<Permit>)>> {
    let mut permit = None;
    if queue.shared.is_some() {
        let bytes = u32::try_from(frames.next_body_len().await?).map_err(io::Error::other)?;
        if bytes > UNCOUNTED_BYTES_MAX {
            permit = queue.take_for_reader(Resource::ArrivingBytes, bytes).await;
            if permit.is_none() {
                return Ok(None);
            }
        }
    }
    queue.client.is_receiving.store(permit.is_some(), Ordering::Relaxed);
    let frame = frames.next().await?;
    queue.client.is_receiving.store(false, Ordering::Relaxed);
    Ok(frame.map(|frame| (frame, permit)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity_budget::{IDENTITY_SHARES, STUCK_AFTER};
    use ogee_common::limits::REQUEST_BYTES_MAX;
    use tokio::io::{AsyncReadExt, DuplexStream};

    const REPLIES: usize = CONNECTION_REPLY_BYTES_MAX / REQUEST_BYTES_MAX as usize;

    fn responder(queue: &Arc<SendQueue>) -> Responder {
        Responder {
            queue: queue.clone(),
            opcode: Opcode::Read,
            request: 1,
            received: clock::now(),
            backpressure: false,
            permit: queue.try_take(Resource::Requests, 1),
            reserved: None,
        }
    }

    /// Answers one large read. Returns `None` if it has to wait.
    async fn read(queue: &Arc<SendQueue>) -> Option<Result<()>> {
        let mut responder = responder(queue);
        let reserving = responder.reserve(REQUEST_BYTES_MAX);
        let reserved = tokio::time::timeout(Duration::from_secs(1), reserving).await.ok()?;
        responder.status(Status::Ok);
        Some(reserved)
    }

    struct Mute;

    impl Handler for Mute {
        fn handle(&self, _: Frame, _: Responder) {}
    }

    /// A served connection after its hello, and its client's end, which buffers one byte.
    fn served(shared: &IdentityBudget) -> (Arc<SendQueue>, DuplexStream) {
        let queue = Arc::new(SendQueue { shared: Some(shared.clone()), ..SendQueue::default() });
        let (server, client) = tokio::io::duplex(1);
        let (read, write) = tokio::io::split(server);
        let guard = ConnectionGuard::new(queue.clone(), Box::new(write), &Mute);
        tokio::spawn(async move {
            let _ = serve_requests(&mut FrameReader::new(read), &guard.queue, &Mute).await;
            drop(guard);
        });
        (queue, client)
    }

    #[tokio::test(start_paused = true)]
    async fn more_connections_get_no_more_memory_and_only_stuck_ones_give_way() {
        let shared = IdentityBudget::default();
        let mut hogs: Vec<_> = (0..IDENTITY_SHARES).map(|_| served(&shared)).collect();
        for (queue, _) in &hogs {
            for _ in 0..REPLIES {
                assert!(matches!(read(queue).await, Some(Ok(()))));
            }
        }
        tokio::time::sleep(STUCK_AFTER * 10).await;
        assert!(hogs.iter().all(|(queue, _)| !*queue.closed.borrow()), "nobody waits yet");
        let (slow, mut client) = hogs.pop().unwrap();
        tokio::spawn(async move {
            while client.read_u8().await.is_ok() {
                tokio::time::sleep(STUCK_AFTER / 2).await;
            }
        });

        let (late, _client) = served(&shared);
        let began = clock::now();
        responder(&late).reserve(REQUEST_BYTES_MAX).await.unwrap();
        assert!((STUCK_AFTER..STUCK_AFTER * 2).contains(&began.elapsed()));
        assert!(hogs.iter().all(|(queue, _)| *queue.closed.borrow()));
        assert!(!*slow.closed.borrow());
    }

    #[tokio::test(start_paused = true)]
    async fn half_sent_requests_count_against_their_identity() {
        let shared = IdentityBudget::default();
        let payload = Bytes::from(vec![0; REQUEST_BYTES_MAX as usize]);
        let header = OutFrame::request(Opcode::Write, 1, &[], payload).prefix;
        let mut all: Vec<_> = (0..=REPLIES).map(|_| served(&shared)).collect();
        for (_, client) in &mut all {
            client.write_all(&header).await.unwrap();
        }
        let (last, mut client) = all.pop().unwrap();
        let hears = tokio::spawn(async move { client.read_to_end(&mut vec![]).await });
        tokio::time::sleep(STUCK_AFTER).await;
        assert!(!last.client.is_receiving.load(Ordering::Relaxed));
        tokio::time::sleep(STUCK_AFTER).await;
        assert!(last.client.is_receiving.load(Ordering::Relaxed) && !hears.is_finished());
    }

    #[tokio::test(start_paused = true)]
    async fn unsent_replies_hold_up_reads_until_they_leave_or_the_connection_ends() {
        let queue = Arc::new(SendQueue::default());
        for _ in 0..REPLIES {
            assert!(matches!(read(&queue).await, Some(Ok(()))));
        }
        assert!(read(&queue).await.is_none());
        // That read was dropped, and has thereby answered.
        queue.frames.lock().pop_back();
        assert_eq!(queue.budget.requests.available_permits(), CONNECTION_REQUESTS_MAX - REPLIES);

        queue.frames.lock().pop_front();
        assert!(matches!(read(&queue).await, Some(Ok(()))));

        let (waited, ()) = tokio::join!(biased; read(&queue), async { queue.close() });
        assert!(matches!(waited, Some(Err(LinkError::Closed))));
        assert!(queue.budget.requests.is_closed());
    }
}
