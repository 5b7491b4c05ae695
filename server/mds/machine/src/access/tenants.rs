//! Tenants and their quotas. A tenant is a top folder that has a row here.
//!
//! Individual commands do not check quotas. Instead, [`crate::access::accounting::account`]
//! compares the volumes before and after each command. Invariants: a tenant's usage is the sum over
//! its volumes and folders. Only growth is refused, never a deletion. **A volume never leaves its
//! tenant**, so a right that was checked before a command still holds when the command is applied.
//!
//! The trash has a separate allowance, and a tenant that exceeds it cannot create volumes or
//! snapshots. Exceeding it purges nothing, because otherwise an attacker could push a deleted
//! volume out of the trash. See ADR 0045.

use crate::access::rows::{FormerTenantRow, SharedRow, TenantRow, TenantUsage};
use crate::limits::FLATTENS_MAX;
use crate::refusal::{CommandRefusal, SNAPSHOTS_PER_VOLUME_MAX};
use crate::snapshots::rows::SnapshotNameRow;
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::namespace::ROOT;
use crate::volumes::rows::{DirectoryRow, VolumeRow};
use crate::{Step, volumes};
use ogee_common::id::{DirectoryId, VolumeId};
use ogee_common::name::{is_temporary_snapshot, policy_of_snapshot};
use ogee_common::qos::VolumeLimits;
use ogee_proto::access::top_folder;
use ogee_proto::volume_limits;

/// The maximum number of open tasks for a tenant whose quota sets none.
pub(crate) const TASKS_DEFAULT: u64 = 1000;

/// Flattens that one tenant may have running.
pub(crate) const TENANT_FLATTENS_MAX: usize = FLATTENS_MAX / 4;
/// A tenant may take no more snapshots of a volume that has this many, including hidden ones. The
/// room up to the volume's hard limit is reserved for backups and for rollbacks, which could not
/// save the former content in the trash at that limit.
pub(crate) const TENANT_SNAPSHOTS_MAX: usize = SNAPSHOTS_PER_VOLUME_MAX as usize - 96;

pub(crate) const ONE_FOLDER: TenantUsage =
    TenantUsage { bytes: 0, volumes: 0, snapshots: 0, folders: 1 };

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

/// A volume's tenant, and what the volume adds to that tenant's usage. A deleted volume still
/// counts while it has a snapshot that will not be purged with it.
pub(crate) fn share(tx: &Tx<'_>, id: VolumeId) -> Step<Option<(String, TenantUsage)>> {
    let Some(row) = tx.get::<VolumeRow>(&id)? else { return Ok(None) };
    let Some(tenant) = of(tx, &row)? else { return Ok(None) };
    let is_in_trash = row.is_deleted() && volumes::is_in_trash(tx, id)?;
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
pub(crate) fn of_folder(tx: &Tx<'_>, mut id: DirectoryId) -> Step<Option<String>> {
    while let Some(DirectoryRow { parent, name }) = tx.get(&id)? {
        if parent == ROOT {
            return Ok(tx.has::<TenantRow>(&name)?.then_some(name));
        }
        id = parent;
    }
    Ok(None)
}

pub(crate) fn find(tx: &Tx<'_>, tenant: &str) -> Step<TenantRow> {
    let name = tenant.to_owned();
    Ok(tx.get(&name)?.ok_or(CommandRefusal::NoSuchTenant(name))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::rows::{SPARE_ROWS, TrashUsage};
    use ogee_proto::mds::Quota;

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
