//! How many tasks an instance works on at once. No IO.
//!
//! Invariant: restores and snapshots never wait for the slots of backups, which may take days.

use ogee_proto::mds::TaskKind;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const SNAPSHOT_SLOTS: usize = 4;
/// The number of last free slots that are kept for fairness: the MDS does not fill them with the
/// tasks of a tenant that already occupies a slot of this instance.
const RESERVED_SLOTS: usize = 2;

/// What a slot is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotKind {
    /// Any task but a restore.
    Ordinary,
    Restore,
    /// An extra slot for a task that needs no repository, such as taking snapshots. It is used only
    /// while all ordinary slots are busy.
    Snapshot,
}

#[derive(Debug)]
pub(super) struct Slots {
    /// The free slots of each kind, indexed by [`SlotKind`].
    permits: [Arc<Semaphore>; 3],
}

/// The right to work on one task.
pub(super) struct Slot {
    permit: OwnedSemaphorePermit,
    pub(super) kind: SlotKind,
}

impl Slot {
    pub(super) fn suits(&self, task: TaskKind) -> bool {
        // Pool moves never use these slots, because a separate worker runs them.
        task != TaskKind::Move && (self.kind == SlotKind::Restore) == (task == TaskKind::Restore)
    }

    /// Whether this is one of the last [`RESERVED_SLOTS`] free slots of its kind.
    pub(super) fn is_reserved(&self) -> bool {
        self.permit.semaphore().available_permits() < RESERVED_SLOTS
    }
}

impl Slots {
    pub(super) fn new(tasks: usize) -> Self {
        Self {
            permits: [tasks, tasks, SNAPSHOT_SLOTS].map(|count| Arc::new(Semaphore::new(count))),
        }
    }

    /// The slots to offer to the MDS: one for a restore and one for another task, if they are free.
    pub(super) fn free(&self) -> Vec<Slot> {
        let get = |kind: SlotKind| {
            let permit = self.permits[kind as usize].clone().try_acquire_owned().ok()?;
            Some(Slot { permit, kind })
        };
        let other = get(SlotKind::Ordinary).or_else(|| get(SlotKind::Snapshot));
        get(SlotKind::Restore).into_iter().chain(other).collect()
    }

    /// Waits for an ordinary slot.
    pub(super) async fn ordinary(&self) -> Slot {
        let kind = SlotKind::Ordinary;
        let permit = self.permits[kind as usize].clone().acquire_owned().await;
        Slot { permit: permit.expect("nothing closes the semaphore"), kind }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_two_slots_are_reserved_and_restores_and_snapshots_have_their_own() {
        let slots = Slots::new(3);
        let _backups = [false, true, true].map(|is_reserved| {
            let slot = slots.free().pop().unwrap();
            assert_eq!((slot.kind, slot.is_reserved()), (SlotKind::Ordinary, is_reserved));
            slot
        });
        let left = Vec::from_iter(slots.free().iter().map(|slot| slot.kind));
        assert_eq!(left, [SlotKind::Restore, SlotKind::Snapshot]);
    }
}
