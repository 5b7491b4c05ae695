//! Calls about origins and adopted disk ids. [`origins`] has the rules.

use super::namespace::Volumes;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::Core;
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use ogee_common::owner::{DiskId, Origin};
use ogee_mds_machine::cluster;
use ogee_mds_machine::cluster::rows::ClusterRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::volumes::{adoption, info, origins};
use ogee_proto::mds;
use std::sync::Arc;

/// Records origins, and resolves disk ids.
pub(crate) struct Origins {
    pub(crate) core: Arc<Core>,
    pub(crate) volumes: Arc<Volumes>,
}

fn disk_id(text: &str) -> Result<DiskId> {
    let wanted = "one like 3f9a1c2e77b04d15-12";
    text.parse().map_err(|_| CallError::Argument { what: "disk id", wanted })
}

impl Origins {
    pub(crate) async fn set_origin(&self, r: mds::SetOriginRequest) -> Result<mds::Empty> {
        let fits = |disk: &DiskId| disk.snapshot.is_some() == (r.snapshot != 0);
        let origin = r.origin.as_ref().and_then(mds::Origin::parsed);
        let wanted = "disk ids of volumes for a volume, and of snapshots for a snapshot";
        let origin = origin
            .filter(|origin| origin.disks().iter().all(fits))
            .ok_or(CallError::Argument { what: "origin", wanted })?;
        names::at_most(Origin::EARLIER_MAX, "earlier origins", origin.earlier.len())?;
        let volume = VolumeId(r.volume);
        let snapshot = VolumeSnapshotId(r.snapshot);
        self.core.propose(Command::SetOrigin { volume, snapshot, origin }).await?;
        Ok(mds::Empty {})
    }

    pub(crate) async fn adopt_disk(&self, r: mds::AdoptDiskRequest) -> Result<mds::Volume> {
        let volume = VolumeId(r.volume);
        let disk = disk_id(&r.disk)?;
        self.core.lead().await?;
        self.volumes.described(if r.dry_run {
            self.core.read(|tx| {
                adoption::check(tx, volume, disk)?;
                info::volume(tx, volume, &tx.expect(&volume)?)
            })?
        } else {
            self.core.change_volume(None, Command::AdoptDisk { volume, disk }).await?
        })
    }

    pub(crate) async fn get_native_disk(
        &self,
        r: mds::GetNativeDiskRequest,
    ) -> Result<mds::NativeDisk> {
        let disk = disk_id(&r.disk)?;
        self.core.lead_for_guest().await?;
        self.core.read(|tx| {
            tx.get::<ClusterRow>(&())?.ok_or(CommandRefusal::NotFormed)?;
            let native = origins::native(tx, disk)?;
            Ok(mds::NativeDisk {
                cluster: cluster::id(tx)?,
                volume: native.map_or(0, |disk| disk.volume.0),
                snapshot: native.and_then(|disk| disk.snapshot).map_or(0, |id| id.0),
            })
        })
    }
}
