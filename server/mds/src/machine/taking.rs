//! Deletion of a volume that a client may have attached.
//!
//! Invariant: **a refused command detaches no client.** The command that ends the attach also makes
//! every check. If a separate, later command failed, the guest would have lost its disk for
//! nothing. See also [`super::clones::rollback`].

use super::{CommandOutcome, Step, Tx, info, namespace, unless_refused};

/// Deletes an empty folder, or a volume even if it is attached. If the volume was attached, returns
/// its state before the deletion.
pub(crate) fn delete(tx: &mut Tx<'_>, path: &str, owner: &str) -> Step {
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
