//! Replaces a volume's content with that of another volume, for a restore in place. To users this
//! looks like a rollback: the volume keeps its id, snapshots, owner and hosts. See
//! `docs/internals/restores.md`.
//!
//! [`stage`] creates the source, usually as a clone of the volume. [`replace`] turns the source's
//! only layer into the volume's head, and removes the source. Invariants: all layers of a volume
//! have the same pool and sector size. Anyone who may hold a ticket for the source also has access
//! to the volume.

use crate::access::rows::VolumeAccessRow;
use crate::access::{quotas, tenants};
use crate::attach::taking;
use crate::layers::gc;
use crate::layers::rows::LayerRow;
use crate::limits::FLATTEN_DEPTH;
use crate::outcome::CommandOutcome;
use crate::placement::rows::LostCopysetRow;
use crate::refusal::CommandRefusal;
use crate::snapshots::clones;
use crate::snapshots::rows::{LayerSnapshotRow, SnapshotNameRow, SnapshotRow};
use crate::tx::Tx;
use crate::volumes::encryption::key_of;
use crate::volumes::lifecycle::NewVolume;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::{BackupRow, VolumeOptionsRow, VolumeRow};
use crate::volumes::{backups, info, lifecycle, namespace, options, trash};
use crate::{Step, access, attach, layers, nvme, volumes};
use ogee_common::id::{CopysetId, LayerId, SegmentIndex, VolumeId, VolumeSnapshotId};
use ogee_common::name::{Labels, id_text, is_staging};
use ogee_proto::key::data_key_of;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A new volume that will replace the content of `volume`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedContent {
    pub volume: VolumeId,
    pub path: String,
    /// The snapshot to clone the new volume from, or `None` to start empty.
    pub base: Option<VolumeSnapshotId>,
    /// The size of the restored content. The new volume is larger if `base` is larger.
    pub size_bytes: u64,
    /// The backing backup, for a lazy restore. `placements` is then used as for any lazily restored
    /// volume.
    pub backup: Option<BackupRow>,
    pub placements: Vec<Vec<CopysetId>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    pub volume: VolumeId,
    pub source: VolumeId,
    /// How the trash entry of the former content refers to the content that replaced it.
    pub name: String,
    /// The volume's new size, at most that of the source. Beyond this size, the source must read as
    /// zeros.
    pub size_bytes: u64,
    /// How long the trash keeps the former content, in milliseconds. `None` does not keep it.
    pub keep_ms: Option<u64>,
}

/// Returns the row of a volume that is not attached, migrating or exported over NVMe. Fails with
/// `NotFound` or `Attached`.
pub fn unused(tx: &Tx<'_>, id: VolumeId) -> Step<VolumeRow> {
    let (_, volume) = VolumeSelector::Number(id).find(tx)?;
    attach::refuse_during_migration(&volume)?;
    nvme::refuse(tx, id)?;
    match volume.attached {
        Some(attached) => Err(attached.refusal().into()),
        None => Ok(volume),
    }
}

/// Whether this layer is a suitable parent for restored content. It is not if it uses a lost
/// copyset or a backing backup, which the content would inherit, or if the ancestry would become
/// long enough to be flattened.
pub fn is_fit_base(tx: &Tx<'_>, id: LayerId) -> Step<bool> {
    let layer: LayerRow = tx.expect(&id)?;
    if layers::depth(tx, &layer)? + 1 >= FLATTEN_DEPTH || volumes::backup_below(tx, id)?.is_some() {
        return Ok(false);
    }
    let lost: BTreeSet<_> = tx.all::<LostCopysetRow>()?.into_iter().map(|(id, _)| id).collect();
    if lost.is_empty() {
        return Ok(true);
    }
    let segments = layers::placement(tx, id, &layer, SegmentIndex(0), u32::MAX)?;
    Ok(segments.values().flat_map(|row| &row.copysets).all(|id| !lost.contains(id)))
}

/// The snapshot that a volume was cloned from, if it is a fit base of at most `bytes_max`.
pub fn parent_base(
    tx: &Tx<'_>,
    volume: &VolumeRow,
    bytes_max: u64,
) -> Step<Option<VolumeSnapshotId>> {
    let Some(parent) = layers::cloned_from(tx, volume.layer)? else { return Ok(None) };
    let LayerSnapshotRow(id) = tx.expect(&(parent.layer, parent.seq))?;
    let fits = tx.expect::<SnapshotRow>(&id)?.size_bytes <= bytes_max;
    Ok((fits && is_fit_base(tx, parent.layer)?).then_some(id))
}

/// Creates the volume that a restore fills. Fails as a clone or a creation does, with `Attached`,
/// or with `Limit` if the volume may not grow to the content's size.
pub(crate) fn stage(tx: &mut Tx<'_>, wanted: &StagedContent, now_unix_ms: u64) -> Step {
    let volume = unused(tx, wanted.volume)?;
    let sector_bytes = options::of(tx, wanted.volume)?.sector_bytes;
    namespace::check_size(0, wanted.size_bytes, sector_bytes)?;
    quotas::check_growth(tx, &volume, wanted.size_bytes)?;
    let new = NewVolume {
        path: &wanted.path,
        create_parents: false,
        size_bytes: wanted.size_bytes,
        pool: volume.pool,
        labels: Labels::new(),
        now_unix_ms,
        options: VolumeOptionsRow {
            sector_bytes,
            key: key_of(tx, wanted.volume)?,
            ..Default::default()
        },
    };
    if let Some(base) = wanted.base {
        let snapshot: SnapshotRow = tx.get(&base)?.ok_or(CommandRefusal::SnapshotGone)?;
        clones::clone_volume(tx, base, new, Some(wanted.size_bytes.max(snapshot.size_bytes)))?;
    } else {
        lifecycle::insert(tx, new, |id| layers::first(id, volume.pool))?;
    }
    let (id, row) = namespace::volume(tx, &wanted.path)?;
    if let Some(backup) = &wanted.backup {
        backups::put_below(tx, row.layer, backup, &wanted.placements)?;
    }
    info::volume_now(tx, id)
}

/// Fails unless `source` is a staging volume. This check applies to callers who may not purge,
/// because a replacement removes the source and its wrapped key without using the trash.
pub(crate) fn require_staged(tx: &Tx<'_>, source: VolumeId) -> Step<()> {
    let (_, row) = VolumeSelector::Number(source).find(tx)?;
    if is_staging(&row.name) {
        return Ok(());
    }
    let path = namespace::path_of(tx, &row)?;
    Err(CommandRefusal::UnfitContent { path, why: "is not from a restore".to_owned() }.into())
}

/// Makes the source's layer the head of the volume, and removes the source. Fails with `NotFound`,
/// `Attached` or `Limit`, or with `InvalidArgument` if the source is unsuitable.
pub(crate) fn replace(tx: &mut Tx<'_>, wanted: &Replacement, now_unix_ms: u64) -> Step {
    let id = wanted.volume;
    let mut volume = unused(tx, id)?;
    let (source_id, source) = VolumeSelector::Number(wanted.source).find(tx)?;
    namespace::check_size(0, wanted.size_bytes, options::of(tx, id)?.sector_bytes)?;
    check_source(tx, wanted, &volume, &source)?;
    let keep = |ms| trash::keep_head(tx, &id_text(id.0), &wanted.name, now_unix_ms, ms);
    let undo = wanted.keep_ms.map(keep).transpose()?.flatten();
    // Refuse if a tenant's former content could not be kept. Otherwise the tenant could bypass the
    // trash by reaching the snapshot limit with its policies and then restoring in place.
    if wanted.keep_ms.is_some() && undo.is_none() && tenants::of(tx, &volume)?.is_some() {
        return Err(CommandRefusal::TooManySnapshots.into());
    }
    let has_writer = taking::is_unfenced(tx, id)?;

    let old = std::mem::replace(&mut volume.layer, source.layer);
    gc::change_volume(tx, source.layer, id)?;
    volume.size_bytes = wanted.size_bytes;
    // Continue from the higher of the two epochs. The copysets have fenced the new head layer with
    // the staging volume's epochs, and would reject a client with a lower one.
    volume.epoch = volume.epoch.max(source.epoch);
    volume.outdate_guests();
    tx.put(&id, &volume);
    taking::fence_older(tx, &volume)?;
    if let writer @ Some(_) = access::of(tx, source_id)?.writer {
        tx.put(&id, &VolumeAccessRow { writer, ..access::of(tx, id)? });
    }
    lifecycle::forget_name(tx, &source);
    gc::forget_volume(tx, source_id)?;
    clones::leave_head(tx, old, has_writer)?;
    Ok(CommandOutcome::RolledBack(vec![(info::volume(tx, id, &tx.expect(&id)?)?, undo)]))
}

fn check_source(
    tx: &Tx<'_>,
    wanted: &Replacement,
    volume: &VolumeRow,
    source: &VolumeRow,
) -> Step<()> {
    let sector_bytes = |id| options::of(tx, id).map(|options| options.sector_bytes);
    let data_key = |id| key_of(tx, id).map(|key| data_key_of(key.as_ref()));
    let faults = [
        (wanted.source == wanted.volume, "is the volume itself"),
        (source.attached.is_some() || source.migration.is_some(), "is attached"),
        (source.owner.is_some(), "has an owner"),
        (!access::of(tx, wanted.source)?.hosts.is_empty(), "is assigned to a host"),
        (tx.has_under::<SnapshotNameRow>(&wanted.source)?, "has snapshots or clones"),
        (source.size_bytes < wanted.size_bytes, "is too small"),
        (tenants::of(tx, source)? != tenants::of(tx, volume)?, "belongs to another tenant"),
        (
            source.pool != volume.pool,
            "is in another pool; if the volume was moved during a restore, run the restore again",
        ),
        (sector_bytes(wanted.source)? != sector_bytes(wanted.volume)?, "has another sector size"),
        (data_key(wanted.source)? != data_key(wanted.volume)?, "is encrypted differently"),
    ];
    let Some((_, why)) = faults.into_iter().find(|(is_so, _)| *is_so) else { return Ok(()) };
    let path = namespace::path_of(tx, source)?;
    Err(CommandRefusal::UnfitContent { path, why: why.to_owned() }.into())
}
