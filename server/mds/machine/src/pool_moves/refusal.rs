//! Why a command about a pool move was refused.

use ogee_common::id::ServiceTaskId;
use ogee_common::size::ByteLen;
use ogee_proto::MdsErrorKind;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PoolMoveRefusal {
    #[error("the volume is in pool {pool} already")]
    AlreadyThere { pool: String },
    #[error("the volume is moving to pool {pool}; wait, or stop that: ogee task cancel {}", task.0)]
    Moving { pool: String, task: ServiceTaskId },
    #[error("a mirror's secondary cannot move; move it after its promotion")]
    Secondary,
    #[error(
        "pool {pool} has room for {}, and the move needs {}; free some space or add disks, and \
         try again",
        ByteLen(*room_bytes),
        ByteLen(*needed_bytes)
    )]
    NoRoom { pool: String, room_bytes: u64, needed_bytes: u64 },
    #[error("a part of pool {pool} is down or full; see: ogee status")]
    PoolUnfit { pool: String },
    #[error("the volume was snapshotted, resized or rolled back in the meantime")]
    Changed,
}

impl PoolMoveRefusal {
    pub const fn kind(&self) -> MdsErrorKind {
        match self {
            Self::AlreadyThere { .. } => MdsErrorKind::AlreadyExists,
            Self::NoRoom { .. } => MdsErrorKind::NoSpace,
            Self::Moving { .. } | Self::Secondary | Self::PoolUnfit { .. } | Self::Changed => {
                MdsErrorKind::InUse
            }
        }
    }
}
