//! Clones and rollbacks, which both create a layer on a snapshot. The cost does not depend on the
//! volume's size, because a layer refers to its parent's placement (see [`crate::layers`]).
//!
//! Invariants: a parent is a ready snapshot, so it never changes under its children; a rollback
//! keeps every visible snapshot and only moves the volume's head; no layer has more than
//! [`ogee_common::limits::ANCESTRY_DEPTH_MAX`] ancestors.

use crate::attach::taking;
use crate::layers::gc;
use crate::layers::rows::LayerRow;
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use crate::volumes::lifecycle::NewVolume;
use crate::volumes::rows::VolumeRow;
use crate::volumes::{encryption, info, lifecycle, namespace, options, trash};
use crate::{Step, attach, snapshots};
use ogee_common::id::{AttachEpoch, LayerId, VolumeId, VolumeSnapshotId};
use serde::{Deserialize, Serialize};

/// Creates a volume from a snapshot. It inherits the pool, the key, the sector size, and the
/// size unless it is given. Fails with `NotFound`, `AlreadyExists`, `InvalidArgument` or
/// `Limit`, or with `Unavailable` while the snapshot is not ready.
pub fn clone_volume(
    tx: &mut Tx<'_>,
    id: VolumeSnapshotId,
    mut new: NewVolume<'_>,
    size_bytes: Option<u64>,
) -> Step {
    let snapshot: SnapshotRow = tx.get(&id)?.ok_or(CommandRefusal::SnapshotGone)?;
    let source: VolumeRow = tx.expect(&snapshot.volume)?;
    new.pool = source.pool;
    new.options.key = encryption::key_of(tx, snapshot.volume)?;
    new.options.sector_bytes = options::of(tx, snapshot.volume)?.sector_bytes;
    new.size_bytes = size_bytes.unwrap_or(snapshot.size_bytes);
    namespace::check_size(snapshot.size_bytes, new.size_bytes, new.options.sector_bytes)?;
    let layer = snapshots::layer_on(tx, VolumeId(0), &snapshot)?;
    let (volume, child) = lifecycle::insert(tx, new, |volume| LayerRow { volume, ..layer })?;
    gc::join_parent(tx, child, volume, snapshot.as_parent())?;
    info::volume_now(tx, volume)
}

/// Rolls back several volumes atomically. For each part with `keep_ms`, first tries to save the
/// current content in the trash, so that the rollback can be undone. Fails with the first refusal
/// of [`rollback`].
pub(crate) fn rollback_all(tx: &mut Tx<'_>, parts: &[RollbackPart], now_unix_ms: u64) -> Step {
    let mut done = vec![];
    for RollbackPart { path, snapshot, ends, keep_ms } in parts {
        let to = snapshots::named(tx, namespace::volume(tx, path)?.0, path, snapshot)?.1.name;
        let keep = |keep_ms| trash::keep_head(tx, path, &to, now_unix_ms, keep_ms);
        let undo = keep_ms.map(keep).transpose()?.flatten();
        rollback(tx, path, snapshot, *ends)?;
        let (id, row) = namespace::volume(tx, path)?;
        done.push((info::volume(tx, id, &row)?, undo));
    }
    Ok(CommandOutcome::RolledBack(done))
}

/// Rolls a volume back to one of its snapshots. Clients can no longer read the old head, and its
/// data is freed unless a snapshot needs it.
///
/// An attached volume is refused unless `ends` is the epoch of that attach, which the rollback then
/// ends. Fails with `NotFound`, `Attached` or `Limit`, or with `Unavailable` while the snapshot is
/// not ready.
pub fn rollback(tx: &mut Tx<'_>, path: &str, name: &str, ends: Option<AttachEpoch>) -> Step<()> {
    let (volume_id, mut volume) = namespace::volume(tx, path)?;
    let (_, snapshot) = snapshots::named(tx, volume_id, path, name)?;
    attach::refuse_during_migration(&volume)?;
    if let Some(other) = volume.attached.take().filter(|attached| ends != Some(attached.epoch)) {
        return Err(other.refusal().into());
    }
    volume.outdate_guests();
    let old = rebase_head(tx, (volume_id, volume), &snapshot)?;
    let has_writer = ends.is_some() || taking::is_unfenced(tx, volume_id)?;
    leave_head(tx, old, has_writer)
}

/// Retires a former head layer: orders its copysets to reject the layer's clients, and frees the
/// data that no snapshot needs. `has_writer` must be true if a client may still send writes to it.
pub(crate) fn leave_head(tx: &mut Tx<'_>, old: LayerId, has_writer: bool) -> Step<()> {
    if has_writer {
        gc::fence_head(tx, old)?;
    }
    gc::retire_head(tx, old)?;
    // With a writer, the fence on the old head also rejects its readers, so they need no order of
    // their own.
    if !has_writer {
        gc::refuse_readers(tx, old)?;
    }
    gc::free_unread(tx, old)
}

/// Gives a detached volume a new head on one of its snapshots. Returns the old head, which the
/// caller must retire. Fails with `Limit` or `Unavailable`.
pub fn rebase_head(
    tx: &mut Tx<'_>,
    (id, mut volume): (VolumeId, VolumeRow),
    snapshot: &SnapshotRow,
) -> Step<LayerId> {
    let layer = snapshots::layer_on(tx, id, snapshot)?;
    let child = LayerId(tx.next_id(Counter::Layer)?);
    tx.put(&child, &layer);
    let old = std::mem::replace(&mut volume.layer, child);
    volume.size_bytes = snapshot.size_bytes;
    tx.put(&id, &volume);
    // Add the new child first. The old head may have the same parent snapshot, and retiring the
    // last child could delete it.
    gc::join_parent(tx, child, id, snapshot.as_parent())?;
    Ok(old)
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollbackPart {
    pub path: String,
    pub snapshot: String,
    /// The epoch of the attach that the rollback may end. Any other attach makes the rollback fail.
    pub ends: Option<AttachEpoch>,
    /// How long the trash keeps the volume's former content, in milliseconds. With `None`, the
    /// writes since the last snapshot cannot be recovered.
    pub keep_ms: Option<u64>,
}
