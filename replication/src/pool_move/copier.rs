//! [`Copier`]: copies one volume to its new pool, in the steps that the MDS assigns, until the
//! volume switches to the copy.
//!
//! Invariants: the copier writes only what the MDS has assigned to its current attach of the
//! target. It copies a page of the live volume (the *head*) only if every snapshot that is still to
//! be copied will overwrite that page. It reports a snapshot as copied only after it has read the
//! copy back and found it equal.

use super::pacer::{Pacer, Pass};
use crate::Throttle;
use crate::copy::{self, Base, CopyError, Differences, PageSet, Progress, Scope};
use futures_util::{StreamExt, TryStreamExt};
use ogee_client::{BlockDevice, Cluster, IoErrorKind, MdsCallError, OpenError, OpenMode, Volume};
use ogee_common::backoff::Backoff;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use ogee_common::name::id_text;
use ogee_common::owner::DiskId;
use ogee_common::size::ByteLen;
use ogee_proto::{MdsErrorKind, mds as m};
use parking_lot::Mutex;
use std::error::Error;
use std::time::Duration;

/// The shortest and the longest pause before a retry.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Once new snapshots have prolonged this many passes, ask the MDS to delay further snapshots.
const OVERTAKEN_MAX: u32 = 2;
/// Snapshots are delayed only if the last pass was shorter than this. Otherwise it would not help.
const SHORT_PASS: Duration = Duration::from_secs(3);
/// If nothing was copied for this long, the limit on the guest's write rate is lifted, and the
/// [`Pacer`] starts over.
const LONG_WAIT: Duration = Duration::from_secs(30);
/// The number of batches for which we check concurrently that the head has no new snapshot.
const CHECKS_PARALLEL: usize = 16;
/// A comparison that takes longer is shown in the task's status, to explain the lack of progress.
const LONG_COMPARISON: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(super) enum MoveError {
    #[error("{}", .0.message)]
    Mds(MdsCallError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error("the volume has a new snapshot or head")]
    Overtaken,
    #[error(
        "the copy of {name} differs from the original in {}, first at byte {}; the copy was \
         deleted, and the original is unchanged. Check it with `ogee volume verify {path}`, and \
         start the move again. If the difference comes back, report it as a bug",
        ByteLen(found.bytes),
        found.first_offset
    )]
    Differs { path: String, name: String, found: Differences },
}

impl From<MdsCallError> for MoveError {
    fn from(error: MdsCallError) -> Self {
        Self::Mds(error)
    }
}

impl MoveError {
    const fn io_kind(&self) -> Option<IoErrorKind> {
        if let Self::Copy(error) = self { error.io_kind() } else { None }
    }

    /// Whether this error fails the move. Other errors are retried until the move is cancelled.
    pub(super) fn is_final(&self) -> bool {
        use IoErrorKind::{Corrupt, Lost, NoSpace};
        matches!(self, Self::Mds(error) if error.kind == MdsErrorKind::NoSpace)
            || matches!(self, Self::Differs { .. })
            || matches!(self.io_kind(), Some(NoSpace | Corrupt | Lost))
    }

    /// A one-line message for the task's result.
    pub(super) fn line(&self) -> String {
        if self.io_kind() == Some(IoErrorKind::NoSpace) {
            return "the new pool is low on space; free some or add disks, and try again"
                .to_owned();
        }
        let causes = std::iter::successors(Some(self as &dyn Error), |error| (*error).source());
        Vec::from_iter(causes.map(ToString::to_string)).join(": ")
    }
}

type Result<T> = std::result::Result<T, MoveError>;

/// The progress of a step. It is saved in the task's note as `SNAPSHOT COPIED COMPARED`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ResumePoint {
    snapshot: u64,
    /// The target has the snapshot's content below this offset.
    copied: u64,
    /// The comparison that follows the copy has found no difference below this offset.
    compared: u64,
}

impl ResumePoint {
    fn parse(note: &str) -> Option<Self> {
        let mut numbers = note.split(' ').map(|number| number.parse().ok());
        Some(Self {
            snapshot: numbers.next()??,
            copied: numbers.next()??,
            compared: numbers.next()??,
        })
    }
}

/// What the copier has to tell the MDS.
#[derive(Debug, Clone, Default)]
pub(super) struct MoveStatus {
    pub(super) done_bytes: u64,
    pub(super) total_bytes: u64,
    pub(super) waits_for: String,
    pub(super) resume: ResumePoint,
    /// The copy needs new space until `done_bytes` reaches this value. Later passes mostly
    /// overwrite.
    grows_until_bytes: u64,
    guest_rate: u64,
    /// Set from an IO error until the next progress, so that the error stays visible while a retry
    /// hangs for its whole timeout.
    is_stuck: bool,
    comparing_since: Option<Instant>,
}

impl MoveStatus {
    /// What users are told that the task waits for.
    pub(super) fn shown_wait(&self) -> String {
        let is_comparing = self.comparing_since.is_some_and(|it| it.elapsed() > LONG_COMPARISON);
        match is_comparing && self.waits_for.is_empty() {
            true => "the comparison of the copy with the original".to_owned(),
            false => self.waits_for.clone(),
        }
    }

    fn wait_for(&mut self, what: &str) {
        if !what.is_empty() || !self.is_stuck {
            what.clone_into(&mut self.waits_for);
        }
    }

    fn note_progress(&mut self) {
        self.is_stuck = false;
        self.waits_for.clear();
    }
}

/// A move that this worker has taken.
pub(super) struct MoveTask {
    pub(super) cluster: Cluster,
    pub(super) holder: m::TaskHolder,
    pub(super) status: Mutex<MoveStatus>,
    volume: u64,
    work: m::MoveTask,
}

impl MoveTask {
    pub(super) fn new(cluster: Cluster, task: &m::ServiceTask, work: m::MoveTask) -> Self {
        let status = MoveStatus {
            done_bytes: task.done,
            total_bytes: task.total,
            resume: ResumePoint::parse(&task.note).unwrap_or_default(),
            ..MoveStatus::default()
        };
        Self {
            cluster,
            holder: m::TaskHolder { id: task.id, owner: task.owner, fence: task.fence },
            status: Mutex::new(status),
            volume: task.sources.first().copied().unwrap_or(0),
            work,
        }
    }

    /// Has the MDS check the new pool's free space, and renews the limit on the guest's write rate.
    /// The limit is lifted while the move is waiting.
    pub(super) async fn pace(&self) -> Result<()> {
        let status = self.status.lock().clone();
        let request = m::PacePoolMoveRequest {
            holder: Some(self.holder),
            guest_rate: if status.waits_for.is_empty() { status.guest_rate } else { 0 },
            left_bytes: status.grows_until_bytes.saturating_sub(status.done_bytes),
        };
        self.cluster.mds().pace_pool_move(request).await?;
        Ok(())
    }

    /// Saves the progress for the next worker. A failure is harmless: that worker just copies more.
    pub(super) async fn save(&self) {
        let MoveStatus { done_bytes, total_bytes, resume, .. } = self.status.lock().clone();
        let request = m::NoteServiceTaskRequest {
            holder: Some(self.holder),
            note: format!("{} {} {}", resume.snapshot, resume.copied, resume.compared),
            done: done_bytes,
            total: total_bytes,
        };
        if let Err(error) = self.cluster.mds().note_service_task(request).await {
            tracing::debug!(target: "controlpath", %error, "save the progress of a move");
        }
    }

    async fn open(&self, step: &m::PoolMoveStep, volume: u64, snapshot: u64) -> Result<Volume> {
        let is_target = volume == step.target && snapshot == 0;
        let mode = if is_target { OpenMode::ReadWrite { steal: true } } else { OpenMode::ReadOnly };
        let snapshot = (snapshot != 0).then_some(VolumeSnapshotId(snapshot));
        let name = DiskId { cluster: 0, volume: VolumeId(volume), snapshot }.numbers();
        Ok(Volume::open_stored(&self.cluster, &name, mode, step.data_key).await?)
    }

    async fn open_source(&self, step: &m::PoolMoveStep) -> Result<(Volume, Base)> {
        let volume = if step.template_volume == 0 { self.volume } else { step.template_volume };
        let source = self.open(step, volume, step.snapshot).await?;
        let base = match step.base {
            0 if step.is_prefilled => Base::Unknown,
            0 => Base::Empty,
            base => Base::Snapshot(self.open(step, self.volume, base).await?),
        };
        Ok((source, base))
    }

    /// Fails if the volume has a new snapshot or head layer since the MDS assigned `step`. Data
    /// that was read before this call could then be newer than that snapshot, and would end up in
    /// its copy.
    async fn require_same_head(&self, step: &m::PoolMoveStep) -> Result<()> {
        let request = m::FindVolumeRequest { volume: self.volume, even_if_deleted: false };
        let now = self.cluster.mds().find_volume(request).await?;
        let is_same = now.layer == step.head_layer && now.seq == step.head_seq;
        if is_same { Ok(()) } else { Err(MoveError::Overtaken) }
    }
}

pub(super) struct Copier<'a> {
    task: &'a MoveTask,
    target: Option<Volume>,
    /// Results to send to the MDS with the next request.
    report: m::AdvancePoolMoveRequest,
    /// The MDS's estimate for the first pass.
    planned_bytes: Option<u64>,
    throttle: Throttle,
    pacer: Pacer,
    pass: Pass,
    pass_began: Instant,
    copied_at: Instant,
    /// The current copy pass ends once a snapshot with this id or a higher one has been copied.
    pass_end: Option<u64>,
    overtaken: u32,
    /// Whether this worker has compared all data of a recent snapshot.
    has_compared_all: bool,
    /// The pages that unsuccessful attempts to switch have copied from the live volume since the
    /// last comparison. The next comparison must include them.
    written_ahead: Mutex<PageSet>,
}

impl<'a> Copier<'a> {
    pub(super) fn new(task: &'a MoveTask) -> Self {
        Self {
            task,
            target: None,
            report: m::AdvancePoolMoveRequest::default(),
            planned_bytes: None,
            throttle: Throttle::new(task.work.throttle),
            pacer: Pacer::default(),
            pass: Pass::default(),
            pass_began: clock::now(),
            copied_at: clock::now(),
            pass_end: None,
            overtaken: 0,
            has_compared_all: false,
            written_ahead: Mutex::default(),
        }
    }

    /// Returns after the switch, or with an error that [`MoveError::is_final`].
    pub(super) async fn run(mut self) -> Result<()> {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        loop {
            match self.step().await {
                Ok(true) => return Ok(()),
                Ok(false) | Err(MoveError::Overtaken) => {}
                Err(error) if error.is_final() => return Err(error),
                Err(error) => {
                    let why = error.line();
                    tracing::info!(target: "controlpath", task = self.task.holder.id, why, "the move waits");
                    // After a write error, writes may still be in flight. Drop the target, so that
                    // the next attach fences them.
                    self.target.take_if(|_| matches!(error, MoveError::Copy(CopyError::Write(_))));
                    self.task.status.lock().waits_for = format!("its next try, because {why}");
                    self.task.status.lock().is_stuck |= error.io_kind().is_some();
                    backoff.wait().await;
                }
            }
        }
    }

    /// Returns whether the volume has switched.
    async fn step(&mut self) -> Result<bool> {
        let task = self.task;
        let is_near_end = self.pacer.last_pass().is_some_and(|pass| pass.took < SHORT_PASS);
        let request = m::AdvancePoolMoveRequest {
            holder: Some(task.holder),
            epoch: self.target.as_ref().map_or(0, |target| target.attach_info().epoch.0),
            delay_snapshots: is_near_end && self.overtaken >= OVERTAKEN_MAX,
            ..self.report
        };
        let step = task.cluster.mds().advance_pool_move(request).await?;
        self.report = m::AdvancePoolMoveRequest::default();
        task.status.lock().wait_for(&step.waits_for);
        if self.planned_bytes.is_none() {
            let path = id_text(task.volume);
            let request =
                m::PoolMoveRequest { path, pool: task.work.pool.clone(), ..Default::default() };
            self.planned_bytes = Some(task.cluster.mds().plan_pool_move(request).await?.copy_bytes);
            // The first pass ends only after a snapshot newer than all existing ones, so that it
            // also covers the live volume's current content.
            self.pass_end = Some(step.newest + 1);
        }
        self.target.take_if(|_| !step.is_attached);
        match self.target.clone() {
            None => {
                task.status.lock().wait_for("");
                self.target = Some(task.open(&step, step.target, 0).await?);
            }
            Some(_) if !step.waits_for.is_empty() => tokio::time::sleep(RETRY_MIN).await,
            Some(target) if step.snapshot == 0 => return self.try_switch(&step, &target).await,
            Some(target) => {
                self.overtaken += u32::from(self.pass_end.is_none() && !request.catch_up);
                let pass_end = *self.pass_end.get_or_insert(step.newest);
                let ends_pass = step.snapshot >= pass_end && step.template_volume == 0;
                let (source, base) = task.open_source(&step).await?;
                self.copy_snapshot(&step, &source, &base, &target).await?;
                self.verify(&step, [&source, &target], base, ends_pass).await?;
                self.report.copied = step.snapshot;
                if ends_pass {
                    self.end_pass();
                }
            }
        }
        Ok(false)
    }

    async fn copy_snapshot(
        &mut self,
        step: &m::PoolMoveStep,
        source: &Volume,
        base: &Base,
        target: &Volume,
    ) -> Result<()> {
        let task = self.task;
        if self.copied_at.elapsed() > LONG_WAIT {
            self.pacer.start_over();
            task.status.lock().guest_rate = 0;
        }
        // Only the first pass yields to guest IO. Later passes must copy faster than the guest
        // writes.
        for volume in [source, target] {
            volume.set_urgent(self.pacer.last_pass().is_some());
        }
        let MoveStatus { resume, done_bytes, .. } = task.status.lock().clone();
        let from = if resume.snapshot == step.snapshot { resume.copied } else { 0 };
        if from == 0 {
            let end_bytes = done_bytes + copy::measure(source, base).await?;
            let planned_bytes = self.planned_bytes.unwrap_or(0);
            let mut status = task.status.lock();
            status.total_bytes = end_bytes.max(planned_bytes);
            let is_all_new = matches!(base, Base::Empty);
            status.grows_until_bytes =
                if is_all_new { end_bytes } else { end_bytes.min(planned_bytes) };
        }
        task.pace().await?;
        let on_progress = |Progress { offset, data_bytes }| {
            let mut status = task.status.lock();
            status.resume = ResumePoint { snapshot: step.snapshot, copied: offset, compared: 0 };
            status.done_bytes = done_bytes + data_bytes;
            if data_bytes > 0 {
                status.note_progress();
            }
        };
        let began = clock::now();
        let done = copy::copy(source, base, target, from, &self.throttle, &on_progress).await?;
        self.copied_at = clock::now();
        self.pass.bytes += done.data_bytes;
        self.pass.copying_took += began.elapsed();
        Ok(())
    }

    /// Fails unless the target equals the snapshot that was just copied. The guest's writes are not
    /// paused during this comparison.
    async fn verify(
        &mut self,
        step: &m::PoolMoveStep,
        pair: [&Volume; 2],
        base: Base,
        ends_pass: bool,
    ) -> Result<()> {
        let task = self.task;
        // Compare everything once, to catch anything that the records of changes have missed. A new
        // worker must also do so if no snapshot of the target shows what the previous worker wrote.
        let compares_all =
            !self.has_compared_all && (ends_pass || (step.base != 0 && step.base_copy == 0));
        let scope = if compares_all { Scope::Everything } else { self.scope(step, base).await? };
        let on_progress = |offset| {
            let mut status = task.status.lock();
            status.resume.compared = offset;
            status.note_progress();
        };
        let from = task.status.lock().resume.compared;
        task.status.lock().comparing_since = Some(clock::now());
        let found = copy::compare(pair, &scope, from, &self.throttle, &on_progress).await;
        task.status.lock().comparing_since = None;
        let found = found?;
        if found.bytes > 0 {
            let path = pair[0].attach_info().name.path.to_string();
            let name = match &step.snapshot_name[..] {
                "" => path.clone(),
                snapshot => format!("{path}@{snapshot}"),
            };
            return Err(MoveError::Differs { path, name, found });
        }
        task.status.lock().resume.compared = 0;
        self.has_compared_all |= compares_all;
        self.written_ahead = Mutex::default();
        self.copied_at = clock::now();
        Ok(())
    }

    /// What must be compared, given that the step before this one was verified.
    async fn scope(&self, step: &m::PoolMoveStep, base: Base) -> Result<Scope> {
        let Base::Snapshot(base) = base else { return Ok(Scope::Everything) };
        let base_copy = match step.base_copy {
            0 => None,
            copy => Some(self.task.open(step, step.target, copy).await?),
        };
        let written = self.written_ahead.lock().clone();
        Ok(Scope::Since { base, base_copy, written })
    }

    fn end_pass(&mut self) {
        let pass = Pass { took: self.pass_began.elapsed(), ..std::mem::take(&mut self.pass) };
        self.pacer.end_pass(pass);
        let guest_rate = self.pacer.guest_rate();
        tracing::debug!(target: "controlpath", task = self.task.holder.id, ?pass, guest_rate, "pass of a move");
        self.task.status.lock().guest_rate = guest_rate;
        self.pass_began = clock::now();
        self.pass_end = None;
        self.planned_bytes = Some(0);
        // Lift the user's bandwidth limit after the first pass. Otherwise the guest would have to
        // be slowed to below that limit for the copy to catch up.
        self.throttle.set_rate(0);
    }

    /// Returns whether the volume has switched.
    async fn try_switch(&mut self, step: &m::PoolMoveStep, target: &Volume) -> Result<bool> {
        let (head, base) = self.task.open_source(step).await?;
        head.set_urgent(true);
        target.set_urgent(true);
        // Measure what is left to copy before the guest's writes are paused. This also opens the
        // connections to the chunkservers, which would take too long during the pause.
        let left_bytes = copy::measure(&head, &base).await?;
        self.task.status.lock().note_progress();
        self.report.catch_up = true;
        if !self.pacer.should_switch(left_bytes) {
            return Ok(false);
        }
        if !step.is_marked {
            // Ask the MDS to mark the target as filled. That declares the copy complete, so do it
            // as late as possible. It must still happen before the guest's writes are paused,
            // because the copysets need a heartbeat interval to record the mark.
            self.report.catch_up = false;
            self.report.mark_filled = true;
            return Ok(false);
        }
        let task = self.task;
        task.require_same_head(step).await?;
        let limit = self.pacer.hold();
        let millis = u32::try_from(limit.as_millis()).expect("a hold is short");
        let request = m::HoldPoolMoveRequest { holder: Some(task.holder), millis };
        let began = clock::now();
        self.report.catch_up = false;
        let hold = task.cluster.mds().hold_pool_move(request).await?;
        match self.switch(step, hold.token, &head, &base, target).await {
            // Count the attempt as too slow only if the write hold (the pause of the guest's
            // writes) has run out. If an outage were mistaken for a slow copy, later holds would be
            // longer than necessary.
            Err(MoveError::Mds(e)) if e.kind == MdsErrorKind::InUse && began.elapsed() >= limit => {
                tracing::info!(target: "controlpath", task = task.holder.id, left_bytes,
                    why = e.message, "the move needs another pass");
            }
            done => return done.map(|()| true),
        }
        self.report.catch_up = true;
        self.copied_at = clock::now();
        self.pacer.missed();
        task.status.lock().guest_rate = self.pacer.guest_rate();
        // Keep the guest's rate limit, but let it run for at least as long as it was paused.
        task.pace().await?;
        tokio::time::sleep(limit).await;
        Ok(false)
    }

    async fn switch(
        &self,
        step: &m::PoolMoveStep,
        token: u64,
        head: &Volume,
        base: &Base,
        target: &Volume,
    ) -> Result<()> {
        let task = self.task;
        let holder = Some(task.holder);
        ogee_common::failpoint::hit_async("move-held").await;
        let batches = copy::changes(head, base, 0)
            .map_err(MoveError::Copy)
            .map_ok(|batch| async move { task.require_same_head(step).await.map(|()| batch) })
            .try_buffered(CHECKS_PARALLEL)
            .inspect_ok(|batch| self.written_ahead.lock().add(batch));
        let done = copy::apply(target, 0..head.info().size_bytes, batches.boxed(), &drop).await?;
        let copied_bytes = task.status.lock().done_bytes + done.data_bytes;
        let epoch = target.attach_info().epoch.0;
        let request =
            m::FinishPoolMoveRequest { holder, token, epoch, base: step.base, copied_bytes };
        task.cluster.mds().finish_pool_move(request).await?;
        Ok(())
    }
}
