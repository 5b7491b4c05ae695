//! Runs: how a policy works through its volumes. See ADR 0039.
//!
//! The leader proposes a run with all its groups of volumes. From then on the state machine drives
//! the run by itself: the command that ends one task creates the next. Invariants, for each
//! [`Track`]:
//! - It starts no task while `parallel` tasks are open, and never a second task for one volume.
//! - A timer begins at most one run, however often the run is proposed. The run waits until every
//!   group of the previous run has been started, so that no volume starves. It does not wait for
//!   open tasks, so that one large volume does not delay the others. If several scheduled times
//!   were missed, only one run begins.
//! - Lowered retention rules take effect at once, through a prune task. Other tasks wait for it,
//!   because a full repository has no room for them until it has ended.
//! - Every run that has made a backup is followed by a task that updates the site record.

use crate::access::rows::TenantRow;
use crate::outcome::CommandOutcome;
use crate::policies::rows::{
    LastTurn, PolicyProgressRow, PolicyRow, PolicyTimer, ProtectionRow, Run, RunFailure,
    RunPageRow, RunTask, SiteTasksRow, Track, TrackKind, VolumeGroup,
};
use crate::service_tasks::rows::{ServiceTaskRow, ServiceTaskState};
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::rows::VolumeRow;
use crate::{Step, service_tasks};
use ogee_common::id::{PolicyId, ServiceTaskId, VolumeId};
use ogee_proto::Work;
use ogee_proto::access::top_folder;
use ogee_proto::mds::{BackupTask, GroupTask, PolicySpec, PruneTask, SiteTask, TaskPolicy};
use serde::{Deserialize, Serialize};

const GROUPS_PER_PAGE: u32 = 64;
/// Error texts are truncated to this length, because the row of every volume may store one.
const FAILURE_BYTES_MAX: usize = 400;
/// The clocks of two leaders may differ by this much without an extra run.
const CLOCK_SKEW_MAX_MS: u64 = 600_000;
const OVER_QUOTA: &str = "no snapshot was kept: the tenant is over its quota (ogee tenant ls)";

/// A run as the leader has planned it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewRun {
    /// The policy's next timer, or `None` for a run that a user has started by hand.
    pub timer: Option<PolicyTimer>,
    pub deadline_unix_ms: u64,
    pub groups: Vec<VolumeGroup>,
    /// A failure that is already known when the run begins, such as a group that had to be split.
    pub failure: Option<String>,
}

impl PolicyProgressRow {
    /// Whether a scheduled run should begin now. A timer that was set by a clock far ahead of this
    /// one fires at once, because otherwise the policy would stall until that future time.
    pub fn is_due(&self, now_unix_ms: u64) -> bool {
        let has_rung = |timer: PolicyTimer| {
            timer.due_unix_ms <= now_unix_ms
                || timer.set_unix_ms > now_unix_ms.saturating_add(CLOCK_SKEW_MAX_MS)
        };
        self.waiting.is_empty() && self.timer.is_some_and(has_rung)
    }

    /// The oldest open run, if its deadline has passed.
    pub fn late_run(&self, now_unix_ms: u64) -> Option<&Run> {
        self.open_runs.values().find(|run| run.deadline_unix_ms < now_unix_ms)
    }

    fn is_busy_with(&self, group: &[VolumeId]) -> bool {
        self.tasks.values().flat_map(|task| &task.volumes).any(|volume| group.contains(volume))
    }

    fn run(&mut self, number: u64) -> &mut Run {
        self.open_runs.get_mut(&number).expect("a run is open while it has groups or tasks")
    }

    fn fail(&mut self, run: u64, text: String) {
        if self.failure.as_ref().is_none_or(|known| known.run < run) {
            self.failure = Some(RunFailure { run, text });
        }
    }
}

/// If a command has just ended a task, updates the task's run and starts the tasks that were
/// waiting for it. Idempotent.
pub(crate) fn follow(tx: &mut Tx<'_>, outcome: CommandOutcome, now_unix_ms: u64) -> Step {
    if let CommandOutcome::ServiceTask(task) = &outcome
        && let (id, row) = &**task
        && !row.state.is_open()
    {
        if let Work::Site(_) = row.work {
            site_task_ended(tx, *id, row, now_unix_ms)?;
        } else if let Some(track) = row.work.policy().map(Track::of)
            && tx.has::<PolicyProgressRow>(&track)?
        {
            Runs::change(tx, track, now_unix_ms, |runs| runs.task_ended(*id, row))?;
        }
    }
    Ok(outcome)
}

/// A task's share of its policy's bandwidth, in bytes per second; 0 means no limit.
pub fn bandwidth_share(tx: &Tx<'_>, work: &Work) -> Step<u64> {
    let Some(track) = work.policy().map(Track::of) else { return Ok(0) };
    let Some(policy) = tx.get::<PolicyRow>(&track.policy)? else { return Ok(0) };
    let tasks = tx.expect::<PolicyProgressRow>(&track)?.tasks.len();
    Ok(policy.spec.bandwidth.div_ceil(tasks.max(1) as u64))
}

/// One track's runs, while a command changes them.
pub(crate) struct Runs<'a, 't> {
    tx: &'a mut Tx<'t>,
    track: Track,
    /// The policy, with the settings of the other track removed.
    spec: PolicySpec,
    progress: PolicyProgressRow,
    now_unix_ms: u64,
}

impl Runs<'_, '_> {
    pub(crate) fn change_both(
        tx: &mut Tx<'_>,
        policy: PolicyId,
        now_unix_ms: u64,
        change: impl Fn(&mut Runs<'_, '_>) -> Step<()>,
    ) -> Step<()> {
        for track in Track::both(policy) {
            Self::change(tx, track, now_unix_ms, &change)?;
        }
        Ok(())
    }

    /// Calls `change`. Then starts as many tasks as the policy allows, and ends the runs that have
    /// no work left.
    fn change(
        tx: &mut Tx<'_>,
        track: Track,
        now_unix_ms: u64,
        change: impl FnOnce(&mut Runs<'_, '_>) -> Step<()>,
    ) -> Step<()> {
        let whole = tx.expect::<PolicyRow>(&track.policy)?.spec;
        let spec = match track.kind {
            TrackKind::Snapshots => {
                PolicySpec { keep_backups: None, repository: String::new(), ..whole }
            }
            TrackKind::Backups => PolicySpec { keep_snapshots: None, ..whole },
        };
        let progress = tx.expect(&track)?;
        let mut runs = Runs { tx, track, spec, progress, now_unix_ms };
        change(&mut runs)?;
        while runs.progress.pruning.is_none()
            && runs.progress.tasks.len() < runs.spec.parallel as usize
            && let Some(group) = runs.next_group()?
        {
            runs.start(&group)?;
        }
        runs.end_idle_runs()?;
        runs.tx.put(&track, &runs.progress);
        Ok(())
    }

    pub(crate) fn begin(&mut self, new: &NewRun) -> Step<()> {
        if !self.track.is_used_by(&self.spec) {
            return Ok(());
        }
        if let Some(timer) = new.timer {
            if !self.progress.is_due(timer.set_unix_ms) {
                return Ok(());
            }
            self.progress.timer = Some(timer);
        }
        self.drop_waiting()?;
        for (page, groups) in (0..).zip(new.groups.chunks(GROUPS_PER_PAGE as usize)) {
            self.tx.put(&(self.track, page), &RunPageRow(groups.to_vec()));
        }
        let number = self.progress.latest + 1;
        let run = Run {
            number,
            began_unix_ms: self.now_unix_ms,
            deadline_unix_ms: new.deadline_unix_ms,
            total: new.groups.iter().map(|group| count(group)).sum(),
            ..Run::default()
        };
        self.progress.latest = number;
        self.progress.waiting = 0..count(&new.groups);
        self.progress.open_runs.insert(number, run);
        if let Some(text) = &new.failure {
            self.progress.fail(number, text.clone());
        }
        // Check the retention rules at each run, so that a prune that has failed is retried.
        self.prune_if_lowered()
    }

    /// Adapts the track to an updated policy. A task that no worker has started is cancelled and
    /// created again, so that it gets the new rules. The same applies to a task for the previous
    /// repository, which may never become reachable again.
    pub(crate) fn adapt(&mut self, old: &PolicySpec, timer: PolicyTimer) -> Step<()> {
        if !self.track.is_used_by(&self.spec) {
            self.progress.timer = None;
            self.progress.failure = None;
            return self.abandon();
        }
        for (id, task) in self.progress.tasks.clone() {
            let row: ServiceTaskRow = self.tx.expect(&id)?;
            if row.fence == 0 || row.repository != self.spec.repository {
                service_tasks::commands::cancel(self.tx, id, self.now_unix_ms)?;
                self.progress.tasks.remove(&id);
                self.defer(task);
            }
        }
        if self.track.retention(old) != self.track.retention(&self.spec) {
            // A running prune has the old rules, and might delete what the operator now wants to
            // keep.
            self.cancel_pruning()?;
            self.prune_if_lowered()?;
        }
        let spec = &self.spec;
        if !self.track.has_timer(old)
            || spec.paused
            || old.cron != spec.cron
            || old.zone != spec.zone
        {
            self.progress.timer = (!spec.paused).then_some(timer);
        }
        if spec.paused && !old.paused { self.drop_waiting() } else { Ok(()) }
    }

    /// Starts a prune if the rules keep less than those that last applied to the existing copies.
    fn prune_if_lowered(&mut self) -> Step<()> {
        let Some((repository, keep)) = self.track.retention(&self.spec) else { return Ok(()) };
        let applied = self.progress.applied_rules.get(repository);
        let is_lowered = applied.is_some_and(|applied| applied.lowered_in(&keep).next().is_some());
        if is_lowered && self.progress.pruning.is_none() {
            let work = Work::Prune(PruneTask { grace_seconds: None, policy: Some(self.run()) });
            self.progress.pruning = Some(self.create_task(&work, vec![])?);
        }
        Ok(())
    }

    fn cancel_pruning(&mut self) -> Step<()> {
        if let Some(id) = self.progress.pruning.take() {
            service_tasks::commands::cancel(self.tx, id, self.now_unix_ms)?;
        }
        Ok(())
    }

    /// Cancels all work.
    pub(crate) fn abandon(&mut self) -> Step<()> {
        self.cancel_pruning()?;
        for id in std::mem::take(&mut self.progress.tasks).into_keys() {
            service_tasks::commands::cancel(self.tx, id, self.now_unix_ms)?;
        }
        self.drop_waiting()
    }

    fn drop_waiting(&mut self) -> Step<()> {
        for (key, _) in self.tx.under::<RunPageRow>(&self.track)? {
            self.tx.delete::<RunPageRow>(&key);
        }
        self.progress.waiting = 0..0;
        self.progress.deferred.clear();
        Ok(())
    }

    /// Queues a task's volumes again. This is needed only for the latest run, because a later run
    /// covers the volumes anyway.
    fn defer(&mut self, task: RunTask) {
        if task.run == self.progress.latest {
            self.progress.deferred.push(task.volumes);
        }
    }

    fn next_group(&mut self) -> Step<Option<VolumeGroup>> {
        let progress = &mut self.progress;
        if let Some(at) = progress.deferred.iter().position(|group| !progress.is_busy_with(group)) {
            return Ok(Some(progress.deferred.remove(at)));
        }
        while let Some(position) = progress.waiting.next() {
            let key = (self.track, position / GROUPS_PER_PAGE);
            let RunPageRow(mut page) = self.tx.expect(&key)?;
            let at = (position % GROUPS_PER_PAGE) as usize;
            if at + 1 == page.len() {
                self.tx.delete::<RunPageRow>(&key);
            }
            let group = page.swap_remove(at);
            if !progress.is_busy_with(&group) {
                return Ok(Some(group));
            }
            progress.deferred.push(group);
        }
        Ok(None)
    }

    /// The volumes of a group that are not deleted, and their paths.
    fn survivors(&self, group: &[VolumeId]) -> Step<(VolumeGroup, Vec<String>)> {
        let mut found = vec![];
        for id in group {
            if let Some(row) = self.tx.get::<VolumeRow>(id)?.filter(|row| !row.is_deleted()) {
                found.push((*id, namespace::path_of(self.tx, &row)?));
            }
        }
        Ok(found.into_iter().unzip())
    }

    fn start(&mut self, group: &[VolumeId]) -> Step<()> {
        let (volumes, paths) = self.survivors(group)?;
        let run = self.progress.latest;
        self.progress.run(run).total -= count(group) - count(&volumes);
        if volumes.is_empty() {
            return Ok(());
        }
        let task = RunTask { run, volumes };
        if self.spec.keep_snapshots.is_some() && self.is_over_quota()? {
            self.progress.fail(run, OVER_QUOTA.to_owned());
            return self.record(&task, Some(OVER_QUOTA));
        }
        let policy = Some(self.run());
        let work = match <[String; 1]>::try_from(paths) {
            Ok([volume]) => Work::Backup(BackupTask { volume, policy, ..BackupTask::default() }),
            Err(volumes) => Work::Group(GroupTask { volumes, policy, ..GroupTask::default() }),
        };
        let id = self.create_task(&work, task.volumes.clone())?;
        self.progress.tasks.insert(id, task);
        Ok(())
    }

    /// What the track's tasks need to know of the policy.
    fn run(&self) -> TaskPolicy {
        let PolicySpec { name, zone, keep_snapshots, keep_backups, .. } = self.spec.clone();
        TaskPolicy { id: self.track.policy.0, name, zone, keep_snapshots, keep_backups }
    }

    fn create_task(&mut self, work: &Work, sources: Vec<VolumeId>) -> Step<ServiceTaskId> {
        let repository = &self.spec.repository;
        let requester = Default::default();
        service_tasks::commands::create(
            self.tx,
            work,
            sources,
            repository,
            requester,
            self.now_unix_ms,
        )
    }

    /// Whether the tenant that owns the policy is over its snapshot quota or its trash allowance.
    /// The MDS lets snapclone exceed a snapshot quota, so the policy has to check it here. Each
    /// open task briefly holds one extra snapshot per volume, which is not counted.
    fn is_over_quota(&self) -> Step<bool> {
        let Some(tenant) = top_folder(&self.spec.name) else { return Ok(false) };
        let row: TenantRow = self.tx.expect(&tenant.to_owned())?;
        let backups: PolicyProgressRow =
            self.tx.expect(&Track { kind: TrackKind::Backups, ..self.track })?;
        let open = self.progress.tasks.values().chain(backups.tasks.values());
        let passing: usize = open.map(|task| task.volumes.len()).sum();
        let used = row.used.snapshots.saturating_sub(passing as u64);
        Ok(row.quota.snapshots.is_some_and(|quota| used > quota) || row.trash_excess().is_some())
    }

    fn task_ended(&mut self, id: ServiceTaskId, row: &ServiceTaskRow) -> Step<()> {
        let failure = failure_of(id, row);
        if self.progress.pruning == Some(id) || self.progress.tasks.contains_key(&id) {
            self.note_applied_rules(row);
        }
        if self.progress.pruning.take_if(|pruning| *pruning == id).is_some() {
            if let Some(why) = failure {
                self.progress.fail(self.progress.latest, format!("retention: {why}"));
            }
            return Ok(());
        }
        let Some(task) = self.progress.tasks.remove(&id) else { return Ok(()) };
        if let Some(why) = &failure {
            let (survivors, paths) = self.survivors(&task.volumes)?;
            // A volume of the group was deleted, which may be why the task failed. Retry, so that
            // the VM's other disks are still backed up.
            if survivors != task.volumes {
                self.defer(task);
                return Ok(());
            }
            self.progress.fail(task.run, format!("{}: {why}", paths[0]));
        }
        self.record(&task, failure.as_deref())
    }

    /// Records which retention rules now apply in the task's repository. A failed task has not
    /// applied its rules, but it may have made the first copies there, so its rules are recorded if
    /// none are known yet.
    fn note_applied_rules(&mut self, ended: &ServiceTaskRow) {
        let Some(run) = ended.work.policy() else { return };
        let keep = run.keep_backups.or(run.keep_snapshots).unwrap_or_default();
        let applied = self.progress.applied_rules.entry(ended.repository.clone()).or_insert(keep);
        if ended.state == ServiceTaskState::Done {
            *applied = keep;
        }
    }

    fn record(&mut self, task: &RunTask, failure: Option<&str>) -> Step<()> {
        let run = self.progress.run(task.run);
        let counter = if failure.is_some() { &mut run.failed } else { &mut run.done };
        *counter += count(&task.volumes);
        let turn = LastTurn { run: task.run, failure: failure.map(str::to_owned) };
        for volume in &task.volumes {
            if !self.tx.has::<VolumeRow>(volume)? {
                continue;
            }
            let mut row: ProtectionRow = self.tx.get(volume)?.unwrap_or_default();
            for (track, earlier) in std::mem::take(&mut row.turns) {
                if self.tx.has::<PolicyProgressRow>(&track)? {
                    row.turns.insert(track, earlier);
                }
            }
            row.turns.insert(self.track, turn.clone());
            self.tx.put(volume, &row);
        }
        Ok(())
    }

    fn end_idle_runs(&mut self) -> Step<()> {
        let progress = &mut self.progress;
        let has_groups = !progress.waiting.is_empty() || !progress.deferred.is_empty();
        for (number, mut run) in progress.open_runs.clone() {
            let has_tasks = progress.tasks.values().any(|task| task.run == number);
            if has_tasks || (has_groups && number == progress.latest) {
                continue;
            }
            progress.open_runs.remove(&number);
            run.ended_unix_ms = self.now_unix_ms;
            let is_newest = progress.ended_run.is_none_or(|known| known.number < number);
            if run.done == run.total {
                progress.failure.take_if(|failure| failure.run < number);
                // The newest run always sets the time, because the stored time may come from a
                // clock that was far ahead.
                if is_newest || progress.succeeded_unix_ms < run.began_unix_ms {
                    progress.succeeded_unix_ms = run.began_unix_ms;
                }
            }
            if is_newest {
                progress.ended_run = Some(run);
            }
            // Update the site record even after a run without volumes, so that it shows that they
            // are gone. Skip this if the repository has never had a backup: its name may be a
            // typing error, and the task would wait for ever.
            let site = self.tx.get::<SiteTasksRow>(&self.spec.repository)?;
            let has_news = run.done > 0 || (run.total == 0 && site.is_some());
            if self.spec.keep_backups.is_some() && has_news {
                let mut site = site.unwrap_or_default();
                site.asked_unix_ms = self.now_unix_ms.max(site.asked_unix_ms + 1);
                start_site_task(self.tx, &self.spec.repository, site, self.now_unix_ms)?;
            }
        }
        Ok(())
    }
}

fn count<T>(items: &[T]) -> u32 {
    u32::try_from(items.len()).expect("a command has at most 4 MiB")
}

/// Why an ended task did not succeed, or `None` if it did.
fn failure_of(id: ServiceTaskId, row: &ServiceTaskRow) -> Option<String> {
    let why = &row.result[..row.result.floor_char_boundary(FAILURE_BYTES_MAX)];
    match row.state {
        ServiceTaskState::Done => None,
        ServiceTaskState::Cancelled => Some(format!("task {} was cancelled", id.0)),
        _ => Some(format!("task {} failed: {why}", id.0)),
    }
}

/// Stores `site`, with a new task if one is needed and none is open.
fn start_site_task(
    tx: &mut Tx<'_>,
    repository: &String,
    mut site: SiteTasksRow,
    now_unix_ms: u64,
) -> Step<()> {
    if site.open.is_none() && site.served_unix_ms < site.asked_unix_ms {
        let work = Work::Site(SiteTask::default());
        site.open = Some(service_tasks::commands::create(
            tx,
            &work,
            vec![],
            repository,
            Default::default(),
            now_unix_ms,
        )?);
        site.covers_unix_ms = site.asked_unix_ms;
    }
    tx.put(repository, &site);
    Ok(())
}

fn site_task_ended(tx: &mut Tx<'_>, id: ServiceTaskId, row: &ServiceTaskRow, now: u64) -> Step<()> {
    let site = tx.get::<SiteTasksRow>(&row.repository)?;
    let Some(site) = site.filter(|site| site.open == Some(id)) else { return Ok(()) };
    let failure = failure_of(id, row);
    let site = SiteTasksRow { open: None, served_unix_ms: site.covers_unix_ms, failure, ..site };
    start_site_task(tx, &row.repository, site, now)
}
