//! Exports and imports a handler's state for a hand-over.
//!
//! The old daemon exports while its protocol thread waits and its rings are paused. The new
//! daemon imports before its protocol thread starts. Invariants: imported state is validated like
//! front-end input; a handler is unusable after a failed import; no ring runs and no interrupt is
//! sent before [`Handler::start_rings`].

use super::{Handler, Mapping, QueueFiles, refused};
use crate::backend::KnownArrival;
use crate::limits::VHOST_QUEUE_SIZE_MAX;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use vhost::vhost_user::message::{VhostUserInflight, VhostUserLog, VhostUserMemoryRegion};
use vhost::vhost_user::{Error, Result, VhostUserBackendReqHandlerMut};
use vhost_user_backend::VringT;
use virtio_queue::QueueT;
use vm_memory::{GuestAddress, GuestAddressSpace, GuestMemoryBackend, MmapRegion};

/// The file descriptors that accompany an exported state. Each `usize` field below is an index into
/// this list.
#[derive(Debug, Default)]
pub(crate) struct Files(pub(crate) Vec<OwnedFd>);

impl Files {
    pub(crate) fn put(&mut self, file: impl AsFd) -> io::Result<usize> {
        self.0.push(file.as_fd().try_clone_to_owned()?);
        Ok(self.0.len() - 1)
    }

    pub(crate) fn get<T: From<OwnedFd>>(&self, index: usize) -> Result<T> {
        let file = self.0.get(index).ok_or(Error::InvalidParam)?;
        file.try_clone().map(T::from).map_err(Error::ReqHandlerError)
    }
}

/// A part of a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SharedMemory {
    size: u64,
    offset: u64,
    file: usize,
}

impl SharedMemory {
    pub(crate) fn of(mapping: &MmapRegion, files: &mut Files) -> io::Result<Self> {
        let at = mapping.file_offset().ok_or(io::ErrorKind::NotFound)?;
        Ok(Self { size: mapping.size() as u64, offset: at.start(), file: files.put(at.file())? })
    }
}

/// A region of guest memory with its guest-physical and front-end addresses.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct RegionState {
    guest: u64,
    user: u64,
    memory: SharedMemory,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct InflightState {
    pub(crate) memory: SharedMemory,
    pub(crate) num_queues: u16,
    pub(crate) queue_size: u16,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct QueueState {
    size: u16,
    next_avail: u16,
    descriptors: u64,
    available: u64,
    used: u64,
    used_in_log: Option<u64>,
    ready: bool,
    enabled: bool,
    kick: Option<usize>,
    call: Option<usize>,
    err: Option<usize>,
}

/// A front end's negotiated state and ring positions. The next version of Ogee reads this during a
/// live upgrade, so the format must stay compatible.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FrontEndState {
    pub(crate) stream: usize,
    pub(crate) channel: Option<usize>,
    pub(crate) features: u64,
    pub(crate) protocol_features: u64,
    owned: bool,
    writeback: bool,
    arrival: KnownArrival,
    created_device: Option<bool>,
    regions: Vec<RegionState>,
    inflight: Option<InflightState>,
    log: Option<SharedMemory>,
    queues: Vec<QueueState>,
}

impl Handler {
    /// Exports the negotiated state and the ring positions.
    pub(crate) fn state(
        &self,
        stream: usize,
        channel: Option<usize>,
        files: &mut Files,
    ) -> io::Result<FrontEndState> {
        Ok(FrontEndState {
            stream,
            channel,
            features: self.acked_features,
            protocol_features: self.protocol_features,
            owned: self.owned,
            writeback: self.backend.config.has_writeback(),
            arrival: self.backend.known_arrival(),
            created_device: self.backend.created_device.get().copied(),
            regions: self.region_states(files)?,
            inflight: self.inflight.as_ref().map(|area| area.export(files)).transpose()?,
            log: self.log.as_ref().map(|log| log.export(files)).transpose()?,
            queues: (0..self.backend.queues.len())
                .map(|index| self.queue_state(index, files))
                .collect::<io::Result<_>>()?,
        })
    }

    fn region_states(&self, files: &mut Files) -> io::Result<Vec<RegionState>> {
        let memory = self.backend.memory.memory();
        let state = |&Mapping { user, guest, .. }| {
            let region = memory.find_region(GuestAddress(guest)).ok_or(io::ErrorKind::NotFound)?;
            Ok(RegionState { guest, user, memory: SharedMemory::of(region, files)? })
        };
        self.mappings.iter().map(state).collect()
    }

    fn queue_state(&self, index: usize, files: &mut Files) -> io::Result<QueueState> {
        let mut put = |file: Option<&File>| file.map(|file| files.put(file)).transpose();
        let queue = &self.backend.queues[index];
        let events = &self.files[index];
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
            kick: put(events.kick.as_ref())?,
            call: put(events.call.as_ref())?,
            err: put(events.err.as_ref())?,
        })
    }

    /// Imports another handler's state and returns the rings that were running, for
    /// [`Handler::start_rings`]. The caller must first set the features through the `vhost` crate,
    /// which also tracks them.
    pub(crate) fn adopt(&mut self, state: &FrontEndState, files: &Files) -> Result<Vec<usize>> {
        if state.features != self.acked_features || state.queues.len() > self.backend.queues.len() {
            return Err(Error::InvalidParam);
        }
        if state.owned {
            self.set_owner()?;
        }
        self.backend.config.adopt_writeback(state.writeback);
        self.backend.adopt_arrival(state.arrival);
        if let Some(created) = state.created_device {
            self.backend.created_device.get_or_init(|| created);
        }
        self.adopt_memory(&state.regions, files)?;
        if let Some(InflightState { ref memory, num_queues, queue_size }) = state.inflight {
            let message =
                VhostUserInflight::new(memory.size, memory.offset, num_queues, queue_size);
            self.set_inflight_fd(&message, files.get(memory.file)?)?;
        }
        if let Some(SharedMemory { size, offset, file }) = state.log {
            self.map_log(&VhostUserLog::new(size, offset), files.get(file)?)?;
        }
        let mut started = Vec::new();
        for (index, queue) in state.queues.iter().enumerate() {
            if queue.ready {
                started.push(index);
            }
            self.adopt_queue(index, queue, files)?;
        }
        self.apply_logs();
        Ok(started)
    }

    fn adopt_memory(&mut self, regions: &[RegionState], files: &Files) -> Result<()> {
        let region = |RegionState { guest, user, memory }: &RegionState| {
            let region = VhostUserMemoryRegion::new(*guest, memory.size, *user, memory.offset);
            Ok((region, files.get::<File>(memory.file)?))
        };
        let (regions, files): (Vec<_>, Vec<_>) =
            regions.iter().map(region).collect::<Result<_>>()?;
        if !regions.is_empty() {
            self.set_mem_table(&regions, files, None)?;
        }
        Ok(())
    }

    fn adopt_queue(&mut self, index: usize, state: &QueueState, files: &Files) -> Result<()> {
        if !state.size.is_power_of_two()
            || state.size > VHOST_QUEUE_SIZE_MAX
            || (state.ready && state.kick.is_none())
        {
            return Err(Error::InvalidParam);
        }
        let get = |file: Option<usize>| file.map(|file| files.get::<File>(file)).transpose();
        self.files[index] =
            QueueFiles { kick: get(state.kick)?, call: get(state.call)?, err: get(state.err)? };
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
        vring.set_kick(get(state.kick)?);
        vring.set_call(get(state.call)?);
        vring.set_err(get(state.err)?);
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
