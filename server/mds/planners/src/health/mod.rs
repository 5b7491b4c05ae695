//! The health model: turns what daemons and clients report into verdicts. Pure.
//!
//! ```text
//!   heartbeats, client reports, rows
//!                 |  the service
//!                 v
//!            HealthFacts --+-- copysets.rs -- the state of each replica and copyset --> balancer
//!                          +-- problems.rs -- status, outage, why, metrics, console, events
//!                          +-- links.rs ----- whose link is bad, and who should lead instead
//!                          +-- disks.rs ----- which drive is bad, and why
//!                          +-- clocks.rs ---- whose wall clock is wrong
//!                          +-- pairs.rs ----- pools of two replicas, and their arbiter
//!                          +-- stop.rs ------ ok-to-stop
//! ```
//! Invariants: health is what guests experience, so a client whose IO is waiting makes the cluster
//! unhealthy even if every daemon reports good health. A state that has not been observed never
//! counts as healthy, although an added copyset has a few seconds to start before it is listed as a
//! problem. A client's report never changes the state of a replica, so one bad client cannot move a
//! leader.

mod clocks;
mod copysets;
mod disks;
mod hosts;
mod links;
mod mds_disks;
mod pairs;
mod problems;
mod stop;
#[cfg(test)]
mod tests;
mod unreadable;

pub use self::copysets::CopysetHealth;
pub use self::problems::{Problem, ProblemKind, SUMMARY_SUBJECT, worst_severity};
pub use self::stop::{OBSERVATION, Objection, SILENCE_MAX, verdict};
pub use self::unreadable::{UnreadableData, describe_unreadable, unreadable};
pub use ogee_proto::mds::{CopysetState, ReplicaState};

use crate::failing::DrainObstacle;
use ogee_common::id::{ChunkserverId, CopysetId, ReplicaId};
use ogee_mds_machine::chunkservers::rows::DiskRow;
use ogee_mds_machine::placement::PAIR;
use ogee_mds_machine::placement::rows::{FailoverRow, ReplicaRow};
use ogee_proto::mds::{BrokenLink, FailingJob, JobsReport, LossyLink, WaitingIo};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A client that has not reported for this long is silent. The sum of this and `IO_STALLED_AFTER`
/// is below 15 s, so the status is never OK while an IO has been waiting for 15 s.
pub const CLIENT_SILENT_AFTER: Duration = Duration::from_secs(8);

/// Whether a daemon or client reports to this MDS leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Presence {
    Reporting,
    /// The leader is new, and the first report is not overdue yet.
    #[default]
    Awaited,
    /// The daemon or client is dead, or cut off from the MDS.
    Silent,
}

/// What chunkservers and MDS nodes have in common.
#[derive(Debug, Clone, Default)]
pub struct DaemonFacts {
    pub addr: String,
    pub presence: Presence,
    /// The age of its last report.
    pub silent: Duration,
    /// The daemon has been up long enough for all other daemons' probes to have noticed.
    pub is_steady: bool,
    /// How far its wall clock is ahead of the MDS leader's.
    pub clock_skew_ms: i64,
    pub failing_jobs: Vec<FailingJob>,
    pub broken_links: Vec<BrokenLink>,
    pub lossy_links: Vec<LossyLink>,
    /// The identities whose connections or calls the daemon keeps refusing, because they are at
    /// their limits.
    pub limited_identities: Vec<String>,
    /// Its host may stop at any moment.
    pub in_maintenance: bool,
}

impl DaemonFacts {
    fn reports(&self) -> bool {
        self.presence == Presence::Reporting
    }

    /// Whether the daemon has reported since `link` to it broke. If so, the daemon is alive and the
    /// link is at fault.
    fn outlives(&self, link: &BrokenLink) -> bool {
        self.is_steady && self.silent + Duration::from_secs(1) < Duration::from_secs(link.seconds)
    }

    /// Whether neither daemon complains about its link to the other.
    fn is_linked_with(&self, other: &Self) -> bool {
        !misses(&self.broken_links, other) && !misses(&other.broken_links, self)
    }
}

/// Whether one of the links leads to this daemon.
fn misses(links: &[BrokenLink], daemon: &DaemonFacts) -> bool {
    links.iter().any(|link| link.addr == daemon.addr)
}

fn is_majority(part: usize, all: usize) -> bool {
    2 * part > all
}

#[derive(Debug, Clone, Default)]
pub struct DiskFacts {
    pub daemon: DaemonFacts,
    pub host: String,
    pub zone: String,
    pub pool: String,
    /// Empty if the disk works.
    pub error: String,
    pub is_out: bool,
    /// An operator has declared the disk permanently lost.
    pub is_lost: bool,
    pub is_full: bool,
    /// The disk is low on space, and what is left is reserved for guest writes.
    pub is_low: bool,
    pub is_nearly_full: bool,
    /// If the disk is slower than its peers, a description of how.
    pub slow: Option<String>,
    /// Records that its scrubs found to differ from those of other replicas.
    pub different_records: u64,
    /// What the MDS has stored about the disk, which is available even while the disk is silent.
    pub record: DiskRow,
    pub is_flapping: bool,
    pub is_out_as_failing: bool,
    pub drain_obstacle: Option<DrainObstacle>,
    /// The disk still holds replicas, even if only retired ones.
    pub keeps_replicas: bool,
    pub file_system: ogee_proto::mds::FileSystemUse,
    pub damaged: BTreeSet<ReplicaId>,
    /// The replicas in its last heartbeat.
    pub replicas: BTreeMap<ReplicaId, ReplicaFacts>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaFacts {
    /// The replica has recently seen a leader with a majority.
    pub has_quorum: bool,
    /// If this replica is that leader, the replicas that respond to it.
    pub followers: Vec<ReplicaId>,
    /// The replica has applied everything that its leader had applied this long before the report.
    pub lag: Duration,
    /// In a copyset with two voters, how long this replica has been waiting for the other.
    pub stalled: Duration,
    /// The progress of copying this replica's data from another replica.
    pub copy: ogee_proto::mds::CopyProgress,
}

#[derive(Debug, Clone, Default)]
pub struct CopysetFacts {
    pub id: CopysetId,
    pub pool: String,
    /// The number of replicas that its pool wants.
    pub wanted: usize,
    pub members: Vec<ReplicaRow>,
    /// The members after the move in progress. The group may have switched to them already.
    pub next_members: Option<Vec<ReplicaRow>>,
    /// The chunkserver that was last reported as the leader; 0 if unknown.
    pub leader: ChunkserverId,
    /// It has had no leader yet, so it holds no data.
    pub is_new: bool,
    /// The copyset was created in the last few seconds, so its replicas may not all work yet. This
    /// affects only the list of problems, and no decision.
    pub is_starting: bool,
    /// The copyset has lost committed writes, and refuses clients until it has caught up with the
    /// metadata.
    pub is_being_salvaged: bool,
    pub failover: Option<FailoverRow>,
    /// The copyset's pool has one replica and no volumes, so nobody is affected when it stops. An
    /// empty pool with more replicas does count as used, because it is expected to be ready for
    /// volumes after a failure.
    pub is_unused: bool,
    /// The copyset's pool has one replica, and an admin has accepted that risk.
    pub is_risk_accepted: bool,
}

impl CopysetFacts {
    /// The member that continues alone, if the copyset has failed over.
    pub fn sole(&self) -> Option<&ReplicaRow> {
        let sole = self.failover?.sole?;
        self.members.iter().find(|member| member.replica == sole)
    }

    /// Whether the MDS would let either member continue without the other.
    pub fn can_fail_over(&self) -> bool {
        self.wanted == PAIR as usize && self.members.len() == self.wanted && self.failover.is_none()
    }

    fn is_stale(&self, member: &ReplicaRow) -> bool {
        self.sole().is_some_and(|sole| sole != member)
    }
}

#[derive(Debug, Clone, Default)]
pub struct MdsFacts {
    /// All nodes that are not removed.
    pub nodes: BTreeMap<u32, DaemonFacts>,
    /// The sets of voters that each need a majority. There are two during a change.
    pub quorums: Vec<BTreeSet<u32>>,
    /// The nodes that have the log, or nearly all of it.
    pub caught_up: BTreeSet<u32>,
    /// The file systems of the nodes that answer.
    pub disks: BTreeMap<u32, ogee_proto::mds::MdsDisk>,
}

impl MdsFacts {
    /// How many more voters may fail before no majority of voters can reach each other.
    pub fn may_fail(&self) -> usize {
        let is_cut = |from: &DaemonFacts, to: &DaemonFacts| {
            from.broken_links.iter().any(|link| link.addr == to.addr && to.outlives(link))
        };
        let spare = |voters: &BTreeSet<u32>| {
            let nodes = voters.iter().filter_map(|id| self.nodes.get(id));
            let mut linked: Vec<_> =
                nodes.filter(|node| node.presence != Presence::Silent).collect();
            // Repeatedly drop the node with the most broken links, until the rest can all reach
            // each other.
            loop {
                let cuts = |at: &usize| {
                    let node = linked[*at];
                    linked.iter().filter(|other| is_cut(node, other) || is_cut(other, node)).count()
                };
                match (0..linked.len()).max_by_key(cuts).filter(|worst| cuts(worst) > 0) {
                    Some(worst) => linked.remove(worst),
                    None => return linked.len().saturating_sub(voters.len() / 2 + 1),
                };
            }
        };
        self.quorums.iter().map(spare).min().unwrap_or(0)
    }
}

#[derive(Debug, Clone, Default)]
pub struct ClientFacts {
    pub description: String,
    pub presence: Presence,
    /// The client has missed no report within [`OBSERVATION`], so its reports about links are
    /// current.
    pub is_steady: bool,
    /// The volumes that it has attached for writing.
    pub volumes: Vec<u64>,
    pub waiting: Vec<WaitingIo>,
    /// The volumes whose guest it refuses to serve.
    pub refused: Vec<u64>,
    pub broken_links: Vec<BrokenLink>,
    pub lossy_links: Vec<LossyLink>,
    /// The addresses in [`HealthFacts::to_probe`] that respond to this client.
    pub reached: Vec<String>,
}

impl ClientFacts {
    /// The client's problems, as phrases that complete a sentence which begins with "hosts".
    fn claims(&self) -> impl Iterator<Item = &'static str> {
        let all = [
            (!self.waiting.is_empty(), "say that IO waits"),
            (!self.broken_links.is_empty(), "say that links are broken"),
            (!self.lossy_links.is_empty(), "say that links lose packets"),
            (!self.refused.is_empty(), "refuse a guest"),
            (self.presence == Presence::Silent, "do not report"),
        ];
        all.into_iter().filter_map(|(is_so, claim)| is_so.then_some(claim))
    }

    /// The volumes that the client has attached for writing, if it has any problem.
    pub fn troubled_volumes(&self) -> impl Iterator<Item = u64> {
        self.claims().take(1).flat_map(|_| self.volumes.iter().copied())
    }
}

/// What is wrong with the mirrors of one peer. The lists name volumes.
#[derive(Debug, Clone, Default)]
pub struct MirrorFacts {
    pub peer: String,
    pub late: Vec<String>,
    /// Why one of the late mirrors is late.
    pub cause: Option<String>,
    pub conflicts: Vec<String>,
    /// Volumes whose content differs between the sites, according to a verification.
    pub differing: Vec<String>,
    /// Volumes that have no mirror, although other disks of their VMs have one.
    pub unmirrored: Vec<String>,
}

/// The health of policies. Empty in a cluster without any.
#[derive(Debug, Clone, Default)]
pub struct BackupFacts {
    /// The names of the policies that fail or are late.
    pub failing_policies: Vec<String>,
    /// Why one of those policies is failing or late. Tenants' own policies are not considered.
    pub cause: Option<String>,
    /// The paths of the volumes that have no policy, or only paused ones.
    pub uncovered_volumes: Vec<String>,
}

/// Everything that the MDS leader knows about the cluster's health at one moment.
#[derive(Debug, Clone, Default)]
pub struct HealthFacts {
    pub disks: BTreeMap<ChunkserverId, DiskFacts>,
    pub drives: crate::drives::SharedDrives,
    pub copysets: Vec<CopysetFacts>,
    pub pools_without_copysets: Vec<String>,
    pub mds: MdsFacts,
    pub clients: Vec<ClientFacts>,
    /// The clients with a tenant's certificate, by tenant. They are untrusted, so their reports are
    /// shown but do not affect any decision.
    pub tenant_clients: BTreeMap<String, Vec<ClientFacts>>,
    /// Volumes with chunks in a copyset that has no replica left.
    pub volumes_with_losses: Vec<u64>,
    /// The paths of `volumes_with_losses`, and of the volumes with waiting IO or a silent client.
    pub paths: BTreeMap<u64, String>,
    /// A chunkserver that has seen newer metadata.
    pub outdated_by: Option<ChunkserverId>,
    pub orphans: usize,
    pub unreadable: UnreadableData,
    /// The reports of the snapclone instances that have failing jobs or have found damaged backups.
    pub service_reports: Vec<JobsReport>,
    pub backups: Arc<BackupFacts>,
    pub mirrors: Arc<Vec<MirrorFacts>>,
    /// The problems of NVMe exports and gateways.
    pub nvme: Vec<Problem>,
    /// The problems of VMs that are restarted automatically.
    pub vms: Vec<Problem>,
    /// The problems of notification targets.
    pub failing_targets: Vec<Problem>,
    /// Running principals whose certificate renewal is long overdue, with the time until expiry.
    pub certificates_overdue: Vec<(String, Duration)>,
    /// During an upgrade: how many daemons still run the old version.
    pub daemons_to_upgrade: Option<usize>,
    /// The hosts in maintenance, and the time that they have left.
    pub maintenance: BTreeMap<String, Duration>,
    /// The hosts in maintenance that are waiting for a cluster shutdown, or have not started since.
    pub shutting_down: BTreeSet<String>,
}

impl HealthFacts {
    /// How many chunkservers and clients a new leader still waits for.
    pub fn awaited(&self) -> usize {
        let in_use = self.disks.values().filter(|disk| !disk.is_out);
        let all = in_use.map(|disk| disk.daemon.presence);
        let all = all.chain(self.clients.iter().map(|client| client.presence));
        all.filter(|presence| *presence == Presence::Awaited).count()
    }
}
