//! The contents of a disk, as the oracle represents them.
//!
//! Each write has a random number, its *stamp*, from which the bytes of its sectors are derived. A
//! disk is therefore described completely by the stamp of each sector that is not zero. The bytes
//! compress to half at best, so that bandwidth limits take effect.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, ReadPiece};
use std::collections::BTreeMap;
use std::ops::Range;

const SECTOR_BYTES: usize = 512;
const SECTOR: u64 = SECTOR_BYTES as u64;
/// A guest writes only this many bytes at the start of each stride.
pub(super) const REGION_BYTES: u64 = 64 << 10;
/// The most strides that a disk can grow to.
pub(super) const STRIDES_MAX: u64 = 5;
const READ_BYTES_MAX: u64 = 16 << 20;

/// The shape of all disks of one seed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Layout {
    /// Disks grow in steps of this size, which is that of a backup block or of a chunk.
    pub(super) stride_bytes: u64,
    /// The logical sector size, 512 or 4096.
    pub(super) sector_bytes: u32,
}

/// The longest discard that is sometimes sent as a write of zeros instead, in bytes.
const ZEROS_WRITTEN_MAX: u64 = 1 << 20;

/// A write or a discard of whole sectors.
#[derive(Debug, Clone)]
pub(super) struct Change {
    pub(super) disk: usize,
    pub(super) bytes: Range<u64>,
    /// `None` for a discard.
    pub(super) stamp: Option<u64>,
}

impl Change {
    fn sectors(&self) -> Range<u64> {
        self.bytes.start / SECTOR..self.bytes.end / SECTOR
    }

    pub(super) async fn send(&self, device: &impl BlockDevice) -> Result<()> {
        let Range { start, end } = self.bytes;
        match self.stamp {
            // Zeros that are written as data become holes too, where they cover whole pages.
            None if end - start <= ZEROS_WRITTEN_MAX && (start / SECTOR).is_multiple_of(3) => {
                device.write(start, vec![0; usize::try_from(end - start)?].into()).await?;
            }
            None => device.discard(start, end - start).await?,
            Some(stamp) => {
                let data = self.sectors().flat_map(|sector| bytes_of(stamp, sector));
                device.write(start, Bytes::from_iter(data)).await?;
            }
        }
        Ok(())
    }
}

/// The stamp, followed by a xorshift sequence (Marsaglia 2003) that also depends on the position.
fn bytes_of(stamp: u64, sector: u64) -> [u8; SECTOR_BYTES] {
    let mut bytes = [0; SECTOR_BYTES];
    let mut state = stamp ^ sector.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    bytes[..8].copy_from_slice(&stamp.to_le_bytes());
    for word in bytes[8..].chunks_exact_mut(8) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        word.copy_from_slice(&state.to_le_bytes());
    }
    // Two writes in three repeat a part of each sector, so that their pages can be compressed.
    let repeated = [0, 160, 256][(stamp % 3) as usize];
    bytes.copy_within(..repeated, SECTOR_BYTES - repeated);
    bytes
}

/// The stamps of a disk's nonzero sectors. A disk counts as zero beyond its end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Content(BTreeMap<u64, u64>);

impl Content {
    /// Reads every byte of a disk, including the parts that nobody should have written.
    pub(super) async fn read(device: &impl BlockDevice) -> Result<Self> {
        Self::read_range(device, 0..device.info().size_bytes).await
    }

    /// Fails if a sector is neither zero nor exactly what some write has put at its position.
    pub(super) async fn read_range(device: &impl BlockDevice, bytes: Range<u64>) -> Result<Self> {
        let mut content = Self::default();
        let mut offset = bytes.start;
        while offset < bytes.end {
            let len = u32::try_from(READ_BYTES_MAX.min(bytes.end - offset))?;
            let read = device.read(offset, len).await?;
            ensure!(read.len() == len as usize, "a read of {len} bytes returned {}", read.len());
            for piece in read.pieces {
                if let ReadPiece::Data(data) = &piece {
                    content.parse(offset / SECTOR, data)?;
                }
                offset += piece.len() as u64;
            }
        }
        Ok(content)
    }

    fn parse(&mut self, first: u64, data: &[u8]) -> Result<()> {
        for (sector, bytes) in (first..).zip(data.chunks(SECTOR_BYTES)) {
            if bytes != [0; SECTOR_BYTES] {
                let stamp = u64::from_le_bytes(*bytes.first_chunk().context("a short sector")?);
                ensure!(
                    bytes == bytes_of(stamp, sector),
                    "nobody wrote the data in sector {sector}"
                );
                self.0.insert(sector, stamp);
            }
        }
        Ok(())
    }

    pub(super) fn with(&self, change: &Change) -> Self {
        let mut changed = self.clone();
        for sector in change.sectors() {
            match change.stamp {
                Some(stamp) => changed.0.insert(sector, stamp),
                None => changed.0.remove(&sector),
            };
        }
        changed
    }

    /// The part that lies within `bytes`.
    pub(super) fn within(&self, bytes: &Range<u64>) -> Self {
        let sectors = self.0.range(bytes.start / SECTOR..bytes.end / SECTOR);
        Self(sectors.map(|(sector, stamp)| (*sector, *stamp)).collect())
    }

    /// Whether each sector is as in `before` or as in `after`. A write in flight can leave that.
    pub(super) fn lies_between(&self, before: &Self, after: &Self) -> bool {
        self.0.keys().chain(before.0.keys()).all(|sector| {
            let found = self.0.get(sector);
            found == before.0.get(sector) || found == after.0.get(sector)
        })
    }

    /// The sectors in which two contents differ.
    pub(super) fn differences(&self, other: &Self) -> Vec<u64> {
        let only_in_other = other.0.keys().filter(|sector| !self.0.contains_key(sector));
        let changed = self.0.keys().filter(|sector| self.0.get(sector) != other.0.get(sector));
        let mut sectors = Vec::from_iter(changed.chain(only_in_other).copied());
        sectors.sort_unstable();
        sectors
    }

    /// Fails unless this is the `expected` content, and says where it differs.
    pub(super) fn require(&self, expected: &Self) -> Result<()> {
        let wrong = self.differences(expected);
        let Some(first) = wrong.first() else { return Ok(()) };
        let [found, expected] = [self, expected].map(|content| content.0.get(first));
        anyhow::bail!("sectors {wrong:?} are wrong; the first has {found:x?}, not {expected:x?}")
    }
}
