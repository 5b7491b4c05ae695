//! The list of what is wrong, in words. Each problem says what to look at next.
//!
//! Invariants: kind and subject identify a problem for as long as it lasts, while its text may
//! change. The list stays short in a cluster of any size. `docs/guide/problems.md` has each kind.

use super::clocks::SET_CLOCK;
use super::{
    ClientFacts, CopysetFacts, CopysetHealth, CopysetState, DaemonFacts, DiskFacts, HealthFacts,
    Presence, ReplicaState, describe_unreadable, is_majority,
};
use ogee_common::id::ChunkserverId;
use ogee_common::name::VolumePath;
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::cluster::events::{RecordedProblem, Severity};
use ogee_proto::mds::{self, FailingJob, Unreadable};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

/// The maximum number of problems of one kind, and of names in one text. Further ones are only
/// counted.
const SHOWN_MAX: usize = 8;
/// The subject of the problem that summarizes those beyond `SHOWN_MAX`.
pub const SUMMARY_SUBJECT: &str = "others";

impl From<Problem> for RecordedProblem {
    fn from(Problem { kind, subject, text, .. }: Problem) -> Self {
        Self { kind: kind.as_str().into(), subject, severity: kind.severity(), text }
    }
}

/// The cluster's health.
pub fn worst_severity(problems: &[Problem]) -> Severity {
    problems.iter().map(|problem| problem.kind.severity()).max().unwrap_or(Severity::Served)
}

macro_rules! kinds {
    ($($kind:ident $severity:ident,)+) => {
        /// Within a severity, causes come before their effects.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ProblemKind { $($kind,)+ }

        impl ProblemKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)+];

            /// The name in JSON, metrics and events.
            pub const fn as_str(self) -> &'static str {
                self.to_wire().as_str()
            }

            pub const fn to_wire(self) -> mds::ProblemKind {
                match self { $(Self::$kind => mds::ProblemKind::$kind,)+ }
            }

            pub const fn severity(self) -> Severity {
                match self { $(Self::$kind => Severity::$severity,)+ }
            }
        }
    };
}

kinds! {
    OnlyCopyDown Stalled,
    CopysetsStopped Stalled,
    DiskFull Stalled,
    IoWaits Stalled,
    NvmeUnserved Stalled,
    VmDown Stalled,
    DataLost AtRisk,
    PagesLost AtRisk,
    ReadsFail AtRisk,
    GuestRefused AtRisk,
    MetadataOutdated AtRisk,
    OneCopy AtRisk,
    ReportsAwaited AtRisk,
    LinkLossy AtRisk,
    LinkBroken AtRisk,
    DiskLost AtRisk,
    DiskFailed AtRisk,
    DiskHung AtRisk,
    DiskMissing AtRisk,
    ChunkserverFailed AtRisk,
    DiskFailing AtRisk,
    DiskFullDegraded AtRisk,
    ChunkserverSilent AtRisk,
    CopysetsUnknown AtRisk,
    CopysetsAtRisk AtRisk,
    ReplicasStuck AtRisk,
    PagesDamaged AtRisk,
    ReplicasDiffer AtRisk,
    NoDisks AtRisk,
    NoCopysets AtRisk,
    TooFewReplicas AtRisk,
    SharedFailureDomain AtRisk,
    NoArbiter AtRisk,
    MdsAtRisk AtRisk,
    MdsDiskFull AtRisk,
    MdsDiskLow AtRisk,
    NvmePathDown AtRisk,
    ClientSilent AtRisk,
    IoSlow AtRisk,
    CertificateExpiring AtRisk,
    JobFailing AtRisk,
    NotifyFailing AtRisk,
    BackupDamaged AtRisk,
    BackupsFailing AtRisk,
    MirrorConflict AtRisk,
    MirrorDiffers AtRisk,
    MirrorLate AtRisk,
    Maintenance Served,
    CopysetsDegraded Served,
    MdsNodeSilent Served,
    ClockSkew Served,
    LinkFull Served,
    DiskFlapping Served,
    DiskDrained Served,
    DiskWorn Served,
    DiskSlow Served,
    DiskLow Served,
    DiskNearlyFull Served,
    IdentityAtLimit Served,
    TenantClientTrouble Served,
    TenantBackupsFailing Served,
    VolumesUncovered Served,
    MirrorIncomplete Served,
    VmUnprotected Served,
    Orphans Served,
    Upgrading Served,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Problem {
    pub kind: ProblemKind,
    /// Distinguishes problems of one kind: for example a host, a client or a pool. May be empty.
    pub subject: String,
    pub text: String,
    /// The affected volumes, unless the states of their copysets already show that.
    pub volumes: Vec<u64>,
    pub unreadable: Vec<Unreadable>,
}

impl ProblemKind {
    pub fn about(self, subject: impl Display, text: String) -> Problem {
        Problem {
            kind: self,
            subject: subject.to_string(),
            text,
            volumes: vec![],
            unreadable: vec![],
        }
    }
}

pub(super) fn listed(items: impl IntoIterator<Item: Display>) -> String {
    let mut items = items.into_iter();
    let shown: Vec<String> = items.by_ref().take(SHOWN_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

fn counted(count: usize, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

/// A daemon with the name by which people know it.
pub(super) struct NamedDaemon<'a> {
    pub(super) name: String,
    pub(super) facts: &'a DaemonFacts,
}

pub(super) type DaemonsByAddr<'a> = BTreeMap<&'a str, NamedDaemon<'a>>;

impl HealthFacts {
    /// All problems, worst first. `health` is the result of [`HealthFacts::copyset_health`].
    pub fn problems(&self, health: &[CopysetHealth]) -> Vec<Problem> {
        let daemons = self.daemons();
        let mut found = vec![];
        self.heeded_clients().iter().for_each(|client| self.check_client(client, &mut found));
        match self.outdated_by {
            // With outdated metadata, the rows may list the wrong replicas and heartbeats are
            // ignored, so the other checks would be misleading.
            Some(ChunkserverId(witness)) => {
                found.retain(|problem| problem.kind == ProblemKind::IoWaits);
                let text = format!(
                    "the metadata is older than the cluster (chunkserver {witness} has seen \
                     newer): nothing can be created, attached or deleted until it is recovered: \
                     ogee admin mds recover"
                );
                found.push(ProblemKind::MetadataOutdated.about("", text));
            }
            None => {
                self.check_links(&daemons, &mut found);
                check_daemons(&daemons, &mut found);
                self.check_clocks(&daemons, &mut found);
                check_limits(&daemons, &mut found);
                self.check_drives(&mut found);
                self.check_disks(&mut found);
                self.check_copysets(health, &mut found);
                self.check_pairs(health, &mut found);
                self.check_unreadable(&mut found);
                self.check_placement(&mut found);
                self.check_mds(&mut found);
                self.check_mds_disks(&mut found);
                self.check_maintenance(&mut found);
                self.check_tenant_clients(&mut found);
                self.check_mirrors(&mut found);
                found.extend(self.nvme.iter().chain(&self.vms).cloned());
                found.extend(self.failing_targets.iter().cloned());
                self.check_chores(&mut found);
            }
        }
        shortened(found)
    }

    pub(super) fn heeded_clients(&self) -> &[ClientFacts] {
        if sim::injected(InjectedBug::StatusIgnoresClients) { &[] } else { &self.clients }
    }

    pub(super) fn daemons(&self) -> DaemonsByAddr<'_> {
        let disks = self
            .disks
            .iter()
            .map(|(id, disk)| NamedDaemon { name: self.disk_name(*id), facts: &disk.daemon });
        let nodes = self.mds.nodes.iter();
        let nodes = nodes.map(|(id, facts)| NamedDaemon { name: format!("MDS node {id}"), facts });
        // If two disks have the same address, the replacement has the higher id, and so overwrites
        // the old disk's entry.
        disks.chain(nodes).map(|daemon| (&daemon.facts.addr[..], daemon)).collect()
    }

    fn paths_of(&self, volumes: &[u64]) -> String {
        let path = |id| self.paths.get(id).cloned().unwrap_or_else(|| format!("volume {id}"));
        listed(volumes.iter().map(path))
    }

    /// The volume argument for a suggested command: the path if there is exactly one volume, and
    /// otherwise a placeholder. The hidden target of a pool move has a description in place of a
    /// path, and no command can name it.
    fn volume_operand(&self, volumes: &[u64]) -> &str {
        let is_path = |text: &&String| VolumePath::parse(text).is_ok();
        match volumes {
            [only] => self.paths.get(only).filter(is_path).map_or("VOLUME", String::as_str),
            _ => "VOLUME",
        }
    }

    /// Reports one problem for each tenant. The text includes no name that the tenant's clients
    /// have sent, because those are untrusted.
    fn check_tenant_clients(&self, found: &mut Vec<Problem>) {
        for (tenant, clients) in &self.tenant_clients {
            let claims = BTreeSet::from_iter(clients.iter().flat_map(ClientFacts::claims));
            if !claims.is_empty() {
                let volumes =
                    Vec::from_iter(clients.iter().flat_map(ClientFacts::troubled_volumes));
                let mut text = format!("hosts of tenant {tenant} {}", listed(claims));
                if !volumes.is_empty() {
                    text += &format!(": {}", self.paths_of(&volumes));
                }
                found.push(Problem {
                    volumes,
                    ..ProblemKind::TenantClientTrouble.about(tenant, text)
                });
            }
        }
    }

    fn check_client(&self, client: &ClientFacts, found: &mut Vec<Problem>) {
        let name = format!("client \"{}\"", client.description);
        for (kind, is_moving, what) in [
            (ProblemKind::IoWaits, false, "has waited for"),
            (ProblemKind::IoSlow, true, "is slow and has queued for"),
        ] {
            let ios = || client.waiting.iter().filter(|io| io.is_moving == is_moving);
            let Some(seconds) = ios().map(|io| io.seconds).max() else { continue };
            let volumes: Vec<u64> = ios().map(|io| io.volume).collect();
            let paths = self.paths_of(&volumes);
            let operand = self.volume_operand(&volumes);
            let text =
                format!("IO of {paths} {what} {seconds} s at {name} (ogee volume why {operand})");
            found.push(Problem { volumes, ..kind.about(&name, text) });
        }
        if !client.refused.is_empty() {
            let text = format!(
                "{name} refuses the guest of {}, which hangs if it still runs (on that host: \
                 ogee volume attached)",
                self.paths_of(&client.refused)
            );
            let volumes = client.refused.clone();
            found.push(Problem { volumes, ..ProblemKind::GuestRefused.about(&name, text) });
        }
        if client.presence == Presence::Silent {
            let text = format!(
                "{name} of {} does not report: it is stopped or cut off (if its guest is dead \
                 too: ogee volume detach {})",
                self.paths_of(&client.volumes),
                self.volume_operand(&client.volumes)
            );
            let volumes = client.volumes.clone();
            found.push(Problem { volumes, ..ProblemKind::ClientSilent.about(&name, text) });
        }
    }

    /// One problem for each kind and host.
    fn check_disks(&self, found: &mut Vec<Problem>) {
        let members = self.copysets.iter().flat_map(|copyset| &copyset.members);
        let used: BTreeSet<ChunkserverId> = members.map(|member| member.chunkserver).collect();
        let mut check = |kind: ProblemKind,
                         what: &str,
                         next: &str,
                         test: &dyn Fn(&DiskFacts) -> bool| {
            let mut by_host: BTreeMap<&str, Vec<String>> = BTreeMap::new();
            for (id, disk) in self.disks.iter().filter(|(id, d)| used.contains(id) && test(d)) {
                let how = if disk.was_stopped() { ", which was stopped" } else { "" };
                by_host.entry(&disk.host).or_default().push(self.disk_name(*id) + how);
            }
            for (number, (host, names)) in by_host.into_iter().enumerate() {
                // Look for a clue only for the hosts that are shown, because that scans all
                // copysets.
                let clue = match kind {
                    ProblemKind::ChunkserverSilent if number < SHOWN_MAX && next != SET_CLOCK => {
                        self.clue_to_silence(host)
                    }
                    _ => "",
                };
                found.push(kind.about(host, format!("{what}: {}{clue} ({next})", listed(names))));
            }
        };
        let has_wrong_clock = self.cut_off_by_clock();
        let what = "cut off by a wrong clock";
        check(ProblemKind::ChunkserverSilent, what, SET_CLOCK, &|disk| {
            has_wrong_clock(&disk.daemon)
        });
        let what = "down or cut off from the MDS";
        check(ProblemKind::ChunkserverSilent, what, "ogee disk ls", &|disk| {
            let is_explained = disk.is_lost
                || disk.has_cause()
                || disk.daemon.in_maintenance
                || has_wrong_clock(&disk.daemon);
            disk.daemon.presence == Presence::Silent && !is_explained
        });
        let what = "a scrub found that replicas differ";
        let next = "compare again: ogee disk scrub start --wait";
        check(ProblemKind::ReplicasDiffer, what, next, &|disk| disk.different_records > 0);
    }

    /// Whether the copyset has only just been created, and nothing is known to be wrong with it.
    fn is_starting_normally(&self, copyset: &CopysetFacts, health: &CopysetHealth) -> bool {
        copyset.is_starting
            && health.state != CopysetState::Stopped
            && copyset.members.iter().all(|member| {
                self.disk_of(member).is_some_and(|disk| {
                    disk.daemon.reports()
                        && disk.error.is_empty()
                        && !disk.damaged.contains(&member.replica)
                })
            })
    }

    fn check_copysets(&self, health: &[CopysetHealth], found: &mut Vec<Problem>) {
        // Do report a cluster's first copysets while they start, because the cluster cannot store
        // anything until then.
        let is_established = self.copysets.iter().any(|copyset| !copyset.is_starting);
        let judged = || {
            let all = self.copysets.iter().zip(health);
            all.filter(move |(c, h)| !(is_established && self.is_starting_normally(c, h)))
        };
        let mut check = |kind: ProblemKind, what: &str, test: fn(&CopysetHealth) -> bool| {
            // A copyset that depends on a single copy is reported as a separate problem.
            let all = judged().filter(|(c, h)| !(c.is_unused && h.state == CopysetState::Stopped));
            let count =
                all.filter(|(c, h)| test(h) && super::pairs::single_copy(c, h).is_none()).count();
            if count > 0 {
                found.push(kind.about("", format!("{count} of {} copysets {what}", health.len())));
            }
        };
        let what = "have no leader or no majority of replicas, and IO on them waits \
                    (ogee cluster outage)";
        check(ProblemKind::CopysetsStopped, what, |c| c.state == CopysetState::Stopped);
        let what = "do not report or are still starting (ogee cluster outage)";
        check(ProblemKind::CopysetsUnknown, what, |c| c.state == CopysetState::Unknown);
        let what = "stop if they lose one more replica (ogee cluster moves)";
        check(ProblemKind::CopysetsAtRisk, what, |c| c.is_at_risk && c.lacks_replicas);
        check(ProblemKind::CopysetsDegraded, "lack a replica (ogee cluster moves)", |c| {
            c.is_serving && c.lacks_replicas && !c.is_at_risk
        });
        if !self.volumes_with_losses.is_empty() {
            let volumes = self.volumes_with_losses.clone();
            let text = format!(
                "parts of {} are lost, and IO on them fails (restore them under new names: \
                 ogee backup restore --help)",
                self.paths_of(&volumes)
            );
            found.push(Problem { volumes, ..ProblemKind::DataLost.about("", text) });
        }
        let serving = judged().filter(|(_, health)| health.is_serving);
        let replicas =
            serving.flat_map(|(copyset, health)| copyset.members.iter().zip(&health.replicas));
        let stuck = replicas.filter(|(_, state)| **state == ReplicaState::Stuck);
        let stuck = stuck.filter(|(m, _)| !self.disk_of(m).is_some_and(DiskFacts::has_cause));
        let mut copying: BTreeMap<u32, mds::CopyProgress> = BTreeMap::new();
        let mut behind = BTreeSet::new();
        for (member, _) in stuck {
            let copy = self.report_of(member).map(|report| report.copy).unwrap_or_default();
            if copy.left_bytes == 0 {
                behind.insert(member.chunkserver);
                continue;
            }
            let sum = copying.entry(member.chunkserver.0).or_default();
            sum.copied_bytes = sum.copied_bytes.saturating_add(copy.copied_bytes);
            sum.left_bytes = sum.left_bytes.saturating_add(copy.left_bytes);
            sum.left_seconds = sum.left_seconds.max(copy.left_seconds);
        }
        found.extend(
            copying
                .iter()
                .map(|(id, copy)| catch_up_problem(&self.disk_name(ChunkserverId(*id)), copy)),
        );
        if !behind.is_empty() {
            let text = format!(
                "replicas of {} are behind or cut off from their leaders \
                 (ogee admin copysets)",
                listed(behind.into_iter().map(|id| self.disk_name(id)))
            );
            found.push(ProblemKind::ReplicasStuck.about("", text));
        }
    }

    /// One problem for each kind and each volume or snapshot.
    fn check_unreadable(&self, found: &mut Vec<Problem>) {
        for (kind, hits) in [
            (ProblemKind::PagesLost, &self.unreadable.lost),
            (ProblemKind::PagesDamaged, &self.unreadable.waiting),
            (ProblemKind::ReadsFail, &self.unreadable.at_clients),
        ] {
            found.extend(hits.iter().map(|hit| {
                let unreadable = vec![hit.clone()];
                Problem {
                    kind,
                    subject: format!("{}@{}", hit.volume, hit.snapshot),
                    text: describe_unreadable(kind.to_wire(), &unreadable).unwrap_or_default(),
                    volumes: Vec::from_iter((hit.snapshot == 0).then_some(hit.volume)),
                    unreadable,
                }
            }));
        }
    }

    /// Finds the pools and copysets that a single failure would stop, even though every replica
    /// works now.
    fn check_placement(&self, found: &mut Vec<Problem>) {
        let mut thin_pools = BTreeSet::new();
        let mut domains: BTreeMap<String, usize> = BTreeMap::new();
        for copyset in &self.copysets {
            if copyset.wanted < 2 {
                if !copyset.is_unused && !copyset.is_risk_accepted {
                    thin_pools.insert(&copyset.pool);
                }
            } else if let Some(host) = self.vital_domain(copyset, |disk| &disk.host) {
                *domains.entry(format!("host {host}")).or_default() += 1;
            } else if let Some(zone) = self.vital_domain(copyset, |disk| &disk.zone) {
                *domains.entry(format!("zone {zone}")).or_default() += 1;
            }
        }
        if self.disks.is_empty() {
            let text = "the cluster has no disk, and stores nothing (ogee setup --help)";
            found.push(ProblemKind::NoDisks.about("", text.into()));
        } else if self.copysets.is_empty() && self.pools_without_copysets.is_empty() {
            let text = "the cluster has no pool, and stores nothing (ogee pool create default)";
            found.push(ProblemKind::NoCopysets.about("", text.into()));
        }
        for pool in &self.pools_without_copysets {
            let text = format!(
                "pool {pool} has no copyset, and takes no data until it has enough disks in \
                 different zones (add them with --pool {pool}; see: ogee pool ls)"
            );
            found.push(ProblemKind::NoCopysets.about(pool, text));
        }
        for pool in thin_pools {
            let disks = self.disks.values().filter(|disk| disk.pool == *pool && !disk.is_out);
            let accept = format!("ogee pool set {pool} --accept-risk");
            let advice = match BTreeSet::from_iter(disks.map(|disk| &disk.zone)).len().min(3) {
                0 | 1 => format!("add disks in other zones, or accept that: {accept}"),
                zones => {
                    format!("ogee pool set {pool} --replicas {zones}, or accept that: {accept}")
                }
            };
            let text = format!("pool {pool} has 1 replica and survives no failure ({advice})");
            found.push(ProblemKind::TooFewReplicas.about(pool, text));
        }
        for (domain, count) in domains {
            let text = format!(
                "{count} of {} copysets stop if {domain} fails, because it holds several of their \
                 replicas (ogee disk ls)",
                self.copysets.len()
            );
            found.push(ProblemKind::SharedFailureDomain.about(domain, text));
        }
    }

    /// A failure domain that holds several members of the copyset, and without which the copyset
    /// has no majority.
    fn vital_domain(
        &self,
        copyset: &CopysetFacts,
        of: fn(&DiskFacts) -> &String,
    ) -> Option<&String> {
        let size = copyset.members.len();
        let domains = || copyset.members.iter().filter_map(|member| self.disk_of(member)).map(of);
        domains().find(|domain| {
            let inside = domains().filter(|other| other == domain).count();
            inside > 1 && !is_majority(size - inside, size)
        })
    }

    fn check_mds(&self, found: &mut Vec<Problem>) {
        let nodes = &self.mds.nodes;
        let is_silent = |id: &u32| nodes.get(id).is_none_or(|n| n.presence == Presence::Silent);
        let (kind, effect) = match self.mds.may_fail() > 0 {
            true => (ProblemKind::MdsNodeSilent, ""),
            false => {
                (ProblemKind::MdsAtRisk, "; if one more fails, nothing can be created or attached")
            }
        };
        let has_wrong_clock = self.cut_off_by_clock();
        for (id, node) in nodes.iter().filter(|(id, _)| is_silent(id)) {
            if node.in_maintenance && kind == ProblemKind::MdsNodeSilent {
                continue;
            }
            let (what, next) = match has_wrong_clock(node) {
                true => ("cut off by a wrong clock", SET_CLOCK),
                false => ("down", "ogee admin mds ls"),
            };
            let text = format!("MDS node {id} at {} is {what}{effect} ({next})", node.addr);
            found.push(kind.about(id, text));
        }
    }

    fn check_mirrors(&self, found: &mut Vec<Problem>) {
        for facts in self.mirrors.iter() {
            let super::MirrorFacts { peer, late, cause, conflicts, differing, unmirrored } = facts;
            let cause = cause.as_ref().map_or(String::new(), |why| format!("; {why}"));
            for (kind, what, volumes, cause) in [
                (
                    ProblemKind::MirrorConflict,
                    "is stopped until an admin chooses which data to keep",
                    conflicts,
                    "",
                ),
                (
                    ProblemKind::MirrorDiffers,
                    "has left different data at the two sites",
                    differing,
                    "",
                ),
                (ProblemKind::MirrorLate, "is late", late, &cause[..]),
                (ProblemKind::MirrorIncomplete, "leaves out disks of its VMs", unmirrored, ""),
            ] {
                let names = listed(volumes);
                let text =
                    format!("mirroring with {peer} {what}: {names}{cause} (ogee mirror status)");
                found.extend((!volumes.is_empty()).then(|| kind.about(peer, text)));
            }
        }
    }

    fn check_chores(&self, found: &mut Vec<Problem>) {
        let mut check = |kind: ProblemKind, count, one, many, what: &str| {
            if count > 0 {
                found.push(kind.about("", format!("{} {what}", counted(count, one, many))));
            }
        };
        let what = "not reached the new MDS leader yet";
        check(ProblemKind::ReportsAwaited, self.awaited(), "report has", "reports have", what);
        // Report tenants' own policies separately, so that a tenant's mistake does not make the
        // cluster's health "at risk".
        let (of_tenants, own): (Vec<_>, Vec<_>) =
            self.backups.failing_policies.iter().partition(|name| name.contains('/'));
        let cause = self.backups.cause.as_ref().map_or(String::new(), |why| format!("; {why}"));
        for (kind, names, cause) in [
            (ProblemKind::BackupsFailing, own, &cause[..]),
            (ProblemKind::TenantBackupsFailing, of_tenants, ""),
        ] {
            let what = format!("failing or late: {}{cause} (ogee policy ls)", listed(&names));
            check(kind, names.len(), "policy is", "policies are", &what);
        }
        let paths = &self.backups.uncovered_volumes;
        let what = format!("no active policy: {} (ogee policy volumes --uncovered)", listed(paths));
        check(ProblemKind::VolumesUncovered, paths.len(), "volume has", "volumes have", &what);
        let what = "unknown to the metadata and kept (ogee admin orphans)";
        check(ProblemKind::Orphans, self.orphans, "replica is", "replicas are", what);
        let mut damaged: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        // The snapclones of one host have the same name, and so has one that has just restarted.
        let mut seen = BTreeSet::new();
        for report in &self.service_reports {
            let daemon = &report.daemon;
            let jobs = report.failing_jobs.iter().filter(|job| seen.insert((daemon, &job.name)));
            found.extend(jobs.map(|job| job_problem(daemon, job)));
            for backup in &report.damaged_backups {
                damaged.entry(&backup.repository).or_default().insert(&backup.backup);
            }
        }
        for (repository, ids) in damaged {
            let text = format!(
                "backup {} in repository {repository} cannot be restored, because it is damaged, \
                 or newer than snapclone (ogee backup verify --help)",
                listed(ids)
            );
            found.push(ProblemKind::BackupDamaged.about(repository, text));
        }
        for (who, left) in &self.certificates_overdue {
            let days = left.as_secs() / 86_400;
            let text = format!(
                "the certificate of {who} is not being renewed, and has {days} days left (there: \
                 ogee access renew)"
            );
            found.push(ProblemKind::CertificateExpiring.about(who, text));
        }
        let upgrade = match self.daemons_to_upgrade {
            None => return,
            Some(0) => "all daemons are upgraded, but the upgrade is not finalised yet".to_owned(),
            Some(n) => {
                format!("versions are mixed: {} older", counted(n, "daemon is", "daemons are"))
            }
        };
        found.push(ProblemKind::Upgrading.about("", format!("{upgrade} (ogee cluster upgrade)")));
    }
}

fn catch_up_problem(name: &str, copy: &mds::CopyProgress) -> Problem {
    let [copied, left] = [copy.copied_bytes, copy.left_bytes].map(ogee_common::size::ByteLen);
    let time = match copy.left_seconds {
        0 => String::new(),
        seconds @ 1..120 => format!(", about {seconds} s"),
        seconds => format!(", about {} min", seconds / 60),
    };
    let text = format!(
        "{name} is catching up: {copied} copied, {left} left{time} (ogee cluster moves --wait)"
    );
    ProblemKind::ReplicasStuck.about(name, text)
}

fn check_daemons(daemons: &DaemonsByAddr<'_>, found: &mut Vec<Problem>) {
    for NamedDaemon { name, facts } in daemons.values().filter(|daemon| daemon.facts.reports()) {
        found.extend(facts.failing_jobs.iter().map(|job| job_problem(name, job)));
    }
}

fn check_limits(daemons: &DaemonsByAddr<'_>, found: &mut Vec<Problem>) {
    let mut refusing: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
    for NamedDaemon { name, facts } in daemons.values() {
        for who in &facts.limited_identities {
            refusing.entry(who).or_default().push(name);
        }
    }
    for (who, names) in refusing {
        let text = format!("{who} is at its limit of connections or calls at {}", listed(names));
        found.push(ProblemKind::IdentityAtLimit.about(who, text));
    }
}

fn job_problem(daemon: &str, job: &FailingJob) -> Problem {
    let subject = format!("background job {} of {daemon}", job.name);
    let item = if job.item.is_empty() { String::new() } else { format!(" on {}", job.item) };
    let what = match &job.error {
        Some(error) => format!("has been failing{item} for {} s: {error}", job.seconds),
        None => format!("has been stuck{item} for {} s", job.seconds),
    };
    let advice = match job.name.strip_prefix("repository-") {
        Some(repository) => format!("ogee repo show {repository}"),
        None => "read its log; before you restart a storage daemon: ogee cluster ok-to-stop --help"
            .to_owned(),
    };
    ProblemKind::JobFailing.about(&subject, format!("{subject} {what} ({advice})"))
}

/// Sorts the problems. Those of each kind beyond `SHOWN_MAX` are merged into one summary.
fn shortened(mut found: Vec<Problem>) -> Vec<Problem> {
    found.sort_by_key(|problem| (Reverse(problem.kind.severity()), problem.kind));
    let mut shown = vec![];
    for of_kind in found.chunk_by(|a, b| a.kind == b.kind) {
        let (first, rest) = of_kind.split_at(of_kind.len().min(SHOWN_MAX));
        shown.extend_from_slice(first);
        if let Some(Problem { kind, .. }) = rest.first() {
            let unreadable: Vec<_> = rest.iter().flat_map(|p| &p.unreadable).cloned().collect();
            let text = describe_unreadable(kind.to_wire(), &unreadable)
                .unwrap_or_else(|| format!("{} more of the kind {}", rest.len(), kind.as_str()));
            let volumes = rest.iter().flat_map(|problem| &problem.volumes).copied().collect();
            shown.push(Problem { volumes, unreadable, ..kind.about(SUMMARY_SUBJECT, text) });
        }
    }
    shown
}
