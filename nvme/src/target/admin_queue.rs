//! An admin queue: properties, the keep-alive timer and events. Other commands are in
//! `crate::admin`.
//!
//! Invariants: the queue never waits for the device. A command that waits for a size check does not
//! delay other commands.

use super::authentication::Authentication;
use super::directory::Directory;
use super::error::ConnectionEnd;
use super::subsystem::{Controller, SharedSubsystem};
use super::transport::Transport;
use crate::admin::{Admin, DiscoveryEntry, SubsystemView, Totals, VERSION, View};
use crate::limits::QUEUE_ENTRIES_MAX;
use crate::pdu::{PduError, require};
use crate::wire::{Sqe, Status, fabrics};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ogee_common::clock;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Added to a host's keep-alive timeout, because Linux may use up the whole timeout between two
/// Keep Alive commands while IO is completing.
const KEEP_ALIVE_GRACE: Duration = Duration::from_secs(2);
/// A discovery controller whose host has set no keep-alive timeout is closed after this long
/// without traffic, as the specification advises.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(120);

const ABORT: u8 = 0x08;
const KEEP_ALIVE: u8 = 0x18;
// An opcode, and the first byte of dword 10.
const READ_ANA_LOG: (u8, u8) = (0x02, 0x0c);
const IDENTIFY_NAMESPACE: (u8, u8) = (0x06, 0x00);
const SET_KEEP_ALIVE: (u8, u8) = (0x09, 0x0f);
const GET_KEEP_ALIVE: (u8, u8) = (0x0a, 0x0f);

// The offsets of the properties, and their bits.
const CAP: u32 = 0x00;
const VS: u32 = 0x08;
const CC: u32 = 0x14;
const CSTS: u32 = 0x1c;
const CC_ENABLE: u32 = 1;
const CC_SHUTDOWN: u32 = 0b11 << 14;
const CSTS_READY: u32 = 1;
const CSTS_SHUT_DOWN: u32 = 0b10 << 2;
/// The CAP property: maximum queue size, contiguous queues, ready within 15 s, NVM command set.
const CAPABILITIES: u64 = (QUEUE_ENTRIES_MAX as u64 - 1) | 1 << 16 | 30 << 24 | 1 << 37;

/// What a controller belongs to.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    Discovery(&'a Mutex<Directory>),
    Subsystem(&'a SharedSubsystem),
}

pub(super) struct AdminQueue<'a> {
    transport: &'a mut Transport,
    scope: Scope<'a>,
    controller: &'a Arc<Controller>,
    authentication: &'a Authentication,
    io_queues_max: u16,
    /// The host's keep-alive timeout in milliseconds; 0 turns the timer off.
    keep_alive_ms: u32,
    admin: Admin,
    /// The property CC.
    configuration: u32,
    discovered: Arc<Vec<DiscoveryEntry>>,
    awaiting_size: FuturesUnordered<BoxFuture<'a, Sqe>>,
}

impl<'a> AdminQueue<'a> {
    pub(super) fn new(
        transport: &'a mut Transport,
        scope: Scope<'a>,
        controller: &'a Arc<Controller>,
        authentication: &'a Authentication,
        io_queues_max: u16,
        keep_alive_ms: u32,
    ) -> Self {
        Self {
            transport,
            scope,
            controller,
            authentication,
            io_queues_max,
            keep_alive_ms,
            admin: Admin::new(controller.id, io_queues_max),
            configuration: 0,
            discovered: Arc::default(),
            awaiting_size: FuturesUnordered::new(),
        }
    }

    /// Serves the queue until it fails or its controller ends.
    pub(super) async fn run(mut self) -> Result<Infallible, ConnectionEnd> {
        let controller = self.controller;
        let mut events = match self.scope {
            Scope::Discovery(directory) => directory.lock().events.subscribe(),
            Scope::Subsystem(subsystem) => subsystem.state.lock().events.subscribe(),
        };
        self.discover();
        loop {
            let timeout = self.timeout();
            tokio::select! {
                biased;
                () = controller.ended.cancelled() => return Err(ConnectionEnd::ControllerEnded),
                Ok(()) = events.changed() => self.discover(),
                Some(sqe) = self.awaiting_size.next() => self.execute(&sqe),
                command = self.transport.next_command() => {
                    let (sqe, data) = command?;
                    self.take(sqe, data).await?;
                    *controller.active_at.lock() = clock::now();
                    // Yield, so that a flood of admin commands cannot starve the IO queues on this
                    // thread.
                    tokio::task::yield_now().await;
                }
                () = silence(controller, timeout) => return Err(ConnectionEnd::KeepAliveTimeout),
            }
            while self.is_enabled()
                && let Some((cid, result)) = self.with_view(false, Admin::next_event)
            {
                self.transport.complete(cid, Status::SUCCESS, result.into());
            }
        }
    }

    fn timeout(&self) -> Option<Duration> {
        match (self.keep_alive_ms, self.scope) {
            (0, Scope::Subsystem(_)) => None,
            (0, Scope::Discovery(_)) => Some(DISCOVERY_TIMEOUT),
            (ms, _) => Some(Duration::from_millis(ms.into()) + KEEP_ALIVE_GRACE),
        }
    }

    fn discover(&mut self) {
        if let Scope::Discovery(directory) = self.scope {
            let entries = directory.lock().entries_of(&self.controller.host);
            if self.is_enabled() && entries != self.discovered {
                self.admin.note_other_paths();
            }
            self.discovered = entries;
        }
    }

    fn is_enabled(&self) -> bool {
        self.configuration & (CC_ENABLE | CC_SHUTDOWN) == CC_ENABLE
    }

    async fn take(&mut self, sqe: Sqe, data: Bytes) -> Result<(), ConnectionEnd> {
        let outcome = match (sqe.fabrics_type(), selector(&sqe), self.scope) {
            (Some(fabrics::PROPERTY_GET), ..) => self.property(&sqe),
            (Some(fabrics::PROPERTY_SET), ..) => self.set_property(&sqe).await,
            (Some(_), ..) => match self.authentication.step(&sqe, data) {
                Ok(step) => return step.await.answer(self.transport).map(drop),
                Err(status) => Err(status),
            },
            _ if !self.is_enabled() => Err(Status::COMMAND_SEQUENCE_ERROR),
            (_, (KEEP_ALIVE, _), _) => Ok(0),
            // Never abort a command. The specification always allows the answer "not aborted" (1).
            (_, (ABORT, _), _) => Ok(1),
            (_, GET_KEEP_ALIVE, _) => Ok(self.keep_alive_ms.into()),
            (_, SET_KEEP_ALIVE, _) => {
                self.keep_alive_ms = sqe.dword(11);
                Ok(0)
            }
            (_, IDENTIFY_NAMESPACE, Scope::Subsystem(subsystem)) => {
                require(self.awaiting_size.len() < QUEUE_ENTRIES_MAX.into(), PduError::Sequence)?;
                self.awaiting_size.push(Box::pin(async move {
                    subsystem.check_size().await;
                    sqe
                }));
                return Ok(());
            }
            _ => {
                self.execute(&sqe);
                return Ok(());
            }
        };
        let status = outcome.err().unwrap_or(Status::SUCCESS);
        self.transport.complete(sqe.cid(), status, outcome.unwrap_or(0));
        Ok(())
    }

    fn execute(&mut self, sqe: &Sqe) {
        let joins = selector(sqe) == READ_ANA_LOG;
        let reply = self.with_view(joins, |admin, view| admin.execute(sqe, view));
        if let Some(reply) = reply {
            self.transport.reply(sqe.cid(), reply);
        }
        self.allow_queues();
    }

    /// Calls `look` with the current state. With `joins`, the controller joins the ownership period
    /// under the same lock, so it is exactly the period that the host is told about.
    fn with_view<T>(&mut self, joins: bool, look: impl FnOnce(&mut Admin, &View<'_>) -> T) -> T {
        let Scope::Subsystem(subsystem) = self.scope else {
            return look(&mut self.admin, &View::Discovery(&self.discovered));
        };
        let mut state = subsystem.state.lock();
        if joins {
            state.join_holder(self.controller);
        }
        let view = SubsystemView {
            nqn: state.config.nqn.as_str(),
            uuid: state.config.uuid,
            namespace_id: state.namespace_id(&self.controller.host),
            size_bytes: state.config.size_bytes,
            sector_bytes: state.config.sector_bytes,
            read_only: state.config.read_only,
            accessible: state.holder.is_some(),
            totals: Totals {
                reads: subsystem.reads.commands.load(Relaxed),
                writes: subsystem.writes.commands.load(Relaxed),
                read_bytes: subsystem.reads.bytes.load(Relaxed),
                written_bytes: subsystem.writes.bytes.load(Relaxed),
            },
        };
        look(&mut self.admin, &View::Subsystem(view))
    }

    fn allow_queues(&self) {
        if let Scope::Subsystem(subsystem) = self.scope {
            let queues_max = if self.is_enabled() { self.admin.io_queues() } else { 0 };
            subsystem.state.lock().allow_queues(self.controller, queues_max);
        }
    }

    fn property(&self, sqe: &Sqe) -> Result<u64, Status> {
        let bit = |cause, status| if self.configuration & cause == 0 { 0 } else { status };
        match property_name(sqe) {
            (CAP, 8) => Ok(CAPABILITIES),
            (VS, 4) => Ok(VERSION.into()),
            (CC, 4) => Ok(self.configuration.into()),
            (CSTS, 4) => Ok((bit(CC_ENABLE, CSTS_READY) | bit(CC_SHUTDOWN, CSTS_SHUT_DOWN)).into()),
            _ => Err(Status::INVALID_FIELD),
        }
    }

    /// Sets the CC property. A reset or shutdown completes only after the controller's IO commands
    /// have been dropped.
    async fn set_property(&mut self, sqe: &Sqe) -> Result<u64, Status> {
        if property_name(sqe) != (CC, 4) {
            return Err(Status::INVALID_FIELD);
        }
        self.configuration = sqe.dword(12);
        self.allow_queues();
        if !self.is_enabled() {
            self.admin = Admin::new(self.controller.id, self.io_queues_max);
            self.awaiting_size.clear();
            if let Scope::Subsystem(subsystem) = self.scope {
                let drained = subsystem.state.lock().drained();
                drained.await;
            }
        }
        Ok(0)
    }
}

/// The opcode, and the log page, structure or feature that the command names.
fn selector(sqe: &Sqe) -> (u8, u8) {
    (sqe.opcode(), sqe.0[40])
}

/// A property's offset and size, in bytes.
fn property_name(sqe: &Sqe) -> (u32, u32) {
    (sqe.dword(11), 4 << (sqe.dword(10) & 0b111))
}

/// Resolves when no queue of the controller has been active for `timeout`.
async fn silence(controller: &Controller, timeout: Option<Duration>) {
    let Some(timeout) = timeout else { return std::future::pending().await };
    loop {
        let deadline = *controller.active_at.lock() + timeout;
        if deadline <= clock::now() {
            return;
        }
        tokio::time::sleep_until(deadline).await;
    }
}
