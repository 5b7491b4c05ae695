//! What the connections of a target share: descriptors, memory, CPU for authentication, counters.
//!
//! Invariants: a peer that has not been admitted to a subsystem never displaces an admitted peer. A
//! queue never waits for memory that another queue holds.

use super::error::ConnectRefusal;
use crate::limits::TRANSFER_BYTES_MAX;
use ogee_network::net::Handshakes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The most handshakes at a time, and also the most connections that are closing.
const HANDSHAKES_MAX: usize = 1024;
/// The most discovery controllers at a time. This is lower than the limit for handshakes, because
/// each may hold a log page in memory that its peer never reads.
const DISCOVERY_CONTROLLERS_MAX: usize = 256;
/// One IP address may hold at most this many times the number of queues that are still free, so
/// that it cannot take them all.
const ADDRESS_SHARE: usize = 4;
/// The unit in which queues get memory, called a *share*. Any single command fits into one.
const SHARE_BYTES: usize = TRANSFER_BYTES_MAX as usize;
/// The number of shares in the common pool from which queues borrow more memory.
const SPARE_SHARES: usize = 512;
/// The most memory that one [`Allowance`] can have, including its own share.
const ALLOWANCE_BYTES_MAX: usize = 16 * SHARE_BYTES;
/// If the commands that expire in one tick total fewer bytes than this, we assume that they were
/// stuck rather than competing for bandwidth.
const CROWD_BYTES_MIN: usize = 4 * SHARE_BYTES;

/// Counters of a target since it began. Each volume counts its own IO.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TargetStats {
    /// Connections that were accepted.
    pub connections: u64,
    /// Admin and IO queues of subsystems that are open now.
    pub queues_open: u64,
    /// Connect commands that were refused.
    pub connects_refused: u64,
    /// Connections that ended because DH-HMAC-CHAP failed.
    pub authentication_failures: u64,
    /// Connections that ended with a fatal transport error.
    pub protocol_errors: u64,
    /// Connections that ended because their host fell silent.
    pub timeouts: u64,
    /// PDUs of IO queues whose data did not match its digest.
    pub digest_errors: u64,
    /// IO commands that were answered with any status but success.
    pub commands_failed: u64,
    /// Failed commands that had waited too long, and were returned to the host for a retry.
    pub commands_expired: u64,
}

pub(super) struct Resources {
    /// One permit for each socket. During a flood of connections, accepting waits until displaced
    /// connections have closed.
    pub(super) sockets: Arc<Semaphore>,
    pub(super) handshakes: Handshakes,
    /// The open discovery controllers. Anybody can create one without authenticating, so at the
    /// limit a new one closes an older one, as with handshakes.
    pub(super) discovery_controllers: Handshakes,
    /// Connections that are only delivering their last PDUs. At the limit, a new one closes an
    /// older one.
    pub(super) closing: Handshakes,
    /// Allows one Diffie-Hellman computation at a time, so that unauthenticated peers can use at
    /// most one core.
    pub(super) cryptography: Arc<Semaphore>,
    pub(super) stats: Mutex<TargetStats>,
    queues: Mutex<QueueCounts>,
    spare_shares: Semaphore,
}

struct QueueCounts {
    free: usize,
    by_address: BTreeMap<IpAddr, usize>,
}

impl Resources {
    pub(super) fn new(connections_max: usize) -> Self {
        let sockets = connections_max.clamp(8, Semaphore::MAX_PERMITS);
        let outsiders = (sockets / 8).min(HANDSHAKES_MAX);
        let queues = QueueCounts { free: sockets - 3 * outsiders, by_address: BTreeMap::new() };
        Self {
            sockets: Arc::new(Semaphore::new(sockets)),
            handshakes: Handshakes::new(outsiders),
            discovery_controllers: Handshakes::new(outsiders.min(DISCOVERY_CONTROLLERS_MAX)),
            closing: Handshakes::new(outsiders),
            cryptography: Arc::new(Semaphore::new(1)),
            stats: Mutex::default(),
            queues: Mutex::new(queues),
            spare_shares: Semaphore::new(SPARE_SHARES),
        }
    }

    pub(super) fn admit_queue(&self, address: IpAddr) -> Result<QueuePermit<'_>, ConnectRefusal> {
        let mut queues = self.queues.lock();
        let held = queues.by_address.get(&address).copied().unwrap_or(0);
        if held >= queues.free.saturating_mul(ADDRESS_SHARE) {
            return Err(ConnectRefusal::TooManyConnections);
        }
        queues.free -= 1;
        queues.by_address.insert(address, held + 1);
        self.stats.lock().queues_open += 1;
        Ok(QueuePermit { resources: self, address })
    }

    pub(super) fn allowance(&self) -> Allowance<'_> {
        Allowance {
            spare: &self.spare_shares,
            borrowed: vec![],
            window: ALLOWANCE_BYTES_MAX,
            used: 0,
        }
    }
}

/// Counts one queue until it is dropped.
pub(super) struct QueuePermit<'a> {
    resources: &'a Resources,
    address: IpAddr,
}

impl Drop for QueuePermit<'_> {
    fn drop(&mut self) {
        let mut queues = self.resources.queues.lock();
        queues.free += 1;
        if let Some(held @ 2..) = queues.by_address.remove(&self.address) {
            queues.by_address.insert(self.address, held - 1);
        }
        self.resources.stats.lock().queues_open -= 1;
    }
}

/// A queue's memory for one purpose. It owns one share, and borrows more while some are spare.
pub(super) struct Allowance<'a> {
    spare: &'a Semaphore,
    borrowed: Vec<SemaphorePermit<'a>>,
    /// Bytes that commands may hold: from one share to [`ALLOWANCE_BYTES_MAX`].
    window: usize,
    /// Bytes that commands hold.
    pub(super) used: usize,
}

impl Allowance<'_> {
    pub(super) fn bytes(&self) -> usize {
        (1 + self.borrowed.len()) * SHARE_BYTES
    }

    /// Whether `more` bytes fit in addition to those in use. Borrows spare shares if necessary.
    pub(super) fn make_room(&mut self, more: usize) -> bool {
        if self.used + more > self.window {
            return false;
        }
        while self.used + more > self.bytes() {
            let Ok(share) = self.spare.try_acquire() else { return false };
            self.borrowed.push(share);
        }
        true
    }

    /// Records the total size of the running commands that expired in one tick. On a slow link,
    /// large commands share the bandwidth, and none may finish in time. So if many bytes expire at
    /// once, the window shrinks to one share.
    pub(super) fn note_expired(&mut self, bytes: usize) {
        if bytes >= CROWD_BYTES_MIN {
            self.window = SHARE_BYTES;
        }
    }

    /// Grows the window after a command has succeeded promptly. The window does not grow with time
    /// alone, because replies to cancelled reads may still be saturating the link.
    pub(super) fn note_prompt(&mut self, bytes: usize) {
        self.window = ALLOWANCE_BYTES_MAX.min(self.window + bytes);
    }

    /// Returns the borrowed shares that are not needed for the bytes in use plus `more`.
    pub(super) fn give_back(&mut self, more: usize) {
        self.borrowed.truncate((self.used + more).saturating_sub(1) / SHARE_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_queues() {
        let resources = Resources::new(160);
        let take_all = |host| -> Vec<_> {
            std::iter::from_fn(|| resources.admit_queue([10, 0, 0, host].into()).ok()).collect()
        };
        let first = take_all(1);
        assert_eq!((first.len(), take_all(2).len()), (80, 16));
        drop(first);
        assert_eq!(take_all(1).len(), 80);
        assert!(resources.queues.lock().by_address.is_empty());
    }

    #[test]
    fn the_largest_command_fits_although_others_have_borrowed_everything() {
        let resources = Resources::new(8);
        let mut greedy: Vec<_> = (0..100).map(|_| resources.allowance()).collect();
        for (index, allowance) in greedy.iter_mut().enumerate() {
            assert!(!allowance.make_room(ALLOWANCE_BYTES_MAX + 1));
            assert_eq!(allowance.make_room(ALLOWANCE_BYTES_MAX), index < 512 / 15);
        }
        assert_eq!(greedy.iter().map(Allowance::bytes).sum::<usize>(), (100 + 512) << 20);
        let mut late = resources.allowance();
        assert!(late.make_room(SHARE_BYTES) && !late.make_room(SHARE_BYTES + 1));
        greedy[0].give_back(0);
        assert!(late.make_room(SHARE_BYTES + 1));
    }
}
