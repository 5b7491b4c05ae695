//! Opening, growing and closing volumes for a command.

use crate::error::Result;
use crate::fail::{ErrorContext, OrError};
use ogee_client::{BlockDevice, Cluster, OpenError, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_proto::mds;

/// Attaches a volume or a snapshot.
pub async fn open_volume(cluster: &Cluster, name: &VolumeRef, mode: OpenMode) -> Result<Volume> {
    Ok(ogee_host::open::open_volume(cluster, name, mode).await?)
}

/// Attaches without a key. See [`Volume::open_stored`].
pub async fn open_stored(
    cluster: &Cluster,
    volume: &mds::Volume,
    mode: OpenMode,
) -> Result<Volume> {
    let action = format!("open {}", volume.path);
    match Volume::open_stored(cluster, &volume.native_disk().numbers(), mode, volume.data_key())
        .await
    {
        Err(OpenError::Attach { source, .. }) => Err(source).context(action),
        opened => opened.or_failure(action),
    }
}

/// Grows an attached volume to at least `size_bytes` and waits until this client sees the new size.
pub async fn grow_volume(cluster: &Cluster, volume: &Volume, size_bytes: u64) -> Result<()> {
    let path = ogee_common::name::id_text(volume.attach_info().volume.0);
    let action = "grow the volume".to_owned();
    let grown = cluster.mds().extend_volume(mds::ExtendVolumeRequest { path, size_bytes }).await;
    grown.context(&action)?;
    volume.resized().wait_for(|size| *size >= size_bytes).await.map(drop).or_failure(action)
}

/// Waits for IO in flight and detaches the volume.
pub async fn close_volume(volume: &Volume) -> Result<()> {
    Ok(ogee_host::open::close_volume(volume).await?)
}
