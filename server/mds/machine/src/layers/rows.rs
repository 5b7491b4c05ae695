//! The rows of layers, their segments and their tasks. `docs/internals/formats/mds.md` has their
//! byte formats.

use ogee_common::id::{
    AttachEpoch, CopysetId, LayerId, PoolId, SegmentIndex, VolumeId, VolumeSeq, VolumeSnapshotId,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A write hold, which permits one switch of a volume to its layers in another pool. It records the
/// volume's epoch and attach at the time when the hold began, and is valid only while they are
/// unchanged. See [`crate::attach::holds`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// A random number that identifies this hold.
    pub token: u64,
    pub epoch: AttachEpoch,
    pub attached: Option<AttachEpoch>,
}

/// The layer and seq from which a layer reads the pages that it has not written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParentRef {
    pub layer: LayerId,
    /// The seq to read it at.
    pub seq: VolumeSeq,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerRow {
    /// The volume that owns this layer.
    pub volume: VolumeId,
    /// The pool in which the layer's segments are allocated.
    pub pool: PoolId,
    /// The sequence number that new writes to this layer carry. Each snapshot raises it.
    pub seq: VolumeSeq,
    pub parent: Option<ParentRef>,
    /// Number of ancestors at creation.
    pub depth: u32,
    /// Whether it is a volume's head.
    pub head: bool,
    /// The number of snapshots of this layer, including hidden ones.
    pub snapshots: u32,
    /// Segments placed for this layer itself.
    pub segments: u32,
    /// The number of segments that the layer's ancestors had placed when it was created.
    pub inherited: u32,
    /// An attach ended without a detach while this was the head: its client may still send writes.
    pub unclean: bool,
    /// Every copyset of the layer rejects writes with a seq below this one, or has been ordered to.
    /// 0 if the layer was never sealed.
    pub min_seq: VolumeSeq,
    /// Number of pending seal tasks for snapshots.
    pub seals: u32,
    /// Snapshots in state [`crate::snapshots::rows::SnapshotState::Confirming`].
    pub confirming: u32,
    /// The layer is being deleted. Only the deletion task refers to it.
    pub dropping: bool,
    /// The layer's seq at the last salvage that may have changed the data of its snapshots, or 0 if
    /// there was none. Older snapshots must not be the base of an incremental copy. A metadata
    /// recovery sets this above `seq`: see [`crate::layers::gc::skip_lost_seqs`].
    pub salvaged_at: VolumeSeq,
    /// The volume's head layer from before its first pool move. `None` if this layer did not come
    /// from a pool move.
    pub lineage: Option<LayerId>,
    pub hold: Option<Hold>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentRow {
    /// A copyset per chunk, in chunk order.
    pub copysets: Vec<CopysetId>,
    /// The layer's seq at placement. Children at this seq or later inherit the placement.
    pub seq: VolumeSeq,
    /// A seal task that must finish before the layer's writer may see this placement.
    pub sealing: Option<u64>,
}

impl SegmentRow {
    /// A placement with seq 0, which children at any seq inherit.
    pub const fn for_all_children(copysets: Vec<CopysetId>) -> Self {
        Self { copysets, seq: VolumeSeq(0), sealing: None }
    }
}

/// A span of layers that all their copysets have deleted. The key is its last id. Spans neither
/// overlap nor touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedLayersRow {
    pub first: LayerId,
}

/// Links a parent to a child. The key is `(parent layer, parent seq, child layer)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChildRow;

/// What every copyset of a layer must do once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskKind {
    /// Refuse writes with a lower seq.
    Seal(VolumeSeq),
    DropLayer,
    /// Merge the versions in `(after, seq]` into the one in `(seq, next]`.
    DropVersion {
        /// The next older seq that is needed; 0 if none.
        after: VolumeSeq,
        /// The newest seq that is merged away, because no snapshot needs it any more.
        seq: VolumeSeq,
        /// The next newer seq that is needed.
        next: VolumeSeq,
    },
    /// Copy into the layer what it reads from its ancestors.
    Flatten {
        /// The lowest seq at which a snapshot or the volume still reads this layer.
        needed: VolumeSeq,
    },
    /// Refuse clients with a lower attach epoch.
    Fence(AttachEpoch),
    /// Record that a restore or an import has written all its data to the layer, so that a later
    /// salvage can tell unwritten pages from lost ones.
    MarkFilled,
}

/// What happens when a task is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskEffect {
    None,
    /// The snapshot is ready.
    SnapshotReady(VolumeSnapshotId),
    /// The segment may be used.
    SegmentOpen(SegmentIndex),
    /// The layer's rows are deleted.
    LayerGone,
    /// The layer drops its parent.
    Flattened,
    /// Live reads of a former head are now refused. Only an attach after a pool move waits for
    /// this.
    ReadersRefused,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRow {
    pub layer: LayerId,
    pub kind: TaskKind,
    pub effect: TaskEffect,
    /// Number of copysets that have not finished.
    pub remaining: u32,
}

/// Marks a task as pending in one copyset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskTodoRow;

/// A layer's running flatten. See [`crate::layers::flatten`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlattenRow {
    pub task: u64,
    /// Number of copysets that the task started with.
    pub total: u32,
    pub started_unix_ms: u64,
}

/// The ancestry that a layer had before it was flattened, nearest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerAncestryRow(pub Vec<ParentRef>);

/// Links a snapshot to the copy that a pool move has made of it in another pool. The key is
/// `(original's layer, copy's pool, original's seq)`, and the value is the copy's layer and seq.
/// Either snapshot may have been deleted since.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CounterpartRow(pub ParentRef);

/// A layer whose first content came from a restore or an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilledRow {
    /// The layer that has the mark: this one, or an ancestor from before a flatten.
    pub origin: LayerId,
    pub size_bytes: u64,
    /// The copysets that were ordered to record the mark.
    pub copysets: BTreeSet<CopysetId>,
    /// Whether one of those copysets may have lost log entries since then.
    pub went_back: bool,
}
