//! [`BackedDevice`]: shows the backup wherever the plain device has a missing page.
//!
//! Used by `volume.rs`; `path/pages.rs` defines *missing*. Invariants:
//! - **A read takes effect when the chunkserver replies.** A page reported as missing had the
//!   backup's content then. Writes and copy-ups during the fetch are ordered after the read.
//! - **A partial change keeps the rest of a missing page.** The copyset takes that rest from the
//!   lazy layer's parent, or else zeros. So a partial write or zeroing is sent only once that is
//!   known to be right, or the page is present. A present page stays present
//!   (`ogee_chunkserver::store::write`), whatever happens in between, including retries.
//! - Zeroing sets `masks`. Otherwise a copyset with nothing below the pages would record nothing.
//! - If the layer becomes complete, we ask the copyset again (`fetch.rs`) and never turn a stale
//!   "missing" into zeros. A partial write needs no second check: by then the copyset has the
//!   right page.
//! - Reads never depend on copy-up, so background copy-ups may fail or be dropped.

use crate::attachment::admission::WritePermit;
use crate::backed::blocks::{differs, read_block};
use crate::backed::fetch::{BackupAnswer, Block, LazyBackup};
use crate::block_device::{IoErrorKind, ReadPiece, SnapshotPosition};
use crate::cluster::config::Workload;
use crate::failure::Result;
use crate::path::attempt::DataPath;
use crate::path::io::ChunkDevice;
use crate::path::pages::CopyUp;
use bytes::{Bytes, BytesMut};
use ogee_common::geometry::ChunkSpan;
use ogee_common::id::{ChunkIndex, CopysetId};
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES};
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::data::{ChunkPages, PageMapReply};
use std::ops::Range;

/// First byte of a chunk in its volume.
fn chunk_start(chunk: ChunkIndex) -> u64 {
    u64::from(chunk.0) * u64::from(CHUNK_BYTES)
}

/// Pages that a range of a chunk covers in part: none, one or two. Pure.
fn partial_pages(offset: u32, len: u32) -> impl Iterator<Item = u32> {
    let end = offset + len;
    let first = (!offset.is_multiple_of(PAGE_BYTES)).then_some(offset / PAGE_BYTES);
    let last = (!end.is_multiple_of(PAGE_BYTES))
        .then_some(end / PAGE_BYTES)
        .filter(|page| Some(*page) != first);
    first.into_iter().chain(last)
}

/// Byte ranges of the span, relative to it, whose pages are missing. Pure.
fn missing_ranges(span: &ChunkSpan, missing: &[bool]) -> Vec<Range<usize>> {
    let mut ranges: Vec<Range<usize>> = vec![];
    let first = span.offset / PAGE_BYTES;
    for (page, _) in (first..).zip(missing).filter(|(_, is_missing)| **is_missing) {
        let start = (page * PAGE_BYTES).max(span.offset) - span.offset;
        let end = ((page + 1) * PAGE_BYTES).min(span.offset + span.len) - span.offset;
        match ranges.last_mut().filter(|last| last.end == start as usize) {
            Some(last) => last.end = end as usize,
            None => ranges.push(start as usize..end as usize),
        }
    }
    ranges
}

/// Read data, copied only if missing pages must be filled in.
enum FilledRead {
    AsRead(ReadPiece),
    Changed(BytesMut),
}

impl FilledRead {
    fn put(&mut self, at: usize, bytes: &[u8]) {
        if let Self::AsRead(piece) = self {
            let buffer = match piece {
                ReadPiece::Data(read) => BytesMut::from(&read[..]),
                ReadPiece::Zeros(len) => BytesMut::zeroed(*len as usize),
            };
            *self = Self::Changed(buffer);
        }
        if let Self::Changed(buffer) = self {
            buffer[at..at + bytes.len()].copy_from_slice(bytes);
        }
    }

    fn into_piece(self) -> ReadPiece {
        match self {
            Self::AsRead(piece) => piece,
            Self::Changed(buffer) => ReadPiece::Data(buffer.freeze()),
        }
    }
}

/// The plain device with a backup below it.
#[derive(Clone, Copy)]
pub(crate) struct BackedDevice<'a> {
    pub(crate) plain: DataPath<'a>,
    backup: &'a LazyBackup,
}

impl ChunkDevice for BackedDevice<'_> {
    fn plain(&self) -> DataPath<'_> {
        self.plain
    }

    async fn read_span(&self, copyset: CopysetId, span: ChunkSpan) -> Result<ReadPiece> {
        if !self.reaches(span.chunk, span.offset) || self.is_settled(&span) {
            return self.plain.read_span(copyset, span).await;
        }
        let (piece, missing) = self.read_sparse(copyset, span).await?;
        let mut filled = FilledRead::AsRead(piece);
        for range in missing_ranges(&span, &missing) {
            if self.fill(copyset, &span, range, &mut filled).await? == BackupAnswer::Complete {
                return self.plain.read_span(copyset, span).await;
            }
        }
        Ok(filled.into_piece())
    }

    async fn write_span(
        &self,
        permit: &WritePermit<'_>,
        copyset: CopysetId,
        span: ChunkSpan,
        data: Bytes,
    ) -> Result<()> {
        self.make_present(copyset, &span).await?;
        self.plain.write_span(permit, copyset, span, data).await
    }

    async fn zero_span(
        &self,
        permit: &WritePermit<'_>,
        copyset: CopysetId,
        span: ChunkSpan,
    ) -> Result<()> {
        let masks = self.reaches(span.chunk, span.offset);
        if masks {
            self.make_present(copyset, &span).await?;
        }
        self.plain.send_zero(permit, copyset, span, masks).await
    }

    async fn page_map(
        &self,
        copyset: CopysetId,
        chunk: ChunkIndex,
        since: Option<SnapshotPosition>,
    ) -> Result<PageMapReply> {
        // Check whether the backup is still needed before fetching the map, not afterwards. If the
        // restore completed between the two steps, the pages copied up meanwhile would be reported
        // as holes, and a caller would skip their data.
        if self.reaches(chunk, 0) {
            let mut map = self.present_map(copyset, chunk, since).await?;
            if self.add_backup_pages(chunk, &mut map).await? != BackupAnswer::Complete {
                return Ok(map);
            }
        }
        self.plain.page_map(copyset, chunk, since).await
    }
}

impl<'a> BackedDevice<'a> {
    pub(crate) fn new(plain: DataPath<'a>, backup: &'a LazyBackup) -> Self {
        Self { plain: DataPath { is_backed: true, ..plain }, backup }
    }

    /// Whether every backup block in a span of a lazy clone is *settled*: all pages in which the
    /// backup differs from the parent have been copied up. The plain device alone then returns the
    /// right content.
    fn is_settled(&self, span: &ChunkSpan) -> bool {
        let block_of =
            |offset: u32| self.backup.parent.block_of(chunk_start(span.chunk) + u64::from(offset));
        let mut blocks = block_of(span.offset)..=block_of(span.offset + span.len - 1);
        self.backup.hidden.as_ref().is_some_and(|hidden| blocks.all(|b| hidden.is_settled(b)))
    }

    async fn read_sparse(
        &self,
        copyset: CopysetId,
        span: ChunkSpan,
    ) -> Result<(ReadPiece, Vec<bool>)> {
        let hidden = self.backup.hidden.as_ref().map_or(0, |hidden| hidden.layers);
        self.plain.read_sparse(copyset, span, hidden).await
    }

    /// Returns the chunk's page map, with the pages that the lazy layer does not have yet reported
    /// as holes.
    async fn present_map(
        &self,
        copyset: CopysetId,
        chunk: ChunkIndex,
        since: Option<SnapshotPosition>,
    ) -> Result<PageMapReply> {
        let Some(hidden) = &self.backup.hidden else {
            return self.plain.page_map(copyset, chunk, since).await;
        };
        // A page is present in the lazy clone exactly if it has changed since the parent's
        // position, so ask for those changes.
        let map = self.plain.page_map(copyset, chunk, Some(hidden.position)).await?;
        let present = map.changed.ok_or(IoErrorKind::InvalidInput)?;
        let mut hidden_layers = self.plain.at.chain.iter().rev().take(hidden.layers.into());
        let changed = match since {
            None => None,
            // `since` lies in a layer that the backup hides. It is not yet known where the backup
            // differs from that layer, so report every page as changed.
            Some(since) if hidden_layers.any(|a| a.layer == since.layer) => Some(ChunkPages::all()),
            Some(_) => self.plain.page_map(copyset, chunk, since).await?.changed,
        };
        let data = map.data.intersection(&present);
        Ok(PageMapReply { data, zero: map.zero.intersection(&present), changed })
    }

    /// Whether the cluster can serve reads of a block without the backup.
    pub(crate) async fn has_block(&self, copyset: CopysetId, block: u64) -> Result<bool> {
        let span = self.backup.parent.span(block);
        if self.is_settled(&span) {
            return Ok(true);
        }
        let map = self.present_map(copyset, span.chunk, None).await?;
        Ok(self.backup.parent.is_present(block, &map.data.union(&map.zero)))
    }

    /// Returns a backup block that an IO is waiting for. Prefetching is reduced during the fetch.
    async fn block(&self, copyset: CopysetId, block: u64) -> Result<BackupAnswer<Block>> {
        if let Some(content) = self.backup.cached(block) {
            return Ok(BackupAnswer::Held(content));
        }
        let _others_yield = self.backup.ahead.wait();
        Box::pin(self.fetch(copyset, block, self.plain.at.cluster.config.workload)).await
    }

    /// Fetches a backup block. A lazy clone mostly equals its parent, so it first reads the range
    /// from the cluster. If that data matches the block's digest, it is correct no matter which
    /// chunk versions it came from.
    pub(crate) async fn fetch(
        &self,
        copyset: CopysetId,
        block: u64,
        workload: Workload,
    ) -> Result<BackupAnswer<Block>> {
        let Self { plain, backup } = *self;
        if backup.hidden.is_some()
            && backup.holds_data(plain.at, block).await? == BackupAnswer::Held(true)
            && backup.cached(block).is_none()
            && let Some(shown) = read_block(plain, copyset, &backup.parent, block).await?
            && backup.accept(block, shown.clone()).await
        {
            return Ok(BackupAnswer::Held(Some(shown)));
        }
        backup.fetch(plain.at, block, workload).await
    }

    /// Copies up a block, so that later reads do not need the backup. For a clone, only the pages
    /// that differ from the parent are copied, and nothing is copied while the parent is itself
    /// lazy.
    pub(crate) async fn store(
        &self,
        copyset: CopysetId,
        block: u64,
        content: &Bytes,
    ) -> Result<()> {
        let hidden = match &self.backup.hidden {
            None => return self.copy_up(copyset, block, content, |_| true).await,
            Some(hidden) if hidden.is_complete() => hidden,
            Some(_) => return Ok(()),
        };
        let shown = read_block(self.plain, copyset, &self.backup.parent, block).await?;
        if shown.as_ref() != Some(content) {
            // Check for missing pages after reading `shown`. A page that is missing now was also
            // missing then, so `shown` holds the parent's content for it.
            let (_, missing) = self.read_sparse(copyset, self.backup.parent.span(block)).await?;
            let wanted = |page: usize| missing[page] && differs(content, shown.as_deref(), page);
            self.copy_up(copyset, block, content, wanted).await?;
        }
        hidden.settle(block);
        Ok(())
    }

    /// Whether the byte at `offset` of a chunk may exist only in the backup.
    fn reaches(&self, chunk: ChunkIndex, offset: u32) -> bool {
        self.backup.reaches(chunk_start(chunk) + u64::from(offset))
    }

    /// Fills one range of the span from the backup.
    async fn fill(
        &self,
        copyset: CopysetId,
        span: &ChunkSpan,
        range: Range<usize>,
        filled: &mut FilledRead,
    ) -> Result<BackupAnswer<()>> {
        let parent = &self.backup.parent;
        let start = chunk_start(span.chunk) + u64::from(span.offset);
        let mut at = start + range.start as u64;
        let end = (start + range.end as u64).min(parent.size_bytes);
        while at < end {
            let block = parent.block_of(at);
            let stop = end.min(parent.block_start(block + 1));
            let BackupAnswer::Held(content) = self.block(copyset, block).await? else {
                return Ok(BackupAnswer::Complete);
            };
            if let Some(content) = content {
                let within =
                    |offset: u64| usize::try_from(offset).expect("spans and blocks are bounded");
                let from = within(at - parent.block_start(block));
                filled.put(within(at - start), &content[from..from + within(stop - at)]);
                self.backup.offer(block);
            }
            at = stop;
        }
        Ok(BackupAnswer::Held(()))
    }

    /// Copies up any missing page that `span` covers only partially. Call it before changing the
    /// span.
    async fn make_present(&self, copyset: CopysetId, span: &ChunkSpan) -> Result<()> {
        for page in partial_pages(span.offset, span.len) {
            if self.reaches(span.chunk, page * PAGE_BYTES) {
                self.make_page_present(copyset, span.chunk, page).await?;
            }
        }
        Ok(())
    }

    async fn make_page_present(
        &self,
        copyset: CopysetId,
        chunk: ChunkIndex,
        page: u32,
    ) -> Result<()> {
        let span =
            ChunkSpan { chunk, offset: page * PAGE_BYTES, len: PAGE_BYTES, buffer_offset: 0 };
        if self.is_settled(&span) {
            return Ok(());
        }
        let (_, missing) = self.read_sparse(copyset, span).await?;
        if missing.first() != Some(&true) {
            return Ok(());
        }
        let at = chunk_start(chunk) + u64::from(span.offset);
        let block = self.backup.parent.block_of(at);
        let content = match self.block(copyset, block).await? {
            BackupAnswer::Held(Some(content)) => content,
            _ if sim::injected(InjectedBug::ShowParentUnderZeros) => return Ok(()),
            // A block of zeros needs a copy-up only if it must hide a parent's data.
            BackupAnswer::Held(None) if self.backup.hidden.is_some() => {
                self.backup.parent.zeros(block)
            }
            _ => return Ok(()),
        };
        let in_block = (page - self.backup.parent.pages(block).start) as usize;
        match self.copy_up(copyset, block, &content, |p| p == in_block).await {
            // The lazy layer has been deleted. Either our layer was flattened and needs no copy-up,
            // or the write itself will fail too.
            Err(failure) if failure.kind == IoErrorKind::Closed => Ok(()),
            other => other,
        }
    }

    /// Copies up the pages of a block that `wanted` selects by their index in the block.
    async fn copy_up(
        &self,
        copyset: CopysetId,
        block: u64,
        content: &Bytes,
        wanted: impl Fn(usize) -> bool,
    ) -> Result<()> {
        let parent = &self.backup.parent;
        match CopyUp::new(parent.block_start(block), content, wanted) {
            Some(copy_up) => self.plain.copy_up(copyset, parent.layer, copy_up).await,
            None => Ok(()),
        }
    }

    /// Marks missing pages as data where the backup may have data. `Complete` means that the layer
    /// has since become complete, so `map` is stale.
    async fn add_backup_pages(
        &self,
        chunk: ChunkIndex,
        map: &mut PageMapReply,
    ) -> Result<BackupAnswer<()>> {
        let parent = &self.backup.parent;
        let end = (chunk_start(chunk) + u64::from(CHUNK_BYTES)).min(parent.size_bytes);
        for block in parent.block_of(chunk_start(chunk))..=parent.block_of(end - 1) {
            let pages = parent.pages(block);
            let is_missing =
                |map: &PageMapReply, page| !map.data.contains(page) && !map.zero.contains(page);
            if !pages.clone().any(|page| is_missing(map, page)) {
                continue;
            }
            let BackupAnswer::Held(holds_data) =
                self.backup.holds_data(self.plain.at, block).await?
            else {
                return Ok(BackupAnswer::Complete);
            };
            for page in pages.filter(|_| holds_data) {
                if is_missing(map, page) {
                    map.data.insert(page);
                }
            }
        }
        Ok(BackupAnswer::Held(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(offset: u32, len: u32) -> ChunkSpan {
        ChunkSpan { chunk: ChunkIndex(0), offset, len, buffer_offset: 0 }
    }

    #[test]
    fn pages_that_are_covered_in_part() {
        let pages = |offset, len| partial_pages(offset, len).collect::<Vec<_>>();
        assert!(pages(0, 4096).is_empty() && pages(8192, 1 << 20).is_empty());
        assert_eq!(pages(512, 512), [0], "one page, both ends");
        assert_eq!(pages(512, 3584), [0]);
        assert_eq!(pages(4096, 512), [1]);
        assert_eq!(pages(512, 4096), [0, 1]);
        assert_eq!(pages(3584, 8192 + 1024), [0, 3]);
    }

    #[test]
    fn missing_pages_are_cut_to_the_span_and_joined() {
        assert_eq!(missing_ranges(&span(512, 8192), &[true, false, true]), [0..3584, 7680..8192]);
        assert_eq!(
            missing_ranges(&span(4096, 12288), &[true, true, false]).first(),
            Some(&(0..8192))
        );
        assert_eq!(missing_ranges(&span(4096, 12288), &[true, true, false]).len(), 1);
        assert!(missing_ranges(&span(0, 4096), &[false]).is_empty());
    }
}
