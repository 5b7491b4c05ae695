//! A connection to a cluster: the MDS client, the control thread, and state shared by its volumes.
//!
//! Every front end creates one before it opens a volume. Invariants: a [`Cluster`] has one client
//! identity. All volumes and threads share one table of copyset leaders, in which terms never
//! decrease (`cluster/routing.rs`).

pub(crate) mod backlog;
pub(crate) mod block_cache;
pub(crate) mod certificate;
pub(crate) mod config;
pub(crate) mod cuts;
pub(crate) mod health;
pub(crate) mod keep_alive;
pub(crate) mod load;
pub(crate) mod locality;
pub(crate) mod replicas;
pub(crate) mod reported;
pub(crate) mod routing;
pub(crate) mod state;

use crate::cluster::certificate::{RenewalError, keep_renewing, renew_if_due};
use crate::cluster::config::ClusterConfig;
use crate::cluster::reported::{OpenVolumes, RefusedVolumes, ReportedRefusal};
use crate::cluster::routing::RouteTable;
use crate::cluster::state::ClusterState;
use crate::control::RuntimeThread;
use crate::encryption::Keyring;
use crate::mds_client::{MdsCallError, MdsClient};
use futures_util::future::BoxFuture;
use ogee_common::id::{CopysetId, VolumeId};
use ogee_common::limits as l;
use ogee_common::rng;
use ogee_proto::MdsErrorKind;
use ogee_proto::access::{Holder, Principal};
use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

/// A connection to a cluster. Clones share it; the control thread ends with the last clone and the
/// last volume.
#[derive(Debug, Clone)]
pub struct Cluster(pub(crate) Arc<ClusterState>);

impl Cluster {
    /// Starts the control thread and queries the MDS, to fail early if it is unreachable.
    ///
    /// # Errors
    /// `invalid-argument` without an address, `unavailable` when no MDS leader answers within
    /// [`ogee_common::limits::MDS_CALL_TIMEOUT`].
    pub fn connect(config: ClusterConfig) -> BoxFuture<'static, Result<Self, MdsCallError>> {
        Box::pin(async move {
            let cluster = Self::connect_lazy(config)?;
            cluster.mds().cluster_status().await?;
            Ok(cluster)
        })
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
        let inner = Arc::new(ClusterState {
            backlog: backlog::Backlog::new(config.network.clone()),
            config,
            mds,
            client,
            contact: Default::default(),
            routes,
            silent: Default::default(),
            locality: Default::default(),
            zone_check: std::sync::Once::new(),
            neighbours: Default::default(),
            volumes: OpenVolumes::default(),
            refused: RefusedVolumes::default(),
            blocks: Arc::default(),
            control,
        });
        inner.control().spawn(replicas::follow_replicas(Arc::downgrade(&inner)));
        inner.control().spawn(health::report(Arc::downgrade(&inner)));
        inner.control().spawn(health::log_stalls(Arc::downgrade(&inner)));
        inner.control().spawn(keep_alive::keep_alive(Arc::downgrade(&inner)));
        if inner.config.network.tls_dir().is_some() {
            let network = inner.config.network.clone();
            inner.control().spawn(keep_renewing(network, inner.mds.clone()));
        }
        Ok(Self(inner))
    }

    /// The configured IO timeout; `None` means that IO is retried forever.
    pub fn io_timeout(&self) -> Option<Duration> {
        self.0.config.io_timeout
    }

    /// The configured keys for encrypted volumes.
    pub fn keys(&self) -> &Keyring {
        &self.0.config.keys
    }

    /// The id by which the MDS knows this client.
    pub fn client_id(&self) -> u64 {
        self.0.client
    }

    /// The copysets of which this client has reached no replica for several seconds, although the
    /// MDS still hears from at least one replica. Only IO discovers a broken link; calling this
    /// method regularly then keeps the copyset's links probed.
    pub fn cut_copysets(&self) -> BTreeSet<CopysetId> {
        cuts::cut_copysets(&self.0)
    }

    /// The MDS client.
    pub fn mds(&self) -> &MdsClient {
        &self.0.mds
    }

    /// The folder of this client's certificate; `None` without TLS.
    pub fn tls_dir(&self) -> Option<&std::path::Path> {
        self.0.config.network.tls_dir()
    }

    /// When this client's current certificate is valid; `None` without TLS.
    pub fn certificate_life(&self) -> Option<ogee_proto::mds::CertificateLife> {
        self.0.config.network.certificate().map(|own| own.life)
    }

    /// Who this client is; `None` without TLS.
    pub fn principal(&self) -> Option<Principal> {
        match &self.0.config.network.certificate()?.holder {
            Holder::Member(own) => Some(own.clone()),
            Holder::Invited(_) | Holder::Outsider => None,
        }
    }

    /// Renews the certificate if renewal is due. Only short-lived clients need to call this,
    /// because a background task does the same after a few seconds.
    pub async fn renew_certificate(&self) -> Result<(), RenewalError> {
        renew_if_due(&self.0.config.network, &self.0.mds).await
    }

    /// Reports a guest whose IO is refused before it reaches the volume, which need not be open.
    pub fn report_refusal(&self, volume: VolumeId) -> ReportedRefusal {
        self.0.refused.add(volume)
    }
}
