//! Background work: checkpoints so that the log can be purged, free space checks, and saving the
//! address book.
//!
//! Invariant: one copyset is checkpointed at a time, to avoid bursts of flushes.
//! [`super::schedule`] decides which are due.

use super::schedule::{CheckpointCandidate, DueCheckpoint, LogBudget, Schedule};
use crate::daemon::heartbeat::control::Control;
use crate::daemon::replicas::copysets::HostedReplica;
use crate::daemon::replicas::peers::save_peers;
use crate::store::SpaceState;
use ogee_common::limits::{METADATA_ROOM_BYTES, WAL_SEGMENT_BYTES};
use ogee_common::{clock, sim};
use ogee_disk::MetaStore;
use ogee_proto::data::release_idle_frames;
use ogee_raft::{RaftProcess, Wal, WalPressure};
use std::sync::Arc;
use std::time::Duration;

/// Interval of the maintenance loop.
const TICK: Duration = Duration::from_millis(250);
/// After this many ticks without log writes, copysets are checked only once per this many ticks.
/// Checking a thousand idle copysets costs 0.5 % of a core.
const QUIET_TICKS: u32 = 8;
/// Frame buffers that were not used for this many ticks are freed.
const BUFFER_TICKS: u64 = 4;

pub(crate) struct Maintenance {
    pub(crate) control: Arc<Control>,
    pub(crate) meta: Arc<dyn MetaStore>,
    pub(crate) wal: Wal,
    pub(crate) raft: Arc<RaftProcess>,
}

impl Maintenance {
    /// Runs until dropped.
    pub(crate) async fn run(self) {
        let mut schedule = Schedule::default();
        let mut saved = self.control.addresses.all();
        let mut budget =
            LogBudget::new(self.control.dir.usage().map_or(u64::MAX, |usage| usage.total_bytes));
        let mut written = 0;
        let mut quiet = 0u32;
        let mut began = clock::now();
        for tick in 0u64.. {
            // Count the tick from its start, so that long checkpoints run back to back and the
            // disk's load stays even.
            tokio::time::sleep_until(began + TICK).await;
            began = clock::now();
            if tick.is_multiple_of(BUFFER_TICKS) {
                release_idle_frames(ogee_disk::release_pages);
            }
            let space = self.log_space();
            let records = self.wal.stats().records;
            let is_quiet =
                std::mem::replace(&mut written, records) == records && space != SpaceState::Full;
            quiet = if is_quiet { quiet.wrapping_add(1) } else { 0 };
            // Delete spare log segments only while space is low, and keep them once the disk is
            // full. On a full disk, other files would take the freed space, and the log could not
            // get it back when it needs a new segment.
            let is_low = self.control.store.space_state() == SpaceState::Low;
            self.wal.set_returns_spares(is_low && quiet >= QUIET_TICKS);
            if quiet > QUIET_TICKS && !quiet.is_multiple_of(QUIET_TICKS) {
                continue;
            }
            let step = self.control.copysets.jobs.begin("checkpoints");
            self.end_failed_replicas().await;
            self.wal.set_plenty_of_space(budget.is_large() && space == SpaceState::Available);
            let log_bytes = budget.keep_bytes(&self.log_pressure(), space);
            self.wal.set_budget(log_bytes);
            let all_due = self.due(&mut schedule, log_bytes).await;
            step.succeed();
            for due in all_due {
                let Some(hosted) = self.control.copysets.get(due.copyset) else { continue };
                let applied = hosted.group.applied_index();
                if schedule.begin(&due, clock::now(), self.logged_bytes(), applied) {
                    self.watched_checkpoint(&hosted, &mut budget).await;
                }
                // After a tick's time, leave the less urgent checkpoints and compute a new
                // schedule, because a more urgent checkpoint may have become due. The next tick
                // begins at once.
                if due.can_wait() && began.elapsed() >= TICK {
                    quiet = 0;
                    break;
                }
            }
            let now = self.control.addresses.all();
            if now != saved {
                save_peers(&*self.meta, &now);
                saved = now;
            }
        }
    }

    async fn end_failed_replicas(&self) {
        for hosted in self.control.copysets.all() {
            hosted.end_if_failed().await;
        }
    }

    /// The free-space state as it affects the log, which cannot use the pool's free data blocks.
    fn log_space(&self) -> SpaceState {
        let free = self.control.dir.usage().map_or(u64::MAX, |usage| usage.free_bytes);
        let reserve = self.control.store.tuning.space_reserve_bytes;
        self.control.refresh_space().max(SpaceState::Available.next(free, reserve))
    }

    /// How full the log is. If the file system has no room for another segment, the log is reported
    /// as out of space one segment early, because a restart needs a free segment.
    fn log_pressure(&self) -> WalPressure {
        let mut log = self.wal.pressure();
        let free = self.control.dir.usage().map_or(u64::MAX, |usage| usage.free_bytes);
        let cannot_grow = log_free_bytes_min().is_some_and(|min| free < min + WAL_SEGMENT_BYTES);
        log.no_space |= cannot_grow && log.room_bytes < WAL_SEGMENT_BYTES * 3 / 2;
        log
    }

    /// Runs a checkpoint. That may take seconds, so meanwhile this keeps trimming the log and
    /// stopping failed replicas. It returns early if the replica stalls on a full disk.
    async fn watched_checkpoint(&self, hosted: &HostedReplica, budget: &mut LogBudget) {
        let _step = self.control.copysets.step("checkpoints", hosted.copyset);
        let watch = async {
            while !hosted.store.is_stalled() {
                tokio::time::sleep(TICK).await;
                self.raft.trim_log(budget.keep_bytes(&self.log_pressure(), self.log_space())).await;
                self.end_failed_replicas().await;
            }
        };
        tokio::select! {
            biased;
            () = watch => {}
            () = checkpoint(hosted) => {}
        }
    }

    /// Bytes written to the log since the process started. Bytes that bypassed it count too,
    /// because only a checkpoint frees the blocks that they replace.
    fn logged_bytes(&self) -> u64 {
        let log = self.wal.stats();
        log.bytes + log.bypassed_bytes
    }

    /// Trims the log to `log_bytes`, and returns the copysets that need a checkpoint now.
    async fn due(&self, schedule: &mut Schedule, log_bytes: u64) -> Vec<DueCheckpoint> {
        let held = self.raft.trim_log(log_bytes).await;
        let now = |hosted: &HostedReplica| CheckpointCandidate {
            copyset: hosted.copyset,
            applied: hosted.group.applied_index(),
            asks: hosted.store.checkpoint_due(),
            holds: held.contains(&u64::from(hosted.copyset.0)),
        };
        let copysets: Vec<_> = self.control.copysets.all().iter().map(now).collect();
        schedule.tick(clock::now(), self.logged_bytes(), &copysets)
    }
}

/// The space that the log must leave free for the metadata store. `None` in a simulation, whose
/// metadata store uses no disk space.
pub(crate) fn log_free_bytes_min() -> Option<u64> {
    (!sim::running()).then_some(METADATA_ROOM_BYTES)
}

/// Checkpoints a replica. A failure stops only that replica and shows in its state.
pub(crate) async fn checkpoint(hosted: &HostedReplica) {
    if let Err(error) = hosted.group.checkpoint().await {
        tracing::warn!(copyset = %hosted.copyset, %error, "checkpoint");
    }
}
