//! The leader's in-memory view of chunkservers and clients: their last reports, and who leads.
//!
//! Used by heartbeats, listings and segment placement. Invariants: safety does not depend on this
//! state, so it is not replicated and a new leader starts empty. A chunkserver counts as up until
//! it has had time to report. The report with the highest term decides who leads a copyset. Memory
//! is bounded by the number of chunkservers, copysets and clients.

use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkserverId, CopysetId, ReplicaId, Term};
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use ogee_mds_machine::placement::rows::ReplicaRow;
use ogee_mds_planners::balance::HandOver;
use ogee_mds_planners::failing::DrainObstacle;
use ogee_mds_planners::health::{
    CLIENT_SILENT_AFTER, DaemonFacts, DiskFacts, OBSERVATION, Presence, ReplicaFacts, SILENCE_MAX,
};
use ogee_mds_planners::room::{CopysetRoom, ReplicaRoom};
use ogee_mds_planners::slow::{LoadHistories, LoadHistory};
use ogee_proto::access::Principal;
use ogee_proto::mds::ChunkserverState;
use ogee_proto::mds::{
    BadRow, BrokenLink, ClientReport, CopysetReport, DiskLoad, FailedReads, FailingJob, JobsReport,
    LossyLink, Scrub, ScrubOrder, ScrubReport,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

/// Minimum uptime before a chunkserver takes part in leadership transfers or rebalancing.
pub(crate) const STEADY_FOR: Duration = Duration::from_secs(10);

/// Minimum time between two leadership transfers of one copyset.
const COOL_DOWN: Duration = Duration::from_secs(20);

/// How long a new copyset may take to create its replicas and elect a leader before the status
/// reports it.
const START_GRACE: Duration = Duration::from_secs(10);

/// A chunkserver's state, from its heartbeat.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Vitals {
    pub(crate) capacity_bytes: u64,
    /// Bytes that can still be allocated.
    pub(crate) free_bytes: u64,
    /// The disk is full when it has fewer free bytes than this.
    pub(crate) reserve_bytes: u64,
    /// The disk accepts no new data.
    pub(crate) full: bool,
    /// How many bytes a full disk must regain before it accepts new data again.
    pub(crate) lacking_bytes: u64,
    /// The disk accepts no new data from bulk work.
    pub(crate) low_space: bool,
    /// The data folder lies on dm-crypt.
    pub(crate) encrypted: bool,
    /// The disk's error message, or empty if it is healthy.
    pub(crate) disk_error: String,
    /// Replicas that are damaged or missing although the disk works.
    pub(crate) failed: Vec<ReplicaId>,
    pub(crate) scrub: ScrubReport,
    /// Progress of its single-volume verification.
    pub(crate) verify: ScrubReport,
    /// Records that its scrubs found to differ from those of other replicas.
    pub(crate) different_records: u64,
    pub(crate) file_system: ogee_proto::mds::FileSystemUse,
    /// The disk still holds replicas, even if only retired ones.
    pub(crate) keeps_replicas: bool,
    /// Newest data protocol version that it supports; 0 if not reported.
    pub(crate) protocol: u32,
    pub(crate) protocol_min: u32,
    /// Build version, for display; empty if not reported.
    pub(crate) version: String,
    /// Newest feature level that its build supports.
    pub(crate) level: u32,
    pub(crate) broken_links: Vec<BrokenLink>,
    pub(crate) lossy_links: Vec<LossyLink>,
    pub(crate) limited_identities: Vec<String>,
    pub(crate) clock_skew_ms: i64,
    pub(crate) failing_jobs: Vec<FailingJob>,
}

/// The leader of a copyset as last reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ReportedLeader {
    /// The chunkserver that leads the copyset, or 0 if that is unknown.
    pub(crate) chunkserver: ChunkserverId,
    pub(crate) term: Term,
}

/// Measures a replica's lag in time, because a number of entries does not show how far behind it
/// is.
#[derive(Debug, Clone, Copy)]
struct ReplicaProgress {
    applied: u64,
    /// The replica has applied everything that its leader had applied at this time.
    current_at: Instant,
    /// The leader's applied index at `goal_at`. When the replica reaches it, `current_at` advances.
    goal: u64,
    goal_at: Instant,
}

impl ReplicaProgress {
    fn advance(&mut self, applied: u64, leader_applied: u64, now: Instant) {
        self.applied = applied;
        if applied >= self.goal.min(leader_applied) {
            self.current_at = if applied >= leader_applied { now } else { self.goal_at };
            self.goal = leader_applied;
            self.goal_at = now;
        }
    }
}

/// How far a wall clock that has just shown `unix_ms` is ahead of ours; 0 if it was not reported.
pub(crate) fn clock_skew_ms(unix_ms: u64) -> i64 {
    if unix_ms == 0 { 0 } else { unix_ms.wrapping_sub(clock::unix_ms()).cast_signed() }
}

/// A client's last report.
#[derive(Debug, Clone)]
pub(crate) struct HeardClient {
    pub(crate) report: ClientReport,
    /// The tenant in its certificate.
    pub(crate) tenant: Option<String>,
    at: Instant,
    /// When its reports last continued after a gap.
    resumed: Option<Instant>,
}

impl HeardClient {
    pub(crate) fn is_steady(&self) -> bool {
        self.at.elapsed() < SILENCE_MAX && self.resumed.is_none_or(|at| at.elapsed() > OBSERVATION)
    }
}

#[derive(Debug, Default)]
struct LivenessState {
    loads: LoadHistories,
    drain_obstacles: BTreeMap<ChunkserverId, DrainObstacle>,
    term: Term,
    since: Option<Instant>,
    seen: HashMap<ChunkserverId, (Instant, Vitals)>,
    leaders: HashMap<CopysetId, ReportedLeader>,
    /// The highest term and applied index from any replica. The leader itself may not report.
    newest: HashMap<CopysetId, (u64, u64)>,
    /// When this leader first saw each copyset that had no replica yet.
    started: HashMap<CopysetId, Instant>,
    progress: HashMap<(CopysetId, ChunkserverId), ReplicaProgress>,
    /// The replicas in each chunkserver's last heartbeat.
    replicas: HashMap<ChunkserverId, BTreeMap<ReplicaId, ReplicaFacts>>,
    clients: BTreeMap<u64, HeardClient>,
    /// The bad pages that each chunkserver has reported. Chunkservers without any have no entry.
    bad_rows: BTreeMap<ChunkserverId, Vec<BadRow>>,
    /// The last report of each snapclone that has failing jobs or damaged backups.
    service_jobs: BTreeMap<u64, (Instant, JobsReport)>,
    /// Start of each chunkserver's unbroken run of healthy heartbeats.
    steady: HashMap<ChunkserverId, Instant>,
    /// Chunkservers whose address another one has taken. They count as down without a timeout.
    displaced: HashSet<ChunkserverId>,
    /// Requested leadership transfers, with the time of the request.
    hand_overs: HashMap<CopysetId, (HandOver, Instant)>,
    /// Pending orders to verify a single volume.
    verifications: HashMap<ChunkserverId, ScrubOrder>,
    /// Replicas that exist on disk but not in the metadata.
    orphans: HashMap<ChunkserverId, Vec<(CopysetId, ReplicaId)>>,
}

#[derive(Debug, Default)]
pub(crate) struct Liveness(Mutex<LivenessState>);

impl Liveness {
    /// Notes that this node leads in `term`. Discards state from earlier terms.
    pub(crate) fn enter(&self, term: Term) {
        let mut state = self.0.lock();
        if term > state.term {
            *state = LivenessState { term, since: Some(clock::now()), ..LivenessState::default() };
        }
    }

    /// Resets the state after a metadata recovery. Every chunkserver gets a new grace period.
    pub(crate) fn begin_again(&self) {
        let mut state = self.0.lock();
        let term = state.term;
        let since = Some(clock::now());
        *state = LivenessState { term, since, ..LivenessState::default() };
    }

    pub(crate) fn heard(&self, id: ChunkserverId, vitals: Vitals) {
        let mut state = self.0.lock();
        let now = clock::now();
        let well = vitals.disk_error.is_empty();
        state.displaced.remove(&id);
        if state.verifications.get(&id).is_some_and(|order| order.id <= vitals.verify.order) {
            state.verifications.remove(&id);
        }
        let before = state.seen.insert(id, (now, vitals));
        let broke =
            before.is_none_or(|(at, _)| now.saturating_duration_since(at) >= HEARTBEAT_DOWN_AFTER);
        if broke || !well {
            state.steady.insert(id, now);
        }
    }

    /// Records that a chunkserver has started. It is not steady, however short its absence was.
    pub(crate) fn restarted(&self, id: ChunkserverId) {
        self.0.lock().steady.insert(id, clock::now());
    }

    /// Whether a heartbeat of the chunkserver arrived after this moment.
    pub(crate) fn heard_after(&self, id: ChunkserverId, moment: Instant) -> bool {
        self.0.lock().seen.get(&id).is_some_and(|(at, _)| *at > moment)
    }

    pub(crate) fn note_orphans(&self, id: ChunkserverId, orphans: &[(CopysetId, ReplicaId)]) {
        let mut state = self.0.lock();
        if orphans.is_empty() {
            state.orphans.remove(&id);
        } else if state.orphans.insert(id, orphans.to_vec()).as_deref() != Some(orphans) {
            tracing::warn!(target: "controlpath", chunkserver = %id, ?orphans, "replicas that nobody knows are kept: ogee admin orphans");
        }
    }

    /// All orphans, sorted by chunkserver.
    pub(crate) fn orphans(&self) -> Vec<(ChunkserverId, CopysetId, ReplicaId)> {
        let mut all = vec![];
        for (id, orphans) in &self.0.lock().orphans {
            all.extend(orphans.iter().map(|(copyset, replica)| (*id, *copyset, *replica)));
        }
        all.sort_unstable();
        all
    }

    /// Marks a chunkserver down until its next heartbeat, because another one took its address.
    pub(crate) fn displace(&self, id: ChunkserverId) {
        self.0.lock().displaced.insert(id);
    }

    /// Queues an order to start or cancel a verification. Refuses a start while one of these
    /// chunkservers is up and has another one to do.
    pub(crate) fn order_verification(&self, ids: &[ChunkserverId], order: &ScrubOrder) -> bool {
        let mut state = self.0.lock();
        let is_busy = |id| {
            let up = state.seen.get(id).filter(|(at, _)| at.elapsed() < HEARTBEAT_DOWN_AFTER);
            up.is_some_and(|(_, vitals)| {
                vitals.verify.running || state.verifications.contains_key(id)
            })
        };
        if !order.cancel && ids.iter().any(is_busy) {
            return false;
        }
        state.verifications.extend(ids.iter().map(|id| (*id, order.clone())));
        true
    }

    pub(crate) fn verify_order(&self, id: ChunkserverId) -> Option<ScrubOrder> {
        self.0.lock().verifications.get(&id).cloned()
    }

    /// A chunkserver's scrub reports and pending orders. Both are read under one lock, so an order
    /// always shows up in one of them. `last_order` is that of its last scrub, or 0.
    pub(crate) fn scrubbing(&self, id: ChunkserverId, last_order: u64) -> Scrub {
        let state = self.0.lock();
        let vitals = state.seen.get(&id).map(|(_, vitals)| vitals);
        let is_obeyed = vitals.is_some_and(|v| v.scrub.order >= last_order);
        Scrub {
            chunkserver: id.0,
            report: vitals.map(|v| v.scrub),
            ordered: if is_obeyed { 0 } else { last_order },
            verify: vitals.map(|v| v.verify),
            verify_ordered: state.verifications.get(&id).map_or(0, |order| order.id),
            silent_seconds: state.seen.get(&id).map_or(0, |(at, _)| at.elapsed().as_secs()),
        }
    }

    pub(crate) fn leads(&self, copyset: CopysetId, leader: ReportedLeader) {
        if leader.chunkserver.0 == 0 {
            return;
        }
        let mut state = self.0.lock();
        let known = state.leaders.entry(copyset).or_default();
        if leader.term >= known.term {
            *known = leader;
        }
    }

    /// Forgets who led a copyset that no longer exists.
    pub(crate) fn forget_leader(&self, copyset: CopysetId) {
        let mut state = self.0.lock();
        state.leaders.remove(&copyset);
        state.newest.remove(&copyset);
        state.started.remove(&copyset);
    }

    /// Begins a copyset's [`START_GRACE`] if none of its replicas has been created yet, which
    /// proves that it holds no data. Further calls do not extend the time.
    pub(crate) fn note_if_new(&self, copyset: CopysetId, members: &[ReplicaRow]) {
        if !members.iter().any(|member| member.created) {
            self.0.lock().started.entry(copyset).or_insert_with(clock::now);
        }
    }

    /// Whether a copyset is within its [`START_GRACE`].
    pub(crate) fn is_starting(&self, copyset: CopysetId) -> bool {
        self.0.lock().started.get(&copyset).is_some_and(|at| at.elapsed() < START_GRACE)
    }

    /// Records the copyset reports of a heartbeat. `flush_wait` is how long the disk's current log
    /// write has been waiting. It counts as lag, because a leader with a hung disk still applies
    /// the entries that its followers have flushed.
    pub(crate) fn note_replicas(
        &self,
        id: ChunkserverId,
        reports: &[CopysetReport],
        flush_wait: Duration,
    ) {
        let now = clock::now();
        let mut replicas = BTreeMap::new();
        for report in reports {
            let copyset = CopysetId(report.copyset);
            let chunkserver = ChunkserverId(report.leader);
            self.leads(copyset, ReportedLeader { chunkserver, term: Term(report.term) });
            let first = ReplicaProgress { applied: 0, current_at: now, goal: 0, goal_at: now };
            let mut state = self.0.lock();
            let newest = state.newest.entry(copyset).or_default();
            *newest = (report.term, report.applied).max(*newest);
            let leader_applied = newest.1;
            let progress = state.progress.entry((copyset, id)).or_insert(first);
            progress.advance(report.applied, leader_applied, now);
            let facts = ReplicaFacts {
                has_quorum: report.has_quorum,
                stalled: Duration::from_millis(report.stalled_ms),
                followers: report.followers.iter().copied().map(ReplicaId).collect(),
                lag: flush_wait.max(now - progress.current_at),
                copy: report.copy.unwrap_or_default(),
            };
            replicas.insert(ReplicaId(report.replica), facts);
        }
        self.0.lock().replicas.insert(id, replicas);
    }

    /// The progress of copying a replica's data from another replica, as last reported.
    pub(crate) fn copy(
        &self,
        id: ChunkserverId,
        replica: ReplicaId,
    ) -> ogee_proto::mds::CopyProgress {
        let state = self.0.lock();
        let facts = state.replicas.get(&id).and_then(|all| all.get(&replica));
        facts.map(|facts| facts.copy).unwrap_or_default()
    }

    /// What the heartbeats of the chunkserver at `addr` tell the health model.
    pub(crate) fn disk_facts(&self, id: ChunkserverId, addr: String) -> DiskFacts {
        let (vitals, silent) = self.vitals(id);
        let slow = self.slow(id);
        let state = self.0.lock();
        let presence = match vitals {
            _ if silent >= HEARTBEAT_DOWN_AFTER || state.displaced.contains(&id) => {
                Presence::Silent
            }
            None => Presence::Awaited,
            Some(_) => Presence::Reporting,
        };
        let daemon = DaemonFacts { addr, presence, silent, ..DaemonFacts::default() };
        let Some(vitals) = vitals.filter(|_| presence == Presence::Reporting) else {
            return DiskFacts { daemon, ..DiskFacts::default() };
        };
        let is_steady = state.steady.get(&id).is_some_and(|at| at.elapsed() >= STEADY_FOR);
        // Ignore the skew until the chunkserver is steady, because the first heartbeat after an
        // outage may have been delayed for a long time.
        let clock_skew_ms = if is_steady { vitals.clock_skew_ms } else { 0 };
        DiskFacts {
            daemon: DaemonFacts {
                is_steady,
                clock_skew_ms,
                broken_links: vitals.broken_links,
                lossy_links: vitals.lossy_links,
                limited_identities: vitals.limited_identities,
                failing_jobs: vitals.failing_jobs,
                ..daemon
            },
            is_full: vitals.full,
            is_low: vitals.low_space,
            slow,
            different_records: vitals.different_records,
            file_system: vitals.file_system,
            keeps_replicas: vitals.keeps_replicas,
            error: vitals.disk_error,
            damaged: vitals.failed.into_iter().collect(),
            replicas: state.replicas.get(&id).cloned().unwrap_or_default(),
            ..DiskFacts::default()
        }
    }

    pub(crate) fn note_drain_obstacles(&self, all: BTreeMap<ChunkserverId, DrainObstacle>) {
        self.0.lock().drain_obstacles = all;
    }

    /// Why a failing disk was not drained at the last attempt.
    pub(crate) fn drain_obstacle(&self, id: ChunkserverId) -> Option<DrainObstacle> {
        self.0.lock().drain_obstacles.get(&id).copied()
    }

    pub(crate) fn note_bad_rows(&self, id: ChunkserverId, rows: Vec<BadRow>) {
        let all = &mut self.0.lock().bad_rows;
        if rows.is_empty() {
            all.remove(&id);
        } else {
            all.insert(id, rows);
        }
    }

    /// The bad pages of all chunkservers that are reporting. Silent ones are left out, because
    /// their entries would never be cleared.
    pub(crate) fn bad_rows(&self) -> Vec<BadRow> {
        let state = self.0.lock();
        let reports =
            |id| state.seen.get(id).is_some_and(|(at, _)| at.elapsed() < HEARTBEAT_DOWN_AFTER);
        state
            .bad_rows
            .iter()
            .filter(|(id, _)| reports(*id))
            .flat_map(|(_, rows)| rows)
            .cloned()
            .collect()
    }

    /// The failed reads that clients have reported, for the tenants that `is_trusted` accepts.
    pub(crate) fn failed_reads(
        &self,
        is_trusted: impl Fn(Option<&str>) -> bool,
    ) -> Vec<FailedReads> {
        let state = self.0.lock();
        let recent =
            state.clients.values().filter(|heard| heard.at.elapsed() < CLIENT_SILENT_AFTER);
        let trusted = recent.filter(|heard| is_trusted(heard.tenant.as_deref()));
        trusted.flat_map(|heard| &heard.report.failed_reads).cloned().collect()
    }

    pub(crate) fn note_service_jobs(&self, report: JobsReport) {
        self.0.lock().service_jobs.insert(report.instance, (clock::now(), report));
    }

    pub(crate) fn service_reports(&self) -> Vec<JobsReport> {
        let all = &mut self.0.lock().service_jobs;
        all.retain(|_, (at, _)| at.elapsed() < CLIENT_SILENT_AFTER);
        all.values().map(|(_, report)| report.clone()).collect()
    }

    /// Records a client's report. A tenant cannot replace the report of another party's client.
    pub(crate) fn note_client(&self, report: ClientReport, sender: Option<&Principal>) {
        let clients = &mut self.0.lock().clients;
        let tenant = sender.and_then(Principal::tenant).map(str::to_owned);
        if tenant.is_some() && clients.get(&report.client).is_some_and(|it| it.tenant != tenant) {
            return;
        }
        let at = clock::now();
        let resumed = match clients.get(&report.client) {
            Some(before) if at - before.at < SILENCE_MAX => before.resumed,
            _ => Some(at),
        };
        clients.insert(report.client, HeardClient { report, tenant, at, resumed });
    }

    /// Registers a client that is attaching its first volume, so that it does not count as silent
    /// before it has had time to report.
    pub(crate) fn expect_client(&self, client: u64, sender: Option<&Principal>) {
        let tenant = sender.and_then(Principal::tenant).map(str::to_owned);
        let at = clock::now();
        let report = ClientReport { client, ..ClientReport::default() };
        let first = HeardClient { report, tenant: tenant.clone(), at, resumed: None };
        let clients = &mut self.0.lock().clients;
        let known = clients.entry(client).or_insert(first);
        // A tenant must not keep the last report of somebody else's client alive.
        if tenant.is_none() || known.tenant == tenant {
            known.at = at;
        }
    }

    /// The recent reports of clients, and the presence of all other clients.
    pub(crate) fn client_reports(&self) -> (Vec<HeardClient>, Presence) {
        let mut state = self.0.lock();
        let is_recent = |at: Instant| at.elapsed() < CLIENT_SILENT_AFTER;
        state.clients.retain(|_, heard| is_recent(heard.at));
        let others =
            if state.since.is_none_or(is_recent) { Presence::Awaited } else { Presence::Silent };
        (state.clients.values().cloned().collect(), others)
    }

    /// Whether the copyset has applied any entry; `None` if no replica has reported.
    pub(crate) fn has_applied(&self, copyset: CopysetId) -> Option<bool> {
        self.0.lock().newest.get(&copyset).map(|(_, applied)| *applied > 0)
    }

    /// A replica's last reported applied index; 0 if it never reported.
    pub(crate) fn applied(&self, copyset: CopysetId, id: ChunkserverId) -> u64 {
        self.0.lock().progress.get(&(copyset, id)).map_or(0, |progress| progress.applied)
    }

    /// Chunkservers that have been up for `least` or longer.
    pub(crate) fn steady(&self, least: Duration) -> HashSet<ChunkserverId> {
        let state = self.0.lock();
        let reports = |id| {
            let is_recent = |(at, _): &(Instant, _)| at.elapsed() < HEARTBEAT_DOWN_AFTER;
            state.seen.get(id).is_some_and(is_recent) && !state.displaced.contains(id)
        };
        let long = state.steady.iter().filter(|(id, at)| at.elapsed() >= least && reports(id));
        long.map(|(id, _)| *id).collect()
    }

    /// Queues leadership transfers for [`Liveness::hand_overs_of`]. They expire after `COOL_DOWN`.
    pub(crate) fn ask_hand_overs(&self, orders: Vec<HandOver>) {
        let mut state = self.0.lock();
        let now = clock::now();
        state.hand_overs.retain(|_, (_, at)| now.saturating_duration_since(*at) < COOL_DOWN);
        state.hand_overs.extend(orders.into_iter().map(|order| (order.copyset, (order, now))));
    }

    /// Whether a leadership transfer was requested for this copyset recently.
    pub(crate) fn was_asked(&self, copyset: CopysetId) -> bool {
        self.0.lock().hand_overs.contains_key(&copyset)
    }

    /// The transfers that a chunkserver should make now. Each is returned once; if it fails, the
    /// balancer requests it again later.
    pub(crate) fn hand_overs_of(&self, id: ChunkserverId) -> Vec<HandOver> {
        let mut orders = vec![];
        for (order, _) in self.0.lock().hand_overs.values_mut().filter(|(o, _)| o.from == id) {
            orders.push(*order);
            // Keep the entry, without a source, until the cool-down ends.
            order.from = ChunkserverId(0);
        }
        orders
    }

    pub(crate) fn note_load(&self, id: ChunkserverId, pool: &str, total: DiskLoad) {
        let LivenessState { loads, seen, .. } = &mut *self.0.lock();
        let up = |id| seen.get(&id).is_some_and(|(at, _)| at.elapsed() < HEARTBEAT_DOWN_AFTER);
        loads.note(id, pool, total, up);
    }

    /// `None` if the chunkserver is not up, or has not reported its load yet.
    pub(crate) fn load(&self, id: ChunkserverId) -> Option<LoadHistory> {
        let known = self.0.lock().loads.0.get(&id).cloned();
        known.filter(|_| self.is_up(id))
    }

    /// How a chunkserver is slower than its peers, if it is.
    pub(crate) fn slow(&self, id: ChunkserverId) -> Option<String> {
        self.load(id)?.slow()
    }

    /// Whether the chunkserver has reported in this term.
    pub(crate) fn heard_of(&self, id: ChunkserverId) -> bool {
        self.0.lock().seen.contains_key(&id)
    }

    /// Who leads a copyset, as last reported.
    pub(crate) fn leader(&self, copyset: CopysetId) -> ReportedLeader {
        self.0.lock().leaders.get(&copyset).copied().unwrap_or_default()
    }

    /// How many copysets each chunkserver leads, as last reported.
    pub(crate) fn lead_counts(&self) -> impl Fn(ChunkserverId) -> usize {
        let mut counts: HashMap<ChunkserverId, usize> = HashMap::new();
        for leader in self.0.lock().leaders.values() {
            *counts.entry(leader.chunkserver).or_default() += 1;
        }
        move |id| counts.get(&id).copied().unwrap_or(0)
    }

    /// What a replica last said about itself.
    pub(crate) fn replica_facts(&self, member: &ReplicaRow) -> Option<ReplicaFacts> {
        self.0.lock().replicas.get(&member.chunkserver)?.get(&member.replica).cloned()
    }

    pub(crate) fn replica_room(&self, member: &ReplicaRow) -> ReplicaRoom {
        if !self.is_up(member.chunkserver) {
            return ReplicaRoom::default();
        }
        let keeps_up = self.replica_facts(member).is_some_and(|facts| facts.is_current());
        match self.0.lock().seen.get(&member.chunkserver) {
            Some((_, vitals)) => ReplicaRoom {
                is_current: keeps_up && !vitals.failed.contains(&member.replica),
                is_low: vitals.low_space || vitals.full,
                is_full: vitals.full,
                is_stale: false,
            },
            None => ReplicaRoom { is_current: true, ..ReplicaRoom::default() },
        }
    }

    /// The free space of a copyset's members. `sole` is the replica that continues alone after a
    /// failover, if any.
    pub(crate) fn copyset_room(
        &self,
        members: &[ReplicaRow],
        sole: Option<ReplicaId>,
    ) -> CopysetRoom {
        let room = |member: &ReplicaRow| ReplicaRoom {
            is_stale: sole.is_some_and(|sole| sole != member.replica),
            ..self.replica_room(member)
        };
        CopysetRoom(members.iter().map(room).collect())
    }

    pub(crate) fn is_up(&self, id: ChunkserverId) -> bool {
        matches!(self.health(id), ChunkserverState::Up)
    }

    pub(crate) fn health(&self, id: ChunkserverId) -> ChunkserverState {
        let state = self.0.lock();
        let silent = |at: Instant| at.elapsed() >= HEARTBEAT_DOWN_AFTER;
        match state.seen.get(&id) {
            _ if state.displaced.contains(&id) => ChunkserverState::Down,
            Some((_, vitals)) if !vitals.disk_error.is_empty() => ChunkserverState::Failed,
            Some((at, _)) if silent(*at) => ChunkserverState::Down,
            Some(_) => ChunkserverState::Up,
            None if state.since.is_some_and(silent) => ChunkserverState::Down,
            None => ChunkserverState::Up,
        }
    }

    /// Chunkservers that are up and full. A silent one must not block writes: it catches up when it
    /// returns.
    pub(crate) fn full(&self) -> HashSet<ChunkserverId> {
        self.up_with(|vitals| vitals.full)
    }

    /// Whether its data folder lies on dm-crypt; `None` before its first heartbeat.
    pub(crate) fn encrypted(&self, id: ChunkserverId) -> Option<bool> {
        self.0.lock().seen.get(&id).map(|(_, vitals)| vitals.encrypted)
    }

    fn up_with(&self, holds: impl Fn(&Vitals) -> bool) -> HashSet<ChunkserverId> {
        let found: Vec<ChunkserverId> =
            self.0.lock().seen.iter().filter(|(_, (_, v))| holds(v)).map(|(id, _)| *id).collect();
        found.into_iter().filter(|id| self.is_up(*id)).collect()
    }

    /// The last heartbeat and its age. Without a heartbeat, the age is how long this node has led.
    pub(crate) fn vitals(&self, id: ChunkserverId) -> (Option<Vitals>, Duration) {
        let state = self.0.lock();
        match state.seen.get(&id) {
            Some((at, vitals)) => (Some(vitals.clone()), at.elapsed()),
            None => (None, state.since.map_or(Duration::ZERO, |at| at.elapsed())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vitals(disk_error: &str) -> Vitals {
        Vitals {
            failing_jobs: vec![],
            protocol_min: 0,
            capacity_bytes: 10,
            free_bytes: 5,
            reserve_bytes: 0,
            full: false,
            lacking_bytes: 0,
            low_space: false,
            encrypted: false,
            disk_error: disk_error.to_owned(),
            failed: vec![],
            scrub: ScrubReport::default(),
            verify: ScrubReport::default(),
            different_records: 0,
            file_system: Default::default(),
            keeps_replicas: false,
            protocol: 3,
            version: String::new(),
            level: 1,
            broken_links: vec![],
            lossy_links: vec![],
            limited_identities: vec![],
            clock_skew_ms: 0,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn health_follows_heartbeats() {
        let live = Liveness::default();
        let id = ChunkserverId(1);
        live.enter(Term(1));
        assert_eq!(
            live.health(id),
            ChunkserverState::Up,
            "the leader has not had the time to hear of it"
        );
        tokio::time::advance(HEARTBEAT_DOWN_AFTER).await;
        assert_eq!(live.health(id), ChunkserverState::Down);
        live.heard(id, vitals(""));
        assert_eq!(live.health(id), ChunkserverState::Up);
        live.heard(id, vitals("EIO"));
        assert_eq!(live.health(id), ChunkserverState::Failed);
        assert_eq!(live.vitals(id).0, Some(vitals("EIO")));
        live.enter(Term(1));
        assert_eq!(live.health(id), ChunkserverState::Failed);
        live.heard(id, vitals(""));
        live.displace(id);
        assert_eq!(
            (live.health(id), live.steady(Duration::ZERO).len()),
            (ChunkserverState::Down, 0),
            "another one has its address"
        );
        live.heard(id, vitals(""));
        assert_eq!((live.health(id), live.steady(Duration::ZERO).len()), (ChunkserverState::Up, 1));
        live.enter(Term(2));
        assert_eq!(live.health(id), ChunkserverState::Up);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_disk_counts_while_it_is_heard_of() {
        let live = Liveness::default();
        let id = ChunkserverId(1);
        live.enter(Term(1));
        assert!(live.full().is_empty(), "nobody has said so");
        live.heard(id, Vitals { full: true, ..vitals("") });
        assert_eq!(live.full(), HashSet::from([id]));
        tokio::time::advance(HEARTBEAT_DOWN_AFTER).await;
        assert!(live.full().is_empty(), "it is silent");
        live.heard(id, vitals(""));
        assert!(live.full().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_tenants_attach_is_no_keep_alive_of_a_foreign_client() {
        let live = Liveness::default();
        live.expect_client(1, None);
        tokio::time::advance(SILENCE_MAX).await;
        live.expect_client(1, Some(&"host:h@acme".parse().unwrap()));
        assert!(!live.client_reports().0[0].is_steady());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_missed_a_report_is_not_steady_for_a_while() {
        let live = Liveness::default();
        let is_steady = || live.client_reports().0[0].is_steady();
        live.expect_client(1, None);
        assert!(is_steady());
        tokio::time::advance(SILENCE_MAX).await;
        for _ in 0..=OBSERVATION.as_secs() {
            assert!(!is_steady());
            live.note_client(ClientReport { client: 1, ..Default::default() }, None);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert!(is_steady());
    }

    #[tokio::test(start_paused = true)]
    async fn a_log_write_that_hangs_counts_as_lag() {
        let live = Liveness::default();
        let id = ChunkserverId(1);
        let hung = Duration::from_secs(20);
        live.heard(id, vitals(""));
        live.note_replicas(id, &[CopysetReport::default()], hung);
        assert_eq!(live.disk_facts(id, String::new()).replicas[&ReplicaId(0)].lag, hung);
    }

    #[tokio::test(start_paused = true)]
    async fn lag_is_measured_in_time_and_not_in_entries() {
        let live = Liveness::default();
        let second = Duration::from_secs(1);
        // Their leader is cut off from the MDS.
        let lag_after = async |fast, slow| {
            tokio::time::advance(second).await;
            for (id, applied) in [(1, fast), (2, slow)] {
                let report = CopysetReport { leader: 3, term: 1, applied, ..Default::default() };
                live.heard(ChunkserverId(id), vitals(""));
                live.note_replicas(ChunkserverId(id), &[report], Duration::ZERO);
            }
            live.disk_facts(ChunkserverId(2), String::new()).replicas[&ReplicaId(0)].lag
        };
        for n in 1..10 {
            assert!(lag_after(n * 5000 + 4000, n * 5000).await <= second, "it keeps pace");
        }
        assert_eq!(lag_after(60_000, 60_000).await, Duration::ZERO);
        for n in 1..20 {
            assert_eq!(lag_after(60_001, 60_000).await, n * second, "it lacks one entry");
        }
    }

    #[test]
    fn the_highest_term_names_the_leader() {
        let live = Liveness::default();
        let c = CopysetId(3);
        let leader = |cs, term| ReportedLeader { chunkserver: ChunkserverId(cs), term: Term(term) };
        live.leads(c, leader(1, 5));
        live.leads(c, leader(2, 4));
        live.leads(c, leader(0, 9));
        assert_eq!(live.leader(c), leader(1, 5));
        live.leads(c, leader(2, 6));
        assert_eq!(
            (
                live.leader(c),
                live.lead_counts()(ChunkserverId(2)),
                live.lead_counts()(ChunkserverId(1))
            ),
            (leader(2, 6), 1, 0)
        );
    }
}
