//! The layout cache: maps a chunk to its copyset for the IO path.
//!
//! A segment's placement never changes, so it is cached forever. The **absence** of a placement is
//! cached too, so that reads return zeros without asking a chunkserver. Invariant: a cached absence
//! is trusted only while no other client can have written to the segment.
//!
//! - A writer can trust it, because only the write-attached client can place a segment of its
//!   layer.
//! - A snapshot's reader can trust it, because the layer is not written below the snapshot's seq.
//! - A read-only client of a live volume trusts only a query that was sent after its IO began.
//!
//! A writer that does not yet know that it is fenced may still read zeros here, as it could have a
//! moment earlier. Clients that must not do so use `path/anchor.rs`. Zeroing requests are always
//! confirmed by the MDS (ADR 0014). A clone inherits its ancestors' placements, so an unplaced
//! segment hides no ancestor's data.
//!
//! At most one fetch and one allocation are in flight to the MDS; the caller retries. The cache
//! takes 256 bytes per GiB of volume.

use crate::attachment::types::AttachInfo;
use crate::cluster::state::ClusterState;
use crate::mds_client::{MdsCallError, MdsClient, MdsResult};
use ogee_common::geometry::{segment_of, slot_in_segment};
use ogee_common::id::{
    AttachEpoch, ChunkIndex, CopysetId, LayerId, SegmentIndex, VolumeId, VolumeSeq,
};
use ogee_common::limits::{CHUNK_BYTES, CHUNKS_PER_SEGMENT, LAYOUT_PREFETCH_SEGMENTS};
use ogee_proto::MdsErrorKind;
use ogee_proto::mds;
use parking_lot::RwLock;
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Segments per GetLayout call after an unplaced segment, because large volumes have long empty
/// stretches. Covers 1 TiB; the MDS allows up to 4,096 segments.
const LAYOUT_SPARSE_SEGMENTS: u32 = 1024;
/// Maximum number of concurrent `confirm` calls per volume. All volumes of a host share one limit
/// of open MDS calls, which a deep queue of discards would otherwise exhaust.
const CONFIRMATIONS_PARALLEL: usize = 8;

/// The copysets of a segment's chunks.
pub(crate) type Placement = Arc<[CopysetId; CHUNKS_PER_SEGMENT as usize]>;
type Copysets = Vec<CopysetId>;

#[derive(Debug, Clone)]
enum CachedSegment {
    Placed(Placement),
    Absent { query: LayoutQuery },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LayoutLookup {
    At(CopysetId),
    /// The segment has no placement: it reads as zeros.
    Unplaced,
    /// Ask the MDS.
    Unknown,
}

/// The number of a query to the MDS. Later queries have higher numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LayoutQuery(u64);

impl LayoutQuery {
    /// The lowest query number. Passing it as `oldest` to a lookup accepts a cached "not placed"
    /// result of any age.
    pub(crate) const FIRST: Self = Self(0);
}

#[derive(Debug)]
pub(crate) struct LayoutCache {
    layer: LayerId,
    /// Set for a client that reads a live volume while others write it. The MDS refuses layout
    /// requests for a layer that this volume no longer uses.
    live: Option<VolumeId>,
    /// The snapshot's seq, if this cache belongs to a snapshot. Segments placed after the snapshot
    /// are not sealed at that seq, so its reader must not use them.
    seq: Option<VolumeSeq>,
    /// Set for an anchored writer (`path/anchor.rs`). The MDS refuses its layout requests once
    /// another client has attached the volume.
    anchored: OnceLock<(VolumeId, AttachEpoch)>,
    next_query: AtomicU64,
    segments: RwLock<HashMap<u32, CachedSegment>>,
    asking: tokio::sync::Mutex<()>,
    placing: tokio::sync::Mutex<()>,
    confirming: tokio::sync::Semaphore,
}

impl LayoutCache {
    pub(crate) fn new(layer: LayerId, live: Option<VolumeId>) -> Self {
        let (asking, placing) = Default::default();
        Self {
            layer,
            live,
            seq: None,
            anchored: OnceLock::new(),
            next_query: AtomicU64::new(0),
            segments: RwLock::default(),
            asking,
            placing,
            confirming: tokio::sync::Semaphore::new(CONFIRMATIONS_PARALLEL),
        }
    }

    pub(crate) fn of_snapshot(layer: LayerId, seq: VolumeSeq) -> Self {
        Self { seq: Some(seq), ..Self::new(layer, None) }
    }

    /// Whether this client reads a live volume that others may write.
    pub(crate) const fn is_live(&self) -> bool {
        self.live.is_some()
    }

    pub(crate) fn anchor(&self, attach: &AttachInfo) {
        self.anchored.get_or_init(|| (attach.volume, attach.epoch));
    }

    pub(crate) fn is_anchored(&self) -> bool {
        self.anchored.get().is_some()
    }

    /// The first chunk that is known to have a copyset.
    pub(crate) fn first_placed(&self) -> Option<(ChunkIndex, CopysetId)> {
        let segments = self.segments.read();
        let placed = |index: &u32| match segments.get(index)? {
            CachedSegment::Placed(all) => Some((ChunkIndex(index * CHUNKS_PER_SEGMENT), all[0])),
            CachedSegment::Absent { .. } => None,
        };
        placed(&0).or_else(|| segments.keys().filter_map(placed).min())
    }

    /// Returns the number of the oldest MDS query whose "not placed" results are valid for an IO
    /// that begins now. A reader of a live volume cannot use older results, because the writer may
    /// have placed the segment since.
    pub(crate) fn oldest_trusted(&self) -> LayoutQuery {
        match self.live {
            Some(_) => LayoutQuery(self.next_query.load(Ordering::SeqCst)),
            None => LayoutQuery::FIRST,
        }
    }

    /// Looks up a chunk, accepting a cached absence of any age.
    fn cached(&self, chunk: ChunkIndex) -> LayoutLookup {
        self.lookup(chunk, LayoutQuery::FIRST)
    }

    /// Looks up a chunk. An absence reported by a query older than `oldest` counts as `Unknown`.
    pub(crate) fn lookup(&self, chunk: ChunkIndex, oldest: LayoutQuery) -> LayoutLookup {
        let segments = self.segments.read();
        match segments.get(&segment_of(chunk).0) {
            Some(CachedSegment::Placed(placement)) => {
                LayoutLookup::At(placement[slot_in_segment(chunk)])
            }
            Some(CachedSegment::Absent { query }) if *query >= oldest => LayoutLookup::Unplaced,
            _ => LayoutLookup::Unknown,
        }
    }

    /// Whether the whole range is known to be unplaced, and thus was never written.
    pub(crate) fn is_unplaced(&self, bytes: Range<u64>) -> bool {
        let chunk_of = |byte: u64| u32::try_from(byte / u64::from(CHUNK_BYTES)).unwrap_or(u32::MAX);
        let first = chunk_of(bytes.start);
        let last = chunk_of(bytes.end.saturating_sub(1));
        let step = CHUNKS_PER_SEGMENT as usize;
        let mut chunks = (first - first % CHUNKS_PER_SEGMENT..=last).step_by(step);
        chunks.all(|chunk| self.cached(ChunkIndex(chunk)) == LayoutLookup::Unplaced)
    }

    /// Fetches the segment of `chunk` and its neighbours, and returns their copysets. A malformed
    /// reply gives `invalid-argument`.
    pub(crate) async fn fetch(
        &self,
        mds: &MdsClient,
        chunk: ChunkIndex,
        oldest: LayoutQuery,
    ) -> MdsResult<Copysets> {
        let _one_at_a_time = self.asking.lock().await;
        if self.lookup(chunk, oldest) != LayoutLookup::Unknown {
            return Ok(Vec::new());
        }
        let segment = segment_of(chunk).0;
        let first = segment - segment % LAYOUT_PREFETCH_SEGMENTS;
        let before = first.checked_sub(1).map(|segment| ChunkIndex(segment * CHUNKS_PER_SEGMENT));
        let is_sparse =
            before.is_some_and(|chunk| self.lookup(chunk, oldest) == LayoutLookup::Unplaced);
        let count = if is_sparse { LAYOUT_SPARSE_SEGMENTS } else { LAYOUT_PREFETCH_SEGMENTS };
        let mut request = mds::GetLayoutRequest { first, count, ..self.request() };
        if let Some((volume, epoch)) = self.anchored.get() {
            request.volume = volume.0;
            request.epoch = epoch.0;
        }
        self.ask(mds, request).await
    }

    /// A request template for this layer, with an empty range of segments.
    pub(crate) fn request(&self) -> mds::GetLayoutRequest {
        mds::GetLayoutRequest {
            layer: self.layer.0,
            volume: self.live.map_or(0, |volume| volume.0),
            live: self.is_live(),
            seq: self.seq.map(|seq| seq.0),
            ..Default::default()
        }
    }

    /// Fetches `range` as the layer's writer, bypassing the cache, and returns its copysets.
    ///
    /// # Errors
    /// `fenced` if `attach` is not the current one; `invalid-argument` for a malformed reply.
    pub(crate) async fn confirm(
        &self,
        mds: &MdsClient,
        attach: &AttachInfo,
        range: Range<u32>,
    ) -> MdsResult<Copysets> {
        let _turn = self.confirming.acquire().await;
        let first = range.start;
        let count = range.end - range.start;
        let layer = self.layer.0;
        let volume = attach.volume.0;
        let epoch = attach.epoch.0;
        let request =
            mds::GetLayoutRequest { layer, first, count, volume, epoch, ..Default::default() };
        self.ask(mds, request).await
    }

    async fn ask(&self, mds: &MdsClient, request: mds::GetLayoutRequest) -> MdsResult<Copysets> {
        let range = request.first..request.first + request.count;
        let query = LayoutQuery(self.next_query.fetch_add(1, Ordering::SeqCst));
        let layout = mds.get_layout(request).await?;
        let placed = self.check(&layout, &range)?;
        let copysets = placed.iter().flat_map(|(_, p)| p.iter().copied()).collect();
        self.merge(range, placed, query);
        Ok(copysets)
    }

    /// Copies the placements from another cache of the same layer. Absences may be stale and are
    /// not copied.
    pub(crate) fn learn_from(&self, other: &Self) {
        if self.layer == other.layer {
            let known = other.segments.read();
            let placed =
                known.iter().filter(|(_, known)| matches!(known, CachedSegment::Placed(_)));
            self.segments.write().extend(placed.map(|(index, known)| (*index, known.clone())));
        }
    }

    /// The distinct copysets of the cached segments.
    pub(crate) fn copysets(&self) -> Vec<CopysetId> {
        let segments = self.segments.read();
        let mut found = BTreeSet::new();
        for known in segments.values() {
            if let CachedSegment::Placed(placement) = known {
                found.extend(placement.iter().map(|copyset| copyset.0));
            }
        }
        found.into_iter().map(CopysetId).collect()
    }

    /// Stores the MDS's reply to a query. Segments of `range` that are not in `placed` are cached
    /// as unplaced.
    fn merge(&self, range: Range<u32>, placed: Vec<(u32, Placement)>, query: LayoutQuery) {
        let mut segments = self.segments.write();
        for index in range {
            // Keep a placement that was made while the query was in flight.
            if !matches!(segments.get(&index), Some(CachedSegment::Placed(_))) {
                segments.insert(index, CachedSegment::Absent { query });
            }
        }
        segments.extend(placed.into_iter().map(|(index, p)| (index, CachedSegment::Placed(p))));
    }

    /// Places the segment of `chunk` and returns its copysets. A malformed reply gives
    /// `invalid-argument`.
    pub(crate) async fn place(
        &self,
        cluster: &ClusterState,
        attach: &AttachInfo,
        chunk: ChunkIndex,
    ) -> MdsResult<Copysets> {
        let _one_at_a_time = self.placing.lock().await;
        if matches!(self.cached(chunk), LayoutLookup::At(_)) {
            return Ok(Vec::new());
        }
        let SegmentIndex(index) = segment_of(chunk);
        let layer = self.layer.0;
        let volume = attach.volume.0;
        let epoch = attach.epoch.0;
        let request = mds::AllocateSegmentRequest { volume, epoch, layer, index };
        let layout = cluster.mds.allocate_segment(request).await?;
        cluster.routes.remove_chunkservers(&layout.lost_chunkservers);
        let placed = self.check(&layout, &(index..index + 1))?;
        let (_, placement) =
            placed.into_iter().next().ok_or_else(|| malformed("the segment is missing"))?;
        let copysets = placement.to_vec();
        self.segments.write().insert(index, CachedSegment::Placed(placement));
        Ok(copysets)
    }

    /// Validates a reply and returns its placements.
    fn check(&self, layout: &mds::Layout, range: &Range<u32>) -> MdsResult<Vec<(u32, Placement)>> {
        if layout.layer != self.layer.0 {
            return Err(malformed("another layer"));
        }
        let placement = |segment: &mds::Segment| {
            let ids: [u32; CHUNKS_PER_SEGMENT as usize] = segment.copysets[..]
                .try_into()
                .map_err(|_| malformed("a segment does not have 64 copysets"))?;
            if ids.contains(&0) {
                return Err(malformed("copyset 0"));
            }
            Ok((segment.index, Arc::new(ids.map(CopysetId))))
        };
        layout.segments.iter().filter(|s| range.contains(&s.index)).map(placement).collect()
    }
}

/// The chunk that holds a byte of a volume.
pub(crate) fn chunk_at(offset: u64) -> ChunkIndex {
    ChunkIndex(u32::try_from(offset / u64::from(CHUNK_BYTES)).expect("volumes are bounded"))
}

fn malformed(what: &str) -> MdsCallError {
    let message = format!("malformed layout: {what}");
    MdsCallError::new(MdsErrorKind::InvalidArgument, "get_layout", message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(layer: u64, index: u32, copysets: Vec<u32>) -> mds::Layout {
        mds::Layout {
            layer,
            segments: vec![mds::Segment { index, copysets }],
            ..Default::default()
        }
    }

    #[test]
    fn malformed_answers_are_refused() {
        let cache = LayoutCache::new(LayerId(7), None);
        assert!(cache.check(&layout(7, 3, vec![1; 64]), &(0..64)).is_ok_and(|p| p.len() == 1));
        assert!(cache.check(&layout(7, 64, vec![1; 64]), &(0..64)).is_ok_and(|p| p.is_empty()));
        assert!(cache.check(&layout(8, 3, vec![1; 64]), &(0..64)).is_err());
        assert!(cache.check(&layout(7, 3, vec![1; 63]), &(0..64)).is_err());
        let mut with_zero = vec![1; 64];
        with_zero[9] = 0;
        assert!(cache.check(&layout(7, 3, with_zero), &(0..64)).is_err());
    }

    #[test]
    fn another_cache_of_the_layer_shares_placements_and_nothing_else() {
        let placement: Placement = Arc::new([CopysetId(9); CHUNKS_PER_SEGMENT as usize]);
        let reader = LayoutCache::new(LayerId(7), Some(VolumeId(1)));
        reader.merge(0..64, vec![(3, placement)], LayoutQuery::FIRST);
        assert_eq!(reader.copysets(), [CopysetId(9)]);
        let writer = LayoutCache::new(LayerId(7), None);
        let outsider = LayoutCache::new(LayerId(8), None);
        writer.learn_from(&reader);
        outsider.learn_from(&reader);
        let chunk = ChunkIndex(3 * CHUNKS_PER_SEGMENT);
        let other = ChunkIndex(4 * CHUNKS_PER_SEGMENT);
        assert_eq!(
            (writer.cached(chunk), writer.cached(other)),
            (LayoutLookup::At(CopysetId(9)), LayoutLookup::Unknown)
        );
        assert_eq!(outsider.cached(chunk), LayoutLookup::Unknown);
    }

    #[test]
    fn a_placement_is_never_forgotten() {
        let placement: Placement = Arc::new([CopysetId(9); CHUNKS_PER_SEGMENT as usize]);
        let chunk = ChunkIndex(3 * CHUNKS_PER_SEGMENT);
        let other = ChunkIndex(4 * CHUNKS_PER_SEGMENT);
        let for_ever = LayoutCache::new(LayerId(7), None);
        assert_eq!(for_ever.cached(chunk), LayoutLookup::Unknown);
        for_ever.merge(0..64, vec![(3, placement)], LayoutQuery::FIRST);
        // An older answer comes late.
        for_ever.merge(0..64, Vec::new(), LayoutQuery::FIRST);
        assert_eq!(
            (for_ever.cached(chunk), for_ever.cached(other)),
            (LayoutLookup::At(CopysetId(9)), LayoutLookup::Unplaced)
        );
    }
}
