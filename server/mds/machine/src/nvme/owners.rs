//! Attaches an exported volume for a new owner, which fences the previous one.

use crate::attach::rows::AttachRow;
use crate::attach::taking;
use crate::nvme::VACANT;
use crate::nvme::rows::{NvmeExportRow, NvmeOwner};
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::{Step, nvme};
use ogee_common::sim;
use ogee_common::sim::InjectedBug;

/// Attaches the volume for `owner`, which then resumes that attach. The caller stores `row`.
pub(crate) fn begin_holding(
    tx: &mut Tx<'_>,
    row: &mut NvmeExportRow,
    owner: Option<NvmeOwner>,
) -> Step<()> {
    row.owner = owner;
    // No removed host is left to wait for, because the new owner gets the current list of hosts
    // together with its ownership.
    row.drain_revision = 0;
    let mut volume: VolumeRow = tx.expect(&row.volume)?;
    if volume.attached.is_none() || !sim::injected(InjectedBug::NvmeSharedEpoch) {
        volume.outdate_guests();
    }
    let reserved = AttachRow {
        epoch: volume.epoch,
        client: 0,
        description: "an NVMe export".to_owned(),
        holder: owner.map_or(VACANT, |owner| owner.holder),
        owner: None,
    };
    let old = volume.attached.replace(reserved);
    tx.put(&row.volume, &volume);
    match old {
        // No gateway has resumed the previous attach, so nobody can have written since the last
        // fence.
        Some(old) if old.is_reserved() => return Ok(()),
        Some(_) => taking::mark_unclean(tx, volume.layer)?,
        None => {}
    }
    taking::fence_older(tx, &volume)
}

/// The size of the volume or snapshot that an export serves. `None` if the snapshot is gone, or the
/// export no longer holds the volume's attach.
pub(crate) fn held_size(tx: &Tx<'_>, row: &NvmeExportRow) -> Step<Option<u64>> {
    if let Some(id) = row.snapshot {
        return Ok(nvme::visible_snapshot(tx, id)?.map(|snapshot| snapshot.size_bytes));
    }
    let is_held = |volume: &VolumeRow| match row.owner {
        Some(owner) => volume.attach_of(owner.holder).is_some(),
        None if row.is_unclaimed => volume.attach_of(0).is_some(),
        None => volume.attach_of(VACANT).is_some_and(AttachRow::is_reserved),
    };
    Ok(tx.get(&row.volume)?.filter(is_held).map(|volume| volume.size_bytes))
}
