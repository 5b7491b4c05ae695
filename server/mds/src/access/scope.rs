//! The checks from which the rules in `service/rpc.rs` are made.
//!
//! A rule has two parts: the roles that may make a call, and a [`ScopeCheck`] of what the request
//! names. Invariants: both pass before the handler sees the request. An id that does not exist yet
//! is refused here, because it may be somebody else's by the time the command is applied.

use crate::call::caller::is_task_of;
use crate::call::error::Result;
use crate::call::names;
use crate::core::Core;
use ogee_common::id::{LayerId, ServiceTaskId, VolumeId, VolumeSeq, VolumeSnapshotId};
use ogee_common::name::{id_text, parse_id};
use ogee_mds_machine::access::{self, SharedRow};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::{LayerRow, LayerSnapshotRow, SnapshotNameRow, SnapshotRow};
use ogee_mds_machine::tenants::TenantRow;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::{Step, host_groups, namespace, service_tasks, snapshots, unless_refused};
use ogee_proto::access::{GROUP_PREFIX, Principal, Role, Scope};
use ogee_proto::{Work, mds};

/// Checks what a request names. Each method fails with `Denied`, or with `NotFound` for an id.
pub(crate) struct ScopeCheck<'a> {
    pub(crate) core: &'a Core,
    pub(crate) who: &'a Principal,
}

impl ScopeCheck<'_> {
    /// Runs `test` unless the principal reaches everything.
    fn require(&self, test: impl FnOnce(&Tx<'_>) -> Step<bool>) -> Result<()> {
        if self.who.scope == Scope::All {
            return Ok(());
        }
        self.core.read(|tx| {
            // A folder that is no tenant has no quota, and its volumes may move away.
            if let Some(tenant) = self.who.tenant().map(str::to_owned)
                && !tx.has::<TenantRow>(&tenant)?
            {
                let why =
                    format!("belongs to a tenant that does not exist: ogee tenant set {tenant}");
                return Err(CommandRefusal::denied(self.who, &why).into());
            }
            if test(tx)? { Ok(()) } else { Err(access::out_of_scope(self.who).into()) }
        })
    }

    fn reaches(&self, tx: &Tx<'_>, path: &str) -> Step<bool> {
        match (parse_id(path), &self.who.scope) {
            (Some(id), _) => access::reaches(tx, self.who, VolumeId(id)),
            (None, Scope::Assigned) => match unless_refused(namespace::volume(tx, path))? {
                Some((id, _)) => access::reaches(tx, self.who, id),
                None => Ok(false),
            },
            (None, _) => Ok(self.who.covers(path)),
        }
    }

    pub(crate) fn all_volumes(&self) -> Result<()> {
        self.require(|_| Ok(false))
    }

    /// For an option that only admins have.
    pub(crate) fn admin_if(&self, is_wanted: bool) -> Result<()> {
        if is_wanted && !self.who.role.is_trusted() {
            return Err(CommandRefusal::denied(self.who, "may not do this; ask an admin").into());
        }
        Ok(())
    }

    /// A volume's path or `id:N`, or the path for a new volume.
    pub(crate) fn path(&self, path: &str) -> Result<()> {
        let path = names::path("path", path)?;
        self.require(|tx| self.reaches(tx, &path))
    }

    pub(crate) fn paths<'p>(&self, paths: impl IntoIterator<Item = &'p String>) -> Result<()> {
        paths.into_iter().try_for_each(|path| self.path(path))
    }

    /// A repeated request must get its first answer, although that has used the source up.
    pub(crate) fn replacement(&self, r: &mds::ReplaceContentRequest) -> Result<()> {
        self.path(&r.path)?;
        let source = names::path("source", &r.source)?;
        self.require(|tx| Ok(unless_refused(self.reaches(tx, &source))?.unwrap_or(true)))
    }

    /// `group:all` is not for a tenant. It has the hosts of other tenants too, and its removal
    /// makes every guest of the cluster fetch a new ticket.
    pub(crate) fn assignment(&self, r: &mds::AssignVolumeRequest) -> Result<()> {
        let is_all = |name: &String| name.strip_prefix(GROUP_PREFIX) == Some(host_groups::ALL);
        if self.who.scope != Scope::All && r.add.iter().chain(&r.remove).any(is_all) {
            let why = "may not use group:all; ask an admin for the name of your hosts' group";
            return Err(CommandRefusal::denied(self.who, why).into());
        }
        self.path(&r.path)
    }

    pub(crate) fn id(&self, volume: u64) -> Result<()> {
        self.require(|tx| access::reaches(tx, self.who, VolumeId(volume)))
    }

    /// A volume, or a shared snapshot. That is then named by ids, because its name may pass on.
    pub(crate) fn source(&self, path: &mut String, snapshot: &mut String) -> Result<()> {
        let normal = names::path("path", path)?;
        self.require(|tx| {
            if self.reaches(tx, &normal)? {
                return Ok(true);
            }
            let Some((id, row)) = unless_refused(snapshots::find(tx, &normal, snapshot))? else {
                return Ok(false);
            };
            let is_shared = tx.has::<SharedRow>(&id)?;
            if is_shared {
                (*path, *snapshot) = (id_text(row.volume.0), id_text(id.0));
            }
            Ok(is_shared)
        })
    }

    pub(crate) fn attach(&self, r: &mut mds::AttachVolumeRequest) -> Result<()> {
        match r.volume {
            0 => self.source(&mut r.path, &mut r.snapshot),
            id => self.source(&mut id_text(id), &mut r.snapshot),
        }
    }

    /// A volume, or one that has a shared snapshot.
    pub(crate) fn sharing(&self, path: &str) -> Result<()> {
        let path = names::path("path", path)?;
        self.require(|tx| {
            if self.reaches(tx, &path)? {
                return Ok(true);
            }
            let Some((id, _)) = unless_refused(namespace::volume_even_if_deleted(tx, &path))?
            else {
                return Ok(false);
            };
            for (_, SnapshotNameRow(snapshot)) in tx.under::<SnapshotNameRow>(&id)? {
                if tx.has::<SharedRow>(&snapshot)? {
                    return Ok(true);
                }
            }
            Ok(false)
        })
    }

    pub(crate) fn layout(&self, r: &mds::GetLayoutRequest) -> Result<()> {
        self.require(|tx| {
            let layer = LayerId(r.layer);
            let row: LayerRow = tx.get(&layer)?.ok_or(CommandRefusal::NoSuchLayer(layer))?;
            Ok(access::reaches(tx, self.who, row.volume)?
                || is_shared(tx, layer, VolumeSeq(r.seq.unwrap_or(0)))?)
        })
    }

    /// A folder to list. The root stands for a tenant's own folder, or for a host's volumes.
    pub(crate) fn folder(&self, directory: &mut String) -> Result<()> {
        *directory = names::folder(directory)?;
        if let Some(tenant) = self.who.tenant().filter(|_| directory.is_empty()) {
            tenant.clone_into(directory);
        }
        let lists_assigned = self.who.scope == Scope::Assigned && directory.is_empty();
        self.require(|_| Ok(lists_assigned || self.who.covers(&format!("{directory}/"))))
    }

    pub(crate) fn trash_item(&self, r: &mds::RecoverTrashRequest) -> Result<()> {
        if r.volume != 0 {
            self.id(r.volume)?;
            return self.paths(Some(&r.name).filter(|path| !path.is_empty()));
        }
        self.require(|tx| {
            let row = tx.get::<SnapshotRow>(&VolumeSnapshotId(r.snapshot))?;
            access::reaches(tx, self.who, row.ok_or(CommandRefusal::NotInTrash)?.volume)
        })
    }

    /// Only admins have tasks that remove backups, if only by crowding a schedule's retention.
    fn harmless_task(&self, work: &Work) -> Result<()> {
        let is_harmless = match work {
            Work::Backup(task) => task.keep.is_none() && !task.reserved_snapshot,
            Work::Group(task) => task.keep.is_none() && task.group.is_empty(),
            Work::Restore(_) | Work::Verify(_) => true,
            Work::Hydrate(_) => self.who.scope == Scope::All,
            Work::Remove(_) | Work::Gc(_) | Work::Init(_) => false,
        };
        self.admin_if(!is_harmless)
    }

    /// Snapclone runs a task with its own rights, and only it knows whose a backup is.
    pub(crate) fn new_task(&self, r: &mut mds::CreateServiceTaskRequest) -> Result<()> {
        let Some(mut work) = Work::from_wire(r.work.clone()) else {
            return self.admin_if(true);
        };
        self.harmless_task(&work)?;
        if let Some(own) = self.who.tenant()
            && let Work::Restore(mds::RestoreTask { tenant, .. })
            | Work::Verify(mds::VerifyTask { tenant, .. }) = &mut work
        {
            *tenant = Some(own.to_owned());
        }
        r.work = Some(work.clone().into());
        self.require(|_| Ok(is_task_of(self.who, &work)))
    }

    pub(crate) fn task(&self, id: u64) -> Result<()> {
        self.require(|tx| {
            let row = service_tasks::find(tx, ServiceTaskId(id))?;
            Ok(is_task_of(self.who, &service_tasks::present_work(tx, &row.work, &row.sources)?))
        })
    }

    /// A task that this principal could have made.
    pub(crate) fn own_task(&self, id: u64) -> Result<()> {
        self.task(id)?;
        if self.who.role == Role::Operator {
            let row = self.core.read(|tx| service_tasks::find(tx, ServiceTaskId(id)))?;
            self.harmless_task(&row.work)?;
        }
        Ok(())
    }
}

/// Whether a shared snapshot is at this seq of a layer.
pub(crate) fn is_shared(tx: &Tx<'_>, layer: LayerId, seq: VolumeSeq) -> Step<bool> {
    let Some(LayerSnapshotRow(id)) = tx.get(&(layer, seq))? else { return Ok(false) };
    Ok(tx.has::<SharedRow>(&id)?)
}
