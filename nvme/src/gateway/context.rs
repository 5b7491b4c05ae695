//! What all exports of a gateway share.

use ogee_client::Cluster;
use ogee_common::clock::Instant;
use ogee_common::id::{CopysetId, NvmeExportId};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};

/// The pause before the first retry of a call to the MDS.
pub(super) const RETRY_PAUSE_MIN: Duration = Duration::from_millis(50);
/// The most concurrent calls of each kind, so that thousands of exports do not flood the MDS at
/// startup or in a failover.
const CALLS_PARALLEL: usize = 16;

pub(super) struct GatewayContext {
    pub(super) cluster: Cluster,
    /// The exports whose state belongs in the next report.
    pub(super) changed: Mutex<BTreeSet<NvmeExportId>>,
    /// Wakes the task that reports.
    pub(super) news: Notify,
    /// See [`Cluster::cut_copysets`].
    pub(super) cut: watch::Sender<BTreeSet<CopysetId>>,
    /// When the MDS last accepted a report.
    pub(super) answered: Mutex<Option<Instant>>,
    pub(super) takeovers: AtomicU64,
    pub(super) plain_attaches: Semaphore,
    /// A separate limit, because a key command may hang and must not block unencrypted volumes.
    pub(super) encrypted_attaches: Semaphore,
    pub(super) passive_checks: Semaphore,
    pub(super) size_queries: Semaphore,
}

impl GatewayContext {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            changed: Mutex::default(),
            news: Notify::new(),
            cut: watch::Sender::default(),
            answered: Mutex::default(),
            takeovers: AtomicU64::new(0),
            plain_attaches: Semaphore::new(CALLS_PARALLEL),
            encrypted_attaches: Semaphore::new(CALLS_PARALLEL),
            passive_checks: Semaphore::new(CALLS_PARALLEL),
            size_queries: Semaphore::new(CALLS_PARALLEL),
        }
    }

    pub(super) fn has_heard_mds(&self, within: Duration) -> bool {
        self.answered.lock().is_some_and(|at| at.elapsed() < within)
    }

    /// Schedules this export's state for the next report to the MDS.
    pub(super) fn report(&self, export: NvmeExportId) {
        self.changed.lock().insert(export);
        self.news.notify_one();
    }
}
