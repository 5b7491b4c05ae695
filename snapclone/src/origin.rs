//! Carries the ids that a disk has had from one cluster to the next, through its backups. No IO.

use crate::index::{BackupId, Index};
use ogee_common::id::VolumeSnapshotId;
use ogee_common::owner::{DiskId, Origin};
use ogee_proto::mds as m;
use serde::{Deserialize, Serialize};

/// What a backup index records about the earlier disk ids of a restored volume or snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskHistory {
    pub origin: Option<Origin>,
    pub adopted: Option<DiskId>,
}

impl DiskHistory {
    pub(crate) fn new(origin: Option<&m::Origin>, adopted_disk: &str) -> Self {
        Self { origin: origin.and_then(m::Origin::parsed), adopted: adopted_disk.parse().ok() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.origin.is_none()
    }

    /// The origin for a volume that is restored from `backup` of `disk`. `self` is the history of
    /// `disk`.
    pub(crate) fn passed_on(&self, disk: DiskId, backup: BackupId) -> m::Origin {
        let earlier =
            self.origin.iter().flat_map(Origin::disks).take(Origin::EARLIER_MAX).collect();
        Origin { disk, backup: backup.0, earlier, known_as: self.adopted.unwrap_or(disk) }.into()
    }
}

impl Index {
    /// The origin of a volume that is restored from this backup.
    pub fn origin(&self) -> m::Origin {
        self.settings.history.passed_on(self.disk, self.id)
    }

    /// The origin of a snapshot that is restored from this backup. `snapshot` is its former id.
    pub fn snapshot_origin(&self, snapshot: u64) -> m::Origin {
        let mut all = self.settings.snapshots.iter().chain(&self.settings.unchanged_since);
        let known = all.find(|known| known.id == snapshot);
        let disk = DiskId { snapshot: Some(VolumeSnapshotId(snapshot)), ..self.disk };
        known.map(|known| known.history.clone()).unwrap_or_default().passed_on(disk, self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::VolumeId;

    #[test]
    fn an_adopted_id_survives_any_number_of_disasters() {
        let disk = |cluster| DiskId { cluster, volume: VolumeId(3), snapshot: None };
        let mut origin = DiskHistory::default().passed_on(disk(1), BackupId(1));
        for cluster in 2..=20 {
            let history = DiskHistory::new(Some(&origin), &origin.known_as);
            origin = history.passed_on(disk(cluster), BackupId(1));
        }
        assert_eq!(origin.known_as, disk(1).to_string());
        assert_eq!(origin.disks(), [20, 19, 18, 17, 16, 15, 14, 13, 12, 1].map(disk));
    }
}
