//! Plans a salvage from the metadata: which copysets may lose writes when chunkservers are lost,
//! which volumes are affected, and which layer tasks each survivor must repeat. See
//! `docs/internals/salvage.md`.

use super::survivor::{self, CopysetFate, ReplicaState};
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, ReplicaId, SegmentIndex, VolumeId};
use ogee_common::limits::CHUNKS_PER_SEGMENT;
use ogee_mds_machine::Step;
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::layers::filled;
use ogee_mds_machine::layers::rows::{
    FilledRow, FlattenRow, FormerAncestryRow, LayerRow, TaskTodoRow,
};
use ogee_mds_machine::placement::rows::{
    CopysetRow, FailoverRow, LostChunkserverRow, LostCopysetRow, ReplicaRow, SalvageRow, Survivor,
};
use ogee_mds_machine::placement::salvage::DeadCopyset;
use ogee_mds_machine::snapshots::rows::{LayerSnapshotRow, SnapshotNameRow, SnapshotRow};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::namespace;
use ogee_mds_machine::volumes::rows::{DeletedVolumeRow, VolumeRow};
use ogee_mds_machine::{layers, placement};
use ogee_proto::data::{NOBODY_READS, SEALED_PERMANENTLY};
use ogee_proto::mds::{self, layer_task::Kind};
use std::collections::{BTreeSet, HashMap};

const PAGE_VOLUMES: usize = 1024;
/// Layers in one reply. This is small because a layer can have a task for each of its snapshots,
/// and the reply must fit into one message.
const PAGE_LAYERS: usize = 32;

/// The consequences of declaring some chunkservers lost.
#[derive(Default)]
pub struct LossPlan {
    pub dead: Vec<DeadCopyset>,
    /// Living chunkservers that have an unusable replica of a copyset without a survivor.
    pub remains_on: BTreeSet<u32>,
    /// A chunkserver that is down and may have the best replica of this copyset.
    pub waits_for: Option<(ChunkserverId, CopysetId)>,
}

/// What the running chunkservers say about their replicas.
#[derive(Default)]
pub struct ReplicaReports {
    pub logs: HashMap<ChunkserverId, Vec<mds::ReplicaLog>>,
    pub failed: BTreeSet<ReplicaId>,
}

/// Decides the fate of each copyset with a replica on the `named` chunkservers.
pub fn plan_loss(
    tx: &Tx<'_>,
    named: &BTreeSet<ChunkserverId>,
    reports: &ReplicaReports,
) -> Step<LossPlan> {
    let mut left = BTreeSet::new();
    for (id, _) in tx.all::<ChunkserverRow>()? {
        if !named.contains(&id) && !tx.has::<LostChunkserverRow>(&id)? {
            left.insert(id);
        }
    }
    let is_dead =
        |r: &ReplicaRow| !left.contains(&r.chunkserver) || reports.failed.contains(&r.replica);
    let is_well = |s: &Survivor| !is_dead(&s.new) && !reports.failed.contains(&s.old);
    let log_of = |r: &ReplicaRow| {
        reports.logs.get(&r.chunkserver)?.iter().find(|log| log.replica == r.replica.0)
    };
    let mut plan = LossPlan::default();
    for (copyset, row) in tx.all::<CopysetRow>()? {
        let replicas = placement::replicas(tx, copyset)?;
        if !replicas.iter().any(|r| named.contains(&r.chunkserver)) {
            continue;
        }
        let chosen = tx.get::<SalvageRow>(&copyset)?.and_then(|row| row.survivor);
        let state = |r: &ReplicaRow| {
            // An already chosen survivor reports no log while it switches to its new replica id,
            // but it is not dead.
            let may_return = !reports.logs.contains_key(&r.chunkserver)
                || chosen.is_some_and(|s| s.new.replica == r.replica && is_well(&s));
            match log_of(r) {
                _ if is_dead(r) => ReplicaState::Dead,
                Some(log) => ReplicaState::Runs(log.clone()),
                None if may_return => ReplicaState::Absent(r.chunkserver),
                None => ReplicaState::Dead,
            }
        };
        let states: Vec<_> = replicas.iter().map(state).collect();
        let has_failed = chosen.is_some_and(|s| !is_well(&s));
        let survivor = match survivor::fate(&states, row.replicas.len(), has_failed) {
            CopysetFate::KeepsMajority => continue,
            CopysetFate::DependsOn(id) => {
                plan.waits_for = Some((id, copyset));
                break;
            }
            CopysetFate::Survivor(replica) => Some(replica),
            CopysetFate::Lost => {
                let remains =
                    replicas.iter().filter(|r| r.created && left.contains(&r.chunkserver));
                plan.remains_on.extend(remains.map(|r| r.chunkserver.0));
                None
            }
        };
        let member = row.replicas.iter().find(|r| Some(r.replica) == survivor);
        // After a failover, the stale replica's log still lists two voters. It would seem to be in
        // every majority, although it lacks the sole replica's writes.
        let may_be_stale = tx.get::<FailoverRow>(&copyset)?.is_some_and(|row| row.sole != survivor);
        let may_lose_writes =
            may_be_stale || !member.and_then(log_of).is_some_and(survivor::is_in_every_majority);
        let conf_epoch = row.conf_epoch;
        plan.dead.push(DeadCopyset { copyset, conf_epoch, survivor, may_lose_writes });
    }
    Ok(plan)
}

/// The orders for the salvages in progress among the copysets that a chunkserver hosts.
pub fn orders(tx: &Tx<'_>, hosted: &[(CopysetId, CopysetRow)]) -> Step<Vec<mds::Salvage>> {
    let mut orders = vec![];
    for (copyset, row) in tx.all::<SalvageRow>()? {
        if hosted.iter().any(|(own, _)| *own == copyset) {
            let (survivor, successor) = row.survivor.map_or((0, 0), |s| (s.old.0, s.new.replica.0));
            orders.push(mds::Salvage { copyset: copyset.0, task: row.task, survivor, successor });
        }
    }
    Ok(orders)
}

/// Returns one page of the volumes that lose data through `dead`, or that did so when these
/// chunkservers were declared lost earlier. The page starts after the volume `after`.
pub fn report(
    tx: &Tx<'_>,
    named: &BTreeSet<ChunkserverId>,
    dead: &[DeadCopyset],
    after: VolumeId,
) -> Step<mds::DeclareLostReply> {
    let hit = dead.iter().filter(|dead| dead.may_lose_writes);
    let mut all: BTreeSet<CopysetId> = hit.map(|dead| dead.copyset).collect();
    let mut last_volume = VolumeId(if all.is_empty() { 0 } else { u64::MAX });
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
                placement::bytes_in(tx, *layer, *size_bytes, copysets, u64::MAX)
                    .map(|n| n.max(most))
            })
        };
        let salvaged_bytes = if id <= last_volume { most_in(&salvaged)? } else { 0 };
        let lost_bytes = most_in(&lost)?;
        if salvaged_bytes + lost_bytes > 0 {
            let deleted = tx.get::<DeletedVolumeRow>(&id)?;
            reply.volumes.push(mds::VolumeLoss {
                in_trash: deleted.is_some(),
                path: deleted
                    .map_or_else(|| namespace::selector_of(tx, id, &volume), |row| Ok(row.path))?,
                attached_by: volume.attached.map(|a| a.description).unwrap_or_default(),
                salvaged_bytes,
                lost_bytes,
            });
        }
    }
    Ok(reply)
}

/// Returns one page of the layer tasks that bring a copyset from any earlier state up to date with
/// the metadata. The page starts after the layer `after`.
pub fn tasks(tx: &Tx<'_>, copyset: CopysetId, after: LayerId) -> Step<mds::SalvageTasks> {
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
            reply.filled.extend(filled(tx, copyset, *id, layer)?);
        }
    }
    Ok(reply)
}

/// Describes the data that a restore or import wrote to this layer and copyset, if the copyset may
/// have lost some of it.
fn filled(
    tx: &Tx<'_>,
    copyset: CopysetId,
    id: LayerId,
    layer: &LayerRow,
) -> Step<Option<mds::FilledLayer>> {
    let is_in_doubt = |row: &FilledRow| row.went_back && row.copysets.contains(&copyset);
    // A flattened layer gets its own `FilledRow` only when all copysets have finished. If this
    // copyset has finished already, use the nearest row in the ancestry.
    let row = match tx.get::<FlattenRow>(&id)? {
        Some(row) if !tx.has::<TaskTodoRow>(&(copyset, row.task))? => filled::nearest(tx, id)?,
        _ => tx.get(&id)?,
    };
    let Some(row) = row.filter(is_in_doubt) else { return Ok(None) };
    let mut chunks = vec![];
    for (index, segment) in layers::placement(tx, id, layer, SegmentIndex(0), u32::MAX)? {
        let all = (index.0 * CHUNKS_PER_SEGMENT..).zip(segment.copysets);
        chunks.extend(all.filter(|(_, home)| *home == copyset).map(|(chunk, _)| chunk));
    }
    let oldest = tx.scan::<LayerSnapshotRow>(&id, None, 1)?;
    Ok(Some(mds::FilledLayer {
        layer: id.0,
        origin: row.origin.0,
        size_bytes: row.size_bytes,
        needed: oldest.first().map_or(layer.seq, |((_, seq), _)| *seq).0,
        chunks,
    }))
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
        work.push(Kind::Seal(SEALED_PERMANENTLY.0));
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
