//! Converts owners and disk ids from and to the messages of the MDS.

use crate::mds;
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use ogee_common::owner::{DiskId, Origin, Owner, OwnerKind};

impl From<Owner> for mds::Owner {
    fn from(Owner { kind, id, name }: Owner) -> Self {
        let kind = match kind {
            OwnerKind::Vm => mds::OwnerKind::Vm,
            OwnerKind::Claim => mds::OwnerKind::Claim,
            OwnerKind::Mapping => mds::OwnerKind::Mapping,
        };
        Self { kind: kind.into(), id, name }
    }
}

impl mds::Owner {
    /// `None` for a kind that this build does not know.
    pub fn parsed(&self) -> Option<Owner> {
        let kind = match self.kind() {
            mds::OwnerKind::Unspecified => return None,
            mds::OwnerKind::Vm => OwnerKind::Vm,
            mds::OwnerKind::Claim => OwnerKind::Claim,
            mds::OwnerKind::Mapping => OwnerKind::Mapping,
        };
        Some(Owner { kind, id: self.id.clone(), name: self.name.clone() })
    }
}

impl mds::Volume {
    /// The id by which guests and claims know the live volume.
    pub fn disk(&self) -> DiskId {
        self.adopted_disk.parse().unwrap_or_else(|_| self.native_disk())
    }

    /// This cluster and the volume's number in it, by which backups know the volume.
    pub const fn native_disk(&self) -> DiskId {
        DiskId { cluster: self.cluster, volume: VolumeId(self.id), snapshot: None }
    }
}

impl mds::Snapshot {
    /// The id by which guests and claims know the snapshot.
    pub fn disk(&self) -> DiskId {
        let snapshot = Some(VolumeSnapshotId(self.id));
        self.adopted_disk.parse().unwrap_or(DiskId { snapshot, ..self.native_volume() })
    }

    /// [`mds::Volume::disk`] of its volume.
    pub fn volume_disk(&self) -> DiskId {
        self.volume_adopted_disk.parse().unwrap_or_else(|_| self.native_volume())
    }

    /// [`mds::Volume::native_disk`] of its volume.
    pub const fn native_volume(&self) -> DiskId {
        DiskId { cluster: self.cluster, volume: VolumeId(self.volume), snapshot: None }
    }
}

impl mds::NativeDisk {
    /// `None` for an id of another cluster that nothing here has adopted.
    pub fn parsed(&self) -> Option<DiskId> {
        let snapshot = (self.snapshot != 0).then_some(VolumeSnapshotId(self.snapshot));
        let disk = DiskId { cluster: self.cluster, volume: VolumeId(self.volume), snapshot };
        (self.volume != 0).then_some(disk)
    }
}

impl From<Origin> for mds::Origin {
    fn from(Origin { disk, backup, earlier, known_as }: Origin) -> Self {
        let earlier = earlier.into_iter().map(Into::into).collect();
        Self { disk: disk.into(), backup, earlier, known_as: known_as.into() }
    }
}

impl mds::Origin {
    /// `None` if one of its texts is no disk id.
    pub fn parsed(&self) -> Option<Origin> {
        Some(Origin {
            disk: self.disk.parse().ok()?,
            backup: self.backup,
            earlier: self.earlier.iter().map(|disk| disk.parse().ok()).collect::<Option<_>>()?,
            known_as: self.known_as.parse().ok()?,
        })
    }

    /// See [`Origin::disks`].
    pub fn disks(&self) -> Vec<DiskId> {
        self.parsed().iter().flat_map(Origin::disks).collect()
    }
}
