//! The writer task: writes one batch at a time, runs the callbacks and prepares the next segment.
//!
//! All Raft groups of a process append records to one queue in memory, each with a callback, and
//! wake this task. `write_batch` writes all that is queued with one flush.
//! ```text
//!  wait ──work──> (roll if it does not fit) ──> encode ──> write ──ok──> complete, housekeeping ──> wait
//!    │closing                │ disk full: wait for space     │error
//!    v                       v closing                       v
//!  ended: Closed          ended: Closed                   ended: the error, for ever (INV)
//! ```
//! Recovery must distinguish corruption of the last records from a write torn by a crash. So the
//! writer raises the log's [`Watermark`] before it acknowledges a batch. It flushes the watermark
//! only once per segment, so after a power cut its sequence may be stale. For that case, the writer
//! adds an *end marker*, an empty batch, when the log closes or has been idle for `WAL_MARK_AFTER`.
//! An intact marker proves that everything before it was durable. The marker itself need not be
//! durable, and the next batch overwrites it.
//!
//! Invariants: at most one write is in flight. A segment is written sequentially from its start,
//! and only once its name is durable. However the task ends, it notifies all waiters. A full disk
//! is not an error: the roll waits for space.

use super::core::{InFlightBatch, WalCore, WalPhase};
use super::error::{Result, WalError, WalErrorKind};
use super::recovery::{self, RecoveredWal};
use super::segments::SegmentDir;
use super::stats::WalCounters;
use super::{Completion, WalOptions, WalShared, entry_bytes_max};
use crate::limits::WAL_MARK_AFTER;
use futures_util::FutureExt as _;
use ogee_common::clock::{self, Instant};
use ogee_common::sim;
use ogee_disk::{ALIGN, AlignedBuf, DiskError, DiskErrorKind, LogFile, LogWriter, Watermark};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Pause before the log retries on a full disk.
const WAL_NO_SPACE_RETRY: Duration = Duration::from_millis(500);

/// Why the log ends, and the batch that was in flight.
type Failure = Box<(WalError, Option<InFlightBatch>)>;

pub(super) struct WalWriter {
    /// The state that the writer shares with the log's handles. `None` until `run` is called.
    shared: Option<Arc<WalShared>>,
    segments: SegmentDir,
    options: WalOptions,
    io: LogWriter,
    /// Holds one batch, and grows as needed.
    buf: AlignedBuf,
    watermark: Arc<Watermark>,
    /// Number of the segment that is prepared or will be.
    next_number: u64,
    ready: Option<Arc<LogFile>>,
    job: Option<JoinHandle<JobResult>>,
    /// When to retry after the disk was full.
    retry_at: Option<Instant>,
    /// Whether the disk was too full even to rename or remove a freed segment. If so, reusing or
    /// deleting freed segments also waits until `retry_at`.
    is_reuse_paused: bool,
    /// When the last batch gets its end marker, if nothing follows it.
    end_marker_at: Option<Instant>,
}

impl WalWriter {
    /// Writes as many queued records as fit in one batch.
    async fn write_batch(&mut self, shared: &WalShared) -> Result<(), Failure> {
        let encoded = shared.lock().encode(&mut self.buf);
        let Some((file, offset, flight)) = encoded else { return Ok(()) };
        // Schedule an end marker, unless this batch has no records. Such a batch starts a new
        // segment, and itself serves as the end marker of the previous segment.
        self.end_marker_at = (flight.records > 0).then(|| clock::now() + WAL_MARK_AFTER);
        shared.drained.notify_waiters();
        let buf = std::mem::take(&mut self.buf);
        let bytes = buf.len() as u64;
        let began = clock::now();
        // Durable when this returns (`RWF_DSYNC`, or `fdatasync`). `complete` then runs the
        // callbacks.
        let (result, buf) = self.io.write(&file, offset, buf).await;
        WalCounters::add(&shared.counters.flush_micros, clock::micros(began.elapsed()));
        self.buf = buf;
        let end = [shared.lock().sequence, self.next_number - 1, file.bytes()];
        drop(file);
        let result = match result.and_then(|()| self.watermark.raise(end)) {
            Ok(()) if offset == 0 => self.record_new_segment().await,
            Ok(()) => Ok(()),
            Err(e) => Err(WalError::disk("write batch", e)),
        };
        if let Err(e) = result {
            return Err(Box::new((e, Some(flight))));
        }
        WalCounters::add(&shared.counters.flushes, 1);
        WalCounters::add(&shared.counters.bytes, bytes);
        WalCounters::add(&shared.counters.records, flight.records);
        WalCounters::add(&shared.counters.entries, flight.entries);
        let done = shared.lock().completed(flight);
        complete(done, &Ok(()));
        self.housekeeping(shared).map_err(alone)
    }

    /// Recovers the log and prepares its next segment. The writer does not run yet.
    pub(super) async fn prepare(
        segments: SegmentDir,
        options: WalOptions,
    ) -> Result<(WalCore, Self)> {
        let io = LogWriter::new(options.engine);
        let task = sim::spawn_blocking(move || {
            prepare_blocking(&segments, &options).map(|r| (r, segments, options))
        });
        let (recovered, segments, options) =
            task.await.map_err(|_| WalError::new(WalErrorKind::Closed, "open log"))??;
        let RecoveredWal { mut core, watermark, next_number, empty } = recovered;
        core.prepared_bytes = empty.as_ref().map_or(0, |f| f.bytes());
        let buf = AlignedBuf::in_huge_pages(ALIGN);
        // The recovered log may lack an end marker if the previous process was killed while busy.
        let end_marker_at = core.is_used().then(|| clock::now() + WAL_MARK_AFTER);
        let writer = Self {
            shared: None,
            segments,
            options,
            io,
            buf,
            watermark: Arc::new(watermark),
            next_number,
            ready: empty,
            job: None,
            retry_at: None,
            is_reuse_paused: false,
            end_marker_at,
        };
        Ok((core, writer))
    }

    pub(super) async fn run(mut self, shared: Arc<WalShared>) {
        self.shared = Some(Arc::clone(&shared));
        loop {
            let step = self.step(&shared).await;
            let (why, flight) = match step {
                Ok(true) => continue,
                Ok(false) => (WalError::new(WalErrorKind::Closed, "close log"), None),
                Err(failed) => *failed,
            };
            if why.kind() != WalErrorKind::Closed {
                tracing::error!(target: "controlpath", error = &why as &dyn std::error::Error, "the log has failed and takes nothing any more");
            }
            end(&shared, why, flight);
            break;
        }
        // A running job owns log files. Let it finish before the directory is released.
        if let Some(job) = self.job.take() {
            let _ = job.await;
        }
    }

    /// Waits for work and writes one batch; `false` when the log closes.
    async fn step(&mut self, shared: &WalShared) -> Result<bool, Failure> {
        if !self.wait_for_work(shared).await? {
            if self.end_marker_at.is_some() {
                self.end_marker(shared).await?;
            }
            return Ok(false);
        }
        // Yield so that other pending requests join this batch, and so that entries are sent to
        // followers before the local write.
        tokio::task::yield_now().await;
        while !shared.lock().fits() {
            if !self.roll(shared).await.map_err(alone)? {
                return Ok(false);
            }
        }
        if self.ready.is_some() && shared.lock().is_covered() {
            self.roll(shared).await.map_err(alone)?;
        }
        self.write_batch(shared).await?;
        Ok(true)
    }

    /// Writes an end marker after the last batch. If the tail is full or this process has not
    /// written yet, the head of a new segment serves as the end marker.
    async fn end_marker(&mut self, shared: &WalShared) -> Result<(), Failure> {
        self.end_marker_at = None;
        if self.buf.capacity() < ALIGN {
            self.buf = AlignedBuf::in_huge_pages(ALIGN);
        }
        let Some((file, offset)) = shared.lock().end_marker(&mut self.buf) else {
            if self.roll(shared).await.map_err(alone)? {
                self.write_batch(shared).await?;
            }
            return Ok(());
        };
        let buf = std::mem::take(&mut self.buf);
        let (result, buf) = self.io.write_unflushed(&file, offset, buf).await;
        self.buf = buf;
        WalCounters::add(&shared.counters.end_markers, 1);
        result.map_err(|e| alone(WalError::disk("mark end of log", e)))
    }

    async fn wait_for_work(&mut self, shared: &WalShared) -> Result<bool, Failure> {
        loop {
            {
                let core = shared.lock();
                if core.has_work() {
                    return Ok(true);
                }
                if !matches!(core.phase, WalPhase::Open) && !core.is_waiting() {
                    return Ok(false);
                }
            }
            if self.end_marker_at.is_some_and(|at| at <= clock::now()) {
                self.end_marker(shared).await?;
            } else {
                self.pause(shared).await.map_err(alone)?;
            }
        }
    }

    /// Waits for a wake-up, the end of a job, or the time to try again.
    async fn pause(&mut self, shared: &WalShared) -> Result<()> {
        tokio::select! {
            () = shared.work.notified() => Ok(()),
            result = finished(&mut self.job) => {
                self.job = None;
                self.job_done(shared, result)?;
                self.housekeeping(shared)
            }
            () = until(self.retry_at) => {
                self.retry_at = None;
                self.is_reuse_paused = false;
                self.housekeeping(shared)
            }
            () = until(self.end_marker_at) => Ok(()),
            () = shared.less_space.notified() => self.housekeeping(shared),
        }
    }

    /// Makes the next segment the tail, waiting for space if need be; `false` when the log closes
    /// meanwhile.
    async fn roll(&mut self, shared: &WalShared) -> Result<bool> {
        let fresh = shared.lock().tail.as_ref().is_some_and(|t| t.offset == 0);
        if fresh {
            // The states of all groups plus one record do not fit even in an empty segment.
            return Err(WalError::new(WalErrorKind::TooBig, "start segment"));
        }
        self.end_marker_at = None;
        while self.ready.is_none() {
            if self.job.is_none() && self.retry_at.is_none() {
                self.start_prepare(shared);
            }
            self.pause(shared).await?;
            let core = shared.lock();
            if core.no_space && !matches!(core.phase, WalPhase::Open) {
                return Ok(false);
            }
        }
        if let Some(file) = self.ready.take() {
            let mut core = shared.lock();
            core.prepared_bytes = 0;
            core.roll(self.next_number, file);
            self.next_number += 1;
        }
        Ok(true)
    }

    /// Reaps a finished job and starts the next: preparing a segment, or deleting surplus freed
    /// ones. Never waits. Under load, only this function notices that a job has finished.
    fn housekeeping(&mut self, shared: &WalShared) -> Result<()> {
        if let Some(result) = finished(&mut self.job).now_or_never() {
            self.job = None;
            self.job_done(shared, result)?;
        }
        if self.job.is_some() || self.is_reuse_paused {
            return Ok(());
        }
        let (freed, late, kept) = {
            let core = shared.lock();
            let late = core.wants_segment();
            let kept = self.options.spare_segments << u32::from(core.has_plenty_of_space);
            (core.freed.len(), late, if core.returns_spares { 0 } else { kept })
        };
        if self.ready.is_none() && (freed > 0 || (late && self.retry_at.is_none())) {
            self.start_prepare(shared);
        } else if freed > kept {
            let oldest = shared.lock().freed.pop_front();
            if let Some((number, file)) = oldest {
                let segments = self.segments.clone();
                self.job = Some(sim::spawn_blocking(move || match segments.remove(number) {
                    Err(e) if segments.is_untouched(number, &e) => JobResult::Refused(number, file),
                    removed => JobResult::Removed(removed),
                }));
            }
        }
        Ok(())
    }

    fn start_prepare(&mut self, shared: &WalShared) {
        assert!(self.job.is_none() && self.ready.is_none(), "one segment is prepared at a time");
        let freed = shared.lock().freed.pop_front();
        let segments = self.segments.clone();
        let number = self.next_number;
        let options = self.options.clone();
        let bytes = options.segment_bytes;
        // If a new segment would leave too little free space, wait for trimming to free an old one
        // instead. That works only if an older segment exists, because trimming never frees the one
        // being written.
        let can_be_trimmed = shared.lock().segments.len() > 1;
        self.job = Some(sim::spawn_blocking(move || {
            if freed.is_none() && can_be_trimmed && !segments.has_room(&options) {
                return JobResult::NoRoom;
            }
            let reused = freed.as_ref().is_some_and(|(_, f)| f.bytes() == bytes);
            match (segments.prepare(number, bytes, freed.clone()), freed) {
                (Err(e), Some((old, file))) if segments.is_untouched(old, &e) => {
                    JobResult::Refused(old, file)
                }
                // If the disk was too full to create a new file, retry later. Any other failure
                // stops the log: after a failed attempt to reuse a freed segment, we do not know
                // which name the file has.
                (Err(e), _) if !reused && e.kind() == DiskErrorKind::NoSpace => JobResult::NoRoom,
                (file, _) => JobResult::Prepared { file, reused },
            }
        }));
    }

    fn job_done(&mut self, shared: &WalShared, result: JobResult) -> Result<()> {
        match result {
            JobResult::Removed(result) => result.map_err(|e| WalError::disk("remove segment", e)),
            JobResult::Prepared { file: Ok(file), reused } => {
                let WalCounters { segments_reused, segments_created, .. } = &shared.counters;
                WalCounters::add(if reused { segments_reused } else { segments_created }, 1);
                let mut core = shared.lock();
                core.prepared_bytes = file.bytes();
                if !core.fits() {
                    core.note_progress();
                }
                core.no_space = false;
                self.ready = Some(file);
                Ok(())
            }
            JobResult::NoRoom => {
                self.wait_for_space(shared);
                Ok(())
            }
            JobResult::Refused(number, file) => {
                shared.lock().freed.push_front((number, file));
                self.is_reuse_paused = true;
                self.wait_for_space(shared);
                Ok(())
            }
            JobResult::Prepared { file: Err(e), .. } => Err(WalError::disk("prepare segment", e)),
        }
    }

    fn wait_for_space(&mut self, shared: &WalShared) {
        if self.ready.is_none() && !std::mem::replace(&mut shared.lock().no_space, true) {
            tracing::warn!(target: "controlpath", "disk full: the log cannot grow");
        }
        self.retry_at = Some(clock::now() + WAL_NO_SPACE_RETRY);
    }

    /// Flushes the watermark after a segment's first batch, so that recovery can detect the loss of
    /// that segment even after a power cut.
    async fn record_new_segment(&mut self) -> Result<()> {
        let op = "record new segment";
        let watermark = Arc::clone(&self.watermark);
        let task = sim::spawn_blocking(move || watermark.flush());
        let written = task.await.map_err(|_| WalError::new(WalErrorKind::Closed, op))?;
        written.map_err(|e| WalError::disk(op, e))
    }
}

impl Drop for WalWriter {
    /// Notifies all waiters if the task panics or is dropped with its runtime.
    fn drop(&mut self) {
        if let Some(shared) = self.shared.take() {
            end(&shared, WalError::new(WalErrorKind::Closed, "stop log writer"), None);
        }
    }
}

fn prepare_blocking(segments: &SegmentDir, options: &WalOptions) -> Result<RecoveredWal> {
    let new_core =
        |log| WalCore::new(log, entry_bytes_max(options.segment_bytes), options.cache_bytes);
    let mut recovered = recovery::recover(&segments.dir, &segments.sub, new_core)?;
    if recovered.empty.take_if(|f| f.bytes() != options.segment_bytes).is_some() {
        // The unused next segment was created with a different segment size. It holds no data, so
        // delete it and prepare a new one.
        segments.remove(recovered.next_number).map_err(|e| WalError::disk("remove segment", e))?;
    }
    if recovered.empty.is_none() {
        if !segments.has_room(options) {
            recovered.core.free_segments();
        }
        let freed = recovered.core.freed.pop_front();
        let made = segments.prepare(recovered.next_number, options.segment_bytes, freed);
        recovered.empty = Some(made.map_err(|e| WalError::disk("create segment", e))?);
    }
    Ok(recovered)
}

/// The result of a job on the blocking pool.
enum JobResult {
    Prepared {
        file: Result<Arc<LogFile>, DiskError>,
        reused: bool,
    },
    Removed(Result<(), DiskError>),
    /// The disk has no room for a new segment.
    NoRoom,
    /// The disk is too full to rename or remove this freed segment.
    Refused(u64, Arc<LogFile>),
}

fn alone(e: WalError) -> Failure {
    Box::new((e, None))
}

fn end(shared: &WalShared, why: WalError, flight: Option<InFlightBatch>) {
    let mut core = shared.lock();
    if matches!(core.phase, WalPhase::Ended(_)) {
        return;
    }
    let waiting = core.end(why.clone(), flight);
    drop(core);
    complete(waiting, &Err(why.clone()));
    shared.ended.send_replace(Some(why));
    shared.drained.notify_waiters();
}

fn complete(done: Vec<Completion>, result: &Result<()>) {
    for completion in done {
        completion(result.clone());
    }
}

async fn finished(job: &mut Option<JoinHandle<JobResult>>) -> JobResult {
    let Some(job) = job else { return std::future::pending().await };
    job.await.unwrap_or_else(|e| {
        let source = std::io::Error::other(e);
        JobResult::Removed(Err(DiskError::new("run log job", std::path::Path::new(""), source)))
    })
}

async fn until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
