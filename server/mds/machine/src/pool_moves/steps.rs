//! Decides what the worker of a pool move copies next: each snapshot, oldest first, and finally the
//! head.
//!
//! The target gets a layer for each layer of the volume, which preserves the branches that
//! rollbacks have created. Invariants:
//! - The target's head differs from the base snapshot only in pages that the next step will write.
//! - A worker writes only after it has presented the task's fence together with its attach epoch,
//!   and every copyset rejects earlier attaches. A worker that was replaced therefore cannot
//!   overwrite the data of a later step.

use crate::attach::taking;
use crate::layers::filling;
use crate::layers::rows::{LayerRow, ParentRef};
use crate::outcome::CommandOutcome;
use crate::pool_moves::cleanup::{empty_head, pin, unpin};
use crate::pool_moves::failure::fail;
use crate::pool_moves::hydration::{Hydration, hydration};
use crate::pool_moves::rows::{PoolMoveRow, SnapshotCopyRow};
use crate::pool_moves::switch::WORKER_EPOCH_MAX;
use crate::pool_moves::templates::Foundation;
use crate::pool_moves::{held, progress, templates};
use crate::service_tasks::ServiceTaskHolder;
use crate::service_tasks::commands::Requester;
use crate::service_tasks::rows::ServiceTaskKeyRow;
use crate::snapshots::clones;
use crate::snapshots::commands::NewSnapshot;
use crate::snapshots::rows::{Consistency, SnapshotNameRow, SnapshotRow, SnapshotState};
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::{Step, attach, layers, service_tasks, snapshots};
use ogee_common::id::{AttachEpoch, VolumeId, VolumeSnapshotId};
use ogee_common::sim;
use ogee_common::sim::InjectedBug;
use ogee_proto::Work;
use ogee_proto::mds::{HydrateTask, MoveTask};
use serde::{Deserialize, Serialize};

/// A worker's progress report, which it sends while it has no write in flight. Idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advance {
    pub holder: ServiceTaskHolder,
    /// The epoch of the worker's attach of the target. The move advances only if that attach is
    /// current.
    pub epoch: AttachEpoch,
    /// The snapshot that the worker has finished copying.
    pub copied: Option<VolumeSnapshotId>,
    /// A new hidden snapshot, to copy if only the head is left.
    pub catch_up: Option<VolumeSnapshotId>,
    /// Whether to mark the target's layers as filled, if only the head is left to copy.
    pub mark_filled: bool,
}

pub(super) fn advance(tx: &mut Tx<'_>, report: &Advance, now_unix_ms: u64) -> Step {
    let (volume, mut row) = held(tx, report.holder)?;
    if report.epoch.0 > WORKER_EPOCH_MAX.0 / 2 {
        fail(tx, &row, "it was interrupted too often; start the move again", now_unix_ms)?;
    } else if progress::is_attached(tx, &row, report.epoch)? {
        fence_earlier_workers(tx, row.target)?;
        if let Some(template) = row.template {
            finish_template(tx, &mut row, template, report.copied, now_unix_ms)?;
            tx.put(&volume, &row);
        } else if let Some(copied) = row.copying.take_if(|id| Some(*id) == report.copied) {
            keep_copy(tx, row.target, copied, now_unix_ms)?;
            unpin(tx, row.base.replace(copied))?;
            row.last = copied;
            tx.put(&volume, &row);
        }
        let catch_up = report.catch_up.filter(|id| *id > row.last);
        if row.copying.is_none()
            && let Some(next) = progress::pending(tx, volume, &row)?.pop_first().or(catch_up)
            && let Some(snapshot) = tx.get::<SnapshotRow>(&next)?
            // Wait for an unconfirmed snapshot, because dropping its group would remove it even if
            // it is pinned.
            && snapshot.state != SnapshotState::Confirming
        {
            pin(tx, next)?;
            row.copying = Some(next);
            prepare_target(tx, &mut row, &snapshot)?;
            tx.put(&volume, &row);
        }
        if report.mark_filled && progress::is_only_head_left(tx, volume, &row)? {
            for (layer, size_bytes) in progress::unmarked_layers(tx, row.target)? {
                filling::mark(tx, layer, size_bytes)?;
            }
        }
        hydrate_source(tx, &row, now_unix_ms)?;
    }
    Ok(CommandOutcome::Done)
}

/// Starts a hydrate task if the snapshot being copied still depends on a backup. A move's worker
/// cannot read backups, and the restore's own hydrate task may have ended or never existed. The
/// move creates one task for each lazily restored layer, and fails if that task ends without
/// hydrating the layer.
fn hydrate_source(tx: &mut Tx<'_>, row: &PoolMoveRow, now_unix_ms: u64) -> Step<()> {
    let Some(Hydration { layer, repository, key }) = hydration(tx, row)? else { return Ok(()) };
    if let Some(ServiceTaskKeyRow(task)) = tx.get(&key)? {
        if !service_tasks::find(tx, task)?.state.is_open() {
            let why = format!(
                "the volume or a snapshot of it still depends on a backup, and task {} has not \
                 hydrated it; start the move again",
                task.0
            );
            fail(tx, row, &why, now_unix_ms)?;
        }
    } else if let Work::Move(MoveTask { volume, throttle, .. }) =
        service_tasks::find(tx, row.task)?.work
    {
        let work = Work::Hydrate(HydrateTask { volume, layer: layer.0, throttle });
        let requester = Requester { key: Some(key), tenant: None };
        service_tasks::commands::create(tx, &work, vec![], &repository, requester, now_unix_ms)?;
    }
    Ok(())
}

/// Fences the target's head against earlier workers, if one may still write. The current worker
/// waits for this fence, so no snapshot of the layer needs a seal, during or after the move.
fn fence_earlier_workers(tx: &mut Tx<'_>, target: VolumeId) -> Step<()> {
    let row: VolumeRow = tx.expect(&target)?;
    let head: LayerRow = tx.expect(&row.layer)?;
    if head.unclean {
        tx.put(&row.layer, &LayerRow { unclean: false, ..head });
        taking::fence_older(tx, &row)?;
    }
    Ok(())
}

/// Snapshots the target and records the result as the copy of `original`, unless `original` does
/// not have to exist after the move.
fn keep_copy(
    tx: &mut Tx<'_>,
    target: VolumeId,
    original: VolumeSnapshotId,
    now_unix_ms: u64,
) -> Step<()> {
    if !progress::moves_along(tx, original)? {
        return Ok(());
    }
    let copy = snapshot_target(tx, target, now_unix_ms)?;
    tx.put(&original, &SnapshotCopyRow(copy));
    pin(tx, copy)
}

/// Takes a hidden snapshot of the target, which ends the worker's attach.
fn snapshot_target(tx: &mut Tx<'_>, target: VolumeId, now_unix_ms: u64) -> Step<VolumeSnapshotId> {
    let row = VolumeRow { attached: None, ..tx.expect(&target)? };
    tx.put(&target, &row);
    let expected = attach::expected(tx, &row)?;
    let consistency = Consistency::Detached;
    let new = NewSnapshot { volume: target, name: None, expected, consistency, now_unix_ms };
    let copy = snapshots::commands::begin(tx, &new)?;
    tx.put(&row.layer, &copy.layer);
    tx.put(&copy.id, &copy.row);
    Ok(copy.id)
}

/// Continues with the volume's own snapshot once its template is copied, or has been deleted.
fn finish_template(
    tx: &mut Tx<'_>,
    row: &mut PoolMoveRow,
    template: ParentRef,
    copied: Option<VolumeSnapshotId>,
    now_unix_ms: u64,
) -> Step<()> {
    let parent = match templates::snapshot_at(tx, template)? {
        Some((id, _)) if Some(id) != copied => return Ok(()),
        Some((_, original)) => {
            let copy = snapshot_target(tx, row.target, now_unix_ms)?;
            Some(templates::publish(tx, &original, copy)?)
        }
        // The template has been deleted, because a flatten has removed the volume's dependency on
        // it.
        None => None,
    };
    row.template = None;
    replace_head(tx, row.target, parent.as_ref())?;
    let copying = row.copying.expect("a template is copied on behalf of a snapshot");
    let size_bytes = tx.expect::<SnapshotRow>(&copying)?.size_bytes;
    resize_target(tx, row.target, size_bytes)
}

/// Gives the target a new head on `parent`, or an empty one.
fn replace_head(tx: &mut Tx<'_>, target: VolumeId, parent: Option<&SnapshotRow>) -> Step<()> {
    let old = match parent {
        Some(parent) => {
            let row = VolumeRow { attached: None, ..tx.expect(&target)? };
            clones::rebase_head(tx, (target, row), parent)?
        }
        None => empty_head(tx, target)?,
    };
    // While the target has no snapshots, make the new head its first layer, because users are shown
    // the first layer's parent as the volume's clone source.
    if !tx.has_under::<SnapshotNameRow>(&target)? {
        let row: VolumeRow = tx.expect(&target)?;
        tx.put(&target, &VolumeRow { first_layer: row.layer, ..row });
    }
    clones::leave_head(tx, old, false)
}

/// Gives the target the layer and the size for a copy of `snapshot`.
///
/// A layer of the target must never shrink. No copy reaches beyond the end of its snapshot, so the
/// old data there would remain, and would reappear when the volume grows. The volume's own layers
/// can shrink, because a mirror zeroes the end of a secondary after a rollback at the primary.
fn prepare_target(tx: &mut Tx<'_>, row: &mut PoolMoveRow, snapshot: &SnapshotRow) -> Step<()> {
    let target: VolumeRow = tx.expect(&row.target)?;
    let shrinks =
        snapshot.size_bytes < target.size_bytes && !sim::injected(InjectedBug::MoveShrinksLayer);
    let former_layer = row.layer.replace(snapshot.layer);
    if former_layer != Some(snapshot.layer) || shrinks {
        let earlier = progress::copied_before(tx, snapshot, row.target)?;
        let foundation = match (&earlier, layers::cloned_from(tx, snapshot.layer)?) {
            (Some((original, copy)), _) => {
                pin(tx, *original)?;
                Foundation { parent: Some(copy.clone()), template: None }
            }
            (None, Some(template)) => {
                templates::foundation(tx, template, snapshot.size_bytes, target.pool)?
            }
            (None, None) => Foundation::default(),
        };
        // Before the first step, the target's head is still empty.
        if former_layer.is_some() || foundation.parent.is_some() {
            replace_head(tx, row.target, foundation.parent.as_ref())?;
        }
        row.template = foundation.template;
        let former = std::mem::replace(&mut row.base, earlier.map(|(original, _)| original));
        unpin(tx, former.filter(|_| former != row.base))?;
    }
    let template = row.template.map(|at| templates::snapshot_at(tx, at)).transpose()?.flatten();
    resize_target(tx, row.target, template.map_or(snapshot.size_bytes, |(_, it)| it.size_bytes))
}

fn resize_target(tx: &mut Tx<'_>, id: VolumeId, size_bytes: u64) -> Step<()> {
    let mut target: VolumeRow = tx.expect(&id)?;
    if target.size_bytes != size_bytes {
        target.size_bytes = size_bytes;
        // End the attach, because a delayed duplicate of a report may cause this resize while the
        // worker is writing.
        taking::end_attach(tx, &mut target)?;
        tx.put(&id, &target);
    }
    Ok(())
}
