//! The VMs that a volume is attached for. It is detached when the last of them has stopped.
//!
//! The libvirt hook reports when a VM starts and stops. The daemon misses the stop if it is down or
//! the host crashes. It then relies on the fact that no VM survives a reboot of its host or the
//! exit of its QEMU. Invariant: a VM keeps its volume while its QEMU process exists, however slow
//! that process is.

use ogee_common::owner::Owner;
use ogee_os::process::{self, ProcessHandle, this_boot};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

/// A VM without a known QEMU counts as dead if no process has used its socket for this long.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between checks for dead VMs.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// One run of a virtual machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Guest {
    pub owner: Owner,
    /// The host's boot id when the VM started.
    pub host_boot: String,
    /// The [`process::mark`] of the VM's QEMU, once that has connected. A QEMU is recognised only
    /// if its `-uuid` argument is the owner's id, whether or not libvirt has started it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<String>,
    /// See [`super::protocol::Attach::pid_file`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid_file: Option<PathBuf>,
}

impl Guest {
    /// Creates the record of a VM that starts now.
    pub(super) fn now(owner: Owner, pid_file: Option<PathBuf>) -> Self {
        Self { owner, host_boot: this_boot(), process: None, pid_file }
    }

    /// Whether `pid` may be this VM's QEMU. This uses libvirt's pid file, which only root can
    /// write, because a process can forge its command line. If the file exists but cannot be read,
    /// any process is accepted, so that QEMU is not locked out.
    pub(super) fn may_be(&self, pid: u32) -> bool {
        match self.pid_file.as_ref().map(std::fs::read_to_string) {
            None => true,
            Some(Ok(text)) => text.trim().parse() == Ok(pid),
            Some(Err(error)) => error.kind() != std::io::ErrorKind::NotFound,
        }
    }

    /// The pid of its QEMU according to libvirt, while that runs.
    pub(super) fn announced_pid(&self) -> Option<u32> {
        let pid = std::fs::read_to_string(self.pid_file.as_ref()?).ok()?.trim().parse().ok()?;
        ProcessHandle::open(pid, |arguments| self.is_qemu(arguments)).map(|_| pid)
    }

    /// Whether its QEMU has ended, or the host has rebooted since it started.
    pub(super) fn is_gone(&self) -> bool {
        let now = this_boot();
        let has_rebooted = !now.is_empty() && !self.host_boot.is_empty() && self.host_boot != now;
        has_rebooted || self.process.as_deref().is_some_and(|mark| !process::runs(mark))
    }

    /// The pid of the VM's QEMU, while it runs.
    pub(super) fn pid(&self) -> Option<u32> {
        self.process.as_deref().filter(|mark| process::runs(mark)).and_then(process::pid_of)
    }

    /// Records the VM's QEMU process, if it is among the socket's `users`.
    pub(super) fn recognise(&mut self, users: &[String]) {
        let is_its = |mark: &&String| {
            let open = |pid| ProcessHandle::open(pid, |arguments| self.is_qemu(arguments));
            process::pid_of(mark).and_then(open).is_some()
        };
        if let Some(mark) = users.iter().find(is_its) {
            self.process = Some(mark.clone());
        }
    }

    /// Searches all processes for its QEMU, which may not have connected yet.
    pub(super) fn has_qemu(&self) -> bool {
        ProcessHandle::search(|arguments| self.is_qemu(arguments)).is_some()
    }

    fn is_qemu(&self, arguments: &[&[u8]]) -> bool {
        arguments.windows(2).any(|pair| *pair == [&b"-uuid"[..], self.owner.id.as_bytes()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::owner::OwnerKind;
    use std::io::Read;
    use std::process::{Command, Stdio};

    #[test]
    fn only_the_process_in_the_pid_file_is_taken_for_qemu() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("vm.pid");
        let owner = Owner { kind: OwnerKind::Vm, id: "id".into(), name: "vm".into() };
        let guest = Guest::now(owner.clone(), Some(path.clone()));
        assert!(!guest.may_be(7), "libvirt has not started QEMU yet");
        std::fs::write(path, "7").unwrap();
        assert!(guest.may_be(7) && !guest.may_be(8));
        assert!(Guest::now(owner, None).may_be(8));
    }

    #[test]
    fn a_domain_lives_exactly_as_long_as_its_qemu() {
        let id = format!("uuid-{}", std::process::id());
        let mut qemu = Command::new("sh");
        qemu.args(["-c", "echo; read line", "qemu", "-uuid", &id]);
        let mut qemu = qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        qemu.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let mut guest = Guest::now(Owner { kind: OwnerKind::Vm, id, name: "vm".into() }, None);
        assert!(guest.has_qemu(), "before it has connected");
        guest.recognise(&[std::process::id(), qemu.id()].map(|pid| process::mark(pid).unwrap()));
        assert!(!guest.is_gone());
        qemu.wait().unwrap();
        assert!(guest.is_gone() && !guest.has_qemu());
    }
}
