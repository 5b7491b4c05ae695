//! The guest's shell over a serial line, either on QEMU's stdio or on a libvirt socket.
//!
//! Each command is framed by two tags that do not appear in the echo of the typed line. They
//! delimit its output and exit code whatever the terminal does. This module does not start or stop
//! guests.

use crate::image::READY_MARKER;
use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::console::Console;
use shlex::try_quote;
use std::fmt;
use std::io::Write;
use std::time::Duration;

/// Longest command line: the guest's line editor takes 1023 bytes, and the tags need some.
const COMMAND_BYTES_MAX: usize = 900;

/// The result of a command in the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShellOutput {
    /// Its exit code.
    pub code: i32,
    /// Its stdout and stderr combined, with `\n` line endings.
    pub output: String,
}

/// A serial line with the guest's shell at its other end.
pub struct Shell {
    name: String,
    keyboard: Box<dyn Write + Send>,
    console: Console,
    commands: u64,
}

impl fmt::Debug for Shell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shell")
            .field("name", &self.name)
            .field("commands", &self.commands)
            .finish_non_exhaustive()
    }
}

impl Shell {
    /// The shell of guest `name`, which reads from `keyboard` and writes to `console`.
    pub fn new(name: &str, keyboard: impl Write + Send + 'static, console: Console) -> Self {
        Self { name: name.to_owned(), keyboard: Box::new(keyboard), console, commands: 0 }
    }

    /// Waits for the shell after a start or reboot, and returns the guest's uptime.
    pub fn wait_ready(&mut self) -> Result<Duration> {
        self.expect(READY_MARKER)?;
        let uptime = self.expect("\r\n")?;
        // Wait for the prompt; earlier input could be lost.
        self.expect("/ # ")?;
        let seconds: f64 = uptime
            .parse()
            .with_context(|| format!("{} says its uptime is {uptime:?}", self.name))?;
        Ok(Duration::from_secs_f64(seconds))
    }

    /// Waits for `text` on the console; see [`Console::expect`].
    pub fn expect(&mut self, text: &str) -> Result<String> {
        self.console.expect(text)
    }

    /// Runs a command. A non-zero exit code is not an error; see [`Shell::run_ok`].
    pub fn run(&mut self, command: &str) -> Result<ShellOutput> {
        self.commands += 1;
        let tag = format!("{:04}", self.commands);
        // Each typed tag has a quote inside, so its echo does not match.
        let line =
            format!("echo B'EGIN-{tag}'; eval {}; echo E'ND-{tag}' $?\n", try_quote(command)?);
        ensure!(
            line.len() <= COMMAND_BYTES_MAX && !command.contains('\n'),
            "too long for one line, use put_file: {command:?}"
        );
        self.type_keys(&line)?;
        self.expect(&format!("BEGIN-{tag}\r\n")).with_context(|| format!("run {command:?}"))?;
        let output =
            self.expect(&format!("END-{tag} ")).with_context(|| format!("run {command:?}"))?;
        let code = self.expect("\r\n")?;
        let code = code.parse().with_context(|| format!("exit code of {command:?} is {code:?}"))?;
        Ok(ShellOutput { code, output: output.replace('\r', "") })
    }

    /// Runs a command that must succeed. Returns its output without trailing whitespace.
    pub fn run_ok(&mut self, command: &str) -> Result<String> {
        let done = self.run(command)?;
        ensure!(
            done.code == 0,
            "guest {}: {command:?} ended with {}: {}",
            self.name,
            done.code,
            done.output.trim()
        );
        Ok(done.output.trim_end().to_owned())
    }

    /// Starts a command in the background and discards its output.
    pub fn spawn(&mut self, command: &str) -> Result<()> {
        // Use a subshell, so that no job notification appears in the middle of other output.
        self.run_ok(&format!("( ( {command} ) </dev/null >/dev/null 2>&1 & )")).map(drop)
    }

    /// Waits until a command succeeds.
    pub fn wait_until(&mut self, command: &str) -> Result<()> {
        wait::for_value(&format!("{command:?} in guest {}", self.name.clone()), || {
            Ok((self.run(command)?.code == 0).then_some(()))
        })
    }

    /// Waits until the guest has a request in flight on its first disk.
    pub fn wait_for_io_in_flight(&mut self) -> Result<()> {
        self.wait_until("grep -q '[1-9]' /sys/block/vda/inflight")
    }

    /// Writes a text file; for scripts too long for one line.
    pub fn put_file(&mut self, path: &str, text: &str) -> Result<()> {
        self.run_ok(&format!(": >{path}"))?;
        for line in text.lines() {
            self.run_ok(&format!("printf '%s\\n' {} >>{path}", try_quote(line)?))?;
        }
        Ok(())
    }

    /// Types keys into the serial line.
    pub fn type_keys(&mut self, keys: &str) -> Result<()> {
        self.keyboard
            .write_all(keys.as_bytes())
            .and_then(|()| self.keyboard.flush())
            .with_context(|| format!("type into {}", self.name))
    }

    /// Kernel messages about disk or file system errors; empty if there are none.
    pub fn disk_errors(&mut self) -> Result<String> {
        let find =
            "dmesg | grep -iE 'I/O error|blk_update_request|EXT4-fs (error|warning)' | head -n 20";
        let found = self.run(find)?;
        Ok(found.output.trim().to_owned())
    }

    /// The whole console so far.
    #[must_use]
    pub fn console(&self) -> &Console {
        &self.console
    }
}
