//! Volume options: the logical sector size, the rate limits that clients enforce, and labels.
//!
//! A volume with default options has no row. Invariants: the sector size is fixed at creation, and
//! a clone inherits it because the data was laid out for it. Limits belong to the volume's user, so
//! a clone starts without any and a rollback keeps them. The service has validated all ranges.

use crate::Step;
use crate::tx::Tx;
use crate::volumes::rows::VolumeOptionsRow;
use ogee_common::id::VolumeId;

pub fn of(tx: &Tx<'_>, id: VolumeId) -> Step<VolumeOptionsRow> {
    Ok(tx.get(&id)?.unwrap_or_default())
}
