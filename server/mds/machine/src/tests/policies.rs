//! Runs of policies, and the last good backup. The service's tests cover selection and status.

use crate::access::commands::AccessCommand;
use crate::command::Command;
use crate::policies::commands::PolicyCommand;
use crate::policies::rows::{
    PolicyProgressRow, PolicyRow, PolicyTimer, ProtectionRow, RunPageRow, Track, TrackKind,
};
use crate::policies::runs::{NewRun, bandwidth_share};
use crate::row::Row;
use crate::service_tasks;
use crate::service_tasks::commands::ServiceTaskCommand;
use crate::service_tasks::rows::{QueuedTaskRow, ServiceTaskRow};
use crate::service_tasks::{ServiceTaskHolder, TaskEnd};
use crate::snapshots::rows::Consistency;
use crate::test_machine::{GIB, TestMachine, create_policy, policy, set_tenant};
use ogee_common::id::{PolicyId, ServiceTaskId, VolumeId};
use ogee_proto::mds::{Keep, LastBackup, PolicySpec};
use ogee_proto::{MdsErrorKind, Work};
use proptest::prelude::*;

const POLICY: PolicyId = PolicyId(1);

/// One policy, and the volumes `a/1` to `a/6` of tenant `a`, whose ids are their names.
struct Fleet(TestMachine);

impl Fleet {
    fn new(spec: PolicySpec) -> Self {
        let mut fleet = Self(TestMachine::with_pool(1));
        fleet.limit_snapshots(None);
        for n in 1..=6 {
            fleet.0.create(&format!("a/{n}"), GIB).unwrap();
        }
        fleet.0.run(create_policy(spec)).unwrap();
        fleet
    }

    fn limit_snapshots(&mut self, most: Option<u64>) {
        let set = set_tenant("a", [None, None, most]);
        self.0.run(Command::Access(set)).unwrap();
    }

    fn row<R: Row<Key = PolicyId>>(&self) -> R {
        self.0.read(|tx| Ok(tx.expect(&POLICY)?))
    }

    fn progress(&self) -> PolicyProgressRow {
        self.progress_of(TrackKind::Backups)
    }

    fn progress_of(&self, kind: TrackKind) -> PolicyProgressRow {
        self.0.read(|tx| Ok(tx.expect(&Track { policy: POLICY, kind })?))
    }

    /// A leader proposes a run at this hour of its clock, or else because somebody has asked.
    fn begin(&mut self, hour: Option<u64>, groups: &[&[u64]]) {
        let timer = hour.map(|hour| PolicyTimer {
            set_unix_ms: hour * 3_600_000,
            due_unix_ms: (hour + 1) * 3_600_000,
        });
        let groups = groups.iter().map(|ids| ids.iter().copied().map(VolumeId).collect()).collect();
        let run = NewRun { timer, deadline_unix_ms: 0, groups, failure: None };
        let revision = self.row::<PolicyRow>().revision;
        let begin = PolicyCommand::BeginRun { policy: POLICY, revision, run };
        self.0.run(Command::Policy(begin)).unwrap();
    }

    fn update(&mut self, change: impl FnOnce(&mut PolicySpec)) -> Command {
        let PolicyRow { mut spec, revision, .. } = self.row();
        change(&mut spec);
        let timer = PolicyTimer { set_unix_ms: 0, due_unix_ms: 1 };
        let spec = Box::new(spec);
        let update =
            Command::Policy(PolicyCommand::Update { policy: POLICY, revision, spec, timer });
        self.0.run(update.clone()).unwrap();
        update
    }

    fn tasks(&self) -> Vec<(ServiceTaskId, ServiceTaskRow)> {
        self.0.read(service_tasks::open)
    }

    /// The open tasks, as in "1+2 3 site". Those that take snapshots have letters.
    fn open(&self) -> String {
        let brief = |(_, row): (_, ServiceTaskRow)| match row.work {
            Work::Site(_) => "site".to_owned(),
            Work::Prune(_) => "prune".to_owned(),
            _ if row.repository.is_empty() => row
                .sources
                .iter()
                .filter_map(|id| "-ABCDEF".chars().nth(id.0.try_into().ok()?))
                .collect(),
            _ => Vec::from_iter(row.sources.iter().map(|id| id.0.to_string())).join("+"),
        };
        Vec::from_iter(self.tasks().into_iter().map(brief)).join(" ")
    }

    fn take(&mut self, position: usize) -> ServiceTaskHolder {
        let (task, ServiceTaskRow { fence, .. }) = self.tasks()[position];
        self.0
            .run(Command::ServiceTask(ServiceTaskCommand::Take { task, owner: 1, fence }))
            .unwrap();
        ServiceTaskHolder { task, owner: 1, fence: fence + 1 }
    }

    /// Ends a task twice, as a worker does whose answer was lost. Returns what is open then.
    fn end(&mut self, position: usize, end: TaskEnd) -> String {
        let end =
            ServiceTaskCommand::End { holder: self.take(position), end, result: "why".into() };
        for _ in 0..2 {
            self.0.run(Command::ServiceTask(end.clone())).unwrap();
        }
        self.open()
    }

    fn finish(&mut self) -> [u32; 3] {
        while !self.tasks().is_empty() {
            self.end(0, TaskEnd::Done);
        }
        let run = self.progress().ended_run.unwrap();
        [run.total, run.done, run.failed]
    }
}

#[test]
fn a_run_keeps_to_its_limits_and_ends_with_a_site_task() {
    let mut fleet = Fleet::new(PolicySpec { bandwidth: 9000, ..policy("p") });
    fleet.begin(Some(1), &[&[1, 2], &[3], &[4]]);
    assert_eq!(fleet.open(), "1+2 3");
    let work = fleet.tasks().remove(0).1.work;
    assert_eq!(fleet.end(1, TaskEnd::Done), "1+2 4");
    assert_eq!(fleet.0.read(|tx| bandwidth_share(tx, &work)), 4500);
    assert_eq!(fleet.end(1, TaskEnd::Done), "1+2");
    assert_eq!(fleet.0.read(|tx| bandwidth_share(tx, &work)), 9000);
    assert_eq!(fleet.end(0, TaskEnd::Done), "site");

    // That site task may have looked at the cluster already.
    fleet.begin(None, &[&[1]]);
    assert_eq!(fleet.end(1, TaskEnd::Done), "site");
    assert_eq!(fleet.end(0, TaskEnd::Done), "site");
    assert_eq!(fleet.end(0, TaskEnd::Done), "");
}

#[test]
fn a_timer_begins_one_run_whatever_the_clocks_do() {
    let mut fleet = Fleet::new(policy("p"));
    // The clock skips some hours, then is a year ahead, and then is right again.
    let runs = [1, 1, 2, 9, 9, 9000, 10, 10].map(|hour| {
        fleet.begin(Some(hour), &[]);
        fleet.progress().latest
    });
    assert_eq!(runs, [1, 1, 2, 3, 3, 4, 5, 5]);
}

#[test]
fn a_slow_volume_delays_no_other_and_a_slow_run_starves_none() {
    let mut fleet = Fleet::new(policy("p"));
    let all: &[&[u64]] = &[&[1], &[2], &[3]];
    fleet.begin(Some(1), all);
    fleet.begin(Some(2), all);
    assert_eq!(fleet.end(1, TaskEnd::Done), "1 3");
    assert_eq!(fleet.end(1, TaskEnd::Done), "1");
    fleet.begin(Some(3), all);
    assert_eq!(fleet.open(), "1 2");
    assert_eq!(fleet.end(0, TaskEnd::Done), "2 1 site");
    assert_eq!(fleet.finish(), [3, 3, 0]);
}

#[test]
fn snapshots_are_taken_on_time_while_the_backups_of_their_policy_wait() {
    let mut fleet = Fleet::new(policy("p"));
    let all: &[&[u64]] = &[&[1], &[2], &[3]];
    fleet.begin(Some(1), all);
    fleet.update(|spec| spec.keep_snapshots = spec.keep_backups);
    for hour in 2..5 {
        fleet.begin(Some(hour), all);
        assert_eq!(fleet.open(), "1 2 A B");
        assert_eq!([(); 3].map(|()| fleet.end(2, TaskEnd::Done)), ["1 2 B C", "1 2 C", "1 2"]);
    }
    fleet.begin(Some(5), all);
    fleet.update(|spec| spec.keep_snapshots = None);
    fleet.begin(Some(6), all);
    assert_eq!(fleet.open(), "1 2");
    assert_eq!((fleet.finish(), fleet.progress().latest), ([3, 3, 0], 1));
}

#[test]
fn a_deleted_disk_is_no_failure_and_the_others_of_its_vm_are_backed_up() {
    let mut fleet = Fleet::new(policy("p"));
    fleet.begin(None, &[&[1, 2], &[3], &[4], &[5, 6]]);
    for path in ["a/1", "a/3", "a/4", "a/5"] {
        fleet.0.delete(path).unwrap();
        fleet.0.create(path, GIB).unwrap();
    }
    assert_eq!(fleet.end(0, TaskEnd::Failed), "3 2");
    assert_eq!(fleet.end(0, TaskEnd::Failed), "2 6");
    assert_eq!((fleet.finish(), fleet.progress().failure), ([2, 2, 0], None));
}

#[test]
fn a_failure_stays_until_a_whole_run_has_succeeded() {
    let mut fleet = Fleet::new(policy("p"));
    let all: &[&[u64]] = &[&[1], &[2]];
    fleet.begin(None, all);
    fleet.end(1, TaskEnd::Failed);
    assert_eq!(fleet.finish(), [2, 1, 1]);
    fleet.begin(None, all);
    fleet.take(0);
    fleet.update(|spec| spec.paused = true);
    assert_eq!(fleet.finish(), [2, 1, 0]);
    assert_eq!(fleet.progress().failure.unwrap().text, "a/2: task 2 failed: why");
    fleet.begin(None, all);
    assert_eq!((fleet.finish(), fleet.progress().failure), ([2, 2, 0], None));
}

#[test]
fn the_last_success_is_the_newest_successful_run_in_whatever_order_runs_end() {
    for (end, winner) in [(TaskEnd::Done, 2), (TaskEnd::Failed, 1)] {
        let mut fleet = Fleet::new(policy("p"));
        fleet.begin(None, &[&[1]]);
        fleet.begin(None, &[&[2]]);
        let began_unix_ms = fleet.progress().open_runs[&winner].began_unix_ms;
        fleet.end(1, end);
        fleet.finish();
        assert_eq!(fleet.progress().succeeded_unix_ms, began_unix_ms);
    }
}

#[test]
fn a_corrected_policy_corrects_its_queued_tasks_and_nothing_overwrites_it() {
    let mut fleet = Fleet::new(policy("p"));
    fleet.begin(None, &[&[1]]);
    let keep = Some(Keep { daily: 30, ..Keep::default() });
    let stale = fleet.update(|spec| (spec.repository, spec.keep_backups) = ("right".into(), keep));
    let [(_, task)] = &fleet.tasks()[..] else { panic!("{}", fleet.open()) };
    assert_eq!((&task.repository[..], task.work.policy().unwrap().keep_backups), ("right", keep));
    assert_eq!(fleet.0.run(stale).unwrap_err().kind(), MdsErrorKind::InUse);
    let second = fleet.0.run(create_policy(policy("p")));
    assert_eq!(second.unwrap_err().kind(), MdsErrorKind::AlreadyExists);
}

fn keep_last(last: u32) -> impl FnOnce(&mut PolicySpec) {
    move |spec| spec.keep_backups = Some(Keep { last, ..Keep::default() })
}

#[test]
fn lowered_rules_are_applied_before_the_next_backup_and_again_after_a_failure() {
    let mut fleet = Fleet::new(policy("p"));
    fleet.update(keep_last(2));
    assert_eq!(fleet.open(), "", "there are no backups yet");
    fleet.begin(None, &[&[1]]);
    fleet.finish();
    fleet.update(keep_last(9));
    assert_eq!(fleet.open(), "");

    fleet.update(keep_last(1));
    assert_eq!(fleet.end(0, TaskEnd::Failed), "");
    assert!(fleet.progress().failure.unwrap().text.starts_with("retention: "));
    fleet.begin(None, &[&[1]]);
    assert_eq!(fleet.open(), "prune");
    assert_eq!(fleet.end(0, TaskEnd::Done), "1");
    fleet.finish();
    fleet.begin(None, &[&[1]]);
    assert_eq!((&fleet.open()[..], fleet.progress().failure), ("1", None));
}

#[test]
fn undoing_a_change_of_the_rules_cancels_its_prune() {
    let mut fleet = Fleet::new(policy("p"));
    fleet.begin(None, &[&[1]]);
    fleet.finish();
    fleet.update(keep_last(1));
    assert_eq!(fleet.open(), "prune");
    fleet.update(keep_last(3));
    assert_eq!(fleet.open(), "");
}

#[test]
fn a_tenants_policy_keeps_to_its_quota_and_goes_with_it() {
    let mut fleet = Fleet::new(policy("a/p"));
    fleet.update(|spec| spec.keep_snapshots = spec.keep_backups);
    fleet.0.snapshot("a/1", Some("policy-1-7"), Consistency::Detached).unwrap();
    for (quota, keeps) in [(1, true), (0, false)] {
        fleet.limit_snapshots(Some(quota));
        fleet.begin(None, &[&[1]]);
        assert_eq!(fleet.tasks()[0].1.work.policy().unwrap().keep_snapshots.is_some(), keeps);
        assert_eq!(fleet.finish(), [1, 1, 0]);
        assert_eq!(fleet.progress_of(TrackKind::Snapshots).failure.is_none(), keeps);
    }
    fleet.begin(None, &[&[1], &[2], &[3]]);
    for n in 1..=6 {
        fleet.0.delete(&format!("a/{n}")).unwrap();
    }
    // This also needs the policy's snapshot to have gone with its volume.
    fleet.0.run(Command::Access(AccessCommand::RemoveTenant { name: "a".into() })).unwrap();
    let tables = [PolicyRow::TABLE, RunPageRow::TABLE, ProtectionRow::TABLE, QueuedTaskRow::TABLE];
    assert_eq!(tables.map(|table| fleet.0.count(table.number)), [0; 4]);
}

#[test]
fn the_last_good_backup_is_the_newest_that_is_not_lost() {
    let mut fleet = Fleet::new(policy("p"));
    let mut note = |time, is_lost| {
        let backup = LastBackup { backup: time, snapshot_unix_ms: time, ..LastBackup::default() };
        let volume = VolumeId(1);
        fleet
            .0
            .run(Command::Policy(PolicyCommand::NoteBackup { volume, backup, is_lost }))
            .unwrap();
        let row: ProtectionRow = fleet.0.read(|tx| Ok(tx.expect(&volume)?));
        row.last_backup.map(|last| last.backup)
    };
    note(u64::MAX, false);
    assert_eq!([note(5, false), note(4, false), note(4, true)], [Some(5); 3]);
    assert_eq!([note(5, true), note(3, false)], [None, Some(3)]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn no_mixture_of_events_doubles_a_task_or_leaves_a_run_open(
        events in prop::collection::vec((0..10, 0usize..6), 0..40),
    ) {
        let mut fleet = Fleet::new(policy("p"));
        for (hour, (event, n)) in (1..).zip(events) {
            match (event, n.checked_rem(fleet.tasks().len())) {
                (0, _) => fleet.begin(Some(hour), &[&[1, 2], &[3], &[4], &[5, 6]]),
                (1, _) => fleet.begin(None, &[&[1], &[2, 3], &[4, 5, 6]]),
                (2, _) => drop(fleet.0.delete(&format!("a/{n}"))),
                (3, _) => drop(fleet.update(|spec| spec.paused = n < 2)),
                (4, Some(task)) => _ = fleet.take(task),
                (5, Some(task)) => drop(fleet.end(task, TaskEnd::Failed)),
                (6, _) => drop(fleet.update(|spec| {
                    spec.keep_snapshots = spec.keep_backups.filter(|_| n > 1);
                })),
                (_, Some(task)) => drop(fleet.end(task, TaskEnd::Done)),
                (_, None) => {}
            }
            let open = fleet.open();
            for word in ["1", "2", "3", "4", "5", "6", "site"] {
                prop_assert!(open.matches(word).count() <= 1, "{}", open);
            }
            let backups = open.split(' ').filter(|task| task.starts_with(char::is_numeric));
            prop_assert!(backups.count() <= 2, "{}", open);
        }
        fleet.begin(None, &[&[6]]);
        prop_assert_eq!(fleet.finish(), [1, 1, 0]);
        prop_assert!(fleet.progress().open_runs.is_empty());
        prop_assert!(fleet.progress_of(TrackKind::Snapshots).open_runs.is_empty());
        prop_assert_eq!(fleet.0.count(RunPageRow::TABLE.number), 0);
    }
}
