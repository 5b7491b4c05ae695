//! Volume snapshots: each preserves one seq of a layer.
//!
//! **Exactness (INV).** Once the snapshot at seq `s` is ready, no copyset of the layer accepts a
//! write with a seq up to `s`. These clients could still send one:
//! - The attached client, unless it was quiesced until the commit.
//! - An earlier client of this head that never detached or that abandoned writes. It may use any
//!   seq, because it can learn newer ones from refusals.
//!
//! Without such a client, the snapshot is ready at once (volume detached) or when the leader
//! confirms that the quiesce lasted. Otherwise every copyset is first sealed at `s + 1`, which cuts
//! each client's writes consistently with their order. **A layer sealed at `m` stays sealed at
//! `m`**: new segments are sealed before a writer sees them (`attach::allocate`). No segment is
//! placed while a snapshot awaits confirmation, because its data could belong to either side.
//!
//! **Deletion.** A snapshot that has child layers, from clones or from rollbacks, is hidden and
//! deleted with the last of them. Otherwise its versions merge into the next needed seq: the next
//! snapshot's or the layer's own. In a former head, data after the last snapshot is freed.

pub mod clones;
pub mod commands;
pub mod groups;
pub mod rows;

use crate::layers::rows::LayerRow;
use crate::pool_moves::rows::{MovePinRow, PoolMoveRow};
use crate::refusal::CommandRefusal;
use crate::snapshots::rows::{
    GroupedRow, LayerSnapshotRow, SnapshotGroupRow, SnapshotNameRow, SnapshotRow, SnapshotState,
};
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::rows::DeletedSnapshotRow;
use crate::{Step, layers, mirrors};
use ogee_common::id::{LayerId, SnapshotGroupId, VolumeId, VolumeSeq, VolumeSnapshotId};
use ogee_common::limits::ANCESTRY_DEPTH_MAX;
use ogee_common::name::parse_id;

/// The name prefix of a hidden snapshot, such as one that was taken only to clone a live volume.
pub(crate) const FOR_CLONE: &str = ".clone-";

/// Whether a snapshot can be removed, because neither its volume, nor a clone, nor a pool move
/// needs it.
pub(crate) fn is_unused(tx: &Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step<bool> {
    Ok(row.clones == 0 && !is_needed_by_volume(tx, id, row)? && !tx.has::<MovePinRow>(&id)?)
}

/// Whether a snapshot must be kept for the sake of its own volume: it is visible, is the parent of
/// a layer that a rollback created, is in the trash, or is pinned by a mirror.
pub(crate) fn is_needed_by_volume(
    tx: &Tx<'_>,
    id: VolumeSnapshotId,
    row: &SnapshotRow,
) -> Step<bool> {
    Ok(!row.hidden
        || row.rollbacks > 0
        || is_in_trash(tx, id)?
        || mirrors::is_pinned(tx, row.volume, id)?)
}

/// Looks up a visible snapshot of `volume` by its name or by `id:N`. `path` is used only in the
/// error. Fails with `NotFound`.
pub fn named(
    tx: &Tx<'_>,
    volume: VolumeId,
    path: &str,
    name: &str,
) -> Step<(VolumeSnapshotId, SnapshotRow)> {
    let missing =
        || CommandRefusal::NoSuchSnapshot { path: path.to_owned(), name: name.to_owned() };
    let id = match parse_id(name) {
        Some(id) => VolumeSnapshotId(id),
        None => tx.get::<SnapshotNameRow>(&(volume, name.to_owned()))?.ok_or_else(missing)?.0,
    };
    let row = tx.get::<SnapshotRow>(&id)?.filter(|row| row.volume == volume && !row.hidden);
    Ok((id, row.ok_or_else(missing)?))
}

/// Like [`named`], and looks up the volume too, which may be deleted.
pub fn find(tx: &Tx<'_>, path: &str, name: &str) -> Step<(VolumeSnapshotId, SnapshotRow)> {
    named(tx, namespace::volume_even_if_deleted(tx, path)?.0, path, name)
}

/// Like [`named`], but also finds the hidden snapshots that workers must read. A parent of clones,
/// which backups read, is found by its hidden name. A snapshot that a pool move or a mirror needs
/// is found by its id.
pub fn readable(
    tx: &Tx<'_>,
    volume: VolumeId,
    path: &str,
    name: &str,
) -> Step<(VolumeSnapshotId, SnapshotRow)> {
    if let Some(id) = parse_id(name).map(VolumeSnapshotId)
        && let Some(row) = tx.get::<SnapshotRow>(&id)?.filter(|row| row.volume == volume)
        && row.hidden
        && (tx.has::<MovePinRow>(&id)?
            || mirrors::is_pinned(tx, volume, id)?
            || is_being_copied(tx, &row)?)
    {
        return Ok((id, row));
    }
    if let Some(SnapshotNameRow(id)) = tx.get(&(volume, name.to_owned()))? {
        let row: SnapshotRow = tx.expect(&id)?;
        if row.clones > 0 {
            return Ok((id, row));
        }
    }
    named(tx, volume, path, name)
}

/// Returns the seqs of the layer's nearest snapshots before `seq` (0 if there is none) and after
/// it.
pub(crate) fn neighbours(
    tx: &Tx<'_>,
    id: LayerId,
    seq: VolumeSeq,
) -> Step<(VolumeSeq, Option<VolumeSeq>)> {
    let behind = tx.scan::<LayerSnapshotRow>(&id, Some(&(id, seq)), 1)?;
    let next = behind.first().map(|((_, s), _)| *s);
    let before = tx.scan_range::<LayerSnapshotRow>(&(id, VolumeSeq(0)), &(id, seq), usize::MAX)?;
    let after = before.last().map_or(VolumeSeq(0), |((_, s), _)| *s);
    Ok((after, next))
}

/// Builds the row of a new layer whose parent is `snapshot`.
pub(crate) fn layer_on(tx: &Tx<'_>, volume: VolumeId, snapshot: &SnapshotRow) -> Step<LayerRow> {
    if snapshot.state != SnapshotState::Ready {
        return Err(CommandRefusal::NotReady { name: snapshot.name.clone() }.into());
    }
    let below: LayerRow = tx.expect(&snapshot.layer)?;
    // The depth in the row is stale if an ancestor has been flattened, so count it.
    let depth = layers::depth(tx, &below)? + 1;
    if depth as usize > ANCESTRY_DEPTH_MAX {
        return Err(CommandRefusal::TooDeep { depth }.into());
    }
    let parent = Some(snapshot.as_parent());
    let inherited = snapshot.segments;
    Ok(LayerRow { parent, depth, inherited, ..layers::first(volume, below.pool) })
}

/// The snapshot's group, if that group is neither confirmed nor dropped.
pub fn group_in_progress(tx: &Tx<'_>, snapshot: VolumeSnapshotId) -> Step<Option<SnapshotGroupId>> {
    let Some(GroupedRow { group, .. }) = tx.get(&snapshot)? else { return Ok(None) };
    Ok(tx.get::<SnapshotGroupRow>(&group)?.map(|_| group))
}

pub fn is_in_trash(tx: &Tx<'_>, snapshot: VolumeSnapshotId) -> Step<bool> {
    Ok(tx.has::<DeletedSnapshotRow>(&snapshot)?)
}

/// Whether a pool move is copying this snapshot as the template of its volume.
fn is_being_copied(tx: &Tx<'_>, snapshot: &SnapshotRow) -> Step<bool> {
    let at = Some(snapshot.as_parent());
    Ok(tx.all::<PoolMoveRow>()?.iter().any(|(_, row)| row.template == at))
}
