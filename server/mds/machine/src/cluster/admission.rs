//! Refuses commands while the metadata is known to be older than the cluster. [`super::version`]
//! detects that.

use crate::Step;
use crate::access::commands::AccessCommand;
use crate::cluster::version;
use crate::command::Command;
use crate::placement::salvage::SalvageCommand;
use crate::tx::Tx;

/// Refuses commands that are unsafe on outdated metadata: allocating ids, deleting, attaching.
pub fn admit(tx: &Tx<'_>, command: &Command) -> Step<()> {
    let ends_attach = matches!(command, Command::DetachVolume { .. });
    if ends_attach || is_about_mds(command) { Ok(()) } else { version::refuse_outdated(tx) }
}

/// Whether a command concerns only the MDS itself. These are allowed on outdated metadata. A
/// storage host may have to join before the recovery, so that its disks can report.
fn is_about_mds(command: &Command) -> bool {
    use Command as C;
    matches!(
        command,
        C::FormCluster { .. }
            | C::BeginLead { .. }
            | C::NoteOutdated { .. }
            | C::Recovery(_)
            | C::MdsNode(_)
            | C::Access(
                AccessCommand::Invite { .. }
                    | AccessCommand::UseInvitation(_)
                    | AccessCommand::CancelInvitations { .. }
            )
            | C::RaiseLevel { .. }
    )
}

/// Whether a command must wait until the metadata is known to be current. Commands that a heartbeat
/// causes need not wait, because that heartbeat has just shown that its chunkserver has seen no
/// newer metadata.
pub fn is_of_client(command: &Command) -> bool {
    use Command as C;
    let of_chunkserver = matches!(
        command,
        C::Identity(_)
            | C::Salvage(SalvageCommand::Finish { .. })
            | C::Failover(_)
            | C::ReplicasCreated { .. }
            | C::TasksDone { .. }
            | C::FinishMove { .. }
            | C::FinishRemoval { .. }
            | C::EndMove { .. }
    );
    !of_chunkserver && !is_about_mds(command)
}
