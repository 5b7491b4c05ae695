//! Recovers the chains that a dead back end left in flight, so that a starting ring can rerun them.
//!
//! Invariants: recovery writes no guest memory. Each chain is rebuilt from its head in the
//! descriptor table, because the driver may have reused its available ring entry. Overlapping
//! requests never run concurrently unless both are reads, so the later one wins, as it would have
//! without the crash. The dead back end's own copies may still be in flight. The device handles
//! those: its attach raises the fence, which rejects them (docs/adr/0011-in-flight-requests.md).

use crate::inflight::QueueRecord;
use crate::memory_guard::MemoryGuard;
use crate::queue_loop::{Chain, TakenChain};
use crate::refusal::FrontEndRefusal;
use crate::request::{Operation, Parsed, parse};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use virtio_queue::{Queue, QueueOwnedT, QueueT};
use vm_memory::mmap::MmapRegionError;
use vm_memory::{
    Bytes, GuestAddress, GuestMemoryError, GuestMemoryMmap, GuestRegionCollectionError,
    GuestRegionMmap, MmapRegion,
};

/// Bytes of the page that holds the private available ring.
const PAGE_BYTES: u64 = 4096;
/// Address of the private ring, above every real guest-physical address. It cannot directly follow
/// the shared memory, because the guest may have unshared memory there, and a request that points
/// to such memory must fail.
const PRIVATE_RING_AT: GuestAddress = GuestAddress(1 << 63);
/// Offset of the first entry in an available ring.
const ENTRIES_AT: u64 = 4;

/// Why requests cannot be resubmitted. Their ring is then not served, so nothing is lost or
/// repeated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResubmitError {
    /// The rings are not in guest memory.
    #[error("recover requests in flight: read rings")]
    Ring(#[source] virtio_queue::Error),
    /// Out of memory.
    #[error("recover requests in flight: map private ring")]
    Map(#[source] MmapRegionError),
    /// The front end has put guest memory at the private ring's address.
    #[error("recover requests in flight: insert private ring")]
    Insert(#[source] Option<GuestRegionCollectionError>),
    #[error("recover requests in flight: write private ring")]
    Write(#[source] GuestMemoryError),
}

/// Moves `queue` to where the dead back end stopped and returns its unanswered chains in order.
/// After an error, the queue's position is undefined.
pub(crate) fn recover(
    queue: &mut Queue,
    record: &mut QueueRecord,
    memory: &Arc<GuestMemoryMmap>,
    guard: &MemoryGuard,
) -> Result<VecDeque<TakenChain>, FrontEndRefusal> {
    let used = queue.used_idx(memory.as_ref(), Ordering::Acquire);
    let used = used.map_err(|error| FrontEndRefusal::Resubmit(ResubmitError::Ring(error)))?.0;
    if guard.is_lost() {
        return Err(FrontEndRefusal::MemoryLost);
    }
    let heads = record.recover(used, queue.size());
    let taken = u16::try_from(heads.len()).unwrap_or(u16::MAX);
    queue.set_next_used(used);
    queue.set_next_avail(used.wrapping_add(taken));
    if heads.is_empty() {
        return Ok(VecDeque::new());
    }
    chains(queue, &heads, memory).map_err(FrontEndRefusal::Resubmit)
}

/// Builds the chains for `heads`. virtio-queue only builds chains from an available ring, so this
/// appends a private ring to a copy of the guest's memory table. A guest that points a descriptor
/// there can see only these heads.
fn chains(
    queue: &Queue,
    heads: &[u16],
    memory: &Arc<GuestMemoryMmap>,
) -> Result<VecDeque<TakenChain>, ResubmitError> {
    let bytes = (ENTRIES_AT + 2 * u64::from(queue.size()) + 2).next_multiple_of(PAGE_BYTES);
    let base = PRIVATE_RING_AT;
    let len = usize::try_from(bytes).map_err(|_| ResubmitError::Insert(None))?;
    let mapping = MmapRegion::new(len).map_err(ResubmitError::Map)?;
    let region = Arc::new(GuestRegionMmap::new(mapping, base).ok_or(ResubmitError::Insert(None))?);
    let extended = memory.insert_region(region).map_err(|e| ResubmitError::Insert(Some(e)))?;
    let extended = Arc::new(extended);
    for (at, head) in (base.0 + ENTRIES_AT..).step_by(2).zip(heads) {
        extended.write_obj(head.to_le(), GuestAddress(at)).map_err(ResubmitError::Write)?;
    }
    let count = u16::try_from(heads.len()).unwrap_or(u16::MAX);
    extended.write_obj(count.to_le(), GuestAddress(base.0 + 2)).map_err(ResubmitError::Write)?;
    let mut private = Queue::new(queue.max_size()).map_err(ResubmitError::Ring)?;
    private.set_size(queue.size());
    private
        .try_set_desc_table_address(GuestAddress(queue.desc_table()))
        .map_err(ResubmitError::Ring)?;
    private.try_set_avail_ring_address(base).map_err(ResubmitError::Ring)?;
    private.set_ready(true);
    let chains = private.iter(Arc::clone(&extended)).map_err(ResubmitError::Ring)?;
    Ok(chains.map(|chain| (chain, Arc::clone(&extended))).collect())
}

/// A byte range that a request touches.
#[derive(Debug, Clone, Copy)]
struct TouchedRange {
    start: u64,
    end: u64,
    changes: bool,
}

/// The ranges of resubmitted requests that may still be running.
#[derive(Debug, Default)]
pub(crate) struct Overlaps {
    running: Vec<TouchedRange>,
}

impl Overlaps {
    /// Forgets all ranges. Call this only when no request is in flight.
    pub(crate) fn clear(&mut self) {
        self.running.clear();
    }

    /// Returns the next chain to start. Resubmitted chains come first, and one that overlaps a
    /// running request blocks all later chains.
    pub(crate) fn next(
        &mut self,
        again: &mut VecDeque<TakenChain>,
        waiting: &mut VecDeque<TakenChain>,
    ) -> Option<TakenChain> {
        match again.front() {
            Some((chain, _)) if self.must_wait(chain) => None,
            Some(_) => again.pop_front(),
            None => waiting.pop_front(),
        }
    }

    /// Whether the request must wait for an earlier one. If not, records it as running.
    fn must_wait(&mut self, chain: &Chain) -> bool {
        let touched = touched(chain);
        let collides = |new: &TouchedRange| {
            let with = |old: &TouchedRange| {
                (old.changes || new.changes) && old.start < new.end && new.start < old.end
            };
            self.running.iter().any(with)
        };
        if touched.iter().any(collides) {
            return true;
        }
        self.running.extend(touched);
        false
    }
}

/// Returns the ranges that a request touches. The extra parse only happens on resubmission.
fn touched(chain: &Chain) -> Vec<TouchedRange> {
    let Parsed::Request(request) = parse(chain.clone()) else { return Vec::new() };
    let range = |start: u64, len: u64, changes| TouchedRange {
        start,
        end: start.saturating_add(len),
        changes,
    };
    match request.operation {
        Operation::Read { offset, len } => vec![range(offset, u64::from(len), false)],
        Operation::Write { offset, data } => vec![range(offset, data.len() as u64, true)],
        Operation::Discard(ranges) | Operation::WriteZeroes(ranges) => {
            ranges.iter().map(|r| range(r.offset, r.len, true)).collect()
        }
        Operation::Flush | Operation::GetId => Vec::new(),
    }
}
