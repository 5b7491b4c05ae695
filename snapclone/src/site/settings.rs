//! What a volume has besides its content. Indexes and site records store these types as JSON.

use crate::index::BackupId;
use crate::origin::DiskHistory;
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::name::{
    Labels, STATE_OF_LABEL, id_text, is_temporary_snapshot, parse_id, policy_of_snapshot,
};
use ogee_common::owner::{Owner, OwnerKind};
use ogee_common::qos::VolumeLimits;
use ogee_proto::{mds as m, volume_limits};
use serde::{Deserialize, Serialize};

/// The settings that a site restore gives a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSettings {
    pub(crate) pool: String,
    /// The wrapped data key. If there is one, the content is ciphertext.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<m::WrappedKey>,
    pub(crate) labels: Labels,
    pub(crate) limits: Option<VolumeLimits>,
    pub(crate) owner: Option<Owner>,
    /// The hosts to which the volume is assigned, and `group:NAME` for groups.
    pub(crate) hosts: Vec<String>,
    pub(crate) trash_hours: Option<u32>,
    pub(crate) tenant: Option<TenantSettings>,
    /// In a backup's index, the snapshot that was backed up, unless it is hidden. In a site record,
    /// the volume's snapshots that may be templates.
    pub(crate) snapshots: Vec<SnapshotSettings>,
    /// In a backup's index, the id of the snapshot that was backed up, even if it is hidden. 0 in a
    /// site record.
    pub(crate) snapshot_id: u64,
    /// In an index, an earlier snapshot that has the same content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unchanged_since: Option<SnapshotSettings>,
    /// In an index, the backups of the volume's shared snapshots. They are kept as long as this
    /// backup is.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) templates: Vec<BackupId>,
    /// In an index, whether the guest's file systems were frozen when its snapshot was taken.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_frozen: bool,
    /// The volume is deleted, and only its snapshots are left.
    pub(crate) is_deleted: bool,
    #[serde(default, skip_serializing_if = "DiskHistory::is_empty")]
    pub(crate) history: DiskHistory,
}

/// A tenant and its quota.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TenantSettings {
    pub name: String,
    pub quota: m::Quota,
}

/// A snapshot that users can see. Its backups record the same `layer` and `seq`, unless its volume
/// has since moved to another pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotSettings {
    pub id: u64,
    pub name: String,
    pub unix_ms: u64,
    pub layer: u64,
    pub seq: u64,
    pub labels: Labels,
    pub is_shared: bool,
    #[serde(default, skip_serializing_if = "DiskHistory::is_empty")]
    pub history: DiskHistory,
}

impl VolumeSettings {
    /// Asks the MDS for the settings that belong in the backup of a snapshot. Both numbers are ids.
    /// The volume may be deleted, and the snapshot hidden.
    pub async fn ask(mds: &MdsClient, volume: u64, snapshot: u64) -> Result<Self, MdsCallError> {
        let listed = mds.list_snapshots(m::ListSnapshotsRequest { path: id_text(volume) }).await?;
        let own = listed
            .snapshots
            .into_iter()
            .filter(|listed| listed.id == snapshot && !is_temporary_snapshot(&listed.name));
        let snapshots = own.map(Into::into).collect();
        let volume =
            mds.find_volume(m::FindVolumeRequest { volume, even_if_deleted: true }).await?;
        let tenants =
            if volume.tenant.is_empty() { vec![] } else { mds.list_tenants().await?.tenants };
        Ok(Self { snapshot_id: snapshot, ..Self::new(&volume, &tenants, snapshots) })
    }

    /// The VM or claim that the volume belonged to.
    pub const fn owner(&self) -> Option<&Owner> {
        self.owner.as_ref()
    }

    /// The volume's labels.
    pub const fn labels(&self) -> &Labels {
        &self.labels
    }

    /// The name of the volume's pool.
    pub fn pool(&self) -> &str {
        &self.pool
    }

    /// The volume's rate limits.
    pub const fn limits(&self) -> Option<VolumeLimits> {
        self.limits
    }

    /// Whether the volume holds the definition, UEFI variables and TPM state of a VM.
    pub fn is_vm_state(&self) -> bool {
        self.labels.contains_key(STATE_OF_LABEL)
    }

    /// The hosts to which a restored volume is assigned. A Kubernetes claim gets none, because the
    /// CSI driver assigns them itself, and would wait for ever for a lost node to release the
    /// volume.
    pub fn lasting_hosts(&self) -> &[String] {
        let is_claim = self.owner.as_ref().is_some_and(|owner| owner.kind == OwnerKind::Claim);
        if is_claim { &[] } else { &self.hosts }
    }

    /// Collects the settings of `volume`. If its tenant is not among `tenants`, which are those
    /// that the caller may see, only the tenant's name is recorded.
    pub(super) fn new(
        volume: &m::Volume,
        tenants: &[m::Tenant],
        snapshots: Vec<SnapshotSettings>,
    ) -> Self {
        let tenant = || match tenants.iter().find(|tenant| tenant.name == volume.tenant) {
            Some(tenant) => tenant.into(),
            None => TenantSettings { name: volume.tenant.clone(), ..TenantSettings::default() },
        };
        Self {
            pool: volume.pool_name.clone(),
            key: volume.key.clone(),
            labels: volume.labels.clone(),
            limits: Some(volume_limits(volume.limits.as_ref())).filter(|all| !all.is_none()),
            owner: volume.owner.as_ref().and_then(m::Owner::parsed).filter(Owner::is_lasting),
            hosts: volume.hosts.clone(),
            trash_hours: volume.trash_hours,
            tenant: (!volume.tenant.is_empty()).then(tenant),
            snapshots,
            snapshot_id: 0,
            unchanged_since: None,
            templates: vec![],
            is_frozen: false,
            history: DiskHistory::new(volume.origin.as_ref(), &volume.adopted_disk),
            is_deleted: parse_id(&volume.path).is_some(),
        }
    }
}

impl From<&m::Tenant> for TenantSettings {
    fn from(tenant: &m::Tenant) -> Self {
        Self { name: tenant.name.clone(), quota: tenant.quota.unwrap_or_default() }
    }
}

impl SnapshotSettings {
    pub(super) fn is_of_policy(&self) -> bool {
        policy_of_snapshot(&self.name).is_some()
    }
}

impl From<m::Snapshot> for SnapshotSettings {
    fn from(snapshot: m::Snapshot) -> Self {
        let history = DiskHistory::new(snapshot.origin.as_ref(), &snapshot.adopted_disk);
        let m::Snapshot { id, name, layer, seq, labels, shared, created_unix_ms, .. } = snapshot;
        Self { id, name, unix_ms: created_unix_ms, layer, seq, labels, is_shared: shared, history }
    }
}
