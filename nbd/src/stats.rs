//! Monotonic server counters, without export or client names.
//!
//! Each thread has its own counters, so the request path shares no cache line; a reader sums them.
//! Invariants: a request is in flight from when it is received until it ends, and is counted then,
//! even if it failed or was refused. DISC has no reply and is not counted.

use crate::wire::command;
use ogee_common::clock::{self, Instant};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A request type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandKind {
    /// READ.
    Read,
    /// WRITE.
    Write,
    /// FLUSH.
    Flush,
    /// TRIM.
    Trim,
    /// WRITE_ZEROES.
    WriteZeroes,
    /// CACHE.
    Cache,
    /// BLOCK_STATUS.
    BlockStatus,
    /// An unknown command.
    Other,
}

impl CommandKind {
    /// Every kind.
    pub const ALL: [Self; 8] = [
        Self::Read,
        Self::Write,
        Self::Flush,
        Self::Trim,
        Self::WriteZeroes,
        Self::Cache,
        Self::BlockStatus,
        Self::Other,
    ];

    /// The metric label.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Flush => "flush",
            Self::Trim => "trim",
            Self::WriteZeroes => "write_zeroes",
            Self::Cache => "cache",
            Self::BlockStatus => "block_status",
            Self::Other => "other",
        }
    }

    pub(crate) const fn of(kind: u16) -> Self {
        match kind {
            command::READ => Self::Read,
            command::WRITE => Self::Write,
            command::FLUSH => Self::Flush,
            command::TRIM => Self::Trim,
            command::WRITE_ZEROES => Self::WriteZeroes,
            command::CACHE => Self::Cache,
            command::BLOCK_STATUS => Self::BlockStatus,
            _ => Self::Other,
        }
    }
}

/// Where a connection failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The NBD handshake, including timeouts and missing TLS.
    Handshake,
    /// The TLS handshake.
    Tls,
    /// The transmission phase.
    Transmission,
}

impl Stage {
    /// Every stage.
    pub const ALL: [Self; 3] = [Self::Handshake, Self::Tls, Self::Transmission];

    /// The metric label.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Handshake => "handshake",
            Self::Tls => "tls",
            Self::Transmission => "transmission",
        }
    }
}

/// Counters for one request type.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CommandTotals {
    /// Completed requests, including failed ones.
    pub requests: u64,
    /// Requests that were answered with an error.
    pub errors: u64,
    /// Total length of successful requests, in bytes.
    pub bytes: u64,
    /// Total time from receiving requests to queueing their replies, in microseconds.
    pub microseconds: u64,
}

#[derive(Debug, Default)]
struct CommandCounters {
    requests: AtomicU64,
    errors: AtomicU64,
    bytes: AtomicU64,
    microseconds: AtomicU64,
}

/// The counters of one thread.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    connections: AtomicU64,
    connections_ended: AtomicU64,
    tls_connections: AtomicU64,
    failed: [AtomicU64; Stage::ALL.len()],
    taken: AtomicU64,
    commands: [CommandCounters; CommandKind::ALL.len()],
}

fn add(counter: &AtomicU64, more: u64) {
    counter.fetch_add(more, Ordering::Relaxed);
}

fn get(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

/// Accounting data of a request in flight.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestStart {
    kind: CommandKind,
    range_len: u64,
    at: Instant,
}

impl Counters {
    pub(crate) fn connected(&self) {
        add(&self.connections, 1);
    }

    pub(crate) fn disconnected(&self) {
        add(&self.connections_ended, 1);
    }

    pub(crate) fn tls_begun(&self) {
        add(&self.tls_connections, 1);
    }

    pub(crate) fn failed(&self, stage: Stage) {
        add(&self.failed[stage as usize], 1);
    }

    /// Counts a request as in flight.
    pub(crate) fn take(&self, kind: u16, range_len: u64, now: Instant) -> RequestStart {
        add(&self.taken, 1);
        RequestStart { kind: CommandKind::of(kind), range_len, at: now }
    }

    /// Counts a request as completed.
    pub(crate) fn end(&self, taken: RequestStart, is_well: bool, now: Instant) {
        let counters = &self.commands[taken.kind as usize];
        add(&counters.requests, 1);
        if is_well {
            add(&counters.bytes, taken.range_len);
        } else {
            add(&counters.errors, 1);
        }
        add(&counters.microseconds, clock::micros(now.saturating_duration_since(taken.at)));
    }
}

/// A server's counters. Clones share them.
#[derive(Debug, Clone)]
pub struct NbdStats {
    threads: Arc<[Arc<Counters>]>,
    refused: Arc<AtomicU64>,
}

/// [`NbdStats`] at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NbdTotals {
    /// Connections accepted.
    pub connections: u64,
    /// Connections currently open.
    pub connections_open: u64,
    /// Connections closed at once because of the connection limit.
    pub connections_refused: u64,
    /// Connections that started TLS.
    pub tls_connections: u64,
    /// Requests in flight.
    pub in_flight: u64,
    failed: [u64; Stage::ALL.len()],
    commands: [CommandTotals; CommandKind::ALL.len()],
}

impl NbdTotals {
    /// Connections that ended in an error.
    pub const fn failed(&self, stage: Stage) -> u64 {
        self.failed[stage as usize]
    }

    /// Requests of this kind.
    pub const fn of(&self, kind: CommandKind) -> CommandTotals {
        self.commands[kind as usize]
    }
}

impl NbdStats {
    pub(crate) fn new(threads: usize) -> Self {
        Self { threads: (0..threads).map(|_| Arc::default()).collect(), refused: Arc::default() }
    }

    /// The counters of one thread.
    pub(crate) fn thread(&self, number: usize) -> Arc<Counters> {
        self.threads[number].clone()
    }

    pub(crate) fn refused(&self) {
        add(&self.refused, 1);
    }

    /// Sums the counters of all threads.
    pub fn now(&self) -> NbdTotals {
        let mut sum = NbdTotals { connections_refused: get(&self.refused), ..NbdTotals::default() };
        for thread in self.threads.iter() {
            // Read the count of ended connections before the count of accepted ones. In the other
            // order, a connection that came and went in between would make the number of open ones
            // too low.
            let ended = get(&thread.connections_ended);
            let connections = get(&thread.connections);
            sum.connections += connections;
            sum.connections_open += connections.saturating_sub(ended);
            sum.tls_connections += get(&thread.tls_connections);
            for (sum, count) in sum.failed.iter_mut().zip(&thread.failed) {
                *sum += get(count);
            }
            let mut requests = 0;
            for (sum, counters) in sum.commands.iter_mut().zip(&thread.commands) {
                let ended = get(&counters.requests);
                requests += ended;
                sum.requests += ended;
                sum.errors += get(&counters.errors);
                sum.bytes += get(&counters.bytes);
                sum.microseconds += get(&counters.microseconds);
            }
            sum.in_flight += get(&thread.taken).saturating_sub(requests);
        }
        sum
    }
}
