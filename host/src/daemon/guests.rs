//! Volumes that belong to a VM and are detached when it stops.
//!
//! The libvirt hook (`cli/src/host/hook.rs`) reports when a VM starts and stops. The daemon misses
//! the stop if it is down or the host crashes. It then relies on two facts: no VM survives a host
//! reboot, and a running VM is connected to its disk's socket. Invariants: a running VM's volume is
//! never detached; a dead VM's volume is detached at the MDS so that it can be attached elsewhere,
//! and stays in the state file until then.

use super::known::{AttachHistory, LaterWriter};
use super::operations::DaemonContext;
use super::state::SavedAttachment;
use crate::open::look_up_known;
use ogee_common::name::VolumeRef;
use ogee_os::error::ErrorKind;
use ogee_os::process::this_boot;
use ogee_proto::{MdsErrorKind, mds};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// A VM counts as dead if it stays disconnected from a served socket this long. QEMU retries every
/// second, but may have to preallocate a lot of memory before it first connects.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between checks for disconnected VMs.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before retrying a detach.
const PAUSE: Duration = Duration::from_secs(2);

/// A special boot id: the volume must be detached and not served again.
const ENDED: &str = "ended";

/// The virtual machine that a volume is attached for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Guest {
    /// The libvirt domain name.
    pub domain: String,
    /// The host's boot id when the VM started.
    pub boot: String,
}

impl Guest {
    /// A machine that starts now.
    pub(super) fn now(domain: String) -> Self {
        Self { domain, boot: this_boot() }
    }

    /// Marks a volume that is no longer served but may still be attached at the MDS.
    pub(super) fn ended() -> Self {
        Self { domain: String::new(), boot: ENDED.to_owned() }
    }

    /// Whether the VM has ended, or the host has rebooted since it started.
    pub(super) fn is_gone(&self) -> bool {
        let now = this_boot();
        self.boot == ENDED || !now.is_empty() && !self.boot.is_empty() && self.boot != now
    }
}

/// Detaches a volume that is no longer served. Retries until the MDS confirms, or until another
/// client has the volume.
pub(super) async fn release(context: Arc<DaemonContext>, kept: SavedAttachment) {
    let Ok(name) = VolumeRef::parse(&kept.spec.volume) else {
        return context.store.forget(&kept).await;
    };
    while let Err(error) = released(&context, &name, kept.attach).await {
        tracing::debug!(target: "controlpath", volume = %name, error, "failed to detach the volume; retrying");
        tokio::time::sleep(PAUSE).await;
    }
    tracing::info!(target: "controlpath", volume = %name, "detached a volume that is no longer used here");
    context.store.forget(&kept).await;
}

async fn released(
    context: &DaemonContext,
    name: &VolumeRef,
    known: AttachHistory,
) -> Result<(), String> {
    let AttachHistory { volume_id, epoch, .. } = known;
    match look_up_known(&context.cluster, name, volume_id).await {
        Ok(found)
            if found.attached && epoch.0 != 0 && known.since(&found) == LaterWriter::Nobody => {}
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error.chain());
        }
        _ => return Ok(()),
    }
    // Unclean, because IO in flight when the host died may still reach a chunkserver.
    let request = mds::DetachVolumeRequest { volume: volume_id.0, epoch: epoch.0, unclean: true };
    match context.cluster.mds().detach_volume(request).await {
        Err(error) if !matches!(error.kind, MdsErrorKind::Fenced | MdsErrorKind::NotFound) => {
            Err(error.to_string())
        }
        _ => Ok(()),
    }
}
