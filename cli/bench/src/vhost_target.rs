//! A vhost-user-blk device as a benchmark target: a front end and driver without a virtual machine.
//!
//! It works with any back end, so `ogee daemon vhost-blk` can be compared with others using the
//! same driver. There is one connection, and one queue per job. Invariants:
//! - A buffer is a slot of its queue, so a job's buffers limit its depth.
//! - Each turn of the job's loop submits all requests before it kicks the device, and reaps all
//!   available completions.
//! - If the device disconnects or violates the protocol, all IO fails permanently, so no job hangs.
//!
//! Data is copied to or from guest memory only when the caller fills or inspects a buffer.

mod ring;

use super::plan::IoKind;
use super::target::{Cause, IoBuffer, IoResult, Source, Target, TargetError};
use ogee_cli_support::error::{CliError, ErrorKind};
use ogee_common::limits::SECTOR_BYTES;
use ring::{ENTRIES_MAX, QueueShape, Request, Ring, RingError, SharedMemory};
use std::cell::RefCell;
use std::fmt::Display;
use std::future::poll_fn;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use vhost::VhostBackend;
use vhost::vhost_user::message::{
    VhostUserConfigFlags, VhostUserHeaderFlag, VhostUserProtocolFeatures,
};
use vhost::vhost_user::{Frontend, VhostUserFrontend};
use vmm_sys_util::eventfd::EventFd;

const SECTOR: u64 = SECTOR_BYTES as u64;
/// Each IO in flight needs two slots: one for its buffer and one for a flush or discard.
const DEPTH_MAX: u16 = ENTRIES_MAX / 2;
/// `struct virtio_blk_discard_write_zeroes` (virtio 1.2, 5.2.6).
const RANGE_BYTES: usize = 16;
const INDIRECT_DESC: u64 = 1 << 28;
const EVENT_IDX: u64 = 1 << 29;
const VERSION_1: u64 = 1 << 32;
const PROTOCOL_FEATURES: u64 = 1 << 30;
/// Flush (bit 9), several queues (12), discard (13).
const WANTED: u64 = 1 << 9 | 1 << 12 | 1 << 13;
const NEEDED: u64 = INDIRECT_DESC | EVENT_IDX | VERSION_1 | PROTOCOL_FEATURES;
/// Size of `struct virtio_blk_config` up to write-zeroes (virtio 1.2, 5.2.4). Some back ends reject
/// larger reads.
const CONFIG_BYTES: u32 = 60;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VhostOptions {
    pub(crate) socket: PathBuf,
    /// Also the maximum number of jobs.
    pub(crate) num_queues: u16,
    /// Requests in flight per queue, 1 to 512.
    pub(crate) depth: u16,
    pub(crate) io_bytes_max: usize,
}

#[derive(Debug, thiserror::Error)]
enum VhostError {
    #[error("{verb}")]
    Protocol { verb: &'static str, source: vhost::Error },
    #[error("the back end lacks feature bits {missing:#x}")]
    Features { missing: u64 },
    #[error("the back end has {offered} queues, {wanted} are wanted")]
    Queues { offered: u64, wanted: u16 },
    #[error("invalid depth {depth}: it must be between 1 and {DEPTH_MAX}")]
    Depth { depth: u16 },
    #[error("share memory with the back end")]
    Memory(#[source] std::io::Error),
    /// A status other than OK (virtio 1.2, 5.2.6).
    #[error("the device answered with status {status}")]
    Status { status: u8 },
    /// No slot is left, or an IO does not fit into one.
    #[error("the queue has {slots} slots of {data_bytes} bytes")]
    NoSlot { slots: u16, data_bytes: u64 },
}

fn protocol(verb: &'static str) -> impl FnOnce(vhost::Error) -> VhostError {
    move |source| VhostError::Protocol { verb, source }
}

#[derive(Debug)]
struct VhostConnection {
    socket: PathBuf,
    size_bytes: u64,
    /// Stays open while the device is in use. Every job watches it for a hangup.
    connection: UnixStream,
    /// Queues that no job is using.
    free: Mutex<Vec<Ring>>,
}

#[derive(Debug, Clone)]
pub(crate) struct VhostSource(Arc<VhostConnection>);

impl VhostSource {
    /// Connects and starts the queues. Fails if the back end lacks a required feature.
    pub(crate) fn connect(options: &VhostOptions) -> Result<Self, CliError> {
        let action = || format!("drive {}", options.socket.display());
        let failed = |e: VhostError| CliError::caused(ErrorKind::Failure, action(), e);
        if !(1..=DEPTH_MAX).contains(&options.depth) {
            let error = VhostError::Depth { depth: options.depth };
            return Err(CliError::caused(ErrorKind::Usage, action(), error));
        }
        let unreachable = |e| CliError::caused(ErrorKind::Unavailable, action(), e);
        let connection = UnixStream::connect(&options.socket).map_err(unreachable)?;
        let stream = connection.try_clone().map_err(unreachable)?;
        let mut front = Frontend::from_stream(stream, u64::from(options.num_queues));
        negotiate(&mut front, options.num_queues).map_err(failed)?;
        let size_bytes = capacity(&mut front).map_err(failed)? * SECTOR;
        let rings = start_queues(&mut front, options).map_err(failed)?;
        let socket = options.socket.clone();
        let free = Mutex::new(rings);
        Ok(Self(Arc::new(VhostConnection { socket, size_bytes, connection, free })))
    }
}

fn negotiate(front: &mut Frontend, num_queues: u16) -> Result<(), VhostError> {
    front.set_owner().map_err(protocol("set owner"))?;
    let offered = front.get_features().map_err(protocol("get features"))?;
    let missing = NEEDED & !offered;
    if missing != 0 {
        return Err(VhostError::Features { missing });
    }
    front.set_features(offered & (NEEDED | WANTED)).map_err(protocol("set features"))?;
    let known = front.get_protocol_features().map_err(protocol("get protocol features"))?;
    let wanted = VhostUserProtocolFeatures::CONFIG
        | VhostUserProtocolFeatures::MQ
        | VhostUserProtocolFeatures::REPLY_ACK;
    front.set_protocol_features(known & wanted).map_err(protocol("set protocol features"))?;
    if known.contains(VhostUserProtocolFeatures::REPLY_ACK) {
        front.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
    }
    if known.contains(VhostUserProtocolFeatures::MQ) {
        let offered = front.get_queue_num().map_err(protocol("get number of queues"))?;
        if offered < u64::from(num_queues) {
            return Err(VhostError::Queues { offered, wanted: num_queues });
        }
    }
    Ok(())
}

/// The device's size in sectors.
fn capacity(front: &mut Frontend) -> Result<u64, VhostError> {
    let empty = [0; CONFIG_BYTES as usize];
    let config = front.get_config(0, CONFIG_BYTES, VhostUserConfigFlags::empty(), &empty);
    let (_, config) = config.map_err(protocol("get configuration"))?;
    let sectors = config.first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
    sectors.ok_or(VhostError::Memory(std::io::ErrorKind::UnexpectedEof.into()))
}

fn start_queues(front: &mut Frontend, options: &VhostOptions) -> Result<Vec<Ring>, VhostError> {
    let data_bytes = u64::try_from(options.io_bytes_max.next_multiple_of(4096)).unwrap_or(u64::MAX);
    // Double the slots for flushes and discards, which have no buffer of their own.
    let shape = QueueShape { slots: options.depth * 2, data_bytes };
    let bytes = shape.bytes().checked_mul(u64::from(options.num_queues));
    let bytes = bytes.ok_or(VhostError::Memory(std::io::ErrorKind::OutOfMemory.into()))?;
    let memory = Arc::new(SharedMemory::new(bytes).map_err(VhostError::Memory)?);
    front.set_mem_table(&[memory.region()]).map_err(protocol("set memory table"))?;
    let mut rings = Vec::new();
    // Reversed, because jobs pop rings from the end.
    for index in (0..options.num_queues).rev() {
        let ring = Ring::new(Arc::clone(&memory), shape, index).map_err(VhostError::Memory)?;
        let config = ring.config();
        let queue = usize::from(index);
        front.set_vring_num(queue, config.queue_size).map_err(protocol("set queue size"))?;
        front.set_vring_addr(queue, &config).map_err(protocol("set queue addresses"))?;
        front.set_vring_base(queue, 0).map_err(protocol("set queue position"))?;
        front.set_vring_call(queue, &ring.call).map_err(protocol("set interrupt"))?;
        front.set_vring_kick(queue, &ring.kick).map_err(protocol("set kick"))?;
        front.set_vring_enable(queue, true).map_err(protocol("enable queue"))?;
        rings.push(ring);
    }
    Ok(rings)
}

impl Source for VhostSource {
    type Target = VhostTarget;

    fn name(&self) -> String {
        self.0.socket.display().to_string()
    }

    fn size_bytes(&self) -> u64 {
        self.0.size_bytes
    }

    async fn open(&self) -> Result<VhostTarget, CliError> {
        let ring = self.0.free.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let Some(ring) = ring else {
            let text =
                format!("{}: every queue has a job; use as many queues as jobs", self.name());
            return Err(CliError::new(ErrorKind::Usage, text));
        };
        VhostTarget::new(Arc::clone(&self.0), ring)
            .map_err(|e| CliError::caused(ErrorKind::Failure, format!("watch {}", self.name()), e))
    }
}

#[expect(
    deprecated,
    reason = "the successor wants `AsFd`, which `EventFd` lacks; both own their descriptors, so the call is sound"
)]
fn watch<T: AsRawFd>(what: T) -> std::io::Result<AsyncFd<T>> {
    AsyncFd::with_interest(what, Interest::READABLE)
}

/// The completion state of a request.
#[derive(Debug, Default)]
struct PendingRequest {
    status: Option<u8>,
    waker: Option<Waker>,
}

#[derive(Debug)]
struct Queue {
    /// `None` only while the target is dropped.
    ring: Option<Ring>,
    pending: Vec<PendingRequest>,
    next_slot: u16,
    /// Free slots for requests without a buffer. They follow the buffer slots.
    control: Vec<u16>,
    driver: Option<Waker>,
    /// Set once the device has failed.
    broken: Option<String>,
}

impl Queue {
    fn ring(&mut self) -> &mut Ring {
        self.ring.as_mut().expect("taken only by drop")
    }

    fn fail_all(&mut self, why: impl Display) {
        self.broken.get_or_insert_with(|| why.to_string());
        self.pending.iter_mut().filter_map(|p| p.waker.take()).for_each(Waker::wake);
    }

    /// Kicks the device and reaps all completions. Later completions raise an interrupt.
    fn turn(&mut self) -> Result<(), RingError> {
        self.ring().kick_if_wanted()?;
        loop {
            while let Some((slot, status)) = self.ring().next_used()? {
                let pending = &mut self.pending[usize::from(slot)];
                pending.status = Some(status);
                if let Some(waker) = pending.waker.take() {
                    waker.wake();
                }
            }
            if !self.ring().arm()? {
                return Ok(());
            }
        }
    }
}

/// One queue of the device.
#[derive(Debug)]
pub(crate) struct VhostTarget {
    shared: Arc<VhostConnection>,
    queue: RefCell<Queue>,
    call: AsyncFd<EventFd>,
    hangup: AsyncFd<UnixStream>,
}

impl VhostTarget {
    fn new(shared: Arc<VhostConnection>, ring: Ring) -> std::io::Result<Self> {
        let call = watch(ring.call.try_clone()?)?;
        // Duplicate the descriptor: jobs on a thread share an epoll, which accepts each only once.
        let hangup = watch(shared.connection.try_clone()?)?;
        let slots = ring.shape.slots;
        let pending = (0..slots).map(|_| PendingRequest::default()).collect();
        let control = (slots / 2..slots).collect();
        let queue =
            Queue { ring: Some(ring), pending, next_slot: 0, control, driver: None, broken: None };
        Ok(Self { shared, queue: RefCell::new(queue), call, hangup })
    }

    /// Submits a request and waits for its status.
    async fn request(&self, slot: u16, request: Request, sector: u64) -> Result<(), Cause> {
        {
            let mut queue = self.queue.borrow_mut();
            if let Some(broken) = &queue.broken {
                return Err(broken.clone().into());
            }
            queue.pending[usize::from(slot)] = PendingRequest::default();
            queue.ring().submit(slot, request, sector)?;
            if let Some(driver) = queue.driver.take() {
                driver.wake();
            }
        }
        let status = poll_fn(|cx| {
            let mut queue = self.queue.borrow_mut();
            if let Some(status) = queue.pending[usize::from(slot)].status {
                return Poll::Ready(Ok(status));
            }
            if let Some(broken) = &queue.broken {
                return Poll::Ready(Err(broken.clone()));
            }
            let waker = &mut queue.pending[usize::from(slot)].waker;
            if !waker.as_ref().is_some_and(|w| w.will_wake(cx.waker())) {
                *waker = Some(cx.waker().clone());
            }
            Poll::Pending
        });
        match status.await? {
            0 => Ok(()),
            status => Err(Box::new(VhostError::Status { status })),
        }
    }

    /// Runs one turn of the driver. Always returns `Pending`.
    fn poll_turn(&self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let mut queue = self.queue.borrow_mut();
            queue.driver = Some(cx.waker().clone());
            if queue.broken.is_some() {
                return Poll::Pending;
            }
            if let Err(error) = queue.turn() {
                queue.fail_all(&error);
                return Poll::Pending;
            }
            // The front end sends no messages during a run, so a readable socket means a hangup.
            if self.hangup.poll_read_ready(cx).is_ready() {
                queue.fail_all("the back end closed the connection");
                return Poll::Pending;
            }
            match self.call.poll_read_ready(cx) {
                // Edge-triggered: we never read the counter, and check the ring after each edge.
                Poll::Ready(Ok(mut guard)) => guard.clear_ready(),
                Poll::Ready(Err(error)) => queue.fail_all(&error),
                Poll::Pending => return Poll::Pending,
            }
        }
    }

    /// A request without a buffer.
    async fn control(&self, request: Request, data: &[u8]) -> Result<(), Cause> {
        let slot = self.queue.borrow_mut().control.pop();
        let slot = slot.ok_or("more requests in flight than the depth")?;
        let (memory, at) = self.queue.borrow_mut().ring().data(slot);
        memory.put(at, data)?;
        let done = self.request(slot, request, 0).await;
        self.queue.borrow_mut().control.push(slot);
        done
    }
}

impl Drop for VhostTarget {
    fn drop(&mut self) {
        // Return the queue for the next phase, unless it still has requests in flight.
        let ring = self.queue.get_mut().ring.take();
        if let Some(ring) = ring.filter(Ring::is_idle) {
            self.shared.free.lock().unwrap_or_else(PoisonError::into_inner).push(ring);
        }
    }
}

/// A queue slot. Its data lives in guest memory; `copy` is synchronized on demand.
#[derive(Debug)]
pub(crate) struct VhostBuffer {
    slot: u16,
    memory: Arc<SharedMemory>,
    at: u64,
    copy: Vec<u8>,
    /// Whether `copy` must be copied to guest memory before the next write.
    filled: bool,
}

impl IoBuffer for VhostBuffer {
    fn fill(&mut self) -> &mut [u8] {
        self.filled = true;
        &mut self.copy
    }

    fn contents(&mut self) -> &[u8] {
        self.memory.get(self.at, &mut self.copy).expect("the buffer was cut out of this memory");
        &self.copy
    }
}

impl VhostBuffer {
    fn copy_to_guest(&mut self, len: usize) {
        if std::mem::take(&mut self.filled) {
            let data = &self.copy[..len];
            self.memory.put(self.at, data).expect("the buffer was cut out of this memory");
        }
    }
}

impl Target for VhostTarget {
    type Buffer = VhostBuffer;

    fn buffer(&self, len: usize) -> Result<VhostBuffer, TargetError> {
        let mut queue = self.queue.borrow_mut();
        let slot = queue.next_slot;
        let ring = queue.ring();
        let slots = ring.shape.slots / 2;
        let data_bytes = ring.shape.data_bytes;
        if slot >= slots || len as u64 > data_bytes {
            let len = len as u64;
            let source = VhostError::NoSlot { slots, data_bytes }.into();
            return Err(TargetError { is_final: true, verb: "buffer", offset: 0, len, source });
        }
        let (memory, at) = ring.data(slot);
        queue.next_slot += 1;
        Ok(VhostBuffer { slot, memory, at, copy: vec![0; len], filled: true })
    }

    async fn io(
        &self,
        io_kind: IoKind,
        offset: u64,
        len: u32,
        buffer: &mut VhostBuffer,
    ) -> IoResult {
        let sector = offset / SECTOR;
        let done = match io_kind {
            IoKind::Read => self.request(buffer.slot, Request::Read(len), sector).await,
            IoKind::Write => {
                buffer.copy_to_guest(len as usize);
                self.request(buffer.slot, Request::Write(len), sector).await
            }
            IoKind::Flush => self.control(Request::Flush, &[]).await,
            IoKind::Discard => {
                let mut range = [0; RANGE_BYTES];
                range[..8].copy_from_slice(&sector.to_le_bytes());
                range[8..12].copy_from_slice(&(len / SECTOR_BYTES).to_le_bytes());
                self.control(Request::Discard, &range).await
            }
        };
        done.map_err(|source| {
            let is_final = self.queue.borrow().broken.is_some();
            TargetError { is_final, verb: io_kind.as_str(), offset, len: len.into(), source }
        })
    }

    async fn drive(&self) {
        poll_fn(|cx| self.poll_turn(cx)).await;
    }
}

#[cfg(test)]
mod tests;
