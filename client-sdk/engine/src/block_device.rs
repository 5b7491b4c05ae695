//! The one interface between front ends (vhost-blk, nbd, cli) and volumes.
//!
//! A front end knows only this trait; it never sees a chunk, a copyset or Raft. Invariants: a
//! completed write is durable and visible to every later read through any handle of the same
//! device; buffers are owned by the callee until the future completes.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::id::{LayerId, VolumeSeq};
use smallvec::SmallVec;

/// The properties of a device that a front end needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceInfo {
    /// Size in bytes; whole sectors.
    pub size_bytes: u64,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Bytes of a logical sector: 512 or 4,096. IO that is not in whole sectors is refused.
    pub sector_bytes: u32,
    /// Serial shown to guests (virtio-blk GET_ID); at most 20 bytes ASCII.
    pub serial: String,
}

/// A contiguous piece of read data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadPiece {
    /// Bytes that were written, verified against their checksums.
    Data(Bytes),
    /// This many zero bytes.
    Zeros(u32),
}

impl ReadPiece {
    /// Length in bytes.
    pub fn len(&self) -> usize {
        match self {
            Self::Data(b) => b.len(),
            Self::Zeros(n) => *n as usize,
        }
    }

    /// Whether the piece has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The result of a read: pieces that add up to the requested length.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadData {
    /// The pieces in order.
    pub pieces: SmallVec<[ReadPiece; 2]>,
}

impl ReadData {
    /// Total length in bytes.
    pub fn len(&self) -> usize {
        self.pieces.iter().map(ReadPiece::len).sum()
    }

    /// Whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Copies everything into one buffer; for tests and tools, not for the IO path.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.len());
        for piece in &self.pieces {
            match piece {
                ReadPiece::Data(b) => out.extend_from_slice(b),
                ReadPiece::Zeros(n) => out.resize(out.len() + *n as usize, 0),
            }
        }
        out
    }
}

/// The allocation state of an extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtentKind {
    /// May contain any data.
    Data,
    /// Explicitly zeroed. Takes no space.
    Zero,
    /// Never written, not even in a parent or backup. Reads as zeros and takes no space.
    Hole,
}

/// A run of bytes of one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Length in bytes, never 0.
    pub len: u64,
    /// The allocation state.
    pub kind: ExtentKind,
    /// Whether the extent may have changed since the given position. True without a comparison.
    pub changed: bool,
}

/// A point in a layer's history, such as a volume snapshot: the layer's content up to a seq. A
/// cluster never reuses either number, so a position keeps its meaning after its snapshot is
/// deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SnapshotPosition {
    /// The layer.
    pub layer: LayerId,
    /// The newest visible seq.
    pub seq: VolumeSeq,
}

/// Why an IO failed, as far as a front end can act on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IoErrorKind {
    /// Not sector-aligned, beyond the end, or longer than [`ogee_common::limits::IO_BYTES_MAX`].
    InvalidInput,
    /// The device is attached read-only.
    ReadOnly,
    /// Another client attached the volume; this handle may not be used any more.
    Fenced,
    /// There is no space for new data. A volume reports this only to [`crate::Workload::Bulk`].
    NoSpace,
    /// The IO timeout expired. The outcome of a write is unknown.
    TimedOut,
    /// Data failed its checksum on every replica, or repeatedly in transit.
    Corrupt,
    /// All replicas of this range were declared lost. Other ranges still work.
    Lost,
    /// The device was detached or is shutting down.
    Closed,
    /// The snapshot or volume was deleted, or the volume was rolled back. Only read-only devices
    /// report this. Reopen the volume to see its current content.
    Gone,
}

impl std::fmt::Display for IoErrorKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::InvalidInput => "misaligned, too long or beyond the end",
            Self::ReadOnly => "the volume is open for reading only",
            Self::Fenced => "another client took the volume",
            Self::NoSpace => "the pool is full",
            Self::TimedOut => "timed out",
            Self::Corrupt => "data failed its checksum on every replica, or in transit",
            Self::Lost => "all replicas of this range are lost",
            Self::Closed => "the volume is closed",
            Self::Gone => "the volume or snapshot was deleted or rolled back",
        })
    }
}

/// A failed IO.
#[derive(Debug, thiserror::Error)]
#[error("{verb} of {len} bytes at {offset}: {kind}")]
pub struct IoError {
    /// The category of the failure.
    pub kind: IoErrorKind,
    /// `read`, `write`, `flush`, `discard`, `write zeroes` or `extents`.
    pub verb: &'static str,
    /// Byte offset in the volume.
    pub offset: u64,
    /// Length in bytes.
    pub len: u64,
    /// The underlying cause, if any.
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

pub(crate) type IoResult<T> = Result<T, IoError>;

/// An IO of a [`BlockDevice`]. It begins when it is first polled.
///
/// The box keeps the IO path in the crate of its device. Without it, every crate that awaits an IO
/// would compile the whole path again (ADR 0009).
pub type IoFuture<'a, T> = BoxFuture<'a, IoResult<T>>;

/// How a guest came to use a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// The guest boots here. Both its hypervisor and its driver are new to the device.
    New,
    /// The guest arrives by live migration or from a saved state file. Its hypervisor is new to the
    /// device, but its driver is not.
    Migrated,
    /// The hypervisor reconnects after the daemon that served it has died.
    Back,
}

/// A device that holds blocks. Clones share the device. Offsets and lengths are bytes and multiples
/// of [`DeviceInfo::sector_bytes`].
pub trait BlockDevice: Clone + Send + Sync + 'static {
    /// Size and properties as of now; the size may grow (see [`BlockDevice::resized`]).
    fn info(&self) -> DeviceInfo;

    /// A handle whose IO is driven by the runtime that first uses it. It has its own connections,
    /// unless the calling thread has called [`crate::share_connections_on_this_thread`].
    #[must_use]
    fn for_thread(&self) -> Self;

    /// Reads `len` bytes at `offset`.
    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData>;

    /// Writes `data` at `offset`; durable when it returns. Long runs of zeros may take no space.
    ///
    /// # Errors
    /// [`IoErrorKind`]; after any error the outcome is unknown except for `InvalidInput` and
    /// `ReadOnly`. Even after `NoSpace`, parts of the data may have been written.
    ///
    /// # Cancellation
    /// Dropping the future also leaves the outcome unknown. If such a write takes effect at all, it
    /// must do so before any later read or write of that range and before any later flush, through
    /// any handle. Front ends rely on this when their client disconnects.
    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()>;

    /// Like [`BlockDevice::write`], but runs of zeros are stored as data instead of becoming holes.
    fn write_allocated(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        self.write(offset, data)
    }

    /// Waits until every write completed before the call is durable.
    ///
    /// # Errors
    /// [`IoErrorKind::Closed`], [`IoErrorKind::Fenced`], [`IoErrorKind::TimedOut`].
    fn flush(&self) -> IoFuture<'_, ()>;

    /// Makes the range read as zeros and frees its space. Fails like [`BlockDevice::write`].
    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()>;

    /// Makes the range read as zeros. Fails like [`BlockDevice::write`].
    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()>;

    /// Reports which parts of a range hold data, and which may have changed since a position.
    ///
    /// The extents start at `offset` and cover at most `len` bytes, possibly fewer. There is at
    /// least one unless `len` is 0. No change is missed; rewriting the same content counts as a
    /// change. By default the whole range is reported as changed data.
    fn extents(
        &self,
        _offset: u64,
        len: u64,
        _since: Option<SnapshotPosition>,
    ) -> IoFuture<'_, Vec<Extent>> {
        Box::pin(async move { Ok(vec![Extent { len, kind: ExtentKind::Data, changed: true }]) })
    }

    /// Announces a guest before its first IO, and again whenever it restarts. Returns immediately.
    /// For devices that attach on demand ([`crate::GuestDisk`]).
    fn guest_starts(&self, _arrival: Arrival) {}

    /// Announces that the guest's front end has disconnected, so nothing waits for its IO any more.
    /// Not called when the daemon itself exits.
    fn guest_left(&self) {}

    /// A number that differs between a device and its [`BlockDevice::renewed`] replacement, even
    /// across processes.
    fn generation(&self) -> u64 {
        0
    }

    /// Whether [`BlockDevice::leave`] is allowed. False while an attach request is in flight,
    /// because the MDS may still grant it.
    fn may_leave(&self) -> bool {
        true
    }

    /// Hands the device over to another process with the same client id. All handles stop sending
    /// IO, but the volume stays attached.
    fn leave(&self) {}

    /// The device to give to a new client, if it differs from this one. A volume that is served
    /// read-only may be rolled back. Existing clients keep their device.
    fn renewed(&self) -> BoxFuture<'_, Option<Self>> {
        Box::pin(async { None })
    }

    /// A watch that carries the size in bytes and changes when the volume is resized.
    fn resized(&self) -> tokio::sync::watch::Receiver<u64>;
}
