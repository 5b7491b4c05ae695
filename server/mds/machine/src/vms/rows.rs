//! The row of a VM that is restarted automatically. `docs/internals/formats/mds.md` describes how
//! rows are encoded.

use ogee_common::id::VolumeId;
use serde::{Deserialize, Serialize};

/// Exists while the automatic restart of a VM is on. The key is the VM's state volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmRestartRow {
    /// `None` while no host has reported a running guest, or the last guest was shut down.
    pub placement: Option<VmPlacement>,
    /// The VM's disks and their holders when a host last reported its guest, or else when the
    /// restart was switched on. Any other holder belongs to a guest that has arrived since.
    pub known_holders: Vec<(VolumeId, u64)>,
    /// Whether any host has reported a guest since the restart was switched on.
    pub was_reported: bool,
    /// The most recent attempts to restart it, oldest first.
    pub attempts: Vec<RestartAttempt>,
}

/// Where a VM should run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmPlacement {
    pub host: String,
    /// The host's boot id. A VM that disappears within one boot was shut down on purpose.
    pub boot: String,
    pub phase: VmPhase,
    /// The volumes that the guest had attached for writing when it last ran.
    pub disks: Vec<VolumeId>,
    pub memory_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmPhase {
    Running,
    /// The host has been told to start it.
    Starting {
        /// Random, and not 0.
        attempt: u64,
    },
    /// The host has not reported that it runs the VM, although nobody has shut the VM down.
    Lost,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartAttempt {
    pub host: String,
    pub unix_ms: u64,
    pub failure: Option<String>,
}
