//! The loop of one virtqueue: takes chains, runs them against the device and answers them.
//!
//! The queue's task runs the loop from the start of the ring until it stops. One tokio runtime
//! polls the kick, the requests in flight and the device's sockets. So a request stays on the
//! thread that received it, and connections are serviced even while the guest is idle. One
//! iteration of the loop is a *turn*: `take` pops descriptor chains from the ring, `parse` checks
//! each, [`execute`] runs it, and `answer` completes it. The rest serves restarts and migration.
//!
//! Invariants:
//! - The kick eventfd is edge-triggered and never read. A dead back end may have consumed a kick or
//!   lost an interrupt, so the loop checks the ring before its first wait and interrupts the driver
//!   once at the start.
//! - A turn marks its writes to guest memory in that turn's dirty log, if any (`queue_phase.rs`).
//! - A chain enters the in-flight record, if any, before it is parsed, and leaves it when answered.
//! - Resubmitted requests start in their original order, before new ones are taken. One that
//!   overlaps an earlier one waits for it.
//! - The ring's lock is held to take or answer a batch, never across an await or a payload copy.
//! - A failed IO only sets the status byte. The guest never sees a read of the wrong length.
//! - Each chain taken is answered exactly once, unless the phase forbids writing guest memory.
//! - A chain enters the used ring only after its status byte is written. The ring stops before a
//!   chain that has none.
//! - An access to lost memory has no effect (docs/internals/guest-memory.md).
//! - A turn that begins in phase `Holding` writes no guest memory and starts no request.
//! - Chains in flight are limited by the ring size, the in-flight record's size (which may be
//!   smaller) and `VHOST_QUEUE_REQUESTS_MAX`. The rest waits in the ring.
//! - Every turn sleeps or yields, so a busy guest cannot keep the thread from other queues.
//! - Reads and writes each have a budget of bytes (`budget.rs`). A large write beyond it is
//!   *deferred*, even a resubmitted one: its data stays in guest memory, and other requests pass
//!   it. So writes that wait for space do not block the queue. Virtio does not order requests that
//!   are in flight together.

use crate::budget::{DeviceBudget, QueueBudget};
use crate::inflight::QueueRecord;
use crate::limits::VHOST_QUEUE_BYTES_MAX;
use crate::memory_guard::MemoryGuard;
use crate::queue_phase::{LoopPhase, PhaseEvent, QueuePhase, TurnLog};
use crate::refusal::FrontEndRefusal;
use crate::reply::{FinishedRequest, ReplyData, id_bytes};
use crate::request::{ByteRange, Operation, Parsed, Request, RequestRefusal, Status, parse_up_to};
use crate::resubmit::Overlaps;
use crate::stats::{RequestKind, VhostBlkStats};
use futures_util::future::MaybeDone;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ogee_client::{AnyDevice, BlockDevice, IoError};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::SemaphorePermit;
use tokio::sync::futures::Notified;
use vhost_user_backend::{VringMutex, VringT};
use virtio_queue::{DescriptorChain, QueueOwnedT, QueueT};
use vm_memory::{GuestAddressSpace, GuestMemoryAtomic, GuestMemoryMmap};
use vmm_sys_util::event::EventConsumer;

/// Requests in flight of one virtqueue, however long its ring is; further ones wait in the ring.
const VHOST_QUEUE_REQUESTS_MAX: u16 = 1024;
/// A request larger than this is *huge*. A device runs at most `VHOST_HUGE_REQUESTS_MAX` huge reads
/// and as many huge writes at once.
const VHOST_HUGE_REQUEST_BYTES: usize = 8 << 20;
/// A write of up to this size (64 KiB) starts even if the write budget is exhausted. A full queue
/// of such writes uses at most another `VHOST_QUEUE_BYTES_MAX`.
const VHOST_SMALL_WRITE_BYTES: usize = VHOST_QUEUE_BYTES_MAX / VHOST_QUEUE_REQUESTS_MAX as usize;

pub(crate) type Vring = VringMutex<GuestMemoryAtomic<GuestMemoryMmap>>;
pub(crate) type Chain = DescriptorChain<Arc<GuestMemoryMmap>>;
/// A chain from the ring and the memory it lies in.
pub(crate) type TakenChain = (Chain, Arc<GuestMemoryMmap>);

/// Why a ring is broken.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RingError {
    /// The driver's index runs ahead by more than the ring has entries, or the ring is not in guest
    /// memory.
    #[error("read available ring")]
    Queue(#[source] virtio_queue::Error),
    /// A published entry cannot be read.
    #[error("read available ring: entry {next_avail} is not readable")]
    Entry { next_avail: u16 },
    /// A chain cannot even be answered with an error.
    #[error("the status byte of a request cannot be reached")]
    NoStatus(#[source] RequestRefusal),
}

/// Whether the ring may have further chains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RingState {
    /// The ring is empty. The driver will kick when it adds more.
    Open,
    /// The in-flight limit is reached. Retry after a completion.
    Full,
    /// Not started, not enabled or broken.
    Shut,
}

/// The payload bytes of the requests in flight.
#[derive(Debug)]
struct PayloadBytes<'a> {
    reads: QueueBudget<'a>,
    writes: QueueBudget<'a>,
}

impl<'a> PayloadBytes<'a> {
    fn of(&mut self, is_write: bool) -> &mut QueueBudget<'a> {
        if is_write { &mut self.writes } else { &mut self.reads }
    }
}

pub(crate) struct QueueLoop<'a> {
    pub(crate) index: usize,
    pub(crate) device: &'a AnyDevice,
    pub(crate) budget: &'a DeviceBudget,
    pub(crate) stats: &'a VhostBlkStats,
    pub(crate) phase: &'a QueuePhase,
    pub(crate) vring: &'a Vring,
    pub(crate) memory: &'a GuestMemoryAtomic<GuestMemoryMmap>,
    pub(crate) memory_guard: &'a MemoryGuard,
    /// `None` if the front end keeps no in-flight memory.
    pub(crate) record: RefCell<Option<&'a mut QueueRecord>>,
    /// The dirty log for live migration that the current iteration of the loop marks its writes in.
    pub(crate) turn: RefCell<TurnLog>,
}

impl QueueLoop<'_> {
    /// Runs until the ring stops and nothing is in flight. Resubmits `again` before new chains.
    /// Fails, before it takes any chain, if the kick cannot be watched.
    pub(crate) async fn run(
        &self,
        kick: EventConsumer,
        mut again: VecDeque<TakenChain>,
    ) -> std::io::Result<()> {
        let kick = watch(kick)?;
        self.interrupt();
        let mut changed = std::pin::pin!(self.phase.changed());
        let mut in_flight = FuturesUnordered::new();
        let mut waiting = VecDeque::new();
        let mut finished = Vec::new();
        let mut deferred = VecDeque::new();
        // If the first deferred write is huge, this future acquires one of the device's permits for
        // huge writes.
        let mut permit = std::pin::pin!(MaybeDone::Gone);
        let mut payload =
            PayloadBytes { reads: self.budget.for_queue(), writes: self.budget.for_queue() };
        let mut ring = RingState::Open;
        let mut overlaps = Overlaps::default();
        loop {
            let phase = self.phase.begin_turn(&mut self.turn.borrow_mut());
            // 1. Take new requests from the ring. `again` holds the requests that a previous daemon
            //    left unanswered, which go first; normally it is empty and the phase is `Running`.
            let all_resubmitted = again.is_empty();
            match phase {
                LoopPhase::Abandoning => return Ok(()),
                LoopPhase::Holding => {
                    permit.set(MaybeDone::Gone);
                    self.wait(
                        None,
                        changed.as_mut(),
                        permit.as_mut(),
                        &mut in_flight,
                        &mut finished,
                    )
                    .await;
                    continue;
                }
                LoopPhase::Discarding => {
                    again.clear();
                    waiting.clear();
                    deferred.clear();
                    permit.set(MaybeDone::Gone);
                }
                LoopPhase::Running if ring != RingState::Shut && all_resubmitted => {
                    // Count `finished` against the limit too. It holds requests that completed
                    // while replies were held back for a live upgrade, and they are still
                    // unanswered.
                    ring =
                        self.take(&mut waiting, in_flight.len() + finished.len() + deferred.len());
                }
                LoopPhase::Idle | LoopPhase::Running | LoopPhase::Draining => {}
            }
            if in_flight.is_empty() && deferred.is_empty() {
                overlaps.clear();
            }
            // 2. Start their requests. `overlaps` orders only the requests resubmitted from a dead
            //    daemon.
            while payload.reads.has_room() {
                let has_room =
                    payload.writes.has_room() && !matches!(*permit, MaybeDone::Future(_));
                let was_deferred = has_room && !deferred.is_empty();
                let next: Option<TakenChain> = if was_deferred {
                    deferred.pop_front()
                } else {
                    overlaps.next(&mut again, &mut waiting)
                };
                let Some((chain, memory)) = next else { break };
                let head = chain.head_index();
                let granted = was_deferred
                    .then(|| permit.as_mut().take_output().and_then(Result::ok))
                    .flatten();
                // Parsing copies a write's data out of guest memory. This is the only copy on the
                // host, and the guest cannot change it any more.
                let bytes_max = granted.is_none().then_some(if has_room {
                    VHOST_HUGE_REQUEST_BYTES
                } else {
                    VHOST_SMALL_WRITE_BYTES
                });
                let Some(parsed) = parse_up_to(chain.clone(), bytes_max) else {
                    if has_room {
                        permit.set(MaybeDone::Future(self.budget.huge_writes.acquire()));
                        deferred.push_front((chain, memory));
                    } else {
                        deferred.push_back((chain, memory));
                    }
                    continue;
                };
                if self.close_if_memory_lost() {
                    break;
                }
                match parsed {
                    Parsed::Request(request) => {
                        let is_write = matches!(request.operation, Operation::Write { .. });
                        payload.of(is_write).charge(request.operation.payload_bytes());
                        in_flight.push(execute(self, head, request, memory, granted));
                    }
                    Parsed::Refused { reply, refusal } => {
                        self.count_refusal(&refusal);
                        finished.push(FinishedRequest::refused(
                            head,
                            memory,
                            reply,
                            refusal.status(),
                        ));
                    }
                    Parsed::Unanswerable(refusal) => {
                        self.stats.count_error(RequestKind::Malformed);
                        ring = self.broken(RingError::NoStatus(refusal));
                        // Put a chain that was just taken back into the available ring. A
                        // resubmitted or deferred chain cannot be put back, so it stays in the
                        // in-flight record. (A deferred chain gets here only if the driver changed
                        // it after it was first checked.)
                        if all_resubmitted && !was_deferred {
                            self.put_back(head, &mut waiting);
                        }
                        again.clear();
                    }
                }
            }
            let stopped = phase != LoopPhase::Running || ring == RingState::Shut;
            let mut has_slept = false;
            // 3. Wait for a kick or a completion. Skip the wait if the last resubmitted request has
            //    just started, because new requests in the ring have not been looked at yet.
            if finished.is_empty() && (all_resubmitted || !again.is_empty()) {
                let all_started = waiting.is_empty() && again.is_empty() && deferred.is_empty();
                if stopped && in_flight.is_empty() && all_started {
                    return Ok(());
                }
                has_slept = self
                    .wait(
                        Some(&kick),
                        changed.as_mut(),
                        permit.as_mut(),
                        &mut in_flight,
                        &mut finished,
                    )
                    .await;
            }
            // 4. Answer what has finished.
            for done in &finished {
                payload.of(done.is_write).release(done.payload_bytes);
            }
            self.answer(&mut finished);
            if !has_slept {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Returns the chain `head` and those taken after it to the available ring. If we skipped it,
    /// the used index would lag, and a migration's destination would repeat an answered request.
    fn put_back(&self, head: u16, later: &mut VecDeque<TakenChain>) {
        let mut ring = self.vring.get_mut();
        let queue = ring.get_queue_mut();
        for head in later.drain(..).rev().map(|(chain, _)| chain.head_index()).chain([head]) {
            queue.go_to_previous_position();
            if let Some(record) = self.record.borrow_mut().as_mut() {
                record.forget(head);
            }
        }
    }

    /// Answers a batch: replies first, then the used ring under its lock, then at most one
    /// interrupt.
    fn answer(&self, finished: &mut Vec<FinishedRequest>) {
        let phase = self.phase.get();
        // Answering is safe even if the phase has just changed to `Holding`, which forbids writes
        // to guest memory, because `hold` does not return until this iteration of the loop is over.
        if finished.is_empty()
            || !matches!(phase, LoopPhase::Running | LoopPhase::Draining | LoopPhase::Holding)
        {
            finished.clear();
            return;
        }
        let turn = self.turn.borrow();
        let log = turn.log.as_ref();
        let used: Vec<(u16, u32)> = finished
            .drain(..)
            .take_while(|_| !self.memory_guard.is_lost())
            .filter_map(|done| Some((done.head, done.write_reply(log)?)))
            .collect();
        if self.close_if_memory_lost() {
            return;
        }
        let mut ring = self.vring.get_mut();
        let mut record = self.record.borrow_mut();
        for (head, len) in used {
            if let Some(record) = record.as_mut() {
                record.answering(head);
            }
            if let Err(error) = ring.add_used(head, len) {
                tracing::debug!(target: "datapath", queue = self.index, head, %error, "used ring refused an entry");
            }
            if self.close_if_memory_lost() {
                break;
            }
            if let Some(record) = record.as_mut() {
                record.answered(head, ring.get_queue().next_used());
            }
        }
        if let Some(log) = log {
            log.mark_used(ring.get_queue().size());
        }
        // A spurious interrupt is harmless, but a missing one hangs the guest.
        if ring.needs_notification().unwrap_or(true)
            && let Err(error) = ring.signal_used_queue()
        {
            tracing::debug!(target: "datapath", queue = self.index, %error, "interrupt not sent");
        }
    }

    /// Polls the requests in flight and collects their completions, until the phase changes or the
    /// `permit` arrives. If `kick` is given, a kick or a completion also ends the wait. Returns
    /// whether it had to sleep.
    async fn wait<'a>(
        &'a self,
        kick: Option<&AsyncFd<EventConsumer>>,
        mut changed: Pin<&mut Notified<'a>>,
        mut permit: Pin<&mut MaybeDone<impl Future>>,
        in_flight: &mut FuturesUnordered<impl Future<Output = FinishedRequest>>,
        finished: &mut Vec<FinishedRequest>,
    ) -> bool {
        let mut has_slept = false;
        poll_fn(|cx| {
            let mut woken = changed.as_mut().poll(cx).is_ready();
            while let Poll::Ready(Some(done)) = in_flight.poll_next_unpin(cx) {
                finished.push(done);
            }
            woken |= kick.is_some() && !finished.is_empty();
            woken |= matches!(*permit, MaybeDone::Future(_)) && permit.as_mut().poll(cx).is_ready();
            // Clear the kick's readiness before reading the ring. In the other order, a kick that
            // arrives in between would be lost.
            if let Some(Poll::Ready(Ok(mut guard))) = kick.map(|kick| kick.poll_read_ready(cx)) {
                guard.clear_ready();
                woken = true;
            }
            has_slept |= !woken;
            if woken { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        if changed.as_mut().enable() {
            changed.set(self.phase.changed());
        }
        has_slept
    }

    /// Takes chains from the ring as long as there is room.
    fn take(&self, waiting: &mut VecDeque<TakenChain>, in_flight: usize) -> RingState {
        let taken = self.try_take(waiting, in_flight);
        // Mark the used ring in the dirty log, because enabling and disabling notifications writes
        // to it.
        self.mark_used();
        if self.close_if_memory_lost() {
            return RingState::Shut;
        }
        taken.unwrap_or_else(|error| self.broken(error))
    }

    /// Whether guest memory is lost. If so, closes the queue, so that the next turn discards its
    /// requests.
    fn close_if_memory_lost(&self) -> bool {
        let is_lost = self.memory_guard.is_lost();
        if is_lost {
            self.stats.refusals.report(&FrontEndRefusal::MemoryLost);
            self.phase.close(PhaseEvent::Discard);
        }
        is_lost
    }

    /// Reports that the ring is not served until the driver resets it.
    fn broken(&self, error: RingError) -> RingState {
        self.stats.refusals.report(&FrontEndRefusal::Ring(error));
        RingState::Shut
    }

    fn try_take(
        &self,
        waiting: &mut VecDeque<TakenChain>,
        in_flight: usize,
    ) -> Result<RingState, RingError> {
        let mut ring = self.vring.get_mut();
        if !ring.is_enabled() || !ring.get_queue().ready() {
            return Ok(RingState::Shut);
        }
        let memory = self.memory.memory().into_inner();
        let noted = self.record.borrow().as_ref().map_or(u16::MAX, |record| record.entries());
        let room = usize::from(ring.get_queue().size().min(noted).min(VHOST_QUEUE_REQUESTS_MAX));
        let mut promised = false;
        loop {
            ring.disable_notification().map_err(RingError::Queue)?;
            let before = waiting.len();
            let queue = ring.get_queue_mut();
            let chains = queue.iter(Arc::clone(&memory)).map_err(RingError::Queue)?;
            for chain in chains.take(room.saturating_sub(in_flight + before)) {
                if self.memory_guard.is_lost() {
                    return Ok(RingState::Shut);
                }
                if let Some(record) = self.record.borrow_mut().as_mut() {
                    record.taken(chain.head_index());
                }
                waiting.push_back((chain, Arc::clone(&memory)));
            }
            if in_flight + waiting.len() >= room {
                return Ok(RingState::Full);
            }
            if !ring.enable_notification().map_err(RingError::Queue)? {
                return Ok(RingState::Open);
            }
            // The driver may have published an entry after we read the ring. It is only an error if
            // the previous pass already saw the entry and this pass could not read it.
            if promised && waiting.len() == before {
                return Err(RingError::Entry { next_avail: ring.get_queue().next_avail() });
            }
            promised = true;
        }
    }

    fn count_refusal(&self, refusal: &RequestRefusal) {
        self.stats.count_error(RequestKind::Malformed);
        tracing::debug!(target: "datapath", queue = self.index, %refusal, "chain refused");
        if matches!(refusal, RequestRefusal::Outside { .. }) {
            self.stats.refusals.report(&FrontEndRefusal::Unshared);
        }
    }

    /// Marks the used ring in the dirty log, if there is one.
    fn mark_used(&self) {
        if let Some(log) = &self.turn.borrow().log {
            log.mark_used(self.vring.get_ref().get_queue().size());
        }
    }

    /// Interrupts the driver whether it asked for it or not.
    fn interrupt(&self) {
        if let Err(error) = self.vring.get_ref().signal_used_queue() {
            tracing::debug!(target: "datapath", queue = self.index, %error, "interrupt not sent");
        }
    }
}

/// Runs a request against the device and counts it.
async fn execute(
    queue: &QueueLoop<'_>,
    head: u16,
    request: Request,
    memory: Arc<GuestMemoryMmap>,
    _write_permit: Option<SemaphorePermit<'_>>,
) -> FinishedRequest {
    let QueueLoop { device, stats, budget, .. } = *queue;
    let payload_bytes = request.operation.payload_bytes();
    let kind = kind_of(&request.operation);
    let is_write = matches!(kind, RequestKind::Write);
    let is_huge_read = !is_write && payload_bytes > VHOST_HUGE_REQUEST_BYTES;
    let _read_permit = if is_huge_read { budget.huge_reads.acquire().await.ok() } else { None };
    let (status, data) = match call(device, request.operation).await {
        Ok((bytes, data)) => {
            stats.count_success(kind, bytes);
            (Status::Ok, data)
        }
        Err(error) => {
            stats.count_error(kind);
            tracing::debug!(target: "datapath", error = %error, "request failed");
            (Status::IoError, ReplyData::None)
        }
    };
    FinishedRequest { head, payload_bytes, is_write, reply: request.reply, status, data, memory }
}

/// Runs a request on the device.
/// Returns the number of bytes covered and the reply data.
async fn call(device: &AnyDevice, operation: Operation) -> Result<(u64, ReplyData), CallError> {
    match operation {
        Operation::Write { offset, data } => {
            let len = data.len() as u64;
            device.write(offset, data).await?;
            Ok((len, ReplyData::None))
        }
        Operation::Read { offset, len } => {
            let data = device.read(offset, len).await?;
            if data.len() != len as usize {
                return Err(CallError::ReadLen { got: data.len(), want: len });
            }
            Ok((u64::from(len), ReplyData::Read(data)))
        }
        Operation::Flush => {
            device.flush().await?;
            Ok((0, ReplyData::None))
        }
        Operation::GetId => Ok((0, ReplyData::Id(id_bytes(&device.info().serial)))),
        Operation::Discard(ranges) => {
            for ByteRange { offset, len } in ranges.iter().filter(|range| range.len > 0) {
                device.discard(*offset, *len).await?;
            }
            Ok((ranges.iter().map(|range| range.len).sum(), ReplyData::None))
        }
        Operation::WriteZeroes(ranges) => {
            for ByteRange { offset, len } in ranges.iter().filter(|range| range.len > 0) {
                device.write_zeroes(*offset, *len).await?;
            }
            Ok((ranges.iter().map(|range| range.len).sum(), ReplyData::None))
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error(transparent)]
    Io(#[from] IoError),
    #[error("read returned {got} bytes of {want}")]
    ReadLen { got: usize, want: u32 },
}

fn kind_of(operation: &Operation) -> RequestKind {
    match operation {
        Operation::Read { .. } => RequestKind::Read,
        Operation::Write { .. } => RequestKind::Write,
        Operation::Flush => RequestKind::Flush,
        Operation::GetId => RequestKind::GetId,
        Operation::Discard(_) => RequestKind::Discard,
        Operation::WriteZeroes(_) => RequestKind::WriteZeroes,
    }
}

/// The kick of a ring that is started and enabled.
pub(crate) fn started_kick(vring: &Vring) -> std::io::Result<Option<EventConsumer>> {
    let ring = vring.get_ref();
    match ring.get_kick() {
        Some(kick) if ring.get_queue().ready() && ring.is_enabled() => kick.try_clone().map(Some),
        _ => Ok(None),
    }
}

/// Registers a kick eventfd for edge-triggered notifications.
#[expect(
    deprecated,
    reason = "the successor wants `AsFd`, which `EventConsumer` lacks; it owns its descriptor, so the call is sound"
)]
fn watch(kick: EventConsumer) -> std::io::Result<AsyncFd<EventConsumer>> {
    AsyncFd::with_interest(kick, Interest::READABLE)
}
