//! Repeats the layer tasks that a copyset may have lost because it continued from a survivor or
//! from older copies. See `docs/internals/salvage.md`.
//!
//! The copyset refuses clients meanwhile.
//!
//! Invariants: every step is idempotent. All flattens run before any merge or deletion, which could
//! remove their source pages.

use super::control::{Control, LayerWork};
use crate::daemon::layers::copying::CopyOutcome;
use crate::daemon::replicas::copysets::HostedReplica;
use crate::store::ChunkKey;
use ogee_common::id::{ChunkIndex, CopysetId, LayerId, Term, VolumeSeq};
use ogee_proto::data::{Command, DropVersionHeader, NOBODY_READS};
use ogee_proto::mds;
use std::sync::Arc;

impl Control {
    /// Starts the salvage of a copyset that is led here, unless it runs already.
    pub(super) fn start_salvage(self: &Arc<Self>, order: &mds::Salvage) {
        let Some(hosted) = self.copysets.get(CopysetId(order.copyset)) else { return };
        let task = order.task;
        // A replica with an id below `successor` belongs to the old Raft group that the salvage
        // replaces, so it must not run the task.
        if hosted.replica.0 >= order.successor && self.begin_task(&hosted, task) {
            let this = self.clone();
            tokio::spawn(async move {
                let done = this.salvage(&hosted, task).await;
                let outcome = done.map_or(CopyOutcome::Broken, |()| CopyOutcome::Done);
                this.end_task(&hosted, task, outcome);
            });
        }
    }

    /// Runs a salvage. Returns `None` if it was interrupted, and the next heartbeat then starts it
    /// again.
    async fn salvage(&self, hosted: &HostedReplica, task: u64) -> Option<()> {
        let term = hosted.group.read_barrier().await.ok()?;
        let copyset = hosted.copyset;
        let mut all = self.salvage_tasks(copyset).await?;
        all.filled.retain(|filled| !hosted.store.state().layers.was_filled(LayerId(filled.origin)));
        all.tasks.retain_mut(|task| stop_at_origin(task, &all.filled));
        let mut merges = vec![];
        for order in &all.tasks {
            let layer = LayerId(order.layer);
            if hosted.store.state().layers.is_gone(layer) {
                continue;
            }
            match LayerWork::of(order)? {
                LayerWork::Merge(merge) => merges.push(merge),
                work => {
                    (self.execute(hosted, task, work).await == CopyOutcome::Done).then_some(())?
                }
            }
        }
        mark_unfilled(hosted, term, &all.filled).await?;
        ogee_common::failpoint::hit_with("salvage", &format_args!("fenced"));
        for span in &all.deleted {
            let entry = Command::DropLayers(LayerId(span.first)..=LayerId(span.last));
            hosted.group.propose(entry.encode(), Some(term)).await.ok()?;
        }
        // Skip the merges that are already done, because merges queue behind those of other
        // copysets.
        for merge in merges {
            if is_done(hosted, &merge).await {
                continue;
            }
            let merge = LayerWork::Merge(merge);
            (self.execute(hosted, task, merge).await == CopyOutcome::Done).then_some(())?;
        }
        tracing::info!(%copyset, "the copyset is salvaged");
        Some(())
    }

    /// Fetches all salvage tasks of a copyset from the MDS, page by page.
    async fn salvage_tasks(&self, copyset: CopysetId) -> Option<mds::SalvageTasks> {
        let mut all = mds::SalvageTasks::default();
        let mut request = mds::SalvageTasksRequest { copyset: copyset.0, after_layer: 0 };
        loop {
            let page = self
                .mds
                .call(&request, |mut mds, r| async move { mds.list_salvage_tasks(r).await });
            let failed = |status: tonic::Status| tracing::warn!(%copyset, %status, "list salvage tasks; will retry");
            let page = page.await.map_err(failed).ok()?;
            all.tasks.extend(page.tasks);
            all.filled.extend(page.filled);
            all.deleted.extend(page.deleted);
            if page.next_after_layer == 0 {
                return Some(all);
            }
            request.after_layer = page.next_after_layer;
        }
    }
}

/// Removes from a flatten's ancestry everything beyond a restored clone that may have lost pages.
/// Otherwise the flatten would fill the lost pages with the parent's data, which is wrong for them.
/// Returns whether the task still has anything to do.
fn stop_at_origin(task: &mut mds::LayerTask, unfilled: &[mds::FilledLayer]) -> bool {
    let Some(mds::layer_task::Kind::Flatten(flatten)) = &mut task.kind else { return true };
    let Some(filled) = unfilled.iter().find(|filled| filled.layer == task.layer) else {
        return true;
    };
    if let Some(at) = flatten.chain.iter().position(|parent| parent.layer == filled.origin) {
        flatten.chain.truncate(at + 1);
    }
    filled.origin != task.layer
}

/// Marks the missing pages of restored and imported layers as lost, if the copyset has lost the
/// entry that recorded the end of the restore or import. Otherwise those pages would silently read
/// as zeros. This must run after the flattens, and before the origin layers are deleted.
async fn mark_unfilled(
    hosted: &HostedReplica,
    term: Term,
    layers: &[mds::FilledLayer],
) -> Option<()> {
    for filled in layers {
        for chunk in &filled.chunks {
            let at = ChunkKey { layer: LayerId(filled.layer), chunk: ChunkIndex(*chunk) };
            let lost = hosted.store.unfilled(at, VolumeSeq(filled.needed), filled.size_bytes);
            if let Some(lost) = lost.await.ok()? {
                hosted.group.propose(Command::MarkLost(lost).encode(), Some(term)).await.ok()?;
            }
        }
    }
    // Mark the origins as filled only at the end. Several layers may share an origin, and an
    // interrupted salvage must process all of them again.
    for filled in layers {
        let entry = Command::MarkFilled(LayerId(filled.origin));
        hosted.group.propose(entry.encode(), Some(term)).await.ok()?;
    }
    Some(())
}

async fn is_done(hosted: &HostedReplica, merge: &DropVersionHeader) -> bool {
    let store = &hosted.store;
    let is_empty = if merge.next == NOBODY_READS {
        store.unread_behind(merge).await.is_empty()
    } else {
        store.merges(merge).await.is_empty()
    };
    is_empty && store.is_merged(merge)
}
