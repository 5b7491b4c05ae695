//! How many tasks an instance works on at once. No IO.
//!
//! Invariants: no more tasks work with a repository than configured. Those may take days, so tasks
//! that only take snapshots have spare slots. Tenants' own policies leave one slot to the others,
//! unless there is only one.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const SPARE_SLOTS: usize = 4;

#[derive(Debug)]
pub(super) struct Slots {
    ordinary: Arc<Semaphore>,
    spare: Arc<Semaphore>,
    /// A backup of a tenant's policy also holds one of these.
    for_tenants: Arc<Semaphore>,
}

/// The right to work on one task.
pub(super) struct Slot {
    _permit: OwnedSemaphorePermit,
    for_tenant: Option<OwnedSemaphorePermit>,
    /// It is only for a task without a repository.
    pub(super) is_spare: bool,
}

impl Slot {
    pub(super) const fn suits_tenant(&self) -> bool {
        self.for_tenant.is_some()
    }

    /// Gives back what its task does not need.
    pub(super) fn fitted(self, is_for_tenant: bool) -> Self {
        Self { for_tenant: self.for_tenant.filter(|_| is_for_tenant), ..self }
    }
}

async fn acquire(permits: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    permits.clone().acquire_owned().await.expect("nothing closes the semaphore")
}

impl Slots {
    pub(super) fn new(tasks: usize) -> Self {
        let [ordinary, spare, for_tenants] =
            [tasks, SPARE_SLOTS, tasks.max(2) - 1].map(|count| Arc::new(Semaphore::new(count)));
        Self { ordinary, spare, for_tenants }
    }

    /// A slot for a new task: a spare one if no other is free.
    pub(super) async fn next(&self) -> Slot {
        let (permit, is_spare) = tokio::select! {
            biased;
            permit = acquire(&self.ordinary) => (permit, false),
            permit = acquire(&self.spare) => (permit, true),
        };
        let for_tenant = self.for_tenants.clone().try_acquire_owned().ok();
        Slot { _permit: permit, for_tenant, is_spare }
    }

    /// A slot for a task that has given up its own.
    pub(super) async fn again(&self, is_for_tenant: bool) -> Slot {
        let for_tenant = if is_for_tenant { Some(acquire(&self.for_tenants).await) } else { None };
        Slot { _permit: acquire(&self.ordinary).await, for_tenant, is_spare: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn tenants_leave_a_slot_and_snapshots_need_none() {
        let slots = Slots::new(2);
        let tenant = slots.next().await.fitted(true);
        assert!(tenant.suits_tenant() && slots.again(true).now_or_never().is_none());
        let other = slots.next().await;
        assert!(!other.suits_tenant() && !other.is_spare);
        assert!(slots.next().await.is_spare);
        drop(tenant);
        assert!(slots.next().await.suits_tenant());
    }
}
