//! [`CatchUp`]: whether large commands are to stay in the log for now, because a member needs them
//! after a snapshot.
//!
//! Set by [`crate::network`], asked by [`crate::log_store`]. A reference is worth nothing to a
//! follower once its data were written over, and then only another snapshot helps. While one is
//! being sent, and until its receiver is close, the log of the leader keeps whole commands:
//! otherwise a replica that comes back under load could go from snapshot to snapshot.

use crate::network::Published;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// A member that lacks no more entries than this gets them before anything happens to them.
const CLOSE_ENTRIES: u64 = 64;
/// One that has not answered for so long will need a snapshot in any case; nothing is kept for it.
const AWAY: Duration = Duration::from_secs(10);

/// Of one replica; of use while it leads.
#[derive(Default)]
pub(crate) struct CatchUp {
    sending: AtomicUsize,
    /// A snapshot was sent, and nobody has seen since that all members are close.
    is_open: AtomicBool,
    published: Published,
}

/// A snapshot that is being sent.
pub(crate) struct Sending(Arc<CatchUp>);

impl CatchUp {
    pub(crate) fn new(published: Published) -> Arc<Self> {
        Arc::new(Self { published, ..Self::default() })
    }

    /// Until the answer is dropped a snapshot is being sent.
    pub(crate) fn begin(self: &Arc<Self>) -> Sending {
        self.is_open.store(true, Ordering::Relaxed);
        self.sending.fetch_add(1, Ordering::Relaxed);
        Sending(Arc::clone(self))
    }

    /// Whether a member may need what is appended now later than usual.
    pub(crate) fn is_under_way(&self) -> bool {
        if self.sending.load(Ordering::Relaxed) > 0 {
            return true;
        }
        if !self.is_open.load(Ordering::Relaxed) {
            return false;
        }
        let is_close = self.published.get().is_none_or(|core| {
            let metrics = core.borrow_watched();
            let last = metrics.last_log_index.unwrap_or(0);
            let answered = |id| metrics.heartbeat.as_ref()?.get(id).copied().flatten();
            let is_away = |id| answered(id).is_none_or(|at| at.into_inner().elapsed() >= AWAY);
            // A replica that does not lead knows of nobody.
            let mut members = metrics.replication.iter().flatten();
            members
                .all(|(id, at)| at.map_or(0, |at| at.index) + CLOSE_ENTRIES >= last || is_away(id))
        });
        self.is_open.store(!is_close, Ordering::Relaxed);
        !is_close
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.sending.fetch_sub(1, Ordering::Relaxed);
    }
}
