//! Repairs pages in the background that were found damaged while applying entries, such as partial
//! writes. No read may touch such a page for a long time, especially on a follower.
//!
//! It also ends the lenient checks after a restart (module docs of `store`). On a follower no read
//! does that, and partial writes would go on giving rotten pages a valid checksum.
//!
//! Invariants: only [`crate::copyset::repair`] rewrites pages, and only on a replica that has
//! caught up. If the peers lag or do not reply, the row stays in the copyset's bounded list for a
//! retry. A restart loses the list, but the next read or scrub finds the pages again.

use super::copysets::Copysets;
use std::sync::Arc;
use std::time::Duration;

/// Poll interval.
const LOOK: Duration = Duration::from_secs(1);

/// Runs until dropped.
pub(super) async fn run(copysets: Arc<Copysets>) {
    loop {
        tokio::time::sleep(LOOK).await;
        for hosted in copysets.all() {
            if !(hosted.store.has_found_damage() || hosted.store.may_be_ahead())
                || hosted.has_failed()
                || !hosted.group.has_caught_up().await
            {
                continue;
            }
            hosted.store.caught_up();
            if let Err(error) = hosted.store.mend_found(&hosted.group.others()).await {
                tracing::error!(copyset = %hosted.copyset, error = &error as &dyn std::error::Error, "mend damaged pages");
            }
        }
    }
}
