//! Reports which pages of a volume hold data, and which may have changed since an earlier position.
//!
//! Called by `volume.rs`. Unplaced segments are holes; every other chunk costs one page map query.
//! Invariants: a result starts at the requested offset, has no gaps, and may end early
//! (`EXTENT_CHUNKS_MAX`). Unknown ranges count as changed data. Chunks are queried in parallel only
//! while the first extent continues, so a short first extent costs one or two queries.

use crate::attachment::Attachment;
use crate::attachment::layout::chunk_at;
use crate::block_device::{Extent, ExtentKind, SnapshotPosition};
use crate::failure::{IoFailure, Result};
use crate::limits::EXTENT_CHUNKS_PARALLEL;
use crate::path::io::{ChunkDevice, Unplaced};
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_common::geometry::{ChunkSpan, chunk_spans, segment_of};
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES, SEGMENT_BYTES};
use ogee_proto::data::{ChunkPages, PageMapReply};
use ogee_proto::mds::AttachVolumeRequest;

/// Maximum number of unplaced segments that one `extents` call reports as holes. They cover 4 TiB
/// and take at most 64 MDS queries.
const EXTENT_SEGMENTS_MAX: usize = 4096;
/// An `extents` call starts no further batch of queries after this many chunks (1 GiB). The last
/// batch, of up to eight chunks, may have one extent per page, so a result has at most 32,769.
const EXTENT_CHUNKS_MAX: usize = 64;

/// A list of extents that merges neighbours with the same `kind` and `changed`.
#[derive(Debug, Default)]
struct ExtentList(Vec<Extent>);

impl ExtentList {
    fn push(&mut self, len: u64, kind: ExtentKind, changed: bool) {
        match self.0.last_mut().filter(|last| last.kind == kind && last.changed == changed) {
            Some(last) => last.len += len,
            None => self.0.push(Extent { len, kind, changed }),
        }
    }

    /// Appends the extents of `span`, a part of the chunk that `map` describes. If `is_compared` is
    /// false, there is no earlier position to compare with, and the whole span counts as changed.
    fn push_span(&mut self, span: &ChunkSpan, map: &PageMapReply, is_compared: bool) {
        let all = ChunkPages::all();
        let changed = map.changed.as_ref().filter(|_| is_compared).unwrap_or(&all);
        let mut at = span.offset;
        let end = span.offset + span.len;
        while at < end {
            let page = at / PAGE_BYTES;
            let stop = end.min((page + 1) * PAGE_BYTES);
            let kind = match (map.data.contains(page), map.zero.contains(page)) {
                (true, _) => ExtentKind::Data,
                (false, true) => ExtentKind::Zero,
                (false, false) => ExtentKind::Hole,
            };
            self.push(u64::from(stop - at), kind, changed.contains(page));
            at = stop;
        }
    }
}

/// Extents from the start of a validated range. They may not cover all of it.
pub(crate) async fn extents(
    device: &impl ChunkDevice,
    offset: u64,
    len: u64,
    since: Option<SnapshotPosition>,
) -> Result<Vec<Extent>> {
    let plain = device.plain();
    let since = since.filter(|position| plain.at.can_compare(*position));
    let mut runs = ExtentList::default();
    let mut at = offset;
    let end = offset + len;
    let mut segments = 0;
    let mut chunks = 0;
    let mut ahead = 1;
    while at < end
        && runs.0.len() < 2
        && segments < EXTENT_SEGMENTS_MAX
        && chunks < EXTENT_CHUNKS_MAX
    {
        let chunk = chunk_at(at);
        let segment_end = end.min((u64::from(segment_of(chunk).0) + 1) * SEGMENT_BYTES);
        if plain.copyset(chunk, Unplaced::Fine).await?.is_none() {
            runs.push(segment_end - at, ExtentKind::Hole, since.is_none());
            at = segment_end;
            segments += 1;
            continue;
        }
        let stop = segment_end.min((u64::from(chunk.0) + ahead as u64) * u64::from(CHUNK_BYTES));
        let ask = |span: ChunkSpan| async move {
            let map = match plain.copyset(span.chunk, Unplaced::Fine).await? {
                Some(copyset) => device.page_map(copyset, span.chunk, since).await?,
                None => PageMapReply::unknown(),
            };
            Ok::<_, IoFailure>((span, map))
        };
        let maps = stream::iter(chunk_spans(at, stop - at, CHUNK_BYTES))
            .map(ask)
            .buffered(EXTENT_CHUNKS_PARALLEL);
        let maps: Vec<(ChunkSpan, PageMapReply)> = maps.try_collect().await?;
        maps.iter().for_each(|(span, map)| runs.push_span(span, map, since.is_some()));
        at = stop;
        chunks += maps.len();
        ahead = EXTENT_CHUNKS_PARALLEL.min(ahead * 2);
    }
    // Check for a salvage after reading the page maps. The MDS records a salvage before the copyset
    // answers from its older state, so this order cannot miss one.
    if let Some(since) = since
        && chunks > 0
        && runs.0.iter().any(|run| !run.changed)
        && !Box::pin(is_still_intact(plain.at, since)).await
    {
        let compared = std::mem::take(&mut runs.0);
        compared.into_iter().for_each(|run| runs.push(run.len, run.kind, true));
    }
    Ok(runs.0)
}

/// Whether it is certain that no salvage has changed the snapshot at `since` during this attach.
/// Only readers need to ask: a salvage ends the attaches of writers, but the MDS does not track
/// readers.
async fn is_still_intact(at: &Attachment, since: SnapshotPosition) -> bool {
    if !at.is_read_only() {
        return true;
    }
    let request = AttachVolumeRequest {
        volume: at.info.volume.0,
        path: at.info.name.path.to_string(),
        snapshot: at.info.name.snapshot.clone().unwrap_or_default(),
        read_only: true,
        reads_backups: true,
        data_key: at.info.data_key,
        ..AttachVolumeRequest::default()
    };
    let Ok(grant) = at.cluster.mds.attach_volume(request).await else { return false };
    let layer = since.layer.0;
    (grant.layer == layer || grant.ancestry.iter().any(|parent| parent.layer == layer))
        && grant.salvaged_at.iter().all(|mark| mark.layer != layer || mark.seq <= since.seq.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::ChunkIndex;

    fn pages(row: u8, first_byte: u8) -> ChunkPages {
        let mut set = ChunkPages::none();
        let mut bytes = [0; 32];
        bytes[0] = first_byte;
        set.set_row(row, &bytes);
        set
    }

    #[test]
    fn extents_are_cut_at_pages_and_joined_where_they_are_alike() {
        // Pages 0 and 1 data, 2 zero, then nothing; 1 and 2 changed.
        let map = PageMapReply {
            data: pages(0, 0b011),
            zero: pages(0, 0b100),
            changed: Some(pages(0, 0b110)),
        };
        let span = |offset, len| ChunkSpan { chunk: ChunkIndex(0), offset, len, buffer_offset: 0 };
        let reported = |span: ChunkSpan, is_compared| {
            let mut runs = ExtentList::default();
            runs.push_span(&span, &map, is_compared);
            runs.0.into_iter().map(|e| (e.len, e.kind, e.changed)).collect::<Vec<_>>()
        };
        use ExtentKind::{Data, Hole, Zero};
        assert_eq!(
            reported(span(512, CHUNK_BYTES - 512), true),
            [
                (3584, Data, false),
                (4096, Data, true),
                (4096, Zero, true),
                (u64::from(CHUNK_BYTES) - 12288, Hole, false)
            ]
        );
        assert_eq!(reported(span(0, 8192), false), [(8192, Data, true)], "nothing was compared");
        let silent = PageMapReply { changed: None, ..map.clone() };
        let mut runs = ExtentList::default();
        runs.push_span(&span(8192, 8192), &silent, true);
        assert!(runs.0.iter().all(|e| e.changed), "{runs:?}");
    }
}
