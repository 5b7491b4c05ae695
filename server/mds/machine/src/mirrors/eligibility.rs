//! Decides which policy mirrors a volume, and whether the parent of a clone may be sent to a peer.

use crate::Step;
use crate::access::rows::SharedRow;
use crate::mirrors::rows::{MirrorPolicyRow, MirrorRow, TemplateRow};
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::rows::{PurgedVolumeRow, VolumeRow};
use ogee_common::id::{PeerId, VolumeId, VolumeSnapshotId};

pub(crate) type Policies = [(String, MirrorPolicyRow)];

/// Whether a policy that mirrors to `peer` selects the volume. A deleted volume is matched by the
/// path that it had before its deletion.
pub(super) fn is_selected_for(tx: &Tx<'_>, id: VolumeId, peer: PeerId) -> Step<bool> {
    Ok(policy_for(tx, id, peer)?.is_some())
}

/// The name of a policy that selects the volume and mirrors it to `peer`, if there is one.
pub(super) fn policy_for(tx: &Tx<'_>, id: VolumeId, peer: PeerId) -> Step<Option<String>> {
    let Some(volume) = tx.get::<VolumeRow>(&id)? else { return Ok(None) };
    let path =
        if volume.is_deleted() { volume.name.clone() } else { namespace::path_of(tx, &volume)? };
    let mut policies = tx.all::<MirrorPolicyRow>()?.into_iter();
    // A pool move gives the data of an old template to a purged volume with a new id. An inherited
    // policy selects only volumes that are newer than itself, and must not mistake this volume for
    // one of them, or it would send old data to the peer.
    let is_purged = tx.has::<PurgedVolumeRow>(&id)?;
    let found = policies.find(|(_, it)| {
        let is_in_doubt = is_purged && it.inherited_after.is_some() && !it.volumes.contains(&id);
        it.peer == peer && it.selects(id, &path, &volume.labels) && !is_in_doubt
    });
    Ok(found.map(|(name, _)| name))
}

/// The name prefix of a *carrier*: a volume that exists only to receive a template from a peer.
pub(super) const CARRIER_PREFIX: &str = ".template-";

/// Whether a peer may read a snapshot as the template of mirrored clones. It is not enough that a
/// policy selects a clone, because the clone's guest may have erased secrets that the snapshot
/// still holds.
///
/// A template that arrived without its volume has already been released for mirroring by its
/// source, and nobody at this site can select or share it. It may be sent to any peer, so that its
/// clones remain clones at a site that replaces the source.
pub fn may_travel(tx: &Tx<'_>, id: VolumeSnapshotId, peer: PeerId) -> Step<bool> {
    let volume = tx.expect::<SnapshotRow>(&id)?.volume;
    Ok(tx.has::<SharedRow>(&id)?
        || is_purged_carrier(tx, volume)?
        || tx.get::<TemplateRow>(&(id, peer))?.is_some_and(|row| row.received_unix_ms > 0)
        || tx.get::<MirrorRow>(&volume)?.is_some_and(|mirror| mirror.peer == peer)
        || is_selected_for(tx, volume, peer)?)
}

/// Whether a volume exists only to hold a template that has arrived from a peer.
pub(crate) fn is_purged_carrier(tx: &Tx<'_>, volume: VolumeId) -> Step<bool> {
    Ok(tx.has::<PurgedVolumeRow>(&volume)?
        && tx.expect::<VolumeRow>(&volume)?.name.starts_with(CARRIER_PREFIX))
}
