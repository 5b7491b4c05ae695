//! Group snapshots. The MDS takes all members at one moment, or none.
//!
//! Invariant: a group's handle contains the cluster's id and the group's number, which is never
//! reused. So a late or repeated call cannot affect a newer group of the same name.

use crate::call::{Reply, Result, status};
use crate::controller::{ControllerService, snapshot_message};
use crate::handles::find_snapshot;
use crate::request::{self, required};
use crate::wire::group_controller_server::GroupController;
use crate::wire::{self as w, Empty};
use ogee_common::owner::DiskId;
use ogee_sdk::{DeleteOptions, Labels, Selector, SnapshotInfo};
use std::collections::BTreeSet;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// The handle of a snapshot's group, such as `3f9a1c2e77b04d15-group-4`.
fn group_handle(member: &SnapshotInfo) -> Option<String> {
    let disk: DiskId = member.disk_id.parse().ok()?;
    Some(format!("{:016x}-group-{}", disk.cluster, member.group?))
}

/// `None` unless these are all the members of one group.
fn group_message(members: &[SnapshotInfo]) -> Option<w::OneGroup> {
    let first = members.first()?;
    let id = group_handle(first)?;
    if members.len() != first.group_size as usize || members.iter().any(|m| m.group != first.group)
    {
        return None;
    }
    let snapshots = members.iter().filter_map(|member| snapshot_message(member).snapshot);
    let snapshots: Vec<_> = snapshots.map(|one| w::Snapshot { group: id.clone(), ..one }).collect();
    let created = snapshots[0].created;
    let ready = members.iter().all(|member| member.ready);
    Some(w::OneGroup { group: Some(w::Group { id, snapshots, created, ready }) })
}

impl ControllerService {
    /// All snapshots, including those outside our folder, because a volume that was created outside
    /// CSI may be anywhere.
    async fn all_snapshots(&self) -> Result<Vec<SnapshotInfo>> {
        self.client.list_snapshots(&Labels::new(), 0, usize::MAX).await.map_err(status)
    }

    async fn create_group(self: Arc<Self>, r: w::NewGroup) -> Result<w::OneGroup> {
        let name = request::name(&r.name)?;
        let wanted = BTreeSet::from_iter(&r.volumes);
        if wanted.is_empty() || wanted.len() < r.volumes.len() {
            return Err(Status::invalid_argument("name one or more volumes, each once"));
        }
        let taken = || {
            Status::already_exists(format!(
                "snapshots named {name} exist, and are not one whole group of these volumes"
            ))
        };
        let mut members = self.all_snapshots().await?;
        members.retain(|one| {
            one.name == name && (self.has_snapshot(one) || wanted.contains(&one.volume_disk_id))
        });
        if members.is_empty() {
            let mut new = vec![];
            for handle in wanted {
                let volume = Selector::from(&self.volume(handle).await?);
                new.push(Selector::from(format!("{volume}@{name}")));
            }
            members = self.client.create_snapshot_group(&new).await.map_err(status)?;
        } else if BTreeSet::from_iter(members.iter().map(|one| &one.volume_disk_id)) != wanted {
            return Err(taken());
        }
        group_message(&members).ok_or_else(taken)
    }

    /// The members of a group that still exist. The request must list all of them, and no existing
    /// snapshot from outside the group.
    async fn members(&self, r: &w::GroupQuery) -> Result<Vec<SnapshotInfo>> {
        let id = required("group snapshot id", &r.id)?;
        let mismatch = || Status::invalid_argument(format!("these are not the snapshots of {id}"));
        let mut members = self.all_snapshots().await?;
        members.retain(|one| group_handle(one).as_deref() == Some(id));
        if members.iter().any(|member| !r.snapshots.contains(&member.disk_id)) {
            return Err(mismatch());
        }
        for handle in &r.snapshots {
            // `find_snapshot` fails for a handle of another cluster, so such a group is refused
            // too.
            if members.iter().all(|member| member.disk_id != *handle)
                && find_snapshot(&self.client, handle).await?.is_some()
            {
                return Err(mismatch());
            }
        }
        Ok(members)
    }

    async fn trash_group(self: Arc<Self>, r: w::GroupQuery) -> Result<Empty> {
        for member in self.members(&r).await? {
            self.client.delete_snapshot(&member, &DeleteOptions::new()).await.map_err(status)?;
        }
        Ok(Empty {})
    }
}

#[tonic::async_trait]
impl GroupController for ControllerService {
    async fn group_controller_get_capabilities(
        self: Arc<Self>,
        _: Request<Empty>,
    ) -> Reply<w::Features> {
        Ok(Response::new(crate::features([w::GroupFeature::GroupSnapshots])))
    }

    async fn create_volume_group_snapshot(
        self: Arc<Self>,
        r: Request<w::NewGroup>,
    ) -> Reply<w::OneGroup> {
        let r = r.into_inner();
        self.changes.clone().run("create group", r.name.clone(), self.create_group(r)).await
    }

    async fn delete_volume_group_snapshot(
        self: Arc<Self>,
        r: Request<w::GroupQuery>,
    ) -> Reply<Empty> {
        let r = r.into_inner();
        self.changes.clone().run("delete group", r.id.clone(), self.trash_group(r)).await
    }

    async fn get_volume_group_snapshot(
        self: Arc<Self>,
        r: Request<w::GroupQuery>,
    ) -> Reply<w::OneGroup> {
        let r = r.into_inner();
        let missing = || Status::not_found(format!("no whole group has the id {:?}", r.id));
        group_message(&self.members(&r).await?).map(Response::new).ok_or_else(missing)
    }
}
