//! An NBD export at a UNIX socket as a benchmark target.
//!
//! It works with any server, so `ogee nbd serve` can be compared with others using the same client.
//! Each job has its own connection. TCP, TLS and structured replies are not supported. Invariants:
//! - Each turn of the job's loop sends all queued requests that the socket accepts in one batch,
//!   and reads all available replies.
//! - If the server disconnects or violates the protocol, all IO fails permanently, so no job hangs.

mod link;

use super::plan::IoKind;
use super::target::{Cause, IoBuffer, IoResult, Source, Target, TargetError};
use link::{Link, Request};
use ogee_cli_support::error::{CliError, ErrorKind};
use ogee_nbd::client::{self, ClientError, Negotiated};
use ogee_nbd::wire::command;
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::path::{Path, PathBuf};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::net::UnixStream;

const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);
/// Reads of at least this size are received directly into their buffer. Up to [`INPUT_BYTES_LARGE`]
/// bytes that arrive together with the reply header are still copied.
const LARGE_BYTES: usize = 32 << 10;
/// Size of the input buffer for large IOs.
const INPUT_BYTES_LARGE: usize = 4 << 10;
/// Size of the input buffer for small IOs. It holds many replies with their data.
const INPUT_BYTES_SMALL: usize = 128 << 10;

#[derive(Debug, Clone)]
pub(crate) struct NbdSource {
    socket: PathBuf,
    export: String,
    size_bytes: u64,
    io_bytes: usize,
}

impl NbdSource {
    /// Connects once to get the export's size. `io_bytes` is the typical IO size.
    pub(crate) fn connect(socket: &Path, export: &str, io_bytes: usize) -> Result<Self, CliError> {
        let (_, Negotiated { size_bytes, .. }) = connect(socket, export)?;
        Ok(Self { socket: socket.to_owned(), export: export.to_owned(), size_bytes, io_bytes })
    }
}

fn connect(
    socket: &Path,
    export: &str,
) -> Result<(std::os::unix::net::UnixStream, Negotiated), CliError> {
    client::connect(socket, export, HANDSHAKE_LIMIT).map_err(|error| {
        let kind = match &error {
            ClientError::Io { .. } => ErrorKind::Unavailable,
            ClientError::Refused { .. } => ErrorKind::NotFound,
            ClientError::Protocol { .. } => ErrorKind::Failure,
        };
        CliError::caused(kind, format!("load {}", socket.display()), error)
    })
}

impl Source for NbdSource {
    type Target = NbdTarget;

    fn name(&self) -> String {
        self.socket.display().to_string()
    }

    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    async fn open(&self) -> Result<NbdTarget, CliError> {
        let (stream, _) = connect(&self.socket, &self.export)?;
        let input_bytes =
            if self.io_bytes < LARGE_BYTES { INPUT_BYTES_SMALL } else { INPUT_BYTES_LARGE };
        NbdTarget::new(stream, input_bytes).map_err(|e| {
            CliError::caused(ErrorKind::Failure, format!("watch {}", self.socket.display()), e)
        })
    }
}

#[derive(Debug)]
struct NbdTargetState {
    link: Link,
    driver: Option<Waker>,
    /// Set once the connection has failed.
    broken: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("the server closed the connection")]
    Gone,
    #[error("send requests: {0}")]
    Send(io::Error),
    #[error("receive replies: {0}")]
    Receive(io::Error),
    #[error(transparent)]
    Protocol(#[from] link::ProtocolError),
    /// An error reply (proto.md, "Error values"). It fails only its own request.
    #[error("the server answered with error {errno}")]
    Refused { errno: u32 },
}

#[derive(Debug)]
pub(crate) struct NbdTarget {
    stream: UnixStream,
    state: RefCell<NbdTargetState>,
}

impl NbdTarget {
    fn new(stream: std::os::unix::net::UnixStream, input_bytes: usize) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        let stream = UnixStream::from_std(stream)?;
        let state = NbdTargetState { link: Link::new(input_bytes), driver: None, broken: None };
        Ok(Self { stream, state: RefCell::new(state) })
    }

    /// Sends a request and waits for its reply. The connection owns `data` in the meantime.
    async fn request(&self, request: Request, data: &mut Vec<u8>) -> Result<(), Cause> {
        let slot = {
            let mut state = self.state.borrow_mut();
            if let Some(broken) = &state.broken {
                return Err(broken.clone().into());
            }
            let slot = state.link.submit(request, std::mem::take(data));
            if let Some(driver) = state.driver.take() {
                driver.wake();
            }
            slot
        };
        let answer = poll_fn(|cx| {
            let mut state = self.state.borrow_mut();
            if let Some((errno, back)) = state.link.take(slot) {
                *data = back;
                return Poll::Ready(Ok(errno));
            }
            if let Some(broken) = &state.broken {
                return Poll::Ready(Err(broken.clone()));
            }
            state.link.wait(slot, cx.waker());
            Poll::Pending
        });
        match answer.await? {
            0 => Ok(()),
            errno => Err(Box::new(Fault::Refused { errno })),
        }
    }

    /// Sends and receives until both would block. Always returns `Pending`.
    fn poll_turn(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.borrow_mut();
        state.driver = Some(cx.waker().clone());
        if state.broken.is_none()
            && let Err(fault) =
                self.send(&mut state.link, cx).and_then(|()| self.receive(&mut state.link, cx))
        {
            state.broken = Some(fault.to_string());
            state.link.wake_all();
        }
        Poll::Pending
    }

    fn send(&self, link: &mut Link, cx: &mut Context<'_>) -> Result<(), Fault> {
        while link.has_output() {
            let sent = self.stream.try_write_vectored(&link.output());
            match sent {
                Ok(bytes) => link.sent(bytes),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    match self.stream.poll_write_ready(cx) {
                        Poll::Pending => return Ok(()),
                        Poll::Ready(ready) => ready.map_err(Fault::Send)?,
                    }
                }
                Err(error) => return Err(Fault::Send(error)),
            }
        }
        Ok(())
    }

    fn receive(&self, link: &mut Link, cx: &mut Context<'_>) -> Result<(), Fault> {
        loop {
            let received = self.stream.try_read_vectored(&mut link.space());
            match received {
                Ok(0) => return Err(Fault::Gone),
                Ok(bytes) => link.received(bytes)?,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    match self.stream.poll_read_ready(cx) {
                        Poll::Pending => return Ok(()),
                        Poll::Ready(ready) => ready.map_err(Fault::Receive)?,
                    }
                }
                Err(error) => return Err(Fault::Receive(error)),
            }
        }
    }
}

impl Drop for NbdTarget {
    fn drop(&mut self) {
        if self.state.get_mut().link.is_idle() {
            // Best effort: if this is lost, the server still sees the connection close.
            let _ = self.stream.try_write(&Request::DISCONNECT.header(0));
        }
    }
}

/// The connection owns the buffer while its IO is in flight.
impl IoBuffer for Vec<u8> {
    fn fill(&mut self) -> &mut [u8] {
        self
    }

    fn contents(&mut self) -> &[u8] {
        self
    }
}

impl Target for NbdTarget {
    type Buffer = Vec<u8>;

    fn buffer(&self, len: usize) -> Result<Vec<u8>, TargetError> {
        Ok(vec![0; len])
    }

    async fn io(&self, io_kind: IoKind, offset: u64, len: u32, buffer: &mut Vec<u8>) -> IoResult {
        let (kind, data) = match io_kind {
            IoKind::Read => (command::READ, buffer),
            IoKind::Write => (command::WRITE, buffer),
            IoKind::Flush => (command::FLUSH, &mut Vec::new()),
            IoKind::Discard => (command::TRIM, &mut Vec::new()),
        };
        self.request(Request { kind, offset, len }, data).await.map_err(|source| {
            let is_final = self.state.borrow().broken.is_some();
            TargetError { is_final, verb: io_kind.as_str(), offset, len: len.into(), source }
        })
    }

    async fn drive(&self) {
        poll_fn(|cx| self.poll_turn(cx)).await;
    }
}

#[cfg(test)]
mod tests;
