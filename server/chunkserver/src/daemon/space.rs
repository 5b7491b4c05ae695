//! Counts what everything takes on the disk, again and again, and has it for the heartbeat.
//!
//! Invariants: counting takes at most a small share of the time, however large the disk; a count
//! that fails leaves the one before, which says how old it is. Deliberately absent: whose the
//! layers are, which only the MDS knows.

use super::copying::Copying;
use super::copysets::Copysets;
use crate::store::{LayerSpace, SpaceBook};
use ogee_common::clock;
use ogee_common::id::{CopysetId, LayerId};
use ogee_disk::DataDir;
use ogee_proto::mds;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Pause between two counts.
const PAUSE: Duration = Duration::from_secs(10);
/// Counting may take this part of the time.
const SHARE: u32 = 50;
/// After so many counts everything is read anew: a discard may change what is read and the size of
/// no file.
const COUNTS_FROM_BOOK: u32 = 100;
/// A heartbeat in so many brings the count, so that a new leader of the MDS has it soon ...
const BEATS: u64 = 5;
/// ... and in more where there are many layers.
const LAYERS_PER_BEAT: u64 = 100;

/// The last count.
#[derive(Debug, Default)]
pub(super) struct Space {
    last: Mutex<Option<mds::SpaceReport>>,
    beats: AtomicU64,
}

impl Space {
    /// For a heartbeat; `None`: not with this one.
    pub(super) fn report(&self) -> Option<mds::SpaceReport> {
        let last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let layers = last.as_ref()?.layers.len() as u64;
        let beat = self.beats.fetch_add(1, Ordering::Relaxed);
        beat.is_multiple_of(BEATS.max(layers / LAYERS_PER_BEAT)).then(|| last.clone())?
    }

    /// Counts until dropped.
    pub(super) async fn run(
        self: Arc<Self>,
        dir: DataDir,
        copysets: Arc<Copysets>,
        copying: Arc<Copying>,
    ) {
        if ogee_common::sim::running() {
            return;
        }
        let mut books = HashMap::new();
        for counts in 1_u32.. {
            let began = clock::now();
            match count(&dir, &copysets, &copying, &mut books).await {
                Ok(report) => {
                    *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(report)
                }
                Err(error) => {
                    tracing::warn!(error = &*error, "count the space that everything takes")
                }
            }
            if counts.is_multiple_of(COUNTS_FROM_BOOK) {
                books.clear();
            }
            tokio::time::sleep(PAUSE.max(began.elapsed() * SHARE)).await;
        }
    }
}

async fn count(
    dir: &DataDir,
    copysets: &Copysets,
    copying: &Copying,
    books: &mut HashMap<CopysetId, SpaceBook>,
) -> Result<mds::SpaceReport, Box<dyn std::error::Error + Send + Sync>> {
    let mut layers: BTreeMap<LayerId, LayerSpace> = BTreeMap::new();
    let all = copysets.all();
    books.retain(|id, _| all.iter().any(|hosted| hosted.copyset == *id));
    for hosted in all {
        let book = books.entry(hosted.copyset).or_default();
        match hosted.store.space(book, &copying.pace).await {
            Ok(counted) => counted
                .into_iter()
                .for_each(|(layer, space)| *layers.entry(layer).or_default() += space),
            // A damaged replica is told of elsewhere and rebuilt; the others are counted all the
            // same.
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
    Ok(mds::SpaceReport {
        counted_unix_ms: clock::unix_ms(),
        layers: layers.into_iter().map(layer).collect(),
        log_bytes,
        metadata_bytes,
    })
}
