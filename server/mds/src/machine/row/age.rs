//! Rows that say how new the metadata is. See [`crate::machine::age`]; rules as in [`super`].

use ogee_common::id::ChunkserverId;
use serde::{Deserialize, Serialize};

/// A lead that began: one time that an MDS node came to lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeadRow {
    /// Random. Two copies of the metadata that went on separately differ in it.
    pub(crate) tag: [u8; 16],
    /// The version of the metadata with this row in it.
    pub(crate) version: u64,
}

/// How new the metadata is. Changed by every command that changes anything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VersionRow {
    /// Number of the last lead; 0 before the first.
    pub(crate) lead: u64,
    /// Number of commands that changed something.
    pub(crate) version: u64,
}

/// The lowest build that can be among the nodes: see [`crate::machine::age::LEVEL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LevelRow(pub(crate) u32);

/// A state of the metadata, as it is told to chunkservers and remembered by them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// The lead in which it was told.
    pub(crate) lead: u64,
    /// That lead's tag.
    pub(crate) tag: [u8; 16],
    /// The version then.
    pub(crate) version: u64,
}

/// Somebody has seen newer metadata than this. Until an operator has recovered it, no command that
/// could hurt is carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutdatedRow {
    /// Who has seen it.
    pub(crate) chunkserver: ChunkserverId,
    /// What it has seen.
    pub(crate) seen: Mark,
    /// When that was noticed, for people.
    pub(crate) since_unix_ms: u64,
}

/// The replica of the key was replaced, or an operator gave it up: its chunkserver is to delete it,
/// whenever it comes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetiredRow {
    /// Where it was, for people.
    pub(crate) chunkserver: ChunkserverId,
}

/// A piece of the metadata that is to take the place of all rows. See [`crate::machine::recovery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StagedRow {
    /// Rows, as [`crate::machine::dump`] writes a page of them.
    pub(crate) page: Vec<u8>,
}
