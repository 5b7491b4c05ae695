//! One subsystem's hosts, controllers and ownership period, under one lock. No IO.
//!
//! An *ownership period* is the time during which the target may use one device. These invariants
//! are explained in `docs/internals/nvme-target.md`:
//! - A controller joins an ownership period before its host hears that the path is usable, and ends
//!   with it.
//! - A host's IO queues belong to one controller: a newer one ends all older ones. But while
//!   that one is in use, its host's name is refused from any other address.
//! - A new IO queue runs nothing until all stopped queues have dropped their commands.

use super::error::{ConnectRefusal, connect_field};
use futures_util::future::BoxFuture;
use ogee_client::AnyDevice;
use ogee_common::clock::{self, Instant};
use ogee_common::nvme::{ChapSecrets, Nqn};
use ogee_common::rng;
use ogee_common::sim::{self, InjectedBug};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// The most controllers without IO queues that one host may have. One more evicts the oldest.
const IDLE_CONTROLLERS_MAX: usize = 4;
/// A controller counts as in use for this long after its last traffic, which is twice Linux's
/// default keep-alive timeout. Meanwhile its host NQN is refused from other addresses.
const IN_USE_FOR: Duration = Duration::from_secs(10);
/// If a controller's IO is refused because it has not joined the current ownership period, its host
/// has this long to read the ANA log. Further IO after that ends the controller.
const ANA_READ_WITHIN: Duration = Duration::from_secs(2);

/// What a subsystem knows of a host that may use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllowedHost {
    /// If set, each queue must pass DH-HMAC-CHAP.
    pub secrets: Option<ChapSecrets>,
    /// Whether the host's discovery log lists the subsystem.
    pub discoverable: bool,
    /// The id under which the host sees the only namespace; usually 1. IO with another id fails.
    pub namespace_id: u32,
}

/// A subsystem with one namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubsystemConfig {
    /// The subsystem's name. Never reuse it for different content, because a Linux host that
    /// reconnects can write before it has checked the namespace's UUID.
    pub nqn: Nqn,
    /// The namespace's UUID, the same on all gateways.
    pub uuid: [u8; 16],
    /// The namespace's size in bytes.
    pub size_bytes: u64,
    /// Bytes of a logical sector: 512 or 4,096.
    pub sector_bytes: u32,
    /// Whether writes are refused.
    pub read_only: bool,
    /// A subrange of `1..=0xffef` that no other gateway of this subsystem uses.
    pub controller_ids: RangeInclusive<u16>,
    /// The hosts that may connect. All of them may write at the same time.
    pub hosts: BTreeMap<Nqn, AllowedHost>,
    /// The address and port id of each gateway, for the discovery log.
    pub paths: Vec<(SocketAddr, u16)>,
}

/// A callback that returns the namespace's size in bytes, which must be at least what any other
/// gateway has reported. The target awaits it before it tells a host the size, and before it
/// refuses IO beyond the end.
pub type SizeCheck = Arc<dyn Fn() -> BoxFuture<'static, u64> + Send + Sync>;

/// The subsystems whose connected hosts or ownership period have changed.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) subsystems: Mutex<BTreeSet<Nqn>>,
    pub(super) arrived: Notify,
}

/// Successful commands of one kind, for the SMART log.
#[derive(Default)]
pub(super) struct IoCount {
    pub(super) commands: AtomicU64,
    pub(super) bytes: AtomicU64,
}

pub(super) struct SharedSubsystem {
    pub(super) state: Mutex<SubsystemState>,
    pub(super) reads: IoCount,
    pub(super) writes: IoCount,
    /// A queue increments this when a command expires, so that the other queues expire their old
    /// commands too.
    pub(super) expiries: AtomicU64,
    size_check: Option<SizeCheck>,
}

/// The device of one ownership period. Periods are told apart by the address of the `Arc`.
pub(super) type Holder = Arc<AnyDevice>;

pub(super) struct SubsystemState {
    pub(super) config: SubsystemConfig,
    pub(super) holder: Option<Holder>,
    /// Wakes the admin queues, which may have to send an event.
    pub(super) events: watch::Sender<()>,
    /// Oldest first.
    controllers: Vec<ControllerEntry>,
    /// The IO queues that were told to stop, and may not have dropped their commands yet.
    stopping: Vec<watch::Sender<()>>,
    /// Controller ids are assigned round-robin, so that a delayed Connect command does not find a
    /// different controller under its id.
    next_id_index: usize,
    changes: Arc<Changes>,
}

/// What the queues of a controller share.
pub(super) struct Controller {
    pub(super) id: u16,
    pub(super) host: Nqn,
    /// The IP address from which the admin queue connected.
    address: IpAddr,
    pub(super) ended: CancellationToken,
    /// When one of its queues last moved bytes.
    pub(super) active_at: Mutex<Instant>,
}

struct ControllerEntry {
    controller: Arc<Controller>,
    is_held_by: bool,
    /// When it first sent IO during an ownership period that it had not joined.
    refused_at: Option<Instant>,
    /// The highest allowed IO queue id, or 0 while the controller is not enabled.
    queues_max: u16,
    /// Keyed by queue id. Each queue holds the receiver until it has dropped all its commands.
    queues: BTreeMap<u16, watch::Sender<()>>,
    stop_queues: CancellationToken,
}

impl ControllerEntry {
    fn stop_io(&mut self, stopping: &mut Vec<watch::Sender<()>>) {
        std::mem::take(&mut self.stop_queues).cancel();
        stopping.extend(std::mem::take(&mut self.queues).into_values());
        stopping.retain(|queue| !queue.is_closed());
    }
}

/// An IO queue's place in its controller. It must outlive the queue's commands.
pub(super) struct QueueMembership {
    pub(super) controller: Arc<Controller>,
    pub(super) stop: CancellationToken,
    _running: watch::Receiver<()>,
}

impl Controller {
    pub(super) fn new(id: u16, host: Nqn, address: IpAddr) -> Arc<Self> {
        let active_at = Mutex::new(clock::now());
        Arc::new(Self { id, host, address, ended: CancellationToken::new(), active_at })
    }
}

impl SharedSubsystem {
    pub(super) fn new(
        config: SubsystemConfig,
        size_check: Option<SizeCheck>,
        changes: Arc<Changes>,
    ) -> Self {
        let state = Mutex::new(SubsystemState {
            config,
            holder: None,
            events: watch::Sender::new(()),
            controllers: vec![],
            stopping: vec![],
            next_id_index: (rng::nonzero_u64() & 0xffff) as usize,
            changes,
        });
        Self {
            state,
            reads: IoCount::default(),
            writes: IoCount::default(),
            expiries: AtomicU64::new(0),
            size_check,
        }
    }

    /// Brings the size up to date, and returns it in bytes. The wait has no time limit.
    pub(super) async fn check_size(&self) -> u64 {
        let checked = match &self.size_check {
            Some(check) => check().await,
            None => 0,
        };
        let mut state = self.state.lock();
        if checked > state.config.size_bytes {
            state.config.size_bytes = checked;
            state.events.send_replace(());
        }
        state.config.size_bytes
    }
}

impl SubsystemState {
    pub(super) fn update(&mut self, config: SubsystemConfig) {
        let size_bytes = config.size_bytes.max(self.config.size_bytes);
        let old = std::mem::replace(&mut self.config, SubsystemConfig { size_bytes, ..config });
        for (host, was) in old.hosts {
            if self.config.hosts.get(&host).is_none_or(|now| now.secrets != was.secrets) {
                self.disconnect(&host);
            }
        }
        self.events.send_replace(());
    }

    pub(super) fn set_holder(&mut self, holder: Option<Holder>) {
        if self.holder.is_none() && holder.is_none() {
            return;
        }
        if !sim::injected(InjectedBug::NvmeOldConnections) {
            self.end_where(|entry| entry.is_held_by);
        }
        self.holder = holder;
        self.events.send_replace(());
        self.note_change();
    }

    pub(super) fn is_current(&self, holder: &Holder) -> bool {
        self.holder.as_ref().is_some_and(|current| Arc::ptr_eq(current, holder))
    }

    /// Adds the controller to the current ownership period, if there is one. Call this before
    /// reporting the ANA state of the path to the host.
    pub(super) fn join_holder(&mut self, controller: &Arc<Controller>) {
        if let Some(at) = self.position(controller) {
            self.controllers[at].is_held_by |= self.holder.is_some();
        }
    }

    /// Returns the device for the controller's IO, or `None` if the controller has not joined the
    /// current ownership period. If the host keeps sending IO without reading the ANA log, this
    /// ends the controller, so that the host reconnects and its new controller joins.
    pub(super) fn holder_for_io(&mut self, controller: &Arc<Controller>) -> Option<Holder> {
        let holder = self.holder.clone()?;
        let at = self.position(controller)?;
        let entry = &mut self.controllers[at];
        if entry.is_held_by {
            return Some(holder);
        }
        let now = clock::now();
        if *entry.refused_at.get_or_insert(now) + ANA_READ_WITHIN <= now {
            self.end(controller);
        }
        None
    }

    /// Refuses a controller whose host NQN is in use from another address. Two machines with the
    /// same NQN would otherwise keep replacing each other's controllers, and both would write.
    fn refuse_namesake(&self, new: &Controller) -> Result<(), ConnectRefusal> {
        let with_queues = self.controllers.iter().filter(|entry| !entry.queues.is_empty());
        let in_use = with_queues.map(|entry| &entry.controller).find(|other| {
            other.host == new.host
                && other.address != new.address
                && clock::now() < *other.active_at.lock() + IN_USE_FOR
        });
        in_use.map_or(Ok(()), |other| Err(ConnectRefusal::NameInUse(other.address)))
    }

    /// The namespace id that `host` sees, or 0 if the host was just removed and disconnected.
    pub(super) fn namespace_id(&self, host: &Nqn) -> u32 {
        self.config.hosts.get(host).map_or(0, |host| host.namespace_id)
    }

    /// The hosts that have an IO queue. An admin queue alone does not count, because on a link that
    /// drops large packets a host gets no further than that.
    pub(super) fn connected_hosts(&self) -> BTreeSet<Nqn> {
        let usable = self.controllers.iter().filter(|entry| !entry.queues.is_empty());
        usable.map(|entry| entry.controller.host.clone()).collect()
    }

    /// The secrets with which `host` must authenticate, if any. Fails if the host is not allowed.
    pub(super) fn secrets_of(&self, host: &Nqn) -> Result<&Option<ChapSecrets>, ConnectRefusal> {
        Ok(&self.config.hosts.get(host).ok_or(ConnectRefusal::UnknownHost)?.secrets)
    }

    /// Returns an unused controller id without reserving it, because the host may never
    /// authenticate.
    pub(super) fn next_controller_id(&mut self) -> Result<u16, ConnectRefusal> {
        let ids = self.config.controller_ids.clone();
        for _ in 0..ids.len() {
            self.next_id_index = (self.next_id_index + 1) % ids.len();
            if let Some(id) = ids.clone().nth(self.next_id_index).filter(|id| self.is_free(*id)) {
                return Ok(id);
            }
        }
        Err(ConnectRefusal::NoControllerId)
    }

    fn is_free(&self, id: u16) -> bool {
        self.controllers.iter().all(|entry| entry.controller.id != id)
    }

    pub(super) fn add_controller(
        &mut self,
        id: u16,
        host: &Nqn,
        address: IpAddr,
    ) -> Result<Arc<Controller>, ConnectRefusal> {
        let controller = Controller::new(id, host.clone(), address);
        self.refuse_namesake(&controller)?;
        if !self.is_free(id) {
            return Err(ConnectRefusal::NoControllerId);
        }
        let of_host = self.controllers.iter().filter(|entry| entry.controller.host == *host);
        let mut idle = of_host.filter(|entry| entry.queues.is_empty());
        if let Some(oldest) = idle.nth_back(IDLE_CONTROLLERS_MAX - 1) {
            self.end(&oldest.controller.clone());
        }
        self.controllers.push(ControllerEntry {
            controller: controller.clone(),
            // A new controller does not join the ownership period yet. It would be closed if that
            // period ended, and Linux needs a minute to notice a close while it is still
            // connecting.
            is_held_by: false,
            refused_at: None,
            queues_max: 0,
            queues: BTreeMap::new(),
            stop_queues: CancellationToken::new(),
        });
        self.note_change();
        Ok(controller)
    }

    /// Sets the highest allowed id of the controller's IO queues. 0 also stops its existing queues.
    pub(super) fn allow_queues(&mut self, controller: &Arc<Controller>, queues_max: u16) {
        let Some(at) = self.position(controller) else { return };
        self.controllers[at].queues_max = queues_max;
        if queues_max == 0 {
            if !self.controllers[at].queues.is_empty() {
                self.note_change();
            }
            self.controllers[at].stop_io(&mut self.stopping);
        }
    }

    /// Adds an IO queue, and ends the host's older controllers. Await [`Self::drained`] next.
    pub(super) fn add_queue(
        &mut self,
        controller_id: u16,
        host: &Nqn,
        queue_id: u16,
    ) -> Result<QueueMembership, ConnectRefusal> {
        let mut all = self.controllers.iter().map(|entry| &entry.controller);
        let at = all.position(|it| it.id == controller_id && it.host == *host);
        let at = at.ok_or(ConnectRefusal::UnknownController)?;
        self.refuse_namesake(&self.controllers[at].controller)?;
        let entry = &mut self.controllers[at];
        let exists = entry.queues.get(&queue_id).is_some_and(|queue| !queue.is_closed());
        if entry.queues_max == 0 || exists {
            return Err(ConnectRefusal::OutOfSequence);
        }
        if queue_id > entry.queues_max {
            return Err(ConnectRefusal::Parameter(connect_field::QUEUE_ID));
        }
        // A controller without IO queues can safely join the current ownership period, because its
        // host cannot have any IO in flight from before the period.
        entry.is_held_by |= self.holder.is_some() && entry.queues.is_empty();
        let (queue, running) = watch::channel(());
        entry.queues.insert(queue_id, queue);
        let membership = QueueMembership {
            controller: entry.controller.clone(),
            stop: entry.stop_queues.child_token(),
            _running: running,
        };
        let mut is_older = !sim::injected(InjectedBug::NvmeNoSuccession);
        self.end_where(|entry| {
            is_older &= entry.controller.id != controller_id;
            is_older && entry.controller.host == *host
        });
        self.note_change();
        Ok(membership)
    }

    /// Waits until the IO queues that were stopped so far have dropped their commands.
    pub(super) fn drained(&self) -> BoxFuture<'static, ()> {
        let stopping = self.stopping.clone();
        Box::pin(async move {
            for queue in stopping {
                queue.closed().await;
            }
        })
    }

    pub(super) fn disconnect(&mut self, host: &Nqn) {
        self.end_where(|entry| entry.controller.host == *host);
    }

    pub(super) fn end(&mut self, controller: &Arc<Controller>) {
        self.end_where(|entry| Arc::ptr_eq(&entry.controller, controller));
    }

    fn end_where(&mut self, mut is_meant: impl FnMut(&ControllerEntry) -> bool) {
        let before = self.controllers.len();
        for mut entry in self.controllers.extract_if(.., |entry| is_meant(entry)) {
            entry.stop_io(&mut self.stopping);
            entry.controller.ended.cancel();
        }
        if self.controllers.len() < before {
            self.note_change();
        }
    }

    fn position(&self, controller: &Arc<Controller>) -> Option<usize> {
        self.controllers.iter().position(|entry| Arc::ptr_eq(&entry.controller, controller))
    }

    fn note_change(&self) {
        self.changes.subsystems.lock().insert(self.config.nqn.clone());
        self.changes.arrived.notify_one();
    }
}
