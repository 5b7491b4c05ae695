//! The VM or claim that a volume belongs to.
//!
//! Invariant: once a volume has an owner, only [`hand_over`] gives it another. The exception is a
//! client that resumes its attach after a metadata recovery, which restores a change of owner that
//! the recovery lost.

use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::volumes::{info, namespace};
use crate::{Step, attach};
use ogee_common::id::VolumeId;
use ogee_common::owner::Owner;

/// Fails with `InUse` if the volume belongs to a VM or claim other than `wanted`. A client that
/// acts for no owner, such as a command-line tool, passes `None` and is always admitted.
pub fn admit(
    id: VolumeId,
    volume: &VolumeRow,
    wanted: Option<&Owner>,
) -> Result<(), CommandRefusal> {
    match (&volume.owner, wanted) {
        (Some(owner), Some(wanted)) if !owner.is(wanted) => {
            Err(CommandRefusal::Owned { owner: owner.clone(), volume: id.0 })
        }
        _ => Ok(()),
    }
}

/// Gives a volume another owner, or none. Fails with `NotFound`, or with `Attached` while the
/// volume is attached or migrating. With `only_if_free`, also fails with `InUse` if `to` would
/// replace a different owner.
pub fn hand_over(tx: &mut Tx<'_>, path: &str, to: Option<&Owner>, only_if_free: bool) -> Step {
    let (id, mut volume) = namespace::volume(tx, path)?;
    if only_if_free {
        admit(id, &volume, to)?;
    }
    if !volume.owner.as_ref().zip(to).is_some_and(|(owner, to)| owner.is(to)) {
        attach::refuse_during_migration(&volume)?;
        if let Some(attached) = volume.attached {
            return Err(attached.refusal().into());
        }
    }
    volume.owner = to.cloned();
    tx.put(&id, &volume);
    info::volume_now(tx, id)
}
