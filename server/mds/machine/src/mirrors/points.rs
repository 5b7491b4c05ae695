//! Manages the snapshots that hold a mirror's points: takes them, releases them, and makes them
//! visible to users.
//!
//! Invariant: a source releases the last point that the peer has acknowledged only when the peer
//! acknowledges a later one. The two sites therefore still have a common point after a forced
//! promotion.

use crate::access::rows::SharedRow;
use crate::attach::ExpectedHead;
use crate::layers::gc;
use crate::mirrors::refusal::MirrorRefusal;
use crate::mirrors::rows::{KeptSyncRow, MirrorPoint, MirrorRole, PointHealth};
use crate::mirrors::{clock, store};
use crate::nvme::rows::ExportedRow;
use crate::row::Counter;
use crate::snapshots::commands::{NewSnapshot, PendingSnapshot};
use crate::snapshots::rows::{Consistency, GroupedRow, SnapshotNameRow, SnapshotRow};
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::rows::{DeletedSnapshotRow, VolumeRow};
use crate::{Step, mirrors, snapshots, volumes};
use ogee_common::id::{SnapshotGroupId, VolumeId, VolumeSnapshotId};

/// The most points that a source keeps for a volume: the acknowledged one, and the latest ones that
/// the peer may have received.
pub const POINTS_MAX: usize = 4;
/// The name prefix of a sync's snapshot at the secondary.
pub const SYNC_PREFIX: &str = "mirror-";

/// Takes a hidden snapshot of a detached volume's real head.
pub(super) fn take(tx: &mut Tx<'_>, volume: VolumeId, now_unix_ms: u64) -> Step<VolumeSnapshotId> {
    let head: VolumeRow = tx.expect(&volume)?;
    let seq = namespace::head_seq(tx, &head)?;
    let expected = ExpectedHead { layer: head.layer, seq, attached: None };
    let consistency = Consistency::Detached;
    let new = NewSnapshot { volume, name: None, expected, consistency, now_unix_ms };
    let PendingSnapshot { id, row, layer } = snapshots::commands::begin_on(tx, &new, None)?;
    tx.put(&row.layer, &layer);
    tx.put(&id, &row);
    Ok(id)
}

/// Makes a hidden snapshot the newest point of its volume, which must be primary.
pub(super) fn add(tx: &mut Tx<'_>, snapshot: VolumeSnapshotId, id: u64, unix_ms: u64) -> Step<()> {
    let taken: SnapshotRow = tx.get(&snapshot)?.ok_or(MirrorRefusal::Changed)?;
    let mut row = mirrors::of(tx, taken.volume)?;
    if row.role != MirrorRole::Primary || row.points.iter().any(|p| p.snapshot >= snapshot) {
        return Err(MirrorRefusal::Changed.into());
    }
    clock::note_point(tx, unix_ms)?;
    let health = PointHealth::Good;
    row.points.push(MirrorPoint { id, snapshot, unix_ms, health, is_shared: false });
    if row.points.len() > POINTS_MAX {
        row.points.remove(usize::from(row.points[0].is_shared));
    }
    store::put(tx, taken.volume, &row)?;
    gc::put_snapshot(tx, snapshot, &tx.expect(&snapshot)?)
}

pub(super) fn acknowledge(tx: &mut Tx<'_>, volume: VolumeId, point: u64) -> Step<()> {
    let mut row = mirrors::of(tx, volume)?;
    let at = row.points.iter().rposition(|known| known.id == point);
    let Some(at) = at.filter(|_| !row.is_secondary()) else { return Ok(()) };
    row.points.drain(..at);
    row.points[0].is_shared = true;
    store::put(tx, volume, &row)
}

/// Whether a sync may use a point as its base. The point must be in good health, and must not
/// depend on a backing backup.
pub fn is_fit_base(tx: &Tx<'_>, point: &MirrorPoint) -> Step<bool> {
    let layer = tx.expect::<SnapshotRow>(&point.snapshot)?.layer;
    Ok(point.health == PointHealth::Good && volumes::backup_below(tx, layer)?.is_none())
}

/// Records that these snapshots share a consistency point.
pub(super) fn tie(tx: &mut Tx<'_>, members: &[VolumeSnapshotId]) -> Step<()> {
    if let Ok(size @ 2..) = u32::try_from(members.len()) {
        let group = SnapshotGroupId(tx.next_id(Counter::SnapshotGroup)?);
        members.iter().for_each(|id| tx.put(id, &GroupedRow { group, size }));
    }
    Ok(())
}

/// Makes a hidden snapshot visible as `name`, and takes it out of the trash. If the name is taken,
/// a number is appended, starting with the snapshot's id.
pub(super) fn show(tx: &mut Tx<'_>, id: VolumeSnapshotId, name: &str) -> Step<()> {
    let mut row: SnapshotRow = tx.expect(&id)?;
    if !row.hidden {
        return Ok(());
    }
    tx.delete::<SnapshotNameRow>(&(row.volume, row.name));
    row.name = name.to_owned();
    for number in id.0.. {
        if !tx.has::<SnapshotNameRow>(&(row.volume, row.name.clone()))? {
            break;
        }
        row.name = format!("{name:.200}-{number}");
    }
    row.hidden = false;
    tx.put(&(row.volume, row.name.clone()), &SnapshotNameRow(id));
    tx.clear::<DeletedSnapshotRow>(&id)?;
    let mut volume: VolumeRow = tx.expect(&row.volume)?;
    volume.snapshots += 1;
    tx.put(&row.volume, &volume);
    gc::put_snapshot(tx, id, &row)
}

/// Deletes the snapshot of an expired sync, unless a user has shared or exported it, or has
/// recovered it under another name. With `is_held`, the sync's record is kept and marked as held
/// instead of being deleted.
pub(super) fn expire(tx: &mut Tx<'_>, id: VolumeSnapshotId, is_held: bool) -> Step<()> {
    let Some(row) = tx.get::<SnapshotRow>(&id)? else { return Ok(()) };
    let key = (row.volume, id);
    let Some(kept) = tx.get::<KeptSyncRow>(&key)? else { return Ok(()) };
    match is_held {
        true => tx.put(&key, &KeptSyncRow { is_held, ..kept }),
        false => tx.delete::<KeptSyncRow>(&key),
    }
    let is_used = tx.has::<SharedRow>(&id)? || tx.has::<ExportedRow>(&key)?;
    if row.name.starts_with(SYNC_PREFIX) && !is_used {
        snapshots::commands::hide(tx, id, row)?;
    }
    snapshots::commands::reap(tx, id).map(drop)
}
