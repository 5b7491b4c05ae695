//! Group snapshots: snapshots of several volumes that share one consistency point.
//!
//! ```text
//!            CreateGroup               ConfirmGroup
//!   (none) ──────────────> in progress ───────────────> its snapshots are ready, or become so by their seals
//!                              └────────────────────> its snapshots are gone
//!                               DropGroup
//! ```
//!
//! **Exactness (INV).** If a group snapshot contains a write, it also contains every write, on any
//! of the volumes, that was acknowledged before that write began. The commit alone is such a point
//! if every attached client was quiesced while it was applied.
//!
//! Copysets accept old-seq writes from a bypassed client until its layer is sealed, so the **other
//! clients must stay quiesced until then**. Otherwise one of them could write outside the group
//! snapshot, and the bypassed client could see that write and then write inside the group snapshot.
//! Two bypassed clients are refused, because nothing stops one while the other is being sealed. For
//! the same reason a detached volume must stay detached until the seal is done; its `AttachEpoch`
//! shows whether it did. The leader checks the quiesces (`service::groups`); this module checks
//! seals and epochs.
//!
//! Abandoned writes, and writes from an attach that was taken over, are unordered even within one
//! volume. So only the individual snapshots wait for those seals.
//!
//! Until the group is confirmed, its snapshots are `Confirming`: they are neither listed nor
//! readable, and no segment can be placed.

use crate::Step;
use crate::attach::ExpectedHead;
use crate::layers::gc;
use crate::layers::rows::TaskRow;
use crate::outcome::{CommandOutcome, SnapshotInfo};
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::snapshots::commands;
use crate::snapshots::commands::{NewSnapshot, PendingSnapshot};
use crate::snapshots::rows::{
    Consistency, GroupMember, GroupedRow, SnapshotGroupRow, SnapshotRow, SnapshotState,
};
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::volumes::{info, namespace};
use ogee_common::id::{SnapshotGroupId, VolumeId};
use serde::{Deserialize, Serialize};

/// Atomically commits the snapshots of a group. Fails with the first refusal of any volume.
pub fn create(tx: &mut Tx<'_>, parts: &[GroupPart], now_unix_ms: u64) -> Step {
    let group = SnapshotGroupId(tx.next_id(Counter::SnapshotGroup)?);
    let size = u32::try_from(parts.len()).expect("a group is bounded");
    let mut members = vec![];
    for part in parts {
        let member = commit(tx, part, now_unix_ms)?;
        tx.put(&member.snapshot, &GroupedRow { group, size });
        members.push(member);
    }
    let snapshots = infos(tx, &members)?;
    tx.put(&group, &SnapshotGroupRow { members });
    Ok(CommandOutcome::Group { group, snapshots })
}

fn commit(tx: &mut Tx<'_>, part: &GroupPart, now_unix_ms: u64) -> Step<GroupMember> {
    let &GroupPart { volume, ref name, expected, consistency } = part;
    let name = Some(name.as_str()).filter(|name| !name.is_empty());
    let new = NewSnapshot { volume, name, expected, consistency, now_unix_ms };
    let PendingSnapshot { id, mut row, mut layer } = commands::begin(tx, &new)?;
    let sealing = match row.state {
        SnapshotState::Sealing(task) => Some(task),
        SnapshotState::Confirming | SnapshotState::Ready => None,
    };
    row.state = SnapshotState::Confirming;
    layer.confirming += 1;
    tx.put(&row.layer, &layer);
    gc::put_snapshot(tx, id, &row)?;
    let epoch = tx.expect::<VolumeRow>(&volume)?.epoch;
    Ok(GroupMember { snapshot: id, consistency, epoch, sealing })
}

fn infos(tx: &Tx<'_>, members: &[GroupMember]) -> Step<Vec<SnapshotInfo>> {
    members.iter().map(|m| info::snapshot(tx, m.snapshot, &tx.expect(&m.snapshot)?)).collect()
}

/// Whether the layers of a group's bypassed clients are sealed. True if the group is gone.
pub fn bypassed_are_sealed(tx: &Tx<'_>, group: SnapshotGroupId) -> Step<bool> {
    let Some(row) = tx.get::<SnapshotGroupRow>(&group)? else { return Ok(true) };
    for member in row.members.iter().filter(|m| m.consistency == Consistency::Bypassed) {
        if let Some(task) = member.sealing
            && tx.has::<TaskRow>(&task)?
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Confirms that the group snapshot is exact. The snapshots become ready, unless they still wait
/// for a seal against an older attach. Fails with `NotFound` if the group or one of its snapshots
/// is gone, or with `Unavailable` if a bypassed client is not sealed off or a volume was attached
/// meanwhile. The caller must then drop the group.
pub fn confirm(tx: &mut Tx<'_>, group: SnapshotGroupId) -> Step {
    let row: SnapshotGroupRow = tx.get(&group)?.ok_or(CommandRefusal::SnapshotGone)?;
    if !bypassed_are_sealed(tx, group)? {
        return Err(CommandRefusal::SnapshotInProgress.into());
    }
    let bypasses = row.members.iter().any(|m| m.consistency == Consistency::Bypassed);
    for member in &row.members {
        let mut snapshot: SnapshotRow =
            tx.get(&member.snapshot)?.ok_or(CommandRefusal::SnapshotGone)?;
        let volume: VolumeRow = tx.get(&snapshot.volume)?.ok_or(CommandRefusal::VolumeGone)?;
        if bypasses && member.consistency == Consistency::Detached && volume.epoch != member.epoch {
            let seq = namespace::head_seq(tx, &volume)?;
            return Err(CommandRefusal::Moved { layer: volume.layer, seq }.into());
        }
        commands::end_confirming(tx, snapshot.layer)?;
        snapshot.state = match member.sealing {
            Some(task) if tx.has::<TaskRow>(&task)? => SnapshotState::Sealing(task),
            _ => SnapshotState::Ready,
        };
        gc::put_snapshot(tx, member.snapshot, &snapshot)?;
    }
    tx.delete::<SnapshotGroupRow>(&group);
    let snapshots = infos(tx, &row.members)?;
    Ok(CommandOutcome::Group { group, snapshots })
}

/// Removes an unconfirmed group and its snapshots, and seals layers whose clients may not know the
/// new seq. A no-op for any other group.
pub fn drop_group(tx: &mut Tx<'_>, group: SnapshotGroupId) -> Step {
    let Some(row) = tx.get::<SnapshotGroupRow>(&group)? else { return Ok(CommandOutcome::Done) };
    tx.delete::<SnapshotGroupRow>(&group);
    for member in &row.members {
        if let Some(snapshot) = tx.get::<SnapshotRow>(&member.snapshot)? {
            gc::remove_snapshot(tx, member.snapshot, &snapshot)?;
        }
    }
    Ok(CommandOutcome::Done)
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupPart {
    pub volume: VolumeId,
    /// The snapshot's name, or an empty string for a hidden snapshot.
    pub name: String,
    pub expected: ExpectedHead,
    pub consistency: Consistency,
}
