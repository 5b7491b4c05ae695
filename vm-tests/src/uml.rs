//! User-Mode Linux: a real kernel as a process, for tests that need drivers but no hypervisor.
//!
//! The guest runs the host's programs, `ogee` among them. Its system calls are slow, so the cluster
//! runs outside, in a network namespace whose 127.0.0.1 the guest shares. That needs root.
//! `scripts/uml.sh` sets up the host's side, and `scripts/uml-init` the guest's.

use crate::shell::Shell;
use anyhow::{Context, Result};
use ogee_testkit::cluster::binary;
use ogee_testkit::console::Console;
use ogee_testkit::paths;
use ogee_testkit::process::{kill_now, tied};
use ogee_testkit::reaper::Reaper;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::os::fd::AsFd;
use std::process::{Child, Stdio};

/// A running guest. Dropping it kills it.
#[derive(Debug)]
pub struct Uml {
    child: Child,
    shell: Shell,
    _scratch: Reaper,
}

impl Uml {
    /// Boots a guest and moves the calling thread into its network namespace. The guest reaches
    /// only daemons that this thread starts afterwards. `name` names the console log.
    pub fn boot(name: &str) -> Result<Self> {
        let scratch = paths::scratch()?;
        let mut child = tied(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/uml.sh"))
            .arg(scratch.path())
            .arg(binary()?)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("start User-Mode Linux")?;
        let keyboard = child.stdin.take().context("its input is a pipe")?;
        let screen = child.stdout.take().context("its output is a pipe")?;
        let log = paths::logs()?.join(format!("{name}.console"));
        let console = Console::collect(&format!("console of {name}"), screen, &log)?;
        let mut guest =
            Self { child, shell: Shell::new(name, keyboard, console), _scratch: scratch };
        guest.wait_ready()?;
        let network = File::open(format!("/proc/{}/ns/net", guest.child.id()))?;
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
            .context("join the guest's network")?;
        Ok(guest)
    }

    /// Makes systemd the guest's first process, with Ogee's units for mappings. The host's files
    /// are then below `/host`. Load modules before this.
    pub fn start_systemd(&mut self) -> Result<()> {
        let here = env!("CARGO_MANIFEST_DIR");
        // The guest's own /tmp may hide the checkout.
        self.run_ok("mkdir /run/host && mount --bind / /run/host")?;
        let script = format!("/run/host{here}/scripts/uml-systemd");
        self.type_keys(&format!("exec '{script}' '{here}/../packaging/systemd'\n"))?;
        self.wait_ready().map(drop)
    }

    /// Loads a module of the guest's kernel.
    pub fn modprobe(&mut self, module: &str) -> Result<()> {
        self.run_ok(&format!("modprobe -d /run {module}")).map(drop)
    }
}

impl Deref for Uml {
    type Target = Shell;

    fn deref(&self) -> &Shell {
        &self.shell
    }
}

impl DerefMut for Uml {
    fn deref_mut(&mut self) -> &mut Shell {
        &mut self.shell
    }
}

impl Drop for Uml {
    fn drop(&mut self) {
        kill_now(&mut self.child);
    }
}
