//! Lets a policy follow its volumes to the other site.
//!
//! After a failover, admins keep creating volumes in the same folders, for example a second disk
//! for a VM. Those must be mirrored too, or a failback would leave them behind. So a promotion
//! gives this site a policy with the source's filter, named `POLICY.from-PEER`.
//!
//! Invariants: the filter comes from the peer, which may be hostile, so the filter never selects a
//! volume that existed before the promotion. An inherited policy mirrors only while some volume of
//! the original policy is primary or demoted here.

use crate::mirrors::eligibility;
use crate::mirrors::rows::{
    MirrorPolicyRow, MirrorRow, MirrorTerms, MirroredDiskRow, SecondarySettingsRow,
};
use crate::mirrors::selection::POLICIES_MAX;
use crate::policies::rows::PolicyNameRow;
use crate::row::Counter;
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::{Step, mirrors, policies};
use ogee_common::id::VolumeId;
use ogee_proto::mds::{MirrorSpec, PolicySpec, VolumeFilter};

/// The most folders in the filter of a policy.
pub const FOLDERS_MAX: usize = 64;

/// Creates or extends the inherited policy for a secondary that is being promoted.
pub(super) fn inherit(
    tx: &mut Tx<'_>,
    id: VolumeId,
    row: &MirrorRow,
    now_unix_ms: u64,
) -> Step<()> {
    let Some(filter) = row.terms.selected_by.clone().filter(|_| row.is_secondary()) else {
        return Ok(());
    };
    if row.has_ended || eligibility::is_selected_for(tx, id, row.peer)? {
        return Ok(());
    }
    let folder = tx.get::<SecondarySettingsRow>(&row.peer)?.unwrap_or_default().folder;
    let filter = if row.is_from_peer { below(&folder, filter) } else { filter };
    let peer = mirrors::require_peer(tx, row.peer)?.name;
    let name = format!("{:.100}.from-{peer:.100}", row.terms.policy);
    let has_room = tx.all::<MirrorPolicyRow>()?.len() < POLICIES_MAX as usize;
    let mut policy = match tx.get::<MirrorPolicyRow>(&name)? {
        Some(known) if known.peer == row.peer && known.inherited_after.is_some() => known,
        None if has_room && !tx.has::<PolicyNameRow>(&name)? => MirrorPolicyRow {
            peer: row.peer,
            filter: Some(filter.clone()),
            volumes: vec![],
            terms: MirrorTerms { selected_by: None, ..row.terms.clone() },
            inherited_after: Some(VolumeId(tx.last_id(Counter::Volume)?)),
        },
        // The name is taken or there are too many policies, which must not make the failover fail.
        // `ogee status` reports any disks of mirrored VMs that are left without a mirror.
        _ => return Ok(()),
    };
    if let Some(own) = policy.filter.as_mut().filter(|own| !own.folders.is_empty()) {
        for folder in filter.folders {
            if own.folders.len() < FOLDERS_MAX && !own.folders.contains(&folder) {
                own.folders.push(folder);
            }
        }
    }
    // Existing volumes need not be checked against the policy, because it selects only volumes that
    // are created from now on.
    tx.put(&name, &policy);
    let MirrorTerms { interval_seconds, together, flatten_clones, .. } = policy.terms;
    let spec = PolicySpec {
        name,
        filter: policy.filter,
        together,
        mirror: Some(MirrorSpec { peer, interval_seconds, flatten_clones }),
        zone: "UTC".to_owned(),
        ..PolicySpec::default()
    };
    policies::commands::put_inherited(tx, spec, now_unix_ms)
}

/// Translates the source's filter for a site that puts the peer's volumes below `folder`.
fn below(folder: &str, filter: VolumeFilter) -> VolumeFilter {
    if folder.is_empty() {
        return filter;
    }
    let top = filter.folders.first().or(Some(&filter.tenant).filter(|name| !name.is_empty()));
    let folders = vec![top.map_or(folder.to_owned(), |top| format!("{folder}/{top}"))];
    VolumeFilter { folders, tenant: String::new(), ..filter }
}

/// Whether a policy is inherited, and all its volumes have failed back or are no longer mirrored.
pub fn is_obsolete(tx: &Tx<'_>, policy: &MirrorPolicyRow) -> Step<bool> {
    if policy.inherited_after.is_none() {
        return Ok(false);
    }
    for (_, MirroredDiskRow(id)) in tx.under::<MirroredDiskRow>(&policy.peer)? {
        let row = mirrors::of(tx, id)?;
        if !row.is_secondary()
            && row.terms.policy == policy.terms.policy
            && !tx.expect::<VolumeRow>(&id)?.is_deleted()
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Deletes the inherited policies that are obsolete. If an admin has added snapshots or backups to
/// such a policy, it is kept and only stops mirroring.
pub(super) fn drop_obsolete(tx: &mut Tx<'_>) -> Step<()> {
    for (name, policy) in tx.all::<MirrorPolicyRow>()? {
        if is_obsolete(tx, &policy)? {
            policies::commands::end_mirror(tx, &name)?;
        }
    }
    Ok(())
}
