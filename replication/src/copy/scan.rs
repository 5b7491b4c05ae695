//! Finds and reads the pages that a comparison must look at.
//!
//! Metadata only decides which pages are read, never whether they are equal. Invariant: every page
//! that a probe reports, or that the caller adds, is part of exactly one block, unless the caller
//! asks to skip holes. Blocks are returned in ascending order.

use super::batch::Batch;
use super::plan::{CHUNKS_PARALLEL, chunks_of, fork, start_of};
use super::source::{REQUESTS_PER_BATCH, read};
use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::{IoError, SnapshotPosition, Volume};
use ogee_common::id::ChunkIndex;
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES, REQUEST_BYTES_MAX};
use ogee_proto::data::ChunkPages;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// The size and alignment of a [`Block`]. Two sites must agree on it to compare their digests.
pub(super) const BLOCK_BYTES: u64 = 1 << 20;
const _: () = assert!(BLOCK_BYTES <= REQUEST_BYTES_MAX as u64);
/// The most bytes and the most blocks that a comparison reads concurrently.
const READ_BYTES_MAX: u64 = 8 * BLOCK_BYTES;
const READ_BLOCKS_MAX: usize = 64;

/// A set of pages of a volume.
#[derive(Debug, Clone, Default)]
pub struct PageSet(BTreeMap<ChunkIndex, ChunkPages>);

impl PageSet {
    /// Adds the pages that `batch` writes.
    pub fn add(&mut self, batch: &Batch) {
        let pages =
            batch.runs.iter().flat_map(|run| run.range.clone().step_by(PAGE_BYTES as usize));
        for offset in pages {
            let chunk = ChunkIndex(chunks_of(&(offset..offset)).start);
            let within = u32::try_from(offset % u64::from(CHUNK_BYTES)).expect("a chunk is small");
            self.0.entry(chunk).or_insert_with(ChunkPages::none).insert(within / PAGE_BYTES);
        }
    }
}

/// One source of pages to read: those that a volume has changed since a position, or without a
/// position those that hold data.
pub(super) struct Probe<'a> {
    volume: &'a Volume,
    since: Option<SnapshotPosition>,
    /// The probe ignores chunks that end at or before this byte offset.
    from: u64,
}

impl<'a> Probe<'a> {
    pub(super) const fn data(volume: &'a Volume, from: u64) -> Self {
        Self { volume, since: None, from }
    }

    /// The probes for all pages in which two contents of one cluster may differ.
    pub(super) fn changes(volume: &'a Volume, base: &'a Volume) -> impl Iterator<Item = Self> {
        let since = fork(&volume.positions(), &base.positions());
        let changed_base = (since != base.positions().first().copied()).then_some(base);
        [volume].into_iter().chain(changed_base).map(move |volume| Self { volume, since, from: 0 })
    }

    async fn chunks(&self, range: &Range<u64>) -> Result<Vec<ChunkIndex>, IoError> {
        let range = range.start.max(self.from)..range.end;
        if range.is_empty() {
            return Ok(vec![]);
        }
        self.volume.changed_chunks(chunks_of(&range), self.since).await
    }

    async fn pages(&self, chunk: ChunkIndex) -> Result<ChunkPages, IoError> {
        let map = self.volume.page_map(chunk, self.since).await?;
        Ok(match self.since {
            // Without a map of changes, assume that all pages changed. A pool move may have
            // replaced the layers since the volume was opened.
            Some(_) => map.changed.unwrap_or_else(ChunkPages::all),
            None => map.data,
        })
    }
}

/// The pages to read within one aligned MiB.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Block {
    pub(super) offset: u64,
    runs: Vec<Range<u64>>,
}

impl Block {
    pub(super) fn data_bytes(&self) -> u64 {
        self.runs.iter().map(|run| run.end - run.start).sum()
    }

    /// Returns the offset and the content of each run of pages.
    pub(super) async fn read(&self, volume: &Volume) -> Result<Vec<(u64, Bytes)>, IoError> {
        let reads = stream::iter(self.runs.clone())
            .map(|run| async move { Ok((run.start, read(volume, &run).await?)) });
        reads.buffered(REQUESTS_PER_BATCH).try_collect().await
    }
}

/// Groups the pages of a chunk into blocks, leaving out what is not in `range`.
fn blocks_of(chunk: ChunkIndex, pages: &ChunkPages, range: &Range<u64>) -> Vec<Block> {
    let mut blocks: Vec<Block> = vec![];
    for page in pages.iter() {
        let start = start_of(chunk) + u64::from(page * PAGE_BYTES);
        let page = start.max(range.start)..range.end.min(start + u64::from(PAGE_BYTES));
        if page.is_empty() {
            continue;
        }
        let offset = start - start % BLOCK_BYTES;
        match blocks.last_mut().filter(|block| block.offset == offset) {
            None => blocks.push(Block { offset, runs: vec![page] }),
            Some(block) => match block.runs.last_mut() {
                Some(run) if run.end == page.start => run.end = page.end,
                _ => block.runs.push(page),
            },
        }
    }
    blocks
}

/// Walks through a range of a volume. Listing the chunks costs one request for each probe and
/// copyset, so the holes of a sparse volume cost nothing.
pub(super) struct Scan<'a> {
    /// Each probe with the sorted list of chunks that it reported.
    probes: Vec<(Probe<'a>, Vec<ChunkIndex>)>,
    extra: &'a PageSet,
    /// If set, pages that are holes in both volumes are left out.
    sides: Option<[&'a Volume; 2]>,
    range: Range<u64>,
    /// The chunks that have not been turned into blocks yet.
    chunks: VecDeque<ChunkIndex>,
    blocks: VecDeque<Block>,
}

impl<'a> Scan<'a> {
    pub(super) async fn new(
        probes: Vec<Probe<'a>>,
        extra: &'a PageSet,
        range: Range<u64>,
    ) -> Result<Self, IoError> {
        let lists = try_join_all(probes.iter().map(|probe| probe.chunks(&range))).await?;
        let mut chunks = Vec::from_iter(lists.iter().flatten().chain(extra.0.keys()).copied());
        chunks.retain(|chunk| chunks_of(&range).contains(&chunk.0));
        chunks.sort_unstable();
        chunks.dedup();
        let probes = probes.into_iter().zip(lists).collect();
        let chunks = chunks.into();
        Ok(Self { probes, extra, sides: None, range, chunks, blocks: VecDeque::new() })
    }

    /// Leaves out the pages that hold no data in either volume. Discarded pages count as changed,
    /// so after a guest's `fstrim` a scan for changes would otherwise read all of its free space.
    pub(super) const fn skip_holes_of(&mut self, sides: [&'a Volume; 2]) {
        self.sides = Some(sides);
    }

    /// The next blocks to read together. It may be empty; `None` marks the end of the range.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Block>>, IoError> {
        if self.blocks.is_empty() {
            if self.chunks.is_empty() {
                return Ok(None);
            }
            let group = Vec::from_iter(self.chunks.drain(..CHUNKS_PARALLEL.min(self.chunks.len())));
            let found = try_join_all(group.into_iter().map(|chunk| self.blocks_in(chunk))).await?;
            self.blocks.extend(found.into_iter().flatten());
        }
        let mut blocks = vec![];
        let mut bytes = 0;
        while bytes < READ_BYTES_MAX
            && blocks.len() < READ_BLOCKS_MAX
            && let Some(block) = self.blocks.pop_front()
        {
            bytes += block.data_bytes();
            blocks.push(block);
        }
        Ok(Some(blocks))
    }

    /// All blocks below this offset have been returned.
    pub(super) fn offset(&self) -> u64 {
        let next = self.blocks.front().map(|block| block.offset);
        let next = next.or(self.chunks.front().map(|chunk| start_of(*chunk)));
        next.unwrap_or(self.range.end)
    }

    async fn blocks_in(&self, chunk: ChunkIndex) -> Result<Vec<Block>, IoError> {
        let mut pages = self.extra.0.get(&chunk).cloned().unwrap_or_else(ChunkPages::none);
        for (probe, listed) in &self.probes {
            if listed.binary_search(&chunk).is_ok() {
                pages = pages.union(&probe.pages(chunk).await?);
            }
        }
        if let Some([first, second]) = self.sides {
            let maps = try_join(first.page_map(chunk, None), second.page_map(chunk, None)).await?;
            pages = pages.intersection(&maps.0.data.union(&maps.1.data));
        }
        Ok(blocks_of(chunk, &pages, &self.range))
    }
}

#[cfg(test)]
mod tests {
    use super::super::batch::Run;
    use super::*;

    #[test]
    fn the_pages_of_a_batch_become_aligned_blocks_that_end_with_the_volume() {
        const MIB: u64 = 1 << 20;
        let written = [4096..8192, 15 * MIB - 4096..15 * MIB + 8192, 16 * MIB - 4096..17 * MIB];
        let runs = written.map(|range| Run { range, data: None }).into();
        let mut set = PageSet::default();
        set.add(&Batch { range: 0..17 * MIB, is_full_copy: false, data_bytes: 0, runs });
        let range = MIB..16 * MIB + 512;
        let blocks = set.0.iter().flat_map(|(chunk, pages)| blocks_of(*chunk, pages, &range));
        let runs = blocks.flat_map(|Block { offset, runs }| {
            runs.into_iter().map(move |run| (offset / MIB, run))
        });
        let expected = [
            (14, 15 * MIB - 4096..15 * MIB),
            (15, 15 * MIB..15 * MIB + 8192),
            (15, 16 * MIB - 4096..16 * MIB),
            (16, 16 * MIB..16 * MIB + 512),
        ];
        assert_eq!(Vec::from_iter(runs), expected);
    }
}
