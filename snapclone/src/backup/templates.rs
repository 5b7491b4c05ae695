//! Makes a template's snapshots restorable after a disaster, even if they have no clones yet.
//!
//! Most templates are not written after their snapshot, so a backup of the volume is also a backup
//! of that snapshot. Shared snapshots get backups of their own.

use super::parents::also_fails_clone;
use super::{Backup, Result, failed};
use crate::index::{BackupId, BackupReason};
use crate::service::chain;
use ogee_client::{ExtentWalk, IoError, SnapshotPosition, Volume};
use ogee_common::id::{LayerId, VolumeSeq};
use ogee_common::name::{id_text, is_temporary_snapshot, policy_of_snapshot};
use ogee_proto::mds as m;

impl Backup<'_> {
    /// The earlier snapshots of the same volume.
    pub(super) async fn earlier(&self, snapshot: &m::Snapshot) -> Result<Vec<m::Snapshot>> {
        let request = m::ListSnapshotsRequest { path: id_text(snapshot.volume) };
        let listed = self.cluster.mds().list_snapshots(request).await;
        let mut all =
            listed.map_err(failed(format!("look up {}", snapshot.volume_path)))?.snapshots;
        all.retain(|it| it.ready && it.id < snapshot.id && !is_temporary_snapshot(&it.name));
        Ok(all)
    }

    /// The backups of the shared snapshots among `earlier`, which are made if they do not exist.
    /// Only a policy's backups do this.
    pub(super) async fn copy_shared(&self, earlier: &[m::Snapshot]) -> Result<Vec<BackupId>> {
        let by_policy = matches!(self.reason, BackupReason::Policy(_));
        let mut backups = vec![];
        for shared in earlier.iter().filter(|it| by_policy && it.shared) {
            let copy = async {
                match self.existing(shared).await? {
                    Some(id) => Ok(id),
                    None => self.copy_once(shared, self.parent_of(shared).await?).await,
                }
            };
            match Box::pin(copy).await {
                Ok(id) => backups.push(id),
                Err(error) if also_fails_clone(&error) => return Err(error),
                Err(error) => {
                    let m::Snapshot { volume_path, name, .. } = shared;
                    let why = chain(&error);
                    self.progress.warn(&format!("{volume_path}@{name} has no backup: {why}"));
                }
            }
        }
        Ok(backups)
    }
}

/// The last snapshot in `earlier` that a user has taken, if it has the same content as `snapshot`.
/// `volume` is `snapshot`, opened for reading.
pub(super) async fn unchanged_since<'a>(
    volume: &Volume,
    snapshot: &m::Snapshot,
    earlier: &'a [m::Snapshot],
) -> Result<Option<&'a m::Snapshot>, IoError> {
    let position =
        |it: &m::Snapshot| SnapshotPosition { layer: LayerId(it.layer), seq: VolumeSeq(it.seq) };
    let candidates = earlier.iter().filter(|it| {
        policy_of_snapshot(&it.name).is_none()
            && it.size_bytes == snapshot.size_bytes
            && volume.can_compare(position(it))
    });
    let Some(last) = candidates.max_by_key(|it| it.id) else { return Ok(None) };
    let mut walk = ExtentWalk::new(volume, Some(position(last)));
    while let Some(extent) = walk.next(u64::MAX).await? {
        if extent.changed {
            return Ok(None);
        }
    }
    Ok(Some(last))
}
