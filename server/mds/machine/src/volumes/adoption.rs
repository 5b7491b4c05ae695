//! Records where a restored volume came from, and lets it adopt the disk id of its original.
//! [`super::origins`] states the invariants.

use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use crate::volumes::origins::LIVE;
use crate::volumes::rows::{AdopterRow, OriginRow, PurgedVolumeRow, VolumeRow};
use crate::volumes::{info, namespace, origins};
use crate::{Step, attach};
use ogee_common::id::{AttachEpoch, VolumeId, VolumeSnapshotId};
use ogee_common::owner::{DiskId, Origin};

/// Records an origin. Fails with `NotFound`.
pub fn set(tx: &mut Tx<'_>, volume: VolumeId, snapshot: VolumeSnapshotId, origin: &Origin) -> Step {
    tx.get::<VolumeRow>(&volume)?.ok_or(CommandRefusal::VolumeGone)?;
    if snapshot != LIVE {
        let row = tx.get::<SnapshotRow>(&snapshot)?.filter(|row| row.volume == volume);
        row.ok_or(CommandRefusal::SnapshotGone)?;
    }
    let adopted = origins::adopted(tx, volume, snapshot)?;
    tx.put(&(volume, snapshot), &OriginRow { origin: origin.clone(), adopted });
    Ok(CommandOutcome::Done)
}

/// Checks that a volume may adopt `disk`, and returns whether it has already done so. A deleted
/// volume may adopt an id too, so that its snapshots can. Fails with `NotFound`, `InUse` or
/// `Attached`.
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
    if let Some(DiskId { volume: holder, .. }) = origins::native(tx, disk)?
        && let Some(row) = tx.get::<VolumeRow>(&holder)?
        && !tx.has::<PurgedVolumeRow>(&holder)?
    {
        if row.is_deleted() {
            return refuse(format!("{} has it, in the trash; see: ogee trash ls", row.name));
        }
        let path = namespace::path_of(tx, &row)?;
        return refuse(format!("{path} has it; see --replace in: ogee backup restore --help"));
    }
    attach::refuse_during_migration(&volume)?;
    // Refuse an attached volume, unless a metadata recovery has reconstructed the attach (holder
    // 0). The recovery may have lost an earlier adoption of this id, and the attached client is
    // then the guest that was started after that adoption.
    match volume.attached.filter(|attached| attached.holder != 0) {
        Some(attached) => Err(attached.refusal().into()),
        None => Ok(false),
    }
}

/// Gives a volume the id `disk`, and gives its restored snapshots the ids that they had as
/// snapshots of that disk. Fails like [`check`].
pub fn adopt(tx: &mut Tx<'_>, id: VolumeId, disk: DiskId, now_unix_ms: u64) -> Step {
    let mut row: VolumeRow = tx.get(&id)?.ok_or(CommandRefusal::VolumeGone)?;
    if !check(tx, id, disk)? {
        give(tx, id, None, disk)?;
        if row.attached.is_none() {
            // Choose a boot epoch that the original volume has not used, so that no saved guest of
            // the original can resume on this copy. The original's epochs are unknown, but they
            // began at 0 or at the time of an earlier adoption and rose more slowly than the clock,
            // so the time in milliseconds exceeds them. A mirror's promotion puts them far ahead of
            // the clock instead, where an exact match is very unlikely.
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
        let is_taken = match origins::native(tx, disk)?.and_then(|holder| holder.snapshot) {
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
