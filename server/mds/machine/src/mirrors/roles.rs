//! The operations of admins on mirrors: promote, demote, resync, rehearse, stop and verify.
//!
//! The leader has already checked the conditions that depend on the peer. Invariants: a volume that
//! becomes writable has exactly the content of its newest point. No guest that ran earlier, at
//! either site, can resume on it.

use crate::access::tenants;
use crate::attach::taking;
use crate::mirrors::refusal::MirrorRefusal;
use crate::mirrors::rows::{
    KeptSyncRow, MirrorRole, MirrorRow, PointHealth, Received, SecondaryHead,
};
use crate::mirrors::{clock, eligibility, ending, heads, inheritance, points, selection, store};
use crate::refusal::CommandRefusal;
use crate::snapshots::clones;
use crate::snapshots::commands::NewSnapshot;
use crate::snapshots::rows::Consistency;
use crate::tx::Tx;
use crate::volumes::lifecycle::NewVolume;
use crate::volumes::origins::LIVE;
use crate::volumes::rows::{VolumeOptionsRow, VolumeRow};
use crate::volumes::{adoption, deletion, namespace};
use crate::{Step, access, attach, mirrors, nvme, snapshots, unless_refused};
use ogee_common::id::{AttachEpoch, PoolId, VolumeId};
use ogee_common::name::{REHEARSAL_LABEL, id_text};
use ogee_common::owner::{DiskId, Origin, OwnerKind};
use ogee_common::sim;
use ogee_common::sim::InjectedBug;
use serde::{Deserialize, Serialize};

/// The attach epoch jumps by this much when a volume becomes writable. A metadata recovery can then
/// tell from the copysets' fences that the head may contain guest writes and must not be discarded.
pub const WRITABLE_EPOCH_JUMP: u64 = 1 << 34;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoleChange {
    Promote {
        accept_damage: bool,
    },
    /// With `takes`, ends a client's attach or a live migration instead of failing.
    Demote {
        takes: bool,
    },
    /// Lets the peer's content replace the volume's. The current content is first saved as the
    /// snapshot `name`. With `is_full`, and always for a secondary, the next sync copies all data.
    Resync {
        name: String,
        is_full: bool,
    },
    Rehearse {
        name: String,
        accept_damage: bool,
    },
    Stop {
        accept_damage: bool,
    },
    /// Begins a new pass of a secondary's comparison with its source.
    Verify,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedGroup {
    /// A random id, which a demotion uses for the point of the volumes' final content.
    pub point: u64,
    pub members: Vec<ChangedMirror>,
}

/// A mirror as the leader saw it. The command fails if it has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedMirror {
    pub volume: VolumeId,
    pub role: MirrorRole,
    /// The volume's newest point, if the leader's decision depends on it.
    pub point: Option<u64>,
}

pub(super) fn change(
    tx: &mut Tx<'_>,
    change: &RoleChange,
    group: &ChangedGroup,
    now_unix_ms: u64,
) -> Step<()> {
    let mut taken = vec![];
    for &ChangedMirror { volume: id, role, point } in &group.members {
        let row = mirrors::of(tx, id)?;
        if row.role != role || point.is_some_and(|point| point != row.current()) {
            return Err(MirrorRefusal::Changed.into());
        }
        match change {
            RoleChange::Promote { accept_damage } => {
                make_writable(tx, id, *accept_damage, now_unix_ms)?;
                adopt(tx, id, row.disk, now_unix_ms)?;
                assign(tx, id, &row)?;
                inheritance::inherit(tx, id, &row, now_unix_ms)?;
                store::put(tx, id, &promoted(row))?;
            }
            RoleChange::Demote { takes } => {
                end_guest(tx, id, *takes)?;
                let snapshot = points::take(tx, id, now_unix_ms)?;
                let now_ms = clock::of(tx)?.mirror_ms(now_unix_ms);
                points::add(tx, snapshot, group.point, now_ms)?;
                store::put(
                    tx,
                    id,
                    &MirrorRow { role: MirrorRole::Demoted, ..mirrors::of(tx, id)? },
                )?;
                taken.push(snapshot);
            }
            RoleChange::Resync { name, .. } if row.is_secondary() => {
                repair(tx, id, row, name, now_unix_ms)?;
            }
            RoleChange::Resync { name, is_full } => {
                let last = row.points.last().filter(|_| role == MirrorRole::Demoted);
                points::show(tx, last.ok_or(MirrorRefusal::Changed)?.snapshot, name)?;
                store::put(
                    tx,
                    id,
                    &MirrorRow { may_be_replaced: true, needs_full_copy: *is_full, ..row },
                )?;
            }
            RoleChange::Verify => {
                tx.put(&id, &MirrorRow { verification: row.verification.restarted(true), ..row });
            }
            RoleChange::Rehearse { name, accept_damage } => {
                require_sound(tx, id, *accept_damage)?;
                rehearse(tx, id, name, now_unix_ms)?;
            }
            RoleChange::Stop { .. } if role == MirrorRole::Primary && row.is_selected => {
                let path = mirrors::path_of(tx, id)?;
                let policy = eligibility::policy_for(tx, id, row.peer)?.unwrap_or(row.terms.policy);
                return Err(MirrorRefusal::IsSelected { path, policy }.into());
            }
            RoleChange::Stop { .. } if role == MirrorRole::Primary => ending::end(tx, id)?,
            RoleChange::Stop { .. } if row.points.is_empty() => discard(tx, id)?,
            RoleChange::Stop { accept_damage } => {
                make_writable(tx, id, *accept_damage, now_unix_ms)?;
                ending::end(tx, id)?;
            }
        }
    }
    points::tie(tx, &taken)
}

/// Keeps a secondary's last sync in an ordinary snapshot, which no retention deletes, and has the
/// next sync copy all data.
fn repair(tx: &mut Tx<'_>, id: VolumeId, row: MirrorRow, name: &str, now_unix_ms: u64) -> Step<()> {
    let expected = attach::expected(tx, &tx.expect(&id)?)?;
    let consistency = Consistency::Detached;
    let new = NewSnapshot { volume: id, name: Some(name), expected, consistency, now_unix_ms };
    snapshots::commands::create(tx, &new)?;
    // Discard the head of a running sync. That sync copies only changes, so it must neither commit
    // nor be resumed as if it were the full copy.
    let head = if row.holder().is_some() { SecondaryHead::Dirty } else { row.head };
    store::put(tx, id, &MirrorRow { head, needs_full_copy: true, ..row })
}

pub(super) fn promoted(row: MirrorRow) -> MirrorRow {
    MirrorRow {
        role: MirrorRole::Primary,
        generation: row.generation.saturating_add(1),
        head: SecondaryHead::Clean,
        // A promoted secondary counts as unselected until a policy of this site selects it. Only a
        // demoted volume that is promoted again keeps its selection.
        is_selected: row.is_selected && !row.is_secondary(),
        may_be_replaced: false,
        needs_full_copy: false,
        has_ended: false,
        // If this volume becomes a secondary again, it must adopt the peer's wrapped key, even if
        // it has received that key before.
        received: Received { key: None, ..row.received },
        ..row
    }
}

fn require_sound(tx: &Tx<'_>, id: VolumeId, accept_damage: bool) -> Step<()> {
    let row = mirrors::of(tx, id)?;
    let path = mirrors::path_of(tx, id)?;
    match row.points.last() {
        None => Err(MirrorRefusal::NoSync { path }.into()),
        Some(last) if last.health == PointHealth::Damaged && !accept_damage => {
            Err(MirrorRefusal::Damaged { path }.into())
        }
        Some(_) => Ok(()),
    }
}

fn make_writable(tx: &mut Tx<'_>, id: VolumeId, accept_damage: bool, now_ms: u64) -> Step<()> {
    require_sound(tx, id, accept_damage)?;
    let row = mirrors::of(tx, id)?;
    if row.head != SecondaryHead::Clean && !sim::injected(InjectedBug::PromoteHalfSync) {
        heads::reset_head(tx, id, row.points.last().map(|last| last.snapshot))?;
    }
    // Release the expired syncs that were held for readers. Normally the next sync does that, but
    // none will follow.
    for ((_, snapshot), kept) in tx.under::<KeptSyncRow>(&id)? {
        if kept.is_held {
            points::expire(tx, snapshot, false)?;
        }
    }
    let mut volume: VolumeRow = tx.expect(&id)?;
    taking::end_attach(tx, &mut volume)?;
    // Including the time keeps the two sites from using the same boot epoch.
    volume.epoch = AttachEpoch(volume.epoch.0.max(now_ms) + WRITABLE_EPOCH_JUMP);
    volume.outdate_guests();
    tx.put(&id, &volume);
    taking::fence_older(tx, &volume)
}

/// Gives a volume the disk id that it has at the other site, as after a restore.
pub(super) fn adopt(tx: &mut Tx<'_>, id: VolumeId, disk: DiskId, now_unix_ms: u64) -> Step<()> {
    if selection::disk_of(tx, id)? != disk {
        adoption::set(tx, id, LIVE, &Origin { disk, backup: 0, earlier: vec![], known_as: disk })?;
        adoption::adopt(tx, id, disk, now_unix_ms)?;
    }
    Ok(())
}

/// Assigns a promoted secondary without hosts to the hosts that it had at the source. A Kubernetes
/// claim is skipped, because CSI assigns its host.
pub(super) fn assign(tx: &mut Tx<'_>, id: VolumeId, row: &MirrorRow) -> Step<()> {
    let mut own = access::of(tx, id)?;
    let is_claim = tx.expect::<VolumeRow>(&id)?.owner.is_some_and(|it| it.kind == OwnerKind::Claim);
    if row.is_secondary() && row.is_from_peer && own.hosts.is_empty() && !is_claim {
        own.hosts.extend(row.received.hosts.iter().cloned());
        tx.put(&id, &own);
    }
    Ok(())
}

fn end_guest(tx: &mut Tx<'_>, id: VolumeId, takes: bool) -> Step<()> {
    let mut volume: VolumeRow = tx.expect(&id)?;
    if volume.is_deleted() {
        return Err(MirrorRefusal::Changed.into());
    }
    if !takes {
        nvme::refuse(tx, id)?;
        attach::refuse_during_migration(&volume)?;
        if let Some(attached) = &volume.attached {
            let path = mirrors::path_of(tx, id)?;
            return Err(MirrorRefusal::InUse { path, by: attached.holder() }.into());
        }
    }
    volume.migration = None;
    taking::end_attach(tx, &mut volume)?;
    tx.put(&id, &volume);
    Ok(())
}

/// The path of a volume's clone in the rehearsal `name`. The clone stays within the volume's
/// tenant.
pub fn rehearsal_path(tx: &Tx<'_>, id: VolumeId, name: &str) -> Step<String> {
    let path = mirrors::path_of(tx, id)?;
    if let Some(tenant) = tenants::at(tx, &path)? {
        return Ok(format!("{tenant}/{name}{}", &path[tenant.len()..]));
    }
    let clone = format!("{name}/{path}");
    if tenants::at(tx, &clone)?.is_some() {
        let why = "is a tenant; give the rehearsal another name";
        return Err(CommandRefusal::denied(&name, why).into());
    }
    Ok(clone)
}

fn rehearse(tx: &mut Tx<'_>, id: VolumeId, name: &str, now_unix_ms: u64) -> Step<()> {
    let (snapshot, _) = mirrors::last_sync(tx, id)?.ok_or(MirrorRefusal::Changed)?;
    let path = rehearsal_path(tx, id, name)?;
    if unless_refused(namespace::volume(tx, &path))?.is_some() {
        return Err(MirrorRefusal::RehearsalTaken { path }.into());
    }
    let new = NewVolume {
        path: &path,
        create_parents: true,
        size_bytes: 0,
        pool: PoolId(0),
        labels: [(REHEARSAL_LABEL.to_owned(), name.to_owned())].into(),
        now_unix_ms,
        options: VolumeOptionsRow::default(),
    };
    clones::clone_volume(tx, snapshot, new, None).map(drop)
}

/// Purges a mirror volume that has no complete sync, or that only carried a template. This also
/// ends its mirror.
pub(super) fn discard(tx: &mut Tx<'_>, id: VolumeId) -> Step<()> {
    deletion::delete(tx, &id_text(id.0), true, None).map(drop)
}
