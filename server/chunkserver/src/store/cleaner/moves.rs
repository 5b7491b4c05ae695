//! Moves pages of one row to other blocks.
//!
//! ```text
//!  without a lock                                      under the write lock
//!  watch the old blocks ──> read, verify ──> write ──> switch the pages that still have them
//! ```
//! Invariants:
//!
//! - A move changes only addresses. These are private to a replica, so it needs no log entry, and a
//!   crash before the next checkpoint merely undoes it.
//!
//! - A page is switched to its copy only if its old blocks were not freed during the move.
//!   Comparing address and checksum is not enough, because a reused block may hold different data
//!   with the same checksum.
//!
//! - A compressed page stays compressed, and the frames of one move all belong to one version.

use crate::store::allocator::LONG_RUN_BLOCKS;
use crate::store::block_pool::{Allocation, BlockPool, BlockRequest, Priority};
use crate::store::compression::{self, Frame, PageAddress};
use crate::store::copyset_store::{CopysetStore, LoadedRows, WriteGuard};
use crate::store::error::{ChunkStoreErrorKind, Result};
use crate::store::extent::{BlockSet, byte_count};
use crate::store::key::{ChunkKey, RowKey, pages_of_row, row_of};
use crate::store::lookup::{ChunkView, PageSource, resolve};
use crate::store::page_io::plain_blocks;
use crate::store::row::PageState;
use ogee_common::checksum::PAGE;
use ogee_common::id::VolumeSeq;
use ogee_common::limits::PAGES_PER_ROW;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A row is scattered if reading it takes at least this many avoidable seeks. One overwritten page
/// causes two.
const SEEKS_MIN: usize = 3;
/// The number of pages per read. It is small because a guest's request may queue behind one seek
/// for each page.
const READ_PAGES: usize = 32;

#[derive(Debug, Clone, Copy)]
pub(super) enum MoveOutcome {
    /// This many pages have moved, or have been read in order to compress them.
    Moved(u64),
    /// There is no room, or the replica is installing a Raft snapshot.
    Postponed,
    /// The row was not moved, because no gap is large enough to keep its longest run of blocks
    /// contiguous.
    WouldSplit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Evacuate { may_split: bool },
    Order,
    Compress,
}

/// A page that is to move.
struct MovingPage {
    /// Its number in the chunk.
    number: u32,
    source: PageSource,
    old: PageAddress,
    /// Where its copy is, once that has been written.
    new: Option<PageAddress>,
    is_bad: bool,
}

impl MovingPage {
    fn is_copied_plain(&self, purpose: Purpose) -> bool {
        purpose != Purpose::Compress && self.old.plain_block().is_some()
    }
}

/// The lengths of the contiguous runs of blocks that these uncompressed pages occupy.
fn run_lengths(pages: &[MovingPage]) -> impl Iterator<Item = u64> {
    let runs = pages.chunk_by(|page, next| page.old.blocks().end == next.old.blocks().start);
    runs.map(|run| run.len() as u64)
}

/// Allocates blocks for compressed frames. Compression frees more than it takes, so it may use the
/// headroom like an overwrite; otherwise a full disk could never be compressed. Does blocking IO.
fn allocate_for_frames(
    pool: &Arc<BlockPool>,
    blocks: u64,
    purpose: Purpose,
) -> Result<Option<Allocation>> {
    if purpose != Purpose::Compress {
        return pool.allocate_tightly(&[blocks]);
    }
    let urgently = || pool.allocate(BlockRequest { blocks, priority: Priority::Overwrite }).ok();
    Ok(pool.allocate_large(blocks)?.or_else(urgently))
}

/// Writes frames to fresh blocks, and returns their addresses. Returns no addresses if the frames
/// are larger than `blocks_max` blocks, and `None` if the free blocks are too few or too scattered.
/// Blocks.
fn write_frames(
    pool: &Arc<BlockPool>,
    frames: &[Vec<u8>],
    blocks_max: u64,
    purpose: Purpose,
) -> Result<Option<(Vec<Frame>, Vec<Allocation>)>> {
    let (mut placed, mut fresh, mut contents) = (vec![], vec![], vec![]);
    let mut taken = 0;
    // A compressed page must lie within one extent. If the free blocks are scattered, they
    // therefore hold fewer pages than calculated, and we allocate again for the rest.
    while placed.len() < frames.len() {
        let blocks = compression::blocks_for(&frames[placed.len()..]);
        taken += blocks;
        if taken > blocks_max {
            return Ok(fresh.is_empty().then(Default::default));
        }
        let Some(more) = allocate_for_frames(pool, blocks, purpose)? else { return Ok(None) };
        for extent in more.extents() {
            let rest = &frames[placed.len()..];
            contents.push((extent.start, compression::pack(rest, extent, &mut placed)));
        }
        fresh.push(more);
    }
    contents.iter().try_for_each(|(first, content)| pool.files.write(*first, content))?;
    Ok(Some((placed, fresh)))
}

/// A view of a layer's newest content, across all its versions. Only this view is made contiguous.
/// Otherwise readers of different snapshots, which share pages, would keep undoing each other's
/// layout.
fn newest(at: ChunkKey) -> ChunkView {
    ChunkView::Layer { at, seq: VolumeSeq(u64::MAX), chain: Arc::default() }
}

impl CopysetStore {
    pub(super) async fn is_scattered(self: &Arc<Self>, at: ChunkKey, row: u8) -> Result<bool> {
        let sources = self.sources_of(&newest(at), pages_of_row(row)).await?;
        // Count a seek if the next block lies before this one, or further ahead than the page
        // numbers explain. A skip of that size is not a seek, because it may be the old blocks of
        // discarded pages.
        let seeks = plain_blocks(&sources).zip(plain_blocks(&sources).skip(1)).filter(
            |((i, block), (next_i, next))| next <= block || next - block > (next_i - i) as u64,
        );
        Ok(seeks.count() >= if self.process.tuning.cleans_eagerly { 1 } else { SEEKS_MIN })
    }

    /// Puts the newest content of a row into one run, if it is scattered. Compressed pages stay
    /// where they are, because they were written in order.
    pub(super) async fn order(self: &Arc<Self>, at: ChunkKey, row: u8) -> Result<MoveOutcome> {
        if !self.is_scattered(at, row).await? {
            return Ok(MoveOutcome::Moved(0));
        }
        self.move_pages(&newest(at), row, Purpose::Order).await
    }

    /// Moves a row's readable pages out of the slabs that are being emptied. With `may_split`, long
    /// contiguous runs may be broken up to fit.
    pub(super) async fn evacuate(
        self: &Arc<Self>,
        key: RowKey,
        may_split: bool,
    ) -> Result<MoveOutcome> {
        self.move_pages(&ChunkView::Version(key.version), key.row, Purpose::Evacuate { may_split })
            .await
    }

    /// Compresses the cold pages of a row, and remembers those that do not shrink.
    pub(super) async fn compress(
        self: &Arc<Self>,
        key: RowKey,
        cold_index: u64,
    ) -> Result<MoveOutcome> {
        let planned = self.with_loaded_rows(|rows| {
            let row = rows.get(key)?;
            let mut sources = vec![PageSource::Absent; PAGES_PER_ROW as usize];
            resolve(row.worth_compressing(cold_index), key.version, &row, 0, &mut sources);
            Some((sources, row.inherited_index))
        });
        let Some((sources, inherited_index)) = planned.await? else {
            return Ok(MoveOutcome::Moved(0));
        };
        let read = sources.iter().filter_map(PageSource::address).count() as u64;
        if read == 0 {
            return Ok(MoveOutcome::Moved(0));
        }
        let moved = self.move_sources(key.row, sources, Purpose::Compress).await?;
        let MoveOutcome::Moved(compressed) = moved else { return Ok(moved) };
        let counters = &self.process.counters;
        counters.compressed_pages.fetch_add(compressed, Ordering::Relaxed);
        counters.incompressible_pages.fetch_add(read - compressed, Ordering::Relaxed);
        if compressed < read {
            let guard = self.write_lock.lock().await;
            self.note_tried(&guard, key, inherited_index, cold_index).await?;
        }
        Ok(MoveOutcome::Moved(read))
    }

    /// Records that the cold pages of a row have been tried, so that incompressible pages are not
    /// read again. `inherited_index` is the row's value from before the attempt. If it has changed,
    /// nothing is recorded, because a merge may have added cold pages that were never tried.
    async fn note_tried(
        self: &Arc<Self>,
        _guard: &WriteGuard<'_>,
        key: RowKey,
        inherited_index: u64,
        cold_index: u64,
    ) -> Result<()> {
        let loaded = self.rows_to_change(key.version, pages_of_row(key.row)).await?;
        let now = self.loaded_row(&loaded, key).map(|row| row.inherited_index);
        let mut state = self.state();
        if now == Some(inherited_index) && state.may_rewrite() {
            let clean = || self.take_clean_row(&loaded, key);
            state.change_row(key, clean, |row| row.note_tried(cold_index));
            state.want_checkpoint();
            self.recount(&mut state);
        }
        Ok(())
    }

    async fn move_pages(
        self: &Arc<Self>,
        view: &ChunkView,
        row: u8,
        purpose: Purpose,
    ) -> Result<MoveOutcome> {
        let sources = self.sources_of(view, pages_of_row(row)).await?;
        self.move_sources(row, sources, purpose).await
    }

    /// Moves the pages at `sources`. The caller must not await between looking them up and this
    /// call. Otherwise a checkpoint could free one of their blocks before the allocator watches it.
    async fn move_sources(
        self: &Arc<Self>,
        row: u8,
        sources: Vec<PageSource>,
        purpose: Purpose,
    ) -> Result<MoveOutcome> {
        let mut pages = self.watch(row, sources, purpose);
        if pages.is_empty() {
            return Ok(MoveOutcome::Moved(0));
        }
        pages.sort_by_key(|page| !page.is_copied_plain(purpose));
        let count = pages.partition_point(|page| page.is_copied_plain(purpose));
        let (plain, compressed) = pages.split_at_mut(count);
        let longest = run_lengths(plain).max().unwrap_or(0);
        if purpose == (Purpose::Evacuate { may_split: false })
            && longest >= LONG_RUN_BLOCKS
            && !self.process.on_pool(move |pool| pool.grow_for_moved_run(longest)).await?
        {
            return Ok(MoveOutcome::WouldSplit);
        }
        let copy = async {
            let Some(first) = self.copy_plain(plain, purpose).await? else { return Ok(None) };
            let second = self.copy_compressed(compressed, purpose).await?;
            Ok(second.map(|second| first.into_iter().chain(second).collect()))
        };
        let copied: Result<Option<Vec<Allocation>>> = copy.await;
        match copied {
            Ok(Some(fresh)) => self.switch(row, &pages, fresh, purpose).await,
            Err(error) if error.kind() != ChunkStoreErrorKind::NoSpace => Err(error),
            Ok(None) | Err(_) => Ok(MoveOutcome::Postponed),
        }
    }

    /// Selects the pages to move, and asks the allocator to watch their blocks, so that we notice
    /// if one is freed during the move.
    fn watch(&self, row: u8, sources: Vec<PageSource>, purpose: Purpose) -> Vec<MovingPage> {
        let mut allocator = self.process.pool.allocator();
        let pages: Vec<_> = pages_of_row(row)
            .zip(sources)
            .filter_map(|(number, source)| {
                Some(MovingPage {
                    number,
                    source,
                    old: source.address()?,
                    new: None,
                    is_bad: false,
                })
            })
            .filter(|page| match purpose {
                Purpose::Evacuate { .. } => page.old.blocks().any(|it| allocator.is_in_victim(it)),
                Purpose::Order => page.old.plain_block().is_some(),
                Purpose::Compress => true,
            })
            .collect();
        allocator.watched = pages.iter().map(|page| page.old.blocks()).collect();
        pages
    }

    /// Reads pages, and marks the bad ones.
    async fn read_moving(&self, pages: &mut [MovingPage]) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(pages.len() * PAGE);
        for part in pages.chunks_mut(READ_PAGES) {
            let read = self.fill_once(part.iter().map(|page| page.source).collect()).await?;
            read.bad.iter().for_each(|i| part[*i].is_bad = true);
            bytes.extend_from_slice(&read.bytes);
        }
        Ok(bytes)
    }

    /// Copies plain pages to free blocks. Returns `None` if there are too few.
    async fn copy_plain(
        &self,
        pages: &mut [MovingPage],
        purpose: Purpose,
    ) -> Result<Option<Vec<Allocation>>> {
        if pages.is_empty() {
            return Ok(Some(vec![]));
        }
        let runs: Vec<_> = run_lengths(pages).collect();
        let fresh = self.process.on_pool(move |pool| match purpose {
            Purpose::Order => pool.allocate_run(runs.iter().sum()),
            _ => pool.allocate_tightly(&runs),
        });
        let Some(fresh) = fresh.await? else { return Ok(None) };
        let bytes = self.read_moving(pages).await?;
        for (page, block) in pages.iter_mut().zip(fresh.blocks()) {
            page.new = Some(PageAddress::Plain(block));
        }
        // The blocking thread owns the allocation, so that cancelling this task cannot free the
        // blocks while they are being written.
        let written = self.process.on_pool(move |pool| {
            let mut rest = &bytes[..];
            for extent in fresh.extents() {
                let part = rest.split_off(..byte_count(extent)).expect("a block for each page");
                pool.files.write(extent.start, part)?;
            }
            Ok(Some(vec![fresh]))
        });
        written.await
    }

    /// Writes pages as frames to free blocks. Those that are bad or do not shrink get no copy.
    /// Returns `None` if there are too few blocks.
    async fn copy_compressed(
        &self,
        pages: &mut [MovingPage],
        purpose: Purpose,
    ) -> Result<Option<Vec<Allocation>>> {
        if pages.is_empty() {
            return Ok(Some(vec![]));
        }
        let bytes = self.read_moving(pages).await?;
        let good = pages.iter().enumerate().filter(|(_, page)| !page.is_bad);
        let good = Vec::from_iter(good.map(|(i, page)| (i, page.old)));
        let written = self.process.on_pool(move |pool| {
            let compress = |(i, old): (usize, PageAddress)| {
                Some(((i, old), compression::compress(&bytes[i * PAGE..][..PAGE])?))
            };
            let (shrunk, frames): (Vec<_>, Vec<_>) = good.into_iter().filter_map(compress).unzip();
            let blocks_max = match purpose {
                Purpose::Compress => {
                    let old = BlockSet::from_iter(shrunk.iter().map(|(_, old)| old.blocks()));
                    old.count().saturating_sub(1)
                }
                _ => u64::MAX,
            };
            Ok((shrunk, write_frames(pool, &frames, blocks_max, purpose)?))
        });
        let (shrunk, Some((placed, fresh))) = written.await? else { return Ok(None) };
        for ((i, _), frame) in shrunk.into_iter().zip(placed) {
            pages[i].new = Some(PageAddress::Compressed(frame));
        }
        Ok(Some(fresh))
    }

    /// Points each page at its new copy, unless the page is corrupt or has changed during the move.
    async fn switch(
        self: &Arc<Self>,
        row: u8,
        pages: &[MovingPage],
        fresh: Vec<Allocation>,
        purpose: Purpose,
    ) -> Result<MoveOutcome> {
        let guard = self.write_lock.lock().await;
        if !self.state().may_rewrite() {
            return Ok(MoveOutcome::Postponed);
        }
        // Load and pin the rows before comparing addresses, because a row that has to be loaded
        // again may turn out to be unreadable.
        let mut loaded = LoadedRows::new();
        for version in pages.iter().filter_map(|page| page.source.version()) {
            if !loaded.contains_key(&version.row(row)) {
                loaded.extend(self.rows_to_change(version, pages_of_row(row)).await?);
            }
        }
        let unfreed = std::mem::take(&mut self.process.pool.allocator().watched);
        let mut moves: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut used = BlockSet::default();
        let mut has_bad_page = false;
        for page in pages {
            let PageSource::Data { version, crc, address } = page.source else { continue };
            let in_row = row_of(page.number).1;
            let has_address = self
                .loaded_row(&loaded, version.row(row))
                .is_some_and(|now| now.page(in_row) == PageState::Data { crc, address });
            if !has_address || !address.blocks().all(|block| unfreed.contains(block)) {
                continue;
            }
            if page.is_bad {
                self.report_damage(&page.source, version.at.chunk.0, page.number);
                has_bad_page = true;
            } else if let Some(address) = page.new {
                used.insert(address.blocks());
                let copy = PageState::Data { crc, address };
                moves.entry(version).or_default().push((page.number, copy));
            }
        }
        // Give up ordering if a page is bad, because the row would remain scattered anyway.
        if moves.is_empty() || (has_bad_page && purpose == Purpose::Order) {
            return Ok(MoveOutcome::Moved(0));
        }
        let mut state = self.state();
        for extent in fresh.into_iter().flat_map(Allocation::into_extents) {
            state.taken.push(extent.clone());
            let unused = extent.filter(|block| !used.contains(*block));
            unused.for_each(|block| state.release(block..block + 1));
        }
        for (version, pages) in &moves {
            // A move is not a log entry, so pass log index 0. The pages then keep their write
            // indexes, and the row keeps the index of its last change.
            self.set_pages(&guard, &mut state, 0, *version, pages, &loaded);
        }
        state.want_checkpoint();
        Ok(MoveOutcome::Moved(moves.values().map(|pages| pages.len() as u64).sum()))
    }
}
