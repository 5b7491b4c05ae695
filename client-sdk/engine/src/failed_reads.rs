//! Records a volume's reads that failed because of corruption that no chunkserver knows about: in
//! the backup of a lazy restore, or in transit to this client. The client reports them to the MDS.
//!
//! Invariants: the list is bounded. While it is empty, it costs each IO one atomic load.

use ogee_common::clock::{self, Instant};
use ogee_proto::mds::VolumeRange;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const RANGES_MAX: usize = 32;
/// A failure is forgotten after this time, because the range may never be read or overwritten
/// again.
const KEPT_FOR: Duration = Duration::from_hours(1);

#[derive(Debug, Default)]
pub(crate) struct FailedRanges {
    has_any: AtomicBool,
    /// Oldest first.
    ranges: Mutex<VecDeque<(VolumeRange, Instant)>>,
}

impl FailedRanges {
    pub(crate) fn add(&self, offset: u64, length: u64) {
        self.clear(offset, length);
        let mut ranges = self.ranges.lock();
        if ranges.len() == RANGES_MAX {
            ranges.pop_front();
        }
        ranges.push_back((VolumeRange { offset, length }, clock::now()));
        self.has_any.store(true, Relaxed);
    }

    /// Forgets the failures within a range that was read or overwritten.
    pub(crate) fn clear(&self, offset: u64, length: u64) {
        if self.has_any.load(Relaxed) {
            let end = offset + length;
            self.ranges.lock().retain(|(r, _)| r.offset < offset || r.offset + r.length > end);
        }
    }

    pub(crate) fn all(&self) -> Vec<VolumeRange> {
        let mut ranges = self.ranges.lock();
        ranges.retain(|(_, at)| at.elapsed() < KEPT_FOR);
        self.has_any.store(!ranges.is_empty(), Relaxed);
        ranges.iter().map(|(range, _)| *range).collect()
    }
}
