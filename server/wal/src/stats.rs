//! Monotonic counters of the log, for metrics.

use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Default)]
pub(super) struct WalCounters {
    pub(super) flushes: AtomicU64,
    pub(super) flush_micros: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) records: AtomicU64,
    pub(super) entries: AtomicU64,
    pub(super) bypassed_bytes: AtomicU64,
    pub(super) end_markers: AtomicU64,
    pub(super) segments_created: AtomicU64,
    pub(super) segments_reused: AtomicU64,
}

/// The log's counters since it was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalStats {
    /// Durable writes: one batch each.
    pub flushes: u64,
    /// Microseconds that those writes took.
    pub flush_micros: u64,
    /// Bytes written to segments, padding included.
    pub bytes: u64,
    /// Records in durable batches, heads of segments not counted.
    pub records: u64,
    /// Entry records in durable batches.
    pub entries: u64,
    /// Payload bytes that bypassed the log.
    pub bypassed_bytes: u64,
    /// Unflushed end markers written after the last batch.
    pub end_markers: u64,
    /// Segments that were created.
    pub segments_created: u64,
    /// Segments that were reused.
    pub segments_reused: u64,
}

impl WalCounters {
    pub(super) fn add(counter: &AtomicU64, n: u64) {
        counter.fetch_add(n, Ordering::Relaxed);
    }

    pub(super) fn snapshot(&self) -> WalStats {
        let get = |c: &AtomicU64| c.load(Ordering::Relaxed);
        WalStats {
            flushes: get(&self.flushes),
            flush_micros: get(&self.flush_micros),
            bytes: get(&self.bytes),
            records: get(&self.records),
            entries: get(&self.entries),
            bypassed_bytes: get(&self.bypassed_bytes),
            end_markers: get(&self.end_markers),
            segments_created: get(&self.segments_created),
            segments_reused: get(&self.segments_reused),
        }
    }
}
