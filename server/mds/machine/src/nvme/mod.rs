//! NVMe/TCP exports. `docs/internals/nvme-ownership.md` has the argument.
//!
//! Invariants:
//! - An exported volume is always attached, with the ownership period of its export. The command
//!   that ends this attach in any other way also ends the export ([`crate::nvme::hooks::follow`]).
//! - Each ownership period begins with a new attach epoch, and with the order to fence the older
//!   ones.
//! - Each change of an export gets a revision of its own, by which gateways find it.

pub mod commands;
pub mod ending;
pub mod gateways;
pub mod hooks;
pub mod owners;
pub mod refusal;
pub mod rows;

use crate::Step;
use crate::nvme::refusal::NvmeRefusal;
use crate::nvme::rows::{ExportedRow, NvmeExportRow};
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::origins::LIVE;
use ogee_common::id::{NvmeExportId, VolumeId, VolumeSnapshotId};

/// The holder id with which an export keeps its volume attached while no gateway owns it.
pub(crate) const VACANT: u64 = u64::MAX;

/// Fails with `NotFound`.
pub fn find(tx: &Tx<'_>, id: NvmeExportId) -> Step<NvmeExportRow> {
    Ok(tx.get(&id)?.ok_or(NvmeRefusal::ExportGone)?)
}

/// The export of a volume itself, or of one of its snapshots.
pub fn export_of(
    tx: &Tx<'_>,
    volume: VolumeId,
    snapshot: Option<VolumeSnapshotId>,
) -> Step<Option<NvmeExportId>> {
    Ok(tx.get::<ExportedRow>(&(volume, snapshot.unwrap_or(LIVE)))?.map(|row| row.0))
}

/// `VOLUME` or `VOLUME@SNAPSHOT`, as commands take it.
pub fn name_of(tx: &Tx<'_>, volume: VolumeId, snapshot: Option<VolumeSnapshotId>) -> Step<String> {
    let row = tx.get(&volume)?.ok_or(CommandRefusal::VolumeGone)?;
    let path = namespace::selector_of(tx, volume, &row)?;
    let Some(snapshot) = snapshot else { return Ok(path) };
    let row: SnapshotRow = tx.get(&snapshot)?.ok_or(CommandRefusal::SnapshotGone)?;
    Ok(format!("{path}@{}", row.name))
}

/// Fails with `Attached` if the volume itself is exported.
pub fn refuse(tx: &Tx<'_>, volume: VolumeId) -> Step<()> {
    match export_of(tx, volume, None)? {
        Some(_) => Err(NvmeRefusal::Exported(name_of(tx, volume, None)?).into()),
        None => Ok(()),
    }
}

fn next_revision(tx: &mut Tx<'_>) -> Step<u64> {
    Ok(tx.next_id(Counter::NvmeRevision)?)
}

fn store(tx: &mut Tx<'_>, id: NvmeExportId, row: NvmeExportRow) -> Step<()> {
    let revision = next_revision(tx)?;
    tx.put(&id, &NvmeExportRow { revision, ..row });
    Ok(())
}

fn remove(tx: &mut Tx<'_>, id: NvmeExportId, row: &NvmeExportRow) -> Step<()> {
    tx.delete::<NvmeExportRow>(&id);
    tx.delete::<ExportedRow>(&(row.volume, row.snapshot.unwrap_or(LIVE)));
    next_revision(tx).map(drop)
}

/// The snapshot, unless it is hidden or a backup's temporary one. Those have names with a leading
/// dot.
fn visible_snapshot(tx: &Tx<'_>, id: VolumeSnapshotId) -> Step<Option<SnapshotRow>> {
    Ok(tx.get::<SnapshotRow>(&id)?.filter(|row| !row.name.starts_with('.')))
}
