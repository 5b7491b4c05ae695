//! Invitations to join the cluster, and the record of who invited each member.
//!
//! Invariants: an invitation yields a certificate for only one key. It is valid only while it has a
//! row here, so a loss of the metadata invalidates it; only the tokens of `ogee setup` need no row.
//! The command that revokes a name also cancels its invitations.

use crate::access::rows::{InvitationRow, InvitersRow, LIFE_MS, MemberRow, UsedInvitationRow};
use crate::access::{host_groups, membership, rows};
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::tx::Tx;
use crate::{Step, access, recovery};
use ogee_proto::access::{Invitation, Principal};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How long a used invitation is remembered. That is far longer than the hour for which it is
/// valid, because the nodes' clocks may differ.
const KEPT_MS: u64 = 7 * 24 * 3_600_000;

/// The invitation that a joining principal presents. All fields but `public_key` are from the
/// invitation's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShownInvitation {
    pub id: String,
    pub principal: Principal,
    pub expires_unix_ms: u64,
    /// The joining principal's own key.
    pub public_key: Vec<u8>,
}

/// Records an invitation, and adds its host to the invitation's groups. Fails with `Denied` if the
/// inviting admin has been revoked since the call was checked.
pub(crate) fn add(tx: &mut Tx<'_>, id: &String, row: &InvitationRow, now_unix_ms: u64) -> Step<()> {
    if access::is_revoked(tx, &row.by)? {
        return Err(CommandRefusal::denied(&row.by, "is revoked").into());
    }
    // Leave the groups that the host was already in out of the row, so that cancelling the
    // invitation does not remove it from them. The host may already be running, with a certificate
    // that was made by hand.
    let mut settled = host_groups::groups_of(tx, &row.principal.name)?;
    for (old, known) in tx.all::<InvitationRow>()? {
        if known.principal == row.principal {
            settled.retain(|group| !known.groups.contains(group));
        }
        if known.expires_unix_ms.saturating_add(LIFE_MS) < now_unix_ms {
            tx.delete::<InvitationRow>(&old);
        }
    }
    for group in &row.groups {
        membership::change(tx, group, std::slice::from_ref(&row.principal.name), &[])?;
    }
    let mut row = row.clone();
    row.groups.retain(|group| !settled.contains(group));
    tx.put(id, &row);
    Ok(())
}

/// Marks an invitation as used. A retry with the same public key succeeds. Fails with `Denied`.
pub(crate) fn redeem(tx: &mut Tx<'_>, shown: &ShownInvitation, now_unix_ms: u64) -> Step<()> {
    let refuse = |what: &str| {
        let why = format!("{what}; create a new one: ogee access invite ROLE");
        Err(CommandRefusal::denied(&"this token", &why).into())
    };
    if let Some(used) = tx.get::<UsedInvitationRow>(&shown.id)? {
        return if used.public_key == shown.public_key {
            Ok(())
        } else {
            refuse("was used already")
        };
    }
    if let Some(open) = tx.get::<InvitationRow>(&shown.id)? {
        tx.delete::<InvitationRow>(&shown.id);
        let member = open.principal.to_string();
        let mut inviters: InvitersRow = tx.get(&member)?.unwrap_or_default();
        inviters.0.insert(open.by);
        tx.put(&member, &inviters);
    } else if shown.principal != Invitation::of_setup()
        || shown.expires_unix_ms <= tx.last_id(Counter::SetupTokensVoid)?
    {
        return refuse("was cancelled");
    }
    for (old, row) in tx.all::<UsedInvitationRow>()? {
        if row.used_unix_ms.saturating_add(KEPT_MS) < now_unix_ms {
            tx.delete::<UsedInvitationRow>(&old);
        }
    }
    let public_key = shown.public_key.clone();
    tx.put(&shown.id, &UsedInvitationRow { public_key, used_unix_ms: now_unix_ms });
    Ok(())
}

/// If this member is a new node of a CSI controller, records that as its inviter. Fails with
/// `Denied` if the controller was revoked since the call was checked.
pub(crate) fn note_enrollment(tx: &mut Tx<'_>, member: &String) -> Step<()> {
    let who = member.parse::<Principal>().ok();
    if let Some((controller, _)) = who.as_ref().and_then(Principal::enrollment)
        && !tx.has::<InvitersRow>(member)?
    {
        if access::is_revoked(tx, controller)? {
            return Err(CommandRefusal::denied(&controller, "is revoked").into());
        }
        tx.put(member, &InvitersRow([controller.to_owned()].into()));
    }
    Ok(())
}

/// Cancels one invitation, or all. Fails with `NotFound`.
pub(crate) fn cancel(tx: &mut Tx<'_>, id: Option<&String>, now_unix_ms: u64) -> Step<()> {
    let Some(id) = id else {
        recovery::skip(tx, Counter::SetupTokensVoid, rows::expiry_unix_ms(now_unix_ms))?;
        return cancel_if(tx, |_, _| true);
    };
    tx.get::<InvitationRow>(id)?.ok_or_else(|| CommandRefusal::NoSuchInvitation(id.clone()))?;
    cancel_if(tx, |known, _| known == id)
}

/// Cancels the invitations that pass `test`. A host that has never joined is also removed from the
/// groups that they added it to.
pub(crate) fn cancel_if(tx: &mut Tx<'_>, test: impl Fn(&str, &InvitationRow) -> bool) -> Step<()> {
    let (cancelled, open): (Vec<_>, Vec<_>) =
        tx.all::<InvitationRow>()?.into_iter().partition(|(id, row)| test(id, row));
    for (id, InvitationRow { principal, mut groups, .. }) in cancelled {
        tx.delete::<InvitationRow>(&id);
        if tx.has::<MemberRow>(&principal.to_string())? {
            continue;
        }
        for (_, other) in open.iter().filter(|(_, other)| other.principal == principal) {
            groups.retain(|group| !other.groups.contains(group));
        }
        for group in groups {
            membership::leave(tx, &group, &principal.name)?;
        }
    }
    Ok(())
}

/// The principals that have joined by the invitations of `name`, transitively. The search does not
/// continue through the `spared` names.
pub fn invited_by(tx: &Tx<'_>, name: &str, spared: &BTreeSet<String>) -> Step<Vec<Principal>> {
    let mut others = tx.all::<InvitersRow>()?;
    let mut inviters = vec![name.to_owned()];
    let mut found = vec![];
    while let Some(inviter) = inviters.pop() {
        let invited = others.extract_if(.., |(_, row)| row.0.contains(&inviter));
        for who in invited.filter_map(|(who, _)| who.parse::<Principal>().ok()) {
            if !spared.contains(&who.name) {
                inviters.push(who.name.clone());
            }
            found.push(who);
        }
    }
    Ok(found)
}
