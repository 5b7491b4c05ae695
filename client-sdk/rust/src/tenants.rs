//! Tenants and their quotas, the hosts of a volume, and shared snapshots.

use crate::error::Context;
use crate::{Client, Result, Selector, SnapshotInfo};
use ogee_proto::mds as m;
use serde::{Deserialize, Serialize};

/// The most that a tenant may have, the trash included. `None` is no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Quota {
    /// The sum of the volumes' sizes, whatever is written to them.
    pub bytes: Option<u64>,
    /// The number of volumes.
    pub volumes: Option<u64>,
    /// The number of snapshots.
    pub snapshots: Option<u64>,
}

/// A top folder with a quota. Certificates and tokens can be limited to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Tenant))]
#[non_exhaustive]
pub struct TenantInfo {
    /// The folder's name.
    pub name: String,
    /// Its limits.
    pub quota: Quota,
    /// The sum of its volumes' sizes.
    pub bytes: u64,
    /// Its volumes. A deleted one counts until it and its snapshots are gone for good.
    pub volumes: u64,
    /// Its snapshots, also those in the trash and those that only clones keep.
    pub snapshots: u64,
}

impl TenantInfo {
    fn of(m::Tenant { name, quota, bytes, volumes, snapshots, .. }: m::Tenant) -> Self {
        let limits = quota.unwrap_or_default();
        let quota =
            Quota { bytes: limits.bytes, volumes: limits.volumes, snapshots: limits.snapshots };
        Self { name, quota, bytes, volumes, snapshots }
    }
}

/// The result of [`Client::assign_volume`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Assigned {
    /// Chunkservers that may still serve a removed host, until they reach the MDS again.
    pub unconfirmed: Vec<u32>,
}

impl Client {
    /// All tenants, or the caller's own.
    pub async fn tenants(&self) -> Result<Vec<TenantInfo>> {
        let list = self.mds()?.list_tenants().await.context("list tenants")?;
        Ok(list.tenants.into_iter().map(TenantInfo::of).collect())
    }

    /// Makes a top folder a tenant, with all that is in it, or replaces its quota. For admins. A
    /// quota below the present use only stops further growth.
    pub async fn set_tenant(&self, name: &str, quota: Quota) -> Result<TenantInfo> {
        let Quota { bytes, volumes, snapshots } = quota;
        let quota = Some(m::Quota { bytes, volumes, snapshots });
        let done =
            self.mds()?.set_tenant(m::SetTenantRequest { name: name.to_owned(), quota }).await;
        done.context(format!("set tenant {name}")).map(TenantInfo::of)
    }

    /// Removes a tenant. For admins.
    ///
    /// # Errors
    /// [`crate::ErrorKind::InUse`] while it has volumes or snapshots, also in the trash.
    pub async fn remove_tenant(&self, name: &str) -> Result<()> {
        let done =
            self.mds()?.remove_tenant(m::RemoveTenantRequest { name: name.to_owned() }).await;
        done.context(format!("remove tenant {name}")).map(drop)
    }

    /// Changes which hosts may attach a volume, up to 64. `group:NAME` stands for the hosts of a
    /// group. Safe to repeat.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if no host has joined under one of the names;
    /// [`crate::ErrorKind::Attached`] if a host to remove has the volume attached.
    pub async fn assign_volume(
        &self,
        volume: impl Into<Selector>,
        add: &[String],
        remove: &[String],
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
