//! The relations of folders, volumes and snapshots.

use crate::access::rows::{SharedRow, VolumeAccessRow};
use crate::layers::rows::{ChildRow, CounterpartRow, FilledRow, FormerAncestryRow, LayerRow};
use crate::mirrors::rows::{KeptSyncRow, MirrorRow, SyncAliasRow, TemplateRow};
use crate::policies::rows::ProtectionRow;
use crate::pool_moves::rows::{MovePinRow, MoveTargetRow};
use crate::relations::reader::{Checked, Counts, Rows, require};
use crate::snapshots::rows::{
    GroupedRow, LayerSnapshotRow, SnapshotGroupRow, SnapshotNameRow, SnapshotRow, SnapshotState,
    TemporaryRow, UnsettledRow,
};
use crate::vms::rows::VmRestartRow;
use crate::volumes::deletion::DELETED;
use crate::volumes::namespace::ROOT;
use crate::volumes::origins::LIVE;
use crate::volumes::rows::{
    BackupRow, DeletedSnapshotRow, DeletedVolumeRow, DirectoryRow, EntryRow, FormerKeysRow,
    OriginRow, PurgedVolumeRow, TrashTimeRow, VolumeOptionsRow, VolumeRow,
};
use ogee_common::id::VolumeSnapshotId;
use std::collections::BTreeSet;

pub(super) fn names(rows: &Rows<'_>) -> Checked {
    let mut entries = vec![];
    for (id, row) in rows.all::<DirectoryRow>()?.iter().filter(|(id, _)| **id != DELETED) {
        // A folder is created after its parent and never moves, so requiring a lower id for the
        // parent rules out cycles.
        require!(row.parent < *id, "{id:?} is older than its parent");
        entries.push(((row.parent, row.name.clone()), EntryRow::Directory(*id)));
    }
    for (id, row) in rows.all::<VolumeRow>()?.iter().filter(|(_, row)| !row.is_deleted()) {
        entries.push(((row.directory, row.name.clone()), EntryRow::Volume(*id)));
    }
    for ((folder, _), entry) in entries.iter().filter(|((folder, _), _)| *folder != ROOT) {
        rows.get::<DirectoryRow>(folder, entry)?;
    }
    rows.index(entries)
}

pub(super) fn heads(rows: &Rows<'_>) -> Checked {
    for (id, volume) in rows.all::<VolumeRow>()? {
        let layer = rows.get::<LayerRow>(&volume.layer, id)?;
        require!(layer.head && layer.volume == *id, "the head of {id:?} is {layer:?}");
    }
    for (id, layer) in rows.all::<LayerRow>()?.iter().filter(|(_, layer)| layer.head) {
        let head = rows.get::<VolumeRow>(&layer.volume, id)?.layer;
        require!(head == *id, "{id:?} is a head, but its volume writes to {head:?}");
    }
    Ok(())
}

pub(super) fn attaches(rows: &Rows<'_>) -> Checked {
    for (id, volume) in rows.all::<VolumeRow>()? {
        let Some(attach) = &volume.attached else { continue };
        require!(attach.epoch <= volume.epoch, "{id:?} never issued the epoch of {attach:?}");
        // A metadata recovery records any client that the chunkservers have seen, with holder 0.
        let is_allowed =
            !volume.is_deleted() || attach.holder == 0 || rows.has::<MoveTargetRow>(id)?;
        require!(is_allowed, "{id:?} is deleted, but has {attach:?}");
    }
    Ok(())
}

pub(super) fn snapshots(rows: &Rows<'_>) -> Checked {
    let all = rows.all::<SnapshotRow>()?;
    for (id, row) in all {
        rows.get::<VolumeRow>(&row.volume, id)?;
        let layer = rows.get::<LayerRow>(&row.layer, id)?;
        require!(layer.volume == row.volume, "{id:?} is on a layer of {:?}", layer.volume);
        require!(row.seq < layer.seq, "{id:?} has a seq that its layer still writes");
        require!(!row.hidden || row.name.starts_with('.'), "{id:?} is hidden as {:?}", row.name);
    }
    rows.index(all.iter().map(|(id, row)| ((row.volume, row.name.clone()), SnapshotNameRow(*id))))?;
    rows.index(all.iter().map(|(id, row)| ((row.layer, row.seq), LayerSnapshotRow(*id))))?;

    let visible = Counts::of(all.values().filter(|row| !row.hidden).map(|row| row.volume));
    for (id, volume) in rows.all::<VolumeRow>()? {
        visible.equal(id, volume.snapshots, "visible snapshots")?;
    }
    let on_layer = Counts::of(all.values().map(|row| row.layer));
    let confirming = all.values().filter(|row| row.state == SnapshotState::Confirming);
    let confirming = Counts::of(confirming.map(|row| row.layer));
    for (id, layer) in rows.all::<LayerRow>()? {
        on_layer.equal(id, layer.snapshots, "snapshots")?;
        confirming.equal(id, layer.confirming, "unconfirmed snapshots")?;
    }
    for (group, row) in rows.all::<SnapshotGroupRow>()? {
        // A member may be deleted before the group is confirmed.
        for id in row.members.iter().map(|member| member.snapshot) {
            let Some(snapshot) = all.get(&id) else { continue };
            let is_member = rows.get::<GroupedRow>(&id, group)?.group == *group;
            let is_confirming = snapshot.state == SnapshotState::Confirming;
            require!(is_member && is_confirming, "{id:?} does not wait for its {group:?}");
        }
    }
    Ok(())
}

pub(super) fn ancestry(rows: &Rows<'_>) -> Checked {
    let mut children = vec![];
    let mut clones = vec![];
    let mut rollbacks = vec![];
    for (id, layer) in rows.all::<LayerRow>()? {
        let Some(parent) = layer.parent else { continue };
        // `layers::tasks` compares layer ids to delete a child before its parent, so a parent must
        // have the lower id.
        require!(parent.layer < *id, "{id:?} is older than its parent");
        let pool = rows.get::<LayerRow>(&parent.layer, id)?.pool;
        require!(pool == layer.pool, "{id:?} has a parent in {pool:?}");
        let LayerSnapshotRow(below) = rows.get(&(parent.layer, parent.seq), id)?;
        let snapshot = rows.get::<SnapshotRow>(below, id)?;
        require!(snapshot.state == SnapshotState::Ready, "the parent of {id:?} may still change");
        if snapshot.volume == layer.volume { &mut rollbacks } else { &mut clones }.push(*below);
        children.push(((parent.layer, parent.seq, *id), ChildRow));
    }
    let [clones, rollbacks] = [clones, rollbacks].map(Counts::of);
    for (id, snapshot) in rows.all::<SnapshotRow>()? {
        clones.equal(id, snapshot.clones, "clones")?;
        rollbacks.equal(id, snapshot.rollbacks, "rollbacks")?;
    }
    rows.index(children)
}

/// Checks the index of unsettled snapshots, which is the leader's only way to find snapshots to
/// delete or to confirm.
pub(super) fn unsettled(rows: &Rows<'_>) -> Checked {
    let mirrors = rows.all::<MirrorRow>()?;
    let mut kept: BTreeSet<&VolumeSnapshotId> = BTreeSet::new();
    kept.extend(rows.all::<DeletedSnapshotRow>()?.keys());
    kept.extend(rows.all::<MovePinRow>()?.keys());
    kept.extend(rows.all::<TemplateRow>()?.keys().map(|(snapshot, _)| snapshot));
    kept.extend(mirrors.values().flat_map(|row| &row.points).map(|point| &point.snapshot));
    for ((volume, snapshot), sync) in rows.all::<KeptSyncRow>()? {
        kept.extend((sync.is_held && mirrors.contains_key(volume)).then_some(snapshot));
    }
    let unsettled = rows.all::<SnapshotRow>()?.iter().filter(|(id, row)| {
        let is_unused = row.hidden && row.clones + row.rollbacks == 0 && !kept.contains(id);
        is_unused || row.state == SnapshotState::Confirming
    });
    rows.index(unsettled.map(|(id, _)| (*id, UnsettledRow)))
}

pub(super) fn trash(rows: &Rows<'_>) -> Checked {
    let in_trash = rows.all::<DeletedVolumeRow>()?;
    let purged = rows.all::<PurgedVolumeRow>()?;
    let targets = rows.all::<MoveTargetRow>()?;
    let reasons = Counts::of(in_trash.keys().chain(purged.keys()).chain(targets.keys()));
    for (id, volume) in rows.all::<VolumeRow>()? {
        reasons.equal(&id, volume.is_deleted(), "reasons to have no name")?;
    }
    rows.belong_to::<DeletedVolumeRow, VolumeRow>()?;
    let with_snapshots = BTreeSet::from_iter(rows.all::<SnapshotRow>()?.values().map(|s| s.volume));
    for id in purged.keys() {
        require!(with_snapshots.contains(id), "{id:?} is purged, and no snapshot needs its row");
    }
    for id in rows.all::<DeletedSnapshotRow>()?.keys() {
        let is_hidden = rows.get::<SnapshotRow>(id, "the trash")?.hidden;
        require!(is_hidden, "{id:?} is in the trash, but visible");
    }
    Ok(())
}

pub(super) fn dependents(rows: &Rows<'_>) -> Checked {
    rows.belong_to::<VolumeOptionsRow, VolumeRow>()?;
    rows.belong_to::<VolumeAccessRow, VolumeRow>()?;
    rows.belong_to::<FormerKeysRow, VolumeRow>()?;
    rows.belong_to::<ProtectionRow, VolumeRow>()?;
    rows.belong_to::<TrashTimeRow, VolumeRow>()?;
    rows.belong_to::<VmRestartRow, VolumeRow>()?;
    rows.belong_to::<GroupedRow, SnapshotRow>()?;
    rows.belong_to::<TemporaryRow, SnapshotRow>()?;
    rows.belong_to::<SharedRow, SnapshotRow>()?;
    rows.belong_to::<SyncAliasRow, SnapshotRow>()?;
    rows.belong_to::<BackupRow, LayerRow>()?;
    rows.belong_to::<FilledRow, LayerRow>()?;
    rows.belong_to::<FormerAncestryRow, LayerRow>()?;
    for key in rows.all::<CounterpartRow>()?.keys() {
        rows.get::<LayerRow>(&key.0, key)?;
    }
    for key in rows.all::<OriginRow>()?.keys().chain(rows.all::<KeptSyncRow>()?.keys()) {
        let (volume, snapshot) = key;
        rows.get::<VolumeRow>(volume, key)?;
        if *snapshot != LIVE {
            let real = rows.get::<SnapshotRow>(snapshot, key)?.volume;
            require!(real == *volume, "a row is stored under {key:?} instead of {real:?}");
        }
    }
    Ok(())
}
