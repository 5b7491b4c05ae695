//! Parses a descriptor chain into a validated [`Request`], or says why it is invalid.
//!
//! The queue loop and the fuzz target call the parser. No chain makes it panic, hang or allocate an
//! unchecked length. Data is bounded by [`IO_BYTES_MAX`], segments by
//! `VHOST_CHAIN_DESCRIPTORS_MAX`, and every segment is checked against guest memory first.
//!
//! A request (virtio 1.2, 5.2.6) is a stream of device-readable bytes followed by device-writable
//! ones. Descriptor boundaries may fall anywhere (2.7.4.2):
//!
//! | bytes | direction | meaning |
//! | --- | --- | --- |
//! | 0..4 | readable | type, little-endian |
//! | 4..8 | readable | reserved (legacy io priority), ignored |
//! | 8..16 | readable | sector of 512 bytes |
//! | data | readable (write, discard, write-zeroes) or writable (read, get-id) | |
//! | last | writable | status |
//!
//! Some drivers predate the specification. Like QEMU's own device, we ignore two flags in the type:
//! `VIRTIO_BLK_T_BARRIER` (SLOF, the POWER firmware, sets it on every request), and
//! `VIRTIO_BLK_T_OUT` on a flush or get-id.
//!
//! The device checks the volume's bounds, because only it knows the current size.

use crate::guest_buffer::{ReplyArea, Segment, Segments};
use crate::limits::{VHOST_CHAIN_DESCRIPTORS_MAX, VHOST_ZERO_RANGES_MAX, VHOST_ZERO_SECTORS_MAX};
use bytes::Bytes;
use ogee_common::limits::{IO_BYTES_MAX, SECTOR_BYTES};
use smallvec::SmallVec;
use std::ops::Deref;
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_ID_BYTES, VIRTIO_BLK_S_IOERR, VIRTIO_BLK_S_OK, VIRTIO_BLK_S_UNSUPP,
    VIRTIO_BLK_T_BARRIER, VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_FLUSH, VIRTIO_BLK_T_GET_ID,
    VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT, VIRTIO_BLK_T_WRITE_ZEROES,
    VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP,
};
use virtio_queue::DescriptorChain;
use virtio_queue::desc::split::Descriptor;
use vm_memory::{Address, GuestMemory, GuestMemoryError, Permissions};

/// Bytes of the request header.
const HEADER_BYTES: usize = 16;
/// Bytes of one range of a discard or write-zeroes request.
const RANGE_BYTES: usize = 16;
/// Flush and get-id types that drivers before virtio 1.0 may send.
const FLUSH_OUT: u32 = VIRTIO_BLK_T_FLUSH | VIRTIO_BLK_T_OUT;
const GET_ID_OUT: u32 = VIRTIO_BLK_T_GET_ID | VIRTIO_BLK_T_OUT;
/// Bytes of a device id.
pub const ID_BYTES: usize = VIRTIO_BLK_ID_BYTES as usize;

/// The status byte of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// Success.
    Ok,
    /// Failed; for a write the outcome is unknown to the guest.
    IoError,
    /// A request type or flag that the device does not know.
    Unsupported,
}

impl Status {
    /// The byte as the guest reads it.
    #[must_use]
    pub fn byte(self) -> u8 {
        let value = match self {
            Self::Ok => VIRTIO_BLK_S_OK,
            Self::IoError => VIRTIO_BLK_S_IOERR,
            Self::Unsupported => VIRTIO_BLK_S_UNSUPP,
        };
        u8::try_from(value).expect("the status constants of virtio-blk are 0, 1 and 2")
    }
}

/// A range of a discard or write-zeroes request, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteRange {
    /// First byte; a multiple of 512.
    pub offset: u64,
    /// Length in bytes; a multiple of 512, at most 1 GiB.
    pub len: u64,
}

/// The operation of a validated request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Read `len` bytes, a positive multiple of 512 up to [`IO_BYTES_MAX`].
    Read {
        /// First byte; a multiple of 512.
        offset: u64,
        /// Length in bytes.
        len: u32,
    },
    /// Write `data`, whose length obeys the same rules.
    Write {
        /// First byte; a multiple of 512.
        offset: u64,
        /// A copy of the data, made when the request was parsed.
        data: Bytes,
    },
    /// Make completed writes durable.
    Flush,
    /// Return the serial number.
    GetId,
    /// Free the ranges.
    Discard(SmallVec<[ByteRange; 1]>),
    /// Make ranges read as zeros.
    WriteZeroes(SmallVec<[ByteRange; 1]>),
}

impl Operation {
    /// Payload bytes the request holds in memory while in flight.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Self::Read { len, .. } => *len as usize,
            Self::Write { data, .. } => data.len(),
            Self::Flush | Self::GetId | Self::Discard(_) | Self::WriteZeroes(_) => 0,
        }
    }
}

/// A checked request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// What to do.
    pub operation: Operation,
    /// Where the answer goes.
    pub reply: ReplyArea,
}

/// Why a chain is not a valid request.
#[derive(Debug, thiserror::Error)]
pub enum RequestRefusal {
    /// The chain has no proper end. Causes: an unreadable descriptor, an index out of range, or
    /// a loop.
    #[error("parse request: chain of {descriptors} descriptors does not end")]
    Truncated {
        /// Descriptors read.
        descriptors: usize,
    },
    /// The chain has more than `VHOST_CHAIN_DESCRIPTORS_MAX` descriptors.
    #[error("parse request: more than {VHOST_CHAIN_DESCRIPTORS_MAX} descriptors")]
    TooLong,
    /// A device-readable descriptor follows a device-writable one (virtio 1.2, 2.7.4.2).
    #[error("parse request: readable descriptor after a writable one")]
    Order,
    /// A segment lies outside guest memory.
    #[error("parse request: {len} bytes at {address:#x} are not guest memory")]
    Outside {
        /// Guest-physical address.
        address: u64,
        /// Length in bytes.
        len: u32,
    },
    /// No byte for the status.
    #[error("parse request: no writable byte for the status")]
    NoStatus,
    /// Fewer readable bytes than a header.
    #[error("parse request: header of {len} bytes")]
    ShortHeader {
        /// Readable bytes.
        len: u64,
    },
    /// The data length is invalid for the request type.
    #[error("parse request type {kind}: {readable} readable and {writable} writable bytes of data")]
    DataLen {
        /// Type field of the header.
        kind: u32,
        /// Readable bytes after the header.
        readable: u64,
        /// Writable bytes before the status.
        writable: u64,
    },
    /// The byte offset overflows 64 bits, or a range exceeds the advertised maximum.
    #[error("parse request: {count} sectors at sector {sector}")]
    Sectors {
        /// First sector.
        sector: u64,
        /// Number of sectors.
        count: u64,
    },
    /// A request type the device does not know.
    #[error("parse request: unknown type {kind}")]
    UnknownType {
        /// Type field of the header.
        kind: u32,
    },
    /// A flag of a discard or write-zeroes range that the device does not know.
    #[error("parse request: unknown flags {flags:#x} of a range")]
    UnknownFlags {
        /// Flags field.
        flags: u32,
    },
    /// Guest memory went away between check and copy.
    #[error("parse request: read guest memory")]
    Memory(#[source] GuestMemoryError),
}

impl RequestRefusal {
    /// The status to report to the guest.
    pub fn status(&self) -> Status {
        match self {
            Self::UnknownType { .. } | Self::UnknownFlags { .. } => Status::Unsupported,
            _ => Status::IoError,
        }
    }
}

/// The result of parsing a chain.
#[derive(Debug)]
pub enum Parsed {
    /// A request to run.
    Request(Request),
    /// The request is invalid, but it has a status byte for the error.
    Refused {
        /// Where the answer goes.
        reply: ReplyArea,
        /// Why the request is invalid.
        refusal: RequestRefusal,
    },
    /// The chain has no usable status byte. It must never enter the used ring: the driver would
    /// read whatever the byte held before, and zero means success.
    Unanswerable(RequestRefusal),
}

/// Parses one chain.
#[must_use]
pub fn parse<M>(chain: DescriptorChain<M>) -> Parsed
where
    M: Deref,
    M::Target: GuestMemory,
{
    parse_up_to(chain, None).expect("there is no limit")
}

/// Like [`parse`], but returns `None` for an answerable chain with more than `bytes_max` to copy.
pub(crate) fn parse_up_to<M>(
    mut chain: DescriptorChain<M>,
    bytes_max: Option<usize>,
) -> Option<Parsed>
where
    M: Deref,
    M::Target: GuestMemory,
{
    let mut buffers = Buffers::default();
    let mut checked = Ok(());
    let mut last = None;
    let mut descriptors = 0;
    let mut complete = false;
    // Continue after a bad descriptor, to find the status byte. The iterator yields no more
    // descriptors than their table has.
    while let Some(descriptor) = chain.next() {
        descriptors += 1;
        checked = checked.and_then(|()| buffers.push(chain.memory(), &descriptor));
        if descriptor.len() > 0 {
            last = Some(descriptor);
        }
        complete = !descriptor.has_next();
    }
    // The iterator stops silently at a descriptor that it cannot follow.
    if !complete {
        return Some(Parsed::Unanswerable(RequestRefusal::Truncated { descriptors }));
    }
    if let Err(refusal) = checked {
        let status = last
            .filter(Descriptor::is_write_only)
            .and_then(|last| last.addr().checked_add(u64::from(last.len() - 1)))
            .filter(|status| chain.memory().check_range(*status, 1, Permissions::Write));
        let Some(status) = status else { return Some(Parsed::Unanswerable(refusal)) };
        return Some(Parsed::Refused {
            reply: ReplyArea { data: Segments::default(), status },
            refusal,
        });
    }
    let Some(status) = buffers.writable.pop_last_byte() else {
        return Some(Parsed::Unanswerable(RequestRefusal::NoStatus));
    };
    if bytes_max.is_some_and(|max| buffers.readable.len() > (HEADER_BYTES + max) as u64) {
        return None;
    }
    let reply = ReplyArea { data: buffers.writable, status };
    Some(match operation(chain.memory(), &buffers.readable, reply.data.len()) {
        Ok(operation) => Parsed::Request(Request { operation, reply }),
        Err(refusal) => Parsed::Refused { reply, refusal },
    })
}

/// The checked segments of a chain.
#[derive(Default)]
struct Buffers {
    readable: Segments,
    writable: Segments,
    seen_writable: bool,
    descriptors: usize,
}

impl Buffers {
    /// Checks the next descriptor and adds its segment.
    fn push<M>(&mut self, memory: &M, descriptor: &Descriptor) -> Result<(), RequestRefusal>
    where
        M: GuestMemory + ?Sized,
    {
        self.descriptors += 1;
        if self.descriptors > VHOST_CHAIN_DESCRIPTORS_MAX {
            return Err(RequestRefusal::TooLong);
        }
        let segment = Segment { address: descriptor.addr(), len: descriptor.len() };
        let access =
            if descriptor.is_write_only() { Permissions::Write } else { Permissions::Read };
        if segment.len > 0 && !memory.check_range(segment.address, segment.len as usize, access) {
            return Err(RequestRefusal::Outside { address: segment.address.0, len: segment.len });
        }
        if descriptor.is_write_only() {
            self.seen_writable = true;
            self.writable.push(segment);
        } else if self.seen_writable {
            return Err(RequestRefusal::Order);
        } else {
            self.readable.push(segment);
        }
        Ok(())
    }
}

/// Parses the header and the type-specific payload.
fn operation<M>(
    memory: &M,
    readable: &Segments,
    writable_len: u64,
) -> Result<Operation, RequestRefusal>
where
    M: GuestMemory + ?Sized,
{
    let header_len = HEADER_BYTES as u64;
    if readable.len() < header_len {
        return Err(RequestRefusal::ShortHeader { len: readable.len() });
    }
    let mut header = [0; HEADER_BYTES];
    readable.read_into(memory, 0, &mut header).map_err(RequestRefusal::Memory)?;
    let kind = le_u32(&header, 0);
    let sector = le_u64(&header, 8);
    let readable_len = readable.len() - header_len;
    let bad_len =
        || RequestRefusal::DataLen { kind, readable: readable_len, writable: writable_len };

    let asked = kind & !VIRTIO_BLK_T_BARRIER;
    match asked {
        VIRTIO_BLK_T_IN => {
            let len = io_len(writable_len).filter(|_| readable_len == 0).ok_or_else(bad_len)?;
            Ok(Operation::Read { offset: byte_offset(sector, u64::from(len))?, len })
        }
        VIRTIO_BLK_T_OUT => {
            let len = io_len(readable_len).filter(|_| writable_len == 0).ok_or_else(bad_len)?;
            let offset = byte_offset(sector, u64::from(len))?;
            Ok(Operation::Write { offset, data: payload(memory, readable, len as usize)?.into() })
        }
        VIRTIO_BLK_T_FLUSH | FLUSH_OUT => Ok(Operation::Flush),
        VIRTIO_BLK_T_GET_ID | GET_ID_OUT => Ok(Operation::GetId),
        VIRTIO_BLK_T_DISCARD | VIRTIO_BLK_T_WRITE_ZEROES => {
            let max = u64::from(VHOST_ZERO_RANGES_MAX) * RANGE_BYTES as u64;
            let whole = readable_len > 0 && readable_len.is_multiple_of(RANGE_BYTES as u64);
            let len = usize::try_from(readable_len)
                .ok()
                .filter(|_| whole && readable_len <= max)
                .ok_or_else(bad_len)?;
            let payload = payload(memory, readable, len)?;
            let allowed =
                if asked == VIRTIO_BLK_T_DISCARD { 0 } else { VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP };
            let ranges = payload
                .chunks_exact(RANGE_BYTES)
                .map(|raw| range(raw, allowed))
                .collect::<Result<_, _>>()?;
            Ok(if asked == VIRTIO_BLK_T_DISCARD {
                Operation::Discard(ranges)
            } else {
                Operation::WriteZeroes(ranges)
            })
        }
        _ => Err(RequestRefusal::UnknownType { kind }),
    }
}

/// Copies `len` checked bytes after the header; the one copy of write data (see
/// [`crate::guest_buffer`]).
fn payload<M>(memory: &M, readable: &Segments, len: usize) -> Result<Vec<u8>, RequestRefusal>
where
    M: GuestMemory + ?Sized,
{
    let mut out = Vec::new();
    readable
        .copy_out(memory, HEADER_BYTES as u64, len, &mut out)
        .map_err(RequestRefusal::Memory)?;
    Ok(out)
}

/// One range of a discard or write-zeroes request: sector (8 bytes), sectors (4), flags (4).
fn range(raw: &[u8], allowed_flags: u32) -> Result<ByteRange, RequestRefusal> {
    let sector = le_u64(raw, 0);
    let count = le_u32(raw, 8);
    let flags = le_u32(raw, 12);
    if flags & !allowed_flags != 0 {
        return Err(RequestRefusal::UnknownFlags { flags });
    }
    if count > VHOST_ZERO_SECTORS_MAX {
        return Err(RequestRefusal::Sectors { sector, count: u64::from(count) });
    }
    let len = u64::from(count) * u64::from(SECTOR_BYTES);
    Ok(ByteRange { offset: byte_offset(sector, len)?, len })
}

/// Checks that a read or write length is a positive multiple of a sector and within the limit.
fn io_len(len: u64) -> Option<u32> {
    let len = u32::try_from(len).ok()?;
    (len > 0 && len.is_multiple_of(SECTOR_BYTES) && len <= IO_BYTES_MAX).then_some(len)
}

/// Converts a sector to a byte offset. Fails if `offset + len` overflows 64 bits.
fn byte_offset(sector: u64, len: u64) -> Result<u64, RequestRefusal> {
    let size = u64::from(SECTOR_BYTES);
    let offset = sector.checked_mul(size).filter(|offset| offset.checked_add(len).is_some());
    offset.ok_or(RequestRefusal::Sectors { sector, count: len / size })
}

/// Reads a little-endian number. Here and in `le_u64`, callers only pass offsets inside fixed-size
/// records.
fn le_u32(raw: &[u8], at: usize) -> u32 {
    raw.get(at..at + 4).and_then(|b| b.try_into().ok()).map_or(0, u32::from_le_bytes)
}

fn le_u64(raw: &[u8], at: usize) -> u64 {
    raw.get(at..at + 8).and_then(|b| b.try_into().ok()).map_or(0, u64::from_le_bytes)
}

#[cfg(test)]
mod tests;
