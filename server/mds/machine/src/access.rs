//! Who has joined, which volumes a principal reaches, and which rights were withdrawn.
//!
//! Invariants: a revoked name stays revoked. The command that takes a volume from a host also
//! withdraws that host's tickets, but none for another tenant's volumes if this one has a tenant.

use super::invitations::{self, InvitationRow, ShownInvitation};
use super::row::{Counter, SnapshotState, VersionRow, VolumeRow};
use super::tenants::{self, TrashUsage};
use super::{
    CommandOutcome, CommandRefusal, Step, Tx, host_groups, info, namespace, recovery, snapshots,
};
use crate::limits::HOSTS_PER_VOLUME_MAX;
use ogee_common::id::VolumeId;
use ogee_proto::access::{Principal, Role, Scope};
use ogee_proto::mds;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeAccessRow {
    /// The names of the hosts to which it is assigned, and `group:NAME` for groups.
    pub hosts: BTreeSet<String>,
    /// The name that last got a ticket to write.
    pub writer: Option<String>,
    /// The tenant in its certificate.
    pub writer_tenant: Option<String>,
}

impl VolumeAccessRow {
    /// Whether the volume is assigned to this host, or to one of its groups.
    pub(crate) fn admits(&self, tx: &Tx<'_>, host: &str) -> Step<bool> {
        Ok(self.hosts.contains(host) || !self.hosts.is_disjoint(&host_groups::names_for(tx, host)?))
    }

    /// The host that has the volume attached, and the destination of its migration.
    pub(crate) fn users<'a>(&'a self, volume: &'a VolumeRow) -> impl Iterator<Item = &'a String> {
        let writer = self.writer.iter().filter(|_| volume.attached.is_some());
        writer.chain(volume.migration.iter().flat_map(|record| &record.host))
    }
}

/// Marks a snapshot that every tenant may read and clone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedRow;

/// The last certificate that the MDS issued to a principal, whose text is the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRow {
    pub issued_unix_s: u64,
    pub expires_unix_s: u64,
}

/// The key is the invitation's id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedInvitationRow {
    /// Of the newcomer, who may ask again.
    pub public_key: Vec<u8>,
    pub used_unix_ms: u64,
}

/// The tickets that a name got before `revision` are void. The key `NAME/TENANT` means only
/// those for that tenant's volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithdrawalRow {
    pub revision: u64,
    /// So are its certificates and tokens.
    pub revoked: bool,
}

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
                // A storage host names itself, so the name in its invitation means nothing.
                if who.role != Role::Storage && !spared.contains(&who.name) {
                    revoke(tx, &who.name)?;
                }
            }
            revoke(tx, name)?
        }
        AccessCommand::NoteTrash(measured) => tenants::note_trash(tx, measured)?,
        AccessCommand::Assign { path, add, remove } => assign(tx, path, add, remove)?,
        AccessCommand::Share { path, name, shared } => return share(tx, path, name, *shared),
        AccessCommand::SetTenant { name, quota } => tenants::set(tx, name, quota)?,
        AccessCommand::RemoveTenant { name } => {
            for policy in super::policies::of_tenant(tx, name)? {
                super::policies::delete(tx, policy, now_unix_ms)?;
            }
            invitations::cancel_if(tx, |_, row| row.principal.tenant() == Some(name))?;
            super::service_tasks::cancel_of_tenant(tx, name, now_unix_ms)?;
            tenants::remove(tx, name, now_unix_ms)?
        }
        AccessCommand::ChangeGroup { group, add, remove } => {
            host_groups::change(tx, group, add, remove)?
        }
    }
    Ok(CommandOutcome::Done)
}

fn revoke(tx: &mut Tx<'_>, name: &str) -> Step<()> {
    invitations::cancel_if(tx, |_, row| row.by == name || row.principal.name == name)?;
    withdraw(tx, name, true)
}

pub fn of(tx: &Tx<'_>, volume: VolumeId) -> Step<VolumeAccessRow> {
    Ok(tx.get(&volume)?.unwrap_or_default())
}

/// Whether a volume, which may be deleted, lies in a principal's scope. Fails with `NotFound`.
pub fn reaches(tx: &Tx<'_>, who: &Principal, volume: VolumeId) -> Step<bool> {
    let row = || -> Step<VolumeRow> { Ok(tx.get(&volume)?.ok_or(CommandRefusal::VolumeGone)?) };
    Ok(match &who.scope {
        Scope::All => true,
        Scope::Tenant(own) => tenants::of(tx, &row()?)?.as_ref() == Some(own),
        Scope::Assigned => row().and_then(|_| of(tx, volume))?.admits(tx, &who.name)?,
    })
}

/// The refusal of a volume outside the scope. It does not say whether there is such a volume.
pub fn out_of_scope(who: &Principal) -> CommandRefusal {
    let why = match who.tenant() {
        Some(tenant) => format!("reaches only the volumes in {tenant}/, and shared snapshots"),
        None => format!("reaches only assigned volumes: ogee volume assign VOLUME {}", who.name),
    };
    CommandRefusal::denied(who, &why)
}

/// Fails with `Denied`. Names and assignments may have changed since the call was checked.
pub(crate) fn require_reach(tx: &Tx<'_>, who: &Principal, volume: VolumeId) -> Step<()> {
    if reaches(tx, who, volume)? { Ok(()) } else { Err(out_of_scope(who).into()) }
}

/// Completes an attach.
pub(crate) fn note_writer(tx: &mut Tx<'_>, volume: VolumeId, who: &Principal) -> Step<()> {
    require_reach(tx, who, volume)?;
    let writer = Some(who.name.clone());
    let writer_tenant = who.tenant().map(str::to_owned);
    tx.put(&volume, &VolumeAccessRow { writer, writer_tenant, ..of(tx, volume)? });
    Ok(())
}

fn assign(tx: &mut Tx<'_>, path: &str, add: &[String], remove: &[String]) -> Step<()> {
    let (id, volume) = namespace::volume_even_if_deleted(tx, path)?;
    let mut row = of(tx, id)?;
    let mut removed = BTreeSet::new();
    for name in remove.iter().filter(|name| row.hosts.remove(*name)) {
        removed.extend(host_groups::hosts_in(tx, name)?.unwrap_or_default());
    }
    row.hosts.extend(add.iter().cloned());
    for host in &removed {
        if row.admits(tx, host)? {
            continue;
        }
        // A slip must not take the disk from a running guest.
        if row.users(&volume).any(|user| user == host) {
            super::migration::refuse(&volume)?;
            if let Some(attached) = volume.attached.clone() {
                return Err(attached.refusal().into());
            }
        }
        match tenants::of(tx, &volume)? {
            Some(tenant) => withdraw(tx, &format!("{host}/{tenant}"), false)?,
            None => withdraw(tx, host, false)?,
        }
    }
    if row.hosts.len() > HOSTS_PER_VOLUME_MAX {
        return Err(CommandRefusal::TooManyHosts.into());
    }
    tx.put(&id, &row);
    Ok(())
}

/// Makes the hosts of volumes that have just entered a tenant fetch new tickets. The old ones do
/// not name the tenant, so its withdrawals would miss them.
pub(crate) fn renew_tickets(tx: &mut Tx<'_>, volumes: &[VolumeId]) -> Step<()> {
    let mut assigned = BTreeSet::new();
    for volume in volumes {
        assigned.extend(of(tx, *volume)?.hosts);
    }
    for name in assigned {
        for host in host_groups::hosts_in(tx, &name)?.unwrap_or_default() {
            withdraw(tx, &host, false)?;
        }
    }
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

/// The revision that a ticket gets now. A recovery raises it above all that chunkservers know.
pub fn revision(tx: &Tx<'_>) -> Step<u64> {
    Ok(tx.get::<VersionRow>(&())?.unwrap_or_default().revision)
}

/// Voids all tickets that a name has got so far.
pub(crate) fn withdraw(tx: &mut Tx<'_>, name: &str, revokes: bool) -> Step<()> {
    // This command raises the revision.
    let revision = revision(tx)? + 1;
    let revoked = revokes || is_revoked(tx, name)?;
    tx.put(&name.to_owned(), &WithdrawalRow { revision, revoked });
    recovery::skip(tx, Counter::Withdrawal, revision)
}

pub fn is_revoked(tx: &Tx<'_>, name: &str) -> Step<bool> {
    Ok(tx.get::<WithdrawalRow>(&name.to_owned())?.is_some_and(|row| row.revoked))
}

/// The withdrawals after the revision `known`, if there are any.
pub fn withdrawals(tx: &Tx<'_>, known: u64) -> Step<Option<mds::Withdrawals>> {
    let through = tx.last_id(Counter::Withdrawal)?;
    if through <= known {
        return Ok(None);
    }
    let new = tx.all::<WithdrawalRow>()?.into_iter().filter(|(_, row)| row.revision > known);
    let list = new.map(|(name, WithdrawalRow { revision, revoked })| mds::Withdrawal {
        name,
        revision,
        revoked,
    });
    Ok(Some(mds::Withdrawals { list: list.collect(), through }))
}
