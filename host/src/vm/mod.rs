//! Whole virtual machines, as far as that does not depend on libvirt. `docs/internals/vms.md`
//! explains the design.

pub mod monitor;
pub mod state;
