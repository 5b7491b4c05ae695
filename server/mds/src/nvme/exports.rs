//! The calls that make, change, show and end NVMe exports.
//!
//! Invariant: a call that removes a host or an export succeeds only once that host's writes can no
//! longer land. A repeated call waits too.

use super::gateways::{gateway_named, is_visible};
use super::owners::NvmeOwners;
use super::reports::{ExportView, NvmeView};
use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::identity::random_id;
use crate::memory::client_registry::ClientRegistry;
use crate::volumes::taking::Takeovers;
use ogee_common::id::{NvmeExportId, NvmeGatewayId, VolumeId, VolumeSnapshotId};
use ogee_common::nvme::{ChapSecret, ChapSecrets, Nqn};
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::attach::taking;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::{LayerRow, TaskKind, TaskRow};
use ogee_mds_machine::limits::{NVME_HOSTS_MAX, NVME_PATHS_MAX};
use ogee_mds_machine::nvme::commands::{NewNvmeExport, NvmeChange, NvmeCommand};
use ogee_mds_machine::nvme::refusal::NvmeRefusal;
use ogee_mds_machine::nvme::rows::NvmeRows;
use ogee_mds_machine::outcome::CommandOutcome;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::{info, namespace};
use ogee_mds_machine::{Step, unless_refused};
use ogee_mds_machine::{nvme, snapshots};
use ogee_mds_planners::nvme::Awaited;
use ogee_proto::mds;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// The maximum number of exports. There is a limit because the leader examines each one every
/// second.
const EXPORTS_MAX: u64 = 8192;
const TENANT_EXPORTS_MAX: u64 = 2048;
const EXPORTS_PER_PAGE: usize = 64;
/// How long to wait for a removed host's writes to stop. The sum of this and `DISCONNECT_WAIT` is
/// less than a client's timeout for one attempt.
const DRAIN_WAIT: Duration = Duration::from_secs(5);
/// How long to wait for the gateways to report that a host has just disconnected.
const DISCONNECT_WAIT: Duration = Duration::from_secs(2);
const DRAINING: &str = "stopping the removed host (it may still write; repeat the command)";

pub(crate) struct NvmeExports {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) nvme_owners: Arc<NvmeOwners>,
}

fn content(core: &Core, path: &str, name: &str) -> Result<(VolumeId, Option<VolumeSnapshotId>)> {
    let path = names::path("path", path)?;
    let name = names::optional_snapshot(name)?;
    core.read(|tx| match &name {
        Some(name) => snapshots::find(tx, &path, name).map(|(id, row)| (row.volume, Some(id))),
        None => namespace::volume(tx, &path).map(|(id, _)| (id, None)),
    })
}

/// Resolves the name of an export, or fails with `NotFound`. An id is returned without checking
/// that it exists.
pub(super) fn export_named(core: &Core, name: &mds::NvmeExportName) -> Result<NvmeExportId> {
    if name.id != 0 {
        return Ok(NvmeExportId(name.id));
    }
    let (volume, snapshot) = content(core, &name.path, &name.snapshot)?;
    core.read(|tx| match nvme::export_of(tx, volume, snapshot)? {
        Some(id) => Ok(id),
        None => Err(NvmeRefusal::NotExported(nvme::name_of(tx, volume, snapshot)?).into()),
    })
}

fn random_uuid() -> Uuid {
    uuid::Builder::from_random_bytes(random_id()).into_uuid()
}

/// The form of NQN that needs no domain name.
fn nqn_of(uuid: Uuid) -> String {
    format!("nqn.2014-08.org.nvmexpress:uuid:{uuid}")
}

fn host_nqn(text: &str) -> Result<Nqn> {
    text.parse().map_err(CallError::HostNqn)
}

fn change(rows: &NvmeRows, allow: &[mds::NewNvmeHost], gateways: &[String]) -> Result<NvmeChange> {
    names::at_most(NVME_HOSTS_MAX, "hosts", allow.len())?;
    names::at_most(NVME_PATHS_MAX, "gateways", gateways.len())?;
    let secrets =
        || ChapSecrets { host: ChapSecret::generate(), controller: Some(ChapSecret::generate()) };
    let host = |host: &mds::NewNvmeHost| Ok((host_nqn(&host.nqn)?, host.chap.then(secrets)));
    let spare = random_uuid();
    Ok(NvmeChange {
        spare_nqn: nqn_of(spare),
        spare_uuid: spare.into_bytes(),
        allow: allow.iter().map(host).collect::<Result<_>>()?,
        gateways: gateways.iter().map(|name| gateway_named(rows, name)).collect::<Result<_>>()?,
        ..NvmeChange::default()
    })
}

/// The gateways for a new export, best first.
fn preferred(view: &NvmeView<'_>) -> Vec<NvmeGatewayId> {
    let visible = view.rows.gateways.iter().filter(|(_, row)| is_visible(row));
    let mut all = Vec::from_iter(visible.map(|(id, _)| *id));
    all.sort_by_cached_key(|id| (!view.is_up(*id), view.rows.exports_at(*id).count()));
    all
}

fn require_room(rows: &NvmeRows) -> Result<(), NvmeRefusal> {
    if let Some(tenant) = Caller::current().tenant() {
        let own = rows.exports.values().filter(|row| row.tenant.as_deref() == Some(tenant));
        if own.count() as u64 >= TENANT_EXPORTS_MAX {
            return Err(NvmeRefusal::TooManyExports(TENANT_EXPORTS_MAX));
        }
    }
    if rows.exports.len() as u64 >= EXPORTS_MAX {
        return Err(NvmeRefusal::TooManyExports(EXPORTS_MAX));
    }
    Ok(())
}

fn exported(outcome: &CommandOutcome) -> Result<NvmeExportId> {
    match outcome {
        CommandOutcome::NvmeExport(id) => Ok(*id),
        _ => Err(CallError::OTHER_OUTCOME),
    }
}

impl NvmeExports {
    /// Proposes a command, unless this is the retry of a request that has done so.
    async fn once(
        &self,
        request: RequestId,
        command: impl Future<Output = Result<NvmeCommand>>,
    ) -> Result<CommandOutcome> {
        self.core.lead().await?;
        match self.core.answered(request)? {
            Some(outcome) => Ok(outcome),
            None => self.core.propose_once(request, Command::Nvme(command.await?.into())).await,
        }
    }

    pub(crate) async fn create_nvme_export(
        &self,
        request: RequestId,
        r: mds::CreateNvmeExportRequest,
    ) -> Result<mds::NvmeExport> {
        let done = self.once(request, async { self.creation(&r) }).await;
        let id = exported(&done.map_err(|error| self.takeovers.blame_client(&r.path, error))?)?;
        self.nvme_owners.appoint(Some(id)).await?;
        self.shown(id)
    }

    fn creation(&self, r: &mds::CreateNvmeExportRequest) -> Result<NvmeCommand> {
        let (volume, snapshot) = content(&self.core, &r.path, &r.snapshot)?;
        let rows = self.core.shared.nvme();
        let wanted = change(&rows, &r.hosts, &r.gateways)?;
        match self.core.read(|tx| nvme::export_of(tx, volume, snapshot))? {
            Some(id) => self.require_paths_left(id, &wanted)?,
            None => require_room(&rows)?,
        }
        let uuid = random_uuid();
        let name = match sim::injected(InjectedBug::NvmeReusedNqn) {
            true => Uuid::from_u64_pair(volume.0, snapshot.map_or(0, |snapshot| snapshot.0)),
            false => uuid,
        };
        let new = NewNvmeExport {
            volume,
            snapshot,
            nqn: nqn_of(name),
            uuid: uuid.into_bytes(),
            preferred: self.nvme_owners.view(preferred),
            exist_ok: r.exist_ok,
        };
        let shared = r.shared.then_some(true);
        Ok(NvmeCommand::Create(new, NvmeChange { shared, ..wanted }))
    }

    /// Fails with `InUse` if a connected host would lose all its paths.
    fn require_paths_left(&self, id: NvmeExportId, wanted: &NvmeChange) -> Result<()> {
        let stranded = self.nvme_owners.view(|view| {
            let export = view.export(id).filter(|_| !wanted.gateways.is_empty())?;
            let (nqn, _) = export.row.hosts.iter().find(|(nqn, host)| {
                !wanted.disallow.contains(*nqn)
                    && export.paths_of(host.id).next().is_some()
                    && export.paths_of(host.id).all(|path| !wanted.gateways.contains(&path))
            })?;
            Some(nqn.to_string())
        });
        stranded.map_or(Ok(()), |host| Err(NvmeRefusal::LastPath(host).into()))
    }

    pub(crate) async fn change_nvme_export(
        &self,
        request: RequestId,
        r: mds::ChangeNvmeExportRequest,
    ) -> Result<mds::NvmeExport> {
        names::at_most(NVME_HOSTS_MAX, "hosts", r.disallow.len())?;
        let command = async {
            let wanted = NvmeChange {
                disallow: r.disallow.iter().map(|nqn| host_nqn(nqn)).collect::<Result<_>>()?,
                shared: r.shared,
                ..change(&self.core.shared.nvme(), &r.allow, &r.gateways)?
            };
            let id = export_named(&self.core, &r.export.clone().unwrap_or_default())?;
            self.require_paths_left(id, &wanted)?;
            Ok(NvmeCommand::Change(id, wanted))
        };
        let id = exported(&self.once(request, command).await?)?;
        if !r.disallow.is_empty() && !sim::injected(InjectedBug::NvmeEarlyRemoval) {
            let drained = |view: &NvmeView<'_>| {
                let export = view.export(id).ok_or(NvmeRefusal::ExportGone)?;
                let is_drained = match export.row.snapshot {
                    Some(_) => export.is_in_force(export.row.drain_revision),
                    None => {
                        self.nvme_owners.demand(&export, Awaited::Drain)
                            && self.is_fenced(export.row.volume)?
                    }
                };
                Ok(is_drained.then_some(()))
            };
            self.nvme_owners.wait(DRAINING, DRAIN_WAIT, drained).await?;
        }
        self.shown(id)
    }

    fn is_fenced(&self, volume: VolumeId) -> Result<bool> {
        Ok(!self.core.read(|tx| taking::is_unfenced(tx, volume))?)
    }

    async fn wait_fenced(&self, volume: VolumeId) -> Result<()> {
        let fenced = |_: &NvmeView<'_>| Ok(self.is_fenced(volume)?.then_some(()));
        self.nvme_owners.wait(DRAINING, DRAIN_WAIT, fenced).await
    }

    /// Waits for the pending fences of all the caller's volumes. This is for an export that no
    /// longer exists, whose volume is therefore unknown.
    async fn wait_for_present_fences(&self) -> Result<()> {
        let caller = Caller::current();
        let fences = self.core.read(|tx| {
            let mut found = vec![];
            for (id, task) in tx.all::<TaskRow>()? {
                if matches!(task.kind, TaskKind::Fence(_))
                    && let Some(layer) = tx.get::<LayerRow>(&task.layer)?
                    && caller.sees(tx, layer.volume)?
                {
                    found.push(id);
                }
            }
            Ok(found)
        })?;
        let done = |_: &NvmeView<'_>| {
            for id in &fences {
                if self.core.row::<TaskRow>(id)?.is_some() {
                    return Ok(None);
                }
            }
            Ok(Some(()))
        };
        self.nvme_owners.wait(DRAINING, DRAIN_WAIT, done).await
    }

    pub(crate) async fn delete_nvme_export(
        &self,
        request: RequestId,
        r: mds::DeleteNvmeExportRequest,
    ) -> Result<mds::Empty> {
        let name = r.export.unwrap_or_default();
        let command = async {
            let found = export_named(&self.core, &name);
            // The export is gone, but an earlier call may have timed out before the fence was
            // complete, so wait for it again.
            if found.is_err()
                && let Ok((volume, None)) = content(&self.core, &name.path, &name.snapshot)
            {
                self.wait_fenced(volume).await?;
            }
            let id = found?;
            if !self.core.shared.nvme().exports.contains_key(&id) {
                self.wait_for_present_fences().await?;
            }
            if !r.force {
                self.require_unused(id).await?;
            }
            Ok(NvmeCommand::Delete(id))
        };
        let before = self.core.shared.nvme();
        if let CommandOutcome::Volume(volume) = self.once(request, command).await? {
            self.clients.ended(volume.id, volume.epoch);
            self.wait_fenced(volume.id).await?;
            return Ok(mds::Empty {});
        }
        // Readers of a snapshot cannot be fenced, so wait until the gateways have dropped the
        // export.
        let after = self.core.shared.nvme();
        let ended = before.exports.iter().filter(|(id, _)| !after.exports.contains_key(id));
        let gateways = Vec::from_iter(ended.flat_map(|(_, row)| row.paths.keys().copied()));
        let dropped = |view: &NvmeView<'_>| {
            let is_dropped = gateways.iter().all(|id| view.has_applied(*id, after.revision));
            Ok(is_dropped.then_some(mds::Empty {}))
        };
        self.nvme_owners.wait("telling the gateways", DRAIN_WAIT, dropped).await
    }

    /// Fails with `InUse` if a host is connected, or may be waiting for a gateway to return.
    async fn require_unused(&self, id: NvmeExportId) -> Result<()> {
        let refusal = |view: &NvmeView<'_>| {
            let export = view.export(id)?;
            let is_known = export.is_in_force(0)
                && export.states().next().is_some()
                && export.row.owner.is_none_or(|owner| view.is_up(owner.gateway));
            let mut hosts = export.row.hosts.iter();
            let (host, _) =
                hosts.find(|(_, host)| !is_known || export.paths_of(host.id).next().is_some())?;
            Some(NvmeRefusal::Connected { host: host.to_string(), nqn: export.row.nqn.clone() })
        };
        let unused = |view: &NvmeView<'_>| Ok(refusal(view).is_none().then_some(()));
        let is_reported = |view: &NvmeView<'_>| view.export(id).is_none_or(|it| it.is_in_force(0));
        match self.nvme_owners.wait("asking the gateways", DISCONNECT_WAIT, unused).await {
            Err(CallError::TimedOut { .. }) if self.nvme_owners.view(is_reported) => {
                self.nvme_owners.view(refusal).map_or(Ok(()), |refusal| Err(refusal.into()))
            }
            other => other,
        }
    }

    pub(crate) async fn stat_nvme_export(&self, r: mds::NvmeExportName) -> Result<mds::NvmeExport> {
        self.core.lead().await?;
        self.shown(export_named(&self.core, &r)?)
    }

    pub(crate) async fn list_nvme_exports(
        &self,
        r: mds::ListNvmeExportsRequest,
    ) -> Result<mds::NvmeExportPage> {
        self.core.lead().await?;
        let caller = Caller::current();
        let page = |view: &NvmeView<'_>, tx: &Tx<'_>| {
            let mut found = vec![];
            for export in view.exports().filter(|export| export.id.0 > r.start_after) {
                if found.len() <= EXPORTS_PER_PAGE && caller.sees(tx, export.row.volume)? {
                    found.extend(unless_refused(message(tx, &export))?);
                }
            }
            Ok(info::page(found, EXPORTS_PER_PAGE))
        };
        let (exports, more) = self.nvme_owners.view(|view| self.core.read(|tx| page(view, tx)))?;
        Ok(mds::NvmeExportPage { exports, more })
    }

    pub(crate) async fn get_nvme_secrets(
        &self,
        r: mds::GetNvmeSecretsRequest,
    ) -> Result<mds::NvmeSecrets> {
        let nqn = host_nqn(&r.host)?;
        self.core.lead().await?;
        let id = export_named(&self.core, &r.export.unwrap_or_default())?;
        self.core.read(|tx| {
            let row = nvme::find(tx, id)?;
            let name = nvme::name_of(tx, row.volume, row.snapshot)?;
            let host = row.hosts.get(&nqn).ok_or(NvmeRefusal::NoSuchHost { name, host: r.host })?;
            Ok(host.secrets.as_ref().map(Into::into).unwrap_or_default())
        })
    }

    /// Describes an export. The caller's scope is checked again, because the id may come from the
    /// cached answer to a request id that the caller chose.
    fn shown(&self, id: NvmeExportId) -> Result<mds::NvmeExport> {
        self.nvme_owners.view(|view| {
            self.core.read(|tx| match view.export(id) {
                Some(it) if Caller::current().sees(tx, it.row.volume)? => message(tx, &it),
                _ => Err(NvmeRefusal::ExportGone.into()),
            })
        })
    }
}

fn message(tx: &Tx<'_>, export: &ExportView<'_>) -> Step<mds::NvmeExport> {
    let row = export.row;
    let gateways = &export.all.rows.gateways;
    let name = nvme::name_of(tx, row.volume, row.snapshot)?;
    let (path, snapshot_name) = name.split_once('@').unwrap_or((&name, ""));
    let paths = export.gateways().map(|id| mds::NvmePath {
        gateway: gateways[&id].name.clone(),
        addr: gateways[&id].addr.clone(),
        up: export.all.is_up(id),
        owner: export.is_owner(id),
    });
    let hosts = row.hosts.iter().map(|(nqn, host)| mds::NvmeHost {
        nqn: nqn.to_string(),
        chap: host.secrets.is_some(),
        connected_to: export.paths_of(host.id).map(|id| gateways[&id].name.clone()).collect(),
    });
    let doubt = row.doubt(&name).map(|refusal| refusal.to_string());
    let problem = doubt.or_else(|| export.obstacle()).or_else(|| export.complaint());
    Ok(mds::NvmeExport {
        id: export.id.0,
        nqn: row.nqn.clone(),
        uuid: Uuid::from_bytes(row.uuid).to_string(),
        volume: row.volume.0,
        path: path.to_owned(),
        snapshot: row.snapshot.map_or(0, |snapshot| snapshot.0),
        snapshot_name: snapshot_name.to_owned(),
        size_bytes: row.size_bytes,
        shared: row.shared,
        serving: export.active_state().is_some()
            && export.has_confirmed(Awaited::Size)
            && export.is_in_force(row.revision),
        problem: problem.unwrap_or_default(),
        paths: paths.collect(),
        hosts: hosts.collect(),
        created_unix_ms: row.created_unix_ms,
    })
}
