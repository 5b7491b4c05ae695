//! The daemon `ogee daemon snapclone`: snapclone's [`Service`], and the APIs that its configuration
//! names.
//!
//! Invariant: all listeners are opened before any of them serves, so a bad setup fails at startup.

use crate::api::{self, Api, Tokens, TokensError, cross_site};
use crate::curve;
use crate::listen::{HttpListener, ListenError};
use futures_util::future::LocalBoxFuture;
use ogee_snapclone::service::{
    ApiConfig, CurveConfig, ListenAddr, Service, ServiceError, SnapcloneConfig,
};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The daemon cannot start.
#[derive(Debug, thiserror::Error)]
pub enum SnapcloneStartError {
    /// The service that runs tasks cannot start.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// An API without tokens would let every local user bypass the cluster's certificates.
    #[error(
        "every user of this host could use the cluster through this service; set api.tokens, or \
         listen on unix:/path (for Curve's API also: curve.trust_network = true)"
    )]
    OpenToAllUsers,
    /// A listener cannot be set up.
    #[error("listen")]
    Listen(#[from] ApiStartError),
}

/// Runs tasks and serves the APIs until `shutdown`, then releases its tasks and drains requests.
pub fn run_snapclone(
    config: SnapcloneConfig,
    shutdown: LocalBoxFuture<'_, ()>,
) -> LocalBoxFuture<'_, Result<(), SnapcloneStartError>> {
    Box::pin(run(config, shutdown))
}

async fn run(
    config: SnapcloneConfig,
    shutdown: LocalBoxFuture<'_, ()>,
) -> Result<(), SnapcloneStartError> {
    // These listeners have no tokens, and are protected only by listening on a local address.
    let local_api = config.api.as_ref().filter(|api| api.tokens.is_none()).map(|api| &api.listen);
    let local_curve = config.curve.as_ref().filter(|c| !c.trust_network).map(|c| &c.listen);
    let is_open_to_all_users =
        [local_api, local_curve].iter().any(|listen| matches!(listen, Some(ListenAddr::Tcp(_))));
    let service = Service::new(config.clone())?;
    let cluster = service.cluster();
    if is_open_to_all_users && cluster.principal().is_some() {
        return Err(SnapcloneStartError::OpenToAllUsers);
    }
    let api_listener = config.api.as_ref().map(open_api).transpose()?;
    let curve_listener = config.curve.as_ref().map(open_curve).transpose()?;
    let metrics = service.metrics();
    let stop = watch::Sender::new(false);
    let mut serving = JoinSet::new();
    if let Some((listener, tokens)) = api_listener {
        let api =
            Api::new(cluster.clone(), service.repositories().clone(), tokens, metrics.clone());
        let router = cross_site::guard(api::router(Arc::new(api)), local_api, &[]);
        serving.spawn(listener.serve(router, stop.subscribe()));
    }
    if let Some((listener, settings)) = curve_listener.zip(config.curve.as_ref()) {
        let router = curve::router(cluster.mds().clone(), metrics.clone());
        let router = cross_site::guard(router, Some(&settings.listen), &settings.names);
        serving.spawn(listener.serve(router, stop.subscribe()));
    }
    let shutdown = async {
        shutdown.await;
        stop.send_replace(true);
    };
    service.run(Box::pin(shutdown)).await;
    serving.join_all().await;
    Ok(())
}

/// An API that cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ApiStartError {
    /// The listener cannot be opened.
    #[error("serve {api}")]
    Listen {
        /// Which API.
        api: &'static str,
        /// The underlying error.
        #[source]
        source: ListenError,
    },
    /// The tokens file cannot be loaded.
    #[error("tokens file {path:?}")]
    Tokens {
        /// Which file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: TokensError,
    },
}

fn open_api(api: &ApiConfig) -> Result<(HttpListener, Option<Tokens>), ApiStartError> {
    let load = |path: &PathBuf| {
        Tokens::load(path).map_err(|source| ApiStartError::Tokens { path: path.clone(), source })
    };
    let tokens = api.tokens.as_ref().map(load).transpose()?;
    let listener = HttpListener::open(&api.listen, api.tls_dir.as_deref());
    let listener =
        listener.map_err(|source| ApiStartError::Listen { api: "the REST API", source })?;
    if tokens.is_some() && api.tls_dir.is_none() && !api.listen.is_local() {
        tracing::warn!(target: "controlpath", listen = %api.listen, "tokens are sent unencrypted; set api.tls_dir");
    }
    tracing::info!(target: "controlpath", listen = %api.listen, "the REST API is served");
    Ok((listener, tokens))
}

fn open_curve(curve: &CurveConfig) -> Result<HttpListener, ApiStartError> {
    let listener = HttpListener::open(&curve.listen, None);
    let listener =
        listener.map_err(|source| ApiStartError::Listen { api: "Curve's API", source })?;
    tracing::info!(target: "controlpath", listen = %curve.listen, "Curve's API is served");
    Ok(listener)
}
