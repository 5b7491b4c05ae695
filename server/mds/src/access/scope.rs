//! The checks from which the rules in `service/rpc.rs` are made.
//!
//! A rule has two parts: the roles that may make a call, and a [`ScopeCheck`] of what the request
//! names. Invariants: both pass before the handler sees the request. An id that does not exist yet
//! is refused here, because it may be somebody else's by the time the command is applied.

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

/// Tenants share the workers, so only an admin may give one more than this.
const TENANT_POLICIES_MAX: usize = 16;
const TENANT_PARALLEL_MAX: u32 = 8;
/// The lowest rate limit that a tenant may set, in MiB/s. A slow task keeps its worker from others.
const TENANT_RATE_MIB_MIN: u64 = 10;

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
                    format!("belongs to a tenant that does not exist: ogee tenant create {tenant}");
                return Err(CommandRefusal::denied(self.who, &why).into());
            }
            if test(tx)? { Ok(()) } else { Err(access::out_of_scope(self.who).into()) }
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

    /// A CSI controller whose tenant still exists.
    pub(crate) fn controller(&self) -> Result<()> {
        if !self.who.enrolls_nodes() {
            let why = "may not enroll nodes; see: ogee daemon csi secret --help";
            return Err(CommandRefusal::denied(self.who, why).into());
        }
        self.require(|_| Ok(true))
    }

    /// Of the roles that are not trusted with everything, only hosts that need them get the
    /// secrets.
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

    /// A key with a tenant's name is that tenant's. A host unwraps whatever names one of its keys,
    /// so it would decrypt a stolen backup for another tenant's guest.
    pub(crate) fn key(&self, key: Option<&mds::WrappedKey>) -> Result<()> {
        let Some(mds::WrappedKey { name, .. }) = key.filter(|key| key.is_well_formed()) else {
            // The handler refuses a malformed one.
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

    /// The MDS does not know whose a backup is, so a tenant restores lazily only by a task.
    pub(crate) fn staged_content(&self, r: &mds::StageContentRequest) -> Result<()> {
        if r.backup.is_some() { self.all_volumes() } else { self.paths([&r.path, &r.new_path]) }
    }

    /// A repeated request must get its first answer, although that has used the source up.
    pub(crate) fn replacement(&self, r: &mds::ReplaceContentRequest) -> Result<()> {
        self.path(&r.path)?;
        let source = names::path("source", &r.source)?;
        self.require(|tx| Ok(unless_refused(self.reaches(tx, &source))?.unwrap_or(true)))
    }

    /// `group:all` is not for a tenant. It has the hosts of other tenants too. Nor are unknown
    /// names, because every chunkserver would remember their withdrawals.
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

    /// An export that has ended passes, so that a repeated removal gets its first answer.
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

    /// Tasks know their snapshots by name. A forged one would be backed up in place of the volume,
    /// or crowd out those that a policy keeps.
    fn snapshot_name(&self, name: &str) -> Result<()> {
        if name.starts_with(TASK_SNAPSHOT) || policy_of_snapshot(name).is_some() {
            let why = "may not name a snapshot in the format that policies use; choose another \
                name";
            return Err(CommandRefusal::denied(self.who, why).into());
        }
        Ok(())
    }

    /// By id: a snapshot of one's own, or a shared one.
    pub(crate) fn snapshot(&self, id: u64) -> Result<()> {
        self.require(|tx| {
            let id = VolumeSnapshotId(id);
            let row: SnapshotRow = tx.get(&id)?.ok_or(CommandRefusal::SnapshotGone)?;
            Ok(tx.has::<SharedRow>(&id)? || access::reaches(tx, self.who, row.volume)?)
        })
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
                // Every reader could fill the missing pages of a lazy layer with anything.
                backups::refuse_hydrating(tx, row.layer)?;
                (*path, *snapshot) = (id_text(row.volume.0), id_text(id.0));
            }
            Ok(is_shared)
        })
    }

    pub(crate) fn attach(&self, r: &mut mds::AttachVolumeRequest) -> Result<()> {
        // Only backups read hidden snapshots, and a host makes none.
        self.admin_if(self.who.role == Role::Host && r.snapshot.starts_with('.'))?;
        // By its id, only a worker reads one.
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
        self.snapshot_name(&r.name)?;
        self.require(|tx| {
            let row = tx.get::<SnapshotRow>(&VolumeSnapshotId(r.snapshot))?;
            access::reaches(tx, self.who, row.ok_or(CommandRefusal::NotInTrash)?.volume)
        })
    }

    /// Only admins have tasks that remove backups, as those of a policy do.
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

    /// A limit in bytes per second; 0 means none.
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

    /// Snapclone runs a task with its own rights, and only it knows whose a backup is.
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
        // Whoever used the key of tomorrow's lock task first would keep that from being made.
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

    /// A policy's name or `id:N`. A tenant may leave out its own name. Returns the full name.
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

    /// A policy to change or run. Both can remove backups, so operators have only tenants'
    /// policies.
    pub(crate) fn own_policy(&self, name: &mut String) -> Result<()> {
        self.admin_if(top_folder(&self.policy(name)?).is_none())
    }

    /// What a policy is to be. It may keep whatever it has as `old`.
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
            // A repeated request must get its first answer.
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
