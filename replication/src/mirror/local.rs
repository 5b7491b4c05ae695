//! Opens this site's volumes without decrypting them, so that mirroring needs no key.

use super::error::Result;
use crate::copy;
use ogee_client::{Cluster, OpenMode, Volume};
use ogee_common::name::{VolumePath, VolumeRef, id_text};
use ogee_proto::mds as m;

/// An empty `snapshot` means the live volume.
pub(super) fn by_id(volume: u64, snapshot: &str) -> VolumeRef {
    VolumeRef {
        path: VolumePath::parse(&id_text(volume)).expect("an id is a path"),
        snapshot: (!snapshot.is_empty()).then(|| snapshot.to_owned()),
    }
}

pub(super) async fn reader(cluster: &Cluster, name: VolumeRef, data_key: u64) -> Result<Volume> {
    Ok(Volume::open_stored(cluster, &name, OpenMode::ReadOnly, data_key).await?)
}

/// Whether a volume differs from a base snapshot. The MDS asks this because it cannot read data
/// itself.
pub(super) async fn differs(cluster: &Cluster, check: &m::MirrorCheck) -> Result<bool> {
    let open = |snapshot| reader(cluster, by_id(check.volume, snapshot), check.data_key);
    let volume = open(&check.snapshot).await?;
    let base = open(&check.base).await?;
    Ok(copy::differs(&volume, &base).await?)
}
