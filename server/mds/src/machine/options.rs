//! Volume options: the logical sector size, and the rate limits that clients enforce.
//!
//! A volume with default
//! options has no row. Invariants: the sector size is fixed at creation, and a clone inherits it
//! because the data was laid out for it. Limits belong to the volume's user, so a clone starts
//! without any and a rollback keeps them. The service has validated all ranges.

use super::row::VolumeOptionsRow;
use super::{Step, Tx, info, namespace};
use ogee_common::id::VolumeId;
use ogee_common::qos::LimitChanges;

pub(crate) fn of(tx: &Tx<'_>, id: VolumeId) -> Step<VolumeOptionsRow> {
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
