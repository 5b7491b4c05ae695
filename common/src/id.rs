//! Typed ids. Each has its own type, so that a layer id cannot be passed in place of a volume id.
//!
//! The ids of objects are allocated by the MDS and never reused, and 0 is never a valid id.
//! Positions such as [`ChunkIndex`], counters such as [`AttachEpoch`], and the random [`SessionId`]
//! follow their own rules.

use crate::limits::RECOVERY_IDS_SKIPPED;
use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! id_type {
    ($(#[$doc:meta])* $name:ident, $int:ty, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $int);

        impl $name {
            /// The bare integer, for wire and disk formats.
            #[must_use]
            pub const fn get(self) -> $int {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

id_type!(
    /// A volume: a named virtual disk. Survives rename, rollback and resize.
    VolumeId, u64, "vol-"
);
id_type!(
    /// A layer: the chunks written under one identity.
    LayerId, u64, "layer-"
);
id_type!(
    /// A volume snapshot as an object with a name.
    VolumeSnapshotId, u64, "snap-"
);
id_type!(
    /// Volume snapshots of several volumes that were taken at one consistency point.
    SnapshotGroupId, u64, "group-"
);
id_type!(
    /// A service task: a job for one instance of a daemon such as snapclone. The MDS tracks it
    /// until it is done.
    ServiceTaskId, u64, "task-"
);
id_type!(
    /// A policy, which takes snapshots and backups of the volumes that it selects.
    PolicyId, u64, "policy-"
);
id_type!(
    /// Another cluster that this one is paired with. Random, so not even a recovery reuses it.
    PeerId, u64, "peer-"
);
id_type!(
    /// The export of a volume or snapshot over NVMe/TCP. Never reused.
    NvmeExportId, u64, "export-"
);
id_type!(
    /// A host daemon that serves NVMe/TCP. Never reused.
    NvmeGatewayId, u64, "gateway-"
);
id_type!(
    /// A copyset: one Raft group of chunkservers.
    CopysetId, u32, "copyset-"
);
id_type!(
    /// A chunkserver: one process, one data directory, one superblock.
    ChunkserverId, u32, "cs-"
);
id_type!(
    /// One replica of one Raft group. A replica that is created again gets a new id, even on the
    /// same disk.
    ReplicaId, u64, "replica-"
);
id_type!(
    /// A pool of chunkservers over which copysets are made.
    PoolId, u32, "pool-"
);
id_type!(
    /// A directory of the namespace; the root is 1.
    DirectoryId, u64, "dir-"
);
id_type!(
    /// Position of a chunk in its layer, from 0; unit [`crate::limits::CHUNK_BYTES`].
    ChunkIndex, u32, "#"
);
id_type!(
    /// Position of a segment in its layer, from 0; unit [`crate::limits::SEGMENT_BYTES`].
    SegmentIndex, u32, "seg#"
);
id_type!(
    /// Counter of a layer, from 1, raised by each volume snapshot; every write carries it.
    VolumeSeq, u64, "seq-"
);
id_type!(
    /// A counter that the MDS raises each time a volume is attached for writing, starting at 1.
    /// Copysets refuse writes with an older epoch, which fences earlier writers. A read-only attach
    /// has epoch 0.
    AttachEpoch, u64, "attach-epoch-"
);

impl AttachEpoch {
    /// An epoch that no attach ever gets. Used as a fence, it closes a layer to writes permanently.
    pub const LAST: Self = Self(u64::MAX);

    /// Whether this epoch belongs to the same attach as `earlier`, with no other attach in between.
    /// An attach adds 1, whereas a metadata recovery or a pool move adds a multiple of
    /// [`RECOVERY_IDS_SKIPPED`].
    #[must_use]
    pub fn continues(self, earlier: Self) -> bool {
        self.0.checked_sub(earlier.0).is_some_and(|gap| gap.is_multiple_of(RECOVERY_IDS_SKIPPED))
    }

    /// Returns the first later epoch that [continues](Self::continues) this one and is greater than
    /// `used`.
    #[must_use]
    pub const fn continued_above(self, used: Self) -> Self {
        let steps = used.0.saturating_sub(self.0) / RECOVERY_IDS_SKIPPED + 1;
        Self(self.0 + steps * RECOVERY_IDS_SKIPPED)
    }
}

id_type!(
    /// A Raft term.
    Term, u64, "term-"
);
id_type!(
    /// One SDK session: the unit that orders its own retries. Random, 64 bits.
    SessionId, u64, "session-"
);
id_type!(
    /// Counts the connections of one session to one chunkserver, from 1; a newer one retires older
    /// ones.
    ConnectionGeneration, u64, "gen-"
);
