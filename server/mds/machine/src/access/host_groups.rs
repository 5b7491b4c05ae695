//! Groups of hosts, to which volumes can be assigned. A group exists while it has hosts.
//!
//! Invariants: a group gives rights only to hosts whose scope is `Assigned`, and so never to a
//! tenant's host. [`names_for`] and [`all`] agree about who is in a group, so that withdrawing a
//! group's tickets reaches every host that had access.

use crate::Step;
use crate::access::rows::{HostGroupsRow, MemberRow, VolumeAccessRow};
use crate::tx::Tx;
use ogee_proto::access::{GROUP_PREFIX, Principal, Role, Scope};
use std::collections::{BTreeMap, BTreeSet};

/// The built-in group of all hosts that have joined by an admin's invitation.
pub const ALL: &str = "all";

/// The principal to which a host name refers in assignments and groups.
pub fn host(name: &str) -> Principal {
    Principal { role: Role::Host, name: name.to_owned(), scope: Scope::Assigned }
}

/// Whether a member is in the group `all`. Enrolled Kubernetes nodes are not, because their
/// controller could otherwise reach volumes outside its tenant.
fn belongs_in_all(who: &Principal) -> bool {
    *who == host(&who.name) && who.enrollment().is_none()
}

pub(crate) fn groups_of(tx: &Tx<'_>, host: &str) -> Step<BTreeSet<String>> {
    Ok(tx.get::<HostGroupsRow>(&host.to_owned())?.unwrap_or_default().0)
}

/// The names by which an assignment can refer to this host: its own name, and `group:NAME` for each
/// of its groups.
pub(crate) fn names_for(tx: &Tx<'_>, name: &str) -> Step<BTreeSet<String>> {
    let mut groups = groups_of(tx, name)?;
    let who = host(name);
    if belongs_in_all(&who) && tx.has::<MemberRow>(&who.to_string())? {
        groups.insert(ALL.to_owned());
    }
    let groups = groups.iter().map(|group| format!("{GROUP_PREFIX}{group}"));
    Ok(groups.chain([name.to_owned()]).collect())
}

/// Whether a volume is assigned to this host, or to one of its groups.
pub(crate) fn admits(tx: &Tx<'_>, access: &VolumeAccessRow, host: &str) -> Step<bool> {
    Ok(access.hosts.contains(host) || !access.hosts.is_disjoint(&names_for(tx, host)?))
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
