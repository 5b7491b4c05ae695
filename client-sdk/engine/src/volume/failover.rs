//! Methods for NVMe gateways, between which a volume can fail over while a host stays connected.

use super::{Volume, follow};
use crate::block_device::IoFuture;
use crate::cluster::cuts;
use futures_util::future::BoxFuture;
use ogee_common::id::CopysetId;
use std::time::Duration;

impl Volume {
    /// Makes all later IO of earlier writers fail, provided that they have called this method too.
    /// Call it before the first IO. Afterwards, a read of a segment that was never written costs a
    /// round trip.
    ///
    /// Waits for the MDS and all copysets of the volume. Fails only if the attach ends. Does
    /// nothing for a reader.
    pub fn anchor(&self) -> IoFuture<'_, ()> {
        Box::pin(async move {
            if self.at.is_read_only() {
                return Ok(());
            }
            let fenced = self.following(|now| async move {
                let _permit = now.at.admission.enter_read()?;
                now.path().anchor().await
            });
            fenced.await.map_err(|failure| failure.during("fence", 0, 0))
        })
    }

    /// Checks that this attach is still current. Succeeds only if no later writer had finished
    /// [`Volume::anchor`] when this was called. Waits until the MDS or the volume's first copyset
    /// answers. Does nothing for a reader.
    pub fn confirm_attach(&self) -> IoFuture<'_, ()> {
        Box::pin(async move {
            if self.at.is_read_only() {
                return Ok(());
            }
            let confirmed = self.following(|now| async move {
                let _permit = now.at.admission.enter_read()?;
                now.path().confirm_epoch().await
            });
            confirmed.await.map_err(|failure| failure.during("fence", 0, 0))
        })
    }

    /// Whether an IO has waited for at least `time`. Waiting for a rate limit, or in a queue that
    /// makes progress, does not count.
    pub fn is_stalled(&self, time: Duration) -> bool {
        self.at.stats.longest_wait() >= Some(time) && !self.at.stats.has_queue_moved(time)
    }

    /// Whether this client has been unable for some seconds to reach a replica of the volume from
    /// which the MDS still gets heartbeats.
    pub fn misses_replica(&self) -> bool {
        cuts::misses_replica(&self.at.cluster, &self.copysets())
    }

    /// Whether the repository of the volume's lazy restore has left requests unanswered for `time`.
    pub fn misses_backup(&self, time: Duration) -> bool {
        self.now().backup.as_ref().is_some_and(|backup| backup.is_silent_for(time))
    }

    /// The copysets in the volume's cached layout.
    pub fn copysets(&self) -> Vec<CopysetId> {
        self.now().at.layout.copysets()
    }

    /// Waits until this volume refuses all IO permanently: it is fenced, closed or gone.
    pub fn ended(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            loop {
                let at = self.succession.now().at;
                at.admission.ended().await;
                if !follow::has_left(&self.succession, at.info.layer).await {
                    return;
                }
            }
        })
    }
}
