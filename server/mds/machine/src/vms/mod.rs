//! Virtual machines: which volume holds a VM's state, and where a VM should run.
//!
//! The leader decides about restarts (`ogee_mds_planners::restarts`), and these commands only
//! record its decisions. The rows protect no data, because the rules for attaching do that.

pub mod rows;

use crate::Step;
use crate::access::tenants;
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

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmCommand {
    /// Turns the automatic restart of a VM on or off. Turning it on again keeps the VM's recorded
    /// host and clears its count of restart attempts.
    SetRestart { volume: VolumeId, is_on: bool },
    /// Does nothing unless the row is still `old`, so that two hosts never get the same attempt.
    Update { volume: VolumeId, old: Box<VmRestartRow>, new: Box<VmRestartRow> },
}

/// Carries out a command. Fails with `NotFound`.
pub fn run(tx: &mut Tx<'_>, command: &VmCommand) -> Step {
    match command {
        VmCommand::SetRestart { volume, is_on: true } => {
            let row = tx.get::<VolumeRow>(volume)?.filter(|row| !row.is_deleted());
            row.ok_or(CommandRefusal::VolumeGone)?;
            let old = tx.get::<VmRestartRow>(volume)?.unwrap_or_default();
            tx.put(volume, &VmRestartRow { attempts: vec![], ..old });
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

/// For a VM's first disk, the state volume.
pub fn state_volume(tx: &Tx<'_>, disk: &VolumeRow) -> Step<Option<VolumeId>> {
    let Some(state) = disk.labels.get(STATE_IN_LABEL) else { return Ok(None) };
    Ok(sibling(tx, disk, state)?.map(|(id, _)| id))
}
