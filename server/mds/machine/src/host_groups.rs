//! Groups of hosts, to which volumes can be assigned. A group exists while it has hosts.
//!
//! Invariants: a group gives rights only to hosts whose scope is `Assigned`, so never to a tenant's
//! host. [`names_for`] and [`all`] agree, so a withdrawal misses no host that had the right.

use super::access::{self, MemberRow, VolumeAccessRow};
use super::row::VolumeRow;
use super::{CommandRefusal, Step, Tx, namespace};
use ogee_proto::access::{GROUP_PREFIX, Principal, Role, Scope};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The built-in group of all hosts that have joined by an admin's invitation.
pub const ALL: &str = "all";

/// The groups of the host whose name is the key. Never empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostGroupsRow(pub BTreeSet<String>);

/// The principal that assignments and groups mean by a name.
pub fn host(name: &str) -> Principal {
    Principal { role: Role::Host, name: name.to_owned(), scope: Scope::Assigned }
}

/// Enrolled nodes stay out. Else their controller could reach volumes beyond its tenant.
fn belongs_in_all(who: &Principal) -> bool {
    *who == host(&who.name) && who.enrollment().is_none()
}

pub(crate) fn groups_of(tx: &Tx<'_>, host: &str) -> Step<BTreeSet<String>> {
    Ok(tx.get::<HostGroupsRow>(&host.to_owned())?.unwrap_or_default().0)
}

/// What stands for this host in an assignment: its name, and `group:NAME` for its groups.
pub(crate) fn names_for(tx: &Tx<'_>, name: &str) -> Step<BTreeSet<String>> {
    let mut groups = groups_of(tx, name)?;
    let who = host(name);
    if belongs_in_all(&who) && tx.has::<MemberRow>(&who.to_string())? {
        groups.insert(ALL.to_owned());
    }
    let groups = groups.iter().map(|group| format!("{GROUP_PREFIX}{group}"));
    Ok(groups.chain([name.to_owned()]).collect())
}

/// All groups with their hosts.
pub fn all(tx: &Tx<'_>) -> Step<BTreeMap<String, Vec<String>>> {
    let members = tx.all::<MemberRow>()?;
    let members = members.iter().filter_map(|(who, _)| who.parse::<Principal>().ok());
    let joined: Vec<_> = members.filter(belongs_in_all).map(|who| who.name).collect();
    let mut all = BTreeMap::from([(ALL.to_owned(), joined)]);
    for (host, HostGroupsRow(groups)) in tx.all::<HostGroupsRow>()? {
        for group in groups {
            all.entry(group).or_default().push(host.clone());
        }
    }
    Ok(all)
}

/// The hosts that a name in an assignment stands for. `None` for a group that does not exist.
pub fn hosts_in(tx: &Tx<'_>, assigned: &str) -> Step<Option<Vec<String>>> {
    Ok(match assigned.strip_prefix(GROUP_PREFIX) {
        Some(group) => all(tx)?.remove(group),
        None => Some(vec![assigned.to_owned()]),
    })
}

/// Fails with `Attached` if a host would lose a volume that it uses. A removal reads all volumes
/// of the group.
pub(crate) fn change(tx: &mut Tx<'_>, group: &str, add: &[String], remove: &[String]) -> Step<()> {
    for host in add {
        let mut groups = groups_of(tx, host)?;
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

/// Takes a host out of a group, whatever it uses. Returns whether it was there.
pub(crate) fn leave(tx: &mut Tx<'_>, group: &str, host: &String) -> Step<bool> {
    let mut groups = groups_of(tx, host)?;
    if !groups.remove(group) {
        return Ok(false);
    }
    if groups.is_empty() {
        tx.delete::<HostGroupsRow>(host);
    } else {
        tx.put(host, &HostGroupsRow(groups));
    }
    access::withdraw(tx, host, false)?;
    Ok(true)
}

fn refuse_users(tx: &Tx<'_>, group: &str, removed: &BTreeSet<&String>) -> Step<()> {
    let assigned = format!("{GROUP_PREFIX}{group}");
    let rows = tx.all::<VolumeAccessRow>()?;
    for (id, row) in rows.iter().filter(|(_, row)| row.hosts.contains(&assigned)) {
        let Some(volume) = tx.get::<VolumeRow>(id)? else { continue };
        for host in row.users(&volume).filter(|host| removed.contains(host)) {
            if !row.admits(tx, host)? {
                let path = namespace::path_of(tx, &volume)?;
                return Err(CommandRefusal::HostInUse { host: host.clone(), path }.into());
            }
        }
    }
    Ok(())
}
