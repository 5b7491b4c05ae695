//! The fast path: what replicas do without openraft's core while one leader takes small writes.
//!
//! `leader` and `follower` make the decisions and do no IO. `docs/internals/fast-path.md` explains
//! why they are safe, and lists what they assume of openraft.

pub(crate) mod deferred;
pub(crate) mod follower;
pub(crate) mod lazy;
pub(crate) mod leader;
pub(crate) mod proposals;
pub(crate) mod slot_log;
