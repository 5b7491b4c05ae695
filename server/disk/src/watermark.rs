//! [`Watermark`]: a small file that says how much of a log is known to be durable.
//!
//! A log alone cannot tell whether its end was torn by a power cut, which is normal, or was lost
//! later, which loses acknowledged data. So recovery must reach the watermark, and may drop
//! whatever lies beyond it.
//!
//! Invariant: the owner raises a watermark only *after* the log is durable that far. So a stale
//! watermark is always safe, and needs no flush. The file has two slots in different sectors, which
//! are written in turn; a torn one is ignored.
//!
//! | bytes of a slot, at offsets 0 and 512 | field |
//! | --- | --- |
//! | 0..24 | three u64, little-endian; the owner gives them their meaning |
//! | 24..28 | CRC32C of bytes 0..24 |

use crate::error::{DiskError, DiskErrorKind, Result};
use ogee_common::checksum::crc32c;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) const FILE_NAME: &str = "watermark";
/// A crash in [`Watermark::create`] may leave this file.
pub(crate) const TEMP_NAME: &str = "watermark.new";
const SLOT_BYTES: usize = 28;
const SECOND_SLOT: usize = 512;

/// A position in a log. Later positions compare greater.
pub type WatermarkValue = [u64; 3];

/// An open watermark file. All methods block.
#[derive(Debug)]
pub struct Watermark {
    file: File,
    path: PathBuf,
    is_second_next: AtomicBool,
}

impl Watermark {
    /// The watermark in `folder`; `None` if it has none. Fails with `Corrupt` if neither slot is
    /// intact, or with `Io`.
    pub fn read(folder: &Path) -> Result<Option<WatermarkValue>> {
        let op = "read watermark";
        let path = folder.join(FILE_NAME);
        let bytes = match fs::read(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other.map_err(|e| DiskError::new(op, &path, e))?,
        };
        let newest = bytes.chunks(SECOND_SLOT).filter_map(decode).max();
        newest.map(Some).ok_or_else(|| {
            DiskError::with_kind(
                DiskErrorKind::Corrupt,
                op,
                &path,
                io::ErrorKind::InvalidData.into(),
            )
        })
    }

    /// Durably makes `value` the watermark in `folder`. Fails with `NoSpace` or `Io`.
    pub fn create(folder: &Path, value: WatermarkValue) -> Result<Self> {
        let path = folder.join(FILE_NAME);
        let create = || {
            let temp = folder.join(TEMP_NAME);
            let file = File::create(&temp)?;
            crate::data_dir::overwrite_in_place(&file)?;
            // Write a whole page, because btrfs stores a shorter file inline in its metadata, where
            // each change needs free space.
            file.write_all_at(&[0; crate::ALIGN], 0)?;
            file.write_all_at(&encode(value), 0)?;
            file.write_all_at(&encode(value), SECOND_SLOT as u64)?;
            file.sync_all()?;
            fs::rename(&temp, &path)?;
            File::open(folder)?.sync_all()?;
            Ok(file)
        };
        let file = create().map_err(|e| DiskError::new("create watermark", &path, e))?;
        Ok(Self { file, path, is_second_next: AtomicBool::new(false) })
    }

    /// Raises the watermark in the page cache, where it outlives the process but not a power cut.
    pub fn raise(&self, value: WatermarkValue) -> Result<()> {
        let offset = if self.is_second_next.fetch_not(Ordering::Relaxed) { SECOND_SLOT } else { 0 };
        let written = self.file.write_all_at(&encode(value), offset as u64);
        written.map_err(|e| DiskError::new("raise watermark", &self.path, e))
    }

    /// Makes the watermark durable.
    pub fn flush(&self) -> Result<()> {
        self.file.sync_data().map_err(|e| DiskError::new("flush watermark", &self.path, e))
    }
}

fn encode(value: WatermarkValue) -> [u8; SLOT_BYTES] {
    let mut slot = [0; SLOT_BYTES];
    let (body, crc) = slot.split_at_mut(SLOT_BYTES - 4);
    body.copy_from_slice(value.map(u64::to_le_bytes).as_flattened());
    crc.copy_from_slice(&crc32c(body).to_le_bytes());
    slot
}

fn decode(sector: &[u8]) -> Option<WatermarkValue> {
    let slot = sector.first_chunk::<SLOT_BYTES>()?;
    let value = std::array::from_fn(|i| u64::from_le_bytes(slot.as_chunks().0[i]));
    (encode(value) == *slot).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_intact_slot_counts() {
        let folder = tempfile::tempdir().unwrap();
        let read = || Watermark::read(folder.path());
        assert_eq!(read().unwrap(), None);
        let watermark = Watermark::create(folder.path(), [1, 9, 9]).unwrap();
        for value in [[2, 0, 0], [2, 0, 1], [3, 0, 0]] {
            watermark.raise(value).unwrap();
            assert_eq!(read().unwrap(), Some(value));
        }
        watermark.file.write_all_at(&[7], 1).unwrap();
        assert_eq!(read().unwrap(), Some([2, 0, 1]));
        watermark.file.set_len(SECOND_SLOT as u64).unwrap();
        assert_eq!(read().unwrap_err().kind(), DiskErrorKind::Corrupt);
    }
}
