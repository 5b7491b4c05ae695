//! The daemon's control socket: accepts connections and answers one request per line.
//!
//! The socket's mode and group are the only access control: 0600, or 0660 with `--control-group`.
//! The daemon creates it under a umask, so the mode is never wider. Any peer has the daemon's full
//! access to volumes. Invariants: at most `VHOST_CONTROL_CONNECTIONS_MAX` connections are served at
//! once, while further ones wait in the listener's backlog; an idle one is closed after
//! `VHOST_CONTROL_IDLE`; a line uses at most `VHOST_CONTROL_LINE_BYTES_MAX` bytes of memory; every
//! line gets a one-line reply. An overlong line closes the connection, because the start of the
//! next line is unknown. Other invalid requests do not.

use super::operations::Daemon;
use super::protocol::{ControlRefusal, Reply, parse_request, reply_line};
use crate::error::{HostError, OnFile, Result};
use crate::limits::VHOST_CONTROL_LINE_BYTES_MAX;
use ogee_network::accept::next_connection;
use ogee_network::unix_socket::BoundSocket;
use ogee_os::error::ErrorKind;
use rustix::net::{RecvFlags, recv};
use std::convert::Infallible;
use std::fs::Permissions;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{RwLock, RwLockWriteGuard};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Connections to a control socket that are served at once. Further ones wait for their turn.
const VHOST_CONTROL_CONNECTIONS_MAX: usize = 32;
/// A control connection is closed if it sends no complete line, or reads no reply, for this long.
const VHOST_CONTROL_IDLE: Duration = Duration::from_secs(30);

/// A bound control socket, removed when dropped.
pub(super) struct ControlSocket {
    listener: UnixListener,
    _socket: Option<BoundSocket>,
    /// Connections that have no task yet.
    unserved: Vec<UnixStream>,
    tasks: JoinSet<()>,
    /// A duplicate of each task's connection, to pass on in an upgrade.
    served: Vec<Weak<OwnedFd>>,
    /// Each request holds this lock for reading from its first byte until its reply, so that
    /// `pause` can wait for it.
    gate: Arc<RwLock<()>>,
}

/// The result of reading one line.
#[derive(Debug, PartialEq, Eq)]
enum ControlLine {
    /// A complete line, without its newline.
    Whole(Vec<u8>),
    TooLong,
    /// End of stream. A partial line is discarded.
    End,
}

impl ControlSocket {
    /// Listens at `path`, accessible to the owner and optionally to `group`.
    pub(super) fn bind(path: &Path, group: Option<u32>) -> Result<Self> {
        let (socket, listener) =
            BoundSocket::bind(path, Some(0o600)).map_err(HostError::ControlSocket)?;
        if group.is_some() {
            lchown(path, None, group).on_file("set the group of", path)?;
            let mode = Permissions::from_mode(0o660);
            std::fs::set_permissions(path, mode).on_file("set the mode of", path)?;
        }
        let listener =
            listener.set_nonblocking(true).and_then(|()| UnixListener::from_std(listener));
        let listener = listener.on_file("listen on", path)?;
        Ok(Self::new(listener, Some(socket), vec![]))
    }

    fn new(listener: UnixListener, socket: Option<BoundSocket>, unserved: Vec<UnixStream>) -> Self {
        Self {
            listener,
            _socket: socket,
            unserved,
            tasks: JoinSet::new(),
            served: vec![],
            gate: Arc::default(),
        }
    }

    /// Waits for the requests in progress. Further ones stay unread until the guard is dropped.
    pub(super) async fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.gate.write().await
    }

    /// Duplicates the descriptors of a paused socket: its connections, followed by its listener.
    pub(super) fn files(&self) -> io::Result<Vec<OwnedFd>> {
        let served: Vec<_> = self.served.iter().filter_map(Weak::upgrade).collect();
        let all = served.iter().map(AsFd::as_fd).chain(self.unserved.iter().map(AsFd::as_fd));
        all.chain([self.listener.as_fd()]).map(|file| file.try_clone_to_owned()).collect()
    }

    /// Takes over another daemon's [`ControlSocket::files`], or returns `None` if there are none.
    /// The result does not own the socket's path yet.
    pub(super) fn inherit(mut files: Vec<OwnedFd>) -> io::Result<Option<Self>> {
        let Some(listener) = files.pop() else { return Ok(None) };
        let streams = files.into_iter().map(|file| UnixStream::from_std(file.into()));
        let streams = streams.collect::<io::Result<_>>()?;
        Ok(Some(Self::new(UnixListener::from_std(listener.into())?, None, streams)))
    }

    /// Makes an inherited socket remove its path when dropped.
    pub(super) fn owning(self, path: &Path) -> Self {
        Self { _socket: BoundSocket::adopt(path).ok(), ..self }
    }

    /// Accepts connections and starts their tasks. Cancellation-safe.
    pub(super) async fn serve(&mut self, daemon: &Arc<Daemon>) -> Infallible {
        loop {
            self.served.retain(|file| file.strong_count() > 0);
            for stream in self.unserved.drain(..) {
                // If no descriptor is free for the duplicate, an upgrade closes this connection
                // instead of passing it on.
                let copy = stream.as_fd().try_clone_to_owned().ok().map(Arc::new);
                self.served.extend(copy.as_ref().map(Arc::downgrade));
                let conversation = converse(stream, Arc::clone(daemon), Arc::clone(&self.gate));
                self.tasks.spawn(async move {
                    conversation.await;
                    drop(copy);
                });
            }
            let has_room = self.tasks.len() < VHOST_CONTROL_CONNECTIONS_MAX;
            let next = next_connection("control socket", || self.listener.accept());
            let (stream, _) = tokio::select! {
            accepted = next, if has_room => accepted,
                           Some(ended) = self.tasks.join_next() => {
                               if ended.is_err() {
                                   tracing::error!(target: "controlpath", "a control connection's task panicked");
                               }
                               continue;
                           }
                       };
            self.unserved.push(stream);
        }
    }
}

/// Serves the requests of one connection.
async fn converse(stream: UnixStream, daemon: Arc<Daemon>, gate: Arc<RwLock<()>>) {
    let (read, mut write) = stream.into_split();
    let mut read = BufReader::new(read);
    let mut turn = None;
    loop {
        if read.buffer().is_empty() {
            drop(turn.take());
            let stream: &UnixStream = read.get_ref().as_ref();
            let peek = || Ok(recv(stream, &mut [0; 1], RecvFlags::PEEK)?);
            if timeout(VHOST_CONTROL_IDLE, stream.async_io(Interest::READABLE, peek)).await.is_err()
            {
                return tracing::debug!(target: "controlpath", "idle control connection closed");
            }
            turn = Some(gate.read().await);
        }
        let Ok(line) = timeout(VHOST_CONTROL_IDLE, next_line(&mut read)).await else {
            return tracing::debug!(target: "controlpath", "idle control connection closed");
        };
        let (reply, is_last) = match line {
            Err(error) => {
                return tracing::debug!(target: "controlpath", %error, "control connection failed");
            }
            Ok(ControlLine::End) => return,
            Ok(ControlLine::Whole(line)) => match parse_request(&line) {
                Ok(request) => (daemon.answer(request).await, false),
                Err(refusal) => (Reply::Error(refusal), false),
            },
            Ok(ControlLine::TooLong) => {
                let text = format!("request: longer than {VHOST_CONTROL_LINE_BYTES_MAX} bytes");
                (Reply::Error(ControlRefusal::new(ErrorKind::Usage, text)), true)
            }
        };
        let line = reply_line(reply);
        let sent = timeout(VHOST_CONTROL_IDLE, write.write_all(line.as_bytes())).await;
        if is_last || !matches!(sent, Ok(Ok(()))) {
            return;
        }
    }
}

/// Reads one line, up to the length limit.
async fn next_line(read: &mut (impl AsyncBufRead + Unpin)) -> io::Result<ControlLine> {
    let mut line = vec![];
    let limit = VHOST_CONTROL_LINE_BYTES_MAX + 1;
    let mut limited = read.take(u64::try_from(limit).unwrap_or(u64::MAX));
    limited.read_until(b'\n', &mut line).await?;
    Ok(match line.pop() {
        Some(b'\n') => ControlLine::Whole(line),
        Some(_) if line.len() + 1 == limit => ControlLine::TooLong,
        _ => ControlLine::End,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn lines(bytes: &[u8]) -> Vec<ControlLine> {
        let mut read = BufReader::with_capacity(16, bytes);
        let mut found = vec![];
        loop {
            let line = next_line(&mut read).await.expect("memory does not fail");
            let goes_on = matches!(line, ControlLine::Whole(_));
            found.push(line);
            if !goes_on {
                return found;
            }
        }
    }

    #[tokio::test]
    async fn lines_are_cut_where_they_end_and_bounded() {
        let whole = |text: &str| ControlLine::Whole(text.as_bytes().to_vec());
        assert_eq!(lines(b"").await, [ControlLine::End]);
        assert_eq!(
            lines(b"a\n\nlonger than the buffer\nrest").await,
            [whole("a"), whole(""), whole("longer than the buffer"), ControlLine::End]
        );
        let longest = "x".repeat(VHOST_CONTROL_LINE_BYTES_MAX);
        assert_eq!(
            lines(format!("{longest}\n").as_bytes()).await,
            [whole(&longest), ControlLine::End]
        );
        assert_eq!(lines(format!("{longest}y\nz\n").as_bytes()).await, [ControlLine::TooLong]);
    }

    #[tokio::test]
    async fn a_control_socket_is_its_owners() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("control");
        let mode = || std::fs::metadata(&path).expect("the socket").permissions().mode() & 0o777;
        let control = ControlSocket::bind(&path, None).expect("bound");
        assert_eq!(mode(), 0o600);
        let refused = ControlSocket::bind(&path, None).err().expect("in use");
        assert_eq!(refused.kind(), ErrorKind::Conflict);
        drop(control);
        assert!(!path.exists());
        let group = rustix::process::getgid().as_raw();
        let _control = ControlSocket::bind(&path, Some(group)).expect("bound");
        assert_eq!(mode(), 0o660);
        let missing =
            ControlSocket::bind(&dir.path().join("none/control"), None).err().expect("no folder");
        assert_eq!(missing.kind(), ErrorKind::NotFound);
    }
}
