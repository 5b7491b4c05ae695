//! The state that a hand-over transfers, and its encoding: the listening sockets, the lock on
//! them, and the front end's state.
//!
//! Numbers are little-endian. Descriptors are sent separately from the bytes, in field order. `?`
//! is a presence byte: 1 if the field follows, 0 if not.
//!
//! | field | bytes |
//! | --- | --- |
//! | listening socket, listening socket for the next hand-over | 2 descriptors |
//! | lock | ?, descriptor |
//! | front end | ?, then all that follows |
//! | connection | descriptor |
//! | features, protocol features | 8, 8 |
//! | owned, write cache, arrival (0 unknown, 1 new, 2 used) | 1, 1, 1 |
//! | number of memory regions; each: guest address, front end's address, length, offset in its file | 2; 32, descriptor |
//! | in-flight memory: length, offset, queues, entries | ?, 8, 8, 2, 2, descriptor |
//! | dirty log: length, offset | ?, 8, 8, descriptor |
//! | channel for our own requests | ?, descriptor |
//! | number of queues; each: size, next available index, descriptor table, available ring, used ring (guest addresses) | 2; 2, 2, 8, 8, 8 |
//! | used ring in the dirty log | ?, 8 |
//! | started, enabled | 1, 1 |
//! | kick, call, error | each ?, descriptor |
//!
//! Invariants: the decoder enforces the limits on regions and queues, and rejects trailing bytes or
//! descriptors. The handler validates everything else (`handler/taken.rs`). Changing this layout
//! requires a new protocol version (`wire.rs`).

use crate::backend::KnownArrival;
use crate::limits::{VHOST_MEMORY_REGIONS_MAX, VHOST_QUEUES_MAX};
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use vm_memory::MmapRegion;

/// Shared memory: a part of a file.
#[derive(Debug)]
pub(crate) struct SharedMemory {
    pub(crate) size: u64,
    pub(crate) offset: u64,
    pub(crate) file: File,
}

impl SharedMemory {
    /// Describes a mapping and duplicates its file; `None` if it has no file.
    pub(crate) fn of(mapping: &MmapRegion) -> io::Result<Option<Self>> {
        let Some(at) = mapping.file_offset() else { return Ok(None) };
        let file = at.file().try_clone()?;
        Ok(Some(Self { size: mapping.size() as u64, offset: at.start(), file }))
    }
}

/// A region of guest memory with its guest-physical and front-end addresses.
#[derive(Debug)]
pub(crate) struct RegionState {
    pub(crate) guest: u64,
    pub(crate) user: u64,
    pub(crate) memory: SharedMemory,
}

/// In-flight memory.
#[derive(Debug)]
pub(crate) struct InflightState {
    pub(crate) memory: SharedMemory,
    pub(crate) num_queues: u16,
    pub(crate) queue_size: u16,
}

/// One paused virtqueue.
#[derive(Debug)]
pub(crate) struct QueueState {
    pub(crate) size: u16,
    pub(crate) next_avail: u16,
    pub(crate) descriptors: u64,
    pub(crate) available: u64,
    pub(crate) used: u64,
    pub(crate) used_in_log: Option<u64>,
    pub(crate) ready: bool,
    pub(crate) enabled: bool,
    pub(crate) kick: Option<File>,
    pub(crate) call: Option<File>,
    pub(crate) err: Option<File>,
}

/// A front end's negotiated state and ring positions.
#[derive(Debug)]
pub(crate) struct FrontEndState {
    pub(crate) features: u64,
    pub(crate) protocol_features: u64,
    pub(crate) owned: bool,
    pub(crate) writeback: bool,
    pub(crate) arrival: KnownArrival,
    pub(crate) regions: Vec<RegionState>,
    pub(crate) inflight: Option<InflightState>,
    pub(crate) log: Option<SharedMemory>,
    pub(crate) channel: Option<UnixStream>,
    pub(crate) queues: Vec<QueueState>,
}

/// Everything that the old daemon transfers to the new one.
#[derive(Debug)]
pub(crate) struct HandOverState {
    pub(crate) listener: UnixListener,
    pub(crate) upgrades: UnixListener,
    pub(crate) socket_lock: Option<File>,
    pub(crate) front_end: Option<(UnixStream, FrontEndState)>,
}

/// Why the transferred state could not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// The data is truncated.
    #[error("the state of the running daemon is truncated")]
    Short,
    /// A descriptor is missing.
    #[error("the state of the running daemon lacks a descriptor")]
    NoDescriptor,
    /// A value is out of range.
    #[error("the state of the running daemon has a bad {field}")]
    Value {
        /// The field's name.
        field: &'static str,
    },
    /// There are trailing bytes or descriptors.
    #[error("the state of the running daemon has trailing data")]
    Trailing,
}

/// Bytes and descriptors being written.
#[derive(Debug, Default)]
pub(crate) struct EncodedState<'a> {
    pub(crate) bytes: Vec<u8>,
    pub(crate) files: Vec<BorrowedFd<'a>>,
}

impl<'a> EncodedState<'a> {
    fn u8(&mut self, value: u8) {
        self.bytes.push(value);
    }

    fn u16(&mut self, value: u16) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }

    fn u64(&mut self, value: u64) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }

    fn file(&mut self, file: &'a impl AsFd) {
        self.files.push(file.as_fd());
    }

    fn option<T>(&mut self, value: Option<T>, put: impl FnOnce(&mut Self, T)) {
        self.u8(u8::from(value.is_some()));
        if let Some(value) = value {
            put(self, value);
        }
    }

    fn count(&mut self, items: usize) {
        // Valid counts always fit. The decoder rejects a saturated count.
        self.u16(u16::try_from(items).unwrap_or(u16::MAX));
    }

    fn memory(&mut self, memory: &'a SharedMemory) {
        self.u64(memory.size);
        self.u64(memory.offset);
        self.file(&memory.file);
    }

    fn front_end(&mut self, state: &'a FrontEndState) {
        self.u64(state.features);
        self.u64(state.protocol_features);
        self.u8(u8::from(state.owned));
        self.u8(u8::from(state.writeback));
        self.u8(match state.arrival {
            KnownArrival::Unknown => 0,
            KnownArrival::New => 1,
            KnownArrival::Used => 2,
        });
        self.count(state.regions.len());
        for region in &state.regions {
            self.u64(region.guest);
            self.u64(region.user);
            self.memory(&region.memory);
        }
        self.option(state.inflight.as_ref(), |out, inflight| {
            out.memory(&inflight.memory);
            out.u16(inflight.num_queues);
            out.u16(inflight.queue_size);
        });
        self.option(state.log.as_ref(), Self::memory);
        self.option(state.channel.as_ref(), Self::file);
        self.count(state.queues.len());
        for queue in &state.queues {
            self.u16(queue.size);
            self.u16(queue.next_avail);
            self.u64(queue.descriptors);
            self.u64(queue.available);
            self.u64(queue.used);
            self.option(queue.used_in_log, Self::u64);
            self.u8(u8::from(queue.ready));
            self.u8(u8::from(queue.enabled));
            for file in [&queue.kick, &queue.call, &queue.err] {
                self.option(file.as_ref(), Self::file);
            }
        }
    }
}

/// Bytes and descriptors being read.
struct Decoder<'a> {
    bytes: &'a [u8],
    files: VecDeque<OwnedFd>,
}

impl Decoder<'_> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], StateError> {
        let (array, rest) = self.bytes.split_first_chunk().ok_or(StateError::Short)?;
        self.bytes = rest;
        Ok(*array)
    }

    fn u16(&mut self) -> Result<u16, StateError> {
        self.array().map(u16::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, StateError> {
        self.array().map(u64::from_le_bytes)
    }

    fn flag(&mut self, field: &'static str) -> Result<bool, StateError> {
        match self.array()? {
            [0] => Ok(false),
            [1] => Ok(true),
            _ => Err(StateError::Value { field }),
        }
    }

    fn file<T: From<OwnedFd>>(&mut self) -> Result<T, StateError> {
        self.files.pop_front().map(T::from).ok_or(StateError::NoDescriptor)
    }

    fn option<T>(
        &mut self,
        field: &'static str,
        get: impl FnOnce(&mut Self) -> Result<T, StateError>,
    ) -> Result<Option<T>, StateError> {
        if self.flag(field)? { get(self).map(Some) } else { Ok(None) }
    }

    fn list<T>(
        &mut self,
        (field, max): (&'static str, usize),
        get: impl Fn(&mut Self) -> Result<T, StateError>,
    ) -> Result<Vec<T>, StateError> {
        let count = usize::from(self.u16()?);
        if count > max {
            return Err(StateError::Value { field });
        }
        (0..count).map(|_| get(self)).collect()
    }

    fn memory(&mut self) -> Result<SharedMemory, StateError> {
        Ok(SharedMemory { size: self.u64()?, offset: self.u64()?, file: self.file()? })
    }

    fn queue(&mut self) -> Result<QueueState, StateError> {
        Ok(QueueState {
            size: self.u16()?,
            next_avail: self.u16()?,
            descriptors: self.u64()?,
            available: self.u64()?,
            used: self.u64()?,
            used_in_log: self.option("address of a used ring in the log", Self::u64)?,
            ready: self.flag("started")?,
            enabled: self.flag("enabled")?,
            kick: self.option("kick", Self::file)?,
            call: self.option("call", Self::file)?,
            err: self.option("error descriptor", Self::file)?,
        })
    }

    fn front_end(&mut self) -> Result<FrontEndState, StateError> {
        Ok(FrontEndState {
            features: self.u64()?,
            protocol_features: self.u64()?,
            owned: self.flag("owned")?,
            writeback: self.flag("write cache")?,
            arrival: match self.array()? {
                [0] => KnownArrival::Unknown,
                [1] => KnownArrival::New,
                [2] => KnownArrival::Used,
                _ => return Err(StateError::Value { field: "arrival" }),
            },
            regions: self.list(("number of memory regions", VHOST_MEMORY_REGIONS_MAX), |from| {
                Ok(RegionState { guest: from.u64()?, user: from.u64()?, memory: from.memory()? })
            })?,
            inflight: self.option("in-flight memory", |from| {
                Ok(InflightState {
                    memory: from.memory()?,
                    num_queues: from.u16()?,
                    queue_size: from.u16()?,
                })
            })?,
            log: self.option("dirty log", Self::memory)?,
            channel: self.option("channel", Self::file)?,
            queues: self.list(("number of queues", usize::from(VHOST_QUEUES_MAX)), Self::queue)?,
        })
    }
}

impl HandOverState {
    pub(crate) fn encode(&self) -> EncodedState<'_> {
        let mut out = EncodedState::default();
        out.file(&self.listener);
        out.file(&self.upgrades);
        out.option(self.socket_lock.as_ref(), EncodedState::file);
        out.option(self.front_end.as_ref(), |out, (connection, state)| {
            out.file(connection);
            out.front_end(state);
        });
        out
    }

    pub(crate) fn decode(bytes: &[u8], files: Vec<OwnedFd>) -> Result<Self, StateError> {
        let mut from = Decoder { bytes, files: files.into() };
        let state = Self {
            listener: from.file()?,
            upgrades: from.file()?,
            socket_lock: from.option("lock", Decoder::file)?,
            front_end: from.option("front end", |from| Ok((from.file()?, from.front_end()?)))?,
        };
        let nothing_left = from.bytes.is_empty() && from.files.is_empty();
        if nothing_left { Ok(state) } else { Err(StateError::Trailing) }
    }
}

#[cfg(test)]
mod tests;
