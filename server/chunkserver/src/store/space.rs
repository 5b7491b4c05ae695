//! Reports what a copyset holds for each layer: an inventory and the disk usage. Recovery of the
//! MDS's metadata depends on this inventory.
//!
//! | category | content |
//! | --- | --- |
//! | newest | data visible at the newest seq |
//! | older | data visible only at older seqs: to snapshots and the layers based on them |
//! | unread | hidden data ([`super::compaction`]) and deleted layers; both are freed soon |
//!
//! Invariant: the three categories add up to exactly the blocks of the layer's rows. Measuring a
//! row that exists in only one version needs no IO. Other rows are read again only when a
//! [`CountedVersion`] has changed.

use super::copyset_store::CopysetStore;
use super::error::{Result, drop_large};
use super::key::{ALL_LAYERS, ChunkKey, VersionKey};
use super::layers::LayerInfo;
use super::merged::MergedSeqs;
use super::pages::{PageSet, each, page_count};
use super::row::Row;
use super::throttle::Throttle;
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::{PAGE_BYTES, ROWS_PER_CHUNK};
use ogee_proto::mds::SpaceQuestion;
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
    /// Bytes of data that the layer's newest content uses.
    pub newest_bytes: u64,
    /// Bytes of data that only snapshots, or clones based on them, can still read.
    pub older_bytes: u64,
    /// Bytes of data that nothing can read any more, and that will soon be freed.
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
    /// The mask of its rows.
    rows: u16,
    /// The size of its data blocks.
    bytes: u64,
    /// The value of [`super::state::Version::reshaped`] before the rows were read. If it has
    /// changed since, the cached usage is outdated.
    reshaped: u64,
    /// The first seq from `seq` on that is still readable.
    read_at: VolumeSeq,
}

/// For each layer, the snapshots whose space the MDS wants measured, sorted by seq.
pub type SpaceQuestions = BTreeMap<LayerId, Arc<[SpaceQuestion]>>;

/// The measured bytes for each snapshot that the MDS asked about. Results of zero are left out.
pub type SpaceAnswers = HashMap<SpaceQuestion, u64>;

/// Charges `bytes` of pages that were written at seq `from` and overwritten at seq `until` to the
/// snapshot in `asked` whose question covers that lifetime, if there is one.
fn book(answers: &mut SpaceAnswers, asked: &[SpaceQuestion], from: u64, until: u64, bytes: u64) {
    if let Some(last) = asked[..asked.partition_point(|question| question.seq < until)].last()
        && (last.first..=last.seq).contains(&from)
        && until <= last.next
        && bytes > 0
    {
        *answers.entry(*last).or_default() += bytes;
    }
}

/// The cached disk usage of a chunk, and the inputs from which it was calculated.
#[derive(Debug, Default)]
struct CountedChunk {
    versions: Vec<CountedVersion>,
    asked: Arc<[SpaceQuestion]>,
    space: LayerSpace,
    answers: SpaceAnswers,
}

/// Cached usage of chunks with several versions. A cache is valid for one [`CopysetStore`].
#[derive(Debug, Default)]
pub struct SpaceCache(BTreeMap<ChunkKey, CountedChunk>);

impl Drop for SpaceCache {
    fn drop(&mut self) {
        let chunks = self.0.len();
        drop_large(std::mem::take(&mut self.0), chunks);
    }
}

fn pages(set: &[PageSet]) -> u64 {
    page_count(set) as u64 * u64::from(PAGE_BYTES)
}

/// Takes a row bitmask for each version of a chunk, and returns the mask of the rows that exist in
/// more than one version.
fn shared_rows(masks: impl Iterator<Item = u16>) -> u16 {
    masks.fold((0, 0), |(seen, shared), mask| (seen | mask, shared | (seen & mask))).1
}

impl CopysetStore {
    /// Every layer that is known here or has data here.
    pub async fn inventory(&self) -> BTreeMap<LayerId, LayerInventory> {
        let mut layers: BTreeMap<LayerId, LayerInventory> = BTreeMap::new();
        let walk = self.walk_chunks(ALL_LAYERS, |_, at, versions| {
            let layer = layers.entry(at.layer).or_default();
            layer.newest_seq = versions.iter().map(|v| v.seq).fold(layer.newest_seq, Ord::max);
            layer.chunks.push(at.chunk);
        });
        walk.await;
        let state = self.state();
        layers.retain(|id, _| !state.layers.is_gone(*id));
        for (id, info) in state.layers.iter() {
            let layer = layers.entry(id).or_default();
            layer.info = info.clone();
            layer.newest_seq = layer.newest_seq.max(info.merged.next());
        }
        layers
    }

    /// Measures the disk usage of each layer.
    pub async fn space(
        self: &Arc<Self>,
        cache: &mut SpaceCache,
        throttle: &Throttle,
    ) -> Result<BTreeMap<LayerId, LayerSpace>> {
        self.space_with(cache, throttle, &SpaceQuestions::new(), &mut SpaceAnswers::new()).await
    }

    /// Like [`Self::space`], but also measures the individual snapshots that the MDS has asked
    /// about, and adds the results to `answers`.
    pub async fn space_with(
        self: &Arc<Self>,
        cache: &mut SpaceCache,
        throttle: &Throttle,
        questions: &SpaceQuestions,
        answers: &mut SpaceAnswers,
    ) -> Result<BTreeMap<LayerId, LayerSpace>> {
        let mut layers: BTreeMap<LayerId, LayerSpace> = BTreeMap::new();
        let mut overlapping = vec![];
        let walk = self.walk_chunks(ALL_LAYERS, |_, at, versions| {
            if shared_rows(versions.iter().map(|v| v.record.rows)) != 0 {
                return overlapping.push(at);
            }
            let asked = questions.get(&at.layer).map_or(&[][..], |asked| asked);
            let layer = layers.entry(at.layer).or_default();
            for version in versions {
                let bytes = u64::from(version.record.blocks) * u64::from(PAGE_BYTES);
                layer.newest_bytes += bytes;
                book(answers, asked, version.seq.0, u64::MAX, bytes);
            }
        });
        walk.await;
        let mut counted = SpaceCache::default();
        for at in overlapping {
            let versions = self.counted(at);
            let asked = questions.get(&at.layer).cloned().unwrap_or_default();
            let chunk = match cache.0.remove(&at) {
                Some(before) if before.versions == versions && before.asked == asked => before,
                _ if versions.is_empty() => CountedChunk::default(),
                _ => {
                    let batch = throttle.work(&self.process.guests);
                    let chunk = self.space_of(at, versions, asked).await?;
                    drop(batch);
                    throttle.pass(CHUNK_COST_BYTES).await;
                    chunk
                }
            };
            *layers.entry(at.layer).or_default() += chunk.space;
            for (question, bytes) in &chunk.answers {
                *answers.entry(*question).or_default() += bytes;
            }
            counted.0.insert(at, chunk);
            tokio::task::consume_budget().await;
        }
        *cache = counted;
        // Report data that is still being deleted, so that the MDS does not purge the trash to gain
        // space that is about to become free anyway.
        let deleted: Vec<_> = self.state().deleted_layers().collect();
        for layer in deleted {
            let unread_bytes = self.deleted_blocks(layer).await * u64::from(PAGE_BYTES);
            layers.insert(layer, LayerSpace { unread_bytes, ..LayerSpace::default() });
        }
        Ok(layers)
    }

    fn counted(&self, at: ChunkKey) -> Vec<CountedVersion> {
        let state = self.state();
        let none = MergedSeqs::default();
        let merged = state.layers.get(at.layer).map_or(&none, |info| &info.merged);
        let versions = state.versions(at).iter().map(|version| CountedVersion {
            seq: version.seq,
            rows: version.record.rows,
            bytes: u64::from(version.record.blocks) * u64::from(PAGE_BYTES),
            reshaped: version.reshaped,
            read_at: merged.readable_from(version.seq),
        });
        versions.collect()
    }

    /// The usage of a chunk. Its versions come oldest first.
    async fn space_of(
        self: &Arc<Self>,
        at: ChunkKey,
        versions: Vec<CountedVersion>,
        asked: Arc<[SpaceQuestion]>,
    ) -> Result<CountedChunk> {
        let key = |version: &CountedVersion| VersionKey { at, seq: version.seq };
        let shared = shared_rows(versions.iter().map(|version| version.rows));
        let mut held = vec![];
        for version in &versions {
            held.push(self.pages_in_rows(&[key(version)], shared, Row::held).await?);
            // Reading cached rows never yields, so let guest IO run.
            tokio::task::yield_now().await;
        }
        let none = vec![PageSet::EMPTY; ROWS_PER_CHUNK as usize];
        let mut space = LayerSpace::default();
        let mut answers = SpaceAnswers::new();
        let mut over = none.clone();
        for (n, version) in versions.iter().enumerate().rev() {
            let hiding = versions[n + 1..].partition_point(|newer| newer.seq <= version.read_at);
            let hidden = held[n + 1..][..hiding]
                .iter()
                .fold(none.clone(), |all, set| each(&all, set, PageSet::union));
            let data = self.pages_in_rows(&[key(version)], shared, Row::mapped).await?;
            let newer = pages(&each(&data, &over, PageSet::intersection));
            let unread = pages(&each(&data, &hidden, PageSet::intersection));
            space += LayerSpace {
                newest_bytes: version.bytes.saturating_sub(newer),
                older_bytes: newer - unread,
                unread_bytes: unread,
            };
            if !asked.is_empty() {
                let from = version.seq.0;
                book(&mut answers, &asked, from, u64::MAX, version.bytes.saturating_sub(newer));
                let mut left = data;
                for (later, written) in versions.iter().zip(&held).skip(n + 1) {
                    let before = pages(&left);
                    left = each(&left, written, PageSet::minus);
                    book(&mut answers, &asked, from, later.seq.0, before - pages(&left));
                }
            }
            over = each(&over, &held[n], PageSet::union);
            tokio::task::yield_now().await;
        }
        Ok(CountedChunk { versions, asked, space, answers })
    }
}
