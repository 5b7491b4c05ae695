//! The rows of an attachment and a live migration. `docs/internals/formats/mds.md` has their byte
//! formats.

use crate::refusal::CommandRefusal;
use ogee_common::id::AttachEpoch;
use ogee_common::owner::Owner;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachRow {
    pub epoch: AttachEpoch,
    /// The id of the SDK process. Both this and `holder` are 0 for an attach that a metadata
    /// recovery has found.
    pub client: u64,
    /// The client's description of itself, for display.
    pub description: String,
    /// The holder's random id. Any client that knows it may resume the attach.
    pub holder: u64,
    /// The VM, claim or mapping for which the volume is attached; `None` for a tool.
    pub owner: Option<Owner>,
}

impl AttachRow {
    /// Whether the MDS itself has made this attach to reserve the volume for an NVMe export, and no
    /// gateway has taken it up yet.
    pub const fn is_reserved(&self) -> bool {
        self.client == 0 && self.holder != 0
    }

    /// Describes who has the volume, for messages.
    pub fn holder(&self) -> String {
        match &self.owner {
            Some(owner) => format!("{} for {owner}", self.description),
            None => self.description.clone(),
        }
    }

    /// Whether `wanted` may have the volume once this attach's client is gone.
    pub fn passes_to(&self, wanted: Option<&Owner>) -> bool {
        self.owner.as_ref().is_none_or(|owner| wanted.is_some_and(|wanted| owner.is(wanted)))
    }

    /// The refusal of a command that needs the volume detached.
    pub fn refusal(self) -> CommandRefusal {
        CommandRefusal::Attached { by: self.holder(), epoch: self.epoch }
    }
}

/// A live migration; see [`crate::attach::migration`]. All fields except `from` describe the
/// destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationRow {
    /// The source's attach when the migration began. The source may have resumed it since.
    pub from: AttachEpoch,
    pub holder: u64,
    pub client: u64,
    pub description: String,
    /// The name in the destination's certificate.
    pub host: Option<String>,
}
