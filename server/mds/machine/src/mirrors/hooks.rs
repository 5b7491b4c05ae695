//! Refuses the commands of other features that would change a mirrored volume in a forbidden way.

use crate::attach::AttachWay;
use crate::command::Command;
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::trash::TrashCommand;
use crate::{Step, attach, mirrors, unless_refused};

/// Refuses commands that would change a secondary or a demoted volume. A mirror sync may attach a
/// secondary only while that sync is running.
pub(crate) fn admit(tx: &Tx<'_>, command: &Command) -> Step<()> {
    let at_path = |path: &str| match unless_refused(namespace::volume(tx, path))? {
        Some((id, _)) => mirrors::require_writable(tx, id, None),
        None => Ok(()),
    };
    match command {
        Command::DeleteVolume { path, .. }
        | Command::Trash(TrashCommand::TrashVolume { path, .. })
        | Command::RenameVolume { path, .. }
        | Command::ExtendVolume { path, .. }
        | Command::SetLimits { path, .. }
        | Command::HandOverVolume { path, .. }
        | Command::SetLabels { path, snapshot: None, .. } => at_path(path),
        Command::RollbackVolumes { parts } => parts.iter().try_for_each(|part| at_path(&part.path)),
        Command::BeginMigration { volume, .. } | Command::AdoptDisk { volume, .. } => {
            mirrors::require_writable(tx, *volume, None)
        }
        Command::StageContent(wanted) => mirrors::require_writable(tx, wanted.volume, None),
        Command::ReplaceContent(wanted) => {
            mirrors::require_writable(tx, wanted.volume, None)?;
            mirrors::require_writable(tx, wanted.source, None)
        }
        Command::AttachVolume { volume, applicant, way: AttachWay::MirrorSync } => {
            mirrors::require_running_sync(tx, attach::find(tx, volume)?.0, applicant.holder)
        }
        Command::AttachVolume { volume, applicant, .. } => {
            mirrors::require_writable(tx, attach::find(tx, volume)?.0, Some(applicant.holder))
        }
        _ => Ok(()),
    }
}
