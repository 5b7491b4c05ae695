//! The announcer over hours of virtual time.

use super::ProblemChange::{Began, BeganAndResolved, Resolved};
use super::*;
use ogee_common::id::ServiceTaskId;
use proptest::prelude::*;
use std::collections::BTreeSet;

const DELAY: Duration = Duration::from_secs(30);
const HOUR: u32 = 3600;

fn problem(kind: ProblemKind, subject: impl std::fmt::Display) -> RecordedProblem {
    kind.about(subject, "text".into()).into()
}

fn silent(host: u32) -> RecordedProblem {
    problem(ProblemKind::ChunkserverSilent, host)
}

/// An announcer and its receiver.
struct Target {
    announcer: Announcer,
    backups: FailedBackupsRow,
    is_down: bool,
    attempts: u32,
}

impl Target {
    fn new(min_severity: Severity) -> Self {
        let announcer = Announcer::new(min_severity, DELAY, &NotifyProgress::default());
        Self { announcer, backups: FailedBackupsRow::default(), is_down: false, attempts: 0 }
    }

    fn change_leader(&mut self) {
        self.announcer = Announcer::new(Severity::Served, DELAY, &self.announcer.progress(0));
    }

    /// Lets time pass with these problems, and returns the messages that arrive.
    fn run(&mut self, seconds: u32, problems: &[RecordedProblem]) -> Vec<Notice> {
        let mut received = vec![];
        for _ in 0..seconds {
            self.announcer.observe(Duration::from_secs(1), problems, &self.backups);
            let Some(notice) = self.announcer.due() else { continue };
            self.attempts += 1;
            if self.is_down {
                self.announcer.failed();
            } else {
                self.announcer.delivered(&notice);
                received.push(notice);
            }
        }
        received
    }

    /// Like [`Self::run`], but returns only the changes in each message.
    fn changes(&mut self, seconds: u32, problems: &[RecordedProblem]) -> Vec<Vec<ProblemChange>> {
        let changes = |notice: Notice| notice.changes.iter().map(|it| it.0).collect();
        self.run(seconds, problems).into_iter().map(changes).collect()
    }

    fn fail_backup(&mut self) {
        self.backups.count += 1;
        let task = ServiceTaskId(self.backups.count);
        let [repository, error] = ["r", "e"].map(Into::into);
        self.backups.newest = vec![FailedBackup { task, volumes: vec![], repository, error }];
    }
}

#[test]
fn a_lasting_problem_is_sent_once_and_a_brief_one_is_not() {
    let mut target = Target::new(Severity::Served);
    assert!(target.run(20, &[silent(1)]).is_empty());
    assert!(target.run(HOUR, &[]).is_empty());
    assert!(target.run(20, &[silent(1)]).is_empty());
    assert_eq!(target.changes(20, &[silent(1)]), [[Began]]);
    assert!(target.run(HOUR, &[silent(1)]).is_empty());
    assert_eq!(target.changes(70, &[]), [[Resolved]]);
    assert!(target.run(7 * HOUR, &[]).is_empty());
    assert!(target.announcer.problems.is_empty());
}

#[test]
fn a_flapping_problem_is_sent_but_causes_few_messages() {
    for (on, off) in [(5, 5), (40, 70), (60, 600)] {
        let mut target = Target::new(Severity::Served);
        let mut messages = 0;
        for _ in 0..8 * HOUR / (on + off) {
            messages += target.run(on, &[silent(1)]).len() + target.run(off, &[]).len();
        }
        assert!((1..=5).contains(&messages), "{messages} messages for {on} s and {off} s");
        assert_eq!(target.changes(HOUR + 10, &[]), [[Resolved]]);
    }
}

#[test]
fn many_problems_at_once_share_a_message() {
    let mut target = Target::new(Severity::Served);
    let problems = Vec::from_iter((0..500).map(silent));
    target.run(2, &problems[..100]);
    assert_eq!(target.changes(60, &problems), [[Began; 500]]);
}

#[test]
fn a_stream_of_problems_is_throttled_but_a_stall_is_not() {
    let mut target = Target::new(Severity::Served);
    let messages = (0..120).flat_map(|host| target.run(60, &[silent(host)])).count();
    assert!((30..=10 + 24).contains(&messages), "{messages} messages in two hours");
    while target.run(1, &[]).is_empty() {}
    let stall = problem(ProblemKind::CopysetsStopped, "");
    assert_eq!(target.run(40, std::slice::from_ref(&stall))[0].changes[0], (Began, stall));
}

#[test]
fn a_receiver_that_was_down_for_hours_gets_one_message_with_everything() {
    let mut target = Target::new(Severity::Served);
    target.run(60, &[silent(1)]);
    target.is_down = true;
    target.fail_backup();
    target.run(60, &[silent(2)]);
    target.run(10 * HOUR, &[silent(3)]);
    assert!((120..135).contains(&target.attempts), "{} attempts", target.attempts);
    target.is_down = false;
    let [notice] = target.run(HOUR, &[silent(3)]).try_into().unwrap();
    let expected = [(Began, silent(3)), (Resolved, silent(1)), (BeganAndResolved, silent(2))];
    assert_eq!((notice.changes, notice.failed_backup_count), (expected.to_vec(), 1));
}

#[test]
fn memory_is_bounded_while_a_receiver_is_down() {
    let mut target = Target::new(Severity::Served);
    target.is_down = true;
    for host in 0..400 {
        target.run(32, &[silent(host)]);
    }
    assert!(target.announcer.problems.len() < ENDED_MAX + 5);
}

#[test]
fn a_new_leader_repeats_nothing_and_sends_what_has_ended() {
    let mut target = Target::new(Severity::Served);
    target.fail_backup();
    target.run(60, &[silent(1), silent(2)]);
    target.change_leader();
    assert!(target.run(80, &[]).is_empty(), "it has not noticed the problems yet");
    assert_eq!(target.changes(HOUR, &[silent(1)]), [[Resolved]]);
}

#[test]
fn a_problem_that_status_cannot_show_has_not_ended() {
    let summary = problem(ProblemKind::ChunkserverSilent, SUMMARY_SUBJECT);
    for hiding in [summary, problem(ProblemKind::MetadataOutdated, "")] {
        let mut target = Target::new(Severity::Served);
        target.run(60, &[silent(1)]);
        assert_eq!(target.changes(HOUR, &[hiding]), [[Began]]);
        assert_eq!(target.changes(HOUR, &[]), [[Resolved; 2]]);
    }
}

#[test]
fn a_night_of_failing_backups_causes_two_messages_an_hour() {
    let mut target = Target::new(Severity::AtRisk);
    let mut counts = vec![];
    for second in 0..4 * HOUR {
        if second < 3 * HOUR && second % 10 == 0 {
            target.fail_backup();
        }
        counts.extend(target.run(1, &[]).iter().map(|notice| notice.failed_backup_count));
    }
    assert_eq!((counts.len(), counts[0], counts.iter().sum()), (7, 1, 1080));
}

#[test]
fn a_target_hears_only_what_is_severe_enough() {
    let problems = [problem(ProblemKind::DiskWorn, 1), silent(1), problem(ProblemKind::IoWaits, 1)];
    for (severity, heard) in
        [(Severity::Served, (3, 1)), (Severity::AtRisk, (2, 1)), (Severity::Stalled, (1, 0))]
    {
        let mut target = Target::new(severity);
        target.run(30, &problems);
        target.fail_backup();
        let [notice] = target.run(60, &problems).try_into().unwrap();
        assert_eq!((notice.changes.len(), notice.failed_backup_count), heard);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn the_receiver_ends_up_knowing_the_open_problems(
        steps in prop::collection::vec((0u32..8, 1u32..150, any::<bool>(), 0u8..6), 1..25)
    ) {
        let mut target = Target::new(Severity::Served);
        let mut received = vec![];
        let mut problems = vec![];
        for (hosts, seconds, is_down, event) in steps {
            problems = (0..3).filter(|host| hosts >> host & 1 == 1).map(silent).collect();
            target.is_down = is_down;
            if event == 0 {
                target.change_leader();
            }
            received.extend(target.run(seconds, &problems));
        }
        target.is_down = false;
        received.extend(target.run(HOUR + 700, &problems));
        let mut known = BTreeSet::new();
        for (change, problem) in received.into_iter().flat_map(|notice| notice.changes) {
            let is_consistent = match change {
                Began => known.insert(problem.subject),
                Resolved => known.remove(&problem.subject),
                BeganAndResolved => !known.contains(&problem.subject),
            };
            prop_assert!(is_consistent);
        }
        prop_assert_eq!(known, problems.into_iter().map(|it| it.subject).collect());
    }
}
