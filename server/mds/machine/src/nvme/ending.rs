//! Ends an export, for example after a salvage has changed its data.

use crate::cluster::events;
use crate::cluster::events::RecordedDeletion;
use crate::nvme::rows::NvmeExportRow;
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use crate::{Step, nvme, placement, unless_refused};
use ogee_common::id::{CopysetId, NvmeExportId};
use ogee_proto::mds::DeletionKind;
use std::collections::BTreeSet;

pub(crate) const SALVAGED: &str = "a salvage may have changed its data";

pub(crate) fn end(
    tx: &mut Tx<'_>,
    id: NvmeExportId,
    row: &NvmeExportRow,
    why: &str,
    now_ms: u64,
) -> Step<()> {
    nvme::remove(tx, id, row)?;
    // Record no event for a tenant's export, except after a salvage. A tenant could otherwise push
    // all other events out of the history.
    if row.tenant.is_none() || why == SALVAGED {
        let name = unless_refused(nvme::name_of(&tx.before(), row.volume, row.snapshot))?;
        let name = name.unwrap_or_else(|| row.volume.to_string());
        let text = format!("NVMe export {} of {name}: {why}", id.0);
        let deletion = RecordedDeletion::new(DeletionKind::NvmeExportEnded, text);
        events::record_reported(tx, &deletion, now_ms)?;
    }
    Ok(())
}

/// Ends the exports of snapshots that have chunks in `copysets`. The exports of volumes end anyway,
/// because the salvage ends their attach.
pub(crate) fn after_salvage(
    tx: &mut Tx<'_>,
    copysets: &BTreeSet<CopysetId>,
    now_ms: u64,
) -> Step<()> {
    for (id, row) in tx.all::<NvmeExportRow>()? {
        if let Some(snapshot) = row.snapshot
            && let Some(SnapshotRow { layer, .. }) = tx.get(&snapshot)?
            && placement::bytes_in(tx, layer, row.size_bytes, copysets, 1)? > 0
        {
            end(tx, id, &row, SALVAGED, now_ms)?;
        }
    }
    Ok(())
}
