//! One per process: the log, the connections and the clock that all its replicas share.
//!
//! The owner of the listening socket hands every Raft frame to [`RaftProcess::handle`] (or serves
//! connections of peers with [`PeerConnection`]). Invariants: a group is open at most once per
//! process; every replica that was opened is ticked until it is closed; a lost connection reaches
//! every group whose leader it concerns.

use crate::api::{AddressBook, FetchHandler, StateMachine};
use crate::election::heartbeat_count::HeartbeatCount;
use crate::election::lease::LeaseClock;
use crate::election::timer::{ElectionTimer, ReplicaStart};
use crate::group::RaftGroup;
use crate::heartbeat;
use crate::hung_disk::DiskHealth;
use crate::inbound;
use crate::poll_once;
use crate::propose;
use crate::replica::{Replica, Replicas};
use crate::snapshot::ReplicaSource;
use crate::state::{FailureCause, GroupState, GroupStatus};
use crate::steady::deferred::DeferredAppends;
use crate::steady::lazy::LazyReplication;
use crate::steady::proposals::Proposals;
use crate::steady::slot_log::SlotLog;
use crate::storage::bypass::BypassBudget;
use crate::storage::catch_up::CatchUp;
use crate::storage::log_store::LogStore;
use crate::storage::machine::{ApplyObserver, MachineAdapter, SharedMachine};
use crate::storage::repair::RepairError;
use crate::storage::restart::{self, Restart};
use crate::ticker::Ticker;
use crate::transport::full_followers::FullFollowers;
use crate::transport::links::{Identity, LinkEvents, Links};
use crate::transport::peer::GroupNetwork;
use crate::tuning::{RaftTuning, TuningError};
use crate::types::{CoreMetrics, MetricsWatch, TypeConfig};
use futures_util::future::BoxFuture;
use ogee_common::id::ReplicaId;
use ogee_common::{clock, sim};
use ogee_network::link::{Handler, Responder};
use ogee_proto::data::{Frame, Opcode, RaftHeader, Status};
use ogee_wal::{Wal, WalError, WalErrorKind};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Raft, RaftLogReader as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How often the Raft layer looks at the results of link probes.
const MONITOR_INTERVAL: Duration = Duration::from_millis(500);

/// Why a replica was not opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The group is open in this process.
    #[error("group {0} is open already")]
    AlreadyOpen(u64),
    /// The timing settings are inconsistent.
    #[error("invalid Raft timing settings")]
    Tuning(#[source] TuningError),
    /// openraft rejects the timing settings.
    #[error("invalid Raft timing settings")]
    Config(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The log cannot hold another group.
    #[error("open the log of group {group}")]
    Log {
        /// The group.
        group: u64,
        /// The cause.
        #[source]
        source: WalError,
    },
    /// The state machine or the log is unreadable, or they do not match.
    #[error("load group {group}")]
    Load {
        /// The group.
        group: u64,
        /// The cause.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl OpenError {
    fn load(group: u64, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Load { group, source: source.into() }
    }

    /// Whether the log was purged beyond the checkpoint, which means that the disk lost data.
    pub fn is_gap(&self) -> bool {
        matches!(self, Self::Load { source, .. } if matches!(source.downcast_ref(), Some(RepairError::Gap { .. })))
    }
}

/// The Raft layer of one process.
pub struct RaftProcess {
    wal: Wal,
    disk: Arc<DiskHealth>,
    bypass_budget: BypassBudget,
    links: Arc<Links>,
    tuning: RaftTuning,
    groups: Replicas,
    /// The fetch handlers of replicas that could not be opened, by group and replica id. See
    /// [`RaftProcess::serve_closed`].
    closed: parking_lot::Mutex<BTreeMap<(u64, u64), Weak<dyn FetchHandler>>>,
    /// Notified whenever an attempt to open a group ends, so that `close_group` can wait for it.
    open_ended: Notify,
    /// A peer disconnected, so the ticker must check all election timers.
    has_lost_peer: AtomicBool,
    /// The number of AppendEntries requests that this process has received.
    appends: AtomicU64,
}

impl std::fmt::Debug for RaftProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftProcess")
            .field("process", &self.links.process())
            .finish_non_exhaustive()
    }
}

impl RaftProcess {
    /// Starts the Raft layer. All its tasks run on the calling tokio runtime.
    pub fn new(
        identity: Identity,
        wal: Wal,
        book: Arc<dyn AddressBook>,
        tuning: RaftTuning,
    ) -> Arc<Self> {
        let this = Arc::new_cyclic(|this: &Weak<Self>| {
            let events: Weak<dyn LinkEvents> = this.clone();
            let links = Links::new(identity, book, events);
            let disk = Arc::<DiskHealth>::default();
            Self {
                wal,
                disk: disk.clone(),
                bypass_budget: BypassBudget::new(disk),
                links,
                tuning: tuning.clone(),
                groups: Replicas::default(),
                closed: parking_lot::Mutex::default(),
                open_ended: Notify::new(),
                has_lost_peer: AtomicBool::new(false),
                appends: AtomicU64::new(0),
            }
        });
        if tuning.validate().is_ok() {
            tokio::spawn(run_ticker(Arc::downgrade(&this), tuning));
        }
        tokio::spawn(monitor_links(Arc::downgrade(&this)));
        tokio::spawn(watch_log(this.wal.ended(), Arc::downgrade(&this)));
        this
    }

    /// Loads a replica's state machine, reconciles its log and starts it. For a new group, call
    /// [`RaftGroup::initialize`] next. A replica that joins later is added by the leader.
    pub async fn open_group<S: StateMachine>(
        self: &Arc<Self>,
        group: u64,
        replica: ReplicaId,
        machine: S,
        fetch: Arc<dyn FetchHandler>,
    ) -> Result<RaftGroup, OpenError> {
        self.restart_group(group, replica, machine, fetch, Restart::Normal).await
    }

    /// Like [`RaftProcess::open_group`], also for a group that has lost committed entries.
    pub async fn restart_group<S: StateMachine>(
        self: &Arc<Self>,
        group: u64,
        replica: ReplicaId,
        machine: S,
        fetch: Arc<dyn FetchHandler>,
        how: Restart,
    ) -> Result<RaftGroup, OpenError> {
        let reservation = GroupReservation::take(self, group)?;
        self.tuning.validate().map_err(OpenError::Tuning)?;
        let mut log = LogStore::open(self.wal.clone(), group)
            .map_err(|source| OpenError::Log { group, source })?;
        if let Some(bypass) = machine.wal_bypass() {
            log.bypass_with(bypass, self.bypass_budget.clone());
        }
        let machine = SharedMachine::load((group, replica.0), machine)
            .await
            .map_err(|e| OpenError::load(group, e))?;
        self.wal.report_flushes_as(group, replica.0);
        restart::prepare(&mut log, &machine, replica, self.links.process(), how)
            .await
            .map_err(|e| OpenError::load(group, e))?;
        let opened = Arc::new(self.start(group, replica, log, machine, fetch).await?);
        propose::start_slot_tasks(&opened);
        reservation.fill(opened.clone());
        Ok(RaftGroup(opened))
    }

    fn start(
        &self,
        group: u64,
        id: ReplicaId,
        mut log: LogStore,
        machine: Arc<SharedMachine>,
        fetch: Arc<dyn FetchHandler>,
    ) -> BoxFuture<'_, Result<Replica, OpenError>> {
        Box::pin(async move {
            log.protect_applied(machine.applied_prefix().clone());
            let vote = log.read_vote().await.map_err(|e| OpenError::load(group, e))?;
            let has_voted = vote.is_some_and(|v| v.leader_id.term > 0);
            let started = if has_voted { ReplicaStart::Again } else { ReplicaStart::Fresh };
            let vote_delay =
                if has_voted { self.tuning.lease() } else { std::time::Duration::ZERO };
            let config =
                self.tuning.openraft().validate().map_err(|e| OpenError::Config(e.into()))?;
            let published = CoreMetrics::default();
            let catch_up = CatchUp::new(published.clone());
            let lazy = Arc::<LazyReplication>::default();
            log.whole_during(catch_up.clone());
            let fast_path = self.tuning.fast_path;
            let proposals = fast_path.reserved_slots.then(|| {
                Arc::new(Proposals::new(id.0, self.links.process(), log.clone(), lazy.clone()))
            });
            let lease = Arc::<LeaseClock>::default();
            let net = GroupNetwork {
                links: self.links.clone(),
                group,
                replica: id.0,
                machine: machine.clone(),
                timer: Arc::new(ElectionTimer::new(&self.tuning, started)),
                full_followers: Arc::new(FullFollowers::new(published.clone(), lease.clone())),
                lease,
                // Tolerate one lost or late coalesced heartbeat before all groups fall back to
                // their own heartbeats.
                fresh: self.tuning.heartbeat * 3,
                catch_up,
                published,
                gone: Arc::default(),
                reversions: Arc::default(),
                lazy,
                lazy_replication: fast_path.lazy_replication,
                proposals: proposals.clone(),
                bypass: log.wal_bypass(),
            };
            let observer = proposals.clone().map(|proposals| proposals as Arc<dyn ApplyObserver>);
            let adapter = MachineAdapter { shared: machine, observer };
            let store = SlotLog { log: log.clone(), proposals };
            let raft = Raft::new(id.0, Arc::new(config), net.clone(), store, adapter)
                .await
                .map_err(|e| OpenError::load(group, e))?;
            // Cannot fail: nothing else sets it.
            let _ = net.published.set(raft.metrics());
            let now = clock::now();
            let state = watch::Sender::new(GroupState::starting());
            let server = raft.server_metrics();
            tokio::spawn(publish_state((group, id.0), server, raft.metrics(), state.clone()));
            Ok(Replica {
                group,
                id,
                metrics: raft.metrics(),
                state: state.clone(),
                deferred: fast_path
                    .deferred_appends
                    .then(|| DeferredAppends::new(raft.clone(), log, net.timer.clone(), state)),
                lazy: net.lazy,
                raft,
                machine: net.machine,
                fetch,
                bypass: net.bypass,
                links: net.links,
                wal: self.wal.clone(),
                disk: self.disk.clone(),
                timer: net.timer,
                tuning: self.tuning.clone(),
                lease: net.lease,
                full_followers: net.full_followers,
                grants: Arc::default(),
                granted_leases: Default::default(),
                held_lease: Default::default(),
                on_lease: Notify::new(),
                heartbeats: HeartbeatCount::default(),
                quorum_seen: parking_lot::Mutex::new(None),
                stalled: parking_lot::Mutex::default(),
                tolerance: parking_lot::Mutex::default(),
                previous_commit: AtomicU64::new(0),
                gone: net.gone,
                catch_up: net.catch_up,
                reversions: net.reversions,
                votes_from: now + vote_delay,
                installing: watch::Sender::new(false),
                manifest: Default::default(),
                handed_over: AtomicU64::new(u64::MAX),
                proposals: net.proposals,
                budget: Arc::default(),
                checkpointing: tokio::sync::Mutex::new(()),
            })
        })
    }

    /// Handles one Raft or fetch request of the process `from`. Call it in arrival order, on the
    /// connection's task.
    #[allow(clippy::needless_pass_by_value)] // a handler owns its frame
    pub fn handle(&self, from: u32, frame: Frame, responder: Responder) {
        let opcode = frame.header.opcode;
        if opcode == Opcode::RaftHeartbeat {
            return heartbeat::receive(&self.groups, from, frame.op_header(), responder);
        }
        let is_append = matches!(opcode, Opcode::RaftAppend | Opcode::RaftAppendToReserve);
        self.appends.fetch_add(u64::from(is_append), Ordering::Relaxed);
        let head = frame.body.slice(..frame.op_header().len());
        let head = match RaftHeader::decode(&head) {
            Ok(head) => head,
            Err(error) => return responder.bad_request(&error),
        };
        match self.groups.get(head.group) {
            Some(replica) if opcode != Opcode::FetchPages && replica.ignores(from) => {
                responder.status(Status::NotReady);
            }
            Some(replica) => {
                if opcode == Opcode::RaftPreVote {
                    replica.heard_candidate(from);
                }
                inbound::dispatch(&replica, opcode, head, frame.payload(), responder);
            }
            None => {
                let key = (head.group, head.target);
                let closed = self.closed.lock().get(&key).and_then(Weak::upgrade);
                match closed.filter(|_| opcode == Opcode::FetchPages) {
                    Some(fetch) => {
                        inbound::serve_fetch(head.group, fetch, head.message, responder, drop)
                    }
                    None => responder.status(Status::NotReady),
                }
            }
        }
    }

    /// Answers fetches for a replica that cannot be opened, for as long as `fetch` lives.
    pub fn serve_closed(&self, group: u64, replica: ReplicaId, fetch: &Arc<dyn FetchHandler>) {
        self.closed.lock().insert((group, replica.0), Arc::downgrade(fetch));
    }

    /// A source for fetching state from any replica, member or not.
    pub fn source(&self, group: u64, replica: ReplicaId, process: u32) -> ReplicaSource {
        ReplicaSource::of(self.links.clone(), group, replica, process)
    }

    /// Whether [`RaftProcess::handle`] serves this opcode.
    #[must_use]
    pub const fn handles(opcode: Opcode) -> bool {
        matches!(
            opcode,
            Opcode::RaftAppend
                | Opcode::RaftAppendToReserve
                | Opcode::RaftVote
                | Opcode::RaftPreVote
                | Opcode::RaftSnapshot
                | Opcode::RaftTransfer
                | Opcode::RaftHeartbeat
                | Opcode::RaftReadLease
                | Opcode::RaftReadFloor
                | Opcode::FetchPages
        )
    }

    /// Reports that an **incoming** connection from `process` closed; this layer watches outgoing
    /// ones itself. Groups led by that process start an election as soon as the lease allows.
    pub fn peer_lost(&self, process: u32) {
        self.groups.for_each(|replica| replica.process_lost(process));
        self.has_lost_peer.store(true, Ordering::Release);
    }

    /// The group of this number, if it is open.
    #[must_use]
    pub fn group(&self, group: u64) -> Option<RaftGroup> {
        self.groups.get(group).map(RaftGroup)
    }

    /// Purges entries outside the newest `keep_bytes` of the log, as far as checkpoints allow. Also
    /// purges entries that a follower needs but whose data was overwritten, so that it gets a
    /// snapshot. Returns the groups that need a new checkpoint before more can be purged.
    pub fn trim_log(&self, keep_bytes: u64) -> BoxFuture<'_, Vec<u64>> {
        Box::pin(async move {
            let mut held = vec![];
            let mut outside: BTreeMap<u64, u64> =
                self.wal.outside(keep_bytes).into_iter().collect();
            self.groups.for_each(|replica| {
                let gone = replica.gone.load(Ordering::Relaxed);
                if gone > self.wal.group(replica.group).purged.map_or(0, |purged| purged.index) {
                    let upto = outside.entry(replica.group).or_default();
                    *upto = gone.max(*upto);
                }
            });
            for (group, upto) in outside {
                let Some(replica) = self.groups.get(group) else { continue };
                let (checkpoint, applied) = {
                    let metrics = replica.metrics.borrow_watched();
                    (metrics.snapshot.map(|at| at.index), metrics.last_applied.map(|at| at.index))
                };
                // Ask for a checkpoint only if it would let us purge more. A checkpoint covers only
                // applied entries, and none can be taken during a snapshot install.
                if checkpoint < applied.min(Some(upto)) && !*replica.installing.borrow() {
                    held.push(group);
                }
                if let Some(checkpoint) = checkpoint {
                    // An error means that the replica has stopped.
                    let _ = replica.purge_log(upto.min(checkpoint)).await;
                }
            }
            held
        })
    }

    /// The log that all groups share.
    pub fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Stops and unregisters a replica. Waits if it is being opened. Its log stays until
    /// [`Wal::remove_group`].
    pub fn close_group(&self, group: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let replica = loop {
                let ended = self.open_ended.notified();
                {
                    let mut groups = self.groups.0.write();
                    if !matches!(groups.get(&group), Some(None)) {
                        break groups.remove(&group).flatten();
                    }
                }
                ended.await;
            };
            if let Some(replica) = replica {
                RaftGroup(replica).shutdown().await;
            }
        })
    }

    /// Stops all replicas and closes all connections.
    pub async fn shutdown(&self) {
        let open: Vec<u64> = self.groups.0.read().keys().copied().collect();
        for group in open {
            self.close_group(group).await;
        }
        self.links.close();
    }
}

impl LinkEvents for RaftProcess {
    fn peer_up(&self, process: u32) {
        // Resume any replication that is backing off from this peer.
        self.groups.for_each(|replica| {
            let metrics = replica.metrics.borrow_watched();
            let nodes = metrics.membership_config.nodes();
            let here: Vec<u64> =
                nodes.filter(|(_, node)| node.process == process).map(|(id, _)| *id).collect();
            let leads = metrics.state == openraft::ServerState::Leader;
            drop(metrics);
            if leads && !here.is_empty() {
                // If the core's queue is full, skip the reset. Replication then resumes when its
                // backoff ends, which is soon.
                let _ = poll_once::ready(replica.raft.trigger().reset_backoff(here));
            }
        });
    }

    fn peer_down(&self, process: u32) {
        self.peer_lost(process);
    }
}

/// Reserves a group's slot while it is being opened. Dropping it unfilled releases the slot.
struct GroupReservation {
    process: Arc<RaftProcess>,
    group: u64,
    filled: bool,
}

impl GroupReservation {
    fn take(process: &Arc<RaftProcess>, group: u64) -> Result<Self, OpenError> {
        let mut groups = process.groups.0.write();
        if groups.contains_key(&group) {
            return Err(OpenError::AlreadyOpen(group));
        }
        groups.insert(group, None);
        drop(groups);
        Ok(Self { process: process.clone(), group, filled: false })
    }

    fn fill(mut self, replica: Arc<Replica>) {
        self.filled = true;
        self.process.groups.0.write().insert(self.group, Some(replica));
    }
}

impl Drop for GroupReservation {
    fn drop(&mut self) {
        if !self.filled {
            self.process.groups.0.write().remove(&self.group);
        }
        self.process.open_ended.notify_waiters();
    }
}

/// Ticks until the process is dropped.
async fn run_ticker(process: Weak<RaftProcess>, tuning: RaftTuning) {
    let mut ticks = tokio::time::interval(tuning.tick);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut ticker = Ticker::new(tuning);
    loop {
        ticks.tick().await;
        let Some(process) = process.upgrade() else { return };
        process.disk.observe(process.wal.disk_wait());
        let activity = process.appends.load(Ordering::Relaxed) + process.wal.stats().entries;
        let has_lost_peer = process.has_lost_peer.swap(false, Ordering::AcqRel);
        ticker.tick(&process.groups, &process.links, activity, has_lost_peer);
    }
}

/// Regularly probes the connections to all processes that host a member of one of our groups, until
/// this process is dropped.
async fn monitor_links(process: Weak<RaftProcess>) {
    loop {
        tokio::time::sleep(MONITOR_INTERVAL).await;
        let Some(process) = process.upgrade() else { return };
        let mut peers = BTreeSet::new();
        process.groups.for_each(|replica| {
            let metrics = replica.metrics.borrow_watched();
            peers.extend(metrics.membership_config.nodes().map(|(_, node)| node.process));
        });
        process.links.monitor(peers);
    }
}

/// Publishes the [`GroupState`] until the replica's core stops.
async fn publish_state(
    (group, replica): (u64, u64),
    mut server: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    all: MetricsWatch,
    publish: watch::Sender<GroupState>,
) {
    loop {
        let fresh = GroupState::of(&server.borrow_and_update());
        if fresh.is_leader {
            sim::record(|| sim::SimEvent::Leads { group, term: fresh.leader.term.0, replica });
        }
        publish.send_if_modified(|known| {
            let news = known.status == GroupStatus::Running && *known != fresh;
            if news {
                *known = fresh;
            }
            news
        });
        if server.changed().await.is_err() {
            break;
        }
    }
    let fatal = all.borrow_watched().running_state.clone().err().unwrap_or(Fatal::Panicked);
    publish.send_if_modified(|known| known.stop(GroupStatus::of(fatal)));
}

/// Stops all replicas when the shared log fails. Idle replicas would not notice the failure by
/// themselves, and a leader would keep serving reads from a failed disk.
async fn watch_log(mut ended: watch::Receiver<Option<WalError>>, process: Weak<RaftProcess>) {
    let Ok(Some(why)) = ended.wait_for(Option::is_some).await.map(|why| why.clone()) else {
        return;
    };
    if why.kind() == WalErrorKind::Closed {
        return;
    }
    let Some(process) = process.upgrade() else { return };
    let mut replicas = Vec::new();
    process.groups.for_each(|replica| replicas.push(replica.clone()));
    for replica in replicas {
        replica.fail(FailureCause::Log(why.clone())).await;
    }
}

/// Serves a connection from a process of the same role, which carries only Raft traffic.
#[derive(Debug)]
pub struct PeerConnection {
    process: Arc<RaftProcess>,
    peer: u32,
}

impl PeerConnection {
    /// Creates the handler. `peer` is the process id from the hello.
    pub const fn new(process: Arc<RaftProcess>, peer: u32) -> Self {
        Self { process, peer }
    }
}

impl Handler for PeerConnection {
    fn handle(&self, frame: Frame, responder: Responder) {
        self.process.handle(self.peer, frame, responder);
    }

    fn closed(&self) {
        self.process.peer_lost(self.peer);
    }
}
