//! Volumes that are attached for a virtual machine, and go when it goes.
//!
//! libvirt's hook (`cli/src/vhost/hook.rs`) names the machine when it starts and when it is gone. A
//! daemon that is not told, because the host crashed or it was down itself, finds out: no machine
//! outlives its host's boot, and one that lives is connected to the socket of its disk. Invariants:
//! what a machine has is never given back under it; what no machine can have any more is given back
//! to the MDS, so that it can be attached elsewhere, and stays in the state file until then.

use super::daemon::Site;
use super::known::{Known, Since};
use super::state::Kept;
use crate::open::look_up_known;
use crate::process::this_boot;
use ogee_common::name::VolumeRef;
use ogee_proto::{MdsErrorKind, mds};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// A machine whose disk is served and that is not connected for so long is gone. QEMU tries every
/// second; before its first connection it may have to fill a lot of memory.
pub(super) const PATIENCE: Duration = Duration::from_secs(300);
/// Between two looks at who is connected.
pub(super) const LOOK: Duration = Duration::from_secs(5);
/// Between two attempts to give a volume back.
const PAUSE: Duration = Duration::from_secs(2);

/// In place of a boot: whatever it was attached for, it is to be given back and not served again.
const ENDED: &str = "ended";

/// The virtual machine that a volume is attached for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Guest {
    /// Its name, as libvirt has it.
    pub domain: String,
    /// The boot of the host in which it was started.
    pub boot: String,
}

impl Guest {
    /// A machine that starts now.
    pub(super) fn now(domain: String) -> Self {
        Self { domain, boot: this_boot() }
    }

    /// Nobody: the volume was detached, and the MDS may not know it yet.
    pub(super) fn ended() -> Self {
        Self { domain: String::new(), boot: ENDED.to_owned() }
    }

    /// Whether it ended, or the host was booted since and it cannot live any more.
    pub(super) fn is_gone(&self) -> bool {
        let now = this_boot();
        self.boot == ENDED || !now.is_empty() && !self.boot.is_empty() && self.boot != now
    }
}

/// Gives a volume back that no machine has any more and no daemon serves. Ends when the MDS has it,
/// or somebody else has the volume.
pub(super) async fn give_back(site: Arc<Site>, kept: Kept) {
    let (Some(known), Ok(name)) = (kept.attach, VolumeRef::parse(&kept.spec.volume)) else {
        return site.book.forget(&kept).await;
    };
    while let Err(error) = given_back(&site, &name, known).await {
        tracing::debug!(target: "controlpath", volume = %name, error, "volume is not given back yet");
        tokio::time::sleep(PAUSE).await;
    }
    tracing::info!(target: "controlpath", volume = %name, "nobody here has the volume any more: it is given back");
    site.book.forget(&kept).await;
}

async fn given_back(site: &Site, name: &VolumeRef, known: Known) -> Result<(), String> {
    let Known { volume_id, epoch, .. } = known;
    match look_up_known(&site.cluster, name, volume_id).await {
        Ok(found) if found.attached && epoch.0 != 0 && known.since(&found) == Since::Nobody => {}
        Err(error) if error.kind() != crate::error::ErrorKind::NotFound => {
            return Err(error.chain());
        }
        _ => return Ok(()),
    }
    // What was under way when the host died may still reach a chunkserver.
    let request = mds::DetachVolumeRequest { volume: volume_id.0, epoch: epoch.0, unclean: true };
    match site.cluster.mds().detach_volume(request).await {
        Err(error) if !matches!(error.kind, MdsErrorKind::Fenced | MdsErrorKind::NotFound) => {
            Err(error.to_string())
        }
        _ => Ok(()),
    }
}
