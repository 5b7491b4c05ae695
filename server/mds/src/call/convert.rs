//! Converts state machine types to gRPC messages. Pure.

use super::error::{CallError, Result};
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, SegmentIndex, VolumeSeq};
use ogee_common::owner::DiskId;
use ogee_mds_machine::outcome::{CommandOutcome, Grant, SnapshotInfo, VolumeInfo};
use ogee_mds_machine::placement::rows::ReplicaRow;
use ogee_mds_machine::snapshots::rows::Consistency;
use ogee_mds_machine::volumes::backups::ListedBackup;
use ogee_mds_machine::volumes::info::ListingEntry;
use ogee_mds_machine::volumes::rows::VolumeOptionsRow;
use ogee_proto::mds;
use std::collections::HashMap;

/// A count as messages carry it.
pub(crate) fn count_of(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

/// `addrs` has the addresses of the chunkservers.
pub(crate) fn replica(r: &ReplicaRow, addrs: &HashMap<ChunkserverId, String>) -> mds::Replica {
    let addr = addrs.get(&r.chunkserver).cloned().unwrap_or_default();
    mds::Replica { replica: r.replica.0, chunkserver: r.chunkserver.0, addr }
}

pub(crate) fn disk_text(disk: Option<DiskId>) -> String {
    disk.map(String::from).unwrap_or_default()
}

pub(crate) fn volume(v: VolumeInfo, options: VolumeOptionsRow) -> mds::Volume {
    mds::Volume {
        id: v.id.0,
        path: v.path,
        tenant: v.tenant.unwrap_or_default(),
        hosts: v.hosts,
        size_bytes: v.size_bytes,
        layer: v.layer.0,
        seq: v.seq.0,
        created_unix_ms: v.created_unix_ms,
        parent: v.parent,
        parent_volume: v.parent_ids.map_or(0, |(volume, _)| volume.0),
        parent_snapshot: v.parent_ids.map_or(0, |(_, snapshot)| snapshot.0),
        labels: v.labels,
        pool_name: v.pool_name,
        allocated_segments: v.allocated_segments,
        snapshots: v.snapshots,
        attach_epoch: v.epoch.0,
        boot_epoch: v.boot.0,
        lineage: v.lineage.0,
        cluster: v.cluster,
        adopted_disk: disk_text(v.origin.as_ref().and_then(|row| row.adopted)),
        origin: v.origin.map(|row| row.origin.into()),
        owner: v.owner.map(Into::into),
        migration: v.migration.map(|(from, to)| mds::Migration { from_epoch: from.0, to }),
        attached: v.attached_by.is_some(),
        depth: v.depth,
        mirror_role: v.mirror_role.map_or(0, |role| role.to_wire().into()),
        attached_by: v.attached_by.unwrap_or_default(),
        pool: v.pool.0,
        nvme_export: v.nvme_export.map_or(0, |id| id.0),
        move_task: v.pool_move.as_ref().map_or(0, |(task, _)| task.0),
        moving_to: v.pool_move.map(|(_, pool)| pool).unwrap_or_default(),
        limits: Some(options.limits.into()),
        ceiling: (!v.ceiling.is_none()).then(|| v.ceiling.into()),
        sector_bytes: options.sector_bytes,
        key: options.key,
        ..mds::Volume::default()
    }
}

pub(crate) fn listed(listed: ListingEntry) -> mds::Volume {
    match listed {
        ListingEntry::Volume(info, options) => volume(*info, options),
        ListingEntry::Folder(path) => {
            mds::Volume { path, directory: true, ..mds::Volume::default() }
        }
    }
}

pub(crate) fn snapshot(s: SnapshotInfo) -> mds::Snapshot {
    let consistency = match s.consistency {
        Consistency::Quiesced => mds::Consistency::Quiesced,
        Consistency::Detached => mds::Consistency::Detached,
        Consistency::Bypassed => mds::Consistency::Bypassed,
    };
    mds::Snapshot {
        id: s.id.0,
        name: s.name,
        volume: s.volume.0,
        volume_path: s.volume_path,
        layer: s.layer.0,
        seq: s.seq.0,
        size_bytes: s.size_bytes,
        created_unix_ms: s.created_unix_ms,
        ready: s.ready,
        clones: s.clones,
        group_size: s.group_size,
        shared: s.shared,
        nvme_export: s.nvme_export.map_or(0, |id| id.0),
        cluster: s.cluster,
        adopted_disk: disk_text(s.origin.as_ref().and_then(|row| row.adopted)),
        origin: s.origin.map(|row| row.origin.into()),
        volume_adopted_disk: disk_text(s.volume_adopted),
        labels: s.labels,
        deleted_volume: s.deleted_volume.unwrap_or_default(),
        consistency: consistency.into(),
        group: s.group.map_or(0, |g| g.0),
    }
}

pub(crate) fn grant(g: Grant, options: VolumeOptionsRow) -> mds::AttachGrant {
    let ancestor = |(l, s): (LayerId, VolumeSeq)| mds::Ancestor { layer: l.0, seq: s.0 };
    mds::AttachGrant {
        volume: Some(volume(g.volume, options)),
        layer: g.layer.0,
        seq: g.seq.0,
        epoch: g.epoch.0,
        size_bytes: g.size_bytes,
        ancestry: g.ancestry.into_iter().map(ancestor).collect(),
        cluster: g.cluster.to_vec().into(),
        backup: g.backup.map(|(layer, row)| backup_parent((layer, row, None))),
        lost_chunkservers: vec![],
        salvaged_at: vec![],
        adopted_disk: String::new(),
        snapshot: g.snapshot.map_or(0, |id| id.0),
        chunkservers: vec![],
        ticket: Default::default(),
    }
}

pub(crate) fn layout(
    layer: LayerId,
    segments: impl IntoIterator<Item = (SegmentIndex, Vec<CopysetId>)>,
) -> mds::Layout {
    let segment = |(index, copysets): (SegmentIndex, Vec<CopysetId>)| mds::Segment {
        index: index.0,
        copysets: copysets.into_iter().map(|c| c.0).collect(),
    };
    mds::Layout {
        layer: layer.0,
        segments: segments.into_iter().map(segment).collect(),
        ..Default::default()
    }
}

/// Extracts the volume from a command's outcome. Fails only if nodes of mixed versions disagree.
pub(crate) fn changed_volume(outcome: CommandOutcome) -> Result<VolumeInfo> {
    match outcome {
        CommandOutcome::Volume(info) => Ok(*info),
        _ => Err(CallError::OTHER_OUTCOME),
    }
}

pub(crate) fn changed_snapshot(outcome: CommandOutcome) -> Result<SnapshotInfo> {
    match outcome {
        CommandOutcome::Snapshot(info) => Ok(*info),
        _ => Err(CallError::OTHER_OUTCOME),
    }
}

pub(crate) fn backup_parent((layer, row, path): ListedBackup) -> mds::BackupParent {
    mds::BackupParent {
        layer: layer.0,
        repository: row.repository,
        backup: row.backup,
        root: row.root.to_vec().into(),
        leaves: row.leaves.to_vec().into(),
        size_bytes: row.size_bytes,
        block_bytes: row.block_bytes,
        volume: path.unwrap_or_default(),
        as_of_unix_ms: row.as_of_unix_ms,
        lazy_ancestor: 0,
        data_key: 0,
    }
}
