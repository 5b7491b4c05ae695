//! What a gateway needs of a volume that passes between gateways under a connected host.

use super::{Volume, follow};
use crate::block_device::IoFuture;
use crate::cluster::cuts;
use futures_util::future::BoxFuture;
use ogee_common::id::CopysetId;
use std::time::Duration;

impl Volume {
    /// Makes all later IO of earlier writers fail, if they have called this too. Call it before the
    /// first IO. A read of a segment that was never written then costs a round trip.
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

    /// Succeeds only if no later writer had finished [`Volume::anchor`] when this was called. Waits
    /// until the MDS or its first copyset answers. Does nothing for a reader.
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

    /// Whether an IO has waited for this long, and not in a queue that moves or for a rate limit.
    pub fn is_stalled(&self, time: Duration) -> bool {
        self.at.stats.longest_wait() >= Some(time) && !self.at.stats.has_queue_moved(time)
    }

    /// Whether the MDS hears one of its replicas that this client has not reached for some seconds.
    pub fn misses_replica(&self) -> bool {
        cuts::misses_replica(&self.at.cluster, &self.copysets())
    }

    /// Whether the repository of its lazy restore has sent nothing for this long, although asked.
    pub fn misses_backup(&self, time: Duration) -> bool {
        self.now().backup.as_ref().is_some_and(|backup| backup.is_silent_for(time))
    }

    /// The copysets that it is known to use.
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
