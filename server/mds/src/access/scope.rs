//! The checks from which the rules in `service/rpc.rs` are made.
//!
//! A rule has two parts: the roles that may make a call, and a [`ScopeCheck`] of the objects that
//! the request names. Invariants: both checks pass before the handler sees the request. An id that
//! does not exist yet is refused here, because it may belong to another tenant by the time the
//! command is applied.

use crate::call::caller::{is_task_of, reaches_task};
use crate::call::error::Result;
use crate::call::names;
use crate::core::Core;
use ogee_common::id::{
    LayerId, NvmeExportId, ServiceTaskId, VolumeId, VolumeSeq, VolumeSnapshotId,
};
use ogee_common::name::{TASK_SNAPSHOT, id_text, parse_id, policy_of_snapshot};
use ogee_mds_machine::access::host_groups::ALL;
use ogee_mds_machine::access::rows::{SharedRow, TenantRow};
use ogee_mds_machine::layers::rows::LayerRow;
use ogee_mds_machine::nvme::refusal::NvmeRefusal;
use ogee_mds_machine::nvme::rows::NvmeExportRow;
use ogee_mds_machine::policies::rows::PolicyNameRow;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::Counter;
use ogee_mds_machine::snapshots::rows::{LayerSnapshotRow, SnapshotNameRow, SnapshotRow};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::{backups, namespace};
use ogee_mds_machine::{Step, unless_refused};
use ogee_mds_machine::{access, policies, repositories, service_tasks, snapshots};
use ogee_proto::access::{GROUP_PREFIX, Principal, Role, Scope, top_folder};
use ogee_proto::{Work, mds};

/// Limits on a tenant's policies and their parallel tasks. Only an admin may exceed them, because
/// all tenants share the workers.
const TENANT_POLICIES_MAX: usize = 16;
const TENANT_PARALLEL_MAX: u32 = 8;
/// The lowest rate limit that a tenant may set, in MiB/s. A very slow task would occupy a worker
/// that other tenants need.
const TENANT_RATE_MIB_MIN: u64 = 10;

/// Checks what a request names. Each method fails with `Denied`, or with `NotFound` for an id.
pub(crate) struct ScopeCheck<'a> {
    pub(crate) core: &'a Core,
    pub(crate) who: &'a Principal,
}

impl ScopeCheck<'_> {
    /// Requires `test` to pass, unless the principal has access to all volumes.
    fn require(&self, test: impl FnOnce(&Tx<'_>) -> Step<bool>) -> Result<()> {
        self.require_for(None, test)
    }

    /// Like [`Self::require`]. `path` is the volume as the request names it, for the advice.
    fn require_for(
        &self,
        path: Option<&str>,
        test: impl FnOnce(&Tx<'_>) -> Step<bool>,
    ) -> Result<()> {
        if self.who.scope == Scope::All {
            return Ok(());
        }
        self.core.read(|tx| {
            // Refuse a member of a tenant that no longer exists. Its folder has no quota, and
            // volumes may be moved out of it.
            if let Some(tenant) = self.who.tenant().map(str::to_owned)
                && !tx.has::<TenantRow>(&tenant)?
            {
                let why =
                    format!("belongs to a tenant that does not exist: ogee tenant create {tenant}");
                return Err(CommandRefusal::denied(self.who, &why).into());
            }
            if test(tx)? { Ok(()) } else { Err(access::out_of_scope(self.who, path).into()) }
        })
    }

    fn reaches(&self, tx: &Tx<'_>, path: &str) -> Step<bool> {
        match (namespace::id_in(tx, path)?, &self.who.scope) {
            (Some(id), _) => access::reaches(tx, self.who, id),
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

    /// Requires a CSI controller whose tenant still exists.
    pub(crate) fn controller(&self) -> Result<()> {
        if !self.who.enrolls_nodes() {
            let why = "may not enroll nodes; see: ogee daemon csi secret --help";
            return Err(CommandRefusal::denied(self.who, why).into());
        }
        self.require(|_| Ok(true))
    }

    /// Checks access to a repository's secrets. Apart from the fully trusted roles, only hosts that
    /// need the secrets get them.
    pub(crate) fn repository_secrets(&self, name: &str) -> Result<()> {
        self.core.read(|tx| {
            let spec = repositories::find(tx, name)?.spec;
            let why = if self.who.role != Role::Host {
                format!(
                    "may not have the keys of repository {name}; use an admin's certificate, or add \
                     --background if the command has that option"
                )
            } else if repositories::is_needed_by(tx, &spec, self.who)? {
                return Ok(());
            } else if self.who.tenant().is_some() || self.who.enrollment().is_some() {
                format!(
                    "may not have the keys of repository {name}; wait until the volume's hydrate \
                     task is done (ogee task ls)"
                )
            } else {
                format!(
                    "gets the keys of repository {name} only for an assigned volume that is being \
                     restored lazily; for a tenant's volume, wait for its hydrate task, or run: \
                     ogee repo set {name} --for-tenant-volumes true"
                )
            };
            Err(CommandRefusal::denied(self.who, &why).into())
        })
    }

    /// Requires a fully trusted role if the request uses an option that is only for admins.
    pub(crate) fn admin_if(&self, is_wanted: bool) -> Result<()> {
        if is_wanted && !self.who.role.is_trusted() {
            return Err(CommandRefusal::denied(self.who, "may not do this; ask an admin").into());
        }
        Ok(())
    }

    /// Checks a volume's path or `id:N`, or the path for a new volume.
    pub(crate) fn path(&self, path: &str) -> Result<()> {
        let path = names::path("path", path)?;
        self.require_for(Some(&path), |tx| self.reaches(tx, &path))
    }

    pub(crate) fn paths<'p>(&self, paths: impl IntoIterator<Item = &'p String>) -> Result<()> {
        paths.into_iter().try_for_each(|path| self.path(path))
    }

    /// Refuses a wrapping key that has another tenant's name. A host unwraps any data key that
    /// names one of its wrapping keys, so it would otherwise decrypt a stolen backup for the wrong
    /// tenant's guest.
    pub(crate) fn key(&self, key: Option<&mds::WrappedKey>) -> Result<()> {
        let Some(mds::WrappedKey { name, .. }) = key.filter(|key| key.is_well_formed()) else {
            // Let a missing or malformed key pass this check. The call's handler refuses a
            // malformed one.
            return Ok(());
        };
        self.require(|tx| {
            if self.who.tenant() != Some(name.as_str()) && tx.has::<TenantRow>(name)? {
                let why = format!("may not use the key of tenant {name}; choose another key");
                return Err(CommandRefusal::denied(self.who, &why).into());
            }
            Ok(true)
        })
    }

    /// Checks a request to stage content. A tenant may not name a backup here, because the MDS does
    /// not know who owns it. Tenants restore lazily through a task instead.
    pub(crate) fn staged_content(&self, r: &mds::StageContentRequest) -> Result<()> {
        if r.backup.is_some() { self.all_volumes() } else { self.paths([&r.path, &r.new_path]) }
    }

    /// Checks a request to replace a volume's content. A missing source is accepted, because a
    /// retry must get its first answer, and the first attempt has consumed the source.
    pub(crate) fn replacement(&self, r: &mds::ReplaceContentRequest) -> Result<()> {
        self.path(&r.path)?;
        let source = names::path("source", &r.source)?;
        self.require(|tx| Ok(unless_refused(self.reaches(tx, &source))?.unwrap_or(true)))
    }

    /// Checks an assignment. A tenant may not use `group:all`, which includes other tenants' hosts.
    /// Nor may it use unknown names, because every chunkserver would have to remember their
    /// withdrawals.
    pub(crate) fn assignment(&self, r: &mds::AssignVolumeRequest) -> Result<()> {
        self.admin_if(r.even_if_unknown && self.who.scope != Scope::All)?;
        let is_all = |name: &String| name.strip_prefix(GROUP_PREFIX) == Some(ALL);
        if self.who.scope != Scope::All && r.add.iter().chain(&r.remove).any(is_all) {
            let why = "may not use group:all; ask an admin for the name of your hosts' group";
            return Err(CommandRefusal::denied(self.who, why).into());
        }
        self.path(&r.path)
    }

    pub(crate) fn id(&self, volume: u64) -> Result<()> {
        self.require(|tx| access::reaches(tx, self.who, VolumeId(volume)))
    }

    /// Checks an NVMe export. One that has ended is accepted, so that a retried removal gets its
    /// first answer.
    pub(crate) fn nvme_export(&self, name: &mds::NvmeExportName) -> Result<()> {
        if name.id == 0 {
            return self.path(&name.path);
        }
        self.require(|tx| match tx.get::<NvmeExportRow>(&NvmeExportId(name.id))? {
            Some(row) => access::reaches(tx, self.who, row.volume),
            None if name.id <= tx.last_id(Counter::NvmeExport)? => Ok(true),
            None => Err(NvmeRefusal::ExportGone.into()),
        })
    }

    pub(crate) fn new_snapshot(&self, r: &mds::CreateSnapshotRequest) -> Result<()> {
        self.snapshot_name(&r.name)?;
        self.path(&r.path)
    }

    /// Refuses the snapshot names that tasks and policies use. Tasks find their snapshots by name,
    /// so a forged snapshot could be backed up in place of the volume, or displace the snapshots
    /// that a policy keeps.
    fn snapshot_name(&self, name: &str) -> Result<()> {
        if name.starts_with(TASK_SNAPSHOT) || policy_of_snapshot(name).is_some() {
            let why = "may not name a snapshot in the format that policies use; choose another \
                name";
            return Err(CommandRefusal::denied(self.who, why).into());
        }
        Ok(())
    }

    /// Checks a snapshot id, which must be of one of the principal's volumes or be shared.
    pub(crate) fn snapshot(&self, id: u64) -> Result<()> {
        self.require(|tx| {
            let id = VolumeSnapshotId(id);
            let row: SnapshotRow = tx.get(&id)?.ok_or(CommandRefusal::SnapshotGone)?;
            Ok(tx.has::<SharedRow>(&id)? || access::reaches(tx, self.who, row.volume)?)
        })
    }

    /// Checks a source to read or clone: one of the principal's volumes, or a shared snapshot. The
    /// names of a shared snapshot are replaced by ids, because they could refer to another snapshot
    /// by the time the request runs.
    pub(crate) fn source(&self, path: &mut String, snapshot: &mut String) -> Result<()> {
        let normal = names::path("path", path)?;
        self.require_for(Some(&normal), |tx| {
            if self.reaches(tx, &normal)? {
                return Ok(true);
            }
            let Some((id, row)) = unless_refused(snapshots::find(tx, &normal, snapshot))? else {
                return Ok(false);
            };
            let is_shared = tx.has::<SharedRow>(&id)?;
            if is_shared {
                // Refuse a shared snapshot that is still being restored lazily, because any reader
                // could fill its missing pages with arbitrary data.
                backups::refuse_hydrating(tx, row.layer)?;
                (*path, *snapshot) = (id_text(row.volume.0), id_text(id.0));
            }
            Ok(is_shared)
        })
    }

    pub(crate) fn attach(&self, r: &mut mds::AttachVolumeRequest) -> Result<()> {
        // A host may not read hidden snapshots. Only backups need them, and a host makes no
        // backups.
        self.admin_if(self.who.role == Role::Host && r.snapshot.starts_with('.'))?;
        // Only a worker may read a hidden snapshot by its id.
        if let Some(id) = parse_id(&r.snapshot).map(VolumeSnapshotId)
            && self.core.row::<SnapshotRow>(&id)?.is_some_and(|row| row.hidden)
        {
            return Err(CommandRefusal::SnapshotGone.into());
        }
        match r.volume {
            0 => self.source(&mut r.path, &mut r.snapshot),
            id => self.source(&mut id_text(id), &mut r.snapshot),
        }
    }

    /// Checks a volume that must be the principal's own, or have a shared snapshot.
    pub(crate) fn sharing(&self, path: &str) -> Result<()> {
        let path = names::path("path", path)?;
        self.require_for(Some(&path), |tx| {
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

    /// Checks a folder to list. The root means a tenant's own folder, or the volumes that are
    /// assigned to a host.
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
        self.snapshot_name(&r.name)?;
        self.require(|tx| {
            let row = tx.get::<SnapshotRow>(&VolumeSnapshotId(r.snapshot))?;
            access::reaches(tx, self.who, row.ok_or(CommandRefusal::NotInTrash)?.volume)
        })
    }

    /// Requires an admin for tasks that can remove backups, which includes the tasks of policies.
    fn harmless_task(&self, work: &Work) -> Result<()> {
        let is_harmless = match work {
            Work::Backup(task) => task.policy.is_none(),
            Work::Group(task) => task.policy.is_none(),
            Work::Restore(_) | Work::Verify(_) | Work::Move(_) => true,
            Work::Hydrate(_) => self.who.scope == Scope::All,
            Work::Remove(_)
            | Work::Gc(_)
            | Work::Prune(_)
            | Work::Lock(_)
            | Work::Init(_)
            | Work::Site(_) => false,
        };
        self.admin_if(!is_harmless)
    }

    /// Checks a task's rate limit, in bytes per second; 0 means no limit.
    pub(crate) fn rate(&self, limit: u64) -> Result<()> {
        if self.who.tenant().is_some() && (1..TENANT_RATE_MIB_MIN << 20).contains(&limit) {
            let why = format!(
                "may not limit tasks to less than {TENANT_RATE_MIB_MIN} MiB/s, because tenants \
                 share the workers; raise the limit, or ask an admin"
            );
            return Err(CommandRefusal::denied(self.who, &why).into());
        }
        Ok(())
    }

    /// Checks a new task, and records the caller's tenant in it. Snapclone runs tasks with its own
    /// rights, and only snapclone knows who owns a backup, so it needs the tenant to check that.
    pub(crate) fn new_task(&self, r: &mut mds::CreateServiceTaskRequest) -> Result<()> {
        let Some(mut work) = Work::from_wire(r.work.clone()) else {
            return self.admin_if(true);
        };
        self.harmless_task(&work)?;
        if let Work::Backup(mds::BackupTask { throttle, .. })
        | Work::Group(mds::GroupTask { throttle, .. })
        | Work::Restore(mds::RestoreTask { throttle, .. }) = work
        {
            self.rate(throttle)?;
        }
        // Make the idempotency key specific to the caller. Otherwise anybody could use the
        // predictable key of tomorrow's lock task first, and prevent that task from being created.
        if let Ok(key) = r.key[..].try_into() {
            r.key = self.who.own_key(key).into();
        }
        if let Some(own) = self.who.tenant()
            && let Work::Restore(mds::RestoreTask { tenant, .. })
            | Work::Verify(mds::VerifyTask { tenant, .. }) = &mut work
        {
            *tenant = Some(own.to_owned());
        }
        r.work = Some(work.clone().into());
        self.require(|tx| {
            // The work may name its volumes by id.
            let sources = service_tasks::sources_of(tx, &work)?;
            Ok(is_task_of(self.who, &service_tasks::present_work(tx, &work, &sources)?))
        })
    }

    /// Checks a policy's name or `id:N`, and returns its full name. A tenant may omit the `TENANT/`
    /// prefix.
    pub(crate) fn policy(&self, name: &mut String) -> Result<String> {
        *name = names::path("policy name", name)?;
        let is_id = parse_id(name).is_some();
        if let Some(tenant) = self.who.tenant().filter(|_| !is_id && !name.contains('/')) {
            *name = format!("{tenant}/{name}");
        }
        let full = match is_id {
            true => self.core.read(|tx| policies::find(tx, name))?.1.spec.name,
            false => name.clone(),
        };
        self.require(|_| Ok(self.who.covers(&full)))?;
        Ok(full)
    }

    /// Checks a policy that is to be changed or run. Both can remove backups, so operators may do
    /// this only with tenants' own policies.
    pub(crate) fn own_policy(&self, name: &mut String) -> Result<()> {
        self.admin_if(top_folder(&self.policy(name)?).is_none())
    }

    /// Checks the new settings of a policy. Settings above a tenant's limits may stay as they are
    /// in `old`.
    fn policy_spec(&self, spec: &mut mds::PolicySpec, old: &mds::PolicySpec) -> Result<()> {
        self.own_policy(&mut spec.name)?;
        let has_seconds = spec.cron != old.cron && spec.cron.split_whitespace().count() > 5;
        if has_seconds || spec.parallel > TENANT_PARALLEL_MAX.max(old.parallel) {
            let why = format!(
                "may have one run a minute, and {TENANT_PARALLEL_MAX} parallel tasks; for more, \
                 ask an admin"
            );
            return Err(CommandRefusal::denied(self.who, &why).into());
        }
        if spec.bandwidth != old.bandwidth {
            self.rate(spec.bandwidth)?;
        }
        spec.volumes.sort_unstable();
        spec.volumes.dedup();
        spec.volumes.iter().filter(|id| !old.volumes.contains(id)).try_for_each(|id| self.id(*id))
    }

    pub(crate) fn new_policy(&self, spec: &mut mds::PolicySpec) -> Result<()> {
        self.policy_spec(spec, &mds::PolicySpec::default())?;
        self.core.read(|tx| {
            let present = policies::of_tenant(tx, top_folder(&spec.name).unwrap_or_default())?;
            // Skip the limit if the policy exists, because a retry must get its first answer.
            if present.len() >= TENANT_POLICIES_MAX && !tx.has::<PolicyNameRow>(&spec.name)? {
                let why =
                    format!("may create {TENANT_POLICIES_MAX} policies; for more, ask an admin");
                return Err(CommandRefusal::denied(self.who, &why).into());
            }
            Ok(())
        })
    }

    pub(crate) fn policy_update(&self, r: &mut mds::UpdatePolicyRequest) -> Result<()> {
        self.own_policy(&mut id_text(r.id))?;
        let (_, old) = self.core.read(|tx| policies::find(tx, &id_text(r.id)))?;
        self.policy_spec(r.spec.get_or_insert_default(), &old.spec)
    }

    pub(crate) fn protection(&self, r: &mut mds::ListProtectionRequest) -> Result<()> {
        if !r.policy.is_empty() {
            self.policy(&mut r.policy)?;
        }
        self.paths(Some(&r.path).filter(|path| !path.is_empty()))
    }

    pub(crate) fn task(&self, id: u64) -> Result<()> {
        self.require(|tx| reaches_task(tx, self.who, &service_tasks::find(tx, ServiceTaskId(id))?))
    }

    /// Checks a task, which must be one that this principal could have created.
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
