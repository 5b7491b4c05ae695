//! Puts new metadata together from an older copy and what the chunkservers know. Pure: rows in,
//! rows out.
//!
//! A copy of the metadata is at most seconds old when a chunkserver had it, but it may also be
//! yesterday's. What changed since then has left traces on the chunkservers: members of the
//! copysets, layers with their fences and seqs, and the chunks that have data. [`reconcile`]
//! corrects the copy by them and says what it could not put back.
//!
//! Invariants, whatever is missing:
//! - no number is given out again: every counter is raised far above what anybody has seen;
//! - no client that is attached now shares its epoch with a later one;
//! - a chunk with data is found where its data is, or the volume is named in [`Findings::unknown`];
//! - nothing is deleted: layers and replicas that the copy does not know are kept and named.

use crate::machine::recovery::skip;
use crate::machine::row::{
    AttachRow, ChunkserverRow, ChunkserverUuidRow, CopysetRow, Counter, DeletedSnapshotRow,
    DeletedVolumeRow, HostedRow, LayerRow, LayerSnapshotRow, MoveRow, PoolNameRow, PoolRow,
    ReplicaRow, RetiredRow, SegmentRow, SnapshotNameRow, SnapshotRow, SnapshotState, VolumeRow,
};
use crate::machine::row::{Hold, TaskEffect, TaskKind};
use crate::machine::tx::Tx;
use crate::machine::{Step, clones, layers, namespace, snapshots, tasks, trash};
use ogee_common::geometry::segment_of;
use ogee_common::id::{
    AttachEpoch, ChunkIndex, ChunkserverId, CopysetId, LayerId, PoolId, ReplicaId, SegmentIndex,
    VolumeId, VolumeSeq, VolumeSnapshotId,
};
use ogee_common::limits::CHUNKS_PER_SEGMENT;
use std::collections::{BTreeMap, BTreeSet};

/// Ids of 64 bits that are skipped, because somebody may have seen numbers that nobody reports.
const IDS_SKIPPED: u64 = 1 << 20;
/// Ids of 32 bits that are skipped: people type them.
const SHORT_IDS_SKIPPED: u64 = 10;
/// Snapshots of one layer that are named anew; more were not made between two copies.
const LOST_SNAPSHOTS_MAX: u64 = 64;

/// Where a chunkserver is, from its registration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Host {
    pub(crate) id: ChunkserverId,
    pub(crate) uuid: [u8; 16],
    pub(crate) addr: String,
    pub(crate) pool: String,
    pub(crate) zone: String,
    pub(crate) host: String,
    pub(crate) capacity_bytes: u64,
}

/// A replica as its chunkserver has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Replica {
    pub(crate) copyset: CopysetId,
    pub(crate) replica: ReplicaId,
    /// Whether it leads, its term, and how far it has applied: the report of the highest counts.
    pub(crate) standing: (bool, u64, u64),
    /// The committed voters, with who hosts them.
    pub(crate) voters: BTreeMap<ReplicaId, ChunkserverId>,
}

/// A layer as one copyset has it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Layer {
    pub(crate) copyset: CopysetId,
    pub(crate) layer: LayerId,
    pub(crate) fence: AttachEpoch,
    pub(crate) min_seq: VolumeSeq,
    pub(crate) newest_seq: VolumeSeq,
    pub(crate) gone: bool,
    pub(crate) parent: Option<LayerId>,
    pub(crate) chunks: Vec<ChunkIndex>,
    /// First and last seq of each span that was merged away: their snapshots were deleted.
    pub(crate) merged: Vec<(VolumeSeq, VolumeSeq)>,
}

/// What one chunkserver knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) host: Host,
    pub(crate) replicas: Vec<Replica>,
    pub(crate) layers: Vec<Layer>,
}

/// What people are told.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// What differs from the copy.
    pub(crate) changes: Vec<String>,
    /// What is there and could not be put back.
    pub(crate) unknown: Vec<String>,
}

/// What all copysets together know of a layer.
#[derive(Debug, Default)]
struct Known {
    /// The highest epoch of an attach.
    fence: AttachEpoch,
    /// The lowest seq that may still be written.
    min_seq: VolumeSeq,
    newest_seq: VolumeSeq,
    gone: bool,
    /// A rollback has left it behind.
    left: bool,
    parent: Option<LayerId>,
    chunks: BTreeMap<ChunkIndex, CopysetId>,
    merged: Vec<(VolumeSeq, VolumeSeq)>,
}

impl Known {
    /// Whether the snapshot at a seq was deleted. One copyset is enough: the MDS had committed that
    /// before it told any.
    fn is_merged(&self, seq: VolumeSeq) -> bool {
        self.merged.iter().any(|(first, last)| (*first..=*last).contains(&seq))
    }
}

/// Corrects the rows of a copy by what chunkservers report.
///
/// # Errors
/// Those of the rows only: the copy is damaged.
pub(crate) fn reconcile(tx: &mut Tx<'_>, facts: &[Facts], now_unix_ms: u64) -> Step<Findings> {
    let mut found = Findings::default();
    for facts in facts {
        chunkserver(tx, &facts.host, now_unix_ms, &mut found)?;
    }
    copysets(tx, facts, &mut found)?;
    let known = known_layers(facts);
    // Volumes whose clients know placements that nobody else does: they must not go on by them.
    let mut ended = BTreeSet::new();
    for (id, known) in &known {
        match tx.get::<LayerRow>(id)? {
            Some(row) if !row.dropping => {
                let volume = row.volume;
                if layer(tx, *id, row, known, now_unix_ms, &mut found)? {
                    ended.insert(volume);
                }
            }
            Some(_) => {}
            None if known.gone || known.chunks.is_empty() => {}
            None => found.unknown.push(unknown_layer(tx, *id, known)?),
        }
    }
    deleted_snapshots(tx, &known, &mut found)?;
    heads_left_behind(tx, &known, &mut found)?;
    trash(tx, &known, now_unix_ms, &mut found)?;
    attaches(tx, &known, &ended, &mut found)?;
    let highest = known.keys().map(|id| id.0).max().unwrap_or(0);
    skip_numbers(tx, highest)?;
    Ok(found)
}

fn chunkserver(tx: &mut Tx<'_>, host: &Host, now_unix_ms: u64, found: &mut Findings) -> Step<()> {
    let known: Option<ChunkserverRow> = tx.get(&host.id)?;
    if known.as_ref().is_some_and(|row| row.uuid != host.uuid) {
        found.unknown.push(format!(
            "{} at {}: its number belongs to another disk; it must join as a new one",
            host.id, host.addr
        ));
        return Ok(());
    }
    if known.is_none() {
        found
            .changes
            .push(format!("{} at {}: it had joined after the copy was made", host.id, host.addr));
    }
    let row = ChunkserverRow {
        uuid: host.uuid,
        addr: host.addr.clone(),
        pool: host.pool.clone(),
        zone: host.zone.clone(),
        host: host.host.clone(),
        capacity_bytes: host.capacity_bytes,
        registered_unix_ms: known.map_or(now_unix_ms, |row| row.registered_unix_ms),
    };
    tx.put(&host.uuid, &ChunkserverUuidRow(host.id));
    tx.put(&host.id, &row);
    skip(tx, Counter::Chunkserver, host.id.0.into())
}

/// Makes the rows of copysets say what their groups have committed.
fn copysets(tx: &mut Tx<'_>, facts: &[Facts], found: &mut Findings) -> Step<()> {
    let mut best: BTreeMap<CopysetId, &Replica> = BTreeMap::new();
    let pools: BTreeMap<ChunkserverId, &str> =
        facts.iter().map(|f| (f.host.id, &f.host.pool[..])).collect();
    for replica in facts.iter().flat_map(|f| &f.replicas).filter(|r| !r.voters.is_empty()) {
        skip(tx, Counter::Replica, replica.replica.0)?;
        let known = best.entry(replica.copyset).or_insert(replica);
        if replica.standing > known.standing {
            *known = replica;
        }
    }
    for (id, report) in best {
        let (old, pool) = match tx.get::<CopysetRow>(&id)? {
            Some(row) => {
                let pool = row.pool;
                (Some(row), pool)
            }
            None => {
                let name = report
                    .voters
                    .values()
                    .find_map(|host| pools.get(host))
                    .copied()
                    .unwrap_or("default");
                (None, pool_of(tx, name, report.voters.len())?)
            }
        };
        members(tx, id, pool, old, &report.voters, found)?;
    }
    Ok(())
}

/// The pool with a name, made if the copy does not know it; it gets one copyset more.
fn pool_of(tx: &mut Tx<'_>, name: &str, replicas: usize) -> Step<PoolId> {
    let id = match tx.get::<PoolNameRow>(&name.to_owned())? {
        Some(PoolNameRow(id)) => id,
        None => PoolId(tx.next_id32(Counter::Pool)?),
    };
    let replicas = u32::try_from(replicas).unwrap_or(u32::MAX);
    let row =
        tx.get::<PoolRow>(&id)?.unwrap_or(PoolRow { name: name.to_owned(), replicas, copysets: 0 });
    tx.put(&name.to_owned(), &PoolNameRow(id));
    tx.put(&id, &PoolRow { copysets: row.copysets + 1, ..row });
    Ok(id)
}

fn members(
    tx: &mut Tx<'_>,
    id: CopysetId,
    pool: PoolId,
    old: Option<CopysetRow>,
    voters: &BTreeMap<ReplicaId, ChunkserverId>,
    found: &mut Findings,
) -> Step<()> {
    let is_new = old.is_none();
    let old = old.unwrap_or(CopysetRow { pool, conf_epoch: 0, replicas: vec![] });
    let before: BTreeSet<ReplicaId> = old.replicas.iter().map(|r| r.replica).collect();
    if before == voters.keys().copied().collect() {
        return Ok(());
    }
    found.changes.push(match is_new {
        true => format!("{id}: it was made after the copy"),
        false => format!("{id}: its replicas had moved after the copy was made"),
    });
    for gone in old.replicas.iter().filter(|r| !voters.contains_key(&r.replica)) {
        // The group has committed members without it: that is the proof that it was replaced.
        tx.put(&(id, gone.replica), &RetiredRow { chunkserver: gone.chunkserver });
        tx.delete::<HostedRow>(&(gone.chunkserver, id));
    }
    if let Some(moving) = tx.get::<MoveRow>(&id)? {
        if !voters.contains_key(&moving.added.replica) {
            tx.delete::<HostedRow>(&(moving.added.chunkserver, id));
        }
        tx.delete::<MoveRow>(&id);
    }
    let replica = |(replica, host): (&ReplicaId, &ChunkserverId)| ReplicaRow {
        replica: *replica,
        chunkserver: *host,
        created: true,
    };
    let replicas: Vec<ReplicaRow> = voters.iter().map(replica).collect();
    for replica in &replicas {
        tx.put(&(replica.chunkserver, id), &HostedRow);
        skip(tx, Counter::Replica, replica.replica.0)?;
    }
    tx.put(&id, &CopysetRow { pool, conf_epoch: old.conf_epoch + 1, replicas });
    skip(tx, Counter::Copyset, id.0.into())
}

fn known_layers(facts: &[Facts]) -> BTreeMap<LayerId, Known> {
    let mut layers: BTreeMap<LayerId, Known> = BTreeMap::new();
    for report in facts.iter().flat_map(|f| &f.layers) {
        let known = layers.entry(report.layer).or_default();
        // A head that a rollback left behind is fenced for good: that is no attach.
        if report.fence.0 != u64::MAX {
            known.fence = known.fence.max(report.fence);
        }
        known.min_seq = known.min_seq.max(report.min_seq);
        known.newest_seq = known.newest_seq.max(report.newest_seq);
        known.left |= report.fence.0 == u64::MAX;
        known.gone |= report.gone;
        known.parent = known.parent.or(report.parent);
        known.merged.extend(&report.merged);
        known.chunks.extend(report.chunks.iter().map(|chunk| (*chunk, report.copyset)));
    }
    layers
}

fn unknown_layer(tx: &Tx<'_>, id: LayerId, known: &Known) -> Step<String> {
    let parent = match known.parent {
        Some(parent) => match tx.get::<LayerRow>(&parent)? {
            Some(row) => format!(", on top of a snapshot of {}", path(tx, row.volume)?),
            None => format!(", on top of {parent}"),
        },
        None => String::new(),
    };
    Ok(format!(
        "{id}: {} chunks of a volume that was made after the copy{parent}; they are kept",
        known.chunks.len()
    ))
}

fn path(tx: &Tx<'_>, volume: VolumeId) -> Step<String> {
    match tx.get::<VolumeRow>(&volume)? {
        Some(row) => namespace::path_of(tx, row.directory, &row.name),
        None => Ok(volume.to_string()),
    }
}

/// Corrects a layer; whether segments of it had to be placed anew.
fn layer(
    tx: &mut Tx<'_>,
    id: LayerId,
    mut row: LayerRow,
    known: &Known,
    now_unix_ms: u64,
    found: &mut Findings,
) -> Step<bool> {
    let name = path(tx, row.volume)?;
    if known.gone && trash::has_volume(tx, row.volume)? {
        return Ok(false);
    }
    if known.gone {
        found.unknown.push(format!(
            "{name}: it was deleted or rolled back after the copy was made; reading what is gone fails: ogee volume rm {name}"
        ));
        return Ok(false);
    }
    let seq = known.min_seq.max(known.newest_seq);
    if row.head && seq > row.seq {
        let lost = lost_snapshots(tx, id, (&mut row, known), seq, now_unix_ms)?;
        found.changes.push(format!(
            "{name}: {} snapshots were made after the copy; their names are {}",
            lost.len(),
            lost.join(", ")
        ));
    }
    let placed = segments(tx, id, &mut row, known, &name, found)?;
    tx.put(&id, &row);
    Ok(placed)
}

/// Removes snapshots that were deleted after the copy was made: nothing can be read of them, and a
/// clone of one would hold zeros.
fn deleted_snapshots(
    tx: &mut Tx<'_>,
    known: &BTreeMap<LayerId, Known>,
    found: &mut Findings,
) -> Step<()> {
    for (id, known) in known.iter().filter(|(_, known)| !known.merged.is_empty()) {
        let (from, to) = ((*id, VolumeSeq(0)), (*id, VolumeSeq(u64::MAX)));
        for ((_, seq), LayerSnapshotRow(snapshot)) in
            tx.scan_range::<LayerSnapshotRow>(&from, &to, usize::MAX)?
        {
            if !known.is_merged(seq) {
                continue;
            }
            let row: SnapshotRow = tx.expect(&snapshot)?;
            let name = format!("{}@{}", path(tx, row.volume)?, row.name);
            if row.clones + row.rollbacks == 0 {
                // Only its rows: no copyset is told to delete anything by a copy that is not
                // complete.
                let layer = snapshots::forget(tx, snapshot, &row)?;
                tx.put(id, &layer);
                found.changes.push(format!("{name}: it was deleted after the copy was made"));
            } else {
                found.unknown.push(format!(
                    "{name}: it was deleted after the copy was made, and what stands on it as well"
                ));
            }
        }
    }
    Ok(())
}

/// A volume that was rolled back after the copy was made has another head, whose layer the copy
/// does not know. What the old one held behind its last snapshot may be freed by now. So the volume
/// stands on that snapshot.
fn heads_left_behind(
    tx: &mut Tx<'_>,
    known: &BTreeMap<LayerId, Known>,
    found: &mut Findings,
) -> Step<()> {
    for (id, _) in known.iter().filter(|(_, known)| known.left && !known.gone) {
        let Some(row) = tx.get::<LayerRow>(id)?.filter(|row| row.head && !row.dropping) else {
            continue;
        };
        let name = path(tx, row.volume)?;
        let snapshots = tx.scan::<LayerSnapshotRow>(id, None, usize::MAX)?;
        let newest = snapshots
            .last()
            .map(|(_, LayerSnapshotRow(snapshot))| tx.expect::<SnapshotRow>(snapshot))
            .transpose()?;
        let Some(snapshot) = newest.filter(|snapshot| snapshot.state == SnapshotState::Ready)
        else {
            found.unknown.push(format!("{name}: it was rolled back after the copy was made; what it held is not known: ogee volume rm {name}"));
            continue;
        };
        let mut volume: VolumeRow = tx.expect(&row.volume)?;
        volume.attached = None;
        let old = clones::stand_on(tx, (row.volume, volume), &snapshot)?;
        tx.put(&old, &LayerRow { head: false, ..tx.expect(&old)? });
        found.unknown.push(format!(
            "{name}: it was rolled back after the copy was made; it holds what its newest snapshot holds now ({}): \
             roll it back to the right one: ogee snapshot ls {name}",
            snapshot.name
        ));
    }
    Ok(())
}

/// What was in the trash when the copy was made may have been brought back and be in use: it must
/// not go because its time is over. A volume with a newer client was; everything else stays as long
/// as if it had been deleted now.
fn trash(
    tx: &mut Tx<'_>,
    known: &BTreeMap<LayerId, Known>,
    now_unix_ms: u64,
    found: &mut Findings,
) -> Step<()> {
    for (id, deleted) in tx.scan::<DeletedVolumeRow>(&(), None, usize::MAX)? {
        let volume: VolumeRow = tx.expect(&id)?;
        match known.get(&volume.layer) {
            // It was deleted for good after the copy was made.
            Some(head) if head.gone => {}
            Some(head) if head.fence > volume.epoch => {
                let taken = namespace::volume(tx, &deleted.path).is_ok();
                let path = if taken { format!("{}-{id}", deleted.path) } else { deleted.path };
                namespace::name_again(tx, id, volume, &path)?;
                tx.delete::<DeletedVolumeRow>(&id);
                found.changes.push(format!(
                    "{path}: it was brought back from the trash after the copy was made"
                ));
            }
            _ => {
                let until_unix_ms =
                    now_unix_ms + deleted.until_unix_ms.saturating_sub(deleted.deleted_unix_ms);
                tx.put(&id, &DeletedVolumeRow { until_unix_ms, ..deleted });
            }
        }
    }
    for (id, deleted) in tx.scan::<DeletedSnapshotRow>(&(), None, usize::MAX)? {
        let until_unix_ms =
            now_unix_ms + deleted.until_unix_ms.saturating_sub(deleted.deleted_unix_ms);
        tx.put(&id, &DeletedSnapshotRow { until_unix_ms, ..deleted });
    }
    Ok(())
}

/// Snapshots that the copy does not know get names of their own, so that what they hold is neither
/// lost nor merged away.
fn lost_snapshots(
    tx: &mut Tx<'_>,
    id: LayerId,
    (row, known): (&mut LayerRow, &Known),
    seq: VolumeSeq,
    now_unix_ms: u64,
) -> Step<Vec<String>> {
    let mut volume: VolumeRow = tx.expect(&row.volume)?;
    let first = row.seq.0.max(seq.0.saturating_sub(LOST_SNAPSHOTS_MAX));
    let mut names = vec![];
    for lost in (first..seq.0).filter(|lost| !known.is_merged(VolumeSeq(*lost))) {
        let snapshot = VolumeSnapshotId(tx.next_id(Counter::Snapshot)?);
        let name = format!("recovered-{}-{lost}", id.0);
        let seq = VolumeSeq(lost);
        tx.put(&(row.volume, name.clone()), &SnapshotNameRow(snapshot));
        tx.put(&(id, seq), &LayerSnapshotRow(snapshot));
        let found = SnapshotRow {
            volume: row.volume,
            name: name.clone(),
            layer: id,
            seq,
            size_bytes: volume.size_bytes,
            segments: row.segments + row.inherited,
            created_unix_ms: now_unix_ms,
            state: SnapshotState::Ready,
            hold: Hold::Bypassed,
            hidden: false,
            clones: 0,
            rollbacks: 0,
        };
        tx.put(&snapshot, &found);
        row.snapshots += 1;
        volume.snapshots += 1;
        names.push(name);
    }
    row.seq = seq;
    row.min_seq = row.min_seq.max(seq);
    tx.put(&row.volume, &volume);
    Ok(names)
}

/// Places segments that were placed after the copy was made, and checks all others.
fn segments(
    tx: &mut Tx<'_>,
    id: LayerId,
    row: &mut LayerRow,
    known: &Known,
    name: &str,
    found: &mut Findings,
) -> Step<bool> {
    let mut by_segment: BTreeMap<SegmentIndex, BTreeMap<usize, CopysetId>> = BTreeMap::new();
    for (chunk, copyset) in &known.chunks {
        let at = (chunk.0 % CHUNKS_PER_SEGMENT) as usize;
        by_segment.entry(segment_of(*chunk)).or_default().insert(at, *copyset);
    }
    let mut placed = 0;
    for (index, chunks) in by_segment {
        if let Some(known) = layers::placement(tx, id, row, index, 1)?.remove(&index) {
            if chunks.iter().any(|(at, copyset)| known.copysets.get(*at) != Some(copyset)) {
                found.unknown.push(format!(
                    "{name}: data of {index} lies in other copysets than the copy says"
                ));
            }
            continue;
        }
        let all: Vec<CopysetId> = tx
            .scan::<CopysetRow>(&(), None, usize::MAX)?
            .into_iter()
            .filter(|(_, c)| c.pool == row.pool)
            .map(|(id, _)| id)
            .collect();
        if all.is_empty() {
            found.unknown.push(format!("{name}: {index} lies in a pool without copysets"));
            continue;
        }
        let copyset = |at: usize| chunks.get(&at).copied().unwrap_or(all[at % all.len()]);
        let copysets: Vec<CopysetId> = (0..CHUNKS_PER_SEGMENT as usize).map(copyset).collect();
        let distinct: BTreeSet<CopysetId> = copysets.iter().copied().collect();
        let sealing = if row.min_seq.0 == 0 {
            None
        } else {
            tasks::create(
                tx,
                id,
                TaskKind::Seal(row.min_seq),
                TaskEffect::SegmentOpen(index),
                &distinct,
            )?
        };
        // Seq 0: whatever stands on the layer sees where its chunks lie.
        tx.put(&(id, index), &SegmentRow { copysets, seq: VolumeSeq(0), sealing });
        row.segments += 1;
        placed += 1;
    }
    if placed > 0 {
        found.changes.push(format!(
            "{name}: {placed} GiB were first written after the copy was made; a client that is attached now has to attach again"
        ));
    }
    Ok(placed > 0)
}

/// Guests that run keep their attach; whoever attaches next gets an epoch that nobody has seen.
fn attaches(
    tx: &mut Tx<'_>,
    known: &BTreeMap<LayerId, Known>,
    ended: &BTreeSet<VolumeId>,
    found: &mut Findings,
) -> Step<()> {
    for (id, mut row) in tx.scan::<VolumeRow>(&(), None, usize::MAX)? {
        let fence = known.get(&row.layer).map_or(AttachEpoch(0), |layer| layer.fence);
        if ended.contains(&id) {
            row.attached = None;
        } else if fence > row.epoch {
            // Who it was nobody knows; it proves itself by its epoch.
            let description =
                "a client that attached after the copy of the metadata was made".to_owned();
            row.attached = Some(AttachRow { epoch: fence, client: 0, description });
            found.changes.push(format!("{}: a newer client has it attached", path(tx, id)?));
        }
        row.epoch = AttachEpoch(row.epoch.max(fence).0 + IDS_SKIPPED);
        tx.put(&id, &row);
    }
    Ok(())
}

fn skip_numbers(tx: &mut Tx<'_>, highest_layer: u64) -> Step<()> {
    skip(tx, Counter::Layer, highest_layer)?;
    let long = [
        Counter::Directory,
        Counter::Volume,
        Counter::Layer,
        Counter::Snapshot,
        Counter::Task,
        Counter::Replica,
        Counter::SnapshotGroup,
        Counter::ServiceTask,
    ];
    let short = [Counter::Chunkserver, Counter::Pool, Counter::Copyset];
    for (counters, skipped) in [(&long[..], IDS_SKIPPED), (&short[..], SHORT_IDS_SKIPPED)] {
        for counter in counters {
            let last = tx.next_id(*counter)?;
            skip(tx, *counter, last + skipped)?;
        }
    }
    Ok(())
}
