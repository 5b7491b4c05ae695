//! What a running cluster has: the source of a site record, or the target of a restore.

use ogee_client::{MdsCallError, MdsClient};
use ogee_common::name::{is_temporary_snapshot, parse_id, policy_of_snapshot};
use ogee_proto::mds as m;
use std::collections::{BTreeMap, BTreeSet};

type Result<T> = std::result::Result<T, MdsCallError>;

/// The contents of a cluster. They come from several calls, and so are not from a single instant.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// The cluster's id, shortened as in a disk id.
    pub cluster: u64,
    /// The MDS's time before the first call.
    pub unix_ms: u64,
    /// Includes deleted volumes.
    pub volumes: Vec<m::Volume>,
    /// The snapshots that may be templates, by volume. The many snapshots of policies are rarely
    /// among them.
    pub snapshots: BTreeMap<u64, Vec<m::Snapshot>>,
    pub folders: BTreeSet<String>,
    pub tenants: Vec<m::Tenant>,
    pub host_groups: Vec<m::HostGroup>,
    pub policies: Vec<m::Policy>,
}

impl Inventory {
    pub(super) async fn take(mds: &MdsClient) -> Result<Self> {
        let m::VolumePage { mut volumes, mut next_after, unix_ms, cluster } =
            mds.list_all_volumes(m::ListAllVolumesRequest { after: 0 }).await?;
        while let Some(after) = next_after {
            let page = mds.list_all_volumes(m::ListAllVolumesRequest { after }).await?;
            volumes.extend(page.volumes);
            next_after = page.next_after;
        }
        Ok(Self {
            cluster,
            unix_ms,
            volumes,
            snapshots: snapshots(mds).await?,
            folders: folders(mds).await?,
            policies: mds.policies().await?,
            tenants: mds.list_tenants().await?.tenants,
            host_groups: mds.list_host_groups().await?.groups,
        })
    }

    /// The volumes that are not deleted.
    pub(super) fn named(&self) -> impl Iterator<Item = &m::Volume> {
        self.volumes.iter().filter(|volume| parse_id(&volume.path).is_none())
    }
}

async fn snapshots(mds: &MdsClient) -> Result<BTreeMap<u64, Vec<m::Snapshot>>> {
    let mut found = BTreeMap::<u64, Vec<_>>::new();
    let mut next_after = Some(0);
    while let Some(after) = next_after {
        let page = mds.list_all_snapshots(m::ListAllSnapshotsRequest { after }).await?;
        for snapshot in page.snapshots {
            let is_used = snapshot.shared || snapshot.clones > 0 || snapshot.origin.is_some();
            if !is_temporary_snapshot(&snapshot.name)
                && (is_used || policy_of_snapshot(&snapshot.name).is_none())
            {
                found.entry(snapshot.volume).or_default().push(snapshot);
            }
        }
        next_after = page.next_after;
    }
    Ok(found)
}

/// By volume: the time of its last backup, if that went to `repository`.
pub(super) async fn last_backups(mds: &MdsClient, repository: &str) -> Result<BTreeMap<u64, u64>> {
    let mut found = BTreeMap::new();
    let mut next_after = Some(0);
    while let Some(after) = next_after {
        let request = m::ListProtectionRequest { after, ..Default::default() };
        let page = mds.list_protection(request).await?;
        for m::Protection { volume, last_backup, .. } in page.volumes {
            let here = last_backup.filter(|backup| backup.repository == repository);
            found.extend(here.map(|backup| (volume, backup.snapshot_unix_ms)));
        }
        next_after = page.next_after;
    }
    Ok(found)
}

async fn folders(mds: &MdsClient) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    let mut request = m::ListVolumesRequest { recursive: true, ..Default::default() };
    loop {
        let page = mds.list_volumes(request.clone()).await?;
        for entry in page.volumes {
            found.extend(entry.directory.then(|| entry.path.clone()));
            request.start_after = entry.path;
        }
        if !page.more {
            return Ok(found);
        }
    }
}
