//! Code for hosts that use volumes. [`vhost`] is the daemon for virtual machines. [`nbd`] is the
//! NBD daemon and the supervisor of `/dev/nbdN`. They share the other modules.
//!
//! This crate parses no arguments and prints no results: `cli` does both.

pub mod nbd;
mod served;
pub mod socket_lock;
pub mod vhost;
pub mod vhost_control;
pub mod volume_metrics;
