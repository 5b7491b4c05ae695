//! Rebuilds the metadata from an older copy and the chunkservers' reports. Pure: rows in, rows out.
//!
//! A copy from a chunkserver is only seconds old, but a copy from a file may be a day old. Later
//! changes have left traces on the chunkservers: copyset memberships, layer fences and seqs, and
//! chunks with data. [`reconcile`] updates the copy from these traces, and reports what it could
//! not restore.
//!
//! These invariants hold however old the copy is:
//! - No id is reused: every counter is raised far above any reported value.
//! - No seq is reused: the next attach or snapshot calls [`layers::gc::skip_lost_seqs`].
//! - No attached client shares its epoch with a later client.
//! - The three rules above hold even if an earlier recovery began with the same copy and the ids
//!   that it issued left no trace, because each recovery since the copy widens the skipped range.
//! - Each chunk with data maps to its copyset, or [`RecoveryFindings::unknown`] names its volume.
//! - Nothing is deleted: layers and replicas that are not in the copy are kept and reported.

use ogee_common::geometry::segment_of;
use ogee_common::id::{
    AttachEpoch, ChunkIndex, ChunkserverId, CopysetId, LayerId, PoolId, ReplicaId, SegmentIndex,
    VolumeId, VolumeSeq, VolumeSnapshotId,
};
use ogee_common::limits::{CHUNKS_PER_SEGMENT, RECOVERY_IDS_SKIPPED, SEGMENT_BYTES};
use ogee_common::name::{is_staging, staged_for};
use ogee_mds_machine::access::rows::PeerRow;
use ogee_mds_machine::attach::rows::AttachRow;
use ogee_mds_machine::attach::{segments, taking};
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::layers::gc;
use ogee_mds_machine::layers::rows::{LayerRow, SegmentRow};
use ogee_mds_machine::mirrors::damage;
use ogee_mds_machine::nvme::rows::NvmeExportRow;
use ogee_mds_machine::placement::pools::PoolCommand;
use ogee_mds_machine::placement::rows::{
    AcceptedRiskRow, CopysetRow, HostedRow, LostCopysetRow, MoveRow, PoolNameRow, PoolRow,
    ReplicaRow, RetiredRow, SalvageRow,
};
use ogee_mds_machine::placement::salvage::SalvageCommand;
use ogee_mds_machine::placement::topology::Registration;
use ogee_mds_machine::placement::{PAIR, failover, pools, salvage, topology};
use ogee_mds_machine::recovery::skip;
use ogee_mds_machine::repositories::rows::RepositoryRow;
use ogee_mds_machine::row::Counter;
use ogee_mds_machine::snapshots::clones;
use ogee_mds_machine::snapshots::rows::{
    Consistency, LayerSnapshotRow, SnapshotNameRow, SnapshotRow, SnapshotState,
};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::{DeletedSnapshotRow, DeletedVolumeRow, VolumeRow};
use ogee_mds_machine::volumes::{lifecycle, namespace};
use ogee_mds_machine::{Step, unless_refused};
use ogee_mds_machine::{layers, nvme, service_tasks, snapshots, volumes};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The text that follows a volume's path in a finding about possibly lost segments. A recovery with
/// such a finding needs the operator's consent.
pub const MAY_READ_ZEROS: &str = ": a GiB that was first written after the copy may read as zeros";
/// How many 32-bit ids a recovery skips. The number is small because operators have to type these
/// ids.
const SHORT_IDS_SKIPPED: u64 = 10;
/// How many generated names are tried for a volume whose own name is taken.
const NAMES_TRIED: u32 = 1000;
/// Maximum snapshots recreated per layer. More are not expected between two copies.
const LOST_SNAPSHOTS_MAX: usize = 64;

/// A replica as its chunkserver reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    pub copyset: CopysetId,
    pub replica: ReplicaId,
    /// Leader flag, term and applied index. The report with the highest tuple wins.
    pub rank: (bool, u64, u64),
    /// The replica could not apply its whole log, so it may have chunks that it does not report.
    pub is_behind: bool,
    /// It refuses clients until a salvage ends.
    pub is_salvaging: bool,
    /// The committed voters and their hosts.
    pub voters: BTreeMap<ReplicaId, ChunkserverId>,
}

/// A layer as one copyset reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layer {
    pub copyset: CopysetId,
    pub layer: LayerId,
    pub fence: AttachEpoch,
    pub min_seq: VolumeSeq,
    pub newest_seq: VolumeSeq,
    /// If set, this report is a tombstone: all layers from `layer` through this id are deleted.
    pub deleted_through: Option<LayerId>,
    pub parent: Option<LayerId>,
    pub chunks: Vec<ChunkIndex>,
    /// The first and last seq of each merged range. The snapshots with those seqs were deleted.
    pub merged: Vec<(VolumeSeq, VolumeSeq)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkserverFacts {
    pub host: Registration,
    pub replicas: Vec<Replica>,
    pub layers: Vec<Layer>,
}

/// The report for the operator.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveryFindings {
    /// Corrections made to the copy.
    pub changes: Vec<String>,
    /// What could not be restored, or is uncertain, and needs the operator's attention.
    pub unknown: Vec<String>,
}

/// The combined reports of all copysets on one layer.
#[derive(Debug, Default)]
pub(super) struct LayerSummary {
    /// The highest epoch of an attach.
    pub(super) fence: AttachEpoch,
    /// The lowest seq that may still be written.
    min_seq: VolumeSeq,
    newest_seq: VolumeSeq,
    pub(super) gone: bool,
    /// A rollback replaced this layer as head.
    pub(super) left: bool,
    parent: Option<LayerId>,
    /// The copysets that hold each chunk. There can be several, because a faulty client may have
    /// sent a chunk to the wrong copyset.
    chunks: BTreeMap<ChunkIndex, BTreeSet<CopysetId>>,
    merged: Vec<(VolumeSeq, VolumeSeq)>,
}

/// Where data may exist that no chunkserver has reported.
struct Unreported {
    /// The copysets that may hold unreported data.
    silent: BTreeSet<CopysetId>,
    /// For each head layer in a pool with a copyset that lacks a majority: the layer's seq in the
    /// copy, and its volume's size. Empty unless the operator has chosen IO errors over reading
    /// zeros.
    heads: BTreeMap<LayerId, (VolumeSeq, u64)>,
}

pub(super) type Layers = BTreeMap<LayerId, LayerSummary>;

impl LayerSummary {
    /// Whether the snapshot at `seq` was deleted. One copyset's report is enough, because the MDS
    /// commits a deletion before it tells any copyset.
    fn is_merged(&self, seq: VolumeSeq) -> bool {
        self.merged.iter().any(|(first, last)| (*first..=*last).contains(&seq))
    }

    /// The seqs in `all` that belong to snapshots: they are neither merged nor skipped.
    fn snapshot_seqs(&self, all: Range<u64>) -> Vec<Range<u64>> {
        let merged = self.merged.iter().map(|(first, last)| (first.0, last.0.saturating_add(1)));
        let mut runs = vec![];
        let mut start = all.start;
        for (first, after) in merged.chain([(all.end, all.end)]).collect::<BTreeSet<_>>() {
            let end = first.min(all.end);
            // Earlier recoveries skipped a multiple of `RECOVERY_IDS_SKIPPED` seqs, which are not
            // snapshots. Copysets report those seqs as merged, unless the layer had no data at the
            // time, so leave them out here too.
            runs.push(end - end.saturating_sub(start) % RECOVERY_IDS_SKIPPED..end);
            start = start.max(after);
        }
        runs
    }
}

/// Updates the rows of a metadata copy from the chunkservers' reports. `recoveries` is the number
/// of recoveries since the copy was made, including this one. Fails only if the copy is damaged.
///
/// With `accept_errors`, a segment that may exist on replicas that have not reported is not treated
/// as unwritten, so reading it gives the data or an error instead of zeros.
pub fn reconcile(
    tx: &mut Tx<'_>,
    facts: &[ChunkserverFacts],
    recoveries: u64,
    accept_errors: bool,
    now_unix_ms: u64,
) -> Step<RecoveryFindings> {
    let mut found = RecoveryFindings::default();
    for facts in facts {
        chunkserver(tx, &facts.host, now_unix_ms, &mut found)?;
    }
    for (id, row) in tx.all::<PoolRow>()? {
        removed_pool(tx, id, row, facts, &mut found)?;
    }
    let silent = copysets(tx, facts, &mut found)?;
    let mut known = known_layers(facts);
    mark_deleted(tx, facts, &mut known)?;
    let doubtful = without_majority(tx, facts)?;
    let pools: BTreeSet<PoolId> = doubtful.values().copied().collect();
    let mut unreported = Unreported { silent, heads: BTreeMap::new() };
    if accept_errors {
        unreported.silent.extend(doubtful.keys());
        for (id, row) in tx.all::<LayerRow>()? {
            if row.head && pools.contains(&row.pool) {
                let volume: VolumeRow = tx.expect(&row.volume)?;
                unreported.heads.insert(id, (row.seq, volume.size_bytes));
                known.entry(id).or_default();
            }
        }
    }
    // Raise the id counters first, because the steps below create layers, snapshots and tasks.
    let reports = facts.iter().flat_map(|f| &f.layers);
    let highest = reports.map(|l| l.deleted_through.unwrap_or(l.layer).0).max().unwrap_or(0);
    skip_numbers(tx, highest, recoveries)?;
    super::pool_moves::settle(tx, &known, recoveries, now_unix_ms, &mut found)?;
    // Volumes whose clients may have cached segment placements that the copy lacks. Those clients
    // must attach again.
    let mut ended = BTreeSet::new();
    for (id, known) in &known {
        match tx.get::<LayerRow>(id)? {
            Some(row) if !row.dropping => {
                let volume = row.volume;
                if layer(tx, (*id, row), known, &unreported, now_unix_ms, &mut found)? {
                    ended.insert(volume);
                }
            }
            Some(_) => {}
            None if known.gone || known.chunks.is_empty() => {}
            None => found.unknown.push(unknown_layer(tx, *id, known)?),
        }
    }
    deleted_snapshots(tx, &known, &mut found)?;
    for task in service_tasks::commands::fail_restores(tx, now_unix_ms)? {
        found.changes.push(format!("task {}: this restore does not continue", task.0));
    }
    for (_, PeerRow { name, .. }) in tx.all()? {
        let advice = format!("pair again: ogee peer invite {name}");
        found.changes.push(format!("peer {name}: no copy holds its keys; {advice}"));
    }
    for (name, RepositoryRow { spec, .. }) in tx.all()? {
        if spec.stores_secrets() {
            let advice = format!("give it its recovery file: ogee repo set {name} --from FILE");
            found.changes.push(format!("repository {name}: no copy holds its keys; {advice}"));
        }
    }
    finished_restores(tx, &known, &mut found)?;
    mirrors(tx, &known, &mut found)?;
    heads_left_behind(tx, &known, &mut found)?;
    trash(tx, &known, &mut found)?;
    let skipped = recoveries * RECOVERY_IDS_SKIPPED;
    attaches(tx, &known, &ended, skipped, &mut found)?;
    if !accept_errors {
        volumes_in_doubt(tx, &pools, &mut found)?;
    }
    unfinished_salvages(tx, facts, now_unix_ms, &mut found)?;
    nvme_exports(tx, &known, &mut found)?;
    // The copy may predate a failover, so its record of which replicas are current cannot be
    // trusted. Forget the record, or a stale replica might be chosen to continue alone.
    for (id, _) in tx.all::<CopysetRow>()? {
        failover::forget_current(tx, id, now_unix_ms)?;
    }
    // The copy may predate a salvage, so no incremental backup may build on a snapshot from before
    // this recovery. That includes snapshots that left no trace because nothing was written after
    // them.
    for (id, row) in tx.all::<LayerRow>()? {
        let salvaged_at = VolumeSeq(row.seq.max(row.salvaged_at).0 + skipped);
        tx.put(&id, &LayerRow { salvaged_at, ..row });
    }
    Ok(found)
}

/// Ends the NVMe exports of volumes that may have changed hands since the copy was made. A host may
/// still be waiting for such an export, with stale writes in its queue.
fn nvme_exports(tx: &mut Tx<'_>, known: &Layers, found: &mut RecoveryFindings) -> Step<()> {
    let is_left = |head| known.get(&head).is_some_and(|layer| layer.left || layer.gone);
    for ended in nvme::hooks::after_recovery(tx, is_left)? {
        let name = unless_refused(nvme::name_of(tx, ended.volume, ended.snapshot))?;
        found.changes.push(format!(
            "{}: its NVMe export ends, because the disk may have changed hands after the copy was \
             made; on its hosts: nvme disconnect -n {}",
            name.unwrap_or_else(|| ended.volume.to_string()),
            ended.nqn
        ));
    }
    if tx.has_under::<NvmeExportRow>(&())? {
        let text = "NVMe exports whose owner no longer runs must be confirmed; see: ogee nvme ls";
        found.changes.push(text.to_owned());
    }
    Ok(())
}

/// Restarts the salvages that began after the copy was made and have not finished. Otherwise their
/// copysets would serve clients without first repeating the flattens that they have missed.
fn unfinished_salvages(
    tx: &mut Tx<'_>,
    facts: &[ChunkserverFacts],
    now_unix_ms: u64,
    found: &mut RecoveryFindings,
) -> Step<()> {
    let mut reports: Vec<_> = facts.iter().flat_map(|f| &f.replicas).collect();
    reports.sort_by_key(|report| report.rank);
    let best: BTreeMap<_, _> = reports.iter().map(|r| (r.copyset, r.is_salvaging)).collect();
    let mut copysets = BTreeSet::new();
    for (id, is_salvaging) in best {
        if is_salvaging && tx.has::<CopysetRow>(&id)? && !tx.has::<SalvageRow>(&id)? {
            found.changes.push(format!("{id}: its salvage begins again"));
            copysets.insert(id);
        }
    }
    if !copysets.is_empty() {
        salvage::run(tx, &SalvageCommand::AcceptOlder { copysets }, now_unix_ms)?;
    }
    Ok(())
}

/// The copysets, with their pools, for which the replicas that have not reported may hold committed
/// writes that the others lack.
fn without_majority(tx: &Tx<'_>, facts: &[ChunkserverFacts]) -> Step<BTreeMap<CopysetId, PoolId>> {
    let current = facts.iter().flat_map(|f| &f.replicas).filter(|r| !r.is_behind);
    let alone = current.clone().filter(|r| r.voters.keys().eq([&r.replica]));
    let alone: BTreeSet<_> = alone.map(|r| r.replica).collect();
    let reported: BTreeSet<_> = current.map(|r| r.replica).collect();
    let mut found = BTreeMap::new();
    for (id, row) in tx.all::<CopysetRow>()? {
        let silent = row.replicas.iter().filter(|r| !reported.contains(&r.replica));
        let may_have_failed_over = row.replicas.len() == PAIR as usize
            && !row.replicas.iter().any(|r| alone.contains(&r.replica));
        let tolerated = if may_have_failed_over { 0 } else { row.replicas.len() / 2 };
        if silent.count() > tolerated {
            found.insert(id, row.pool);
        }
    }
    Ok(found)
}

/// Reports the volumes that may have a segment which no chunkserver has reported. Such a segment
/// cannot be told from an unwritten one. Returning IO errors for all of them would affect every
/// thinly provisioned volume, so the operator must choose between errors and zeros.
fn volumes_in_doubt(
    tx: &Tx<'_>,
    pools: &BTreeSet<PoolId>,
    found: &mut RecoveryFindings,
) -> Step<()> {
    for (id, volume) in tx.all::<VolumeRow>()?.iter().filter(|(_, v)| pools.contains(&v.pool)) {
        let head: LayerRow = tx.expect(&volume.layer)?;
        let placed = layers::placement(tx, volume.layer, &head, SegmentIndex(0), u32::MAX)?;
        // Segments that this recovery has placed have seq 0, and may lack chunks too.
        let known = placed.values().filter(|segment| segment.seq.0 > 0).count() as u64;
        if known < volume.size_bytes.div_ceil(SEGMENT_BYTES) {
            let name = match tx.get::<DeletedVolumeRow>(id)? {
                Some(deleted) => format!("{} (in the trash)", deleted.path),
                None => path(tx, *id)?,
            };
            found.unknown.push(format!("{name}{MAY_READ_ZEROS}"));
        }
    }
    Ok(())
}

fn chunkserver(
    tx: &mut Tx<'_>,
    host: &Registration,
    now_unix_ms: u64,
    found: &mut RecoveryFindings,
) -> Step<()> {
    let known: Option<ChunkserverRow> = tx.get(&host.id)?;
    let name = format!("{} at {}", host.id, host.addr);
    if known.as_ref().is_some_and(|row| row.uuid != host.uuid) {
        let why = "its number belongs to another disk; it must join as a new one";
        found.unknown.push(format!("{name}: {why}"));
        return Ok(());
    }
    if known.is_none() {
        found.changes.push(format!("{name}: it had joined after the copy was made"));
    }
    let registered_unix_ms = known.map_or(now_unix_ms, |row| row.registered_unix_ms);
    topology::put_chunkserver(tx, host.id, host, registered_unix_ms)?;
    skip(tx, Counter::Chunkserver, host.id.0.into())
}

/// Handles a pool of the copy for which no replica has reported, because it may have been removed
/// since. The pool is kept if it has volumes: all its replicas may have moved to disks that have
/// not reported and that the copy does not list.
fn removed_pool(
    tx: &mut Tx<'_>,
    id: PoolId,
    mut row: PoolRow,
    facts: &[ChunkserverFacts],
    found: &mut RecoveryFindings,
) -> Step<()> {
    let mut copysets: BTreeMap<_, _> = tx.all::<CopysetRow>()?.into_iter().collect();
    copysets.retain(|_, copyset| copyset.pool == id);
    let replicas = || copysets.values().flat_map(|copyset| &copyset.replicas);
    let is_reported =
        facts.iter().flat_map(|f| &f.replicas).any(|r| copysets.contains_key(&r.copyset));
    if is_reported || !replicas().any(|replica| replica.created) {
        return Ok(());
    }
    // Copysets that were added after the copy may hold the pool's data. In that case keep the pool,
    // so that they are assigned to it.
    for report in facts.iter().flat_map(|f| &f.layers).filter(|it| !it.chunks.is_empty()) {
        if tx.get::<LayerRow>(&report.layer)?.is_some_and(|layer| layer.pool == id) {
            return Ok(());
        }
    }
    let name = row.name.clone();
    let is_reused = facts.iter().any(|f| f.host.pool == name && !f.replicas.is_empty());
    let reporting: BTreeSet<_> = facts.iter().map(|f| f.host.id).collect();
    if replicas().all(|replica| reporting.contains(&replica.chunkserver)) {
        if unless_refused(pools::run(tx, &PoolCommand::Remove { name: name.clone() }))?.is_some() {
            // A recovery must never order a deletion, so drop the orders to delete the pool's
            // replicas. A replica that turns up later is reported as an orphan.
            for (key, _) in tx.all::<RetiredRow>()? {
                if copysets.contains_key(&key.0) {
                    tx.delete::<RetiredRow>(&key);
                }
            }
            found.changes.push(format!("pool {name}: it was removed after the copy was made"));
            return Ok(());
        }
        // If a new pool has taken the name, rename the old one. Otherwise the new pool's volumes
        // would be placed in copysets that no longer exist.
        let former = format!("removed-{}", id.0);
        if is_reused && !tx.has::<PoolNameRow>(&former)? {
            found.changes.push(format!("pool {name}: it was recreated; the old one is {former}"));
            tx.delete::<PoolNameRow>(&name);
            tx.put(&former, &PoolNameRow(id));
            row.name = former;
            tx.put(&id, &row);
        }
    }
    found.unknown.push(if is_reused && row.name == name {
        // Do not advise removing this pool, because that would delete the data of the new copysets.
        format!(
            "pool {name}: only copysets that are newer than the copy have reported; start its \
             other disks; if you had recreated the pool, you need a newer copy"
        )
    } else {
        format!(
            "pool {0}: no disk has reported a replica; start its disks; only if you had removed \
             the pool, delete its volumes again, then: ogee pool rm {0}",
            row.name
        )
    });
    Ok(())
}

/// Updates the copyset rows to the memberships that the Raft groups have committed. Returns the
/// copysets for which no up-to-date replica has reported.
fn copysets(
    tx: &mut Tx<'_>,
    facts: &[ChunkserverFacts],
    found: &mut RecoveryFindings,
) -> Step<BTreeSet<CopysetId>> {
    let mut best: BTreeMap<CopysetId, &Replica> = BTreeMap::new();
    let mut current = BTreeSet::new();
    let pools: BTreeMap<ChunkserverId, &str> =
        facts.iter().map(|f| (f.host.id, &f.host.pool[..])).collect();
    for replica in facts.iter().flat_map(|f| &f.replicas).filter(|r| !r.voters.is_empty()) {
        skip(tx, Counter::Replica, replica.replica.0)?;
        // A retired replica knows only old members, perhaps of a pool that was removed.
        if tx.has::<RetiredRow>(&(replica.copyset, replica.replica))? {
            continue;
        }
        if salvage::is_given_up(tx, replica.copyset, replica.replica)? {
            continue;
        }
        if !replica.is_behind {
            current.insert(replica.copyset);
        }
        let known = best.entry(replica.copyset).or_insert(replica);
        if replica.rank > known.rank {
            *known = replica;
        }
    }
    let of_copy = tx.all::<CopysetRow>()?.into_iter().map(|(id, _)| id);
    let mut silent: BTreeSet<_> = of_copy.filter(|id| !best.contains_key(id)).collect();
    for id in &silent {
        found.unknown.push(format!("{id}: no replica has reported"));
    }
    for (id, report) in best {
        if !current.contains(&id) {
            found.unknown.push(format!("{id}: it has no majority, so its last writes are unknown"));
            silent.insert(id);
        }
        let old = tx.get::<CopysetRow>(&id)?;
        let name = report.voters.values().find_map(|host| pools.get(host)).unwrap_or(&"default");
        let pool = match &old {
            Some(row) => row.pool,
            None => pool_of(tx, name, report.voters.len())?,
        };
        members(tx, id, pool, old, &report.voters, found)?;
    }
    Ok(silent)
}

/// Finds or creates the named pool and increments its copyset count.
fn pool_of(tx: &mut Tx<'_>, name: &str, replicas: usize) -> Step<PoolId> {
    let id = match tx.get::<PoolNameRow>(&name.to_owned())? {
        Some(PoolNameRow(id)) => id,
        None => PoolId(tx.next_id32(Counter::Pool)?),
    };
    let replicas = u32::try_from(replicas).unwrap_or(u32::MAX);
    let row = tx.get::<PoolRow>(&id)?.unwrap_or(PoolRow {
        name: name.to_owned(),
        replicas,
        copysets: 0,
        copysets_wanted: 0,
    });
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
    found: &mut RecoveryFindings,
) -> Step<()> {
    let is_new = old.is_none();
    let old = old.unwrap_or(CopysetRow { pool, conf_epoch: 0, replicas: vec![] });
    let before: BTreeSet<ReplicaId> = old.replicas.iter().map(|r| r.replica).collect();
    let now: BTreeSet<ReplicaId> = voters.keys().copied().collect();
    // If a pair has lost one voter in a failover, that replica is still a member and only has to
    // catch up.
    if before == now || (before.len() == PAIR as usize && now.is_subset(&before)) {
        return Ok(());
    }
    found.changes.push(match is_new {
        true => format!("{id}: it was made after the copy"),
        false => format!("{id}: its replicas had moved after the copy was made"),
    });
    // Raise the pool's replica count if it has grown. With the outdated count, the MDS would delete
    // the new replicas as surplus.
    let wanted: PoolRow = tx.expect(&pool)?;
    if voters.len() > before.len().max(wanted.replicas as usize) {
        let replicas = u32::try_from(voters.len()).unwrap_or(u32::MAX);
        let name = &wanted.name;
        found.changes.push(format!("pool {name}: it has {replicas} replicas now, as {id} has"));
        tx.put(&pool, &PoolRow { replicas, ..wanted });
        tx.clear::<AcceptedRiskRow>(&pool)?;
    }
    for gone in old.replicas.iter().filter(|r| !voters.contains_key(&r.replica)) {
        // The committed membership lacks this replica, which proves that it was replaced.
        tx.put(&(id, gone.replica), &RetiredRow { chunkserver: gone.chunkserver });
        tx.delete::<HostedRow>(&(gone.chunkserver, id));
    }
    if let Some(moving) = tx.get::<MoveRow>(&id)? {
        if let Some(added) = moving.added.filter(|added| !voters.contains_key(&added.replica)) {
            tx.delete::<HostedRow>(&(added.chunkserver, id));
        }
        tx.delete::<MoveRow>(&id);
    }
    let replica = |(&replica, &chunkserver)| ReplicaRow { replica, chunkserver, created: true };
    let replicas: Vec<ReplicaRow> = voters.iter().map(replica).collect();
    for replica in &replicas {
        tx.put(&(replica.chunkserver, id), &HostedRow);
        skip(tx, Counter::Replica, replica.replica.0)?;
    }
    tx.put(&id, &CopysetRow { pool, conf_epoch: old.conf_epoch + 1, replicas });
    skip(tx, Counter::Copyset, id.0.into())
}

fn known_layers(facts: &[ChunkserverFacts]) -> Layers {
    let mut layers = Layers::new();
    for report in facts.iter().flat_map(|f| &f.layers) {
        let known = layers.entry(report.layer).or_default();
        // `u64::MAX` is the permanent fence of a rollback, not an attach epoch.
        if report.fence.0 != u64::MAX {
            known.fence = known.fence.max(report.fence);
        }
        known.min_seq = known.min_seq.max(report.min_seq);
        known.newest_seq = known.newest_seq.max(report.newest_seq);
        known.left |= report.fence.0 == u64::MAX;
        known.parent = known.parent.or(report.parent);
        known.merged.extend(&report.merged);
        for chunk in &report.chunks {
            known.chunks.entry(*chunk).or_default().insert(report.copyset);
        }
    }
    layers
}

/// Marks each layer of the copy or of a report that any tombstone covers.
fn mark_deleted(tx: &Tx<'_>, facts: &[ChunkserverFacts], known: &mut Layers) -> Step<()> {
    let of_copy = tx.all::<LayerRow>()?.into_iter().map(|(id, _)| id);
    let mut unmarked: BTreeSet<LayerId> = of_copy.chain(known.keys().copied()).collect();
    for report in facts.iter().flat_map(|f| &f.layers) {
        let Some(last) = report.deleted_through else { continue };
        while let Some(id) = unmarked.range(report.layer..).next().copied().filter(|id| *id <= last)
        {
            unmarked.remove(&id);
            known.entry(id).or_default().gone = true;
        }
    }
    Ok(())
}

fn unknown_layer(tx: &Tx<'_>, id: LayerId, known: &LayerSummary) -> Step<String> {
    let parent = match known.parent {
        Some(parent) => match tx.get::<LayerRow>(&parent)? {
            Some(row) => format!(", on top of a snapshot of {}", path(tx, row.volume)?),
            None => format!(", on top of {parent}"),
        },
        None => String::new(),
    };
    Ok(format!(
        "{id}: {} chunks of a volume that was made or moved after the copy{parent}; they are kept",
        known.chunks.len()
    ))
}

pub(super) fn path(tx: &Tx<'_>, volume: VolumeId) -> Step<String> {
    match tx.get::<VolumeRow>(&volume)? {
        Some(row) => namespace::selector_of(tx, volume, &row),
        None => Ok(volume.to_string()),
    }
}

/// Updates a layer. Returns whether any of its segments had to be placed again.
fn layer(
    tx: &mut Tx<'_>,
    (id, mut row): (LayerId, LayerRow),
    known: &LayerSummary,
    unreported: &Unreported,
    now_unix_ms: u64,
    found: &mut RecoveryFindings,
) -> Step<bool> {
    let name = path(tx, row.volume)?;
    if known.gone {
        hide_snapshots(tx, id, &name, found)?;
    }
    if known.gone && tx.get::<VolumeRow>(&row.volume)?.is_none_or(|volume| volume.is_deleted()) {
        return Ok(false);
    }
    if known.gone {
        found.unknown.push(format!(
            "{name}: it was deleted, rolled back or moved to another pool after the copy was made; \
             reads of the missing data fail; only if you had deleted it: ogee volume rm {name}"
        ));
        return Ok(false);
    }
    let seq = known.min_seq.max(known.newest_seq);
    if row.head && seq >= row.salvaged_at {
        // Apply the seq skip of an earlier recovery first, so that the skipped seqs are not
        // mistaken for snapshots below.
        gc::skip_lost_seqs(tx, id, &mut row)?;
    }
    if row.head && seq > row.seq {
        let mut seqs = known.snapshot_seqs(row.seq.0..seq.0).into_iter().flatten().rev();
        let newest: BTreeSet<u64> = seqs.by_ref().take(LOST_SNAPSHOTS_MAX).collect();
        let older = seqs.count();
        if older > 0 {
            found.unknown.push(format!(
                "{name}: up to {older} snapshots that were made after the copy are not restored; \
                 only the newest {LOST_SNAPSHOTS_MAX} can be"
            ));
        }
        let lost = lost_snapshots(tx, id, &mut row, newest, now_unix_ms)?;
        if !lost.is_empty() {
            found.changes.push(format!(
                "{name}: {} snapshots were made after the copy; their names are {}",
                lost.len(),
                lost.join(", ")
            ));
        }
        row.seq = seq;
        row.min_seq = row.min_seq.max(seq);
    }
    let placed = segments(tx, (id, &mut row), known, unreported, &name, found)?;
    tx.put(&id, &row);
    Ok(placed)
}

/// Hides the snapshots of a layer that the copysets have deleted, because a clone of such a
/// snapshot would read zeros.
fn hide_snapshots(
    tx: &mut Tx<'_>,
    layer: LayerId,
    volume: &str,
    found: &mut RecoveryFindings,
) -> Step<()> {
    for (_, LayerSnapshotRow(id)) in tx.under::<LayerSnapshotRow>(&layer)? {
        let row: SnapshotRow = tx.expect(&id)?;
        tx.clear::<DeletedSnapshotRow>(&id)?;
        if row.hidden {
            gc::put_snapshot(tx, id, &row)?;
        } else {
            found
                .changes
                .push(format!("{volume}@{}: it was deleted after the copy was made", row.name));
            snapshots::commands::hide(tx, id, row)?;
        }
    }
    Ok(())
}

/// Removes snapshots that were deleted after the copy was made. Their data is gone, so a clone
/// would read zeros.
fn deleted_snapshots(tx: &mut Tx<'_>, known: &Layers, found: &mut RecoveryFindings) -> Step<()> {
    for (id, known) in known.iter().filter(|(_, known)| !known.merged.is_empty()) {
        for ((_, seq), LayerSnapshotRow(snapshot)) in tx.under::<LayerSnapshotRow>(id)? {
            if !known.is_merged(seq) {
                continue;
            }
            let row: SnapshotRow = tx.expect(&snapshot)?;
            let name = format!("{}@{}", path(tx, row.volume)?, row.name);
            if row.clones + row.rollbacks == 0 {
                // Remove only the rows. An incomplete copy must never make a copyset delete data.
                let layer = gc::forget_snapshot(tx, snapshot, &row)?;
                tx.put(id, &layer);
                found.changes.push(format!("{name}: it was deleted after the copy was made"));
            } else {
                found.unknown.push(format!(
                    "{name}: it was deleted after the copy was made, and what depends on it as well"
                ));
            }
        }
    }
    Ok(())
}

/// Warns of staging volumes whose restores may have finished after the copy was made. They look
/// like leftovers of a failed restore, but a guest may have written to them since.
fn finished_restores(tx: &mut Tx<'_>, known: &Layers, found: &mut RecoveryFindings) -> Step<()> {
    for (id, row) in tx.all::<VolumeRow>()? {
        if row.is_deleted() || !is_staging(&row.name) {
            continue;
        }
        let mut staging = path(tx, id)?;
        let name = staged_for(&staging).unwrap_or_default().to_owned();
        let may_have_ended = match unless_refused(namespace::volume(tx, &name))? {
            Some((_, old)) => known.get(&old.layer).is_some_and(|head| head.left || head.gone),
            None => true,
        };
        if may_have_ended {
            // Rename the volume. Under its staging name, the next restore would overwrite it, and
            // no policy would protect it.
            let kept = name.clone() + &staging[name.len()..].replace("restoring", "recovered");
            if unless_refused(lifecycle::rename(tx, &staging, &kept, false))?.is_some() {
                staging = kept;
            }
            found.unknown.push(format!(
                "{staging}: do not delete it; if its restore ended after the copy was made, it has \
                 the newest data of {name}"
            ));
        }
    }
    Ok(())
}

fn mirrors(tx: &mut Tx<'_>, known: &Layers, found: &mut RecoveryFindings) -> Step<()> {
    let is_deleted = |row: &SnapshotRow| {
        known.get(&row.layer).is_some_and(|layer| layer.gone || layer.is_merged(row.seq))
    };
    let fence_of = |id| known.get(&id).map_or(AttachEpoch(0), |layer| layer.fence);
    for id in damage::after_recovery(tx, is_deleted, fence_of)? {
        found.changes.push(format!(
            "{}: it was promoted after the copy was made, or its mirror was stopped; it is primary",
            path(tx, id)?
        ));
    }
    Ok(())
}

/// Handles volumes that were rolled back after the copy was made. The copy lacks the new head
/// layer, and what was written to the old head after its last snapshot may have been freed. So the
/// volume gets a new head on top of that snapshot.
fn heads_left_behind(tx: &mut Tx<'_>, known: &Layers, found: &mut RecoveryFindings) -> Step<()> {
    for (id, _) in known.iter().filter(|(_, known)| known.left && !known.gone) {
        let Some(row) = tx.get::<LayerRow>(id)?.filter(|row| row.head && !row.dropping) else {
            continue;
        };
        let name = path(tx, row.volume)?;
        let snapshots = tx.under::<LayerSnapshotRow>(id)?;
        let newest = snapshots.last().map(|(_, row)| tx.expect::<SnapshotRow>(&row.0));
        let Some(snapshot) = newest.transpose()?.filter(|s| s.state == SnapshotState::Ready) else {
            found.unknown.push(format!("{name}: it was rolled back or moved to another pool after the copy was made; only a newer copy knows where its data is"));
            continue;
        };
        let mut volume: VolumeRow = tx.expect(&row.volume)?;
        volume.attached = None;
        volume.boot = VolumeRow::UNKNOWN_BOOT;
        volume.migration = None;
        let old = clones::rebase_head(tx, (row.volume, volume), &snapshot)?;
        tx.put(&old, &LayerRow { head: false, ..tx.expect(&old)? });
        found.unknown.push(format!(
            "{name}: it was rolled back, deleted or moved to another pool after the copy was made; it holds what its newest snapshot holds now ({}): \
             roll it back to the right one: ogee snapshot ls {name}",
            snapshot.name
        ));
    }
    Ok(())
}

/// Keeps the items in the copy's trash from being purged, because they may have been undeleted
/// since and be in use. A volume that a newer client has attached leaves the trash. For all other
/// items, the retention period starts again.
fn trash(tx: &mut Tx<'_>, known: &Layers, found: &mut RecoveryFindings) -> Step<()> {
    let now_ms = volumes::trash_clock_ms(tx)?;
    for (id, mut deleted) in tx.all::<DeletedVolumeRow>()? {
        let volume: VolumeRow = tx.expect(&id)?;
        match known.get(&volume.layer) {
            // The chunkservers have deleted the head layer, so the volume was purged after the copy
            // was made.
            Some(head) if head.gone => {}
            Some(head) if head.fence > volume.epoch => {
                let path = give_path(tx, id, &deleted.path)?;
                tx.delete::<DeletedVolumeRow>(&id);
                found.changes.push(format!(
                    "{path}: it was brought back from the trash after the copy was made"
                ));
            }
            _ => {
                deleted.retention.since_ms = now_ms;
                tx.put(&id, &deleted);
            }
        }
    }
    for (id, mut deleted) in tx.all::<DeletedSnapshotRow>()? {
        deleted.retention.since_ms = now_ms;
        tx.put(&id, &deleted);
    }
    Ok(())
}

/// Gives a volume from the trash a path, as close to its `old` one as possible, and returns it.
pub(super) fn give_path(tx: &mut Tx<'_>, id: VolumeId, old: &str) -> Step<String> {
    // Another volume or a folder may have taken the name by now. If a volume has taken the name of
    // one of its folders, try the root folder. The generated names are short enough to be valid, so
    // they fail only if they are taken.
    let name = old.rsplit_once('/').map_or(old, |(_, name)| name);
    let close = [old.to_owned(), format!("{old}-{id}"), format!("{name}-{id}")];
    for path in close.into_iter().chain((1..NAMES_TRIED).map(|n| format!("recovered-{id}-{n}"))) {
        if unless_refused(lifecycle::name_again(tx, id, &path, true))?.is_some() {
            return Ok(path);
        }
    }
    let path = format!("recovered-{id}-{NAMES_TRIED}");
    lifecycle::name_again(tx, id, &path, true)?;
    Ok(path)
}

/// Recreates snapshots that the copy lacks under generated names, so that their data is neither
/// lost nor merged away.
fn lost_snapshots(
    tx: &mut Tx<'_>,
    id: LayerId,
    row: &mut LayerRow,
    seqs: BTreeSet<u64>,
    now_unix_ms: u64,
) -> Step<Vec<String>> {
    let mut volume: VolumeRow = tx.expect(&row.volume)?;
    let mut names = vec![];
    for lost in seqs {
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
            consistency: Consistency::Bypassed,
            hidden: false,
            clones: 0,
            rollbacks: 0,
            labels: Default::default(),
        };
        tx.put(&snapshot, &found);
        row.snapshots += 1;
        volume.snapshots += 1;
        names.push(name);
    }
    tx.put(&row.volume, &volume);
    Ok(names)
}

/// Reconstructs placements made after the copy, and checks all others.
fn segments(
    tx: &mut Tx<'_>,
    (id, row): (LayerId, &mut LayerRow),
    known: &LayerSummary,
    unreported: &Unreported,
    name: &str,
    found: &mut RecoveryFindings,
) -> Step<bool> {
    let mut by_segment: BTreeMap<SegmentIndex, BTreeMap<usize, _>> = BTreeMap::new();
    for (chunk, holders) in &known.chunks {
        let at = (chunk.0 % CHUNKS_PER_SEGMENT) as usize;
        by_segment.entry(segment_of(*chunk)).or_default().insert(at, holders);
    }
    let (seq_of_copy, bytes_in_doubt) = unreported.heads.get(&id).copied().unwrap_or_default();
    for index in (0..u32::MAX).take_while(|i| u64::from(*i) * SEGMENT_BYTES < bytes_in_doubt) {
        by_segment.entry(SegmentIndex(index)).or_default();
    }
    let mut placed = 0;
    let mut homes = None;
    for (index, chunks) in by_segment {
        if let Some(known) = layers::placement(tx, id, row, index, 1)?.remove(&index) {
            if chunks.iter().any(|(at, holders)| !holders.iter().eq(known.copysets.get(*at))) {
                found.unknown.push(format!(
                    "{name}: data of {index} is stored in different copysets than the metadata \
                     copy records"
                ));
            }
            continue;
        }
        let homes = match &mut homes {
            Some(homes) => homes,
            none => none.insert(ChunkHomes::new(tx, row.pool, &unreported.silent)?),
        };
        if homes.pool.is_empty() {
            found.unknown.push(format!("{name}: {index} is in a pool without copysets"));
            continue;
        }
        let mut copysets = vec![];
        for at in 0..CHUNKS_PER_SEGMENT as usize {
            copysets.push(homes.of(tx, at, chunks.get(&at).copied())?);
        }
        let living = copysets.iter().copied().filter(|id| homes.pool.contains(id)).collect();
        // Make the segment usable at once, without waiting for the seal. Otherwise its data would
        // read as zeros while a copyset is down. This is safe because the volume's attach ends, so
        // no writer with an older seq can learn of the segment.
        segments::seal_segment(tx, id, row, index, &living)?;
        // A segment without reported chunks can only have been written after the copy was made, so
        // keep it out of the copy's snapshots and clones.
        let seq = if chunks.is_empty() { seq_of_copy } else { VolumeSeq(0) };
        tx.put(&(id, index), &SegmentRow { copysets, seq, sealing: None });
        row.segments += 1;
        placed += 1;
    }
    if homes.is_some_and(|homes| homes.lost.is_some()) {
        found.unknown.push(format!(
            "{name}: ranges whose copyset is in doubt give IO errors permanently; a recovery while \
             all chunkservers run may find them"
        ));
    }
    if placed > 0 {
        let were = if bytes_in_doubt > 0 { "may have been" } else { "were" };
        found.changes.push(format!(
            "{name}: {placed} GiB {were} first written after the copy was made; a client that is attached now has to attach again"
        ));
    }
    Ok(placed > 0)
}

/// Chooses copysets for the chunks of segments that the copy lacks. A wrong guess would read as
/// zeros, so a chunk that could be in several copysets is treated as lost, and gives IO errors.
struct ChunkHomes {
    pool: Vec<CopysetId>,
    /// The copysets in `pool` that may hold chunks which they have not reported.
    silent: Vec<CopysetId>,
    /// The placeholder copyset for lost chunks. It is created when the first one is found.
    lost: Option<CopysetId>,
}

impl ChunkHomes {
    fn new(tx: &Tx<'_>, pool: PoolId, silent: &BTreeSet<CopysetId>) -> Step<Self> {
        let of_pool = tx.all::<CopysetRow>()?.into_iter().filter(|(_, row)| row.pool == pool);
        let pool: Vec<CopysetId> = of_pool.map(|(id, _)| id).collect();
        let silent = pool.iter().copied().filter(|id| silent.contains(id)).collect();
        Ok(Self { pool, silent, lost: None })
    }

    /// The copyset for chunk `at` of a segment. `holders` are the copysets that have reported it.
    fn of(
        &mut self,
        tx: &mut Tx<'_>,
        at: usize,
        holders: Option<&BTreeSet<CopysetId>>,
    ) -> Step<CopysetId> {
        let mut candidates = vec![];
        for id in holders.into_iter().flatten() {
            // Only a faulty client sends a chunk to another pool.
            if self.pool.contains(id) || !tx.has::<CopysetRow>(id)? {
                candidates.push(*id);
            }
        }
        let candidates = if candidates.is_empty() { &self.silent } else { &candidates };
        match (&candidates[..], self.lost) {
            ([], _) => Ok(self.pool[at % self.pool.len()]),
            ([only], _) => Ok(*only),
            (_, Some(lost)) => Ok(lost),
            (_, None) => {
                let lost = CopysetId(tx.next_id32(Counter::Copyset)?);
                tx.put(&lost, &LostCopysetRow);
                Ok(*self.lost.insert(lost))
            }
        }
    }
}

/// Lets running guests keep their attach, and ensures that the next attach gets an unused epoch.
fn attaches(
    tx: &mut Tx<'_>,
    known: &Layers,
    ended: &BTreeSet<VolumeId>,
    epochs_skipped: u64,
    found: &mut RecoveryFindings,
) -> Step<()> {
    for (id, mut row) in tx.all::<VolumeRow>()? {
        let fence = known.get(&row.layer).map_or(AttachEpoch(0), |layer| layer.fence);
        if ended.contains(&id) {
            row.attached = None;
            row.boot = AttachEpoch(row.epoch.max(fence).0 + 1);
            row.migration = None;
            taking::mark_unclean(tx, row.layer)?;
        } else if fence > row.epoch && fence.continues(row.epoch) {
            // The switch of a pool move raised this fence, so the same client is still attached.
            row.attached = row.attached.map(|attached| AttachRow { epoch: fence, ..attached });
            row.migration = None;
        } else if fence > row.epoch {
            // The chunkservers have seen a newer attach than the copy records. They report only its
            // epoch, so record it without a client id.
            let description =
                "a client that attached after the copy of the metadata was made".to_owned();
            let owner = row.owner.clone();
            row.attached =
                Some(AttachRow { epoch: fence, client: 0, description, holder: 0, owner });
            row.boot = VolumeRow::UNKNOWN_BOOT;
            row.migration = None;
            found.changes.push(format!("{}: a newer client has it attached", path(tx, id)?));
        }
        row.epoch = AttachEpoch(row.epoch.max(fence).0 + epochs_skipped);
        tx.put(&id, &row);
    }
    Ok(())
}

fn skip_numbers(tx: &mut Tx<'_>, highest_layer: u64, recoveries: u64) -> Step<()> {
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
        Counter::Policy,
        Counter::Salvage,
        Counter::NvmeExport,
        Counter::NvmeRevision,
    ];
    let short = [Counter::Chunkserver, Counter::Pool, Counter::Copyset, Counter::NvmeGateway];
    for (counters, skipped) in [(&long[..], RECOVERY_IDS_SKIPPED), (&short[..], SHORT_IDS_SKIPPED)]
    {
        for counter in counters {
            let last = tx.next_id(*counter)?;
            skip(tx, *counter, last + recoveries * skipped)?;
        }
    }
    Ok(())
}
