//! Buffers in guest memory: the segments of a descriptor chain, read once and written once.
//!
//! The parser reads them, and the queue loop writes replies. Invariants: every segment is checked
//! against guest memory before use, so the guest cannot cause an allocation larger than its memory
//! (segments may overlap, so the parser also bounds their sum); the status byte lies outside the
//! data segments.
//!
//! **Why we copy once.** Write data is copied from guest memory into an owned buffer. Running vCPUs
//! can change guest memory at any time. Without the copy, the checksum might not match the bytes
//! sent, and a retry might send different bytes than the first attempt. The SDK computes its CRC
//! while the buffer is still in the CPU cache, and sends from the same buffer. Read data is copied
//! once, from the SDK's verified buffer into guest memory. There is no `unsafe` here: vm-memory
//! does the volatile copies.

use ogee_client::{ReadData, ReadPiece};
use smallvec::SmallVec;
use vm_memory::{Bytes, GuestAddress, GuestMemory, GuestMemoryResult};

/// Zeros to copy from for [`ReadPiece::Zeros`]: 4 KiB, so it stays in the first-level cache.
static ZEROS: [u8; 4096] = [0; 4096];

/// A contiguous piece of guest memory that was checked to exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    /// Guest-physical address.
    pub address: GuestAddress,
    /// Length in bytes, never 0.
    pub len: u32,
}

/// A list of segments in the order of the chain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Segments {
    list: SmallVec<[Segment; 4]>,
    len: u64,
}

impl Segments {
    /// Appends a segment unless it is empty.
    pub fn push(&mut self, segment: Segment) {
        if segment.len > 0 {
            self.len += u64::from(segment.len);
            self.list.push(segment);
        }
    }

    /// Total length in bytes.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Removes the last byte, which holds the status, and returns its address.
    pub fn pop_last_byte(&mut self) -> Option<GuestAddress> {
        let last = self.list.last_mut()?;
        last.len -= 1;
        let address = GuestAddress(last.address.0.checked_add(u64::from(last.len))?);
        if last.len == 0 {
            self.list.pop();
        }
        self.len -= 1;
        Some(address)
    }

    /// Appends up to `len` bytes to `out`, starting at offset `skip`. On error, some bytes may
    /// already have been appended.
    pub fn copy_out<M: GuestMemory + ?Sized>(
        &self,
        memory: &M,
        skip: u64,
        len: usize,
        out: &mut Vec<u8>,
    ) -> GuestMemoryResult<()> {
        out.reserve_exact(len);
        let mut left = len;
        for (address, count) in self.after(skip) {
            let count = count.min(left);
            if count == 0 {
                break;
            }
            memory.write_all_volatile_to(address, out, count)?;
            left -= count;
        }
        Ok(())
    }

    /// Fills `out`, starting at offset `skip`. The caller must check that there are enough bytes.
    pub fn read_into<M: GuestMemory + ?Sized>(
        &self,
        memory: &M,
        skip: u64,
        out: &mut [u8],
    ) -> GuestMemoryResult<()> {
        let mut rest = out;
        for (address, count) in self.after(skip) {
            let (now, later) = rest.split_at_mut(count.min(rest.len()));
            memory.read_slice(now, address)?;
            rest = later;
            if rest.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Yields the address and length of each segment within the first `limit` bytes.
    pub(crate) fn first(&self, limit: u64) -> impl Iterator<Item = (GuestAddress, u64)> {
        let mut left = limit;
        self.list.iter().map_while(move |segment| {
            let len = u64::from(segment.len).min(left);
            left -= len;
            (len > 0).then_some((segment.address, len))
        })
    }

    /// Yields the address and length of each segment after the first `skip` bytes.
    fn after(&self, skip: u64) -> impl Iterator<Item = (GuestAddress, usize)> {
        let mut skip = skip;
        self.list.iter().filter_map(move |segment| {
            let len = u64::from(segment.len);
            let gone = skip.min(len);
            skip -= gone;
            let rest = usize::try_from(len - gone).ok().filter(|rest| *rest > 0)?;
            Some((GuestAddress(segment.address.0 + gone), rest))
        })
    }
}

/// The guest memory that receives a request's reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplyArea {
    /// Device-writable bytes before the status.
    pub data: Segments,
    /// The status byte, the last device-writable byte of the chain.
    pub status: GuestAddress,
}

impl ReplyArea {
    /// Writes the status byte.
    pub fn write_status(&self, memory: &impl GuestMemory, status: u8) -> GuestMemoryResult<()> {
        memory.write_slice(&[status], self.status)
    }

    /// Writes `bytes` to the start of the data segments, truncated to fit.
    pub fn write_bytes(&self, memory: &impl GuestMemory, bytes: &[u8]) -> GuestMemoryResult<()> {
        ReplyWriter::new(&self.data).write(memory, bytes)
    }

    /// Writes the pieces of a read in order, without an intermediate buffer.
    pub fn write_data(&self, memory: &impl GuestMemory, data: &ReadData) -> GuestMemoryResult<()> {
        let mut writer = ReplyWriter::new(&self.data);
        for piece in &data.pieces {
            match piece {
                ReadPiece::Data(bytes) => writer.write(memory, bytes)?,
                ReadPiece::Zeros(count) => {
                    let mut left = *count as usize;
                    while left > 0 {
                        let now = left.min(ZEROS.len());
                        writer.write(memory, &ZEROS[..now])?;
                        left -= now;
                    }
                }
            }
        }
        Ok(())
    }
}

/// A position in the data segments of a reply.
struct ReplyWriter<'a> {
    list: &'a [Segment],
    used_of_first: u32,
}

impl<'a> ReplyWriter<'a> {
    fn new(segments: &'a Segments) -> Self {
        Self { list: &segments.list, used_of_first: 0 }
    }

    fn write(&mut self, memory: &impl GuestMemory, bytes: &[u8]) -> GuestMemoryResult<()> {
        let mut rest = bytes;
        while let (Some(first), false) = (self.list.first(), rest.is_empty()) {
            let room = first.len - self.used_of_first;
            let count = u32::try_from(rest.len()).unwrap_or(u32::MAX).min(room);
            let (now, later) = rest.split_at(count as usize);
            memory
                .write_slice(now, GuestAddress(first.address.0 + u64::from(self.used_of_first)))?;
            self.used_of_first += count;
            if self.used_of_first == first.len {
                self.list = &self.list[1..];
                self.used_of_first = 0;
            }
            rest = later;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes as Buffer;
    use vm_memory::GuestMemoryMmap;

    fn memory() -> GuestMemoryMmap {
        GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x1_0000)]).expect("64 KiB of memory")
    }

    fn segments(list: &[(u64, u32)]) -> Segments {
        let mut out = Segments::default();
        for (address, len) in list {
            out.push(Segment { address: GuestAddress(*address), len: *len });
        }
        out
    }

    #[test]
    fn copies_across_segments_from_any_byte() {
        let memory = memory();
        memory.write_slice(b"abcd", GuestAddress(0x100)).unwrap();
        memory.write_slice(b"efg", GuestAddress(0x50)).unwrap();
        let area = segments(&[(0x100, 4), (0x900, 0), (0x50, 3)]);
        assert_eq!(area.len(), 7);
        for skip in 0..7_u64 {
            let mut out = Vec::new();
            area.copy_out(&memory, skip, 7, &mut out).unwrap();
            assert_eq!(out, b"abcdefg"[usize::try_from(skip).unwrap()..]);
        }
        let pieces: Vec<_> = area.first(5).map(|(at, len)| (at.0, len)).collect();
        assert_eq!(pieces, [(0x100, 4), (0x50, 1)]);
        assert_eq!((area.first(0).count(), area.first(u64::MAX).count()), (0, 2));
        let mut two = [0; 2];
        area.read_into(&memory, 3, &mut two).unwrap();
        assert_eq!(&two, b"de");
    }

    #[test]
    fn the_last_byte_is_taken_across_a_segment_of_one_byte() {
        let mut area = segments(&[(0x100, 2), (0x200, 1)]);
        assert_eq!(area.pop_last_byte(), Some(GuestAddress(0x200)));
        assert_eq!(area.pop_last_byte(), Some(GuestAddress(0x101)));
        assert_eq!(area.pop_last_byte(), Some(GuestAddress(0x100)));
        assert_eq!(area.pop_last_byte(), None);
        assert!(area.is_empty());
    }

    #[test]
    fn pieces_and_zeros_cross_segment_borders() {
        let memory = memory();
        memory.write_slice(&[0xff; 0x4000], GuestAddress(0)).unwrap();
        let reply = ReplyArea {
            data: segments(&[(0x10, 3), (0x1000, 0x1800)]),
            status: GuestAddress(0x3000),
        };
        let data = ReadData {
            pieces: smallvec::smallvec![
                ReadPiece::Data(Buffer::from_static(b"hello")),
                ReadPiece::Zeros(5000),
                ReadPiece::Data(Buffer::from_static(b"end")),
            ],
        };
        reply.write_data(&memory, &data).unwrap();
        reply.write_status(&memory, 7).unwrap();
        let mut out = Vec::new();
        reply.data.copy_out(&memory, 0, 5008, &mut out).unwrap();
        assert_eq!(out, data.to_vec());
        let mut after = [0; 1];
        memory.read_slice(&mut after, GuestAddress(0x1000 + 5005)).unwrap();
        assert_eq!(after, [0xff], "nothing beyond the data is touched");
        memory.read_slice(&mut after, reply.status).unwrap();
        assert_eq!(after, [7]);
    }

    #[test]
    fn too_much_data_stays_inside_the_segments() {
        let memory = memory();
        let reply = ReplyArea { data: segments(&[(0x10, 4)]), status: GuestAddress(0x20) };
        reply.write_bytes(&memory, b"123456").unwrap();
        let mut out = [0; 6];
        memory.read_slice(&mut out, GuestAddress(0x10)).unwrap();
        assert_eq!(&out, b"1234\0\0");
    }
}
