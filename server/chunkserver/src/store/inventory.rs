//! Lists a copyset's contents by layer. Metadata recovery has no other source for this.

use super::copyset_store::CopysetStore;
use super::layers::LayerInfo;
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use std::collections::BTreeMap;

/// One copyset's part of a layer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LayerInventory {
    /// Fence, minimum seq, parents; the default if nobody has opened the layer here.
    pub info: LayerInfo,
    /// The newest seq seen here, either in data or just after a deleted snapshot; 0 if none.
    pub newest_seq: VolumeSeq,
    /// Chunks with data, in order.
    pub chunks: Vec<ChunkIndex>,
}

impl CopysetStore {
    /// Every layer that is known here or has data here.
    #[must_use]
    pub fn inventory(&self) -> BTreeMap<LayerId, LayerInventory> {
        let state = self.state();
        let known = |(id, info): (LayerId, &LayerInfo)| {
            let newest_seq = info.merged.next();
            (id, LayerInventory { info: info.clone(), newest_seq, ..LayerInventory::default() })
        };
        let mut layers: BTreeMap<LayerId, LayerInventory> =
            state.layers.iter().map(known).collect();
        for (key, _) in state.all_versions() {
            let layer = layers.entry(key.at.layer).or_default();
            layer.newest_seq = layer.newest_seq.max(key.seq);
            if layer.chunks.last() != Some(&key.at.chunk) {
                layer.chunks.push(key.at.chunk);
            }
        }
        layers
    }
}
