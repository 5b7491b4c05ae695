//! Volumes based on a backup: lazy restores (ADR 0016).
//!
//! ```text
//!            CreateLazyVolume                CompleteBackup
//!   (none) ──────────────────> hydrating ─────────────────────> an ordinary layer
//!                                  └── the layer goes: so does the row
//! ```
//!
//! A layer with a backup row is *lazy*. It may have a parent, which may be lazy too. The backup
//! hides the ancestors, so a reader needs only the backup of its nearest lazy layer. Invariants:
//! - **Every segment that the backup covers is placed when the layer is created**, by a parent or
//!   with seq 0. So all descendants use the same copysets and find the copied-up pages. No copyset
//!   is added later, so no seal, fence or deletion misses one (see [`layers`]).
//! - Only clients that can read backups may attach, and neither the layer nor a descendant is
//!   flattened. Otherwise a page that has not been copied up would read as the parent's, or as
//!   zeros.
//! - The hydrator removes the row, idempotently, once the layer has every page that differs.
//! - **A layer is complete only after its ancestors.** Its readers then need no backup at all.

use crate::attach::segments;
use crate::layers::filling;
use crate::layers::rows::{ChildRow, LayerRow, SegmentRow};
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::snapshots::clones;
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use crate::volumes::lifecycle::NewVolume;
use crate::volumes::rows::BackupRow;
use crate::volumes::{info, lifecycle, namespace};
use crate::{Step, layers, volumes};
use ogee_common::id::{CopysetId, LayerId, SegmentIndex, VolumeId, VolumeSnapshotId};
use ogee_common::limits::{CHUNKS_PER_SEGMENT, SEGMENT_BYTES};

/// Segments cycle through at most this many placements, which bounds the size of the command.
pub const PLACEMENTS_MAX: usize = 64;

/// What a lazy volume is created on.
#[derive(Debug, Clone, Copy)]
pub enum Base<'a> {
    /// The volume has no parent, and is created in the pool of this name.
    Pool(&'a str),
    /// The volume is a clone of this snapshot.
    Snapshot(VolumeSnapshotId),
}

/// Creates a volume based on a backup.
///
/// # Errors
/// As for [`crate::volumes::lifecycle::create`], [`crate::snapshots::clones::clone_volume`] and
/// [`put_below`]; `InvalidArgument` for a backup that is larger than the volume or smaller than the
/// parent.
pub fn create(
    tx: &mut Tx<'_>,
    new: NewVolume<'_>,
    base: Base<'_>,
    backup: &BackupRow,
    placements: &[Vec<CopysetId>],
) -> Step {
    let NewVolume { path, size_bytes, .. } = new;
    let sector_bytes = new.options.sector_bytes;
    if backup.size_bytes > size_bytes {
        return Err(CommandRefusal::BadSize { sector_bytes, size_bytes }.into());
    }
    match base {
        Base::Pool(name) => lifecycle::create(tx, new, name)?,
        Base::Snapshot(id) => {
            let parent: SnapshotRow = tx.get(&id)?.ok_or(CommandRefusal::SnapshotGone)?;
            namespace::check_size(parent.size_bytes, backup.size_bytes, sector_bytes)?;
            clones::clone_volume(tx, id, new, Some(size_bytes))?
        }
    };
    let (id, volume) = namespace::volume(tx, path)?;
    put_below(tx, volume.layer, backup, placements)?;
    info::volume_now(tx, id)
}

/// Makes a layer that this transaction has created read its missing pages from `backup`, and places
/// the segments that the backup covers. Beyond the end of the backup, the layer reads its ancestors
/// without their backups.
///
/// # Errors
/// `InvalidArgument` for a copyset outside the pool; `Unavailable` unless each placement lists 64
/// copysets, one for each chunk of a segment.
pub fn put_below(
    tx: &mut Tx<'_>,
    id: LayerId,
    backup: &BackupRow,
    placements: &[Vec<CopysetId>],
) -> Step<()> {
    let mut layer: LayerRow = tx.expect(&id)?;
    segments::check_pool(tx, &placements.iter().flatten().copied().collect(), layer.pool)?;
    if placements.is_empty() || placements.iter().any(|p| p.len() != CHUNKS_PER_SEGMENT as usize) {
        return Err(CommandRefusal::PlanOutdated.into());
    }
    let segments =
        u32::try_from(backup.size_bytes.div_ceil(SEGMENT_BYTES)).expect("volumes are bounded");
    let inherited = layers::placement(tx, id, &layer, SegmentIndex(0), segments)?;
    let unplaced = (0..segments).map(SegmentIndex).filter(|index| !inherited.contains_key(index));
    for (index, copysets) in unplaced.zip(placements.iter().cycle()) {
        tx.put(&(id, index), &SegmentRow::for_all_children(copysets.clone()));
        layer.segments += 1;
    }
    tx.put(&id, &layer);
    tx.put(&id, backup);
    Ok(())
}

/// The volumes whose heads are this layer or descend from it.
pub fn heads_above(tx: &Tx<'_>, layer: LayerId) -> Step<Vec<VolumeId>> {
    let mut volumes = vec![];
    let mut todo = vec![layer];
    while let Some(layer) = todo.pop() {
        volumes.extend(tx.get::<LayerRow>(&layer)?.filter(|row| row.head).map(|row| row.volume));
        todo.extend(tx.under::<ChildRow>(&layer)?.into_iter().map(|((.., child), _)| child));
    }
    Ok(volumes)
}

/// Fails with `InUse` if the layer depends on a backup.
pub fn refuse_hydrating(tx: &Tx<'_>, layer: LayerId) -> Step<()> {
    let Some((_, row)) = volumes::backup_below(tx, layer)? else { return Ok(()) };
    Err(CommandRefusal::Hydrating { repository: row.repository, backup: row.backup }.into())
}

/// Records that a layer no longer needs its backup. Does nothing if it has no backup or is gone.
/// Fails with `PlanOutdated` if a salvage may have lost pages that the hydrator had already copied,
/// and with `InUse` while an ancestor is lazy.
pub fn complete(tx: &mut Tx<'_>, layer: LayerId, salvages: u64) -> Step {
    if let Some(backup) = tx.get::<BackupRow>(&layer)? {
        if salvages != tx.last_id(Counter::Salvage)? {
            return Err(CommandRefusal::PlanOutdated.into());
        }
        if let Some(parent) = tx.expect::<LayerRow>(&layer)?.parent {
            refuse_hydrating(tx, parent.layer)?;
        }
        filling::mark(tx, layer, backup.size_bytes)?;
    }
    tx.delete::<BackupRow>(&layer);
    Ok(CommandOutcome::Done)
}

/// A layer, its backup, and the path of its volume if that still exists.
pub type ListedBackup = (LayerId, BackupRow, Option<String>);

/// Lists layers that have a backup in id order, starting after `after`.
pub fn list(tx: &Tx<'_>, after: LayerId, limit: usize) -> Step<Vec<ListedBackup>> {
    let rows = tx.scan::<BackupRow>(&(), Some(&after), limit)?;
    let described = |(layer, row): (LayerId, BackupRow)| -> Step<ListedBackup> {
        let volume = tx.expect::<LayerRow>(&layer)?.volume;
        let path = tx.get(&volume)?.map(|volume| namespace::path_of(tx, &volume));
        Ok((layer, row, path.transpose()?))
    };
    rows.into_iter().map(described).collect()
}
