//! Volumes that are mirrored to or from a peer. ADR 0050 has the design.
//!
//! ```text
//!            a policy selects it             Demote
//!   ordinary ───────────────────> primary <─────────> demoted
//!                                    ^    Promote        │
//!                                    │ Promote           │ a sync from the peer
//!   (none) ─────────────────────> secondary <──────────────┘
//!            a sync from the peer
//! ```
//!
//! Invariants:
//! - Only a primary has guests. Only the holder of its open sync writes a secondary.
//! - A secondary's head is scratch. Everybody else sees [`last_sync`].
//! - A point's snapshot exists as long as the point. Deleting it only hides it.
//! - Nothing from a peer changes a primary, or a volume that is not mirrored with that peer.

pub mod clock;
pub mod damage;
pub mod inheritance;
pub mod points;
mod refusal;
pub mod roles;
mod rows;
pub mod selection;
pub mod syncs;
pub mod templates;
pub mod verification;

pub use refusal::MirrorRefusal;
pub use rows::*;

use crate::access::SharedRow;
use crate::attach::AttachWay;
use crate::command::{Command, CommandOutcome};
use crate::peers::PeerRow;
use crate::row::{LayerRow, ParentRef, SnapshotRow, TemporaryRow, VolumeRow};
use crate::trash::TrashCommand;
use crate::{Step, Tx, namespace, snapshots, unless_refused};
use ogee_common::id::{PeerId, VolumeId, VolumeSnapshotId};
use ogee_common::owner::DiskId;
use ogee_proto::mds::MirrorSyncStats;
use serde::{Deserialize, Serialize};

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorCommand {
    /// Applies changed policies to the next page of volumes.
    Sweep,
    SetSecondary {
        peer: PeerId,
        row: SecondarySettingsRow,
    },
    /// Makes hidden snapshots the newest point of their volumes.
    AddPoint {
        point: u64,
        unix_ms: u64,
        snapshots: Vec<VolumeSnapshotId>,
    },
    /// The peer has these points, so older ones can go.
    Acknowledge {
        points: Vec<(VolumeId, u64)>,
    },
    /// The peer may read the templates of this snapshot.
    OfferTemplates {
        snapshot: VolumeSnapshotId,
    },
    Begin(Box<syncs::NewSync>),
    Note {
        holder: u64,
        offsets: Vec<(VolumeId, u64)>,
    },
    Commit {
        holder: u64,
        stats: MirrorSyncStats,
    },
    /// Deletes the snapshots of old syncs. Those that are `held` for a reader only get hidden.
    Expire {
        syncs: Vec<VolumeSnapshotId>,
        held: Vec<VolumeSnapshotId>,
    },
    /// Whether the source has ceased to offer each of these secondaries.
    SetEnded {
        volumes: Vec<(VolumeId, bool)>,
    },
    Change {
        change: roles::RoleChange,
        groups: Vec<roles::ChangedGroup>,
    },
    /// Gives up templates that nothing reads, and unfinished copies of templates.
    DropTemplates {
        unused: Vec<(VolumeSnapshotId, PeerId)>,
        unfinished: Vec<VolumeId>,
    },
    /// Records a part of the comparison of a secondary with its source.
    Verified(verification::VerifiedSlice),
    /// Records that the wall clock has stepped back.
    AdvanceClock(clock::MirrorClockRow),
    /// Deletes the inherited policies whose volumes have all failed back.
    DropObsoletePolicies,
}

pub fn run(tx: &mut Tx<'_>, command: &MirrorCommand, now_unix_ms: u64) -> Step {
    match command {
        MirrorCommand::Sweep => selection::sweep(tx)?,
        MirrorCommand::SetSecondary { peer, row } => {
            require_peer(tx, *peer)?;
            tx.put(peer, row);
        }
        MirrorCommand::AddPoint { point, unix_ms, snapshots } => {
            snapshots.iter().try_for_each(|id| points::add(tx, *id, *point, *unix_ms))?;
        }
        MirrorCommand::Acknowledge { points } => {
            points.iter().try_for_each(|(id, point)| points::acknowledge(tx, *id, *point))?;
        }
        MirrorCommand::OfferTemplates { snapshot } => templates::offer(tx, *snapshot)?,
        MirrorCommand::Begin(sync) => {
            return syncs::begin(tx, sync, now_unix_ms).map(CommandOutcome::MirrorSync);
        }
        MirrorCommand::Note { holder, offsets } => syncs::note(tx, *holder, offsets, now_unix_ms)?,
        MirrorCommand::Commit { holder, stats } => syncs::commit(tx, *holder, *stats, now_unix_ms)?,
        MirrorCommand::Expire { syncs, held } => {
            syncs.iter().try_for_each(|id| points::expire(tx, *id, held.contains(id)))?;
        }
        MirrorCommand::SetEnded { volumes } => {
            for &(id, has_ended) in volumes {
                if let Some(row) = tx.get(&id)?.filter(MirrorRow::is_secondary) {
                    put(tx, id, &MirrorRow { has_ended, ..row })?;
                }
            }
        }
        MirrorCommand::Change { change, groups } => {
            groups.iter().try_for_each(|group| roles::change(tx, change, group, now_unix_ms))?;
        }
        MirrorCommand::Verified(slice) => verification::record(tx, slice, now_unix_ms)?,
        MirrorCommand::DropObsoletePolicies => inheritance::drop_obsolete(tx)?,
        MirrorCommand::AdvanceClock(observed) => clock::advance(tx, observed)?,
        MirrorCommand::DropTemplates { unused, unfinished } => {
            for (snapshot, peer) in unused {
                if templates::is_unused(tx, *snapshot, *peer, now_unix_ms)? {
                    templates::release(tx, *snapshot, *peer)?;
                }
            }
            for id in unfinished {
                if tx.get(id)?.as_ref().is_some_and(MirrorRow::is_template) {
                    roles::discard(tx, *id)?;
                }
            }
        }
    }
    Ok(CommandOutcome::Done)
}

fn require_peer(tx: &Tx<'_>, peer: PeerId) -> Step<PeerRow> {
    Ok(tx.get(&peer)?.ok_or(MirrorRefusal::Changed)?)
}

/// A volume's mirror, which the leader has seen a moment ago.
pub fn of(tx: &Tx<'_>, id: VolumeId) -> Step<MirrorRow> {
    Ok(tx.get(&id)?.ok_or(MirrorRefusal::Changed)?)
}

/// The volume that this site mirrors with a peer under a disk id.
pub fn by_disk(tx: &Tx<'_>, peer: PeerId, disk: DiskId) -> Step<Option<(VolumeId, MirrorRow)>> {
    let Some(MirroredDiskRow(id)) = tx.get(&(peer, disk.to_string()))? else { return Ok(None) };
    Ok(Some((id, tx.expect(&id)?)))
}

/// The volumes of a group, by id, without those in the trash.
pub fn members(tx: &Tx<'_>, peer: PeerId, group: u64) -> Step<Vec<(VolumeId, MirrorRow)>> {
    let mut members = vec![];
    for ((.., id), MirrorGroupRow) in tx.under::<MirrorGroupRow>(&(peer, group))? {
        let row: MirrorRow = tx.expect(&id)?;
        if !row.is_template() && !tx.expect::<VolumeRow>(&id)?.is_deleted() {
            members.push((id, row));
        }
    }
    Ok(members)
}

/// What a user types to mean a volume.
pub fn path_of(tx: &Tx<'_>, id: VolumeId) -> Step<String> {
    namespace::selector_of(tx, id, &tx.expect(&id)?)
}

/// Writes a mirror and its indexes. Releases the points and the sync that it no longer has.
fn put(tx: &mut Tx<'_>, id: VolumeId, row: &MirrorRow) -> Step<()> {
    let old = tx.get::<MirrorRow>(&id)?;
    tx.put(&id, row);
    let Some(old) = old else {
        tx.put(&(row.peer, row.disk.to_string()), &MirroredDiskRow(id));
        tx.put(&(row.peer, row.group, id), &MirrorGroupRow);
        return Ok(());
    };
    if old.group != row.group {
        tx.delete::<MirrorGroupRow>(&(old.peer, old.group, id));
        tx.put(&(row.peer, row.group, id), &MirrorGroupRow);
    }
    if let Some(holder) = old.holder().filter(|holder| row.holder() != Some(*holder)) {
        tx.clear::<OpenSyncRow>(&holder)?;
    }
    old.points.iter().try_for_each(|point| snapshots::reap(tx, point.snapshot).map(drop))
}

/// Forgets a volume's mirror, if it has one. Its visible snapshots stay.
fn end(tx: &mut Tx<'_>, id: VolumeId) -> Step<()> {
    let Some(row) = tx.get::<MirrorRow>(&id)? else { return Ok(()) };
    tx.delete::<MirrorRow>(&id);
    tx.delete::<MirroredDiskRow>(&(row.peer, row.disk.to_string()));
    tx.delete::<MirrorGroupRow>(&(row.peer, row.group, id));
    if let Some(holder) = row.holder() {
        tx.clear::<OpenSyncRow>(&holder)?;
    }
    for ((_, snapshot), _) in tx.under::<KeptSyncRow>(&id)? {
        snapshots::reap(tx, snapshot)?;
    }
    row.points.iter().try_for_each(|point| snapshots::reap(tx, point.snapshot).map(drop))
}

/// Ends the mirror of a volume that is deleted permanently. The snapshots of its syncs go with it.
pub(crate) fn before_purge(tx: &mut Tx<'_>, id: VolumeId) -> Step<()> {
    end(tx, id)?;
    for ((_, snapshot), _) in tx.under::<KeptSyncRow>(&id)? {
        points::expire(tx, snapshot, false)?;
    }
    Ok(())
}

/// Prepares the removal of a peer. Fails with `InUse` while a policy or a mirror needs it.
pub(crate) fn release_peer(tx: &mut Tx<'_>, peer: PeerId) -> Step<()> {
    inheritance::drop_obsolete(tx)?;
    if let Some((name, _)) = tx.all::<MirrorPolicyRow>()?.into_iter().find(|(_, p)| p.peer == peer)
    {
        return Err(MirrorRefusal::PeerHasPolicy { name }.into());
    }
    for (_, MirroredDiskRow(id)) in tx.under::<MirroredDiskRow>(&peer)? {
        if of(tx, id)?.is_template() {
            roles::discard(tx, id)?;
        } else if tx.expect::<VolumeRow>(&id)?.is_deleted() {
            end(tx, id)?;
        } else {
            return Err(MirrorRefusal::PeerHasMirror { path: path_of(tx, id)? }.into());
        }
    }
    for (_, TemplateIdRow(snapshot)) in tx.under::<TemplateIdRow>(&peer)? {
        templates::release(tx, snapshot, peer)?;
    }
    Ok(tx.clear::<SecondarySettingsRow>(&peer)?)
}

pub fn role_of(tx: &Tx<'_>, id: VolumeId) -> Step<Option<MirrorRole>> {
    Ok(tx.get::<MirrorRow>(&id)?.map(|row| row.role))
}

pub fn is_secondary(tx: &Tx<'_>, id: VolumeId) -> Step<bool> {
    Ok(role_of(tx, id)? == Some(MirrorRole::Secondary))
}

/// Whether a volume is a secondary that has no content yet.
pub fn awaits_first_sync(tx: &Tx<'_>, id: VolumeId) -> Step<bool> {
    Ok(tx.get::<MirrorRow>(&id)?.is_some_and(|row| row.is_secondary() && row.points.is_empty()))
}

/// The snapshot that stands for a secondary's content; `None` for any other volume. Fails with
/// `InUse` before the first whole sync.
pub fn last_sync(tx: &Tx<'_>, id: VolumeId) -> Step<Option<(VolumeSnapshotId, SnapshotRow)>> {
    let Some(row) = tx.get(&id)?.filter(MirrorRow::is_secondary) else { return Ok(None) };
    match row.points.last() {
        Some(point) => Ok(Some((point.snapshot, tx.expect(&point.snapshot)?))),
        None => Err(MirrorRefusal::NoSync { path: path_of(tx, id)? }.into()),
    }
}

/// The wall-clock time of a secondary's data; `None` for any other volume.
pub(crate) fn secondary_as_of_unix_ms(tx: &Tx<'_>, id: VolumeId) -> Step<Option<u64>> {
    let row = tx.get(&id)?.filter(MirrorRow::is_secondary);
    let Some(last) = row.and_then(|mut row| row.points.pop()) else { return Ok(None) };
    Ok(Some(clock::of(tx)?.unix_ms(last.unix_ms)))
}

/// The size of a secondary's last whole sync. Its head may have that of a half-copied one.
pub(crate) fn visible_size(tx: &Tx<'_>, id: VolumeId) -> Step<Option<u64>> {
    let row = tx.get(&id)?.filter(MirrorRow::is_secondary);
    let Some(last) = row.and_then(|mut row| row.points.pop()) else { return Ok(None) };
    Ok(tx.get::<SnapshotRow>(&last.snapshot)?.map(|sync| sync.size_bytes))
}

/// Where a reader finds a snapshot. A backup of a secondary reads the sync itself. Otherwise each
/// would have a layer of its own, and the next one could not ask what has changed since.
pub(crate) fn read_at(tx: &Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step<ParentRef> {
    // A flatten or a move ends the alias, and the right to a shared snapshot goes by its place.
    if let Some(SyncAliasRow(sync)) = tx.get(&id)?
        && tx.expect::<LayerRow>(&row.layer)?.parent == Some(sync)
        && tx.has::<TemporaryRow>(&id)?
        && !tx.has::<SharedRow>(&id)?
    {
        return Ok(sync);
    }
    Ok(row.as_parent())
}

/// Whether a mirror needs this snapshot of `volume`.
pub fn is_pinned(tx: &Tx<'_>, volume: VolumeId, id: VolumeSnapshotId) -> Step<bool> {
    if let Some(row) = tx.get::<MirrorRow>(&volume)?
        && (row.points.iter().any(|point| point.snapshot == id)
            || tx.get::<KeptSyncRow>(&(volume, id))?.is_some_and(|sync| sync.is_held))
    {
        return Ok(true);
    }
    Ok(tx.has_under::<TemplateRow>(&id)?)
}

fn is_running_sync(tx: &Tx<'_>, row: &MirrorRow, holder: u64) -> Step<bool> {
    Ok(row.holder() == Some(holder) && tx.has::<OpenSyncRow>(&holder)?)
}

/// Fails with `Fenced` unless `holder` identifies the sync that is now writing to this secondary.
pub fn require_running_sync(tx: &Tx<'_>, id: VolumeId, holder: u64) -> Step<()> {
    match tx.get::<MirrorRow>(&id)? {
        Some(row) if is_running_sync(tx, &row, holder)? => Ok(()),
        _ => Err(MirrorRefusal::Fenced.into()),
    }
}

/// Fails with `InUse` if the volume is demoted or a secondary, unless `holder` is that of its sync.
pub fn require_writable(tx: &Tx<'_>, id: VolumeId, holder: Option<u64>) -> Step<()> {
    let Some(row) = tx.get::<MirrorRow>(&id)? else { return Ok(()) };
    let is_worker = holder.map_or(Ok(false), |holder| is_running_sync(tx, &row, holder))?;
    match row.role {
        MirrorRole::Demoted => Err(MirrorRefusal::IsDemoted { path: path_of(tx, id)? }.into()),
        MirrorRole::Secondary if !is_worker => {
            Err(MirrorRefusal::IsSecondary { path: path_of(tx, id)? }.into())
        }
        _ => Ok(()),
    }
}

/// Refuses the commands that only a primary takes.
pub(crate) fn admit(tx: &Tx<'_>, command: &Command) -> Step<()> {
    let at_path = |path: &str| match unless_refused(namespace::volume(tx, path))? {
        Some((id, _)) => require_writable(tx, id, None),
        None => Ok(()),
    };
    match command {
        Command::DeleteVolume { path, .. }
        | Command::Trash(TrashCommand::TrashVolume { path, .. })
        | Command::RenameVolume { path, .. }
        | Command::ExtendVolume { path, .. }
        | Command::SetLimits { path, .. }
        | Command::HandOverVolume { path, .. }
        | Command::SetLabels { path, snapshot: None, .. } => at_path(path),
        Command::RollbackVolumes { parts } => parts.iter().try_for_each(|part| at_path(&part.path)),
        Command::BeginMigration { volume, .. } | Command::AdoptDisk { volume, .. } => {
            require_writable(tx, *volume, None)
        }
        Command::StageContent(wanted) => require_writable(tx, wanted.volume, None),
        Command::ReplaceContent(wanted) => {
            require_writable(tx, wanted.volume, None)?;
            require_writable(tx, wanted.source, None)
        }
        Command::AttachVolume { volume, applicant, way: AttachWay::MirrorSync } => {
            require_running_sync(tx, volume.find_to_attach(tx)?.0, applicant.holder)
        }
        Command::AttachVolume { volume, applicant, .. } => {
            require_writable(tx, volume.find_to_attach(tx)?.0, Some(applicant.holder))
        }
        _ => Ok(()),
    }
}
