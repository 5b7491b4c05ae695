//! Moves pages of one row to other blocks.
//!
//! ```text
//!  without a lock                                      under the write lock
//!  watch the old blocks ──> read, verify ──> write ──> switch the pages that still have them
//! ```
//! Invariants: only addresses change. They are private to a replica, so this needs no log entry,
//! and a crash before the next checkpoint merely undoes it. A page is switched only if its old
//! block was not freed meanwhile. An equal address and checksum would not prove an equal content.

use crate::store::allocator::LONG_RUN_BLOCKS;
use crate::store::block_pool::Allocation;
use crate::store::copyset_store::{CopysetStore, LoadedRows};
use crate::store::error::{ChunkStoreErrorKind, Result};
use crate::store::extent::byte_count;
use crate::store::key::{ChunkKey, RowKey, pages_of_row, row_of};
use crate::store::lookup::{ChunkView, PageSource};
use crate::store::page_io::blocks_of;
use crate::store::row::PageState;
use ogee_common::checksum::PAGE;
use ogee_common::id::VolumeSeq;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A row is scattered if reading it takes at least this many avoidable seeks. One overwritten page
/// causes two.
const SEEKS_MIN: usize = 3;
/// Pages that are read at once. A guest's request may wait for as many seeks.
const READ_PAGES: usize = 32;

#[derive(Debug, Clone, Copy)]
pub(super) enum MoveOutcome {
    /// This many pages have moved.
    Moved(u64),
    /// There is no room, or the replica is installing a Raft snapshot.
    Postponed,
    /// No gap holds the longest run.
    WouldSplit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Evacuate { may_split: bool },
    Order,
}

/// A page that is to move.
struct MovingPage {
    /// Its number in the chunk.
    number: u32,
    source: PageSource,
    old_block: u64,
    is_bad: bool,
}

fn run_lengths(pages: &[MovingPage]) -> impl Iterator<Item = u64> {
    pages.chunk_by(|page, next| page.old_block + 1 == next.old_block).map(|run| run.len() as u64)
}

/// The newest content of a layer, whichever version holds each page. Ordering only this view keeps
/// the readers of different volume snapshots from undoing each other's order.
fn newest(at: ChunkKey) -> ChunkView {
    ChunkView::Layer { at, seq: VolumeSeq(u64::MAX), chain: Arc::default() }
}

impl CopysetStore {
    pub(super) async fn is_scattered(self: &Arc<Self>, at: ChunkKey, row: u8) -> Result<bool> {
        let sources = self.sources_of(&newest(at), pages_of_row(row)).await?;
        // The blocks of discarded pages may lie in between.
        let seeks = blocks_of(&sources).zip(blocks_of(&sources).skip(1)).filter(
            |((i, block), (next_i, next))| next <= block || next - block > (next_i - i) as u64,
        );
        Ok(seeks.count() >= if self.process.tuning.cleans_eagerly { 1 } else { SEEKS_MIN })
    }

    /// Puts the newest content of a row into one run, if it is scattered.
    pub(super) async fn order(self: &Arc<Self>, at: ChunkKey, row: u8) -> Result<MoveOutcome> {
        if !self.is_scattered(at, row).await? {
            return Ok(MoveOutcome::Moved(0));
        }
        self.move_pages(&newest(at), row, Purpose::Order).await
    }

    /// Moves the good pages of a row out of the victims. `may_split` allows it to split long runs.
    pub(super) async fn evacuate(
        self: &Arc<Self>,
        key: RowKey,
        may_split: bool,
    ) -> Result<MoveOutcome> {
        self.move_pages(&ChunkView::Version(key.version), key.row, Purpose::Evacuate { may_split })
            .await
    }

    async fn move_pages(
        self: &Arc<Self>,
        view: &ChunkView,
        row: u8,
        purpose: Purpose,
    ) -> Result<MoveOutcome> {
        let sources = self.sources_of(view, pages_of_row(row)).await?;
        // No await may come between these two, or a checkpoint could free a block unseen.
        let mut pages = self.watch(row, sources, purpose);
        let Some(longest) = run_lengths(&pages).max() else { return Ok(MoveOutcome::Moved(0)) };
        if purpose == (Purpose::Evacuate { may_split: false })
            && longest >= LONG_RUN_BLOCKS
            && !self.process.on_pool(move |pool| pool.grow_for_moved_run(longest)).await?
        {
            return Ok(MoveOutcome::WouldSplit);
        }
        match self.copy_pages(&mut pages, purpose).await {
            Ok(Some(fresh)) => self.switch(row, &pages, fresh, purpose).await,
            Err(error) if error.kind() != ChunkStoreErrorKind::NoSpace => Err(error),
            Ok(None) | Err(_) => Ok(MoveOutcome::Postponed),
        }
    }

    /// Picks the pages to move, and has the allocator watch their blocks.
    fn watch(&self, row: u8, sources: Vec<PageSource>, purpose: Purpose) -> Vec<MovingPage> {
        let mut allocator = self.process.pool.allocator();
        let pages: Vec<_> = pages_of_row(row)
            .zip(sources)
            .filter_map(|(number, source)| {
                Some(MovingPage { number, source, old_block: source.block()?, is_bad: false })
            })
            .filter(|page| purpose == Purpose::Order || allocator.is_in_victim(page.old_block))
            .collect();
        allocator.watched = pages.iter().map(|page| page.old_block..page.old_block + 1).collect();
        pages
    }

    /// Copies pages to free blocks, if there are any, and marks the bad ones.
    async fn copy_pages(
        &self,
        pages: &mut [MovingPage],
        purpose: Purpose,
    ) -> Result<Option<Allocation>> {
        let runs: Vec<_> = run_lengths(pages).collect();
        let fresh = self.process.on_pool(move |pool| match purpose {
            Purpose::Evacuate { .. } => pool.allocate_tightly(&runs),
            Purpose::Order => pool.allocate_run(runs.iter().sum()),
        });
        let Some(fresh) = fresh.await? else { return Ok(None) };
        let mut bytes = Vec::with_capacity(pages.len() * PAGE);
        for part in pages.chunks_mut(READ_PAGES) {
            let read = self.fill_once(part.iter().map(|page| page.source).collect()).await?;
            read.bad.iter().for_each(|i| part[*i].is_bad = true);
            bytes.extend_from_slice(&read.bytes);
        }
        // The thread owns the blocks, so they stay taken even if this task is cancelled.
        let written = self.process.on_pool(move |pool| {
            let mut rest = &bytes[..];
            for extent in fresh.extents() {
                let part = rest.split_off(..byte_count(extent)).expect("a block for each page");
                pool.files.write(extent.start, part)?;
            }
            Ok(Some(fresh))
        });
        written.await
    }

    /// Gives their copies to the pages that are good and unchanged.
    async fn switch(
        self: &Arc<Self>,
        row: u8,
        pages: &[MovingPage],
        fresh: Allocation,
        purpose: Purpose,
    ) -> Result<MoveOutcome> {
        let guard = self.write_lock.lock().await;
        if !self.state().may_rewrite() {
            return Ok(MoveOutcome::Postponed);
        }
        // Pinned before they are compared: a row that is loaded again may turn out to be lost.
        let mut loaded = LoadedRows::new();
        for version in pages.iter().filter_map(|page| page.source.version()) {
            if !loaded.contains_key(&version.row(row)) {
                loaded.extend(self.rows_to_change(version, pages_of_row(row)).await?);
            }
        }
        let unfreed = std::mem::take(&mut self.process.pool.allocator().watched);
        let mut moves: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut unused = vec![];
        let mut has_bad_page = false;
        for (page, new_block) in pages.iter().zip(fresh.blocks()) {
            let PageSource::Data { version, crc, block } = page.source else { continue };
            let in_row = row_of(page.number).1;
            let has_block = self
                .loaded_row(&loaded, version.row(row))
                .is_some_and(|now| now.page(in_row) == PageState::Data { crc, block });
            if !has_block || !unfreed.contains(block) {
                unused.push(new_block);
            } else if page.is_bad {
                self.report_damage(&page.source, version.at.chunk.0, page.number);
                has_bad_page = true;
                unused.push(new_block);
            } else {
                let copy = PageState::Data { crc, block: new_block };
                moves.entry(version).or_default().push((page.number, copy));
            }
        }
        // A bad page would leave the row scattered.
        if moves.is_empty() || (has_bad_page && purpose == Purpose::Order) {
            return Ok(MoveOutcome::Moved(0));
        }
        let mut state = self.state();
        state.taken.extend(fresh.into_extents());
        unused.iter().for_each(|block| state.release(*block..block + 1));
        for (version, pages) in moves {
            // Index 0: the pages keep their write indexes, and the row the index of its last
            // change.
            self.set_pages(&guard, &mut state, 0, version, &pages, &loaded);
        }
        state.want_checkpoint();
        Ok(MoveOutcome::Moved((pages.len() - unused.len()) as u64))
    }
}
