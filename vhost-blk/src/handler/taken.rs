//! Exports and imports a handler's state for a hand-over.
//!
//! The old daemon exports while its protocol thread is parked and its rings are paused. The new
//! daemon imports before its protocol thread starts. Invariants: imported state is validated like
//! front-end input; a handler is unusable after a failed import; no ring runs and no interrupt is
//! sent before [`Handler::start_rings`].

use super::{Handler, Mapping, QueueFiles, copy, refused};
use crate::dirty_log::DirtyLog;
use crate::handover::state::{FrontEndState, InflightState, QueueState, RegionState, SharedMemory};
use crate::inflight::InflightArea;
use crate::limits::VHOST_QUEUE_SIZE_MAX;
use vhost::vhost_user::message::{VhostUserInflight, VhostUserLog, VhostUserMemoryRegion};
use vhost::vhost_user::{Error, Result, VhostUserBackendReqHandlerMut};
use vhost_user_backend::VringT;
use virtio_queue::QueueT;
use vm_memory::{GuestAddress, GuestAddressSpace, GuestMemoryBackend, GuestMemoryRegion};

impl Handler {
    /// Exports the negotiated state and the ring positions. The caller adds the channel.
    pub(crate) fn state(&self) -> Result<FrontEndState> {
        self.backend.check_memory()?;
        let inflight = self.inflight.as_ref().map_or(Ok(None), InflightArea::export);
        let inflight = inflight.map_err(Error::ReqHandlerError)?;
        let log = self.log.as_deref().map_or(Ok(None), DirtyLog::export);
        let log = log.map_err(Error::ReqHandlerError)?;
        Ok(FrontEndState {
            features: self.acked_features,
            protocol_features: self.protocol_features,
            owned: self.owned,
            writeback: self.backend.config.has_writeback(),
            arrival: self.backend.known_arrival(),
            regions: self.region_states()?,
            inflight,
            log,
            channel: None,
            queues: (0..self.backend.queues.len())
                .map(|index| self.queue_state(index))
                .collect::<Result<_>>()?,
        })
    }

    fn region_states(&self) -> Result<Vec<RegionState>> {
        let memory = self.backend.memory.memory();
        let state = |mapping: &Mapping| -> Result<RegionState> {
            let Mapping { user, guest, len } = *mapping;
            let at =
                memory.find_region(GuestAddress(guest)).and_then(|region| region.file_offset());
            let at = at.ok_or(Error::BackendInternalError)?;
            let file = at.file().try_clone().map_err(Error::ReqHandlerError)?;
            let memory = SharedMemory { size: len, offset: at.start(), file };
            Ok(RegionState { guest, user, memory })
        };
        self.mappings.iter().map(state).collect()
    }

    fn queue_state(&self, index: usize) -> Result<QueueState> {
        let queue = &self.backend.queues[index];
        let files = &self.files[index];
        let ring = queue.vring.get_ref();
        let enabled = ring.is_enabled();
        let of = ring.get_queue();
        Ok(QueueState {
            size: of.size(),
            next_avail: of.next_avail(),
            descriptors: of.desc_table(),
            available: of.avail_ring(),
            used: of.used_ring(),
            used_in_log: self.used_in_log[index].map(|at| at.0),
            ready: of.ready(),
            enabled,
            kick: copy(files.kick.as_ref())?,
            call: copy(files.call.as_ref())?,
            err: copy(files.err.as_ref())?,
        })
    }

    /// Imports another handler's state and returns the rings that were running, for
    /// [`Handler::start_rings`]. The caller must first set the features through the `vhost` crate,
    /// which also tracks them.
    pub(crate) fn adopt(&mut self, state: FrontEndState) -> Result<Vec<usize>> {
        if state.features != self.acked_features || state.queues.len() > self.backend.queues.len() {
            return Err(Error::InvalidParam);
        }
        if state.owned {
            self.set_owner()?;
        }
        self.backend.config.adopt_writeback(state.writeback);
        self.backend.adopt_arrival(state.arrival);
        self.adopt_memory(state.regions)?;
        if let Some(InflightState { memory, num_queues, queue_size }) = state.inflight {
            let message =
                VhostUserInflight::new(memory.size, memory.offset, num_queues, queue_size);
            self.set_inflight_fd(&message, memory.file)?;
        }
        if let Some(SharedMemory { size, offset, file }) = state.log {
            self.map_log(&VhostUserLog::new(size, offset), file)?;
        }
        let mut started = Vec::new();
        for (index, queue) in state.queues.into_iter().enumerate() {
            if queue.ready {
                started.push(index);
            }
            self.adopt_queue(index, queue)?;
        }
        self.apply_logs();
        Ok(started)
    }

    fn adopt_memory(&mut self, regions: Vec<RegionState>) -> Result<()> {
        let region = |RegionState { guest, user, memory }| {
            (VhostUserMemoryRegion::new(guest, memory.size, user, memory.offset), memory.file)
        };
        let (regions, files): (Vec<_>, Vec<_>) = regions.into_iter().map(region).unzip();
        if !regions.is_empty() {
            self.set_mem_table(&regions, files, None)?;
        }
        Ok(())
    }

    fn adopt_queue(&mut self, index: usize, state: QueueState) -> Result<()> {
        if !state.size.is_power_of_two()
            || state.size > VHOST_QUEUE_SIZE_MAX
            || (state.ready && state.kick.is_none())
        {
            return Err(Error::InvalidParam);
        }
        self.files[index] = QueueFiles {
            kick: copy(state.kick.as_ref())?,
            call: copy(state.call.as_ref())?,
            err: copy(state.err.as_ref())?,
        };
        self.used_in_log[index] = state.used_in_log.map(GuestAddress);
        let queue = &self.backend.queues[index];
        let vring = &queue.vring;
        vring.set_queue_size(state.size);
        vring.set_queue_info(state.descriptors, state.available, state.used).map_err(refused)?;
        // Read the used index from guest memory, as for SET_VRING_ADDR. This also checks that a
        // running ring lies in guest memory.
        match vring.queue_used_idx().map_err(refused) {
            Ok(used) => vring.set_queue_next_used(used),
            Err(error) if state.ready => return Err(error),
            Err(_) => {}
        }
        vring.set_queue_next_avail(state.next_avail);
        vring.set_kick(state.kick);
        vring.set_call(state.call);
        vring.set_err(state.err);
        vring.set_enabled(state.enabled);
        Ok(())
    }

    /// Starts the rings. They first resubmit the old daemon's requests in flight, as after a crash
    /// (`resubmit.rs`).
    pub(crate) fn start_rings(&self, started: &[usize]) {
        for index in started {
            let record = self.inflight.as_ref().and_then(|area| area.record(*index));
            self.backend.start_ring(&self.backend.queues[*index], record);
        }
    }
}
