//! [`Announcer`]: decides what to tell one notification target, and when (ADR 0058).
//!
//! There is no queue of messages. A message is the difference between the problems that exist now
//! and the problems that the target was last told about, so a receiver that was down for hours gets
//! only one message.
//!
//! Invariants: every problem that reaches the target's severity and lasts for its delay is sent,
//! and so is its end, except for three kinds that `note_present` ignores. The only input of time is
//! the duration since the last call, so a jump of the wall clock has no effect.

use crate::health::{ProblemKind, SUMMARY_SUBJECT};
use ogee_mds_machine::cluster::events::{RecordedProblem, Severity};
use ogee_mds_machine::notify::rows::{FailedBackup, FailedBackupsRow, NotifyProgress};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a change is held back, so that related changes go into the same message. A shorter
/// delay of the target takes precedence.
const GATHER: Duration = Duration::from_secs(5);
/// A problem has ended when it has been absent for twice the target's delay. To damp flapping, each
/// recurrence multiplies that time by `FLAP_FACTOR`. It never exceeds `QUIET_MAX`.
const FLAP_FACTOR: u32 = 4;
const QUIET_MAX: Duration = Duration::from_hours(1);
/// After a problem has been absent for this long, its earlier recurrences no longer count.
const FORGOTTEN_AFTER: Duration = Duration::from_hours(6);
/// At most this many ended problems are remembered.
const ENDED_MAX: usize = 200;
/// How long a new leader may take to detect the problems that its predecessor announced. They are
/// not reported as resolved during this time.
const NEW_LEADER_GRACE: Duration = Duration::from_secs(30);
/// The rate limit: a target gets up to `BURST` messages at once, and then one per
/// `MESSAGE_INTERVAL`.
const BURST: u32 = 10;
const MESSAGE_INTERVAL: Duration = Duration::from_mins(5);
/// Failed backups alone cause at most one message in this time.
const BACKUP_INTERVAL: Duration = Duration::from_mins(30);
/// The delay after a failed delivery starts at `RETRY_MIN` and doubles up to `RETRY_MAX`.
const RETRY_MIN: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_mins(5);

/// What has happened to a problem since the target was last told about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemChange {
    Began,
    Resolved,
    /// It began and ended before a message could be delivered.
    BeganAndResolved,
}

/// The content of one message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Notice {
    /// New problems first, and among them the most severe.
    pub changes: Vec<(ProblemChange, RecordedProblem)>,
    /// The problems that the target already knows about, and that continue.
    pub continuing: Vec<RecordedProblem>,
    /// How many backups have failed since the last message, and the newest of them.
    pub failed_backup_count: u64,
    pub failed_backups: Vec<FailedBackup>,
}

#[derive(Debug)]
struct TrackedProblem {
    problem: RecordedProblem,
    /// The total time for which the problem has been present since it last ended.
    present: Duration,
    /// How long the problem has been continuously absent.
    absent: Duration,
    /// What is left of `NEW_LEADER_GRACE`. Absence is not counted until this reaches zero.
    grace: Duration,
    /// The problem has lasted for the target's delay, and has not ended since.
    is_open: bool,
    /// The target was told that the problem began, and has not been told that it ended.
    is_announced: bool,
    /// The problem has been open, and the target has not been told yet.
    is_unreported: bool,
    /// How many times the problem has opened.
    episodes: u32,
}

impl TrackedProblem {
    const fn new(problem: RecordedProblem) -> Self {
        Self {
            problem,
            present: Duration::ZERO,
            absent: Duration::ZERO,
            grace: Duration::ZERO,
            is_open: false,
            is_announced: false,
            is_unreported: false,
            episodes: 0,
        }
    }

    const fn change(&self) -> Option<ProblemChange> {
        match (self.is_open, self.is_announced) {
            (true, false) => Some(ProblemChange::Began),
            (false, true) => Some(ProblemChange::Resolved),
            (false, false) if self.is_unreported => Some(ProblemChange::BeganAndResolved),
            _ => None,
        }
    }

    /// How long the problem must be absent to count as ended.
    fn quiet_time(&self, delay: Duration) -> Duration {
        let factor = FLAP_FACTOR.saturating_pow(self.episodes.saturating_sub(1));
        delay.saturating_mul(2).saturating_mul(factor).min(QUIET_MAX)
    }
}

type ProblemKey = (String, String);

fn key_of(problem: &RecordedProblem) -> ProblemKey {
    (problem.kind.clone(), problem.subject.clone())
}

/// What one target has been told, and what remains to be sent to it.
#[derive(Debug)]
pub struct Announcer {
    min_severity: Severity,
    delay: Duration,
    problems: BTreeMap<ProblemKey, TrackedProblem>,
    failed_backups: FailedBackupsRow,
    failed_backups_told: u64,
    /// How long something has been waiting to be sent.
    waited: Duration,
    /// The level of the rate limiter's leaky bucket. Each message adds [`MESSAGE_INTERVAL`], and
    /// elapsed time is subtracted.
    debt: Duration,
    backup_pause: Duration,
    retry_pause: Duration,
    failures: u32,
}

impl Announcer {
    /// Creates an announcer that continues from `told`, the stored record of earlier deliveries.
    pub fn new(min_severity: Severity, delay: Duration, told: &NotifyProgress) -> Self {
        let restored = |problem: &RecordedProblem| {
            let tracked = TrackedProblem {
                grace: NEW_LEADER_GRACE,
                is_open: true,
                is_announced: true,
                episodes: 1,
                ..TrackedProblem::new(problem.clone())
            };
            (key_of(problem), tracked)
        };
        Self {
            min_severity,
            delay,
            problems: told.announced.iter().map(restored).collect(),
            failed_backups: FailedBackupsRow::default(),
            failed_backups_told: told.failed_backups,
            waited: Duration::ZERO,
            debt: Duration::ZERO,
            backup_pause: Duration::ZERO,
            retry_pause: Duration::ZERO,
            failures: 0,
        }
    }

    /// Updates the state from the current problems and failed backups. `elapsed` is the time since
    /// the previous call.
    pub fn observe(
        &mut self,
        elapsed: Duration,
        problems: &[RecordedProblem],
        failed_backups: &FailedBackupsRow,
    ) {
        for pause in [&mut self.debt, &mut self.backup_pause, &mut self.retry_pause] {
            *pause = pause.saturating_sub(elapsed);
        }
        self.waited = if self.has_news() { self.waited + elapsed } else { Duration::ZERO };
        if self.min_severity <= Severity::AtRisk {
            self.failed_backups.clone_from(failed_backups);
            // A metadata recovery can lower the count of failed backups. Follow it down, or new
            // failures would be taken as already reported.
            self.failed_backups_told = self.failed_backups_told.min(failed_backups.count);
        }
        self.note_absent(elapsed, problems);
        self.note_present(elapsed, problems);
        self.forget_ended();
    }

    fn note_present(&mut self, elapsed: Duration, problems: &[RecordedProblem]) {
        // Never send these kinds. `ReportsAwaited` clears within seconds, and a tenant could cause
        // the other two at will.
        let ignored = [
            ProblemKind::ReportsAwaited,
            ProblemKind::TenantClientTrouble,
            ProblemKind::IdentityAtLimit,
        ];
        for problem in problems {
            if problem.severity < self.min_severity || is_one_of(problem, &ignored) {
                continue;
            }
            let tracked = self
                .problems
                .entry(key_of(problem))
                .and_modify(|known| known.present += elapsed)
                .or_insert_with(|| TrackedProblem::new(problem.clone()));
            tracked.problem.clone_from(problem);
            tracked.absent = Duration::ZERO;
            tracked.grace = Duration::ZERO;
            if !tracked.is_open && tracked.present >= self.delay {
                tracked.is_open = true;
                tracked.is_unreported = !tracked.is_announced;
                tracked.episodes += 1;
            }
        }
    }

    fn note_absent(&mut self, elapsed: Duration, problems: &[RecordedProblem]) {
        // While one of these problems exists, the list is incomplete, so a problem that is missing
        // from it has not necessarily ended.
        let blinding = [ProblemKind::ReportsAwaited, ProblemKind::MetadataOutdated];
        if problems.iter().any(|problem| is_one_of(problem, &blinding)) {
            return;
        }
        for tracked in self.problems.values_mut() {
            let may_be_it = |present: &RecordedProblem| {
                present.kind == tracked.problem.kind
                    && (present.subject == tracked.problem.subject
                        || present.subject == SUMMARY_SUBJECT)
            };
            if problems.iter().any(may_be_it) {
                continue;
            }
            tracked.absent += elapsed.saturating_sub(tracked.grace);
            tracked.grace = tracked.grace.saturating_sub(elapsed);
            if tracked.absent >= tracked.quiet_time(self.delay) {
                tracked.is_open = false;
                tracked.present = Duration::ZERO;
            }
        }
    }

    fn forget_ended(&mut self) {
        let delay = self.delay;
        let has_ended = |it: &TrackedProblem| {
            !it.is_open && !it.is_announced && it.absent >= it.quiet_time(delay)
        };
        self.problems.retain(|_, it| {
            !has_ended(it) || it.is_unreported || (it.episodes > 0 && it.absent < FORGOTTEN_AFTER)
        });
        let ended = self.problems.iter().filter(|(_, it)| has_ended(it));
        let mut ended = Vec::from_iter(ended.map(|(key, it)| (it.absent, key.clone())));
        ended.sort_unstable();
        for (_, key) in ended.iter().skip(ENDED_MAX) {
            self.problems.remove(key);
        }
    }

    const fn untold_backups(&self) -> u64 {
        self.failed_backups.count.saturating_sub(self.failed_backups_told)
    }

    fn has_news(&self) -> bool {
        self.problems.values().any(|it| it.change().is_some())
            || (self.untold_backups() > 0 && self.backup_pause.is_zero())
    }

    /// Whether guest IO has stalled and the target has not been told of any stall. Such a message
    /// bypasses the rate limit.
    fn is_urgent(&self) -> bool {
        let stalls =
            || self.problems.values().filter(|it| it.problem.severity == Severity::Stalled);
        stalls().any(|it| it.is_open) && !stalls().any(|it| it.is_announced)
    }

    /// The message to send now, if any. Report the result with [`Self::delivered`] or
    /// [`Self::failed`] before calling this again.
    pub fn due(&self) -> Option<Notice> {
        let is_allowed = self.debt <= MESSAGE_INTERVAL * (BURST - 1) || self.is_urgent();
        let is_time = self.waited >= GATHER.min(self.delay) && self.retry_pause.is_zero();
        if !(self.has_news() && is_allowed && is_time) {
            return None;
        }
        let mut notice = Notice { failed_backup_count: self.untold_backups(), ..Notice::default() };
        for tracked in self.problems.values() {
            match tracked.change() {
                Some(change) => notice.changes.push((change, tracked.problem.clone())),
                None if tracked.is_open => notice.continuing.push(tracked.problem.clone()),
                None => {}
            }
        }
        notice.changes.sort_by_key(|(change, it)| (*change, std::cmp::Reverse(it.severity)));
        let newest = &self.failed_backups.newest;
        let untold = usize::try_from(notice.failed_backup_count).unwrap_or(usize::MAX);
        notice.failed_backups = newest[newest.len().saturating_sub(untold)..].to_vec();
        Some(notice)
    }

    /// Records that the target has accepted a message. Problems may have changed since it was due.
    pub fn delivered(&mut self, notice: &Notice) {
        for (change, problem) in &notice.changes {
            let tracked = self.problems.entry(key_of(problem));
            let tracked = tracked.or_insert_with(|| TrackedProblem::new(problem.clone()));
            tracked.is_announced = *change == ProblemChange::Began;
            tracked.is_unreported = tracked.is_open && !tracked.is_announced;
        }
        if notice.failed_backup_count > 0 {
            self.failed_backups_told += notice.failed_backup_count;
            self.backup_pause = BACKUP_INTERVAL;
        }
        self.debt = (self.debt + MESSAGE_INTERVAL).min(MESSAGE_INTERVAL * BURST);
        self.waited = Duration::ZERO;
        self.target_works();
    }

    /// Records a failed delivery.
    pub fn failed(&mut self) {
        self.retry_pause =
            RETRY_MIN.saturating_mul(2u32.saturating_pow(self.failures)).min(RETRY_MAX);
        self.failures = self.failures.saturating_add(1);
    }

    /// Ends the pause between retries, for example after a successful test.
    pub const fn target_works(&mut self) {
        self.retry_pause = Duration::ZERO;
        self.failures = 0;
    }

    /// How many deliveries in a row have failed.
    pub const fn failures(&self) -> u32 {
        self.failures
    }

    /// The state to store, from which the next MDS leader continues.
    pub fn progress(&self, delivered_unix_ms: u64) -> NotifyProgress {
        let announced = self.problems.values().filter(|it| it.is_announced);
        NotifyProgress {
            announced: announced.map(|it| it.problem.clone()).collect(),
            failed_backups: self.failed_backups_told,
            delivered_unix_ms: Some(delivered_unix_ms),
        }
    }
}

fn is_one_of(problem: &RecordedProblem, kinds: &[ProblemKind]) -> bool {
    kinds.iter().any(|kind| kind.as_str() == problem.kind)
}

#[cfg(test)]
mod tests;
