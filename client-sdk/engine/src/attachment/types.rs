//! The public types of an attach: how a caller asks for it, why it fails, and what was granted.

use crate::backup_source::UnknownRepository;
use crate::block_device::SnapshotPosition;
use crate::cluster::routing::ReplicaAddr;
use crate::encryption::KeyError;
use crate::mds_client::MdsCallError;
use ogee_common::id::{AttachEpoch, LayerId, VolumeId};
use ogee_common::name::VolumeRef;
use ogee_common::owner::{DiskId, Owner};
use ogee_proto::mds::AttachGrant;
use std::num::NonZeroU64;

/// How to open a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Read and write; raises the fence against every earlier writer.
    ReadWrite {
        /// Whether to take the volume even if another client has it attached, which fences that
        /// client.
        steal: bool,
    },
    /// Read and write, as the same holder as an earlier attach. The MDS refuses (`attached`,
    /// `fenced`) unless that holder still has the volume.
    Resume,
    /// Like `Resume`, but also completes a live migration to this holder, and fences the
    /// migration's source. See [`crate::Volume::begin_migration`].
    TakeOver,
    /// Read a snapshot, or the live volume while others may write it.
    ReadOnly,
}

/// Identifies who opens a volume for writing. See `docs/internals/ownership.md`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttachOptions {
    /// The VM, claim or mapping that uses the volume; tools pass `None`. The MDS refuses (`in-use`)
    /// if the volume has another owner.
    pub owner: Option<Owner>,
    /// A random id for all attaches of one guest process; by default the client's id. A daemon
    /// saves it before its first request, so that the next daemon can resume or release it.
    pub holder: Option<NonZeroU64>,
    /// For a guest that has cached data: the [`AttachInfo::boot`] of its earlier attach. The MDS
    /// refuses (`fenced`) an open or a migration if anyone else may have changed the volume since.
    pub boot: Option<AttachEpoch>,
    /// Number of the guest's migrations, including the one to this host. Together with `boot`, it
    /// distinguishes the current guest from a stale migration source.
    pub migrations: u64,
    /// The holder's last known attach epoch, or 0. The MDS uses it to detect a delayed request, and
    /// to recognise the holder after a metadata recovery. In that case a resume also restores the
    /// volume's boot epoch from `boot`.
    pub last_epoch: AttachEpoch,
    /// For the worker of a mirror. The MDS refuses (`fenced`) the open unless `holder` identifies a
    /// sync that is still running, so that a late worker cannot write to a promoted volume.
    pub for_mirror: bool,
}

/// Why a volume could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The MDS refused; the source says why (`not-found`, `attached`, ...).
    #[error("attach {volume}")]
    Attach {
        /// The requested name.
        volume: String,
        /// The refusal.
        source: MdsCallError,
    },
    /// The destination of a migration cannot reach the volume's data.
    #[error(
        "this host does not reach the chunkservers of {volume}; check its firewall, and see: ogee status"
    )]
    NoDataPath {
        /// The volume's name.
        volume: String,
    },
    /// A snapshot cannot be written.
    #[error("{volume} is a snapshot; open it read-only or clone it")]
    SnapshotIsReadOnly {
        /// The requested name.
        volume: String,
    },
    /// The volume needs a backup in a repository that this process cannot access. The volume was
    /// not attached, or has been detached again.
    #[error("{volume} has a backing backup that this process cannot read")]
    NoRepository {
        /// The requested name.
        volume: String,
        /// The repository.
        source: UnknownRepository,
    },
    /// The volume is encrypted, and its key is missing or wrong. The volume's current writer, if
    /// any, keeps its attach.
    #[error("{volume} is encrypted with key {key}")]
    NeedsKey {
        /// The requested name.
        volume: String,
        /// The name and the fingerprint of the wrapping key.
        key: String,
        /// Why the key is unusable.
        source: KeyError,
    },
    /// The MDS returned an invalid grant. No IO was sent.
    #[error("the MDS granted an attach of {volume} with a bad {field}")]
    BadGrant {
        /// The requested name.
        volume: String,
        /// The invalid field.
        field: &'static str,
    },
}

pub(crate) type OpenResult<T> = Result<T, OpenError>;

/// The identity of an open volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachInfo {
    /// The name of the volume or snapshot.
    pub name: VolumeRef,
    /// The volume.
    pub volume: VolumeId,
    /// The volume or snapshot, with its cluster.
    pub disk: DiskId,
    /// Like `disk`, but always with this cluster's own ids. The two differ if `disk` was adopted.
    pub native: DiskId,
    /// The volume's boot epoch: the attach epoch since which only one guest has written the volume,
    /// on any host.
    pub boot: AttachEpoch,
    /// A few chunkservers of the volume's pool, as initial recipients of keep-alives.
    pub(crate) chunkservers: Vec<ReplicaAddr>,
    /// The layer read and written.
    pub layer: LayerId,
    /// Identifies the content within its cluster. A rollback changes it, a move to another pool
    /// does not. Never 0.
    pub lineage: u64,
    pub(crate) pool: u32,
    /// The attach epoch; 0 when read-only.
    pub epoch: AttachEpoch,
    /// Bytes of a logical sector: IO is in multiples of it.
    pub sector_bytes: u32,
    /// The fingerprint of the volume's data key; 0 if it is not encrypted.
    pub data_key: u64,
    /// The value of [`ogee_common::name::DETECT_ZEROES_LABEL`], if the volume has that label.
    pub(crate) detect_zeroes: Option<bool>,
    /// The seq that each visible layer had at its last salvage, if it had one.
    pub salvaged_at: Vec<SnapshotPosition>,
}

/// See [`AttachInfo::lineage`].
pub(crate) fn lineage_of(grant: &AttachGrant) -> u64 {
    match &grant.volume {
        // Invert the snapshot's id so that it cannot collide with a layer id.
        _ if grant.snapshot != 0 => !grant.snapshot,
        Some(volume) if volume.layer == grant.layer && volume.lineage != 0 => volume.lineage,
        _ => grant.layer,
    }
}

impl AttachInfo {
    /// Whether this snapshot may have lost writes in a salvage, and so differs from its copies.
    pub fn is_salvaged(&self, snapshot: SnapshotPosition) -> bool {
        self.salvaged_at.iter().any(|at| at.layer == snapshot.layer && snapshot.seq < at.seq)
    }
}
