//! Shared memory in which the back end records the requests it has taken but not yet answered
//! (vhost-user specification, "Inflight I/O tracking", split virtqueue). The front end keeps this
//! memory across back-end restarts.
//!
//! The protocol handler creates and maps it, and the queue loops update it.
//!
//! **The front end sizes this memory and the driver sizes the ring, independently.** QEMU requests
//! `queue-size` entries before any driver runs, but some versions then offer drivers 1,024 entries
//! regardless. So a ring may be larger than its record. The record then limits the number of
//! requests in flight ([`QueueRecord::entries`]), and each entry stores the head of its chain.
//!
//! One record per queue:
//!
//! | bytes | field | meaning |
//! | --- | --- | --- |
//! | 0..8 | features | identity stamp (`identity.rs`); 0: unknown |
//! | 8..10 | version | 0: uninitialized. 1: entry n records the chain with head n. 2: any chain |
//! | 10..12 | desc_num | number of entries |
//! | 12..14 | last_batch_head | the entry whose chain was answered last |
//! | 14..16 | used_idx | used ring index up to which the entries are current |
//! | 16 + 16 n | inflight (u8), 1 byte free, head (u16, version 2), 2 bytes free, next (u16), counter (u64) | entry n |
//!
//! Invariants:
//! - Chains are recorded in available ring order, before they run. So the used index plus the
//!   number of recorded entries is the dead back end's position in the available ring. Chains that
//!   it read but did not record never ran.
//! - Chains are answered one at a time, in four steps: `next` and `last_batch_head`, used ring,
//!   `inflight = 0`, `used_idx`. A crash between steps two and three leaves `used_idx` behind the
//!   used ring. [`QueueRecord::recover`] then clears the one entry that was already answered.
//! - Version 1 is the specification's. It is used whenever the ring fits into the record. Resizing
//!   a ring requires a reset, which leaves nothing in flight. So entries of the other version are
//!   stale, and [`QueueRecord::recover`] drops them.
//! - Memory whose stamp does not match the served volume is refused.
//! - Every store has release ordering, so a reader that sees one also sees all earlier ones.
//!   Killing the process loses none of them.
//! - The file must be sealed against shrinking, so access never raises SIGBUS. Its contents are
//!   untrusted: entries must be below `desc_num`, heads must lie within the ring, and a list is
//!   followed for at most `desc_num` steps.

mod slots;

use crate::handler::state::{Files, InflightState, SharedMemory};
use crate::identity::{Identity, IdentityMismatch};
use crate::limits::{VHOST_QUEUE_SIZE_MAX, VHOST_QUEUES_MAX};
use crate::memory_guard::cannot_fault;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use slots::Slots;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use vhost::vhost_user::message::VhostUserInflight;
use vm_memory::mmap::MmapRegionError;
use vm_memory::{AtomicAccess, Bytes, FileOffset, MmapRegion, VolatileMemory};

const HEADER_BYTES: usize = 16;
const ENTRY_BYTES: usize = 16;
/// Keeps records from sharing a cache line.
const RECORD_ALIGN: usize = 64;
/// Version 1: entry n records the chain with head n.
const BY_HEAD: u16 = 1;
/// Version 2: an entry records any chain and stores its head.
const BY_SLOT: u16 = 2;
const IDENTITY_AT: usize = 0;
const VERSION_AT: usize = 8;
const DESC_NUM_AT: usize = 10;
const LAST_BATCH_HEAD_AT: usize = 12;
const USED_IDX_AT: usize = 14;
const HEAD_AT: usize = 2;
const NEXT_AT: usize = 6;
const COUNTER_AT: usize = 8;

/// Why shared in-flight memory cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InflightError {
    #[error(
        "in-flight memory for {num_queues} queues of {queue_size} entries: at most {VHOST_QUEUES_MAX} of {VHOST_QUEUE_SIZE_MAX}"
    )]
    Shape { num_queues: u16, queue_size: u16 },
    #[error("in-flight memory of {mmap_size} bytes: its records need {needed}")]
    Size { mmap_size: u64, needed: usize },
    /// This back end did not create the memory, and it could shrink while mapped.
    #[error("in-flight memory is not sealed against shrinking, or is in huge pages")]
    NotSealed,
    /// The mapping would reach beyond the end of the file.
    #[error("in-flight memory of {mmap_size} bytes at {mmap_offset}: its file has {file_len}")]
    Short { mmap_offset: u64, mmap_size: u64, file_len: u64 },
    /// A record has an unknown version or a different number of entries.
    #[error(
        "in-flight memory has a queue of version {version} and {desc_num} entries beside one of {entries}"
    )]
    Layout { version: u16, desc_num: u16, entries: u16 },
    /// The volume changed since the guest was last served.
    #[error(transparent)]
    Mismatch(#[from] IdentityMismatch),
    #[error("{verb} in-flight memory")]
    Io {
        verb: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("map in-flight memory")]
    Map(#[source] MmapRegionError),
}

fn failed<E: Into<io::Error>>(verb: &'static str) -> impl FnOnce(E) -> InflightError {
    move |error| InflightError::Io { verb, source: error.into() }
}

fn record_bytes(queue_size: u16) -> usize {
    (HEADER_BYTES + ENTRY_BYTES * usize::from(queue_size)).next_multiple_of(RECORD_ALIGN)
}

/// The records of all queues of a device.
#[derive(Debug, Clone)]
pub(crate) struct InflightArea {
    mapping: Arc<MmapRegion>,
    num_queues: u16,
    /// Entries per record.
    entries: u16,
}

impl InflightArea {
    /// Creates empty in-flight memory for GET_INFLIGHT_FD. It has exactly the requested dimensions,
    /// because QEMU repeats those in SET_INFLIGHT_FD regardless of our reply.
    pub(crate) fn create(
        num_queues: u16,
        queue_size: u16,
        identity: Identity,
    ) -> Result<(VhostUserInflight, File), InflightError> {
        let bytes = Self::bytes(num_queues, queue_size)?;
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = File::from(memfd_create("ogee-inflight", flags).map_err(failed("create"))?);
        file.set_len(bytes as u64).map_err(failed("size"))?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)
            .map_err(failed("seal"))?;
        let message = VhostUserInflight::new(bytes as u64, 0, num_queues, queue_size);
        let copy = file.try_clone().map_err(failed("duplicate"))?;
        Self::map(&message, copy, identity)?;
        Ok((message, file))
    }

    /// Validates and maps the memory passed by SET_INFLIGHT_FD, which another process may have
    /// created. The record size comes from the memory itself. The message's queue size applies only
    /// to uninitialized memory. Fails if the stamp does not match `identity`.
    pub(crate) fn map(
        message: &VhostUserInflight,
        file: File,
        identity: Identity,
    ) -> Result<Self, InflightError> {
        let VhostUserInflight { mmap_size, mmap_offset, num_queues, queue_size } = *message;
        if !cannot_fault(&file) {
            return Err(InflightError::NotSealed);
        }
        // mmap does not check the length, and access past the end of the file raises SIGBUS.
        let file_len = file.metadata().map_err(failed("measure"))?.len();
        if mmap_offset.checked_add(mmap_size).is_none_or(|end| end > file_len) {
            return Err(InflightError::Short { mmap_offset, mmap_size, file_len });
        }
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(&mut header, mmap_offset).map_err(failed("read"))?;
        let [.., v0, v1, d0, d1, _, _, _, _] = header;
        let is_new = u16::from_ne_bytes([v0, v1]) == 0;
        let entries = if is_new { queue_size } else { u16::from_ne_bytes([d0, d1]) };
        let needed = Self::bytes(num_queues, entries)?;
        if mmap_size < needed as u64 {
            return Err(InflightError::Size { mmap_size, needed });
        }
        let mapping = MmapRegion::from_file(FileOffset::new(file, mmap_offset), needed);
        let area =
            Self { mapping: Arc::new(mapping.map_err(InflightError::Map)?), num_queues, entries };
        (0..num_queues).try_for_each(|index| area.record_at(index).check(identity))?;
        Ok(area)
    }

    fn bytes(num_queues: u16, entries: u16) -> Result<usize, InflightError> {
        if !(1..=VHOST_QUEUES_MAX).contains(&num_queues)
            || !(1..=VHOST_QUEUE_SIZE_MAX).contains(&entries)
        {
            return Err(InflightError::Shape { num_queues, queue_size: entries });
        }
        Ok(usize::from(num_queues) * record_bytes(entries))
    }

    fn record_at(&self, index: u16) -> QueueRecord {
        let at = usize::from(index) * record_bytes(self.entries);
        let mapping = Arc::clone(&self.mapping);
        QueueRecord { mapping, at, entries: self.entries, counter: 0, slots: None }
    }

    /// Returns the memory's layout and file, for a hand-over.
    pub(crate) fn export(&self, files: &mut Files) -> io::Result<InflightState> {
        let memory = SharedMemory::of(&self.mapping, files)?;
        Ok(InflightState { memory, num_queues: self.num_queues, queue_size: self.entries })
    }

    /// Returns a queue's record, or `None` if the memory was created for fewer queues.
    pub(crate) fn record(&self, index: usize) -> Option<QueueRecord> {
        let index = u16::try_from(index).ok().filter(|index| *index < self.num_queues)?;
        Some(self.record_at(index))
    }
}

/// The record of one queue. At most one thread at a time writes it.
#[derive(Debug)]
pub(crate) struct QueueRecord {
    mapping: Arc<MmapRegion>,
    at: usize,
    entries: u16,
    /// Sequence number of the next chain.
    counter: u64,
    /// Maps heads to entries. `None` in version 1, where the head is the entry's index.
    slots: Option<Slots>,
}

impl QueueRecord {
    /// The maximum number of chains recorded at a time.
    pub(crate) fn entries(&self) -> u16 {
        self.entries
    }

    /// Initializes a new record, or validates an existing one.
    fn check(&self, identity: Identity) -> Result<(), InflightError> {
        identity.check(self.load(IDENTITY_AT))?;
        if identity.layer != 0 {
            self.store(IDENTITY_AT, identity.stamp());
        }
        let version: u16 = self.load(VERSION_AT);
        let desc_num: u16 = self.load(DESC_NUM_AT);
        let entries = self.entries;
        match version {
            0 => {
                self.store(DESC_NUM_AT, entries);
                self.store(VERSION_AT, BY_HEAD);
                Ok(())
            }
            BY_HEAD | BY_SLOT if desc_num == entries => Ok(()),
            _ => Err(InflightError::Layout { version, desc_num, entries }),
        }
    }

    /// Returns the heads that the previous back end left in flight, in the order it took them. Also
    /// brings the record in sync with the used ring, which is at `used_idx`. Idempotent.
    pub(crate) fn recover(&mut self, used_idx: u16, ring_size: u16) -> Vec<u16> {
        let version = if ring_size > self.entries { BY_SLOT } else { BY_HEAD };
        if self.load::<u16>(VERSION_AT) != version {
            // Store the version last, so that after a crash the next daemon repeats the cleanup.
            (0..self.entries).for_each(|entry| self.store(self.entry(entry), 0_u8));
            self.store(VERSION_AT, version);
        }
        let mut answered = used_idx.wrapping_sub(self.load(USED_IDX_AT)).min(self.entries);
        let mut entry: u16 = self.load(LAST_BATCH_HEAD_AT);
        while answered > 0 && entry < self.entries {
            self.store(self.entry(entry), 0_u8);
            entry = self.load(self.entry(entry) + NEXT_AT);
            answered -= 1;
        }
        self.store(USED_IDX_AT, used_idx);
        let counted = |entry| (self.load(self.entry(entry) + COUNTER_AT), entry);
        let noted = (0..self.entries.min(ring_size)).filter(|entry| self.is_noted(*entry));
        let mut left: Vec<(u64, u16)> = noted.map(counted).collect();
        left.sort_unstable();
        self.counter = left.last().map_or(0, |(counter, _)| counter.wrapping_add(1));
        let entries = left.into_iter().map(|(_, entry)| entry);
        if version == BY_HEAD {
            self.slots = None;
            return entries.collect();
        }
        let mut slots = Slots::new(ring_size);
        // Hand out the lowest entries first, to touch less memory.
        let unused = (0..self.entries).rev().filter(|entry| !self.is_noted(*entry));
        unused.for_each(|entry| slots.free(entry));
        let mut heads = Vec::new();
        for entry in entries {
            let head = self.load(self.entry(entry) + HEAD_AT);
            if slots.occupy(entry, head) {
                heads.push(head);
            } else {
                self.store(self.entry(entry), 0_u8);
                slots.free(entry);
            }
        }
        self.slots = Some(slots);
        heads
    }

    /// Records a chain before its request runs. An out-of-range head is skipped, because it cannot
    /// be answered.
    pub(crate) fn taken(&mut self, head: u16) {
        let entry = match &mut self.slots {
            Some(slots) => slots.allocate(head),
            None => self.noted_at(head),
        };
        let Some(entry) = entry.map(|entry| self.entry(entry)) else { return };
        self.store(entry + HEAD_AT, head);
        self.store(entry + COUNTER_AT, self.counter);
        self.counter = self.counter.wrapping_add(1);
        self.store(entry, 1_u8);
    }

    /// Call this before adding the chain to the used ring.
    pub(crate) fn answering(&mut self, head: u16) {
        if let Some(entry) = self.noted_at(head) {
            self.store(self.entry(entry) + NEXT_AT, self.load::<u16>(LAST_BATCH_HEAD_AT));
            self.store(LAST_BATCH_HEAD_AT, entry);
        }
    }

    /// Call this after adding the chain to the used ring, with the ring's new index.
    pub(crate) fn answered(&mut self, head: u16, used_idx: u16) {
        self.forget(head);
        self.store(USED_IDX_AT, used_idx);
    }

    /// Undoes [`QueueRecord::taken`].
    pub(crate) fn forget(&mut self, head: u16) {
        if let Some(entry) = self.noted_at(head) {
            self.store(self.entry(entry), 0_u8);
        }
        if let Some(slots) = &mut self.slots {
            slots.release(head);
        }
    }

    fn is_noted(&self, entry: u16) -> bool {
        self.load::<u8>(self.entry(entry)) != 0
    }

    /// The entry of a chain that was taken.
    fn noted_at(&self, head: u16) -> Option<u16> {
        match &self.slots {
            Some(slots) => slots.of(head),
            None => Some(head).filter(|head| *head < self.entries),
        }
    }

    fn entry(&self, entry: u16) -> usize {
        HEADER_BYTES + ENTRY_BYTES * usize::from(entry)
    }

    fn load<T: AtomicAccess>(&self, at: usize) -> T {
        let value = self.mapping.as_volatile_slice().load(self.at + at, Ordering::Acquire);
        value.expect("records are aligned and inside of the mapping, whose size was checked")
    }

    fn store<T: AtomicAccess>(&self, at: usize, value: T) {
        let stored = self.mapping.as_volatile_slice().store(value, self.at + at, Ordering::Release);
        stored.expect("records are aligned and inside of the mapping, whose size was checked");
    }
}

#[cfg(test)]
mod tests;
