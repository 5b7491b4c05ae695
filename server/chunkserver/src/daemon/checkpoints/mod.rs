//! Checkpoints the replicas, so that the log can be purged.
//!
//! [`schedule`] decides when, and [`maintenance`] is the loop that does it.

pub(super) mod maintenance;
mod schedule;
