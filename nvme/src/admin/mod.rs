//! The admin commands that describe a controller: Identify, log pages, features and events (NVMe
//! Base Specification 2.0, chapter 5). This code does no IO and has no clock. The caller says how
//! things are now, in a [`View`].
//!
//! Invariant: an event follows every change between two views of a subsystem. Linux does not poll,
//! so one lost event could stall its IO for ever.

mod events;
mod features;
mod identify;
mod logs;
#[cfg(test)]
mod tests;

use crate::limits::TRANSFER_BYTES_MAX;
use crate::wire::{Sqe, Status};
use events::{Events, Notice};
use features::Features;
use ogee_common::nvme::Nqn;
use std::net::SocketAddr;

/// The version of the specification, as the property VS and Identify give it: 2.0.0.
pub(crate) const VERSION: u32 = 2 << 16;

const GET_LOG_PAGE: u8 = 0x02;
const IDENTIFY: u8 = 0x06;
const SET_FEATURES: u8 = 0x09;
const GET_FEATURES: u8 = 0x0a;
const EVENT_REQUEST: u8 = 0x0c;

const ALL_NAMESPACES: u32 = u32::MAX;
/// The only ANA group. It holds the only namespace.
const ANA_GROUP: u32 = 1;

/// The current state that a controller reports to its host: either a subsystem, or the discovery
/// log.
#[derive(Debug, Clone, Copy)]
pub(crate) enum View<'a> {
    /// The paths that this controller's host may see, in a stable order.
    Discovery(&'a [DiscoveryEntry]),
    Subsystem(SubsystemView<'a>),
}

/// A subsystem and its namespace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SubsystemView<'a> {
    pub(crate) nqn: &'a str,
    pub(crate) uuid: [u8; 16],
    /// The id under which this controller's host sees the namespace.
    pub(crate) namespace_id: u32,
    pub(crate) size_bytes: u64,
    /// The logical sector size in bytes: 512 or 4,096.
    pub(crate) sector_bytes: u32,
    pub(crate) read_only: bool,
    /// The ANA state: "optimized", or else "inaccessible".
    pub(crate) accessible: bool,
    pub(crate) totals: Totals,
}

/// The counters of the SMART log.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Totals {
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    pub(crate) read_bytes: u64,
    pub(crate) written_bytes: u64,
}

/// One path to a subsystem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DiscoveryEntry {
    pub(crate) nqn: Nqn,
    pub(crate) address: SocketAddr,
    pub(crate) port_id: u16,
}

/// The answer to a command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    pub(crate) status: Status,
    /// Dword 0 of the completion.
    pub(crate) result: u32,
    /// Empty, or exactly as long as the command's buffer.
    pub(crate) data: Vec<u8>,
}

impl Reply {
    pub(crate) fn with_status(status: Status) -> Self {
        Self { status, result: 0, data: vec![] }
    }

    pub(crate) fn with_result(result: u32) -> Self {
        Self { status: Status::SUCCESS, result, data: vec![] }
    }

    pub(crate) fn with_data(data: Vec<u8>) -> Self {
        Self { status: Status::SUCCESS, result: 0, data }
    }
}

/// What one controller remembers between admin commands.
#[derive(Debug)]
pub(crate) struct Admin {
    controller_id: u16,
    features: Features,
    events: Events,
}

impl Admin {
    /// The host gets at most `io_queues_max` IO queues, and at least one.
    pub(crate) fn new(controller_id: u16, io_queues_max: u16) -> Self {
        Self { controller_id, features: Features::new(io_queues_max), events: Events::default() }
    }

    /// How many IO queues the host may connect.
    pub(crate) fn io_queues(&self) -> u16 {
        self.features.io_queues()
    }

    /// Records that the discovery log has changed, so that the host gets an event. Other changes
    /// are detected by comparing views, but this log is too long to compare for each command.
    pub(crate) fn note_other_paths(&mut self) {
        self.events.note(Notice::Discovery);
    }

    /// Runs a command. `None` means that [`Self::next_event`] will answer it.
    pub(crate) fn execute(&mut self, sqe: &Sqe, view: &View<'_>) -> Option<Reply> {
        self.events.observe(view);
        let reply = match sqe.opcode() {
            GET_LOG_PAGE => logs::read(sqe, view, &mut self.events).map(Reply::with_data),
            IDENTIFY => identify::read(sqe, view, self.controller_id).map(Reply::with_data),
            SET_FEATURES => self.features.set(sqe, view).map(Reply::with_result),
            GET_FEATURES => self.features.get(sqe, view).map(Reply::with_result),
            EVENT_REQUEST => Err(self.events.hold(sqe.cid()).err()?),
            _ => Err(Status::INVALID_OPCODE),
        };
        Some(reply.unwrap_or_else(Reply::with_status))
    }

    /// The command id and the result of an event request that is to be answered now. Call it until
    /// it returns `None`, after each command and whenever the view may have changed.
    pub(crate) fn next_event(&mut self, view: &View<'_>) -> Option<(u16, u32)> {
        self.events.observe(view);
        self.events.next(self.features.enabled_events())
    }
}

/// Returns `bytes` if the command's buffer has that length, and the length is allowed.
pub(crate) fn check_buffer(sqe: &Sqe, bytes: u64) -> Result<usize, Status> {
    if bytes > TRANSFER_BYTES_MAX.into() {
        Err(Status::INVALID_FIELD)
    } else if bytes == u64::from(sqe.data_len()) {
        Ok(sqe.data_len() as usize)
    } else {
        Err(Status::INVALID_SGL_LENGTH)
    }
}

/// Fills the fields of a structure, by the byte offsets of the specification.
pub(crate) trait Fields {
    fn set(&mut self, at: usize, bytes: &[u8]);

    fn set_u16(&mut self, at: usize, value: u16) {
        self.set(at, &value.to_le_bytes());
    }

    fn set_u32(&mut self, at: usize, value: u32) {
        self.set(at, &value.to_le_bytes());
    }

    fn set_u64(&mut self, at: usize, value: u64) {
        self.set(at, &value.to_le_bytes());
    }

    /// Cuts ASCII text to `width`, or pads it with spaces.
    fn set_text(&mut self, at: usize, width: usize, text: &str) {
        self.set(at, format!("{text:width$.width$}").as_bytes());
    }
}

impl Fields for [u8] {
    fn set(&mut self, at: usize, bytes: &[u8]) {
        self[at..at + bytes.len()].copy_from_slice(bytes);
    }
}
