//! Attaches and detaches volumes. [`super`] states the invariants.

use crate::attach::rows::AttachRow;
use crate::attach::{Applicant, AttachWay, taking};
use crate::cluster::rows::ClusterRow;
use crate::layers::gc;
use crate::layers::rows::LayerRow;
use crate::outcome::{CommandOutcome, Grant};
use crate::refusal::CommandRefusal;
use crate::snapshots::rows::SnapshotState;
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::volumes::{encryption, info, namespace, owners};
use crate::{Step, attach, layers, mirrors, snapshots, volumes};
use ogee_common::id::{AttachEpoch, LayerId, VolumeId, VolumeSeq};
use ogee_common::owner::Owner;
use ogee_common::sim;
use ogee_common::sim::InjectedBug;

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
    encryption::require(tx, id, data_key)?;
    // An NVMe gateway that takes up the attach reserved for its export needs no new fence below,
    // because the MDS ordered one when it reserved that attach.
    let is_reserved = volume.attach_of(holder).is_some_and(AttachRow::is_reserved);
    let shares_epoch = is_reserved && sim::injected(InjectedBug::NvmeSharedEpoch);
    let epoch = AttachEpoch(volume.epoch.0 + u64::from(!shares_epoch));
    // Skip the owner check when a client resumes an attach that a metadata recovery has found. The
    // recovery may have lost a change of owner, so the client knows the owner better.
    if !(matches!(way, AttachWay::Resume { .. }) && volume.attach_of(0).is_some()) {
        owners::admit(id, &volume, owner.as_ref())?;
    }
    match volume.attach_of(holder) {
        Some(own) => owner = owner.or_else(|| own.owner.clone()),
        None => begin_holding(&mut volume, applicant, way, epoch)?,
    }
    // Wait until the copysets have fenced the previous client, because it must not get a write
    // acknowledged after a write of the new client. This is checked here because the MDS leader
    // that was waiting for the fence may have died.
    if !layers::is_fenced(tx, id)? {
        let by = "the client that a rollback took it from".to_owned();
        return Err(CommandRefusal::MaybeAttached { by }.into());
    }
    volume.epoch = epoch;
    volume.migrations = migrations;
    volume.owner = owner.clone().filter(Owner::is_lasting).or(volume.owner);
    let new = AttachRow { epoch, client, description, holder, owner };
    if let Some(old) = volume.attached.replace(new).filter(|_| !is_reserved) {
        taking::mark_unclean(tx, volume.layer)?;
        // Order the fence in all copysets, because the new client raises it only in those that it
        // uses.
        if (old.client, old.holder) != (client, holder) {
            taking::fence_older(tx, &volume)?;
        }
    }
    let mut layer: LayerRow = tx.expect(&volume.layer)?;
    gc::skip_lost_seqs(tx, volume.layer, &mut layer)?;
    tx.put(&volume.layer, &layer);
    tx.put(&id, &volume);
    let grant = grant(tx, id, &volume, (volume.layer, layer.seq), volume.size_bytes)?;
    Ok(CommandOutcome::Attached(Box::new(Grant { epoch, ..grant })))
}

/// Checks that a holder which does not have the volume attached is entitled to take it. Removes
/// whatever gave it that right, such as the record of a migration, so that the right is used only
/// once.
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
            attach::refuse_during_migration(volume)?;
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

/// Ends the attach or the migration of a holder, if it has one. Unlike [`detach`], this does not
/// assume that the client's writes have finished.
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

/// Returns the grant of the current attach, with up-to-date values. Fails with `NotFound` or
/// `Fenced`.
pub fn grant_again(tx: &Tx<'_>, id: VolumeId, epoch: AttachEpoch) -> Step<Grant> {
    let volume = attach::current(tx, id, epoch)?;
    let seq = namespace::head_seq(tx, &volume)?;
    Ok(Grant { epoch, ..grant(tx, id, &volume, (volume.layer, seq), volume.size_bytes)? })
}

/// Builds a grant. The ancestry and the backup are read in one transaction, because the client
/// could read zeros if they disagreed.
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
        backup: volumes::backup_below(tx, layer)?,
    })
}

/// Ends an attach whose client has drained its writes. `unclean` means that it abandoned writes
/// with an unknown outcome. Idempotent. Fails with `NotFound`, or with `Fenced` when it is not the
/// last attach.
pub fn detach(tx: &mut Tx<'_>, id: VolumeId, epoch: AttachEpoch, unclean: bool) -> Step {
    let mut volume: VolumeRow = tx.get(&id)?.ok_or(CommandRefusal::VolumeGone)?;
    // After a metadata recovery, `volume.epoch` is higher than the epoch of the current attach.
    let current = volume.attached.as_ref().map_or(volume.epoch, |a| a.epoch);
    // Also accept a client that has not yet learnt the new epoch that a pool move gave its attach.
    // A stale epoch from before a metadata recovery could pass the same test, so require that the
    // epoch is not older than the volume's boot epoch.
    if current != epoch && !(current.continues(epoch) && volume.boot <= epoch) {
        return Err(CommandRefusal::Fenced { given: epoch, current: volume.epoch }.into());
    }
    if volume.attached.take().is_some() {
        tx.put(&id, &volume);
        if unclean {
            taking::mark_unclean(tx, volume.layer)?;
        }
    }
    Ok(CommandOutcome::Done)
}
