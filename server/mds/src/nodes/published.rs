//! The `nodes_file`: the addresses of all MDS nodes, one per line, readable by all. So no
//! configuration on this host has to change when another host joins.
//!
//! Invariant: the first line is this node's address as it is configured. A reader trusts the file
//! only if it knows that address, because the file may be left over from another cluster.

use super::roster_store::RosterStore;
use crate::config::{MdsConfig, PeerConfig};
use ogee_common::sim;
use ogee_network::net::Address;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Adds the published nodes to the peers. A wiped first node then joins them, instead of forming a
/// second cluster.
pub(crate) fn add_peers(config: &mut MdsConfig) {
    let text = config.nodes_file.as_ref().and_then(|path| std::fs::read_to_string(path).ok());
    let mut addrs = text.iter().flat_map(|text| text.lines()).flat_map(str::parse::<Address>);
    if addrs.next() != Some(config.own_addr()) {
        return;
    }
    for addr in addrs {
        if config.peers.iter().all(|peer| peer.addr != addr) {
            config.peers.push(PeerConfig { id: 0, addr });
        }
    }
}

/// Keeps the file current.
pub(crate) async fn run(nodes: Arc<RosterStore>, config: MdsConfig) {
    let Some(path) = &config.nodes_file else { return };
    let mut written = String::new();
    loop {
        let others = nodes.addrs().into_iter().filter(|addr| *addr != nodes.own.addr.to_string());
        let all = std::iter::once(config.own_addr().to_string()).chain(others);
        let text: String = all.map(|addr| addr + "\n").collect();
        if text != written {
            let step = nodes.jobs.begin("nodes-file");
            let path = path.clone();
            let write =
                move || ogee_os::files::replace_file(&path, &text, Some(0o644)).map(|()| text);
            let Ok(result) = sim::spawn_blocking(write).await else { return };
            written = step.end(result).unwrap_or_default();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
