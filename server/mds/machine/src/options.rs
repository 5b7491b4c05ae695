//! Volume options: the logical sector size, the rate limits that clients enforce, and labels.
//!
//! A volume with default
//! options has no row. Invariants: the sector size is fixed at creation, and a clone inherits it
//! because the data was laid out for it. Limits belong to the volume's user, so a clone starts
//! without any and a rollback keeps them. The service has validated all ranges.

use super::row::VolumeOptionsRow;
use super::{CommandOutcome, CommandRefusal, Step, Tx, info, namespace, snapshots};
use crate::limits::LABELS_MAX;
use ogee_common::id::VolumeId;
use ogee_common::name::Labels;
use ogee_common::qos::LimitChanges;

pub fn of(tx: &Tx<'_>, id: VolumeId) -> Step<VolumeOptionsRow> {
    Ok(tx.get(&id)?.unwrap_or_default())
}

/// Changes some of a volume's limits. If it is attached, the leader notifies the client. Fails with
/// `NotFound`, or with `InvalidArgument` for a folder.
pub(crate) fn set_limits(tx: &mut Tx<'_>, path: &str, changes: &LimitChanges) -> Step {
    let (id, _) = namespace::volume(tx, path)?;
    let mut options = of(tx, id)?;
    options.limits = changes.apply(options.limits);
    if options == VolumeOptionsRow::default() {
        tx.delete::<VolumeOptionsRow>(&id);
    } else {
        tx.put(&id, &options);
    }
    info::volume_now(tx, id)
}

/// Changes the labels of a volume or snapshot. Fails with `NotFound` or `Limit`.
pub fn set_labels(
    tx: &mut Tx<'_>,
    path: &str,
    snapshot: Option<&str>,
    set: &Labels,
    remove: &[String],
) -> Step {
    let change = |labels: &mut Labels| {
        labels.retain(|key, _| !remove.contains(key));
        labels.extend(set.clone());
        if labels.len() > LABELS_MAX { Err(CommandRefusal::TooManyLabels) } else { Ok(()) }
    };
    if let Some(name) = snapshot {
        let (id, mut row) = snapshots::find(tx, path, name)?;
        change(&mut row.labels)?;
        tx.put(&id, &row);
    } else {
        let (id, mut row) = namespace::volume(tx, path)?;
        change(&mut row.labels)?;
        tx.put(&id, &row);
    }
    Ok(CommandOutcome::Done)
}
