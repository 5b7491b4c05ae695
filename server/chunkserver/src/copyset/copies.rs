//! Finds pages by their write indexes, in any version of their column (all versions with the same
//! chunk index). This is needed because a replica that has missed a merge or a flatten stores a
//! page under a different key than its peers.
//!
//! Invariant: a page is used only if it still has the requested write index, which proves that it
//! has the requested content.

use super::fetch::{FetchRequest, PagesAnswer};
use crate::store::delta::PageId;
use crate::store::error::{ChunkStoreError, Result};
use crate::store::key::{first_page, pages_of_row};
use crate::store::pages::PageSet;
use crate::store::row::{PageState, is_written};
use crate::store::write::NewPage;
use crate::store::{ChunkView, CopysetStore, RowKey};
use ogee_common::checksum::crc32c;
use ogee_raft::api::SnapshotSource;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl CopysetStore {
    /// Returns an intact copy of each requested page, from any version with the same chunk index
    /// that has one. The answer has `None` for a page without such a copy.
    pub(super) async fn copies_of(self: &Arc<Self>, ids: &[PageId]) -> Result<PagesAnswer> {
        let mut pages = vec![];
        for in_row in ids.chunk_by(|a, b| a.in_row().0 == b.in_row().0) {
            let RowKey { version, row } = in_row[0].in_row().0;
            let guard = self.write_lock.lock().await;
            let versions: Vec<_> =
                self.state().column_after(version.at.chunk, None).map(|(key, _)| key).collect();
            let keys: Vec<_> = versions.into_iter().map(|other| other.row(row)).collect();
            let rows = self.existing_rows(&keys).await?;
            for id in in_row {
                let mut found = None;
                for (key, row) in &rows {
                    if found.is_none() && row.write_index(id.in_row().1) == Some(id.write_index) {
                        let view = ChunkView::Version(key.version);
                        let read =
                            self.read_pages_locked(&guard, &view, id.page..id.page + 1).await?;
                        let is_good = read.bad.is_empty() && read.sources[0].address().is_some();
                        found = is_good.then(|| (crc32c(&read.bytes), read.bytes));
                    }
                }
                pages.push(found);
            }
        }
        Ok(PagesAnswer { pages, ..PagesAnswer::default() })
    }

    /// Repairs the `bad` pages of a row with copies that `peer` has in any version of the chunk,
    /// and returns the repaired pages. Fails with [`ChunkStoreError::Busy`] if the peer does not
    /// answer or this replica may not rewrite pages now, and with [`ChunkStoreError::NoBlocks`] if
    /// it lacks space.
    pub(super) async fn repair_by_write_index(
        self: &Arc<Self>,
        key: RowKey,
        bad: PageSet,
        peer: &impl SnapshotSource,
    ) -> Result<PageSet> {
        let version = key.version;
        let row = self.with_loaded_rows(|rows| rows.get(key)).await?.unwrap_or_default();
        let id = |page| {
            let write_index =
                row.write_index(page).filter(|write_index| is_written(*write_index))?;
            Some(PageId { version, page: first_page(key.row) + page, write_index })
        };
        let ids: Vec<_> = bad.iter().filter_map(id).collect();
        let mut repaired = PageSet::EMPTY;
        if ids.is_empty() {
            return Ok(repaired);
        }
        let answer = peer.fetch(FetchRequest::Copies(ids.clone()).encode()).await.ok();
        let answer = answer.and_then(|answer| PagesAnswer::decode(&answer).ok());
        let guard = self.write_lock.lock().await;
        let answer = answer.filter(|_| self.state().may_rewrite()).ok_or(ChunkStoreError::Busy)?;
        let loaded = self.rows_to_change(version, pages_of_row(key.row)).await?;
        let row = self.loaded_row(&loaded, key).unwrap_or_default();
        let mut pages = vec![];
        for (id, copy) in ids.iter().zip(&answer.pages) {
            let page = id.in_row().1;
            let Some((crc, bytes)) = copy else { continue };
            let fits = match row.page(page) {
                PageState::Data { crc: own, .. } => own == *crc,
                other => other == PageState::Damaged,
            };
            if fits && row.write_index(page) == Some(id.write_index) {
                pages.push((id.page, NewPage::Data { crc: *crc, bytes }));
                repaired.insert(page);
            }
        }
        // A repair is not a log entry, so pass log index 0, which makes the pages keep their write
        // indexes.
        self.store_pages(&guard, 0, version, &mut pages).await?;
        drop(guard);
        self.note_pages_repaired(key, pages.len()).await?;
        Ok(repaired)
    }

    /// Counts and logs a repair, and requests a checkpoint to make it durable.
    pub(super) async fn note_pages_repaired(&self, key: RowKey, pages: usize) -> Result<()> {
        if pages == 0 {
            return Ok(());
        }
        self.state().want_checkpoint();
        self.process().counters.repaired_pages.fetch_add(pages as u64, Ordering::Relaxed);
        let RowKey { version, row } = key;
        tracing::warn!(copyset = self.id.0, ?version, row, pages, "pages repaired");
        self.limit_buffer().await
    }
}
