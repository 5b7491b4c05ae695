//! An operator's work on storage hosts: maintenance, drains, metrics, and the removal of disks.

use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::Core;
use crate::health::status::ClusterHealth;
use crate::memory::liveness::Liveness;
use ogee_common::clock;
use ogee_common::id::ChunkserverId;
use ogee_common::limits::{HEARTBEAT_DOWN_AFTER, HEARTBEAT_INTERVAL};
use ogee_mds_machine::chunkservers::maintenance::MaintenanceCommand;
use ogee_mds_machine::chunkservers::rows::{ChunkserverRow, MaintenanceRow};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement::rows::{OutReason, OutRow};
use ogee_mds_machine::placement::{moves, topology};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::Counter;
use ogee_mds_planners::health::{HealthFacts, verdict};
use ogee_metrics::usual_address;
use ogee_proto::mds::{self, StorageHost};
use std::sync::Arc;

/// The longest maintenance. A host that is away for more than a week should be drained instead.
const MAINTENANCE_SECONDS_MAX: u32 = 7 * 86_400;

fn maintenance_seconds(asked: u64) -> Result<u32> {
    let seconds = u32::try_from(asked).unwrap_or(u32::MAX);
    let is_valid = (1..=MAINTENANCE_SECONDS_MAX).contains(&seconds);
    names::require(is_valid, "duration", "1 second to 7 days")?;
    Ok(seconds)
}

pub(crate) struct Hosts {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) health: Arc<ClusterHealth>,
}

impl Hosts {
    fn describe(&self, facts: &HealthFacts, name: &str) -> StorageHost {
        let host = facts.storage_host(name);
        StorageHost { leads_mds: host.mds_nodes.contains(&self.core.nodes.own.number), ..host }
    }

    async fn find(&self, name: &str) -> Result<StorageHost> {
        let name = names::name("host", name)?;
        self.core.lead().await?;
        let facts = self.health.health_facts()?;
        if !facts.host_names().contains(&name) {
            return Err(CallError::NoSuchHost(name));
        }
        Ok(self.describe(&facts, &name))
    }

    pub(crate) async fn list_hosts(&self) -> Result<mds::HostList> {
        self.core.lead_even_if_outdated().await?;
        let facts = self.health.health_facts()?;
        let hosts = facts.host_names().into_iter().map(|name| self.describe(&facts, name));
        Ok(mds::HostList { hosts: hosts.collect() })
    }

    pub(crate) async fn begin_maintenance(
        &self,
        r: mds::BeginMaintenanceRequest,
    ) -> Result<StorageHost> {
        let seconds = maintenance_seconds(r.seconds)?;
        let found = self.find(&r.host).await?;
        let known: Vec<String> =
            self.core.rows::<MaintenanceRow>()?.into_iter().map(|(host, _)| host).collect();
        if !known.contains(&r.host) {
            let hosts = vec![r.host.clone()];
            let stop = mds::CheckStopRequest { hosts, skip: r.skip, ..Default::default() };
            let reply = self.health.check_stop(stop).await?;
            if !reply.objections.is_empty() {
                return Err(CallError::NeedsHost { host: r.host, refusal: reply.refusal() });
            }
        }
        let begin = MaintenanceCommand::Begin { host: r.host, seconds, known };
        self.core.propose(Command::Maintenance(begin)).await?;
        Ok(StorageHost { maintenance_seconds_left: Some(r.seconds), ..found })
    }

    pub(crate) async fn begin_shutdown(
        &self,
        r: mds::BeginShutdownRequest,
    ) -> Result<mds::HostList> {
        let seconds = maintenance_seconds(r.seconds)?;
        self.core.lead().await?;
        let objections = self.health.health_facts()?.objections_to_shutdown();
        let reply = verdict(objections, &Vec::from_iter(r.skip()));
        if !reply.objections.is_empty() {
            return Err(CallError::NeedsHost {
                host: "the cluster".into(),
                refusal: reply.refusal(),
            });
        }
        self.core
            .propose(Command::Maintenance(MaintenanceCommand::BeginShutdown { seconds }))
            .await?;
        self.list_hosts().await
    }

    pub(crate) async fn end_maintenance(
        &self,
        r: mds::EndMaintenanceRequest,
    ) -> Result<StorageHost> {
        let found = self.find(&r.host).await?;
        self.core.propose(Command::Maintenance(MaintenanceCommand::End { host: r.host })).await?;
        Ok(StorageHost { maintenance_seconds_left: None, ..found })
    }

    /// Ends each maintenance whose time is over.
    pub(crate) async fn expire_maintenance(&self) -> Result<()> {
        let rows = self.core.rows::<MaintenanceRow>()?;
        if rows.iter().any(|(_, row)| row.until_unix_ms <= clock::unix_ms()) {
            self.core.propose(Command::Maintenance(MaintenanceCommand::Expire)).await?;
        }
        Ok(())
    }

    pub(crate) async fn set_metrics(
        &self,
        r: mds::SetMetricsRequest,
    ) -> Result<mds::MetricsTargets> {
        self.core.propose(Command::SetMetrics { on: r.on }).await?;
        let nodes = if r.on { self.core.nodes.addrs() } else { vec![] };
        let addrs = nodes.iter().filter_map(|node| usual_address(node.parse().ok()?));
        Ok(mds::MetricsTargets {
            urls: addrs.map(|addr| format!("http://{addr}/targets")).collect(),
        })
    }

    pub(crate) async fn set_host_out(&self, r: mds::SetHostOutRequest) -> Result<StorageHost> {
        let reason = r.out.then_some(OutReason::Asked);
        for chunkserver in self.find(&r.host).await?.chunkservers.into_iter().map(ChunkserverId) {
            // Change only a disk that is in, silent or out on request. A disk that is out because
            // it is lost, failing or flapping must not return to service along with its host.
            let present = self.core.row::<OutRow>(&chunkserver)?.map(|row| row.reason);
            if matches!(present, None | Some(OutReason::Silent | OutReason::Asked)) {
                self.core.propose(Command::SetOut { chunkserver, reason }).await?;
            }
        }
        self.find(&r.host).await
    }

    pub(crate) async fn remove_chunkserver(
        &self,
        r: mds::RemoveChunkserverRequest,
    ) -> Result<mds::Empty> {
        let chunkserver = ChunkserverId(names::id("chunkserver", r.chunkserver)?);
        self.core.lead().await?;
        if self.core.read(|tx| moves::check_removal(tx, chunkserver))? {
            if self.runs(chunkserver).await
                && let Some(ChunkserverRow { host, .. }) = self.core.row(&chunkserver)?
            {
                return Err(CallError::RemovalOfRunning { host });
            }
            self.core.propose(Command::RemoveChunkserver { chunkserver }).await?;
        }
        Ok(mds::Empty {})
    }

    pub(crate) async fn check_erase(
        &self,
        r: mds::CheckEraseRequest,
    ) -> Result<mds::CheckEraseReply> {
        let id = ChunkserverId(names::id("chunkserver", r.chunkserver)?);
        // Outdated metadata lists the wrong replicas, so this needs a current leader.
        self.core.lead().await?;
        let hosted = self.core.read(|tx| {
            if u64::from(id.0) > tx.last_id(Counter::Chunkserver)? {
                return Err(CommandRefusal::NoSuchChunkserver(id).into());
            }
            Ok(topology::hosted(tx, id)?.len())
        })?;
        Ok(self.health.health_facts()?.check_erase(id, hosted))
    }

    /// Whether a chunkserver is running now. This waits for a new heartbeat, because a chunkserver
    /// still counts as up for several seconds after it has stopped.
    async fn runs(&self, id: ChunkserverId) -> bool {
        // Ignore the heartbeats of the next moments, because its last one may still be in flight.
        let moment = clock::now() + 2 * HEARTBEAT_INTERVAL;
        while !self.live.heard_after(id, moment) {
            if self.live.vitals(id).1 >= HEARTBEAT_DOWN_AFTER {
                return false;
            }
            tokio::time::sleep(HEARTBEAT_INTERVAL / 4).await;
        }
        true
    }
}
