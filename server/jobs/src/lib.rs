//! Notices the background jobs of a daemon that keep failing or are stuck.
//!
//! Each job is a loop in a task of its own, so none waits for another. It marks each step of its
//! work: `jobs.begin("scrub").end(step().await)`. The daemon sends [`Jobs::failing`] to the MDS,
//! and `ogee status` shows it.
//!
//! Invariants: [`Jobs`] only watches. It never cancels a step, because few are safe to cancel.
//! It has no task and no global state, so many daemons can share a simulated process.

use ogee_common::clock::{self, Instant};
use ogee_common::{TEST_HOOKS, failpoint};
use ogee_metrics::Page;
use ogee_network::net::{Network, RENEWAL_INTERVAL};
use ogee_proto::mds::FailingJob;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

/// A job is reported as failing once it has failed at least `FAILURES_MIN` times over at least
/// `FAILING_AFTER`. That is longer than a failover or the restart of another daemon takes, so those
/// raise no warning.
const FAILURES_MIN: u64 = 3;
const FAILING_AFTER: Duration = Duration::from_secs(20);
/// A success clears a series of failures only if this much time has passed since the last failure.
/// Otherwise a job that fails whenever it has work would be hidden by its idle steps, which
/// succeed.
const RECOVERED_AFTER: Duration = Duration::from_secs(15);
/// The failures of an item are forgotten after this long without another one, because the item is
/// then finished or gone. For a job without items, this applies only if its last step succeeded.
const ITEM_FORGOTTEN_AFTER: Duration = Duration::from_secs(40);
/// A step that takes this long is stuck, unless it has called [`JobStep::may_take`].
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// The longest error that the MDS takes in a report.
const ERROR_BYTES_MAX: usize = 255;

/// The background jobs of one daemon. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Jobs(Arc<Mutex<BTreeMap<String, JobState>>>);

#[derive(Debug, Default)]
struct JobState {
    steps: u64,
    errors: u64,
    /// The steps that are running, by step number.
    running: BTreeMap<u64, RunningStep>,
    /// The current series of failures for each item, such as "copyset 7". A job without items uses
    /// the empty string.
    failures: BTreeMap<String, Failures>,
}

#[derive(Debug)]
struct RunningStep {
    item: String,
    began: Instant,
    limit: Duration,
}

/// A series of failures.
#[derive(Debug)]
struct Failures {
    first: Instant,
    last: Instant,
    count: u64,
    error: String,
    /// Whether the job has given up, so that only a restart of the daemon tries it again.
    is_final: bool,
    /// A step has succeeded since the last failure.
    has_succeeded: bool,
}

impl Failures {
    fn is_lasting(&self) -> bool {
        self.is_final || (self.count >= FAILURES_MIN && self.last - self.first >= FAILING_AFTER)
    }
}

impl JobState {
    fn forget_old_items(&mut self) {
        self.failures.retain(|item, series| {
            // Keep the failures of a job without items until a step succeeds. After that they
            // expire with time, because a job that runs on demand may never take another step to
            // clear them.
            (item.is_empty() && !series.has_succeeded)
                || series.is_final
                || series.last.elapsed() < ITEM_FORGOTTEN_AFTER
                || self.running.values().any(|step| step.item == *item)
        });
    }

    /// Reports the job if it is stuck or keeps failing. The report names only one item, even if
    /// several are affected.
    fn report(&mut self, name: &str) -> Option<FailingJob> {
        self.forget_old_items();
        let report = |item: &str, since: Instant, error| FailingJob {
            name: name.to_owned(),
            item: item.to_owned(),
            seconds: since.elapsed().as_secs(),
            error,
        };
        if let Some(step) = self.running.values().find(|step| step.began.elapsed() >= step.limit) {
            return Some(report(&step.item, step.began, None));
        }
        let (item, series) = self.failures.iter().find(|(_, series)| series.is_lasting())?;
        Some(report(item, series.first, Some(series.error.clone())))
    }
}

impl Jobs {
    /// Begins a step of a job. The name becomes a metrics label, so it must not come from a client.
    /// In test builds, this also triggers the failpoint `job-NAME`.
    pub fn begin(&self, name: &str) -> JobStep {
        self.begin_on(name, String::new())
    }

    /// Begins a step on one of many items, such as "copyset 7". The successes of other items do not
    /// hide its failures.
    pub fn begin_on(&self, name: &str, item: String) -> JobStep {
        if TEST_HOOKS {
            failpoint::hit(&format!("job-{name}"));
        }
        let mut jobs = self.0.lock();
        let job = jobs.entry(name.to_owned()).or_default();
        job.steps += 1;
        job.running
            .insert(job.steps, RunningStep { item, began: clock::now(), limit: STUCK_AFTER });
        JobStep { jobs: self.clone(), name: name.to_owned(), number: job.steps }
    }

    /// Forgets the failures of a job that this daemon no longer has to do.
    pub fn rest(&self, name: &str) {
        if let Some(job) = self.0.lock().get_mut(name) {
            job.failures.clear();
        }
    }

    /// The jobs that keep failing or are stuck, in the order of their names.
    pub fn failing(&self) -> Vec<FailingJob> {
        self.0.lock().iter_mut().filter_map(|(name, job)| job.report(name)).collect()
    }

    /// Writes the metrics of all jobs that have begun a step.
    pub fn fill(&self, page: &mut Page<'_>) -> fmt::Result {
        // Prometheus reserves the label `job`.
        const LABEL: &str = "name";
        let mut jobs = self.0.lock();
        let steps = jobs.iter().map(|(name, job)| (&name[..], job.steps));
        page.counters("job_steps", "Steps that a background job has begun", LABEL, steps)?;
        let errors = jobs.iter().map(|(name, job)| (&name[..], job.errors));
        page.counters("job_errors", "Of these, those that failed", LABEL, errors)?;
        let failing =
            jobs.iter_mut().map(|(name, job)| (&name[..], u64::from(job.report(name).is_some())));
        page.gauges("job_failing", "1 if it keeps failing or is stuck", LABEL, failing)
    }
}

/// A running step of a job. Dropping it without a result counts as neither a failure nor a success.
#[derive(Debug)]
#[must_use]
pub struct JobStep {
    jobs: Jobs,
    name: String,
    number: u64,
}

impl JobStep {
    fn with_job<T>(&self, change: impl FnOnce(&mut JobState) -> T) -> T {
        change(self.jobs.0.lock().get_mut(&self.name).expect("no job is ever removed"))
    }

    /// Sets the time after which this step is stuck. The default is a minute.
    pub fn may_take(self, limit: Duration) -> Self {
        self.with_job(|job| {
            job.running.entry(self.number).and_modify(|step| step.limit = limit);
        });
        self
    }

    /// Records a result, and passes it on.
    pub fn end<T, E: Error>(self, result: Result<T, E>) -> Result<T, E> {
        match &result {
            Ok(_) => self.succeed(),
            Err(error) => self.fail(&with_causes(error)),
        }
        result
    }

    /// Records a success.
    pub fn succeed(self) {
        self.with_job(|job| {
            let item = &job.running[&self.number].item;
            let Some(series) = job.failures.get_mut(item) else { return };
            series.has_succeeded = true;
            if series.last.elapsed() >= RECOVERED_AFTER {
                job.failures.remove(item);
            }
        });
    }

    /// Records a failure after which the job tries again.
    pub fn fail(self, why: &dyn Display) {
        self.record_failure(why, false);
    }

    /// Records a failure after which the job will not run again until the daemon restarts. It is
    /// reported immediately.
    pub fn give_up(self, error: &dyn Error) {
        self.record_failure(&with_causes(error), true);
    }

    fn record_failure(&self, why: &dyn Display, is_final: bool) {
        let error = why.to_string().replace(char::is_control, " ");
        let now = clock::now();
        let (item, has_become_lasting) = self.with_job(|job| {
            job.errors += 1;
            let item = job.running.remove(&self.number).expect("a step ends once").item;
            let before = job.failures.remove(&item);
            let series = Failures {
                first: before.as_ref().map_or(now, |series| series.first),
                last: now,
                count: before.as_ref().map_or(0, |series| series.count) + 1,
                error: error[..error.floor_char_boundary(ERROR_BYTES_MAX)].to_owned(),
                is_final,
                has_succeeded: false,
            };
            let is_news = series.is_lasting() && !before.is_some_and(|series| series.is_lasting());
            job.failures.insert(item.clone(), series);
            (item, is_news)
        });
        if has_become_lasting {
            tracing::warn!(job = self.name, item, error, "a background job keeps failing");
        } else {
            tracing::debug!(job = self.name, item, error, "a step of a background job failed");
        }
    }
}

impl Drop for JobStep {
    fn drop(&mut self) {
        self.with_job(|job| job.running.remove(&self.number));
    }
}

fn with_causes(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Renews the daemon's TLS certificate when it is due, until dropped. Every storage daemon with TLS
/// runs this job.
pub async fn renew_certificate(jobs: Jobs, network: Network) {
    while network.tls_dir().is_some() {
        let _ = jobs.begin("certificate").end(network.tend().await);
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn failures_show_when_they_last_even_with_idle_steps_between_them() {
        let jobs = Jobs::default();
        for _ in 0..3 {
            assert_eq!(jobs.failing(), []);
            jobs.begin("trash").fail(&"no\nroom");
            advance(10 * SECOND).await;
            jobs.begin("trash").succeed();
        }
        advance(RECOVERED_AFTER).await;
        assert_eq!(jobs.failing()[0].error.as_deref(), Some("no room"));
        jobs.begin("trash").succeed();
        assert_eq!(jobs.failing(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn good_items_do_not_hide_a_bad_one_and_one_that_is_gone_is_forgotten() {
        let jobs = Jobs::default();
        for _ in 0..3 {
            jobs.begin_on("repair", "bad".into()).fail(&"ä".repeat(1000));
            advance(RECOVERED_AFTER).await;
            jobs.begin_on("repair", "good".into()).succeed();
        }
        assert_eq!(jobs.failing()[0].item, "bad");
        assert!(jobs.failing()[0].error().len() <= ERROR_BYTES_MAX);
        jobs.begin_on("replicas", "given up".into()).give_up(&fmt::Error);
        advance(ITEM_FORGOTTEN_AFTER).await;
        assert!(matches!(&jobs.failing()[..], [job] if job.item == "given up"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_is_stuck_from_its_limit_to_its_end() {
        let jobs = Jobs::default();
        let _long = jobs.begin("scrub").may_take(2 * STUCK_AFTER);
        let step = jobs.begin("checkpoints");
        advance(STUCK_AFTER).await;
        let stuck = FailingJob { name: "checkpoints".into(), seconds: 60, ..Default::default() };
        assert_eq!(jobs.failing(), [stuck]);
        drop(step);
        assert_eq!(jobs.failing(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_that_succeeds_once_and_then_has_nothing_to_do_recovers() {
        let jobs = Jobs::default();
        for _ in 0..30 {
            jobs.begin("copy").fail(&"refused");
            tokio::time::sleep(SECOND).await;
        }
        tokio::time::sleep(10 * ITEM_FORGOTTEN_AFTER).await;
        assert_eq!(jobs.failing().len(), 1, "time alone proves nothing");
        jobs.begin("copy").fail(&"refused");
        jobs.begin("copy").succeed();
        tokio::time::sleep(ITEM_FORGOTTEN_AFTER).await;
        assert_eq!(jobs.failing(), []);
    }
}
