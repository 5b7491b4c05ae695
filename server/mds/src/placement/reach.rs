//! The arbiter's own probes of chunkservers. They are needed because two replicas that lose contact
//! cannot tell which of them is at fault, and heartbeats are too small to reveal a wrong MTU.
//!
//! Invariant: a chunkserver is probed only while somebody asks about it.

use crate::nodes::roster_store::RosterStore;
use ogee_common::clock::{self, Instant};
use ogee_mds_planners::failover::Reach;
use ogee_network::net::Network;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;

/// The probes of a chunkserver end when nobody has asked for this long.
const IDLE_MAX: Duration = Duration::from_secs(5);

struct Probe {
    /// The network that probes one chunkserver's address. Dropping it ends the probes.
    network: Network,
    asked: Mutex<Instant>,
}

/// The running probes, by chunkserver address.
#[derive(Default)]
pub(crate) struct ReachProbes(Mutex<BTreeMap<String, Weak<Probe>>>);

impl ReachProbes {
    /// What the probes of `addr` have found so far. The first call starts them.
    pub(crate) fn reach(&self, nodes: &RosterStore, addr: &str) -> Reach {
        let mut probes = self.0.lock();
        let Some(probe) = probes.get(addr).and_then(Weak::upgrade) else {
            probes.insert(addr.to_owned(), start(nodes, addr));
            return Reach::Unknown;
        };
        *probe.asked.lock() = clock::now();
        match () {
            () if !probe.network.reached().is_empty() => Reach::Reached,
            () if !probe.network.broken_links().is_empty() => Reach::Missed,
            () => Reach::Unknown,
        }
    }
}

fn start(nodes: &RosterStore, addr: &str) -> Weak<Probe> {
    let network = nodes.callers.network.clone().with_probes(Handle::current());
    // Probe through the same relays as clients use.
    network.add_relays_to(addr, nodes.addrs());
    network.monitor(&[addr.to_owned()].into());
    let probe = Arc::new(Probe { network, asked: Mutex::new(clock::now()) });
    let weak = Arc::downgrade(&probe);
    tokio::spawn(async move {
        while probe.asked.lock().elapsed() < IDLE_MAX {
            tokio::time::sleep(IDLE_MAX).await;
        }
    });
    weak
}
