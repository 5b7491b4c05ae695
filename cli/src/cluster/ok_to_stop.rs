//! `ogee cluster ok-to-stop`: checks whether daemons can be stopped without stalling any guest.

use super::OkToStopArgs;
use crate::output::{counted, joined};
use crate::{Context, Result};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_proto::mds as m;
use serde::Serialize;
use std::net::{IpAddr, SocketAddr};

/// An MDS node counts only if it answers its leader within this time after the question.
const NODES_AWAITED_MS: u64 = 1500;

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
        let given = host.parse().ok();
        let at = disks.iter().filter(|c| given.is_some() && ip(&c.addr) == given);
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

/// Returns the reason, if any, not to stop the chunkservers.
fn objection(reply: &m::CheckStopReply) -> Option<String> {
    let copysets = |n: u32| format!("{n} of {}", counted(reply.copysets, "copyset"));
    match (reply.stopped_then, reply.stopped_now) {
        (0, _) => None,
        (then, 0) => Some(format!(
            "{} would have no majority of their replicas, and IO on them would wait",
            copysets(then)
        )),
        (then, _) => Some(format!(
            "{} would have no majority of replicas that are up to date; after a restart this takes {} seconds or more: ogee status",
            copysets(then),
            reply.steady_seconds
        )),
    }
}

/// Returns the reason, if any, not to stop the MDS nodes. Fails if a node is unknown.
fn mds_objection(status: &m::ClusterStatusReply, ids: &[u32]) -> Result<Option<String>> {
    let votes = |node: &m::MdsPeer| node.up && matches!(&node.role[..], "leader" | "voter");
    // A node that has just died still counts as up.
    let is_doubtful = |node: &&m::MdsPeer| {
        votes(node) && node.silent_ms >= NODES_AWAITED_MS && !ids.contains(&node.id)
    };
    let doubtful = status.mds.iter().filter(is_doubtful).count();
    let mut voters = 0;
    for id in ids {
        let node =
            status.mds.iter().find(|n| n.id == *id).ok_or_else(|| {
                fail::not_found(format!("MDS node {id} not found; see: ogee mds ls"))
            })?;
        voters += usize::from(votes(node));
    }
    let left = "the MDS would lose its majority: nothing could be created, attached or changed";
    Ok((voters > (status.mds_may_fail as usize).saturating_sub(doubtful)).then(|| left.to_owned()))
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
    let mut objections = vec![];
    if !view.chunkservers.is_empty() {
        let request = m::CheckStopRequest { chunkservers: view.chunkservers.clone() };
        let reply = mds.check_stop(request).await.context("check the copysets")?;
        objections.extend(objection(&reply));
    }
    if !view.mds.is_empty() {
        tokio::time::sleep(std::time::Duration::from_millis(NODES_AWAITED_MS)).await;
        let status = mds.cluster_status().await.context("check the MDS")?;
        objections.extend(mds_objection(&status, &view.mds)?);
    }
    if !objections.is_empty() {
        let text = format!("do not stop {} now: {}", view.subject(), objections.join("; "));
        return Err(fail::conflict(text));
    }
    context.out.result(&view, |v| format!("ok: all guests are served without {}", v.subject()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_mds_that_keeps_its_majority_may_lose_nodes() {
        let node =
            |id, up, role: &str| m::MdsPeer { id, up, role: role.into(), ..m::MdsPeer::default() };
        let mds = vec![
            node(1, true, "leader"),
            node(2, true, "voter"),
            node(3, true, "voter"),
            node(4, true, "standby"),
        ];
        let mut status =
            m::ClusterStatusReply { mds, mds_may_fail: 1, ..m::ClusterStatusReply::default() };
        assert_eq!(mds_objection(&status, &[1]).expect("known"), None);
        assert_eq!(
            mds_objection(&status, &[2, 4]).expect("known"),
            None,
            "a standby does not vote"
        );
        assert!(mds_objection(&status, &[1, 2]).expect("known").is_some());
        assert!(mds_objection(&status, &[9]).is_err());
        status.mds[2].silent_ms = NODES_AWAITED_MS;
        assert!(mds_objection(&status, &[1]).expect("known").is_some(), "one has just died");
        assert_eq!(mds_objection(&status, &[3]).expect("known"), None);
    }
}
