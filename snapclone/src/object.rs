//! What the storage tells about objects: listings, versions and locks. No IO.
//!
//! All times are milliseconds since 1970 by the storage's clock.

use std::time::Duration;

/// Keys in a full page of a listing.
pub(crate) const PAGE_KEYS: usize = 1000;

/// One entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ListedObject {
    pub key: String,
    pub bytes: u64,
    pub stored_unix_ms: u64,
}

/// One version of an object, or a delete marker. Storage without versions has one for each object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ObjectVersion {
    pub key: String,
    /// The server's name for it. `None` if the storage has no versions.
    pub id: Option<String>,
    pub bytes: u64,
    pub stored_unix_ms: u64,
    pub is_delete_marker: bool,
}

impl From<ListedObject> for ObjectVersion {
    fn from(ListedObject { key, bytes, stored_unix_ms }: ListedObject) -> Self {
        Self { key, id: None, bytes, stored_unix_ms, is_delete_marker: false }
    }
}

impl From<ObjectVersion> for ListedObject {
    fn from(ObjectVersion { key, bytes, stored_unix_ms, .. }: ObjectVersion) -> Self {
        Self { key, bytes, stored_unix_ms }
    }
}

/// The version that created the current object: the oldest one after the last delete marker.
/// `history` is newest first.
pub(crate) fn created_version(history: &[ObjectVersion]) -> Option<&ObjectVersion> {
    history.iter().take_while(|version| !version.is_delete_marker).last()
}

/// Who may lift an Object Lock before its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockMode {
    /// Users with a special permission.
    Governance,
    /// Nobody.
    Compliance,
}

/// The Object Lock of one version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ObjectLock {
    pub mode: LockMode,
    pub until_unix_ms: u64,
}

/// The Object Lock settings of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BucketLocking {
    /// The lock that the server gives to each new version.
    pub default: Option<(LockMode, Duration)>,
}

/// The requests that a [`Backend`](crate::Backend) and its clones have sent to the storage. Retries
/// are counted too.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct Traffic {
    /// Reads of objects, locks and settings.
    pub reads: u64,
    /// Writes of objects and locks.
    pub writes: u64,
    /// Pages of listings. A folder counts one for every 1,000 keys, as S3 would.
    pub lists: u64,
    /// Deletions.
    pub deletes: u64,
    /// Keys that listings returned.
    pub listed_keys: u64,
    /// Bytes of objects read.
    pub read_bytes: u64,
    /// Bytes of objects written.
    pub written_bytes: u64,
}

impl Traffic {
    /// Requests of all kinds.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.reads + self.writes + self.lists + self.deletes
    }

    /// What was added after `earlier`, a reading of the same counters.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self {
            reads: self.reads - earlier.reads,
            writes: self.writes - earlier.writes,
            lists: self.lists - earlier.lists,
            deletes: self.deletes - earlier.deletes,
            listed_keys: self.listed_keys - earlier.listed_keys,
            read_bytes: self.read_bytes - earlier.read_bytes,
            written_bytes: self.written_bytes - earlier.written_bytes,
        }
    }

    pub(crate) fn count_write(&mut self, bytes: usize) {
        self.writes += 1;
        self.written_bytes += bytes as u64;
    }
}
