//! Traits through which a simulation replaces the network.
//!
//! The simulation calls [`use_wire`] before it runs each process. That wire then creates all of the
//! thread's connections and listeners. A thread without a wire uses real sockets.

use std::cell::RefCell;
use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite};

/// A simulated connection.
pub trait Pipe: AsyncRead + AsyncWrite + Send + Sync + Unpin + Debug {
    /// Peeks at the next byte without consuming it. `None` at the end of the stream.
    fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<u8>>>;
}

/// A pending connection attempt.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Pipe>>> + Send>>;

/// A simulated listener.
pub trait Port: Send + Sync + Debug {
    /// Accepts the next connection and returns its peer address. Fails if the network is gone.
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Pipe>, SocketAddr)>>;
}

/// Makes connections for one process.
pub trait Wire: Send + Sync + Debug {
    /// Connects.
    fn connect(&self, to: SocketAddr) -> Connecting;

    /// Listens. Fails if the address is in use.
    fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Port>>;

    /// Whether the process runs on the host with this address.
    fn is_own_address(&self, _ip: IpAddr) -> bool {
        false
    }
}

thread_local! {
    static WIRE: RefCell<Option<Arc<dyn Wire>>> = const { RefCell::new(None) };
}

/// Sets this thread's wire. `None` selects real sockets. Needs the feature `test-hooks`.
pub fn use_wire(wire: Option<Arc<dyn Wire>>) {
    WIRE.set(wire);
}

pub(super) fn current() -> Option<Arc<dyn Wire>> {
    if ogee_common::TEST_HOOKS { WIRE.with_borrow(Clone::clone) } else { None }
}
