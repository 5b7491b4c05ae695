//! Three hypervisors that run one VM with the automatic restart, under the real VM monitor.
//!
//! Each hypervisor is two processes, so that its host daemon can hang while its monitor works. The
//! guest is only an entry in [`Fleet`], which outlives both, as QEMU does.
//!
//! The oracle: at no moment do two guests run without being suspended, and a new guest finds the
//! last write that was acknowledged to an earlier one.

use crate::cluster::{Control, Host, Order};
use anyhow::{Result, anyhow};
use bytes::Bytes;
use ogee_client::{
    AttachOptions, BlockDevice, Cluster, ClusterConfig, OpenError, OpenMode, Volume,
};
use ogee_common::id::AttachEpoch;
use ogee_common::owner::{DiskId, Owner, OwnerKind};
use ogee_common::rng;
use ogee_host::vm::monitor::{
    GuestSignal, HostSurvey, Hypervisor, LocalGuest, Monitor, MonitorMemory, wait_until_reported,
};
use ogee_proto::mds::{FreezeOrder, VmOrder};
use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// The hosts of the monitors.
pub(super) const HYPERVISORS: [Host; 3] = [51, 52, 53];
/// Long enough that a lease from the MDS outlasts the wait of a restart.
pub(super) const TAKEOVER_SECONDS: u32 = 30;
const POLL: Duration = Duration::from_millis(100);
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
const DAEMON_TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_BYTES: u32 = 4096;
const MEMORY_BYTES: u64 = 1 << 20;

/// The host of a hypervisor's daemon.
pub(super) const fn daemon_of(hypervisor: Host) -> Host {
    hypervisor + 10
}

pub(super) fn owner() -> Owner {
    Owner { kind: OwnerKind::Vm, id: "protected".into(), name: "protected".into() }
}

fn new_holder() -> AttachOptions {
    let holder = NonZeroU64::new(rng::nonzero_u64());
    AttachOptions { owner: Some(owner()), holder, ..AttachOptions::default() }
}

#[derive(Debug, Clone, Copy)]
enum DaemonRequest {
    /// Opens the disk and fences its earlier writers.
    Take,
    /// Becomes the destination of a migration of the guest that has this attach.
    Expect {
        boot: Option<AttachEpoch>,
        migrations: u64,
    },
    /// Attaches the disk for a guest that has migrated here.
    TakeOver,
    Confirm,
    Release,
}

#[derive(Debug, Clone, Copy)]
struct Qemu {
    process: u64,
    is_suspended: bool,
    /// It is the destination of a migration, and has no guest yet.
    is_incoming: bool,
}

impl Qemu {
    const fn runs(self) -> bool {
        !self.is_suspended && !self.is_incoming
    }
}

/// What a hypervisor loses when its power fails.
#[derive(Default)]
struct Machine {
    boot: u64,
    memory: MonitorMemory,
    qemu: Option<Qemu>,
    /// The QEMU that was running when the power failed. The monitor stops only at the cluster's
    /// next step, and must see this guest until then, or it would report an orderly shutdown.
    qemu_at_power_off: Option<Qemu>,
    /// How the daemon resumes its attach after a restart.
    holder: Option<AttachOptions>,
    requests: VecDeque<(DaemonRequest, oneshot::Sender<bool>)>,
}

pub(super) struct Fleet {
    control: Control,
    /// The VM's disk and its state volume.
    pub(super) volumes: Cell<Option<(DiskId, DiskId)>>,
    machines: RefCell<BTreeMap<Host, Machine>>,
    /// The number of the last write that was acknowledged, and of the last that was sent.
    acknowledged: Cell<u64>,
    sent: Cell<u64>,
    /// How often a guest was booted or suspended.
    pub(super) disturbances: Cell<u64>,
    violation: RefCell<Option<String>>,
}

impl Fleet {
    pub(super) fn new(control: &Control) -> Rc<Self> {
        Rc::new(Self {
            control: control.clone(),
            volumes: Cell::default(),
            machines: RefCell::default(),
            acknowledged: Cell::default(),
            sent: Cell::default(),
            disturbances: Cell::default(),
            violation: RefCell::default(),
        })
    }

    fn machine(&self, host: Host) -> RefMut<'_, Machine> {
        RefMut::map(self.machines.borrow_mut(), |all| all.entry(host).or_default())
    }

    /// Fails if the oracle has seen a violation.
    pub(super) fn check(&self) -> Result<()> {
        self.violation.take().map_or(Ok(()), |violation| Err(anyhow!(violation)))
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.get()
    }

    /// The hosts that have a guest, and whether each guest is running.
    pub(super) fn guests(&self) -> Vec<(Host, bool)> {
        let machines = self.machines.borrow();
        machines.iter().filter_map(|(host, it)| Some((*host, it.qemu?.runs()))).collect()
    }

    pub(super) fn power_on(&self, host: Host) {
        self.machine(host).boot = rng::nonzero_u64();
        self.machine(host).qemu_at_power_off = None;
        self.control.order(&[host, daemon_of(host)], Order::Start);
    }

    pub(super) fn power_off(&self, host: Host) {
        let boot = self.machine(host).boot;
        let qemu_at_power_off = self.machine(host).qemu;
        *self.machine(host) = Machine { boot, qemu_at_power_off, ..Machine::default() };
        self.control.order(&[host, daemon_of(host)], Order::PowerOff);
    }

    fn set_qemu(&self, host: Host, qemu: Option<Qemu>) {
        self.control.log(format_args!("the guest on {host} is {qemu:?}"));
        self.machine(host).qemu = qemu;
        self.disturbances.set(self.disturbances.get() + 1);
        let guests = self.guests();
        if guests.iter().filter(|(_, runs)| *runs).count() > 1 {
            self.violation.replace(Some(format!("the VM runs twice: {guests:?}")));
        }
    }

    /// Like `virsh start`.
    pub(super) async fn start_by_hand(&self, host: Host) -> bool {
        let has_disk = self.ask(host, DaemonRequest::Take).await;
        if has_disk {
            self.start_qemu(host, false).await;
        }
        has_disk
    }

    /// Returns when libvirt's hook would.
    async fn start_qemu(&self, host: Host, is_incoming: bool) {
        let process = rng::nonzero_u64();
        self.set_qemu(host, Some(Qemu { process, is_suspended: false, is_incoming }));
        wait_until_reported(&owner().id, || self.machine(host).memory.clone()).await;
    }

    /// Like the first part of `virsh migrate`, which starts a QEMU that waits for the guest.
    pub(super) async fn begin_migration(&self, from: Host, to: Host) -> bool {
        let Some(source) = self.machine(from).holder.clone() else { return false };
        let expect = DaemonRequest::Expect { boot: source.boot, migrations: source.migrations + 1 };
        let is_expected = self.ask(to, expect).await;
        if is_expected {
            self.start_qemu(to, true).await;
        }
        is_expected
    }

    /// Lets the guest run at its destination, which attaches the disk only with
    /// [`Self::finish_migration`].
    pub(super) fn switch_over(&self, from: Host, to: Host) {
        self.stop_guest(from);
        let arrived = self.machine(to).qemu.map(|qemu| Qemu { is_incoming: false, ..qemu });
        self.set_qemu(to, arrived);
    }

    pub(super) async fn finish_migration(&self, to: Host) -> bool {
        self.ask(to, DaemonRequest::TakeOver).await
    }

    /// Ends a guest. libvirt's hook then has the disk detached.
    pub(super) fn stop_guest(&self, host: Host) {
        self.set_qemu(host, None);
        self.machine(host).requests.push_back((DaemonRequest::Release, oneshot::channel().0));
    }

    async fn ask(&self, host: Host, request: DaemonRequest) -> bool {
        let (reply, answer) = oneshot::channel();
        self.machine(host).requests.push_back((request, reply));
        matches!(timeout(DAEMON_TIMEOUT, answer).await, Ok(Ok(true)))
    }

    pub(super) async fn run_monitor(self: Rc<Self>, host: Host) -> Result<()> {
        let cluster = self.control.connect(0, &format!("monitor-{host}"))?;
        let memory = self.machine(host).memory.clone();
        let hypervisor = SimulatedHypervisor { fleet: self, host };
        match Monitor::new(hypervisor, cluster.mds().clone(), memory).run().await {}
    }

    pub(super) async fn run_daemon(self: Rc<Self>, host: Host) -> Result<()> {
        // The real daemon, too, keeps its client id until the host reboots.
        let client = NonZeroU64::new(self.machine(host).boot);
        let config = self.control.client_config(0, &format!("daemon-{host}"));
        let cluster = Cluster::connect_lazy(ClusterConfig { client, ..config })?;
        let disk = RefCell::new(None);
        let saved = self.machine(host).holder.clone();
        if let Some(options) = saved {
            disk.replace(self.resume(&cluster, host, options).await);
        }
        tokio::select! {
            biased;
            () = self.answer_requests(&cluster, host, &disk) => Ok(()),
            () = self.write_for_guest(host, &disk) => Ok(()),
        }
    }

    /// The error says whether another try may succeed.
    async fn open(
        &self,
        cluster: &Cluster,
        host: Host,
        mode: OpenMode,
        options: &AttachOptions,
    ) -> Result<Volume, bool> {
        let (disk, _) = self.volumes.get().expect("the VM exists");
        let opened = Volume::open_disk(cluster, disk, &disk.selector(), mode, options).await;
        let volume = opened.map_err(
            |error| matches!(error, OpenError::Attach { source, .. } if source.kind.passes()),
        )?;
        let info = volume.attach_info();
        self.machine(host).holder = Some(AttachOptions {
            last_epoch: info.epoch,
            boot: Some(info.boot),
            ..options.clone()
        });
        Ok(volume)
    }

    async fn resume(
        &self,
        cluster: &Cluster,
        host: Host,
        options: AttachOptions,
    ) -> Option<Volume> {
        loop {
            match self.open(cluster, host, OpenMode::Resume, &options).await {
                Err(true) => sleep(POLL).await,
                done => return done.ok(),
            }
        }
    }

    async fn answer_requests(&self, cluster: &Cluster, host: Host, disk: &RefCell<Option<Volume>>) {
        loop {
            let next = self.machine(host).requests.pop_front();
            let Some((request, reply)) = next else {
                sleep(POLL).await;
                continue;
            };
            let volume = disk.borrow().clone();
            let answer = match (request, volume) {
                (DaemonRequest::Confirm, Some(volume)) if !reply.is_closed() => {
                    let confirmed = timeout(Duration::from_secs(3), volume.confirm_attach()).await;
                    matches!(confirmed, Ok(Ok(())))
                }
                (DaemonRequest::Take, _) if !reply.is_closed() => {
                    let mode = OpenMode::ReadWrite { steal: false };
                    let take = self.take(cluster, host, disk, mode, new_holder());
                    timeout(DAEMON_TIMEOUT, take).await == Ok(Some(()))
                }
                (DaemonRequest::Expect { boot, migrations }, _) => {
                    let options = AttachOptions { boot, migrations, ..new_holder() };
                    let is_recorded = self.record_migration(cluster, &options).await.is_ok();
                    self.machine(host).holder = Some(options);
                    is_recorded
                }
                (DaemonRequest::TakeOver, _) => {
                    let options = self.machine(host).holder.clone().unwrap_or_default();
                    let take = self.take(cluster, host, disk, OpenMode::TakeOver, options);
                    timeout(DAEMON_TIMEOUT, take).await == Ok(Some(()))
                }
                (DaemonRequest::Release, Some(volume)) => {
                    disk.take();
                    self.machine(host).holder = None;
                    // If this fails, the attach ends with the takeover time.
                    drop(timeout(DAEMON_TIMEOUT, volume.detach()).await);
                    true
                }
                _ => false,
            };
            // The monitor may have given up.
            let _ = reply.send(answer);
        }
    }

    async fn record_migration(&self, cluster: &Cluster, options: &AttachOptions) -> Result<()> {
        let (disk, _) = self.volumes.get().expect("the VM exists");
        let (name, as_reader) = (disk.selector(), AttachOptions::default());
        let reader =
            Volume::open_disk(cluster, disk, &name, OpenMode::ReadOnly, &as_reader).await?;
        reader.begin_migration(options).await?;
        Ok(())
    }

    async fn take(
        &self,
        cluster: &Cluster,
        host: Host,
        disk: &RefCell<Option<Volume>>,
        mode: OpenMode,
        options: AttachOptions,
    ) -> Option<()> {
        let volume = self.open(cluster, host, mode, &options).await.ok()?;
        disk.replace(Some(volume.clone()));
        volume.anchor().await.ok()?;
        let page = volume.read(0, PAGE_BYTES).await.ok()?.to_vec();
        let found = u64::from_le_bytes(*page.first_chunk()?);
        if !(self.acknowledged.get()..=self.sent.get()).contains(&found) {
            let text =
                format!("host {host} finds write {found} instead of {}", self.acknowledged.get());
            self.violation.replace(Some(text));
        }
        Some(())
    }

    async fn write_for_guest(&self, host: Host, disk: &RefCell<Option<Volume>>) {
        loop {
            sleep(WRITE_INTERVAL).await;
            let runs = self.machine(host).qemu.is_some_and(Qemu::runs);
            let Some(volume) = disk.borrow().clone().filter(|_| runs) else { continue };
            let number = self.sent.get() + 1;
            self.sent.set(number);
            let page = Bytes::from(number.to_le_bytes().repeat(PAGE_BYTES as usize / 8));
            // A guest that has lost its disk gets errors until its monitor destroys it.
            if volume.write(0, page).await.is_ok() {
                self.acknowledged.set(self.acknowledged.get().max(number));
            }
        }
    }
}

struct SimulatedHypervisor {
    fleet: Rc<Fleet>,
    host: Host,
}

impl Hypervisor for SimulatedHypervisor {
    type Frozen = ();

    fn uptime(&self) -> Duration {
        Duration::from_millis(self.fleet.control.elapsed_ms())
    }

    fn survey(&self) -> HostSurvey {
        HostSurvey {
            name: format!("hv{}", self.host),
            boot: self.fleet.machine(self.host).boot.to_string(),
            free_memory_bytes: 1 << 30,
            is_drained: false,
        }
    }

    fn guests(&self) -> Vec<LocalGuest> {
        let machine = self.fleet.machine(self.host);
        let found = machine.qemu.or(machine.qemu_at_power_off).zip(self.fleet.volumes.get());
        Vec::from_iter(found.map(|(qemu, (disk, state))| LocalGuest {
            uuid: owner().id,
            state_disk: state.to_string(),
            process: qemu.process,
            disks: vec![disk.to_string()],
            memory_bytes: MEMORY_BYTES,
        }))
    }

    fn signal(&self, guest: &LocalGuest, signal: GuestSignal) {
        let qemu = self.fleet.machine(self.host).qemu;
        let Some(qemu) = qemu.filter(|qemu| qemu.process == guest.process) else { return };
        let is_suspended = signal == GuestSignal::Suspend;
        if signal == GuestSignal::Destroy {
            self.fleet.stop_guest(self.host);
        } else if qemu.is_suspended != is_suspended {
            self.fleet.set_qemu(self.host, Some(Qemu { is_suspended, ..qemu }));
        }
    }

    fn remember(&self, memory: &MonitorMemory) {
        self.fleet.machine(self.host).memory = memory.clone();
    }

    async fn client(&self) -> Option<u64> {
        Some(self.fleet.machine(self.host).boot)
    }

    async fn confirm(&self, _: &str) -> bool {
        self.fleet.ask(self.host, DaemonRequest::Confirm).await
    }

    async fn examine(&self, _: &VmOrder) -> Result<u64, String> {
        Ok(MEMORY_BYTES)
    }

    async fn take_disks(&self, _: &VmOrder) -> Result<(), String> {
        let is_taken =
            self.guests().is_empty() && self.fleet.ask(self.host, DaemonRequest::Take).await;
        if is_taken { Ok(()) } else { Err("the disk is not available".to_owned()) }
    }

    async fn boot(&self, _: &VmOrder) -> Result<(), String> {
        self.fleet.start_qemu(self.host, false).await;
        Ok(())
    }

    async fn release_disks(&self, _: &VmOrder) {
        if self.guests().is_empty() {
            self.fleet.ask(self.host, DaemonRequest::Release).await;
        }
    }

    async fn freeze(&self, _: &FreezeOrder) -> Result<(), String> {
        Err("the guest has no agent".to_owned())
    }

    async fn thaw(&self, (): ()) -> Result<bool, String> {
        Ok(false)
    }
}
