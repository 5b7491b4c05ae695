//! Adapts exports to what other commands, or a recovery of the metadata, have changed.

use crate::access::commands::AccessCommand;
use crate::access::rows::{HostGroupsRow, VolumeAccessRow, WithdrawalRow};
use crate::command::Command;
use crate::nvme::ending::SALVAGED;
use crate::nvme::refusal::NvmeRefusal;
use crate::nvme::rows::{ExportedRow, NvmeExportRow};
use crate::nvme::{commands, ending, gateways, owners};
use crate::row::Counter;
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use crate::volumes::rows::{VolumeOptionsRow, VolumeRow};
use crate::volumes::trash::TrashCommand;
use crate::{Step, access, nvme};
use ogee_common::id::{LayerId, NvmeExportId};
use std::collections::BTreeSet;

/// Brings the exports in line with whatever else `command` has changed.
pub(crate) fn follow(tx: &mut Tx<'_>, command: &Command, now_ms: u64) -> Step<()> {
    if let Command::Access(AccessCommand::RemoveTenant { name }) = command {
        gateways::forget_those_of(tx, name)?;
    }
    if matches!(command, Command::Nvme(_)) || tx.last_id(Counter::NvmeExport)? == 0 {
        return Ok(());
    }
    let mut touched = BTreeSet::new();
    for volume in tx.changed_keys::<VolumeRow>() {
        touched.extend(nvme::export_of(tx, volume, None)?);
    }
    for snapshot in tx.changed_keys::<SnapshotRow>() {
        if let Some(old) = tx.before().get::<SnapshotRow>(&snapshot)? {
            touched.extend(nvme::export_of(tx, old.volume, Some(snapshot))?);
        }
    }
    touched.into_iter().try_for_each(|id| follow_content(tx, id, command, now_ms))?;
    // A volume's key may have changed. Give its exports a new revision, so that the gateways check
    // that they have the key.
    for volume in Vec::from_iter(tx.changed_keys::<VolumeOptionsRow>()) {
        for (_, ExportedRow(id)) in tx.under::<ExportedRow>(&volume)? {
            nvme::store(tx, id, nvme::find(tx, id)?)?;
        }
    }
    for volume in Vec::from_iter(tx.changed_keys::<VolumeAccessRow>()) {
        for (_, ExportedRow(id)) in tx.under::<ExportedRow>(&volume)? {
            gateways::review(tx, id, nvme::find(tx, id)?)?;
        }
    }
    let mut changes_rights = tx.changed_keys::<HostGroupsRow>().next().is_some();
    for name in tx.changed_keys::<WithdrawalRow>() {
        changes_rights |= access::is_revoked(tx, &name)?;
    }
    if changes_rights { gateways::review_all(tx) } else { Ok(()) }
}

fn follow_content(tx: &mut Tx<'_>, id: NvmeExportId, command: &Command, now_ms: u64) -> Step<()> {
    let mut row = nvme::find(tx, id)?;
    match (owners::held_size(tx, &row)?, command) {
        (Some(_), Command::BeginMigration { .. }) => nvme::refuse(tx, row.volume),
        (Some(size_bytes), _) if size_bytes == row.size_bytes => Ok(()),
        (Some(size_bytes), _) => nvme::store(tx, id, NvmeExportRow { size_bytes, ..row }),
        (None, Command::DetachVolume { .. } | Command::ReleaseVolume { .. })
            if !row.is_unclaimed =>
        {
            owners::begin_holding(tx, &mut row, None)?;
            nvme::store(tx, id, row)
        }
        (
            None,
            Command::DeleteSnapshot { .. } | Command::Trash(TrashCommand::TrashSnapshot { .. }),
        ) => {
            let name = nvme::name_of(&tx.before(), row.volume, row.snapshot)?;
            Err(NvmeRefusal::Exported(name).into())
        }
        (None, Command::Salvage(_) | Command::Identity(_)) => {
            ending::end(tx, id, &row, SALVAGED, now_ms)
        }
        (None, _) => {
            ending::end(tx, id, &row, "its disk was deleted, rolled back or taken away", now_ms)
        }
    }
}

/// Updates the exports after a metadata recovery. Removes and returns those that have ended since
/// the copy was made, and marks the others as in doubt. `is_left` says whether a layer is no longer
/// its volume's head.
pub fn after_recovery(
    tx: &mut Tx<'_>,
    is_left: impl Fn(LayerId) -> bool,
) -> Step<Vec<NvmeExportRow>> {
    let mut ended = vec![];
    for (id, mut row) in tx.all::<NvmeExportRow>()? {
        let volume = tx.get::<VolumeRow>(&row.volume)?.filter(|_| row.snapshot.is_none());
        if volume.is_some_and(|it| it.attach_of(0).is_some() && !is_left(it.layer)) {
            row.is_unclaimed = true;
            row.owner = None;
        }
        let Some(size_bytes) = owners::held_size(tx, &row)? else {
            nvme::remove(tx, id, &row)?;
            ended.push(row);
            continue;
        };
        if row.snapshot.is_none() && is_left(tx.expect::<VolumeRow>(&row.volume)?.layer) {
            commands::delete(tx, id)?;
            ended.push(row);
        } else {
            nvme::store(tx, id, NvmeExportRow { size_bytes, is_in_doubt: true, ..row })?;
        }
    }
    Ok(ended)
}
