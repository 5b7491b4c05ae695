//! The public types of an attach: how a caller asks for it, why it fails, and what was granted.

use crate::backup_source::UnknownRepository;
use crate::block_device::SnapshotPosition;
use crate::mds_client::MdsCallError;
use ogee_common::id::{AttachEpoch, LayerId, VolumeId};
use ogee_common::name::VolumeRef;

/// How to open a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Read and write; raises the fence against every earlier writer.
    ReadWrite {
        /// Take it from another client that has it attached.
        steal: bool,
    },
    /// Read and write, continuing this client's attach. The MDS refuses (`attached`, `fenced`)
    /// unless this client currently has the volume.
    Resume,
    /// Like `ReadWrite`, for a caller with cached data. The MDS refuses (`attached`, `fenced`) if
    /// another client has attached the volume for writing since `epoch`.
    ReadWriteAfter {
        /// The last attach that the caller knows of.
        epoch: AttachEpoch,
        /// Take the volume from the client of that attach.
        steal: bool,
    },
    /// Read a snapshot, or the live volume while others may write it.
    ReadOnly,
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
    /// The layer read and written.
    pub layer: LayerId,
    /// The attach epoch; 0 when read-only.
    pub epoch: AttachEpoch,
    /// Bytes of a logical sector: IO is in multiples of it.
    pub sector_bytes: u32,
    /// The seq that each visible layer had at its last salvage, if it had one.
    pub salvaged_at: Vec<SnapshotPosition>,
}

impl AttachInfo {
    /// Whether this snapshot may have lost writes in a salvage, and so differs from its copies.
    pub fn is_salvaged(&self, snapshot: SnapshotPosition) -> bool {
        self.salvaged_at.iter().any(|at| at.layer == snapshot.layer && snapshot.seq < at.seq)
    }
}
