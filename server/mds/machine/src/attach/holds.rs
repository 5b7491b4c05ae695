//! A *write hold* pauses a volume while a move to another pool copies the last changes. The
//! *switch* then gives the volume its new head. `docs/internals/cutover.md` has the protocol.
//!
//! Invariant: a switch requires the head's [`Hold`], and a hold that has ended never becomes valid
//! again. A client that has ended its hold can therefore write to the old head safely, even if a
//! switch command is still on its way to the log.

use crate::Step;
use crate::attach::taking;
use crate::layers::rows::{Hold, LayerRow};
use crate::outcome::CommandOutcome;
use crate::refusal::{CommandRefusal, HoldFailure};
use crate::tx::Tx;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::VolumeRow;
use ogee_common::id::{AttachEpoch, LayerId, VolumeId};

/// Builds a hold for `token` that is tied to the volume's current epoch and attach.
fn hold_on(volume: &VolumeRow, token: u64) -> Hold {
    Hold { token, epoch: volume.epoch, attached: volume.attached.as_ref().map(|a| a.epoch) }
}

fn require(holds: bool, or: HoldFailure) -> Result<(), CommandRefusal> {
    if holds { Ok(()) } else { Err(CommandRefusal::NotHeld(or)) }
}

/// Records a hold in place of any other. Fails with `NotFound` or `InUse`.
pub(crate) fn begin(tx: &mut Tx<'_>, id: VolumeId, token: u64) -> Step {
    let (_, volume) = VolumeSelector::Number(id).find(tx)?;
    require(volume.migration.is_none(), HoldFailure::Migrating)?;
    require(!taking::is_unfenced(tx, id)?, HoldFailure::Unfenced)?;
    let head: LayerRow = tx.expect(&volume.layer)?;
    tx.put(&volume.layer, &LayerRow { hold: Some(hold_on(&volume, token)), ..head });
    Ok(CommandOutcome::Done)
}

/// The hold with this token, unless it has ended.
pub fn find(tx: &Tx<'_>, id: VolumeId, token: u64) -> Step<Option<Hold>> {
    let Some(volume) = tx.get::<VolumeRow>(&id)? else { return Ok(None) };
    let hold = tx.get::<LayerRow>(&volume.layer)?.and_then(|head| head.hold);
    Ok(hold.filter(|hold| hold.token == token))
}

/// Ends a hold. Idempotent.
pub(crate) fn end(tx: &mut Tx<'_>, id: VolumeId, token: u64) -> Step {
    if find(tx, id, token)?.is_some() {
        let layer = tx.expect::<VolumeRow>(&id)?.layer;
        let head: LayerRow = tx.expect(&layer)?;
        tx.put(&layer, &LayerRow { hold: None, ..head });
    }
    Ok(CommandOutcome::Done)
}

/// Makes `new_head` the volume's head without ending the guest's attach. Fences all epochs up to
/// `worker_epoch`, which is at least the last epoch that wrote to that layer. Returns the old head.
/// The caller must retire the old head and store `volume`. Fails with `InUse` unless the hold
/// `token` is still valid.
pub fn switch(
    tx: &mut Tx<'_>,
    volume: &mut VolumeRow,
    token: u64,
    new_head: LayerId,
    worker_epoch: AttachEpoch,
) -> Step<LayerId> {
    let old_head = volume.layer;
    let mut old: LayerRow = tx.expect(&old_head)?;
    let hold = old.hold.take().filter(|hold| hold.token == token);
    require(hold.is_some(), HoldFailure::Expired)?;
    require(hold == Some(hold_on(volume, token)), HoldFailure::Changed)?;
    require(volume.migration.is_none(), HoldFailure::Migrating)?;
    tx.put(&old_head, &old);
    let new: LayerRow = tx.expect(&new_head)?;
    tx.put(&new_head, &LayerRow { lineage: old.lineage.or(Some(old_head)), ..new });
    volume.layer = new_head;
    let used = volume.epoch.max(worker_epoch);
    match &mut volume.attached {
        Some(attached) => {
            attached.epoch = attached.epoch.continued_above(used);
            volume.epoch = attached.epoch;
        }
        None => volume.epoch = volume.epoch.continued_above(used),
    }
    taking::fence_older(tx, volume)?;
    Ok(old_head)
}
