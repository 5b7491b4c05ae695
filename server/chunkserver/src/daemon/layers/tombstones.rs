//! Merges the tombstones of the copysets that are led here (`docs/internals/tombstones.md`).
//!
//! Heartbeats fetch the MDS's spans of deleted layers page by page, in an endless cycle. A deleted
//! layer stays deleted, so a lost, late or repeated page or entry is harmless, and nothing needs to
//! be persisted.

use super::copying::proposed;
use crate::daemon::replicas::copysets::{Copysets, HostedReplica};
use futures_util::future::join_all;
use ogee_common::id::LayerId;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Pause between two requests for a page of the MDS's list of deleted layers.
const PAUSE: Duration = Duration::from_secs(2);
/// Time limit for proposing the tombstone merges for one page of the list, so that a copyset
/// without a majority cannot hold up the others.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct TombstoneMerger {
    /// The pending request for a page of the list of deleted layers: the layer id at which the page
    /// starts, and the channel that receives it.
    wanted: Mutex<Option<(u64, oneshot::Sender<mds::DeletedLayers>)>>,
}

impl TombstoneMerger {
    /// The layer id from which the next heartbeat should request the list of deleted layers, if a
    /// page is wanted.
    pub(crate) fn wanted(&self) -> Option<u64> {
        self.wanted.lock().as_ref().map(|(from, _)| *from)
    }

    pub(crate) fn deliver(&self, page: &mds::DeletedLayers) {
        if let Some((_, sender)) = self.wanted.lock().take() {
            // An error means that the process is shutting down.
            let _ = sender.send(page.clone());
        }
    }

    /// Runs until dropped.
    pub(crate) async fn run(self: Arc<Self>, copysets: Arc<Copysets>) {
        let mut from = 0;
        loop {
            tokio::time::sleep(PAUSE).await;
            let (sender, page) = oneshot::channel();
            *self.wanted.lock() = Some((from, sender));
            let Ok(page) = page.await else { continue };
            let _step = copysets.jobs.begin("tombstones");
            let mut led = copysets.all();
            led.retain(|hosted| hosted.group.is_leader());
            let merges = join_all(led.iter().map(|hosted| merge(hosted, &page.spans)));
            // Ignore a timeout, because the next cycle through the list merges the remaining
            // tombstones.
            let _ = tokio::time::timeout(PAGE_TIMEOUT, merges).await;
            from = page.next;
        }
    }
}

async fn merge(hosted: &HostedReplica, spans: &[mds::LayerSpan]) {
    let plan = |span: &mds::LayerSpan| {
        hosted.store.tombstone_merges(&(LayerId(span.first)..=LayerId(span.last)))
    };
    // Take a read barrier and then plan again. Otherwise a new leader that has not applied all
    // entries could mistake a layer with data for an empty one.
    if spans.iter().all(|span| plan(span).is_empty()) || hosted.group.read_barrier().await.is_err()
    {
        return;
    }
    for span in spans {
        for entry in plan(span) {
            if !proposed(hosted, entry).await {
                return;
            }
        }
    }
}
