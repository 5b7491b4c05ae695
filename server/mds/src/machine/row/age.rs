//! Rows that track the metadata's version. See [`crate::machine::age`]; format rules in [`super`].

use ogee_common::id::ChunkserverId;
use serde::{Deserialize, Serialize};

/// A lead: one period in which an MDS node was leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeadRow {
    /// Random, so that diverged copies of the metadata have different tags.
    pub(crate) tag: [u8; 16],
    /// The first metadata version that contains this row.
    pub(crate) version: u64,
}

/// The metadata's version. Every command that changes a row raises it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VersionRow {
    /// Number of the last lead; 0 before the first.
    pub(crate) lead: u64,
    /// Number of commands that changed something.
    pub(crate) version: u64,
}

/// The feature level that every node must support. See [`crate::machine::level`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LevelRow(pub(crate) u32);

/// Identifies a state of the metadata. Chunkservers store the newest mark that they receive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// The lead that issued the mark.
    pub(crate) lead: u64,
    /// That lead's tag.
    pub(crate) tag: [u8; 16],
    pub(crate) version: u64,
}

/// A chunkserver has seen newer metadata. The MDS refuses unsafe commands until an operator runs a
/// recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutdatedRow {
    pub(crate) chunkserver: ChunkserverId,
    pub(crate) seen: Mark,
    pub(crate) since_unix_ms: u64,
}

/// A replica that was replaced, or that an operator allowed to be deleted. The MDS orders the
/// deletion whenever a chunkserver reports the replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetiredRow {
    /// The replica's host. Informational.
    pub(crate) chunkserver: ChunkserverId,
}

/// A page of recovered metadata that awaits installation. See [`crate::machine::recovery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StagedRow {
    /// Rows in the page format of [`crate::machine::dump`].
    pub(crate) page: Vec<u8>,
}
