//! The relations of layers, their tasks, and the pools and copysets that store them.

use crate::chunkservers::rows::{ChunkserverRow, ChunkserverUuidRow};
use crate::cluster::rows::RecoveryRow;
use crate::layers::rows::{
    DeletedLayersRow, FlattenRow, LayerRow, SegmentRow, TaskEffect, TaskRow, TaskTodoRow,
};
use crate::nvme::rows::NvmeExportRow;
use crate::placement::rows::{
    AcceptedRiskRow, CompressionRow, CopysetRow, FailoverRow, HostedRow, LostCopysetRow, MoveRow,
    OutRow, PoolNameRow, PoolRow, RetiredRow, SalvageRow,
};
use crate::policies::rows::PolicyRow;
use crate::relations::reader::{Checked, Counts, Rows, require};
use crate::row::{Counter, CounterRow, Row};
use crate::service_tasks::rows::ServiceTaskRow;
use crate::snapshots::rows::{SnapshotRow, SnapshotState};
use crate::volumes::rows::VolumeRow;
use ogee_common::id::LayerId;
use ogee_common::limits::CHUNKS_PER_SEGMENT;
use std::collections::{BTreeMap, BTreeSet};

/// Checks that all chunkservers of a drive are in one zone. Otherwise two replicas of a copyset
/// could be placed on that drive.
pub(super) fn drives(rows: &Rows<'_>) -> Checked {
    let mut zones = BTreeMap::new();
    for (id, row) in rows.all::<ChunkserverRow>()? {
        if let Some(drive) = row.shared_drive() {
            let zone = *zones.entry(drive).or_insert(&row.zone);
            require!(*zone == row.zone, "{id:?} is outside the zone {zone} of its drive");
        }
    }
    Ok(())
}

pub(super) fn layers(rows: &Rows<'_>) -> Checked {
    let layers = rows.all::<LayerRow>()?;
    for (id, layer) in layers {
        let is_used = layer.head || layer.snapshots > 0;
        if layer.dropping {
            require!(!is_used && layer.parent.is_none(), "{id:?} is being deleted: {layer:?}");
        } else if is_used {
            rows.get::<PoolRow>(&layer.pool, id)?;
            let pool = rows.get::<VolumeRow>(&layer.volume, id)?.pool;
            require!(pool == layer.pool, "{id:?} is outside {pool:?} of its volume");
        } else {
            // An unused layer may remain only after a metadata recovery, which deletes no data. A
            // recovery leaves `salvaged_at` above the layer's seq.
            require!(layer.salvaged_at > layer.seq, "{id:?} is unused, but nothing deletes it");
        }
    }
    let mut previous = None;
    for (last, &DeletedLayersRow { first }) in rows.all::<DeletedLayersRow>()? {
        let is_apart = previous.replace(last).is_none_or(|end: &LayerId| end.0 + 1 < first.0);
        require!(is_apart && first <= *last, "the deleted layers from {first:?} touch others");
        let alive = layers.range(first..=*last).next();
        require!(alive.is_none(), "{alive:?} counts as deleted");
    }
    Ok(())
}

pub(super) fn segments(rows: &Rows<'_>) -> Checked {
    let segments = rows.all::<SegmentRow>()?;
    let copysets = rows.all::<CopysetRow>()?;
    for (key, segment) in segments {
        let layer = rows.get::<LayerRow>(&key.0, key)?;
        let chunks = segment.copysets.len();
        require!(chunks == CHUNKS_PER_SEGMENT as usize, "{key:?} has {chunks} chunks");
        require!(segment.seq <= layer.seq, "{key:?} is newer than its layer");
        for id in segment.copysets.chunk_by(PartialEq::eq).map(|run| &run[0]) {
            // A copyset has no row once it is lost.
            let pool = copysets.get(id).map_or(layer.pool, |copyset| copyset.pool);
            require!(pool == layer.pool, "{key:?} has a chunk in {id:?} of {pool:?}");
        }
    }
    let placed = Counts::of(segments.keys().map(|(layer, _)| layer));
    let mut layers = rows.all::<LayerRow>()?.iter();
    layers.try_for_each(|(id, layer)| placed.equal(&id, layer.segments, "segments"))
}

pub(super) fn tasks(rows: &Rows<'_>) -> Checked {
    let todo = rows.all::<TaskTodoRow>()?;
    for key @ (copyset, task) in todo.keys() {
        rows.get::<TaskRow>(task, key)?;
        rows.get::<CopysetRow>(copyset, key)?;
    }
    let pending = Counts::of(todo.keys().map(|(_, task)| task));
    for (id, task) in rows.all::<TaskRow>()? {
        require!(task.remaining > 0, "task {id} has no copyset left that could end it");
        pending.equal(&id, task.remaining, "copysets for this task")?;
    }
    Ok(())
}

pub(super) fn waiters(rows: &Rows<'_>) -> Checked {
    let tasks = rows.all::<TaskRow>()?;
    let waits = |task: &u64, layer: LayerId, effect: TaskEffect| {
        let found = tasks.get(task).map(|task| (task.layer, task.effect));
        require!(found == Some((layer, effect)), "{effect:?} of {layer:?} waits for {found:?}");
        Ok(())
    };
    for (id, snapshot) in rows.all::<SnapshotRow>()? {
        if let SnapshotState::Sealing(task) = &snapshot.state {
            waits(task, snapshot.layer, TaskEffect::SnapshotReady(*id))?;
        }
    }
    for ((layer, index), segment) in rows.all::<SegmentRow>()? {
        if let Some(task) = &segment.sealing {
            waits(task, *layer, TaskEffect::SegmentOpen(*index))?;
        }
    }
    for (id, flatten) in rows.all::<FlattenRow>()? {
        waits(&flatten.task, *id, TaskEffect::Flattened)?;
        require!(rows.get::<LayerRow>(id, flatten)?.parent.is_some(), "{id:?} is flat already");
    }
    let count = |is_meant: fn(TaskEffect) -> bool| {
        Counts::of(tasks.values().filter(|task| is_meant(task.effect)).map(|task| task.layer))
    };
    let seals = count(|effect| matches!(effect, TaskEffect::SnapshotReady(_)));
    let deletions = count(|effect| effect == TaskEffect::LayerGone);
    let flattens = count(|effect| effect == TaskEffect::Flattened);
    for (id, layer) in rows.all::<LayerRow>()? {
        seals.equal(id, layer.seals, "seal tasks")?;
        deletions.equal(id, layer.dropping, "deletion tasks")?;
        flattens.equal(id, rows.has::<FlattenRow>(id)?, "flatten tasks")?;
    }
    Ok(())
}

pub(super) fn pools(rows: &Rows<'_>) -> Checked {
    let pools = rows.all::<PoolRow>()?;
    rows.index(pools.iter().map(|(id, pool)| (pool.name.clone(), PoolNameRow(*id))))?;
    let copysets = rows.all::<CopysetRow>()?;
    for (id, copyset) in copysets {
        rows.get::<PoolRow>(&copyset.pool, id)?;
        require!(!rows.has::<LostCopysetRow>(id)?, "{id:?} is lost, but still has replicas");
    }
    let counts = Counts::of(copysets.values().map(|copyset| copyset.pool));
    pools.iter().try_for_each(|(id, pool)| counts.equal(id, pool.copysets, "copysets"))
}

pub(super) fn replicas(rows: &Rows<'_>) -> Checked {
    for (id, row) in rows.all::<ChunkserverRow>()? {
        let ChunkserverUuidRow(indexed) = rows.get(&row.uuid, id)?;
        require!(indexed == id, "the disk of {id:?} is known as {indexed:?}");
    }
    rows.belong_to::<OutRow, ChunkserverRow>()?;
    rows.belong_to::<MoveRow, CopysetRow>()?;
    rows.belong_to::<FailoverRow, CopysetRow>()?;
    rows.belong_to::<AcceptedRiskRow, PoolRow>()?;
    rows.belong_to::<CompressionRow, PoolRow>()?;
    rows.belong_to::<SalvageRow, CopysetRow>()?;
    // A metadata recovery takes the members from replicas that may be behind, and those members
    // may be on chunkservers that the copy does not know.
    let is_recovered = !rows.all::<RecoveryRow>()?.is_empty();
    let mut ids = BTreeSet::new();
    let mut hosted = BTreeSet::new();
    for (id, copyset) in rows.all::<CopysetRow>()? {
        let moving = rows.all::<MoveRow>()?.get(id);
        if let Some(removed) = moving.and_then(|moving| moving.removed) {
            let is_member = copyset.replicas.iter().any(|member| member.replica == removed);
            require!(is_member, "{id:?} is removing {removed:?}, which is not a member");
        }
        for row in copyset.replicas.iter().chain(moving.and_then(|moving| moving.added.as_ref())) {
            require!(ids.insert(row.replica), "{:?} is used twice", row.replica);
            hosted.insert((row.chunkserver, *id));
            if !is_recovered {
                rows.get::<ChunkserverRow>(&row.chunkserver, id)?;
                let is_retired = rows.has::<RetiredRow>(&(*id, row.replica))?;
                require!(!is_retired, "{id:?} needs {:?}, which is retired", row.replica);
            }
        }
    }
    rows.index(hosted.into_iter().map(|key| (key, HostedRow)))
}

/// Checks that no id exceeds its counter, because such an id would be issued a second time.
pub(super) fn ids(rows: &Rows<'_>) -> Checked {
    fn counted<R>(rows: &Rows<'_>, counter: Counter, number: fn(&R::Key) -> u64) -> Checked
    where
        R: Row<Key: Ord> + 'static,
    {
        let highest = rows.all::<R>()?.keys().next_back().map_or(0, number);
        let last = rows.all::<CounterRow>()?.get(&(counter as u8)).map_or(0, |row| row.last);
        require!(highest <= last, "{counter:?} {highest} exists, but the counter is at {last}");
        Ok(())
    }
    counted::<VolumeRow>(rows, Counter::Volume, |id| id.0)?;
    counted::<LayerRow>(rows, Counter::Layer, |id| id.0)?;
    counted::<DeletedLayersRow>(rows, Counter::Layer, |id| id.0)?;
    counted::<SnapshotRow>(rows, Counter::Snapshot, |id| id.0)?;
    counted::<TaskRow>(rows, Counter::Task, |id| *id)?;
    counted::<ChunkserverRow>(rows, Counter::Chunkserver, |id| id.0.into())?;
    counted::<PoolRow>(rows, Counter::Pool, |id| id.0.into())?;
    counted::<CopysetRow>(rows, Counter::Copyset, |id| id.0.into())?;
    counted::<ServiceTaskRow>(rows, Counter::ServiceTask, |id| id.0)?;
    counted::<PolicyRow>(rows, Counter::Policy, |id| id.0)?;
    counted::<NvmeExportRow>(rows, Counter::NvmeExport, |id| id.0)
}
