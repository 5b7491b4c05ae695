//! IO on a lazily restored volume (ADR 0016): fills missing pages on reads, and pastes them before
//! partial writes.
//!
//! Used by `io.rs` and `extents.rs`. A page is *missing* if no version of the layer or its
//! ancestors has it as data or zeros. Its content is then the backup's. Invariants:
//! - **A read takes effect when the chunkserver replies.** A page reported as missing had the
//!   backup's content then. Writes and pastes during the fetch are ordered after the read.
//! - **A missing page is never partially changed if the backup has data there.** The copyset would
//!   treat the rest of the page as zeros. So a partial write or zeroing is sent only once the page
//!   is known to be present, pasted, or zero in the backup. A present page stays present
//!   (`ogee_chunkserver::store::paste`), whatever happens in between, including retries.
//! - Zeroing sets `masks`. Otherwise a copyset with nothing below the pages would record nothing.
//! - If the layer becomes complete, we ask the copyset again (`lazy.rs`) and never turn a stale
//!   "missing" into zeros. A partial write needs no second check: by then the page is present, or
//!   zero in the backup.
//! - Reads never depend on pasting, so background pastes may fail or be dropped.

use crate::attachment::Attachment;
use crate::attempt::{CopysetAction, DataPath, IoFailure, Request, RequestOutcome};
use crate::block_device::ReadPiece;
use crate::io::Unplaced;
use crate::lazy::{BackupAnswer, LazyBackup};
use crate::session::ClientSession;
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use ogee_common::geometry::ChunkSpan;
use ogee_common::id::{ChunkIndex, CopysetId};
use ogee_common::limits::{
    CHUNK_BYTES, LAZY_PASTE_TIMEOUT, LAZY_PASTES_PARALLEL, PAGE_BYTES, PAGES_PER_ROW,
};
use ogee_proto::data::{PageMapReply, PastePages};
use std::ops::Range;
use std::sync::{Arc, Weak};
use tokio::sync::mpsc;

/// First byte of a chunk in its volume.
fn chunk_start(chunk: ChunkIndex) -> u64 {
    u64::from(chunk.0) * u64::from(CHUNK_BYTES)
}

/// Pages that a range of a chunk covers in part: none, one or two. Pure.
pub(crate) fn partial_pages(offset: u32, len: u32) -> impl Iterator<Item = u32> {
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

impl DataPath<'_> {
    /// The backup below a byte of the volume, if there may be one.
    pub(crate) fn lazy_at(&self, chunk: ChunkIndex, offset: u32) -> Option<&Arc<LazyBackup>> {
        self.at.lazy.as_ref().filter(|lazy| lazy.reaches(chunk_start(chunk) + u64::from(offset)))
    }

    /// Reads a span and fills its missing pages from the backup.
    pub(crate) async fn read_thin(
        &self,
        lazy: &LazyBackup,
        copyset: CopysetId,
        span: ChunkSpan,
    ) -> Result<ReadPiece, IoFailure> {
        let (piece, missing) = self.ask_thin(copyset, span).await?;
        let mut filled = FilledRead::AsRead(piece);
        for range in missing_ranges(&span, &missing) {
            if self.fill(lazy, &span, range, &mut filled).await? == BackupAnswer::Complete {
                return self.read_plain(copyset, span).await;
            }
        }
        Ok(filled.into_piece())
    }

    async fn ask_thin(
        &self,
        copyset: CopysetId,
        span: ChunkSpan,
    ) -> Result<(ReadPiece, Vec<bool>), IoFailure> {
        let _in_flight = self.session.admit(span.len).await;
        match self
            .run(&mut Request { copyset, span, action: CopysetAction::ReadThin }, None)
            .await?
        {
            RequestOutcome::Thin(piece, missing) => Ok((piece, missing)),
            other => Ok((other.into_piece(span.len), vec![])),
        }
    }

    /// Fills one range of the span from the backup.
    async fn fill(
        &self,
        lazy: &LazyBackup,
        span: &ChunkSpan,
        range: Range<usize>,
        filled: &mut FilledRead,
    ) -> Result<BackupAnswer<()>, IoFailure> {
        let start = chunk_start(span.chunk) + u64::from(span.offset);
        let (mut at, end) =
            (start + range.start as u64, (start + range.end as u64).min(lazy.parent.size_bytes));
        while at < end {
            let block = lazy.parent.block_of(at);
            let stop = end.min(lazy.parent.block_start(block + 1));
            let BackupAnswer::Held(content) = lazy.block(self.at, block).await? else {
                return Ok(BackupAnswer::Complete);
            };
            if let Some(content) = content {
                let within =
                    |offset: u64| usize::try_from(offset).expect("spans and blocks are bounded");
                let from = within(at - lazy.parent.block_start(block));
                filled.put(within(at - start), &content[from..from + within(stop - at)]);
                lazy.offer(block);
            }
            at = stop;
        }
        Ok(BackupAnswer::Held(()))
    }

    /// Pastes any missing page that `span` covers only partially. Call it before changing the span.
    pub(crate) async fn make_present(
        &self,
        copyset: CopysetId,
        span: &ChunkSpan,
    ) -> Result<(), IoFailure> {
        for page in partial_pages(span.offset, span.len) {
            if let Some(lazy) = self.lazy_at(span.chunk, page * PAGE_BYTES) {
                self.make_page_present(lazy, copyset, span.chunk, page).await?;
            }
        }
        Ok(())
    }

    async fn make_page_present(
        &self,
        lazy: &LazyBackup,
        copyset: CopysetId,
        chunk: ChunkIndex,
        page: u32,
    ) -> Result<(), IoFailure> {
        let span =
            ChunkSpan { chunk, offset: page * PAGE_BYTES, len: PAGE_BYTES, buffer_offset: 0 };
        let (_, missing) = self.ask_thin(copyset, span).await?;
        if missing.first() != Some(&true) {
            return Ok(());
        }
        let at = chunk_start(chunk) + u64::from(span.offset);
        let block = lazy.parent.block_of(at);
        // Zeros need no paste: the copyset treats a missing page as zeros.
        let BackupAnswer::Held(Some(content)) = lazy.block(self.at, block).await? else {
            return Ok(());
        };
        self.paste(lazy, copyset, (block, &content), |p| p == page % PAGES_PER_ROW).await
    }

    /// Pastes the pages of a block that `wanted` selects by their index in the row.
    pub(crate) async fn paste(
        &self,
        lazy: &LazyBackup,
        copyset: CopysetId,
        (block, content): (u64, &Bytes),
        wanted: impl Fn(u32) -> bool,
    ) -> Result<(), IoFailure> {
        let Some((chunk, pages, data)) = paste_of(lazy.parent.block_start(block), content, wanted)
        else {
            return Ok(());
        };
        let _in_flight = self.session.admit(u32::try_from(data.len()).unwrap_or(u32::MAX)).await;
        let span = ChunkSpan { chunk, offset: 0, len: CHUNK_BYTES, buffer_offset: 0 };
        let action =
            CopysetAction::Paste { layer: lazy.parent.layer, pages: Box::new(pages), data };
        self.run(&mut Request { copyset, span, action }, None).await.map(drop)
    }

    /// Marks missing pages as data where the backup may have data. `Complete` means that the layer
    /// has since become complete, so `map` is stale.
    pub(crate) async fn tell_backup(
        &self,
        lazy: &LazyBackup,
        chunk: ChunkIndex,
        map: &mut PageMapReply,
    ) -> Result<BackupAnswer<()>, IoFailure> {
        let end = (chunk_start(chunk) + u64::from(CHUNK_BYTES)).min(lazy.parent.size_bytes);
        for block in lazy.parent.block_of(chunk_start(chunk))..=lazy.parent.block_of(end - 1) {
            let first = page_in_chunk(chunk, lazy.parent.block_start(block));
            let pages = first
                ..page_in_chunk(
                    chunk,
                    lazy.parent
                        .block_start(block + 1)
                        .min(end.next_multiple_of(u64::from(PAGE_BYTES))),
                );
            let is_missing =
                |map: &PageMapReply, page| !map.data.contains(page) && !map.zero.contains(page);
            if !pages.clone().any(|page| is_missing(map, page)) {
                continue;
            }
            let BackupAnswer::Held(holds_data) = lazy.holds_data(self.at, block).await? else {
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

/// Converts a volume offset inside `chunk`, or at its end, to a page index.
fn page_in_chunk(chunk: ChunkIndex, offset: u64) -> u32 {
    u32::try_from((offset - chunk_start(chunk)) / u64::from(PAGE_BYTES))
        .expect("a chunk has few pages")
}

/// Builds the paste for a block at volume offset `start`: its chunk, pages and payload. Returns
/// `None` if no page is wanted.
pub(crate) fn paste_of(
    start: u64,
    content: &Bytes,
    wanted: impl Fn(u32) -> bool,
) -> Option<(ChunkIndex, PastePages, Bytes)> {
    let chunk =
        ChunkIndex(u32::try_from(start / u64::from(CHUNK_BYTES)).expect("volumes are bounded"));
    let first = page_in_chunk(chunk, start);
    let row = u8::try_from(first / PAGES_PER_ROW).expect("a chunk has few rows");
    let page = PAGE_BYTES as usize;
    // Pad the last page with zeros if the backup's size is not page-aligned.
    let whole = match content.len() % page {
        0 => content.clone(),
        rest => {
            let mut padded = BytesMut::from(&content[..]);
            padded.resize(content.len() + page - rest, 0);
            padded.freeze()
        }
    };
    let (pages, data) = PastePages::of(row, first % PAGES_PER_ROW, &whole, wanted);
    (!pages.is_empty()).then_some((chunk, pages, data))
}

/// Pastes offered blocks while the volume is open.
pub(crate) async fn run_offers(
    at: Weak<Attachment>,
    session: Arc<ClientSession>,
    mut offers: mpsc::Receiver<u64>,
) {
    let offers = stream::poll_fn(move |cx| offers.poll_recv(cx));
    let paste = |block| {
        let (at, session) = (at.clone(), session.clone());
        async move {
            if let Some(at) = at.upgrade()
                && let Some(lazy) = at.lazy.clone()
                && let Some(Some(content)) = lazy.cached(block)
            {
                // The timeout stops a copyset without quorum from keeping an unused volume alive.
                let pasted = tokio::time::timeout(
                    LAZY_PASTE_TIMEOUT,
                    paste_offer(&at, &session, &lazy, (block, &content)),
                );
                if !matches!(pasted.await, Ok(Ok(()))) {
                    tracing::debug!(target: "datapath", block, "an offered block was not pasted");
                }
            }
        }
    };
    offers.for_each_concurrent(LAZY_PASTES_PARALLEL, paste).await;
}

async fn paste_offer(
    at: &Attachment,
    session: &ClientSession,
    lazy: &LazyBackup,
    (block, content): (u64, &Bytes),
) -> Result<(), IoFailure> {
    let path = DataPath { at, session };
    let chunk = ChunkIndex(
        u32::try_from(lazy.parent.block_start(block) / u64::from(CHUNK_BYTES))
            .expect("volumes are bounded"),
    );
    match path.copyset(chunk, Unplaced::Fine).await? {
        Some(copyset) => path.paste(lazy, copyset, (block, content), |_| true).await,
        None => Ok(()),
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

    #[test]
    fn a_block_becomes_pages_of_its_row() {
        let content = Bytes::from([vec![1; 4096], vec![0; 4096], vec![2; 100]].concat());
        let start = (5 << 24) + (3 << 20) + (256 << 10);
        let (chunk, pages, data) = paste_of(start, &content, |_| true).expect("pages");
        assert_eq!((chunk, pages.row, pages.crcs.len()), (ChunkIndex(5), 3, 2));
        assert_eq!(
            (pages.data[8], pages.zero[8]),
            (0b101, 0b010),
            "64 pages are 8 bytes of the set"
        );
        assert!(
            pages.matches(&data) && data[4096 + 99] == 2 && data[4096 + 100] == 0,
            "the last page is filled up with zeros"
        );
        let (_, one, data) = paste_of(start, &content, |page| page == 65).expect("a page");
        assert_eq!((one.zero[8], data.len()), (0b010, 0));
        assert!(paste_of(start, &content, |_| false).is_none());
    }
}
