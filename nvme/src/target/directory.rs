//! Finds a target's subsystems by name, and by the hosts that may discover them.

use super::subsystem::{SharedSubsystem, SubsystemConfig};
use crate::admin::DiscoveryEntry;
use ogee_common::nvme::Nqn;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;

/// The paths of each subsystem that one host may discover.
type Listing = BTreeMap<Nqn, Vec<(SocketAddr, u16)>>;

/// The subsystems of a target, and their discovery logs. Lock order: lock this before the state of
/// any subsystem.
#[derive(Default)]
pub(super) struct Directory {
    pub(super) subsystems: BTreeMap<Nqn, Arc<SharedSubsystem>>,
    /// Whether `subsystems` is the whole list, so that hosts may use discovery.
    pub(super) is_complete: bool,
    /// Wakes the discovery controllers.
    pub(super) events: watch::Sender<()>,
    by_host: BTreeMap<Nqn, Listing>,
    /// The cached discovery log of each host that has asked for it since it last changed. All
    /// controllers of a host share the same copy.
    logs: BTreeMap<Nqn, Arc<Vec<DiscoveryEntry>>>,
}

impl Directory {
    /// Replaces any subsystem of the same name.
    pub(super) fn insert(&mut self, subsystem: &Arc<SharedSubsystem>) {
        let config = subsystem.state.lock().config.clone();
        if let Some(old) = self.subsystems.get(&config.nqn).cloned() {
            self.remove(&old);
        }
        self.list(&config);
        self.subsystems.insert(config.nqn, subsystem.clone());
    }

    /// Returns `false`, and changes nothing, if the subsystem was removed or replaced.
    pub(super) fn update(
        &mut self,
        subsystem: &Arc<SharedSubsystem>,
        new: SubsystemConfig,
    ) -> bool {
        if !self.subsystems.get(&new.nqn).is_some_and(|known| Arc::ptr_eq(known, subsystem)) {
            return false;
        }
        let mut state = subsystem.state.lock();
        if state.config.hosts != new.hosts || state.config.paths != new.paths {
            self.unlist(&state.config);
            self.list(&new);
        }
        state.update(new);
        true
    }

    /// Removes a subsystem. It first takes all hosts off the subsystem's allowed list, which
    /// disconnects them and also refuses those that are still authenticating.
    pub(super) fn remove(&mut self, subsystem: &Arc<SharedSubsystem>) {
        let config = subsystem.state.lock().config.clone();
        let nqn = config.nqn.clone();
        if self.update(subsystem, SubsystemConfig { hosts: BTreeMap::new(), ..config }) {
            self.subsystems.remove(&nqn);
        }
        subsystem.state.lock().set_holder(None);
    }

    pub(super) fn entries_of(&mut self, host: &Nqn) -> Arc<Vec<DiscoveryEntry>> {
        let Some(listing) = self.by_host.get(host) else { return Arc::default() };
        let build = || {
            let mut entries = vec![];
            for (nqn, paths) in listing {
                for &(address, port_id) in paths {
                    entries.push(DiscoveryEntry { nqn: nqn.clone(), address, port_id });
                }
            }
            Arc::new(entries)
        };
        self.logs.entry(host.clone()).or_insert_with(build).clone()
    }

    fn list(&mut self, config: &SubsystemConfig) {
        for (host, _) in config.hosts.iter().filter(|(_, allowed)| allowed.discoverable) {
            let listing = self.by_host.entry(host.clone()).or_default();
            self.logs.remove(host);
            listing.insert(config.nqn.clone(), config.paths.clone());
        }
        self.events.send_replace(());
    }

    fn unlist(&mut self, config: &SubsystemConfig) {
        for host in config.hosts.keys() {
            let Some(listing) = self.by_host.get_mut(host) else { continue };
            self.logs.remove(host);
            listing.remove(&config.nqn);
            if listing.is_empty() {
                self.by_host.remove(host);
            }
        }
    }
}
