//! Tenants and their quotas, invitations, the hosts of a volume, and shared snapshots.

use crate::error::Context;
use crate::{Client, Limits, Result, Selector, SnapshotInfo};
use ogee_proto::mds as m;
use serde::{Deserialize, Serialize};

/// The most that a tenant may have. `None` is no limit, unless a field says otherwise.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Quota {
    /// The sum of the volumes' sizes, whatever is written to them.
    pub bytes: Option<u64>,
    /// The number of volumes.
    pub volumes: Option<u64>,
    /// The number of snapshots.
    pub snapshots: Option<u64>,
    /// The data in its trash, without replicas. Above this, it gets no new volume or snapshot, and
    /// cannot roll back. Default: as much as `bytes`.
    pub trash_bytes: Option<u64>,
    /// The number of open tasks that it has asked for. Default: 1,000.
    pub tasks: Option<u64>,
    /// Rate limits for each of its volumes, whatever limits they have themselves.
    #[serde(default)]
    pub ceiling: Limits,
}

/// A top folder with a quota. Certificates and tokens can be limited to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct TenantInfo {
    /// The folder's name.
    pub name: String,
    /// Its limits.
    pub quota: Quota,
    /// The sum of its volumes' sizes.
    pub bytes: u64,
    /// Its volumes. A deleted one counts while it has snapshots.
    pub volumes: u64,
    /// Its snapshots, without deleted ones.
    pub snapshots: u64,
    /// The data that only its trash holds, without replicas. It lags by half a minute or more.
    pub trash_bytes: u64,
    /// Its volumes and snapshots in the trash, up to ten seconds ago.
    pub trash_items: u64,
    /// The open tasks that it has asked for.
    pub tasks: u64,
}

impl TenantInfo {
    fn of(tenant: m::Tenant) -> Self {
        let m::Quota { bytes, volumes, snapshots, trash_bytes, tasks, ceiling } =
            tenant.quota.unwrap_or_default();
        let ceiling = ceiling.unwrap_or_default().into();
        let quota = Quota { bytes, volumes, snapshots, trash_bytes, tasks, ceiling };
        let m::Tenant { name, bytes, volumes, snapshots, trash_bytes, trash_items, tasks, .. } =
            tenant;
        Self { name, quota, bytes, volumes, snapshots, trash_bytes, trash_items, tasks }
    }
}

/// An invitation with which somebody can still join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct InvitationInfo {
    /// For cancelling it. This is no secret.
    pub id: String,
    /// Whom the newcomer becomes, such as `operator:bob@acme`.
    pub principal: String,
    /// The name of the admin who made it.
    pub invited_by: String,
    /// When it stops working.
    pub expires_unix_ms: u64,
}

/// The result of [`Client::assign_volume`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct Assigned {
    /// Chunkservers that may still serve a removed host, until they reach the MDS again.
    pub unconfirmed: Vec<u32>,
}

#[ogee_sdk_macros::calls("tenants")]
impl Client {
    /// All tenants, or the caller's own.
    #[call(get = "/v1/tenants")]
    pub async fn tenants(&self) -> Result<Vec<TenantInfo>> {
        let list = self.mds()?.list_tenants().await.context("list tenants")?;
        Ok(list.tenants.into_iter().map(TenantInfo::of).collect())
    }

    /// Makes a top folder a tenant, with all that is in it, or replaces its quota. For admins. A
    /// quota below the present use only stops further growth.
    #[call(put = "/v1/tenants/{name}")]
    pub async fn set_tenant(
        &self,
        name: &str,
        #[call(flatten)] quota: Quota,
    ) -> Result<TenantInfo> {
        let Quota { bytes, volumes, snapshots, trash_bytes, tasks, ceiling } = quota;
        let ceiling = Some(ceiling.message());
        let quota = Some(m::Quota { bytes, volumes, snapshots, trash_bytes, tasks, ceiling });
        let done =
            self.mds()?.set_tenant(m::SetTenantRequest { name: name.to_owned(), quota }).await;
        done.context(format!("set tenant {name}")).map(TenantInfo::of)
    }

    /// Removes a tenant. For admins.
    ///
    /// # Errors
    /// [`crate::ErrorKind::InUse`] while it has volumes or snapshots, also in the trash.
    #[call(delete = "/v1/tenants/{name}")]
    pub async fn remove_tenant(&self, name: &str) -> Result<()> {
        let done =
            self.mds()?.remove_tenant(m::RemoveTenantRequest { name: name.to_owned() }).await;
        done.context(format!("remove tenant {name}")).map(drop)
    }

    /// The open invitations, oldest first, without the tokens of `ogee setup`. For admins.
    #[call(get = "/v1/invitations")]
    pub async fn invitations(&self) -> Result<Vec<InvitationInfo>> {
        let list = self.mds()?.list_invitations().await.context("list invitations")?;
        let info = |m::OpenInvitation { id, principal, invited_by, expires_unix_ms }| {
            InvitationInfo { id, principal, invited_by, expires_unix_ms }
        };
        Ok(list.invitations.into_iter().map(info).collect())
    }

    /// Makes an invitation void. For admins.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if it was used or cancelled before.
    #[call(delete = "/v1/invitations/{id}")]
    pub async fn cancel_invitation(&self, id: &str) -> Result<()> {
        let request = m::CancelInvitationsRequest { id: id.to_owned(), all: false };
        self.mds()?.cancel_invitations(request).await.context("cancel the invitation").map(drop)
    }

    /// Changes which hosts may attach a volume, up to 64. `group:NAME` stands for the hosts of a
    /// group. Safe to repeat.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if no host has joined under one of the names;
    /// [`crate::ErrorKind::Attached`] if a host to remove has the volume attached.
    #[call(patch = "/v1/volumes/{volume}/hosts")]
    pub async fn assign_volume(
        &self,
        volume: impl Into<Selector>,
        #[call(default)] add: &[String],
        #[call(default)] remove: &[String],
    ) -> Result<Assigned> {
        let path = volume.into().volume()?;
        let action = format!("change the hosts of {path}");
        let request = m::AssignVolumeRequest {
            path,
            add: add.to_vec(),
            remove: remove.to_vec(),
            even_if_unknown: false,
        };
        let done = self.mds()?.assign_volume(request).await.context(action)?;
        Ok(Assigned { unconfirmed: done.unconfirmed })
    }

    /// Ends a host's assignment even if it has the volume attached: that writer is fenced. A writer
    /// on another host stays. This takes several steps, so repeat it until it succeeds. Then the
    /// host cannot attach the volume again. A copyset that is down fences it when it is back, and
    /// before it serves the next writer.
    ///
    /// # Errors
    /// Those of [`Client::assign_volume`] and [`Client::detach_volume`].
    /// [`crate::ErrorKind::InUse`] if it is assigned to a group, which might let the host in again.
    #[call]
    pub async fn evict_host(&self, volume: impl Into<Selector>, host: &str) -> Result<Assigned> {
        let found = self.volume(volume).await?;
        if let Some(group) = found.groups().next() {
            let path = &found.path;
            let text = format!("a group may keep {host} in: ogee volume unassign {path} {group}");
            return Err(crate::Error::new(crate::ErrorKind::InUse, text));
        }
        let volume = Selector::from(&found);
        let host = [host.to_owned()];
        match self.assign_volume(&volume, &[], &host).await {
            Err(error) if error.kind() == crate::ErrorKind::Attached => {
                let path = volume.volume()?;
                let action = format!("detach volume {path}");
                let request =
                    m::TakeVolumeRequest { path, force: true, from_host: host[0].clone() };
                self.mds()?.take_volume(request).await.context(action)?;
                self.assign_volume(&volume, &[], &host).await
            }
            done => done,
        }
    }

    /// Lets every tenant read and clone a snapshot, or ends that. Clones stay.
    ///
    /// # Errors
    /// [`crate::ErrorKind::InUse`] while it depends on a backup.
    #[call(put = "/v1/volumes/{volume}/snapshots/{snapshot}/sharing")]
    pub async fn share_snapshot(
        &self,
        snapshot: impl Into<Selector>,
        shared: bool,
    ) -> Result<SnapshotInfo> {
        let (path, name) = snapshot.into().snapshot()?;
        let action = format!("share snapshot {path}@{name}");
        let request = m::ShareSnapshotRequest { path, name, shared };
        self.mds()?.share_snapshot(request).await.context(action).map(SnapshotInfo::of)
    }
}
