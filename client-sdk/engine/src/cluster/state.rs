//! What all volumes and background tasks of one client share.

use crate::cluster::backlog::Backlog;
use crate::cluster::block_cache::BlockCache;
use crate::cluster::config::ClusterConfig;
use crate::cluster::keep_alive::MdsContact;
use crate::cluster::locality::Locality;
use crate::cluster::reported::{OpenVolumes, RefusedVolumes};
use crate::cluster::routing::RouteTable;
use crate::control::RuntimeThread;
use crate::mds_client::MdsClient;
use ogee_proto::neighbours::Neighbours;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::runtime::Handle;

#[derive(Debug)]
pub(crate) struct ClusterState {
    pub(crate) config: ClusterConfig,
    pub(crate) mds: MdsClient,
    pub(crate) client: u64,
    pub(crate) contact: MdsContact,
    pub(crate) routes: RouteTable,
    /// Addresses of the chunkservers from which the MDS last reported that it gets no heartbeats.
    pub(crate) silent: Mutex<BTreeSet<String>>,
    pub(crate) locality: Locality,
    /// Limits the check of the configured zone to one call to the MDS.
    pub(super) zone_check: std::sync::Once,
    /// Detects whether other volumes of this client are active. They share this host's network link
    /// even if they use different chunkservers.
    pub(crate) neighbours: Neighbours,
    pub(crate) volumes: OpenVolumes,
    pub(crate) refused: RefusedVolumes,
    pub(crate) backlog: Backlog,
    /// Backup blocks cached for lazily restored volumes.
    pub(crate) blocks: Arc<BlockCache>,
    pub(super) control: RuntimeThread,
}

impl ClusterState {
    /// Stores the replica locations of these copysets, and registers each replica as a relay to the
    /// other replicas of its copyset.
    pub(crate) fn learn_copysets(&self, list: &ogee_proto::mds::CopysetList) {
        let copysets = &list.copysets;
        self.locality.learn(list, self.config.zone.as_deref());
        // A zone that these copysets do not use may still exist, so the MDS must be asked.
        if let Some(zone) = &self.config.zone
            && !list.zones.values().any(|known| known == zone)
        {
            self.zone_check.call_once(|| self.warn_if_unknown(zone.clone()));
        }
        self.routes.install(copysets);
        for copyset in copysets {
            let addrs: Vec<String> = copyset.replicas.iter().map(|r| r.addr.clone()).collect();
            self.config.network.add_relays(&addrs);
            // With two replicas, a cut link between their hosts leaves only the MDS (the arbiter)
            // able to reach both, so register it as a relay too.
            for addr in addrs.iter().filter(|_| addrs.len() == 2) {
                self.config.network.add_relays_to(addr, self.mds.addrs());
            }
        }
    }

    fn warn_if_unknown(&self, zone: String) {
        let mds = self.mds.clone();
        self.control().spawn(async move {
            if let Some(warning) = crate::unknown_zone_warning(&mds, &zone).await {
                tracing::warn!(target: "controlpath", "{warning}");
            }
        });
    }

    /// The runtime of the control thread.
    pub(crate) fn control(&self) -> &Handle {
        &self.control.handle
    }
}
