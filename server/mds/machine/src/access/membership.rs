//! Adds hosts to groups and removes them. [`super::host_groups`] states the invariants.

use crate::Step;
use crate::access::rows::{HostGroupsRow, VolumeAccessRow};
use crate::access::{host_groups, withdrawals};
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::rows::VolumeRow;
use ogee_proto::access::GROUP_PREFIX;
use std::collections::BTreeSet;

/// Adds hosts to a group and removes others. Fails with `Attached` if a host would lose access to a
/// volume that it is using. A removal reads all volumes that are assigned to the group.
pub(crate) fn change(tx: &mut Tx<'_>, group: &str, add: &[String], remove: &[String]) -> Step<()> {
    for host in add {
        let mut groups = host_groups::groups_of(tx, host)?;
        groups.insert(group.to_owned());
        tx.put(host, &HostGroupsRow(groups));
    }
    let mut removed = BTreeSet::new();
    for host in remove {
        if leave(tx, group, host)? {
            removed.insert(host);
        }
    }
    if removed.is_empty() { Ok(()) } else { refuse_users(tx, group, &removed) }
}

/// Removes a host from a group, even if it is using the group's volumes. Returns whether it was a
/// member.
pub(crate) fn leave(tx: &mut Tx<'_>, group: &str, host: &String) -> Step<bool> {
    let mut groups = host_groups::groups_of(tx, host)?;
    if !groups.remove(group) {
        return Ok(false);
    }
    if groups.is_empty() {
        tx.delete::<HostGroupsRow>(host);
    } else {
        tx.put(host, &HostGroupsRow(groups));
    }
    withdrawals::withdraw(tx, host, false)?;
    Ok(true)
}

fn refuse_users(tx: &Tx<'_>, group: &str, removed: &BTreeSet<&String>) -> Step<()> {
    let assigned = format!("{GROUP_PREFIX}{group}");
    let rows = tx.all::<VolumeAccessRow>()?;
    for (id, row) in rows.iter().filter(|(_, row)| row.hosts.contains(&assigned)) {
        let Some(volume) = tx.get::<VolumeRow>(id)? else { continue };
        for host in row.users(&volume).filter(|host| removed.contains(host)) {
            if !host_groups::admits(tx, row, host)? {
                let path = namespace::path_of(tx, &volume)?;
                return Err(CommandRefusal::HostInUse { host: host.clone(), path }.into());
            }
        }
    }
    Ok(())
}
