//! Schedules: each due time makes one task at most, whatever leaders with whatever clocks propose
//! how often.

use crate::bench::backup_of;
use crate::bench::{Bench, GIB};
use crate::command::{Command, Envelope};
use crate::row::{OpenServiceTaskRow, ScheduleRow, ServiceTaskRow};
use crate::schedules::{self, ScheduleCommand};
use crate::service_tasks::{ServiceTaskCommand, ServiceTaskHolder, TaskEnd};
use ogee_common::id::{ServiceTaskId, VolumeId};
use ogee_proto::MdsErrorKind as Kind;
use ogee_proto::Work;
use ogee_proto::mds::GroupTask;
use proptest::prelude::*;
use std::collections::BTreeSet;

const EVERY: u64 = 100;

fn at(bench: &mut Bench, now_unix_ms: u64, command: ScheduleCommand) -> Result<(), Kind> {
    let envelope =
        Envelope { now_unix_ms, request: None, command: Command::Schedule(command), caller: None };
    bench.apply(&envelope).map(drop).map_err(|r| r.kind())
}

fn set(bench: &mut Bench, now: u64, every_ms: u64) {
    let name = "a".into();
    let repository = "main".into();
    let work = backup_of("a");
    at(bench, now, ScheduleCommand::Set { name, work, repository, every_ms }).expect("set");
}

fn due(bench: &Bench, now: u64) -> Option<u64> {
    bench.read(|tx| {
        let row: ScheduleRow = tx.expect(&"a".to_owned())?;
        schedules::due(tx, &row, now)
    })
}

fn run(bench: &mut Bench, now: u64, due_unix_ms: u64) {
    at(bench, now, ScheduleCommand::Run { name: "a".into(), due_unix_ms }).expect("run");
}

fn made(bench: &Bench) -> usize {
    bench.read(|tx| Ok(tx.scan::<ServiceTaskRow>(&(), None, 1000)?)).len()
}

fn sources(bench: &Bench, task: u64) -> Vec<VolumeId> {
    bench.read(|tx| Ok(tx.expect::<ServiceTaskRow>(&ServiceTaskId(task))?.sources))
}

/// Ends every task.
fn end_all(bench: &mut Bench) {
    for (task, OpenServiceTaskRow) in
        bench.read(|tx| Ok(tx.scan::<OpenServiceTaskRow>(&(), None, 1000)?))
    {
        bench.run(Command::ServiceTask(ServiceTaskCommand::Cancel { task })).expect("cancelled");
    }
}

#[test]
fn a_schedule_fails_until_a_task_succeeds_and_while_nobody_works_on_it() {
    let mut bench = Bench::with_pool(1);
    let judge = |bench: &Bench, now: u64, has_lapsed: bool| {
        bench.read(|tx| {
            let row: ScheduleRow = tx.expect(&"a".to_owned())?;
            Ok(schedules::is_failing(&row, &tx.all::<ServiceTaskRow>()?, |_, _| has_lapsed, now))
        })
    };
    let is_failing = |bench: &Bench, now: u64| judge(bench, now, false);
    set(&mut bench, 1, EVERY);
    assert!(!is_failing(&bench, 5 * EVERY), "it never had a task");
    run(&mut bench, EVERY, EVERY);
    assert!(!is_failing(&bench, 2 * EVERY - 1) && is_failing(&bench, 2 * EVERY), "nobody took it");
    let task = ServiceTaskId(1);
    bench
        .run(Command::ServiceTask(ServiceTaskCommand::Take { task, owner: 7, fence: 0 }))
        .expect("taken");
    assert!(!is_failing(&bench, 3 * EVERY), "a long backup is none that fails");
    assert!(judge(&bench, 3 * EVERY, true), "its owner died");
    let holder = ServiceTaskHolder { task, owner: 7, fence: 1 };
    let end = TaskEnd::Failed;
    bench
        .run(Command::ServiceTask(ServiceTaskCommand::End {
            holder,
            end,
            result: "no disk".into(),
        }))
        .expect("ended");
    assert!(is_failing(&bench, EVERY));
    run(&mut bench, 3 * EVERY, 3 * EVERY);
    let task = ServiceTaskId(2);
    let take = ServiceTaskCommand::Take { task, owner: 7, fence: 0 };
    bench.run(Command::ServiceTask(take)).expect("taken");
    assert!(is_failing(&bench, 3 * EVERY), "the next one has not succeeded yet");
    let holder = ServiceTaskHolder { task, owner: 7, fence: 1 };
    let end = ServiceTaskCommand::End { holder, end: TaskEnd::Done, result: String::new() };
    bench.run(Command::ServiceTask(end)).expect("ended");
    assert!(!is_failing(&bench, 3 * EVERY));
}

#[test]
fn a_schedule_keeps_its_volumes_whoever_has_their_names() {
    let mut bench = Bench::with_pool(1);
    let [a, b] = ["a", "b"].map(|path| bench.create(path, GIB).expect("create").id);
    let group = GroupTask { volumes: vec!["b".into(), "a".into()], ..GroupTask::default() };
    for (name, work) in [("id:1", backup_of("id:1")), ("g", Work::Group(group))] {
        let set = ScheduleCommand::Set {
            name: name.into(),
            work,
            repository: "main".into(),
            every_ms: EVERY,
        };
        at(&mut bench, 1, set).expect("set");
    }
    let names = |bench: &Bench| Vec::from_iter(bench.read(schedules::by_name).into_keys());
    for (new_path, shown) in [("f/new", ["f/new", "g"]), ("g", ["g", "id:1"]), ("a", ["a", "g"])] {
        let rename = Command::RenameVolume {
            path: "id:1".into(),
            new_path: new_path.into(),
            create_parents: true,
        };
        bench.run(rename).expect("rename");
        assert_eq!(names(&bench), shown);
    }
    bench.delete("a").expect("delete");
    assert_eq!(names(&bench), ["a", "g"]);
    bench.create("a", GIB).expect("create");
    assert_eq!(names(&bench), ["g", "id:1"]);
    for name in ["id:1", "g"] {
        let run = ScheduleCommand::Run { name: name.into(), due_unix_ms: EVERY };
        at(&mut bench, EVERY, run).expect("run");
    }
    assert_eq!([sources(&bench, 1), sources(&bench, 2)], [vec![a], vec![b, a]]);
}

#[test]
fn the_first_task_is_made_at_the_next_due_time_and_none_while_one_is_open() {
    let mut bench = Bench::empty();
    set(&mut bench, 1050, EVERY);
    assert_eq!(
        (due(&bench, 1099), due(&bench, 1100), due(&bench, 1199)),
        (None, Some(1100), Some(1100))
    );
    run(&mut bench, 1100, 1100);
    run(&mut bench, 1101, 1100);
    assert_eq!((made(&bench), due(&bench, 1250)), (1, None), "the task has not ended");
    run(&mut bench, 1250, 1200);
    assert_eq!(made(&bench), 1);
    end_all(&mut bench);
    assert_eq!(due(&bench, 1460), Some(1400), "of those that passed one is made up for");
    run(&mut bench, 1460, 1300);
    assert_eq!(made(&bench), 1, "that one is not due any more");
    run(&mut bench, 1460, 1400);
    assert_eq!(made(&bench), 2);
    end_all(&mut bench);
    set(&mut bench, 1470, EVERY);
    assert_eq!(due(&bench, 1499), None, "to set it again makes nothing due");
    at(&mut bench, 1500, ScheduleCommand::Delete { name: "a".into() }).expect("deleted");
    run(&mut bench, 1600, 1600);
    assert_eq!(made(&bench), 2);
    assert_eq!(
        at(&mut bench, 1600, ScheduleCommand::Delete { name: "a".into() }),
        Err(Kind::NotFound)
    );
}

#[test]
fn a_clock_that_was_years_ahead_does_not_stop_a_schedule() {
    let mut bench = Bench::empty();
    set(&mut bench, 1000, EVERY);
    run(&mut bench, 900_000, 900_000);
    end_all(&mut bench);
    assert_eq!((made(&bench), due(&bench, 1250)), (1, Some(1200)));
    run(&mut bench, 1250, 1200);
    end_all(&mut bench);
    assert_eq!((made(&bench), due(&bench, 1299), due(&bench, 1300)), (2, None, Some(1300)));
}

proptest! {
    #[test]
    fn a_due_time_makes_one_task(steps in prop::collection::vec((0u64..80, 0u64..3, any::<bool>()), 1..60)) {
        let mut bench = Bench::empty();
        set(&mut bench, 1000, EVERY);
        let mut now = 1000;
        let mut seen = BTreeSet::new();
        for (passes, behind, ends) in steps {
            now += passes;
            if ends {
                end_all(&mut bench);
            }
            let before = made(&bench);
            // A leader that is late, or one of a due time that is over.
            run(&mut bench, now, (now - now % EVERY).saturating_sub(behind * EVERY));
            let row: ScheduleRow = bench.read(|tx| tx.expect(&"a".to_owned()).map_err(Into::into));
            if made(&bench) > before {
                prop_assert_eq!(made(&bench), before + 1);
                prop_assert_eq!((row.last_due_unix_ms, behind), (now - now % EVERY, 0));
                prop_assert!(seen.insert(row.last_due_unix_ms), "a second task of one due time");
                prop_assert_eq!(row.last_task, ServiceTaskId(before as u64 + 1));
            }
        }
    }
}
