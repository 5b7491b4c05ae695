//! Policies, and each volume's last good backup. [`runs`] creates the policies' tasks, and
//! [`crate::mirrors::selection`] their mirrors.
//!
//! Invariants: creating a policy never replaces another one, and an update fails if the policy has
//! changed since the caller read it. A policy named `TENANT/NAME` refers only to that tenant's
//! volumes, cannot move to another tenant, and is deleted with its tenant. The MDS service has
//! already done all validation that needs no rows.

pub mod commands;
pub mod rows;
pub mod runs;

use crate::Step;
use crate::policies::rows::{PolicyNameRow, PolicyRow};
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use ogee_common::id::PolicyId;
use ogee_common::name::{id_text, parse_id};

/// The policy with a name, or with an `id:N`. Fails with `NotFound`.
pub fn find(tx: &Tx<'_>, name: &str) -> Step<(PolicyId, PolicyRow)> {
    let missing = || CommandRefusal::NoSuchPolicy { name: name.to_owned() };
    let id = match parse_id(name) {
        Some(id) => PolicyId(id),
        None => tx.get::<PolicyNameRow>(&name.to_owned())?.ok_or_else(missing)?.0,
    };
    Ok((id, tx.get(&id)?.ok_or_else(missing)?))
}

/// A tenant's own policies.
pub fn of_tenant(tx: &Tx<'_>, tenant: &str) -> Step<Vec<PolicyId>> {
    let named = tx.under::<PolicyNameRow>(&format!("{tenant}/"))?;
    Ok(named.into_iter().map(|(_, PolicyNameRow(id))| id).collect())
}

fn at_revision(tx: &Tx<'_>, policy: PolicyId, revision: u64) -> Step<PolicyRow> {
    let (_, row) = find(tx, &id_text(policy.0))?;
    if row.revision == revision { Ok(row) } else { Err(CommandRefusal::PolicyChanged.into()) }
}
