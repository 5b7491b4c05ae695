//! The trash keeps deleted volumes and snapshots recoverable for a while. It also keeps a volume's
//! contents from before a rollback.
//!
//! ```text
//!              Trash*                       Purge* by hand, Evict by itself
//!   (seen) ──────────────> in the trash ──────────────────────────────────────> deleted permanently
//!      ^                        │
//!      └────── Recover* ────────┘
//! ```
//!
//! A volume in the trash has no name, so it cannot be looked up, read or attached. A snapshot in
//! the trash is hidden.
//!
//! Invariants: moving an item to the trash fails with the same errors as deleting it. A purge never
//! fails: data that clones still read stays hidden until the last of them is gone. Everything that
//! keeps data for the trash has a row here, so it is eventually purged.
//!
//! **No wall clock decides when an item expires**, because a wrong clock would purge data early.
//! Expiry uses the *trash clock*, a counter in the metadata. The leader advances it with a tick, by
//! the monotonic time for which it has seen the current value. A tick names the value that it
//! starts from, so no time is counted twice. Only the first tick after a deletion can include time
//! from before it, and [`Retention::has_expired`] allows for that.

use crate::cluster::events;
use crate::cluster::events::RecordedDeletion;
use crate::layers::gc;
use crate::layers::rows::{ChildRow, LayerRow};
use crate::outcome::CommandOutcome;
use crate::refusal::{CommandRefusal, SNAPSHOTS_PER_VOLUME_MAX};
use crate::row::Counter;
use crate::snapshots::commands::NewSnapshot;
use crate::snapshots::rows::{Consistency, SnapshotNameRow, SnapshotRow};
use crate::tx::Tx;
use crate::volumes::rows::{
    DeletedSnapshotRow, DeletedVolumeRow, DeletedWhy, Retention, TrashClockRow, TrashTimeRow,
    VolumeRow,
};
use crate::volumes::{TICK_MS_MAX, deletion, encryption, info, lifecycle, namespace};
use crate::{Step, attach, snapshots, unless_refused, volumes};
use ogee_common::id::{ChunkserverId, VolumeId, VolumeSnapshotId};
use ogee_proto::mds::DeletionKind;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An item in the trash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TrashEntry {
    Volume(VolumeId),
    Snapshot(VolumeSnapshotId),
}

/// Items by their [`Retention::order`]. An item that is recovered and deleted again gets a new
/// order number, so that an outdated eviction does not match it.
pub type TrashItems = BTreeMap<u64, TrashEntry>;

impl TrashEntry {
    /// Its retention and its volume, if it is in the trash.
    pub fn find(self, tx: &Tx<'_>) -> Step<Option<(Retention, VolumeId)>> {
        Ok(match self {
            Self::Volume(id) => tx.get::<DeletedVolumeRow>(&id)?.map(|row| (row.retention, id)),
            Self::Snapshot(id) => match tx.get::<DeletedSnapshotRow>(&id)? {
                Some(row) => Some((row.retention, tx.expect::<SnapshotRow>(&id)?.volume)),
                None => None,
            },
        })
    }

    fn describe(self, tx: &Tx<'_>, volume: VolumeId) -> Step<String> {
        let row: VolumeRow = tx.expect(&volume)?;
        let path = if row.is_deleted() { row.name } else { namespace::path_of(tx, &row)? };
        Ok(match self {
            Self::Volume(id) => format!("volume {path} (id {})", id.0),
            Self::Snapshot(id) => {
                let name = tx.expect::<DeletedSnapshotRow>(&id)?.name;
                format!("snapshot {path}@{name} (id {})", id.0)
            }
        })
    }
}

/// Commands on the trash. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrashCommand {
    /// Moves a volume to the trash; with `takes`, even if attached. Deletes an empty folder.
    TrashVolume { path: String, takes: bool, keep_ms: u64 },
    /// Moves a snapshot to the trash.
    TrashSnapshot { path: String, name: String, keep_ms: u64 },
    /// Recovers a volume to `path`, or to its old path if that is empty.
    RecoverVolume { volume: VolumeId, path: String },
    /// Recovers a snapshot as `name`, or under its old name if that is empty.
    RecoverSnapshot { snapshot: VolumeSnapshotId, name: String },
    /// Deletes a volume permanently.
    PurgeVolume { volume: VolumeId },
    /// Deletes a snapshot permanently.
    PurgeSnapshot { snapshot: VolumeSnapshotId },
    /// Sets this volume's retention for future deletions; `None` for the cluster's default.
    SetTime { path: String, hours: Option<u32> },
    /// Advances the trash clock, if it still shows `from_ms`.
    Tick { from_ms: u64, by_ms: u64 },
    /// Purges items automatically, and records that as events. Either their retention has expired,
    /// or they make room on `full_disk`. Does nothing at all if any item no longer qualifies.
    Evict { items: TrashItems, full_disk: Option<ChunkserverId> },
}

/// Carries out a command.
///
/// # Errors
/// The same as for immediate deletion, and also `NotFound` and `AlreadyExists`.
pub fn run(tx: &mut Tx<'_>, command: &TrashCommand, now_unix_ms: u64) -> Step {
    match command {
        TrashCommand::TrashVolume { path, takes, keep_ms } => {
            let time = time_in_trash(tx, path, now_unix_ms, *keep_ms)?;
            deletion::delete(tx, path, *takes, Some(time))
        }
        TrashCommand::TrashSnapshot { path, name, keep_ms } => {
            let time = time_in_trash(tx, path, now_unix_ms, *keep_ms)?;
            trash_snapshot(tx, (path, name), time)
        }
        TrashCommand::RecoverVolume { volume, path } => recover_volume(tx, *volume, path),
        TrashCommand::RecoverSnapshot { snapshot, name } => recover_snapshot(tx, *snapshot, name),
        TrashCommand::PurgeVolume { volume } => purge_volume(tx, *volume),
        TrashCommand::PurgeSnapshot { snapshot } => purge_snapshot(tx, *snapshot),
        TrashCommand::Evict { items, full_disk } => evict(tx, items, *full_disk, now_unix_ms),
        &TrashCommand::Tick { from_ms, by_ms } => {
            if volumes::trash_clock_ms(tx)? == from_ms {
                tx.put(&(), &TrashClockRow(from_ms + by_ms.min(TICK_MS_MAX)));
                encryption::expire(tx)?;
            }
            Ok(CommandOutcome::Done)
        }
        TrashCommand::SetTime { path, hours } => {
            let (id, _) = namespace::volume(tx, path)?;
            match *hours {
                Some(hours) => tx.put(&id, &TrashTimeRow { hours }),
                None => tx.delete::<TrashTimeRow>(&id),
            }
            info::volume_now(tx, id)
        }
    }
}

impl Retention {
    /// The milliseconds of retention left when the trash clock shows `clock_ms`, accurate to one
    /// tick.
    pub const fn left_ms(&self, clock_ms: u64) -> u64 {
        self.keep_ms.saturating_sub(clock_ms.saturating_sub(self.since_ms))
    }

    /// Whether the item has certainly been in the trash for its whole retention. It waits for one
    /// extra tick, because the first tick may include time from before the deletion.
    pub const fn has_expired(&self, clock_ms: u64) -> bool {
        self.left_ms(clock_ms.saturating_sub(TICK_MS_MAX)) == 0
    }
}

/// Computes the retention for an item of the volume at `path` that enters the trash now. The
/// volume's own trash time overrides `keep_ms`, because the leader may have looked that value up
/// while the path still named another volume.
fn time_in_trash(tx: &mut Tx<'_>, path: &str, now_unix_ms: u64, keep_ms: u64) -> Step<Retention> {
    // Ignore a bad path here, because the command itself reports it.
    let hours = match unless_refused(namespace::volume_even_if_deleted(tx, path))? {
        Some((id, _)) => hours_of(tx, id)?,
        None => None,
    };
    Ok(Retention {
        order: tx.next_id(Counter::Trashed)?,
        deleted_unix_ms: now_unix_ms,
        since_ms: volumes::trash_clock_ms(tx)?,
        keep_ms: hours.map_or(keep_ms, |hours| u64::from(hours) * 3_600_000),
    })
}

/// The volume's own retention in hours, if one is set.
pub fn hours_of(tx: &Tx<'_>, volume: VolumeId) -> Step<Option<u32>> {
    Ok(tx.get::<TrashTimeRow>(&volume)?.map(|row| row.hours))
}

/// Whether a snapshot has a clone that is not in the trash.
pub fn has_clones(tx: &Tx<'_>, row: &SnapshotRow) -> Step<bool> {
    if row.clones == 0 {
        return Ok(false);
    }
    for ((_, _, child), ChildRow) in tx.under::<ChildRow>(&(row.layer, row.seq))? {
        let of: VolumeId = tx.expect::<LayerRow>(&child)?.volume;
        if of != row.volume && !volumes::is_in_trash(tx, of)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn trash_snapshot(tx: &mut Tx<'_>, (path, name): (&str, &str), retention: Retention) -> Step {
    let (id, row) = snapshots::find(tx, path, name)?;
    let name = row.name.clone();
    let why = DeletedWhy::Deleted;
    tx.put(&id, &DeletedSnapshotRow { name, why, retention });
    snapshots::commands::hide(tx, id, row)?;
    Ok(CommandOutcome::Done)
}

/// Before a rollback, saves the volume's current content as a snapshot in the trash, and returns
/// that snapshot's name. If the volume has reached its snapshot limit, saves nothing and returns
/// `None`, so that the rollback still works.
pub(crate) fn keep_head(
    tx: &mut Tx<'_>,
    path: &str,
    to: &str,
    now_unix_ms: u64,
    keep_ms: u64,
) -> Step<Option<String>> {
    let (volume, row) = namespace::volume(tx, path)?;
    let layer: LayerRow = tx.expect(&row.layer)?;
    if layer.snapshots.max(row.snapshots) >= SNAPSHOTS_PER_VOLUME_MAX {
        return Ok(None);
    }
    let retention = time_in_trash(tx, path, now_unix_ms, keep_ms)?;
    let expected = attach::expected(tx, &row)?;
    // An attached client has not been quiesced and may keep writing, so the snapshot becomes ready
    // only after the layer is sealed in every copyset.
    let consistency =
        if expected.attached.is_some() { Consistency::Bypassed } else { Consistency::Detached };
    let made = snapshots::commands::create(
        tx,
        &NewSnapshot { volume, name: None, expected, consistency, now_unix_ms },
    )?;
    let CommandOutcome::Snapshot(kept) = made else { return Ok(None) };
    // The id makes the name unique, and truncating `to` keeps it within the length limit.
    let name = format!("before-{to:.200}-{}", kept.id.0);
    let why = DeletedWhy::RolledBack { to: to.to_owned() };
    tx.put(&kept.id, &DeletedSnapshotRow { name: name.clone(), why, retention });
    gc::put_snapshot(tx, kept.id, &tx.expect(&kept.id)?)?;
    Ok(Some(name))
}

fn recover_volume(tx: &mut Tx<'_>, id: VolumeId, path: &str) -> Step {
    let deleted: DeletedVolumeRow = tx.get(&id)?.ok_or(CommandRefusal::NotInTrash)?;
    let path = if path.is_empty() { &deleted.path } else { path };
    lifecycle::name_again(tx, id, path, true)?;
    tx.delete::<DeletedVolumeRow>(&id);
    info::volume_now(tx, id)
}

fn recover_snapshot(tx: &mut Tx<'_>, id: VolumeSnapshotId, name: &str) -> Step {
    let deleted: DeletedSnapshotRow = tx.get(&id)?.ok_or(CommandRefusal::NotInTrash)?;
    let mut row: SnapshotRow = tx.expect(&id)?;
    let mut volume: VolumeRow = tx.expect(&row.volume)?;
    let path = namespace::path_of(tx, &volume)?;
    let name = if name.is_empty() { deleted.name } else { name.to_owned() };
    if tx.has::<SnapshotNameRow>(&(row.volume, name.clone()))? {
        return Err(CommandRefusal::SnapshotTaken { path, name }.into());
    }
    if volume.snapshots >= SNAPSHOTS_PER_VOLUME_MAX {
        return Err(CommandRefusal::TooManySnapshots.into());
    }
    volume.snapshots += 1;
    tx.put(&row.volume, &volume);
    tx.delete::<SnapshotNameRow>(&(row.volume, row.name));
    tx.put(&(row.volume, name.clone()), &SnapshotNameRow(id));
    row.name = name;
    row.hidden = false;
    tx.delete::<DeletedSnapshotRow>(&id);
    snapshots::commands::finish(tx, id, &row)
}

fn evict(
    tx: &mut Tx<'_>,
    items: &TrashItems,
    full_disk: Option<ChunkserverId>,
    now_unix_ms: u64,
) -> Step {
    let mut names = vec![];
    for (order, entry) in items {
        let Some((retention, volume)) = entry.find(tx)? else { return Ok(CommandOutcome::Done) };
        let may_go = match full_disk {
            Some(_) => hours_of(tx, volume)?.is_none(),
            None => retention.has_expired(volumes::trash_clock_ms(tx)?),
        };
        if retention.order != *order || !may_go {
            return Ok(CommandOutcome::Done);
        }
        names.push(entry.describe(tx, volume)?);
    }
    let (kind, why) = match full_disk {
        Some(ChunkserverId(id)) => {
            (DeletionKind::TrashPurged, format!("purged from the trash: chunkserver {id} is full"))
        }
        None => (DeletionKind::TrashExpired, "its time in the trash is over".to_owned()),
    };
    for (entry, name) in items.values().zip(names) {
        match *entry {
            // Pass order 0, so that no snapshot in the trash is purged with the volume. Each has
            // its own retention.
            TrashEntry::Volume(id) => {
                deletion::purge(tx, id, 0)?;
                tx.delete::<DeletedVolumeRow>(&id);
            }
            TrashEntry::Snapshot(id) => drop(purge_snapshot(tx, id)?),
        }
        let deletion = RecordedDeletion::new(kind, format!("{name}: {why}"));
        // Many deletions share one event. Otherwise a tenant with thousands of items could push all
        // other events out of the history.
        events::record_reported(tx, &deletion, now_unix_ms)?;
    }
    Ok(CommandOutcome::Done)
}

/// Purges a volume from the trash, with the snapshots that entered the trash before it. Does
/// nothing if the volume is not there.
fn purge_volume(tx: &mut Tx<'_>, id: VolumeId) -> Step {
    if let Some(deleted) = tx.get::<DeletedVolumeRow>(&id)? {
        deletion::purge(tx, id, deleted.retention.order)?;
        tx.delete::<DeletedVolumeRow>(&id);
    }
    Ok(CommandOutcome::Done)
}

/// Purges a snapshot from the trash, or does nothing if it is not there. Child layers keep its data
/// alive, as after an immediate deletion.
fn purge_snapshot(tx: &mut Tx<'_>, id: VolumeSnapshotId) -> Step {
    if tx.has::<DeletedSnapshotRow>(&id)? {
        tx.delete::<DeletedSnapshotRow>(&id);
        snapshots::commands::reap(tx, id)?;
    }
    Ok(CommandOutcome::Done)
}
