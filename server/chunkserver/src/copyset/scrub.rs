//! Scrubbing reads all data, to find corruption while another replica can still repair it.
//!
//! The daemon calls this row by row, on leaders and followers, and chooses the pace and order.
//! Invariants: a page counts as bad only if it fails its checksum while nothing changes it *and*
//! the replica has replayed all that an earlier process may have applied. Until then the file may
//! legitimately be newer than the row. Only [`super::repair`] rewrites pages.
//!
//! Reads go through the page cache, so corruption under a cached page is found only after eviction.

use crate::store::CopysetStore;
use crate::store::error::{ChunkStoreError, ChunkStoreErrorKind};
use crate::store::key::{RowKey, first_page};
use crate::store::lookup::{ChunkView, PageSource};
use ogee_common::id::LayerId;
use ogee_common::limits::PAGES_PER_ROW;
use ogee_raft::api::SnapshotSource;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The result of scrubbing a row.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RowScrubbed {
    /// Pages with data that were read.
    pub pages: u32,
    /// Pages that failed their checksum.
    pub bad: u32,
    /// Bad pages that were repaired.
    pub mended: u32,
}

impl CopysetStore {
    /// The first `limit` metadata rows after `after`, in order.
    #[must_use]
    pub fn rows_after(&self, after: Option<RowKey>, limit: usize) -> Vec<RowKey> {
        self.state().rows_after(after, limit)
    }

    /// Counts the metadata rows of the layers that `meant` selects. Visits every version.
    #[must_use]
    pub fn row_count(&self, meant: impl Fn(LayerId) -> bool) -> u64 {
        self.state().row_count(meant)
    }

    /// Verifies the pages of a row and repairs bad ones from `others`. The replica must have caught
    /// up ([`CopysetStore::caught_up`]). Returns `None` if it is not ready; retry later. Local disk
    /// and metadata errors are fatal.
    pub async fn scrub_row(
        self: &Arc<Self>,
        key: RowKey,
        others: &[impl SnapshotSource],
    ) -> Result<Option<RowScrubbed>, ChunkStoreError> {
        let servable = {
            let state = self.state();
            state.servable() && !state.installing && state.applied_index() >= state.lenient_until
        };
        if !servable {
            return Ok(None);
        }
        let first = first_page(key.row);
        let read = match self
            .read_pages(&ChunkView::Version(key.version), first..first + PAGES_PER_ROW)
            .await
        {
            Err(e) if e.kind() == ChunkStoreErrorKind::Busy => return Ok(None),
            other => other?,
        };
        let pages = read
            .sources
            .iter()
            .filter(|s| matches!(s, PageSource::Data { .. } | PageSource::Damaged { .. }))
            .count();
        let count = |n: usize| u32::try_from(n).expect("a row has 256 pages");
        let mut done = RowScrubbed { pages: count(pages), bad: count(read.bad.len()), mended: 0 };
        for bad in &read.bad {
            let page = first + count(*bad);
            self.report_damage(&read.sources[*bad], key.version.at.chunk.0, page);
            let mended = self.repair(key.version, page, others).await?;
            done.mended += u32::from(mended);
            tracing::warn!(
                target: "scrub",
                finding = "page",
                copyset = self.id().0,
                layer = key.version.at.layer.0,
                chunk = key.version.at.chunk.0,
                seq = key.version.seq.0,
                page,
                mended,
                "a page did not match its checksum"
            );
        }
        // The list of planes to free is lost on restart, so free them here too.
        if self.state().may_place() {
            self.free_plane_of(key.version, key.row).await?;
        }
        let counters = &self.process().counters;
        counters.scrubbed_pages.fetch_add(u64::from(done.pages), Ordering::Relaxed);
        counters.scrub_bad_pages.fetch_add(u64::from(done.bad), Ordering::Relaxed);
        counters.scrub_mended_pages.fetch_add(u64::from(done.mended), Ordering::Relaxed);
        Ok(Some(done))
    }
}
