//! The entries that move or free pages without changing what any reader sees: merge, reclaim and
//! flatten. The leader plans them here, and every replica applies them here.
//!
//! # Merge
//!
//! Applies Merge entries, and splits the MDS's DropVersion into Merges.
//!
//! The *sources* are the versions in `(after, seq]`; the *target* is the oldest in `(seq, next]`.
//! Newest first, each source hands the target the pages that it lacks, and is then removed. Only
//! their addresses move, so a merge reads and writes no data. A chunk without a target stays
//! unchanged, and `next` reads the older version. Invariant: a merge does not change what seqs up
//! to `after` and from `next` on read. It is idempotent: a repeated order finds no source.
//!
//! A large layer in one entry would block other entries. So the leader splits the order into one
//! entry per chunk, throttled in favour of guest IO. An entry contains only positions. Its effect
//! depends only on earlier entries and is the same on every replica.
//!
//! # Reclaim
//!
//! Finds data that no reader can see, and applies the Reclaim entries that free it.
//!
//! A page of a chunk version is *hidden* if every readable seq finds the page in a newer version.
//! This happens when a snapshot is deleted before the guest writes the chunk again, so that there
//! is no newer version to merge into yet. Pages of a base version become hidden whenever
//! the guest overwrites them.
//!
//! ```text
//!   seqs        0      1      2      3          read at 3 only: the snapshots at 1 and 2 are deleted
//!   versions  [A B]  [A . C] . . . [. B .]      hidden: A and B of 0, A of 1 is what 3 reads, as is C
//! ```
//!
//! The leader scans the chunks in `CopysetState::unswept` and proposes one of two entries:
//!
//! - **A merge** if few pages are still needed. They move to the next version. Moving many would be
//!   costly, because the next incremental backup would treat them as changed.
//! - **A reclaim** otherwise, and always for the base version, which is never merged. The entry
//!   lists the version and pages, so its effect depends only on the log. The pages become *zero
//!   pages*, which the version still holds. So no merge, flatten or copy-up refills them, and no
//!   hydrator finds the layer incomplete.
//!
//! **INV: hidden pages stay hidden**, so an entry may arrive late, twice or from an old leader.
//! Merged seqs are never read again, and a version loses a page only to a newer version that the
//! same readers see.
//!
//! # Flatten
//!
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
//!   seq that is still read. They stay invisible, because only `Merge` takes a page from a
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
//! ## Replay and replicas
//!
//! An entry reads ancestors at or below the seqs in its chain. Those versions are immutable because
//! the entry, like OpenLayer, first raises the ancestors' minimum seqs. A later merge also comes
//! later in every replay, and blocks are freed only after a checkpoint covers the
//! removal. The entry fills only pages that the base version lacks, always with the same bytes. So
//! replay from a checkpoint converges.
//!
//! If a source page is corrupt on *this* replica, its copy still gets the checksum that all
//! replicas have. Their rows stay equal, and the bad copy is later detected and repaired, as the
//! source would have been. The leader repairs its own source first.

use super::copyset_store::{CopysetStore, WriteGuard};
use super::error::Result;
use super::key::{ChunkKey, RowKey, VersionKey, first_page, pages_of_row, row_of, runs_of};
use super::lookup::{ChunkView, PageSource};
use super::page_io::PagesRead;
use super::pages::{ChunkSet, PageSet, each, page_count};
use super::process::SpaceState;
use super::row::{PageState, Row, UNSETTLED};
use super::state::{CopysetState, rows_of};
use super::write::NewPage;
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::{PAGES_PER_CHUNK, ROWS_PER_CHUNK};
use ogee_proto::data::{
    Ancestor, Command, DropVersionHeader, FlattenHeader, MergeHeader, ReclaimHeader, ReclaimPages,
};
use ogee_raft::api::SnapshotSource;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// For a merge of one chunk, returns the versions to merge away, newest first, and the version that
/// receives their pages. Returns `None` if either is missing.
pub(crate) fn merging(
    state: &CopysetState,
    at: ChunkKey,
    order: &DropVersionHeader,
) -> Option<(Vec<VersionKey>, VersionKey)> {
    let versions = state.versions(at);
    let key = |seq| VersionKey { at, seq };
    let seqs = || versions.iter().map(|v| v.seq);
    let sources: Vec<_> =
        seqs().rev().filter(|s| *s > order.after && *s <= order.seq).map(key).collect();
    let target = seqs().find(|s| *s > order.seq && *s <= order.next)?;
    (!sources.is_empty()).then_some((sources, key(target)))
}

impl CopysetStore {
    /// Returns the entries that combine the layer records in `deleted` into range tombstones.
    /// `deleted` is a span of layers that the MDS has deleted everywhere. The list is empty if
    /// there is nothing to gain.
    ///
    /// The entries leave out any layer that still has data here. The MDS and a copyset disagree
    /// like that only after a disaster, and routine cleanup must not resolve the conflict by
    /// deleting data.
    pub fn tombstone_merges(&self, deleted: &RangeInclusive<LayerId>) -> Vec<Command> {
        let state = self.state();
        let mut spans = vec![];
        let mut first = Some(deleted.start().0);
        for layer in state.layers_with_data(deleted) {
            spans.extend(first.zip(layer.0.checked_sub(1)));
            first = layer.0.checked_add(1);
        }
        spans.extend(first.map(|first| (first, deleted.end().0)));
        let spans = spans.into_iter().map(|(first, last)| LayerId(first)..=LayerId(last));
        let useful = spans.filter(|ids| !ids.is_empty() && state.layers.can_merge(ids));
        useful.map(Command::DropLayers).collect()
    }

    /// Splits an order into a sequence of Merges. The list is complete once this replica has
    /// applied everything admitted before the order.
    pub async fn merges(&self, order: &DropVersionHeader) -> Vec<MergeHeader> {
        let mut merges = vec![];
        if !self.state().may_reach(order.layer, order.seq) {
            return merges;
        }
        let walk = self.walk_chunks(order.layer..=order.layer, |state, at, _| {
            let header = MergeHeader { order: *order, chunk: at.chunk };
            merges.extend(merging(state, at, order).map(|_| header));
        });
        walk.await;
        merges
    }

    /// Applies an admitted Merge entry.
    pub(crate) async fn merge(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        index: u64,
        header: &MergeHeader,
    ) -> Result<()> {
        let at = ChunkKey { layer: header.order.layer, chunk: header.chunk };
        let merging = merging(&self.state(), at, &header.order);
        let Some((sources, target)) = merging else { return Ok(()) };
        let mut loaded = self.rows_to_change(target, 0..PAGES_PER_CHUNK).await?;
        for source in &sources {
            loaded.extend(self.rows_to_change(*source, 0..PAGES_PER_CHUNK).await?);
        }
        let mut state = self.state();
        for source in sources {
            for (row, old) in self.detach_version(guard, &mut state, source, &loaded) {
                let new = self.known_row(&state, &loaded, target.row(row)).loaded();
                let is_new = new.is_none();
                let sets = new.map(|new| (new.held(), new.unsettled().minus(new.mapped())));
                let (held, unsettled) = sets.unwrap_or_default();
                // If the target's page is unsettled, we do not know whether the target really holds
                // it. If it does not, the source's block has the right content, so keep that block.
                let kept = unsettled.intersection(old.mapped());
                let moved = old.held().minus(held).union(kept);
                for block in old.blocks_only_of(held.minus(kept)) {
                    state.release(block..block + 1);
                }
                if is_new && !moved.is_empty() {
                    // Fast path for a row that the target does not have yet, which is the usual
                    // case in a large volume: move the source's row as a whole.
                    state.change_row(target.row(row), Arc::default, |new| {
                        *new = old.only(moved);
                        new.last_index = index;
                        new.inherited_index = index;
                    });
                    state.record_digest(target.row(row), index);
                    self.recount(&mut state);
                } else {
                    let pages: Vec<_> =
                        moved.iter().map(|p| (first_page(row) + p, old.page(p))).collect();
                    self.set_pages(guard, &mut state, index, target, &pages, &loaded);
                    let write_index = |p| {
                        Some((
                            p,
                            old.write_index(p)? | if kept.contains(p) { UNSETTLED } else { 0 },
                        ))
                    };
                    let write_indexes: Vec<_> = moved.iter().filter_map(write_index).collect();
                    inherit_write_indexes(&mut state, target.row(row), index, &write_indexes);
                }
                self.note_fill(&mut state, index, target.row(row), &loaded);
                state.bad_pages.follow_merge(source.row(row), target.row(row), moved);
                if state.note_repaired(source.row(row)) {
                    state.find(target.row(row));
                }
            }
        }
        Ok(())
    }
}

/// Gives pages that were merged or flattened into a row the write indexes that they had in their
/// source. The entry at `index` must just have stored them in the row.
pub(super) fn inherit_write_indexes(
    state: &mut CopysetState,
    key: RowKey,
    index: u64,
    write_indexes: &[(u32, u64)],
) {
    if write_indexes.is_empty() {
        return;
    }
    let clean = || unreachable!("the entry has made the row dirty");
    state.change_row(key, clean, |row| {
        row.inherited_index = index;
        for (page, write_index) in write_indexes {
            row.write(*page, row.page(*page), *write_index);
        }
    });
}

/// A chunk version that no reader sees without also seeing a newer version, so some of its pages
/// may be hidden from all readers.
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
    let inspect = |seq: &VolumeSeq| {
        let read_at = merged.readable_from(*seq);
        let above: Vec<_> =
            versions.iter().filter(|v| *v > seq && **v <= read_at).map(key).collect();
        (!above.is_empty()).then(|| CoveredVersion { version: key(seq), above })
    };
    versions.iter().rev().filter_map(inspect).collect()
}

fn reclaim_entry(version: VersionKey, pages: &[PageSet]) -> Option<Command> {
    let some = (0..).zip(pages).filter(|(_, pages)| !pages.is_empty());
    let rows: Vec<_> = some.map(|(row, pages)| (row, pages.encode())).collect();
    (!rows.is_empty()).then(|| Command::Reclaim(reclaim_header(version, ReclaimPages::Rows(rows))))
}

fn reclaim_header(VersionKey { at, seq }: VersionKey, pages: ReclaimPages) -> ReclaimHeader {
    ReclaimHeader { layer: at.layer, chunk: at.chunk, seq, pages }
}

impl CopysetStore {
    /// Takes the chunks that may hold hidden pages. A chunk is listed again only after it changes.
    pub async fn take_unswept(&self) -> BTreeSet<ChunkKey> {
        let mut chunks = std::mem::take(&mut self.state().unswept);
        let layers = std::mem::take(&mut self.state().unswept_layers);
        for layer in layers {
            let walk = self.walk_chunks(layer..=layer, |state, at, versions| {
                chunks.extend((versions.len() > 1 && !covered(state, at).is_empty()).then_some(at));
            });
            walk.await;
        }
        chunks
    }

    /// Queues a chunk for another sweep.
    pub fn sweep_again(&self, at: ChunkKey) {
        self.state().unswept.insert(at);
    }

    /// The entries that free a chunk's hidden pages, in the order to propose them. No merge may be
    /// in progress in the copyset.
    pub async fn hidden(self: &Arc<Self>, at: ChunkKey) -> Result<Vec<Command>> {
        let covered = covered(&self.state(), at);
        // The version into which the merges planned so far move pages, and the pages that it will
        // hold after them.
        let mut target: Option<(VersionKey, ChunkSet)> = None;
        let mut entries = vec![];
        for CoveredVersion { version, above } in covered {
            let own = self.pages_now(&[version], Row::held).await?;
            let data = self.pages_now(&[version], Row::data).await?;
            let over = self.pages_now(&above, Row::settled).await?;
            let (next, held) = match target.take() {
                // Merge into the same target as the previous version, unless a snapshot that is
                // still readable lies between this version and that target.
                Some((next, held)) if above.contains(&next) => (next, held),
                _ => (above[0], self.pages_now(&above[..1], Row::held).await?),
            };
            let hidden = each(&data, &over, PageSet::intersection);
            let moved = each(&each(&data, &hidden, PageSet::minus), &held, PageSet::minus);
            if version.seq != BASE_SEQ && page_count(&moved) <= self.process.tuning.fold_pages {
                let [after, seq] = [version.seq.0 - 1, next.seq.0 - 1].map(VolumeSeq);
                let order = DropVersionHeader { layer: at.layer, after, seq, next: next.seq };
                // The merge would move hidden pages too, unless the target itself holds them. So
                // free those pages first.
                entries.extend(reclaim_entry(version, &each(&hidden, &held, PageSet::minus)));
                entries.push(Command::Merge(MergeHeader { order, chunk: at.chunk }));
                target = Some((next, each(&held, &own, PageSet::union)));
            } else {
                entries.extend(reclaim_entry(version, &hidden));
                target = Some((version, own));
            }
        }
        Ok(entries)
    }

    /// The union of `of(row)` over the given versions, taken at a single point in time.
    pub(crate) async fn pages_now(
        self: &Arc<Self>,
        versions: &[VersionKey],
        of: impl Fn(&Row) -> PageSet,
    ) -> Result<ChunkSet> {
        self.pages_in_rows(versions, u16::MAX, of).await
    }

    /// Like [`CopysetStore::pages_now`], for only the rows of a mask.
    pub(super) async fn pages_in_rows(
        self: &Arc<Self>,
        versions: &[VersionKey],
        mask: u16,
        of: impl Fn(&Row) -> PageSet,
    ) -> Result<ChunkSet> {
        self.with_loaded_rows(|rows| {
            let mut found = vec![PageSet::EMPTY; ROWS_PER_CHUNK as usize];
            for key in versions {
                for row in rows_of(rows.state.version(*key).map_or(0, |v| v.record.rows & mask)) {
                    let all = &mut found[usize::from(row)];
                    if let Some(known) = rows.get(key.row(row)) {
                        *all = all.union(of(&known));
                    }
                }
            }
            found
        })
        .await
    }

    /// Returns the Reclaim entries that free all versions above `order.after`, the last seq that is
    /// still read.
    pub async fn unread_behind(&self, order: &DropVersionHeader) -> Vec<ReclaimHeader> {
        let mut headers = vec![];
        let walk = self.walk_chunks(order.layer..=order.layer, |_, at, versions| {
            for seq in versions.iter().map(|v| v.seq).filter(|seq| *seq > order.after) {
                headers.push(reclaim_header(VersionKey { at, seq }, ReclaimPages::Version));
            }
        });
        walk.await;
        headers
    }

    pub(crate) async fn reclaim(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        index: u64,
        header: &ReclaimHeader,
    ) -> Result<()> {
        let version = VersionKey::new(header.layer, header.chunk, header.seq);
        if self.state().version(version).is_none() {
            return Ok(());
        }
        let loaded = self.rows_to_change(version, 0..PAGES_PER_CHUNK).await?;
        match &header.pages {
            ReclaimPages::Version => {
                self.delete_version(guard, &mut self.state(), version, &loaded)
            }
            ReclaimPages::Rows(rows) => {
                let mut pages = vec![];
                for (row, listed) in rows {
                    // Include absent pages, because a replica that has lost the row cannot tell
                    // which pages are absent, and all replicas must end up equal.
                    if self.loaded_row(&loaded, version.row(*row)).is_some() {
                        let listed = PageSet::decode(listed).iter();
                        pages.extend(listed.map(|p| (first_page(*row) + p, PageState::Zero)));
                    }
                }
                let mut state = self.state();
                self.set_pages(guard, &mut state, index, version, &pages, &loaded);
                state.want_checkpoint();
            }
        }
        Ok(())
    }
}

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
    pub fn header(&self, chunk: ChunkIndex, row: u8, pages: PageSet) -> FlattenHeader {
        let layer = self.layer;
        let chain = self.chain.to_vec();
        FlattenHeader { layer, chunk, row, pages: pages.encode(), chain }
    }
}

/// A view of only the ancestors; `None` if there are none.
fn ancestors_view(chain: &[Ancestor], chunk: ChunkIndex) -> Option<ChunkView> {
    let (parent, rest) = chain.split_first()?;
    let at = ChunkKey { layer: parent.layer, chunk };
    Some(ChunkView::Layer { at, seq: parent.seq, chain: rest.into() })
}

impl CopysetStore {
    /// For each chunk, the mask of the rows that the layer inherits. The list is complete once
    /// this replica has applied the order's entry without pages.
    pub async fn flatten_rows(&self, order: &FlattenOrder) -> BTreeMap<ChunkIndex, u16> {
        let mut rows: BTreeMap<ChunkIndex, u16> = BTreeMap::new();
        for ancestor in order.chain.iter() {
            let walk = self.walk_chunks(ancestor.layer..=ancestor.layer, |_, at, versions| {
                let shown = versions.iter().filter(|v| v.seq <= ancestor.seq);
                *rows.entry(at.chunk).or_default() |= shown.fold(0, |mask, v| mask | v.record.rows);
            });
            walk.await;
        }
        rows
    }

    /// The pages of a row that still need copying. Tries to repair bad ones from `others` first.
    pub async fn flatten_pages(
        self: &Arc<Self>,
        order: &FlattenOrder,
        chunk: ChunkIndex,
        row: u8,
        others: &[impl SnapshotSource],
    ) -> Result<PageSet> {
        let Some(above) = ancestors_view(&order.chain, chunk) else { return Ok(PageSet::EMPTY) };
        let at = ChunkKey { layer: order.layer, chunk };
        let own = ChunkView::Layer { at, seq: order.needed, chain: Arc::new([]) };
        let own = self.sources_of(&own, pages_of_row(row)).await?;
        let shown = self.sources_of(&above, pages_of_row(row)).await?;
        let mut wanted = PageSet::EMPTY;
        for (page, (own, shown)) in (0..).zip(own.iter().zip(&shown)) {
            // Copy the page even if the layer's own page is damaged. After the loss of a row, a
            // page that is marked as damaged may in fact be absent, and so be inherited.
            let may_inherit = matches!(own, PageSource::Absent | PageSource::Damaged { .. });
            if may_inherit && *shown != PageSource::Absent {
                wanted.insert(page);
            }
        }
        for run in runs_of(row, wanted) {
            let read = self.read_pages(&above, run.clone()).await?;
            for (page, source) in read.bad_pages(run.start) {
                self.report_damage(&source, chunk.0, page);
                if let Some(version) = source.version() {
                    self.repair(version, page, others).await?;
                }
            }
        }
        Ok(wanted)
    }

    /// Whether there is enough space to flatten now. A flatten for a salvage may also use the space
    /// that is kept for guests, because they are waiting for it.
    pub fn may_flatten(&self, is_salvage: bool) -> bool {
        self.space_state() < if is_salvage { SpaceState::Full } else { SpaceState::Low }
    }

    /// Applies an admitted Flatten entry.
    pub(crate) async fn flatten(
        self: &Arc<Self>,
        guard: &WriteGuard<'_>,
        index: u64,
        header: &FlattenHeader,
    ) -> Result<()> {
        let Some(above) = ancestors_view(&header.chain, header.chunk) else { return Ok(()) };
        let target = VersionKey::new(header.layer, header.chunk, BASE_SEQ);
        let loaded = self.rows_to_change(target, pages_of_row(header.row)).await?;
        let known = self.loaded_row(&loaded, target.row(header.row));
        let held = known.map_or(PageSet::EMPTY, |row| row.held());
        let mut reads = vec![];
        for run in runs_of(header.row, PageSet::decode(&header.pages).minus(held)) {
            reads.push((run.clone(), self.read_pages_locked(guard, &above, run).await?));
        }
        let mut pages = vec![];
        for (run, read) in &reads {
            let copy = |(i, page)| Some((page, copy_of(read, i)?));
            pages.extend(run.clone().enumerate().filter_map(copy));
        }
        let all = self.write_indexes_of(&above, pages_of_row(header.row)).await?;
        let copied = pages.iter().map(|(page, _)| row_of(*page).1);
        let write_indexes: Vec<_> =
            copied.map(|page| (page, all[page as usize].unwrap_or(UNSETTLED))).collect();
        self.store_pages(guard, index, target, &mut pages).await?;
        inherit_write_indexes(&mut self.state(), target.row(header.row), index, &write_indexes);
        self.note_fill(&mut self.state(), index, target.row(header.row), &loaded);
        if !reads.is_empty() {
            // Create the row even if the ancestors hold none of the pages. A replica that has lost
            // the ancestors' row cannot know that, and all replicas must have the same rows,
            // because the effects of zero and reclaim entries depend on which rows exist.
            self.ensure_row(index, target.row(header.row), &loaded);
        }
        self.process.counters.flattened_pages.fetch_add(pages.len() as u64, Ordering::Relaxed);
        for (page, source) in reads.iter().flat_map(|(run, read)| read.bad_pages(run.start)) {
            self.report_damage(&source, header.chunk.0, page);
            self.state().find(target.row(header.row));
        }
        Ok(())
    }
}

/// A copy of the `i`th page; `None` if there is nothing to copy.
fn copy_of(read: &PagesRead, i: usize) -> Option<NewPage<'_>> {
    match read.sources[i] {
        PageSource::Absent => None,
        PageSource::Zero => Some(NewPage::Zero),
        // A corrupt page keeps its original checksum, so that the copy is detected as corrupt too.
        PageSource::Data { crc, .. } => Some(NewPage::Data { crc, bytes: read.page(i) }),
        PageSource::Damaged { .. } => Some(NewPage::Damaged),
    }
}
