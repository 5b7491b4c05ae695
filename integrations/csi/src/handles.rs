//! Finds the volume or snapshot that a handle names. A handle is a disk id, perhaps an adopted one.
//!
//! Invariant: a handle of another cluster is an error, never "not found". A volume that is not
//! found counts as deleted and fenced, and its device would be disconnected.

use crate::call::{Result, status, visible};
use crate::request::{snapshot_id, volume_id};
use ogee_sdk::{Client, Selector, SnapshotInfo, VolumeInfo};
use tonic::Status;

pub(crate) async fn find_volume(client: &Client, handle: &str) -> Result<Option<VolumeInfo>> {
    if volume_id(handle)?.is_none() {
        return Ok(None);
    }
    let volume = resolve(client, handle).await?;
    visible(client, || client.volume(&volume)).await
}

pub(crate) async fn find_snapshot(client: &Client, handle: &str) -> Result<Option<SnapshotInfo>> {
    if snapshot_id(handle)?.is_none() {
        return Ok(None);
    }
    let snapshot = resolve(client, handle).await?;
    visible(client, || client.snapshot(&snapshot)).await
}

async fn resolve(client: &Client, handle: &str) -> Result<Selector> {
    client.resolve_disk(handle).await.map_err(status)?.ok_or_else(|| {
        Status::failed_precondition(format!(
            "{handle} belongs to another cluster; check --mds, or if it was restored here, see: \
             ogee volume adopt --help; if it is mirrored here: ogee mirror promote --help"
        ))
    })
}
