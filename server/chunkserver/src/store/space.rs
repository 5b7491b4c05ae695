//! What a copyset holds, by layer: its contents and its disk usage. Metadata recovery has no other
//! source for the contents.
//!
//! | category | content |
//! | --- | --- |
//! | newest | data visible at the newest seq |
//! | older | data visible only at older seqs: to snapshots and the layers based on them |
//! | unread | hidden data that is freed soon ([`super::compaction`]) |
//!
//! Invariant: the three add up to exactly the blocks of the layer's rows. A chunk with one version
//! costs no IO. Other chunks' rows are reread only when a [`CountedVersion`] differs.

use super::copyset_store::CopysetStore;
use super::error::Result;
use super::key::{ChunkKey, VersionKey};
use super::layers::LayerInfo;
use super::merged::MergedSeqs;
use super::pages::{PageSet, each, page_count};
use super::row::Row;
use super::throttle::Throttle;
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::{PAGE_BYTES, ROWS_PER_CHUNK};
use std::collections::{BTreeMap, HashMap};
use std::ops::AddAssign;
use std::sync::Arc;

/// Bytes charged to the throttle for reading the rows of a chunk with several versions.
const CHUNK_COST_BYTES: usize = 32 << 10;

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

/// Bytes on the disk of one replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LayerSpace {
    /// Visible at the newest seq.
    pub newest_bytes: u64,
    /// Visible only at older seqs.
    pub older_bytes: u64,
    /// Visible to no reader.
    pub unread_bytes: u64,
}

impl AddAssign for LayerSpace {
    fn add_assign(&mut self, other: Self) {
        self.newest_bytes += other.newest_bytes;
        self.older_bytes += other.older_bytes;
        self.unread_bytes += other.unread_bytes;
    }
}

/// Everything about a version that its chunk's usage depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CountedVersion {
    seq: VolumeSeq,
    /// The size of its data blocks.
    bytes: u64,
    /// [`super::state::Version::reshaped`] before the rows were read; 0 if the version is gone.
    reshaped: u64,
    /// The first seq from `seq` on that is still readable.
    read_at: VolumeSeq,
}

/// Cached usage of chunks with several versions. A cache is valid for one [`CopysetStore`].
#[derive(Debug, Default)]
pub struct SpaceCache(HashMap<ChunkKey, (Vec<CountedVersion>, LayerSpace)>);

fn pages(set: &[PageSet]) -> u64 {
    page_count(set) as u64 * u64::from(PAGE_BYTES)
}

impl CopysetStore {
    /// Every layer that is known here or has data here.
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

    /// Measures the disk usage of each layer.
    pub async fn space(
        self: &Arc<Self>,
        cache: &mut SpaceCache,
        throttle: &Throttle,
    ) -> Result<BTreeMap<LayerId, LayerSpace>> {
        let all = self.versions();
        let mut layers: BTreeMap<LayerId, LayerSpace> = BTreeMap::new();
        let mut counted = HashMap::new();
        for keys in all.chunk_by(|a, b| a.at == b.at) {
            let at = keys[0].at;
            let versions: Vec<_> = keys.iter().map(|key| self.counted(*key)).collect();
            let space = match (&versions[..], cache.0.remove(&at)) {
                ([only], _) => LayerSpace { newest_bytes: only.bytes, ..LayerSpace::default() },
                (_, Some((before, space))) if before == versions => space,
                _ => {
                    let batch = throttle.work(&self.process.guests);
                    let space = self.space_of(at, &versions).await?;
                    drop(batch);
                    throttle.pass(CHUNK_COST_BYTES).await;
                    space
                }
            };
            *layers.entry(at.layer).or_default() += space;
            if versions.len() > 1 {
                counted.insert(at, (versions, space));
            }
            tokio::task::consume_budget().await;
        }
        cache.0 = counted;
        Ok(layers)
    }

    fn counted(&self, key: VersionKey) -> CountedVersion {
        let state = self.state();
        let none = MergedSeqs::default();
        let merged = state.layers.get(key.at.layer).map_or(&none, |info| &info.merged);
        let reshaped = state.version(key).map_or(0, |version| version.reshaped);
        let blocks = state.version(key).map_or(0, |version| version.record.blocks);
        let bytes = u64::from(blocks) * u64::from(PAGE_BYTES);
        CountedVersion { seq: key.seq, bytes, reshaped, read_at: merged.readable_from(key.seq) }
    }

    /// The usage of a chunk. Its versions come oldest first.
    async fn space_of(
        self: &Arc<Self>,
        at: ChunkKey,
        versions: &[CountedVersion],
    ) -> Result<LayerSpace> {
        let key = |version: &CountedVersion| VersionKey { at, seq: version.seq };
        let mut held = vec![];
        for version in versions {
            held.push(self.pages_now(&[key(version)], Row::held).await?);
            // Reading cached rows never yields, so let guest IO run.
            tokio::task::yield_now().await;
        }
        let none = vec![PageSet::EMPTY; ROWS_PER_CHUNK as usize];
        let mut space = LayerSpace::default();
        let mut over = none.clone();
        for (n, version) in versions.iter().enumerate().rev() {
            let hiding = versions[n + 1..].partition_point(|newer| newer.seq <= version.read_at);
            let hidden = held[n + 1..][..hiding]
                .iter()
                .fold(none.clone(), |all, set| each(&all, set, PageSet::union));
            let data = self.pages_now(&[key(version)], Row::mapped).await?;
            let newer = pages(&each(&data, &over, PageSet::intersection));
            let unread = pages(&each(&data, &hidden, PageSet::intersection));
            space += LayerSpace {
                newest_bytes: pages(&data) - newer,
                older_bytes: newer - unread,
                unread_bytes: unread,
            };
            over = each(&over, &held[n], PageSet::union);
            tokio::task::yield_now().await;
        }
        Ok(space)
    }
}
