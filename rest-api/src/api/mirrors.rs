//! The routes that list and change mirrors.
//!
//! Invariant: a promotion returns success only when it is done. It never continues in the
//! background after the response.

use super::Shared;
use super::input::{Body, Filter, Parted, after_id, page_limit};
use super::problem::{Problem, ProblemKind};
use super::views::{Answer, Json, PageView};
use ogee_sdk::{MirrorAction, MirrorInfo, MirrorOptions, MirrorOutcome, MirrorSelection};
use serde::Deserialize;
use std::time::Duration;
use utoipa::{IntoParams, ToSchema};

const LIST: &str = "mirrors";
/// The longest wait for the other site. It leaves time for one more call to the MDS before the
/// request times out.
const WAIT_SECONDS_MAX: u32 = 30;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct MirrorQuery {
    /// Page size, 1 to 256. Default: 64.
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
    /// Only this volume, or what is below this folder.
    path: Option<String>,
    /// Only what is mirrored to or from this peer.
    peer: Option<String>,
    /// Only what this policy of the source mirrors.
    policy: Option<String>,
}

/// Lists the mirrored volumes with their lag, in the order of their ids.
#[utoipa::path(get, path = "/v1/mirrors", tag = "mirrors",
    params(MirrorQuery),
    responses((status = 200, description = "a page", body = PageView<MirrorInfo>)))]
pub(super) async fn list_mirrors(
    api: Shared,
    Filter(query): Filter<MirrorQuery>,
) -> Answer<PageView<MirrorInfo>> {
    let limit = page_limit(query.limit)?;
    let after = after_id(LIST, query.cursor.as_deref())?;
    let selection = MirrorSelection::new()
        .all(true)
        .paths(query.path)
        .peer(query.peer.as_deref())
        .policy(query.policy.as_deref());
    let found = api.client.list_mirrors(&selection, after, limit + 1).await?;
    let key = |mirror: &MirrorInfo| mirror.volume_id.to_string();
    Ok(Json::ok(PageView::first(LIST, found.into_iter(), limit, key)))
}

/// Which mirrors to change, and how. A volume must meet every condition.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct MirrorRequest {
    /// It is one of these volumes, or below one of these folders.
    paths: Vec<String>,
    /// It is mirrored to or from this peer.
    peer: Option<String>,
    /// This policy of the source mirrors it.
    policy: Option<String>,
    /// Needed if there is no condition.
    all: bool,
    /// Promote without the other site, demote under a guest, stop a mirror that has not ended, or
    /// resync by copying all data.
    force: bool,
    /// Only check, and show what would change.
    dry_run: bool,
    /// Promote, rehearse or stop even in the state `damaged`.
    accept_damage: bool,
    /// Of a rehearsal. Default: `rehearsal`.
    name: String,
    /// How long to wait for the other site: 0 to 30, the default.
    wait_seconds: Option<u32>,
    /// From the answer 202 to a sync or a verification, to continue that wait.
    since_unix_ms: u64,
}

/// Promotes, demotes, resyncs, syncs, rehearses, stops or verifies mirrors.
///
/// If a promotion still waits for the other site at the end, it fails with `in-use` and has changed
/// nothing. Repeat it.
#[utoipa::path(post, path = "/v1/mirrors/{action}", tag = "mirrors",
    params(("action" = inline(MirrorAction), Path, description = "what to do")),
    request_body = MirrorRequest,
    responses((status = 200, description = "done", body = MirrorOutcome),
        (status = 202, description = "a sync or a verification has not ended yet",
            body = MirrorOutcome)))]
pub(super) async fn change_mirrors(
    api: Shared,
    Parted(action): Parted<MirrorAction>,
    Body(request): Body<MirrorRequest>,
) -> Answer<MirrorOutcome> {
    let wait = request.wait_seconds.unwrap_or(WAIT_SECONDS_MAX);
    if wait > WAIT_SECONDS_MAX {
        return Err(Problem::invalid(format!("wait_seconds: expected 0 to {WAIT_SECONDS_MAX}")));
    }
    let continues = matches!(action, MirrorAction::Sync | MirrorAction::Verify);
    // Refuse it for other actions: with an old time, a promotion would accept an outdated report
    // from the other site.
    if request.since_unix_ms != 0 && !continues {
        return Err(Problem::invalid("since_unix_ms is only for a sync or a verification"));
    }
    let selection = MirrorSelection::new()
        .all(request.all)
        .paths(request.paths)
        .peer(request.peer.as_deref())
        .policy(request.policy.as_deref());
    let options = MirrorOptions::new()
        .force(request.force)
        .dry_run(request.dry_run)
        .accept_damage(request.accept_damage)
        .name(request.name)
        .since(request.since_unix_ms)
        .timeout(Duration::from_secs(wait.into()));
    let outcome = api.client.try_change_mirrors(action, &selection, &options).await?;
    match &outcome.waits_for {
        None => Ok(Json::ok(outcome)),
        Some(_) if continues => Ok(Json::accepted(outcome)),
        Some(what) => {
            let why = format!("nothing was changed, so try again; it waits for {what}");
            Err(Problem::new(ProblemKind::InUse, why))
        }
    }
}
