//! The daemon's rings, driven by front ends of our own and of others.

#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, reason = "test code")]

mod dirty_log;
mod hostile;
mod independent_driver;
mod inflight;
mod refusals;
mod ring;
mod ring_sizes;
mod sectors;
#[allow(dead_code, reason = "vm-tests uses it, too")]
mod support;
mod upgrade;
