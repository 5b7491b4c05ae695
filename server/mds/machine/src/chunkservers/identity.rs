//! Which process holds a chunkserver's identity, and its disk's high-water mark.
//!
//! A chunkserver process picks a random *incarnation* at each start. The last one to register holds
//! the identity. The *high-water mark* counts its log batches, and grows with every acknowledgement
//! or vote. The leader decides whether a process may claim at all. Invariants:
//! - The stored count never decreases, so a lower one reveals a disk restored from an older copy.
//! - An empty folder at a known address becomes a new chunkserver only if the operator says so.
//! - A claim has no effect if the holder changed after the leader checked it.

use crate::Step;
use crate::chunkservers::maintenance;
use crate::chunkservers::rows::{ChunkserverRow, ChunkserverUuidRow, IdentityRow, NodeMarksRow};
use crate::outcome::CommandOutcome;
use crate::placement::rows::CopysetRow;
use crate::placement::topology::Registration;
use crate::placement::{failover, topology};
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use ogee_common::id::ChunkserverId;
use serde::{Deserialize, Serialize};

/// A process's request for a chunkserver identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub registration: Registration,
    pub incarnation: u64,
    /// Its disk's high-water mark when it started.
    pub high_water_mark: u64,
    /// The highest `high_water_mark` value that the leader has in memory for this disk.
    pub remembered: u64,
    /// The incarnation that held the identity when the leader checked the claim; 0 if none.
    pub instead_of: u64,
    /// The operator says that the folder is empty because the disk is new.
    pub new_disk: bool,
}

/// Commands on identities. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IdentityCommand {
    /// A process takes an identity.
    Claim(Claim),
    /// Saves the high-water marks of these disks.
    SaveHighWaterMarks { marks: Vec<(ChunkserverId, u64)> },
    /// Saves the high-water marks of the MDS nodes. `has_older_copy` says that a node was restored
    /// from an older copy, so the metadata may have forgotten a failover.
    SaveNodeMarks { marks: NodeMarksRow, has_older_copy: bool },
}

/// Carries out a command.
///
/// # Errors
/// Those of [`crate::placement::topology::register`]; `AddressTaken`; `PlanOutdated` when another
/// incarnation has the identity.
pub fn run(tx: &mut Tx<'_>, command: &IdentityCommand, now_unix_ms: u64) -> Step {
    match command {
        IdentityCommand::Claim(claim) => take(tx, claim, now_unix_ms),
        IdentityCommand::SaveNodeMarks { marks, has_older_copy } => {
            tx.put(&(), marks);
            if *has_older_copy {
                for (copyset, _) in tx.all::<CopysetRow>()? {
                    failover::forget_current(tx, copyset, now_unix_ms)?;
                }
            }
            Ok(CommandOutcome::Done)
        }
        IdentityCommand::SaveHighWaterMarks { marks } => {
            for (id, high_water_mark) in marks {
                let row = of(tx, *id)?;
                if *high_water_mark > row.high_water_mark {
                    tx.put(id, &IdentityRow { high_water_mark: *high_water_mark, ..row });
                }
            }
            Ok(CommandOutcome::Done)
        }
    }
}

/// A chunkserver's identity row, or the default if it has none.
pub fn of(tx: &Tx<'_>, id: ChunkserverId) -> Step<IdentityRow> {
    Ok(tx.get::<IdentityRow>(&id)?.unwrap_or_default())
}

fn take(tx: &mut Tx<'_>, claim: &Claim, now_unix_ms: u64) -> Step {
    if !claim.new_disk {
        refuse_taken_address(tx, &claim.registration)?;
    }
    let (id, cluster) = topology::register(tx, &claim.registration, now_unix_ms)?;
    let row = of(tx, id)?;
    if row.incarnation != claim.instead_of && row.incarnation != claim.incarnation {
        return Err(CommandRefusal::PlanOutdated.into());
    }
    if row.incarnation != claim.incarnation {
        maintenance::note_start(tx, &claim.registration.host)?;
    }
    let known = row.high_water_mark.max(claim.remembered);
    let older_than = if claim.high_water_mark < known { known } else { 0 };
    let high_water_mark = known.max(claim.high_water_mark);
    tx.put(&id, &IdentityRow { incarnation: claim.incarnation, high_water_mark });
    Ok(CommandOutcome::Claimed { id, cluster, older_than })
}

/// Refuses an empty folder at a known address with `AddressTaken`: the disk may not be mounted.
pub fn refuse_taken_address(tx: &Tx<'_>, new: &Registration) -> Step<()> {
    if new.id.0 != 0 || tx.has::<ChunkserverUuidRow>(&new.uuid)? {
        return Ok(());
    }
    let rows = tx.all::<ChunkserverRow>()?;
    match rows.into_iter().rfind(|(_, row)| row.addr == new.addr) {
        Some((id, row)) => {
            Err(CommandRefusal::AddressTaken { id, addr: row.addr, host: row.host }.into())
        }
        None => Ok(()),
    }
}
