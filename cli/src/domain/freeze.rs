//! Freezes a guest's file systems through its QEMU guest agent, and always thaws them.
//!
//! The command starts a separate process, `ogee daemon freeze-guard`, for both steps, so that the
//! guest is thawed even if the command is killed. This *guard process* has its own session and
//! never talks to the cluster. It thaws the guest when its standard input closes (which also
//! happens when the command dies), on SIGTERM, or when its time limit expires.
//!
//! Invariants:
//! - The guard process waits for the reply to its freeze request however long that takes, so the
//!   thaw cannot overtake the freeze.
//! - It thaws only a freeze that may be its own: the guest was not frozen before, and the request
//!   was not refused.
//! - A freeze has *held* only if the command asked for the thaw before the thaw began, and the thaw
//!   found all file systems still frozen.

use super::tools::virsh;
use crate::Result;
use crate::error::CliError;
use crate::output::print_line;
use clap::Args;
use ogee_cli_support::fail::{self, OrError};
use ogee_common::backoff::Backoff;
use ogee_common::clock;
use ogee_host::daemon::protocol::ControlRefusal;
use ogee_os::process::program;
use ogee_os::signals::StopSignals;
use serde::{Deserialize, Serialize};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

/// How long the guard process keeps trying to thaw the guest. This is long because the guest may be
/// paused, or libvirt may be down.
const THAW_LIMIT: Duration = Duration::from_secs(24 * 3600);
/// How long the command waits for the thaw.
const THAW_REPORT_LIMIT: Duration = Duration::from_secs(60);
/// Parts of libvirt's error messages that prove that the guest is not frozen: the agent refused the
/// request (and has thawed whatever it froze), or libvirt never sent it. After any other error the
/// guest may be frozen, and must be thawed.
const REFUSALS: [&str; 2] =
    ["unable to execute QEMU agent command", "cannot acquire state change lock"];

#[derive(Debug, Clone, Args)]
pub(crate) struct GuardArgs {
    /// The domain's UUID
    uuid: String,
    /// Thaw after this many seconds at the latest
    seconds: u64,
}

/// A line of JSON that the guard process prints for the command that started it.
#[derive(Debug, Serialize, Deserialize)]
enum GuardReport {
    Frozen,
    Thawed { held: bool },
    Failed(ControlRefusal),
}

/// A frozen guest. Dropping this thaws it.
#[derive(Debug)]
pub(crate) struct FrozenGuest {
    guard: Child,
    reports: Lines<BufReader<ChildStdout>>,
    uuid: String,
}

impl FrozenGuest {
    /// Freezes the guest's file systems. `seconds` limits both the wait for the freeze and the time
    /// for which the guest then stays frozen.
    pub(crate) async fn freeze(uuid: &str, seconds: u64) -> Result<Self> {
        let mut command = Command::new(program());
        command.args(["daemon", "freeze-guard", uuid, &seconds.to_string()]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut guard = command.spawn().or_failure("start the process that thaws")?;
        let stdout = guard.stdout.take().ok_or(fail::failure("no pipe to the new process"))?;
        let mut guest = Self { guard, reports: BufReader::new(stdout).lines(), uuid: uuid.into() };
        guest.next_report("freeze", Duration::from_secs(seconds)).await?;
        Ok(guest)
    }

    /// Thaws the guest. Returns whether it had stayed frozen until this call.
    pub(crate) async fn thaw(mut self) -> Result<bool> {
        drop(self.guard.stdin.take());
        let report = self.next_report("thaw", THAW_REPORT_LIMIT).await?;
        Ok(matches!(report, GuardReport::Thawed { held: true }))
    }

    async fn next_report(&mut self, verb: &str, limit: Duration) -> Result<GuardReport> {
        let Ok(line) = tokio::time::timeout(limit, self.reports.next_line()).await else {
            return Err(fail::unavailable(format!(
                "the guest did not {verb} within {} s; a background process thaws it as soon as \
                 its agent answers",
                limit.as_secs()
            )));
        };
        match line.ok().flatten().and_then(|line| serde_json::from_str(&line).ok()) {
            Some(GuardReport::Failed(error)) => Err(CliError::new(error.kind, error.message)),
            Some(report) => Ok(report),
            None => Err(fail::failure(format!(
                "the process that thaws was killed; unless another backup runs: virsh domfsthaw {}",
                self.uuid
            ))),
        }
    }
}

/// The main function of the guard process. It does one thing at a time, so it may block.
pub(crate) async fn run_guard(args: &GuardArgs) -> Result<()> {
    report(&match freeze_and_thaw(args).await {
        Ok(held) => GuardReport::Thawed { held },
        Err(error) => GuardReport::Failed(ControlRefusal::new(error.kind(), error.chain())),
    });
    Ok(())
}

fn report(report: &GuardReport) {
    // Ignore a write error: the parent command may have died, and the guest must still be thawed.
    let _ = print_line(&serde_json::json!(report).to_string());
}

/// Freezes the guest, waits, and thaws it. Returns whether all file systems stayed frozen until the
/// parent command asked for the thaw.
async fn freeze_and_thaw(GuardArgs { uuid, seconds }: &GuardArgs) -> Result<bool> {
    rustix::process::setsid().or_failure("leave the terminal's session")?;
    let mut signals = StopSignals::listen()?;
    let (release, released) = tokio::sync::oneshot::channel();
    std::thread::spawn(|| release.send(std::io::copy(&mut std::io::stdin(), &mut std::io::sink())));
    let _lock = lock(uuid)?;
    let run_id = virsh(&["domid", uuid], "")?;
    check_thawed(uuid)?;

    let frozen = match virsh(&["domfsfreeze", uuid], "").and_then(|text| count(&text)) {
        Err(error) if REFUSALS.iter().any(|text| error.chain().contains(text)) => {
            return Err(error);
        }
        Ok(0) => Err(fail::failure("the agent found nothing to freeze")),
        other => other,
    };
    let mut was_released = false;
    if frozen.is_ok() {
        report(&GuardReport::Frozen);
        tokio::select! {
            _ = released => was_released = true,
            () = signals.wait() => {}
            () = tokio::time::sleep(Duration::from_secs(*seconds)) => {}
        }
    }
    let thawed = thaw(uuid, &run_id)?;
    Ok(thawed >= frozen? && was_released)
}

/// Takes a lock so that only one process at a time freezes this domain; otherwise one could thaw
/// the guest during the other's snapshot. The lock is an abstract UNIX socket, which needs no file
/// and is released when the process exits.
fn lock(uuid: &str) -> Result<UnixListener> {
    let name = SocketAddr::from_abstract_name(format!("ogee-freeze-{uuid}"));
    match name.and_then(|name| UnixListener::bind_addr(&name)) {
        Err(e) if e.kind() == std::io::ErrorKind::AddrInUse => Err(fail::conflict(
            "another snapshot of this domain is still in progress; try again later",
        )),
        other => other.or_failure("lock the domain"),
    }
}

fn check_thawed(uuid: &str) -> Result<()> {
    let status = virsh(&["qemu-agent-command", uuid, r#"{"execute":"guest-fsfreeze-status"}"#], "");
    if status?.contains("\"thawed\"") {
        return Ok(());
    }
    Err(fail::conflict("another program has frozen the guest"))
}

/// Thaws the guest, and returns the number of file systems that were still frozen. Retries until
/// `THAW_LIMIT`, or until libvirt no longer runs a domain with the numeric id `run_id`.
fn thaw(uuid: &str, run_id: &str) -> Result<u32> {
    let start = clock::now();
    let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
    loop {
        let error = match virsh(&["domfsthaw", uuid], "") {
            Ok(text) => return count(&text),
            Err(error) => error,
        };
        std::thread::sleep(backoff.next_delay());
        let has_left = virsh(&["list", "--id"], "")
            .is_ok_and(|ids| !ids.split_whitespace().any(|id| id == run_id.trim()));
        if has_left || start.elapsed() >= THAW_LIMIT {
            return Err(error.with_advice(&format!(
                "if the guest was migrated or saved, run this on its current host: virsh domfsthaw \
                 {uuid}"
            )));
        }
    }
}

/// The number in `Froze 2 filesystem(s)`.
fn count(text: &str) -> Result<u32> {
    let number = text.split_whitespace().find_map(|word| word.parse().ok());
    number.ok_or_else(|| fail::failure(format!("virsh printed no number: {text:?}")))
}
