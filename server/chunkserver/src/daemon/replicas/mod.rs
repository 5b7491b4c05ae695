//! The replicas that this process hosts: opening, moving, scrubbing and repairing them.
//!
//! Invariant: an empty replica is created only when the MDS says that it never existed
//! ([`copysets`]).

pub(super) mod copysets;
pub(super) mod moves;
pub(super) mod peers;
pub(super) mod repair_worker;
mod retirement;
pub(super) mod scrub;
