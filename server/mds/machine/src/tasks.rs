//! Layer tasks: work that every copyset of a layer must do once, in its own state machine.
//!
//! Heartbeat replies send a task to the copyset leaders until they report it done. Reports may be
//! duplicated or late. Invariants:
//! - A task takes effect exactly once: when its last copyset finishes, or at once if it has none.
//! - A copyset gets the tasks of one layer in id order, so a seal precedes a merge or deletion.
//! - But seals, which guests wait for, and deletions do not wait for slow merges. A flatten takes
//!   even longer; it runs alongside the other tasks and yields to them.
//!
//! **INV: each copyset deletes a layer before anything that the layer reads through.** A deletion
//! releases the parent at once, so the parent's versions may be merged or deleted too. Readers of
//! the layer are refused only once it is gone; until then they would read zeros in place of the
//! parent's data. A parent is older than its children, so merges and deletions wait for earlier
//! deletions of younger layers.

use super::row::{
    Counter, LayerRow, SalvageRow, SegmentRow, SnapshotRow, SnapshotState, TaskEffect, TaskKind,
    TaskRow, TaskTodoRow,
};
use super::{Step, Tx, flatten, layers, snapshots};
use ogee_common::id::{CopysetId, LayerId};
use std::collections::BTreeSet;

/// Maximum tasks scanned per copyset and heartbeat.
const TASKS_PER_COPYSET_MAX: usize = 512;

/// Creates a task. Without copysets it takes effect immediately, and this returns `None`.
pub fn create(
    tx: &mut Tx<'_>,
    layer: LayerId,
    kind: TaskKind,
    effect: TaskEffect,
    copysets: &BTreeSet<CopysetId>,
) -> Step<Option<u64>> {
    let remaining = u32::try_from(copysets.len()).expect("copyset ids have 32 bits");
    let row = TaskRow { layer, kind, effect, remaining };
    if copysets.is_empty() {
        finish(tx, None, &row)?;
        return Ok(None);
    }
    let id = tx.next_id(Counter::Task)?;
    for copyset in copysets {
        tx.put(&(*copyset, id), &TaskTodoRow);
    }
    tx.put(&id, &row);
    Ok(Some(id))
}

/// Records that a copyset finished a task. Ignores stale reports.
pub fn done(tx: &mut Tx<'_>, id: u64, copyset: CopysetId) -> Step<()> {
    if !tx.has::<TaskTodoRow>(&(copyset, id))? {
        return Ok(());
    }
    tx.delete::<TaskTodoRow>(&(copyset, id));
    let mut row: TaskRow = tx.expect(&id)?;
    row.remaining -= 1;
    if row.remaining > 0 {
        tx.put(&id, &row);
        return Ok(());
    }
    tx.delete::<TaskRow>(&id);
    finish(tx, Some(id), &row)
}

fn finish(tx: &mut Tx<'_>, id: Option<u64>, task: &TaskRow) -> Step<()> {
    match task.effect {
        TaskEffect::None | TaskEffect::ReadersRefused => Ok(()),
        TaskEffect::LayerGone => layers::forget(tx, task.layer),
        TaskEffect::Flattened => flatten::finish(tx, task.layer),
        TaskEffect::SegmentOpen(index) => {
            if let Some(mut row) = tx.get::<SegmentRow>(&(task.layer, index))? {
                row.sealing = None;
                tx.put(&(task.layer, index), &row);
            }
            Ok(())
        }
        TaskEffect::SnapshotReady(snapshot) => {
            if let (Some(_), Some(mut layer)) = (id, tx.get::<LayerRow>(&task.layer)?) {
                layer.seals -= 1;
                tx.put(&task.layer, &layer);
            }
            if let Some(mut row) = tx.get::<SnapshotRow>(&snapshot)?
                && id.is_none_or(|id| row.state == SnapshotState::Sealing(id))
            {
                row.state = SnapshotState::Ready;
                snapshots::put(tx, snapshot, &row)?;
            }
            Ok(())
        }
    }
}

/// The tasks that a copyset may run now: all seals and flattens, and each layer's oldest merge and
/// its deletion once no earlier seal of that layer is pending. A fence counts as a seal.
pub fn of_copyset(tx: &Tx<'_>, copyset: CopysetId) -> Step<Vec<(u64, TaskRow)>> {
    if tx.has::<SalvageRow>(&copyset)? {
        // It has to repeat earlier tasks first.
        return Ok(vec![]);
    }
    let mut sealed = BTreeSet::new();
    let mut merged = BTreeSet::new();
    // The youngest layer with a deletion earlier in the queue.
    let mut youngest = LayerId(0);
    let mut tasks = vec![];
    for ((_, id), TaskTodoRow) in tx.scan::<TaskTodoRow>(&copyset, None, TASKS_PER_COPYSET_MAX)? {
        let row: TaskRow = tx.expect(&id)?;
        let is_due = match row.kind {
            TaskKind::Flatten { .. } | TaskKind::MarkFilled => true,
            TaskKind::Seal(_) | TaskKind::Fence(_) => {
                sealed.insert(row.layer);
                true
            }
            TaskKind::DropVersion { .. } => {
                youngest <= row.layer && !sealed.contains(&row.layer) && merged.insert(row.layer)
            }
            TaskKind::DropLayer => {
                let is_due = youngest <= row.layer && !sealed.contains(&row.layer);
                youngest = youngest.max(row.layer);
                is_due
            }
        };
        if is_due {
            tasks.push((id, row));
        }
    }
    Ok(tasks)
}
