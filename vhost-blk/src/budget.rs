//! The memory for payloads in flight, which all devices of a process share (ADR 0028).
//!
//! Each queue owns `VHOST_QUEUE_BYTES_OWN` for reads and the same for writes, and borrows the rest.
//! A device may borrow up to `VHOST_DEVICE_BYTES_MAX`, but only while it has borrowed less than
//! remains free. Invariant: a queue without room has requests of its own in flight, and checks
//! again when one completes. So no queue waits for another queue, or has to wake one.
//!
//! A queue with room may start a request of any size. To bound the overshoot, huge requests also
//! need one of the device's permits, which its queues get in FIFO order.

use crate::limits::VHOST_QUEUE_BYTES_MAX;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::Semaphore;

/// The bytes in flight that a virtqueue may always have, however much other queues use. It must
/// borrow the rest of `VHOST_QUEUE_BYTES_MAX` from the shared budget.
const VHOST_QUEUE_BYTES_OWN: usize = 1 << 20;
/// Bytes in flight that the virtqueues of one device may borrow beyond their own: enough for the
/// reads and writes of one full virtqueue.
const VHOST_DEVICE_BYTES_MAX: usize = 2 * VHOST_QUEUE_BYTES_MAX;
/// Number of huge reads, and of huge writes, that a device runs at once. See
/// `VHOST_HUGE_REQUEST_BYTES`.
const VHOST_HUGE_REQUESTS_MAX: usize = 2;
/// Bytes in flight that all virtqueues of a process may borrow beyond their own.
const VHOST_SHARED_BYTES: usize = 1 << 30;

/// The bytes that one device has borrowed, and the total that all devices have borrowed.
#[derive(Debug)]
pub(crate) struct DeviceBudget {
    borrowed: AtomicUsize,
    borrowed_by_all: &'static AtomicUsize,
    pub(crate) huge_reads: Semaphore,
    pub(crate) huge_writes: Semaphore,
}

impl DeviceBudget {
    pub(crate) fn new() -> Self {
        static BORROWED: AtomicUsize = AtomicUsize::new(0);
        Self {
            borrowed: AtomicUsize::new(0),
            borrowed_by_all: &BORROWED,
            huge_reads: Semaphore::new(VHOST_HUGE_REQUESTS_MAX),
            huge_writes: Semaphore::new(VHOST_HUGE_REQUESTS_MAX),
        }
    }

    pub(crate) fn for_queue(&self) -> QueueBudget<'_> {
        QueueBudget { device: self, bytes: 0 }
    }

    fn may_borrow(&self) -> bool {
        let borrowed = self.borrowed.load(Relaxed);
        borrowed < VHOST_DEVICE_BYTES_MAX
            && borrowed + self.borrowed_by_all.load(Relaxed) < VHOST_SHARED_BYTES
    }
}

/// The bytes in flight of one queue's reads, or of its writes. Dropping it releases them.
#[derive(Debug)]
pub(crate) struct QueueBudget<'a> {
    device: &'a DeviceBudget,
    bytes: usize,
}

impl QueueBudget<'_> {
    /// Whether one more request may start, whatever its size.
    pub(crate) fn has_room(&self) -> bool {
        self.bytes < VHOST_QUEUE_BYTES_OWN
            || (self.bytes < VHOST_QUEUE_BYTES_MAX && self.device.may_borrow())
    }

    pub(crate) fn charge(&mut self, bytes: usize) {
        self.bytes += bytes;
        let borrowed = self.borrowed().min(bytes);
        if borrowed > 0 {
            self.device.borrowed.fetch_add(borrowed, Relaxed);
            self.device.borrowed_by_all.fetch_add(borrowed, Relaxed);
        }
    }

    pub(crate) fn release(&mut self, bytes: usize) {
        let returned = self.borrowed().min(bytes);
        self.bytes -= bytes;
        if returned > 0 {
            self.device.borrowed.fetch_sub(returned, Relaxed);
            self.device.borrowed_by_all.fetch_sub(returned, Relaxed);
        }
    }

    fn borrowed(&self) -> usize {
        self.bytes.saturating_sub(VHOST_QUEUE_BYTES_OWN)
    }
}

impl Drop for QueueBudget<'_> {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills 64 queues with requests that never complete.
    fn stall(device: &DeviceBudget) -> Vec<QueueBudget<'_>> {
        let mut queues: Vec<_> = (0..64).map(|_| device.for_queue()).collect();
        for queue in &mut queues {
            while queue.has_room() {
                queue.charge(256 << 10);
            }
        }
        queues
    }

    #[test]
    fn a_stalled_device_takes_its_limit_and_many_leave_each_queue_its_own_bytes() {
        static ALL: AtomicUsize = AtomicUsize::new(0);
        let device = |_| DeviceBudget { borrowed_by_all: &ALL, ..DeviceBudget::new() };
        let devices: Vec<_> = (0..32).map(device).collect();
        let mut queues = stall(&devices[0]);
        assert_eq!(ALL.load(Relaxed), VHOST_DEVICE_BYTES_MAX);
        queues.extend(devices.iter().flat_map(stall));
        assert_eq!(ALL.load(Relaxed), VHOST_SHARED_BYTES);
        let allowed = VHOST_QUEUE_BYTES_OWN..=VHOST_QUEUE_BYTES_MAX;
        assert!(queues.iter().all(|queue| allowed.contains(&queue.bytes)));
        queues[0].release(VHOST_QUEUE_BYTES_MAX - 1);
        drop(queues);
        assert_eq!(ALL.load(Relaxed), 0);
    }
}
