//! Copies a backup into a lazily restored volume until the volume no longer needs it (ADR 0016).
//!
//! ```text
//!   all leaves read, Merkle root proved ──> pass: profile's blocks, then all in order ──> a pass that found nothing missing ──> complete
//!                                            ^          │ something was missing, and was copied up
//!                                            └──────────┘
//! ```
//! Invariants:
//! - The layer is marked complete only after a full pass finds all pages of every data block
//!   present, for all current and future readers (`ogee_client::BackupLayer`).
//! - The layer itself is the only record of progress, so a later or concurrent owner can resume.
//! - The task waits for an unreachable repository or replica as long as it has the lease. Damage
//!   fails it.
//!
//! The volume may be attached, cloned, rolled back or deleted meanwhile; a layer that no longer
//! depends on a backup needs no work. Guests have priority: the hydrator backs off when latency
//! rises (`congestion.rs`), and a guest's client copies up the blocks it reads, and their
//! neighbours, itself.

use super::congestion::CongestionWindow;
use super::daemon::Job;
use super::failure::{Result, TaskFailure, chain};
use super::maintenance::release_pins;
use crate::export::first_block;
use crate::layout::BlockRef;
use crate::lazy::RepositoryBackup;
use crate::limits::HYDRATE_BLOCKS_PARALLEL;
use crate::run::is_zero;
use crate::throttle::Throttle;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::{
    BackupError, BackupErrorKind, BackupLayer, BackupParent, BackupSource, IoError, IoErrorKind,
    Urgency,
};
use ogee_common::backoff::Backoff;
use ogee_common::failpoint;
use ogee_common::limits::{LAZY_RETRY_MAX, LAZY_RETRY_MIN, PAGE_BYTES};
use ogee_common::rng;
use ogee_proto::mds::{self as m, HydrateTask};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The task fails after this many passes. In a healthy cluster the second finds nothing missing.
const PASSES_MAX: usize = 16;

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
    layer: BackupLayer,
    source: RepositoryBackup,
    data: DataBlocks,
    throttle: Throttle,
    reads: CongestionWindow,
    copy_ups: CongestionWindow,
    read_bytes: AtomicU64,
    /// Whether a pause for lack of space was logged.
    has_paused: AtomicBool,
}

/// Runs the task, resuming an earlier owner's work.
pub(super) async fn make(job: &Job<'_>, task: &HydrateTask) -> Result<Value> {
    let done = Box::pin(fill_layer(job, task)).await?;
    release_pins(job).await;
    Ok(done)
}

/// Fills the layer, unless it no longer depends on a backup.
async fn fill_layer(job: &Job<'_>, task: &HydrateTask) -> Result<Value> {
    let Some((identity, parent)) = backing_backup(job, task.layer).await? else {
        return Ok(result(task, 0));
    };
    let location = job.location_of(&parent.repository)?;
    let source = RepositoryBackup::new(location.clone(), parent.clone());
    let data = with_retries(|| proved(&source)).await?;
    failpoint::hit("hydrate-proved");
    let layer = BackupLayer::new(job.cluster, identity, parent);
    let throttle = Throttle::new(task.throttle);
    // The profile is only a hint, so continue without it.
    let wanted = source.profile().await.unwrap_or_else(|e| {
        tracing::warn!(target: "controlpath", layer = task.layer, error = chain(&e), "a boot profile is not used");
        vec![]
    });
    let reads = CongestionWindow::new();
    let copy_ups = CongestionWindow::new();
    let read_bytes = AtomicU64::new(0);
    let has_paused = AtomicBool::new(false);
    let filling =
        Hydrator { job, layer, source, data, throttle, reads, copy_ups, read_bytes, has_paused };
    let done = || Ok(result(task, filling.read_bytes.load(Ordering::Relaxed)));
    match filling.first(wanted).await {
        Err(PassError::Gone) => return Ok(result(task, 0)),
        Err(PassError::Failed(TaskFailure::Lost)) => return Err(TaskFailure::Lost),
        // The passes below cover any block that failed here.
        Err(PassError::Failed(_)) | Ok(()) => {}
    }
    for _ in 0..PASSES_MAX {
        let before = salvages(job).await?;
        let copied_up = match filling.pass().await {
            Err(PassError::Gone) => return done(),
            Err(PassError::Failed(failure)) => return Err(failure),
            Ok(copied_up) => copied_up,
        };
        failpoint::hit("hydrate-pass");
        if copied_up == 0 && complete(job, task, before).await? {
            failpoint::hit("hydrate-completed");
            return done();
        }
    }
    Err(TaskFailure::Final(format!(
        "pages of volume {} went missing again after they were copied up {PASSES_MAX} times",
        task.volume
    )))
}

/// A value that each salvage changes.
pub(super) async fn salvages(job: &Job<'_>) -> Result<u64> {
    let request = m::ListBackupParentsRequest { after: u64::MAX };
    let list = job.cluster.mds().list_backup_parents(request).await;
    Ok(list.map_err(|e| TaskFailure::call("ask for salvages", &e))?.salvages)
}

/// Marks the layer as complete once all replicas have its pages. Returns `false` after a new
/// salvage, which may have taken pages away behind the pass.
async fn complete(job: &Job<'_>, task: &HydrateTask, before: u64) -> Result<bool> {
    let volume = &task.volume;
    while salvages(job).await? == before {
        job.lease.check().await?;
        let request = m::CompleteBackupParentRequest { layer: task.layer, salvages: before };
        match job.cluster.mds().complete_backup_parent(request).await {
            Ok(_) => return Ok(true),
            // A replica may stay down for days, and backups must run meanwhile.
            Err(e) if e.kind == ogee_proto::MdsErrorKind::InUse => {
                if job.release_slot() {
                    tracing::info!(target: "controlpath", volume, "a lazy restore waits for a replica");
                }
            }
            Err(e) => {
                return Err(TaskFailure::call(&format!("mark volume {volume} as complete"), &e));
            }
        }
        tokio::time::sleep(rng::jitter(LAZY_RETRY_MAX)).await;
    }
    Ok(false)
}

fn result(task: &HydrateTask, read_bytes: u64) -> Value {
    json!({"volume": task.volume, "layer": task.layer, "read_bytes": read_bytes})
}

/// Returns the cluster id and the layer's parent backup, if it still has one.
async fn backing_backup(job: &Job<'_>, layer: u64) -> Result<Option<([u8; 16], BackupParent)>> {
    let request = m::ListBackupParentsRequest { after: layer.saturating_sub(1) };
    let list = job.cluster.mds().list_backup_parents(request).await;
    let list = list.map_err(|e| TaskFailure::call("ask which layers have backing backups", &e))?;
    let Some(message) = list.parents.first().filter(|parent| parent.layer == layer) else {
        return Ok(None);
    };
    let bad = |what: &str| {
        TaskFailure::Final(format!("the MDS reported layer {layer} with an invalid {what}"))
    };
    let identity = list.cluster.as_ref().try_into().map_err(|_| bad("cluster"))?;
    Ok(Some((identity, BackupParent::of(message).map_err(bad)?)))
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

/// Retries while the repository is unavailable. Losing the lease cancels the loop.
async fn with_retries<T, F: Future<Output = Result<T, BackupError>>>(
    ask: impl Fn() -> F,
) -> Result<T> {
    let mut backoff = Backoff::new(LAZY_RETRY_MIN, LAZY_RETRY_MAX);
    loop {
        match ask().await {
            Ok(answer) => return Ok(answer),
            Err(e) if e.kind == BackupErrorKind::Damaged => {
                return Err(TaskFailure::Final(chain(&e)));
            }
            Err(e) => {
                tracing::warn!(target: "controlpath", error = chain(&e), "cannot read a backup; its hydrator waits")
            }
        }
        backoff.wait().await;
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

impl Hydrator<'_> {
    /// Copies up `blocks` without checking whether they are already present.
    async fn first(&self, blocks: Vec<u64>) -> Result<(), PassError> {
        let wanted = blocks.into_iter().filter(|block| self.data.contains(*block));
        let filled =
            stream::iter(wanted).map(|block| self.fill(block)).buffered(HYDRATE_BLOCKS_PARALLEL);
        let parent = self.layer.parent();
        self.job.lease.begin(parent.size_bytes);
        filled.map_ok(|len| self.job.lease.advance(len)).try_collect().await
    }

    /// Checks every data block and copies up the missing ones. Returns how many it copied up.
    async fn pass(&self) -> Result<u64, PassError> {
        let parent = self.layer.parent();
        self.job.lease.begin(parent.size_bytes);
        let mut block = 0;
        let mut copied_up = 0;
        while block < parent.blocks() {
            copied_up += self.neighbours_at_last(block).await?;
            let end = self.layer.neighbours(block).end;
            let end_byte = parent.block_start(end).min(parent.size_bytes);
            self.job.lease.advance(end_byte - parent.block_start(block));
            block = end;
        }
        Ok(copied_up)
    }

    /// Retries transient failures. Losing the lease cancels the loop.
    async fn neighbours_at_last(&self, block: u64) -> Result<u64, PassError> {
        loop {
            match self.neighbours(block).await {
                Err(PassError::Failed(TaskFailure::Passing(why))) => {
                    tracing::warn!(target: "controlpath", layer = self.layer.parent().layer.0, block, why, "a hydrator waits");
                }
                done => return done,
            }
            tokio::time::sleep(rng::jitter(LAZY_RETRY_MAX)).await;
        }
    }

    /// Copies up the missing blocks among `block` and its neighbours.
    async fn neighbours(&self, block: u64) -> Result<u64, PassError> {
        if !self.layer.neighbours(block).any(|block| self.data.contains(block)) {
            return Ok(0);
        }
        let mut lacking = self.layer.missing_blocks(block).await?;
        lacking.retain(|block| self.data.contains(*block));
        let count = lacking.len() as u64;
        let fills = stream::iter(lacking).map(|block| self.fill(block));
        fills.buffer_unordered(HYDRATE_BLOCKS_PARALLEL).map_ok(drop).try_collect::<()>().await?;
        Ok(count)
    }

    /// Copies up a block, and returns its length.
    async fn fill(&self, block: u64) -> Result<u64, PassError> {
        let len = self.layer.parent().block_len(block) as u64;
        self.throttle.pass(len).await;
        let reading = self.reads.begin().await;
        let read = with_retries(|| self.source.read(block, Urgency::default()));
        // The block should hold data. If it is all zeros anyway, there is nothing to copy up.
        if let Some(read) = read.await.map_err(PassError::Failed)? {
            self.read_bytes.fetch_add(len, Ordering::Relaxed);
            reading.end(read.stored_bytes).await;
            let content = Bytes::from(read.content);
            let pages = content.chunks(PAGE_BYTES as usize);
            let sent_bytes = pages.filter(|page| !is_zero(page)).map(<[u8]>::len).sum();
            let mut in_flight = self.copy_ups.begin().await;
            // The volume needs this task, so it outwaits a lack of space.
            while let Err(error) = self.layer.copy_up(block, &content).await {
                if error.kind != IoErrorKind::NoSpace {
                    return Err(error.into());
                }
                if !self.has_paused.swap(true, Ordering::Relaxed) {
                    tracing::warn!(target: "controlpath", layer = self.layer.parent().layer.0,
                        "the pool is low on space; a lazy restore pauses (see: ogee trash ls)");
                }
                // The pause must not count as the time that the block took.
                drop(in_flight);
                tokio::time::sleep(LAZY_RETRY_MAX).await;
                in_flight = self.copy_ups.begin().await;
            }
            in_flight.end(sent_bytes).await;
        }
        Ok(len)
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
