//! Attaching for writing: the epochs that fence older writers, and segment placement on first
//! write.
//!
//! `docs/internals/ownership.md` explains the ways to attach, and who may use which.
//!
//! Invariants: each epoch is issued once and is higher than all earlier ones (INV). Only the
//! current epoch may place segments. If an attach ends without a detach, or its client abandoned
//! writes, the layer is *unclean*: some writes may still land. See [`crate::snapshots`].

pub mod commands;
pub mod holds;
pub mod migration;
pub mod rows;
pub mod segments;
pub mod taking;

use crate::layers::rows::LayerRow;
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::VolumeRow;
use crate::{Step, mirrors, pool_moves};
use ogee_common::id::{AttachEpoch, LayerId, VolumeId, VolumeSeq};
use ogee_common::owner::Owner;
use ogee_common::sim;
use ogee_common::sim::InjectedBug;
use serde::{Deserialize, Serialize};

/// A client that asks for a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    pub client: u64,
    pub description: String,
    /// The random id of the holder, which is never 0.
    pub holder: u64,
    pub owner: Option<Owner>,
    /// How many times the guest has migrated, including the migration to this holder.
    pub migrations: u64,
    /// Identifies the data key with which the client encrypts its writes; 0 if it does not encrypt.
    pub data_key: u64,
}

/// How a holder gets a volume. A holder that already has the volume gets a new epoch, whichever way
/// it asks, so a request whose reply was lost is safe to repeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttachWay {
    Open {
        /// An attach to end first, because its client is gone or the volume is being stolen.
        ends: Option<AttachEpoch>,
        /// A migration to cancel first, identified by the holder of its destination.
        cancels: Option<u64>,
        /// If given, the attach succeeds only if this is still the volume's boot epoch.
        boot: Option<AttachEpoch>,
    },
    /// Attaches again, provided that no other holder has had the volume. The fields supply what a
    /// metadata recovery may have lost: `last`, the holder's last epoch, then identifies the
    /// holder.
    Resume {
        last: AttachEpoch,
        boot: Option<AttachEpoch>,
    },
    TakeOver,
    /// For the worker that writes a mirror sync into a secondary. An ordinary open would also
    /// succeed after a promotion, and the worker would then overwrite the new primary.
    MirrorSync,
}

/// Like [`VolumeSelector::find`], but a number also finds the hidden target of a pool move.
pub fn find(tx: &Tx<'_>, volume: &VolumeSelector) -> Step<(VolumeId, VolumeRow)> {
    match volume {
        VolumeSelector::Number(id) if pool_moves::is_target(tx, *id)? => Ok((*id, tx.expect(id)?)),
        _ => volume.find(tx),
    }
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

/// The state that the leader saw when it proposed a snapshot. The command fails if it has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedHead {
    /// The head layer.
    pub layer: LayerId,
    pub seq: VolumeSeq,
    /// The attach that was quiesced or bypassed; `None` if the volume is detached.
    pub attached: Option<AttachEpoch>,
}

/// Fails with `Attached` during a migration.
pub fn refuse_during_migration(volume: &VolumeRow) -> Result<(), CommandRefusal> {
    let Some(record) = &volume.migration else { return Ok(()) };
    if sim::injected(InjectedBug::IgnoreMigration) {
        return Ok(());
    }
    let guest = volume.owner.as_ref().map_or_else(|| "its guest".to_owned(), ToString::to_string);
    Err(CommandRefusal::Migrating { guest, to: record.description.clone() })
}
