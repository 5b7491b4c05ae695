//! What an attach knows of the parent of a lazy clone (ADR 0040).
//!
//! A page that equals the parent's is never copied up, so it stays missing. A block is *settled*
//! once this attach has seen that all its other missing pages are copied up. The plain device then
//! serves it. Invariants:
//! - A block is compared only with a complete parent. A lazy one still changes in the copysets.
//! - Only writers settle blocks. A salvage may undo a copy-up, and it ends only their attaches.

use crate::block_device::SnapshotPosition;
use ogee_common::id::{LayerId, VolumeSeq};
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::mds::Ancestor;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// The parent of a lazy layer. The backup hides it from readers.
#[derive(Debug)]
pub(crate) struct HiddenParent {
    pub(crate) position: SnapshotPosition,
    /// The parent and its ancestors.
    pub(crate) layers: u8,
    is_complete: AtomicBool,
    /// A sparse bitmap of blocks.
    settled: Mutex<HashMap<u64, u64>>,
}

impl HiddenParent {
    /// Takes the ancestry of the lazy layer. `None` if that is empty.
    pub(crate) fn of(ancestry: &[Ancestor]) -> Option<Self> {
        let Ancestor { layer, seq } = *ancestry.first()?;
        Some(Self {
            position: SnapshotPosition { layer: LayerId(layer), seq: VolumeSeq(seq) },
            // A grant with so many is rejected.
            layers: u8::try_from(ancestry.len()).unwrap_or(u8::MAX),
            is_complete: AtomicBool::new(false),
            settled: Mutex::default(),
        })
    }

    /// Whether the MDS has said that the parent needs no backup. It tells only writers.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire) || sim::injected(InjectedBug::TrustLazyParent)
    }

    /// Returns whether this is news.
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
