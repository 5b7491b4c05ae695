//! Tenants and their quotas. A tenant is a top folder that has a row here.
//!
//! No command knows of quotas: [`account`] compares the volumes before and after each one.
//! Invariants: a row's usage is the sum over its volumes and folders. Only growth is refused, never
//! a deletion. **A volume never leaves its tenant**, so a right that was checked before a command
//! still holds when it is applied.
//!
//! The trash has an allowance of its own. Above it, the tenant cannot grow. Nothing is purged for
//! that, or an intruder could push a deleted volume out of the trash. See ADR 0045.

use super::access::{self, SharedRow};
use super::command::Command;
use super::row::{DirectoryRow, FlattenRow, LayerRow, SnapshotNameRow, SnapshotRow, VolumeRow};
use super::trash::{self, TrashCommand};
use super::{CommandRefusal, Step, Tx, namespace};
use crate::flatten::FLATTENS_MAX;
use crate::refusal::SNAPSHOTS_PER_VOLUME_MAX;
use ogee_common::id::{DirectoryId, VolumeId};
use ogee_common::name::{is_temporary_snapshot, policy_of_snapshot};
use ogee_common::qos::VolumeLimits;
use ogee_common::size::ByteLen;
use ogee_proto::access::{Principal, top_folder};
use ogee_proto::mds::Quota;
use ogee_proto::volume_limits;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Open tasks of a tenant whose quota does not say.
const TASKS_DEFAULT: u64 = 1000;
/// Folders, and items in the trash, that a tenant may have beyond its quota of volumes. They store
/// nothing, but they cost the MDS memory and time.
const SPARE_ROWS: u64 = 10_000;
/// Flattens that one tenant may have running.
const TENANT_FLATTENS_MAX: usize = FLATTENS_MAX / 4;
/// Snapshots of one volume, hidden ones included, up to which its tenant may make more. The rest
/// are for backups. A rollback at the volume's own limit would also bypass the trash.
const TENANT_SNAPSHOTS_MAX: usize = SNAPSHOTS_PER_VOLUME_MAX as usize - 96;

/// What counts against a quota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantUsage {
    /// The sum of the volumes' sizes.
    pub bytes: u64,
    pub volumes: u64,
    pub snapshots: u64,
    pub folders: u64,
}

const ONE_FOLDER: TenantUsage = TenantUsage { bytes: 0, volumes: 0, snapshots: 0, folders: 1 };

/// A tenant's part of the trash, as the leader last measured it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashUsage {
    /// Stored, without replicas.
    pub bytes: u64,
    pub items: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantRow {
    pub quota: Quota,
    pub used: TenantUsage,
    pub trash: TrashUsage,
}

impl TenantRow {
    fn rows_max(&self) -> Option<u64> {
        self.quota.volumes.map(|volumes| volumes.saturating_add(SPARE_ROWS))
    }

    /// Says how the trash is above its allowance, if it is.
    pub(crate) fn trash_excess(&self) -> Option<String> {
        let TrashUsage { bytes, items } = self.trash;
        if let Some(most) = self.quota.trash_bytes.or(self.quota.bytes).filter(|n| bytes > *n) {
            return Some(format!(
                "{} in the trash, and may have {}",
                ByteLen(bytes),
                ByteLen(most)
            ));
        }
        let most = self.rows_max()?.saturating_add(self.quota.snapshots.unwrap_or(0));
        (items > most).then(|| format!("{items} items in the trash, and may have {most}"))
    }
}

/// A name that a tenant has had. Its backups and tasks outlive it, and the next tenant of that name
/// must not get them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerTenantRow {
    pub removed_unix_ms: u64,
}

/// When a tenant of this name was last removed, if ever.
pub fn removed_unix_ms(tx: &Tx<'_>, name: &str) -> Step<Option<u64>> {
    Ok(tx.get::<FormerTenantRow>(&name.to_owned())?.map(|row| row.removed_unix_ms))
}

/// The tenant to which a volume at this path belongs.
pub fn at(tx: &Tx<'_>, path: &str) -> Step<Option<String>> {
    let Some(top) = top_folder(path).map(str::to_owned) else { return Ok(None) };
    Ok(tx.has::<TenantRow>(&top)?.then_some(top))
}

/// The tenant of a volume, which may be deleted.
pub fn of(tx: &Tx<'_>, row: &VolumeRow) -> Step<Option<String>> {
    if row.is_deleted() { at(tx, &row.name) } else { at(tx, &namespace::path_of(tx, row)?) }
}

/// The limits that none of a tenant's volumes may exceed.
pub fn ceiling(tx: &Tx<'_>, tenant: Option<&str>) -> Step<VolumeLimits> {
    let row = tenant.map(|name| tx.get::<TenantRow>(&name.to_owned())).transpose()?.flatten();
    Ok(volume_limits(row.and_then(|row| row.quota.ceiling).as_ref()))
}

/// A volume's tenant, and what it counts there. A deleted volume counts as long as it has a
/// snapshot that would outlive its time in the trash.
fn share(tx: &Tx<'_>, id: VolumeId) -> Step<Option<(String, TenantUsage)>> {
    let Some(row) = tx.get::<VolumeRow>(&id)? else { return Ok(None) };
    let Some(tenant) = of(tx, &row)? else { return Ok(None) };
    let is_in_trash = row.is_deleted() && trash::has_volume(tx, id)?;
    let mut snapshots = 0;
    for ((_, name), SnapshotNameRow(snapshot)) in tx.under::<SnapshotNameRow>(&id)? {
        let is_hidden = name.starts_with('.') && !is_temporary_snapshot(&name);
        let goes_with_it = is_in_trash
            && policy_of_snapshot(&name).is_some()
            && !tx.has::<SharedRow>(&snapshot)?;
        snapshots += u64::from(!is_hidden && !goes_with_it);
    }
    let volumes = u64::from(!row.is_deleted() || snapshots > 0);
    let bytes = volumes * row.size_bytes;
    Ok(Some((tenant, TenantUsage { bytes, volumes, snapshots, folders: 0 })))
}

/// The tenant of a folder, if both exist.
fn of_folder(tx: &Tx<'_>, mut id: DirectoryId) -> Step<Option<String>> {
    while let Some(DirectoryRow { parent, name }) = tx.get(&id)? {
        if parent == namespace::ROOT {
            return Ok(tx.has::<TenantRow>(&name)?.then_some(name));
        }
        id = parent;
    }
    Ok(None)
}

fn add(tx: &mut Tx<'_>, tenant: &String, part: TenantUsage, op: fn(u64, u64) -> u64) -> Step<()> {
    let row: TenantRow = tx.expect(tenant)?;
    let used = TenantUsage {
        bytes: op(row.used.bytes, part.bytes),
        volumes: op(row.used.volumes, part.volumes),
        snapshots: op(row.used.snapshots, part.snapshots),
        folders: op(row.used.folders, part.folders),
    };
    tx.put(tenant, &TenantRow { used, ..row });
    Ok(())
}

/// Books what this command has changed. Fails with `InvalidArgument` if a volume has left its
/// tenant.
fn book(tx: &mut Tx<'_>) -> Step<()> {
    let before = tx.before();
    let with_snapshots = tx.changed_keys::<SnapshotNameRow>().map(|(volume, _)| volume);
    let mut changed: BTreeSet<_> = tx.changed_keys::<VolumeRow>().chain(with_snapshots).collect();
    for id in tx.changed_keys::<SharedRow>() {
        changed.extend(tx.get::<SnapshotRow>(&id)?.map(|row| row.volume));
    }
    for id in changed {
        let old = share(&before, id)?;
        let new = share(tx, id)?;
        if old == new {
            continue;
        }
        if let Some((tenant, part)) = old {
            if tx.has::<VolumeRow>(&id)? && new.as_ref().is_none_or(|(now, _)| *now != tenant) {
                return Err(CommandRefusal::LeavesTenant(tenant).into());
            }
            add(tx, &tenant, part, u64::saturating_sub)?;
        } else {
            access::renew_tickets(tx, &[id])?;
        }
        if let Some((tenant, part)) = new {
            add(tx, &tenant, part, u64::saturating_add)?;
        }
    }
    for id in Vec::from_iter(tx.changed_keys::<DirectoryRow>()) {
        if let Some(tenant) = of_folder(&before, id)? {
            add(tx, &tenant, ONE_FOLDER, u64::saturating_sub)?;
        }
        if let Some(tenant) = of_folder(tx, id)? {
            add(tx, &tenant, ONE_FOLDER, u64::saturating_add)?;
        }
    }
    Ok(())
}

/// Books what a command has changed, and checks it. Fails with `Limit`, or as [`book`] does.
pub(crate) fn account(tx: &mut Tx<'_>, command: &Command, caller: Option<&Principal>) -> Step<()> {
    book(tx)?;
    let own = caller.and_then(Principal::tenant);
    for tenant in tx.changed_keys::<TenantRow>() {
        let Some(old) = tx.before().get::<TenantRow>(&tenant)? else { continue };
        let Some(mut new) = tx.get::<TenantRow>(&tenant)? else { continue };
        // Otherwise a tenant could stop its own backups and mirrors.
        if caller.is_some_and(|who| who.role.is_trusted()) || matches!(command, Command::Mirror(_))
        {
            new.used.snapshots = old.used.snapshots;
        }
        let grows = new.used.volumes > old.used.volumes || new.used.snapshots > old.used.snapshots;
        let recovers = matches!(
            command,
            Command::Trash(
                TrashCommand::RecoverVolume { .. } | TrashCommand::RecoverSnapshot { .. }
            )
        );
        if grows && !recovers {
            check_trash(&tenant, &new)?;
        }
        // A tenant at its quota can be restored in place. Its own operator gets no such room,
        // because it could keep the staging volume as an extra disk.
        if matches!(command, Command::StageContent(_)) && own.is_none() {
            for limit in new.quota.bytes.iter_mut().chain(&mut new.quota.volumes) {
                *limit = limit.saturating_mul(2);
            }
        }
        check_quota(&tenant, &old, &new)?;
    }
    own.map_or(Ok(()), |tenant| check_own_command(tx, command, tenant))
}

fn refuse(tenant: &str, why: String) -> Step<()> {
    Err(CommandRefusal::TenantLimit { tenant: tenant.to_owned(), why }.into())
}

fn find(tx: &Tx<'_>, tenant: &str) -> Step<TenantRow> {
    let name = tenant.to_owned();
    Ok(tx.get(&name)?.ok_or(CommandRefusal::NoSuchTenant(name))?)
}

/// The limits that hold only for a tenant's own members.
fn check_own_command(tx: &Tx<'_>, command: &Command, tenant: &str) -> Step<()> {
    let replaces = matches!(command, Command::RollbackVolumes { .. } | Command::ReplaceContent(_));
    if replaces {
        check_trash(tenant, &find(tx, tenant)?)?;
    }
    if replaces || matches!(command, Command::CreateSnapshot { .. } | Command::CreateGroup { .. }) {
        let with_snapshots = tx.changed_keys::<SnapshotNameRow>().map(|(volume, _)| volume);
        for volume in BTreeSet::from_iter(tx.changed_keys::<VolumeRow>().chain(with_snapshots)) {
            if tx.under::<SnapshotNameRow>(&volume)?.len() > TENANT_SNAPSHOTS_MAX {
                let why = format!(
                    "may have {TENANT_SNAPSHOTS_MAX} snapshots of one volume, with those in the \
                     trash; see: ogee trash ls"
                );
                return refuse(tenant, why);
            }
        }
    }
    let starts_flatten = matches!(command, Command::FlattenVolume { cancels: false, .. })
        && tx.changed_keys::<FlattenRow>().next().is_some();
    if starts_flatten && flattens_of(&tx.before(), tenant)? >= TENANT_FLATTENS_MAX {
        let why = format!("may run {TENANT_FLATTENS_MAX} flattens at a time; wait for one of them");
        return refuse(tenant, why);
    }
    Ok(())
}

fn flattens_of(tx: &Tx<'_>, tenant: &str) -> Step<usize> {
    let mut count = 0;
    for (layer, _) in tx.all::<FlattenRow>()? {
        if let Some(volume) = tx.get::<VolumeRow>(&tx.expect::<LayerRow>(&layer)?.volume)? {
            count += usize::from(of(tx, &volume)?.as_deref() == Some(tenant));
        }
    }
    Ok(count)
}

fn check_trash(tenant: &str, row: &TenantRow) -> Step<()> {
    let Some(excess) = row.trash_excess() else { return Ok(()) };
    refuse(tenant, format!("has {excess}; wait until some expires, or ask an admin: ogee trash ls"))
}

/// Fails with `Limit` unless a tenant may have so many open tasks.
pub(crate) fn check_tasks(tx: &Tx<'_>, tenant: &str, open: u64) -> Step<()> {
    let most = find(tx, tenant)?.quota.tasks.unwrap_or(TASKS_DEFAULT);
    if open <= most {
        return Ok(());
    }
    refuse(tenant, format!("may have {most} open tasks; wait, or cancel one: ogee task ls --open"))
}

/// Fails with `Limit` if the volume's tenant has no room for this size of it.
pub(crate) fn check_growth(tx: &Tx<'_>, volume: &VolumeRow, size_bytes: u64) -> Step<()> {
    let Some(tenant) = of(tx, volume)? else { return Ok(()) };
    let old: TenantRow = tx.expect(&tenant)?;
    let mut new = old.clone();
    new.used.bytes += size_bytes.saturating_sub(volume.size_bytes);
    check_quota(&tenant, &old, &new)
}

fn check_quota(tenant: &str, old: &TenantRow, new: &TenantRow) -> Step<()> {
    let check = |limit: Option<u64>, of: fn(TenantUsage) -> u64, show: fn(u64) -> String| {
        let Some(limit) = limit.filter(|limit| of(new.used) > of(old.used).max(*limit)) else {
            return Ok(());
        };
        let wanted = show(of(new.used));
        Err(CommandRefusal::OverQuota { tenant: tenant.to_owned(), wanted, limit: show(limit) })
    };
    check(new.quota.bytes, |used| used.bytes, |n| ByteLen(n).to_string())?;
    check(new.quota.volumes, |used| used.volumes, |n| format!("{n} volumes"))?;
    check(new.quota.snapshots, |used| used.snapshots, |n| format!("{n} snapshots"))?;
    Ok(check(new.rows_max(), |used| used.folders, |n| format!("{n} folders"))?)
}

/// Records what the leader has measured. A tenant may have gone since.
pub(crate) fn note_trash(tx: &mut Tx<'_>, measured: &BTreeMap<String, TrashUsage>) -> Step<()> {
    for (name, &trash) in measured {
        if let Some(row) = tx.get(name)? {
            tx.put(name, &TenantRow { trash, ..row });
        }
    }
    Ok(())
}

/// Adds these volumes, and the folders of the tenants that `is_wanted`, to the usage.
fn count(tx: &mut Tx<'_>, volumes: &[VolumeId], is_wanted: impl Fn(&str) -> bool) -> Step<()> {
    for id in volumes {
        if let Some((tenant, part)) = share(tx, *id)? {
            add(tx, &tenant, part, u64::saturating_add)?;
        }
    }
    for (id, _) in tx.all::<DirectoryRow>()? {
        if let Some(tenant) = of_folder(tx, id)?.filter(|tenant| is_wanted(tenant)) {
            add(tx, &tenant, ONE_FOLDER, u64::saturating_add)?;
        }
    }
    Ok(())
}

/// Counts the usage of all tenants anew. This reads every volume.
pub fn recount(tx: &mut Tx<'_>) -> Step<()> {
    let tenants = tx.all::<TenantRow>()?;
    if tenants.is_empty() {
        return Ok(());
    }
    for (name, row) in tenants {
        tx.put(&name, &TenantRow { used: TenantUsage::default(), ..row });
    }
    let volumes = Vec::from_iter(tx.all::<VolumeRow>()?.into_iter().map(|(id, _)| id));
    count(tx, &volumes, |_| true)
}

/// A tenant's volumes, also deleted ones. This reads every volume.
fn volumes_of(tx: &Tx<'_>, name: &String) -> Step<Vec<VolumeId>> {
    // All volumes of a folder have the same tenant, so most need no further read.
    let mut other_folders = BTreeSet::new();
    let mut found = vec![];
    for (id, row) in tx.all::<VolumeRow>()? {
        let folder = (!row.is_deleted()).then_some(row.directory);
        if folder.is_some_and(|folder| other_folders.contains(&folder)) {
            continue;
        }
        if of(tx, &row)?.as_ref() == Some(name) {
            found.push(id);
        } else {
            other_folders.extend(folder);
        }
    }
    Ok(found)
}

/// Makes a tenant of a folder, with what is in it, or replaces its quota.
pub fn set(tx: &mut Tx<'_>, name: &String, quota: &Quota) -> Step<()> {
    let known = tx.get::<TenantRow>(name)?;
    tx.put(name, &TenantRow { quota: *quota, ..known.clone().unwrap_or_default() });
    if known.is_some() {
        return Ok(());
    }
    let volumes = volumes_of(tx, name)?;
    access::renew_tickets(tx, &volumes)?;
    count(tx, &volumes, |tenant| tenant == name)
}

/// Fails with `InUse` or `NotFound`.
pub fn remove(tx: &mut Tx<'_>, name: &String, now_unix_ms: u64) -> Step<()> {
    find(tx, name)?;
    // The next tenant of this name must not find anything in the trash.
    if !volumes_of(tx, name)?.is_empty() {
        return Err(CommandRefusal::TenantInUse(name.clone()).into());
    }
    tx.delete::<TenantRow>(name);
    tx.put(name, &FormerTenantRow { removed_unix_ms: now_unix_ms });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trash_may_hold_exactly_its_allowance() {
        let quota = Quota { bytes: Some(100), volumes: Some(1), ..Quota::default() };
        let is_over = |bytes, items| {
            let trash = TrashUsage { bytes, items };
            TenantRow { quota, trash, ..TenantRow::default() }.trash_excess().is_some()
        };
        let items = 1 + SPARE_ROWS;
        assert!(!is_over(100, items) && is_over(101, items) && is_over(100, items + 1));
    }
}
