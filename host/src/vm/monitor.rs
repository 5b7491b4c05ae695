//! The VM monitor, which restarts the VMs of dead hosts and freezes guests for backups.
//!
//! A guest whose VM may be restarted elsewhere runs only while it has a *lease*. The MDS grants
//! long leases. While the MDS is unreachable, the copysets of the guest's disks grant short ones.
//!
//! Invariants (`docs/internals/vms.md` has the argument):
//! - A lease is counted from the moment at which its request was sent.
//! - A guest without a lease is suspended. That waits neither for the cluster, nor for the host
//!   daemon, nor for libvirt.
//! - A restart fences all disks and then waits for [`FENCE_WAIT`], which outlasts a short lease.
//! - A guest is destroyed only if it is suspended and the MDS says that it has lost a disk.

use futures_util::FutureExt;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ogee_client::MdsClient;
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::mds::{
    FreezeOrder, FreezeProgress, FreezeStatus, VmActivity, VmHostOrders, VmHostReport, VmOrder,
    VmReport,
};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{sleep, timeout};

/// How long a guest may run after its copysets have confirmed that it has its disks.
pub const SHORT_LEASE: Duration = Duration::from_secs(12);
/// How long a restart waits between fencing the disks and booting the guest.
pub const FENCE_WAIT: Duration = Duration::from_secs(14);
const ENFORCE_INTERVAL: Duration = Duration::from_millis(250);
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// A VM whose copyset does not answer delays the leases of the others by at most this long.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);
const ARRIVAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// While a guest is frozen, the monitor must learn quickly that it may be thawed.
const FREEZE_REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// How often a host checks whether it could run a VM: after a successful check, and after a failed
/// one.
const EXAMINE_INTERVALS: [Duration; 2] = [Duration::from_secs(300), Duration::from_secs(20)];

/// What the monitor reports about its host.
#[derive(Debug, Clone, Default)]
pub struct HostSurvey {
    /// The host's name.
    pub name: String,
    /// Changes whenever the host boots.
    pub boot: String,
    /// Memory available for further guests.
    pub free_memory_bytes: u64,
    /// Whether the host takes no VMs.
    pub is_drained: bool,
}

/// A hypervisor process on this host whose VM has a state volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalGuest {
    /// The VM's UUID.
    pub uuid: String,
    /// The disk id of its state volume.
    pub state_disk: String,
    /// Distinguishes this run of the VM from earlier ones.
    pub process: u64,
    /// The disk ids of its writable disks.
    pub disks: Vec<String>,
    /// Its configured memory.
    pub memory_bytes: u64,
}

/// What the monitor does to a hypervisor process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuestSignal {
    /// Stops all its threads.
    Suspend,
    /// Lets them continue.
    Resume,
    /// Kills it.
    Destroy,
}

/// The host on which the monitor runs. No method may block its thread. Errors are human-readable
/// messages.
#[expect(async_fn_in_trait, reason = "the monitor runs on one thread")]
pub trait Hypervisor {
    /// A guest whose file systems are frozen. Dropping it must thaw them.
    type Frozen;

    /// The time since the host booted, including any time for which it was suspended.
    fn uptime(&self) -> Duration;
    /// Describes the host.
    fn survey(&self) -> HostSurvey;
    /// The guests that exist now.
    fn guests(&self) -> Vec<LocalGuest>;
    /// Sends a signal to a guest, unless that has ended.
    fn signal(&self, guest: &LocalGuest, signal: GuestSignal);
    /// Saves `memory` for the next monitor process in this boot of the host.
    fn remember(&self, memory: &MonitorMemory);
    /// The client id of the host daemon, if that answers promptly.
    async fn client(&self) -> Option<u64>;
    /// Whether the cluster confirms that the host daemon still has the VM's disks.
    async fn confirm(&self, uuid: &str) -> bool;
    /// Checks that this host could run the VM, apart from its memory. Returns the bytes of memory in
    /// the VM's definition.
    async fn examine(&self, vm: &VmOrder) -> Result<u64, String>;
    /// Defines the VM, attaches its disks, and fences their earlier writers in all copysets.
    async fn take_disks(&self, vm: &VmOrder) -> Result<(), String>;
    /// Starts the VM whose disks were taken.
    async fn boot(&self, vm: &VmOrder) -> Result<(), String>;
    /// Detaches those of the VM's disks that no guest is using.
    async fn release_disks(&self, vm: &VmOrder);
    /// Freezes the file systems of a guest.
    async fn freeze(&self, order: &FreezeOrder) -> Result<Self::Frozen, String>;
    /// Thaws a guest. Returns whether it had stayed frozen until now.
    async fn thaw(&self, frozen: Self::Frozen) -> Result<bool, String>;
}

/// The monitor's persistent state, which it needs even if it starts while its host is cut off.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonitorMemory {
    client: u64,
    /// By the disk id of the state volume.
    vms: BTreeMap<String, WatchedVm>,
}

impl MonitorMemory {
    /// Whether the VM with this UUID is protected, but the MDS has not yet answered a report of its
    /// guest on this host.
    fn awaits_report(&self, uuid: &str) -> bool {
        let is_reported = |vm: &WatchedVm| vm.lease.is_some_and(|lease| lease.is_reported);
        self.vms.values().any(|vm| vm.uuid == uuid && vm.is_protected && !is_reported(vm))
    }
}

/// Holds up the start of a protected guest, or a migration to this host, until the MDS knows of the
/// new hypervisor process. Otherwise the VM would count as shut down if this host failed now.
/// `recall` returns what the monitor has last saved. Gives up after five seconds, because a guest
/// must also start while the monitor or the MDS is down.
pub async fn wait_until_reported(uuid: &str, recall: impl Fn() -> MonitorMemory) {
    let is_reported = async {
        while recall().awaits_report(uuid) && !sim::injected(InjectedBug::StartWithoutReport) {
            sleep(ARRIVAL_POLL_INTERVAL).await;
        }
    };
    // After a timeout, let the guest start anyway. `ogee status` lists the VM as unprotected until
    // the monitor has reported the guest.
    let _ = timeout(ARRIVAL_TIMEOUT, is_reported).await;
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct WatchedVm {
    uuid: String,
    state_disk: String,
    /// Whether the VM may be restarted on another host. An unprotected VM is remembered only while
    /// its guest is suspended.
    is_protected: bool,
    lease: Option<Lease>,
    /// The number of the restart attempt that has ended on this host (0 if the guest was
    /// destroyed), and the error text. Both are reported to the MDS while the VM has no guest here.
    ended: Option<(u64, String)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Lease {
    process: u64,
    /// When the lease expires, as a value of [`Hypervisor::uptime`].
    expires: Duration,
    is_suspended: bool,
    /// Whether the MDS has granted a lease to this process, and so has recorded it.
    is_reported: bool,
}

impl WatchedVm {
    /// Finds this VM's guest. The UUID alone is not enough, because a tenant can give its VM the
    /// UUID of another VM.
    fn guest<'g>(&self, guests: &'g [LocalGuest]) -> Option<&'g LocalGuest> {
        guests.iter().find(|guest| guest.uuid == self.uuid && guest.state_disk == self.state_disk)
    }

    fn extend_lease(&mut self, process: u64, until: Duration) {
        if let Some(lease) = self.lease.as_mut().filter(|lease| lease.process == process) {
            lease.expires = lease.expires.max(until);
        }
    }

    fn is_suspended(&self) -> bool {
        self.lease.is_some_and(|lease| lease.is_suspended)
    }
}

/// The result of [`Hypervisor::examine`], and the uptime at which it is due again.
struct Examination {
    result: Result<u64, String>,
    due: Duration,
}

/// The monitor of one host.
#[expect(missing_debug_implementations, reason = "it is only ever run")]
pub struct Monitor<H> {
    host: H,
    mds: MdsClient,
    memory: RefCell<MonitorMemory>,
    /// The last reply of the MDS.
    orders: watch::Sender<VmHostOrders>,
    examinations: RefCell<BTreeMap<String, Examination>>,
    freezes: RefCell<BTreeMap<u64, FreezeStatus>>,
    /// Makes the next report go out at once.
    news: Notify,
    /// Guests boot one at a time, so that they do not all compete for memory and disks.
    boot_turn: Mutex<()>,
}

impl<H: Hypervisor> Monitor<H> {
    /// `memory` is what the last monitor in this boot of the host has left, if there was one.
    pub fn new(host: H, mds: MdsClient, memory: MonitorMemory) -> Self {
        Self {
            host,
            mds,
            memory: RefCell::new(memory),
            orders: watch::Sender::default(),
            examinations: RefCell::default(),
            freezes: RefCell::default(),
            news: Notify::new(),
            boot_turn: Mutex::default(),
        }
    }

    /// Runs until it is dropped. A suspended guest then stays suspended for the next monitor.
    pub async fn run(&self) -> Infallible {
        tokio::select! {
            biased;
            never = self.keep_enforcing() => never,
            never = self.keep_reporting() => never,
            never = self.keep_confirming() => never,
            never = self.keep_examining() => never,
            never = self.carry_out_orders() => never,
        }
    }

    /// Applies `change` to the monitor's state, and saves the state if it has changed.
    fn change<T>(&self, change: impl FnOnce(&mut MonitorMemory) -> T) -> T {
        let mut memory = self.memory.borrow_mut();
        let before = memory.clone();
        let result = change(&mut memory);
        if *memory != before {
            self.host.remember(&memory);
        }
        result
    }

    async fn keep_enforcing(&self) -> Infallible {
        loop {
            self.enforce(&self.host.guests());
            sleep(ENFORCE_INTERVAL).await;
        }
    }

    /// Suspends the guests without a lease, and resumes those that have one again.
    fn enforce(&self, guests: &[LocalGuest]) {
        let now = self.host.uptime();
        let mut to_suspend = vec![];
        self.change(|memory| {
            memory.vms.retain(|_, vm| {
                let Some(guest) = vm.guest(guests) else {
                    vm.lease = None;
                    return vm.is_protected;
                };
                // A new guest starts with a short lease, because opening its disks has just
                // confirmed that it has them.
                let known = vm.lease.filter(|lease| lease.process == guest.process);
                let lease = known.unwrap_or_else(|| {
                    self.news.notify_one();
                    let (process, expires) = (guest.process, now + SHORT_LEASE);
                    Lease { process, expires, is_suspended: false, is_reported: false }
                });
                let has_expired = lease.expires <= now;
                if has_expired && !lease.is_suspended {
                    tracing::warn!(target: "controlpath", vm = vm.uuid, "suspending the guest, because another host may restart it");
                } else if lease.is_suspended && !has_expired {
                    tracing::info!(target: "controlpath", vm = vm.uuid, "resuming the guest, which still has its disks");
                    self.host.signal(guest, GuestSignal::Resume);
                }
                to_suspend.extend(has_expired.then_some(guest));
                vm.lease = Some(Lease { is_suspended: has_expired, ..lease });
                vm.is_protected || has_expired
            });
        });
        // Suspend only after the state is saved, so that the next monitor knows which guests it
        // must resume.
        to_suspend.into_iter().for_each(|guest| self.host.signal(guest, GuestSignal::Suspend));
    }

    /// Gets short leases for the guests whose long ones are not being renewed.
    async fn keep_confirming(&self) -> Infallible {
        loop {
            sleep(CONFIRM_INTERVAL).await;
            let sent = self.host.uptime();
            let vms = self.memory.borrow().vms.clone();
            let ending = vms.into_iter().filter_map(|(id, vm)| Some((id, vm.uuid, vm.lease?)));
            let ending = ending.filter(|(.., lease)| lease.expires < sent + SHORT_LEASE);
            let confirm = async |(id, uuid, lease): (String, String, Lease)| {
                let answer = timeout(CONFIRM_TIMEOUT, self.host.confirm(&uuid)).await;
                (answer == Ok(true)).then_some((id, lease.process))
            };
            let confirmed = join_all(ending.map(confirm)).await;
            self.change(|memory| {
                for (id, process) in confirmed.into_iter().flatten() {
                    memory
                        .vms
                        .entry(id)
                        .and_modify(|vm| vm.extend_lease(process, sent + SHORT_LEASE));
                }
            });
        }
    }

    async fn keep_reporting(&self) -> Infallible {
        loop {
            if let Some(client) = self.host.client().await {
                self.change(|memory| memory.client = client);
            }
            let guests = self.host.guests();
            self.enforce(&guests);
            let sent = self.host.uptime();
            let reported = self.memory.borrow().clone();
            match self.mds.report_vms(self.report(&reported, &guests)).await {
                Ok(orders) => {
                    self.take_verdicts(&orders, &reported, &guests, sent);
                    self.orders.send_replace(orders);
                }
                Err(error) => tracing::debug!(target: "controlpath", %error, "report the VMs"),
            }
            let is_freezing = !self.orders.borrow().freezes.is_empty();
            let pause = if is_freezing { FREEZE_REPORT_INTERVAL } else { REPORT_INTERVAL };
            // Wait for the interval to pass, or until there is news to report.
            let _ = timeout(pause, self.news.notified()).await;
        }
    }

    fn report(&self, memory: &MonitorMemory, guests: &[LocalGuest]) -> VmHostReport {
        let examinations = self.examinations.borrow();
        let vms = memory.vms.iter().map(|(id, vm)| {
            let mut report = VmReport { state_disk: id.clone(), ..VmReport::default() };
            if let Some(Examination { result, .. }) = examinations.get(id) {
                report.obstacle = Some(result.clone().err().unwrap_or_default());
                report.defined_memory_bytes = result.clone().unwrap_or_default();
            }
            if let Some(guest) = vm.guest(guests) {
                report.set_activity(VmActivity::Running);
                (report.disks, report.memory_bytes) = (guest.disks.clone(), guest.memory_bytes);
            } else if let Some(ended) = vm.ended.clone() {
                report.set_activity(VmActivity::Failed);
                (report.attempt, report.failure) = ended;
            } else {
                report.set_activity(VmActivity::Absent);
            }
            report
        });
        let HostSurvey { name: host, boot, free_memory_bytes, is_drained } = self.host.survey();
        VmHostReport {
            host,
            boot,
            client: memory.client,
            free_memory_bytes,
            is_drained,
            vms: vms.collect(),
            freezes: self.freezes.borrow().values().cloned().collect(),
        }
    }

    /// Applies the reply to a report that was made from `reported` and `guests` at the time `sent`.
    fn take_verdicts(
        &self,
        orders: &VmHostOrders,
        reported: &MonitorMemory,
        guests: &[LocalGuest],
        sent: Duration,
    ) {
        let mut to_destroy = vec![];
        self.change(|memory| {
            memory.vms.values_mut().for_each(|vm| vm.is_protected = false);
            for order in &orders.vms {
                let vm = memory.vms.entry(order.state_disk.clone()).or_default();
                vm.uuid.clone_from(&order.uuid);
                vm.state_disk.clone_from(&order.state_disk);
                vm.is_protected = order.is_protected;
                vm.ended.take_if(|(attempt, _)| match attempt {
                    0 => !order.is_placed_here || order.start_attempt != 0,
                    _ => *attempt != order.start_attempt,
                });
                let Some(guest) = vm.guest(guests) else { continue };
                if order.lease_millis > 0 {
                    vm.extend_lease(
                        guest.process,
                        sent + Duration::from_millis(order.lease_millis),
                    );
                    vm.ended.take_if(|(attempt, _)| *attempt == 0);
                    if let Some(lease) = &mut vm.lease {
                        lease.is_reported |= lease.process == guest.process;
                    }
                }
                let was_suspended =
                    reported.vms.get(&order.state_disk).is_some_and(WatchedVm::is_suspended);
                if order.has_lost_disks && was_suspended && vm.is_suspended() {
                    vm.ended = Some((0, "the guest has lost its disks".to_owned()));
                    to_destroy.push(guest);
                }
            }
            memory.vms.retain(|_, vm| vm.is_protected || vm.is_suspended());
        });
        for guest in to_destroy {
            tracing::warn!(target: "controlpath", vm = guest.uuid, "destroying the suspended guest, which has lost its disks");
            self.host.signal(guest, GuestSignal::Destroy);
        }
    }

    /// Finds out, one VM at a time, which of the protected VMs this host could run.
    async fn keep_examining(&self) -> Infallible {
        loop {
            let mut vms = self.orders.borrow().vms.clone();
            vms.retain(|vm| vm.is_protected);
            let protected = BTreeSet::from_iter(vms.iter().map(|vm| &vm.state_disk));
            self.examinations.borrow_mut().retain(|id, _| protected.contains(id));
            for vm in &vms {
                let due = self.examinations.borrow().get(&vm.state_disk).map(|it| it.due);
                if due.is_none_or(|due| due <= self.host.uptime()) {
                    let result = self.host.examine(vm).await;
                    let due = self.host.uptime() + EXAMINE_INTERVALS[usize::from(result.is_err())];
                    let examination = Examination { result, due };
                    self.examinations.borrow_mut().insert(vm.state_disk.clone(), examination);
                }
            }
            sleep(CONFIRM_INTERVAL).await;
        }
    }

    /// Starts each ordered restart and freeze exactly once.
    async fn carry_out_orders(&self) -> Infallible {
        let mut orders = self.orders.subscribe();
        let mut jobs = FuturesUnordered::new();
        let mut begun = BTreeSet::new();
        loop {
            let VmHostOrders { vms, freezes } = orders.borrow_and_update().clone();
            let earlier = std::mem::take(&mut begun);
            for vm in vms.into_iter().filter(|vm| vm.start_attempt != 0) {
                begun.insert(vm.start_attempt);
                if !earlier.contains(&vm.start_attempt) {
                    jobs.push(self.restart(vm).boxed_local());
                }
            }
            for order in freezes {
                begun.insert(order.token);
                if !earlier.contains(&order.token) {
                    jobs.push(self.freeze(order).boxed_local());
                }
            }
            self.freezes.borrow_mut().retain(|token, _| begun.contains(token));
            loop {
                tokio::select! {
                    biased;
                    Some(()) = jobs.next() => self.news.notify_one(),
                    _ = orders.changed() => break,
                }
            }
        }
    }

    async fn restart(&self, vm: VmOrder) {
        tracing::info!(target: "controlpath", vm = vm.uuid, "restarting the VM of a failed host");
        let failure = match self.try_restart(&vm).await {
            Ok(()) => "the guest has stopped right after its start".to_owned(),
            Err(failure) => {
                tracing::warn!(target: "controlpath", vm = vm.uuid, failure, "the restart has failed");
                self.host.release_disks(&vm).await;
                failure
            }
        };
        if self.is_ordered(&vm) {
            let ended = Some((vm.start_attempt, failure));
            self.change(|memory| memory.vms.get_mut(&vm.state_disk).map(|vm| vm.ended = ended));
        }
    }

    fn is_ordered(&self, vm: &VmOrder) -> bool {
        self.orders.borrow().vms.iter().any(|order| order.start_attempt == vm.start_attempt)
    }

    async fn try_restart(&self, vm: &VmOrder) -> Result<(), String> {
        self.host.take_disks(vm).await?;
        if !sim::injected(InjectedBug::RestartWithoutWait) {
            sleep(FENCE_WAIT).await;
        }
        let _turn = self.boot_turn.lock().await;
        if !self.is_ordered(vm) {
            return Err("the restart was cancelled".to_owned());
        }
        // Confirm that we still have the disks, with one retry. Otherwise the wait proves nothing,
        // because another guest may have taken them in the meantime.
        if !self.host.confirm(&vm.uuid).await && !self.host.confirm(&vm.uuid).await {
            return Err(
                "the cluster does not confirm that this host still has the disks".to_owned()
            );
        }
        self.host.boot(vm).await
    }

    /// Freezes a guest until the MDS orders the thaw, or no longer has the order.
    async fn freeze(&self, order: FreezeOrder) {
        let token = order.token;
        let note = |progress: FreezeProgress, failure: String| {
            let status = FreezeStatus { token, progress: progress.into(), failure };
            self.freezes.borrow_mut().insert(token, status);
            self.news.notify_one();
        };
        let mut orders = self.orders.subscribe();
        let is_over =
            |all: &VmHostOrders| !all.freezes.iter().any(|it| it.token == token && !it.thaw);
        let held = async {
            let frozen = tokio::select! {
                biased;
                _ = orders.wait_for(is_over) => return Err("its guest agent does not answer".into()),
                frozen = self.host.freeze(&order) => frozen?,
            };
            note(FreezeProgress::Frozen, String::new());
            drop(orders.wait_for(is_over).await);
            let was_ordered = self.orders.borrow().freezes.iter().any(|it| it.token == token);
            Ok(self.host.thaw(frozen).await? && was_ordered)
        };
        match held.await {
            Ok(true) => note(FreezeProgress::Held, String::new()),
            Ok(false) => note(FreezeProgress::Failed, "the guest was thawed too early".to_owned()),
            Err(failure) => note(FreezeProgress::Failed, failure),
        }
    }
}
