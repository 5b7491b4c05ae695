//! `ogee cluster declare-lost`, and the MDS's side of a salvage (`docs/internals/salvage.md`).
//!
//! Invariant: survivors are chosen only from heartbeats that arrived after the call began.

use super::{CallError, Core, Result, names};
use crate::machine::command::Command;
use crate::machine::row::{
    ChunkserverRow, CopysetRow, DeletedVolumeRow, FlattenRow, FormerAncestryRow, LayerRow,
    LayerSnapshotRow, LostChunkserverRow, LostCopysetRow, ReplicaRow, SalvageRow, SnapshotNameRow,
    SnapshotRow, Survivor, TaskTodoRow, VolumeRow,
};
use crate::machine::salvage::{self, DeadCopyset, SalvageCommand};
use crate::machine::tx::Tx;
use crate::machine::{Step, layers, namespace};
use crate::refusal::CommandRefusal;
use crate::survivor::{self, CopysetFate, ReplicaState};
use ogee_common::clock;
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, ReplicaId, VolumeId};
use ogee_common::limits::{HEARTBEAT_DOWN_AFTER, HEARTBEAT_INTERVAL};
use ogee_proto::data::{NOBODY_READS, SEALED_FOR_GOOD};
use ogee_proto::mds::{self, layer_task::Kind};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};

const PAGE_VOLUMES: usize = 1024;
/// A layer has up to one task for each of its snapshots, and a page must fit into a message.
const PAGE_LAYERS: usize = 32;

/// The logs in each chunkserver's last heartbeat.
pub(super) type ReportedLogs = Mutex<HashMap<ChunkserverId, Vec<mds::ReplicaLog>>>;

/// What the loss of some chunkservers means.
#[derive(Default)]
struct LossPlan {
    dead: Vec<DeadCopyset>,
    /// Living chunkservers that have an unusable replica of a copyset without a survivor.
    remains_on: BTreeSet<u32>,
}

impl Core {
    pub(crate) async fn declare_lost(
        &self,
        r: mds::DeclareLostRequest,
    ) -> Result<mds::DeclareLostReply> {
        names::require(!r.chunkservers.is_empty(), "chunkservers", "at least one")?;
        let named: BTreeSet<_> = r.chunkservers.iter().map(|id| ChunkserverId(*id)).collect();
        self.lead().await?;
        let running = self.running_chunkservers().await?;
        let mut is_news = false;
        for id in &named {
            if self.row::<LostChunkserverRow>(id)?.is_none() {
                self.row::<ChunkserverRow>(id)?.ok_or(CommandRefusal::NoSuchChunkserver(*id))?;
                is_news = true;
            }
            if running.contains(id) {
                return Err(CallError::NotLost(*id));
            }
        }
        let LossPlan { dead, remains_on } = self.plan_loss(&named, &running)?;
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

    fn plan_loss(
        &self,
        named: &BTreeSet<ChunkserverId>,
        running: &BTreeSet<ChunkserverId>,
    ) -> Result<LossPlan> {
        let earlier = self.lost_chunkservers()?;
        let is_lost = |id: ChunkserverId| named.contains(&id) || earlier.contains(&id.0);
        let failed = self.failed_replicas()?;
        let state = |r: &ReplicaRow| {
            if is_lost(r.chunkserver) || failed.contains(&r.replica) {
                return ReplicaState::Dead;
            }
            if !running.contains(&r.chunkserver) || !self.live.is_up(r.chunkserver) {
                return ReplicaState::Absent(r.chunkserver);
            }
            let logs = self.logs.lock();
            let mut logs = logs.get(&r.chunkserver).into_iter().flatten();
            let log = logs.find(|log| log.replica == r.replica.0);
            log.cloned().map_or(ReplicaState::Dead, ReplicaState::Runs)
        };
        let is_well = |s: &Survivor| {
            !is_lost(s.new.chunkserver)
                && !failed.contains(&s.old)
                && !failed.contains(&s.new.replica)
        };
        let mut plan = LossPlan::default();
        for (copyset, _) in self.rows::<CopysetRow>()? {
            let (replicas, row, chosen) = self.read(|tx| {
                let chosen = tx.get::<SalvageRow>(&copyset)?.and_then(|row| row.survivor);
                Ok((salvage::replicas(tx, copyset)?, tx.expect::<CopysetRow>(&copyset)?, chosen))
            })?;
            // A survivor reports no log while it takes its new id.
            if chosen.as_ref().is_some_and(is_well)
                || !replicas.iter().any(|r| named.contains(&r.chunkserver))
            {
                continue;
            }
            let states: Vec<_> = replicas.iter().map(state).collect();
            let survivor = match survivor::fate(&states, row.replicas.len(), chosen.is_some()) {
                CopysetFate::KeepsMajority => continue,
                CopysetFate::DependsOn(id) => return Err(CallError::SurvivorDown(id, copyset)),
                CopysetFate::Survivor(replica) => Some(replica),
                CopysetFate::Lost => {
                    let left = replicas.iter().filter(|r| r.created && !is_lost(r.chunkserver));
                    plan.remains_on.extend(left.map(|r| r.chunkserver.0));
                    None
                }
            };
            plan.dead.push(DeadCopyset { copyset, conf_epoch: row.conf_epoch, survivor });
        }
        Ok(plan)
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

    /// Takes the logs and finished salvages from a heartbeat. Removes the former replicas of the
    /// other salvages from it: they get no orders, and are no orphans.
    pub(super) async fn take_salvage_reports(&self, r: &mut mds::HeartbeatRequest) -> Result<()> {
        self.logs.lock().insert(ChunkserverId(r.chunkserver), std::mem::take(&mut r.logs));
        for (copyset, SalvageRow { task, former, .. }) in self.rows::<SalvageRow>()? {
            let counts = |replica: u64| former.iter().all(|old| old.replica.0 != replica);
            r.copysets.retain(|report| counts(report.replica));
            r.held.retain(|held| counts(held.replica));
            if r.done.contains(&mds::TaskDone { task, copyset: copyset.0 }) {
                self.propose(Command::Salvage(SalvageCommand::Finish { copyset, task })).await?;
            }
        }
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

/// The salvages among a chunkserver's copysets.
pub(super) fn orders(tx: &Tx<'_>, hosted: &[(CopysetId, CopysetRow)]) -> Step<Vec<mds::Salvage>> {
    let mut orders = vec![];
    for (copyset, row) in tx.all::<SalvageRow>()? {
        if hosted.iter().any(|(own, _)| *own == copyset) {
            let (survivor, successor) = row.survivor.map_or((0, 0), |s| (s.old.0, s.new.replica.0));
            orders.push(mds::Salvage { copyset: copyset.0, task: row.task, survivor, successor });
        }
    }
    Ok(orders)
}

/// One page of the volumes that `dead` hits, and that earlier calls for these chunkservers hit.
pub(crate) fn report(
    tx: &Tx<'_>,
    named: &BTreeSet<ChunkserverId>,
    dead: &[DeadCopyset],
    after: VolumeId,
) -> Step<mds::DeclareLostReply> {
    let mut last_volume = VolumeId(if dead.is_empty() { 0 } else { u64::MAX });
    let mut all: BTreeSet<CopysetId> = dead.iter().map(|dead| dead.copyset).collect();
    for id in named {
        let row = tx.get::<LostChunkserverRow>(id)?.unwrap_or_default();
        last_volume = last_volume.max(row.last_volume);
        all.extend(row.copysets);
    }
    let mut gone: BTreeSet<_> = tx.all::<LostCopysetRow>()?.into_iter().map(|(id, _)| id).collect();
    gone.extend(dead.iter().filter(|dead| dead.survivor.is_none()).map(|dead| dead.copyset));
    let (lost, salvaged): (BTreeSet<CopysetId>, _) =
        all.into_iter().partition(|id| gone.contains(id));
    let page = tx.scan::<VolumeRow>(&(), Some(&after), PAGE_VOLUMES)?;
    let mut reply = mds::DeclareLostReply {
        salvaged: salvaged.iter().map(|id| id.0).collect(),
        lost: lost.iter().map(|id| id.0).collect(),
        next_after_volume: page.get(PAGE_VOLUMES - 1).map_or(0, |(id, _)| id.0),
        ..Default::default()
    };
    for (id, volume) in page {
        let mut contents = BTreeSet::from([(volume.layer, volume.size_bytes)]);
        for (_, SnapshotNameRow(snapshot)) in tx.under::<SnapshotNameRow>(&id)? {
            let snapshot: SnapshotRow = tx.expect(&snapshot)?;
            contents.insert((snapshot.layer, snapshot.size_bytes));
        }
        let most_in = |copysets: &BTreeSet<CopysetId>| {
            contents.iter().try_fold(0_u64, |most, (layer, size_bytes)| {
                salvage::bytes_in(tx, *layer, *size_bytes, copysets, u64::MAX).map(|n| n.max(most))
            })
        };
        let salvaged_bytes = if id <= last_volume { most_in(&salvaged)? } else { 0 };
        let lost_bytes = most_in(&lost)?;
        if salvaged_bytes + lost_bytes > 0 {
            let deleted = tx.get::<DeletedVolumeRow>(&id)?;
            reply.volumes.push(mds::VolumeLoss {
                in_trash: deleted.is_some(),
                path: deleted
                    .map_or_else(|| namespace::path_of(tx, &volume), |row| Ok(row.path))?,
                attached_by: volume.attached.map(|a| a.description).unwrap_or_default(),
                salvaged_bytes,
                lost_bytes,
            });
        }
    }
    Ok(reply)
}

/// One page of the work that brings a copyset from any earlier state to that of the metadata.
pub(crate) fn tasks(tx: &Tx<'_>, copyset: CopysetId, after: LayerId) -> Step<mds::SalvageTasks> {
    let page = tx.scan::<LayerRow>(&(), Some(&after), PAGE_LAYERS)?;
    let next_after_layer = page.get(PAGE_LAYERS - 1).map_or(0, |(id, _)| id.0);
    let mut reply = mds::SalvageTasks { next_after_layer, ..Default::default() };
    let mut from = LayerId(after.0.saturating_add(1));
    while let Some(span) = layers::deleted(tx, from, 1)?.pop()
        && (next_after_layer == 0 || span.start().0 < next_after_layer)
    {
        reply.deleted.push(mds::LayerSpan { first: span.start().0, last: span.end().0 });
        from = LayerId(span.end().0 + 1);
    }
    for (id, layer) in &page {
        if layer.dropping {
            reply.deleted.push(mds::LayerSpan { first: id.0, last: id.0 });
        } else if layers::copysets(tx, *id, layer)?.contains(&copyset) {
            let task =
                |kind| mds::LayerTask { layer: id.0, kind: Some(kind), ..Default::default() };
            reply.tasks.extend(work_on(tx, copyset, *id, layer)?.into_iter().map(task));
        }
    }
    Ok(reply)
}

fn work_on(tx: &Tx<'_>, copyset: CopysetId, id: LayerId, layer: &LayerRow) -> Step<Vec<Kind>> {
    let ancestry = layers::ancestry(tx, layer)?;
    let snapshots = tx.under::<LayerSnapshotRow>(&id)?;
    let mut needed: Vec<u64> = snapshots.iter().map(|((_, seq), _)| seq.0).collect();
    let mut work = vec![];
    if layer.head {
        let volume: VolumeRow = tx.expect(&layer.volume)?;
        let epoch = volume.attached.map_or(volume.epoch, |attached| attached.epoch);
        work.push(Kind::Fence(epoch.0));
        work.extend((layer.min_seq.0 > 0).then_some(Kind::Seal(layer.min_seq.0)));
        needed.push(layer.seq.0);
    } else {
        work.push(Kind::Seal(SEALED_FOR_GOOD.0));
        needed.extend((!snapshots.is_empty()).then_some(NOBODY_READS.0));
    }
    let flattened = match tx.get::<FlattenRow>(&id)? {
        Some(row) => (!tx.has::<TaskTodoRow>(&(copyset, row.task))?).then_some(ancestry),
        None => tx.get::<FormerAncestryRow>(&id)?.map(|row| row.0),
    };
    if let (Some(chain), Some(&needed)) = (flattened, needed.first()) {
        let chain = chain.iter().map(|p| mds::Ancestor { layer: p.layer.0, seq: p.seq.0 });
        work.push(Kind::Flatten(mds::Flatten { needed, chain: chain.collect() }));
    }
    let mut after = 0;
    for next in needed {
        let seq = layer.seq.0.min(next - 1);
        if seq > after {
            work.push(Kind::DropVersion(mds::DropVersion { after, seq, next }));
        }
        after = next;
    }
    Ok(work)
}
