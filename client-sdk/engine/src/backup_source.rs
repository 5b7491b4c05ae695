//! Traits through which a lazily restored volume reads its missing pages from a backup.
//!
//! `snapclone` implements them, since it knows the formats, keys and servers. `backed/fetch.rs`
//! calls them and adds caching and retries. Invariants: a source returns verified content or an
//! error. Backups are immutable, so a block's content never changes.

use crate::mds_client::{MdsCallError, MdsClient};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::id::LayerId;
use ogee_common::limits::{BACKUP_BLOCK_BYTES_MAX, BACKUP_BLOCK_BYTES_MIN, VOLUME_BYTES_MAX};
use ogee_proto::mds;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The backup from which a layer reads its missing pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupParent {
    /// The lazy layer. The backup hides its ancestors.
    pub layer: LayerId,
    /// The repository's name in the reader's configuration.
    pub repository: String,
    /// Number of the run that made the backup.
    pub backup: u64,
    /// Its Merkle root.
    pub root: [u8; 32],
    /// SHA-256 over the locations of its leaves.
    pub leaves: [u8; 32],
    /// Bytes covered by the backup, from the start of the volume.
    pub size_bytes: u64,
    /// Block size: a power of two from 256 KiB to 1 MiB, so that a block lies in one metadata row.
    pub block_bytes: u32,
    /// If set, read the repository as it was at this time, by the repository server's clock.
    pub as_of_unix_ms: Option<u64>,
}

impl BackupParent {
    /// Validates a message from the MDS. The error names the invalid field.
    pub fn of(message: &mds::BackupParent) -> Result<Self, &'static str> {
        let digest = |bytes: &[u8]| bytes.try_into().map_err(|_| "backup digest");
        let blocks = BACKUP_BLOCK_BYTES_MIN..=BACKUP_BLOCK_BYTES_MAX;
        if message.layer == 0 || message.size_bytes == 0 || message.size_bytes > VOLUME_BYTES_MAX {
            return Err("backup");
        }
        if !blocks.contains(&message.block_bytes) || !message.block_bytes.is_power_of_two() {
            return Err("backup block size");
        }
        Ok(Self {
            layer: LayerId(message.layer),
            repository: message.repository.clone(),
            backup: message.backup,
            root: digest(&message.root)?,
            leaves: digest(&message.leaves)?,
            size_bytes: message.size_bytes,
            block_bytes: message.block_bytes,
            as_of_unix_ms: message.as_of_unix_ms,
        })
    }

    /// The block that holds a byte of the volume.
    pub fn block_of(&self, offset: u64) -> u64 {
        offset / u64::from(self.block_bytes)
    }

    /// First byte of a block.
    pub fn block_start(&self, block: u64) -> u64 {
        block * u64::from(self.block_bytes)
    }

    /// Length of a block in bytes. The last block may be short; past the end the length is 0.
    pub fn block_len(&self, block: u64) -> usize {
        let left = self.size_bytes.saturating_sub(self.block_start(block));
        usize::try_from(left).unwrap_or(usize::MAX).min(self.block_bytes as usize)
    }

    /// Number of blocks.
    pub fn blocks(&self) -> u64 {
        self.size_bytes.div_ceil(u64::from(self.block_bytes))
    }
}

/// Whether a failed backup read is worth retrying.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupErrorKind {
    /// Temporary: no reply, access denied for now, or an overloaded server.
    Unavailable,
    /// Permanent: the stored data does not match the backup.
    Damaged,
}

/// A failed read of a backup.
#[derive(Debug, thiserror::Error)]
#[error("read backup")]
pub struct BackupError {
    /// Whether a retry may help.
    pub kind: BackupErrorKind,
    /// The cause.
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

/// Identifies a block's content within its repository. `None` means all zeros.
pub type BlockDigest = Option<[u8; 32]>;

/// A flag that says whether a guest is waiting for a block. Clones share the flag, because a guest
/// may start to wait while a prefetch of the block is already running.
#[derive(Debug, Clone, Default)]
pub struct Urgency(Arc<AtomicBool>);

impl Urgency {
    /// Records that a guest is now waiting for the block.
    pub fn raise(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Whether the fetch should go before background work.
    pub fn is_raised(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// An open backup. Each call makes one attempt; the caller retries.
pub trait BackupSource: Debug + Send + Sync {
    /// A block's digest, if it is known without asking the repository. Never blocks.
    fn known_digest(&self, block: u64) -> Option<BlockDigest>;

    /// Fetches a block's digest.
    fn digest(&self, block: u64) -> BoxFuture<'_, Result<BlockDigest, BackupError>>;

    /// The digest that a block with this content would have. It takes the time of a hash. May be
    /// `None` until a digest was fetched.
    fn digest_of(&self, content: &[u8]) -> Option<[u8; 32]>;

    /// Fetches and verifies a block of [`BackupParent::block_len`] bytes. `None` means all zeros.
    fn block(
        &self,
        block: u64,
        urgency: Urgency,
    ) -> BoxFuture<'_, Result<Option<Bytes>, BackupError>>;

    /// A byte count that grows while data arrives. It distinguishes a slow repository from a hung
    /// one.
    fn received_bytes(&self) -> u64;

    /// The blocks that a boot is likely to read, in order. Empty if the backup has no boot profile.
    fn profile(&self) -> BoxFuture<'_, Result<Vec<u64>, BackupError>>;
}

/// A repository that this process has no access to.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("repository {0:?} is not configured")]
pub struct UnknownRepository(pub String);

/// The repositories that a process has access to.
pub trait BackupOpener: Debug + Send + Sync {
    /// Creates a source for a backup without contacting the repository.
    fn open(&self, parent: &BackupParent) -> Result<Arc<dyn BackupSource>, UnknownRepository>;

    /// Whether this process was configured with repositories. If not, an attach calls
    /// [`BackupOpener::fetch`] only after the MDS has said that the volume needs a backup.
    fn is_configured(&self) -> bool {
        true
    }

    /// Asks the cluster for access to a repository, unless this process is configured with it.
    /// Fails as [`MdsClient::get_repository_access`] does.
    fn fetch<'a>(
        &'a self,
        _mds: &'a MdsClient,
        _repository: &'a str,
    ) -> BoxFuture<'a, Result<(), MdsCallError>> {
        Box::pin(async { Ok(()) })
    }
}

/// Checks that this process has access to the backup's repository.
pub(crate) fn can_read(
    opener: Option<&Arc<dyn BackupOpener>>,
    message: &mds::BackupParent,
) -> Result<(), UnknownRepository> {
    // Ignore a malformed message here, because the attach validates it again and reports the error.
    let Ok(parent) = BackupParent::of(message) else { return Ok(()) };
    match opener {
        Some(opener) => opener.open(&parent).map(drop),
        None => Err(UnknownRepository(parent.repository)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_block_is_short_and_invalid_input_is_refused() {
        let message = mds::BackupParent {
            layer: 7,
            repository: "main".to_owned(),
            backup: 1,
            root: vec![1; 32].into(),
            leaves: vec![2; 32].into(),
            size_bytes: (600 << 10) + 4096,
            block_bytes: 256 << 10,
            ..Default::default()
        };
        let parent = BackupParent::of(&message).expect("good");
        assert_eq!(
            (parent.blocks(), parent.block_of(600 << 10), parent.block_start(2)),
            (3, 2, 512 << 10)
        );
        assert_eq!(
            [0, 1, 2, 3].map(|b| parent.block_len(b)),
            [256 << 10, 256 << 10, (88 << 10) + 4096, 0]
        );
        let bad: [fn(&mut mds::BackupParent); 4] = [
            |m| m.layer = 0,
            |m| m.size_bytes = 0,
            |m| m.block_bytes = 4096,
            |m| m.root = vec![0; 31].into(),
        ];
        for change in bad {
            let mut other = message.clone();
            change(&mut other);
            assert!(BackupParent::of(&other).is_err(), "{other:?}");
        }
    }
}
