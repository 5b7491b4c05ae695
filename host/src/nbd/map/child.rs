//! The processes of a mapping: the server (`ogee daemon nbd`) and the supervisor (`ogee volume map
//! --foreground`). Both run this executable and write to the mapping's log. Each signals readiness
//! with one line of JSON on stdout.
//!
//! Invariants: a child that exits before it is ready is reaped, and its message becomes the error.
//! Processes are identified by [`ProcessHandle`], so an unrelated one is never signalled. A child
//! outlives its parent.

use super::files::MappingFiles;
use super::shutdown::scoped_command;
use crate::error::{HostError, OrFailure, Result};
use crate::served::ServedRecord;
use ogee_os::error::ErrorKind;
use ogee_os::process::{DETACH_VARIABLE, ProcessHandle, is_readable, program};
use rustix::event::{PollFd, PollFlags, poll};
use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

/// Maximum length of the readiness line.
const READY_BYTES_MAX: usize = 64 << 10;
/// How much of the log's tail is searched for an error.
const LOG_TAIL_BYTES: u64 = 16 << 10;
/// Grace period after SIGTERM. The server drains requests (10 s) and detaches the volume (20 s).
pub(crate) const END_LIMIT: Duration = Duration::from_secs(40);

/// A child process that has signalled readiness.
#[derive(Debug)]
pub(crate) struct ReadyChild {
    /// The process.
    pub child: Child,
    /// A server prints each new size of its volume.
    pub stdout: ChildStdout,
    /// Its first line.
    pub line: serde_json::Value,
}

/// Which session a child runs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChildSession {
    /// Leaves the terminal's session, and under systemd also the parent's unit.
    Own,
    /// Stays in the parent's session, but in its own process group, so Ctrl-C does not reach it.
    Parents,
}

/// Starts a process and blocks until it is ready. If `stop` becomes readable or is closed, stops
/// the process and returns `Ok(None)`. If the process exits first, returns its error kind and
/// message.
pub(crate) fn start(
    files: &MappingFiles,
    arguments: &[OsString],
    session: ChildSession,
    stop: Option<&UnixStream>,
) -> Result<Option<ReadyChild>> {
    let log = files.open_log()?;
    let logged = log.metadata().map_or(0, |log| log.len());
    let scoped = (session == ChildSession::Own).then(|| scoped_command(files, &program()));
    let mut command = scoped.flatten().unwrap_or_else(|| {
        let mut plain = Command::new(program());
        plain.arg0("ogee");
        plain
    });
    command.args(arguments).arg("--json");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
    match session {
        // The child calls setsid itself, which would fail for a process group leader.
        ChildSession::Own => command.env(DETACH_VARIABLE, "1"),
        ChildSession::Parents => command.env_remove(DETACH_VARIABLE).process_group(0),
    };
    let failed = |e| HostError::internal("start an ogee process", e);
    let mut child = command.spawn().map_err(failed)?;
    let mut stdout = child.stdout.take().ok_or(HostError::NoPipe)?;
    match next_line(&mut stdout, stop).map_err(failed)? {
        Some(line) => {
            let line =
                serde_json::from_str(&line).or_failure("read the output of the new process")?;
            Ok(Some(ReadyChild { child, stdout, line }))
        }
        None if stop.is_some_and(|stop| is_readable(stop, Duration::ZERO) == Ok(true)) => {
            if let Some(running) = ProcessHandle::open(child.id(), |_| true) {
                running.end(END_LIMIT)?;
            }
            child.wait().map_err(failed)?;
            Ok(None)
        }
        None => {
            let status = child.wait().map_err(failed)?;
            let kind = ErrorKind::of_exit_code(status.code());
            let said =
                last_error(files, logged).unwrap_or_else(|| format!("it exited with {status}"));
            Err(HostError::Relayed { kind, reason: None, message: said })
        }
    }
}

/// Reads one line. Returns `None` on end of file or if `stop` fires first.
pub(crate) fn next_line(
    stdout: &mut ChildStdout,
    stop: Option<&UnixStream>,
) -> std::io::Result<Option<String>> {
    let mut line = vec![];
    let mut byte = [0];
    while line.len() < READY_BYTES_MAX {
        let mut waits = vec![PollFd::new(&*stdout, PollFlags::IN)];
        waits.extend(stop.map(|stop| PollFd::new(stop, PollFlags::IN)));
        match poll(&mut waits, None) {
            Err(rustix::io::Errno::INTR) => continue,
            other => other?,
        };
        if waits.get(1).is_some_and(|stop| !stop.revents().is_empty())
            || stdout.read(&mut byte)? == 0
        {
            return Ok(None);
        }
        if byte == *b"\n" {
            return Ok(Some(String::from_utf8_lossy(&line).into_owned()));
        }
        line.extend(byte);
    }
    Err(std::io::Error::other("a line of its output is too long"))
}

/// The last error that a process logged after byte `from`.
fn last_error(files: &MappingFiles, from: u64) -> Option<String> {
    let mut file = File::open(files.log()).ok()?;
    let len = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(from.max(len.saturating_sub(LOG_TAIL_BYTES)))).ok()?;
    let mut bytes = vec![];
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes).ok()?;
    error_in(&String::from_utf8_lossy(&bytes))
}

/// The message of the last line that is an error of `ogee --json`.
fn error_in(text: &str) -> Option<String> {
    let message = |line: &str| {
        let value: serde_json::Value = serde_json::from_str(line).ok()?;
        Some(value["error"]["message"].as_str()?.to_owned())
    };
    text.lines().rev().find_map(message)
}

/// The server of a mapping, whoever started it.
pub(crate) fn find_server(files: &MappingFiles) -> Option<ProcessHandle> {
    let socket = files.socket();
    ProcessHandle::search(|arguments| is_server(arguments, socket.as_os_str().as_bytes()))
}

/// Stops the server of a mapping that has ended, and lets it detach the volume.
pub(crate) fn release_volume(files: &MappingFiles) -> Result<()> {
    ServedRecord::beside(&files.socket()).forget()?;
    end_server(files)
}

/// Stops the server of a mapping, if one runs. The volume stays attached for the next server.
pub(crate) fn end_server(files: &MappingFiles) -> Result<()> {
    find_server(files).map_or(Ok(()), |server| Ok(server.end(END_LIMIT)?))
}

fn is_server(arguments: &[&[u8]], socket: &[u8]) -> bool {
    arguments.starts_with(&[&b"daemon"[..], b"nbd"])
        && arguments.windows(2).any(|pair| *pair == [&b"--socket"[..], socket])
}

/// The supervisor of a volume's mapping, if this is still its process.
pub(crate) fn find_supervisor(pid: u32, volume: &str) -> Option<ProcessHandle> {
    ProcessHandle::open(pid, |arguments| is_supervisor(arguments, volume))
}

fn is_supervisor(arguments: &[&[u8]], volume: &str) -> bool {
    // A user may put options first and write the volume with a leading slash.
    let is_volume = |word: &&[u8]| word.strip_prefix(b"/").unwrap_or(word) == volume.as_bytes();
    arguments.contains(&&b"map"[..])
        && arguments.contains(&&b"volume"[..])
        && arguments.iter().any(is_volume)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_are_known_by_their_arguments() {
        let server: [&[u8]; 5] = [b"daemon", b"nbd", b"vm1", b"--socket", b"/run/s"];
        assert!(is_server(&server, b"/run/s"));
        assert!(
            !is_server(&server, b"/run/other")
                && !is_server(&server[..4], b"/run/s")
                && !is_server(&server[1..], b"/run/s")
        );
        let supervisor: [&[u8]; 4] = [b"volume", b"map", b"vm1", b"--foreground"];
        assert!(
            is_supervisor(&supervisor, "vm1")
                && !is_supervisor(&supervisor, "vm")
                && !is_supervisor(&server, "vm1")
        );
    }

    #[test]
    fn the_last_error_of_a_log_is_found() {
        let log = "INFO something\n{\"error\":{\"kind\":\"x\",\"exit_code\":1,\"message\":\"open a: no\"}}\nlast words\n";
        assert_eq!(error_in(log).as_deref(), Some("open a: no"));
        assert_eq!(error_in("INFO something\n{}\n"), None);
    }
}
