//! Routes for storage hosts: maintenance and drains. The MDS makes the checks.

use super::Shared;
use super::cluster::{DiskChange, DiskChanged};
use super::input::{Body, Parted};
use super::problem::{MdsResult, Problem, ProblemKind};
use super::views::{Answer, Json, PageView};
use ogee_proto::mds as m;
use ogee_reports::hosts::HostView;
use serde::Deserialize;
use utoipa::ToSchema;

/// Lists the storage hosts.
#[utoipa::path(get, path = "/v1/cluster/hosts", tag = "cluster",
    responses((status = 200, description = "done", body = PageView<HostView>)))]
pub(super) async fn list_hosts(api: Shared) -> Answer<PageView<HostView>> {
    let all = api.mds.list_hosts().await.context("list hosts")?.hosts;
    Ok(Json::ok(PageView::whole(all.into_iter().map(Into::into).collect())))
}

/// Drains all disks of a host, or returns them to service. For admins.
#[utoipa::path(patch, path = "/v1/cluster/hosts/{host}", tag = "cluster",
    params(("host" = String, Path, description = "its name")),
    request_body = DiskChange,
    responses((status = 200, description = "done", body = DiskChanged)))]
pub(super) async fn set_host_out(
    api: Shared,
    Parted(host): Parted<String>,
    Body(new): Body<DiskChange>,
) -> Answer<DiskChanged> {
    let action = format!("host {host}");
    api.mds.set_host_out(m::SetHostOutRequest { host, out: new.out }).await.context(&action)?;
    DiskChanged::ask(&api).await
}

/// A maintenance to begin or extend.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewMaintenance {
    /// It ends by itself so long from now.
    seconds: u64,
    /// The checks to override, although IO may then pause: `redundancy`, `replicas`, `mds`,
    /// `space`, `clients` or `nvme`. All other checks still apply.
    #[serde(default)]
    skip: Vec<String>,
}

/// Begins a host's maintenance, or sets its end anew. For admins.
///
/// The answer is `in-use` if the cluster cannot spare the host. Stop the host when `leaders` is 0
/// and `leads_mds` is false.
#[utoipa::path(put, path = "/v1/cluster/hosts/{host}/maintenance", tag = "cluster",
    params(("host" = String, Path, description = "its name")),
    request_body = NewMaintenance,
    responses((status = 200, description = "as it is now", body = HostView)))]
pub(super) async fn begin_maintenance(
    api: Shared,
    Parted(host): Parted<String>,
    Body(NewMaintenance { seconds, skip }): Body<NewMaintenance>,
) -> Answer<HostView> {
    let action = format!("start the maintenance of {host}");
    let check = |word: &String| {
        m::StopCheck::parse(word).map(i32::from).ok_or_else(|| {
            let all = Vec::from_iter(m::StopCheck::ALL.iter().map(|check| check.as_str()));
            Problem::new(ProblemKind::InvalidArgument, format!("skip takes: {}", all.join(", ")))
        })
    };
    let skip = skip.iter().map(check).collect::<Result<_, _>>()?;
    let request = m::BeginMaintenanceRequest { host, seconds, skip };
    Ok(Json::ok(api.mds.begin_maintenance(request).await.context(&action)?.into()))
}

/// Ends a host's maintenance. Safe to repeat. For admins.
#[utoipa::path(delete, path = "/v1/cluster/hosts/{host}/maintenance", tag = "cluster",
    params(("host" = String, Path, description = "its name")),
    responses((status = 200, description = "as it is now", body = HostView)))]
pub(super) async fn end_maintenance(api: Shared, Parted(host): Parted<String>) -> Answer<HostView> {
    let action = format!("end the maintenance of {host}");
    let request = m::EndMaintenanceRequest { host };
    Ok(Json::ok(api.mds.end_maintenance(request).await.context(&action)?.into()))
}
