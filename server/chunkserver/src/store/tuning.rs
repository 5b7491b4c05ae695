//! [`StoreTuning`]: the limits of a chunk store.

use ogee_common::{limits, sim};
use std::time::Duration;

/// Memory for the clean metadata rows of a chunkserver, unless configured.
const ROW_CACHE_BYTES: usize = 256 << 20;
/// Memory for the changed metadata rows of a chunkserver. Beyond it, its copysets checkpoint by
/// themselves.
const DIRTY_ROW_BYTES_MAX: u64 = 160 << 20;
/// Bytes in a chunkserver's write buffer at which their write-back starts.
const WRITEBACK_BYTES: usize = 512 << 10;
/// Pause before retrying the write of a committed entry on a full disk.
const NO_SPACE_PAUSE: Duration = Duration::from_millis(500);
/// The default of `StoreTuning::fold_pages`: 1 MiB of data.
const FOLD_PAGES: usize = 256;

/// Tunable limits. Daemons use the defaults; tests use small values.
#[derive(Debug, Clone)]
pub struct StoreTuning {
    /// Bytes of memory for clean metadata rows.
    pub row_cache_bytes: usize,
    /// Bytes of memory for dirty metadata rows, beyond which copysets checkpoint by themselves.
    pub dirty_row_bytes: u64,
    /// Write-back starts when this many bytes are buffered.
    pub writeback_bytes: usize,
    /// Free bytes below which no new data is accepted.
    pub space_reserve_bytes: u64,
    /// Bytes of free data blocks that are kept for overwrites. A quarter of this must be enough for
    /// the largest overwrite.
    pub headroom_bytes: u64,
    /// Delay before retrying a committed entry on a full disk.
    pub no_space_pause: Duration,
    /// Minimum size of a write that bypasses the log; `None` disables the bypass.
    pub bypass_bytes_min: Option<u32>,
    /// For tests with little data: run the cleaner even if it gains almost nothing.
    pub cleans_eagerly: bool,
    /// If newer versions hide all but at most this many pages of a chunk version, the remaining
    /// pages are merged into the next version, and the old version is removed.
    pub fold_pages: usize,
    /// One step of a deletion stops after the version that brings it to this many rows.
    pub deletion_rows: u32,
    /// A delta for an install stops after the column that brings it to this many pages. Must be at
    /// least 1.
    pub delta_pages: usize,
    /// Pages in one answer to an install; 1 to 256.
    pub fetch_pages: usize,
    /// Bytes per second that all installs together fetch from other replicas; 0: no limit.
    pub install_bytes_per_second: u64,
}

impl Default for StoreTuning {
    fn default() -> Self {
        let real = Self {
            row_cache_bytes: ROW_CACHE_BYTES,
            dirty_row_bytes: DIRTY_ROW_BYTES_MAX,
            writeback_bytes: WRITEBACK_BYTES,
            space_reserve_bytes: limits::SPACE_RESERVE_BYTES,
            headroom_bytes: crate::limits::HEADROOM_BYTES_MAX,
            no_space_pause: NO_SPACE_PAUSE,
            bypass_bytes_min: None,
            cleans_eagerly: false,
            fold_pages: FOLD_PAGES,
            deletion_rows: 4096,
            delta_pages: 1024,
            fetch_pages: limits::PAGES_PER_ROW as usize,
            install_bytes_per_second: crate::limits::INSTALL_BYTES_PER_SECOND,
        };
        if !sim::is_scaled_down() {
            return real;
        }
        // A simulation writes little data, so use small limits to reach every code path.
        Self {
            writeback_bytes: 16 << 10,
            headroom_bytes: 2 << 20,
            bypass_bytes_min: Some(8 << 10),
            // Enable the eager cleaner on only some simulated chunkservers. It reads so much data
            // that it would find all corruption at once, and undetected corruption would never be
            // tested.
            cleans_eagerly: ogee_common::rng::share() < 0.4,
            deletion_rows: 2,
            delta_pages: 16,
            fetch_pages: 16,
            ..real
        }
    }
}
