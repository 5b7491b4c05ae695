//! One front-end connection: its socket, its message handler and the protocol thread's loop.
//!
//! Invariants: a rejected message ends only this connection; the protocol thread consumes a message
//! only while it holds [`Connection::is_open`].

use crate::backend::Backend;
use crate::channel::{Channel, FLAGS, peek_message};
use crate::fd_slot::FdSlot;
use crate::handler::Handler;
use crate::handler::state::{Files, FrontEndState};
use crate::refusal::FrontEndRefusal;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};
use vhost::vhost_user::message::FrontendReq;
use vhost::vhost_user::{BackendReqHandler, Error};

/// Reads messages and sends replies. It keeps the negotiated features in private fields.
pub(crate) type Requests = BackendReqHandler<Mutex<Handler>>;

pub(crate) struct Connection {
    /// Used to poll the socket, and to close it from another thread.
    pub(crate) stream: Arc<UnixStream>,
    pub(crate) backend: Arc<Backend>,
    handler: Arc<Mutex<Handler>>,
    pub(crate) channel: Arc<Channel>,
    /// Whether the connection still handles messages. A freeze holds this lock, so new messages
    /// wait in the socket.
    pub(crate) is_open: Arc<tokio::sync::Mutex<bool>>,
}

impl Connection {
    pub(crate) fn new(stream: UnixStream, backend: Arc<Backend>) -> Self {
        let handler = Arc::new(Mutex::new(Handler::new(Arc::clone(&backend))));
        let stream = backend.share_stream(stream);
        Self { stream, backend, handler, channel: Arc::default(), is_open: Arc::new(true.into()) }
    }

    /// Creates the request handler for a front end that has just connected.
    pub(crate) fn begin(&self) -> Result<Requests, Error> {
        let stream = self.stream.try_clone().map_err(Error::ReqHandlerError)?;
        Ok(BackendReqHandler::from_stream(stream, Arc::clone(&self.handler)))
    }

    /// Restores a frozen connection from `state`, and starts its rings.
    pub(crate) fn resume(&self, state: &FrontEndState, files: &Files) -> Result<Requests, Error> {
        let requests = renegotiate(&self.stream, &self.handler, state)?;
        if let Some(channel) = state.channel {
            self.channel.set(files.get(channel)?);
        }
        let mut handler = self.handler.lock().unwrap_or_else(PoisonError::into_inner);
        let started = handler.adopt(state, files)?;
        handler.start_rings(&started);
        Ok(requests)
    }

    /// Exports a frozen connection.
    pub(crate) fn state(&self, files: &mut Files) -> io::Result<FrontEndState> {
        let stream = files.put(&self.stream)?;
        let channel = self.channel.duplicate()?.map(|channel| files.put(channel)).transpose()?;
        self.handler.lock().unwrap_or_else(PoisonError::into_inner).state(stream, channel, files)
    }

    /// Handles the front end's messages until it leaves or is refused.
    pub(crate) fn converse(&self, mut requests: Requests) -> Option<FrontEndRefusal> {
        loop {
            if self.backend.must_tell_size() {
                self.channel.config_changed();
            }
            // If this fails, `handle_request` will hit the same error and report it.
            let (request, channel) = peek_message(&self.stream).unwrap_or_default();
            let mut is_open = self.is_open.blocking_lock();
            // Mark the connection as closed while the message is handled. After an error or a panic
            // it then stays closed, and a live upgrade does not hand it over.
            *is_open = false;
            if let Some(channel) = channel {
                self.channel.set(channel);
            }
            if let Err(error) = requests.handle_request() {
                return FrontEndRefusal::of_message(request, error);
            }
            *is_open = true;
        }
    }
}

/// Builds the request handler for `stream`. The `vhost` crate keeps the negotiated features
/// private, so this replays the negotiation on a socket pair and then swaps in `stream`.
fn renegotiate(
    stream: &UnixStream,
    handler: &Arc<Mutex<Handler>>,
    state: &FrontEndState,
) -> Result<Requests, Error> {
    let (ours, mut theirs) = UnixStream::pair().map_err(Error::ReqHandlerError)?;
    let slot = FdSlot::of(&ours);
    let mut requests = BackendReqHandler::from_stream(ours, Arc::clone(handler));
    let mut say = |request: FrontendReq, value: Option<u64>| {
        let mut message = Vec::new();
        for word in [request as u32, FLAGS, if value.is_some() { 8 } else { 0 }] {
            message.extend_from_slice(&word.to_ne_bytes());
        }
        message.extend(value.into_iter().flat_map(u64::to_ne_bytes));
        theirs.write_all(&message).map_err(Error::ReqHandlerError)?;
        requests.handle_request()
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
    slot.take(stream).map_err(Error::ReqHandlerError)?;
    Ok(requests)
}
