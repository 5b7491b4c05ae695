//! The cluster's feature level: which commands and rows every MDS node can read.
//! | level | what it adds |
//! | --- | --- |
//! | 1 | the base |
//! | 2 | `LimitRebalance` |
//!
//! No release has level 1. It exists so that the upgrade test has a real command to be refused.
//!
//! A new cluster starts at the level of its build. An existing one keeps its level until the
//! operator finalises the upgrade. Invariants: the leader proposes only commands that the level
//! allows ([`needed`]). At an older level, a command changes the same rows as in the older build.
//! So both builds can run side by side, and any node can be downgraded. See
//! `docs/internals/upgrades.md`.

use crate::Step;
use crate::cluster::rows::LevelRow;
use crate::command::Command;
use crate::outcome::CommandOutcome;
use crate::tx::{RowError, Tx};
use ogee_proto::feature_level;

/// The level of a cluster that has never raised it.
const BASE: u32 = 1;

pub fn of(tx: &Tx<'_>) -> Result<u32, RowError> {
    Ok(tx.get::<LevelRow>(&())?.map_or(BASE, |LevelRow(level)| level))
}

/// Fails with `TooOld` if only a newer build knows `level`.
pub fn check(level: u32) -> Result<(), RowError> {
    if level > feature_level() { Err(RowError::TooOld { level }) } else { Ok(()) }
}

/// Raises the level. Idempotent. Fails with `TooOld`: the replica stops.
pub(crate) fn raise(tx: &mut Tx<'_>, to: u32) -> Step {
    check(to)?;
    if to > of(tx)? {
        tx.put(&(), &LevelRow(to));
    }
    Ok(CommandOutcome::Done)
}

/// The lowest level at which every node can decode a command. A new command needs a new level,
/// unless the current level is unreleased.
pub const fn needed(command: &Command) -> u32 {
    use Command as C;
    match command {
        C::FormCluster { .. }
        | C::CreateVolume { .. }
        | C::DeleteVolume { .. }
        | C::RenameVolume { .. }
        | C::ExtendVolume { .. }
        | C::CreateSnapshot { .. }
        | C::ConfirmSnapshot { .. }
        | C::SealSnapshot { .. }
        | C::DeleteSnapshot { .. }
        | C::ReapSnapshot { .. }
        | C::CloneVolume { .. }
        | C::RollbackVolumes { .. }
        | C::ReplaceContent(_)
        | C::StageContent(_)
        | C::SetOrigin { .. }
        | C::AdoptDisk { .. }
        | C::SetLabels { .. }
        | C::Rekey { .. }
        | C::Access(_)
        | C::Peer(_)
        | C::Repository(_)
        | C::AttachVolume { .. }
        | C::DetachVolume { .. }
        | C::TakeVolume { .. }
        | C::BeginHold { .. }
        | C::EndHold { .. }
        | C::AllocateSegment { .. }
        | C::ReplicasCreated { .. }
        | C::TasksDone { .. }
        | C::Pool(_)
        | C::PoolMove(_)
        | C::ReleaseVolume { .. } | C::BeginMigration { .. } | C::HandOverVolume { .. }
        | C::CreateGroup { .. }
        | C::ConfirmGroup { .. }
        | C::DropGroup { .. }
        | C::SetOut { .. }
        | C::StartMove { .. }
        | C::StartRemoval { .. }
        | C::FinishRemoval { .. }
        | C::CancelMove { .. }
        | C::FinishMove { .. }
        | C::EndMove { .. }
        | C::RemoveChunkserver { .. }
        | C::Maintenance(_)
        | C::SetMetrics { .. }
        | C::FlattenVolume { .. }
        | C::SetLimits { .. }
        | C::ServiceTask(_)
        | C::Policy(_)
        | C::Mirror(_)
        | C::Nvme(_)
        | C::Notify(_)
        | C::Vm(_)
        | C::CreateLazyVolume { .. }
        | C::CompleteBackup { .. }
        | C::BeginLead { .. }
        | C::DeleteOrphan { .. }
        | C::Identity(_)
        | C::Disk(_)
        | C::Salvage(_)
        | C::Failover(_)
        | C::MdsNode(_)
        | C::RecordDeletion(_)
        | C::RecordProblems { .. }
        | C::FlattenLayer { .. }
        | C::Trash(_)
        | C::OrderScrub { .. }
        | C::PauseRebalance { .. }
        // Raising the level is allowed at any level, because the leader has already checked that
        // every node supports the new one.
        | C::RaiseLevel { .. }
        // The commands that detect and replace outdated metadata must work at any level, because
        // the level in that metadata may be outdated too.
        | C::NoteOutdated { .. }
        | C::Recovery(_) => BASE,
        C::LimitRebalance { .. } => 2,
    }
}
