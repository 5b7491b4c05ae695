//! Finds the volume or snapshot that a handle names. A handle is a disk id.
//!
//! Invariant: a handle of another cluster is an error. It is neither found nor missing, because a
//! missing volume counts as deleted and fenced, and its device is disconnected.

use crate::call::{Result, status, visible};
use crate::request::{snapshot_id, volume_id};
use ogee_common::owner::DiskId;
use ogee_sdk::{Client, SnapshotInfo, VolumeInfo};
use tonic::Status;

pub(crate) async fn find_volume(client: &Client, handle: &str) -> Result<Option<VolumeInfo>> {
    let Some(disk) = volume_id(handle)? else { return Ok(None) };
    match visible(client, || client.volume(disk.selector().to_string())).await? {
        Some(found) if found.disk_id != handle => Err(other_cluster(handle)),
        None => missing(client, disk).await,
        found => Ok(found),
    }
}

pub(crate) async fn find_snapshot(client: &Client, handle: &str) -> Result<Option<SnapshotInfo>> {
    let Some(disk) = snapshot_id(handle)? else { return Ok(None) };
    match visible(client, || client.snapshot(disk.selector().to_string())).await? {
        Some(found) if found.disk_id != handle => Err(other_cluster(handle)),
        None => missing(client, disk).await,
        found => Ok(found),
    }
}

async fn missing<T>(client: &Client, disk: DiskId) -> Result<Option<T>> {
    let cluster = client.cluster_id().await.map_err(status)?;
    let is_ours = cluster.starts_with(&format!("{:016x}", disk.cluster));
    if is_ours { Ok(None) } else { Err(other_cluster(&disk.to_string())) }
}

fn other_cluster(handle: &str) -> Status {
    Status::failed_precondition(format!("{handle} belongs to another cluster; check --mds"))
}
