//! Flow control of one connection: how many requests it accepts, and whether more may be unread.
//!
//! A *share* is `NBD_CONNECTION_REQUESTS_MAX` requests or `NBD_CONNECTION_BYTES_MAX` bytes, and
//! each connection owns one. If blocked requests fill that share, the connection borrows the
//! server's spare shares, so that it can reach the reads and discards queued behind them. This
//! module does no IO, and measures time in ticks.

use crate::limits::{NBD_CONNECTION_BYTES_MAX, NBD_CONNECTION_REQUESTS_MAX};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Time between two ticks. We assume that no round trip to a client takes longer.
pub(crate) const TICK: Duration = Duration::from_secs(1);
/// The number of shares that a server can lend to its connections. Together they hold 512 MiB, as
/// much as the kernel's client can have in flight with 128 requests of 4 MiB.
pub(crate) const SPARE_SHARES: usize = 8;
/// This many bytes exceed what the socket buffers of both ends can hold. Once a connection has
/// transferred them, its client must have been alive when the count began.
const LIVE_TRAFFIC_BYTES: u64 = 64 << 20;
/// Ticks without a reply after which a connection counts as stalled. Two are needed to span a whole
/// `TICK`.
const STALL_TICKS: u32 = 2;
/// Ticks for which a client that does not read its replies may block newer connections.
const UNRESPONSIVE_TICKS: u32 = 10;

/// What a connection holds in memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) requests: usize,
    pub(crate) bytes: usize,
}

impl Load {
    fn full_shares(self) -> usize {
        (self.requests / NBD_CONNECTION_REQUESTS_MAX).max(self.bytes / NBD_CONNECTION_BYTES_MAX)
    }
}

/// Detects a hang-up that is hidden behind unread requests. A FIN cannot pass a closed TCP window,
/// but a client that has hung up answers a reply with a reset. A stalled connection that cannot
/// borrow a share therefore resumes reading only one round trip after it has sent a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    Unneeded,
    Due,
    Sent,
    EndsAtNextTick,
}

pub(crate) struct FlowControl<'a> {
    spare: &'a Semaphore,
    borrowed: Vec<SemaphorePermit<'a>>,
    is_tcp: bool,
    /// Bytes received and sent.
    traffic: u64,
    /// Consecutive ticks at which reading was paused and nothing had been sent.
    stalled_ticks: u32,
    /// The number of ticks for which requests that the client sent while we were not reading may
    /// still be on their way.
    backlog_ticks: u32,
    probe: Probe,
}

impl<'a> FlowControl<'a> {
    pub(crate) const fn new(spare: &'a Semaphore, is_tcp: bool) -> Self {
        Self {
            spare,
            borrowed: vec![],
            is_tcp,
            traffic: 0,
            stalled_ticks: 0,
            backlog_ticks: 0,
            probe: Probe::Unneeded,
        }
    }

    pub(crate) fn has_room(&self, load: Load) -> bool {
        self.probe == Probe::Unneeded && load.full_shares() <= self.borrowed.len()
    }

    pub(crate) const fn traffic(&self) -> u64 {
        self.traffic
    }

    pub(crate) const fn received(&mut self, bytes: usize) {
        self.traffic += bytes as u64;
    }

    pub(crate) fn sent(&mut self, bytes: usize) {
        self.traffic += bytes as u64;
        self.stalled_ticks = 0;
        if self.probe == Probe::Due {
            self.probe = Probe::Sent;
        }
    }

    /// Records that the connection has stopped reading requests. This matters only for TCP, because
    /// a UNIX socket shows a hang-up even behind unread data.
    pub(crate) const fn paused(&mut self) {
        if self.is_tcp {
            self.backlog_ticks = STALL_TICKS;
        }
    }

    /// Advances time by one tick, and borrows or returns shares. `may_borrow` means that only
    /// blocked requests, and not unsent replies or a close, keep the connection from reading.
    pub(crate) fn tick(&mut self, load: Load, is_paused: bool, may_borrow: bool) {
        self.backlog_ticks = self.backlog_ticks.saturating_sub(1);
        if is_paused {
            self.paused();
            self.stalled_ticks = self.stalled_ticks.saturating_add(1);
        } else {
            self.stalled_ticks = 0;
        }
        self.borrowed.truncate(load.full_shares());
        let is_stalled = self.stalled_ticks >= STALL_TICKS && !self.has_room(load);
        match self.probe {
            Probe::Unneeded | Probe::Due if is_stalled && may_borrow => {
                match self.spare.try_acquire() {
                    Ok(share) => {
                        self.borrowed.push(share);
                        self.probe = Probe::Unneeded;
                    }
                    Err(_) if self.is_tcp => self.probe = Probe::Due,
                    Err(_) => {}
                }
            }
            Probe::Unneeded | Probe::Due => {}
            Probe::Sent => self.probe = Probe::EndsAtNextTick,
            Probe::EndsAtNextTick => self.probe = Probe::Unneeded,
        }
    }

    pub(crate) const fn is_long_stalled(&self) -> bool {
        self.stalled_ticks >= UNRESPONSIVE_TICKS
    }

    pub(crate) const fn has_backlog(&self, has_input: bool) -> bool {
        has_input || self.backlog_ticks > 0
    }

    /// Returns the highest value of the traffic counter at which the client cannot have died and
    /// left requests that we have not read yet. Newer connections that arrived at or before that
    /// value need not wait for this one. `None` if there is no such value yet.
    pub(crate) const fn settled_traffic(&self, has_input: bool) -> Option<u64> {
        self.traffic.checked_sub(if self.has_backlog(has_input) { LIVE_TRAFFIC_BYTES } else { 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn shares(count: usize) -> Load {
        Load { requests: 1, bytes: count * NBD_CONNECTION_BYTES_MAX }
    }

    #[test]
    fn only_a_stalled_connection_borrows_and_it_gives_back() {
        let spare = Semaphore::new(1);
        let mut flow = FlowControl::new(&spare, false);
        for _ in 0..5 {
            flow.sent(16);
            flow.tick(shares(1), true, true);
        }
        assert!(!flow.has_room(shares(1)));
        flow.tick(shares(1), true, true);
        assert!(flow.has_room(shares(1)));
        flow.tick(shares(2), true, true);
        assert!(!flow.has_room(shares(2)));
        flow.tick(shares(0), false, true);
        assert_eq!(spare.available_permits(), 1);
    }

    #[test]
    fn after_a_stall_without_spare_shares_a_reset_has_time_to_arrive() {
        let spare = Semaphore::new(0);
        let mut flow = FlowControl::new(&spare, true);
        (0..5).for_each(|_| flow.tick(shares(1), true, true));
        flow.sent(16);
        for _ in 0..2 {
            assert!(!flow.has_room(shares(0)));
            flow.tick(shares(0), true, true);
        }
        assert!(flow.has_room(shares(0)));
        for _ in 0..2 {
            assert_eq!(flow.settled_traffic(false), None);
            flow.tick(shares(0), false, true);
        }
        assert_eq!(flow.settled_traffic(false), Some(16));
        assert_eq!(flow.settled_traffic(true), None);
    }

    #[test]
    fn a_stalled_connection_takes_a_share_that_becomes_free_later() {
        let spare = Semaphore::new(0);
        let mut flow = FlowControl::new(&spare, true);
        (0..5).for_each(|_| flow.tick(shares(1), true, true));
        spare.add_permits(1);
        flow.tick(shares(1), true, true);
        assert!(flow.has_room(shares(1)));
    }

    #[test]
    fn a_client_that_always_has_a_backlog_settles_by_its_traffic() {
        let spare = Semaphore::new(0);
        let mut flow = FlowControl::new(&spare, true);
        flow.paused();
        flow.received(63 << 20);
        assert_eq!(flow.settled_traffic(false), None);
        flow.sent(2 << 20);
        assert_eq!(flow.settled_traffic(false), Some(1 << 20));
    }
}
