//! Per-volume locks for multi-command operations: snapshots, clones of live volumes, rollbacks.
//!
//! Invariants: while a [`VolumeOpGuard`] exists, no other operation runs on the volume, and the
//! leader tasks skip its unfinished snapshots. An idle volume uses no memory. The state machine
//! does not rely on these locks, because each command carries its preconditions.

use ogee_common::id::VolumeId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

type Locks = Arc<Mutex<HashMap<VolumeId, Arc<AsyncMutex<()>>>>>;

/// The volumes with an operation in progress.
#[derive(Debug, Default)]
pub(crate) struct VolumeOps(Locks);

/// Holds a volume's operation lock until dropped.
#[derive(Debug)]
pub(crate) struct VolumeOpGuard {
    locks: Locks,
    volume: VolumeId,
    guard: Option<OwnedMutexGuard<()>>,
}

impl VolumeOps {
    fn of(&self, volume: VolumeId) -> Arc<AsyncMutex<()>> {
        let mut locks = self.0.lock();
        locks.entry(volume).or_default().clone()
    }

    fn op_guard(&self, volume: VolumeId, guard: OwnedMutexGuard<()>) -> VolumeOpGuard {
        VolumeOpGuard { locks: self.0.clone(), volume, guard: Some(guard) }
    }

    /// Acquires the volume's lock. The timeouts of earlier operations bound the wait.
    pub(crate) async fn wait(&self, volume: VolumeId) -> VolumeOpGuard {
        let guard = self.of(volume).lock_owned().await;
        self.op_guard(volume, guard)
    }

    /// Acquires the volume's lock if it is free.
    pub(crate) fn try_now(&self, volume: VolumeId) -> Option<VolumeOpGuard> {
        let guard = self.of(volume).try_lock_owned().ok()?;
        Some(self.op_guard(volume, guard))
    }
}

impl VolumeOpGuard {
    pub(crate) const fn volume(&self) -> VolumeId {
        self.volume
    }
}

impl Drop for VolumeOpGuard {
    fn drop(&mut self) {
        self.guard = None;
        let mut locks = self.locks.lock();
        // Each waiter holds a reference, and no new waiter can appear while the map is locked.
        if locks.get(&self.volume).is_some_and(|lock| Arc::strong_count(lock) == 1) {
            locks.remove(&self.volume);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn turns_follow_each_other_and_leave_nothing() {
        let ops = VolumeOps::default();
        let first = ops.wait(VolumeId(1)).await;
        assert!(ops.try_now(VolumeId(1)).is_none());
        assert!(ops.try_now(VolumeId(2)).is_some(), "another volume");
        let waiting = ops.wait(VolumeId(1));
        let (second, ()) = tokio::join!(waiting, async { drop(first) });
        assert!(ops.try_now(VolumeId(1)).is_none());
        drop(second);
        assert!(ops.0.lock().is_empty());
    }
}
