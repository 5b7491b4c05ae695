//! Pools of chunkservers.

use crate::error::Context;
use crate::{Client, Error, ErrorKind, PoolInfo, Result};
use ogee_common::limits::REPLICAS_DEFAULT;
use ogee_proto::mds as m;
use serde::Deserialize;

/// Changes to a pool. What is absent stays as it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolChanges {
    /// The number of copies of all data, each in a different zone. With 2, an arbiter is needed to
    /// survive a failure.
    pub replicas: Option<u32>,
    /// The number of copysets, which can only rise. With 0 it grows with the number of disks.
    pub copysets: Option<u32>,
    /// Accepts that a pool of one replica survives no failure. The status then does not report
    /// that, and its IO may pause for the maintenance of a host. More replicas reset it.
    pub accept_risk: Option<bool>,
    /// Whether pages that have not been written for a while are compressed with zstd. Switching it
    /// off leaves compressed pages as they are until they are overwritten.
    pub compression: Option<bool>,
    /// How long a page must have gone unwritten before it is compressed; six hours by default.
    pub compress_after_seconds: Option<u64>,
    /// Compresses all pages now, however recent they are.
    pub compress_now: Option<bool>,
}

#[ogee_sdk_macros::calls("pools")]
impl Client {
    /// The pools, with their capacity.
    #[call(get = "/v1/pools")]
    pub async fn pools(&self) -> Result<Vec<PoolInfo>> {
        let pools = self.mds()?.list_pools().await.context("list pools")?.pools;
        let disks = self.mds()?.list_chunkservers().await.context("list pools")?.chunkservers;
        Ok(pools.into_iter().map(|pool| PoolInfo::of(pool, &disks)).collect())
    }

    /// Creates a pool from the disks that were set up for its name. It has 3 `replicas` by default.
    /// With 0 `copysets`, the default, their number grows with the disks. For admins.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`]; [`ErrorKind::NoSpace`] if there are too few zones or disks.
    #[call(post = "/v1/pools", status = 201)]
    pub async fn create_pool(
        &self,
        name: &str,
        #[call(default = REPLICAS_DEFAULT)] replicas: u32,
        #[call(default)] copysets: u32,
    ) -> Result<PoolInfo> {
        let request = m::CreatePoolRequest { name: name.to_owned(), replicas, copysets };
        let made = self.mds()?.create_pool(request).await.context(format!("create pool {name}"))?;
        self.pool(made.id).await
    }

    /// Changes a pool while guests run. The change is complete when `copysets_changing` is 0. For
    /// admins.
    #[call(patch = "/v1/pools/{name}")]
    pub async fn set_pool(
        &self,
        name: &str,
        #[call(flatten)] changes: PoolChanges,
    ) -> Result<PoolInfo> {
        let request = m::SetPoolRequest {
            name: name.to_owned(),
            replicas: changes.replicas,
            copysets: changes.copysets,
            accept_risk: changes.accept_risk,
            compression: changes.compression,
            compress_after_seconds: changes.compress_after_seconds,
            compress_now: changes.compress_now.unwrap_or(false),
        };
        let changed = self.mds()?.set_pool(request).await.context(format!("change pool {name}"))?;
        self.pool(changed.id).await
    }

    /// Removes a pool. For admins.
    ///
    /// # Errors
    /// [`ErrorKind::InUse`] while it has volumes, also in the trash.
    #[call(delete = "/v1/pools/{name}")]
    pub async fn remove_pool(&self, name: &str) -> Result<()> {
        let removed = self.mds()?.remove_pool(m::RemovePoolRequest { name: name.into() }).await;
        removed.context(format!("remove pool {name}")).map(drop)
    }

    async fn pool(&self, id: u32) -> Result<PoolInfo> {
        let found = self.pools().await?.into_iter().find(|pool| pool.id == id);
        found.ok_or_else(|| Error::new(ErrorKind::NotFound, "the pool was removed meanwhile"))
    }
}
