//! What calls return. As JSON, these types are also the answers of the REST API and of
//! `ogee --json`. No IO.

use crate::{Migration, MirrorRole, Owner};
use ogee_common::size::ByteLen;
use ogee_proto::access::GROUP_PREFIX;
use ogee_proto::mds as m;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// Up to 32 keys and values, each of up to 255 bytes. A key has letters, digits, `.`, `_`, `-` and
/// `/`. A value is any text without control characters.
pub type Labels = BTreeMap<String, String>;

pub(crate) fn has_all(labels: &Labels, wanted: &Labels) -> bool {
    wanted.iter().all(|(key, value)| labels.get(key) == Some(value))
}

pub(crate) fn unless_empty<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

/// What a volume was restored or mirrored from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct Origin {
    /// The disk id that the original had.
    pub disk_id: String,
    /// The backup's id, unless it came by mirroring.
    pub backup: Option<String>,
}

impl Origin {
    fn of(origin: m::Origin) -> Self {
        let backup = unless_empty(origin.backup).map(|id| format!("{id:016x}"));
        Self { disk_id: origin.known_as, backup }
    }
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.backup {
            Some(backup) => write!(f, "disk {}, backup {backup}", self.disk_id),
            None => write!(f, "disk {}, by mirroring", self.disk_id),
        }
    }
}

/// A volume, as it was at the time of the call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct VolumeInfo {
    /// Survives renames and rollbacks, and is never used again.
    pub id: u64,
    /// The volume's permanent id, which also appears in the names of sockets:
    /// `3f9a1c2e77b04d15-12`. It consists of the cluster's prefix and the volume's id, unless a
    /// restored or mirrored volume has adopted the disk id of its origin.
    pub disk_id: String,
    /// What it was restored or mirrored from.
    pub origin: Option<Origin>,
    /// Its name with its folders, such as `team/db`.
    pub path: String,
    /// Its size, in whole sectors.
    pub size_bytes: u64,
    /// The unit of IO: 512 or 4,096.
    pub sector_bytes: u32,
    /// The name of the key that opens it, if it is encrypted.
    pub key: Option<String>,
    /// Which version of that key: 16 hexadecimal digits.
    pub key_fingerprint: Option<String>,
    /// The pool that holds its data.
    pub pool: String,
    /// The pool to which it is moving.
    pub moving_to: Option<String>,
    /// The task that moves it there.
    pub move_task: Option<u64>,
    /// What it is at this site, if it is mirrored. Only a primary can be written.
    pub mirror_role: Option<MirrorRole>,
    /// Its tenant; empty if it has none.
    pub tenant: String,
    /// The hosts to which it is assigned, and `group:NAME` for groups.
    pub hosts: Vec<String>,
    /// The VM, claim or mapping that it belongs to.
    pub owner: Option<Owner>,
    /// The live migration of its guest.
    pub migration: Option<Migration>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its rate limits.
    pub limits: Limits,
    /// The rate limits that its tenant imposes, which only an admin can change. The lower of these
    /// and `limits` applies.
    pub ceiling: Limits,
    /// When it was created.
    pub created_unix_ms: u64,
    /// The number of its snapshots.
    pub snapshots: u32,
    /// For a clone, the current name of the `volume@snapshot` that it shares data with; otherwise
    /// empty. A clone of a live volume names only the volume. A deleted source appears as `id:N`.
    pub parent: String,
    /// The id of that volume.
    pub parent_volume_id: Option<u64>,
    /// The id of that snapshot.
    pub parent_snapshot_id: Option<u64>,
    /// How many layers from clones and rollbacks lie below its own data.
    pub depth: u32,
    /// Whether a client has it open for writing.
    pub attached: bool,
    /// That client's host, program and process id.
    pub attached_by: String,
    /// Whether that client is dead, or cut off from the cluster.
    pub client_gone: bool,
    /// The id of the NVMe export that keeps it attached.
    pub nvme_export: Option<u64>,
    /// Completed parts of a running flatten. Listings leave it 0.
    pub flatten_done: u32,
    /// All parts of a running flatten, or 0. Listings leave it 0.
    pub flatten_total: u32,
    /// How many hours the trash keeps the volume after its deletion, if that differs from the
    /// cluster's setting. Listings leave it out.
    pub trash_hours: Option<u32>,
    /// The backup that a lazily restored volume still reads from, or empty.
    pub backup: String,
    /// The repository of that backup.
    pub backup_repository: String,
    /// For diagnosis: the layer that it writes to.
    pub layer: u64,
    /// For diagnosis: the seq that it writes with.
    pub seq: u64,
    /// For diagnosis: grows with each attach and rollback.
    pub attach_epoch: u64,
    /// For diagnosis: how many of its GiB have a placement.
    pub allocated_segments: u64,
}

impl VolumeInfo {
    /// The groups among its `hosts`, as `group:NAME`.
    pub fn groups(&self) -> impl Iterator<Item = &String> {
        self.hosts.iter().filter(|name| name.starts_with(GROUP_PREFIX))
    }

    pub(crate) fn of(v: m::Volume) -> Self {
        let disk_id = v.disk().to_string();
        let mirror_role = (v.mirror_role != 0).then(|| MirrorRole::of(v.mirror_role()));
        let backup = v.backup.map(|b| (format!("{:016x}", b.backup), b.repository));
        let (backup, backup_repository) = backup.unwrap_or_default();
        Self {
            id: v.id,
            path: v.path,
            size_bytes: v.size_bytes,
            sector_bytes: v.sector_bytes,
            key_fingerprint: v.key.as_ref().map(m::WrappedKey::fingerprint_text),
            key: v.key.map(|key| key.name),
            tenant: v.tenant,
            hosts: v.hosts,
            disk_id,
            origin: v.origin.map(Origin::of),
            owner: v.owner.map(Owner::of),
            migration: v
                .migration
                .map(|m::Migration { to, from_epoch }| Migration { to, from_epoch }),
            labels: v.labels,
            created_unix_ms: v.created_unix_ms,
            snapshots: v.snapshots,
            parent: v.parent,
            depth: v.depth,
            attached: v.attached,
            attached_by: v.attached_by,
            client_gone: v.client_gone,
            nvme_export: unless_empty(v.nvme_export),
            flatten_done: v.flatten_done,
            flatten_total: v.flatten_total,
            trash_hours: v.trash_hours,
            layer: v.layer,
            seq: v.seq,
            attach_epoch: v.attach_epoch,
            allocated_segments: v.allocated_segments,
            pool: v.pool_name,
            moving_to: unless_empty(v.moving_to),
            move_task: unless_empty(v.move_task),
            mirror_role,
            limits: v.limits.unwrap_or_default().into(),
            ceiling: v.ceiling.unwrap_or_default().into(),
            parent_volume_id: unless_empty(v.parent_volume),
            parent_snapshot_id: unless_empty(v.parent_snapshot),
            backup,
            backup_repository,
        }
    }
}

/// A part of a listing, in the order of paths.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct VolumePage {
    /// The volumes.
    pub volumes: Vec<VolumeInfo>,
    /// The paths of the folders.
    pub folders: Vec<String>,
    /// Pass this to [`crate::ListOptions::after`]. `None` on the last page.
    pub next: Option<String>,
}

/// A snapshot of a volume. Its content never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// Later snapshots have higher ids. An id is never used again.
    pub id: u64,
    /// The snapshot's permanent id, made of the cluster's prefix, the volume's id and its own id:
    /// `3f9a1c2e77b04d15-12@7`. It may instead have adopted an id from another cluster.
    pub disk_id: String,
    /// The disk id of its volume.
    pub volume_disk_id: String,
    /// Its name, unique within its volume.
    pub name: String,
    /// The path of its volume, or `id:N` if that is deleted.
    pub volume: String,
    /// The id of its volume.
    pub volume_id: u64,
    /// The last path of its volume, if that is deleted.
    pub deleted_volume: Option<String>,
    /// The size that the volume had.
    pub size_bytes: u64,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// When it was taken.
    pub created_unix_ms: u64,
    /// False while the cluster is still blocking the delayed writes of a client that did not
    /// respond when the snapshot was taken. Reads and clones of the snapshot wait until then.
    pub ready: bool,
    /// How many other volumes share its data, also those in the trash.
    pub clones: u32,
    /// How writes were stopped for the snapshot: `quiesced` (the writer paused), `detached` (there
    /// was no writer) or `bypassed` (the writer did not respond, so the chunkservers refused its
    /// late writes).
    pub consistency: String,
    /// Snapshots with the same number were taken at one moment.
    pub group: Option<u64>,
    /// The number of snapshots that were taken together in `group`; 0 without a group.
    pub group_size: u32,
    /// Every tenant may read and clone it.
    pub shared: bool,
    /// The id of its NVMe export. It cannot be deleted while it has one.
    pub nvme_export: Option<u64>,
    /// For diagnosis: the layer that holds it.
    pub layer: u64,
    /// For diagnosis: its seq in that layer.
    pub seq: u64,
}

impl SnapshotInfo {
    pub(crate) fn of(s: m::Snapshot) -> Self {
        Self {
            id: s.id,
            disk_id: s.disk().to_string(),
            volume_disk_id: s.volume_disk().to_string(),
            name: s.name,
            size_bytes: s.size_bytes,
            labels: s.labels,
            created_unix_ms: s.created_unix_ms,
            ready: s.ready,
            clones: s.clones,
            consistency: m::Consistency::from_wire(s.consistency).to_string(),
            group_size: s.group_size,
            shared: s.shared,
            nvme_export: unless_empty(s.nvme_export),
            layer: s.layer,
            seq: s.seq,
            volume: s.volume_path,
            volume_id: s.volume,
            deleted_volume: unless_empty(s.deleted_volume),
            group: unless_empty(s.group),
        }
    }
}

/// The result of a deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct Deleted {
    /// Until when the trash keeps it; 0 if it is gone permanently.
    pub until_unix_ms: u64,
    /// True if the volume was taken from a client by force, and some replicas are down and so do
    /// not yet refuse that client's writes.
    pub unfenced: bool,
}

/// The result of a rollback, for one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct RolledBack {
    /// The volume as it is now. It has the snapshot's size again.
    pub volume: VolumeInfo,
    /// The name of the snapshot in the trash that holds the volume's former content.
    pub undo: Option<String>,
}

/// What an item in the trash is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TrashKind {
    /// A deleted volume.
    Volume,
    /// A deleted snapshot.
    Snapshot,
    /// What a volume held before a rollback. It comes back as a snapshot.
    BeforeRollback,
}

/// A volume or snapshot that can be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct TrashItem {
    /// The id of the volume or snapshot.
    pub id: u64,
    /// What it is.
    pub kind: TrashKind,
    /// The volume's path. For a snapshot of a deleted volume, `id:N`.
    pub volume: String,
    /// The snapshot's name.
    pub snapshot: Option<String>,
    /// Its tenant; empty if it has none.
    pub tenant: String,
    /// The snapshot that the volume was rolled back to.
    pub rolled_back_to: Option<String>,
    /// Its size.
    pub size_bytes: u64,
    /// The space, including all replicas, that purging this item would free. Absent until it has
    /// been counted.
    pub held_bytes: Option<u64>,
    /// When it was deleted.
    pub deleted_unix_ms: u64,
    /// When the item will be deleted permanently. That may happen earlier if a disk fills up.
    pub until_unix_ms: u64,
}

impl TrashItem {
    pub(crate) fn of(item: m::TrashItem) -> Self {
        let kind = match (item.volume, item.rolled_back_to.is_empty()) {
            (0, true) => TrashKind::Snapshot,
            (0, false) => TrashKind::BeforeRollback,
            _ => TrashKind::Volume,
        };
        Self {
            id: item.volume.max(item.snapshot),
            kind,
            volume: item.path,
            tenant: item.tenant,
            snapshot: unless_empty(item.name),
            rolled_back_to: unless_empty(item.rolled_back_to),
            size_bytes: item.size_bytes,
            held_bytes: item.held_bytes,
            deleted_unix_ms: item.deleted_unix_ms,
            until_unix_ms: item.until_unix_ms,
        }
    }

    /// `volume` or `volume@snapshot`.
    pub fn name(&self) -> String {
        let Self { volume, snapshot, .. } = self;
        snapshot.as_ref().map_or_else(|| volume.clone(), |name| format!("{volume}@{name}"))
    }
}

/// A pool of disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct PoolInfo {
    /// Its id.
    pub id: u32,
    /// Its name.
    pub name: String,
    /// How many copies it keeps, each in another zone.
    pub replicas: u32,
    /// Zones that may fail in addition to `zones_down` without stopping IO, once no copyset is
    /// changing. With two replicas, the MDS must survive the failure too.
    pub failures_survived: u32,
    /// Zones in which a disk that still has replicas is down, hung or failed.
    pub zones_down: u32,
    /// An admin has accepted that its one replica survives no failure. The status then does not
    /// report that, and the pool does not prevent the maintenance of a host.
    pub risk_accepted: bool,
    /// How much more its volumes can write, after replicas, uneven zones and the disks' reserves.
    /// Like the next three fields, it leaves out disks that are down, failed or marked out. Pools
    /// that share a file system each count all of it, so do not add them up.
    pub available_bytes: u64,
    /// How much its volumes could store if the disks were empty.
    pub usable_capacity_bytes: u64,
    /// The size of its disks, before replication.
    pub raw_capacity_bytes: u64,
    /// The free space on them, before replication.
    pub raw_free_bytes: u64,
    /// How long a page must have gone unwritten before it is compressed. Absent if the compression
    /// is off.
    pub compress_after_seconds: Option<u64>,
    /// The size of the data on all its disks before compression, counting every replica.
    pub logical_bytes: u64,
    /// What that data takes on the disks.
    pub stored_bytes: u64,
    /// The replicas in which a pass of the compression is still running.
    pub compressing: u32,
    /// Its replication groups.
    pub copysets: u32,
    /// The number of copysets that the operator has asked for. With 0, the number grows with the
    /// disks.
    pub copysets_wanted: u32,
    /// The number of copysets that still have fewer or more replicas than `replicas`.
    pub copysets_changing: u32,
    /// Its disks.
    pub chunkservers: u32,
    /// The number of zones that its disks are in.
    pub zones: u32,
}

impl PoolInfo {
    pub(crate) fn of(p: m::Pool, disks: &[m::Chunkserver]) -> Self {
        let capacity = p.capacity(disks);
        let down = disks.iter().filter(|d| d.pool == p.name && d.copysets > 0 && d.is_down());
        let zones = std::collections::BTreeSet::from_iter(down.map(|disk| &disk.zone));
        let zones_down = u32::try_from(zones.len()).unwrap_or(u32::MAX);
        let tolerated = if p.replicas == 2 { 1 } else { p.replicas.saturating_sub(1) / 2 };
        Self {
            id: p.id,
            name: p.name,
            replicas: p.replicas,
            copysets: p.copysets,
            copysets_wanted: p.copysets_wanted,
            copysets_changing: p.copysets_changing,
            risk_accepted: p.risk_accepted,
            compress_after_seconds: p.compress_after_seconds,
            logical_bytes: p.logical_bytes,
            stored_bytes: p.stored_bytes,
            compressing: p.compressing,
            chunkservers: p.chunkservers,
            zones: p.zones,
            failures_survived: tolerated.saturating_sub(zones_down),
            zones_down,
            available_bytes: capacity.available_bytes,
            usable_capacity_bytes: capacity.usable_capacity_bytes,
            raw_capacity_bytes: capacity.raw_capacity_bytes,
            raw_free_bytes: capacity.raw_free_bytes,
        }
    }
}

/// A range of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Extent {
    /// Its first byte; a multiple of 4,096.
    pub offset: u64,
    /// Its length in bytes: whole sectors, never 0, and possibly many GiB.
    pub len: u64,
    /// It reads as zeros, so there is no need to read it.
    pub is_zero: bool,
}

/// The most IOs or bytes in a second. The default is no limit.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// The sustained rate; 0 is no limit. For bytes at least 65,536.
    pub rate: u64,
    /// A higher rate that is allowed after the volume has been idle, or 0 for none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub burst: u64,
    /// How many seconds a burst may last, 1 to 3,600.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub burst_seconds: u32,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// The rate limits of a volume. In a change, an absent limit stays as it is.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// All IOs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iops: Option<RateLimit>,
    /// Reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_iops: Option<RateLimit>,
    /// Writes and discards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_iops: Option<RateLimit>,
    /// Bytes read and written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<RateLimit>,
    /// Bytes read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_bytes: Option<RateLimit>,
    /// Bytes written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_bytes: Option<RateLimit>,
}

#[doc(hidden)]
impl From<m::VolumeLimits> for Limits {
    fn from(l: m::VolumeLimits) -> Self {
        let of = |m::RateLimit { rate, burst, burst_seconds }| {
            (rate > 0).then_some(RateLimit { rate, burst, burst_seconds })
        };
        Self {
            iops: l.iops.and_then(of),
            read_iops: l.read_iops.and_then(of),
            write_iops: l.write_iops.and_then(of),
            bytes: l.bytes.and_then(of),
            read_bytes: l.read_bytes.and_then(of),
            write_bytes: l.write_bytes.and_then(of),
        }
    }
}

impl Limits {
    pub(crate) fn message(self) -> m::VolumeLimits {
        let of =
            |RateLimit { rate, burst, burst_seconds }| m::RateLimit { rate, burst, burst_seconds };
        m::VolumeLimits {
            iops: self.iops.map(of),
            read_iops: self.read_iops.map(of),
            write_iops: self.write_iops.map(of),
            bytes: self.bytes.map(of),
            read_bytes: self.read_bytes.map(of),
            write_bytes: self.write_bytes.map(of),
        }
    }
}

/// `iops 500 (2000 for 30 s), write_bytes 100 MiB/s`, or `-`.
impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = [
            ("iops", self.iops),
            ("read_iops", self.read_iops),
            ("write_iops", self.write_iops),
            ("bytes", self.bytes),
            ("read_bytes", self.read_bytes),
            ("write_bytes", self.write_bytes),
        ];
        let one = |(name, limit): (&str, Option<RateLimit>)| {
            let RateLimit { rate, burst, burst_seconds } = limit?;
            let text = |n| {
                if name.ends_with("bytes") { format!("{}/s", ByteLen(n)) } else { format!("{n}") }
            };
            let burst = (burst > 0).then(|| format!(" ({} for {burst_seconds} s)", text(burst)));
            Some(format!("{name} {}{}", text(rate), burst.unwrap_or_default()))
        };
        let text = all.into_iter().filter_map(one).collect::<Vec<_>>().join(", ");
        f.write_str(if text.is_empty() { "-" } else { &text })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_shown() {
        let iops = Some(RateLimit { rate: 500, burst: 2000, burst_seconds: 30 });
        let write_bytes = Some(RateLimit { rate: 100 << 20, ..RateLimit::default() });
        let limits = Limits { iops, write_bytes, ..Limits::default() };
        assert_eq!(limits.to_string(), "iops 500 (2000 for 30 s), write_bytes 100 MiB/s");
        assert_eq!(Limits::default().to_string(), "-");
    }
}
