//! The REST API under `/v1`. Its handlers only call the SDK and the MDS, and read repositories.
//!
//! | file | contents |
//! | --- | --- |
//! | `router.rs` | routes, authentication, timeouts, metrics |
//! | `tokens.rs` | the tokens file |
//! | `cross_site.rs` | refuses web pages where there are no tokens |
//! | `problem.rs` | problems (RFC 9457) |
//! | `input.rs` | paths, queries, bodies, idempotency keys, cursors |
//! | `views.rs` | responses, and objects as JSON |
//! | `openapi.rs` | generates `docs/openapi.json` from the handlers |
//! | the others | the handlers |
//!
//! Invariants: instances are stateless apart from metrics and charts, so any of them can serve
//! any request.
//! The API either requires a token or is reachable only from this host. Long-running changes are
//! tasks and accept an idempotency key. Curve's API is in `super::curve`, sockets in
//! `super::listen`.

mod backups;
mod cluster;
pub(super) mod cross_site;
mod hosts;
mod input;
mod mirrors;
mod nvme;
mod openapi;
mod peers;
mod policies;
mod pool_moves;
mod pools;
mod problem;
mod router;
mod snapshots;
mod tasks;
mod tenants;
mod tokens;
mod views;
mod volumes;

pub use openapi::openapi_json;
pub(super) use router::router;
pub use tokens::{Tokens, TokensError};

use self::problem::{Problem, ProblemKind};
use axum::extract::State;
use ogee_client::{Cluster, MdsClient};
use ogee_common::clock::Instant;
use ogee_proto::access::Principal;
use ogee_sdk::Client;
use ogee_snapclone::RepoLocation;
use ogee_snapclone::Repositories;
use ogee_snapclone::service::ServiceMetrics;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// State shared by all handlers.
#[derive(Debug)]
pub(super) struct Api {
    cluster: Cluster,
    client: Client,
    /// The cluster's IO of the last minutes, oldest first.
    load: Mutex<VecDeque<cluster::LoadSample>>,
    mds: MdsClient,
    locations: BTreeMap<String, RepoLocation>,
    /// `None` disables authentication.
    tokens: Option<Tokens>,
    metrics: Arc<ServiceMetrics>,
    /// Time and result of the last MDS health check.
    health: Mutex<Option<(Instant, bool)>>,
    /// The requests in progress.
    requests: ogee_proto::per_identity::PerIdentity,
}

impl Api {
    pub(super) fn new(
        cluster: Cluster,
        locations: BTreeMap<String, RepoLocation>,
        tokens: Option<Tokens>,
        metrics: Arc<ServiceMetrics>,
    ) -> Self {
        Self {
            mds: cluster.mds().clone(),
            client: Client::from_engine(cluster.clone()),
            cluster,
            load: Mutex::default(),
            locations,
            tokens,
            metrics,
            health: Mutex::new(None),
            requests: Default::default(),
        }
    }

    /// The location of a repository that the configuration names.
    fn location(&self, repository: &str) -> Result<&RepoLocation, Problem> {
        self.locations.get(repository).ok_or_else(|| {
            let why = format!("repository {repository:?} is not configured");
            Problem::new(ProblemKind::UnknownRepository, why)
        })
    }
}

/// The REST API without a worker for tasks, as the console serves it. Call it within a runtime.
pub fn rest_api(
    cluster: Cluster,
    repositories: Option<&Repositories>,
    tokens: Tokens,
) -> axum::Router {
    let located = |name: &str| Some((name.to_owned(), repositories?.location(name)?.clone()));
    let locations =
        repositories.into_iter().flat_map(Repositories::names).filter_map(located).collect();
    router(Arc::new(Api::new(cluster, locations, Some(tokens), Arc::default())))
}

/// How a handler gets the [`Api`].
type Shared = State<Arc<Api>>;
