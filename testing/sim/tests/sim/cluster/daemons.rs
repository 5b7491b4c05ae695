//! The main functions of Ogee's real daemons, configured for the simulated network.

use super::control::Control;
use super::hosts::{Begin, folder};
use super::net::{Host, addr};
use super::spec::{DiskSpec, SiteSpec};
use anyhow::Result;
use ogee_chunkserver::{ChunkserverConfig, LARGE_WRITE_KIB};
use ogee_client::{Cluster, ClusterConfig};
use ogee_common::sim;
use ogee_mds::{MdsConfig, PeerConfig};
use ogee_nvme::{NvmeGateway, NvmeGatewayConfig, TargetConfig};
use ogee_snapclone::service::{RepositoryConfig, Service, SnapcloneConfig};
use std::future::pending;
use std::path::Path;
use std::time::Duration;

/// The name under which all workers know the backup repository.
pub(crate) const REPOSITORY: &str = "main";
/// How often a gateway checks whether it was asked to stop.
const STOP_POLL: Duration = Duration::from_millis(50);

pub(super) fn mds(root: &Path, site: &SiteSpec, host: Host) -> Begin {
    let peer = |node: &Host| PeerConfig { id: u32::from(*node), addr: addr(*node).into() };
    let config = MdsConfig {
        node: u32::from(host),
        cluster: "sim".to_owned(),
        data_dir: folder(root, host),
        listen: addr(host).into(),
        bootstrap: true,
        nodes_file: None,
        metrics: None,
        rebuild_after_seconds: 600,
        takeover_seconds: site.takeover_seconds,
        trash_hours: site.trash_hours,
        copysets_per_chunkserver_max: 50,
        tls: None,
        peers: site.mds.iter().map(peer).collect(),
    };
    Box::new(move |earlier_starts| {
        let config = MdsConfig { bootstrap: earlier_starts == 0, ..config.clone() };
        Box::pin(async { Ok(ogee_mds::run(config, pending()).await?) })
    })
}

pub(super) fn chunkserver(root: &Path, site: &SiteSpec, pool: &str, disk: &DiskSpec) -> Begin {
    let config = ChunkserverConfig {
        data_dir: folder(root, disk.host),
        listen: addr(disk.host).into(),
        mds: site.mds.iter().map(|node| addr(*node).into()).collect(),
        pool: pool.to_owned(),
        zone: format!("zone-{}", disk.machine),
        host: format!("host-{}", disk.machine),
        drive: None,
        capacity_bytes: disk.capacity_bytes,
        reserve_bytes: Some(1 << 20),
        metadata_cache_mib: 8,
        metrics: None,
        large_write_kib: if sim::is_scaled_down() { 0 } else { LARGE_WRITE_KIB },
        rebuild_mib_per_second: 0,
        scrub_interval_hours: 0,
        compare_interval_hours: 0,
        scrub_mib_per_second: 0,
        flatten_mib_per_second: 0,
        busy_poll_us: 0,
        require_data_dir: false,
        tls: None,
    };
    Box::new(move |_| {
        let config = config.clone();
        Box::pin(async { Ok(ogee_chunkserver::run(config, pending()).await?) })
    })
}

pub(super) fn worker(control: &Control, site: usize, host: Host) -> Begin {
    let client = control.client_config(site, &format!("snapclone-{host}"));
    let config = SnapcloneConfig {
        mds: client.mds.clone(),
        tasks: 4,
        repositories: vec![RepositoryConfig {
            name: REPOSITORY.to_owned(),
            location: control.repository(),
        }],
        tls: None,
        api: None,
        curve: None,
        metrics: None,
        mirror_listen: Some(addr(host).into()),
    };
    Box::new(move |_| {
        let (config, client) = (config.clone(), client.clone());
        Box::pin(async {
            Service::with_client(config, client)?.run(Box::pin(pending())).await;
            Ok(())
        })
    })
}

/// The name under which a gateway registers with the MDS.
pub(crate) fn gateway_name(host: Host) -> String {
    format!("gateway-{host}")
}

pub(super) fn gateway(control: &Control, site: usize, host: Host) -> Begin {
    let control = control.clone();
    Box::new(move |_| {
        let client = control.client_config(site, &gateway_name(host));
        Box::pin(run_gateway(control.clone(), client, host))
    })
}

async fn run_gateway(control: Control, client: ClusterConfig, host: Host) -> Result<()> {
    let target = TargetConfig { io_queues: 2, connections_max: 1000 };
    let config = NvmeGatewayConfig { name: gateway_name(host), addr: addr(host), target };
    let gateway = NvmeGateway::new(Cluster::connect_lazy(client)?, config);
    let listener = ogee_network::net::listen(addr(host)).await?;
    control.lock().shutting_down.remove(&host);
    let stop = async move {
        while !control.lock().asked_to_stop.contains(&host) {
            tokio::time::sleep(STOP_POLL).await;
        }
        control.lock().shutting_down.insert(host);
    };
    gateway.run(&listener, None, Box::pin(stop)).await;
    Ok(())
}
