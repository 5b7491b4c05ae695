//! A guest with its QEMU, serial line and monitor. Commands go to its shell (`shell.rs`).
//!
//! Lifecycle: `start` or `start_incoming` -> (`wait_ready` -> `run`* -> `reboot`)* -> `power_off` |
//! `quit`. Dropping a guest kills its QEMU. If the guest was not shut down, a test is failing, so
//! the drop also prints the tail of the console and QEMU's own messages. A guest that fails to boot
//! is never started again.

use crate::qemu::{Qemu, QemuDisk};
use crate::qmp::Qmp;
use crate::shell::Shell;
use anyhow::{Context, Result, bail, ensure};
use ogee_testkit::console::Console;
use ogee_testkit::paths;
use ogee_testkit::process::{kill_now, tied, wait_exit};
use ogee_testkit::reaper::Reaper;
use serde_json::json;
use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

/// A running guest.
#[derive(Debug)]
pub struct Vm {
    name: String,
    child: Child,
    shell: Shell,
    log: PathBuf,
    scratch: Reaper,
    is_shut_down: bool,
}

impl Vm {
    /// Starts a guest with `disk` and waits for its shell. `name` names the console log, so it must
    /// be unique among the tests.
    pub fn boot(name: &str, disk: &QemuDisk) -> Result<Self> {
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

    /// Like [`Vm::start`], with more arguments for QEMU.
    pub fn start_with(name: &str, disk: &QemuDisk, more: &[&str]) -> Result<Self> {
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
            is_shut_down: false,
        })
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
        self.is_shut_down = true;
        Ok(())
    }

    /// Quits QEMU through its monitor. To the guest, this is a power cut.
    pub fn quit(mut self) -> Result<()> {
        // QEMU may exit before it answers.
        let answer = self.qmp()?.execute("quit", &json!({}));
        let status = wait_exit(&mut self.child, &format!("QEMU of {}", self.name))?;
        ensure!(status.success(), "QEMU of {} ended with {status}: {answer:?}", self.name);
        self.is_shut_down = true;
        Ok(())
    }

    /// Kills QEMU with SIGKILL.
    pub fn kill(mut self) {
        kill_now(&mut self.child);
        self.is_shut_down = true;
    }

    /// A new connection to QEMU's monitor.
    pub fn qmp(&mut self) -> Result<Qmp> {
        if let Some(status) = self.child.try_wait().context("look at QEMU")? {
            bail!("QEMU of {} has ended with {status}", self.name);
        }
        Qmp::connect(&Self::qmp_path(&self.scratch))
    }

    /// Process id of its QEMU.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    fn qmp_path(scratch: &Reaper) -> PathBuf {
        scratch.path().join("qmp.sock")
    }

    fn error_path(scratch: &Reaper) -> PathBuf {
        scratch.path().join("qemu.err")
    }
}

impl Deref for Vm {
    type Target = Shell;

    fn deref(&self) -> &Shell {
        &self.shell
    }
}

impl DerefMut for Vm {
    fn deref_mut(&mut self) -> &mut Shell {
        &mut self.shell
    }
}

impl Drop for Vm {
    fn drop(&mut self) {
        kill_now(&mut self.child);
        if !self.is_shut_down {
            eprintln!(
                "---- guest {} was not shut down; its console ends (all of it: {}):",
                self.name,
                self.log.display()
            );
            eprintln!("{}", self.shell.console().tail());
            let errors = std::fs::read_to_string(Self::error_path(&self.scratch));
            eprintln!("---- QEMU's own messages:\n{}----", errors.unwrap_or_default());
        }
    }
}
