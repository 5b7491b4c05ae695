//! Segment file names, the log's identity file, and preparation of the next segment. Recovery and
//! the writer's housekeeping job call these blocking functions.
//!
//! A freed segment keeps its name until it is reused, oldest first. File numbers therefore stay
//! consecutive, and recovery detects a missing file. The new name is durable before the file is
//! reused, so a crash cannot leave new batches under the old name.

use super::WalOptions;
use super::error::{Result, WalError, WalErrorKind};
use super::format::{u32_at, u64_at};
use ogee_common::checksum::crc32c;
use ogee_common::rng;
use ogee_disk::{DataDir, DiskError, DiskErrorKind, LogFile};
use std::sync::Arc;

pub(super) const IDENTITY_NAME: &str = "identity";
/// Name of a segment that is being created.
pub(super) const TEMP_NAME: &str = "creating.tmp";
const IDENTITY_MAGIC: &[u8; 4] = b"OGWI";
const IDENTITY_BYTES: usize = 24;

pub(super) fn segment_name(number: u64) -> String {
    format!("segment-{number:016x}")
}

pub(super) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("segment-")?;
    if digits.len() != 16 {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}

/// The log's id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WalIdentity {
    /// A random id, stored in every batch.
    pub(super) log: u64,
}

impl WalIdentity {
    pub(super) fn create(dir: &DataDir, path: &str) -> Result<Self> {
        let identity = Self { log: rng::nonzero_u64() };
        dir.write_small(path, &identity.encode()).map_err(|e| WalError::disk("create log", e))?;
        Ok(identity)
    }

    pub(super) fn encode(self) -> [u8; IDENTITY_BYTES] {
        let mut b = [0u8; IDENTITY_BYTES];
        b[..4].copy_from_slice(IDENTITY_MAGIC);
        b[4] = 1;
        b[8..16].copy_from_slice(&self.log.to_le_bytes());
        let crc = crc32c(&b[..20]);
        b[20..].copy_from_slice(&crc.to_le_bytes());
        b
    }

    pub(super) fn decode(b: &[u8]) -> Option<Self> {
        let b: &[u8; IDENTITY_BYTES] = b.try_into().ok()?;
        let crc = u32_at(b, 20);
        if b[..4] != *IDENTITY_MAGIC || b[4] != 1 || crc != crc32c(&b[..20]) {
            return None;
        }
        Some(Self { log: u64_at(b, 8) })
    }

    pub(super) fn read(dir: &DataDir, path: &str) -> Result<Option<Self>> {
        let op = "read log identity";
        let Some(bytes) = dir.read_small(path, 4096).map_err(|e| WalError::disk(op, e))? else {
            return Ok(None);
        };
        Self::decode(&bytes).map(Some).ok_or(WalError::new(WalErrorKind::Corrupt, op))
    }
}

#[derive(Debug, Clone)]
pub(super) struct SegmentDir {
    pub(super) dir: DataDir,
    pub(super) sub: String,
}

impl SegmentDir {
    pub(super) fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.sub)
    }

    /// Whether a new segment would leave [`WalOptions::free_bytes_min`] in the file system.
    pub(super) fn has_room(&self, options: &WalOptions) -> bool {
        options.free_bytes_min.is_none_or(|min| {
            self.dir.usage().map_or(true, |disk| disk.free_bytes >= min + options.segment_bytes)
        })
    }

    /// Whether a failed attempt to rename or remove segment `number` can safely be retried: the
    /// disk was full, and the file still has its old name.
    pub(super) fn is_untouched(&self, number: u64, error: &DiskError) -> bool {
        error.kind() == DiskErrorKind::NoSpace && self.dir.holds(&self.path(&segment_name(number)))
    }

    /// Prepares the file of segment `number`, reusing `freed` if it has the right size. Otherwise
    /// deletes `freed`, which is the oldest and so leaves no gap, and creates a new file.
    pub(super) fn prepare(
        &self,
        number: u64,
        bytes: u64,
        freed: Option<(u64, Arc<LogFile>)>,
    ) -> Result<Arc<LogFile>, DiskError> {
        let name = self.path(&segment_name(number));
        if let Some((old, file)) = freed {
            if file.bytes() == bytes {
                self.dir.rename(&self.path(&segment_name(old)), &name)?;
                return Ok(file);
            }
            self.remove(old)?;
        }
        let temp = self.path(TEMP_NAME);
        self.dir.unlink(&temp)?;
        LogFile::create_zeroed(&self.dir, &temp, bytes)?;
        self.dir.rename(&temp, &name)?;
        Ok(Arc::new(LogFile::open(&self.dir, &name)?))
    }

    /// Deletes a freed segment, the oldest.
    pub(super) fn remove(&self, number: u64) -> Result<(), DiskError> {
        let name = self.path(&segment_name(number));
        self.dir.unlink(&name)?;
        self.dir.sync_dir_of(&name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_identity_are_read_back() {
        assert_eq!(segment_name(0x1f), "segment-000000000000001f");
        assert_eq!(segment_number(&segment_name(u64::MAX)), Some(u64::MAX));
        assert_eq!(segment_number("segment-1"), None);
        assert_eq!(segment_number("creating.tmp"), None);
        let identity = WalIdentity { log: 7 };
        assert_eq!(WalIdentity::decode(&identity.encode()), Some(identity));
        for i in 0..IDENTITY_BYTES {
            let mut b = identity.encode();
            b[i] ^= 1;
            assert_eq!(WalIdentity::decode(&b), None, "byte {i}");
        }
    }
}
