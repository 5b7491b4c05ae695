//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use std::time::Duration;

/// After this time without a reply, the SDK checks who leads the copyset. It abandons the attempt
/// only if the leader has changed, or if the connection has been silent for this long.
pub const ATTEMPT_TIMEOUT: Duration = ogee_network::link::SILENCE_MAX;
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

/// A pool move may limit a volume's write rate. At limits down to this many bytes per second,
/// several large writes still pass each second, even if that exceeds the limit, so that the disk
/// does not look hung. At lower limits, the gaps between large writes grow.
pub const SLOWDOWN_GENTLE_MIN: u64 = 256 << 10;
