//! Stores each chunkserver's latest scrub order, so that the order survives a change of the MDS
//! leader and reaches a chunkserver that is currently down.

use crate::Step;
use crate::chunkservers::rows::{ChunkserverRow, ScrubOrderRow};
use crate::outcome::CommandOutcome;
use crate::tx::Tx;
use ogee_common::id::ChunkserverId;

/// Replaces the orders of these chunkservers. The later of two orders gets the higher id.
pub(crate) fn order(tx: &mut Tx<'_>, chunkservers: &[ChunkserverId], new: ScrubOrderRow) -> Step {
    for chunkserver in chunkservers {
        if tx.has::<ChunkserverRow>(chunkserver)? {
            let last = tx.get::<ScrubOrderRow>(chunkserver)?.map_or(0, |row| row.id);
            tx.put(chunkserver, &ScrubOrderRow { id: new.id.max(last.saturating_add(1)), ..new });
        }
    }
    Ok(CommandOutcome::Done)
}
