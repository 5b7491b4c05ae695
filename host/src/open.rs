//! Looks up, attaches and detaches volumes. Each error names the volume and the step.

use crate::error::{HostError, Result, VolumeStep};
use futures_util::future::BoxFuture;
use ogee_client::{AttachOptions, Cluster, OpenError, OpenMode, Volume};
use ogee_common::id::VolumeId;
use ogee_common::name::{VolumeRef, parse_id};
use ogee_common::owner::{DiskId, Owner};
use ogee_proto::{MdsErrorKind, mds};
use std::time::Duration;

/// Timeout for a detach, including the wait for IO in flight.
const DETACH_TIMEOUT: Duration = Duration::from_secs(20);

/// Looks up a volume by name. For a snapshot, returns its volume.
pub fn look_up<'a>(
    cluster: &'a Cluster,
    name: &'a VolumeRef,
) -> BoxFuture<'a, Result<mds::Volume>> {
    Box::pin(async move {
        if let Some(id) = parse_id(name.path.as_str()) {
            return look_up_known(cluster, name, VolumeId(id)).await;
        }
        let request = mds::StatVolumeRequest { path: name.path.to_string() };
        cluster
            .mds()
            .stat_volume(request)
            .await
            .map_err(|e| HostError::mds(VolumeStep::Open, name, e))
    })
}

/// Looks up a volume by id, even if it is no longer called `last_name`. Fails with
/// `NotFound` if it was deleted, unless the name is that of a snapshot.
pub(crate) async fn look_up_known(
    cluster: &Cluster,
    last_name: &VolumeRef,
    volume_id: VolumeId,
) -> Result<mds::Volume> {
    let found = cluster
        .mds()
        .find_volume(mds::FindVolumeRequest {
            volume: volume_id.0,
            even_if_deleted: last_name.snapshot.is_some(),
        })
        .await;
    found.map_err(|e| HostError::mds(VolumeStep::OpenById(volume_id), last_name, e))
}

/// Looks up the volume of a disk. `last_name` is for messages.
pub(crate) async fn look_up_disk(
    cluster: &Cluster,
    disk: DiskId,
    last_name: &VolumeRef,
) -> Result<mds::Volume> {
    look_up_known(cluster, last_name, native(cluster, disk, last_name).await?.volume).await
}

/// Translates a disk id to its native id in this cluster. Fails with `NotFound` for a disk of
/// another cluster.
pub(crate) async fn native(cluster: &Cluster, disk: DiskId, name: &VolumeRef) -> Result<DiskId> {
    cluster.mds().native_disk(disk).await.map_err(|e| HostError::mds(VolumeStep::Open, name, e))
}

/// The disk that has this name now.
pub async fn resolve(cluster: &Cluster, name: &VolumeRef) -> Result<DiskId> {
    Ok(match name.snapshot {
        None => DiskId::from_selector(name).unwrap_or(look_up(cluster, name).await?.disk()),
        Some(_) => open_volume(cluster, name, OpenMode::ReadOnly).await?.attach_info().disk,
    })
}

/// Attaches a volume or a snapshot.
pub fn open_volume<'a>(
    cluster: &'a Cluster,
    name: &'a VolumeRef,
    mode: OpenMode,
) -> BoxFuture<'a, Result<Volume>> {
    Box::pin(async move { opened(name, Volume::open(cluster, name, mode).await) })
}

/// Calls [`Volume::open_disk`].
pub async fn open_disk(
    cluster: &Cluster,
    disk: DiskId,
    name: &VolumeRef,
    mode: OpenMode,
    options: &AttachOptions,
) -> Result<Volume> {
    match opened(name, Volume::open_disk(cluster, disk, name, mode, options).await) {
        // Omit the advice about --incoming and --steal. A VM or a claim is started by its manager,
        // which has neither option.
        Err(HostError::AttachedElsewhere { name, error })
            if options.owner.as_ref().is_some_and(Owner::is_lasting) =>
        {
            Err(HostError::Mds { step: VolumeStep::Open, name, error })
        }
        outcome => outcome,
    }
}

/// Opens a disk read-only.
pub(crate) async fn read_disk(cluster: &Cluster, disk: DiskId, name: &VolumeRef) -> Result<Volume> {
    open_disk(cluster, disk, name, OpenMode::ReadOnly, &AttachOptions::default()).await
}

fn opened<T>(name: &VolumeRef, outcome: Result<T, OpenError>) -> Result<T> {
    outcome.map_err(|error| match error {
        OpenError::Attach { source, .. } if source.kind == MdsErrorKind::Attached => {
            HostError::AttachedElsewhere { name: name.clone(), error: Box::new(source) }
        }
        OpenError::SnapshotIsReadOnly { .. } => {
            HostError::SnapshotForWriting { name: name.clone(), source: Box::new(error) }
        }
        _ => HostError::open(VolumeStep::Open, name, error),
    })
}

/// Waits for IO in flight and detaches the volume. If the MDS does not answer or the IO times out,
/// this fails, and the next attach fences this client.
pub fn close_volume(volume: &Volume) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let name = &volume.attach_info().name;
        let Ok(done) = tokio::time::timeout(DETACH_TIMEOUT, volume.detach()).await else {
            return Err(HostError::DetachTimeout { name: name.clone(), limit: DETACH_TIMEOUT });
        };
        done.map_err(|e| HostError::mds(VolumeStep::Detach, name, e.0))
    })
}

/// Detaches a volume that turned out not to be needed. A failure is only logged.
pub async fn release(volume: &Volume) {
    if let Err(error) = close_volume(volume).await {
        let name = &volume.attach_info().name;
        tracing::warn!(target: "controlpath", volume = %name, error = error.chain(), "failed to detach the volume");
    }
}
