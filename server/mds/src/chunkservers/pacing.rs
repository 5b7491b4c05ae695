//! Makes the chunkservers of a large cluster report less often.
//!
//! A heartbeat costs the leader about 0.3 ms, half of it in HTTP/2 and the kernel. Two a second
//! from 1,000 chunkservers would leave it little time for anything else. A chunkserver sends its
//! next heartbeat [`HEARTBEAT_INTERVAL`] after the last reply, so the leader holds replies back.
//! To the chunkserver that is a slow network, which the protocol must tolerate anyway.

use crate::call::caller::Caller;
use crate::call::convert::count_of;
use crate::call::error::Result;
use crate::core::Core;
use ogee_common::limits::{HEARTBEAT_INTERVAL, MDS_ATTEMPT_TIMEOUT};
use ogee_mds_planners::health::SILENCE_MAX;
use ogee_proto::mds;
use std::time::Duration;

/// The target interval between any two heartbeats in the cluster, which makes 500 a second.
const SPACING: Duration = Duration::from_millis(2);
/// The longest time between two heartbeats of one chunkserver.
const PERIOD_MAX: Duration = Duration::from_millis(1250);

// A chunkserver that waits for its reply must neither look silent nor give up on this node.
const _: () = assert!(PERIOD_MAX.as_millis() + 500 < SILENCE_MAX.as_millis());
const _: () = assert!(PERIOD_MAX.as_millis() + 500 < MDS_ATTEMPT_TIMEOUT.as_millis());

/// Waits until it is time to send this reply.
pub(crate) async fn pace(core: &Core, reply: &mds::HeartbeatReply) -> Result<()> {
    // Do not delay a reply with layer tasks. A guest may be waiting for one, and the chunkserver
    // cannot report its completion while the call is open.
    if !reply.tasks.is_empty() {
        return Ok(());
    }
    let period = (SPACING * count_of(core.shared.addresses()?.all.len())).min(PERIOD_MAX);
    // Subtract the time that the call has already waited in a busy leader's queue.
    let waited = Caller::current().arrived.map_or(Duration::ZERO, |at| at.elapsed());
    let hold = period.saturating_sub(HEARTBEAT_INTERVAL + waited);
    if !hold.is_zero() {
        tokio::time::sleep(hold).await;
    }
    Ok(())
}
