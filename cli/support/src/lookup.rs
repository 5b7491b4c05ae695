//! Questions to the MDS that several commands ask.

use crate::error::CliError;
use crate::fail::ErrorContext;
use crate::sdk_error::call_failed;
use ogee_client::{Cluster, MdsClient, OpenMode, SnapshotPosition, Volume};
use ogee_common::id::{LayerId, VolumeSeq};
use ogee_common::name::{VolumePath, VolumeRef, id_text};
use ogee_host::HostError;
use ogee_host::open::open_volume;
use ogee_proto::mds as m;
use std::fmt;

/// A volume for a command with several steps. It prints as its name, but calls use its id, because
/// the name may pass to another volume meanwhile.
#[derive(Debug, Clone)]
pub struct FoundVolume {
    /// `id:N`.
    pub id: VolumePath,
    /// Its path when it was found.
    pub name: String,
}

impl From<&m::Volume> for FoundVolume {
    fn from(volume: &m::Volume) -> Self {
        Self { id: by_id(volume.id), name: volume.path.clone() }
    }
}

impl fmt::Display for FoundVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

/// `id:N`, for an id that came from the MDS.
pub fn by_id(volume: u64) -> VolumePath {
    VolumePath::parse(&id_text(volume)).expect("an id is a path")
}

/// Looks up a volume.
pub async fn stat(mds: &MdsClient, path: &VolumePath) -> Result<m::Volume, CliError> {
    let reply = mds.stat_volume(m::StatVolumeRequest { path: path.to_string() }).await;
    reply.context(format!("volume {path}"))
}

/// Looks up a snapshot by name. A missing snapshot is `None`; a missing volume is an error.
pub async fn find_snapshot(
    cluster: &Cluster,
    volume: &VolumePath,
    name: &str,
) -> Result<Option<m::Snapshot>, CliError> {
    Ok(snapshots(cluster.mds(), volume).await?.into_iter().find(|found| found.name == name))
}

/// The position of a snapshot in its layer's history.
#[must_use]
pub fn position_of(snapshot: &m::Snapshot) -> SnapshotPosition {
    SnapshotPosition { layer: LayerId(snapshot.layer), seq: VolumeSeq(snapshot.seq) }
}

/// The volume itself, not one of its snapshots.
pub fn whole(path: &VolumePath) -> VolumeRef {
    VolumeRef { path: path.clone(), snapshot: None }
}

/// Attaches a volume for writing, unless another client has it.
pub async fn open_to_write(cluster: &Cluster, path: &VolumePath) -> Result<Volume, CliError> {
    match open_volume(cluster, &whole(path), OpenMode::ReadWrite { steal: false }).await {
        // The usual text suggests options that only the commands which serve a volume have.
        Err(HostError::AttachedElsewhere { error, .. }) => {
            Err(call_failed("open the volume", &error).with_advice(
                "stop that client first; if it is gone, see: ogee volume detach --help",
            ))
        }
        opened => Ok(opened?),
    }
}

/// The snapshots of a volume.
pub async fn snapshots(mds: &MdsClient, volume: &VolumePath) -> Result<Vec<m::Snapshot>, CliError> {
    let reply = mds.list_snapshots(m::ListSnapshotsRequest { path: volume.to_string() }).await;
    Ok(reply.context(format!("list snapshots of {volume}"))?.snapshots)
}
