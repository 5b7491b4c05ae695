//! Measures disk usage periodically, for the heartbeat.
//!
//! Invariants: measuring takes a small, bounded share of the time, however large the disk. After a
//! failure, the previous report stays, with its timestamp. Only the MDS maps layers to volumes.

use super::copying::Copying;
use crate::daemon::replicas::copysets::Copysets;
use crate::store::{ChunkStore, LayerSpace, SpaceAnswers, SpaceCache, SpaceQuestions};
use ogee_common::clock;
use ogee_common::id::{CopysetId, LayerId};
use ogee_disk::DataDir;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Minimum pause between two measurements of disk usage.
const PAUSE: Duration = Duration::from_secs(10);
/// The pause after a measurement is at least this multiple of its duration, so measuring takes at
/// most 2 % of the time.
const SHARE: u32 = 50;
/// A measurement that takes longer than this is reported as stuck. The limit is high because the
/// first measurement reads the whole index, and yields to guests.
const COUNT_TIME_MAX: Duration = Duration::from_hours(6);
/// The cached results are dropped once in this many measurements, because they may describe an
/// earlier replica of the same copyset.
const CACHED_COUNTS_MAX: u32 = 100;
/// One in this many heartbeats carries the report, so that a new MDS leader gets it soon.
const HEARTBEATS: usize = 5;
/// Large reports are sent less often, averaging about this many layers per heartbeat.
const LAYERS_PER_HEARTBEAT: usize = 100;
/// Layers in one part of a report: at most 1 MiB, a quarter of gRPC's limit.
const LAYERS_PER_PART: usize = 20_000;

#[derive(Debug, Default)]
pub(crate) struct Space {
    last: Mutex<Option<mds::SpaceReport>>,
    questions: Mutex<SpaceQuestions>,
    /// One item for each of the next heartbeats: a part of the report, or `None` if that heartbeat
    /// carries none.
    queue: Mutex<VecDeque<Option<mds::SpaceReport>>>,
}

impl Space {
    /// Sets the snapshots whose space usage the MDS wants included in the next measurements.
    pub(crate) fn ask(&self, mut list: Vec<mds::SpaceQuestion>) {
        list.sort_by_key(|question| (question.layer, question.seq));
        let layers = list.chunk_by(|a, b| a.layer == b.layer);
        *self.questions.lock() = layers.map(|all| (LayerId(all[0].layer), all.into())).collect();
    }

    /// The part of a report that this heartbeat should carry.
    pub(crate) fn report(&self) -> Option<mds::SpaceReport> {
        let mut queue = self.queue.lock();
        if queue.is_empty() {
            let mut report = self.last.lock().clone()?;
            let layers = std::mem::take(&mut report.layers);
            for start in (0..layers.len().max(1)).step_by(LAYERS_PER_PART) {
                let end = layers.len().min(start + LAYERS_PER_PART);
                queue.push_back(Some(mds::SpaceReport {
                    layers: layers[start..end].to_vec(),
                    layers_before: start as u64,
                    layers_after: (layers.len() - end) as u64,
                    readers: std::mem::take(&mut report.readers),
                    ..report.clone()
                }));
            }
            queue.resize(HEARTBEATS.max(layers.len() / LAYERS_PER_HEARTBEAT), None);
        }
        queue.pop_front()?
    }

    /// Measures disk usage periodically, until dropped.
    pub(crate) async fn run(
        self: Arc<Self>,
        dir: DataDir,
        store: Arc<ChunkStore>,
        copysets: Arc<Copysets>,
        copying: Arc<Copying>,
    ) {
        let mut caches = HashMap::new();
        for counts in 1_u32.. {
            let began = clock::now();
            let step = copysets.jobs.begin("space").may_take(COUNT_TIME_MAX);
            let questions = self.questions.lock().clone();
            match count(&dir, &copysets, &copying, &questions, &mut caches).await {
                Ok(report) => {
                    store.pool.index_bytes.store(report.metadata_bytes, Ordering::Relaxed);
                    let layers = report.layers.iter();
                    let logical =
                        layers.map(|it| it.newest_bytes + it.older_bytes + it.unread_bytes);
                    store.counters.logical_bytes.store(logical.sum(), Ordering::Relaxed);
                    store.counters.saved_bytes.store(report.saved_bytes, Ordering::Relaxed);
                    *self.last.lock() = Some(report);
                    step.succeed();
                }
                Err(error) => {
                    tracing::warn!(error = &*error, "measure disk usage");
                    step.fail(&error);
                }
            }
            if counts.is_multiple_of(CACHED_COUNTS_MAX) {
                caches.clear();
            }
            tokio::time::sleep(PAUSE.max(began.elapsed() * SHARE)).await;
        }
    }
}

async fn count(
    dir: &DataDir,
    copysets: &Copysets,
    copying: &Copying,
    questions: &SpaceQuestions,
    caches: &mut HashMap<CopysetId, SpaceCache>,
) -> Result<mds::SpaceReport, Box<dyn std::error::Error + Send + Sync>> {
    let mut layers: BTreeMap<LayerId, LayerSpace> = BTreeMap::new();
    let mut copyset_bytes = HashMap::new();
    let mut answers = SpaceAnswers::new();
    let (mut saved_bytes, mut compressing) = (0, 0);
    let mut finished_passes = HashMap::new();
    let all = copysets.all();
    if ogee_common::sim::running() {
        // Report fixed sizes, because what a real file system allocates would make the simulation
        // nondeterministic.
        copyset_bytes.extend(all.iter().map(|hosted| (hosted.copyset.0, 1 << 20)));
        return Ok(mds::SpaceReport { copyset_bytes, ..Default::default() });
    }
    caches.retain(|id, _| all.iter().any(|hosted| hosted.copyset == *id));
    for hosted in all {
        // Read the state of compression before measuring. If we report a compression pass as
        // finished, the measured sizes must include everything that it saved.
        let pass = hosted.store.cold_mark().pass;
        let is_compressing = hosted.store.awaits_compression();
        let cache = caches.entry(hosted.copyset).or_default();
        match hosted.store.space_with(cache, &copying.throttle, questions, &mut answers).await {
            Ok(counted) => {
                let bytes = copyset_bytes.entry(hosted.copyset.0).or_default();
                for (layer, space) in counted {
                    // Leave deleted layers out of the copyset's size, because a move would not copy
                    // them.
                    if !hosted.store.state().layers.is_gone(layer) {
                        *bytes += space.newest_bytes + space.older_bytes + space.unread_bytes;
                    }
                    *layers.entry(layer).or_default() += space;
                }
                saved_bytes += hosted.store.saved_bytes().await;
                match is_compressing {
                    true => compressing += 1,
                    false => *finished_passes.entry(pass).or_default() += 1,
                }
            }
            // A damaged replica is reported elsewhere and rebuilt. Keep counting the others.
            Err(error) => {
                tracing::debug!(copyset = %hosted.copyset, error = &error as &dyn std::error::Error, "space not counted")
            }
        }
    }
    let dir = dir.clone();
    let others =
        move || Ok::<_, ogee_disk::DiskError>((dir.taken_bytes("wal")?, dir.taken_bytes("meta")?));
    let (log_bytes, metadata_bytes) = ogee_common::sim::spawn_blocking(others).await??;
    let layer = |(layer, s): (LayerId, LayerSpace)| mds::LayerSpace {
        layer: layer.0,
        newest_bytes: s.newest_bytes,
        older_bytes: s.older_bytes,
        unread_bytes: s.unread_bytes,
    };
    let reader = |(question, bytes)| mds::ReaderSpace { question: Some(question), bytes };
    Ok(mds::SpaceReport {
        counted_unix_ms: clock::unix_ms(),
        layers: layers.into_iter().map(layer).collect(),
        readers: answers.into_iter().map(reader).collect(),
        log_bytes,
        metadata_bytes,
        copyset_bytes,
        saved_bytes,
        compressing,
        finished_passes,
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_report_goes_in_parts() {
        let space = Space::default();
        let layers = vec![mds::LayerSpace::default(); 30_000];
        *space.last.lock() = Some(mds::SpaceReport { layers, ..Default::default() });
        let parts = (0..300).filter_map(|_| space.report());
        let parts: Vec<_> =
            parts.map(|p| (p.layers_before, p.layers.len(), p.layers_after)).collect();
        assert_eq!(parts, [(0, 20_000, 10_000), (20_000, 10_000, 0)]);
        assert!(space.report().is_some(), "the next round");
    }
}
