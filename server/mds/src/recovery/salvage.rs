//! `ogee admin declare-lost`, and the MDS's side of a salvage (`docs/internals/salvage.md`).
//!
//! Invariant: survivors are chosen only from heartbeats that arrived after the call began, because
//! an older report may not show a replica's latest log entries.

use super::probe;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::Core;
use crate::health::status::ClusterHealth;
use crate::memory::client_registry::ClientRegistry;
use crate::memory::liveness::Liveness;
use crate::memory::reported_logs::ReportedLogs;
use crate::placement::view::Views;
use ogee_common::clock;
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, VolumeId};
use ogee_common::limits::{HEARTBEAT_DOWN_AFTER, HEARTBEAT_INTERVAL};
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement::rows::{FallbackRow, LostChunkserverRow, SalvageRow};
use ogee_mds_machine::placement::salvage::SalvageCommand;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_planners::recovery::salvage::{LossPlan, ReplicaReports, plan_loss, report, tasks};
use ogee_mds_planners::recovery::survivor;
use ogee_proto::mds;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Brings back copysets that have lost their majority.
pub(crate) struct Salvages {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) logs: Arc<ReportedLogs>,
    pub(crate) views: Arc<Views>,
    pub(crate) health: Arc<ClusterHealth>,
}

impl Salvages {
    pub(crate) async fn declare_lost(
        &self,
        r: mds::DeclareLostRequest,
    ) -> Result<mds::DeclareLostReply> {
        names::require(!r.chunkservers.is_empty(), "chunkservers", "at least one")?;
        let named: BTreeSet<_> = r.chunkservers.iter().map(|id| ChunkserverId(*id)).collect();
        self.core.lead().await?;
        let running = self.running_chunkservers().await?;
        let serving = survivor::serving(&self.health.health_facts()?);
        let mut is_news = false;
        for id in &named {
            if running.contains(id) {
                return Err(CallError::NotLost(*id));
            }
            if self.core.row::<LostChunkserverRow>(id)?.is_none() {
                self.core
                    .row::<ChunkserverRow>(id)?
                    .ok_or(CommandRefusal::NoSuchChunkserver(*id))?;
                if serving.contains(id) {
                    return Err(CallError::OnlyCutOff(*id));
                }
                is_news = true;
            }
        }
        if is_news {
            self.refuse_alive(&named, &running).await?;
        }
        let mut logs = self.logs.all();
        logs.retain(|id, _| running.contains(id) && self.live.is_up(*id));
        let reports = ReplicaReports { logs, failed: self.views.failed_replicas()? };
        let LossPlan { dead, remains_on, waits_for } =
            self.core.read(|tx| plan_loss(tx, &named, &reports))?;
        if let Some((id, copyset)) = waits_for {
            return Err(CallError::SurvivorDown(id, copyset));
        }
        let reply = self.core.read(|tx| report(tx, &named, &dead, VolumeId(r.after_volume)))?;
        if !r.dry_run && (is_news || !dead.is_empty()) {
            tracing::warn!(target: "controlpath", ?named, ?dead, "chunkservers are declared lost");
            let chunkservers = named.into_iter().collect();
            self.go_back(SalvageCommand::DeclareLost { chunkservers, dead }).await?;
        }
        Ok(mds::DeclareLostReply { remains_on: remains_on.into_iter().collect(), ..reply })
    }

    /// Fails if a chunkserver in `named` answers a probe although it sends no heartbeats to this
    /// MDS. Addresses of running chunkservers are not probed, because a replacement may have taken
    /// over the address of a lost one.
    async fn refuse_alive(
        &self,
        named: &BTreeSet<ChunkserverId>,
        running: &BTreeSet<ChunkserverId>,
    ) -> Result<()> {
        let rows = self.core.rows::<ChunkserverRow>()?;
        let addrs_of = |ids: &BTreeSet<ChunkserverId>| -> BTreeSet<String> {
            rows.iter().filter(|(id, _)| ids.contains(id)).map(|(_, r)| r.addr.clone()).collect()
        };
        let silent = addrs_of(named).difference(&addrs_of(running)).cloned().collect();
        probe::first_alive(silent).await.map_or(Ok(()), |addr| Err(CallError::StillRuns(addr)))
    }

    /// Waits until each chunkserver has either sent a new heartbeat or counts as down, and returns
    /// those that sent one.
    async fn running_chunkservers(&self) -> Result<BTreeSet<ChunkserverId>> {
        let began = clock::now();
        let mut running = BTreeSet::new();
        for (id, _) in self.core.rows::<ChunkserverRow>()? {
            while self.live.vitals(id).1 < HEARTBEAT_DOWN_AFTER {
                if self.live.heard_after(id, began) {
                    running.insert(id);
                    break;
                }
                tokio::time::sleep(HEARTBEAT_INTERVAL / 10).await;
            }
        }
        // Check the leadership again. A deposed leader receives no heartbeats, and would consider
        // every chunkserver down.
        self.core.lead().await?;
        Ok(running)
    }

    /// Proposes a salvage command, and notifies the clients whose attaches it has ended. A client
    /// that misses the notification finds out when the copysets' fence rejects its IO.
    pub(crate) async fn go_back(&self, command: SalvageCommand) -> Result<()> {
        let before = self.core.rows::<VolumeRow>()?;
        self.core.propose(Command::Salvage(command)).await?;
        for (id, row) in before {
            if let Some(attached) = row.attached
                && self.core.current(id).is_none()
            {
                self.clients.ended(id, attached.epoch);
            }
        }
        Ok(())
    }

    /// Processes the log reports and the finished salvages in a heartbeat. Then removes the former
    /// replicas of salvaged copysets and the fallbacks from the heartbeat, so that they receive no
    /// orders and are not treated as orphans.
    pub(crate) async fn take_salvage_reports(&self, r: &mut mds::HeartbeatRequest) -> Result<()> {
        self.logs.note(ChunkserverId(r.chunkserver), std::mem::take(&mut r.logs));
        let fallbacks = self.core.rows::<FallbackRow>()?;
        let mut kept: BTreeSet<_> = fallbacks.iter().map(|(_, row)| row.0.replica.0).collect();
        for (copyset, SalvageRow { task, former, .. }) in self.core.rows::<SalvageRow>()? {
            kept.extend(former.iter().map(|old| old.replica.0));
            if r.done.contains(&mds::TaskDone { task, copyset: copyset.0 }) {
                self.core
                    .propose(Command::Salvage(SalvageCommand::Finish { copyset, task }))
                    .await?;
            }
        }
        r.copysets.retain(|report| !kept.contains(&report.replica));
        r.held.retain(|held| !kept.contains(&held.replica));
        Ok(())
    }

    pub(crate) async fn list_salvage_tasks(
        &self,
        r: mds::SalvageTasksRequest,
    ) -> Result<mds::SalvageTasks> {
        self.core.lead().await?;
        self.core.read(|tx| tasks(tx, CopysetId(r.copyset), LayerId(r.after_layer)))
    }
}
