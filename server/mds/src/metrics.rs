//! The metrics that an MDS node serves at `/metrics`, and its list of all servers at `/targets`.
//!
//! Invariant: a scrape never blocks commands. Only the leader exports cluster health.

use crate::call::convert::count_of;
use crate::core::Core;
use crate::service::subjects::Subjects;
use ogee_common::clock;
use ogee_common::id::ChunkserverId;
use ogee_disk::MetaStore;
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::cluster::events::Severity;
use ogee_mds_machine::cluster::rows::MetricsRow;
use ogee_mds_machine::layers::rows::TaskRow;
use ogee_mds_machine::placement::rows::CopysetRow;
use ogee_mds_machine::snapshots::rows::SnapshotRow;
use ogee_mds_planners::health::ProblemKind;
use ogee_mds_planners::rebuild::{CandidateDisk, ClusterView};
use ogee_metrics::{MetricSource, Page, keep_serving, usual_address};
use ogee_proto::mds::{DiskLoad, MirrorState, MirrorSummary};
use ogee_raft::{RaftGroup, Wal};
use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The maximum number of overdue volumes that get a metric of their own. Each raises an alert, and
/// an outage can affect thousands.
const OVERDUE_MAX: usize = 10;

pub(crate) struct Metrics {
    /// The address in the node's file. Without one, the cluster's setting decides.
    pub(crate) fixed_addr: Option<SocketAddr>,
    pub(crate) subjects: Arc<Subjects>,
    pub(crate) group: RaftGroup,
    pub(crate) wal: Wal,
    pub(crate) meta: Arc<dyn MetaStore>,
}

/// Serves metrics whenever they are wanted, until the future is dropped.
pub(crate) fn serve(metrics: Metrics) -> impl Future<Output = ()> {
    let core = metrics.subjects.core.clone();
    let fixed_addr = metrics.fixed_addr;
    let is_on = |core: &Core| matches!(core.row(&()), Ok(Some(MetricsRow(true))));
    keep_serving(Arc::new(metrics), move || {
        fixed_addr.or_else(|| usual_address(core.nodes.own.addr).filter(|_| is_on(&core)))
    })
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

impl MetricSource for Metrics {
    fn fill(&self, page: &mut Page<'_>) -> fmt::Result {
        let is_leader = self.group.state().borrow().is_leader;
        page.gauge("mds_leader", "1 if this node leads", is_leader.into())?;
        let meaning = "Log entries applied since the cluster was made";
        page.counter("mds_commands", meaning, self.group.applied_index())?;
        let log = self.wal.stats();
        page.counter("wal_flushes", "Durable writes of the log, one batch each", log.flushes)?;
        page.counter("wal_written_bytes", "Bytes written to the log, padding included", log.bytes)?;
        page.counter("wal_entries", "Raft entries in durable batches", log.entries)?;
        if let Some(meta) = self.meta.counters() {
            let bytes = meta.memory_bytes.load(Ordering::Relaxed);
            page.gauge("meta_memory_bytes", "Memory of the metadata store", bytes)?;
        }
        let disk = self.subjects.core.nodes.disk.lock().clone();
        if let Some(disk) = disk {
            let meaning = "Size of the file system that holds this node's data folder";
            page.gauge("mds_disk_capacity_bytes", meaning, disk.capacity_bytes)?;
            page.gauge("mds_disk_free_bytes", "Free on that file system", disk.free_bytes)?;
            let meaning = "Bytes that this node can still log if its file system is full";
            page.gauge("mds_disk_reserve_bytes", meaning, disk.reserve_bytes)?;
        }
        self.subjects.core.nodes.jobs.fill(page)?;
        let shared = &self.subjects.core.shared;
        let volumes = Ok(shared.volume_totals(|totals| totals.count as u64));
        let rows = [
            ("mds_volumes", "Volumes", volumes),
            ("mds_snapshots", "Volume snapshots", shared.count::<SnapshotRow>()),
            ("mds_copysets", "Copysets", shared.count::<CopysetRow>()),
            (
                "mds_chunkservers",
                "Chunkservers that were registered",
                shared.count::<ChunkserverRow>(),
            ),
            ("mds_tasks", "Tasks in progress", shared.count::<TaskRow>()),
        ];
        for (name, meaning, rows) in rows {
            // If the rows cannot be read, only omit the metric. Other code stops the node when its
            // store is unreadable.
            if let Ok(rows) = rows {
                page.gauge(name, meaning, rows)?;
            }
        }
        if is_leader { self.cluster(page) } else { Ok(()) }
    }

    /// The list of scrape targets for Prometheus. Followers serve it too, so that it does not
    /// depend on an election.
    fn targets(&self) -> Option<String> {
        let core = &self.subjects.core;
        let usual_port = usual_address(core.nodes.own.addr)?.port();
        if self.fixed_addr.is_some_and(|addr| addr.port() != usual_port) {
            // The operator has configured other ports, so a list with the default ports would be
            // wrong.
            return None;
        }
        let disks = core.rows::<ChunkserverRow>().ok()?.into_iter().map(|(_, row)| row.addr);
        let nodes = target_group("ogee-mds", core.nodes.addrs());
        Some(format!("[{nodes},{}]\n", target_group("ogee-chunkserver", disks)))
    }
}

fn mirrors(peers: &[MirrorSummary], page: &mut Page<'_>) -> fmt::Result {
    let lags = peers.iter().filter_map(|of| Some((&of.peer[..], of.lag_ms? / 1000)));
    page.gauges("mirror_lag_seconds", "The greatest lag of a secondary", "peer", lags)?;
    let counts = peers.iter().flat_map(|of| {
        of.volumes_by_state.iter().filter_map(|(state, count)| {
            Some(([&of.peer[..], MirrorState::try_from(*state).ok()?.as_str()], (*count).into()))
        })
    });
    page.gauges_by("mirror_volumes", "Mirrored volumes by state", ["peer", "state"], counts)
}

/// The JSON object for the servers that listen at `addrs`. A socket address needs no escaping.
fn target_group(job: &str, addrs: impl IntoIterator<Item = String>) -> String {
    let target = |addr: String| Some(format!("\"{}\"", usual_address(addr.parse().ok()?)?));
    let targets: BTreeSet<String> = addrs.into_iter().filter_map(target).collect();
    let targets = Vec::from_iter(targets).join(",");
    format!(r#"{{"labels":{{"job":"{job}"}},"targets":[{targets}]}}"#)
}

impl Metrics {
    /// Adds the leader-only metrics. Omits them if they are unavailable right now.
    fn cluster(&self, page: &mut Page<'_>) -> fmt::Result {
        let Ok(view) = self.subjects.views.view() else { return Ok(()) };
        let Ok(status) = self.subjects.health.known_status(&view) else { return Ok(()) };
        self.disks(&view, page)?;
        self.backups(page)?;
        mirrors(&status.mirrors, page)?;
        let of_kind = |kind: &ProblemKind| {
            status.problems.iter().filter(|problem| problem.kind() == kind.to_wire()).count() as u64
        };
        let counts = ProblemKind::ALL.iter().map(|kind| (kind.as_str(), of_kind(kind)));
        page.gauges("mds_problems", "Problems that ogee status shows", "kind", counts)?;
        let present = ProblemKind::ALL.iter().filter(|kind| of_kind(kind) > 0);
        let health = present.map(|kind| kind.severity()).max().unwrap_or(Severity::Served);
        page.gauge("mds_health", "0 if OK, 1 if at risk, 2 if guests wait", health as u64)?;
        let down = status.mds.iter().filter(|node| !node.up).count();
        let mut count = |name, meaning, n: u32| page.gauge(name, meaning, n.into());
        let meaning = "Chunkservers that report, as the leader sees it";
        count("mds_chunkservers_up", meaning, status.chunkservers_up)?;
        let meaning = "Chunkservers that take no new data";
        count("mds_chunkservers_full", meaning, status.chunkservers_full)?;
        let meaning = "Copysets without a leader or a majority: IO on them waits";
        count("mds_copysets_stopped", meaning, status.copysets_stopped)?;
        let meaning = "Copysets that stop if they lose one more replica";
        count("mds_copysets_at_risk", meaning, status.copysets_at_risk)?;
        count("mds_copysets_degraded", "Copysets that lack a replica", status.copysets_degraded)?;
        count("mds_replicas_stuck", "Replicas that do not catch up", status.replicas_stuck)?;
        count("mds_moves", "Replicas that move", status.moves)?;
        count("mds_moves_waiting", "Lost replicas without a move", status.moves_waiting)?;
        count("mds_nodes_down", "Nodes of the MDS that do not answer", count_of(down))?;
        count("mds_nodes_may_fail", "Nodes of the MDS that may still fail", status.mds_may_fail)?;
        let outdated = status.outdated_by > 0;
        page.gauge("mds_outdated", "1 if the metadata is older than the cluster", outdated.into())?;
        let meaning = "Bytes that volumes can still write, after replicas and reserves";
        page.gauge("mds_available_bytes", meaning, status.available_bytes)?;
        let meaning = "Bytes that volumes could store on empty disks";
        page.gauge("mds_usable_capacity_bytes", meaning, status.usable_capacity_bytes)?;
        if let Ok((pools, disks)) = self.subjects.health.pools_and_disks(&view) {
            let each = pools.iter().map(|p| (&p.name[..], p.capacity(&disks).available_bytes));
            page.gauges("pool_available_bytes", "Bytes that its volumes can write", "pool", each)?;
        }
        let capacity = status.raw_capacity_bytes;
        let free = status.raw_free_bytes;
        page.gauge("mds_raw_capacity_bytes", "Raw bytes of all disks in service", capacity)?;
        page.gauge("mds_raw_free_bytes", "Raw bytes that are free on them", free)?;
        page.gauge("mds_raw_used_bytes", "Raw bytes that are not", capacity.saturating_sub(free))?;
        let provisioned = status.provisioned_bytes;
        let left = self.subjects.moves.moves_of(&view).bytes_left;
        page.gauge("mds_provisioned_bytes", "Sizes of all volumes, times replicas", provisioned)?;
        page.gauge("mds_move_left_bytes", "Bytes still to copy", left)?;
        if let Some(left) = status.certificate_seconds_left {
            page.gauge(
                "mds_certificate_left_seconds",
                "Life left of the certificate in use that expires first",
                left,
            )?;
        }
        page.gauge("mds_upgrading", "1 until an upgrade is finalised", status.upgrading.into())
    }

    fn disks(&self, view: &ClusterView, page: &mut Page<'_>) -> fmt::Result {
        const LABEL: &str = "chunkserver";
        let live = &self.subjects.live;
        let in_use = view.chunkservers.iter().filter(|(_, disk)| !disk.out);
        let disks: Vec<_> = in_use.map(|(id, disk)| (id.0.to_string(), *id, disk)).collect();
        let mut gauge =
            |name, meaning, of: &dyn Fn(ChunkserverId, &CandidateDisk) -> Option<u64>| {
                let values =
                    disks.iter().filter_map(|(name, id, disk)| Some((&name[..], of(*id, disk)?)));
                page.gauges(name, meaning, LABEL, values)
            };
        gauge("disk_up", "1 if it reports", &|_, disk| Some(disk.up.into()))?;
        gauge("disk_slow", "1 if slower than its peers", &|id, _| {
            Some(live.slow(id).is_some().into())
        })?;
        gauge("disk_capacity_bytes", "Its size", &|_, disk| Some(disk.room?.capacity_bytes))?;
        gauge("disk_free_bytes", "Free on it", &|_, disk| Some(disk.room?.free_bytes))?;
        let leads = live.lead_counts();
        gauge("disk_leaders", "Copysets that it leads", &|id, _| Some(leads(id) as u64))?;
        let loads: Vec<_> = disks
            .iter()
            .filter_map(|(name, id, _)| Some(([&name[..]], live.load(*id)?.total)))
            .collect();
        let each =
            |of: fn(&DiskLoad) -> u64| loads.iter().map(move |(name, load)| (*name, of(load)));
        for (name, meaning, values) in [
            ("disk_reads", "Reads for clients", each(|l| l.reads)),
            ("disk_read_bytes", "Bytes of these", each(|l| l.read_bytes)),
            ("disk_writes", "Writes of clients, at the leader", each(|l| l.writes)),
            ("disk_write_bytes", "Bytes of these", each(|l| l.write_bytes)),
            ("disk_flushes", "Flushes of the log", each(|l| l.flushes)),
            ("disk_copied_bytes", "Bytes fetched for moves", each(|l| l.copied_in_bytes)),
        ] {
            page.counters_by(name, meaning, [LABEL], values)?;
        }
        page.seconds_by("disk_read_seconds", "Time of reads", [LABEL], each(|l| l.read_micros))?;
        page.seconds_by("disk_flush_seconds", "Time of flushes", [LABEL], each(|l| l.flush_micros))
    }

    fn backups(&self, page: &mut Page<'_>) -> fmt::Result {
        let summary = self.subjects.protection.summary();
        page.gauge("mds_policies", "Policies", summary.policies.into())?;
        let failing = summary.policies_failing.into();
        page.gauge("mds_policies_failing", "Policies that fail or are late", failing)?;
        let counts = summary.counts().map(|(state, count)| (state.as_str(), count.into()));
        page.gauges("backup_volumes", "Volumes by the state of their protection", "state", counts)?;
        let inventory = self.subjects.protection.inventory();
        let now = clock::unix_ms();
        let ages = |only_overdue: bool| {
            let shown = inventory.ages.iter().filter(move |age| age.is_overdue || !only_overdue);
            shown.map(|age| (&age.path[..], now.saturating_sub(age.since_unix_ms) / 1000))
        };
        let meaning = "Since its last good backup, or else since its creation";
        page.gauges("backup_age_seconds", meaning, "volume", ages(false))?;
        let meaning = "The same, for the oldest volumes whose policy has failed or is late";
        page.gauges("backup_overdue_seconds", meaning, "volume", ages(true).take(OVERDUE_MAX))
    }
}
