//! Plans and applies MarkLost entries. If a salvage takes a copyset back to before the end of a
//! restore or import, the pages that it has lost look like holes and would read as zeros
//! (`docs/internals/salvage.md`).
//!
//! MarkLost turns them into damaged pages of the base version, so that reading them fails in every
//! snapshot and clone until a write or a discard covers them.
//!
//! Invariant: no page that a version holds is changed or hidden.

use super::compaction::{BASE_SEQ, inherit_write_indexes};
use super::copyset_store::{CopysetStore, WriteGuard};
use super::error::Result;
use super::key::{ChunkKey, VersionKey, row_of};
use super::lookup::ChunkView;
use super::pages::PageSet;
use super::row::{NEVER_WRITTEN, Row};
use super::state::rows_of;
use super::write::NewPage;
use ogee_common::id::VolumeSeq;
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES, PAGES_PER_CHUNK};
use ogee_proto::data::{ChunkPages, MarkLostHeader};
use std::sync::Arc;

impl CopysetStore {
    /// Builds the entry that marks as lost all pages of a chunk that its layer lacks at seq
    /// `needed`, within the first `size_bytes` of the volume. Returns `None` if no page is missing.
    pub async fn unfilled(
        self: &Arc<Self>,
        at: ChunkKey,
        needed: VolumeSeq,
        size_bytes: u64,
    ) -> Result<Option<MarkLostHeader>> {
        let view = ChunkView::Layer { at, seq: needed, chain: Arc::new([]) };
        let versions = self.state().sources(&view);
        let start = u64::from(at.chunk.0) * u64::from(CHUNK_BYTES);
        let mut pages = ChunkPages::none();
        for page in self.pages_not_in(&versions, Row::settled).await? {
            if start + u64::from(page * PAGE_BYTES) < size_bytes {
                pages.insert(page);
            }
        }
        Ok((pages.count() > 0).then_some(MarkLostHeader {
            chunk: at.chunk,
            layer: at.layer,
            pages,
        }))
    }

    /// Applies an admitted MarkLost entry.
    pub(crate) async fn mark_lost(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        index: u64,
        header: &MarkLostHeader,
    ) -> Result<()> {
        let target = VersionKey::new(header.layer, header.chunk, BASE_SEQ);
        let loaded = self.rows_to_change(target, 0..PAGES_PER_CHUNK).await?;
        let mut lost = self.pages_not_in(&[target], Row::held).await?;
        lost.retain(|page| header.pages.contains(*page));
        let mut pages: Vec<_> = lost.into_iter().map(|page| (page, NewPage::Damaged)).collect();
        self.store_pages(guard, index, target, &mut pages).await?;
        for row in rows_of(u16::MAX) {
            let marked = pages.iter().map(|(page, _)| row_of(*page)).filter(|(of, _)| *of == row);
            let write_indexes: Vec<_> = marked.map(|(_, page)| (page, NEVER_WRITTEN)).collect();
            inherit_write_indexes(&mut self.state(), target.row(row), index, &write_indexes);
            self.note_fill(&mut self.state(), index, target.row(row), &loaded);
        }
        Ok(())
    }

    async fn pages_not_in(
        self: &Arc<Self>,
        versions: &[VersionKey],
        of: fn(&Row) -> PageSet,
    ) -> Result<Vec<u32>> {
        let held = self.pages_now(versions, of).await?;
        let is_missing = |page: &u32| {
            let (row, in_row) = row_of(*page);
            !held[usize::from(row)].contains(in_row)
        };
        Ok((0..PAGES_PER_CHUNK).filter(is_missing).collect())
    }
}
