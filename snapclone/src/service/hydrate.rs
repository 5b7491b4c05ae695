//! Copies a backup into a lazily restored volume until the volume no longer needs it (ADR 0016).
//! Its lazy ancestors go first, so the tasks of a site may run in any order (ADR 0040).
//!
//! ```text
//!   oldest lazy layer ──> Merkle root proved ──> profile's blocks, then all in order ──> complete
//!          ^                                                                               │
//!          └─────────────────── it was an ancestor, or a salvage came ─────────────────────┘
//! ```
//! Invariants:
//! - A layer is marked complete only after a full pass without a salvage. The pass has found each
//!   page present for all readers (`ogee_client::BackupLayer`), or inherited, or has copied it up.
//! - The layer itself is the only durable record of progress, so any owner can resume.
//! - The task waits for an unreachable repository or replica as long as it has the lease. Other
//!   tasks work meanwhile. Damage fails it.
//!
//! The volume may be attached, cloned, rolled back or deleted meanwhile; a layer that no longer
//! depends on a backup needs no work. Guests have priority: the hydrator backs off when latency
//! rises (`congestion.rs`), and a guest's client copies up the blocks it reads, and their
//! neighbours, itself.

use super::congestion::CongestionWindow;
use super::daemon::Job;
use super::failure::{Result, TaskFailure, chain};
use super::maintenance::release_pins_if_cheap;
use crate::export::first_block;
use crate::layout::BlockRef;
use crate::lazy::{Repositories, RepositoryBackup};
use crate::limits::HYDRATE_BLOCKS_PARALLEL;
use crate::pin::PinReleaser;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::{
    BackupError, BackupErrorKind, BackupLayer, BackupSource, DifferentBlock, IoError, IoErrorKind,
    ParentCache, Urgency,
};
use ogee_common::backoff::Backoff;
use ogee_common::failpoint;
use ogee_common::id::LayerId;
use ogee_common::limits::{LAZY_RETRY_MAX, LAZY_RETRY_MIN};
use ogee_common::rng;
use ogee_proto::mds::{self as m, HydrateTask};
use ogee_replication::Throttle;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::Semaphore;

/// An instance takes no more hydrate tasks while it has this many. Most only wait for replicas.
const TASKS_MAX: usize = 128;

/// The next block of a pass. Tasks that fill the same layer share it, and hold its lock while they
/// work on one chunk.
type PassCursor = tokio::sync::Mutex<u64>;

/// What the hydrate tasks of an instance share.
#[derive(Debug)]
pub(super) struct Hydrations {
    repositories: Repositories,
    parents: Arc<ParentCache>,
    /// The passes in progress, by layer and by the MDS's salvage counter. The tasks of all clones
    /// of a lazily restored template share one pass over the template, and a salvage starts a new
    /// pass.
    passes: Mutex<HashMap<(LayerId, u64), Weak<PassCursor>>>,
    tasks: Semaphore,
    pub(super) pins: PinReleaser,
}

impl Hydrations {
    pub(super) fn new(repositories: Repositories) -> Self {
        Self {
            repositories,
            parents: Arc::default(),
            passes: Mutex::default(),
            tasks: Semaphore::new(TASKS_MAX),
            pins: PinReleaser::default(),
        }
    }

    /// Whether the instance should take another hydrate task.
    pub(super) fn has_room(&self) -> bool {
        self.tasks.available_permits() > 0
    }

    fn join_pass(&self, layer: &BackupLayer) -> Arc<PassCursor> {
        let mut passes = self.passes.lock();
        passes.retain(|_, pass| pass.strong_count() > 0);
        let known = passes.entry((layer.backup().layer, layer.salvages())).or_default();
        let pass = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&pass);
        pass
    }
}

/// A bitmap of the blocks that hold data.
struct DataBlocks(Vec<u64>);

impl DataBlocks {
    fn new(blocks: u64) -> Self {
        Self(vec![0; usize::try_from(blocks.div_ceil(64)).unwrap_or(usize::MAX)])
    }

    fn insert(&mut self, block: u64) {
        if let Some(word) = usize::try_from(block / 64).ok().and_then(|i| self.0.get_mut(i)) {
            *word |= 1 << (block % 64);
        }
    }

    fn contains(&self, block: u64) -> bool {
        let word = usize::try_from(block / 64).ok().and_then(|i| self.0.get(i));
        word.is_some_and(|word| word >> (block % 64) & 1 == 1)
    }
}

/// A layer that is being filled.
struct Hydrator<'a> {
    job: &'a Job<'a>,
    layer: &'a BackupLayer,
    source: &'a RepositoryBackup,
    data: DataBlocks,
    throttle: Throttle,
    reads: CongestionWindow,
    copy_ups: CongestionWindow,
    read_bytes: &'a AtomicU64,
    /// Whether a pause for lack of space was logged.
    has_paused: AtomicBool,
}

/// Runs the task, resuming an earlier owner's work.
pub(super) async fn make(job: &Job<'_>, task: &HydrateTask) -> Result<Value> {
    let shared = job.hydrations();
    let _counted = shared.tasks.acquire().await;
    let read_bytes = AtomicU64::new(0);
    while let Some(layer) = BackupLayer::next(job.cluster, LayerId(task.layer), &shared.parents)
        .await
        .map_err(|e| TaskFailure::call("ask which layers have backing backups", &e))?
    {
        let is_own = layer.backup().layer.0 == task.layer;
        let cursor = shared.join_pass(&layer);
        let source = shared.repositories.source(layer.backup());
        let source = source.map_err(|e| TaskFailure::Final(format!("{e} in this snapclone")))?;
        let mut backoff = Backoff::new(LAZY_RETRY_MIN, LAZY_RETRY_MAX);
        let passed = loop {
            job.regain_slot().await;
            let pass = async {
                Hydrator::new(job, task, &layer, &source, &read_bytes).await?.pass(&cursor).await
            };
            match Box::pin(pass).await {
                Err(PassError::Failed(TaskFailure::Outage(why))) => {
                    wait_out(job, &source, why, &mut backoff).await;
                }
                passed => break passed,
            }
        };
        drop(source);
        match passed {
            Ok(()) => {
                failpoint::hit("hydrate-pass");
                // Release the slot so that other tasks can run. Completing the layer only waits,
                // for several seconds, which is longer than it takes to copy a small clone.
                if is_own {
                    job.release_slot();
                }
                complete(job, task, &layer).await?;
            }
            // The layer is gone. Ask the MDS again which layers are left.
            Err(PassError::Gone) => tokio::time::sleep(rng::jitter(LAZY_RETRY_MAX)).await,
            Err(PassError::Failed(failure)) => return Err(failure),
        }
    }
    release_pins_if_cheap(job).await;
    Ok(json!({"volume": task.volume, "layer": task.layer, "read_bytes": read_bytes.into_inner()}))
}

/// Fetches a counter that changes whenever a salvage begins or ends. A salvage may lose pages, so a
/// pass over a layer is valid only if the counter has stayed the same.
pub(super) async fn salvages(job: &Job<'_>) -> Result<u64> {
    let request = m::ListBackupParentsRequest { after: u64::MAX, limit: 1 };
    let list = job.cluster.mds().list_backup_parents(request).await;
    Ok(list.map_err(|e| TaskFailure::call("ask for salvages", &e))?.salvages)
}

/// Marks the layer as complete once all replicas have its pages. Returns without doing so after a
/// new salvage, which may have lost pages that the pass had already checked.
async fn complete(job: &Job<'_>, task: &HydrateTask, layer: &BackupLayer) -> Result<()> {
    let volume = &task.volume;
    let request = m::CompleteBackupParentRequest {
        layer: layer.backup().layer.0,
        salvages: layer.salvages(),
    };
    let mut has_waited = false;
    while salvages(job).await? == request.salvages {
        job.lease.check().await?;
        match job.cluster.mds().complete_backup_parent(request).await {
            Ok(_) => {
                failpoint::hit("hydrate-completed");
                break;
            }
            Err(e) if e.kind == ogee_proto::MdsErrorKind::InUse => {
                // Give up the task's slot while waiting, because a replica may stay down for days
                // and backups must run meanwhile.
                job.release_slot();
                if !std::mem::replace(&mut has_waited, true) {
                    tracing::info!(target: "controlpath", volume, "a lazy restore waits for a replica");
                }
            }
            Err(e) => {
                return Err(TaskFailure::call(&format!("mark volume {volume} as complete"), &e));
            }
        }
        tokio::time::sleep(rng::jitter(LAZY_RETRY_MAX)).await;
    }
    Ok(())
}

/// Reads all leaves, verifies the Merkle root, and returns the blocks that hold data.
async fn proved(source: &RepositoryBackup) -> Result<DataBlocks, BackupError> {
    let mut data = DataBlocks::new(source.open().await?.1.blocks());
    let note = |leaf, blocks: &[BlockRef]| {
        for (block, _) in (first_block(leaf)..).zip(blocks).filter(|(_, at)| !at.is_zeros()) {
            data.insert(block);
        }
    };
    source.prove(note).await?;
    Ok(data)
}

/// Waits without a slot until the backup can be read again. Losing the lease cancels the loop.
async fn wait_out(job: &Job<'_>, source: &RepositoryBackup, why: String, backoff: &mut Backoff) {
    tracing::warn!(target: "controlpath", error = why, "cannot read a backup; its hydrator waits");
    job.release_slot();
    job.lease.wait_for(format!("backup {}: {why}", source.id()));
    backoff.wait().await;
    while source.probe().await.is_err_and(|e| e.kind == BackupErrorKind::Unavailable) {
        backoff.wait().await;
    }
    job.lease.wait_for(String::new());
}

/// Classifies a failed read as damage, which is marked and fails the task, or as an outage.
async fn judged<T>(
    job: &Job<'_>,
    source: &RepositoryBackup,
    answer: Result<T, BackupError>,
) -> Result<T> {
    match answer {
        Err(e) if e.kind == BackupErrorKind::Damaged => {
            source.mark_damaged(job.cluster.mds(), job.repository).await;
            Err(TaskFailure::Final(format!(
                "backup {} is damaged: {}; the volume cannot read those parts, so restore another \
                 backup under a new name (see: ogee backup ls)",
                source.id(),
                chain(&e)
            )))
        }
        answer => answer.map_err(|e| TaskFailure::Outage(chain(&e))),
    }
}

/// Why a pass ended early.
enum PassError {
    /// The layer is gone.
    Gone,
    Failed(TaskFailure),
}

impl From<IoError> for PassError {
    fn from(error: IoError) -> Self {
        match error.kind {
            IoErrorKind::Closed | IoErrorKind::Gone => Self::Gone,
            // Retry if the cluster is unreachable.
            IoErrorKind::TimedOut => Self::Failed(TaskFailure::Passing(chain(&error))),
            _ => Self::Failed(TaskFailure::Final(chain(&error))),
        }
    }
}

impl From<TaskFailure> for PassError {
    fn from(failure: TaskFailure) -> Self {
        Self::Failed(failure)
    }
}

impl<'a> Hydrator<'a> {
    /// Opens the layer's backup, and verifies its Merkle root.
    async fn new(
        job: &'a Job<'a>,
        task: &HydrateTask,
        layer: &'a BackupLayer,
        source: &'a RepositoryBackup,
        read_bytes: &'a AtomicU64,
    ) -> Result<Self> {
        let data = judged(job, source, proved(source).await).await?;
        failpoint::hit("hydrate-proved");
        Ok(Self {
            job,
            layer,
            source,
            data,
            throttle: Throttle::new(task.throttle),
            reads: CongestionWindow::new(),
            copy_ups: CongestionWindow::new(),
            read_bytes,
            has_paused: AtomicBool::new(false),
        })
    }

    /// Checks every block, and copies up what is missing. Takes turns with other users of `cursor`.
    async fn pass(&self, cursor: &PassCursor) -> Result<(), PassError> {
        let backup = self.layer.backup();
        let mut done_bytes = 0;
        while done_bytes < backup.size_bytes {
            let mut next = cursor.lock().await;
            // Fetch the blocks that a boot needs first, but not for a clone. A clone does not store
            // pages that equal its parent's, so the main pass would find them missing and fetch the
            // same blocks again.
            if *next == 0 && !self.layer.has_parent() {
                self.fill_profile().await;
            }
            if done_bytes == 0 {
                self.job.lease.begin(backup.size_bytes);
            }
            if *next < backup.blocks() {
                self.neighbours_at_last(*next).await?;
                *next = self.layer.neighbours(*next).end;
            }
            let end = backup.block_start(*next).min(backup.size_bytes);
            self.job.lease.advance(end - done_bytes);
            done_bytes = end;
        }
        Ok(())
    }

    /// Copies the blocks that the boot profile lists into the layer, without checking whether it
    /// already has them. Errors are ignored, because the main pass covers every block.
    async fn fill_profile(&self) {
        let backup = self.layer.backup();
        let mut blocks = self.source.profile().await.unwrap_or_else(|e| {
            tracing::warn!(target: "controlpath", layer = backup.layer.0, error = chain(&e), "a boot profile is not used");
            vec![]
        });
        blocks.retain(|block| self.data.contains(*block));
        self.job.lease.begin(backup.size_bytes);
        let fills = stream::iter(blocks).map(|block| self.fill(block));
        let mut filled = fills.buffered(HYDRATE_BLOCKS_PARALLEL);
        while let Some(Ok(())) = filled.next().await {
            self.job.lease.advance(backup.block_bytes.into());
        }
    }

    /// Calls [`Self::neighbours`], and retries transient failures for as long as this instance owns
    /// the task.
    async fn neighbours_at_last(&self, block: u64) -> Result<(), PassError> {
        loop {
            match self.neighbours(block).await {
                Err(PassError::Failed(TaskFailure::Passing(why))) => {
                    tracing::warn!(target: "controlpath", layer = self.layer.backup().layer.0, block, why, "a hydrator waits");
                }
                done => return done,
            }
            tokio::time::sleep(rng::jitter(LAZY_RETRY_MAX)).await;
        }
    }

    /// Copies up the missing blocks among `block` and its neighbours.
    async fn neighbours(&self, block: u64) -> Result<(), PassError> {
        let data = &self.data;
        let holds_data = |block| data.contains(block);
        let missing = self.layer.missing_blocks(block, &holds_data).await?;
        let fills = stream::iter(missing).map(|block| self.fill(block));
        fills.buffer_unordered(HYDRATE_BLOCKS_PARALLEL).try_collect().await
    }

    /// Fetches a block and copies it up, unless the layer inherits it.
    async fn fill(&self, block: u64) -> Result<(), PassError> {
        let digest = judged(self.job, self.source, self.source.digest(block).await).await?;
        let Some(different) = self.layer.compare(block, digest, self.source).await? else {
            return Ok(());
        };
        let content = if digest.is_some() { self.fetch(block).await? } else { None };
        self.copy_up(&different, content).await
    }

    async fn fetch(&self, block: u64) -> Result<Option<Bytes>> {
        let len = self.layer.backup().block_len(block) as u64;
        self.throttle.pass(len).await;
        let reading = self.reads.begin().await;
        let read = judged(self.job, self.source, self.source.read(block, Urgency::default()).await);
        let Some(read) = read.await? else { return Ok(None) };
        self.read_bytes.fetch_add(len, Ordering::Relaxed);
        reading.end(read.stored_bytes).await;
        Ok(Some(read.content.into()))
    }

    /// Copies up a block. Waits for free space instead of failing, because the volume depends on
    /// this task.
    async fn copy_up(
        &self,
        block: &DifferentBlock,
        content: Option<Bytes>,
    ) -> Result<(), PassError> {
        loop {
            let in_flight = self.copy_ups.begin().await;
            match self.layer.copy_up(block, content.clone()).await {
                Ok(sent_bytes) => {
                    in_flight.end(sent_bytes).await;
                    return Ok(());
                }
                // End the measurement now, so that the pause does not count as latency.
                Err(error) if error.kind == IoErrorKind::NoSpace => drop(in_flight),
                Err(error) => return Err(error.into()),
            }
            if !self.has_paused.swap(true, Ordering::Relaxed) {
                tracing::warn!(target: "controlpath", layer = self.layer.backup().layer.0,
                    "the pool is low on space; a lazy restore pauses (see: ogee trash ls)");
            }
            tokio::time::sleep(LAZY_RETRY_MAX).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_blocks_are_kept_one_by_one() {
        let mut data = DataBlocks::new(130);
        [0, 63, 64, 129].into_iter().for_each(|block| data.insert(block));
        data.insert(1 << 40);
        let all: Vec<u64> = (0..200).filter(|block| data.contains(*block)).collect();
        assert_eq!(all, [0, 63, 64, 129]);
    }
}
