//! Looks up, attaches and detaches volumes. Each error names the volume and the step.

use crate::error::{HostError, Result, VolumeStep};
use futures_util::future::BoxFuture;
use ogee_client::{
    Cluster, DeferredVolume, DetachError, IncomingEnd, IncomingVolume, OpenError, OpenMode, Volume,
};
use ogee_common::id::{AttachEpoch, VolumeId};
use ogee_common::name::{VolumeRef, parse_id};
use ogee_os::error::ErrorKind;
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
/// [`ErrorKind::NotFound`] if it was deleted, unless the name is that of a snapshot.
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

/// Like [`look_up`], for a restarted daemon. If the name no longer exists, falls back to `before`,
/// the predecessor's volume: it may have been renamed while its client was waiting.
pub(crate) async fn look_up_served(
    cluster: &Cluster,
    name: &VolumeRef,
    before: Option<VolumeId>,
) -> Result<mds::Volume> {
    match (look_up(cluster, name).await, before) {
        (Err(error), Some(before))
            if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Denied) =>
        {
            look_up_known(cluster, name, before).await.map_err(|_| error)
        }
        (found, _) => found,
    }
}

/// Attaches a volume or a snapshot.
pub fn open_volume<'a>(
    cluster: &'a Cluster,
    name: &'a VolumeRef,
    mode: OpenMode,
) -> BoxFuture<'a, Result<Volume>> {
    Box::pin(async move { opened(name, Volume::open(cluster, name, mode).await) })
}

/// Like [`open_volume`], but by id, because the name may have moved since the lookup.
pub(crate) async fn open_same(
    cluster: &Cluster,
    name: &VolumeRef,
    mode: OpenMode,
    volume_id: VolumeId,
) -> Result<Volume> {
    opened(name, Volume::open_known(cluster, volume_id, name, mode).await)
}

/// Calls [`DeferredVolume::open`].
pub(crate) async fn open_deferred(
    cluster: &Cluster,
    name: &VolumeRef,
    volume_id: VolumeId,
    source: AttachEpoch,
    has_client: impl Fn() -> bool + Send + 'static,
) -> Result<DeferredVolume> {
    let outcome = DeferredVolume::open(cluster, volume_id, name, source, has_client).await;
    opened(name, outcome).map_err(|error| match error.kind() {
        ErrorKind::Conflict => HostError::ChangedSinceMigration { name: name.clone() },
        _ => error,
    })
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
    Box::pin(async move { detached(&volume.attach_info().name, volume.detach()).await })
}

/// Looks up the volume of a guest that will migrate here. The volume is attached when that guest
/// starts. Snapshots are rejected.
pub(crate) async fn look_up_incoming(
    cluster: &Cluster,
    name: &VolumeRef,
    serial: Option<&str>,
) -> Result<IncomingVolume> {
    if name.snapshot.is_some() {
        return Err(HostError::IncomingSnapshot { name: name.clone() });
    }
    IncomingVolume::look_up(cluster, &name.path, serial)
        .await
        .map_err(|e| HostError::open(VolumeStep::LookUp, name, e))
}

/// Detaches a volume that turned out not to be needed. A failure is only logged.
pub async fn release(volume: &Volume) {
    if let Err(error) = close_volume(volume).await {
        let name = &volume.attach_info().name;
        tracing::warn!(target: "controlpath", volume = %name, error = error.chain(), "failed to detach the volume");
    }
}

/// Like [`close_volume`], for a volume that may never have been attached.
pub(crate) async fn close_incoming(
    volume: &IncomingVolume,
    name: &VolumeRef,
) -> Result<IncomingEnd> {
    detached(name, volume.detach()).await
}

async fn detached<T>(
    name: &VolumeRef,
    detach: impl Future<Output = Result<T, DetachError>>,
) -> Result<T> {
    let Ok(done) = tokio::time::timeout(DETACH_TIMEOUT, detach).await else {
        return Err(HostError::DetachTimeout { name: name.clone(), limit: DETACH_TIMEOUT });
    };
    done.map_err(|e| HostError::mds(VolumeStep::Detach, name, e.0))
}
