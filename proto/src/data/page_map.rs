//! [`PageMapHeader`] and [`PageMapReply`]: which pages of a chunk hold data, and which have
//! changed. [`ChunkListHeader`] asks a copyset which chunks have any such pages, so that the others
//! can be skipped.
//!
//! Invariants: a page map covers the whole chunk and has one of two fixed
//! sizes, whatever the chunk holds. No page is both data and zero.

use super::codec::{DecodeError, PAGE_SET_BYTES, Reader, Result, reject_if};
use super::frame::Opcode;
use super::headers::{Ancestor, LayerHeader, put_chain, take_chain};
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::{CHUNK_BYTES, PAGES_PER_CHUNK};

/// A set of pages of a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkPages(Box<[u8; Self::BYTES]>);

impl ChunkPages {
    /// Bytes on the wire: page `p` is bit `p % 8` of byte `p / 8`.
    pub const BYTES: usize = PAGES_PER_CHUNK as usize / 8;

    /// No page.
    pub fn none() -> Self {
        Self(Box::new([0; Self::BYTES]))
    }

    /// Every page.
    pub fn all() -> Self {
        Self(Box::new([0xFF; Self::BYTES]))
    }

    /// Whether the set contains `page` (0 to 4095).
    pub fn contains(&self, page: u32) -> bool {
        self.0[page as usize / 8] >> (page % 8) & 1 == 1
    }

    /// The pages, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> {
        let used = (0u32..).zip(self.0.iter()).filter(|(_, bits)| **bits != 0);
        used.flat_map(|(byte, _)| byte * 8..byte * 8 + 8).filter(|page| self.contains(*page))
    }

    /// The pages in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self(Box::new(std::array::from_fn(|byte| self.0[byte] | other.0[byte])))
    }

    /// The pages in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        Self(Box::new(std::array::from_fn(|byte| self.0[byte] & other.0[byte])))
    }

    /// The number of pages.
    pub fn count(&self) -> u32 {
        self.0.iter().map(|byte| byte.count_ones()).sum()
    }

    /// Adds a page, 0 to 4095.
    pub fn insert(&mut self, page: u32) {
        self.0[page as usize / 8] |= 1 << (page % 8);
    }

    /// Replaces the bitmap of one row (0 to 15).
    pub fn set_row(&mut self, row: u8, pages: &[u8; PAGE_SET_BYTES]) {
        self.0[usize::from(row) * PAGE_SET_BYTES..][..PAGE_SET_BYTES].copy_from_slice(pages);
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0[..]
    }

    pub(super) fn take(r: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        Ok(Self(Box::new(r.array(field)?)))
    }
}

/// Requests a chunk's page map at one seq of a layer, including pages from its ancestors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageMapHeader {
    /// Address and fencing fields, as in a Read. Always covers a whole chunk.
    pub at: LayerHeader,
    /// The moment to compare with: a seq of the layer itself or of one of its ancestors. `None`:
    /// nothing is compared.
    pub since: Option<Ancestor>,
    /// Parents, as in a Read.
    pub chain: Vec<Ancestor>,
}

impl PageMapHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        self.encode_as(Opcode::PageMap)
    }

    fn encode_as(&self, opcode: Opcode) -> Bytes {
        let mut b = BytesMut::with_capacity(LayerHeader::BYTES + 16 + self.chain.len() * 16);
        self.at.put(opcode, self.chain.len(), &mut b);
        b[1] = u8::from(self.since.is_some());
        put_chain(self.since.as_slice(), &mut b);
        put_chain(&self.chain, &mut b);
        b.freeze()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        Self::decode_as(Opcode::PageMap, header)
    }

    fn decode_as(opcode: Opcode, header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        let (at, modifier, count) = LayerHeader::take(opcode, CHUNK_BYTES, &mut r)?;
        reject_if(at.offset != 0 || at.len != CHUNK_BYTES, "offset or len")?;
        let since = match modifier {
            0 => None,
            1 => Some(Ancestor {
                layer: LayerId(r.u64("since")?),
                seq: VolumeSeq(r.u64("since seq")?),
            }),
            _ => return Err(DecodeError::OutOfRange("modifier")),
        };
        reject_if(since.is_some_and(|s| s.layer.0 == 0), "id 0")?;
        let chain = take_chain(count, &mut r)?;
        r.finish()?;
        Ok(Self { at, since, chain })
    }
}

/// A chunk's page map. A page in neither set was never written, not even in an ancestor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageMapReply {
    /// Pages with data.
    pub data: ChunkPages,
    /// Pages that were zeroed and take no space.
    pub zero: ChunkPages,
    /// Pages that may have changed after `since`, if it was given. Includes all that differ, and
    /// some that were rewritten with the same content.
    pub changed: Option<ChunkPages>,
}

impl PageMapReply {
    /// The safe assumption for an unknown chunk: every page has data and has changed.
    pub fn unknown() -> Self {
        Self { data: ChunkPages::all(), zero: ChunkPages::none(), changed: Some(ChunkPages::all()) }
    }

    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(1 + 3 * ChunkPages::BYTES);
        b.put_u8(u8::from(self.changed.is_some()));
        for pages in [&self.data, &self.zero].into_iter().chain(&self.changed) {
            b.put_slice(&pages.0[..]);
        }
        b.freeze()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        let flags = r.u8("flags")?;
        reject_if(flags > 1, "flags")?;
        let data = ChunkPages::take(&mut r, "data pages")?;
        let zero = ChunkPages::take(&mut r, "zero pages")?;
        let changed =
            if flags == 1 { Some(ChunkPages::take(&mut r, "changed pages")?) } else { None };
        r.finish()?;
        reject_if(data.0.iter().zip(zero.0.iter()).any(|(d, z)| d & z != 0), "pages")?;
        Ok(Self { data, zero, changed })
    }
}

/// Asks a copyset for the chunks whose page maps may show a change, starting at the header's chunk.
/// Without `since`, it lists every chunk that holds a page. `since` must be an earlier position of
/// the layer or of one of its ancestors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkListHeader(pub PageMapHeader);

impl ChunkListHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        self.0.encode_as(Opcode::ChunkList)
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        PageMapHeader::decode_as(Opcode::ChunkList, header).map(Self)
    }
}

/// The first of the requested chunks, in ascending order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkListReply(pub Vec<ChunkIndex>);

impl ChunkListReply {
    /// The most chunks in one reply, which then takes 4 KiB. If a reply has this many, more may
    /// follow.
    pub const CHUNKS_MAX: usize = 1024;

    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        self.0.iter().flat_map(|chunk| chunk.0.to_le_bytes()).collect()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        let chunks = r.u32s((header.len() / 4).min(Self::CHUNKS_MAX), "chunks")?;
        r.finish()?;
        reject_if(!chunks.is_sorted_by(|a, b| a < b), "chunks")?;
        Ok(Self(chunks.into_iter().map(ChunkIndex).collect()))
    }
}
