//! Takes mappings down when a host with systemd shuts down. Without this, systemd stops the server
//! and the network first and unmounts afterwards, and the kernel then waits forever.
//!
//! Three parts prevent that:
//! - A supervisor runs in a scope that systemd does not stop ([`scoped_command`]).
//! - `ogee-nbd-shutdown.service` stops after the users of the devices, and before the network and a
//!   local cluster. It unmounts and unmaps ([`unmap_at_shutdown`]).
//! - `ogee-nbd-watchdog.service` disconnects devices that do not answer ([`watch_at_shutdown`]). It
//!   is a unit of its own because it must act earlier: such a device also blocks its users' stop.
//!
//! Invariants: a device that responds is flushed before it is disconnected, even if it is busy.
//! Nothing happens unless the host is shutting down, so a restart of these units is harmless.

use super::child;
use super::device::{System, device_path};
use super::files::{DIR_DEFAULT, MappingFiles, MappingRecord, records};
use super::unmap::take_down;
use crate::error::{HostError, OrFailure, Result};
use ogee_common::clock;
use ogee_nbd::kernel::KernelNbd;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A command that runs `program` outside the caller's login session or service. Returns `None`
/// without systemd, as in a container, and for a folder that the units do not look at.
pub(super) fn scoped_command(files: &MappingFiles, program: &Path) -> Option<Command> {
    // Check process 1 rather than /run. A container may see the host's /run, and its process ids
    // would then refer to unrelated processes on the host.
    let has_systemd = std::fs::read("/proc/1/comm").is_ok_and(|name| name == b"systemd\n");
    if !has_systemd || files.dir() != Path::new(DIR_DEFAULT) {
        return None;
    }
    let scoped = || {
        let mut command = Command::new("systemd-run");
        command.args(["--scope", "--quiet", "--collect", "--no-ask-password"]);
        command.arg("--description=Ogee volume as a block device");
        command.arg("--property=DefaultDependencies=no");
        command.arg("--property=Wants=ogee-nbd-shutdown.service");
        command.arg(program);
        command
    };
    // Test that systemd-run works, because a container may see the host's processes and still be
    // unable to call its systemd.
    let works = scoped().arg("--version").output().is_ok_and(|done| done.status.success());
    works.then(scoped)
}

/// Unmounts, flushes and unmaps every mapping. A device that is still in use after `limit` is
/// written back and unmapped by force. Blocks.
pub fn unmap_at_shutdown(limit: Duration) -> Result<()> {
    for_each_mapping(|files, record| {
        let start = clock::now();
        // Retry until the mapping's record is gone, which also happens when the watchdog unit
        // disconnects a device that does not answer.
        while files.record().is_some() {
            if record.is_attached() {
                remove_users(record.index);
            }
            let Err(error) = take_down(files, record, false) else { break };
            if start.elapsed() >= limit {
                tracing::warn!(volume = record.volume, "unmapping by force: {}", error.chain());
                // A global sync also flushes mounts in other namespaces, and lazily unmounted ones.
                rustix::fs::sync();
                let device = File::open(device_path(record.index));
                if let Err(error) = device.and_then(|device| device.sync_all()) {
                    tracing::warn!(volume = record.volume, %error, "unwritten data is lost");
                }
                return take_down(files, record, true);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    })
}

/// Removes the mounts, swap areas, and LUKS or LVM devices on a device, from the top down. Whatever
/// is busy stays, and the unmap that follows reports it.
fn remove_users(index: u32) {
    let mut lsblk = Command::new("lsblk");
    lsblk.args(["--raw", "--noheadings", "--paths", "--output=NAME,MOUNTPOINT"]);
    let Ok(listed) = lsblk.arg(device_path(index)).output() else { return };
    let attempt = |program: &str, arguments: &[&str]| {
        let _ = Command::new(program).args(arguments).stderr(Stdio::null()).status();
    };
    for line in String::from_utf8_lossy(&listed.stdout).lines().rev() {
        let (device, mount_point) = line.split_once(' ').unwrap_or((line, ""));
        match mount_point {
            "" | "/" => {}
            "[SWAP]" => attempt("swapoff", &[device]),
            _ => attempt("umount", &["--all-targets", "--recursive", device]),
        }
        if let Some(name) = device.strip_prefix("/dev/mapper/") {
            attempt("dmsetup", &["remove", name]);
        }
    }
}

/// Disconnects each device whose IO has made no progress for `limit`, so that the IO fails. Blocks
/// until nothing is mapped.
pub fn watch_at_shutdown(limit: Duration) -> Result<()> {
    for_each_mapping(|files, _| {
        let mut completed = 0;
        let mut last_progress = clock::now();
        while let Some(record) = files.record().filter(MappingRecord::is_attached) {
            let requests = System::default().requests(record.index);
            // The kernel does not count requests that wait for a connection, so the device is idle
            // only if it also has a live connection and a server.
            let is_idle =
                requests.in_flight == 0 && record.live > 0 && child::find_server(files).is_some();
            if is_idle || requests.completed != completed {
                completed = requests.completed;
                last_progress = clock::now();
            } else if last_progress.elapsed() >= limit {
                return abandon(files, &record);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    })
}

/// Kills the mapping's processes and disconnects its device. Unwritten data is lost, as in a power
/// cut.
fn abandon(files: &MappingFiles, record: &MappingRecord) -> Result<()> {
    tracing::warn!(volume = record.volume, "the device does not answer; unwritten data is lost");
    if let Some(supervisor) = child::find_supervisor(record.supervisor_pid, &record.volume) {
        supervisor.kill()?;
    }
    // Kill the server first. The kernel sends a last request when it disconnects, which would block
    // on a full socket.
    if let Some(server) = child::find_server(files) {
        server.kill()?;
    }
    let mut kernel = KernelNbd::open().map_err(HostError::Kernel)?;
    kernel.disconnect(record.index).map_err(HostError::Kernel)?;
    files.forget();
    Ok(())
}

/// If the host is shutting down, runs `work` for all mappings concurrently, so that their timeouts
/// do not add up.
fn for_each_mapping(
    work: impl Fn(&MappingFiles, &MappingRecord) -> Result<()> + Sync,
) -> Result<()> {
    let state = Command::new("systemctl").arg("is-system-running").output();
    if state.or_failure("run systemctl")?.stdout != b"stopping\n" {
        return Ok(());
    }
    let dir = Path::new(DIR_DEFAULT);
    let mapped = records(dir)?;
    let one = |record: &MappingRecord| {
        work(&MappingFiles::of(dir, &record.volume), record).map_err(|e| HostError::AtShutdown {
            volume: record.volume.clone(),
            source: Box::new(e),
        })
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = mapped.iter().map(|record| scope.spawn(|| one(record))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or(Err(HostError::ThreadPanicked)))
    })
}
