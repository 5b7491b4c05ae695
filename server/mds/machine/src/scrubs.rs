//! The last order to scrub that each chunkserver was given. It outlasts a change of the MDS leader,
//! and waits for a chunkserver that is down.

use super::command::CommandOutcome;
use super::row::ChunkserverRow;
use super::{Step, Tx};
use ogee_common::id::ChunkserverId;
use serde::{Deserialize, Serialize};

/// It is open until its chunkserver reports this id, or a higher one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubOrderRow {
    pub id: u64,
    pub cancel: bool,
}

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
