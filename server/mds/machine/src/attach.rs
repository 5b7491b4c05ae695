//! Attaching for writing: the epochs that fence older writers, and segment placement on first
//! write.
//!
//! `docs/internals/ownership.md` explains the ways to attach, and who may use which.
//!
//! Invariants: each epoch is issued once and is higher than all earlier ones (INV). Only the
//! current epoch may place segments. If an attach ends without a detach, or its client abandoned
//! writes, the layer is *unclean*: some writes may still land. See [`super::snapshots`].

use super::command::{CommandOutcome, ExpectedHead, Grant};
use super::row::{
    AttachRow, ClusterRow, CopysetRow, LayerRow, LostCopysetRow, SegmentRow, SnapshotState,
    TaskEffect, TaskKind, VolumeRow,
};
use super::{
    CommandRefusal, Step, Tx, info, layers, migration, mirrors, namespace, owners, snapshots,
    taking, tasks,
};
use ogee_common::id::{AttachEpoch, CopysetId, LayerId, PoolId, SegmentIndex, VolumeId, VolumeSeq};
use ogee_common::limits::{CHUNKS_PER_SEGMENT, SEGMENT_BYTES};
use ogee_common::owner::Owner;
use ogee_common::sim::{self, InjectedBug};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A client that asks for a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    pub client: u64,
    pub description: String,
    /// Not 0.
    pub holder: u64,
    pub owner: Option<Owner>,
    /// How often its guest has migrated, counting the way to this holder.
    pub migrations: u64,
    /// What it encrypts its writes with; 0 for nothing.
    pub data_key: u64,
}

/// How a holder gets a volume. One that has it already gets a new epoch, whatever the way. So a
/// request whose answer was lost is safe to repeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttachWay {
    Open {
        /// The attach whose client is gone, or is robbed.
        ends: Option<AttachEpoch>,
        /// The same for the destination of a migration: its holder.
        cancels: Option<u64>,
        /// Only if this is still the volume's boot epoch.
        boot: Option<AttachEpoch>,
    },
    /// The fields replace what a recovery has lost. The holder's last epoch then identifies it.
    Resume {
        last: AttachEpoch,
        boot: Option<AttachEpoch>,
    },
    TakeOver,
    /// For the worker that writes a mirror sync into a secondary. An ordinary open would also
    /// succeed after a promotion, and the worker would then overwrite the new primary.
    MirrorSync,
}

/// Attaches a volume for writing. Fails with `InUse` if it has another owner, and with `Attached`
/// if somebody else uses it. Fails with `Fenced` if the applicant's guest has lost it, and with
/// `Unavailable` while copysets are still fencing a client that a rollback detached.
pub fn attach(
    tx: &mut Tx<'_>,
    (id, mut volume): (VolumeId, VolumeRow),
    applicant: &Applicant,
    way: AttachWay,
) -> Step {
    let Applicant { client, description, holder, mut owner, migrations, data_key } =
        applicant.clone();
    super::encryption::require(tx, id, data_key)?;
    // The MDS has ordered the fence for such an attach already.
    let is_reserved = volume.attach_of(holder).is_some_and(AttachRow::is_reserved);
    let shares_epoch = is_reserved && sim::injected(InjectedBug::NvmeSharedEpoch);
    let epoch = AttachEpoch(volume.epoch.0 + u64::from(!shares_epoch));
    // A recovery may have lost a hand-over. The client that it has found knows better.
    if !(matches!(way, AttachWay::Resume { .. }) && volume.attach_of(0).is_some()) {
        owners::admit(id, &volume, owner.as_ref())?;
    }
    match volume.attach_of(holder) {
        Some(own) => owner = owner.or_else(|| own.owner.clone()),
        None => begin_holding(&mut volume, applicant, way, epoch)?,
    }
    // The old client must not get a write acknowledged after one of the new client. Checked here
    // because the MDS leader that waited for the fence may have died.
    if !layers::is_fenced(tx, id)? {
        let by = "the client that a rollback took it from".to_owned();
        return Err(CommandRefusal::MaybeAttached { by }.into());
    }
    volume.epoch = epoch;
    volume.migrations = migrations;
    volume.owner = owner.clone().filter(Owner::is_lasting).or(volume.owner);
    let new = AttachRow { epoch, client, description, holder, owner };
    if let Some(old) = volume.attached.replace(new).filter(|_| !is_reserved) {
        mark_unclean(tx, volume.layer)?;
        // The new client raises the fence only in the copysets that it uses.
        if (old.client, old.holder) != (client, holder) {
            taking::fence_older(tx, &volume)?;
        }
    }
    let mut layer: LayerRow = tx.expect(&volume.layer)?;
    layers::skip_lost_seqs(tx, volume.layer, &mut layer)?;
    tx.put(&volume.layer, &layer);
    tx.put(&id, &volume);
    let grant = grant(tx, id, &volume, (volume.layer, layer.seq), volume.size_bytes)?;
    Ok(CommandOutcome::Attached(Box::new(Grant { epoch, ..grant })))
}

/// Checks the right of a holder that does not have the volume, and uses that right up.
fn begin_holding(
    volume: &mut VolumeRow,
    &Applicant { holder, migrations, .. }: &Applicant,
    way: AttachWay,
    epoch: AttachEpoch,
) -> Result<(), CommandRefusal> {
    let attached = volume.attached.clone();
    let is_allowed = match way {
        AttachWay::Open { ends, cancels, boot } => {
            if boot.is_some_and(|boot| boot != volume.boot || boot == VolumeRow::UNKNOWN_BOOT) {
                return Err(CommandRefusal::StaleGuest);
            }
            if boot.is_some() && migrations < volume.migrations {
                return Err(CommandRefusal::StaleGuest);
            }
            volume.migration.take_if(|record| Some(record.holder) == cancels);
            migration::refuse(volume)?;
            volume.boot = epoch;
            attached.as_ref().is_none_or(|other| Some(other.epoch) == ends)
        }
        AttachWay::MirrorSync => {
            volume.boot = epoch;
            attached.is_none()
        }
        AttachWay::Resume { last, boot } => {
            volume.boot = boot.filter(|boot| *boot <= last).unwrap_or(volume.boot);
            volume
                .attach_of(0)
                .is_some_and(|found| found.epoch <= last || found.epoch.continues(last))
        }
        AttachWay::TakeOver => volume.migration.take_if(|record| record.holder == holder).is_some(),
    };
    if is_allowed {
        return Ok(());
    }
    Err(attached.map_or(CommandRefusal::NotAttached, AttachRow::refusal))
}

/// Ends the attach or the migration of a holder, if it has one. Its writes may still be in flight.
pub fn release(tx: &mut Tx<'_>, id: VolumeId, holder: u64) -> Step {
    let mut volume: VolumeRow = tx.get(&id)?.ok_or(CommandRefusal::VolumeGone)?;
    if let Some(attached) = volume.attach_of(holder) {
        return detach(tx, id, attached.epoch, true);
    }
    if volume.migration.take_if(|record| record.holder == holder).is_some() {
        tx.put(&id, &volume);
    }
    Ok(CommandOutcome::Done)
}

/// Notes that writes to the layer may still be in flight.
pub fn mark_unclean(tx: &mut Tx<'_>, id: LayerId) -> Step<()> {
    let mut layer: LayerRow = tx.expect(&id)?;
    layer.unclean = true;
    tx.put(&id, &layer);
    Ok(())
}

/// The grant for a read-only attach of a volume or one of its snapshots. Records nothing. Fails
/// with `NotFound`, or with `Unavailable` while the snapshot is not ready.
pub fn read_only(tx: &Tx<'_>, path: &str, snapshot: Option<&str>) -> Step<Grant> {
    let find =
        if snapshot.is_some() { namespace::volume_even_if_deleted } else { namespace::volume };
    let (id, volume) = find(tx, path)?;
    let sync = if snapshot.is_none() { mirrors::last_sync(tx, id)? } else { None };
    let sync = sync.map(|(sync, _)| ogee_common::name::id_text(sync.0));
    let Some(name) = snapshot.or(sync.as_deref()) else {
        let seq = namespace::head_seq(tx, &volume)?;
        return grant(tx, id, &volume, (volume.layer, seq), volume.size_bytes);
    };
    let path = namespace::path_of(tx, &volume)?;
    let (snapshot, row) = snapshots::readable(tx, id, &path, name)?;
    if row.state != SnapshotState::Ready {
        return Err(CommandRefusal::NotReady { name: row.name }.into());
    }
    let at = mirrors::read_at(tx, snapshot, &row)?;
    let grant = grant(tx, id, &volume, (at.layer, at.seq), row.size_bytes)?;
    Ok(Grant { snapshot: Some(snapshot), ..grant })
}

/// The grant of the current attach, as it is now. Fails with `NotFound` or `Fenced`.
pub fn grant_again(tx: &Tx<'_>, id: VolumeId, epoch: AttachEpoch) -> Step<Grant> {
    let volume = current(tx, id, epoch)?;
    let seq = namespace::head_seq(tx, &volume)?;
    Ok(Grant { epoch, ..grant(tx, id, &volume, (volume.layer, seq), volume.size_bytes)? })
}

/// Reads ancestry and backup in one transaction. If they disagreed, the client could read zeros.
fn grant(
    tx: &Tx<'_>,
    id: VolumeId,
    volume: &VolumeRow,
    (layer, seq): (LayerId, VolumeSeq),
    size_bytes: u64,
) -> Step<Grant> {
    let chain = layers::ancestry(tx, &tx.expect(&layer)?)?;
    let cluster: ClusterRow = tx.get(&())?.ok_or(CommandRefusal::NotFormed)?;
    Ok(Grant {
        volume: info::volume(tx, id, volume)?,
        layer,
        seq,
        epoch: AttachEpoch(0),
        snapshot: None,
        size_bytes,
        ancestry: chain.into_iter().map(|p| (p.layer, p.seq)).collect(),
        cluster: cluster.cluster,
        backup: super::backups::below(tx, layer)?,
    })
}

/// Ends an attach whose client has drained its writes. `unclean` means that it abandoned writes
/// with an unknown outcome. Idempotent. Fails with `NotFound`, or with `Fenced` when it is not the
/// last attach.
pub fn detach(tx: &mut Tx<'_>, id: VolumeId, epoch: AttachEpoch, unclean: bool) -> Step {
    let mut volume: VolumeRow = tx.get(&id)?.ok_or(CommandRefusal::VolumeGone)?;
    // After a metadata recovery, `volume.epoch` is higher than the epoch of the current attach.
    let current = volume.attached.as_ref().map_or(volume.epoch, |a| a.epoch);
    // A client may detach before it has learnt the epoch that a pool move gave it. An attach that a
    // recovery has forgotten looks the same, but is older than the volume's last open.
    if current != epoch && !(current.continues(epoch) && volume.boot <= epoch) {
        return Err(CommandRefusal::Fenced { given: epoch, current: volume.epoch }.into());
    }
    if volume.attached.take().is_some() {
        tx.put(&id, &volume);
        if unclean {
            mark_unclean(tx, volume.layer)?;
        }
    }
    Ok(CommandOutcome::Done)
}

/// Checks that an epoch is the volume's current attach. Fails with `NotFound` or `Fenced`.
pub fn current(tx: &Tx<'_>, id: VolumeId, epoch: AttachEpoch) -> Step<VolumeRow> {
    let volume: VolumeRow = tx.get(&id)?.ok_or(CommandRefusal::VolumeGone)?;
    match &volume.attached {
        Some(attached) if attached.epoch == epoch => Ok(volume),
        _ => Err(CommandRefusal::Fenced { given: epoch, current: volume.epoch }.into()),
    }
}

/// Checks that an epoch is the volume's current attach and that `layer` is its head. Fails with
/// `NotFound` or `Fenced`.
pub fn writes_to(tx: &Tx<'_>, id: VolumeId, epoch: AttachEpoch, layer: LayerId) -> Step<VolumeRow> {
    let volume = current(tx, id, epoch)?;
    if volume.layer == layer {
        Ok(volume)
    } else {
        Err(CommandRefusal::Fenced { given: epoch, current: volume.epoch }.into())
    }
}

/// The preconditions for a snapshot of the volume taken now.
pub fn expected(tx: &Tx<'_>, volume: &VolumeRow) -> Step<ExpectedHead> {
    // A secondary's snapshot is of its last sync, so its worker need not be quiesced.
    let is_secondary = mirrors::is_secondary(tx, tx.expect::<LayerRow>(&volume.layer)?.volume)?;
    let attached = volume.attached.as_ref().filter(|_| !is_secondary).map(|a| a.epoch);
    Ok(ExpectedHead { layer: volume.layer, seq: namespace::head_seq(tx, volume)?, attached })
}

/// Which segment a writer wants placed.
#[derive(Debug, Clone, Copy)]
pub struct WantedSegment {
    pub volume: VolumeId,
    pub epoch: AttachEpoch,
    pub layer: LayerId,
    pub index: SegmentIndex,
}

/// The existing placement of a segment, if any. The leader checks this before it proposes one.
/// Fails with `NotFound`, `Fenced` or `InvalidArgument`, or with `Unavailable` while a snapshot is
/// being made.
pub fn placed(tx: &Tx<'_>, wanted: WantedSegment) -> Step<Option<SegmentRow>> {
    let volume = writes_to(tx, wanted.volume, wanted.epoch, wanted.layer)?;
    if u64::from(wanted.index.0) * SEGMENT_BYTES >= volume.size_bytes {
        return Err(CommandRefusal::BehindEnd(wanted.index).into());
    }
    let layer: LayerRow = tx.expect(&wanted.layer)?;
    let mut rows = layers::placement(tx, wanted.layer, &layer, wanted.index, 1)?;
    match rows.remove(&wanted.index) {
        Some(row) => Ok(Some(row)),
        None if layer.confirming > 0 => Err(CommandRefusal::SnapshotInProgress.into()),
        None => Ok(None),
    }
}

/// Places a segment in the copysets that the leader chose, unless it is already placed.
///
/// # Errors
/// As for [`placed`]; `InvalidArgument` for a copyset outside the volume's pool; `Unavailable`
/// unless there are 64 copysets.
pub fn allocate(tx: &mut Tx<'_>, wanted: WantedSegment, copysets: &[CopysetId]) -> Step {
    if let Some(row) = placed(tx, wanted)? {
        return Ok(CommandOutcome::Segment { copysets: row.copysets, sealing: row.sealing });
    }
    let mut layer: LayerRow = tx.expect(&wanted.layer)?;
    let distinct: BTreeSet<CopysetId> = copysets.iter().copied().collect();
    check_pool(tx, &distinct, layer.pool)?;
    if copysets.len() != CHUNKS_PER_SEGMENT as usize {
        return Err(CommandRefusal::PlanOutdated.into());
    }
    layer.segments += 1;
    tx.put(&wanted.layer, &layer);
    let sealing = seal_segment(tx, wanted.layer, &layer, wanted.index, &distinct)?;
    let row = SegmentRow { copysets: copysets.to_vec(), seq: layer.seq, sealing };
    tx.put(&(wanted.layer, wanted.index), &row);
    Ok(CommandOutcome::Segment { copysets: row.copysets, sealing })
}

/// Refuses a copyset outside the pool.
pub(crate) fn check_pool(tx: &Tx<'_>, copysets: &BTreeSet<CopysetId>, pool: PoolId) -> Step<()> {
    for id in copysets {
        if tx.has::<LostCopysetRow>(id)? {
            return Err(CommandRefusal::PlanOutdated.into());
        }
        if tx.get::<CopysetRow>(id)?.is_none_or(|row| row.pool != pool) {
            return Err(CommandRefusal::ForeignCopyset(*id).into());
        }
    }
    Ok(())
}

/// If the layer was ever sealed, starts to seal a new segment's copysets too. Returns the task.
pub fn seal_segment(
    tx: &mut Tx<'_>,
    id: LayerId,
    layer: &LayerRow,
    index: SegmentIndex,
    copysets: &BTreeSet<CopysetId>,
) -> Step<Option<u64>> {
    if layer.min_seq.0 == 0 {
        return Ok(None);
    }
    tasks::create(tx, id, TaskKind::Seal(layer.min_seq), TaskEffect::SegmentOpen(index), copysets)
}
