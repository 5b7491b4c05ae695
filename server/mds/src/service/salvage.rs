//! `ogee cluster declare-lost`, and the MDS's side of a salvage (`docs/internals/salvage.md`).
//!
//! Invariant: survivors are chosen only from heartbeats that arrived after the call began.

use super::{CallError, Core, Result, names};
use ogee_common::clock;
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, ReplicaId, VolumeId};
use ogee_common::limits::{HEARTBEAT_DOWN_AFTER, HEARTBEAT_INTERVAL};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::{
    ChunkserverRow, FallbackRow, LostChunkserverRow, SalvageRow, VolumeRow,
};
use ogee_mds_machine::salvage::SalvageCommand;
use ogee_mds_planners::recovery::salvage::{LossPlan, ReplicaReports, plan_loss, report, tasks};
use ogee_mds_planners::recovery::survivor;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};

/// The logs in each chunkserver's last heartbeat.
pub(super) type ReportedLogs = Mutex<HashMap<ChunkserverId, Vec<mds::ReplicaLog>>>;

impl Core {
    pub(crate) async fn declare_lost(
        &self,
        r: mds::DeclareLostRequest,
    ) -> Result<mds::DeclareLostReply> {
        names::require(!r.chunkservers.is_empty(), "chunkservers", "at least one")?;
        let named: BTreeSet<_> = r.chunkservers.iter().map(|id| ChunkserverId(*id)).collect();
        self.lead().await?;
        let running = self.running_chunkservers().await?;
        let serving = survivor::serving(&self.health_facts()?);
        let mut is_news = false;
        for id in &named {
            if running.contains(id) {
                return Err(CallError::NotLost(*id));
            }
            if self.row::<LostChunkserverRow>(id)?.is_none() {
                self.row::<ChunkserverRow>(id)?.ok_or(CommandRefusal::NoSuchChunkserver(*id))?;
                if serving.contains(id) {
                    return Err(CallError::OnlyCutOff(*id));
                }
                is_news = true;
            }
        }
        let mut logs = self.logs.lock().clone();
        logs.retain(|id, _| running.contains(id) && self.live.is_up(*id));
        let reports = ReplicaReports { logs, failed: self.failed_replicas()? };
        let LossPlan { dead, remains_on, waits_for } =
            self.read(|tx| plan_loss(tx, &named, &reports))?;
        if let Some((id, copyset)) = waits_for {
            return Err(CallError::SurvivorDown(id, copyset));
        }
        let reply = self.read(|tx| report(tx, &named, &dead, VolumeId(r.after_volume)))?;
        if !r.dry_run && (is_news || !dead.is_empty()) {
            tracing::warn!(target: "controlpath", ?named, ?dead, "chunkservers are declared lost");
            let chunkservers = named.into_iter().collect();
            self.go_back(SalvageCommand::DeclareLost { chunkservers, dead }).await?;
        }
        Ok(mds::DeclareLostReply { remains_on: remains_on.into_iter().collect(), ..reply })
    }

    /// Waits until each chunkserver has either sent a new heartbeat or counts as down.
    async fn running_chunkservers(&self) -> Result<BTreeSet<ChunkserverId>> {
        let began = clock::now();
        let mut running = BTreeSet::new();
        for (id, _) in self.rows::<ChunkserverRow>()? {
            while self.live.vitals(id).1 < HEARTBEAT_DOWN_AFTER {
                if self.live.heard_after(id, began) {
                    running.insert(id);
                    break;
                }
                tokio::time::sleep(HEARTBEAT_INTERVAL / 10).await;
            }
        }
        // A deposed leader hears nobody.
        self.lead().await?;
        Ok(running)
    }

    /// Replicas that chunkservers report as damaged or missing.
    pub(super) fn failed_replicas(&self) -> Result<BTreeSet<ReplicaId>> {
        let up = self.rows::<ChunkserverRow>()?.into_iter().filter(|(id, _)| self.live.is_up(*id));
        Ok(up.filter_map(|(id, _)| self.live.vitals(id).0).flat_map(|v| v.failed).collect())
    }

    /// Proposes a command that ends attaches, and tells their clients. A client that misses this
    /// learns it from the fence.
    pub(super) async fn go_back(&self, command: SalvageCommand) -> Result<()> {
        let before = self.rows::<VolumeRow>()?;
        self.propose(Command::Salvage(command)).await?;
        for (id, row) in before {
            if let Some(attached) = row.attached
                && self.current(id).is_none()
            {
                self.clients.ended(id, attached.epoch);
            }
        }
        Ok(())
    }

    pub(super) fn lost_chunkservers(&self) -> Result<Vec<u32>> {
        Ok(self.rows::<LostChunkserverRow>()?.into_iter().map(|(id, _)| id.0).collect())
    }

    /// Takes the logs and finished salvages from a heartbeat. Removes former replicas and
    /// fallbacks from it: they get no orders, and are no orphans.
    pub(super) async fn take_salvage_reports(&self, r: &mut mds::HeartbeatRequest) -> Result<()> {
        self.logs.lock().insert(ChunkserverId(r.chunkserver), std::mem::take(&mut r.logs));
        let fallbacks = self.rows::<FallbackRow>()?;
        let mut kept: BTreeSet<_> = fallbacks.iter().map(|(_, row)| row.0.replica.0).collect();
        for (copyset, SalvageRow { task, former, .. }) in self.rows::<SalvageRow>()? {
            kept.extend(former.iter().map(|old| old.replica.0));
            if r.done.contains(&mds::TaskDone { task, copyset: copyset.0 }) {
                self.propose(Command::Salvage(SalvageCommand::Finish { copyset, task })).await?;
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
        self.lead().await?;
        self.read(|tx| tasks(tx, CopysetId(r.copyset), LayerId(r.after_layer)))
    }
}
