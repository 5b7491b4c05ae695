//! A connection to a cluster: the MDS client, the control thread, and state shared by its volumes.
//!
//! Every front end creates one before it opens a volume. Invariants: a [`Cluster`] has one client
//! identity. All volumes and threads share one table of copyset leaders, in which terms never
//! decrease (`path/routing.rs`).

use crate::backed::block_cache::BlockCache;
use crate::backed::source::BackupOpener;
use crate::control::RuntimeThread;
use crate::health::{self, OpenVolumes, RefusedVolumes};
use crate::mds_client::{MdsCallError, MdsClient};
use crate::path::resolve;
use crate::path::routing::RouteTable;
use ogee_common::limits as l;
use ogee_common::rng;
use ogee_proto::MdsErrorKind;
use ogee_proto::net::Network;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// What a client writes for. This decides what happens when a pool runs out of space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Workload {
    /// A disk in use. Its writes may take all space, and then wait for more, or for the IO timeout.
    /// An error would make a file system abort its journal.
    #[default]
    Guest,
    /// Work that can be repeated, such as an import. Its writes fail with
    /// [`crate::IoErrorKind::NoSpace`] while there is still space for guests.
    Bulk,
}

/// Whether a client enforces a volume's rate limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LimitsPolicy {
    /// Enforce them. The default, for daemons that serve a volume.
    #[default]
    Obey,
    /// Ignore them. For administrative commands that copy a volume.
    Ignore,
}

/// How to reach a cluster and how its volumes behave.
#[derive(Debug, Clone, Default)]
pub struct ClusterConfig {
    /// Addresses of the MDS nodes, `host:port`; at least one.
    pub mds: Vec<String>,
    /// Do not adopt the addresses that the MDS reports for its nodes, as they would bypass a proxy.
    pub is_behind_proxy: bool,
    /// The transport: plain TCP by default, or TLS.
    pub network: Network,
    /// Describes this client in `volume info`: host, program, pid.
    pub description: String,
    /// The client id; `None` picks a new one. A client can take over its own attach immediately, so
    /// set this only if the previous process with this id is known to be dead.
    pub client: Option<NonZeroU64>,
    /// An IO that takes longer fails with [`crate::IoErrorKind::TimedOut`]; `None` retries for
    /// ever.
    pub io_timeout: Option<Duration>,
    /// How a write behaves when the cluster is full.
    pub workload: Workload,
    /// Whether this client enforces rate limits.
    pub limits: LimitsPolicy,
    /// The repositories this client can read. If `None`, the MDS refuses it any volume that still
    /// needs a backup.
    pub backups: Option<Arc<dyn BackupOpener>>,
}

#[derive(Debug)]
pub(crate) struct ClusterInner {
    pub(crate) config: ClusterConfig,
    pub(crate) mds: MdsClient,
    pub(crate) client: u64,
    pub(crate) routes: RouteTable,
    pub(crate) volumes: OpenVolumes,
    pub(crate) refused: RefusedVolumes,
    /// Backup blocks cached for lazily restored volumes.
    pub(crate) blocks: Arc<BlockCache>,
    control: RuntimeThread,
}

impl ClusterInner {
    /// Stores where the replicas of these copysets are. Each can relay to the others.
    pub(crate) fn learn_copysets(&self, copysets: &[ogee_proto::mds::Copyset]) {
        self.routes.install(copysets);
        for copyset in copysets {
            let addrs: Vec<String> = copyset.replicas.iter().map(|r| r.addr.clone()).collect();
            self.config.network.add_relays(&addrs);
        }
    }

    /// Where control work is spawned.
    pub(crate) fn control(&self) -> &Handle {
        &self.control.handle
    }
}

/// A connection to a cluster. Clones share it; the control thread ends with the last clone and the
/// last volume.
#[derive(Debug, Clone)]
pub struct Cluster(pub(crate) Arc<ClusterInner>);

impl Cluster {
    /// Starts the control thread and queries the MDS, to fail early if it is unreachable.
    ///
    /// # Errors
    /// `invalid-argument` without an address, `unavailable` when no MDS leader answers within
    /// [`ogee_common::limits::MDS_CALL_TIMEOUT`].
    pub async fn connect(config: ClusterConfig) -> Result<Self, MdsCallError> {
        let cluster = Self::connect_lazy(config)?;
        cluster.mds().cluster_status().await?;
        Ok(cluster)
    }

    /// As [`Cluster::connect`], without asking the MDS anything yet.
    ///
    /// # Errors
    /// `invalid-argument` without an address, `unavailable` when no thread can be started.
    pub fn connect_lazy(mut config: ClusterConfig) -> Result<Self, MdsCallError> {
        let fail = |kind, message| MdsCallError::new(kind, "connect", message);
        if config.mds.is_empty() || config.mds.len() > l::MDS_NODES_MAX {
            let message = format!("1 to {} MDS addresses are needed", l::MDS_NODES_MAX);
            return Err(fail(MdsErrorKind::InvalidArgument, message));
        }
        let control = RuntimeThread::start("ogee-control")
            .map_err(|e| fail(MdsErrorKind::Unavailable, e.to_string()))?;
        config.network = config.network.with_probes(control.handle.clone());
        let mds = MdsClient::new(control.handle.clone(), &config.mds, config.network.clone());
        let routes = RouteTable::default();
        let client = config.client.map_or_else(rng::nonzero_u64, NonZeroU64::get);
        let inner = Arc::new(ClusterInner {
            config,
            mds,
            client,
            routes,
            volumes: OpenVolumes::default(),
            refused: RefusedVolumes::default(),
            blocks: Arc::default(),
            control,
        });
        inner.control().spawn(resolve::follow_replicas(Arc::downgrade(&inner)));
        inner.control().spawn(health::report(Arc::downgrade(&inner)));
        inner.control().spawn(health::log_stalls(Arc::downgrade(&inner)));
        if inner.config.network.tls_dir().is_some() {
            let network = inner.config.network.clone();
            inner.control().spawn(crate::certificate::keep_renewing(network, inner.mds.clone()));
        }
        Ok(Self(inner))
    }

    /// As configured.
    pub fn io_timeout(&self) -> Option<Duration> {
        self.0.config.io_timeout
    }

    /// The MDS client.
    pub fn mds(&self) -> &MdsClient {
        &self.0.mds
    }
}
