//! Runs jobs on dedicated threads and monitors them.
//!
//! A phase is the prefill, the load, or the read-back. Invariants: every thread has a
//! current-thread runtime, as the SDK expects. All targets are open and all buffers allocated
//! before the first IO starts. No IO is in flight when a phase ends.

use super::job::{Job, JobSpec, noise};
use super::live::{LiveCounters, ProgressLine, TICK};
use super::tally::{Tally, Window};
use super::target::{IoBuffer, Source, Target};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ogee_cli_support::error::{CliError, ErrorKind};
use ogee_common::clock::now;
use ogee_os::signals::StopSignals;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot, watch};

/// Runtime of a phase that ends only when its plan does.
const NO_LIMIT: Duration = Duration::from_secs(365 * 86_400);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timing {
    /// Warm-up time, which is not measured.
    pub(crate) ramp: Duration,
    /// Measured time.
    pub(crate) runtime: Duration,
}

#[derive(Debug)]
pub(crate) struct PhaseOutcome<O> {
    pub(crate) tally: Tally,
    /// Measured time.
    pub(crate) seconds: f64,
    /// Observations at the start and end of the window; `None` if the load ended before it began.
    pub(crate) observed: Option<(O, O)>,
}

/// Runs the phases of one benchmark, one after the other.
pub(crate) struct PhaseRunner<'a> {
    pub(crate) quiet: bool,
    /// Threads that share the jobs.
    pub(crate) threads: usize,
    pub(crate) signals: &'a mut StopSignals,
}

impl PhaseRunner<'_> {
    /// Runs the jobs until their plans are exhausted.
    pub(crate) async fn sweep<S: Source>(&mut self, what: &str, jobs: Vec<JobSpec<S>>) -> Done {
        let timing = Timing { ramp: Duration::ZERO, runtime: NO_LIMIT };
        Ok(self.run(what, timing, jobs, || std::future::ready(())).await?.tally)
    }

    /// Runs the jobs. Calls `observe` at the start and at the end of the window. `what` is the
    /// label of the progress line.
    ///
    /// # Errors
    /// A target cannot be opened, a thread cannot start, or a signal interrupts the run. Failed IO
    /// is only counted.
    pub(crate) async fn run<S: Source, O>(
        &mut self,
        what: &str,
        timing: Timing,
        jobs: Vec<JobSpec<S>>,
        observe: impl AsyncFn() -> O,
    ) -> Result<PhaseOutcome<O>, CliError> {
        let live = Arc::new(LiveCounters::default());
        let (start, started) = watch::channel(None);
        let threads = start_threads(jobs, self.threads, &live, &started).await?;
        let from = now() + timing.ramp;
        let window = Window { from, to: from + timing.runtime };
        start.send_replace(Some(window));
        let mut line = ProgressLine::new(what, self.quiet);
        let ended = join_threads(threads);
        tokio::pin!(ended);
        let mut first = None;
        let mut last = None;
        let mut interrupted = false;
        let tally = loop {
            let next = match (&first, &last) {
                (None, _) => window.from,
                (_, None) => window.to,
                _ => window.to + NO_LIMIT,
            };
            tokio::select! {
                tally = &mut ended => break tally?,
                () = tokio::time::sleep_until(next) => {
                    if first.is_none() { first = Some(observe().await) } else { last = Some(observe().await) }
                }
                () = tokio::time::sleep(TICK) => line.show(&live),
                () = self.signals.wait() => {
                    if interrupted {
                        return Err(CliError::new(ErrorKind::Failure, "second signal: IO in flight is not waited for"));
                    }
                    interrupted = true;
                    live.stop();
                }
            }
        };
        if interrupted {
            return Err(CliError::new(ErrorKind::Failure, "interrupted"));
        }
        let seconds = window.seconds(now());
        if first.is_some() && last.is_none() {
            last = Some(observe().await);
        }
        Ok(PhaseOutcome { tally, seconds, observed: first.zip(last) })
    }
}

type Done = Result<Tally, CliError>;

/// Starts the threads and waits until every target is open, or returns the error of a thread that
/// failed.
async fn start_threads<S: Source>(
    jobs: Vec<JobSpec<S>>,
    threads: usize,
    live: &Arc<LiveCounters>,
    started: &watch::Receiver<Option<Window>>,
) -> Result<Vec<oneshot::Receiver<Done>>, CliError> {
    let threads = threads.clamp(1, jobs.len().max(1));
    let mut shares: Vec<Vec<JobSpec<S>>> = std::iter::repeat_with(Vec::new).take(threads).collect();
    for (i, job) in jobs.into_iter().enumerate() {
        shares[i % threads].push(job);
    }
    let (say_ready, mut ready) = mpsc::channel(threads);
    let mut ends = Vec::with_capacity(threads);
    for share in shares {
        let (finished, end) = oneshot::channel::<Done>();
        let live = live.clone();
        let started = started.clone();
        let ready = say_ready.clone();
        let run = move || {
            ogee_client::share_connections_on_this_thread();
            let done = new_runtime().and_then(|r| r.block_on(load(share, live, started, ready)));
            // The receiver is gone only if the phase was aborted.
            let _ = finished.send(done);
        };
        let spawned = std::thread::Builder::new().name("bench".to_owned()).spawn(run);
        spawned.map_err(|e| CliError::caused(ErrorKind::Failure, "start a thread", e))?;
        ends.push(end);
    }
    drop(say_ready);
    for _ in 0..threads {
        if ready.recv().await.is_none() {
            // A thread ended without becoming ready. Its result holds the error.
            break;
        }
    }
    for end in &mut ends {
        if let Ok(Err(error)) = end.try_recv() {
            return Err(error);
        }
    }
    Ok(ends)
}

async fn join_threads(ends: Vec<oneshot::Receiver<Done>>) -> Done {
    let mut sum = Tally::new();
    for end in ends {
        let panicked = |_| CliError::new(ErrorKind::Failure, "a thread of the load panicked");
        sum.merge(end.await.map_err(panicked)??);
    }
    Ok(sum)
}

fn new_runtime() -> Result<Runtime, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|e| CliError::caused(ErrorKind::Failure, "start the runtime", e))
}

/// Opens the targets of one thread, says so, and runs its jobs once the window is known.
async fn load<S: Source>(
    specs: Vec<JobSpec<S>>,
    live: Arc<LiveCounters>,
    mut started: watch::Receiver<Option<Window>>,
    ready: mpsc::Sender<()>,
) -> Done {
    let mut opened = Vec::with_capacity(specs.len());
    for spec in specs {
        let target = spec.device.source.open().await?;
        let buffers = buffers(&spec, &target)?;
        opened.push((spec, target, buffers));
    }
    // The receiver is gone if another thread failed. Then the wait below ends this thread too.
    let _ = ready.send(()).await;
    drop(ready);
    let window = started.wait_for(Option::is_some).await.map(|w| *w);
    let Ok(Some(window)) = window else { return Ok(Tally::new()) };
    let (jobs, buffers): (Vec<_>, Vec<_>) = opened
        .into_iter()
        .map(|(spec, target, buffers)| (Job::new(spec, target, live.clone(), window), buffers))
        .unzip();
    let slots: FuturesUnordered<_> = jobs
        .iter()
        .zip(buffers)
        .flat_map(|(job, buffers)| buffers.into_iter().map(move |buffer| job.slot(buffer)))
        .collect();
    let drivers: FuturesUnordered<_> = jobs.iter().map(|job| job.target.drive()).collect();
    tokio::select! {
        () = slots.for_each(|()| std::future::ready(())) => {}
        () = async { drivers.for_each(|()| std::future::ready(())).await; std::future::pending().await } => {}
    }
    let mut sum = Tally::new();
    for job in jobs {
        sum.merge(job.tally.into_inner());
    }
    Ok(sum)
}

/// Allocates a job's buffers, one per IO in flight.
fn buffers<S: Source>(
    spec: &JobSpec<S>,
    target: &S::Target,
) -> Result<Vec<<S::Target as Target>::Buffer>, CliError> {
    let len = super::io_bytes(spec.stride) * spec.device.region.block_bytes;
    let one = |slot: usize| {
        let mut buffer = target.buffer(len).map_err(|e| {
            let action = format!("make buffers for {}", spec.device.source.name());
            CliError::caused(ErrorKind::Failure, action, e)
        })?;
        noise(&mut buffer, spec.seed ^ slot as u64);
        assert!(buffer.fill().len() >= len, "a target gave a short buffer");
        Ok(buffer)
    };
    (0..spec.depth).map(one).collect()
}
