//! Disk usage of a volume or the cluster.

use ogee_client::MdsClient;
use ogee_common::clock;
use ogee_proto::mds as m;
use serde::Serialize;
use utoipa::ToSchema;

/// Disk usage, summed over all disks.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SpaceView {
    /// Current volume data, excluding data inherited from parents.
    pub volume_bytes: u64,
    /// Data needed only by snapshots and by the clones and volumes based on them.
    pub snapshot_bytes: u64,
    /// Data needed only by the trash.
    pub trash_bytes: u64,
    /// Deleted or overwritten data that will be freed soon.
    pub to_be_freed_bytes: u64,
    /// Logs of the chunkservers; 0 for a volume.
    pub log_bytes: u64,
    /// Metadata of the chunkservers; 0 for a volume.
    pub metadata_bytes: u64,
    /// How much less the data takes because of compression; 0 for a volume. The other figures are
    /// sizes before compression.
    pub saved_bytes: u64,
    /// Age of the oldest count, ms.
    pub counted_ms_ago: u64,
    /// How many of `disks` are included in the figures.
    pub disks_counted: u32,
    pub disks: u32,
}

impl SpaceView {
    /// Queries the usage of a volume, or of the cluster if `path` is empty.
    pub async fn ask(mds: &MdsClient, path: &str) -> Option<Self> {
        let space = mds.get_space(m::GetSpaceRequest { path: path.to_owned() }).await.ok()?;
        (space.counted > 0).then(|| Self::from(space))
    }
}

impl From<m::Space> for SpaceView {
    fn from(s: m::Space) -> Self {
        Self {
            volume_bytes: s.volume_bytes,
            snapshot_bytes: s.snapshot_bytes,
            trash_bytes: s.trash_bytes,
            to_be_freed_bytes: s.unread_bytes,
            log_bytes: s.log_bytes,
            saved_bytes: s.saved_bytes,
            metadata_bytes: s.metadata_bytes,
            counted_ms_ago: clock::unix_ms().saturating_sub(s.counted_unix_ms),
            disks_counted: s.counted,
            disks: s.chunkservers,
        }
    }
}
