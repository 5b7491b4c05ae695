//! The heartbeat: what this chunkserver reports to the MDS, and what the replies make it do.
//!
//! [`control`] is the loop. The chunkserver also keeps a copy of the cluster's metadata
//! ([`metadata_witness`], [`catalog`]), and hands it to a recovery ([`recovery_report`]).

pub(super) mod bad_rows;
mod catalog;
pub(super) mod control;
pub(super) mod load;
pub(super) mod metadata_witness;
mod recovery_report;
mod salvage;
