//! Listeners for `server.rs`: UNIX sockets, TCP, and sockets inherited from systemd.
//!
//! Invariants: the server removes UNIX sockets that it created, and leaves inherited ones to
//! systemd. Access control is left to the socket's directory and mode, or to the network.

use crate::stream::Accepted;
use listenfd::ListenFd;
use ogee_network::net::HandshakeSource;
use ogee_network::unix_socket::{BoundSocket, ReservedSocket, SocketError};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use tokio::net::{TcpListener, UnixListener};

/// A listen address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenOn {
    /// A UNIX socket.
    Unix {
        /// Its path; at most 107 bytes.
        path: PathBuf,
        /// Permission bits; `None` uses the umask.
        mode: Option<u32>,
        /// A group id; `None` for that of the process.
        group: Option<u32>,
    },
    /// A TCP address; port 0 picks a free one.
    Tcp(SocketAddr),
    /// All sockets of `LISTEN_FDS` (systemd socket activation, sd_listen_fds(3)).
    Inherited,
}

/// Why listening failed.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The UNIX socket cannot be bound.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// The TCP address cannot be bound.
    #[error("listen on {addr}")]
    Tcp {
        /// The configured address.
        addr: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// The process inherited no socket.
    #[error("no socket was handed over (LISTEN_FDS)")]
    NothingInherited,
    /// An inherited descriptor is not a listening stream socket.
    #[error("socket {index} of LISTEN_FDS is neither a TCP nor a UNIX stream socket that listens")]
    NotAListener {
        /// Its zero-based index.
        index: usize,
    },
    /// An inherited socket cannot be used.
    #[error("use socket {index} of LISTEN_FDS")]
    Inherited {
        /// Its zero-based index.
        index: usize,
        /// The cause.
        source: io::Error,
    },
}

#[derive(Debug)]
pub(crate) enum Listener {
    Tcp(TcpListener),
    /// Dropping `_path` removes the socket file.
    Unix {
        listener: UnixListener,
        _path: Option<BoundSocket>,
    },
}

impl Listener {
    /// Opens the listeners for `at`. Needs a tokio runtime.
    pub(crate) fn open(at: &ListenOn) -> Result<Vec<Self>, ListenError> {
        match at {
            ListenOn::Unix { path, mode, group } => {
                let (bound, listener) =
                    ReservedSocket::make(path)?.with_access(*mode, *group)?.listen()?;
                let failed =
                    |source| SocketError::Io { verb: "listen on", path: path.clone(), source };
                listener.set_nonblocking(true).map_err(failed)?;
                let listener = UnixListener::from_std(listener).map_err(failed)?;
                Ok(vec![Self::Unix { listener, _path: Some(bound) }])
            }
            ListenOn::Tcp(addr) => {
                let failed = |source| ListenError::Tcp { addr: *addr, source };
                // Use std's bind, because tokio's is needlessly async.
                let listener = std::net::TcpListener::bind(addr).map_err(failed)?;
                listener.set_nonblocking(true).map_err(failed)?;
                Ok(vec![Self::Tcp(TcpListener::from_std(listener).map_err(failed)?)])
            }
            ListenOn::Inherited => Self::inherited(),
        }
    }

    /// Duplicates the socket to pass it to another process. Fails for a TCP listener.
    pub(crate) fn duplicate(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Unix { listener, .. } => listener.as_fd().try_clone_to_owned(),
            Self::Tcp(_) => Err(io::Error::other("a TCP listener cannot be passed on")),
        }
    }

    /// Takes over a socket from another process's [`Listener::duplicate`].
    pub(crate) fn adopt(at: &ListenOn, socket: OwnedFd) -> io::Result<Self> {
        // Ignore a failure to adopt the socket's file, so that the clients continue even if the
        // file was removed.
        let path =
            if let ListenOn::Unix { path, .. } = at { BoundSocket::adopt(path).ok() } else { None };
        Ok(Self::Unix { listener: UnixListener::from_std(socket.into())?, _path: path })
    }

    fn inherited() -> Result<Vec<Self>, ListenError> {
        let mut handed = ListenFd::from_env();
        if handed.len() == 0 {
            return Err(ListenError::NothingInherited);
        }
        (0..handed.len()).map(|index| Self::take(&mut handed, index)).collect()
    }

    fn take(handed: &mut ListenFd, index: usize) -> Result<Self, ListenError> {
        let failed = |source| ListenError::Inherited { index, source };
        // If the socket has another type, this attempt leaves it in place.
        if let Ok(Some(listener)) = handed.take_unix_listener(index) {
            listener.set_nonblocking(true).map_err(failed)?;
            let listener = UnixListener::from_std(listener).map_err(failed)?;
            return Ok(Self::Unix { listener, _path: None });
        }
        match handed.take_tcp_listener(index) {
            Ok(Some(listener)) => {
                listener.set_nonblocking(true).map_err(failed)?;
                Ok(Self::Tcp(TcpListener::from_std(listener).map_err(failed)?))
            }
            Ok(None) | Err(_) => Err(ListenError::NotAListener { index }),
        }
    }

    pub(crate) fn tcp_addr(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr().ok(),
            Self::Unix { .. } => None,
        }
    }

    /// Accepts a client and describes the peer for the log.
    pub(crate) async fn accept(&self) -> io::Result<(Accepted, String, HandshakeSource)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((
                    Accepted::Tcp(stream.into_std()?),
                    peer.to_string(),
                    HandshakeSource::Address(peer.ip()),
                ))
            }
            Self::Unix { listener, .. } => {
                let (stream, _) = listener.accept().await?;
                let user = stream.peer_cred()?;
                let pid = user.pid();
                let peer =
                    pid.map_or_else(|| "unix".to_owned(), |pid| format!("unix, process {pid}"));
                Ok((Accepted::Unix(stream.into_std()?), peer, HandshakeSource::User(user.uid())))
            }
        }
    }
}
