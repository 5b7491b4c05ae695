//! Page maps tell clients which pages of a chunk hold data, and which may have changed since an
//! earlier moment.
//!
//! Only metadata rows are read, each one atomically. The caller has taken a read barrier, so the
//! map is exact for data that is no longer being written.
//!
//! # Why no change is missed
//!
//! The moment is a `(layer, seq)` of the viewed layer or an ancestor, at or below the seq that the
//! view sees. All changes since then are in *newer* versions: those of nearer layers, and those of
//! that layer above that seq. **INV: a page that no newer version holds reads the same at both
//! moments**, as data or as zeros. Without merges and flattens this follows from the lookup rule.
//! Later operations preserve it:
//!
//! - *A merge* (`DropVersion`) moves pages up within their layer, from `(after, seq]` to a version
//!   in `(seq, next]`. The viewed seq is still needed, so `next` does not exceed it, and no page
//!   leaves the newer versions. A page may enter them if the moment itself is no longer needed.
//!   That only causes a false positive, so the moment's snapshot may be deleted.
//! - *A flatten* adds pages to the base version (seq 0). In the moment's own layer that version is
//!   never newer, and both moments see it alike (`crate::store::flatten`). In a nearer layer it is
//!   newer, so all its pages count as changed. For a reader with the pre-flatten ancestry, merges
//!   may have moved an ancestor's pages out of reach. But then the base version holds those pages,
//!   or a version above it does, which is also newer.
//! - *A zero* marks pages but never removes them from a version.
//!
//! For a moment in an unrelated layer or later than the view, every page counts as changed. With a
//! later moment, a merge could have moved pages out of the versions in between.

use super::reading::{ReadChain, ReadError, seq_seen};
use crate::store::CopysetStore;
use crate::store::copyset_store::{LoadedRows, RowLookup};
use crate::store::key::{ChunkKey, RowKey, VersionKey};
use crate::store::lookup::ChunkView;
use crate::store::pages::PageSet;
use crate::store::state::CopysetState;
use ogee_common::id::LayerId;
use ogee_common::limits::{PAGES_PER_ROW, ROWS_PER_CHUNK};
use ogee_proto::data::{Ancestor, ChunkPages, PageMapHead, PageMapReply};
use std::sync::Arc;

/// Which versions of a view are newer than a moment.
#[derive(Debug, Clone, PartialEq, Eq)]
enum NewerVersions {
    /// The view has nothing in common with the moment.
    All,
    /// Those of the nearer layers, and those of the moment's layer above its seq.
    Than { nearer: Vec<LayerId>, moment: Ancestor },
}

impl NewerVersions {
    fn than(view: &ChunkView, moment: Ancestor) -> Self {
        let mut nearer = vec![];
        for (layer, seq) in view.levels().1 {
            if layer == moment.layer {
                return if moment.seq <= seq { Self::Than { nearer, moment } } else { Self::All };
            }
            nearer.push(layer);
        }
        Self::All
    }

    fn has(&self, version: VersionKey) -> bool {
        match self {
            Self::All => true,
            Self::Than { nearer, moment } => {
                let layer = version.at.layer;
                nearer.contains(&layer) || (layer == moment.layer && version.seq > moment.seq)
            }
        }
    }
}

/// The page map of one row.
#[derive(Debug, Default)]
struct RowMap {
    data: PageSet,
    zero: PageSet,
    changed: PageSet,
}

impl CopysetStore {
    /// Serves a client's page map request. The caller has just taken a read barrier on this
    /// replica. Never returns [`ReadError::Corrupt`].
    pub async fn page_map(self: &Arc<Self>, head: &PageMapHead) -> Result<PageMapReply, ReadError> {
        self.caught_up();
        self.admit_read(&head.at).map_err(ReadError::Refused)?;
        let at = ChunkKey { layer: head.at.layer, chunk: head.at.chunk };
        let view = self.view(at, seq_seen(&head.at), &ReadChain::of(head.at.epoch, &head.chain))?;
        let map = self.page_map_of(&view, head.since).await;
        // Check again: a concurrent deletion may have left the map incomplete.
        self.admit_read(&head.at).map_err(ReadError::Refused)?;
        map
    }

    /// Maps the pages of a view, and those that may have changed after `since`. Without a read
    /// barrier, use it only on immutable versions.
    pub async fn page_map_of(
        self: &Arc<Self>,
        view: &ChunkView,
        since: Option<Ancestor>,
    ) -> Result<PageMapReply, ReadError> {
        let newer = since.map(|moment| NewerVersions::than(view, moment));
        let (mut data, mut zero, mut changed) =
            (ChunkPages::none(), ChunkPages::none(), ChunkPages::none());
        for row in (0..16u8).take(ROWS_PER_CHUNK as usize) {
            let map = self
                .with_loaded_rows(|state, loaded| {
                    self.plan_row_map(state, loaded, view, newer.as_ref(), row)
                })
                .await
                .map_err(ReadError::of_store)?;
            data.set_row(row, &map.data.encode());
            zero.set_row(row, &map.zero.encode());
            changed.set_row(row, &map.changed.encode());
            tokio::task::yield_now().await;
        }
        if !self.servable() {
            return Err(ReadError::NotReady);
        }
        let changed = newer
            .map(|newer| if newer == NewerVersions::All { ChunkPages::all() } else { changed });
        Ok(PageMapReply { data, zero, changed })
    }

    /// Returns the map of a row, or the metadata rows to load first.
    fn plan_row_map(
        &self,
        state: &CopysetState,
        loaded: &LoadedRows,
        view: &ChunkView,
        newer: Option<&NewerVersions>,
        row: u8,
    ) -> Result<RowMap, Vec<RowKey>> {
        let (mut map, mut missing) = (RowMap::default(), vec![]);
        let mut wanted = PageSet::range(0..PAGES_PER_ROW);
        // Versions come newest first, so those newer than the moment precede all others.
        for version in state.sources(view) {
            let is_newer = newer.is_some_and(|newer| newer.has(version));
            if wanted.is_empty() && !is_newer {
                break;
            }
            match self.known_row(state, loaded, version.row(row)) {
                RowLookup::Absent => {}
                RowLookup::Unknown => missing.push(version.row(row)),
                RowLookup::Row(known) => {
                    map.data = map.data.union(known.data().intersection(wanted));
                    map.zero = map.zero.union(known.zero().intersection(wanted));
                    wanted = wanted.minus(known.held());
                    if is_newer {
                        map.changed = map.changed.union(known.held());
                    }
                }
            }
        }
        if missing.is_empty() { Ok(map) } else { Err(missing) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::{ChunkIndex, VolumeSeq};

    fn moment(layer: u64, seq: u64) -> Ancestor {
        Ancestor { layer: LayerId(layer), seq: VolumeSeq(seq) }
    }

    #[test]
    fn newer_is_what_is_nearer_or_above_in_the_same_layer() {
        let at = ChunkKey { layer: LayerId(3), chunk: ChunkIndex(0) };
        let view = ChunkView::Layer {
            at,
            seq: VolumeSeq(8),
            chain: Arc::new([moment(2, 5), moment(1, 3)]),
        };
        let newer = |since: Ancestor| {
            let newer = NewerVersions::than(&view, since);
            let all = [(3, 8), (3, 4), (3, 0), (2, 5), (2, 4), (2, 0), (1, 3), (1, 0)];
            let key = |(layer, seq)| VersionKey::new(LayerId(layer), ChunkIndex(0), VolumeSeq(seq));
            all.into_iter().filter(|v| newer.has(key(*v))).count()
        };
        assert_eq!(newer(moment(3, 8)), 0);
        assert_eq!(
            newer(moment(3, 4)),
            1,
            "a base version is older than every moment of its layer"
        );
        assert_eq!(newer(moment(2, 5)), 3);
        assert_eq!(newer(moment(2, 4)), 4);
        assert_eq!(newer(moment(1, 2)), 7);
        for foreign in [moment(3, 9), moment(2, 6), moment(7, 1)] {
            assert_eq!(NewerVersions::than(&view, foreign), NewerVersions::All, "{foreign:?}");
        }
    }
}
