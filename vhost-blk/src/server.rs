//! The server: listens on one socket and serves one front end at a time until it is stopped.
//!
//! The next front end waits in the socket's backlog until the current one disconnects (the guest
//! powers off, or QEMU restarts or reconnects). Invariants: the next front end is served only after
//! all earlier requests have ended or are cancelled, so a stale write cannot overwrite a new one; a
//! stop closes the connection only after requests in flight are answered or `drain_timeout`
//! expires. Unanswered requests stay in the in-flight memory and are resubmitted when the front end
//! reconnects. After a hand-over (`handover.rs`) the server exits without closing the connection or
//! removing sockets.

use crate::HandOverTimeouts;
use crate::backend::Backend;
use crate::channel::ResizeWatch;
use crate::connection::{Connection, ConnectionEnd, Requests};
use crate::handover::HandOverTerms;
use crate::handover::acceptor::Acceptor;
use crate::handover::source::hand_over;
use crate::identity::Identity;
use crate::limits::{VHOST_CHAIN_DESCRIPTORS_MAX, VHOST_QUEUES_MAX, VHOST_STOP_DRAIN};
use crate::queue_phase::PhaseEvent;
use crate::stats::VhostBlkStats;
use crate::stop::{StopHandle, new_event, wait_for_one};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use ogee_client::{AnyDevice, BlockDevice};
use ogee_proto::unix_socket::{BoundSocket, ReservedSocket, SocketError};
use parking_lot::Mutex;
use std::io;
use std::io::ErrorKind::{ConnectionAborted, WouldBlock};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use vmm_sys_util::event::EventConsumer;

/// Default number of queues. It covers the vCPUs of a small VM, so `num-queues` can be omitted.
pub const NUM_QUEUES_DEFAULT: u16 = 8;
/// Default ring size, the same as QEMU's for vhost-user-blk.
pub const QUEUE_SIZE_DEFAULT: u16 = 128;
/// How long to wait at a time for loops that have given up their requests.
const GONE_POLL: Duration = Duration::from_millis(50);

/// What to serve and where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VhostBlkConfig {
    /// The UNIX socket; at most 107 bytes.
    pub socket: PathBuf,
    /// Queues offered, 1 to 64.
    pub num_queues: u16,
    /// The front end's ring size, a power of two from 4 to 1,024. It only determines the maximum
    /// segments per request; rings of other sizes work too.
    pub queue_size: u16,
    /// Permission bits of the socket. With `None`, the umask applies.
    pub socket_mode: Option<u32>,
    /// The socket's group id, by default the process's. Only root may pick a group it is not in.
    pub socket_group: Option<u32>,
    /// How long a stop or a disconnect waits for requests in flight.
    pub drain_timeout: Duration,
    /// How long a hand-over to another daemon may pause the guest.
    pub hand_over_timeouts: HandOverTimeouts,
    /// Identifies the served data. A reconnecting guest that was served other data is refused.
    pub identity: Identity,
    /// While this file exists, only a guest that boots in a new hypervisor is served; the IO of
    /// others waits. That boot removes the file.
    pub change_marker: Option<PathBuf>,
}

impl VhostBlkConfig {
    /// The defaults for a socket.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
            num_queues: NUM_QUEUES_DEFAULT,
            queue_size: QUEUE_SIZE_DEFAULT,
            socket_mode: None,
            socket_group: None,
            drain_timeout: VHOST_STOP_DRAIN,
            hand_over_timeouts: HandOverTimeouts::default(),
            identity: Identity::default(),
            change_marker: None,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), ServeError> {
        if !(1..=VHOST_QUEUES_MAX).contains(&self.num_queues) {
            return Err(ServeError::NumQueues { num_queues: self.num_queues });
        }
        let fits = (4..=VHOST_CHAIN_DESCRIPTORS_MAX).contains(&usize::from(self.queue_size));
        if !fits || !self.queue_size.is_power_of_two() {
            return Err(ServeError::QueueSize { queue_size: self.queue_size });
        }
        Ok(())
    }
}

/// Why the server failed to start or to keep running.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A number of queues outside 1 to 64.
    #[error("invalid number of queues {num_queues}: expected 1 to {VHOST_QUEUES_MAX}")]
    NumQueues {
        /// The configured value.
        num_queues: u16,
    },
    /// A queue size that is not a power of two from 4 to 1,024.
    #[error(
        "queue size {queue_size}: must be a power of two from 4 to {VHOST_CHAIN_DESCRIPTORS_MAX}"
    )]
    QueueSize {
        /// The configured value.
        queue_size: u16,
    },
    /// The socket could not be set up.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// A system call of the daemon itself failed.
    #[error("{verb}")]
    Io {
        /// The operation that failed.
        verb: &'static str,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

pub(crate) fn io_error(verb: &'static str) -> impl FnOnce(io::Error) -> ServeError {
    move |source| ServeError::Io { verb, source }
}

/// How serving ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServeEnd {
    /// The server was stopped and removed its socket.
    Stopped,
    /// Another process took over the sockets, the front end and the device. The caller must not
    /// detach the device.
    HandedOver,
}

/// Why the server thread woke up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WakeReason {
    Stop,
    Other,
    Successor,
}

/// A front-end connection taken over from another process.
pub(crate) struct TakenConnection {
    pub(crate) connection: Connection,
    pub(crate) requests: Requests,
    /// The rings that were running.
    pub(crate) started: Vec<usize>,
}

/// A socket reserved before its device is open. All checks have passed, but no front end can
/// connect yet.
///
/// A daemon reserves the socket before it takes a volume from another client, so that client never
/// loses the volume to a server that cannot start.
#[derive(Debug)]
pub struct VhostBlkSocket {
    config: VhostBlkConfig,
    socket: ReservedSocket,
}

impl VhostBlkSocket {
    /// Validates `config` and creates the socket with its group and mode.
    pub fn reserve(config: VhostBlkConfig) -> Result<Self, ServeError> {
        config.validate()?;
        let socket = ReservedSocket::make(&config.socket)?
            .with_access(config.socket_mode, config.socket_group)?;
        Ok(Self { config, socket })
    }
}

/// A bound socket and the device behind it.
pub struct VhostBlkServer {
    device: AnyDevice,
    config: VhostBlkConfig,
    listener: UnixListener,
    stats: Arc<VhostBlkStats>,
    stop: StopHandle,
    socket: Option<BoundSocket>,
    acceptor: Option<Acceptor>,
    taken: Option<TakenConnection>,
    /// The back end of the connected front end.
    current: Mutex<Option<Arc<Backend>>>,
}

/// The name of the threads that serve only one disk. A panic there ends its connection or server.
pub const DISK_THREAD_NAME: &str = "vhost-blk";

/// Stops the hand-over listener's thread, even if the server thread panics.
struct EndOnDrop<'a>(Option<&'a Acceptor>);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(acceptor) = self.0 {
            acceptor.end();
        }
    }
}

impl VhostBlkServer {
    /// Validates `config` and listens on the socket. Front ends can connect now, but get no reply
    /// until [`VhostBlkServer::run`].
    pub fn bind(
        device: impl BlockDevice,
        config: VhostBlkConfig,
        stop: StopHandle,
    ) -> Result<Self, ServeError> {
        let identity = config.identity;
        Self::on(VhostBlkSocket::reserve(config)?, device, identity, stop)
    }

    /// Like [`VhostBlkServer::bind`], but on a reserved socket. `identity` replaces
    /// [`VhostBlkConfig::identity`].
    /// Fails if another process took the socket's path after it was reserved.
    pub fn on(
        socket: VhostBlkSocket,
        device: impl BlockDevice,
        identity: Identity,
        stop: StopHandle,
    ) -> Result<Self, ServeError> {
        let VhostBlkSocket { config, socket } = socket;
        let config = VhostBlkConfig { identity, ..config };
        let (socket, listener) = socket.listen()?;
        let mut server = Self::with_listener(AnyDevice::new(device), config, stop, listener)?;
        server.socket = Some(socket);
        Ok(server)
    }

    /// Creates a server on a socket that is already listening.
    pub(crate) fn with_listener(
        device: AnyDevice,
        config: VhostBlkConfig,
        stop: StopHandle,
        listener: UnixListener,
    ) -> Result<Self, ServeError> {
        config.validate()?;
        let stats = Arc::default();
        let current = Mutex::new(None);
        Ok(Self {
            device,
            config,
            listener,
            stats,
            stop,
            socket: None,
            acceptor: None,
            taken: None,
            current,
        })
    }

    /// Listens on `PATH.upgrade`, so that a daemon of the same user or of root can take over; see
    /// `handover.rs`.
    /// Fails if that socket cannot be bound. Its path is 8 bytes longer than the server's.
    pub fn allow_upgrade(&mut self, terms: HandOverTerms) -> Result<(), ServeError> {
        self.acceptor = Some(Acceptor::bind(&self.config, terms)?);
        Ok(())
    }

    /// Adopts the old daemon's sockets and connection. Fails if the socket files are gone.
    pub(crate) fn adopt(
        &mut self,
        stats: Arc<VhostBlkStats>,
        upgrades: UnixListener,
        terms: HandOverTerms,
        taken: Option<TakenConnection>,
    ) -> Result<(), ServeError> {
        self.socket = Some(BoundSocket::adopt(&self.config.socket)?);
        self.acceptor = Some(Acceptor::adopt(&self.config, terms, upgrades)?);
        self.stats = stats;
        self.taken = taken;
        Ok(())
    }

    /// Drops the server but keeps the socket files, which belong to another daemon.
    pub(crate) fn leave(self) {
        self.socket.into_iter().for_each(BoundSocket::leave);
        self.acceptor.into_iter().for_each(Acceptor::leave);
    }

    /// The counters, readable while the server runs.
    pub fn stats(&self) -> Arc<VhostBlkStats> {
        Arc::clone(&self.stats)
    }

    /// Serves one front end at a time until a hand-over or a stop. A stop removes the socket.
    /// Blocks, so do not call it from a tokio worker thread.
    ///
    /// # Errors
    /// One of the server's own system calls failed. A misbehaving front end only loses its
    /// connection.
    pub fn run(mut self) -> Result<ServeEnd, ServeError> {
        self.listener.set_nonblocking(true).map_err(io_error("prepare listening socket"))?;
        let taken = self.taken.take();
        let server = &self;
        let end = std::thread::scope(|scope| {
            let acceptor = EndOnDrop(server.acceptor.as_ref());
            if let Some(acceptor) = acceptor.0 {
                scope.spawn(move || acceptor.run(|| server.queues_in_use()));
            }
            server.serve_all(taken)
        })?;
        if end == ServeEnd::HandedOver {
            self.leave();
        }
        Ok(end)
    }

    fn queues_in_use(&self) -> usize {
        self.current.lock().as_ref().map_or(0, |backend| backend.rings_in_use())
    }

    fn serve_all(&self, taken: Option<TakenConnection>) -> Result<ServeEnd, ServeError> {
        if let Some(TakenConnection { connection, requests, started }) = taken {
            let handler = Arc::clone(&connection.handler);
            handler.lock().unwrap_or_else(PoisonError::into_inner).start_rings(&started);
            // The size may have changed during the hand-over.
            if connection.backend.must_tell_size() {
                connection.channel.config_changed();
            }
            if self.serve_connection(&connection, requests)? == ServeEnd::HandedOver {
                return Ok(ServeEnd::HandedOver);
            }
        }
        loop {
            match self.wait_or(&self.listener)? {
                WakeReason::Stop => return Ok(ServeEnd::Stopped),
                WakeReason::Successor if self.hand_over(None) => return Ok(ServeEnd::HandedOver),
                WakeReason::Successor => continue,
                WakeReason::Other => {}
            }
            let end = match self.listener.accept() {
                Ok((stream, _)) => self.serve_front_end(stream)?,
                // The peer disconnected before the accept.
                Err(e) if matches!(e.kind(), WouldBlock | ConnectionAborted) => continue,
                Err(source) => return Err(ServeError::Io { verb: "accept front end", source }),
            };
            if end == ServeEnd::HandedOver {
                return Ok(end);
            }
        }
    }

    /// Waits until the stop is asked for, `other` is readable, or a daemon is ready to take over.
    fn wait_or(&self, other: &dyn AsRawFd) -> Result<WakeReason, ServeError> {
        let mut wanted: Vec<&dyn AsRawFd> = vec![self.stop.event(), other];
        wanted.extend(self.acceptor.as_ref().map(Acceptor::ready_event));
        Ok(match wait_for_one(&wanted, None)? {
            Some(1) => WakeReason::Other,
            Some(2) => WakeReason::Successor,
            _ => WakeReason::Stop,
        })
    }

    /// Hands over to the successor that is ready, if any. Returns true on success.
    fn hand_over(&self, connection: Option<&Connection>) -> bool {
        let Some(acceptor) = &self.acceptor else { return false };
        let successor = acceptor.successor();
        successor.is_some_and(|successor| {
            hand_over(acceptor, &successor, &self.listener, &self.device, connection)
        })
    }

    fn serve_front_end(&self, stream: UnixStream) -> Result<ServeEnd, ServeError> {
        let config = &self.config;
        stream.set_nonblocking(false).map_err(io_error("prepare connection"))?;
        let stats = Arc::clone(&self.stats);
        let backend = Backend::start(self.device.clone(), config, stats);
        let backend = backend.map_err(io_error("make queues"))?;
        let made =
            Connection::new(stream, Arc::clone(&backend)).map_err(io_error("prepare connection"));
        match made {
            Ok((connection, requests)) => self.serve_connection(&connection, requests),
            Err(error) => {
                backend.close(PhaseEvent::Discard);
                backend.end_tasks();
                Err(error)
            }
        }
    }

    fn serve_connection(
        &self,
        connection: &Connection,
        requests: Requests,
    ) -> Result<ServeEnd, ServeError> {
        let backend = &connection.backend;
        let _unwinding = EndOnPanic(backend);
        *self.current.lock() = Some(Arc::clone(backend));
        let served = self.watch(connection, requests);
        if !matches!(served, Ok(ServeEnd::HandedOver)) {
            self.leave_front_end(backend);
            self.stats.set_draining(false);
        }
        backend.end_tasks();
        *self.current.lock() = None;
        self.stats.count_end_of_connection();
        served
    }

    /// Runs the connection until it ends. Closes it if the server is stopped.
    fn watch(&self, connection: &Connection, requests: Requests) -> Result<ServeEnd, ServeError> {
        self.stats.count_connection();
        let peer = getsockopt(&connection.stream, PeerCredentials);
        self.stats.note_front_end(peer.map_or(0, |peer| peer.pid().cast_unsigned()));
        // A refused front end may reconnect many times a second.
        if self.stats.refusal().is_none() {
            tracing::info!(target: "controlpath", socket = %self.config.socket.display(),
                "front end connected");
        }
        let (gone, notifier) = new_event().map_err(io_error("create connection event"))?;
        let channel = Arc::clone(&connection.channel);
        let resizes = ResizeWatch::start(&connection.backend.threads, &self.device, channel);
        let span = tracing::Span::current();
        let (ended, waited) = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name(DISK_THREAD_NAME.to_owned());
            let protocol = thread.spawn_scoped(scope, || {
                let _span = span.enter();
                // A panic must end the connection too, so that the front end reconnects.
                let ended = catch_unwind(AssertUnwindSafe(|| connection.converse(requests)));
                notifier.notify().map(|()| ended.unwrap_or_else(|panic| resume_unwind(panic)))
            });
            let protocol = protocol.expect("start the protocol thread");
            let waited = self.wait_for_end(connection, &gone);
            let ended = protocol.join();
            resizes.end();
            (ended, waited)
        });
        match ended {
            // A stop makes the message in progress fail.
            Ok(Ok(ConnectionEnd::Refused(refusal))) if !self.stop.is_stopped() => {
                self.stats.refusals.report(&refusal);
            }
            Ok(Ok(ConnectionEnd::Closed | ConnectionEnd::Refused(_))) => {
                tracing::info!(target: "controlpath", "front end disconnected")
            }
            // `hand_over` has already logged this.
            Ok(Ok(ConnectionEnd::Left)) => {}
            Ok(Err(error)) => {
                tracing::warn!(target: "controlpath", %error, "end of connection not signalled")
            }
            Err(_) => tracing::warn!(target: "controlpath", "protocol thread panicked"),
        }
        waited
    }

    /// Waits for a disconnect, a hand-over or a stop. A stop drains and closes the connection.
    fn wait_for_end(
        &self,
        connection: &Connection,
        gone: &EventConsumer,
    ) -> Result<ServeEnd, ServeError> {
        loop {
            let woken = self.wait_or(gone);
            match woken {
                Ok(WakeReason::Other) => return Ok(ServeEnd::Stopped),
                Ok(WakeReason::Successor) if self.hand_over(Some(connection)) => {
                    return Ok(ServeEnd::HandedOver);
                }
                Ok(WakeReason::Successor) => continue,
                Ok(WakeReason::Stop) | Err(_) => {}
            }
            self.drain(&connection.backend);
            if let Err(error) = connection.stream.shutdown(Shutdown::Both) {
                tracing::debug!(target: "controlpath", %error, "connection is already closed");
            }
            return woken.map(|_| ServeEnd::Stopped);
        }
    }

    /// Completes requests in flight, and drops those that remain after the drain timeout.
    fn drain(&self, backend: &Backend) {
        backend.close(PhaseEvent::Drain);
        if !backend.wait_idle(self.config.drain_timeout) {
            tracing::warn!(target: "controlpath", timeout = ?self.config.drain_timeout,
                "requests in flight left unanswered at stop");
            backend.close(PhaseEvent::GiveUp);
        }
    }

    /// Waits for a disconnected front end's requests to finish. Cancels them after the drain
    /// timeout: on a full pool they would keep the volume in use, so that nobody could delete it.
    fn leave_front_end(&self, backend: &Backend) {
        backend.close(PhaseEvent::Discard);
        self.stats.set_draining(true);
        if !self.stop.is_stopped() {
            self.device.guest_left();
        }
        if !backend.wait_idle(self.config.drain_timeout) {
            backend.close(PhaseEvent::GiveUp);
        }
        // The loops never block, so they exit promptly.
        while !backend.wait_idle(GONE_POLL) {}
    }
}

/// Stops the queues if the server panics. In a process with other servers they would otherwise keep
/// serving a ring that the front end passes to the next server.
struct EndOnPanic<'a>(&'a Arc<Backend>);

impl Drop for EndOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.close(PhaseEvent::GiveUp);
            while !self.0.wait_idle(GONE_POLL) {}
            self.0.end_tasks();
        }
    }
}

/// Calls [`VhostBlkServer::bind`] and then [`VhostBlkServer::run`].
pub fn serve(
    device: impl BlockDevice,
    config: VhostBlkConfig,
    stop: StopHandle,
) -> Result<ServeEnd, ServeError> {
    VhostBlkServer::bind(device, config, stop)?.run()
}
