//! Resolves UUIDs and users to volumes. Listing a user's snapshots costs one call per volume with
//! snapshots.
//!
//! Invariant: once a request has found and checked a volume, it changes that volume only by id.

use super::Curve;
use super::params::{Code, Result, path_of};
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::MdsCallError;
use ogee_common::name::id_text;
use ogee_proto::{MdsErrorKind, mds as m};

/// Concurrent MDS calls per request.
const CALLS_PARALLEL: usize = 8;

/// A snapshot and its volume.
pub(super) type Located = (m::Volume, m::Snapshot);

/// Whether `user` may see and change the volume. Anyone may if it has no tenant.
pub(super) fn is_of(volume: &m::Volume, user: &str) -> bool {
    volume.tenant.is_empty() || volume.tenant == user
}

/// Refuses a user who may not see and change the volume.
pub(super) fn check_user(volume: &m::Volume, user: &str) -> Result<()> {
    if is_of(volume, user) { Ok(()) } else { Err(Code::InvalidUser) }
}

/// Whether the MDS has no volume at a path. The path may name a folder instead.
fn is_missing(error: &MdsCallError) -> bool {
    matches!(error.kind, MdsErrorKind::NotFound | MdsErrorKind::InvalidArgument)
}

impl Curve {
    /// The volume that a `File` names; `None` also if that is no valid path.
    pub(super) async fn volume_of(&self, file: &str) -> Result<Option<m::Volume>> {
        let Some(path) = path_of(file) else { return Ok(None) };
        self.volume_at(&path).await
    }

    pub(super) async fn volume_at(&self, path: &str) -> Result<Option<m::Volume>> {
        match self.mds.stat_volume(m::StatVolumeRequest { path: path.to_owned() }).await {
            Ok(volume) => Ok(Some(volume)),
            Err(e) if is_missing(&e) => Ok(None),
            Err(e) => Err(Code::of("look up a volume", &e)),
        }
    }

    pub(super) async fn volume(&self, id: u64) -> Result<Option<m::Volume>> {
        self.volume_at(&id_text(id)).await
    }

    async fn page(&self, start_after: String) -> Result<m::ListVolumesReply> {
        let request = m::ListVolumesRequest { recursive: true, start_after, ..Default::default() };
        self.mds.list_volumes(request).await.map_err(|e| Code::of("list volumes", &e))
    }

    /// Lists all matching volumes, sorted by path.
    pub(super) async fn volumes(
        &self,
        suits: impl Fn(&m::Volume) -> bool,
    ) -> Result<Vec<m::Volume>> {
        let mut all = vec![];
        let mut start_after = String::new();
        loop {
            let page = self.page(start_after).await?;
            let last = page.volumes.last().map(|v| v.path.clone());
            all.extend(page.volumes.into_iter().filter(|v| !v.directory && suits(v)));
            match last {
                Some(last) if page.more => start_after = last,
                _ => return Ok(all),
            }
        }
    }

    /// Lists a volume's snapshots; empty if the volume does not exist.
    pub(super) async fn snapshots_of(&self, path: &str) -> Result<Vec<m::Snapshot>> {
        match self.mds.list_snapshots(m::ListSnapshotsRequest { path: path.to_owned() }).await {
            Ok(list) => Ok(list.snapshots),
            Err(e) if is_missing(&e) => Ok(vec![]),
            Err(e) => Err(Code::of("list snapshots", &e)),
        }
    }

    /// Looks up a snapshot and its volume by id.
    pub(super) async fn snapshot(&self, volume: u64, id: u64) -> Result<Option<Located>> {
        let volume = match self
            .mds
            .find_volume(m::FindVolumeRequest { volume, even_if_deleted: true })
            .await
        {
            Ok(volume) => volume,
            Err(e) if is_missing(&e) => return Ok(None),
            Err(e) => return Err(Code::of("look up a volume", &e)),
        };
        let found = self.snapshots_of(&id_text(volume.id)).await?.into_iter().find(|s| s.id == id);
        Ok(found.map(|s| (volume, s)))
    }

    /// Lists the snapshots of all `volumes`, in the same order.
    pub(super) async fn snapshots_of_all(
        &self,
        mut volumes: Vec<m::Volume>,
    ) -> Result<Vec<Located>> {
        volumes.retain(|v| v.snapshots > 0);
        let with = volumes.into_iter().map(|volume| async move {
            let list = self.snapshots_of(&id_text(volume.id)).await?;
            Ok::<_, Code>(list.into_iter().map(|s| (volume.clone(), s)).collect::<Vec<_>>())
        });
        let lists: Vec<Vec<_>> = stream::iter(with).buffered(CALLS_PARALLEL).try_collect().await?;
        Ok(lists.into_iter().flatten().collect())
    }

    /// Fetches the flatten progress of `volumes`, and drops those that no longer exist.
    pub(super) async fn in_full(&self, volumes: Vec<m::Volume>) -> Result<Vec<m::Volume>> {
        let each = volumes.into_iter().map(|volume| async move {
            // A volume without a parent has nothing to flatten.
            if volume.depth == 0 {
                return Ok(Some(volume));
            }
            self.volume(volume.id).await
        });
        let found: Vec<Option<_>> =
            stream::iter(each).buffered(CALLS_PARALLEL).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }
}
