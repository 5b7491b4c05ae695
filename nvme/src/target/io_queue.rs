//! An IO queue. One task receives its commands, runs them concurrently, and sends the completions.
//!
//! ```text
//!   read ─────────> Waiting for memory ──────────────────────┐
//!   large write ──> Waiting for memory ──R2T──> Receiving ───┼──> Running ──> completion
//!   all others ──────────────────────────────────────────────┘
//! ```
//!
//! Invariants:
//! - The task owns the futures of its commands, so closing the queue cancels them at once. It keeps
//!   polling them even if the host stalls, because other queues share their connections to the
//!   chunkservers.
//! - An expired command is cancelled before its failure is reported to the host.
//! - The queue stops reading only to wait for memory that is freed without further input, so it
//!   cannot deadlock.

use super::authentication::{Authentication, AuthenticationStep};
use super::error::ConnectionEnd;
use super::namespace::{IoCommand, Namespace};
use super::resources::{Allowance, Resources};
use super::subsystem::{QueueMembership, SharedSubsystem};
use super::transport::{Received, Traffic, Transport};
use crate::limits::{CAPSULE_DATA_BYTES_MAX, QUEUE_ENTRIES_MAX};
use crate::pdu::{DataHeader, Header, PduError, require};
use crate::wire::{Sqe, Status};
use bytes::{Bytes, BytesMut};
use futures_util::future::{AbortHandle, AbortRegistration, Abortable, BoxFuture};
use futures_util::stream::{FuturesUnordered, StreamExt};
use ogee_client::ReadData;
use ogee_common::clock;
use ogee_common::sim::{self, InjectedBug};
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// A queue measures time in ticks, so that a command needs no timer of its own.
const TICK: Duration = Duration::from_secs(5);
/// A command expires after 20 to 25 s, and fails with a status that makes the host retry it. After
/// 30 s, Linux would reset the controller.
const EXPIRY_TICKS: u32 = 5;
/// When one command expires, so do all commands of the subsystem that have waited for at least 5 to
/// 10 s. Otherwise, with a long backlog, each command would start only just before it expires, and
/// none might ever complete.
const JOINT_EXPIRY_TICKS: u32 = 2;
/// Close the connection if a pending transfer makes no progress for a minute.
const STALL_TICKS: u32 = 12;
/// The memory allowed for response headers that have not been sent yet. It is more than the headers
/// of all outstanding commands can take.
const UNSENT_HEADER_BYTES_MAX: usize = 64 << 10;
/// The most PDUs that a queue processes before it yields to the other queues on its thread.
const PDUS_PER_TURN: usize = 2 * QUEUE_ENTRIES_MAX as usize;

/// What a command needs memory for. Each purpose has its own allowance, so that reads can overtake
/// writes that are waiting for disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Data for the host. Unsent bytes count too.
    Read,
    /// Write data that the target requests with an R2T (Ready to Transfer) PDU.
    Transfer,
    /// Data that the host sends unsolicited, inside the command capsule.
    Capsule,
}

enum Phase {
    Waiting,
    Receiving { data: BytesMut, is_damaged: bool },
    Running(AbortHandle),
}

struct Unanswered {
    command: IoCommand,
    phase: Phase,
    purpose: Purpose,
    len: u32,
    age_ticks: u32,
}

/// A command that is ready to run.
struct Job<'a> {
    cid: u16,
    namespace: Arc<Namespace<'a>>,
    command: IoCommand,
    data: Bytes,
    expiry: AbortRegistration,
}

impl Job<'_> {
    async fn run(self) -> (u16, Result<ReadData, Status>) {
        let ran = Abortable::new(self.namespace.run(self.command, self.data), self.expiry).await;
        (self.cid, ran.unwrap_or(Err(Status::INTERNAL_PATH_ERROR)))
    }
}

pub(super) struct IoQueue<'a> {
    transport: &'a mut Transport,
    resources: &'a Resources,
    subsystem: &'a SharedSubsystem,
    membership: &'a QueueMembership,
    authentication: &'a Authentication,
    /// The running step of a re-authentication. The queue reads no PDUs until the step is done.
    authenticating: Option<BoxFuture<'static, AuthenticationStep>>,
    /// The device on which commands run. It is set once the controller has joined an ownership
    /// period, that is, once this gateway serves the volume to this host.
    namespace: Option<Arc<Namespace<'a>>>,
    commands: BTreeMap<u16, Unanswered>,
    /// The queue's memory budgets, indexed by [`Purpose`].
    memory: [Allowance<'a>; 3],
    /// The ids of the commands that wait for memory, oldest first. Indexed by [`Purpose`].
    waiting: [VecDeque<u16>; 2],
    ready: Vec<Job<'a>>,
    traffic_at_tick: Traffic,
    expiries_at_tick: u64,
    stalled_ticks: u32,
}

impl<'a> IoQueue<'a> {
    pub(super) fn new(
        transport: &'a mut Transport,
        resources: &'a Resources,
        subsystem: &'a SharedSubsystem,
        membership: &'a QueueMembership,
        authentication: &'a Authentication,
    ) -> Self {
        transport.allow_io();
        Self {
            transport,
            resources,
            subsystem,
            membership,
            authentication,
            authenticating: None,
            namespace: None,
            commands: BTreeMap::new(),
            memory: std::array::from_fn(|_| resources.allowance()),
            waiting: Default::default(),
            ready: vec![],
            traffic_at_tick: Traffic::default(),
            expiries_at_tick: 0,
            stalled_ticks: 0,
        }
    }

    /// Serves the queue until it fails or is stopped.
    pub(super) async fn run(mut self) -> Result<Infallible, ConnectionEnd> {
        let stopped = self.membership.stop.cancelled();
        let predecessors = self.subsystem.state.lock().drained();
        let mut ticks = tokio::time::interval_at(clock::now() + TICK, TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut running = FuturesUnordered::new();
        let serve = poll_fn(|cx| {
            let traffic = self.transport.traffic();
            while ticks.poll_tick(cx).is_ready() {
                self.tick()?;
            }
            let mut pdus_left = PDUS_PER_TURN;
            loop {
                self.receive(cx, &mut pdus_left)?;
                self.grant_memory(Purpose::Read);
                self.grant_memory(Purpose::Transfer);
                running.extend(self.ready.drain(..).map(Job::run));
                let unanswered = self.commands.len();
                while let Poll::Ready(Some((cid, outcome))) = running.poll_next_unpin(cx) {
                    self.finish(cid, outcome);
                }
                let unsent = self.transport.unsent_bytes();
                let _ = self.transport.poll_send(cx)?;
                // Loop again if a command has finished or bytes were sent, because that frees
                // memory for which another command may be waiting.
                if self.commands.len() == unanswered && self.transport.unsent_bytes() == unsent {
                    break;
                }
            }
            for purpose in [Purpose::Read, Purpose::Transfer, Purpose::Capsule] {
                let unsent = self.unsent_bytes(purpose);
                self.memory[purpose as usize].give_back(unsent);
            }
            if self.transport.traffic() != traffic {
                *self.membership.controller.active_at.lock() = clock::now();
            }
            Poll::Pending
        });
        tokio::select! {
            biased;
            () = stopped => Err(ConnectionEnd::ControllerEnded),
            end = async { predecessors.await; serve.await } => end,
        }
    }

    /// Processes up to `pdus_left` of the PDUs that have arrived, while there is memory for them.
    fn receive(
        &mut self,
        cx: &mut Context<'_>,
        pdus_left: &mut usize,
    ) -> Result<(), ConnectionEnd> {
        while *pdus_left > 0 {
            if let Some(step) = &mut self.authenticating {
                let Poll::Ready(step) = step.as_mut().poll(cx) else { return Ok(()) };
                self.authenticating = None;
                step.answer(self.transport)?;
            }
            if !self.has_room() {
                return Ok(());
            }
            let Poll::Ready(Received { header, data, is_damaged }) = self.transport.poll_pdu(cx)?
            else {
                return Ok(());
            };
            *pdus_left -= 1;
            if is_damaged {
                self.resources.stats.lock().digest_errors += 1;
            }
            match header {
                Header::Command(sqe) => self.take_command(&sqe, data, is_damaged)?,
                Header::Data(header) => self.take_data(header, data, is_damaged)?,
                Header::Initialize(_) | Header::Terminate(_) => Err(PduError::Sequence)?,
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    /// Whether the queue has the memory to receive and answer another PDU of any kind.
    fn has_room(&mut self) -> bool {
        let unsent_max = self.memory[Purpose::Read as usize].bytes() + UNSENT_HEADER_BYTES_MAX;
        self.transport.unsent_bytes() <= unsent_max
            && self.memory[Purpose::Capsule as usize].make_room(CAPSULE_DATA_BYTES_MAX as usize)
    }

    fn take_command(&mut self, sqe: &Sqe, data: Bytes, is_damaged: bool) -> Result<(), PduError> {
        // Reject a duplicate command id, because the host could not tell the completions apart.
        require(!self.commands.contains_key(&sqe.cid()), PduError::InvalidField(10))?;
        require(self.commands.len() < QUEUE_ENTRIES_MAX.into(), PduError::Sequence)?;
        if is_damaged {
            self.fail(sqe.cid(), Status::TRANSIENT_TRANSPORT_ERROR);
        } else if let Err(status) = self.accept(sqe, data) {
            self.fail(sqe.cid(), status);
        }
        Ok(())
    }

    fn accept(&mut self, sqe: &Sqe, data: Bytes) -> Result<(), Status> {
        sqe.check(data.len())?;
        if sqe.fabrics_type().is_some() {
            self.authenticating = Some(self.authentication.step(sqe, data)?);
            return Ok(());
        }
        let command = self.namespace().ok_or(Status::ANA_INACCESSIBLE)?.parse(sqe)?;
        let cid = sqe.cid();
        let len = sqe.data_len();
        let purpose = match command {
            IoCommand::Read { .. } => Purpose::Read,
            _ if data.len() == len as usize => Purpose::Capsule,
            _ => Purpose::Transfer,
        };
        let phase = Phase::Waiting;
        self.commands.insert(cid, Unanswered { command, phase, purpose, len, age_ticks: 0 });
        if purpose == Purpose::Capsule {
            self.memory[purpose as usize].used += data.len();
            self.start(cid, data);
        } else {
            self.waiting[purpose as usize].push_back(cid);
        }
        Ok(())
    }

    fn namespace(&mut self) -> Option<&Namespace<'a>> {
        let must_open = self.namespace.as_ref().is_none_or(|namespace| {
            sim::injected(InjectedBug::NvmeOldConnections)
                && !self.subsystem.state.lock().is_current(&namespace.holder)
        });
        if must_open {
            let mut state = self.subsystem.state.lock();
            let holder = state.holder_for_io(&self.membership.controller)?;
            let id = state.namespace_id(&self.membership.controller.host);
            drop(state);
            self.namespace = Some(Arc::new(Namespace::open(self.subsystem, holder, id)));
        }
        self.namespace.as_deref()
    }

    fn unsent_bytes(&self, purpose: Purpose) -> usize {
        if purpose == Purpose::Read { self.transport.unsent_bytes() } else { 0 }
    }

    fn grant_memory(&mut self, purpose: Purpose) {
        let unsent = self.unsent_bytes(purpose);
        while let Some(&cid) = self.waiting[purpose as usize].front() {
            let command = self.commands.get_mut(&cid).expect("it is unanswered");
            let memory = &mut self.memory[purpose as usize];
            if !memory.make_room(unsent + command.len as usize) {
                return;
            }
            memory.used += command.len as usize;
            self.waiting[purpose as usize].pop_front();
            if purpose == Purpose::Read {
                self.start(cid, Bytes::new());
            } else {
                command.phase = Phase::Receiving { data: BytesMut::new(), is_damaged: false };
                self.transport.request_data(cid, command.len);
            }
        }
    }

    fn take_data(
        &mut self,
        header: DataHeader,
        part: Bytes,
        is_part_damaged: bool,
    ) -> Result<(), PduError> {
        let command = self.commands.get_mut(&header.cid).ok_or(PduError::InvalidField(8))?;
        let Phase::Receiving { data, is_damaged } = &mut command.phase else {
            return Err(PduError::Sequence);
        };
        let missing = command.len as usize - data.len();
        header.check(part.len(), data.len(), command.len as usize)?;
        *is_damaged |= is_part_damaged;
        // Avoid a copy if all data arrives in one PDU, which is how Linux sends it.
        let whole = if header.is_last && data.is_empty() {
            part
        } else {
            data.reserve(missing);
            data.extend_from_slice(&part);
            if !header.is_last {
                return Ok(());
            }
            std::mem::take(data).freeze()
        };
        if *is_damaged {
            self.finish(header.cid, Err(Status::TRANSIENT_TRANSPORT_ERROR));
        } else {
            self.start(header.cid, whole);
        }
        Ok(())
    }

    fn start(&mut self, cid: u16, data: Bytes) {
        let unanswered = self.commands.get_mut(&cid).expect("it is unanswered");
        let namespace = self.namespace.clone().expect("it has parsed the command");
        let (handle, expiry) = AbortHandle::new_pair();
        unanswered.phase = Phase::Running(handle);
        self.ready.push(Job { cid, namespace, command: unanswered.command.clone(), data, expiry });
    }

    fn finish(&mut self, cid: u16, outcome: Result<ReadData, Status>) {
        let command = self.commands.remove(&cid).expect("it is unanswered");
        match command.phase {
            Phase::Waiting => self.waiting[command.purpose as usize].retain(|other| *other != cid),
            _ => self.memory[command.purpose as usize].used -= command.len as usize,
        }
        match outcome {
            Ok(data) => {
                if command.age_ticks == 0 {
                    self.memory[command.purpose as usize].note_prompt(command.len as usize);
                }
                self.transport.send_data(cid, data);
                self.transport.complete(cid, Status::SUCCESS, 0);
            }
            Err(status) => self.fail(cid, status),
        }
    }

    fn fail(&mut self, cid: u16, status: Status) {
        self.resources.stats.lock().commands_failed += 1;
        self.transport.complete(cid, status, 0);
    }

    /// Adds a tick to each command's age, and returns the age in ticks at which commands expire
    /// now.
    fn age_commands(&mut self) -> u32 {
        let mut is_any_due = false;
        for command in self.commands.values_mut() {
            command.age_ticks += 1;
            is_any_due |= command.age_ticks >= EXPIRY_TICKS
                && !matches!(command.phase, Phase::Receiving { .. });
        }
        let expiries = &self.subsystem.expiries;
        let before = self.expiries_at_tick;
        if is_any_due && expiries.load(Relaxed) == before {
            expiries.fetch_add(1, Relaxed);
        }
        self.expiries_at_tick = expiries.load(Relaxed);
        if self.expiries_at_tick == before { EXPIRY_TICKS } else { JOINT_EXPIRY_TICKS }
    }

    fn tick(&mut self) -> Result<(), ConnectionEnd> {
        let traffic = self.transport.traffic();
        let before = std::mem::replace(&mut self.traffic_at_tick, traffic);
        let mut awaits_input = self.transport.has_input();
        let mut never_started = vec![];
        let mut expired_bytes = [0; 3];
        let expiry_ticks = self.age_commands();
        for (cid, command) in &self.commands {
            match &command.phase {
                // Never expire a command whose data we have requested, because its completion must
                // not be sent before that data has arrived.
                Phase::Receiving { .. } => {
                    awaits_input = true;
                    continue;
                }
                _ if command.age_ticks < expiry_ticks => continue,
                Phase::Waiting => never_started.push(*cid),
                Phase::Running(handle) => {
                    handle.abort();
                    expired_bytes[command.purpose as usize] += command.len as usize;
                }
            }
            self.resources.stats.lock().commands_expired += 1;
        }
        // Do not shrink the allowance for capsules. They are small, and without room for them the
        // queue would stop reading from the socket.
        for purpose in [Purpose::Read, Purpose::Transfer] {
            self.memory[purpose as usize].note_expired(expired_bytes[purpose as usize]);
        }
        let is_stalled = (awaits_input && traffic.received == before.received && self.has_room())
            || (self.transport.unsent_bytes() > 0 && traffic.sent == before.sent);
        for cid in never_started {
            self.finish(cid, Err(Status::INTERNAL_PATH_ERROR));
        }
        if traffic == before {
            self.transport.shrink();
        }
        self.stalled_ticks = if is_stalled { self.stalled_ticks + 1 } else { 0 };
        if self.stalled_ticks < STALL_TICKS { Ok(()) } else { Err(ConnectionEnd::Stalled) }
    }
}
