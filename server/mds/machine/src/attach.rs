//! Attaching for writing: the epochs that fence older writers, and segment placement on first
//! write.
//!
//! ```text
//!              AttachVolume(takes_over: none)           DetachVolume(epoch)
//!   detached ────────────────────────────────> attached ──────────────────> detached
//!                                               │    ^
//!                                               └────┘ AttachVolume(takes_over: epoch): epoch + 1, unclean
//! ```
//!
//! Invariants: each epoch is issued once and is higher than all earlier ones (INV). Only the
//! current epoch may place segments. If an attach ends without a detach, or its client abandoned
//! writes, the layer is *unclean*: some writes may still land. See [`super::snapshots`].

use super::command::{CommandOutcome, ExpectedHead, Grant};
use super::namespace::VolumeSelector;
use super::row::{
    AttachRow, BackupRow, ClusterRow, CopysetRow, LayerRow, LostCopysetRow, SegmentRow,
    SnapshotState, TaskEffect, TaskKind, VolumeRow,
};
use super::{CommandRefusal, Step, Tx, info, layers, namespace, snapshots, taking, tasks};
use ogee_common::id::{AttachEpoch, CopysetId, LayerId, PoolId, SegmentIndex, VolumeId, VolumeSeq};
use ogee_common::limits::{CHUNKS_PER_SEGMENT, SEGMENT_BYTES};
use std::collections::BTreeSet;

/// Attaches a volume for writing. `takes_over` names the attach that is dead or being stolen. Fails
/// with `Attached` if an attach other than `takes_over` holds the volume, or with `Unavailable`
/// while copysets are still fencing a client that a rollback detached. Fails with `Fenced` if
/// `after_epoch` is given and is not the volume's last epoch.
pub fn attach(
    tx: &mut Tx<'_>,
    (id, mut volume): (VolumeId, VolumeRow),
    client: u64,
    description: &str,
    takes_over: Option<AttachEpoch>,
    after_epoch: Option<AttachEpoch>,
) -> Step {
    if let Some(given) = after_epoch.filter(|after| *after != volume.epoch) {
        return Err(CommandRefusal::Fenced { given, current: volume.epoch }.into());
    }
    // The old client must not get a write acknowledged after one of the new client. Checked here
    // because the MDS leader that waited for the fence may have died.
    if !layers::is_fenced(tx, id)? {
        let by = "the client that a rollback took it from".to_owned();
        return Err(CommandRefusal::MaybeAttached { by }.into());
    }
    volume.epoch = AttachEpoch(volume.epoch.0 + 1);
    if volume.attached.as_ref().is_none_or(|attached| attached.client != client) {
        volume.tenure = volume.epoch;
    }
    if let Some(attached) = volume.attached.take() {
        if takes_over != Some(attached.epoch) {
            return Err(attached.refusal().into());
        }
        mark_unclean(tx, volume.layer)?;
        // The new client raises the fence only in the copysets that it uses.
        if attached.client != client {
            taking::fence_older(tx, &volume)?;
        }
    }
    let mut layer: LayerRow = tx.expect(&volume.layer)?;
    layers::skip_lost_seqs(tx, volume.layer, &mut layer)?;
    tx.put(&volume.layer, &layer);
    volume.attached =
        Some(AttachRow { epoch: volume.epoch, client, description: description.to_owned() });
    tx.put(&id, &volume);
    let grant = grant(
        tx,
        id,
        &volume,
        (volume.layer, namespace::head_seq(tx, &volume)?),
        volume.size_bytes,
    )?;
    Ok(CommandOutcome::Attached(Box::new(Grant { epoch: volume.epoch, ..grant })))
}

/// Replaces the attach `epoch`. Fails like [`attach`], or with `Fenced` if that attach has ended.
pub fn resume(
    tx: &mut Tx<'_>,
    id: VolumeId,
    client: u64,
    description: &str,
    epoch: AttachEpoch,
) -> Step {
    let (id, row) = VolumeSelector::Number(id).find(tx)?;
    if row.attached.is_none() {
        return Err(CommandRefusal::Fenced { given: epoch, current: row.epoch }.into());
    }
    attach(tx, (id, row), client, description, Some(epoch), None)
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
    let Some(name) = snapshot else {
        let seq = namespace::head_seq(tx, &volume)?;
        return grant(tx, id, &volume, (volume.layer, seq), volume.size_bytes);
    };
    let path = namespace::path_of(tx, &volume)?;
    let (_, row) = snapshots::named(tx, id, &path, name)?;
    if row.state != SnapshotState::Ready {
        return Err(CommandRefusal::NotReady { name: row.name }.into());
    }
    grant(tx, id, &volume, (row.layer, row.seq), row.size_bytes)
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
    let bottom = chain.last().map_or(layer, |parent| parent.layer);
    let cluster: ClusterRow = tx.get(&())?.ok_or(CommandRefusal::NotFormed)?;
    Ok(Grant {
        volume: info::volume(tx, id, volume)?,
        layer,
        seq,
        epoch: AttachEpoch(0),
        size_bytes,
        ancestry: chain.into_iter().map(|p| (p.layer, p.seq)).collect(),
        cluster: cluster.cluster,
        backup: tx.get::<BackupRow>(&bottom)?.map(|row| (bottom, row)),
    })
}

/// Ends an attach whose client has drained its writes. `unclean` means that it abandoned writes
/// with an unknown outcome. Idempotent. Fails with `NotFound`, or with `Fenced` when it is not the
/// last attach.
pub fn detach(tx: &mut Tx<'_>, id: VolumeId, epoch: AttachEpoch, unclean: bool) -> Step {
    let mut volume: VolumeRow = tx.get(&id)?.ok_or(CommandRefusal::VolumeGone)?;
    // After a metadata recovery, `volume.epoch` is higher than the epoch of the current attach.
    if epoch != volume.attached.as_ref().map_or(volume.epoch, |a| a.epoch) {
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
    let attached = volume.attached.as_ref().map(|a| a.epoch);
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
