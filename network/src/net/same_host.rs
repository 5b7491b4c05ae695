//! Moves a TLS connection to a UNIX socket, if both ends are in one network namespace (ADR 0035).
//!
//! ```text
//! server, over TLS:  place 32 | name of a new listener 16     zeros: it has none
//! client, over TLS:  name from which it has connected 16      zeros: it stays, and this is the end
//! server, over TLS:  1 if it has accepted that name, or 0
//! ```
//! Every local user can see an abstract socket name, connect to it, and bind it once it is free.
//! But within one namespace a name has only one holder, and the kernel reports the name of a
//! connecting socket. Invariants:
//! - Names are random, and are bound before they are sent. So the first connection from the
//!   client's name is the client's.
//! - No byte is sent over the UNIX socket before the last message. That message proves that the
//!   server still held its name when the client connected.
//! - Nothing here blocks on a UNIX socket. If a step fails, the connection keeps using TLS.
//! - A connection from any other process (an *outsider*) is never read, and is not closed on the
//!   caller's thread.

use super::is_own_address;
use ogee_common::rng;
use ring::digest::{SHA256, digest};
use rustix::net::{
    self, AddressFamily, SendAncillaryBuffer, SendFlags, SocketAddrUnix, SocketFlags, SocketType,
};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::unix::pipe;

/// The listen backlog. This many connections from other processes may be queued before the client's
/// without shutting it out.
const BACKLOG: i32 = 16;
/// No new listener is created while this many threads are closing outsiders' connections.
const CLOSING_MAX: usize = 16;
static CLOSING: AtomicUsize = AtomicUsize::new(0);

/// A hash of the running kernel, the network namespace, and both addresses of a TCP connection.
/// Each end computes it, and the two values are equal only if both ends are in the same network
/// namespace with no proxy between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Place([u8; 32]);

impl Place {
    /// `None` without `/proc`, or if an end is on another host.
    pub(super) fn of(client: SocketAddr, server: SocketAddr) -> Option<Self> {
        // Check the addresses too, because two hosts have the same boot id if one was cloned from
        // the other while running.
        if !(is_own_address(client.ip()) && is_own_address(server.ip())) {
            return None;
        }
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
        // A container may hide the file behind an empty one.
        let boot = boot.filter(|id| !id.is_empty())?;
        let namespace = std::fs::read_link("/proc/thread-self/ns/net").ok()?;
        let [client, server] =
            [client, server].map(|addr| SocketAddr::new(addr.ip().to_canonical(), addr.port()));
        let text = format!("{} {} {client} {server}", boot.trim(), namespace.display());
        digest(&SHA256, text.as_bytes()).as_ref().try_into().ok().map(Self)
    }
}

fn random_name() -> u128 {
    u128::from(rng::nonzero_u64()) << 64 | u128::from(rng::nonzero_u64())
}

fn address(name: u128) -> SocketAddrUnix {
    SocketAddrUnix::new_abstract_name(format!("ogee/{name:032x}").as_bytes()).expect("it is short")
}

fn bind(name: u128) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    net::bind(&socket, &address(name))?;
    Ok(socket)
}

fn connect(own: u128, listener: u128) -> io::Result<LocalSocket> {
    let socket = bind(own)?;
    net::connect(&socket, &address(listener))?;
    LocalSocket::new(socket)
}

/// Listens for one client.
struct Listener {
    socket: UnixListener,
    outsiders: Vec<UnixStream>,
}

impl Listener {
    fn new(name: u128) -> io::Result<Self> {
        let socket = bind(name)?;
        net::listen(&socket, BACKLOG)?;
        Ok(Self { socket: socket.into(), outsiders: vec![] })
    }

    /// The first waiting connection from `name`.
    fn accept(&mut self, name: u128) -> Option<LocalSocket> {
        self.refuse_more();
        loop {
            let (socket, from) = self.socket.accept().ok()?;
            if from.as_abstract_name() == address(name).abstract_name() {
                socket.set_nonblocking(true).ok()?;
                return LocalSocket::new(socket.into()).ok();
            }
            self.outsiders.push(socket);
        }
    }

    /// Takes all connections other than the client's, including those still in the backlog.
    fn take_outsiders(&mut self) -> Vec<UnixStream> {
        self.refuse_more();
        self.outsiders.extend(self.socket.incoming().map_while(Result::ok));
        std::mem::take(&mut self.outsiders)
    }

    fn refuse_more(&self) {
        // Ignore the result, because Linux fails this call only for an invalid argument.
        let _ = net::shutdown(&self.socket, net::Shutdown::Read);
    }
}

impl Drop for Listener {
    /// Closes outsiders' connections on another thread, because closing them can block.
    fn drop(&mut self) {
        let outsiders = self.take_outsiders();
        if !outsiders.is_empty() {
            // If no thread can be started, they are closed here.
            let _ = std::thread::Builder::new().spawn(move || {
                CLOSING.fetch_add(1, Ordering::Relaxed);
                drop(outsiders);
                CLOSING.fetch_sub(1, Ordering::Relaxed);
            });
        }
    }
}

async fn send(tls: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    tls.write_all(message).await?;
    tls.flush().await
}

/// The server's side of the exchange. Returns `None` if the connection keeps using TLS. Fails only
/// if `tls` does.
pub(super) async fn offer(
    tls: &mut (impl AsyncRead + AsyncWrite + Unpin),
    place: Option<Place>,
) -> io::Result<Option<LocalSocket>> {
    let name = random_name();
    let place = place.filter(|_| CLOSING.load(Ordering::Relaxed) < CLOSING_MAX);
    let listener = place.and_then(|_| Listener::new(name).ok());
    let (place, name) = place.zip(listener.as_ref().map(|_| name)).unwrap_or_default();
    send(tls, &[&place.0[..], &name.to_le_bytes()].concat()).await?;
    let client @ 1.. = tls.read_u128_le().await? else { return Ok(None) };
    let socket = listener.and_then(|mut listener| listener.accept(client));
    send(tls, &[u8::from(socket.is_some())]).await?;
    Ok(socket)
}

/// The client's side of [`offer`].
pub(super) async fn answer(
    tls: &mut (impl AsyncRead + AsyncWrite + Unpin),
    place: Option<Place>,
) -> io::Result<Option<LocalSocket>> {
    let mut offered = Place::default();
    tls.read_exact(&mut offered.0).await?;
    let listener = tls.read_u128_le().await?;
    let name = random_name();
    if place == Some(offered)
        && let Ok(socket) = connect(name, listener)
    {
        send(tls, &name.to_le_bytes()).await?;
        return Ok((tls.read_u8().await? == 1).then_some(socket));
    }
    send(tls, &0_u128.to_le_bytes()).await.map(|()| None)
}

/// A connected UNIX socket that is registered with epoll for writability only while it is full.
///
/// Unlike TCP, a UNIX socket reports writability whenever its peer reads, so tokio's `UnixStream`
/// would wake its thread once for each message. This type uses tokio's pipe types instead, each of
/// which watches only one direction.
#[derive(Debug)]
pub(super) struct LocalSocket {
    socket: pipe::Receiver,
    /// A duplicate descriptor of the socket. It moves to `full` while we wait for room.
    spare: Option<OwnedFd>,
    full: Option<pipe::Sender>,
}

impl LocalSocket {
    fn new(socket: OwnedFd) -> io::Result<Self> {
        let spare = Some(socket.try_clone()?);
        Ok(Self { socket: pipe::Receiver::from_owned_fd_unchecked(socket)?, spare, full: None })
    }
}

impl AsyncRead for LocalSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl AsyncWrite for LocalSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            if let Some(full) = &self.full {
                ready!(full.poll_write_ready(cx))?;
                self.spare = self.full.take().map(pipe::Sender::into_nonblocking_fd).transpose()?;
            }
            // Suppress SIGPIPE, because a program that uses the SDK might not ignore it.
            let flags = SendFlags::NOSIGNAL;
            match net::sendmsg(&self.socket, bufs, &mut SendAncillaryBuffer::default(), flags) {
                Err(rustix::io::Errno::AGAIN) => {
                    let spare = self.spare.take().ok_or(io::ErrorKind::BrokenPipe)?;
                    self.full = Some(pipe::Sender::from_owned_fd_unchecked(spare)?);
                }
                sent => return Poll::Ready(Ok(sent?)),
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(net::shutdown(&self.socket, net::Shutdown::Write)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use tokio::io::{duplex, join, sink, split};

    const HERE: Place = Place([1; 32]);

    /// Runs both sides. `meddle` learns the listener's name before the client does.
    async fn meet<T>(
        places: [Option<Place>; 2],
        meddle: impl FnOnce(u128) -> T,
    ) -> ([Option<LocalSocket>; 2], T) {
        let (mut near, far) = duplex(100);
        let client = async {
            let (mut read, write) = split(far);
            let mut message = [0; 48];
            read.read_exact(&mut message).await.unwrap();
            let loot = meddle(u128::from_le_bytes(*message.last_chunk().unwrap()));
            (answer(&mut join(message.chain(read), write), places[1]).await, loot)
        };
        let (server, (client, loot)) = tokio::join!(offer(&mut near, places[0]), client);
        ([server.unwrap(), client.unwrap()], loot)
    }

    #[tokio::test]
    async fn only_ends_that_know_that_they_are_in_one_place_move() {
        let places = [Some(HERE), Some(Place([2; 32])), None];
        for (server, client) in places.into_iter().flat_map(|a| places.map(|b| (a, b))) {
            let (ends, ()) = meet([server, client], drop).await;
            assert_eq!(ends.map(|end| end.is_some()), [server.is_some() && server == client; 2]);
        }
    }

    #[tokio::test]
    async fn outsiders_that_connect_first_get_nothing_and_at_most_keep_the_cipher_on() {
        for count in [1, BACKLOG, BACKLOG + 1] {
            let crowd = |name| (0..count).map(|_| connect(random_name(), name).unwrap()).collect();
            let (ends, outsiders): (_, Vec<_>) = meet([Some(HERE); 2], crowd).await;
            assert_eq!(ends.each_ref().map(Option::is_some), [count <= BACKLOG; 2]);
            if let [Some(mut server), Some(mut client)] = ends {
                server.write_u8(7).await.unwrap();
                assert_eq!(client.read_u8().await.unwrap(), 7);
            }
            for mut outsider in outsiders {
                outsider.read_u8().await.expect_err("it is closed");
            }
        }
    }

    #[tokio::test]
    async fn outsiders_are_set_aside_open_and_unread() {
        let [name, client] = [random_name(), random_name()];
        let mut listener = Listener::new(name).unwrap();
        let mut all = [random_name(), client, random_name()].map(|own| connect(own, name).unwrap());
        for socket in &mut all {
            socket.write_u8(7).await.unwrap();
        }
        assert!(listener.accept(client).is_some());
        assert!(connect(random_name(), name).is_err());
        let unread = |socket: &UnixStream| rustix::io::ioctl_fionread(socket).unwrap();
        assert_eq!(listener.take_outsiders().iter().map(unread).collect::<Vec<_>>(), [1, 1]);
    }

    #[test]
    fn a_connection_with_another_host_has_no_place() {
        let [own, other] = ["127.0.0.1:1", "203.0.113.77:1"].map(|addr| addr.parse().unwrap());
        assert!(Place::of(own, own).is_some());
        assert_eq!([Place::of(own, other), Place::of(other, own)], [None; 2]);
    }

    #[tokio::test]
    async fn whoever_takes_the_name_of_a_dead_server_gets_nothing() {
        let name = random_name();
        let _squatter = Listener::new(name).unwrap();
        for last_words in [&[][..], &[0]] {
            let said = [&HERE.0[..], &name.to_le_bytes(), last_words].concat();
            let moved = answer(&mut join(&said[..], sink()), Some(HERE)).await;
            assert!(!matches!(moved, Ok(Some(_))));
        }
    }

    #[tokio::test]
    async fn a_writer_that_waits_for_room_learns_that_its_peer_is_gone() {
        let ([server, client], ()) = meet([Some(HERE); 2], drop).await;
        let mut client = client.unwrap();
        while client.write(&[0; 4096]).now_or_never().is_some() {}
        let (written, ()) = tokio::join!(biased; client.write(&[0]), async { drop(server) });
        written.expect_err("it is closed");
    }
}
