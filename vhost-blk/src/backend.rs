//! The back end for one front end: the device, its queues and their tasks.
//!
//! The server creates one per connection, so no state (features, write cache mode, a broken ring)
//! leaks to the next front end. The protocol handler configures rings; this module starts and stops
//! them. Invariants: each queue has one task; a ring stops only after the requests taken from it
//! have completed; only [`Backend::end_tasks`] ends a task.
//!
//! | why a ring stops | requests in flight |
//! | --- | --- |
//! | GET_VRING_BASE, SET_VRING_ENABLE 0 | completed before the reply, with no timeout |
//! | daemon stopped | completed before the connection closes; dropped after `drain_timeout` |
//! | hand-over | completed if they finish quickly, else left to the new daemon (`freeze.rs`) |
//! | front end disconnected | not answered; awaited for `drain_timeout`, then cancelled |
//! | guest memory lost | not answered |
//! | daemon killed | outcome unknown |
//!
//! If the front end keeps in-flight memory (`inflight.rs`), unanswered requests are recorded there
//! and the next connection's back end resubmits them. Otherwise the front end restarts from the
//! used index. A request that completed before an older one may then run twice, and the older one
//! may be skipped.

use crate::budget::DeviceBudget;
use crate::config_space::ConfigSpace;
use crate::freeze::FreezeError;
use crate::handler::refused;
use crate::identity::{Identity, admit};
use crate::inflight::QueueRecord;
use crate::io_threads::{IoTask, IoThreads};
use crate::limits::VHOST_QUEUE_SIZE_MAX;
use crate::memory_guard::MemoryGuard;
use crate::queue_loop::{QueueLoop, TakenChain, Vring, started_kick};
use crate::queue_mailbox::QueueMailbox;
use crate::queue_phase::{PhaseEvent, QueuePhase};
use crate::refusal::FrontEndRefusal;
use crate::resubmit::recover;
use crate::server::VhostBlkConfig;
use crate::stats::VhostBlkStats;
use ogee_client::{AnyDevice, Arrival, BlockDevice};
use ogee_common::clock;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use vhost::vhost_user;
use vhost_user_backend::VringT;
use virtio_queue::QueueT;
use vm_memory::{Bytes, GuestAddress, GuestAddressSpace, GuestMemoryAtomic, GuestMemoryMmap};

/// How long a hand-over drains requests in flight; the new daemon resubmits the rest. This is
/// longer than a write on a healthy cluster.
const VHOST_UPGRADE_DRAIN: Duration = Duration::from_millis(10);

/// Offset of the first entry in a used ring.
const USED_ENTRIES_AT: u64 = 4;
const USED_ENTRY_BYTES: u64 = 8;

/// One virtqueue and its task.
pub(crate) struct Queue {
    pub(crate) vring: Vring,
    pub(crate) phase: QueuePhase,
    summons: QueueMailbox,
    /// The in-flight record. The queue task holds this lock while its loop runs.
    record: tokio::sync::Mutex<Option<QueueRecord>>,
    /// Whether the ring had an in-flight record when it last started.
    recorded: AtomicBool,
    /// Set when the ring starts, cleared once the task has recovered the in-flight record.
    unrecovered: AtomicBool,
}

impl Queue {
    pub(crate) fn is_started(&self) -> bool {
        self.vring.get_ref().get_queue().ready()
    }

    /// Calls `shut`, which must stop the ring from supplying more requests, and then waits for the
    /// requests in flight to complete.
    fn drain(
        &self,
        index: usize,
        stats: &VhostBlkStats,
        shut: impl FnOnce(&Vring),
    ) -> Result<(), GaveUp> {
        // Wait until the queue task has seen the ring start. Requests left by a dead back end must
        // be drained too, and the task may not have recovered them yet.
        if self.is_started() && self.vring.get_ref().is_enabled() {
            self.phase.wait_started();
        }
        shut(&self.vring);
        self.phase.drain();
        let drained = stats.while_draining(|| self.phase.wait_drained());
        if drained { Ok(()) } else { Err(GaveUp { index }) }
    }
}

/// The device as one front end sees it.
pub(crate) struct Backend {
    pub(crate) device: AnyDevice,
    /// The front end's process id, or 0 if it is in a pid namespace that we cannot see.
    pub(crate) pid: u32,
    pub(crate) config: ConfigSpace,
    /// See [`VhostBlkConfig::identity`].
    pub(crate) identity: Identity,
    /// See [`VhostBlkConfig::change_marker`].
    change_marker: Option<PathBuf>,
    /// Whether the front end read the configuration space before it started a ring. A hypervisor
    /// does that when it creates the device, but not when it reconnects.
    pub(crate) created_device: OnceLock<bool>,
    admitted: OnceLock<Result<(), FrontEndRefusal>>,
    pub(crate) queues: Vec<Queue>,
    pub(crate) memory: GuestMemoryAtomic<GuestMemoryMmap>,
    pub(crate) memory_guard: MemoryGuard,
    /// The socket of the connection.
    stream: Mutex<Weak<UnixStream>>,
    /// Whether the front end sent a request that only a new hypervisor sends; see
    /// [`Backend::arrival`].
    pub(crate) is_new: AtomicBool,
    /// Set when a ring starts while no other ring runs; see [`Backend::must_tell_size`].
    has_begun: AtomicBool,
    arrival: OnceLock<Arrival>,
    stats: Arc<VhostBlkStats>,
    budget: DeviceBudget,
    pub(crate) threads: IoThreads,
    tasks: Mutex<Vec<IoTask>>,
}

/// The state behind [`Backend::arrival`] that a hand-over passes to the new daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum KnownArrival {
    /// No ring has run, and there is no sign of a new hypervisor.
    Unknown,
    /// No ring has run, and the hypervisor is new.
    New,
    /// A ring has run.
    Used,
}

/// The error when a ring could not be stopped cleanly, because its requests in flight were dropped.
/// The ring's position is then invalid, so the connection closes without reporting it to the front
/// end.
#[derive(Debug, thiserror::Error)]
#[error("stop virtqueue {index}: requests in flight were given up")]
pub(crate) struct GaveUp {
    index: usize,
}

impl Backend {
    /// Creates a back end with idle queues and starts their tasks.
    pub(crate) fn start(
        device: AnyDevice,
        config: &VhostBlkConfig,
        stats: Arc<VhostBlkStats>,
        pid: u32,
    ) -> io::Result<Arc<Self>> {
        let memory = GuestMemoryAtomic::new(GuestMemoryMmap::new());
        let queue = |_| {
            let vring =
                Vring::new(memory.clone(), VHOST_QUEUE_SIZE_MAX).map_err(io::Error::other)?;
            Ok(Queue {
                vring,
                phase: QueuePhase::default(),
                summons: QueueMailbox::default(),
                record: tokio::sync::Mutex::new(None),
                recorded: AtomicBool::new(false),
                unrecovered: AtomicBool::new(false),
            })
        };
        let queues = (0..config.num_queues).map(queue).collect::<io::Result<_>>()?;
        let backend = Arc::new(Self {
            config: ConfigSpace::new(config.num_queues, config.queue_size),
            identity: config.identity,
            change_marker: config.change_marker.clone(),
            created_device: OnceLock::new(),
            admitted: OnceLock::new(),
            queues,
            memory,
            memory_guard: MemoryGuard::default(),
            stream: Mutex::default(),
            is_new: AtomicBool::new(false),
            has_begun: AtomicBool::new(false),
            arrival: OnceLock::new(),
            device,
            pid,
            stats,
            budget: DeviceBudget::new(),
            threads: IoThreads::for_device()?,
            tasks: Mutex::new(Vec::new()),
        });
        for index in 0..backend.queues.len() {
            let shared = Arc::clone(&backend);
            let task = backend.threads.spawn(index, move || Box::pin(shared.serve_queue(index)));
            backend.tasks.lock().push(task);
        }
        Ok(backend)
    }

    /// The task of one queue.
    async fn serve_queue(self: Arc<Self>, index: usize) {
        let device = self.device.for_thread();
        while self.queues[index].summons.wait().await {
            if let Err(refusal) = self.run_queue(index, &device).await {
                self.report(&refusal);
            }
        }
    }

    /// Stops and joins the tasks. Every queue must be closed and idle.
    pub(crate) fn end_tasks(&self) {
        self.queues.iter().for_each(|queue| queue.summons.end());
        let tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.into_iter().for_each(IoTask::join);
    }

    /// Closes every queue; see [`QueuePhase::close`].
    pub(crate) fn close(&self, how: PhaseEvent) {
        self.queues.iter().for_each(|queue| queue.phase.close(how));
    }

    /// Waits until all queues are idle. Returns false on timeout.
    pub(crate) fn wait_idle(&self, timeout: Duration) -> bool {
        let deadline = clock::now() + timeout;
        let left = || deadline.saturating_duration_since(clock::now());
        self.queues.iter().all(|queue| queue.phase.wait_idle(left()))
    }

    /// Stops all rings from taking new requests, until [`Backend::thaw`].
    pub(crate) fn pause(&self) {
        self.queues.iter().for_each(|queue| queue.phase.pause());
    }

    /// Stops the paused rings from writing guest memory. Unanswered requests stay in their ring's
    /// in-flight record and keep running on the device. A ring without such a record must drain
    /// within `limit` instead.
    pub(crate) fn hold(&self, limit: Duration) -> Result<(), FreezeError> {
        if self.wait_idle(VHOST_UPGRADE_DRAIN) {
            return Ok(());
        }
        let deadline = clock::now() + limit;
        for queue in self.queues.iter().filter(|queue| !queue.recorded.load(Ordering::Acquire)) {
            if !queue.phase.wait_idle(deadline.saturating_duration_since(clock::now())) {
                return Err(FreezeError::InFlight);
            }
        }
        let still = |queue: &Queue| queue.phase.hold(limit);
        if self.queues.iter().all(still) { Ok(()) } else { Err(FreezeError::Busy) }
    }

    /// Resumes the rings after a failed hand-over.
    pub(crate) fn thaw(&self) {
        for queue in &self.queues {
            queue.phase.thaw();
            queue.summons.call();
        }
    }

    /// Starts a configured ring and wakes its task. Requests in flight are tracked in `record`.
    pub(crate) fn start_ring(&self, queue: &Queue, record: Option<QueueRecord>) {
        self.created_device.get_or_init(|| false);
        queue.recorded.store(record.is_some(), Ordering::Release);
        *queue.record.blocking_lock() = record;
        queue.unrecovered.store(true, Ordering::Release);
        if !self.is_new.load(Ordering::Acquire) {
            // Classify the front end as reconnecting now, on the thread that handles its messages
            // in order. The queue task might run only after the front end has read the device's
            // size, and would then mistake it for a new hypervisor.
            self.arrival.get_or_init(|| Arrival::Back);
        }
        if self.rings_in_use() == 0 {
            self.has_begun.store(true, Ordering::Release);
            self.stats.refusals.device_starts();
        }
        queue.phase.set_starting(true);
        queue.vring.set_queue_ready(true);
        queue.summons.call();
    }

    /// Enables a ring and wakes its task.
    pub(crate) fn enable_ring(&self, queue: &Queue) {
        queue.vring.set_enabled(true);
        queue.summons.call();
    }

    /// Disables a ring and waits for its requests in flight to complete. Cloud Hypervisor sends
    /// nothing else before it saves or migrates a guest.
    pub(crate) fn disable_ring(&self, index: usize, queue: &Queue) -> vhost_user::Result<()> {
        let drained = queue.drain(index, &self.stats, |vring| vring.set_enabled(false));
        self.check_memory()?;
        drained.map_err(refused)
    }

    /// Stops a ring and waits for its requests in flight to complete.
    pub(crate) fn stop_ring(&self, index: usize, queue: &Queue) -> vhost_user::Result<()> {
        let drained = queue.drain(index, &self.stats, |vring| vring.set_queue_ready(false));
        self.check_memory()?;
        drained.map_err(refused)
    }

    /// Fails if an access to guest memory has faulted. The rings' positions are then invalid.
    pub(crate) fn check_memory(&self) -> Result<(), FrontEndRefusal> {
        if self.memory_guard.is_lost() { Err(FrontEndRefusal::MemoryLost) } else { Ok(()) }
    }

    /// Stores a weak reference to the socket, so that a queue task can close the connection; see
    /// [`HangUpIfMemoryLost`].
    pub(crate) fn share_stream(&self, stream: UnixStream) -> Arc<UnixStream> {
        let stream = Arc::new(stream);
        *self.stream.lock() = Arc::downgrade(&stream);
        stream
    }

    /// Reports a refusal that does not end the connection.
    pub(crate) fn report(&self, refusal: &FrontEndRefusal) {
        self.stats.refusals.report(refusal);
    }

    /// Recovers the chains that the previous back end left in flight, once per start of the ring.
    fn left_in_flight(
        &self,
        index: usize,
        queue: &Queue,
        record: Option<&mut QueueRecord>,
    ) -> Result<VecDeque<TakenChain>, FrontEndRefusal> {
        let Some(record) = record.filter(|_| queue.unrecovered.load(Ordering::Acquire)) else {
            return Ok(VecDeque::new());
        };
        let memory = self.memory.memory().into_inner();
        let again =
            recover(queue.vring.get_mut().get_queue_mut(), record, &memory, &self.memory_guard)?;
        queue.unrecovered.store(false, Ordering::Release);
        if !again.is_empty() {
            self.stats.count_resubmitted(again.len() as u64);
            tracing::info!(target: "controlpath", queue = index, requests = again.len(), "requests in flight submitted again");
        }
        Ok(again)
    }

    /// Classifies the front end once; later messages do not change the result. A new hypervisor
    /// reads the configuration space (QEMU does so when it creates the device) and has no in-flight
    /// memory yet. A reconnecting one starts its rings with the state it has. A booting guest has
    /// unused rings; a migrated guest has used ones.
    fn arrival(&self) -> Arrival {
        let found = || match self.is_new.load(Ordering::Acquire) {
            false => Arrival::Back,
            true if self.queues.iter().any(|queue| self.has_run(queue)) => Arrival::Migrated,
            true => Arrival::New,
        };
        *self.arrival.get_or_init(found)
    }

    /// Decides once whether this front end's guest is served (`identity.rs`).
    fn is_admitted(&self) -> bool {
        let Some(marker) = &self.change_marker else { return true };
        let boots = self.created_device.get() == Some(&true) && self.arrival() == Arrival::New;
        let admitted = self.admitted.get_or_init(|| admit(marker, boots));
        admitted.as_ref().inspect_err(|refusal| self.report(refusal)).is_ok()
    }

    /// Whether a started ring completed requests before this connection. Drivers start with a
    /// zeroed ring (virtio 1.2, 2.7). If the indices have wrapped to 0, the last entry of the used
    /// ring is still non-zero.
    fn has_run(&self, queue: &Queue) -> bool {
        let ring = queue.vring.get_ref();
        let ring = ring.get_queue();
        let last = (ring.used_ring() + USED_ENTRIES_AT)
            .checked_add(USED_ENTRY_BYTES * u64::from(ring.size().saturating_sub(1)));
        let written =
            || last.and_then(|at| self.memory.memory().read_obj::<u64>(GuestAddress(at)).ok());
        ring.ready()
            && (ring.next_avail() != 0
                || ring.next_used() != 0
                || written().is_some_and(|entry| entry != 0))
    }

    /// Whether to ask the front end to reread the device's size. Checked after each message. QEMU
    /// caches the size when it creates the device and does not reread it on reconnect or guest
    /// reboot. It ignores notifications while no ring runs, so we notify it after the first ring
    /// starts.
    pub(crate) fn must_tell_size(&self) -> bool {
        self.has_begun.swap(false, Ordering::AcqRel)
            && !self.config.is_size_reported(&self.device.info())
    }

    /// The index of the last started ring plus one, or 0 if none is started.
    pub(crate) fn rings_in_use(&self) -> usize {
        self.queues.iter().rposition(Queue::is_started).map_or(0, |last| last + 1)
    }

    /// Exports the arrival state for a hand-over.
    pub(crate) fn known_arrival(&self) -> KnownArrival {
        match (self.arrival.get(), self.is_new.load(Ordering::Acquire)) {
            (Some(_), _) => KnownArrival::Used,
            (None, true) => KnownArrival::New,
            (None, false) => KnownArrival::Unknown,
        }
    }

    /// Imports the arrival state from the old daemon in a hand-over.
    pub(crate) fn adopt_arrival(&self, known: KnownArrival) {
        self.is_new.store(known == KnownArrival::New, Ordering::Release);
        if known == KnownArrival::Used {
            // Cannot fail: no ring has run in this process yet.
            let _ = self.arrival.set(Arrival::Back);
        }
    }

    /// Runs the loop of a queue until its ring stops.
    async fn run_queue(&self, index: usize, device: &AnyDevice) -> Result<(), FrontEndRefusal> {
        let queue = &self.queues[index];
        let Some(_running) = queue.phase.enter() else { return Ok(()) };
        let Some(kick) = started_kick(&queue.vring).transpose() else { return Ok(()) };
        // Classify the guest (booting, migrated or reconnecting) before clearing `starting`,
        // because until then no message can stop the ring. A stopped ring would look unused, and a
        // migrated guest would be mistaken for one that boots.
        let arrival = self.arrival();
        queue.phase.set_starting(false);
        let kick = kick.map_err(FrontEndRefusal::System)?;
        let _hang_up = HangUpIfMemoryLost(self);
        self.check_memory()?;
        self.stats.rivals.lock().admit(self.pid, self.created_device.get() == Some(&true))?;
        if !self.is_admitted() {
            return Ok(());
        }
        device.guest_starts(arrival);
        let mut record = queue.record.lock().await;
        let again = self.left_in_flight(index, queue, record.as_mut())?;
        self.stats.refusals.ring_is_served();
        let queue_loop = QueueLoop {
            index,
            device,
            budget: &self.budget,
            stats: &self.stats,
            phase: &queue.phase,
            vring: &queue.vring,
            memory: &self.memory,
            memory_guard: &self.memory_guard,
            record: RefCell::new(record.as_mut()),
            turn: RefCell::default(),
        };
        let served = queue_loop.run(kick, again).await;
        served.map_err(|error| FrontEndRefusal::Kick(Some(error)))
    }
}

/// Closes the connection when a queue stops because guest memory is lost. Only a new connection
/// maps the memory again, and the front end does not reconnect while this one is open.
struct HangUpIfMemoryLost<'a>(&'a Backend);

impl Drop for HangUpIfMemoryLost<'_> {
    fn drop(&mut self) {
        // Shut down only the read side, so that the protocol thread can finish its current reply
        // before it sees the end of the stream.
        if self.0.memory_guard.is_lost()
            && let Some(stream) = self.0.stream.lock().upgrade()
            && let Err(error) = stream.shutdown(Shutdown::Read)
        {
            tracing::debug!(target: "controlpath", %error, "connection is already closed");
        }
    }
}
