//! A small virtio-blk driver over the `vhost` crate's front end. It drives each protocol step by
//! itself, so that tests can do what a well-behaved driver would not.

#![allow(clippy::unwrap_used, reason = "a protocol step that fails must fail the test")]

use ogee_test_support::wait::WATCHDOG;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::Ordering;
use vhost::vhost_user::message::{
    VhostUserConfigFlags, VhostUserHeaderFlag, VhostUserInflight, VhostUserProtocolFeatures,
};
use vhost::vhost_user::{Frontend, VhostUserFrontend};
use vhost::{VhostBackend, VhostUserMemoryRegionInfo, VringConfigData};
use virtio_queue::desc::RawDescriptor;
use virtio_queue::desc::split::Descriptor;
use vm_memory::{Bytes, FileOffset, GuestAddress, GuestMemoryMmap};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};
use vmm_sys_util::poll::PollContext;

/// Descriptor flag: the chain continues.
pub const NEXT: u16 = 1;
/// Descriptor flag: the device writes the buffer.
pub const WRITE: u16 = 2;
/// Descriptor flag: the buffer is a table of descriptors.
pub const INDIRECT: u16 = 4;
/// The feature `VIRTIO_F_EVENT_IDX`.
pub const EVENT_IDX: u64 = 1 << 29;
/// The feature `VIRTIO_F_VERSION_1`.
pub const VERSION_1: u64 = 1 << 32;
/// Where a front end sees guest memory; only the translation of ring addresses uses it.
const USER_BASE: u64 = 0x7000_0000_0000;
/// Size of guest memory.
pub const MEMORY_BYTES: u64 = 16 << 20;
/// Each ring has a mebibyte: descriptors, available ring, used ring, then headers, tables and data.
const RING_BYTES: u64 = 1 << 20;
/// Offset of the available ring from [`Ring::base`].
pub const AVAIL: u64 = 0x4000;
/// Offset of the used ring from [`Ring::base`].
pub const USED: u64 = 0x6000;
const HEADERS: u64 = 0x8000;
const TABLES: u64 = 0x2_0000;
/// Offset of the data area from [`Ring::base`].
pub const DATA: u64 = 0x4_0000;
/// Default number of entries in a ring.
pub const QUEUE_SIZE: u16 = 128;
/// Rings that need more room have their parts here, a mebibyte each; their headers, tables and data
/// are where all have them.
const LONG_RINGS: u64 = 8 << 20;
const LONG_AVAIL: u64 = 0x8_0000;
const LONG_USED: u64 = 0xa_0000;
/// Requests that a ring may have in flight, whatever its size.
pub const SLOTS: u16 = 16;
/// The status byte of a request that was not answered.
pub const UNANSWERED: u8 = 0xee;

/// Guest memory with a mapping of its own, that outlives connections.
pub struct Guest {
    /// The mapping in this process.
    pub memory: GuestMemoryMmap,
    file: File,
}

impl Default for Guest {
    fn default() -> Self {
        Self::new()
    }
}

impl Guest {
    /// Creates memory that is sealed like QEMU's.
    pub fn new() -> Self {
        Self::sealed(SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)
    }

    /// With memory whose file has these seals; QEMU's has all of [`Guest::new`].
    pub fn sealed(seals: SealFlags) -> Self {
        let file = File::from(
            memfd_create("guest", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING).unwrap(),
        );
        file.set_len(MEMORY_BYTES).unwrap();
        fcntl_add_seals(&file, seals).unwrap();
        let offset = FileOffset::new(file.try_clone().unwrap(), 0);
        let len = usize::try_from(MEMORY_BYTES).unwrap();
        let memory =
            GuestMemoryMmap::from_ranges_with_files([(GuestAddress(0), len, Some(offset))])
                .unwrap();
        Self { memory, file }
    }

    /// Changes the length of the memory's file, which must not be sealed.
    pub fn resize(&self, bytes: u64) {
        self.file.set_len(bytes).unwrap();
    }

    /// Reads a value at a guest-physical address.
    pub fn get<T: vm_memory::ByteValued>(&self, at: u64) -> T {
        self.memory.read_obj(GuestAddress(at)).unwrap()
    }

    /// Writes a value at a guest-physical address.
    pub fn put<T: vm_memory::ByteValued>(&self, at: u64, value: T) {
        self.memory.write_obj(value, GuestAddress(at)).unwrap();
    }

    /// Reads bytes at a guest-physical address.
    pub fn bytes(&self, at: u64, len: usize) -> Vec<u8> {
        let mut out = vec![0; len];
        self.memory.read_slice(&mut out, GuestAddress(at)).unwrap();
        out
    }

    /// Writes bytes at a guest-physical address.
    pub fn put_bytes(&self, at: u64, bytes: &[u8]) {
        self.memory.write_slice(bytes, GuestAddress(at)).unwrap();
    }
}

/// A connection with negotiated features and shared memory, but no rings yet.
pub fn connect(path: &Path, guest: &Guest, features: u64) -> Frontend {
    connect_with(path, guest, features, VhostUserProtocolFeatures::empty())
}

/// The same with protocol features that not every test wants.
pub fn connect_with(
    path: &Path,
    guest: &Guest,
    features: u64,
    more: VhostUserProtocolFeatures,
) -> Frontend {
    let mut front = negotiate(path, features, more);
    share_memory(&mut front, guest).unwrap();
    front
}

/// A connection with negotiated features alone.
pub fn negotiate(path: &Path, features: u64, more: VhostUserProtocolFeatures) -> Frontend {
    let mut front = Frontend::connect(path, 64).unwrap();
    front.set_owner().unwrap();
    let offered = front.get_features().unwrap();
    // Bit 30, VHOST_USER_F_PROTOCOL_FEATURES, stays.
    front.set_features(offered & (features | 1 << 30)).unwrap();
    let protocol = front.get_protocol_features().unwrap();
    let wanted = VhostUserProtocolFeatures::CONFIG
        | VhostUserProtocolFeatures::MQ
        | VhostUserProtocolFeatures::REPLY_ACK
        | VhostUserProtocolFeatures::CONFIGURE_MEM_SLOTS
        | more;
    assert!(protocol.contains(wanted), "{protocol:?}");
    front.set_protocol_features(wanted).unwrap();
    front.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
    front
}

/// Gives the guest's memory to a back end.
pub fn share_memory(front: &mut Frontend, guest: &Guest) -> vhost::Result<()> {
    front.set_mem_table(&[region(guest, 0, MEMORY_BYTES)]).map(drop)
}

/// A part of the guest's memory, as a region of its own.
pub fn region(guest: &Guest, start: u64, memory_size: u64) -> VhostUserMemoryRegionInfo {
    VhostUserMemoryRegionInfo {
        guest_phys_addr: start,
        memory_size,
        userspace_addr: USER_BASE + start,
        mmap_offset: start,
        mmap_handle: guest.file.as_raw_fd(),
    }
}

/// In-flight memory as a front end keeps it while no back end lives.
pub struct Inflight {
    /// Its layout.
    pub message: VhostUserInflight,
    /// The shared memory.
    pub file: File,
}

impl Inflight {
    /// New memory from the back end, and at once in use, as QEMU does it.
    pub fn get(front: &mut Frontend, num_queues: u16) -> Self {
        Self::get_for(front, num_queues, QUEUE_SIZE)
    }

    /// The same for a queue size, which need not be that of the rings.
    pub fn get_for(front: &mut Frontend, num_queues: u16, queue_size: u16) -> Self {
        let (mut message, file) =
            front.get_inflight_fd(&VhostUserInflight::new(0, 0, num_queues, queue_size)).unwrap();
        // QEMU does not look at what it is answered here.
        message.num_queues = num_queues;
        message.queue_size = queue_size;
        let inflight = Self { message, file };
        inflight.set(front).unwrap();
        inflight
    }

    /// Gives it to a back end.
    pub fn set(&self, front: &mut Frontend) -> vhost::Result<()> {
        front.set_inflight_fd(&self.message, self.file.as_raw_fd())
    }
}

/// Reads the configuration space.
pub fn config(front: &mut Frontend, offset: u32, len: u32) -> vhost::Result<Vec<u8>> {
    let buffer = vec![0; usize::try_from(len).unwrap()];
    let read = front.get_config(offset, len, VhostUserConfigFlags::WRITABLE, &buffer);
    read.map(|(_, payload)| payload)
}

/// One started ring.
pub struct Ring<'a> {
    guest: &'a Guest,
    /// The number of the queue.
    pub index: usize,
    base: u64,
    size: u16,
    descriptors: u64,
    avail: u64,
    used: u64,
    /// Notifies the device.
    pub kick: EventFd,
    /// Interrupts the driver.
    pub call: EventFd,
    next_slot: u16,
    seen_used: u16,
    kicked_idx: u16,
    event_idx: bool,
    /// Whether the device is told to log its writes to the used ring.
    pub logged: bool,
}

impl<'a> Ring<'a> {
    /// Starts ring `index` from scratch.
    pub fn start(front: &mut Frontend, guest: &'a Guest, index: usize, features: u64) -> Self {
        Self::start_sized(front, guest, index, features, QUEUE_SIZE)
    }

    /// The same with another number of entries.
    pub fn start_sized(
        front: &mut Frontend,
        guest: &'a Guest,
        index: usize,
        features: u64,
        size: u16,
    ) -> Self {
        let mut ring = Self::new(guest, index, features, size);
        ring.restart(front, 0);
        ring
    }

    /// An empty ring that no back end knows yet.
    pub fn new(guest: &'a Guest, index: usize, features: u64, size: u16) -> Self {
        let base = index as u64 * RING_BYTES;
        guest.put_bytes(base, &vec![0; usize::try_from(TABLES).unwrap()]);
        let long = LONG_RINGS + base;
        let (descriptors, avail, used) = if size <= QUEUE_SIZE {
            (base, base + AVAIL, base + USED)
        } else {
            (long, long + LONG_AVAIL, long + LONG_USED)
        };
        if size > QUEUE_SIZE {
            guest.put_bytes(long, &vec![0; usize::try_from(RING_BYTES).unwrap()]);
        }
        Self {
            guest,
            index,
            base,
            size,
            descriptors,
            avail,
            used,
            kick: EventFd::new(EFD_NONBLOCK).unwrap(),
            call: EventFd::new(EFD_NONBLOCK).unwrap(),
            next_slot: 0,
            seen_used: 0,
            kicked_idx: 0,
            event_idx: features & EVENT_IDX != 0,
            logged: false,
        }
    }

    /// Starts the ring again where it was, as after a reconnect.
    pub fn restart(&mut self, front: &mut Frontend, avail_base: u16) {
        self.restart_disabled(front, avail_base);
        front.set_vring_enable(self.index, true).unwrap();
    }

    /// The same, but the ring is not enabled yet.
    pub fn restart_disabled(&mut self, front: &mut Frontend, avail_base: u16) {
        front.set_vring_num(self.index, self.size).unwrap();
        self.say_addresses(front);
        front.set_vring_base(self.index, avail_base).unwrap();
        front.set_vring_call(self.index, &self.call).unwrap();
        front.set_vring_kick(self.index, &self.kick).unwrap();
    }

    /// Says where the ring is, and whether it is logged: once more for a ring that runs, as a front
    /// end does when a migration starts.
    pub fn say_addresses(&self, front: &mut Frontend) {
        let config = VringConfigData {
            queue_max_size: self.size,
            queue_size: self.size,
            flags: u32::from(self.logged),
            desc_table_addr: USER_BASE + self.descriptors,
            used_ring_addr: USER_BASE + self.used,
            avail_ring_addr: USER_BASE + self.avail,
            log_addr: self.logged.then_some(self.used),
        };
        front.set_vring_addr(self.index, &config).unwrap();
    }

    /// The next request goes to this slot, 0 to 15; nothing may be in flight there.
    pub fn choose_slot(&mut self, slot: u16) {
        assert!(slot < SLOTS);
        self.next_slot = slot;
    }

    /// The next entry of the used ring (head, bytes), if there is one.
    pub fn poll_used(&mut self) -> Option<(u32, u32)> {
        let none = self.used_idx() == self.seen_used;
        if none { None } else { Some(self.wait_used()) }
    }

    /// Guest-physical address of the ring's descriptors, from which everything else of it has a
    /// fixed distance.
    pub fn base(&self) -> u64 {
        self.base
    }

    /// Guest-physical address of this ring's data area.
    pub fn data(&self) -> u64 {
        self.base + DATA
    }

    /// The head of a slot's chains: the slots are spread over the ring.
    pub fn head(&self, slot: u16) -> u16 {
        slot * (self.size / SLOTS)
    }

    /// Puts a chain of (address, bytes, flags) into the ring, directly from the descriptor of its
    /// slot on or through an indirect table; returns the head.
    pub fn push_chain(&mut self, chain: &[(u64, u32, u16)], indirect: bool) -> u16 {
        let slot = self.next_slot;
        self.next_slot = (self.next_slot + 1) % SLOTS;
        let head = self.head(slot);
        let table =
            if indirect { self.base + TABLES + u64::from(slot) * 0x400 } else { self.descriptors };
        let first = if indirect { 0 } else { head };
        for (i, (at, len, flags)) in chain.iter().enumerate() {
            let i = u16::try_from(i).unwrap();
            let last = usize::from(i) + 1 == chain.len();
            let flags = if last { *flags } else { *flags | NEXT };
            let raw = RawDescriptor::from(Descriptor::new(*at, *len, flags, first + i + 1));
            self.guest.put(table + u64::from(first + i) * 16, raw);
        }
        if indirect {
            let len = u32::try_from(chain.len()).unwrap() * 16;
            self.guest.put(
                self.descriptors + u64::from(head) * 16,
                RawDescriptor::from(Descriptor::new(table, len, INDIRECT, 0)),
            );
        }
        self.publish(head);
        head
    }

    /// Makes a head available.
    pub fn publish(&self, head: u16) {
        let idx: u16 = self.guest.get(self.avail + 2);
        self.guest.put(self.avail + 4 + u64::from(idx % self.size) * 2, head);
        self.set_avail_idx(idx.wrapping_add(1));
    }

    /// Stores the index of the available ring.
    pub fn set_avail_idx(&self, idx: u16) {
        self.guest.memory.store(idx, GuestAddress(self.avail + 2), Ordering::SeqCst).unwrap();
    }

    /// Notifies the device, whether or not it asked for that.
    pub fn kick(&self) {
        self.kick.write(1).unwrap();
    }

    /// Loads the index of the used ring.
    pub fn used_idx(&self) -> u16 {
        self.guest.memory.load(GuestAddress(self.used + 2), Ordering::SeqCst).unwrap()
    }

    /// Kicks only if the device asked for it since the last call, as real drivers do (virtio 1.2,
    /// 2.7.13.3).
    pub fn kick_if_wanted(&mut self) {
        let new: u16 = self.guest.get(self.avail + 2);
        std::sync::atomic::fence(Ordering::SeqCst);
        let wanted = if self.event_idx {
            let event: u16 = self.guest.get(self.used + 4 + u64::from(self.size) * 8);
            new.wrapping_sub(event).wrapping_sub(1) < new.wrapping_sub(self.kicked_idx)
        } else {
            self.guest.get::<u16>(self.used) & 1 == 0
        };
        self.kicked_idx = new;
        if wanted {
            self.kick();
        }
    }

    /// The next entry of the used ring (head, bytes); waits for interrupts.
    pub fn wait_used(&mut self) -> (u32, u32) {
        let deadline = ogee_common::clock::now() + WATCHDOG;
        let poll = PollContext::<u32>::new().unwrap();
        poll.add(&self.call, 0).unwrap();
        while self.used_idx() == self.seen_used {
            if self.event_idx {
                self.guest
                    .memory
                    .store(self.seen_used, self.used_event_at(), Ordering::SeqCst)
                    .unwrap();
                if self.used_idx() != self.seen_used {
                    break;
                }
            }
            let left = deadline.saturating_duration_since(ogee_common::clock::now());
            assert!(!left.is_zero(), "ring {}: no answer in time", self.index);
            let _timed_out = poll.wait_timeout(left).unwrap();
            let _spurious = self.call.read();
        }
        let at = self.used + 4 + u64::from(self.seen_used % self.size) * 8;
        self.seen_used = self.seen_used.wrapping_add(1);
        (self.guest.get(at), self.guest.get(at + 4))
    }

    fn used_event_at(&self) -> GuestAddress {
        GuestAddress(self.avail + 4 + u64::from(self.size) * 2)
    }

    /// Writes a header and returns (its address, the address of the status) of a slot.
    pub fn header(&self, kind: u32, sector: u64) -> (u64, u64) {
        let at = self.base + HEADERS + u64::from(self.next_slot) * 64;
        self.guest.put(at, kind.to_le());
        self.guest.put(at + 4, 0_u32);
        self.guest.put(at + 8, sector.to_le());
        self.guest.put(at + 32, UNANSWERED);
        (at, at + 32)
    }

    /// One request to its end: status and bytes reported.
    pub fn call(
        &mut self,
        kind: u32,
        sector: u64,
        data: &[(u64, u32, u16)],
        indirect: bool,
    ) -> (u8, u32) {
        let (status, head) = self.submit(kind, sector, data, indirect);
        self.kick_if_wanted();
        let (used, len) = self.wait_used();
        assert_eq!(used, u32::from(head));
        (self.guest.get(status), len)
    }

    /// Puts a request into the ring without a kick; returns (address of the status, head).
    pub fn submit(
        &mut self,
        kind: u32,
        sector: u64,
        data: &[(u64, u32, u16)],
        indirect: bool,
    ) -> (u64, u16) {
        let (header, status) = self.header(kind, sector);
        let mut chain = vec![(header, 16, 0)];
        chain.extend_from_slice(data);
        chain.push((status, 1, WRITE));
        (status, self.push_chain(&chain, indirect))
    }
}
