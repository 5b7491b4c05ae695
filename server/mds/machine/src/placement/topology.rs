//! Chunkservers and the replicas that they host.
//!
//! Invariants: disk uuids and chunkserver ids map one to one, permanently. Replica ids come from
//! one counter and are never reused (INV). A replica that was reported once is never created empty
//! again (INV: a wiped disk can only join as a new learner). The chunkservers of one drive are in
//! one zone, so that no planner puts two replicas of a copyset on that drive.

use crate::Step;
use crate::chunkservers::rows::{ChunkserverRow, ChunkserverUuidRow};
use crate::cluster::rows::ClusterRow;
use crate::outcome::CommandOutcome;
use crate::placement::moves;
use crate::placement::rows::{CopysetRow, HostedRow, OutReason, OutRow};
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::tx::Tx;
use ogee_common::id::{ChunkserverId, CopysetId, ReplicaId};
use serde::{Deserialize, Serialize};

/// Sets the cluster id, unless it is already set.
pub fn form(tx: &mut Tx<'_>, cluster: [u8; 16], now_unix_ms: u64) -> Step {
    if !tx.has::<ClusterRow>(&())? {
        tx.put(&(), &ClusterRow { cluster, created_unix_ms: now_unix_ms });
    }
    Ok(CommandOutcome::Done)
}

/// Registers a disk or brings its row up to date. Returns its id and the cluster's. Fails with
/// `WrongCluster` when the identities do not fit, or with `InUse` when a disk with replicas changes
/// its pool. Its zone may change: the planner then moves apart the replicas that share one.
pub fn register(
    tx: &mut Tx<'_>,
    new: &Registration,
    now_unix_ms: u64,
) -> Step<(ChunkserverId, [u8; 16])> {
    let cluster: ClusterRow = tx.get(&())?.ok_or(CommandRefusal::NotFormed)?;
    if new.cluster.is_some_and(|c| c != cluster.cluster) {
        return Err(CommandRefusal::WrongCluster.into());
    }
    let known: Option<ChunkserverUuidRow> = tx.get(&new.uuid)?;
    let id = match known {
        // A known disk may still send id 0, if its chunkserver crashed after registering and before
        // it wrote the id to its superblock.
        Some(ChunkserverUuidRow(id)) if new.id == id || new.id.0 == 0 => id,
        None if new.id.0 == 0 => ChunkserverId(tx.next_id32(Counter::Chunkserver)?),
        _ => return Err(CommandRefusal::WrongIdentity(new.id).into()),
    };
    let old: Option<ChunkserverRow> = tx.get(&id)?;
    if let Some(old) = &old
        && old.pool != new.pool
        && tx.has_under::<HostedRow>(&id)?
    {
        return Err(CommandRefusal::PoolFixed { id, pool: old.pool.clone() }.into());
    }
    if known.is_some() && old.is_none() {
        // The disk was removed from the cluster. Register it as out, so that a reboot of its host
        // does not put data on it again.
        tx.put(&id, &OutRow { reason: OutReason::Asked, since_unix_ms: now_unix_ms });
    }
    put_chunkserver(tx, id, new, old.map_or(now_unix_ms, |old| old.registered_unix_ms))?;
    Ok((id, cluster.cluster))
}

/// Writes the rows of a chunkserver that first registered at `registered_unix_ms`. The other
/// chunkservers of its drive follow it into its zone, because their daemons restart one by one when
/// the zone changes.
pub fn put_chunkserver(
    tx: &mut Tx<'_>,
    id: ChunkserverId,
    new: &Registration,
    registered_unix_ms: u64,
) -> Step<()> {
    let Registration { uuid, addr, pool, zone, host, drive, capacity_bytes, .. } = new.clone();
    let row =
        ChunkserverRow { uuid, addr, pool, zone, host, drive, capacity_bytes, registered_unix_ms };
    tx.put(&uuid, &ChunkserverUuidRow(id));
    tx.put(&id, &row);
    for other in on_drive_of(tx, id)? {
        let known: ChunkserverRow = tx.expect(&other)?;
        if known.zone != row.zone {
            tx.put(&other, &ChunkserverRow { zone: row.zone.clone(), ..known });
        }
    }
    Ok(())
}

/// All chunkservers on the drive of chunkserver `id`, including itself, in the order of their ids.
/// Fails with `NotFound`.
pub fn on_drive_of(tx: &Tx<'_>, id: ChunkserverId) -> Step<Vec<ChunkserverId>> {
    let own: ChunkserverRow = tx.get(&id)?.ok_or(CommandRefusal::NoSuchChunkserver(id))?;
    let Some(drive) = own.shared_drive() else { return Ok(vec![id]) };
    let all = tx.all::<ChunkserverRow>()?.into_iter();
    Ok(all.filter(|(_, row)| row.shared_drive() == Some(drive)).map(|(id, _)| id).collect())
}

/// The row of a chunkserver, if `uuid` matches. Fails with `NotFound` or `WrongCluster`.
pub fn identified(tx: &Tx<'_>, id: ChunkserverId, uuid: [u8; 16]) -> Step<ChunkserverRow> {
    let row: ChunkserverRow = tx.get(&id)?.ok_or(CommandRefusal::NoSuchChunkserver(id))?;
    if row.uuid == uuid { Ok(row) } else { Err(CommandRefusal::WrongIdentity(id).into()) }
}

/// The chunkservers that registered for a pool.
pub fn chunkservers_of(tx: &Tx<'_>, pool: &str) -> Step<Vec<(ChunkserverId, ChunkserverRow)>> {
    let mut rows = tx.all::<ChunkserverRow>()?;
    rows.retain(|(_, row)| row.pool == pool);
    Ok(rows)
}

pub fn created(tx: &mut Tx<'_>, replicas: &[(CopysetId, ReplicaId)]) -> Step {
    for (copyset, replica) in replicas {
        let Some(mut row) = tx.get::<CopysetRow>(copyset)? else { continue };
        for known in row.replicas.iter_mut().filter(|r| r.replica == *replica) {
            known.created = true;
        }
        tx.put(copyset, &row);
        moves::created(tx, *copyset, *replica)?;
    }
    Ok(CommandOutcome::Done)
}

/// The copysets that have a replica on a chunkserver or are moving one there.
pub fn hosted(tx: &Tx<'_>, id: ChunkserverId) -> Step<Vec<(CopysetId, CopysetRow)>> {
    let hosted = tx.under::<HostedRow>(&id)?.into_iter();
    hosted.map(|((_, copyset), _)| Ok((copyset, tx.expect(&copyset)?))).collect()
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The disk's uuid, from its superblock.
    pub uuid: [u8; 16],
    /// The chunkserver id in the disk's superblock, or 0 on a new disk.
    pub id: ChunkserverId,
    /// The cluster id in the disk's superblock, or `None` on a new disk.
    pub cluster: Option<[u8; 16]>,
    /// Data address.
    pub addr: String,
    pub pool: String,
    /// Failure domain.
    pub zone: String,
    pub host: String,
    /// See [`ChunkserverRow::drive`].
    pub drive: String,
    pub capacity_bytes: u64,
}
