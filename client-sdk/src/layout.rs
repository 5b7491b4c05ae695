//! The layout cache: which copyset holds a chunk.
//!
//! Used by the IO path. A segment's placement never changes once it exists, so it is cached for
//! ever. That a segment has **no** placement is cached too, and then a read returns zeros without
//! asking any chunkserver. Invariant: this is believed only as long as nobody else can have
//! written. A write-attached client is the only one who can place a segment of its layer, a
//! snapshot's layer is not written below its seq, and a read-only client of a live volume asks
//! again after `live_layout_ttl`. (A client that was fenced and has not heard of it may still read
//! zeros here: that is what it could have read a moment earlier. What it zeroes is confirmed by the
//! MDS, ADR 0014.) A segment that an ancestor has is placed in the clone as well, so an unplaced
//! segment has no ancestor's data.
//!
//! At most one question to the MDS is under way for reading and one for placing. Bounded by the
//! volume's size: 256 bytes for each GiB. Absent: retries.

use crate::mds_client::{MdsCallError, MdsClient};
use ogee_common::clock::{self, Instant};
use ogee_common::geometry::{segment_of, slot_in_segment};
use ogee_common::id::{AttachEpoch, ChunkIndex, CopysetId, LayerId, SegmentIndex, VolumeId};
use ogee_common::limits::{
    CHUNK_BYTES, CHUNKS_PER_SEGMENT, LAYOUT_PREFETCH_SEGMENTS, LAYOUT_SPARSE_SEGMENTS,
};
use ogee_proto::MdsErrorKind;
use ogee_proto::mds;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

/// The copysets of a segment's chunks.
pub(crate) type Placement = Arc<[CopysetId; CHUNKS_PER_SEGMENT as usize]>;

#[derive(Debug, Clone)]
enum Known {
    Placed(Placement),
    Absent { since: Instant },
}

/// What the cache says of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// The chunk lies in this copyset.
    At(CopysetId),
    /// The segment has no placement: it reads as zeros.
    Unplaced,
    /// Ask the MDS.
    Unknown,
}

/// The volume whose live content is read. The MDS refuses it the layout of a layer that the volume
/// has left behind.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LiveVolume {
    pub(crate) volume: VolumeId,
    /// How long "no placement" is believed.
    pub(crate) absent_ttl: Duration,
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct LayoutCache {
    layer: LayerId,
    /// Set for a client that reads a live volume while others write it.
    live: Option<LiveVolume>,
    segments: RwLock<HashMap<u32, Known>>,
    asking: tokio::sync::Mutex<()>,
    placing: tokio::sync::Mutex<()>,
}

impl LayoutCache {
    /// An empty cache of `layer`'s layout.
    pub(crate) fn new(layer: LayerId, live: Option<LiveVolume>) -> Self {
        let (asking, placing) = Default::default();
        Self { layer, live, segments: RwLock::default(), asking, placing }
    }

    /// Whether it is that of a live volume which others write.
    pub(crate) const fn is_live(&self) -> bool {
        self.live.is_some()
    }

    /// What is known of a chunk.
    pub(crate) fn lookup(&self, chunk: ChunkIndex) -> Lookup {
        let segments = self.segments.read().unwrap_or_else(PoisonError::into_inner);
        match segments.get(&segment_of(chunk).0) {
            Some(Known::Placed(placement)) => Lookup::At(placement[slot_in_segment(chunk)]),
            Some(Known::Absent { since })
                if self.live.is_none_or(|live| since.elapsed() < live.absent_ttl) =>
            {
                Lookup::Unplaced
            }
            _ => Lookup::Unknown,
        }
    }

    /// Whether none of these bytes was ever written, as far as is known; false if nothing is known.
    pub(crate) fn is_unplaced(&self, bytes: std::ops::Range<u64>) -> bool {
        let chunk_of = |byte: u64| u32::try_from(byte / u64::from(CHUNK_BYTES)).unwrap_or(u32::MAX);
        let (first, last) = (chunk_of(bytes.start), chunk_of(bytes.end.saturating_sub(1)));
        let step = CHUNKS_PER_SEGMENT as usize;
        let in_segments = (first - first % CHUNKS_PER_SEGMENT..=last).step_by(step);
        in_segments.into_iter().all(|chunk| self.lookup(ChunkIndex(chunk)) == Lookup::Unplaced)
    }

    /// Asks the MDS for the segment of `chunk` and its neighbours, and returns the copysets it
    /// named.
    ///
    /// # Errors
    /// Those of the call; `invalid-argument` for an answer that makes no sense.
    pub(crate) async fn fetch(
        &self,
        mds: &MdsClient,
        chunk: ChunkIndex,
    ) -> Result<Vec<CopysetId>, MdsCallError> {
        let _one_at_a_time = self.asking.lock().await;
        if self.lookup(chunk) != Lookup::Unknown {
            return Ok(Vec::new());
        }
        let segment = segment_of(chunk).0;
        let first = segment - segment % LAYOUT_PREFETCH_SEGMENTS;
        let before = first.checked_sub(1).map(|segment| ChunkIndex(segment * CHUNKS_PER_SEGMENT));
        let is_sparse = before.is_some_and(|chunk| self.lookup(chunk) == Lookup::Unplaced);
        let count = if is_sparse { LAYOUT_SPARSE_SEGMENTS } else { LAYOUT_PREFETCH_SEGMENTS };
        let volume = self.live.map_or(0, |live| live.volume.0);
        let (layer, live) = (self.layer.0, self.is_live());
        let request = mds::GetLayoutRequest { layer, first, count, volume, epoch: 0, live };
        self.ask(mds, request).await
    }

    /// Asks the MDS for `range` as the writer of this layer, whatever is known, and returns the
    /// copysets it named.
    ///
    /// # Errors
    /// Those of the call: `fenced` when `epoch` is not the current attach; `invalid-argument` for
    /// an answer that makes no sense.
    pub(crate) async fn confirm(
        &self,
        mds: &MdsClient,
        volume: VolumeId,
        epoch: AttachEpoch,
        range: std::ops::Range<u32>,
    ) -> Result<Vec<CopysetId>, MdsCallError> {
        let (first, count) = (range.start, range.end - range.start);
        let (layer, volume, epoch) = (self.layer.0, volume.0, epoch.0);
        let request = mds::GetLayoutRequest { layer, first, count, volume, epoch, live: false };
        self.ask(mds, request).await
    }

    async fn ask(
        &self,
        mds: &MdsClient,
        request: mds::GetLayoutRequest,
    ) -> Result<Vec<CopysetId>, MdsCallError> {
        let range = request.first..request.first + request.count;
        let since = clock::now();
        let layout = mds.get_layout(request).await?;
        let placed = self.check(&layout, &range)?;
        let copysets = placed.iter().flat_map(|(_, p)| p.iter().copied()).collect();
        self.merge(range, placed, since);
        Ok(copysets)
    }

    /// Takes over the placements that another cache of the same layer knows: they never change.
    /// That a segment has none is not taken over.
    pub(crate) fn learn_from(&self, other: &Self) {
        if self.layer == other.layer {
            let known = other.segments.read().unwrap_or_else(PoisonError::into_inner);
            let placed = known.iter().filter_map(|(index, known)| match known {
                Known::Placed(placement) => Some((*index, Known::Placed(Arc::clone(placement)))),
                Known::Absent { .. } => None,
            });
            self.segments.write().unwrap_or_else(PoisonError::into_inner).extend(placed);
        }
    }

    /// The copysets of the segments that are known, each once, at most `max`.
    pub(crate) fn copysets(&self, max: usize) -> Vec<CopysetId> {
        let segments = self.segments.read().unwrap_or_else(PoisonError::into_inner);
        let mut found = BTreeSet::new();
        for known in segments.values() {
            if let Known::Placed(placement) = known {
                found.extend(placement.iter().map(|copyset| copyset.0));
            }
        }
        found.into_iter().take(max).map(CopysetId).collect()
    }

    /// Takes over what was asked at `since`: of the segments in `range`, those in `placed` have a
    /// placement.
    fn merge(&self, range: std::ops::Range<u32>, placed: Vec<(u32, Placement)>, since: Instant) {
        let mut segments = self.segments.write().unwrap_or_else(PoisonError::into_inner);
        for index in range {
            // A placement that was made while the question was under way is not forgotten.
            if !matches!(segments.get(&index), Some(Known::Placed(_))) {
                segments.insert(index, Known::Absent { since });
            }
        }
        segments.extend(placed.into_iter().map(|(index, p)| (index, Known::Placed(p))));
    }

    /// Gives the segment of `chunk` a placement, and returns its copysets.
    ///
    /// # Errors
    /// Those of the call; `invalid-argument` for an answer that makes no sense.
    pub(crate) async fn place(
        &self,
        mds: &MdsClient,
        volume: VolumeId,
        epoch: AttachEpoch,
        chunk: ChunkIndex,
    ) -> Result<Vec<CopysetId>, MdsCallError> {
        let _one_at_a_time = self.placing.lock().await;
        if matches!(self.lookup(chunk), Lookup::At(_)) {
            return Ok(Vec::new());
        }
        let SegmentIndex(index) = segment_of(chunk);
        let request = mds::AllocateSegmentRequest {
            volume: volume.0,
            epoch: epoch.0,
            layer: self.layer.0,
            index,
        };
        let layout = mds.allocate_segment(request).await?;
        let placed = self.check(&layout, &(index..index + 1))?;
        let (_, placement) =
            placed.into_iter().next().ok_or_else(|| malformed("the segment is missing"))?;
        let copysets = placement.to_vec();
        let mut segments = self.segments.write().unwrap_or_else(PoisonError::into_inner);
        segments.insert(index, Known::Placed(placement));
        Ok(copysets)
    }

    /// The placements in an answer, if it is about this layer and complete.
    fn check(
        &self,
        layout: &mds::Layout,
        range: &std::ops::Range<u32>,
    ) -> Result<Vec<(u32, Placement)>, MdsCallError> {
        if layout.layer != self.layer.0 {
            return Err(malformed("another layer"));
        }
        let placements =
            layout.segments.iter().filter(|s| range.contains(&s.index)).map(|segment| {
                let ids: Vec<CopysetId> =
                    segment.copysets.iter().map(|id| CopysetId(*id)).collect();
                let ids: [CopysetId; CHUNKS_PER_SEGMENT as usize] =
                    ids.try_into().map_err(|_| malformed("a segment does not have 64 copysets"))?;
                if ids.iter().any(|id| id.0 == 0) {
                    return Err(malformed("copyset 0"));
                }
                Ok((segment.index, Arc::new(ids)))
            });
        placements.collect()
    }
}

fn malformed(what: &str) -> MdsCallError {
    MdsCallError {
        kind: MdsErrorKind::InvalidArgument,
        rpc: "get_layout",
        message: format!("malformed layout: {what}"),
        outcome_unknown: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: LiveVolume = LiveVolume { volume: VolumeId(1), absent_ttl: Duration::ZERO };

    fn layout(layer: u64, index: u32, copysets: Vec<u32>) -> mds::Layout {
        mds::Layout { layer, segments: vec![mds::Segment { index, copysets }] }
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
    fn another_cache_of_the_layer_tells_placements_and_nothing_else() {
        let placement: Placement = Arc::new([CopysetId(9); CHUNKS_PER_SEGMENT as usize]);
        let reader = LayoutCache::new(LayerId(7), Some(SHORT));
        reader.merge(0..64, vec![(3, placement)], clock::now());
        assert_eq!((reader.copysets(8), reader.copysets(0)), (vec![CopysetId(9)], vec![]));
        let (writer, stranger) =
            (LayoutCache::new(LayerId(7), None), LayoutCache::new(LayerId(8), None));
        writer.learn_from(&reader);
        stranger.learn_from(&reader);
        let (chunk, other) =
            (ChunkIndex(3 * CHUNKS_PER_SEGMENT), ChunkIndex(4 * CHUNKS_PER_SEGMENT));
        assert_eq!(
            (writer.lookup(chunk), writer.lookup(other)),
            (Lookup::At(CopysetId(9)), Lookup::Unknown)
        );
        assert_eq!(stranger.lookup(chunk), Lookup::Unknown);
    }

    #[test]
    fn a_placement_is_never_forgotten_and_its_absence_is_by_its_time() {
        let placement: Placement = Arc::new([CopysetId(9); CHUNKS_PER_SEGMENT as usize]);
        let (chunk, other) =
            (ChunkIndex(3 * CHUNKS_PER_SEGMENT), ChunkIndex(4 * CHUNKS_PER_SEGMENT));
        let for_ever = LayoutCache::new(LayerId(7), None);
        assert_eq!(for_ever.lookup(chunk), Lookup::Unknown);
        for_ever.merge(0..64, vec![(3, placement)], clock::now());
        // An older answer comes late.
        for_ever.merge(0..64, Vec::new(), clock::now());
        assert_eq!(
            (for_ever.lookup(chunk), for_ever.lookup(other)),
            (Lookup::At(CopysetId(9)), Lookup::Unplaced)
        );
        let for_a_moment = LayoutCache::new(LayerId(7), Some(SHORT));
        for_a_moment.merge(0..64, Vec::new(), clock::now());
        assert_eq!(for_a_moment.lookup(other), Lookup::Unknown);
    }
}
