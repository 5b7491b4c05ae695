//! The REST API under `/v1`. Its handlers only call the SDK and the MDS, and read repositories.
//!
//! | file | contents |
//! | --- | --- |
//! | `router.rs` | routes, authentication, timeouts, metrics |
//! | `tokens.rs` | the tokens file |
//! | `revoked.rs` | the names that the cluster has revoked |
//! | `cross_site.rs` | refuses web pages where there are no tokens |
//! | `problem.rs` | problems (RFC 9457) |
//! | `input.rs` | paths, queries, bodies, idempotency keys, cursors |
//! | `views.rs` | responses, and objects as JSON |
//! | `openapi.rs` | generates `docs/openapi.json` from the handlers |
//! | `calls.rs` | the routes that are derived from the calls of the SDK |
//! | the others | the handlers that are written by hand |
//!
//! Invariants: apart from the console's own state, instances are stateless, so any of them can
//! serve any request.
//! The API either requires a token or is reachable only from this host. Long-running changes are
//! tasks and accept an idempotency key. Curve's API is in `super::curve`, sockets in
//! `super::listen`.

mod backups;
mod calls;
mod cluster;
pub(super) mod cross_site;
mod history;
mod hosts;
mod imports;
mod input;
mod mirrors;
mod nvme;
mod openapi;
mod policies;
mod pool_moves;
mod problem;
mod revoked;
mod router;
mod settings;
mod snapshots;
mod tasks;
mod tokens;
mod users;
mod views;
mod vms;
mod volumes;

pub use openapi::openapi_json;
pub(super) use router::router;
pub use tokens::{Tokens, TokensError};

use self::problem::{MdsResult as _, Problem, ProblemKind};
use crate::console::ConsoleState;
use axum::extract::State;
use ogee_client::{Cluster, MdsClient};
use ogee_common::clock::Instant;
use ogee_proto::access::Principal;
use ogee_sdk::Client;
use ogee_snapclone::RepoLocation;
use ogee_snapclone::Repositories;
use ogee_snapclone::service::ServiceMetrics;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// State shared by all handlers.
#[derive(Debug)]
pub(super) struct Api {
    cluster: Cluster,
    client: Client,
    /// The console's history, users and imports. `None` when snapclone serves the API.
    console: Option<Arc<ConsoleState>>,
    mds: MdsClient,
    repositories: Repositories,
    /// `None` disables authentication.
    tokens: Option<Tokens>,
    /// The names that the cluster has revoked. Empty when snapclone serves the API, because it has
    /// no state of its own that a revoked user could read.
    revoked: revoked::RevokedNames,
    metrics: Arc<ServiceMetrics>,
    /// Time and result of the last MDS health check.
    health: Mutex<Option<(Instant, bool)>>,
    /// The requests in progress.
    requests: ogee_network::per_identity::PerIdentity,
}

impl Api {
    pub(super) fn new(
        cluster: Cluster,
        repositories: Repositories,
        tokens: Option<Tokens>,
        metrics: Arc<ServiceMetrics>,
    ) -> Self {
        Self {
            mds: cluster.mds().clone(),
            client: Client::from_engine(cluster.clone()),
            cluster,
            console: None,
            repositories,
            tokens,
            revoked: Default::default(),
            metrics,
            health: Mutex::new(None),
            requests: Default::default(),
        }
    }

    fn console(&self) -> Result<&Arc<ConsoleState>, Problem> {
        let missing = || Problem::new(ProblemKind::NoRoute, "only the console has this route");
        self.console.as_ref().ok_or_else(missing)
    }

    /// The repositories of the cluster, and those of this instance's configuration.
    async fn repository_names(&self) -> Result<BTreeSet<String>, Problem> {
        let listed = self.mds.list_repositories().await.context("list the repositories")?;
        let of_cluster = listed.repositories.into_iter().map(|repository| repository.name);
        Ok(of_cluster.chain(self.repositories.local().keys().cloned()).collect())
    }

    async fn require_repository(&self, name: &str) -> Result<(), Problem> {
        if self.repository_names().await?.contains(name) {
            return Ok(());
        }
        let why = format!("there is no repository {name:?}; see: ogee repo ls");
        Err(Problem::new(ProblemKind::UnknownRepository, why))
    }

    /// Fails if the repository is unknown, or if the token's name is revoked.
    async fn location(&self, name: &str) -> Result<RepoLocation, Problem> {
        self.require_repository(name).await?;
        let (all, mds, name) = (self.repositories.clone(), self.mds.clone(), name.to_owned());
        // No token's role may read a repository's secrets. So make the call in a new tokio task,
        // where it carries this instance's own identity instead of the token's.
        let found = tokio::spawn(async move { all.find(&mds, &name).await });
        found.await.expect("it is never aborted").context("get access to the repository")
    }
}

/// The REST API without a worker for tasks, as the console serves it. Call it within a runtime.
pub fn rest_api(
    cluster: Cluster,
    repositories: Repositories,
    tokens: Tokens,
    console: Arc<ConsoleState>,
) -> axum::Router {
    let sessions = users::session_layer(&console);
    let history = Arc::downgrade(&console.history);
    let api = Api::new(cluster, repositories, Some(tokens), Arc::default());
    tokio::spawn(crate::history::record_until_dropped(
        history,
        api.client.clone(),
        api.mds.clone(),
    ));
    let api = Arc::new(Api { console: Some(console), ..api });
    // Follow revocations only if the console can act on behalf of other users, which needs a
    // trusted role or a cluster without TLS. With any other certificate, it serves only that
    // certificate's holder.
    if api.cluster.principal().is_none_or(|own| own.role.is_trusted()) {
        tokio::spawn(revoked::follow(Arc::downgrade(&api)));
    }
    router(api).layer(sessions)
}

/// How a handler gets the [`Api`].
type Shared = State<Arc<Api>>;
