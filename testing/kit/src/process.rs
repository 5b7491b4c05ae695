//! Child processes that cannot outlive the test, and signals.
//!
//! A child is started through `setpriv --pdeathsig KILL`: the kernel kills it when the *thread*
//! that started it ends, so a child must not be handed to a thread that lives longer than the one
//! that started it (libtest runs every test on its own thread).

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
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
        .with_context(|| format!("invalid process id {pid}"))?;
    kill_process(raw, signal).with_context(|| format!("send {signal:?} to process {pid}"))
}

/// Whether any thread of process `pid` exists and is not a zombie. The main thread of a killed
/// process may be a zombie while another one finishes its IO, and keeps all ports and locks.
#[must_use]
pub fn is_alive(pid: u32) -> bool {
    let threads = procfs::process::Process::new(pid.cast_signed()).and_then(|p| p.tasks());
    let mut threads = threads.into_iter().flatten().flatten();
    threads.any(|thread| thread.stat().is_ok_and(|stat| !matches!(stat.state, 'Z' | 'X')))
}

/// Waits until process `pid`, which need not be our child, has ended.
pub fn wait_gone(pid: u32, what: &str) -> Result<()> {
    wait::for_value(&format!("end of {what}"), || Ok((!is_alive(pid)).then_some(())))
}

/// A background process that writes its output to a log file. Dropping it kills it.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `command` (see [`tied`]) with both output streams in a new file `log`.
    pub fn spawn(command: &mut Command, log: &Path) -> Result<Self> {
        let file =
            std::fs::File::create(log).with_context(|| format!("create {}", log.display()))?;
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let child = command.spawn().with_context(|| format!("start {command:?}"))?;
        Ok(Self { child, log: log.to_owned() })
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Its output so far.
    pub fn output(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&std::fs::read(&self.log)?).into_owned())
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        send(self.child.id(), signal)
    }

    /// Waits until `holds` is true. Fails with the process's output if it ends before that.
    pub fn wait_until(&self, what: &str, mut holds: impl FnMut() -> bool) -> Result<()> {
        wait::for_value(what, || {
            let was_alive = is_alive(self.child.id());
            let is_done = holds();
            ensure!(is_done || was_alive, "the process ended before {what}: {}", self.output()?);
            Ok(is_done.then_some(()))
        })
    }

    /// Waits until its output contains `text`.
    pub fn wait_output(&self, text: &str) -> Result<()> {
        let what = format!("{text:?} in {}", self.log.display());
        self.wait_until(&what, || self.output().is_ok_and(|output| output.contains(text)))
    }

    /// Waits for it to exit. Returns its status and output.
    pub fn wait_exit(mut self) -> Result<(ExitStatus, String)> {
        let status = wait_exit(&mut self.child, &format!("the process of {}", self.log.display()))?;
        Ok((status, self.output()?))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        kill_now(&mut self.child);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs python3"]
    fn a_process_lives_as_long_as_its_last_thread() {
        let program = "import ctypes, threading, time
threading.Thread(target=time.sleep, args=(600,)).start()
ctypes.CDLL(None).pthread_exit(None)";
        let mut child = tied("python3").args(["-c", program]).spawn().unwrap();
        let pid = child.id();
        wait::for_value("the main thread's end", || {
            let stat = procfs::process::Process::new(pid.cast_signed())?.stat()?;
            Ok((stat.state == 'Z').then_some(()))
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
