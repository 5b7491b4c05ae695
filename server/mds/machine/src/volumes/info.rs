//! Read-only views of volumes and snapshots, and namespace listings.
//!
//! Invariant: listings are in path order, with a folder before its contents. So the last path of a
//! page is a valid cursor even if entries are created or deleted between pages.

use crate::access::rows::{SharedRow, VolumeAccessRow};
use crate::access::{host_groups, tenants};
use crate::layers::rows::{ChildRow, LayerRow};
use crate::outcome::{CommandOutcome, SnapshotInfo, VolumeInfo};
use crate::placement::rows::PoolRow;
use crate::snapshots::FOR_CLONE;
use crate::snapshots::rows::{
    GroupedRow, LayerSnapshotRow, SnapshotNameRow, SnapshotRow, SnapshotState,
};
use crate::tx::Tx;
use crate::volumes::origins::LIVE;
use crate::volumes::rows::{EntryRow, VolumeOptionsRow, VolumeRow};
use crate::volumes::{namespace, options, origins};
use crate::{Step, access, cluster, layers, mirrors, nvme, pool_moves};
use ogee_common::id::{DirectoryId, LayerId, VolumeId, VolumeSnapshotId};
use std::collections::{HashMap, HashSet};

/// Caches layer depths during a listing, because clones of one image share their ancestors.
type Depths = HashMap<LayerId, u32>;

fn depth(tx: &Tx<'_>, layer: &LayerRow, known: &mut Depths) -> Step<u32> {
    let mut chain = vec![];
    let mut depth = 0;
    let mut next = layer.parent;
    while let Some(parent) = next {
        if let Some(below) = known.get(&parent.layer) {
            depth = below + 1;
            break;
        }
        chain.push(parent.layer);
        next = tx.expect::<LayerRow>(&parent.layer)?.parent;
    }
    for ancestor in chain.into_iter().rev() {
        known.insert(ancestor, depth);
        depth += 1;
    }
    Ok(depth)
}

pub fn volume(tx: &Tx<'_>, id: VolumeId, row: &VolumeRow) -> Step<VolumeInfo> {
    volume_at(tx, (id, row), namespace::path_of(tx, row)?, &mut Depths::new())
}

/// The outcome of a command that returns the volume as it is now.
pub(crate) fn volume_now(tx: &Tx<'_>, id: VolumeId) -> Step {
    Ok(CommandOutcome::Volume(Box::new(volume(tx, id, &tx.expect(&id)?)?)))
}

fn volume_at(
    tx: &Tx<'_>,
    (id, row): (VolumeId, &VolumeRow),
    path: String,
    depths: &mut Depths,
) -> Step<VolumeInfo> {
    let layer: LayerRow = tx.expect(&row.layer)?;
    let (parent, parent_ids) = parent(tx, row)?.unzip();
    let tenant = tenants::at(tx, if row.is_deleted() { &row.name } else { &path })?;
    Ok(VolumeInfo {
        id,
        ceiling: tenants::ceiling(tx, tenant.as_deref())?,
        tenant,
        hosts: access::of(tx, id)?.hosts.into_iter().collect(),
        path,
        size_bytes: mirrors::visible_size(tx, id)?.unwrap_or(row.size_bytes),
        layer: row.layer,
        seq: layer.seq,
        lineage: layer.lineage.unwrap_or(row.layer),
        created_unix_ms: row.created_unix_ms,
        parent: parent.unwrap_or_default(),
        parent_ids,
        labels: row.labels.clone(),
        pool_name: tx.get::<PoolRow>(&row.pool)?.map(|pool| pool.name).unwrap_or_default(),
        allocated_segments: u64::from(layer.segments) + u64::from(layer.inherited),
        snapshots: row.snapshots,
        epoch: row.epoch,
        boot: row.boot,
        cluster: cluster::id(tx)?,
        owner: row.owner.clone().or_else(|| row.attached.as_ref()?.owner.clone()),
        migration: row.migration.as_ref().map(|record| (record.from, record.description.clone())),
        attached_by: row.attached.as_ref().map(|a| a.description.clone()),
        depth: depth(tx, &layer, depths)?,
        pool: row.pool,
        mirror_role: mirrors::role_of(tx, id)?,
        nvme_export: nvme::export_of(tx, id, None)?,
        pool_move: pool_moves::of(tx, id)?,
        origin: tx.get(&(id, LIVE))?,
    })
}

/// The snapshot of another volume from which this volume was cloned: its current name and its ids.
fn parent(tx: &Tx<'_>, row: &VolumeRow) -> Step<Option<(String, (VolumeId, VolumeSnapshotId))>> {
    let mut parent = tx.get::<LayerRow>(&row.first_layer)?.and_then(|layer| layer.parent);
    if parent.is_none() && row.layer != row.first_layer {
        parent = layers::cloned_from(tx, row.layer)?;
    }
    let Some(parent) = parent else { return Ok(None) };
    let LayerSnapshotRow(id) = tx.expect(&(parent.layer, parent.seq))?;
    let SnapshotRow { volume, name, hidden, .. } = tx.expect(&id)?;
    let path = namespace::selector_of(tx, volume, &tx.expect(&volume)?)?;
    let name = match hidden {
        false => format!("{path}@{name}"),
        true if name.starts_with(FOR_CLONE) => path,
        true => format!("{path}@{}", ogee_common::name::id_text(id.0)),
    };
    Ok(Some((name, (volume, id))))
}

pub fn snapshot(tx: &Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step<SnapshotInfo> {
    let volume: VolumeRow = tx.expect(&row.volume)?;
    let volume_path = namespace::selector_of(tx, row.volume, &volume)?;
    let grouped = tx.get::<GroupedRow>(&id)?;
    Ok(SnapshotInfo {
        id,
        name: row.name.clone(),
        volume: row.volume,
        volume_path,
        layer: row.layer,
        seq: row.seq,
        size_bytes: row.size_bytes,
        created_unix_ms: row.created_unix_ms,
        ready: row.state == SnapshotState::Ready,
        confirming: row.state == SnapshotState::Confirming,
        clones: row.clones,
        consistency: row.consistency,
        origin: tx.get(&(row.volume, id))?,
        volume_adopted: origins::adopted(tx, row.volume, LIVE)?,
        nvme_export: nvme::export_of(tx, row.volume, Some(id))?,
        shared: tx.has::<SharedRow>(&id)?,
        group: grouped.map(|row| row.group),
        group_size: grouped.map_or(0, |row| row.size),
        labels: row.labels.clone(),
        deleted_volume: volume.is_deleted().then_some(volume.name),
        cluster: cluster::id(tx)?,
    })
}

/// A volume's visible snapshots, oldest first.
pub fn snapshots(tx: &Tx<'_>, path: &str) -> Step<Vec<SnapshotInfo>> {
    let (volume, _) = namespace::volume_even_if_deleted(tx, path)?;
    let mut rows = vec![];
    for (_, SnapshotNameRow(id)) in tx.under::<SnapshotNameRow>(&volume)? {
        rows.push((id, tx.expect(&id)?));
    }
    rows.sort_by_key(|(id, _)| *id);
    visible(tx, &rows)
}

/// Describes the snapshots that users may see. Omits hidden snapshots, and the members of
/// unconfirmed group snapshots, which may still be dropped.
pub fn visible(tx: &Tx<'_>, rows: &[(VolumeSnapshotId, SnapshotRow)]) -> Step<Vec<SnapshotInfo>> {
    let mut list = vec![];
    for (id, row) in rows.iter().filter(|(_, row)| !row.hidden) {
        list.push(SnapshotInfo { clones: clone_count(tx, row)?, ..snapshot(tx, *id, row)? });
    }
    list.retain(|s| !(s.confirming && s.group.is_some()));
    Ok(list)
}

/// How many other volumes depend on a snapshot. The snapshot's row counts layers instead, and a
/// volume that was restored in place may have several. This reads one row per clone, so only
/// listings use it.
fn clone_count(tx: &Tx<'_>, row: &SnapshotRow) -> Step<u32> {
    if row.clones <= 1 {
        return Ok(row.clones);
    }
    let mut seen = HashSet::from([row.volume]);
    let mut count = 0;
    for ((.., child), ChildRow) in tx.under::<ChildRow>(&(row.layer, row.seq))? {
        count += u32::from(seen.insert(tx.expect::<LayerRow>(&child)?.volume));
    }
    Ok(count)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListingEntry {
    /// A folder, by path.
    Folder(String),
    Volume(Box<VolumeInfo>, VolumeOptionsRow),
}

pub struct Listing<'a> {
    /// The folder; empty: the root.
    pub directory: &'a str,
    pub recursive: bool,
    /// Path of the previous page's last entry; empty for the first page.
    pub start_after: &'a str,
    pub limit: usize,
}

/// Up to `limit` entries, and whether there are more. Fails with `NotFound`, or with
/// `InvalidArgument` when the folder is a volume.
pub fn list(tx: &Tx<'_>, listing: &Listing<'_>) -> Step<(Vec<ListingEntry>, bool)> {
    let parts: Vec<&str> = listing.directory.split('/').filter(|p| !p.is_empty()).collect();
    let directory = namespace::folder(tx, &parts)?;
    let prefix = if parts.is_empty() { String::new() } else { format!("{}/", parts.join("/")) };
    let after = listing.start_after.strip_prefix(&prefix).unwrap_or_default();
    let after: Vec<&str> = after.split('/').filter(|p| !p.is_empty()).collect();
    let recursive = listing.recursive;
    let limit = listing.limit + 1;
    let mut walk = Walk { tx, recursive, limit, found: vec![], depths: Depths::new() };
    walk.folder(directory, &prefix, &after)?;
    Ok(page(walk.found, listing.limit))
}

/// All volumes that are assigned to a host, oldest first.
pub fn assigned(tx: &Tx<'_>, host: &str) -> Step<Vec<ListingEntry>> {
    let mut found = vec![];
    let names = host_groups::names_for(tx, host)?;
    for (id, access) in tx.all::<VolumeAccessRow>()? {
        if !access.hosts.is_disjoint(&names)
            && let Some(row) = tx.get::<VolumeRow>(&id)?.filter(|row| !row.is_deleted())
        {
            found.push(ListingEntry::Volume(Box::new(volume(tx, id, &row)?), options::of(tx, id)?));
        }
    }
    Ok(found)
}

/// The first `limit` items, and whether there are more.
pub fn page<T>(mut items: Vec<T>, limit: usize) -> (Vec<T>, bool) {
    let more = items.len() > limit;
    items.truncate(limit);
    (items, more)
}

struct Walk<'a, 'tx> {
    tx: &'a Tx<'tx>,
    recursive: bool,
    limit: usize,
    found: Vec<ListingEntry>,
    depths: Depths,
}

impl Walk<'_, '_> {
    /// Lists the entries after `after`, a path relative to the folder. The maximum path depth
    /// bounds the recursion.
    fn folder(&mut self, id: DirectoryId, prefix: &str, after: &[&str]) -> Step<()> {
        if let [name, rest @ ..] = after
            && self.recursive
            && let Some(EntryRow::Directory(inner)) = self.tx.get(&(id, (*name).to_owned()))?
        {
            self.folder(inner, &format!("{prefix}{name}/"), rest)?;
        }
        let mut last = after.first().map(|name| (id, (*name).to_owned()));
        while self.found.len() < self.limit {
            let rows =
                self.tx.scan::<EntryRow>(&id, last.as_ref(), self.limit - self.found.len())?;
            for ((_, name), entry) in &rows {
                self.entry(&format!("{prefix}{name}"), *entry)?;
            }
            let Some((key, _)) = rows.into_iter().next_back() else { break };
            last = Some(key);
        }
        Ok(())
    }

    fn entry(&mut self, path: &str, entry: EntryRow) -> Step<()> {
        if self.found.len() >= self.limit {
            return Ok(());
        }
        match entry {
            EntryRow::Volume(id) => {
                let row: VolumeRow = self.tx.expect(&id)?;
                let info = volume_at(self.tx, (id, &row), path.to_owned(), &mut self.depths)?;
                self.found.push(ListingEntry::Volume(Box::new(info), options::of(self.tx, id)?));
                Ok(())
            }
            EntryRow::Directory(id) => {
                self.found.push(ListingEntry::Folder(path.to_owned()));
                if self.recursive { self.folder(id, &format!("{path}/"), &[]) } else { Ok(()) }
            }
        }
    }
}
