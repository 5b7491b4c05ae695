//! Keeps the report of bad pages ready for the heartbeat, which must not wait for the disk.
//!
//! Invariant: the first heartbeat already carries the report, so that `ogee status` does not
//! briefly hide the bad pages after a restart.

use crate::daemon::replicas::copysets::Copysets;
use crate::store::bad_pages;
use ogee_common::clock;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Pause between two reports.
const PAUSE: Duration = Duration::from_millis(500);
/// The pause after building a report is this multiple of the time that building it took, but at
/// least `PAUSE` and at most `PAUSE_MAX`.
const SHARE: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct BadRows(Mutex<Vec<mds::BadRow>>);

impl BadRows {
    pub(crate) fn report(&self) -> Vec<mds::BadRow> {
        self.0.lock().clone()
    }

    /// Rebuilds the report of bad pages, and returns whether it has changed.
    pub(crate) async fn refresh(&self, copysets: &Copysets) -> bool {
        let _step = copysets.jobs.begin("bad-pages");
        let running = copysets.all().into_iter().filter(|hosted| !hosted.has_failed());
        let stores: Vec<_> = running.map(|hosted| hosted.store).collect();
        let now = bad_pages::report(&stores).await;
        let mut last = self.0.lock();
        std::mem::replace(&mut *last, now) != *last
    }

    /// Runs until dropped.
    pub(crate) async fn run(self: Arc<Self>, copysets: Arc<Copysets>, heartbeat: Arc<Notify>) {
        loop {
            let began = clock::now();
            if self.refresh(&copysets).await {
                heartbeat.notify_one();
            }
            tokio::time::sleep((began.elapsed() * SHARE).clamp(PAUSE, PAUSE_MAX)).await;
        }
    }
}
