//! Child processes that cannot outlive the test, and signals.
//!
//! A child is started through `setpriv --pdeathsig KILL`: the kernel kills it when the *thread*
//! that started it ends, so a child must not be handed to a thread that lives longer than the one
//! that started it (libtest runs every test on its own thread).

use crate::wait;
use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};

/// A command for `program` whose process dies with the calling thread, in a process group of its
/// own (Ctrl-C at a terminal goes to the test, which cleans up).
#[must_use]
pub fn tied(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--"]).arg(program).process_group(0);
    command
}

/// Waits for `child` to exit.
pub fn wait_exit(child: &mut Child, what: &str) -> Result<ExitStatus> {
    wait::for_value(&format!("end of {what}"), || {
        child.try_wait().with_context(|| format!("wait for {what}"))
    })
}

/// Runs `command` (see [`tied`]) to completion and returns its stdout. Kills it if it neither ends
/// nor prints before the watchdog fires. An error includes `what` and all of the output.
pub fn run(mut command: Command, what: &str) -> Result<String> {
    let stdout = tempfile::NamedTempFile::new()?;
    let stderr = tempfile::NamedTempFile::new()?;
    let mut child = command
        .stdin(Stdio::null())
        .stdout(stdout.reopen()?)
        .stderr(stderr.reopen()?)
        .spawn()
        .with_context(|| format!("start {what}"))?;
    let ended = wait::with_progress(&format!("end of {what}"), || {
        let printed = stdout.as_file().metadata()?.len() + stderr.as_file().metadata()?.len();
        Ok((child.try_wait()?, printed))
    });
    kill_now(&mut child);
    let said = std::fs::read_to_string(stdout.path())?;
    let complained = std::fs::read_to_string(stderr.path())?;
    let status = ended.with_context(|| format!("it said: {said}{complained}"))?;
    ensure!(status.success(), "{what} ended with {status}: {said}{complained}");
    Ok(said)
}

/// Kills `child` with SIGKILL and reaps it. The child may already have exited.
pub fn kill_now(child: &mut Child) {
    // Both calls fail only if the child is already gone.
    drop(child.kill());
    drop(child.wait());
}

/// Sends `signal` to process `pid`.
pub fn send(pid: u32, signal: Signal) -> Result<()> {
    let raw = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .with_context(|| format!("{pid} is no process id"))?;
    kill_process(raw, signal).with_context(|| format!("send {signal:?} to process {pid}"))
}

/// Whether any thread of process `pid` exists and is not a zombie. The main thread of a killed
/// process may be a zombie while another one finishes its IO, and keeps all ports and locks.
#[must_use]
pub fn is_alive(pid: u32) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    // "pid (name) state ..." (proc(5)). The name may contain anything, so split at the last ")".
    threads
        .flatten()
        .filter_map(|t| std::fs::read_to_string(t.path().join("stat")).ok())
        .any(|stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X'])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_lives_as_long_as_its_last_thread() {
        let program = "import ctypes, threading, time
threading.Thread(target=time.sleep, args=(600,)).start()
ctypes.CDLL(None).pthread_exit(None)";
        let mut child = tied("python3").args(["-c", program]).spawn().unwrap();
        let pid = child.id();
        wait::for_value("the main thread's end", || {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
            Ok(stat.contains(") Z").then_some(()))
        })
        .unwrap();
        assert!(is_alive(pid));
        child.kill().unwrap();
        wait::for_value("the last thread's end", || Ok((!is_alive(pid)).then_some(()))).unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn a_tied_child_dies_with_the_thread_that_started_it() {
        let pid = std::thread::spawn(|| {
            let mut child = tied("sleep").arg("600").spawn().unwrap();
            // The parent-death signal is set before `sleep` is executed, so wait for that.
            let pid = child.id();
            wait::for_value("sleep runs", || {
                Ok(std::fs::read_to_string(format!("/proc/{pid}/comm"))?
                    .starts_with("sleep")
                    .then_some(()))
            })
            .unwrap();
            assert!(is_alive(pid) && child.try_wait().unwrap().is_none());
            pid
        })
        .join()
        .unwrap();
        wait::for_value("its death", || Ok((!is_alive(pid)).then_some(()))).unwrap();
    }

    #[test]
    fn signals_reach_a_child() {
        let mut child = tied("sleep").arg("600").spawn().unwrap();
        send(child.id(), Signal::TERM).unwrap();
        assert!(!wait_exit(&mut child, "sleep").unwrap().success());
        assert!(!is_alive(child.id()));
        assert!(send(0, Signal::TERM).is_err());
    }
}
