//! Reads the disk in a qcow2 image. All IO is positional and blocking, so that several threads may
//! read at once.

use super::error::Qcow2Error;
use super::header::Header;
use super::table_cache::TableCache;
use super::{FLAG_COMPRESSED, FLAG_COPIED, FLAG_ZERO, OFFSET_MASK, be32};
use flate2::{Decompress, FlushDecompress};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, PoisonError};

/// Enough for the fixed header fields and a backing file name at its usual offset.
const HEADER_READ_BYTES: u64 = 4096;
/// Bits 1 to 8 of a standard L2 entry: reserved.
const RESERVED_L2: u64 = 0x1fe;
/// Maximum number of internal snapshots that a warning lists.
const SNAPSHOTS_NAMED_MAX: u32 = 16;
/// Bytes of a snapshot's entry without its extra data and names.
const SNAPSHOT_BYTES: u64 = 40;

/// An open image. Reading takes `&self`.
#[derive(Debug)]
pub struct Reader {
    file: File,
    file_bytes: u64,
    header: Header,
    l1: Vec<u64>,
    l2: Mutex<TableCache>,
}

/// Where a cluster of the disk is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mapping {
    /// Reads as zeros.
    Zeros,
    /// Uncompressed, at this file offset.
    Plain(u64),
    /// Compressed: the file offset and the maximum length.
    Compressed(u64, u64),
}

impl Reader {
    /// Reads the header and the L1 table.
    pub fn open(file: File) -> Result<Self, Qcow2Error> {
        let io =
            |source| Qcow2Error::Io { verb: "read", what: "the file's length", offset: 0, source };
        let file_bytes = file.metadata().map_err(io)?.len();
        let head =
            read_exact(&file, file_bytes, "the header", 0, HEADER_READ_BYTES.min(file_bytes))?;
        let header = Header::parse(&head)?;
        // l1_entries is at most 4 Mi, and read_exact checks the file's length before it allocates.
        let bytes =
            read_exact(&file, file_bytes, "the L1 table", header.l1_offset, header.l1_entries * 8)?;
        let l1 = entries(&bytes).collect();
        Ok(Self { file, file_bytes, header, l1, l2: Mutex::default() })
    }

    /// Virtual disk size.
    pub fn virtual_bytes(&self) -> u64 {
        self.header.virtual_bytes
    }

    /// The names of up to 16 internal snapshots. The reader ignores their contents.
    pub fn snapshot_names(&self) -> Result<Vec<String>, Qcow2Error> {
        let read = |at, len| read_exact(&self.file, self.file_bytes, "the snapshot table", at, len);
        let mut at = self.header.snapshots_offset;
        let mut names = vec![];
        for _ in 0..self.header.snapshots.min(SNAPSHOTS_NAMED_MAX) {
            // The lengths of the id and the name are at bytes 12 and 14. The length of the extra
            // data that precedes them is at byte 36.
            let entry = read(at, SNAPSHOT_BYTES)?;
            let lengths = u64::from(be32(&entry, 12).unwrap_or(0));
            let id_len = lengths >> 16;
            let name_len = lengths & 0xffff;
            let id_at = at + SNAPSHOT_BYTES + u64::from(be32(&entry, 36).unwrap_or(0));
            let name = read(id_at + id_len, name_len)?;
            names.push(String::from_utf8_lossy(&name).into_owned());
            at = (id_at + id_len + name_len).next_multiple_of(8);
        }
        Ok(names)
    }

    /// The first range at or after byte `from` of the disk that may hold data, at most `max_bytes`
    /// long. Returns `None` if only zeros follow.
    pub fn next_data(&self, from: u64, max_bytes: u64) -> Result<Option<Range<u64>>, Qcow2Error> {
        let cluster_bytes = self.header.cluster_bytes();
        let size = self.virtual_bytes();
        let mut at = from;
        while at < size {
            if self.l1_entry(at)? == 0 {
                at = (at / self.header.l2_covers_bytes() + 1) * self.header.l2_covers_bytes();
            } else if self.mapping(at)? == Mapping::Zeros {
                at = (at / cluster_bytes + 1) * cluster_bytes;
            } else {
                break;
            }
        }
        if at >= size {
            return Ok(None);
        }
        let limit = at.saturating_add(max_bytes.max(1)).min(size);
        let mut end = at;
        while end < limit && self.mapping(end)? != Mapping::Zeros {
            end = (end / cluster_bytes + 1) * cluster_bytes;
        }
        Ok(Some(at..end.min(limit)))
    }

    /// Reads `buffer.len()` bytes of the disk at `offset`. Fails if the range exceeds the disk.
    pub fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Qcow2Error> {
        let end = offset.saturating_add(buffer.len() as u64);
        if end > self.virtual_bytes() {
            return Err(Qcow2Error::OutOfRange { field: "the end of the read", value: end });
        }
        let cluster_bytes = self.header.cluster_bytes();
        let mut at = offset;
        let mut rest = buffer;
        while !rest.is_empty() {
            let inside = at % cluster_bytes;
            let room = usize::try_from(cluster_bytes - inside).unwrap_or(usize::MAX);
            let (piece, after) = rest.split_at_mut(room.min(rest.len()));
            match self.mapping(at)? {
                Mapping::Zeros => piece.fill(0),
                Mapping::Plain(host) => self.fill("a data cluster", host + inside, piece)?,
                Mapping::Compressed(host, len) => {
                    let whole = self.inflate(host, len)?;
                    let start = usize::try_from(inside).unwrap_or(usize::MAX);
                    piece.copy_from_slice(&whole[start..start + piece.len()]);
                }
            }
            at += piece.len() as u64;
            rest = after;
        }
        Ok(())
    }

    fn l1_entry(&self, at: u64) -> Result<u64, Qcow2Error> {
        let index = usize::try_from(at / self.header.l2_covers_bytes()).unwrap_or(usize::MAX);
        let entry = self.l1.get(index).copied().unwrap_or(0);
        self.aligned("an L1 entry", entry & !FLAG_COPIED)
    }

    /// Checks that a host offset is cluster-aligned and has no reserved bits set.
    fn aligned(&self, field: &'static str, offset: u64) -> Result<u64, Qcow2Error> {
        if offset & !OFFSET_MASK != 0 || !offset.is_multiple_of(self.header.cluster_bytes()) {
            return Err(Qcow2Error::OutOfRange { field, value: offset });
        }
        Ok(offset)
    }

    fn mapping(&self, at: u64) -> Result<Mapping, Qcow2Error> {
        let table_offset = self.l1_entry(at)?;
        if table_offset == 0 {
            return Ok(Mapping::Zeros);
        }
        let table = self.l2_table(table_offset)?;
        let index = (at / self.header.cluster_bytes()) % self.header.l2_entries();
        let entry = usize::try_from(index).ok().and_then(|i| table.get(i).copied()).unwrap_or(0);
        if entry & FLAG_COMPRESSED != 0 {
            return Ok(self.compressed(entry));
        }
        let zero = entry & FLAG_ZERO != 0;
        if entry & RESERVED_L2 != 0 || (zero && self.header.version < 3) {
            return Err(Qcow2Error::OutOfRange { field: "an L2 entry", value: entry });
        }
        let host = self.aligned("an L2 entry", entry & !(FLAG_COPIED | FLAG_ZERO))?;
        Ok(if zero || host == 0 { Mapping::Zeros } else { Mapping::Plain(host) })
    }

    /// "Compressed Clusters Descriptor": with x = 62 - (cluster_bits - 8), bits 0 to x-1 are the
    /// host offset and bits x to 61 the number of further 512-byte sectors.
    fn compressed(&self, entry: u64) -> Mapping {
        let x = 62 - (self.header.cluster_bits - 8);
        let host = entry & ((1 << x) - 1);
        let sectors = (entry & (FLAG_COMPRESSED - 1)) >> x;
        Mapping::Compressed(host, (sectors + 1) * 512 - host % 512)
    }

    fn l2_table(&self, offset: u64) -> Result<Arc<[u64]>, Qcow2Error> {
        if let Some(table) = self.l2.lock().unwrap_or_else(PoisonError::into_inner).get(offset) {
            return Ok(table);
        }
        let len = self.header.cluster_bytes();
        let bytes = read_exact(&self.file, self.file_bytes, "an L2 table", offset, len)?;
        let table: Arc<[u64]> = entries(&bytes).collect();
        self.l2.lock().unwrap_or_else(PoisonError::into_inner).put(offset, Arc::clone(&table));
        Ok(table)
    }

    fn inflate(&self, host: u64, len: u64) -> Result<Vec<u8>, Qcow2Error> {
        // The last sector of compressed data need not be whole, so the file may end inside it.
        let len = len.min(self.file_bytes.saturating_sub(host));
        let packed = read_exact(&self.file, self.file_bytes, "a compressed cluster", host, len)?;
        let size = usize::try_from(self.header.cluster_bytes()).unwrap_or(usize::MAX);
        let mut whole = vec![0; size];
        let mut stream = Decompress::new(false);
        match stream.decompress(&packed, &mut whole, FlushDecompress::Finish) {
            Ok(_) if stream.total_out() == self.header.cluster_bytes() => Ok(whole),
            done => Err(Qcow2Error::Inflate { offset: host, source: done.err() }),
        }
    }

    fn fill(&self, what: &'static str, offset: u64, buffer: &mut [u8]) -> Result<(), Qcow2Error> {
        let end = offset.checked_add(buffer.len() as u64);
        if end.is_none_or(|end| end > self.file_bytes) {
            return Err(Qcow2Error::Truncated { what, offset, file_bytes: self.file_bytes });
        }
        let io = |source| Qcow2Error::Io { verb: "read", what, offset, source };
        self.file.read_exact_at(buffer, offset).map_err(io)
    }
}

/// Reads `len` bytes at `offset`. Checks the range against the file's length before it allocates.
fn read_exact(
    file: &File,
    file_bytes: u64,
    what: &'static str,
    offset: u64,
    len: u64,
) -> Result<Vec<u8>, Qcow2Error> {
    let short = Qcow2Error::Truncated { what, offset, file_bytes };
    if offset.checked_add(len).is_none_or(|end| end > file_bytes) {
        return Err(short);
    }
    let Ok(len) = usize::try_from(len) else { return Err(short) };
    let mut bytes = vec![0; len];
    let io = |source| Qcow2Error::Io { verb: "read", what, offset, source };
    file.read_exact_at(&mut bytes, offset).map_err(io)?;
    Ok(bytes)
}

fn entries(bytes: &[u8]) -> impl Iterator<Item = u64> + '_ {
    bytes.chunks_exact(8).map(|b| u64::from_be_bytes(b.try_into().unwrap_or_default()))
}
