//! The supervisor of one mapping. It starts the server, hands connections to the kernel, and
//! replaces either when it dies.
//!
//! ```text
//!            server ready, CONNECT                      all sockets live
//! (nothing) ───────────────────────> repair ─────────────────────────────> watching
//!     device found attached to us ─────^  ^────── a socket or the server died ──┘
//! watching, repair ── SIGTERM: the supervisor goes, device and server stay ──> left
//! watching, repair ── the kernel has no such device any more: the server is ended ──> detached
//! ```
//!
//! If the server dies, the kernel resends each request in flight on a new connection after
//! `--timeout`. The new server attaches with a higher attach epoch before it serves, so the
//! copysets reject late writes of the dead one. If only the connection died, the server cancels its
//! writes before their retries start (`WriteOrder`, `nbd/src/transmission.rs`). So each write is
//! applied once, or twice with no newer write in between. A resent request starts from the
//! beginning, so requests must be short: the kernel gets no WRITE_ZEROES, and a limit for discards.
//!
//! Invariants: a lock ensures one supervisor per mapping. A socket is live only if the kernel
//! accepted it and it has not hung up. The supervisor holds its own descriptors only to detect
//! that, and never reads from them. It runs on a dedicated blocking thread.

use super::child::{self, ChildSession, ReadyChild};
use super::device::{System, device_path};
use super::files::{MappingFiles, MappingRecord};
use crate::error::{HostError, OrFailure, Result};
use crate::served::ServedRecord;
use ogee_common::backoff::Backoff;
use ogee_common::name::VolumeRef;
use ogee_common::owner::{DiskId, Owner, OwnerKind};
use ogee_nbd::client::{self, Negotiated};
use ogee_nbd::kernel::{Attach, KernelError, KernelNbd, is_taken};
use ogee_os::logging;
use ogee_os::process::ProcessHandle;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Timeout of the handshake with the local server.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(20);
/// Retry delay after the kernel or the server refused a connection.
const REPAIR_INTERVAL: Duration = Duration::from_millis(100);
/// Backoff between attempts to start the server.
const START_PAUSE_MIN: Duration = Duration::from_millis(200);
const START_PAUSE_MAX: Duration = Duration::from_secs(5);
/// The server's connection limit. It is high because connections that the kernel abandoned stay
/// open until their requests complete.
const SERVER_CONNECTIONS: u16 = 1024;
/// Stands for "wait forever", because the kernel needs a finite timeout.
const FOR_EVER: Duration = Duration::from_secs(10 * 365 * 86_400);
const EINVAL: i32 = 22;

/// The configuration of a mapping.
#[derive(Debug, Clone)]
pub struct MappingPlan {
    /// The volume or snapshot.
    pub volume: VolumeRef,
    /// The options of `ogee volume map`.
    pub options: MappingOptions,
    /// Its files.
    pub files: MappingFiles,
    /// Arguments that select the cluster, and the folder of pins.
    pub cluster: Vec<OsString>,
}

impl MappingPlan {
    pub(crate) fn backend(&self) -> String {
        backend(&self.volume.to_string())
    }
}

/// The backend identifier by which the kernel knows a volume's mapping.
pub(crate) fn backend(volume: &str) -> String {
    format!("ogee:{volume}")
}

/// Why the supervisor ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SupervisorExit {
    /// It was asked to stop. The mapping stays.
    Left,
    /// The device is not ours any more.
    Detached,
}

#[derive(Debug)]
struct Supervisor<'a> {
    plan: &'a MappingPlan,
    kernel: KernelNbd,
    system: System,
    /// Becomes readable or is closed when the supervisor must stop.
    stop: &'a UnixStream,
    server: Option<ReadyChild>,
    /// Sockets that the kernel took and that have not hung up.
    live: Vec<UnixStream>,
    saved: Option<MappingRecord>,
    /// The mapped disk, as the server has reported it. The server's state file keeps the next
    /// server on the same disk.
    disk: Option<DiskId>,
    _lock: File,
}

/// Maps the volume and maintains the mapping until `stop` fires or the device is detached. Calls
/// `ready` once with the mapping. Blocks. Fails if the volume cannot be served or the device cannot
/// be attached. After `ready`, server and connection failures are retried instead.
pub(crate) fn supervise(
    plan: &MappingPlan,
    stop: &UnixStream,
    ready: impl FnOnce(&MappingRecord) -> Result<()>,
) -> Result<()> {
    let lock = plan.files.lock()?;
    let kernel = KernelNbd::open().map_err(HostError::Kernel)?;
    // Stop a server left by a previous supervisor, because we cannot watch its sockets. The kernel
    // resends its requests in flight to the new server.
    child::end_server(&plan.files)?;
    let system = System::default();
    let found = system.find(&plan.backend());
    let disk = found.and_then(|_| plan.files.record()?.disk);
    let server = None;
    let live = vec![];
    let saved = None;
    let mut supervisor =
        Supervisor { plan, kernel, system, stop, server, live, saved, disk, _lock: lock };
    let (index, size_bytes) = match (found, plan.options.device) {
        (Some(index), Some(wanted)) if index != wanted => {
            return Err(HostError::MappedAlready(index));
        }
        (Some(index), _) => (index, plan.files.record().map_or(0, |record| record.size_bytes)),
        (None, _) => match supervisor.attach()? {
            Some(attached) => attached,
            None => return Ok(()),
        },
    };
    supervisor.save(index, size_bytes)?;
    if let Some(record) = &supervisor.saved {
        ready(record)?;
    }
    logging::start_for_daemon();
    tracing::info!(target: "controlpath", volume = %plan.volume, device = %device_path(index).display(), adopted = found.is_some(), "mapped");
    match supervisor.watch(index, size_bytes)? {
        SupervisorExit::Left => {
            tracing::info!(target: "controlpath", "the supervisor exits; the mapping stays")
        }
        SupervisorExit::Detached => {
            tracing::info!(target: "controlpath", device = %device_path(index).display(), "detached by the kernel or by another process");
            supervisor.end_server()?;
            plan.files.forget();
        }
    }
    Ok(())
}

impl Supervisor<'_> {
    /// Starts the server and attaches a device. Returns its index and size, or `None` if stopped.
    fn attach(&mut self) -> Result<Option<(u32, u64)>> {
        let MappingOptions { steal, device, .. } = self.plan.options;
        if steal {
            // Check first, so that we do not steal the volume and then fail to get a device.
            if let Some(index) = device.filter(|index| self.system.is_attached(*index)) {
                return Err(HostError::Kernel(KernelError::InUse { index }));
            }
            self.kernel.check_permission().map_err(HostError::Kernel)?;
        }
        // A new device has no caches, so the record of the previous device does not apply.
        ServedRecord::beside(&self.plan.files.socket()).forget()?;
        let Some(server) = self.start_server(steal)? else { return Ok(None) };
        self.server = Some(server);
        let attached = self.attach_to_server();
        if attached.is_err() {
            // Report the attach error even if stopping the server fails.
            let _ = self.end_server();
        }
        attached.map(Some)
    }

    fn attach_to_server(&mut self) -> Result<(u32, u64)> {
        let mut sockets = vec![];
        let mut size_and_flags = Negotiated { size_bytes: 0, flags: 0, block_bytes: 0 };
        for _ in 0..self.plan.options.connections {
            let (socket, negotiated) = self.connect()?;
            size_and_flags = negotiated;
            sockets.push(socket);
        }
        self.plan.options.check_size(size_and_flags.size_bytes)?;
        let backend = self.plan.backend();
        let fds: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
        let options = self.attach_options(size_and_flags, None, &backend);
        let index = self.kernel.connect(&options, &fds).map_err(HostError::Kernel)?;
        self.live = sockets;
        // The device works without the limit, and `watch` tries again and logs a failure.
        let _ = self.system.limit_discards(index);
        Ok((index, size_and_flags.size_bytes))
    }

    fn connect(&self) -> Result<(UnixStream, Negotiated)> {
        let name = self.plan.volume.to_string();
        let connected = client::connect(&self.plan.files.socket(), &name, HANDSHAKE_LIMIT);
        connected.or_failure("connect the kernel")
    }

    /// Builds the kernel's attach options. `has` is the block size of an already attached device.
    /// It overrides the configured size, because a file system may be mounted.
    fn attach_options<'b>(
        &self,
        server: Negotiated,
        has: Option<u64>,
        backend: &'b str,
    ) -> Attach<'b> {
        let options = &self.plan.options;
        Attach {
            index: options.device,
            size_bytes: server.size_bytes,
            block_bytes: has.or(options.block_size).unwrap_or(u64::from(server.block_bytes)),
            resend_after: Duration::from_secs(options.timeout),
            dead_limit: options.dead_timeout.map_or(FOR_EVER, Duration::from_secs),
            server_flags: server.flags,
            backend,
        }
    }

    /// Restarts the server and replaces dead connections until stopped or detached.
    fn watch(&mut self, index: u32, mut size_bytes: u64) -> Result<SupervisorExit> {
        let mut backoff = Backoff::new(START_PAUSE_MIN, START_PAUSE_MAX);
        // Older kernels, such as Linux 6.1, reset the limit for discards when the size changes.
        let mut limited_at_size = None;
        loop {
            let wait = if self.server.is_none() {
                // Never steal on a restart: another client may own the volume by now.
                match self.start_server(false) {
                    Ok(None) => return Ok(SupervisorExit::Left),
                    Ok(Some(server)) => {
                        tracing::info!(target: "controlpath", pid = server.child.id(), "the server was restarted");
                        self.server = Some(server);
                        backoff = Backoff::new(START_PAUSE_MIN, START_PAUSE_MAX);
                        continue;
                    }
                    Err(error) => {
                        tracing::warn!(target: "controlpath", "the server did not start: {}", error.chain());
                        Some(backoff.next_delay())
                    }
                }
            } else if self.missing() > 0 {
                match self.repair(index, size_bytes) {
                    Ok(None) => return Ok(SupervisorExit::Detached),
                    Ok(Some(now)) => size_bytes = now,
                    Err(error) => tracing::warn!(target: "controlpath", "{}", error.chain()),
                }
                (self.missing() > 0).then_some(REPAIR_INTERVAL)
            } else {
                None
            };
            if self.missing() == 0 && limited_at_size != Some(size_bytes) {
                limited_at_size = Some(size_bytes);
                if let Err(error) = self.system.limit_discards(index) {
                    tracing::warn!(target: "controlpath", "long discards may time out: {}", error.chain());
                }
            }
            if let Err(error) = self.save(index, size_bytes) {
                tracing::warn!(target: "controlpath", "{}", error.chain());
            }
            if let Some(exit) = self.wait(index, &mut size_bytes, wait)? {
                return Ok(exit);
            }
        }
    }

    fn missing(&self) -> usize {
        usize::from(self.plan.options.connections) - self.live.len()
    }

    /// Replaces as many dead sockets as the kernel currently accepts. Returns the device's size,
    /// which a new socket updates, or `None` if there is no such device any more.
    fn repair(&mut self, index: u32, mut size_bytes: u64) -> Result<Option<u64>> {
        let backend = self.plan.backend();
        let has = self.system.block_bytes(index);
        while self.missing() > 0 {
            let (socket, negotiated) = self.connect()?;
            let options = self.attach_options(negotiated, has, &backend);
            match self.kernel.reconnect(index, &options, socket.as_fd()) {
                Ok(()) => size_bytes = negotiated.size_bytes,
                Err(error) if error.is_errno(EINVAL) => return Ok(None),
                Err(error) => return Err(HostError::Kernel(error)),
            }
            if !is_taken(&socket).or_failure("check a connection")? {
                // The kernel has not taken the new socket, because it has not yet noticed that the
                // old connection is dead. A later call tries again.
                break;
            }
            tracing::info!(target: "controlpath", live = self.live.len() + 1, "the kernel has a new connection");
            self.live.push(socket);
        }
        Ok(Some(size_bytes))
    }

    /// Waits for a stop request, server exit, hangup, new size or timeout, and removes dead sockets
    /// and a dead server. Returns the reason if the supervisor must exit.
    fn wait(
        &mut self,
        index: u32,
        size_bytes: &mut u64,
        limit: Option<Duration>,
    ) -> Result<Option<SupervisorExit>> {
        let pid = self.server.as_ref().map(|server| server.child.id());
        let server = pid.and_then(|pid| ProcessHandle::open(pid, |_| true));
        // A server that has already exited has no pidfd, so do not wait.
        let limit = if pid.is_some() && server.is_none() { Some(Duration::ZERO) } else { limit };
        let mut waits = vec![PollFd::new(self.stop, PollFlags::IN)];
        // Poll only for hangups, so that replies to the kernel do not wake us.
        waits.extend(self.live.iter().map(|socket| PollFd::new(socket, PollFlags::RDHUP)));
        waits.extend(server.iter().map(|s| PollFd::from_borrowed_fd(s.pidfd(), PollFlags::IN)));
        waits.extend(self.server.iter().map(|s| PollFd::new(&s.stdout, PollFlags::IN)));
        let limit = limit.and_then(|limit| Timespec::try_from(limit).ok());
        match poll(&mut waits, limit.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(e) => return Err(HostError::internal("wait for connections", e)),
        }
        let reported: Vec<bool> = waits.iter().map(|wait| !wait.revents().is_empty()).collect();
        drop(waits);
        if reported[0] {
            return Ok(Some(SupervisorExit::Left));
        }
        let mut dead = reported[1..].iter().copied();
        self.live.retain(|_| !dead.next().unwrap_or(false));
        if let (Some(running), Some(true)) = (&mut self.server, reported.last())
            && let Ok(Some(line)) = child::next_line(&mut running.stdout, Some(self.stop))
            && let Ok(grown) = line.parse::<u64>()
            && grown > *size_bytes
        {
            if let Err(error) = self.plan.options.check_size(grown) {
                tracing::warn!(target: "controlpath", "{error}");
            }
            match self.kernel.resize(index, &self.plan.backend(), grown) {
                Ok(()) => *size_bytes = grown,
                Err(e) => tracing::warn!(target: "controlpath", "{}", HostError::Kernel(e).chain()),
            }
        }
        if let Some(running) = &mut self.server
            && let Ok(Some(status)) = running.child.try_wait()
        {
            tracing::warn!(target: "controlpath", pid, %status, "the server exited; IO waits for the next one");
            self.server = None;
        }
        Ok((!self.system.is_attached(index)).then_some(SupervisorExit::Detached))
    }

    fn start_server(&mut self, steal: bool) -> Result<Option<ReadyChild>> {
        let MappingPlan { volume, options, files, cluster } = self.plan;
        let volume = volume.to_string();
        let connections = SERVER_CONNECTIONS.to_string();
        let mut arguments =
            Vec::from(["daemon", "nbd", &volume, "--mapped", "--socket"].map(OsString::from));
        arguments.push(files.socket().into());
        arguments.extend(
            ["--socket-mode", "600", "--max-connections", &connections].map(OsString::from),
        );
        arguments.extend(options.read_only.then(|| OsString::from("--read-only")));
        arguments.extend(steal.then(|| OsString::from("--steal")));
        arguments.extend(options.incoming.then(|| OsString::from("--incoming")));
        arguments.extend(options.owner_arguments().into_iter().map(OsString::from));
        arguments.extend(cluster.iter().cloned());
        let ready = child::start(files, &arguments, ChildSession::Parents, Some(self.stop))?;
        let reported = ready
            .as_ref()
            .and_then(|ready| ready.line["exports"][0]["disk"].as_str()?.parse().ok());
        self.disk = reported.or(self.disk);
        Ok(ready)
    }

    fn end_server(&mut self) -> Result<()> {
        child::release_volume(&self.plan.files)?;
        if let Some(mut server) = self.server.take() {
            // Reap the exited server.
            let _ = server.child.wait();
        }
        Ok(())
    }

    /// Writes the record, if it changed.
    fn save(&mut self, index: u32, size_bytes: u64) -> Result<()> {
        let record = MappingRecord {
            volume: self.plan.volume.to_string(),
            disk: self.disk,
            index,
            size_bytes,
            read_only: self.plan.options.read_only || self.plan.volume.snapshot.is_some(),
            connections: self.plan.options.connections,
            live: u16::try_from(self.live.len()).unwrap_or(u16::MAX),
            supervisor_pid: std::process::id(),
            server_pid: self.server.as_ref().map(|server| server.child.id()),
        };
        if self.saved.as_ref() != Some(&record) {
            self.plan.files.save(&record)?;
            self.saved = Some(record);
        }
        Ok(())
    }
}

/// How a volume is mapped. The command line and `/etc/ogee/nbdtab` set these options.
#[derive(Debug, Clone)]
pub struct MappingOptions {
    /// The `N` of `/dev/nbdN`; `None` for the first free device.
    pub device: Option<u32>,
    /// Number of connections from the kernel to the server.
    pub connections: u16,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Whether to take the volume from the client that has it attached.
    pub steal: bool,
    /// Whether to take the volume only at the first write, for a live migration.
    pub incoming: bool,
    /// Bytes of a block of the device; `None` for the volume's logical sector.
    pub block_size: Option<u64>,
    /// Seconds after which the kernel resends a request.
    pub timeout: u64,
    /// Seconds without a server after which IO fails; `None` waits forever.
    pub dead_timeout: Option<u64>,
    /// The id of the claim that owns the volume. Without one, the owner is [`this_host`].
    pub claim: Option<String>,
    /// The human-readable name of that claim.
    pub claim_name: Option<String>,
}

/// The owner of this host's mappings.
///
/// Its id combines the machine id, the firmware's UUID and the host name, because a clone of a host
/// may share any of them. If one changes, the host needs `--steal` for a volume that it did not
/// unmap, which is the safe way to be wrong. The certificate would not do: a cluster may have none,
/// and a host may use one for commands and another at boot.
pub fn this_host() -> Owner {
    let name = ogee_client::discovery::host_name();
    let [machine, firmware] = ["/etc/machine-id", "/sys/class/dmi/id/product_uuid"].map(|path| {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        text.split_whitespace().next().unwrap_or_default().to_owned()
    });
    let id = format!("{machine}/{firmware}/{name}");
    Owner { kind: OwnerKind::Mapping, id, name }
}

impl MappingOptions {
    /// Fails if a volume of this size ends within a block. The kernel would hide those sectors.
    pub fn check_size(&self, size_bytes: u64) -> Result<()> {
        match self.block_size.map(|block| size_bytes.next_multiple_of(block)) {
            Some(whole) if whole != size_bytes => Err(HostError::PartialBlock { whole }),
            _ => Ok(()),
        }
    }

    /// The arguments that reproduce these options.
    pub fn arguments(&self) -> Vec<String> {
        let mut words = vec![
            format!("--connections={}", self.connections),
            format!("--timeout={}", self.timeout),
        ];
        words.extend(self.block_size.map(|bytes| format!("--block-size={bytes}")));
        words.extend(self.device.map(|index| format!("--device=/dev/nbd{index}")));
        words.extend(self.dead_timeout.map(|seconds| format!("--dead-timeout={seconds}")));
        words.extend(self.read_only.then(|| "--read-only".to_owned()));
        words.extend(self.steal.then(|| "--steal".to_owned()));
        words.extend(self.incoming.then(|| "--incoming".to_owned()));
        words.extend(self.owner_arguments());
        words
    }

    fn owner_arguments(&self) -> Vec<String> {
        let id = self.claim.iter().map(|id| format!("--claim={id}"));
        id.chain(self.claim_name.iter().map(|name| format!("--claim-name={name}"))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_os::error::ErrorKind;

    #[test]
    fn a_missing_module_says_what_to_do() {
        let error = HostError::Kernel(KernelError::NoModule);
        assert_eq!(error.kind(), ErrorKind::Failure);
        let line = error.chain();
        assert!(
            line.contains("modprobe nbd") && line.contains("nbdfuse") && !line.contains('\n'),
            "{line}"
        );
        assert_eq!(HostError::Kernel(KernelError::InUse { index: 3 }).kind(), ErrorKind::Conflict);
    }
}
