//! What volumes and snapshots were restored from, and the disk ids that they have adopted. See
//! `docs/internals/ownership.md`.
//!
//! Invariants: a disk id means at most one volume. It passes on only when that volume is purged,
//! and only to a restored copy. No guest that ran before an adoption can resume after it.

use super::row::{PurgedVolumeRow, SnapshotRow, VolumeRow};
use super::{CommandOutcome, CommandRefusal, Step, Tx, info, migration, namespace};
use ogee_common::id::{AttachEpoch, VolumeId, VolumeSnapshotId};
use ogee_common::owner::{DiskId, Origin};
use serde::{Deserialize, Serialize};

/// Stands for the live volume in the key of an [`OriginRow`].
pub const LIVE: VolumeSnapshotId = VolumeSnapshotId(0);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginRow {
    pub origin: Origin,
    pub adopted: Option<DiskId>,
}

/// What has adopted the disk id in the key. The row outlives that, so that the id then means a
/// deleted disk, and not one of another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdopterRow {
    pub volume: VolumeId,
    pub snapshot: Option<VolumeSnapshotId>,
}

/// The id with this cluster's numbers; `None` for a foreign id that nothing has adopted.
pub fn native(tx: &Tx<'_>, disk: DiskId) -> Step<Option<DiskId>> {
    let cluster = info::cluster(tx)?;
    Ok(match tx.get(&disk.to_string())? {
        Some(AdopterRow { volume, snapshot }) => Some(DiskId { cluster, volume, snapshot }),
        None => (disk.cluster == cluster).then_some(disk),
    })
}

/// The id that a volume or snapshot has adopted.
pub fn adopted(tx: &Tx<'_>, volume: VolumeId, snapshot: VolumeSnapshotId) -> Step<Option<DiskId>> {
    Ok(tx.get::<OriginRow>(&(volume, snapshot))?.and_then(|row| row.adopted))
}

/// Records an origin. Fails with `NotFound`.
pub fn set(tx: &mut Tx<'_>, volume: VolumeId, snapshot: VolumeSnapshotId, origin: &Origin) -> Step {
    tx.get::<VolumeRow>(&volume)?.ok_or(CommandRefusal::VolumeGone)?;
    if snapshot != LIVE {
        let row = tx.get::<SnapshotRow>(&snapshot)?.filter(|row| row.volume == volume);
        row.ok_or(CommandRefusal::SnapshotGone)?;
    }
    let adopted = adopted(tx, volume, snapshot)?;
    tx.put(&(volume, snapshot), &OriginRow { origin: origin.clone(), adopted });
    Ok(CommandOutcome::Done)
}

/// Checks that a volume may adopt `disk`, and returns whether it has done so before. A deleted one
/// may, for the sake of its snapshots. Fails with `NotFound`, `InUse` or `Attached`.
pub fn check(tx: &Tx<'_>, id: VolumeId, disk: DiskId) -> Step<bool> {
    let volume: VolumeRow = tx.get(&id)?.ok_or(CommandRefusal::VolumeGone)?;
    let refuse = |why: String| Err(CommandRefusal::CannotAdopt { disk, why }.into());
    match tx.get::<OriginRow>(&(id, LIVE))? {
        Some(row) if row.adopted == Some(disk) => return Ok(true),
        Some(OriginRow { adopted: Some(other), .. }) => {
            return refuse(format!("it has adopted {other}"));
        }
        Some(row) if row.origin.disks().contains(&disk) => {}
        _ => return refuse("it was not restored from that disk".to_owned()),
    }
    if let Some(DiskId { volume: holder, .. }) = native(tx, disk)?
        && let Some(row) = tx.get::<VolumeRow>(&holder)?
        && !tx.has::<PurgedVolumeRow>(&holder)?
    {
        if row.is_deleted() {
            return refuse(format!("{} has it, in the trash; see: ogee trash ls", row.name));
        }
        let path = namespace::path_of(tx, &row)?;
        return refuse(format!("{path} has it; see --replace in: ogee backup restore --help"));
    }
    migration::refuse(&volume)?;
    // A recovery may have lost the adoption, and found the guest that has booted since.
    match volume.attached.filter(|attached| attached.holder != 0) {
        Some(attached) => Err(attached.refusal().into()),
        None => Ok(false),
    }
}

/// Gives a volume the id `disk`, and its restored snapshots the ids that they had with that. Fails
/// like [`check`].
pub fn adopt(tx: &mut Tx<'_>, id: VolumeId, disk: DiskId, now_unix_ms: u64) -> Step {
    let mut row: VolumeRow = tx.get(&id)?.ok_or(CommandRefusal::VolumeGone)?;
    if !check(tx, id, disk)? {
        give(tx, id, None, disk)?;
        if row.attached.is_none() {
            // The old volume's epochs are unknown, and a saved guest may hold any. They began at 0
            // or at the time of an earlier adoption, and rose more slowly than the clock.
            row.epoch = row.epoch.max(AttachEpoch(now_unix_ms));
            row.outdate_guests();
            tx.put(&id, &row);
        }
    }
    adopt_snapshots(tx, id, disk)?;
    info::volume_now(tx, id)
}

fn adopt_snapshots(tx: &mut Tx<'_>, id: VolumeId, of_volume: DiskId) -> Step<()> {
    for ((_, snapshot), OriginRow { origin, adopted }) in tx.under::<OriginRow>(&id)? {
        let is_of_volume = |disk: &DiskId| DiskId { snapshot: None, ..*disk } == of_volume;
        let disk = origin.disks().into_iter().find(is_of_volume).unwrap_or(origin.known_as);
        let is_taken = match native(tx, disk)?.and_then(|holder| holder.snapshot) {
            Some(holder) => tx.has::<SnapshotRow>(&holder)?,
            None => false,
        };
        if adopted.is_none() && !is_taken {
            give(tx, id, Some(snapshot), disk)?;
        }
    }
    Ok(())
}

fn give(
    tx: &mut Tx<'_>,
    volume: VolumeId,
    snapshot: Option<VolumeSnapshotId>,
    disk: DiskId,
) -> Step<()> {
    let key = (volume, snapshot.unwrap_or(LIVE));
    let row: OriginRow = tx.expect(&key)?;
    tx.put(&key, &OriginRow { adopted: Some(disk), ..row });
    tx.put(&disk.to_string(), &AdopterRow { volume, snapshot });
    Ok(())
}
