//! Finds the volume or snapshot that a handle names. A handle is a disk id.
//!
//! Invariant: what has the same number in another cluster is never returned.

use crate::call::{Result, visible};
use crate::request::{snapshot_id, volume_id};
use ogee_sdk::{Client, SnapshotInfo, VolumeInfo};
use tonic::Status;

pub(crate) async fn find_volume(client: &Client, handle: &str) -> Result<Option<VolumeInfo>> {
    let Some(disk) = volume_id(handle)? else { return Ok(None) };
    match visible(client, || client.volume(disk.selector().to_string())).await? {
        Some(found) if found.disk_id != handle => Err(other_cluster(handle)),
        found => Ok(found),
    }
}

pub(crate) async fn find_snapshot(client: &Client, handle: &str) -> Result<Option<SnapshotInfo>> {
    let Some(disk) = snapshot_id(handle)? else { return Ok(None) };
    match visible(client, || client.snapshot(disk.selector().to_string())).await? {
        Some(found) if found.disk_id != handle => Err(other_cluster(handle)),
        found => Ok(found),
    }
}

fn other_cluster(handle: &str) -> Status {
    Status::failed_precondition(format!("{handle} belongs to another cluster; check --mds"))
}
