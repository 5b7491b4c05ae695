//! Updates the usage of tenants after each command, and refuses the command if it exceeds a quota.

use crate::Step;
use crate::access::rows::{SharedRow, TenantRow};
use crate::access::tenants::{ONE_FOLDER, TENANT_FLATTENS_MAX, TENANT_SNAPSHOTS_MAX};
use crate::access::{quotas, tenants, withdrawals};
use crate::command::Command;
use crate::layers::rows::{FlattenRow, LayerRow};
use crate::refusal::CommandRefusal;
use crate::snapshots::rows::{SnapshotNameRow, SnapshotRow};
use crate::tx::Tx;
use crate::volumes::rows::{DirectoryRow, VolumeRow};
use crate::volumes::trash::TrashCommand;
use ogee_proto::access::Principal;
use std::collections::BTreeSet;

/// Applies the command's changes to the usage of each tenant. Fails with `InvalidArgument` if a
/// volume has left its tenant.
fn book(tx: &mut Tx<'_>) -> Step<()> {
    let before = tx.before();
    let with_snapshots = tx.changed_keys::<SnapshotNameRow>().map(|(volume, _)| volume);
    let mut changed: BTreeSet<_> = tx.changed_keys::<VolumeRow>().chain(with_snapshots).collect();
    for id in tx.changed_keys::<SharedRow>() {
        changed.extend(tx.get::<SnapshotRow>(&id)?.map(|row| row.volume));
    }
    for id in changed {
        let old = tenants::share(&before, id)?;
        let new = tenants::share(tx, id)?;
        if old == new {
            continue;
        }
        if let Some((tenant, part)) = old {
            if tx.has::<VolumeRow>(&id)? && new.as_ref().is_none_or(|(now, _)| *now != tenant) {
                return Err(CommandRefusal::LeavesTenant(tenant).into());
            }
            quotas::add(tx, &tenant, part, u64::saturating_sub)?;
        } else {
            withdrawals::renew_tickets(tx, &[id])?;
        }
        if let Some((tenant, part)) = new {
            quotas::add(tx, &tenant, part, u64::saturating_add)?;
        }
    }
    for id in Vec::from_iter(tx.changed_keys::<DirectoryRow>()) {
        if let Some(tenant) = tenants::of_folder(&before, id)? {
            quotas::add(tx, &tenant, ONE_FOLDER, u64::saturating_sub)?;
        }
        if let Some(tenant) = tenants::of_folder(tx, id)? {
            quotas::add(tx, &tenant, ONE_FOLDER, u64::saturating_add)?;
        }
    }
    Ok(())
}

/// Updates the tenants' usage after a command, and checks their quotas. Fails with `Limit`, or as
/// [`book`] does.
pub(crate) fn account(tx: &mut Tx<'_>, command: &Command, caller: Option<&Principal>) -> Step<()> {
    book(tx)?;
    let own = caller.and_then(Principal::tenant);
    for tenant in tx.changed_keys::<TenantRow>() {
        let Some(old) = tx.before().get::<TenantRow>(&tenant)? else { continue };
        let Some(mut new) = tx.get::<TenantRow>(&tenant)? else { continue };
        // Snapshots that trusted roles and mirrors take are exempt from the check. Otherwise a
        // tenant could stop its own backups and mirrors by using up its snapshot quota.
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
        // Double the quota for a staging volume, so that a tenant at its quota can be restored in
        // place. The tenant's own operator does not get this room, because it could keep the
        // staging volume as an extra disk.
        if matches!(command, Command::StageContent(_)) && own.is_none() {
            for limit in new.quota.bytes.iter_mut().chain(&mut new.quota.volumes) {
                *limit = limit.saturating_mul(2);
            }
        }
        quotas::check_quota(&tenant, &old, &new)?;
    }
    own.map_or(Ok(()), |tenant| check_own_command(tx, command, tenant))
}

/// Checks the limits that apply only to commands from a tenant's own members.
fn check_own_command(tx: &Tx<'_>, command: &Command, tenant: &str) -> Step<()> {
    let replaces = matches!(command, Command::RollbackVolumes { .. } | Command::ReplaceContent(_));
    if replaces {
        check_trash(tenant, &tenants::find(tx, tenant)?)?;
    }
    if replaces || matches!(command, Command::CreateSnapshot { .. } | Command::CreateGroup { .. }) {
        let with_snapshots = tx.changed_keys::<SnapshotNameRow>().map(|(volume, _)| volume);
        for volume in BTreeSet::from_iter(tx.changed_keys::<VolumeRow>().chain(with_snapshots)) {
            if tx.under::<SnapshotNameRow>(&volume)?.len() > TENANT_SNAPSHOTS_MAX {
                let why = format!(
                    "may have {TENANT_SNAPSHOTS_MAX} snapshots of one volume, including those in \
                     the trash; see: ogee trash ls"
                );
                return quotas::refuse(tenant, why);
            }
        }
    }
    let starts_flatten = matches!(command, Command::FlattenVolume { cancels: false, .. })
        && tx.changed_keys::<FlattenRow>().next().is_some();
    if starts_flatten && flattens_of(&tx.before(), tenant)? >= TENANT_FLATTENS_MAX {
        let why = format!("may run {TENANT_FLATTENS_MAX} flattens at a time; wait for one of them");
        return quotas::refuse(tenant, why);
    }
    Ok(())
}

fn flattens_of(tx: &Tx<'_>, tenant: &str) -> Step<usize> {
    let mut count = 0;
    for (layer, _) in tx.all::<FlattenRow>()? {
        if let Some(volume) = tx.get::<VolumeRow>(&tx.expect::<LayerRow>(&layer)?.volume)? {
            count += usize::from(tenants::of(tx, &volume)?.as_deref() == Some(tenant));
        }
    }
    Ok(count)
}

fn check_trash(tenant: &str, row: &TenantRow) -> Step<()> {
    let Some(excess) = row.trash_excess() else { return Ok(()) };
    quotas::refuse(
        tenant,
        format!("has {excess}; wait until some expires, or ask an admin: ogee trash ls"),
    )
}
