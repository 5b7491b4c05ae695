//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use std::time::Duration;

/// The time after which a background step that moves much data, or waits for other replicas, counts
/// as stuck.
pub(crate) const LONG_STEP: Duration = Duration::from_mins(15);
/// Upper limit of the headroom: the free data blocks that a chunkserver keeps for overwrites, in
/// bytes.
pub const HEADROOM_BYTES_MAX: u64 = 32 << 20;
/// Bytes per second that all rebuilds of a chunkserver fetch from others, unless configured
/// otherwise.
pub(crate) const INSTALL_BYTES_PER_SECOND: u64 = 128 << 20;
/// How many times one repair asks each of the other replicas before it gives up for now.
pub(crate) const READ_REPAIR_ROUNDS: usize = 5;
/// Pause between two such requests. It gives a lagging follower time to learn of the latest commit,
/// which arrives with the next entries or heartbeat.
pub(crate) const READ_REPAIR_PAUSE: Duration = Duration::from_millis(50);
