//! Verified page reads.
//!
//! Invariant: a page is read from a block that belonged to it during the whole read, and matches
//! its checksum. The checksum alone is not enough, because a reused block could hold other data
//! with the same checksum. Pages that fail are listed in [`PagesRead::bad`], and their bytes are
//! zeroed.

use super::block_files::FILE_BLOCKS;
use super::compression::{PageAddress, decompress};
use super::copyset_store::{CopysetStore, RowReader, WriteGuard};
use super::error::{ChunkStoreError, Result};
use super::extent::Extent;
use super::key::{first_page, row_of};
use super::lookup::{ChunkView, PageSource, resolve};
use super::pages::PageSet;
use bytes::Bytes;
use ogee_common::checksum::{PAGE, ZERO_PAGE_CRC, crc32c, is_undamaged};
use ogee_common::limits::PAGES_PER_ROW;
use ogee_disk::{Part, ReadRoute};
use ogee_proto::data::Buffer;
use smallvec::SmallVec;
use std::error::Error;
use std::ops::Range;
use std::sync::Arc;

/// The number of times that a read is tried without the write lock. After that it takes the lock,
/// which guarantees success but makes all writes wait for the read.
const UNLOCKED_ATTEMPTS: usize = 2;

/// More compressed pages than this are decompressed on another thread. Each takes about 7 µs.
const INLINE_FRAMES_MAX: usize = 8;

/// Pages as they were at one moment.
#[derive(Debug)]
pub(crate) struct PagesRead {
    /// Where each page came from.
    pub(crate) sources: Vec<PageSource>,
    /// The content of the pages, back to back. Absent, zero and bad pages are filled with zeros.
    pub(crate) bytes: Bytes,
    /// Indexes of pages that failed verification.
    pub(crate) bad: Vec<usize>,
}

/// Consecutive blocks of one file, and their bytes in a read's buffer.
pub(crate) struct BlockRun {
    pub(crate) first: u64,
    pub(crate) range: Range<usize>,
}

impl BlockRun {
    fn extent(&self) -> Extent {
        self.first..self.first + (self.range.len() / PAGE) as u64
    }
}

/// Groups blocks into runs that can each be read with one request. Each item of `blocks` is a
/// page's index in the read buffer and the block that holds the page.
pub(crate) fn block_runs(blocks: impl Iterator<Item = (usize, u64)>) -> SmallVec<[BlockRun; 2]> {
    let mut runs = SmallVec::<[BlockRun; 2]>::new();
    for (i, block) in blocks {
        match runs.last_mut() {
            Some(run)
                if run.range.end == i * PAGE
                    && run.extent().end == block
                    && !block.is_multiple_of(FILE_BLOCKS) =>
            {
                run.range.end += PAGE;
            }
            _ => runs.push(BlockRun { first: block, range: i * PAGE..(i + 1) * PAGE }),
        }
    }
    runs
}

/// The block of each source that is a plain page, with the source's index.
pub(crate) fn plain_blocks(sources: &[PageSource]) -> impl Iterator<Item = (usize, u64)> {
    sources.iter().enumerate().filter_map(|(i, source)| Some((i, source.plain_block()?)))
}

/// Where the blocks of a read go in its buffer, which is divided into 4 KiB *places*. A plain page
/// is read directly into its final place. The blocks of compressed pages are read into extra places
/// after the last page.
pub(crate) struct ReadLayout<'a> {
    sources: &'a [PageSource],
    further_blocks: Vec<u64>,
    /// The index of each compressed page, and the bytes of its frame in the buffer.
    frames: Vec<(usize, Range<usize>)>,
}

impl<'a> ReadLayout<'a> {
    pub(crate) fn of(sources: &'a [PageSource]) -> Self {
        let mut further_blocks: Vec<u64> = vec![];
        let mut frames = vec![];
        for (i, source) in sources.iter().enumerate() {
            let Some(frame) = source.address().and_then(PageAddress::frame) else { continue };
            // A compressed page usually begins in the block where the previous one ended. Do not
            // read that block twice.
            further_blocks.pop_if(|last| *last == frame.blocks().start);
            let at = (sources.len() + further_blocks.len()) * PAGE;
            further_blocks.extend(frame.blocks());
            let Range { start, end } = frame.range_in_blocks();
            frames.push((i, at + start..at + end));
        }
        Self { sources, further_blocks, frames }
    }

    /// Each block to read, with the index of its place.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = (usize, u64)> {
        let further = (self.sources.len()..).zip(self.further_blocks.iter().copied());
        plain_blocks(self.sources).chain(further)
    }
}

/// Decompresses frames into the places of their pages. `unread` lists the places that could not be
/// read, and gains the pages that could not be decompressed.
fn decompress_all(bytes: &mut [u8], frames: &[(usize, Range<usize>)], unread: &mut Vec<usize>) {
    for (i, frame) in frames {
        let is_read =
            !(frame.start / PAGE..frame.end.div_ceil(PAGE)).any(|at| unread.contains(&at));
        let (pages, rest) = bytes.split_at_mut(frame.start);
        if !is_read || !decompress(&rest[..frame.len()], &mut pages[i * PAGE..][..PAGE]) {
            unread.push(*i);
        }
    }
}

impl CopysetStore {
    /// Reads and verifies pages of a chunk. Cached pages need no thread switch.
    pub(crate) async fn read_pages(
        self: &Arc<Self>,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<PagesRead> {
        match self.try_read(view, pages.clone(), |_| true, |_| ReadRoute::Cached).await? {
            Some(read) => Ok(read),
            None => self.read_pages_locked(&self.write_lock.lock().await, view, pages).await,
        }
    }

    /// Like [`CopysetStore::read_pages`], but pages that are not in the page cache may be read with
    /// direct IO, so that they do not displace cached data.
    pub(crate) async fn read_for_client(
        self: &Arc<Self>,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<PagesRead> {
        let route = |parts: &[Part]| self.process.cold_reads.route(parts);
        match self.try_read(view, pages.clone(), |_| true, route).await? {
            Some(read) => Ok(read),
            None => {
                Box::pin(self.read_pages_locked(&self.write_lock.lock().await, view, pages)).await
            }
        }
    }

    /// Reads the wanted pages without the write lock. Returns `None` if one is bad, or if
    /// checkpoints keep freeing their blocks. The caller then reads under the lock.
    pub(crate) async fn try_read(
        self: &Arc<Self>,
        view: &ChunkView,
        pages: Range<u32>,
        is_wanted: fn(&PageSource) -> bool,
        route: impl Fn(&[Part]) -> ReadRoute,
    ) -> Result<Option<PagesRead>> {
        for _ in 0..UNLOCKED_ATTEMPTS {
            let planned = self.with_loaded_rows(|rows| {
                let mut sources = Self::plan(rows, view, pages.clone());
                sources.retain(is_wanted);
                let runs = block_runs(ReadLayout::of(&sources).blocks());
                (sources, self.reads.begin(runs.iter().map(BlockRun::extent)))
            });
            let (sources, running) = planned.await?;
            let read = self.fill_by(sources, &route).await?;
            if running.is_valid() {
                return Ok(read.bad.is_empty().then_some(read));
            }
        }
        Ok(None)
    }

    /// Like [`CopysetStore::read_pages`], under the write lock. None of the blocks that it reads
    /// can be freed meanwhile, so it needs no check for reused blocks.
    pub(crate) async fn read_pages_locked(
        self: &Arc<Self>,
        _guard: &WriteGuard<'_>,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<PagesRead> {
        let read = self.fill(self.sources_of(view, pages).await?).await?;
        for address in read.bad.iter().filter_map(|i| read.sources[*i].address()) {
            self.process.pool.files.bad_sectors.lock().note_bad_page(address.blocks());
        }
        // Retry once, because the failure may be transient and an entry that finds a bad page marks
        // it as damaged permanently.
        if read.bad.is_empty() { Ok(read) } else { self.fill(read.sources).await }
    }

    /// Where each page is read from now.
    pub async fn sources_of(
        self: &Arc<Self>,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<Vec<PageSource>> {
        self.with_loaded_rows(|rows| Self::plan(rows, view, pages.clone())).await
    }

    /// The write index of each page as a view sees it now; `None` if no version holds it.
    pub(crate) async fn write_indexes_of(
        self: &Arc<Self>,
        view: &ChunkView,
        pages: Range<u32>,
    ) -> Result<Vec<Option<u64>>> {
        let write_indexes = self.with_loaded_rows(|rows| {
            let mut write_indexes = vec![None; pages.len()];
            for version in rows.state.sources(view) {
                for row in row_of(pages.start).0..=row_of(pages.end - 1).0 {
                    let Some(known) = rows.get(version.row(row)) else { continue };
                    let all = pages.clone().map(row_of).zip(&mut write_indexes);
                    for ((_, page), write_index) in all.filter(|((of, _), _)| *of == row) {
                        *write_index = write_index.or_else(|| known.write_index(page));
                    }
                }
                if !write_indexes.contains(&None) {
                    break;
                }
            }
            write_indexes
        });
        write_indexes.await
    }

    fn plan(rows: &mut RowReader<'_>, view: &ChunkView, pages: Range<u32>) -> Vec<PageSource> {
        let versions = rows.state.sources(view);
        let mut out = Vec::with_capacity(pages.len());
        let mut at = pages.start;
        while at < pages.end {
            let (row, first) = row_of(at);
            let end = (first_page(row) + PAGES_PER_ROW).min(pages.end);
            let mut wanted = PageSet::range(first..first + (end - at));
            let found = out.len();
            out.resize(found + (end - at) as usize, PageSource::Absent);
            for version in &versions {
                if let Some(known) = rows.get(version.row(row)) {
                    wanted = resolve(wanted, *version, &known, first, &mut out[found..]);
                }
                if wanted.is_empty() || rows.awaits_dense_row(version.row(row)) {
                    break;
                }
            }
            at = end;
        }
        out
    }

    /// Reads the pages from `sources`, which a lookup has returned, and verifies their checksums.
    pub(crate) async fn fill(&self, sources: Vec<PageSource>) -> Result<PagesRead> {
        self.fill_by(sources, |_| ReadRoute::Cached).await
    }

    /// Like [`CopysetStore::fill`], for pages that are about to move and so are not worth caching.
    pub(crate) async fn fill_once(&self, sources: Vec<PageSource>) -> Result<PagesRead> {
        self.fill_by(sources, |parts| self.process.cold_reads.route_once(parts)).await
    }

    async fn fill_by(
        &self,
        sources: Vec<PageSource>,
        route: impl FnOnce(&[Part]) -> ReadRoute,
    ) -> Result<PagesRead> {
        let pool = &self.process.pool;
        let layout = ReadLayout::of(&sources);
        // The buffer is recycled and still holds old data, which must not leak. So every page is
        // either zeroed here, filled completely, or zeroed below as bad.
        let mut bytes = Buffer::take((sources.len() + layout.further_blocks.len()) * PAGE);
        for (page, source) in bytes.chunks_exact_mut(PAGE).zip(&sources) {
            if source.address().is_none() {
                page.fill(0);
            }
        }
        let runs = {
            let buffer = pool.buffer();
            block_runs(layout.blocks().filter(|(i, block)| {
                let Some(page) = buffer.get(*block) else { return true };
                bytes[i * PAGE..][..PAGE].copy_from_slice(page);
                false
            }))
        };
        let mut cold = SmallVec::<[Part; 2]>::new();
        let mut failed = vec![];
        let mut singly = vec![];
        for BlockRun { first, range } in runs {
            if pool.files.bad_sectors.lock().is_near(&(first..first + (range.len() / PAGE) as u64))
            {
                singly.push(range);
                continue;
            }
            let (file, offset) = pool.files.locate(first)?;
            cold.push(Part { file, offset, range });
        }
        let route = route(&cold);
        if route == ReadRoute::Direct {
            bytes.align();
        } else if route == ReadRoute::Cached {
            cold.retain(|Part { file, offset, range }| {
                match file.read_nowait(&mut bytes[range.clone()], *offset) {
                    Ok(is_read) => !is_read,
                    Err(error) => {
                        failed.push((range.clone(), error));
                        false
                    }
                }
            });
        }
        if !cold.is_empty() {
            let read = self.process.cold_reads.read(bytes, cold.into_vec(), route).await;
            let (read, unread) = read.map_err(|_| ChunkStoreError::Stopped)?;
            bytes = read;
            failed.extend(unread);
        }
        for (range, error) in failed {
            tracing::warn!(
                copyset = self.id.0,
                error = &error as &dyn Error,
                "read of a page failed"
            );
            singly.push(range);
        }
        // An unreadable page is bad even if the old bytes in the buffer happen to match its
        // checksum.
        let mut unread = vec![];
        for range in singly {
            let blocks = layout.blocks().filter(|(i, _)| range.contains(&(i * PAGE))).collect();
            unread.extend(Box::pin(self.read_singly(blocks, &mut bytes)).await?);
        }
        let frames = layout.frames;
        if frames.len() <= INLINE_FRAMES_MAX {
            decompress_all(&mut bytes, &frames, &mut unread);
        } else {
            let work = self.process.on_pool(move |_| {
                decompress_all(&mut bytes, &frames, &mut unread);
                Ok((bytes, unread))
            });
            (bytes, unread) = Box::pin(work).await?;
        }
        let pages = &bytes[..sources.len() * PAGE];
        let crcs = sources.iter().map(|source| match source {
            PageSource::Data { crc, .. } => *crc,
            _ => ZERO_PAGE_CRC,
        });
        // Verify all pages in one call if most have data. Otherwise it is cheaper to skip the holes
        // and verify the data pages individually.
        let is_dense = 2 * sources.iter().filter_map(PageSource::address).count() > sources.len();
        let all_match = is_dense && is_undamaged(0, pages, crcs);
        let is_bad = |i: &usize| match sources[*i] {
            PageSource::Data { crc, .. } => {
                unread.contains(i) || (!all_match && crc32c(&bytes[i * PAGE..][..PAGE]) != crc)
            }
            PageSource::Damaged { .. } => true,
            PageSource::Absent | PageSource::Zero => false,
        };
        let bad: Vec<usize> = (0..sources.len()).filter(is_bad).collect();
        bad.iter().for_each(|i| bytes[i * PAGE..][..PAGE].fill(0));
        let mut bytes = bytes.freeze();
        bytes.truncate(sources.len() * PAGE);
        Ok(PagesRead { sources, bytes, bad })
    }

    /// Retries a failed read block by block, and returns the buffer places that still fail. It uses
    /// direct IO, because one bad sector fails every buffered read of its folio.
    async fn read_singly(&self, blocks: Vec<(usize, u64)>, bytes: &mut [u8]) -> Result<Vec<usize>> {
        let first = blocks.first().map(|(_, block)| *block);
        let read = self.process.on_pool(move |pool| {
            Ok(blocks.iter().map(|(i, block)| (*i, pool.files.read_direct(*block))).collect())
        });
        let read: Vec<_> = read.await?;
        let mut lost = vec![];
        for (i, page) in read {
            match page {
                Some(page) => bytes[i * PAGE..][..PAGE].copy_from_slice(&page),
                None => lost.push(i),
            }
        }
        if let Some(block) = first.filter(|_| lost.is_empty()) {
            self.process.pool.files.bad_sectors.lock().note_retry(block);
        }
        Ok(lost)
    }
}

impl PagesRead {
    /// The number and source of each bad page. `first` is the first page that was read.
    pub(crate) fn bad_pages(&self, first: u32) -> impl Iterator<Item = (u32, PageSource)> {
        let page = move |i| first + u32::try_from(i).expect("a chunk has few pages");
        self.bad.iter().copied().map(move |i| (page(i), self.sources[i]))
    }

    /// The bad pages, if one whole row was read.
    pub(crate) fn bad_in_row(&self) -> PageSet {
        let mut bad = PageSet::EMPTY;
        self.bad_pages(0).for_each(|(page, _)| bad.insert(page));
        bad
    }

    /// The bytes of the `i`th page.
    pub(crate) fn page(&self, i: usize) -> &[u8] {
        &self.bytes[i * PAGE..][..PAGE]
    }
}
