//! Identifies, watches and signals local processes, safely despite the reuse of process ids.
//!
//! Invariant: a [`ProcessHandle`] opens its pidfd before it checks the command line, so a signal
//! never hits another process.

use crate::error::{OsError, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::path::PathBuf;
use std::time::Duration;

/// Tells a daemon to detach by creating its own session.
pub const DETACH_VARIABLE: &str = "OGEE_DETACH";

/// A handle to a running process.
#[derive(Debug)]
pub struct ProcessHandle {
    /// Its process id.
    pub pid: u32,
    fd: OwnedFd,
}

impl ProcessHandle {
    /// Opens the process if it is alive and `is_wanted` accepts its arguments (without `argv[0]`).
    pub fn open(pid: u32, is_wanted: impl Fn(&[&[u8]]) -> bool) -> Option<Self> {
        let raw = i32::try_from(pid).ok().and_then(Pid::from_raw)?;
        // Open the pidfd first, so that it refers to the checked process or to a dead one.
        let fd = pidfd_open(raw, PidfdFlags::empty()).ok()?;
        // procfs would refuse arguments that are not UTF-8.
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let arguments: Vec<&[u8]> = line.strip_suffix(b"\0")?.split(|b| *b == 0).skip(1).collect();
        (is_wanted(&arguments) && live_stat(pid).is_some()).then_some(Self { pid, fd })
    }

    /// Scans `/proc` for a process that `is_wanted` accepts.
    pub fn search(is_wanted: impl Fn(&[&[u8]]) -> bool) -> Option<Self> {
        let processes = procfs::process::all_processes().ok()?;
        let pids = processes.filter_map(|process| u32::try_from(process.ok()?.pid).ok());
        pids.filter_map(|pid| Self::open(pid, &is_wanted)).next()
    }

    /// Readable when the process has ended (pidfd_open(2)).
    pub fn pidfd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    /// Sends SIGTERM, then SIGKILL if the process has not exited within `limit`. Blocks.
    pub fn end(&self, limit: Duration) -> Result<()> {
        self.terminate()?;
        if is_readable(&self.fd, limit).map_err(|e| self.failed("watch", e))? {
            return Ok(());
        }
        self.kill()?;
        // SIGKILL cannot be ignored, but the kernel may have to finish IO first.
        is_readable(&self.fd, limit).map(drop).map_err(|e| self.failed("watch", e))
    }

    /// Whether the process has ended, its threads and open files included.
    pub fn has_ended(&self) -> bool {
        // A failed poll says nothing about the process. The caller will check again.
        is_readable(&self.fd, Duration::ZERO) == Ok(true)
    }

    /// Sends SIGTERM. It is not an error if the process has already exited.
    pub fn terminate(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends SIGKILL. It is not an error if the process has already exited.
    pub fn kill(&self) -> Result<()> {
        self.signal(Signal::KILL)
    }

    /// Sends a signal. It is not an error if the process has already exited.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        match pidfd_send_signal(&self.fd, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(e) => Err(self.failed("signal", e)),
        }
    }

    /// Waits for the process to exit. Returns false on timeout.
    pub async fn wait_end(&self, limit: Duration) -> Result<bool> {
        let fd = self.fd.try_clone().map_err(|e| self.failed("watch", e))?;
        let waited = tokio::task::spawn_blocking(move || is_readable(fd, limit)).await;
        waited.map_err(|e| self.failed("watch", e))?.map_err(|e| self.failed("watch", e))
    }

    fn failed(&self, verb: &'static str, error: impl Into<std::io::Error>) -> OsError {
        OsError::Process { verb, pid: self.pid, source: error.into() }
    }
}

/// Blocks until `fd` is readable or closed. Returns false after `limit`.
pub fn is_readable(fd: impl AsFd, limit: Duration) -> rustix::io::Result<bool> {
    let limit = Timespec::try_from(limit).unwrap_or(Timespec { tv_sec: i64::MAX, tv_nsec: 0 });
    Ok(poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&limit))? > 0)
}

/// The status of a process that exists and is not a zombie.
fn live_stat(pid: u32) -> Option<procfs::process::Stat> {
    let stat = procfs::process::Process::new(pid.try_into().ok()?).ok()?.stat().ok()?;
    (!matches!(stat.state, 'Z' | 'X')).then_some(stat)
}

/// A path to this executable that works even if its file was replaced or removed.
#[must_use]
pub fn program() -> PathBuf {
    let path = std::env::current_exe().ok().filter(|path| path.exists());
    path.unwrap_or_else(|| PathBuf::from("/proc/self/exe"))
}

/// Starts a new session if the parent requested it, so that Ctrl-C or a terminal hangup does not
/// stop the daemon.
pub fn detach_if_asked() {
    if std::env::var_os(DETACH_VARIABLE).is_some() {
        // Fails only for a process group leader, which is detached enough.
        let _ = rustix::process::setsid();
    }
}

/// Identifies a process by pid, start time and boot id, since pids are reused. Returns `None` if
/// the process has exited or is not visible.
pub fn mark(pid: u32) -> Option<String> {
    Some(format!("{pid} {} {}", live_stat(pid)?.starttime, this_boot()))
}

/// Whether the process with this [`mark`] still runs.
pub fn runs(marked: &str) -> bool {
    pid_of(marked).and_then(mark).is_some_and(|now| now == marked)
}

/// The pid in a [`mark`].
pub fn pid_of(marked: &str) -> Option<u32> {
    marked.split(' ').next()?.parse().ok()
}

/// Returns the kernel's random boot id, or an empty string if it is unreadable.
pub fn this_boot() -> String {
    let id = procfs::sys::kernel::random::boot_id();
    id.map(|id| id.trim().to_owned()).unwrap_or_default()
}

/// Joins `words` into a shell command line, with quotes where needed.
pub fn shell_words(words: &[String]) -> String {
    let quoter = shlex::Quoter::new().allow_nul(true);
    quoter.join(words.iter().map(String::as_str)).expect("only a NUL can be refused")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_known_until_it_ends() {
        let mut child = std::process::Command::new("sleep").arg("600").spawn().expect("sleep");
        let marked = mark(child.id()).expect("it runs");
        let seen = [runs(&marked), runs(&marked.replacen(' ', " 1", 1))];
        child.kill().expect("killed");
        child.wait().expect("ended");
        assert_eq!(seen, [true, false], "another start time is another process");
        assert!(!runs(&marked));
    }

    #[tokio::test]
    async fn a_process_is_stopped_and_its_end_is_seen() {
        let mut child = std::process::Command::new("sleep").arg("600").spawn().expect("sleep");
        let raw = i32::try_from(child.id()).ok().and_then(Pid::from_raw).expect("a process id");
        let running = ProcessHandle {
            pid: child.id(),
            fd: pidfd_open(raw, PidfdFlags::empty()).expect("a pidfd"),
        };
        assert!(!running.wait_end(Duration::ZERO).await.expect("watched"), "still alive");
        assert!(!running.has_ended());
        running.terminate().expect("signalled");
        assert!(
            running.wait_end(ogee_test_support::wait::WATCHDOG).await.expect("watched")
                && running.has_ended()
        );
        assert!(live_stat(child.id()).is_none(), "a zombie is not alive");
        assert!(child.wait().is_ok());
        running.kill().expect("an ended process is no error");
    }

    #[test]
    fn words_survive_a_shell() {
        let words =
            ["-device".to_owned(), "path=/a b/it's,reconnect=1".to_owned(), "$(x)".to_owned()];
        let script = format!("printf '%s\\n' {}", shell_words(&words));
        let out = std::process::Command::new("sh").args(["-c", &script]).output().expect("a shell");
        assert_eq!(String::from_utf8_lossy(&out.stdout).lines().collect::<Vec<_>>(), words);
    }
}
