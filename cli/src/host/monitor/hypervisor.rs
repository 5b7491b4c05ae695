//! [`Libvirt`]: what the monitor sees of this host, and what it does to it.
//!
//! Invariant: the methods that find and signal guests use only `/proc` and `/run`, which never
//! block. Everything that reads a disk or calls libvirt runs on other threads.

use super::{RUN_FOLDER, one_thread, requirements};
use crate::Result;
use crate::domain::define::{DefineOptions, PreparedDefinition, VmHost};
use crate::domain::freeze::FrozenGuest;
use crate::domain::launch;
use crate::domain::restart::drained_marker;
use crate::domain::system::{DomainFiles, LiveDomain, definition_of};
use crate::domain::volumes::look_up;
use crate::host::client::served;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ogee_cli_support::fail::{self, OrError};
use ogee_cli_support::work::blocking;
use ogee_client::discovery::host_name;
use ogee_host::control_client::ask;
use ogee_host::daemon::protocol::{Attach, Detach, Reply, Request, Which};
use ogee_host::vm::monitor::{GuestSignal, HostSurvey, Hypervisor, LocalGuest, MonitorMemory};
use ogee_network::service_manager::notify_alive;
use ogee_os::files::replace_file;
use ogee_os::process::this_boot;
use ogee_proto::mds::{self, FreezeOrder, VmOrder};
use rustix::process::Signal;
use rustix::time::{ClockId, clock_gettime};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// A daemon that takes longer is treated as hanging.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(1);
const BOOT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a guest may take to freeze, and how long it may then stay frozen.
const FREEZE_SECONDS: u64 = 30;
/// The host and Ogee's own daemons keep this much memory, and a sixteenth of the total.
const RESERVED_BYTES: u64 = 2 << 30;
const JOBS_QUEUED_MAX: usize = 64;

type Job = Box<dyn for<'a> FnOnce(&'a VmHost) -> LocalBoxFuture<'a, ()> + Send>;

pub(super) struct Libvirt {
    control: PathBuf,
    live: RefCell<DomainFiles<LiveDomain>>,
    jobs: mpsc::Sender<Job>,
    /// Whether the host is drained and takes no VMs, as the worker thread last saw it.
    is_drained: Arc<AtomicBool>,
}

fn memory_path() -> PathBuf {
    Path::new(RUN_FOLDER).join("memory.json")
}

/// What a monitor has last saved since the host's boot.
pub(in crate::host) fn recall() -> MonitorMemory {
    let text = std::fs::read(memory_path()).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

impl Libvirt {
    /// Starts the worker thread, which owns `host`.
    pub(super) fn new(host: VmHost) -> Result<Self> {
        let (jobs, mut queue) = mpsc::channel::<Job>(JOBS_QUEUED_MAX);
        let this = Self {
            control: host.control.clone(),
            live: RefCell::new(DomainFiles::live(&host.rules.sockets)),
            jobs,
            is_drained: Arc::new(AtomicBool::new(true)),
        };
        let (runtime, is_drained) = (one_thread()?, this.is_drained.clone());
        std::thread::spawn(move || {
            runtime.block_on(async {
                let mut running = FuturesUnordered::new();
                loop {
                    is_drained.store(drained_marker().exists(), Ordering::Relaxed);
                    tokio::select! {
                        Some(job) = queue.recv() => running.push(job(&host)),
                        Some(()) = running.next() => {}
                        () = tokio::time::sleep(DAEMON_TIMEOUT) => {}
                    }
                }
            })
        });
        Ok(this)
    }

    fn live(&self) -> BTreeMap<String, Arc<LiveDomain>> {
        self.live.borrow_mut().by_uuid()
    }

    /// Has the worker thread do something with a VM.
    async fn on_worker<T: Send + 'static>(
        &self,
        vm: &VmOrder,
        work: for<'a> fn(&'a VmHost, VmOrder) -> LocalBoxFuture<'a, Result<T>>,
    ) -> Result<T, String> {
        let (done, result) = oneshot::channel();
        let vm = vm.clone();
        let job: Job =
            Box::new(move |host| work(host, vm).map(|it| drop(done.send(it))).boxed_local());
        // The send cannot fail, because the worker thread never exits.
        drop(self.jobs.send(job).await);
        result.await.map_err(|error| error.to_string())?.map_err(|error| error.chain())
    }
}

async fn state_volume(host: &VmHost, vm: &VmOrder) -> Result<mds::Volume> {
    look_up(host.cluster.mds(), vm.state_disk.parse().or_failure("the state volume's id")?).await
}

/// Checks that this host could run the VM, and returns the bytes of memory in its definition.
async fn examine(host: &VmHost, vm: VmOrder) -> Result<u64> {
    let volume = state_volume(host, &vm).await?;
    let (restored, options) = (BTreeMap::new(), DefineOptions::default());
    let PreparedDefinition { xml, domain, .. } =
        host.prepare(&volume, &restored, None, &options).await?;
    blocking("run virsh", move || requirements::check(&xml)).await?;
    Ok(domain.memory_bytes)
}

async fn take_disks(host: &VmHost, vm: VmOrder) -> Result<()> {
    examine(host, vm.clone()).await?;
    let volume = state_volume(host, &vm).await?;
    let domain = host.define(&volume, &BTreeMap::new(), &DefineOptions::default()).await?;
    for (_, spec) in domain.writable() {
        // Name a pid file that does not exist, so that no process can connect to the socket until
        // the libvirt hook attaches the disk again for the real QEMU.
        let pid_file = Some(Path::new(RUN_FOLDER).join("none.pid"));
        let attach = Attach { pid_file, ..Attach::new(spec.clone(), Some(domain.owner())) };
        ask(&host.control, Request::Attach(attach)).await?;
    }
    Ok(ask(&host.control, Request::Fence(vm.uuid)).await.map(drop)?)
}

async fn boot(host: &VmHost, vm: VmOrder) -> Result<()> {
    let found = definition_of(&vm.uuid, "", &host.rules.sockets);
    let domain = &found.as_ref().ok_or(fail::not_found("its domain was undefined"))?.domain;
    // `--force-boot` discards any saved memory on this host, which would be older than the disks.
    let limit = tokio::time::sleep(BOOT_TIMEOUT);
    launch::start_until(domain, &host.control, &["--force-boot"], limit).await
}

async fn release_disks(host: &VmHost, vm: VmOrder) -> Result<()> {
    for disk in served(&host.control).await? {
        if !disk.connected && !disk.read_only && disk.owners.iter().any(|it| it.id == vm.uuid) {
            let detach = Detach { of: Which::Socket(disk.socket), force: false, owner: None };
            ask(&host.control, Request::Detach(detach)).await?;
        }
    }
    Ok(())
}

fn total_memory_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let kib: u64 = text.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024)
}

impl Hypervisor for Libvirt {
    type Frozen = FrozenGuest;

    fn uptime(&self) -> Duration {
        clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
    }

    fn survey(&self) -> HostSurvey {
        let total = total_memory_bytes().unwrap_or(0);
        let guests: u64 = self.live().values().map(|it| it.domain.memory_bytes).sum();
        HostSurvey {
            name: host_name(),
            boot: this_boot(),
            free_memory_bytes: total.saturating_sub(RESERVED_BYTES + total / 16 + guests),
            is_drained: self.is_drained.load(Ordering::Relaxed),
        }
    }

    fn guests(&self) -> Vec<LocalGuest> {
        // Feed systemd's watchdog here, because the monitor calls this several times a second. If
        // the monitor hangs, systemd restarts it.
        notify_alive();
        let guest = |live: Arc<LiveDomain>| {
            let LiveDomain { domain, pid, .. } = &*live;
            Some(LocalGuest {
                uuid: domain.uuid.clone(),
                state_disk: domain.state?.to_string(),
                process: u64::from(*pid),
                disks: domain.writable().map(|(_, spec)| spec.disk.to_string()).collect(),
                memory_bytes: domain.memory_bytes,
            })
        };
        self.live().into_values().filter_map(guest).collect()
    }

    fn signal(&self, guest: &LocalGuest, signal: GuestSignal) {
        // Signal QEMU directly, because `virsh suspend` would wait for the guest's IO, which is
        // stuck.
        let signal = match signal {
            GuestSignal::Suspend => Signal::STOP,
            GuestSignal::Resume => Signal::CONT,
            GuestSignal::Destroy => Signal::KILL,
        };
        let live = self.live().remove(&guest.uuid).filter(|it| u64::from(it.pid) == guest.process);
        if let Some(Err(error)) = live.map(|it| it.process.signal(signal)) {
            tracing::error!(target: "controlpath", vm = guest.uuid, %error, "cannot signal the guest");
        }
    }

    fn remember(&self, memory: &MonitorMemory) {
        let text = serde_json::json!(memory).to_string();
        if let Err(error) = replace_file(&memory_path(), &text, Some(0o600)) {
            tracing::warn!(target: "controlpath", %error, "cannot save the leases of the guests");
        }
    }

    async fn client(&self) -> Option<u64> {
        match timeout(DAEMON_TIMEOUT, ask(&self.control, Request::Client)).await {
            Ok(Ok(Reply::Client(id))) => Some(id),
            _ => None,
        }
    }

    async fn confirm(&self, uuid: &str) -> bool {
        ask(&self.control, Request::Confirm(uuid.to_owned())).await.is_ok()
    }

    async fn examine(&self, vm: &VmOrder) -> Result<u64, String> {
        self.on_worker(vm, |host, vm| examine(host, vm).boxed_local()).await
    }

    async fn take_disks(&self, vm: &VmOrder) -> Result<(), String> {
        if self.live().contains_key(&vm.uuid) {
            return Err("the old guest is still on this host".to_owned());
        }
        self.on_worker(vm, |host, vm| take_disks(host, vm).boxed_local()).await
    }

    async fn boot(&self, vm: &VmOrder) -> Result<(), String> {
        self.on_worker(vm, |host, vm| boot(host, vm).boxed_local()).await
    }

    async fn release_disks(&self, vm: &VmOrder) {
        // Ignore a failure, because the host daemon detaches the disks itself once no QEMU has
        // connected for five minutes.
        if !self.live().contains_key(&vm.uuid) {
            drop(self.on_worker(vm, |host, vm| release_disks(host, vm).boxed_local()).await);
        }
    }

    async fn freeze(&self, order: &FreezeOrder) -> Result<FrozenGuest, String> {
        let has_disk = |live: &Arc<LiveDomain>| {
            live.domain.writable().any(|(_, spec)| spec.disk.to_string() == order.disk)
        };
        self.live().remove(&order.uuid).filter(has_disk).ok_or("libvirt does not run it")?;
        FrozenGuest::freeze(&order.uuid, FREEZE_SECONDS).await.map_err(|error| error.chain())
    }

    async fn thaw(&self, frozen: FrozenGuest) -> Result<bool, String> {
        frozen.thaw().await.map_err(|error| error.chain())
    }
}
