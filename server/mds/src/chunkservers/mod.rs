//! The calls by which chunkservers register, report and get their orders.

pub(crate) mod disks;
pub(crate) mod heartbeats;
pub(crate) mod pacing;
pub(crate) mod registration;
