//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use std::time::Duration;

/// Timeout for the first attempt of a data request. The SDK then retries, possibly on another
/// replica.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Pause before the first retry.
pub(crate) const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(5);
/// Longest pause between retries.
pub const RETRY_BACKOFF_MAX: Duration = Duration::from_millis(500);
/// How often a client refreshes replica addresses. Without this, a client that was idle while all
/// replicas of a copyset moved could not find them during an MDS outage.
pub const REPLICAS_INTERVAL: Duration = Duration::from_secs(60);
/// Concurrent page map queries per call.
pub(crate) const EXTENT_CHUNKS_PARALLEL: usize = 8;
/// While a volume's writes wait for space in a copyset, one of them is sent again this often.
pub const SPACE_PROBE_INTERVAL: Duration = Duration::from_millis(500);
