//! Handles the front end's messages. The `vhost` crate decodes each one and calls this handler.
//!
//! Each connection has one handler, called only by its protocol thread. The handler translates
//! front-end addresses, owns the in-flight memory and configures rings. The back end runs and stops
//! them. We use vhost-user-backend's rings but not its handler, which rejects the in-flight
//! messages and cannot be extended (docs/adr/0011-in-flight-requests.md).
//!
//! Invariants: all front-end input (indices, addresses, sizes, descriptors) is checked before use;
//! an error ends the connection or is reported to the front end, and changes nothing else; a
//! running ring is drained before its addresses, size or kick change. The dirty log may change
//! while rings run, and the change takes effect before the reply is sent. Not supported: packed
//! rings, post-copy, device state, GPU and shared objects.

pub(crate) mod state;

use crate::backend::{Backend, Queue};
use crate::config_space::offered_features;
use crate::dirty_log::{DirtyLog, QueueLog};
use crate::inflight::InflightArea;
use crate::limits::{VHOST_MEMORY_REGIONS_MAX, VHOST_QUEUE_SIZE_MAX};
use crate::memory_guard::huge_page_bytes;
use crate::refusal::FrontEndRefusal;
use ogee_client::BlockDevice;
use std::error::Error as StdError;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use vhost::VhostUserMemoryRegionBase;
use vhost::vhost_user::message::{
    VhostTransferStateDirection, VhostTransferStatePhase, VhostUserConfigFlags, VhostUserInflight,
    VhostUserLog, VhostUserMemoryRegion, VhostUserProtocolFeatures, VhostUserShMemConfig,
    VhostUserSharedMsg, VhostUserSingleMemoryRegion, VhostUserVirtioFeatures,
    VhostUserVringAddrFlags, VhostUserVringState,
};
use vhost::vhost_user::{Error, GpuBackend, Result, VhostUserBackendReqHandlerMut};
use vhost_user_backend::VringT;
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;
use virtio_queue::QueueT;
use vm_memory::{
    GuestAddress, GuestAddressSpace, GuestMemoryMmap, GuestMemoryRegion, GuestRegionMmap,
};

/// Maps a memory region's front-end address to its guest-physical address.
#[derive(Debug, Clone, Copy)]
struct Mapping {
    user: u64,
    guest: u64,
    len: u64,
}

/// Duplicates of a queue's descriptors, for a hand-over. The vring does not expose its own.
#[derive(Debug, Default)]
struct QueueFiles {
    kick: Option<File>,
    call: Option<File>,
    err: Option<File>,
}

/// The handler of one connection. The channel to the front end is not here: see `channel.rs`.
pub(crate) struct Handler {
    backend: Arc<Backend>,
    owned: bool,
    acked_features: u64,
    /// The negotiated protocol features. Only the `vhost` crate acts on them; this copy is passed
    /// to the new daemon in a live upgrade.
    protocol_features: u64,
    mappings: Vec<Mapping>,
    inflight: Option<InflightArea>,
    log: Option<Arc<DirtyLog>>,
    /// Each used ring's address in the dirty log, if its writes are logged.
    used_in_log: Vec<Option<GuestAddress>>,
    files: Vec<QueueFiles>,
}

fn copy(file: Option<&File>) -> Result<Option<File>> {
    file.map(File::try_clone).transpose().map_err(Error::ReqHandlerError)
}

/// Wraps an error in the `vhost` crate's error type.
pub(crate) fn refused(error: impl Into<Box<dyn StdError + Send + Sync>>) -> Error {
    Error::ReqHandlerError(io::Error::other(error))
}

impl Handler {
    pub(crate) fn new(backend: Arc<Backend>) -> Self {
        let used_in_log = vec![None; backend.queues.len()];
        let files = backend.queues.iter().map(|_| QueueFiles::default()).collect();
        Self {
            backend,
            owned: false,
            acked_features: 0,
            protocol_features: 0,
            mappings: Vec::new(),
            inflight: None,
            log: None,
            used_in_log,
            files,
        }
    }

    fn queue(&self, index: u32) -> Result<(usize, &Queue)> {
        let index = usize::try_from(index).map_err(|_| Error::InvalidParam)?;
        let offered = self.backend.queues.len();
        Ok((index, self.backend.queues.get(index).ok_or(FrontEndRefusal::Queues { offered })?))
    }

    /// Translates a front-end address to a guest-physical address.
    fn translate(&self, user: u64) -> Result<u64> {
        let within = |m: &&Mapping| user >= m.user && user - m.user < m.len;
        let mapping = self.mappings.iter().find(within).ok_or(FrontEndRefusal::Unshared)?;
        mapping.guest.checked_add(user - mapping.user).ok_or(Error::InvalidParam)
    }

    /// Stops the ring if it is running, so that it can be reconfigured.
    fn settle(&self, index: usize, queue: &Queue) -> Result<()> {
        if queue.is_started() {
            self.backend.stop_ring(index, queue)?;
        }
        Ok(())
    }

    /// Passes the current dirty log to a queue's loop and waits until the loop uses it.
    fn apply_log(&self, index: usize, queue: &Queue) {
        let wanted = self.acked_features & VhostUserVirtioFeatures::LOG_ALL.bits() != 0;
        let log = self.log.as_ref().filter(|_| wanted);
        let used = self.used_in_log.get(index).copied().flatten();
        queue.phase.set_log(log.map(|log| QueueLog { log: Arc::clone(log), used }));
    }

    fn apply_logs(&self) {
        for (index, queue) in self.backend.queues.iter().enumerate() {
            self.apply_log(index, queue);
        }
    }

    /// Maps a new dirty log. The queues use it after [`Handler::apply_logs`].
    fn map_log(&mut self, log: &VhostUserLog, file: File) -> Result<()> {
        let log = DirtyLog::map(log, file).map_err(FrontEndRefusal::DirtyLog)?;
        log.check_covers(&self.backend.memory.memory()).map_err(FrontEndRefusal::DirtyLog)?;
        self.log = Some(Arc::new(log));
        Ok(())
    }

    /// Whether the ring runs with these addresses.
    fn runs_at(queue: &Queue, addresses: (u64, u64, u64)) -> bool {
        let ring = queue.vring.get_ref();
        let queue = ring.get_queue();
        queue.ready() && (queue.desc_table(), queue.avail_ring(), queue.used_ring()) == addresses
    }

    fn region(
        &self,
        region: &VhostUserMemoryRegion,
        file: File,
    ) -> Result<(Arc<GuestRegionMmap>, Mapping)> {
        // Reject a region that ends inside a huge page, because its mapping could neither be
        // replaced after a fault nor unmapped.
        let huge_page = huge_page_bytes(&file).map_err(Error::ReqHandlerError)?;
        if huge_page.is_some_and(|bytes| !region.memory_size.is_multiple_of(bytes)) {
            return Err(FrontEndRefusal::PartialHugePage.into());
        }
        // Only regular files have a length to check.
        let about = file.metadata().map_err(Error::ReqHandlerError)?;
        let end = region.mmap_offset.checked_add(region.memory_size).ok_or(Error::InvalidParam)?;
        if about.is_file() && end > about.len() {
            return Err(FrontEndRefusal::MemoryShort { file_len: about.len(), needed: end }.into());
        }
        let user = region.user_addr;
        let guest = region.guest_phys_addr;
        let len = region.memory_size;
        let mapping = Arc::new(region.mmap_region(file).map_err(FrontEndRefusal::MemoryMap)?);
        self.backend.memory_guard.watch(&mapping);
        let mapped = GuestRegionMmap::with_arc(mapping, GuestAddress(guest));
        Ok((Arc::new(mapped.ok_or(Error::InvalidParam)?), Mapping { user, guest, len }))
    }

    fn replace_memory(&mut self, memory: GuestMemoryMmap) -> Result<()> {
        if let Some(Err(error)) = self.log.as_ref().map(|log| log.check_covers(&memory)) {
            // The dirty log is too small for the new memory. That is an error while rings run,
            // because their writes would go unlogged. If all rings are stopped, drop the log: the
            // front end sends a new one before it starts them.
            if self.backend.queues.iter().any(Queue::is_started) {
                return Err(FrontEndRefusal::DirtyLog(error).into());
            }
            self.log = None;
            self.apply_logs();
        }
        // Replacing the memory is safe for requests in flight, because each keeps a reference to
        // the mapping that it was parsed with.
        self.backend.memory.lock().map_err(|_| Error::BackendInternalError)?.replace(memory);
        Ok(())
    }
}

impl VhostUserBackendReqHandlerMut for Handler {
    fn set_owner(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.owned, true) {
            return Err(Error::InvalidOperation("already claimed"));
        }
        Ok(())
    }

    fn reset_owner(&mut self) -> Result<()> {
        self.owned = false;
        self.acked_features = 0;
        self.log = None;
        self.apply_logs();
        Ok(())
    }

    fn reset_device(&mut self) -> Result<()> {
        for (index, queue) in self.backend.queues.iter().enumerate() {
            self.backend.disable_ring(index, queue)?;
            self.settle(index, queue)?;
        }
        self.acked_features = 0;
        self.log = None;
        self.apply_logs();
        Ok(())
    }

    fn get_features(&mut self) -> Result<u64> {
        Ok(offered_features(&self.backend.device.info()))
    }

    fn set_features(&mut self, features: u64) -> Result<()> {
        let bits = features & !offered_features(&self.backend.device.info());
        if bits != 0 {
            return Err(FrontEndRefusal::Features { bits }.into());
        }
        self.acked_features = features;
        // The front end first passes the dirty log with SET_LOG_BASE, and then sets the feature
        // LOG_ALL to start logging. Clearing the feature ends logging, so drop the log.
        if features & VhostUserVirtioFeatures::LOG_ALL.bits() == 0 {
            self.log = None;
        }
        self.apply_logs();
        for queue in &self.backend.queues {
            queue.vring.set_queue_event_idx(features & 1 << VIRTIO_RING_F_EVENT_IDX != 0);
            // Without protocol features there is no message that enables rings ("Ring states" of
            // the specification).
            if features & VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits() == 0 {
                self.backend.enable_ring(queue);
            }
        }
        Ok(())
    }

    fn set_mem_table(
        &mut self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        _postcopy_listening: Option<bool>,
    ) -> Result<Option<Vec<VhostUserMemoryRegionBase>>> {
        let pairs = regions.iter().zip(files).map(|(region, file)| self.region(region, file));
        let (mut mapped, mappings): (Vec<_>, Vec<_>) = pairs.collect::<Result<_>>()?;
        // A front end may list regions in any order.
        mapped.sort_by_key(|region| region.start_addr());
        self.replace_memory(GuestMemoryMmap::from_arc_regions(mapped).map_err(refused)?)?;
        self.mappings = mappings;
        Ok(None)
    }

    fn set_vring_num(&mut self, index: u32, num: u32) -> Result<()> {
        let (index, queue) = self.queue(index)?;
        let fits = |num: &u16| num.is_power_of_two() && *num <= VHOST_QUEUE_SIZE_MAX;
        let num = u16::try_from(num).ok().filter(fits).ok_or(Error::InvalidParam)?;
        self.settle(index, queue)?;
        queue.vring.set_queue_size(num);
        Ok(())
    }

    fn set_vring_addr(
        &mut self,
        index: u32,
        flags: VhostUserVringAddrFlags,
        descriptor: u64,
        used: u64,
        available: u64,
        log: u64,
    ) -> Result<()> {
        let (position, _) = self.queue(index)?;
        let descriptor = self.translate(descriptor)?;
        let available = self.translate(available)?;
        let used = self.translate(used)?;
        let logged = flags.contains(VhostUserVringAddrFlags::VHOST_VRING_F_LOG);
        self.used_in_log[position] = logged.then_some(GuestAddress(log));
        let (index, queue) = self.queue(index)?;
        // Migration uses this message to turn logging on or off for a running ring.
        if Self::runs_at(queue, (descriptor, available, used)) {
            self.apply_log(index, queue);
            return Ok(());
        }
        self.settle(index, queue)?;
        self.apply_log(index, queue);
        queue.vring.set_queue_info(descriptor, available, used).map_err(refused)?;
        // SET_VRING_BASE carries only the available index. Read the used index from guest memory.
        let idx = queue.vring.queue_used_idx().map_err(refused)?;
        queue.vring.set_queue_next_used(idx);
        Ok(())
    }

    fn set_vring_base(&mut self, index: u32, base: u32) -> Result<()> {
        let (index, queue) = self.queue(index)?;
        let base = u16::try_from(base).map_err(|_| Error::InvalidParam)?;
        self.settle(index, queue)?;
        queue.vring.set_queue_next_avail(base);
        Ok(())
    }

    fn get_vring_base(&mut self, index: u32) -> Result<VhostUserVringState> {
        let (position, queue) = self.queue(index)?;
        self.backend.stop_ring(position, queue)?;
        let next_avail = queue.vring.queue_next_avail();
        queue.vring.set_kick(None);
        queue.vring.set_call(None);
        self.files[position].kick = None;
        self.files[position].call = None;
        Ok(VhostUserVringState::new(index, u32::from(next_avail)))
    }

    fn set_vring_kick(&mut self, index: u8, file: Option<File>) -> Result<()> {
        let (index, queue) = self.queue(u32::from(index))?;
        self.settle(index, queue)?;
        let starts = file.is_some();
        let again = copy(file.as_ref())?;
        queue.vring.set_kick(file);
        if starts {
            let record = self.inflight.as_ref().and_then(|area| area.record(index));
            self.backend.start_ring(queue, record);
        } else {
            // A missing kick descriptor asks us to poll the ring, which is not supported.
            self.backend.report(&FrontEndRefusal::Kick(None));
        }
        self.files[index].kick = again;
        Ok(())
    }

    fn set_vring_call(&mut self, index: u8, file: Option<File>) -> Result<()> {
        let (index, queue) = self.queue(u32::from(index))?;
        let again = copy(file.as_ref())?;
        queue.vring.set_call(file);
        // Always send an interrupt, because one may have been lost when a back end died, or sent to
        // the old descriptor.
        if let Err(error) = queue.vring.signal_used_queue() {
            tracing::debug!(target: "controlpath", %error, "interrupt not sent");
        }
        self.files[index].call = again;
        Ok(())
    }

    fn set_vring_err(&mut self, index: u8, file: Option<File>) -> Result<()> {
        let (index, queue) = self.queue(u32::from(index))?;
        let again = copy(file.as_ref())?;
        queue.vring.set_err(file);
        self.files[index].err = again;
        Ok(())
    }

    fn get_protocol_features(&mut self) -> Result<VhostUserProtocolFeatures> {
        Ok(VhostUserProtocolFeatures::CONFIG
            | VhostUserProtocolFeatures::MQ
            | VhostUserProtocolFeatures::REPLY_ACK
            | VhostUserProtocolFeatures::CONFIGURE_MEM_SLOTS
            | VhostUserProtocolFeatures::BACKEND_REQ
            | VhostUserProtocolFeatures::LOG_SHMFD
            | VhostUserProtocolFeatures::INFLIGHT_SHMFD)
    }

    fn set_protocol_features(&mut self, features: u64) -> Result<()> {
        self.protocol_features = features;
        Ok(())
    }

    fn get_queue_num(&mut self) -> Result<u64> {
        Ok(self.backend.queues.len() as u64)
    }

    fn set_vring_enable(&mut self, index: u32, enable: bool) -> Result<()> {
        let needed = VhostUserVirtioFeatures::PROTOCOL_FEATURES;
        if self.acked_features & needed.bits() == 0 {
            return Err(Error::InactiveFeature(needed));
        }
        let (index, queue) = self.queue(index)?;
        if !enable {
            return self.backend.disable_ring(index, queue);
        }
        self.backend.enable_ring(queue);
        Ok(())
    }

    fn get_config(
        &mut self,
        offset: u32,
        size: u32,
        _flags: VhostUserConfigFlags,
    ) -> Result<Vec<u8>> {
        self.backend.is_new.store(true, Ordering::Release);
        self.backend.created_device.get_or_init(|| true);
        let bytes = self.backend.config.read(&self.backend.device.info(), offset, size);
        if bytes.is_empty() {
            self.backend.report(&FrontEndRefusal::ConfigRead { offset, size });
        }
        Ok(bytes)
    }

    fn set_config(&mut self, offset: u32, buf: &[u8], _flags: VhostUserConfigFlags) -> Result<()> {
        self.backend.config.write(offset, buf).map_err(refused)
    }

    fn get_inflight_fd(
        &mut self,
        inflight: &VhostUserInflight,
    ) -> Result<(VhostUserInflight, File)> {
        self.backend.is_new.store(true, Ordering::Release);
        InflightArea::create(inflight.num_queues, inflight.queue_size, self.backend.identity)
            .map_err(|error| FrontEndRefusal::Inflight(error).into())
    }

    fn set_inflight_fd(&mut self, inflight: &VhostUserInflight, file: File) -> Result<()> {
        let area = InflightArea::map(inflight, file, self.backend.identity);
        self.inflight = Some(area.map_err(FrontEndRefusal::Inflight)?);
        Ok(())
    }

    fn get_max_mem_slots(&mut self) -> Result<u64> {
        Ok(VHOST_MEMORY_REGIONS_MAX as u64)
    }

    fn add_mem_region(
        &mut self,
        region: &VhostUserSingleMemoryRegion,
        file: File,
        _postcopy_listening: Option<bool>,
    ) -> Result<Option<VhostUserMemoryRegionBase>> {
        if self.mappings.len() >= VHOST_MEMORY_REGIONS_MAX {
            return Err(Error::InvalidParam);
        }
        let (mapped, mapping) = self.region(region, file)?;
        let memory = self.backend.memory.memory().insert_region(mapped).map_err(refused)?;
        self.replace_memory(memory)?;
        self.mappings.push(mapping);
        Ok(None)
    }

    fn remove_mem_region(&mut self, region: &VhostUserSingleMemoryRegion) -> Result<()> {
        let start = GuestAddress(region.guest_phys_addr);
        let removed = self.backend.memory.memory().remove_region(start, region.memory_size);
        let (memory, _) = removed.map_err(refused)?;
        self.replace_memory(memory)?;
        self.mappings.retain(|mapping| mapping.guest != region.guest_phys_addr);
        Ok(())
    }

    fn set_gpu_socket(&mut self, _gpu_backend: GpuBackend) -> Result<()> {
        Err(Error::InvalidOperation("no GPU"))
    }

    fn get_shared_object(&mut self, _uuid: VhostUserSharedMsg) -> Result<File> {
        Err(Error::InvalidOperation("no shared objects"))
    }

    fn set_device_state_fd(
        &mut self,
        _direction: VhostTransferStateDirection,
        _phase: VhostTransferStatePhase,
        _file: File,
    ) -> Result<Option<File>> {
        Err(Error::InvalidOperation("no device state"))
    }

    fn check_device_state(&mut self) -> Result<()> {
        Err(Error::InvalidOperation("no device state"))
    }

    fn get_shmem_config(&mut self) -> Result<VhostUserShMemConfig> {
        Err(Error::InvalidOperation("no shared memory regions"))
    }

    fn set_log_base(&mut self, log: &VhostUserLog, file: File) -> Result<()> {
        self.map_log(log, file)?;
        self.apply_logs();
        Ok(())
    }
}
