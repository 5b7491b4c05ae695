//! Eager fencing, for a volume whose user can reach an old and a new writer at the same time, as a
//! host with two NVMe paths can. The lazy fence is not enough in that case;
//! `docs/internals/nvme-gateway.md` has the argument.
//!
//! Invariants of an *anchored* attach:
//! - Before its first IO, it has raised the fence in all copysets of the volume.
//! - It knows only placements that were made before its successor attached, so the successor fences
//!   it in every copyset that it knows. The first of these copysets is its *anchor*.
//! - It returns zeros for an unplaced segment only if the anchor or the MDS accepts its epoch
//!   during that read. This proves that no successor had changed anything when the read began.

use crate::failure::Result;
use crate::path::attempt::DataPath;
use crate::path::io::ChunkDevice;
use futures_util::future::BoxFuture;
use ogee_common::geometry::ChunkSpan;
use ogee_common::id::SegmentIndex;
use ogee_common::sim::{self, InjectedBug};
use std::pin::pin;
use std::time::Duration;

/// If the anchor copyset has not confirmed our attach epoch within this time, the MDS is asked too.
const ANCHOR_TIMEOUT: Duration = Duration::from_secs(1);

impl<'a> DataPath<'a> {
    pub(crate) async fn anchor(self) -> Result<()> {
        self.at.layout.anchor(&self.at.info);
        if sim::injected(InjectedBug::NvmeLazyFence) {
            return self.confirm_epoch().await;
        }
        self.fence_everywhere().await?;
        // Placements cached before anchoring were fetched without an epoch check, so confirm now
        // that we are still the writer.
        self.confirm_layout(SegmentIndex(0), 1).await.map(drop)
    }

    /// Waits until the anchor or the MDS accepts the attach epoch.
    pub(crate) fn confirm_epoch(self) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut by_anchor = pin!(self.anchor_accepts());
            let early = tokio::time::timeout(ANCHOR_TIMEOUT, &mut by_anchor).await;
            if early == Ok(true) {
                return Ok(());
            }
            tokio::select! {
                biased;
                true = by_anchor, if early.is_err() => Ok(()),
                by_mds = self.confirm_layout(SegmentIndex(0), 1) => by_mds.map(drop),
            }
        })
    }

    /// Whether a read from the anchor succeeds. Also false if there is no anchor, or if its first
    /// sector is damaged or lost.
    async fn anchor_accepts(self) -> bool {
        let Some((chunk, anchor)) = self.at.layout.first_placed() else { return false };
        let len = self.at.info.sector_bytes;
        let span = ChunkSpan { chunk, offset: 0, len, buffer_offset: 0 };
        self.read_span(anchor, span).await.is_ok()
    }
}
