//! The row of a VM that is restarted automatically. `docs/internals/formats/mds.md` describes how
//! rows are encoded.

use ogee_common::id::VolumeId;
use serde::{Deserialize, Serialize};

/// Exists while the automatic restart of a VM is on. The key is the VM's state volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmRestartRow {
    /// `None` while the VM is shut down.
    pub placement: Option<VmPlacement>,
    /// The host to which the guest is migrating.
    pub destination: Option<VmDestination>,
    /// The most recent attempts to restart it, oldest first.
    pub attempts: Vec<RestartAttempt>,
}

/// Where a VM should run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmPlacement {
    pub host: String,
    /// The host's boot id. If a VM disappears while this id is unchanged, the host has not crashed,
    /// so the VM was shut down on purpose.
    pub boot: String,
    pub phase: VmPhase,
    /// The volumes that the guest had attached for writing when it last ran.
    pub disks: Vec<VolumeId>,
    pub memory_bytes: u64,
}

/// A host whose monitor has reported a QEMU that is waiting for the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmDestination {
    pub host: String,
    /// See [`VmPlacement::boot`].
    pub boot: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmPhase {
    Running,
    /// The host has been told to start it.
    Starting {
        /// The random, nonzero id of this attempt to start the VM.
        attempt: u64,
    },
    /// The host is known not to run it any more, although nobody has shut it down.
    Lost,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartAttempt {
    pub host: String,
    pub unix_ms: u64,
    pub failure: Option<String>,
}
