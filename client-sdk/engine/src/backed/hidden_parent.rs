//! An attach's state for the parent of a lazy clone (ADR 0040).
//!
//! A page that equals the parent's page is never copied up, so it stays missing. A backup block
//! is *settled* once this attach has seen that all its differing pages are present. From then on
//! the plain device serves the block. Invariants:
//! - A block is compared only with a complete parent, because the content that copysets hold for a
//!   lazy parent is still changing.
//! - Only writers settle blocks. A salvage may undo a copy-up, and it ends the attaches of writers
//!   but not those of readers.

use crate::block_device::SnapshotPosition;
use ogee_common::id::{LayerId, VolumeSeq};
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::mds::Ancestor;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// The parent of a lazily restored clone. Readers must see the backup's content instead of the
/// parent's, so the parent counts as *hidden*.
#[derive(Debug)]
pub(crate) struct HiddenParent {
    pub(crate) position: SnapshotPosition,
    /// Number of hidden layers: the parent and its ancestors.
    pub(crate) layers: u8,
    is_complete: AtomicBool,
    /// The blocks that are settled, as a sparse bitmap in words of 64 blocks.
    settled: Mutex<HashMap<u64, u64>>,
}

impl HiddenParent {
    /// Creates the state from the lazy layer's ancestry. Returns `None` if the layer has no parent.
    pub(crate) fn of(ancestry: &[Ancestor]) -> Option<Self> {
        let Ancestor { layer, seq } = *ancestry.first()?;
        Some(Self {
            position: SnapshotPosition { layer: LayerId(layer), seq: VolumeSeq(seq) },
            // Cannot overflow in practice: a grant with that many ancestors is rejected.
            layers: u8::try_from(ancestry.len()).unwrap_or(u8::MAX),
            is_complete: AtomicBool::new(false),
            settled: Mutex::default(),
        })
    }

    /// Whether the MDS has reported that the parent needs no backup. Only writers are told.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire) || sim::injected(InjectedBug::TrustLazyParent)
    }

    /// Marks the parent as complete. Returns false if it was already marked.
    pub(crate) fn complete(&self) -> bool {
        !self.is_complete.swap(true, Ordering::AcqRel)
    }

    pub(crate) fn is_settled(&self, block: u64) -> bool {
        self.settled.lock().get(&(block / 64)).is_some_and(|word| word >> (block % 64) & 1 == 1)
    }

    pub(crate) fn settle(&self, block: u64) {
        *self.settled.lock().entry(block / 64).or_default() |= 1 << (block % 64);
    }
}
