//! The client of the host daemon's control socket.
//!
//! A reply is limited to `VHOST_CONTROL_REPLY_BYTES_MAX` bytes and must arrive within
//! `VHOST_CONTROL_REPLY_LIMIT`. A timeout does not cancel the request in the daemon.

use crate::daemon::protocol::{Reply, Request, parse_reply, request_line};
use crate::error::{HostError, Result};
use crate::limits::VHOST_CONTROL_REPLY_BYTES_MAX;
use futures_util::future::BoxFuture;
use ogee_common::name::VolumeRef;
use ogee_common::owner::DiskId;
use std::io::{self, ErrorKind as IoKind};
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// Timeout for a reply on a control socket. The slowest case is an attach or detach while the MDS
/// has no leader.
const VHOST_CONTROL_REPLY_LIMIT: Duration = Duration::from_secs(60);

/// Pause between attempts to connect while the daemon's backlog is full.
const BACKLOG_PAUSE: Duration = Duration::from_millis(50);

/// Connects, retrying while the daemon's backlog is full. A non-blocking connect to a UNIX socket
/// fails instead of waiting in that case.
async fn connect(control: &Path) -> io::Result<UnixStream> {
    loop {
        match UnixStream::connect(control).await {
            Err(error) if error.kind() == IoKind::WouldBlock => {
                tokio::time::sleep(BACKLOG_PAUSE).await;
            }
            connected => return connected,
        }
    }
}

/// Sends one request to the daemon and returns its reply.
pub fn ask(control: &Path, request: Request) -> BoxFuture<'_, Result<Reply>> {
    Box::pin(async move {
        let line = request_line(request)?;
        let failed = |source| HostError::AskDaemon { control: control.to_owned(), source };
        let answer = async {
            let mut stream = connect(control).await?;
            // Read even if the write fails: a daemon that rejects us may reply and close early.
            let sent = stream.write_all(line.as_bytes()).await;
            let mut answer = vec![];
            let limit = u64::try_from(VHOST_CONTROL_REPLY_BYTES_MAX).unwrap_or(u64::MAX);
            let read = BufReader::new(stream).take(limit).read_until(b'\n', &mut answer).await;
            if answer.last() == Some(&b'\n') {
                return Ok(answer);
            }
            sent?;
            read?;
            Err(io::Error::new(IoKind::UnexpectedEof, "it closed the connection without an answer"))
        };
        match tokio::time::timeout(VHOST_CONTROL_REPLY_LIMIT, answer).await {
            Ok(answer) => parse_reply(&answer.map_err(failed)?),
            Err(_) => Err(HostError::DaemonTimeout {
                control: control.to_owned(),
                limit: VHOST_CONTROL_REPLY_LIMIT,
            }),
        }
    })
}

/// Asks the daemon which disk has this name. Going through the daemon means that a command needs no
/// certificate of its own, and cannot resolve the name in a different cluster than the daemon's.
pub async fn resolve(control: &Path, name: &VolumeRef) -> Result<DiskId> {
    match ask(control, Request::Resolve(name.to_string())).await? {
        Reply::Disk(disk) => Ok(disk),
        _ => Err(HostError::UnexpectedReply),
    }
}
