//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use std::time::Duration;

/// After this time without a reply, the SDK asks who leads. It gives the attempt up only if that
/// has changed, or if the connection has been silent for as long.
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

/// Down to this rate of a pool move, in bytes per second, large writes keep flowing even if they
/// exceed it. Below, the gaps between them grow.
pub const SLOWDOWN_GENTLE_MIN: u64 = 256 << 10;
