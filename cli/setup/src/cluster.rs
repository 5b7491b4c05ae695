//! The checks that `ogee setup` asks the cluster for before it changes a running daemon.

use crate::Result;
use crate::plan::SetupRequest;
use ogee_chunkserver::daemon::UsedDisk;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_client::discovery::{Discovery, with_later_nodes};
use ogee_client::{Cluster, ClusterConfig, MdsClient};
use ogee_common::clock::now;
use ogee_network::net::Address;
use ogee_proto::mds::{
    CheckEraseReply, CheckEraseRequest, CheckStopRequest, Chunkserver, MdsRole, OutReason, Pool,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

/// How long to wait until this host's daemons may be stopped. In a rolling restart, that is enough
/// for the MDS to count the previously restarted host as stable again.
const TIME_LIMIT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_secs(1);

/// Connects to the cluster in `client.conf`, whichever one the environment names.
pub(crate) fn connect(root: &Path) -> Result<Cluster> {
    let nodes = crate::plan::client_nodes(&crate::read_client_file(root)?.unwrap_or_default());
    let mds = with_later_nodes(nodes.iter().map(ToString::to_string).collect());
    if mds.is_empty() {
        return Err(fail::conflict("this host is in no cluster yet; first let it join"));
    }
    let network =
        Discovery { mds: mds.clone(), ..Discovery::default() }.network().or_usage("connect")?;
    Cluster::connect_lazy(ClusterConfig { mds, network, ..Default::default() }).context("connect")
}

/// The IP address and port, if something on this host listens at `addr`.
pub(crate) fn listener_at(addr: &Address) -> Option<String> {
    let addr = addr.local().ok()?;
    TcpListener::bind(addr)
        .is_err_and(|e| e.kind() == ErrorKind::AddrInUse)
        .then(|| addr.to_string())
}

pub(crate) async fn chunkservers(mds: &MdsClient) -> Result<Vec<Chunkserver>> {
    Ok(mds.list_chunkservers().await.context("list chunkservers")?.chunkservers)
}

/// Asks whether the cluster needs the data of a chunkserver. After an election in the MDS, this
/// waits a few seconds, until each disk has reported or is overdue.
pub(crate) async fn check_erase(mds: &MdsClient, chunkserver: u32) -> Result<CheckEraseReply> {
    loop {
        let reply = mds.check_erase(CheckEraseRequest { chunkserver }).await;
        let reply = reply.context(format!("check chunkserver {chunkserver}"))?;
        if !reply.is_provisional {
            return Ok(reply);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The addresses of all MDS nodes.
pub(crate) async fn mds_nodes(root: &Path) -> Result<Vec<Address>> {
    let nodes = connect(root)?.mds().list_mds_nodes().await.context("list the MDS nodes")?.nodes;
    Ok(nodes.iter().filter(|n| n.role() != MdsRole::Removed).flat_map(|n| n.addr.parse()).collect())
}

/// The ports of the chunkservers that the cluster knows at this host's address. Empty if it does
/// not answer, because a host must be able to add its disks before the MDS runs.
pub(crate) async fn registered_ports(root: &Path, host: &Address) -> Vec<u16> {
    let (Ok(cluster), Ok(own)) = (connect(root), host.local()) else { return vec![] };
    let Ok(known) = cluster.mds().list_chunkservers().await else { return vec![] };
    let addrs = known.chunkservers.iter().flat_map(|disk| disk.addr.parse::<SocketAddr>());
    addrs.filter(|addr| addr.ip() == own.ip()).map(|addr| addr.port()).collect()
}

/// Waits until the daemons at these addresses can be stopped without stalling guests. `instead`
/// tells the user how to proceed if that does not happen.
pub(crate) async fn wait_until_spare(
    root: &Path,
    daemons: &[&Address],
    instead: &str,
) -> Result<()> {
    let running: Vec<String> = daemons.iter().copied().filter_map(listener_at).collect();
    if running.is_empty() {
        return Ok(());
    }
    let why = match objections(root, &running).await {
        Ok(objections) if objections.is_empty() => return Ok(()),
        Ok(objections) => objections.join("; "),
        Err(error) => error.chain(),
    };
    Err(fail::conflict(format!(
        "guests may need the daemons that this would stop: {why}; try later, or if guests may \
         wait, {instead}"
    )))
}

async fn objections(root: &Path, running: &[String]) -> Result<Vec<String>> {
    let cluster = connect(root)?;
    let mds = cluster.mds();
    let action = "ask the cluster";
    let disks = mds.list_chunkservers().await.context(action)?.chunkservers;
    let disks = disks.iter().filter(|disk| disk.copysets > 0 && running.contains(&disk.addr));
    let nodes = mds.list_mds_nodes().await.context(action)?.nodes;
    let nodes = nodes.iter().filter(|n| n.role() != MdsRole::Removed && running.contains(&n.addr));
    let stop = CheckStopRequest {
        chunkservers: disks.map(|disk| disk.id).collect(),
        mds_nodes: nodes.map(|node| node.id).collect(),
        ..Default::default()
    };
    if stop == CheckStopRequest::default() {
        return Ok(vec![]);
    }
    let deadline = now() + TIME_LIMIT;
    loop {
        let reply = mds.check_stop(stop.clone()).await.context(action)?;
        if reply.objections.is_empty() || reply.is_final() || now() >= deadline {
            return Ok(reply.objections);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Refuses to move a disk that has replicas to another pool, because its chunkserver could then not
/// start.
pub(crate) async fn check_pool(root: &Path, request: &SetupRequest) -> Result<()> {
    let Some(pool) = &request.pool else { return Ok(()) };
    for disk in &request.disks {
        let Some(former) = disk.former.as_ref().filter(|former| former.pool != *pool) else {
            continue;
        };
        let id = UsedDisk::peek(&crate::within(root, &disk.data_dir)).and_then(|used| used.id);
        let action = format!("take {} out of pool {}", disk.data_dir.display(), former.pool);
        let cluster = connect(root).context(&action)?;
        let known = cluster.mds().list_chunkservers().await.context(&action)?.chunkservers;
        if let Some(c) =
            known.iter().find(|c| Some(c.id) == id && c.copysets > 0 && c.pool != *pool)
        {
            return Err(fail::conflict(format!(
                "{action}: it holds replicas; first drain it: ogee disk drain {}",
                c.id
            )));
        }
    }
    Ok(())
}

/// Refuses zone changes that would leave a pool with too few zones. Stopped chunkservers are not
/// checked, because the whole cluster may be down with them.
pub(crate) async fn check_zones(root: &Path, new_zones: &[(Address, String)]) -> Result<()> {
    let moved: BTreeMap<String, String> = new_zones
        .iter()
        .filter_map(|(addr, zone)| Some((listener_at(addr)?, zone.clone())))
        .collect();
    if moved.is_empty() {
        return Ok(());
    }
    let cluster = connect(root)?;
    let action = "check the new zone";
    let disks = cluster.mds().list_chunkservers().await.context(action)?.chunkservers;
    let pools = cluster.mds().list_pools().await.context(action)?.pools;
    match pools.iter().find(|pool| loses_needed_zone(pool, &disks, &moved)) {
        None => Ok(()),
        Some(Pool { name, replicas, .. }) => Err(fail::conflict(format!(
            "pool {name} would have fewer zones than its {replicas} replicas, so Ogee could not \
             rebuild a lost disk; give this host a zone of its own; see: ogee host ls"
        ))),
    }
}

/// `moved` has the new zones of disks, by their address.
fn loses_needed_zone(pool: &Pool, disks: &[Chunkserver], moved: &BTreeMap<String, String>) -> bool {
    let stays = |disk: &&Chunkserver| {
        disk.pool == pool.name && (disk.out.is_none() || disk.out() == OutReason::Silent)
    };
    let before: BTreeSet<&String> = disks.iter().filter(stays).map(|disk| &disk.zone).collect();
    let after: BTreeSet<&String> = disks
        .iter()
        .filter(stays)
        .map(|disk| moved.get(&disk.addr).unwrap_or(&disk.zone))
        .collect();
    after.len() < before.len().min(pool.replicas as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_keeps_a_zone_for_each_replica() {
        let pool = Pool { replicas: 3, ..Default::default() };
        let mut disks = ["a", "b", "c", "d"].map(|name| Chunkserver {
            addr: name.into(),
            zone: name.into(),
            ..Default::default()
        });
        let to = |zone: &str| BTreeMap::from([("a".to_owned(), zone.to_owned())]);
        assert!(!loses_needed_zone(&pool, &disks, &to("b")));
        assert!(!loses_needed_zone(&pool, &disks[..2], &to("rack")), "no worse than before");
        disks[3].set_out(OutReason::Asked);
        assert!(loses_needed_zone(&pool, &disks, &to("b")));
    }
}
