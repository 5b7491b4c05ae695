//! The server: listens on one socket and serves each front end on a thread, until it is stopped.
//!
//! A read-only device has any number of front ends. A writable one has one, and turns others away.
//! Invariants: its next front end is served only after all earlier requests have ended or are
//! cancelled, so a stale write cannot overwrite a new one; a stop closes a connection only after
//! requests in flight are answered or `drain_timeout` expires. Unanswered requests stay in the
//! in-flight memory and are resubmitted when the front end reconnects.

use crate::backend::Backend;
use crate::channel::ResizeWatch;
use crate::connection::{Connection, Requests};
use crate::freeze::{Freezer, ServerState};
use crate::handler::state::{Files, FrontEndState};
use crate::identity::Identity;
use crate::limits::{VHOST_CHAIN_DESCRIPTORS_MAX, VHOST_QUEUES_MAX, VHOST_STOP_DRAIN};
use crate::queue_phase::PhaseEvent;
use crate::refusal::FrontEndRefusal;
use crate::stats::VhostBlkStats;
use crate::stop::StopHandle;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use ogee_client::{AnyDevice, BlockDevice};
use ogee_common::clock;
use ogee_network::unix_socket::{BoundSocket, ReservedSocket, SocketError};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use std::io;
use std::io::ErrorKind::{ConnectionAborted, WouldBlock};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::Scope;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};
use vhost::vhost_user::Error;

/// Default number of queues. It covers the vCPUs of a small VM, so `num-queues` can be omitted.
pub const NUM_QUEUES_DEFAULT: u16 = 8;
/// Default ring size, the same as QEMU's for vhost-user-blk.
pub const QUEUE_SIZE_DEFAULT: u16 = 128;
/// The poll interval while waiting for queue loops to exit after they were told to drop their
/// requests.
const GONE_POLL: Duration = Duration::from_millis(50);
/// How long to wait for one of two connections to a writable socket to close before the newer one
/// is turned away. Either may be a probe, and the older one may belong to a hypervisor that is
/// quitting.
const RIVAL_GRACE: Duration = Duration::from_millis(250);
/// Pause after a failed accept (no descriptors left).
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of connections to a read-only socket: in total, and (below) per process.
const READERS_MAX: usize = 1024;
const PROCESS_READERS_MAX: usize = 32;

/// What to serve and where.
#[derive(Debug, Clone)]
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
    /// Identifies the served data. A reconnecting guest that was served other data is refused.
    pub identity: Identity,
    /// While this file exists, only a guest that boots in a new hypervisor is served; the IO of
    /// others waits. That boot removes the file.
    pub change_marker: Option<PathBuf>,
    /// The only process that may use a writable device, even while it is not connected. It can be
    /// set while the server runs.
    pub reserved_for: Arc<OnceLock<u32>>,
    /// Decides which processes may connect. Without it, the socket's permissions alone decide.
    pub peers: Option<Arc<dyn PeerFilter>>,
}

/// See [`VhostBlkConfig::peers`].
pub trait PeerFilter: std::fmt::Debug + Send + Sync {
    /// Called for each connection, with the pid of its process, or 0 if that is not visible.
    fn admits(&self, pid: u32) -> bool;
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
            identity: Identity::default(),
            change_marker: None,
            reserved_for: Arc::default(),
            peers: None,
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

/// A socket reserved before its device is open. All checks have passed, but no front end can
/// connect yet.
///
/// A daemon reserves the socket before it takes a volume from another client, so that client never
/// loses the volume to a server that cannot start.
#[derive(Debug)]
pub struct VhostBlkSocket {
    config: VhostBlkConfig,
    origin: SocketOrigin,
}

#[derive(Debug)]
enum SocketOrigin {
    Reserved(ReservedSocket),
    Inherited(ServerState, Files),
}

impl VhostBlkSocket {
    /// Validates `config` and creates the socket with its group and mode.
    pub fn reserve(config: VhostBlkConfig) -> Result<Self, ServeError> {
        config.validate()?;
        let socket = ReservedSocket::make(&config.socket)?
            .with_access(config.socket_mode, config.socket_group)?;
        Ok(Self { config, origin: SocketOrigin::Reserved(socket) })
    }

    /// Takes over the socket and the front ends of a [`crate::Frozen`] server, which must never
    /// thaw.
    pub fn inherit(config: VhostBlkConfig, state: ServerState, files: Vec<OwnedFd>) -> Self {
        Self { config, origin: SocketOrigin::Inherited(state, Files(files)) }
    }
}

/// The listener and the connected front ends. Its lock is held while accepting a front end, while
/// stopping, and during a freeze.
pub(crate) struct Entrance {
    pub(crate) listener: Weak<UnixListener>,
    front_ends: Vec<FrontEnd>,
}

struct FrontEnd {
    connection: Weak<Connection>,
    /// This channel disconnects when the front end's requests and thread have ended.
    ended: Receiver<()>,
}

impl Entrance {
    pub(crate) fn connections(&self) -> Vec<Arc<Connection>> {
        self.front_ends.iter().filter_map(|front_end| front_end.connection.upgrade()).collect()
    }
}

/// A bound socket and the device behind it.
pub struct VhostBlkServer {
    service: Service,
    /// Held from the start, so that the server cannot be frozen before it has resumed the inherited
    /// front ends.
    entrance: OwnedMutexGuard<Entrance>,
    inherited: Vec<FrontEndState>,
    files: Files,
}

/// What the threads of a server share.
struct Service {
    device: AnyDevice,
    config: VhostBlkConfig,
    listener: Arc<UnixListener>,
    entrance: Arc<Mutex<Entrance>>,
    stats: Arc<VhostBlkStats>,
    stop: StopHandle,
    _socket: Option<BoundSocket>,
}

/// The name of the threads that serve a single disk. A panic in such a thread ends only its
/// connection or server.
pub const DISK_THREAD_NAME: &str = "vhost-blk";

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
        let VhostBlkSocket { config, origin } = socket;
        let config = VhostBlkConfig { identity, ..config };
        let stats = Arc::new(VhostBlkStats::default());
        let mut inherited = vec![];
        let mut files = Files::default();
        let (socket, listener) = match origin {
            SocketOrigin::Reserved(socket) => {
                socket.listen().map(|(socket, listener)| (Some(socket), listener))?
            }
            SocketOrigin::Inherited(state, passed) => {
                *stats.rivals.lock() = state.rivals;
                inherited = state.front_ends;
                files = passed;
                let listener = files.get(state.listener).map_err(io::Error::other);
                // Ignore a failure to adopt the socket's file, so that the guests continue even if
                // the file was removed.
                (
                    BoundSocket::adopt(&config.socket).ok(),
                    listener.map_err(io_error("inherit socket"))?,
                )
            }
        };
        listener.set_nonblocking(true).map_err(io_error("prepare listening socket"))?;
        let listener = Arc::new(listener);
        let entrance = Entrance { listener: Arc::downgrade(&listener), front_ends: vec![] };
        let entrance = Arc::new(Mutex::new(entrance));
        let locked = Arc::clone(&entrance).try_lock_owned().expect("the lock is new");
        // Count inherited connections now, so that the socket does not look unused before the
        // server runs.
        inherited.iter().for_each(|_| stats.count_connection());
        let device = AnyDevice::new(device);
        let service = Service { device, config, listener, entrance, stats, stop, _socket: socket };
        Ok(Self { service, entrance: locked, inherited, files })
    }

    /// The counters, readable while the server runs.
    pub fn stats(&self) -> Arc<VhostBlkStats> {
        Arc::clone(&self.service.stats)
    }

    /// Returns a handle that can freeze the running server.
    pub fn freezer(&self) -> Freezer {
        Freezer { entrance: Arc::clone(&self.service.entrance), stats: self.stats() }
    }

    /// Serves until a stop, which removes the socket. Blocks, so do not call it from a tokio worker
    /// thread.
    ///
    /// # Errors
    /// One of the server's own system calls failed. A misbehaving front end only loses its
    /// connection.
    pub fn run(self) -> Result<(), ServeError> {
        let Self { service, entrance, inherited, files } = self;
        std::thread::scope(|scope| {
            let _close = CloseAll(&service);
            let mut entrance = entrance;
            for state in inherited {
                let resume = |connection: &Connection| connection.resume(&state, &files);
                let started =
                    files.get(state.stream).and_then(|stream| service.start(scope, stream, resume));
                service.enter(&mut entrance, started);
            }
            drop((entrance, files));
            service.accept_all(scope)
        })
    }
}

impl Entrance {
    /// Whether a read-only socket may accept another connection from `pid`. Connections are limited
    /// because each uses a thread and descriptors that all guests of the host share. The
    /// per-process limit does not apply to other pid namespaces, whose processes all appear as
    /// pid 0.
    fn has_room_for_reader(&self, pid: u32) -> bool {
        let open = self.front_ends.iter().filter_map(|it| it.connection.upgrade());
        let pids: Vec<u32> = open.map(|connection| connection.backend.pid).collect();
        let own = pids.iter().filter(|other| pid != 0 && **other == pid).count();
        let has_room = pids.len() < READERS_MAX && own < PROCESS_READERS_MAX;
        if !has_room && ogee_network::net::is_new_refusal(format!("vhost-user {pid}")) {
            tracing::warn!(target: "controlpath", pid, own, all = pids.len(),
                "a front end is refused: too many connections");
        }
        has_room
    }
}

impl Service {
    fn accept_all<'s>(&'s self, scope: &'s Scope<'s, '_>) -> Result<(), ServeError> {
        loop {
            let mut events = [
                PollFd::new(self.stop.event(), PollFlags::IN),
                PollFd::new(&self.listener, PollFlags::IN),
            ];
            retry_on_intr(|| poll(&mut events, None))
                .map_err(|errno| io_error("wait for front ends")(errno.into()))?;
            let mut entrance = self.entrance.blocking_lock();
            if self.stop.is_stopped() {
                return Ok(());
            }
            match self.listener.accept() {
                Ok((stream, _))
                    if self
                        .config
                        .peers
                        .as_ref()
                        .is_some_and(|it| !it.admits(peer_pid(&stream))) => {}
                Ok((stream, _)) => {
                    let has_room = if self.device.info().read_only {
                        entrance.has_room_for_reader(peer_pid(&stream))
                    } else {
                        self.make_room(&entrance, &stream)
                    };
                    if has_room {
                        self.stats.count_connection();
                        self.enter(&mut entrance, self.start(scope, stream, Connection::begin));
                    }
                }
                // The peer disconnected before the accept.
                Err(e) if matches!(e.kind(), WouldBlock | ConnectionAborted) => {}
                Err(error) => {
                    self.stats.refusals.report(&FrontEndRefusal::System(error));
                    std::thread::sleep(ACCEPT_PAUSE);
                }
            }
        }
    }

    /// Decides whether `newcomer` may use a writable device. If the current front end is leaving,
    /// waits until it has ended. Returns false if it stays, or if the device is reserved for
    /// another process.
    fn make_room(&self, entrance: &Entrance, newcomer: &UnixStream) -> bool {
        if let Some(&owner) = self.config.reserved_for.get()
            && owner != peer_pid(newcomer)
        {
            self.stats.rivals.lock().turn_away(peer_pid(newcomer), owner);
            return false;
        }
        let Some(front_end) = entrance.front_ends.last() else { return true };
        if let Some(holder) = front_end.connection.upgrade() {
            let is_leaving = || {
                any_closes(&[&holder.stream], Duration::ZERO)
                    || holder.is_open.try_lock().is_ok_and(|is_open| !*is_open)
            };
            let both = [&holder.stream, newcomer];
            if !is_leaving() && !any_closes(&both, RIVAL_GRACE) && is_exiting(holder.backend.pid) {
                any_closes(&both, self.config.drain_timeout);
            }
            if !is_leaving() {
                if !any_closes(&[newcomer], Duration::ZERO) {
                    self.stats.rivals.lock().turn_away(peer_pid(newcomer), holder.backend.pid);
                }
                return false;
            }
            // Abandon the requests after the drain timeout. The front end may have died while its
            // protocol thread was waiting, without a timeout, for a ring to stop.
            if front_end.ended.recv_timeout(self.config.drain_timeout)
                == Err(RecvTimeoutError::Timeout)
            {
                holder.backend.close(PhaseEvent::GiveUp);
            }
        }
        // Nothing is ever sent: the error is the signal.
        let _ = front_end.ended.recv();
        true
    }

    fn enter(&self, entrance: &mut Entrance, started: Result<FrontEnd, Error>) {
        entrance.front_ends.retain(|front_end| front_end.connection.strong_count() > 0);
        match started {
            Ok(front_end) => entrance.front_ends.push(front_end),
            Err(error) => {
                if let Some(refusal) = FrontEndRefusal::of_message(0, error) {
                    self.stats.refusals.report(&refusal);
                }
                self.stats.count_end_of_connection();
            }
        }
    }

    /// Starts the queues and the thread of a front end.
    fn start<'s>(
        &'s self,
        scope: &'s Scope<'s, '_>,
        stream: UnixStream,
        begin: impl FnOnce(&Connection) -> Result<Requests, Error>,
    ) -> Result<FrontEnd, Error> {
        let pid = peer_pid(&stream);
        self.stats.note_front_end(pid);
        let backend =
            Backend::start(self.device.clone(), &self.config, Arc::clone(&self.stats), pid);
        let queues = EndQueues(backend.map_err(Error::ReqHandlerError)?);
        let connection = Arc::new(Connection::new(stream, Arc::clone(&queues.0)));
        let requests = begin(&connection)?;
        let (running, ended) = sync_channel(0);
        let front_end = FrontEnd { connection: Arc::downgrade(&connection), ended };
        let span = tracing::Span::current();
        let serve = move || {
            let _span = span.enter();
            // A panic ends only this connection, and the front end reconnects.
            if catch_unwind(AssertUnwindSafe(|| self.serve(&connection, requests))).is_err() {
                tracing::warn!(target: "controlpath", "protocol thread panicked");
            }
            drop(queues);
            self.stats.count_end_of_connection();
            drop(running);
        };
        let thread = std::thread::Builder::new().name(DISK_THREAD_NAME.to_owned());
        thread.spawn_scoped(scope, serve).map_err(Error::ReqHandlerError)?;
        Ok(front_end)
    }

    /// Runs a connection, and then waits up to the drain timeout for its requests. The wait is
    /// bounded because requests stuck on a full pool would keep the volume in use, so that it could
    /// not be deleted.
    fn serve(&self, connection: &Connection, requests: Requests) {
        let backend = &connection.backend;
        // Do not log the connections of a refused front end, which may reconnect many times a
        // second.
        if self.stats.refusal().is_none() {
            tracing::info!(target: "controlpath", socket = %self.config.socket.display(),
                "front end connected");
        }
        let channel = Arc::clone(&connection.channel);
        let resizes = ResizeWatch::start(&backend.threads, &self.device, channel);
        match connection.converse(requests) {
            // Ignore errors during a stop, which makes the message in progress fail.
            Some(refusal) if !self.stop.is_stopped() => self.stats.refusals.report(&refusal),
            _ => tracing::info!(target: "controlpath", "front end disconnected"),
        }
        backend.close(PhaseEvent::Discard);
        resizes.end();
        if !self.stop.is_stopped() && self.stats.connections_open() == 1 {
            self.device.guest_left();
        }
        self.stats.while_draining(|| backend.wait_idle(self.config.drain_timeout));
    }
}

/// The peer's process id, or 0 if its pid namespace is not visible.
fn peer_pid(stream: &UnixStream) -> u32 {
    getsockopt(stream, PeerCredentials).map_or(0, |peer| peer.pid().cast_unsigned())
}

/// Whether a process is exiting, which shows as an empty command line. A killed process frees its
/// memory before it closes its sockets, and with a large guest that takes seconds.
fn is_exiting(pid: u32) -> bool {
    std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.is_empty())
}

/// Whether any of the peers hangs up within `limit`. This works even if unread messages remain.
fn any_closes(streams: &[&UnixStream], limit: Duration) -> bool {
    let mut events: Vec<_> = streams.iter().map(|s| PollFd::new(s, PollFlags::RDHUP)).collect();
    let limit = Timespec::try_from(limit).ok();
    retry_on_intr(|| poll(&mut events, limit.as_ref())).is_ok_and(|closed| closed > 0)
}

/// Completes the requests in flight, up to the drain timeout, and closes all connections.
struct CloseAll<'a>(&'a Service);

impl Drop for CloseAll<'_> {
    fn drop(&mut self) {
        let mut entrance = self.0.entrance.blocking_lock();
        entrance.listener = Weak::new();
        let connections = entrance.connections();
        connections.iter().for_each(|connection| connection.backend.close(PhaseEvent::Drain));
        let timeout = self.0.config.drain_timeout;
        let began = clock::now();
        for connection in connections {
            if !connection.backend.wait_idle(timeout.saturating_sub(began.elapsed())) {
                tracing::warn!(target: "controlpath", ?timeout,
                    "requests in flight left unanswered at stop");
                connection.backend.close(PhaseEvent::GiveUp);
            }
            if let Err(error) = connection.stream.shutdown(Shutdown::Both) {
                tracing::debug!(target: "controlpath", %error, "connection is already closed");
            }
        }
    }
}

/// Stops the queues, even after a panic. They would otherwise keep serving a ring that the front
/// end passes to its next connection.
struct EndQueues(Arc<Backend>);

impl Drop for EndQueues {
    fn drop(&mut self) {
        self.0.close(PhaseEvent::GiveUp);
        // The loops never block, so they exit promptly.
        while !self.0.wait_idle(GONE_POLL) {}
        self.0.end_tasks();
    }
}

/// Calls [`VhostBlkServer::bind`] and then [`VhostBlkServer::run`].
pub fn serve(
    device: impl BlockDevice,
    config: VhostBlkConfig,
    stop: StopHandle,
) -> Result<(), ServeError> {
    VhostBlkServer::bind(device, config, stop)?.run()
}
