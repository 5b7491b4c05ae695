//! Layer tasks: work that every copyset of a layer must do once, in its own state machine.
//!
//! Heartbeat replies send a task to the copyset leaders until they report it done. Reports may be
//! duplicated or late. Invariants:
//! - A task takes effect exactly once: when its last copyset finishes, or at once if it has none.
//! - A copyset gets the tasks of one layer in id order, so a seal precedes a merge or deletion.
//! - But seals, which guests wait for, and deletions do not wait for slow merges. A flatten takes
//!   even longer; it runs alongside the other tasks and yields to them.
//!
//! **INV: each copyset deletes a layer before anything that the layer reads through.** In the
//! metadata, a deletion releases the parent at once, so the parent's versions may be merged or
//! deleted too. But a copyset refuses readers of the layer only once it has deleted the layer. If
//! the parent went first, they would read zeros in place of its data. A parent is older than its
//! children, so merges and deletions wait for earlier deletions of younger layers.

use crate::Step;
use crate::layers::gc;
use crate::layers::rows::{LayerRow, TaskKind, TaskRow, TaskTodoRow};
use crate::placement::rows::SalvageRow;
use crate::tx::Tx;
use ogee_common::id::{CopysetId, LayerId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum tasks scanned per copyset and heartbeat.
const TASKS_PER_COPYSET_MAX: usize = 512;
/// Maximum tasks scanned per heartbeat to find seals and fences beyond the per-copyset limit. It is
/// large because thousands of busy mirrors may each have a few merges waiting.
const TASKS_PER_HEARTBEAT_MAX: usize = 65_536;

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
    gc::finish_task(tx, Some(id), &row)
}

/// The tasks that a copyset may run now: all seals and flattens, and each layer's oldest merge and
/// its deletion once no earlier seal of that layer is pending. A fence counts as a seal. Returns a
/// limited number of tasks, and none while the copyset is being salvaged.
pub fn of_copyset(tx: &Tx<'_>, copyset: CopysetId) -> Step<Vec<(u64, TaskRow)>> {
    of_copyset_with(tx, copyset, &mut UrgentTasks::default())
}

/// A cache of the pending seals and fences, which guests may be waiting for. They are looked up
/// only if a copyset's task queue is too long to scan, and then once for all copysets of a
/// transaction.
#[derive(Debug, Default)]
pub struct UrgentTasks(Option<Vec<(u64, TaskRow)>>);

impl UrgentTasks {
    fn after(&mut self, tx: &Tx<'_>, copyset: CopysetId, last: u64) -> Step<Vec<(u64, TaskRow)>> {
        if self.0.is_none() {
            let mut all = tx.scan::<TaskRow>(&(), None, TASKS_PER_HEARTBEAT_MAX)?;
            all.retain(|(_, row)| matches!(row.kind, TaskKind::Seal(_) | TaskKind::Fence(_)));
            self.0 = Some(all);
        }
        let mut tasks = vec![];
        for (id, row) in self.0.iter().flatten().filter(|(id, _)| *id > last) {
            if tasks.len() == TASKS_PER_COPYSET_MAX {
                break;
            }
            if tx.has::<TaskTodoRow>(&(copyset, *id))? {
                tasks.push((*id, row.clone()));
            }
        }
        Ok(tasks)
    }
}

/// Like [`of_copyset`], for a caller that asks about many copysets.
pub fn of_copyset_with(
    tx: &Tx<'_>,
    copyset: CopysetId,
    urgent: &mut UrgentTasks,
) -> Step<Vec<(u64, TaskRow)>> {
    if tx.has::<SalvageRow>(&copyset)? {
        // Send no new tasks to a copyset that is being salvaged. It may have lost the effects of
        // earlier tasks, and must repeat those first.
        return Ok(vec![]);
    }
    let mut sealed = BTreeSet::new();
    let mut merged = BTreeSet::new();
    // The highest id among the layers whose deletion comes earlier in the queue. Layers with lower
    // ids may be its ancestors, so their merges and deletions must wait.
    let mut youngest = LayerId(0);
    let mut tasks = vec![];
    let queue = tx.scan::<TaskTodoRow>(&copyset, None, TASKS_PER_COPYSET_MAX)?;
    for &((_, id), TaskTodoRow) in &queue {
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
    if let Some(((_, last), _)) = queue.get(TASKS_PER_COPYSET_MAX - 1) {
        tasks.extend(urgent.after(tx, copyset, *last)?);
    }
    Ok(tasks)
}

/// The volumes whose snapshots are deleted faster than the chunkservers merge them. Anything that
/// takes and deletes snapshots periodically must wait for these volumes, or the task queues grow
/// without bound.
pub fn behind_with_merges(tx: &Tx<'_>) -> Step<BTreeSet<VolumeId>> {
    const PENDING_MAX: usize = 3;
    let mut pending: BTreeMap<LayerId, usize> = BTreeMap::new();
    for (_, task) in tx.all::<TaskRow>()? {
        if matches!(task.kind, TaskKind::DropVersion { .. }) {
            *pending.entry(task.layer).or_default() += 1;
        }
    }
    let mut volumes = BTreeSet::new();
    for (layer, _) in pending.iter().filter(|(_, count)| **count > PENDING_MAX) {
        volumes.extend(tx.get::<LayerRow>(layer)?.map(|row| row.volume));
    }
    Ok(volumes)
}
