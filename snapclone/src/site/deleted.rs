//! Finds the volumes that were restored and then deleted, so that a repeated site restore leaves
//! them out. The cluster remembers such a volume while it is in the trash, and permanently if it
//! had adopted its disk id.
//!
//! Invariant: in case of doubt, the volume is restored. A deleted copy with another name may have
//! been only a test, and a deleted original may have been deleted by an attacker.

use super::choice::{Choice, Chosen};
use super::inventory::Inventory;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::{MdsCallError, MdsClient};
use ogee_proto::mds as m;
use std::collections::{BTreeMap, BTreeSet};

/// Calls to the MDS at once.
const CALLS_PARALLEL: usize = 16;

/// What a cluster remembers of deleted volumes.
#[derive(Debug, Default)]
pub(super) struct DeletedVolumes {
    /// The last paths of the volumes in the trash, by id.
    pub trash: BTreeMap<u64, String>,
    /// For each volume of the site, by its old id: the volume in this cluster that has its disk id,
    /// or 0.
    pub holders: BTreeMap<u64, u64>,
}

impl DeletedVolumes {
    pub(super) async fn ask(mds: &MdsClient, choice: &Choice) -> Result<Self, MdsCallError> {
        let trash = mds.list_trash().await?.items.into_iter().filter(|item| item.snapshot == 0);
        let holders = stream::iter(&choice.volumes).map(|(id, chosen)| async move {
            let request = m::GetNativeDiskRequest { disk: chosen.backup.origin().known_as };
            mds.get_native_disk(request).await.map(|holder| (*id, holder.volume))
        });
        Ok(Self {
            trash: trash.map(|item| (item.volume, item.path)).collect(),
            holders: holders.buffer_unordered(CALLS_PARALLEL).try_collect().await?,
        })
    }

    /// The old ids of the chosen volumes whose restored copies were deleted.
    pub(super) fn among(&self, choice: &Choice, has: &Inventory) -> BTreeSet<u64> {
        let named: BTreeSet<u64> = has.named().map(|volume| volume.id).collect();
        let in_trash = |volume: &m::Volume| {
            Some((volume.origin.as_ref()?.parsed()?.disk, self.trash.get(&volume.id)?))
        };
        let trashed: BTreeSet<_> = has.volumes.iter().filter_map(in_trash).collect();
        let is_deleted = |id: u64, Chosen { backup, path, .. }: &Chosen| {
            let holder = self.holders.get(&id).copied().unwrap_or(0);
            let is_original = backup.disk.cluster == has.cluster && holder == id;
            let was_adopted = holder != 0 && !is_original;
            (was_adopted && !named.contains(&holder)) || trashed.contains(&(backup.disk, path))
        };
        let found = choice.volumes.iter().filter(|(id, chosen)| is_deleted(**id, chosen));
        found.map(|(id, _)| *id).collect()
    }
}
