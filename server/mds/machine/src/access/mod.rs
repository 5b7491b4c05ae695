//! Access control: the cluster's members, the volumes that each may access, and withdrawn rights.
//!
//! Invariants: a revoked name stays revoked. The command that takes a volume from a host also
//! withdraws that host's tickets. If the volume belongs to a tenant, only the tickets for that
//! tenant's volumes are withdrawn.

pub mod accounting;
pub mod commands;
pub mod host_groups;
pub mod invitations;
pub mod membership;
pub mod pairing;
pub mod peers;
pub mod quotas;
pub mod refusal;
pub mod rows;
pub mod tenants;
pub mod withdrawals;

use crate::Step;
use crate::access::rows::{VolumeAccessRow, WithdrawalRow};
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use ogee_common::id::VolumeId;
use ogee_proto::access::{Principal, Scope};

pub fn of(tx: &Tx<'_>, volume: VolumeId) -> Step<VolumeAccessRow> {
    Ok(tx.get(&volume)?.unwrap_or_default())
}

/// Whether a volume, which may be deleted, lies in a principal's scope. Fails with `NotFound`.
pub fn reaches(tx: &Tx<'_>, who: &Principal, volume: VolumeId) -> Step<bool> {
    let row = || -> Step<VolumeRow> { Ok(tx.get(&volume)?.ok_or(CommandRefusal::VolumeGone)?) };
    Ok(match &who.scope {
        Scope::All => true,
        Scope::Tenant(own) => tenants::of(tx, &row()?)?.as_ref() == Some(own),
        Scope::Assigned => {
            host_groups::admits(tx, &row().and_then(|_| of(tx, volume))?, &who.name)?
        }
    })
}

/// The refusal of a volume outside the scope. It does not say whether there is such a volume.
///
/// The advice repeats `path`, which must come from the request and never from the metadata, because
/// the caller may not learn the volume's name. Without a path, it has the placeholder `VOLUME`.
pub fn out_of_scope(who: &Principal, path: Option<&str>) -> CommandRefusal {
    let path = path.unwrap_or("VOLUME");
    let why = match who.tenant() {
        Some(tenant) => format!("reaches only the volumes in {tenant}/, and shared snapshots"),
        None => format!("reaches only assigned volumes: ogee volume assign {path} {}", who.name),
    };
    CommandRefusal::denied(who, &why)
}

/// Fails with `Denied`. Names and assignments may have changed since the call was checked.
pub(crate) fn require_reach(tx: &Tx<'_>, who: &Principal, volume: VolumeId) -> Step<()> {
    if reaches(tx, who, volume)? { Ok(()) } else { Err(out_of_scope(who, None).into()) }
}

pub fn is_revoked(tx: &Tx<'_>, name: &str) -> Step<bool> {
    Ok(tx.get::<WithdrawalRow>(&name.to_owned())?.is_some_and(|row| row.revoked))
}
