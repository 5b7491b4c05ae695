//! The calls of NVMe gateways, and those about them.
//!
//! Invariants: a gateway learns only of the exports that have a path through it. Only the process
//! that was appointed as an export's owner learns the holder id with which it can attach the
//! volume.

use super::exports::export_named;
use super::owners::NvmeOwners;
use super::reports::{ExportView, NvmeReports, NvmeView};
use crate::call::caller::Caller;
use crate::call::convert::count_of;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use ogee_common::id::{NvmeExportId, NvmeGatewayId};
use ogee_mds_machine::Step;
use ogee_mds_machine::attach::taking;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::nvme::commands::NvmeCommand;
use ogee_mds_machine::nvme::refusal::NvmeRefusal;
use ogee_mds_machine::nvme::rows::{NvmeExportRow, NvmeGatewayRow, NvmeRows};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::volumes::{info, options};
use ogee_mds_machine::{cluster, nvme};
use ogee_mds_planners::nvme::{Awaited, SILENCE};
use ogee_proto::access::{Principal, Scope};
use ogee_proto::mds;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a gateway's call waits. It is half of what the client allows for an attempt.
const POLL_WAIT: Duration = Duration::from_secs(1);
/// The maximum number of exports per reply. Even with the most hosts and the longest names, the
/// reply stays below gRPC's limit of 4 MiB.
const SPECS_PER_PAGE: usize = 128;
/// The maximum number of gateways of one tenant or limited host, and of all other gateways
/// together.
const LIMITED_GATEWAYS_MAX: u64 = 16;
const GATEWAYS_MAX: u64 = 1024;

pub(crate) struct NvmeGateways {
    pub(crate) core: Arc<Core>,
    pub(crate) nvme_reports: Arc<NvmeReports>,
    pub(crate) nvme_owners: Arc<NvmeOwners>,
}

/// Whether the current caller may know of a gateway.
pub(super) fn is_visible(gateway: &NvmeGatewayRow) -> bool {
    let caller = Caller::current();
    caller.limited().is_none() || caller.trusts(gateway.tenant())
}

/// Fails with `NotFound`.
pub(super) fn gateway_named(rows: &NvmeRows, name: &str) -> Result<NvmeGatewayId> {
    let name = names::name("gateway name", name)?;
    let found = rows.gateway_named(&name).filter(|(_, row)| is_visible(row));
    Ok(found.ok_or(NvmeRefusal::NoSuchGateway(name))?.0)
}

impl NvmeGateways {
    pub(crate) async fn poll_nvme_exports(
        &self,
        r: mds::NvmeGatewayReport,
    ) -> Result<mds::NvmeExportChanges> {
        let own = NvmeGatewayRow {
            name: names::name("gateway name", &r.name)?,
            addr: names::addr(&r.addr)?,
            incarnation: names::id("incarnation", r.incarnation)?,
            client: r.client,
            principal: Caller::current().principal().cloned(),
        };
        let registered = |rows: &NvmeRows| {
            let found = rows.gateway_named(&own.name).filter(|(_, row)| **row == own);
            found.map(|(id, _)| id).ok_or_else(|| NvmeRefusal::GatewayTaken(own.name.clone()))
        };
        self.core.lead_for_guest().await?;
        if registered(&self.core.shared.nvme()).is_err() {
            if r.stopping {
                return Ok(mds::NvmeExportChanges { revision: r.revision, ..Default::default() });
            }
            let instead_of = self.nvme_owners.view(|view| admit(view, &own))?;
            let command = NvmeCommand::Register { row: own.clone(), instead_of };
            self.core.propose(Command::Nvme(command.into())).await?;
        }
        let mds::NvmeGatewayReport { revision: known, stopping, .. } = r;
        let has_news = r.is_complete || !r.states.is_empty();
        let (open_poll, superseded) = oneshot::channel();
        let mut changes = self.core.shared.nvme_changes();
        let rows = self.core.shared.nvme();
        let id = registered(&rows)?;
        let wants_complete = self.nvme_reports.note(&rows, id, &r, open_poll);
        let count = || self.nvme_owners.view(|view| to_hand_over(view, id));
        let is_done = stopping && count() == 0;
        let waits = rows.revision == known && !wants_complete && !has_news && !is_done;
        drop(rows);
        if waits {
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                _ = superseded => {}
                () = tokio::time::sleep(POLL_WAIT) => {}
            }
        }
        let changes = self.core.shared.read_nvme(|tx, rows| -> Result<_> {
            Ok(changes_since(tx, rows, registered(rows)?, known)?)
        })?;
        let to_hand_over = if stopping { count() } else { 0 };
        Ok(mds::NvmeExportChanges { wants_complete, to_hand_over, ..changes })
    }

    pub(crate) async fn get_nvme_size(&self, r: mds::NvmeExportName) -> Result<mds::NvmeSize> {
        self.core.lead_for_guest().await?;
        let id = export_named(&self.core, &r)?;
        let agreed = |view: &NvmeView<'_>| {
            let export = view.export(id).ok_or(NvmeRefusal::ExportGone)?;
            let NvmeExportRow { volume, snapshot, size_bytes, is_in_doubt, .. } = *export.row;
            let attached = self.core.row::<VolumeRow>(&volume)?.and_then(|row| row.attached);
            let is_agreed = match attached {
                _ if snapshot.is_some() => true,
                _ if is_in_doubt => false,
                // The next owner will get the present size with its attach.
                Some(it) if it.is_reserved() => {
                    !self.core.read(|tx| taking::is_unfenced(tx, volume))?
                }
                _ => self.nvme_owners.demand(&export, Awaited::Size),
            };
            Ok(is_agreed.then_some(mds::NvmeSize { size_bytes }))
        };
        match self.nvme_owners.wait("the owner's report", POLL_WAIT, agreed).await {
            // Reply with an empty size, because an error would make the gateway try another MDS
            // node.
            Err(CallError::TimedOut { .. }) => Ok(mds::NvmeSize::default()),
            other => other,
        }
    }

    pub(crate) async fn list_nvme_gateways(&self) -> Result<mds::NvmeGatewayList> {
        self.core.lead().await?;
        let caller = Caller::current();
        let counts = |row: &NvmeExportRow| {
            caller.tenant().is_none_or(|own| row.tenant.as_deref() == Some(own))
        };
        let mut gateways: Vec<_> = self.nvme_owners.view(|view| {
            let shown = |(id, row): (&NvmeGatewayId, &NvmeGatewayRow)| {
                let exports = || view.rows.exports_at(*id).filter(|(_, row)| counts(row));
                let owners = exports().filter_map(|(_, row)| row.owner);
                mds::NvmeGateway {
                    id: id.0,
                    name: row.name.clone(),
                    addr: row.addr.clone(),
                    up: view.is_up(*id),
                    exports: count_of(exports().count()),
                    owned: count_of(owners.filter(|owner| owner.gateway == *id).count()),
                }
            };
            view.rows.gateways.iter().filter(|(_, row)| is_visible(row)).map(shown).collect()
        });
        gateways.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(mds::NvmeGatewayList { gateways })
    }

    pub(crate) async fn forget_nvme_gateway(
        &self,
        request: RequestId,
        r: mds::ForgetNvmeGatewayRequest,
    ) -> Result<mds::Empty> {
        self.core.lead().await?;
        if self.core.answered(request)?.is_none() {
            let id = gateway_named(&self.core.shared.nvme(), &r.name)?;
            let runs = || self.nvme_owners.view(|view| self.nvme_owners.runs(view, id));
            if runs() {
                // The gateway may have stopped a moment ago, so wait until it would count as down.
                tokio::time::sleep(SILENCE).await;
                self.core.lead().await?;
            }
            if runs() {
                return Err(NvmeRefusal::GatewayRuns(r.name).into());
            }
            self.core.propose_once(request, Command::Nvme(NvmeCommand::Forget(id).into())).await?;
        }
        Ok(mds::Empty {})
    }
}

/// Decides whether a process may have a gateway's name. Returns the incarnation that it replaces.
fn admit(view: &NvmeView<'_>, new: &NvmeGatewayRow) -> Result<u64, NvmeRefusal> {
    let party = |row: &NvmeGatewayRow| {
        row.principal.as_ref().filter(|who| who.scope != Scope::All).map(Principal::party)
    };
    let Some((id, old)) = view.rows.gateway_named(&new.name) else {
        let max = if party(new).is_some() { LIMITED_GATEWAYS_MAX } else { GATEWAYS_MAX };
        let count = view.rows.gateways.values().filter(|row| party(row) == party(new)).count();
        return if (count as u64) < max { Ok(0) } else { Err(NvmeRefusal::TooManyGateways(max)) };
    };
    let is_called_so =
        new.tenant().is_none() && new.principal.as_ref().is_some_and(|who| who.name == new.name);
    let has_right = party(new).is_none() || party(new) == party(old) || is_called_so;
    // Two processes cannot listen on one address, so a new process at the same address means that
    // the old one has stopped.
    let is_successor = old.addr == new.addr && !view.has_replaced(id, new.incarnation);
    // A tenant must not be able to block a name that one of the cluster's own gateways wants.
    let is_squatted = old.tenant().is_some() && new.tenant().is_none();
    if has_right && (is_successor || is_squatted || !view.is_up(id)) {
        Ok(old.incarnation)
    } else {
        Err(NvmeRefusal::GatewayTaken(new.name.clone()))
    }
}

/// How many of a stopping gateway's exports another one will take.
fn to_hand_over(view: &NvmeView<'_>, gateway: NvmeGatewayId) -> u32 {
    let moves = |export: &ExportView<'_>| {
        export.is_owner(gateway)
            && !export.row.is_in_doubt
            && export.gateways().any(|other| export.path_facts(other).is_sound())
    };
    count_of(view.exports().filter(moves).count())
}

fn changes_since(
    tx: &Tx<'_>,
    rows: &NvmeRows,
    gateway: NvmeGatewayId,
    known: u64,
) -> Step<mds::NvmeExportChanges> {
    if known == rows.revision && known > 0 {
        return Ok(mds::NvmeExportChanges { revision: known, ..Default::default() });
    }
    // A revision above ours comes from metadata that was lost, so send everything again.
    let known = if known > rows.revision { 0 } else { known };
    let is_news = |row: &NvmeExportRow| row.revision > known && !row.is_in_doubt;
    let mut news = Vec::from_iter(rows.exports_at(gateway).filter(|(_, row)| is_news(row)));
    news.sort_by_key(|(_, row)| row.revision);
    let (page, more) = info::page(news, SPECS_PER_PAGE);
    let ids = rows.exports_at(gateway).map(|(id, _)| id.0).collect();
    Ok(mds::NvmeExportChanges {
        revision: page.last().filter(|_| more).map_or(rows.revision, |(_, row)| row.revision),
        changed: page.iter().map(|(id, _)| spec(tx, rows, gateway, *id)).collect::<Step<_>>()?,
        more,
        all: Some(mds::NvmeExportIds { ids }),
        ..Default::default()
    })
}

fn spec(
    tx: &Tx<'_>,
    rows: &NvmeRows,
    gateway: NvmeGatewayId,
    id: NvmeExportId,
) -> Step<mds::NvmeExportSpec> {
    let row = &rows.exports[&id];
    let own = &rows.gateways[&gateway];
    let options = options::of(tx, row.volume)?;
    let hosts = row.hosts.iter().map(|(nqn, host)| mds::NvmeHostSpec {
        id: host.id,
        nqn: nqn.to_string(),
        secrets: host.secrets.as_ref().map(Into::into),
        namespace_id: host.namespace_id,
        discoverable: !host.by_tenant || own.tenant().is_some(),
    });
    let portal = |id: &NvmeGatewayId| mds::NvmePortal {
        gateway: id.0,
        addr: rows.gateways[id].addr.clone(),
    };
    // Discovery must not send a host to an address that a tenant has chosen.
    let is_shown =
        |id: &&NvmeGatewayId| own.tenant().is_some() || rows.gateways[*id].tenant().is_none();
    let owner = row.owner.filter(|it| it.gateway == gateway && it.incarnation == own.incarnation);
    let (first_controller_id, last_controller_id) = row.controller_ids(gateway).into_inner();
    Ok(mds::NvmeExportSpec {
        id: id.0,
        revision: row.revision,
        nqn: row.nqn.clone(),
        uuid: row.uuid.to_vec().into(),
        cluster: cluster::id(tx)?,
        volume: row.volume.0,
        snapshot: row.snapshot.map_or(0, |snapshot| snapshot.0),
        size_bytes: row.size_bytes,
        sector_bytes: options.sector_bytes,
        shared: row.shared,
        hosts: hosts.collect(),
        portals: row.paths.keys().filter(is_shown).map(portal).collect(),
        first_controller_id,
        last_controller_id,
        holder: owner.map_or(0, |owner| owner.holder),
        name: nvme::name_of(tx, row.volume, row.snapshot)?,
        key_name: options.key.map(|key| key.name).unwrap_or_default(),
    })
}
