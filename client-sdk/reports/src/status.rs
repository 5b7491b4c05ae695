//! The cluster's health, its MDS nodes and its chunkservers.

use crate::mirrors::MirrorSummaryView;
use crate::policies::ProtectionSummaryView;
use crate::remedies;
use crate::space::SpaceView;
use futures_util::future::BoxFuture;
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::clock::now;
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use ogee_proto::mds as m;
use serde::Serialize;
use std::time::Duration;
use utoipa::ToSchema;

/// Poll interval while a new MDS leader waits for chunkserver heartbeats.
const UNHEARD_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct StatusView {
    pub cluster: String,
    pub mds: Vec<MdsNodeView>,
    #[serde(flatten, with = "StatusCounts")]
    #[schema(value_type = StatusCounts)]
    pub counts: m::ClusterStatusReply,
    /// `served`, `at-risk` or `stalled`.
    #[schema(value_type = String)]
    pub health: m::Severity,
    /// The reasons for `health`, worst first.
    pub problems: Vec<ProblemView>,
    pub protection: ProtectionSummaryView,
    /// One for each peer.
    pub mirrors: Vec<MirrorSummaryView>,
    /// Disk usage; `None` until it has been counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub space: Option<SpaceView>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ProblemView {
    #[schema(value_type = String)]
    pub kind: m::ProblemKind,
    #[schema(value_type = String)]
    pub severity: m::Severity,
    /// A headline of a few words, which depends only on `kind`.
    pub title: &'static str,
    /// What has the problem, such as a chunkserver's id, a host or a pool. It may be empty.
    pub subject: String,
    /// What some guests notice, or may notice: `waiting`, `errors`, `slow`, `down` or `none`.
    pub guests: &'static str,
    /// The ids of the volumes that a client's problem affects.
    pub volume_ids: Vec<u64>,
    pub text: String,
    /// What to do about problems of this kind. Commands are in backticks.
    pub remedy: String,
    /// Where the guide says more: `page.md#anchor`.
    pub guide: String,
    /// The volumes and snapshots whose reads fail or wait because of it.
    pub unreadable: Vec<UnreadableView>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct UnreadableView {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    pub name: String,
    pub volume_id: u64,
    /// At least this much is unreadable.
    pub bytes: u64,
    /// The first ranges, in bytes.
    pub ranges: Vec<RangeView>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct RangeView {
    pub offset: u64,
    pub length: u64,
}

impl From<&m::Unreadable> for UnreadableView {
    fn from(hit: &m::Unreadable) -> Self {
        let ranges = hit.ranges.iter().map(|r| RangeView { offset: r.offset, length: r.length });
        Self {
            name: hit.name.clone(),
            volume_id: hit.volume,
            bytes: hit.bytes,
            ranges: ranges.collect(),
        }
    }
}

/// The fields of the reply that JSON shows unchanged.
#[derive(Serialize, ToSchema)]
#[serde(remote = "m::ClusterStatusReply")]
struct StatusCounts {
    mds_may_fail: u32,
    term: u64,
    applied: u64,
    volumes: u32,
    copysets: u32,
    copysets_with_leader: u32,
    chunkservers: u32,
    chunkservers_up: u32,
    tasks: u32,
    copysets_degraded: u32,
    moves: u32,
    moves_waiting: u32,
    chunkservers_full: u32,
    /// A chunkserver that has seen newer metadata than the MDS has; 0 if none.
    outdated_by: u32,
    /// Replicas on disks that the metadata does not know.
    orphans: u32,
    /// Copysets without a working majority. Their IO is stalled.
    copysets_stopped: u32,
    /// Copysets that stop if they lose one more replica.
    copysets_at_risk: u32,
    /// Replicas that do not catch up with their group.
    replicas_stuck: u32,
    /// An upgrade is not finalised.
    upgrading: bool,
    /// Daemons that run an older version than the MDS leader.
    daemons_older: u32,
    /// Life left of the certificate in use that expires first; null in a cluster without TLS.
    certificate_seconds_left: Option<u64>,
    /// What volumes can still write in all pools together, after replicas and reserves. Like the
    /// next three fields, it leaves out disks that are down, failed or marked out.
    available_bytes: u64,
    /// What volumes could store if the disks were empty.
    usable_capacity_bytes: u64,
    /// The size of the disks, before replication.
    raw_capacity_bytes: u64,
    /// The free space on them, before replication.
    raw_free_bytes: u64,
    /// What all volumes would take if they were full, replicas included.
    provisioned_bytes: u64,
    /// Chunkservers that report a data folder on dm-crypt.
    chunkservers_encrypted: u32,
}

impl StatusView {
    /// Queries the MDS. If its leader is new, waits until all expected reports have reached it or
    /// are overdue, so that healthy daemons are not shown as down.
    pub fn ask(mds: &MdsClient) -> BoxFuture<'_, Result<Self, MdsCallError>> {
        Box::pin(async move {
            let mut status = mds.cluster_status().await?;
            let asked = now();
            while status.reports_awaited > 0 && asked.elapsed() < 2 * HEARTBEAT_DOWN_AFTER {
                tokio::time::sleep(UNHEARD_PAUSE).await;
                status = mds.cluster_status().await?;
            }
            let space = SpaceView::ask(mds, "").await;
            let health = status.health();
            let view = |p: &m::Problem| ProblemView {
                kind: p.kind(),
                severity: p.severity(),
                title: remedies::title(p.kind()),
                subject: p.subject.clone(),
                guests: remedies::effect_on_guests(p.kind(), p.severity()),
                volume_ids: p.volumes.clone(),
                text: p.text.clone(),
                remedy: remedies::remedy(p.kind(), status.is_development),
                guide: remedies::guide(p.kind()),
                unreadable: p.unreadable.iter().map(Into::into).collect(),
            };
            let problems = status.problems.iter().map(view).collect();
            let mds = status.mds.iter().cloned().map(MdsNodeView::from).collect();
            Ok(Self {
                cluster: hex::encode(&status.cluster),
                mds,
                mirrors: status.mirrors.iter().map(Into::into).collect(),
                protection: status.protection.as_ref().map(Into::into).unwrap_or_default(),
                counts: status,
                health,
                problems,
                space,
            })
        })
    }
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct MdsNodeView {
    pub id: u32,
    pub addr: String,
    pub leader: bool,
    /// `leader`, `voter`, `learner`, `joining`, `older-copy` or `removed`.
    #[schema(value_type = String)]
    pub role: m::MdsRole,
    pub up: bool,
    pub silent_ms: u64,
    /// Replication lag in log entries.
    pub behind: u64,
    /// Its data folder lies on dm-crypt; null if it has not reported.
    pub encrypted: Option<bool>,
}

impl From<m::MdsPeer> for MdsNodeView {
    fn from(p: m::MdsPeer) -> Self {
        let role = p.role();
        let m::MdsPeer { id, addr, leader, up, silent_ms, behind, encrypted, .. } = p;
        Self { id, addr, leader, role, up, silent_ms, behind, encrypted }
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub struct ChunkserverView {
    #[serde(flatten, with = "ChunkserverFields")]
    #[schema(value_type = ChunkserverFields)]
    pub server: m::Chunkserver,
    /// The mount point of a disk of its own, otherwise its data folder. Like the next fields, it is
    /// empty if it is unknown, and for tenants.
    pub path: String,
    pub data_dir: String,
    pub mount_point: String,
    /// What is mounted there.
    pub device: String,
    pub file_system: String,
    /// Its systemd unit.
    pub unit: String,
    pub drives: Vec<DriveView>,
    /// Why it does not serve: `io-errors`, `hung`, `read-only`, `missing`, `damaged`, `full`,
    /// `refused`, `stopped` or `other`.
    pub fault: Option<&'static str>,
    /// What clients sent it in the last few seconds.
    pub read_iops: u64,
    pub write_iops: u64,
    pub read_bytes_per_second: u64,
    pub write_bytes_per_second: u64,
    pub flush_micros: u64,
}

/// A drive below a chunkserver. The last three fields come from smartctl.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct DriveView {
    pub device: String,
    pub model: String,
    pub serial: String,
    /// `passed` or `failed`.
    pub health: Option<&'static str>,
    /// How much of its rated writes it has used. May exceed 100.
    pub wear_percent: Option<u32>,
    /// NVMe's media errors, or reallocated and pending sectors.
    pub media_errors: Option<u64>,
}

impl From<m::Drive> for DriveView {
    fn from(m::Drive { device, model, serial, smart }: m::Drive) -> Self {
        let m::DriveHealth { passed, wear_percent, media_errors } = smart.unwrap_or_default();
        let health = passed.map(|passed| if passed { "passed" } else { "failed" });
        Self { device, model, serial, health, wear_percent, media_errors }
    }
}

/// The fields of a chunkserver that JSON shows unchanged.
#[derive(Serialize, ToSchema)]
#[serde(remote = "m::Chunkserver")]
struct ChunkserverFields {
    id: u32,
    addr: String,
    #[serde(getter = "m::Chunkserver::state")]
    #[schema(value_type = String)]
    state: m::ChunkserverState,
    pool: String,
    zone: String,
    host: String,
    /// Equal for the chunkservers of one host that share a drive, and otherwise empty or unique.
    drive: String,
    capacity_bytes: u64,
    /// Null if it has not reported to this MDS leader.
    free_bytes: Option<u64>,
    copysets: u32,
    leaders: u32,
    silent_ms: u64,
    /// A description of the disk's most serious known problem.
    disk_error: String,
    /// Pages that have lately had read errors or wrong checksums.
    bad_pages: u64,
    /// Why the chunkserver is marked out: `silent`, `asked`, `lost`, `failing` or `flapping`. Empty
    /// if it is not out.
    #[serde(getter = "out_word")]
    out: String,
    /// The disk accepts no new data.
    full: bool,
    /// How it is slower than its peers; empty if it is not.
    slow: String,
    /// Its data folder lies on dm-crypt; null if it has not reported.
    encrypted: Option<bool>,
}

fn out_word(server: &m::Chunkserver) -> String {
    if server.out.is_some() { server.out().to_string() } else { String::new() }
}

impl From<m::Chunkserver> for ChunkserverView {
    fn from(server: m::Chunkserver) -> Self {
        let load = server.load.clone().unwrap_or_default();
        let m::DiskLocation { data_dir, mount_point, device, file_system, unit, drives } =
            server.location.clone().unwrap_or_default();
        Self {
            path: server.path().to_owned(),
            data_dir,
            mount_point,
            device,
            file_system,
            unit,
            drives: drives.into_iter().map(DriveView::from).collect(),
            fault: server.fault.map(|_| server.fault().as_str()),
            server,
            read_iops: load.per_second(load.reads),
            write_iops: load.per_second(load.writes),
            read_bytes_per_second: load.per_second(load.read_bytes),
            write_bytes_per_second: load.per_second(load.write_bytes),
            flush_micros: load.flush_micros / load.flushes.max(1),
        }
    }
}
