//! What the destination of a live migration does before it takes over.
//!
//! Invariant: the MDS records a migration only to a host that has just reached the volume's data.
//! Until then the hypervisor can still give up, and the guest continues at its source.

use super::Volume;
use crate::attachment::types::{AttachOptions, OpenError, OpenResult};
use crate::cluster::routing::ReplicaAddr;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use ogee_common::id::CopysetId;
use ogee_proto::mds;
use std::time::Duration;

/// How long to try to reach the data: enough for an election, or to find a relay around a broken
/// link.
const DATA_PATH_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

impl Volume {
    /// Checks the data path of this newly opened, read-only volume. Then has the MDS record that it
    /// migrates to the holder of `options`, and returns the volume as it is now. Safe to repeat.
    ///
    /// The caller must then call [`crate::MdsClient::check_migration`] about once a second, and
    /// keep this volume open. It ends the migration with [`crate::OpenMode::TakeOver`], or with
    /// [`crate::MdsClient::release_volume`].
    ///
    /// # Errors
    /// [`OpenError::NoDataPath`] after ten seconds. `attached` during another migration, `in-use`
    /// for another owner, and `fenced` if the volume is detached or was opened since
    /// `options.boot`.
    pub fn begin_migration<'a>(
        &'a self,
        options: &'a AttachOptions,
    ) -> BoxFuture<'a, OpenResult<mds::Volume>> {
        Box::pin(async move {
            let volume = self.at.info.name.to_string();
            self.load_layout().await;
            if tokio::time::timeout(DATA_PATH_TIMEOUT, self.reach_data()).await.is_err() {
                return Err(OpenError::NoDataPath { volume });
            }
            let cluster = &self.at.cluster;
            let request = mds::BeginMigrationRequest {
                volume: self.at.info.volume.0,
                client: cluster.client,
                description: cluster.config.description.clone(),
                holder: options.holder.map_or(0, Into::into),
                owner: options.owner.clone().map(Into::into),
                boot_epoch: options.boot.map(|epoch| epoch.0),
                migrations: options.migrations,
            };
            let begun = cluster.mds.begin_migration(request).await;
            begun.map_err(|source| OpenError::Attach { volume, source })
        })
    }

    /// Waits for a connection to each copyset's leader. An empty volume has no copysets, so instead
    /// half of the chunkservers that its grant names must answer.
    async fn reach_data(&self) {
        let copysets = self.at.layout.copysets();
        if copysets.is_empty() {
            let named = &self.at.info.chunkservers;
            let all: FuturesUnordered<_> = named.iter().map(|to| self.reach(*to)).collect();
            all.take(named.len().div_ceil(2)).count().await;
        }
        join_all(copysets.into_iter().map(|copyset| self.reach_leader(copyset))).await;
    }

    async fn reach(&self, chunkserver: ReplicaAddr) {
        while self.session.connect(chunkserver).await.is_err() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn reach_leader(&self, copyset: CopysetId) {
        let routes = &self.at.cluster.routes;
        while self.path().connection(copyset).await.is_none() && !routes.is_lost(copyset) {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
