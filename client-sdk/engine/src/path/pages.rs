//! Requests of the plain device that deal with *missing* pages: those that no version of the layer
//! or its ancestors has as data or zeros, down to the lazy layer. A plain read returns zeros for
//! them, or the pages of that layer's parent.
//!
//! The lazy restore device uses these requests to return the backup's data for missing pages, and
//! to store it. Invariant: a copy-up fills only missing pages and changes nothing else, so it needs
//! no fence, no seq and no write permit.

use crate::attachment::admission::WritePermit;
use crate::attachment::layout::chunk_at;
use crate::block_device::ReadPiece;
use crate::congestion::{PIECE_BYTES_MIN, Traffic, WindowPermit};
use crate::failure::Result;
use crate::path::attempt::DataPath;
use crate::path::pieces::{Pieces, joined, piece_of, range_of};
use crate::path::request::{CopysetAction, Request, RequestOutcome};
use bytes::{Bytes, BytesMut};
use ogee_common::geometry::ChunkSpan;
use ogee_common::id::{ChunkIndex, CopysetId, LayerId};
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES, PAGES_PER_ROW};
use ogee_proto::data::{CopyUpPages, PageMapReply};
use std::ops::Range;

/// A page map query counts as this many bytes in flight, for its reply.
const PAGE_MAP_BYTES: u32 = 4096;

pub(super) const fn whole(chunk: ChunkIndex) -> ChunkSpan {
    ChunkSpan { chunk, offset: 0, len: CHUNK_BYTES, buffer_offset: 0 }
}

/// Data for the missing pages of one row of a chunk.
pub(crate) struct CopyUp {
    pub(crate) chunk: ChunkIndex,
    pages: CopyUpPages,
    pub(crate) data: Bytes,
}

impl CopyUp {
    /// The pages of `content` that `wanted` selects by their index in it, or `None` if there
    /// are none. `start` is the content's offset in the volume.
    pub(crate) fn new(start: u64, content: &Bytes, wanted: impl Fn(usize) -> bool) -> Option<Self> {
        let first = u32::try_from(start % u64::from(CHUNK_BYTES) / u64::from(PAGE_BYTES))
            .expect("a chunk has few pages");
        let row = u8::try_from(first / PAGES_PER_ROW).expect("a chunk has few rows");
        let mut content = content.clone();
        let padded_len = content.len().next_multiple_of(PAGE_BYTES as usize);
        if padded_len > content.len() {
            let mut padded = BytesMut::from(&content[..]);
            padded.resize(padded_len, 0);
            content = padded.freeze();
        }
        let first = first % PAGES_PER_ROW;
        let wanted = |page: u32| wanted((page - first) as usize);
        let (pages, data) = CopyUpPages::of(row, first, &content, wanted);
        (!pages.is_empty()).then_some(Self { chunk: chunk_at(start), pages, data })
    }
}

/// Selects the pages whose data is in the byte range `piece` of the payload. The first piece also
/// carries all zero pages.
fn pages_of_piece(all: &CopyUpPages, piece: Range<u32>) -> CopyUpPages {
    let ranks = (piece.start / PAGE_BYTES) as usize..(piece.end / PAGE_BYTES) as usize;
    let mut pages = CopyUpPages {
        row: all.row,
        data: Default::default(),
        zero: if piece.start == 0 { all.zero } else { Default::default() },
        crcs: all.crcs[ranks.clone()].to_vec(),
    };
    let has_data = |page: &usize| all.data[page / 8] & (1 << (page % 8)) != 0;
    for page in (0..PAGES_PER_ROW as usize).filter(has_data).take(ranks.end).skip(ranks.start) {
        pages.data[page / 8] |= 1 << (page % 8);
    }
    pages
}

impl DataPath<'_> {
    /// Reads a span, and tells for each of its pages whether it is missing. The oldest `hidden`
    /// ancestors do not count.
    pub(crate) async fn read_sparse(
        &self,
        copyset: CopysetId,
        span: ChunkSpan,
        hidden: u8,
    ) -> Result<(ReadPiece, Vec<bool>)> {
        let read = |room: WindowPermit| async move {
            let span = piece_of(span, &room);
            let _in_flight = self.session.admit(span.len).await;
            let mut request = Request { copyset, span, action: CopysetAction::ReadThin { hidden } };
            let outcome = self.run(&mut request, None).await?;
            room.succeeded();
            Ok(match outcome {
                RequestOutcome::Thin(piece, missing) => (piece, missing),
                other => (other.into_piece(span.len), vec![]),
            })
        };
        let answers = self.in_pieces(Traffic::Read, copyset, None, range_of(span), read).await?;
        // Pieces never share a page, so their flags can simply be concatenated.
        let (pieces, missing): (Pieces<_>, Vec<_>) = answers.into_iter().unzip();
        Ok((joined(pieces, span.len), missing.concat()))
    }

    /// Zeroes a span. With `masks`, the copyset records the zeros even for pages that it does not
    /// have, so that they hide the backup of a lazy restore. Without it, such pages may stay
    /// missing.
    pub(crate) async fn send_zero(
        &self,
        permit: &WritePermit<'_>,
        copyset: CopysetId,
        span: ChunkSpan,
        masks: bool,
    ) -> Result<()> {
        let zero = |room: WindowPermit| async move {
            let mut request = Request { copyset, span, action: CopysetAction::Zero { masks } };
            self.change(&mut request, 0, room, Some(&mut permit.part(self.session, copyset))).await
        };
        // The request has no payload, so charge the congestion window only a fraction of its
        // length. A whole chunk then costs as much as the smallest piece, and the window never
        // splits the request.
        let cost = span.len / (CHUNK_BYTES / PIECE_BYTES_MIN);
        self.in_pieces(Traffic::Zero, copyset, None, 0..cost, zero).await.map(drop)
    }

    /// Fills those pages of `layer` that are still missing.
    pub(crate) async fn copy_up(
        &self,
        copyset: CopysetId,
        layer: LayerId,
        CopyUp { chunk, pages, data }: CopyUp,
    ) -> Result<()> {
        let bytes = u32::try_from(data.len()).unwrap_or(u32::MAX);
        let send = |room: WindowPermit| {
            let Range { start, end } = room.piece;
            let pages = Box::new(pages_of_piece(&pages, start..end));
            let data = data.slice(start as usize..end as usize);
            let action = CopysetAction::CopyUp { layer, pages, data };
            let mut request = Request { copyset, span: whole(chunk), action };
            async move { self.change(&mut request, end - start, room, None).await }
        };
        self.in_pieces(Traffic::Write, copyset, None, 0..bytes, send).await.map(drop)
    }

    /// Sends an `action` whose reply is a page map.
    pub(crate) async fn ask_pages(
        &self,
        copyset: CopysetId,
        chunk: ChunkIndex,
        action: CopysetAction,
    ) -> Result<Option<PageMapReply>> {
        let _in_flight = self.session.admit(PAGE_MAP_BYTES).await;
        Ok(match self.run(&mut Request { copyset, span: whole(chunk), action }, None).await? {
            RequestOutcome::PageMap(map) => Some(*map),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_becomes_pages_of_its_row() {
        let content = Bytes::from([vec![1; 4096], vec![0; 4096], vec![2; 100]].concat());
        let start = (5 << 24) + (3 << 20) + (256 << 10);
        let CopyUp { chunk, pages, data } = CopyUp::new(start, &content, |_| true).expect("pages");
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
        let [head, tail] = [0..4096, 4096..8192].map(|piece| pages_of_piece(&pages, piece));
        assert_eq!([head.data[8], head.zero[8], tail.data[8], tail.zero[8]], [1, 2, 4, 0]);
        assert!(head.matches(&data[..4096]) && tail.matches(&data[4096..]));
        let one = CopyUp::new(start, &content, |page| page == 1).expect("a page");
        assert_eq!((one.pages.zero[8], one.data.len()), (0b010, 0));
        assert!(CopyUp::new(start, &content, |_| false).is_none());
    }
}
