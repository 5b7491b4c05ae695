//! A guest with its QEMU, serial line and monitor. Commands go to its shell (`shell.rs`).
//!
//! Lifecycle: `start` or `start_incoming` -> (`wait_ready` -> `run`* -> `reboot`)* -> `power_off` |
//! `quit`. Dropping a guest kills its QEMU. If the guest was not shut down, a test is failing, so
//! the drop also prints the tail of the console.

use crate::qemu::{Accelerator, Qemu, QemuDisk};
use crate::qmp::Qmp;
use crate::shell::Shell;
use anyhow::{Context, Result, bail, ensure};
use ogee_testkit::console::Console;
use ogee_testkit::paths;
use ogee_testkit::process::{kill_now, tied, wait_exit};
use ogee_testkit::reaper::Reaper;
use serde_json::json;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

pub use crate::shell::ShellOutput;

/// A running guest.
#[derive(Debug)]
pub struct Vm {
    name: String,
    child: Child,
    shell: Shell,
    log: PathBuf,
    scratch: Reaper,
    over: bool,
}

impl Vm {
    /// Starts a guest with `disk` and waits for its shell. `name` names the
    /// console log, so it must be unique among the tests.
    ///
    /// Under TCG on a busy machine, about one boot in fifty hangs early in the guest's kernel, even
    /// from a plain file without our daemon. So under TCG only, we print a warning and retry once.
    pub fn boot(name: &str, disk: &QemuDisk) -> Result<Self> {
        let mut vm = Self::start(name, disk)?;
        match (vm.wait_ready(), &Qemu::find()?.accelerator) {
            (Ok(_), _) => return Ok(vm),
            (Err(error), Accelerator::Kvm) => return Err(error),
            (Err(error), Accelerator::Tcg) => {
                eprintln!("guest {name} did not boot under TCG; once more. {error:#}")
            }
        }
        drop(vm);
        let mut vm = Self::start(name, disk)?;
        vm.wait_ready()?;
        Ok(vm)
    }

    /// Starts a guest with `disk` and returns at once.
    pub fn start(name: &str, disk: &QemuDisk) -> Result<Self> {
        Self::start_with(name, disk, &[])
    }

    /// Starts a QEMU that waits for a guest to be migrated to it (`migrate.rs`), and returns at
    /// once.
    pub fn start_incoming(name: &str, disk: &QemuDisk) -> Result<Self> {
        Self::start_with(name, disk, &["-incoming", "defer"])
    }

    fn start_with(name: &str, disk: &QemuDisk, more: &[&str]) -> Result<Self> {
        let qemu = Qemu::find()?;
        let scratch = paths::scratch()?;
        let log = paths::logs()?.join(format!("{name}.console"));
        let errors = File::create(Self::error_path(&scratch)).context("create QEMU's error log")?;
        let mut child = tied(&qemu.binary)
            .args(qemu.arguments(disk, &Self::qmp_path(&scratch)))
            .args(more)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors)
            .spawn()
            .context("start QEMU")?;
        let keyboard = child.stdin.take().context("QEMU's input is a pipe")?;
        let screen = child.stdout.take().context("QEMU's output is a pipe")?;
        let console = Console::collect(&format!("console of {name}"), screen, &log)?;
        Ok(Self {
            name: name.to_owned(),
            child,
            shell: Shell::new(name, keyboard, console),
            log,
            scratch,
            over: false,
        })
    }

    /// Waits for the shell after a start or reboot. Returns the guest's
    /// uptime.
    pub fn wait_ready(&mut self) -> Result<Duration> {
        self.said(|shell| shell.wait_ready())
    }

    /// Waits for `text` on the console; see [`Console::expect`]. An error includes QEMU's stderr.
    pub fn expect(&mut self, text: &str) -> Result<String> {
        self.said(|shell| shell.expect(text))
    }

    /// Runs a shell command in the guest. A non-zero exit code is not an
    /// error; see [`Vm::run_ok`].
    pub fn run(&mut self, command: &str) -> Result<ShellOutput> {
        self.said(|shell| shell.run(command))
    }

    /// Runs a shell command in the guest that must succeed. Returns its
    /// output without trailing whitespace.
    pub fn run_ok(&mut self, command: &str) -> Result<String> {
        self.said(|shell| shell.run_ok(command))
    }

    /// Starts a shell command in the background of the guest and discards its output.
    pub fn spawn(&mut self, command: &str) -> Result<()> {
        self.said(|shell| shell.spawn(command))
    }

    /// Waits until a shell command in the guest succeeds.
    pub fn wait_until(&mut self, command: &str) -> Result<()> {
        self.said(|shell| shell.wait_until(command))
    }

    /// Writes a text file in the guest; for scripts too long for one line.
    pub fn put_file(&mut self, path: &str, text: &str) -> Result<()> {
        self.said(|shell| shell.put_file(path, text))
    }

    /// Types keys into the serial line.
    pub fn type_keys(&mut self, keys: &str) -> Result<()> {
        self.said(|shell| shell.type_keys(keys))
    }

    /// Reboots the guest at once, as by a reset button: nothing is synced, and the BIOS boots from
    /// the disk again.
    pub fn reboot(&mut self) -> Result<Duration> {
        self.type_keys("reboot -f\n")?;
        self.wait_ready()
    }

    /// Syncs, unmounts and powers the guest off, and waits until QEMU has ended.
    pub fn power_off(mut self) -> Result<()> {
        self.run_ok("sync; cd /; umount /mnt")?;
        self.type_keys("poweroff -f\n")?;
        let status = wait_exit(&mut self.child, &format!("QEMU of {}", self.name))?;
        ensure!(status.success(), "QEMU of {} ended with {status}", self.name);
        self.over = true;
        Ok(())
    }

    /// Quits QEMU through its monitor. To the guest, this is a power cut.
    pub fn quit(mut self) -> Result<()> {
        self.qmp()?.execute("quit", &json!({}))?;
        wait_exit(&mut self.child, &format!("QEMU of {}", self.name))?;
        self.over = true;
        Ok(())
    }

    /// Kills QEMU with SIGKILL.
    pub fn kill(mut self) {
        kill_now(&mut self.child);
        self.over = true;
    }

    /// A new connection to QEMU's monitor.
    pub fn qmp(&mut self) -> Result<Qmp> {
        if let Some(status) = self.child.try_wait().context("look at QEMU")? {
            bail!("QEMU of {} has ended with {status}", self.name);
        }
        Qmp::connect(&Self::qmp_path(&self.scratch))
    }

    /// Kernel messages about disk or file system errors; empty if there are none.
    pub fn disk_errors(&mut self) -> Result<String> {
        self.said(Shell::disk_errors)
    }

    /// The whole console so far.
    #[must_use]
    pub fn console(&self) -> &Console {
        self.shell.console()
    }

    /// Process id of its QEMU.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The console's log file; it stays after the test.
    #[must_use]
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Runs `act` and adds QEMU's stderr to any error.
    fn said<T>(&mut self, act: impl FnOnce(&mut Shell) -> Result<T>) -> Result<T> {
        let errors = Self::error_path(&self.scratch);
        act(&mut self.shell).with_context(|| {
            let said = std::fs::read_to_string(errors).unwrap_or_default();
            format!("guest {}; QEMU's own messages: {:?}", self.name, said.trim())
        })
    }

    fn qmp_path(scratch: &Reaper) -> PathBuf {
        scratch.path().join("qmp.sock")
    }

    fn error_path(scratch: &Reaper) -> PathBuf {
        scratch.path().join("qemu.err")
    }
}

impl Drop for Vm {
    fn drop(&mut self) {
        kill_now(&mut self.child);
        if !self.over {
            eprintln!(
                "---- guest {} was not shut down; its console ends (all of it: {}):",
                self.name,
                self.log.display()
            );
            eprintln!("{}\n----", self.shell.console().tail());
        }
    }
}
