//! Routes that move a volume to another pool. The routes for tasks follow and cancel a move.

use super::Shared;
use super::input::{Body, Parted, volume_path};
use super::problem::MdsResult;
use super::views::{Answer, Json};
use ogee_proto::mds as m;
use ogee_snapclone::service::TaskView;
use serde::Deserialize;
use utoipa::ToSchema;

/// Where to move a volume.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewMove {
    /// The pool's name.
    pool: String,
    /// The most bytes per second to copy. The default, 0, is no limit.
    #[serde(default)]
    throttle: u64,
}

/// Starts to move a volume to another pool, under its guest. A repeat returns the open task.
#[utoipa::path(post, path = "/v1/volumes/{volume}/move", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    request_body = NewMove,
    responses((status = 202, description = "accepted", body = TaskView)))]
pub(super) async fn move_volume(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(NewMove { pool, throttle }): Body<NewMove>,
) -> Answer<TaskView> {
    let path = volume_path("volume", &volume)?;
    let action = format!("move {path} to pool {pool}");
    let task = api
        .mds
        .start_pool_move(m::PoolMoveRequest { path, pool, throttle, ..Default::default() })
        .await;
    Ok(Json::accepted(task.context(&action)?.into()))
}
