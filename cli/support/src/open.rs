//! Opening and closing volumes for a command.

use crate::error::{CliError, ErrorKind, Result};
use crate::fail::{self, ErrorContext, OrError};
use crate::sdk_error::call_failed;
use ogee_client::{
    BlockDevice, Cluster, DeferredVolume, DetachError, IncomingEnd, IncomingVolume, OpenError,
    OpenMode, Volume,
};
use ogee_common::id::{AttachEpoch, VolumeId};
use ogee_common::name::{VolumeRef, parse_id};
use ogee_proto::{MdsErrorKind, mds};
use std::time::Duration;

/// Timeout for a detach, including the wait for IO in flight.
const DETACH_TIMEOUT: Duration = Duration::from_secs(20);

/// Advice for a volume that another client has attached.
const STOP_IT_FIRST: &str = "stop that client first; a guest that migrates here needs \
    --incoming; --steal (vhost-blk, nbd) takes the volume by force: a guest that runs \
    there loses its disk";

/// Looks up a volume by name. For a snapshot, returns its volume.
pub async fn look_up(cluster: &Cluster, name: &VolumeRef) -> Result<mds::Volume> {
    if let Some(id) = parse_id(name.path.as_str()) {
        return look_up_known(cluster, name, VolumeId(id)).await;
    }
    let request = mds::StatVolumeRequest { path: name.path.to_string() };
    cluster.mds().stat_volume(request).await.context(format!("open {name}"))
}

/// Looks up a volume by id, even if it is no longer called `last_name`. Fails with
/// [`ErrorKind::NotFound`] if it was deleted, unless the name is that of a snapshot.
pub async fn look_up_known(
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
    found.context(format!("open volume {} ({last_name})", volume_id.0))
}

/// Like [`look_up`], for a restarted daemon. If the name no longer exists, falls back to `before`,
/// the predecessor's volume: it may have been renamed while its client was waiting.
pub async fn look_up_served(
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
pub async fn open_volume(cluster: &Cluster, name: &VolumeRef, mode: OpenMode) -> Result<Volume> {
    opened(name, Volume::open(cluster, name, mode).await)
}

/// Like [`open_volume`], but by id, because the name may have moved since the lookup.
pub async fn open_same(
    cluster: &Cluster,
    name: &VolumeRef,
    mode: OpenMode,
    volume_id: VolumeId,
) -> Result<Volume> {
    opened(name, Volume::open_known(cluster, volume_id, name, mode).await)
}

/// Calls [`DeferredVolume::open`].
pub async fn open_deferred(
    cluster: &Cluster,
    name: &VolumeRef,
    volume_id: VolumeId,
    source: AttachEpoch,
    has_client: impl Fn() -> bool + Send + 'static,
) -> Result<DeferredVolume> {
    let outcome = DeferredVolume::open(cluster, volume_id, name, source, has_client).await;
    opened(name, outcome).map_err(|error| match error.kind() {
        ErrorKind::Conflict => fail::conflict(format!(
            "{name} was attached by another client, or rolled back, since its migration began"
        )),
        _ => error,
    })
}

fn opened<T>(name: &VolumeRef, outcome: Result<T, OpenError>) -> Result<T> {
    let action = format!("open {name}");
    outcome.map_err(|error| match error {
        OpenError::Attach { source, .. } if source.kind == MdsErrorKind::Attached => {
            call_failed(&action, &source).with_advice(STOP_IT_FIRST)
        }
        OpenError::Attach { source, .. } => call_failed(&action, &source),
        OpenError::SnapshotIsReadOnly { .. } => CliError::caused(ErrorKind::Usage, action, error),
        _ => CliError::caused(ErrorKind::Failure, action, error),
    })
}

/// Grows an attached volume to at least `size_bytes` and waits until this client sees the new size.
pub async fn grow_volume(cluster: &Cluster, volume: &Volume, size_bytes: u64) -> Result<()> {
    let path = volume.attach_info().name.path.to_string();
    let action = format!("grow {path}");
    let grown = cluster.mds().extend_volume(mds::ExtendVolumeRequest { path, size_bytes }).await;
    grown.context(&action)?;
    volume.resized().wait_for(|size| *size >= size_bytes).await.map(drop).or_failure(action)
}

/// Waits for IO in flight and detaches the volume. If the MDS does not answer or the IO times out,
/// this fails, and the next attach fences this client.
pub async fn close_volume(volume: &Volume) -> Result<()> {
    detached(&volume.attach_info().name, volume.detach()).await
}

/// Looks up the volume of a guest that will migrate here. The volume is attached when that guest
/// starts. Snapshots are rejected.
pub async fn look_up_incoming(
    cluster: &Cluster,
    name: &VolumeRef,
    serial: Option<&str>,
) -> Result<IncomingVolume> {
    if name.snapshot.is_some() {
        let text = format!("{name} is a snapshot; --incoming is for volumes that are written");
        return Err(fail::usage(text));
    }
    IncomingVolume::look_up(cluster, &name.path, serial).await.map_err(|error| match error {
        OpenError::Attach { source, .. } => call_failed(&format!("look up {name}"), &source),
        _ => CliError::caused(ErrorKind::Failure, format!("look up {name}"), error),
    })
}

/// Detaches a volume that turned out not to be needed. A failure is only logged.
pub async fn release(volume: &Volume) {
    if let Err(error) = close_volume(volume).await {
        let name = &volume.attach_info().name;
        tracing::warn!(target: "controlpath", volume = %name, error = error.chain(), "failed to detach the volume");
    }
}

/// Like [`close_volume`], for a volume that may never have been attached.
pub async fn close_incoming(volume: &IncomingVolume, name: &VolumeRef) -> Result<IncomingEnd> {
    detached(name, volume.detach()).await
}

async fn detached<T>(
    name: &VolumeRef,
    detach: impl Future<Output = Result<T, DetachError>>,
) -> Result<T> {
    let Ok(done) = tokio::time::timeout(DETACH_TIMEOUT, detach).await else {
        let seconds = DETACH_TIMEOUT.as_secs();
        let text = format!("detach {name}: IO in flight did not complete within {seconds} s");
        return Err(fail::unavailable(text));
    };
    done.map_err(|e| call_failed(&format!("detach {name}"), &e.0))
}
