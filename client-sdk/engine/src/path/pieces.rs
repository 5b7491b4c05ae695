//! Sends a span through its congestion window: whole if there is room, or else piece by piece.
//!
//! Invariant: if a piece fails, no further piece starts, but all pieces already started finish.

use crate::block_device::ReadPiece;
use crate::cluster::config::Workload;
use crate::congestion::{
    PIECE_BYTES_MIN, QueuedIo, StreamId, Traffic, WindowEntry, WindowKey, WindowPermit,
};
use crate::failure::Result;
use crate::path::attempt::DataPath;
use bytes::{BufMut, BytesMut};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use ogee_common::clock;
use ogee_common::geometry::ChunkSpan;
use ogee_common::id::{ChunkserverId, CopysetId};
use smallvec::{SmallVec, smallvec};
use std::collections::BTreeMap;
use std::ops::Range;

/// The results of a span's pieces, in order.
pub(crate) type Pieces<T> = SmallVec<[T; 1]>;

impl DataPath<'_> {
    /// Calls `send` for each piece of the bytes `range` as soon as the congestion window has room
    /// for it. Uses the window of `follower`, or the leader's if that is `None`.
    pub(crate) async fn in_pieces<T, F: Future<Output = Result<T>>>(
        &self,
        traffic: Traffic,
        copyset: CopysetId,
        follower: Option<ChunkserverId>,
        range: Range<u32>,
        send: impl Fn(WindowPermit) -> F,
    ) -> Result<Pieces<T>> {
        match self.enter_window(traffic, copyset, follower, range.clone()) {
            WindowEntry::Whole(room) => {
                assert_eq!(room.piece, range, "an IO that need not queue is sent whole");
                Ok(smallvec![send(room).await?])
            }
            // Boxed to keep an IO's future small.
            WindowEntry::Queued(queued) => Box::pin(self.send_queued(queued, range, send)).await,
        }
    }

    fn enter_window(
        &self,
        traffic: Traffic,
        copyset: CopysetId,
        follower: Option<ChunkserverId>,
        range: Range<u32>,
    ) -> WindowEntry {
        let cluster = &self.at.cluster;
        let key = WindowKey {
            chunkserver: follower.or_else(|| Some(cluster.routes.target(copyset)?.chunkserver)),
            traffic,
            is_small: range.end - range.start < PIECE_BYTES_MIN,
            gives_way: self.session.workload == Workload::Bulk && !cluster.config.is_benchmark,
        };
        let stream = StreamId { session: self.session.id().0, copyset: copyset.0 };
        let info = &self.at.info;
        let has_neighbours = || cluster.neighbours.note(info.layer, info.epoch, clock::now());
        self.at.windows.enter(key, stream, range, has_neighbours)
    }

    async fn send_queued<T, F: Future<Output = Result<T>>>(
        &self,
        queued: QueuedIo,
        mut unsent: Range<u32>,
        send: impl Fn(WindowPermit) -> F,
    ) -> Result<Pieces<T>> {
        let began = clock::now();
        let note = |_: &T| self.at.stats.note_success(began.elapsed());
        let mut running = FuturesUnordered::new();
        let mut results: BTreeMap<u32, Result<T>> = BTreeMap::new();
        let mut is_all_sent = false;
        while !is_all_sent && results.values().all(|result| result.is_ok()) {
            tokio::select! {
                biased;
                Some((start, result)) = running.next() => drop(results.insert(start, result)),
                room = queued.next() => {
                    let start = room.piece.start;
                    assert_eq!(start, unsent.start, "pieces neither overlap nor leave a gap");
                    unsent.start = room.piece.end;
                    is_all_sent = unsent.is_empty();
                    running.push(send(room).inspect_ok(note).map(move |result| (start, result)));
                }
            }
        }
        drop(queued);
        self.at.stats.was_queued(began.elapsed());
        while let Some((start, result)) = running.next().await {
            results.insert(start, result);
        }
        results.into_values().collect()
    }
}

/// The bytes of its chunk that a span covers.
pub(crate) const fn range_of(span: ChunkSpan) -> Range<u32> {
    span.offset..span.offset + span.len
}

/// The part of `span` that the permit `room` covers.
pub(crate) fn piece_of(span: ChunkSpan, room: &WindowPermit) -> ChunkSpan {
    let Range { start, end } = room.piece;
    assert!(span.offset <= start && end <= span.offset + span.len, "a piece lies within its span");
    let buffer_offset = span.buffer_offset + u64::from(start - span.offset);
    ChunkSpan { chunk: span.chunk, offset: start, len: end - start, buffer_offset }
}

/// Joins the pieces of a read of `len` bytes. A single one is not copied.
pub(crate) fn joined(mut pieces: Pieces<ReadPiece>, len: u32) -> ReadPiece {
    let total: usize = pieces.iter().map(ReadPiece::len).sum();
    assert_eq!(total, len as usize, "the pieces of a read add up to its length");
    if pieces.len() == 1 {
        return pieces.remove(0);
    }
    if pieces.iter().all(|piece| matches!(piece, ReadPiece::Zeros(_))) {
        return ReadPiece::Zeros(len);
    }
    let mut all = BytesMut::with_capacity(len as usize);
    for piece in pieces {
        match piece {
            ReadPiece::Data(data) => all.put_slice(&data),
            ReadPiece::Zeros(len) => all.put_bytes(0, len as usize),
        }
    }
    ReadPiece::Data(all.freeze())
}
