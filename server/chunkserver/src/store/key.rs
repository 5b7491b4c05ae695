//! Metadata store keys of chunks, chunk versions and rows. Pure. Byte tables:
//! `docs/internals/formats/chunkserver.md`.
//!
//! Invariant: keys are big-endian, so they sort by (copyset, layer, chunk, seq, row), and all rows
//! of a copyset, layer or version share a prefix. A key is never reused for other
//! content: layer ids are unique, and a merged version's seq stays below the minimum seq forever.

use super::pages::PageSet;
use ogee_common::id::{ChunkIndex, CopysetId, LayerId, VolumeSeq};
use ogee_common::limits::{PAGES_PER_ROW, ROWS_PER_CHUNK};
use ogee_disk::Table;
use std::ops::{Range, RangeInclusive};

/// Per copyset: [`KIND_APPLIED`], [`KIND_RECOVERY`] and [`KIND_BAD_PAGES`].
pub const TABLE_COPYSET: Table = Table::new(16, "copyset");
/// Per copyset and layer: fence, minimum seq, chain, tombstone.
pub const TABLE_LAYER: Table = Table::new(17, "layer");
/// Per chunk version: which rows exist.
pub const TABLE_VERSION: Table = Table::new(18, "version");
/// Per chunk version and row: states, checksums and addresses of its pages, and a patch.
pub const TABLE_ROW: Table = Table::new(19, "row");
/// The allocation bitmap. For each slab, it records which blocks the stored rows refer to.
pub const TABLE_BITMAP: Table = Table::new(20, "bitmap");
/// The slabs that have been allocated in the file system. The key is the slab's number, and the
/// value is empty.
pub const TABLE_SLAB: Table = Table::new(21, "slab");
/// The cleaner's pending work. Losing these records harms no data.
pub const TABLE_CLEANER: Table = Table::new(29, "cleaner");

/// Second part of a [`TABLE_COPYSET`] key: applied position and membership.
pub const KIND_APPLIED: u8 = 0;
/// Second part of a [`TABLE_COPYSET`] key: the state of an install.
pub const KIND_RECOVERY: u8 = 1;
/// Second part of a [`TABLE_COPYSET`] key: the pages that could not be repaired.
pub const KIND_BAD_PAGES: u8 = 4;

/// Every layer id.
pub const ALL_LAYERS: RangeInclusive<LayerId> = LayerId(0)..=LayerId(u64::MAX);

/// A chunk of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkKey {
    /// The layer.
    pub layer: LayerId,
    /// The chunk of the layer.
    pub chunk: ChunkIndex,
}

/// A chunk version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VersionKey {
    /// The chunk.
    pub at: ChunkKey,
    /// The volume seq with which this version was written. Each snapshot starts a new seq.
    pub seq: VolumeSeq,
}

/// A metadata row of a chunk version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowKey {
    /// The version.
    pub version: VersionKey,
    /// The row, 0 to 15.
    pub row: u8,
}

impl ChunkKey {
    /// All chunks of these layers.
    pub(crate) const fn all_of(layers: &RangeInclusive<LayerId>) -> RangeInclusive<Self> {
        Self { layer: *layers.start(), chunk: ChunkIndex(0) }..=Self {
            layer: *layers.end(),
            chunk: ChunkIndex(u32::MAX),
        }
    }
}

impl VersionKey {
    /// The length of its key, with which the keys of its rows begin.
    pub(crate) const BYTES: usize = 24;

    /// A version of a chunk.
    pub const fn new(layer: LayerId, chunk: ChunkIndex, seq: VolumeSeq) -> Self {
        Self { at: ChunkKey { layer, chunk }, seq }
    }

    /// The key of one of this version's rows.
    #[must_use]
    pub const fn row(self, row: u8) -> RowKey {
        RowKey { version: self, row }
    }

    /// Its key in [`TABLE_VERSION`].
    #[must_use]
    pub fn encode(&self, copyset: CopysetId) -> Vec<u8> {
        let mut key = layer_key(copyset, self.at.layer);
        key.extend_from_slice(&self.at.chunk.0.to_be_bytes());
        key.extend_from_slice(&self.seq.0.to_be_bytes());
        key
    }

    /// Decodes a [`TABLE_VERSION`] key; `None` if it is malformed.
    #[must_use]
    pub fn decode(key: &[u8]) -> Option<Self> {
        let key: &[u8; Self::BYTES] = key.try_into().ok()?;
        let (_, rest) = key.split_first_chunk::<4>()?;
        let (layer, rest) = rest.split_first_chunk::<8>()?;
        let (chunk, rest) = rest.split_first_chunk::<4>()?;
        let seq: &[u8; 8] = rest.try_into().ok()?;
        Some(Self::new(
            LayerId(u64::from_be_bytes(*layer)),
            ChunkIndex(u32::from_be_bytes(*chunk)),
            VolumeSeq(u64::from_be_bytes(*seq)),
        ))
    }
}

impl RowKey {
    /// Its key in [`TABLE_ROW`].
    #[must_use]
    pub fn encode(&self, copyset: CopysetId) -> Vec<u8> {
        let mut key = self.version.encode(copyset);
        key.push(self.row);
        key
    }

    /// The key of its patch in [`TABLE_ROW`].
    #[must_use]
    pub fn encode_patch(&self, copyset: CopysetId) -> Vec<u8> {
        let mut key = self.encode(copyset);
        key.push(0);
        key
    }
}

/// Key of a copyset's record in [`TABLE_COPYSET`].
#[must_use]
pub fn copyset_key(copyset: CopysetId, kind: u8) -> Vec<u8> {
    let mut key = copyset.0.to_be_bytes().to_vec();
    key.push(kind);
    key
}

/// Key of a layer in [`TABLE_LAYER`]; also the prefix of its versions and rows.
#[must_use]
pub fn layer_key(copyset: CopysetId, layer: LayerId) -> Vec<u8> {
    // Reserve enough capacity for the longest key with this prefix, which is that of a patch.
    let mut key = Vec::with_capacity(26);
    key.extend_from_slice(&copyset.0.to_be_bytes());
    key.extend_from_slice(&layer.0.to_be_bytes());
    key
}

/// The row that holds a page of a chunk, and the page's number in it.
#[must_use]
pub fn row_of(page: u32) -> (u8, u32) {
    let row = u8::try_from(page / PAGES_PER_ROW).expect("a chunk has few rows");
    debug_assert!(u32::from(row) < ROWS_PER_CHUNK);
    (row, page % PAGES_PER_ROW)
}

/// The first page of a row, relative to the chunk.
#[must_use]
pub fn first_page(row: u8) -> u32 {
    u32::from(row) * PAGES_PER_ROW
}

/// The pages of a row, relative to the chunk.
pub(crate) fn pages_of_row(row: u8) -> Range<u32> {
    first_page(row)..first_page(row) + PAGES_PER_ROW
}

/// The maximal runs of some pages of a row, relative to the chunk.
pub(crate) fn runs_of(row: u8, pages: PageSet) -> impl Iterator<Item = Range<u32>> {
    pages.runs().map(move |run| first_page(row) + run.start..first_page(row) + run.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: VersionKey = VersionKey::new(LayerId(0x1122), ChunkIndex(0x33), VolumeSeq(0x44));

    #[test]
    fn keys_are_pinned() {
        let copyset = CopysetId(0xAB);
        let golden =
            [0, 0, 0, 0xAB, 0, 0, 0, 0, 0, 0, 0x11, 0x22, 0, 0, 0, 0x33, 0, 0, 0, 0, 0, 0, 0, 0x44];
        assert_eq!(KEY.encode(copyset), golden);
        assert_eq!(VersionKey::decode(&golden), Some(KEY));
        assert_eq!(KEY.row(7).encode(copyset), [&golden[..], &[7]].concat());
        assert_eq!(copyset_key(copyset, KIND_RECOVERY), [0, 0, 0, 0xAB, 1]);
        assert_eq!(layer_key(copyset, LayerId(0x1122)), golden[..12]);
    }

    #[test]
    fn rows_tile_the_chunk() {
        assert_eq!(row_of(0), (0, 0));
        assert_eq!(row_of(255), (0, 255));
        assert_eq!(row_of(4095), (15, 255));
        assert_eq!(first_page(15), 3840);
    }
}
