//! Decides which volumes the policies mirror, and which volumes are synced together as a group.
//!
//! Invariant: the command that renames, labels or attaches a volume also updates its mirror, so a
//! peer loses access as soon as the volume is no longer selected. When a policy changes, a *sweep*
//! applies it to all volumes, one page per command. No peer is served until the sweep has finished.

use crate::access::rows::TenantRow;
use crate::access::{peers, tenants};
use crate::mirrors::eligibility::Policies;
use crate::mirrors::refusal::MirrorRefusal;
use crate::mirrors::rows::{MirrorPolicyRow, MirrorRole, MirrorRow, MirrorSweepRow, MirrorTerms};
use crate::mirrors::{eligibility, ending, store};
use crate::snapshots::rows::{LayerSnapshotRow, SnapshotRow};
use crate::tx::Tx;
use crate::volumes::origins::LIVE;
use crate::volumes::rows::{OriginRow, VolumeRow};
use crate::volumes::{namespace, origins};
use crate::{Step, cluster, layers, mirrors, vms};
use ogee_common::id::VolumeId;
use ogee_common::name::{Labels, REHEARSAL_LABEL, is_staging};
use ogee_common::owner::{DiskId, OwnerKind};
use ogee_proto::mds::{PolicySpec, VolumeFilter};
use ogee_proto::policy::is_below;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;

/// The maximum number of policies that mirror. There is a limit because each new volume is matched
/// against all of them.
pub(super) const POLICIES_MAX: u32 = 256;
const VOLUMES_AT_ONCE: usize = 256;

/// Updates the [`MirrorPolicyRow`] of a policy that is created, changed or deleted. `old` is the
/// name that it had, and `new` is what it has become.
pub(crate) fn follow_policy(
    tx: &mut Tx<'_>,
    old: Option<&String>,
    new: Option<&PolicySpec>,
) -> Step<()> {
    let before = old.map(|name| tx.get::<MirrorPolicyRow>(name)).transpose()?.flatten();
    let after = new.map(|spec| row_for(tx, spec, before.as_ref())).transpose()?.flatten();
    if before == after && (before.is_none() || old == new.map(|spec| &spec.name)) {
        return Ok(());
    }
    if let Some(name) = old {
        tx.clear::<MirrorPolicyRow>(name)?;
    }
    if let Some((spec, row)) = new.zip(after) {
        if tx.all::<MirrorPolicyRow>()?.len() >= POLICIES_MAX as usize {
            let what = "policies that mirror".to_owned();
            return Err(MirrorRefusal::TooMany { what, max: POLICIES_MAX }.into());
        }
        tx.put(&spec.name, &row);
    }
    begin_sweep(tx)
}

/// The row for a policy, or `None` if it mirrors nothing. `old` is the row that it replaces.
pub fn row_for(
    tx: &Tx<'_>,
    spec: &PolicySpec,
    old: Option<&MirrorPolicyRow>,
) -> Step<Option<MirrorPolicyRow>> {
    let Some(mirror) = &spec.mirror else { return Ok(None) };
    let (peer, _) = peers::by_name(tx, &mirror.peer)?;
    if old.is_some_and(|old| old.peer != peer) {
        return Err(MirrorRefusal::PolicyChangesPeer.into());
    }
    // An edit must not make an inherited policy select older volumes, or split its group.
    let inherited = old.filter(|old| old.inherited_after.is_some());
    Ok(Some(MirrorPolicyRow {
        peer,
        filter: spec.filter.clone(),
        volumes: spec.volumes.iter().copied().map(VolumeId).collect(),
        terms: MirrorTerms {
            policy: inherited.map_or(&spec.name, |old| &old.terms.policy).clone(),
            interval_seconds: mirror.interval_seconds,
            together: spec.together,
            flatten_clones: mirror.flatten_clones,
            selected_by: None,
        },
        inherited_after: inherited.and_then(|old| old.inherited_after),
    }))
}

fn begin_sweep(tx: &mut Tx<'_>) -> Step<()> {
    tx.put(&(), &MirrorSweepRow(VolumeId(0)));
    sweep(tx)
}

pub(super) fn sweep(tx: &mut Tx<'_>) -> Step<()> {
    let Some(MirrorSweepRow(after)) = tx.get(&())? else { return Ok(()) };
    let page = tx.scan::<VolumeRow>(&(), Some(&after), VOLUMES_AT_ONCE)?;
    match page.get(VOLUMES_AT_ONCE - 1) {
        Some((last, _)) => tx.put(&(), &MirrorSweepRow(*last)),
        None => tx.delete::<MirrorSweepRow>(&()),
    }
    let policies = tx.all()?;
    page.iter().try_for_each(|(id, _)| select(tx, &policies, *id))
}

/// Applies the policies to the volumes that a command has changed.
pub(crate) fn follow(tx: &mut Tx<'_>) -> Step<()> {
    let before = tx.before();
    for tenant in Vec::from_iter(tx.changed_keys::<TenantRow>()) {
        // A VM's group is derived from its tenant's name, so a new tenant can change the groups.
        if !before.has::<TenantRow>(&tenant)? && tx.has_under::<MirrorRow>(&())? {
            begin_sweep(tx)?;
        }
    }
    let mut changed: BTreeSet<_> = tx.changed_keys::<OriginRow>().map(|(id, _)| id).collect();
    let what_counts = |row: VolumeRow| (row.directory, row.name, row.labels, row.owner);
    for id in tx.changed_keys::<VolumeRow>() {
        if before.get(&id)?.map(what_counts) != tx.get(&id)?.map(what_counts) {
            changed.insert(id);
        }
    }
    for id in tx.changed_keys::<MirrorRow>() {
        if mirrors::role_of(&before, id)? != mirrors::role_of(tx, id)? {
            changed.insert(id);
        }
    }
    // A state volume is selected together with the first disk of its VM, or of its former VM.
    for id in changed.clone() {
        for row in [before.get::<VolumeRow>(&id)?, tx.get(&id)?].into_iter().flatten() {
            changed.extend(vms::state_volume(tx, &row)?);
        }
    }
    let policies = if changed.is_empty() { vec![] } else { tx.all()? };
    changed.into_iter().try_for_each(|id| select(tx, &policies, id))
}

/// The id by which guests know a volume.
pub fn disk_of(tx: &Tx<'_>, volume: VolumeId) -> Step<DiskId> {
    let native = DiskId { cluster: cluster::id(tx)?, volume, snapshot: None };
    Ok(origins::adopted(tx, volume, LIVE)?.unwrap_or(native))
}

impl MirrorPolicyRow {
    /// Whether the policy selects the volume with this id, path and labels.
    pub fn selects(&self, id: VolumeId, path: &str, labels: &Labels) -> bool {
        let is_temporary = is_staging(path) || labels.contains_key(REHEARSAL_LABEL);
        let passes = self.passed_filter(path, labels).is_some() && Some(id) > self.inherited_after;
        !is_temporary && (passes || self.volumes.contains(&id))
    }

    fn passed_filter(&self, path: &str, labels: &Labels) -> Option<&VolumeFilter> {
        self.filter.as_ref().filter(|filter| filter.selects(path, labels))
    }

    /// The terms for one volume that the policy selects.
    fn terms_for(&self, path: &str, labels: &Labels) -> MirrorTerms {
        let selected_by = self.passed_filter(path, labels).map(|filter| {
            let folder = filter.folders.iter().find(|folder| is_below(path, folder));
            VolumeFilter { folders: Vec::from_iter(folder.cloned()), ..filter.clone() }
        });
        MirrorTerms { selected_by, ..self.terms.clone() }
    }
}

/// Refuses a policy that selects a volume but could not mirror it as the admin expects: the volume
/// is mirrored with another peer, or is a clone whose parent may not be sent. `old` is the policy
/// being replaced. Checks one page of volumes, and returns the cursor of the next page.
pub fn check_volumes(
    tx: &Tx<'_>,
    policy: &MirrorPolicyRow,
    old: Option<&MirrorPolicyRow>,
    after: VolumeId,
) -> Step<Option<VolumeId>> {
    let page = tx.scan::<VolumeRow>(&(), Some(&after), VOLUMES_AT_ONCE)?;
    for (id, volume) in page.iter().filter(|(_, volume)| !volume.is_deleted()) {
        let path = namespace::path_of(tx, volume)?;
        let selects = |policy: &MirrorPolicyRow| policy.selects(*id, &path, &volume.labels);
        match tx.get::<MirrorRow>(id)? {
            _ if !selects(policy) => {}
            None if !policy.terms.flatten_clones => check_parent(tx, policy, volume, path)?,
            // This volume was promoted here. Its mirror with the other peer does not depend on any
            // policy, so the new policy would never get to mirror it.
            Some(row)
                if row.role == MirrorRole::Primary
                    && !row.is_selected
                    && row.peer != policy.peer
                    && !old.is_some_and(selects) =>
            {
                let peer = mirrors::require_peer(tx, row.peer)?.name;
                return Err(MirrorRefusal::HasOtherPeer { path, peer }.into());
            }
            _ => {}
        }
    }
    Ok(page.get(VOLUMES_AT_ONCE - 1).map(|(last, _)| *last))
}

/// Refuses a clone whose parent the peer may not read. Such a clone would be sent as a full copy,
/// which the admin must ask for with `--flatten-clones`.
fn check_parent(
    tx: &Tx<'_>,
    policy: &MirrorPolicyRow,
    clone: &VolumeRow,
    path: String,
) -> Step<()> {
    let Some(at) = layers::cloned_from(tx, clone.layer)? else { return Ok(()) };
    let LayerSnapshotRow(snapshot) = tx.expect(&(at.layer, at.seq))?;
    let parent_id = tx.expect::<SnapshotRow>(&snapshot)?.volume;
    // Do not refuse if the parent's volume is deleted, because the admin could not add it to the
    // policy.
    let row = tx.get::<VolumeRow>(&parent_id)?.filter(|row| !row.is_deleted());
    let Some(row) = row else { return Ok(()) };
    let parent = namespace::path_of(tx, &row)?;
    if !policy.selects(parent_id, &parent, &row.labels)
        && !eligibility::may_travel(tx, snapshot, policy.peer)?
    {
        return Err(MirrorRefusal::ParentNotSelected { path, parent }.into());
    }
    Ok(())
}

/// Returns a function that tells whether a policy selects a volume. A policy that selects a VM's
/// first disk also selects its state volume.
pub fn selector(
    tx: &Tx<'_>,
    id: VolumeId,
    path: &str,
    volume: &VolumeRow,
) -> Step<impl Fn(&MirrorPolicyRow) -> bool + use<>> {
    let mut candidates = vec![(id, path.to_owned(), volume.labels.clone())];
    if let Some((id, row)) = vms::first_disk(tx, volume)? {
        candidates.push((id, namespace::path_of(tx, &row)?, row.labels));
    }
    Ok(move |policy: &MirrorPolicyRow| {
        candidates.iter().any(|(id, path, labels)| policy.selects(*id, path, labels))
    })
}

/// Starts, updates or ends the mirror of a volume according to the policies. A volume in the trash
/// keeps its points, so that it needs no full copy if it is undeleted.
fn select(tx: &mut Tx<'_>, policies: &Policies, id: VolumeId) -> Step<()> {
    let known = tx.get::<MirrorRow>(&id)?;
    if known.as_ref().map_or(policies.is_empty(), |row| row.role != MirrorRole::Primary) {
        return Ok(());
    }
    let Some(volume) = tx.get::<VolumeRow>(&id)? else { return ending::end(tx, id) };
    let is_deleted = volume.is_deleted();
    let path = if is_deleted { volume.name.clone() } else { namespace::path_of(tx, &volume)? };
    let disk = disk_of(tx, id)?;
    let selects = selector(tx, id, &path, &volume)?;
    let matching: Vec<_> = policies.iter().map(|(_, row)| row).filter(|row| selects(row)).collect();
    let policy_for =
        |peer| matching.iter().filter(|p| p.peer == peer).min_by_key(|p| p.terms.interval_seconds);
    let stays =
        |row: &MirrorRow| row.disk == disk && (!row.is_selected || policy_for(row.peer).is_some());
    let mut row = match known.clone().filter(stays) {
        Some(row) => row,
        None => {
            ending::end(tx, id)?;
            match matching.first() {
                Some(policy)
                    if !is_deleted && mirrors::by_disk(tx, policy.peer, disk)?.is_none() =>
                {
                    MirrorRow::new(policy.peer, disk, MirrorRole::Primary)
                }
                _ => return Ok(()),
            }
        }
    };
    if let Some(policy) = policy_for(row.peer) {
        row.is_selected = true;
        row.terms = policy.terms_for(&path, &volume.labels);
    }
    row.group = group_of(tx, &volume, disk, &row.terms)?;
    if known.as_ref() == Some(&row) { Ok(()) } else { store::put(tx, id, &row) }
}

/// Computes the id of the group with which a volume is synced. A tenant can name any VM as its
/// volume's owner, so the key includes the tenant's name and the hash is collision resistant.
/// Otherwise a tenant could put its volume into another tenant's group.
fn group_of(tx: &Tx<'_>, volume: &VolumeRow, disk: DiskId, terms: &MirrorTerms) -> Step<u64> {
    let key = match volume.owner.as_ref().filter(|owner| owner.kind == OwnerKind::Vm) {
        _ if terms.together => format!("policy {}", terms.policy),
        Some(vm) => format!("vm {}/{}", tenants::of(tx, volume)?.unwrap_or_default(), vm.id),
        None => format!("disk {disk}"),
    };
    let hash = Sha256::digest(key);
    Ok(u64::from_be_bytes(std::array::from_fn(|at| hash[at])))
}
