//! The commands of mirrors. [`super`] states their invariants.

use crate::mirrors::clock::MirrorClockRow;
use crate::mirrors::refusal::MirrorRefusal;
use crate::mirrors::roles::{ChangedGroup, RoleChange};
use crate::mirrors::rows::MirrorPolicyRow;
use crate::mirrors::rows::MirrorRow;
use crate::mirrors::rows::MirroredDiskRow;
use crate::mirrors::rows::SecondarySettingsRow;
use crate::mirrors::rows::TemplateIdRow;
use crate::mirrors::syncs::NewSync;
use crate::mirrors::verification::VerifiedSlice;
use crate::mirrors::{
    clock, ending, inheritance, points, roles, selection, store, syncs, templates, verification,
};
use crate::outcome::CommandOutcome;
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::{Step, mirrors};
use ogee_common::id::{PeerId, VolumeId, VolumeSnapshotId};
use ogee_proto::mds::MirrorSyncStats;
use serde::{Deserialize, Serialize};

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorCommand {
    /// Applies changed policies to the next page of volumes.
    Sweep,
    SetSecondary {
        peer: PeerId,
        row: SecondarySettingsRow,
    },
    /// Makes hidden snapshots the newest point of their volumes.
    AddPoint {
        point: u64,
        unix_ms: u64,
        snapshots: Vec<VolumeSnapshotId>,
    },
    /// Records that the peer has received these points, so that older points can be deleted.
    Acknowledge {
        points: Vec<(VolumeId, u64)>,
    },
    /// The peer may read the templates of this snapshot.
    OfferTemplates {
        snapshot: VolumeSnapshotId,
    },
    Begin(Box<NewSync>),
    Note {
        holder: u64,
        offsets: Vec<(VolumeId, u64)>,
    },
    Commit {
        holder: u64,
        stats: MirrorSyncStats,
    },
    /// Deletes the snapshots of old syncs. Snapshots listed in `held` still have a reader, so they
    /// are only hidden.
    Expire {
        syncs: Vec<VolumeSnapshotId>,
        held: Vec<VolumeSnapshotId>,
    },
    /// Records for each of these secondaries whether the source has stopped mirroring it.
    SetEnded {
        volumes: Vec<(VolumeId, bool)>,
    },
    Change {
        change: RoleChange,
        groups: Vec<ChangedGroup>,
    },
    /// Releases templates that no clone depends on, and discards unfinished copies of templates.
    DropTemplates {
        unused: Vec<(VolumeSnapshotId, PeerId)>,
        unfinished: Vec<VolumeId>,
    },
    /// Records a part of the comparison of a secondary with its source.
    Verified(VerifiedSlice),
    /// Records that the wall clock has stepped back.
    AdvanceClock(MirrorClockRow),
    /// Deletes the inherited policies whose volumes have all failed back.
    DropObsoletePolicies,
}

pub fn run(tx: &mut Tx<'_>, command: &MirrorCommand, now_unix_ms: u64) -> Step {
    match command {
        MirrorCommand::Sweep => selection::sweep(tx)?,
        MirrorCommand::SetSecondary { peer, row } => {
            mirrors::require_peer(tx, *peer)?;
            tx.put(peer, row);
        }
        MirrorCommand::AddPoint { point, unix_ms, snapshots } => {
            snapshots.iter().try_for_each(|id| points::add(tx, *id, *point, *unix_ms))?;
        }
        MirrorCommand::Acknowledge { points } => {
            points.iter().try_for_each(|(id, point)| points::acknowledge(tx, *id, *point))?;
        }
        MirrorCommand::OfferTemplates { snapshot } => templates::offer(tx, *snapshot)?,
        MirrorCommand::Begin(sync) => {
            return syncs::begin(tx, sync, now_unix_ms).map(CommandOutcome::MirrorSync);
        }
        MirrorCommand::Note { holder, offsets } => syncs::note(tx, *holder, offsets, now_unix_ms)?,
        MirrorCommand::Commit { holder, stats } => syncs::commit(tx, *holder, *stats, now_unix_ms)?,
        MirrorCommand::Expire { syncs, held } => {
            syncs.iter().try_for_each(|id| points::expire(tx, *id, held.contains(id)))?;
        }
        MirrorCommand::SetEnded { volumes } => {
            for &(id, has_ended) in volumes {
                if let Some(row) = tx.get(&id)?.filter(MirrorRow::is_secondary) {
                    store::put(tx, id, &MirrorRow { has_ended, ..row })?;
                }
            }
        }
        MirrorCommand::Change { change, groups } => {
            groups.iter().try_for_each(|group| roles::change(tx, change, group, now_unix_ms))?;
        }
        MirrorCommand::Verified(slice) => verification::record(tx, slice, now_unix_ms)?,
        MirrorCommand::DropObsoletePolicies => inheritance::drop_obsolete(tx)?,
        MirrorCommand::AdvanceClock(observed) => clock::advance(tx, observed)?,
        MirrorCommand::DropTemplates { unused, unfinished } => {
            for (snapshot, peer) in unused {
                if templates::is_unused(tx, *snapshot, *peer, now_unix_ms)? {
                    templates::release(tx, *snapshot, *peer)?;
                }
            }
            for id in unfinished {
                if tx.get(id)?.as_ref().is_some_and(MirrorRow::is_template) {
                    roles::discard(tx, *id)?;
                }
            }
        }
    }
    Ok(CommandOutcome::Done)
}

/// Prepares the removal of a peer. Fails with `InUse` while a policy or a mirror needs it.
pub(crate) fn release_peer(tx: &mut Tx<'_>, peer: PeerId) -> Step<()> {
    inheritance::drop_obsolete(tx)?;
    if let Some((name, _)) = tx.all::<MirrorPolicyRow>()?.into_iter().find(|(_, p)| p.peer == peer)
    {
        return Err(MirrorRefusal::PeerHasPolicy { name }.into());
    }
    for (_, MirroredDiskRow(id)) in tx.under::<MirroredDiskRow>(&peer)? {
        if mirrors::of(tx, id)?.is_template() {
            roles::discard(tx, id)?;
        } else if tx.expect::<VolumeRow>(&id)?.is_deleted() {
            ending::end(tx, id)?;
        } else {
            return Err(MirrorRefusal::PeerHasMirror { path: mirrors::path_of(tx, id)? }.into());
        }
    }
    for (_, TemplateIdRow(snapshot)) in tx.under::<TemplateIdRow>(&peer)? {
        templates::release(tx, snapshot, peer)?;
    }
    Ok(tx.clear::<SecondarySettingsRow>(&peer)?)
}
