//! The relations of tenants, service tasks, policies, mirrors, pool moves and NVMe exports.

use crate::access::rows::{PeerKeysRow, PeerRow, SharedRow, TenantRow, TenantUsage};
use crate::mirrors::rows::{
    MirrorGroupRow, MirrorPolicyRow, MirrorRole, MirrorRow, MirroredDiskRow, OpenSyncRow,
    SecondaryHead, SecondarySettingsRow, TemplateIdRow, TemplateRow,
};
use crate::nvme::VACANT;
use crate::nvme::rows::{ExportedRow, NvmeExportRow, NvmeGatewayRow};
use crate::policies::rows::{
    PolicyNameRow, PolicyProgressRow, PolicyRow, RunPageRow, SiteTasksRow, Track,
};
use crate::pool_moves::rows::{MovePinRow, MoveTargetRow, PoolMoveRow, SnapshotCopyRow};
use crate::relations::reader::{Checked, Counts, Rows, require};
use crate::service_tasks::queue_key;
use crate::service_tasks::rows::{
    EndedServiceTaskRow, Lane, LaneRow, OpenServiceTaskRow, QueuedTaskRow, ServiceTaskKeyRow,
    ServiceTaskRow, TaskTenantRow, TenantTasksRow,
};
use crate::snapshots::rows::SnapshotRow;
use crate::volumes::namespace::ROOT;
use crate::volumes::origins::LIVE;
use crate::volumes::rows::{DeletedVolumeRow, DirectoryRow, PurgedVolumeRow, VolumeRow};
use ogee_common::id::{DirectoryId, ServiceTaskId};
use ogee_common::name::{is_temporary_snapshot, policy_of_snapshot};
use ogee_proto::Work;
use ogee_proto::access::top_folder;
use std::collections::BTreeMap;
use std::fmt::Debug;

pub(super) fn tenants(rows: &Rows<'_>) -> Checked {
    let tenants = rows.all::<TenantRow>()?;
    if tenants.is_empty() {
        return Ok(());
    }
    let mut used: BTreeMap<&str, TenantUsage> = BTreeMap::new();
    // A folder's id is higher than its parent's, so the parent is seen first.
    let mut tops: BTreeMap<DirectoryId, &str> = BTreeMap::new();
    for (id, folder) in rows.all::<DirectoryRow>()? {
        let top = tops.get(&folder.parent).copied().filter(|_| folder.parent != ROOT);
        let top = top.unwrap_or(&folder.name);
        tops.insert(*id, top);
        used.entry(top).or_default().folders += 1;
    }
    let mut snapshots = BTreeMap::new();
    for (id, row) in rows.all::<SnapshotRow>()? {
        let is_listed = !row.name.starts_with('.') || is_temporary_snapshot(&row.name);
        let goes_with_volume = rows.has::<DeletedVolumeRow>(&row.volume)?
            && policy_of_snapshot(&row.name).is_some()
            && !rows.has::<SharedRow>(id)?;
        *snapshots.entry(row.volume).or_insert(0) += u64::from(is_listed && !goes_with_volume);
    }
    for (id, volume) in rows.all::<VolumeRow>()? {
        let snapshots = snapshots.get(id).copied().unwrap_or(0);
        let top = match volume.is_deleted() {
            true => top_folder(&volume.name).filter(|_| snapshots > 0),
            false => tops.get(&volume.directory).copied(),
        };
        if let Some(usage) = top.map(|top| used.entry(top).or_default()) {
            usage.volumes += 1;
            usage.bytes += volume.size_bytes;
            usage.snapshots += snapshots;
        }
    }
    for (name, row) in tenants {
        let real = used.get(name.as_str()).copied().unwrap_or_default();
        require!(row.used == real, "tenant {name} counts {:?}, but has {real:?}", row.used);
    }
    Ok(())
}

pub(super) fn service_tasks(rows: &Rows<'_>) -> Checked {
    let tasks = rows.all::<ServiceTaskRow>()?;
    let open = || tasks.iter().filter(|(_, task)| task.state.is_open());
    rows.index(open().map(|(id, _)| (*id, OpenServiceTaskRow)))?;
    rows.index(open().map(|(id, task)| (queue_key(*id, task), QueuedTaskRow(*id))))?;
    rows.index(tasks.iter().filter_map(|(id, task)| Some((task.key?, ServiceTaskKeyRow(*id)))))?;

    rows.belong_to::<TaskTenantRow, OpenServiceTaskRow>()?;
    let asked = rows.all::<TaskTenantRow>()?;
    let by_tenant = Counts::of(asked.values().map(|TaskTenantRow(tenant)| tenant));
    let tenants = rows.all::<TenantTasksRow>()?;
    for tenant in tenants.keys().chain(by_tenant.0.keys().copied()) {
        by_tenant.equal(&tenant, tenants.get(tenant).map_or(0, |row| row.open), "open tasks")?;
    }
    let in_lanes = open().filter(|(id, _)| !asked.contains_key(id));
    let by_lane = Counts::of(in_lanes.map(|(_, task)| Lane::of(&task.work) as u8));
    for lane in Lane::ALL.map(|lane| lane as u8) {
        let stored = rows.all::<LaneRow>()?.get(&lane).map_or(0, |row| row.open);
        by_lane.equal(&lane, stored, "open tasks in this lane")?;
    }

    // An ended task that is in no list would never be evicted.
    let ended = rows.all::<EndedServiceTaskRow>()?.values().map(|EndedServiceTaskRow(id)| id);
    let listed = Counts::of(ended.chain(tenants.values().flat_map(|row| &row.ended)));
    for id in listed.0.keys() {
        rows.get::<ServiceTaskRow>(id, "a list of ended tasks")?;
    }
    let mut tasks = tasks.iter();
    tasks.try_for_each(|(id, task)| listed.equal(&id, !task.state.is_open(), "entries as ended"))
}

fn open_task(rows: &Rows<'_>, id: ServiceTaskId, from: impl Debug) -> Checked {
    rows.get::<OpenServiceTaskRow>(&id, from).map(drop)
}

pub(super) fn policies(rows: &Rows<'_>) -> Checked {
    let policies = rows.all::<PolicyRow>()?;
    rows.index(policies.iter().map(|(id, row)| (row.spec.name.clone(), PolicyNameRow(*id))))?;
    for (id, policy) in policies {
        if let Some(tenant) = top_folder(&policy.spec.name) {
            rows.get::<TenantRow>(&tenant.to_owned(), id)?;
        }
        if policy.spec.mirror.is_some() {
            rows.get::<MirrorPolicyRow>(&policy.spec.name, id)?;
        }
        for track in Track::both(*id) {
            rows.get::<PolicyProgressRow>(&track, id)?;
        }
    }
    for (track, progress) in rows.all::<PolicyProgressRow>()? {
        rows.get::<PolicyRow>(&track.policy, track)?;
        progress.pruning.map_or(Ok(()), |id| open_task(rows, id, track))?;
        for (id, task) in &progress.tasks {
            open_task(rows, *id, track)?;
            let is_open = progress.open_runs.contains_key(&task.run);
            require!(is_open, "{id:?} belongs to a run of {track:?} that has ended");
        }
    }
    for key @ (track, _) in rows.all::<RunPageRow>()?.keys() {
        let is_waiting = !rows.get::<PolicyProgressRow>(track, key)?.waiting.is_empty();
        require!(is_waiting, "no run will read the volumes in {key:?}");
    }
    for (repository, site) in rows.all::<SiteTasksRow>()? {
        site.open.map_or(Ok(()), |id| open_task(rows, id, repository))?;
    }
    Ok(())
}

pub(super) fn mirrors(rows: &Rows<'_>) -> Checked {
    let mirrors = rows.all::<MirrorRow>()?;
    let by_disk =
        |(id, row): (&_, &MirrorRow)| ((row.peer, row.disk.to_string()), MirroredDiskRow(*id));
    rows.index(mirrors.iter().map(by_disk))?;
    rows.index(mirrors.iter().map(|(id, row)| ((row.peer, row.group, *id), MirrorGroupRow)))?;
    for (id, mirror) in mirrors {
        rows.get::<PeerRow>(&mirror.peer, id)?;
        let volume = rows.get::<VolumeRow>(id, "a mirror")?;
        require!(!rows.has::<PurgedVolumeRow>(id)?, "{id:?} is purged, but still mirrored");
        for point in &mirror.points {
            let owner = rows.get::<SnapshotRow>(&point.snapshot, id)?.volume;
            require!(owner == *id, "{point:?} of {id:?} is a snapshot of {owner:?}");
        }
        let is_clean = mirror.head == SecondaryHead::Clean;
        require!(
            is_clean || mirror.is_secondary(),
            "{id:?} is {:?} with a partial copy",
            mirror.role
        );
        // Holder 0 is a client that a metadata recovery has found.
        let attach = volume.attached.as_ref().filter(|attach| attach.holder != 0);
        let has_guest = match mirror.role {
            MirrorRole::Primary => false,
            MirrorRole::Demoted => attach.is_some(),
            // The worker of a sync that was given up may still be attached.
            MirrorRole::Secondary => rows.has::<ExportedRow>(&(*id, LIVE))?,
        };
        require!(!has_guest, "{id:?} is {:?}, but has {attach:?}", mirror.role);
    }
    for (holder, sync) in rows.all::<OpenSyncRow>()? {
        let receives = |id| mirrors.get(id).is_some_and(|row| row.holder() == Some(*holder));
        let is_received = sync.volumes.iter().any(|(id, _)| receives(id));
        require!(is_received, "no volume receives the open sync {holder}");
    }
    let templates = rows.all::<TemplateRow>()?;
    for key @ (snapshot, peer) in templates.keys() {
        rows.get::<SnapshotRow>(snapshot, key)?;
        rows.get::<PeerRow>(peer, key)?;
    }
    rows.index(
        templates
            .iter()
            .map(|((snapshot, peer), row)| ((*peer, row.id.to_string()), TemplateIdRow(*snapshot))),
    )?;
    for (name, policy) in rows.all::<MirrorPolicyRow>()? {
        let peer = rows.get::<PeerRow>(&policy.peer, name)?;
        let PolicyNameRow(id) = rows.get::<PolicyNameRow>(name, policy.peer)?;
        let spec = &rows.get::<PolicyRow>(id, name)?.spec;
        let has_peer = spec.mirror.as_ref().is_some_and(|mirror| mirror.peer == peer.name);
        require!(has_peer && spec.filter == policy.filter, "policy {name} differs from its index");
    }
    rows.belong_to::<SecondarySettingsRow, PeerRow>()?;
    rows.belong_to::<PeerKeysRow, PeerRow>()
}

pub(super) fn pool_moves(rows: &Rows<'_>) -> Checked {
    let moves = rows.all::<PoolMoveRow>()?;
    rows.index(moves.iter().map(|(id, row)| (row.target, MoveTargetRow(*id))))?;
    let pinned = |snapshot, volume| {
        rows.get::<MovePinRow>(&snapshot, volume)?;
        let owner = rows.get::<SnapshotRow>(&snapshot, volume)?.volume;
        require!(owner == volume, "{snapshot:?} belongs to {owner:?} instead of {volume:?}");
        Ok(())
    };
    for (id, row) in moves {
        open_task(rows, row.task, row)?;
        let volume = rows.get::<VolumeRow>(id, row)?;
        let target = rows.get::<VolumeRow>(&row.target, row)?;
        require!(volume.pool != target.pool, "{id:?} is moving to its own pool");
        let is_secondary = rows.all::<MirrorRow>()?.get(id).is_some_and(MirrorRow::is_secondary);
        require!(!volume.is_deleted() && !is_secondary, "{id:?} is moving, but has no guests");
        row.base.into_iter().chain(row.copying).try_for_each(|snapshot| pinned(snapshot, *id))?;
    }
    for (id, task) in rows.all::<ServiceTaskRow>()? {
        if task.state.is_open() && matches!(task.work, Work::Move(_)) {
            require!(moves.values().any(|row| row.task == *id), "{id:?} has no move");
        }
    }
    for (original, SnapshotCopyRow(copy)) in rows.all::<SnapshotCopyRow>()? {
        let volume = rows.get::<SnapshotRow>(original, copy)?.volume;
        pinned(*copy, rows.get::<PoolMoveRow>(&volume, original)?.target)?;
    }
    for id in rows.all::<MovePinRow>()?.keys() {
        let volume = rows.get::<SnapshotRow>(id, "a pin")?.volume;
        let is_moving = moves.contains_key(&volume) || rows.has::<MoveTargetRow>(&volume)?;
        require!(is_moving, "{id:?} is pinned, but {volume:?} is not moving");
    }
    Ok(())
}

pub(super) fn nvme_exports(rows: &Rows<'_>) -> Checked {
    let exports = rows.all::<NvmeExportRow>()?;
    rows.index(
        exports
            .iter()
            .map(|(id, row)| ((row.volume, row.snapshot.unwrap_or(LIVE)), ExportedRow(*id))),
    )?;
    for (id, export) in exports {
        let volume = rows.get::<VolumeRow>(&export.volume, id)?;
        let size_bytes = if let Some(snapshot) = &export.snapshot {
            let row = rows.get::<SnapshotRow>(snapshot, id)?;
            let is_served = row.volume == export.volume && !row.hidden && export.owner.is_none();
            require!(is_served, "{id:?} with {:?} serves {row:?}", export.owner);
            row.size_bytes
        } else {
            let vacant = if export.is_unclaimed { 0 } else { VACANT };
            let holder = export.owner.map_or(vacant, |owner| owner.holder);
            let attach = &volume.attached;
            require!(volume.attach_of(holder).is_some(), "{id:?} has lost its disk to {attach:?}");
            require!(export.shared || export.hosts.len() <= 1, "{id:?} has several writers");
            volume.size_bytes
        };
        require!(export.size_bytes == size_bytes, "{id:?} has not the size of its disk");
        for gateway in export.paths.keys() {
            rows.get::<NvmeGatewayRow>(gateway, id)?;
        }
        let has_path = export.owner.is_none_or(|owner| export.paths.contains_key(&owner.gateway));
        require!(has_path, "{id:?} has no path through its owner");
    }
    Ok(())
}
