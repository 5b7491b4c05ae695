//! A *write hold* pauses a volume while a move to another pool copies the last changes. The
//! *switch* then gives the volume its new head. `docs/internals/cutover.md` has the protocol.
//!
//! Invariant: a switch needs the head's [`Hold`], and a hold that has ended never returns. So a
//! client that has ended its hold may write the old head, whatever is still on its way to the log.

use super::namespace::VolumeSelector;
use super::row::{LayerRow, VolumeRow};
use super::{CommandOutcome, CommandRefusal, Step, Tx, taking};
use ogee_common::id::{AttachEpoch, LayerId, VolumeId};
use serde::{Deserialize, Serialize};

/// The permission for one switch, and the writer that the volume had when it was given.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// Random.
    pub token: u64,
    pub epoch: AttachEpoch,
    pub attached: Option<AttachEpoch>,
}

impl Hold {
    fn of(volume: &VolumeRow, token: u64) -> Self {
        Self { token, epoch: volume.epoch, attached: volume.attached.as_ref().map(|a| a.epoch) }
    }
}

/// Why a volume cannot switch now. A later hold may succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum HoldFailure {
    #[error(
        "the volume's client does not answer (if its guest is dead: ogee volume detach VOLUME)"
    )]
    Silent,
    #[error("the last changes could not be copied within a short pause")]
    Expired,
    #[error("the volume's client does not reach the chunkservers of both pools")]
    NoDataPath,
    #[error("the volume was attached, detached or rolled back during the last step")]
    Changed,
    #[error("the volume's guest is migrating to another host")]
    Migrating,
    #[error("some copysets have not fenced the volume's former client yet")]
    Unfenced,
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
    tx.put(&volume.layer, &LayerRow { hold: Some(Hold::of(&volume, token)), ..head });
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

/// Makes `new_head` the volume's head, for the same guest. Fences `worker_epoch`, the last one that
/// has written that layer. Returns the old head, which the caller retires. The caller also stores
/// `volume`. Fails with `InUse` unless the hold `token` still stands.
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
    require(hold == Some(Hold::of(volume, token)), HoldFailure::Changed)?;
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
