//! Serialises overlapping writes to one volume, across all its handles.
//!
//! If the reply to write A is lost, A is resent. A concurrent write B to the same range could land
//! between the two attempts: a reader sees A, B completes, and A reappears. So B waits for A's
//! outcome. `volume.rs` enters every write, discard and write-zeroes here. A front end whose client
//! retries on its own keeps a second order, starting when it reads a request from the socket. For
//! example, an NBD client that loses a connection resends an unanswered write on another one, and
//! may then overwrite the same range.
//!
//! Invariants: a write waits only for earlier overlapping writes, so this cannot deadlock. A write
//! that finishes or is dropped wakes all its waiters. The front ends' IO in flight bounds the
//! memory. Without overlap, a write costs a lock and a scan of the writes in flight. An abandoned
//! write (IO timeout, dropped future) leaves the order; the next one settles it before it is sent
//! (`abandoned.rs`). A volume does not order reads against concurrent writes; a front end may.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

#[derive(Debug)]
struct OrderedWrite {
    range: Range<u64>,
    blocks_reads: bool,
    /// One sender for each IO that waits for this write. Removing the entry drops the senders,
    /// which wakes those IOs.
    waiters: Vec<oneshot::Sender<()>>,
}

impl OrderedWrite {
    const fn overlaps(&self, range: &Range<u64>) -> bool {
        self.range.start < range.end && range.start < self.range.end
    }
}

#[derive(Debug, Default)]
struct WriteOrderState {
    next: u64,
    active: BTreeMap<u64, OrderedWrite>,
}

/// The writes in flight to one volume.
#[derive(Debug, Default)]
pub struct WriteOrder(Mutex<WriteOrderState>);

/// One write's position in the order. Dropping it removes the write.
#[derive(Debug)]
pub struct QueuedWrite {
    order: Arc<WriteOrder>,
    number: u64,
    range: Range<u64>,
}

impl WriteOrder {
    /// Queues a write to a range of bytes. Never waits.
    #[must_use]
    pub fn enter(self: &Arc<Self>, range: Range<u64>) -> QueuedWrite {
        let mut state = self.0.lock();
        let number = state.next;
        state.next += 1;
        state.active.insert(
            number,
            OrderedWrite { range: range.clone(), blocks_reads: false, waiters: vec![] },
        );
        QueuedWrite { order: self.clone(), number, range }
    }

    /// Waits for the currently queued writes that overlap `range` and block reads.
    /// Cancellation-safe.
    pub async fn ready_to_read(&self, range: Range<u64>) {
        let next = self.0.lock().next;
        self.wait_below(next, |write| write.blocks_reads && write.overlaps(&range)).await;
    }

    /// Waits up to `time_limit` for the currently queued writes that overlap `range`. Returns
    /// whether all of them have ended.
    pub(crate) async fn ends_within(&self, range: &Range<u64>, time_limit: Duration) -> bool {
        let next = {
            let state = self.0.lock();
            if !state.active.values().any(|write| write.overlaps(range)) {
                return true;
            }
            state.next
        };
        let ended = self.wait_below(next, |write| write.overlaps(range));
        !time_limit.is_zero() && tokio::time::timeout(time_limit, ended).await.is_ok()
    }

    /// Waits for all writes that are queued now, without delaying later writes.
    pub fn drained(self: &Arc<Self>) -> impl Future<Output = ()> + use<> {
        let order = Arc::clone(self);
        let next = order.0.lock().next;
        async move { order.wait_below(next, |_| true).await }
    }

    async fn wait_below(&self, number: u64, blocks: impl Fn(&OrderedWrite) -> bool + Copy) {
        while let Some(gone) = self.earlier(number, blocks) {
            // An error is the expected signal: the sender was dropped with the entry.
            let _ = gone.await;
        }
    }

    /// If `blocks` returns true for a queued write, returns a receiver that completes when that
    /// write ends.
    fn earlier(
        &self,
        number: u64,
        blocks: impl Fn(&OrderedWrite) -> bool,
    ) -> Option<oneshot::Receiver<()>> {
        let mut state = self.0.lock();
        let (_, entry) = state.active.range_mut(..number).find(|(_, entry)| blocks(entry))?;
        let (sender, receiver) = oneshot::channel();
        // Drop cancelled waiters before the list grows. A write may wait for space for hours, while
        // many reads start waiting for it and give up.
        if entry.waiters.len() == entry.waiters.capacity() {
            entry.waiters.retain(|waiter| !waiter.is_closed());
        }
        entry.waiters.push(sender);
        Some(receiver)
    }
}

impl QueuedWrite {
    /// Waits until no earlier write overlaps this one. Cancellation-safe.
    pub async fn ready(&self) {
        self.order.wait_below(self.number, |write| write.overlaps(&self.range)).await;
    }

    /// Makes [`WriteOrder::ready_to_read`] wait for this write.
    pub fn block_reads(&self) {
        if let Some(write) = self.order.0.lock().active.get_mut(&self.number) {
            write.blocks_reads = true;
        }
    }
}

impl Drop for QueuedWrite {
    fn drop(&mut self) {
        let entry = self.order.0.lock().active.remove(&self.number);
        assert!(entry.is_some(), "a write keeps its place in the order until it is dropped");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn overlapping_writes_run_in_order_and_others_at_once() {
        let order = Arc::new(WriteOrder::default());
        let first = order.enter(0..4096);
        let second = order.enter(4095..8192);
        let apart = order.enter(8192..8193);
        let third = order.enter(0..1);
        assert!(first.ready().now_or_never().is_some());
        assert!(apart.ready().now_or_never().is_some());
        let mut waits_second = Box::pin(second.ready());
        let mut waits_third = Box::pin(third.ready());
        assert!((&mut waits_second).now_or_never().is_none());
        assert!((&mut waits_third).now_or_never().is_none());
        drop(first);
        assert!(waits_second.now_or_never().is_some());
        assert!(waits_third.now_or_never().is_some());
    }

    #[test]
    fn a_later_write_does_not_overtake_one_that_waits() {
        let order = Arc::new(WriteOrder::default());
        let first = order.enter(0..10);
        let second = order.enter(5..15);
        let third = order.enter(12..20);
        assert!(
            third.ready().now_or_never().is_none(),
            "it overlaps the second, which waits for the first"
        );
        drop(first);
        assert!(second.ready().now_or_never().is_some());
        assert!(third.ready().now_or_never().is_none());
        drop(second);
        assert!(third.ready().now_or_never().is_some());
    }
}
