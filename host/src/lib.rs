//! Code for hosts that use volumes. [`vhost`] is the daemon for virtual machines. [`nbd`] is the
//! NBD daemon and the keeper of `/dev/nbdN`. They share the other modules.
//!
//! This crate parses no arguments and prints no results: `cli` does both.

pub mod claim;
pub mod nbd;
mod served;
pub mod vhost;
pub mod vhost_control;
pub mod volume_metrics;
