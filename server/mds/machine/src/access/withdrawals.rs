//! Withdraws the tickets of a host or a member. Chunkservers learn of each withdrawal from their
//! heartbeats.

use crate::access::host_groups;
use crate::access::rows::WithdrawalRow;
use crate::cluster::rows::VersionRow;
use crate::row::Counter;
use crate::tx::Tx;
use crate::{Step, access, recovery};
use ogee_common::id::VolumeId;
use ogee_proto::mds;
use std::collections::BTreeSet;

/// Makes the hosts of volumes that have just become a tenant's fetch new tickets. The old tickets
/// do not name the tenant, so a withdrawal for that tenant would miss them.
pub(crate) fn renew_tickets(tx: &mut Tx<'_>, volumes: &[VolumeId]) -> Step<()> {
    let mut assigned = BTreeSet::new();
    for volume in volumes {
        assigned.extend(access::of(tx, *volume)?.hosts);
    }
    for name in assigned {
        for host in host_groups::hosts_in(tx, &name)?.unwrap_or_default() {
            withdraw(tx, &host, false)?;
        }
    }
    Ok(())
}

/// The revision for a ticket that is issued now. A metadata recovery raises it above every revision
/// that the chunkservers have seen.
pub fn revision(tx: &Tx<'_>) -> Step<u64> {
    Ok(tx.get::<VersionRow>(&())?.unwrap_or_default().revision)
}

/// Invalidates all tickets that have been issued to a name so far.
pub(crate) fn withdraw(tx: &mut Tx<'_>, name: &str, revokes: bool) -> Step<()> {
    // Use the revision that the metadata has after this command, which is higher than that of every
    // ticket issued so far.
    let revision = revision(tx)? + 1;
    let revoked = revokes || access::is_revoked(tx, name)?;
    tx.put(&name.to_owned(), &WithdrawalRow { revision, revoked });
    recovery::skip(tx, Counter::Withdrawal, revision)
}

/// The withdrawals after the revision `known`, if there are any.
pub fn all(tx: &Tx<'_>, known: u64) -> Step<Option<mds::Withdrawals>> {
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
