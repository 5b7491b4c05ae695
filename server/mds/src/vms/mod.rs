//! What the MDS does for the VM monitors of hypervisors (`docs/internals/vms.md`).

pub(crate) mod freezes;
pub(crate) mod monitors;
pub(crate) mod restarts;
