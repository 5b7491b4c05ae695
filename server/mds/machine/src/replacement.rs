//! Gives a volume the content of another one, for `ogee restore --replace`. To its users this is a
//! rollback: it keeps its id, snapshots, owner, hosts and schedules.
//!
//! The source's only layer becomes the volume's head, and the source ends. Invariants: all layers
//! of a volume have one pool and one sector size. Whoever may hold a ticket for the source also
//! reaches the volume.

use super::access::VolumeAccessRow;
use super::namespace::VolumeSelector;
use super::row::{LayerRow, SnapshotNameRow, VolumeRow};
use super::{
    CommandOutcome, CommandRefusal, Step, Tx, access, clones, deletion, info, migration, namespace,
    options, taking, tenants, trash,
};
use ogee_common::id::VolumeId;
use ogee_common::name::id_text;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    pub volume: VolumeId,
    pub source: VolumeId,
    /// What the trash calls the new content.
    pub name: String,
    /// For how long the trash keeps the former content, if at all.
    pub keep_ms: Option<u64>,
}

/// Fails with `NotFound` or `Attached`, or with `InvalidArgument` if the source does not fit.
pub(crate) fn replace(tx: &mut Tx<'_>, wanted: &Replacement, now_unix_ms: u64) -> Step {
    let (id, mut volume) = VolumeSelector::Number(wanted.volume).find(tx)?;
    let (source_id, source) = VolumeSelector::Number(wanted.source).find(tx)?;
    migration::refuse(&volume)?;
    if let Some(attached) = volume.attached {
        return Err(attached.refusal().into());
    }
    check_source(tx, wanted, &volume, &source)?;
    let keep = |ms| trash::keep_head(tx, &id_text(id.0), &wanted.name, now_unix_ms, ms);
    let undo = wanted.keep_ms.map(keep).transpose()?.flatten();
    let has_writer = taking::is_unfenced(tx, id)?;

    let old = std::mem::replace(&mut volume.layer, source.layer);
    tx.put(&source.layer, &LayerRow { volume: id, ..tx.expect(&source.layer)? });
    volume.size_bytes = source.size_bytes;
    // Copysets know the source's epochs for this layer, and would refuse lower ones.
    volume.epoch = volume.epoch.max(source.epoch);
    volume.outdate_guests();
    tx.put(&id, &volume);
    taking::fence_older(tx, &volume)?;
    if let writer @ Some(_) = access::of(tx, source_id)?.writer {
        tx.put(&id, &VolumeAccessRow { writer, ..access::of(tx, id)? });
    }
    namespace::forget_name(tx, &source);
    deletion::forget(tx, source_id)?;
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
    let faults = [
        (wanted.source == wanted.volume, "is the volume itself"),
        (source.attached.is_some() || source.migration.is_some(), "is attached"),
        (source.owner.is_some(), "has an owner"),
        (!access::of(tx, wanted.source)?.hosts.is_empty(), "is assigned to a host"),
        (tx.has_under::<SnapshotNameRow>(&wanted.source)?, "has snapshots or clones"),
        (tx.expect::<LayerRow>(&source.layer)?.depth > 0, "was cloned or rolled back"),
        (tenants::of(tx, source)? != tenants::of(tx, volume)?, "belongs to another tenant"),
        (source.pool != volume.pool, "is in another pool"),
        (sector_bytes(wanted.source)? != sector_bytes(wanted.volume)?, "has another sector size"),
    ];
    let Some((_, why)) = faults.into_iter().find(|(is_so, _)| *is_so) else { return Ok(()) };
    let path = namespace::path_of(tx, source)?;
    Err(CommandRefusal::UnfitContent { path, why: why.to_owned() }.into())
}
