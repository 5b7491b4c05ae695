//! Counters of a vhost-user-blk device, readable while it serves.
//!
//! The queue loops update them with relaxed atomics. Each counter is exact, but several read
//! together may be slightly out of sync. They persist across front ends for the server's lifetime.

use crate::refusal::Refusals;
use crate::rivals::Rivals;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// Number of pids kept for [`VhostBlkStats::next_front_ends`]. Older ones are forgotten.
const UNSEEN_PIDS_MAX: usize = 1024;

/// The request types that are counted separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// Reads.
    Read,
    /// Writes.
    Write,
    /// Flushes.
    Flush,
    /// Requests for the serial.
    GetId,
    /// Discards.
    Discard,
    /// Write-zeroes.
    WriteZeroes,
    /// Invalid chains. Each counts as an error.
    Malformed,
}

impl RequestKind {
    /// All kinds in the order of [`VhostBlkStats`].
    pub const ALL: [Self; 7] = [
        Self::Read,
        Self::Write,
        Self::Flush,
        Self::GetId,
        Self::Discard,
        Self::WriteZeroes,
        Self::Malformed,
    ];

    /// A name for tables and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Flush => "flush",
            Self::GetId => "get_id",
            Self::Discard => "discard",
            Self::WriteZeroes => "write_zeroes",
            Self::Malformed => "malformed",
        }
    }
}

#[derive(Debug, Default)]
struct KindCounters {
    requests: AtomicU64,
    bytes: AtomicU64,
    errors: AtomicU64,
}

/// The counts of one kind at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KindCounts {
    /// Requests finished, failed ones included.
    pub requests: u64,
    /// Bytes of the volume that successful requests covered.
    pub bytes: u64,
    /// Requests that failed.
    pub errors: u64,
}

/// Counters of a device.
#[derive(Debug, Default)]
pub struct VhostBlkStats {
    kinds: [KindCounters; RequestKind::ALL.len()],
    connections: AtomicU64,
    connected: AtomicU64,
    draining: AtomicU64,
    resubmitted: AtomicU64,
    pids: Mutex<Vec<u32>>,
    has_pids: Notify,
    pub(crate) refusals: Refusals,
    pub(crate) rivals: Mutex<Rivals>,
}

impl VhostBlkStats {
    /// Why a front end was last refused, and the remedy. `None` once a front end is served again.
    pub fn refusal(&self) -> Option<String> {
        self.refusals.last()
    }

    /// A message if a second front end was turned away. It is cleared when the first one leaves.
    pub fn turned_away(&self) -> Option<String> {
        self.rivals.lock().notice.clone()
    }

    /// Waits for the pids of the front ends that have connected since the last call. A pid is 0 if
    /// its namespace is not visible.
    pub async fn next_front_ends(&self) -> Vec<u32> {
        self.has_pids.notified().await;
        std::mem::take(&mut *self.pids.lock())
    }

    pub(crate) fn note_front_end(&self, pid: u32) {
        let mut pids = self.pids.lock();
        pids.insert(0, pid);
        pids.truncate(UNSEEN_PIDS_MAX);
        self.has_pids.notify_one();
    }

    /// Returns the current counts for `kind`.
    #[must_use]
    pub fn get(&self, kind: RequestKind) -> KindCounts {
        let counters = &self.kinds[kind as usize];
        KindCounts {
            requests: counters.requests.load(Ordering::Relaxed),
            bytes: counters.bytes.load(Ordering::Relaxed),
            errors: counters.errors.load(Ordering::Relaxed),
        }
    }

    /// Front ends that connected so far.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Whether a front end is connected, or has disconnected with requests still in flight.
    pub fn is_connected(&self) -> bool {
        self.connections_open() > 0
    }

    /// The number of front ends that are connected, or have disconnected with requests still in
    /// flight.
    pub fn connections_open(&self) -> u64 {
        self.connected.load(Ordering::Relaxed)
    }

    /// Whether the server waits for requests in flight because the front end stopped a ring or
    /// disconnected.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire) > 0
    }

    pub(crate) fn while_draining<T>(&self, wait: impl FnOnce() -> T) -> T {
        self.draining.fetch_add(1, Ordering::Release);
        let result = wait();
        self.draining.fetch_sub(1, Ordering::Release);
        result
    }

    /// The number of requests resubmitted after a crash or a hand-over.
    pub fn resubmitted(&self) -> u64 {
        self.resubmitted.load(Ordering::Relaxed)
    }

    pub(crate) fn count_resubmitted(&self, requests: u64) {
        self.resubmitted.fetch_add(requests, Ordering::Relaxed);
    }

    pub(crate) fn count_success(&self, kind: RequestKind, bytes: u64) {
        let counters = &self.kinds[kind as usize];
        counters.requests.fetch_add(1, Ordering::Relaxed);
        counters.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn count_error(&self, kind: RequestKind) {
        let counters = &self.kinds[kind as usize];
        counters.requests.fetch_add(1, Ordering::Relaxed);
        counters.errors.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_connection(&self) {
        self.connections.fetch_add(1, Ordering::Relaxed);
        self.connected.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_end_of_connection(&self) {
        self.rivals.lock().notice = None;
        self.connected.fetch_sub(1, Ordering::Relaxed);
    }
}
