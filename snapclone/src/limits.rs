//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use ogee_common::limits::BACKUP_BLOCK_BYTES_MIN;
use std::time::Duration;

/// Blocks listed in one leaf of a backup's index: 40 KiB for 256 MiB of blocks of 256 KiB.
pub(crate) const BACKUP_LEAF_BLOCKS: usize = 1024;
/// The maximum size in bytes of a backup run's record, or of a repository's description.
pub(crate) const BACKUP_RECORD_BYTES_MAX: usize = 64 << 10;
/// Bytes that an object adds to its content: header, salt, tag.
pub(crate) const BACKUP_OBJECT_OVERHEAD: usize = 64;
/// Blocks that one backup or restore processes concurrently: under 64 MiB, including copies.
pub(crate) const BACKUP_BLOCKS_PARALLEL: usize = 16;
/// Blocks that a hydrator reads and copies up at once.
pub(crate) const HYDRATE_BLOCKS_PARALLEL: usize = 8;
/// How often the owner of a service task renews its lease.
pub(crate) const SERVICE_TASK_RENEW: Duration = Duration::from_secs(1);
/// A service task fails after this many claims, in case it crashes every worker that runs it.
pub(crate) const SERVICE_TASK_TAKES_MAX: u64 = 30;
/// Attempts before a transient error (unreachable repository or cluster) fails a service task.
pub(crate) const SERVICE_TASK_ATTEMPTS: u32 = 5;
const _: () = assert!(BACKUP_LEAF_BLOCKS * 40 <= BACKUP_BLOCK_BYTES_MIN as usize);
