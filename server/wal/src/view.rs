//! The log's settings ([`WalOptions`]) and point-in-time copies of its state ([`GroupView`],
//! [`WalPressure`]).

use super::format::{LogPoint, SavedVote};
use ogee_common::limits::{WAL_CACHE_BYTES, WAL_SEGMENT_BYTES};
use ogee_disk::LogEngine;

/// The default number of freed segments that are kept for reuse. The log keeps twice as many while
/// disk space is plentiful.
const WAL_SPARE_SEGMENTS: usize = 16;

/// Sizes of a log. The default is right for a chunkserver.
#[derive(Debug, Clone)]
pub struct WalOptions {
    /// Bytes of a new segment, a multiple of 4 KiB and at least 64 KiB. Entries may be half as
    /// large.
    pub segment_bytes: u64,
    /// Payload bytes of recent entries kept in memory.
    pub cache_bytes: usize,
    /// The number of freed segments that are kept for reuse. The log keeps twice as many while disk
    /// space is plentiful.
    pub spare_segments: usize,
    /// Free bytes that the log leaves in the file system, unless it cannot continue without them.
    pub free_bytes_min: Option<u64>,
    /// How writes reach the disk.
    pub engine: LogEngine,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: WAL_SEGMENT_BYTES,
            cache_bytes: WAL_CACHE_BYTES,
            spare_segments: WAL_SPARE_SEGMENTS,
            free_bytes_min: None,
            engine: LogEngine::Auto,
        }
    }
}

/// The stored state of a group, without its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GroupView {
    /// Last vote saved.
    pub vote: Option<SavedVote>,
    /// Last entry purged.
    pub purged: Option<LogPoint>,
    /// The last entry, or else the last purged one.
    pub last: Option<LogPoint>,
    /// An entry failed verification when it was read back.
    pub damaged: bool,
}

/// How full the log is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalPressure {
    /// Segments that hold live entries or are being written.
    pub segments: usize,
    /// Total size of those segments.
    pub bytes: u64,
    /// Bytes written outside the log that [`super::Wal::outside`] counts on top of `bytes` when it
    /// decides what to trim.
    pub excess_bytes: u64,
    /// Bytes that can be written without allocating on the disk: the rest of the tail, the prepared
    /// and the freed segments.
    pub room_bytes: u64,
    /// Payload bytes waiting for the writer.
    pub queued_bytes: usize,
    /// Payload bytes in the cache.
    pub cached_bytes: usize,
    /// The disk was full when the log last tried to grow.
    pub no_space: bool,
}
