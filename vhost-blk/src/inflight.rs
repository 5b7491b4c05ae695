//! The shared memory in which a back end notes which requests it has taken and not yet answered
//! (vhost-user specification, "Inflight I/O tracking", split virtqueue). The front end keeps it
//! while the back end is dead.
//!
//! Called by the protocol handler (create, map) and by the loop of each queue (everything else).
//!
//! **The front end says how large the memory is, the driver how large the ring is, and neither
//! knows of the other.** QEMU asks for memory of `queue-size` entries before any driver runs, and
//! some versions then offer drivers 1,024 whatever `queue-size` says. So a ring may have more
//! entries than its record. The record then limits how many requests are in flight at a time
//! ([`QueueRecord::entries`]), and each entry says which chain it notes.
//!
//! One record per queue:
//!
//! | bytes | field | meaning |
//! | --- | --- | --- |
//! | 0..8 | features | what is served (`identity.rs`); 0: not known |
//! | 8..10 | version | 1: entry n notes the chain with head n. 2: any chain. 0 in memory that no back end has set up |
//! | 10..12 | desc_num | entries that follow |
//! | 12..14 | last_batch_head | the entry whose chain was answered last |
//! | 14..16 | used_idx | index of the used ring up to which the entries are right |
//! | 16 + 16 n | inflight (u8), 1 byte free, head (u16, version 2), 2 bytes free, next (u16), counter (u64) | entry n |
//!
//! Invariants:
//! - A chain is noted before its request runs, in the order of the available ring. So "used index
//!   plus entries noted" is how far the dead back end had got in the available ring, and chains
//!   that it had read but not noted were not run.
//! - Chains are answered one at a time: `next` and `last_batch_head`, used ring, `inflight = 0`,
//!   `used_idx`. A back end that dies between the second and the third step leaves `used_idx`
//!   behind the used ring; [`QueueRecord::recover`] then clears the one entry that is answered
//!   already.
//! - Version 1, the specification's, is used whenever the ring fits into the record, so that
//!   daemons which know nothing else can go on with it. Version 2 is used for longer rings alone. A
//!   driver cannot change its ring without a reset, after which nothing is in flight: so notes of
//!   the other version are void, and [`QueueRecord::recover`] drops them.
//! - Memory of a guest that may not go on with what is served is refused. Older daemons leave the
//!   stamp alone.
//! - Each store is a release: who sees a later one sees the earlier ones. A killed process cannot
//!   undo any of them.
//! - The memory is only mapped when its file cannot shrink (sealed), so reading it never raises
//!   SIGBUS. What is in it is not believed: entries are below `desc_num`, heads are of the ring,
//!   and a list in it is followed for at most `desc_num` steps.

mod slots;

use crate::identity::{Identity, Mismatch};
use ogee_common::limits::{VHOST_QUEUE_SIZE_MAX, VHOST_QUEUES_MAX};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, memfd_create};
use slots::Slots;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use vhost::vhost_user::message::VhostUserInflight;
use vm_memory::mmap::MmapRegionError;
use vm_memory::{AtomicAccess, Bytes, FileOffset, MmapRegion, VolatileMemory};

/// Bytes of a record's header.
const HEADER_BYTES: usize = 16;
/// Bytes of one entry.
const ENTRY_BYTES: usize = 16;
/// Records start at multiples of this: each has cache lines of its own.
const RECORD_ALIGN: usize = 64;
/// Entry n notes the chain with head n.
const BY_HEAD: u16 = 1;
/// An entry notes any chain, and says which.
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
    /// Numbers that this back end cannot have.
    #[error(
        "in-flight memory for {num_queues} queues of {queue_size} entries: at most {VHOST_QUEUES_MAX} of {VHOST_QUEUE_SIZE_MAX}"
    )]
    Shape { num_queues: u16, queue_size: u16 },
    /// Less room than its records need.
    #[error("in-flight memory of {mmap_size} bytes: its records need {needed}")]
    Size { mmap_size: u64, needed: usize },
    /// Not made by this back end: it could shrink while mapped.
    #[error("in-flight memory is not sealed against shrinking")]
    NotSealed,
    /// The mapping would reach beyond the end of the file.
    #[error("in-flight memory of {mmap_size} bytes at {mmap_offset}: its file has {file_len}")]
    Short { mmap_offset: u64, mmap_size: u64, file_len: u64 },
    /// Another layout.
    #[error(
        "in-flight memory has a queue of version {version} and {desc_num} entries beside one of {entries}"
    )]
    Layout { version: u16, desc_num: u16, entries: u16 },
    /// The guest comes back to something else than it left.
    #[error(transparent)]
    Mismatch(#[from] Mismatch),
    /// A system call on the memory's file.
    #[error("{verb} in-flight memory")]
    Io {
        verb: &'static str,
        #[source]
        source: io::Error,
    },
    /// The mapping.
    #[error("map in-flight memory")]
    Map(#[source] MmapRegionError),
}

fn failed(verb: &'static str) -> impl FnOnce(rustix::io::Errno) -> InflightError {
    move |errno| InflightError::Io { verb, source: errno.into() }
}

/// Bytes of one queue's record.
fn record_bytes(queue_size: u16) -> usize {
    (HEADER_BYTES + ENTRY_BYTES * usize::from(queue_size)).next_multiple_of(RECORD_ALIGN)
}

/// The records of all queues of a device.
#[derive(Debug, Clone)]
pub(crate) struct InflightArea {
    mapping: Arc<MmapRegion>,
    num_queues: u16,
    /// Entries of each record.
    entries: u16,
}

impl InflightArea {
    /// New memory, all idle, for the front end to keep: the answer to GET_INFLIGHT_FD. It has the
    /// shape that was asked for, since QEMU says that one at SET_INFLIGHT_FD whatever it was
    /// answered.
    ///
    /// # Errors
    /// Numbers out of range, or no memory or file descriptor.
    pub(crate) fn create(
        num_queues: u16,
        queue_size: u16,
        identity: Identity,
    ) -> Result<(VhostUserInflight, File), InflightError> {
        let bytes = Self::bytes(num_queues, queue_size)?;
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = File::from(memfd_create("ogee-inflight", flags).map_err(failed("create"))?);
        file.set_len(bytes as u64).map_err(|source| InflightError::Io { verb: "size", source })?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)
            .map_err(failed("seal"))?;
        let message = VhostUserInflight::new(bytes as u64, 0, num_queues, queue_size);
        let copy =
            file.try_clone().map_err(|source| InflightError::Io { verb: "duplicate", source })?;
        Self::map(&message, copy, identity)?;
        Ok((message, file))
    }

    /// Memory that the front end kept, perhaps from another process: SET_INFLIGHT_FD. What the
    /// memory says of its records counts, not the queue size of the message; that one is only
    /// believed of memory that no back end has set up.
    ///
    /// # Errors
    /// It is not what a back end makes, is of a guest that may not go on with `identity`, or cannot
    /// be mapped.
    pub(crate) fn map(
        message: &VhostUserInflight,
        file: File,
        identity: Identity,
    ) -> Result<Self, InflightError> {
        let VhostUserInflight { mmap_size, mmap_offset, num_queues, queue_size } = *message;
        if !fcntl_get_seals(&file).map_err(failed("check seals of"))?.contains(SealFlags::SHRINK) {
            return Err(InflightError::NotSealed);
        }
        // Mapping checks nothing of this, and access behind the end raises SIGBUS.
        let file_len =
            file.metadata().map_err(|source| InflightError::Io { verb: "measure", source })?.len();
        if mmap_offset.checked_add(mmap_size).is_none_or(|end| end > file_len) {
            return Err(InflightError::Short { mmap_offset, mmap_size, file_len });
        }
        let mut header = [0; HEADER_BYTES];
        let read = file.read_exact_at(&mut header, mmap_offset);
        read.map_err(|source| InflightError::Io { verb: "read", source })?;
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
        QueueRecord {
            mapping: Arc::clone(&self.mapping),
            at,
            entries: self.entries,
            counter: 0,
            slots: None,
        }
    }

    /// What it is and its file, for another process.
    pub(crate) fn source(&self) -> Option<(VhostUserInflight, &File)> {
        let at = self.mapping.file_offset()?;
        Some((
            VhostUserInflight::new(
                self.mapping.size() as u64,
                at.start(),
                self.num_queues,
                self.entries,
            ),
            at.file(),
        ))
    }

    /// The record of one queue; `None` if the memory was made for fewer.
    pub(crate) fn record(&self, index: usize) -> Option<QueueRecord> {
        u16::try_from(index)
            .ok()
            .filter(|index| *index < self.num_queues)
            .map(|index| self.record_at(index))
    }
}

/// The record of one queue. At most one thread at a time writes it.
#[derive(Debug)]
pub(crate) struct QueueRecord {
    mapping: Arc<MmapRegion>,
    at: usize,
    entries: u16,
    /// Number that the next chain gets.
    counter: u64,
    /// Which entry notes which chain; `None`: the entry that is its head.
    slots: Option<Slots>,
}

impl QueueRecord {
    /// Chains that can be noted at a time.
    pub(crate) fn entries(&self) -> u16 {
        self.entries
    }

    /// Sets up a record that no back end has, and checks any other.
    fn check(&self, identity: Identity) -> Result<(), InflightError> {
        identity.check(self.load(IDENTITY_AT))?;
        if identity.layer != 0 {
            self.store(IDENTITY_AT, identity.stamp());
        }
        let (version, desc_num): (u16, u16) = (self.load(VERSION_AT), self.load(DESC_NUM_AT));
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

    /// What a back end before this one left of a ring of `ring_size` entries whose used ring stands
    /// at `used_idx`: the heads to be submitted again, in the order in which they were taken.
    /// Afterwards the record is in step with the ring; a second call gives the same.
    pub(crate) fn recover(&mut self, used_idx: u16, ring_size: u16) -> Vec<u16> {
        let version = if ring_size > self.entries { BY_SLOT } else { BY_HEAD };
        if self.load::<u16>(VERSION_AT) != version {
            // The version last: who dies before that leaves notes that the next one drops, too.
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
        // The lowest is claimed first, so that little memory is touched.
        (0..self.entries)
            .rev()
            .filter(|entry| !self.is_noted(*entry))
            .for_each(|entry| slots.free(entry));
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

    /// Notes that a chain was taken; before its request runs. A head that no ring has is left out:
    /// it cannot be answered.
    pub(crate) fn taken(&mut self, head: u16) {
        let entry = match &mut self.slots {
            Some(slots) => slots.claim(head),
            None => self.noted_at(head),
        };
        let Some(entry) = entry.map(|entry| self.entry(entry)) else { return };
        self.store(entry + HEAD_AT, head);
        self.store(entry + COUNTER_AT, self.counter);
        self.counter = self.counter.wrapping_add(1);
        self.store(entry, 1_u8);
    }

    /// The chain is about to be put into the used ring.
    pub(crate) fn answering(&mut self, head: u16) {
        if let Some(entry) = self.noted_at(head) {
            self.store(self.entry(entry) + NEXT_AT, self.load::<u16>(LAST_BATCH_HEAD_AT));
            self.store(LAST_BATCH_HEAD_AT, entry);
        }
    }

    /// The chain is in the used ring, which now stands at `used_idx`.
    pub(crate) fn answered(&mut self, head: u16, used_idx: u16) {
        if let Some(entry) = self.noted_at(head) {
            self.store(self.entry(entry), 0_u8);
        }
        if let Some(slots) = &mut self.slots {
            slots.release(head);
        }
        self.store(USED_IDX_AT, used_idx);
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
