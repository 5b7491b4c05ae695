//! Plans Flatten entries on the leader and applies them.
//!
//! Flattening makes a layer independent of its ancestors. It copies each inherited page with its
//! checksum into the layer's *base version*, which has seq [`BASE_SEQ`] (0). No write has that seq,
//! so guests never change the base version, and it lies below all other versions of the layer.
//!
//! - **No entry changes what any seq of the layer reads.** A base version page is visible exactly
//!   where the ancestors were: where no version of the layer up to that seq holds the page. It has
//!   the ancestors' content, zero marks included. So a racing guest write, zero or discard wins,
//!   and snapshots need no special handling.
//! - **Invisible pages are skipped**: those already held by a version up to `needed`, the lowest
//!   seq that is still read. They stay invisible, because only `DropVersion` takes a page from a
//!   version, and it moves the page to a version that every higher needed seq reads. Only the
//!   leader checks this; the entry lists the pages.
//! - **Reading with the old ancestry stays correct forever**, even after the parent's snapshot is
//!   deleted and its versions are merged. Lookups of pages that an ancestor held, as data or zero,
//!   no longer reach it. Other pages stay absent, because versions up to the ancestor's seq take no
//!   more writes and merging only removes pages from them. So clients, read-only readers and
//!   children can learn the shorter ancestry at their next attach. Likewise, a late entry from an
//!   old leader is harmless even if the ancestors have changed. It fills only pages that the base
//!   version lacks, and those are absent in the ancestors or masked at every seq that is read.
//!
//! # Replay and replicas
//!
//! An entry reads ancestors at or below the seqs in its chain. Those versions are immutable because
//! the entry, like OpenLayer, first raises the ancestors' minimum seqs. A later merge also comes
//! later in every replay, and removed files are unlinked only after a checkpoint covers the
//! removal. The entry fills only pages that the base version lacks, always with the same bytes. So
//! replay from a checkpoint converges. After a Raft snapshot install, rows may be ahead of the log.
//! A column without the ancestor's versions then already has the base version's pages
//! (`crate::copyset::install`), and the entry does nothing.
//!
//! If a source page is corrupt on *this* replica, its copy still gets the checksum that all
//! replicas have. Their rows stay equal, and the bad copy is later detected and repaired, as the
//! source would have been. The leader repairs its own source first.

use super::copyset_store::CopysetStore;
use super::error::ChunkStoreError;
use super::key::{ChunkKey, VersionKey, first_page, pages_of_row};
use super::lookup::{ChunkView, PageSource};
use super::page_io::PagesRead;
use super::pages::PageSet;
use super::process::SpaceState;
use super::record::VersionRecord;
use super::write::NewPage;
use ogee_common::checksum::PAGE;
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_proto::data::{Ancestor, FlattenHead};
use ogee_raft::api::SnapshotSource;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The seq of a layer's base version; no write has it.
pub const BASE_SEQ: VolumeSeq = VolumeSeq(0);

/// An order to flatten a layer in one copyset.
#[derive(Debug, Clone)]
pub struct FlattenOrder {
    /// The layer.
    pub layer: LayerId,
    /// The layer's lowest seq that is still read.
    pub needed: VolumeSeq,
    /// Its ancestors, nearest first; at least one.
    pub chain: Arc<[Ancestor]>,
}

impl FlattenOrder {
    /// Builds the entry for some pages of a row. An entry without pages only seals the ancestors.
    #[must_use]
    pub fn head(&self, chunk: ChunkIndex, row: u8, pages: PageSet) -> FlattenHead {
        FlattenHead {
            layer: self.layer,
            chunk,
            row,
            pages: pages.encode(),
            chain: self.chain.to_vec(),
        }
    }
}

/// A view of only the ancestors; `None` if there are none.
fn ancestors_view(chain: &[Ancestor], chunk: ChunkIndex) -> Option<ChunkView> {
    let (parent, rest) = chain.split_first()?;
    Some(ChunkView::Layer {
        at: ChunkKey { layer: parent.layer, chunk },
        seq: parent.seq,
        chain: rest.into(),
    })
}

impl CopysetStore {
    /// The rows that the layer inherits from its ancestors, in order. The list is complete once
    /// this replica has applied the order's entry without pages.
    #[must_use]
    pub fn flatten_rows(&self, order: &FlattenOrder) -> Vec<(ChunkIndex, u8)> {
        let state = self.state();
        let mut rows: BTreeMap<ChunkIndex, u16> = BTreeMap::new();
        for ancestor in order.chain.iter() {
            for at in state.chunks_of(ancestor.layer) {
                let shown = state.versions(at).iter().filter(|v| v.seq <= ancestor.seq);
                *rows.entry(at.chunk).or_default() |= shown.fold(0, |mask, v| mask | v.record.rows);
            }
        }
        rows.into_iter()
            .flat_map(|(chunk, mask)| super::state::rows_of(mask).map(move |row| (chunk, row)))
            .collect()
    }

    /// The pages of a row that still need copying. Tries to repair bad ones from `others` first.
    /// The caller can retry after [`ChunkStoreError::Busy`].
    pub async fn flatten_pages(
        self: &Arc<Self>,
        order: &FlattenOrder,
        chunk: ChunkIndex,
        row: u8,
        others: &[impl SnapshotSource],
    ) -> Result<PageSet, ChunkStoreError> {
        let Some(above) = ancestors_view(&order.chain, chunk) else { return Ok(PageSet::EMPTY) };
        let at = ChunkKey { layer: order.layer, chunk };
        let own = ChunkView::Layer { at, seq: order.needed, chain: Arc::new([]) };
        let own = self.sources_of(&own, pages_of_row(row)).await?;
        let shown = self.sources_of(&above, pages_of_row(row)).await?;
        let mut wanted = PageSet::EMPTY;
        for (page, (own, shown)) in (0..).zip(own.iter().zip(&shown)) {
            if *own == PageSource::Absent && *shown != PageSource::Absent {
                wanted.insert(page);
            }
        }
        for run in wanted.runs() {
            let first = first_page(row) + run.start;
            let read = self.read_pages(&above, first..first + (run.end - run.start)).await?;
            for bad in &read.bad {
                let page = first + u32::try_from(*bad).expect("a row has 256 pages");
                self.report_damage(&read.sources[*bad], chunk.0, page);
                if let Some(version) = read.sources[*bad].version() {
                    self.repair(version, page, others).await?;
                }
            }
        }
        Ok(wanted)
    }

    /// Whether there is room for copies now.
    #[must_use]
    pub fn may_flatten(&self) -> bool {
        self.space_state() == SpaceState::Roomy
    }

    /// Applies an admitted Flatten entry.
    pub(crate) async fn flatten(
        self: &Arc<Self>,
        index: u64,
        head: &FlattenHead,
    ) -> Result<(), ChunkStoreError> {
        let Some(above) = ancestors_view(&head.chain, head.chunk) else { return Ok(()) };
        let gate = self.gate.lock().await;
        let target =
            VersionKey { at: ChunkKey { layer: head.layer, chunk: head.chunk }, seq: BASE_SEQ };
        let loaded = self.rows_to_change(target, pages_of_row(head.row)).await?;
        let known = self.known_row(&self.state(), &loaded, target.row(head.row)).loaded();
        let held = known.map_or(PageSet::EMPTY, |row| row.held());
        let mut pages = vec![];
        for run in PageSet::decode(&head.pages).minus(held).runs() {
            let run = first_page(head.row) + run.start..first_page(head.row) + run.end;
            let read = self.read_pages_gated(&gate, &above, run.clone()).await?;
            for bad in &read.bad {
                self.report_damage(
                    &read.sources[*bad],
                    head.chunk.0,
                    run.start + u32::try_from(*bad).unwrap_or(0),
                );
            }
            let pieces = data_pieces(&read, run.start);
            if !pieces.is_empty() {
                self.state().ensure_version(target, VersionRecord::default());
                self.write_file(&gate, target, &loaded, &pieces).await?;
            }
            pages.extend(
                run.zip(&read.sources).filter_map(|(page, source)| Some((page, copy_of(source)?))),
            );
        }
        if !pages.is_empty() {
            self.state().ensure_version(target, VersionRecord::default());
            self.set_pages(&gate, index, target, &pages, &loaded);
            self.process.counters.flattened_pages.fetch_add(pages.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// The state of a page's copy; `None` if there is nothing to copy.
const fn copy_of(source: &PageSource) -> Option<NewPage> {
    match source {
        PageSource::Absent => None,
        PageSource::Zero => Some(NewPage::Zero),
        PageSource::Data { crc, .. } => Some(NewPage::Data(*crc)),
        PageSource::Damaged { .. } => Some(NewPage::Damaged),
    }
}

/// The bytes to write, grouped into contiguous runs.
fn data_pieces(read: &PagesRead, first: u32) -> Vec<(u32, &[u8])> {
    let mut pieces = vec![];
    let mut at = 0;
    for run in read.sources.chunk_by(|a, b| a.version().is_some() == b.version().is_some()) {
        if run[0].version().is_some() {
            let page = first + u32::try_from(at).expect("a row has 256 pages");
            pieces.push((page, &read.bytes[at * PAGE..(at + run.len()) * PAGE]));
        }
        at += run.len();
    }
    pieces
}
