//! Determines the volume size to report to a host. Linux trusts whichever path it asked last, so a
//! stale cached size on one gateway could shrink the disk.
//!
//! Invariants: the owner reports its own size after confirming that no other gateway has taken
//! over. A passive gateway asks the MDS, which answers once the owner has that size too. Both
//! checks start after the host's request has arrived.

use super::context::{GatewayContext, RETRY_PAUSE_MIN};
use crate::SizeCheck;
use ogee_client::{BlockDevice, Volume};
use ogee_common::backoff::Backoff;
use ogee_common::id::NvmeExportId;
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::mds::NvmeExportName;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, watch};

const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);

struct SizeFinder {
    context: Arc<GatewayContext>,
    export: NvmeExportId,
    served: watch::Receiver<Option<Volume>>,
    /// The number of size requests from hosts so far.
    questions: AtomicU64,
    /// The last result. It is locked during a lookup, so that waiting requests share the next one.
    last: Mutex<FoundSize>,
}

#[derive(Default)]
struct FoundSize {
    /// The number of requests that had arrived before the lookup began, and may use its result.
    questions: u64,
    bytes: u64,
}

/// Creates the size check for the export of a volume. `served` holds the volume while this gateway
/// is its owner.
pub(super) fn check(
    context: Arc<GatewayContext>,
    export: NvmeExportId,
    served: watch::Receiver<Option<Volume>>,
) -> SizeCheck {
    let questions = AtomicU64::new(0);
    let finder =
        Arc::new(SizeFinder { context, export, served, questions, last: Mutex::default() });
    Arc::new(move || Box::pin(finder.clone().answer()))
}

impl SizeFinder {
    async fn answer(self: Arc<Self>) -> u64 {
        let number = self.questions.fetch_add(1, Ordering::SeqCst) + 1;
        let mut last = self.last.lock().await;
        if last.questions < number && !sim::injected(InjectedBug::NvmeStaleSize) {
            let questions = self.questions.load(Ordering::SeqCst);
            *last = FoundSize { questions, bytes: self.search().await };
        }
        last.bytes
    }

    async fn search(&self) -> u64 {
        let mut served = self.served.clone();
        let mut backoff = Backoff::new(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX);
        loop {
            let volume = served.borrow_and_update().as_ref().map(Volume::for_thread);
            let attempt = async {
                let found = match volume {
                    Some(own) => own.confirm_attach().await.ok().map(|()| own.info().size_bytes),
                    None => self.ask_mds().await,
                };
                if found.is_none() {
                    backoff.wait().await;
                }
                found
            };
            tokio::select! {
                biased;
                Ok(()) = served.changed() => {}
                found = attempt => if let Some(bytes) = found {
                    return bytes;
                }
            }
        }
    }

    async fn ask_mds(&self) -> Option<u64> {
        let _turn = self.context.size_queries.acquire().await;
        let name = NvmeExportName { id: self.export.0, ..NvmeExportName::default() };
        let answer = self.context.cluster.mds().get_nvme_size(name).await.ok()?;
        (answer.size_bytes > 0).then_some(answer.size_bytes)
    }
}
