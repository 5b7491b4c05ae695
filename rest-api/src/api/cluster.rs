//! Routes for the health, the load and the disks of the cluster.

use super::input::{Body, Filter, Parted, page_limit, volume_path};
use super::problem::MdsResult;
use super::views::{Answer, Json, PageView};
use super::{Api, Principal, Shared};
use axum::Extension;
use ogee_proto::mds as m;
use ogee_reports::events::{self, EventView};
use ogee_reports::moves::{MovesView, RebalanceView, stranded_warning};
use ogee_reports::outage::{self, AffectedVolume};
use ogee_reports::space::SpaceView;
use ogee_reports::status::{ChunkserverView, StatusView};
use ogee_reports::usage::{Usage, UsageView};
use ogee_reports::versions::UpgradeView;
use ogee_reports::why::WhyView;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use utoipa::{IntoParams, ToSchema};

/// For how long a volume's IO is watched.
const WATCH_MILLIS: u32 = 3000;

/// The caller.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(super) struct Me {
    /// The token's name.
    name: String,
    /// `viewer`, `operator` or `admin`.
    role: String,
    /// The tenant to which it is limited.
    tenant: Option<String>,
}

/// Says whose token this is.
#[utoipa::path(get, path = "/v1/me", tag = "cluster",
    responses((status = 200, description = "done", body = Me)))]
pub(super) async fn get_me(Extension(who): Extension<Principal>) -> Answer<Me> {
    let tenant = who.tenant().map(str::to_owned);
    Ok(Json::ok(Me { name: who.name, role: who.role.as_str().to_owned(), tenant }))
}

/// The cluster's health and capacity.
#[utoipa::path(get, path = "/v1/cluster/status", tag = "cluster",
    responses((status = 200, description = "done", body = StatusView)))]
pub(super) async fn get_status(api: Shared) -> Answer<StatusView> {
    Ok(Json::ok(StatusView::ask(&api.mds).await.context("cluster status")?))
}

/// Lists the volumes that an outage hits, worst first.
#[utoipa::path(get, path = "/v1/cluster/outage", tag = "cluster",
    responses((status = 200, description = "done", body = PageView<AffectedVolume>)))]
pub(super) async fn get_outage(api: Shared) -> Answer<PageView<AffectedVolume>> {
    Ok(Json::ok(PageView::whole(outage::list(&api.cluster).await?)))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct EventQuery {
    /// How many of the newest events, 1 to 256. Default: 64.
    limit: Option<u32>,
    /// Instead, all events after the one with this id.
    after: Option<u64>,
}

/// Lists when problems began and ended, and automatic deletions, oldest first.
#[utoipa::path(get, path = "/v1/cluster/events", tag = "cluster",
    params(EventQuery),
    responses((status = 200, description = "done", body = PageView<EventView>)))]
pub(super) async fn list_events(
    api: Shared,
    Filter(query): Filter<EventQuery>,
) -> Answer<PageView<EventView>> {
    let found = events::list(&api.mds, query.after, page_limit(query.limit)? as u64).await;
    Ok(Json::ok(PageView::whole(found.context("list events")?)))
}

/// Lists the disks.
#[utoipa::path(get, path = "/v1/cluster/chunkservers", tag = "cluster",
    responses((status = 200, description = "done", body = PageView<ChunkserverView>)))]
pub(super) async fn list_chunkservers(api: Shared) -> Answer<PageView<ChunkserverView>> {
    let all = api.mds.list_chunkservers().await.context("list chunkservers")?.chunkservers;
    Ok(Json::ok(PageView::whole(all.into_iter().map(Into::into).collect())))
}

/// A change of a disk, or of all disks of a host.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct DiskChange {
    /// True drains it, and false returns it to service.
    pub(super) out: bool,
}

/// What came of it.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(super) struct DiskChanged {
    /// Why the drain cannot finish.
    warning: Option<String>,
}

impl DiskChanged {
    pub(super) async fn ask(api: &Api) -> Answer<Self> {
        let moves = api.mds.list_moves().await.context("the change is made; list moves")?;
        Ok(Json::ok(Self { warning: stranded_warning(moves.stranded) }))
    }
}

/// Drains a disk, or returns it to service. For admins.
#[utoipa::path(patch, path = "/v1/cluster/chunkservers/{chunkserver}", tag = "cluster",
    params(("chunkserver" = u32, Path, description = "its id")),
    request_body = DiskChange,
    responses((status = 200, description = "done", body = DiskChanged)))]
pub(super) async fn set_out(
    api: Shared,
    Parted(chunkserver): Parted<u32>,
    Body(new): Body<DiskChange>,
) -> Answer<DiskChanged> {
    let request = m::SetOutRequest { chunkserver, out: new.out };
    api.mds.set_out(request).await.context(&format!("chunkserver {chunkserver}"))?;
    DiskChanged::ask(&api).await
}

/// The replicas that are being moved or rebuilt.
#[utoipa::path(get, path = "/v1/cluster/moves", tag = "cluster",
    responses((status = 200, description = "done", body = MovesView)))]
pub(super) async fn get_moves(api: Shared) -> Answer<MovesView> {
    Ok(Json::ok(MovesView::ask(&api.mds).await.context("list moves")?))
}

/// How replicas are spread over the disks.
#[utoipa::path(get, path = "/v1/cluster/rebalance", tag = "cluster",
    responses((status = 200, description = "done", body = RebalanceView)))]
pub(super) async fn get_rebalance(api: Shared) -> Answer<RebalanceView> {
    Ok(Json::ok(RebalanceView::ask(&api.mds).await.context("show the balance")?))
}

/// Changes to the balancing.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RebalanceChange {
    /// Start no moves but rebuilds.
    paused: Option<bool>,
    /// For balancing and draining; 0 is no limit.
    limit_bytes_per_second: Option<u64>,
}

/// Pauses, resumes or limits the balancing. For admins.
#[utoipa::path(patch, path = "/v1/cluster/rebalance", tag = "cluster",
    request_body = RebalanceChange,
    responses((status = 200, description = "done", body = RebalanceView)))]
pub(super) async fn set_rebalance(
    api: Shared,
    Body(new): Body<RebalanceChange>,
) -> Answer<RebalanceView> {
    if let Some(bytes_per_second) = new.limit_bytes_per_second {
        api.mds
            .limit_rebalance(m::LimitRebalanceRequest { bytes_per_second })
            .await
            .context("limit the moves")?;
    }
    if let Some(paused) = new.paused {
        api.mds
            .pause_rebalance(m::PauseRebalanceRequest { paused })
            .await
            .context("pause the moves")?;
    }
    Ok(Json::ok(RebalanceView::ask(&api.mds).await.context("show the balance")?))
}

/// The versions of daemons and clients.
#[utoipa::path(get, path = "/v1/cluster/versions", tag = "cluster",
    responses((status = 200, description = "done", body = UpgradeView)))]
pub(super) async fn get_versions(api: Shared) -> Answer<UpgradeView> {
    let versions = api.mds.upgrade_cluster(m::UpgradeClusterRequest::default()).await;
    Ok(Json::ok(versions.context("show the versions")?.into()))
}

/// The load and the space of one volume.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct VolumeUsage {
    volume_id: u64,
    #[serde(flatten)]
    usage: UsageView,
}

/// Lists the load and the space of volumes, by id. Idle volumes without data may be left out.
#[utoipa::path(get, path = "/v1/usage", tag = "volumes",
    responses((status = 200, description = "done", body = PageView<VolumeUsage>)))]
pub(super) async fn list_usage(api: Shared) -> Answer<PageView<VolumeUsage>> {
    let all = Usage::ask(&api.mds).await.context("list the load of volumes")?;
    let with_data = all.stored_bytes.iter().flat_map(|stored| stored.keys());
    let ids: BTreeSet<u64> = with_data.chain(all.loads.keys()).copied().collect();
    let view = |volume_id| VolumeUsage { volume_id, usage: all.of(volume_id) };
    Ok(Json::ok(PageView::whole(ids.into_iter().map(view).collect())))
}

/// What a volume and its snapshots take on all disks.
#[utoipa::path(get, path = "/v1/volumes/{volume}/space", tag = "cluster",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    responses((status = 200, description = "done", body = SpaceView)))]
pub(super) async fn get_space(api: Shared, Parted(volume): Parted<String>) -> Answer<SpaceView> {
    let request = m::GetSpaceRequest { path: volume_path("volume", &volume)? };
    Ok(Json::ok(api.mds.get_space(request).await.context("count the space")?.into()))
}

/// Watches a volume's IO for three seconds, and says where the time goes.
#[utoipa::path(get, path = "/v1/volumes/{volume}/io", tag = "cluster",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    responses((status = 200, description = "done", body = WhyView)))]
pub(super) async fn watch_io(api: Shared, Parted(volume): Parted<String>) -> Answer<WhyView> {
    let request = m::SampleIoRequest { path: volume, millis: WATCH_MILLIS };
    Ok(Json::ok(WhyView::of(&api.mds.sample_io(request).await.context("watch the volume")?)))
}
