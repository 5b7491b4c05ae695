//! What volumes and snapshots were restored from, and the disk ids that they have adopted. See
//! `docs/internals/ownership.md`.
//!
//! Invariants: a disk id refers to at most one volume. Another volume can adopt the id only after
//! the first has been purged, and only if it is a restored copy. No guest that ran before an
//! adoption can resume after it.

use crate::tx::Tx;
use crate::volumes::rows::{AdopterRow, OriginRow};
use crate::{Step, cluster};
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use ogee_common::owner::DiskId;

/// Stands for the live volume in the key of an [`OriginRow`].
pub const LIVE: VolumeSnapshotId = VolumeSnapshotId(0);

/// The id with this cluster's numbers; `None` for a foreign id that nothing has adopted.
pub fn native(tx: &Tx<'_>, disk: DiskId) -> Step<Option<DiskId>> {
    let cluster = cluster::id(tx)?;
    Ok(match tx.get(&disk.to_string())? {
        Some(AdopterRow { volume, snapshot }) => Some(DiskId { cluster, volume, snapshot }),
        None => (disk.cluster == cluster).then_some(disk),
    })
}

/// The id that a volume or snapshot has adopted.
pub fn adopted(tx: &Tx<'_>, volume: VolumeId, snapshot: VolumeSnapshotId) -> Step<Option<DiskId>> {
    Ok(tx.get::<OriginRow>(&(volume, snapshot))?.and_then(|row| row.adopted))
}
