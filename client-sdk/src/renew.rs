//! A live volume that is served for reading to one client after another: what a new client is
//! shown.
//!
//! Used by the NBD server through [`crate::BlockDevice::renewed`]. A reading attach names a layer.
//! After a rollback the volume has another one, and after a restore its name may belong to another
//! volume. Copysets refuse the live content of a layer that was left behind, but they learn of it
//! up to a heartbeat later. So the MDS is asked for every new client: whoever connects after `ogee
//! rollback` has returned sees what it brought back. While the MDS does not answer, readers go on
//! with what they have. Snapshots are not asked for: a client that comes back must find the content
//! that it had.

use crate::block_device::IoErrorKind;
use crate::cluster::Cluster;
use crate::volume::{OpenMode, Volume};
use ogee_common::id::{LayerId, VolumeId};
use ogee_proto::mds::AttachVolumeRequest;
use std::time::Duration;

/// A new client is let wait for the MDS this long.
const PATIENCE: Duration = Duration::from_secs(2);

/// The volume that the name of a reading attach means now; `None`: the same, or nobody knows.
pub(crate) async fn renewed(volume: &Volume) -> Option<Volume> {
    let now = tokio::time::timeout(PATIENCE, look(volume)).await;
    let name = &volume.attach_info().name;
    now.unwrap_or_else(|_| {
        tracing::warn!(target: "controlpath", volume = %name, "the MDS does not say whether a volume was rolled back; it is read as before");
        None
    })
}

async fn look(volume: &Volume) -> Option<Volume> {
    let (cluster, info) = (Cluster(volume.at().cluster.clone()), volume.attach_info());
    let request = AttachVolumeRequest {
        path: info.name.path.to_string(),
        read_only: true,
        client: cluster.0.client,
        description: cluster.0.config.description.clone(),
        reads_backups: cluster.0.config.backups.is_some(),
        ..AttachVolumeRequest::default()
    };
    let failed = |error: &(dyn std::error::Error + 'static)| {
        tracing::warn!(target: "controlpath", volume = %info.name, error, "look whether a volume was rolled back");
    };
    let grant = cluster.mds().attach_volume(request).await.inspect_err(|e| failed(e)).ok()?;
    let found = (LayerId(grant.layer), VolumeId(grant.volume.as_ref().map_or(0, |v| v.id)));
    if found == (info.layer, info.volume) && volume.at().gate.check() != Err(IoErrorKind::Gone) {
        return None;
    }
    let opened = Volume::open(&cluster, &info.name, OpenMode::ReadOnly)
        .await
        .inspect_err(|e| failed(e))
        .ok()?;
    tracing::info!(target: "controlpath", volume = %info.name, "the volume shows something else now; new clients see that");
    Some(opened)
}
