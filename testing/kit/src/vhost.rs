//! A foreground process that serves a disk on a vhost-user socket: `ogee daemon vhost-blk`, or a
//! stand-in such as `qemu-storage-daemon` against which the harness itself is tested.

use crate::console::Console;
use crate::paths;
use crate::process::{kill_now, send, tied, wait_exit};
use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use rustix::process::Signal;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// How a back end signals that its socket is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// It prints a line with the word `ready`.
    ReadyLine,
    /// The socket exists.
    Socket,
}

/// A running back end.
#[derive(Debug)]
pub struct VhostBackend {
    name: String,
    child: Child,
    output: Console,
    socket: PathBuf,
}

impl VhostBackend {
    /// Starts `program`, configured by `configure`, and waits until it serves `socket`. `name`
    /// names its log.
    pub fn start(
        name: &str,
        program: &Path,
        socket: &Path,
        readiness: Readiness,
        configure: impl FnOnce(&mut Command),
    ) -> Result<Self> {
        let mut command = tied(program);
        configure(&mut command);
        // Use one pipe for both streams to keep their order.
        let (reader, writer) = std::io::pipe().context("make a pipe")?;
        let child = command
            .stdin(Stdio::null())
            .stdout(writer.try_clone().context("copy a pipe")?)
            .stderr(writer)
            .spawn()
            .with_context(|| format!("start {}", program.display()))?;
        drop(command); // it holds the pipe's writing end, which must close with the child
        let output = Console::collect(name, reader, &paths::logs()?.join(format!("{name}.log")))?;
        let mut backend = Self { name: name.to_owned(), child, output, socket: socket.to_owned() };
        match readiness {
            Readiness::ReadyLine => drop(backend.output.expect("ready")?),
            Readiness::Socket => wait::for_value(&format!("socket of {name}"), || {
                ensure!(
                    backend.child.try_wait()?.is_none(),
                    "{name} ended: {}",
                    backend.output.tail()
                );
                Ok(std::fs::metadata(socket)
                    .is_ok_and(|found| found.file_type().is_socket())
                    .then_some(()))
            })?,
        }
        Ok(backend)
    }

    /// `qemu-storage-daemon` serving the raw file `file`.
    pub fn storage_daemon(name: &str, file: &Path, socket: &Path, queues: u32) -> Result<Self> {
        let export = format!(
            "type=vhost-user-blk,id=export,node-name=disk,addr.type=unix,addr.path={},writable=on,num-queues={queues}",
            socket.display(),
        );
        Self::start(name, Path::new("qemu-storage-daemon"), socket, Readiness::Socket, |command| {
            command
                .args([
                    "--blockdev",
                    &format!("driver=file,filename={},node-name=file", file.display()),
                ])
                .args(["--blockdev", "driver=raw,node-name=disk,file=file", "--export", &export]);
        })
    }

    /// The vhost-user socket that it listens on.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Its output so far.
    #[must_use]
    pub fn output(&self) -> &Console {
        &self.output
    }

    /// Its process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGTERM and waits for it to exit with code 0.
    pub fn stop(mut self) -> Result<()> {
        send(self.child.id(), Signal::TERM)?;
        let status = wait_exit(&mut self.child, &self.name)?;
        ensure!(status.success(), "{} ended with {status}: {}", self.name, self.output.tail());
        Ok(())
    }

    /// Waits for it to exit with code 0 after a hand-over to a new daemon.
    pub fn handed_over(mut self) -> Result<()> {
        let status = wait_exit(&mut self.child, &self.name)?;
        ensure!(status.success(), "{} ended with {status}: {}", self.name, self.output.tail());
        Ok(())
    }

    /// Kills it with SIGKILL.
    pub fn kill(mut self) {
        kill_now(&mut self.child);
    }
}

impl Drop for VhostBackend {
    fn drop(&mut self) {
        kill_now(&mut self.child);
    }
}
