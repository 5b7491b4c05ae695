//! [`ShortReads`] batches the row loads of one event loop iteration onto a few blocking threads.
//!
//! Waking a thread costs as much as reading a row from the page cache, so fast reads share a
//! thread.
//!
//! Invariants: no read waits for later ones to arrive. When reads are slow because they reach the
//! device, each gets its own thread, so that the device can serve them in parallel.

use super::error::{ChunkStoreError, Result};
use ogee_common::{clock, sim};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::oneshot;

/// The target duration of one batch of reads, in microseconds.
const BATCH_MICROS: u64 = 300;
/// The largest batch. One unexpectedly slow read delays all the others in its batch.
const BATCH_READS_MAX: usize = 16;

/// A read that runs on a blocking thread and returns a closure that delivers its result.
type Read = Box<dyn FnOnce() -> Box<dyn FnOnce() + Send> + Send>;

#[derive(Default)]
pub(crate) struct ShortReads {
    queue: Mutex<Vec<Read>>,
    /// What a read of the last batch took on average.
    read_micros: AtomicU64,
}

impl ShortReads {
    /// Like [`super::error::blocking`], for a read of a few records.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, result) = oneshot::channel();
        self.push(Box::new(move || {
            let outcome = read();
            Box::new(move || drop(sender.send(outcome)))
        }));
        result.await.map_err(|_| ChunkStoreError::Stopped)?
    }

    fn push(self: &Arc<Self>, read: Read) {
        let mut queue = self.queue.lock();
        queue.push(read);
        if queue.len() == 1 {
            // The new task runs after those that are ready now, so their reads join this batch.
            tokio::spawn(Arc::clone(self).hand_over());
        }
    }

    async fn hand_over(self: Arc<Self>) {
        let fitting = BATCH_MICROS / self.read_micros.load(Ordering::Relaxed).max(1);
        let size = usize::try_from(fitting).unwrap_or(usize::MAX).clamp(1, BATCH_READS_MAX);
        let mut reads = std::mem::take(&mut *self.queue.lock()).into_iter();
        while reads.len() > size {
            tokio::spawn(Arc::clone(&self).run_batch(reads.by_ref().take(size).collect()));
        }
        self.run_batch(reads.collect()).await;
    }

    async fn run_batch(self: Arc<Self>, reads: Vec<Read>) {
        let done = sim::spawn_blocking(move || {
            let began = clock::now();
            let done: Vec<_> = reads.into_iter().map(|read| read()).collect();
            let micros = clock::micros(began.elapsed()) / done.len() as u64;
            self.read_micros.store(micros, Ordering::Relaxed);
            done
        });
        done.await.into_iter().flatten().for_each(|deliver| deliver());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use ogee_test_support::wait;
    use std::sync::Barrier;

    #[tokio::test]
    async fn quick_reads_share_a_thread_and_slow_ones_run_at_once() {
        let reads = Arc::<ShortReads>::default();
        let threads = join_all((0..8).map(|_| reads.run(|| Ok(std::thread::current().id())))).await;
        let threads: Vec<_> = threads.into_iter().flatten().collect();
        assert_eq!(threads, [threads[0]; 8]);

        reads.read_micros.store(BATCH_MICROS, Ordering::Relaxed);
        let all = std::iter::repeat_n(Arc::new(Barrier::new(8)), 8);
        let slow = all.map(|barrier| reads.run(move || Ok(barrier.wait())));
        wait::watched("reads that wait for each other", join_all(slow)).await;
    }
}
