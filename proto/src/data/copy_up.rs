//! [`CopyUpHeader`]: copies pages from a layer's backup into the layer's base version.
//!
//! Invariants: the header encodes its own length and the payload's, so `header ++ payload` is a
//! self-describing [`super::Command`], like a Write. It has no seq, epoch or term, because its
//! effect does not depend on the sender or the time (`ogee_chunkserver::store::write`). A page is
//! data or zeros, never both.

use super::codec::{PAGE_SET_BYTES, Reader, Result, put_count, reject_if, whole};
use super::frame::Opcode;
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::checksum::{PAGE, ZERO_PAGE_CRC, crc32c};
use ogee_common::id::{ChunkIndex, CopysetId, LayerId};
use ogee_common::limits::{PAGES_PER_ROW, ROWS_PER_CHUNK};

/// Pages of one row of a chunk: bit 0 of the first byte of a set is the row's first page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyUpPages {
    /// The row of 256 pages in its chunk, 0 to 15.
    pub row: u8,
    /// Pages whose data follows the header, in order.
    pub data: [u8; PAGE_SET_BYTES],
    /// Pages that are zeros.
    pub zero: [u8; PAGE_SET_BYTES],
    /// CRC32C of each page of `data`, in order.
    pub crcs: Vec<u32>,
}

impl CopyUpPages {
    /// Builds the bitmaps and the payload (the non-zero pages) for the pages that `wanted` selects.
    /// `content` must be whole pages that start at `first_page` and stay within the row.
    pub fn of(
        row: u8,
        first_page: u32,
        content: &[u8],
        wanted: impl Fn(u32) -> bool,
    ) -> (Self, Bytes) {
        let mut pages =
            Self { row, data: [0; PAGE_SET_BYTES], zero: [0; PAGE_SET_BYTES], crcs: vec![] };
        let mut data = BytesMut::new();
        for (page, bytes) in (first_page..PAGES_PER_ROW)
            .zip(content.chunks_exact(PAGE))
            .filter(|(page, _)| wanted(*page))
        {
            let crc = crc32c(bytes);
            let is_zero = crc == ZERO_PAGE_CRC && bytes.iter().all(|b| *b == 0);
            let set = if is_zero { &mut pages.zero } else { &mut pages.data };
            set[page as usize / 8] |= 1 << (page % 8);
            if !is_zero {
                pages.crcs.push(crc);
                data.put_slice(bytes);
            }
        }
        (pages, data.freeze())
    }

    /// Whether there is nothing to copy up.
    pub fn is_empty(&self) -> bool {
        self.data.iter().chain(&self.zero).all(|b| *b == 0)
    }

    /// Length of the payload in bytes.
    pub fn data_bytes(&self) -> usize {
        self.crcs.len() * PAGE
    }

    /// Whether `data` has the right length and checksums.
    pub fn matches(&self, data: &[u8]) -> bool {
        data.len() == self.data_bytes()
            && data.chunks_exact(PAGE).zip(&self.crcs).all(|(page, crc)| crc32c(page) == *crc)
    }
}

/// Fill pages that a layer's base version lacks. Sent by the client that read them from the backup,
/// and stored in the Raft log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyUpHeader {
    /// The copyset the chunk lies in.
    pub copyset: CopysetId,
    /// The layer being restored.
    pub layer: LayerId,
    /// The chunk of the layer.
    pub chunk: ChunkIndex,
    /// The pages.
    pub pages: CopyUpPages,
}

impl CopyUpHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let pages = &self.pages;
        let mut b = BytesMut::with_capacity(20 + 2 * PAGE_SET_BYTES + pages.crcs.len() * 4);
        b.put_u8(Opcode::CopyUp as u8);
        b.put_u8(pages.row);
        put_count(&mut b, pages.crcs.len());
        b.put_u32_le(self.copyset.0);
        b.put_u32_le(self.chunk.0);
        b.put_u64_le(self.layer.0);
        b.put_slice(&pages.data);
        b.put_slice(&pages.zero);
        pages.crcs.iter().for_each(|crc| b.put_u32_le(*crc));
        b.freeze()
    }

    /// Decodes a header that fills `header`.
    pub fn decode(header: &[u8]) -> Result<Self> {
        whole(header, Self::take)
    }

    pub(super) fn take(r: &mut Reader<'_>) -> Result<Self> {
        reject_if(r.u8("opcode")? != Opcode::CopyUp as u8, "opcode")?;
        let row = r.u8("row")?;
        let count = usize::from(r.u16("count")?);
        let copyset = CopysetId(r.u32("copyset")?);
        let chunk = ChunkIndex(r.u32("chunk")?);
        let layer = LayerId(r.u64("layer")?);
        let data: [u8; PAGE_SET_BYTES] = r.array("data")?;
        let zero: [u8; PAGE_SET_BYTES] = r.array("zero")?;
        reject_if(layer.0 == 0 || copyset.0 == 0 || u32::from(row) >= ROWS_PER_CHUNK, "copy-up")?;
        let both = data.iter().zip(&zero).any(|(d, z)| d & z != 0);
        let pages: usize = data.iter().map(|b| b.count_ones() as usize).sum();
        reject_if(both || pages != count, "pages")?;
        let crcs = r.u32s(count, "crc")?;
        Ok(Self { copyset, layer, chunk, pages: CopyUpPages { row, data, zero, crcs } })
    }
}
