//! Notification targets, what each has been told, and the failed backups that must be reported to
//! them.
//!
//! The leader decides what to send (`ogee_mds_planners::announcer`), and records each delivery
//! afterwards. A new leader continues from these rows, so it repeats at most one message.
//!
//! Invariant: no row or command holds a webhook's URL or a mail password in the clear.

pub mod refusal;
pub mod rows;

use crate::notify::refusal::{NotifyRefusal, TARGETS_MAX};
use crate::notify::rows::{
    FailedBackup, FailedBackupsRow, NotifyProgress, NotifySettings, NotifyTargetRow,
};
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::service_tasks::rows::{ServiceTaskRow, ServiceTaskState, TaskTenantRow};
use crate::tx::Tx;
use crate::{Step, service_tasks};
use ogee_common::id::ServiceTaskId;
use ogee_proto::Work;
use serde::{Deserialize, Serialize};

/// How many failed backups are stored in detail. Older failures are only counted.
const FAILED_BACKUPS_KEPT: usize = 20;
/// Limits on the record of one failure: how many volumes are named, and the length of the error.
const VOLUMES_NAMED_MAX: usize = 4;
const ERROR_BYTES_MAX: usize = 400;

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifyCommand {
    Add {
        name: String,
        settings: NotifySettings,
    },
    Remove {
        name: String,
    },
    /// Records a delivery. It does nothing if the target with this id has been removed.
    Delivered {
        name: String,
        id: u64,
        progress: NotifyProgress,
    },
}

/// Looks up a target, or fails with `NotFound`.
pub fn find(tx: &Tx<'_>, name: &String) -> Step<NotifyTargetRow> {
    let missing = || CommandRefusal::Notify(NotifyRefusal::NoSuchTarget(name.clone()));
    Ok(tx.get(name)?.ok_or_else(missing)?)
}

/// Carries out a command. Fails with a [`NotifyRefusal`].
pub fn run(tx: &mut Tx<'_>, command: &NotifyCommand) -> Step {
    match command {
        NotifyCommand::Add { name, settings } => {
            if tx.has::<NotifyTargetRow>(name)? {
                return Err(CommandRefusal::Notify(NotifyRefusal::NameTaken(name.clone())).into());
            }
            if tx.all::<NotifyTargetRow>()?.len() >= TARGETS_MAX {
                return Err(CommandRefusal::Notify(NotifyRefusal::TooMany).into());
            }
            let failed_backups = tx.get::<FailedBackupsRow>(&())?.map_or(0, |row| row.count);
            let progress = NotifyProgress { failed_backups, ..NotifyProgress::default() };
            tx.put(name, &NotifyTargetRow { settings: settings.clone(), progress });
        }
        NotifyCommand::Remove { name } => {
            find(tx, name)?;
            tx.delete::<NotifyTargetRow>(name);
        }
        NotifyCommand::Delivered { name, id, progress } => {
            if let Some(row) = tx.get::<NotifyTargetRow>(name)?
                && row.settings.id == *id
            {
                tx.put(name, &NotifyTargetRow { progress: progress.clone(), ..row });
            }
        }
    }
    Ok(CommandOutcome::Done)
}

/// Records a task that is about to end, if it is a failed backup. The tasks of tenants are left
/// out, because a tenant could make them fail at will.
pub(crate) fn task_ends(tx: &mut Tx<'_>, task: ServiceTaskId, row: &ServiceTaskRow) -> Step<()> {
    if row.state != ServiceTaskState::Failed
        || !matches!(row.work, Work::Backup(_) | Work::Group(_) | Work::Site(_))
        || row.work.is_of_tenant_policy()
        || tx.has::<TaskTenantRow>(&task)?
        || !tx.has_under::<NotifyTargetRow>(&())?
    {
        return Ok(());
    }
    let work = service_tasks::present_work(tx, &row.work, &row.sources)?;
    let mut failed: FailedBackupsRow = tx.get(&())?.unwrap_or_default();
    failed.count += 1;
    failed.newest.push(FailedBackup {
        task,
        volumes: work.sources().iter().take(VOLUMES_NAMED_MAX).cloned().collect(),
        repository: row.repository.clone(),
        error: row.result[..row.result.floor_char_boundary(ERROR_BYTES_MAX)].to_owned(),
    });
    if failed.newest.len() > FAILED_BACKUPS_KEPT {
        failed.newest.remove(0);
    }
    tx.put(&(), &failed);
    Ok(())
}
