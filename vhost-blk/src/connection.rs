//! One front-end connection: its socket, its message handler and the protocol thread's loop.
//!
//! The server creates one per front end, and so does a hand-over (`handover/target.rs`).
//! Invariants: a rejected message ends only this connection; the protocol thread can be parked
//! between two messages (`parking.rs`).

use crate::backend::Backend;
use crate::channel::{Channel, peek_message};
use crate::handler::Handler;
use crate::parking::{Parking, ProtocolStep};
use crate::refusal::FrontEndRefusal;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use vhost::vhost_user::BackendReqHandler;

/// Reads messages and sends replies. It keeps the negotiated features in private fields.
pub(crate) type Requests = BackendReqHandler<Mutex<Handler>>;

pub(crate) struct Connection {
    /// Used to poll the socket, and to close it from another thread.
    pub(crate) stream: Arc<UnixStream>,
    pub(crate) backend: Arc<Backend>,
    /// Only the protocol thread uses this, unless it is parked.
    pub(crate) handler: Arc<Mutex<Handler>>,
    pub(crate) channel: Arc<Channel>,
    pub(crate) parking: Parking,
}

/// Why the protocol thread stopped.
pub(crate) enum ConnectionEnd {
    /// The front end disconnected.
    Closed,
    Refused(FrontEndRefusal),
    /// Another process took over the connection.
    Left,
}

impl Connection {
    /// Wraps a newly accepted socket.
    pub(crate) fn new(stream: UnixStream, backend: Arc<Backend>) -> io::Result<(Self, Requests)> {
        let handler = Arc::new(Mutex::new(Handler::new(Arc::clone(&backend))));
        let requests = BackendReqHandler::from_stream(stream.try_clone()?, Arc::clone(&handler));
        let stream = backend.share_stream(stream);
        let channel = Arc::default();
        let parking = Parking::new()?;
        Ok((Self { stream, backend, handler, channel, parking }, requests))
    }

    /// Handles the front end's messages until the connection closes or is handed over.
    pub(crate) fn converse(&self, mut requests: Requests) -> ConnectionEnd {
        loop {
            match self.parking.next(&self.stream) {
                Ok(ProtocolStep::Message) => {}
                Ok(ProtocolStep::Leave) => return ConnectionEnd::Left,
                Err(error) => return ConnectionEnd::Refused(FrontEndRefusal::System(error)),
            }
            // If this fails, `handle_request` will hit the same error and report it.
            let (request, channel) = peek_message(&self.stream).unwrap_or_default();
            if let Some(channel) = channel {
                self.channel.set(channel);
            }
            if let Err(error) = requests.handle_request() {
                let refusal = FrontEndRefusal::of_message(request, error);
                return refusal.map_or(ConnectionEnd::Closed, ConnectionEnd::Refused);
            }
            if self.backend.must_tell_size() {
                self.channel.config_changed();
            }
        }
    }
}
