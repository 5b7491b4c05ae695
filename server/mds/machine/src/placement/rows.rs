//! The rows of pools, copysets and replicas. `docs/internals/formats/mds.md` has their byte
//! formats.

use ogee_common::id::{ChunkserverId, CopysetId, PoolId, ReplicaId, VolumeId};
use ogee_proto::mds;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverRow {
    /// The only replica that is known to have every write. `None` if any may be stale.
    pub sole: Option<ReplicaId>,
    /// The Raft term in which `sole` was allowed to become the only voter.
    pub term: u64,
    pub since_unix_ms: u64,
}

/// An admin has accepted that a pool survives no failure. Only pools of one replica have this row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedRiskRow;

/// A pool whose cold pages are compressed, or once were.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompressionRow {
    pub is_on: bool,
    /// How long a page must stay unchanged before it is compressed.
    pub after_seconds: u64,
    /// Changes whenever an admin requests a pass.
    pub pass: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolRow {
    pub name: String,
    /// The number of replicas that each copyset should have. Replica moves adjust the copysets to
    /// it.
    pub replicas: u32,
    /// Number of copysets.
    pub copysets: u32,
    /// The number of copysets that the operator has asked for, or 0 to grow with the number of
    /// disks.
    pub copysets_wanted: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolNameRow(pub PoolId);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRow {
    /// Its id, never reused.
    pub replica: ReplicaId,
    pub chunkserver: ChunkserverId,
    /// Whether the replica's chunkserver has reported that it exists. From then on it must never be
    /// created empty again, because it would have forgotten its Raft votes and log (INV).
    pub created: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopysetRow {
    pub pool: PoolId,
    /// Counts membership changes.
    pub conf_epoch: u64,
    pub replicas: Vec<ReplicaRow>,
}

/// Marks that a chunkserver has a replica of a copyset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostedRow;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveState {
    /// The new replica is created, catches up and becomes a voter. The old one leaves.
    Adding,
    /// The new replica must be removed from the group again.
    Cancelling,
}

/// A move in progress: a copyset gains a replica, loses one, or both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRow {
    pub removed: Option<ReplicaId>,
    pub added: Option<ReplicaRow>,
    pub state: MoveState,
    pub started_unix_ms: u64,
}

impl MoveRow {
    /// The replicas that the copyset has once the move is complete.
    pub fn members_after(&self, row: &CopysetRow) -> Vec<ReplicaRow> {
        let successor =
            |r: &ReplicaRow| if Some(r.replica) == self.removed { self.added } else { Some(*r) };
        let extra = self.added.filter(|_| self.removed.is_none());
        row.replicas.iter().filter_map(successor).chain(extra).collect()
    }

    /// The chunkserver of the new replica.
    pub fn target(&self) -> Option<ChunkserverId> {
        self.added.map(|added| added.chunkserver)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutReason {
    /// It was silent for too long. The MDS marks it in again when it reports.
    Silent,
    /// An operator marked it out.
    Asked,
    /// An operator declared it lost. It never comes back.
    Lost,
    /// Its drive keeps failing. Only an operator marks it in again.
    Failing,
    /// Its process keeps crashing. The MDS marks it in again after a long period without a crash.
    Flapping,
}

impl OutReason {
    pub const fn to_wire(self) -> mds::OutReason {
        match self {
            Self::Silent => mds::OutReason::Silent,
            Self::Asked => mds::OutReason::Asked,
            Self::Lost => mds::OutReason::Lost,
            Self::Failing => mds::OutReason::Failing,
            Self::Flapping => mds::OutReason::Flapping,
        }
    }
}

/// Marks a chunkserver as out: its replicas move away, and it gets no new ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutRow {
    pub reason: OutReason,
    pub since_unix_ms: u64,
}

/// Present while rebalancing is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalancePausedRow {
    pub since_unix_ms: u64,
}

/// Bytes per second for all moves together, except rebuilds. 0 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceLimitRow(pub u64);

/// A chunkserver that was declared lost. The row stays when the chunkserver is removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostChunkserverRow {
    /// The copysets that may have lost writes when this chunkserver was lost.
    pub copysets: Vec<CopysetId>,
    /// The highest volume id at the time of that loss. Later volumes cannot have lost writes in it.
    pub last_volume: VolumeId,
}

/// Takes the place of the [`CopysetRow`] of a copyset without a survivor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostCopysetRow;

/// A salvage in progress. The copyset may have lost writes, and refuses clients until its leader
/// has reported `task` as done.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SalvageRow {
    pub task: u64,
    /// `None` if the copyset continues with all its members, from older copies.
    pub survivor: Option<Survivor>,
    /// The copyset's replicas before the salvage, including the survivor under its old id.
    pub former: Vec<ReplicaRow>,
}

/// A former replica of a salvaged copyset. It is kept while the survivor is the only member, in
/// case the survivor is lost too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FallbackRow(pub ReplicaRow);

/// The replica from which a salvaged copyset continues, under its old and its new id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    pub old: ReplicaId,
    pub new: ReplicaRow,
}

/// A replica that was replaced, or that an operator allowed to be deleted. The MDS orders the
/// deletion whenever a chunkserver reports the replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredRow {
    /// The replica's host. Informational.
    pub chunkserver: ChunkserverId,
}
