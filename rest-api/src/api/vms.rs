//! Routes for what only whole VMs have. A VM's disks are the volumes that it owns.

use super::Shared;
use super::input::{Body, Parted};
use super::problem::{MdsResult, Problem};
use super::tasks::{Caller, make};
use super::views::{Answer, Json, PageView};
use ogee_proto::Work;
use ogee_proto::mds::GroupTask;
use ogee_snapclone::service::TaskView;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

const GROUP_VOLUMES_MAX: usize = 64;

/// A VM that is restarted if its host fails.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct VmRestartView {
    /// The VM's state volume.
    volume_id: u64,
    /// Where it should run. Empty if it was shut down.
    host: String,
    /// The other hosts that have the devices and the memory for it.
    fallbacks: Vec<String>,
    /// Why it is not restarted, or would not be. Empty if all is well.
    trouble: String,
}

/// Lists the VMs that have the automatic restart.
#[utoipa::path(get, path = "/v1/vm-restarts", tag = "cluster",
    responses((status = 200, description = "done", body = PageView<VmRestartView>)))]
pub(super) async fn list_vm_restarts(api: Shared) -> Answer<PageView<VmRestartView>> {
    let listed = api.mds.list_vm_restarts().await.context("list the automatic restarts")?.vms;
    let views = listed.into_iter().map(|vm| VmRestartView {
        volume_id: vm.volume,
        host: vm.host,
        fallbacks: vm.fallbacks,
        trouble: vm.trouble,
    });
    Ok(Json::ok(PageView::whole(views.collect())))
}

/// Volumes that belong together, such as those of a VM.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewGroupBackup {
    /// Up to 64 paths or ids.
    volumes: Vec<String>,
}

/// Starts a task that backs up several volumes at one instant.
#[utoipa::path(post, path = "/v1/repositories/{repository}/group-backups", tag = "backups", request_body = NewGroupBackup,
    params(("repository" = String, Path, description = "its name"), ("Idempotency-Key" = Option<String>, Header, description = "the same key makes one task")),
    responses((status = 202, description = "the task", body = TaskView)))]
pub(super) async fn create_group_backup(
    api: Shared,
    Parted(repository): Parted<String>,
    caller: Caller,
    Body(new): Body<NewGroupBackup>,
) -> Answer<TaskView> {
    api.require_repository(&repository).await?;
    if !(1..=GROUP_VOLUMES_MAX).contains(&new.volumes.len()) {
        return Err(Problem::invalid(format!("volumes: expected 1 to {GROUP_VOLUMES_MAX}")));
    }
    let mut volumes = vec![];
    for volume in new.volumes {
        volumes.push(api.client.volume(volume).await?.path);
    }
    let work = Work::Group(GroupTask { volumes, throttle: 0, full: false, policy: None });
    make(&api, &work, repository, &caller).await
}
