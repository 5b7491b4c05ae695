//! The rows of the cluster as a whole. `docs/internals/formats/mds.md` has their byte formats.

use ogee_common::id::ChunkserverId;
use serde::{Deserialize, Serialize};

/// Whether all servers have metrics. Without the row, they do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricsRow(pub bool);

/// The identity of the cluster, written once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRow {
    /// The cluster's random id.
    pub cluster: [u8; 16],
    pub created_unix_ms: u64,
}

/// A lead: one period in which an MDS node was leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeadRow {
    /// Random, so that diverged copies of the metadata have different tags.
    pub tag: [u8; 16],
    /// The first revision that contains this row.
    pub revision: u64,
}

/// The metadata's version. Every command that changes a row raises it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRow {
    /// Number of the last lead; 0 before the first.
    pub lead: u64,
    /// Number of commands that changed something.
    pub revision: u64,
}

/// The feature level that every node must support. See [`crate::cluster::level`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LevelRow(pub u32);

/// Identifies a state of the metadata. Chunkservers store the newest version that they receive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataVersion {
    /// The lead that issued this version.
    pub lead: u64,
    pub tag: [u8; 16],
    pub revision: u64,
}

/// A recovery that this metadata knows of, by [`MetadataVersion::recovery`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryRow {
    /// The recovery is part of this metadata's history.
    Own,
    /// Another MDS did the recovery while this one kept running. The disks that the other MDS has
    /// used are refused.
    Rival,
}

/// A chunkserver has seen newer metadata. The MDS refuses unsafe commands until an operator runs a
/// recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutdatedRow {
    pub chunkserver: ChunkserverId,
    pub seen: MetadataVersion,
    pub since_unix_ms: u64,
}

/// An MDS node, keyed by its number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MdsNodeRow {
    /// Where it listens, `ip:port`.
    pub addr: String,
    /// Random id of its data directory.
    pub instance: [u8; 16],
    /// Removal is permanent.
    pub removed: bool,
}

impl MdsNodeRow {
    /// Whether a message describes this node's data directory.
    pub fn is(&self, node: &ogee_proto::mds::MdsNode) -> bool {
        self.instance[..] == node.instance[..]
    }
}
