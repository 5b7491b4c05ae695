//! Volumes: their names, options and keys, the trash, and restores. This file has the queries that
//! several of those need.

pub mod adoption;
pub mod backups;
pub mod deletion;
pub mod encryption;
pub mod info;
pub mod lifecycle;
pub mod namespace;
pub mod options;
pub mod origins;
pub mod owners;
pub mod replacement;
pub mod rows;
pub mod trash;

use crate::Step;
use crate::layers::rows::LayerRow;
use crate::tx::Tx;
use crate::volumes::rows::{BackupRow, DeletedVolumeRow, TrashClockRow};
use ogee_common::id::{LayerId, VolumeId};

/// The nearest layer that still reads from a backup, among `layer` and its ancestors, together with
/// that backup. `None` if there is no such layer, or if `layer` no longer exists.
pub fn backup_below(tx: &Tx<'_>, layer: LayerId) -> Step<Option<(LayerId, BackupRow)>> {
    match tx.get(&layer)? {
        Some(backup) => Ok(Some((layer, backup))),
        None => lazy_ancestor(tx, layer),
    }
}

/// Like [`backup_below`], but without the layer itself.
pub fn lazy_ancestor(tx: &Tx<'_>, layer: LayerId) -> Step<Option<(LayerId, BackupRow)>> {
    let parent = tx.get::<LayerRow>(&layer)?.and_then(|row| row.parent);
    parent.map_or(Ok(None), |parent| backup_below(tx, parent.layer))
}

/// The most that one tick adds to the trash clock.
pub const TICK_MS_MAX: u64 = 120_000;

/// The trash clock.
pub fn trash_clock_ms(tx: &Tx<'_>) -> Step<u64> {
    Ok(tx.get::<TrashClockRow>(&())?.map_or(0, |TrashClockRow(ms)| ms))
}

pub fn is_in_trash(tx: &Tx<'_>, volume: VolumeId) -> Step<bool> {
    Ok(tx.has::<DeletedVolumeRow>(&volume)?)
}
