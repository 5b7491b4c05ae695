//! Makes a path inaccessible when its IO is stuck and another path may work. Otherwise Linux would
//! keep using the first "optimized" path, however often its commands expire there.
//!
//! Invariants: an owner withdraws its path only while neither the MDS nor its anchor copyset
//! confirms its attach. The attach continues meanwhile, but the connections are closed, so that no
//! old command runs afterwards.

use super::export::Export;
use ogee_client::{AnyDevice, Volume};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// If IO has stalled and the MDS has not answered for this long, another gateway may have taken
/// over.
const DOUBT_AFTER: Duration = Duration::from_secs(3);
/// How long to wait for confirmation of the attach. It is enough for a Raft election.
const CONFIRM_LIMIT: Duration = Duration::from_secs(5);
/// How long IO must stall before we report it. This is longer than a failover with two replicas,
/// and shorter than the expiry of a command.
const REPORT_AFTER: Duration = Duration::from_secs(12);
/// A snapshot has no owner, so nobody knows whether another path is better. After a stall this
/// long, withdraw the path for a while so that the host tries the others.
const SNAPSHOT_STALL_MAX: Duration = Duration::from_secs(10);
const SNAPSHOT_REST: Duration = Duration::from_secs(10);

/// Serves the volume, and withdraws the path while its IO is stuck. Returns when the attach ends.
pub(super) async fn serve_unless_stalled(export: &Export, volume: &Volume) {
    loop {
        export.subsystem.begin_holding(AnyDevice::new(volume.clone()));
        tokio::select! {
            biased;
            () = ended_by_target(export) => return,
            () = stalled(export, volume) => {}
        }
        export.subsystem.end_holding();
        tracing::warn!(target: "controlpath", volume = %export.spec().name,
            "IO is stuck, so this NVMe path is inaccessible for now; check the gateway's network");
        if export.spec().disk.snapshot.is_some() {
            sleep(SNAPSHOT_REST).await;
            while export.holder().is_cut_off {
                sleep(CHECK_INTERVAL).await;
            }
        }
        export.subsystem.drained().await;
        if volume.confirm_attach().await.is_err() {
            return;
        }
    }
}

async fn ended_by_target(export: &Export) {
    while export.subsystem.is_serving() {
        export.subsystem_changed.notified().await;
    }
}

async fn stalled(export: &Export, volume: &Volume) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let spec = export.spec();
        let must_withdraw = match spec.disk.snapshot {
            Some(_) => spec.subsystem.paths.len() > 1 && volume.is_stalled(SNAPSHOT_STALL_MAX),
            // Check that our attach is still valid. IO that is waiting for the MDS never reaches a
            // chunkserver, so it would not notice that another gateway has taken over. This check
            // does, and then ends the attach.
            None => {
                let stall = stall_reason(volume);
                export.note(|state| state.stall = stall);
                !export.context.has_heard_mds(DOUBT_AFTER)
                    && volume.is_stalled(DOUBT_AFTER)
                    && timeout(CONFIRM_LIMIT, volume.confirm_attach()).await.is_err()
            }
        };
        if must_withdraw {
            return;
        }
    }
}

fn stall_reason(volume: &Volume) -> Option<&'static str> {
    if !volume.is_stalled(REPORT_AFTER) {
        return None;
    }
    // Another gateway might do better, because the replicas that this one can reach may be a
    // minority, or stale.
    if volume.misses_replica() {
        return Some("it reaches only some of the volume's chunkservers; check its network");
    }
    volume.misses_backup(REPORT_AFTER).then_some("the volume's backup repository does not answer")
}
