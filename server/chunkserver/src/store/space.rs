//! What a copyset holds, by layer: its contents and its disk usage. Metadata recovery has no other
//! source for the contents. The usage is measured from the files, so every byte is accounted for.
//!
//! | category | content |
//! | --- | --- |
//! | newest | data visible at the newest seq |
//! | older | data visible only at older seqs: to snapshots and the layers based on them |
//! | unread | hidden data that is freed soon ([`super::compaction`]), and blocks that hold no page |
//!
//! Invariant: the three add up to exactly the files' allocated size. A chunk with one version costs
//! one stat. The rows of other chunks are reread only when a [`CountedVersion`] differs.

use super::copyset_store::CopysetStore;
use super::error::{Result, blocking};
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

/// Files to stat per batch.
const FILES: usize = 256;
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

/// Everything about a version that its chunk's usage depends on. The file's size is not enough:
/// shadow data takes its blocks before its entry is applied, and zeros take none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CountedVersion {
    seq: VolumeSeq,
    /// The allocated size of its file.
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
        let mut rest = &all[..];
        while !rest.is_empty() {
            // Whole chunks only.
            let mut end = rest.len().min(FILES);
            while rest.get(end).is_some_and(|next| next.at == rest[end - 1].at) {
                end += 1;
            }
            let (part, others) = rest.split_at(end);
            rest = others;
            let sizes = self.file_sizes(part.to_vec()).await?;
            for versions in
                part.iter().zip(sizes).collect::<Vec<_>>().chunk_by(|(a, _), (b, _)| a.at == b.at)
            {
                let at = versions[0].0.at;
                let files: Vec<_> =
                    versions.iter().map(|(key, bytes)| self.counted(**key, *bytes)).collect();
                let space = match (&files[..], cache.0.remove(&at)) {
                    ([only], _) => LayerSpace { newest_bytes: only.bytes, ..LayerSpace::default() },
                    (_, Some((before, space))) if before == files => space,
                    _ => {
                        let batch = throttle.work(&self.process.guests);
                        let space = self.space_of(at, &files).await?;
                        drop(batch);
                        throttle.pass(CHUNK_COST_BYTES).await;
                        space
                    }
                };
                *layers.entry(at.layer).or_default() += space;
                if files.len() > 1 {
                    counted.insert(at, (files, space));
                }
            }
        }
        cache.0 = counted;
        Ok(layers)
    }

    fn counted(&self, key: VersionKey, bytes: u64) -> CountedVersion {
        let state = self.state();
        let none = MergedSeqs::default();
        let merged = state.layers.get(key.at.layer).map_or(&none, |info| &info.merged);
        let reshaped = state.version(key).map_or(0, |version| version.reshaped);
        CountedVersion { seq: key.seq, bytes, reshaped, read_at: merged.readable_from(key.seq) }
    }

    /// The allocated size of each version's file; 0 if the file is gone.
    async fn file_sizes(self: &Arc<Self>, versions: Vec<VersionKey>) -> Result<Vec<u64>> {
        let store = self.clone();
        blocking(move || {
            let size =
                |key: &VersionKey| Ok(store.process.dir.taken_bytes(&key.file_name(store.id))?);
            versions.iter().map(size).collect()
        })
        .await
    }

    /// The usage of a chunk. `files` are its versions, oldest first.
    async fn space_of(
        self: &Arc<Self>,
        at: ChunkKey,
        files: &[CountedVersion],
    ) -> Result<LayerSpace> {
        let key = |file: &CountedVersion| VersionKey { at, seq: file.seq };
        let mut held = vec![];
        for file in files {
            held.push(self.pages_now(&[key(file)], Row::held).await?);
            // Reading cached rows never yields, so let guest IO run.
            tokio::task::yield_now().await;
        }
        let none = vec![PageSet::EMPTY; ROWS_PER_CHUNK as usize];
        let mut space = LayerSpace::default();
        let mut over = none.clone();
        for (n, file) in files.iter().enumerate().rev() {
            let hiding = files[n + 1..].partition_point(|newer| newer.seq <= file.read_at);
            let hidden = held[n + 1..][..hiding]
                .iter()
                .fold(none.clone(), |all, set| each(&all, set, PageSet::union));
            let data = self.pages_now(&[key(file)], Row::data).await?;
            let newer = pages(&each(&data, &over, PageSet::intersection));
            let unread = pages(&each(&data, &hidden, PageSet::intersection));
            // A compressing file system may use fewer blocks than there are pages.
            let newest_bytes = (pages(&data) - newer).min(file.bytes);
            let older_bytes = (newer - unread).min(file.bytes - newest_bytes);
            let unread_bytes = file.bytes - newest_bytes - older_bytes;
            space += LayerSpace { newest_bytes, older_bytes, unread_bytes };
            over = each(&over, &held[n], PageSet::union);
            tokio::task::yield_now().await;
        }
        Ok(space)
    }
}
