//! Code for hosts that use volumes. [`daemon`] serves them over vhost-user and NBD. [`nbd`]
//! contains the entry point of `ogee daemon nbd`, and the supervisor of `/dev/nbdN`. [`vm`] manages
//! whole virtual machines.
//!
//! This crate parses no arguments and prints no results: `cli` does both. Its entry points return
//! boxed futures, so that their code is compiled here and not again in each caller.

pub mod control_client;
pub mod daemon;
mod error;
mod limits;
pub mod mds_error;
pub mod nbd;
pub mod open;
pub mod pin;
mod served;
pub mod socket_lock;
pub mod vm;
pub mod volume_metrics;

pub use error::{HostError, VolumeStep};
