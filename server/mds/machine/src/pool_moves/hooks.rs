//! Adapts pool moves to what other commands have changed.

use crate::command::Command;
use crate::layers::rows::LayerRow;
use crate::mirrors::rows::MirrorRow;
use crate::placement::salvage::SalvageCommand;
use crate::pool_moves::refusal::PoolMoveRefusal;
use crate::pool_moves::rows::{PoolMoveRow, SnapshotCopyRow};
use crate::pool_moves::{cleanup, failure, progress};
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use crate::volumes::rows::{VolumeOptionsRow, VolumeRow};
use crate::{Step, layers, pool_moves};
use ogee_common::id::{LayerId, VolumeId};
use std::collections::BTreeSet;

/// Inspects the changes of a command. Fails the moves that cannot continue, copies changed volume
/// options to the targets, and releases the copies of removed snapshots.
pub(crate) fn follow(tx: &mut Tx<'_>, command: &Command, now_unix_ms: u64) -> Step<()> {
    for id in Vec::from_iter(tx.changed_keys::<VolumeRow>()) {
        if let Some(row) = tx.get::<PoolMoveRow>(&id)?
            && tx.get::<VolumeRow>(&id)?.is_none_or(|volume| volume.is_deleted())
        {
            failure::fail(tx, &row, "the volume was deleted", now_unix_ms)?;
        }
    }
    for id in Vec::from_iter(tx.changed_keys::<MirrorRow>()) {
        if let Some(row) = tx.get::<PoolMoveRow>(&id)?
            && let Some(why) = conflict_with_mirror(tx, id, &row)?
        {
            failure::fail(tx, &row, &why, now_unix_ms)?;
        }
    }
    // Keep the target's options current, so that it does not retain a data key that is wrapped with
    // an old key after a rekey.
    for id in Vec::from_iter(tx.changed_keys::<VolumeOptionsRow>()) {
        if let Some(row) = tx.get::<PoolMoveRow>(&id)? {
            pool_moves::copy_options(tx, id, row.target)?;
        }
    }
    if let Command::Salvage(
        SalvageCommand::DeclareLost { .. } | SalvageCommand::AcceptOlder { .. },
    ) = command
    {
        fail_salvaged(tx, now_unix_ms)?;
    }
    for id in Vec::from_iter(tx.changed_keys::<SnapshotRow>()) {
        if let Some(SnapshotCopyRow(copy)) = tx.get(&id)?
            && !tx.has::<SnapshotRow>(&id)?
        {
            tx.delete::<SnapshotCopyRow>(&id);
            cleanup::unpin(tx, Some(copy))?;
        }
    }
    Ok(())
}

/// Why a move cannot continue after the volume's mirror has changed, if there is a reason.
fn conflict_with_mirror(tx: &Tx<'_>, id: VolumeId, row: &PoolMoveRow) -> Step<Option<String>> {
    let Some(mirror) = tx.get::<MirrorRow>(&id)? else { return Ok(None) };
    if mirror.is_secondary() {
        return Ok(Some(PoolMoveRefusal::Secondary.to_string()));
    }
    // The leader's lock on the volume normally prevents this, but not across a change of leaders.
    for point in &mirror.points {
        if progress::has_skipped(tx, row, point.snapshot)? {
            let why = "its mirror needs a snapshot that was not copied; start the move again";
            return Ok(Some(why.to_owned()));
        }
    }
    Ok(None)
}

/// Fails each move whose volume or target may have lost writes. The salvage command has just
/// changed the rows of all affected layers, which is how they are found.
fn fail_salvaged(tx: &mut Tx<'_>, now_unix_ms: u64) -> Step<()> {
    let marked: BTreeSet<LayerId> = tx.changed_keys::<LayerRow>().collect();
    for (volume, row) in tx.all::<PoolMoveRow>()? {
        let mut is_hit = !pool_moves::layers_of(tx, volume)?.is_disjoint(&marked);
        for id in pool_moves::layers_of(tx, row.target)? {
            is_hit |= marked.contains(&id);
            is_hit |= !layers::lost_copysets(tx, id, &tx.expect(&id)?)?.is_empty();
        }
        if is_hit {
            let why = "a copyset has lost data, so the copy may be wrong; start the move again";
            failure::fail(tx, &row, why, now_unix_ms)?;
        }
    }
    Ok(())
}
