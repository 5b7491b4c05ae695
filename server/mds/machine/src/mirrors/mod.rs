//! Volumes that are mirrored to or from a peer. ADR 0050 has the design.
//!
//! ```text
//!            a policy selects it             Demote
//!   ordinary ───────────────────> primary <─────────> demoted
//!                                    ^    Promote        │
//!                                    │ Promote           │ a sync from the peer
//!   (none) ────────────────────> secondary <─────────────┘
//!            a sync from the peer
//! ```
//!
//! Invariants:
//! - Only a primary has guests. Only the holder of its open sync writes to a secondary.
//! - A secondary's head is a scratch area for the sync in progress. All other readers see
//!   [`last_sync`].
//! - A point's snapshot exists as long as the point. Deleting the snapshot only hides it.
//! - Nothing from a peer changes a primary, or a volume that is not mirrored with that peer.

pub mod clock;
pub mod commands;
pub mod damage;
pub mod eligibility;
pub mod ending;
pub mod heads;
pub mod hooks;
pub mod inheritance;
pub mod points;
pub mod refusal;
pub mod roles;
pub mod rows;
pub mod selection;
pub mod store;
pub mod syncs;
pub mod templates;
pub mod verification;

use crate::Step;
use crate::access::rows::{PeerRow, SharedRow};
use crate::layers::rows::{LayerRow, ParentRef};
use crate::mirrors::refusal::MirrorRefusal;
use crate::mirrors::rows::KeptSyncRow;
use crate::mirrors::rows::MirrorGroupRow;
use crate::mirrors::rows::MirrorRole;
use crate::mirrors::rows::MirrorRow;
use crate::mirrors::rows::MirroredDiskRow;
use crate::mirrors::rows::OpenSyncRow;
use crate::mirrors::rows::SyncAliasRow;
use crate::mirrors::rows::TemplateRow;
use crate::snapshots::rows::{SnapshotRow, TemporaryRow};
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::rows::VolumeRow;
use ogee_common::id::{PeerId, VolumeId, VolumeSnapshotId};
use ogee_common::owner::DiskId;

fn require_peer(tx: &Tx<'_>, peer: PeerId) -> Step<PeerRow> {
    Ok(tx.get(&peer)?.ok_or(MirrorRefusal::Changed)?)
}

/// The mirror row of a volume, which the leader saw when it proposed the command. Fails if it is
/// gone.
pub fn of(tx: &Tx<'_>, id: VolumeId) -> Step<MirrorRow> {
    Ok(tx.get(&id)?.ok_or(MirrorRefusal::Changed)?)
}

/// The volume that this site mirrors with a peer under a disk id.
pub fn by_disk(tx: &Tx<'_>, peer: PeerId, disk: DiskId) -> Step<Option<(VolumeId, MirrorRow)>> {
    let Some(MirroredDiskRow(id)) = tx.get(&(peer, disk.to_string()))? else { return Ok(None) };
    Ok(Some((id, tx.expect(&id)?)))
}

/// The volumes of a group, by id, without those in the trash.
pub fn members(tx: &Tx<'_>, peer: PeerId, group: u64) -> Step<Vec<(VolumeId, MirrorRow)>> {
    let mut members = vec![];
    for ((.., id), MirrorGroupRow) in tx.under::<MirrorGroupRow>(&(peer, group))? {
        let row: MirrorRow = tx.expect(&id)?;
        if !row.is_template() && !tx.expect::<VolumeRow>(&id)?.is_deleted() {
            members.push((id, row));
        }
    }
    Ok(members)
}

/// The path or `id:N` by which a user can name a volume.
pub fn path_of(tx: &Tx<'_>, id: VolumeId) -> Step<String> {
    namespace::selector_of(tx, id, &tx.expect(&id)?)
}

pub fn role_of(tx: &Tx<'_>, id: VolumeId) -> Step<Option<MirrorRole>> {
    Ok(tx.get::<MirrorRow>(&id)?.map(|row| row.role))
}

pub fn is_secondary(tx: &Tx<'_>, id: VolumeId) -> Step<bool> {
    Ok(role_of(tx, id)? == Some(MirrorRole::Secondary))
}

/// Whether a volume is a secondary that has no content yet.
pub fn awaits_first_sync(tx: &Tx<'_>, id: VolumeId) -> Step<bool> {
    Ok(tx.get::<MirrorRow>(&id)?.is_some_and(|row| row.is_secondary() && row.points.is_empty()))
}

/// The snapshot that holds a secondary's visible content; `None` for any other volume. Fails with
/// `InUse` before the first complete sync.
pub fn last_sync(tx: &Tx<'_>, id: VolumeId) -> Step<Option<(VolumeSnapshotId, SnapshotRow)>> {
    let Some(row) = tx.get(&id)?.filter(MirrorRow::is_secondary) else { return Ok(None) };
    match row.points.last() {
        Some(point) => Ok(Some((point.snapshot, tx.expect(&point.snapshot)?))),
        None => Err(MirrorRefusal::NoSync { path: path_of(tx, id)? }.into()),
    }
}

/// The wall-clock time of a secondary's data; `None` for any other volume.
pub(crate) fn secondary_as_of_unix_ms(tx: &Tx<'_>, id: VolumeId) -> Step<Option<u64>> {
    let row = tx.get(&id)?.filter(MirrorRow::is_secondary);
    let Some(last) = row.and_then(|mut row| row.points.pop()) else { return Ok(None) };
    Ok(Some(clock::of(tx)?.unix_ms(last.unix_ms)))
}

/// The size of a secondary's last complete sync. Its head may already have the size of an
/// unfinished one.
pub(crate) fn visible_size(tx: &Tx<'_>, id: VolumeId) -> Step<Option<u64>> {
    let row = tx.get(&id)?.filter(MirrorRow::is_secondary);
    let Some(last) = row.and_then(|mut row| row.points.pop()) else { return Ok(None) };
    Ok(tx.get::<SnapshotRow>(&last.snapshot)?.map(|sync| sync.size_bytes))
}

/// The layer and seq at which a snapshot is read. A backup's temporary snapshot of a secondary is
/// read at the underlying sync. Otherwise each backup would read a different layer, and the next
/// backup could not ask what has changed since.
pub(crate) fn read_at(tx: &Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step<ParentRef> {
    // Use the alias only while the sync is still the layer's parent, which a flatten or a pool move
    // changes. Never use it for a shared snapshot, because access to that is granted by its own
    // layer and seq.
    if let Some(SyncAliasRow(sync)) = tx.get(&id)?
        && tx.expect::<LayerRow>(&row.layer)?.parent == Some(sync)
        && tx.has::<TemporaryRow>(&id)?
        && !tx.has::<SharedRow>(&id)?
    {
        return Ok(sync);
    }
    Ok(row.as_parent())
}

/// Whether a mirror needs this snapshot of `volume`.
pub fn is_pinned(tx: &Tx<'_>, volume: VolumeId, id: VolumeSnapshotId) -> Step<bool> {
    if let Some(row) = tx.get::<MirrorRow>(&volume)?
        && (row.points.iter().any(|point| point.snapshot == id)
            || tx.get::<KeptSyncRow>(&(volume, id))?.is_some_and(|sync| sync.is_held))
    {
        return Ok(true);
    }
    Ok(tx.has_under::<TemplateRow>(&id)?)
}

fn is_running_sync(tx: &Tx<'_>, row: &MirrorRow, holder: u64) -> Step<bool> {
    Ok(row.holder() == Some(holder) && tx.has::<OpenSyncRow>(&holder)?)
}

/// Fails with `Fenced` unless `holder` identifies the sync that is now writing to this secondary.
pub fn require_running_sync(tx: &Tx<'_>, id: VolumeId, holder: u64) -> Step<()> {
    match tx.get::<MirrorRow>(&id)? {
        Some(row) if is_running_sync(tx, &row, holder)? => Ok(()),
        _ => Err(MirrorRefusal::Fenced.into()),
    }
}

/// Fails with `InUse` if the volume is demoted or a secondary, unless `holder` is that of its sync.
pub fn require_writable(tx: &Tx<'_>, id: VolumeId, holder: Option<u64>) -> Step<()> {
    let Some(row) = tx.get::<MirrorRow>(&id)? else { return Ok(()) };
    let is_worker = holder.map_or(Ok(false), |holder| is_running_sync(tx, &row, holder))?;
    match row.role {
        MirrorRole::Demoted => Err(MirrorRefusal::IsDemoted { path: path_of(tx, id)? }.into()),
        MirrorRole::Secondary if !is_worker => {
            Err(MirrorRefusal::IsSecondary { path: path_of(tx, id)? }.into())
        }
        _ => Ok(()),
    }
}
