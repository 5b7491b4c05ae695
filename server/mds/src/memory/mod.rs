//! The leader's in-memory state that several parts of the service share: sessions, reports, leases
//! and locks.
//!
//! Invariant: none of this is replicated, so safety never depends on it alone.

pub(crate) mod claims;
pub(crate) mod client_registry;
pub(crate) mod leases;
pub(crate) mod liveness;
pub(crate) mod observed_replicas;
pub(crate) mod ops;
pub(crate) mod reported_logs;
