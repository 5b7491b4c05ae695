//! `ogee cluster ok-to-stop`: checks whether daemons can be stopped without stalling any guest.

use super::OkToStopArgs;
use crate::output::joined;
use crate::{Context, Result};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_proto::mds as m;
use ogee_proto::net::Address;
use serde::Serialize;
use std::net::{IpAddr, SocketAddr};

#[derive(Debug, Serialize)]
struct OkToStopView {
    ok: bool,
    chunkservers: Vec<u32>,
    mds: Vec<u32>,
}

fn ip(addr: &str) -> Option<IpAddr> {
    addr.parse::<SocketAddr>().ok().map(|addr| addr.ip())
}

impl OkToStopView {
    fn add_host(
        &mut self,
        host: &str,
        disks: &[m::Chunkserver],
        nodes: &[m::MdsPeer],
    ) -> Result<()> {
        // The name in a chunkserver's configuration comes before that of a name server.
        let unknown = Address::of_host(host, 0)
            .ok()
            .filter(|a| !a.is_name() || disks.iter().all(|c| c.host != host));
        let found = unknown.and_then(|addr| addr.resolve().ok()).unwrap_or_default();
        let given: Vec<IpAddr> = found.iter().map(SocketAddr::ip).collect();
        let at = disks.iter().filter(|c| ip(&c.addr).is_some_and(|ip| given.contains(&ip)));
        let names: Vec<&str> = at.map(|c| &c.host[..]).chain([host]).collect();
        let named = |c: &&m::Chunkserver| names.contains(&&c.host[..]);
        let ips: Vec<_> =
            disks.iter().filter(named).filter_map(|c| ip(&c.addr)).chain(given).collect();
        let nodes = nodes.iter().filter(|node| ip(&node.addr).is_some_and(|ip| ips.contains(&ip)));
        self.chunkservers.extend(disks.iter().filter(named).map(|c| c.id));
        self.mds.extend(nodes.map(|node| node.id));
        if !disks.iter().any(|c| named(&c)) {
            let text = format!("no chunkserver found on {host}; see: ogee cluster chunkservers");
            return Err(fail::not_found(text));
        }
        Ok(())
    }

    fn subject(&self) -> String {
        let named = [("chunkserver", &self.chunkservers), ("MDS node", &self.mds)];
        let parts = named.iter().filter(|(_, ids)| !ids.is_empty());
        joined(parts.map(|(what, ids)| format!("{what} {}", joined(*ids, ", "))), " and ")
    }
}

/// Fails with `Conflict` if stopping is unsafe.
pub(super) async fn run(context: &Context, args: OkToStopArgs) -> Result<()> {
    let mds = context.mds()?;
    let mut view = OkToStopView { ok: true, chunkservers: args.chunkservers, mds: args.mds_node };
    if !args.host.is_empty() {
        let action = "list the daemons";
        let disks = mds.list_chunkservers().await.context(action)?.chunkservers;
        let m::ClusterStatusReply { mds: nodes, mds_may_fail, .. } =
            mds.cluster_status().await.context(action)?;
        args.host.iter().try_for_each(|host| view.add_host(host, &disks, &nodes))?;
        // A node on another network than the disks may be on any host, so assume the worst.
        let is_elsewhere =
            |n: &m::MdsPeer| n.up && disks.iter().all(|c| ip(&c.addr) != ip(&n.addr));
        if args.host.len() > mds_may_fail as usize && nodes.iter().any(is_elsewhere) {
            let text = "an MDS node that must not stop may be on that host; ask with chunkserver \
                ids and --mds-node instead: ogee mds ls";
            return Err(fail::conflict(text));
        }
    }
    for ids in [&mut view.chunkservers, &mut view.mds] {
        ids.sort_unstable();
        ids.dedup();
    }
    let request = m::CheckStopRequest {
        chunkservers: view.chunkservers.clone(),
        mds_nodes: view.mds.clone(),
    };
    let objections = mds.check_stop(request).await.context("check the stop")?.objections;
    if !objections.is_empty() {
        let text = format!(
            "do not stop {} now: {}; see: ogee status",
            view.subject(),
            objections.join("; ")
        );
        return Err(fail::conflict(text));
    }
    context.out.result(&view, |v| format!("ok: all guests are served without {}", v.subject()))
}
