//! Takes, finds, renews and deletes the snapshots of a backup. A volume is a path or `id:N`.

use super::{BackupError, Result, failed};
use ogee_client::MdsClient;
use ogee_common::name::parse_id;
use ogee_proto::{MdsErrorKind, mds as m};
use std::convert::Infallible;
use std::time::Duration;

/// How often temporary snapshots are renewed. The MDS deletes them after twelve times as long
/// without a renewal.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// Atomically takes a snapshot called `name` of all `volumes`, at one consistency point. Returns
/// the snapshots in the order of the volumes.
pub async fn take_snapshots(
    mds: &MdsClient,
    volumes: &[String],
    name: &str,
) -> Result<Vec<m::Snapshot>> {
    let request =
        |path: &String| m::CreateSnapshotRequest { path: path.clone(), name: name.into() };
    let taken = match volumes {
        [] => Ok(vec![]),
        [one] => mds.create_snapshot(request(one)).await.map(|taken| vec![taken]),
        several => {
            let members = several.iter().map(request).collect();
            let group = mds.create_snapshot_group(m::CreateSnapshotGroupRequest { members }).await;
            group.map(|group| group.snapshots)
        }
    };
    taken.map_err(failed(format!("create snapshot of {}", volumes.join(", "))))
}

/// Looks up a snapshot by its name or `id:N`.
pub async fn find_snapshot(mds: &MdsClient, volume: &str, name: &str) -> Result<m::Snapshot> {
    let all = mds.list_snapshots(m::ListSnapshotsRequest { path: volume.to_owned() }).await;
    let all = all.map_err(failed(format!("list snapshots of {volume}")))?.snapshots;
    let found = all.into_iter().find(|one| one.name == name || Some(one.id) == parse_id(name));
    found.ok_or_else(|| BackupError::NoSnapshot { volume: volume.into(), name: name.into() })
}

/// Keeps the temporary snapshots of a command from expiring, until the returned future is dropped.
pub async fn renew_snapshots(mds: &MdsClient, taken: &[m::Snapshot]) -> Infallible {
    let request = m::RenewSnapshotsRequest { snapshots: taken.iter().map(|it| it.id).collect() };
    loop {
        tokio::time::sleep(RENEW_INTERVAL).await;
        if let Err(error) = mds.renew_snapshots(request.clone()).await {
            tracing::debug!(target: "controlpath", %error, "renew the snapshots of a backup");
        }
    }
}

/// Deletes a temporary snapshot, unless it or its volume is gone.
pub async fn delete_snapshot(mds: &MdsClient, volume: &str, name: &str) -> Result<()> {
    // Call `TrashSnapshot` rather than `DeleteSnapshot`, because the operator role may call only
    // the former. The MDS deletes a temporary snapshot at once anyway, without putting it into the
    // trash.
    let request = m::DeleteSnapshotRequest { path: volume.into(), name: name.into() };
    match mds.trash_snapshot(request).await {
        Err(error) if error.kind == MdsErrorKind::NotFound => Ok(()),
        deleted => deleted.map(drop).map_err(failed(format!("delete snapshot {volume}@{name}"))),
    }
}
