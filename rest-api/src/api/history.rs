//! The route for the history of load and capacity. Only the console has it.

use super::input::Filter;
use super::problem::{Problem, ProblemKind};
use super::views::{Answer, Json};
use super::{Principal, Shared};
use crate::history::{HistoryView, Series, TimeRange};
use axum::Extension;
use ogee_common::clock;
use serde::Deserialize;
use utoipa::IntoParams;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct HistoryQuery {
    /// How far back it reaches. Volumes have at most a week.
    #[param(inline)]
    range: TimeRange,
    /// The path of a volume, or id:N.
    volume: Option<String>,
    /// The name of a pool.
    pool: Option<String>,
    /// The name of a storage host.
    host: Option<String>,
    /// The id of a chunkserver.
    disk: Option<u32>,
}

/// The load, latency and capacity over time, of the whole cluster or of the one part that is named.
///
/// A tenant can read only the history of its own volumes.
#[utoipa::path(get, path = "/v1/history", tag = "console", params(HistoryQuery),
    responses((status = 200, description = "done", body = HistoryView)))]
pub(super) async fn get_history(
    api: Shared,
    Extension(who): Extension<Principal>,
    Filter(query): Filter<HistoryQuery>,
) -> Answer<HistoryView> {
    let history = api.console()?.history.clone();
    // The MDS decides whether the caller may see the volume.
    let volume = match &query.volume {
        Some(volume) => Some(api.client.volume(volume.as_str()).await?),
        None => None,
    };
    let is_own = volume.as_ref().is_some_and(|volume| who.covers(&volume.path));
    if who.tenant().is_some() && !is_own {
        let why = "a tenant sees only the history of its own volumes";
        return Err(Problem::new(ProblemKind::Forbidden, why));
    }
    let read = move || {
        let named = [
            volume.as_ref().map(|volume| Series::Volume(volume.id)),
            query.pool.as_deref().map(Series::Pool),
            query.host.as_deref().map(Series::Host),
            query.disk.map(Series::Disk),
        ];
        let mut named = named.into_iter().flatten();
        let series = named.next().unwrap_or(Series::Cluster);
        if named.next().is_some() {
            return Err(Problem::invalid("name only one of volume, pool, host and disk"));
        }
        // Ignore history from before the volume was created. It may be another volume's, because a
        // cluster that was restored from backups reuses ids.
        let since = volume.as_ref().map_or(0, |volume| volume.created_unix_ms / 1000);
        let view = history.read(series, query.range, since..=clock::unix_ms() / 1000);
        view.map_err(|error| {
            Problem::new(ProblemKind::Internal, format!("read the history: {error}"))
        })
    };
    Ok(Json::ok(tokio::task::spawn_blocking(read).await.expect("it is never aborted")?))
}
