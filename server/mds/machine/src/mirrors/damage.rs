//! Adjusts mirrors after a salvage or a metadata recovery.
//!
//! Invariants: no sync is written on top of data that may have changed, because later syncs send
//! only differences and would never repair it. A head that guests may have written is never treated
//! as a secondary's disposable head.

use crate::layers::gc;
use crate::mirrors::roles::WRITABLE_EPOCH_JUMP;
use crate::mirrors::rows::{
    KeptSyncRow, MirrorPoint, MirrorRole, MirrorRow, OpenSyncRow, PointHealth, SecondaryHead,
    TemplateRow,
};
use crate::mirrors::{roles, store, templates};
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::{Step, layers, unless_refused};
use ogee_common::id::{AttachEpoch, CopysetId, LayerId, VolumeId, VolumeSnapshotId};
use std::collections::BTreeSet;

/// Invalidates the mirror state that has data in `copysets`, which may have lost writes, or in lost
/// copysets. Points become damaged, the heads of secondaries become dirty, and templates are
/// released.
pub(crate) fn after_salvage(tx: &mut Tx<'_>, copysets: &BTreeSet<CopysetId>) -> Step<()> {
    let is_hit = |tx: &Tx<'_>, id: LayerId| -> Step<bool> {
        let layer = tx.expect(&id)?;
        Ok(!layers::copysets(tx, id, &layer)?.is_disjoint(copysets)
            || !layers::lost_copysets(tx, id, &layer)?.is_empty())
    };
    // Treat a missing snapshot as damaged. A metadata recovery may have removed it earlier in this
    // transaction.
    let is_snapshot_hit = |tx: &Tx<'_>, id: VolumeSnapshotId| {
        tx.get::<SnapshotRow>(&id)?.map_or(Ok(true), |row| is_hit(tx, row.layer))
    };
    for (id, mut row) in tx.all::<MirrorRow>()? {
        for point in &mut row.points {
            if is_snapshot_hit(tx, point.snapshot)? {
                point.health = PointHealth::Damaged;
            }
        }
        if row.is_secondary() && is_hit(tx, tx.expect::<VolumeRow>(&id)?.layer)? {
            row.head = SecondaryHead::Dirty;
        }
        store::put(tx, id, &row)?;
    }
    for ((snapshot, peer), _) in tx.all::<TemplateRow>()? {
        if is_snapshot_hit(tx, snapshot)? {
            templates::release(tx, snapshot, peer)?;
        }
    }
    Ok(())
}

/// Adapts the mirrors of an older copy of the metadata. Call this before the volumes' epochs are
/// raised. `fence_of` gives the highest epoch that a layer's copysets have seen. Returns the
/// volumes that were made writable after the copy, and are primary again.
pub fn after_recovery(
    tx: &mut Tx<'_>,
    is_deleted: impl Fn(&SnapshotRow) -> bool,
    fence_of: impl Fn(LayerId) -> AttachEpoch,
) -> Step<Vec<VolumeId>> {
    let exists = |tx: &Tx<'_>, id: VolumeSnapshotId| -> Step<bool> {
        Ok(tx.get(&id)?.is_some_and(|row| !is_deleted(&row)))
    };
    for ((snapshot, peer), _) in tx.all::<TemplateRow>()? {
        templates::release(tx, snapshot, peer)?;
    }
    for (holder, _) in tx.all::<OpenSyncRow>()? {
        tx.delete::<OpenSyncRow>(&holder);
    }
    let mut promoted = vec![];
    for (id, mut row) in tx.all::<MirrorRow>()? {
        let newest = row.current();
        let before = std::mem::take(&mut row.points);
        for point in &before {
            if exists(tx, point.snapshot)? {
                let health = point.health.max(PointHealth::Doubtful);
                row.points.push(MirrorPoint { health, ..*point });
            }
        }
        let volume: VolumeRow = tx.expect(&id)?;
        if row.role != MirrorRole::Primary
            && fence_of(volume.layer).0 >= volume.epoch.0 + WRITABLE_EPOCH_JUMP
        {
            tx.put(&id, &VolumeRow { attached: None, ..volume });
            // Passing the time 0 keeps the volume's epoch below the guest's, so that the guest
            // keeps its attach.
            unless_refused(roles::adopt(tx, id, row.disk, 0))?;
            roles::assign(tx, id, &row)?;
            row = roles::promoted(row);
            promoted.push(id);
        } else if row.role != MirrorRole::Primary && row.current() != newest {
            // Later syncs have deleted the snapshot of the current point. An older point may be
            // inconsistent with the rest of its group, so it counts as damaged.
            row.role = MirrorRole::Secondary;
            row.points.clear();
            for ((_, snapshot), kept) in tx.under::<KeptSyncRow>(&id)? {
                if exists(tx, snapshot)? {
                    let unix_ms = tx.expect::<SnapshotRow>(&snapshot)?.created_unix_ms;
                    let health = PointHealth::Damaged;
                    let id = kept.point;
                    row.points =
                        vec![MirrorPoint { id, snapshot, unix_ms, health, is_shared: true }];
                }
            }
        }
        if row.is_secondary() {
            row.head = SecondaryHead::Dirty;
        }
        // Bypass `store::put`, which could remove snapshots, because a recovery must not delete
        // anything.
        tx.put(&id, &row);
        for point in before {
            if let Some(snapshot) = tx.get(&point.snapshot)? {
                gc::put_snapshot(tx, point.snapshot, &snapshot)?;
            }
        }
    }
    Ok(promoted)
}
