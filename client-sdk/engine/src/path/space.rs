//! Measures a volume's space by asking its copysets which pages hold data.
//!
//! Runs on demand (`ogee volume show`); the write path counts nothing. The result covers one
//! replica and excludes data kept only by a backup or by snapshots. It is not atomic with respect
//! to concurrent writes. A failed query is an error, not a guess.

use crate::block_device::SnapshotPosition;
use crate::failure::Result;
use crate::limits::EXTENT_CHUNKS_PARALLEL;
use crate::path::attempt::DataPath;
use crate::path::io::{ChunkDevice, Unplaced};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_common::id::ChunkIndex;
use ogee_common::limits::{CHUNK_BYTES, CHUNKS_PER_SEGMENT, PAGE_BYTES, SEGMENT_BYTES};
use ogee_proto::data::{ChunkPages, PageMapReply};

/// The space that one replica of a volume or snapshot uses, counted in whole 4 KiB pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VolumeSpace {
    /// All visible data, including data inherited from ancestors.
    pub data_bytes: u64,
    /// The part written since the volume was cloned or rolled back; all of it without a parent.
    pub own_bytes: u64,
}

impl VolumeSpace {
    fn add(&mut self, map: &PageMapReply, has_parent: bool) {
        let data = map.data.count();
        let own = map
            .changed
            .as_ref()
            .filter(|_| has_parent)
            .map_or(data, |changed| map.data.intersection(changed).count());
        self.data_bytes += u64::from(data) * u64::from(PAGE_BYTES);
        self.own_bytes += u64::from(own) * u64::from(PAGE_BYTES);
    }
}

impl DataPath<'_> {
    /// Measures a volume of `size` bytes. Calls `on_progress(done, total)` after each segment.
    pub(crate) fn space<'a>(
        &'a self,
        size: u64,
        on_progress: &'a mut (dyn FnMut(u32, u32) + Send),
    ) -> BoxFuture<'a, Result<VolumeSpace>> {
        Box::pin(async move {
            let parent: Option<SnapshotPosition> = self.at.positions().nth(1);
            let segments =
                u32::try_from(size.div_ceil(SEGMENT_BYTES)).expect("volumes are bounded");
            let mut space = VolumeSpace::default();
            for segment in 0..segments {
                let first = segment * CHUNKS_PER_SEGMENT;
                // If a segment's first chunk is placed, all its chunks are, each in its own
                // copyset.
                if self.copyset(ChunkIndex(first), Unplaced::Fine).await?.is_some() {
                    let chunks = u32::try_from(size.div_ceil(u64::from(CHUNK_BYTES)))
                        .expect("volumes are bounded");
                    let ask = |chunk| self.stored(ChunkIndex(chunk), parent);
                    let asked = stream::iter(first..chunks.min(first + CHUNKS_PER_SEGMENT))
                        .map(ask)
                        .buffer_unordered(EXTENT_CHUNKS_PARALLEL);
                    let mut asked = std::pin::pin!(asked);
                    while let Some(map) = asked.try_next().await? {
                        space.add(&map, parent.is_some());
                    }
                }
                on_progress(segment + 1, segments);
            }
            Ok(space)
        })
    }

    /// The chunk's page map; empty if the chunk is unplaced.
    async fn stored(
        &self,
        chunk: ChunkIndex,
        since: Option<SnapshotPosition>,
    ) -> Result<PageMapReply> {
        let none = ChunkPages::none;
        match self.copyset(chunk, Unplaced::Fine).await? {
            Some(copyset) => self.page_map(copyset, chunk, since).await,
            None => Ok(PageMapReply { data: none(), zero: none(), changed: None }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_with_data_are_counted_and_of_a_clone_those_that_are_its_own() {
        let pages = |set: &[u32]| {
            let mut pages = ChunkPages::none();
            set.iter().for_each(|page| pages.insert(*page));
            pages
        };
        let map = PageMapReply {
            data: pages(&[0, 1, 4095]),
            zero: pages(&[2]),
            changed: Some(pages(&[1, 2, 3])),
        };
        let mut plain = VolumeSpace::default();
        let mut clone = VolumeSpace::default();
        plain.add(&map, false);
        clone.add(&map, true);
        assert_eq!(plain, VolumeSpace { data_bytes: 3 * 4096, own_bytes: 3 * 4096 });
        assert_eq!(clone, VolumeSpace { data_bytes: 3 * 4096, own_bytes: 4096 });
    }
}
