//! An export as the MDS describes it, checked and typed. Pure.

use crate::{AllowedHost, SubsystemConfig};
use ogee_common::id::{NvmeExportId, VolumeId, VolumeSnapshotId};
use ogee_common::limits::{PAGE_BYTES, SECTOR_BYTES};
use ogee_common::name::VolumeRef;
use ogee_common::nvme::Nqn;
use ogee_common::owner::DiskId;
use ogee_proto::mds::{NvmeExportSpec, NvmeHostSpec, NvmePortal};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU64;

/// The id of each allowed host. A host that is removed and then allowed again gets a new id.
pub(super) type HostIds = BTreeMap<Nqn, u64>;

pub(super) struct ExportSpec {
    pub(super) id: NvmeExportId,
    pub(super) revision: u64,
    pub(super) disk: DiskId,
    /// The name of the volume or snapshot, only for logs and status.
    pub(super) name: VolumeRef,
    /// If this gateway owns the export, the holder id under which it attaches the volume.
    pub(super) holder: Option<NonZeroU64>,
    /// The name of the volume's wrapping key; empty if the volume is not encrypted.
    pub(super) key_name: String,
    pub(super) host_ids: HostIds,
    pub(super) subsystem: SubsystemConfig,
}

impl ExportSpec {
    /// Validates an export's spec from the MDS. The error is the name of the invalid field.
    pub(super) fn parse(message: NvmeExportSpec) -> Result<Self, &'static str> {
        let snapshot = (message.snapshot != 0).then_some(VolumeSnapshotId(message.snapshot));
        let volume = VolumeId(NonZeroU64::new(message.volume).ok_or("volume")?.get());
        let disk = DiskId { cluster: message.cluster, volume, snapshot };
        let mut hosts = BTreeMap::new();
        let mut host_ids = HostIds::new();
        for host in message.hosts {
            let nqn: Nqn = host.nqn.parse().map_err(|_| "host")?;
            let secrets = host.secrets.unwrap_or_default().parsed().map_err(|_| "secret")?;
            let NvmeHostSpec { discoverable, namespace_id, .. } = host;
            hosts.insert(nqn.clone(), AllowedHost { secrets, discoverable, namespace_id });
            host_ids.insert(nqn, host.id);
        }
        if ![SECTOR_BYTES, PAGE_BYTES].contains(&message.sector_bytes) {
            return Err("sector size");
        }
        let controller = |id: u32| u16::try_from(id).map_err(|_| "controller id");
        let subsystem = SubsystemConfig {
            nqn: message.nqn.parse().map_err(|_| "NQN")?,
            uuid: message.uuid[..].try_into().map_err(|_| "UUID")?,
            size_bytes: message.size_bytes,
            sector_bytes: message.sector_bytes,
            read_only: snapshot.is_some(),
            controller_ids: controller(message.first_controller_id)?
                ..=controller(message.last_controller_id)?,
            hosts,
            paths: message.portals.iter().map(path).collect::<Option<_>>().ok_or("address")?,
        };
        Ok(Self {
            id: NvmeExportId(message.id),
            revision: message.revision,
            disk,
            name: VolumeRef::parse(&message.name).unwrap_or_else(|_| disk.numbers()),
            holder: NonZeroU64::new(message.holder),
            key_name: message.key_name,
            host_ids,
            subsystem,
        })
    }
}

/// An address and its port id. Hosts only display the id, so it may wrap around.
fn path(portal: &NvmePortal) -> Option<(SocketAddr, u16)> {
    Some((portal.addr.parse().ok()?, u16::try_from(portal.gateway % u64::from(u16::MAX)).ok()?))
}
