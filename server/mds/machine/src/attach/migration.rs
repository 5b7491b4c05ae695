//! The record of a live migration: its destination's right to take a volume from the source.
//!
//! Invariants (`docs/internals/ownership.md`): while the record exists, only its source and its
//! destination write the volume, and nobody deletes, resizes or rolls it back. Whatever gives the
//! volume to a third client removes the record, so a guest never arrives on changed data.

use crate::attach::Applicant;
use crate::attach::rows::MigrationRow;
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::VolumeRow;
use crate::volumes::{info, owners};
use crate::{Step, attach};
use ogee_common::id::{AttachEpoch, VolumeId};

/// Records a migration to `to`. It replaces the record of the holder `replaces`, whose client is
/// gone. Idempotent. Fails with `Attached` during another migration or for another owner, and with
/// `Fenced` unless the guest that migrates has the volume now.
pub fn begin(
    tx: &mut Tx<'_>,
    id: VolumeId,
    to: &Applicant,
    boot: Option<AttachEpoch>,
    replaces: Option<u64>,
) -> Step {
    let (id, mut volume) = VolumeSelector::Number(id).find(tx)?;
    if volume.migration_of(to.holder).is_some() || volume.attach_of(to.holder).is_some() {
        return info::volume_now(tx, id);
    }
    owners::admit(id, &volume, to.owner.as_ref())?;
    volume.migration.take_if(|record| Some(record.holder) == replaces);
    if let (Some(record), None) = (&volume.migration, &volume.attached) {
        // The source has already detached, so the guest has just arrived at the destination of the
        // earlier migration. Have the caller retry, because that host is about to attach the
        // volume.
        return Err(CommandRefusal::MaybeAttached { by: record.description.clone() }.into());
    }
    attach::refuse_during_migration(&volume)?;
    let source = volume.attached.clone().ok_or(CommandRefusal::NoMigrationSource)?;
    // A tool that has attached a VM's volume can be neither the source nor the destination of that
    // VM's migration.
    if volume.owner.is_some() && (source.owner.is_none() || to.owner.is_none()) {
        return Err(source.refusal().into());
    }
    let is_boot_lost = volume.boot == VolumeRow::UNKNOWN_BOOT;
    match boot {
        // The boot epoch was lost in a recovery. Accept only the source's own epoch, because an
        // earlier one may belong to a guest that was fenced.
        Some(boot) if boot == source.epoch && is_boot_lost => volume.boot = boot,
        Some(_) if is_boot_lost => return Err(CommandRefusal::UnknownBoot.into()),
        Some(boot) if boot != volume.boot => return Err(CommandRefusal::StaleGuest.into()),
        // Refuse a guest that was left behind by an earlier migration, because its QEMU was not
        // stopped.
        Some(_) if to.migrations <= volume.migrations => {
            return Err(CommandRefusal::StaleGuest.into());
        }
        _ => {}
    }
    volume.migration = Some(MigrationRow {
        from: source.epoch,
        holder: to.holder,
        client: to.client,
        description: to.description.clone(),
        host: None,
    });
    tx.put(&id, &volume);
    info::volume_now(tx, id)
}

/// Completes [`begin`] with the name in the destination's certificate.
pub(crate) fn note_host(tx: &mut Tx<'_>, id: VolumeId, holder: u64, name: &str) -> Step<()> {
    let mut volume: VolumeRow = tx.expect(&id)?;
    if let Some(record) = volume.migration.as_mut().filter(|record| record.holder == holder) {
        record.host = Some(name.to_owned());
        tx.put(&id, &volume);
    }
    Ok(())
}
