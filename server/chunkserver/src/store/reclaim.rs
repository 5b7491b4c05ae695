//! Finds data that no reader can see, and applies the Reclaim entries that free it.
//!
//! A page of a chunk version is *hidden* if every readable seq finds the page in a newer version.
//! This happens when a snapshot is deleted before the guest writes the chunk again, so that there
//! is no newer version to merge into yet ([`super::merge`]). Pages of a base version become hidden
//! whenever the guest overwrites them.
//!
//! ```text
//!   seqs        0      1      2      3          read at 3 only: the snapshots at 1 and 2 are deleted
//!   versions  [A B]  [A . C] . . . [. B .]      hidden: A and B of 0, A of 1 is what 3 reads, as is C
//! ```
//!
//! The leader scans the chunks in [`CopysetState::unswept`] and proposes one of two entries:
//!
//! - **A merge** if few pages are still needed. They move to the next version, and the file is
//!   deleted.
//! - **A reclaim** otherwise, and always for the base version, which is never merged. The entry
//!   lists the version and pages, so its effect depends only on the log. The pages become *zero
//!   pages*, which the version still holds. So no merge, flatten or paste refills them, no hydrator
//!   finds the layer incomplete, and replay over a state that is ahead of the log converges.
//!
//! **INV: hidden pages stay hidden**, so an entry may arrive late, twice or from an old leader.
//! Merged seqs are never read again, and a version loses a page only to a newer version that the
//! same readers see.
//!
//! **INV: blocks are freed only after a checkpoint covers the entry.** Until then, replay may run
//! an earlier flatten or partial write that reads the page. Released pages therefore count as
//! *turned* in their row, and [`CopysetStore::free_planes`] frees them later.

use super::copyset_store::{CopysetStore, RowLookup};
use super::error::ChunkStoreError;
use super::flatten::BASE_SEQ;
use super::key::{ChunkKey, VersionKey, first_page};
use super::pages::PageSet;
use super::row::Row;
use super::state::{CopysetState, rows_of};
use super::write::NewPage;
use ogee_common::clock;
use ogee_common::id::VolumeSeq;
use ogee_common::limits::{PAGES_PER_CHUNK, ROWS_PER_CHUNK};
use ogee_proto::data::{Command, DropVersionHead, MergeHead, ReclaimHead, ReclaimPages};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Pages of a chunk, row by row.
type ChunkSet = Vec<PageSet>;

/// A version that every reader sees beneath a newer one.
struct CoveredVersion {
    version: VersionKey,
    /// The newer versions that may hide its pages from all readers, oldest first.
    above: Vec<VersionKey>,
}

/// The versions of a chunk that other versions may hide, newest first.
fn covered(state: &CopysetState, at: ChunkKey) -> Vec<CoveredVersion> {
    let merged = state.layers.get(at.layer).map(|info| info.merged.clone()).unwrap_or_default();
    let versions: Vec<VolumeSeq> = state.versions(at).iter().map(|v| v.seq).collect();
    let key = |seq: &VolumeSeq| VersionKey { at, seq: *seq };
    let look = |seq: &VolumeSeq| {
        let read_at = merged.readable_from(*seq);
        let above: Vec<_> =
            versions.iter().filter(|v| *v > seq && **v <= read_at).map(key).collect();
        (!above.is_empty()).then(|| CoveredVersion { version: key(seq), above })
    };
    versions.iter().rev().filter_map(look).collect()
}

fn count(set: &[PageSet]) -> usize {
    set.iter().map(PageSet::len).sum()
}

fn each(a: &[PageSet], b: &[PageSet], with: impl Fn(PageSet, PageSet) -> PageSet) -> ChunkSet {
    a.iter().zip(b).map(|(a, b)| with(*a, *b)).collect()
}

fn reclaim_entry(version: VersionKey, pages: &[PageSet]) -> Option<Command> {
    let rows: Vec<_> = (0..)
        .zip(pages)
        .filter(|(_, pages)| !pages.is_empty())
        .map(|(row, pages)| (row, pages.encode()))
        .collect();
    let VersionKey { at, seq } = version;
    let head = |rows| ReclaimHead {
        layer: at.layer,
        chunk: at.chunk,
        seq,
        pages: ReclaimPages::Rows(rows),
    };
    (!rows.is_empty()).then(|| Command::Reclaim(head(rows)))
}

impl CopysetStore {
    /// Takes the chunks that may hold hidden pages. A chunk is listed again only after it changes.
    #[must_use]
    pub fn take_unswept(&self) -> BTreeSet<ChunkKey> {
        std::mem::take(&mut self.state().unswept)
    }

    /// Queues a chunk for another sweep.
    pub fn sweep_again(&self, at: ChunkKey) {
        self.state().unswept.insert(at);
    }

    /// The entries that free a chunk's hidden pages, in the order to propose them. No merge may be
    /// in progress in the copyset.
    pub async fn hidden(self: &Arc<Self>, at: ChunkKey) -> Result<Vec<Command>, ChunkStoreError> {
        let covered = covered(&self.state(), at);
        // The merge target, and the pages that it will hold by then.
        let mut taker: Option<(VersionKey, ChunkSet)> = None;
        let mut entries = vec![];
        for CoveredVersion { version, above } in covered {
            let own = self.pages_now(&[version], Row::held).await?;
            let data = self.pages_now(&[version], Row::data).await?;
            let over = self.pages_now(&above, Row::held).await?;
            let (next, held) = match taker.take() {
                // This version lies between two that remain.
                Some((next, held)) if above.contains(&next) => (next, held),
                _ => (above[0], self.pages_now(&above[..1], Row::held).await?),
            };
            let hidden = each(&data, &over, PageSet::intersection);
            let copied = each(&each(&data, &hidden, PageSet::minus), &held, PageSet::minus);
            if version.seq != BASE_SEQ && count(&copied) <= self.process.tuning.fold_pages {
                let [after, seq] = [version.seq.0 - 1, next.seq.0 - 1].map(VolumeSeq);
                let order = DropVersionHead { layer: at.layer, after, seq, next: next.seq };
                // First reclaim pages that only other versions hide, so the merge does not copy
                // them.
                entries.extend(reclaim_entry(version, &each(&hidden, &held, PageSet::minus)));
                entries.push(Command::Merge(MergeHead { order, chunk: at.chunk, row: None }));
                taker = Some((next, each(&held, &own, PageSet::union)));
            } else {
                entries.extend(reclaim_entry(version, &hidden));
                taker = Some((version, own));
            }
        }
        Ok(entries)
    }

    /// The union of `of(row)` over the given versions, taken at a single point in time.
    pub(super) async fn pages_now(
        self: &Arc<Self>,
        versions: &[VersionKey],
        of: impl Fn(&Row) -> PageSet,
    ) -> Result<ChunkSet, ChunkStoreError> {
        self.with_loaded_rows(|state, loaded| {
            let (mut found, mut missing) = (vec![PageSet::EMPTY; ROWS_PER_CHUNK as usize], vec![]);
            for key in versions {
                for row in rows_of(state.version(*key).map_or(0, |v| v.record.rows)) {
                    let all = &mut found[usize::from(row)];
                    match self.known_row(state, loaded, key.row(row)) {
                        RowLookup::Row(row) => *all = all.union(of(&row)),
                        RowLookup::Absent => {}
                        RowLookup::Unknown => missing.push(key.row(row)),
                    }
                }
            }
            if missing.is_empty() { Ok(found) } else { Err(missing) }
        })
        .await
    }

    /// The entries that free all versions above the last seq that is still read.
    #[must_use]
    pub fn unread_behind(&self, order: &DropVersionHead) -> Vec<ReclaimHead> {
        let state = self.state();
        let chunks = state.chunks_of(order.layer);
        let versions =
            chunks.iter().flat_map(|at| state.versions(*at).iter().map(|v| (*at, v.seq)));
        let head = |(at, seq): (ChunkKey, _)| ReclaimHead {
            layer: at.layer,
            chunk: at.chunk,
            seq,
            pages: ReclaimPages::Version,
        };
        versions.filter(|(_, seq)| *seq > order.after).map(head).collect()
    }

    /// Applies a Reclaim entry.
    pub(crate) async fn reclaim(
        self: &Arc<Self>,
        index: u64,
        head: &ReclaimHead,
    ) -> Result<(), ChunkStoreError> {
        let gate = self.gate.lock().await;
        let version = VersionKey::new(head.layer, head.chunk, head.seq);
        if self.state().version(version).is_none() {
            return Ok(());
        }
        match &head.pages {
            ReclaimPages::Version => {
                let mut state = self.state();
                self.forget_version(&gate, &mut state, version);
                self.recount(&mut state);
            }
            ReclaimPages::Rows(rows) => {
                let loaded = self.rows_to_change(version, 0..PAGES_PER_CHUNK).await?;
                let pages = rows.iter().flat_map(|(row, set)| {
                    let first = first_page(*row);
                    PageSet::decode(set).iter().map(move |page| (first + page, NewPage::Released))
                });
                self.set_pages(&gate, index, version, &pages.collect::<Vec<_>>(), &loaded);
                self.state().spare_planes.insert(version, clock::now());
            }
        }
        // Request a checkpoint soon: the space can be freed only after one.
        self.state().turned_since.get_or_insert_with(clock::now);
        Ok(())
    }
}
