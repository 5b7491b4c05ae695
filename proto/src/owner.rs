//! Converts owners and disk ids from and to the messages of the MDS.

use crate::mds;
use ogee_common::id::VolumeId;
use ogee_common::owner::{DiskId, Owner, OwnerKind};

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
    /// The id of the live volume.
    pub const fn disk(&self) -> DiskId {
        DiskId { cluster: self.cluster, volume: VolumeId(self.id), snapshot: None }
    }
}
