//! Virtual machines: which volume holds a VM's state, and where a VM should run.
//!
//! The leader decides about restarts (`ogee_mds_planners::restarts`), and these commands only
//! record its decisions. The rows protect no data, because the rules for attaching do that.

pub mod rows;

use crate::Step;
use crate::access::{self, tenants};
use crate::attach::rows::{AttachRow, MigrationRow};
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use crate::volumes::origins;
use crate::volumes::rows::VolumeRow;
use ogee_common::id::VolumeId;
use ogee_common::name::{STATE_IN_LABEL, STATE_OF_LABEL};
use ogee_common::owner::{DiskId, OwnerKind};
use rows::VmRestartRow;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmCommand {
    /// Switching the restart on again only forgets the attempts.
    SetRestart { volume: VolumeId, is_on: bool },
    /// Does nothing unless the row is still `old`, so that two hosts never get the same attempt.
    Update { volume: VolumeId, old: Box<VmRestartRow>, new: Box<VmRestartRow> },
}

/// Carries out a command. Fails with `NotFound`.
pub fn run(tx: &mut Tx<'_>, command: &VmCommand) -> Step {
    match command {
        VmCommand::SetRestart { volume, is_on: true } => {
            let state = tx.get::<VolumeRow>(volume)?.filter(|row| !row.is_deleted());
            let state = state.ok_or(CommandRefusal::VolumeGone)?;
            let row = match tx.get::<VmRestartRow>(volume)? {
                Some(row) => VmRestartRow { attempts: vec![], ..row },
                None => VmRestartRow {
                    known_holders: Vec::from_iter(
                        holders(tx, &state, [])?.iter().map(DiskHolder::key),
                    ),
                    ..VmRestartRow::default()
                },
            };
            tx.put(volume, &row);
        }
        VmCommand::SetRestart { volume, is_on: false } => tx.clear::<VmRestartRow>(volume)?,
        VmCommand::Update { volume, old, new } => {
            if tx.get::<VmRestartRow>(volume)?.as_ref() == Some(&**old) {
                tx.put(volume, &**new);
            }
        }
    }
    Ok(CommandOutcome::Done)
}

/// The volume with this disk id, if it belongs to the same VM as `of`. It must also have the same
/// tenant, because a tenant can name any VM as the owner of its own volumes.
pub fn sibling(tx: &Tx<'_>, of: &VolumeRow, disk: &str) -> Step<Option<(VolumeId, VolumeRow)>> {
    let vm = of.owner.as_ref().filter(|owner| owner.kind == OwnerKind::Vm);
    let (Some(vm), Ok(disk)) = (vm, disk.parse::<DiskId>()) else { return Ok(None) };
    let Some(DiskId { volume: id, .. }) = origins::native(tx, disk)? else { return Ok(None) };
    let Some(row) = tx.get::<VolumeRow>(&id)? else { return Ok(None) };
    let is_sibling = row.owner.as_ref().is_some_and(|owner| owner.is(vm))
        && tenants::of(tx, &row)? == tenants::of(tx, of)?;
    Ok(is_sibling.then_some((id, row)))
}

/// For a state volume, the disk whose policies also apply to it.
pub fn first_disk(tx: &Tx<'_>, state: &VolumeRow) -> Step<Option<(VolumeId, VolumeRow)>> {
    let Some(disk) = state.labels.get(STATE_OF_LABEL) else { return Ok(None) };
    Ok(sibling(tx, state, disk)?.filter(|(_, row)| !row.is_deleted()))
}

/// A guest's claim on one disk of its VM: an attach, or the record of a migration to that guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskHolder {
    pub disk: VolumeId,
    pub holder: u64,
    pub is_destination: bool,
    /// The client id of the guest's host daemon.
    pub client: u64,
    /// The name in that daemon's certificate, or else its description of itself.
    pub host: String,
}

impl DiskHolder {
    /// Its entry in [`VmRestartRow::known_holders`].
    pub const fn key(&self) -> (VolumeId, u64) {
        (self.disk, self.holder)
    }
}

/// Who holds the VM's first disk and `other_disks` for the VM with this state volume. Tools that
/// have borrowed a disk are left out, as are disks that now belong to another VM.
pub fn holders(
    tx: &Tx<'_>,
    state: &VolumeRow,
    other_disks: impl IntoIterator<Item = VolumeId>,
) -> Step<Vec<DiskHolder>> {
    let mut disks = BTreeSet::from_iter(other_disks);
    disks.extend(first_disk(tx, state)?.map(|(id, _)| id));
    let mut found = vec![];
    for disk in disks {
        let Some(row) = tx.get::<VolumeRow>(&disk)? else { continue };
        if !row.owner.zip(state.owner.as_ref()).is_some_and(|(owner, vm)| owner.is(vm)) {
            continue;
        }
        if let Some(attach) = row.attached.filter(|attach| attach.owner.is_some()) {
            let AttachRow { holder, client, description, .. } = attach;
            let host = access::of(tx, disk)?.writer.unwrap_or(description);
            found.push(DiskHolder { disk, holder, is_destination: false, client, host });
        }
        if let Some(MigrationRow { holder, client, description, host, .. }) = row.migration {
            let host = host.unwrap_or(description);
            found.push(DiskHolder { disk, holder, is_destination: true, client, host });
        }
    }
    Ok(found)
}

/// For a VM's first disk, the state volume.
pub fn state_volume(tx: &Tx<'_>, disk: &VolumeRow) -> Step<Option<VolumeId>> {
    let Some(state) = disk.labels.get(STATE_IN_LABEL) else { return Ok(None) };
    Ok(sibling(tx, disk, state)?.map(|(id, _)| id))
}
