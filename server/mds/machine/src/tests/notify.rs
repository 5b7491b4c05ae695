//! Notification targets, and the record of failed backups.

use crate::cluster::events::{RecordedProblem, Severity};
use crate::command::Command;
use crate::notify::rows::FailedBackup;
use crate::notify::rows::FailedBackupsRow;
use crate::notify::rows::NotifyProgress;
use crate::notify::rows::NotifySettings;
use crate::notify::rows::NotifyTargetRow;
use crate::notify::rows::SealedEndpoint;
use crate::notify::*;
use crate::outcome::CommandOutcome;
use crate::service_tasks::commands::ServiceTaskCommand;
use crate::service_tasks::{ServiceTaskHolder, TaskEnd};
use crate::test_machine::{TestMachine, backup_of};
use ogee_common::id::ServiceTaskId;
use ogee_proto::MdsErrorKind;

fn settings(id: u64) -> NotifySettings {
    NotifySettings {
        id,
        endpoint: SealedEndpoint(vec![1, 2]),
        destination: "d".into(),
        min_severity: Severity::AtRisk,
        delay_seconds: 30,
    }
}

fn progress() -> NotifyProgress {
    let [kind, subject, text] = ["k", "s", "t"].map(Into::into);
    let announced = vec![RecordedProblem { kind, subject, severity: Severity::Stalled, text }];
    NotifyProgress { announced, failed_backups: 4, delivered_unix_ms: Some(1000) }
}

pub(super) fn golden_rows() -> (NotifyTargetRow, FailedBackupsRow) {
    let [volume, repository, error] = ["v", "r", "e"].map(Into::into);
    let failed = FailedBackup { task: ServiceTaskId(3), volumes: vec![volume], repository, error };
    let target = NotifyTargetRow { settings: settings(7), progress: progress() };
    (target, FailedBackupsRow { count: 5, newest: vec![failed] })
}

pub(super) fn golden_commands() -> [Command; 3] {
    let name = || "n".to_owned();
    [
        NotifyCommand::Add { name: name(), settings: settings(7) },
        NotifyCommand::Delivered { name: name(), id: 7, progress: progress() },
        NotifyCommand::Remove { name: name() },
    ]
    .map(|command| Command::Notify(command.into()))
}

fn add(name: &str, id: u64) -> Command {
    Command::Notify(NotifyCommand::Add { name: name.into(), settings: settings(id) }.into())
}

fn progress_of(bench: &TestMachine, name: &str) -> NotifyProgress {
    bench.read(|tx| find(tx, &name.to_owned())).progress
}

fn end_backup(bench: &mut TestMachine, end: TaskEnd) -> ServiceTaskId {
    let mut run = |command| bench.run(Command::ServiceTask(command)).unwrap();
    let create =
        ServiceTaskCommand::Create { work: backup_of("a"), repository: "r".into(), key: None };
    let CommandOutcome::ServiceTask(created) = run(create) else { panic!("no task") };
    let task = created.0;
    run(ServiceTaskCommand::Take { task, owner: 1, fence: 0 });
    let holder = ServiceTaskHolder { task, owner: 1, fence: 1 };
    run(ServiceTaskCommand::End { holder, end, result: "é".repeat(1000) });
    task
}

#[test]
fn a_late_delivery_does_not_count_for_a_new_target_with_the_same_name() {
    let mut bench = TestMachine::with_pool(1);
    let [first, delivered, remove] = golden_commands();
    bench.run(first.clone()).unwrap();
    assert_eq!(bench.run(first).unwrap_err().kind(), MdsErrorKind::AlreadyExists);
    bench.run(delivered.clone()).unwrap();
    assert_eq!(progress_of(&bench, "n"), progress());
    bench.run(remove.clone()).unwrap();
    assert_eq!(bench.run(remove).unwrap_err().kind(), MdsErrorKind::NotFound);
    bench.run(add("n", 8)).unwrap();
    bench.run(delivered).unwrap();
    assert_eq!(progress_of(&bench, "n"), NotifyProgress::default());
}

#[test]
fn failed_backups_are_all_counted_but_only_the_newest_are_kept() {
    let mut bench = TestMachine::with_pool(1);
    bench.run(add("early", 1)).unwrap();
    let tasks = Vec::from_iter((0..30).map(|_| end_backup(&mut bench, TaskEnd::Failed)));
    end_backup(&mut bench, TaskEnd::Done);
    let failed: FailedBackupsRow = bench.read(|tx| Ok(tx.expect(&())?));
    assert_eq!(failed.count, 30);
    assert_eq!(Vec::from_iter(failed.newest.iter().map(|it| it.task)), tasks[10..]);
    bench.run(add("late", 2)).unwrap();
    assert_eq!(["early", "late"].map(|name| progress_of(&bench, name).failed_backups), [0, 30]);
}
