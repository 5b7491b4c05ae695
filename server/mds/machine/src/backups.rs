//! Volumes based on a backup: lazy restores (ADR 0016).
//!
//! ```text
//!            CreateLazyVolume                CompleteBackup
//!   (none) ──────────────────> hydrating ─────────────────────> an ordinary layer
//!                                  └── the layer goes: so does the row
//! ```
//!
//! The backup row belongs to the volume's first layer. Snapshots, clones and rollbacks have that
//! layer at the bottom of their ancestry, so they depend on the backup too. Invariants:
//! - **Every segment that the backup covers is placed when the volume is created**, with seq 0. So
//!   all descendants use the same copysets and find the copied-up pages. No copyset is added later,
//!   so no seal, fence or deletion misses one (see [`super::layers`]).
//! - Only clients that can read backups may attach, and no descendant is flattened. Otherwise a
//!   page that has not been copied up would read as zeros.
//! - The hydrator removes the row, idempotently, once the layer has every page with data.

use super::namespace::{self, NewVolume};
use super::row::{BackupRow, Counter, LayerRow, SegmentRow};
use super::{CommandOutcome, CommandRefusal, Step, Tx, attach, filled, info, layers};
use ogee_common::id::{CopysetId, LayerId, SegmentIndex};
use ogee_common::limits::{CHUNKS_PER_SEGMENT, SEGMENT_BYTES};

/// Segments cycle through at most this many placements, which bounds the size of the command.
pub const PLACEMENTS_MAX: usize = 64;

/// Creates a volume based on a backup.
///
/// # Errors
/// As for [`namespace::create`]; `InvalidArgument` for a copyset outside the pool or a backup
/// larger than the volume; `Unavailable` unless each placement has 64 copysets.
pub fn create(
    tx: &mut Tx<'_>,
    mut new: NewVolume<'_>,
    pool_name: &str,
    backup: &BackupRow,
    placements: &[Vec<CopysetId>],
) -> Step {
    namespace::check_size(0, new.size_bytes, new.options.sector_bytes)?;
    new.pool = namespace::pool(tx, pool_name)?;
    let pool = new.pool;
    if backup.size_bytes > new.size_bytes {
        return Err(CommandRefusal::BadSize {
            sector_bytes: new.options.sector_bytes,
            size_bytes: new.size_bytes,
        }
        .into());
    }
    attach::check_pool(tx, &placements.iter().flatten().copied().collect(), pool)?;
    if placements.is_empty() || placements.iter().any(|p| p.len() != CHUNKS_PER_SEGMENT as usize) {
        return Err(CommandRefusal::PlanOutdated.into());
    }
    let segments =
        u32::try_from(backup.size_bytes.div_ceil(SEGMENT_BYTES)).expect("volumes are bounded");
    let (volume, layer) =
        namespace::insert(tx, new, |volume| LayerRow { segments, ..layers::first(volume, pool) })?;
    for (index, copysets) in (0..segments).map(SegmentIndex).zip(placements.iter().cycle()) {
        tx.put(&(layer, index), &SegmentRow::for_all_children(copysets.clone()));
    }
    tx.put(&layer, backup);
    info::volume_now(tx, volume)
}

/// The bottom layer of `layer`'s chain and its backup. `None` without a backup or if it is gone.
pub fn below(tx: &Tx<'_>, layer: LayerId) -> Step<Option<(LayerId, BackupRow)>> {
    let Some(bottom) = bottom(tx, layer)? else { return Ok(None) };
    Ok(tx.get::<BackupRow>(&bottom)?.map(|row| (bottom, row)))
}

/// A layer's oldest ancestor, or the layer itself if it has no parent. `None` if it is gone.
pub fn bottom(tx: &Tx<'_>, layer: LayerId) -> Step<Option<LayerId>> {
    let Some(row) = tx.get::<LayerRow>(&layer)? else { return Ok(None) };
    Ok(Some(layers::ancestry(tx, &row)?.last().map_or(layer, |parent| parent.layer)))
}

/// Fails with `InUse` if the layer depends on a backup, so that missing pages never read as zeros.
pub(crate) fn refuse_hydrating(tx: &Tx<'_>, layer: LayerId) -> Step<()> {
    let Some((_, row)) = below(tx, layer)? else { return Ok(()) };
    Err(CommandRefusal::Hydrating { repository: row.repository, backup: row.backup }.into())
}

/// Records that a layer no longer needs its backup. A no-op if it has none or is gone.
/// Fails with `PlanOutdated` if a salvage may have taken pages away behind the hydrator's pass.
pub fn complete(tx: &mut Tx<'_>, layer: LayerId, salvages: u64) -> Step {
    if let Some(backup) = tx.get::<BackupRow>(&layer)? {
        if salvages != tx.last_id(Counter::Salvage)? {
            return Err(CommandRefusal::PlanOutdated.into());
        }
        filled::mark(tx, layer, backup.size_bytes)?;
        // A copy-up into a page without data would now change the layer's snapshots.
        super::access::withdraw(tx, ogee_proto::access::COPY_UP_HOLDERS, false)?;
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
