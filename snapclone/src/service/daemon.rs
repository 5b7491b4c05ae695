//! Takes tasks from the MDS, runs them, and reports their outcome.
//!
//! ```text
//!   take ──> work ──┬─ done ────────────────────────────> end "done"
//!                   ├─ repository down ──> a backup waits, and then works on
//!                   ├─ failed ────────> undo ───────────> end "failed"
//!                   ├─ cancelled ─────> undo ──┬────────> end "cancelled"
//!                   │                          └ too late > end "done"
//!                   ├─ shutdown ────────────────────────> end "released": another instance takes it at once
//!                   └─ lost ──> nothing: it is another's now
//! ```
//! Invariants: all work on a task is dropped as soon as its lease is lost. A task works only while
//! it holds one of the [`Slots`], and releases the slot while it is waiting or stuck. An instance
//! holds no state that the next owner needs. Tasks run on one thread and lease renewals on others,
//! so work never delays a renewal.

use super::backup::BackupJob;
use super::config::SnapcloneConfig;
use super::failure::{Result, TaskFailure, chain};
use super::lease::{Lease, LeaseState};
use super::metrics::ServiceMetrics;
use super::repositories::RepositoryWatch;
use super::slots::{Slot, SlotKind, Slots};
use super::task::{TaskError, TaskNote};
use super::{hydrate, maintenance, restore, site};
use crate::backend::{Backend, RepoLocation};
use crate::error::RepoError;
use crate::lazy::Repositories;
use crate::limits::{SERVICE_TASK_ATTEMPTS, SERVICE_TASK_RENEW, SERVICE_TASK_TAKES_MAX};
use crate::repository::Repository;
use futures_util::future::LocalBoxFuture;
use ogee_client::discovery::{Discovery, DiscoveryError};
use ogee_client::{Cluster, ClusterConfig, LimitsPolicy, MdsCallError, Workload};
use ogee_common::clock::{self, Instant};
use ogee_common::limits::{CLIENT_REPORT_INTERVAL, SERVICE_TASK_TEXT_BYTES_MAX};
use ogee_common::name::id_text;
use ogee_common::rng;
use ogee_network::net::Address;
use ogee_network::service_manager::notify_ready;
use ogee_proto::Work;
use ogee_proto::mds::{self as m, InitTask, TaskEnd, TaskKind};
use ogee_replication::peers::{Listen, Peers};
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use std::collections::HashMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet, LocalSet};

/// The longest pause between two attempts to reach a repository that is down.
const OUTAGE_PAUSE_MAX: Duration = Duration::from_secs(15);
/// While this many tasks wait for a repository, the instance takes no more tasks for it.
const OUTAGE_TASKS_MAX: usize = 64;

/// Pause between the attempts of a task.
const SERVICE_TASK_RETRY_PAUSE: Duration = Duration::from_secs(3);

/// A task that has made no progress for this long is stuck.
const TASK_STUCK_AFTER: Duration = Duration::from_mins(15);
/// Like [`TASK_STUCK_AFTER`], for tasks such as garbage collection that scan a whole repository
/// without reporting progress.
const UNCOUNTED_TASK_TIME_MAX: Duration = Duration::from_hours(12);

/// The timeout of a volume IO. The task treats it as a transient failure, and retries.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// The service cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] DiscoveryError),
    /// The cluster client cannot be created.
    #[error("connect to the cluster")]
    Connect(#[from] MdsCallError),
}

/// An instance of the service that is ready to run.
#[derive(Debug)]
pub struct Service {
    daemon: Daemon,
    metrics_addr: Option<Address>,
    mirror_listen: Listen,
}

impl Service {
    /// Prepares an instance. An unreachable MDS or repository is not an error: the service waits
    /// for it. The caller serves the APIs that `config` asks for.
    pub fn new(config: SnapcloneConfig) -> Result<Self, ServiceError> {
        let tls_dir = config.tls.clone().map(|tls| tls.dir);
        let discovery = Discovery { mds: config.mds.clone(), dev_dir: None, tls_dir };
        let client = ClusterConfig {
            network: discovery.network()?,
            zone: discovery.zone()?,
            description: format!("{} (snapclone, process {})", host_name(), std::process::id()),
            ..ClusterConfig::default()
        };
        Self::with_client(config, client)
    }

    /// Like [`Service::new`], but takes the network, the zone and the description from `client`
    /// instead of looking at the settings of this host.
    pub fn with_client(
        config: SnapcloneConfig,
        client: ClusterConfig,
    ) -> Result<Self, ServiceError> {
        Ok(Self {
            metrics_addr: config.metrics.clone(),
            mirror_listen: config.mirror_listen.clone().map_or(Listen::Default, Listen::At),
            daemon: Daemon::new(config, client)?,
        })
    }

    /// Its client of the cluster.
    pub fn cluster(&self) -> &Cluster {
        &self.daemon.cluster
    }

    /// Its repositories.
    pub const fn repositories(&self) -> &Repositories {
        &self.daemon.repositories
    }

    /// Its metrics, in which the APIs count their requests.
    pub fn metrics(&self) -> &Arc<ServiceMetrics> {
        &self.daemon.metrics
    }

    /// Tells systemd that it is ready, runs tasks until `shutdown`, and then releases them.
    pub fn run(self, shutdown: LocalBoxFuture<'_, ()>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let daemon = Rc::new(self.daemon);
            let metrics_addr = Address::local_if_any(self.metrics_addr.as_ref()).await;
            let _metrics = metrics_addr.and_then(|addr| daemon.metrics.serve(addr));
            let mut background = JoinSet::new();
            let watch = RepositoryWatch {
                repositories: daemon.repositories.clone(),
                metrics: daemon.metrics.clone(),
                cluster: daemon.cluster.clone(),
                owner: daemon.owner,
                host: host_name(),
            };
            background.spawn(watch.run());
            let peers = daemon.peers.run(self.mirror_listen);
            background.spawn(async { match peers.await {} });
            let mirrors = ogee_replication::mirror::run(
                daemon.unlimited.clone(),
                daemon.peers.clone(),
                daemon.owner,
            );
            background.spawn(async { match mirrors.await {} });
            background.spawn(report_jobs(
                daemon.cluster.clone(),
                daemon.metrics.clone(),
                daemon.owner,
            ));
            tracing::info!(target: "controlpath", owner = daemon.owner, "snapclone serves");
            notify_ready();
            LocalSet::new().run_until(daemon.clone().serve(shutdown)).await;
            background.shutdown().await;
            ogee_replication::mirror::release(daemon.unlimited.clone(), daemon.owner).await;
        })
    }
}

/// What the tasks of an instance share.
#[derive(Debug)]
struct Daemon {
    cluster: Cluster,
    /// A client that ignores the IO limits of volumes, because pool moves and mirrors must copy
    /// faster than guests write.
    unlimited: Cluster,
    peers: Peers,
    repositories: Repositories,
    /// The backend of each repository, with the location that it was built from. Tasks share its
    /// connections and credentials.
    backends: Mutex<HashMap<String, (RepoLocation, Backend)>>,
    /// For each repository, a semaphore that limits how many tasks may wait for it while it is
    /// down.
    waiting_rooms: Mutex<HashMap<String, Arc<Semaphore>>>,
    slots: Slots,
    hydrations: hydrate::Hydrations,
    owner: u64,
    maintenance_days: Mutex<HashMap<String, u64>>,
    metrics: Arc<ServiceMetrics>,
}

impl Daemon {
    fn new(config: SnapcloneConfig, client: ClusterConfig) -> Result<Self, ServiceError> {
        let repositories =
            Repositories::new(config.repositories.into_iter().map(|r| (r.name, r.location)));
        let slots = Slots::new(config.tasks);
        let hydrations = hydrate::Hydrations::new(repositories.clone());
        let client = ClusterConfig {
            mds: config.mds,
            network: client.network,
            zone: client.zone,
            description: client.description,
            io_timeout: Some(IO_TIMEOUT),
            workload: Workload::Bulk,
            // Needed to back up a volume whose parent is a backup.
            backups: Some(Arc::new(repositories.clone())),
            ..ClusterConfig::default()
        };
        let cluster = Cluster::connect_lazy(client.clone())?;
        Ok(Self {
            unlimited: Cluster::connect_lazy(ClusterConfig {
                limits: LimitsPolicy::Ignore,
                ..client
            })?,
            peers: Peers::new(cluster.mds().clone()),
            cluster,
            repositories,
            backends: Mutex::default(),
            waiting_rooms: Mutex::default(),
            slots,
            hydrations,
            owner: rng::nonzero_u64(),
            maintenance_days: Mutex::default(),
            metrics: Arc::default(),
        })
    }

    fn waiting_room(&self, repository: &str) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(OUTAGE_TASKS_MAX));
        self.waiting_rooms.lock().entry(repository.to_owned()).or_insert_with(new).clone()
    }

    async fn serve(self: Rc<Self>, shutdown: impl Future<Output = ()>) {
        let stop = watch::Sender::new(false);
        let mut tasks = JoinSet::new();
        tasks.spawn(ogee_replication::pool_move::serve(self.unlimited.clone(), stop.subscribe()));
        let mut running = HashMap::new();
        let mut shutdown = std::pin::pin!(shutdown);
        'serving: loop {
            while tasks.try_join_next().is_some() {}
            running.retain(|_, task: &mut AbortHandle| !task.is_finished());
            let free = self.slots.free();
            let is_busy = free.iter().all(|slot| slot.kind != SlotKind::Ordinary);
            let before = tasks.len();
            for slot in free {
                let found = tokio::select! {
                    // If the shutdown interrupts a request for a task, the MDS may have assigned
                    // one to us. Another instance gets it when the lease expires.
                    () = &mut shutdown => break 'serving,
                    found = self.take(running.keys().copied().collect(), &slot) => found,
                };
                if let Some((task, asked)) = found {
                    let id = task.id;
                    let attended = self.clone().attend(task, asked, slot, stop.subscribe());
                    running.insert(id, tasks.spawn_local(attended));
                }
            }
            if tasks.len() > before {
                continue;
            }
            tokio::select! {
                () = &mut shutdown => break,
                _ = self.slots.ordinary(), if is_busy => {}
                () = tokio::time::sleep(rng::jitter(SERVICE_TASK_RENEW)) => {}
                // Poll again when a task ends, because its policy may then create the next one.
                Some(_) = tasks.join_next() => {}
            }
        }
        stop.send_replace(true);
        tasks.join_all().await;
        tracing::info!(target: "controlpath", "snapclone ends");
    }

    /// Takes an unowned task. Also returns when the request was sent.
    async fn take(&self, running: Vec<u64>, slot: &Slot) -> Option<(m::ServiceTask, Instant)> {
        let asked = clock::now();
        let is_wanted = |kind: &&TaskKind| {
            slot.suits(**kind) && (**kind != TaskKind::Hydrate || self.hydrations.has_room())
        };
        let kinds = TaskKind::ALL.iter().filter(is_wanted).map(|&kind| kind.into()).collect();
        let names = self.repositories.names().into_iter();
        let with_room = names.filter(|name| self.waiting_room(name).available_permits() > 0);
        let repositories = with_room.filter(|_| slot.kind != SlotKind::Snapshot).collect();
        let request = m::TakeServiceTaskRequest {
            owner: self.owner,
            kinds,
            repositories,
            running,
            is_nearly_full: slot.is_reserved(),
        };
        let taken = self.cluster.mds().take_service_task(request).await;
        let step = self.metrics.jobs.begin("take-tasks");
        match &taken {
            // An unreachable MDS is reported separately, so it does not count as a failure of this
            // job.
            Err(error) if !error.kind.passes() => step.fail(error),
            _ => step.succeed(),
        }
        match taken {
            Ok(reply) => reply.task.map(|task| (task, asked)),
            Err(error) => {
                tracing::warn!(target: "controlpath", error = &error as &dyn std::error::Error, "take a task");
                None
            }
        }
    }

    async fn attend(
        self: Rc<Self>,
        task: m::ServiceTask,
        asked: Instant,
        slot: Slot,
        stop: watch::Receiver<bool>,
    ) {
        let work = Work::from_wire(task.work.clone());
        let kind = work.as_ref().map(Work::kind).unwrap_or_default().as_str();
        tracing::info!(target: "controlpath", task = task.id, kind, fence = task.fence, "task taken");
        let mds = self.cluster.mds().clone();
        let read =
            work.ok_or(TaskError::Kind).and_then(|work| Ok((work, TaskNote::parse(&task.note)?)));
        let (work, note) = match read {
            Ok(read) => read,
            Err(error) => {
                let lease = Lease::new(mds, &task, TaskNote::default(), asked);
                said(
                    &lease,
                    TaskEnd::Failed,
                    lease.end(TaskEnd::Failed, bounded(chain(&error))).await,
                );
                self.metrics.ended("other", TaskEnd::Failed.as_str());
                return;
            }
        };
        let lease = Arc::new(Lease::new(mds, &task, note, asked));
        let kept = lease.clone();
        let renewer = AbortOnDrop(tokio::spawn(async move { kept.keep().await }));
        let _running = self.metrics.begin(kind);
        let cluster = &self.cluster;
        let repository = &task.repository;
        let slot = Mutex::new(Some(slot));
        let job = Job {
            daemon: &self,
            cluster,
            repository,
            lease: &lease,
            work: &work,
            sources: &task.sources,
            source_snapshot: task.source_snapshot,
            slot,
        };
        let outcome = Box::pin(job.outcome(stop)).await;
        tokio::select! {
            () = lease.until(LeaseState::Lost) => tracing::warn!(target: "controlpath", task = task.id, "task lost"),
            () = job.part(outcome) => {}
            never = job.watch_progress() => match never {},
        }
        drop(renewer);
    }
}

struct AbortOnDrop(tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// Tells the MDS of failing jobs and damaged backups, while there are any. Runs until dropped.
async fn report_jobs(cluster: Cluster, metrics: Arc<ServiceMetrics>, instance: u64) {
    let daemon = format!("snapclone on {}", host_name());
    loop {
        tokio::time::sleep(CLIENT_REPORT_INTERVAL).await;
        let report = m::JobsReport {
            daemon: daemon.clone(),
            instance,
            failing_jobs: metrics.jobs.failing(),
            damaged_backups: metrics.damaged.lock().values().flatten().cloned().collect(),
        };
        if !(report.failing_jobs.is_empty() && report.damaged_backups.is_empty())
            && let Err(error) = cluster.mds().report_jobs(report).await
        {
            tracing::debug!(target: "controlpath", %error, "report failing jobs");
        }
    }
}

/// Logs the result of ending a task.
fn said(lease: &Lease, end: TaskEnd, result: Result<()>) {
    let task = lease.task();
    let end = end.as_str();
    match result {
        Ok(()) => tracing::info!(target: "controlpath", task, end, "task ended"),
        Err(TaskFailure::Lost) => tracing::warn!(target: "controlpath", task, end, "task lost"),
        Err(why) => {
            tracing::warn!(target: "controlpath", task, end, %why, "failed to record the end of a task; its next owner will");
        }
    }
}

/// Truncates `text` to the MDS's limit.
fn bounded(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(SERVICE_TASK_TEXT_BYTES_MAX));
    text
}

/// How the work on a task ended.
enum TaskOutcome {
    Done(Value),
    Failed(String),
    Cancelled,
    Released,
    Lost,
}

/// A running task.
pub(super) struct Job<'a> {
    daemon: &'a Daemon,
    pub(super) cluster: &'a Cluster,
    pub(super) repository: &'a str,
    pub(super) lease: &'a Lease,
    pub(super) work: &'a Work,
    /// The ids of [`Work::sources`]; 0 for a volume that did not exist.
    pub(super) sources: &'a [u64],
    /// The id of the snapshot that the work names, or 0.
    pub(super) source_snapshot: u64,
    /// The task's slot, which counts against the configured number of concurrent tasks. `None`
    /// while the task is only waiting or is stuck.
    slot: Mutex<Option<Slot>>,
}

impl Job<'_> {
    /// For each repository, the last day on which this instance has queued the daily tasks.
    pub(super) fn maintenance_days(&self) -> MutexGuard<'_, HashMap<String, u64>> {
        self.daemon.maintenance_days.lock()
    }

    pub(super) fn hydrations(&self) -> &hydrate::Hydrations {
        &self.daemon.hydrations
    }

    /// Lets another task run while this one only waits.
    pub(super) fn release_slot(&self) {
        *self.slot.lock() = None;
    }

    /// Waits for an ordinary slot, unless the task has one.
    pub(super) async fn regain_slot(&self) {
        if self.slot.lock().is_none() {
            let slot = self.daemon.slots.ordinary().await;
            *self.slot.lock() = Some(slot);
        }
    }

    /// The volume at this position of [`Work::sources`], as `id:N`. Its path may have changed.
    pub(super) fn source(&self, position: usize) -> Result<String> {
        let path = &self.work.sources()[position];
        match self.sources.get(position) {
            None | Some(0) => {
                Err(TaskFailure::Final(format!("look up {path}: there is no volume {path:?}")))
            }
            Some(&id) => Ok(id_text(id)),
        }
    }

    /// Opens the task's repository.
    pub(super) async fn open(&self) -> Result<Repository> {
        let location = self.location_of(self.repository)?;
        let open = async { location.open_on(self.backend_at(&location)?).await };
        open.await.map_err(|e| TaskFailure::repository(self.repository, &e))
    }

    /// The repository's storage, with the connections and credentials that all tasks share.
    fn backend_at(&self, location: &RepoLocation) -> Result<Backend, RepoError> {
        let mut backends = self.daemon.backends.lock();
        if let Some((_, known)) = backends.get(self.repository).filter(|(old, _)| old == location) {
            return Ok(known.for_task());
        }
        let new = location.backend()?;
        backends.insert(self.repository.to_owned(), (location.clone(), new.clone()));
        Ok(new.for_task())
    }

    /// Looks up the current location of a repository.
    pub(super) fn location_of(&self, repository: &str) -> Result<RepoLocation> {
        self.daemon.repositories.location(repository).ok_or_else(|| {
            TaskFailure::Final(format!("this snapclone does not know repository {repository:?}"))
        })
    }

    async fn outcome(&self, mut stop: watch::Receiver<bool>) -> TaskOutcome {
        if self.lease.fence() > SERVICE_TASK_TAKES_MAX {
            return TaskOutcome::Failed(format!(
                "it was started {SERVICE_TASK_TAKES_MAX} times and never finished"
            ));
        }
        tokio::select! {
            biased;
            () = self.lease.until(LeaseState::Lost) => TaskOutcome::Lost,
            () = self.lease.until(LeaseState::Cancelling) => TaskOutcome::Cancelled,
            _ = stop.wait_for(|stop| *stop) => TaskOutcome::Released,
            outcome = self.tries() => outcome,
            never = self.watch_progress() => match never {},
        }
    }

    /// Reports the task as stuck if it makes no progress for too long, and then releases its slot.
    async fn watch_progress(&self) -> Infallible {
        let limit = match self.work {
            Work::Gc(_) | Work::Prune(_) | Work::Lock(_) | Work::Remove(_) => {
                UNCOUNTED_TASK_TIME_MAX
            }
            _ => TASK_STUCK_AFTER,
        };
        loop {
            let item = format!("task {}", self.lease.task());
            let step = self.daemon.metrics.jobs.begin_on(self.work.kind().as_str(), item);
            let _step = step.may_take(limit);
            let began = clock::now();
            let done = self.lease.done();
            while self.lease.done() == done {
                tokio::time::sleep(SERVICE_TASK_RENEW).await;
                if began.elapsed() >= limit {
                    self.release_slot();
                }
            }
        }
    }

    async fn tries(&self) -> TaskOutcome {
        let is_patient = matches!(self.work, Work::Backup(_) | Work::Group(_) | Work::Site(_));
        let mut outage_pause = SERVICE_TASK_RENEW;
        let mut attempt = 1;
        loop {
            match self.once(attempt == SERVICE_TASK_ATTEMPTS).await {
                Ok(result) => return TaskOutcome::Done(result),
                Err(TaskFailure::Lost) => return TaskOutcome::Lost,
                Err(TaskFailure::Outage(why)) if is_patient => {
                    self.wait_out(why, &mut outage_pause).await;
                    continue;
                }
                Err(TaskFailure::Passing(why) | TaskFailure::Outage(why))
                    if attempt < SERVICE_TASK_ATTEMPTS =>
                {
                    tracing::warn!(target: "controlpath", task = self.lease.task(), why, attempt, "retrying the task");
                }
                Err(why) => return TaskOutcome::Failed(why.to_string()),
            }
            attempt += 1;
            tokio::time::sleep(rng::jitter(SERVICE_TASK_RETRY_PAUSE)).await;
            // Wait for the MDS, so that an MDS outage does not use up the attempts.
            if self.lease.check().await.is_err() {
                return TaskOutcome::Lost;
            }
        }
    }

    /// Waits without a time limit until the repository responds again. Releases the slot meanwhile.
    async fn wait_out(&self, mut why: String, pause: &mut Duration) {
        tracing::warn!(target: "controlpath", task = self.lease.task(), why, "the task waits for its repository");
        let _place = self.daemon.waiting_room(self.repository).try_acquire_owned();
        self.release_slot();
        loop {
            self.lease.wait_for(bounded(why));
            tokio::time::sleep(rng::jitter(*pause)).await;
            *pause = OUTAGE_PAUSE_MAX.min(*pause * 2);
            let Err(TaskFailure::Outage(still)) = self.open().await else { break };
            why = still;
        }
        self.regain_slot().await;
        self.lease.wait_for(String::new());
    }

    async fn once(&self, is_last: bool) -> Result<Value> {
        match self.work {
            Work::Backup(task) => Box::pin(BackupJob::single(self, task).make(is_last)).await,
            Work::Group(task) => Box::pin(BackupJob::group(self, task).make(is_last)).await,
            Work::Restore(task) => Box::pin(restore::make(self, task)).await,
            Work::Hydrate(task) => Box::pin(hydrate::make(self, task)).await,
            Work::Remove(task) => maintenance::remove(self, task).await,
            Work::Verify(task) => maintenance::check(self, task).await,
            Work::Gc(task) => maintenance::gc(self, task).await,
            Work::Prune(task) => maintenance::prune(self, task).await,
            Work::Lock(task) => maintenance::lock(self, task).await,
            Work::Site(_) => Box::pin(site::run(self)).await,
            Work::Move(_) => Err(TaskError::Kind.into()),
            Work::Init(InitTask { block_bytes }) => maintenance::init(self, *block_bytes).await,
        }
    }

    /// Undoes partial work. Returns the result instead if the task had already completed.
    async fn undo(&self, is_cancelled: bool) -> Result<Option<Value>> {
        match self.work {
            Work::Backup(task) => Box::pin(BackupJob::single(self, task).undo(is_cancelled)).await,
            Work::Group(task) => Box::pin(BackupJob::group(self, task).undo(is_cancelled)).await,
            Work::Restore(task) => restore::undo(self, task).await,
            // Nothing to undo: a removal is atomic, copied-up data is valid, an empty repository is
            // harmless, and the other tasks leave nothing behind.
            Work::Hydrate(_)
            | Work::Remove(_)
            | Work::Verify(_)
            | Work::Gc(_)
            | Work::Prune(_)
            | Work::Lock(_)
            | Work::Init(_)
            | Work::Move(_)
            | Work::Site(_) => Ok(None),
        }
    }

    async fn undo_at_last(&self, is_cancelled: bool) -> Result<Option<Value>> {
        let mut attempt = 1;
        loop {
            match self.undo(is_cancelled).await {
                Err(TaskFailure::Lost) => return Err(TaskFailure::Lost),
                Err(_) if attempt < SERVICE_TASK_ATTEMPTS => attempt += 1,
                undone => return undone,
            }
            tokio::time::sleep(rng::jitter(SERVICE_TASK_RENEW)).await;
        }
    }

    async fn part(&self, outcome: TaskOutcome) {
        let (is_cancelled, why) = match outcome {
            TaskOutcome::Lost => {
                return tracing::warn!(target: "controlpath", task = self.lease.task(), "task lost");
            }
            TaskOutcome::Released => return self.end(TaskEnd::Released, String::new()).await,
            TaskOutcome::Done(result) => return self.end(TaskEnd::Done, result.to_string()).await,
            TaskOutcome::Cancelled => (true, String::new()),
            // The cause may be on this host, and nobody has watched which snapclone took the task
            // of a policy. Tenants are not told the names of storage hosts.
            TaskOutcome::Failed(why)
                if self.work.policy().is_some() && !self.work.is_of_tenant_policy() =>
            {
                (false, format!("snapclone on {}: {why}", host_name()))
            }
            TaskOutcome::Failed(why) => (false, why),
        };
        match self.undo_at_last(is_cancelled).await {
            Ok(Some(result)) => self.end(TaskEnd::Done, result.to_string()).await,
            Ok(None) if is_cancelled => self.end(TaskEnd::Cancelled, String::new()).await,
            Ok(None) => self.end(TaskEnd::Failed, why).await,
            Err(TaskFailure::Lost) => {
                tracing::warn!(target: "controlpath", task = self.lease.task(), "task lost")
            }
            Err(left) => {
                let why = if is_cancelled { "cancelled".to_owned() } else { why };
                self.end(TaskEnd::Failed, format!("{why}; cleanup failed: {left}")).await;
            }
        }
    }

    async fn end(&self, end: TaskEnd, result: String) {
        // The code that advises this command does not know the repository's name.
        let list = "ogee backup ls";
        let result = result.replace(list, &format!("{list} --repo {}", self.repository));
        let ended = self.lease.end(end, bounded(result)).await;
        self.daemon
            .metrics
            .ended(self.work.kind().as_str(), if ended.is_ok() { end.as_str() } else { "lost" });
        said(self.lease, end, ended);
    }
}
