//! Commands that take a volume away from its attached client.
//!
//! Invariant: **a refused command detaches no client.** The command that ends the attach also makes
//! every check. If a separate, later command failed, the guest would have lost its disk for
//! nothing. See also [`super::clones::rollback`].

use super::namespace::VolumeSelector;
use super::{CommandOutcome, CommandRefusal, Step, Tx, attach, info, namespace, unless_refused};
use ogee_common::id::{AttachEpoch, VolumeId};
use serde::{Deserialize, Serialize};

/// Commands that may end an attach. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TakingCommand {
    /// Deletes an empty folder, or a volume even if it is attached.
    Delete { path: String, owner: String },
    /// Attaches a volume by id and replaces the attach `takes_over`.
    Attach { volume: VolumeId, client: u64, description: String, takes_over: Option<AttachEpoch> },
    /// Like `Attach`, but fails with `Fenced` if the attach `epoch` has ended. The content may have
    /// changed since then.
    Resume { volume: VolumeId, client: u64, description: String, epoch: AttachEpoch },
}

/// Carries out a command.
///
/// # Errors
/// Those of [`namespace::delete`] but `Attached`, and those of [`attach::attach`].
pub(crate) fn run(tx: &mut Tx<'_>, command: &TakingCommand) -> Step {
    match command {
        TakingCommand::Delete { path, owner } => delete(tx, path, owner),
        TakingCommand::Attach { volume, client, description, takes_over } => {
            let found = VolumeSelector::Number(*volume).find(tx)?;
            attach::attach(tx, found, *client, description, *takes_over)
        }
        TakingCommand::Resume { volume, client, description, epoch } => {
            let (id, row) = VolumeSelector::Number(*volume).find(tx)?;
            if row.attached.is_none() {
                return Err(CommandRefusal::Fenced { given: *epoch, current: row.epoch }.into());
            }
            attach::attach(tx, (id, row), *client, description, Some(*epoch))
        }
    }
}

/// If the volume was attached, returns its state before the deletion.
fn delete(tx: &mut Tx<'_>, path: &str, owner: &str) -> Step {
    let attached =
        unless_refused(namespace::volume(tx, path))?.filter(|(_, row)| row.attached.is_some());
    let Some((id, mut row)) = attached else { return namespace::delete(tx, path, owner) };
    let before = info::volume(tx, id, &row)?;
    row.attached = None;
    tx.put(&id, &row);
    // A refusal also discards the detach above.
    namespace::delete(tx, path, owner)?;
    Ok(CommandOutcome::Volume(Box::new(before)))
}
