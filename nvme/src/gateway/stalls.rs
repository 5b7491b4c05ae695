//! Withdraws a path on which IO is stuck, if another path may work. Linux keeps sending to the
//! first "optimized" path, however often its commands are given back.
//!
//! Invariants: an owner withdraws only while neither the MDS nor its anchor confirms it. The attach
//! continues meanwhile, but the connections end, so no old command runs afterwards.

use super::export::Export;
use ogee_client::{AnyDevice, Volume};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// When IO and the MDS have both been silent for this long, an owner may have a successor.
const DOUBT_AFTER: Duration = Duration::from_secs(3);
/// Enough for an election.
const CONFIRM_LIMIT: Duration = Duration::from_secs(5);
/// More than a failover of two replicas takes, and less than the target lets a command wait.
const REPORT_AFTER: Duration = Duration::from_secs(12);
/// Nobody can tell whether another path of a snapshot is better. So this one rests, and the host
/// tries.
const SNAPSHOT_STALL_MAX: Duration = Duration::from_secs(10);
const SNAPSHOT_REST: Duration = Duration::from_secs(10);

/// Serves the volume whenever that is of use. Returns when the attach is over.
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
            // IO that waits for the MDS meets no fence. The confirmation does, and ends the attach.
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
    // The replicas within reach may be a minority, or stale.
    if volume.misses_replica() {
        return Some("it reaches only some of the volume's chunkservers; check its network");
    }
    volume.misses_backup(REPORT_AFTER).then_some("the volume's backup repository does not answer")
}
