//! An in-memory network, for tests on tokio's paused clock.
//!
//! A paused clock jumps ahead whenever all tasks wait, even while bytes are on their way through a
//! real socket. Here a write wakes its reader at once, so time passes only when all work is done.

mod shaping;

pub use shaping::{shape, take_carried};

use ogee_network::net::{Connecting, Pipe, Port, Wire, use_wire};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::task::{Context, Poll};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, BufReader, DuplexStream, ReadBuf};
use tokio::sync::mpsc;

/// Unread bytes in one direction before the writer waits.
const WINDOW_BYTES: usize = 1 << 20;
/// Connections that may wait for a listener to accept them.
const BACKLOG: usize = 1024;

/// The only address that counts as being on the host of the caller.
pub const OWN_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));

/// Gives this thread a new in-memory network: `ogee_network::net` then opens no sockets on it. The
/// test's crate must enable the feature `test-hooks` of `ogee-common`.
pub fn use_memory_network() {
    use_wire(Some(Arc::new(MemoryNetwork::default())));
}

/// An unused address on the in-memory network, which does not pick one for port 0.
pub fn new_address() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(0);
    SocketAddr::from(([127, 0, 0, 1], 1024 + NEXT_PORT.fetch_add(1, Ordering::Relaxed)))
}

#[derive(Debug, Default)]
struct MemoryNetwork(Mutex<BTreeMap<SocketAddr, mpsc::Sender<DuplexStream>>>);

impl Wire for MemoryNetwork {
    fn is_own_address(&self, ip: IpAddr) -> bool {
        ip == OWN_IP
    }

    fn connect(&self, to: SocketAddr) -> Connecting {
        let listener = self.0.lock().get(&to).cloned();
        Box::pin(async move {
            let (client, server) = tokio::io::duplex(WINDOW_BYTES);
            let listener = listener.ok_or(ErrorKind::ConnectionRefused)?;
            listener.send(server).await.map_err(|_| ErrorKind::ConnectionRefused)?;
            Ok(pipe(shaping::shaped(client).await))
        })
    }

    fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Port>> {
        let mut listeners = self.0.lock();
        if listeners.get(&at).is_some_and(|listener| !listener.is_closed()) {
            return Err(ErrorKind::AddrInUse.into());
        }
        let (sender, backlog) = mpsc::channel(BACKLOG);
        listeners.insert(at, sender);
        Ok(Box::new(MemoryPort(Mutex::new(backlog))))
    }
}

#[derive(Debug)]
struct MemoryPort(Mutex<mpsc::Receiver<DuplexStream>>);

impl Port for MemoryPort {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Pipe>, SocketAddr)>> {
        let peer = SocketAddr::from(([127, 0, 0, 1], 1));
        let accepted = self.0.lock().poll_recv(cx);
        accepted.map(|stream| Ok((pipe(stream.ok_or(ErrorKind::NetworkDown)?), peer)))
    }
}

#[derive(Debug)]
struct MemoryPipe(BufReader<DuplexStream>);

fn pipe(stream: DuplexStream) -> Box<dyn Pipe> {
    Box::new(MemoryPipe(BufReader::with_capacity(1, stream)))
}

impl Pipe for MemoryPipe {
    fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<u8>>> {
        Pin::new(&mut self.0).poll_fill_buf(cx).map_ok(|bytes| bytes.first().copied())
    }
}

impl AsyncRead for MemoryPipe {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for MemoryPipe {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
