//! A client connection: TCP or UNIX, plaintext or TLS.
//!
//! `server.rs` creates it for `connection.rs`. The peer is a local or nearby client, not a cluster
//! node. Invariants: TCP uses NODELAY, because we batch replies ourselves, and keepalive, so that a
//! dead host does not hold a connection for hours. Once TLS has started, no plaintext is sent or
//! received. Writes may be buffered until a flush.

use crate::limits::NBD_READ_BYTES;
use ogee_network::net::{ServerTls, ServerTlsStream};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::set_socket_send_buffer_size_force;
use socket2::{SockRef, TcpKeepalive};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

/// Send buffer of an NBD UNIX socket, sized so that a large reply needs one system call. The
/// kernel's default fits one 128 KiB reply.
const NBD_UNIX_SEND_BYTES: usize = 512 << 10;
/// Idle time before TCP keepalive probes start, so that a dead NBD client frees its connection.
const NBD_KEEPALIVE: Duration = Duration::from_secs(60);
/// Time between two probes; after nine (the kernel's default) the connection ends.
const NBD_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// An accepted connection, not yet registered with a runtime.
#[derive(Debug)]
pub(crate) enum Accepted {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

impl Accepted {
    /// Registers the connection with the current runtime.
    pub(crate) fn register(self) -> io::Result<Stream> {
        match self {
            Self::Tcp(stream) => {
                stream.set_nodelay(true)?;
                let keepalive = TcpKeepalive::new()
                    .with_time(NBD_KEEPALIVE)
                    .with_interval(NBD_KEEPALIVE_INTERVAL);
                SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
                stream.set_nonblocking(true)?;
                Ok(Stream::Clear(Socket::Left(TcpStream::from_std(stream)?)))
            }
            Self::Unix(stream) => {
                // Exceed the system limit if permitted, else go up to it. If both fail, sends are
                // just smaller.
                if set_socket_send_buffer_size_force(&stream, NBD_UNIX_SEND_BYTES).is_err() {
                    let _ = SockRef::from(&stream).set_send_buffer_size(NBD_UNIX_SEND_BYTES);
                }
                stream.set_nonblocking(true)?;
                Ok(Stream::Clear(Socket::Right(UnixStream::from_std(stream)?)))
            }
        }
    }
}

type Socket = Either<TcpStream, UnixStream>;

/// A connection registered with a runtime.
#[derive(Debug)]
pub(crate) enum Stream {
    Clear(Socket),
    /// TLS reads 4 KiB at a time, so the buffer saves system calls.
    Tls(Box<ServerTlsStream<BufReader<Socket>>>),
    /// A cancelled TLS handshake dropped the socket.
    Gone,
}

impl Stream {
    /// Whether this is a plaintext TCP connection.
    pub(crate) const fn is_clear_tcp(&self) -> bool {
        matches!(self, Self::Clear(Socket::Left(_)))
    }

    pub(crate) fn is_tcp(&self) -> bool {
        matches!(self.socket(), Some(Socket::Left(_)))
    }

    /// The client's process, if it is on this host and we can see it.
    pub(crate) fn peer_pid(&self) -> Option<u32> {
        let Socket::Right(unix) = self.socket()? else { return None };
        u32::try_from(unix.peer_cred().ok()?.pid()?).ok().filter(|pid| *pid != 0)
    }

    /// Duplicates the socket to pass it to another process. Fails for TCP and TLS.
    pub(crate) fn duplicate(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Clear(Socket::Right(unix)) => unix.as_fd().try_clone_to_owned(),
            _ => Err(io::Error::other("a connection over TCP or TLS cannot be passed on")),
        }
    }

    fn socket(&self) -> Option<&Socket> {
        match self {
            Self::Clear(socket) => Some(socket),
            Self::Tls(stream) => Some(stream.get_ref().0.get_ref()),
            Self::Gone => None,
        }
    }

    pub(crate) const fn is_tls(&self) -> bool {
        matches!(self, Self::Tls(_))
    }

    /// Runs the TLS handshake, without a timeout. Dropping the future closes the socket.
    ///
    /// # Errors
    /// The client was rejected. The caller may only shut the connection down.
    pub(crate) async fn start_tls(&mut self, tls: &ServerTls) -> io::Result<()> {
        let Self::Clear(socket) = std::mem::replace(self, Self::Gone) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let buffered = BufReader::with_capacity(NBD_READ_BYTES, socket);
        match Box::pin(tls.accept(buffered)).await {
            Ok(stream) => {
                *self = Self::Tls(Box::new(stream));
                Ok(())
            }
            Err(refused) => {
                *self = Self::Clear(refused.io.into_inner());
                Err(refused.error)
            }
        }
    }

    /// Whether the client has hung up. A UNIX socket shows this at once, TCP once the packets
    /// arrive. On TCP a half-close counts too, because a killed client sends the same FIN.
    pub(crate) fn is_cut(&self) -> bool {
        let Some(socket) = self.socket() else { return true };
        let (fd, events) = match socket {
            Socket::Left(tcp) => (tcp.as_fd(), PollFlags::RDHUP),
            Socket::Right(unix) => (unix.as_fd(), PollFlags::empty()),
        };
        reports(fd, events)
    }

    /// Whether a TCP socket has unread input. This can be true even after a read returned
    /// `Pending`, because the runtime learns of input late and forces busy tasks to yield.
    pub(crate) fn has_tcp_input(&self) -> bool {
        matches!(self.socket(), Some(Socket::Left(tcp)) if reports(tcp.as_fd(), PollFlags::IN))
    }
}

/// HUP and ERR are reported even with no events requested. A failed poll reports nothing.
fn reports(fd: BorrowedFd<'_>, events: PollFlags) -> bool {
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    let mut look = [PollFd::from_borrowed_fd(fd, events)];
    poll(&mut look, Some(&now)).is_ok_and(|reported| reported > 0)
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Clear(socket) => Pin::new(socket).poll_read(cx, buf),
            // Treat a missing close_notify as EOF. NBD has its own disconnect, and detects
            // truncated messages just as it does without TLS.
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buf).map(|read| match read {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
                other => other,
            }),
            Self::Gone => Poll::Ready(Ok(())),
        }
    }
}

/// Forwards a poll call to the inner stream.
macro_rules! inside {
    ($self:expr, $call:ident($($argument:expr),*), gone $gone:expr) => {
        match $self.get_mut() {
            Self::Clear(socket) => Pin::new(socket).$call($($argument),*),
            Self::Tls(stream) => Pin::new(stream).$call($($argument),*),
            Self::Gone => Poll::Ready($gone),
        }
    };
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        inside!(self, poll_write(cx, buf), gone Err(io::ErrorKind::NotConnected.into()))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        inside!(self, poll_write_vectored(cx, bufs), gone Err(io::ErrorKind::NotConnected.into()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        inside!(self, poll_flush(cx), gone Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        inside!(self, poll_shutdown(cx), gone Ok(()))
    }
}
