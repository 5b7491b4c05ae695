//! Which process speaks for a chunkserver, and how much its disk has promised.
//!
//! Each start of a chunkserver process draws a number, its *incarnation*. The one that registered
//! last has the identity. Its log counts batches, and that count, here *promised*, only grows with
//! what it acknowledged or voted. Invariants: the number kept here never falls, so a disk that was
//! restored from an older copy is known by a lower one; an empty folder at the address of a known
//! chunkserver becomes a new one only if the operator said so; a claim that was judged against
//! another holder than the present one changes nothing. Who may claim at all (does the holder
//! live?) is decided by [`crate::claims`].

use super::command::{Outcome, Registration};
use super::row::{ChunkserverRow, ChunkserverUuidRow, IdentityRow};
use super::tx::Tx;
use super::{Step, topology};
use crate::refusal::Refusal;
use ogee_common::id::ChunkserverId;
use serde::{Deserialize, Serialize};

/// A process that wants to speak for a chunkserver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    /// Who it says it is.
    pub(crate) registration: Registration,
    /// Its incarnation.
    pub(crate) incarnation: u64,
    /// What its disk had promised when it started.
    pub(crate) promised: u64,
    /// What the leader remembers that the disk has promised.
    pub(crate) remembered: u64,
    /// The incarnation that had the identity when this was decided; 0: none.
    pub(crate) instead_of: u64,
    /// The operator says that the folder is empty because the disk is new.
    pub(crate) new_disk: bool,
}

/// What can be asked about identities. New ones are added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum IdentityCommand {
    /// A process takes an identity.
    Claim(Claim),
    /// These disks have promised so much.
    Promised { promised: Vec<(ChunkserverId, u64)> },
}

/// Carries out a command.
///
/// # Errors
/// Those of [`topology::register`]; `AddressTaken`; `PlanOutdated` when another incarnation has the
/// identity.
pub(crate) fn run(tx: &mut Tx<'_>, command: &IdentityCommand, now_unix_ms: u64) -> Step<Outcome> {
    match command {
        IdentityCommand::Claim(claim) => take(tx, claim, now_unix_ms),
        IdentityCommand::Promised { promised } => {
            for (id, promised) in promised {
                let row = of(tx, *id)?;
                if *promised > row.promised {
                    tx.put(id, &IdentityRow { promised: *promised, ..row });
                }
            }
            Ok(Outcome::Done)
        }
    }
}

/// What is known of a chunkserver's identity; of one that never said anything, nothing.
pub(crate) fn of(tx: &Tx<'_>, id: ChunkserverId) -> Step<IdentityRow> {
    Ok(tx.get::<IdentityRow>(&id)?.unwrap_or_default())
}

fn take(tx: &mut Tx<'_>, claim: &Claim, now_unix_ms: u64) -> Step<Outcome> {
    if !claim.new_disk {
        refuse_taken_address(tx, &claim.registration)?;
    }
    let outcome = topology::register(tx, &claim.registration, now_unix_ms)?;
    let Outcome::Registered { id, cluster } = outcome else { return Ok(outcome) };
    let row = of(tx, id)?;
    if row.incarnation != claim.instead_of && row.incarnation != claim.incarnation {
        return Err(Refusal::PlanOutdated.into());
    }
    let known = row.promised.max(claim.remembered);
    let is_older = claim.promised < known;
    tx.put(
        &id,
        &IdentityRow { incarnation: claim.incarnation, promised: known.max(claim.promised) },
    );
    Ok(Outcome::Claimed { id, cluster, older_than: if is_older { known } else { 0 } })
}

/// An empty folder where a chunkserver served before may be a disk that is not mounted.
///
/// # Errors
/// `AddressTaken`.
pub(crate) fn refuse_taken_address(tx: &Tx<'_>, new: &Registration) -> Step<()> {
    if new.id.0 != 0 || tx.get::<ChunkserverUuidRow>(&new.uuid)?.is_some() {
        return Ok(());
    }
    let rows = tx.scan::<ChunkserverRow>(&(), None, usize::MAX)?;
    match rows.into_iter().rfind(|(_, row)| row.addr == new.addr) {
        Some((id, row)) => Err(Refusal::AddressTaken { id, addr: row.addr, host: row.host }.into()),
        None => Ok(()),
    }
}
