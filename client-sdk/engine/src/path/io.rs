//! Splits one IO at chunk boundaries and runs the parts concurrently on a [`ChunkDevice`].
//!
//! Called by `volume.rs`. `write` looks up each part's copyset in the cached layout. The plain
//! device's `write_span` then takes the part through its congestion window (`pieces.rs`) to `run`
//! in `attempt.rs`. Invariants:
//! - A request's payload is a slice of the caller's buffer, never a copy.
//! - An IO with a single part is a plain future, without a `FuturesUnordered`.
//! - All parts of a write finish even if one fails, so none is still running when the call returns.
//! - A part counts against the handle's limits while it is in flight.

use crate::attachment::admission::WritePermit;
use crate::attachment::layout::{LayoutLookup, chunk_at};
use crate::attachment::space_queues::SpaceNeed;
use crate::block_device::{IoErrorKind, ReadData, ReadPiece, SnapshotPosition};
use crate::congestion::{Traffic, WindowPermit};
use crate::failure::Result;
use crate::limits::{RETRY_BACKOFF_MAX, RETRY_BACKOFF_MIN};
use crate::mds_client::MdsCallError;
use crate::path::attempt::DataPath;
use crate::path::full_pool::SpaceWait;
use crate::path::pieces::{joined, piece_of, range_of};
use crate::path::request::{CopysetAction, Request};
use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use ogee_common::backoff::Backoff;
use ogee_common::geometry::{ChunkSpan, chunk_spans, segment_of};
use ogee_common::id::{ChunkIndex, CopysetId, SegmentIndex};
use ogee_common::limits::{
    CHUNK_BYTES, IO_BYTES_MAX, LAYOUT_PREFETCH_SEGMENTS, REQUEST_BYTES_MAX, SEGMENT_BYTES,
};
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::data::PageMapReply;
use smallvec::SmallVec;

/// Bytes that one WriteZeroes or Discard request may cover: a chunk.
const ZERO_BYTES_MAX: u32 = CHUNK_BYTES;
/// Maximum number of chunks that one discard or write-zeroes call zeroes concurrently.
const ZERO_SPANS_PARALLEL: usize = 32;

/// Writes to a validated range.
pub(crate) async fn write(
    device: &impl ChunkDevice,
    permit: &WritePermit<'_>,
    offset: u64,
    data: Bytes,
) -> Result<()> {
    let part = |span: ChunkSpan, data: Bytes| async move {
        let copyset = device.plain().copyset_to_change(span.chunk).await?;
        device.write_span(permit, copyset, span, data).await
    };
    let mut spans = chunk_spans(offset, data.len() as u64, REQUEST_BYTES_MAX);
    let Some(first) = spans.next() else { return Ok(()) };
    if first.len as usize == data.len() {
        return part(first, data).await;
    }
    let mut parts: FuturesUnordered<_> = std::iter::once(first)
        .chain(spans)
        .map(|span| {
            let start =
                usize::try_from(span.buffer_offset).expect("an IO is bounded by IO_BYTES_MAX");
            part(span, data.slice(start..start + span.len as usize))
        })
        .collect();
    let mut result = Ok(());
    while let Some(part) = parts.next().await {
        result = result.and(part);
    }
    result
}

impl ChunkDevice for DataPath<'_> {
    async fn write_span(
        &self,
        permit: &WritePermit<'_>,
        copyset: CopysetId,
        span: ChunkSpan,
        data: Bytes,
    ) -> Result<()> {
        assert_eq!(data.len(), span.len as usize, "a write has the data of its span");
        let data = &data;
        let write = |room: WindowPermit| async move {
            let piece = piece_of(span, &room);
            let start = (piece.offset - span.offset) as usize;
            // Building the action computes a checksum for each page of the data.
            let action =
                CopysetAction::write(piece.offset, data.slice(start..start + piece.len as usize));
            let mut request = Request { copyset, span: piece, action };
            let mut account = permit.part(self.session, copyset);
            self.change(&mut request, piece.len, room, Some(&mut account)).await
        };
        self.in_pieces(Traffic::Write, copyset, None, range_of(span), write).await.map(drop)
    }

    fn plain(&self) -> DataPath<'_> {
        *self
    }

    async fn read_span(&self, copyset: CopysetId, span: ChunkSpan) -> Result<ReadPiece> {
        let source = self.read_source(copyset, span.len);
        let follower = source.follower.map(|(replica, _)| replica.chunkserver);
        let read = |room: WindowPermit| async move {
            let span = piece_of(span, &room);
            let _in_flight = self.session.admit(span.len).await;
            let mut request = Request { copyset, span, action: CopysetAction::Read };
            // Choose again after queueing, because the follower may have stopped responding
            // meanwhile.
            let source = if room.was_queued { self.read_source(copyset, span.len) } else { source };
            let piece = self.read_from(source, &mut request).await?;
            room.succeeded();
            Ok(piece)
        };
        let pieces = self.in_pieces(Traffic::Read, copyset, follower, range_of(span), read).await?;
        Ok(joined(pieces, span.len))
    }

    async fn zero_span(
        &self,
        permit: &WritePermit<'_>,
        copyset: CopysetId,
        span: ChunkSpan,
    ) -> Result<()> {
        self.send_zero(permit, copyset, span, false).await
    }

    async fn page_map(
        &self,
        copyset: CopysetId,
        chunk: ChunkIndex,
        since: Option<SnapshotPosition>,
    ) -> Result<PageMapReply> {
        let map = self.ask_pages(copyset, chunk, CopysetAction::PageMap(since)).await?;
        Ok(map.unwrap_or_else(PageMapReply::unknown))
    }
}

/// Checks that an IO is sector-aligned, inside the device and at most `len_max` bytes long.
pub(crate) fn check_range(
    (offset, len): (u64, u64),
    (size, sector): (u64, u32),
    len_max: u64,
) -> Result<(), IoErrorKind> {
    let sector = u64::from(sector);
    let inside = offset.checked_add(len).is_some_and(|end| end <= size);
    if inside && len <= len_max && offset.is_multiple_of(sector) && len.is_multiple_of(sector) {
        Ok(())
    } else {
        Err(IoErrorKind::InvalidInput)
    }
}

/// Longest read or write, bytes.
pub(crate) const LEN_MAX: u64 = IO_BYTES_MAX as u64;

/// How an IO treats an unplaced segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unplaced {
    /// Leave it unplaced: it reads as zeros.
    Fine,
    /// Ask the MDS to place it.
    Place,
}

/// IO on one span of a chunk whose copyset is known. [`DataPath`] is the plain device. A device on
/// top of it may add data from elsewhere.
pub(crate) trait ChunkDevice: Sync {
    /// The plain device at the bottom.
    fn plain(&self) -> DataPath<'_>;

    fn read_span(&self, copyset: CopysetId, span: ChunkSpan) -> impl SpanIo<ReadPiece>;

    fn write_span(
        &self,
        permit: &WritePermit<'_>,
        copyset: CopysetId,
        span: ChunkSpan,
        data: Bytes,
    ) -> impl SpanIo<()>;

    fn zero_span(
        &self,
        permit: &WritePermit<'_>,
        copyset: CopysetId,
        span: ChunkSpan,
    ) -> impl SpanIo<()>;

    /// Reports which pages of the chunk hold data or zeros, and which may have changed after the
    /// position `since`.
    fn page_map(
        &self,
        copyset: CopysetId,
        chunk: ChunkIndex,
        since: Option<SnapshotPosition>,
    ) -> impl SpanIo<PageMapReply>;
}

/// The future of a [`ChunkDevice`]'s IO.
pub(crate) trait SpanIo<T>: Future<Output = Result<T>> + Send {}
impl<T, F: Future<Output = Result<T>> + Send> SpanIo<T> for F {}

/// Reads a validated range.
pub(crate) async fn read(device: &impl ChunkDevice, offset: u64, len: u32) -> Result<ReadData> {
    let part = |span: ChunkSpan| async move {
        match device.plain().copyset(span.chunk, Unplaced::Fine).await? {
            Some(copyset) => device.read_span(copyset, span).await,
            None => {
                let plain = device.plain();
                if plain.at.layout.is_anchored() && !sim::injected(InjectedBug::NvmeStaleReads) {
                    plain.confirm_epoch().await?;
                }
                Ok(ReadPiece::Zeros(span.len))
            }
        }
    };
    let mut spans = chunk_spans(offset, u64::from(len), REQUEST_BYTES_MAX);
    let Some(first) = spans.next() else { return Ok(ReadData::default()) };
    if first.len == len {
        return Ok(ReadData { pieces: smallvec::smallvec![part(first).await?] });
    }
    let mut parts: FuturesUnordered<_> = std::iter::once(first)
        .chain(spans)
        .enumerate()
        .map(|(i, span)| part(span).map(move |piece| (i, piece)))
        .collect();
    let mut pieces: SmallVec<[ReadPiece; 2]> =
        smallvec::smallvec![ReadPiece::Zeros(0); parts.len()];
    while let Some((i, piece)) = parts.next().await {
        pieces[i] = piece?;
    }
    Ok(ReadData { pieces })
}

/// Zeroes a validated part of a write. Unlike [`zero`], this places the segments as any write does.
/// Otherwise every write of zeros to an unplaced segment would have to ask the MDS.
pub(crate) async fn write_as_holes(
    device: &impl ChunkDevice,
    permit: &WritePermit<'_>,
    offset: u64,
    len: u64,
) -> Result<()> {
    for span in chunk_spans(offset, len, ZERO_BYTES_MAX) {
        device.zero_span(permit, device.plain().copyset_to_change(span.chunk).await?, span).await?;
    }
    Ok(())
}

/// Zeroes a validated range. Unplaced segments already read as zeros and need no request. The MDS
/// is still asked about them, so that a fenced client cannot succeed here (ADR 0014).
pub(crate) async fn zero(
    device: &impl ChunkDevice,
    permit: &WritePermit<'_>,
    offset: u64,
    len: u64,
) -> Result<()> {
    let plain = device.plain();
    let part = |span: ChunkSpan| async move {
        device.zero_span(permit, plain.copyset_to_change(span.chunk).await?, span).await
    };
    let mut parts = FuturesUnordered::new();
    let mut result = Ok(());
    let mut at = offset;
    let end = offset + len;
    // For the segments below this index, the MDS has already confirmed during this request that we
    // are still the writer, so it need not be asked again.
    let mut asked = SegmentIndex(0);
    while at < end && result.is_ok() {
        let chunk = chunk_at(at);
        let segment = segment_of(chunk);
        let stop = ((u64::from(segment.0) + 1) * SEGMENT_BYTES).min(end);
        if matches!(plain.at.layout.lookup(chunk, plain.oldest_query), LayoutLookup::At(_)) {
            for span in chunk_spans(at, stop - at, ZERO_BYTES_MAX) {
                if parts.len() >= ZERO_SPANS_PARALLEL {
                    result = result.and(parts.next().await.unwrap_or(Ok(())));
                }
                parts.push(part(span));
            }
        } else if segment >= asked {
            let segments = u32::try_from(end.div_ceil(SEGMENT_BYTES)).expect("volumes are bounded");
            match plain.confirm_layout(segment, segments - segment.0).await {
                Ok(behind) => asked = behind,
                Err(failure) => result = Err(failure),
            }
            continue;
        }
        at = stop;
    }
    while let Some(part) = parts.next().await {
        result = result.and(part);
    }
    result
}

impl DataPath<'_> {
    /// Like [`Self::fence_in`], for all copysets of the volume.
    pub(crate) async fn fence_everywhere(&self) -> Result<()> {
        let segments = self.at.size.borrow().div_ceil(SEGMENT_BYTES);
        for segment in 0..segments {
            self.copyset(chunk_at(segment * SEGMENT_BYTES), Unplaced::Fine).await?;
        }
        self.fence_in(self.at.layout.copysets()).await
    }

    /// The copyset of a chunk that is about to be changed. Places its segment if necessary.
    async fn copyset_to_change(self, chunk: ChunkIndex) -> Result<CopysetId> {
        let mut space = SpaceWait::new(self, SpaceNeed::Segment);
        loop {
            let result = self.copyset(chunk, Unplaced::Place).await;
            if space.is_final(&result) {
                return result?.ok_or_else(|| IoErrorKind::ReadOnly.into());
            }
            Box::pin(space.wait()).await?;
        }
    }

    /// Fetches up to `count` segments from `first` and confirms that this client is still the
    /// writer. Retries until the MDS replies. Returns the exclusive end of the fetched range.
    pub(super) async fn confirm_layout(
        &self,
        first: SegmentIndex,
        count: u32,
    ) -> Result<SegmentIndex> {
        let at = self.at;
        let behind = SegmentIndex(first.0 + count.min(LAYOUT_PREFETCH_SEGMENTS));
        let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
        loop {
            at.admission.check()?;
            match at.layout.confirm(&at.cluster.mds, &at.info, first.0..behind.0).await {
                Ok(copysets) => {
                    at.learn_replicas(&copysets).await;
                    return Ok(behind);
                }
                Err(error) => self.back_off(error, &mut backoff).await?,
            }
        }
    }

    /// Looks up the copyset of a chunk. If its segment is unplaced, `unplaced` decides whether to
    /// place it or to return `None`.
    pub(crate) async fn copyset(
        &self,
        chunk: ChunkIndex,
        unplaced: Unplaced,
    ) -> Result<Option<CopysetId>> {
        match (self.at.layout.lookup(chunk, self.oldest_query), unplaced) {
            (LayoutLookup::At(copyset), _) => Ok(Some(copyset)),
            (LayoutLookup::Unplaced, Unplaced::Fine) => Ok(None),
            // Boxed: it is rare, and its future is large.
            _ => Box::pin(self.find_copyset(chunk, unplaced)).await,
        }
    }

    /// Asks the MDS until it answers.
    async fn find_copyset(
        &self,
        chunk: ChunkIndex,
        unplaced: Unplaced,
    ) -> Result<Option<CopysetId>> {
        let at = self.at;
        let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
        loop {
            at.admission.check()?;
            let asked = match at.layout.lookup(chunk, self.oldest_query) {
                LayoutLookup::At(copyset) => return Ok(Some(copyset)),
                LayoutLookup::Unplaced if unplaced == Unplaced::Fine => return Ok(None),
                LayoutLookup::Unplaced => at.layout.place(&at.cluster, &at.info, chunk).await,
                LayoutLookup::Unknown => {
                    at.layout.fetch(&at.cluster.mds, chunk, self.oldest_query).await
                }
            };
            match asked {
                Ok(copysets) => at.learn_replicas(&copysets).await,
                Err(error) => self.back_off(error, &mut backoff).await?,
            }
        }
    }

    /// Backs off exponentially after a failed MDS call, or fails if the call cannot be retried.
    pub(super) async fn back_off(&self, error: MdsCallError, backoff: &mut Backoff) -> Result<()> {
        self.at.judge_mds(error)?;
        backoff.wait().await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_checked() {
        let check = |offset, len| check_range((offset, len), (1 << 20, 512), 1 << 16);
        assert_eq!(check(0, 512), Ok(()));
        assert_eq!(check((1 << 20) - 512, 512), Ok(()));
        for (offset, len) in
            [(1, 512), (0, 511), (1 << 20, 512), (0, (1 << 16) + 512), (u64::MAX - 511, 1024)]
        {
            assert_eq!(check(offset, len), Err(IoErrorKind::InvalidInput), "{offset} {len}");
        }
        let check = |offset, len| check_range((offset, len), (1 << 20, 4096), 1 << 16);
        assert_eq!(check(4096, 8192), Ok(()));
        assert_eq!(check(512, 4096), Err(IoErrorKind::InvalidInput));
        assert_eq!(check(4096, 512), Err(IoErrorKind::InvalidInput));
    }
}
