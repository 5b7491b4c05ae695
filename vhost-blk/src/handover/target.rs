//! The new daemon's side of a hand-over.
//!
//! [`Upgrade::begin`] contacts the running daemon. The caller then opens the device without
//! attaching it. [`Upgrade::prepare`] starts threads and opens connections.
//! [`PreparedUpgrade::take`] stops the old daemon and takes over its state. Finally the caller
//! attaches the device and calls [`VhostBlkServer::run`], which starts the rings. Invariant: until
//! the old daemon sends `Go`, this side touches neither the guest nor the front end and removes no
//! socket file, so an earlier failure leaves the old daemon unchanged.

use crate::backend::Backend;
use crate::channel::Channel;
use crate::connection::{Connection, Requests};
use crate::handler::Handler;
use crate::handover::acceptor::shape_bytes;
use crate::handover::exchange::FdSlot;
use crate::handover::state::{FrontEndState, HandOverState};
use crate::handover::wire::{Frame, FrameKind, VERSION, receive, send};
use crate::handover::{
    HandOverError, HandOverRefusal, HandOverTerms, io_error, socket_beside, stranger,
};
use crate::limits::VHOST_STOP_DRAIN;
use crate::parking::Parking;
use crate::queue_phase::PhaseEvent;
use crate::server::{TakenConnection, VhostBlkConfig, VhostBlkServer};
use crate::stats::VhostBlkStats;
use crate::stop::StopHandle;
use ogee_client::{AnyDevice, BlockDevice};
use ogee_proto::unix_socket::{SOCKET_PATH_BYTES_MAX, SocketError};
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use vhost::vhost_user::BackendReqHandler;
use vhost::vhost_user::message::FrontendReq;

/// Timeout from `Ready` to `State`. The old daemon may still be waiting for the requests of a
/// disconnected front end.
const STATE_TIMEOUT: Duration = Duration::from_secs(VHOST_STOP_DRAIN.as_secs() * 2);
/// Timeout from `Accepted` to `Go`. It is generous for slow machines: waiting is safe, because
/// neither daemon touches the guest meanwhile.
const GO_LIMIT: Duration = Duration::from_secs(60);
/// Flags of a vhost-user message: version 1.
const FLAGS: u32 = 1;

/// A connection to a running daemon that has agreed to a hand-over.
#[derive(Debug)]
pub struct Upgrade {
    stream: UnixStream,
    subject: String,
    client: u64,
    volume: u64,
    queues_in_use: usize,
}

impl Upgrade {
    /// Asks the daemon on `config.socket` for a hand-over. Returns `None` if there is no daemon.
    /// Fails if it refuses, belongs to another user, or uses another protocol version.
    pub fn begin(config: &VhostBlkConfig, subject: &str) -> Result<Option<Self>, HandOverError> {
        config.validate()?;
        let path = socket_beside(&config.socket);
        // No daemon can listen on such a path. It warns at startup and needs a restart to upgrade.
        if path.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            return Ok(None);
        }
        let stream = match UnixStream::connect(&path) {
            Ok(stream) => stream,
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) =>
            {
                return Ok(None);
            }
            Err(source) => return Err(SocketError::Io { verb: "connect to", path, source }.into()),
        };
        if let Some(uid) = stranger(&stream).map_err(io_error("get the running daemon's user"))? {
            return Err(HandOverError::OtherUser { path, uid });
        }
        let hello =
            [&shape_bytes((config.num_queues, config.queue_size))[..], subject.as_bytes()].concat();
        send(&stream, FrameKind::Hello, &hello, &[])?;
        let welcome = expect(&stream, FrameKind::Welcome, STATE_TIMEOUT)?;
        let (client, rest) =
            welcome.body.split_first_chunk().ok_or(HandOverError::UnexpectedMessage)?;
        let Some((volume, &[q0, q1])) = rest.split_first_chunk::<8>() else {
            return Err(HandOverError::UnexpectedMessage);
        };
        Ok(Some(Self {
            stream,
            subject: subject.to_owned(),
            client: u64::from_le_bytes(*client),
            volume: u64::from_le_bytes(*volume),
            queues_in_use: usize::from(u16::from_le_bytes([q0, q1])),
        }))
    }

    /// The client id under which the running daemon attached the volume, or 0.
    pub fn client(&self) -> u64 {
        self.client
    }

    /// The id of the running daemon's volume, which survives renames, or 0.
    pub fn volume(&self) -> u64 {
        self.volume
    }

    /// Starts the queue tasks and opens their connections. Blocks, so do not call it from a tokio
    /// worker thread.
    pub fn prepare(
        self,
        device: impl BlockDevice,
        config: VhostBlkConfig,
        stop: StopHandle,
    ) -> Result<PreparedUpgrade, HandOverError> {
        let device = AnyDevice::new(device);
        let stats = Arc::new(VhostBlkStats::default());
        let backend = Backend::start(device.clone(), &config, Arc::clone(&stats));
        let backend = backend.map_err(io_error("make queues"))?;
        let prepared =
            PreparedUpgrade { upgrade: self, device, config, stop, stats, backend: Some(backend) };
        if let Some(backend) = &prepared.backend {
            backend.warm_up(prepared.upgrade.queues_in_use);
        }
        Ok(prepared)
    }
}

/// A daemon that is ready to take over.
pub struct PreparedUpgrade {
    upgrade: Upgrade,
    device: AnyDevice,
    config: VhostBlkConfig,
    stop: StopHandle,
    stats: Arc<VhostBlkStats>,
    /// `None` once the server owns the back end.
    backend: Option<Arc<Backend>>,
}

/// The result of a hand-over. The caller must attach the device before it runs the server.
pub struct TakenOver {
    /// The server, with its front end if there was one.
    pub server: VhostBlkServer,
    /// The lock on the socket.
    pub socket_lock: Option<File>,
}

impl Drop for PreparedUpgrade {
    fn drop(&mut self) {
        if let Some(backend) = self.backend.take() {
            backend.close(PhaseEvent::GiveUp);
            backend.end_tasks();
        }
    }
}

impl PreparedUpgrade {
    /// Stops the running daemon and takes its sockets, its lock and its front end.
    ///
    /// # Errors
    /// The running daemon keeps serving. This is not guaranteed after [`HandOverError::NoGo`] or a
    /// failed system call in this process.
    pub fn take(mut self) -> Result<TakenOver, HandOverError> {
        let stream = self.upgrade.stream.try_clone().map_err(io_error("duplicate connection"))?;
        self.check_stop()?;
        send(&stream, FrameKind::Ready, &[], &[])?;
        let frame = expect(&stream, FrameKind::State, STATE_TIMEOUT)?;
        let HandOverState { listener, upgrades, socket_lock, front_end } =
            HandOverState::decode(&frame.body, frame.files)?;
        let backend = self.backend.as_ref().map(Arc::clone);
        let taken = front_end
            .zip(backend)
            .map(|((connection, state), backend)| self.adopt(connection, state, backend));
        let taken = taken.transpose()?;
        let again = socket_lock
            .as_ref()
            .map(File::try_clone)
            .transpose()
            .map_err(io_error("duplicate lock"))?;
        let is_taken = taken.is_some();
        let Upgrade { client, volume, .. } = self.upgrade;
        let terms = HandOverTerms {
            subject: self.upgrade.subject.clone(),
            client,
            volume,
            socket_lock: again,
        };
        // Do all fallible work now, while the old daemon can still resume.
        let device = self.device.clone();
        let config = self.config.clone();
        let stop = self.stop.clone();
        let mut server = VhostBlkServer::with_listener(device, config, stop, listener)?;
        let adopted = server.adopt(Arc::clone(&self.stats), upgrades, terms, taken);
        let ready = adopted.map_err(HandOverError::Serve).and_then(|()| self.check_stop());
        if let Err(error) = ready.and_then(|()| agree(&stream)) {
            server.leave();
            return Err(error);
        }
        if is_taken {
            self.backend = None;
        }
        Ok(TakenOver { server, socket_lock })
    }

    /// A stopped daemon must not take over, because that would leave the guest unserved.
    fn check_stop(&self) -> Result<(), HandOverError> {
        if self.stop.is_stopped() { Err(HandOverError::Stopped) } else { Ok(()) }
    }

    /// Rebuilds the connection from `state` without touching the guest.
    fn adopt(
        &self,
        stream: UnixStream,
        mut state: FrontEndState,
        backend: Arc<Backend>,
    ) -> Result<TakenConnection, HandOverError> {
        let handler = Arc::new(Mutex::new(Handler::new(Arc::clone(&backend))));
        let requests = led(&stream, &handler, &state)?;
        let channel = Arc::new(Channel::default());
        if let Some(found) = state.channel.take() {
            channel.set(found);
        }
        let adopted = handler.lock().unwrap_or_else(PoisonError::into_inner).adopt(state);
        let started = adopted.map_err(HandOverError::FrontEnd)?;
        let parking = Parking::new().map_err(io_error("create connection event"))?;
        let stream = backend.share_stream(stream);
        let connection = Connection { stream, backend, handler, channel, parking };
        Ok(TakenConnection { connection, requests, started })
    }
}

/// Builds the request handler for `stream`. The `vhost` crate keeps the negotiated features
/// private, so this replays the negotiation on a socket pair and then swaps in `stream`.
fn led(
    stream: &UnixStream,
    handler: &Arc<Mutex<Handler>>,
    state: &FrontEndState,
) -> Result<Requests, HandOverError> {
    let (ours, mut theirs) = UnixStream::pair().map_err(io_error("create a socket pair"))?;
    let slot = FdSlot::of(&ours);
    let mut requests = BackendReqHandler::from_stream(ours, Arc::clone(handler));
    let mut say = |request: FrontendReq, value: Option<u64>| {
        let mut message = Vec::new();
        for word in [request as u32, FLAGS, if value.is_some() { 8 } else { 0 }] {
            message.extend_from_slice(&word.to_ne_bytes());
        }
        message.extend(value.into_iter().flat_map(u64::to_ne_bytes));
        theirs.write_all(&message).map_err(io_error("write to a socket pair"))?;
        requests.handle_request().map_err(HandOverError::FrontEnd)
    };
    say(FrontendReq::GET_FEATURES, None)?;
    // Skip features that were never set: setting them to 0 has side effects.
    if state.features != 0 {
        say(FrontendReq::SET_FEATURES, Some(state.features))?;
    }
    say(FrontendReq::GET_PROTOCOL_FEATURES, None)?;
    if state.protocol_features != 0 {
        say(FrontendReq::SET_PROTOCOL_FEATURES, Some(state.protocol_features))?;
    }
    slot.take(stream).map_err(io_error("install the connection"))?;
    Ok(requests)
}

/// Receives a frame and checks its kind and version.
fn expect(stream: &UnixStream, kind: FrameKind, limit: Duration) -> Result<Frame, HandOverError> {
    let frame = receive(stream, limit)?;
    if frame.version == VERSION && frame.kind == Some(kind) {
        Ok(frame)
    } else {
        Err(unexpected(&frame))
    }
}

/// Sends `Accepted` and waits for `Go`.
fn agree(stream: &UnixStream) -> Result<(), HandOverError> {
    send(stream, FrameKind::Accepted, &[], &[])?;
    match receive(stream, GO_LIMIT) {
        Ok(frame) if frame.kind == Some(FrameKind::Go) => Ok(()),
        // The old daemon timed out and sent a refusal before `Accepted` arrived.
        Ok(frame) => Err(unexpected(&frame)),
        Err(error) => Err(HandOverError::NoGo(error)),
    }
}

/// Converts an unexpected frame into an error.
fn unexpected(frame: &Frame) -> HandOverError {
    if frame.version != VERSION {
        return HandOverError::Version { theirs: frame.version };
    }
    match (frame.kind, &frame.body[..]) {
        (Some(FrameKind::Refused), [a, b]) => {
            HandOverError::Refused(HandOverRefusal::of(u16::from_le_bytes([*a, *b])))
        }
        _ => HandOverError::UnexpectedMessage,
    }
}
