//! Distinguishes a slow connection from a dead one (ADR 0032).
//!
//! Any byte from the server counts as *progress*. While calls are pending, the client sends pings,
//! which the server answers without involving its handler. While the server receives requests but
//! sends no replies, it sends unsolicited ping replies. A working connection is therefore never
//! silent, however long its queues are.
//!
//! Invariants: no request needs its own timer. Silence is counted in ticks, so a pause of our own
//! process counts as only one tick.

use crate::busy_poll;
use crate::net::{Network, ReadHalf};
use ogee_common::clock;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, ReadBuf};

/// How often the client checks a connection that is in use.
///
/// This also keeps a timer pending that expires before those of the requests. tokio makes a system
/// call whenever a new timer becomes the earliest.
pub(super) const TICK: Duration = Duration::from_millis(250);
/// How often the server reports progress while it receives requests but sends no replies.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// A ping that has waited for this long behind other bytes is in a long queue.
const LONG_QUEUE: Duration = Duration::from_secs(2);

/// Calls `on_bytes` whenever bytes arrive.
pub(super) struct ObservedRead<F> {
    pub(super) stream: ReadHalf,
    pub(super) on_bytes: F,
}

impl<F: FnMut() + Unpin> AsyncRead for ObservedRead<F> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        if buf.filled().len() > before {
            (self.on_bytes)();
            busy_poll::note_traffic();
        }
        polled
    }
}

/// Detects a dead server on the client side of one connection.
pub(super) struct Watchdog {
    network: Network,
    addr: String,
    relay: Option<String>,
    silence_max: Duration,
    last_round_trip: Duration,
    /// Set by the reading task whenever bytes arrive.
    pub(super) has_heard: Arc<AtomicBool>,
}

impl Watchdog {
    pub(super) fn new(network: &Network, addr: String, silence_max: Duration) -> Self {
        Self {
            network: network.clone(),
            relay: network.relay_to(&addr).as_deref().map(Into::into),
            addr,
            silence_max,
            last_round_trip: Duration::ZERO,
            has_heard: Arc::default(),
        }
    }

    /// Waits for the answer to a ping. Returns `false` if the connection falls silent first.
    pub(super) async fn hears(&mut self, answer: impl Future) -> bool {
        let Self { network, addr, .. } = &*self;
        let mut answer = pin!(answer);
        let sent = clock::now();
        self.has_heard.store(false, Ordering::Relaxed);
        // Start with one tick of silence, because the last byte may have arrived up to a tick
        // before this ping.
        let mut silence = TICK;
        let mut queued = Duration::ZERO;
        while tokio::time::timeout(TICK, &mut answer).await.is_err() {
            if self.has_heard.swap(false, Ordering::Relaxed) {
                network.note_round_trip(addr, queued);
                if sent.elapsed() >= LONG_QUEUE {
                    network.note_long_queue_moved();
                }
                queued += TICK;
                silence = TICK;
                continue;
            }
            silence += TICK;
            if silence < self.silence_max {
                continue;
            }
            if !network.is_congested(addr) || silence >= network.slack(addr) {
                network.suspect(addr);
            }
            let has_new_route = network.relay_to(addr).as_deref() != self.relay.as_deref();
            // If other bytes arrived while the ping was unanswered, the link is congested, so
            // tolerate a longer silence. A link that has only just become congested loses packets
            // before its timeouts have been extended.
            let least = if queued.is_zero() { Duration::ZERO } else { self.silence_max * 2 };
            if has_new_route || silence >= self.silence_max + network.extra_silence(addr).max(least)
            {
                tracing::info!(target: "datapath", addr, ?silence, "closing a silent connection");
                network.note_silence(addr, silence);
                return false;
            }
        }
        // Use the lower of the last two round trips, because a single late answer may come from a
        // peer that paused.
        network.note_round_trip(addr, sent.elapsed().min(self.last_round_trip));
        self.last_round_trip = sent.elapsed();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_congested_path_may_be_silent_while_tcp_backs_off() {
        for (round_trip_ms, silent_seconds, stays) in
            [(1, 2, false), (300, 5, false), (1500, 25, true), (1500, 90, false)]
        {
            let network = Network::default();
            network.note_round_trip("host:1", Duration::from_millis(round_trip_ms));
            let mut watchdog = Watchdog::new(&network, "host:1".into(), crate::link::SILENCE_MAX);
            let answer = tokio::time::sleep(Duration::from_secs(silent_seconds));
            assert_eq!(watchdog.hears(answer).await, stays, "{round_trip_ms} ms");
        }
    }
}
