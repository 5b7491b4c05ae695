//! Collects the input for [`ogee_mds_planners::health`], and serves the results as status,
//! `ok-to-stop` and events.

use crate::access::members::Members;
use crate::call::caller::Caller;
use crate::call::convert::count_of;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::cluster::mds_nodes::MdsNodes;
use crate::cluster::upgrades::Upgrades;
use crate::core::Core;
use crate::health::loads::VolumeLoads;
use crate::memory::liveness::Liveness;
use crate::mirrors::views::MirrorViews;
use crate::nvme::owners::NvmeOwners;
use crate::placement::view::Views;
use crate::policies::protection::Protection;
use crate::vms::restarts::Restarts;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, VolumeId};
use ogee_common::rng;
use ogee_mds_machine::Step;
use ogee_mds_machine::chunkservers::rows::{ChunkserverRow, DiskRow, MaintenanceRow};
use ogee_mds_machine::cluster::events::{
    EventChange, EventRow, OpenProblemsRow, RecordedDeletion, RecordedProblem,
};
use ogee_mds_machine::cluster::rows::{ClusterRow, OutdatedRow};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::TaskRow;
use ogee_mds_machine::placement::rows::{
    AcceptedRiskRow, LostChunkserverRow, LostCopysetRow, OutReason, OutRow, PoolRow, SalvageRow,
};
use ogee_mds_machine::pool_moves::rows::MoveTargetRow;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::volumes::{info, namespace};
use ogee_mds_machine::{access, placement, snapshots};
use ogee_mds_planners::health::{
    ClientFacts, CopysetFacts, CopysetHealth, CopysetState, DiskFacts, HealthFacts, OBSERVATION,
    Objection, Presence, Problem, ProblemKind, ReplicaState, UnreadableData, describe_unreadable,
    unreadable, verdict, worst_severity,
};
use ogee_mds_planners::rebuild::ClusterView;
use ogee_proto::access::Principal;
use ogee_proto::mds::event::Change;
use ogee_proto::room::Capacity;
use ogee_proto::{feature_level, mds};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const EVENTS_PER_PAGE: usize = 500;
/// The maximum length of a deletion event's text, which is enough for the longest path and an
/// explanation.
const DELETION_TEXT_BYTES_MAX: usize = 6000;
/// The MDS keeps at most this many stalled volumes, and broken links, of one client.
const REPORTED_MAX: usize = 1024;
/// The same for its lossy links, and for the silent chunkservers that it reaches.
const PROBED_MAX: usize = 64;
/// A status lists the ranges of at most this many volumes and snapshots for each problem.
const UNREADABLE_LISTED_MAX: usize = 512;
/// The search for the volumes that read bad pages takes at most 1/N of the leader's time.
const SEARCH_SHARE: u32 = 20;
/// The MDS keeps at most this many volumes with failed reads, or failing jobs, of one report.
const FAILURES_MAX: usize = 32;
/// The volumes of one report share this many ranges of failed reads.
const FAILED_RANGES_MAX: usize = 128;
/// The longest host name, with a port.
const ADDR_BYTES_MAX: usize = 260;

/// The result of a scan of all volumes, which is needed only if a copyset is lost.
#[derive(Debug, Default)]
struct VolumeInventory {
    /// The position in the log for which it holds.
    applied: u64,
    /// Volumes with chunks in lost copysets.
    with_losses: Vec<u64>,
    lost: BTreeSet<CopysetId>,
    /// Caches whether a layer has chunks in `lost`. That is slow to compute, and it stays valid
    /// because new segments avoid lost copysets.
    is_hit: HashMap<LayerId, bool>,
}

impl VolumeInventory {
    fn renewed(&self, tx: &Tx<'_>, applied: u64) -> Step<Self> {
        let lost = tx.all::<LostCopysetRow>()?.into_iter().map(|(id, _)| id).collect();
        let mut inventory = Self { applied, lost, ..Self::default() };
        if inventory.lost.is_empty() {
            return Ok(inventory);
        }
        for (id, volume) in tx.all::<VolumeRow>()? {
            if volume.is_deleted() {
                continue;
            }
            let is_hit = match self.is_hit.get(&volume.layer) {
                Some(known) if self.lost == inventory.lost => *known,
                _ => {
                    placement::bytes_in(tx, volume.layer, volume.size_bytes, &inventory.lost, 1)?
                        > 0
                }
            };
            inventory.is_hit.insert(volume.layer, is_hit);
            inventory.with_losses.extend(is_hit.then_some(id.0));
        }
        Ok(inventory)
    }
}

#[derive(Debug, Default)]
pub(crate) struct HealthMemory {
    inventory: Mutex<Arc<VolumeInventory>>,
    /// The last search for the readers of bad pages, and when the next may begin.
    unreadable: Mutex<Option<(UnreadableData, Instant)>>,
    /// Clients probe all their links when this changes.
    probe_round: AtomicU64,
    /// The result of [`HealthFacts::to_probe`], which is refreshed every second.
    to_probe: Mutex<Vec<String>>,
    /// The problems that the previous run of `record_events` has found.
    previous: Mutex<Vec<RecordedProblem>>,
    failing_targets: Mutex<Vec<Problem>>,
}

fn message(problem: RecordedProblem, volumes: Vec<u64>) -> mds::Problem {
    let severity = problem.severity.to_wire().into();
    let kind = mds::ProblemKind::parse(&problem.kind).unwrap_or_default().into();
    let RecordedProblem { subject, text, .. } = problem;
    mds::Problem { kind, severity, subject, text, volumes, unreadable: vec![] }
}

/// Feeds the health model and reports its verdicts.
pub(crate) struct ClusterHealth {
    pub(crate) loads: Arc<VolumeLoads>,
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) mds_nodes: Arc<MdsNodes>,
    pub(crate) upgrades: Arc<Upgrades>,
    pub(crate) views: Arc<Views>,
    pub(crate) members: Arc<Members>,
    pub(crate) protection: Arc<Protection>,
    pub(crate) mirror_views: Arc<MirrorViews>,
    pub(crate) nvme_owners: Arc<NvmeOwners>,
    pub(crate) restarts: Arc<Restarts>,
    pub(crate) memory: HealthMemory,
}

impl ClusterHealth {
    fn inventory(&self) -> Result<Arc<VolumeInventory>> {
        let applied = self.core.log.applied();
        let mut inventory = self.memory.inventory.lock();
        if inventory.applied != applied {
            *inventory = Arc::new(self.core.read(|tx| inventory.renewed(tx, applied))?);
        }
        Ok(inventory.clone())
    }

    fn readers_of_bad_pages(&self) -> Result<UnreadableData> {
        let mut last = self.memory.unreadable.lock();
        let began = clock::now();
        if let Some((known, _)) = last.as_ref().filter(|(_, next)| began < *next) {
            return Ok(known.clone());
        }
        let rows = self.live.bad_rows();
        let found = self.core.read(|tx| UnreadableData::of(tx, &rows))?;
        *last = (!rows.is_empty()).then(|| (found.clone(), began + began.elapsed() * SEARCH_SHARE));
        Ok(found)
    }

    fn unreadable_data(&self) -> Result<UnreadableData> {
        let mut found = self.readers_of_bad_pages()?;
        let mut failed: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let caller = Caller::current();
        for reads in self.live.failed_reads(|tenant| caller.trusts(tenant)) {
            failed.entry((reads.volume, reads.snapshot)).or_default().extend(reads.ranges);
        }
        for ((volume, snapshot), ranges) in failed {
            let id = VolumeId(volume);
            let Some(row) = self.core.row::<VolumeRow>(&id)? else { continue };
            let path = self.core.read(|tx| namespace::selector_of(tx, id, &row))?;
            let name = if snapshot.is_empty() { path } else { format!("{path}@{snapshot}") };
            found.at_clients.push(mds::Unreadable { volume, name, ..unreadable(ranges) });
        }
        Ok(found)
    }

    /// What this node knows now, without a check that it still leads.
    pub(crate) fn health_facts(&self) -> Result<HealthFacts> {
        self.facts_of(&self.views.view()?)
    }

    /// What the heartbeats and the monitor of the chunkserver at `addr` have said.
    pub(crate) fn disk_facts(&self, id: ChunkserverId, addr: String) -> Result<DiskFacts> {
        let record = self.core.row::<DiskRow>(&id)?.unwrap_or_default();
        let out = self.core.row::<OutRow>(&id)?.map(|row| row.reason);
        Ok(DiskFacts {
            is_flapping: record.is_flapping(clock::unix_ms()),
            is_out_as_failing: out == Some(OutReason::Failing),
            drain_obstacle: self.live.drain_obstacle(id),
            record,
            ..self.live.disk_facts(id, addr)
        })
    }

    /// Replaces the problems of notification targets.
    pub(crate) fn note_failing_targets(&self, problems: Vec<Problem>) {
        *self.memory.failing_targets.lock() = problems;
    }

    /// Changes with each `ok-to-stop`. Chunkservers then probe their disks.
    pub(crate) fn probe_round(&self) -> u64 {
        self.memory.probe_round.load(Ordering::Relaxed)
    }

    fn facts_of(&self, view: &ClusterView) -> Result<HealthFacts> {
        let mut disks = BTreeMap::new();
        for (id, row) in self.core.rows::<ChunkserverRow>()? {
            let Some(known) = view.chunkservers.get(&id) else { continue };
            let disk = DiskFacts {
                host: row.host,
                zone: row.zone,
                pool: row.pool,
                is_out: known.out,
                is_lost: self.core.row::<LostChunkserverRow>(&id)?.is_some(),
                is_nearly_full: known.up && known.room.is_some_and(|room| room.is_nearly_full()),
                ..self.disk_facts(id, row.addr)?
            };
            disks.insert(id, disk);
        }
        let pools: BTreeMap<_, _> = self.core.rows::<PoolRow>()?.into_iter().collect();
        let salvages: HashMap<_, _> = self.core.rows::<SalvageRow>()?.into_iter().collect();
        let accepted: BTreeMap<_, _> = self.core.rows::<AcceptedRiskRow>()?.into_iter().collect();
        let volume_bytes = self.core.shared.volume_totals(|totals| totals.bytes.clone());
        let mut copysets = vec![];
        for (id, row) in &view.copysets {
            let Some(pool) = pools.get(&row.pool) else { continue };
            let is_created = row.replicas.iter().any(|member| member.created);
            let moving = view.moves.get(id);
            self.live.note_if_new(*id, &row.replicas);
            copysets.push(CopysetFacts {
                id: *id,
                is_new: !self.live.has_applied(*id).unwrap_or(is_created),
                is_starting: self.live.is_starting(*id),
                failover: self.core.row(id)?,
                is_being_salvaged: salvages.contains_key(id),
                is_unused: pool.replicas == 1
                    && volume_bytes.get(&row.pool).is_none_or(|n| *n == 0),
                is_risk_accepted: accepted.contains_key(&row.pool),
                pool: pool.name.clone(),
                wanted: pool.replicas as usize,
                members: row.replicas.clone(),
                next_members: moving.map(|moving| moving.members_after(row)),
                leader: self.live.leader(*id).chunkserver,
            });
        }
        let stocked: BTreeSet<_> = view.copysets.iter().map(|(_, row)| row.pool).collect();
        let bare = pools.into_iter().filter(|(id, _)| !stocked.contains(id));
        let caller = Caller::current();
        let mut clients = vec![];
        let mut tenant_clients: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (tenant, client) in self.client_facts()? {
            match tenant.filter(|tenant| !caller.trusts(Some(tenant))) {
                Some(tenant) => tenant_clients.entry(tenant).or_default().push(client),
                None => clients.push(client),
            }
        }
        let volumes_with_losses = self.inventory()?.with_losses.clone();
        let mut named = volumes_with_losses.clone();
        named.extend(tenant_clients.values().flatten().flat_map(ClientFacts::troubled_volumes));
        let daemons = self.upgrades.daemon_versions()?;
        let older = daemons.iter().filter(|d| d.up && d.level < feature_level());
        let overdue = self.trusted_certificates().into_iter().filter(|(_, life)| life.is_overdue());
        let mut facts = HealthFacts {
            disks,
            drives: view.drives.clone(),
            copysets,
            pools_without_copysets: bare.map(|(_, pool)| pool.name).collect(),
            mds: self.mds_nodes.mds_facts()?,
            paths: self.core.read(|tx| troubled_paths(tx, &clients, &named))?,
            volumes_with_losses,
            clients,
            tenant_clients,
            outdated_by: self.core.row::<OutdatedRow>(&())?.map(|row| row.chunkserver),
            orphans: self.live.orphans().len(),
            unreadable: self.unreadable_data()?,
            service_reports: self.live.service_reports(),
            certificates_overdue: overdue
                .map(|(who, life)| (who.to_string(), life.left()))
                .collect(),
            mirrors: self.mirror_views.inventory().facts.clone(),
            nvme: self.nvme_owners.problems(),
            vms: self.restarts.problems(),
            failing_targets: self.memory.failing_targets.lock().clone(),
            backups: self.protection.inventory().facts.clone(),
            daemons_to_upgrade: (self.core.level()? < feature_level()).then(|| older.count()),
            maintenance: BTreeMap::new(),
            shutting_down: BTreeSet::new(),
        };
        for (host, row) in self.core.rows::<MaintenanceRow>()? {
            let left_ms = row.until_unix_ms.saturating_sub(clock::unix_ms());
            facts.shutting_down.extend(row.is_shutdown.then(|| host.clone()));
            facts.note_maintenance(host, Duration::from_millis(left_ms));
        }
        Ok(facts)
    }

    /// The certificates in use whose expiry concerns the caller. Those of other tenants are left
    /// out, because a tenant that does not renew puts nobody else at risk.
    fn trusted_certificates(&self) -> BTreeMap<Principal, mds::CertificateLife> {
        let caller = Caller::current();
        let mut all = self.members.certificates_in_use();
        all.retain(|who, _| caller.trusts(who.tenant()));
        all
    }

    /// Each client, with the tenant in its certificate.
    fn client_facts(&self) -> Result<Vec<(Option<String>, ClientFacts)>> {
        let (reports, without_report) = self.live.client_reports();
        let mut clients: BTreeMap<u64, ClientFacts> = BTreeMap::new();
        self.core.shared.volume_totals(|totals| {
            for ((client, volume), description) in &totals.attaches {
                let writer = clients.entry(*client).or_default();
                writer.description.clone_from(description);
                writer.presence = without_report;
                writer.volumes.push(volume.0);
            }
        });
        let writer_tenants = |client: &ClientFacts| -> Result<BTreeSet<Option<String>>> {
            self.core.read(|tx| {
                let of = |volume: &u64| Ok(access::of(tx, VolumeId(*volume))?.writer_tenant);
                client.volumes.iter().map(of).collect()
            })
        };
        let mut tenants = HashMap::new();
        for heard in reports {
            // Ignore a tenant's report that uses the id of somebody else's client. It could
            // otherwise hide that this client is silent.
            if heard.tenant.is_some()
                && let Some(writer) = clients.get(&heard.report.client)
                && writer_tenants(writer)?.iter().any(|tenant| *tenant != heard.tenant)
            {
                continue;
            }
            let is_steady = heard.is_steady();
            let report = heard.report;
            tenants.insert(report.client, heard.tenant);
            let client = clients.entry(report.client).or_default();
            client.presence = Presence::Reporting;
            client.is_steady = is_steady;
            client.description = report.description;
            client.waiting = report.waiting;
            client.refused = report.refused;
            client.broken_links = report.broken_links;
            client.lossy_links = report.lossy_links;
            client.reached = report.reached;
        }
        // Do not report a silent client for exported volumes. Exports report their own problems,
        // and a detach would be the wrong advice.
        let nvme = self.core.shared.nvme();
        let exports = nvme.exports.values().filter(|row| row.snapshot.is_none());
        let exported = BTreeSet::from_iter(exports.map(|row| row.volume.0));
        clients.retain(|_, client| {
            if client.presence != Presence::Silent {
                return true;
            }
            client.volumes.retain(|volume| !exported.contains(volume));
            !client.volumes.is_empty()
        });
        let with_tenant = |(id, client): (u64, ClientFacts)| {
            let tenant = match tenants.remove(&id) {
                Some(heard) => heard,
                None => writer_tenants(&client)?.pop_first().flatten(),
            };
            Ok((tenant, client))
        };
        clients.into_iter().map(with_tenant).collect()
    }

    pub(crate) async fn report_client(
        &self,
        mut r: mds::ClientReport,
    ) -> Result<mds::ClientReportReply> {
        names::id("client", r.client)?;
        r.description = names::description(&r.description)?;
        r.refused.truncate(REPORTED_MAX);
        r.waiting.truncate(REPORTED_MAX);
        bound_failed_reads(&mut r.failed_reads);
        r.broken_links.truncate(REPORTED_MAX);
        // Validate the addresses, because they reach the operator's terminal and the event history.
        let is_plain =
            |addr: &str| addr.len() <= ADDR_BYTES_MAX && addr.bytes().all(|b| b.is_ascii_graphic());
        r.broken_links.retain(|link| is_plain(&link.addr) && is_plain(&link.relay));
        r.lossy_links.retain(|link| is_plain(&link.host) && is_plain(&link.own_host));
        r.lossy_links.truncate(PROBED_MAX);
        r.reached.retain(|addr| is_plain(addr));
        r.reached.truncate(PROBED_MAX);
        self.core.lead_even_if_outdated().await?;
        let caller = Caller::current();
        let is_own = |id| self.core.read(|tx| caller.sees(tx, VolumeId(id))).unwrap_or(false);
        r.refused.retain(|id| is_own(*id));
        r.waiting.retain(|io| is_own(io.volume));
        let exists = |volume: u64, name: &str| {
            name.is_empty()
                || self.core.read(|tx| snapshots::named(tx, VolumeId(volume), "", name)).is_ok()
        };
        r.failed_reads.retain(|reads| {
            is_plain(&reads.snapshot)
                && is_own(reads.volume)
                && exists(reads.volume, &reads.snapshot)
        });
        self.members.count_client(r.client)?;
        self.members.note_certificate(r.certificate);
        self.loads.note(r.client, &std::mem::take(&mut r.loads));
        self.live.note_client(r, caller.principal());
        Ok(mds::ClientReportReply {
            probe_round: self.memory.probe_round.load(Ordering::Relaxed),
            silent: self.memory.to_probe.lock().clone(),
        })
    }

    pub(crate) async fn report_jobs(&self, mut r: mds::JobsReport) -> Result<mds::Empty> {
        r.failing_jobs.truncate(FAILURES_MAX);
        r.damaged_backups.truncate(FAILURES_MAX);
        names::description(&r.daemon)?;
        for text in r.damaged_backups.iter().flat_map(|one| [&one.repository, &one.backup]) {
            names::description(text)?;
        }
        for text in r.failing_jobs.iter().flat_map(|job| [&job.name[..], &job.item, job.error()]) {
            names::description(text)?;
        }
        self.core.lead_even_if_outdated().await?;
        self.live.note_service_jobs(r);
        Ok(mds::Empty {})
    }

    pub(crate) async fn cluster_status(&self) -> Result<mds::ClusterStatusReply> {
        self.core.lead_even_if_outdated().await?;
        let mut status = self.known_status(&self.views.view()?)?;
        let caller = Caller::current();
        let is_own = |id| self.core.read(|tx| caller.sees(tx, VolumeId(id))).unwrap_or(false);
        if caller.limited().is_some() {
            // Hide the problems that concern everybody's volumes. A tenant finds its own in its
            // summary.
            let kinds = [
                mds::ProblemKind::TenantClientTrouble,
                mds::ProblemKind::IdentityAtLimit,
                mds::ProblemKind::TenantBackupsFailing,
                mds::ProblemKind::VolumesUncovered,
                mds::ProblemKind::MirrorIncomplete,
                mds::ProblemKind::VmDown,
                mds::ProblemKind::VmUnprotected,
            ];
            status.mirrors.clear();
            status.problems.retain(|problem| !kinds.contains(&problem.kind()));
        }
        for problem in &mut status.problems {
            if caller.limited().is_some() {
                problem.volumes.retain(|id| is_own(*id));
                problem.unreadable.retain(|hit| is_own(hit.volume));
                // The subject and the text may name the volumes and hosts of others.
                problem.subject.clear();
                problem.text = describe_unreadable(problem.kind(), &problem.unreadable)
                    .unwrap_or_else(|| problem.kind().to_string());
            }
            problem.unreadable.truncate(UNREADABLE_LISTED_MAX);
        }
        Ok(status)
    }

    /// The pools and the disks that have reported, with only the fields that [`Capacity`] needs.
    pub(crate) fn pools_and_disks(
        &self,
        view: &ClusterView,
    ) -> Result<(Vec<mds::Pool>, Vec<mds::Chunkserver>)> {
        let pools = view.pools.values().map(|row| mds::Pool {
            name: row.name.clone(),
            replicas: row.replicas,
            ..Default::default()
        });
        let mut disks = vec![];
        for (id, row) in self.core.rows::<ChunkserverRow>()? {
            let is_in_use = view.chunkservers.get(&id).is_some_and(|disk| disk.up && !disk.out);
            let Some(vitals) = self.live.vitals(id).0 else { continue };
            let record = self.core.row::<DiskRow>(&id)?.unwrap_or_default();
            // For the capacity, it does not matter why a disk is out of service.
            let (state, copysets) =
                if is_in_use && !(DiskFacts { record, ..Default::default() }).has_cause() {
                    (mds::ChunkserverState::Up, 0)
                } else {
                    let hosted = self.core.read(|tx| placement::topology::hosted(tx, id))?;
                    (mds::ChunkserverState::Down, count_of(hosted.len()))
                };
            disks.push(mds::Chunkserver {
                state: state.into(),
                copysets,
                pool: row.pool,
                zone: row.zone,
                capacity_bytes: vitals.capacity_bytes,
                free_bytes: Some(vitals.free_bytes),
                reserve_bytes: vitals.reserve_bytes,
                file_system_id: vitals.file_system.id,
                full: vitals.full,
                ..Default::default()
            });
        }
        Ok((pools.collect(), disks))
    }

    /// The status as this node knows it, without a check that it still leads.
    pub(crate) fn known_status(&self, view: &ClusterView) -> Result<mds::ClusterStatusReply> {
        let cluster = self.core.row::<ClusterRow>(&())?.ok_or(CommandRefusal::NotFormed)?;
        let term = self.core.log.lead().borrow().term;
        let (mut nodes, mds_may_fail) = self.mds_nodes.mds_nodes()?;
        nodes.retain(|node| node.role() != mds::MdsRole::Removed);
        let provisioned_bytes: u128 = self.core.shared.volume_totals(|totals| {
            let replicas = |pool| view.pools.get(pool).map_or(1, |row| row.replicas);
            totals.bytes.iter().map(|(pool, bytes)| bytes * u128::from(replicas(pool))).sum()
        });
        let facts = self.facts_of(view)?;
        let health = facts.copyset_health();
        let problems = facts.problems(&health);
        let copysets =
            |test: fn(&CopysetHealth) -> bool| count_of(health.iter().filter(|h| test(h)).count());
        let replicas = health.iter().filter(|h| h.is_serving).flat_map(|h| &h.replicas);
        let used = facts.copysets.iter().zip(&health).filter(|(copyset, _)| !copyset.is_unused);
        let stopped = used.filter(|(_, health)| health.state == CopysetState::Stopped);
        let (pools, disks) = self.pools_and_disks(view)?;
        let capacity = Capacity::of_cluster(&pools, &disks);
        let encrypted =
            view.chunkservers.keys().filter(|id| self.live.encrypted(**id) == Some(true));
        Ok(mds::ClusterStatusReply {
            health: worst_severity(&problems).to_wire().into(),
            problems: problems
                .into_iter()
                .map(|mut p| mds::Problem {
                    unreadable: std::mem::take(&mut p.unreadable),
                    ..message(p.clone().into(), p.volumes)
                })
                .collect(),
            cluster: cluster.cluster.to_vec().into(),
            certificate_seconds_left: self
                .trusted_certificates()
                .values()
                .map(|life| life.left().as_secs())
                .min(),
            mirrors: self.mirror_views.inventory().summaries.clone(),
            is_development: self.core.nodes.own.cluster == crate::DEV_CLUSTER_NAME,
            mds: nodes,
            mds_may_fail,
            applied: self.core.log.applied(),
            term: term.0,
            volumes: count_of(self.core.shared.volume_totals(|totals| totals.count)),
            provisioned_bytes: u64::try_from(provisioned_bytes).unwrap_or(u64::MAX),
            tasks: count_of(self.core.rows::<TaskRow>()?.len()),
            outdated_by: facts.outdated_by.map_or(0, |id| id.0),
            copysets: count_of(health.len()),
            copysets_with_leader: copysets(|h| h.is_serving),
            copysets_degraded: copysets(|h| h.lacks_replicas),
            copysets_stopped: count_of(stopped.count()),
            copysets_at_risk: copysets(|h| h.is_at_risk),
            replicas_stuck: count_of(replicas.filter(|r| **r == ReplicaState::Stuck).count()),
            chunkservers: count_of(view.chunkservers.len()),
            chunkservers_up: count_of(view.chunkservers.values().filter(|c| c.up).count()),
            reports_awaited: count_of(facts.awaited()),
            chunkservers_full: count_of(self.live.full().len()),
            chunkservers_encrypted: count_of(encrypted.count()),
            usable_capacity_bytes: capacity.usable_capacity_bytes,
            available_bytes: capacity.available_bytes,
            raw_capacity_bytes: capacity.raw_capacity_bytes,
            raw_free_bytes: capacity.raw_free_bytes,
            moves: count_of(view.moves.len()),
            moves_waiting: count_of(view.waiting()),
            orphans: count_of(facts.orphans),
            protection: Some(self.protection.summary()),
            upgrading: facts.daemons_to_upgrade.is_some(),
            daemons_older: count_of(facts.daemons_to_upgrade.unwrap_or(0)),
        })
    }

    pub(crate) async fn check_stop(&self, r: mds::CheckStopRequest) -> Result<mds::CheckStopReply> {
        let skip = Vec::from_iter(r.skip());
        let mut reply = verdict(self.objections(&r).await?, &skip);
        let skips_all = mds::StopCheck::ALL.iter().all(|check| skip.contains(check));
        if reply.objections.is_empty() && !skips_all {
            // Make the clients probe their links, because a client does not notice a broken link to
            // a follower by itself.
            self.memory.probe_round.store(rng::nonzero_u64(), Ordering::Relaxed);
            tokio::time::sleep(OBSERVATION).await;
            reply = verdict(self.objections(&r).await?, &skip);
        }
        Ok(reply)
    }

    async fn objections(&self, r: &mds::CheckStopRequest) -> Result<Vec<Objection>> {
        let chunkservers: BTreeSet<_> = r.chunkservers.iter().copied().map(ChunkserverId).collect();
        let nodes: BTreeSet<u32> = r.mds_nodes.iter().copied().collect();
        let hosts = Vec::from_iter(BTreeSet::from_iter(r.hosts.iter().cloned()));
        match chunkservers.is_empty() && hosts.is_empty() {
            true => self.core.lead_even_if_outdated().await?,
            // Outdated metadata lists the wrong replicas and could wrongly answer yes.
            false => self.core.lead().await?,
        }
        let facts = self.health_facts()?;
        if let Some(id) = chunkservers.iter().find(|id| !facts.disks.contains_key(id)) {
            return Err(CommandRefusal::NoSuchChunkserver(*id).into());
        }
        if let Some(node) = nodes.iter().find(|node| !facts.mds.nodes.contains_key(node)) {
            return Err(CallError::NoSuchNode { node: *node });
        }
        let known = facts.host_names();
        if let Some(host) = hosts.iter().find(|host| !known.contains(host)) {
            return Err(CallError::NoSuchHost(names::name("host", host)?));
        }
        let mut objections = facts.objections_with_hosts(chunkservers, nodes, &hosts);
        if !hosts.is_empty() {
            let stopped = Vec::from_iter(hosts.iter().chain(facts.maintenance.keys()));
            // On loopback, an address would stand for all hosts of a dev cluster.
            let ip_of = |addr: &str| {
                Some(addr.parse::<std::net::SocketAddr>().ok()?.ip()).filter(|ip| !ip.is_loopback())
            };
            let disks = self.core.rows::<ChunkserverRow>()?;
            let disks = disks.iter().filter(|(_, row)| stopped.contains(&&row.host));
            let ips = Vec::from_iter(disks.filter_map(|(_, row)| ip_of(&row.addr)));
            let lost_paths = self.nvme_owners.objection(|gateway| {
                let holder = gateway.principal.as_ref().map(|who| &who.name);
                stopped.iter().any(|host| **host == gateway.name || Some(*host) == holder)
                    || ip_of(&gateway.addr).is_some_and(|ip| ips.contains(&ip))
            });
            objections.extend(lost_paths.map(|text| Objection::new(mds::StopCheck::Nvme, text)));
        }
        Ok(objections)
    }

    /// Adds changes of health to the history. Call it once a second. A problem begins or ends when
    /// two calls in a row agree, because the reports about one change arrive one by one.
    pub(crate) async fn record_events(&self, facts: &HealthFacts) -> Result<()> {
        *self.memory.to_probe.lock() = facts.to_probe();
        let problems = facts.problems(&facts.copyset_health());
        if problems.iter().any(|problem| problem.kind == ProblemKind::ReportsAwaited) {
            *self.memory.previous.lock() =
                self.core.row::<OpenProblemsRow>(&())?.unwrap_or_default().problems;
            return Ok(());
        }
        // Do not record these, because a tenant could make them come and go until they displace all
        // other events.
        let unrecorded = [ProblemKind::TenantClientTrouble, ProblemKind::IdentityAtLimit];
        let problems = problems.into_iter().filter(|p| !unrecorded.contains(&p.kind));
        let mut problems: Vec<RecordedProblem> = problems.map(Into::into).collect();
        let previous = std::mem::replace(&mut *self.memory.previous.lock(), problems.clone());
        let open = self.core.row::<OpenProblemsRow>(&())?.unwrap_or_default();
        problems.retain(|problem| problem.is_among(&previous) || problem.is_among(&open.problems));
        let ending =
            open.problems.iter().filter(|p| p.is_among(&previous) && !p.is_among(&problems));
        let ending: Vec<RecordedProblem> = ending.cloned().collect();
        problems.extend(ending);
        if !open.changes(&problems, 0).is_empty() {
            self.core.propose(Command::RecordProblems { problems }).await?;
        }
        Ok(())
    }

    pub(crate) async fn record_deletion(&self, r: mds::Deletion) -> Result<mds::Empty> {
        // Sanitize the text, because it reaches the operator's terminal. Do not refuse it, because
        // that would stop the caller's retention permanently.
        let text = &r.text[..r.text.floor_char_boundary(DELETION_TEXT_BYTES_MAX)];
        let deletion = RecordedDeletion::new(r.kind(), text.replace(char::is_control, " "));
        self.core.propose(Command::RecordDeletion(deletion)).await?;
        Ok(mds::Empty {})
    }

    pub(crate) async fn list_events(&self, r: mds::ListEventsRequest) -> Result<mds::EventList> {
        self.core.lead_even_if_outdated().await?;
        if Caller::current().limited().is_some() {
            return Ok(mds::EventList::default());
        }
        let newest = self.core.row::<OpenProblemsRow>(&())?.map_or(0, |row| row.last_event);
        let after = r.after.unwrap_or(newest.saturating_sub(r.last));
        let rows = self
            .core
            .read(|tx| Ok(tx.scan::<EventRow>(&(), Some(&after), EVENTS_PER_PAGE + 1)?))?;
        let (rows, more) = info::page(rows, EVENTS_PER_PAGE);
        let event = |(id, row): (u64, EventRow)| mds::Event {
            id,
            unix_ms: row.unix_ms,
            change: Some(match row.change {
                EventChange::Began(problem) => Change::Began(message(problem, vec![])),
                EventChange::Ended(problem) => Change::Ended(message(problem, vec![])),
                EventChange::Deleted(RecordedDeletion { kind, text }) => {
                    let kind = mds::DeletionKind::parse(&kind).unwrap_or_default().into();
                    Change::Deleted(mds::Deletion { kind, text })
                }
            }),
            health: row.health.to_wire().into(),
        };
        Ok(mds::EventList { events: rows.into_iter().map(event).collect(), more })
    }
}

/// Limits the failed reads in one client's report, because every status call processes those of all
/// clients.
fn bound_failed_reads(all: &mut Vec<mds::FailedReads>) {
    let mut merged: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for reads in all.drain(..).take(FAILURES_MAX) {
        merged.entry((reads.volume, reads.snapshot)).or_default().extend(reads.ranges);
    }
    let share = FAILED_RANGES_MAX / merged.len().max(1);
    for ((volume, snapshot), mut ranges) in merged {
        ranges.truncate(share);
        ranges.shrink_to_fit();
        all.push(mds::FailedReads { volume, snapshot, ranges });
    }
    all.shrink_to_fit();
}

/// The paths of the volumes that wait, are refused or have a silent client, and of `others`.
fn troubled_paths(
    tx: &Tx<'_>,
    clients: &[ClientFacts],
    others: &[u64],
) -> Step<BTreeMap<u64, String>> {
    let waiting = clients.iter().flat_map(|client| &client.waiting).map(|io| &io.volume);
    let silent = clients.iter().filter(|client| client.presence == Presence::Silent);
    let mut paths = BTreeMap::new();
    for id in waiting
        .chain(others)
        .chain(clients.iter().flat_map(|client| &client.refused))
        .chain(silent.flat_map(|client| &client.volumes))
        .map(|id| VolumeId(*id))
    {
        if let Some(row) = tx.get::<VolumeRow>(&id)?
            && !row.is_deleted()
        {
            paths.insert(id.0, namespace::path_of(tx, &row)?);
        } else if let Some(MoveTargetRow(moving)) = tx.get(&id)?
            && let Some(row) = tx.get::<VolumeRow>(&moving)?
            && !row.is_deleted()
        {
            paths.insert(id.0, format!("the move of {}", namespace::path_of(tx, &row)?));
        }
    }
    Ok(paths)
}
