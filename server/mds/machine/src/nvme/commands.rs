//! The commands that create, change and delete exports. [`super`] states their invariants.

use crate::access::tenants;
use crate::attach::taking;
use crate::limits::NVME_HOSTS_MAX;
use crate::nvme::refusal::NvmeRefusal;
use crate::nvme::rows::{ExportedRow, NvmeExportRow, NvmeGatewayRow, NvmeHost, NvmeOwner};
use crate::nvme::{ending, gateways, owners};
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::snapshots::rows::SnapshotState;
use crate::tx::Tx;
use crate::volumes::origins::LIVE;
use crate::volumes::rows::VolumeRow;
use crate::volumes::{info, replacement};
use crate::{Step, mirrors, nvme};
use ogee_common::id::{NvmeExportId, NvmeGatewayId, VolumeId, VolumeSnapshotId};
use ogee_common::nvme::{ChapSecrets, Nqn};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NvmeCommand {
    Create(NewNvmeExport, NvmeChange),
    Change(NvmeExportId, NvmeChange),
    /// Deletes an export. If that ends the volume's attach, the outcome is the volume's previous
    /// state.
    Delete(NvmeExportId),
    /// Gives exports new owners. Appointments for an export that has changed since are skipped.
    Appoint(Vec<Appointment>),
    /// Adds a gateway, or replaces the row of that name if it has the incarnation `instead_of`.
    Register {
        row: NvmeGatewayRow,
        instead_of: u64,
    },
    Forget(NvmeGatewayId),
    /// Confirms an export after a metadata recovery: a gateway has kept serving it to the hosts
    /// with these ids. If there are no such hosts, an unclaimed export ends.
    Confirm(NvmeExportId, BTreeSet<u64>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNvmeExport {
    pub volume: VolumeId,
    pub snapshot: Option<VolumeSnapshotId>,
    pub nqn: String,
    pub uuid: [u8; 16],
    /// The gateways to try first, if the change names none.
    pub preferred: Vec<NvmeGatewayId>,
    /// If the export already exists, apply the change to it instead of failing.
    pub exist_ok: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NvmeChange {
    pub disallow: BTreeSet<Nqn>,
    pub allow: BTreeMap<Nqn, Option<ChapSecrets>>,
    pub shared: Option<bool>,
    /// Unless this is empty, it replaces the export's gateways.
    pub gateways: BTreeSet<NvmeGatewayId>,
    /// A random NQN, which is used if the export needs a new name.
    pub spare_nqn: String,
    pub spare_uuid: [u8; 16],
}

/// A new ownership period for an export that still has this `revision`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Appointment {
    pub export: NvmeExportId,
    pub revision: u64,
    pub to: Option<NvmeOwner>,
}

pub(crate) fn run(tx: &mut Tx<'_>, command: &NvmeCommand, by_tenant: bool, now_ms: u64) -> Step {
    match command {
        NvmeCommand::Create(new, wanted) => return create(tx, new, wanted, by_tenant, now_ms),
        NvmeCommand::Change(id, wanted) => {
            return change(tx, *id, nvme::find(tx, *id)?, wanted, by_tenant);
        }
        NvmeCommand::Delete(id) => return delete(tx, *id),
        NvmeCommand::Appoint(all) => all.iter().try_for_each(|one| appoint(tx, one))?,
        NvmeCommand::Register { row, instead_of } => gateways::register(tx, row, *instead_of)?,
        NvmeCommand::Forget(id) => {
            tx.clear::<NvmeGatewayRow>(id)?;
            gateways::review_all(tx)?;
        }
        NvmeCommand::Confirm(id, hosts) => confirm(tx, *id, hosts, now_ms)?,
    }
    Ok(CommandOutcome::Done)
}

fn confirm(tx: &mut Tx<'_>, id: NvmeExportId, hosts: &BTreeSet<u64>, now_ms: u64) -> Step<()> {
    let found = tx.get::<NvmeExportRow>(&id)?.filter(|row| row.is_in_doubt);
    let Some(mut row) = found else { return Ok(()) };
    row.remove_hosts(|_, host| !hosts.contains(&host.id));
    row.end_doubt();
    row.drain_revision = nvme::next_revision(tx)?;
    if std::mem::take(&mut row.is_unclaimed) {
        // End the export if no host is left, because only a host that has stayed connected proves
        // that the NQN has not changed since the metadata copy was made.
        if row.hosts.is_empty() {
            return ending::end(
                tx,
                id,
                &row,
                "after a recovery, no gateway served its hosts",
                now_ms,
            );
        }
        owners::begin_holding(tx, &mut row, None)?;
    }
    nvme::store(tx, id, row)
}

pub(crate) fn create(
    tx: &mut Tx<'_>,
    new: &NewNvmeExport,
    wanted: &NvmeChange,
    by_tenant: bool,
    now_ms: u64,
) -> Step {
    let &NewNvmeExport { volume, snapshot, uuid, .. } = new;
    let name = nvme::name_of(tx, volume, snapshot)?;
    if let Some(id) = nvme::export_of(tx, volume, snapshot)? {
        let row = nvme::find(tx, id)?;
        return match row.doubt(&name) {
            _ if !new.exist_ok => Err(NvmeRefusal::Exists(name).into()),
            Some(refusal) => Err(refusal.into()),
            None => change(tx, id, row, wanted, by_tenant),
        };
    }
    let mut row = NvmeExportRow {
        volume,
        snapshot,
        nqn: new.nqn.clone(),
        uuid,
        size_bytes: size_if_exportable(tx, new)?,
        tenant: tenants::of(tx, &tx.expect(&volume)?)?,
        created_unix_ms: now_ms,
        ..NvmeExportRow::default()
    };
    if wanted.gateways.is_empty() {
        gateways::fill_paths(tx, &mut row, &new.preferred)?;
        if row.paths.is_empty() {
            return Err(match new.preferred.first().map(|id| tx.get(id)).transpose()?.flatten() {
                Some(gateway) => gateways::out_of_reach(tx, &gateway, volume)?.into(),
                None => NvmeRefusal::NoGateways.into(),
            });
        }
    }
    let id = NvmeExportId(tx.next_id(Counter::NvmeExport)?);
    tx.put(&(volume, snapshot.unwrap_or(LIVE)), &ExportedRow(id));
    if snapshot.is_none() {
        owners::begin_holding(tx, &mut row, None)?;
    }
    change(tx, id, row, wanted, by_tenant)
}

fn size_if_exportable(tx: &Tx<'_>, new: &NewNvmeExport) -> Step<u64> {
    if let Some(id) = new.snapshot {
        let row = nvme::visible_snapshot(tx, id)?.ok_or(CommandRefusal::SnapshotGone)?;
        if row.state != SnapshotState::Ready {
            return Err(CommandRefusal::NotReady { name: row.name }.into());
        }
        return Ok(row.size_bytes);
    }
    mirrors::require_writable(tx, new.volume, None)?;
    let row = replacement::unused(tx, new.volume)?;
    match row.owner {
        Some(owner) => Err(CommandRefusal::Owned { owner, volume: new.volume.0 }.into()),
        None => Ok(row.size_bytes),
    }
}

pub(crate) fn change(
    tx: &mut Tx<'_>,
    id: NvmeExportId,
    mut row: NvmeExportRow,
    wanted: &NvmeChange,
    by_tenant: bool,
) -> Step {
    let name = nvme::name_of(tx, row.volume, row.snapshot)?;
    if let Some(refusal) = row.doubt(&name) {
        if wanted.allow.is_empty() || row.is_unclaimed {
            return Err(refusal.into());
        }
        row.remove_hosts(|nqn, _| !wanted.allow.contains_key(nqn));
    }
    // Refuse an unknown host, so that a typing error does not appear to have fenced a host. A
    // former host is accepted, so that a removal can be repeated.
    if let Some(host) = wanted.disallow.iter().find(|nqn| row.is_unknown_host(nqn)) {
        return Err(NvmeRefusal::UnknownHost { name, host: host.to_string() }.into());
    }
    let hosts_before = row.hosts.len();
    row.remove_hosts(|nqn, _| wanted.disallow.contains(nqn));
    if row.is_in_doubt || row.hosts.len() < hosts_before {
        row.drain_revision = nvme::next_revision(tx)?;
    }
    // A returning host may still have stale writes queued for the old NQN. While the export has no
    // hosts, it can simply get a new NQN.
    if row.hosts.is_empty() && wanted.allow.keys().any(|nqn| row.may_have_stale_writes(nqn)) {
        row.nqn.clone_from(&wanted.spare_nqn);
        row.uuid = wanted.spare_uuid;
        // Keep the hosts that this change removes, so that repeating it does not fail.
        row.former_hosts
            .retain(|nqn| wanted.disallow.contains(nqn) && !wanted.allow.contains_key(nqn));
        row.has_unknown_former_hosts = false;
        owners::begin_holding(tx, &mut row, None)?;
    }
    for (nqn, secrets) in &wanted.allow {
        match row.hosts.get(nqn) {
            // Refuse to add a secret to a host that is already allowed without one, because Linux
            // gives up a path permanently when its authentication fails.
            Some(known) if known.secrets.is_none() && secrets.is_some() => {
                return Err(NvmeRefusal::HasNoSecret { name, host: nqn.to_string() }.into());
            }
            Some(_) => {}
            None => {
                let mut namespace_id = 1;
                if row.may_have_stale_writes(nqn) {
                    row.further_namespace_ids = row.further_namespace_ids.saturating_add(1);
                    namespace_id = row.further_namespace_ids.saturating_add(1);
                }
                let secrets = secrets.clone();
                let host =
                    NvmeHost { id: nvme::next_revision(tx)?, secrets, by_tenant, namespace_id };
                row.hosts.insert(nqn.clone(), host);
            }
        }
    }
    if row.is_in_doubt {
        row.end_doubt();
    }
    row.shared = wanted.shared.unwrap_or(row.shared);
    if row.hosts.len() > NVME_HOSTS_MAX {
        return Err(NvmeRefusal::TooManyHosts.into());
    }
    if row.hosts.len() > 1 && !row.shared && row.snapshot.is_none() {
        return Err(NvmeRefusal::NotShared(name).into());
    }
    if !wanted.gateways.is_empty() {
        gateways::pin_paths(tx, &mut row, &wanted.gateways)?;
    }
    if tx.get::<NvmeExportRow>(&id)?.as_ref() != Some(&row) {
        nvme::store(tx, id, row)?;
    }
    Ok(CommandOutcome::NvmeExport(id))
}

pub(crate) fn delete(tx: &mut Tx<'_>, id: NvmeExportId) -> Step {
    let row = nvme::find(tx, id)?;
    nvme::remove(tx, id, &row)?;
    // After a metadata recovery, the attached client of an unclaimed export may be a VM instead of
    // a gateway, so do not fence it. A gateway detaches by itself when its export is gone.
    if row.snapshot.is_some() || row.is_unclaimed {
        return Ok(CommandOutcome::Done);
    }
    let before = info::volume_now(tx, row.volume)?;
    let mut volume: VolumeRow = tx.expect(&row.volume)?;
    taking::end_attach(tx, &mut volume)?;
    tx.put(&row.volume, &volume);
    Ok(before)
}

pub(crate) fn appoint(
    tx: &mut Tx<'_>,
    &Appointment { export, revision, to }: &Appointment,
) -> Step<()> {
    let is_meant = |row: &NvmeExportRow| {
        row.revision == revision
            && row.snapshot.is_none()
            && !row.is_in_doubt
            && to.is_none_or(|to| row.paths.contains_key(&to.gateway))
    };
    let Some(mut row) = tx.get(&export)?.filter(is_meant) else { return Ok(()) };
    owners::begin_holding(tx, &mut row, to)?;
    nvme::store(tx, export, row)
}
