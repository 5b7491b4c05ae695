//! Creates and removes tenants, and checks their usage against their quotas. [`super::tenants`]
//! states the invariants.

use crate::Step;
use crate::access::rows::{FormerTenantRow, TenantRow, TenantUsage, TrashUsage};
use crate::access::tenants::{ONE_FOLDER, TASKS_DEFAULT};
use crate::access::{tenants, withdrawals};
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use crate::volumes::rows::{DirectoryRow, VolumeRow};
use ogee_common::id::VolumeId;
use ogee_common::size::ByteLen;
use ogee_proto::mds::Quota;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn add(
    tx: &mut Tx<'_>,
    tenant: &String,
    part: TenantUsage,
    op: fn(u64, u64) -> u64,
) -> Step<()> {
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

pub(crate) fn refuse(tenant: &str, why: String) -> Step<()> {
    Err(CommandRefusal::TenantLimit { tenant: tenant.to_owned(), why }.into())
}

/// Fails with `Limit` if `open` exceeds the tenant's quota of open tasks.
pub(crate) fn check_tasks(tx: &Tx<'_>, tenant: &str, open: u64) -> Step<()> {
    let most = tenants::find(tx, tenant)?.quota.tasks.unwrap_or(TASKS_DEFAULT);
    if open <= most {
        return Ok(());
    }
    refuse(tenant, format!("may have {most} open tasks; wait, or cancel one: ogee task ls --open"))
}

/// Fails with `Limit` if growing the volume to `size_bytes` would exceed its tenant's quota.
pub(crate) fn check_growth(tx: &Tx<'_>, volume: &VolumeRow, size_bytes: u64) -> Step<()> {
    let Some(tenant) = tenants::of(tx, volume)? else { return Ok(()) };
    let old: TenantRow = tx.expect(&tenant)?;
    let mut new = old.clone();
    new.used.bytes += size_bytes.saturating_sub(volume.size_bytes);
    check_quota(&tenant, &old, &new)
}

pub(crate) fn check_quota(tenant: &str, old: &TenantRow, new: &TenantRow) -> Step<()> {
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

/// Records the trash usage that the leader has measured. Skips tenants that were removed since.
pub(crate) fn note_trash(tx: &mut Tx<'_>, measured: &BTreeMap<String, TrashUsage>) -> Step<()> {
    for (name, &trash) in measured {
        if let Some(row) = tx.get(name)? {
            tx.put(name, &TenantRow { trash, ..row });
        }
    }
    Ok(())
}

/// Adds `volumes` to their tenants' usage, as well as the folders of the tenants that `is_wanted`
/// selects.
fn count(tx: &mut Tx<'_>, volumes: &[VolumeId], is_wanted: impl Fn(&str) -> bool) -> Step<()> {
    for id in volumes {
        if let Some((tenant, part)) = tenants::share(tx, *id)? {
            add(tx, &tenant, part, u64::saturating_add)?;
        }
    }
    for (id, _) in tx.all::<DirectoryRow>()? {
        if let Some(tenant) = tenants::of_folder(tx, id)?.filter(|tenant| is_wanted(tenant)) {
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
        if tenants::of(tx, &row)?.as_ref() == Some(name) {
            found.push(id);
        } else {
            other_folders.extend(folder);
        }
    }
    Ok(found)
}

/// Turns a folder and its contents into a tenant, or replaces the quota of an existing tenant.
pub fn set(tx: &mut Tx<'_>, name: &String, quota: &Quota) -> Step<()> {
    let known = tx.get::<TenantRow>(name)?;
    tx.put(name, &TenantRow { quota: *quota, ..known.clone().unwrap_or_default() });
    if known.is_some() {
        return Ok(());
    }
    let volumes = volumes_of(tx, name)?;
    withdrawals::renew_tickets(tx, &volumes)?;
    count(tx, &volumes, |tenant| tenant == name)
}

/// Removes a tenant. Fails with `InUse` or `NotFound`.
pub fn remove(tx: &mut Tx<'_>, name: &String, now_unix_ms: u64) -> Step<()> {
    tenants::find(tx, name)?;
    // Volumes in the trash count too, because a later tenant of the same name must not find them.
    if !volumes_of(tx, name)?.is_empty() {
        return Err(CommandRefusal::TenantInUse(name.clone()).into());
    }
    tx.delete::<TenantRow>(name);
    tx.put(name, &FormerTenantRow { removed_unix_ms: now_unix_ms });
    Ok(())
}
