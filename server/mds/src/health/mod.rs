//! How the cluster is doing: status, events, listings, IO samples and scrubs.

pub(crate) mod loads;
pub(crate) mod samples;
pub(crate) mod scrubs;
pub(crate) mod status;
pub(crate) mod topology;
