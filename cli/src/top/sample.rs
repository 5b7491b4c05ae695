//! Asks the MDS for the figures of `ogee top`, and adds them up for each view.

use crate::Result;
use crate::output::counted;
use crate::usage::{self, COLUMNS, UsageRow, host_of};
use clap::ValueEnum;
use ogee_cli_support::fail::ErrorContext;
use ogee_client::Cluster;
use ogee_common::clock::{self, Instant};
use ogee_common::name::id_text;
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use ogee_reports::status::ChunkserverView;
use ogee_reports::usage::{Usage, UsageView};
use ogee_sdk::{Client, ListOptions, VolumeInfo};
use std::collections::BTreeMap;
use std::time::Duration;

/// The list of all volumes is cached for this many times as long as fetching it took, so that `top`
/// stays cheap for the MDS of a large cluster. Loads are never cached.
const LIST_REST: u32 = 20;
const LIST_AGE_MAX: Duration = Duration::from_mins(2);
const PROBLEMS_SHOWN: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum View {
    Volumes,
    Tenants,
    Hosts,
    Disks,
}

impl View {
    pub(super) fn noun(self) -> &'static str {
        match self {
            Self::Volumes => "volume",
            Self::Tenants => "tenant",
            Self::Hosts => "host",
            Self::Disks => "disk",
        }
    }

    pub(super) fn titles(self) -> [&'static str; COLUMNS] {
        match self {
            Self::Volumes => usage::titles("VOLUME", "HOST"),
            Self::Tenants => usage::titles("TENANT", "VOLUMES"),
            Self::Hosts => usage::titles("HOST", "VOLUMES"),
            Self::Disks => usage::titles("DISK", "STATE"),
        }
    }
}

/// The cluster at one moment.
pub(super) struct Sample {
    pub taken: Instant,
    pub health: m::Severity,
    pub summary: String,
    /// The worst problems, and what the figures lack.
    pub notes: Vec<String>,
    /// By [`View`].
    pub rows: [Vec<UsageRow>; 4],
}

pub(super) struct Sampler {
    cluster: Cluster,
    volumes: BTreeMap<u64, VolumeInfo>,
    usage: Usage,
    next_list: Instant,
}

impl Sampler {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { cluster, volumes: BTreeMap::new(), usage: Usage::default(), next_list: clock::now() }
    }

    pub(super) async fn next(&mut self) -> Result<Sample> {
        let action = "ask for load and space";
        let mds = self.cluster.mds();
        let status = mds.cluster_status().await.context(action)?;
        let began = clock::now();
        if began >= self.next_list {
            let client = Client::from_engine(self.cluster.clone());
            let volumes = client.list_volumes(&ListOptions::new()).await?.volumes;
            self.volumes = volumes.into_iter().map(|volume| (volume.id, volume)).collect();
            self.usage = Usage::ask(mds).await.context(action)?;
            self.next_list = clock::now() + (began.elapsed() * LIST_REST).min(LIST_AGE_MAX);
        } else {
            self.usage.refresh_loads(mds).await.context(action)?;
        }
        let disks = mds.list_chunkservers().await.context(action)?.chunkservers;
        let problems = status.problems.iter().take(PROBLEMS_SHOWN).map(|it| it.text.clone());
        Ok(Sample {
            taken: clock::now(),
            health: status.health(),
            summary: self.summary(&status),
            notes: problems.chain(usage::gap(&self.usage)).collect(),
            rows: [
                self.volume_rows(),
                self.group_rows(|volume| &volume.tenant),
                self.group_rows(host_of),
                disks.into_iter().map(|disk| disk_row(&disk.into())).collect(),
            ],
        })
    }

    fn summary(&self, status: &m::ClusterStatusReply) -> String {
        let health = match status.health() {
            m::Severity::Served => "OK",
            m::Severity::Stalled => "STALLED",
            m::Severity::AtRisk | m::Severity::Unspecified => "AT RISK",
        };
        let busy: Vec<u64> = self.usage.loads.keys().copied().collect();
        let all = self.usage.of_all(&busy);
        format!(
            "{health}: {} of {} busy, {} IOPS, {}/s read, {}/s written, {} free",
            busy.len(),
            counted(self.volumes.len(), "volume"),
            all.iops(),
            ByteLen(all.read_bytes_per_second),
            ByteLen(all.write_bytes_per_second),
            ByteLen(status.available_bytes)
        )
    }

    fn volume_rows(&self) -> Vec<UsageRow> {
        // Also show volumes that have IO but are not in the cached list. They are newer than the
        // list, or are deleted and have a snapshot in use.
        let unlisted = self.usage.loads.keys().filter(|id| !self.volumes.contains_key(id));
        let unlisted = unlisted.map(|&id| UsageRow {
            name: id_text(id),
            usage: self.usage.of(id),
            ..UsageRow::default()
        });
        self.volumes.values().map(|v| UsageRow::volume(v, &self.usage)).chain(unlisted).collect()
    }

    fn group_rows(&self, group_of: fn(&VolumeInfo) -> &str) -> Vec<UsageRow> {
        let mut groups = BTreeMap::<&str, Vec<u64>>::new();
        for volume in self.volumes.values() {
            groups.entry(group_of(volume)).or_default().push(volume.id);
        }
        let row = |(name, ids): (&str, Vec<u64>)| UsageRow {
            name: if name.is_empty() { "(none)" } else { name }.to_owned(),
            usage: self.usage.of_all(&ids),
            size_bytes: ids
                .iter()
                .map(|id| self.volumes[id].size_bytes)
                .fold(0, u64::saturating_add),
            detail: ids.len().to_string(),
        };
        groups.into_iter().map(row).collect()
    }
}

fn disk_row(disk: &ChunkserverView) -> UsageRow {
    let server = &disk.server;
    let usage = UsageView {
        stored_bytes: server.free_bytes.map(|free| server.capacity_bytes.saturating_sub(free)),
        read_iops: disk.read_iops,
        write_iops: disk.write_iops,
        read_bytes_per_second: disk.read_bytes_per_second,
        write_bytes_per_second: disk.write_bytes_per_second,
        mean_micros: disk.flush_micros,
        ..UsageView::default()
    };
    let is_up = server.state() == m::ChunkserverState::Up;
    UsageRow {
        name: format!("{}:{} ({})", server.host, server.path(), server.id),
        usage: if is_up { usage } else { UsageView::default() },
        size_bytes: server.capacity_bytes,
        detail: server.state().to_string(),
    }
}
