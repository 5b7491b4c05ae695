//! Rows of chunkservers, pools and copysets. See [`super`] for the rules of all rows.

use ogee_common::id::{ChunkserverId, PoolId, ReplicaId};
use serde::{Deserialize, Serialize};

/// A chunkserver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChunkserverRow {
    /// From its superblock.
    pub(crate) uuid: [u8; 16],
    /// Its data address, `ip:port`.
    pub(crate) addr: String,
    /// Name of its pool, which may not exist yet.
    pub(crate) pool: String,
    /// Its failure domain.
    pub(crate) zone: String,
    pub(crate) host: String,
    /// Capacity at the last registration.
    pub(crate) capacity_bytes: u64,
    pub(crate) registered_unix_ms: u64,
}

/// The chunkserver with a uuid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChunkserverUuidRow(pub(crate) ChunkserverId);

/// A pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoolRow {
    pub(crate) name: String,
    /// Replicas of each copyset.
    pub(crate) replicas: u32,
    /// Number of copysets.
    pub(crate) copysets: u32,
}

/// The pool with a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoolNameRow(pub(crate) PoolId);

/// A replica of a copyset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaRow {
    /// Its id, never reused.
    pub(crate) replica: ReplicaId,
    pub(crate) chunkserver: ChunkserverId,
    /// Whether its chunkserver has reported it. After that it is never created empty again (INV).
    pub(crate) created: bool,
}

/// A copyset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopysetRow {
    pub(crate) pool: PoolId,
    /// Counts membership changes.
    pub(crate) conf_epoch: u64,
    pub(crate) replicas: Vec<ReplicaRow>,
}

/// Marks that a chunkserver has a replica of a copyset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostedRow;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MoveState {
    /// The new replica is created, catches up and replaces the old one as a voter.
    Adding,
    /// The new replica must be removed from the group again.
    Cancelling,
}

/// A move in progress: a new replica replaces an old one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MoveRow {
    pub(crate) removed: ReplicaId,
    pub(crate) added: ReplicaRow,
    pub(crate) state: MoveState,
    pub(crate) started_unix_ms: u64,
}

/// Why a chunkserver is out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OutReason {
    /// It was silent for too long. The MDS marks it in again when it reports.
    Silent,
    /// An operator marked it out.
    Asked,
}

impl OutReason {
    /// The name shown in listings.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Silent => "silent",
            Self::Asked => "asked",
        }
    }
}

/// Marks a chunkserver as out: its replicas move away, and it gets no new ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutRow {
    pub(crate) reason: OutReason,
    pub(crate) since_unix_ms: u64,
}

/// Present while rebalancing is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RebalancePausedRow {
    pub(crate) since_unix_ms: u64,
}

/// Which process holds a chunkserver's identity. See [`crate::machine::identity`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct IdentityRow {
    /// The process that registered last; 0 for older builds, which send no incarnation.
    pub(crate) incarnation: u64,
    /// The highest value that the disk has reported. Up to a minute stale while the process runs.
    pub(crate) promised: u64,
}

/// Bytes per second for all moves together, except rebuilds. 0 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RebalanceLimitRow(pub(crate) u64);
