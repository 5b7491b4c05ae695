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

/// Whether a policy for this peer selects a volume. A deleted one goes by the path that it had.
pub(super) fn is_selected_for(tx: &Tx<'_>, id: VolumeId, peer: PeerId) -> Step<bool> {
    Ok(policy_for(tx, id, peer)?.is_some())
}

/// The name of such a policy.
pub(super) fn policy_for(tx: &Tx<'_>, id: VolumeId, peer: PeerId) -> Step<Option<String>> {
    let Some(volume) = tx.get::<VolumeRow>(&id)? else { return Ok(None) };
    let path =
        if volume.is_deleted() { volume.name.clone() } else { namespace::path_of(tx, &volume)? };
    let mut policies = tx.all::<MirrorPolicyRow>()?.into_iter();
    // A pool move gives the data of an old template to a purged volume with a new id, which must
    // not pass for a volume that is newer than an inherited policy.
    let is_purged = tx.has::<PurgedVolumeRow>(&id)?;
    let found = policies.find(|(_, it)| {
        let is_in_doubt = is_purged && it.inherited_after.is_some() && !it.volumes.contains(&id);
        it.peer == peer && it.selects(id, &path, &volume.labels) && !is_in_doubt
    });
    Ok(found.map(|(name, _)| name))
}

/// Begins the name of a volume that receives a template.
pub(super) const CARRIER_PREFIX: &str = ".template-";

/// Whether a peer may read a snapshot for the sake of its clones. To select a clone is not enough,
/// because its guest may have erased secrets that the snapshot still holds.
///
/// A template that arrived without its volume has already been released for mirroring by its
/// source, and nobody here can select or share it. It may travel to any peer, so that its clones
/// are still clones at a site that replaces the source.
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
