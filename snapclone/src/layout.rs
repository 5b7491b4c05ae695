//! Object keys of a repository, as listed in `docs/internals/formats/backup.md`. No IO.
//!
//! Invariant: no run reuses a key of another run, so a delayed delete can never hit a newer object.

use crate::index::{BackupId, BackupReason};
use ogee_common::owner::DiskId;
use ring::digest::SHA256_OUTPUT_LEN;
use serde::{Deserialize, Serialize};

/// The repository's description.
pub(crate) const REPOSITORY: &str = "repository.json";
/// Prefix of blocks, followed by run and address.
pub(crate) const BLOCKS: &str = "blocks/";
/// Prefix of indexes, followed by the backup's id.
pub(crate) const INDEXES: &str = "index/";
/// Prefix of the copies of indexes that were removed, followed by the backup's id.
pub(crate) const REMOVED: &str = "removed/";
/// Prefix of the receipts that garbage collection writes when it deletes such copies, followed by a
/// random number.
pub(crate) const RECEIPTS: &str = "collected/";
/// Prefix of pins, followed by the backup's id, a cluster and a random number.
pub(crate) const PINS: &str = "pins/";
/// Credentials that may not delete a pin release it by creating an object with the pin's key plus
/// this suffix.
pub(crate) const RELEASED: &str = ".released";
/// A key that is never written. Deleting it tests whether the credentials permit deletion.
pub(crate) const DELETION_PROBE: &str = "probes/delete";
/// Prefix of the catalog's links, which end in a [`BackupKey`].
pub(crate) const CATALOG: &str = "catalog/";
/// Prefix of damage marks, followed by the volume and a [`BackupKey`].
pub(crate) const DAMAGED: &str = "damaged/";
/// Prefix of heartbeats, followed by the run and a number.
pub(crate) const HEARTBEATS: &str = "heartbeats/";
/// Prefix of the records of runs, followed by the volume and a [`BackupKey`].
pub(crate) const RUNS: &str = "runs/";
/// Prefix of boot profiles, followed by the backup's run.
pub(crate) const PROFILES: &str = "profiles/";
/// Filler that is deleted when a full repository needs room to delete backups.
pub(crate) const RESERVE: &str = "reserve";
/// The object that tests a server for create-if-absent. It is never deleted.
pub(crate) const PROBE: &str = "probes/create";

/// A content address: SHA-256, or HMAC-SHA-256 in an encrypted repository.
pub(crate) type Address = [u8; SHA256_OUTPUT_LEN];

/// Where a block is stored: the run that wrote it and its content address. All zeros: no block, the
/// range is zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) struct BlockRef {
    /// The run, never 0 for a block.
    pub run: u64,
    /// The content address.
    pub address: Address,
}

impl BlockRef {
    /// A range of zeros.
    pub(crate) const ZEROS: Self = Self { run: 0, address: [0; SHA256_OUTPUT_LEN] };

    pub(crate) fn is_zeros(&self) -> bool {
        self.run == 0
    }

    pub(crate) fn key(&self) -> String {
        format!("{}{}", run_blocks(self.run), hex::encode(self.address))
    }

    pub(crate) fn parse(key: &str) -> Option<Self> {
        let (run, address) = key.strip_prefix(BLOCKS)?.split_once('/')?;
        let found = Self { run: parse_run(run)?, address: unhex(address)? };
        (!found.is_zeros()).then_some(found)
    }
}

pub(crate) fn removed_key(id: BackupId) -> String {
    format!("{REMOVED}{id}")
}

/// Prefix of a run's blocks.
pub(crate) fn run_blocks(run: u64) -> String {
    format!("{BLOCKS}{run:016x}/")
}

pub(crate) fn profile_key(run: u64) -> String {
    format!("{PROFILES}{run:016x}")
}

/// The key of a backup's index, or of its run's tombstone.
pub(crate) fn index_key(id: BackupId) -> String {
    format!("{INDEXES}{id}")
}

pub(crate) fn parse_index_key(key: &str) -> Option<BackupId> {
    key.strip_prefix(INDEXES)?.parse().ok()
}

pub(crate) fn heartbeat_key(run: BackupId, number: u64) -> String {
    format!("{HEARTBEATS}{run}-{number:016x}")
}

/// Returns the run that wrote a heartbeat.
pub(crate) fn parse_heartbeat(key: &str) -> Option<BackupId> {
    key.strip_prefix(HEARTBEATS)?.split_once('-')?.0.parse().ok()
}

/// What a listing shows about a backup or its run, without reading any object. It is the last part
/// of the keys of links, run records and damage marks. The values sort oldest first, but their text
/// form sorts newest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct BackupKey {
    /// When the snapshot was taken, milliseconds since 1970 by the cluster's clock.
    pub snapshot_unix_ms: u64,
    /// A number that grows with each backup of the volume. Concurrent runs may get the same number.
    pub generation: u64,
    /// The volume.
    pub disk: DiskId,
    /// Why the backup was made.
    pub reason: BackupReason,
    /// The consistency point of its group; 0 if it has none.
    pub point: u64,
    /// The backup.
    pub id: BackupId,
}

/// A text is not a [`BackupKey`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid backup key")]
pub struct BackupKeyError;

impl BackupKey {
    /// Parses the end of the key of a link, a run record or a damage mark.
    pub(crate) fn parse(object: &str) -> Option<Self> {
        let text = object.rsplit(['/', '.']).next()?;
        let parts: Vec<&str> = text.split('_').collect();
        let [time, generation, disk, reason, point, id] = parts[..] else { return None };
        let number = |text| u64::from_str_radix(text, 16).ok();
        let key = Self {
            snapshot_unix_ms: !number(time)?,
            generation: !number(generation)?,
            disk: disk.parse().ok()?,
            reason: match reason {
                "manual" => BackupReason::Manual,
                "parent" => BackupReason::Parent,
                _ => BackupReason::Policy(reason.strip_prefix("policy")?.parse().ok()?),
            },
            point: number(point)?,
            id: id.parse().ok()?,
        };
        // Accept only the canonical spelling, so that an object has exactly one name.
        (key.to_string() == text).then_some(key)
    }

    /// The key of the run's record.
    pub(crate) fn record(&self) -> String {
        format!("{RUNS}{}/{self}", self.disk)
    }

    /// The key of the backup's damage mark.
    pub(crate) fn damage_mark(&self) -> String {
        format!("{DAMAGED}{}/{self}", self.disk)
    }
}

impl std::fmt::Display for BackupKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { snapshot_unix_ms, generation, disk, reason, point, id } = *self;
        write!(f, "{}_{}_{disk}_", descending(snapshot_unix_ms), descending(generation))?;
        match reason {
            BackupReason::Manual => write!(f, "manual")?,
            BackupReason::Parent => write!(f, "parent")?,
            BackupReason::Policy(policy) => write!(f, "policy{policy}")?,
        }
        write!(f, "_{point:x}_{id}")
    }
}

impl From<BackupKey> for String {
    fn from(key: BackupKey) -> Self {
        key.to_string()
    }
}

impl TryFrom<String> for BackupKey {
    type Error = BackupKeyError;

    fn try_from(text: String) -> Result<Self, BackupKeyError> {
        Self::parse(&text).ok_or(BackupKeyError)
    }
}

/// Writes a number so that larger ones sort first. S3 lists only in ascending order.
pub(crate) fn descending(number: u64) -> String {
    format!("{:016x}", !number)
}

/// Parses 16 lower-case hexadecimal digits. Rejects 0.
pub(crate) fn parse_run(text: &str) -> Option<u64> {
    unhex(text).map(u64::from_be_bytes).filter(|run| *run != 0)
}

/// Parses exactly `2 * N` lower-case hexadecimal digits.
pub(crate) fn unhex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut out = [0; N];
    hex::decode_to_slice(text, &mut out).ok()?;
    // Reject upper case, so that an object has exactly one name.
    (!text.contains(char::is_uppercase)).then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_backups_come_back_and_list_newest_first() {
        let first = crate::index::tests::sample().key();
        let again = BackupKey { generation: 16, reason: BackupReason::Parent, ..first };
        let later =
            BackupKey { snapshot_unix_ms: 256, reason: BackupReason::Manual, point: 26, ..first };
        let keys = [first, again, later];
        assert!(keys.is_sorted() && keys.iter().rev().map(BackupKey::record).is_sorted());
        for key in keys {
            assert_eq!(BackupKey::parse(&key.record()), Some(key));
        }
        assert_eq!(BackupKey::parse(&later.record().replace("_1a_", "_01a_")), None);
    }

    #[test]
    fn names_come_back() {
        let block = BlockRef { run: 0xab, address: [0x5a; 32] };
        assert_eq!(block.key(), format!("blocks/00000000000000ab/{}", "5a".repeat(32)));
        assert_eq!(BlockRef::parse(&block.key()), Some(block));
        assert_eq!(parse_index_key(&index_key(BackupId(7))), Some(BackupId(7)));
        assert_eq!(parse_heartbeat(&heartbeat_key(BackupId(7), 1)), Some(BackupId(7)));
        for bad in
            ["", "blocks/", "blocks/1/5a", "blocks/0000000000000000/", "blocks/00000000000000AB/5a"]
        {
            assert_eq!(BlockRef::parse(bad), None, "{bad}");
        }
        assert_eq!(parse_run("+000000000000001"), None);
    }
}
