//! Limits the bytes that a process has in flight to or from one S3 server, and schedules the
//! transfers that must wait.
//!
//! The window is as many bytes as the path delivers within the *horizon*: twice the time that a block
//! takes on an uncrowded path, and at least [`HORIZON_MIN`]. So it grows while more requests bring
//! more bytes, and stops when they only slow each other down. See `docs/internals/s3.md`.
//!
//! Invariants: transfers for guests have priority, but one background transfer may always run.
//! Tasks are served round-robin. A future that waits for a [`Slot`] or holds one must keep being
//! polled, or it blocks the other tasks.

use crate::limits::BACKUP_BLOCKS_PARALLEL;
use ogee_client::Urgency;
use ogee_common::clock::{self, Instant};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::oneshot;

/// This many transfers may always run, so that one uses the link while the other awaits its reply.
const TRANSFERS_MIN: usize = 2;
/// Transfers that are quicker than this never shrink the window.
const HORIZON_MIN: Duration = Duration::from_secs(2);
/// The time of an uncrowded transfer is measured again after this many horizons.
const MEASURE_EVERY: u32 = 32;
/// The window is at most this many times the bytes that were recently delivered. A traffic shaper
/// lets an initial burst pass, which would otherwise inflate the estimate.
const GROWTH_MAX: u64 = 8;
/// A smaller transfer counts as this many bytes, because it takes a connection too.
const TRANSFER_BYTES_MIN: u64 = 16 << 10;
/// While at least [`BACKUP_BLOCKS_PARALLEL`] transfers are running, a block of unknown size is
/// assumed to have at least this many bytes. The recent average alone could admit too many, because
/// large blocks may follow a series of small ones.
const GUESS_BYTES_MIN: u64 = 512 << 10;
/// When admitting background work, count a guest's transfer as this many times its size.
const GUEST_WEIGHT: u64 = 4;

/// The task on whose behalf a transfer is made. Clones share one place in the round-robin order.
#[derive(Debug, Clone, Default)]
pub(super) struct Requester {
    last_turn: Arc<AtomicU64>,
    pub(super) urgency: Urgency,
}

#[derive(Debug)]
struct Waiting {
    requester: Requester,
    bytes: Option<u64>,
    start: oneshot::Sender<Result<(), &'static str>>,
}

#[derive(Debug)]
struct Running {
    urgency: Urgency,
    bytes: u64,
    /// When its latest attempt began.
    began: Instant,
    /// Its part of the path's time, which the running transfers share equally.
    share: Duration,
    /// Whether more than [`TRANSFERS_MIN`] ran at some time.
    was_crowded: bool,
}

#[derive(Debug)]
struct Delivery {
    bytes: u64,
    share: Duration,
    ended: Instant,
}

#[derive(Debug, Default)]
struct WindowState {
    /// The source of both transfer ids and the sequence numbers that order the tasks round-robin.
    counter: u64,
    waiting: BTreeMap<u64, Waiting>,
    running: BTreeMap<u64, Running>,
    /// The deliveries within the horizon before the last one, oldest first, and their sums.
    delivered: VecDeque<Delivery>,
    delivered_bytes: u64,
    delivered_shares: Duration,
    shared_until: Option<Instant>,
    limit_bytes: u64,
    /// The duration of the last measured transfer that ran with at most [`TRANSFERS_MIN`] in
    /// flight, and when it was measured.
    uncrowded: Duration,
    measured: Option<Instant>,
}

impl WindowState {
    fn horizon(&self) -> Duration {
        (self.uncrowded * 2).max(HORIZON_MIN)
    }

    fn mean_bytes(&self) -> u64 {
        self.delivered_bytes.checked_div(self.delivered.len() as u64).unwrap_or_default()
    }

    /// The waiting transfer of a guest, or of background work, whose task has waited longest.
    fn first(&self, is_urgent: bool) -> Option<u64> {
        let kind =
            self.waiting.iter().filter(|(_, w)| w.requester.urgency.is_raised() == is_urgent);
        kind.min_by_key(|(_, w)| w.requester.last_turn.load(Relaxed)).map(|(id, _)| *id)
    }

    fn expected_bytes(&self, waiting: &Waiting) -> u64 {
        let least = if self.running.len() < BACKUP_BLOCKS_PARALLEL { 0 } else { GUESS_BYTES_MIN };
        waiting.bytes.unwrap_or(self.mean_bytes().max(least)).max(TRANSFER_BYTES_MIN)
    }

    /// The transfer that may start now.
    fn next(&self) -> Option<u64> {
        let fits = |id: &u64, guest_weight: u64| {
            let weigh =
                |r: &Running| r.bytes * if r.urgency.is_raised() { guest_weight } else { 1 };
            let in_flight: u64 = self.running.values().map(weigh).sum();
            self.running.len() < TRANSFERS_MIN
                || in_flight + self.expected_bytes(&self.waiting[id]) <= self.limit_bytes
        };
        let guests = self.running.values().filter(|r| r.urgency.is_raised()).count();
        let starved = || self.first(false).filter(|_| guests == self.running.len());
        match self.first(true) {
            Some(id) if guests == 0 => Some(id),
            Some(id) => starved().or_else(|| fits(&id, 1).then_some(id)),
            None => starved().or_else(|| self.first(false).filter(|id| fits(id, GUEST_WEIGHT))),
        }
    }

    fn admit(&mut self) {
        while let Some((id, waiting)) = self.next().and_then(|id| self.waiting.remove_entry(&id)) {
            let bytes = self.expected_bytes(&waiting);
            let Requester { last_turn, urgency } = waiting.requester;
            self.counter += 1;
            last_turn.store(self.counter, Relaxed);
            self.running.insert(
                id,
                Running {
                    urgency,
                    bytes,
                    began: clock::now(),
                    share: Duration::ZERO,
                    was_crowded: false,
                },
            );
            if self.running.len() > TRANSFERS_MIN {
                self.running.values_mut().for_each(|running| running.was_crowded = true);
            }
            // If the receiver is gone, its slot is about to be dropped.
            let _ = waiting.start.send(Ok(()));
        }
    }

    fn deliver(&mut self, transfer: &Running) {
        let Running { bytes, began, share, was_crowded, .. } = *transfer;
        let now = clock::now();
        // Measure only blocks of typical size. One that compresses well would understate the time.
        if !was_crowded && bytes * 2 >= self.mean_bytes() {
            self.uncrowded = now - began;
            self.measured = Some(now);
        }
        let horizon = self.horizon();
        while let Some(old) = self.delivered.pop_front_if(|old| now - old.ended >= horizon) {
            self.delivered_bytes -= old.bytes;
            self.delivered_shares -= old.share;
        }
        self.delivered.push_back(Delivery { bytes, share, ended: now });
        self.delivered_bytes += bytes;
        self.delivered_shares += share;
        let covered_micros = clock::micros(self.delivered_shares).max(1);
        let percent = (clock::micros(horizon) * 100).div_ceil(covered_micros).min(GROWTH_MAX * 100);
        let limit = self.delivered_bytes * percent / 100;
        let is_quick = now - began < HORIZON_MIN;
        self.limit_bytes = if is_quick { limit.max(self.limit_bytes) } else { limit };
        // If the measurement of an uncrowded transfer is old, shrink the window to its minimum to
        // take a new one. Skip that if a new measurement could not change anything.
        let is_old = self.measured.is_none_or(|at| now - at > horizon * MEASURE_EVERY);
        let holds_back = !is_quick && !self.waiting.is_empty();
        if is_old && (holds_back || horizon > HORIZON_MIN) {
            self.limit_bytes = 0;
        }
    }
}

/// One direction of the path to a server.
#[derive(Debug, Default)]
pub(super) struct TransferWindow(Mutex<WindowState>);

impl TransferWindow {
    /// Locks the state, and divides the time since the last call equally among the running
    /// transfers.
    fn state(&self) -> MutexGuard<'_, WindowState> {
        let mut state = self.0.lock();
        let now = clock::now();
        let passed = now - state.shared_until.replace(now).unwrap_or(now);
        let count = u32::try_from(state.running.len()).unwrap_or(u32::MAX);
        state.running.values_mut().for_each(|running| running.share += passed / count);
        state
    }

    /// Waits for room for a transfer of `bytes`, or of an unknown size. Fails with the reason of
    /// another transfer that has given up on the server meanwhile.
    pub(super) async fn enter(
        &self,
        requester: &Requester,
        bytes: Option<u64>,
    ) -> Result<Slot<'_>, &'static str> {
        let (start, started) = oneshot::channel();
        let slot = {
            let mut state = self.state();
            state.counter += 1;
            let id = state.counter;
            state.waiting.insert(id, Waiting { requester: requester.clone(), bytes, start });
            state.admit();
            Slot { window: self, id }
        };
        started.await.expect("only the slot drops the sender unused").map(|()| slot)
    }
}

/// A transfer's place in the window. It is kept between retries, so that an overloaded server gets
/// fewer requests.
#[derive(Debug)]
pub(super) struct Slot<'a> {
    window: &'a TransferWindow,
    id: u64,
}

impl Slot<'_> {
    /// Notes that an attempt begins. Returns how long the window expects it to take at most.
    pub(super) fn begin_attempt(&self) -> Duration {
        let mut state = self.window.state();
        state.running.entry(self.id).and_modify(|running| running.began = clock::now());
        state.horizon()
    }

    /// Corrects the transfer's size.
    pub(super) fn resize(&self, bytes: u64) {
        let bytes = bytes.max(TRANSFER_BYTES_MIN);
        self.window.state().running.entry(self.id).and_modify(|running| running.bytes = bytes);
    }

    /// Counts the transfer's bytes as delivered.
    pub(super) fn deliver(self) {
        let mut state = self.window.state();
        if let Some(transfer) = state.running.remove(&self.id) {
            state.deliver(&transfer);
        }
    }

    /// Reports that this transfer has failed after retrying for `tried`. If no other transfer
    /// completed in the second half of that time, the server is presumed down and all waiting
    /// transfers fail too. Otherwise they would time out two at a time.
    pub(super) fn give_up(&self, tried: Duration, why: &'static str) {
        let mut state = self.window.state();
        if state.delivered.back().is_none_or(|last| last.ended.elapsed() > tried / 2) {
            state.limit_bytes = 0;
            for waiting in std::mem::take(&mut state.waiting).into_values() {
                let _ = waiting.start.send(Err(why));
            }
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut state = self.window.state();
        state.waiting.remove(&self.id);
        state.running.remove(&self.id);
        state.admit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use futures_util::{FutureExt, StreamExt, stream};
    use std::cell::Cell;
    use tokio::time::sleep;

    const MIB: u64 = 1 << 20;
    const PACKET: u64 = 64 << 10;

    /// A link that its transfers share equally, behind a window.
    #[derive(Default)]
    struct Path {
        window: TransferWindow,
        wire: tokio::sync::Mutex<()>,
        packet_ms: Cell<u64>,
        latency_ms: Cell<u64>,
        most_running: Cell<usize>,
    }

    impl Path {
        fn new(packet_ms: u64, latency_ms: u64) -> Self {
            Self { packet_ms: packet_ms.into(), latency_ms: latency_ms.into(), ..Self::default() }
        }

        async fn get(&self, requester: &Requester, bytes: u64) {
            let slot = self.window.enter(requester, None).await.expect("admitted");
            self.most_running.update(|most| most.max(self.window.state().running.len()));
            sleep(Duration::from_millis(self.latency_ms.get())).await;
            slot.resize(bytes);
            for _ in (0..bytes / PACKET).filter(|_| self.packet_ms.get() > 0) {
                let _turn = self.wire.lock().await;
                sleep(Duration::from_millis(self.packet_ms.get())).await;
            }
            slot.deliver();
        }

        /// Reads blocks of the `sizes` in turn, 16 at once. Returns the seconds.
        async fn task(&self, requester: Requester, blocks: usize, sizes: &[u64]) -> f64 {
            let began = clock::now();
            let sizes = stream::iter(sizes.iter().cycle().take(blocks));
            sizes.for_each_concurrent(16, |bytes| self.get(&requester, *bytes)).await;
            began.elapsed().as_secs_f64()
        }

        async fn restore(&self, blocks: usize) -> f64 {
            self.task(Requester::default(), blocks, &[MIB]).await
        }
    }

    fn guest() -> Requester {
        let guest = Requester::default();
        guest.urgency.raise();
        guest
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_fill_a_thin_link_with_few_transfers_and_share_it_equally() {
        // 1 and 10 Mbit/s.
        for (packet_ms, tasks) in [(500, 1), (500, 8), (50, 1), (50, 8)] {
            let path = Path::new(packet_ms, 100);
            let ideal = (tasks * 40 * 16 * packet_ms) as f64 / 1000.0;
            for took in join_all((0..tasks).map(|_| path.restore(40))).await {
                assert!((0.9..1.08).contains(&(took / ideal)), "{took} s of {ideal}");
            }
            assert!(path.most_running.get() <= 6, "{:?}", path.most_running);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn small_blocks_do_not_open_the_window_for_large_ones() {
        let path = Path::new(500, 20);
        join_all((0..8).map(|_| path.task(Requester::default(), 100, &[0, 0, 0, 0, MIB]))).await;
        assert!(path.most_running.get() <= 32, "{:?}", path.most_running);
    }

    #[tokio::test(start_paused = true)]
    async fn a_far_server_costs_only_a_few_round_trips_more() {
        for (latency_ms, extra) in [(10, 1.0), (200, 1.0), (1500, 4.0), (5000, 4.0)] {
            let took = Path::new(0, latency_ms).restore(16 * 50).await;
            let rounds = took * 1000.0 / latency_ms as f64;
            assert!(rounds <= 50.1 + extra, "{latency_ms} ms: {rounds}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_follows_a_path_that_changes() {
        let path = Path::new(0, 10);
        path.restore(100).await;
        path.latency_ms.set(3000);
        let rounds = path.restore(16 * 200).await / 3.0;
        assert!(rounds < 200.0 / 0.85, "{rounds}");
        path.latency_ms.set(10);
        path.packet_ms.set(500);
        path.restore(50).await;
        path.most_running.set(0);
        path.restore(50).await;
        assert!(path.most_running.get() <= 6, "{:?}", path.most_running);
    }

    #[tokio::test(start_paused = true)]
    async fn guests_go_first_and_background_work_goes_on() {
        let path = Path::new(50, 10);
        let block_seconds = 0.8;
        let guest_reads = async {
            sleep(Duration::from_secs(20)).await;
            let took = path.task(guest(), 1, &[MIB]).await;
            assert!(took < 6.0 * block_seconds, "{took}");
            let took = path.task(guest(), 40, &[MIB]).await;
            assert!((45.0..70.0).contains(&(took / block_seconds)), "{took}");
        };
        tokio::join!(join_all((0..4).map(|_| path.restore(40))), guest_reads);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_prefetch_moves_up_when_a_guest_needs_it_and_cancelled_ones_leave() {
        let window = TransferWindow::default();
        let [other, prefetch]: [Requester; 2] = Default::default();
        let first = window.enter(&prefetch, None).await;
        let second = window.enter(&Requester::default(), None).await;
        let mut earlier = Box::pin(window.enter(&other, None));
        let mut later = Box::pin(window.enter(&prefetch, None));
        assert!((&mut earlier).now_or_never().is_none() && (&mut later).now_or_never().is_none());
        prefetch.urgency.raise();
        drop(first);
        assert!((&mut earlier).now_or_never().is_none() && later.now_or_never().is_some());
        drop((earlier, second));
        let state = window.state();
        assert!(state.waiting.is_empty() && state.running.is_empty());
    }
}
