//! Asks the MDS where the replicas of copysets are, and keeps the route table up to date.
//!
//! A failure is harmless: `path/resolve.rs` asks again when it finds no leader.

use crate::cluster::state::ClusterState;
use crate::limits::REPLICAS_INTERVAL;
use ogee_common::rng;
use ogee_proto::mds::GetCopysetsRequest;
use std::sync::Weak;
use std::time::Duration;

/// Maximum number of copysets per MDS request.
const REFRESH_COPYSETS_MAX: usize = 1024;
/// Timeout for that MDS request.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(1000);

/// Refreshes the replicas of all known copysets periodically, so that IO does not need the MDS.
pub(crate) async fn follow_replicas(cluster: Weak<ClusterState>) {
    loop {
        tokio::time::sleep(rng::jitter(REPLICAS_INTERVAL)).await;
        let Some(cluster) = cluster.upgrade() else { return };
        for ids in cluster.routes.known().chunks(REFRESH_COPYSETS_MAX) {
            refresh(&cluster, ids.to_vec()).await;
        }
    }
}

pub(crate) async fn refresh(cluster: &ClusterState, ids: Vec<u32>) {
    let limit = REFRESH_TIMEOUT + cluster.mds.slack();
    let request = GetCopysetsRequest { ids };
    match tokio::time::timeout(limit, cluster.mds.get_copysets(request)).await {
        Ok(Ok(list)) => cluster.learn_copysets(&list),
        Ok(Err(error)) => tracing::debug!(target: "controlpath", %error, "refresh replicas"),
        Err(_) => tracing::debug!(target: "controlpath", "refresh replicas: no answer"),
    }
}
