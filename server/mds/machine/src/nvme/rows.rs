//! The rows of NVMe exports and gateways, and their copy in each node's memory.

use crate::limits::NVME_HOSTS_MAX;
use crate::nvme::refusal::NvmeRefusal;
use crate::row::{Counter, CounterRow};
use crate::tx::{RowError, Tx};
use ogee_common::id::{NvmeExportId, NvmeGatewayId, VolumeId, VolumeSnapshotId};
use ogee_common::nvme::{ChapSecrets, Nqn};
use ogee_proto::access::Principal;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How many namespace ids a metadata recovery skips. Linux scans all ids up to the highest one, so
/// they must stay small.
const NAMESPACE_IDS_SKIPPED: u32 = 1000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NvmeExportRow {
    pub volume: VolumeId,
    pub snapshot: Option<VolumeSnapshotId>,
    /// The subsystem's name. It is random, like the namespace's `uuid`.
    pub nqn: String,
    pub uuid: [u8; 16],
    pub size_bytes: u64,
    /// The volume's tenant at the time of the export.
    pub tenant: Option<String>,
    pub created_unix_ms: u64,
    pub shared: bool,
    pub hosts: BTreeMap<Nqn, NvmeHost>,
    /// The hosts that were removed while the export had this `nqn`, or by the change that chose it.
    /// Only the first [`NVME_HOSTS_MAX`] are kept.
    pub former_hosts: BTreeSet<Nqn>,
    /// `former_hosts` is incomplete: there were more, or a recovery may have lost some.
    pub has_unknown_former_hosts: bool,
    /// How many namespace ids above 1 have been assigned.
    pub further_namespace_ids: u32,
    /// Its gateways, each with the number of its range of controller ids.
    pub paths: BTreeMap<NvmeGatewayId, u8>,
    /// The range that was given out last.
    pub last_range: u8,
    /// An operator has chosen the gateways.
    pub is_pinned: bool,
    /// The gateway that serves the export. The export of a snapshot never has an owner.
    pub owner: Option<NvmeOwner>,
    pub revision: u64,
    /// A removed host can still write until the owner has applied this revision.
    pub drain_revision: u64,
    /// The row comes from recovered metadata, so it may list hosts that have since been removed.
    pub is_in_doubt: bool,
    /// The export is in doubt, and the recovery found that a newer client has attached the volume.
    /// That client may or may not be the export's owner.
    pub is_unclaimed: bool,
}

impl NvmeExportRow {
    pub(super) fn remove_hosts(&mut self, is_removed: impl Fn(&Nqn, &NvmeHost) -> bool) {
        self.hosts.retain(|nqn, host| {
            let goes = is_removed(nqn, host);
            if goes && self.former_hosts.len() < NVME_HOSTS_MAX {
                self.former_hosts.insert(nqn.clone());
            } else if goes {
                self.has_unknown_former_hosts = true;
            }
            !goes
        });
    }

    /// Whether `host` is neither a present nor a former host. Always false once `former_hosts` is
    /// full.
    pub(super) fn is_unknown_host(&self, host: &Nqn) -> bool {
        let former = &self.former_hosts;
        !self.hosts.contains_key(host) && !former.contains(host) && former.len() < NVME_HOSTS_MAX
    }

    /// Whether `host` could send stale writes if it were allowed again. A removed host keeps its
    /// queued writes and keeps reconnecting, and those writes are stale once another host has had
    /// the disk.
    pub(super) fn may_have_stale_writes(&self, host: &Nqn) -> bool {
        let former = &self.former_hosts;
        let has_had_others = former.len() > 1 || !self.hosts.is_empty();
        self.snapshot.is_none()
            && (self.has_unknown_former_hosts || (former.contains(host) && has_had_others))
    }

    /// Ends the doubt after a recovery. Hosts may have been added and removed since the metadata
    /// copy was made, so any host may have stale writes, and their namespace ids must not be
    /// reused.
    pub(super) fn end_doubt(&mut self) {
        self.is_in_doubt = false;
        self.has_unknown_former_hosts = true;
        self.further_namespace_ids =
            self.further_namespace_ids.saturating_add(NAMESPACE_IDS_SKIPPED);
    }

    /// If the export is waiting for an operator's confirmation, the refusal that says so.
    pub fn doubt(&self, name: &str) -> Option<NvmeRefusal> {
        let refusal = if self.is_unclaimed { NvmeRefusal::Unclaimed } else { NvmeRefusal::InDoubt };
        self.is_in_doubt.then(|| refusal(name.to_owned()))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NvmeHost {
    /// A new id is assigned each time that the host is allowed.
    pub id: u64,
    pub secrets: Option<ChapSecrets>,
    /// The host was allowed by a tenant, which may have given the NQN of somebody else's host.
    pub by_tenant: bool,
    /// The namespace id under which the host sees the disk. Assigning a new id makes the writes
    /// that the host still has queued fail.
    pub namespace_id: u32,
}

/// The one process that may attach an exported volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NvmeOwner {
    pub gateway: NvmeGatewayId,
    pub incarnation: u64,
    /// The random holder id with which the owner attaches the volume.
    pub holder: u64,
}

/// The export of a snapshot, or with snapshot 0 of the volume itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedRow(pub NvmeExportId);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NvmeGatewayRow {
    pub name: String,
    /// Where hosts reach it, `ip:port`.
    pub addr: String,
    /// The process that registered last.
    pub incarnation: u64,
    /// That process's id in attaches and keep-alives.
    pub client: u64,
    /// The identity in the gateway's certificate.
    pub principal: Option<Principal>,
}

impl NvmeGatewayRow {
    /// The tenant that runs it.
    pub fn tenant(&self) -> Option<&str> {
        self.principal.as_ref()?.tenant()
    }
}

/// All exports and gateways between two commands. The leader looks at them each second.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NvmeRows {
    /// Rises whenever an export changes or ends.
    pub revision: u64,
    pub exports: BTreeMap<NvmeExportId, Arc<NvmeExportRow>>,
    pub gateways: BTreeMap<NvmeGatewayId, NvmeGatewayRow>,
}

/// What one command changes in [`NvmeRows`].
pub struct NvmeRowsUpdate {
    revision: u64,
    exports: Vec<(NvmeExportId, Option<NvmeExportRow>)>,
    gateways: Vec<(NvmeGatewayId, NvmeGatewayRow)>,
}

impl NvmeRowsUpdate {
    /// The update for the changes in `tx`, or `None` if there are none. A recovery may change only
    /// the revision.
    pub(crate) fn of(tx: &Tx<'_>) -> Result<Option<Self>, RowError> {
        let is_revision = |counter: u8| counter == Counter::NvmeRevision as u8;
        if !tx.changed_keys::<CounterRow>().any(is_revision)
            && tx.changed_keys::<NvmeGatewayRow>().next().is_none()
        {
            return Ok(None);
        }
        let exports = tx.changed_keys::<NvmeExportRow>().map(|id| Ok((id, tx.get(&id)?)));
        Ok(Some(Self {
            revision: tx.last_id(Counter::NvmeRevision)?,
            exports: exports.collect::<Result<_, RowError>>()?,
            gateways: tx.all()?,
        }))
    }
}

impl NvmeRows {
    pub(crate) fn load(tx: &Tx<'_>) -> Result<Self, RowError> {
        let exports = tx.all::<NvmeExportRow>()?;
        Ok(Self {
            revision: tx.last_id(Counter::NvmeRevision)?,
            exports: exports.into_iter().map(|(id, row)| (id, Arc::new(row))).collect(),
            gateways: tx.all::<NvmeGatewayRow>()?.into_iter().collect(),
        })
    }

    pub(crate) fn update(&mut self, update: NvmeRowsUpdate) {
        self.revision = update.revision;
        self.gateways = update.gateways.into_iter().collect();
        for (id, row) in update.exports {
            match row {
                Some(row) => self.exports.insert(id, Arc::new(row)),
                None => self.exports.remove(&id),
            };
        }
    }

    pub fn gateway_named(&self, name: &str) -> Option<(NvmeGatewayId, &NvmeGatewayRow)> {
        self.gateways.iter().find(|(_, row)| row.name == name).map(|(id, row)| (*id, row))
    }

    /// The exports that have a path through a gateway.
    pub fn exports_at(
        &self,
        gateway: NvmeGatewayId,
    ) -> impl Iterator<Item = (NvmeExportId, &NvmeExportRow)> {
        let all = self.exports.iter().map(|(id, row)| (*id, &**row));
        all.filter(move |(_, row)| row.paths.contains_key(&gateway))
    }
}
