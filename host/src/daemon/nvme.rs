//! Runs an NVMe gateway within `ogee daemon host`.
//!
//! The gateway shares only the cluster client with the daemon's other volumes. Its control work has
//! its own thread, so that a slow write of the state file cannot make the MDS consider the gateway
//! dead. An upgrade restarts the gateway instead of inheriting its connections, because no
//! connection may outlast an ownership period.

use super::operations::{NAMES_TIMEOUT, VHOST_ATTACHES_PARALLEL};
use super::protocol::DiskStats;
use super::upgrade::UpgradeError;
use crate::error::{HostError, OrFailure, Result};
use crate::open::look_up_known;
use futures_util::future::join_all;
use ogee_client::{Cluster, IoThreads};
use ogee_common::id::VolumeId;
use ogee_common::owner::DiskId;
use ogee_network::net::Listener;
use ogee_nvme::{NvmeExportStatus, NvmeGateway, NvmeGatewayConfig, TargetConfig};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Maximum number of IO threads. Each has its own connections to chunkservers.
const THREADS_MAX: u16 = 8;
/// Maximum number of IO queues per controller. Each queue costs a connection for every host and
/// export.
const IO_QUEUES_MAX: u16 = 4;
const LISTEN_PAUSE: Duration = Duration::from_millis(100);
/// Failed attempts to listen before a warning is logged. In an upgrade, the old daemon frees the
/// address sooner than this.
const LISTEN_QUIET_ATTEMPTS: u64 = 20;

/// The options of a daemon that is a gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NvmeOptions {
    /// Unique among the cluster's gateways.
    pub name: String,
    /// Where it listens. Port 0 picks a free one.
    pub listen: SocketAddr,
    /// Where hosts connect, if that is not `listen`.
    pub advertise: Option<SocketAddr>,
}

impl NvmeOptions {
    fn addr(&self) -> SocketAddr {
        self.advertise.unwrap_or(self.listen)
    }

    pub(super) fn bind(&self) -> Result<TcpListener> {
        bind(self.listen).map_err(|source| HostError::NvmeListen { addr: self.listen, source })
    }
}

fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(addr)?;
    // Use the largest backlog, because thousands of hosts reconnect at once after a restart.
    rustix::net::listen(&listener, i32::MAX)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// The state of the running gateway, which the new daemon checks before it accepts an upgrade.
#[derive(Serialize, Deserialize)]
pub(super) struct NvmeOffer {
    options: NvmeOptions,
    is_only_path: bool,
    /// The disks that the gateway serves.
    pub(super) disks: Vec<DiskId>,
}

/// Returns the options for the gateway after an upgrade, and its listener unless the old daemon
/// still has the port. Fails if connected hosts would lose their only path.
pub(super) fn after_upgrade(
    old: Option<&NvmeOffer>,
    new: Option<&NvmeOptions>,
) -> Result<Option<PreparedGateway>> {
    let mut new = new.cloned();
    let old_port = old.map(|old| old.options.listen.port());
    if let (Some(port), Some(new)) = (old_port, new.as_mut().filter(|it| it.listen.port() == 0)) {
        new.listen.set_port(port);
    }
    if let Some(NvmeOffer { options, is_only_path: true, .. }) = old
        && new.as_ref().is_none_or(|new| new.name != options.name || new.addr() != options.addr())
    {
        let name = options.name.clone();
        return Err(UpgradeError::OtherGateway { name, addr: options.addr() }.into());
    }
    let Some(options) = new else { return Ok(None) };
    if old_port != Some(options.listen.port()) {
        return Ok(Some(PreparedGateway { listener: Some(options.bind()?), options }));
    }
    let failed = |source| HostError::NvmeListen { addr: options.listen, source };
    TcpListener::bind((options.listen.ip(), 0)).map_err(failed)?;
    Ok(Some(PreparedGateway { options, listener: None }))
}

pub(super) struct PreparedGateway {
    pub(super) options: NvmeOptions,
    /// If `None`, the gateway retries until it can listen.
    pub(super) listener: Option<TcpListener>,
}

pub(super) struct HostedGateway {
    pub(super) gateway: Arc<NvmeGateway>,
    options: NvmeOptions,
    cluster: Cluster,
    /// The paths of volumes at the last listing. The MDS does not announce renames.
    paths: Mutex<BTreeMap<VolumeId, String>>,
    /// The gateway drops the receiver when it has stopped.
    stop: watch::Sender<bool>,
    _control: IoThreads,
}

impl HostedGateway {
    pub(super) fn start(cluster: &Cluster, prepared: PreparedGateway) -> Result<Self> {
        let PreparedGateway { mut options, listener } = prepared;
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let count = u16::try_from(cpus).unwrap_or(THREADS_MAX).min(THREADS_MAX);
        let start =
            |name, count| IoThreads::start(name, count).or_failure("start the NVMe threads");
        let threads = start("nvme", count.into())?;
        let control = start("nvme-control", 1)?;
        let runtime = &control.runtimes()[0];
        let listener = listener.map(|listener| {
            let _inside = runtime.enter();
            options.listen = listener.local_addr()?;
            tokio::net::TcpListener::from_std(listener).map(Listener::from)
        });
        let listener = listener.transpose().or_failure("listen for NVMe hosts")?;
        // Use half of the descriptors, and leave the rest for guests and chunkserver connections.
        let files = getrlimit(Resource::Nofile).current.and_then(|it| usize::try_from(it).ok());
        let connections_max = files.unwrap_or(usize::MAX) / 2;
        let target = TargetConfig { io_queues: count.min(IO_QUEUES_MAX), connections_max };
        let config = NvmeGatewayConfig { name: options.name.clone(), addr: options.addr(), target };
        let gateway = Arc::new(NvmeGateway::new(cluster.clone(), config));
        let (stop, stopped) = watch::channel(false);
        runtime.spawn(run(gateway.clone(), listener.ok_or(options.listen), threads, stopped));
        let cluster = cluster.clone();
        Ok(Self { gateway, options, cluster, paths: Mutex::default(), stop, _control: control })
    }

    pub(super) fn listens_on(&self) -> SocketAddr {
        self.options.listen
    }

    /// Stops the gateway. Returns when other gateways have taken over its volumes, or after a few
    /// seconds.
    pub(super) async fn stop(&self) {
        self.stop.send_replace(true);
        self.stop.closed().await;
    }

    pub(super) fn offer(&self) -> NvmeOffer {
        let exports = self.gateway.exports();
        NvmeOffer {
            options: self.options.clone(),
            is_only_path: exports.iter().any(|it| it.paths == 1 && !it.hosts.is_empty()),
            disks: exports.iter().filter(|it| it.io.is_some()).map(|it| it.disk).collect(),
        }
    }

    pub(super) fn exports(&self) -> Vec<NvmeExportStatus> {
        let mut exports = self.gateway.exports();
        let paths = self.paths.lock();
        for export in &mut exports {
            if let Some(path) = paths.get(&export.disk.volume) {
                let end = export.volume.find('@').unwrap_or(export.volume.len());
                export.volume.replace_range(..end, path);
            }
        }
        exports
    }

    /// Like [`Self::exports`], but first asks the MDS for the volumes' current names, with a short
    /// timeout.
    pub(super) async fn list(&self) -> Vec<NvmeExportStatus> {
        let find = |disk: DiskId| async move {
            let found = look_up_known(&self.cluster, &disk.numbers(), disk.volume).await;
            Some((disk.volume, found.ok()?.path))
        };
        let mut paths = BTreeMap::new();
        let learn = async {
            for some in self.gateway.exports().chunks(VHOST_ATTACHES_PARALLEL) {
                let found = join_all(some.iter().map(|export| find(export.disk))).await;
                paths.extend(found.into_iter().flatten());
            }
        };
        let _ = tokio::time::timeout(NAMES_TIMEOUT, learn).await;
        *self.paths.lock() = paths;
        self.exports()
    }

    pub(super) fn figures(&self) -> Vec<DiskStats> {
        let figures = |export: NvmeExportStatus| {
            let socket = format!("nvme:{}", self.options.addr()).into();
            let connections = export.hosts.len() as u64;
            Some(DiskStats { connections, ..DiskStats::of(export.volume, socket, &export.io?) })
        };
        self.exports().into_iter().filter_map(figures).collect()
    }
}

/// Runs the gateway. It reports to the MDS only once it is listening.
async fn run(
    gateway: Arc<NvmeGateway>,
    listener: Result<Listener, SocketAddr>,
    threads: IoThreads,
    mut stop: watch::Receiver<bool>,
) {
    let mut stopped = Box::pin(async { drop(stop.changed().await) });
    let listener = match listener {
        Ok(listener) => listener,
        Err(addr) => tokio::select! {
            listener = listen_when_free(addr) => listener,
            () = &mut stopped => return,
        },
    };
    gateway.run(&listener, Some(&threads), stopped).await;
}

async fn listen_when_free(addr: SocketAddr) -> Listener {
    let mut attempts = 0;
    loop {
        match bind(addr).and_then(tokio::net::TcpListener::from_std) {
            Ok(listener) => return listener.into(),
            Err(error) if attempts == LISTEN_QUIET_ATTEMPTS => {
                tracing::warn!(target: "controlpath", %addr, %error,
                    "the NVMe gateway cannot listen; it keeps trying");
            }
            Err(_) => {}
        }
        attempts += 1;
        tokio::time::sleep(LISTEN_PAUSE).await;
    }
}
