//! The commands that change access rights. [`super`] states their invariants.

use crate::access::invitations::ShownInvitation;
use crate::access::rows::{InvitationRow, MemberRow, SharedRow, TrashUsage, VolumeAccessRow};
use crate::access::{host_groups, invitations, membership, quotas, tenants, withdrawals};
use crate::limits::HOSTS_PER_VOLUME_MAX;
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::snapshots::rows::SnapshotState;
use crate::tx::Tx;
use crate::volumes::{info, namespace};
use crate::{Step, access, attach, policies, service_tasks, snapshots};
use ogee_common::id::VolumeId;
use ogee_proto::access::{Principal, Role};
use ogee_proto::mds;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessCommand {
    UseInvitation(ShownInvitation),
    NoteMember { principal: String, row: MemberRow },
    Revoke { name: String },
    Assign { path: String, add: Vec<String>, remove: Vec<String> },
    Share { path: String, name: String, shared: bool },
    SetTenant { name: String, quota: Box<mds::Quota> },
    RemoveTenant { name: String },
    ChangeGroup { group: String, add: Vec<String>, remove: Vec<String> },
    Invite { id: String, row: InvitationRow },
    CancelInvitations { id: Option<String> },
    RevokeWithInvited { name: String, spared: BTreeSet<String> },
    NoteTrash(BTreeMap<String, TrashUsage>),
}

pub fn run(tx: &mut Tx<'_>, command: &AccessCommand, now_unix_ms: u64) -> Step {
    match command {
        AccessCommand::Invite { id, row } => invitations::add(tx, id, row, now_unix_ms)?,
        AccessCommand::UseInvitation(shown) => invitations::redeem(tx, shown, now_unix_ms)?,
        AccessCommand::CancelInvitations { id } => {
            invitations::cancel(tx, id.as_ref(), now_unix_ms)?
        }
        AccessCommand::NoteMember { principal, row } => {
            invitations::note_enrollment(tx, principal)?;
            tx.put(principal, row)
        }
        AccessCommand::Revoke { name } => revoke(tx, name)?,
        AccessCommand::RevokeWithInvited { name, spared } => {
            for who in invitations::invited_by(tx, name, spared)? {
                // Skip storage hosts. They choose their own names, so the name in the invitation is
                // not theirs.
                if who.role != Role::Storage && !spared.contains(&who.name) {
                    revoke(tx, &who.name)?;
                }
            }
            revoke(tx, name)?
        }
        AccessCommand::NoteTrash(measured) => quotas::note_trash(tx, measured)?,
        AccessCommand::Assign { path, add, remove } => assign(tx, path, add, remove)?,
        AccessCommand::Share { path, name, shared } => return share(tx, path, name, *shared),
        AccessCommand::SetTenant { name, quota } => quotas::set(tx, name, quota)?,
        AccessCommand::RemoveTenant { name } => {
            for policy in policies::of_tenant(tx, name)? {
                policies::commands::delete(tx, policy, now_unix_ms)?;
            }
            invitations::cancel_if(tx, |_, row| row.principal.tenant() == Some(name))?;
            service_tasks::commands::cancel_of_tenant(tx, name, now_unix_ms)?;
            quotas::remove(tx, name, now_unix_ms)?
        }
        AccessCommand::ChangeGroup { group, add, remove } => {
            membership::change(tx, group, add, remove)?
        }
    }
    Ok(CommandOutcome::Done)
}

fn revoke(tx: &mut Tx<'_>, name: &str) -> Step<()> {
    invitations::cancel_if(tx, |_, row| row.by == name || row.principal.name == name)?;
    withdrawals::withdraw(tx, name, true)
}

/// Records who has attached a volume for writing. Fails with `Denied` if the volume is out of that
/// principal's scope.
pub(crate) fn note_writer(tx: &mut Tx<'_>, volume: VolumeId, who: &Principal) -> Step<()> {
    access::require_reach(tx, who, volume)?;
    let writer = Some(who.name.clone());
    let writer_tenant = who.tenant().map(str::to_owned);
    tx.put(&volume, &VolumeAccessRow { writer, writer_tenant, ..access::of(tx, volume)? });
    Ok(())
}

fn assign(tx: &mut Tx<'_>, path: &str, add: &[String], remove: &[String]) -> Step<()> {
    let (id, volume) = namespace::volume_even_if_deleted(tx, path)?;
    let mut row = access::of(tx, id)?;
    let mut removed = BTreeSet::new();
    for name in remove.iter().filter(|name| row.hosts.remove(*name)) {
        removed.extend(host_groups::hosts_in(tx, name)?.unwrap_or_default());
    }
    row.hosts.extend(add.iter().cloned());
    for host in &removed {
        if host_groups::admits(tx, &row, host)? {
            continue;
        }
        // Refuse to remove a host that uses the volume, so that a mistake cannot take the disk from
        // a running guest.
        if row.users(&volume).any(|user| user == host) {
            attach::refuse_during_migration(&volume)?;
            if let Some(attached) = volume.attached.clone() {
                return Err(attached.refusal().into());
            }
        }
        match tenants::of(tx, &volume)? {
            Some(tenant) => withdrawals::withdraw(tx, &format!("{host}/{tenant}"), false)?,
            None => withdrawals::withdraw(tx, host, false)?,
        }
    }
    if row.hosts.len() > HOSTS_PER_VOLUME_MAX {
        return Err(CommandRefusal::TooManyHosts.into());
    }
    tx.put(&id, &row);
    Ok(())
}

fn share(tx: &mut Tx<'_>, path: &str, name: &str, shared: bool) -> Step {
    let (id, row) = snapshots::find(tx, path, name)?;
    if !shared {
        tx.clear::<SharedRow>(&id)?;
    } else if row.state == SnapshotState::Ready {
        tx.put(&id, &SharedRow);
    } else {
        return Err(CommandRefusal::NotReady { name: row.name }.into());
    }
    Ok(CommandOutcome::Snapshot(Box::new(info::snapshot(tx, id, &row)?)))
}
