//! Commands that take a volume from the client that has it attached, as a part of what they do.
//!
//! Invariant: **a refused command takes nothing from anybody.** Everything is checked in the
//! command that ends the attach. Nobody ends an attach first and asks for the rest afterwards: the
//! guest would have lost its disk for nothing. See also [`super::clones::rollback`].

use super::command::Outcome;
use super::namespace::Which;
use super::tx::Tx;
use super::{Step, attach, info, namespace};
use ogee_common::id::{AttachEpoch, VolumeId};
use serde::{Deserialize, Serialize};

/// What can be done with a volume that a client has. New ones are added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TakingCommand {
    /// Deletes a volume, or an empty folder, whoever has it attached.
    Delete { path: String, owner: String },
    /// Attaches the volume with this number, whatever it is called, taking over from this attach.
    Attach { volume: VolumeId, client: u64, description: String, takes_over: Option<AttachEpoch> },
}

/// Carries out a command.
///
/// # Errors
/// Those of [`namespace::delete`] but `Attached`, and those of [`attach::attach`].
pub(crate) fn run(tx: &mut Tx<'_>, command: &TakingCommand) -> Step<Outcome> {
    match command {
        TakingCommand::Delete { path, owner } => delete(tx, path, owner),
        TakingCommand::Attach { volume, client, description, takes_over } => {
            let found = Which::Number(*volume).find(tx)?;
            attach::grant_to(tx, found, *client, description, *takes_over)
        }
    }
}

/// Answers with the volume as it was, if a client had it.
fn delete(tx: &mut Tx<'_>, path: &str, owner: &str) -> Step<Outcome> {
    let attached = namespace::volume(tx, path).ok().filter(|(_, row)| row.attached.is_some());
    let Some((id, mut row)) = attached else { return namespace::delete(tx, path, owner) };
    let before = info::volume(tx, id, &row)?;
    row.attached = None;
    tx.put(&id, &row);
    // If this is refused, the line before it has not happened either.
    namespace::delete(tx, path, owner)?;
    Ok(Outcome::Volume(Box::new(before)))
}
