//! Tenants and their quotas. A tenant is a top folder that has a row here.
//!
//! No command knows of quotas: [`account`] compares the volumes before and after each one.
//! Invariants: a row's usage is the sum over its volumes, deleted ones included until their last
//! snapshot is gone. Only growth is refused. **A volume never leaves its tenant**, so a right that
//! was checked before a command still holds when it is applied.

use super::row::{SnapshotNameRow, VolumeRow};
use super::{CommandRefusal, Step, Tx, namespace};
use ogee_common::id::VolumeId;
use ogee_common::size::ByteLen;
use ogee_proto::access::top_folder;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Provisioned bytes, volumes and snapshots, in this order.
pub type Amounts<T> = [T; 3];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantRow {
    /// `None`: no limit.
    pub quota: Amounts<Option<u64>>,
    pub used: Amounts<u64>,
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

/// A volume's tenant, and what it counts there.
fn share(tx: &Tx<'_>, id: VolumeId) -> Step<Option<(String, Amounts<u64>)>> {
    let Some(row) = tx.get::<VolumeRow>(&id)? else { return Ok(None) };
    let Some(tenant) = of(tx, &row)? else { return Ok(None) };
    Ok(Some((tenant, [row.size_bytes, 1, tx.under::<SnapshotNameRow>(&id)?.len() as u64])))
}

fn add(
    tx: &mut Tx<'_>,
    tenant: &String,
    amounts: Amounts<u64>,
    op: fn(u64, u64) -> u64,
) -> Step<()> {
    let row: TenantRow = tx.expect(tenant)?;
    let used = std::array::from_fn(|kind| op(row.used[kind], amounts[kind]));
    tx.put(tenant, &TenantRow { used, ..row });
    Ok(())
}

/// Books what this command has changed. Fails with `Limit`, or with `InvalidArgument` if a volume
/// has left its tenant. A trusted caller may exceed the number of snapshots, or a tenant could
/// stop its own backups. With `is_staging` there is room for each volume a second time, so that a
/// tenant at its quota can be restored in place.
pub(crate) fn account(tx: &mut Tx<'_>, is_trusted: bool, is_staging: bool) -> Step<()> {
    let before = tx.before();
    let with_snapshots = tx.changed_keys::<SnapshotNameRow>().map(|(volume, _)| volume);
    let changed: BTreeSet<_> = tx.changed_keys::<VolumeRow>().chain(with_snapshots).collect();
    for id in changed {
        let old = share(&before, id)?;
        let new = share(tx, id)?;
        if old == new {
            continue;
        }
        if let Some((tenant, amounts)) = old {
            if tx.has::<VolumeRow>(&id)? && new.as_ref().is_none_or(|(now, _)| *now != tenant) {
                return Err(CommandRefusal::LeavesTenant(tenant).into());
            }
            add(tx, &tenant, amounts, u64::saturating_sub)?;
        }
        if let Some((tenant, amounts)) = new {
            add(tx, &tenant, amounts, u64::saturating_add)?;
        }
    }
    for tenant in tx.changed_keys::<TenantRow>() {
        if let (Some(old), Some(mut new)) = (before.get(&tenant)?, tx.get::<TenantRow>(&tenant)?) {
            let [.., snapshots] = &mut new.quota;
            snapshots.take_if(|_| is_trusted);
            if is_staging {
                new.quota = new.quota.map(|limit| limit.map(|n| n.saturating_mul(2)));
            }
            check_quota(&tenant, &old, &new)?;
        }
    }
    Ok(())
}

/// Fails with `Limit` if the volume's tenant has no room for this size of it.
pub(crate) fn check_growth(tx: &Tx<'_>, volume: &VolumeRow, size_bytes: u64) -> Step<()> {
    let Some(tenant) = of(tx, volume)? else { return Ok(()) };
    let old: TenantRow = tx.expect(&tenant)?;
    let mut new = old.clone();
    let [bytes, ..] = &mut new.used;
    *bytes += size_bytes.saturating_sub(volume.size_bytes);
    check_quota(&tenant, &old, &new)
}

fn check_quota(tenant: &str, old: &TenantRow, new: &TenantRow) -> Step<()> {
    let shown: Amounts<fn(u64) -> String> =
        [|n| ByteLen(n).to_string(), |n| format!("{n} volumes"), |n| format!("{n} snapshots")];
    for (kind, show) in shown.into_iter().enumerate() {
        if let Some(limit) = new.quota[kind]
            && new.used[kind] > limit.max(old.used[kind])
        {
            let tenant = tenant.to_owned();
            return Err(CommandRefusal::OverQuota {
                tenant,
                wanted: show(new.used[kind]),
                limit: show(limit),
            }
            .into());
        }
    }
    Ok(())
}

/// Counts the usage of all tenants anew. This reads every volume.
pub fn recount(tx: &mut Tx<'_>) -> Step<()> {
    let tenants = tx.all::<TenantRow>()?;
    for (name, row) in &tenants {
        tx.put(name, &TenantRow { quota: row.quota, used: [0; 3] });
    }
    for (id, _) in if tenants.is_empty() { vec![] } else { tx.all::<VolumeRow>()? } {
        if let Some((tenant, amounts)) = share(tx, id)? {
            add(tx, &tenant, amounts, u64::saturating_add)?;
        }
    }
    Ok(())
}

/// Makes a tenant of a folder, with what is in it, or replaces its quota.
pub fn set(tx: &mut Tx<'_>, name: &String, quota: Amounts<Option<u64>>) -> Step<()> {
    let known = tx.get::<TenantRow>(name)?;
    tx.put(name, &TenantRow { quota, ..known.clone().unwrap_or_default() });
    if known.is_some() {
        return Ok(());
    }
    // All volumes of a folder have the same tenant, so most need no further read.
    let mut other_folders = BTreeSet::new();
    for (id, row) in tx.all::<VolumeRow>()? {
        let folder = (!row.is_deleted()).then_some(row.directory);
        if folder.is_some_and(|folder| other_folders.contains(&folder)) {
            continue;
        }
        match share(tx, id)?.filter(|(tenant, _)| tenant == name) {
            Some((_, amounts)) => add(tx, name, amounts, u64::saturating_add)?,
            None => other_folders.extend(folder),
        }
    }
    Ok(())
}

/// Fails with `InUse` or `NotFound`.
pub fn remove(tx: &mut Tx<'_>, name: &String, now_unix_ms: u64) -> Step<()> {
    let row: TenantRow = tx.get(name)?.ok_or_else(|| CommandRefusal::NoSuchTenant(name.clone()))?;
    if row.used != [0; 3] {
        return Err(CommandRefusal::TenantInUse(name.clone()).into());
    }
    tx.delete::<TenantRow>(name);
    tx.put(name, &FormerTenantRow { removed_unix_ms: now_unix_ms });
    Ok(())
}
